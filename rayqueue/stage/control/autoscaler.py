"""Decides how many workers a stage runs, and which ones it keeps. It does no I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import count, islice

# A stage grows if its workers have been this busy, with at least one further batch for each, for this time.
SCALE_UP_UTILIZATION = 0.8
SCALE_UP_DELAY_S = 3.0
# It shrinks if fewer workers could have done the work at this utilization, for this time.
SCALE_DOWN_UTILIZATION = 0.5
SCALE_DOWN_DELAY_S = 30.0


class Autoscaler:
    """Chooses the number of workers from the lag and from the time that the workers spend processing.

    Args:
        minimum: The lowest number of workers.
        maximum: The highest one.
        batch_size: The number of records in a full batch.

    Attributes:
        target: The number of workers that should run.
        reason: Why `target` has its value, as a sentence for the log.
    """

    def __init__(self, minimum: int, maximum: int, batch_size: int) -> None:
        self.target = minimum
        self.reason = "That is the lowest concurrency of the deployment."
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
        if not minimum <= self.target <= maximum:
            self.target = min(max(self.target, minimum), maximum)
            self.reason = f"A user has set the concurrency to ({minimum}, {maximum})."

    @property
    def is_fixed(self) -> bool:
        """Whether the limits leave no choice."""
        return self._minimum == self._maximum

    def observe(self, now_s: float, utilizations: Sequence[float], lag: int, useful_workers: int) -> None:
        """Updates `target`.

        Args:
            now_s: The monotonic time.
            utilizations: For each worker that is ready, the fraction of its time that it has recently been busy.
            lag: The number of records that wait.
            useful_workers: The highest number of workers that can all get work.
        """
        ready = len(utilizations)
        has_backlog = lag > ready * self._batch_size
        # While a worker is still loading its model, its effect on the lag is unknown, so the stage adds no other.
        is_overloaded = ready >= self.target and has_backlog and sum(utilizations) >= SCALE_UP_UTILIZATION * ready
        needed = max(self._minimum, math.ceil(sum(utilizations) / SCALE_DOWN_UTILIZATION))
        is_underused = not has_backlog and needed < self.target

        if not is_overloaded:
            self._overloaded_since_s = None
        elif self._overloaded_since_s is None:
            self._overloaded_since_s = now_s
        elif now_s - self._overloaded_since_s >= SCALE_UP_DELAY_S:
            self.target = max(self.target, min(2 * self.target, self._maximum, useful_workers))
            self.reason = f"The workers are {sum(utilizations) / ready:.0%} busy, and the lag is {lag:,}."
            self._overloaded_since_s = None

        if not is_underused:
            self._underused_since_s = None
        elif self._underused_since_s is None:
            self._underused_since_s = now_s
            self._needed = needed
        else:
            # The load can come in bursts, so the stage keeps the workers that the highest one has needed.
            self._needed = max(self._needed, needed)
            if now_s - self._underused_since_s >= SCALE_DOWN_DELAY_S:
                self.target = min(max(self._needed, self._minimum), self.target)
                self.reason = f"That number would have been enough for the last {SCALE_DOWN_DELAY_S:g} s."
                self._underused_since_s = None


def choose_slots(is_ready: Mapping[int, bool], target: int) -> set[int]:
    """Returns the slots that should have a worker. `is_ready` describes those that have one, which are kept first."""
    slots = set(sorted(is_ready, key=lambda slot: (not is_ready[slot], slot))[:target])
    unused = (slot for slot in count() if slot not in is_ready)
    return slots | set(islice(unused, target - len(slots)))


def explain_idle_workers(workers: int, partitions: int, is_source: bool = False) -> str:
    """Returns the advice for a stage with ordered calls that has more workers than partitions. Otherwise returns ""."""
    if not 0 < partitions < workers:
        return ""
    if is_source:
        return f"Only {partitions} of its {workers} workers can get work, because its ledger has that many shards."
    return (
        f"Only {partitions} of its {workers} workers can get work, because each needs a partition of the source. Pass "
        "ordered_calls=False if the function does not rely on the order of its calls."
    )
