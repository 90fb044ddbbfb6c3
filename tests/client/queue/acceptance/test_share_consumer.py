"""Share groups through `ShareConsumer`: locks, acknowledgements, dead letters, tables and settings."""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import ExitStack

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import Consumer, Producer, ShareConsumer, errors
from rayqueue.testing import wait_until
from tests.support.cli_support import Cli
from tests.support.env import unique_name

LIMIT, BACKOFF = "share.delivery.count.limit", "share.retry.backoff.ms"


class Group:
    """A share group with its own topic."""

    def __init__(self, env, stack, settings, **topic_options):
        self.env, self.stack, self.id, self.topic = env, stack, unique_name("share"), env.topic(**topic_options)
        self.address = {"bootstrap_servers": env.cluster.bootstrap_servers}
        self.producer = stack.enter_context(Producer(**self.address))
        self.dead_letter_topic = env.topic(config={"errors.deadletterqueue.group.enable": True})
        defaults = {"errors.deadletterqueue.topic.name": self.dead_letter_topic, "share.retry.backoff.ms": 0}
        env.admin.alter_group_config(self.id, defaults | settings)

    def member(self, **settings):
        return self.stack.enter_context(ShareConsumer(self.topic, group_id=self.id, **self.address, **settings))

    def produce(self, count, **options):
        table = pa.table({"value": [b"%d" % number for number in range(count)]})
        self.producer.produce_batch(self.topic, table, **options).result()

    def dead_letters(self, count):
        found = []
        with Consumer(self.dead_letter_topic, auto_offset_reset="earliest", **self.address) as consumer:
            wait_until(lambda: found.extend(consumer.consume(timeout=0.2)) or len(found) >= count)
        return found


@pytest.fixture
def new_group(env):
    with ExitStack() as stack:
        yield lambda settings=None, on=env, **options: Group(on, stack, settings or {}, **options)


def offsets(messages):
    return [message.offset for message in messages]


def test_group_starts_at_the_beginning_and_keeps_its_position(new_group, env):
    group = new_group()
    group.produce(2)
    with group.member() as member:
        member.acknowledge(first := member.poll(20))
    env.admin.alter_group_config(group.id, {"share.auto.offset.reset": "latest"})
    assert (first.offset, group.member().poll(20).offset) == (0, 1)


def test_limit_and_backoff_are_described_as_they_apply(new_group, env):
    def described(group):
        entries = env.admin.describe_group_config(group)
        return [(entries[name].value, entries[name].source) for name in (LIMIT, BACKOFF)]

    queue = rayqueue.Queue(bootstrap_servers=env.servers)
    assert described(unique_name("plain")) == [("-1", "default"), ("1000", "default")]
    assert described(new_group({BACKOFF: None}).id) == [("5", "default"), ("1000", "default")]
    assert described(queue.name) == [("5", "default"), ("0", "default")]
    queue.shutdown()


def test_record_that_keeps_failing_stays_and_is_reported_with_a_way_out(new_group, env):
    group = new_group({"errors.deadletterqueue.topic.name": None})

    def findings():
        return [one for one in env.admin.describe_health().findings if group.id in one.description]

    group.produce(2)
    with group.member() as member:
        member.acknowledge(member.poll(20))
        for _ in range(6):
            member.acknowledge(member.poll(20), "release")
    (offset,) = env.admin.describe_group(group.id).offsets
    assert (offset.failing, offset.failing_offset, offset.failed_deliveries, offset.dead) == (1, 1, 6, 0)
    (finding,) = findings()
    cli = Cli(env.servers)
    assert finding.description in cli("group", "describe", group.id).stdout

    group.dead_letter_topic = unique_name("letters")
    for command in re.findall(r"'rayqueue ([^']+)'", finding.advice):
        cli(*command.replace("TOPIC", group.dead_letter_topic).split())
    member = group.member()
    member.acknowledge(member.poll(20), "release")
    assert [letter.value for letter in group.dead_letters(1)] == [b"1"] and not findings()


def test_record_outlives_the_removal_of_a_dead_letter_topic_that_does_not_work(new_group, env):
    group = new_group()
    member = group.member()
    group.produce(1)
    env.admin.alter_topic_config(group.dead_letter_topic, {"errors.deadletterqueue.group.enable": False})
    for _ in range(5):
        member.acknowledge(member.poll(20), "release")
    env.admin.alter_group_config(group.id, {"errors.deadletterqueue.topic.name": None})
    assert member.poll(20).delivery_count == 6


def test_closing_member_does_not_delay_its_records(new_group, env):
    group = new_group({BACKOFF: None})
    group.produce(1)
    with group.member() as member:
        member.poll(20)
    assert env.admin.describe_group(group.id).offsets[0].delayed == 0


def test_members_share_one_batch_and_can_start_at_the_end(new_group):
    group = new_group({"share.auto.offset.reset": "latest"})
    group.produce(3)
    first, second = group.member(), group.member()
    group.produce(100)
    taken = first.consume(5, 20)
    assert [(one.offset, one.value, one.delivery_count) for one in taken] == [(3 + n, b"%d" % n, 1) for n in range(5)]
    assert second.poll(20).offset == 8
    assert offsets(second.consume(1000, 20)) == list(range(9, 103))
    assert first.poll(0.05) is None


def test_acknowledged_messages_may_have_gaps_and_any_order(new_group):
    group = new_group()
    member = group.member()
    group.produce(6)
    messages = []
    while len(messages) < 6:
        messages += member.consume(2, 20)
    member.acknowledge([messages[index] for index in (5, 0, 1, 3, 0)], "release")
    member.acknowledge([messages[4], messages[2]])
    again = []
    while len(again) < 4:
        again += member.consume(6, 20)
    assert sorted(message.offset for message in again) == [0, 1, 3, 5]


def test_late_repeated_and_foreign_acknowledgements_change_nothing(new_group):
    group = new_group()
    first, second = group.member(), group.member()
    group.produce(2)
    accepted, released = first.consume(2, 20)
    with pytest.raises(errors.InvalidRecordState):
        second.acknowledge(accepted)
    first.acknowledge(accepted)
    with pytest.raises(errors.InvalidRecordState):
        first.acknowledge([accepted, released])
    first.acknowledge(released, "renew")
    first.acknowledge(released, "release")
    again = first.poll(20)
    assert (again.offset, again.delivery_count) == (1, 2)
    with pytest.raises(errors.InvalidRecordState):
        first.acknowledge(released)
    first.acknowledge(again)


def test_expired_lock_is_delivered_again(new_group):
    group = new_group({"share.record.lock.duration.ms": 200})
    first, second = group.member(), group.member()
    group.produce(1)
    late = first.poll(20)
    assert second.poll(20).delivery_count == 2
    with pytest.raises(errors.InvalidRecordState):
        first.acknowledge(late)


def test_dead_letter_has_the_record_its_source_and_its_error(new_group):
    group = new_group()
    member = group.member()
    group.producer.produce(group.topic, b"value", b"key", headers={"trace": b"1"})
    member.acknowledge(member.poll(20), "reject", ValueError("bad input"))
    (letter,) = group.dead_letters(1)
    assert (letter.key, letter.value) == (b"key", b"value")
    assert dict(letter.headers) == {
        "trace": b"1",
        "__dlq.errors.topic": group.topic.encode(),
        "__dlq.errors.partition": b"0",
        "__dlq.errors.offset": b"0",
        "__dlq.errors.group": group.id.encode(),
        "__dlq.errors.delivery.count": b"1",
        "__dlq.errors.message": b"ValueError: bad input",
    }


@pytest.mark.parametrize("limit", [2, 4])
def test_record_that_kills_its_member_does_not_take_its_neighbours(new_group, limit):
    group = new_group({"share.delivery.count.limit": limit})
    group.produce(6)
    member, accepted = group.member(), []
    while len(accepted) < 5:
        messages = member.consume(10, 20)
        if 2 in offsets(messages):
            member.close()
            member = group.member()
        else:
            member.acknowledge(messages)
            accepted += offsets(messages)
    assert sorted(accepted) == [0, 1, 3, 4, 5]
    assert [letter.value for letter in group.dead_letters(1)] == [b"2"]


def test_table_of_a_typed_topic(new_group):
    group = new_group(
        schema=pa.schema({"offset": pa.int64(), "text": pa.string()}), config={"compression.type": "zstd"}
    )
    member = group.member()
    assert member.consume_arrow(timeout=0).num_rows == 0
    group.producer.produce_batch(group.topic, pa.table({"offset": range(100, 200), "text": ["x"] * 100})).result()
    table = member.consume_arrow(8, 20)
    assert table.column_names == ["topic", "partition", "_offset", "timestamp", "delivery_count", "offset", "text"]
    assert table["offset"].to_pylist() == list(range(100, 108))
    member.acknowledge(table.slice(1))
    member.acknowledge(table.slice(0, 1), "reject")
    assert json.loads(group.dead_letters(1)[0].value) == {"offset": 100, "text": "x"}
    assert member.poll(20).value == {"offset": 108, "text": "x"}


@pytest.mark.slow
def test_deleted_and_compacted_records_are_skipped(new_group, start_cluster):
    env = start_cluster(config={"log.retention.check.interval.ms": 50})
    config = {"cleanup.policy": "compact,delete", "max.compaction.lag.ms": 1, "min.cleanable.dirty.ratio": 0}
    group = new_group(on=env, config=config)
    group.producer.produce_batch(group.topic, pa.table({"key": list("xabacadaa"), "value": list("012345678")})).result()
    env.admin.delete_records({(group.topic, 0): 1})

    def stored():
        with Consumer(group.topic, auto_offset_reset="earliest", stop_at="latest", **group.address) as consumer:
            return offsets(consumer)

    wait_until(lambda: stored() == [2, 4, 6, 8])
    member = group.member()
    assert [(message.offset, message.value) for message in (member.poll(20) for _ in range(4))] == [
        (offset, b"%d" % offset) for offset in (2, 4, 6, 8)
    ]


@pytest.mark.slow
def test_limit_is_strict_across_leaders_and_new_partitions_lose_nothing(new_group, start_cluster):
    env = start_cluster(replicas=2, config={"offsets.topic.num.partitions": 1})
    group = new_group({"share.heartbeat.interval.ms": 100}, on=env, partitions=2)
    first, second = group.member(), group.member()
    env.admin.create_partitions(group.topic, 3)
    for partition in range(3):
        group.produce(4, partition=partition)
    held, others = first.consume(3, 20), []
    assert len(held) == 3
    wait_until(lambda: others.extend(second.consume(2, 1)) or len(others) >= 9)
    assert len({(one.partition, one.offset) for one in held + others}) == 12
    assert {one.delivery_count for one in others} == {1}
    second.acknowledge(others)


def test_group_is_listed_and_deleted_with_its_progress_and_settings(new_group, env):
    group = new_group()
    group.produce(1)
    member = group.member()
    member.acknowledge(member.poll(20))
    assert len(env.admin.describe_group(group.id).members) == 1
    with pytest.raises(errors.GroupNotEmpty):
        env.admin.delete_group(group.id)
    with (
        pytest.raises(errors.InconsistentGroupProtocol),
        Consumer(group.topic, group_id=group.id, **group.address) as other,
    ):
        other.poll(20)
    member.close()
    env.admin.delete_group(group.id)
    assert all(entry.is_default for entry in env.admin.describe_group_config(group.id).values())
    assert group.member().poll(20).delivery_count == 1


def test_invalid_settings_are_rejected(new_group, env):
    group = new_group()
    for settings in ({"share.delivery.count.limit": 0}, {"errors.deadletterqueue.topic.name": group.topic}, {"x": 1}):
        with pytest.raises(errors.ConfigError):
            env.admin.alter_group_config(group.id, settings)
    with pytest.raises(errors.ConfigError):
        ShareConsumer(group.topic, **group.address)
    with pytest.raises(errors.UnknownTopicOrPartition):
        ShareConsumer("missing", group_id=group.id, **group.address)


@pytest.mark.slow
def test_asyncio_consumer_gives_back_the_records_of_a_cancelled_call(new_group):
    group = new_group()

    async def main():
        async with rayqueue.aio.ShareConsumer(group.topic, group_id=group.id, **group.address) as member:
            waiting = asyncio.ensure_future(member.poll(None))
            await asyncio.wait([waiting], timeout=0.1)
            group.produce(1)  # This blocks the loop, so the response is not read before the cancellation.
            waiting.cancel()
            message = await member.poll(20)
            assert (message.offset, message.delivery_count) == (0, 1)
            await member.acknowledge(message)
            member.wakeup()
            with pytest.raises(errors.Wakeup):
                await member.poll(None)

    asyncio.run(main())
