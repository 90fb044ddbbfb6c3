"""The cost of the continuous backup in a directory. With several machines, --data-dir must be shared.

A round is shorter than the default interval, so the cluster takes a backup every second here.
"""

from __future__ import annotations

import contextlib
import functools
import shutil
import statistics
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import RAYQUEUE
from benchmarks.workloads import latency
from benchmarks.workloads.base import VALUE_SIZE, Workload
from benchmarks.workloads.tiering import write_tables
from rayqueue.cli.perf.latency import percentiles_ms
from rayqueue.common.format.tiered.store import DirectoryStore
from rayqueue.server.backup.ownership import Ownership
from rayqueue.testing import InProcessCluster

PRODUCE_RATE = Metric(
    "backup_produce", "Arrow batches with the backup", "records/s", higher_is_better=True, target_ratio=0.8
)
STORED_RATE = Metric("backup_stored", "Arrow batches until the backup has them", "records/s", higher_is_better=True)
P99 = Metric("backup_p99", "Latency p99 with the backup, 1,000/s", "ms", target_ratio=1.5)
HOLD_TIME = Metric("backup_hold", "Hold of a backup, 1,000 partitions, RF 3", "ms")
BUSY_REQUESTS = Metric("backup_requests", "Requests of a backup, 3 brokers, 300 busy partitions", "per hour")
IDLE_REQUESTS = Metric("backup_idle_requests", "Requests of an idle backup", "per hour")
RESTORE_RATE = Metric("backup_restore", "Restore of a backup, RF 1", "MB/s", higher_is_better=True)

INTERVAL_MS = 1_000
CUTS_PER_HOUR = 360  # With the default interval.
PRODUCE_RECORDS = 24_000_000
RESTORE_RECORDS = 8_000_000
LATENCY_RATE = 1_000
LATENCY_S = 4.0
COUNTED_CUTS = 20

_PLAIN = "without backup"
_VARIANTS = {RAYQUEUE: True, _PLAIN: False}


@contextlib.contextmanager
def _admin(session: Session, brokers: int, has_backup: bool) -> Iterator[rayqueue.AdminClient]:
    """Yields an admin client. The cluster has a backup in a new directory for the duration of the block."""
    node = session.nodes[0]
    store = node.directory / f"backup-{uuid.uuid4().hex}"
    with rayqueue.AdminClient(**session.rayqueue(brokers).connection) as admin, contextlib.ExitStack() as cleanup:
        if has_backup:
            admin.alter_cluster_config({"backup.uri": store, "backup.interval.ms": INTERVAL_MS})
            cleanup.callback(session.worker(node).run, shutil.rmtree, store, True)  # An upload may still be running.
            cleanup.callback(admin.alter_cluster_config, {"backup.uri": None})
            admin.create_backup()
        yield admin


def run_produce(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    records = int(session.scaled(PRODUCE_RECORDS))

    def measure(has_backup: bool) -> dict[Metric, float]:
        with system.topic() as topic, _admin(session, 1, has_backup) as admin:
            session.prepare_page_cache(records * VALUE_SIZE, replicas=2)  # The store has the second copy.
            worker = session.worker(session.node_apart_from(system.leader_node(topic)))
            rate = worker.run(write_tables, system.connection, topic, records)
            written = time.perf_counter()
            if has_backup:
                admin.create_backup()
            return {PRODUCE_RATE: rate, STORED_RATE: records / (records / rate + time.perf_counter() - written)}

    rounds = session.alternate({name: functools.partial(measure, one) for name, one in _VARIANTS.items()})
    figures = {}
    for metric in (PRODUCE_RATE, STORED_RATE):
        values = {name: [one[metric] for one in results] for name, results in rounds.items()}
        figures[metric] = Figure(values[RAYQUEUE], _PLAIN, values[_PLAIN])
    return figures


def run_latency(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    skipped = int(LATENCY_RATE * latency.LEAD_IN_S)
    records = skipped + int(LATENCY_RATE * session.scaled(LATENCY_S))

    def measure(has_backup: bool) -> float:
        with system.topic() as topic, _admin(session, 1, has_backup):
            node = session.node_apart_from(system.leader_node(topic))
            with (
                session.worker(node, 0).prepare(latency.sender, system.clients, topic, {"linger.ms": 0}) as send,
                session.worker(node, 1).prepare(latency.receiver, system.clients, topic) as receive,
            ):
                session.prepare_page_cache(records * 1000, replicas=2)
                wait_for_latencies = receive.start(records)
                send(records, LATENCY_RATE, VALUE_SIZE)
                return percentiles_ms(wait_for_latencies()[skipped:])["p99"]

    values = session.alternate({name: functools.partial(measure, one) for name, one in _VARIANTS.items()})
    return {P99: Figure(values[RAYQUEUE], _PLAIN, values[_PLAIN])}


def _write_to_all(producer: rayqueue.Producer, topic: str, partitions: int) -> None:
    for partition in range(partitions):
        producer.produce(topic, bytes(VALUE_SIZE), partition=partition)
    producer.flush()


def run_hold(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=3)
    partitions = int(session.scaled(1_000))
    with (
        system.topic(partitions) as topic,
        _admin(session, 3, has_backup=True) as admin,
        rayqueue.Producer(system.connection) as producer,
    ):

        def measure() -> dict[Metric, float]:
            holds_ms = []
            for _ in range(3):
                _write_to_all(producer, topic, partitions)
                holds_ms.append(admin.create_backup().held_ms)
            return {HOLD_TIME: statistics.median(holds_ms)}

        return session.repeat(measure)


def run_requests(session: Session) -> dict[Metric, Figure]:
    """Counts the operations on the store in a cluster in this process, and scales them to the default interval."""
    partitions = int(session.scaled(300))
    cuts = max(1, int(session.scaled(COUNTED_CUTS)))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        config = {"backup.uri": directory / "backup", "backup.interval.ms": 3_600_000}
        cluster = stack.enter_context(InProcessCluster(directory / "data", brokers=3, config=config))
        admin = stack.enter_context(rayqueue.AdminClient(cluster.bootstrap_servers))
        producer = stack.enter_context(rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers))
        admin.create_topic("events", partitions=partitions, replication_factor=1)
        stack.enter_context(patch.object(Ownership, "keep_newest"))  # The requests stand for periodic backups.
        spies = []
        for name in ("create", "read", "list_objects", "delete"):
            spy = patch.object(DirectoryStore, name, autospec=True, side_effect=getattr(DirectoryStore, name))
            spies.append(stack.enter_context(spy))

        def count(busy_partitions: int) -> float:
            """Returns an upper bound, because a requested backup has two listings more than a periodic one."""
            before = sum(spy.call_count for spy in spies)
            for _ in range(cuts):
                _write_to_all(producer, "events", busy_partitions)
                admin.create_backup()
            return (sum(spy.call_count for spy in spies) - before) / cuts * CUTS_PER_HOUR

        return session.repeat(lambda: {BUSY_REQUESTS: count(partitions), IDLE_REQUESTS: count(0)})


def run_restore(session: Session) -> dict[Metric, Figure]:
    """Measures the whole start of a cluster in this process, so the figure does not include the start of Ray."""
    with tempfile.TemporaryDirectory() as name:
        data_dir = Path(name, "data")
        config = {"backup.uri": Path(name, "backup")}
        with InProcessCluster(data_dir, config=config) as old, rayqueue.AdminClient(old.bootstrap_servers) as admin:
            admin.create_topic("events", partitions=4)
            write_tables({"bootstrap_servers": old.bootstrap_servers}, "events", int(session.scaled(RESTORE_RECORDS)))
            size = admin.create_backup().size

        def measure() -> dict[Metric, float]:
            shutil.rmtree(data_dir)
            session.prepare_page_cache(size)
            started = time.perf_counter()
            with InProcessCluster(data_dir, config=config):
                return {RESTORE_RATE: size / 1e6 / (time.perf_counter() - started)}

        return session.repeat(measure)


PRODUCE = Workload("backup-produce", [PRODUCE_RATE, STORED_RATE], run_produce)
LATENCY = Workload("backup-latency", [P99], run_latency)
REQUESTS = Workload("backup-requests", [BUSY_REQUESTS, IDLE_REQUESTS], run_requests)
RESTORE = Workload("backup-restore", [RESTORE_RATE], run_restore)
HOLD = Workload("backup-hold", [HOLD_TIME], run_hold)
