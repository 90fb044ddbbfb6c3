"""The cost of `produce_batch` for the batch sizes of a model, and of a stage that returns its input.

The rows are the demo's flights. A figure for a producer is the CPU time of its whole process, including the flush. Its
peer is a loop of `produce` with the same rows, or a *bare loop*, which does only the work that no client can avoid.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import math
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import ray.data

import rayqueue
import rayqueue.aio
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session, Tunings
from benchmarks.systems.base import KAFKA, RAYQUEUE, Clients, Settings, System
from benchmarks.workloads.base import VALUE_SIZE, Workload, in_both_modes
from benchmarks.workloads.batches import BATCH_ROWS
from benchmarks.workloads.stages import running_stage
from rayqueue.cli.demo.data import FLIGHTS_SCHEMA, read_flights
from rayqueue.cli.perf.payload import random_table
from rayqueue.common.format.codec import crc_of

ROWS_PER_ROUND = 64_000
LARGE_TABLES_PER_ROUND = 1_200
IMAGES_PER_ROUND = 2_000
RATE_TABLE_ROWS = 100
RATE_TABLES_PER_ROUND = 10_000
STAGE_BATCH_SIZE = 32
STAGE_BLOCK_ROWS = 3_200
STAGE_BLOCKS = 30

_DISTINCT_TABLES = 20
_BARE_REQUEST_BYTES = 1 << 20
_STORED_FLIGHT_BYTES = 250
_EMBEDDING_SIZE = 384
_IMAGE_SHAPE = (224, 224, 3)
_IMAGE_BYTES = math.prod(_IMAGE_SHAPE)
_TIMEOUT_S = 120.0
_FLIGHTS_TOPIC = {"schema": FLIGHTS_SCHEMA}
_SAMPLES_SCHEMA = pa.schema(
    {"id": pa.int64(), "reward": pa.float64(), "embedding": pa.list_(pa.float32(), _EMBEDDING_SIZE)}
)
_IMAGES_SCHEMA = pa.schema({"image": pa.fixed_shape_tensor(pa.uint8(), _IMAGE_SHAPE), "label": pa.int64()})
_RATE_TUNINGS: Tunings = {
    RAYQUEUE: [{}],
    KAFKA: [{"linger.ms": 5}, {"linger.ms": 5, "batch.size": 4 << 20, "queue.buffering.max.kbytes": 64 << 10}],
}

Connection = dict[str, Any]


# The data


@functools.cache
def _tables(rows: int, count: int = _DISTINCT_TABLES) -> list[pa.Table]:
    """Returns tables of flights. As in a model's results, no table is a slice of a larger one."""
    flights = read_flights()
    return [flights.take(np.arange(start, start + rows)).combine_chunks() for start in range(0, count * rows, rows)]


def _dicts(rows: int) -> list[list[dict[str, Any]]]:
    return [table.to_pylist() for table in _tables(rows)]


def _arrays(rows: int) -> list[dict[str, np.ndarray]]:
    random = np.random.default_rng(0)
    shape = (rows, _EMBEDDING_SIZE)
    return [
        {"id": np.arange(rows), "reward": random.random(rows), "embedding": random.random(shape, np.float32)}
        for _ in range(_DISTINCT_TABLES)
    ]


def _array_rows(rows: int) -> list[list[dict[str, Any]]]:
    return [
        [
            {"id": int(number), "reward": float(reward), "embedding": embedding}
            for number, reward, embedding in zip(*arrays.values(), strict=True)
        ]
        for arrays in _arrays(rows)
    ]


def _large_tables(rows: int) -> list[pa.Table]:
    return [random_table(rows, VALUE_SIZE)]


def _image_rows(rows: int) -> list[list[dict[str, Any]]]:
    image = np.random.default_rng(0).integers(0, 256, _IMAGE_SHAPE, np.uint8)
    return [[{"image": image, "label": label} for label in range(rows)]]


def _repeated(batches: Sequence[Any], calls: int) -> Iterator[Any]:
    return itertools.islice(itertools.cycle(batches), calls)


# The loops. Each handles one batch to open its connection, and returns the CPU seconds for `calls` further batches.


def _produce_batch(connection: Connection, topic: str, batches: Sequence[Any], calls: int) -> float:
    with rayqueue.Producer(**connection) as producer:
        producer.produce_batch(topic, batches[0]).result(_TIMEOUT_S)
        started_s = time.process_time()
        for batch in _repeated(batches, calls):
            producer.produce_batch(topic, batch)
        producer.flush(_TIMEOUT_S)
        return time.process_time() - started_s


def _produce(connection: Connection, topic: str, batches: Sequence[Any], calls: int) -> float:
    with rayqueue.Producer(**connection) as producer:
        for row in batches[0]:
            producer.produce(topic, row)
        producer.flush(_TIMEOUT_S)
        started_s = time.process_time()
        for batch in _repeated(batches, calls):
            for row in batch:
                producer.produce(topic, row)
        producer.flush(_TIMEOUT_S)
        return time.process_time() - started_s


async def _produce_batch_in_asyncio(connection: Connection, topic: str, batches: Sequence[Any], calls: int) -> float:
    async with rayqueue.aio.Producer(**connection) as producer:
        await (await producer.produce_batch(topic, batches[0]))
        started_s = time.process_time()
        for batch in _repeated(batches, calls):
            await producer.produce_batch(topic, batch)
        await producer.flush(_TIMEOUT_S)
        return time.process_time() - started_s


async def _produce_in_asyncio(connection: Connection, topic: str, batches: Sequence[Any], calls: int) -> float:
    async with rayqueue.aio.Producer(**connection) as producer:
        for row in batches[0]:
            await producer.produce(topic, row)
        await producer.flush(_TIMEOUT_S)
        started_s = time.process_time()
        for batch in _repeated(batches, calls):
            for row in batch:
                await producer.produce(topic, row)
        await producer.flush(_TIMEOUT_S)
        return time.process_time() - started_s


def _check_and_join(tables: Sequence[pa.Table], calls: int) -> float:
    """Checks and copies each table, and joins the copies into requests, which it does not send."""
    tables_per_request = _BARE_REQUEST_BYTES // tables[0].nbytes
    copies = []
    started_s = time.process_time()
    for table in _repeated(tables, calls):
        if not table.schema.equals(FLIGHTS_SCHEMA):
            raise AssertionError("The table does not have the schema of the flights.")
        (batch,) = table.to_batches()
        batch.validate(full=True)
        copies.append(pa.concat_batches([batch]))
        if len(copies) >= tables_per_request:
            pa.concat_batches(copies).serialize()
            copies.clear()
    return time.process_time() - started_s


def _serialize_and_send(tables: Sequence[pa.Table], calls: int) -> float:
    """Serializes each table, computes its checksum, and sends it over TCP to a thread whose time does not count."""

    def discard() -> None:
        buffer = bytearray(_BARE_REQUEST_BYTES)
        with listener.accept()[0] as receiver:
            while receiver.recv_into(buffer, 0, socket.MSG_WAITALL):
                pass

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        ThreadPoolExecutor(1) as pool,
        socket.create_connection(listener.getsockname()) as sender,
    ):
        pool.submit(discard)
        started_s = time.thread_time()
        for table in _repeated(tables, calls):
            message = table.to_batches()[0].serialize()
            crc_of(message)
            sender.sendall(message)
        return time.thread_time() - started_s


# The CPU time of a producer


class Loop(NamedTuple):
    """One side of a comparison.

    Attributes:
        function: One of the loops above.
        make_batches: Returns the batches for the loop, given the number of rows in each.
        peer_name: The name in the report, if the loop is the peer.
    """

    function: Callable[..., Any]
    make_batches: Callable[[int], Sequence[Any]]
    peer_name: str = "`produce`"

    @property
    def is_bare(self) -> bool:
        return self.function in (_check_and_join, _serialize_and_send)

    def cpu_us(self, rows: int, calls: int, *destination: Any) -> float:
        """Returns the CPU time for one batch. Unless the loop is bare, it needs a connection and a topic."""
        result = self.function(*destination, self.make_batches(rows), calls)
        seconds: float = asyncio.run(result) if asyncio.iscoroutine(result) else result
        return seconds / calls * 1e6


class Case(NamedTuple):
    """A comparison of two loops that write the same rows to the same kind of topic."""

    rows: int
    ours: Loop
    peer: Loop
    config: Settings = _FLIGHTS_TOPIC
    partitions: int = 1
    rows_per_round: int = ROWS_PER_ROUND
    stored_row_bytes: int = _STORED_FLIGHT_BYTES


def _cpu_metric(key: str, title: str, target_ratio: float) -> Metric:
    return Metric(f"tables_{key}", f"`produce_batch` of {title}: client CPU", "µs/call", target_ratio=target_ratio)


_TABLES = Loop(_produce_batch, _tables)
_LISTS = Loop(_produce_batch, _dicts)
_ROWS = Loop(_produce, _dicts)

SMALL_CASES = {
    _cpu_metric("32", "a table of 32 rows", 0.5): Case(32, _TABLES, _ROWS),
    _cpu_metric("32_keyed", "32 rows with keys, 8 partitions", 0.6): Case(
        32, _TABLES, _ROWS, {**_FLIGHTS_TOPIC, "key.column": "tailnum"}, partitions=8
    ),
    _cpu_metric("32_asyncio", "32 rows with asyncio", 1.2): Case(
        32, Loop(_produce_batch_in_asyncio, _tables), Loop(_produce_in_asyncio, _dicts)
    ),
    _cpu_metric("256", "a table of 256 rows", 2.2): Case(
        256, _TABLES, Loop(_check_and_join, _tables, "bare loop"), rows_per_round=4 * ROWS_PER_ROUND
    ),
    _cpu_metric("32_dicts", "a list of 32 dicts", 1.5): Case(32, _LISTS, _ROWS),
    _cpu_metric("2048_dicts", "a list of 2,048 dicts", 1.1): Case(2048, _LISTS, _ROWS),
    _cpu_metric("32_arrays", "NumPy arrays with 32 embeddings", 0.7): Case(
        32,
        Loop(_produce_batch, _arrays),
        Loop(_produce, _array_rows),
        {"schema": _SAMPLES_SCHEMA},
        rows_per_round=ROWS_PER_ROUND // 2,
        stored_row_bytes=4 * _EMBEDDING_SIZE,
    ),
}
_LARGE_CASE = Case(
    BATCH_ROWS,
    Loop(_produce_batch, _large_tables),
    Loop(_serialize_and_send, _large_tables, "bare loop"),
    {},
    rows_per_round=LARGE_TABLES_PER_ROUND * BATCH_ROWS,
    stored_row_bytes=VALUE_SIZE,
)
LARGE_CASES = {_cpu_metric("large", "a table of 250 KB", 2.0): _LARGE_CASE}


def _cpu_us(session: Session, case: Case, loop: Loop) -> float:
    system = session.rayqueue(brokers=1)
    calls = max(1, int(session.scaled(case.rows_per_round)) // case.rows)
    with system.topic(case.partitions, case.config) as topic:
        worker = session.worker(session.node_apart_from(system.leader_node(topic)))
        if loop.is_bare:
            return worker.run(loop.cpu_us, case.rows, calls)
        session.prepare_page_cache(calls * case.rows * case.stored_row_bytes)
        cpu_us = worker.run(loop.cpu_us, case.rows, calls, system.connection, topic)
        system.check_message_count(topic, (calls + 1) * case.rows)
    return cpu_us


def _cpu_workload(name: str, cases: dict[Metric, Case]) -> Workload:
    def run(session: Session) -> dict[Metric, Figure]:
        rounds = session.alternate(
            {
                (metric, loop): functools.partial(_cpu_us, session, case, loop)
                for metric, case in cases.items()
                for loop in (case.ours, case.peer)
            }
        )
        return {
            metric: Figure(rounds[metric, case.ours], case.peer.peer_name, rounds[metric, case.peer])
            for metric, case in cases.items()
        }

    return Workload(name, list(cases), run)


# A large value in a row

IMAGE_CPU = Metric("tables_image", "`produce` of an image of 150 KB: client CPU", "µs/call", target_ratio=1.5)


def run_image(session: Session) -> dict[Metric, Figure]:
    images = Case(
        1,
        Loop(_produce, _image_rows),
        _LARGE_CASE.ours,
        {"schema": _IMAGES_SCHEMA},
        rows_per_round=IMAGES_PER_ROUND,
        stored_row_bytes=_IMAGE_BYTES,
    )
    tables_per_image = _IMAGE_BYTES / _large_tables(BATCH_ROWS)[0].nbytes
    peer_name = "as many bytes in tables of 250 KB"
    rounds = session.alternate(
        {
            RAYQUEUE: lambda: _cpu_us(session, images, images.ours),
            peer_name: lambda: _cpu_us(session, _LARGE_CASE, images.peer) * tables_per_image,
        }
    )
    return {IMAGE_CPU: Figure(rounds[RAYQUEUE], peer_name, rounds[peer_name])}


# The rate, against Kafka

RATE = Metric("tables_100_rate", "Tables of 100 rows in, RF 1", "rows/s", higher_is_better=True, target_ratio=0.7)


@contextlib.contextmanager
def _table_writer(clients: Clients, topic: str, settings: Settings) -> Iterator[Callable[[int], float]]:
    """Yields a load that sends a number of tables, and returns the rows per second."""

    def send(calls: int) -> float:
        started_s = time.perf_counter()
        for table in _repeated(tables, calls):
            writer.send_table(table)
        writer.flush()
        return calls * RATE_TABLE_ROWS / (time.perf_counter() - started_s)

    tables = _tables(RATE_TABLE_ROWS)
    with clients.writer(topic, settings) as writer:
        send(1)  # This table opens the connection.
        yield send


def run_rate(session: Session) -> dict[Metric, Figure]:
    calls = int(session.scaled(RATE_TABLES_PER_ROUND))

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        is_kafka = system.name == KAFKA
        with system.topic(config={} if is_kafka else _FLIGHTS_TOPIC) as topic:
            worker = session.worker(session.node_apart_from(system.leader_node(topic)))
            with worker.prepare(_table_writer, system.clients, topic, settings) as send:
                session.prepare_page_cache(calls * RATE_TABLE_ROWS * _STORED_FLIGHT_BYTES)
                rate = send(calls)
            system.check_message_count(topic, (calls + 1) * (1 if is_kafka else RATE_TABLE_ROWS))
        return {RATE: rate}

    return session.compare(session.systems_for_writes(brokers=1), _RATE_TUNINGS, measure)


# An identity stage

STAGE_CPU = Metric("tables_stage", "An identity stage with 32 rows in a call: worker CPU", "µs/call", target_ratio=2.0)


class Identity:
    """Returns each batch unchanged. After the last row, it reports the CPU time of its process for one call."""

    def __init__(self, rows: int, reports: rayqueue.Queue) -> None:
        self._remaining_rows = rows
        self._reports = reports
        self._calls = 0
        self._started_s = 0.0

    def __call__(self, batch: pa.Table) -> pa.Table:
        if not self._calls:
            self._started_s = time.process_time()
        self._remaining_rows -= batch.num_rows
        if not self._remaining_rows:
            self._reports.put((time.process_time() - self._started_s) / self._calls * 1e6)
        self._calls += 1
        return batch


def run_stage(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    blocks = _tables(STAGE_BLOCK_ROWS, int(session.scaled(STAGE_BLOCKS)))
    rows = len(blocks) * STAGE_BLOCK_ROWS
    reports = rayqueue.Queue(**system.connection)
    options: dict[str, Any] = {"batch_size": STAGE_BATCH_SIZE, "batch_format": "pyarrow"}

    def with_stage() -> float:
        session.prepare_page_cache(rows * _STORED_FLIGHT_BYTES)
        with (
            system.topic(config=_FLIGHTS_TOPIC) as target,
            running_stage(system, Identity, source, target, fn_constructor_args=[rows, reports], **options),
        ):
            return float(reports.get(timeout=_TIMEOUT_S))

    def with_ray_data() -> float:
        # This is its cheapest form. An actor calls the function on another thread, and each block has a fixed cost.
        one_block = pa.concat_tables(blocks).combine_chunks()
        ray.data.from_arrow(one_block).map_batches(Identity(rows, reports), **options).materialize()
        return float(reports.get(timeout=_TIMEOUT_S))

    with contextlib.ExitStack() as stack:
        stack.callback(reports.shutdown)
        source = stack.enter_context(system.topic(config=_FLIGHTS_TOPIC))
        with rayqueue.Producer(**system.connection) as producer:
            for block in blocks:
                producer.produce_batch(source, block)
        rounds = session.alternate({RAYQUEUE: with_stage, "map_batches": with_ray_data})
    return {STAGE_CPU: Figure(rounds[RAYQUEUE], "map_batches", rounds["map_batches"])}


SMALL = _cpu_workload("tables-small", SMALL_CASES)
LARGE = _cpu_workload("tables-large", LARGE_CASES)
IMAGE = Workload("tables-image", [IMAGE_CPU], run_image)
AGAINST_KAFKA = Workload("tables-rate", in_both_modes(RATE), run_rate)
STAGE = Workload("tables-stage", [STAGE_CPU], run_stage)
