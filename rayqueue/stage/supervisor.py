"""The Ray actors of a stage: the supervisor, and the workers that it owns. The workers die with the supervisor.

A named stage outlives an upgrade. Ray then starts its actors with the installed code, but from classes and arguments
that the previous release has pickled. Those pickles name every method of the two actor classes, including the private
ones, so a method must stay for one release after its last use. A worker can also run another release than its
supervisor.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import ray

from rayqueue import aio
from rayqueue._internal.backoff import doubled
from rayqueue.client.admin.stages import describe_stage
from rayqueue.errors import GroupNotFound, ProducerFenced, RayQueueError, StageFailed
from rayqueue.stage.policies import Autoscaler, CrashTracker
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.status import StageState, StageStatus
from rayqueue.stage.worker import StageWorker, WorkerReport

log = logging.getLogger("rayqueue.stage")

CHECK_INTERVAL_S = 1.0
DESCRIBE_TIMEOUT_S = 5.0
# A worker may have started to work since its last report. Before it is killed, it has this time for another report.
REPORT_GRACE_S = 3.0
# A worker that dies before it is ready is replaced after a growing delay.
MIN_RESTART_DELAY_S = 0.1
MAX_RESTART_DELAY_S = 30.0
# After a failure of the stage, the other workers have this time to finish their batches.
FAILURE_GRACE_S = 30.0
# A late request of its dead predecessor can fence a worker once. A second time within this interval shows that a newer
# stage has the same group.
TAKEOVER_S = 600.0

# Ray raises the second error for an actor that its memory monitor has killed.
_DEATHS = (ray.exceptions.RayActorError, ray.exceptions.OutOfMemoryError)


class StageWorkerActor:
    """Runs a `StageWorker` on one thread, and serves the supervisor on the others."""

    def __init__(self, spec: StageSpec, slot: int, supervisor: Any, announces_batches: bool) -> None:
        self._worker = StageWorker(spec, slot, partial(_announce, supervisor, slot))
        self._worker.announces_batches = announces_batches

    def run(self) -> Exception | None:
        """Returns the error of `StageWorker.run` without its cause, which the supervisor may be unable to unpickle."""
        try:
            self._worker.run()
        except (StageFailed, ProducerFenced) as error:
            return type(error)(str(error))
        return None

    def report(self, announces_batches: bool) -> WorkerReport:
        self._worker.announces_batches = announces_batches
        return self._worker.report()

    def stop(self) -> None:
        self._worker.stop()


def _announce(supervisor: Any, slot: int, partition: int, offsets: Sequence[int]) -> int:
    deaths: int = ray.get(supervisor.announce.remote(slot, partition, offsets))
    return deaths


@dataclass
class _Worker:
    """The supervisor's view of one worker.

    Attributes:
        utilization: The fraction of the time between its last two reports in which it was busy.
        stopping_since_s: The time at which it was asked to stop, or None.
        polling: The request for its next report.
    """

    actor: Any
    report: WorkerReport = field(default_factory=WorkerReport)
    utilization: float = 0.0
    stopping_since_s: float | None = None
    polling: asyncio.Task[None] | None = None

    def may_have_work(self) -> bool:
        """Returns whether the worker is ready, or has not had the time to report its state since it was stopped."""
        since_s = self.stopping_since_s
        return self.report.is_ready or since_s is None or time.monotonic() - since_s < REPORT_GRACE_S


class StageSupervisor:
    """Keeps the right number of workers running. Ray restarts it, after which it starts new workers.

    Args:
        spec: The stage.
    """

    def __init__(self, spec: StageSpec) -> None:
        self._spec = spec
        self._autoscaler = Autoscaler(spec.min_workers, spec.max_workers, spec.batch_size)
        self._crashes = CrashTracker()
        self._workers: dict[int, _Worker] = {}  # By slot.
        self._slots: dict[int, asyncio.Task[None]] = {}
        self._status = StageStatus(spec.name, spec.group_id, spec.source, spec.target, "starting")
        self._partitions = 0
        self._has_failed = False
        self._stop_deadline_s: float | None = None
        self._changed = asyncio.Event()
        self._admin = aio.AdminClient(**spec.connection)
        self._supervising = asyncio.get_running_loop().create_task(self._supervise())

    # Calls of the user and of the workers

    async def status(self) -> StageStatus:
        await self._read_progress()
        ready = sum(worker.report.is_ready for worker in self._workers.values())
        return replace(
            self._status, state=self._state(ready), workers=ready, pending_workers=len(self._workers) - ready
        )

    def _state(self, ready: int) -> StageState:
        if self._has_failed:
            return "failed"
        if self._stop_deadline_s is not None:
            return "stopped" if self._supervising.done() else "stopping"
        return "running" if ready else "starting"

    async def stop(self, timeout_s: float) -> StageStatus:
        """Lets the workers commit, kills those that have not done so in time, and returns the final status."""
        self._begin_stop(timeout_s)
        await asyncio.shield(self._supervising)
        return await self.status()

    async def announce(self, slot: int, partition: int, offsets: Sequence[int]) -> int:
        return self._crashes.announce(slot, partition, offsets)

    # Supervising

    def _begin_stop(self, timeout_s: float) -> None:
        self._stop_deadline_s = min(self._stop_deadline_s or math.inf, time.monotonic() + timeout_s)
        self._changed.set()

    def _fail(self, error: str) -> None:
        if not self._has_failed:
            log.error("The stage %r has failed: %s", self._spec.name or self._spec.group_id, error)
            self._has_failed, self._status = True, replace(self._status, error=error)
            self._begin_stop(FAILURE_GRACE_S)

    def _is_wanted(self, slot: int) -> bool:
        return self._stop_deadline_s is None and slot < self._autoscaler.target

    async def _supervise(self) -> None:
        scaling = asyncio.create_task(self._scale())
        while self._stop_deadline_s is None or self._slots:
            self._changed.clear()
            self._reconcile()
            with suppress(TimeoutError):  # The periodic check is due.
                await asyncio.wait_for(self._changed.wait(), CHECK_INTERVAL_S)
        scaling.cancel()

    def _reconcile(self) -> None:
        """Starts the missing workers, stops the surplus ones, and requests a report from each."""
        for slot in filter(self._is_wanted, range(self._autoscaler.target)):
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

    def _slot_ended(self, slot: int, task: asyncio.Task[None]) -> None:
        del self._slots[slot]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(f"Failed to start a worker. {type(error).__name__}: {error}")
        self._changed.set()

    async def _fill_slot(self, slot: int) -> None:
        """Runs a worker until it has stopped, and replaces it whenever it dies."""
        actor_class: Any = ray.remote(StageWorkerActor).options(**self._spec.actor_options, max_concurrency=3)
        failures, fenced_at_s = 0, -math.inf
        while self._is_wanted(slot):
            is_suspicious = self._crashes.is_suspicious(time.monotonic())
            actor = actor_class.remote(self._spec, slot, ray.get_runtime_context().current_actor, is_suspicious)
            worker = self._workers[slot] = _Worker(actor)
            self._changed.set()
            try:
                failure = await actor.run.remote()
                if failure is None:
                    return
                if isinstance(failure, StageFailed):
                    return self._fail(str(failure))
                if time.monotonic() - fenced_at_s < TAKEOVER_S:
                    return self._fail(f"Another stage has taken over the group {self._spec.group_id!r}.")
                fenced_at_s = time.monotonic()
            except _DEATHS as error:
                if isinstance(error, ray.exceptions.RayActorError) and error.actor_init_failed:
                    raise
                self._worker_died(slot, error)
            finally:
                del self._workers[slot]
                ray.kill(actor)
            failures = 0 if worker.report.is_ready else failures + 1
            await asyncio.sleep(doubled(MIN_RESTART_DELAY_S, failures, MAX_RESTART_DELAY_S))

    def _worker_died(self, slot: int, error: Exception) -> None:
        log.warning("Worker %d of the stage %r has died: %s", slot, self._spec.name or self._spec.group_id, error)
        self._crashes.worker_died(time.monotonic(), slot)
        reason = self._status.error if self._has_failed else f"A worker has died: {error}"
        self._status = replace(self._status, restarts=self._status.restarts + 1, error=reason)
        self._changed.set()

    async def _poll(self, worker: _Worker) -> None:
        with suppress(*_DEATHS):  # `_fill_slot` handles the death.
            old, new = worker.report, await worker.actor.report.remote(self._crashes.is_suspicious(time.monotonic()))
            if new.ready_s > old.ready_s:
                worker.utilization = max(0.0, 1 - (new.idle_s - old.idle_s) / (new.ready_s - old.ready_s))
            worker.report = new

    # The lag

    async def _scale(self) -> None:
        # The first request imports further modules. Later, an upgrade may have replaced their files.
        await self._read_progress()
        while self._spec.min_workers < self._spec.max_workers:
            await asyncio.sleep(CHECK_INTERVAL_S)
            await self._read_progress()
            if self._status.lag is not None:
                utilizations = [worker.utilization for worker in self._workers.values() if worker.report.is_ready]
                self._autoscaler.observe(time.monotonic(), utilizations, self._status.lag, self._partitions)

    async def _read_progress(self) -> None:
        """Updates the lag and the numbers of records. The lag is unknown if the cluster does not respond."""
        try:
            group = await asyncio.wait_for(self._admin.describe_group(self._spec.group_id), DESCRIBE_TIMEOUT_S)
        except (RayQueueError, TimeoutError) as error:
            if not isinstance(error, GroupNotFound):  # The first worker creates the group.
                log.debug("Failed to describe the group %r: %s", self._spec.group_id, error)
            self._status = replace(self._status, lag=None)
            return
        offsets = [offset for offset in group.offsets if offset.topic == self._spec.source]
        lags = [offset.lag for offset in offsets]
        self._partitions = len(offsets)
        self._status = replace(
            self._status,
            lag=None if not lags or None in lags else sum(filter(None, lags)),
            is_blocked=any(offset.blocked_offsets for offset in offsets),
        )
        if (stage := describe_stage(group)) is not None and stage.source == self._spec.source:
            self._status = replace(
                self._status,
                records_in=stage.records_in,
                records_out=stage.records_out,
                dead_letters=stage.dead_letters,
            )
