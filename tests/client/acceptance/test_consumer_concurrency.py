"""A consumer that is used from other threads, from callbacks and from signal handlers."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import pyarrow as pa
import pytest

from rayqueue import OFFSET_BEGINNING, Consumer, TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers, take
from tests.support.members import Member, poll_until, wait_for_balance
from tests.support.seeds import seeded_random


@pytest.fixture
def topic(env: Env) -> str:
    """A topic with ten records in one partition."""
    name = env.topic()
    env.fill(name, 10)
    return name


def committed(env: Env, group: str) -> list[int]:
    offsets = env.admin.describe_group(group).offsets
    return [offset.committed for offset in offsets if offset.committed is not None]


def member_count(env: Env, group: str) -> int:
    return len(env.admin.describe_group(group).members)


@contextmanager
def reading_in_thread(consumer: Consumer, topic: str, read: Callable[[], Any]) -> Iterator[Future[Any]]:
    """Subscribes and calls `read` in another thread. The block starts when that call has received its partitions."""
    assigned = threading.Event()
    consumer.subscribe(topic, on_assign=lambda *_: assigned.set())
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read)
        try:
            assert assigned.wait(TIMEOUT)
            yield reading
        finally:
            consumer.close()


@contextmanager
def signal_handler(handler: Callable[[], Any]) -> Iterator[Callable[[], None]]:
    """Installs a handler, and yields a function with which any thread can trigger it in the main thread."""
    previous = signal.signal(signal.SIGUSR1, lambda *_: handler())
    try:
        yield lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


@contextmanager
def at_random_times(action: Callable[[], None], max_interval_s: float) -> Iterator[None]:
    stop, random = threading.Event(), seeded_random(0)

    def repeat() -> None:
        while not stop.wait(random.random() * max_interval_s):
            action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


# Other threads


@pytest.mark.slow
@pytest.mark.parametrize("method", ["poll", "consume", "consume_arrow"])
def test_wakeup_interrupts_a_waiting_call_once(env: Env, method):
    topic, consumer = env.topic(), env.consumer()
    with reading_in_thread(consumer, topic, lambda: getattr(consumer, method)(timeout=None)) as reading:
        consumer.wakeup()
        assert isinstance(reading.exception(TIMEOUT), errors.Wakeup)
        env.fill(topic, 2)
        assert numbers(take(consumer, 2)) == [0, 1]


def test_wakeup_before_a_poll_interrupts_that_poll(env: Env):
    consumer = env.consumer(env.topic())
    consumer.wakeup()
    consumer.wakeup()
    with pytest.raises(errors.Wakeup):
        consumer.poll(TIMEOUT)
    assert consumer.poll(0.01) is None


@pytest.mark.slow
def test_wakeups_at_random_times_lose_no_record(env: Env, mapped_reads):
    topic = env.topic()
    consumer, messages = env.consumer(topic, mapped_reads=mapped_reads), []
    with ThreadPoolExecutor(1) as pool, at_random_times(consumer.wakeup, 0.002):
        writing = pool.submit(env.fill_batches, topic, 200)
        while len(messages) < 200:
            with suppress(errors.Wakeup):
                messages += consumer.consume(3, TIMEOUT)
        writing.result()
    assert numbers(messages) == list(range(200))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (lambda consumer: consumer.poll(None), None),
        (lambda consumer: consumer.consume(timeout=None), []),
        (list, []),
        (lambda consumer: list(consumer.iter_batches()), []),
    ],
    ids=["poll", "consume", "iterate", "iter_batches"],
)
def test_close_from_another_thread_ends_a_waiting_call(env: Env, group, read, expected):
    consumer = env.consumer(group_id=group)
    with reading_in_thread(consumer, env.topic(), lambda: read(consumer)) as reading:
        consumer.close()
        assert member_count(env, group) == 0
        assert reading.result(TIMEOUT) == expected


def test_concurrent_closes_both_return_after_the_final_commit(env: Env, topic, group):
    consumer = env.consumer(topic, group_id=group)
    take(consumer, 4)

    def close(_: int) -> list[int]:
        consumer.close()
        return committed(env, group)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(close, range(2))) == [[4], [4]]


@pytest.mark.slow
def test_close_can_skip_the_final_commit(env: Env, topic, group):
    consumer = env.consumer(topic, group_id=group, auto_commit_interval_ms=3_600_000)
    take(consumer, 4)
    consumer.close(commit=False)
    assert env.read_numbers(topic, group_id=group) == list(range(10))


def test_another_thread_can_commit_while_a_poll_waits(env: Env, group):
    topic, consumer = env.topic(), env.consumer(group_id=group, enable_auto_commit=False)
    with reading_in_thread(consumer, topic, lambda: consumer.poll(None)) as reading:
        consumer.commit(offsets=[TopicPartition(topic, 0, 0, metadata="from a thread")])
        (found,) = env.consumer(group_id=group).committed([(topic, 0)])
        assert (found.offset, found.metadata, reading.done()) == (0, "from a thread", False)


def test_only_stored_offsets_are_committed_automatically(env: Env, topic, group):
    consumer = env.consumer(topic, group_id=group, enable_auto_offset_store=False, auto_commit_interval_ms=10)
    messages = take(consumer, 10)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(consumer.store_offsets, messages[2]).result()
    wait_until(lambda: consumer.poll(0.01) or committed(env, group) == [3])
    consumer.store_offsets(offsets=[TopicPartition(topic, 0, 6)])
    consumer.close()
    assert committed(env, group) == [6]


def test_seeking_back_lowers_the_stored_offset(env: Env, topic, group):
    with env.consumer(topic, group_id=group, enable_auto_offset_store=False) as consumer:
        consumer.store_offsets(take(consumer, 10)[-1])
        consumer.seek((topic, 0), 2)
    assert committed(env, group) == [2]


def test_commit_includes_a_preceding_seek_to_the_beginning(env: Env, topic, group):
    consumer = env.consumer(group_id=group)
    consumer.assign(TopicPartition(topic, 0, OFFSET_BEGINNING))
    assert [partition.offset for partition in consumer.commit()] == [0]
    take(consumer, 10)
    consumer.seek_to_beginning()
    assert [partition.offset for partition in consumer.commit()] == [0]


def test_store_offsets_requires_its_setting_and_an_assigned_partition(env: Env, topic, group):
    with env.consumer(topic, group_id=group) as consumer, pytest.raises(errors.ConfigError):
        consumer.store_offsets(take(consumer, 1)[0])
    consumer = env.consumer(topic, group_id=group, enable_auto_offset_store=False)
    (message,) = take(consumer, 1)
    consumer.unsubscribe()
    with pytest.raises(errors.PartitionNotOwned):
        consumer.store_offsets(message)


# Callbacks


@pytest.mark.slow
@pytest.mark.blocking_only
@pytest.mark.parametrize("method", ["commit", "commit asynchronously", "store_offsets"])
def test_delivery_callback_can_commit_while_a_poll_waits(env: Env, topic, group, method):
    stores = method == "store_offsets"
    settings = {"enable_auto_commit": stores, "enable_auto_offset_store": not stores, "auto_commit_interval_ms": 10}
    consumer, producer, output = env.consumer(topic, group_id=group, **settings), env.producer(), env.topic()
    acknowledge = {
        "commit": consumer.commit,
        "commit asynchronously": lambda message: consumer.commit(message, asynchronous=True),
        "store_offsets": consumer.store_offsets,
    }[method]

    def copy() -> None:
        for message in consumer:
            producer.produce(output, message.value, on_delivery=lambda *_, message=message: acknowledge(message))

    with reading_in_thread(consumer, topic, copy) as copying:
        wait_until(lambda: committed(env, group) == [10])
    copying.result()


@pytest.mark.slow
@pytest.mark.parametrize("auto_commit", [False, True])
@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("ending", ["close", "unsubscribe"])
def test_commit_in_on_revoke_is_the_final_commit(env: Env, topic, group, auto_commit, asynchronous, ending):
    consumer = env.consumer(group_id=group, enable_auto_commit=auto_commit)
    consumer.subscribe(topic, on_revoke=lambda *_: consumer.commit(offsets={(topic, 0): 2}, asynchronous=asynchronous))
    take(consumer, 7)
    getattr(consumer, ending)()
    assert committed(env, group) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["commit", "store_offsets", "seek"])
def test_next_owner_starts_where_on_revoke_decided(env: Env, group, method):
    topic = env.topic(2)
    for partition in (0, 1):
        env.fill(topic, 5, partition)
    first = Member(env, group, enable_auto_offset_store=method != "store_offsets")

    def on_revoke(consumer: Consumer, partitions: list[TopicPartition]) -> None:
        for partition in partitions:
            if method == "seek":
                consumer.seek(partition, 3)
            else:
                getattr(consumer, method)(offsets=[TopicPartition(topic, partition.partition, 3)])

    first.consumer.subscribe(topic, on_revoke=on_revoke)
    take(first.consumer, 10)
    second = Member(env, group, topic)
    poll_until([first, second], lambda: len(second.messages) >= 2)
    assert numbers(second.messages) == [3, 4]


@pytest.mark.slow
@pytest.mark.parametrize(("method", "first_offset"), [("seek", 6), ("seek_to_beginning", 0), ("commit", 6)])
def test_seek_or_commit_in_on_assign_determines_the_first_record(env: Env, topic, group, method, first_offset):
    env.consumer(group_id=group).commit(offsets={(topic, 0): 2})
    consumer = env.consumer(group_id=group)
    action = {
        "seek": lambda: consumer.seek((topic, 0), 6),
        "seek_to_beginning": consumer.seek_to_beginning,
        "commit": lambda: consumer.commit(offsets={(topic, 0): 6}),
    }[method]
    consumer.subscribe(topic, on_assign=lambda *_: action())
    assert consumer.poll(TIMEOUT).offset == first_offset


@pytest.mark.slow
def test_on_assign_can_query_and_pause_its_partitions(env: Env, topic, group):
    env.consumer(group_id=group).commit(offsets={(topic, 0): 2})
    consumer, seen = env.consumer(group_id=group), []

    def on_assign(_: Consumer, partitions: list[TopicPartition]) -> None:
        (partition,) = partitions
        seen.append((consumer.committed(partition), consumer.position(partition), consumer.lag()[partition]))
        consumer.pause(partition)

    consumer.subscribe(topic, on_assign=on_assign)
    wait_until(lambda: consumer.poll(0.01) or seen)
    assert (seen, consumer.poll(0.05)) == ([(2, 2, 8)], None)
    consumer.resume((topic, 0))
    assert consumer.poll(TIMEOUT).offset == 2


@pytest.mark.slow
@pytest.mark.parametrize("callback", ["on_assign", "on_revoke"])
def test_rebalance_callback_can_close_the_consumer(env: Env, group, callback):
    topic, closed = env.topic(2), []
    first = Member(env, group)
    first.consumer.subscribe(topic, **{callback: lambda consumer, _: closed.append(consumer.close())})
    poll_until([first], lambda: closed or len(first.partitions) == 2)
    second = Member(env, group, topic)
    poll_until([second, first], lambda: closed)
    wait_for_balance(second, partitions=2)


# Signal handlers


@pytest.mark.slow
@pytest.mark.blocking_only
@pytest.mark.parametrize("method", ["close", "wakeup"])
def test_signal_handler_can_end_a_waiting_loop(env: Env, topic, group, method):
    consumer, offsets = env.consumer(topic, group_id=group), []
    with signal_handler(getattr(consumer, method)) as send_signal, suppress(errors.Wakeup):
        timer = threading.Timer(0.05, send_signal)
        for message in consumer:
            offsets.append(message.offset)
            if message.offset == 9:
                timer.start()
    consumer.close()
    assert (offsets, committed(env, group), member_count(env, group)) == (list(range(10)), [10], 0)


@pytest.mark.blocking_only
def test_signal_handler_that_closes_and_exits_does_not_skip_the_current_record(env: Env, topic, group):
    def shut_down() -> None:
        consumer.close()
        raise SystemExit

    consumer, revoked = env.consumer(group_id=group), []
    consumer.subscribe(topic, on_revoke=lambda _, partitions: revoked.extend(partitions))
    with signal_handler(shut_down), pytest.raises(SystemExit):
        for message in consumer:
            if message.offset == 4:
                signal.raise_signal(signal.SIGUSR1)
    assert (committed(env, group), member_count(env, group), len(revoked)) == ([4], 0, 1)


@pytest.mark.slow
@pytest.mark.blocking_only
def test_close_in_a_signal_handler_at_a_random_time_skips_no_record(env: Env, group, soak):
    topic, total, random = env.topic(), 20_000, seeded_random(0)
    for start in range(0, total, 50):
        env.default_producer.produce_batch(topic, pa.table({"value": [b"%d" % n for n in range(start, start + 50)]}))
    env.default_producer.flush(TIMEOUT)
    for attempt in range(10 * soak):
        consumer, processed, revoked = (
            env.consumer(group_id=f"{group}-{attempt}", max_partition_fetch_bytes=2048),
            0,
            [],
        )
        consumer.subscribe(topic, on_revoke=lambda _, partitions, revoked=revoked: revoked.extend(partitions))
        with signal_handler(consumer.close) as send_signal:
            timer = threading.Timer(random.random() * 0.01, send_signal)
            for message in consumer:
                assert message.offset == processed
                processed += 1
                if processed == 1:
                    timer.start()
        consumer.close()
        assert committed(env, f"{group}-{attempt}") in ([processed - 1], [processed])
        assert revoked == [TopicPartition(topic, 0)]


@pytest.mark.slow
@pytest.mark.blocking_only
def test_commits_in_signal_handlers_at_random_times_do_not_disturb_polling(env: Env, group):
    topic = env.topic()
    consumer = env.consumer(topic, group_id=group, enable_auto_commit=False)
    env.fill(topic, 1)
    messages, futures = take(consumer, 1), []
    with (
        ThreadPoolExecutor(1) as pool,
        signal_handler(lambda: futures.append(consumer.commit(messages[-1], asynchronous=True))) as send_signal,
    ):
        writing = pool.submit(env.fill_batches, topic, 299, start=1)
        with at_random_times(send_signal, 0.004):
            while len(messages) < 300:
                messages += take(consumer, 1)
        writing.result()
    assert numbers(messages) == list(range(300))
    assert futures and all(future.exception(TIMEOUT) is None for future in futures)
    assert committed(env, group)


@pytest.mark.slow
@pytest.mark.blocking_only
def test_synchronous_commit_in_a_signal_handler_during_a_wait_takes_effect(env: Env, topic, group):
    consumer = env.consumer(topic, group_id=group, enable_auto_commit=False)
    take(consumer, 10)

    def shut_down() -> None:
        consumer.commit()
        consumer.close()

    with signal_handler(shut_down) as send_signal:
        threading.Timer(0.2, send_signal).start()
        assert consumer.poll(None) is None
    assert committed(env, group) == [10]
