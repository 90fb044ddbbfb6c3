"""The time that `rayqueue.start` takes to create a cluster with one broker on a running Ray cluster."""

from __future__ import annotations

import time
import uuid

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.workloads.base import Workload

START_TIME = Metric("start_time", "`rayqueue.start()` on a running Ray, one broker", "s")


def run(session: Session) -> dict[Metric, Figure]:
    session.stop_clusters()
    directory = session.nodes[0].directory

    def measure() -> dict[Metric, float]:
        name = f"start-{uuid.uuid4().hex[:8]}"
        started = time.perf_counter()
        with rayqueue.start(name, 1, directory / name):
            return {START_TIME: time.perf_counter() - started}

    return session.repeat(measure)


WORKLOAD = Workload("start", [START_TIME], run)
