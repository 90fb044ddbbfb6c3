"""Decides which records a worker passes to the function next, and which ones it gives up. It does no I/O.

The schedule holds the records of each lane as a list of *runs* of consecutive records. A call takes one run from each
of several lanes. Calls can end in any order, so the schedule is a reorder buffer. The results of a call cannot be
divided, so they are released when all of its runs are the first of their lanes.

Two calls must never wait for each other. A run therefore joins other lanes only if all earlier runs of its lane have
started, and afterwards it joins only runs from that first call. The calls thus have the same order in all lanes.

A call that fails is divided, first by lane and then within a lane, until the records that fail are alone. A lane with
such records is *blocked*. Its later records are called without those of other lanes, so that it delays only itself.

A record with an unknown error is given up when it has failed, the process has then succeeded with other records, and it
has failed alone with the same error again. Until then it is a *suspect*, and later records pass it. If no call
succeeds, the schedule asks the stage's `FailurePolicy` for a verdict.
"""

# Decision: With concurrent calls, a call can succeed while an earlier record of one of its partitions waits for a
#   service. The worker then discards the results, and calls the other partitions again without that one.
# Reason: The results cannot be divided. Holding them would make every partition wait for `retry_timeout`.
# Cost: The function runs twice for those records. A sink has no results, so its calls are never discarded.

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rayqueue._internal.backoff import doubled
from rayqueue.stage.calls import CallFailed, CallSucceeded, CallSuspected, Cause, Outcome
from rayqueue.stage.failures import MAX_FAILING_S, MAX_UNPROVEN_LETTERS, FailureReport, LaneRanges, Verdict
from rayqueue.stage.records import Lane, Records, record_id
from rayqueue.stage.spec import MAX_RETRY_DELAY_S, StageSpec
from rayqueue.stage.timer import Timer
from rayqueue.stage.worker.health import LocalCall, ProcessHealth
from rayqueue.stage.worker.outages import MAX_RETRY_AFTER_S, OutageDetector, RateLimiter
from rayqueue.stage.worker.runs import UNTRIED, Call, FailureLevel, LaneRuns, RetryQueue, Run, RunSet, RunState

MAX_BATCH_BYTES = 32 << 20
# An error of the environment is retried for a long time, so it has this first delay even if `retry_delay` is lower.
MIN_OUTAGE_DELAY_S = 0.01
# A batch is divided after this many workers have died on it. A single record fails after twice as many.
DEATHS_TO_ISOLATE = 2
# The lanes that wait for a slow or a failed call are not read further if they hold this many runs or bytes together.
MAX_DELAYED_RUNS = 1_000
MAX_DELAYED_BYTES = 64 << 20
# The worker asks for a verdict each time that this many further records have failed without a success.
STRIKES_PER_REPORT = MAX_UNPROVEN_LETTERS
# Suspects wait this long for a further record that could prove the process healthy. They are retried after half of it.
PROOF_TIMEOUT_S = 2.0
# If a record has succeeded after some failures, others need this many times more failures with that error to be blamed.
TRANSIENT_ERROR_MARGIN = 10
MAX_REQUIRED_ATTEMPTS = 100
# Each time that a rate limit has rejected a batch this often, the worker checks whether it accepts other ones.
REJECTIONS_PER_CHECK = 3
# The status reports a rate limit that pauses the calls for this time without a success.
LONG_RATE_LIMIT_S = 5.0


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

    Attributes:
        health: The outcomes of the calls in this process.
    """

    def __init__(self, spec: StageSpec, forwards_tombstones: bool = False) -> None:
        self._spec = spec
        self._forwards_tombstones = forwards_tombstones
        self._is_sequential = spec.ordered_calls and spec.max_batches_in_flight == 1
        self._lanes: dict[Lane, LaneRuns] = {}  # None of them is empty.
        self._retries = RetryQueue()
        self._groups = itertools.count(UNTRIED + 1)
        self._started_calls = 0
        self._running_calls = 0
        # Errors of the environment.
        self._outages = OutageDetector()
        self._rate_limiter = RateLimiter()
        self._probes = 0  # The number of calls that have failed while the worker was probing.
        self._probe_backoff = Timer()
        # Unknown errors.
        self.health = ProcessHealth()
        self._suspects: dict[Run, None] = {}  # The `WAITING` runs that need a success before they can be given up.
        self._required_attempts: Counter[str] = Counter()  # By the signature of an error.
        self._report_timer = Timer()
        self._reported_strikes = 0
        self._is_backing_off = False
        self._isolated: LaneRanges = {}
        self._triggers: set[int] = set()

    # Adding and removing records

    def isolate(self, ranges: LaneRanges, triggers: Collection[int]) -> None:
        """Receives `isolated` and `triggers` of the `FailurePolicy`. They apply to records that are added later."""
        self._isolated = ranges
        self._triggers = set(triggers)

    def add(self, records: Records, now_s: float, error: CallFailed | None = None) -> None:
        """Appends records to their lane. With an error, the only record is given up without a call."""
        if records.lane not in self._lanes:
            self._lanes[records.lane] = LaneRuns(self._spec.keeps_key_order)
        lane = self._lanes[records.lane]
        if error is not None:
            lane.append(Run(records, now_s, 0, RunState.GIVEN_UP, FailureLevel.FAILED, attempts=1, error=error))
        elif records.lane in self._isolated and records.start <= self._isolated[records.lane][1]:
            self._add_with_isolation(lane, records, now_s)
        elif lane.runs and self._can_extend(lane.runs[-1], records):
            lane.runs[-1].records = lane.runs[-1].records.followed_by(records)
        else:
            lane.append(Run(records, now_s, self._spec.max_retries))

    def _add_with_isolation(self, lane: LaneRuns, records: Records, now_s: float) -> None:
        """Appends records of which some may have broken an earlier process."""
        first, last = self._isolated[records.lane]
        bounds = {0, *records.positions.searchsorted([first, last + 1]).tolist(), len(records)}
        for row, position in enumerate(records.positions.tolist()):
            if record_id(records.lane, position) in self._triggers:
                bounds |= {row, row + 1}
        for start, end in itertools.pairwise(sorted(bounds)):
            run = Run(records.slice(start, end), now_s, self._spec.max_retries, group=next(self._groups))
            if run.first_id in self._triggers:
                # No call will succeed after this record, so the process must prove healthy before it.
                run.is_trigger = True
                run.failure_level = FailureLevel.DELAYED
                run.failed_s = now_s
                run.due_s = now_s + PROOF_TIMEOUT_S / 4
                run.retries = 0
            run.is_isolated = run.is_trigger or first <= run.records.start <= last
            if not run.is_isolated:
                run.group = UNTRIED
            lane.append(run)

    def _can_extend(self, run: Run, records: Records) -> bool:
        if records.is_resent:  # Each part has the letters of one input partition.
            return False
        return run.is_untried and len(run.records) < self._spec.batch_size and run.records.has_columns_of(records)

    def release_next(self) -> Call | None:
        """Removes and returns a successful call whose runs are all the first of their lanes, or returns None."""
        for lane in self._lanes.values():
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
        for lane in self._lanes.values():
            if lane.runs[0].state is RunState.GIVEN_UP:
                return lane.runs[0]
            if lane.runs[0].is_waiting:
                for run in lane.active:
                    if run.fails_deployment:
                        return run
        return None

    def is_first(self, run: Run) -> bool:
        lane = self._lanes.get(run.records.lane)
        return lane is not None and lane.runs[0] is run

    def remove(self, run: Run) -> None:
        """Removes the first run of a lane."""
        assert self.is_first(run)
        lane = self._lanes[run.records.lane]
        lane.replace(run, [])
        run.call = None  # The memory of the records must not wait for the collector of reference cycles.
        if not lane.runs:
            del self._lanes[run.records.lane]

    def drop(self, lanes: Collection[Lane]) -> None:
        """Forgets the records of some lanes. The records that shared a call with them are called again."""
        calls: dict[Call, None] = {}
        for lane in sorted(self._lanes.keys() & lanes):
            for run in self._lanes.pop(lane).runs:
                self._retries.discard(run)
                self._suspects.pop(run, None)
                if run.call is not None:
                    calls[run.call] = None
                    run.call = None
        # The worker asks for no further verdict without suspects, so it would back off forever.
        self._is_backing_off = self._is_backing_off and bool(self._suspects)
        for call in calls:
            self._repeat(run for run in call.runs if run.records.lane not in lanes)

    def positions(self) -> dict[Lane, int]:
        """Returns the position of the first record that has not been released, for each lane that has one."""
        return {number: lane.runs[0].records.start for number, lane in self._lanes.items()}

    def _all_runs(self) -> Iterator[Run]:
        return itertools.chain.from_iterable(lane.runs for lane in self._lanes.values())

    def _active_runs(self) -> Iterator[Run]:
        return itertools.chain.from_iterable(lane.active for lane in self._lanes.values())

    def _set_state(self, run: Run, state: RunState) -> None:
        """Changes the state of a run, and updates the indexes. It must also follow a change to or from `WAITING`."""
        run.state = state
        self._lanes[run.records.lane].update(run)
        if run.is_waiting and state is RunState.PENDING:
            self._retries.put(run)
        else:
            self._retries.discard(run)
        if not run.is_waiting:
            self._suspects.pop(run, None)

    # Reading

    def demand(self) -> Demand:
        """Returns what to read so that the next two batches are ready, and the memory stays bounded."""
        paused = set()
        delayed = {}
        untried = []
        for number, lane in self._lanes.items():
            is_blocked = lane.is_blocked
            if is_blocked or lane.succeeded:
                delayed[number] = lane
            if not is_blocked:
                untried += [run.records for run in lane.active if run.is_untried or run.is_isolated]
            elif self._has_untried_batch(lane):
                paused.add(number)
        if delayed and self._is_buffer_full(delayed.values()):
            paused.update(delayed)
        has_enough = sum(map(len, untried)) >= 2 * self._spec.batch_size or _size(untried) >= MAX_BATCH_BYTES
        return Demand(not has_enough, frozenset(paused))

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
        is_outage = self._outages.is_outage
        has_recent_success = self._outages.time_without_success_s < self._spec.retry_timeout / 2
        if (has_recent_success and not is_outage and not self._suspects) or not any(parked):
            return True
        if self._has_other_records():
            return True
        if is_outage and _buffer_usage([run for run in pending if run.is_delayed], parked) >= 1:
            return True
        return _buffer_usage(pending, parked) >= 2

    def _has_other_records(self) -> bool:
        """Returns whether the worker is calling or can call a record that is not `WAITING`."""
        return any(run.state is RunState.RUNNING for run in self._active_runs()) or any(self._candidates())

    def _is_full(self, count: int, size: int) -> bool:
        return count >= self._spec.batch_size or size >= MAX_BATCH_BYTES

    # Choosing the next call

    def plan(self, now_s: float) -> list[Candidate]:
        """Returns the records for the call that should start now. The list is empty if there are none."""
        if not self._rate_limiter.allows_call(now_s, self._running_calls):
            return []
        retry = []
        if (waiting := self._retries.first()) is not None and waiting.due_s <= now_s:
            retry = [Candidate(waiting, range(1), can_share=False)]
        candidates = list(self._candidates())
        triggers = [candidate for candidate in candidates if candidate.run.is_trigger]
        if triggers:
            # A record that has broken a process runs directly after a success, or else after all other records.
            is_proven = triggers[0].run.has_failed_before(self.health.healthy_at_s) and not self.health.streak.calls
            if is_proven or (len(triggers) == len(candidates) and self._may_try_unproven(triggers[0].run, now_s)):
                return triggers[:1]
        others = [
            candidate for candidate in candidates if candidate.run.due_s <= now_s and not candidate.run.is_trigger
        ]
        if self._is_probing:
            # The outage may concern only some lanes, such as those of one database shard. The others keep their pace.
            unaffected = [candidate for candidate in others if candidate.can_share and candidate.run.is_untried]
            return self._oldest_batch(unaffected, now_s) or self._probe(retry, others, now_s)
        if retry and self._has_priority(retry[0].run):
            return retry
        return self._oldest_batch(others, now_s) or retry

    @property
    def _is_probing(self) -> bool:
        return self._outages.is_probing or self._is_backing_off

    def _may_try_unproven(self, trigger: Run, now_s: float) -> bool:
        return trigger.due_s <= now_s and not self._running_calls

    def _has_priority(self, waiting: Run) -> bool:
        """Returns whether the retry of a record comes before the other records."""
        if waiting.cause is Cause.RECORD:
            # A service can return for a single call, so one success does not convict a long series of records.
            return waiting not in self._suspects and self.health.streak.calls < MAX_UNPROVEN_LETTERS
        # Records that keep failing get every second call at most, and after a recovery they get all of them.
        return not self._outages.failures

    def _probe(self, retry: list[Candidate], others: list[Candidate], now_s: float) -> list[Candidate]:
        """Alternates between a retry, which detects a recovery, and a lane's last records, which detect bad ones."""
        if self._probe_backoff.is_running(now_s) or self._running_calls:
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

    def _candidates(self) -> Iterator[Candidate]:
        for lane in self._lanes.values():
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
                if rows and self._is_sequential and not run.is_delayed:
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

    def next_due_s(self, now_s: float) -> float:
        """Returns the next time after `now_s` at which `plan` or `needs_verdict` can change without any other event."""
        times = [self._probe_backoff.deadline_s, self._rate_limiter.pause.deadline_s]
        if (waiting := self._retries.first()) is not None:
            times += [waiting.due_s, self._report_timer.deadline_s]
        for run in self._active_runs():
            if run.state is RunState.PENDING:
                times.append(run.due_s + self._spec.batch_wait_timeout if run.is_untried else run.due_s)
        return min((time_s for time_s in times if time_s is not None and time_s > now_s), default=math.inf)

    def start(self, plan: list[Candidate], now_s: float, is_local: bool = True) -> Call:
        """Starts the call that `plan` has just returned, in this process or in a peer."""
        self._started_calls += 1
        self._running_calls += 1
        call = Call([], self._started_calls, now_s)
        for run, rows, _ in plan:
            bounds = sorted({0, rows.start, rows.stop, len(run.records)})
            chosen = self._divide(run, bounds)[bounds.index(rows.start)]
            chosen.call = call
            call.runs.append(chosen)
            self._set_state(chosen, RunState.RUNNING)
        if is_local:
            call.local = self.health.start({run.records.lane: run.records.positions for run in call.runs}, now_s)
        return call

    # The outcomes of calls

    def end(self, call: Call, outcome: Outcome | None, now_s: float) -> None:
        """Handles the outcome of a call. None means that the worker that ran it has died."""
        self._running_calls -= 1
        if call.local is not None:
            self.end_local(call.local, outcome, now_s)
        if any(run.call is not call for run in call.runs):
            return  # One of its lanes has been dropped.
        if not call.runs[0].is_waiting and not self._is_backing_off:
            # The input reads further resent letters only after these, so waiting for them is pointless.
            is_resent = all(run.records.is_resent for run in itertools.chain(call.runs, self._suspects))
            self._report_timer = Timer(now_s if is_resent else now_s + PROOF_TIMEOUT_S)
        clock_s = self._outages.clock_s(now_s)
        if isinstance(outcome, CallSucceeded):
            self._succeed(call, outcome, now_s)
        else:
            self._repeat(call.runs)
        if isinstance(outcome, CallFailed):
            self._fail(call, outcome, now_s, clock_s)
        elif isinstance(outcome, CallSuspected):
            self._isolate_after_deaths(call.runs, outcome.deaths)
        if not self._is_sequential and self._spec.retry_timeout:
            self._detach_from_delayed_lanes(call)

    def end_local(self, call: LocalCall, outcome: Outcome | None, now_s: float) -> None:
        """Handles what a call shows about this process. It also serves the calls that the worker runs for peers."""
        was_outage = self.health.streak.strikes >= STRIKES_PER_REPORT
        self.health.end(call, outcome, now_s)
        if not isinstance(outcome, CallSucceeded):
            return
        if not self.health.streak.calls:
            self._reported_strikes = 0
            self._is_backing_off = False
        for run in list(self._suspects):
            if run.has_failed_before(self.health.healthy_at_s):
                del self._suspects[run]
                # A service that is recovering can still fail some calls.
                if was_outage:
                    run.retries = self._spec.max_retries
                self._retry_at(run, now_s)

    def _retry_at(self, run: Run, due_s: float) -> None:
        run.due_s = due_s
        self._set_state(run, run.state)

    def _repeat(self, runs: Iterable[Run]) -> None:
        """Makes runs of one call pending, in a group of their own."""
        group = next(self._groups)
        for run in runs:
            run.group = group
            run.call = None
            self._set_state(run, RunState.PENDING)

    def _succeed(self, call: Call, outcome: CallSucceeded, now_s: float) -> None:
        call.outcome = outcome
        call.size = sum(result.size for result in outcome.results)
        for run in call.runs:
            # The same call has failed before, so a service fails at random, and can do so around a success too.
            if run.error is not None and run.error.cause is Cause.RECORD and run.attempts and call.local is not None:
                attempts = min(TRANSIENT_ERROR_MARGIN * run.attempts, MAX_REQUIRED_ATTEMPTS)
                self._required_attempts |= Counter({run.error.signature: attempts})
            if not outcome.results:  # Nothing ties the lanes together.
                run.call = replace(call, runs=[run])
            self._set_state(run, RunState.SUCCEEDED)
        # The batch had only tombstones, so its success does not show that an outage has ended.
        if not outcome.was_called:
            return
        if self._outages.is_probing:  # The outage is probably over, so the records continue in their order.
            for run in self._all_runs():
                if run.is_delayed:
                    self._retry_at(run, now_s)
        self._outages.on_success(call.number, sum(len(run.records) for run in call.runs))
        self._rate_limiter.on_success(call.number)
        self._probes = 0

    def _detach_from_delayed_lanes(self, ended: Call) -> None:
        """Discards the results that would make other lanes wait for an unreachable record.

        Only concurrent calls have such results, and there are few, because a blocked lane joins no further calls.
        """
        for lane in [self._lanes[run.records.lane] for run in ended.runs]:
            if not lane.shared or not lane.is_blocked:
                continue
            is_delayed = False
            for run in lane.runs:
                if is_delayed and run in lane.shared and run.call is not None:
                    self._repeat(run.call.runs)
                is_delayed = is_delayed or run.is_unreachable

    def _fail(self, call: Call, error: CallFailed, now_s: float, clock_s: float) -> None:
        runs = call.runs
        is_environment = error.cause is Cause.ENVIRONMENT
        is_confirmed = self._confirms_failure(call, error)
        for run in runs:
            self._record_error(run, error, call, now_s)
        if error.retry_after_s is not None and not runs[0].is_waiting and not self._slow_down(call, error, now_s):
            return
        if self._is_probing:
            self._probe_backoff = Timer(now_s + self._outage_delay_s(self._probes))
            self._probes += 1
        if is_environment:
            has_new_records = any(run.failure_level < FailureLevel.UNREACHABLE for run in runs)
            self._outages.on_failure(self._started_calls, has_new_records)
        for run in runs:
            if is_environment:
                run.failure_level = max(run.failure_level, FailureLevel.UNREACHABLE)
            run.due_s = now_s
        if error.cause is Cause.DEPLOYMENT:
            for run in runs:
                self._set_state(run, RunState.GIVEN_UP)
        elif runs[0].is_judged:
            self._give_up(runs[0])
        elif len(runs) > 1:
            # Any of the lanes can have the bad record. Half of them form a new group, which bisects the call.
            self._repeat(runs[len(runs) // 2 :])
            for run in runs:
                run.due_s += self.delay_s(0) if is_environment and self._spec.retry_timeout else 0.0
        elif is_environment:
            self._fail_unreachable(runs[0], error, now_s, clock_s)
        else:
            self._fail_unknown(call, is_confirmed, now_s)

    def _confirms_failure(self, call: Call, error: CallFailed) -> bool:
        """Returns whether the records had the same error before, and the process has proved healthy in between."""
        run = call.runs[0]
        if call.local is None or not run.has_failed_before(call.local.healthy_at_s):
            return False
        if run.is_trigger:  # Its earlier failure was in another process.
            return not call.local.follows_failure
        # That success no longer counts if another record seems to have broken the process since, or many have failed.
        if self.health.streak.has_follow_up_error or self.health.streak.strikes >= MAX_UNPROVEN_LETTERS:
            return False
        is_repeated = run.error is not None and run.error.signature == error.signature
        return is_repeated and run.attempts >= self._required_attempts[error.signature]

    def _record_error(self, run: Run, error: CallFailed, call: Call, now_s: float) -> None:
        has_failed_alone = run.needs_own_process and run.attempts > 0 and run.failed_s is not None
        if run.cause is not error.cause:
            run.failure_level = FailureLevel.FAILED
            run.is_judged = False
            run.successes_before = self._outages.succeeded_records
            self._set_state(run, RunState.PENDING)
        elif has_failed_alone and not run.has_failed_before(self.health.healthy_at_s):
            return  # The record may have broken the process. Its letter must have the first error.
        if run.error is None or run.error.signature != error.signature:
            run.failed_s = None
        # An unknown error in a peer is no evidence here, because that process may be broken.
        if run.failed_s is None and (call.local is not None or error.cause is Cause.ENVIRONMENT):
            run.failed_s = now_s
        run.error = error
        run.is_trigger = False

    def _slow_down(self, call: Call, error: CallFailed, now_s: float) -> bool:
        """Pauses the calls for a rate limit, and returns whether the limit seems to concern only this call's records.

        A service can reject a batch forever because it has more tokens than the limit for a minute.
        """
        pause_s = self._rate_limiter.on_rejection(
            now_s, call.number, self._started_calls, self._running_calls, error.retry_after_s or 0.0
        )
        for run in call.runs:
            run.rejections += 1
        if call.runs[0].rejections % REJECTIONS_PER_CHECK:
            return False
        for run in call.runs:  # Other records get the first call after this pause.
            run.failure_level = FailureLevel.DELAYED
            run.due_s = now_s + pause_s + min(pause_s, MAX_RETRY_DELAY_S)
        return call.runs[0].has_failed_before(self.health.healthy_at_s)

    def _retry(self, run: Run, now_s: float) -> None:
        self._retry_at(run, now_s + self.delay_s(self._spec.max_retries - run.retries))
        run.retries -= 1

    def _search(self, run: Run, level: FailureLevel, parts: int = 2) -> None:
        """Divides a run to find the records that fail. The parts get no retries, so the search is quick."""
        run.retries = 0
        run.failure_level = level
        self._divide(run, [len(run.records) * part // parts for part in range(parts + 1)])

    def _park(self, run: Run, due_s: float) -> None:
        run.failure_level = FailureLevel.WAITING
        run.is_isolated = False
        self._retry_at(run, due_s)

    def _give_up(self, run: Run) -> None:
        # The dead letter also counts the attempts that the record had as a part of its batch.
        run.attempts = max(run.attempts, self._spec.max_retries + 1)
        run.is_judged = True
        self._set_state(run, RunState.GIVEN_UP)

    def _fail_unknown(self, call: Call, is_confirmed: bool, now_s: float) -> None:
        """Retries the only run of a call, halves it, makes it a suspect or gives it up."""
        (run,) = call.runs
        run.attempts += 1
        # While other records are failing too, a call with further records shows more than a retry.
        if run.retries > 0 and (is_confirmed or not self._suspects):
            self._retry(run, now_s)
        elif len(run.records) > 1:
            self._search(run, FailureLevel.DELAYED if self._is_probing else FailureLevel.FAILED)
        elif is_confirmed and self.health.streak.strikes and run.attempts <= self._spec.max_retries:
            # Several records have failed alone. Only their own retries can reveal a service that fails at random.
            self._retry_at(run, now_s)
        elif call.local is not None:  # After a failure in a peer, the record is called in this process.
            self.health.streak.strikes += not run.is_waiting
            if is_confirmed:
                self._give_up(run)
                return
            if run.has_failed_before(call.local.healthy_at_s):  # That success was not enough.
                run.failed_s = now_s
            if run.has_failed_before(self.health.healthy_at_s):  # A concurrent call has succeeded.
                self._park(run, now_s)
            else:
                self._park(run, now_s + max(PROOF_TIMEOUT_S / 2, self._outage_delay_s(run.attempts - 1)))
                self._suspects[run] = None

    def _fail_unreachable(self, run: Run, error: CallFailed, now_s: float, clock_s: float) -> None:
        """Retries a run after an error of the environment, divides it or gives it up."""
        run.attempts += 1
        count = len(run.records)
        timeout_s = self._spec.retry_timeout
        if error.retry_after_s is not None:  # `retry_timeout=0` is meant for dead addresses, and this one responds.
            timeout_s = max(timeout_s, MAX_FAILING_S)
        # While the worker probes, the next call should have other records. A rate limit has had its own retries.
        if run.retries > 0 and timeout_s and not self._is_probing and error.retry_after_s is None:
            self._retry(run, now_s)
        elif count > 1:
            # With `retry_timeout=0`, a batch often has many dead addresses. Halving would repeat most of its records
            # at each level.
            parts = 2 if timeout_s or self._is_probing else max(2, math.isqrt(count))
            self._search(run, FailureLevel.DELAYED, parts)
        elif run.is_waiting and clock_s - run.waiting_since_s >= timeout_s and self._have_others_succeeded(run):
            self._give_up(run)
        else:
            if not run.is_waiting:
                run.waiting_since_s = clock_s
                self._outages.on_isolated_failure()
            retry_after_s = min(error.retry_after_s or 0.0, MAX_RETRY_AFTER_S)
            self._park(run, now_s + max(retry_after_s, self._outage_delay_s(run.attempts - 1)))
            if not timeout_s:  # The next success makes it due.
                self._suspects[run] = None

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
        if not self._spec.retry_timeout and outages.failures == 1:  # The previous call has succeeded.
            return True
        waiting = sum(len(other.records) for other in self._active_runs() if other.is_delayed) + len(self._retries)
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
                self._set_state(run, RunState.GIVEN_UP)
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
        self._lanes[run.records.lane].replace(run, parts)
        return parts

    def delay_s(self, failures: int) -> float:
        """Returns the time before a retry that follows a number of earlier retries."""
        return retry_delay_s(self._spec.retry_delay, failures)

    def _outage_delay_s(self, failures: int) -> float:
        return retry_delay_s(max(self._spec.retry_delay, MIN_OUTAGE_DELAY_S), failures)

    # Verdicts

    def needs_verdict(self, now_s: float) -> bool:
        """Returns whether the worker must send `failure_report` before it starts another call."""
        if self.health.streak.strikes >= self._reported_strikes + STRIKES_PER_REPORT:
            return True
        if not self._suspects or not self._report_timer.has_fired(now_s):
            return False
        return self._is_backing_off or not self._has_other_records()

    def failure_report(self) -> FailureReport:
        """Returns the evidence for a verdict. No call may run from now until `apply_verdict`."""
        streak = self.health.streak
        error = self.suspected_error()
        suspects = self._current_suspects()
        return FailureReport(
            successes=self.health.successes,
            strikes=streak.strikes,
            suspects=[run.first_id for run in suspects if not run.records.is_resent],
            # A report for the strikes can come before the next read has returned.
            has_other_records=self._has_other_records()
            or streak.strikes >= self._reported_strikes + STRIKES_PER_REPORT,
            is_unreachable=error.cause is not Cause.RECORD,
            signatures=list(streak.signatures),
            survived=sorted(self.health.survived),
            has_follow_up_error=streak.has_follow_up_error,
            trigger_id=streak.trigger_id(),
            is_trigger_repeated=bool(self._repeated_trigger()),
            involved=streak.involved_ranges(),
        )

    def apply_verdict(self, verdict: Verdict, now_s: float) -> None:
        self._reported_strikes = self.health.streak.strikes
        self._report_timer = Timer(now_s + PROOF_TIMEOUT_S)
        self._is_backing_off = verdict is Verdict.BACK_OFF
        if verdict is Verdict.GIVE_UP:
            # An outage may have ended since their last calls, so each gets one more.
            for run in self._repeated_trigger() or self._current_suspects():
                run.is_judged = True
                del self._suspects[run]
                self._retry_at(run, now_s)

    def suspected_error(self) -> CallFailed:
        """Returns the error that a verdict is about."""
        error = self.health.error or next(iter(self._suspects)).error
        assert error is not None
        return error

    def _current_suspects(self) -> list[Run]:
        """Leaves out the suspects whose unknown errors have given way to an outage, and the reverse."""
        return [run for run in self._suspects if run.cause is self.suspected_error().cause]

    def _repeated_trigger(self) -> list[Run]:
        trigger_id = self.health.streak.trigger_id()
        return [run for run in self._current_suspects() if run.first_id == trigger_id and trigger_id in self._triggers]

    # Reporting

    def problem(self) -> str:
        """Returns why records are not processed although the function is called, or ""."""
        if self._is_backing_off and self._suspects:
            outcome = "fails" if self._spec.max_consecutive_failures else "gives up the records"
            return (
                f"All calls of a worker fail with {self.suspected_error().reason}. The stage retries, and {outcome} "
                f"if no call succeeds for {MAX_FAILING_S / 60:g} minutes."
            )
        is_outage = self._outages.is_outage and self._outages.failures > 1
        # With `retry_timeout=0`, a few failures in a row are the normal search for dead addresses.
        if not self._spec.retry_timeout:
            is_outage = is_outage and (self._is_probing or not self._has_other_records())
        parked = itertools.chain.from_iterable(lane.parked.sizes for lane in self._lanes.values())
        for run in itertools.chain(self._active_runs(), parked):
            error = run.error
            if error is None or error.cause is not Cause.ENVIRONMENT or run.state is RunState.GIVEN_UP:
                continue
            if error.retry_after_s is not None and self._rate_limiter.paused_s >= LONG_RATE_LIMIT_S:
                return (
                    f"A service has asked it to pause: {error.reason}. The stage waits and continues. If one "
                    "batch already exceeds a rate limit, deploy the stage with a smaller batch_size."
                )
            if is_outage:
                return f"The calls of its function fail with {error.reason}."
            if run.is_waiting and (self._spec.retry_timeout or error.retry_after_s is not None):
                return self._explain_unreachable(run)
        return ""

    def _explain_unreachable(self, run: Run) -> str:
        first = next(other for other in self._lanes[run.records.lane].runs if other.is_waiting)
        assert first.error is not None
        failure = f"The record at {first.records.place} fails with {first.error.reason}."
        if first.error.retry_after_s is not None:
            return f"{failure} The service accepts other records. The later results of its partition wait for it."
        return (
            f"{failure} Such records throttle the stage, because the later results of their partitions wait for up to "
            f"retry_timeout ({self._spec.retry_timeout:g} s). If their addresses are dead, deploy the stage with "
            "retry_timeout=0 and a dead_letter_topic."
        )


def retry_delay_s(first_delay_s: float, failures: int) -> float:
    """Returns the time before a retry of the user's code that follows a number of earlier retries."""
    return doubled(first_delay_s, failures, max(first_delay_s, MAX_RETRY_DELAY_S))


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
