"""Observes the effects that several faults have in common, and describes them for the report."""

from __future__ import annotations

from collections.abc import Iterable

from rayqueue.common.health.status import ProcessStatus
from tests.chaos.context import FaultContext, Leader
from tests.chaos.waiting import WaitTimeout, wait_for

ELECTION_TIMEOUT_S = 15.0


def join_evidence(*parts: str) -> str:
    """Joins the parts that are not empty."""
    return "; ".join(part for part in parts if part)


def describe_process(process: ProcessStatus) -> str:
    """Returns the role, the broker id and the pid of a process."""
    broker = "" if process.broker_id < 0 else f" {process.broker_id}"
    return f"{process.role}{broker} (pid {process.pid})"


def describe_processes(processes: Iterable[ProcessStatus]) -> str:
    return ", ".join(map(describe_process, processes))


def describe_leader_change(partition: int, before: Leader, after: Leader) -> str:
    return (
        f"partition {partition}: broker {before.broker_id} epoch {before.epoch} -> "
        f"broker {after.broker_id} epoch {after.epoch}"
    )


def wait_for_new_leaders(context: FaultContext, before: dict[int, Leader], broker_id: int) -> str:
    """Waits until each partition that the broker led in `before` has a leader with a higher epoch.

    Returns a description of the changes, or "" after a timeout.
    """
    partitions = [partition for partition, leader in before.items() if leader.broker_id == broker_id]

    def all_elected() -> bool:
        leaders = context.leaders()
        return all(leaders[p].epoch > before[p].epoch and leaders[p].broker_id >= 0 for p in partitions)

    try:
        wait_for(all_elected, ELECTION_TIMEOUT_S, "higher leader epochs")
    except WaitTimeout:
        return ""
    after = context.leaders()
    return join_evidence(*(describe_leader_change(p, before[p], after[p]) for p in partitions))


def wait_for_new_coordinator(context: FaultContext, old_epoch: int) -> str:
    """Waits until a broker reports a higher coordinator epoch. Returns a description, or "" after a timeout."""

    def higher_epoch() -> int | None:
        epoch = context.coordinator_epoch()
        return epoch if epoch > old_epoch else None

    try:
        # Keep this result, because a second request may reach a broker that still has the old epoch.
        new_epoch = wait_for(higher_epoch, ELECTION_TIMEOUT_S, "a higher coordinator epoch")
    except WaitTimeout:
        return ""
    return f"coordinator epoch {old_epoch} -> {new_epoch}"
