"""Checks the invariants of a share group from what its workers have sent and received."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from tests.simulation.framework import Scheduler


class Task(NamedTuple):
    """A record."""

    partition: int
    offset: int


@dataclass(eq=False)
class Lock:
    """A lock that a worker has received, and has not acknowledged yet.

    Attributes:
        leader_epoch: The epoch of the leader that has delivered the record.
        deadline_us: The time until which that leader must keep the lock.
        is_connected: Returns whether the worker has been connected to that leader ever since.
    """

    worker: str
    task: Task
    delivery_count: int
    leader_epoch: int
    deadline_us: int
    is_connected: Callable[[], bool]


class Checker:
    """Raises `AssertionError` for a lost task, a double lock or a repeat after an acknowledgement.

    Attributes:
        counts: The amount of work that was done.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.counts: Counter[str] = Counter()
        self._scheduler = scheduler
        self._locks: defaultdict[Task, list[Lock]] = defaultdict(list)
        self._confirmed_us: dict[Task, int] = {}
        self._accepts: Counter[Task] = Counter()  # Those that were sent and have not definitely failed.
        self._dead_letters: set[Task] = set()

    def delivered(self, lock: Lock, requested_us: int) -> None:
        """Records a delivery that is not provisional. `requested_us` is the time at which the fetch was sent.

        A response can be delayed for any time, so only a fetch that starts after a confirmation can repeat a record.
        """
        self.counts["deliveries"] += 1
        self.counts["redeliveries"] += lock.delivery_count > 1
        assert requested_us <= self._confirmed_us.get(lock.task, requested_us), (
            f"repeat after ack: {lock.worker} has received {lock.task}"
        )
        for other in self._locks[lock.task]:
            is_rival = other.worker != lock.worker and other.leader_epoch == lock.leader_epoch
            assert not (is_rival and self._is_valid(other) and self._is_valid(lock)), (
                f"double lock: {other.worker} and {lock.worker} hold {lock.task} in epoch {lock.leader_epoch}"
            )
        self._locks[lock.task].append(lock)

    def _is_valid(self, lock: Lock) -> bool:
        return self._scheduler.now_us < lock.deadline_us and lock.is_connected()

    def unlocked(self, lock: Lock) -> None:
        """Records that a worker no longer counts on a lock."""
        self._locks[lock.task].remove(lock)

    def accepting(self, task: Task) -> None:
        """Records that a worker has sent an acceptance. Until it fails, the record may be finished."""
        self._accepts[task] += 1

    def accept_failed(self, task: Task) -> None:
        """Records that the leader has refused an acceptance."""
        self._accepts[task] -= 1

    def confirmed(self, task: Task) -> None:
        """Records that the leader has confirmed an acceptance or a rejection."""
        self.counts["acks"] += 1
        assert task not in self._confirmed_us, f"repeat after ack: two acknowledgements of {task} were confirmed"
        self._confirmed_us[task] = self._scheduler.now_us

    def dead_letter(self, task: Task) -> None:
        """Records that the dead letter of a record has been committed."""
        self.counts["dead letters"] += 1
        self._dead_letters.add(task)

    def check_finished(self, tasks: Iterable[Task]) -> None:
        """Checks records that the group will not deliver again."""
        lost = [task for task in tasks if not self._accepts[task] and task not in self._dead_letters]
        assert not lost, f"lost task: {lost[0]} and {len(lost) - 1} more were neither accepted nor dead letters"
