"""What both roles do with the log: appending, flushing, and tracking the offsets and the producers."""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Any

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.format.batch_header import CONTROL_BATCH, DEAD_LETTER_BATCH, TRANSACTIONAL, parse_entries
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.log.segment import NEVER_MS, LogSlice
from rayqueue.errors import CorruptRecord, RayQueueError, StorageError
from rayqueue.server.replication import durability
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.disk_operations import DiskOperations
from rayqueue.server.replication.journal import Journals
from rayqueue.server.replication.log_syncer import LogSyncer
from rayqueue.server.replication.partition_state import NO_EPOCH, PartitionState
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.storage.log import Log

logger = logging.getLogger(__name__)

# The limit for the recent batches that all partitions of a process keep in memory until they are committed.
MAX_CACHED_BYTES = 64 << 20


class UnifiedLog:
    """The log of a replica with its producer states and its offsets. It lasts across roles.

    Args:
        context: The services of the replica actor.
        journals: The journals of the replica actor.
        partition: The partition.
        disk: The replica's disk operations.
        on_flushed: Called after an fsync, which may have advanced `durable_offset`.
        on_rolled: Called after a new segment has started.
        on_error: Called with the log, the action and the error when an operation fails that has no caller to raise to.

    Attributes:
        log: The open log, or None while it is being opened or cannot be opened.
        syncer: Brings the appends of `log` to the disk. It is None if `log` is.
        busy: Whether the log is being opened, truncated or replaced. This defers changes of the role.
        high_watermark: All records below this offset are committed.
        last_stable_offset: All transactions with records below this offset have committed markers.
        durable_offset: The log is as durable as the topic requires below this offset. That means written, and also
            on the disk if `flush.messages` or `durability.must_flush` has made an fsync due.
        recent_batches: The leader's uncommitted writes by their first offset.
    """

    def __init__(
        self,
        context: ReplicaContext,
        journals: Journals,
        partition: PartitionState,
        disk: DiskOperations,
        on_flushed: Callable[[], None],
        on_rolled: Callable[[], None],
        on_error: Callable[[Log, str, RayQueueError], None],
    ) -> None:
        self.log: Log | None = None
        self.syncer: LogSyncer | None = None
        self.busy = False
        self.producers = ProducerStateManager()
        self.high_watermark = 0
        self.last_stable_offset = 0
        self.durable_offset = 0
        self.recent_batches: dict[int, LogSlice] = {}
        self._context = context
        self._journals = journals
        self._partition = partition
        self._disk = disk
        self._on_flushed = on_flushed
        self._on_rolled = on_rolled
        self._on_error = on_error

    def attach(self, log: Log, producers: ProducerStateManager) -> None:
        """Starts to use a log that has just been opened."""
        self.log = log
        on_error = partial(self._on_error, log, "flush the log")
        self.syncer = LogSyncer(self._context, self._journals, self._disk, log, partial(self._synced, log), on_error)
        self.producers = producers
        self.apply_config()
        self.durable_offset = 0
        # Everything in the log of an only replica is committed.
        self.adopt_offsets(log, log.end_offset if len(self._partition.record.replicas) == 1 else log.high_watermark)

    def is_usable(self, log: Log) -> bool:
        """Returns whether `log` is still the replica's log, and has neither failed nor been closed."""
        return log is self.log and not log.failed and self._partition.closed is None

    def apply_config(self) -> None:
        """Adopts a change of the topic's settings."""
        if self.log is not None and self.syncer is not None:
            self.log.config = self._partition.config
            if self.log.flushed_offset < self.log.end_offset and self.must_flush_existing(self.producers):
                # The setting also protects the records that were acknowledged before it was changed.
                self.syncer.schedule_flush()

    # Offsets

    def set_high_watermark(self, offset: int) -> None:
        """Sets the high watermark and the last stable offset, and wakes the consumers."""
        assert self.log is not None
        self.high_watermark = self.log.high_watermark = offset
        transactions = self.producers.transactions
        self.last_stable_offset = transactions.advance(offset) if transactions.unstable else offset
        for consumer in self._partition.consumers:
            consumer.wake()
        if self.recent_batches:
            self._context.defer(self._context.cleanups, self.after_sends)

    def update_durable_offset(self, log: Log) -> None:
        """Advances `durable_offset` after a write or an fsync."""
        syncer = self.syncer
        assert syncer is not None
        synced = syncer.update_synced_offset()
        durable = synced if syncer.required_offset > synced else log.end_offset
        self.durable_offset = max(self.durable_offset, durable)

    def adopt_offsets(self, log: Log, high_watermark: int) -> None:
        """Fits the offsets to a log that was opened or truncated. Only this can lower the high watermark."""
        assert self.syncer is not None
        self.syncer.fit_to_log()
        self.durable_offset = min(self.durable_offset, log.end_offset)
        self.update_durable_offset(log)
        high_watermark = max(log.start_offset, min(high_watermark, log.end_offset))
        self.producers.transactions.rewind(high_watermark)
        self.set_high_watermark(high_watermark)

    def adopt_loss_epoch(self, log: Log) -> None:
        """Records that the log agrees with the current leader's, so that earlier events explain no further loss."""
        if log.loss_epoch < self._partition.record.last_loss_epoch:
            log.loss_epoch = self._partition.record.last_loss_epoch
            if log.end_offset and self.syncer is not None:
                self.syncer.schedule_flush()

    # Appending

    def append(self, log: Log, batches: list[LogBatch], wall_ms: int) -> bytes:
        """Appends batches that the producer states already include, and returns their index entries."""
        context = self._context
        config = self._partition.config
        syncer = self.syncer
        assert syncer is not None
        size = attributes = 0
        for batch in batches:
            attributes |= batch.header.attributes
            if not batch.header.attributes & CONTROL_BATCH:  # A marker may use the reserve, because it frees readers.
                size += len(batch.metadata) + len(batch.body)
        try:
            if size and self._partition.topic.name not in INTERNAL_TOPICS:
                if attributes & DEAD_LETTER_BATCH and all(map(_has_dead_letters, batches)):
                    context.disk_space.claim_for_dead_letters(size)
                else:
                    context.disk_space.claim(size)
            entries = log.append(batches, wall_ms)
        except StorageError as error:
            self.producers.truncate(log.end_offset)
            self.producers.transactions.rewind(self.high_watermark)
            context.on_write_failure(size, str(error))
            raise
        context.defer(context.cleanups, self.after_sends)
        is_due = log.end_offset - syncer.synced_offset >= config.flush_messages
        if is_due or self._must_flush(bool(attributes & TRANSACTIONAL)):
            syncer.sync_append(batches)
        elif config.flush_ms < NEVER_MS:
            syncer.schedule_flush_in(config.flush_ms / 1000)
        self.update_durable_offset(log)
        return entries

    def keep_recent(self, batches: list[LogBatch], entries: bytes, decompressed_size: int) -> None:
        """Keeps one copy of appended batches until they are committed, for all subscribers at the tail of the log."""
        context = self._context
        base_offset = batches[0].header.base_offset
        if entries and context.cached_bytes < MAX_CACHED_BYTES:
            pieces: list[Any] = []
            for batch in batches:
                pieces += batch.metadata, batch.body
            data = b"".join(pieces)
            context.cached_bytes += len(data)
            next_offset = batches[-1].header.last_offset + 1
            size = max(len(data), decompressed_size)
            self.recent_batches[base_offset] = LogSlice(entries, data, base_offset, next_offset, size)

    def drop_recent(self) -> None:
        """Releases all of `recent_batches`."""
        self._context.cached_bytes -= sum(len(recent.data) for recent in self.recent_batches.values())
        self.recent_batches.clear()

    def after_sends(self) -> None:
        """Does the work after an append that no peer waits for."""
        # While a follower stalls, producers with acks=1 can add tens of thousands of uncommitted writes.
        committed = []
        for recent in self.recent_batches.values():
            if recent.next_offset > self.high_watermark:
                break
            committed.append(recent.base_offset)
        for base_offset in committed:
            self._context.cached_bytes -= len(self.recent_batches.pop(base_offset).data)
        log = self.log
        if log is not None and log.has_buffered_index:
            self.write_index()
        if log is not None and log.rolled and not self.busy:
            log.rolled = False
            self._context.spawn(self._after_roll(log))

    def write_index(self) -> None:
        """Writes the index entries of the appended batches."""
        log = self.log
        if log is not None and log.has_buffered_index and not (log.failed or self.busy or self._partition.closed):
            try:
                log.write_index()
            except StorageError as error:
                self._on_error(log, "write the index", error)

    async def _after_roll(self, log: Log) -> None:
        async with self._disk.lock:
            if self.is_usable(log) and not self.busy:
                await self.save_producers(log, log.end_offset, durable=False)
        if self.syncer is not None:
            self.syncer.schedule_flush()
        self._on_rolled()

    async def save_producers(self, log: Log, offset: int, durable: bool) -> bool:
        """Writes a snapshot of the producer states below `offset`, and returns False if that fails.

        The caller must hold the disk's lock.
        """
        if self.producers.entries or self.producers.transactions.last_marker_offset >= log.start_offset:
            try:
                await self._disk.run(log.write_snapshot, offset, self.producers.snapshot(offset), durable)
            except StorageError as error:  # A full disk must not stop retention. The index is the fallback.
                self._on_error(log, "write a producer snapshot", error)
                return False
        return True

    # Flushing

    def must_flush_existing(self, producers: ProducerStateManager) -> bool:
        """Returns whether a log with these producers may contain writes that have to be flushed."""
        transactions = producers.transactions
        return self._must_flush(bool(transactions.open) or transactions.last_marker_offset >= 0)

    def _must_flush(self, is_transactional: bool) -> bool:
        return durability.must_flush(self._partition.topic.name, self._partition.config, is_transactional)

    def _synced(self, log: Log) -> None:
        if self.is_usable(log):
            self.update_durable_offset(log)
            self._on_flushed()


def _has_dead_letters(batch: LogBatch) -> bool:
    return bool(batch.header.attributes & DEAD_LETTER_BATCH)


def last_epoch(log: Log) -> int:
    """Returns the leader epoch of the last batch in the log, or `NO_EPOCH`."""
    return log.leader_epochs[-1][0] if log.leader_epochs else NO_EPOCH


def end_of_epoch(log: Log, epoch: int) -> tuple[int, int]:
    """Returns the latest epoch in the log that is not above `epoch`, or `NO_EPOCH`, and the offset where it ends."""
    epochs = log.leader_epochs
    position = bisect_right(epochs, epoch, key=lambda entry: entry[0])
    end = epochs[position][1] if position < len(epochs) else log.end_offset
    return (epochs[position - 1][0] if position else NO_EPOCH), end


def load_producers(log: Log, wall_ms: int) -> ProducerStateManager:
    """Rebuilds the producer states from the latest snapshot and the index entries after it.

    A snapshot from before the log's start is not used, because it lacks the batches that were deleted since. A
    batch is as old as the last append to its segment, because record timestamps do not show when a batch was appended.
    """
    producers = ProducerStateManager()
    offset = log.start_offset
    snapshot = log.latest_snapshot()
    if snapshot is not None and log.start_offset <= snapshot[0] <= log.end_offset:
        try:
            producers = ProducerStateManager(snapshot[1])
            offset = snapshot[0]
        except CorruptRecord as error:
            logger.warning("Ignored a producer snapshot in %s: %s", log.directory, error)
    for entries in log.entries_from(offset):
        appended_ms = min(wall_ms, log.with_segment(int(entries["last_offset"][-1]), attrgetter("appended_ms")))
        for entry in parse_entries(entries.tobytes()):
            header = entry.header()
            producers.append(header, appended_ms, header.last_offset + 1)
    return producers
