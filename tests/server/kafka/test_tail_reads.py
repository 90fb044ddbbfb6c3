"""What Kafka consumers receive at the end of a partition, where the leader serves them from memory."""

from __future__ import annotations

import json

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.common.format import codec
from rayqueue.server.kafka import record_reader
from rayqueue.server.replication import read_cache
from rayqueue.testing import wait_until
from tests.server.kafka.support import build_batch, parse_records
from tests.support.env import TIMEOUT

pytestmark = pytest.mark.slow


@pytest.fixture
def disk_reads(monkeypatch):
    """The first offset of each read from disk. Cached records do not expire."""
    convert, offsets = record_reader._convert, []

    def count(stored, offset, *arguments):
        offsets.append(offset)
        return convert(stored, offset, *arguments)

    monkeypatch.setattr(record_reader, "_convert", count)
    monkeypatch.setattr(record_reader, "SHARED_LIFETIME_S", 3600)
    monkeypatch.setattr(read_cache, "WRITE_LIFETIME_S", 3600)
    monkeypatch.setattr(read_cache, "SUBSCRIPTION_LIFETIME_S", 3600)
    return offsets


def write(connection, topic, *values, **options):
    assert connection.produce(topic, build_batch(values, timestamp=-1), **options)["error_code"] == 0


def read(connection, topic, offset, **options):
    partition = connection.fetch(topic, offset, **options)
    return partition["error_code"] or [record.value for record in parse_records(partition["records"])]


def test_small_writes_are_not_read_from_disk_and_large_ones_are_read_once(disk_reads, start_cluster):
    env, large = start_cluster(), bytes(200_000)
    topic = env.topic()
    first, second = env.connect_to_leader(topic), env.connect_to_leader(topic)
    write(first, topic, b"0")
    assert read(first, topic, 0) == [b"0"]
    write(first, topic, b"1", b"2")
    write(first, topic, b"3")
    assert read(first, topic, 1) == [b"1", b"2", b"3"]
    write(first, topic, large)
    assert read(first, topic, 4) == [large]
    write(first, topic, b"5")
    assert read(second, topic, 0) == [b"0", b"1", b"2", b"3", large, b"5"]
    assert disk_reads == [0, 4]

    assert read(second, topic, 0, partition_max_bytes=1000) == [b"0", b"1", b"2", b"3"]
    assert read(second, topic, 2) == [b"2", b"3", large, b"5"]
    assert read(second, topic, 1, partition_max_bytes=1) == [b"1"]
    env.admin.delete_records({(topic, 0): 2})
    assert read(second, topic, 1) == errors.OffsetOutOfRange.code


def test_writes_in_several_segments_are_returned(disk_reads, start_cluster):
    env, values = start_cluster(), [bytes([number]) * 300 for number in range(8)]
    topic = env.topic(config={"segment.bytes": 2048})
    connection = env.connect_to_leader(topic)
    write(connection, topic, b"first")
    read(connection, topic, 0)
    for value in values:
        write(connection, topic, value)
    received = []
    while len(received) < len(values):
        received += read(connection, topic, 1 + len(received))
    assert received == values and len(env.cluster.segment_files(0, topic)) > 2


def test_shared_records_follow_a_schema_change(disk_reads, start_cluster):
    env = start_cluster()
    topic = env.topic(schema=pa.schema({"a": pa.int64()}))
    connection = env.connect_to_leader(topic)
    for number in range(2):
        write(connection, topic, b'{"a":%d}' % number)
        assert [json.loads(value) for value in read(connection, topic, number)] == [{"a": number}]
    assert disk_reads == ([0] if codec.NAME == "compiled" else [0, 1])
    env.admin.alter_topic_schema(topic, rename={"a": "b"})
    wait_until(lambda: [json.loads(one) for one in read(connection, topic, 0)] == [{"b": 0}, {"b": 1}], TIMEOUT)


def test_uncommitted_write_is_not_returned(disk_reads, start_cluster):
    env = start_cluster(brokers=2, config={"min.insync.replicas": 2})
    topic = env.topic()
    connection, (follower,) = env.connect_to_leader(topic), env.followers(topic)
    write(connection, topic, b"0")
    assert read(connection, topic, 0) == [b"0"]
    with env.cluster.cut_broker_link(env.leader(topic), follower):
        write(connection, topic, b"1", acks=1)
        assert (read(connection, topic, 0), read(connection, topic, 1)) == ([b"0"], [])
    assert read(connection, topic, 1, max_wait=30_000) == [b"1"]


def test_partition_is_released_after_its_consumers_have_left(start_cluster, monkeypatch):
    monkeypatch.setattr(read_cache, "SUBSCRIPTION_LIFETIME_S", 0.1)
    env = start_cluster()
    topic = env.topic()
    connection = env.connect_to_leader(topic)
    write(connection, topic, b"0")
    assert read(connection, topic, 0) == [b"0"]
    partitions = list(env.cluster._replicas[0, 0].manager.partitions.values())
    wait_until(lambda: not any(partition.consumers for partition in partitions), TIMEOUT)


def test_records_that_compaction_has_removed_are_not_served_from_memory(disk_reads, start_cluster):
    env = start_cluster()
    config = {"cleanup.policy": "compact", "min.compaction.lag.ms": "1d", "min.cleanable.dirty.ratio": 0}
    topic = env.topic(config=config)
    connection = env.connect_to_leader(topic)
    assert connection.produce(topic, build_batch([b"old", b"new"], key=b"k", timestamp=-1))["error_code"] == 0
    assert read(connection, topic, 0) == [b"old", b"new"]
    env.admin.alter_topic_config(topic, {"min.compaction.lag.ms": 0, "segment.ms": 1})
    wait_until(lambda: len(env.read(topic)) == 1, TIMEOUT, "the compaction")
    assert read(connection, topic, 0) == [b"new"]
