"""A member that does not poll cannot block its group for ever."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from rayqueue import aio, errors
from rayqueue.client.consumer import membership
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.consumer import InternalConsumer
from tests.support.env import TIMEOUT, Env, numbers, take, unique_name
from tests.support.event_loops import on_event_loop
from tests.support.members import Member, consumed, fill_partitions, poll_for, poll_until, wait_for_balance

pytestmark = pytest.mark.slow

SUCCESSOR_WAIT_S = 0.2


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "MONITOR_INTERVAL_S", SUCCESSOR_WAIT_S / 4)
    monkeypatch.setattr(membership, "SUCCESSOR_WAIT_S", SUCCESSOR_WAIT_S)


@pytest.fixture
def other_thread() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as pool:
        yield pool


def join_in(thread: ThreadPoolExecutor, env: Env, group: str, topic: str, partitions: int, records: int) -> Member:
    """Polls a new member in another thread until it has that many partitions and records."""

    def join() -> Member:
        member = Member(env, group, topic)
        poll_until([member], lambda: len(member.partitions) == partitions and len(member.messages) >= records)
        return member

    return thread.submit(join).result()


@pytest.mark.parametrize("commit", ["automatic", "manual", "transaction"])
def test_idle_member_hands_over_what_it_has_finished(env: Env, group, other_thread, commit):
    topic = env.topic(2)
    fill_partitions(env, topic, 2, each=3)
    idle = env.consumer(
        topic, group_id=group, enable_auto_commit=commit == "automatic", auto_commit_interval_ms=600_000
    )
    take(idle, 6)
    if commit == "automatic":
        assert idle.poll(0) is None
    elif commit == "manual":
        idle.commit()
    else:
        with env.producer(transactional_id=unique_name("x")).transaction(idle):
            pass
    fill_partitions(env, topic, 2, each=1, start=6)
    other = join_in(other_thread, env, group, topic, partitions=1, records=1)
    assert sorted(consumed(other) + numbers(take(idle, 1))) == [6, 7]


def test_overdue_member_leaves_without_committing_its_latest_record(env: Env, group, other_thread):
    topic = env.topic(2)
    fill_partitions(env, topic, 2, each=3)
    stuck = env.consumer(group_id=group, max_poll_interval_ms=300, auto_commit_interval_ms=600_000)
    lost = []
    stuck.subscribe(topic, on_lost=lambda _, partitions: lost.extend(partitions))
    messages = [stuck.poll(TIMEOUT) for _ in range(6)]
    other = join_in(other_thread, env, group, topic, partitions=2, records=1)
    assert consumed(other) == numbers(messages[-1:])
    with pytest.raises(errors.UnknownMember):
        stuck.commit()
    stuck.poll(0)
    assert len(lost) == 2


def test_open_transaction_cannot_commit_after_its_member_has_left(env: Env, group, other_thread):
    topic, results = env.topic(2), env.topic()
    fill_partitions(env, topic, 2, each=1)
    stuck = env.consumer(topic, group_id=group, enable_auto_commit=False, max_poll_interval_ms=300)
    producer = env.producer(transactional_id=unique_name("x"))
    with pytest.raises(errors.TransactionAbortable), producer.transaction(stuck):
        take(stuck, 2)
        producer.produce(results, b"0")
        other = join_in(other_thread, env, group, topic, partitions=2, records=2)
    assert consumed(other) == [0, 1]
    assert not env.read(results, isolation_level="read_committed")


def test_worker_of_a_stage_keeps_its_partitions_until_it_polls(env: Env, group):
    topic = env.topic(2)
    fill_partitions(env, topic, 2, each=1)
    settings = {"bootstrap_servers": env.servers, "group_id": group, "auto_offset_reset": "earliest"}
    with InternalConsumer(ConsumerOptions(is_supervised=True), settings, max_poll_interval_ms=200) as worker:
        worker.subscribe(topic)
        take(worker, 2)
        other = Member(env, group, topic)
        poll_for([other], 4 * SUCCESSOR_WAIT_S)
        assert not other.partitions


@pytest.mark.parametrize("partitions", [1, 3])
def test_cell_that_runs_again_reads_all_partitions(env: Env, group, partitions):
    topic = env.topic(partitions)
    fill_partitions(env, topic, partitions, each=2)
    interrupted = env.consumer(topic, group_id=group, auto_commit_interval_ms=600_000)
    unfinished = numbers([interrupted.poll(TIMEOUT) for _ in range(2 * partitions)])[-1]
    fill_partitions(env, topic, partitions, each=1, start=100)
    assert sorted(env.read_numbers(topic, group_id=group)) == [unfinished, *range(100, 100 + partitions)]


def test_consumers_that_one_thread_polls_in_long_turns_become_stable(env: Env, group):
    topic = env.topic(3)
    members = [Member(env, group, topic)]
    wait_for_balance(*members, partitions=3)
    members += [Member(env, group, topic) for _ in range(2)]

    def take_turns() -> int:
        for member in reversed(members):
            poll_for([member], 2 * SUCCESSOR_WAIT_S)
        return sum(len(member.events) for member in members)

    deadline = time.monotonic() + TIMEOUT
    while any(len(member.partitions) != 1 for member in members):
        assert time.monotonic() < deadline
        take_turns()
    assert sum(len(member.events) for member in members) == take_turns()
    assert [event for event, _ in members[0].events].count("lost") <= 1


@on_event_loop
async def test_asyncio_member_gives_way_only_after_its_task_has_ended(env: Env, group):
    topic = env.topic(2)
    fill_partitions(env, topic, 2, each=1)
    settings = {"bootstrap_servers": env.servers, "group_id": group, "auto_offset_reset": "earliest"}
    has_read = asyncio.Event()

    async def cell(consumer: aio.Consumer) -> None:
        for _ in range(2):
            await consumer.poll(TIMEOUT)
        has_read.set()
        await asyncio.Event().wait()

    async with aio.Consumer(topic, enable_auto_commit=False, **settings) as older:
        task = asyncio.create_task(cell(older))
        await has_read.wait()
        async with aio.Consumer(topic, **settings) as newer:
            assert await newer.poll(4 * SUCCESSOR_WAIT_S) is None
            task.cancel()
            assert sorted(numbers([await newer.poll(TIMEOUT) for _ in range(2)])) == [0, 1]
