"""`HistoryCheck`, which looks for the tiered objects that a restore of the newest backup needs."""

from __future__ import annotations

import asyncio
import logging

from rayqueue.common.metadata.state import ClusterState
from rayqueue.errors import RayQueueError
from rayqueue.server.backup.cut import BackupServices
from rayqueue.server.backup.ownership import LISTING_INTERVAL_MS
from rayqueue.server.backup.tiered import history_problems

log = logging.getLogger(__name__)

# A check that has failed or has found a problem is repeated after this many intervals of the backup.
RETRY_INTERVALS = 6
MAX_PROBLEMS = 10


class HistoryCheck:
    """Runs the checks in a separate task, so that a slow tiered store delays no backup. It must be used on the loop.

    Attributes:
        problems: The first losses that the last complete check has found, each with its advice.
    """

    def __init__(self, services: BackupServices) -> None:
        self.problems: list[str] = []
        self._services = services
        self._loop = asyncio.get_running_loop()
        self._state = ClusterState()  # The metadata of the newest backup.
        self._due_s = self._loop.time()
        self._is_requested = False
        self._task: asyncio.Task[None] | None = None

    def on_backup(self, state: ClusterState, is_requested: bool) -> None:
        """Starts a check if one is due or requested. `state` is the metadata of a cut that the store has."""
        self._state = state
        self._is_requested |= is_requested
        if self._task is not None:
            if not self._task.done():
                return
            self._task.result()  # An error other than that of a store is a bug, which must end the process.
        if not state.remote_logs:
            self.problems = []
        else:
            self._task = self._loop.create_task(self._check_while_due())

    async def wait(self, timeout_s: float) -> None:
        """Returns when the requested checks have ended, or after a timeout."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=timeout_s)

    def cancel(self) -> None:
        """Ends the running check."""
        if self._task is not None:
            self._task.cancel()

    async def _check_while_due(self) -> None:
        while self._is_requested or self._loop.time() >= self._due_s:
            self._is_requested = False
            state = self._state
            delay_ms = min(RETRY_INTERVALS * state.config.backup_interval_ms, LISTING_INTERVAL_MS)
            try:
                found = await self._services.run(history_problems, state)
                if not found:
                    delay_ms = LISTING_INTERVAL_MS
                elif self._state is not state:  # The files of a replaced backup can expire during the check.
                    found &= await self._services.run(history_problems, self._state)
                self.problems = sorted(found)[:MAX_PROBLEMS]
            except RayQueueError as error:  # An outage is no loss, and the uploaders report it.
                log.warning("Failed to look for the tiered files of the backup: %s", error)
            self._due_s = self._loop.time() + delay_ms / 1000
