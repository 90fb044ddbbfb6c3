"""The replica actor: takes a slot of its broker, or stands by until one is free, and serves it.

A slot belongs to the process that holds its lock, and the lock comes free when that process ends, however it ends. A
broker runs more processes than it has slots: those that find all locks held stand by, with everything loaded, and take
the next lock that comes free within milliseconds, where Ray needs a second to start a process. The process that Ray
starts in place of the dead one finds its slot taken, and stands by in turn.

Some of them watch their broker besides (`hang_watch`).
"""

from __future__ import annotations

import logging
import os
import select
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

from rayqueue.actors.driver import die
from rayqueue.actors.options import BrokerOptions, ProcessReport
from rayqueue.actors.processes.directory_lock import DirectoryLock, replica_lock
from rayqueue.actors.processes.progress import Progress
from rayqueue.actors.replication.replica_host import ReplicaHost
from rayqueue.actors.supervisor import Supervised, Supervisor
from rayqueue.errors import StorageError

log = logging.getLogger(__name__)

# How often locks are looked at whose holders cannot be watched: on another host, or not yet named in the lock.
LOOK_S = 0.5
# A process that has ended and is not reaped can be watched, and ends at once: locks are not looked at more often.
LOOK_AGAIN_S = 0.02
DISK_RETRY_S = 1.0


class PartitionReplica:
    """A replica actor's process. A plain class: Ray is applied in `actors.deployment.handles`.

    Args:
        options: its broker's.
        place: the slot it takes if that is free; from `pool_size` on: none in particular.
        on_failure: called when this process must not go on.
    """

    def __init__(self, options: BrokerOptions, place: int, on_failure: Callable[[BaseException], None] = die) -> None:
        self._options = options
        self._place = place
        self._on_failure = on_failure
        self._progress = Progress("replica", options)
        self._replica: ReplicaHost | None = None
        self._stopping = threading.Event()
        self._lock = threading.Lock()  # over `_replica`, against a slot that is taken while `stop` runs
        # The first one, and those that are more than the slots: two by default, of which one may hang with the broker.
        broker = [Path(options.directory) / "lock"] if place == 0 or place >= options.pool_size else []
        self._watch = Supervisor(lambda: map(Supervised, broker), options.config.process_hang_timeout_ms)
        if broker:
            self._watch.start()
        threading.Thread(target=self._run, name="replica-slot", daemon=True).start()

    def __repr__(self) -> str:
        return f"PartitionReplica(broker {self._options.broker_id}, place {self._place}, {self._replica})"

    def _run(self) -> None:
        try:
            taken = self._take_slot()
            if taken is not None:
                self._serve(*taken)
        except BaseException as error:
            self._on_failure(error)

    def _serve(self, slot: int, lock: DirectoryLock) -> None:
        with self._lock:
            if self._stopping.is_set():
                lock.release()
                return
            if slot != self._place:
                log.info("takes over slot %d", slot)
            self._replica = ReplicaHost(self._options, slot, self._on_failure, lock)

    def _take_slot(self) -> tuple[int, DirectoryLock] | None:
        """The slot that is ours now, with its lock; None when `stop` came first."""
        options = self._options
        root = Path(options.directory)
        locks = {slot: DirectoryLock(replica_lock(root, slot)) for slot in range(options.pool_size)}
        if self._place in locks:  # first; another one only when somebody has it
            locks = {self._place: locks[self._place], **locks}
        while not self._stopping.is_set():
            try:
                for slot, lock in locks.items():
                    if lock.try_acquire():
                        return slot, lock
            except StorageError as error:  # a full disk, a lost mount: `status` says so until it passes
                self._progress.failed(error)
                self._stopping.wait(DISK_RETRY_S)
                continue
            first = locks.get(self._place, locks[0])
            self._progress.waiting(f"{first.path.parent} is in use by another process", expected=True)
            self._stopping.wait(0.05)
        return None

    def stop(self) -> None:
        """Stops serving, closes every log cleanly, and lets go of the directory; or takes no slot any more."""
        self._stopping.set()
        self._watch.stop()
        with self._lock:
            replica = self._replica
        if replica is not None:
            replica.stop()

    def report(self) -> ProcessReport:
        """What this process is and how it does; never waits."""
        replica = self._replica
        if replica is not None:
            return replica.report()
        return self._progress.report()
