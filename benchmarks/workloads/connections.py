"""Throughput with 1,000 producer connections, compared with rayqueue's own throughput with 10.

One process holds all producers. It sends a batch of 100 records on each connection in turn, and waits for a
connection's previous batch before it sends the next one. Every connection is therefore active and has at most one
request in flight.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import resource
import time
from collections.abc import Callable, Iterator

from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import Clients
from benchmarks.workloads.base import VALUE_SIZE, Workload
from rayqueue.cli.perf.payload import random_table
from rayqueue.cli.perf.throughput import Transfer

THROUGHPUT = Metric("connections", "Throughput with 1,000 connections", "records/s", higher_is_better=True)

MANY, FEW = 1000, 10
BATCH_ROWS = 100
ROUND_S = 2.0


@contextlib.contextmanager
def _producers(clients: Clients, topic: str, connections: int) -> Iterator[Callable[[float], Transfer]]:
    _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
    table = random_table(BATCH_ROWS, VALUE_SIZE)

    def produce(seconds: float) -> Transfer:
        records = 0
        started = time.perf_counter()
        for writer in itertools.cycle(writers):
            writer.flush()
            writer.send_table(table)
            records += BATCH_ROWS
            if time.perf_counter() - started > seconds:
                break
        for writer in writers:
            writer.flush()
        return Transfer(records, records * VALUE_SIZE, time.perf_counter() - started)

    with contextlib.ExitStack() as stack:
        writers = [stack.enter_context(clients.writer(topic, {})) for _ in range(connections)]
        for writer in writers:
            writer.send_table(table)  # This batch opens the connection.
            writer.flush()
        yield produce


def run(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)

    def measure(connections: int) -> float:
        with system.topic() as topic:
            worker = session.worker(session.node_apart_from(system.leader_node(topic)))
            with worker.prepare(_producers, system.clients, topic, connections) as produce:
                session.prepare_page_cache(int(session.scaled(200e6)))
                sent = produce(session.scaled(ROUND_S))
            system.check_message_count(topic, sent.records + connections * BATCH_ROWS)
        return float(sent.records_per_second)

    many = int(session.scaled(MANY))
    rates = session.alternate({count: functools.partial(measure, count) for count in (many, FEW)})
    return {THROUGHPUT: Figure(rates[many], f"{FEW} connections", rates[FEW])}


WORKLOAD = Workload("connections", [THROUGHPUT], run)
