"""The traffic of services that use confluent-kafka. Both systems serve the same client.

A record has a key, two headers and about 290 bytes of JSON. The producer uses librdkafka's default batching. The
workloads report the server's CPU time as well as the throughput, because a client that limits the throughput hides an
expensive server.

The workloads with compression send JSON that compresses like the events of a web shop. The others send random values.
"""

from __future__ import annotations

import contextlib
import functools
import json
import random
import time
import uuid
from collections.abc import Callable, Iterator

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from benchmarks.metrics import Figure, Metric
from benchmarks.session import DEFAULT_TUNINGS, Session
from benchmarks.systems.base import RAYQUEUE, SYNCED, CpuMeter, Settings, System, wait_until
from benchmarks.systems.kafka_clients import KafkaClients
from benchmarks.workloads.base import Workload, client_metrics, in_both_modes
from rayqueue.cli.perf.payload import checksum_values
from rayqueue.cli.perf.throughput import READ_TIMEOUT_S, RECORDS_PER_CALL

type Event = tuple[bytes, bytes, list[tuple[str, bytes]]]
"""A record's key, value and headers."""

PARTITIONS = 12
STORED_EVENT_BYTES = 400
SCHEMA = (
    "user:string,page:string,ms:int64,price:float64,at:timestamp[ms, tz=UTC],tags:list<string>,"
    "geo:struct<city:string,lat:float64,lon:float64>"
)

GROUPS = 3
GROUP_RECORDS = 100_000
GROUP_STEADY_RATE = 10_000
GROUP_STEADY_S = 1.5
GROUP_RATE, GROUP_CPU = client_metrics("kafka_groups", "Three consumer groups at the tail")
GROUP_STEADY_CPU = Metric(
    "kafka_groups_steady_cpu",
    "Three consumer groups at the tail, 10,000 records/s: server CPU",
    "µs/record",
)

IDLE_PARTITIONS = 1000
IDLE_WINDOW_S = 2.0
IDLE_CPU = Metric("kafka_idle_cpu", "Idle consumer of 1,000 partitions: server CPU", "% of a core")

_RANDOM_EVENTS = 2000
# No event occurs twice in one batch or one fetch of a partition, where a codec would remove the repetition.
_COMPRESSIBLE_EVENTS = 60_000
_CATEGORIES = ("books", "clothing", "electronics", "garden", "groceries", "music", "sports", "toys")
_CITIES = ("Oslo", "Lisbon", "Nairobi", "Osaka", "Toronto", "Santiago", "Mumbai", "Melbourne")
_DEVICES = ("Android 15; Chrome 141", "iPhone; Safari 26", "Windows 11; Edge 141", "Macintosh; Firefox 144")
_RECORDS_PER_POLL = 20
_TIMEOUT_S = 60.0
# By default, librdkafka pauses for a second whenever its queue is full.
_CONSUMER_SETTINGS = {"fetch.queue.backoff.ms": 5, "queued.min.messages": 1_000_000, "auto.offset.reset": "earliest"}


def _random_events() -> list[Event]:
    generator = random.Random(1)
    events = []
    for _ in range(_RANDOM_EVENTS):
        user = f"user-{generator.randrange(10**6)}"
        value = {
            "user": user,
            "page": f"/p/{generator.randbytes(40).hex()}",
            "ms": generator.randrange(5000),
            "price": generator.random() * 100,
            "at": "2026-12-26T10:00:00.123Z",
            "tags": ["a", "bb"],
            "geo": {"city": "Oslo", "lat": generator.random(), "lon": generator.random()},
        }
        headers = [("traceparent", f"00-{generator.randbytes(24).hex()}".encode()), ("source", b"web")]
        events.append((user.encode(), json.dumps(value).encode(), headers))
    return events


@functools.cache
def _compressible_events() -> list[Event]:
    """Returns events with recurring words, ascending times and random ids."""
    generator = random.Random(1)
    events = []
    for number in range(_COMPRESSIBLE_EVENTS):
        user = f"user-{generator.randrange(10**6)}"
        value = {
            "user": user,
            "action": generator.choice(("view", "view", "view", "search", "add_to_cart", "purchase")),
            "page": f"/products/{generator.choice(_CATEGORIES)}/{generator.randrange(10_000)}",
            "referrer": f"https://shop.example.com/{generator.choice(_CATEGORIES)}",
            "device": generator.choice(_DEVICES),
            "ms": generator.randrange(5000),
            "price": generator.randrange(10_000) / 100,
            "currency": "EUR",
            "at": f"2026-12-26T10:00:{number / 1000:06.3f}Z",
            "geo": {"city": generator.choice(_CITIES)},
        }
        headers = [("traceparent", f"00-{generator.randbytes(24).hex()}".encode()), ("source", b"web")]
        events.append((user.encode(), json.dumps(value).encode(), headers))
    return events


@contextlib.contextmanager
def _producer(
    clients: KafkaClients, topic: str, partitions: int, compression: str = "none"
) -> Iterator[Callable[[int, int | None], float]]:
    """Writes one record to each partition, and yields a function that sends records and returns the seconds taken."""
    events = _random_events() if compression == "none" else _compressible_events()
    distinct = len(events)
    errors: list[KafkaError] = []
    settings = {
        "enable.idempotence": True,
        "compression.type": compression,
        "queue.buffering.max.messages": 1_000_000,
        "delivery.report.only.error": True,
        "on_delivery": lambda error, _: errors.append(error),
    }
    producer = Producer(clients.config(settings))

    def flush() -> None:
        if unacknowledged := producer.flush(_TIMEOUT_S):
            raise TimeoutError(f"The server did not acknowledge {unacknowledged} records within {_TIMEOUT_S:g} s.")
        if errors:
            raise KafkaException(errors[0])

    def send(records: int, rate: int | None) -> float:
        started = time.perf_counter()
        for number in range(records):
            key, value, headers = events[number % distinct]
            producer.produce(topic, value, key, headers=headers)  # type: ignore[arg-type]
            if number % _RECORDS_PER_POLL == 0:
                producer.poll(0)
                if rate is not None and (wait := started + number / rate - time.perf_counter()) > 0:
                    time.sleep(wait)
        flush()
        return time.perf_counter() - started

    producer.list_topics(topic, timeout=_TIMEOUT_S)
    for partition, (key, value, _) in enumerate(events[:partitions]):
        producer.produce(topic, value, key, partition)
    flush()
    yield send


def _read(consumer: Consumer, records: int) -> None:
    """Reads a number of records and touches every byte of their values."""
    while records:
        messages = consumer.consume(min(records, RECORDS_PER_CALL), READ_TIMEOUT_S)
        if not messages:
            raise TimeoutError(f"The consumer received no record for {READ_TIMEOUT_S:g} s.")
        for message in messages:
            if message.error() is not None:
                raise KafkaException(message.error())
        checksum_values([message.value() or b"" for message in messages])
        records -= len(messages)


def _new_consumer(clients: KafkaClients, settings: Settings) -> contextlib.closing[Consumer]:
    """Returns a consumer with a group id of its own."""
    group = {"group.id": uuid.uuid4().hex}
    return contextlib.closing(Consumer(clients.config({**_CONSUMER_SETTINGS, **group, **settings})))


@contextlib.contextmanager
def _backlog_reader(clients: KafkaClients, topic: str, partitions: int) -> Iterator[Callable[[int], float]]:
    """Yields a function that reads from the beginning of the topic and returns the seconds taken."""

    def read(records: int) -> float:
        started = time.perf_counter()
        consumer.assign([TopicPartition(topic, partition, 0) for partition in range(partitions)])
        _read(consumer, records)
        return time.perf_counter() - started

    with _new_consumer(clients, {"enable.auto.commit": False}) as consumer:
        consumer.list_topics(topic, timeout=_TIMEOUT_S)
        yield read


@contextlib.contextmanager
def _group_member(clients: KafkaClients, topic: str, backlog: int) -> Iterator[Callable[[int], None]]:
    """Joins a new group and reads up to the end of the topic. It yields a function that reads further records."""
    with _new_consumer(clients, {}) as consumer:
        consumer.subscribe([topic])
        _read(consumer, backlog)
        yield functools.partial(_read, consumer)


@contextlib.contextmanager
def _idle_member(clients: KafkaClients, topic: str, partitions: int) -> Iterator[Callable[[float], None]]:
    """Joins a new group on an empty topic. It yields a function that polls for a number of seconds."""
    at_end: set[int | None] = set()

    def poll(seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            if (message := consumer.poll(remaining)) is not None:
                error = message.error()
                if error is None or error.code() != KafkaError._PARTITION_EOF:
                    raise KafkaException(error)
                at_end.add(message.partition())

    def has_fetched_all_partitions() -> bool:
        poll(0.1)
        return len(at_end) == partitions

    with _new_consumer(clients, {"enable.partition.eof": True}) as consumer:
        consumer.subscribe([topic])
        wait_until(has_fetched_all_partitions, "the consumer to fetch from all partitions")
        yield poll


def _write_and_read(
    name: str,
    incoming: tuple[Metric, Metric],
    outgoing: tuple[Metric, Metric],
    *,
    records: int,
    partitions: int = PARTITIONS,
    rate: int | None = None,
    is_typed: bool = False,
    compression: str = "none",
) -> Workload:
    """Returns a workload that writes records to a new topic and then reads them."""

    def run(session: Session) -> dict[Metric, Figure]:
        count = int(session.scaled(records))

        def measure(system: System, settings: Settings) -> dict[Metric, float]:
            config = {"schema": SCHEMA} if is_typed and system.name == RAYQUEUE else {}
            with system.topic(partitions, config) as topic:
                worker = session.worker(session.node_apart_from(system.leader_node(topic)))
                with worker.prepare(_producer, system.kafka_clients, topic, partitions, compression) as send:
                    session.prepare_page_cache(count * STORED_EVENT_BYTES)
                    meter = CpuMeter(system.processes())
                    written = count / send(count, rate), meter.microseconds_per(count)
                total = count + partitions
                system.check_message_count(topic, total)
                if system.mode == SYNCED:  # The mode does not affect the read.
                    return dict(zip(incoming, written, strict=True))
                with worker.prepare(_backlog_reader, system.kafka_clients, topic, partitions) as receive:
                    meter = CpuMeter(system.processes())
                    read = total / receive(total), meter.microseconds_per(total)
            return dict(zip((*incoming, *outgoing), (*written, *read), strict=True))

        return session.compare(session.systems_for_writes(brokers=1), DEFAULT_TUNINGS, measure)

    return Workload(name, [*in_both_modes(*incoming), *outgoing], run)


def _compressed(codec: str) -> Workload:
    return _write_and_read(
        f"kafka-{codec}",
        client_metrics(f"kafka_{codec}_in", f"JSON with {codec}, in"),
        client_metrics(f"kafka_{codec}_out", f"JSON with {codec}, out"),
        records=300_000,
        compression=codec,
    )


def run_groups(session: Session) -> dict[Metric, Figure]:
    """Measures one producer and three groups of one consumer each, at a steady rate and then at full speed.

    The figures count each record once, although it is written once and read three times.
    """

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        def transfer(records: int, rate: int | None) -> tuple[float, float]:
            session.prepare_page_cache(records * STORED_EVENT_BYTES)
            meter, started = CpuMeter(system.processes()), time.perf_counter()
            waits = [member.start(records) for member in members]
            send(records, rate)
            for wait in waits:
                wait()
            return records / (time.perf_counter() - started), meter.microseconds_per(records)

        with system.topic(PARTITIONS) as topic, contextlib.ExitStack() as stack:
            node = session.node_apart_from(system.leader_node(topic))
            arguments = system.kafka_clients, topic, PARTITIONS
            send = stack.enter_context(session.worker(node).prepare(_producer, *arguments))
            members = [
                stack.enter_context(session.worker(node, 1 + number).prepare(_group_member, *arguments))
                for number in range(GROUPS)
            ]
            _, steady_cpu = transfer(int(session.scaled(GROUP_STEADY_S) * GROUP_STEADY_RATE), GROUP_STEADY_RATE)
            rate, cpu = transfer(int(session.scaled(GROUP_RECORDS)), None)
        return {GROUP_RATE: rate, GROUP_CPU: cpu, GROUP_STEADY_CPU: steady_cpu}

    return session.compare(session.systems_for_writes(brokers=1), DEFAULT_TUNINGS, measure)


def run_idle(session: Session) -> dict[Metric, Figure]:
    systems = session.systems(brokers=1)
    partitions = int(session.scaled(IDLE_PARTITIONS))

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        meter = CpuMeter(system.processes())
        members[system](session.scaled(IDLE_WINDOW_S))
        return {IDLE_CPU: meter.percent_of_core()}

    with contextlib.ExitStack() as stack:
        members = {}
        for number, system in enumerate(systems):
            topic = stack.enter_context(system.topic(partitions))
            worker = session.worker(session.node_apart_from(system.leader_node(topic)), number)
            members[system] = stack.enter_context(worker.prepare(_idle_member, system.kafka_clients, topic, partitions))
        return session.compare(systems, DEFAULT_TUNINGS, measure)


EVENTS = _write_and_read(
    "kafka-events",
    client_metrics("kafka_events_in", "JSON with keys and headers, in"),
    client_metrics("kafka_events_out", "JSON with keys and headers, out"),
    records=300_000,
)
LZ4 = _compressed("lz4")
ZSTD = _compressed("zstd")
TYPED = _write_and_read(
    "kafka-typed",
    client_metrics("kafka_typed_in", "JSON with a typed topic, in"),
    client_metrics("kafka_typed_out", "JSON with a typed topic, out"),
    records=200_000,
    is_typed=True,
)
TINY_BATCHES = _write_and_read(
    "kafka-tiny",
    client_metrics("kafka_tiny_in", "Tiny batches at 5,000 records/s, in"),
    client_metrics("kafka_tiny_out", "Tiny batches, out"),
    records=15_000,
    partitions=48,
    rate=5000,
)
GROUPS_AT_TAIL = Workload("kafka-groups", in_both_modes(GROUP_RATE, GROUP_CPU, GROUP_STEADY_CPU), run_groups)
IDLE_CONSUMER = Workload("kafka-idle", [IDLE_CPU], run_idle)
