"""`receive_batch`."""

from __future__ import annotations

import asyncio
import gc
import pickle
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import rayqueue.aio
from rayqueue import Empty, Queue, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, unique_name


@pytest.fixture
def open_queue(shared_cluster):
    def open_queue(items=(), **options):
        queue = Queue(name=unique_name("jobs"), bootstrap_servers=shared_cluster.bootstrap_servers, **options)
        queue.put_nowait_batch(items)
        return queue

    return open_queue


def deliveries(tasks):
    return [(task.value, task.delivery_count) for task in tasks]


def test_batch_has_the_oldest_items_and_waits_only_for_the_first(open_queue):
    queue = open_queue(range(3))
    queue.put(3)
    queue.put(4)
    with queue.receive_batch(4) as tasks:
        assert isinstance(tasks, Sequence) and deliveries(tasks) == [(0, 1), (1, 1), (2, 1), (3, 1)]
        assert (len(tasks), tasks[-1].value, deliveries(tasks[1:2])) == (4, 3, [(1, 1)])
        assert (queue.qsize(), queue.in_flight()) == (1, 4)
        with pytest.raises(TypeError):
            pickle.dumps(tasks)
    with queue.receive_batch(2**40) as tasks:
        assert deliveries(tasks) == [(4, 1)]
    assert (queue.qsize(), queue.in_flight()) == (0, 0)
    for options in ({"block": False}, {"timeout": 0.01}):
        with pytest.raises(Empty):
            queue.receive_batch(4, **options)


@pytest.mark.parametrize(("max_items", "error"), [(0, ValueError), (-1, ValueError), (2.0, TypeError)])
def test_invalid_size_is_rejected(open_queue, max_items, error):
    with pytest.raises(error):
        open_queue().receive_batch(max_items)


def test_batch_waits_until_it_is_full(open_queue):
    queue = open_queue([0])
    with ThreadPoolExecutor(1) as pool:
        receiving = pool.submit(queue.receive_batch, 3, timeout=0.01, batch_wait_timeout="1h")
        for item in (1, 2):
            with pytest.raises(TimeoutError):
                receiving.result(0.05)
            assert queue.in_flight() == 0
            queue.put(item)
        assert deliveries(receiving.result(TIMEOUT)) == [(0, 1), (1, 1), (2, 1)]


@pytest.mark.parametrize("options", [{}, {"block": False}, {"timeout": 0.01}])
def test_batch_that_does_not_fill_arrives_after_its_wait(open_queue, options):
    queue = open_queue("ab")
    started = time.monotonic()
    with queue.receive_batch(8, **options, batch_wait_timeout=0.1) as tasks:
        assert deliveries(tasks) == [("a", 1), ("b", 1)] and time.monotonic() - started >= 0.09


def test_batch_does_not_wait_in_an_empty_or_a_full_queue(open_queue):
    queue = open_queue(maxsize=2)
    for options in ({"block": False}, {"timeout": 0.01}):
        with pytest.raises(Empty):
            queue.receive_batch(8, **options, batch_wait_timeout="1h")
    queue.put_nowait_batch("ab")
    assert len(queue.receive_batch(8, batch_wait_timeout="1h")) == 2


@pytest.mark.parametrize("seconds", [-1, None, float("inf"), "soon"])
def test_invalid_wait_is_rejected(open_queue, seconds):
    with pytest.raises(errors.ConfigError):
        open_queue().receive_batch(8, batch_wait_timeout=seconds)


def test_cancelled_wait_for_a_full_batch_leaves_its_items(open_queue, shared_cluster):
    blocking = open_queue("a")
    queue = rayqueue.aio.Queue(name=blocking.name, bootstrap_servers=shared_cluster.bootstrap_servers)

    async def main():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(queue.receive_batch(2, batch_wait_timeout="1h"), 0.1)
        receiving = asyncio.create_task(blocking.receive_batch_async(2, batch_wait_timeout="1h"))
        await queue.put("b")
        return deliveries(await receiving)

    assert asyncio.run(main()) == [("a", 1), ("b", 1)]


def test_backlog_arrives_in_batches_after_an_outage(open_queue):
    queue = open_queue(range(100))
    with suppress(ConnectionError), queue.receive_batch(100):
        raise ConnectionError
    batches = []
    while queue.qsize():
        with queue.receive_batch(16) as tasks:
            batches.append([task.value for task in tasks])
    assert [value for batch in batches for value in batch] == list(range(100)) and max(map(len, batches)) == 16


def test_end_of_the_block_acknowledges_the_tasks_without_an_outcome(open_queue):
    queue = open_queue("abcd")
    with queue.receive_batch(4) as tasks:
        tasks[1].reject("Not allowed")
        tasks[2].release()
    with pytest.raises(errors.InvalidRecordState):
        tasks[0].release()
    with queue.receive_batch(4) as tasks:
        assert deliveries(tasks) == [("c", 2)]
    with queue.dead_letters.receive(timeout=TIMEOUT) as letter:
        assert (letter.value, letter.error) == ("b", "Not allowed")
    queue.join(TIMEOUT)


@pytest.mark.parametrize("max_deliveries", [1, 2, 5])
def test_bad_item_does_not_take_its_neighbours_to_the_dead_letters(open_queue, max_deliveries):
    queue = open_queue(range(-3, 5), max_deliveries=max_deliveries)
    results = []
    with suppress(Empty):
        while True:
            with suppress(ZeroDivisionError), queue.receive_batch(8, block=False) as tasks:
                results += [12 // task.value for task in tasks]
    assert results == [-4, -6, -12, 12, 6, 4, 3]
    queue.join(TIMEOUT)
    with queue.dead_letters.receive_batch(8) as letters:
        assert [(letter.value, letter.error.split(":")[0]) for letter in letters] == [(0, "ZeroDivisionError")]


def test_interrupt_and_garbage_collection_use_no_delivery(open_queue):
    queue = open_queue("abc")
    with pytest.raises(KeyboardInterrupt), queue.receive_batch(3) as tasks:
        tasks[0].acknowledge()
        raise KeyboardInterrupt
    wait_until(lambda: queue.qsize() == 2, TIMEOUT)
    assert deliveries(queue.receive_batch(3)) == [("b", 1), ("c", 1)]
    gc.collect()
    wait_until(lambda: queue.qsize() == 2, TIMEOUT)
    with queue.receive_batch(3) as tasks:
        assert deliveries(tasks) == [("b", 1), ("c", 1)]


def test_unreadable_item_leaves_the_rest_of_its_batch(open_queue, shared_cluster):
    queue = open_queue([1], format="json")
    Queue(name=queue.name, format="bytes", bootstrap_servers=shared_cluster.bootstrap_servers).put(b"{")
    queue.put(3)
    with pytest.raises(errors.SerializationError):
        queue.receive_batch(3)
    with queue.receive_batch(3) as tasks:
        assert deliveries(tasks) == [(1, 1), (3, 1)]


@pytest.mark.slow
def test_batch_that_exceeds_the_time_limit_fails_without_ending_the_loop(open_queue, caplog):
    queue = open_queue("ab", time_limit=1)
    with queue.receive_batch(2):
        wait_until(lambda: queue.qsize() == 2, TIMEOUT)
    assert [record.levelname for record in caplog.records if record.name == "rayqueue.queue"] == ["WARNING"]
    with queue.receive_batch(2) as tasks:
        assert deliveries(tasks) == [("a", 2)]


def test_asyncio_queues_receive_batches(open_queue, shared_cluster):
    blocking = open_queue(range(6))
    queue = rayqueue.aio.Queue(name=blocking.name, bootstrap_servers=shared_cluster.bootstrap_servers)

    async def hold(received):
        async with queue.receive_batch(2):
            received.set()
            await asyncio.Event().wait()

    async def main():
        async with await blocking.receive_batch_async(2) as first, queue.receive_batch(2) as second:
            assert [task.value for task in (*first, *second)] == [0, 1, 2, 3]
        holder = asyncio.create_task(hold(received := asyncio.Event()))
        await received.wait()
        holder.cancel()
        async with await queue.receive_batch(2, timeout=TIMEOUT) as tasks:
            assert deliveries(tasks) == [(4, 1), (5, 1)]

    asyncio.run(main())
    blocking.join(0.0)
