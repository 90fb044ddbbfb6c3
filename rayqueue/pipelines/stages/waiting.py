"""`ClusterWait`, with which the threads of a stage's worker outlast an outage of the cluster."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.error_text import summary, with_traceback
from rayqueue.errors import ClusterNotRunning, RayQueueError
from rayqueue.pipelines.stages.spec import MAX_RETRY_DELAY_S, MIN_RECOVERY_DELAY_S

log = logging.getLogger("rayqueue.stage")


class Stopped(Exception):
    """The worker was asked to stop while it was waiting for a retry."""


def is_outage(error: RayQueueError) -> bool:
    """Returns whether a call of a client can succeed when the cluster is available again."""
    return error.retriable or isinstance(error, ClusterNotRunning)


class ClusterWait:
    """Retries for one thread, and keeps the reason for the worker's report.

    Args:
        label: The name of the stage.
        stopping: Ends each wait with `Stopped`.

    Attributes:
        problem: Why the thread keeps retrying, or "".
        error: The traceback of the last error, or "".
    """

    def __init__(self, label: str, stopping: threading.Event) -> None:
        self.problem = ""
        self.error = ""
        self._label = label
        self._stopping = stopping

    def retry[T](self, call: Callable[[], T]) -> T:
        """Repeats a call of a client for as long as the cluster is unavailable, and returns its result."""
        failures = 0
        while True:
            try:
                result = call()
            except RayQueueError as error:
                if not is_outage(error):
                    raise
                self.report(f"It is waiting for the cluster: {summary(error)}.", with_traceback(error))
            else:
                # A call that succeeds at once keeps the problem that the caller has reported, such as an aborted
                # commit.
                if failures:
                    self.clear()
                return result
            self.pause(doubled(MIN_RECOVERY_DELAY_S, failures, MAX_RETRY_DELAY_S))
            failures += 1

    def report(self, problem: str, traceback: str) -> None:
        self.error = traceback
        self.problem = problem
        log.warning("The stage %r tries again. %s", self._label, problem)

    def clear(self) -> None:
        """Records that the thread no longer retries."""
        self.problem = ""

    def pause(self, seconds: float) -> None:
        if self._stopping.wait(seconds):
            raise Stopped
