"""Throughput and CPU cost of Arrow batches, with one client process and one partition.

A batch has 2,500 rows of 100 bytes. Rates count only the bytes of the values. Kafka carries each batch as one message.
rayqueue has two ways to read: a consumer on the broker's machine maps the log files, and any other consumer receives
a stream over a socket.

Kafka's default syncs a segment only when it is full. A *burst* fits into one segment, so in that mode it only reaches
the page cache. A *sustained* write fills many segments, and its time ends when all data is on disk.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import time
from collections.abc import Callable, Iterator

from benchmarks import host
from benchmarks.metrics import Figure, Metric
from benchmarks.nodes import Node, one_per_host, one_per_machine
from benchmarks.session import Session, Tunings
from benchmarks.systems.base import KAFKA, RAYQUEUE, SEGMENT_BYTES, Clients, CpuMeter, Processes, Settings, System
from benchmarks.workloads.base import VALUE_SIZE, Workload, in_both_modes
from benchmarks.workloads.records import CONSUMER_TUNINGS
from rayqueue.cli.perf.payload import checksum_column, random_table
from rayqueue.cli.perf.throughput import Transfer, consume_tables, produce_tables


def _rate(key: str, title: str, target_ratio: float | None = None) -> Metric:
    return Metric(key, title, "MB/s", higher_is_better=True, target_ratio=target_ratio)


IN_RF1 = _rate("batches_in_rf1", "Arrow batches in, RF 1, burst", 0.85)
IN_RF3 = _rate("batches_in_rf3", "Arrow batches in, RF 3, burst")
IN_RF3_SUSTAINED = _rate("batches_in_rf3_sustained", "Arrow batches in, RF 3, sustained")
OUT_STREAMED = _rate("batches_out_streamed", "Arrow batches out, streamed")
OUT_STREAMED_CPU = Metric("batches_out_streamed_cpu", "Arrow batches out, streamed: server CPU", "s/GB")
OUT_MAPPED = _rate("batches_out_mapped", "Arrow batches out, mapped")
DISK = Metric("batches_disk", "Arrow batches: disk space for a value of 100 bytes", "bytes/record")
CPU_MAPPED = Metric("cpu_mapped", "CPU per GB, batches in and out, mapped", "s")
CPU_STREAMED = Metric("cpu_streamed", "CPU per GB, batches in and out, streamed", "s")

BATCH_ROWS = 2500
MAX_ROUND_S = 2.0
BURST_SEGMENT_BYTES = 1 << 30

_KAFKA_SMALL_QUEUE = {"linger.ms": 0, "queue.buffering.max.kbytes": 16 << 10}
_KAFKA_LARGE_REQUESTS = {"linger.ms": 5, "batch.size": 4 << 20, "queue.buffering.max.kbytes": 64 << 10}
KAFKA_TUNINGS: list[Settings] = [_KAFKA_SMALL_QUEUE, _KAFKA_LARGE_REQUESTS]
_RF1_TUNINGS: Tunings = {RAYQUEUE: [{}], KAFKA: [_KAFKA_SMALL_QUEUE]}
_STREAMED = {"mapped.reads": False}


@contextlib.contextmanager
def table_producer(clients: Clients, topic: str, settings: Settings) -> Iterator[Callable[..., Transfer]]:
    table = random_table(BATCH_ROWS, VALUE_SIZE)
    with clients.writer(topic, settings) as writer:
        writer.send_table(table)  # This batch opens the connection.
        writer.flush()
        yield functools.partial(produce_tables, writer, table)


@contextlib.contextmanager
def _consumer(clients: Clients, topic: str, settings: Settings) -> Iterator[Callable[[int], Transfer]]:
    _, batch_checksum = checksum_column(random_table(BATCH_ROWS, VALUE_SIZE)["value"])

    def consume(rows: int) -> Transfer:
        received = consume_tables(reader, rows)
        if received.checksum != batch_checksum * (rows // BATCH_ROWS):
            raise AssertionError("The values read differ from the values written.")
        return received

    with clients.reader(topic, settings) as reader:
        yield consume


def whole_batch_rows(session: Session, megabytes: int) -> int:
    """Returns the number of rows in the whole batches that hold about this much data."""
    return math.ceil(session.scaled(megabytes * 1e6) / VALUE_SIZE / BATCH_ROWS) * BATCH_ROWS


def check_rows(system: System, topic: str, rows: int) -> None:
    """Checks that the topic holds the measured rows and the batch that opened the connection."""
    rows += BATCH_ROWS
    system.check_message_count(topic, rows // BATCH_ROWS if system.name == KAFKA else rows)


def _check_used_sockets(session: Session, network_bytes_before: int, size: int) -> None:
    """Raises `AssertionError` unless the machines have sent at least `size` more bytes over the network."""
    sent = session.network_bytes_sent() - network_bytes_before
    if sent < size:
        raise AssertionError(f"Only {sent:,} of {size:,} bytes went over sockets. The rest took a local shortcut.")


def _sync_disks(session: Session) -> float:
    """Writes the page cache of every machine to disk, and returns the seconds taken."""
    started = time.perf_counter()
    for node in one_per_machine(session.nodes):
        node.run(os.sync)
    return time.perf_counter() - started


def _produce_workload(
    name: str,
    metric: Metric,
    *,
    brokers: int,
    megabytes: int,
    segment_bytes: int = SEGMENT_BYTES,
    is_sustained: bool = False,
) -> Workload:
    def run(session: Session) -> dict[Metric, Figure]:
        rows = whole_batch_rows(session, megabytes)

        def measure(system: System, settings: Settings) -> dict[Metric, float]:
            with system.topic(config={"segment.bytes": segment_bytes}) as topic:
                worker = session.worker(session.node_apart_from(system.leader_node(topic)))
                with worker.prepare(table_producer, system.clients, topic, settings) as produce:
                    session.prepare_page_cache(rows * VALUE_SIZE, brokers)
                    network_bytes = session.network_bytes_sent()
                    sent = produce(rows, math.inf if is_sustained else MAX_ROUND_S)
                    seconds = sent.seconds + (_sync_disks(session) if is_sustained else 0)
                    if brokers > 1:
                        _check_used_sockets(session, network_bytes, brokers * sent.size)
                check_rows(system, topic, sent.records)
            return {metric: sent.size / 1e6 / seconds}

        systems = session.systems_for_writes(brokers)
        with session.rayqueue(brokers).allowing_segments_of(segment_bytes):
            return session.compare(systems, {RAYQUEUE: [{}], KAFKA: KAFKA_TUNINGS}, measure)

    return Workload(name, in_both_modes(metric), run)


def _read_modes[T](
    session: Session, system: System, topic: str, settings: Settings, read: Callable[[Node, Settings], T]
) -> tuple[T, T]:
    """Calls `read(node, settings)` for a streamed and a mapped read. Kafka's one result stands for both."""
    leader = system.leader_node(topic)
    remote = session.node_apart_from(leader)
    if system.name == KAFKA:
        result = read(remote, settings)
        return result, result
    return read(remote, {**settings, **_STREAMED}), read(leader, settings)


def run_consume(session: Session) -> dict[Metric, Figure]:
    systems = session.systems(brokers=1)
    rows = whole_batch_rows(session, 800)

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        def read(node: Node, reader_settings: Settings) -> tuple[float, float]:
            with session.worker(node).prepare(_consumer, system.clients, topics[system], reader_settings) as consume:
                server_cpu = CpuMeter(system.processes())
                received = consume(rows)
                return received.megabytes_per_second, server_cpu.seconds() / (received.size / 1e9)

        (streamed, streamed_cpu), (mapped, _) = _read_modes(session, system, topics[system], settings, read)
        disk_bytes = system.disk_bytes(topics[system]) / (rows + BATCH_ROWS)
        return {OUT_STREAMED: streamed, OUT_STREAMED_CPU: streamed_cpu, OUT_MAPPED: mapped, DISK: disk_bytes}

    with contextlib.ExitStack() as stack:
        topics = {system: stack.enter_context(system.topic()) for system in systems}
        for system, topic in topics.items():
            worker = session.worker(system.leader_node(topic))
            with worker.prepare(table_producer, system.clients, topic, _RF1_TUNINGS[system.name][0]) as produce:
                session.prepare_page_cache(rows * VALUE_SIZE)
                produce(rows)
        session.prepare_page_cache(0)
        return session.compare(systems, CONSUMER_TUNINGS, measure)


def _cpu_seconds(session: Session, system: System, client_node: Node, action: Callable[[], object]) -> float:
    """Returns the CPU time that the servers and the client use during an action. Ray's daemons count for rayqueue."""
    processes: Processes = system.processes()
    processes.setdefault(client_node, []).append(session.worker(client_node).run(os.getpid))
    if system.name == RAYQUEUE:
        for node in one_per_host(session.nodes):
            processes.setdefault(node, []).extend(node.run(host.ray_daemon_pids))

    meter = CpuMeter(processes)
    action()
    return meter.seconds()


def run_cpu(session: Session) -> dict[Metric, Figure]:
    rows = whole_batch_rows(session, 500)
    gigabytes = rows * VALUE_SIZE / 1e9

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        def read(node: Node, reader_settings: Settings) -> float:
            with session.worker(node).prepare(_consumer, system.clients, topic, reader_settings) as consume:
                return _cpu_seconds(session, system, node, lambda: consume(rows))

        with system.topic() as topic:
            node = session.node_apart_from(system.leader_node(topic))
            with session.worker(node).prepare(table_producer, system.clients, topic, settings) as produce:
                session.prepare_page_cache(rows * VALUE_SIZE)
                write = _cpu_seconds(session, system, node, lambda: produce(rows))
            streamed, mapped = _read_modes(session, system, topic, CONSUMER_TUNINGS[system.name][0], read)
        return {CPU_MAPPED: (write + mapped) / gigabytes, CPU_STREAMED: (write + streamed) / gigabytes}

    return session.compare(session.systems_for_writes(brokers=1), _RF1_TUNINGS, measure)


BURST_RF1 = _produce_workload("batches-in-rf1", IN_RF1, brokers=1, megabytes=700, segment_bytes=BURST_SEGMENT_BYTES)
BURST_RF3 = _produce_workload("batches-in-rf3", IN_RF3, brokers=3, megabytes=250, segment_bytes=BURST_SEGMENT_BYTES)
SUSTAINED_RF3 = _produce_workload("sustained-rf3", IN_RF3_SUSTAINED, brokers=3, megabytes=500, is_sustained=True)
CONSUME = Workload("batches-out", [OUT_STREAMED, OUT_STREAMED_CPU, OUT_MAPPED, DISK], run_consume)
CPU = Workload("cpu", in_both_modes(CPU_MAPPED, CPU_STREAMED), run_cpu)
