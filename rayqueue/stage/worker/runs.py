"""The runs and the calls of a `CallSchedule`, and the indexes over them. All times are monotonic and in seconds.

Thousands of finished and failed runs can wait behind one record. The indexes let the schedule choose a call without
looking at those.
"""

from __future__ import annotations

import bisect
import enum
import heapq
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field

from rayqueue.stage.calls import CallFailed, CallSucceeded, Cause, Result
from rayqueue.stage.records import Records, record_id
from rayqueue.stage.worker.health import LocalCall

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
    """One call of the function.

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


def _start(run: Run) -> int:
    return run.records.start
