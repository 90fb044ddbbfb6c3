"""How the cost of a row changes with the number of partitions, brokers, producers and a stage's workers.

Every client is a Ray actor, and the clients are spread over the nodes. They write keyed tables of 10,000 ordinary rows
as fast as they can. On one machine, the CPU time and the messages for a row show what grows. On a cluster of several
machines, the same workloads also show how the throughput scales.

Messages are counted as network packets, because that meter is the same for both systems, and includes replication.
It also includes TCP's acknowledgements and Ray's own traffic.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

import rayqueue
from benchmarks import host
from benchmarks.metrics import Figure, Metric
from benchmarks.nodes import one_per_host, one_per_machine
from benchmarks.session import DEFAULT_TUNINGS, Session
from benchmarks.systems.base import RAYQUEUE, CpuMeter, Settings, System, wait_until
from benchmarks.systems.kafka_clients import KafkaClients
from benchmarks.systems.rayqueue_cluster import RayqueueSystem
from benchmarks.workloads.base import Workload, in_both_modes
from benchmarks.workloads.stages import TIMEOUT_S, running_stage

TABLE_ROWS = 10_000
TABLES_PER_ROUND = 160  # For each machine.
ROW_BYTES = 60
PARTITIONS_PER_BROKER = 4
FIXED_PARTITIONS = 48
IDLE_WINDOW_S = 2.0
# Kafka's client does not know tables. At its best, the application joins this many tables before it partitions them.
JOINED_TABLES = 40

_KAFKA_SETTINGS = {"linger.ms": 5, "batch.size": 4 << 20, "queue.buffering.max.kbytes": 64 << 10}
_TOPIC = {"schema": "user:string,amount:double,at:timestamp[ms],paid:bool,items:list<int32>", "partition.by": "user"}


class Cost(NamedTuple):
    """The result of one round. The CPU times are in microseconds for a row, and the packets are for 1,000 rows."""

    cpu: float
    packets: float
    rate: float
    replica_cpu: float = 0.0


# For each plotted field of `Cost`, its title and its unit.
MEASURES = {"cpu": ("CPU", "µs/row"), "packets": ("packets", "per 1,000 rows"), "rate": ("throughput", "rows/s")}


@dataclass(frozen=True)
class Dimension:
    """A property of the cluster that one workload varies."""

    name: str
    sizes: tuple[int, ...]

    def metric(self, measure: str, size: int) -> Metric:
        title, unit = MEASURES[measure]
        key = f"growth_{self.name}_{size}_{measure}"
        title = f"Growth, {self.name} = {size}: {title}"
        return Metric(key, title, unit, higher_is_better=measure == "rate")

    def metrics(self) -> list[Metric]:
        return [self.metric(measure, size) for measure in MEASURES for size in self.sizes]

    def figures(self, rounds: Mapping[int, list[Cost]]) -> dict[Metric, Figure]:
        return {
            self.metric(measure, size): Figure(_values(rounds[size], measure))
            for measure in MEASURES
            for size in self.sizes
        }


BY_PARTITIONS = Dimension("partitions", (12, 48, 192, 768))
BY_BROKERS = Dimension("brokers", (3, 6, 12))
BY_PRODUCERS = Dimension("producers", (1, 2, 4, 8))
BY_WORKERS = Dimension("workers", (1, 2, 4, 8))
DIMENSIONS = (BY_PARTITIONS, BY_BROKERS, BY_PRODUCERS, BY_WORKERS)

PARTITION_COST = Metric("growth_partitions", "CPU for a keyed row with 768 partitions", "µs/row")
REPLICA_COST = Metric("growth_brokers", "The replicas' CPU for a row with 12 brokers", "µs/row")
IDLE_COST = Metric("growth_idle", "Idle CPU of each of 12 brokers", "% of a core", target_ratio=1.1)
COORDINATOR_COST = Metric("growth_coordinators", "Idle CPU of all coordinators with 12 brokers", "% of a core")


def _values(rounds: Sequence[Cost], measure: str) -> list[float]:
    return [getattr(cost, measure) for cost in rounds]


# Producers


def _table() -> pa.RecordBatch:
    random = np.random.default_rng(0)
    columns = {
        "user": [f"zoë{number}" for number in random.integers(10**6, size=TABLE_ROWS)],
        "amount": random.random(TABLE_ROWS),
        "at": pa.array(random.integers(2**40, size=TABLE_ROWS), pa.timestamp("ms")),
        "paid": random.random(TABLE_ROWS) < 0.5,
        "items": pa.array(random.integers(2**31, size=(TABLE_ROWS, 4)).tolist(), pa.list_(pa.int32())),
    }
    return pa.record_batch(columns)


@contextlib.contextmanager
def _rayqueue_producer(connection: dict[str, Any], topic: str) -> Iterator[Callable[[int], float]]:
    """Yields a function that writes a number of tables, and returns its CPU time in seconds."""
    table = _table()

    def produce(tables: int) -> float:
        started_s = time.process_time()
        for _ in range(tables):
            producer.produce_batch(topic, table)
        producer.flush()
        return time.process_time() - started_s

    with rayqueue.Producer(**connection) as producer:  # The end of the block raises an error if a row has failed.
        produce(1)
        yield produce


@contextlib.contextmanager
def _kafka_producer(clients: KafkaClients, topic: str, partitions: int) -> Iterator[Callable[[int], float]]:
    """Works like `_rayqueue_producer`. Each message has the rows of many tables for one partition."""
    table = _table()

    def produce(tables: int) -> float:
        started_s = time.process_time()
        for done in range(0, tables, JOINED_TABLES):
            joined = pa.concat_batches([table] * min(JOINED_TABLES, tables - done))
            writer.send_table_by_key(pa.table(joined), "user", partitions)
        writer.flush()
        return time.process_time() - started_s

    with clients.writer(topic, _KAFKA_SETTINGS) as writer:
        produce(1)
        yield produce


def _tables_per_round(session: Session) -> int:
    return int(session.scaled(TABLES_PER_ROUND)) * len(one_per_machine(session.nodes))


def _packets_sent(session: Session) -> int:
    return sum(node.run(host.network_packets_sent) for node in one_per_host(session.nodes))


def _write(session: Session, system: System, topic: str, partitions: int, producers: int) -> Cost:
    """Measures one round in which the producers share the tables. The CPU time is that of clients and servers."""
    tables = _tables_per_round(session) // producers
    rows = tables * producers * TABLE_ROWS
    if isinstance(system, RayqueueSystem):
        producer = functools.partial(_rayqueue_producer, system.connection, topic)
        replicas = system.processes(role="replica")
    else:
        producer = functools.partial(_kafka_producer, system.kafka_clients, topic, partitions)
        replicas = {}
    with contextlib.ExitStack() as stack:
        loads = []
        for index in range(producers):
            worker = session.worker(session.nodes[index % len(session.nodes)], index)
            loads.append(stack.enter_context(worker.prepare(producer)))
        session.prepare_page_cache(rows * ROW_BYTES, system.replication_factor)
        server_meter = CpuMeter(system.processes())
        replica_meter = CpuMeter(replicas)
        packets = _packets_sent(session)
        started_s = time.perf_counter()
        running = [load.start(tables) for load in loads]
        client_s = sum(finish() for finish in running)
        rate = rows / (time.perf_counter() - started_s)
        packets = _packets_sent(session) - packets
        cpu = (client_s + server_meter.seconds()) / rows * 1e6
        return Cost(cpu, 1000 * packets / rows, rate, replica_meter.microseconds_per(rows))


def _write_to_new_topic(session: Session, system: RayqueueSystem, partitions: int, producers: int) -> Cost:
    with system.topic(partitions, _TOPIC) as topic:
        cost = _write(session, system, topic, partitions, producers)
        tables = _tables_per_round(session) // producers + 1
        system.check_message_count(topic, tables * producers * TABLE_ROWS)
    return cost


def run_partitions(session: Session) -> dict[Metric, Figure]:
    """One producer writes to one broker. The rounds share their topics, because creating those takes seconds."""

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        costs = {size: _write(session, system, topics[system, size], size, 1) for size in BY_PARTITIONS.sizes}
        return {
            BY_PARTITIONS.metric(name, size): getattr(cost, name) for name in MEASURES for size, cost in costs.items()
        }

    systems = session.systems_for_writes(brokers=1)
    with contextlib.ExitStack() as stack:
        topics = {
            (system, size): stack.enter_context(system.topic(size, _TOPIC if system.name == RAYQUEUE else None))
            for system in systems
            for size in BY_PARTITIONS.sizes
        }
        figures = session.compare(systems, DEFAULT_TUNINGS, measure)
    most, fewest = (figures[BY_PARTITIONS.metric("cpu", size)].values for size in (768, 12))
    figures[PARTITION_COST] = Figure(most, "12 partitions", fewest)
    return figures


def _settled_cluster(session: Session, brokers: int) -> RayqueueSystem:
    """Returns a cluster whose standby actors run. They start after the brokers, and would count as their cost."""
    system = session.rayqueue(brokers)
    wait_until(lambda: system.running_standbys() >= brokers, "the standby actors", TIMEOUT_S)
    return system


def run_producers(session: Session) -> dict[Metric, Figure]:
    system = _settled_cluster(session, brokers=3)
    turns = {}
    for size in BY_PRODUCERS.sizes:
        turns[size] = functools.partial(_write_to_new_topic, session, system, FIXED_PARTITIONS, size)
    return BY_PRODUCERS.figures(session.alternate(turns))


# Brokers


def _idle_percent(session: Session, system: RayqueueSystem) -> dict[Metric, float]:
    broker_processes = system.broker_processes()
    coordinators = CpuMeter(system.processes(role="coordinator"))
    brokers = CpuMeter(broker_processes)
    time.sleep(session.scaled(IDLE_WINDOW_S))
    return {IDLE_COST: brokers.percent_of_core() / system.brokers, COORDINATOR_COST: coordinators.percent_of_core()}


def run_brokers(session: Session) -> dict[Metric, Figure]:
    """Each machine has one producer. The sizes cannot alternate, because each needs its own cluster."""
    producers = len(one_per_machine(session.nodes))
    rounds = {}
    idle = {}
    session.stop_clusters()
    try:
        for size in BY_BROKERS.sizes:
            system = _settled_cluster(session, brokers=size)
            partitions = PARTITIONS_PER_BROKER * size
            with system.topic(partitions, _TOPIC) as topic:
                write = functools.partial(_write, session, system, topic, partitions, producers)
                rounds |= session.alternate({size: write})
                idle |= session.alternate({size: functools.partial(_idle_percent, session, system)})
    finally:
        session.stop_clusters()
    figures = BY_BROKERS.figures(rounds)
    figures[REPLICA_COST] = Figure(_values(rounds[12], "replica_cpu"), "3 brokers", _values(rounds[3], "replica_cpu"))
    for metric in (IDLE_COST, COORDINATOR_COST):
        figures[metric] = Figure([one[metric] for one in idle[12]], "3 brokers", [one[metric] for one in idle[3]])
    return figures


# A stage's workers


def _unchanged(batch: pa.Table) -> pa.Table:
    return batch


def _busy_seconds(session: Session) -> float:
    return sum(node.run(host.busy_seconds) for node in one_per_machine(session.nodes))


def _pass_through_stage(session: Session, system: RayqueueSystem, workers: int) -> list[Cost]:
    """Measures rows from a producer on each machine through a stage. The CPU time is that of the whole machines."""
    machines = one_per_machine(session.nodes)
    tables = int(session.scaled(TABLES_PER_ROUND))
    rows = len(machines) * tables * TABLE_ROWS

    def wait_for_stage() -> int:
        """Polls only the group's offsets, because the status of a stage takes CPU time from its workers."""
        total = system.message_count(source)
        wait_until(lambda: committed_rows() == total, "the stage to catch up", TIMEOUT_S)
        return total

    def committed_rows() -> int:
        return sum(position.offset or 0 for position in observer.committed(partitions))

    def measure() -> Cost:
        session.prepare_page_cache(2 * rows * ROW_BYTES, system.replication_factor)
        busy_s = _busy_seconds(session)
        packets = _packets_sent(session)
        started_s = time.perf_counter()
        for finish in [load.start(tables) for load in loads]:
            finish()
        total = wait_for_stage()
        rate = rows / (time.perf_counter() - started_s)
        packets = _packets_sent(session) - packets
        cost = Cost((_busy_seconds(session) - busy_s) / rows * 1e6, 1000 * packets / rows, rate)
        if system.message_count(target) < total:  # The offsets also count the markers of the transactions.
            raise AssertionError(f"The stage has written fewer than {total} results.")
        return cost

    with contextlib.ExitStack() as stack:
        source = stack.enter_context(system.topic(FIXED_PARTITIONS, _TOPIC))
        target = stack.enter_context(system.topic(FIXED_PARTITIONS, _TOPIC))
        partitions = [rayqueue.TopicPartition(source, number) for number in range(FIXED_PARTITIONS)]
        stage = stack.enter_context(running_stage(system, _unchanged, source, target, workers, batch_size=TABLE_ROWS))
        observer = stack.enter_context(rayqueue.Consumer(group_id=stage.status().group_id, **system.connection))
        loads = []
        for node in machines:
            load = session.worker(node).prepare(_rayqueue_producer, system.connection, source)
            loads.append(stack.enter_context(load))
        return session.alternate({workers: measure})[workers]


def run_workers(session: Session) -> dict[Metric, Figure]:
    system = _settled_cluster(session, brokers=3)
    return BY_WORKERS.figures({size: _pass_through_stage(session, system, size) for size in BY_WORKERS.sizes})


PARTITIONS = Workload("growth-partitions", [PARTITION_COST, *in_both_modes(*BY_PARTITIONS.metrics())], run_partitions)
PRODUCERS = Workload("growth-producers", BY_PRODUCERS.metrics(), run_producers)
WORKERS = Workload("growth-workers", BY_WORKERS.metrics(), run_workers)
BROKERS = Workload("growth-brokers", [REPLICA_COST, IDLE_COST, COORDINATOR_COST, *BY_BROKERS.metrics()], run_brokers)
