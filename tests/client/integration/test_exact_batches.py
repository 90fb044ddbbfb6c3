"""`iter_batches(batch_size=...)`, and the positions during a loop over messages."""

from __future__ import annotations

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

from rayqueue import Consumer, TopicPartition, aio, errors
from rayqueue.client.consumer.fetch_buffer import FetchBuffer
from rayqueue.client.consumer.fetch_collector import FetchCollector
from rayqueue.client.consumer.fetch_sessions import FetchSessions
from rayqueue.client.consumer.fetcher import Fetcher
from rayqueue.client.consumer.subscription_state import PreparedResults, SubscriptionState
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, take
from tests.support.interrupting import Interrupter, codes_of


def positions(consumer: Consumer) -> list[int]:
    return [consumer.position(partition) for partition in consumer.assignment()]


def wait_for_waiting_rows(consumer: Consumer | aio.Consumer, count: int) -> None:
    """Waits until a loop in another thread has taken rows that do not fill its batch."""

    def waiting() -> int:
        states = list(consumer._core.subscriptions.assignment.values())
        return sum(state.buffer.waiting_count for state in states)

    wait_until(lambda: waiting() == count, TIMEOUT, f"{count} waiting rows")


def test_batches_are_exact_and_the_positions_follow_them(env: Env, mapped_reads):
    topic = env.topic(partitions=3)
    for partition in range(3):
        env.fill(topic, 45, partition)
    consumer = env.consumer(topic, stop_at="latest", mapped_reads=mapped_reads)
    sizes, offsets = [], [[], [], []]
    for batch in consumer.iter_batches(batch_size=32):
        sizes.append(batch.num_rows)
        for row in batch.to_pylist():
            offsets[row["partition"]].append(row["offset"])
        assert positions(consumer) == list(map(len, offsets))
    assert sizes == [32, 32, 32, 32, 7] and offsets == [list(range(45))] * 3
    assert consumer.metrics()["records-consumed-total"] == 135


@pytest.mark.parametrize("arguments", [{"batch_size": 0}, {"batch_size": 1.5}, {"batch_size": 2, "max_records": 2}])
def test_invalid_batch_size_is_rejected(env: Env, arguments):
    with pytest.raises(errors.ConfigError):
        env.consumer(env.topic()).iter_batches(**arguments)


def test_commits_leave_out_the_rows_that_wait(env: Env, group: str, mapped_reads):
    topic = env.topic()
    env.fill(topic, 14)
    consumer = env.consumer(topic, group_id=group, mapped_reads=mapped_reads)
    batches = consumer.iter_batches(batch_size=10)
    assert next(batches).num_rows == 10
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(next, batches, None)
        wait_for_waiting_rows(consumer, 4)
        assert [one.offset for one in consumer.commit()] == [10]
        consumer.close()
        assert second.result(TIMEOUT) is None
    assert env.read_numbers(topic, group_id=group) == [10, 11, 12, 13]


def test_revoked_partition_takes_its_waiting_rows_along(env: Env, group: str):
    topic = env.topic(partitions=2)
    for partition in range(2):
        env.fill(topic, 3, partition)
    first = env.consumer(topic, group_id=group, heartbeat_interval_ms=50)
    with ThreadPoolExecutor(1) as pool:
        batch = pool.submit(next, first.iter_batches(batch_size=7))
        wait_for_waiting_rows(first, 6)
        moved = take(env.consumer(topic, group_id=group, heartbeat_interval_ms=50), 3)
        assert [message.offset for message in moved] == [0, 1, 2]
        kept = 1 - moved[0].partition
        env.fill(topic, 4, kept)
        table = batch.result(TIMEOUT)
    assert table["partition"].to_pylist() == [kept] * 7 and table["offset"].to_pylist() == list(range(7))


def test_paused_partition_takes_back_its_waiting_rows(env: Env):
    topic = env.topic(partitions=2)
    env.fill(topic, 3, 0)
    consumer = env.consumer(topic)
    with ThreadPoolExecutor(1) as pool:
        batch = pool.submit(next, consumer.iter_batches(batch_size=4))
        wait_for_waiting_rows(consumer, 3)
        consumer.pause((topic, 0))
        env.fill(topic, 4, 1)
        assert batch.result(TIMEOUT)["partition"].to_pylist() == [1] * 4
    consumer.resume()
    assert [(message.partition, message.offset) for message in take(consumer, 3)] == [(0, 0), (0, 1), (0, 2)]


def test_batch_before_a_change_of_the_schema_is_short(env: Env, mapped_reads):
    topic = env.topic(partitions=2, schema={"n": int})
    env.write_table(topic, pa.table({"n": [0, 1]}), partition=0)
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    batches = consumer.iter_batches(batch_size=3)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(next, batches)
        wait_for_waiting_rows(consumer, 2)
        env.admin.alter_topic_schema(topic, add={"m": int})
        env.write_table(topic, pa.table({"n": [2, 3, 4], "m": [5, 6, 7]}), partition=1)
        assert first.result(TIMEOUT)["n"].to_pylist() == [0, 1]
    assert next(batches).select(["n", "m"]).to_pydict() == {"n": [2, 3, 4], "m": [5, 6, 7]}


def test_topic_with_too_few_rows_does_not_block_one_with_another_schema(env: Env):
    quiet, busy = env.topic(prefix="a", schema={"n": int}), env.topic(prefix="b", schema={"text": str})
    env.write_table(quiet, pa.table({"n": [0]}))
    env.write_table(busy, pa.table({"text": list("abcd")}))
    batches = env.consumer(quiet, busy).iter_batches(batch_size=2)
    assert [next(batches)["text"].to_pylist() for _ in range(2)] == [["a", "b"], ["c", "d"]]
    env.write_table(quiet, pa.table({"n": [1]}))
    assert next(batches)["n"].to_pylist() == [0, 1]


def test_waiting_rows_of_selected_columns_do_not_keep_the_other_columns(env: Env):
    topic = env.topic(schema={"label": int, "image": bytes})
    for label in range(60):
        env.write_table(topic, pa.table({"label": [label], "image": [bytes(200_000)]}))
    consumer = env.consumer(topic, mapped_reads=False, fetch_max_bytes=1 << 20)
    before = pa.total_allocated_bytes()
    with ThreadPoolExecutor(1) as pool:
        batch = pool.submit(next, consumer.iter_batches(columns=["label"], batch_size=61))
        wait_for_waiting_rows(consumer, 60)
        held = pa.total_allocated_bytes() - before
        env.write_table(topic, pa.table({"label": [60], "image": [b""]}))
        assert batch.result(TIMEOUT)["label"].to_pylist() == list(range(61))
    assert held < 4 << 20


def test_records_that_arrive_one_at_a_time_are_joined(env: Env):
    topic = env.topic()
    consumer = env.consumer(topic)
    with ThreadPoolExecutor(1) as pool:
        batch = pool.submit(next, consumer.iter_batches(batch_size=70))
        for number in range(70):
            wait_for_waiting_rows(consumer, number)
            env.fill(topic, 1, start=number, **({"key": "k"} if number % 9 == 8 else {}))
        table = batch.result(TIMEOUT)
    assert table["value"].to_pylist() == [b"%d" % number for number in range(70)]
    assert table["value"].num_chunks < 32


def test_decoded_values_come_in_exact_batches(env: Env):
    topic, producer = env.topic(), env.producer()
    for number in range(25):
        producer.produce(topic, b'{"n": %d}' % number)
    producer.flush(TIMEOUT)
    batches = env.consumer(topic, value_format="json", stop_at="latest").iter_batches("numpy", batch_size=10)
    assert [batch["n"].tolist() for batch in batches] == [list(range(at, min(at + 10, 25))) for at in (0, 10, 20)]


def test_cancelled_step_of_an_asyncio_loop_keeps_the_rows_that_wait(env: Env):
    topic = env.topic()
    env.fill(topic, 3)

    async def read() -> list[list[int]]:
        async with aio.Consumer(topic, bootstrap_servers=env.servers, auto_offset_reset="earliest") as consumer:
            step = asyncio.ensure_future(anext(consumer.iter_batches(batch_size=5)))
            await asyncio.to_thread(wait_for_waiting_rows, consumer, 3)
            step.cancel()
            assert await consumer.position((topic, 0)) == 0
            await asyncio.to_thread(env.fill, topic, 4, start=3)
            return [
                batch["offset"].to_pylist() async for batch in consumer.iter_batches(stop_at="latest", batch_size=5)
            ]

    assert asyncio.run(read()) == [[0, 1, 2, 3, 4], [5, 6]]


# A loop over messages takes most of them without a poll.


def test_position_and_commits_follow_each_message_of_a_loop(env: Env, group: str):
    topic = env.topic()
    env.write_table(topic, pa.table({"value": [b"%d" % number for number in range(20)]}))
    consumer = env.consumer(topic, group_id=group)
    with pytest.raises(ZeroDivisionError), consumer:
        for message in consumer:
            assert positions(consumer) == [message.offset + 1]
            assert consumer.metrics()["records-consumed-total"] == message.offset + 1
            if message.offset == 3:
                assert [one.offset for one in consumer.commit()] == [4]
            assert 1 / (message.offset - 10)
    assert env.read_numbers(topic, group_id=group) == list(range(10, 20))


def test_loop_obeys_a_seek_a_pause_and_a_wakeup_at_once(env: Env):
    topic = env.topic(partitions=2)
    for partition in range(2):
        env.write_table(topic, pa.table({"value": [b""] * 20}), partition=partition)
    consumer = env.consumer(topic)
    messages = iter(consumer)
    first = [next(messages) for _ in range(3)][-1].partition
    consumer.pause((topic, 1 - first))
    consumer.seek((topic, first), 10)
    assert [next(messages).offset for _ in range(2)] == [10, 11]
    consumer.pause((topic, first))
    consumer.resume((topic, 1 - first))
    assert [next(messages).partition for _ in range(2)] == [1 - first] * 2
    consumer.wakeup()
    with pytest.raises(errors.Wakeup):
        next(messages)
    assert consumer.poll(TIMEOUT).offset == 2


def test_message_that_is_read_again_does_not_have_the_changes_of_the_application(env: Env):
    topic = env.topic(schema={"n": int})
    env.write_table(topic, pa.table({"n": [0, 1, 2]}))
    consumer = env.consumer(topic)
    consumer.poll(TIMEOUT).value.clear()
    consumer.seek((topic, 0), 0)
    assert consumer.poll(TIMEOUT).value == {"n": 0}


@pytest.mark.slow
@pytest.mark.parametrize("call", ["loop", "poll", "consume", "batches", "slices"])
def test_interrupt_at_any_point_neither_skips_nor_repeats_a_record(env: Env, call: str, mapped_reads, soak: int):
    topic = env.topic()
    for count in (3, 1, 4):
        env.write_table(topic, pa.table({"value": [b"x" * 100_000] * count}))
    parts = FetchCollector, FetchBuffer, FetchSessions, Fetcher, SubscriptionState, PreparedResults
    codes = codes_of(Consumer._read, Consumer._iterate, *parts)
    consumer = env.consumer(mapped_reads=mapped_reads, max_poll_records=3)

    def read(offsets: list[int]) -> None:
        messages, batches = iter(consumer), consumer.iter_batches(batch_size=4)
        slices = consumer.iter_batches("numpy", batch_size=1)
        while len(offsets) < 8:
            if call == "batches":
                offsets += next(batches)["offset"].to_pylist()
            elif call == "slices":
                offsets += next(slices)["offset"].tolist()
            elif call == "consume":
                offsets += [message.offset for message in consumer.consume(2, TIMEOUT)]
            else:
                offsets.append((next(messages) if call == "loop" else consumer.poll(TIMEOUT)).offset)

    for moment in itertools.count(1, 1 if soak > 1 else 11):
        consumer.unassign()
        consumer.assign([TopicPartition(topic, 0, 0)])
        interrupter = Interrupter(codes, moment)
        offsets: list[int] = []
        try:
            with interrupter.armed():
                read(offsets)
        except KeyboardInterrupt:
            read(offsets)
        assert offsets == list(range(8)), interrupter.place
        if not interrupter.place:
            break
    assert moment > 50
