"""The supervisor of one deployment of a stage. It replaces the previous deployment, and then keeps its workers running.

`Phase` lists the steps of the replacement. The supervisor takes them itself, so they continue without the process that
has called `map_topic`. Several deployments can do that at once, and the group coordinator keeps the one that is stored
last. A supervisor ends another one only if that one had stored its deployment, and the entry was its own afterwards.
It therefore never ends a later deployment. A supervisor that is not ended in this way reads the entry, and ends itself.
That includes a supervisor in another Ray cluster, of which this one sees only the entry and the group's members.
The exception is the deployment that the entry keeps as the previous one. It ends only its workers, and stands by.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import ray

from rayqueue.admin.replay import recount_letters
from rayqueue.admin.runner import OperationRunner
from rayqueue.client.admin.stages import CODE_IS_LOST, STAGE_POLL_INTERVAL_S, STOP_TIMEOUT_S
from rayqueue.common.health.stages import PAUSED_STATES, StageState, StageStatus
from rayqueue.common.health.status import MAX_LISTED
from rayqueue.common.protocol.api import MAX_SHORT_LIST
from rayqueue.common.protocol.stages import (
    FINAL_STATES,
    MAX_SCALED_WORKERS,
    FailedDeployment,
    LetterRange,
    Release,
    StageActivity,
    StageReport,
    join_targets,
)
from rayqueue.common.ray.named_actors import is_restarted
from rayqueue.common.util.error_text import summary, with_traceback
from rayqueue.errors import (
    AuthorizationError,
    ConfigError,
    RayQueueError,
    RequestTimeout,
    StageFailed,
    StageNotFound,
    UnknownTopicOrPartition,
    UnsupportedVersion,
)
from rayqueue.pipelines.stages.control import resources, stored_spec
from rayqueue.pipelines.stages.control.autoscaler import Autoscaler, explain_idle_workers
from rayqueue.pipelines.stages.control.cluster_client import deployment_of, failed_deployment, stage_report
from rayqueue.pipelines.stages.control.cluster_view import CLUSTER_TIMEOUT_S, ClusterView
from rayqueue.pipelines.stages.control.first_offsets import find_first_offsets
from rayqueue.pipelines.stages.control.pool import CHECK_INTERVAL_S, WorkerPool, start_task, wait_for_event
from rayqueue.pipelines.stages.control.rollout import (
    HELD_BY_OLD_WORKER,
    PROGRESS_DEADLINE_S,
    Decision,
    Preemption,
    PreemptionState,
    Rollout,
    StandbyStep,
    Step,
    Successors,
    decide_standby,
)
from rayqueue.pipelines.stages.control.supervisor_handle import (
    RESPONSE_TIMEOUT_S,
    UNREACHABLE,
    SupervisorHandle,
    SupervisorName,
    find_others,
    supersede_candidates,
)
from rayqueue.pipelines.stages.control.supervisor_log import open_supervisor_log
from rayqueue.pipelines.stages.failures import FailureReport
from rayqueue.pipelines.stages.messages import (
    Fields,
    Phase,
    PreemptionResponse,
    StatusResponse,
    SupervisorState,
    fields_of,
    from_fields,
    spec_from_fields,
)
from rayqueue.pipelines.stages.pickled_code import function_name
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.waiting import is_outage

log = logging.getLogger("rayqueue.stage")

# A stage with a fixed number of workers reads its lag and the number of its partitions this often.
DESCRIBE_INTERVAL_S = 5.0
# After a failure of the stage, the other workers have this time to finish their batches.
FAILURE_GRACE_S = 30.0
# A deployment fails if this many workers die before one has constructed the class or has passed the trial.
MAX_FAILED_STARTS = 3
RETIREMENT_POLL_INTERVAL_S = 0.05


class Supervisor:
    """Runs one deployment. Ray restarts its actor, after which it starts new workers.

    It ends its actor when the deployment has been stopped or deleted, or has been replaced and cannot return. After a
    failure, it stays to report it.

    Args:
        worker_class: The class of the workers' actors.
        spec: The fields of the `StageSpec`.
        predecessor_id: The deployment that was active when `map_topic` was called, or "".
        old_letters: The fields of the `LetterRange`s with which a new stage skips the existing dead letters.

    Attributes:
        handlers: The method for each kind of message.
    """

    def __init__(
        self,
        worker_class: type,
        spec: Fields,
        predecessor_id: str,
        old_letters: list[tuple[bytes, int, int, int]],
    ) -> None:
        self._spec = spec_from_fields(spec)
        open_supervisor_log(self._spec)
        self._name = SupervisorName.of(self._spec)
        self._id = self._spec.deployment_id
        self._old_letters = [LetterRange(*letters) for letters in old_letters]
        self._is_restarted = is_restarted()
        if self._is_restarted:
            log.info("Ray has restarted the supervisor of the stage %r. Its workers ended with it.", self._spec.label)
        else:
            log.info(
                "Deploying the stage %r. The running deployment is %s.", self._spec.label, predecessor_id[:8] or "none"
            )
        self._changed = asyncio.Event()
        self._cluster = ClusterView(self._spec)
        self._create_pool = partial(WorkerPool, self._spec, worker_class, self._changed.set, self._fail)
        self._pool = self._create_pool(self._is_restarted)
        self._autoscaler = Autoscaler(self._spec.min_workers, self._spec.max_workers, self._spec.downscale_delay)
        self._phase = Phase.CANDIDATE
        # These objects decide how the deployment replaces its predecessor, and how it makes way for a successor.
        self._rollout = Rollout(time.monotonic(), predecessor_id, self._is_restarted)
        self._preemption = Preemption()
        self._successors = Successors()
        self._replaces_running = False
        self._replaced_ms = 0  # Identifies the entry that the deployment has decided to replace.
        self._replacing: asyncio.Task[None] | None = None
        self._recounting: asyncio.Task[None] | None = None
        self._recount_problem = ""
        self._start_problem = ""
        self._failure = ""
        self._has_failed_to_deploy = False
        self._stop_response_deadline_s: float | None = None  # Until then, a caller of `stop` waits for the response.
        self._logged: dict[str, str] = {}  # The last text for each subject of `_log_change`.
        self._running = start_task(self._run(), "The supervisor cannot continue", self._fail)
        self.handlers: dict[str, Callable[..., Awaitable[Any]]] = {
            "describe": self.describe,
            "status": self.status,
            "stop": self.stop,
            "await_deployment": self.await_deployment,
            "cancel_deployment": self.cancel_deployment,
            "digests": self.digests,
            "supersede": self.supersede,
            "retire": self.retire,
            "update_successor": self.update_successor,
            "announce": self.announce,
            "count_failure": self.count_failure,
            "judge": self.judge,
        }

    # Messages of handles

    async def describe(self) -> Fields:
        """Returns a `SupervisorState`, without a request to the cluster."""
        state, reason = self._state_and_reason()
        description = SupervisorState(
            phase=self._phase.value,
            state=state,
            reason=reason,
            connection=dict(self._spec.connection),
            is_deployed=self._is_deployed(),
            # The caller keeps waiting during a preemption, because the resources are about to become free.
            is_blocked=self._rollout.is_blocked(time.monotonic()) and not self._preemption.is_active,
            # After a failed trial, the caller waits until the previous version is the current one again.
            failure=self._failure if self._has_failed_to_deploy and not self._is_falling_back() else "",
        )
        return fields_of(description)

    async def status(self) -> Fields:
        """Returns a `StatusResponse`. The lag is unknown if the cluster does not respond."""
        spec = self._spec
        stage = await self._cluster.describe()
        if stage is not None and (stage.state in PAUSED_STATES) != self._cluster.control.is_paused:
            await self._cluster.try_update()  # A user has paused or resumed the stage since the last report.
        ready = self._pool.ready
        report = self._report()
        entry = self._cluster.own_entry
        if entry is not None and entry.report.state != report.state:  # The caller may ask the cluster next.
            await self._send(report)
        state: Any = report.state
        # The figures come from the cluster, which may be down or may not have the stage yet. The rest is known here.
        status = StageStatus(spec.name, spec.group_id, spec.source, "", state)
        if spec.is_source:
            status = replace(status, source=spec.source_options["origin"], ledger=spec.source)
        if stage is not None and stage.subscription == spec.source:
            status = stage
        activity = None if self._pool.is_stopping else self._pool.activity.summarize(time.monotonic())
        status = replace(
            status,
            name=spec.name,
            target=join_targets(spec.targets),
            is_sink=not spec.targets,
            dead_letter_topic=spec.dead_letter_topic or "",
            state=state,
            reason=" ".join(filter(None, [report.reason, status.wait_reason if state == "running" else ""])),
            error=self._error(),
            workers=ready,
            pending_workers=report.pending_workers,
            restarts=report.restarts,
            busy_fraction=None if activity is None else activity.busy_fraction,
            mean_batch_size=None if activity is None else activity.mean_batch_size or None,
        )
        is_current = self._cluster.own_entry is not None
        response = StatusResponse(fields_of(status), is_current, is_replaced=self._is_way_back())
        failure = self._other_failure()
        if failure is not None and failure.deployment_id != self._cluster.release.previous_id:
            response = replace(response, failed_successor=failure.deployment_id, successor_failure=failure.error)
        return fields_of(response)

    async def stop(self, timeout_s: float) -> Fields:
        """Lets the workers commit, kills those that have not done so in time, and returns the final status."""
        self._stop_response_deadline_s = time.monotonic() + timeout_s + 4 * CLUSTER_TIMEOUT_S
        self._pool.stop(timeout_s, "A user or a later deployment has stopped this one.")
        await asyncio.shield(self._pool.supervising)
        await self._send(self._report())
        if self._phase is Phase.CANDIDATE:
            await self._update_predecessor()  # The caller kills this actor next.
        return await self.status()

    # Messages of the process that deploys

    async def await_deployment(self) -> Fields:
        """Works like `describe`, and shows that the call of `map_topic` still waits for the outcome."""
        if self._cluster.is_refused:  # Without a caller, the supervisor has restarted, and it keeps retrying.
            self._fail(f"The supervisor of the stage cannot log in. {self._cluster.problem}")
        is_on_trial = self._is_deployed() and self._is_stored_on_trial()
        # The coordinator must know of the result before the call returns, so that no fallback can follow.
        awaits_result = is_on_trial and self._pool.has_committed
        # A filter can go without a row for days.
        if is_on_trial and not awaits_result and not self._pool.has_empty_result:
            awaits_result = self._has_waiting_input(await self._cluster.describe()) or self._pool.has_committed
        description = await self.describe()
        self._rollout.on_caller_poll(time.monotonic(), will_return=description["is_blocked"])
        return description | {"awaits_result": awaits_result}

    def _has_waiting_input(self, stage: StageStatus | None) -> bool:
        """Returns whether a call of the function is about to start."""
        if stage is None or stage.lag is None:  # The call returns if the workers report the outage.
            return not self._cluster.control.is_paused
        # The records can be spread so that each partition has less than a batch.
        has_full_batch = stage.lag >= self._spec.batch_size * max(self._cluster.partitions, 1)
        waits_for_batch = self._spec.batch_wait_timeout > PROGRESS_DEADLINE_S and not has_full_batch
        has_input = (stage.lag > 0 and not waits_for_batch) or stage.is_resending
        return has_input and not stage.wait_reason and not self._cluster.control.is_paused

    async def digests(self) -> Fields:
        """Returns the `Digests` of the deployment. It has none without a name or a label."""
        return dict(self._spec.digests)

    async def cancel_deployment(self) -> bool:
        """Withdraws the deployment unless it has begun to replace its predecessor, and returns whether it does so."""
        if self._phase is not Phase.CANDIDATE:
            return False
        self._rollout.cancel()
        self._changed.set()
        return True

    async def supersede(self, deployment_id: str) -> None:
        """Notes that `map_topic` has been called again."""
        self._rollout.supersede(deployment_id)
        self._changed.set()

    # Messages of other actors

    async def retire(self) -> list[int] | None:
        """Returns None while the deployment can have workers in the group, and then the records that it has failed."""
        self._changed.set()  # The loop reads the entry, and ends the workers if that names another deployment.
        return None if self._phase in (Phase.REPLACING, Phase.ACTIVE) else self._pool.failing_records

    async def update_successor(self, deployment_id: str, note: str, needs: list[str]) -> str:
        """Receives the state of a later deployment, and returns the value of a `PreemptionResponse`.

        Args:
            deployment_id: The later deployment.
            note: What the status of the stage should show about it, or "".
            needs: The names of the resources for which it wants to preempt a worker. It repeats the request.
        """
        can_help = not {HELD_BY_OLD_WORKER, *resources.needed_by(self._spec.actor_options)}.isdisjoint(needs)
        self._successors.update(time.monotonic(), deployment_id, note, can_help, self._pool.scheduled)
        self._changed.set()
        limit = self._successors.worker_limit(time.monotonic())
        if not can_help or limit is None:
            return PreemptionResponse.REFUSED.value
        return (PreemptionResponse.GRANTED if self._pool.scheduled <= limit else PreemptionResponse.PENDING).value

    async def announce(self, worker_id: str, record_ids: Sequence[int]) -> int:
        return self._pool.announce(worker_id, record_ids)

    async def count_failure(self, worker_id: str, successes: int, record_id: int) -> int:
        return self._pool.count_failure(worker_id, successes, record_id)

    async def judge(self, worker_id: str, report: Fields) -> str:
        """Receives a `FailureReport`, and returns the value of a `Verdict`."""
        return self._pool.judge(worker_id, from_fields(FailureReport, report)).value

    # The state

    def _is_deployed(self) -> bool:
        return self._phase is Phase.ACTIVE and self._pool.has_constructed and not self._has_failed_to_deploy

    def _is_stored_on_trial(self) -> bool:
        return self._cluster.own_entry is not None and self._cluster.release.is_on_trial

    def _is_way_back(self) -> bool:
        return self._id in self._cluster.release.standby_ids

    def _is_returning(self) -> bool:
        return self._rollout.is_return and self._phase in (Phase.CANDIDATE, Phase.STORING)

    def _is_falling_back(self) -> bool:
        """Returns whether the deployment has failed its trial, and the previous one is about to take its place."""
        entry = self._cluster.own_entry
        is_stopped = entry is None or entry.stop_timeout_ms is not None or self._stop_response_deadline_s is not None
        has_failed_trial = self._has_failed_to_deploy and self._is_stored_on_trial()
        return has_failed_trial and self._cluster.has_standby and not is_stopped

    def _other_failure(self) -> FailedDeployment | None:
        """Returns the failure of another deployment that the stage must show."""
        failure = self._cluster.release.failure
        return None if self._cluster.own_entry is None or self._cluster.release.failure_of(self._id) else failure

    def _note_on_others(self) -> str:
        """Returns the text about other deployments for the status, or ""."""
        if (note := self._successors.note(time.monotonic())) or (failure := self._other_failure()) is None:
            return note
        label = f" of the version {failure.version!r}" if failure.version else ""
        reason = failure.error.partition("\n")[0]
        if failure.deployment_id == self._cluster.release.previous_id:
            return f"The return{label} has failed, so the rollback has changed nothing. {reason}"
        return f"A new deployment{label} has failed, so the previous one continues. {reason}"

    def _is_suspended(self) -> bool:
        """Returns whether the stage must have no workers, because of a pause or a seek."""
        # `map_topic` reports a broken class even for a paused stage, so a worker must construct it first.
        is_awaited = self._rollout.is_caller_waiting(time.monotonic()) and not self._is_restarted
        if self._cluster.own_entry is None or (is_awaited and not self._pool.has_constructed):
            return False
        return self._cluster.control.excludes_workers or self._cluster.is_draining

    def _fail(self, error: str) -> None:
        if not self._failure:
            log.error("A deployment of the stage %r has failed: %s", self._spec.label, error)
            has_failed_trial = self._is_stored_on_trial() and not self._pool.has_committed
            self._has_failed_to_deploy = not self._is_deployed() or has_failed_trial
            self._failure = error
            self._pool.stop(FAILURE_GRACE_S, "The deployment has failed.")
            self._changed.set()

    def _error(self) -> str:
        other = self._other_failure()
        return self._failure or (self._pool.error if other is None else other.error)

    def _state_and_reason(self) -> tuple[StageState, str]:
        """Returns the state of the deployment, and the reason for it."""
        if self._failure:
            reason = self._failure.partition("\n")[0]
            if self._is_falling_back():
                return "starting", f"The new deployment has failed, so the previous one returns. {reason}"
            return "failed", reason
        if self._pool.is_stopping:
            return "stopped" if self._pool.supervising.done() else "stopping", ""
        if problem := self._cluster.problem or self._start_problem:
            return "retrying", problem
        if self._is_suspended():
            if self._cluster.control.is_paused:
                return "pausing" if self._pool.ready or self._pool.pending else "paused", ""
            if self._recount_problem:
                return "retrying", self._recount_problem
            return "starting", "It restarts its workers, because its offsets or its dead letters change."
        if self._phase is Phase.CANDIDATE and self._preemption.state is PreemptionState.ROLLING_BACK:
            # The pool is empty on purpose, so it would report a normal start.
            return self._rollout.blocked_state, self._rollout.blocked_reason
        if not self._autoscaler.target:
            return "running", self._note_on_others()
        state, reason = self._pool.state_and_reason()
        reasons = [reason, self._note_on_others()]
        if self._phase is Phase.REPLACING and self._cluster.has_active_workers:
            reasons.append(f"Its old workers have {STOP_TIMEOUT_S:g} s to finish their batches.")
        if state == "running" and self._spec.ordered_calls:
            reasons.append(explain_idle_workers(self._pool.ready, self._cluster.partitions, self._spec.is_source))
        return state, " ".join(filter(None, reasons))

    def _log_change(self, subject: str, text: str) -> None:
        """Logs the result of a check that the loop repeats every second, unless it is the same as before."""
        if self._logged.get(subject) != text:
            self._logged[subject] = text
            log.info("%s: %s", subject, text.strip())

    def _report(self) -> StageReport:
        state, reason = self._state_and_reason()
        if state == "running":
            reason = f"{reason} {self._explain_unread_columns()}".strip()
        return stage_report(state, reason, self._error(), self._pool.pending, self._pool.restarts)

    def _explain_unread_columns(self) -> str:
        omitted = {name for names in self._pool.omitted_fields.values() for name in names}
        if not (names := self._cluster.unread_columns or sorted(omitted)):
            return ""
        # The sample of another deployment could miss a rare field again.
        remedy = "Deploy it again with them in value_schema" if omitted else "Deploy it again to read them"
        return (
            f"Its input has gained columns that it does not read, such as {', '.join(names[:MAX_LISTED])}. {remedy}, "
            "or pass columns to leave them out."
        )

    async def _send(self, report: StageReport) -> bool:
        """Returns whether the cluster has responded. It ignores the report unless the entry is this deployment's."""
        busy_actors = self._pool.busy_actors()[:MAX_SHORT_LIST]
        activity = self._pool.activity.summarize(time.monotonic(), self._cluster.backlog_rate.per_second)
        if activity is None and not self._autoscaler.target:
            activity = StageActivity(0.0, 0.0)  # It distinguishes an idle stage from one whose workers cannot connect.
        has_failed_to_start = self._has_failed_to_deploy and not self._is_restarted and not self._rollout.is_return
        return await self._cluster.try_update(
            report=report,
            busy_actors=busy_actors,
            activity=activity,
            has_failed_to_start=has_failed_to_start,
            working_version=self._spec.code_version if self._pool.has_succeeded else "",
            has_passed_trial=self._pool.has_committed and not self._has_failed_to_deploy,
            failure=failed_deployment(self._spec, self._failure) if self._must_store_failure() else None,
        )

    def _must_store_failure(self) -> bool:
        """Returns whether the entry needs the error of a deployment that is not going to be its current one."""
        if not self._has_failed_to_deploy:
            return False
        if self._phase is not Phase.CANDIDATE:
            return self._is_stored_on_trial()
        # A call of `map_topic` that still waits raises the error, so the running stage need not show it.
        return not self._rollout.is_caller_waiting(time.monotonic()) and not self._rollout.is_cancelled

    # The loop

    async def _run(self) -> None:
        # The first request imports further modules. Later, an upgrade may have replaced their files.
        await self._cluster.describe()
        while True:
            self._changed.clear()
            if self._phase is Phase.STANDBY:
                await self._stand_by()
                continue
            await self._pool.check_resources()
            self._check_start()
            report = self._report()
            self._log_change("State", f"{report.state}. {report.reason}")
            has_failure = self._must_store_failure()
            is_sent = await self._send(report)
            if self._phase in (Phase.CANDIDATE, Phase.STORING) and self._cluster.own_entry is not None:
                self._begin_replacing()  # Ray has restarted the supervisor, or a response was lost.
            match self._phase:
                case _ if self._must_retire():
                    self._retire()
                case Phase.CANDIDATE:
                    await self._prepare(is_entry_fresh=is_sent, is_failure_stored=is_sent and has_failure)
                case Phase.STORING:
                    await self._store()
                case Phase.REPLACING | Phase.ACTIVE:
                    self._follow_entry(has_reported_end=is_sent and report.state in FINAL_STATES)
                    if self._is_suspended():
                        self._suspend()
                    else:
                        await self._scale()
            await wait_for_event(self._changed, CHECK_INTERVAL_S)

    def _check_start(self) -> None:
        """Fails a deployment whose workers keep dying, and notes for how long it has been blocked otherwise."""
        pool = self._pool
        # A boot script deploys the same version again, possibly while a service is down. Errors of the calls then show
        # no broken version. An error of the first constructor must still reach the script, which repeats the call.
        code_version = self._spec.code_version
        if pool.has_constructed and code_version and code_version == self._cluster.control.working_version:
            pool.assume_has_worked()
        # An idle version has made no call that could kill a worker. Its workers die with their node, for example.
        may_call = self._has_waiting_input(self._cluster.stage)
        is_unproven = self._is_stored_on_trial() and not pool.has_succeeded and may_call
        # After a restart, the class may have worked for months, so the supervisor keeps trying.
        if pool.keeps_dying and (is_unproven or (not pool.has_constructed and not self._is_restarted)):
            # The caller keeps waiting, so that it gets the error instead of a warning.
            self._rollout.reset_progress_deadline()
            if pool.restarts >= MAX_FAILED_STARTS:
                step = "completed a call" if pool.has_constructed else "constructed the class"
                self._fail(
                    f"{pool.restarts} workers have died before one had {step}. Check their memory and Ray's logs, and "
                    f"deploy the stage again.\n{pool.error}"
                )
        else:
            self._rollout.observe(time.monotonic(), *self._state_and_reason())

    def _exit(self) -> None:
        """Ends the actor, unless a caller of `stop` waits for its response. Such a caller ends the actor itself."""
        if self._stop_response_deadline_s is not None and time.monotonic() < self._stop_response_deadline_s:
            return
        if self._pool.supervising.done():
            log.info("The supervisor exits, because its deployment has ended.")
            stored_spec.forget(self._spec.deployment_id)
            ray.kill(ray.get_runtime_context().current_actor)

    # Before the deployment is stored

    async def _prepare(self, is_entry_fresh: bool, is_failure_stored: bool) -> None:
        """Lets one worker construct the class while the predecessor runs, and decides whether to replace that."""
        if self._pool.is_stopping and not self._failure:
            self._rollout.cancel()  # A user has stopped the stage through its handle.
        if self._rollout.is_return:
            if self._cluster.release.previous_id != self._id:
                self._rollout.cancel()
            elif self._failure:  # The deployment stands by again when the coordinator has its error.
                await self._update_predecessor()
                return
        elif self._was_replaced():  # Ray has restarted the supervisor. Its predecessor may have returned since.
            self._rollout.cancel()
        step = Step.WAIT
        if is_entry_fresh:
            await self._cluster.describe()
            await self._notice_remote_successor()
            step, reason, self._replaces_running = self._decide(await self._is_predecessor_only_silent())
            self._log_change("Rollout", f"{step.value} {reason}")
        # A cancellation also takes effect while the cluster is down.
        if step is Step.WITHDRAW or self._rollout.is_cancelled:
            self._rollout.cancel()
            self._pool.stop(0, "The deployment is withdrawn.")
            await self._update_predecessor()
            self._exit()
        elif step is Step.STORE:
            self._replaced_ms = 0 if self._cluster.entry is None else self._cluster.entry.deployed_ms
            await self._store()
        elif self._failure:
            await self._update_predecessor()
            if is_failure_stored:
                self._exit()  # The running deployment reports the failure from now on.
        elif is_entry_fresh:
            await self._find_resources()

    def _was_replaced(self) -> bool:
        """Returns whether the candidate has already been the current deployment."""
        recorded_ids = [recorded.deployment_id for recorded in self._cluster.control.deployments]
        return self._id in (self._cluster.release.withdrawn_id, *recorded_ids)

    async def _notice_remote_successor(self) -> None:
        """Gives way to a later deployment in another Ray cluster, which cannot send the message `supersede`."""
        name = self._current_supervisor()
        if name is None or not self._rollout.may_be_overtaken_by(time.monotonic(), name.deployment_id):
            return
        if await asyncio.to_thread(SupervisorHandle.find, name) is None:
            self._rollout.supersede(name.deployment_id)

    def _current_supervisor(self) -> SupervisorName | None:
        if self._cluster.entry is None:
            return None
        current = self._cluster.entry.deployment
        return self._name._replace(name=current.name, deployment_id=current.deployment_id)

    async def _is_predecessor_only_silent(self) -> bool:
        """Returns whether the predecessor is alive or restarts, although the cluster has no report of it."""
        name = self._current_supervisor()
        is_silent = self._cluster.stage is not None and self._cluster.stage.state == "not running"
        if name is None or not is_silent or name.deployment_id != self._rollout.predecessor_id:
            return False
        return await asyncio.to_thread(SupervisorHandle.find, name) is not None

    def _decide(self, is_only_silent: bool) -> Decision:
        entry = self._cluster.entry
        stage = self._cluster.stage
        if entry is None:
            current_id = ""
            current_state: StageState | None = None
        elif stage is None:
            return Decision(Step.WAIT, "The cluster did not respond.")
        else:
            current_id = entry.deployment.deployment_id
            # Ray has restarted during a pause. No version is left to protect, and a user can only resume this one.
            current_state = "not running" if stage.reason == CODE_IS_LOST else stage.state
            if is_only_silent:
                current_state = "starting"
            # The current deployment has failed its trial. A new one keeps the way back to the previous version.
            if self._rollout.is_return and self._cluster.release.failure_of(current_id) and current_state == "starting":
                current_state = "failed"
        is_ready = self._pool.has_constructed
        return self._rollout.decide(time.monotonic(), current_id, current_state, is_ready, bool(self._failure))

    async def _find_resources(self) -> None:
        """Starts the candidate's worker, and preempts an old worker for it if Ray has no other resources."""
        pool = self._pool
        preemption = self._preemption
        # A worker that Ray is starting already uses its resources, so their use proves nothing for some time.
        is_first_check = not pool.pending and not pool.restarts
        if preemption.state is PreemptionState.IDLE and pool.is_locked_out:
            preemption.request(time.monotonic(), [HELD_BY_OLD_WORKER])
        elif preemption.state is PreemptionState.IDLE and (is_first_check or pool.missing_resources):
            needs = await asyncio.to_thread(_find_needs, self._spec)
            if self._rollout.is_cancelled:
                return  # The user has pressed Ctrl-C during that call, so no old worker must be interrupted.
            if needs:
                preemption.request(time.monotonic(), needs)
        was_requested = preemption.state is PreemptionState.REQUESTED
        response = await self._update_predecessor()
        if was_requested and response is not PreemptionResponse.REFUSED:
            # The time in which the old worker finishes its batch is not a lack of resources.
            pool.restart_waits()
            self._rollout.reset_progress_deadline()
        preemption.advance(time.monotonic(), response, self._rollout.is_blocked(time.monotonic()))
        if preemption.needs:
            self._log_change(f"Preemption for {', '.join(preemption.needs)}", preemption.state.value)
        if preemption.state is PreemptionState.ROLLING_BACK:
            pool.resize(0, "The old worker needs its resources back.")
        elif preemption.is_for_lock and response is PreemptionResponse.PENDING:
            # A new process has neither the error nor the backoff of the earlier attempts.
            pool.resize(0, "The worker starts again when the old one has ended.")
        else:
            pool.resize(1, "One worker tests the new version.")

    async def _update_predecessor(self) -> PreemptionResponse | None:
        """Sends the candidate's state to the supervisor of the entry. Returns None if that does not respond."""
        if (name := self._current_supervisor()) is None:
            return None
        update: dict[str, Any] = {"deployment_id": self._spec.deployment_id, "note": "", "needs": []}
        if not self._pool.is_stopping:
            if self._preemption.is_active:
                update["needs"] = self._preemption.needs
            if self._rollout.is_blocked(time.monotonic()):
                subject = "The previous version" if self._rollout.is_return else "A new deployment"
                update["note"] = f"{subject} is {self._rollout.blocked_state}. {self._rollout.blocked_reason}"
        return await asyncio.to_thread(_send_update, name, update)

    async def _store(self) -> None:
        """Makes the deployment the stage's current one. A request that times out may still do so, and is repeated."""
        self._phase = Phase.STORING
        previous = self._cluster.entry
        letters = self._old_letters if previous is None else []
        is_return = self._rollout.is_return
        try:
            await self._cluster.update(
                # The stored form has the number of workers from the last scaling.
                deployment=self._cluster.release.previous if is_return else deployment_of(self._spec),
                letters=letters,
                holds_source=self._spec.wants_hold,
                replaces_running=self._replaces_running
                and not self._spec.is_source,  # A source has no function to try.
                is_return=is_return,
                replaced_ms=self._replaced_ms,
            )
        except (ConfigError, AuthorizationError, UnknownTopicOrPartition) as error:
            self._phase = Phase.CANDIDATE
            self._fail(f"The cluster rejects the deployment: {summary(error)}.\n{with_traceback(error)}")
        except RayQueueError as error:
            log.debug("Failed to store the stage %r: %s", self._spec.label, error)
        else:
            if self._cluster.own_entry is None:  # A later command has overtaken the deployment.
                self._phase = Phase.CANDIDATE
                return
            if previous is not None and previous.deployment.deployment_id != self._cluster.release.previous_id:
                stored_spec.forget(previous.deployment.deployment_id)
            self._begin_replacing()

    # After the deployment has been stored

    def _begin_replacing(self) -> None:
        log.info("The cluster has stored this deployment. Any old workers now finish their batches.")
        self._phase = Phase.REPLACING
        self._preemption = Preemption()
        if self._rollout.is_return or self._is_restarted:  # The version may have worked for months.
            self._pool.assume_has_worked()
        self._pool.restart_waits()
        self._rollout.reset_progress_deadline()
        self._replacing = start_task(self._replace_predecessors(), "Failed to complete the deployment", self._fail)
        self._changed.set()

    async def _replace_predecessors(self) -> None:
        """Lets the old workers commit. The new ones would fence them, and their calls would then be repeated."""
        had_workers = self._cluster.has_active_workers and not self._is_restarted
        release = self._cluster.release
        stops, standby = await asyncio.to_thread(_plan_stops, self._name, self._rollout.successor_ids, release)
        if had_workers and not stops and standby is None:
            log.info(
                "Waiting for the old workers to leave the group, because their supervisor is not in this Ray cluster."
            )
            await self._wait_for_empty_group()
        # The entry is read after the list of supervisors. If it is still this one's, none of them is a later one.
        while stops and not await self._cluster.try_update():
            await asyncio.sleep(CHECK_INTERVAL_S)
        if self._cluster.own_entry is not None:
            await asyncio.gather(*(asyncio.to_thread(stop) for stop in stops))
            excused = [] if standby is None else await self._wait_for_retirement(standby)
            if self._is_stored_on_trial():
                self._pool.begin_trial(excused)
            await self._store_first_offsets()
            if self._cluster.control.account.is_stale:  # This saves the first worker, which has loaded its model.
                await self._recount()
            self._pool.restart_waits()
            log.info("The workers may join the group, because no earlier deployment is left.")
            self._pool.activate()
            self._phase = Phase.ACTIVE
            self._changed.set()

    async def _wait_for_retirement(self, standby: SupervisorHandle) -> list[int]:
        """Waits until the previous deployment has ended its workers. Returns the records that it has failed."""
        deadline_s = time.monotonic() + STOP_TIMEOUT_S + RESPONSE_TIMEOUT_S
        while time.monotonic() < deadline_s and not self._pool.is_stopping:
            try:
                records: list[int] | None = await asyncio.to_thread(standby.call, "retire")
            except StageNotFound:
                return []
            except RequestTimeout:  # Ray can need longer to notice the loss of its node, and then restarts it.
                continue
            except StageFailed, UnsupportedVersion:
                break
            if records is not None:
                return records
            await asyncio.sleep(RETIREMENT_POLL_INTERVAL_S)
        # A supervisor that hangs cannot return either. This one ends its workers after a failure or a rollback.
        if not self._pool.is_stopping and await self._cluster.try_update() and self._cluster.own_entry is not None:
            await asyncio.to_thread(standby.kill)
        return []

    async def _store_first_offsets(self) -> None:
        """The hold of a named stage exists by now, so retention cannot pass the offsets that this finds."""
        while not self._pool.is_stopping:
            try:
                first = await asyncio.to_thread(find_first_offsets, self._spec)
                offsets = [(self._spec.source_id, *position) for position in first.offsets.items()]
                await self._cluster.update(first_offsets=offsets, function=function_name(self._spec))
                if first.offsets:
                    log.info("The stage starts at these offsets, by partition: %s", first.offsets)
                break
            except RayQueueError as error:
                if not is_outage(error):
                    raise
                self._start_problem = f"It cannot find its first offsets: {summary(error)}."
            await asyncio.sleep(CHECK_INTERVAL_S)
        self._start_problem = ""

    async def _wait_for_empty_group(self) -> None:
        """Waits for the workers in another Ray cluster. Their supervisor stops them when it has read the entry."""
        deadline_s = time.monotonic() + CHECK_INTERVAL_S + STOP_TIMEOUT_S
        while time.monotonic() < deadline_s and not self._pool.is_stopping:
            stage = await self._cluster.describe()
            if stage is not None and not stage.workers:
                return
            await asyncio.sleep(STAGE_POLL_INTERVAL_S)

    def _follow_entry(self, has_reported_end: bool) -> None:
        """Applies what users have stored in the entry, and ends the deployment if the entry is no longer its own."""
        entry = self._cluster.own_entry
        if entry is None:
            self._pool.stop(STOP_TIMEOUT_S, "The stage has been deployed again or deleted.")
            self._exit()
            return
        # Clients recognize a source only after its first commit, so they can accept a minimum of 0 until then.
        minimum = max(entry.deployment.min_workers, 1 if self._spec.is_source else 0)
        self._autoscaler.set_limits(minimum, entry.deployment.max_workers)
        if entry.report.state == "failed":  # Ray may have restarted the supervisor since then.
            self._fail(entry.report.error)
        elif self._is_stored_on_trial() and (failure := self._cluster.release.failure_of(self._id)):
            self._fail(failure.error)
        if entry.stop_timeout_ms is not None or entry.report.state == "stopped":
            self._pool.stop((entry.stop_timeout_ms or 0) / 1000, "A user has stopped the stage.")
            # The user's command waits for the final report, so the supervisor stays until the cluster has it.
            if has_reported_end:
                self._exit()

    def _suspend(self) -> None:
        """Ends the workers, and counts the dead letters if that is necessary."""
        control = self._cluster.control
        if self._phase is not Phase.ACTIVE:
            return  # The workers cannot join the group yet.
        self._pool.resize(0, "The stage is paused." if control.is_paused else "Its offsets change.", STOP_TIMEOUT_S)
        if not control.account.is_stale:
            self._recount_problem = ""
        elif self._recounting is None or self._recounting.done():
            self._recounting = start_task(self._recount(), "Failed to count the dead letters", self._fail)

    async def _recount(self) -> None:
        runner = OperationRunner(self._spec.connection)
        try:
            await runner.run_async(recount_letters, self._spec.group_id, is_supervisor=True)
            await self._cluster.update()
            self._recount_problem = ""
        except RayQueueError as error:
            self._recount_problem = f"It cannot count its dead letters: {summary(error)}."

    async def _scale(self) -> None:
        """Chooses the number of workers."""
        if self._pool.is_stopping:
            return
        autoscaler = self._autoscaler
        cluster = self._cluster
        interval_s = DESCRIBE_INTERVAL_S if autoscaler.is_fixed and cluster.partitions else CHECK_INTERVAL_S
        if time.monotonic() - cluster.described_s >= interval_s:
            await cluster.describe()
        if not autoscaler.target:
            await cluster.check_room()
        if cluster.stage is not None and self._spec.targets:
            self._log_change("Room", cluster.stage.wait_reason or "It does not wait for room.")
        # The first worker stays until it has constructed the class, even if the stage has no input.
        if not autoscaler.is_fixed and cluster.stage is not None and self._is_deployed():
            useful = cluster.partitions if self._spec.ordered_calls else MAX_SCALED_WORKERS
            if self._pool.is_rate_limited:  # Short pauses leave the workers busy and the stage in the state "running".
                useful = autoscaler.target
            autoscaler.observe(time.monotonic(), self._pool.utilizations(), cluster.stage, useful)
        limit = self._successors.worker_limit(time.monotonic())
        if limit is not None:
            self._pool.resize(min(autoscaler.target, limit), "A new deployment preempts one worker.", STOP_TIMEOUT_S)
        elif self._phase is Phase.ACTIVE or self._pool.has_constructed:
            # A worker that starts after the activation aborts the transaction of its predecessor first.
            self._pool.resize(autoscaler.target, autoscaler.reason)

    # After the deployment has been replaced

    def _must_retire(self) -> bool:
        """Returns whether the deployment must stand by, and is not returning."""
        release = self._cluster.release
        if not self._is_way_back():
            return False
        is_wanted = release.wants_previous and release.previous_id == self._id
        return not is_wanted if self._is_returning() else not self._failure

    def _retire(self) -> None:
        self._pool.stop(STOP_TIMEOUT_S, "Another deployment is the current one.")
        if self._replacing is not None:
            self._replacing.cancel()
        if self._pool.supervising.done():
            self._phase = Phase.STANDBY
            self._failure = ""
            self._has_failed_to_deploy = False
            self._changed.set()

    async def _stand_by(self) -> None:
        """Reads the entry, which also shows the coordinator that the deployment can return."""
        cluster = self._cluster
        if await cluster.try_update():
            step = decide_standby(self._id, cluster.entry, cluster.release)
            self._log_change("Standby", step.value)
            if step is StandbyStep.END or self._stop_response_deadline_s is not None:
                self._exit()
            elif step is StandbyStep.RETURN:
                await self._begin_return()
                return
        await wait_for_event(self._changed, CHECK_INTERVAL_S)

    async def _begin_return(self) -> None:
        assert self._cluster.entry is not None
        current_id = self._cluster.entry.deployment.deployment_id
        if self._cluster.release.failure_of(current_id) is None:  # A rollback is the user's latest command.
            await asyncio.to_thread(supersede_candidates, self._name, current_id, CLUSTER_TIMEOUT_S)
        if self._stop_response_deadline_s is not None:
            return
        self._rollout = self._rollout.for_return(time.monotonic(), current_id)
        self._preemption = Preemption()
        self._successors = Successors()
        self._pool = self._create_pool()
        self._autoscaler = Autoscaler(self._spec.min_workers, self._spec.max_workers, self._spec.downscale_delay)
        self._start_problem = ""
        self._phase = Phase.CANDIDATE


def _find_needs(spec: StageSpec) -> list[str]:
    """Returns the resources in use that keep a worker from starting. There are none if it fits no node anyway."""
    needed = resources.needed_by(spec.actor_options)
    return resources.in_use(needed) if resources.fits_a_node(needed) else []


def _send_update(name: SupervisorName, update: Fields) -> PreemptionResponse | None:
    if (predecessor := SupervisorHandle.find(name)) is not None:
        with suppress(*UNREACHABLE, UnsupportedVersion):  # The candidate then waits as it does without a preemption.
            return PreemptionResponse(predecessor.call("update_successor", CLUSTER_TIMEOUT_S, **update))
    return None


def _plan_stops(
    own: SupervisorName, later_ids: set[str], release: Release
) -> tuple[list[Callable[[], object]], SupervisorHandle | None]:
    """Returns a function for each supervisor that a deployment must end, if the entry is still its own afterwards.

    It also returns the supervisor of the previous deployment, which stays.
    """
    stops: list[Callable[[], object]] = []
    standby = None
    for other in find_others(own):
        if other.name.deployment_id == release.previous_id:
            standby = other
        if other.name.deployment_id in release.standby_ids:
            continue
        try:
            if other.describe().has_stored:
                stops.append(partial(other.stop, STOP_TIMEOUT_S))
        except (*UNREACHABLE, UnsupportedVersion):
            if other.name.deployment_id not in later_ids:  # Ray may still be starting a later supervisor.
                stops.append(other.kill)
    return stops, standby
