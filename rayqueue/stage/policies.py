"""The supervisor's decisions, without I/O: how many workers to run, and what their failures mean."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import count, islice

# A stage grows if its workers have been this busy, with at least one further batch for each, for this time.
SCALE_UP_UTILIZATION = 0.8
SCALE_UP_DELAY_S = 3.0
# It shrinks if fewer workers could have done the work at this utilization, for this time.
SCALE_DOWN_UTILIZATION = 0.5
SCALE_DOWN_DELAY_S = 30.0

# After the death of a worker, all workers announce their batches for this time.
SUSPICION_S = 300.0
MAX_SUSPECTS = 100_000


class Autoscaler:
    """Chooses the number of workers from the lag and from the time that the workers spend processing.

    Args:
        minimum: The lowest number of workers.
        maximum: The highest one.
        batch_size: The number of records in a full batch.

    Attributes:
        target: The number of workers that should run.
    """

    def __init__(self, minimum: int, maximum: int, batch_size: int) -> None:
        self.target = minimum
        self._minimum = minimum
        self._maximum = maximum
        self._batch_size = batch_size
        self._overloaded_since_s: float | None = None
        self._underused_since_s: float | None = None
        self._needed = 0  # The most workers that were needed since `_underused_since_s`.

    def set_limits(self, minimum: int, maximum: int) -> None:
        """Changes the limits, and moves `target` only as far as they require."""
        self._minimum = minimum
        self._maximum = maximum
        self.target = min(max(self.target, minimum), maximum)

    @property
    def is_fixed(self) -> bool:
        """Whether the limits leave no choice."""
        return self._minimum == self._maximum

    def observe(self, now_s: float, utilizations: Sequence[float], lag: int, partitions: int) -> None:
        """Updates `target`.

        Args:
            now_s: The monotonic time.
            utilizations: For each worker that is ready, the fraction of its time that it has recently been busy.
            lag: The number of records that wait.
            partitions: The number of partitions in the source. A further worker would get none of them.
        """
        ready = len(utilizations)
        has_backlog = lag > ready * self._batch_size
        is_overloaded = ready >= self.target and has_backlog and sum(utilizations) >= SCALE_UP_UTILIZATION * ready
        needed = max(self._minimum, math.ceil(sum(utilizations) / SCALE_DOWN_UTILIZATION))
        is_underused = not has_backlog and needed < self.target
        if not is_overloaded:
            self._overloaded_since_s = None
        elif self._overloaded_since_s is None:
            self._overloaded_since_s = now_s
        elif now_s - self._overloaded_since_s >= SCALE_UP_DELAY_S:
            self.target = max(self.target, min(2 * self.target, self._maximum, partitions))
            self._overloaded_since_s = None
        if not is_underused:
            self._underused_since_s = None
        elif self._underused_since_s is None:
            self._underused_since_s = now_s
            self._needed = needed
        else:
            self._needed = max(self._needed, needed)
            if now_s - self._underused_since_s >= SCALE_DOWN_DELAY_S:
                self.target = min(max(self._needed, self._minimum), self.target)
                self._underused_since_s = None


class CrashTracker:
    """Counts for each record how many workers have died while they were processing it.

    A dead worker cannot report its batch. For some time after a death, the workers therefore announce each batch before
    they process it. That costs a round trip, which a healthy stage does not pay.
    """

    def __init__(self) -> None:
        self._suspicious_until_s = -math.inf
        self._announced: dict[int, Sequence[int]] = {}  # The ids of the records, by slot.
        self._deaths: Counter[int] = Counter()  # By the id of the record.

    def is_suspicious(self, now_s: float) -> bool:
        """Returns whether the workers must announce their batches."""
        return now_s < self._suspicious_until_s

    def announce(self, slot: int, record_ids: Sequence[int]) -> int:
        """Records what a worker is processing, and returns the highest number of deaths among those records."""
        self._announced[slot] = record_ids
        return max((self._deaths[record_id] for record_id in record_ids), default=0) if self._deaths else 0

    def worker_died(self, now_s: float, slot: int) -> None:
        """Blames the records that a worker has announced last."""
        if len(self._deaths) > MAX_SUSPECTS:
            self._deaths.clear()
        self._deaths.update(self._announced.pop(slot, ()))
        self._suspicious_until_s = now_s + SUSPICION_S


class FailureStreak:
    """Counts the records that the workers have given up since any of them has last succeeded."""

    def __init__(self) -> None:
        self._records: set[int] = set()  # A worker gives up a record again after an aborted transaction.
        self._successes: dict[str, int] = {}  # By worker.

    def observe(self, worker: str, successes: int) -> None:
        """Records how many calls of a worker have succeeded so far. The numbers can arrive out of order."""
        if successes > self._successes.get(worker, 0):
            self._successes[worker] = successes
            self._records.clear()

    def add(self, worker: str, successes: int, record_id: int) -> int:
        """Records a failure, and returns the length of the streak."""
        self.observe(worker, successes)
        self._records.add(record_id)
        return len(self._records)

    def forget(self, worker: str) -> None:
        """Removes a worker that has ended. Its failures still count."""
        self._successes.pop(worker, None)


def choose_slots(is_ready: Mapping[int, bool], target: int) -> set[int]:
    """Returns the slots that should have a worker. `is_ready` describes those that have one, which are kept first."""
    slots = set(sorted(is_ready, key=lambda slot: (not is_ready[slot], slot))[:target])
    unused = (slot for slot in count() if slot not in is_ready)
    return slots | set(islice(unused, target - len(slots)))
