"""The rates of sources, the memory for a large file, and the cost of many files that are done.

A rate excludes the start of the worker. The files are older than the time for which a source watches a new file. They
are in a local directory, so these workloads need a single host.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.csv
import pyarrow.fs
import pyarrow.parquet as pq
import ray.data

import rayqueue
from benchmarks.bucket import serve_bucket
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import RAYQUEUE, wait_until
from benchmarks.systems.rayqueue_cluster import RayqueueSystem
from benchmarks.workloads.base import VALUE_SIZE, Workload
from rayqueue.pipelines.sources.files.stores import OLD_FILE_S, DirectoryFiles

LARGE_FILES = Metric("source_parquet", "Large Parquet files", "records/s", higher_is_better=True, target_ratio=0.8)
SMALL_FILES = Metric("source_small", "10,000 files of ten rows", "files/s", higher_is_better=True)
KAFKA_TOPIC = Metric("source_kafka", "A Kafka topic", "records/s", higher_is_better=True)
CSV_RATE = Metric("source_csv", "A CSV file of 2 GB", "MB/s", higher_is_better=True)
CSV_MEMORY = Metric("source_csv_memory", "The worker's peak memory for that file", "MB", target_ratio=1)
RESTART = Metric("source_restart", "Deployment until caught up, with 200,000 files that are done", "s")
POLL = Metric("source_poll", "The worker's CPU time for a poll of those files", "s")
DOCUMENTS = Metric(
    "source_documents",
    "Documents of 5 MB in a bucket that is 30 ms away",
    "MB/s",
    higher_is_better=True,
    target_ratio=0.8,
)
WIDE_CSV = Metric(
    "source_wide_csv",
    "CSV with 60 columns of floats in a bucket that is 30 ms away",
    "MB/s",
    higher_is_better=True,
    target_ratio=0.8,
)

LARGE_FILE_COUNT = 8
LARGE_FILE_ROWS = 1_000_000
SMALL_FILE_COUNT = 10_000
LOOP_FILE_COUNT = 500  # The loop would take minutes for all files.
KAFKA_RECORDS = 2_000_000
CSV_BYTES = 2_000_000_000
DONE_FILE_COUNT = 200_000
DOCUMENT_COUNT = 100
DOCUMENT_BYTES = 5_000_000
WIDE_CSV_ROWS = 100_000
TIMEOUT_S = 900.0

_SCHEMA = "id:int64,user:string,km:double,fare:double,note:string"
_source_numbers = itertools.count()


def _rides(count: int) -> pa.Table:
    random = np.random.default_rng(0)
    users = pa.array([f"user{number}" for number in range(1000)]).take(random.integers(0, 1000, count))
    notes = pa.array([f"a note of some length, number {number}" for number in range(50_000)])
    columns = {"id": np.arange(count), "user": users, "km": random.random(count), "fare": random.random(count)}
    return pa.table({**columns, "note": notes.take(random.integers(0, len(notes), count))})


@contextlib.contextmanager
def _old_files(session: Session, write: Callable[[Path], object]) -> Iterator[Path]:
    """Yields a directory with files that a source reads without waiting for further changes."""
    with tempfile.TemporaryDirectory(dir=session.options.data_dir) as parent:
        directory = Path(parent, "files")
        directory.mkdir()
        write(directory)
        os.sync()
        time.sleep(0 if session.options.quick else OLD_FILE_S)
        yield directory


def _deploy(system: RayqueueSystem, directory: Path, target: str, group_id: str) -> rayqueue.Stage:
    options = {"group_id": group_id, "poll_interval": "1h", "num_cpus": 0, **system.connection}
    return rayqueue.ingest_files(directory, target, **options)


@contextlib.contextmanager
def _idle_source(system: RayqueueSystem, files: Path) -> Iterator[tuple[rayqueue.Stage, Callable[[int], float]]]:
    """Yields a source, and a function that moves the files to it and returns the time for a number of rows."""
    landing = files.with_name("landing")
    landing.mkdir()

    def ingest(rows: int) -> float:
        started_s = time.monotonic()
        files.rename(landing / files.name)
        status = source.wait(TIMEOUT_S, until_caught_up=True)
        if status.records_out != rows:
            raise AssertionError(f"The source has written {status.records_out} rows instead of {rows}.")
        return time.monotonic() - started_s

    with system.topic(4, {"schema": _SCHEMA}) as target:
        source = _deploy(system, landing, target, f"source{next(_source_numbers)}")
        try:
            source.wait(TIMEOUT_S, until_caught_up=True)
            yield source, ingest
        finally:
            source.delete()
    (landing / files.name).rename(files)
    landing.rmdir()


def _ingest_s(system: RayqueueSystem, files: Path, rows: int) -> float:
    with _idle_source(system, files) as (_, ingest):
        return ingest(rows)


def _on_one_host(run: Callable[[Session], dict[Metric, Figure]]) -> Callable[[Session], dict[Metric, Figure]]:
    def checked(session: Session) -> dict[Metric, Figure]:
        if len({node.address for node in session.nodes}) > 1:
            session.log("Skipping a source of files, because its directory is on one host.")
            return {}
        return run(session)

    return checked


def run_large_files(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    table = _rides(int(session.scaled(LARGE_FILE_ROWS)))
    rows = LARGE_FILE_COUNT * table.num_rows

    def write(directory: Path) -> None:
        for number in range(LARGE_FILE_COUNT):
            pq.write_table(table, directory / f"{number}.parquet")

    def with_source() -> float:
        session.prepare_page_cache(LARGE_FILE_COUNT * table.nbytes)
        return rows / _ingest_s(system, files, rows)

    def with_ray_data() -> float:
        session.prepare_page_cache(LARGE_FILE_COUNT * table.nbytes)
        with system.topic(4, {"schema": _SCHEMA}) as target:
            started_s = time.monotonic()
            written = rayqueue.write_topic(ray.data.read_parquet(str(files)), target, **system.connection)
            return written.records / (time.monotonic() - started_s)

    with _old_files(session, write) as files:
        rates = session.alternate({RAYQUEUE: with_source, "write_topic": with_ray_data})
    return {LARGE_FILES: Figure(rates[RAYQUEUE], "write_topic", rates["write_topic"])}


def run_small_files(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    count = int(session.scaled(SMALL_FILE_COUNT))
    table = _rides(10)

    def write(directory: Path) -> None:
        for number in range(count):
            pq.write_table(table, directory / f"{number}.parquet")

    def with_loop() -> float:
        paths = sorted(files.iterdir())[:LOOP_FILE_COUNT]
        with (
            system.topic(4, {"schema": _SCHEMA}) as target,
            system.topic(1, {"cleanup.policy": "compact"}) as ledger,
            rayqueue.Producer(transactional_id="loop", **system.connection) as producer,
        ):
            producer.init_transactions()
            started_s = time.monotonic()
            for path in paths:
                producer.begin_transaction()
                producer.produce_batch(target, pq.read_table(path))
                producer.produce(ledger, b"done", path.name)
                producer.commit_transaction()
            return len(paths) / (time.monotonic() - started_s)

    with _old_files(session, write) as files:
        rates = session.alternate({RAYQUEUE: lambda: count / _ingest_s(system, files, 10 * count), "loop": with_loop})
    return {SMALL_FILES: Figure(rates[RAYQUEUE], "a transaction for each file", rates["loop"])}


def _worker_process() -> psutil.Process:
    """Returns the process of the only worker of a stage in the Ray instance that this process has started."""
    (worker,) = [one for one in psutil.Process().children(True) if "StageWorkerActor" in " ".join(one.cmdline())]
    return worker


def _peak_memory_mb(process: psutil.Process) -> float:
    for line in Path(f"/proc/{process.pid}/status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024 / 1e6
    raise AssertionError("The kernel does not report the peak memory of a process.")


def run_large_csv(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    table = _rides(100_000)
    with_header = pa.BufferOutputStream()
    pyarrow.csv.write_csv(table, with_header)
    header, _, block = with_header.getvalue().to_pybytes().partition(b"\n")
    blocks = round(session.scaled(CSV_BYTES) / len(block))

    def write(directory: Path) -> None:
        with open(directory / "rides.csv", "wb") as file:
            file.writelines([header + b"\n", *[block] * blocks])

    def measure() -> dict[Metric, float]:
        with _idle_source(system, files) as (_, ingest):
            rate = blocks * len(block) / 1e6 / ingest(blocks * table.num_rows)
            return {CSV_RATE: rate, CSV_MEMORY: _peak_memory_mb(_worker_process())}

    with _old_files(session, write) as files:
        figures = session.repeat(measure)
    return {CSV_RATE: figures[CSV_RATE], CSV_MEMORY: Figure(figures[CSV_MEMORY].values, "the limit", [500.0])}


def run_done_files(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    count = int(session.scaled(DONE_FILE_COUNT))

    def write(directory: Path) -> None:
        for number in range(count):
            day = directory / f"{number // 1000:03}"
            day.mkdir(exist_ok=True)
            (day / f"ride-{number:08}.jsonl").write_text(f'{{"id": {number}}}\n')

    def listing_s() -> float:
        started_s = time.process_time()
        list(DirectoryFiles(str(files.with_name("landing"))).list_files(bool))
        return time.process_time() - started_s

    def restart() -> dict[Metric, float]:
        source.stop()
        started_s = time.monotonic()
        with _deploy(system, files.with_name("landing"), first.target, first.group_id) as restarted:
            restarted.wait(TIMEOUT_S, until_caught_up=True)
            restart_s = time.monotonic() - started_s
            worker = _worker_process()
            polls_s = []
            for _ in range(3):
                before_s = sum(worker.cpu_times()[:2])
                restarted.wait(TIMEOUT_S, until_caught_up=True)
                polls_s.append(sum(worker.cpu_times()[:2]) - before_s)
        return {RESTART: restart_s, POLL: statistics.median(polls_s)}

    with _old_files(session, write) as files, _idle_source(system, files) as (source, ingest):
        ingest(count)
        first = source.status()
        figures = session.repeat(restart)
        listings_s = [listing_s() for _ in figures[POLL].values]
    return {RESTART: figures[RESTART], POLL: Figure(figures[POLL].values, "the listing", listings_s)}


def _bucket_rate(
    session: Session, system: RayqueueSystem, target: str, objects: dict[str, bytes], rows: int, delay_s: float
) -> float:
    """Returns the MB/s at which a running source reads new objects."""
    size = sum(map(len, objects.values()))
    options = {"group_id": f"source{next(_source_numbers)}", "poll_interval": "1h", "num_cpus": 0, **system.connection}
    with serve_bucket() as bucket:
        source = rayqueue.ingest_files(bucket.uri, target, runtime_env={"env_vars": bucket.environment}, **options)
        try:
            source.wait(TIMEOUT_S, until_caught_up=True)
            session.prepare_page_cache(size)
            bucket.objects = objects
            bucket.delay_s = delay_s
            started_s = time.monotonic()
            written = source.wait(TIMEOUT_S, until_caught_up=True).records_out
            if written != rows:
                raise AssertionError(f"The source has written {written} rows instead of {rows}.")
            return size / 1e6 / (time.monotonic() - started_s)
        finally:
            source.delete()


def run_wide_csv(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    random = np.random.default_rng(0)
    table = pa.table({f"c{number}": random.random(int(session.scaled(WIDE_CSV_ROWS))) for number in range(60)})
    text = pa.BufferOutputStream()
    pyarrow.csv.write_csv(table, text)
    objects = dict.fromkeys(("0.csv", "1.csv"), text.getvalue().to_pybytes())

    def with_source() -> float:
        with system.topic(4, {"schema": ",".join(f"{name}:double" for name in table.column_names)}) as target:
            return _bucket_rate(session, system, target, objects, len(objects) * table.num_rows, 0.03)

    def with_ray_data() -> float:
        with serve_bucket() as bucket:
            bucket.objects = objects
            bucket.delay_s = 0.03
            endpoint = bucket.environment["AWS_ENDPOINT_URL"]
            store = pyarrow.fs.S3FileSystem(anonymous=True, region="us-east-1", endpoint_override=endpoint)
            started_s = time.monotonic()
            ray.data.read_csv([f"bucket/{key}" for key in objects], filesystem=store).materialize()
            return sum(map(len, objects.values())) / 1e6 / (time.monotonic() - started_s)

    with_ray_data()  # The rate of the source also excludes the start of its worker.
    rates = session.alternate({RAYQUEUE: with_source, "read_csv": with_ray_data})
    return {WIDE_CSV: Figure(rates[RAYQUEUE], "Ray Data's read", rates["read_csv"])}


def run_documents(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    count = max(2, int(session.scaled(DOCUMENT_COUNT)))
    documents = dict.fromkeys((f"{number}.pdf" for number in range(count)), os.urandom(DOCUMENT_BYTES))

    def measure(delay_s: float) -> float:
        config = {"schema": "bytes:binary", "max.message.bytes": 2 * DOCUMENT_BYTES}
        with system.topic(4, config) as target:
            return _bucket_rate(session, system, target, documents, count, delay_s)

    rates = session.alternate({RAYQUEUE: lambda: measure(0.03), "near": lambda: measure(0.0)})
    return {DOCUMENTS: Figure(rates[RAYQUEUE], "the same without the delay", rates["near"])}


def run_kafka(session: Session) -> dict[Metric, Figure]:
    """Copies from Apache Kafka. Without that, rayqueue's own Kafka port takes its place."""
    import confluent_kafka

    system, *others = session.systems(brokers=1)
    assert isinstance(system, RayqueueSystem)
    kafka = others[0] if others else system
    config: dict[str, Any] = {"bootstrap.servers": kafka.kafka_clients.bootstrap_servers}
    count = int(session.scaled(KAFKA_RECORDS))

    def with_loop() -> float:
        # The default backoff and larger calls would make the loop several times slower.
        settings = {"group.id": "loop", "enable.auto.commit": False, "fetch.queue.backoff.ms": 5}
        consumer = confluent_kafka.Consumer(config | settings)
        with contextlib.closing(consumer):
            consumer.assign([confluent_kafka.TopicPartition(topic, partition, 0) for partition in range(4)])
            remaining = count - len(consumer.consume(1, TIMEOUT_S))
            started_s = time.monotonic()
            while remaining:
                for message in consumer.consume(min(remaining, 500), 1.0):
                    message.key()
                    message.value()
                    remaining -= 1
            return count / (time.monotonic() - started_s)

    def with_source() -> float:
        with system.topic(4) as target, rayqueue.Consumer(**system.connection) as consumer:
            options = {"group_id": f"source{next(_source_numbers)}", "num_cpus": 0, **system.connection}
            source = rayqueue.ingest_kafka(topic, target, kafka_config=config, **options)

            def written() -> int:
                return sum(consumer.get_watermark_offsets((target, partition)).high for partition in range(4))

            try:
                wait_until(written, "the first copied records", TIMEOUT_S)
                remaining = count - written()
                started_s = time.monotonic()
                wait_until(lambda: written() >= count, "the last copied records", TIMEOUT_S)
                return remaining / (time.monotonic() - started_s)
            finally:
                source.delete()

    with kafka.topic(4) as topic:
        producer = confluent_kafka.Producer({**config, "linger.ms": 50, "queue.buffering.max.messages": count})
        value = bytes(VALUE_SIZE)
        for number in range(count):
            producer.produce(topic, value, b"user%d" % (number % 1000))
        producer.flush()
        kafka.check_message_count(topic, count)
        rates = session.alternate({RAYQUEUE: with_source, "loop": with_loop})
    return {KAFKA_TOPIC: Figure(rates[RAYQUEUE], "a loop that only reads", rates["loop"])}


LARGE = Workload("source-parquet", [LARGE_FILES], _on_one_host(run_large_files))
SMALL = Workload("source-small-files", [SMALL_FILES], _on_one_host(run_small_files))
KAFKA = Workload("source-kafka", [KAFKA_TOPIC], run_kafka)
CSV = Workload("source-csv", [CSV_RATE, CSV_MEMORY], _on_one_host(run_large_csv))
DONE = Workload("source-done-files", [RESTART, POLL], _on_one_host(run_done_files))
DISTANT_DOCUMENTS = Workload("source-documents", [DOCUMENTS], _on_one_host(run_documents))
DISTANT_CSV = Workload("source-wide-csv", [WIDE_CSV], _on_one_host(run_wide_csv))
