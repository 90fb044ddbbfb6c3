"""Keeps a broken worker from using up the deliveries of a queue's items. This state machine does no I/O.

A worker that fails every task at once is always the first to be free, so it would receive each item until the item is
a dead letter. As in Envoy's outlier detection, the leader therefore compares each worker with the others.

A worker is *failing* if its last two tasks or batches have failed. It is an *outlier* if it is failing while a healthy
worker is waiting for items or is working. If all workers fail, none is an outlier, because the items may be at fault.

* An outlier receives first deliveries, one at a time, with a pause that doubles for each further item that it fails.
* Without new items, it may try one redelivery in each lock duration, so that it can recover after an outage. That is
  never the last delivery of an item.
* If the healthy workers seem to hang, an outlier receives any delivery after its pause. No item waits for ever.

Some broken workers never fail twice in a row. One with old code fails only the new kind of item, and one that restarts
after each failure is always new. From its third delivery on, and for its last one, an item therefore goes to a worker
that has not failed it, if there is one. Among those, its last delivery goes to one that has succeeded before.

The state is not stored. After a failover, a broken worker fails two more tasks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rayqueue._internal.backoff import doubled
from rayqueue.config.group import MAX_DELIVERY_COUNT, GroupConfig

FAILURES_OF_OUTLIER = 2
# A worker whose last success is more recent than that of another one may only have met a series of bad items.
MAX_FAILURES_OF_HEALTHY = 100
FIRST_PAUSE_MS = 100
# A pause is this short while a failure cannot make a dead letter, because the worker may only have met bad items.
MAX_HARMLESS_PAUSE_MS = 1_000
FIRST_DELIVERY_ELSEWHERE = 3
# A worker counts as waiting for this long after its last request. It may also serve other queues.
PRESENCE_MS = 10_000
# A worker is reported after this many failures that alternate with the successes of others.
REPORTED_FAILURES = 5
RETENTION_MS = 600_000
MAX_WORKERS = 4_096


class Allowance(NamedTuple):
    """What a member may acquire.

    Attributes:
        highest_delivery: The highest number of a delivery that it may receive, or 0 if it is paused.
        is_outlier: Whether it fails while other workers do not.
    """

    highest_delivery: int = MAX_DELIVERY_COUNT + 1
    is_outlier: bool = False


UNRESTRICTED = Allowance()


@dataclass(slots=True)
class Failures:
    """The failures of a worker since its last success.

    Attributes:
        first_ms: The monotonic time of the first one.
        last_ms: The monotonic time of the last one.
        count: The number of failed tasks or batches.
        items: The same number without the repeated failures of one item.
        amid_successes: The number of failures before which another worker had succeeded since the previous one.
        is_refuted: Whether another worker has finished an item that this one had failed.
    """

    first_ms: int
    last_ms: int
    count: int = 0
    items: int = 0
    amid_successes: int = 0
    is_refuted: bool = False
    last_offset: int = -1
    last_error: str = ""


@dataclass(slots=True)
class _Worker:
    """What the leader knows about one member.

    Attributes:
        seen_ms: The time of its last request or outcome.
        succeeded_ms: The time of its last success, or None.
        returning_ms: The time since which it has only given items back, or None.
    """

    seen_ms: int
    succeeded_ms: int | None = None
    returning_ms: int | None = None
    failures: Failures | None = None

    @property
    def is_failing(self) -> bool:
        return self.failures is not None and self.failures.count >= FAILURES_OF_OUTLIER

    def is_healthy_beside(self, others: Failures) -> bool:
        """Returns whether this worker counts as healthy in comparison with the failures of another one."""
        if self.failures is None or not self.is_failing:
            return True
        has_succeeded_since = self.succeeded_ms is not None and self.succeeded_ms > others.first_ms
        return has_succeeded_since and self.failures.count < MAX_FAILURES_OF_HEALTHY


class WorkerHealth:
    """The recent outcomes of the workers of one queue. All times are monotonic, in milliseconds.

    Args:
        working: The members that hold locks. The caller keeps it up to date.
    """

    def __init__(self, working: Container[str]) -> None:
        self._working = working
        self._workers: dict[str, _Worker] = {}
        self._succeeded_ms: int | None = None
        self._longest_task_ms = 0

    # Events

    def note_request(self, member_id: str, now_ms: int) -> None:
        """Notes that a member is ready for an item."""
        self._worker(member_id, now_ms)

    def note_success(self, member_id: str, started_ms: int, failed_by: Sequence[str], now_ms: int) -> None:
        """Notes that a member has finished an item. `failed_by` has the members of its failed deliveries."""
        worker = self._worker(member_id, now_ms)
        worker.failures = worker.returning_ms = None
        worker.succeeded_ms = self._succeeded_ms = now_ms
        self._longest_task_ms = max(self._longest_task_ms, now_ms - started_ms)
        for other in map(self._workers.get, failed_by):
            if other is not None and other.failures is not None:
                other.failures.is_refuted = True

    def note_return(self, member_id: str, now_ms: int) -> None:
        """Notes that a member has given an item back. One that never does anything else seems to hang."""
        worker = self._worker(member_id, now_ms)
        if worker.returning_ms is None:
            worker.returning_ms = now_ms

    def note_failure(self, member_id: str, offset: int, error: str, now_ms: int) -> None:
        """Notes that a task or a whole batch has failed. `offset` is that of its first item."""
        worker = self._worker(member_id, now_ms)
        failures = worker.failures = worker.failures or Failures(now_ms, now_ms)
        failures.count += 1
        failures.items += offset != failures.last_offset
        failures.amid_successes += self._succeeded_ms is not None and self._succeeded_ms > failures.last_ms
        failures.last_ms, failures.last_offset, failures.last_error = now_ms, offset, error

    def _worker(self, member_id: str, now_ms: int) -> _Worker:
        if (worker := self._workers.get(member_id)) is None:
            worker = self._workers[member_id] = _Worker(now_ms)
            oldest_id, oldest = next(iter(self._workers.items()))
            is_gone = now_ms - oldest.seen_ms > RETENTION_MS and oldest_id not in self._working
            if is_gone or len(self._workers) > MAX_WORKERS:
                del self._workers[oldest_id]
        worker.seen_ms = now_ms
        return worker

    # Decisions

    def allowance(self, member_id: str, has_new_items: bool, config: GroupConfig, now_ms: int) -> Allowance:
        """Returns what a member may acquire now."""
        worker = self._workers.get(member_id)
        if worker is None or (failures := worker.failures) is None or not worker.is_failing:
            return UNRESTRICTED

        def is_healthy(_: str, other: _Worker) -> bool:
            return other.is_healthy_beside(failures)

        if not self._has_worker(is_healthy, math.inf, now_ms):
            return UNRESTRICTED
        lock_ms = config.share_record_lock_duration_ms
        limit = config.last_delivery
        paused_ms = now_ms - failures.last_ms
        further_items = failures.items - FAILURES_OF_OUTLIER
        pause_ms = doubled(FIRST_PAUSE_MS, further_items, lock_ms) if further_items >= 0 else 0
        if paused_ms < (pause_ms if limit == 1 else min(pause_ms, MAX_HARMLESS_PAUSE_MS)):
            return Allowance(0, is_outlier=True)
        if has_new_items or paused_ms < pause_ms:
            return Allowance(1, is_outlier=True)
        if not self._has_worker(is_healthy, self._patience_ms(config), now_ms):
            return UNRESTRICTED
        return Allowance(max(1, limit - 1) if paused_ms >= lock_ms else 1, is_outlier=True)

    def has_better_worker(
        self, member_id: str, delivery: int, failed_by: Container[str], config: GroupConfig, now_ms: int
    ) -> bool:
        """Returns whether a member must leave a delivery to another worker. `delivery` is its number."""
        limit = config.last_delivery
        if delivery == 1 or delivery < min(FIRST_DELIVERY_ELSEWHERE, limit):
            return False

        def merit(worker_id: str, worker: _Worker | None) -> tuple[bool, bool]:
            has_succeeded = worker is not None and worker.succeeded_ms is not None
            return worker_id not in failed_by, has_succeeded or delivery < limit

        def is_better(other_id: str, other: _Worker) -> bool:
            return not other.is_failing and merit(other_id, other) > own

        own = merit(member_id, self._workers.get(member_id))
        return not all(own) and self._has_worker(is_better, self._patience_ms(config), now_ms)

    def _patience_ms(self, config: GroupConfig) -> int:
        """Returns the time after which a worker without an outcome seems to hang."""
        return max(config.share_record_lock_duration_ms, 2 * self._longest_task_ms)

    def _has_worker(self, matches: Callable[[str, _Worker], bool], patience_ms: float, now_ms: int) -> bool:
        """Returns whether a matching worker is waiting or working, and does not seem to hang."""
        for member_id, worker in reversed(self._workers.items()):
            silent_ms = now_ms - worker.seen_ms
            is_working = member_id in self._working and silent_ms <= patience_ms
            only_returns = worker.returning_ms is not None and now_ms - worker.returning_ms > patience_ms
            if (is_working or silent_ms <= PRESENCE_MS) and not only_returns and matches(member_id, worker):
                # Every waiting member asks this question after each change, so the next search starts here.
                self._workers[member_id] = self._workers.pop(member_id)
                return True
        return False

    def broken_workers(self) -> dict[str, Failures]:
        """Returns the workers that only fail, and for which the successes of others show that they are at fault."""
        return {
            member_id: failures
            for member_id, worker in self._workers.items()
            if (failures := worker.failures) is not None and failures.items >= FAILURES_OF_OUTLIER
            if failures.is_refuted or failures.amid_successes >= REPORTED_FAILURES
        }
