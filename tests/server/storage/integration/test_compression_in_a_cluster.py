"""Compressed segments in a running cluster: their readers, retention, new followers and damage."""

from __future__ import annotations

import contextlib
import logging
import os
import tracemalloc
from pathlib import Path

import pytest

import rayqueue
from rayqueue import TopicPartition
from rayqueue.common.util.files import Space
from rayqueue.errors import CorruptRecord, OffsetOutOfRange
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.storage import compression
from rayqueue.testing import wait_until
from rayqueue.testing.faulty_disk import FaultyDisk
from tests.support.env import TIMEOUT, Env, numbers, take
from tests.support.tiering_support import wait_until_only_remote

SMALL_SEGMENTS = {"segment.bytes": 16_384}
YEAR_2020_MS = 1_600_000_000_000
FREQUENT_CHECKS = {"log.retention.check.interval.ms": 50}


def closed_segments(env: Env, topic: str, broker: int = 0, partition: int = 0) -> list[Path]:
    return env.cluster.segment_files(broker, topic, partition)[:-1]


def wait_until_compressed(env: Env, topic: str, broker: int = 0, partition: int = 0) -> None:
    def is_compressed() -> bool:
        return {path.suffix for path in closed_segments(env, topic, broker, partition)} == {".zst"}

    wait_until(is_compressed, TIMEOUT, f"broker {broker} to compress {topic}")


def bytes_in(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.path.getsize(os.path.join(parent, name))
    return total


@pytest.mark.parametrize("mapped_reads", [True, False])
def test_consumer_reads_and_seeks_while_segments_are_compressed(start_cluster, mapped_reads, caplog):
    env = start_cluster()
    topic = env.topic(config=SMALL_SEGMENTS | {"segment.compression": "none", "retention.ms": -1})
    for number in range(100):
        env.fill(topic, 1, start=number, timestamp=YEAR_2020_MS + number)
    consumer = env.consumer(topic, mapped_reads=mapped_reads, max_partition_fetch_bytes=2048)
    first = take(consumer, 10)
    assert {path.suffix for path in closed_segments(env, topic)} == {".arrow"}

    env.admin.alter_topic_config(topic, {"segment.compression": "zstd"})
    wait_until_compressed(env, topic)

    assert numbers(first + take(consumer, 90)) == list(range(100))
    partition = TopicPartition(topic, 0)
    assert consumer.offsets_for_times({partition: YEAR_2020_MS + 42})[partition].offset == 42
    consumer.seek(partition, 42)
    assert consumer.consume_arrow(1, timeout=TIMEOUT)["value"].to_pylist() == [b"42"]
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.slow
def test_compression_of_a_history_examines_each_segment_a_few_times(start_cluster, monkeypatch):
    env, count = start_cluster(), 100
    topic = env.topic(config=SMALL_SEGMENTS | {"segment.compression": "none"})
    producer = env.producer()
    for _ in range(count):
        producer.produce(topic, b"x" * 15_000).result(TIMEOUT)
    examined, is_due = [], compression._is_due
    monkeypatch.setattr(compression, "_is_due", lambda *arguments: examined.append(None) or is_due(*arguments))

    env.admin.alter_topic_config(topic, {"segment.compression": "zstd"})
    wait_until_compressed(env, topic)

    assert count <= len(examined) < 20 * count


@pytest.mark.slow
def test_consumer_keeps_few_decompressed_runs(start_cluster):
    env = start_cluster()
    partitions, value_bytes = 40, 20_000
    topic = env.topic(partitions=partitions, config={"segment.bytes": 1 << 20})
    producer = env.producer(batch_size=1)
    for _ in range(60):
        for partition in range(partitions):
            producer.produce(topic, bytes(value_bytes), partition=partition)
        producer.flush(TIMEOUT)
    for partition in range(partitions):
        wait_until_compressed(env, topic, partition=partition)

    consumer = env.consumer(topic)
    tracemalloc.start()
    try:
        for _ in range(partitions):  # Each partition stops in the middle of its first run.
            (message,) = take(consumer, 1)
            consumer.pause([TopicPartition(topic, message.partition)])
        assert tracemalloc.get_traced_memory()[0] < partitions * (256 << 10) * 0.7
    finally:
        tracemalloc.stop()
    consumer.resume(consumer.assignment())
    assert len({(one.partition, one.offset) for one in take(consumer, 59 * partitions)}) == 59 * partitions


def test_queue_delivers_compressed_items(start_cluster):
    env = start_cluster()
    queue = rayqueue.Queue(name="tasks", bootstrap_servers=env.servers)
    env.admin.alter_topic_config("tasks", SMALL_SEGMENTS)
    for number in range(80):
        queue.put(number)
    wait_until_compressed(env, "tasks")
    assert [queue.get(timeout=TIMEOUT) for _ in range(80)] == list(range(80))
    queue.shutdown()


@pytest.mark.slow
def test_tiering_uploads_compressed_segments(start_tiered):
    env = start_tiered()
    topic = env.topic(config=SMALL_SEGMENTS)
    env.fill_batches(topic, 80)
    wait_until_compressed(env, topic)
    tiered = {"remote.storage.enable": True, "remote.upload.interval.ms": 100}
    env.admin.alter_topic_config(topic, tiered | {"local.retention.bytes": 0})
    wait_until_only_remote(env, topic)
    assert env.read_numbers(topic) == list(range(80))


def test_retention_counts_plain_bytes(start_cluster):
    env = start_cluster(config=FREQUENT_CHECKS)
    topics = [env.topic(config=SMALL_SEGMENTS | {"segment.compression": codec}) for codec in ("zstd", "none")]
    for topic in topics:
        env.fill_batches(topic, 120)
    wait_until_compressed(env, topics[0])
    for topic in topics:
        env.admin.alter_topic_config(topic, {"retention.bytes": 40_000})
    wait_until(lambda: 0 < env.partition(topics[0]).start_offset == env.partition(topics[1]).start_offset, TIMEOUT)


def test_deletion_during_the_check_for_expiry_is_no_error(start_cluster, monkeypatch, caplog):
    env = start_cluster()
    topic = env.topic(config=SMALL_SEGMENTS | {"segment.compression": "none"})
    env.fill_batches(topic, 80)
    expiring_offset, errors = LogRetention.expiring_offset, [OffsetOutOfRange("The segment was just deleted.")]

    def fail_once(*arguments):
        if errors:
            raise errors.pop()
        return expiring_offset(*arguments)

    monkeypatch.setattr(LogRetention, "expiring_offset", fail_once)
    env.admin.alter_topic_config(topic, {"segment.compression": "zstd"})
    wait_until_compressed(env, topic)
    assert not errors and not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_segments_that_expire_soon_stay_plain_until_their_retention_grows(start_cluster):
    env = start_cluster(config=FREQUENT_CHECKS)
    expiring, lasting = (env.topic(config=SMALL_SEGMENTS | {"retention.ms": ms}) for ms in (59_000, -1))
    for topic in (expiring, lasting):
        env.fill_batches(topic, 60)
    wait_until_compressed(env, lasting)
    assert {path.suffix for path in closed_segments(env, expiring)} == {".arrow"}
    env.admin.alter_topic_config(expiring, {"retention.ms": 3_600_000})
    wait_until_compressed(env, expiring)


def test_full_disk_compresses_with_its_reserve(start_cluster):
    env = start_cluster()
    topic = env.topic(config=SMALL_SEGMENTS | {"segment.compression": "none", "retention.ms": 59_000})
    env.fill_batches(topic, 60)
    with env.cluster.full_disk(0):
        env.admin.alter_topic_config(topic, {"segment.compression": "zstd"})
        wait_until_compressed(env, topic)


def test_low_disk_closes_and_compresses_the_active_segment(start_cluster):
    env = start_cluster(config=FREQUENT_CHECKS)
    topic = env.topic()
    env.fill_batches(topic, 20, size=20_000)
    assert [path.suffix for path in env.cluster.segment_files(0, topic)] == [".arrow"]
    with env.cluster.full_disk(0):
        wait_until(lambda: [path.suffix for path in env.cluster.segment_files(0, topic)] == [".zst"], TIMEOUT)
    env.fill(topic, 1, start=20)
    assert env.read_numbers(topic) == list(range(21))


@pytest.mark.slow
def test_new_follower_closes_its_segments_where_the_leader_has(start_cluster):
    env = start_cluster(brokers=2)
    topic = env.topic(replication_factor=1, config=SMALL_SEGMENTS)
    leader = env.leader(topic)
    env.fill_batches(topic, 80)
    wait_until_compressed(env, topic, leader)
    env.admin.alter_topic_config(topic, {"segment.bytes": 1 << 30})  # As if the segments had been closed by their age.
    env.admin.reassign_partitions({(topic, 0): [leader, 1 - leader]})
    env.wait_for_isr(topic, [0, 1])
    wait_until_compressed(env, topic, 1 - leader)
    names = [[path.name for path in env.cluster.segment_files(broker, topic)] for broker in (0, 1)]
    assert names[0] == names[1]


@pytest.mark.slow
def test_new_follower_fits_on_a_quarter_of_the_plain_log(start_cluster, monkeypatch):
    env = start_cluster(brokers=2)
    topic = env.topic(replication_factor=1, config={"segment.bytes": 1 << 18})
    leader = env.leader(topic)
    env.fill_batches(topic, 400, size=20_000)
    directory = Path(env.cluster.data_dir, str(1 - leader), "partitions")
    disk_bytes = env.partition(topic).size // 4
    used = []
    real_space, real_sync = FaultyDisk.space, FaultyDisk.sync

    def space(disk: FaultyDisk, path: str) -> Space:
        is_small = Path(path) == directory.parent
        return Space(disk_bytes - bytes_in(directory), disk_bytes) if is_small else real_space(disk, path)

    def sync(disk: FaultyDisk, file) -> None:
        used.append(bytes_in(directory))
        real_sync(disk, file)

    monkeypatch.setattr(FaultyDisk, "space", space)
    monkeypatch.setattr(FaultyDisk, "sync", sync)
    env.admin.reassign_partitions({(topic, 0): [1 - leader]})
    wait_until(lambda: list(env.partition(topic).replicas) == [1 - leader], TIMEOUT)

    assert max(used) < disk_bytes * 0.7  # The pause has kept the disk from becoming low.
    assert env.read_numbers(topic) == list(range(400))


@pytest.mark.slow
@pytest.mark.parametrize("mapped_reads", [True, False])
def test_replica_with_a_damaged_frame_copies_the_partition_again(start_cluster, mapped_reads):
    env = start_cluster(brokers=3)
    topic = env.topic(config=SMALL_SEGMENTS)
    env.fill_batches(topic, 80)
    leader = env.leader(topic)
    wait_until_compressed(env, topic, leader)
    env.cluster.corrupt_record(leader, topic, offset=30)
    assert env.read_numbers(topic, mapped_reads=mapped_reads) == list(range(80))
    env.move_leader(topic, leader)
    assert env.read_numbers(topic, mapped_reads=False) == list(range(80))


@pytest.mark.slow
def test_error_for_a_damaged_frame_of_the_only_copy_has_the_next_intact_offset(single: Env, mapped_reads):
    topic = single.topic(config=SMALL_SEGMENTS)
    single.fill_batches(topic, 80)
    wait_until_compressed(single, topic)
    _, start, end, *_ = (int(path.name[:20]) for path in single.cluster.segment_files(0, topic))
    single.cluster.corrupt_record(0, topic, offset=start)
    for method in ("consume", "consume_arrow"):
        consumer = single.consumer(topic, mapped_reads=mapped_reads)
        assert numbers(take(consumer, start)) == list(range(start))
        with pytest.raises(CorruptRecord) as raised:
            getattr(consumer, method)(1, timeout=TIMEOUT)
        assert (raised.value.offset, raised.value.next_offset) == (start, end)
        assert f"seek(TopicPartition({topic!r}, 0, {end}))" in str(raised.value)
        consumer.seek(TopicPartition(topic, 0, end))
        assert numbers(take(consumer, 80 - end)) == list(range(end, 80))
