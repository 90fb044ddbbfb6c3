"""Faults that kill or stop the Ray actors of a stage."""

from __future__ import annotations

from tests.chaos.context import FaultContext
from tests.chaos.faults.outcome import Outcome, TargetUnavailable
from tests.chaos.faults.signals import kill, stopped
from tests.chaos.processes import title
from tests.chaos.waiting import pause
from tests.server.transactions.chaos.transaction_checker import TRANSACTION_TIMEOUT_S

WORKER, SUPERVISOR = "StageWorkerActor", "StageSupervisor"
# This exceeds the session timeout and the transaction timeout of a worker.
STOP_S = TRANSACTION_TIMEOUT_S + 3


def kill_stage_worker(context: FaultContext) -> Outcome:
    """Kills one worker of the stage."""
    return Outcome(WORKER, kill([_choose_actor(context, WORKER)]))


def kill_stage_supervisor(context: FaultContext) -> Outcome:
    """Kills the supervisor of the stage. Ray then ends its workers, and restarts the supervisor."""
    return Outcome(SUPERVISOR, kill([_choose_actor(context, SUPERVISOR)]))


def stop_stage_worker(context: FaultContext) -> Outcome:
    """Stops one worker of the stage. It may have been replaced when it resumes."""
    return _stop_actor(context, WORKER)


def stop_stage_supervisor(context: FaultContext) -> Outcome:
    """Stops the supervisor of the stage. Its workers keep running, even if the stage is replaced in the meantime."""
    return _stop_actor(context, SUPERVISOR)


def _stop_actor(context: FaultContext, class_name: str) -> Outcome:
    with stopped([_choose_actor(context, class_name)]) as evidence:
        pause(STOP_S)
    return Outcome(class_name, f"{evidence} for {STOP_S:g} s")


def actor_pids(context: FaultContext, class_name: str) -> list[int]:
    """Returns the process ids of the actors of a class, in order."""
    pids = []
    for node in context.cluster.nodes:
        pids += [pid for pid in node.pids() if title(pid).startswith(f"ray::{class_name}")]
    return sorted(pids)


def _choose_actor(context: FaultContext, class_name: str) -> int:
    """Returns the process id of a random actor of a class.

    Raises:
        TargetUnavailable: No such actor is running.
    """
    candidates = actor_pids(context, class_name)
    if not candidates:
        raise TargetUnavailable(f"no {class_name} is running")
    return context.random.choice(candidates)
