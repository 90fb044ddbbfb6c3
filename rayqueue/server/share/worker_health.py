"""Keeps a broken worker from using up the deliveries of a queue's items. This state machine does no I/O.

A worker that fails or dies at once is always the first to be free, so it would receive each item until the item is a
dead letter. The leader therefore compares the workers that are *present*: those that hold a lock or wait for an item.

* **An item's last delivery goes to a worker of the highest `Rank`,** however long that worker's task takes.
* The earlier deliveries go to any worker, with two exceptions that leave the healthy workers more than one attempt. A
  worker whose last two items have failed is slowed down, and leaves the retries to them. A worker's restarts count as
  one worker for this. And a worker with old code, which fails only some items, stops retrying an item when the others
  need its remaining deliveries.

No item waits for a worker that has given it back or has left. Only a worker that was already failing stays restricted
while a healthy one restarts. The state is not stored, so all workers are new after a failover.
"""

# Decision: A last delivery waits for a better worker without a time limit. The status reports the wait.
# Reason: The leader cannot distinguish a long task from one that hangs. Any limit would make dead letters of good items
#   during a longer task.
# Cost: In a queue without a time limit, a task that hangs can delay the last delivery of other items until it is ended.

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from rayqueue.common.config.group import GroupConfig
from rayqueue.common.util.backoff import doubled

FIRST_PAUSE_MS = 100
MAX_PAUSE_MS = 1_000  # It is short, because the worker may only have met bad items.
PRESENCE_MS = 10_000  # A worker counts as waiting for this long after its last request. It may serve other queues.
RECONNECT_MS = 500  # A worker has left if it does not replace its closed connection in this time.
REPORTED_FAILURES = 5
MAX_REMEMBERED_FAILURES = 8
RESTARTS = ""  # It takes the place of a member id for a worker that keeps restarting.


class Attempts(NamedTuple):
    """The members that have tried an item.

    Attributes:
        failed_by: Those of its latest failed deliveries.
        failed_alone_by: The same without the deliveries in a batch, in which another item may have been at fault.
        returned_by: Those that have given it back since its first failure.
    """

    failed_by: tuple[str, ...] = ()
    failed_alone_by: tuple[str, ...] = ()
    returned_by: tuple[str, ...] = ()

    def after_failure(self, member_id: str, was_alone: bool) -> Attempts:
        failed_by = (*self.failed_by, member_id)[-MAX_REMEMBERED_FAILURES:]
        failed_alone_by = (*self.failed_alone_by, member_id) if was_alone else self.failed_alone_by
        return Attempts(failed_by, failed_alone_by[-MAX_REMEMBERED_FAILURES:], self.returned_by)


NO_ATTEMPTS = Attempts()


class Rank(NamedTuple):
    """How likely a worker is to finish an item. An earlier field outweighs all later ones.

    Attributes:
        is_unsuspected: False if it or its restarts are failing while the last successful worker is healthy.
        is_untried: Whether it has not failed this item alone.
        has_just_succeeded: Whether its last task has succeeded, and it has not failed a batch with this item.
        may_succeed_soon: Whether it is running a task and is not failing. The others wait for that task's outcome.
        has_ever_succeeded: False for a worker that dies on every task, because each of its restarts is a new member.
        seniority: The negative time at which it has joined, if it has no failures. A restart is always the youngest.
    """

    is_unsuspected: bool
    is_untried: bool = False
    has_just_succeeded: bool = False
    may_succeed_soon: bool = False
    has_ever_succeeded: bool = False
    seniority: float = -math.inf


@dataclass(slots=True)
class Failures:
    """The failures of a worker since its last success.

    Attributes:
        count: The number of failed tasks or batches.
        items: The same number without the repeated failures of one item.
        amid_successes: The number of failures before which another worker had succeeded since the previous one.
        is_refuted: Whether another worker has finished an item that this one had failed.
        last_host: For a worker that keeps restarting, the host on which it has last ended.
    """

    first_ms: int
    last_ms: int
    count: int = 0
    items: int = 0
    amid_successes: int = 0
    is_refuted: bool = False
    last_offset: int | None = None
    last_error: str = ""
    last_host: str = ""


@dataclass(slots=True)
class _Worker:
    """What the leader knows about one member.

    Attributes:
        seen_ms: The time of its last request.
        leaves_ms: If it has no connection, the time at which it has left. Otherwise None.
        only_returns: Whether it has given an item back, and has never succeeded.
    """

    member_id: str
    joined_ms: int
    seen_ms: float = -math.inf
    leaves_ms: int | None = None
    succeeded_ms: float = -math.inf
    failures: Failures | None = None
    only_returns: bool = False

    @property
    def is_failing(self) -> bool:
        return self.failures is not None and self.failures.items > 1

    @property
    def failing_since_ms(self) -> float:
        """The time of its first failure if it is failing, and otherwise infinity."""
        return self.failures.first_ms if self.failures is not None and self.is_failing else math.inf

    @property
    def has_succeeded(self) -> bool:
        return self.succeeded_ms > -math.inf


class WorkerHealth:
    """The recent outcomes of the workers of one queue. All times are monotonic, in milliseconds.

    Args:
        working: The members that hold locks. The caller keeps it up to date.
    """

    def __init__(self, working: Container[str]) -> None:
        self._working = working
        self._workers: dict[str, _Worker] = {}
        self._departures: deque[tuple[int, str]] = deque()  # The time and the member, with the oldest first.
        self._last_successful = _Worker("", 0)
        # It has a failure for each member that has left after nothing but failures, or during its first task.
        self._restarts = _Worker(RESTARTS, 0)

    # Events

    def note_request(self, member_id: str, now_ms: int, takes_single_items: bool = True) -> None:
        """Notes that a member is connected. It must precede the member's other events.

        A member that asks for several items or none may never take a single one, so its request reserves nothing.
        """
        while self._departures and now_ms - self._departures[0][0] > PRESENCE_MS:
            leaves_ms, other = self._departures.popleft()
            if other in self._workers and self._workers[other].leaves_ms == leaves_ms:
                del self._workers[other]
        if (worker := self._workers.get(member_id)) is None:
            worker = self._workers[member_id] = _Worker(member_id, now_ms)
        worker.leaves_ms = None
        if takes_single_items:
            worker.seen_ms = now_ms

    def note_disconnection(self, member_id: str, host: str, now_ms: int) -> None:
        if (worker := self._workers.get(member_id)) is not None:
            self._expect_back(worker, now_ms + RECONNECT_MS)
            if not worker.has_succeeded and (worker.failures or member_id in self._working):
                self._add_failure(self._restarts, None, "", now_ms).last_host = host

    def note_inherited_lock(self, member_id: str, now_ms: int) -> None:
        """Notes a member that holds a lock of the previous leader, and that may have died since."""
        self.note_request(member_id, now_ms)
        self._expect_back(self._workers[member_id], now_ms + PRESENCE_MS)

    def _expect_back(self, worker: _Worker, leaves_ms: int) -> None:
        worker.leaves_ms = leaves_ms
        self._departures.append((leaves_ms, worker.member_id))

    def note_success(self, member_id: str, attempts: Attempts, now_ms: int) -> None:
        """Notes that a member has finished an item."""
        worker = self._last_successful = self._workers[member_id]
        if not worker.has_succeeded:
            self._restarts.failures = None
        worker.succeeded_ms, worker.failures, worker.only_returns = now_ms, None, False
        for other in map(self._workers.get, attempts.failed_by):
            if other is not None and other.failures is not None:
                other.failures.is_refuted = True

    def note_return(self, member_id: str, delivery: int, attempts: Attempts) -> Attempts:
        """Notes that a member has given an item back, and returns the item's new attempts."""
        worker = self._workers[member_id]
        worker.only_returns = not worker.has_succeeded
        if delivery == 1:  # A first delivery waits for no worker.
            return attempts
        others = (other for other in attempts.returned_by if other != member_id and other in self._workers)
        return attempts._replace(returned_by=(*others, member_id))

    def note_failure(self, member_id: str, offset: int, error: str, now_ms: int) -> None:
        """Notes that a task or a whole batch has failed. `offset` is that of its first item."""
        if (worker := self._workers.get(member_id)) is not None:  # A lock can outlast the memory of its member.
            self._add_failure(worker, offset, error, now_ms)

    def _add_failure(self, worker: _Worker, offset: int | None, error: str, now_ms: int) -> Failures:
        failures = worker.failures = worker.failures or Failures(now_ms, now_ms)
        failures.count += 1
        failures.items += offset is None or offset != failures.last_offset
        failures.amid_successes += self._last_successful.succeeded_ms > failures.last_ms
        failures.last_ms, failures.last_offset, failures.last_error = now_ms, offset, error
        return failures

    # Decisions. The member must have sent a request.

    def is_failing(self, member_id: str) -> bool:
        """Returns whether the last two items of a member have failed."""
        return member_id in self._workers and self._workers[member_id].is_failing

    def _with_restarts(self, worker: _Worker) -> _Worker:
        """Returns the record of the restarts for a member that may be the next one, and otherwise the member's own."""
        failures = self._restarts.failures
        is_restart = failures is not None and not worker.has_succeeded and worker.joined_ms >= failures.first_ms
        return self._restarts if is_restart and not worker.is_failing else worker

    def pause(self, member_id: str, config: GroupConfig, now_ms: int) -> tuple[list[str], int]:
        """Returns a healthy worker that makes a failing member pause, if there is one, and the end of that pause."""
        worker = self._with_restarts(self._workers[member_id])
        if (failures := worker.failures) is None or not worker.is_failing:
            return [], now_ms
        healthy = self._find(
            worker, lambda other: self._is_healthy(other, worker) and not other.only_returns, 1, now_ms
        )
        # With a single delivery, each further failure makes a dead letter.
        longest_ms = config.share_record_lock_duration_ms if config.last_delivery == 1 else MAX_PAUSE_MS
        return healthy, failures.last_ms + doubled(FIRST_PAUSE_MS, failures.items - 2, longest_ms)

    def better_workers(
        self, member_id: str, delivery: int, attempts: Attempts, config: GroupConfig, now_ms: int
    ) -> list[str]:
        """Returns some workers to which a member must leave a delivery, or none. `delivery` is its number."""
        remaining = config.last_delivery - delivery
        if delivery == 1:
            return []
        if remaining <= 0:
            return self._outranking(self._workers[member_id], attempts, now_ms)
        worker = self._with_restarts(self._workers[member_id])

        def may_finish(other: _Worker) -> bool:
            has_tried = other.member_id in attempts.failed_by or other.member_id in attempts.returned_by
            return not has_tried and self._is_healthy(other, worker)

        # One retry in each lock duration lets a repaired worker recover although the queue has no new items.
        failed_ms = worker.failures.last_ms if worker.failures and worker.is_failing else -math.inf
        if now_ms - failed_ms < config.share_record_lock_duration_ms:
            return self._find(worker, may_finish, 1, now_ms)
        if delivery > 2 and member_id in attempts.failed_by:
            return self._find(worker, may_finish, remaining + 1, now_ms)
        return []

    def _is_healthy(self, worker: _Worker, compared_with: _Worker) -> bool:
        """Returns whether a worker is not failing, or has succeeded since the failures of another one began."""
        return not self._with_restarts(worker).is_failing or worker.succeeded_ms > compared_with.failing_since_ms

    def _outranking(self, worker: _Worker, attempts: Attempts, now_ms: int) -> list[str]:
        if not self.is_present(self._last_successful.member_id, now_ms):
            self._last_successful = self._find_last_successful((), now_ms) or worker
        successful = self._last_successful
        if successful.member_id in attempts.returned_by:  # Its success is no reason to pass over another worker.
            successful = self._find_last_successful(attempts.returned_by, now_ms) or worker

        def rank(other: _Worker) -> Rank:
            may_succeed_soon = other is not worker and other.member_id in self._working and not other.is_failing
            record = self._with_restarts(other)
            is_outlier = record.is_failing and successful.has_succeeded and self._is_healthy(successful, record)
            is_unsuspected = may_succeed_soon or not is_outlier
            if other.member_id in attempts.failed_alone_by:
                return Rank(is_unsuspected)
            if other.has_succeeded and other.failures is None and other.member_id not in attempts.failed_by:
                return Rank(is_unsuspected, is_untried=True, has_just_succeeded=True)
            seniority = -math.inf if other.failures else -other.joined_ms
            return Rank(is_unsuspected, True, False, may_succeed_soon, other.has_succeeded, seniority)

        def outranks(other: _Worker) -> bool:
            return other.member_id not in attempts.returned_by and rank(other) > own

        own = rank(worker)
        return self._find(self._with_restarts(worker), outranks, 1, now_ms)

    def _find_last_successful(self, excluded: Container[str], now_ms: int) -> _Worker | None:
        present = (worker for worker in self._workers.values() if self.is_present(worker.member_id, now_ms))
        candidates = (worker for worker in present if worker.member_id not in excluded)
        return max(candidates, key=attrgetter("succeeded_ms"), default=None)

    def _find(self, requester: _Worker, matches: Callable[[_Worker], bool], count: int, now_ms: int) -> list[str]:
        """Returns `count` matching workers that can restrict the requester, or none if there are fewer."""

        def restricts(other: _Worker) -> bool:
            if self.is_present(other.member_id, now_ms):
                return True
            # A failing worker would otherwise make dead letters of the backlog while the healthy one restarts.
            if other.leaves_ms is None or other.leaves_ms <= requester.failing_since_ms:
                return False
            return now_ms - other.leaves_ms <= PRESENCE_MS and self._is_healthy(other, requester)

        candidates = filter(restricts, reversed(self._workers.values()))
        found = [worker.member_id for worker in islice(filter(matches, candidates), count)]
        for member_id in found:  # Every waiting member asks after each change, so the next search starts with these.
            self._workers[member_id] = self._workers.pop(member_id)
        return found if len(found) == count else []

    def is_present(self, member_id: str, now_ms: int) -> bool:
        """Returns whether a member holds a lock or waits for an item."""
        if (worker := self._workers.get(member_id)) is None:
            return False
        if worker.leaves_ms is not None:
            return now_ms < worker.leaves_ms
        return member_id in self._working or now_ms - worker.seen_ms <= PRESENCE_MS

    def broken_workers(self) -> dict[str, Failures]:
        """Returns the workers that only fail, and for which the successes of others show that they are at fault."""
        return {
            worker.member_id: failures
            for worker in (self._restarts, *self._workers.values())
            if (failures := worker.failures) is not None and worker.is_failing
            if failures.is_refuted or failures.amid_successes >= REPORTED_FAILURES
        }
