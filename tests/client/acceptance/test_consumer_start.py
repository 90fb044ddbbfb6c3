"""Where a consumer starts, and what it does if its topic does not exist."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from rayqueue import Consumer, TopicPartition, aio
from rayqueue.errors import InvalidTopic, OffsetOutOfRange, UnknownTopicOrPartition
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers, take, unique_name


@pytest.fixture(params=["without a group", "with a group"])
def settings(env: Env, request: pytest.FixtureRequest) -> dict[str, Any]:
    """Settings without `auto.offset.reset`, which `env.consumer` would add."""
    group = unique_name("group") if request.param == "with a group" else None
    return {"bootstrap_servers": env.servers, "group_id": group}


@pytest.fixture
def member(env: Env) -> dict[str, Any]:
    return {"bootstrap_servers": env.servers, "group_id": unique_name("group")}


@pytest.fixture
def topic(env: Env) -> str:
    topic = env.topic()
    env.fill(topic, 3)
    return topic


# The first position


@pytest.mark.parametrize("assigns", [False, True], ids=["subscribe", "assign"])
def test_consumer_starts_at_the_beginning(topic, settings, assigns):
    with Consumer(settings) as consumer:
        consumer.assign(TopicPartition(topic, 0)) if assigns else consumer.subscribe(topic)
        assert numbers(take(consumer, 3)) == [0, 1, 2]


@pytest.mark.parametrize("assigns", [False, True], ids=["subscribe", "assign"])
def test_asyncio_consumer_starts_at_the_beginning(topic, settings, assigns):
    async def read() -> list[Any]:
        async with aio.Consumer(*([] if assigns else [topic]), settings, stop_at="latest") as consumer:
            if assigns:
                await consumer.assign(TopicPartition(topic, 0))
            return [message async for message in consumer]

    assert numbers(asyncio.run(read())) == [0, 1, 2]


def test_consumer_with_an_end_follows_an_explicit_reset(topic, settings):
    with Consumer(topic, settings, stop_at="latest", auto_offset_reset="latest") as consumer:
        assert list(consumer) == []


def test_consumer_with_an_end_resumes_at_the_committed_offset(env: Env, topic, member):
    for expected in ([0, 1, 2], [3]):
        with Consumer(topic, member, stop_at="latest") as consumer:
            assert numbers(list(consumer)) == expected
        env.fill(topic, 1, start=3)


def test_position_beyond_the_end_does_not_return_to_the_beginning(env: Env, topic):
    with Consumer(topic, bootstrap_servers=env.servers, stop_at="latest") as consumer:
        partition = TopicPartition(topic, 0)
        consumer.seek(partition, 100)

        def has_been_reset() -> bool:
            assert consumer.poll(0.05) is None
            return consumer.position(partition) == 3

        wait_until(has_been_reset, TIMEOUT, "the reset")


@pytest.mark.parametrize("reset", ["latest", timedelta(0)], ids=["latest", "duration"])
@pytest.mark.parametrize("assigns", [False, True], ids=["subscribe", "assign"])
def test_group_commits_a_start_at_the_end_before_it_returns_a_record(env: Env, member, reset, assigns):
    topic = env.topic(2)
    env.fill(topic, 3, timestamp=1)
    partitions = [TopicPartition(topic, 0), TopicPartition(topic, 1)]
    settings = member | {"auto_offset_reset": reset, "enable_auto_commit": False}
    with Consumer(settings) as consumer:
        consumer.assign(partitions) if assigns else consumer.subscribe(topic)
        wait_until(lambda: consumer.poll(0.01) is None and consumer.assignment(), TIMEOUT, "the assignment")
        assert [consumer.position(partition) for partition in partitions] == [3, 0]
        assert [found.offset for found in consumer.committed()] == [3, 0]
        env.fill(topic, 1, start=3)
        assert numbers(take(consumer, 1)) == [3]
    env.fill(topic, 1, start=4, partition=1)
    with Consumer(topic, settings, stop_at="latest") as successor:
        assert sorted(numbers(list(successor))) == [3, 4]


def test_manual_assignment_starts_at_the_end_although_its_group_rejects_the_commit(env: Env, topic, member):
    other = env.topic()
    env.fill(other, 1)
    with Consumer(other, member) as active, Consumer(member, auto_offset_reset="latest") as observer:
        take(active, 1)
        observer.assign(TopicPartition(topic, 0))
        env.fill(topic, 1, start=3)
        assert numbers(take(observer, 1)) == [3]


# Missing topics


@pytest.mark.parametrize("reset", ["latest", timedelta(milliseconds=1)], ids=["latest", "duration"])
def test_group_waits_for_a_topic_and_reads_it_from_the_beginning(env: Env, topic, member, reset, caplog):
    missing = f"{topic}s"
    with Consumer(topic, missing, member, auto_offset_reset=reset) as consumer:
        wait_until(lambda: repr(missing) in caplog.text, TIMEOUT, "the warning")
        wait_until(lambda: consumer.poll(0.05) is None and consumer.assignment(), TIMEOUT, "the other topic")
        env.admin.create_topic(missing, partitions=2)
        env.fill(missing, 2, partition=1)
        assert [(message.topic, message.offset) for message in take(consumer, 2)] == [(missing, 0), (missing, 1)]
    (warning,) = (text for text in caplog.messages if repr(missing) in text)
    assert repr(topic) in warning


def test_asyncio_group_waits_for_a_topic(env: Env, member):
    missing = unique_name("missing")

    async def read() -> Any:
        async with aio.Consumer(missing, member) as consumer:
            assert (await consumer.consume_arrow(timeout=0)).num_rows == 0
            with pytest.raises(UnknownTopicOrPartition):
                await anext(consumer.iter_batches(stop_at="latest"))
            env.admin.create_topic(missing)
            env.fill(missing, 1)
            return await consumer.poll(TIMEOUT)

    assert asyncio.run(read()).offset == 0


def test_successor_of_a_waiting_member_reads_the_first_records(env: Env, member):
    missing = unique_name("missing")
    with Consumer(missing, member) as consumer:
        wait_until(lambda: "a member with the id" in repr(consumer), TIMEOUT, "the join")
    env.admin.create_topic(missing)
    env.fill(missing, 1)
    with Consumer(missing, member) as consumer:
        assert consumer.poll(TIMEOUT).offset == 0


def test_group_reads_a_topic_that_its_subscription_has_created_from_the_beginning(start_cluster):
    env = start_cluster(config={"auto.create.topics.enable": True, "num.partitions": 1})
    with Consumer("created", bootstrap_servers=env.servers, group_id="group") as consumer:
        assert "created" in env.admin.list_topics()
        env.fill("created", 2)
        assert sum(map(len, consumer.iter_batches(stop_at="latest"))) == 2


def test_group_without_a_reset_policy_raises_instead_of_choosing_a_start(env: Env, member):
    missing = unique_name("missing")
    with Consumer(missing, member, auto_offset_reset="none") as consumer:
        env.admin.create_topic(missing)
        with pytest.raises(OffsetOutOfRange):
            consumer.poll(TIMEOUT)


@pytest.mark.parametrize("has_offsets", [False, True], ids=["latest", "offsets"])
def test_iteration_with_an_end_raises_until_the_topic_exists(env: Env, member, has_offsets):
    missing = unique_name("missing")
    stop_at = {TopicPartition(missing, 0): 3} if has_offsets else "latest"
    with Consumer(missing, member) as consumer:
        with pytest.raises(UnknownTopicOrPartition):
            list(consumer.iter_batches(stop_at=stop_at))
        env.admin.create_topic(missing, partitions=1)
        env.fill(missing, 3)
        assert sum(map(len, consumer.iter_batches(stop_at=stop_at))) == 3


def test_other_reads_of_a_missing_topic_raise(env: Env, member):
    missing = unique_name("missing")
    with pytest.raises(UnknownTopicOrPartition):
        Consumer(missing, bootstrap_servers=env.servers)
    with pytest.raises(UnknownTopicOrPartition):
        Consumer(missing, member, stop_at="latest")
    with Consumer(member) as consumer, pytest.raises(UnknownTopicOrPartition):
        consumer.assign(TopicPartition(missing, 0))

    async def enter(settings: dict[str, Any]) -> None:
        async with aio.Consumer(missing, **settings):
            pass

    for settings in ({"bootstrap_servers": env.servers}, member | {"stop_at": "latest"}):
        with pytest.raises(UnknownTopicOrPartition):
            asyncio.run(enter(settings))


def test_group_does_not_wait_for_an_invalid_name(member):
    with pytest.raises(InvalidTopic):
        Consumer("no spaces", member)
