"""The memory of a producer whose buffer fills up during an outage, for rows of several shapes.

The leaders reject every batch, because a replica is missing. That is the most expensive outage, as the producer also
keeps the encoded batches for their retries. Each shape has its own process. The cluster runs inside this process, so
the workload needs neither Ray nor Kafka. It needs Linux.
"""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

import rayqueue
from benchmarks import host
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import wait_until
from benchmarks.workloads.base import Workload
from rayqueue.errors import BufferFull
from rayqueue.testing import InProcessCluster

BUFFER_BYTES = 64 << 20
PARTITIONS = 100
TABLE_ROWS = 1000
# The topic with this suffix stays writable, so that the process can load its code before the measurement.
_WARM_UP = "-warm-up"


class Shape(NamedTuple):
    """A kind of record. `arguments` returns those of the n-th call of `produce` or `produce_batch`."""

    title: str
    schema: dict[str, Any] | None
    arguments: Callable[[int], dict[str, Any]]
    is_table: bool = False


def _skewed_table(number: int) -> dict[str, Any]:
    values = [os.urandom(500_000), *[b""] * (TABLE_ROWS - 1)]
    return {"data": pa.table({"key": [b"%d" % row for row in range(TABLE_ROWS)], "value": values})}


def _keyed_table(number: int) -> dict[str, Any]:
    rows = range(number * TABLE_ROWS, (number + 1) * TABLE_ROWS)
    return {"data": pa.table({"key": [b"%d" % row for row in rows], "value": [os.urandom(100) for _ in rows]})}


_COLUMNS = [f"column{number}" for number in range(100)]
_IMAGE = pa.fixed_shape_tensor(pa.uint8(), [224, 224, 3])
SHAPES = {
    "tiny": Shape("values of 8 bytes", None, lambda n: {"value": b"%8d" % n}),
    "keyed": Shape("keyed values of 1 KB", None, lambda n: {"value": os.urandom(1000), "key": b"%d" % n}),
    "headers": Shape("20 short headers", None, lambda n: {"value": b"", "headers": [("h", b"%d" % (n % 9))] * 20}),
    "floats": Shape(
        "100 floats", dict.fromkeys(_COLUMNS, float), lambda n: {"value": dict.fromkeys(_COLUMNS, n + 0.5)}
    ),
    "booleans": Shape(
        "100 booleans", dict.fromkeys(_COLUMNS, bool), lambda n: {"value": dict.fromkeys(_COLUMNS, True)}
    ),
    "tokens": Shape(
        "lists of 500 token ids",
        {"tokens": list[np.int32]},
        lambda n: {"value": {"tokens": list(range(1000, 1500))}},
    ),
    "sparse": Shape("an omitted image", {"id": int, "image": _IMAGE}, lambda n: {"value": {"id": n}}),
    "tables": Shape("keyed tables", None, _keyed_table, is_table=True),
    "skewed": Shape("tables with one large row", None, _skewed_table, is_table=True),
}
METRICS = {
    name: Metric(f"outage_memory_{name}", f"Producer's memory in an outage: {shape.title}", "buffers")
    for name, shape in SHAPES.items()
}


def _fill_buffer(servers: str, name: str) -> float:
    """Returns the peak growth of this process, as a multiple of the buffer."""
    shape = SHAPES[name]
    producer = rayqueue.Producer(bootstrap_servers=servers, buffer_memory=BUFFER_BYTES, max_block_ms=2000)
    write = producer.produce_batch if shape.is_table else producer.produce
    for number in range(3 if shape.is_table else 300):
        write(name + _WARM_UP, **shape.arguments(number))
    producer.flush()
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    before = host.status_bytes("VmRSS")
    with contextlib.suppress(BufferFull):
        for number in itertools.count():
            write(name, **shape.arguments(number))
    growth = host.status_bytes("VmHWM") - before
    producer.close(0)
    return growth / BUFFER_BYTES


def run(session: Session) -> dict[Metric, Figure]:
    with (
        tempfile.TemporaryDirectory(prefix="rayqueue-outage-") as directory,
        InProcessCluster(directory, brokers=2) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as processes,
    ):
        for name, shape in SHAPES.items():
            admin.create_topic(name, PARTITIONS, 2, schema=shape.schema, config={"min.insync.replicas": 2})
            admin.create_topic(name + _WARM_UP, 2, 2, schema=shape.schema, config={"min.insync.replicas": 1})
        cluster.stop_broker(1)

        def has_lost_replica() -> bool:
            return all(one.isr == [0] for name in SHAPES for one in admin.describe_topic(name).partitions)

        wait_until(has_lost_replica, "the replicas to leave the ISR")
        servers = cluster.bootstrap_servers
        # One round is enough for a size.
        return {METRICS[name]: Figure([processes.submit(_fill_buffer, servers, name).result()]) for name in SHAPES}


WORKLOAD = Workload("outage_memory", list(METRICS.values()), run)
