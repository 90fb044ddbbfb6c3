"""Finds the records on which a stage's function fails, and decides when they are retried or given up. It does no I/O.

A call that fails is divided, first by lane and then within a lane, until the records that fail are alone. A lane with
such records is *blocked*. Its later records are called without those of other lanes, so that it delays only itself.

A record with an unknown error is given up when it has failed, the process has then succeeded with other records, and it
has failed alone with the same error again. Until then it is a *suspect*, and later records pass it. If no call
succeeds, the worker asks the stage's `FailurePolicy` for a verdict.
"""

# Decision: A record with an unknown error is blamed only around a success.
# Reason: No list of exception classes covers CUDA, model servers and database sessions. A failure followed by a success
#   proves nothing, because every outage ends that way. Only the supervisor outlives a process and sees all workers.
# Cost: A bad last record loads the model again, unless a process has survived that error before. A record that breaks
#   its process costs about three loads. More than ten bad records at the end of the input look like an outage, and so
#   do several hundred in a row. A service that fails at random can still cause letters.

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Collection

from rayqueue.common.util.backoff import doubled
from rayqueue.pipelines.stages.calls import CallFailed, CallSucceeded, CallSuspected, Cause, Outcome
from rayqueue.pipelines.stages.failures import MAX_FAILING_S, MAX_UNPROVEN_LETTERS, FailureReport, LaneRanges, Verdict
from rayqueue.pipelines.stages.records import Records, record_id
from rayqueue.pipelines.stages.spec import MAX_RETRY_DELAY_S, StageSpec
from rayqueue.pipelines.stages.timer import Timer
from rayqueue.pipelines.stages.worker.health import LocalCall, ProcessHealth
from rayqueue.pipelines.stages.worker.outages import MAX_RETRY_AFTER_S, OutageDetector, RateLimiter
from rayqueue.pipelines.stages.worker.runs import Call, FailureLevel, ReorderBuffer, Run, RunState

# An error of the environment is retried for a long time, so it has this first delay even if `retry_delay` is lower.
MIN_OUTAGE_DELAY_S = 0.01
# A batch is divided after this many workers have died on it. A single record fails after twice as many.
DEATHS_TO_ISOLATE = 2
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


class FailureSearch:
    """Interprets the outcomes of a worker's calls. All times are monotonic and in seconds.

    Args:
        spec: The stage.
        buffer: The records of the worker. The search divides, delays and gives up its runs.

    Attributes:
        outages: Detects whether the environment works.
        rate_limiter: Pauses the calls when a service demands it.
        probes: The number of calls that have failed while the worker was probing.
        probe_backoff: The pause before the next probe.
        health: The outcomes of the calls in this process.
        is_on_trial: Whether the version has replaced a running one, and no call has succeeded in any of its workers.
    """

    def __init__(self, spec: StageSpec, buffer: ReorderBuffer) -> None:
        self._spec = spec
        self._buffer = buffer
        # Errors of the environment.
        self.outages = OutageDetector()
        self.rate_limiter = RateLimiter()
        self.probes = 0
        self.probe_backoff = Timer()
        # Unknown errors.
        self.health = ProcessHealth()
        self.is_on_trial = False
        self._required_attempts: Counter[str] = Counter()  # By the signature of an error.
        self._report_timer = Timer()
        self._reported_strikes = 0
        self._is_backing_off = False
        self._isolated: LaneRanges = {}
        self._triggers: set[int] = set()

    # Records that may have broken an earlier process

    def isolate(self, ranges: LaneRanges, triggers: Collection[int]) -> None:
        """Receives `isolated` and `triggers` of the `FailurePolicy`. They apply to records that are added later."""
        self._isolated = ranges
        self._triggers = set(triggers)

    def must_isolate(self, records: Records) -> bool:
        """Returns whether new records need `add_with_isolation`."""
        return records.lane in self._isolated and records.start <= self._isolated[records.lane][1]

    def add_with_isolation(self, records: Records, now_s: float) -> None:
        """Appends records of which some may have broken an earlier process."""
        first, last = self._isolated[records.lane]
        bounds = {0, *records.positions.searchsorted([first, last + 1]).tolist(), len(records)}
        for row, position in enumerate(records.positions.tolist()):
            if record_id(records.lane, position) in self._triggers:
                bounds |= {row, row + 1}
        for start, end in itertools.pairwise(sorted(bounds)):
            run = Run(records.slice(start, end), now_s, self._spec.max_retries)
            if run.first_id in self._triggers:
                # No call will succeed after this record, so the process must prove healthy before it.
                run.is_trigger = True
                run.failure_level = FailureLevel.DELAYED
                run.failed_s = now_s
                run.due_s = now_s + PROOF_TIMEOUT_S / 4
                run.retries = 0
            run.is_isolated = run.is_trigger or first <= run.records.start <= last
            self._buffer.append(run)

    # The timing of calls

    @property
    def is_probing(self) -> bool:
        """Whether the calls only test for a recovery, because of an outage or a verdict to back off."""
        return self.outages.is_probing or self._is_backing_off

    def has_priority(self, waiting: Run) -> bool:
        """Returns whether the retry of a record comes before the other records."""
        if waiting.cause is Cause.RECORD:
            # A service can return for a single call, so one success does not convict a long series of records.
            return waiting not in self._buffer.suspects and self.health.streak.calls < MAX_UNPROVEN_LETTERS
        # Records that keep failing get every second call at most, and after a recovery they get all of them.
        return not self.outages.failures

    def deadlines_s(self) -> list[float | None]:
        """Returns the times at which a pause ends, a retry is due, or the worker may need a verdict."""
        times = [self.probe_backoff.deadline_s, self.rate_limiter.pause.deadline_s]
        if (waiting := self._buffer.retries.first()) is not None:
            times += [waiting.due_s, self._report_timer.deadline_s]
        return times

    def delay_s(self, failures: int) -> float:
        """Returns the time before a retry that follows a number of earlier retries."""
        return retry_delay_s(self._spec.retry_delay, failures)

    def _outage_delay_s(self, failures: int) -> float:
        return retry_delay_s(max(self._spec.retry_delay, MIN_OUTAGE_DELAY_S), failures)

    # The outcomes of calls

    def end(self, call: Call, outcome: Outcome | None, now_s: float) -> None:
        """Handles the outcome of a call whose runs are all in the buffer. None means that its worker has died."""
        if not call.runs[0].is_waiting and not self._is_backing_off:
            # The input reads further resent letters only after these, so waiting for them is pointless.
            is_resent = all(run.records.is_resent for run in itertools.chain(call.runs, self._buffer.suspects))
            self._report_timer = Timer(now_s if is_resent else now_s + PROOF_TIMEOUT_S)
        clock_s = self.outages.clock_s(now_s)
        if isinstance(outcome, CallSucceeded):
            self._succeed(call, outcome, now_s)
        else:
            self._buffer.repeat(call.runs)
        if isinstance(outcome, CallFailed):
            self._fail(call, outcome, now_s, clock_s)
        elif isinstance(outcome, CallSuspected):
            self._isolate_after_deaths(call.runs, outcome.deaths)

    def end_local(self, call: LocalCall, outcome: Outcome | None, now_s: float) -> None:
        """Handles what a call shows about this process. It also serves the calls that the worker runs for peers."""
        was_outage = self.health.streak.strikes >= STRIKES_PER_REPORT
        self.health.end(call, outcome, now_s)
        if not isinstance(outcome, CallSucceeded):
            return
        if not self.health.streak.calls:
            self._reported_strikes = 0
            self._is_backing_off = False
        for run in list(self._buffer.suspects):
            if run.has_failed_before(self.health.healthy_at_s):
                # A service that is recovering can still fail some calls.
                if was_outage:
                    run.retries = self._spec.max_retries
                self._buffer.retry_suspect(run, now_s)

    def on_lanes_dropped(self) -> None:
        """Ends a back-off without suspects. The worker asks for no further verdict then, so it would last forever."""
        self._is_backing_off = self._is_backing_off and bool(self._buffer.suspects)

    def _succeed(self, call: Call, outcome: CallSucceeded, now_s: float) -> None:
        self._buffer.store_results(call, outcome)
        for run in call.runs:
            # The same call has failed before, so a service fails at random, and can do so around a success too.
            if run.error is not None and run.error.cause is Cause.RECORD and run.attempts and call.local is not None:
                attempts = min(TRANSIENT_ERROR_MARGIN * run.attempts, MAX_REQUIRED_ATTEMPTS)
                self._required_attempts |= Counter({run.error.signature: attempts})
        # The batch had only tombstones, so its success does not show that an outage has ended.
        if not outcome.was_called:
            return
        if self.outages.is_probing:  # The outage is probably over, so the records continue in their order.
            for run in self._buffer.all_runs():
                if run.is_delayed:
                    self._buffer.retry_at(run, now_s)
        self.outages.on_success(call.number, sum(len(run.records) for run in call.runs))
        self.rate_limiter.on_success(call.number)
        self.probes = 0

    def _fail(self, call: Call, error: CallFailed, now_s: float, clock_s: float) -> None:
        runs = call.runs
        is_environment = error.cause is Cause.ENVIRONMENT
        is_confirmed = self._confirms_failure(call, error)
        for run in runs:
            self._record_error(run, error, call, now_s)
        if error.retry_after_s is not None and not runs[0].is_waiting and not self._slow_down(call, error, now_s):
            return
        # A broken version has no success that would end the outage, and the slow probes would delay its verdict.
        if self.is_on_trial and not is_environment and self.outages.is_probing:
            self.outages.end_probing()
            self.probes = 0
        if self.is_probing:
            self.probe_backoff = Timer(now_s + self._outage_delay_s(self.probes))
            self.probes += 1
        if is_environment:
            has_new_records = any(run.failure_level < FailureLevel.UNREACHABLE for run in runs)
            self.outages.on_failure(self._buffer.started_calls, has_new_records)
        for run in runs:
            if is_environment:
                run.failure_level = max(run.failure_level, FailureLevel.UNREACHABLE)
            run.due_s = now_s
        if error.cause is Cause.DEPLOYMENT:
            for run in runs:
                self._buffer.set_state(run, RunState.GIVEN_UP)
        elif runs[0].is_judged:
            self._give_up(runs[0])
        elif len(runs) > 1:
            # Any of the lanes can have the bad record. Half of them form a new group, which bisects the call.
            self._buffer.repeat(runs[len(runs) // 2 :])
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
            run.successes_before = self.outages.succeeded_records
            self._buffer.set_state(run, RunState.PENDING)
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
        pause_s = self.rate_limiter.on_rejection(
            now_s, call.number, self._buffer.started_calls, self._buffer.running_calls, error.retry_after_s or 0.0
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
        self._buffer.retry_at(run, now_s + self.delay_s(self._spec.max_retries - run.retries))
        run.retries -= 1

    def _search(self, run: Run, level: FailureLevel, parts: int = 2) -> None:
        """Divides a run to find the records that fail. The parts get no retries, so the search is quick."""
        run.retries = 0
        run.failure_level = level
        self._buffer.divide(run, [len(run.records) * part // parts for part in range(parts + 1)])

    def _park(self, run: Run, due_s: float) -> None:
        run.failure_level = FailureLevel.WAITING
        run.is_isolated = False
        self._buffer.retry_at(run, due_s)

    def _give_up(self, run: Run) -> None:
        # The dead letter also counts the attempts that the record had as a part of its batch.
        run.attempts = max(run.attempts, self._spec.max_retries + 1)
        run.is_judged = True
        self._buffer.set_state(run, RunState.GIVEN_UP)

    def _fail_unknown(self, call: Call, is_confirmed: bool, now_s: float) -> None:
        """Retries the only run of a call, halves it, makes it a suspect or gives it up."""
        (run,) = call.runs
        run.attempts += 1
        # While other records are failing too, a call with further records shows more than a retry.
        if run.retries > 0 and (is_confirmed or not self._buffer.suspects):
            self._retry(run, now_s)
        elif len(run.records) > 1:
            self._search(run, FailureLevel.DELAYED if self.is_probing else FailureLevel.FAILED)
        elif is_confirmed and self.health.streak.strikes and run.attempts <= self._spec.max_retries:
            # Several records have failed alone. Only their own retries can reveal a service that fails at random.
            self._buffer.retry_at(run, now_s)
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
                self._buffer.add_suspect(run)

    def _fail_unreachable(self, run: Run, error: CallFailed, now_s: float, clock_s: float) -> None:
        """Retries a run after an error of the environment, divides it or gives it up."""
        run.attempts += 1
        count = len(run.records)
        timeout_s = self._spec.retry_timeout
        if error.retry_after_s is not None:  # `retry_timeout=0` is meant for dead addresses, and this one responds.
            timeout_s = max(timeout_s, MAX_FAILING_S)
        # While the worker probes, the next call should have other records. A rate limit has had its own retries.
        if run.retries > 0 and timeout_s and not self.is_probing and error.retry_after_s is None:
            self._retry(run, now_s)
        elif count > 1:
            # With `retry_timeout=0`, a batch often has many dead addresses. Halving would repeat most of its records
            # at each level.
            parts = 2 if timeout_s or self.is_probing else max(2, math.isqrt(count))
            self._search(run, FailureLevel.DELAYED, parts)
        elif run.is_waiting and clock_s - run.waiting_since_s >= timeout_s and self._have_others_succeeded(run):
            self._give_up(run)
        else:
            if not run.is_waiting:
                run.waiting_since_s = clock_s
                self.outages.on_isolated_failure()
            retry_after_s = min(error.retry_after_s or 0.0, MAX_RETRY_AFTER_S)
            self._park(run, now_s + max(retry_after_s, self._outage_delay_s(run.attempts - 1)))
            if not timeout_s:  # The next success makes it due.
                self._buffer.add_suspect(run)

    def _have_others_succeeded(self, run: Run) -> bool:
        """Returns whether the environment has worked while a record failed.

        Without a recent success, the service may have returned only briefly between two outages. The records that have
        succeeded must then be at least as many as those that wait.
        """
        outages = self.outages
        if outages.is_outage:
            return False
        if outages.time_without_success_s < self._spec.retry_timeout / 2:
            return True
        if not self._spec.retry_timeout and outages.failures == 1:  # The previous call has succeeded.
            return True
        delayed = sum(len(other.records) for other in self._buffer.active_runs() if other.is_delayed)
        return outages.succeeded_records - run.successes_before >= delayed + len(self._buffer.retries)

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
                self._buffer.set_state(run, RunState.GIVEN_UP)
            elif deaths >= DEATHS_TO_ISOLATE:
                for part in self._buffer.divide(run, range(len(run.records) + 1)):
                    self._buffer.repeat([part])

    # Verdicts

    def needs_verdict(self, now_s: float) -> bool:
        """Returns whether the worker must send `failure_report` before it starts another call."""
        if self.health.streak.strikes >= self._reported_strikes + STRIKES_PER_REPORT:
            return True
        if not self._buffer.suspects or not self._report_timer.has_fired(now_s):
            return False
        return self._is_backing_off or not self._buffer.has_other_records()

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
            has_other_records=self._buffer.has_other_records()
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
                self._buffer.retry_suspect(run, now_s)

    def suspected_error(self) -> CallFailed:
        """Returns the error that a verdict is about."""
        error = self.health.error or next(iter(self._buffer.suspects)).error
        assert error is not None
        return error

    def _current_suspects(self) -> list[Run]:
        """Leaves out the suspects whose unknown errors have given way to an outage, and the reverse."""
        return [run for run in self._buffer.suspects if run.cause is self.suspected_error().cause]

    def _repeated_trigger(self) -> list[Run]:
        trigger_id = self.health.streak.trigger_id()
        return [run for run in self._current_suspects() if run.first_id == trigger_id and trigger_id in self._triggers]

    # Reporting

    def problem(self) -> str:
        """Returns why records are not processed although the function is called, or ""."""
        if self._is_backing_off and self._buffer.suspects:
            outcome = "fails" if self._spec.max_consecutive_failures else "gives up the records"
            return (
                f"All calls of a worker fail with {self.suspected_error().reason}. The stage retries, and {outcome} "
                f"if no call succeeds for {MAX_FAILING_S / 60:g} minutes."
            )
        is_outage = self.outages.is_outage and self.outages.failures > 1
        # With `retry_timeout=0`, a few failures in a row are the normal search for dead addresses.
        if not self._spec.retry_timeout:
            is_outage = is_outage and (self.is_probing or not self._buffer.has_other_records())
        parked = itertools.chain.from_iterable(lane.parked.sizes for lane in self._buffer.lanes.values())
        for run in itertools.chain(self._buffer.active_runs(), parked):
            error = run.error
            if error is None or error.cause is not Cause.ENVIRONMENT or run.state is RunState.GIVEN_UP:
                continue
            if error.retry_after_s is not None and self.rate_limiter.paused_s >= LONG_RATE_LIMIT_S:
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
        first = next(other for other in self._buffer.lanes[run.records.lane].runs if other.is_waiting)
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
