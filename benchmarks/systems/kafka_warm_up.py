"""Warms up Kafka's JVMs, so that the measurements run compiled code."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable

from benchmarks.nodes import Worker
from benchmarks.systems.base import Clients, System
from rayqueue.cli.perf.payload import random_table
from rayqueue.cli.perf.throughput import (
    READ_TIMEOUT_S,
    consume_records,
    consume_tables,
    produce_records,
    produce_tables,
    value_pool,
)

_CYCLE_S = 12.0
_READER_SETTINGS = {"fetch.queue.backoff.ms": 1, "fetch.wait.max.ms": 10}


def warm_up(kafka: System, worker: Worker, seconds: float, log: Callable[[str], None]) -> None:
    """Sends every kind of traffic that the workloads send, for about `seconds` seconds.

    The JVM compiles a method after a number of calls, so most of the time goes to small requests. The logged rate of
    round trips shows whether the JVMs have stopped getting faster.
    """
    deadline = time.monotonic() + seconds
    for partitions in itertools.cycle((12, 1)):
        with kafka.topic() as records_topic, kafka.topic() as tables_topic:
            worker.run(_bulk_traffic, kafka.clients, records_topic, tables_topic)
        with kafka.topic(partitions) as topic:
            duration = min(_CYCLE_S, max(1.0, deadline - time.monotonic()))
            rate = worker.run(_round_trips, kafka.clients, topic, duration)
        remaining = max(0.0, deadline - time.monotonic())
        log(f"  warming up the JVMs: {rate:,.0f} round trips/s to {partitions} partition(s), {remaining:.0f} s left")
        if remaining < 1:
            return


def _bulk_traffic(clients: Clients, records_topic: str, tables_topic: str) -> None:
    with clients.writer(records_topic, {}) as writer:
        records = produce_records(writer, value_pool(100), 200_000).records
    with clients.reader(records_topic, _READER_SETTINGS) as reader:
        consume_records(reader, records)
    with clients.writer(tables_topic, {"linger.ms": 0}) as writer:
        rows = produce_tables(writer, random_table(2500, 100), 500_000).records
    with clients.reader(tables_topic, _READER_SETTINGS) as reader:
        consume_tables(reader, rows)


def _round_trips(clients: Clients, topic: str, seconds: float) -> float:
    """Sends and receives one record at a time, and returns the number of round trips per second."""
    with clients.writer(topic, {"linger.ms": 0}) as writer, clients.reader(topic, {}) as reader:
        count = 0
        started = time.monotonic()
        while time.monotonic() - started < seconds:
            writer.send(bytes(100), b"key-%d" % count)
            if reader.read(READ_TIMEOUT_S) is None:
                raise TimeoutError(f"Kafka delivered no record for {READ_TIMEOUT_S:g} s during the warm-up.")
            count += 1
        rate = count / (time.monotonic() - started)
        writer.flush()
    return rate
