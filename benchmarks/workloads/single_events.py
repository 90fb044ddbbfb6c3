"""Reading a history that several services have written one event at a time, so that each stored batch has one row.

confluent-kafka writes the same JSON to both systems, because it can limit a batch to one record without waiting for
each acknowledgement. A workload writes its histories once, and all its readers and rounds share them.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import logging
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import confluent_kafka
import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import ray.data

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import DEFAULT_TUNINGS, Session
from benchmarks.systems.base import KAFKA, CpuMeter, Settings, System, wait_until
from benchmarks.systems.kafka_clients import KafkaClients
from benchmarks.systems.rayqueue_cluster import RayqueueSystem
from benchmarks.workloads.base import Workload
from benchmarks.workloads.records import CONSUMER_TUNINGS, open_producer
from benchmarks.workloads.stages import running_stage
from benchmarks.workloads.tiering import TIERED, admin_with_store

PARTITIONS = 2  # `read_kafka` runs one task per partition.
PRODUCERS = 4
TRANSACTION_EVENTS = 4  # The keys spread them over the partitions, so there is a marker for about two rows.
TRANSACTIONS_PER_ABORT = 10
RECORDS_PER_CALL = 1000
TABLE_ROWS = 20_000
TIMEOUT_S = 300.0

_COMMON_COLUMNS = 10
_COMMON_SCHEMA = (
    "user:string,id:int64,city:string,paid:bool,amount:double,tags:list<string>,note:string,quantity:int64,"
    "product:string,created:timestamp[us, UTC]"
)
_CITIES = ("Zürich", "São Paulo", "Oslo", "Kraków", "Montréal")
_TAGS = ["new", "gift", "café"]
_FIRST_TIME = datetime(2026, 1, 31, tzinfo=UTC)
_PRODUCER_SETTINGS = {
    "linger.ms": 0,
    "batch.num.messages": 1,
    "partitioner": "murmur2_random",  # rayqueue's producer gives a table's rows the same partitions.
    "retry.backoff.ms": 1,  # Kafka rejects a transaction until it has written the markers of the previous one.
}

type Event = dict[str, Any]


@dataclass(frozen=True)
class History:
    """The events of a topic. An event's id determines all its values.

    Attributes:
        columns: The number of fields of an event.
        events: The number of written events, including the aborted ones.
        is_transactional: Whether the producers write small transactions, and abort some of them.
    """

    columns: int
    events: int
    is_transactional: bool = False

    @property
    def typed_config(self) -> Settings:
        further = "".join(f",f{column}:double" for column in range(_COMMON_COLUMNS, self.columns))
        return {"schema": _COMMON_SCHEMA + further, "key.column": "user"}

    def event(self, event_id: int) -> Event:
        return {
            "user": f"u{event_id * 7919 % 5000}",
            "id": event_id,
            "city": _CITIES[event_id % len(_CITIES)],
            "paid": event_id % 3 == 0,
            "amount": event_id / 8,
            "tags": _TAGS[: event_id % 4],
            "note": f"{pow(event_id + 2, 101, 2**127 - 1):x}"[: event_id % 30],  # These digits do not repeat.
            "quantity": event_id % 9,
            "product": f"p{event_id % 300}",
            "created": _FIRST_TIME + timedelta(milliseconds=event_id),
            **{f"f{column}": round(event_id / column, 3) for column in range(_COMMON_COLUMNS, self.columns)},
        }

    def is_aborted(self, event_id: int) -> bool:
        return self.is_transactional and event_id // TRANSACTION_EVENTS % TRANSACTIONS_PER_ABORT == 0

    def committed_ids(self) -> list[int]:
        return list(itertools.filterfalse(self.is_aborted, range(self.events)))

    def check(self, ids: Sequence[int], samples: Sequence[Event]) -> None:
        """Raises `AssertionError` unless `ids` has each committed event once, and the samples have the right values."""
        if sorted(ids) != self.committed_ids():
            raise AssertionError(f"The {len(ids)} events that were read differ from the committed events.")
        for sample in samples:
            expected = self.event(sample["id"])
            # JSON has a time as text, and pandas has a list as an array.
            actual = sample | {"created": datetime.fromisoformat(str(sample["created"])), "tags": list(sample["tags"])}
            if any(actual[name] != value for name, value in expected.items()):
                raise AssertionError(f"The event {expected} was read as {sample}.")

    def check_tables(self, tables: Sequence[pa.Table]) -> None:
        ids = [event_id for table in tables for event_id in table["id"].to_pylist()]
        self.check(ids, [row for table in tables for row in table.slice(table.num_rows // 2, 1).to_pylist()])


class Topic(NamedTuple):
    """A topic that holds a history."""

    system: System
    name: str
    history: History


class Cost(NamedTuple):
    """The result of reading a history once."""

    records_per_second: float
    server_cpu_us_per_record: float


# Metrics


def _rate_metric(key: str, title: str, target_ratio: float | None = None) -> Metric:
    return Metric(key, title, "records/s", higher_is_better=True, target_ratio=target_ratio)


class ConsumerMetrics(NamedTuple):
    """The metrics that every history has."""

    dicts: Metric
    frames: Metric
    untyped: Metric
    dicts_to_msgspec: Metric
    untyped_msgspec: Metric
    typed_cpu: Metric
    untyped_cpu: Metric


def _consumer_metrics(
    key: str, title: str, has_targets: bool = True, untyped_target: float | None = None
) -> ConsumerMetrics:
    return ConsumerMetrics(
        _rate_metric(f"{key}_dicts", f"{title}: dicts", 1.0 if has_targets else None),
        _rate_metric(f"{key}_frames", f"{title}: DataFrames", 2.0 if has_targets else None),
        _rate_metric(f"{key}_untyped", f"{title}: untyped JSON", untyped_target),
        _rate_metric(f"{key}_dicts_to_msgspec", f"{title}: dicts, to Kafka with msgspec"),
        _rate_metric(f"{key}_untyped_msgspec", f"{title}: untyped, both with msgspec"),
        Metric(f"{key}_typed_cpu", f"{title}: server CPU of a typed read", "µs/record"),
        Metric(f"{key}_untyped_cpu", f"{title}: server CPU of an untyped read", "µs/record"),
    )


NARROW_METRICS = _consumer_metrics("events_10", "Single events, 10 columns")
WIDE_METRICS = _consumer_metrics("events_100", "Single events, 100 columns", untyped_target=1.0)
TRANSACTION_METRICS = _consumer_metrics("events_transactions", "Small transactions, 10 columns", has_targets=False)
STAGE_RATE = _rate_metric("events_10_stage", "Single events, 10 columns: an empty stage", 1.0)
RAY_DATA_RATE = _rate_metric("events_10_ray_data", "Single events, 10 columns: Ray Data", 2.0)
TIERING_CPU = Metric("events_10_tiering", "Single events, 10 columns: CPU of tiering", "µs/record", target_ratio=4.0)

NARROW_EVENTS = 100_000
WIDE_EVENTS = 15_000
TRANSACTIONAL_EVENTS = 10_000


# Writing


def _produce(producer: Any, topic: str, event: Event) -> None:
    producer.produce(topic, msgspec.json.encode(event), event["user"])


def _flush(producer: Any) -> None:
    if producer.flush(TIMEOUT_S):
        raise TimeoutError(f"Not all events were acknowledged within {TIMEOUT_S:g} s.")


def _write_events(clients: KafkaClients, topic: str, history: History) -> None:
    with contextlib.ExitStack() as stack:
        producers = [open_producer(clients, topic, _PRODUCER_SETTINGS, stack) for _ in range(PRODUCERS)]
        for start in range(0, history.events, RECORDS_PER_CALL):
            for event_id in range(start, min(start + RECORDS_PER_CALL, history.events)):
                _produce(producers[event_id % PRODUCERS], topic, history.event(event_id))
            for producer in producers:  # No producer gets far ahead, so their batches stay interleaved.
                _flush(producer)


def _write_transactions(clients: KafkaClients, topic: str, history: History) -> None:
    def write(number: int) -> None:
        settings = {**_PRODUCER_SETTINGS, "transactional.id": f"{topic}-{number}"}
        producer = open_producer(clients, topic, settings, stack)
        producer.init_transactions(TIMEOUT_S)
        for start in range(0, history.events, TRANSACTION_EVENTS)[number::PRODUCERS]:
            producer.begin_transaction()
            for event_id in range(start, min(start + TRANSACTION_EVENTS, history.events)):
                _produce(producer, topic, history.event(event_id))
            if history.is_aborted(start):
                _flush(producer)  # Otherwise the client discards the events before they reach the log.
                producer.abort_transaction(TIMEOUT_S)
            else:
                producer.commit_transaction(TIMEOUT_S)

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(PRODUCERS) as pool:
        list(pool.map(write, range(PRODUCERS)))


def _write_tables(connection: dict[str, Any], topic: str, history: History) -> None:
    table = pa.Table.from_pylist([history.event(event_id) for event_id in range(history.events)])
    with rayqueue.Producer(**connection) as producer:
        for batch in table.to_batches(TABLE_ROWS):
            producer.produce_batch(topic, batch).result(TIMEOUT_S)


class Topics(NamedTuple):
    """The copies of one history. `kafka` is None in a run without Kafka."""

    typed: Topic
    untyped: Topic
    kafka: Topic | None


@contextlib.contextmanager
def _written_topic(session: Session, history: History, system: System, config: Settings) -> Iterator[Topic]:
    with system.topic(PARTITIONS, config) as name:
        session.log(f"  writing {history.events:,} events to {system.name}")
        writer = _write_transactions if history.is_transactional else _write_events
        session.worker(system.leader_node(name)).run(writer, system.kafka_clients, name, history, timeout=TIMEOUT_S)
        yield Topic(system, name, history)


@contextlib.contextmanager
def _written(session: Session, history: History) -> Iterator[Topics]:
    def write(system: System, config: Settings) -> Topic:
        return stack.enter_context(_written_topic(session, history, system, config))

    ours, *peers = session.systems(brokers=1)
    with contextlib.ExitStack() as stack:
        topics = Topics(write(ours, history.typed_config), write(ours, {}), write(peers[0], {}) if peers else None)
        session.prepare_page_cache(0)
        yield topics


# Consumers

type Reader = Callable[[Any, int], tuple[list[int], Event]]
"""Takes a consumer and the number of unread events. It returns the ids of the next events, and one of those events."""


def _messages(consumer: Any, unread: int) -> Any:
    # confluent-kafka waits until it has as many messages as the caller has requested.
    messages = consumer.consume(min(RECORDS_PER_CALL, unread), TIMEOUT_S)
    if not messages:
        raise TimeoutError(f"The last {unread} events did not arrive within {TIMEOUT_S:g} s.")
    return messages


def _read_dicts(consumer: Any, unread: int) -> tuple[list[int], Event]:
    events = [message.value for message in _messages(consumer, unread)]
    return [event["id"] for event in events], events[-1]


def _read_json(decode: Callable[[bytes], Event], consumer: Any, unread: int) -> tuple[list[int], Event]:
    if isinstance(consumer, rayqueue.Consumer):
        events = [decode(message.value) for message in _messages(consumer, unread)]
    else:
        events = [decode(message.value()) for message in _messages(consumer, unread)]
    return [event["id"] for event in events], events[-1]


def _read_frame(consumer: Any, unread: int) -> tuple[list[int], Event]:
    frame = consumer.consume_arrow(timeout=TIMEOUT_S).to_pandas()
    if frame.empty:
        raise TimeoutError(f"The last {unread} events did not arrive within {TIMEOUT_S:g} s.")
    return frame["id"].tolist(), frame.iloc[-1].to_dict()


@contextlib.contextmanager
def _consumer(
    clients: Any, topic: str, history: History, read: Reader, settings: Settings
) -> Iterator[Callable[[], float]]:
    """Yields a load that reads the history over a socket and returns the rate. Checks the events afterwards."""
    ids: list[int] = []
    samples: list[Event] = []
    count = len(history.committed_ids())

    def read_all() -> float:
        started_s = time.perf_counter()
        consumer.assign(partitions)
        while len(ids) < count:
            new_ids, sample = read(consumer, count - len(ids))
            ids.extend(new_ids)
            samples.append(sample)
        return count / (time.perf_counter() - started_s)

    settings = {**settings, "isolation.level": "read_committed"}
    library: Any
    if isinstance(clients, KafkaClients):
        library, config = confluent_kafka, clients.config({"group.id": "unused", "enable.auto.commit": False})
    else:
        library, config = rayqueue, {**clients.connection, "mapped.reads": False}
    with contextlib.closing(library.Consumer({**config, **settings})) as consumer:
        partitions = [library.TopicPartition(topic, number, 0) for number in range(PARTITIONS)]
        # Waiting at the end of the topic opens the connections, and prefetches nothing.
        ends = [consumer.get_watermark_offsets(partition)[1] for partition in partitions]
        consumer.assign([library.TopicPartition(topic, number, end) for number, end in enumerate(ends)])
        consumer.poll(0.05)
        yield read_all
    history.check(ids, samples)


def _consumer_cost(session: Session, topic: Topic, read: Reader, settings: Settings) -> Cost:
    system, count = topic.system, len(topic.history.committed_ids())
    worker = session.worker(session.node_apart_from(system.leader_node(topic.name)))
    with worker.prepare(_consumer, system.clients, topic.name, topic.history, read, settings) as read_all:
        meter = CpuMeter(system.processes())
        return Cost(read_all(), meter.microseconds_per(count))


def _rates(costs: Sequence[Cost]) -> list[float]:
    return [cost.records_per_second for cost in costs]


def _server_cpu_us(costs: Sequence[Cost]) -> list[float]:
    return [cost.server_cpu_us_per_record for cost in costs]


def _compare_consumers(
    session: Session, topics: Topics, metrics: ConsumerMetrics, includes_stage: bool = False
) -> dict[Metric, Figure]:
    """Alternates all readers that have Kafka's consumer as their peer."""

    def turn(topic: Topic, read: Reader, settings: Settings | None = None) -> Callable[[], Cost]:
        return functools.partial(_consumer_cost, session, topic, read, settings or {})

    def best_of_kafka(read: Reader) -> list[Cost]:
        candidates = [rounds[read, number] for number in range(len(tunings))] if topics.kafka else []
        return max(candidates, key=lambda costs: statistics.median(_rates(costs)), default=[])

    with_json = functools.partial(_read_json, json.loads)
    with_msgspec = functools.partial(_read_json, msgspec.json.decode)
    tunings = CONSUMER_TUNINGS[KAFKA]
    turns: dict[object, Callable[[], Any]] = {
        metrics.dicts: turn(topics.typed, _read_dicts),
        metrics.frames: turn(topics.typed, _read_frame),
        metrics.untyped: turn(topics.untyped, with_json),
        metrics.untyped_msgspec: turn(topics.untyped, with_msgspec),
    }
    if topics.kafka:
        for read, (number, settings) in itertools.product((with_json, with_msgspec), enumerate(tunings)):
            turns[read, number] = turn(topics.kafka, read, settings)
    if includes_stage:
        turns[STAGE_RATE] = functools.partial(_stage_rate, session.rayqueue(brokers=1), topics.typed)
    rounds = session.alternate(turns)

    peer = KAFKA if topics.kafka else None
    kafka_json, kafka_msgspec = best_of_kafka(with_json), best_of_kafka(with_msgspec)
    figures = {
        metrics.dicts: Figure(_rates(rounds[metrics.dicts]), peer, _rates(kafka_json)),
        metrics.frames: Figure(_rates(rounds[metrics.frames]), peer, _rates(kafka_json)),
        metrics.untyped: Figure(_rates(rounds[metrics.untyped]), peer, _rates(kafka_json)),
        metrics.dicts_to_msgspec: Figure(_rates(rounds[metrics.dicts]), peer, _rates(kafka_msgspec)),
        metrics.untyped_msgspec: Figure(_rates(rounds[metrics.untyped_msgspec]), peer, _rates(kafka_msgspec)),
        metrics.typed_cpu: Figure(_server_cpu_us(rounds[metrics.dicts]), peer, _server_cpu_us(kafka_json)),
        metrics.untyped_cpu: Figure(_server_cpu_us(rounds[metrics.untyped]), peer, _server_cpu_us(kafka_json)),
    }
    if includes_stage:
        figures[STAGE_RATE] = Figure(rounds[STAGE_RATE], peer, _rates(kafka_json))
    return figures


# A stage


class _TimedSink:
    """A stage's function that keeps its batches. After the last one, it checks them and writes its rate to a topic.

    A worker constructs its function after it has started, and before it joins the group. The time therefore includes
    the first fetch, however many events the first call receives.
    """

    def __init__(self, history: History, connection: dict[str, Any], rate_topic: str) -> None:
        self._history = history
        self._connection = connection
        self._rate_topic = rate_topic
        self._batches: list[pa.Table] = []
        self._unread = history.events
        self._started_s = time.perf_counter()

    def __call__(self, batch: pa.Table) -> None:
        self._batches.append(batch)
        self._unread -= batch.num_rows
        if self._unread <= 0:
            rate = self._history.events / (time.perf_counter() - self._started_s)
            self._history.check_tables(self._batches)
            with rayqueue.Producer(**self._connection) as producer:
                producer.produce(self._rate_topic, {"rate": rate}).result(TIMEOUT_S)


def _stage_rate(system: RayqueueSystem, topic: Topic) -> float:
    with (
        system.topic(config={"schema": "rate:double"}) as rates,
        rayqueue.Consumer(rates, auto_offset_reset="earliest", **system.connection) as consumer,
    ):
        arguments = [topic.history, system.connection, rates]
        with running_stage(system, _TimedSink, topic.name, None, fn_constructor_args=arguments) as stage:
            message = consumer.poll(TIMEOUT_S)  # Polling the stage's status would take CPU time from the worker.
            if message is None:
                raise AssertionError(f"The stage did not receive the committed events: {stage.status()}")
            return float(message.value["rate"])


# Ray Data


def _compare_ray_data(session: Session, topics: Topics) -> dict[Metric, Figure]:
    """Compares `read_topic` with `read_kafka`, whose time does not include parsing the JSON."""
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    names = {topic.system: topic.name for topic in (topics.typed, topics.kafka) if topic}
    history = topics.typed.history

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        # Ray stops idle workers. This short read starts them again before the clock starts.
        system.read_dataset(names[system], end_offset=100).materialize()
        started_s = time.perf_counter()
        dataset = system.read_dataset(names[system])
        tables: list[pa.Table] = list(dataset.iter_batches(batch_size=None, batch_format="pyarrow"))
        seconds = time.perf_counter() - started_s
        if system.name == KAFKA:
            values = [value for table in tables for value in table["value"].to_pylist()]
            ids = [msgspec.json.decode(value)["id"] for value in values]
            history.check(ids, [json.loads(value) for value in values[::RECORDS_PER_CALL]])
        else:
            history.check_tables(tables)
        return {RAY_DATA_RATE: history.events / seconds}

    return session.compare(list(names), DEFAULT_TUNINGS, measure, peer="read_kafka")


# Tiering


def _compare_tiering(session: Session, singles: Topic) -> dict[Metric, Figure]:
    """Measures the broker's processes. Each round uploads the whole history, and then deletes the uploaded files."""
    system, history = session.rayqueue(brokers=1), singles.history

    def measure(topic: str) -> float:
        def is_uploaded() -> bool:
            return all(one.tiered_offset == one.end_offset for one in admin.describe_topic(topic).partitions)

        session.prepare_page_cache(system.disk_bytes(tables))
        meter = CpuMeter(system.broker_processes())
        admin.alter_topic_config(topic, TIERED)
        wait_until(is_uploaded, "the upload of the history", TIMEOUT_S)
        cpu_us = meter.microseconds_per(history.events)
        directory = Path(admin.describe_topic(topic).remote_uri or "")
        history.check_tables([pq.ParquetFile(path).read() for path in directory.glob("data/*/*.parquet")])
        admin.alter_topic_config(topic, {"remote.storage.enable": False, "remote.log.delete.on.disable": True})
        wait_until(lambda: not directory.exists(), "the uploaded files to be deleted")
        return cpu_us

    with admin_with_store(session) as admin, system.topic(PARTITIONS, history.typed_config) as tables:
        session.worker(system.leader_node(tables)).run(_write_tables, system.connection, tables, history)
        rounds = session.alternate({topic: functools.partial(measure, topic) for topic in (singles.name, tables)})
    return {TIERING_CPU: Figure(rounds[singles.name], "written as tables", rounds[tables])}


def run_narrow(session: Session) -> dict[Metric, Figure]:
    with _written(session, History(10, int(session.scaled(NARROW_EVENTS)))) as topics:
        figures = _compare_consumers(session, topics, NARROW_METRICS, includes_stage=True)
        return figures | _compare_ray_data(session, topics)


def run_tiering(session: Session) -> dict[Metric, Figure]:
    history = History(10, int(session.scaled(NARROW_EVENTS)))
    with _written_topic(session, history, session.rayqueue(brokers=1), history.typed_config) as topic:
        return _compare_tiering(session, topic)


def run_wide(session: Session) -> dict[Metric, Figure]:
    with _written(session, History(100, int(session.scaled(WIDE_EVENTS)))) as topics:
        return _compare_consumers(session, topics, WIDE_METRICS)


def run_transactions(session: Session) -> dict[Metric, Figure]:
    with _written(session, History(10, int(session.scaled(TRANSACTIONAL_EVENTS)), is_transactional=True)) as topics:
        return _compare_consumers(session, topics, TRANSACTION_METRICS)


NARROW = Workload("events-10", [*NARROW_METRICS, STAGE_RATE, RAY_DATA_RATE], run_narrow)
TIERING = Workload("events-tiering", [TIERING_CPU], run_tiering)
WIDE = Workload("events-100", WIDE_METRICS, run_wide)
TRANSACTIONS = Workload("events-transactions", TRANSACTION_METRICS, run_transactions)
