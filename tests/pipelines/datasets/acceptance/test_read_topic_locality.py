"""Read tasks run on nodes that have a replica. The Ray cluster has three nodes, and two of them have a broker."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray
import ray.data
from ray.cluster_utils import Cluster

import rayqueue

pytestmark = [pytest.mark.soak, pytest.mark.timeout(240)]

NODE = {"num_cpus": 1, "object_store_memory": 80 << 20}
SETTINGS = {
    "console.enable": False,
    "num.replica.actors": 1,
    "num.standby.replica.actors": 0,
    "default.replication.factor": 1,
}
RECORDS = 300


@pytest.fixture(scope="module")
def brokers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[int, str]]:
    """The Ray node id of each broker."""
    made = Cluster(initialize_head=True, head_node_args={**NODE, "include_dashboard": False})
    try:
        for _ in range(2):
            made.add_node(**NODE)
        ray.init(address=made.address, log_to_driver=False, logging_level="ERROR")
        ray.data.DataContext.get_current().enable_progress_bars = False
        logging.getLogger("ray.data").setLevel(logging.CRITICAL)
        data: Path = tmp_path_factory.mktemp("data")
        with rayqueue.start(brokers=2, data_dir=data, config=SETTINGS) as cluster:
            yield {one.broker_id: one.node_id for one in cluster.status().brokers}
    finally:
        ray.shutdown()
        made.shutdown()


def block_nodes(dataset: ray.data.Dataset) -> dict[int, set[str]]:
    """Returns the nodes that store the blocks of each partition. Large blocks stay on the node that created them."""
    refs = [ref for bundle in dataset.materialize().iter_internal_ref_bundles() for ref in bundle.block_refs]
    where = ray.experimental.get_object_locations(refs)
    found: dict[int, set[str]] = {}
    for ref in refs:
        for partition in set(ray.get(ref)["partition"].to_pylist()):
            found.setdefault(partition, set()).update(where[ref]["node_ids"])
    return found


def test_each_partition_is_read_on_the_node_of_its_replica(brokers: dict[int, str]) -> None:
    assert len(set(brokers.values())) == 2
    with rayqueue.AdminClient() as admin, rayqueue.Producer() as producer:
        admin.create_topic("t", partitions=4)
        for number in range(RECORDS):
            producer.produce("t", b"%d" % number + bytes(3000), partition=number % 3)
        producer.flush()
        leaders = {one.partition: one.leader for one in admin.describe_topic("t").partitions}
    dataset = rayqueue.read_topic("t", override_num_blocks=1)
    assert dataset.count() == RECORDS and dataset.schema().names[0] == "offset"
    assert abs(dataset.size_bytes() - 3000 * RECORDS) < 300 * RECORDS
    assert block_nodes(dataset) == {partition: {brokers[leaders[partition]]} for partition in range(3)}
    with rayqueue.AdminClient() as admin, rayqueue.Producer() as producer:
        admin.create_topic("one")
        producer.produce("one", b"x").result(timeout=30)
    assert rayqueue.read_topic("one").count() == 1 == len(rayqueue.read_topic("one").take_all())
    expected = [(partition, offset) for partition in range(3) for offset in range(100)]
    for one in (dataset, rayqueue.read_topic("t", num_cpus=0.5), rayqueue.read_topic("t", label_selector={"a": "!b"})):
        rows = one.select_columns(["partition", "offset"]).take_all()
        assert sorted((row["partition"], row["offset"]) for row in rows) == expected
