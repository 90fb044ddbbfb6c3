"""Decides how many workers a stage runs, and which ones it keeps. It does no I/O."""

# Decision: A stage without workers keeps the state `running`. Its supervisor starts one when the stage has lag or
#   resent letters, and its targets have room.
# Reason: The lag covers new records and rewinds, and excludes markers and aborted records. Clients and alerts need no
#   new state.
# Cost: An idle stage sends a few requests per second. A source cannot scale to zero, because only a worker finds its
#   input.

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import count, islice

from rayqueue.common.health.stages import StageStatus
from rayqueue.pipelines.stages.timer import Timer

# A stage has a backlog if its workers need more than this time for the records that wait.
BACKLOG_S = 5.0
# It grows if it has had a backlog, and its workers have been this busy, for this time.
SCALE_UP_UTILIZATION = 0.8
SCALE_UP_DELAY_S = 3.0
# It shrinks if fewer workers could have done the work at this utilization, for `downscale_delay`.
SCALE_DOWN_UTILIZATION = 0.5
# One offline partition hides the lag of all others. After this time, the stage assumes that they have records.
UNKNOWN_LAG_DELAY_S = 30.0


class Autoscaler:
    """Chooses the number of workers from the seconds of work that wait, and from the time that the workers are busy.

    Args:
        minimum: The lowest number of workers.
        maximum: The highest one.
        downscale_delay_s: The time for which the stage keeps a worker that it does not need.

    Attributes:
        target: The number of workers that should run. It is not 0 at first, so every deployment tests its class.
        reason: Why `target` has its value, as a sentence for the log.
    """

    def __init__(self, minimum: int, maximum: int, downscale_delay_s: float) -> None:
        self.target = max(minimum, 1)
        self.reason = "That is the initial concurrency of the deployment."
        self._minimum = minimum
        self._maximum = maximum
        self._downscale_delay_s = downscale_delay_s
        self._backlog = Timer()
        self._overload = Timer()
        self._unknown_lag = Timer()
        self._processed = 0
        self._needed_at_s: dict[int, float] = {}  # The last time at which each number of workers was needed.

    def set_limits(self, minimum: int, maximum: int) -> None:
        """Changes the limits, and moves `target` only as far as they require."""
        if (minimum, maximum) != (self._minimum, self._maximum):
            self._minimum = minimum
            self._maximum = maximum
            self._needed_at_s = {}
            self.target = min(max(self.target, minimum), maximum)
            self.reason = f"A user has set the concurrency to ({minimum}, {maximum})."

    @property
    def is_fixed(self) -> bool:
        """Whether the limits leave no choice."""
        return self._minimum == self._maximum

    def observe(self, now_s: float, utilizations: Sequence[float], stage: StageStatus, useful_workers: int) -> None:
        """Updates `target`.

        Args:
            now_s: The monotonic time.
            utilizations: For each worker that is ready, the fraction of its time that it has recently been busy.
            stage: The cluster's description of the stage.
            useful_workers: The highest number of workers that can all get work.
        """
        is_lag_hidden = _has_lasted(self._unknown_lag, stage.lag is None, now_s, UNKNOWN_LAG_DELAY_S)
        has_input = bool(stage.lag) or stage.is_resending or is_lag_hidden
        # Input that waits for room is no demand. The stage that must make the room may need the same GPU.
        has_demand = has_input and not stage.wait_reason
        if has_demand and not self.target:
            self.target = 1
            self.reason = "The stage has input, and room for its results."
        if stage.lag is None:
            return
        ready = len(utilizations)
        busy = round(sum(utilizations), 3)  # The utilization of an idle worker has a rounding error.
        # The time to catch up is unknown until the first slow call has ended.
        is_far_behind = stage.catch_up_seconds is None or stage.catch_up_seconds > BACKLOG_S
        has_backlog = has_demand and stage.lag > ready and is_far_behind
        # Further workers do not help with a service that fails or limits its rate.
        is_throttled = stage.state != "running"
        # While a worker is still loading its model, its effect on the lag is unknown, so the stage adds no other.
        is_busy = ready >= self.target and busy >= SCALE_UP_UTILIZATION * ready
        if _has_lasted(self._overload, has_backlog and is_busy and not is_throttled, now_s, SCALE_UP_DELAY_S):
            self.target = max(self.target, min(2 * self.target, self._maximum, useful_workers))
            self.reason = f"The workers are {busy / ready:.0%} busy, and the lag is {stage.lag:,}."
            self._overload.cancel()

        needed = max(self._minimum, math.ceil(busy / SCALE_DOWN_UTILIZATION))
        # A fast function can finish all records between two observations, which then never show a lag.
        if has_demand or stage.records_in != self._processed:
            needed = max(needed, 1)
        self._processed = stage.records_in
        # A rebalance or the loss of a node leaves workers idle that the backlog needs afterwards.
        if _has_lasted(self._backlog, has_backlog, now_s, SCALE_UP_DELAY_S):
            needed = self.target
        self._shrink(now_s, min(needed, self.target))

    def _shrink(self, now_s: float, needed: int) -> None:
        """The load can come in bursts, so the stage keeps the workers that the highest recent one has needed."""
        self._needed_at_s.setdefault(self.target, now_s)
        self._needed_at_s[needed] = now_s
        start_s = now_s - self._downscale_delay_s
        self._needed_at_s = {count: time_s for count, time_s in self._needed_at_s.items() if time_s >= start_s}
        if max(self._needed_at_s) < self.target:
            self.target = max(self._needed_at_s)
            self.reason = f"That number would have been enough for the last {self._downscale_delay_s:g} s."


def _has_lasted(timer: Timer, condition: bool, now_s: float, duration_s: float) -> bool:
    """Returns whether a condition has been true in all calls with this timer for a duration."""
    if condition:
        timer.fire_by(now_s + duration_s)
    else:
        timer.cancel()
    return timer.has_fired(now_s)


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
        f"Only {partitions} of its {workers} workers can get work, because each needs a partition of the input topic. "
        "Pass ordered_calls=False if the function does not rely on the order of its calls."
    )
