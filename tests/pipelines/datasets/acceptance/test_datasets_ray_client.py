"""The data connectors and the stages in a process that is connected through Ray Client.

The test runs this file as a script, so that the test process keeps its own connection to Ray.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest
import ray
import ray.data
from ray.cluster_utils import Cluster

import rayqueue
from rayqueue.errors import ConfigError, WriteFailed

SETTINGS = {
    "console.enable": False,
    "num.replica.actors": 1,
    "num.standby.replica.actors": 0,
    "offsets.topic.num.partitions": 1,
}
ROWS = 100


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_datasets_work_through_ray_client(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    head = {"num_cpus": 2, "include_dashboard": False, "object_store_memory": 100 << 20, "ray_client_server_port": port}
    cluster = Cluster(initialize_head=True, head_node_args=head)
    try:
        command = [sys.executable, __file__, f"ray://127.0.0.1:{port}", tmp_path]
        subprocess.run(command, check=True, env={**os.environ, "RAY_DATA_DISABLE_PROGRESS_BARS": "1"})
    finally:
        cluster.shutdown()


def use_datasets() -> None:
    with rayqueue.AdminClient() as admin:
        for topic in ("source", "doubled"):
            admin.create_topic(topic, schema=pa.schema({"id": pa.int64()}))

    written = rayqueue.write_topic(
        ray.data.from_items([{"id": n} for n in range(ROWS)], override_num_blocks=1), "source"
    )
    assert written.records == ROWS
    assert written.written == rayqueue.topic_range("source") == rayqueue.written_by("source", written.write_id)
    with pytest.raises(WriteFailed):
        rayqueue.write_topic(ray.data.range(1).map(lambda row: {"other": 1}), "source")

    dataset = rayqueue.read_topic("source", columns=["id"], on_missing="earliest")
    assert (dataset.count(), dataset.columns()) == (ROWS, ["id"])
    for execute in (dataset.take_all, dataset.map(dict).materialize):
        with pytest.raises(ConfigError):
            execute()

    stream = rayqueue.stream_topic("source", "group", "available_now", columns=["id"])
    for batch in stream:
        assert stream.write(batch.map(lambda row: {"id": 2 * row["id"]}), "doubled").records == ROWS

    @ray.remote(num_cpus=0)
    def read_in_task(passed: ray.data.Dataset) -> list[list[int]]:
        return [sorted(row["id"] for row in one.take_all()) for one in (passed, rayqueue.read_topic("doubled"))]

    assert ray.get(read_in_task.remote(dataset)) == [list(range(ROWS)), list(range(0, 2 * ROWS, 2))]

    with rayqueue.train_iterator("source") as batches:
        assert sorted(pa.concat_tables(batches)["id"].to_pylist()) == list(range(ROWS))


def use_stages() -> None:
    with pytest.raises(ConfigError, match="not found"):
        rayqueue.map_topic(print, "source", None, name="sink", runtime_env={"py_executable": "missing-python"})
    with rayqueue.map_topic(lambda _: None, "source", None, name="sink", num_cpus=0) as stage:
        assert stage.wait(until_caught_up=True).records_in == ROWS


if __name__ == "__main__":
    ray.init(sys.argv[1])
    with rayqueue.start(data_dir=f"{sys.argv[2]}/data", config=SETTINGS):
        use_datasets()
        use_stages()
