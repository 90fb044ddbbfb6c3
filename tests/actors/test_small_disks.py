"""A tiered topic ten times as large as all of its brokers' disks together, on a Ray cluster with three nodes."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path

import confluent_kafka
import pyarrow as pa
import pytest

import rayqueue
from rayqueue.testing import wait_until
from tests.chaos.ray_cluster import CLUSTER_NAME, ChaosCluster, running_cluster
from tests.chaos.waiting import wait_for

pytestmark = [
    pytest.mark.soak,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="Mounting a disk requires root on Linux."),
]

NODES = 3
DISK_BYTES = 32 << 20
TOPIC_BYTES = 10 * NODES * DISK_BYTES
VALUE_BYTES = 16 << 10
ROWS_PER_WRITE = 256
TOPIC = "history"
PARTITIONS = 2
TIERED = {
    "remote.storage.enable": True,
    "remote.upload.interval.ms": 1000,
    "local.retention.bytes": DISK_BYTES // 16,
    "retention.ms": -1,
    "file.delete.delay.ms": 1000,
}
TIMEOUT_S = 300.0

# The CRC of each value in the order of the offsets, by partition.
Checksums = dict[int, list[int]]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Path]:
    """The directory of the store. It is deleted afterwards, because it is large."""
    directory = tmp_path / "store"
    directory.mkdir()
    yield directory
    shutil.rmtree(directory)


@contextlib.contextmanager
def cluster_with_small_disks(directory: Path, store: Path) -> Iterator[ChaosCluster]:
    config = {"remote.storage.uri": str(store), "offsets.topic.num.partitions": 1}
    with running_cluster(directory, config, [DISK_BYTES] * NODES, {}, lambda: None) as cluster:
        assert {shutil.disk_usage(node.home).total for node in cluster.nodes} == {DISK_BYTES}
        yield cluster


def write(admin: rayqueue.AdminClient, size: int, written: Checksums) -> None:
    """Writes values that cannot be compressed, and adds them to `written`.

    A disk of this size is full after a fraction of a second, so the producer keeps to the pace of the uploads.
    """

    def has_room() -> bool:
        return sum(partition.size for partition in admin.describe_topic(TOPIC).partitions) <= DISK_BYTES // 3

    with rayqueue.Producer(cluster=CLUSTER_NAME) as producer:
        for number in range(size // (ROWS_PER_WRITE * VALUE_BYTES)):
            partition, values = number % PARTITIONS, [os.urandom(VALUE_BYTES) for _ in range(ROWS_PER_WRITE)]
            producer.produce_batch(TOPIC, pa.table({"value": values}), partition=partition).result(TIMEOUT_S)
            written[partition] += map(zlib.crc32, values)
            wait_until(has_room, TIMEOUT_S)
    wait_until(lambda: all(one.upload_lag == 0 for one in admin.describe_topic(TOPIC).partitions), TIMEOUT_S)


def read_with_kafka(cluster: ChaosCluster, count: int) -> Checksums:
    found: Checksums = {partition: [] for partition in range(PARTITIONS)}
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "group.id": "unused", "auto.offset.reset": "error"}
    with contextlib.closing(confluent_kafka.Consumer({**settings, "enable.auto.commit": False})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(TOPIC, partition, 0) for partition in found])
        for _ in range(count):
            message = consumer.poll(TIMEOUT_S)
            assert message is not None and message.error() is None
            assert message.offset() == len(found[message.partition()])
            found[message.partition()].append(zlib.crc32(message.value()))
    return found


def read_with_ray_data() -> Checksums:
    def replace_values(batch: pa.Table) -> pa.Table:
        checksums = [zlib.crc32(value.as_buffer()) for value in batch["value"]]
        return batch.drop_columns("value").append_column("crc", pa.array(checksums, pa.int64()))

    dataset = rayqueue.read_topic(TOPIC, columns=["partition", "offset", "value"], cluster=CLUSTER_NAME)
    rows = dataset.map_batches(replace_values, batch_format="pyarrow").take_all()
    found: Checksums = {partition: [] for partition in range(PARTITIONS)}
    for row in sorted(rows, key=lambda row: row["offset"]):
        assert row["offset"] == len(found[row["partition"]])
        found[row["partition"]].append(row["crc"])
    return found


def replace_disk(cluster: ChaosCluster, admin: rayqueue.AdminClient) -> int:
    """Replaces a broker by one with an empty disk. Returns the bytes that it wrote until its replicas were in sync."""
    node = cluster.nodes[-1]
    (lost,) = (broker.broker_id for broker in cluster.processes("broker") if broker.node_id == node.node_id)
    cluster.kill_node(node, delete_disk=True)
    cluster.start_node(node)
    handle = rayqueue.connect(CLUSTER_NAME)
    added = handle.add_broker(node.node_id)
    handle.remove_broker(lost, timeout_s=TIMEOUT_S)
    wait_for(lambda: all(added in one.isr for one in admin.describe_topic(TOPIC).partitions), TIMEOUT_S, "the ISR")
    (actor,) = (process for process in cluster.processes("replica") if process.broker_id == added)
    counters = dict(line.split(": ") for line in Path(f"/proc/{actor.pid}/io").read_text().splitlines())
    return int(counters["wchar"])


def test_topic_ten_times_larger_than_the_disks_is_written_read_and_restored(tmp_path: Path, store: Path) -> None:
    written: Checksums = {partition: [] for partition in range(PARTITIONS)}
    with cluster_with_small_disks(tmp_path / "old", store) as old, rayqueue.AdminClient(cluster=CLUSTER_NAME) as admin:
        admin.create_topic(TOPIC, PARTITIONS, replication_factor=NODES, config=TIERED)
        write(admin, TOPIC_BYTES, written)
        partitions = admin.describe_topic(TOPIC).partitions
        assert sum(partition.remote_size for partition in partitions) >= TOPIC_BYTES

        tail_bytes = PARTITIONS * TIERED["local.retention.bytes"]
        assert tail_bytes <= replace_disk(old, admin) < DISK_BYTES
        assert read_with_kafka(old, sum(map(len, written.values()))) == written
        assert read_with_ray_data() == written

    with cluster_with_small_disks(tmp_path / "new", store) as new, rayqueue.AdminClient(cluster=CLUSTER_NAME) as admin:
        restored = admin.restore_topic(TOPIC)
        assert [partition.end_offset for partition in restored.partitions] == [len(one) for one in written.values()]
        write(admin, 2 * DISK_BYTES, written)
        assert read_with_kafka(new, sum(map(len, written.values()))) == written
        assert read_with_ray_data() == written
