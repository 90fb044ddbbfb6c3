"""The workers of one deployment. The pool starts them, polls them, replaces broken ones, and stops them."""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import ray

from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.health.stages import AWAITS_TURN, StageState
from rayqueue.common.ray import environments, private
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.clock import utc_text, wall_ms
from rayqueue.common.util.error_text import last_line, with_traceback
from rayqueue.errors import BrokerNotAvailable, ConfigError
from rayqueue.pipelines.stages.control import resources
from rayqueue.pipelines.stages.control.activity import ActivityWindow
from rayqueue.pipelines.stages.control.autoscaler import choose_slots
from rayqueue.pipelines.stages.failures import CrashTracker, FailurePolicy, FailureReport, FailureStreak, Verdict
from rayqueue.pipelines.stages.messages import fields_of, from_fields, message
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.service import DEATHS, SERVICE_THREADS
from rayqueue.pipelines.stages.worker.threads import WorkerReport

log = logging.getLogger("rayqueue.stage")

CHECK_INTERVAL_S = 1.0
# The pool polls this often while a worker starts, so that a deployment and the worker's peers do not wait for it.
STARTING_CHECK_INTERVAL_S = 0.1
# While a worker has no process, the pool looks up its node at this interval.
ENVIRONMENT_CHECK_INTERVAL_S = 5.0
# A worker has this time to respond to a request for its report, unless a call holds the GIL.
REPORT_GRACE_S = 3.0
# A worker that dies before it is ready is replaced after a growing delay.
MIN_RESTART_DELAY_S = 0.1
MAX_RESTART_DELAY_S = 30.0
# Ray normally starts a worker within this time. A worker that stays ready and idle this long has not died on a record.
STARTUP_S = 15.0
# A longer wait for resources is a problem even if stages that scale to zero take turns on them.
MAX_TURN_S = 900.0


@dataclass
class _Worker:
    """The pool's view of one worker. All times are monotonic and in seconds.

    Attributes:
        worker_id: The name by which its messages and its peers refer to it. A replacement has another one.
        has_process: Whether Ray has scheduled it.
        requested_s: The time from which its wait for a process counts.
        starting_since_s: The time since which it has been starting. A wait for resources does not count.
        report: Its last report.
        is_ready: Whether it has reported that it is ready, or has announced a call.
        utilization: The fraction of the time between its last two reports in which it was busy.
        silent_since_s: The time since which a request for its report has been waiting, or None.
        stopping_since_s: The time at which it was asked to stop, or None.
        polling: The request for its next report.
        peer_ids: The peers that it has received last.
        kill_reason: Why the pool has killed it, or "".
        is_broken: Whether it has ended because all its calls failed.
        start_problem: Why its node cannot start a process for it, or "".
        has_begun_on_trial: Whether it has ever received the setting `is_on_trial`.
    """

    actor: Any
    worker_id: str
    slot: int
    has_process: bool = False
    requested_s: float = field(default_factory=time.monotonic)
    starting_since_s: float = field(default_factory=time.monotonic)
    report: WorkerReport = field(default_factory=WorkerReport)
    is_ready: bool = False
    utilization: float = 0.0
    silent_since_s: float | None = None
    stopping_since_s: float | None = None
    polling: asyncio.Task[None] | None = None
    peer_ids: frozenset[str] = frozenset()
    kill_reason: str = ""
    is_broken: bool = False
    start_problem: str = ""
    has_begun_on_trial: bool = False

    @property
    def is_starting(self) -> bool:
        """Whether it has a process, and can become ready at any moment."""
        return self.has_process and not self.is_ready and not self.report.problem

    def silent_s(self) -> float:
        """Returns the time for which a ready worker has not responded. Its actor is alive, so a call holds the GIL."""
        if not self.is_ready or self.silent_since_s is None:
            return 0.0
        return time.monotonic() - self.silent_since_s

    def call_s(self) -> float:
        """Returns the time for which its oldest call has certainly been running."""
        return max(self.silent_s() - REPORT_GRACE_S, self.report.call_s)


class WorkerPool:
    """Keeps a number of workers running. It lives on the supervisor's event loop.

    Args:
        spec: The stage.
        worker_class: The class of the workers' actors.
        on_progress: Is called when a worker has constructed the class, has become ready or has ended.
        on_failure: Receives the error of a worker that cannot continue.
        is_restarted: Whether Ray has restarted the supervisor. The function may then have worked for months.

    Attributes:
        is_stopping: Whether `stop` has been called.
        has_constructed: Whether any worker has ever constructed the class.
        has_succeeded: Whether any call has ever succeeded.
        has_committed: Whether a worker has committed a row of a call, or any call of a sink.
        has_empty_result: Whether a call has returned no row for the targets.
        restarts: The number of workers that have died, or were replaced because all their calls failed.
        error: The last error of a call or a worker, or "".
        missing_resources: Why Ray has not started some of the workers, or "".
        omitted_fields: The last `WorkerReport.omitted_fields` of each slot. They outlast its worker.
        activity: What the workers have recently done.
        supervising: The task that ends after `stop`, when all workers have ended.
    """

    def __init__(
        self,
        spec: StageSpec,
        worker_class: type,
        on_progress: Callable[[], None],
        on_failure: Callable[[str], None],
        is_restarted: bool = False,
    ) -> None:
        self.is_stopping = False
        self.has_constructed = False
        self.has_succeeded = False
        self.has_committed = False
        self.has_empty_result = False
        self.restarts = 0
        self.error = ""
        self.missing_resources = ""
        self.omitted_fields: dict[int, Sequence[str]] = {}
        self.activity = ActivityWindow()
        self._spec = spec
        self._is_restarted = is_restarted
        self._worker_class = worker_class
        self._on_progress = on_progress
        self._on_failure = on_failure
        self._stall_s = ConsumerConfig.parse({**spec.consumer_settings, "group_id": "-"}).max_poll_interval_ms / 1000
        # What the supervisor has asked for.
        self._size = 0
        self._surplus_timeout_s = math.inf
        self._is_active = False
        self._has_trial = False
        self._stop_deadline_s = math.inf
        # The workers. A slot has a task from the start of its first worker until the end of its last one.
        self._wanted_slots: set[int] = set()
        self._slots: dict[int, asyncio.Task[None]] = {}
        self._workers: dict[str, _Worker] = {}  # By id.
        self._serial_numbers = itertools.count()
        # Their failures.
        self._crashes = CrashTracker()
        self._failures = FailureStreak()
        self._policy = FailurePolicy(spec)
        self._recent_deaths: list[str] = []  # The reasons since a worker has last made progress.
        self._replacement_reason = ""  # It is set from the end of a broken worker until the stage makes progress.
        self._changed = asyncio.Event()
        self.supervising = start_task(self._supervise(), "The supervisor cannot continue", on_failure)

    # Commands of the supervisor

    def assume_has_worked(self) -> None:
        """Makes the pool treat calls that all fail as an outage, even if none has succeeded yet."""
        self._policy.assume_has_worked()

    def begin_trial(self, excused: Collection[int]) -> None:
        """Calls `FailurePolicy.begin_trial`, and keeps the workers from giving up a record before the first success."""
        self._has_trial = True
        self._policy.begin_trial(excused)

    def resize(self, size: int, reason: str, surplus_timeout_s: float = math.inf) -> None:
        """Sets the number of workers. A surplus worker is killed if it has not committed within the timeout."""
        self._surplus_timeout_s = surplus_timeout_s
        if size != self._size:
            log.info("Scaling from %d to %d workers. %s", self._size, size, reason)
            self._size = size
            self._changed.set()

    def activate(self) -> None:
        """Lets the workers join the group. Until then they only construct the class."""
        self._is_active = True
        self._changed.set()

    def stop(self, timeout_s: float, reason: str) -> None:
        """Lets all workers commit, and kills those that have not done so in time. The pool then starts no others."""
        if not self.is_stopping:
            log.info("Stopping all workers within %g s. %s", timeout_s, reason)
        self.is_stopping = True
        self._stop_deadline_s = min(self._stop_deadline_s, time.monotonic() + timeout_s)
        self._changed.set()

    def restart_waits(self) -> None:
        """Gives Ray its full time again to start the workers, because the supervisor is freeing resources for them."""
        self.missing_resources = ""
        for worker in self._unscheduled():
            worker.requested_s = time.monotonic()
            worker.starting_since_s = time.monotonic()

    # Messages of the workers

    def announce(self, worker_id: str, record_ids: Sequence[int]) -> int:
        """Calls `CrashTracker.announce`. The message shows that a worker is ready, even if the call holds the GIL."""
        worker = self._workers.get(worker_id)
        if worker is None:
            return 0  # The worker has died since it sent the message.
        self._note_progress(worker, is_constructed=True, is_ready=True)
        if worker.silent_since_s is not None:
            worker.silent_since_s = time.monotonic()
        return self._crashes.announce(worker.slot, record_ids)

    def count_failure(self, worker_id: str, successes: int, record_id: int) -> int:
        """Calls `FailureStreak.add`."""
        return self._failures.add(worker_id, successes, record_id)

    def judge(self, worker_id: str, report: FailureReport) -> Verdict:
        """Calls `FailurePolicy.judge`."""
        worker = self._workers.get(worker_id)
        if worker is None:
            return Verdict.BACK_OFF  # The worker has died since it sent the message.
        peers = (other for other in self._workers.values() if other is not worker)
        is_peer_calling = any(peer.call_s() > 0 and not peer.report.error for peer in peers)
        verdict = self._policy.judge(time.monotonic(), worker.slot, report, is_peer_calling)
        if verdict is Verdict.REPLACE:
            # Any of the other workers can get its partitions.
            for other in self._workers.values():
                self._send_isolation(other)
        elif verdict is Verdict.GIVE_UP:
            self._replacement_reason = ""
            log.info("Worker %d gives up its failed records, because it has no others to try.", worker.slot)
        return verdict

    def _send_isolation(self, worker: _Worker) -> None:
        policy = self._policy
        if policy.isolated:
            worker.actor.handle.remote(message("isolate", ranges=policy.isolated, triggers=list(policy.triggers)))

    # The state

    @property
    def ready(self) -> int:
        """The number of workers that process records."""
        return sum(worker.is_ready for worker in self._workers.values())

    @property
    def pending(self) -> int:
        """The number of workers that wait for resources or are starting."""
        return len(self._workers) - self.ready

    @property
    def scheduled(self) -> int:
        """The number of workers that hold resources."""
        return len(self._workers) - len(self._unscheduled())

    @property
    def keeps_dying(self) -> bool:
        """Whether several workers have died without any progress in between."""
        return len(self._recent_deaths) > 1

    @property
    def failing_records(self) -> list[int]:
        """See `FailurePolicy`."""
        return list(self._policy.failing_records)

    @property
    def is_locked_out(self) -> bool:
        """See `WorkerReport`."""
        return any(worker.report.is_locked_out for worker in self._workers.values())

    @property
    def is_rate_limited(self) -> bool:
        return any(worker.report.is_rate_limited for worker in self._workers.values())

    def utilizations(self) -> list[float]:
        """Returns for each ready worker the fraction of its time that it has recently been busy."""
        ready = [worker for worker in self._workers.values() if worker.is_ready]
        # A worker whose call holds the GIL cannot report that it is busy.
        return [1.0 if worker.silent_s() > CHECK_INTERVAL_S else worker.utilization for worker in ready]

    def busy_actors(self) -> list[str]:
        """Returns the actors of the workers that cannot send their heartbeats."""
        silent = [worker for worker in self._workers.values() if worker.silent_s() > CHECK_INTERVAL_S]
        return [private.actor_id_of(worker.actor) for worker in silent]

    def state_and_reason(self) -> tuple[StageState, str]:
        """Returns the state of a stage that should be running, and the reason for it."""
        workers = list(self._workers.values())
        for worker in workers:
            if worker.report.problem:
                return "retrying", worker.report.problem
            if worker.start_problem and not worker.has_process:
                return "retrying", worker.start_problem
        if self._replacement_reason and self._size:
            return "retrying", self._replacement_reason
        if self.keeps_dying:
            return "retrying", self._recent_deaths[-1]
        for worker in workers:
            if worker.call_s() >= self._stall_s:
                return "stalled", self._explain_long_call(worker.report)
        if self.ready:
            return "running", self.missing_resources
        for worker in workers:
            if not worker.report.is_constructed and time.monotonic() - worker.starting_since_s >= self._stall_s:
                return "stalled", (
                    f"A worker has been starting for more than {self._stall_s:g} s. Check whether the constructor "
                    "hangs. If the model takes that long to load, pass a higher max_poll_interval_ms."
                )
        if self.missing_resources and not self.scheduled:
            return "waiting", self.missing_resources
        return "starting", self.missing_resources

    def _explain_long_call(self, report: WorkerReport) -> str:
        call = "A call"  # A worker whose call holds the GIL cannot report which call that is.
        if report.call_s >= self._stall_s and report.call_place:
            call = f"The call that starts at {report.call_place}"
        return (
            f"{call} has been running for more than {self._stall_s:g} s. If it hangs, deploy the stage again with a "
            "batch_timeout. If the work takes that long, pass a smaller batch_size or a higher max_poll_interval_ms."
        )

    # Resources

    async def check_resources(self) -> None:
        """Updates `missing_resources`. A worker that waits for resources does not count as starting yet."""
        reason = ""
        try:
            waiting_s = 0.0
            for worker in self._unscheduled():
                if await asyncio.to_thread(private.has_process, worker.actor):
                    worker.has_process = True
                elif not worker.has_process:  # A report can have arrived during that call.
                    waiting_s = max(waiting_s, time.monotonic() - worker.requested_s)
            if self._unscheduled():
                reason = await asyncio.to_thread(_explain_wait, self._spec, waiting_s)
        except ray.exceptions.RayError as error:
            log.warning("Failed to read the resources of the Ray cluster: %s", error)
        self.missing_resources = reason
        if reason:
            for worker in self._unscheduled():
                worker.starting_since_s = time.monotonic()

    def _unscheduled(self) -> list[_Worker]:
        return [worker for worker in self._workers.values() if not worker.has_process]

    # Supervising

    async def _supervise(self) -> None:
        while not self.is_stopping or self._slots:
            self._changed.clear()
            self._fill_slots()
            self._check_slots()
            is_starting = any(worker.is_starting or self._has_begun_trial(worker) for worker in self._workers.values())
            await wait_for_event(self._changed, STARTING_CHECK_INTERVAL_S if is_starting else CHECK_INTERVAL_S)
        self._on_progress()

    def _has_begun_trial(self, worker: _Worker) -> bool:
        """Returns whether `map_topic` may be about to return because of a worker's first result."""
        return self._has_trial and not self.has_committed and worker.is_ready and worker.report.ready_s < REPORT_GRACE_S

    def _is_wanted(self, slot: int) -> bool:
        return not self.is_stopping and slot in self._wanted_slots

    def _fill_slots(self) -> None:
        if len(self._wanted_slots) != self._size:
            ready_slots = {worker.slot for worker in self._workers.values() if worker.is_ready}
            self._wanted_slots = choose_slots({slot: slot in ready_slots for slot in self._wanted_slots}, self._size)
        for slot in self._wanted_slots:
            if self._is_wanted(slot) and slot not in self._slots:
                self._slots[slot] = start_task(self._run_slot(slot), "Failed to start a worker", self._on_failure)
                self._slots[slot].add_done_callback(partial(self._slot_ended, slot))

    def _slot_ended(self, slot: int, _: asyncio.Task[None]) -> None:
        del self._slots[slot]
        self._changed.set()
        self._on_progress()

    def _check_slots(self) -> None:
        """Stops the surplus workers, and requests a report from each of the others."""
        workers = {worker.slot: worker for worker in self._workers.values()}
        for slot, task in self._slots.items():
            worker = workers.get(slot)
            if not self._is_wanted(slot):
                # Cancelling the task kills the slot's worker, or ends the delay before its replacement.
                if worker is None or not self._may_still_commit(worker):
                    log.info("Ending worker %d, which has no work to commit or no time left for that.", slot)
                    task.cancel()
                    continue
                if worker.stopping_since_s is None:
                    worker.stopping_since_s = time.monotonic()
                    worker.actor.handle.remote(message("stop"))
            if worker is not None:
                self._enforce_batch_timeout(worker)
                if worker.polling is None or worker.polling.done():
                    worker.polling = start_task(self._poll(worker), "Failed to poll a worker", self._on_failure)

    def _may_still_commit(self, worker: _Worker) -> bool:
        """Returns whether a surplus worker can have work to lose, and has time left to commit it."""
        now_s = time.monotonic()
        if not self._is_active or now_s >= self._stop_deadline_s:
            return False
        if worker.stopping_since_s is None:
            return True
        # A worker that is not known to be ready gets the time to report that it is.
        timeout_s = self._surplus_timeout_s if worker.is_ready else REPORT_GRACE_S
        return now_s - worker.stopping_since_s < timeout_s

    def _enforce_batch_timeout(self, worker: _Worker) -> None:
        timeout_s = self._spec.batch_timeout
        if timeout_s is not None and worker.call_s() > timeout_s and not worker.kill_reason:
            worker.kill_reason = f"A call has exceeded batch_timeout={timeout_s:g}, so its worker was replaced."
            # The worker may not have announced this call. Its death must still count for the records that hang.
            if worker.report.overdue_records:
                self._crashes.announce(worker.slot, worker.report.overdue_records)
            ray.kill(worker.actor)

    # One worker

    async def _run_slot(self, slot: int) -> None:
        """Runs a worker until it has stopped, and replaces it whenever it dies or breaks."""
        failed_starts = 0
        while self._is_wanted(slot):
            worker = self._create_worker(slot)
            checking = start_task(self._check_environment(worker), "Failed to check a node", self._on_failure)
            delay_s = 0.0
            try:
                ending = await worker.actor.handle.remote(message("run", **self._settings(worker)))
                self._observe(worker, from_fields(WorkerReport, ending["report"]))
                if ending["is_fenced"]:
                    log.info("Replacing worker %d, because another producer with its id has fenced it.", slot)
                    delay_s = 2 * CHECK_INTERVAL_S  # The next entry shows whether the stage has been replaced.
                elif not self._needs_replacement(worker, ending["failure"], ending.get("broken_by", "")):
                    log.info("Worker %d has stopped.", slot)
                    return
            except DEATHS as error:
                if isinstance(error, ray.exceptions.RayActorError) and error.actor_init_failed:
                    raise  # The node cannot load the code or the spec, which a replacement could not either.
                self._worker_died(worker, error)
            finally:
                checking.cancel()
                del self._workers[worker.worker_id]
                self._failures.forget(worker.worker_id)
                ray.kill(worker.actor)
            # No process succeeds on a broken GPU. The other workers keep its partitions for longer each time.
            is_useless = worker.is_broken and not worker.report.successful_calls and self.ready
            failed_starts = 0 if worker.is_ready and not is_useless else failed_starts + 1
            await asyncio.sleep(delay_s + doubled(MIN_RESTART_DELAY_S, failed_starts, MAX_RESTART_DELAY_S))

    async def _check_environment(self, worker: _Worker) -> None:
        """Reports a node that cannot start the worker's process. Ray would retry that for ever, without an error."""
        checked_node_id = ""
        while True:
            await asyncio.sleep(ENVIRONMENT_CHECK_INTERVAL_S)
            if worker.has_process:
                return
            try:
                node_id = await asyncio.to_thread(private.starting_node_id, worker.actor)
                if node_id not in ("", checked_node_id):
                    worker.start_problem = ""
                    checked_node_id = node_id
                    await asyncio.to_thread(environments.check_node, node_id)
            except ray.exceptions.RayError as error:
                log.warning("Failed to check the node of worker %d: %s", worker.slot, error)
            except BrokerNotAvailable as error:  # The node may only be overloaded.
                worker.start_problem = str(error)
            except ConfigError as error:
                worker.start_problem = str(error)
                # A stage that has run keeps trying, because the cause can be an outage of a package index.
                has_run = self.has_constructed or self._is_restarted
                if not has_run and not self.scheduled:
                    self._on_failure(str(error))

    def _needs_replacement(self, worker: _Worker, failure: str, broken_by: str) -> bool:
        """Handles a worker that has ended in an orderly way. Its failure normally fails the stage."""
        # Its verdict may have ignored the first success, which was in another worker.
        if failure and worker.has_begun_on_trial and self.has_succeeded and not worker.report.successful_calls:
            cause = "A worker has failed during the trial, but another one has succeeded. A new process tries again."
        elif failure:
            if worker.report.is_constructed or not self._policy.tolerates_failed_start(time.monotonic()):
                self._on_failure(failure)
                return False
            self.error = failure
            cause = "A new worker cannot start. " + failure.partition("\n")[0]
        elif broken_by:
            worker.is_broken = True
            cause = f"All calls of a worker have failed with {broken_by}. A new process tries again."
        else:
            return False
        log.warning("The stage %r replaces worker %d. %s", self._spec.label, worker.slot, cause)
        self.restarts += 1
        self._replacement_reason = cause
        return True

    def _create_worker(self, slot: int) -> _Worker:
        spec = self._spec
        worker_id = f"{slot}.{next(self._serial_numbers)}"
        supervisor = ray.get_runtime_context().current_actor
        start = message("start", spec=fields_of(spec), slot=slot, worker_id=worker_id, supervisor=supervisor)
        threads = SERVICE_THREADS + spec.max_batches_in_flight
        actor_class: Any = ray.remote(self._worker_class).options(**spec.actor_options, max_concurrency=threads)
        actor = actor_class.remote(start)
        self._workers[worker_id] = _Worker(actor, worker_id, slot)
        self._policy.on_process_started(slot)
        self._send_isolation(self._workers[worker_id])
        self._changed.set()
        return self._workers[worker_id]

    def _settings(self, worker: _Worker) -> dict[str, bool]:
        is_on_trial = self._has_trial and not self.has_succeeded
        worker.has_begun_on_trial |= is_on_trial
        return {
            "is_active": self._is_active,
            "announces_batches": self._crashes.is_suspicious(time.monotonic()),
            "is_on_trial": is_on_trial,
        }

    def _worker_died(self, worker: _Worker, error: Exception) -> None:
        when = "" if worker.is_ready else " while it was starting"
        self.error = worker.kill_reason or f"A worker has died{when}: {error}"
        self.restarts += 1
        log.warning("The stage %r replaces worker %d. %s", self._spec.label, worker.slot, self.error)
        self.error = f"At {utc_text(wall_ms())}: {self.error}"
        self._crashes.worker_died(time.monotonic(), worker.slot)
        cause = worker.kill_reason or f"Its workers keep dying{when}. Check their memory and Ray's logs."
        self._recent_deaths = [*self._recent_deaths[-1:], cause]
        self._changed.set()
        self._on_progress()

    async def _poll(self, worker: _Worker) -> None:
        worker.silent_since_s = time.monotonic()
        peers = self._peers_of(worker)
        has_new_peers = peers.keys() != worker.peer_ids
        request = message("poll", **self._settings(worker), peers=peers if has_new_peers else None)
        with suppress(*DEATHS):  # `_run_slot` handles the death.
            report = from_fields(WorkerReport, await worker.actor.handle.remote(request))
            worker.peer_ids = frozenset(peers)
            worker.silent_since_s = None
            # The final report of a worker can overtake this older one.
            if worker.worker_id in self._workers:
                self._observe(worker, report)

    def _peers_of(self, worker: _Worker) -> dict[str, Any]:
        """Returns the actors to which a worker may hand its batches, by their ids."""
        peers = {}
        if not self._spec.ordered_calls:
            for other in self._workers.values():
                if other is not worker and other.is_ready and self._is_wanted(other.slot):
                    peers[other.worker_id] = other.actor
        return peers

    def _observe(self, worker: _Worker, new: WorkerReport) -> None:
        old = worker.report
        ready_s = new.ready_s - old.ready_s
        if ready_s > 0:
            busy_s = ready_s - (new.idle_s - old.idle_s)
            worker.utilization = max(0.0, busy_s / ready_s)
            records = new.called_records - old.called_records
            self.activity.add(time.monotonic(), ready_s, busy_s, new.calls - old.calls, records)
        # A worker that has made progress, or has survived without input, ends the series of deaths.
        if new.successes > old.successes or old.idle_s < STARTUP_S <= new.idle_s:
            self._recent_deaths = []
            self._replacement_reason = ""
        if new.error != old.error:
            self.error = new.error
        self._failures.observe(worker.worker_id, new.successes)
        self._policy.observe(worker.slot, new.successful_calls, new.survived)
        self.has_succeeded |= new.successful_calls > 0
        self.has_empty_result |= new.has_empty_result
        if (new.has_committed_call and not self.has_committed) or new.is_locked_out > old.is_locked_out:
            self.has_committed |= new.has_committed_call
            self._on_progress()
        if new.omitted_fields != worker.report.omitted_fields and new.is_ready:
            self.omitted_fields[worker.slot] = new.omitted_fields
        worker.report = new
        self._note_progress(worker, new.is_constructed, new.is_ready)

    def _note_progress(self, worker: _Worker, is_constructed: bool, is_ready: bool) -> None:
        worker.has_process = True
        if is_constructed and not self.has_constructed:
            self.has_constructed = True
            self._on_progress()
        if is_ready and not worker.is_ready:
            log.info("Worker %d is ready.", worker.slot)
            worker.is_ready = True
            self._changed.set()  # The other workers get a new peer.
            self._on_progress()


def _explain_wait(spec: StageSpec, waiting_s: float) -> str:
    needed = resources.needed_by(spec.actor_options)
    needs = resources.to_text(needed)
    advice = "Add a node, or deploy the stage with smaller resources."
    if not resources.fits_a_node(needed):
        return f"No node of the Ray cluster has the resources of a worker ({needs}). {advice}"
    if waiting_s < STARTUP_S or not resources.in_use(needed):
        return ""  # The node is slow, or Ray is installing the runtime environment.
    delay = AWAITS_TURN if waiting_s < MAX_TURN_S else f"Ray has not started a worker for {MAX_TURN_S / 60:g} minutes"
    return f"{delay}, and the resources for one ({needs}) are in use. 'ray status' shows the use. {advice}"


def start_task(coroutine: Any, subject: str, on_failure: Callable[[str], None]) -> asyncio.Task[None]:
    """Starts a task whose exception becomes a failure of the stage. `subject` is the start of that failure's text."""

    def report_exception(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            on_failure(f"{subject}: {last_line(error)}\n{with_traceback(error)}")

    task: asyncio.Task[None] = asyncio.get_running_loop().create_task(coroutine)
    task.add_done_callback(report_exception)
    return task


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Waits until an event is set or the time has passed."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
