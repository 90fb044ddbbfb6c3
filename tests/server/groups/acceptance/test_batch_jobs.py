"""A loop over batches that has an end is one job, which the consumer commits only after it has succeeded."""

from __future__ import annotations

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor

import pytest

from rayqueue import Consumer, TopicPartition, aio
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, take

# With these settings, an automatic commit or a hand-over would happen while a test waits.
IMPATIENT = {"auto_commit_interval_ms": 10, "max_poll_interval_ms": 100}


class LoadFailed(Exception):
    """An error in the application's code."""


@pytest.fixture
def topic(env: Env) -> str:
    """A topic with ten records in each of two partitions."""
    name = env.topic(2)
    env.fill(name, 10, partition=0)
    env.fill(name, 10, partition=1)
    return name


def read(consumer: Consumer, **options) -> int:
    return sum(len(batch) for batch in consumer.iter_batches(max_records=4, **options))


def wait_for_automatic_commit(consumer: Consumer) -> None:
    """Waits for a periodic commit, which a position that has not been committed yet causes."""
    wait_until(lambda: all(found.offset is not None for found in consumer.committed()), TIMEOUT, "a commit")


@pytest.mark.parametrize("on_consumer", [True, False], ids=["stop_at of the consumer", "stop_at of the loop"])
def test_job_that_fails_after_reading_is_repeated(env: Env, topic, group, on_consumer):
    end = {"stop_at": "latest"}
    with (
        pytest.raises(LoadFailed),
        env.consumer(topic, group_id=group, **IMPATIENT, **(end if on_consumer else {})) as consumer,
    ):
        assert read(consumer, **({} if on_consumer else end)) == 20
        wait_for_automatic_commit(consumer)
        raise LoadFailed
    for expected in (20, 0):
        with env.consumer(topic, group_id=group, **end) as consumer:
            assert read(consumer) == expected


@pytest.mark.blocking_only
def test_retry_in_an_except_block_commits(env: Env, topic, group):
    try:
        raise LoadFailed
    except LoadFailed:
        with env.consumer(topic, group_id=group, stop_at="latest") as consumer:
            assert read(consumer) == 20
    assert env.read(topic, group_id=group) == []


def test_failed_job_keeps_what_it_has_committed(env: Env, topic, group):
    with pytest.raises(LoadFailed), env.consumer(topic, group_id=group, stop_at="latest", **IMPATIENT) as consumer:
        for number, _ in enumerate(consumer.iter_batches(batch_size=4)):
            if number == 1:
                consumer.commit()
        raise LoadFailed
    assert len(env.read(topic, group_id=group)) == 12


def test_second_loop_belongs_to_the_same_job(env: Env, topic, group):
    with pytest.raises(LoadFailed), env.consumer(topic, group_id=group, **IMPATIENT) as consumer:
        assert read(consumer, stop_at={(topic, 0): 5, (topic, 1): 5}) == 10
        assert read(consumer, stop_at="latest") == 10
        raise LoadFailed
    assert len(env.read(topic, group_id=group)) == 20


def test_service_that_has_caught_up_commits_automatically_when_it_polls(env: Env, topic, group):
    consumer = env.consumer(topic, group_id=group, auto_commit_interval_ms=10)
    assert read(consumer, stop_at="latest") == 20
    env.fill(topic, 1)
    take(consumer, 1)
    wait_until(lambda: env.admin.describe_group(group).lag == 1, TIMEOUT, "the commit")


def assign_in_turn(consumer: Consumer, topic: str) -> None:
    for partition, expected in ((0, 10), (1, 10), (0, 0)):
        consumer.assign([(topic, partition)])
        assert read(consumer) == expected


def unsubscribe_at_the_end(consumer: Consumer, topic: str) -> None:
    consumer.subscribe(topic)
    assert read(consumer) == 20
    consumer.unsubscribe()


def poll_at_the_end(consumer: Consumer, topic: str) -> None:
    consumer.subscribe(topic)
    assert read(consumer) == 20
    assert consumer.poll(0) is None


@pytest.mark.parametrize("collect", [assign_in_turn, unsubscribe_at_the_end, poll_at_the_end])
def test_other_calls_do_not_end_a_job(env: Env, topic, group, collect):
    with pytest.raises(LoadFailed), env.consumer(group_id=group, stop_at="latest", **IMPATIENT) as consumer:
        collect(consumer, topic)
        raise LoadFailed
    with env.consumer(group_id=group, stop_at="latest") as consumer:
        collect(consumer, topic)
    assert env.read(topic, group_id=group) == []


@pytest.mark.parametrize("cancels", [False, True], ids=["raises", "is cancelled"])
def test_job_in_a_task_that_fails_is_repeated(env: Env, topic, group, cancels):
    async def job(consumer: aio.Consumer) -> None:
        assert sum([len(batch) async for batch in consumer.iter_batches()]) == 20
        if cancels:
            asyncio.current_task().cancel()
            await asyncio.Event().wait()
        raise LoadFailed

    async def main() -> None:
        async with aio.Consumer(topic, group_id=group, stop_at="latest", bootstrap_servers=env.servers) as consumer:
            (error,) = await asyncio.gather(asyncio.create_task(job(consumer)), return_exceptions=True)
        assert isinstance(error, asyncio.CancelledError if cancels else LoadFailed)

    asyncio.run(main())
    assert len(env.read(topic, group_id=group)) == 20


def test_marker_of_a_transaction_does_not_keep_the_partition_of_a_committed_job(env: Env, group):
    topic, producer = env.topic(2), env.producer(transactional_id=group)
    with producer.transaction():
        for number in range(10):
            producer.produce(topic, b"value", partition=number % 2)
    first = env.consumer(topic, group_id=group, stop_at="latest")
    for _ in first.iter_batches(batch_size=5):
        first.commit()
    second = env.consumer(topic, group_id=group)
    wait_until(lambda: second.poll(0.05) is None and second.assignment(), TIMEOUT, "the hand-over")


@pytest.mark.blocking_only
def test_job_that_never_closes_its_consumer_is_repeated(env: Env, topic, group, caplog):
    consumer = Consumer(topic, group_id=group, stop_at="latest", bootstrap_servers=env.servers)
    assert read(consumer) == 20
    del consumer
    gc.collect()
    wait_until(lambda: not env.admin.describe_group(group).members, TIMEOUT, "the member to leave")
    assert any(group in message for message in caplog.messages)
    assert len(env.read(topic, group_id=group)) == 20


@pytest.mark.parametrize(("ending", "repeated"), [("close", 0), ("commit", 0), ("failure", 20)])
def test_job_keeps_its_partitions_until_it_ends(env: Env, topic, group, ending, repeated, caplog):
    def is_revoking() -> bool:
        return any(member.revoking for member in env.admin.describe_group(group).members)

    first = env.consumer(topic, group_id=group, stop_at="latest", **IMPATIENT)
    batches = first.iter_batches(max_records=4)
    seen: list[int] = []
    while set(seen) != {0, 1}:
        seen += next(batches)["partition"].to_pylist()
    second = env.consumer(topic, group_id=group, stop_at="latest")
    with ThreadPoolExecutor(1) as pool:
        second_job = pool.submit(read, second)
        wait_until(is_revoking, TIMEOUT, "the revocation")
        assert len(seen) + sum(map(len, batches)) == 20
        caplog.clear()
        wait_until(lambda: "max.poll.interval.ms" in caplog.text, TIMEOUT, "the first member to become overdue")
        wait_for_automatic_commit(first)
        assert len(first.assignment()) == 2 and not second_job.done()
        if ending == "commit":
            first.commit()
        else:
            first.__exit__(LoadFailed if ending == "failure" else None, None, None)
        assert second_job.result(TIMEOUT) == repeated


def test_job_that_commits_each_batch_shares_its_partitions(env: Env, topic, group):
    first = env.consumer(topic, group_id=group, stop_at="latest")
    batches = first.iter_batches(max_records=1)
    count = len(next(batches))
    second = env.consumer(topic, group_id=group)
    wait_until(lambda: any(member.revoking for member in env.admin.describe_group(group).members), TIMEOUT)
    for batch in batches:
        count += len(batch)
        first.commit()
    assert len(first.assignment()) == 1
    take(second, 20 - count)
    assert [second.position(partition) for partition in second.assignment()] == [10]


def test_job_can_continue_with_another_topic(env: Env, topic, group):
    other = env.topic()
    env.fill(other, 3)
    with env.consumer(topic, group_id=group, stop_at="latest") as consumer:
        assert read(consumer) == 20
        consumer.subscribe(other)
        assert read(consumer) == 3
        assert consumer.assignment() == [TopicPartition(other, 0)]
    assert env.admin.describe_group(group).lag == 0
