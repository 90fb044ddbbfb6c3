"""One life of the cluster in `restores.py`. The process starts Ray, restores rayqueue, and runs this pipeline::

    files -> rows -> stage -> squares (tiered) -> stage -+-> results
                                                         +-> queue -> worker -> receipts

The first stage adds the number of the life to its output, and the second one a random id of its call. A row that is
processed again therefore gets another result. The queue gets an item from each call, also if the call is repeated.
"""

from __future__ import annotations

import json
import secrets
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from queue import Empty
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

import rayqueue
from tests.chaos.ray_cluster import CLUSTER_NAME, DEFAULT_CONFIG, ChaosCluster

BATCH_DURATION_S = 0.2
SQUARES = pa.schema({"id": pa.int64(), "square": pa.int64(), "first_life": pa.int64()})
TIERED = {
    "remote.storage.enable": True,
    "remote.upload.interval.ms": 1000,
    "segment.ms": 1000,
    "local.retention.ms": 1000,
}
# A segment of small batches closes about every second, so the replicas and each restore compress all the time.
SMALL_SEGMENTS = {"segment.bytes": 8192}
TOPICS = {
    "rows": (pa.schema({"id": pa.int64()}), SMALL_SEGMENTS),
    "squares": (SQUARES, TIERED),
    "results": (SQUARES.append(pa.field("call", pa.int64())), SMALL_SEGMENTS),
    "receipts": (pa.schema({"id": pa.int64(), "call": pa.int64()}), SMALL_SEGMENTS),
}


def square(batch: pa.Table, life: int) -> pa.Table:
    time.sleep(BATCH_DURATION_S)  # This stands for a model, and keeps rows in flight.
    return pa.table([batch["id"], pc.multiply(batch["id"], batch["id"]), [life] * len(batch)], schema=SQUARES)


def publish(batch: pa.Table, queue: rayqueue.Queue) -> pa.Table:
    call = secrets.randbits(63)
    queue.put_nowait_batch([{"id": number, "call": call} for number in batch["id"].to_pylist()])
    time.sleep(BATCH_DURATION_S)
    return batch.select(SQUARES.names).append_column("call", [[call] * len(batch)])


def read(topic: str) -> list[dict[str, int]]:
    settings = {"auto_offset_reset": "earliest", "stop_at": "latest", "isolation_level": "read_committed"}
    with rayqueue.Consumer(topic, cluster=CLUSTER_NAME, **settings) as consumer:
        return [message.value for message in consumer]


class Life:
    """Runs the pipeline, and saves what it observes in `directory`."""

    def __init__(self, directory: Path, number: int) -> None:
        self._directory = directory
        self._number = number
        self._admin = rayqueue.AdminClient(cluster=CLUSTER_NAME)
        self._producer = rayqueue.Producer(cluster=CLUSTER_NAME)
        self._queue = rayqueue.Queue(name="work", format="json", max_deliveries=100, cluster=CLUSTER_NAME)

    def deploy(self) -> list[rayqueue.Stage]:
        for topic, (schema, config) in TOPICS.items():
            self._admin.create_topic(topic, 3, schema=schema, config=config, exist_ok=True)
        self._save("restored", self._read_topics())
        files = self._directory.parent / "files"
        with ThreadPoolExecutor() as pool:
            deploy = partial(pool.submit, num_cpus=0, cluster=CLUSTER_NAME)
            deployments = [
                deploy(rayqueue.ingest_files, files, "rows", name="load", poll_interval=0.2),
                deploy(rayqueue.map_topic, square, "rows", "squares", name="square", fn_args=[self._number]),
                deploy(rayqueue.map_topic, publish, "squares", "results", name="publish", fn_args=[self._queue]),
            ]
        return [deployment.result() for deployment in deployments]

    def run_until_killed(self) -> None:
        self._save("deployed", {})
        self._receive(timeout_s=None)  # The queue and both stages must make progress in every life.
        while not any(result["first_life"] == self._number for result in read("results")):
            self._work(0.5)
        backed_up = self._read_topics()
        self._admin.create_backup()
        self._save("backed-up", backed_up)
        while True:
            self._work(0.2)
            self._save("seen", {"results": read("results")})

    def finish(self, stages: list[rayqueue.Stage]) -> None:
        for stage in stages:
            stage.wait(until_caught_up=True)
            stage.stop()
        while self._queue.qsize() or self._queue.in_flight():
            self._work(1.0)
        self._save("final", self._read_topics())

    def _work(self, duration_s: float) -> None:
        deadline = time.monotonic() + duration_s
        while time.monotonic() < deadline:
            try:
                self._receive(duration_s)
            except Empty:
                return

    def _receive(self, timeout_s: float | None) -> None:
        task = self._queue.receive(timeout=timeout_s)
        with task:
            self._producer.produce("receipts", task.value).result()

    def _read_topics(self) -> dict[str, Any]:
        return {topic: read(topic) for topic in TOPICS}

    def _save(self, name: str, topics: dict[str, Any]) -> None:
        temporary = self._directory / "new"
        temporary.write_text(json.dumps(topics))
        temporary.rename(self._directory / f"{name}.json")


def main(directory: Path, number: int, store: str, nodes: int, brokers: int, is_last: bool) -> None:
    config = {
        **DEFAULT_CONFIG,
        "backup.uri": f"{store}/backup",
        "backup.interval.ms": 2000,
        "remote.storage.uri": f"{store}/tiered",
        "log.retention.check.interval.ms": 1000,
        "offsets.topic.num.partitions": 3,
    }
    options = {"restore": "force", "min_nodes": nodes, "brokers": brokers}
    cluster = ChaosCluster(directory / "disks", nodes, config, start_options=options)
    cluster.start()
    life = Life(directory, number)
    stages = life.deploy()
    if is_last:
        life.finish(stages)
        cluster.stop()
    else:
        life.run_until_killed()


if __name__ == "__main__":
    main(Path(sys.argv[1]), **json.loads(sys.argv[2]))
