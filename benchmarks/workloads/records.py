"""Throughput of one client process that handles records one by one, with `produce()` and `consume()`."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator

from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session, Tunings
from benchmarks.systems.base import KAFKA, RAYQUEUE, Clients, Settings, System
from benchmarks.workloads.base import VALUE_SIZE, Workload
from rayqueue.cli.perf.payload import checksum_values
from rayqueue.cli.perf.throughput import Transfer, consume_records, produce_records, value_pool

PRODUCE_RATE = Metric(
    "produce_records",
    "`produce()` per record, RF 1",
    "records/s",
    higher_is_better=True,
    target_ratio=1.0,
    chart_label="produce(), record by record",
)
CONSUME_RATE = Metric(
    "consume_records",
    "`consume()` per record",
    "records/s",
    higher_is_better=True,
    chart_label="consume(), record by record",
)

PRODUCED_RECORDS = 1_500_000
CONSUMED_RECORDS = 2_000_000
MAX_ROUND_S = 2.0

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

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        with system.topic() as topic:
            worker = session.worker(session.node_apart_from(system.leader_node(topic)))
            with worker.prepare(_producer, system.clients, topic, settings) as produce:
                session.prepare_page_cache(records * VALUE_SIZE)
                sent = produce(records, MAX_ROUND_S)
            system.check_message_count(topic, sent.records + 1)
        return {PRODUCE_RATE: sent.records_per_second}

    return session.compare(session.systems(brokers=1), PRODUCER_TUNINGS, measure)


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
        return session.compare(systems, CONSUMER_TUNINGS, measure)


PRODUCE = Workload("produce", [PRODUCE_RATE], run_produce)
CONSUME = Workload("consume", [CONSUME_RATE], run_consume)
