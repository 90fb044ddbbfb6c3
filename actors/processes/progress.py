"""What a process says of itself: who it is, and how far its start has come, for those who wait for it."""

from __future__ import annotations

import logging
import os
import threading
import time

from rayqueue import errors
from rayqueue.actors.options import BrokerOptions, CoordinatorOptions, ProcessReport

log = logging.getLogger(__name__)


class Progress:
    """A state, and what stands in the way. Safe for many threads.

    Args:
        role, incarnation, slot: see `ProcessReport`.
        options: what the process was started with.

    Attributes:
        state: "starting", "waiting" (for a lock, a port, the coordinator), "running", "failed" (until somebody acts).
        ready: set while running.
        started_ms: when this was made, with its process; ms since the epoch.
    """

    def __init__(
        self, role: str, options: BrokerOptions | CoordinatorOptions, incarnation: str = "", slot: int = -1
    ) -> None:
        self._who = role, incarnation, slot
        self._options = options
        self._lock = threading.Lock()
        self.state = "starting"
        self.problem = ""
        self.error = ""
        self.ready = threading.Event()
        self.started_ms = time.time_ns() // 1_000_000

    def waiting(self, what: str, error: str = "StorageError", expected: bool = False) -> None:
        """Something is waited for that may pass.

        Args:
            error: the class that says it best should it not pass.
            expected: it belongs to an ordinary start, or somebody else does the work: no trouble that the log warns of.
        """
        if what != self.problem:
            log.log(logging.INFO if expected else logging.WARNING, "%s", what)
        self._set("waiting", what, error)

    def failed(self, error: BaseException) -> None:
        """Goes on only when somebody changes something."""
        if str(error) != self.problem:
            log.error("%s: %s", type(error).__name__, error)
        self._set("failed", str(error), type(error).__name__)

    def running(self) -> None:
        """All is well."""
        self._set("running", "", "")

    def snapshot(self) -> tuple[str, str, str]:
        """(state, problem, error class)."""
        with self._lock:
            return self.state, self.problem, self.error

    def report(self, port: int = 0, standing: str = "") -> ProcessReport:
        """Everything at once; never waits.

        Args:
            port: where it listens; 0 before it does.
            standing: a coordinator's.
        """
        role, incarnation, slot = self._who
        state, problem, error = self.snapshot()
        return ProcessReport(
            role=role,
            pid=os.getpid(),
            incarnation=incarnation,
            state=state,
            problem=problem,
            error=getattr(errors, error, errors.RayQueueError).code if error else 0,
            host=self._options.advertised_host,
            port=port,
            node_id=self._options.node_id,
            directory=str(self._options.directory),
            log_file=self._options.log_file,
            started_ms=self.started_ms,
            standing=standing,
            slot=slot,
        )

    def _set(self, state: str, problem: str, error: str) -> None:
        with self._lock:
            self.state, self.problem, self.error = state, problem, error
            if state == "running":
                self.ready.set()
            else:
                self.ready.clear()
