"""The producer's limits for memory, sizes and time, on a simulated cluster."""

from __future__ import annotations

import io
import pickle
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from rayqueue.client.network.scheduler import ScheduledTask
from rayqueue.client.producer.batches import TopicBatch
from rayqueue.client.producer.core import MEMORY_GRANT_S, WouldBlock
from rayqueue.common.format.codec import partition_of
from rayqueue.errors import BufferFull, RecordTooLarge
from tests.client.simulation.producer import (
    LEADERS,
    TOPIC,
    VALUE_AS_KEY,
    Cluster,
    SimulatedProducer,
    connected,
    interrupt,
    record_counts,
)

ONE_MEGABIT = 125_000


def request_sizes(cluster: Cluster) -> list[int]:
    return [sum(map(len, messages)) for _, messages in cluster.requests]


def used_memory(producer: SimulatedProducer) -> int:
    return producer._config.buffer_memory - producer.core.accumulator.available_memory


# Slow links


@pytest.mark.parametrize("max_in_flight", [1, 5])
def test_slow_link_carries_each_record_once(max_in_flight: int) -> None:
    cluster, producer = connected(max_in_flight=max_in_flight)
    cluster.link_bytes_per_s = ONE_MEGABIT
    started = cluster.now

    future = producer.produce_table([b"x" * 1000] * 8000)
    producer.flush()

    assert future.exception(0) is None
    assert sum(record_counts(cluster)) == 8000
    assert cluster.now - started < 1.05 * 8e6 / ONE_MEGABIT


@pytest.mark.parametrize("link_bytes_per_s", [float("inf"), ONE_MEGABIT])
def test_later_requests_do_not_delay_the_timeout_of_a_frozen_leader(link_bytes_per_s: float) -> None:
    cluster, producer = connected(request_timeout_ms=1000)
    cluster.link_bytes_per_s = link_bytes_per_s
    cluster.frozen.add(LEADERS[0])
    (connection,) = (one.connection for one in producer.transports if one.host == LEADERS[0])

    producer.produce()
    for _ in range(3):
        producer.advance(0.33)
        assert not connection.closed
        producer.produce(bytes(100_000))
    producer.advance(0.02)

    assert connection.closed


def test_timeout_starts_when_a_large_request_has_been_sent() -> None:
    cluster, producer = connected(request_timeout_ms=1000)
    cluster.link_bytes_per_s = ONE_MEGABIT
    cluster.frozen.add(LEADERS[0])
    (connection,) = (one.connection for one in producer.transports if one.host == LEADERS[0])

    producer.produce(bytes(5 * ONE_MEGABIT))
    producer.advance(5.85)
    assert not connection.closed
    producer.advance(0.2)
    assert connection.closed


@pytest.mark.parametrize(("link_bytes_per_s", "is_closed"), [(ONE_MEGABIT, False), (1e-3, True)])
def test_timeout_with_acks_0_measures_silence(link_bytes_per_s: float, is_closed: bool) -> None:
    cluster, producer = connected(acks=0, request_timeout_ms=200)
    (transport,) = (one for one in producer.transports if one.host == LEADERS[0])
    cluster.link_bytes_per_s = link_bytes_per_s
    transport.unsent_bytes = 1

    producer.produce(bytes(ONE_MEGABIT))
    producer.advance(0.5)

    assert transport.connection.closed == is_closed


# The order of the callers that wait for memory


def with_full_buffer() -> tuple[Cluster, SimulatedProducer]:
    """Returns a producer whose buffer has room for small records, but not for a table of 100 KB."""
    cluster, producer = connected(buffer_memory=400_000, batch_size=10_000, max_in_flight=1)
    cluster.frozen.add(LEADERS[0])
    while used_memory(producer) < 350_000:
        producer.produce(bytes(9000))
        producer.advance(0.03)
    return cluster, producer


def start_waiting(producer: SimulatedProducer, size: int, timeout: float = 60) -> tuple[TopicBatch, ScheduledTask[Any]]:
    (batch,) = producer.prepare_table([bytes(size)])
    with pytest.raises(WouldBlock) as blocked:
        producer.core.append(batch)
    task = producer.scheduler.start(blocked.value.wait(timeout))
    producer.process()
    return batch, task


def test_callers_get_memory_in_the_order_in_which_they_began_to_wait() -> None:
    _, producer = with_full_buffer()
    waits = {size: start_waiting(producer, size) for size in (100_000, 10, 50_000, 20)}
    order: list[int] = []
    for size, (_, task) in waits.items():
        task.add_done_callback(partial(order.append, size))

    while len(order) < len(waits):
        producer.process(next(one for one in producer.transports if one.requests).serve)

    assert order == list(waits)
    for batch, _ in reversed(waits.values()):  # Each caller keeps its memory, whichever of them runs first.
        producer.core.append(batch)


def test_open_batch_does_not_grow_while_a_caller_waits() -> None:
    _, producer = with_full_buffer()
    producer.produce()
    batch = producer.core.topics[TOPIC].open_batch
    assert batch is not None
    (table,) = producer.prepare_table([bytes(100_000)])
    producer.core.accumulator.memory_waiters[object()] = table

    assert not producer.core.accumulator.reserve(batch, batch.records.room + 1)


@pytest.mark.parametrize("end", ["timeout", "cancellation"])
def test_caller_that_stops_waiting_lets_the_next_one_continue(end: str) -> None:
    _, producer = with_full_buffer()
    _, large = start_waiting(producer, 100_000, timeout=1)
    _, small = start_waiting(producer, 10)
    assert not small.done

    if end == "timeout":
        producer.advance(1.01)
        assert isinstance(large.error, BufferFull)
    else:
        producer.process(large.cancel)

    assert small.done and small.error is None


def test_caller_whose_wait_is_interrupted_at_its_start_gets_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, producer = with_full_buffer()
    (batch,) = producer.prepare_table([bytes(100_000)])
    with pytest.raises(WouldBlock) as blocked:
        producer.core.append(batch)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(producer.core.sender, "run", interrupt)
        blocked.value.wait(60).send(None)

    cluster.frozen.clear()
    producer.flush()


def test_memory_of_a_caller_that_never_returns_is_freed() -> None:
    cluster, producer = with_full_buffer()
    _, task = start_waiting(producer, 100_000)
    cluster.frozen.clear()
    producer.advance()
    assert task.done and used_memory(producer) >= 100_000

    producer.advance(MEMORY_GRANT_S + 0.01)

    assert used_memory(producer) == 0


# Sizes


@pytest.mark.parametrize("form", ["records", "small tables", "large tables"])
def test_stalled_partition_counts_with_the_size_of_its_own_rows(form: str) -> None:
    cluster, producer = connected(32, max_request_size=200_000, linger_ms=10)
    hot = cluster.partitions[partition_of(b"hot", 32)]
    hot.elect(None)
    keys = [b"hot", *(b"%d" % number for number in range(5 if form == "records" else 200))]
    large_size = 300_000 if form == "large tables" else 50_000
    values = [bytes(large_size), *[b""] * (len(keys) - 1)]

    for _ in range(20):
        if form == "records":
            for key, value in zip(keys, values, strict=True):
                producer.produce(value, key)
        else:
            producer.produce_table(values, keys)
        if form != "small tables":  # Those are copied together.
            producer.advance(0.1)
    producer.advance(1)
    assert 20 * large_size <= used_memory(producer) < 1.5 * 20 * large_size

    hot.elect(LEADERS[0])
    producer.flush()
    assert max(request_sizes(cluster)) < 1.15 * max(200_000, large_size)


def test_single_records_count_with_their_objects() -> None:
    cluster, producer = connected(buffer_memory=100_000, max_block_ms=10)
    cluster.frozen.update(LEADERS)
    with pytest.raises(BufferFull):
        for _ in range(100):  # The producer creates one batch for each record. A batch takes more than 1 KB.
            producer.produce(b"v")
            producer.advance(0.05)


def test_small_buffer_holds_the_records_of_a_steady_caller() -> None:
    cluster, producer = connected(buffer_memory=1 << 20, max_block_ms=10)
    cluster.frozen.update(LEADERS)
    for _ in range(2000):  # With a batch for each record, the buffer would be full after about 600.
        producer.produce(bytes(100))
        producer.advance(0.001)


def test_requests_keep_the_limit_of_the_cluster() -> None:
    cluster = Cluster(3)
    cluster.max_request_bytes = 100_000
    producer = SimulatedProducer(cluster)

    futures = [producer.produce(bytes(1000)) for _ in range(1000)]
    futures.append(producer.produce_table([b"%1000d" % number for number in range(1000)], VALUE_AS_KEY))
    with pytest.raises(RecordTooLarge):
        producer.produce(bytes(100_000))
    with pytest.raises(RecordTooLarge):
        producer.produce_table([bytes(100_000)])
    futures.append(producer.produce(bytes(99_000)))
    producer.flush()

    assert not any(future.exception(0) for future in futures)
    assert max(request_sizes(cluster)) <= 100_000


def test_table_is_divided_for_a_lowered_limit_which_the_producer_then_keeps() -> None:
    def check_size(values: list[bytes]) -> None:
        if sum(map(len, values)) > cluster.max_request_bytes:
            raise RecordTooLarge("The batch is too large.")

    cluster, producer = connected()
    cluster.max_request_bytes = 100_000
    cluster.before_append = check_size
    values = [b"%1000d" % number for number in range(150)]

    for _ in range(2):
        cluster.requests.clear()
        future = producer.produce_table(values)
        producer.advance(1)
        assert future.exception(0) is None

    assert cluster.partitions[0].values == [b"first", *values, *values]
    assert max(request_sizes(cluster)) < 100_000


@pytest.mark.parametrize(("size", "advice"), [(99_000, "max.message.bytes=100000"), (99_950, "socket.request.max")])
def test_advice_for_a_record_near_the_limit_of_the_cluster_can_be_followed(size: int, advice: str) -> None:
    cluster = Cluster()
    cluster.max_request_bytes = 100_000
    cluster.topic_config = {"max.message.bytes": "50000" if size == 99_000 else "100000"}
    with pytest.raises(RecordTooLarge) as rejected:
        SimulatedProducer(cluster).produce(bytes(size))
    assert advice in str(rejected.value).partition(" run ")[2]


def test_batch_that_exceeds_a_lowered_limit_is_not_retried() -> None:
    cluster, producer = connected()
    cluster.max_request_bytes = 100_000

    too_large = producer.produce(bytes(500_000))
    producer.advance(1)
    later = producer.produce()
    producer.advance(1)

    assert isinstance(too_large.exception(0).__cause__, RecordTooLarge)
    assert later.exception(0) is None
    assert len([size for size in request_sizes(cluster) if size > 100_000]) == 1


@pytest.mark.parametrize("form", ["record", "table"])
@pytest.mark.parametrize("limit", ["max.message.bytes", "socket.request.max.bytes"])
def test_raised_limit_applies_at_once(limit: str, form: str) -> None:
    cluster = Cluster()

    def set_limit(size: int) -> None:
        if limit == "max.message.bytes":
            cluster.topic_config = {limit: str(size)}
        else:
            cluster.max_request_bytes = size

    set_limit(100_000)
    producer = SimulatedProducer(cluster)
    write = producer.produce if form == "record" else lambda value: producer.produce_table([value])
    with pytest.raises(RecordTooLarge) as rejected:
        write(bytes(200_000))
    names = ("max.message.bytes", "socket.request.max.bytes", "buffer.memory")
    assert [name for name in names if name in str(rejected.value)] == [limit]

    producer.advance(5)
    set_limit(300_000)
    future = write(bytes(200_000))
    producer.flush()

    assert future.exception(0) is None


def test_raised_limit_applies_to_the_result_of_a_serializer() -> None:
    cluster, producer = connected(value_serializer=pickle.dumps)
    cluster.topic_config = {"max.message.bytes": "3000000"}

    future = producer.produce({"steps": [np.zeros(2_000_000, np.uint8)]})
    producer.flush()

    assert future.exception(0) is None


@pytest.mark.parametrize("role", ["key", "value"])
def test_serializer_that_has_consumed_a_large_object_does_not_run_again(role: str) -> None:
    producer = SimulatedProducer(Cluster(), **{f"{role}_serializer": lambda upload: upload.file.read()})
    upload = SimpleNamespace(file=io.BytesIO(bytes(2_000_000)))

    with pytest.raises(RecordTooLarge):
        producer.produce(**{role: upload})
    upload.file.seek(0)
    with pytest.raises(RecordTooLarge):
        rows = [{"value": None, role: upload}]
        producer._call(partial(producer.core.prepare_table, producer.core.topics[TOPIC], rows, None, None))


# A topic that was created again


@pytest.mark.parametrize("compression", ["none", "zstd"])
@pytest.mark.parametrize("count", [6, 3000])
def test_slices_are_joined_in_their_order_for_a_new_topic(count: int, compression: str) -> None:
    cluster, producer = connected(3, linger_ms=10, compression_type=compression, batch_size=20_000)
    cluster.create_topic(2)
    cluster.now += 0.01
    values = [b"%50d" % number for number in range(2 * count)]

    for value in values[:count]:
        producer.produce(value, value, partition=1 if value == values[0] else None)
    producer.produce_table(values[count:], VALUE_AS_KEY)
    producer.flush()

    for number, partition in enumerate(cluster.partitions):
        expected = [value for value in values[1:] if partition_of(value, 2) == number]
        assert partition.values == values[:number] + expected
