"""Two million single events in one partition: their disk space, and what the compression of their segments costs.

The events are the demo's flights. They repeat with new ids after 336,776 events, which is far beyond the reach of a
compressed frame. Four producers write them at random times, 1,000 a second, so each stored batch has one event.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import random
import shutil
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa
import ray.data

import rayqueue
from benchmarks import host
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import KAFKA, SEGMENT_BYTES, Settings, System, wait_until
from benchmarks.systems.kafka_clients import KafkaClients
from benchmarks.systems.rayqueue_cluster import RayqueueSystem
from benchmarks.workloads.base import Workload
from benchmarks.workloads.records import open_producer
from rayqueue.cli.demo.data import FLIGHTS_SCHEMA, read_flights
from rayqueue.cli.perf.latency import percentiles_ms
from rayqueue.client.conversion.rows import RowValidator
from rayqueue.client.network.client import response_of
from rayqueue.client.network.scheduler import Future
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.format import codec
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Empty
from rayqueue.common.protocol.controller import INIT_PRODUCER_ID, Endpoint
from rayqueue.common.protocol.replica import PRODUCE, ProduceBatch, ProduceRequest
from rayqueue.errors import check_code
from rayqueue.pipelines.datasets.connection import MetadataClient

_TITLE = "Two million single events"
DISK = Metric("history_disk", f"{_TITLE}: disk space", "bytes/record", target_ratio=0.6)
RANDOM_DISK = Metric("history_random_disk", f"{_TITLE}: disk space with random ids", "bytes/record")
BACKUP = Metric("history_backup", f"{_TITLE}: backup, to Kafka's disk", "bytes/record", target_ratio=0.5)
DICTS = Metric("history_dicts", "Compressed segments: dicts", "records/s", higher_is_better=True, target_ratio=0.8)
RAY_DATA = Metric("history_ray_data", "Compressed segments: Ray Data", "records/s", higher_is_better=True)
P99 = Metric("history_p99", "Write latency p99 during the compression, 1,000/s", "ms")

EVENTS = 2_000_000
READ_EVENTS = 160_000  # They are in the first two segments.
KAFKA_STEP = 10  # Kafka gets every tenth event. It stores each batch alone, so their number does not affect the mean.
PRODUCERS = 4
EVENTS_PER_S = 1_000
LATENCY_S = 2.0
LATENCY_STEP_S = 0.2  # The backlog is checked after each step.
TIMEOUT_S = 600.0

_PLAIN = {"segment.compression": "none"}
_COMPRESSED = {"segment.compression": "zstd"}
_NO_LIMIT = 1 << 30


class History(NamedTuple):
    """The events of a topic. An id is the number of its event, or else the text of a random UUID."""

    events: int
    has_random_ids: bool = False

    @property
    def schema(self) -> pa.Schema:
        return FLIGHTS_SCHEMA.set(0, pa.field("id", pa.string())) if self.has_random_ids else FLIGHTS_SCHEMA

    def generate(self, step: int = 1) -> Iterator[dict[str, Any]]:
        """Yields the events. The caller must encode each one before it takes the next."""
        generator = random.Random(0)
        flights = _flights(self.events)
        for number in range(0, self.events, step):
            event = flights[number % len(flights)]
            event["id"] = str(uuid.UUID(int=generator.getrandbits(128), version=4)) if self.has_random_ids else number
            yield event


@functools.cache
def _flights(limit: int) -> list[dict[str, Any]]:
    return list(read_flights().slice(0, limit).to_pylist())


# Writing


def _write_to_rayqueue(connection: dict[str, Any], topic: str, history: History) -> None:
    """Sends the batches that producers would send for single events, but a thousand of them in each request.

    A producer sends one batch for a partition in each request, so it would need about ten times as long.
    """
    generator = random.Random(1)
    time_ms = 1000 * (time.time() - history.events / EVENTS_PER_S)
    with contextlib.closing(MetadataClient(AdminConfig.parse(connection))) as client, ThreadPoolExecutor(1) as pool:
        info = client.topic(topic)
        leader = Endpoint(-1, info.partitions[0].host, info.partitions[0].port, "")
        writer = RowValidator(LogSchema(info.schema), topic).writer
        if writer is None:
            raise RuntimeError("This workload needs rayqueue's compiled extension.")
        ids = [client.run(client.metadata.call_broker(INIT_PRODUCER_ID, Empty())).producer_id for _ in range(PRODUCERS)]
        sequences = {producer_id: itertools.count() for producer_id in ids}

        async def send(batches: list[ProduceBatch], messages: list[bytes]) -> None:
            request = ProduceRequest(-1, int(TIMEOUT_S * 1000), batches)
            outcome: Future[Any] = Future()
            node = client.metadata.network.connection(leader)
            node.send(PRODUCE, request, lambda response, _: outcome.set_result(response), TIMEOUT_S, messages)
            for result in (await response_of(outcome)).results:
                check_code(result.error, result.message)

        events = history.generate()
        sent = pool.submit(lambda: None)  # The next request is encoded while the leader appends the previous one.
        for _ in range(0, history.events, MAX_SHORT_LIST):
            batches, messages = [], []
            for event in itertools.islice(events, MAX_SHORT_LIST):
                time_ms += generator.expovariate(EVENTS_PER_S / 1000)
                records = codec.RecordBuffer(_NO_LIMIT, True)
                records.append(writer.encode(event), None, None, None, int(time_ms), None, _NO_LIMIT)
                records.seal()
                message, crc, low, high, attributes = codec.write_buffers([records])
                producer_id = generator.choice(ids)
                identity = producer_id, 0, next(sequences[producer_id])
                fields = 1, low, high, attributes, crc, info.schema.version
                batches.append(ProduceBatch(info.topic_id, 0, -1, *identity, *fields))
                messages.append(message)
            sent.result()
            sent = pool.submit(client.run, send(batches, messages))
        sent.result()


def _write_to_kafka(clients: KafkaClients, topic: str, history: History) -> None:
    with contextlib.ExitStack() as stack:
        producer = open_producer(clients, topic, {"linger.ms": 0, "batch.num.messages": 1}, stack)
        for number, event in enumerate(history.generate(KAFKA_STEP), 1):
            producer.produce(topic, msgspec.json.encode(event))
            if not number % MAX_SHORT_LIST:
                producer.flush(TIMEOUT_S)
        producer.flush(TIMEOUT_S)


@contextlib.contextmanager
def _written(session: Session, history: History, config: Settings) -> Iterator[str]:
    """Yields a topic of rayqueue with the history. Only a quick run has smaller segments than the default ones."""
    system = session.rayqueue(brokers=1)
    config = {**config, "schema": history.schema, "segment.bytes": int(session.scaled(SEGMENT_BYTES))}
    with system.topic(config=config) as topic:
        session.log(f"  writing {history.events:,} events to {system.name}")
        worker = session.worker(system.leader_node(topic))
        worker.run(_write_to_rayqueue, system.connection, topic, history, timeout=TIMEOUT_S)
        system.check_message_count(topic, history.events)
        yield topic


# Sizes


def _kafka_bytes(session: Session, kafka: System, history: History) -> float:
    count = len(range(0, history.events, KAFKA_STEP))
    with kafka.topic() as topic:
        session.log(f"  writing {count:,} events to {kafka.name}")
        worker = session.worker(kafka.leader_node(topic))
        worker.run(_write_to_kafka, kafka.kafka_clients, topic, history, timeout=TIMEOUT_S)
        kafka.check_message_count(topic, count)
        return kafka.disk_bytes(topic) / count


def _compressed_bytes(system: System, admin: rayqueue.AdminClient, topic: str) -> int:
    """Waits for the compression of all closed segments, and returns the size of the topic's files."""
    wait_until(lambda: admin.describe_topic(topic).compression_backlog == 0, "the compression", TIMEOUT_S)
    if admin.describe_topic(topic).rows_per_batch != 1:
        raise AssertionError(f"Topic {topic} has batches with several events.")
    return system.disk_bytes(topic)


def _backup_bytes(session: Session, admin: rayqueue.AdminClient) -> int:
    """Returns the size of all files of the cluster's first backup."""
    node = session.nodes[0]
    store = node.directory / f"backup-{uuid.uuid4().hex}"
    session.log("  taking a backup")
    admin.alter_cluster_config({"backup.uri": store})
    try:
        admin.create_backup(timeout=TIMEOUT_S)
        return node.run(host.total_file_size, store, "**/*")
    finally:
        admin.alter_cluster_config({"backup.uri": None})
        node.run(shutil.rmtree, store, True)


# The writers' latency


@contextlib.contextmanager
def _timed_writer(connection: dict[str, Any], topic: str, partition: int) -> Iterator[Callable[[], list[int]]]:
    """Yields a load that writes for one step. It returns the time from each event's due time to its acknowledgement."""
    events = History(int(LATENCY_STEP_S * EVENTS_PER_S))

    def write() -> list[int]:
        def record(due_ns: int, error: Exception | None, _: object) -> None:
            if error is None:
                latencies_ns.append(time.monotonic_ns() - due_ns)

        latencies_ns: list[int] = []
        started_ns = time.monotonic_ns()
        for number, event in enumerate(events.generate()):
            due_ns = started_ns + number * 10**9 // EVENTS_PER_S
            time.sleep(max(0, due_ns - time.monotonic_ns()) / 1e9)
            producer.produce(topic, event, partition=partition, on_delivery=functools.partial(record, due_ns))
        producer.flush()
        if len(latencies_ns) != events.events:
            raise AssertionError(f"Only {len(latencies_ns)} of {events.events} events were acknowledged.")
        return latencies_ns

    with rayqueue.Producer({**connection, "linger.ms": 0}) as producer:
        write()  # This opens the connections.
        yield write


def _compare_latency(session: Session, admin: rayqueue.AdminClient, plain_topic: str) -> Figure:
    """Turns the compression of a long plain history on for a part of it in each round, and writes to another topic."""
    system = session.rayqueue(brokers=1)
    history = admin.describe_topic(plain_topic).partitions[0]
    node = system.leader_node(plain_topic)
    # The rounds and the warm-up share one half. On a fast machine, the other half is compressed just after the rounds.
    share = (history.size or 0) / 2 / (session.options.rounds + 1)
    steps = max(1, int(session.scaled(LATENCY_S) / LATENCY_STEP_S))

    def backlog() -> int:
        return admin.describe_topic(plain_topic).compression_backlog or 0

    def without_compression() -> float:
        session.prepare_page_cache(SEGMENT_BYTES)
        return percentiles_ms([latency for _ in range(steps) for latency in write()])["p99"]

    def with_compression() -> float:
        session.prepare_page_cache(SEGMENT_BYTES)
        admin.alter_topic_config(plain_topic, _COMPRESSED)
        before = backlog()
        latencies_ns = write()
        for _ in range(steps - 1):
            if before - backlog() < share:
                latencies_ns += write()
        if not session.options.quick and not backlog():
            raise AssertionError("The compression has ended during a round. Use fewer rounds.")
        admin.alter_topic_config(plain_topic, _PLAIN)
        wait_until(lambda: not backlog(), "the compression of the last segment", TIMEOUT_S)
        return percentiles_ms(latencies_ns)["p99"]

    replica_actors = sum(map(len, system.processes("replica").values()))
    with system.topic(replica_actors, {"schema": FLIGHTS_SCHEMA}) as topic:
        # The writer uses the process that compresses.
        partitions = admin.describe_topic(topic).partitions
        partition = next(one.partition for one in partitions if one.endpoint == history.endpoint)
        worker = session.worker(session.node_apart_from(node), 1)
        with worker.prepare(_timed_writer, system.connection, topic, partition) as write:
            rounds = session.alternate({True: with_compression, False: without_compression})
    return Figure(rounds[True], "without compression", rounds[False])


# Readers


@contextlib.contextmanager
def _dict_reader(connection: dict[str, Any], topic: str, count: int) -> Iterator[Callable[[], float]]:
    """Yields a load that reads the first events over a socket and returns the rate."""
    ids: list[int] = []

    def read() -> float:
        started_s = time.perf_counter()
        consumer.assign([rayqueue.TopicPartition(topic, 0, 0)])
        while len(ids) < count:
            messages = consumer.consume(min(MAX_SHORT_LIST, count - len(ids)), TIMEOUT_S)
            ids.extend([message.value["id"] for message in messages])
        return count / (time.perf_counter() - started_s)

    with rayqueue.Consumer({**connection, "mapped.reads": False}) as consumer:
        # Waiting at the end of the topic opens the connections, and prefetches nothing.
        end = consumer.get_watermark_offsets(rayqueue.TopicPartition(topic, 0))[1]
        consumer.assign([rayqueue.TopicPartition(topic, 0, end)])
        consumer.poll(0.05)
        yield read
    _check_ids(ids, count)


def _check_ids(ids: list[int], count: int) -> None:
    if sorted(ids) != list(range(count)):
        raise AssertionError(f"The {len(ids)} events that were read differ from the first {count} written ones.")


def _dict_rate(session: Session, system: RayqueueSystem, topic: str, count: int) -> float:
    worker = session.worker(session.node_apart_from(system.leader_node(topic)), 1)
    with worker.prepare(_dict_reader, system.connection, topic, count) as read:
        return float(read())


def _ray_data_rate(session: Session, system: RayqueueSystem, topic: str, count: int) -> float:
    # Ray stops idle workers. This short read starts them again before the clock starts.
    system.read_dataset(topic, end_offset=100).materialize()
    started_s = time.perf_counter()
    dataset = system.read_dataset(topic, end_offset=count)
    tables: list[pa.Table] = list(dataset.iter_batches(batch_size=None, batch_format="pyarrow"))
    seconds = time.perf_counter() - started_s
    _check_ids([event_id for table in tables for event_id in table["id"].to_pylist()], count)
    return count / seconds


def _compare_readers(session: Session, compressed: str) -> dict[Metric, Figure]:
    """Reads the start of the compressed history, and a plain copy of that part."""
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    system, count = session.rayqueue(brokers=1), int(session.scaled(READ_EVENTS))
    figures = {}
    with _written(session, History(count), _PLAIN) as plain:
        session.prepare_page_cache(0)
        for metric, rate in ((DICTS, _dict_rate), (RAY_DATA, _ray_data_rate)):
            turns = {topic: functools.partial(rate, session, system, topic, count) for topic in (compressed, plain)}
            rounds = session.alternate(turns)
            figures[metric] = Figure(rounds[compressed], "plain segments", rounds[plain])
    return figures


def run(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    events = int(session.scaled(EVENTS))
    flights, with_random_ids = History(events), History(events, has_random_ids=True)
    with rayqueue.AdminClient(**system.connection) as admin:
        # The history starts plain, as it does before an upgrade. It ends with the same files as with the defaults.
        with _written(session, flights, _PLAIN) as topic:
            figures = {P99: _compare_latency(session, admin, topic)}
            admin.alter_topic_config(topic, _COMPRESSED)
            sizes = {DISK: _compressed_bytes(system, admin, topic), BACKUP: _backup_bytes(session, admin)}
            figures |= _compare_readers(session, topic)
        with _written(session, with_random_ids, {}) as topic:
            sizes[RANDOM_DISK] = _compressed_bytes(system, admin, topic)

    peers = session.systems(brokers=1)[1:]
    kafka = {
        history: [_kafka_bytes(session, peer, history) for peer in peers] for history in (flights, with_random_ids)
    }
    for metric, history in ((DISK, flights), (BACKUP, flights), (RANDOM_DISK, with_random_ids)):
        figures[metric] = Figure([sizes[metric] / events], KAFKA if peers else None, kafka[history])
    return figures


WORKLOAD = Workload("history", [DISK, RANDOM_DISK, BACKUP, DICTS, RAY_DATA, P99], run)
