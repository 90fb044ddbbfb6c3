"""The asyncio consumer and admin client: cancellation, callbacks and their use of the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from rayqueue import TopicPartition, aio, errors
from tests.support.env import TIMEOUT, Env, numbers
from tests.support.event_loops import on_event_loop
from tests.support.seeds import seeded_random


def consumer_of(env: Env, *topics: str, **settings: Any) -> aio.Consumer:
    return aio.Consumer(*topics, bootstrap_servers=env.servers, auto_offset_reset="earliest", **settings)


async def cancel_at_a_random_point(call: Awaitable[Any], random: Random) -> asyncio.Future[Any]:
    """Starts a call, cancels it after a few loop iterations or a short time, and returns its finished task."""
    task = asyncio.ensure_future(call)
    for _ in range(random.randrange(6)):
        await asyncio.sleep(random.choice((0, 0, 0, 0.001)))
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
    return task


@pytest.mark.slow
@on_event_loop
async def test_cancelled_reads_lose_and_duplicate_no_record(env: Env, group, mapped_reads):
    topic, total, random = env.topic(), 300, seeded_random(0)
    writing = asyncio.create_task(asyncio.to_thread(env.fill_batches, topic, total))
    offsets, cancelled = [], 0
    async with consumer_of(env, topic, group_id=group, mapped_reads=mapped_reads) as consumer:

        async def poll() -> None:
            offsets.append((await consumer.poll(None)).offset)

        async def consume() -> None:
            offsets.extend(message.offset for message in await consumer.consume(3, None))

        async def consume_arrow() -> None:
            offsets.extend((await consumer.consume_arrow(3, None))["offset"].to_pylist())

        async def iterate() -> None:
            async for message in consumer:
                offsets.append(message.offset)

        async def iterate_batches() -> None:
            async for table in consumer.iter_batches(max_records=3):
                offsets.extend(table["offset"].to_pylist())

        while not offsets or offsets[-1] < total - 1:
            read = random.choice((poll, consume, consume_arrow, iterate, iterate_batches))
            cancelled += (await cancel_at_a_random_point(read(), random)).cancelled()
    await writing
    assert offsets == list(range(total))
    assert cancelled > 20
    assert env.admin.describe_group(group).offsets[0].committed == total


@pytest.mark.slow
@on_event_loop
async def test_cancelled_requests_leave_the_clients_usable(env: Env, group):
    topic, random = env.topic(), seeded_random(0)
    env.fill(topic, 3)
    partition = TopicPartition(topic, 0)
    async with aio.AdminClient(env.servers) as admin, consumer_of(env, group_id=group) as consumer:
        calls = [
            admin.list_topics,
            admin.list_groups,
            admin.describe_cluster,
            lambda: admin.describe_topic(topic),
            lambda: admin.create_topic(f"{topic}-new", exist_ok=True),
            lambda: consumer.assign(partition),
            lambda: consumer.subscribe(topic),
            consumer.unsubscribe,
            consumer.committed,
            consumer.lag,
            lambda: consumer.get_watermark_offsets(partition),
            lambda: consumer.offsets_for_times({partition: 0}),
        ]
        for _ in range(300):
            await cancel_at_a_random_point(random.choice(calls)(), random)
        await consumer.subscribe(topic)
        assert numbers([await consumer.poll(TIMEOUT) for _ in range(3)]) == [0, 1, 2]
        assert (await admin.describe_topic(topic)).records == 3


@on_event_loop
async def test_cancelled_commit_never_overwrites_a_later_one(env: Env, group):
    partition, random = TopicPartition(env.topic(), 0), seeded_random(0)
    async with consumer_of(env, group_id=group) as consumer:
        for offset in range(0, 100, 2):
            await cancel_at_a_random_point(consumer.commit(offsets={partition: offset}), random)
            await consumer.commit(offsets={partition: offset + 1})
            assert await consumer.committed(partition) == offset + 1


@on_event_loop
async def test_cancelled_close_can_be_repeated(env: Env, group):
    topic, random = env.topic(), seeded_random(0)
    env.fill(topic, 10)
    for offset in range(10):
        consumer = consumer_of(env, topic, group_id=f"{group}-{offset}")
        for _ in range(offset + 1):
            await consumer.poll(TIMEOUT)
        await cancel_at_a_random_point(consumer.close(), random)
        await consumer.close()
        described = env.admin.describe_group(f"{group}-{offset}")
        assert (len(described.members), described.offsets[0].committed) == (0, offset + 1)


@on_event_loop
async def test_cancelling_a_worker_leaves_the_group_and_keeps_the_record_in_progress(env: Env, group):
    topic, processing = env.topic(), asyncio.Event()
    env.fill(topic, 10)

    async def work() -> None:
        async with consumer_of(env, topic, group_id=group) as consumer:
            async for message in consumer:
                if message.offset == 4:
                    processing.set()
                    await asyncio.Event().wait()

    worker = asyncio.create_task(work())
    await processing.wait()
    worker.cancel()
    await asyncio.wait([worker])
    described = env.admin.describe_group(group)
    assert (worker.cancelled(), len(described.members), described.offsets[0].committed) == (True, 0, 4)


@on_event_loop
async def test_poll_that_is_cancelled_during_on_assign_loses_no_record(env: Env, group):
    topic, started, release = env.topic(), asyncio.Event(), asyncio.Event()
    env.fill(topic, 3)

    async def on_assign(*_: Any) -> None:
        started.set()
        await release.wait()

    async with consumer_of(env, group_id=group) as consumer:
        await consumer.subscribe(topic, on_assign=on_assign)
        polling = asyncio.create_task(consumer.poll(None))
        await started.wait()
        polling.cancel()
        release.set()
        await asyncio.wait([polling])
        assert polling.cancelled()
        assert (await consumer.poll(TIMEOUT)).offset == 0


@on_event_loop
async def test_close_waits_for_a_callback_in_another_task(env: Env, group):
    topic, started = env.topic(), asyncio.Event()

    async def on_assign(*_: Any) -> None:
        started.set()
        for offset in range(1, 20):
            await consumer.commit(offsets={(topic, 0): offset})

    async with consumer_of(env, group_id=group) as consumer:
        await consumer.subscribe(topic, on_assign=on_assign)
        polling = asyncio.create_task(consumer.poll(None))
        await started.wait()
    assert await polling is None
    assert env.admin.describe_group(group).offsets[0].committed == 19


@on_event_loop
async def test_other_tasks_can_commit_wake_and_close_while_a_poll_waits(env: Env, group):
    topic = env.topic()
    env.fill(topic, 1)
    async with consumer_of(env, topic, group_id=group, enable_auto_commit=False) as consumer:
        message = await consumer.poll(TIMEOUT)
        polling = asyncio.create_task(consumer.poll(None))
        await consumer.commit(message)
        assert await consumer.committed((topic, 0)) == 1
        await asyncio.to_thread(consumer.wakeup)
        with pytest.raises(errors.Wakeup):
            await polling
        polling = asyncio.create_task(consumer.poll(None))
        await asyncio.sleep(0)
        await consumer.close()
        assert await polling is None


@pytest.mark.slow
@on_event_loop
async def test_loop_over_buffered_records_lets_other_tasks_run(env: Env):
    topic, total = env.topic(), 100_000
    env.write_table(topic, [{"value": b"v"}] * total)
    async with consumer_of(env, topic, stop_at="latest") as consumer:
        other_task = None
        async for _ in consumer:
            other_task = other_task or asyncio.create_task(asyncio.sleep(0))
            has_run = other_task.done()
        assert has_run


@on_event_loop
async def test_clients_start_no_thread_of_their_own(env: Env, group):
    topic = env.topic()
    env.fill(topic, 1)
    env.read(topic, group_id=f"{group}-other")  # The cluster starts its threads on demand.
    before = set(threading.enumerate())
    async with aio.AdminClient(env.servers) as admin, consumer_of(env, topic, group_id=group) as consumer:
        await consumer.commit(await consumer.poll(TIMEOUT))
        await admin.describe_group(group)
        started = [thread.name for thread in set(threading.enumerate()) - before]
    assert [name for name in started if not name.startswith("asyncio") and "disk" not in name] == []


@on_event_loop
async def test_iteration_continues_after_a_step_has_timed_out(env: Env):
    topic = env.topic()
    async with consumer_of(env, topic) as consumer:
        messages = aiter(consumer)
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(messages), 0.05)
        await asyncio.to_thread(env.fill, topic, 1)
        assert numbers([await anext(messages)]) == [0]


async def _read_with_consume(consumer: aio.Consumer) -> None:
    while not await consumer.consume(10):
        pass


async def _read_with_wait_for(consumer: aio.Consumer) -> None:
    await asyncio.wait_for(consumer.poll(None), TIMEOUT)


async def _read_with_iteration(consumer: aio.Consumer) -> None:
    await asyncio.gather(anext(consumer.iter_batches()))


@pytest.mark.parametrize("ending", ["cancelled", "cancelled without waiting", "caught", "failed", "finished"])
@pytest.mark.parametrize("read", [_read_with_consume, _read_with_wait_for, _read_with_iteration])
@on_event_loop
async def test_records_of_a_cancelled_or_failed_task_are_not_committed(env: Env, group, read, ending):
    topic, received = env.topic(), asyncio.Event()
    env.fill(topic, 10)

    async def work(consumer: aio.Consumer) -> None:
        await read(consumer)
        received.set()
        if ending == "failed":
            raise ValueError("The database is down.")
        if ending == "caught":
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        elif ending != "finished":
            await asyncio.Event().wait()

    async with aio.Consumer(topic, bootstrap_servers=env.servers, group_id=group, auto_offset_reset="earliest") as one:
        task = asyncio.create_task(work(one))
        await received.wait()
        task.cancel()
        if ending != "cancelled without waiting":
            await asyncio.wait([task])
    (offset,) = env.admin.describe_group(group).offsets
    assert bool(offset.committed) == (ending == "finished")


@on_event_loop
async def test_successor_of_a_failed_task_receives_its_records(env: Env, group):
    topic = env.topic()
    env.fill(topic, 3)

    async def work(consumer: aio.Consumer) -> None:
        async for message in consumer:
            if message.offset == 1:
                raise ValueError("The database is down.")

    async with aio.Consumer(topic, bootstrap_servers=env.servers, group_id=group, auto_offset_reset="earliest") as one:
        with pytest.raises(ValueError):
            await asyncio.create_task(work(one))
        assert [(await one.poll(TIMEOUT)).offset for _ in range(2)] == [1, 2]


@pytest.mark.parametrize("method", ["close", "unsubscribe"])
@on_event_loop
async def test_leaving_in_a_finally_block_does_not_commit_the_failed_record(env: Env, group, method):
    topic = env.topic()
    env.fill(topic, 3)
    consumer = consumer_of(env, topic, group_id=group)
    with pytest.raises(ValueError):
        try:
            assert [(await consumer.poll(TIMEOUT)).offset for _ in range(2)] == [0, 1]
            raise ValueError("The database is down.")
        finally:
            await getattr(consumer, method)()
    await consumer.close()
    assert env.admin.describe_group(group).offsets[0].committed == 1
