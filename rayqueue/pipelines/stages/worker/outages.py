"""Distinguishes the outage of a service from records that cannot reach it. It does no I/O.

An error such as `ConnectionError` can mean that a service is down, or that one record contains a bad address. Only
other records can show which is true. A record is therefore blamed by a clock that stands still during an outage.

During a clear outage, the worker acts like a half-open circuit breaker. It makes single calls, which are its *probes*.

A rate limit is no outage, because the service works. `RateLimiter` slows the calls down instead.
"""

# Decision: A record that raises one of `retry_exceptions` is given up after `retry_timeout`. That time does not run
#   while records have begun to fail and no later call has succeeded, or while more than 100 records have failed without
#   a success between them. The worker never repeats a record that has succeeded as a test.
# Reason: A count of attempts cannot distinguish a bad address from a shard that restarts. A function that caches its
#   results would pass a repeated test during an outage.
# Cost: The function can see later records before earlier ones, except those of one key in a sink. A bad record at the
#   end of the source keeps the stage in the state `retrying` until another record arrives. If a service returns briefly
#   between two long outages and no further records arrive, as many good records can become dead letters as have
#   succeeded, up to 100.

from __future__ import annotations

import math

from rayqueue.common.util.backoff import doubled
from rayqueue.pipelines.stages.failures import PLAUSIBLE_BAD_RECORDS
from rayqueue.pipelines.stages.spec import MAX_RETRY_DELAY_S
from rayqueue.pipelines.stages.timer import Timer

# The worker slows down during an outage after this many records have failed alone.
RECORDS_BEFORE_PROBING = 10
# The first pause after a rate limit. A longer `Retry-After` takes precedence, up to the second value.
MIN_RATE_LIMIT_DELAY_S = 0.25
MAX_RETRY_AFTER_S = 300.0


class OutageDetector:
    """Follows the errors of the environment in one worker. Calls are numbered in the order of their start, from 1.

    Attributes:
        failures: The number of calls that have failed since the last success.
        succeeded_records: The number of records in all calls that have succeeded.
    """

    def __init__(self) -> None:
        self.failures = 0
        self.succeeded_records = 0
        self._isolated_failures = 0  # The records that have failed alone for the first time since the last success.
        self._latest_success = 0  # The highest number of a call that has succeeded.
        self._latest_new_failure = -1  # The number of calls that had started when records last began to fail.
        self._clock_s = 0.0
        self._updated_s = 0.0
        self._success_s = 0.0  # The clock at the last success.

    @property
    def is_outage(self) -> bool:
        """Whether records have begun to fail and no later call has succeeded, or too many fail."""
        return self._latest_success <= self._latest_new_failure or self._isolated_failures > PLAUSIBLE_BAD_RECORDS

    @property
    def is_probing(self) -> bool:
        """Whether the outage is so certain that the worker should try only one call from time to time."""
        return self.is_outage and self._isolated_failures > RECORDS_BEFORE_PROBING

    @property
    def time_without_success_s(self) -> float:
        """How far the clock has advanced since the last success. An outage in that time can have gone unnoticed."""
        return self._clock_s - self._success_s

    def clock_s(self, now_s: float) -> float:
        """Returns the time in which the environment has been working. Call it before each outcome is recorded."""
        if not self.is_outage:
            self._clock_s += now_s - self._updated_s
        self._updated_s = now_s
        return self._clock_s

    def on_success(self, number: int, records: int) -> None:
        self.succeeded_records += records
        self._latest_success = max(self._latest_success, number)
        self._success_s = self._clock_s
        self._isolated_failures = 0
        self.failures = 0

    def on_failure(self, started_calls: int, has_new_records: bool) -> None:
        """Records a failed call. `has_new_records` means that one of its records had no such error before."""
        self.failures += 1
        if has_new_records:
            self._latest_new_failure = started_calls

    def end_probing(self) -> None:
        """Restores the full speed without a success. Further errors of the environment begin the probing again."""
        self._isolated_failures = 0

    def on_isolated_failure(self) -> None:
        """Records that a record has failed alone for the first time."""
        self._isolated_failures += 1


class RateLimiter:
    """Pauses all calls of a worker when a service asks for that, and then raises their number as TCP does (RFC 5681).

    Attributes:
        pause: No call starts while it runs.
        paused_s: The length of all pauses since the last success, including the current one.
    """

    def __init__(self) -> None:
        self.pause = Timer()
        self.paused_s = 0.0
        self._pauses = 0  # Since the last success.
        self._window = math.inf  # The number of calls that may run at once.
        self._threshold = 0.0  # The window grows quickly up to this size, and slowly beyond it.
        self._calls_before_pause = 0  # The number of calls that had started when the last pause began.

    def allows_call(self, now_s: float, running: int) -> bool:
        return running + 1 <= self._window and not self.pause.is_running(now_s)

    def on_rejection(self, now_s: float, number: int, started_calls: int, running: int, retry_after_s: float) -> float:
        """Records that the service has rejected a call, and returns the remaining length of the pause."""
        delay_s = min(retry_after_s, MAX_RETRY_AFTER_S)
        # Concurrent calls are rejected together, and count as one event.
        if number > self._calls_before_pause:
            delay_s = max(delay_s, doubled(MIN_RATE_LIMIT_DELAY_S, self._pauses, MAX_RETRY_DELAY_S))
            if not self._pauses:
                self._threshold = (running + 1) / 2
            self._window = 1
            self._pauses += 1
            self.paused_s += delay_s
            self._calls_before_pause = started_calls
        end_s = max(now_s + delay_s, self.pause.deadline_s or now_s)
        self.pause = Timer(end_s)
        return end_s - now_s

    def on_success(self, number: int) -> None:
        if number > self._calls_before_pause:
            self._window += 1 if self._window < self._threshold else 1 / self._window
            self._pauses = 0
            self.paused_s = 0.0
