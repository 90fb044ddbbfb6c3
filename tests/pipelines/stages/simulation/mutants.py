"""Planted bugs in the state machine of a stage's worker, which the simulation must detect."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.failures import FailurePolicy, FailureReport
from rayqueue.pipelines.stages.records import Records
from rayqueue.pipelines.stages.worker.failure_search import FailureSearch
from rayqueue.pipelines.stages.worker.flow_control import FlowControl
from rayqueue.pipelines.stages.worker.runs import ReorderBuffer
from rayqueue.pipelines.stages.worker.schedule import CallSchedule
from rayqueue.pipelines.stages.worker.state_machine import WorkerStateMachine
from tests.simulation.framework import Mutants

_add_results = Checkpoint.add_results
_on_commit_ended = WorkerStateMachine.on_commit_ended
_is_drained = WorkerStateMachine._is_drained
_callable_rows = ReorderBuffer._callable_rows
_fail_unreachable = FailureSearch._fail_unreachable
_begin_trial = FailurePolicy.begin_trial
_judge_trial = FailurePolicy._judge_trial


def drained_without_commit(machine: WorkerStateMachine) -> bool:
    return not machine._running and machine._letter is None


def drained_with_running_calls(machine: WorkerStateMachine) -> bool:
    return machine._letter is None and machine._is_committed()


def drained_only_with_room(machine: WorkerStateMachine) -> bool:
    return _is_drained(machine) and not machine._flow.room.is_exhausted


def add_results_in_front(checkpoint: Checkpoint, sources: list[Records], results: list[Any]) -> None:
    earlier = checkpoint.results
    checkpoint.results = []
    _add_results(checkpoint, sources, results)
    checkpoint.results += earlier


def keep_work_after_loss(machine: WorkerStateMachine) -> None:
    machine.on_revoked(())


def with_outcome(actual: CommitOutcome, assumed: CommitOutcome) -> Any:
    def on_commit_ended(machine: WorkerStateMachine, outcome: CommitOutcome, now_s: float) -> None:
        _on_commit_ended(machine, assumed if outcome is actual else outcome, now_s)

    return on_commit_ended


def ignore_keys(buffer: ReorderBuffer, records: Records, _: Any, is_blocked: bool) -> range:
    return _callable_rows(buffer, records, set(), is_blocked)


def blame_at_once(search: FailureSearch, run: Any, *arguments: Any) -> None:
    run.waiting_since_s = -math.inf
    _fail_unreachable(search, run, *arguments)


def judge_outage_as_error(policy: FailurePolicy, now_s: float, trial: Any, report: FailureReport, *rest: Any) -> Any:
    return _judge_trial(policy, now_s, trial, replace(report, is_unreachable=False), *rest)


MUTANTS: Mutants = {
    "a revoked partition is committed": (WorkerStateMachine, "_is_drained", drained_without_commit),
    "results are reordered": (Checkpoint, "add_results", add_results_in_front),
    "work is kept after a lost session": (WorkerStateMachine, "on_lost", keep_work_after_loss),
    "an aborted commit is not repeated": (
        WorkerStateMachine,
        "on_commit_ended",
        with_outcome(CommitOutcome.ABORTED, CommitOutcome.COMMITTED),
    ),
    "an unknown commit is repeated": (
        WorkerStateMachine,
        "on_commit_ended",
        with_outcome(CommitOutcome.UNKNOWN, CommitOutcome.ABORTED),
    ),
    "a rebalance does not wait for calls": (WorkerStateMachine, "_is_drained", drained_with_running_calls),
    "a sink ignores keys": (ReorderBuffer, "_callable_rows", ignore_keys),
    "a call continues after a tombstone": (Records, "end_before_reinsertion", lambda _, rows: rows.stop),
    "a record is blamed without retry_timeout": (FailureSearch, "_fail_unreachable", blame_at_once),
    "lanes stay tied to a delayed one": (ReorderBuffer, "detach_from_delayed_lanes", lambda *_: None),
    "the read-ahead has no limit": (CallSchedule, "_is_buffer_full", lambda *_: False),
    "a retry has no deadline": (CallSchedule, "next_due_s", lambda *_: math.inf),
    "results take no room": (FlowControl, "use", lambda *_: None),
    "a grant ignores uncommitted results": (FlowControl, "_count", lambda *_: None),
    "a rebalance waits for room": (WorkerStateMachine, "_is_drained", drained_only_with_room),
}
TRIAL_MUTANTS: Mutants = {
    "a verdict ignores the trial": (FailurePolicy, "_judge_trial", lambda *_: None),
    "a worker ignores the trial": (WorkerStateMachine, "_needs_proof", lambda *_: False),
    "an outage fails a trial": (FailurePolicy, "_judge_trial", judge_outage_as_error),
    "no record is excused": (FailurePolicy, "begin_trial", lambda policy, _: _begin_trial(policy, ())),
}
