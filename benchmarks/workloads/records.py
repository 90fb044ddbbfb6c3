"""Throughput of one client process that handles records one by one, with `produce()` and `consume()`."""

from __future__ import annotations

import contextlib
import functools
import itertools
import time
from collections.abc import Callable, Iterator
from typing import Any

import confluent_kafka

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session, Tunings
from benchmarks.systems.base import KAFKA, RAYQUEUE, Clients, Settings, System
from benchmarks.systems.kafka_clients import MAX_MESSAGE_BYTES, KafkaClients
from benchmarks.workloads.base import VALUE_SIZE, Workload, in_both_modes
from rayqueue.cli.perf.payload import checksum_values
from rayqueue.cli.perf.throughput import RECORDS_PER_CALL, Transfer, consume_records, produce_records, value_pool

PRODUCE_RATE = Metric("produce_records", "`produce()` per record, RF 1", "records/s", higher_is_better=True)
HEADERS_RATE = Metric(
    "produce_headers",
    "`produce()` with a key and two headers, RF 1",
    "records/s",
    higher_is_better=True,
    target_ratio=1.3,
)
CALLBACK_RATE = Metric(
    "produce_on_delivery",
    "`produce()` with a key and `on_delivery`, RF 1",
    "records/s",
    higher_is_better=True,
    target_ratio=0.8,
)
CONSUME_RATE = Metric("consume_records", "`consume()` per record", "records/s", higher_is_better=True)

PRODUCED_RECORDS = 1_500_000
CONSUMED_RECORDS = 2_000_000
MAX_ROUND_S = 2.0

_KEYS = [b"customer-%07d" % number for number in range(RECORDS_PER_CALL)]
_HEADERS = [("trace-id", b"4bf92f3577b34da6"), ("content-type", b"application/json")]
_STORED_RECORD_BYTES = VALUE_SIZE + 120  # The key, the headers and the offsets need the rest.
_TIMEOUT_S = 60.0

PRODUCER_TUNINGS: Tunings = {
    RAYQUEUE: [{"linger.ms": 20, "batch.size": 2 << 20}],
    KAFKA: [
        {
            "linger.ms": 50,
            "batch.size": 4 << 20,
            "batch.num.messages": 100_000,
            "queue.buffering.max.messages": 500_000,
        },
    ],
}
# By default, librdkafka fetches 1 MiB per partition and pauses for a second whenever its queue is full. The short
# fetch wait keeps a fetch at the end of the log from delaying the rewind at the start of a round.
_KAFKA_CONSUMER = {"fetch.queue.backoff.ms": 1, "fetch.wait.max.ms": 10}
CONSUMER_TUNINGS: Tunings = {
    RAYQUEUE: [{}],
    KAFKA: [{**_KAFKA_CONSUMER, "fetch.message.max.bytes": 8 << 20}, _KAFKA_CONSUMER],
}


@contextlib.contextmanager
def _producer(clients: Clients, topic: str, settings: Settings) -> Iterator[Callable[..., Transfer]]:
    with clients.writer(topic, settings) as writer:
        writer.send(b"")  # This record opens the connection.
        writer.flush()
        yield functools.partial(produce_records, writer, value_pool(VALUE_SIZE))


def open_producer(clients: Any, topic: str, settings: Settings, stack: contextlib.ExitStack) -> Any:
    """Returns the system's own idempotent producer. Both have the same `produce`, `poll` and `flush`."""
    if not isinstance(clients, KafkaClients):
        return stack.enter_context(rayqueue.Producer({**clients.connection, **settings}))
    guarantees = {"acks": "all", "enable.idempotence": True, "message.max.bytes": MAX_MESSAGE_BYTES}
    producer = confluent_kafka.Producer(clients.config({**guarantees, **settings}))
    producer.list_topics(topic, timeout=_TIMEOUT_S)  # Otherwise the client waits a second before its first lookup.
    return producer


@contextlib.contextmanager
def _keyed_producer(
    clients: Clients, topic: str, settings: Settings, uses_callback: bool
) -> Iterator[Callable[..., Transfer]]:
    """Yields a load whose records have a key, and either a delivery callback or two headers."""
    pool, delivered = value_pool(VALUE_SIZE), 0

    def count_delivery(error: object, _: object) -> None:
        nonlocal delivered
        if error is None:
            delivered += 1

    def send(records: int, max_seconds: float) -> Transfer:
        produce, values = producer.produce, itertools.cycle(pool)
        headers, on_delivery = (None, count_delivery) if uses_callback else (_HEADERS, None)
        sent, delivered_before, started = 0, delivered, time.perf_counter()
        while sent < records and time.perf_counter() - started < max_seconds:
            keys = _KEYS[: records - sent]
            for key, value in zip(keys, values, strict=False):
                while True:
                    try:
                        produce(topic, value, key, headers=headers, on_delivery=on_delivery)
                        break
                    except BufferError:  # confluent-kafka does not wait for space in its queue.
                        producer.poll(0.001)
            producer.poll(0)
            sent += len(keys)
        if producer.flush(_TIMEOUT_S) or (uses_callback and delivered - delivered_before != sent):
            raise AssertionError(f"Not all of the {sent} records were delivered.")
        return Transfer(sent, sent * VALUE_SIZE, time.perf_counter() - started)

    if isinstance(clients, KafkaClients) and not uses_callback:
        settings = {**settings, "delivery.report.only.error": True}  # This is the cheapest mode of the client.
    with contextlib.ExitStack() as stack:
        producer = open_producer(clients, topic, settings, stack)
        send(1, _TIMEOUT_S)  # This record opens the connection.
        yield send


def _write(clients: Clients, topic: str, settings: Settings, records: int) -> int:
    pool = value_pool(VALUE_SIZE)
    with clients.writer(topic, settings) as writer:
        produce_records(writer, pool, records)
    return checksum_values(list(itertools.islice(itertools.cycle(pool), records)))[1]


def _read(clients: Clients, topic: str, settings: Settings, records: int) -> Transfer:
    with clients.reader(topic, settings) as reader:
        return consume_records(reader, records)


def fill(session: Session, system: System, topic: str, records: int) -> int:
    """Writes records one by one for a read workload, and returns the checksum of their values."""
    settings = PRODUCER_TUNINGS[system.name][0]
    checksum = session.worker(system.leader_node(topic)).run(_write, system.clients, topic, settings, records)
    system.check_message_count(topic, records)
    session.prepare_page_cache(0)
    return checksum


def run_produce(session: Session) -> dict[Metric, Figure]:
    records = int(session.scaled(PRODUCED_RECORDS))

    def rate(system: System, settings: Settings, load: Callable[..., Any], *arguments: Any) -> float:
        with system.topic() as topic:
            worker = session.worker(session.node_apart_from(system.leader_node(topic)))
            with worker.prepare(load, system.clients, topic, settings, *arguments) as produce:
                session.prepare_page_cache(records * _STORED_RECORD_BYTES)
                sent: Transfer = produce(records, MAX_ROUND_S)
            system.check_message_count(topic, sent.records + 1)
        return sent.records_per_second

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        return {
            PRODUCE_RATE: rate(system, settings, _producer),
            HEADERS_RATE: rate(system, settings, _keyed_producer, False),
            CALLBACK_RATE: rate(system, settings, _keyed_producer, True),
        }

    return session.compare(session.systems_for_writes(brokers=1), PRODUCER_TUNINGS, measure)


def run_consume(session: Session) -> dict[Metric, Figure]:
    systems = session.systems(brokers=1)
    records = int(session.scaled(CONSUMED_RECORDS))

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        topic = topics[system]
        worker = session.worker(session.node_apart_from(system.leader_node(topic)))
        received = worker.run(_read, system.clients, topic, settings, records)
        if received.checksum != checksums[system]:
            raise AssertionError(f"The values read from {system.name} differ from the values written.")
        return {CONSUME_RATE: received.records_per_second}

    with contextlib.ExitStack() as stack:
        topics = {system: stack.enter_context(system.topic()) for system in systems}
        checksums = {system: fill(session, system, topics[system], records) for system in systems}
        return session.compare(systems, {**CONSUMER_TUNINGS, RAYQUEUE: [{"mapped.reads": False}]}, measure)


PRODUCE = Workload("produce", in_both_modes(PRODUCE_RATE, HEADERS_RATE, CALLBACK_RATE), run_produce)
CONSUME = Workload("consume", [CONSUME_RATE], run_consume)
