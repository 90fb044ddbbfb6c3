"""The accumulator, the sender and idempotence on a simulated cluster, under random faults and in single scenarios."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
from collections import Counter
from typing import Any

import pyarrow as pa
import pytest

from rayqueue.client.producer import policy
from rayqueue.client.producer.core import MEMORY_GRANT_S
from rayqueue.client.producer.futures import AsyncBatchFuture
from rayqueue.client.producer.idempotence import MAX_EPOCH, FixedIdentity, ProducerBatch, SequenceState
from rayqueue.common.format.codec import partition_of
from rayqueue.common.format.ipc import split_message
from rayqueue.errors import (
    BufferFull,
    ClientClosed,
    DeliveryTimeout,
    InvalidRecord,
    InvalidTimestamp,
    NotEnoughReplicas,
    NotEnoughReplicasAfterAppend,
    ProducerFenced,
    RecordTooLarge,
    RequestTimeout,
    SchemaMismatch,
    UnknownSchemaVersion,
    UnknownTopicOrPartition,
)
from rayqueue.producer import BaseProducer
from tests.client.simulation.producer import (
    LEADERS,
    TOPIC,
    VALUE_AS_KEY,
    Cluster,
    SimulatedProducer,
    Transport,
    connected,
    interrupt,
    record_counts,
    signal_at,
)
from tests.client.simulation.producer_history import History, add_random_errors, heal, raising
from tests.support.seeds import seeded_random


def run_random_schedule(seed: int) -> Counter[str]:
    random = seeded_random(seed)
    cluster = Cluster(random.choice([3, 3, 16]))
    cluster.first_epoch = random.choice([0, MAX_EPOCH - 1])
    producer = SimulatedProducer(
        cluster,
        seed,
        max_in_flight=random.choice([1, 2, 5]),
        linger_ms=random.choice([0, 0, 5]),
        batch_size=random.choice([70, 10_000]),
        compression_type=random.choice(["none", "none", "none", "lz4"]),
        retry_backoff_ms=2,
        request_timeout_ms=80,
        delivery_timeout_ms=random.choice([150, 1000]),
        buffer_memory=random.choice([20_000, 1 << 20, 1 << 20]),
    )
    # On the slow link, a request with a few batches takes longer than `request.timeout.ms`.
    cluster.link_bytes_per_s = random.choice([math.inf, math.inf, 20_000])
    history = History(producer)
    add_random_errors(cluster, random)
    unavailable, too_large = cluster.before_append, raising(RecordTooLarge, lambda values: int(values[0]) % 23 == 22)
    cluster.before_append = lambda values: (too_large(values), unavailable(values))[1]
    for _ in range(400):
        action, key = random.random(), random.choice([None, None, b"a", b"b"])
        if action < 0.03:
            with contextlib.suppress(KeyboardInterrupt), signal_at(random.randint(1, 90), interrupt):
                history.produce(key)
        elif action < 0.2:
            history.produce(key, random.choice([None, None, 0]))
        elif action < 0.23:
            history.produce_table(random.randint(1, 4), key)
        elif action < 0.25:
            for _ in range(random.randint(1, 4)):
                with contextlib.suppress(KeyboardInterrupt), signal_at(random.randint(1, 4000), interrupt):
                    history.produce_table(random.randint(2, 30), VALUE_AS_KEY)
        else:
            producer.random_event(random)
    heal(cluster)
    cluster.before_append = too_large
    producer.advance(MEMORY_GRANT_S)  # An interrupted caller may not have used the memory that it has waited for.
    producer.flush()
    heal(cluster)
    producer.advance(5)
    cluster.link_bytes_per_s = 1e9  # The slow link can take longer than `delivery.timeout.ms`.
    for number in range(3):
        history.produce(partition=number)
    producer.flush()
    assert all(history.futures[history.count - number].exception(0) is None for number in (1, 2, 3))
    return history.check()


@pytest.mark.slow
def test_random_faults_never_lose_duplicate_or_reorder_records(soak: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "MIN_ROUND_BYTES", 0)  # The schedules have only tiny records.
    monkeypatch.setattr(policy, "BURST_BYTES_PER_S", 1)
    outcomes: Counter[str] = Counter()
    for seed in range(60 * soak):
        try:
            outcomes += run_random_schedule(seed)
        except Exception as error:
            raise AssertionError(f"Seed {seed} failed.") from error
    assert min(outcomes[name] for name in ("NoneType", "DeliveryTimeout", "RecordTooLarge")) > 50


def run_competing_writers(seed: int) -> int:
    """Two writers send the same rows under one identity, and restart after errors. Returns the number of attempts."""
    random, cluster, producer_id, rows = seeded_random(seed), Cluster(2), 1 << 61, 40
    attempts: list[SimulatedProducer] = []

    def start() -> tuple[SimulatedProducer, list[Any]]:
        written = {number: p.producers.position(producer_id)[0] for number, p in enumerate(cluster.partitions)}
        settings = {"max_in_flight": random.choice([1, 5]), "request_timeout_ms": 80, "delivery_timeout_ms": 400}
        writer = SimulatedProducer(cluster, seed, FixedIdentity(producer_id, written), **settings)
        attempts.append(writer)
        futures = []
        for number, position in written.items():
            while position < rows:
                end = min(rows, position + random.randint(1, 9))
                futures.append(writer.produce_table([b"%d" % row for row in range(position, end)], partition=number))
                position = end
                if random.random() < 0.5:
                    writer.random_event(random)
                if writer.core.sender.error is not None:
                    return writer, futures
        return writer, futures

    add_random_errors(cluster, random)
    writers = [start(), start()]
    for _ in range(200):
        random.choice(attempts).random_event(random)
        writers = [start() if writer.core.sender.error else (writer, futures) for writer, futures in writers]
    for writer, futures in writers:
        while True:
            heal(cluster)
            writer.flush()
            if writer.core.sender.error is None:
                break
            writer, futures = start()
        assert all(future.exception(0) is None for future in futures)
    for partition in cluster.partitions:
        assert partition.values == [b"%d" % row for row in range(rows)]
    return len(attempts)


@pytest.mark.slow
def test_writers_with_one_identity_write_each_row_once(soak: int) -> None:
    assert sum(run_competing_writers(seed) for seed in range(20 * soak)) > 40 * soak


@pytest.mark.slow
@pytest.mark.parametrize("action", ["interrupt", "produce"])
@pytest.mark.parametrize("linger_ms", [0, 10])
@pytest.mark.parametrize("partitions", [pytest.param(1, marks=pytest.mark.soak), 2])
def test_signal_at_any_point_of_produce(action: str, linger_ms: int, partitions: int) -> None:
    signalled, moment = True, 0
    while signalled:
        moment, signalled = moment + 1, False
        producer = SimulatedProducer(Cluster(partitions), linger_ms=linger_ms, batch_size=70)
        history = History(producer)
        history.produce_table(1, b"key")
        producer.flush()

        def handler(producer: SimulatedProducer = producer) -> None:
            nonlocal signalled
            signalled = True
            if action == "interrupt":
                raise KeyboardInterrupt
            producer.produce(b"-1", b"key")

        with signal_at(moment, handler):
            for _ in range(4):
                with contextlib.suppress(KeyboardInterrupt):
                    history.produce(b"key")
        history.produce(b"key")
        producer.advance(1)  # No flush is needed to wake the sender.
        assert set(history.check()) == {"NoneType"}
        log = producer.cluster.partitions[partition_of(b"key", partitions)].values
        assert (b"-1" in log) == (signalled and action == "produce")
        producer.flush()
    assert moment > 50


@pytest.mark.parametrize("action", ["produce", "flush"])
def test_another_thread_can_run_at_any_point_of_an_append(action: str) -> None:
    for moment in range(1, 10):
        producer = SimulatedProducer(Cluster(), linger_ms=1000)
        history = History(producer)
        history.produce()
        other: list[Any] = []
        calls = {"produce": lambda p=producer, o=other: o.append(p.produce(b"-1")), "flush": producer.flush}
        with signal_at(moment, calls[action]):
            history.produce()
        producer.flush()
        assert history.check() == {"NoneType": 2}
        assert all(producer.cluster.partitions[0].values[future.result(0).offset] == b"-1" for future in other)


def test_late_requests_of_a_closed_connection_do_not_duplicate_the_batch_after_an_expired_one() -> None:
    cluster = Cluster()
    producer = SimulatedProducer(cluster, request_timeout_ms=600, delivery_timeout_ms=1000)
    history = History(producer)
    history.produce()
    producer.flush()
    old_transport = producer.transports[-1]
    cluster.frozen.add(LEADERS[0])
    history.produce()
    producer.advance(0.5)
    history.produce()
    producer.process()
    late_requests = list(old_transport.requests)
    old_transport.requests.clear()
    producer.advance(0.55)  # The first request times out, and then its record expires.

    for _ in ("handshake", "second record"):
        producer.process(producer.transports[-1].serve)
    old_transport.requests.extend(late_requests)
    for _ in late_requests:
        producer.process(old_transport.serve)
    cluster.frozen.clear()
    producer.flush()

    assert cluster.partitions[0].values == [b"0", b"1", b"2"]
    history.check()


@pytest.mark.parametrize(("pause_s", "requests"), [(0.0005, range(1, 10)), (0.006, range(100, 101))])
def test_only_a_tight_loop_is_batched_if_sending_is_slow(
    pause_s: float, requests: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_slowly(transport: Transport, pieces: list[Any]) -> None:
        transport.cluster.now += 0.005
        write(transport, pieces)

    cluster, producer = connected()
    write = Transport.write
    monkeypatch.setattr(Transport, "write", write_slowly)
    for _ in range(100):
        cluster.now += pause_s
        producer.produce()
        producer.advance()
    producer.advance(policy.MAX_GATHER_S)
    assert not producer.core.accumulator.incomplete and len(cluster.requests) in requests

    started = cluster.now
    for _ in range(20):  # This caller waits for each record, so at most one of them is delayed.
        producer.advance(1, until=producer.produce().done)
    assert cluster.now - started < 20 * 0.005 + policy.MAX_GATHER_S


def test_objects_of_small_tables_count_in_the_buffer() -> None:
    cluster, producer = connected(16, buffer_memory=1 << 20, max_block_ms=100)
    cluster.frozen.update(LEADERS)
    with pytest.raises(BufferFull):
        for _ in range(4000):  # The values of these tables would fill less than half of the buffer.
            producer.produce_table([b"a", b"b"], VALUE_AS_KEY)
    cluster.frozen.clear()
    producer.flush()


def test_stalled_leader_does_not_keep_the_overhead_of_other_partitions() -> None:
    def used_memory(frozen: Any) -> float:
        cluster, producer = connected(48)
        cluster.frozen.update(frozen)
        producer.produce_table([b"%d" % number for number in range(300)], VALUE_AS_KEY)
        producer.advance()
        metrics = producer.core.sender.metrics()
        return metrics["buffer-total-bytes"] - metrics["buffer-available-bytes"]

    assert 0 < used_memory(LEADERS[:1]) < 0.7 * used_memory(LEADERS)


# Many partitions

MANY_PARTITIONS = 32


def after_one_unacknowledged_table(**settings: Any) -> tuple[Cluster, History]:
    """Returns a connected producer that has just sent a table to all partitions. The cluster's requests are cleared."""
    cluster = Cluster(MANY_PARTITIONS)
    history = History(SimulatedProducer(cluster, **settings))
    history.produce_table(500, VALUE_AS_KEY)
    history.producer.flush()
    cluster.requests.clear()
    history.produce_table(3000, VALUE_AS_KEY)
    history.producer.process()
    assert sent_batches(cluster) == MANY_PARTITIONS, "Without a backlog, a table must be sent immediately."
    cluster.requests.clear()
    return cluster, history


def sent_batches(cluster: Cluster) -> int:
    return sum(len(request.batches) for request, _ in cluster.requests)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_backlog_of_tables_becomes_one_batch_for_each_partition(compression: str) -> None:
    cluster, history = after_one_unacknowledged_table(compression_type=compression)

    for rows in (500, 1, 40, 500, 2, 500):
        history.produce_table(rows, VALUE_AS_KEY)
        history.producer.process()
    history.producer.advance(policy.MAX_GATHER_S)

    assert sent_batches(cluster) == MANY_PARTITIONS
    history.check()
    for number, partition in enumerate(cluster.partitions):
        assert {partition_of(value, MANY_PARTITIONS) for value in partition.values} == {number}


LARGE_VALUES = [b"%100d" % number for number in range(320)]  # With their keys, they have about 70 KB.


def supply_tables(producer: SimulatedProducer, count: int, interval_s: float) -> list[Any]:
    futures = []
    for _ in range(count):
        futures.append(producer.produce_table(LARGE_VALUES, VALUE_AS_KEY))
        producer.advance(interval_s)
    return futures


def test_burst_fills_the_batches_although_each_acknowledgement_is_immediate() -> None:
    cluster, history = after_one_unacknowledged_table()
    futures = supply_tables(history.producer, 40, 0.002)
    history.producer.advance(policy.MAX_GATHER_S)
    assert all(future.done() for future in futures)
    assert sent_batches(cluster) == MANY_PARTITIONS


def test_time_of_sending_does_not_count_as_waiting_for_the_round(monkeypatch: pytest.MonkeyPatch) -> None:
    def write_slowly(transport: Transport, pieces: list[Any]) -> None:
        transport.cluster.now += 0.1
        write(transport, pieces)

    write = Transport.write
    monkeypatch.setattr(Transport, "write", write_slowly)
    cluster, history = after_one_unacknowledged_table()
    supply_tables(history.producer, 5, 0.002)
    assert not cluster.requests


@pytest.mark.parametrize(
    ("settings", "tables"),
    [({}, 51), ({"delivery_timeout_ms": 100}, 6), ({"batch_size": 7000}, 5), ({"buffer_memory": 600_000}, 5)],
)
def test_burst_is_limited_by_time_and_size(settings: dict[str, Any], tables: int) -> None:
    _, history = after_one_unacknowledged_table(**settings)
    first, *_ = supply_tables(history.producer, tables - 2, 0.005)
    assert not first.done()
    supply_tables(history.producer, 2, 0.005)
    assert first.exception(0) is None


def test_slow_caller_is_not_delayed_after_a_burst() -> None:
    _, history = after_one_unacknowledged_table()
    supply_tables(history.producer, 10, 0.001)
    supply_tables(history.producer, 1, 0.03)
    for _ in range(3):
        assert supply_tables(history.producer, 1, 0)[0].done()


@pytest.mark.parametrize("linger_ms", [0, 60_000])
@pytest.mark.parametrize("wait", ["result", "await", "flush"])
def test_tables_stop_waiting_when_their_caller_waits(
    wait: str, linger_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, producer = connected(MANY_PARTITIONS, linger_ms=linger_ms)
    producer.produce_table(LARGE_VALUES, VALUE_AS_KEY)
    producer.process()
    *_, future = supply_tables(producer, 3, 0)
    assert not future.done()

    async def start_to_await() -> None:
        next(AsyncBatchFuture(TOPIC, future._tables).__await__())

    if wait == "result":
        monkeypatch.setattr("rayqueue.client.producer.futures.monotonic_s", iter([0, 0, 1]).__next__)
        with pytest.raises(RequestTimeout):
            future.result(0.001)
    elif wait == "await":
        asyncio.run(start_to_await())
    else:
        producer.scheduler.start(producer.core.flush(None))
    producer.advance()
    assert future.done()


def test_slow_link_stays_busy_with_full_batches() -> None:
    cluster, history = after_one_unacknowledged_table(batch_size=7000, buffer_memory=2_000_000)
    cluster.frozen.update(LEADERS)
    supply_tables(history.producer, 12, 0.001)
    assert sent_batches(cluster) == 2 * MANY_PARTITIONS, "Full batches must not wait for an acknowledgement."
    history.producer.advance(0.5)
    assert sent_batches(cluster) == 2 * MANY_PARTITIONS, "The last two tables must wait for further ones."
    history.producer.advance(policy.MAX_ROUND_WAIT_S)
    assert sent_batches(cluster) == 3 * MANY_PARTITIONS


def test_light_load_is_not_a_round() -> None:
    cluster, history = after_one_unacknowledged_table()
    history.producer.flush()
    cluster.frozen.update(LEADERS)

    for _ in range(2):
        cluster.requests.clear()
        history.produce_table(30, VALUE_AS_KEY)
        assert cluster.requests
        history.producer.advance(1.1 * policy.MAX_GATHER_S)  # The sender is no longer busy, but a round would go on.


@pytest.mark.parametrize("event", ["time", "flush", "full batches"])
def test_frozen_leader_does_not_stop_the_other_partitions(event: str) -> None:
    cluster, history = after_one_unacknowledged_table(batch_size=1400)
    producer = history.producer
    cluster.frozen.add(LEADERS[1])
    future = producer.produce(b"-1", partition=0)

    if event == "flush":
        producer.scheduler.start(producer.core.flush(None))
    elif event == "full batches":
        history.produce_table(3000, VALUE_AS_KEY)
    producer.advance(0.05 if event == "time" else 0)

    assert future.result(0).partition == 0


def test_stalled_partition_does_not_keep_the_memory_of_whole_tables() -> None:
    cluster = Cluster(MANY_PARTITIONS)
    cluster.partitions[0].elect(None)
    producer = SimulatedProducer(cluster)
    values = [b"%1000d" % number for number in range(500)]
    gc.collect()
    before = pa.total_allocated_bytes()

    for _ in range(10):
        producer.produce_table(values, VALUE_AS_KEY)
    producer.advance(1)
    cluster.requests.clear()

    assert pa.total_allocated_bytes() - before < 2_000_000  # The tables had 10 MB.


def partitioned(producer: SimulatedProducer, table: pa.RecordBatch) -> pa.RecordBatch:
    """Returns the rows that the producer keeps for a table."""
    topic = producer.core.topics[TOPIC]
    (part,) = producer.core.prepare_table(topic, table, None, None)
    batch = producer.batch_of(part)
    return topic.read(part.source if part.is_small else batch.slices[0].table, part.layout)


@pytest.mark.parametrize("rows", [2, 300, 1500])
@pytest.mark.parametrize("is_decoded", [False, True], ids=["slice", "batch of a stream"])
def test_part_of_a_large_table_does_not_keep_the_rest(rows: int, is_decoded: bool) -> None:
    _, producer = connected()
    gc.collect()
    before = pa.total_allocated_bytes()
    part = pa.record_batch({"value": [b"x" * 1000] * 5000}).slice(0, rows)
    if is_decoded:
        with pa.BufferOutputStream() as stream:
            stream.write(part.serialize())
            stream.write(bytes(5_000_000))
            part = pa.ipc.read_record_batch(stream.getvalue(), part.schema)
        del stream

    kept = partitioned(producer, part)
    del part

    assert kept.num_rows == rows
    assert pa.total_allocated_bytes() - before < 1_000_000 + 1000 * rows


def test_waiting_tables_are_partitioned_again_for_a_topic_that_was_created_again() -> None:
    cluster, history = after_one_unacknowledged_table()
    history.producer.flush()
    history = History(history.producer)
    cluster.create_topic(9)
    cluster.now += 0.01

    for _ in range(4):
        history.produce_table(100, VALUE_AS_KEY)
    history.producer.flush()

    history.check()
    assert sum(len(partition.values) for partition in cluster.partitions) == 400


# Settings


def test_caller_sends_a_single_record_itself() -> None:
    cluster, producer = connected()
    producer.produce()
    assert record_counts(cluster) == [1]


def test_records_behind_requests_in_flight_are_sent_together() -> None:
    cluster, producer = connected()
    futures = [producer.produce() for _ in range(100)]
    producer.advance()
    assert all(future.done() for future in futures)
    assert max(record_counts(cluster)) > 90


def test_waiting_tables_are_joined() -> None:
    cluster, producer = connected(max_in_flight=1)
    futures = [producer.produce_table([b"v"] * 10) for _ in range(5)]
    producer.flush()
    assert record_counts(cluster) == [10, 40]
    assert [future.result(0) for future in futures] == [[(0, offset, 10)] for offset in range(1, 51, 10)]


def test_linger_ms() -> None:
    cluster, producer = connected(linger_ms=500)
    for _ in range(20):
        producer.produce()
    producer.advance(0.49)
    assert record_counts(cluster) == []
    producer.advance(0.02)
    assert record_counts(cluster) == [20]


def test_full_batch_does_not_linger() -> None:
    cluster, producer = connected(linger_ms=60_000, batch_size=1000)
    for _ in range(25):
        producer.produce(b"x" * 68)
    producer.advance(1)
    assert record_counts(cluster) == [10, 10]


def test_single_tables_wait_only_for_linger_ms() -> None:
    _, producer = connected(MANY_PARTITIONS, linger_ms=5)
    for _ in range(3):
        assert supply_tables(producer, 1, 0.006)[0].done()


def test_tables_linger() -> None:
    cluster, producer = connected(linger_ms=500)
    for _ in range(7):
        producer.produce_table([b"v"] * 10)
        producer.advance(0.07)
    assert record_counts(cluster) == []
    producer.advance(0.02)
    assert record_counts(cluster) == [70]


def test_tables_linger_until_their_batch_is_full() -> None:
    cluster, producer = connected(4, linger_ms=60_000, batch_size=10_000)
    for partition in (0, 1, 2, 0, 3):
        producer.produce_table([b"x" * 9000], partition=partition)
        producer.advance(1)
    assert sorted(record_counts(cluster)) == [1, 1, 2]


def test_records_and_tables_fill_one_batch() -> None:
    cluster, producer = connected(linger_ms=60_000, batch_size=10_000)
    producer.produce_table([b"v"])
    for _ in range(15):
        producer.produce(b"x" * 968)
    producer.advance(1)
    assert record_counts(cluster) == [10]


def test_table_does_not_linger_while_a_caller_waits_for_memory() -> None:
    _, producer = connected(linger_ms=60_000, buffer_memory=2000, max_block_ms=10)
    first = producer.produce_table([b"x" * 600])
    producer.produce_table([b"x" * 1600])
    assert first.done()


def test_max_request_size() -> None:
    cluster, producer = connected(12, linger_ms=60_000, max_request_size=4000)
    for _ in range(12):
        producer.produce(b"x" * 900)
    producer.produce_table([b"x" * 100] * 200)
    producer.flush()
    assert max(len(messages) for _, messages in cluster.requests) > 1
    assert all(sum(map(len, messages)) <= (4000 if len(messages) > 1 else 5000) for _, messages in cluster.requests)


@pytest.mark.parametrize("record_count", [8, 300], ids=["small batch", "large batch"])
def test_max_request_size_limits_a_larger_batch_size(record_count: int) -> None:
    cluster, producer = connected(linger_ms=60_000, batch_size=1 << 20, max_request_size=4000)
    for _ in range(record_count):
        producer.produce(b"x" * 900)
    producer.flush()
    assert sum(record_counts(cluster)) == record_count
    assert max(record_counts(cluster)) == 4


@pytest.mark.parametrize("limit", [1, 3])
def test_max_in_flight(limit: int) -> None:
    cluster, producer = connected(max_in_flight=limit, batch_size=200)
    cluster.frozen.add("a")
    for _ in range(20):
        producer.produce(b"x" * 200)
    producer.advance(1)
    assert len(cluster.requests) == limit


@pytest.mark.parametrize(("acks", "offset", "idempotent"), [(-1, 1, True), (1, 1, False), (0, -1, False)])
def test_acks(acks: int, offset: int, idempotent: bool) -> None:
    cluster, producer = connected(acks=acks)
    future = producer.produce()
    producer.advance()
    ((request, _),) = cluster.requests
    assert (request.acks, future.result(0).offset) == (acks, offset)
    assert (request.batches[0].producer_id >= 0, request.batches[0].base_sequence >= 0) == (idempotent, idempotent)


def test_record_with_acks_0_is_incomplete_until_the_socket_accepts_it() -> None:
    _, producer = connected(acks=0)
    producer.transports[1].unsent_bytes = 1
    future = producer.produce()
    producer.advance(0.1)
    assert not future.done()
    producer.transports[1].unsent_bytes = 0
    producer.advance(0.1)
    assert future.done()


@pytest.mark.parametrize("retries", [0, 3])
def test_retries(retries: int) -> None:
    cluster, producer = connected(retries=retries)
    cluster.before_append = raising(NotEnoughReplicas)
    future = producer.produce()
    producer.flush()
    assert isinstance(future.exception(0), NotEnoughReplicas)
    assert len(cluster.requests) == retries + 1


@pytest.mark.parametrize("fault", ["dead", "frozen", "leaderless"])
def test_delivery_timeout_ms(fault: str) -> None:
    cluster, producer = connected(delivery_timeout_ms=3000, request_timeout_ms=1000)
    cluster.partitions[0].elect(None) if fault == "leaderless" else getattr(cluster, fault).add("a")
    futures = [producer.produce(), producer.produce_table([b"v"])]
    producer.advance(2.9)
    assert not any(future.done() for future in futures)
    producer.advance(0.2)
    assert all(isinstance(future.exception(0), DeliveryTimeout) for future in futures)
    producer.flush()


def test_buffer_memory_and_max_block_ms() -> None:
    cluster, producer = connected(buffer_memory=200_000, max_block_ms=500, linger_ms=60_000)
    cluster.frozen.add("a")
    for _ in range(19):
        producer.produce(b"x" * 10_000)
    started = cluster.now
    with pytest.raises(BufferFull):
        producer.produce(b"x" * 10_000)
    assert cluster.now - started == pytest.approx(0.5)
    with pytest.raises(RecordTooLarge):
        producer.produce(b"x" * 200_000)
    cluster.frozen.clear()
    table = producer.produce_table([b"x" * 10_000] * 100)
    producer.flush()
    assert table.result(0) == [(0, 20, 100)]


@pytest.mark.parametrize(("topic_codec", "expected"), [("producer", "lz4"), ("zstd", "zstd")])
def test_compression_type(topic_codec: str, expected: str) -> None:
    cluster = Cluster()
    cluster.topic_config = {"compression.type": topic_codec}
    producer = SimulatedProducer(cluster, compression_type="lz4")
    producer.produce(b"x" * 2000)
    producer.produce_table([b"x" * 1000] * 500)
    producer.flush()
    assert {split_message(pa.py_buffer(messages[0])).codec for _, messages in cluster.requests} == {expected}


def test_new_partitions_are_used_after_metadata_max_age_ms() -> None:
    cluster, producer = connected(metadata_max_age_ms=5000)
    cluster.partitions += Cluster(2).partitions
    producer.advance(5)
    futures = [producer.produce() for _ in range(3)]
    producer.flush()
    assert {future.result(0).partition for future in futures} == {0, 1, 2}


# Faults


@pytest.mark.parametrize("max_in_flight", [1, 5])
@pytest.mark.parametrize("bad", [0, 37, 63])
def test_rejected_table_fails_none_of_the_tables_that_were_joined_with_it(bad: int, max_in_flight: int) -> None:
    cluster, producer = connected(linger_ms=500, max_in_flight=max_in_flight, max_request_size=8000)
    values = [b"%d" % number for number in range(400)]
    cluster.before_append = raising(InvalidRecord, lambda batch: values[bad] in batch)

    futures = [producer.produce_table([value]) for value in values]
    producer.flush()

    assert bad < record_counts(cluster)[0] < len(values)
    assert [number for number, future in enumerate(futures) if future.exception(0)] == [bad]
    assert cluster.partitions[0].values == [b"first", *values[:bad], *values[bad + 1 :]]


@pytest.mark.parametrize("settings", [{}, {"acks": 1, "max_in_flight": 1}], ids=["idempotent", "one in flight"])
def test_rejected_records_of_pipelined_batches_fail_alone_and_keep_the_order(settings: dict[str, Any]) -> None:
    cluster, producer = connected(linger_ms=500, batch_size=2000, **settings)
    values = [b"%d" % number for number in range(400)]
    bad = {values[number] for number in (0, 37, 38, 120, 399)}
    cluster.before_append = raising(InvalidRecord, lambda batch: not bad.isdisjoint(batch))

    futures = {value: producer.produce(value) for value in values}
    producer.flush()

    assert {value for value, future in futures.items() if future.exception(0)} == bad
    assert cluster.partitions[0].values == [b"first", *(value for value in values if value not in bad)]


@pytest.mark.parametrize("cause", ["equal timestamps", "old timestamps", "no keys"])
def test_batch_of_only_bad_records_is_not_split_down_to_each_record(cause: str) -> None:
    cluster, producer = connected(linger_ms=500)
    timestamps = [2**40] * 100 if cause == "equal timestamps" else range(2**40, 2**40 + 100)
    futures = [BaseProducer.produce(producer, TOPIC, b"v", timestamp=timestamp) for timestamp in timestamps]
    cluster.before_append = raising(InvalidRecord if cause == "no keys" else InvalidTimestamp)
    if cause != "equal timestamps":
        cluster.topic_config = {"cleanup.policy": "compact", "message.timestamp.before.max.ms": "1000"}
        producer.run(producer.core.refresh_topic(TOPIC))
    producer.flush()

    assert record_counts(cluster) == [100]
    assert all(isinstance(future.exception(0), InvalidRecord) for future in futures)


def test_batch_without_sequence_numbers_fails_instead_of_following_a_later_one_after_a_schema_change() -> None:
    cluster, producer = connected(acks=1, batch_size=1)
    cluster.before_append = raising(UnknownSchemaVersion, lambda _: len(cluster.partitions[0].values) == 1)
    futures = [producer.produce(b"rejected"), producer.produce(b"accepted")]
    producer.process()
    (transport,) = (transport for transport in producer.transports if len(transport.requests) == 2)
    producer.process(transport.serve)
    cluster.frozen.add(transport.host)
    producer.advance(1)  # The backoff of the rejected batch ends before the next response arrives.
    cluster.frozen.clear()
    heal(cluster)
    producer.flush()

    assert isinstance(futures[0].exception(0), SchemaMismatch)
    assert cluster.partitions[0].values == [b"first", b"accepted"]


def test_rejected_retry_of_a_batch_that_may_be_in_the_log_is_not_split() -> None:
    cluster, producer = connected(linger_ms=500)
    (partition,) = cluster.partitions
    cluster.after_append = raising(NotEnoughReplicasAfterAppend, lambda batch: len(batch) == 2)
    cluster.before_append = raising(InvalidRecord, lambda batch: b"b" in batch and b"b" in partition.values)

    futures = [producer.produce_table([value]) for value in (b"a", b"b")]
    producer.flush()

    assert partition.values == [b"first", b"a", b"b"]
    assert all(isinstance(future.exception(0), DeliveryTimeout) for future in futures)


def test_parts_of_a_split_batch_stay_within_the_batches_that_the_leader_remembers() -> None:
    def new_batch() -> ProducerBatch:
        return ProducerBatch([], 1, b"", 0, 0, 0)

    state = SequenceState(idempotent=True, window=5)
    state.set_producer_id(1, 0)
    state.split(state.next_batch(new_batch), [new_batch() for _ in range(10)])
    state.acknowledge(state.next_batch(new_batch))

    for _ in range(5):
        state.next_batch(new_batch).request = object()
    state.acknowledge(state.batches[1])

    assert state.next_batch(new_batch) is None


def test_frozen_leader_does_not_delay_other_partitions() -> None:
    cluster, producer = connected(2)
    cluster.frozen.add("a")
    for _ in range(50):
        stalled = producer.produce(partition=0)
        producer.advance(0.03)
        healthy = producer.produce(partition=1)
        producer.advance()
        assert healthy.done()
        assert not stalled.done()


def test_frozen_leader_is_left_long_before_the_request_timeout() -> None:
    cluster, producer = connected(request_timeout_ms=60_000)
    cluster.frozen.add("a")
    future = producer.produce()
    cluster.partitions[0].elect("b")
    producer.advance(1)
    assert future.result(0).offset == 1


def test_fenced_producer_continues_under_a_new_id() -> None:
    cluster, producer = connected()
    cluster.before_append = raising(ProducerFenced, lambda values: values == [b"fenced"])
    fenced = producer.produce(b"fenced")
    producer.advance()
    later = producer.produce()
    producer.flush()
    assert isinstance(fenced.exception(0), ProducerFenced)
    assert later.result(0).offset == 1
    assert len({request.batches[0].producer_id for request, _ in cluster.requests}) == 2


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [2, 3, 5])
def test_records_produced_after_recreation_go_to_the_new_topic(partitions: int) -> None:
    cluster, producer = connected(3)
    cluster.create_topic(partitions)
    history = History(producer)
    for number in range(20):
        history.produce(b"%d" % number)
        history.produce_table(2)
    producer.flush()
    assert history.check() == {"NoneType": 20}
    assert all(future.exception(0) is None for _, future in history.tables)
    expected = [partition_of(b"%d" % number, partitions) for number in range(20)]
    assert [future.result(0).partition for future in history.futures.values()] == expected


@pytest.mark.parametrize("partitions", [0, 1])
def test_records_that_waited_for_the_old_topic_fail(partitions: int) -> None:
    cluster, producer = connected()
    cluster.dead.add("a")
    futures = [producer.produce(), producer.produce_table([b"v"])]
    producer.advance(1)
    cluster.create_topic(partitions)
    producer.advance(1)
    assert all(isinstance(future.exception(0), UnknownTopicOrPartition) for future in futures)
    producer.flush()


def test_record_for_a_partition_that_the_new_topic_lacks_fails() -> None:
    cluster, producer = connected(3)
    cluster.create_topic(2)
    future = producer.produce(partition=2)
    producer.flush()
    assert isinstance(future.exception(0), UnknownTopicOrPartition)


def test_close_fails_records_in_every_stage() -> None:
    cluster, producer = connected(linger_ms=60_000, max_in_flight=1)
    cluster.frozen.add("a")
    futures = [producer.produce_table([b"v"] * 10), producer.produce_table([b"v"] * 10), producer.produce()]
    assert producer.run(producer.core.close(0)) == 21
    assert all(isinstance(future.exception(0), ClientClosed) for future in futures)
