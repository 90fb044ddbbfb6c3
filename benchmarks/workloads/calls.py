"""The number of Python function calls that one awaited record costs.

A producer sends one record and waits for the acknowledgement, and then a consumer polls for it. The count barely
depends on the machine or its load, which makes it the measure to watch while changing the record path. The cluster
runs inside this process, so the workload needs neither Ray nor Kafka. Calls of C functions are not counted.
"""

from __future__ import annotations

import collections
import contextlib
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any
from unittest import mock

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import wait_until
from benchmarks.workloads.base import VALUE_SIZE, Workload
from rayqueue.testing import InProcessCluster

RECORDS_PER_ROUND = 100
_TOPIC = "calls"
_TIMEOUT_S = 30.0


def _metrics(replicas: int, roles: dict[str, str]) -> dict[str, Metric]:
    total = Metric(f"calls_rf{replicas}", f"Python calls per awaited record, RF {replicas}", "calls")
    parts = {role: Metric(f"{total.key}_{role}", f"… in {title}", "calls") for role, title in roles.items()}
    return {"total": total, **parts}


_ROLES = {"producer": "the producer", "consumer": "the consumer", "leader": "the leader"}
METRICS = {
    1: _metrics(1, _ROLES),
    3: _metrics(3, {**_ROLES, "followers": "the two followers"}),
}


class CallCounter:
    """Counts Python calls by role. A thread inherits the role of the thread that starts it."""

    def __init__(self) -> None:
        self._local = threading.local()
        # Each entry is a role and a one-element list with its count. Only one thread writes to each list.
        self._counts: list[tuple[str, list[int]]] = []

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Passes roles on to the threads that are started inside the block."""
        start = threading.Thread.start

        def start_with_role(thread: threading.Thread) -> None:
            role, run = getattr(self._local, "role", None), thread.run

            def run_with_role() -> None:
                with self.role(role):
                    run()

            if role is not None:
                thread.run = run_with_role  # type: ignore[method-assign]
            start(thread)

        with mock.patch.object(threading.Thread, "start", start_with_role):
            yield

    @contextlib.contextmanager
    def role(self, role: Any) -> Iterator[None]:
        """Attributes the current thread's calls inside the block to a role."""
        count = [-2]  # Leaving the block takes two calls, which must not be counted.
        self._counts.append((role, count))

        def profile(frame: FrameType, event: str, argument: Any) -> None:
            if event == "call":
                count[0] += 1

        self._local.role = role
        sys.setprofile(profile)
        try:
            yield
        finally:
            sys.setprofile(None)
            self._local.role = None

    def totals(self) -> collections.Counter[str]:
        totals: collections.Counter[str] = collections.Counter()
        for role, count in list(self._counts):
            totals[role] += count[0]
        return totals


def run(session: Session) -> dict[Metric, Figure]:
    return {**_measure(session, replicas=1), **_measure(session, replicas=3)}


def _measure(session: Session, replicas: int) -> dict[Metric, Figure]:
    counter = CallCounter()
    with contextlib.ExitStack() as stack:
        stack.enter_context(counter.installed())
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rayqueue-calls-")))
        cluster = stack.enter_context(InProcessCluster(directory, brokers=replicas))
        # Restarting each replica actor under a role assigns that role to all of its threads.
        for broker_id in range(replicas):
            cluster.stop_replica(broker_id)
            with counter.role(f"broker-{broker_id}"):
                cluster.start_replica(broker_id)

        connection: dict[str, Any] = {"bootstrap_servers": cluster.bootstrap_servers}
        admin = stack.enter_context(rayqueue.AdminClient(**connection))
        admin.create_topic(_TOPIC, 1, replicas)
        wait_until(lambda: len(admin.describe_topic(_TOPIC).partitions[0].isr) == replicas, "the followers to join")
        leader = f"broker-{admin.describe_topic(_TOPIC).partitions[0].leader}"
        with counter.role("producer"):
            producer = stack.enter_context(rayqueue.Producer(**connection))
        with counter.role("consumer"):
            # A replicated cluster spans several hosts, so its consumers receive the records over a socket.
            settings = {"auto_offset_reset": "earliest", "mapped_reads": replicas == 1}
            consumer = stack.enter_context(rayqueue.Consumer(_TOPIC, **settings, **connection))

        def one_round() -> dict[Metric, float]:
            before = counter.totals()
            for _ in range(RECORDS_PER_ROUND):
                with counter.role("producer"):
                    producer.produce(_TOPIC, bytes(VALUE_SIZE)).result(_TIMEOUT_S)
                with counter.role("consumer"):
                    message = consumer.poll(_TIMEOUT_S)
                if message is None:
                    raise TimeoutError(f"The consumer received no record for {_TIMEOUT_S:g} s.")
            calls = counter.totals() - before
            by_role = {"producer": calls["producer"], "consumer": calls["consumer"], "leader": calls[leader]}
            by_role["followers"] = calls.total() - sum(by_role.values())
            by_role["total"] = calls.total()
            if not all(by_role[role] >= RECORDS_PER_ROUND for role in METRICS[replicas]):
                raise AssertionError(f"The profiler missed the threads of a role. It counted {by_role}.")
            return {metric: by_role[role] / RECORDS_PER_ROUND for role, metric in METRICS[replicas].items()}

        return session.repeat(one_round)


WORKLOAD = Workload("calls", [*METRICS[1].values(), *METRICS[3].values()], run)
