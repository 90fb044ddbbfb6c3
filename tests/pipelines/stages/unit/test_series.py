"""The calls that follow each other without the worker's loop."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pytest

from rayqueue.common.protocol.backlog import UNLIMITED_ROOM, Room
from rayqueue.pipelines.stages.calls import CallFailed, CallRequest, Outcome
from rayqueue.pipelines.stages.checkpoint import CommitOutcome
from rayqueue.pipelines.stages.inputs.interface import ReadRecords, ReadResult
from rayqueue.pipelines.stages.records import TOMBSTONE
from rayqueue.pipelines.stages.worker import state_machine
from rayqueue.pipelines.stages.worker.schedule import MAX_BATCH_BYTES
from rayqueue.pipelines.stages.worker.series import CallSeries
from rayqueue.pipelines.stages.worker.state_machine import Commit, Read, StartCall, WorkerStateMachine
from tests.pipelines.stages.unit.calls import SPEC, SUCCESS, VALUE_ERROR, records_of

COMMIT_INTERVAL_S = 10.0
MAX_CALL_S = 100.0
BACKLOG = (ReadRecords(records_of(range(20))),)


class Worker:
    """A worker that has started its first call, with the records 0 and 1, and whose loop waits."""

    def __init__(self, parts: tuple[ReadRecords, ...] = BACKLOG, room: Room = UNLIMITED_ROOM, **settings: Any) -> None:
        spec = replace(SPEC, **{"batch_size": 2, "commit_interval": COMMIT_INTERVAL_S, "retry_delay": 0, **settings})
        self.machine = WorkerStateMachine(spec, forwards_tombstones=True)
        self.series = CallSeries(MAX_CALL_S)
        self.now_s = 0.0
        self.machine.on_room_checked(room, self.now_s)
        self.machine.on_read(ReadResult(list(parts), {part.records.lane: 100 for part in parts}), self.now_s)
        self.first = self.wake(lambda: None, StartCall)[0].call
        self.wake(lambda: self.machine.on_commit_ended(CommitOutcome.COMMITTED, self.now_s))

    def wake(self, event: Callable[[], None], kind: Any = object) -> list[Any]:
        """Runs one round of the loop, and returns its actions of one kind."""
        self.series.pause(self.machine, self.now_s)
        event()
        actions = self.machine.actions(self.now_s)
        self.deadline_s = self.series.resume(self.machine, self.now_s)
        return [action for action in actions if isinstance(action, kind)]

    def succeed(self, calls: int = 100) -> list[list[int]]:
        """Lets calls succeed until the series ends, and returns the records of each call that has followed."""
        batches: list[list[int]] = []
        while len(batches) < calls and (request := self.series.next_request(SUCCESS, self.now_s)):
            batches.append(positions(request))
        return batches

    def end(self, outcome: Outcome, kind: Any) -> list[Any]:
        assert self.series.next_request(outcome, self.now_s) is None
        return self.wake(lambda: self.machine.on_call_ended(self.series.end(self.first), outcome, self.now_s), kind)


def positions(request: CallRequest) -> list[int]:
    return [position for lane in request.batch.positions.values() for position in lane.tolist()]


def test_series_ends_in_time_for_the_next_read() -> None:
    worker = Worker()
    assert worker.succeed() == [[start, start + 1] for start in range(2, 16, 2)]
    start, _ = worker.end(SUCCESS, StartCall | Read)
    assert positions(start.request) == [16, 17]


def test_series_leaves_a_partial_batch_to_the_schedule() -> None:
    worker = Worker((ReadRecords(records_of(range(7))), ReadRecords(records_of(range(50, 70), partition=1))))
    assert worker.succeed() == [[2, 3], [4, 5]]
    (start,) = worker.end(SUCCESS, StartCall)
    assert positions(start.request) == [6, 50]


@pytest.mark.parametrize("finished", [1, 2, 5])
def test_finished_calls_are_committed_while_the_next_one_hangs(finished: int) -> None:
    worker = Worker()
    worker.succeed(finished)
    assert worker.deadline_s == COMMIT_INTERVAL_S
    worker.now_s = worker.deadline_s
    (commit,) = worker.wake(lambda: None, Commit)
    assert commit.checkpoint.positions == {0: 2 * finished}
    assert len(commit.checkpoint.results) == finished


def test_series_continues_after_an_event() -> None:
    worker = Worker()
    worker.succeed(2)
    assert not worker.wake(lambda: None, StartCall)
    assert worker.succeed(2) == [[6, 7], [8, 9]]


def test_only_the_failed_call_is_repeated_and_no_series_passes_it() -> None:
    worker = Worker()
    worker.succeed(3)
    (retry,) = worker.end(VALUE_ERROR, StartCall)
    assert positions(retry.request) == [6, 7]
    assert not worker.succeed()


@pytest.mark.parametrize(
    "event",
    [
        WorkerStateMachine.on_stop,
        WorkerStateMachine.on_lost,
        lambda machine: machine.on_revoked([0]),
        lambda machine: machine.on_gil_held(0.0),
    ],
)
def test_event_ends_the_series(event: Callable[[WorkerStateMachine], None]) -> None:
    worker = Worker()
    worker.succeed(2)
    worker.wake(lambda: event(worker.machine))
    assert not worker.succeed()


def test_no_call_starts_after_the_results_are_due() -> None:
    worker = Worker()
    worker.now_s = COMMIT_INTERVAL_S
    assert not worker.succeed()


@pytest.mark.parametrize("room", [Room(records=3), Room(size=3 * SUCCESS.results[0].size)])
def test_no_call_starts_without_room(room: Room) -> None:
    assert len(Worker(room=room).succeed()) == 2


def test_no_call_starts_with_a_full_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_machine, "MAX_CHECKPOINT_BYTES", 3 * SUCCESS.results[0].size)
    assert len(Worker().succeed()) == 2


@pytest.mark.parametrize("settings", [{"ordered_calls": False}, {"commit_interval": 0.0}])
def test_settings_without_a_series(settings: dict[str, Any]) -> None:
    assert not Worker(**settings).succeed()


def test_series_does_not_pass_a_record_that_stops_the_stage() -> None:
    failure = CallFailed.of_deployment("The record is a tombstone", "")
    parts = (
        ReadRecords(records_of([0, 1])),
        ReadRecords(records_of([2]), failure),
        ReadRecords(records_of(range(3, 20))),
    )
    assert not Worker(parts).succeed()


def test_batches_that_the_schedule_can_cut_have_no_series() -> None:
    tombstones = replace(records_of(range(20)), metadata=pa.table({TOMBSTONE: [row == 4 for row in range(20)]}))
    large = records_of(range(20), record_size=MAX_BATCH_BYTES)
    for records in (tombstones, large):
        assert not Worker((ReadRecords(records),)).succeed()


def test_series_does_not_pass_isolated_records() -> None:
    worker = Worker((ReadRecords(records_of([0, 1])),))
    worker.machine.on_isolation_changed({0: (2, 3)}, ())
    worker.wake(lambda: worker.machine.on_read(ReadResult([ReadRecords(records_of(range(2, 20)))], {0: 20}), 0.0))
    assert not worker.succeed()


def test_long_call_ends_the_series():
    worker = Worker(commit_interval=10 * MAX_CALL_S)
    assert worker.series.next_request(SUCCESS, MAX_CALL_S) is not None
    assert worker.series.next_request(SUCCESS, 2 * MAX_CALL_S) is not None
    assert worker.series.next_request(SUCCESS, 3.5 * MAX_CALL_S) is None
