"""Decides when a replica compresses its closed segments. `storage.compression` does the work.

The work normally runs on a thread with a low priority, so it gives way to clients. It is *urgent*, and runs at the
normal priority, while the disk is low or while the replica copies the partition from its leader.

The newest segment goes first. The history from before an upgrade therefore delays no follower, and the segments that
are deleted next wait longest.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from rayqueue._internal.backoff import doubled
from rayqueue.config.topic import SEGMENT_COMPRESSION_LEVEL
from rayqueue.errors import CorruptRecord, StorageError
from rayqueue.format.log.segment import CompressionState, Segment
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.log_health import LogHealth
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.replication.partition_state import PartitionState
from rayqueue.server.replication.unified_log import UnifiedLog
from rayqueue.server.storage.compression import compress_segment, plain_bytes, waiting_segments
from rayqueue.server.storage.disk_space import LOW_SPACE
from rayqueue.server.storage.log import Log

logger = logging.getLogger(__name__)

# A segment stays plain if retention will delete it within this time, unless the disk is low.
EXPIRY_WINDOW_MS = 60_000
MIN_RETRY_S = 1.0
MAX_RETRY_S = 60.0
# The status reports a compression that has failed this many times in a row.
REPORTED_FAILURES = 3


class LogCompression:
    """Compresses the segments of a replica's log in the background, one at a time.

    Args:
        context: The services of the replica actor.
        partition: The partition.
        unified: The replica's log.
        health: Handles the failures of the log.
        retention: Knows which segments will soon be deleted.
        on_progress: Called when `backlog` may have become smaller.
    """

    def __init__(
        self,
        context: ReplicaContext,
        partition: PartitionState,
        unified: UnifiedLog,
        health: LogHealth,
        retention: LogRetention,
        on_progress: Callable[[], None],
    ) -> None:
        self._context = context
        self._partition = partition
        self._unified = unified
        self._health = health
        self._retention = retention
        self._on_progress = on_progress
        self._task: asyncio.Task[None] | None = None
        self._expiring_offset = 0  # At the last check, retention was about to delete the records below this offset.
        self._failures = 0
        self._error = ""
        self._retry_timer: asyncio.TimerHandle | None = None

    @property
    def waiting_bytes(self) -> int:
        """The plain size of the segments that wait for their compression, with their indexes."""
        return sum(map(plain_bytes, self._waiting_segments(self._expiring_offset)))

    @property
    def failure(self) -> str:
        """The error with which the compression keeps failing, or "". Any thread may read it."""
        return self._error if self._failures >= REPORTED_FAILURES else ""

    def backlog(self, offset: int) -> int:
        """Returns the number of waiting or running segments above an offset, or 0 while the compression fails."""
        return 0 if self._failures else len(self._waiting_segments(max(offset, self._expiring_offset)))

    def _waiting_segments(self, offset: int = 0) -> list[Segment]:
        log = self._unified.log
        if log is None or self._context.metadata.feature_level < SEGMENT_COMPRESSION_LEVEL:
            return []
        if not self._unified.is_usable(log) or self._unified.busy or self._health.suspect:
            return []
        return [segment for segment in waiting_segments(log) if segment.next_offset > offset]

    def schedule(self) -> None:
        """Starts to compress the waiting segments, unless that is running or waits for a retry."""
        if self._task is None and self._retry_timer is None and (self._failures or self._waiting_segments()):
            self._task = self._context.spawn(self._run())

    def schedule_when_committed(self) -> None:
        """Works like `schedule`, and repeats that until all closed segments are committed."""
        self._context.tick(self._schedule_committed)

    def _schedule_committed(self, now_s: float) -> bool:
        self.schedule()
        log = self._unified.log
        if log is None or not self._unified.is_usable(log):
            return False
        active = log.active_segment
        return log.high_watermark < (log.end_offset if active is None else active.base_offset)

    async def compress_now(self) -> None:
        """Works like `schedule`, and returns when the segments are compressed or an attempt has failed."""
        self.schedule()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        """Tries each waiting segment once. A segment that fails does not hold up the others."""
        errors: dict[Segment, str] = {}
        self._expiring_offset = 0  # A stage or a longer retention may keep those records now.
        while len(errors) < REPORTED_FAILURES:
            untried = (segment for segment in self._waiting_segments(self._expiring_offset) if segment not in errors)
            waiting = [segment for segment in untried if segment.compression is not CompressionState.RUNNING]
            if not waiting:
                break
            if error := await self._compress(waiting[-1]):
                errors[waiting[-1]] = self._error = error
            self._on_progress()
        self._task = None
        self._failures = self._failures + 1 if errors else 0
        if errors:
            delay_s = doubled(MIN_RETRY_S, self._failures - 1, MAX_RETRY_S)
            self._retry_timer = self._context.loop.call_later(delay_s, self._retry)
        self._on_progress()

    def _retry(self) -> None:
        self._retry_timer = None
        if self._partition.closed is None:
            self.schedule()

    async def _compress(self, segment: Segment) -> str:
        """Compresses a segment unless it will soon be deleted. Returns the error, or ""."""
        context = self._context
        log = self._unified.log
        assert log is not None
        try:
            is_catching_up = context.broker_id not in self._partition.record.isr
            is_urgent = is_catching_up or not context.disk_space.leaves_free(0, LOW_SPACE)
            pool = context.urgent_compression_pool if is_urgent else context.compression_pool
            await context.loop.run_in_executor(pool, self._compress_unless_expiring, log, segment)
        except CorruptRecord as error:
            if self._unified.is_usable(log) and segment in log.segments:
                self._health.become_suspect(str(error), max(log.start_offset, error.offset or 0))
        except StorageError as error:
            if log.failed or not log.closed:
                self._health.handle_disk_error(log, "compress a segment", error)
                return str(error)
        return ""

    def _compress_unless_expiring(self, log: Log, segment: Segment) -> None:
        """This runs on a compression pool."""
        disk_space = self._context.disk_space
        self._expiring_offset = 0 if disk_space.is_low() else self._retention.expiring_offset(log, EXPIRY_WINDOW_MS)
        if segment.next_offset > self._expiring_offset and compress_segment(log, segment, disk_space.room_for_copy()):
            logger.debug("Compressed %s", segment.data_path)
