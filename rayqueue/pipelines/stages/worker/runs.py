"""Keeps the results of a worker's calls in the order of their records. All times are monotonic and in seconds.

The `ReorderBuffer` holds the records of each lane as a list of *runs* of consecutive records. A call takes one run from
each of several lanes, and calls can end in any order. The results of a call cannot be divided, so they are released
when all of its runs are the first of their lanes.

Two calls must never wait for each other. A run therefore joins other lanes only if all earlier runs of its lane have
started, and afterwards it joins only runs from that first call. The calls thus have the same order in all lanes.

Thousands of finished and failed runs can wait behind one record. The indexes let the schedule choose a call without
looking at those.
"""

# Decision: With concurrent calls, a call can succeed while an earlier record of one of its partitions waits for a
#   service. The worker then discards the results, and calls the other partitions again without that one.
# Reason: The results cannot be divided. Holding them would make every partition wait for `retry_timeout`.
# Cost: The function runs twice for those records. A sink has no results, so its calls are never discarded.

from __future__ import annotations

import bisect
import enum
import heapq
import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from rayqueue.pipelines.stages.calls import CallFailed, CallSucceeded, Cause, Result
from rayqueue.pipelines.stages.records import Lane, Records, record_id
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.health import LocalCall

# The group of the runs that no call has had yet.
UNTRIED = 0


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
    WAITING = enum.auto()  # The run is one record, which is retried until it succeeds or is given up.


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
        successes_before: The detector's `succeeded_records` at its first error of the current cause.
        call: The call that is running or has succeeded.
        error: The error of its last call.
        failed_s: The time since which its calls have had that error, or None. A later success is evidence against it.
        rejections: The number of its calls that a rate limit has rejected.
        is_isolated: Whether the worker calls its records one at a time, without concurrent calls.
        is_trigger: Whether its only record seems to have broken an earlier process, and has not failed in this one.
        is_judged: Whether a success of other records or a verdict has allowed the worker to give it up.
    """

    records: Records
    due_s: float
    retries: int
    state: RunState = RunState.PENDING
    failure_level: FailureLevel = FailureLevel.NONE
    group: int = UNTRIED
    attempts: int = 0
    deaths: int = 0
    waiting_since_s: float = 0.0
    successes_before: int = 0
    call: Call | None = field(default=None, repr=False)
    error: CallFailed | None = None
    failed_s: float | None = None
    rejections: int = 0
    is_isolated: bool = False
    is_trigger: bool = False
    is_judged: bool = False

    @property
    def first_id(self) -> int:
        return record_id(self.records.lane, self.records.start)

    @property
    def size(self) -> int:
        """The memory of its records and of its share of the results, in bytes."""
        return self.records.size + (0 if self.call is None else self.call.size // len(self.call.runs))

    @property
    def cause(self) -> Cause | None:
        return None if self.error is None else self.error.cause

    @property
    def is_untried(self) -> bool:
        return self.state is RunState.PENDING and self.group == UNTRIED

    @property
    def blocks_lane(self) -> bool:
        return self.failure_level is not FailureLevel.NONE and self.state is not RunState.SUCCEEDED

    @property
    def fails_deployment(self) -> bool:
        return self.cause is Cause.DEPLOYMENT

    @property
    def is_delayed(self) -> bool:
        """Whether it can stay unfinished for a long time, so that later records may pass it."""
        return self.failure_level >= FailureLevel.DELAYED and self.state in (RunState.PENDING, RunState.RUNNING)

    @property
    def is_waiting(self) -> bool:
        return self.failure_level is FailureLevel.WAITING and self.is_delayed

    @property
    def is_unreachable(self) -> bool:
        """Whether an outage delays it. A rate limit delays all records alike, until it has singled one out."""
        if self.error is None or self.error.cause is not Cause.ENVIRONMENT:
            return False
        return self.is_delayed if self.error.retry_after_s is None else self.is_waiting

    @property
    def needs_own_process(self) -> bool:
        """Whether its next call must run locally. The worker cannot judge the health of a peer."""
        return self.is_isolated or (self.cause is Cause.RECORD and len(self.records) == 1)

    def has_failed_before(self, time_s: float | None) -> bool:
        return self.failed_s is not None and time_s is not None and self.failed_s <= time_s


@dataclass(eq=False)
class Call:
    """One call of the function, or several successful ones of a `CallSeries` that count as one.

    Attributes:
        number: Its place among all calls of the worker, from 1.
        outcome: Its results if it has succeeded.
        size: Their memory, in bytes.
        local: Its entry in the `ProcessHealth`, or None if it runs in a peer.
    """

    runs: list[Run]
    number: int
    started_s: float
    outcome: CallSucceeded | None = None
    size: int = 0
    local: LocalCall | None = None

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


class RunSet:
    """Some runs in the order of their addition.

    Attributes:
        sizes: The memory of each, in bytes.
        size: The sum of those.
    """

    def __init__(self) -> None:
        self.sizes: dict[Run, int] = {}
        self.size = 0

    def __len__(self) -> int:
        return len(self.sizes)

    def add(self, run: Run) -> None:
        self.sizes[run] = run.size
        self.size += run.size

    def discard(self, run: Run) -> bool:
        """Removes a run, and returns whether the set had it."""
        size = self.sizes.pop(run, None)
        self.size -= size or 0
        return size is not None


class LaneRuns:
    """The runs of one lane. Each is in exactly one of `active`, `parked` and `succeeded`.

    Attributes:
        runs: All of them, in the order of their records.
        active: Those that are neither parked nor have succeeded, in the same order.
        parked: The single records that are `WAITING` or have been given up.
        parked_keys: Their keys, if the stage keeps the order of keys. No key then has two parked records.
        succeeded: Those whose results wait for earlier records.
        shared: Those among them whose calls also had other lanes.
    """

    def __init__(self, keeps_key_order: bool) -> None:
        self.runs: list[Run] = []
        self.active: list[Run] = []
        self.parked = RunSet()
        self.parked_keys: set[bytes | None] = set()
        self.succeeded = RunSet()
        self.shared: set[Run] = set()
        self._keeps_key_order = keeps_key_order

    @property
    def is_blocked(self) -> bool:
        return bool(self.parked) or any(run.blocks_lane for run in self.active)

    def append(self, run: Run) -> None:
        self.runs.append(run)
        self._index(run)

    def replace(self, run: Run, parts: Sequence[Run]) -> None:
        """Replaces a run with its parts, or removes it if there are none."""
        self._unindex(run)
        index = bisect.bisect_left(self.runs, _start(run), key=_start)
        assert self.runs[index] is run
        self.runs[index : index + 1] = parts
        for part in parts:
            self._index(part)

    def update(self, run: Run) -> None:
        """Moves a run to the right index after a change of its state or its failure level."""
        self._unindex(run)
        self._index(run)

    def _index(self, run: Run) -> None:
        if run.state is RunState.SUCCEEDED:
            self.succeeded.add(run)
            if run.call is not None and len(run.call.runs) > 1:
                self.shared.add(run)
        elif (run.state is RunState.GIVEN_UP or run.is_waiting) and not run.fails_deployment:
            self.parked.add(run)
            if self._keeps_key_order:
                self.parked_keys |= run.records.key_set - {None}
        else:
            bisect.insort(self.active, run, key=_start)

    def _unindex(self, run: Run) -> None:
        self.shared.discard(run)
        if self.parked.discard(run):
            self.parked_keys -= run.records.key_set
        elif not self.succeeded.discard(run):
            self.active.remove(run)


class RetryQueue:
    """The pending runs that are `WAITING`, by the time of their next call."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Run]] = []
        self._entries: dict[Run, int] = {}  # The number of each run's valid entry. `first` skips the other ones.
        self._numbers = itertools.count()

    def __len__(self) -> int:
        return len(self._entries)

    def put(self, run: Run) -> None:
        """Adds a run, or moves it after a change of `due_s`."""
        self._entries[run] = next(self._numbers)
        heapq.heappush(self._heap, (run.due_s, self._entries[run], run))

    def discard(self, run: Run) -> None:
        self._entries.pop(run, None)

    def first(self) -> Run | None:
        while self._heap:
            _, number, run = self._heap[0]
            if self._entries.get(run) == number:
                return run
            heapq.heappop(self._heap)
        return None


class ReorderBuffer:
    """The records that a worker has read and has not released.

    Attributes:
        lanes: The runs of each lane. None of the lanes is empty.
        retries: The pending runs that are `WAITING`.
        suspects: The `WAITING` runs that need a success before they can be given up.
        started_calls: The number of calls that have started.
        running_calls: The number of those that have not ended.
        is_sequential: Whether the stage has one call at a time, in the order of the records.
    """

    def __init__(self, spec: StageSpec) -> None:
        self.lanes: dict[Lane, LaneRuns] = {}
        self.retries = RetryQueue()
        self.suspects: dict[Run, None] = {}
        self.started_calls = 0
        self.running_calls = 0
        self._spec = spec
        self.is_sequential = spec.ordered_calls and spec.max_batches_in_flight == 1
        self._groups = itertools.count(UNTRIED + 1)

    # Adding and removing records

    def append(self, run: Run) -> None:
        """Adds a run at the end of its lane. An isolated run shares no call with others."""
        if run.records.lane not in self.lanes:
            self.lanes[run.records.lane] = LaneRuns(self._spec.keeps_key_order)
        if run.is_isolated:
            run.group = next(self._groups)
        self.lanes[run.records.lane].append(run)

    def release_next(self) -> Call | None:
        """Removes and returns a successful call whose runs are all the first of their lanes, or returns None."""
        for lane in self.lanes.values():
            call = lane.runs[0].call
            if lane.runs[0].state is RunState.SUCCEEDED and call is not None and all(map(self.is_first, call.runs)):
                for run in call.runs:
                    self.remove(run)
                return call
        return None

    def next_given_up(self) -> Run | None:
        """Returns a run that has been given up and is the first of its lane, or None.

        A failure of the deployment also passes a `WAITING` record. No later record of the lane is called, so that one
        could wait forever for a success.
        """
        for lane in self.lanes.values():
            if lane.runs[0].state is RunState.GIVEN_UP:
                return lane.runs[0]
            if lane.runs[0].is_waiting:
                for run in lane.active:
                    if run.fails_deployment:
                        return run
        return None

    def is_first(self, run: Run) -> bool:
        """Returns whether all earlier runs of a run's lane have been removed."""
        lane = self.lanes.get(run.records.lane)
        return lane is not None and lane.runs[0] is run

    def remove(self, run: Run) -> None:
        """Removes the first run of a lane."""
        assert self.is_first(run)
        lane = self.lanes[run.records.lane]
        lane.replace(run, [])
        run.call = None  # The memory of the records must not wait for the collector of reference cycles.
        if not lane.runs:
            del self.lanes[run.records.lane]

    def drop(self, lanes: Collection[Lane]) -> None:
        """Forgets the records of some lanes. The records that shared a call with them are called again."""
        calls: dict[Call, None] = {}
        for lane in sorted(self.lanes.keys() & lanes):
            for run in self.lanes.pop(lane).runs:
                self.retries.discard(run)
                self.suspects.pop(run, None)
                if run.call is not None:
                    calls[run.call] = None
                    run.call = None
        for call in calls:
            self.repeat(run for run in call.runs if run.records.lane not in lanes)

    def positions(self) -> dict[Lane, int]:
        """Returns the position of the first record that has not been released, for each lane that has one."""
        return {number: lane.runs[0].records.start for number, lane in self.lanes.items()}

    def all_runs(self) -> Iterator[Run]:
        """Returns the runs of all lanes."""
        return itertools.chain.from_iterable(lane.runs for lane in self.lanes.values())

    def active_runs(self) -> Iterator[Run]:
        """Returns the runs that are neither parked nor have succeeded."""
        return itertools.chain.from_iterable(lane.active for lane in self.lanes.values())

    # The records that can be called

    def has_other_records(self) -> bool:
        """Returns whether the worker is calling or can call a record that is not `WAITING`."""
        return any(run.state is RunState.RUNNING for run in self.active_runs()) or any(self.candidates())

    def candidates(self) -> Iterator[Candidate]:
        """Yields the pending rows that the order of their lanes and keys allows in a call."""
        for lane in self.lanes.values():
            if any(run.state is RunState.PENDING for run in lane.active):
                yield from self._candidates_in(lane)

    def _candidates_in(self, lane: LaneRuns) -> Iterator[Candidate]:
        is_blocked = bool(lane.parked)
        can_share = not is_blocked
        unfinished_keys = set(lane.parked_keys)  # It stays empty unless the stage keeps the order of keys.
        for run in lane.active:
            if run.state is RunState.PENDING:
                rows = self._callable_rows(run.records, unfinished_keys, is_blocked)
                # The process will end after a trigger, so the letter must not have to wait for earlier records.
                if rows and (not run.is_trigger or run is lane.runs[0]):
                    yield Candidate(run, rows, can_share)
                # With ordered calls, later records may pass only a run that an outage delays.
                if rows and self.is_sequential and not run.is_delayed:
                    return
                if not rows and not is_blocked:  # The lane continues when a running call has ended.
                    return
            elif run.fails_deployment:
                return
            is_blocked = is_blocked or run.blocks_lane
            can_share = can_share and run.state is RunState.RUNNING and not is_blocked
            if self._spec.keeps_key_order and run is not lane.active[-1]:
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

    # Calls

    def start(self, plan: list[Candidate], now_s: float) -> Call:
        """Starts a call with the rows of some candidates."""
        self.started_calls += 1
        self.running_calls += 1
        call = Call([], self.started_calls, now_s)
        for run, rows, _ in plan:
            bounds = sorted({0, rows.start, rows.stop, len(run.records)})
            chosen = self.divide(run, bounds)[bounds.index(rows.start)]
            chosen.call = call
            call.runs.append(chosen)
            self.set_state(chosen, RunState.RUNNING)
        return call

    def end(self, call: Call) -> bool:
        """Counts the end of a call, and returns False if one of its lanes has been dropped."""
        self.running_calls -= 1
        return all(run.call is call for run in call.runs)

    def store_results(self, call: Call, outcome: CallSucceeded) -> None:
        """Holds the results of a call until `release_next` returns it."""
        call.outcome = outcome
        call.size = sum(result.size for result in outcome.results)
        for run in call.runs:
            if not outcome.results:  # Nothing ties the lanes together.
                run.call = replace(call, runs=[run])
            self.set_state(run, RunState.SUCCEEDED)

    def detach_from_delayed_lanes(self, ended: Call) -> None:
        """Discards the results that would make other lanes wait for an unreachable record.

        Only concurrent calls have such results, and there are few, because a blocked lane joins no further calls.
        """
        if self.is_sequential or not self._spec.retry_timeout:
            return
        for lane in [self.lanes[run.records.lane] for run in ended.runs]:
            if not lane.shared or not lane.is_blocked:
                continue
            is_delayed = False
            for run in lane.runs:
                if is_delayed and run in lane.shared and run.call is not None:
                    self.repeat(run.call.runs)
                is_delayed = is_delayed or run.is_unreachable

    # Changing runs

    def set_state(self, run: Run, state: RunState) -> None:
        """Changes the state of a run, and updates the indexes. It must also follow a change to or from `WAITING`."""
        run.state = state
        self.lanes[run.records.lane].update(run)
        if run.is_waiting and state is RunState.PENDING:
            self.retries.put(run)
        else:
            self.retries.discard(run)
        if not run.is_waiting:
            self.suspects.pop(run, None)

    def repeat(self, runs: Iterable[Run]) -> None:
        """Makes runs of one call pending, in a group of their own."""
        group = next(self._groups)
        for run in runs:
            run.group = group
            run.call = None
            self.set_state(run, RunState.PENDING)

    def retry_at(self, run: Run, due_s: float) -> None:
        """Sets the earliest time of a run's next call."""
        run.due_s = due_s
        self.set_state(run, run.state)

    def add_suspect(self, run: Run) -> None:
        """Marks a `WAITING` run as a suspect, until it stops waiting or `retry_suspect` is called."""
        self.suspects[run] = None

    def retry_suspect(self, run: Run, due_s: float) -> None:
        """Removes the mark from a suspect, and sets the time of its next call."""
        del self.suspects[run]
        self.retry_at(run, due_s)

    def divide(self, run: Run, bounds: Sequence[int]) -> list[Run]:
        """Replaces a pending run with its parts between the bounds, and returns them."""
        if len(bounds) == 2:
            return [run]
        parts = []
        for start, end in itertools.pairwise(bounds):
            part = replace(run, records=run.records.slice(start, end), attempts=0)
            if not run.is_untried:
                part.group = next(self._groups)
            parts.append(part)
        self.lanes[run.records.lane].replace(run, parts)
        return parts


def _start(run: Run) -> int:
    return run.records.start
