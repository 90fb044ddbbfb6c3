"""Decides when a replica compresses its closed segments. `storage.compression` does the work.

The compression normally runs on a thread with a low priority, so the requests of clients get the CPU first. It has the
normal priority while the disk is low, and while the replica copies the partition from its leader.

The partition schedules the work when a segment is closed, and at each periodic check. The newest segment goes first.
The history from before an upgrade therefore delays no follower, and the segments that are deleted next wait longest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from itertools import islice

from rayqueue.common.format.log.segment import Segment
from rayqueue.common.util.backoff import doubled
from rayqueue.errors import CorruptRecord, OffsetOutOfRange, RayQueueError
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.log_health import Damage, LogHealth
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.replication.partition_state import PartitionState
from rayqueue.server.replication.unified_log import UnifiedLog
from rayqueue.server.storage.compression import (
    compress_segment,
    has_small_batches,
    is_waiting,
    plain_bytes,
    waiting_segments,
)
from rayqueue.server.storage.disk_space import LOW_SPACE
from rayqueue.server.storage.log import Log

# A segment stays plain if retention will delete it within this time, unless the disk is low.
EXPIRY_WINDOW_MS = 60_000
# That check visits all segments, so a log with n times this many has it only before every n-th compression.
SEGMENTS_PER_EXPIRY_CHECK = 256
# On a low disk, an active segment of this size is closed so that it can be compressed.
MIN_ROLLED_BYTES = 256 << 10
MIN_RETRY_S = 0.5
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
        on_progress: Called when the result of `has_backlog` may have changed.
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
        # The same offset within a run, which starts at 0. A stage or a longer retention may now keep those records.
        self._first_offset = 0
        self._failures = 0
        self._error = ""
        self._retry_at_s = 0.0

    @property
    def waiting_bytes(self) -> int:
        """The plain size of the segments that wait for their compression, with their indexes."""
        return sum(map(plain_bytes, self._waiting_segments(self._expiring_offset)))

    @property
    def failure(self) -> str:
        """The error with which the compression keeps failing, or "". Any thread may read it."""
        return self._error if self._failures >= REPORTED_FAILURES else ""

    def has_backlog(self, offset: int, committed_offset: int, tolerated: int = 0) -> bool:
        """Returns whether more than `tolerated` waiting segments end above an offset, unless the compression fails.

        A follower's high watermark trails its flushes. The segments below the leader's `committed_offset` count too,
        because they wait only for such a flush.
        """
        waiting = self._waiting_segments(max(offset, self._expiring_offset), committed_offset)
        return not self._failures and any(islice(waiting, tolerated, None))

    def _waiting_segments(self, offset: int = 0, committed_offset: int = 0) -> Iterator[Segment]:
        """Yields the segments that are due, newest first. They include the one that is being compressed."""
        log = self._compressible_log()
        return iter(()) if log is None else waiting_segments(log, offset, committed_offset)

    def _compressible_log(self) -> Log | None:
        """Returns the log if its segments may be compressed now."""
        log = self._unified.log
        is_allowed = self._partition.config.segment_compression == "zstd"
        is_stable = not (self._unified.busy or self._health.suspect)
        return log if log is not None and self._unified.is_usable(log) and is_allowed and is_stable else None

    def roll_if_disk_is_low(self) -> None:
        """Closes the active segment if its space is needed. Those of many partitions can fill a disk.

        Raises:
            StorageError: The disk has failed.
        """
        log = self._compressible_log()
        segment = None if log is None else log.active_segment
        if log is None or segment is None or segment.size < MIN_ROLLED_BYTES or not has_small_batches(segment):
            return
        if not self._context.disk_space.leaves_free(0, LOW_SPACE):
            log.roll()

    def schedule(self) -> None:
        """Starts to compress the waiting segments, unless that is running or has failed a short time ago."""
        if self._task is not None:
            return
        if not any(self._waiting_segments()):
            self._failures = 0
        elif not self._failures or self._context.loop.time() >= self._retry_at_s:
            self._task = self._context.spawn(self._run())

    async def compress_now(self) -> None:
        """Works like `schedule`, and returns when the segments are compressed or an attempt has failed."""
        self.schedule()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        """Tries each waiting segment once. A segment that fails does not hold up the others."""
        failed: set[Segment] = set()
        self._first_offset = 0
        for count, (log, segment) in enumerate(self._newest_first(failed)):
            checks_expiry = count % (1 + log.segment_count // SEGMENTS_PER_EXPIRY_CHECK) == 0
            try:
                known_offset = None if checks_expiry else self._first_offset
                self._first_offset = self._expiring_offset = await self._compress(log, segment, known_offset)
            except RayQueueError as error:
                failed.add(segment)
                self._handle_error(log, segment, error)
            self._on_progress()
            if len(failed) >= REPORTED_FAILURES:
                break
        self._task = None
        self._failures = self._failures + 1 if failed else 0
        self._retry_at_s = self._context.loop.time() + doubled(MIN_RETRY_S, self._failures, MAX_RETRY_S)
        self._on_progress()

    def _newest_first(self, failed: set[Segment]) -> Iterator[tuple[Log, Segment]]:
        """Yields the newest waiting segment that is not about to expire and has not failed, while there is one.

        Between two segments, it searches only the part of the log that was closed in the meantime.
        """
        found: list[Segment] = []  # The oldest one is first.
        searched_offset = 0
        while (log := self._compressible_log()) is not None and (segments := log.segments):
            offset = max(searched_offset, self._first_offset) if found else self._first_offset
            found += reversed([one for one in waiting_segments(log, offset) if one not in failed])
            searched_offset = min(log.high_watermark, segments[-1].base_offset)
            if not found:
                return
            segment = found.pop()
            if segment.next_offset > self._first_offset and segment not in failed and is_waiting(log, segment):
                yield log, segment

    async def _compress(self, log: Log, segment: Segment, known_offset: int | None) -> int:
        """Compresses a segment unless it will soon be deleted. Returns the offset below which that applies.

        Retention computes that offset, unless the caller passes an earlier result as `known_offset`.
        """
        context = self._context

        def compress() -> int:
            expiring_offset = 0 if context.disk_space.is_low() else known_offset
            if expiring_offset is None:
                try:
                    expiring_offset = self._retention.expiring_offset(log, EXPIRY_WINDOW_MS)
                except OffsetOutOfRange:
                    return 0  # Records were deleted during the check, so the caller must choose again.
            if segment.next_offset > expiring_offset:
                compress_segment(log, segment, context.disk_space.room_for_copy())
            return expiring_offset

        is_catching_up = context.broker_id not in self._partition.record.isr
        is_urgent = is_catching_up or not context.disk_space.leaves_free(0, LOW_SPACE)
        pool = context.urgent_compression_pool if is_urgent else context.compression_pool
        return await context.loop.run_in_executor(pool, compress)

    def _handle_error(self, log: Log, segment: Segment, error: RayQueueError) -> None:
        self._error = str(error)
        if isinstance(error, CorruptRecord) and self._unified.is_usable(log) and log.has_segment(segment):
            self._health.found_damage(Damage(log, log.generation, max(log.start_offset, error.offset or 0), str(error)))
        elif log.failed or not log.closed:
            self._health.handle_disk_error(log, "compress a segment", error)
