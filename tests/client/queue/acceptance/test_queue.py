"""`rayqueue.Queue`: the interface of `ray.util.queue`, tasks, dead letters and faults."""

from __future__ import annotations

import asyncio
import gc
import pickle
import queue as standard_queue
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import rayqueue
from rayqueue import Empty, Full, Queue, errors
from rayqueue.testing import wait_until
from tests.support.env import unique_name


@pytest.fixture
def open_queue(shared_cluster):
    def open_queue(*arguments, **options):
        return Queue(*arguments, bootstrap_servers=shared_cluster.bootstrap_servers, **options)

    return open_queue


def fail_next(queue, error):
    with pytest.raises(type(error)), queue.receive(timeout=20) as task:
        raise error
    return task


unpickled = []


def note_unpickling():
    unpickled.append(True)
    return "first"


class Observed:
    """An item that records when it is unpickled, and then becomes the string `first`."""

    def __reduce__(self):
        return note_unpickling, ()


def test_items_keep_their_order_and_their_values(open_queue):
    queue = open_queue()
    items = [None, 0, "", b"\0", {"nested": [1.5, (2,)]}, bytes(3 << 20)]
    for item in items:
        queue.put(item)
    queue.put(lambda value: value + 1)
    assert (len(queue), queue.size(), queue.qsize(), queue.empty(), queue.full()) == (7, 7, 7, False, False)
    assert [queue.get() for _ in items] == items
    assert queue.get_nowait()(1) == 2
    assert queue.empty()


def test_giving_a_task_back_does_not_count_its_delivery(open_queue):
    queue = open_queue(max_deliveries=1)
    queue.put("item")
    queue.receive().give_back()
    asyncio.run(queue.receive(block=False).give_back_async())
    with queue.receive(block=False) as task:
        assert (task.value, task.delivery_count) == ("item", 1)


def test_task_has_each_outcome_as_a_coroutine(open_queue):
    queue = open_queue()
    queue.put_nowait_batch(["retried", "rejected"])

    async def main():
        await (await queue.receive_async(timeout=20)).release_async()
        task = await queue.receive_async(timeout=20)
        assert (task.value, task.delivery_count) == ("retried", 2)
        await task.acknowledge_async()
        await (await queue.receive_async(timeout=20)).reject_async("invalid")

    asyncio.run(main())
    with queue.dead_letters.receive(timeout=20) as letter:
        assert (letter.value, letter.error) == ("rejected", "invalid")
    assert queue.empty()


def test_errors_are_those_of_ray(open_queue):
    queue = open_queue(1)
    for call in (queue.get_nowait, lambda: queue.get(timeout=0), lambda: queue.get(timeout=0.05)):
        with pytest.raises(Empty):
            call()
    queue.put(1, timeout=0)
    for call in (lambda: queue.put_nowait(2), lambda: queue.put(2, timeout=0), lambda: queue.put(2, timeout=0.05)):
        with pytest.raises(Full):
            call()
    for call in (lambda: queue.put(2, timeout=-1), lambda: queue.get(timeout=-1), lambda: queue.get_nowait_batch(-1)):
        with pytest.raises(ValueError):
            call()
    with pytest.raises(TypeError):
        queue.put_nowait_batch(1)
    assert issubclass(Empty, standard_queue.Empty) and issubclass(Full, standard_queue.Full)
    assert queue.full() and queue.maxsize == 1
    assert queue.get(timeout=0) == 1 and queue.empty()


def test_batches_are_all_or_nothing(open_queue):
    queue = open_queue(20_000)
    queue.put_nowait_batch(range(15_000))
    with pytest.raises(Full):
        queue.put_nowait_batch(range(5_001))
    with pytest.raises(Empty):
        queue.get_nowait_batch(15_001)
    assert queue.get_nowait_batch(0) == [] and queue.get_nowait_batch(3) == [0, 1, 2]
    assert queue.get_nowait_batch(14_997) == list(range(3, 15_000))


@pytest.mark.slow
def test_bounded_queue_delivers_each_item_once_to_concurrent_threads(open_queue):
    queue = open_queue(3)

    def produce(number):
        for index in range(25):
            queue.put((number, index))

    def consume(_):
        sizes = [(queue.qsize(), queue.get(timeout=60)) for _ in range(25)]
        assert max(size for size, _ in sizes) <= 3
        return [item for _, item in sizes]

    with ThreadPoolExecutor(8) as pool:
        producers, consumed = pool.map(produce, range(4)), pool.map(consume, range(4))
        assert sorted(item for items in consumed for item in items) == [(n, i) for n in range(4) for i in range(25)]
        list(producers)


@pytest.mark.slow
def test_largest_item(open_queue):
    queue = open_queue()
    with pytest.raises(errors.RecordTooLarge):
        queue.put(bytes(65 << 20))
    queue.put(bytes(64 << 20))
    queue.receive().reject()
    assert queue.dead_letters.get(timeout=60) == bytes(64 << 20)
    queue.shutdown()


def test_handles_share_a_named_queue_and_keep_its_settings(open_queue, env):
    name = unique_name("queue")
    first = open_queue(2, name=name, format="json")
    pickle.loads(pickle.dumps(first)).put({"a": 1})
    first.shutdown()
    second = open_queue(name=name, format="bytes")
    assert (second.maxsize, second.get()) == (2, b'{"a":1}')
    assert open_queue(5, name=name).maxsize == 5
    with pytest.raises(errors.InvalidTopic):
        open_queue(name=env.topic())
    second.delete()
    with pytest.raises(errors.UnknownTopicOrPartition):
        first.get(timeout=20)


@pytest.mark.slow
def test_unnamed_queue_is_deleted_by_shutdown_or_expires(open_queue, env):
    closed, unused = open_queue(), Queue(bootstrap_servers=env.servers)
    closed.shutdown()
    closed.shutdown()
    assert env.admin.describe_topic_config(unused.name)["queue.expiration.ms"].value == "86400000"
    name = unused.name
    names = {closed.name, name, closed.dead_letters.name, unused.dead_letters.name}
    del unused
    env.admin.alter_topic_config(name, {"queue.expiration.ms": 1})
    wait_until(lambda: names.isdisjoint(env.admin.list_topics()))
    assert env.admin.describe_group_config(name)["errors.deadletterqueue.topic.name"].is_default


@pytest.mark.slow
def test_only_finished_items_are_deleted(open_queue, env):
    queue = open_queue()
    env.admin.alter_topic_config(queue.name, {"cleanup.policy": "delete", "retention.ms": 1})
    queue.put_nowait_batch(range(4))
    assert queue.get() == 0
    with queue.receive():
        assert queue.get() == 2
        wait_until(lambda: env.admin.describe_topic(queue.name).partitions[0].start_offset == 1)
    assert queue.get() == 3


def test_failed_task_is_retried_and_becomes_a_dead_letter(open_queue):
    queue = open_queue(max_deliveries=2, retry_delay=0.05)
    queue.put("task")
    assert [fail_next(queue, KeyError(number)).delivery_count for number in range(2)] == [1, 2]
    dead = queue.dead_letters.receive(timeout=20)
    assert (dead.value, dead.error) == ("task", "KeyError: 1")
    dead.release()
    assert queue.resend_dead_letters() == 1
    with queue.receive(timeout=20) as task:
        assert (task.value, task.delivery_count, queue.qsize(), queue.in_flight()) == ("task", 1, 0, 1)
    with pytest.raises(errors.InvalidRecordState):
        task.acknowledge()
    assert (queue.in_flight(), queue.dead_letters.qsize()) == (0, 0)


def test_exception_without_a_text_releases_its_task(open_queue):
    class Unprintable(Exception):
        def __str__(self):
            return self.missing

    queue = open_queue(max_deliveries=1)
    queue.put("item")
    fail_next(queue, Unprintable())
    assert queue.dead_letters.receive(timeout=20).error == "Unprintable"


def test_delayed_item_counts_and_does_not_block_others(open_queue):
    queue = open_queue(retry_delay=3600)
    queue.put_nowait_batch("ab")
    fail_next(queue, KeyError())
    assert (queue.qsize(), queue.get()) == (2, "b")
    with pytest.raises(Empty):
        queue.get_nowait()


def test_interrupted_task_does_not_count(open_queue):
    queue = open_queue(max_deliveries=1)
    queue.put("task")
    fail_next(queue, KeyboardInterrupt())
    assert queue.receive(timeout=20).delivery_count == 1  # The garbage collection of the task returns it too.
    assert queue.get(timeout=20) == "task"


@pytest.mark.slow
def test_lock_is_renewed_while_the_task_runs(open_queue):
    queue = open_queue(lock_timeout=1.5)
    queue.put("slow")
    task = queue.receive()
    with pytest.raises(Empty):
        queue.get(timeout=3.5)
    task.acknowledge()


def test_unreadable_item_does_not_block_the_queue(open_queue):
    queue = open_queue(name=unique_name("queue"))
    raw = open_queue(name=queue.name, format="bytes")
    queue.put(1)
    raw.put(b"not a pickle")
    queue.put(2)
    with pytest.raises(errors.SerializationError):
        queue.get_nowait_batch(3)
    assert [queue.get(timeout=20), queue.get(timeout=20)] == [1, 2]
    with pytest.raises(errors.SerializationError):
        queue.dead_letters.get(timeout=20)
    assert raw.dead_letters.get(timeout=20) == b"not a pickle"
    with pytest.raises(errors.SerializationError):
        queue.put(threading.Lock())


def test_item_whose_unpickling_exits_does_not_block_the_queue(open_queue):
    class Exits:
        def __reduce__(self):
            return sys.exit, (3,)

    queue = open_queue(max_deliveries=2)
    queue.put_nowait_batch([Exits(), "next"])
    for take in (queue.get, queue.receive):
        with pytest.raises(SystemExit):
            take(timeout=20)
    assert queue.get(timeout=20) == "next"
    wait_until(lambda: queue.dead_letters.qsize() == 1)


def test_cancelled_calls_lose_no_item(shared_cluster):
    async def main():
        queue = rayqueue.aio.Queue(bootstrap_servers=shared_cluster.bootstrap_servers)
        await queue.qsize()
        await asyncio.gather(*(queue.put(number) for number in range(40)))
        received, attempt = [], 0
        while len(received) < 39:
            attempt += 1
            call = asyncio.ensure_future(queue.get())
            await asyncio.wait([call], timeout=attempt % 8 * 0.001 if attempt % 8 else 20)
            call.cancel()
            await asyncio.wait([call])
            received += [] if call.cancelled() else [call.result()]
        async with queue.receive(timeout=20) as task:
            received.append(task.value)
        assert sorted(received) == list(range(40)) and await queue.empty()
        await queue.shutdown()

    asyncio.run(main())


def test_item_of_a_cancelled_get_is_not_lost_if_the_queue_is_full_when_its_client_closes(open_queue):
    queue = open_queue(1, name=unique_name("queue"))
    other = open_queue(name=queue.name, client_id="other")

    async def cancel_after_the_removal():
        call = asyncio.ensure_future(queue.get_async())
        while not unpickled:
            await asyncio.sleep(0)
        other.put("second", timeout=20)  # This blocks the loop, so the call cannot return the item.
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()

    unpickled.clear()
    other.put(Observed())
    asyncio.run(cancel_after_the_removal())
    queue.shutdown()
    gc.collect()
    assert (other.dead_letters.get(timeout=20), other.get_nowait()) == ("first", "second")


@pytest.mark.slow
def test_item_that_kills_its_worker_becomes_a_dead_letter(open_queue, shared_cluster):
    queue = open_queue(name=unique_name("queue"), max_deliveries=1)
    queue.put_nowait_batch(["poison", "next"])
    program = (
        "import os, sys, rayqueue\n"
        "with rayqueue.Queue(name=sys.argv[1], bootstrap_servers=sys.argv[2]).receive():\n"
        "    os.kill(os.getpid(), 9)"
    )
    assert (
        subprocess.run([sys.executable, "-c", program, queue.name, shared_cluster.bootstrap_servers]).returncode == -9
    )
    assert (queue.dead_letters.get(timeout=20), queue.get()) == ("poison", "next")


@pytest.mark.slow
def test_consumer_that_dies_while_it_waits_loses_nothing(open_queue, shared_cluster):
    queue = open_queue(name=unique_name("queue"))
    queue.put("first")
    program = (
        "import sys, rayqueue\n"
        "queue = rayqueue.Queue(name=sys.argv[1], bootstrap_servers=sys.argv[2])\n"
        "print(queue.get(), flush=True)\n"
        "queue.get()"
    )
    command = [sys.executable, "-c", program, queue.name, shared_cluster.bootstrap_servers]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as consumer:
        try:
            assert consumer.stdout.readline() == "first\n"
            with pytest.raises(Empty):  # The consumer's fetch reaches the leader before this one ends.
                queue.get(timeout=0.2)
            consumer.send_signal(signal.SIGSTOP)  # The leader then locks the item for a process that never reads it.
            queue.put("second")
        finally:
            consumer.kill()
    assert queue.get(timeout=20) == "second"


def test_dead_letters_can_be_deleted_only_with_their_queue(open_queue):
    queue = open_queue()
    with pytest.raises(errors.InvalidTopic):
        queue.dead_letters.delete()
    queue.put("item")
    queue.receive().reject("It is invalid.")
    assert queue.dead_letters.get(timeout=20) == "item"
    queue.delete()


@pytest.mark.slow
def test_queue_and_its_locks_survive_the_loss_of_each_broker(start_cluster):
    env = start_cluster(brokers=3, config={"offsets.topic.num.partitions": 1})
    queue = Queue(10, bootstrap_servers=env.cluster.bootstrap_servers)
    queue.put("long task")
    task, stopping, received = queue.receive(), threading.Event(), []

    def produce():
        count = 0
        while not stopping.is_set():
            queue.put(count)
            count += 1
        queue.put(None)
        return count

    def consume():
        while (item := queue.get()) is not None:
            received.append(item)

    with ThreadPoolExecutor(2) as pool:
        producer, consumer = pool.submit(produce), pool.submit(consume)
        try:
            for topic in (queue.name, "__share_group_state"):
                leader = env.admin.describe_topic(topic).partitions[0].leader
                env.cluster.kill_broker(leader)
                goal = len(received) + 30
                wait_until(lambda goal=goal: len(received) > goal)
                env.cluster.start_broker(leader)
                for name in (queue.name, "__share_group_state"):
                    wait_until(lambda name=name: len(env.admin.describe_topic(name).partitions[0].isr) == 3)
        finally:
            stopping.set()
        consumer.result()
        assert received == list(range(producer.result()))
    task.acknowledge()


@pytest.mark.slow
def test_first_call_of_a_handle_follows_its_own_timeout_during_an_outage(start_cluster):
    env = start_cluster()
    queue = Queue(name="jobs", bootstrap_servers=env.servers, request_timeout_ms=1000)
    queue.put("item")
    pickled = pickle.dumps(queue)
    queue.shutdown()
    env.cluster.stop_broker(0)
    copy = pickle.loads(pickled)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(copy.get)
        try:
            with pytest.raises(Empty):
                copy.get(timeout=0.3)
        finally:
            env.cluster.start_broker(0)
        assert waiting.result() == "item"


@pytest.mark.slow
def test_queue_survives_a_restart_of_the_whole_cluster(start_cluster):
    env = start_cluster(brokers=3, config={"offsets.topic.num.partitions": 1})
    queue = Queue(10, name="jobs", bootstrap_servers=env.cluster.bootstrap_servers)
    queue.put_nowait_batch(["finished", "rejected", "failed", "waiting"])
    assert queue.get() == "finished"
    queue.receive().reject("bad input")
    wait_until(lambda: queue.dead_letters.qsize() == 1)
    fail_next(queue, ValueError("try again"))
    queue.shutdown()

    env.cluster.stop()
    env.cluster.start()

    queue = Queue(name="jobs", bootstrap_servers=env.cluster.bootstrap_servers)
    assert (queue.maxsize, queue.qsize()) == (10, 2)
    with queue.receive(timeout=20) as task:
        assert (task.value, task.delivery_count) == ("failed", 2)
    assert queue.get(timeout=20) == "waiting"
    with queue.dead_letters.receive(timeout=20) as letter:
        assert (letter.value, letter.error) == ("rejected", "bad input")
