"""Operating system processes: identifying and signalling them safely, and setting up the process of an actor."""

# Decision: A server writes all lines to its log file, and only warnings and errors to standard error. When rayqueue
#   connects a program to Ray, it keeps Ray's default of printing the output of actors.
# Reason: Ray prints the standard streams of actors in drivers, and Ray Serve makes a driver print those of all jobs.
#   Users need the servers' warnings and the output of their own stages there, but not the routine lines.
# Cost: Ray's dashboard does not show the routine lines.

from __future__ import annotations

import contextlib
import errno
import faulthandler
import gc
import logging
import logging.handlers
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from io import TextIOWrapper
from pathlib import Path
from typing import NamedTuple, TextIO

from rayqueue.common.util.file_modes import make_output_private, open_private
from rayqueue.common.util.log_text import LogFormatter
from rayqueue.server.storage.data_files import make_private_directory

log = logging.getLogger(__name__)

LOG_FORMAT = "%(asctime)s %(levelname)s %(process)d %(name)s: %(message)s"
LOG_FILE_MAX_BYTES = 10 << 20
LOG_FILE_BACKUPS = 3

# With CPython's default of 5 ms, a busy disk thread would add that much latency to the event loop.
GIL_SWITCH_INTERVAL_S = 0.0005
# Most objects live as long as the process, and scanning them frequently causes long pauses.
GC_THRESHOLDS = (50_000, 20, 50)

EXIT_FAILURE = 70  # EX_SOFTWARE
EXIT_POLL_INTERVAL_S = 0.02
# Ray normally ends a worker within a second of its raylet's exit. This is longer, so it never shortens an orderly stop.
RAYLET_CHECK_INTERVAL_S = 3.0

# These system calls have the same numbers on all Linux architectures that Ray supports.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
# The limit of open files that setrlimit(2) of macOS advises.
_MACOS_OPEN_MAX = 10240


class ProcessId(NamedTuple):
    """A process on this machine. The start time distinguishes it from a later process with the same pid."""

    pid: int
    start_time: str

    @classmethod
    def of(cls, pid: int) -> ProcessId | None:
        """Returns the process that has this pid now, or None if there is none or it has exited."""
        if sys.platform != "linux":
            words = _ps(pid, "stat=,lstart=").split()
            return cls(pid, "-".join(words[1:])) if words and not words[0].startswith("Z") else None
        try:
            # The second field is the name of the process, which can contain spaces and parentheses.
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            return None
        state = fields[0]
        threads = int(fields[17])
        start_time = fields[19]
        # A zombie keeps its locks and ports until its last thread has exited.
        return None if state in (b"Z", b"X") and threads <= 1 else cls(pid, start_time.decode())

    def is_running(self) -> bool:
        """Returns whether the process still exists."""
        return ProcessId.of(self.pid) == self

    def open_pidfd(self) -> int | None:
        """Returns a file descriptor that becomes readable when the process exits. The caller must close it.

        Returns None if the process has exited, or if the system does not support pidfds.
        """
        try:
            pidfd = _pidfd_open(self.pid)
        except OSError as error:
            log.debug("Failed to open a pidfd for process %d: %s", self.pid, error)
            return None
        # The check must follow the open, so that the descriptor cannot refer to a later process with this pid.
        if not self.is_running():
            os.close(pidfd)
            return None
        return pidfd

    def send_signal(self, number: signal.Signals) -> None:
        """Sends a signal, unless the process has exited.

        On systems without pidfds, the start time is checked immediately before the signal is sent.

        Raises:
            PermissionError: The process belongs to another user.
        """
        pidfd = self.open_pidfd()
        try:
            if pidfd is not None:
                _pidfd_send_signal(pidfd, number)
            elif self.is_running():
                os.kill(self.pid, number)
        except ProcessLookupError:
            log.debug("Process %d exited before it received %s", self.pid, number.name)
        finally:
            if pidfd is not None:
                os.close(pidfd)


def wait_for_exits(processes: list[ProcessId], timeout_s: float) -> list[ProcessId]:
    """Waits until the processes have exited, and returns those that are still running after the timeout."""
    deadline = time.monotonic() + timeout_s
    while (processes := [one for one in processes if one.is_running()]) and time.monotonic() < deadline:
        time.sleep(EXIT_POLL_INTERVAL_S)
    return processes


def wait_for_ray_workers(pids: list[int], timeout_s: float) -> list[int]:
    """Waits for the processes of killed actors, and sends SIGKILL to those that hang. Returns the remaining pids.

    Ray reports only pids. A process that is not a Ray worker has reused the pid, and is left alone.
    """
    workers = [process for process in map(ProcessId.of, pids) if process and _name(process.pid).startswith("ray::")]
    hung = wait_for_exits(workers, timeout_s)
    for process in hung:
        process.send_signal(signal.SIGKILL)
    return [process.pid for process in wait_for_exits(hung, timeout_s)]


def _name(pid: int) -> str:
    if sys.platform != "linux":
        return _ps(pid, "command=")
    try:
        return Path(f"/proc/{pid}/comm").read_text(errors="replace")
    except OSError:
        return ""  # The process has exited.


def _ps(pid: int, columns: str) -> str:
    command = ["ps", "-o", columns, "-p", str(pid)]
    return subprocess.run(command, capture_output=True, text=True, env={"PATH": os.defpath}).stdout.strip()


def _pidfd_open(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)


def _pidfd_send_signal(pidfd: int, number: int) -> None:
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _syscall(*arguments: int) -> int:
    """Makes a Linux system call. Builds of Python for old kernels, such as conda's, lack the pidfd functions."""
    if sys.platform != "linux":
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    import ctypes

    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def exit_process(error: BaseException) -> None:
    """Exits immediately, because the actor's state may be inconsistent. Ray starts a new process, which recovers."""
    log.critical("Exiting after a fatal error: %s", error, exc_info=error)
    logging.shutdown()
    os._exit(EXIT_FAILURE)


def _exit_after_raylet(raylet_pid: int) -> None:
    """Waits until the parent of this process has exited, and then ends this process if Ray has not done so.

    Ray takes a zombie for a running raylet. In a container whose first process reaps no orphans, the servers of a
    killed program would therefore keep their locks for a minute, and the program could not start again.
    """
    while os.getppid() == raylet_pid:
        time.sleep(RAYLET_CHECK_INTERVAL_S)
    time.sleep(RAYLET_CHECK_INTERVAL_S)
    exit_process(ProcessLookupError(f"The raylet of this node (process {raylet_pid}) has exited."))


@contextlib.contextmanager
def setting_up_process(log_file: str, log_level: str) -> Iterator[None]:
    """Configures logging, the interpreter and the resource limits of a process that runs one actor.

    The block imports the actor's modules. Their objects are permanent, so the garbage collector never scans them.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
    make_output_private()
    _configure_logging(log_file, log_level)
    log.info("Started process %d", os.getpid())
    sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
    # kio imports Hypothesis if it is installed, which would delay the first Kafka request by half a second.
    sys.modules.setdefault("hypothesis", None)  # type: ignore[arg-type]
    gc.set_threshold(*GC_THRESHOLDS)
    raise_open_file_limit()
    parent_pid = os.getppid()
    # Under `uv run`, the parent is a wrapper, whose life shows nothing about the raylet.
    if sys.platform == "linux" and _name(parent_pid).strip() == "raylet":
        threading.Thread(target=_exit_after_raylet, args=(parent_pid,), name="raylet-watch", daemon=True).start()


class _LogFileHandler(logging.handlers.RotatingFileHandler):
    """A private, rotating log file. After a crash, the newest file also contains the stacks of all threads.

    Args:
        path: The path of the newest file.
        fallback: Receives the lines that cannot be written, so that a full disk loses no entry of the audit log.
    """

    def __init__(self, path: str, fallback: logging.Handler) -> None:
        self._fallback = fallback
        self._crash_stream: TextIO | None = None
        super().__init__(path, maxBytes=LOG_FILE_MAX_BYTES, backupCount=LOG_FILE_BACKUPS)
        self.setFormatter(fallback.formatter)

    def handleError(self, record: logging.LogRecord) -> None:
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)
        elif record.levelno < self._fallback.level:  # The logger passes the other records to the fallback anyway.
            self._fallback.handle(record)

    def _open(self) -> TextIOWrapper:
        # faulthandler needs its own descriptor. The handler closes its stream before a rotation, and a crash at that
        # moment would write into whichever file had been given the same number.
        previous, self._crash_stream = self._crash_stream, self._open_file()
        faulthandler.enable(self._crash_stream)
        if previous is not None:
            previous.close()
        return self._open_file()

    def _open_file(self) -> TextIOWrapper:
        return open(self.baseFilename, "a", encoding="utf-8", errors="backslashreplace", opener=open_private)


def _configure_logging(log_file: str, log_level: str) -> None:
    """Sends the `rayqueue` logger to a file in the data directory, and its warnings and errors to standard error too.

    Ray prints an actor's standard error in the driver that has created it, and in every driver that uses Ray Serve.
    """
    logging.getLogger().setLevel(logging.WARNING)  # The job's `LoggingConfig` may have lowered it for all libraries.
    logger = logging.getLogger("rayqueue")
    level = logging.getLevelName(log_level.upper())
    logger.setLevel(level if isinstance(level, int) else logging.INFO)
    logger.propagate = False
    logging.getLogger("rayqueue.audit").setLevel(logging.INFO)  # No log level turns the audit log off.
    standard_error = logging.StreamHandler(sys.stderr)
    standard_error.setFormatter(LogFormatter(LOG_FORMAT))
    logger.addHandler(standard_error)
    try:
        make_private_directory(Path(log_file).parent)
        logger.addHandler(_LogFileHandler(log_file, fallback=standard_error))
    except OSError as error:
        log.warning("Failed to open the log file %s, so all lines go to standard error: %s", log_file, error)
    else:
        standard_error.setLevel(logging.WARNING)


def raise_open_file_limit() -> None:
    """Raises the soft limit, which is often 1,024 on Linux and 256 on macOS, as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except ValueError:  # macOS reports no hard limit, but can reject that value as the soft one.
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, _MACOS_OPEN_MAX), hard))
    except (ValueError, OSError) as error:
        log.warning("Failed to raise the limit of %d open files: %s. Raise it with 'ulimit -n'.", soft, error)
