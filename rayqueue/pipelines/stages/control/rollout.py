"""Decides how a new deployment of a stage replaces the running one. It does no I/O.

The new deployment is the *candidate*, and the running one is its *predecessor*. The candidate first starts one worker,
which constructs the class. Only then does it store itself in the stage's entry, so a broken version never ends a
working one. If Ray cannot run both versions, or if an old worker holds a file that the new one needs, the candidate
*preempts* one old worker.

A candidate that has replaced a running version is *on trial* until it has committed the result of a call. The replaced
supervisor *stands by* without workers. After a failed trial or a user's rollback, it *returns*: it becomes a candidate
again, and takes the same steps. `rayqueue.server.groups.releases` has the coordinator's part.

`Rollout` and `Preemption` run in the candidate's supervisor, and `Successors` runs in the predecessor's. All times are
monotonic and in seconds.
"""

# Decision: If Ray lacks the resources for both versions, the new supervisor asks the old one every second to run one
#   worker fewer. The request expires. A new worker that then waits for resources or for a service ends, so that the old
#   one returns. The next attempt follows five minutes later.
# Reason: A GPU cluster is usually full. A change of the stored number of workers would outlast a script that dies, and
#   cannot reach zero.
# Cost: A stage with one worker pauses while the new model loads. A new worker that needs the resources of several old
#   ones waits until you add a node or stop the stage.
#
# Decision: The previous version is its own supervisor, which stays alive. The new supervisor gets no copy of it.
# Reason: Ray keeps the runtime environment of a job and the objects in the arguments only while an actor uses them.
# Cost: A stage that has been deployed again has one more idle process, and two during a trial.
#
# Decision: A new deployment proves its class before it replaces the old one, and its calls afterwards.
# Reason: A broken model must not end a working one. The replacement continues without the script, which may have
#   returned with a warning or may have died. The two versions never process records at the same time, so their results
#   are not mixed, and no record is called only as a test.
# Cost: The other new workers load their models only after the first one, and a fallback loads the previous model again.
#   Ray does not make a stage's name unique, so `map_topic` checks the names before and after it creates the supervisor.
#   Two simultaneous deployments of one name with different groups can both be rejected.

from __future__ import annotations

import enum
from typing import NamedTuple

from rayqueue.common.health.stages import INACTIVE_STATES, StageState
from rayqueue.common.protocol.stages import Release, StageEntry
from rayqueue.pipelines.stages.messages import PreemptionResponse

# The caller of `map_topic` and a candidate repeat their messages. The sender counts as gone after this time.
LEASE_S = 15.0
# `map_topic` returns when its deployment has been waiting for resources or for a service for this time.
PROGRESS_DEADLINE_S = 10.0
# After a preemption that did not help, the candidate runs no worker for this time, so that the old worker can start.
ROLLBACK_S = 15.0
# The next preemption follows after this time, because each one interrupts an old worker.
PREEMPTION_BACKOFF_S = 300.0
LOCK_BACKOFF_FACTOR = 10
# A candidate asks for this instead of a resource of Ray if its constructor waits for a file, a port or a database.
HELD_BY_OLD_WORKER = "a lock"


class Step(enum.Enum):
    """What a candidate does next. Each value is a sentence for the log."""

    WAIT = "The deployment waits."
    STORE = "The deployment becomes the current one."
    WITHDRAW = "The deployment ends without changing the stage."


class Decision(NamedTuple):
    """The next step of a candidate, with a sentence for the log, and whether it would replace a running version."""

    step: Step
    reason: str
    replaces_running: bool = False


class StandbyStep(enum.Enum):
    """What the supervisor of a replaced deployment does next. Each value is a sentence for the log."""

    WAIT = "The deployment stands by without workers."
    RETURN = "The deployment returns, because of a failed trial or a rollback."
    END = "The stage has been stopped, or has a later version to return to."


def decide_standby(deployment_id: str, entry: StageEntry | None, release: Release) -> StandbyStep:
    """Returns the next step of a deployment that has been replaced. A failed stage can still be rolled back."""
    if entry is None or deployment_id not in release.standby_ids:
        return StandbyStep.END
    if entry.stop_timeout_ms is not None or entry.report.state == "stopped":
        return StandbyStep.END
    is_wanted = release.wants_previous and release.previous_id == deployment_id
    return StandbyStep.RETURN if is_wanted else StandbyStep.WAIT


class Rollout:
    """Decides when a candidate replaces the deployment in the stage's entry.

    The candidate waits for its own worker only while there is a working version to protect. While its call of
    `map_topic` waits, it is the user's latest command. After that call has returned or died, any later command takes
    precedence.

    Args:
        now_s: The time at which the supervisor has started.
        predecessor_id: The deployment that was active when `map_topic` was called, or "".
        is_restarted: Whether Ray has restarted the supervisor, which may then have been stored and replaced before.

    Attributes:
        is_cancelled: Whether the deployment must withdraw in any case.
        is_return: Whether the deployment is the previous one. No call of `map_topic` waits for it.
        successor_ids: The deployments that have begun after this one.
        blocked_state: The last state in which the deployment could not start a worker.
        blocked_reason: The reason for that state.
    """

    def __init__(self, now_s: float, predecessor_id: str, is_restarted: bool) -> None:
        self.is_cancelled = False
        self.is_return = False
        self.successor_ids: set[str] = set()
        self.blocked_state: StageState = "waiting"
        self.blocked_reason = ""
        self._blocked_since_s: float | None = None
        self.predecessor_id = predecessor_id
        self._may_have_been_replaced = is_restarted
        self._last_poll_s = now_s
        self._caller_has_returned = False

    def for_return(self, now_s: float, current_id: str) -> Rollout:
        """Returns the rollout with which this deployment takes the place of the one that has replaced it."""
        rollout = Rollout(now_s, current_id, is_restarted=False)
        rollout.is_return = True
        rollout.successor_ids = self.successor_ids - {current_id}
        rollout.on_caller_poll(now_s, will_return=True)
        return rollout

    # The user's commands

    def is_caller_waiting(self, now_s: float) -> bool:
        """Returns whether the call of `map_topic` can still be waiting for the outcome."""
        return not self._caller_has_returned and now_s < self._last_poll_s + LEASE_S

    def on_caller_poll(self, now_s: float, will_return: bool) -> None:
        """Records a request of `map_topic`. With `will_return`, the response makes the call return early."""
        self._last_poll_s = now_s
        self._caller_has_returned = will_return
        if not will_return:
            # The call would have returned if the deployment had been completed before the restart.
            self._may_have_been_replaced = False

    def cancel(self) -> None:
        self.is_cancelled = True

    def supersede(self, deployment_id: str) -> None:
        """Records a deployment that has begun after this one."""
        self.successor_ids.add(deployment_id)

    def may_be_overtaken_by(self, now_s: float, current_id: str) -> bool:
        """Returns whether the call has ended, and another deployment has replaced the predecessor."""
        return not self.is_caller_waiting(now_s) and self.predecessor_id not in ("", current_id)

    # The progress deadline

    def observe(self, now_s: float, state: StageState, reason: str) -> None:
        """Records the state of the deployment. A change from one obstacle to another is no progress."""
        if state not in ("waiting", "retrying", "stalled"):
            self.reset_progress_deadline()
            return
        self.blocked_state = state
        self.blocked_reason = reason
        if self._blocked_since_s is None:
            self._blocked_since_s = now_s

    def reset_progress_deadline(self) -> None:
        self._blocked_since_s = None

    def is_blocked(self, now_s: float) -> bool:
        """Returns whether the deployment has been unable to start a worker for `PROGRESS_DEADLINE_S`."""
        return self._blocked_since_s is not None and now_s - self._blocked_since_s >= PROGRESS_DEADLINE_S

    # The decision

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
        if self.is_cancelled:
            return Decision(Step.WITHDRAW, "A user has interrupted or stopped it.")
        if current_id in self.successor_ids:
            return Decision(Step.WITHDRAW, "A later deployment has already been stored.")
        is_caller_waiting = self.is_caller_waiting(now_s)

        # Ray has restarted this supervisor, and the entry no longer shows a running predecessor. A user may have
        # replaced, stopped or deleted the stage since the call. Only a request of a waiting `map_topic` disproves that.
        has_predecessor = bool(current_id) and current_id == self.predecessor_id
        is_stopped = current_state in (None, "stopping", "stopped")
        if self._may_have_been_replaced and (is_stopped or not has_predecessor):
            step = Step.WAIT if is_caller_waiting else Step.WITHDRAW
            return Decision(step, "Ray has restarted the supervisor, and the stage may have been replaced or stopped.")

        # `map_topic` has returned while this version waited for a GPU. Starting it now would undo a newer command.
        # A return continues, because that deployment can still fail. The coordinator ignores it after a later one.
        if not is_caller_waiting and self.successor_ids and not self.is_return:
            return Decision(Step.WITHDRAW, "A user has deployed the stage again.")
        if not is_caller_waiting and self.predecessor_id and is_stopped:
            return Decision(Step.WITHDRAW, "A user has stopped or deleted the stage.")

        if is_caller_waiting and has_failed:
            return Decision(Step.WAIT, "The caller receives the error, and then ends the supervisor.")
        # A failed candidate is stored here too, because the status of the stage is the only place for its error.
        if is_stopped or current_state in INACTIVE_STATES:
            return Decision(Step.STORE, "No other deployment of the stage is running.")
        if is_ready and not has_failed:
            return Decision(Step.STORE, "Its first worker has constructed the class.", replaces_running=True)
        return Decision(Step.WAIT, "The previous deployment runs until a new worker has constructed the class.")


class PreemptionState(enum.Enum):
    """The value of each state is the sentence that the supervisor logs when it enters that state."""

    IDLE = "No old worker is preempted."
    REQUESTED = "An old worker finishes its batch and ends, because the new one needs its resources."
    GRANTED = "The old worker has ended, and is not replaced while the new one starts."
    ROLLING_BACK = "The new worker still cannot start, so the old one gets its resources back."
    BACKING_OFF = "Until the next attempt, the new worker starts only if Ray has other resources."


class Preemption:
    """Frees the resources of one old worker for a candidate, and gives them back if that does not help.

    Attributes:
        needs: The names of the resources that the candidate has asked for.
    """

    def __init__(self) -> None:
        self.state = PreemptionState.IDLE
        self.needs: list[str] = []
        self._since_s = 0.0
        self._backoff_s = PREEMPTION_BACKOFF_S

    @property
    def is_active(self) -> bool:
        """Whether an old worker is ending or has ended. The candidate must then repeat its request."""
        return self.state in (PreemptionState.REQUESTED, PreemptionState.GRANTED)

    @property
    def is_for_lock(self) -> bool:
        """Whether the candidate's worker has a process, and its constructor waits."""
        return self.needs == [HELD_BY_OLD_WORKER]

    def request(self, now_s: float, needs: list[str]) -> None:
        self.needs = needs
        self._enter(PreemptionState.REQUESTED, now_s)

    def advance(self, now_s: float, response: PreemptionResponse | None, is_blocked: bool) -> None:
        """Updates `state`.

        Args:
            now_s: The time.
            response: The last response of the old supervisor, or None if it has not responded.
            is_blocked: Whether the candidate has been blocked for `PROGRESS_DEADLINE_S`.
        """
        age_s = now_s - self._since_s
        match self.state:
            case PreemptionState.REQUESTED if response is PreemptionResponse.GRANTED:
                self._enter(PreemptionState.GRANTED, now_s)
            case PreemptionState.REQUESTED if response is PreemptionResponse.REFUSED:
                # The old workers do not hold the missing resources. A constructor would repeat its request at once.
                self._enter(PreemptionState.BACKING_OFF if self.is_for_lock else PreemptionState.IDLE, now_s)
            case PreemptionState.REQUESTED if response is None and age_s >= LEASE_S:
                # The old supervisor hangs, or it runs in another Ray cluster.
                self._enter(PreemptionState.BACKING_OFF, now_s)
            case PreemptionState.GRANTED if is_blocked:
                # The new worker needs more than was freed, or its constructor waits for a service.
                self._enter(PreemptionState.ROLLING_BACK, now_s)
            case PreemptionState.ROLLING_BACK if age_s >= ROLLBACK_S:
                self._enter(PreemptionState.BACKING_OFF, now_s)
            case PreemptionState.BACKING_OFF if age_s >= self._backoff_s:
                if self.is_for_lock:  # The same error can mean a wrong password, which no preemption repairs.
                    self._backoff_s *= LOCK_BACKOFF_FACTOR
                self._enter(PreemptionState.IDLE, now_s)

    def _enter(self, state: PreemptionState, now_s: float) -> None:
        self.state = state
        self._since_s = now_s


class _Successor(NamedTuple):
    expires_s: float
    note: str
    worker_limit: int | None


class Successors:
    """What a running deployment knows of the candidates that want to replace it.

    The note and the preemption of a candidate expire, because it can die with the process that has deployed it.
    """

    def __init__(self) -> None:
        self._candidates: dict[str, _Successor] = {}  # By deployment id.

    def update(self, now_s: float, deployment_id: str, note: str, wants_worker: bool, workers: int) -> None:
        """Records the message of a candidate. `workers` is the number of own workers that hold resources."""
        limit = None
        if wants_worker:
            limit = self.worker_limit(now_s)  # All candidates share one preemption.
            if limit is None and workers:
                limit = workers - 1
        self._candidates[deployment_id] = _Successor(now_s + LEASE_S, note, limit)

    def worker_limit(self, now_s: float) -> int | None:
        """Returns the number of workers that may run during a preemption. Otherwise returns None."""
        for candidate in self._alive(now_s):
            if candidate.worker_limit is not None:
                return candidate.worker_limit
        return None

    def note(self, now_s: float) -> str:
        """Returns the text about the candidates for the status, or ""."""
        if self.worker_limit(now_s) is not None:
            return "It stops one worker, because a new deployment needs the resources to start."
        return next((candidate.note for candidate in self._alive(now_s) if candidate.note), "")

    def _alive(self, now_s: float) -> list[_Successor]:
        self._candidates = {key: value for key, value in self._candidates.items() if now_s < value.expires_s}
        return list(self._candidates.values())
