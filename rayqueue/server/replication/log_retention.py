"""Deletes the records of a replica that have expired, that the leader has deleted, or that a client wants deleted.

No record expires at or after the hold of a stage. Three further rules cover a hold that is just being created:

* A replica catches up with the metadata before it deletes expired records. It can be cut off from the coordinators
  without knowing that, and lead the partition later.
* A follower leaves the expiry to its leader, unless its disk is low. A new stage starts at the leader's first offset,
  and must still find that record after a failover.
* A deletion that began before the hold ends before the leader reports that first offset.
"""

# Decision: A record that has a committed upload leaves the disks at its local limit, even during an outage of the
#   store.
# Reason: The guarantee is that local data stays until its upload is committed. Keeping uploaded records too would fill
#   the disks sooner, and would stop the producers that must continue.
# Cost: Such records cannot be read until the store is back.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

from rayqueue.common.config.topic import RetentionLimits
from rayqueue.common.format.log.transactions import AbortedTransactions
from rayqueue.common.protocol.backlog import BacklogResult
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.common.util.commands import advised
from rayqueue.errors import CorruptLog, CorruptRecord, RayQueueError, StorageError
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.disk_operations import DiskOperations
from rayqueue.server.replication.log_health import LogHealth
from rayqueue.server.replication.partition_state import PartitionState
from rayqueue.server.replication.producer_state import RETAINED_BATCHES
from rayqueue.server.replication.unified_log import UnifiedLog
from rayqueue.server.storage.finished_segments import FinishedRanges, find_finished_segments, free_segments
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.retention import find_expired, size_between, size_from

logger = logging.getLogger(__name__)


class Deletion(NamedTuple):
    """The offset below which the local records are deleted, and the reason for the log."""

    offset: int
    reason: str


class LogRetention:
    """Deletes records from the start of a replica's log, and frees the finished segments of a queue.

    Args:
        context: The services of the replica actor.
        partition: The partition.
        disk: The replica's disk operations.
        unified: The replica's log.
        health: Handles the failures of the log.
        leader_log_start: Returns the start of the leader's log while this replica follows, or else 0.
        finished_ranges: Returns the offsets of a queue that the current leader has found to be finished.
        on_deleted: Called when the start of the log has advanced, or when segments were freed.
    """

    def __init__(
        self,
        context: ReplicaContext,
        partition: PartitionState,
        disk: DiskOperations,
        unified: UnifiedLog,
        health: LogHealth,
        leader_log_start: Callable[[], int],
        finished_ranges: Callable[[], FinishedRanges],
        on_deleted: Callable[[], None],
    ) -> None:
        self._context = context
        self._partition = partition
        self._disk = disk
        self._unified = unified
        self._health = health
        self._leader_log_start = leader_log_start
        self._finished_ranges = finished_ranges
        self._on_deleted = on_deleted
        self._queued = False
        self._is_catching_up = False
        self._enforcement_lock = asyncio.Lock()  # Unlike the disk's lock, it is free during a flush.
        self._expired_offset = 0  # Where the log would have started after the last check if it had no holds.

    def schedule(self) -> None:
        """Deletes the records that retention no longer allows, or that the leader has deleted, in the background."""
        if not self._queued:
            self._queued = True
            self._context.spawn(self._enforce())

    async def wait_until_holds_apply(self) -> None:
        """Waits for a running deletion if the topic has a hold, because that deletion can be older than the hold."""
        if self._context.metadata.holds_on(self._partition.key[0]):
            async with self._enforcement_lock:
                return

    async def _enforce(self, knows_holds: bool = False) -> None:
        async with self._disk.lock, self._enforcement_lock:
            self._queued = False
            log = self._unified.log
            if log is None or not self._unified.is_usable(log) or self._unified.busy:
                return
            try:
                expiry, is_low = await self._disk.run(self._find_expired, log)
                if expiry.offset > log.start_offset and self._may_be_held(expiry.offset) and not knows_holds:
                    self._context.spawn(self.catch_up_and_enforce())
                    expiry = Deletion(log.start_offset, "")
                leader_start = min(self._leader_log_start(), self._unified.high_watermark)
                if leader_start > expiry.offset:
                    await self._delete_before(log, leader_start, "the leader has deleted them")
                else:
                    await self._delete_before(log, expiry.offset, expiry.reason)
                if finished := self._finished_ranges():
                    await self._free_finished_segments(log, finished)
                if is_low and log.starts_within_segment and not self._health.has_damage:
                    await self._trim_first_segment(log)
            except (CorruptRecord, CorruptLog) as error:
                self._health.become_suspect(str(error), getattr(error, "offset", None) or log.start_offset)
            except StorageError as error:
                self._health.handle_disk_error(log, "delete old records", error)

    def _may_be_held(self, offset: int) -> bool:
        """Returns whether a hold can apply to the local records below an offset. It keeps no copy of uploaded ones."""
        remote = self._partition.remote
        is_uploaded = remote is not None and offset <= remote.pointer.end_offset
        return self._partition.config.retention_wait_for_stages and not is_uploaded

    async def catch_up_and_enforce(self) -> None:
        """Waits without the disk's lock, so flushes and other deletions continue while no coordinator is active."""
        if self._is_catching_up:
            return
        self._is_catching_up = True
        try:
            await self._context.catch_up()
        except RayQueueError as error:  # The next check tries again, and the status reports the coordinators.
            logger.debug("The retention of partition %s waits for the metadata: %s", self._partition, error)
            return
        finally:
            self._is_catching_up = False
        await self._enforce(knows_holds=True)

    def _find_expired(self, log: Log) -> tuple[Deletion, bool]:
        """Returns what retention deletes, and whether the disk is low on space. This runs on the write pool."""
        is_low = self._context.disk_space.is_low()
        return self.find_deletion(log, is_low), is_low

    def find_deletion(self, log: Log, is_disk_low: bool) -> Deletion:
        """Returns what retention deletes from the disk. It deletes nothing, and it can block."""
        # The loop can change the settings meanwhile. The local limits must never apply without the end of the uploads.
        config = self._partition.config
        remote = self._partition.remote
        committed = self._unified.high_watermark
        if not config.remote_storage_enable:
            expiry = self._expired_and_not_held(log, config.local_retention, is_disk_low)
            is_leader = self._partition.record.leader == self._context.broker_id
            if config.retention_wait_for_stages and not is_leader and not is_disk_low:
                return Deletion(log.start_offset, "")
            return expiry
        pointer = RemotePointer() if remote is None else remote.pointer
        uploaded = min(committed, pointer.end_offset)
        if is_disk_low:
            deletions = [Deletion(uploaded, "they are in the object store, and the disk is almost full")]
        else:
            deletions = [
                self._exceeding(log, config.local_retention, uploaded, is_uploaded=True),
                Deletion(min(uploaded, pointer.start_offset), "they were deleted from the object store"),
            ]
        if config.remote_log_copy_disable and pointer.start_offset >= pointer.end_offset:
            # During a pause, a record expires when it would have expired in the store, which is after all older ones.
            # `retention.bytes` counts Parquet files, so it does not apply.
            deletions.append(self._expired_and_not_held(log, config.total_retention._replace(bytes=-1), is_disk_low))
        return max(deletions, key=attrgetter("offset"))

    def expiring_offset(self, log: Log, window_ms: int) -> int:
        """Returns the offset below which the leader's retention will empty the disk within some time. It can block."""
        config = self._partition.config
        remote = self._partition.remote
        if config.remote_storage_enable:
            limit = 0 if remote is None else remote.pointer.end_offset
        else:
            limit = self._context.metadata.retention_limit(*self._partition.key)
        return find_expired(log, self._context.wall_ms() + window_ms, min(limit, self._unified.high_watermark)).offset

    def _expired_and_not_held(self, log: Log, limits: RetentionLimits, by_batch: bool) -> Deletion:
        expiry = self._exceeding(log, limits, self._unified.high_watermark, by_batch)
        self._expired_offset = expiry.offset
        held_from = self._context.metadata.retention_limit(*self._partition.key)
        return expiry if expiry.offset <= held_from else self._exceeding(log, limits, held_from, by_batch)

    def _exceeding(
        self, log: Log, limits: RetentionLimits, end_offset: int, by_batch: bool = False, is_uploaded: bool = False
    ) -> Deletion:
        expiry = find_expired(log, self._context.wall_ms(), end_offset, by_batch, limits, is_uploaded)
        return Deletion(expiry.offset, f"they exceeded {' and '.join(expiry.limits)}")

    async def _free_finished_segments(self, log: Log, finished: FinishedRanges) -> None:
        """Frees some segments, and schedules the next step."""
        unified = self._unified
        segments = await self._disk.run(find_finished_segments, log, finished, unified.high_watermark)
        if not segments:
            return
        await self._disk.run(free_segments, log, segments, frozenset(unified.producers.entries), RETAINED_BATCHES)
        first, last = segments[0].base_offset, segments[-1].next_offset - 1
        logger.debug("Freed the finished offsets %d to %d of partition %s", first, last, self._partition)
        self._context.defer(self._context.cleanups, unified.after_sends)
        self._on_deleted()
        self.schedule()

    async def _trim_first_segment(self, log: Log) -> None:
        """Frees the space of deleted records whose segment also has later ones."""
        disk_space = self._context.disk_space

        def trim() -> int:
            # The deletion of whole segments may have freed enough.
            return log.trim_first_segment(disk_space.room_for_copy()) if disk_space.is_low() else 0

        async with self._context.copy_slot:
            freed = await self._disk.run(trim)
        if freed:
            logger.info(
                "Freed %d bytes of deleted records in the first segment of partition %s", freed, self._partition
            )
            self._context.defer(self._context.cleanups, self._unified.after_sends)

    async def _delete_before(self, log: Log, offset: int, reason: str) -> None:
        old_start = log.start_offset
        if offset <= old_start:
            return
        # Without this snapshot, a retry of a deleted batch would not be recognized after a restart.
        is_saved = await self._unified.save_producers(log, offset, durable=True)
        await self._disk.run(log.delete_before, offset)
        level = logging.DEBUG if log.config.queue_enable else logging.INFO  # A busy queue deletes every few seconds.
        message = "Deleted offsets %d to %d of partition %s, because %s"
        logger.log(level, message, old_start, offset - 1, self._partition, reason)
        self._unified.update_durable_offset(log)
        self._on_deleted()
        self._health.records_deleted(log)
        if not is_saved and self._unified.is_usable(log):  # The disk was full, and the deletion may have made room.
            await self._unified.save_producers(log, offset, durable=True)

    async def delete_for_client(self, log: Log, offset: int, is_leader: Callable[[], bool]) -> RayQueueError | None:
        """Deletes the records below `offset`, unless the leadership ends first. Returns the error if that fails."""
        async with self._context.deletion_slots, self._disk.lock:
            try:
                if is_leader():
                    await self._delete_before(log, offset, f"a client called delete_records with offset {offset}")
                    self.schedule()  # On a full disk, it also frees the deleted part of a segment.
            except RayQueueError as error:
                self._health.handle_disk_error(log, "delete records", error)
                return error
        return None

    # The backlogs of stages

    def check_held_records(self, log: Log, size: int, reserves: float) -> None:
        """Keeps a forgotten stage from taking the last space of the disk from the other topics.

        Args:
            log: The log.
            size: The size of an append, in bytes.
            reserves: The space that it must leave if a stage holds records beyond the retention. See `DiskSpace`.

        Raises:
            StorageError: The append must be rejected.
        """
        if self._partition.config.is_uploading or self._context.disk_space.leaves_free(size, reserves):
            return
        topic_id, partition = self._partition.key
        for hold in self._context.metadata.holds_on(topic_id):
            if self._excess_size(log, max(log.start_offset, hold.offset(partition))):
                raise StorageError(
                    f"Partition {self._partition} rejects writes, because the disk of broker {self._context.broker_id} "
                    f"is almost full and the stage {hold.name!r} holds records beyond the retention. Let the stage "
                    f"catch up, run {advised('stage delete', hold.name)}, or add disk space."
                )

    def measure_backlog(self, log: Log, offset: int, limit: int, aborted: AbortedTransactions) -> BacklogResult:
        """Measures the records from an existing offset on. The last arguments are a reader's bounds. It can block."""
        is_remote = offset < log.start_offset
        local_start = max(offset, log.start_offset)
        size = (
            size_from(log, local_start) if self._partition.remote is None else self._size(log, offset, log.end_offset)
        )
        return BacklogResult(
            records=max(0, log.end_offset - offset),
            size=size,
            excess_size=min(size, self._excess_size(log, offset)),
            is_readable=is_remote or log.timestamp_for_offset(offset, limit, aborted) is not None,
            disk_share=min(1.0, log.stored_bytes / max(1, log.size_bytes)),
        )

    def _excess_size(self, log: Log, offset: int) -> int:
        """Estimates the bytes from an offset on that exceed the retention. It does no I/O."""
        # No stage can read past an open transaction. Counting it could reject the writes that would complete it.
        end = self._unified.last_stable_offset
        limits = self._partition.config.total_retention
        expired = self._expired_offset
        if limits.records >= 0:
            expired = max(expired, end - limits.records)
        excess = self._size(log, offset, min(expired, end))
        if limits.bytes >= 0:
            excess = max(excess, self._size(log, offset, end) - limits.bytes)
        return excess

    def _size(self, log: Log, start: int, end: int) -> int:
        """Estimates the bytes of a range. Like `retention.bytes`, it counts uploaded records by their Parquet files."""
        remote = self._partition.remote
        pointer = RemotePointer() if remote is None else remote.pointer
        uploaded = max(0, min(end, pointer.end_offset) - max(start, pointer.start_offset))
        remote_size = pointer.size * uploaded // max(1, pointer.end_offset - pointer.start_offset)
        return remote_size + size_between(log, max(start, pointer.end_offset), end)
