"""The supervisor's decisions, without I/O.

They concern the number of workers, the meaning of their failures, and the replacement of one deployment by another.
All times are monotonic and in seconds.
"""

from __future__ import annotations

import enum
import math
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from itertools import count, islice
from typing import NamedTuple

from rayqueue.health.stages import INACTIVE_STATES, StageState
from rayqueue.protocol.stages import StageActivity
from rayqueue.stage.messages import LoanResponse

# A stage grows if its workers have been this busy, with at least one further batch for each, for this time.
SCALE_UP_UTILIZATION = 0.8
SCALE_UP_DELAY_S = 3.0
# It shrinks if fewer workers could have done the work at this utilization, for this time.
SCALE_DOWN_UTILIZATION = 0.5
SCALE_DOWN_DELAY_S = 30.0

# After the death of a worker, all workers announce their batches for this time.
SUSPICION_S = 300.0
MAX_SUSPECTS = 100_000

ACTIVITY_WINDOW_S = 60.0

# A process repeats its message for as long as it waits for a deployment or needs a loan. It counts as gone after this.
LEASE_S = 15.0
# `map_topic` returns when its deployment has been waiting for resources or for a service for this time.
PATIENCE_S = 10.0
# A deployment that returns a loan runs no worker for this time, so that the old worker gets the resources.
LOAN_RETURN_S = 15.0
# It asks for the next loan after this time, because each loan interrupts an old worker.
LOAN_PAUSE_S = 300.0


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
        is_overloaded = ready >= self.target and has_backlog and sum(utilizations) >= SCALE_UP_UTILIZATION * ready
        needed = max(self._minimum, math.ceil(sum(utilizations) / SCALE_DOWN_UTILIZATION))
        is_underused = not has_backlog and needed < self.target
        if not is_overloaded:
            self._overloaded_since_s = None
        elif self._overloaded_since_s is None:
            self._overloaded_since_s = now_s
        elif now_s - self._overloaded_since_s >= SCALE_UP_DELAY_S:
            self.target = max(self.target, min(2 * self.target, self._maximum, useful_workers))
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


class _Sample(NamedTuple):
    """What a worker has done between two of its reports."""

    end_s: float
    ready_s: float
    busy_s: float
    calls: int
    records: int


class ActivityWindow:
    """Sums up the work of all workers over the last `ACTIVITY_WINDOW_S`."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()

    def add(self, now_s: float, ready_s: float, busy_s: float, calls: int, records: int) -> None:
        """Records the differences between two reports of a worker."""
        self._samples.append(_Sample(now_s, ready_s, busy_s, calls, records))

    def summarize(self, now_s: float) -> StageActivity | None:
        """Returns None if no ready worker has reported within the window."""
        samples = self._samples
        while samples and samples[0].end_s <= now_s - ACTIVITY_WINDOW_S:
            samples.popleft()
        if not samples:
            return None
        busy_fraction = sum(sample.busy_s for sample in samples) / sum(sample.ready_s for sample in samples)
        calls = sum(sample.calls for sample in samples)
        mean_batch_size = sum(sample.records for sample in samples) / calls if calls else 0.0
        return StageActivity(min(1.0, max(0.0, busy_fraction)), mean_batch_size)


# Replacing a deployment


class Decision(enum.Enum):
    """What a candidate does next."""

    WAIT = enum.auto()
    STORE = enum.auto()  # It stores its deployment in the entry, which ends the current one.
    WITHDRAW = enum.auto()  # It ends without changing the entry.


class Candidacy:
    """Decides when a deployment replaces the one in the stage's entry.

    It waits for its own worker only while there is a working version to protect. While its call of `map_topic` waits,
    it counts as the user's latest wish. After that call has returned or died, any later command takes precedence.

    Args:
        now_s: The time at which the supervisor has started.
        predecessor_id: The deployment that was active when `map_topic` was called, or "".
        is_restarted: Whether Ray has restarted the supervisor, which may then have been stored and replaced before.

    Attributes:
        is_cancelled: Whether the deployment must withdraw in any case.
        successor_ids: The deployments that have begun after this one.
    """

    def __init__(self, now_s: float, predecessor_id: str, is_restarted: bool) -> None:
        self.is_cancelled = False
        self._predecessor_id = predecessor_id
        self._awaited_until_s = now_s + LEASE_S
        self._may_have_been_replaced = is_restarted
        self.successor_ids: set[str] = set()

    def is_awaited(self, now_s: float) -> bool:
        """Returns whether the call of `map_topic` can still be waiting for the outcome."""
        return now_s < self._awaited_until_s

    def renew_wait(self, now_s: float) -> None:
        """Records that the call waits. It would have returned if the deployment had been completed before."""
        self._awaited_until_s = now_s + LEASE_S
        self._may_have_been_replaced = False

    def end_wait(self) -> None:
        """Records that the call returns before the deployment is complete."""
        self._awaited_until_s = -math.inf

    def cancel(self) -> None:
        self.is_cancelled = True

    def supersede(self, deployment_id: str) -> None:
        """Records a deployment that has begun after this one."""
        self.successor_ids.add(deployment_id)

    def may_be_overtaken_by(self, now_s: float, current_id: str) -> bool:
        """Returns whether the call has ended, and another deployment has replaced the predecessor."""
        return not self.is_awaited(now_s) and self._predecessor_id not in ("", current_id)

    def decide(
        self, now_s: float, current_id: str, current_state: StageState | None, is_ready: bool, has_failed: bool
    ) -> Decision:
        """Returns the next step.

        Args:
            now_s: The time.
            current_id: The deployment in the entry, or "".
            current_state: The state of that deployment, or None if the group has no stage.
            is_ready: Whether a worker of this deployment has constructed the class.
            has_failed: Whether this deployment has failed.
        """
        if self.is_cancelled or current_id in self.successor_ids:
            return Decision.WITHDRAW
        is_awaited = self.is_awaited(now_s)
        if self._may_have_been_replaced and (not current_id or current_id != self._predecessor_id):
            return Decision.WAIT if is_awaited else Decision.WITHDRAW
        is_stopped = current_state in (None, "stopping", "stopped")
        if not is_awaited and (self.successor_ids or (self._predecessor_id and is_stopped)):
            return Decision.WITHDRAW
        if is_awaited and has_failed:
            return Decision.WAIT  # The call raises the error, and ends the supervisor.
        if is_stopped or current_state in INACTIVE_STATES:
            return Decision.STORE
        return Decision.STORE if is_ready and not has_failed else Decision.WAIT


class Blockage:
    """Measures for how long a deployment has been unable to start a worker.

    Attributes:
        state: Its last state that was blocked.
        reason: The reason for that state.
    """

    def __init__(self) -> None:
        self.state: StageState = "waiting"
        self.reason = ""
        self._since_s = math.inf

    def observe(self, now_s: float, state: StageState, reason: str) -> None:
        if state in ("waiting", "retrying", "stalled"):
            self.state = state
            self.reason = reason
            self._since_s = min(self._since_s, now_s)
        else:
            self.clear()

    def clear(self) -> None:
        self._since_s = math.inf

    def has_lasted(self, now_s: float) -> bool:
        """Returns whether the deployment has been blocked for `PATIENCE_S`."""
        return now_s - self._since_s >= PATIENCE_S


class LoanState(enum.Enum):
    AVAILABLE = enum.auto()  # The candidate may ask for a loan.
    REQUESTED = enum.auto()  # An old worker finishes its batch. Its supervisor limits the time for that.
    GRANTED = enum.auto()  # That worker has ended, and is not replaced while the candidate repeats its request.
    RETURNING = enum.auto()  # The loan did not help. The candidate runs no worker, so that the old one can start.
    PAUSED = enum.auto()  # The candidate runs its worker only if Ray has other resources.


class Loan:
    """The resources of one old worker, which a candidate borrows if Ray cannot run both versions.

    Attributes:
        needs: The names of the resources that the candidate has asked for.
    """

    def __init__(self) -> None:
        self.state = LoanState.AVAILABLE
        self.needs: list[str] = []
        self._since_s = 0.0

    @property
    def is_open(self) -> bool:
        """Whether the candidate must repeat its request."""
        return self.state in (LoanState.REQUESTED, LoanState.GRANTED)

    def request(self, now_s: float, needs: list[str]) -> None:
        self.needs = needs
        self._enter(LoanState.REQUESTED, now_s)

    def advance(self, now_s: float, response: LoanResponse | None, is_blocked: bool) -> None:
        """Updates `state`.

        Args:
            now_s: The time.
            response: The last response of the old supervisor, or None if it has not responded.
            is_blocked: Whether the candidate has been blocked for `PATIENCE_S`.
        """
        age_s = now_s - self._since_s
        match self.state:
            case LoanState.REQUESTED if response is LoanResponse.GRANTED:
                self._enter(LoanState.GRANTED, now_s)
            case LoanState.REQUESTED if response is LoanResponse.REFUSED:
                self._enter(LoanState.AVAILABLE, now_s)
            case LoanState.REQUESTED if response is None and age_s >= LEASE_S:
                self._enter(LoanState.PAUSED, now_s)
            case LoanState.GRANTED if is_blocked:
                self._enter(LoanState.RETURNING, now_s)
            case LoanState.RETURNING if age_s >= LOAN_RETURN_S:
                self._enter(LoanState.PAUSED, now_s)
            case LoanState.PAUSED if age_s >= LOAN_PAUSE_S:
                self._enter(LoanState.AVAILABLE, now_s)

    def _enter(self, state: LoanState, now_s: float) -> None:
        self.state = state
        self._since_s = now_s


class _Successor(NamedTuple):
    expires_s: float
    note: str
    worker_limit: int | None


class Successors:
    """What a running deployment knows of the candidates that want to replace it.

    The note and the loan of a candidate expire, because it can die with the process that has deployed it.

    Attributes:
        failed_id: The last candidate if it has failed after its call of `map_topic` had ended, or "".
        failure: The error of that candidate, or "".
    """

    def __init__(self) -> None:
        self.failed_id = ""
        self.failure = ""
        self._candidates: dict[str, _Successor] = {}  # By deployment id.

    def update(
        self, now_s: float, deployment_id: str, note: str, wants_worker: bool, workers: int, failure: str
    ) -> None:
        """Records the message of a candidate. `workers` is the number of own workers that hold resources."""
        limit = None
        if wants_worker:
            limit = self.worker_limit(now_s)  # All candidates share one loan.
            if limit is None and workers:
                limit = workers - 1
        if failure or deployment_id not in self._candidates:
            self.failed_id = deployment_id if failure else ""
            self.failure = failure
        self._candidates[deployment_id] = _Successor(now_s + LEASE_S, note, limit)

    def worker_limit(self, now_s: float) -> int | None:
        """Returns the number of workers that may run during a loan, or None if there is no loan."""
        for candidate in self._alive(now_s):
            if candidate.worker_limit is not None:
                return candidate.worker_limit
        return None

    def note(self, now_s: float) -> str:
        """Returns the text about the candidates for the status, or ""."""
        if self.failure:
            reason = self.failure.partition("\n")[0]
            return f"A new deployment has failed, so the previous one continues. {reason}"
        if self.worker_limit(now_s) is not None:
            return "It stops one worker, because a new deployment needs the resources to start."
        for candidate in self._alive(now_s):
            if candidate.note:
                return candidate.note
        return ""

    def _alive(self, now_s: float) -> list[_Successor]:
        self._candidates = {key: value for key, value in self._candidates.items() if now_s < value.expires_s}
        return list(self._candidates.values())
