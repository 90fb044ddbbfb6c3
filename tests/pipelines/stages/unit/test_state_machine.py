"""One scripted scenario for each rule that makes the results of a worker exact."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rayqueue.common.protocol.backlog import NO_ROOM, UNLIMITED_ROOM, Room
from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.pipelines.stages.calls import CallDeclined, CallFailed, CallSuspected, Outcome
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.inputs.interface import ReadRecords, ReadResult, SourceResult
from rayqueue.pipelines.stages.records import RESENT_LANE
from rayqueue.pipelines.stages.worker import state_machine
from rayqueue.pipelines.stages.worker.state_machine import (
    AskPeer,
    CheckRoom,
    Commit,
    End,
    PrepareLetter,
    Read,
    ReleaseLanes,
    Rewind,
    StartCall,
    WorkerStateMachine,
)
from tests.pipelines.stages.unit.calls import SPEC, SUCCESS, VALUE_ERROR, records_of

LETTER = RecordContent(None, b"letter", [])


class Worker:
    """A worker that has committed position 0 of its lane, and has read three records. Each call has one record."""

    def __init__(self, lane: int = 0, **settings: Any) -> None:
        self.machine = WorkerStateMachine(replace(SPEC, batch_size=1, max_retries=0, **settings))
        self.now_s = 0.0
        self.machine.on_room_checked(UNLIMITED_ROOM, self.now_s)
        self.machine.on_read(ReadResult([ReadRecords(records_of(range(3), lane))], {lane: 3}), self.now_s)
        first, *self.calls = self.expect(Commit, *[StartCall] * settings.get("max_batches_in_flight", 1))
        assert first.checkpoint.positions == {lane: 0}
        self.end_commit()

    def expect(self, *kinds: type) -> list[Any]:
        """Lets a second pass, and asserts the kinds of the next actions other than reads and checks for room."""
        self.now_s += 1
        actions = [action for action in self.machine.actions(self.now_s) if not isinstance(action, Read | CheckRoom)]
        assert tuple(map(type, actions)) == kinds
        return actions

    def end_call(self, outcome: Outcome | None = SUCCESS) -> None:
        """Ends the newest call."""
        self.machine.on_call_ended(self.calls.pop().call, outcome, self.now_s)

    def end_commit(self, outcome: CommitOutcome = CommitOutcome.COMMITTED) -> None:
        self.machine.on_commit_ended(outcome, self.now_s)

    def start_commit(self) -> Commit:
        """Finishes the first record. Its commit is then in flight, and so is the call with the second one."""
        self.end_call()
        commit, *self.calls = self.expect(Commit, StartCall)
        return commit

    def end_read(self) -> None:
        """Returns a further record from the running read."""
        self.machine.on_read(ReadResult([ReadRecords(records_of([3]))], {0: 4}), self.now_s)

    def fail_record(self) -> PrepareLetter:
        self.end_call(CallSuspected(4))
        request, *self.calls = self.expect(PrepareLetter, StartCall)
        return request


def content(commit: Commit) -> tuple[int, int, int]:
    """Returns the position, the number of results and the number of letters."""
    checkpoint = commit.checkpoint
    return checkpoint.positions[0], len(checkpoint.results), len(checkpoint.letters)


# Room


def paused_worker() -> Worker:
    """Returns a worker whose first result has used up its room, and was committed before `commit_interval`."""
    worker = Worker(commit_interval=60.0)
    worker.machine.on_room_checked(Room(records=1), worker.now_s)
    worker.end_call()
    assert content(*worker.expect(Commit)) == (1, 1, 0)
    worker.end_commit()
    assert worker.machine.actions(worker.now_s) == [CheckRoom()]
    return worker


def test_worker_starts_no_call_until_it_has_room() -> None:
    worker = paused_worker()
    worker.machine.on_room_checked(NO_ROOM, worker.now_s)
    worker.expect()
    worker.machine.on_room_checked(Room(records=1), worker.now_s)
    worker.expect(StartCall)


def test_pause_delays_neither_a_rebalance_nor_a_stop() -> None:
    worker = paused_worker()
    worker.machine.on_revoked([0])
    worker.expect(ReleaseLanes)
    worker.machine.on_stop()
    worker.expect(End)


# Commits


def test_checkpoint_has_exactly_the_results_before_its_position() -> None:
    worker = Worker(max_batches_in_flight=2)
    worker.end_call()
    worker.expect(StartCall)
    worker.end_call()

    assert content(*worker.expect(Commit)) == (2, 2, 0)


def test_aborted_checkpoint_is_repeated_unchanged_before_the_next_one() -> None:
    worker = Worker()
    worker.start_commit()
    worker.end_call()
    worker.expect(StartCall)

    worker.end_commit(CommitOutcome.ABORTED)
    assert content(*worker.expect(Commit)) == (1, 1, 0)
    worker.end_commit()
    assert content(*worker.expect(Commit)) == (2, 1, 0)


def test_unknown_outcome_ends_the_worker_without_another_commit() -> None:
    worker = Worker()
    worker.start_commit()
    worker.end_call()
    worker.expect(StartCall)

    worker.end_commit(CommitOutcome.UNKNOWN)

    assert worker.expect(End) == [End(is_outcome_unknown=True)]
    worker.expect()


@pytest.mark.parametrize("outcome", [CommitOutcome.ABORTED, CommitOutcome.REJECTED, CommitOutcome.UNKNOWN])
def test_stopping_worker_commits_nothing_after_a_failed_commit(outcome: CommitOutcome) -> None:
    worker = Worker()
    worker.start_commit()
    worker.machine.on_stop()
    worker.end_call()
    worker.expect()

    worker.end_commit(outcome)

    worker.expect(End)


def test_full_checkpoint_is_committed_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_machine, "MAX_CHECKPOINT_BYTES", 1)
    worker = Worker(commit_interval=60.0)
    worker.start_commit()
    worker.end_call()

    worker.expect()  # The next checkpoint is full too, so no call starts.


@pytest.mark.parametrize("danger", ["holds the GIL", "has killed a worker"])
def test_work_is_committed_before_a_dangerous_call(danger: str) -> None:
    worker = Worker(commit_interval=60.0)
    worker.end_call()
    if danger == "holds the GIL":
        worker.machine.on_gil_held(worker.now_s)
    else:
        worker.calls = worker.expect(StartCall)
        worker.end_call(CallSuspected(1))

    worker.expect(Commit)
    worker.end_commit()
    worker.expect(StartCall)


# Ownership


@pytest.mark.parametrize("last", [ReleaseLanes, End])
def test_rebalance_and_stop_wait_for_the_running_call_and_for_its_commit(last: type) -> None:
    worker = Worker(commit_interval=60.0)
    if last is End:
        worker.machine.on_stop()
    else:
        worker.machine.on_revoked([0])
    worker.expect()
    worker.end_call()
    assert content(*worker.expect(Commit)) == (1, 1, 0)
    worker.expect()
    worker.end_commit()

    worker.expect(last)
    worker.machine.on_read(ReadResult([], {}), worker.now_s)
    worker.expect()


@pytest.mark.parametrize("is_in_flight", [True, False])
def test_lost_lane_discards_all_work_and_rewinds(is_in_flight: bool) -> None:
    worker = Worker()
    worker.start_commit()
    worker.end_call()
    worker.calls = worker.expect(StartCall)
    if not is_in_flight:
        worker.end_commit(CommitOutcome.ABORTED)

    worker.machine.on_lost()
    worker.end_call()
    if is_in_flight:
        worker.expect()
        worker.end_commit(CommitOutcome.ABORTED)

    worker.expect(ReleaseLanes)
    worker.end_read()
    worker.expect(Rewind)
    worker.machine.on_rewound()
    worker.machine.on_read(ReadResult([], {0: 0}), worker.now_s)
    assert content(*worker.expect(Commit)) == (0, 0, 0)


def test_rejected_commit_rewinds_after_the_running_call() -> None:
    worker = Worker()
    worker.start_commit()

    worker.end_commit(CommitOutcome.REJECTED)
    worker.end_read()
    worker.expect()
    worker.end_call()
    worker.expect(Rewind)


def test_work_of_a_source_is_discarded_until_the_rewind() -> None:
    worker = Worker()
    worker.machine.on_lost()
    worker.end_call()
    worker.expect(ReleaseLanes)

    worker.machine.on_read(SourceResult(1, Checkpoint(letters=[LETTER])), worker.now_s)

    worker.expect(Rewind)


# Failed records


def test_position_passes_a_failed_record_only_together_with_its_letter() -> None:
    worker = Worker(dead_letter_topic="letters")
    worker.fail_record()
    worker.machine.on_revoked([0])
    worker.end_call()
    worker.expect()

    worker.machine.on_letter_prepared(LETTER, 0, worker.now_s)

    assert content(*worker.expect(Commit)) == (2, 1, 1)


def test_letter_of_a_lost_lane_is_discarded() -> None:
    worker = Worker(dead_letter_topic="letters")
    worker.fail_record()
    worker.end_call()
    worker.machine.on_lost()

    worker.machine.on_letter_prepared(LETTER, 0, worker.now_s)

    worker.expect(ReleaseLanes)


@pytest.mark.parametrize(("letter", "streak", "letters"), [(VALUE_ERROR, 0, 0), (LETTER, 3, 1), (LETTER, 4, 0)])
def test_stage_stops_without_a_letter_or_after_too_many(letter: Any, streak: int, letters: int) -> None:
    worker = Worker(dead_letter_topic="letters", max_consecutive_failures=3)
    worker.fail_record()

    worker.machine.on_letter_prepared(letter, streak, worker.now_s)

    assert content(*worker.expect(Commit)) == (letters, 0, letters)
    worker.end_commit()
    assert worker.expect(End)[0].failure


def test_resent_letter_does_not_count_as_a_consecutive_failure() -> None:
    assert Worker(dead_letter_topic="letters").fail_record().successes == 0
    assert Worker(RESENT_LANE, dead_letter_topic="letters").fail_record().successes is None


def test_failure_of_the_deployment_uses_up_no_record() -> None:
    worker = Worker(dead_letter_topic="letters")

    worker.end_call(CallFailed.of_deployment("The result has the wrong columns", ""))

    assert content(*worker.expect(Commit)) == (0, 0, 0)


# Peers


def test_ordered_calls_never_go_to_a_peer() -> None:
    worker = Worker()
    worker.machine.on_peers_changed(["peer"])

    worker.expect()


@pytest.mark.parametrize("outcome", [None, CallDeclined()])
def test_call_that_a_peer_has_not_finished_is_repeated(outcome: Outcome | None) -> None:
    worker = Worker(ordered_calls=False)
    worker.machine.on_peers_changed(["peer"])
    worker.machine.on_peer_responded("peer", 1, worker.now_s)
    worker.calls.append(worker.expect(StartCall, AskPeer)[0])

    worker.end_call(outcome)
    worker.end_call()

    commit, repeated, _ = worker.expect(Commit, StartCall, AskPeer)
    assert (content(commit), repeated.request.batch.record_ids()) == ((1, 1, 0), [1])
