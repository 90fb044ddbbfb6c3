"""Handles Ctrl-C and SIGTERM so that no process outlives a chaos run.

A signal raises `Interrupted` in the main thread, which unwinds the `with` blocks of the run. Any process that remains
is found among the descendants of this process and ended by its id. Orphans remain descendants because this process is
a child subreaper (see prctl(2)).
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from tests.chaos.processes import descendants, is_running, send_signal

SIGNALS = (signal.SIGINT, signal.SIGTERM)
INTERRUPTED_STATUS = 130  # The shell's exit status for a program that Ctrl-C ended.
UNWIND_TIMEOUT_S = 30.0
EXIT_TIMEOUT_S = 5.0
PR_SET_CHILD_SUBREAPER = 36


class Interrupted(KeyboardInterrupt):
    """The run received SIGINT or SIGTERM."""


class Interruption:
    """Turns the first signal into `Interrupted`, and ends all processes that were started inside the block.

    Attributes:
        interrupted: Whether a signal has arrived.
    """

    def __init__(self, log: Callable[[str], None]) -> None:
        self.interrupted = False
        self._log = log
        self._closed = threading.Event()
        self._existing_pids: set[int] = set()
        self._previous_handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Interruption:
        _set_subreaper(True)
        self._existing_pids = set(descendants(os.getpid()))
        self._previous_handlers = {number: signal.getsignal(number) for number in SIGNALS}
        self.install_handlers()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._end_processes()
        _set_subreaper(False)
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    def install_handlers(self) -> None:
        """Installs the signal handlers. Call it again after `ray.init`, which replaces the SIGTERM handler."""
        for number in SIGNALS:
            signal.signal(number, self._on_signal)

    def raise_if_interrupted(self) -> None:
        """Raises `Interrupted` if a signal has arrived. A destructor may have swallowed the first exception."""
        if self.interrupted:
            raise Interrupted

    def _started_pids(self) -> set[int]:
        """Returns the descendants of this process that were started inside the block."""
        return set(descendants(os.getpid())) - self._existing_pids

    def kill_processes(self) -> None:
        """Kills all processes that were started inside the block. They are frozen first, so that none can react."""
        send_signal(self._started_pids(), signal.SIGSTOP)
        self._end_processes((signal.SIGKILL,))

    def _end_processes(self, signals: tuple[signal.Signals, ...] = (signal.SIGTERM, signal.SIGKILL)) -> None:
        for number in signals:
            # A process that is exiting can start or orphan others, so look again until none is left.
            deadline = time.monotonic() + EXIT_TIMEOUT_S
            signalled: set[int] = set()
            while (remaining := set(filter(is_running, self._started_pids()))) and time.monotonic() < deadline:
                send_signal(remaining - signalled, number)
                signalled |= remaining
                time.sleep(0.02)
        for pid in self._started_pids():
            try:
                os.waitpid(pid, os.WNOHANG)
            except ChildProcessError:
                continue  # Its parent has already reaped it.

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self.interrupted or self._closed.is_set():
            self._log("The run is already stopping.")
            return
        self.interrupted = True
        threading.Thread(target=self._end_if_stuck, name="interruption", daemon=True).start()
        raise Interrupted(signal.Signals(number).name)

    def _end_if_stuck(self) -> None:
        """Ends the processes if the main thread does not leave the block in time."""
        if not self._closed.wait(UNWIND_TIMEOUT_S):
            self._end_processes()


def _set_subreaper(enabled: bool) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, int(enabled), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER)")
