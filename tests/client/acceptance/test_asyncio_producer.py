"""The asyncio producer under cancellation, concurrency and abandonment."""

from __future__ import annotations

import asyncio
import gc
import pickle
import random
import subprocess
import sys
import threading
from contextlib import suppress

import pyarrow as pa
import pytest

from rayqueue import aio, errors
from tests.support.env import TIMEOUT, Env
from tests.support.event_loops import on_event_loop

LINGER = {"linger_ms": 100_000}


def producer_for(env: Env, **settings) -> aio.Producer:
    return aio.Producer(bootstrap_servers=env.servers, **settings)


@on_event_loop
async def test_futures_are_awaitable_and_callbacks_run_on_the_loop(env: Env):
    topic, threads, callback_threads = env.topic(), set(threading.enumerate()), []
    async with producer_for(env) as producer:
        future = await producer.produce(
            topic, b"0", on_delivery=lambda *_: callback_threads.append(threading.get_ident())
        )
        with pytest.raises(asyncio.InvalidStateError):
            future.result()
        assert (await future).offset == future.result().offset == 0
        assert (await producer.send_and_wait(topic, b"1")).offset == 1
        futures = [await producer.send(topic, b"2"), await producer.produce_batch(topic, [{"value": b"3"}])]
        assert len(producer) == 2
        record, runs = await asyncio.gather(*futures)
        assert (record.offset, runs) == (2, [(0, 3, 1)])
        assert not [thread for thread in set(threading.enumerate()) - threads if "producer" in thread.name]
    assert callback_threads == [threading.get_ident()]
    with pytest.raises(errors.ClientClosed):
        await producer.produce(topic, b"v")


def test_remaining_callbacks_run_in_order_after_one_has_stopped_the_loop(env: Env):
    topic, producer, offsets = env.topic(), producer_for(env, batch_size=100, **LINGER), []

    def on_delivery(error, metadata):
        offsets.append(metadata.offset)
        if metadata.offset < 2:
            raise [ValueError, KeyboardInterrupt][metadata.offset]

    async def produce():
        for _ in range(10):
            await producer.produce(topic, b"v", on_delivery=on_delivery)
        await producer.flush()

    with asyncio.Runner() as runner:
        with pytest.raises(KeyboardInterrupt):
            runner.run(produce())
        assert offsets == [0, 1]
        runner.run(producer.close())
    assert offsets == list(range(10))


@on_event_loop
async def test_errors_are_raised_by_the_call_or_by_the_future(env: Env):
    topic = env.topic()
    async with pickle.loads(pickle.dumps(producer_for(env, **LINGER))) as producer:
        with pytest.raises(errors.UnknownTopicOrPartition):
            await producer.produce("no-such-topic", b"v")
        with pytest.raises(errors.SchemaMismatch):
            await producer.produce_batch(topic, [{"other": 1}] * 1000)
        futures = [await producer.produce(topic, b"v"), await producer.produce_batch(topic, [{"value": b"v"}])]
        await asyncio.to_thread(env.admin.alter_topic_config, topic, {"cleanup.policy": "compact"})
        with pytest.raises(errors.InvalidRecord):
            await producer.flush()
        for future in futures:
            with pytest.raises(errors.InvalidRecord):
                await future


@on_event_loop
async def test_cancelled_wait_affects_no_other_wait(env: Env):
    topic = env.topic()
    async with producer_for(env, **LINGER) as producer:
        first, second = await producer.produce(topic, b"0"), await producer.produce(topic, b"1")
        others = asyncio.gather(first, second)
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(first, 0.01)
        assert await producer.flush() == 0
        assert [record.offset for record in (*await others, await first)] == [0, 1, 0]


@on_event_loop
async def test_cancelled_call_accepts_no_record(env: Env):
    topic, accepted, cancelled = env.topic(), [], 0
    async with producer_for(env, buffer_memory=5000) as producer:
        for start in range(0, 60_000, 150):
            numbers = range(start, start + random.choice([1, 150]))
            if len(numbers) == 1:
                task = asyncio.create_task(producer.produce(topic, (b"%d" % start).ljust(2000, b".")))
            else:
                task = asyncio.create_task(producer.produce_batch(topic, [{"value": b"%d" % n} for n in numbers]))
            await asyncio.sleep(random.choice([0, 0, 0.001]))
            task.cancel()
            try:
                await task
                accepted += numbers
            except asyncio.CancelledError:
                cancelled += 1
    assert cancelled and accepted
    assert env.read_numbers(topic) == accepted


@on_event_loop
async def test_calls_keep_their_order_while_they_wait(env: Env):
    topic, calls = env.topic(), []
    async with producer_for(env, buffer_memory=4000) as producer:
        for start in range(0, 3000, 300):
            calls.append(producer.produce_batch(topic, [{"value": b"%d" % n} for n in range(start, start + 200)]))
            calls += [producer.produce(topic, b"%d" % number) for number in range(start + 200, start + 300)]
        await asyncio.gather(*calls)
    assert env.read_numbers(topic) == list(range(3000))


@on_event_loop
async def test_other_tasks_run_during_large_conversions_and_tight_loops(env: Env):
    topic, converting, other_task_ran = env.topic(), threading.Event(), threading.Event()

    def serialize(value: bytes) -> bytes:
        converting.set()
        assert other_task_ran.wait(TIMEOUT)
        return value

    async with producer_for(env, value_serializer=serialize) as producer:
        task = asyncio.create_task(producer.produce_batch(topic, [{"value": b"v"}] * 1000))
        await asyncio.to_thread(converting.wait, TIMEOUT)
        other_task_ran.set()
        await (await task)
        other = asyncio.create_task(asyncio.sleep(0))
        for _ in range(5000):
            await producer.produce(topic, b"v")
        assert other.done()


@pytest.mark.slow
@on_event_loop
async def test_timeouts_and_a_cancelled_close_give_every_record_an_outcome(single: Env):
    topic = single.topic()
    producers = [producer_for(single, max_block_ms=50, buffer_memory=2000) for _ in range(2)]
    for producer in producers:
        while True:
            with suppress(errors.BrokerNotAvailable):  # The first lookup can take longer than `max_block_ms`.
                await producer.send_and_wait(topic, b"v")
                break
    with single.cluster.cut_client_link(0):
        futures = [await producer.produce_batch(topic, pa.table({"value": [bytes(500)] * 3})) for producer in producers]
        with pytest.raises(errors.BufferFull):
            await producers[0].produce(topic, bytes(1000))
        assert await producers[0].flush(0.05) == await producers[0].close(0.05) == 3
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(producers[1].close(), 0.05)
        for future in futures:
            with pytest.raises(errors.ClientClosed):
                await future


@on_event_loop
async def test_futures_work_with_asyncio_wait(env: Env):
    topic, called = env.topic(), []
    async with producer_for(env, **LINGER) as producer:
        futures = {await producer.produce(topic, b"%d" % number) for number in range(3)}
        assert await asyncio.wait(futures, timeout=0.01) == (set(), futures)
        future = next(iter(futures))
        for _ in range(2):
            future.add_done_callback(called.append)
        assert future.remove_done_callback(called.append) == 2
        futures.add(await producer.produce_batch(topic, [{"value": b"3"}]))
        flush = asyncio.create_task(producer.flush())
        assert await asyncio.wait(futures, return_when=asyncio.FIRST_EXCEPTION) == (futures, set())
        assert (await flush, called) == (0, [])


def test_repeated_cancellation_drops_no_accepted_record(env: Env):
    """AnyIO cancels every `await` in a cancelled scope. The loop also ends right after the task."""
    topic = env.topic()

    def cancel_repeatedly(task: asyncio.Task) -> None:
        if task.cancel():
            task.get_loop().call_soon(cancel_repeatedly, task)

    async def write() -> None:
        async with producer_for(env, **LINGER) as producer:
            for number in range(100):
                await producer.produce(topic, b"%d" % number)
            cancel_repeatedly(asyncio.current_task())
            await asyncio.Event().wait()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(write())
    assert env.read_numbers(topic) == list(range(100))


@on_event_loop
async def test_call_from_another_event_loop_writes_nothing(env: Env):
    topic = env.topic()
    async with producer_for(env, **LINGER) as producer:
        await producer.produce(topic, b"0")
        with pytest.raises(errors.RayQueueError):
            await asyncio.to_thread(asyncio.run, producer.send_and_wait(topic, b"1"))
    assert env.read_numbers(topic) == [0]


@on_event_loop
async def test_table_that_was_accepted_in_part_fails_in_its_future(single: Env):
    topic, producer = single.topic(), producer_for(single, buffer_memory=2000)
    await producer.send_and_wait(topic, b"v")
    with single.cluster.cut_client_link(0):
        call = asyncio.create_task(producer.produce_batch(topic, pa.table({"value": [bytes(300)] * 30})))
        while not producer.metrics()["waiting-threads"]:
            await asyncio.sleep(0.001)
        await producer.close(0)
        with pytest.raises(errors.ClientClosed):
            (await call).result()
    assert call.exception() is None


@on_event_loop
async def test_garbage_collected_producer_warns_and_delivers(env: Env):
    topic, producer = env.topic(), producer_for(env, **LINGER)
    future = await producer.produce(topic, b"v")
    with pytest.warns(ResourceWarning):
        del producer
        gc.collect()
    assert (await future).offset == 0


def test_producer_continues_on_a_new_loop(env: Env):
    topic, producer = env.topic(), producer_for(env, **LINGER)
    for number in range(3):
        asyncio.run(producer.produce(topic, b"%d" % number))
    assert asyncio.run(producer.close()) == 0
    assert env.read_numbers(topic) == [0, 1, 2]


@pytest.mark.slow
def test_forked_child_sends_only_its_own_records(env: Env):
    topic = env.topic()
    script = f"""
import asyncio, os, rayqueue.aio
producer = rayqueue.aio.Producer(bootstrap_servers={env.servers!r}, linger_ms=100_000)
async def send_and_close(value):
    await producer.produce({topic!r}, value)
    await producer.close()
async def main():
    await producer.produce({topic!r}, b"1")
    if os.fork() == 0:
        asyncio.run(send_and_close(b"0"))
        os._exit(0)
    os.wait()
    await send_and_close(b"2")
asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", script], timeout=TIMEOUT, check=True)
    assert env.read_numbers(topic) == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("scope", ["global producer", "pass"])
def test_unclosed_producer_reports_its_undelivered_count(env: Env, scope):
    script = f"""
import asyncio, rayqueue.aio
async def main():
    {scope}
    producer = rayqueue.aio.Producer(bootstrap_servers={env.servers!r}, linger_ms=100_000)
    for _ in range(37):
        await producer.produce({env.topic()!r}, b"v")
asyncio.run(main())
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=TIMEOUT, check=True)
    assert " 37 " in result.stderr
    assert "Traceback" not in result.stderr
