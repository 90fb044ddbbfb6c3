"""A compacted topic keeps the latest record of each key at its original offset."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pyarrow as pa
import pytest

from rayqueue import TopicPartition, errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env, numbers, take

FREQUENT_CHECKS = {"log.retention.check.interval.ms": 50}
COMPACT = {"cleanup.policy": "compact", "segment.bytes": 8192, "min.cleanable.dirty.ratio": 0}
KEYS = 10
RECORDS = 600
LATEST = set(range(RECORDS - KEYS, RECORDS))


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory) -> Iterator[InProcessCluster]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=FREQUENT_CHECKS) as cluster:
        yield cluster


def key_of(number: int) -> bytes:
    return b"key %d" % (number % KEYS)


def write_updates(env: Env, topic: str, start: int = 0, end: int = RECORDS) -> None:
    """Writes numbered records that cycle through the keys, with one batch per cycle."""
    for first in range(start, end, KEYS):
        cycle = range(first, first + KEYS)
        values = [(b"%d" % number).ljust(50, b".") for number in cycle]
        env.write_table(topic, pa.table({"key": [key_of(number) for number in cycle], "value": values}))


def wait_for_compaction(env: Env, topic: str) -> None:
    wait_until(lambda: len(env.read(topic)) < RECORDS / 4, TIMEOUT, f"the compaction of {topic}")


def assert_compacted(messages) -> None:
    offsets = [message.offset for message in messages]
    assert offsets == sorted(set(offsets)) == numbers(messages)
    assert [message.key for message in messages] == [key_of(offset) for offset in offsets]
    assert set(offsets) >= LATEST


@pytest.fixture
def topic(env: Env) -> str:
    name = env.topic(config=COMPACT)
    write_updates(env, name)
    wait_for_compaction(env, name)
    return name


@pytest.mark.slow
def test_records_keep_their_offsets(env: Env, topic, mapped_reads):
    assert_compacted(env.read(topic, mapped_reads=mapped_reads))
    assert env.disk_averages(topic) == (None, None)
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    table = pa.concat_tables(consumer.iter_batches(columns=["offset", "value"], max_records=9, stop_at="latest"))
    assert table["offset"].to_pylist() == [int(value.rstrip(b".")) for value in table["value"].to_pylist()]
    assert set(table["offset"].to_pylist()) >= LATEST
    assert consumer.position(TopicPartition(topic, 0)) == RECORDS


@pytest.mark.slow
def test_seeking_to_a_removed_offset_returns_the_next_record(env: Env, topic, mapped_reads):
    consumer = env.consumer(mapped_reads=mapped_reads)
    consumer.assign([TopicPartition(topic, 0, 1)])
    (message,) = take(consumer, 1)
    assert message.offset > KEYS
    assert numbers([message]) == [message.offset]
    assert consumer.position(TopicPartition(topic, 0)) == message.offset + 1


def test_record_without_a_key_is_rejected(env: Env):
    with pytest.raises(errors.InvalidRecord):
        env.producer().produce(env.topic(config=COMPACT), b"no key").result(TIMEOUT)


def test_tombstone_removes_its_key(env: Env):
    topic, producer = env.topic(config={**COMPACT, "delete.retention.ms": 0}), env.producer()
    producer.produce(topic, b"old", key=b"deleted")
    producer.produce(topic, None, key=b"deleted").result(TIMEOUT)

    def is_removed() -> bool:
        write_updates(env, topic, 0, 100)
        return b"deleted" not in {message.key for message in env.read(topic)}

    wait_until(is_removed)


@pytest.mark.slow
def test_typed_topic_is_compacted_by_its_key_column(env: Env):
    topic = env.topic(config=COMPACT, schema=pa.schema([("id", pa.int64()), ("name", pa.string())]), key_column="id")
    for first in range(0, RECORDS, KEYS):
        env.write_table(topic, pa.table({"id": range(KEYS), "name": [f"{first + i:<50}" for i in range(KEYS)]}))
    wait_for_compaction(env, topic)
    messages = env.read(topic)
    assert all((m.key, int(m.value["name"])) == (m.offset % KEYS, m.offset) for m in messages)
    assert {message.offset for message in messages} >= LATEST


@pytest.mark.slow
def test_consumer_continues_while_the_log_is_compacted(env: Env):
    topic = env.topic(config={**COMPACT, "min.compaction.lag.ms": 3_600_000})
    write_updates(env, topic)
    consumer = env.consumer(topic, stop_at="latest")
    messages = take(consumer, 25)
    assert numbers(messages) == list(range(25))
    env.admin.alter_topic_config(topic, {"min.compaction.lag.ms": 0})
    wait_for_compaction(env, topic)
    assert_compacted([*messages, *consumer])


@pytest.mark.slow
def test_follower_that_missed_a_compaction_catches_up_and_can_lead(start_cluster):
    env = start_cluster(brokers=2, config=FREQUENT_CHECKS)
    topic = env.topic(config={**COMPACT, "min.insync.replicas": 1})
    leader, (follower,) = env.leader(topic), env.followers(topic)
    write_updates(env, topic, 0, 30)
    env.cluster.stop_replica(follower)
    env.wait_for_isr(topic, [leader])
    write_updates(env, topic, 30)
    wait_for_compaction(env, topic)
    env.cluster.start_replica(follower)
    env.move_leader(topic, follower)
    wait_for_compaction(env, topic)
    assert_compacted(env.read(topic))


@pytest.mark.slow
def test_idempotent_producer_continues_after_compaction_and_a_restart(start_cluster):
    env = start_cluster(config=FREQUENT_CHECKS)
    topic, producer = env.topic(config=COMPACT), env.producer()
    producer.produce(topic, b"overwritten", key=key_of(0)).result(TIMEOUT)
    write_updates(env, topic)
    wait_for_compaction(env, topic)
    env.restart_replica(0)
    assert producer.produce(topic, b"next", key=key_of(0)).result(TIMEOUT).offset == RECORDS + 1


@pytest.mark.slow
def test_replica_that_missed_a_removed_tombstone_does_not_restore_its_key(start_cluster):
    env = start_cluster(brokers=2, config=FREQUENT_CHECKS)
    topic = env.topic(config={**COMPACT, "min.insync.replicas": 1, "delete.retention.ms": 0})
    leader, (follower,) = env.leader(topic), env.followers(topic)
    env.default_producer.produce(topic, b"old", key=b"deleted").result(TIMEOUT)
    env.cluster.stop_replica(follower)
    env.wait_for_isr(topic, [leader])
    env.default_producer.produce(topic, None, key=b"deleted").result(TIMEOUT)

    def is_removed() -> bool:
        write_updates(env, topic, 0, 100)
        return b"deleted" not in {message.key for message in env.read(topic)}

    wait_until(is_removed)
    env.cluster.start_replica(follower)
    env.move_leader(topic, follower)
    assert {message.key for message in env.read(topic)} == {key_of(number) for number in range(KEYS)}


@pytest.mark.slow
def test_new_replica_catches_up_while_tombstones_keep_expiring(start_cluster):
    env = start_cluster(brokers=2, config=FREQUENT_CHECKS)
    settings = {"segment.ms": 50, "max.compaction.lag.ms": 50, "delete.retention.ms": 0}
    topic = env.topic(replication_factor=1, config={**COMPACT, **settings})
    producer, leader, keys = env.default_producer, env.leader(topic), itertools.count()
    for _ in range(50):
        producer.produce(topic, bytes(4000), key=b"%d" % next(keys)).result(TIMEOUT)
    # The copy takes about two seconds, which is enough for many passes of the cleaner.
    env.admin.reassign_partitions({(topic, 0): [leader, 1 - leader]}, throttle=100_000)

    def delete_a_key_and_check_the_isr() -> bool:
        producer.produce(topic, None, key=b"%d" % next(keys)).result(TIMEOUT)
        return len(env.partition(topic).isr) == 2

    wait_until(delete_a_key_and_check_the_isr)


def test_compacted_topic_with_records_grows_only_by_force(env: Env):
    topic = env.topic(config=COMPACT)
    env.admin.create_partitions(topic, 2)
    env.fill(topic, 1, partition=1, key=b"key")
    with pytest.raises(errors.InvalidPartitions):
        env.admin.create_partitions(topic, 3)
    assert len(env.admin.describe_topic(topic).partitions) == 2
    env.admin.create_partitions(topic, 3, force=True)
    assert len(env.admin.describe_topic(topic).partitions) == 3


@pytest.mark.slow
def test_compacted_topic_without_a_leader_does_not_count_as_empty(start_cluster):
    env = start_cluster(brokers=2)
    topic = env.topic(replication_factor=1, config=COMPACT)
    env.fill(topic, 1, key=b"key")
    env.cluster.stop_replica(env.leader(topic))
    with pytest.raises(errors.InvalidPartitions):
        env.admin.create_partitions(topic, 2)
