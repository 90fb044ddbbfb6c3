"""The log of one partition replica.

Files
-----
::

    <broker directory>/partitions/<topic>-<topic id>-<partition>/
        00000000000000000000.arrow.zst  data file of the segment with offsets 0 to 2039, compressed (`compression`)
        00000000000000000000.index.zst  its index
        00000000000000002040.arrow      data file of the segment with offsets 2040 to 4180
        00000000000000002040.index      its index
        00000000000000004181.arrow      the active segment, to which batches are appended
        00000000000000004181.index
        00000000000000004181.snapshot   producer state below offset 4181: a CRC32C, then the caller's bytes
        checkpoint                      one line of JSON (`Checkpoint`), then a line with its CRC32C
    <broker directory>/markers/<topic>-<topic id>-<partition>
                                        marker that shows that the log exists. Until the first write, its name
                                        ends with `.unwritten`. A log without a marker counts as lost.

    .arrow: an Arrow IPC stream                  .index: 96 bytes for each batch (`format.batch_header`)
    +-----------------------------------+
    | schema                            |        +---------------------------------------------+
    +-----------------------------------+ <----- | offsets, position, length, header, own CRC  |
    | batch: metadata (header, CRC)     |        +---------------------------------------------+
    |        body (`format.ipc`)        |   +--- | ...                                         |
    +-----------------------------------+ <-+    +---------------------------------------------+
    | batch                             |
    +-----------------------------------+
    | end-of-stream marker              |   only after truncation or compaction
    | truncated batches, ignored        |
    +-----------------------------------+

Invariants
----------
* Every segment has at least one batch, and every batch starts at the offset after the previous one.
* All batches of a segment have the same schema version and the same columns. Another layout starts a new segment.
* The index is a cache. It is written after the data, and it is rebuilt if it is missing or corrupt.
* Consumers map data files, so a data file never loses bytes that were published. Index files are never mapped.
* Compression changes no logical byte of a file. All positions and sizes count plain bytes, except `stored_bytes`.
* The checkpoint is durable before segments are deleted or truncated. Any other missing record is therefore a loss.
* A journal holds entries only above the recovery point. The checkpoint voids them before their bytes are removed.
* A failed fsync is never retried, because the kernel may have dropped the data. The log fails permanently instead.

Threads
-------
The event loop calls `append`, `write_index` and `roll_if_due`. Unless a write fails, they neither truncate nor
preallocate a file, because both wait for a running fsync. Reads run on any thread and take no lock. All other methods
can block, and run on the disk pool. The caller must not append during `truncate`, `reset`, `close` or `abort`.

An append publishes the data, the index entry, the segment size and the log end in that order. The index file is written
after the sends, except that it must precede the high watermark for a mapped consumer.
"""

# Decision: A replica creates a marker when it opens a new log, although the log has no directory until its first
#   append. A log without a marker counts as lost.
# Reason: If empty logs counted as lost, every unused partition would wait for all of its replicas after a restart. The
#   loss of one node would then take those partitions offline, including those of `__consumer_offsets`.
# Cost: Each new replica creates one empty file.
#
# Decision: A segment takes disk space as it is written, so a closed segment needs no truncation.
# Reason: On ext4, `fallocate` and `ftruncate` waited up to 150 ms for the fsync of another segment, while writes did
#   not wait. A thread cannot preallocate instead, because `fallocate` holds the lock that a write to the same file
#   needs.
# Cost: The system call for a large write takes about a quarter more CPU time. Creating the files of a new segment is
#   still done on the loop, and can occasionally wait for the disk.
#
# Decision: The loop writes batches to the page cache itself. Only fsyncs go to a thread.
# Reason: A write takes a few microseconds, which is much less than a switch between threads.
# Cost: A write that hangs stops all partitions of the process. The missed heartbeats then move them to other brokers.

from __future__ import annotations

import contextlib
import errno
import functools
import logging
import os
import sys
import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from rayqueue.common.config.topic import SEGMENTS_PER_RETENTION_LIMIT, TopicConfig
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    ENTRY_SIZE,
    LAYOUT_ATTRIBUTES,
    NO_TIMESTAMP,
    OPTIONAL_COLUMNS,
    BatchLayout,
    count_valid_entries,
    entry_at,
    pack_entry,
    parse_valid_entries,
)
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.log import checkpoint as checkpoints
from rayqueue.common.format.log.batches import (
    Entries,
    Offsets,
    check_leading_batches,
    gap_batch,
    int64_values,
    is_gap,
    unpack_entries,
)
from rayqueue.common.format.log.checkpoint import ANY_OFFSET, Checkpoint, JournalKey, marker_path
from rayqueue.common.format.log.runs import read_runs
from rayqueue.common.format.log.segment import (
    CorruptIndex,
    InvalidMessage,
    LogSlice,
    Segment,
    SegmentWriter,
    SplitPoints,
)
from rayqueue.common.format.log.segment_file import CompressedCopy, install_copies
from rayqueue.common.format.log.transactions import NO_ABORTED_TRANSACTIONS, AbortedTransactions
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.schemas import serialize_schema
from rayqueue.common.protocol.health import FULL_DISK_ADVICE
from rayqueue.common.util.files import RESOURCE_ERRORS, FileSystem, Piece, replace_file, storage_errors
from rayqueue.errors import CorruptRecord, OffsetOutOfRange, StorageError
from rayqueue.server.storage.journal_replay import JournalReplay
from rayqueue.server.storage.pin import LogPin
from rayqueue.server.storage.recovery import DROPPED_SUFFIX, RecoveredLog, recover

__all__ = [
    "DELETED_SUFFIX",
    "Log",
    "LogBatch",
    "LogSlice",
    "SplitPoints",
    "delete_log",
    "marker_path",
    "remove_directory",
    "remove_marker",
]

DELETED_SUFFIX = ".deleted"

# A flush also writes a checkpoint after this many bytes, which bounds the work of recovery.
CHECKPOINT_INTERVAL_BYTES = 64 << 20
# `trim_first_segment` copies at most this many bytes for each byte that it frees.
_MAX_COPIED_PER_FREED_BYTE = 16
_MAX_BUFFERED_INDEX_BYTES = 64 * 1024
_MEASURE_MAX_ENTRIES = 16_384
_COUNTED_BLOCK_ENTRIES = 1_024
_SAMPLED_BLOCK_ENTRIES = 1_024  # `measure` reads the samples within such a block of the index together.

logger = logging.getLogger(__name__)

# An append to one segment: the segment, the data, the index entries, the new size and the new next offset.
_Write = tuple[Segment, list[Piece], bytes, int, int]


class Usage(NamedTuple):
    """The number of records and of batches with records in a part of a log, and its size in bytes with the index."""

    records: int
    batches: int
    size: int


class SyncTime(NamedTuple):
    """The number of bytes that an fsync has made durable, and its duration."""

    size: int
    duration_s: float


class Log:
    """An open log. Use `Log.open` to create one.

    Attributes:
        start_offset: The first offset that can be read.
        end_offset: The offset of the next record.
        flushed_offset: All records below this offset are durable in their segments.
        last_sync: The fsync of the segments in the last flush.
        high_watermark: Assigned by the owner and saved with each checkpoint. It is -1 if it is unknown.
        loss_epoch: Assigned by the owner and saved by the next flush. See `Checkpoint`.
        journal_key: Assigned by the owner and saved by the next flush. A truncation and `close` set it to None.
        generation: Changes when the log is truncated, after which offsets can refer to other records.
        compaction_count: The number of times that segments were replaced by sparse ones since the log was opened.
        leader_epochs: The (epoch, first offset) pairs in ascending order. The list is replaced and never modified.
        compacted_offset: The log has been compacted below this offset.
        tombstone_horizon: One more than the highest offset of a tombstone that compaction has removed.
        corrupt_offset: The offset that `mark_corrupt` recorded, or None if the log is healthy.
        failed: A write or an fsync has failed, so the content of the files is unknown. All operations raise.
        closed: `close` or `abort` was called.
        rolled: Set when a segment is closed, or created after the last checkpoint. The owner clears it, flushes the log
            and writes a producer snapshot.
        has_buffered_index: Whether `write_index` may have anything to write.
        config: The topic's settings. The owner can assign new ones.
        max_segment_bytes: A limit in addition to `segment.bytes`. The owner can assign it.
        segments: The segments in offset order. The tuple is replaced as a whole.
        active_segment: The last segment if it can be appended to. Otherwise the next append creates a segment.
        lock: Held by every blocking operation that changes files. The event loop never takes it.
        compression_lock: Held while a segment is compressed. A thread that needs both locks takes this one first.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: str,
        schemas: SchemaHistory,
        config: TopicConfig,
        marker: str,
        recovered: RecoveredLog,
    ) -> None:
        checkpoint = recovered.checkpoint or Checkpoint()
        self.files = files
        self.directory = directory
        self.schemas = schemas
        self.config = config
        self.max_segment_bytes = sys.maxsize
        self.segments = tuple(recovered.segments)
        self.active_segment = self.segments[-1] if recovered.appendable else None
        self.start_offset = checkpoint.log_start_offset
        self.end_offset = self.segments[-1].next_offset if self.segments else self.start_offset
        self.flushed_offset = max(checkpoint.recovery_point, self.start_offset)
        self.last_sync = SyncTime(0, 0.0)
        self.high_watermark = checkpoint.high_watermark
        self.loss_epoch = checkpoint.loss_epoch
        self.journal_key: JournalKey | None = None
        self.generation = checkpoint.generation
        self.compaction_count = 0
        self.leader_epochs = recovered.leader_epochs
        self.compacted_offset = checkpoint.compacted_offset
        self.tombstone_horizon = checkpoint.tombstone_horizon
        self.corrupt_offset = checkpoint.corrupt_offset
        self.failed = self.closed = self.rolled = self.has_buffered_index = False
        self.lock = threading.RLock()
        self.compression_lock = threading.Lock()
        # Protects the active segment and the list of segments. Only the event loop holds it during I/O.
        self._append_lock = threading.Lock()
        self._marker = marker
        self._marker_confirmed = bool(files.size(marker))
        self._checkpoint = recovered.checkpoint
        self._bytes_since_checkpoint = 0
        self._end_offset_at_last_check = -1
        self._failure = ""
        # Odd while files are being replaced or deleted. Readers compare it before and after they read.
        self._files_version = 0
        self._pin: LogPin | None = None

    @classmethod
    def open(
        cls,
        files: FileSystem,
        directory: str,
        schemas: SchemaHistory,
        config: TopicConfig,
        marker: str,
        unclean: bool,
        journals: JournalReplay | None = None,
    ) -> Log:
        """Recovers the log in a directory. The directory of a new log is created by the first append.

        Args:
            files: The file system.
            directory: The log's directory.
            schemas: The versions of the topic's schema. The owner adds a version before it appends a batch with it.
            config: The topic's settings.
            marker: The path of the log's marker. See `marker_path`.
            unclean: Whether unsynced data may have been lost since this log was last opened successfully. Otherwise
                everything that was written must be present.
            journals: Lets several logs share the work of reading their journal.

        Raises:
            CorruptLog: Files are corrupt or missing. Nothing was removed.
            UnsupportedVersion: A newer release wrote the log. Nothing was changed.
            StorageError: The files cannot be read or written, for example because the disk is full.
        """
        with storage_errors(f"Failed to open the log in {directory}"):
            recovered = recover(files, directory, schemas, marker, unclean, journals or JournalReplay(files))
            return cls(files, directory, schemas, config, marker, recovered)

    @property
    def saved_journal_key(self) -> JournalKey | None:
        """The key in the durable checkpoint."""
        return None if self._checkpoint is None else self._checkpoint.journal

    @property
    def size_bytes(self) -> int:
        """The total plain size of the segments, without their indexes."""
        return sum(segment.size for segment in self.segments)

    @property
    def stored_bytes(self) -> int:
        """The bytes that the data files and the indexes take on the disk."""
        return sum(segment.stored_size for segment in self.segments)

    @property
    def segment_count(self) -> int:
        return len(self.segments)

    def has_segment(self, segment: Segment) -> bool:
        """Returns whether a segment is still a part of the log."""
        segments = self.segments
        end = bisect_right(segments, segment.base_offset, key=_base_offset)
        return end > 0 and segments[end - 1] is segment

    def disk_usage(self, last_marker_offset: int) -> Usage | None:
        """Returns the usage of the segments after the last marker.

        It reads no file, because each offset of those segments has a record. That is not true of a sparse segment, so
        the result is None if the log has one.
        """
        records = batches = size = 0
        for segment in self.segments:
            if segment.sparse:
                return None
            if segment.base_offset > last_marker_offset:
                records += segment.next_offset - segment.base_offset
                batches += segment.batch_count
                size += segment.size
        return Usage(records, batches, size + batches * ENTRY_SIZE)

    # Errors

    def check_open(self) -> None:
        """Raises StorageError if the log has failed or is closed."""
        if self.failed:
            raise StorageError(self._failure)
        if self.closed:
            raise StorageError(f"The log in {self.directory} is closed.")

    def _fail(self, error: OSError) -> StorageError:
        """Takes the log offline after an error that leaves the content of its files unknown."""
        self._failure = f"The log in {self.directory} is offline after a disk error: {error}. Check the disk."
        self.failed = True
        if self._pin is not None:
            self._pin.end(self._failure)
        logger.error("%s", self._failure)
        return StorageError(self._failure)

    def _write_error(self, error: OSError) -> StorageError:
        """Returns the exception for a write that changed nothing. Only a lack of resources leaves the log usable."""
        if error.errno not in RESOURCE_ERRORS:
            return self._fail(error)
        out_of_files = error.errno in (errno.EMFILE, errno.ENFILE)
        advice = "Raise the limit of open files (ulimit -n)" if out_of_files else FULL_DISK_ADVICE
        return StorageError(f"Failed to write to {self.directory}: {error.strerror}. {advice}.")

    # Appending

    def append(self, batches: Sequence[LogBatch], now_ms: int) -> bytes:
        """Appends all batches or none. They are durable after the next `flush`.

        Args:
            batches: Consecutive batches. The first one starts at `end_offset`.
            now_ms: The wall clock, in milliseconds since the epoch.

        Returns:
            The index entries of the batches, or b"" if they were written to several segments.

        Raises:
            StorageError: If `failed` is not set, the disk is full and nothing was appended.
            OffsetOutOfRange: The batches do not continue the log.
            CorruptRecord: The length of a message is not a multiple of 8.
        """
        if self.failed or self.closed:
            self.check_open()
        if not batches:
            return b""
        with self._append_lock:
            segment = self.active_segment
            offset = self.end_offset
            epochs = self.leader_epochs
            if segment is not None and now_ms - segment.created_ms >= self.config.segment_ms:
                segment = None
            position = 0 if segment is None else segment.size
            max_size = min(self.config.segment_bytes, self.max_segment_bytes)
            pieces: list[Piece] = []
            entries = bytearray()
            writes: list[_Write] = []
            for batch in batches:
                header = batch.header
                length = len(batch.metadata) + len(batch.body)
                if header.base_offset != offset or header.last_offset < offset:
                    raise OffsetOutOfRange(f"Cannot append a batch with offset {header.base_offset} at {offset}.")
                if length % 8:
                    raise CorruptRecord(f"A message has {length} bytes, but Arrow requires a multiple of 8.")
                layout = BatchLayout(header.schema_version, header.attributes & LAYOUT_ATTRIBUTES)
                if segment is None or segment.layout != layout or position + length > max_size:
                    if segment is not None and pieces:
                        writes.append((segment, pieces, bytes(entries), position, offset))
                    segment = Segment(self.files, self.directory, offset, layout)
                    segment.created_ms = now_ms
                    pieces = [serialize_schema(self.schemas.stored(layout))]
                    entries = bytearray()
                    position = len(pieces[0])
                if not epochs or header.leader_epoch > epochs[-1][0]:
                    epochs = [*epochs, (header.leader_epoch, offset)]
                pieces += (batch.metadata, batch.body)
                entries += pack_entry(header, position, length, len(batch.metadata))
                position += length
                offset = header.last_offset + 1
            assert segment is not None
            writes.append((segment, pieces, bytes(entries), position, offset))
            self._write_batches(writes, epochs, now_ms)
        return bytes(entries) if len(writes) == 1 else b""

    def append_unchanged(self, entries: bytes, data: Piece, now_ms: int) -> bool:
        """Appends a slice of another log with its index entries, which needs no work in Python for each batch.

        Returns:
            Whether the slice was appended. It must continue the offsets, the positions, the layout and the leader epoch
            of the active segment, and fit into it. Otherwise the caller must pass its batches to `append`.

        Raises:
            StorageError: If `failed` is not set, the disk is full and nothing was appended.
        """
        self.check_open()
        with self._append_lock:
            segment = self.active_segment
            if segment is None or now_ms - segment.created_ms >= self.config.segment_ms:
                return False
            size = segment.size + len(data)
            fits = size <= min(self.config.segment_bytes, self.max_segment_bytes)
            if not (fits and _continues_segment(entries, segment, size, self.leader_epochs[-1][0])):
                return False
            next_offset = entry_at(entries, -1).last_offset + 1
            self._write_batches([(segment, [data], entries, size, next_offset)], self.leader_epochs, now_ms)
            return True

    def _write_batches(self, writes: list[_Write], epochs: list[tuple[int, int]], now_ms: int) -> None:
        """Writes and publishes all batches or none. The caller holds `_append_lock`."""
        segment, _, _, _, offset = writes[-1]
        is_first_write = self._checkpoint is None
        try:
            if is_first_write:
                self.files.make_directory(self.directory)
            for target, data, _, size, _ in writes:
                target.write(data, size)
            if is_first_write:
                self._create_checkpoint(offset, now_ms)
        except OSError as error:
            raise self._undo_append([write[0] for write in writes], error) from error

        for target, _, new_entries, size, next_offset in writes:
            written, buffered = target.index
            target.index = (written, buffered + new_entries)
            target.size = size
            target.appended_ms = now_ms
            target.next_offset = next_offset
            if target is not self.active_segment:
                self._close_active_segment()
                self.segments = (*self.segments, target)
                self.active_segment = target
                # Recovery notices the loss of the last segment only if a checkpoint covers it.
                self.rolled |= not is_first_write
        self.leader_epochs = epochs
        self.end_offset = offset
        self.has_buffered_index = True
        if len(segment.index[1]) > _MAX_BUFFERED_INDEX_BYTES:
            self._write_index(segment)

    def optional_columns(self, size: int) -> int:
        """Returns the optional columns that a batch of `size` bytes needs in order to continue the active segment."""
        segment = self.active_segment
        if segment is None or segment.size + size > min(self.config.segment_bytes, self.max_segment_bytes):
            return 0
        return segment.layout.attributes & OPTIONAL_COLUMNS

    def _create_checkpoint(self, end_offset: int, now_ms: int) -> None:
        """Writes the first checkpoint and the marker without an fsync, so that recovery notices missing files."""
        checkpoint = Checkpoint(end_offset=end_offset, segment_created_ms=now_ms)
        data = checkpoints.encode_checkpoint(checkpoint)
        path = os.path.join(self.directory, checkpoints.CHECKPOINT_FILE)
        try:
            self.files.append(self.files.open_append(path), [data], len(data))
            checkpoints.create_marker(self.files, self._marker)
        except OSError:
            self.files.remove(path)
            raise
        self._checkpoint = checkpoint

    def _undo_append(self, segments: list[Segment], error: OSError) -> StorageError:
        try:
            for segment in reversed(segments):
                segment.undo_write()
        except OSError as undo_error:
            return self._fail(undo_error)
        return self._write_error(error)

    def write_index(self) -> None:
        """Writes the buffered index entries. Mapped readers need them, but `read` does not.

        Raises:
            StorageError: The disk has failed. On a full disk, the entries remain buffered instead.
        """
        with self._append_lock:
            if self.active_segment is not None and not (self.failed or self.closed):
                self._write_index(self.active_segment)
            self.has_buffered_index = self.active_segment is not None and bool(self.active_segment.index[1])

    def _write_index(self, segment: Segment) -> None:
        try:
            segment.write_index()
        except OSError as error:
            if error.errno not in RESOURCE_ERRORS:
                raise self._fail(error) from error

    def _close_active_segment(self) -> None:
        if self.active_segment is not None:
            self._write_index(self.active_segment)
            self.active_segment.drop_files()
            self.active_segment.checkpointed = False
            self.active_segment = None
            self.rolled = True

    def roll(self) -> None:
        """Makes the next append start a segment. Raises `StorageError` if the disk has failed."""
        with self._append_lock:
            self._close_active_segment()

    def roll_if_due(self, now_ms: int) -> None:
        """Closes the active segment if it is old or if retention or compaction is waiting for it.

        It also releases the file descriptors if nothing was appended since the previous call.

        Raises:
            StorageError: The disk has failed.
        """
        with self._append_lock:
            segment = self.active_segment
            if segment is None or self.failed or self.closed:
                return
            if self._should_roll(segment, now_ms):
                self._close_active_segment()
            elif self.end_offset == self._end_offset_at_last_check:
                self._write_index(segment)
                segment.drop_files()
            self._end_offset_at_last_check = self.end_offset

    def _should_roll(self, segment: Segment, now_ms: int) -> bool:
        config = self.config
        age_ms = now_ms - segment.created_ms
        if age_ms >= config.segment_ms or (config.compacted and age_ms > config.max_compaction_lag_ms):
            return True
        records = segment.next_offset - segment.base_offset
        limits = config.local_retention
        return (
            abs(age_ms) >= limits.segment_span_ms  # The age is negative after the clock was set back.
            or 0 <= limits.records <= records * SEGMENTS_PER_RETENTION_LIMIT
            or 0 <= limits.bytes <= segment.size * SEGMENTS_PER_RETENTION_LIMIT
        )

    # Flushing and checkpoints

    def flush(self) -> int:
        """Makes all appended batches durable and returns `flushed_offset`. Appends continue in the meantime.

        Raises:
            StorageError: The disk has failed, or the process has no free file descriptor.
        """
        with self.lock:
            self.check_open()
            self._flush(force_checkpoint=False)
            return self.flushed_offset

    def _flush(self, force_checkpoint: bool) -> None:
        with self._append_lock:
            journal_key = self.journal_key  # The entries with an earlier key are all below `end`.
            end = self.end_offset
            segments = self.segments
            active = self.active_segment
        new = [segment for segment in segments if not segment.checkpointed]
        size = 0
        started_s = time.perf_counter()
        try:
            for segment in segments:
                size += segment.size - segment.synced_size
                segment.sync()
            self.last_sync = SyncTime(size, time.perf_counter() - started_s)
            self._bytes_since_checkpoint += size
            if new:
                self.files.sync_directory(self.directory)
                if not self._marker_confirmed:
                    checkpoints.sync_parents(self.files, self.directory)
        except OSError as error:
            raise (self._write_error if error.errno in (errno.EMFILE, errno.ENFILE) else self._fail)(error) from error
        self.flushed_offset = end
        has_new_loss_epoch = self._checkpoint is not None and self._checkpoint.loss_epoch != self.loss_epoch
        has_new_key = journal_key != self.saved_journal_key
        is_due = has_new_loss_epoch or has_new_key or self._bytes_since_checkpoint >= CHECKPOINT_INTERVAL_BYTES
        if not (new or force_checkpoint or is_due):
            return
        try:
            for segment in segments:
                if segment is active:
                    segment.sync_index()
                elif not segment.checkpointed:
                    segment.write_index()  # Entries remain buffered only if the disk was full.
                    segment.sync_index()
                    segment.drop_files()
            self._write_checkpoint(journal=journal_key)
        except OSError as error:
            if error.errno not in RESOURCE_ERRORS:
                raise self._fail(error) from error
            # The previous checkpoint is still correct, and the next flush tries again.
            logger.warning("Failed to write the checkpoint in %s: %s", self.directory, error)
            return
        with self._append_lock:
            for segment in new:
                segment.checkpointed = segment is not active or active is self.active_segment
        self._bytes_since_checkpoint = 0

    def _write_checkpoint(self, **changes: object) -> None:
        """Durably saves the current state with the given changes. The caller holds `lock`."""
        segments = self.segments
        checkpoint = Checkpoint(
            log_start_offset=self.start_offset,
            recovery_point=self.flushed_offset,
            end_offset=self.end_offset,
            generation=self.generation,
            leader_epochs=self.leader_epochs,
            segment_created_ms=segments[-1].created_ms if segments else NO_TIMESTAMP,
            high_watermark=self.high_watermark,
            compacted_offset=self.compacted_offset,
            tombstone_horizon=self.tombstone_horizon,
            corrupt_offset=self.corrupt_offset,
            loss_epoch=self.loss_epoch,
            journal=self.saved_journal_key,
        )
        checkpoint = msgspec.structs.replace(checkpoint, **changes)
        checkpoint = msgspec.structs.replace(
            checkpoint,
            leader_epochs=[pair for pair in checkpoint.leader_epochs if pair[1] < checkpoint.recovery_point],
            high_watermark=min(checkpoint.high_watermark, checkpoint.end_offset),
            compacted_offset=min(checkpoint.compacted_offset, checkpoint.recovery_point),
        )
        if checkpoint == self._checkpoint and self._marker_confirmed:
            return
        if self._checkpoint is None:
            self.files.make_directory(self.directory)
        checkpoints.write_checkpoint(self.files, self.directory, checkpoint)
        self._checkpoint = checkpoint
        if not self._marker_confirmed:
            try:
                checkpoints.confirm_marker(self.files, self._marker, self.directory)
                self._marker_confirmed = True
            except OSError as error:
                if error.errno not in RESOURCE_ERRORS:
                    raise
                logger.warning("Failed to write the marker %s: %s", self._marker, error)

    def _commit(self, **changes: object) -> None:
        """Writes the checkpoint that must precede a change. After an error, the caller must not make the change."""
        try:
            self._write_checkpoint(**changes)
        except OSError as error:
            raise self._write_error(error) from error

    def _void_entries_below(self, offset: int) -> None:
        """Durably moves the recovery point to at least `offset`, so that no replay writes to the segments below it."""
        if offset > self.flushed_offset:
            self._flush(force_checkpoint=False)
        if self.saved_journal_key is not None:
            self._commit()

    def mark_corrupt(self, offset: int) -> None:
        """Records that the log is corrupt at `offset`, until the start offset passes it.

        This also works on a failed log, and it only logs an error if the checkpoint cannot be written.

        Args:
            offset: The offset of the corrupt batch, or -1 after a failed write or fsync. With -1, the next `open`
                verifies the whole log.
        """
        with self.lock:
            known = self.corrupt_offset
            if self.closed or known == ANY_OFFSET or 0 <= offset < max(self.start_offset, known or 0):
                return
            self.corrupt_offset = offset
            # The rest of the state of a failed log may not match its files. Its quarantine needs the high watermark.
            checkpoint = msgspec.structs.replace(
                self._checkpoint or Checkpoint(), corrupt_offset=offset, high_watermark=self.high_watermark
            )
            try:
                self.files.make_directory(self.directory)
                checkpoints.write_checkpoint(self.files, self.directory, checkpoint)
            except OSError as error:
                logger.error("Failed to record that the log in %s is corrupt: %s", self.directory, error)
                return
            self._checkpoint = checkpoint

    # Producer snapshots

    def write_snapshot(self, offset: int, data: bytes, durable: bool = False) -> None:
        """Saves the producer state for the records below `offset`.

        Args:
            offset: The offset up to which the state is complete.
            data: The encoded state.
            durable: Set this before `delete_before(offset)`, after which the state cannot be rebuilt from the log.

        Raises:
            StorageError: The snapshot was not written. The log remains usable.
        """
        with self.lock:
            self.check_open()
            with storage_errors(f"Failed to write a producer snapshot in {self.directory}"):
                self.files.make_directory(self.directory)
                checkpoints.write_snapshot(self.files, self.directory, offset, data, self.start_offset, durable)

    def latest_snapshot(self) -> tuple[int, bytes] | None:
        """Returns the offset and the content of the newest valid producer snapshot, or None."""
        with self.lock:
            self.check_open()
            with storage_errors(f"Failed to read the producer snapshots in {self.directory}"):
                return checkpoints.latest_snapshot(self.files, self.directory)

    # Pins

    def pin(self, slots: threading.Semaphore) -> LogPin:
        """Pins the current segments, without any I/O. The previous pin must have ended. See `LogPin` for `slots`."""
        with self._append_lock:
            self._pin = LogPin(self.files, self.segments, self.lock, slots)
            return self._pin

    def _keep_for_pin(self, segments: Sequence[Segment]) -> LogPin | None:
        """Lets the pin open the files of segments that are about to be removed, and returns that pin."""
        pin = self._pin
        if pin is not None:
            pin.keep(segments)
        return pin

    @contextlib.contextmanager
    def _replacing(self, old: Sequence[Segment]) -> Iterator[None]:
        """Works like `_changing_files` for a block that replaces segments by one with the same readable offsets."""
        earlier_pin = self._keep_for_pin(old)
        with self._changing_files():
            yield
        with self._append_lock:
            # The replacement is older than a pin that began within the block, so that pin may read it.
            if self._pin is not None and self._pin is not earlier_pin:
                self._pin.segments = self.segments

    # Reading

    @contextlib.contextmanager
    def _changing_files(self) -> Iterator[None]:
        """Makes concurrent reads start again. An error within the block fails the log. The caller holds `lock`."""
        self._files_version += 1
        try:
            yield
        except OSError as error:
            raise self._fail(error) from error
        finally:
            self._files_version += 1

    def with_segment[T](self, offset: int, read: Callable[[Segment], T]) -> T:
        """Calls `read` with the segment that contains `offset`, and returns its result.

        The call is repeated if files were replaced in the meantime, or after a corrupt index has been rebuilt.

        Raises:
            OffsetOutOfRange: The log does not contain the offset.
            CorruptRecord: The data file is missing, unreadable or corrupt.
            StorageError: The log has failed or is closed, or the process has no free file descriptor.
        """
        rebuilt = False
        while True:
            self.check_open()
            version = self._files_version
            end = self.end_offset
            segments = self.segments
            if not version % 2:
                try:
                    if not segments or not self.start_offset <= offset < end:
                        raise OffsetOutOfRange(
                            f"Offset {offset} is outside the log, which has offsets from {self.start_offset} up to "
                            f"{self.end_offset}."
                        )
                    result = read(segments[bisect_right(segments, offset, key=_base_offset) - 1])
                    if version == self._files_version:
                        return result
                except (CorruptIndex, CorruptRecord, OffsetOutOfRange, OSError) as error:
                    if version == self._files_version:
                        if isinstance(error, CorruptIndex) and not rebuilt:
                            rebuilt = self._rebuild_index(error.segment, offset)
                        elif isinstance(error, (CorruptIndex, OSError)):
                            raise self._read_error(error, offset) from error
                        else:
                            raise
            with self.lock:  # Wait for the change to complete.
                pass

    def _read_error(self, error: Exception, offset: int) -> CorruptRecord | StorageError:
        message = f"Failed to read offset {offset} of the log in {self.directory}: {error}"
        if isinstance(error, OSError) and error.errno not in (errno.ENOENT, errno.EIO):
            return StorageError(message)
        return CorruptRecord(message, offset=offset)

    def _rebuild_index(self, segment: Segment, offset: int) -> bool:
        """Rebuilds an index from the data file. Returns False if the segment no longer exists."""
        with self.lock:
            self.check_open()
            if not self.has_segment(segment):
                return False
            with self._append_lock:
                if segment is self.active_segment:
                    self.active_segment = None
                    self.rolled = True
            try:
                scanner = segment.scanner(segment.size)
                batches = scanner.valid_batches(scanner.schema()[1], segment.base_offset)
                entries = [scanned.entry() for scanned in batches]
                if len(entries) != segment.batch_count:
                    raise InvalidMessage("the segment ends too early")
            except (InvalidMessage, OSError) as error:
                raise self._read_error(error, offset) from error
            logger.warning("Rebuilt the missing or corrupt index %s.", segment.index_path)
            with self._changing_files():
                segment.replace_index(b"".join(entries))
                segment.index_file.remove_compressed()
                self._write_index(segment)
                segment.drop_files()
            return True

    def read(self, offset: int, max_bytes: int, limit: int, pipe_limit: int = 0) -> LogSlice | None:
        """Returns whole batches of one segment, starting with the one that contains `offset`.

        The CRCs of the batches are not checked. Their receiver does that.

        Args:
            offset: The first offset to read.
            max_bytes: The maximum decompressed size. The first batch is returned even if it is larger.
            limit: Only batches that end below this offset are returned.
            pipe_limit: The data of batches that end below this offset may be `PipedBytes`. They must be committed,
                because a truncation overwrites bytes of the file.

        Returns:
            The batches, or None if there is no whole batch below the limit.

        Raises:
            OffsetOutOfRange: The offset is below `start_offset` or above `end_offset`.
            CorruptRecord: The data file is missing or too short.
            StorageError: The log has failed or is closed.
        """
        end = self.end_offset
        limit = min(limit, end)
        if offset >= limit and self.start_offset <= offset <= end:
            self.check_open()
            return None
        return self.with_segment(offset, lambda segment: segment.read(offset, max_bytes, limit, None, pipe_limit))

    def read_for_follower(self, offset: int, max_bytes: int, limit: int, pipe_limit: int = 0) -> LogSlice | None:
        """Like `read`, but shortens a gap batch that starts below `offset`, so that it continues the follower's log."""
        found = self.read(offset, max_bytes, limit, pipe_limit)
        if found is None or found.base_offset == offset:
            return found
        header = parse_valid_entries(found.entries[:ENTRY_SIZE])[0].header()
        if not is_gap(header):
            return found
        gap = gap_batch(
            self.schemas.stored(header.layout),
            header.layout,
            offset,
            header.last_offset,
            header.leader_epoch,
            header.max_timestamp,
        )
        data = b"".join((gap.metadata, gap.body))
        entry = pack_entry(gap.header, 0, len(data), len(gap.metadata))
        return LogSlice(entry, data, offset, header.last_offset + 1, len(data))

    def verify(self, offset: int, max_bytes: int = 0) -> int:
        """Checks the batches that `read` returns against their CRCs, and returns the offset after the intact ones.

        Raises:
            CorruptRecord: The batch that contains `offset` is corrupt, or its file is missing or too short.
            OffsetOutOfRange: The offset is outside the log.
        """
        found = self.read(offset, max_bytes, self.end_offset)
        return offset if found is None else check_leading_batches(found.data, found.entries)

    def next_intact_offset(self, offset: int) -> int:
        """Returns the first offset from `offset` on whose batch passes `verify`, or the end of the log."""
        while (offset := max(offset, self.start_offset)) < self.end_offset:
            with contextlib.suppress(OffsetOutOfRange):  # The records were deleted in the meantime.
                try:
                    self.verify(offset)
                    break
                except CorruptRecord:
                    offset = self.with_segment(offset, functools.partial(Segment.skip_damage, offset=offset))
        return offset

    def entries_from(self, offset: int) -> Iterator[Entries]:
        """Yields the index entries from the batch that contains `offset` to the current end, in non-empty blocks."""

        def next_block(segment: Segment) -> Entries:
            return next(segment.entry_blocks(segment.find_row(offset)))

        end = self.end_offset
        while (offset := max(offset, self.start_offset)) < min(end, self.end_offset):
            try:
                entries = self.with_segment(offset, next_block)
            except OffsetOutOfRange:
                continue  # The records were deleted after the loop condition was evaluated.
            yield entries
            offset = int(entries["last_offset"][-1]) + 1

    def offset_for_timestamp(self, timestamp: int, limit: int) -> tuple[int, int] | None:
        """Returns the offset and the timestamp of the first record at or after a time, or None if there is none.

        Timestamps need not ascend, so this scans the index instead of using a binary search.

        Args:
            timestamp: The time in milliseconds since the epoch.
            limit: Only batches that end below this offset are considered.

        Raises:
            CorruptRecord: A batch that had to be read is corrupt.
        """

        def search(segment: Segment) -> tuple[tuple[int, int] | None, int]:
            next_offset = segment.next_offset
            if segment.load_timestamps().largest >= timestamp:
                for entries in segment.entry_blocks(segment.find_row(start)):
                    matches = (entries["max_timestamp"] >= timestamp) & (entries["last_offset"] < limit)
                    for base in entries["base_offset"][matches & (entries["record_count"] > 0)].tolist():
                        offsets, timestamps = self._read_timestamps(segment, base)
                        rows = np.flatnonzero((timestamps >= timestamp) & (offsets >= start))
                        if len(rows):
                            return (int(offsets[rows[0]]), int(timestamps[rows[0]])), next_offset
            return None, next_offset

        self.check_open()
        start = 0
        result = None
        while result is None and (start := max(start, self.start_offset)) < min(limit, self.end_offset):
            with contextlib.suppress(OffsetOutOfRange):  # The records were deleted in the meantime.
                result, start = self.with_segment(start, search)
        return result

    def offset_of_largest_timestamp(self, limit: int) -> tuple[int, int] | None:
        """Returns the offset and the timestamp of the first record with the largest timestamp, or None (KIP-734).

        The index has only an upper bound for each batch, because deletion and compaction remove records from batches.
        The search therefore reads batches in the order of their bounds, until no other one can have a better record.

        Args:
            limit: Only batches that end below this offset are considered.

        Raises:
            CorruptRecord: A batch that had to be read is corrupt.
        """

        def search(segment: Segment) -> tuple[tuple[int, int] | None, int]:
            found = best
            next_offset = segment.next_offset
            for entries in segment.entry_blocks(segment.find_row(start)):
                entries = entries[(entries["last_offset"] < limit) & (entries["record_count"] > 0)]
                for row in np.argsort(-entries["max_timestamp"], kind="stable"):
                    base = int(entries["base_offset"][row])
                    if found is not None and (int(entries["max_timestamp"][row]), -base) <= found:
                        break
                    offsets, timestamps = self._read_timestamps(segment, base)
                    if len(rows := np.flatnonzero(offsets >= start)):
                        largest = rows[timestamps[rows].argmax()]
                        candidate = int(timestamps[largest]), -int(offsets[largest])
                        found = max(candidate, found or candidate)
            return found, next_offset

        self.check_open()
        start = 0
        best: tuple[int, int] | None = None  # The timestamp and the negated offset, so the better record is larger.
        while (start := max(start, self.start_offset)) < min(limit, self.end_offset):
            with contextlib.suppress(OffsetOutOfRange):  # The records were deleted in the meantime.
                best, start = self.with_segment(start, search)
        return None if best is None else (-best[1], best[0])

    def timestamp_for_offset(
        self, offset: int, limit: int, aborted: AbortedTransactions = NO_ABORTED_TRANSACTIONS
    ) -> tuple[int, int] | None:
        """Returns the offset and the timestamp of the first record from `offset` up to `limit`, or None.

        The records of the `aborted` transactions are skipped.

        Raises:
            CorruptRecord: A batch that had to be read is corrupt.
        """

        def search(segment: Segment) -> tuple[tuple[int, int] | None, int]:
            (entry,) = entries = segment.entries(segment.find_row(start))
            next_offset = int(entry["last_offset"]) + 1
            timestamp = int(entry["max_timestamp"])
            if not entry["record_count"] or aborted.mask(entries)[0]:
                return None, next_offset
            if not segment.sparse and entry["min_timestamp"] == timestamp:
                return (start, timestamp), next_offset
            offsets, timestamps = self._read_timestamps(segment, start)
            row = int(np.searchsorted(offsets, start))
            return ((int(offsets[row]), int(timestamps[row])) if row < len(offsets) else None), next_offset

        self.check_open()
        start = offset
        result = None
        while result is None and (start := max(start, self.start_offset)) < min(limit, self.end_offset):
            with contextlib.suppress(OffsetOutOfRange):  # The records were deleted in the meantime.
                result, start = self.with_segment(start, search)
        return result if result is not None and result[0] < limit else None

    def _read_timestamps(self, segment: Segment, offset: int) -> tuple[Offsets, Offsets]:
        """Returns the offsets and the timestamps of the records in the batch that contains `offset`."""
        found = segment.read(offset, 0, segment.next_offset)
        assert found is not None
        schema = self.schemas.version(segment.layout.schema_version)
        (run,) = read_runs(found.data, found.entries, schema, (schema.names.timestamp,))
        timestamps = int64_values(run.batches[0].column(0)) if run.batches else np.empty(0, np.int64)
        return run.offset_array(), timestamps

    def count_skipped(self, start: int, end: int, aborted: AbortedTransactions) -> tuple[int, Usage]:
        """Counts how many offsets from `start` up to `end` belong to batches that are aborted or have no records.

        Monitoring repeats this call for long ranges. Each segment therefore remembers the result for whole blocks of
        its index, so that a later call reads only the blocks at the two ends of its range.

        Args:
            start: The first offset.
            end: The offset after the last one. It must not exceed the limit of the reader's isolation level.
            aborted: The transactions that this reader skips.

        Returns:
            That count, and the usage of the batches in the range. A marker adds only bytes.

        Raises:
            CorruptRecord: An index that had to be read is corrupt.
        """

        def count_block(segment: Segment) -> tuple[list[int], int]:
            key = (start, aborted is NO_ABORTED_TRANSACTIONS)
            remembered = segment.skipped_counts
            if key in remembered and remembered[key][1] <= end:
                return remembered[key]
            row = segment.find_row(start)
            entries = segment.entries(row, _COUNTED_BLOCK_ENTRIES - row % _COUNTED_BLOCK_ENTRIES)
            skipped = entries[(entries["record_count"] == 0) | aborted.mask(entries)]
            lengths = (skipped["last_offset"] + 1).clip(start, end) - skipped["base_offset"].clip(start, end)
            records = entries["record_count"][entries["base_offset"] < end]
            schema_size = 0 if row else int(entries["position"][0])
            size = schema_size + int(entries["length"][: len(records)].sum()) + len(records) * ENTRY_SIZE
            counts = [int(lengths.sum()), int(records.sum()), int(np.count_nonzero(records)), size]
            block_end = int(entries["last_offset"][-1]) + 1
            if len(entries) == _COUNTED_BLOCK_ENTRIES and entries["base_offset"][0] == start and block_end <= end:
                remembered[key] = counts, block_end
            return counts, block_end

        self.check_open()
        blocks = [[0, 0, 0, 0]]  # Each has the skipped offsets and the fields of `Usage`.
        while (start := max(start, self.start_offset)) < min(end, self.end_offset):
            with contextlib.suppress(OffsetOutOfRange):  # The records were deleted in the meantime.
                counts, start = self.with_segment(start, count_block)
                blocks.append(counts)
        total, *usage = map(sum, zip(*blocks, strict=True))
        return total, Usage(*usage)

    def measure(self, start: int, end: int, splits: int, aborted: AbortedTransactions | None = None) -> SplitPoints:
        """Counts the records and bytes from `start` up to `end`, and splits them into about `splits` equal parts.

        Args:
            start: The first offset.
            end: The offset after the last one.
            splits: The approximate number of parts.
            aborted: The transactions whose records do not count. None promises that the range has no marker, so that
                a sample of the index is enough.

        Raises:
            OffsetOutOfRange: The range is not within the log.
            CorruptRecord: A file that had to be read is missing or corrupt.
        """
        self.check_open()
        total = sum(one.size for one in self.segments if one.base_offset < end and start < one.next_offset)
        parts = [np.array([[start], [0], [0]])]
        while start < end:
            measure = functools.partial(self._measure_segment, start, end, splits, total, aborted)
            part = self.with_segment(start, measure)
            part[1:] += parts[-1][1:, -1:]
            parts.append(part)
            start = int(part[0, -1])
        points = np.concatenate(parts, axis=1)
        sizes = points[2]
        last = points.shape[1] - 1
        targets = np.arange(1, max(1, splits)) * (int(sizes[-1]) / max(1, splits))
        chosen = np.unique(np.concatenate([[0, last], np.searchsorted(sizes, targets)]))
        return SplitPoints(*points[:, chosen].tolist())

    def _measure_segment(
        self, start: int, end: int, splits: int, total_size: int, aborted: AbortedTransactions | None, segment: Segment
    ) -> Offsets:
        """Returns the ends of batches from `start` on as three rows: offsets, records since `start`, and bytes."""
        end = min(end, segment.next_offset)
        first, last = segment.find_row(start), segment.find_row(end - 1)
        if last - first < _MEASURE_MAX_ENTRIES or segment.sparse or aborted is not None:
            entries = segment.entries(first, min(_MEASURE_MAX_ENTRIES, last - first + 1))
            end = min(end, int(entries["last_offset"][-1]) + 1)
        else:
            # A sample with a few entries for each cut is enough, because the offsets count the records.
            share = (last - first) / segment.batch_count
            samples = 2 + int(min(_MEASURE_MAX_ENTRIES, 4 * splits * segment.size / max(total_size * share, 1)))
            rows = np.unique(np.linspace(first, last, samples).round().astype(np.int64))
            # One read for each sample would take longer than reading the records of single events.
            groups = np.split(rows, np.flatnonzero(np.diff(rows // _SAMPLED_BLOCK_ENTRIES)) + 1)
            blocks = (segment.entries(int(one[0]), int(one[-1] - one[0]) + 1).take(one - one[0]) for one in groups)
            entries = unpack_entries(b"".join(block.tobytes() for block in blocks))
        offsets = np.minimum(entries["last_offset"] + 1, end)
        sizes = entries["position"] + entries["length"] - entries["position"][0]
        if segment.sparse:
            counts = self._count_sparse_rows(segment, entries)
            counts[0] -= np.count_nonzero(self._read_timestamps(segment, start)[0] < start)
            counts[-1] -= np.count_nonzero(self._read_timestamps(segment, end - 1)[0] >= end)
        else:
            counts = np.diff(offsets, prepend=start)
        if aborted is not None:
            counts[(entries["record_count"] == 0) | aborted.mask(entries)] = 0
        return np.stack([offsets, np.cumsum(counts), sizes])

    def _count_sparse_rows(self, segment: Segment, entries: Entries) -> Offsets:
        """Returns the number of rows that compaction left in each batch. Only the batch's metadata has that number."""
        scanner = segment.scanner(segment.size)
        fields = [scanner.read(position + ipc.ROWS_AT, 8) for position in entries["position"].tolist()]
        if len(fields[-1]) < 8:
            raise CorruptRecord(f"{segment.data_path} is too short.", offset=int(entries["base_offset"][-1]))
        return np.frombuffer(b"".join(fields), "<i8").copy()

    # Deleting records

    @property
    def starts_within_segment(self) -> bool:
        """Whether the first segment still holds deleted records."""
        segments = self.segments
        return bool(segments) and segments[0].base_offset < self.start_offset

    def delete_before(self, offset: int) -> int:
        """Durably moves the start offset to `offset`, and deletes the segments below it (KIP-107).

        Returns:
            The start offset.

        Raises:
            OffsetOutOfRange: The offset is above `end_offset`.
            StorageError: The checkpoint could not be written, and nothing was deleted. Or the disk has failed.
        """
        with self.lock:
            self.check_open()
            if offset > self.end_offset:
                raise OffsetOutOfRange(
                    f"Cannot delete records before offset {offset}: the log ends at {self.end_offset}."
                )
            if offset <= self.start_offset:
                return self.start_offset
            if offset > self.flushed_offset:
                self._flush(force_checkpoint=False)  # The recovery point must not be below the start offset.
            corrupt_offset = None if 0 <= (self.corrupt_offset or 0) < offset else self.corrupt_offset
            epochs = _epochs_from(self.leader_epochs, offset)
            self._commit(log_start_offset=offset, leader_epochs=epochs, corrupt_offset=corrupt_offset)
            with self._changing_files(), self._append_lock:
                self.start_offset = offset
                self.corrupt_offset = corrupt_offset
                self.leader_epochs = _epochs_from(self.leader_epochs, offset)
                deleted = [segment for segment in self.segments if segment.next_offset <= offset]
                self.segments = self.segments[len(deleted) :]
                if not self.segments:
                    self.active_segment = None
            self._keep_for_pin(deleted)
            try:
                for segment in deleted:
                    segment.delete()
                for name in self.files.list_directory(self.directory) or []:
                    if name.startswith(DROPPED_SUFFIX, 20) and name[:20] < f"{offset:020d}":
                        self.files.remove(os.path.join(self.directory, name))
            except OSError as error:
                raise self._write_error(error) from error
            return offset

    def trim_first_segment(self, max_bytes: int) -> int:
        """Frees the space of the deleted batches in the first segment, by copying its other batches to a new segment.

        The old file cannot be changed instead, because consumers may have mapped it. Appends continue in another
        segment. After a crash, recovery removes the old segment if the new one exists. A compressed segment stays as it
        is, because its plain copy would be larger.

        Args:
            max_bytes: Nothing is done if the copy would be larger than this, or much larger than the freed space.

        Returns:
            The number of bytes that were freed.

        Raises:
            StorageError: If `failed` is not set, the disk has no room for the copy and nothing was changed.
            CorruptRecord: A batch that had to be copied is corrupt.
        """
        with self.lock:
            self.check_open()
            if not self.starts_within_segment or self.segments[0].data_file.is_compressed:
                return 0
            old = self.segments[0]
            start = self.start_offset
            first = self.with_segment(start, lambda segment: segment.entries(segment.find_row(start))[0])
            base_offset = int(first["base_offset"])
            position = int(first["position"])
            with self._append_lock:
                max_bytes = min(max_bytes, position * _MAX_COPIED_PER_FREED_BYTE)
                if base_offset == old.base_offset or old.size - position > max_bytes:
                    return 0
                if old is self.active_segment:
                    self.active_segment = None
                    self.rolled = True
                    old.checkpointed = False
            self._void_entries_below(old.next_offset)
            writer = self._copy_batches(old, base_offset, position)
            with self._replacing([old]):
                for temporary, path in reversed(writer.paths):  # A consumer that finds the data needs its index.
                    self.files.replace(temporary, path)
                self.files.sync_directory(self.directory)
                old.delete()
                with self._append_lock:
                    self.segments = (writer.segment, *self.segments[1:])
            return old.size - writer.segment.size

    def _copy_batches(self, segment: Segment, base_offset: int, position: int) -> SegmentWriter:
        """Copies a closed segment to temporary files, from the batch with this offset and position on."""
        try:
            with contextlib.ExitStack() as on_error:
                schema = self.schemas.stored(segment.layout)
                writer = SegmentWriter(self.files, self.directory, base_offset, schema, segment.layout)
                on_error.callback(writer.discard)
                writer.segment.created_ms = segment.created_ms
                writer.segment.appended_ms = segment.appended_ms
                for scanned in segment.scanner(segment.size).valid_batches(position, base_offset):
                    writer.add(scanned.batch)
                if writer.segment.next_offset != segment.next_offset:
                    raise InvalidMessage("the segment ends too early")
                writer.finish()
                on_error.pop_all()
        except InvalidMessage as error:
            raise self._read_error(error, max(self.start_offset, writer.segment.next_offset)) from error
        except OSError as error:
            raise self._write_error(error) from error
        return writer

    # Truncation

    def truncate(self, offset: int) -> int:
        """Removes the batch that contains `offset` and all later ones, and returns the new end offset.

        A compressed segment that contains the new end becomes plain first. Otherwise the work does not depend on the
        size of a segment. A crash leaves a prefix of the old log that reaches at least to the new end. An offset below
        `start_offset` resets the log.

        Raises:
            StorageError: If `failed` is not set, the disk is full and nothing was removed.
            CorruptRecord: The batch cannot be located because the segment is corrupt.
        """
        with self.lock:
            self.check_open()
            if offset >= self.end_offset:
                return self.end_offset
            if offset >= self.start_offset:
                row, entry = self.with_segment(offset, lambda one: (row := one.find_row(offset), one.entries(row)[0]))
                offset = int(entry["base_offset"])
                if offset >= self.start_offset:
                    self._truncate(offset, row, int(entry["position"]))
                    return offset
            self.reset(offset)
            return offset

    def _truncate(self, end: int, row: int, position: int) -> None:
        """Removes everything from the batch with base offset `end`, which has this row and position in its segment."""
        # The log leaves its journal, whose entries would bring the removed batches back.
        self.journal_key = None
        if self.saved_journal_key is not None:
            self._flush(force_checkpoint=False)
        # The epochs below the start offset remain. They describe deleted records, which were committed.
        epochs = [pair for pair in self.leader_epochs if pair[1] < end]
        kept = [one for one in self.segments if one.base_offset < end] if end > self.start_offset else []
        flushed = min(self.flushed_offset, end)
        generation = self.generation + 1
        ends_within_segment = bool(kept) and kept[-1].next_offset > end
        if ends_within_segment:
            try:  # This precedes the checkpoint, so that a full disk leaves the log unchanged.
                kept[-1].data_file.decompress()
                kept[-1].index_file.decompress()
            except OSError as error:
                raise self._write_error(error) from error
        if self._pin is not None:
            self._pin.end(f"The log in {self.directory} was truncated before its upload.")
        self._commit(recovery_point=flushed, end_offset=end, generation=generation, leader_epochs=epochs, journal=None)
        with self._changing_files():
            checkpoints.remove_snapshots_above(self.files, self.directory, end)
            for segment in reversed(self.segments[len(kept) :]):
                segment.delete()
            self.files.sync_directory(self.directory)
            if ends_within_segment:
                kept[-1].truncate(row, position, end)
                kept[-1].checkpointed = False
                self._write_index(kept[-1])
            with self._append_lock:
                self.segments = tuple(kept)
                self.active_segment = None
                self.end_offset = end
                self.flushed_offset = flushed
                self.generation = generation
                self.leader_epochs = epochs
                self.high_watermark = min(self.high_watermark, end)
                self.compacted_offset = min(self.compacted_offset, end)

    def reset(self, start: int, tombstone_horizon: int | None = None) -> None:
        """Durably removes all records, leader epochs and producer snapshots, and starts the log at `start`.

        A crash leaves either the new log or a prefix of the old one.

        Args:
            start: The new start offset.
            tombstone_horizon: The tombstone horizon of the log that this one will copy, or None to keep the current
                one.

        Raises:
            StorageError: The disk is full or has failed. The old records may already be removed.
        """
        with self.lock:
            self.check_open()
            # The old records go first. Otherwise a crash could leave them under the new start offset and horizon.
            self._truncate(self.start_offset, 0, 0)
            with self._changing_files():
                checkpoints.remove_snapshots_above(self.files, self.directory, -1)
            horizon = self.tombstone_horizon if tombstone_horizon is None else tombstone_horizon
            high_watermark = min(self.high_watermark, start)
            self._commit(
                log_start_offset=start,
                recovery_point=start,
                end_offset=start,
                leader_epochs=[],
                compacted_offset=0,
                tombstone_horizon=horizon,
                corrupt_offset=None,
            )
            with self._changing_files():
                self.start_offset = self.end_offset = self.flushed_offset = start
                self.leader_epochs = []
                self.compacted_offset = 0
                self.corrupt_offset = None
                self.high_watermark = high_watermark
                self.tombstone_horizon = horizon

    # Compression

    def install_compressed(self, segment: Segment, copies: list[CompressedCopy]) -> None:
        """Replaces the plain files of a closed segment by their finished copies. The caller holds `lock`.

        Reads and pins continue with the new files, because those have the same logical bytes.

        Raises:
            StorageError: If `failed` is not set, the files are still plain.
        """
        segment.drop_files()
        try:
            install_copies(self.files, self.directory, copies)
        except OSError as error:
            raise self._write_error(error) from error

    # Compaction

    def replace_segments(self, old: Sequence[Segment], writer: SegmentWriter, tombstone_horizon: int) -> None:
        """Replaces adjacent segments by their compacted version. The caller holds `lock`.

        A crash leaves either the old segments or the new one:

        1. The tombstone horizon becomes durable before any tombstone disappears.
        2. The old index is removed, because it must never be used with the new data file.
        3. The new data file replaces the first old one in both of its forms. The new index follows, which recovery can
           rebuild.
        4. The other old segments are removed. Recovery removes those that overlap the new segment.

        Args:
            old: The segments to replace. They are closed, durable and still part of the log.
            writer: The finished replacement.
            tombstone_horizon: One more than the highest offset of a tombstone that the replacement omits, or 0.
        """
        horizon = max(self.tombstone_horizon, tombstone_horizon)
        self._commit(tombstone_horizon=horizon)
        self.tombstone_horizon = horizon
        with self._replacing(old):
            old[0].drop_files()
            old[0].index_file.remove()
            self.files.sync_directory(self.directory)
            data_paths, index_paths = writer.paths
            self.files.replace(*data_paths)
            self.files.sync_directory(self.directory)
            old[0].data_file.remove_compressed()  # A consumer that has opened that file must not find the new index.
            self.files.replace(*index_paths)
            self.files.sync_directory(self.directory)
            self._finish_replacement(old, writer.segment)

    def _finish_replacement(self, old: Sequence[Segment], new: Segment) -> None:
        """Removes the other old segments, after the data file of `new` has durably replaced that of the first one."""
        for segment in reversed(old[1:]):
            segment.delete()
        if len(old) > 1:
            self.files.sync_directory(self.directory)
        with self._append_lock:
            first = bisect_right(self.segments, old[0].base_offset, key=_base_offset) - 1
            assert self.segments[first] is old[0]
            self.segments = (*self.segments[:first], new, *self.segments[first + len(old) :])
            self.compaction_count += 1

    def replace_with_gaps(self, old: Sequence[Segment], batches: Sequence[LogBatch]) -> None:
        """Replaces adjacent closed segments by a few sparse batches without rows, which cover the same offsets.

        The steps are those of `replace_segments`, in an order that needs no free space. Removing the old index makes
        room for the new data file, and replacing the old data file makes room for the new index.

        Raises:
            StorageError: If `failed` is not set, the disk is full and the log still has all its records.
        """
        new = Segment(self.files, self.directory, old[0].base_offset, batches[0].header.layout)
        data = bytearray(serialize_schema(self.schemas.stored(new.layout)))
        entries = bytearray()
        for batch in batches:
            entries += pack_entry(batch.header, len(data), len(batch.metadata) + len(batch.body), len(batch.metadata))
            data += b"".join((batch.metadata, batch.body))
        new.size = new.synced_size = len(data)
        new.next_offset = batches[-1].header.last_offset + 1
        new.created_ms = old[-1].created_ms
        new.appended_ms = old[-1].appended_ms
        new.replace_index(bytes(entries))
        with self.lock:
            self.check_open()
            self._void_entries_below(new.next_offset)
            with self._replacing(old):
                old[0].drop_files()
                old[0].index_file.remove()
                self.files.sync_directory(self.directory)
                try:
                    replace_file(self.files, new.data_path, bytes(data + ipc.END_OF_STREAM))
                except OSError as error:
                    raise self._write_error(error) from error  # The next reader rebuilds the index.
                self.files.sync_directory(self.directory)
                old[0].data_file.remove_compressed()
                self._finish_replacement(old, new)
                self._write_index(new)
                new.drop_files()
            self.rolled = True  # The flush that follows makes the index durable.

    def mark_compacted(self, offset: int) -> None:
        """Durably records that the log has been compacted below `offset`. The caller holds `lock`."""
        self._commit(compacted_offset=offset)
        self.compacted_offset = offset

    # Closing

    def close(self) -> None:
        """Flushes the log and writes a checkpoint, so that the next `open` has nothing to verify. It is idempotent.

        Raises:
            StorageError: The flush failed. The log is closed anyway.
        """
        with self.lock:
            try:
                if not (self.failed or self.closed) and self._checkpoint is not None:
                    self.journal_key = None
                    self.write_index()
                    self._flush(force_checkpoint=self._checkpoint_is_outdated())
            finally:
                self.abort()

    def _checkpoint_is_outdated(self) -> bool:
        saved = self._checkpoint or Checkpoint()
        current = (self.end_offset, min(self.high_watermark, self.end_offset), self.corrupt_offset)
        return current != (saved.recovery_point, saved.high_watermark, saved.corrupt_offset)

    def abort(self) -> None:
        """Closes the log without writing anything. It is idempotent."""
        with self.lock:
            self.closed = True
            self._keep_for_pin(self.segments)  # The owner may delete the directory next.
            for segment in self.segments:
                segment.drop_files()


def _base_offset(segment: Segment) -> int:
    return segment.base_offset


def _continues_segment(entries: bytes, segment: Segment, new_size: int, leader_epoch: int) -> bool:
    """Returns whether index entries are intact, and describe batches from the end of a segment up to `new_size`."""
    rows = unpack_entries(entries)
    positions = np.append(segment.size, rows["position"] + rows["length"])
    offsets = np.append(segment.next_offset, rows["last_offset"] + 1)
    conditions = (
        count_valid_entries(entries) == len(rows),
        rows["position"] == positions[:-1],
        positions[-1] == new_size,
        rows["length"] % 8 == 0,
        rows["base_offset"] == offsets[:-1],
        rows["last_offset"] >= rows["base_offset"],
        rows["leader_epoch"] == leader_epoch,
        rows["schema_version"] == segment.layout.schema_version,
        rows["attributes"] & LAYOUT_ATTRIBUTES == segment.layout.attributes,
    )
    return all(np.all(condition) for condition in conditions)


def _epochs_from(epochs: list[tuple[int, int]], start: int) -> list[tuple[int, int]]:
    """Returns the leader epochs of a log whose records below `start` are deleted.

    The epoch of the last deleted record remains. An empty log needs it to find where it diverges from the leader's.
    """
    deleted = [epoch for epoch, first in epochs if first < start]
    kept = [(epoch, first) for epoch, first in epochs if first >= start]
    return [(deleted[-1], start - 1), *kept] if deleted else kept


# Operations on a log that is not open. Each one can be repeated after a crash.


def delete_log(files: FileSystem, directory: str, marker: str) -> None:
    """Deletes a log with its marker.

    Raises:
        StorageError: The files cannot be deleted.
    """
    with storage_errors(f"Failed to delete the log in {directory}"):
        # The marker goes first, so that a crash does not leave what looks like a lost log.
        remove_marker(files, marker)
        remove_directory(files, directory, directory + DELETED_SUFFIX)


def remove_marker(files: FileSystem, marker: str) -> None:
    """Removes the marker of a log in both of its forms."""
    files.remove(marker + checkpoints.UNWRITTEN_SUFFIX)
    if files.size(marker) is not None:
        files.remove(marker)
        files.sync_directory(os.path.dirname(marker))


def remove_directory(files: FileSystem, directory: str, trash: str) -> None:
    """Renames a directory before it removes it, so that a crash never leaves a part of it under its own name."""
    if files.list_directory(trash) is not None:
        files.sync_directory(os.path.dirname(directory))  # An earlier call may have ended before its fsync.
        files.remove_tree(trash)
    if files.list_directory(directory) is not None:
        files.replace(directory, trash)
        files.sync_directory(os.path.dirname(directory))
        files.remove_tree(trash)
