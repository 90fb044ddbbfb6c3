"""The cost of one write, when the caller waits for it before it starts the next one."""

from __future__ import annotations

import contextlib
import functools
import json
import statistics
import time
from collections.abc import Callable
from datetime import datetime
from typing import Any

import pandas as pd
import pyarrow as pa

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session, Tunings
from benchmarks.systems.base import KAFKA, RAYQUEUE, Settings, System
from benchmarks.systems.kafka_clients import KafkaClients
from benchmarks.systems.rayqueue_cluster import start_rayqueue
from benchmarks.workloads.base import VALUE_SIZE, Workload, in_both_modes
from benchmarks.workloads.batches import BATCH_ROWS
from benchmarks.workloads.records import open_producer
from benchmarks.workloads.single_events import Event, History
from rayqueue.cli.perf.payload import random_table

ROW_LATENCIES = {
    columns: Metric(f"row_latency_{columns}", f"Latency p50 of a typed row, {columns} columns", "ms", target_ratio=1.3)
    for columns in (10, 100)
}
FRAME_CPU = Metric("frame_cpu", "An awaited DataFrame of ten rows: client CPU", "µs/table", target_ratio=2.5)
TABLE_CPU = Metric("table_cpu", "An awaited table of 250 KB over a socket: client CPU", "µs/table")

WRITES_PER_ROUND = 400
_STORED_BYTES_PER_COLUMN = 120  # In a batch with one row.
_TIMEOUT_S = 60.0
_TUNINGS: Tunings = {RAYQUEUE: [{}], KAFKA: [{"linger.ms": 0}]}


def _median_latency_ms(clients: Any, topic: str, settings: Settings, history: History) -> float:
    """Returns the time from `produce` until a consumer in the same thread has the event as a dict."""

    def as_row(event: Event) -> Any:
        producer.produce(topic, event)
        return reader.poll(_TIMEOUT_S).value

    def as_json(event: Event) -> Any:
        producer.produce(topic, json.dumps(event, default=datetime.isoformat), event["user"])
        return json.loads(reader.read(_TIMEOUT_S))

    is_kafka = isinstance(clients, KafkaClients)
    round_trip = as_json if is_kafka else as_row
    received, seconds = [], []
    with contextlib.ExitStack() as stack:
        producer = open_producer(clients, topic, settings, stack)
        if is_kafka:
            reader = stack.enter_context(clients.reader(topic, {}))
        else:
            reader = stack.enter_context(rayqueue.Consumer(mapped_reads=False, **clients.connection))
            end = reader.get_watermark_offsets(rayqueue.TopicPartition(topic, 0)).high
            reader.assign([rayqueue.TopicPartition(topic, 0, end)])
        for event in [history.event(event_id) for event_id in range(history.events)]:
            started_s = time.perf_counter()
            received.append(round_trip(event))
            seconds.append(time.perf_counter() - started_s)
            producer.poll(0)
        producer.flush(_TIMEOUT_S)
    history.check([event["id"] for event in received], received)
    return statistics.median(seconds) * 1e3


def _compare_latency(session: Session, history: History) -> dict[Metric, Figure]:
    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        worker = session.worker(session.node_apart_from(system.leader_node(topics[system])))
        session.prepare_page_cache(history.events * history.columns * _STORED_BYTES_PER_COLUMN)
        latency_ms = worker.run(_median_latency_ms, system.clients, topics[system], settings, history)
        return {ROW_LATENCIES[history.columns]: latency_ms}

    with contextlib.ExitStack() as stack:
        topics = {
            system: stack.enter_context(system.topic(config=history.typed_config if system.name == RAYQUEUE else {}))
            for system in session.systems_for_writes(brokers=1)
        }
        return session.compare(list(topics), _TUNINGS, measure)


def run_latency(session: Session) -> dict[Metric, Figure]:
    figures: dict[Metric, Figure] = {}
    for columns in ROW_LATENCIES:
        figures |= _compare_latency(session, History(columns, int(session.scaled(WRITES_PER_ROUND))))
    return figures


def _cpu_us(action: Callable[[], object], calls: int) -> float:
    """Returns the CPU time of the whole process for one call."""
    action()  # The first call opens connections and fills caches.
    started_s = time.process_time()
    for _ in range(calls):
        action()
    return (time.process_time() - started_s) / calls * 1e6


def _write_cpu_us(connection: dict[str, Any], topic: str, table: Any, calls: int) -> float:
    with rayqueue.Producer(**connection) as producer:
        return _cpu_us(lambda: producer.produce_batch(topic, table).result(_TIMEOUT_S), calls)


def _from_pandas_cpu_us(frame: pd.DataFrame, calls: int) -> float:
    return _cpu_us(lambda: pa.RecordBatch.from_pandas(frame), calls)


def run_cpu(session: Session) -> dict[Metric, Figure]:
    calls = int(session.scaled(WRITES_PER_ROUND))
    history = History(columns=10, events=10)
    frame = pd.DataFrame([history.event(event_id) for event_id in range(history.events)])

    def write(table: Any, config: Settings) -> float:
        with system.topic(config=config) as topic:
            cpu_us = worker.run(_write_cpu_us, system.connection, topic, table, calls)
            system.check_message_count(topic, (calls + 1) * len(table))
        return cpu_us

    with start_rayqueue(session.nodes, 1) as system:
        worker = session.worker(session.nodes[0])
        rounds = session.alternate(
            {
                "frame": functools.partial(write, frame, history.typed_config),
                "from_pandas": functools.partial(worker.run, _from_pandas_cpu_us, frame, calls),
                "table": functools.partial(write, random_table(BATCH_ROWS, VALUE_SIZE), {}),
            }
        )
    return {
        FRAME_CPU: Figure(rounds["frame"], "from_pandas", rounds["from_pandas"]),
        TABLE_CPU: Figure(rounds["table"]),
    }


LATENCY = Workload("row-latency", in_both_modes(*ROW_LATENCIES.values()), run_latency)
CPU = Workload("table-cpu", [FRAME_CPU, TABLE_CPU], run_cpu)
