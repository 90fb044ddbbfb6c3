"""Process locks, and the supervisor that starts missing processes and kills hung ones.

Each actor holds a `ProcessLock` on its part of the data directory. The lock fences old processes, as Ray does not.
Ray restarts a process that has exited, but it never notices one that hangs, and a hung process keeps its lock. The
processes of a node therefore supervise each other. A broker supervises its replica actors, its group coordinator and
the coordinators on its node. The replica actors supervise their broker.

There is one rule. A process whose event loop has made no heartbeat for `process.hang.timeout.ms` is killed. The
supervisor reads the heartbeat from the lock, so neither a network partition nor a flood of connections looks like a
hang. Failover does not wait for the supervisor, because the coordinator fences a silent process much earlier.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import signal
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from rayqueue.actors.runtime.process import ProcessId
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.util.file_locks import FileLock, is_locked
from rayqueue.errors import StorageError
from rayqueue.server.storage.data_files import make_private_directory

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
STOP_TIMEOUT_S = 10.0
# The interval for retrying a lock, depending on whether the exit of its holder can be observed.
LOCK_RETRY_S = 0.1
WATCHED_LOCK_RETRY_S = 1.0

_MAX_HEARTBEAT_COUNT = 1 << 30


class LockHolder(NamedTuple):
    """The process that holds a lock, and its heartbeat counter."""

    process: ProcessId
    heartbeats: int


class ProcessLock:
    """An exclusive lock on a file, with the heartbeats of its holder. The kernel releases it when the process exits.

    The file contains the holder's pid, start time and file descriptor, such as `4711 98765 12`. The holder counts its
    heartbeats in the offset of that descriptor, which other processes read from /proc. This needs no disk I/O.
    On a system without /proc, such as macOS, the holder writes the count to the file as a fourth number.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock: FileLock | None = None
        self._identity = ""
        self._counts_in_file = False
        self._heartbeats = 0

    def try_acquire(self) -> bool:
        """Takes the lock if it is free, and returns whether this object holds it.

        Raises:
            StorageError: The lock file cannot be written.
        """
        if self._lock is not None:
            return True
        try:
            make_private_directory(self.path.parent)
            with ExitStack() as unless_acquired:
                lock = unless_acquired.enter_context(FileLock(self.path, os.O_CREAT))
                if not lock.try_acquire():
                    return False
                process = ProcessId.of(os.getpid())
                self._identity = f"{os.getpid()} {process.start_time if process else 0} {lock.fd}"
                self._counts_in_file = _offset_in_proc(os.getpid(), lock.fd, self.path) is None
                # Truncating first would free the file's block, and a full disk might not provide another one.
                os.ftruncate(lock.fd, self._write(lock))
                unless_acquired.pop_all()
        except OSError as error:
            raise StorageError(
                f"Failed to lock {self.path}: {error.strerror}. Free some space or choose another data directory."
            ) from error
        self._lock = lock
        return True

    def _write(self, lock: FileLock) -> int:
        """Overwrites the file's content, whose length is constant, and returns that length."""
        count = f" {self._heartbeats:010}" if self._counts_in_file else ""
        return os.pwrite(lock.fd, f"{self._identity}{count}\n".encode(), 0)

    def release(self) -> None:
        """Releases the lock if this object holds it."""
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()

    def heartbeat(self) -> None:
        """Shows the supervisors that the holder's event loop is running."""
        if (lock := self._lock) is None:
            return
        self._heartbeats = (self._heartbeats + 1) % _MAX_HEARTBEAT_COUNT
        if not self._counts_in_file:
            os.lseek(lock.fd, self._heartbeats, os.SEEK_SET)
            return
        try:
            self._write(lock)
        except OSError as error:
            # A full disk can reject the write, which must not look like a hang. An empty file names no process to kill.
            if os.fstat(lock.fd).st_size:
                log.warning("Failed to write a heartbeat to %s, so a hang would not be detected: %s", self.path, error)
                os.ftruncate(lock.fd, 0)

    def holder(self) -> LockHolder | None:
        """Returns the holder, or None if the lock is free or this machine cannot read the holder's heartbeats."""
        try:
            pid, start_time, fd, *count = self.path.read_text().split()
            process = ProcessId(int(pid), start_time)
            if count:
                # The named process may have released the lock, or the file may be in a copy of its directory.
                return LockHolder(process, int(count[0])) if is_locked(self.path) else None
            offset = _offset_in_proc(process.pid, int(fd), self.path)
        except OSError, ValueError:
            return None
        return LockHolder(process, offset) if offset is not None and process.is_running() else None


def _offset_in_proc(pid: int, fd: int, path: Path) -> int | None:
    """Returns the offset of a process's descriptor, or None unless /proc shows that it refers to the file."""
    try:
        if not os.path.samefile(f"/proc/{pid}/fd/{fd}", path):
            return None
        return int(Path(f"/proc/{pid}/fdinfo/{fd}").read_text().split()[1])
    except OSError, ValueError, IndexError:
        return None


async def wait_for_exit(holders: Sequence[LockHolder | None]) -> None:
    """Waits until one of the holders exits, or until it is time to retry their locks anyway."""
    loop = asyncio.get_running_loop()
    exited = asyncio.Event()
    pidfds = [one.process.open_pidfd() if one and one.process.pid != os.getpid() else None for one in holders]
    timer = loop.call_later(LOCK_RETRY_S if None in pidfds else WATCHED_LOCK_RETRY_S, exited.set)
    watched = [pidfd for pidfd in pidfds if pidfd is not None]
    try:
        for pidfd in watched:
            loop.add_reader(pidfd, exited.set)
        await exited.wait()
    finally:
        timer.cancel()
        for pidfd in watched:
            loop.remove_reader(pidfd)
            os.close(pidfd)


class Supervised(NamedTuple):
    """A process on this node that should be running.

    Attributes:
        lock: The file that the process locks.
        start: Starts the process unless it already exists, without waiting for it. None if something else starts it.
    """

    lock: Path
    start: Callable[[], None] | None = None


class Supervisor:
    """Checks the supervised processes once per second. It has its own thread, because starting a process can block.

    Args:
        processes: Returns the processes to supervise. It is called on the supervisor's thread.
        config: Provides `process.hang.timeout.ms`, the time without a heartbeat after which a process is killed.

    Attributes:
        error: The reason why a process could not be started or killed in the last check.
    """

    def __init__(self, processes: Callable[[], Iterable[Supervised]], config: BrokerConfig) -> None:
        self.error: Exception | None = None
        self._processes = processes
        self._config = config
        self._missed: dict[Path, tuple[LockHolder | None, int]] = {}
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="supervisor", daemon=True)

    def start(self) -> None:
        """Starts the checks."""
        self._thread.start()

    def stop(self) -> None:
        """Stops the checks and waits for the current one. The supervised processes keep running."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(STOP_TIMEOUT_S)

    def _run(self) -> None:
        while not self._stopping.is_set():
            self.check()
            self._stopping.wait(CHECK_INTERVAL_S)

    def check(self) -> None:
        """Checks each process once."""
        failure = None
        for supervised in self._processes():
            try:
                self._check_process(supervised)
            except Exception as error:  # Ray raises many types. The next check retries.
                if repr(error) != repr(self.error):
                    log.exception("Failed to supervise the process that locks %s", supervised.lock)
                failure = error
        self.error = failure

    def _check_process(self, supervised: Supervised) -> None:
        holder = ProcessLock(supervised.lock).holder()
        previous, missed = self._missed.get(supervised.lock, (None, 0))
        missed = missed + 1 if holder == previous else 0
        self._missed[supervised.lock] = holder, missed
        # The timeout is counted in checks, so that a pause of the whole machine does not count.
        max_missed = math.ceil(self._config.process_hang_timeout_ms / 1000 / CHECK_INTERVAL_S)
        if holder is None:
            if supervised.start is not None and not self._stopping.is_set():
                supervised.start()
        # The actors of an in-process cluster share the supervisor's process.
        elif missed >= max_missed and holder.process.pid != os.getpid():
            log.error(
                "Killing process %d, which locks %s and has hung for %d s",
                holder.process.pid,
                supervised.lock,
                missed * CHECK_INTERVAL_S,
            )
            holder.process.send_signal(signal.SIGKILL)
