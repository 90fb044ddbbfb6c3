"""The cost of `produce()` for the rows of a typed topic, by the types of their values.

The workload `row-types` measures the CPU time of the producer's whole process, so it includes the later encoding of the
batches. Each kind of row alternates with a row of four columns that has only numbers and ASCII text.
"""

from __future__ import annotations

import contextlib
import functools
import json
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import numpy as np

from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import RAYQUEUE, Clients, Settings, System
from benchmarks.systems.kafka_clients import KafkaClients
from benchmarks.workloads.base import Workload, in_both_modes
from benchmarks.workloads.records import PRODUCER_TUNINGS, open_producer

ROWS_PER_ROUND = 100_000
_ROWS_PER_POLL = 1000
_STORED_ROW_BYTES = 200
_TIMEOUT_S = 60.0
_NOW = datetime(2026, 1, 31, 12, 30, 15, 123456, UTC)


class Sample(NamedTuple):
    """A row and the schema of its topic."""

    title: str
    schema: str
    row: dict[str, Any]
    target_ratio: float | None = 2.0


PLAIN = Sample(
    "numbers and ASCII", "id:int64,a:string,b:int64,c:double", {"id": 1, "a": "Zurich", "b": 1, "c": 2.0}, None
)
SAMPLES = {
    "ordinary": Sample(
        "a bool, a datetime and accented text",
        "id:int64,a:string,b:bool,c:timestamp[us, UTC]",
        {"id": 1, "a": "Zürich", "b": True, "c": _NOW},
    ),
    "times": Sample(
        "a date, a naive datetime and a timedelta",
        "id:int64,a:date32,b:timestamp[us],c:duration[us]",
        {"id": 1, "a": date(2026, 1, 31), "b": _NOW.replace(tzinfo=None), "c": timedelta(seconds=1.5)},
    ),
    "zone": Sample(
        "a datetime in a named zone, a float32 and an int8",
        "id:int64,a:timestamp[us, UTC],b:float32,c:int8",
        {"id": 1, "a": _NOW.astimezone(ZoneInfo("Europe/Zurich")), "b": 0.1, "c": 7},
    ),
    "decimal": Sample(
        "a Decimal, a UUID and None",
        "id:int64,a:decimal128(12, 2),b:uuid,c:string",
        {"id": 1, "a": Decimal("12.50"), "b": uuid.UUID(int=2**100), "c": None},
    ),
    "numpy": Sample(
        "NumPy scalars",
        "id:int64,a:float32,b:bool,c:double",
        {"id": np.int64(1), "a": np.float32(0.1), "b": np.True_, "c": np.float64(2)},
    ),
    "list": Sample("a list", "id:int64,a:list<string>", {"id": 1, "a": ["Zürich", "Oslo", "Rome"]}),
    "struct": Sample(
        "a struct",
        "id:int64,a:struct<city: string, lat: double, lon: double>",
        {"id": 1, "a": {"city": "Zürich", "lat": 47.4, "lon": 8.5}},
    ),
    "map": Sample("a map", "id:int64,a:map<string, int64>", {"id": 1, "a": {"clicks": 1, "views": 2}}),
    "embedding": Sample(
        "a NumPy embedding of 128 floats",
        "id:int64,a:fixed_size_list<float32>[128]",
        {"id": 1, "a": np.linspace(0, 1, 128, dtype=np.float32)},
    ),
    "embedding_list": Sample(
        "a list of 128 floats",
        "id:int64,a:fixed_size_list<float32>[128]",
        {"id": 1, "a": np.linspace(0, 1, 128).tolist()},
        None,
    ),
}

CPU_METRICS = {
    name: Metric(f"rows_{name}", f"`produce()` of {sample.title}: client CPU", "µs/row", False, sample.target_ratio)
    for name, sample in SAMPLES.items()
}
RATE = Metric(
    "rows_rate",
    "`produce()` of a typed row, to `json.dumps` and confluent-kafka, RF 1",
    "rows/s",
    higher_is_better=True,
    target_ratio=2.0,
)
RATE_TO_MSGSPEC = Metric(
    "rows_rate_to_msgspec",
    "`produce()` of a typed row, to msgspec and confluent-kafka, RF 1",
    "rows/s",
    higher_is_better=True,
)

Encoder = Callable[[dict[str, Any]], str | bytes]

# With the argument `default`, `json.dumps` would construct this encoder again for each row.
_dump_json: Encoder = json.JSONEncoder(default=datetime.isoformat).encode


class Cost(NamedTuple):
    """The result of one round."""

    rows_per_second: float
    cpu_us_per_row: float


@contextlib.contextmanager
def _row_producer(
    clients: Clients, topic: str, settings: Settings, row: dict[str, Any], encode: Encoder
) -> Iterator[Callable[[int], Cost]]:
    """Yields a load that produces a row repeatedly. Kafka's producer receives it as the JSON that `encode` returns."""

    def produce_json(topic: str, row: dict[str, Any]) -> None:
        value = encode(row)
        while True:
            try:
                producer.produce(topic, value)
                return
            except BufferError:  # confluent-kafka does not wait for space in its queue.
                producer.poll(0.001)

    def send(rows: int) -> Cost:
        produce = produce_json if is_kafka else producer.produce
        started_s = time.perf_counter()
        started_cpu_s = time.process_time()
        for start in range(0, rows, _ROWS_PER_POLL):
            for _ in range(min(_ROWS_PER_POLL, rows - start)):
                produce(topic, row)
            producer.poll(0)
        if producer.flush(_TIMEOUT_S):
            raise AssertionError(f"Not all of the {rows} rows were delivered.")
        return Cost(rows / (time.perf_counter() - started_s), (time.process_time() - started_cpu_s) / rows * 1e6)

    is_kafka = isinstance(clients, KafkaClients)
    if is_kafka:
        settings = {**settings, "delivery.report.only.error": True}  # This is the cheapest mode of the client.
    with contextlib.ExitStack() as stack:
        producer = open_producer(clients, topic, settings, stack)
        send(1)  # This row opens the connection.
        yield send


def _measure(
    session: Session, sample: Sample, system: System, settings: Settings, rows: int, encode: Encoder = _dump_json
) -> Cost:
    with system.topic(config={"schema": sample.schema} if system.name == RAYQUEUE else {}) as topic:
        worker = session.worker(session.node_apart_from(system.leader_node(topic)))
        with worker.prepare(_row_producer, system.clients, topic, settings, sample.row, encode) as send:
            session.prepare_page_cache(rows * _STORED_ROW_BYTES)
            cost: Cost = send(rows)
        system.check_message_count(topic, rows + 1)
    return cost


def run_types(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    settings = PRODUCER_TUNINGS[RAYQUEUE][0]
    rows = int(session.scaled(ROWS_PER_ROUND))
    turns = {}
    for name, sample in {"plain": PLAIN, **SAMPLES}.items():
        turns[name] = functools.partial(_measure, session, sample, system, settings, rows)
    cpu_us = {}
    for name, costs in session.alternate(turns).items():
        cpu_us[name] = [cost.cpu_us_per_row for cost in costs]
    return {metric: Figure(cpu_us[name], PLAIN.title, cpu_us["plain"]) for name, metric in CPU_METRICS.items()}


def run_rate(session: Session) -> dict[Metric, Figure]:
    rows = int(session.scaled(3 * ROWS_PER_ROUND))

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        def rate(encode: Encoder) -> float:
            return _measure(session, SAMPLES["ordinary"], system, settings, rows, encode).rows_per_second

        if system.name == RAYQUEUE:  # Its producer takes the dict itself.
            return dict.fromkeys((RATE, RATE_TO_MSGSPEC), rate(_dump_json))
        return {RATE: rate(_dump_json), RATE_TO_MSGSPEC: rate(msgspec.json.encode)}

    return session.compare(session.systems_for_writes(brokers=1), PRODUCER_TUNINGS, measure)


TYPES = Workload("row-types", list(CPU_METRICS.values()), run_types)
AGAINST_JSON = Workload("row-rate", in_both_modes(RATE, RATE_TO_MSGSPEC), run_rate)
