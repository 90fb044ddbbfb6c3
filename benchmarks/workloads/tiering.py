"""The cost of tiered storage in a directory: reading the history into Ray Data, and producing during uploads."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import RAYQUEUE, Settings, wait_until
from benchmarks.workloads.base import VALUE_SIZE, Workload
from rayqueue.cli.perf.payload import random_table

READ_RATE = Metric("tiered_read", "Ray Data read of tiered data", "records/s", higher_is_better=True)
PRODUCE_RATE = Metric("tiered_produce", "Arrow batches while tiering runs", "records/s", higher_is_better=True)

READ_RECORDS = 4_000_000
PRODUCE_RECORDS = 12_000_000
TABLE_ROWS = 10_000
PARTITIONS = 2
# Without a short interval, a round would end before its first upload.
TIERED = {"remote.storage.enable": True, "remote.upload.interval.ms": 100}
COLUMNS = ["key", "value", "headers"]

_PARQUET = "read_parquet"
_PLAIN = "without tiering"


@contextlib.contextmanager
def admin_with_store(session: Session) -> Iterator[rayqueue.AdminClient]:
    """Yields an admin client of a cluster that has a store. With several machines, --data-dir must be shared."""
    with rayqueue.AdminClient(**session.rayqueue(brokers=1).connection) as admin:
        admin.alter_cluster_config({"remote.storage.uri": session.nodes[0].directory / "store"})
        yield admin


def write_tables(settings: Settings, topic: str, records: int) -> float:
    """Returns the rate. The tables together are larger than a page of Parquet, so they do not compress."""
    table, count = random_table(10 * TABLE_ROWS, VALUE_SIZE), records // TABLE_ROWS
    with rayqueue.Producer(settings) as producer:
        producer.produce_batch(topic, table.slice(0, 1)).result()  # It opens the connections.
        started = time.perf_counter()
        for number in range(count):
            producer.produce_batch(topic, table.slice(number % 10 * TABLE_ROWS, TABLE_ROWS))
        producer.flush()
        return count * TABLE_ROWS / (time.perf_counter() - started)


def run_read(session: Session) -> dict[Metric, Figure]:
    import ray.data

    system, records = session.rayqueue(brokers=1), int(session.scaled(READ_RECORDS))
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)

    def measure(read: Callable[[], Any]) -> float:
        read().limit(1).materialize()  # Ray stops idle workers. This starts them again before the clock starts.
        started = time.perf_counter()
        dataset = read().materialize()
        seconds = time.perf_counter() - started
        if dataset.count() != records + 1:
            raise AssertionError(f"The dataset has {dataset.count()} rows instead of {records + 1}.")
        return records / seconds

    with admin_with_store(session) as admin, system.topic(PARTITIONS) as topic:
        session.worker(session.nodes[0]).run(write_tables, system.connection, topic, records)
        admin.alter_topic_config(topic, TIERED | {"local.retention.bytes": 0, "file.delete.delay.ms": 0})
        directory = Path(admin.describe_topic(topic).remote_uri or "", "data")

        def is_only_remote() -> bool:
            described = admin.describe_topic(topic)
            has_no_spare_file = described.remote_size == sum(one.stat().st_size for one in directory.glob("*/*"))
            return has_no_spare_file and all(one.local_start_offset == one.end_offset for one in described.partitions)

        wait_until(is_only_remote, "the records to leave the disk")
        reads = {
            RAYQUEUE: lambda: rayqueue.read_topic(topic, columns=COLUMNS, **system.connection),
            _PARQUET: lambda: ray.data.read_parquet(str(directory), columns=COLUMNS),
        }
        rates = session.alternate({name: functools.partial(measure, read) for name, read in reads.items()})
    return {READ_RATE: Figure(rates[RAYQUEUE], _PARQUET, rates[_PARQUET])}


def run_produce(session: Session) -> dict[Metric, Figure]:
    system, records = session.rayqueue(brokers=1), int(session.scaled(PRODUCE_RECORDS))

    def measure(admin: rayqueue.AdminClient, config: Settings) -> float:
        with system.topic(config=config) as topic:
            session.prepare_page_cache(records * VALUE_SIZE, replicas=2)  # The store has the second copy.
            worker = session.worker(session.node_apart_from(system.leader_node(topic)))
            if config:  # The uploader must be running when the clock starts.
                worker.run(write_tables, system.connection, topic, 0)
                wait_until(lambda: bool(admin.describe_topic(topic).partitions[0].tiered_offset), "the first upload")
            rate = worker.run(write_tables, system.connection, topic, records)
            system.check_message_count(topic, records + 1 + bool(config))
            uri = admin.describe_topic(topic).remote_uri
        wait_until(lambda: uri is None or not Path(uri).exists(), "the uploaded files to be deleted")
        return rate

    with admin_with_store(session) as admin:
        configs = {RAYQUEUE: TIERED, _PLAIN: {}}
        rates = session.alternate({name: functools.partial(measure, admin, one) for name, one in configs.items()})
    return {PRODUCE_RATE: Figure(rates[RAYQUEUE], _PLAIN, rates[_PLAIN])}


READ = Workload("tiering-read", [READ_RATE], run_read)
PRODUCE = Workload("tiering-produce", [PRODUCE_RATE], run_produce)
