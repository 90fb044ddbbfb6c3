"""How the throughput grows with the hosts, when each host's link or its model is the limit.

`benchmarks.multihost` builds the hosts. Their links are so slow that two cores can fill all of them. Each host runs one
broker of each system, and one worker of the stage. The clients, the source and the sink run on the head, whose link has
no limit.

Rates count only the bytes of the values. The headers of the packets also use the links, so no system reaches the limit.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import ray

import rayqueue
from benchmarks import host
from benchmarks.metrics import Figure, Metric
from benchmarks.nodes import Node, label_selector
from benchmarks.session import Session, Tunings
from benchmarks.systems import kafka_install
from benchmarks.systems.base import KAFKA, RAYQUEUE, Clients, Settings, System, wait_until
from benchmarks.systems.kafka_clients import KafkaWriter
from benchmarks.systems.kafka_cluster import start_kafka
from benchmarks.systems.rayqueue_cluster import RayqueueSystem, start_rayqueue
from benchmarks.workloads.base import Workload
from benchmarks.workloads.stages import TIMEOUT_S, running_stage
from rayqueue.cli.perf.payload import checksum_column, random_table
from rayqueue.cli.perf.throughput import READ_TIMEOUT_S

SIZES = (3, 6, 9)
LINK_MB_PER_S = 5
HOST_RESOURCE = "limited_host"
"""The Ray resource of which each host with a limited link has one unit."""

PARTITIONS_PER_BROKER = 4
VALUE_BYTES = 1000
TABLE_ROWS = 500
TABLES_PER_PARTITION = 5
MODEL_ROW_S = 0.004
MODEL_BATCH_SIZE = 64
ROWS_PER_WORKER = 2500

# All brokers of both systems share the machine's memory and cores. The optimizing compilers of nine JVMs would occupy
# those cores for minutes.
_CLUSTER_CONFIG = {"num.replica.actors": 1, "num.standby.replica.actors": 0, "console.enable": False}
_JVM_OPTIONS = ("-Xms384M", "-Xmx384M", "-XX:TieredStopAtLevel=1")
# Kafka fills these links best with requests of a medium size, and with large fetches.
_TUNINGS: Tunings = {RAYQUEUE: [{}], KAFKA: [{"linger.ms": 100, "batch.size": 512 << 10}]}
_READER_SETTINGS: dict[str, Settings] = {
    RAYQUEUE: {},
    KAFKA: {"fetch.queue.backoff.ms": 1, "fetch.wait.max.ms": 10, "fetch.message.max.bytes": 8 << 20},
}
_DOCUMENTS = "id:int64,body:binary"


@dataclass(frozen=True)
class Series:
    """A rate that is measured with each number of hosts.

    Attributes:
        bottleneck: The resource that limits the rate.
        limit_per_host: The highest rate that this resource allows for one host.
    """

    key: str
    title: str
    unit: str
    bottleneck: str
    limit_per_host: float

    def against_limit(self, size: int) -> Metric:
        title = f"{self.title}, {size} hosts"
        return Metric(f"scale_{self.key}_{size}", title, self.unit, higher_is_better=True, target_ratio=0.85)

    def against_kafka(self, size: int) -> Metric:
        return Metric(f"scale_{self.key}_{size}_kafka", "… compared with Kafka", self.unit, higher_is_better=True)

    def figure(self, size: int, rates: list[float]) -> Figure:
        return Figure(rates, self.bottleneck, [size * self.limit_per_host])


# A written byte enters three hosts, and a byte that is read leaves one.
WRITES = Series("writes", "Writes", "MB/s", "links", LINK_MB_PER_S / 3)
KEYED_WRITES = Series("keyed", "Keyed writes", "MB/s", "links", LINK_MB_PER_S / 3)
READS = Series("reads", "Reads", "MB/s", "links", LINK_MB_PER_S)
PIPELINE = Series("pipeline", "Pipeline", "rows/s", "model", 1 / MODEL_ROW_S)
TRANSFERS = (WRITES, KEYED_WRITES, READS)


# Writes and reads


def _write(clients: Clients, topic: str, settings: Settings, partitions: int, tables: int, is_keyed: bool) -> float:
    """Returns the rate in MB/s from the first call to the last acknowledgement."""
    values = random_table(TABLE_ROWS, VALUE_BYTES)
    keys = pa.array(np.arange(tables * TABLE_ROWS)).cast(pa.string())
    with clients.writer(topic, settings) as writer:

        def send(number: int, table: pa.Table) -> None:
            if not isinstance(writer, KafkaWriter):
                writer.send_table(table)
            elif "key" in table.column_names:
                writer.send_table_by_key(table, "key", partitions)
            else:
                writer.send_table_to(number % partitions, table)

        for number in range(partitions):  # These empty values open the connections.
            send(number, random_table(1, 0))
        writer.flush()
        # Kafka's application joins keyed tables. Otherwise its tiny messages make the CPU the limit, also for a reader.
        joined = partitions // 2 if is_keyed and isinstance(writer, KafkaWriter) else 1
        values = pa.concat_tables([values] * joined).combine_chunks()
        started_s = time.perf_counter()
        for number in range(0, tables, joined):
            table_keys = keys.slice(number * TABLE_ROWS, values.num_rows)
            send(number, values.append_column("key", table_keys) if is_keyed else values)
        writer.flush()
        return tables * TABLE_ROWS * VALUE_BYTES / 1e6 / (time.perf_counter() - started_s)


def _read(clients: Clients, topic: str, settings: Settings, tables: int) -> float:
    """Returns the rate in MB/s. The reader starts at the end, so it prefetches nothing before the time starts."""
    table_size, table_checksum = checksum_column(random_table(TABLE_ROWS, VALUE_BYTES)["value"])
    total_size = total_checksum = 0
    with clients.reader(topic, settings) as reader:
        started_s = time.perf_counter()
        reader.rewind()
        while total_size < tables * table_size:
            table = reader.read_table(READ_TIMEOUT_S)
            if table is None:
                raise TimeoutError(f"Received only {total_size:,} of {tables * table_size:,} bytes.")
            size, checksum = checksum_column(table["value"])
            total_size += size
            total_checksum += checksum
        seconds = time.perf_counter() - started_s
    if total_checksum != tables * table_checksum:
        raise AssertionError("The values read differ from the values written.")
    return total_size / 1e6 / seconds


def _measure_transfers(session: Session, head: Node, system: System, settings: Settings) -> dict[Metric, float]:
    """Writes tables without keys and with keys to a new topic, and then reads all of them."""
    size = system.brokers
    partitions = PARTITIONS_PER_BROKER * size
    tables = partitions * math.ceil(session.scaled(TABLES_PER_PARTITION))
    worker = session.worker(head)
    rates = {}

    def measure(series: Series, transfer: Callable[..., float], *arguments: object) -> None:
        """Also logs the load of the machine, which shows whether the cores were the limit instead of the links."""
        busy_s = host.busy_seconds()
        started_s = time.perf_counter()
        rate = worker.run(transfer, system.clients, topic, *arguments)
        cores = (host.busy_seconds() - busy_s) / (time.perf_counter() - started_s)
        session.log(f"    {series.title} of {system.name}: {rate:.1f} {series.unit}, with {cores:.1f} busy cores")
        rates[series.against_kafka(size)] = rate

    with system.topic(partitions) as topic:
        session.prepare_page_cache(2 * tables * TABLE_ROWS * VALUE_BYTES, system.replication_factor)
        for series, is_keyed in ((WRITES, False), (KEYED_WRITES, True)):
            measure(series, _write, settings, partitions, tables, is_keyed)
            system.wait_until_in_sync(topic)
        measure(READS, _read, _READER_SETTINGS[system.name], 2 * tables)
    return rates


# The pipeline


def _model(batch: pa.Table) -> pa.Table:
    started_s = time.time()
    time.sleep(MODEL_ROW_S * batch.num_rows)
    return batch.append_column("started", pa.repeat(started_s, batch.num_rows))


def _sink(batch: pa.Table, path: Path) -> None:
    """Appends a line with the number of rows, the time of their first call of the model, and the present time."""
    started_s = min(batch["started"].to_pylist())
    with path.open("a") as file:
        file.write(f"{batch.num_rows} {started_s} {time.time()}\n")


@contextlib.contextmanager
def _pipeline(session: Session, head: Node, hosts: list[Node], system: RayqueueSystem) -> Iterator[Callable[[], float]]:
    """Deploys a source, a stage and a sink, and yields a function that passes a file through them.

    The function returns the rows per second from the first call of the model until the sink has the last row.
    """
    rows = int(session.scaled(ROWS_PER_WORKER)) * len(hosts)
    documents = pa.table({"id": np.arange(rows), "body": random_table(rows, VALUE_BYTES)["value"]})
    partitions = PARTITIONS_PER_BROKER * len(hosts)
    file_numbers = itertools.count()

    def received_rows() -> int:
        return sum(int(line.split()[0]) for line in receipts.read_text().splitlines())

    def measure() -> float:
        receipts.write_text("")
        pq.write_table(documents, directory / f"{next(file_numbers)}.parquet")
        wait_until(lambda: received_rows() >= rows, "the sink to receive all rows", TIMEOUT_S)
        counts, started_s, received_s = np.loadtxt(receipts, ndmin=2, unpack=True)
        if counts.sum() != rows:
            raise AssertionError(f"The sink has received {counts.sum():g} rows instead of {rows}.")
        return float(rows / (received_s.max() - started_s.min()))

    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=head.directory)))
        receipts = directory / ".receipts"  # The source ignores hidden files.
        inputs = stack.enter_context(system.topic(partitions, {"schema": _DOCUMENTS, "partition.by": "id"}))
        outputs = stack.enter_context(system.topic(partitions, {"schema": f"{_DOCUMENTS},started:double"}))
        on_head = {"label_selector": label_selector([head])}
        source = rayqueue.ingest_files(
            directory, inputs, poll_interval=1, num_cpus=0, ray_remote_args=on_head, **system.connection
        )
        stack.callback(source.delete)
        stage = running_stage(
            system,
            _model,
            inputs,
            outputs,
            len(hosts),
            batch_size=MODEL_BATCH_SIZE,
            resources={HOST_RESOURCE: 1},
            ray_remote_args={"label_selector": label_selector(hosts)},
        )
        stack.enter_context(stage)
        stack.enter_context(running_stage(system, _sink, outputs, None, fn_args=[receipts], ray_remote_args=on_head))
        yield measure


def _run(size: int, session: Session) -> dict[Metric, Figure]:
    nodes = {node.id: node for node in session.nodes}
    head = nodes[ray.get_runtime_context().get_node_id()]
    hosts = [nodes[info["NodeID"]] for info in ray.nodes() if HOST_RESOURCE in info["Resources"]][:size]
    if len(hosts) < size:
        session.log(f"Skipping a workload that needs {size} hosts with limited links. Run `make bench-multihost`.")
        return {}
    session.stop_clusters()
    has_kafka = session.options.kafka and session.install_kafka()
    session.log(f"Starting rayqueue on {size} hosts")
    with start_rayqueue(hosts, size, config=_CLUSTER_CONFIG, node_selector=label_selector(hosts)) as system:
        with contextlib.ExitStack() as stack:
            systems: list[System] = [system]
            if has_kafka:
                # The links are the limit, so the warm-up round is enough for the JVMs.
                session.log(f"Starting Kafka on {size} hosts")
                systems.append(stack.enter_context(start_kafka(hosts, size, session.options.cache_dir, _JVM_OPTIONS)))
                session.environment["kafka"] = kafka_install.VERSION
            figures = session.compare(systems, _TUNINGS, functools.partial(_measure_transfers, session, head))
        session.log("Deploying the pipeline")
        with _pipeline(session, head, hosts, system) as measure:
            rates = session.alternate({PIPELINE: measure})
    for series in TRANSFERS:
        rates[series] = figures[series.against_kafka(size)].values
    against_limits = {series.against_limit(size): series.figure(size, values) for series, values in rates.items()}
    return against_limits | figures if has_kafka else against_limits


def _workload(size: int) -> Workload:
    metrics = []
    for series in TRANSFERS:
        metrics += [series.against_limit(size), series.against_kafka(size)]
    return Workload(f"scale-out-{size}", [*metrics, PIPELINE.against_limit(size)], functools.partial(_run, size))


WORKLOADS = {size: _workload(size) for size in SIZES}
