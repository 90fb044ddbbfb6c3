"""Corrupt or missing files on one replica lose no acknowledged record.

These tests check the outcome, not the way in which a replica recovers.
"""

from __future__ import annotations

import os

import pytest

from rayqueue import TopicPartition, errors
from rayqueue.testing import InProcessCluster
from tests.support.env import TIMEOUT, Env, numbers, take, unique_name

RECORDS = 30
ALL = list(range(RECORDS))
FIRST_TIMESTAMP = 1_600_000_000_000


@pytest.fixture
def env(start_cluster) -> Env:
    return start_cluster(brokers=3, config={"log.retention.check.interval.ms": 100})


def filled_topic(env: Env, **options) -> str:
    """Creates a topic with one record per batch, spread over several segments."""
    topic = env.topic(config={"segment.bytes": 4096, "retention.ms": -1}, **options)
    for number in ALL:
        env.fill(topic, 1, start=number, timestamp=FIRST_TIMESTAMP + number)
    return topic


def flip_bit(cluster: InProcessCluster, broker: int, topic: str) -> None:
    cluster.corrupt_record(broker, topic, offset=7)


def delete_first_segment(cluster: InProcessCluster, broker: int, topic: str) -> None:
    cluster.segment_files(broker, topic)[0].unlink()


def delete_middle_segment(cluster: InProcessCluster, broker: int, topic: str) -> None:
    cluster.segment_files(broker, topic)[2].unlink()


def delete_last_segment(cluster: InProcessCluster, broker: int, topic: str) -> None:
    cluster.segment_files(broker, topic)[-1].unlink()


def truncate_middle_segment(cluster: InProcessCluster, broker: int, topic: str) -> None:
    segment = cluster.segment_files(broker, topic)[2]
    os.truncate(segment, segment.stat().st_size // 2)


def tear_tail(cluster: InProcessCluster, broker: int, topic: str) -> None:
    segment = cluster.segment_files(broker, topic)[-1]
    os.truncate(segment, segment.stat().st_size - 100)


def delete_directory(cluster: InProcessCluster, broker: int, topic: str) -> None:
    cluster.delete_partition_files(broker, topic)


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [flip_bit, delete_first_segment, delete_middle_segment, truncate_middle_segment, tear_tail, delete_directory],
)
def test_replica_damaged_while_stopped_recovers_all_records(env: Env, damage):
    topic = filled_topic(env)
    victim, others = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(victim)
    env.wait_for_isr(topic, others)
    damage(env.cluster, victim, topic)
    env.cluster.start_replica(victim)
    env.move_leader(topic, victim)
    assert env.read_numbers(topic) == ALL
    env.wait_for_isr(topic)


@pytest.mark.slow
@pytest.mark.parametrize("damage", [flip_bit, delete_first_segment, delete_middle_segment, delete_last_segment])
def test_consumer_reads_all_records_when_the_running_leader_is_damaged(env: Env, damage, mapped_reads):
    topic = filled_topic(env)
    damage(env.cluster, env.leader(topic), topic)
    assert env.read_numbers(topic, mapped_reads=mapped_reads) == ALL
    env.fill(topic, 1, start=RECORDS)
    env.wait_for_isr(topic)
    assert env.read_numbers(topic, mapped_reads=mapped_reads) == [*ALL, RECORDS]


@pytest.mark.slow
def test_timestamp_lookup_succeeds_when_the_leaders_copy_is_corrupt(env: Env):
    topic = filled_topic(env)
    env.cluster.corrupt_record(env.leader(topic), topic, offset=7)
    (found,) = env.consumer().offsets_for_times([TopicPartition(topic, 0, FIRST_TIMESTAMP + 7)])
    assert found.offset == 7


@pytest.mark.slow
@pytest.mark.parametrize("damage", [flip_bit, delete_middle_segment])
def test_new_replica_gets_all_records_although_the_leader_is_damaged(env: Env, damage):
    topic = filled_topic(env, replication_factor=2)
    old = env.partition(topic).replicas
    (new,) = {0, 1, 2} - set(old)
    damage(env.cluster, env.leader(topic), topic)
    env.admin.reassign_partitions({(topic, 0): [*old, new]})
    env.move_leader(topic, new)
    assert env.read_numbers(topic) == ALL


@pytest.mark.slow
@pytest.mark.parametrize("damage", [delete_last_segment, tear_tail, delete_directory])
@pytest.mark.parametrize("damaged_starts_first", [True, False])
def test_last_in_sync_replica_that_lost_records_yields_to_an_eligible_one(env: Env, damage, damaged_starts_first):
    topic = filled_topic(env)
    last, (first, eligible) = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(first)
    env.wait_for_isr(topic, [last, eligible])
    env.cluster.stop_replica(eligible)
    env.wait_for_isr(topic, [last])
    env.cluster.stop_replica(last)
    damage(env.cluster, last, topic)
    for broker in (last, eligible, first) if damaged_starts_first else (first, eligible, last):
        env.cluster.start_replica(broker)
    assert env.producer().produce(topic, b"%d" % RECORDS).result(TIMEOUT).offset == RECORDS
    env.move_leader(topic, last)
    assert env.read_numbers(topic) == [*ALL, RECORDS]


@pytest.mark.slow
def test_committed_offsets_survive_a_corrupt_replica_of_the_offsets_topic(start_cluster):
    env = start_cluster(brokers=3, config={"offsets.topic.num.partitions": 1})
    topic, group, offsets_topic = env.topic(), unique_name("g"), "__consumer_offsets"
    env.fill(topic, 5)
    with env.consumer(group_id=group) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, 3)])
    follower = env.followers(offsets_topic)[0]
    env.cluster.corrupt_record(follower, offsets_topic, offset=env.partition(offsets_topic).end_offset - 1)
    env.move_leader(offsets_topic, follower)
    assert env.read_numbers(topic, group_id=group) == [3, 4]


@pytest.mark.slow
def test_corrupt_batch_of_the_only_replica_raises_and_can_be_skipped(single: Env, mapped_reads):
    topic = filled_topic(single)
    single.cluster.corrupt_record(0, topic, offset=7)
    stored = single.stored_bytes(0, topic)
    consumer = single.consumer(topic, mapped_reads=mapped_reads)
    assert numbers(take(consumer, 7)) == ALL[:7]
    for _ in range(2):
        with pytest.raises(errors.CorruptRecord) as raised:
            consumer.poll(TIMEOUT)
        assert (raised.value.offset, raised.value.next_offset) == (7, 8)
    consumer.seek((topic, 0), 8)
    assert numbers(take(consumer, RECORDS - 8)) == ALL[8:]
    assert single.stored_bytes(0, topic) == stored


@pytest.mark.slow
def test_check_crcs_can_be_disabled(single: Env):
    topic, value = single.topic(), bytes(10_000)
    single.producer().produce(topic, value).result(TIMEOUT)
    single.cluster.corrupt_record(0, topic, offset=0)
    (message,) = single.read(topic, check_crcs=False)
    assert (len(message.value), sum(message.value)) == (len(value), 1)


def test_lost_files_of_one_partition_do_not_affect_other_partitions(single: Env):
    damaged, intact = filled_topic(single), filled_topic(single)
    single.cluster.stop_replica(0)
    single.cluster.delete_partition_files(0, damaged)
    single.cluster.start_replica(0)
    single.fill(intact, 1, start=RECORDS)
    assert single.read_numbers(intact) == [*ALL, RECORDS]
