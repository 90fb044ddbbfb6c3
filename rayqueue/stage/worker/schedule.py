"""Decides which records a worker passes to the function next, and which ones it gives up. It does no I/O.

The schedule holds the records of each lane as a list of *runs* of consecutive records. A call takes one run from each
of several lanes. Calls can end in any order, so the schedule is a reorder buffer. The results of a call cannot be
divided, so they are released when all of its runs are the first of their lanes.

Two calls must never wait for each other. A run therefore joins other lanes only if all earlier runs of its lane have
started, and afterwards it joins only runs from that first call. The calls thus have the same order in all lanes.

A call that fails is divided, first by lane and then within a lane, until the records that fail are alone. A lane with
such records is *blocked*. Its later records are called without those of other lanes, so that it delays only itself.
"""

from __future__ import annotations

import enum
import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from rayqueue._internal.backoff import doubled
from rayqueue.stage.calls import CallFailed, CallSucceeded, CallSuspected, Cause, Outcome, Result
from rayqueue.stage.records import Lane, Records
from rayqueue.stage.spec import MAX_RETRY_DELAY_S, StageSpec
from rayqueue.stage.timer import Timer
from rayqueue.stage.worker.outages import OutageDetector

MAX_BATCH_BYTES = 32 << 20
# An error of the environment is retried for a long time, so it has this first delay even if `retry_delay` is lower.
MIN_OUTAGE_DELAY_S = 0.01
# A batch is divided after this many workers have died on it. A single record fails after twice as many.
DEATHS_TO_ISOLATE = 2
# The lanes that wait for a slow or a failed call are not read further if they hold this many runs or bytes together.
MAX_DELAYED_RUNS = 1_000
MAX_DELAYED_BYTES = 64 << 20

# The group of the runs that no call has had yet.
_UNTRIED = 0


class RunState(enum.Enum):
    PENDING = enum.auto()
    RUNNING = enum.auto()
    SUCCEEDED = enum.auto()
    GIVEN_UP = enum.auto()


class FailureLevel(enum.IntEnum):
    """How far the search for failing records has come in a run. The parts of a run inherit it."""

    NONE = enum.auto()
    FAILED = enum.auto()  # A call with the records has failed.
    UNREACHABLE = enum.auto()  # That was an error of the environment.
    DELAYED = enum.auto()  # Its retries are used up. Later records can pass, to show whether the environment works.
    WAITING = enum.auto()  # The run is one record, which is retried until it succeeds or `retry_timeout` has passed.


@dataclass(eq=False)
class Run:
    """Consecutive records of one lane that are called together.

    Attributes:
        due_s: The earliest time of its next call. For untried records, it is the time at which they were read.
        retries: How often it is still tried again before it is divided.
        group: Only runs of one group can share a call.
        attempts: The number of calls with only these records.
        deaths: The number of workers that have died on one of its records, as far as the worker knows.
        waiting_since_s: The time at which it became `WAITING`, by the clock of the `OutageDetector`.
        successes_before: The detector's `succeeded_records` when it became `UNREACHABLE`.
        call: The call that is running or has succeeded.
        error: The error of its last call.
    """

    records: Records
    due_s: float
    retries: int
    state: RunState = RunState.PENDING
    failure_level: FailureLevel = FailureLevel.NONE
    group: int = _UNTRIED
    attempts: int = 0
    deaths: int = 0
    waiting_since_s: float = 0.0
    successes_before: int = 0
    call: Call | None = field(default=None, repr=False)
    error: CallFailed | None = None

    @property
    def is_untried(self) -> bool:
        return self.state is RunState.PENDING and self.group == _UNTRIED

    @property
    def blocks_lane(self) -> bool:
        return self.failure_level is not FailureLevel.NONE and self.state is not RunState.SUCCEEDED

    @property
    def fails_deployment(self) -> bool:
        return self.error is not None and self.error.cause is Cause.DEPLOYMENT

    @property
    def is_delayed(self) -> bool:
        """Whether the environment can keep it unfinished for a long time."""
        return self.failure_level >= FailureLevel.DELAYED and self.state in (RunState.PENDING, RunState.RUNNING)


@dataclass(eq=False)
class Call:
    """One call of the function.

    Attributes:
        number: Its place among all calls of the worker, from 1.
        outcome: Its results if it has succeeded.
        size: Their memory, in bytes.
    """

    runs: list[Run]
    number: int
    started_s: float
    outcome: CallSucceeded | None = None
    size: int = 0

    @property
    def results(self) -> Sequence[Result]:
        return () if self.outcome is None else self.outcome.results

    @property
    def deaths(self) -> int:
        return max(run.deaths for run in self.runs)


class Candidate(NamedTuple):
    """Rows of a pending run that the rules of its lane allow in the next call.

    Attributes:
        can_share: Whether all earlier runs of the lane have started without a failure.
    """

    run: Run
    rows: range
    can_share: bool


class Demand(NamedTuple):
    """Whether the worker should read further records, and from which lanes it must not."""

    wants_records: bool
    paused: frozenset[Lane]


class CallSchedule:
    """The records that a worker has read and has not released. All times are monotonic and in seconds.

    Args:
        spec: The stage.
        forwards_tombstones: Whether tombstones go to the targets. They follow the results of their keys, so a call
            must end before a record whose key it deletes.
    """

    def __init__(self, spec: StageSpec, forwards_tombstones: bool = False) -> None:
        self._spec = spec
        self._forwards_tombstones = forwards_tombstones
        self._is_sequential = spec.ordered_calls and spec.max_batches_in_flight == 1
        self._lanes: dict[Lane, list[Run]] = {}  # No list is empty.
        self._groups = itertools.count(_UNTRIED + 1)
        self._started_calls = 0
        self._outages = OutageDetector()
        self._probes = 0  # The number of calls that have failed while the worker was probing.
        self._probe_backoff = Timer()

    # Adding and removing records

    def add(self, records: Records, now_s: float, error: CallFailed | None = None) -> None:
        """Appends records to their lane. With an error, the only record is given up without a call."""
        runs = self._lanes.setdefault(records.lane, [])
        if error is not None:
            runs.append(Run(records, now_s, 0, RunState.GIVEN_UP, FailureLevel.FAILED, attempts=1, error=error))
        elif runs and self._can_extend(runs[-1], records):
            runs[-1].records = runs[-1].records.followed_by(records)
        else:
            runs.append(Run(records, now_s, self._spec.max_retries))

    def _can_extend(self, run: Run, records: Records) -> bool:
        if records.is_resent:  # Each part has the letters of one source partition.
            return False
        return run.is_untried and len(run.records) < self._spec.batch_size and run.records.has_columns_of(records)

    def release_next(self) -> Call | None:
        """Removes and returns a successful call whose runs are all the first of their lanes, or returns None."""
        for runs in self._lanes.values():
            call = runs[0].call
            if runs[0].state is RunState.SUCCEEDED and call is not None and all(map(self.is_first, call.runs)):
                for run in call.runs:
                    self.remove(run)
                return call
        return None

    def next_given_up(self) -> Run | None:
        """Returns a run that has been given up and is the first of its lane, or None.

        A failure of the deployment also passes a `WAITING` record. No later record of the lane is called, so that one
        could wait forever for a success.
        """
        for runs in self._lanes.values():
            if runs[0].state is RunState.GIVEN_UP:
                return runs[0]
            if runs[0].failure_level is FailureLevel.WAITING:
                for run in runs:
                    if run.fails_deployment:
                        return run
        return None

    def is_first(self, run: Run) -> bool:
        runs = self._lanes.get(run.records.lane)
        return runs is not None and runs[0] is run

    def remove(self, run: Run) -> None:
        """Removes the first run of a lane."""
        runs = self._lanes[run.records.lane]
        assert runs[0] is run
        run.call = None  # The memory of the records must not wait for the collector of reference cycles.
        del runs[0]
        if not runs:
            del self._lanes[run.records.lane]

    def drop(self, lanes: Collection[Lane]) -> None:
        """Forgets the records of some lanes. Their calls are void, so the other records in those are called again."""
        void_calls: dict[Call, None] = {}
        for lane in lanes:
            for run in self._lanes.pop(lane, ()):
                if run.call is not None:
                    void_calls[run.call] = None
        for call in void_calls:
            self._repeat(call.runs)

    def positions(self) -> dict[Lane, int]:
        """Returns the position of the first record that has not been released, for each lane that has one."""
        return {lane: runs[0].records.start for lane, runs in self._lanes.items()}

    def _all_runs(self) -> Iterator[Run]:
        return itertools.chain.from_iterable(self._lanes.values())

    # Reading

    def demand(self) -> Demand:
        """Returns what to read so that the next two batches are ready, and the memory stays bounded."""
        paused = set()
        delayed = []
        untried = []
        for lane, runs in self._lanes.items():
            is_blocked = any(run.blocks_lane for run in runs)
            if is_blocked or any(run.state is RunState.SUCCEEDED for run in runs):
                delayed.append(lane)
            if not is_blocked:
                untried += [run.records for run in runs if run.is_untried]
            elif self._has_untried_batch(runs):
                paused.add(lane)
        delayed_runs = [run for lane in delayed for run in self._lanes[lane]]
        if _buffer_usage(delayed_runs) >= 1 and not self._needs_probe_records(delayed_runs):
            paused.update(delayed)
        has_enough = sum(map(len, untried)) >= 2 * self._spec.batch_size or _size(untried) >= MAX_BATCH_BYTES
        return Demand(not has_enough, frozenset(paused))

    def _has_untried_batch(self, runs: list[Run]) -> bool:
        """Returns whether a blocked lane has enough records that could show whether the environment works."""
        untried = [run.records for run in runs if run.is_untried]
        if self._spec.keeps_key_order:
            blocked_keys = _keys_of(run for run in runs if run.blocks_lane)
            untried = [records for records in untried if not records.key_set <= blocked_keys]
        return self._is_full(sum(map(len, untried)), _size(untried))

    def _needs_probe_records(self, runs: list[Run]) -> bool:
        """Returns whether to read beyond the limits, because only new records can show whether the environment works.

        The results that are held do not count then, because the first success ends the need. The other records can
        use twice the limits. An outage fills only half of that, so the rest can reveal another outage soon after it.
        """
        is_outage = self._outages.is_outage
        # Calls have succeeded recently, so the environment is known to work.
        if not is_outage and self._outages.time_without_success_s < self._spec.retry_timeout / 2:
            return False
        active = [run for run in runs if run.state is RunState.RUNNING]
        active += [candidate.run for candidate in self._candidates()]
        # The worker still holds other records that it can try.
        if any(run.failure_level is not FailureLevel.WAITING for run in active):
            return False
        if is_outage and _buffer_usage(run for run in runs if run.is_delayed) >= 1:
            return False
        return _buffer_usage(run for run in runs if run.state is not RunState.SUCCEEDED) < 2

    def _is_full(self, count: int, size: int) -> bool:
        return count >= self._spec.batch_size or size >= MAX_BATCH_BYTES

    # Choosing the next call

    def plan(self, now_s: float) -> list[Candidate]:
        """Returns the records for the call that should start now. The list is empty if there are none."""
        due = [candidate for candidate in self._candidates() if candidate.run.due_s <= now_s]
        waiting = [candidate for candidate in due if candidate.run.failure_level is FailureLevel.WAITING]
        others = [candidate for candidate in due if candidate.run.failure_level is not FailureLevel.WAITING]
        retry = [min(waiting, key=_due_s)] if waiting else []
        if self._outages.is_probing:
            # The outage may concern only some lanes, such as those of one database shard. The others keep their pace.
            unaffected = [candidate for candidate in others if candidate.can_share and candidate.run.is_untried]
            return self._oldest_batch(unaffected, now_s) or self._probe(retry, others, now_s)
        # Records that keep failing get every second call at most, and after a recovery they get all of them.
        if retry and not self._outages.failures:
            return retry
        return self._oldest_batch(others, now_s) or retry

    def _probe(self, retry: list[Candidate], others: list[Candidate], now_s: float) -> list[Candidate]:
        """Alternates between a retry, which detects a recovery, and a lane's last records, which detect bad ones."""
        if self._probe_backoff.is_running(now_s) or any(run.state is RunState.RUNNING for run in self._all_runs()):
            return []
        last_by_lane = {candidate.run.records.lane: candidate for candidate in others}
        if not last_by_lane or (retry and self._probes % 2):
            return retry
        lasts = list(last_by_lane.values())
        return self._fill([lasts[self._probes // 2 % len(lasts)]])

    def _oldest_batch(self, candidates: list[Candidate], now_s: float) -> list[Candidate]:
        """Returns the batch whose records have waited longest. It takes the first candidate of each lane."""
        first_by_lane: dict[Lane, Candidate] = {}
        for candidate in candidates:
            first_by_lane.setdefault(candidate.run.records.lane, candidate)
        groups: dict[object, list[Candidate]] = {}
        for candidate in sorted(first_by_lane.values(), key=_due_s):
            is_shared = candidate.can_share and not self._spec.batch_by_partition
            groups.setdefault(candidate.run.group if is_shared else candidate.run, []).append(candidate)
        for group in groups.values():
            if self._is_ready(group, now_s):
                return self._fill(group)
        return []

    def _is_ready(self, group: list[Candidate], now_s: float) -> bool:
        oldest = group[0].run
        if not oldest.is_untried or now_s >= oldest.due_s + self._spec.batch_wait_timeout:
            return True
        records = [candidate.run.records for candidate in group]
        return self._is_full(sum(map(len, records)), _size(records))

    def _fill(self, group: list[Candidate]) -> list[Candidate]:
        """Returns as many of the candidates' rows as fit into one batch, and at least one."""
        first = group[0].run.records
        rows_left = self._spec.batch_size
        bytes_left = MAX_BATCH_BYTES
        batch: list[Candidate] = []
        for candidate in group:
            records = candidate.run.records
            row_size = max(1, records.size // len(records))
            rows = candidate.rows[: min(rows_left, max(0 if batch else 1, bytes_left // row_size))]
            if not rows:
                break
            # The decoded records of this lane have other fields, so they need a call of their own.
            if not records.has_columns_of(first):
                continue
            if self._forwards_tombstones:
                rows = range(rows.start, records.end_before_reinsertion(rows))
            batch.append(candidate._replace(rows=rows))
            rows_left -= len(rows)
            bytes_left -= len(rows) * row_size
        return batch

    def _candidates(self) -> Iterator[Candidate]:
        for runs in self._lanes.values():
            if any(run.state is RunState.PENDING for run in runs):
                yield from self._candidates_in(runs)

    def _candidates_in(self, runs: list[Run]) -> Iterator[Candidate]:
        can_share = True
        is_blocked = False
        unfinished_keys: set[bytes | None] = set()  # It stays empty unless the stage keeps the order of keys.
        for run in runs:
            if run.state is RunState.SUCCEEDED:
                continue
            if run.state is RunState.PENDING:
                rows = self._callable_rows(run.records, unfinished_keys, is_blocked)
                if rows:
                    yield Candidate(run, rows, can_share)
                # With ordered calls, later records may pass only a run that an outage delays.
                if rows and self._is_sequential and not run.is_delayed:
                    return
                if not rows and not is_blocked:  # The lane continues when a running call has ended.
                    return
            elif run.fails_deployment:
                return
            is_blocked = is_blocked or run.blocks_lane
            can_share = can_share and run.state is RunState.RUNNING and not is_blocked
            if self._spec.keeps_key_order and run is not runs[-1]:
                unfinished_keys |= run.records.key_set - {None}

    def _callable_rows(self, records: Records, unfinished_keys: set[bytes | None], is_blocked: bool) -> range:
        """Returns the first consecutive rows whose keys have no earlier record that is unfinished."""
        count = len(records)
        if not unfinished_keys or records.key_set.isdisjoint(unfinished_keys):
            return range(count)
        if not is_blocked:  # Waiting for the running call is better than many small calls.
            rows = range(min(count, self._spec.batch_size))
            return rows if unfinished_keys.isdisjoint(records.keys[: rows.stop]) else range(0)
        if records.key_set <= unfinished_keys:
            return range(0)
        start = 0
        while records.keys[start] in unfinished_keys:
            start += 1
        end = start
        while end < count and records.keys[end] not in unfinished_keys:
            end += 1
        return range(start, end)

    def next_due_s(self, now_s: float) -> float:
        """Returns the next time after `now_s` at which `plan` can change without any other event."""
        times = [self._probe_backoff.deadline_s]
        for run in self._all_runs():
            if run.state is RunState.PENDING:
                times.append(run.due_s + self._spec.batch_wait_timeout if run.is_untried else run.due_s)
        return min((time_s for time_s in times if time_s is not None and time_s > now_s), default=math.inf)

    def start(self, plan: list[Candidate], now_s: float) -> Call:
        """Starts the call that `plan` has just returned."""
        self._started_calls += 1
        call = Call([], self._started_calls, now_s)
        for run, rows, _ in plan:
            bounds = sorted({0, rows.start, rows.stop, len(run.records)})
            chosen = self._divide(run, bounds)[bounds.index(rows.start)]
            chosen.state = RunState.RUNNING
            chosen.call = call
            call.runs.append(chosen)
        return call

    # The outcomes of calls

    def end(self, call: Call, outcome: Outcome | None, now_s: float) -> None:
        """Handles the outcome of a call. None means that the worker that ran it has died."""
        if any(run.call is not call for run in call.runs):
            return  # One of its lanes has been dropped.
        clock_s = self._outages.clock_s(now_s)
        if isinstance(outcome, CallSucceeded):
            self._succeed(call, outcome, now_s)
        else:
            self._repeat(call.runs)
        if isinstance(outcome, CallFailed):
            self._fail(call.runs, outcome, now_s, clock_s)
        elif isinstance(outcome, CallSuspected):
            self._isolate_after_deaths(call.runs, outcome.deaths)
        self._detach_from_delayed_lanes()

    def _repeat(self, runs: Iterable[Run]) -> None:
        """Makes runs of one call pending, in a group of their own."""
        group = next(self._groups)
        for run in runs:
            run.state = RunState.PENDING
            run.group = group
            run.call = None

    def _succeed(self, call: Call, outcome: CallSucceeded, now_s: float) -> None:
        call.outcome = outcome
        call.size = sum(result.size for result in outcome.results)
        for run in call.runs:
            run.state = RunState.SUCCEEDED
            if not outcome.results:  # Nothing ties the lanes together.
                run.call = replace(call, runs=[run])
        # The batch had only tombstones, so its success does not show that an outage has ended.
        if not outcome.was_called:
            return
        if self._outages.is_probing:  # The outage is probably over, so the records continue in their order.
            for run in self._all_runs():
                if run.is_delayed:
                    run.due_s = now_s
        self._outages.on_success(call.number, sum(len(run.records) for run in call.runs))
        self._probes = 0

    def _detach_from_delayed_lanes(self) -> None:
        """Discards the results that would make other lanes wait for a delayed one. Only concurrent calls have such."""
        for runs in self._lanes.values():
            is_delayed = False
            for run in runs:
                if is_delayed and run.state is RunState.SUCCEEDED and run.call is not None and len(run.call.runs) > 1:
                    self._repeat(run.call.runs)
                is_delayed = is_delayed or run.is_delayed

    def _fail(self, runs: list[Run], error: CallFailed, now_s: float, clock_s: float) -> None:
        is_environment = error.cause is Cause.ENVIRONMENT
        if is_environment:
            if self._outages.is_probing:
                self._probe_backoff = Timer(now_s + self._outage_delay_s(self._probes))
                self._probes += 1
            self._outages.on_failure(
                self._started_calls, any(run.failure_level < FailureLevel.UNREACHABLE for run in runs)
            )
        for run in runs:
            run.error = error
            if run.failure_level < FailureLevel.UNREACHABLE:
                run.successes_before = self._outages.succeeded_records
            run.failure_level = (
                max(run.failure_level, FailureLevel.UNREACHABLE) if is_environment else FailureLevel.FAILED
            )
            run.due_s = now_s
        if error.cause is Cause.DEPLOYMENT:
            for run in runs:
                run.state = RunState.GIVEN_UP
        elif len(runs) == 1:
            self._fail_alone(runs[0], is_environment, now_s, clock_s)
        else:
            # Any of the lanes can have the bad record. Half of them form a new group, which bisects the call.
            self._repeat(runs[len(runs) // 2 :])
            for run in runs:
                run.due_s += self.delay_s(0) if is_environment else 0.0

    def _fail_alone(self, run: Run, is_environment: bool, now_s: float, clock_s: float) -> None:
        """Retries a run, halves it or gives it up. The halves get no retries, so the search is quick."""
        run.attempts += 1
        count = len(run.records)
        if is_environment and self._outages.is_probing:  # The next probe should have other records.
            run.retries = 0
        if run.retries > 0:
            run.due_s = now_s + self.delay_s(self._spec.max_retries - run.retries)
            run.retries -= 1
        elif count > 1:
            run.failure_level = FailureLevel.DELAYED if is_environment else FailureLevel.FAILED
            self._divide(run, [0, count // 2, count])
        elif is_environment:
            self._wait_or_give_up(run, now_s, clock_s)
        else:
            # The dead letter also counts the attempts that the record had as a part of its batch.
            run.attempts = max(run.attempts, self._spec.max_retries + 1)
            run.state = RunState.GIVEN_UP

    def _wait_or_give_up(self, run: Run, now_s: float, clock_s: float) -> None:
        if run.failure_level is not FailureLevel.WAITING:
            run.failure_level = FailureLevel.WAITING
            run.waiting_since_s = clock_s
            self._outages.on_isolated_failure()
        elif clock_s - run.waiting_since_s >= self._spec.retry_timeout and self._have_others_succeeded(run):
            run.state = RunState.GIVEN_UP
        run.due_s = now_s + self._outage_delay_s(run.attempts - 1)

    def _have_others_succeeded(self, run: Run) -> bool:
        """Returns whether the environment has worked while a record failed.

        Without a recent success, the service may have returned only briefly between two outages. The records that have
        succeeded must then be at least as many as those that wait.
        """
        outages = self._outages
        if outages.is_outage:
            return False
        if outages.time_without_success_s < self._spec.retry_timeout / 2:
            return True
        waiting = sum(len(other.records) for other in self._all_runs() if other.is_delayed)
        return outages.succeeded_records - run.successes_before >= waiting

    def _isolate_after_deaths(self, runs: list[Run], deaths: int) -> None:
        """Handles records on which workers have died. Each death costs a start, so all are separated at once."""
        is_single = len(runs) == 1 and len(runs[0].records) == 1
        for run in runs:
            run.failure_level = max(run.failure_level, FailureLevel.FAILED)
            run.deaths = deaths if is_single else min(deaths, DEATHS_TO_ISOLATE)
            if is_single and deaths >= 2 * DEATHS_TO_ISOLATE:
                message = f"{deaths} workers have died or exceeded batch_timeout while they processed the record."
                run.error = CallFailed.of(Cause.RECORD, RuntimeError(message))
                run.attempts = deaths
                run.state = RunState.GIVEN_UP
            elif deaths >= DEATHS_TO_ISOLATE:
                for part in self._divide(run, range(len(run.records) + 1)):
                    self._repeat([part])

    def _divide(self, run: Run, bounds: Sequence[int]) -> list[Run]:
        """Replaces a pending run with its parts between the bounds, and returns them."""
        if len(bounds) == 2:
            return [run]
        parts = []
        for start, end in itertools.pairwise(bounds):
            part = replace(run, records=run.records.slice(start, end), attempts=0)
            if not run.is_untried:
                part.group = next(self._groups)
            parts.append(part)
        runs = self._lanes[run.records.lane]
        index = runs.index(run)
        runs[index : index + 1] = parts
        return parts

    def delay_s(self, failures: int) -> float:
        """Returns the time before a retry that follows a number of earlier retries."""
        return retry_delay_s(self._spec.retry_delay, failures)

    def _outage_delay_s(self, failures: int) -> float:
        return retry_delay_s(max(self._spec.retry_delay, MIN_OUTAGE_DELAY_S), failures)

    # Reporting

    def problem(self) -> str:
        """Returns why the environment keeps records from being processed, or ""."""
        if self._outages.is_outage and self._outages.failures > 1:
            for run in self._all_runs():
                if run.blocks_lane and run.error is not None and run.error.cause is Cause.ENVIRONMENT:
                    return f"The calls of its function fail with {run.error.reason}."
        for run in self._all_runs():
            if run.is_delayed and run.failure_level is FailureLevel.WAITING and run.error is not None:
                return (
                    f"The record at {run.records.place} fails with {run.error.reason}. It delays the later results of "
                    "its partition. Such records are given up when they have failed for retry_timeout "
                    f"({self._spec.retry_timeout:g} s) while others succeed."
                )
        return ""


def retry_delay_s(first_delay_s: float, failures: int) -> float:
    """Returns the time before a retry of the user's code that follows a number of earlier retries."""
    return doubled(first_delay_s, failures, max(first_delay_s, MAX_RETRY_DELAY_S))


def _due_s(candidate: Candidate) -> float:
    return candidate.run.due_s


def _size(parts: Iterable[Records]) -> int:
    return sum(records.size for records in parts)


def _buffer_usage(runs: Iterable[Run]) -> float:
    """Returns the fraction of `MAX_DELAYED_RUNS` or `MAX_DELAYED_BYTES` that the runs outside running calls use."""
    count = 0
    size = 0
    for run in runs:
        if run.state is RunState.RUNNING:
            continue
        count += 1
        size += run.records.size
        if run.call is not None:
            size += run.call.size // len(run.call.runs)
    return max(count / MAX_DELAYED_RUNS, size / MAX_DELAYED_BYTES)


def _keys_of(runs: Iterable[Run]) -> set[bytes | None]:
    """Returns the keys in some runs. Records without a key have no order, so the set lacks None."""
    keys: set[bytes | None] = set()
    for run in runs:
        keys |= run.records.key_set
    return keys - {None}
