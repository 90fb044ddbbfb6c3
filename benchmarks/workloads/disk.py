"""The cost of an acknowledgement from the disk, with one client process.

rayqueue has `flush.messages=1` and a producer with default settings. Each row compares it with Kafka in both modes.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import confluent_kafka

import rayqueue
from benchmarks import host
from benchmarks.metrics import Figure, Metric
from benchmarks.session import DEFAULT_TUNINGS, Session
from benchmarks.systems.base import KAFKA, OPTED_OUT, RAYQUEUE, SYNCED, UNSYNCED, Clients, CpuMeter, Settings, System
from benchmarks.systems.kafka_clients import KafkaClients
from benchmarks.systems.rayqueue_cluster import RayqueueSystem
from benchmarks.workloads import batches, queues, records, share_groups
from benchmarks.workloads.base import VALUE_SIZE, Workload, in_both_modes
from rayqueue.cli.perf.payload import random_values
from rayqueue.cli.perf.throughput import RECORDS_PER_CALL, Transfer, value_pool

ROUND_S = 1.0
SYNC_DELAY_S = 0.002
TABLE_MEGABYTES = 400
SHARE_WARM_UP_S = 30.0

_KEYS = [b"customer-%07d" % number for number in range(10_000)]
_MAX_RECORDS = 1_000_000  # This limits the disk space that the rounds take.
_LOOP_BYTES = 150 * _MAX_RECORDS
_AWAITED_BYTES = 30_000_000
_TIMEOUT_S = 60.0

# Records


@dataclass(frozen=True)
class Pattern:
    """A way to write keyed records.

    Attributes:
        title: The description in the report.
        partitions: The number of partitions.
        step_records: The number of records in each step of the loop.
        is_awaited: Whether each step waits for its acknowledgements. Otherwise only the last one does.
        kafka_tunings: The alternative settings of Kafka's producer. A flush ends its linger.
    """

    title: str
    partitions: int
    step_records: int
    is_awaited: bool = True
    kafka_tunings: Sequence[Settings] = ({"linger.ms": 5},)


ONE_RECORD = Pattern("One awaited record", 1, 1, kafka_tunings=[{"linger.ms": 0}])
FLUSH_12 = Pattern("100 keyed records and a flush, 12 partitions", 12, 100)
FLUSH_100 = Pattern("100 keyed records and a flush, 100 partitions", 100, 100)
LOOP = Pattern(
    "A loop of keyed records, 100 partitions",
    100,
    RECORDS_PER_CALL,
    is_awaited=False,
    kafka_tunings=[{"linger.ms": 5}, *records.PRODUCER_TUNINGS[KAFKA]],
)


@contextlib.contextmanager
def _producer(clients: Clients, topic: str, settings: Settings, pattern: Pattern) -> Iterator[Callable[..., Transfer]]:
    """Yields a load that writes for a number of seconds. It has already written one record to each partition."""

    def flush() -> None:
        if producer.flush(_TIMEOUT_S):
            raise TimeoutError(f"Not all records were acknowledged within {_TIMEOUT_S:g} s.")

    def await_record() -> None:
        key, value = next(keyed_values)
        producer.produce(topic, value, key).result(_TIMEOUT_S)

    def write_step() -> None:
        produce = producer.produce
        for key, value in itertools.islice(keyed_values, pattern.step_records):
            while True:
                try:
                    produce(topic, value, key)
                    break
                except BufferError:  # confluent-kafka does not wait for space in its queue.
                    producer.poll(0.001)
        if pattern.is_awaited:
            flush()
        else:
            producer.poll(0)

    def write(seconds: float) -> Transfer:
        # confluent-kafka has no futures, so it awaits a record with a flush.
        step = await_record if pattern.step_records == 1 and not is_kafka else write_step
        sent, started_s = 0, time.perf_counter()
        while sent < _MAX_RECORDS and time.perf_counter() - started_s < seconds:
            step()
            sent += pattern.step_records
        flush()
        return Transfer(sent, sent * VALUE_SIZE, time.perf_counter() - started_s)

    keyed_values = zip(itertools.cycle(_KEYS), itertools.cycle(value_pool(VALUE_SIZE)))
    is_kafka = isinstance(clients, KafkaClients)
    if is_kafka:
        settings = {**settings, "delivery.report.only.error": True}  # This is the cheapest mode of the client.
    with contextlib.ExitStack() as stack:
        producer = records.open_producer(clients, topic, settings, stack)
        for partition in range(pattern.partitions):
            producer.produce(topic, b"", partition=partition)
        flush()
        yield write


def _write_round(
    session: Session,
    system: System,
    topic: str,
    settings: Settings,
    pattern: Pattern,
    while_measuring: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
) -> tuple[Transfer, float]:
    """Returns what one round has written, and the server's CPU time for a record in microseconds."""
    worker = session.worker(session.node_apart_from(system.leader_node(topic)))
    earlier_records = system.message_count(topic) + pattern.partitions
    with worker.prepare(_producer, system.clients, topic, settings, pattern) as write:
        size = _AWAITED_BYTES if pattern.is_awaited else _LOOP_BYTES
        session.prepare_page_cache(int(session.scaled(size)), system.replication_factor)
        with while_measuring():
            meter = CpuMeter(system.processes())
            sent: Transfer = write(session.scaled(ROUND_S))
            cpu_us = meter.microseconds_per(sent.records)
    system.check_message_count(topic, earlier_records + sent.records)
    return sent, cpu_us


def _compare_pattern(
    session: Session,
    systems: Sequence[System],
    pattern: Pattern,
    measure: Callable[[System, str, Settings], dict[Metric, float]],
) -> dict[Metric, Figure]:
    """Works like `Session.compare`. The rounds share their topics, because creating those takes seconds."""
    with contextlib.ExitStack() as stack:
        topics = {system: stack.enter_context(system.topic(pattern.partitions)) for system in systems}
        tunings = {RAYQUEUE: [{}], KAFKA: pattern.kafka_tunings}
        return session.compare(systems, tunings, lambda system, settings: measure(system, topics[system], settings))


def _records_workload(
    name: str,
    pattern: Pattern,
    *,
    brokers: int = 1,
    target: float | None = None,
    synced_target: float | None = None,
) -> Workload:
    key, title = name.replace("-", "_"), f"{pattern.title}, RF {brokers}"
    rate = Metric(key, title, "records/s", higher_is_better=True, target_ratio=target)
    cpu = Metric(f"{key}_cpu", f"{title}: server CPU", "µs/record")

    def run(session: Session) -> dict[Metric, Figure]:
        def measure(system: System, topic: str, settings: Settings) -> dict[Metric, float]:
            sent, cpu_us = _write_round(session, system, topic, settings, pattern)
            return {rate: sent.records_per_second, cpu: cpu_us}

        return _compare_pattern(session, session.systems_for_writes(brokers), pattern, measure)

    return Workload(name, [rate, rate.variant(SYNCED.suffix, synced_target), *in_both_modes(cpu)], run)


# Slow syncs


def _delayed_workload(name: str, pattern: Pattern, *, brokers: int = 1, max_syncs: float | None = None) -> Workload:
    """Returns a workload in which each sync is delayed.

    Args:
        name: The name on the command line.
        pattern: A pattern whose steps are awaited.
        brokers: The number of brokers.
        max_syncs: The target for the time that the syncs add to a step, in units of one sync.
    """
    key, title = name.replace("-", "_"), f"{pattern.title}, RF {brokers}, syncs delayed by {SYNC_DELAY_S * 1e3:g} ms"
    rate = Metric(key, title, "records/s", higher_is_better=True)
    calls = Metric(f"{key}_calls", f"{title}: sync calls", "per wait")
    added_time = Metric(f"{key}_added", f"{title}: time that syncs add to a wait", "ms", target_ratio=max_syncs)
    opted_out_rate = rate.variant(OPTED_OUT.suffix)

    def run(session: Session) -> dict[Metric, Figure]:
        delay = session.sync_delay
        if delay is None:
            session.log(f"Skipping {name}. Delaying the syncs requires a C compiler (cc) and a run without --address.")
            return {}
        delaying = functools.partial(delay.of, SYNC_DELAY_S)

        def measure(system: System, topic: str, settings: Settings) -> dict[Metric, float]:
            earlier_calls = delay.delayed_calls
            sent, _ = _write_round(session, system, topic, settings, pattern, delaying)
            values = {rate: sent.records_per_second}
            if system.mode in (UNSYNCED, OPTED_OUT):
                return values
            values[calls] = (delay.delayed_calls - earlier_calls) / (sent.records / pattern.step_records)
            if values[calls] < 1:
                raise AssertionError(
                    f"{system.name} made {values[calls]:.2f} delayed calls of fsync or fdatasync for each wait. "
                    "It acknowledges without a sync, or it syncs in a way that sync_delay.c does not intercept."
                )
            return values

        systems = [*session.systems_for_writes(brokers), session.rayqueue(brokers).in_mode(OPTED_OUT)]
        figures = _compare_pattern(session, systems, pattern, measure)
        node = session.nodes[0]
        with delaying():
            sync_ms = 1e3 * node.run(host.sync_seconds, node.directory)
        rates = figures[opted_out_rate]
        added_ms = [
            1e3 * pattern.step_records * (1 / synced - 1 / unsynced)
            for synced, unsynced in zip(rates.values, rates.peer_values, strict=True)
        ]
        # Of the peers, only a Kafka that syncs has counted calls.
        figures[calls] = figures.pop(calls.variant(SYNCED.suffix), figures[calls])
        return figures | {added_time: Figure(added_ms, "one sync", [sync_ms])}

    metrics = [*in_both_modes(rate), opted_out_rate, added_time, calls]
    return Workload(name, metrics, run, delays_syncs=True)


# Tables

TABLE_RATE = Metric("disk_rf1_tables", "Tables of 250 KB, RF 1", "MB/s", higher_is_better=True)
TABLE_RATE_TO_DISK = TABLE_RATE.variant("_to_disk")
TABLE_CPU = Metric("disk_rf1_tables_cpu", "Tables of 250 KB, RF 1: server CPU", "s/GB")
_DISK_RATE = Metric("disk_rate", "The disk alone", "MB/s", higher_is_better=True)


def run_tables(session: Session) -> dict[Metric, Figure]:
    rows = batches.whole_batch_rows(session, TABLE_MEGABYTES)

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        size = rows * VALUE_SIZE
        with system.topic() as topic:
            leader = system.leader_node(topic)
            worker = session.worker(session.node_apart_from(leader))
            with worker.prepare(batches.table_producer, system.clients, topic, settings) as produce:
                session.prepare_page_cache(size)
                meter = CpuMeter(system.processes())
                sent: Transfer = produce(rows, batches.MAX_ROUND_S)
                values = {TABLE_RATE: sent.megabytes_per_second, TABLE_CPU: meter.seconds() / (sent.size / 1e9)}
            batches.check_rows(system, topic, sent.records)
        if system.name == RAYQUEUE:
            session.prepare_page_cache(size)
            values[_DISK_RATE] = leader.run(host.synced_bytes_per_second, leader.directory, size) / 1e6
        return values

    tunings = {RAYQUEUE: [{}], KAFKA: batches.KAFKA_TUNINGS}
    figures = session.compare(session.systems_for_writes(brokers=1), tunings, measure)
    disk_rates = figures.pop(_DISK_RATE).values
    return figures | {TABLE_RATE_TO_DISK: Figure(figures[TABLE_RATE].values, "the disk alone", disk_rates)}


# A queue

QUEUE_RATE = Metric("disk_queue", "A queue's round trip with 1 KB, RF 1", "items/s", higher_is_better=True)
QUEUE_CPU = Metric("disk_queue_cpu", "A queue's round trip with 1 KB, RF 1: server CPU", "µs/item")


class KafkaQueue:
    """A producer and a share consumer. Like those of `rayqueue.Queue`, both methods wait for the broker's write."""

    def __init__(self, clients: KafkaClients, topic: str, stack: contextlib.ExitStack) -> None:
        self._writer = stack.enter_context(clients.writer(topic, {"linger.ms": 0}))
        settings = clients.config({"group.id": share_groups.new_group(clients)})
        self._consumer = stack.enter_context(contextlib.closing(confluent_kafka.ShareConsumer(settings)))
        self._consumer.subscribe([topic])

    def put(self, item: bytes) -> None:
        self._writer.send(item)
        self._writer.flush()

    def get(self, timeout: float) -> bytes | None:
        deadline_s = time.monotonic() + timeout
        while not (messages := self._consumer.poll(timeout)):
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"Kafka's share consumer received no record for {timeout:g} s.")
        share_groups.commit(self._consumer)
        (message,) = messages
        return message.value()


@contextlib.contextmanager
def _round_trips(open_queue: Callable[[contextlib.ExitStack], Any]) -> Iterator[Callable[[float], Transfer]]:
    """Yields a load that puts and gets one item at a time for a number of seconds."""

    def round_trip() -> None:
        item = next(items)
        queue.put(item)
        if queue.get(timeout=_TIMEOUT_S) != item:
            raise AssertionError("The item that was received is not the item that was sent.")

    def repeat(seconds: float) -> Transfer:
        count, started_s = 0, time.perf_counter()
        while time.perf_counter() - started_s < seconds:
            round_trip()
            count += 1
        return Transfer(count, count * queues.ITEM_BYTES, time.perf_counter() - started_s)

    items = itertools.cycle(random_values(1000, queues.ITEM_BYTES))
    with contextlib.ExitStack() as stack:
        queue = open_queue(stack)
        round_trip()  # This opens the connections and joins the group.
        yield repeat


def run_queue(session: Session) -> dict[Metric, Figure]:
    def prepare(system: System, index: int) -> Callable[[float], Transfer]:
        if isinstance(system, RayqueueSystem):
            queue: rayqueue.Queue = stack.enter_context(system.queue())
            topic, open_queue = queue.name, lambda _: queue
        else:
            topic = stack.enter_context(system.topic())
            open_queue = functools.partial(KafkaQueue, system.kafka_clients, topic)
        worker = session.worker(session.node_apart_from(system.leader_node(topic)), index)
        return stack.enter_context(worker.prepare(_round_trips, open_queue))

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        with system.internal_topics_in_mode():
            session.prepare_page_cache(int(session.scaled(_AWAITED_BYTES)))
            meter = CpuMeter(system.processes())
            done = loads[system](session.scaled(ROUND_S))
            return {QUEUE_RATE: done.records_per_second, QUEUE_CPU: meter.microseconds_per(done.records)}

    systems = session.systems_for_writes(brokers=1)
    with contextlib.ExitStack() as stack:
        # The loads stay open, because a share consumer takes seconds to join its group.
        loads = {system: prepare(system, index) for index, system in enumerate(systems)}
        for system in systems:
            if system.mode == UNSYNCED:
                session.log("  warming up the JVM's code for share groups")
                loads[system](session.scaled(SHARE_WARM_UP_S))
        return session.compare(systems, DEFAULT_TUNINGS, measure)


RECORD_RF1 = _records_workload("disk-rf1-record", ONE_RECORD, target=0.65, synced_target=1.1)
FLUSH_12_RF1 = _records_workload("disk-rf1-flush-12", FLUSH_12, target=1.0, synced_target=3.0)
FLUSH_100_RF1 = _records_workload("disk-rf1-flush-100", FLUSH_100, target=1.2, synced_target=4.0)
LOOP_RF1 = _records_workload("disk-rf1-loop", LOOP)
TABLES_RF1 = Workload(
    "disk-rf1-tables", [*in_both_modes(TABLE_RATE), TABLE_RATE_TO_DISK, *in_both_modes(TABLE_CPU)], run_tables
)
QUEUE = Workload("disk-queue", in_both_modes(QUEUE_RATE, QUEUE_CPU), run_queue)
DELAYED_RECORD_RF1 = _delayed_workload("disk-delayed-record", ONE_RECORD)
DELAYED_FLUSH_100_RF1 = _delayed_workload("disk-delayed-flush-100", FLUSH_100, max_syncs=1.5)
RECORD_RF3 = _records_workload("disk-rf3-record", ONE_RECORD, brokers=3)
FLUSH_100_RF3 = _records_workload("disk-rf3-flush-100", FLUSH_100, brokers=3)
DELAYED_RECORD_RF3 = _delayed_workload("disk-rf3-delayed-record", ONE_RECORD, brokers=3)
