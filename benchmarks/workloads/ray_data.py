"""Reading a topic into Ray Data: `rayqueue.read_topic` compared with `ray.data.read_kafka`.

Both read the same number of records from two partitions and materialize blocks with the same columns.
"""

from __future__ import annotations

import contextlib
import logging
import time

from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import KAFKA, RAYQUEUE, Settings, System
from benchmarks.workloads.base import Workload
from benchmarks.workloads.records import fill

READ_RATE = Metric("ray_data_read", "Ray Data read of large batches", "records/s", higher_is_better=True)

RECORDS = 1_500_000
PARTITIONS = 2  # `read_kafka` runs one task per partition.


def run(session: Session) -> dict[Metric, Figure]:
    import ray.data

    systems = session.systems(brokers=1)
    records = int(session.scaled(RECORDS))
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        # Ray stops idle workers. This short read starts them again before the clock starts.
        system.read_dataset(topics[system], end_offset=100).materialize()
        started = time.perf_counter()
        dataset = system.read_dataset(topics[system]).materialize()
        seconds = time.perf_counter() - started
        if dataset.count() != records:
            raise AssertionError(f"The dataset from {system.name} has {dataset.count()} rows instead of {records}.")
        return {READ_RATE: records / seconds}

    with contextlib.ExitStack() as stack:
        topics = {system: stack.enter_context(system.topic(PARTITIONS)) for system in systems}
        for system, topic in topics.items():
            fill(session, system, topic, records)
        return session.compare(systems, {RAYQUEUE: [{}], KAFKA: [{}]}, measure, peer="read_kafka")


WORKLOAD = Workload("ray-data", [READ_RATE], run)
