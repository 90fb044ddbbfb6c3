"""Measures the backlog of a queue for a caller that must not wait."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Mapping
from typing import Any

from rayqueue.client.arguments import duration_ms
from rayqueue.client.queue.handle import QueueHandle, run
from rayqueue.common.config.environment import with_environment
from rayqueue.common.config.settings import INT32_MAX
from rayqueue.types import Duration

log = logging.getLogger("rayqueue.serve")

# The previous measurement is no longer used when the current one has taken this long.
MAX_MEASUREMENT_S = 2.0


class BacklogMonitor:
    """Counts the unfinished items of a queue and of its dead letters, which also need a worker. It creates no queue.

    An item that waits for the end of a delay needs no worker yet, so it does not count.

    Each measurement has its own thread. Serve never stops a policy, so a permanent thread would outlive its deployment.
    """

    def __init__(self, queue_name: str, interval: Duration, settings: Mapping[str, Any]) -> None:
        self._queue_name = queue_name
        self._interval = duration_ms(interval, "poll_interval", INT32_MAX) / 1000
        self._settings = with_environment(settings)
        self._handles = self._new_handles()
        self._thread: threading.Thread | None = None
        self._started_at = -math.inf
        self._backlog: int | None = None
        self._is_failing = False

    def backlog(self) -> int | None:
        """Returns the latest measurement, or None if it has failed or is overdue. Starts the next one when due."""
        elapsed = time.monotonic() - self._started_at
        if self._thread is not None and self._thread.is_alive():
            return self._backlog if elapsed < MAX_MEASUREMENT_S else None
        if elapsed >= self._interval:
            self._started_at = time.monotonic()
            self._thread = threading.Thread(target=self._measure, name="rayqueue-backlog", daemon=True)
            self._thread.start()
        return self._backlog

    def _new_handles(self) -> list[QueueHandle]:
        """Returns the queues in the order in which an item passes them, so that a measurement misses no item."""
        handle = QueueHandle(self._queue_name, "bytes", self._settings)
        return [handle, handle.dead_letters()]

    def _measure(self) -> None:
        try:
            sizes = [run(handle.size()) for handle in self._handles]
        except Exception as error:  # After any failure, the previous measurement must not stay in use.
            if not self._is_failing:
                log.warning("The replicas stay as they are, because the backlog is unknown: %s", error)
            self._backlog = None
            self._is_failing = True
            self._handles = self._new_handles()  # The queue or the cluster may be created again.
        else:
            self._backlog = sum(size.size - size.delayed + size.in_flight for size in sizes)
            self._is_failing = False
