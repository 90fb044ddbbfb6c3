"""The Ray actors of a stage: the supervisor, and the workers that it owns. The workers die with the supervisor.

A named stage outlives an upgrade. Ray then starts its actors with the installed code, but from classes and arguments
that the other release has pickled. Those pickles name every method of the two actor classes, including the private
ones. A method must therefore stay for one release after its last use, and the classes can get no new one. A worker can
also run another release than its supervisor.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import ray

from rayqueue._internal.backoff import doubled
from rayqueue._internal.error_text import last_line, summary, with_traceback
from rayqueue.client.admin.stages import STOP_TIMEOUT_S
from rayqueue.config.clients import ConsumerConfig
from rayqueue.errors import ProducerFenced, RayQueueError, StageFailed
from rayqueue.health.stages import StageDescription, StageState
from rayqueue.protocol.api import MAX_SHORT_LIST
from rayqueue.protocol.stages import FINAL_STATES, StageEntry, StageReport, UpdateStageRequest
from rayqueue.ray_api import private
from rayqueue.stage import stored_spec
from rayqueue.stage.cluster_client import StageClient, stage_report
from rayqueue.stage.policies import Autoscaler, CrashTracker, FailureStreak, choose_slots
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.status import StageStatus, status_from
from rayqueue.stage.worker import StageWorker, WorkerState

log = logging.getLogger("rayqueue.stage")

CHECK_INTERVAL_S = 1.0
CLUSTER_TIMEOUT_S = 5.0
# A worker has this time to respond to a request for its report, unless a call holds the GIL.
REPORT_GRACE_S = 3.0
# A worker that dies before it is ready is replaced after a growing delay.
MIN_RESTART_DELAY_S = 0.1
MAX_RESTART_DELAY_S = 30.0
# After a failure of the stage, the other workers have this time to finish their batches.
FAILURE_GRACE_S = 30.0
# Ray normally starts a worker within this time. A worker that stays ready and idle this long has not died on a record.
STARTUP_S = 15.0

# Ray raises the second error for an actor that its memory monitor has killed.
_DEATHS = (ray.exceptions.RayActorError, ray.exceptions.OutOfMemoryError)


class StageWorkerActor:
    """Runs a `StageWorker` on one thread, and serves the supervisor on the others."""

    def __init__(self, spec: StageSpec, slot: int, supervisor: Any, announces_batches: bool) -> None:
        self._worker = StageWorker(spec, slot, partial(_announce, supervisor, slot), partial(_add_failure, supervisor))
        self._worker.announces_batches = announces_batches

    def run(self) -> Exception | None:
        """Returns the error of `StageWorker.run` without its cause, which the supervisor may be unable to unpickle."""
        try:
            self._worker.run()
        except (StageFailed, ProducerFenced) as error:
            return type(error)(str(error))
        return None

    def report(self, announces_batches: bool) -> SimpleNamespace:
        """Returns the attributes of a `WorkerState`, in a class that a supervisor of any release can unpickle."""
        self._worker.announces_batches = announces_batches
        return SimpleNamespace(**vars(self._worker.report()))

    def stop(self) -> None:
        self._worker.stop()


def _announce(supervisor: Any, slot: int, record_ids: Sequence[int]) -> int:
    deaths: int = ray.get(supervisor.announce.remote(slot, 0, record_ids))
    return deaths


def _add_failure(supervisor: Any, successes: int, record_id: int) -> int:
    actor_id = ray.get_runtime_context().get_actor_id()

    def add(actor: Any) -> int:  # The supervisor's class cannot get a method for this.
        return actor.failures.add(actor_id, successes, record_id)

    length: int = ray.get(supervisor.__ray_call__.remote(add))
    return length


@dataclass
class _Worker:
    """The supervisor's view of one worker. All times are monotonic and in seconds.

    Attributes:
        starting_since_s: The time since which it has been starting. A wait for resources does not count.
        report: Its last report, or None if its process has not responded yet.
        is_ready: Whether it has reported that it is ready, or has announced a call.
        utilization: The fraction of the time between its last two reports in which it was busy.
        silent_since_s: The time since which a request for its report has been waiting, or None.
        stopping_since_s: The time at which it was asked to stop, or None.
        polling: The request for its next report.
        kill_reason: Why the supervisor has killed it, or "".
    """

    actor: Any
    actor_id: str
    created_s: float = field(default_factory=time.monotonic)
    starting_since_s: float = field(default_factory=time.monotonic)
    report: WorkerState | None = None
    is_ready: bool = False
    utilization: float = 0.0
    silent_since_s: float | None = None
    stopping_since_s: float | None = None
    polling: asyncio.Task[None] | None = None
    kill_reason: str = ""

    def may_have_work(self) -> bool:
        """Returns whether the worker is ready, or has not had the time to report its state since it was stopped."""
        since_s = self.stopping_since_s
        return self.is_ready or since_s is None or time.monotonic() - since_s < REPORT_GRACE_S

    def silent_s(self) -> float:
        """Returns the time for which a ready worker has not responded. Its actor is alive, so a call holds the GIL."""
        return time.monotonic() - self.silent_since_s if self.is_ready and self.silent_since_s is not None else 0.0

    def call_s(self) -> float:
        """Returns the time for which its oldest call has certainly been running."""
        return max(self.silent_s() - REPORT_GRACE_S, self.report.call_s if self.report else 0.0)

    def is_unscheduled(self) -> bool:
        return self.report is None and not self.is_ready


class _EntryFollower:
    """Sends the supervisor's reports to the group coordinator, and receives the stage's entry.

    Attributes:
        entry: The entry in the last response. It is None before the first one, and for a deleted stage.
        has_responded: Whether the cluster has responded since the supervisor started.
        problem: Why it has not, or "".
    """

    def __init__(self, spec: StageSpec) -> None:
        self.entry: StageEntry | None = None
        self.has_responded = False
        self.problem = ""
        self._spec = spec
        self._client: StageClient | None = None
        self._connecting = asyncio.Lock()

    @property
    def is_replaced(self) -> bool:
        """Whether the stage has been deployed again or deleted."""
        if self.entry is None:
            return self.has_responded
        return self.entry.deployment.deployment_id != self._spec.deployment_id

    @property
    def own_entry(self) -> StageEntry | None:
        """The entry, unless it belongs to another deployment."""
        return None if self.is_replaced else self.entry

    @property
    def stop_timeout_s(self) -> float | None:
        """The time that the workers have to finish if the deployment must end, or None."""
        if self.is_replaced:
            return STOP_TIMEOUT_S
        if self.entry is None:
            return None
        if self.entry.stop_timeout_ms is not None:
            return self.entry.stop_timeout_ms / 1000
        return 0.0 if self.entry.report.state == "stopped" else None

    async def send(self, report: StageReport, busy_actors: list[str]) -> bool:
        """Returns whether the cluster has responded."""
        request = UpdateStageRequest(
            self._spec.group_id,
            deployment_id=self._spec.deployment_id,
            report=report,
            busy_actors=busy_actors[:MAX_SHORT_LIST],
        )
        try:
            self.entry = await asyncio.to_thread((await self._connect()).update, request, CLUSTER_TIMEOUT_S)
        except RayQueueError as error:
            log.debug("Failed to send the report of the stage %r: %s", self._spec.label, error)
            self.problem = "" if self.has_responded else f"It cannot register with the cluster: {summary(error)}."
            return False
        self.has_responded = True
        self.problem = ""
        return True

    async def describe(self) -> tuple[StageDescription | None, int]:
        """Returns the stage and the number of partitions in its source. They are None and 0 if they are unknown."""
        try:
            client = await self._connect()
            stage = await asyncio.to_thread(client.find, self._spec.group_id, CLUSTER_TIMEOUT_S)
        except RayQueueError as error:
            log.debug("Failed to describe the stage %r: %s", self._spec.label, error)
            return None, 0
        return stage, client.partition_count(self._spec.source)

    async def _connect(self) -> StageClient:
        async with self._connecting:
            self._client = self._client or await asyncio.to_thread(StageClient, self._spec.connection)
        return self._client


class StageSupervisor:
    """Keeps the right number of workers running. Ray restarts it, after which it starts new workers.

    It ends itself when its deployment has been stopped, replaced or deleted. After a failure, it stays to report that.

    Args:
        spec: The stage.

    Attributes:
        failures: The records that have failed in a row. The workers add to it.
    """

    def __init__(self, spec: StageSpec) -> None:
        self.failures = FailureStreak()
        self._spec = spec
        self._cluster = _EntryFollower(spec)
        self._autoscaler = Autoscaler(spec.min_workers, spec.max_workers, spec.batch_size)
        self._crashes = CrashTracker()
        self._workers: dict[int, _Worker] = {}  # By slot.
        self._slots: dict[int, asyncio.Task[None]] = {}
        self._wanted_slots: set[int] = set()
        self._status = StageStatus(spec.name, spec.group_id, spec.source, spec.target, "starting")
        self._partitions = 0
        self._has_failed = False
        self._recent_deaths: list[str] = []  # The reasons since a worker has last made progress.
        self._missing_resources = ""
        self._stall_s = ConsumerConfig.parse({**spec.consumer_settings, "group_id": "-"}).max_poll_interval_ms / 1000
        self._stop_deadline_s: float | None = None
        self._may_exit_s = -math.inf
        self._changed = asyncio.Event()
        self._supervising = asyncio.get_running_loop().create_task(self._supervise())
        self._scaling = asyncio.get_running_loop().create_task(self._scale())
        self._scaling.add_done_callback(partial(_report_exception, "The supervisor cannot continue", self._fail))

    # Calls of the user and of the workers

    async def status(self) -> StageStatus:
        await self._read_progress()
        ready = sum(worker.is_ready for worker in self._workers.values())
        report = self._state(ready)
        entry = self._cluster.own_entry
        if entry is not None and entry.report.state != report.state:  # The caller may ask the cluster next.
            await self._cluster.send(report, [])
        state: Any = report.state
        return replace(
            self._status, state=state, reason=report.reason, workers=ready, pending_workers=report.pending_workers
        )

    def _state(self, ready: int) -> StageReport:
        state: StageState
        if self._has_failed:
            state = "failed"
            reason = self._status.error.partition("\n")[0]
        elif self._stop_deadline_s is not None:
            state = "stopped" if self._supervising.done() else "stopping"
            reason = ""
        elif self._cluster.problem:
            state = "retrying"
            reason = self._cluster.problem
        else:
            workers = list(self._workers.values())
            state, reason = _judge_workers(workers, self._recent_deaths, self._missing_resources, self._stall_s)
        return stage_report(state, reason, self._status.error, len(self._workers) - ready, self._status.restarts)

    async def stop(self, timeout_s: float) -> StageStatus:
        """Lets the workers commit, kills those that have not done so in time, and returns the final status."""
        self._may_exit_s = time.monotonic() + timeout_s + 3 * CLUSTER_TIMEOUT_S  # The caller needs the response.
        self._begin_stop(timeout_s)
        await asyncio.shield(self._supervising)
        await self._cluster.send(self._state(0), [])
        return await self.status()

    async def announce(self, slot: int, partition: int, offsets: Sequence[int]) -> int:
        """Calls `CrashTracker.announce`. In this published signature, `offsets` are record ids and `partition` is 0."""
        if (worker := self._workers.get(slot)) is not None:
            worker.is_ready = True
            if worker.silent_since_s is not None:
                worker.silent_since_s = time.monotonic()
        return self._crashes.announce(slot, offsets)

    # Supervising

    def _begin_stop(self, timeout_s: float) -> None:
        self._stop_deadline_s = min(self._stop_deadline_s or math.inf, time.monotonic() + timeout_s)
        self._changed.set()

    def _fail(self, error: str) -> None:
        if not self._has_failed:
            log.error("The stage %r has failed: %s", self._spec.label, error)
            self._status = replace(self._status, error=error)
            self._has_failed = True
            self._begin_stop(FAILURE_GRACE_S)

    def _is_wanted(self, slot: int) -> bool:
        return self._stop_deadline_s is None and slot in self._wanted_slots

    async def _supervise(self) -> None:
        while self._stop_deadline_s is None or self._slots:
            self._changed.clear()
            self._reconcile()
            with suppress(TimeoutError):  # The periodic check is due.
                await asyncio.wait_for(self._changed.wait(), CHECK_INTERVAL_S)

    def _reconcile(self) -> None:
        """Starts the missing workers, stops the surplus ones, and requests a report from each."""
        # The workers of a deployment that has been replaced would fence those of its successor.
        target = self._autoscaler.target if self._cluster.has_responded else 0
        if len(self._wanted_slots) != target:
            is_ready = {slot: slot in self._workers and self._workers[slot].is_ready for slot in self._wanted_slots}
            self._wanted_slots = choose_slots(is_ready, target)
        for slot in filter(self._is_wanted, self._wanted_slots):
            if slot not in self._slots:
                self._slots[slot] = asyncio.create_task(self._fill_slot(slot))
                self._slots[slot].add_done_callback(partial(self._slot_ended, slot))
        is_overdue = self._stop_deadline_s is not None and time.monotonic() >= self._stop_deadline_s
        for slot, task in self._slots.items():
            worker = self._workers.get(slot)
            if self._is_wanted(slot) or (worker is not None and worker.may_have_work() and not is_overdue):
                if worker is not None:
                    self._check_worker(slot, worker)
            else:
                task.cancel()  # The worker has no work to lose, or has had its time to commit.

    def _check_worker(self, slot: int, worker: _Worker) -> None:
        if not self._is_wanted(slot) and worker.stopping_since_s is None:
            worker.stopping_since_s = time.monotonic()
            worker.actor.stop.remote()
        if worker.polling is None or worker.polling.done():
            worker.polling = asyncio.create_task(self._poll(worker))
        timeout_s = self._spec.batch_timeout
        if timeout_s is not None and worker.call_s() > timeout_s and not worker.kill_reason:
            worker.kill_reason = f"A call has exceeded batch_timeout={timeout_s:g}, so its worker was replaced."
            if worker.report is not None and worker.report.overdue_records:
                self._crashes.announce(slot, worker.report.overdue_records)
            ray.kill(worker.actor)

    def _slot_ended(self, slot: int, task: asyncio.Task[None]) -> None:
        del self._slots[slot]
        _report_exception("Failed to start a worker", self._fail, task)
        self._changed.set()

    async def _fill_slot(self, slot: int) -> None:
        """Runs a worker until it has stopped, and replaces it whenever it dies."""
        actor_class: Any = ray.remote(StageWorkerActor).options(**self._spec.actor_options, max_concurrency=3)
        failures = 0
        while self._is_wanted(slot):
            is_suspicious = self._crashes.is_suspicious(time.monotonic())
            actor = actor_class.remote(self._spec, slot, ray.get_runtime_context().current_actor, is_suspicious)
            worker = self._workers[slot] = _Worker(actor, private.actor_id_of(actor))
            self._changed.set()
            delay_s = 0.0
            try:
                failure = await actor.run.remote()
                if failure is None:
                    return
                if isinstance(failure, StageFailed):
                    return self._fail(str(failure))
                delay_s = 2 * CHECK_INTERVAL_S  # The next entry shows whether the stage has been replaced.
            except _DEATHS as error:
                if isinstance(error, ray.exceptions.RayActorError) and error.actor_init_failed:
                    raise
                self._worker_died(slot, error)
            finally:
                del self._workers[slot]
                self.failures.forget(worker.actor_id)
                ray.kill(actor)
            failures = 0 if worker.is_ready else failures + 1
            await asyncio.sleep(delay_s + doubled(MIN_RESTART_DELAY_S, failures, MAX_RESTART_DELAY_S))

    def _worker_died(self, slot: int, error: Exception) -> None:
        worker = self._workers[slot]
        when = "" if worker.is_ready else " while it was starting"
        reason = worker.kill_reason or f"A worker has died{when}: {error}"
        log.warning("The stage %r replaces worker %d. %s", self._spec.label, slot, reason)
        self._crashes.worker_died(time.monotonic(), slot)
        cause = worker.kill_reason or f"Its workers keep dying{when}. Check their memory and Ray's logs."
        self._recent_deaths = [*self._recent_deaths[-1:], cause]
        error_text = self._status.error if self._has_failed else reason
        self._status = replace(self._status, restarts=self._status.restarts + 1, error=error_text)
        self._changed.set()

    async def _poll(self, worker: _Worker) -> None:
        worker.silent_since_s = time.monotonic()
        with suppress(*_DEATHS):  # `_fill_slot` handles the death.
            new = WorkerState.of(await worker.actor.report.remote(self._crashes.is_suspicious(time.monotonic())))
            old = worker.report or WorkerState()
            if new.ready_s > old.ready_s:
                worker.utilization = max(0.0, 1 - (new.idle_s - old.idle_s) / (new.ready_s - old.ready_s))
            if new.successes > old.successes or old.idle_s < STARTUP_S <= new.idle_s:
                self._recent_deaths = []
            if new.error != old.error and not self._has_failed:
                self._status = replace(self._status, error=new.error)
            self.failures.observe(worker.actor_id, new.successes)
            worker.report = new
            worker.is_ready = worker.is_ready or new.is_ready
            worker.silent_since_s = None

    # The cluster

    async def _scale(self) -> None:
        """Reports the state every second, follows the stage's entry, and chooses the number of workers."""
        # The first request imports further modules. Later, an upgrade may have replaced their files.
        await self._read_progress()
        cluster = self._cluster
        while True:
            self._missing_resources = await _find_missing_resources(self._workers, self._spec.actor_options)
            workers = list(self._workers.values())
            report = self._state(sum(worker.is_ready for worker in workers))
            is_sent = await cluster.send(report, _busy_actors(workers))
            self._changed.set()
            if (entry := cluster.own_entry) is not None:
                self._autoscaler.set_limits(entry.deployment.min_workers, entry.deployment.max_workers)
                if entry.report.state == "failed":  # Ray may have restarted the supervisor since then.
                    self._fail(entry.report.error)
            if (timeout_s := cluster.stop_timeout_s) is not None:
                self._begin_stop(timeout_s)
                has_ended = is_sent and report.state in FINAL_STATES and self._supervising.done()
                if has_ended and time.monotonic() >= self._may_exit_s:
                    stored_spec.forget(self._spec.deployment_id)
                    ray.kill(ray.get_runtime_context().current_actor)
            if not self._autoscaler.is_fixed and self._stop_deadline_s is None:
                await self._read_progress()
                if self._status.lag is not None:
                    utilizations = [worker.utilization for worker in self._workers.values() if worker.is_ready]
                    self._autoscaler.observe(time.monotonic(), utilizations, self._status.lag, self._partitions)
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _read_progress(self) -> None:
        """Updates the lag and the numbers of records. The lag is unknown if the cluster does not respond."""
        stage, self._partitions = await self._cluster.describe()
        if stage is None or stage.source != self._spec.source:
            self._status = replace(self._status, lag=None)
            return
        own = self._status
        self._status = replace(
            status_from(stage), name=own.name, target=own.target, restarts=own.restarts, error=own.error
        )


def _report_exception(subject: str, fail: Callable[[str], None], task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        fail(f"{subject}: {last_line(error)}\n{with_traceback(error)}")


def _judge_workers(
    workers: list[_Worker], recent_deaths: list[str], missing_resources: str, stall_s: float
) -> tuple[StageState, str]:
    """Returns the state of a stage that should be running, and the reason for it."""
    for worker in workers:
        if worker.report is not None and worker.report.problem:
            return "retrying", worker.report.problem
    if len(recent_deaths) > 1:
        return "retrying", recent_deaths[-1]
    for worker in workers:
        if worker.call_s() >= stall_s:
            # A worker whose call holds the GIL cannot report which call that is.
            place = worker.report.call_place if worker.report and worker.report.call_s >= stall_s else ""
            call = f"The call that starts at {place}" if place else "A call"
            return "stalled", (
                f"{call} has been running for more than {stall_s:g} s. If it hangs, deploy the stage again with a "
                "batch_timeout. If the work takes that long, pass a smaller batch_size or a higher "
                "max_poll_interval_ms."
            )
    if any(worker.is_ready for worker in workers):
        return "running", missing_resources
    if any(time.monotonic() - worker.starting_since_s >= stall_s for worker in workers):
        return "stalled", (
            f"A worker has been starting for more than {stall_s:g} s. Check whether the constructor hangs. If the "
            "model takes that long to load, pass a higher max_poll_interval_ms."
        )
    is_waiting = missing_resources and all(worker.is_unscheduled() for worker in workers)
    return "waiting" if is_waiting else "starting", missing_resources


def _busy_actors(workers: list[_Worker]) -> list[str]:
    """Returns the actors of the workers that cannot send their heartbeats."""
    return [worker.actor_id for worker in workers if worker.silent_s() > CHECK_INTERVAL_S]


async def _find_missing_resources(workers: Mapping[int, _Worker], options: Mapping[str, Any]) -> str:
    """Returns why Ray has not started some of the workers, or "". Such workers do not count as starting yet."""
    waiting = [worker for worker in workers.values() if worker.is_unscheduled()]
    if not waiting:
        return ""
    waiting_s = time.monotonic() - min(worker.created_s for worker in waiting)
    try:
        reason = await asyncio.to_thread(_explain_wait, options, waiting_s)
    except ray.exceptions.RayError as error:
        log.warning("Failed to read the resources of the Ray cluster: %s", error)
        return ""
    if reason:
        for worker in waiting:
            worker.starting_since_s = time.monotonic()
    return reason


def _explain_wait(options: Mapping[str, Any], waiting_s: float) -> str:
    amounts = {"CPU": options.get("num_cpus"), "GPU": options.get("num_gpus"), "memory": options.get("memory")}
    needed = {name: amount for name, amount in {**amounts, **(options.get("resources") or {})}.items() if amount}
    needs = ", ".join(f"{name}: {amount:g}" for name, amount in needed.items())
    advice = "Add a node, or deploy the stage with smaller resources."
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    if not any(all(node.get(name, 0) >= amount for name, amount in needed.items()) for node in nodes):
        return f"No node of the Ray cluster has the resources of a worker ({needs}). {advice}"
    if waiting_s < STARTUP_S:
        return ""
    available = ray.available_resources()
    if all(available.get(name, 0) >= amount for name, amount in needed.items()):
        return ""  # The node is slow, or Ray is installing the runtime environment.
    return (
        f"Ray has not started a worker for {STARTUP_S:g} s, and the resources for one ({needs}) are in use. 'ray "
        f"status' shows the use. {advice}"
    )
