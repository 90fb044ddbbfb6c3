"""The cost of a newly started rayqueue cluster with one broker and no traffic, and of each idle partition replica.

The figures cover all of rayqueue's actors, including both coordinators. They do not include Ray's daemons.
"""

from __future__ import annotations

import itertools
import time

import rayqueue
from benchmarks import host
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import CpuMeter, Processes, wait_until
from benchmarks.systems.rayqueue_cluster import RayqueueSystem
from benchmarks.workloads.base import Workload

MEMORY = Metric("idle_memory", "Idle broker, memory (PSS)", "MB")
CPU = Metric("idle_cpu", "Idle broker, CPU", "% of a core")
THREADS = Metric("idle_threads", "Idle broker, threads", "threads")
REPLICA_MEMORY = Metric("idle_replica_memory", "Idle partition replica, memory (USS)", "KiB")

WINDOW_S = 2.0
PARTITIONS_PER_ROUND = 1000


def _footprints(processes: Processes) -> list[host.Footprint]:
    return [node.run(host.footprint, pids) for node, pids in processes.items()]


def _use_group_coordinator(system: RayqueueSystem, topic: str) -> None:
    """Joins and leaves a consumer group, so that the group coordinator has loaded its shards."""
    with rayqueue.Consumer(topic, group_id="idle", **system.connection) as consumer:
        wait_until(lambda: consumer.poll(0.1) is None and bool(consumer.assignment()), "the consumer to join its group")


def run(session: Session) -> dict[Metric, Figure]:
    session.stop_clusters()
    system = session.rayqueue(brokers=1)
    with system.topic() as topic:
        _use_group_coordinator(system, topic)
        system.wait_until_in_sync(topic)
    processes = system.processes()

    def measure_broker() -> dict[Metric, float]:
        meter = CpuMeter(processes)
        time.sleep(session.scaled(WINDOW_S))
        cpu = meter.percent_of_core()
        footprints = _footprints(processes)
        return {
            MEMORY: sum(footprint.pss for footprint in footprints) / 1e6,
            CPU: cpu,
            THREADS: sum(footprint.threads for footprint in footprints),
        }

    # The topics accumulate, because a later round would otherwise reuse the memory that an earlier one freed.
    topics = (f"idle{number}" for number in itertools.count())
    partitions = int(session.scaled(PARTITIONS_PER_ROUND))

    def measure_replicas() -> dict[Metric, float]:
        before = sum(footprint.uss for footprint in _footprints(processes))
        topic = next(topics)
        system.create_topic(topic, partitions, {})
        system.wait_until_in_sync(topic)
        after = sum(footprint.uss for footprint in _footprints(processes))
        return {REPLICA_MEMORY: (after - before) / partitions / 1024}

    try:
        return {**session.repeat(measure_broker), **session.repeat(measure_replicas)}
    finally:
        session.stop_clusters()


WORKLOAD = Workload("idle", [MEMORY, CPU, THREADS, REPLICA_MEMORY], run)
