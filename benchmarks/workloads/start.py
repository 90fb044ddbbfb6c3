"""The time that `rayqueue.start()` takes for a new cluster with one broker, while Ray is already running."""

from __future__ import annotations

import time
import uuid

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.workloads.base import Workload

DURATION = Metric("start", "`rayqueue.start()` on a running Ray", "s")


def run(session: Session) -> dict[Metric, Figure]:
    session.stop_clusters()
    directory = session.nodes[0].directory

    def measure() -> dict[Metric, float]:
        name = f"bench-{uuid.uuid4().hex[:8]}"
        started = time.perf_counter()
        try:
            rayqueue.start(name, 1, directory / name)
            return {DURATION: time.perf_counter() - started}
        finally:
            rayqueue.shutdown(name)

    return session.repeat(measure)


WORKLOAD = Workload("start", [DURATION], run)
