"""`BackupManager`, which takes the backups of a cluster while its coordinator is active.

One task does all the work in *rounds*, so that no two steps overlap. A request only states what it needs, and waits
for a round that provides it. A separate task deletes the garbage, so that a store which denies or
delays it cannot hold up a backup. The phase of the cluster is in the metadata::

    open --- a shutdown ---> sealed --- a start, or an abandoned shutdown ---> open
      |                        |
      +------------------------+--- the store has a newer owner or entry ----> fenced
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rayqueue.common.format.backup import BackupIndex, PartitionKey
from rayqueue.common.format.tiered.retries import is_rejected
from rayqueue.common.metadata.records import ActorKey, BackupRecord, ReplicaActorRecord
from rayqueue.common.protocol import backup as rpc
from rayqueue.common.protocol.health import BackupReport
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.condition import Condition
from rayqueue.errors import (
    ClusterMismatch,
    ConfigError,
    CorruptRemoteObject,
    NotController,
    RayQueueError,
    RemoteLogFenced,
    RemoteStorageError,
    RequestTimeout,
    UnsupportedVersion,
)
from rayqueue.server.backup import pieces
from rayqueue.server.backup.cut import BackupServices, Cut, CutTaker, gather_all
from rayqueue.server.backup.history_check import HistoryCheck
from rayqueue.server.backup.ownership import Ownership

log = logging.getLogger(__name__)


# The cluster accepts writes again after this time, if the caller of a shutdown has stopped renewing its request.
SEAL_TIMEOUT_S = 60.0
UPLOAD_TIMEOUT_S = 600.0
# After an error of the store, an upload is repeated with these delays. A new cut may have to start a log again.
UPLOAD_RETRY_DELAYS_S = (0.1, 0.5, 2.0)
UPLOAD_CHECK_INTERVAL_S = 1.0
MIN_BACKOFF_S = 0.02
MAX_BACKOFF_S = 5.0
# While a caller waits, a failed round is repeated at least this often.
MAX_AWAITED_BACKOFF_S = 0.5
MAX_SLEEP_S = 60.0
# The status shows what a round is waiting for once it has taken this long.
LATE_S = 2.0
# A backup is overdue after this many intervals plus the grace period.
OVERDUE_INTERVALS = 3
OVERDUE_GRACE_S = 30.0
# After this many intervals without a change, the previous backup is replaced, because it keeps deleted records.
IDLE_INTERVALS = 30
# The status reports the cleanup after it has failed this many times in a row.
REPORTED_CLEANUP_FAILURES = 3

# Waiting does not help after these errors.
_PERMANENT_ERRORS = (ClusterMismatch, CorruptRemoteObject, RemoteLogFenced, UnsupportedVersion)


@dataclass
class _Progress:
    """The outcome of the rounds for one value of `backup.uri`. Times in seconds are those of the loop.

    Attributes:
        cut_s: When the last successful round began, or when the first round did.
        taken_ms: The wall-clock time of the last cut that the store has, or -1.
        activity: What the running round is waiting for, as a sentence.
        error: The error of the last round, or None.
        failures: The number of rounds that have failed since the last success.
        retry_s: When a failed round is repeated.
        cleanup_failures: The number of cleanups that have failed since the last success.
        cleanup_error: The error that the status shows for them, or "".
    """

    uri: str
    cut_s: float
    taken_ms: int = -1
    held_ms: float = 0.0
    activity: str = ""
    error: RayQueueError | None = None
    failures: int = 0
    retry_s: float = 0.0
    has_warned: bool = False
    cleanup_failures: int = 0
    cleanup_error: str = ""


@dataclass
class _Shutdown:
    """A shutdown that lasts until a time of the loop, unless its caller renews it."""

    until_s: float
    is_marked: bool = False


class BackupManager:
    """Takes the backups during one Raft epoch. It must be used on the loop."""

    def __init__(self, services: BackupServices) -> None:
        self._services = services
        self._loop = asyncio.get_running_loop()
        self._cuts = CutTaker(services)
        self._history = HistoryCheck(services)
        self._ownership: Ownership | None = None
        self._progress = _Progress(self._record.uri, self._loop.time())
        self._shutdown: _Shutdown | None = None
        self._requested = 0  # The number of calls of `create`.
        self._served = 0  # The number of those that a backup has satisfied.
        self._last_keeping = 0  # The number of the last call whose backup must stay.
        self._waiters = 0
        self._failing_actors: set[ActorKey] = set()  # Those whose last upload has failed.
        self._deletion: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._changed = Condition()
        if services.incarnation in self._record.sealed_by:  # The coordinators of a shutdown stop one after the other.
            self._shutdown = _Shutdown(self._loop.time() + SEAL_TIMEOUT_S)

    @property
    def _record(self) -> BackupRecord:
        return self._services.image.state.backup

    @property
    def _interval_s(self) -> float:
        return self._services.image.state.config.backup_interval_ms / 1000

    def on_metadata(self) -> None:
        """Must be called after each change of the committed metadata."""
        if self._record.uri != self._progress.uri:
            self._progress = _Progress(self._record.uri, self._loop.time())
        self._changed.notify()

    def report(self) -> BackupReport | None:
        """Returns the state of the backup, or None if it is off."""
        record = self._record
        if not record.uri:
            return None
        progress = self._progress
        taken_ms = max(record.taken_ms, progress.taken_ms)
        report = BackupReport(record.uri, taken_ms, held_ms=progress.held_ms, rejects_writes=record.write_error)
        if taken_ms >= 0:
            report.age_ms = max(0, self._services.wall_ms() - taken_ms)
        if self._ownership is not None and self._ownership.entry is not None and record.has_backup:
            report.number = self._ownership.entry.backups[0].number
            report.size = self._ownership.entry.backups[0].size
        report.cleanup_error = progress.cleanup_error
        report.is_overdue = self._is_overdue()
        is_late = self._loop.time() - progress.cut_s > self._interval_s + LATE_S
        if is_late or record.write_error or progress.error or taken_ms < 0:
            report.cause = self._cause()
        return report

    def history_problems(self) -> list[str]:
        """Returns the known reasons why a restore would fail, which are archived objects and lost tiered ones."""
        if not self._record.uri:
            return []
        if self._ownership is None or self._ownership.record.uri != self._record.uri:
            return self._history.problems
        return self._ownership.problems + self._history.problems

    def _is_overdue(self) -> bool:
        if self._record.fenced or isinstance(self._progress.error, _PERMANENT_ERRORS):
            return True
        return self._loop.time() - self._progress.cut_s > OVERDUE_INTERVALS * self._interval_s + OVERDUE_GRACE_S

    def _cause(self) -> str:
        return self._record.fenced or str(self._progress.error or self._progress.activity)

    # Requests

    async def create(self, timeout_s: float, keeps: bool = True) -> BackupReport:
        """Returns when the store has every write that was acknowledged before the call.

        With `keeps`, that backup stays as a requested one.

        Raises:
            ConfigError: The cluster has no `backup.uri`.
            CorruptRemoteObject: The backup needs an object that is archived, or a tiered one that is lost.
            RayQueueError: See `_wait`.
        """
        self._requested += 1
        number = self._requested
        if keeps:
            self._last_keeping = number
        deadline_s = self._loop.time() + timeout_s
        await self._wait(lambda: self._served >= number, timeout_s, "The backup has not finished.")
        await self._history.wait(deadline_s - self._loop.time())
        if problems := self.history_problems():
            raise CorruptRemoteObject(" ".join(problems))
        report = self.report()
        if report is None:
            raise ConfigError("The cluster has no backup. Run 'rayqueue config set backup.uri=URI' first.")
        return report

    async def wait_until_open(self, timeout_s: float) -> None:
        """Returns when the cluster accepts writes. A start calls this. It raises the errors of `_wait`."""
        await self._wait(lambda: not self._record.write_error, timeout_s, self._record.write_error)

    async def finish(self, timeout_s: float) -> None:
        """Seals the cluster, and returns when its last backup has the clean mark. It raises the errors of `_wait`."""
        shutdown = self._shutdown or _Shutdown(0.0)
        shutdown.until_s = self._loop.time() + timeout_s + SEAL_TIMEOUT_S
        self._shutdown = shutdown
        await self._wait(lambda: shutdown.is_marked, timeout_s, "The last backup has not finished.")

    def cancel_shutdown(self) -> None:
        """Lets the cluster accept writes again after `finish`."""
        self._shutdown = None
        self._changed.notify()

    async def _wait(self, is_done: Callable[[], bool], timeout_s: float, failure: str) -> None:
        """Waits until a condition holds or the backup is off.

        Raises:
            RemoteStorageError: The timeout has passed. The message starts with `failure`, and names the cause.
            NotController: The coordinator is no longer active.
            RayQueueError: A round has had an error that needs an operator.
        """
        earlier_error = self._progress.error

        def final_error() -> RayQueueError | None:
            error = self._progress.error
            if self._is_stopped:
                return NotController("The coordinator is no longer active. Retry the request.")
            if self._record.fenced:
                return RemoteLogFenced(self._record.fenced)
            if error is not None and error is not earlier_error and is_rejected(error) and not is_done():
                return ConfigError(f"{failure} {error} Check the bucket and the permissions of the nodes.")
            return error if error is not earlier_error and isinstance(error, _PERMANENT_ERRORS) else None

        self._progress.retry_s = 0.0
        self._waiters += 1
        self._changed.notify()
        try:
            await self._changed.wait_for(lambda: final_error() or not self._record.uri or is_done(), timeout_s)
        finally:
            self._waiters -= 1
        if (error := final_error()) is not None:
            raise error
        if self._record.uri and not is_done():
            raise RemoteStorageError(f"{failure} {self._cause()}".strip())

    # Rounds

    async def run(self) -> None:
        """Runs the rounds until the task is cancelled, which must happen when the coordinator steps down."""
        try:
            while True:
                due_s = self._next_round_s()
                if due_s <= self._loop.time():
                    await self._run_round(self._progress)
                    self._changed.notify()
                else:
                    await self._sleep_until(due_s)
        finally:
            if self._deletion is not None:
                self._deletion.cancel()
            self._history.cancel()
            self._is_stopped = True
            self._changed.notify()

    async def _sleep_until(self, due_s: float) -> None:
        timeout_s = min(due_s - self._loop.time(), MAX_SLEEP_S)
        await self._changed.wait_for(lambda: self._next_round_s() < due_s, timeout_s)

    def _next_round_s(self) -> float:
        record = self._record
        progress = self._progress
        if not record.uri or record.fenced:
            return math.inf
        if progress.error is not None:
            return progress.retry_s
        if self._served < self._requested:
            return 0.0
        if self._shutdown is not None:
            return self._shutdown.until_s if self._shutdown.is_marked else 0.0
        if record.seal or progress.taken_ms < 0:
            return 0.0
        return progress.cut_s + self._interval_s

    async def _run_round(self, progress: _Progress) -> None:
        try:
            ownership = await self._round(progress)
        except RayQueueError as error:
            max_backoff_s = MAX_AWAITED_BACKOFF_S if self._waiters else MAX_BACKOFF_S
            progress.error = error.with_traceback(None)
            progress.retry_s = self._loop.time() + doubled(MIN_BACKOFF_S, progress.failures, max_backoff_s)
            progress.failures += 1
            needs_warning = self._is_overdue() and not progress.has_warned
            log.log(logging.WARNING if needs_warning else logging.DEBUG, "Failed to take a backup: %s", error)
            progress.has_warned |= needs_warning
        else:
            if progress.has_warned:
                log.info("The backup to %s works again", progress.uri)
            progress.error = None
            progress.failures = 0
            progress.has_warned = False
            self._changed.notify()
            await self._clean_up(ownership, progress)
        progress.activity = ""

    async def _round(self, progress: _Progress) -> Ownership:
        if self._ownership is None or self._ownership.record != self._record:
            self._ownership = Ownership(self._services)
        ownership = self._ownership
        if self._shutdown is not None and self._loop.time() >= self._shutdown.until_s:
            log.warning("The shutdown was abandoned, so the cluster accepts writes again")
            self._shutdown = None
        progress.activity = f"The coordinator is waiting for {progress.uri}. Check the store and the network."
        await ownership.refresh()
        shutdown = self._shutdown
        if ownership.entry is not None:  # A seal needs an entry, because only a later entry can end it.
            await self._update_seal(ownership, is_wanted=shutdown is not None)
        await self._back_up(ownership, progress)
        if shutdown is not None and ownership.record.seal:
            shutdown.is_marked = True
        return ownership

    async def _clean_up(self, ownership: Ownership, progress: _Progress) -> None:
        """Reads older instants until the next round is due, and starts to delete the garbage."""
        read_error = None
        try:
            while await ownership.read_older_instant():
                if self._next_round_s() <= self._loop.time():
                    break
            await ownership.record_entry()  # Tiered files expire also while an idle cluster writes no entry.
        except RayQueueError as error:
            read_error = error
        if self._deletion is not None:
            if not self._deletion.done():  # The next round finds the garbage of this one too.
                return
            self._deletion.result()  # An error other than that of a store is a bug, which must end the process.
        garbage = await ownership.find_garbage()
        self._deletion = self._loop.create_task(self._delete(ownership, garbage, progress, read_error))

    async def _delete(
        self, ownership: Ownership, garbage: list[str], progress: _Progress, read_error: RayQueueError | None
    ) -> None:
        """Deletes garbage, and records the outcome of the whole cleanup."""
        failure = read_error
        try:
            await ownership.delete_garbage(garbage)
        except RayQueueError as error:
            failure = error
        progress.cleanup_failures = 0 if failure is None else progress.cleanup_failures + 1
        progress.cleanup_error = str(failure) if progress.cleanup_failures >= REPORTED_CLEANUP_FAILURES else ""
        if progress.cleanup_failures == 1:
            log.warning("Failed to clean up %s. The backups continue: %s", progress.uri, failure)

    async def _update_seal(self, ownership: Ownership, is_wanted: bool) -> None:
        assert ownership.entry is not None
        if is_wanted:
            coordinators = self._services.image.state.coordinators.values()
            seal = ownership.record.seal or f"{self._services.random_id():016x}"
            await ownership.update(seal=seal, sealed_by=tuple(one.incarnation for one in coordinators))
        elif ownership.record.seal or ownership.entry.has_shut_down:
            await ownership.set_mark(False)
            await ownership.update(seal="", sealed_by=())
            log.info("Removed the mark of the last shutdown from %s", ownership.record.uri)

    async def _back_up(self, ownership: Ownership, progress: _Progress) -> None:
        """Takes a cut, and commits it unless the store already has its content."""
        requested = self._requested
        is_requested = requested > self._served
        keeps = self._last_keeping > self._served
        seal = ownership.record.seal
        if is_requested or seal:
            ownership.request_listing()
        await ownership.list_if_due()
        started_s = self._loop.time()
        progress.activity = "The coordinator is waiting for the replica actors."
        try:
            cut = await self._cuts.take(awaits_commits=is_requested, seal=seal)
            await ownership.update()  # This confirms the cut.
            await self._upload(ownership, cut, progress)
        except RayQueueError:
            await self._cuts.end()
            raise
        await self._cuts.end()

        progress.activity = f"The coordinator is waiting for {progress.uri}. Check the store and the network."
        index = BackupIndex(cut.records, list(ownership.logs.values()))
        has_shut_down = bool(seal) and all(held.is_complete for held in cut.logs.values())
        if not await ownership.is_newest(index) or await self._has_outdated_backup(ownership, cut):
            await ownership.add_backup(cut, index, has_shut_down)
        elif has_shut_down or (not seal and ownership.has_expired_instant()):
            await ownership.set_mark(has_shut_down)
        progress.cut_s = started_s
        progress.taken_ms = cut.taken_ms
        progress.held_ms = cut.held_ms
        if self._waiters or seal:  # Otherwise the callers have given up, and the periodic backups continue.
            cut.check_complete()
        if keeps:
            await ownership.keep_newest()
        self._history.on_backup(cut.state, is_requested)
        self._served = requested

    async def _has_outdated_backup(self, ownership: Ownership, cut: Cut) -> bool:
        """Returns whether an idle cluster should replace its previous backup."""
        newest = ownership.retained[0]
        is_idle = cut.taken_ms - newest.backup.taken_ms >= IDLE_INTERVALS * self._interval_s * 1000
        return is_idle and not await ownership.is_newest(ownership.retained[-1].index)

    async def _upload(self, ownership: Ownership, cut: Cut, progress: _Progress) -> None:
        """Makes `ownership.logs` the complete logs of the cut."""
        logs = await self._services.run(pieces.plan, ownership.logs, cut.state, cut.logs, cut.taken_ms)
        ownership.logs = logs
        led: dict[ReplicaActorRecord, list[PartitionKey]] = {}
        for key in logs:
            actor = cut.state.leader_actor(cut.state.partition(*key))
            assert actor is not None
            led.setdefault(actor, []).append(key)
        uploaded_bytes = 0
        turn = asyncio.Lock()

        async def on_thread[T](function: Callable[..., T], *args: Any) -> T:
            async with turn:  # With one busy thread for each actor, the loop would rarely get the GIL.
                return await self._services.run(function, *args)

        async def upload_from(actor: ReplicaActorRecord, keys: list[PartitionKey]) -> None:
            nonlocal uploaded_bytes
            self._failing_actors.add((actor.broker_id, actor.slot))
            while wanted := await on_thread(pieces.wanted_logs, logs, keys, cut.state):
                progress.activity = f"The upload to {progress.uri} is running, and has sent {uploaded_bytes >> 20} MiB."
                request = rpc.UploadRequest(cut.cut_id, progress.uri, ownership.next_sequence, wanted)
                response = await self._upload_with_retries(actor, request, ownership, progress)
                await on_thread(pieces.add_uploads, logs, response)
                uploaded_bytes += sum(piece.extent.size for _, piece in response.pieces)
                progress.error = None  # The status shows the progress of a long upload instead of an older error.
                keys = [(one.topic_id, one.partition) for one in wanted]
            self._failing_actors.discard((actor.broker_id, actor.slot))

        # While one actor cannot upload, no entry is committed. The others must not fill the store in the meantime.
        failing = [actor for actor in led if (actor.broker_id, actor.slot) in self._failing_actors]
        for actors in (failing, led):
            await gather_all(upload_from(actor, led[actor]) for actor in actors)

    async def _upload_with_retries(
        self, actor: ReplicaActorRecord, request: rpc.UploadRequest, ownership: Ownership, progress: _Progress
    ) -> rpc.UploadResponse:
        delays_s = list(UPLOAD_RETRY_DELAYS_S)
        while True:
            try:
                return await self._call_while_needed(actor, request)
            except RayQueueError as error:
                ownership.request_listing()  # The failed request may have left objects.
                if not isinstance(error, RemoteStorageError):
                    raise
                progress.error = RemoteStorageError(f"Broker {actor.broker_id} cannot upload. {error}")
                if not delays_s:
                    raise progress.error from error
            await asyncio.sleep(delays_s.pop(0))

    async def _call_while_needed(self, actor: ReplicaActorRecord, request: rpc.UploadRequest) -> rpc.UploadResponse:
        """Waits long for a slow store, unless the upload becomes useless or keeps the cluster sealed in vain."""
        key = actor.broker_id, actor.slot

        def is_useless() -> bool:
            state = self._services.image.state
            if key in state.fenced_actors or state.replica_actors.get(key) != actor or state.backup.uri != request.uri:
                return True
            is_shutting_down = self._shutdown is not None and self._loop.time() < self._shutdown.until_s
            return bool(state.backup.seal) and not is_shutting_down

        call = self._loop.create_task(self._services.call(actor, rpc.UPLOAD_CUT, request, UPLOAD_TIMEOUT_S))
        try:
            while not is_useless():
                await asyncio.wait([call], timeout=UPLOAD_CHECK_INTERVAL_S)
                if call.done():
                    return call.result()
            raise RequestTimeout(f"Broker {actor.broker_id} has not finished its upload to {request.uri}.")
        finally:
            call.cancel()
