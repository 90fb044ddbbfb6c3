"""All decisions of a stage's worker, as a deterministic state machine without I/O, threads or clocks.

The caller passes each event to one of the `on_` methods. It then performs the result of `actions`, and calls that
again after the next event or at `deadline_s`. Reading, calling and committing are separate actions, so they overlap.
While it waits, a `CallSeries` may start the calls of `lookahead`.

A *lane* is a partition of the input topic, the resent dead letters, or a shard of a source. A *peer* is another worker
of the same stage.

These rules make the results exact:

* A checkpoint has the results of all records before its positions, and no others.
* One checkpoint is in flight at a time. An aborted one is repeated unchanged, so that no call is repeated.
* A commit with an unknown outcome is never repeated. The worker ends, and its successor reads the stored positions.
* A revoked lane is released only after the last commit that contains it has ended.
* After the loss of a lane, all work that is not committed is discarded, and the input is rewound.

A worker holds its results in memory, and opens a transaction only to commit them. A peer that runs a call for the owner
of a partition writes nothing. It returns the results, and the owner commits them.
"""

# Decision: One deterministic class receives events and returns actions. Four threads perform them. The records come
#   from a `StageInput` in numbered lanes, and that input adds its positions to the worker's transaction.
# Reason: The simulator runs the decisions that make the results exact. A slow commit or read does not delay the next
#   call. A source needs only another input.
# Cost: Each batch passes between threads four times.

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from rayqueue.common.health.stages import replay_advice
from rayqueue.common.protocol.backlog import Room
from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.common.util.backoff import doubled
from rayqueue.pipelines.stages.calls import CallDeclined, CallFailed, CallRequest, CallSucceeded, Cause, Outcome
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.failures import (
    MAX_FAILING_S,
    SUSPICION_S,
    FailureReport,
    FailureStreak,
    LaneRanges,
    Verdict,
)
from rayqueue.pipelines.stages.inputs.interface import ReadResult, SourceResult
from rayqueue.pipelines.stages.records import RESENT_LANE, Batch, Lane, Records, record_id
from rayqueue.pipelines.stages.spec import MAX_RETRY_DELAY_S, MIN_RECOVERY_DELAY_S, StageSpec
from rayqueue.pipelines.stages.timer import Timer
from rayqueue.pipelines.stages.worker.failure_search import PROOF_TIMEOUT_S
from rayqueue.pipelines.stages.worker.flow_control import FlowControl
from rayqueue.pipelines.stages.worker.health import LocalCall
from rayqueue.pipelines.stages.worker.runs import Call, Candidate, Run
from rayqueue.pipelines.stages.worker.schedule import CallSchedule

# A read takes up to this many batches of a backlog, and at least this many records even for small batches.
# Each read takes a step for each column. A larger one would make the other lanes wait longer for their turn.
READ_BATCHES = 32
MIN_READ_RECORDS = 256
# While the function is busy, records collect for this time between two reads. Each read competes with it for the GIL.
READ_PAUSE_S = 0.01
# A worker that wants no records still takes part in rebalances this often.
REBALANCE_CHECK_INTERVAL_S = 0.25
# A worker that holds this much output commits before `commit_interval` has passed, and starts no call until then.
MAX_CHECKPOINT_BYTES = 16 << 20
# A worker that has found a peer busy waits for this time before it asks the next one.
PEER_PAUSE_S = 0.02
# A broken worker fails quickly, so it is always free. It declines its peers for a growing time after each failure.
MAX_DECLINE_S = 1.0


# Actions. The docstring of each names the event that must follow it.


@dataclass(frozen=True)
class Read:
    """Calls `StageInput.read`, and then `on_read` or `on_input_failed`."""

    max_records: int
    paused: frozenset[Lane]
    room: Room


@dataclass(frozen=True)
class CheckRoom:
    """Asks the group coordinator how much the worker may write, and then calls `on_room_checked`."""


@dataclass(frozen=True)
class ReleaseLanes:
    """Lets the input continue after `on_revoked` or `on_lost`."""


@dataclass(frozen=True)
class Rewind:
    """Calls `StageInput.rewind`, and then `on_rewound`."""


@dataclass(frozen=True)
class StartCall:
    """Calls the function in a peer, or in this worker if `peer` is None, and then `on_call_ended`."""

    call: Call
    request: CallRequest
    peer: str | None


@dataclass(frozen=True)
class AskPeer:
    """Asks another worker for its `free_slots`, and then calls `on_peer_responded`."""

    peer: str


@dataclass(frozen=True)
class RequestVerdict:
    """Calls the stage's `FailurePolicy.judge`, and then `on_verdict`."""

    report: FailureReport
    error: CallFailed


@dataclass(frozen=True)
class PrepareLetter:
    """Builds the dead letter of a run's only record, and then calls `on_letter_prepared`.

    Attributes:
        successes: The argument for the stage's `FailureStreak`, or None if the failure does not count.
    """

    run: Run
    error: CallFailed
    successes: int | None


@dataclass(frozen=True)
class Commit:
    """Writes a checkpoint in one transaction, and then calls `on_commit_ended`."""

    checkpoint: Checkpoint


@dataclass(frozen=True)
class End:
    """Ends the worker. No action follows it.

    Attributes:
        failure: Why the stage must stop, or None.
        is_outcome_unknown: Whether another worker must continue, because a commit has an unknown outcome.
        broken_by: The error for which a new process must continue, or None.
    """

    failure: CallFailed | None = None
    is_outcome_unknown: bool = False
    broken_by: CallFailed | None = None


Action = Read | CheckRoom | ReleaseLanes | Rewind | StartCall | AskPeer | RequestVerdict | PrepareLetter | Commit | End


@dataclass(frozen=True)
class Lookahead:
    """The calls that may follow the running one without an action, for as long as all of them succeed.

    Attributes:
        call: The running call.
        run: The pending run from whose start they take their records.
        records: The records of that run.
        batches: The number of calls, of which each has `batch_size` records.
        room: No call may start after the results have exhausted it.
        deadline_s: The time at which the first results are due for a commit. No call may start later.
    """

    call: Call
    run: Run
    records: Records
    batches: int
    batch_size: int
    room: Room
    deadline_s: float


class Phase(enum.Enum):
    PROCESSING = enum.auto()
    STOPPING = enum.auto()  # The worker waits for its calls, so that none of them is repeated, and commits.
    FAILING = enum.auto()  # It commits the work before the failed record, without waiting for calls.
    ABANDONING = enum.auto()  # It can commit nothing more.
    ENDED = enum.auto()


class InputState(enum.Enum):
    IDLE = enum.auto()
    READING = enum.auto()
    REVOKING = enum.auto()  # A read waits for `ReleaseLanes`.
    REWINDING = enum.auto()


@dataclass
class _Transaction:
    """A checkpoint that is complete and is not committed yet.

    Attributes:
        due_s: The earliest time of this attempt.
        failures: The number of earlier attempts, which were all aborted.
        is_in_flight: Whether this attempt has started.
    """

    checkpoint: Checkpoint
    due_s: float
    failures: int = 0
    is_in_flight: bool = False


class PeerSlots:
    """Finds free slots in the other workers. It asks one at a time, so the cost does not grow with their number."""

    def __init__(self) -> None:
        self.backoff = Timer()  # No peer is asked while it runs.
        self._peers: deque[str] = deque()
        self._free: deque[str] = deque()  # A peer for each slot that was free when it last responded.

    @property
    def has_peers(self) -> bool:
        return bool(self._peers)

    def set_peers(self, peers: Sequence[str]) -> None:
        if set(peers) != set(self._peers):
            self._peers = deque(peers)
            self._free = deque(peer for peer in self._free if peer in peers)

    def take(self) -> str | None:
        """Returns a peer that probably has a free slot, or None."""
        return self._free.popleft() if self._free else None

    def add_free_slot(self, peer: str) -> None:
        if peer in self._peers:
            self._free.append(peer)

    def ask(self, now_s: float) -> str | None:
        """Returns the peer to ask now, or None."""
        if not self._peers or self.backoff.is_running(now_s):
            return None
        # A call that holds the GIL delays the response of its worker, which must not hide the other ones.
        self.backoff = Timer(now_s + REBALANCE_CHECK_INTERVAL_S)
        self._peers.rotate(-1)
        return self._peers[-1]

    def on_response(self, peer: str, slots: int, now_s: float) -> None:
        self.backoff = Timer() if slots else Timer(now_s + PEER_PAUSE_S)
        for _ in range(slots - self._free.count(peer)):
            self.add_free_slot(peer)


class WorkerStateMachine:
    """Processes the lanes that an input owns. All times are monotonic and in seconds.

    Args:
        spec: The stage.
        forwards_tombstones: See `StageInput`.

    Attributes:
        successes: The number of calls whose results have been added to a checkpoint. See `Call` for what counts as one.
        has_committed_call: Whether a row of one of those calls has been committed. For a sink, any call counts.
        has_empty_result: Whether one of those calls has returned no row for the targets.
        last_error: The traceback of the last error of a call or a record, or "".
        health: The outcomes of the calls in this process.
    """

    def __init__(self, spec: StageSpec, forwards_tombstones: bool = False) -> None:
        self.successes = 0
        self.has_committed_call = False
        self.has_empty_result = False
        self.last_error = ""
        self._spec = spec
        self._schedule = CallSchedule(spec, forwards_tombstones)
        self.health = self._schedule.search.health
        self._phase = Phase.PROCESSING
        self._end = End()
        # The input.
        self._input_state = InputState.IDLE
        self._revoked: Collection[Lane] = ()
        self._must_rewind = False
        self._read_positions: dict[Lane, int] = {}
        self._shard_count = 0  # A source has shards instead of `_read_positions`.
        self._read_pause = Timer()
        self._rebalance_check = Timer()
        self._has_backlog = False
        # The calls.
        self._running: dict[Call, str | None] = {}  # With the peer that runs each.
        self._calls_for_peers = 0  # The number of those that are running.
        self._peers = PeerSlots()
        self._decline_timer = Timer()
        self._verdict_request: RequestVerdict | None = None  # It is set until the response.
        self._gil_timer = Timer()  # While it runs, the worker commits before each call. See `on_gil_held`.
        self._proof_timer = Timer()  # A failed record waits this long for a success during a trial.
        # The output.
        self._flow = FlowControl(is_sink=not spec.targets)
        self._letter: PrepareLetter | None = None
        self._streak = FailureStreak()
        self._checkpoint = Checkpoint()
        self._commit_timer = Timer()  # It is set while there is work or progress that no transaction has.
        self._transaction: _Transaction | None = None
        self._committed: dict[Lane, int] = {}  # It includes the positions of `_transaction`.

    # Events of the input

    def on_read(self, result: ReadResult | SourceResult, now_s: float) -> None:
        self._input_state = InputState.IDLE
        self._read_pause = Timer(now_s + READ_PAUSE_S)
        self._rebalance_check = Timer(now_s + REBALANCE_CHECK_INTERVAL_S)
        # The worker has lost a lane or a commit during this read, so the result follows records that it has discarded.
        if self._must_rewind:
            return
        if isinstance(result, ReadResult):
            self._add_records(result, now_s)
            return
        self._shard_count = result.shard_count
        if result.work is not None:
            self._flow.use(result.work.results)
            self._checkpoint.add_source_work(result.work)
            self._commit_timer.fire_by(now_s + self._spec.commit_interval)
            self.successes += bool(result.work.results)

    def _add_records(self, result: ReadResult, now_s: float) -> None:
        self._has_backlog = sum(len(part.records) for part in result.parts) >= self._spec.batch_size
        for records, error in result.parts:
            self._schedule.add(records, now_s, error)
        self._read_positions.update(result.positions)
        # The lane of the resent letters ends after each range. The next range can start at a lower position.
        for lane in self._read_positions.keys() - result.positions.keys():
            if self._read_positions[lane] == self._committed.get(lane):
                del self._read_positions[lane]
                del self._committed[lane]
        # The start of a new lane is stored at once, because it can depend on the time. Skipped markers can wait.
        if self._read_positions.keys() - self._committed.keys():
            self._commit_timer.fire_by(now_s)
        elif not self._commit_timer.is_set and self._positions() != self._committed:
            self._commit_timer.fire_by(now_s + self._spec.commit_interval)

    def on_input_failed(self, error: CallFailed) -> None:
        self._input_state = InputState.IDLE
        self._end = replace(self._end, failure=self._end.failure or error)
        self.on_stop()

    def on_revoked(self, lanes: Collection[Lane]) -> None:
        self._input_state = InputState.REVOKING
        self._revoked = lanes

    def on_lost(self) -> None:
        self.on_revoked(())
        self._discard_work()

    def on_rewound(self) -> None:
        self._input_state = InputState.IDLE
        self._must_rewind = False

    def _discard_work(self) -> None:
        self._must_rewind = True
        self._schedule.drop(list(self._schedule.buffer.positions()))
        self._read_positions = {}
        self._shard_count = 0
        self._committed = {}
        self._checkpoint = Checkpoint()
        self._commit_timer.cancel()
        # An aborted checkpoint is waiting for its retry. One in flight stays, because the input must wait for its
        # outcome.
        if self._transaction is not None and not self._transaction.is_in_flight:
            self._transaction = None

    # Events of calls

    def on_call_ended(self, call: Call, outcome: Outcome | None, now_s: float) -> None:
        """Handles the outcome of `StartCall`. None means that the peer has died, so the call is repeated."""
        peer = self._running.pop(call)
        # The peer has finished a call, so it can probably take another one without being asked.
        if peer is not None and outcome is not None and not isinstance(outcome, CallDeclined):
            self._peers.add_free_slot(peer)
        if isinstance(outcome, CallFailed):
            self.last_error = outcome.traceback
        self._schedule.end(call, outcome, now_s)

    def on_calls_succeeded(self, lookahead: Lookahead, outcomes: Sequence[CallSucceeded], started_s: float) -> Call:
        """Handles the progress of a `CallSeries`. No other event may come between `lookahead` and this one.

        Args:
            lookahead: The calls that were allowed.
            outcomes: The outcomes of `lookahead.call` and of the first calls after it.
            started_s: The time at which the next call has started.

        Returns:
            That call, for which `on_call_ended` must follow.
        """
        first, *further = outcomes
        lane = self._schedule.buffer.lanes[lookahead.records.lane]
        self.on_call_ended(lookahead.call, first, started_s)
        if further:
            rows = range(len(further) * lookahead.batch_size)
            call = self._start([Candidate(lookahead.run, rows, can_share=False)], lookahead.call.started_s)
            results = tuple(result for outcome in further for result in outcome.results)
            self.on_call_ended(call, CallSucceeded(results), started_s)
        return self._start([Candidate(lane.active[0], range(lookahead.batch_size), can_share=False)], started_s)

    def on_verdict(self, verdict: Verdict, now_s: float) -> None:
        assert self._verdict_request is not None
        error = self._verdict_request.error
        self._verdict_request = None
        if self._phase is not Phase.PROCESSING:
            return
        self._schedule.search.apply_verdict(verdict, now_s)
        if verdict is Verdict.REPLACE:
            self._end = End(broken_by=error)
            self.on_stop()
        elif verdict is Verdict.FAILED_TRIAL:
            self._end = End(_failed_trial(error))
            self.on_stop()
        elif verdict in (Verdict.NEVER_WORKED, Verdict.TIMED_OUT):
            reason = f"All calls have failed for {MAX_FAILING_S / 60:g} minutes"
            if verdict is Verdict.NEVER_WORKED:
                limit = self._spec.max_consecutive_failures
                reason = f"No call has succeeded, and {limit} records have failed in a row (max_consecutive_failures)"
            advice = (
                "Fix the function or its service, and deploy the stage again. If all those records are bad, pass "
                "max_consecutive_failures=None and a dead_letter_topic."
            )
            self._end = End(replace(error, reason=f"{reason}: {error.reason}", advice=advice))
            self.on_stop()

    def on_trial_changed(self, is_on_trial: bool) -> None:
        """Sets `FailureSearch.is_on_trial`."""
        self._schedule.search.is_on_trial = is_on_trial

    def on_isolation_changed(self, ranges: LaneRanges, triggers: Collection[int]) -> None:
        self._schedule.search.isolate(ranges, triggers)

    def on_gil_held(self, now_s: float) -> None:
        """Records that a call has blocked all threads. Such a call must not keep a transaction open."""
        self._gil_timer = Timer(now_s + SUSPICION_S)

    def on_peers_changed(self, peers: Sequence[str]) -> None:
        if not self._spec.ordered_calls:
            self._peers.set_peers(peers)

    def on_peer_responded(self, peer: str, slots: int, now_s: float) -> None:
        self._peers.on_response(peer, slots, now_s)

    def free_slots(self, now_s: float) -> int:
        """Returns the number of calls that the worker would run for its peers now. Its own records come first."""
        if not self._may_start_calls(now_s) or not self._has_local_slot(now_s) or self._schedule.plan(now_s):
            return 0
        if self.health.streak.calls:  # One call at a time is enough to show whether the process works.
            return int(not self._local_calls() and not self._decline_timer.is_running(now_s))
        return self._spec.max_batches_in_flight - self._local_calls()

    def admit_peer_call(self, request: CallRequest, now_s: float) -> LocalCall | None:
        """Returns None if the worker declines a peer's call. Otherwise `on_peer_call_ended` must follow."""
        if not self.free_slots(now_s):
            return None
        self._calls_for_peers += 1
        return self.health.start(request.batch.positions, now_s)

    def on_peer_call_ended(self, call: LocalCall, outcome: Outcome, now_s: float) -> None:
        self._calls_for_peers -= 1
        self._schedule.search.end_local(call, outcome, now_s)
        if isinstance(outcome, CallFailed) and outcome.cause is Cause.RECORD:
            self._decline_timer = Timer(now_s + doubled(PEER_PAUSE_S, self.health.streak.strikes, MAX_DECLINE_S))
            self.health.streak.strikes += 1

    # Events of the output

    def on_room_checked(self, room: Room, now_s: float) -> None:
        self._flow.end_check(room, now_s)

    def on_letter_prepared(self, letter: RecordContent | CallFailed, streak: int, now_s: float) -> None:
        """Handles the result of `PrepareLetter`.

        Args:
            letter: The dead letter, or why there cannot be one.
            streak: The number of records that have failed in a row in all workers.
            now_s: The time.
        """
        request = self._letter
        assert request is not None
        self._letter = None
        record = request.run.records
        # While the letter was built, the worker has lost the lane, or has begun to end without further work.
        if not self._schedule.buffer.is_first(request.run) or self._phase not in (Phase.PROCESSING, Phase.STOPPING):
            return
        if isinstance(letter, CallFailed):
            self._fail_at(record.lane, letter, now_s)
            return
        failures_left = math.inf
        limit = self._spec.max_consecutive_failures
        if request.successes is not None and limit is not None:
            # The unreadable records can be in one partition or in all.
            own_streak = self._streak.add("", request.successes, record_id(record.lane, record.start))
            failures_left = limit - max(own_streak, streak)
        # The record that reaches the limit still gets its letter. Beyond the limit, another worker has already stopped
        # the stage.
        if failures_left >= 0:
            self._schedule.buffer.remove(request.run)
            self._checkpoint.add_letter(record, letter)
            self._commit_timer.fire_by(now_s + self._spec.commit_interval)
        if failures_left <= 0:
            reason = (
                f"{limit} records have failed in a row (max_consecutive_failures), the last one at {record.place}: "
                f"{request.error.reason}"
            )
            advice = "Fix the function, and deploy the stage again. The status shows how to retry its dead letters."
            if self._spec.keeps_key_order:
                advice = f"Fix the function. {replay_advice(self._spec.group_id)}"
            self._fail_at(record.lane, replace(request.error, reason=reason, advice=advice), now_s)

    def on_commit_ended(self, outcome: CommitOutcome, now_s: float) -> None:
        transaction = self._transaction
        assert transaction is not None and transaction.is_in_flight
        self._transaction = None
        if outcome is CommitOutcome.COMMITTED:
            self.has_committed_call |= transaction.checkpoint.has_call
            return
        if self._phase is not Phase.PROCESSING:
            # The worker is ending and does not retry. A later checkpoint would skip the records of this one.
            self._phase = Phase.ABANDONING
        elif outcome is CommitOutcome.UNKNOWN:
            # A retry could duplicate the results, and going on without one could lose them.
            self._phase = Phase.ABANDONING
            self._end = End(is_outcome_unknown=True)
        elif outcome is CommitOutcome.REJECTED:
            self._discard_work()
        elif not self._must_rewind:
            # The transaction was aborted, and no lane was lost while it was in flight.
            delay_s = doubled(MIN_RECOVERY_DELAY_S, transaction.failures, MAX_RETRY_DELAY_S)
            self._transaction = _Transaction(transaction.checkpoint, now_s + delay_s, transaction.failures + 1)

    def on_stop(self) -> None:
        if self._phase is Phase.PROCESSING:
            self._phase = Phase.STOPPING

    def _fail_at(self, lane: Lane, failure: CallFailed, now_s: float) -> None:
        """Stops the stage, so that the next deployment begins with the first record of a lane."""
        self._phase = Phase.FAILING
        self._end = End(failure)
        self._checkpoint.errors[lane] = failure.reason
        self._commit_timer.fire_by(now_s)

    # Actions

    def actions(self, now_s: float) -> list[Action]:
        """Returns what the caller must start now."""
        if self._phase is Phase.ENDED:
            return []
        actions: list[Action] = []
        if self._phase in (Phase.PROCESSING, Phase.STOPPING):
            self._release_results()
            actions += self._handle_failed_record(now_s)
        if self._phase is not Phase.ABANDONING:
            actions += self._commit(now_s)
        if self._phase is Phase.PROCESSING and self._input_state is InputState.REVOKING and self._is_drained():
            actions += self._release_lanes()
        actions += self._request_verdict(now_s)
        actions += self._start_calls(now_s)
        if self._can_end():
            self._phase = Phase.ENDED
            return [self._end]
        if self._phase is Phase.PROCESSING:
            actions += self._check_room(now_s)
            actions += self._use_input(now_s)
        return actions

    def deadline_s(self, now_s: float) -> float:
        """Returns the latest time for the next call of `actions`, after one at `now_s`."""
        times = [
            self._commit_timer.deadline_s,
            self._schedule.next_due_s(now_s),
            self._peers.backoff.deadline_s,
            self._flow.next_check.deadline_s,
            self._read_pause.deadline_s,
            self._rebalance_check.deadline_s,
            self._proof_timer.deadline_s,
        ]
        if self._transaction is not None and not self._transaction.is_in_flight:
            times.append(self._transaction.due_s)
        return min((time_s for time_s in times if time_s is not None and time_s > now_s), default=math.inf)

    def lookahead(self, now_s: float) -> Lookahead | None:
        """Returns the calls that `actions` would start one by one if the only events were their successes, or None."""
        if len(self._running) != 1 or not self._may_start_calls(now_s) or self._gil_timer.is_running(now_s):
            return None
        (call,) = self._running
        deadline_s = call.started_s + self._spec.commit_interval
        if now_s >= deadline_s or (ahead := self._schedule.full_batches_ahead()) is None:
            return None
        run, batches = ahead
        room = Room(min(self._flow.room.size, MAX_CHECKPOINT_BYTES - self._checkpoint.size), self._flow.room.records)
        return Lookahead(call, run, run.records, batches, self._spec.batch_size, room, deadline_s)

    def _release_results(self) -> None:
        while (call := self._schedule.buffer.release_next()) is not None:
            self._flow.use(call.results)
            self._checkpoint.add_results([run.records for run in call.runs], list(call.results))
            self._commit_timer.fire_by(call.started_s + self._spec.commit_interval)
            if call.outcome is not None and call.outcome.was_called:
                self.successes += 1
                # A result without rows fits any target, so it does not end a trial.
                is_empty = bool(self._spec.targets) and not any(result.count for result in call.results)
                self.has_empty_result |= is_empty
                self._checkpoint.has_call |= not is_empty

    def _is_checkpoint_full(self) -> bool:
        return self._checkpoint.size >= MAX_CHECKPOINT_BYTES

    def _handle_failed_record(self, now_s: float) -> list[Action]:
        """Handles a record that has failed, when all earlier ones of its lane have been released."""
        run = self._schedule.buffer.next_given_up()
        if run is None or self._letter is not None:
            return []
        error = run.error
        assert error is not None
        record = run.records
        self.last_error = error.traceback or self.last_error
        if error.cause is Cause.DEPLOYMENT:
            self._fail_at(record.lane, error, now_s)
        elif self._needs_proof(run):
            # The previous version may be able to process the record. Other records can show that this one works too.
            self._proof_timer.fire_by(now_s + PROOF_TIMEOUT_S)
            if self._phase is Phase.PROCESSING and not self._running and self._proof_timer.has_fired(now_s):
                self._fail_at(record.lane, _failed_trial(error), now_s)
        elif self._spec.dead_letter_topic is None:
            reason = f"The record at {record.place} has failed: {error.reason}"
            advice = "Fix the function and deploy the stage again, or pass dead_letter_topic to skip such records."
            self._fail_at(record.lane, replace(error, reason=reason, advice=advice), now_s)
        else:
            # Resent letters have all failed before, so a series of failures among them is no sign of a new bug.
            # The `FailurePolicy` applies the limit to the errors of calls.
            is_counted = self._spec.max_consecutive_failures is not None and not record.is_resent and not run.is_judged
            self._letter = PrepareLetter(run, error, self.successes if is_counted else None)
            return [self._letter]
        return []

    def _needs_proof(self, run: Run) -> bool:
        """Returns whether a record must not be given up yet. The `FailurePolicy` knows of the trial when it judges."""
        is_unproven = self._schedule.search.is_on_trial and not self.health.successes
        return is_unproven and not run.is_judged and not run.records.is_resent

    def _positions(self) -> dict[Lane, int]:
        """Returns the position after the released records of each lane."""
        return self._read_positions | self._schedule.buffer.positions()

    def _commit(self, now_s: float) -> list[Action]:
        if self._transaction is None and self._is_commit_due(now_s):
            self._transaction = _Transaction(self._complete_checkpoint(), now_s)
        transaction = self._transaction
        if transaction is None or transaction.is_in_flight:
            return []
        # A worker that is ending makes its last attempt without the backoff.
        if now_s < transaction.due_s and self._phase is Phase.PROCESSING:
            return []
        transaction.is_in_flight = True
        return [Commit(transaction.checkpoint)]

    def _is_commit_due(self, now_s: float) -> bool:
        if not self._commit_timer.is_set:
            return False
        if self._commit_timer.has_fired(now_s) or self._is_checkpoint_full() or self._gil_timer.is_running(now_s):
            return True
        # No further results will join these, and the reader needs them to make room.
        if self._flow.room.is_exhausted and self._checkpoint.results:
            return True
        if self._phase is Phase.PROCESSING and self._input_state is not InputState.REVOKING:
            # The next call has killed a worker before, so the finished work is saved first.
            return not self._running and _has_deaths(self._schedule.plan(now_s))
        # A stop or a rebalance is waiting. One commit after the last call covers everything.
        return not self._running and self._letter is None

    def _complete_checkpoint(self) -> Checkpoint:
        checkpoint = self._checkpoint
        positions = self._positions()
        for lane, position in positions.items():
            if position != self._committed.get(lane) or lane in checkpoint.counts or lane in checkpoint.errors:
                checkpoint.positions[lane] = position
        self._committed = positions
        self._checkpoint = Checkpoint()
        self._commit_timer.cancel()
        return checkpoint

    def _is_committed(self) -> bool:
        return self._transaction is None and not self._commit_timer.is_set

    def _is_drained(self) -> bool:
        """Returns whether no action for the worker's own records is in progress or is still needed."""
        return not self._running and self._letter is None and self._is_committed()

    def _can_end(self) -> bool:
        if self._phase is Phase.STOPPING:
            return self._is_drained() and not self._calls_for_peers
        return self._phase is Phase.ABANDONING or (self._phase is Phase.FAILING and self._is_committed())

    def _request_verdict(self, now_s: float) -> list[Action]:
        # A running call can still succeed, which makes the verdict unnecessary.
        if self._phase is not Phase.PROCESSING or self._verdict_request or self._running or self._calls_for_peers:
            return []
        if not self._schedule.search.needs_verdict(now_s):
            return []
        self._verdict_request = RequestVerdict(
            self._schedule.search.failure_report(), self._schedule.search.suspected_error()
        )
        return [self._verdict_request]

    def _may_start_calls(self, now_s: float) -> bool:
        if self._phase is not Phase.PROCESSING or self._input_state is InputState.REVOKING:
            return False
        if self._verdict_request or self._schedule.search.needs_verdict(now_s):
            return False
        return not self._is_checkpoint_full() and not self._flow.room.is_exhausted

    def _local_calls(self) -> int:
        return len(self.health.running)

    def _has_local_slot(self, now_s: float) -> bool:
        if self._local_calls() >= self._spec.max_batches_in_flight:
            return False
        if any(call.deaths or call.runs[0].is_isolated for call in self._running):
            return False
        return not self._gil_timer.is_running(now_s) or self._is_committed()

    def _start_calls(self, now_s: float) -> list[Action]:
        actions: list[Action] = []
        while self._may_start_calls(now_s) and (self._peers.has_peers or self._has_local_slot(now_s)):
            plan = self._schedule.plan(now_s)
            # Records on which a worker has died run alone, so that another death blames them and loses no other work.
            if not plan or (_has_deaths(plan) and (self._calls_for_peers or not self._is_drained())):
                break
            if plan[0].run.is_isolated and self._local_calls():
                break
            if len(plan) == 1 and plan[0].run.needs_own_process and not self._has_local_slot(now_s):
                break
            peer = None
            if not self._has_local_slot(now_s) and (peer := self._peers.take()) is None:
                if (asked := self._peers.ask(now_s)) is not None:
                    actions.append(AskPeer(asked))
                break
            call = self._start(plan, now_s, peer)
            request = CallRequest(Batch.of([run.records for run in call.runs]), call.deaths)
            actions.append(StartCall(call, request, peer))
        return actions

    def _start(self, plan: list[Candidate], now_s: float, peer: str | None = None) -> Call:
        call = self._schedule.start(plan, now_s, is_local=peer is None)
        self._running[call] = peer
        return call

    def _check_room(self, now_s: float) -> list[Action]:
        if not self._flow.is_check_due(now_s):
            return []
        uncommitted = list(self._checkpoint.results)
        if self._transaction is not None:
            uncommitted += self._transaction.checkpoint.results
        # The response would only show the room that these results are about to take.
        if uncommitted and self._flow.room.is_exhausted:
            return []
        self._flow.begin_check(uncommitted)
        return [CheckRoom()]

    def _use_input(self, now_s: float) -> list[Action]:
        if self._input_state is not InputState.IDLE:
            return []
        if not self._must_rewind:
            return self._read(now_s)
        # A call with records that are read again must end first, or a sink could receive them out of order.
        if not self._is_drained():
            return []
        self._input_state = InputState.REWINDING
        return [Rewind()]

    def _release_lanes(self) -> list[Action]:
        self._schedule.drop(self._revoked)
        for lane in self._revoked:
            self._read_positions.pop(lane, None)
            self._committed.pop(lane, None)
        self._input_state = InputState.READING
        return [ReleaseLanes()]

    def _read(self, now_s: float) -> list[Action]:
        is_busy = self._local_calls() >= self._spec.max_batches_in_flight
        if is_busy and not self._has_backlog and self._read_pause.is_running(now_s):
            return []
        wants_records, paused = self._schedule.demand()
        # A source has no calls that could be held back, so only its reads limit the checkpoint.
        if self._spec.is_source and self._is_checkpoint_full():
            wants_records = False
        # With all lanes paused, a read waits in vain unless a new lane appears, such as that of resent letters.
        has_only_paused = bool(paused) and self._read_positions.keys() <= paused
        # A source without room only lists its input and serves requests.
        lacks_room = self._spec.is_source and self._flow.room.is_exhausted
        if (has_only_paused or lacks_room or not wants_records) and self._rebalance_check.is_running(now_s):
            return []
        self._input_state = InputState.READING
        max_records = max(READ_BATCHES * self._spec.batch_size, MIN_READ_RECORDS) if wants_records else 0
        return [Read(max_records, paused, self._flow.room)]

    # Reporting

    @property
    def lane_count(self) -> int:
        """The number of lanes that the worker owns, without those for resent letters."""
        return self._shard_count + sum(lane != RESENT_LANE for lane in self._read_positions)

    def problem(self) -> str:
        """Returns why records are not processed although the function is called, or ""."""
        return self._schedule.search.problem()


def _failed_trial(error: CallFailed) -> CallFailed:
    reason = f"No call of the new version has succeeded: {error.reason}"
    return replace(error, reason=reason, advice="Fix the function, and deploy the stage again.")


def _has_deaths(plan: list[Candidate]) -> bool:
    return any(candidate.run.deaths for candidate in plan)
