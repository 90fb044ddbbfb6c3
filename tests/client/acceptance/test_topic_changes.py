"""Consumers and groups while topics are created, extended, deleted and truncated by retention."""

from __future__ import annotations

import gc
import sys
from contextlib import suppress
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue import TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers, take, unique_name
from tests.support.members import Member, consumed, fill_partitions, poll_until, wait_for_balance

pytestmark = pytest.mark.slow

# These members never commit, so only the group's knowledge of new partitions can keep them from skipping records.
LATEST = {"auto_offset_reset": "latest", "enable_auto_commit": False}


def recreate(env: Env, topic: str) -> None:
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)


# New partitions


def test_member_that_joins_later_reads_added_partitions_from_their_beginning(env: Env, group):
    topic = env.topic()
    env.fill(topic, 5, start=100)
    first = Member(env, group, topic, **LATEST)
    wait_for_balance(first, partitions=1)
    env.admin.create_partitions(topic, 4)
    for partition in (1, 2, 3):
        env.fill(topic, 2, partition, start=2 * (partition - 1))
    second = Member(env, group, topic, **LATEST)
    poll_until([second], lambda: second.messages)
    poll_until([first, second], lambda: set(consumed(first, second)) == set(range(6)))
    committed = {offset.partition: offset.committed for offset in env.admin.describe_group(group).offsets}
    assert committed == {0: 5, 1: None, 2: None, 3: None}  # The group has stored only its start at the end.


def test_partitions_added_while_the_group_is_empty_survive_a_coordinator_restart(single: Env, group):
    env, topic = single, single.topic()
    env.fill(topic, 5, start=100)
    member = Member(env, group, topic, auto_offset_reset="latest")
    wait_for_balance(member, partitions=1)
    assert member.consumer.position((topic, 0)) == 5
    member.consumer.close()
    env.admin.create_partitions(topic, 2)
    env.fill(topic, 3, partition=1)
    env.cluster.stop_group_coordinator(0)
    env.cluster.start_group_coordinator(0)
    assert env.consumer(group_id=group).committed((topic, 1)) is None
    assert env.read_numbers(topic, group_id=group, **LATEST) == [0, 1, 2]
    assert env.read_numbers(topic, group_id=unique_name("g"), **LATEST) == []


def test_topic_that_starts_to_match_is_new_for_a_member_that_joins_later(env: Env, group):
    prefix = unique_name("p")
    env.fill(env.topic(prefix=prefix), 5, start=100)
    first = Member(env, group, f"^{prefix}-", **LATEST)
    wait_for_balance(first, partitions=1)
    fill_partitions(env, env.topic(3, prefix=prefix), partitions=3, each=2)
    second = Member(env, group, f"^{prefix}-", **LATEST)
    poll_until([second], lambda: second.messages)
    poll_until([first, second], lambda: set(consumed(first, second)) == set(range(6)))


def test_partitions_added_right_after_subscribe_are_new(env: Env, group):
    topic = env.topic()
    member = Member(env, group, topic, **LATEST)
    env.admin.create_partitions(topic, 2)
    env.fill(topic, 3, partition=1)
    poll_until([member], lambda: consumed(member) == [0, 1, 2])


# Recreated topics


def test_restarted_group_reads_a_recreated_topic_from_its_beginning(env: Env, group):
    topic = env.topic()
    env.fill(topic, 5, start=100)
    assert len(env.read(topic, group_id=group)) == 5
    recreate(env, topic)
    env.fill(topic, 8)
    assert env.read_numbers(topic, group_id=group, **LATEST) == list(range(8))


@pytest.mark.parametrize("method", ["commit", "store_offsets"])
@pytest.mark.parametrize("noticed", [False, True], ids=["before a poll", "after a poll"])
def test_message_of_a_deleted_topic_does_not_move_the_group_in_its_replacement(env: Env, group, method, noticed):
    topic = env.topic()
    env.fill(topic, 5)
    member = Member(env, group, topic, enable_auto_offset_store=False)
    old = take(member.consumer, 5)[-1]
    recreate(env, topic)
    env.fill(topic, 8)
    if noticed:
        poll_until([member], lambda: member.messages)
    with suppress(errors.PartitionNotOwned, errors.UnknownTopicOrPartition):
        getattr(member.consumer, method)(old)
    member.consumer.close()
    assert env.read_numbers(topic, group_id=group) == list(range(8))


def test_commit_of_a_deleted_topics_message_raises_without_a_subscription(env: Env, group):
    topic = env.topic()
    env.fill(topic, 5)
    old = env.read(topic)[-1]
    recreate(env, topic)
    with pytest.raises(errors.UnknownTopicOrPartition):
        env.consumer(group_id=group).commit(old)


def test_requests_by_name_reach_the_replacement_of_a_topic(env: Env, group):
    topic = env.topic()
    env.fill(topic, 5)
    partition = TopicPartition(topic, 0)
    consumers = [env.consumer(group_id=group) for _ in range(4)]
    for consumer in consumers:
        assert consumer.get_watermark_offsets(partition) == (0, 5)
    consumers[0].commit(offsets={partition: 4})
    assert env.admin.describe_topic(topic).records == 5
    with env.consumer() as other:
        recreate(env, topic)
        env.fill(topic, 2)
        assert other.get_watermark_offsets(partition) == (0, 2)
    assert env.admin.describe_topic(topic).records == 2
    assert consumers[0].committed(partition) is None
    assert consumers[1].get_watermark_offsets(partition, timeout=TIMEOUT) == (0, 2)
    consumers[2].commit(offsets={partition: 1})
    assert env.consumer(group_id=group).committed(partition) == 1
    consumers[3].assign(TopicPartition(topic, 0, 0))
    assert numbers(take(consumers[3], 2)) == [0, 1]


# Patterns


@pytest.mark.parametrize("pattern", ["^.*", "^.*__.*", "^__.*|.*__.*"])
def test_patterns_match_internal_topics_only_on_request(single: Env, group, pattern):
    env, topic = single, single.topic(prefix="shop__orders")
    env.consumer(group_id=group).commit(offsets={(topic, 0): 0})
    for settings, expected in [({}, {topic}), ({"exclude_internal_topics": False}, {topic, "__consumer_offsets"})]:
        assert {tp.topic for tp in env.consumer(pattern, **settings).assignment()} == expected
    member = Member(env, group, pattern)
    poll_until([member], lambda: member.partitions)
    assert env.admin.describe_group(group).members[0].topics == [topic]
    assert env.consumer("__consumer_offsets").assignment()


def test_bounded_loop_ends_although_its_topic_is_replaced_by_a_shorter_one(env: Env, group):
    topic = env.topic()
    env.fill(topic, 10)
    consumer = env.consumer(stop_at="latest", group_id=group)
    lost = []

    def replace_once(*_: object) -> None:
        if not lost:
            recreate(env, topic)
            env.fill(topic, 3)

    consumer.subscribe(topic, on_assign=replace_once, on_lost=lambda *_: lost.append(topic))
    assert list(consumer) == []
    assert lost == [topic]


# Retention


@pytest.mark.skipif(sys.platform != "linux", reason="The test reads /proc/self/maps.")
@pytest.mark.usefixtures("fast_garbage_collection")
@pytest.mark.parametrize("state", ["polling", "paused", "not polling", "topic deleted"])
def test_consumer_unmaps_deleted_segments(start_cluster, state):
    env = start_cluster(config={"log.retention.check.interval.ms": 50})
    topic = env.topic(prefix="mapped")
    env.fill_batches(topic, 10, size=100_000)
    consumer = env.consumer(f"^{topic}", mapped_reads=True)

    def mappings() -> list[str]:
        gc.collect()
        return [line for line in Path("/proc/self/maps").read_text().splitlines() if topic in line]

    take(consumer, 9)
    assert mappings()  # An idle consumer can release its mapping at any time, so this check precedes the last record.
    take(consumer, 1)
    assert consumer.poll(0) is None
    if state == "paused":
        consumer.pause((topic, 0))
    if state == "topic deleted":
        env.admin.delete_topic(topic)
    else:
        env.admin.alter_topic_config(topic, {"retention.ms": 1})

    def is_unmapped() -> bool:
        assert state == "not polling" or consumer.poll(0.05) is None
        return not mappings()

    wait_until(is_unmapped, TIMEOUT, "the consumer to unmap the deleted segments")


@pytest.mark.skipif(sys.platform != "linux", reason="The test reads /proc/self/maps.")
@pytest.mark.usefixtures("fast_garbage_collection")
def test_idle_consumer_and_its_last_message_do_not_keep_a_deleted_topic_mapped(env: Env):
    topic = env.topic(prefix="mapped")
    env.write_table(topic, pa.table({"value": [b"v" * 100_000] * 10}))
    consumer = env.consumer(topic, mapped_reads=True)
    (message,) = take(consumer, 1)

    def is_mapped() -> bool:
        gc.collect()
        return topic in Path("/proc/self/maps").read_text()

    assert is_mapped()
    env.admin.delete_topic(topic)
    wait_until(lambda: not is_mapped(), TIMEOUT, "the consumer to unmap the deleted segment")
    assert (message.value, message.headers) == (b"v" * 100_000, [])
