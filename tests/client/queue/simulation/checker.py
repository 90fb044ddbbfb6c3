"""Checks the invariants of a share group or a queue from what its workers have sent and received.

A worker is *impaired* while it is dead, paused, or behind a faulty link. The leader cannot know whether such a worker
has received a record, so only then may a delivery fail without the application's doing. A fault of the cluster is no
excuse, with one exception: a leader that has been replaced without its knowledge keeps expiring locks until its
successor has loaded the state, while the workers already send their renewals to that successor.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from rayqueue.common.protocol.share import AcknowledgeType
from tests.simulation.framework import Scheduler

ACCEPT, RELEASE, REJECT, RENEW, RETURN = AcknowledgeType

# A connection can still break this long after its link has healed, because its retransmissions have timed out.
LATE_EFFECT_US = 1_500_000
# A lock that is being renewed lasts at least this long, because that is a third of the shortest lock.
SLOW_SUCCESSION_US = 100_000


class Task(NamedTuple):
    """A record."""

    partition: int
    offset: int


@dataclass(eq=False)
class Lock:
    """A delivery that the application has received.

    Attributes:
        leader_epoch: The epoch of the leader that has delivered the record.
        read_us: The time at which that leader has read it.
        deadline_us: The time until which that leader must keep the lock.
        is_connected: Returns whether the worker has been connected to the leaders ever since.
        provisional: Whether the application acts on the record only after its acceptance has been confirmed.
    """

    worker: str
    task: Task
    delivery_count: int
    leader_epoch: int
    read_us: int
    deadline_us: int
    is_connected: Callable[[], bool] = field(repr=False)
    provisional: bool


@dataclass
class Impairment:
    """The time in which a worker was impaired."""

    start_us: int
    end_us: float = math.inf


@dataclass
class History:
    """What has happened to one record.

    Attributes:
        acquisitions: The worker and the time of each lock that a leader has granted, whether or not it was sent.
        received: The deliveries that the application has received and has not given back.
        held: Those that it has not acknowledged yet.
        possible_accepts: The acceptances that were sent and have not definitely failed.
    """

    acquisitions: list[tuple[str, int]] = field(default_factory=list)
    received: list[Lock] = field(default_factory=list)
    held: list[Lock] = field(default_factory=list)
    possible_accepts: int = 0
    is_rejected: bool = False
    finished_by: list[Lock] = field(default_factory=list)
    finished_us: int | None = None
    dead_letter_us: int | None = None


class Checker:
    """Raises `AssertionError` for an anomaly.

    Args:
        scheduler: The clock.
        delivery_limit: The group's `share.delivery.count.limit`, or None if it has neither a limit nor dead letters.
        has_late_results: Whether several workers may finish one record, as in a queue.

    Attributes:
        counts: The amount of work that was done.
    """

    def __init__(self, scheduler: Scheduler, delivery_limit: int | None = 5, has_late_results: bool = False) -> None:
        self.counts: Counter[str] = Counter()
        self._scheduler = scheduler
        self._delivery_limit = delivery_limit or math.inf
        self._has_late_results = has_late_results
        self._tasks: defaultdict[Task, History] = defaultdict(History)
        self._impairments: defaultdict[str, list[Impairment]] = defaultdict(list)
        self._split_leaderships: list[Impairment] = []

    # Faults

    def impair(self, worker: str) -> Callable[[], None]:
        """Records that a fault affects a worker, and returns the function that records its end."""
        impairment = Impairment(self._scheduler.now_us)
        self._impairments[worker].append(impairment)

        def heal() -> None:
            impairment.end_us = self._scheduler.now_us + LATE_EFFECT_US

        return heal

    def deposed_leader_wrote(self, deposed_us: int) -> None:
        """Records that a leader has stored a change after it was replaced, because its successor has not loaded."""
        if self._scheduler.now_us - deposed_us >= SLOW_SUCCESSION_US:
            self._split_leaderships.append(Impairment(deposed_us, self._scheduler.now_us))

    def _was_impaired(self, worker: str, start_us: int, end_us: int) -> bool:
        faults = [*self._impairments[worker], *self._split_leaderships]
        return any(fault.start_us <= end_us and start_us <= fault.end_us for fault in faults)

    # Deliveries

    def acquired(self, worker: str, task: Task) -> None:
        """Records that a leader has locked a record for a worker."""
        self._tasks[task].acquisitions.append((worker, self._scheduler.now_us))

    def delivered(self, lock: Lock, requested_us: int) -> None:
        """Records that the application has received a record. `requested_us` is the start of its call.

        A response can be delayed for any time, so only a call that starts after a confirmation can repeat a record.
        """
        history = self._tasks[lock.task]
        history.received.append(lock)
        if lock.provisional:
            return
        self.counts["deliveries"] += 1
        self.counts["redeliveries"] += lock.delivery_count > 1
        assert history.finished_us is None or requested_us <= history.finished_us, (
            f"repeat after ack: {lock.worker} has received {lock.task}"
        )
        for other in history.held:
            is_rival = other.worker != lock.worker and other.leader_epoch == lock.leader_epoch
            assert not (is_rival and self._is_valid(other) and self._is_valid(lock)), (
                f"double lock: {other.worker} and {lock.worker} hold {lock.task} in epoch {lock.leader_epoch}"
            )
        history.held.append(lock)
        runs = sum(not other.provisional for other in history.received)
        assert runs <= self._delivery_limit, f"exceeded limit: {lock.task} has run {runs} times"

    def _is_valid(self, lock: Lock) -> bool:
        return self._scheduler.now_us < lock.deadline_us and lock.is_connected()

    # Acknowledgements

    def acknowledging(self, lock: Lock, kind: AcknowledgeType) -> None:
        """Records that a worker has sent an acknowledgement. Until that fails, it may have taken effect."""
        history = self._tasks[lock.task]
        if kind is not RENEW and lock in history.held:
            history.held.remove(lock)
        history.possible_accepts += kind is ACCEPT
        history.is_rejected |= kind is REJECT
        if kind is RETURN:
            history.received.remove(lock)

    def refused(self, lock: Lock, kind: AcknowledgeType, must_keep_lock: bool) -> None:
        """Records that the leader has refused an acknowledgement.

        With `must_keep_lock`, the worker's client renews the lock, so only a fault of the worker can end it.
        """
        history = self._tasks[lock.task]
        history.possible_accepts -= kind is ACCEPT
        if lock in history.held:
            history.held.remove(lock)
        if kind is RETURN:
            history.received.append(lock)
        is_excused = self._was_impaired(lock.worker, lock.read_us, self._scheduler.now_us)
        # The leader that has seen a late result forgets the other holder at a failover.
        is_superseded = self._has_late_results and history.possible_accepts > 0
        assert not must_keep_lock or is_excused or is_superseded, (
            f"lost lock: the healthy {lock.worker} has lost {lock.task}"
        )

    def confirmed(self, lock: Lock, kind: AcknowledgeType) -> None:
        """Records that the leader has confirmed an acknowledgement."""
        if kind not in (ACCEPT, REJECT):
            return
        history = self._tasks[lock.task]
        self.counts["acks"] += 1
        self.counts["late results"] += lock is not history.received[-1]
        history.finished_by.append(lock)
        exclusive = [other for other in history.finished_by if other.provisional or not self._has_late_results]
        assert len(exclusive) <= 1, f"repeat after ack: two acknowledgements of {lock.task} were confirmed"
        if history.finished_us is None:
            history.finished_us = self._scheduler.now_us

    # The end

    def dead_letter(self, task: Task) -> None:
        """Records that the dead letter of a record has been committed."""
        self.counts["dead letters"] += 1
        if self._tasks[task].dead_letter_us is None:
            self._tasks[task].dead_letter_us = self._scheduler.now_us

    def dead_letters(self) -> dict[Task, int]:
        """Returns the time of each dead letter."""
        return {task: one.dead_letter_us for task, one in self._tasks.items() if one.dead_letter_us is not None}

    def may_be_finished(self, task: Task) -> bool:
        """Returns whether a worker may have accepted or rejected a record."""
        return self._tasks[task].possible_accepts > 0 or self._tasks[task].is_rejected

    def check_finished(self, tasks: Iterable[Task]) -> None:
        """Checks records that the group will not deliver again."""
        for task in tasks:
            history = self._tasks[task]
            if self._delivery_limit == math.inf:
                assert self.may_be_finished(task), f"lost task: {task} was neither accepted nor rejected"
            elif history.dead_letter_us is None:
                assert history.possible_accepts, f"lost task: {task} was neither accepted nor a dead letter"
            elif not history.is_rejected:
                attempts = self._possible_attempts(history, history.dead_letter_us)
                assert attempts >= self._delivery_limit, f"premature dead letter: {task} had {attempts} attempts"

    def _possible_attempts(self, history: History, until_us: int) -> int:
        """Returns the number of deliveries that were received, or that an impaired worker may have received."""
        received = Counter(lock.worker for lock in history.received)
        uncertain = Counter(
            worker for worker, time_us in history.acquisitions if self._was_impaired(worker, time_us, until_us)
        )
        granted = Counter(worker for worker, _ in history.acquisitions)
        return sum(min(granted[worker], received[worker] + uncertain[worker]) for worker in granted)
