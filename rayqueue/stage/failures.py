"""Counts the crashes and the failed records of all workers of a stage. It does no I/O.

All times are monotonic and in seconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

# After the death of a worker, all workers announce their batches for this time.
SUSPICION_S = 300.0
MAX_SUSPECTS = 100_000


class CrashTracker:
    """Counts for each record how many workers have died while they were processing it.

    A dead worker cannot report its batch. For some time after a death, the workers therefore announce each batch before
    they process it. That costs a round trip, which a healthy stage does not pay.
    """

    def __init__(self) -> None:
        self._last_death_s: float | None = None
        self._announced: dict[int, Sequence[int]] = {}  # The ids of the records, by slot.
        self._deaths: Counter[int] = Counter()  # By the id of the record.

    def is_suspicious(self, now_s: float) -> bool:
        """Returns whether the workers must announce their batches."""
        return self._last_death_s is not None and now_s < self._last_death_s + SUSPICION_S

    def announce(self, slot: int, record_ids: Sequence[int]) -> int:
        """Records what a worker is processing, and returns the highest number of deaths among those records."""
        self._announced[slot] = record_ids
        return max((self._deaths[record_id] for record_id in record_ids), default=0) if self._deaths else 0

    def worker_died(self, now_s: float, slot: int) -> None:
        """Blames the records that a worker has announced last."""
        # Spot nodes can kill workers for months. Forgetting the counts only gives a fatal record further attempts.
        if len(self._deaths) > MAX_SUSPECTS:
            self._deaths.clear()
        self._deaths.update(self._announced.pop(slot, ()))
        self._last_death_s = now_s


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
