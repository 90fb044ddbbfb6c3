"""A reader that selects the labels of an image topic, and receives them over a socket.

Its peer selects the same column in each call instead of in the constructor, and therefore receives whole batches.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import CpuMeter
from benchmarks.systems.rayqueue_cluster import RayqueueClients
from benchmarks.workloads.base import Workload

IMAGES = 1000
IMAGE_BYTES = 50_000
READS_PER_ROUND = 30  # One read is too short for the resolution of a process's CPU time.
_TIMEOUT_S = 60.0
_PRUNED = "selected columns"
_WHOLE = "whole batches"

BYTES = Metric("columns_bytes", "The labels of 1,000 images of 50 KB: received batches", "KB", target_ratio=0.02)
TIME = Metric("columns_time", "The labels of 1,000 images of 50 KB: time", "ms")
CPU = Metric("columns_cpu", "The labels of 1,000 images of 50 KB: server CPU", "ms")
METRICS = [BYTES, TIME, CPU]


@contextlib.contextmanager
def _label_reader(
    connection: dict[str, Any], topic: str, columns: list[str] | None
) -> Iterator[Callable[[int], tuple[float, float]]]:
    """Yields a load that reads all labels repeatedly. It returns the bytes and the seconds of one read."""

    def read(count: int) -> tuple[float, float]:
        started_s = time.perf_counter()
        for _ in range(count):
            consumer.assign([rayqueue.TopicPartition(topic, 0, 0)])
            table = pa.concat_tables(consumer.iter_batches(columns=["label"], stop_at="latest"))
            if table["label"].to_pylist() != list(range(IMAGES)):
                raise AssertionError("The reader did not return all labels.")
        seconds = time.perf_counter() - started_s
        size = consumer.metrics()["bytes-consumed-total"]
        assert size is not None
        return size / count, seconds / count

    with rayqueue.Consumer(connection, columns=columns, mapped_reads=False) as consumer:
        yield read


def run(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    assert isinstance(system.clients, RayqueueClients)
    connection = system.clients.connection
    reads = max(1, int(session.scaled(READS_PER_ROUND)))

    def measure(columns: list[str] | None) -> dict[Metric, float]:
        worker = session.worker(session.node_apart_from(system.leader_node(topic)))
        with worker.prepare(_label_reader, connection, topic, columns) as read:
            cpu = CpuMeter(system.processes())
            size, seconds = read(reads)
            return {BYTES: size / 1000, TIME: seconds * 1000, CPU: cpu.seconds() / reads * 1000}

    with system.topic(config={"schema": "image:binary,label:int64"}) as topic:
        images = [os.urandom(IMAGE_BYTES) for _ in range(IMAGES)]
        with rayqueue.Producer(connection) as producer:
            producer.produce_batch(topic, pa.table({"image": images, "label": range(IMAGES)})).result(_TIMEOUT_S)
        turns = {_PRUNED: functools.partial(measure, ["label"]), _WHOLE: functools.partial(measure, None)}
        rounds = session.alternate(turns)
    figures = {}
    for metric in METRICS:
        pruned = [result[metric] for result in rounds[_PRUNED]]
        whole = [result[metric] for result in rounds[_WHOLE]]
        figures[metric] = Figure(pruned, _WHOLE, whole)
    return figures


WORKLOAD = Workload("columns", METRICS, run)
