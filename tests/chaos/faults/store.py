"""Faults of the object store. They need a workload with a tiered topic."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from tests.chaos import s3_server
from tests.chaos.context import RESPONSE_TIMEOUT_S, FaultContext
from tests.chaos.faults.evidence import describe_processes, join_evidence
from tests.chaos.faults.outcome import FaultSkipped, Outcome
from tests.chaos.faults.signals import kill
from tests.chaos.waiting import pause, wait_for

# Local retention would delete several segments of each partition in this time.
DISTURBANCE_S = 10.0


def fail_store(context: FaultContext) -> Outcome:
    """Fails half of the requests. Some of them have taken effect, so their retries find the objects."""
    return _disturb(context, s3_server.ERRORS, partial(pause, DISTURBANCE_S))


def disconnect_store(context: FaultContext) -> Outcome:
    """Closes the connection of every request."""
    return _disturb(context, s3_server.OUTAGE, partial(pause, DISTURBANCE_S))


def stall_store(context: FaultContext) -> Outcome:
    """Delays all requests until the fault ends."""
    return _disturb(context, s3_server.STALL, partial(pause, DISTURBANCE_S))


def kill_uploaders(context: FaultContext) -> Outcome:
    """Kills all brokers' own processes while the write of a file is delayed. No manifest will list that file."""
    killed = []

    def kill_brokers() -> None:
        targets = context.processes("broker")
        killed.append(Outcome(describe_processes(targets), kill([target.pid for target in targets])))

    stalled = _disturb(context, s3_server.STALLED_UPLOADS, kill_brokers)
    return Outcome(killed[0].target, join_evidence(killed[0].evidence, stalled.evidence))


def _disturb(context: FaultContext, disturbance: str, action: Callable[[], None]) -> Outcome:
    """Disturbs the store until a request has been affected, and then for the duration of `action`."""
    store = context.workload.store
    if store is None:
        raise FaultSkipped("the workload has no object store")
    before = store.affected_requests(disturbance)
    with store.disturbed(disturbance):
        wait_for(lambda: store.affected_requests(disturbance) > before, RESPONSE_TIMEOUT_S, "a request to the store")
        action()
    return Outcome("the object store", f"{disturbance} for {store.affected_requests(disturbance) - before} requests")
