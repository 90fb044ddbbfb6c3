"""A member that does not poll cannot block its group for ever."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from rayqueue import TopicPartition, aio, errors
from rayqueue.client.consumer import member_monitor
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.consumer import InternalConsumer
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers, take, unique_name
from tests.support.event_loops import on_event_loop
from tests.support.members import Member, consumed, fill_partitions, poll_for, poll_until, wait_for_balance

pytestmark = pytest.mark.slow

SUCCESSOR_WAIT_S = 0.2


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member_monitor, "MONITOR_INTERVAL_S", SUCCESSOR_WAIT_S / 4)
    monkeypatch.setattr(member_monitor, "SUCCESSOR_WAIT_S", SUCCESSOR_WAIT_S)


@pytest.fixture
def interactive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)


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
    other.consumer.commit()
    (moved,) = other.consumer.assignment()

    mine = idle.assignment()
    assert len(mine) == 2
    idle.pause(mine)
    idle.resume(mine)
    idle.seek_to_committed()
    assert (idle.position(moved), idle.committed(moved), idle.lag()[moved]) == (3, 3, 1)
    assert [one.offset for one in idle.commit()] == [3, 3]
    if commit == "transaction":
        with env.producer(transactional_id=unique_name("x")).transaction(idle):
            pass
    with pytest.raises(errors.PartitionNotOwned):
        idle.commit(offsets={moved: 2})

    assert sorted(consumed(other) + numbers(take(idle, 1))) == [6, 7]
    assert moved not in idle.assignment() and idle.committed(moved) == 4


@on_event_loop
async def test_asyncio_member_sees_a_hand_over_only_in_its_next_poll(env: Env, group, other_thread):
    topic = env.topic(2)
    fill_partitions(env, topic, 2, each=1)
    async with (
        aio.Consumer(topic, bootstrap_servers=env.servers, group_id=group, enable_auto_commit=False) as idle,
        aio.Producer(bootstrap_servers=env.servers, transactional_id=unique_name("x")) as producer,
    ):
        for _ in range(2):
            await idle.poll(TIMEOUT)
        metadata = idle.consumer_group_metadata()
        await idle.commit()
        idle.pause(mine := idle.assignment())
        fill_partitions(env, topic, 2, each=1, start=2)
        other = await asyncio.to_thread(join_in, other_thread, env, group, topic, partitions=1, records=1)
        (progress,) = other.consumer.commit()

        idle.resume(mine)
        assert [await idle.position(partition) for partition in mine] == [1, 1] and not idle.paused()
        await (await idle.commit(asynchronous=True))
        await producer.init_transactions()
        await producer.begin_transaction()
        await producer.send_offsets_to_transaction(None, metadata)
        await producer.commit_transaction()
        revoked = []
        await idle.subscribe(topic, on_revoke=lambda _, partitions: revoked.extend(partitions))
        assert (await idle.poll(TIMEOUT)).partition != progress.partition
        assert revoked == other.consumer.assignment()
    assert other.consumer.committed(progress) == progress.offset == 2


@pytest.mark.parametrize("ending", ["poll", "close"])
def test_seek_after_a_hand_over_never_moves_the_new_owner_back(env: Env, group, other_thread, ending):
    topic = env.topic(2)
    fill_partitions(env, topic, 2, each=3)
    idle = env.consumer(topic, group_id=group)
    take(idle, 6)
    assert idle.poll(0) is None
    other = join_in(other_thread, env, group, topic, partitions=1, records=0)
    (moved,) = other.consumer.assignment()
    # Once the partition is assigned to the idle member again, the coordinator would accept its commit.
    other_thread.submit(other.consumer.close).result()
    wait_until(lambda: len(env.admin.describe_group(group).members[0].assignment) == 2, TIMEOUT)
    idle.seek_to_beginning()
    assert idle.position(moved) == 0
    if ending == "poll":
        with pytest.raises(errors.PartitionNotOwned):
            idle.poll(TIMEOUT)
        assert len(take(idle, 3)) == 3
    idle.close()
    assert env.consumer(group_id=group).committed(TopicPartition(topic, moved.partition)) == 3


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
def test_cell_that_runs_again_reads_all_partitions(env: Env, group, interactive, partitions):
    topic = env.topic(partitions)
    fill_partitions(env, topic, partitions, each=2)
    interrupted = env.consumer(topic, group_id=group, auto_commit_interval_ms=600_000)
    unfinished = numbers([interrupted.poll(TIMEOUT) for _ in range(2 * partitions)])[-1]
    fill_partitions(env, topic, partitions, each=1, start=100)
    assert sorted(env.read_numbers(topic, group_id=group)) == [unfinished, *range(100, 100 + partitions)]


CELL = """\
import rayqueue.client.consumer.member_monitor as monitor, rayqueue; monitor.SUCCESSOR_WAIT_S = 0.2
older = rayqueue.Consumer({topic!r}, {settings!r}); assert older.poll(30)
newer = rayqueue.Consumer({topic!r}, {settings!r}); print("read again:", newer.poll(30).offset)
"""


def test_line_that_runs_again_in_the_repl_takes_over(env: Env, group):
    topic = env.topic()
    fill_partitions(env, topic, 1, each=1)
    lines = CELL.format(topic=topic, settings={"bootstrap.servers": env.servers, "group.id": group})
    result = subprocess.run([sys.executable, "-i"], input=lines, capture_output=True, text=True, timeout=2 * TIMEOUT)
    assert "read again: 0" in result.stdout, result.stderr


@pytest.mark.parametrize("place", ["script", "thread of a notebook"])
def test_member_keeps_its_batch_while_its_thread_polls_a_newer_one(env: Env, group, other_thread, request, place):
    if place != "script":
        request.getfixturevalue("interactive")
    call = (lambda f, *args: f(*args)) if place == "script" else lambda f, *args: other_thread.submit(f, *args).result()
    topic = env.topic()
    fill_partitions(env, topic, 1, each=1)
    older = env.consumer(topic, group_id=group, enable_auto_commit=False)
    assert call(older.poll, TIMEOUT)
    newer = env.consumer(topic, group_id=group)
    assert call(newer.poll, 5 * SUCCESSOR_WAIT_S) is None
    assert [one.offset for one in older.commit()] == [1]


def test_consumers_that_one_thread_polls_in_long_turns_become_stable(env: Env, group, interactive):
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
async def test_asyncio_member_gives_way_only_after_its_task_has_ended(env: Env, group, interactive):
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
