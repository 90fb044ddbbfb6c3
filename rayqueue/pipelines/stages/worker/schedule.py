"""Decides which records a worker reads and passes to the function next. It does no I/O.

A `CallSchedule` forms batches within the limits that its two parts set:

* The `ReorderBuffer` in `runs` holds the records, and releases the results in the order of each lane.
* The `FailureSearch` in `failure_search` finds the records that fail, and decides when they are retried or given up.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from rayqueue.pipelines.stages.calls import CallFailed, Outcome
from rayqueue.pipelines.stages.records import Lane, Records
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.failure_search import FailureSearch
from rayqueue.pipelines.stages.worker.runs import (
    UNTRIED,
    Call,
    Candidate,
    FailureLevel,
    LaneRuns,
    ReorderBuffer,
    Run,
    RunSet,
    RunState,
)

MAX_BATCH_BYTES = 32 << 20
# The worker reads further records when it has fewer than this many batches.
READY_BATCHES = 2
# The lanes that wait for a slow or a failed call are not read further if they hold this many runs or bytes together.
MAX_DELAYED_RUNS = 1_000
MAX_DELAYED_BYTES = 64 << 20


class Demand(NamedTuple):
    """Whether the worker should read further records, and from which lanes it must not."""

    wants_records: bool
    paused: frozenset[Lane]


class CallSchedule:
    """Chooses the calls of a worker, and passes their outcomes to the search. All times are monotonic and in seconds.

    Args:
        spec: The stage.
        forwards_tombstones: Whether tombstones go to the targets. They follow the results of their keys, so a call
            must end before a record whose key it deletes.

    Attributes:
        buffer: The records and the results that have not been released.
        search: The search for failing records.
    """

    def __init__(self, spec: StageSpec, forwards_tombstones: bool = False) -> None:
        self._spec = spec
        self._forwards_tombstones = forwards_tombstones
        self.buffer = ReorderBuffer(spec)
        self.search = FailureSearch(spec, self.buffer)

    # Adding and removing records

    def add(self, records: Records, now_s: float, error: CallFailed | None = None) -> None:
        """Appends records to their lane. With an error, the only record is given up without a call."""
        lane = self.buffer.lanes.get(records.lane)
        if error is not None:
            self.buffer.append(Run(records, now_s, 0, RunState.GIVEN_UP, FailureLevel.FAILED, attempts=1, error=error))
        elif self.search.must_isolate(records):
            self.search.add_with_isolation(records, now_s)
        elif lane is not None and self._can_extend(lane.runs[-1], records):
            lane.runs[-1].records = lane.runs[-1].records.followed_by(records)
        else:
            self.buffer.append(Run(records, now_s, self._spec.max_retries))

    def _can_extend(self, run: Run, records: Records) -> bool:
        if records.is_resent:  # Each part has the letters of one input partition.
            return False
        return run.is_untried and len(run.records) < self._spec.batch_size and run.records.has_columns_of(records)

    def drop(self, lanes: Collection[Lane]) -> None:
        """Forgets the records and the failures of some lanes."""
        self.buffer.drop(lanes)
        self.search.on_lanes_dropped()

    # Reading

    def demand(self) -> Demand:
        """Returns what to read so that the next batches are ready, and the memory stays bounded."""
        paused = set()
        delayed = {}
        untried = []
        for number, lane in self.buffer.lanes.items():
            is_blocked = lane.is_blocked
            if is_blocked or lane.succeeded:
                delayed[number] = lane
            if not is_blocked:
                untried += [run.records for run in lane.active if run.is_untried or run.is_isolated]
            elif self._has_untried_batch(lane):
                paused.add(number)
        if delayed and self._is_buffer_full(delayed.values()):
            paused.update(delayed)
        has_enough = sum(map(len, untried)) >= READY_BATCHES * self._spec.batch_size
        return Demand(not has_enough and _size(untried) < MAX_BATCH_BYTES, frozenset(paused))

    def _has_untried_batch(self, lane: LaneRuns) -> bool:
        """Returns whether a blocked lane has enough records that could show whether the environment works."""
        untried = [run.records for run in lane.active if run.is_untried]
        if self._spec.keeps_key_order:
            blocked_keys = lane.parked_keys | _keys_of(run for run in lane.active if run.blocks_lane)
            untried = [records for records in untried if not records.key_set <= blocked_keys]
        return self._is_full(sum(map(len, untried)), _size(untried))

    def _is_buffer_full(self, lanes: Collection[LaneRuns]) -> bool:
        """Returns whether to stop reading the lanes that wait for a slow or a failed call.

        The worker reads beyond the limits if only new records can show whether the environment and the process work.
        The results that are held do not count then, because the first success ends the need. The other records can
        use twice the limits. An outage fills only half of that, so the rest can reveal another outage soon after it.
        """
        pending = [run for lane in lanes for run in lane.active if run.state is not RunState.RUNNING]
        parked = [lane.parked for lane in lanes]
        if _buffer_usage(pending, parked + [lane.succeeded for lane in lanes]) < 1:
            return False
        is_outage = self.search.outages.is_outage
        has_recent_success = self.search.outages.time_without_success_s < self._spec.retry_timeout / 2
        if (has_recent_success and not is_outage and not self.buffer.suspects) or not any(parked):
            return True
        if self.buffer.has_other_records():
            return True
        if is_outage and _buffer_usage([run for run in pending if run.is_delayed], parked) >= 1:
            return True
        return _buffer_usage(pending, parked) >= 2

    def _is_full(self, count: int, size: int) -> bool:
        return count >= self._spec.batch_size or size >= MAX_BATCH_BYTES

    # Choosing the next call

    def plan(self, now_s: float) -> list[Candidate]:
        """Returns the records for the call that should start now. The list is empty if there are none."""
        if not self.search.rate_limiter.allows_call(now_s, self.buffer.running_calls):
            return []
        retry = []
        if (waiting := self.buffer.retries.first()) is not None and waiting.due_s <= now_s:
            retry = [Candidate(waiting, range(1), can_share=False)]
        candidates = list(self.buffer.candidates())
        triggers = [candidate for candidate in candidates if candidate.run.is_trigger]
        if triggers:
            # A record that has broken a process runs directly after a success, or else after all other records.
            health = self.search.health
            is_proven = triggers[0].run.has_failed_before(health.healthy_at_s) and not health.streak.calls
            if is_proven or (len(triggers) == len(candidates) and self._may_try_unproven(triggers[0].run, now_s)):
                return triggers[:1]
        others = [
            candidate for candidate in candidates if candidate.run.due_s <= now_s and not candidate.run.is_trigger
        ]
        if self.search.is_probing:
            # The outage may concern only some lanes, such as those of one database shard. The others keep their pace.
            unaffected = [candidate for candidate in others if candidate.can_share and candidate.run.is_untried]
            return self._oldest_batch(unaffected, now_s) or self._probe(retry, others, now_s)
        if retry and self.search.has_priority(retry[0].run):
            return retry
        return self._oldest_batch(others, now_s) or retry

    def _may_try_unproven(self, trigger: Run, now_s: float) -> bool:
        return trigger.due_s <= now_s and not self.buffer.running_calls

    def _probe(self, retry: list[Candidate], others: list[Candidate], now_s: float) -> list[Candidate]:
        """Alternates between a retry, which detects a recovery, and a lane's last records, which detect bad ones."""
        if self.search.probe_backoff.is_running(now_s) or self.buffer.running_calls:
            return []
        last_by_lane = {candidate.run.records.lane: candidate for candidate in others}
        if not last_by_lane or (retry and self.search.probes % 2):
            return retry
        lasts = list(last_by_lane.values())
        return self._fill([lasts[self.search.probes // 2 % len(lasts)]])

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
        """Returns as many of the candidates' rows as fit into one batch, and at least one.

        `full_batches_ahead` must know each reason for which a batch can have fewer than `batch_size` rows.
        """
        first = group[0].run.records
        rows_left = 1 if group[0].run.is_isolated else self._spec.batch_size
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

    def full_batches_ahead(self) -> tuple[Run, int] | None:
        """Returns the run that `plan` would choose next, and for how many calls in a row, if all calls succeed.

        It returns None if the calls can be concurrent, if a record has failed, or if a batch may not be full.
        """
        if not self.buffer.is_sequential or self.search.is_probing:
            return None
        active = list(self.buffer.active_runs())
        if any(lane.is_blocked for lane in self.buffer.lanes.values()) or any(run.group != UNTRIED for run in active):
            return None
        untried = [run for run in active if run.is_untried]
        batch_size = self._spec.batch_size
        # The last batches are left to `plan`, so that the worker starts its next read in time.
        spare_batches = sum(len(run.records) for run in untried) // batch_size - READY_BATCHES
        if spare_batches <= 0:
            return None
        oldest = min(untried, key=attrgetter("due_s"))
        records = oldest.records
        may_cut_batch = records.has_tombstones or records.size // len(records) * batch_size > MAX_BATCH_BYTES
        if may_cut_batch or len(records) < batch_size:
            return None
        return oldest, min(spare_batches, len(records) // batch_size)

    def next_due_s(self, now_s: float) -> float:
        """Returns the next time after `now_s` at which `plan` or `search.needs_verdict` can change by time alone."""
        times = self.search.deadlines_s()
        for run in self.buffer.active_runs():
            if run.state is RunState.PENDING:
                times.append(run.due_s + self._spec.batch_wait_timeout if run.is_untried else run.due_s)
        return min((time_s for time_s in times if time_s is not None and time_s > now_s), default=math.inf)

    # Starting and ending calls

    def start(self, plan: list[Candidate], now_s: float, is_local: bool = True) -> Call:
        """Starts the call that `plan` has just returned, in this process or in a peer."""
        call = self.buffer.start(plan, now_s)
        if is_local:
            call.local = self.search.health.start({run.records.lane: run.records.positions for run in call.runs}, now_s)
        return call

    def end(self, call: Call, outcome: Outcome | None, now_s: float) -> None:
        """Handles the outcome of a call. None means that the worker that ran it has died."""
        if call.local is not None:
            self.search.end_local(call.local, outcome, now_s)
        if self.buffer.end(call):
            self.search.end(call, outcome, now_s)
            self.buffer.detach_from_delayed_lanes(call)


def _due_s(candidate: Candidate) -> float:
    return candidate.run.due_s


def _size(parts: Iterable[Records]) -> int:
    return sum(records.size for records in parts)


def _buffer_usage(runs: Sequence[Run], sets: Sequence[RunSet]) -> float:
    """Returns the fraction of `MAX_DELAYED_RUNS` or `MAX_DELAYED_BYTES` that some runs and sets of runs use."""
    count = len(runs) + sum(map(len, sets))
    size = sum(run.size for run in runs) + sum(run_set.size for run_set in sets)
    return max(count / MAX_DELAYED_RUNS, size / MAX_DELAYED_BYTES)


def _keys_of(runs: Iterable[Run]) -> set[bytes | None]:
    """Returns the keys in some runs. Records without a key have no order, so the set lacks None."""
    keys: set[bytes | None] = set()
    for run in runs:
        keys |= run.records.key_set
    return keys - {None}
