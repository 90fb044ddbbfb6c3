"""Recovery of a log's directory when the log is opened.

A log that names a journal is replayed first, which only restores bytes that it had (`journal_replay`). Recovery then
reads the directory without changing it. It trusts the index below the checkpoint's recovery point, and verifies every
batch above it. The log ends before the first batch that is missing or invalid. Two cases are a normal result of a
crash:

* After an *unclean* shutdown, such as a power loss, any data above the recovery point can be missing or garbled.
* After the process was killed, the last batch can be incomplete. That batch was never in the index.

In every other case, records that the replica may have acknowledged are lost. Recovery then raises `CorruptLog`, and the
directory remains unchanged.

A crash can leave a file in both of its forms. Recovery then keeps the plain one. See `segment_file`.

Recovery deletes no batch that it cuts off. It ends the segment with an end-of-stream marker, which leaves the following
bytes in the file, and it renames later segments to ``<offset>.dropped-<generation>``.
"""

from __future__ import annotations

import contextlib
import logging
import os
from dataclasses import dataclass

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    ENTRY_SIZE,
    NO_TIMESTAMP,
    BatchLayout,
    IndexEntry,
    count_valid_entries,
    parse_entries,
)
from rayqueue.common.format.log.batches import Entries, unpack_entries
from rayqueue.common.format.log.checkpoint import (
    ANY_OFFSET,
    Checkpoint,
    create_marker,
    create_unwritten_marker,
    offset_path,
    read_checkpoint,
    remove_snapshots_above,
    write_checkpoint,
)
from rayqueue.common.format.log.segment import DATA_SUFFIX, INDEX_SUFFIX, InvalidMessage, Segment, SegmentScanner
from rayqueue.common.format.log.segment_file import COMPRESSED_SUFFIX, SegmentFile, segment_offsets
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.schema_changes import UNTYPED_VERSION
from rayqueue.common.util.files import RESOURCE_ERRORS, TEMPORARY_SUFFIX, FileSystem
from rayqueue.errors import CorruptLog
from rayqueue.server.storage.journal_replay import JournalReplay

DROPPED_SUFFIX = ".dropped-"

logger = logging.getLogger(__name__)


@dataclass
class RecoveredLog:
    """The result of recovery.

    Attributes:
        checkpoint: The state of the log, or None if the log has no files.
        segments: The segments in offset order. Each has at least one batch and starts where the previous one ends.
        appendable: Whether the last segment can be appended to.
        leader_epochs: All (epoch, first offset) pairs, including those above the recovery point.
    """

    checkpoint: Checkpoint | None
    segments: list[Segment]
    appendable: bool
    leader_epochs: list[tuple[int, int]]


@dataclass
class _ScannedSegment:
    """The valid prefix of a segment.

    Attributes:
        segment: A segment that describes the prefix. Its buffered index entries are missing from the index file.
        file_size: The size of the data file.
        index_changed: Whether the index file contains anything after the entries that `segment` counts as written.
        problem: The reason why the prefix ends before the stream does, or None.
        lost_writes: Whether batches are missing that had been written completely.
    """

    segment: Segment
    file_size: int
    index_changed: bool
    problem: str | None
    lost_writes: bool


def recover(
    files: FileSystem, directory: str, schemas: SchemaHistory, marker: str, unclean: bool, journals: JournalReplay
) -> RecoveredLog:
    """Recovers the log in a directory. `Log.open` describes the arguments.

    Raises:
        CorruptLog: Files are corrupt or missing. Nothing was removed.
        UnsupportedVersion: A file has an unknown version. Nothing was changed.
        OSError: A file cannot be read or written. Recovery can be repeated.
    """
    try:
        journals.replay_and_leave(directory, unclean)
    except CorruptLog as error:
        raise _corrupt(directory, str(error)) from error
    return _Recovery(files, directory, schemas, marker, unclean).run()


def _corrupt(directory: str, problem: str) -> CorruptLog:
    return CorruptLog(
        f"The log in {directory} is corrupt: {problem}. If no other replica has its records, stop the broker and run "
        "'rayqueue log salvage DIRECTORY'."
    )


class _Recovery:
    def __init__(self, files: FileSystem, directory: str, schemas: SchemaHistory, marker: str, unclean: bool) -> None:
        self._files = files
        self._directory = directory
        self._schemas = schemas
        self._marker = marker
        self._unclean = unclean
        self._stored = self._read_checkpoint()
        self._checkpoint = self._stored or Checkpoint()
        self._leader_epochs = list(self._checkpoint.leader_epochs)
        self._kept: list[_ScannedSegment] = []
        self._obsolete: list[int] = []  # Segments that an interrupted deletion or compaction left behind.
        self._dropped: list[int] = []  # Segments after the end of the log.
        self._problem: str | None = None

    def _read_checkpoint(self) -> Checkpoint | None:
        # An empty marker only shows that a checkpoint was written. A marker with content shows that it was durable.
        marker_size = self._files.size(self._marker)
        required = marker_size is not None and (marker_size > 0 or not self._unclean)
        try:
            checkpoint = read_checkpoint(self._files, self._directory)
        except CorruptLog as error:
            if required:
                raise _corrupt(self._directory, "the checkpoint does not match its CRC32C") from error
            return None
        if checkpoint is None and required:
            missing = "directory" if self._files.list_directory(self._directory) is None else "checkpoint"
            raise _corrupt(self._directory, f"the {missing} is missing")
        return checkpoint

    def run(self) -> RecoveredLog:
        names = self._files.list_directory(self._directory)
        if names is None:
            self._mark_as_unwritten()
            return RecoveredLog(None, [], False, [])
        end = self._scan(names)
        return self._repair(names, end)

    def _mark_as_unwritten(self) -> None:
        self._files.remove(self._marker)
        try:
            create_unwritten_marker(self._files, self._marker)
        except OSError as error:
            if error.errno not in RESOURCE_ERRORS:
                raise
            # The log is usable. After a restart, it only has to be compared with the logs of the other replicas.
            logger.warning("Failed to create the marker of the log in %s: %s", self._directory, error)

    # The first phase only reads.

    def _scan(self, names: list[str]) -> int:
        """Classifies the segments and returns the end offset of the log."""
        checkpoint = self._checkpoint
        start = checkpoint.log_start_offset
        bases = segment_offsets(names, DATA_SUFFIX)
        while len(bases) > 1 and bases[1] <= start:
            self._obsolete.append(bases.pop(0))
        end = min(bases[0], start) if bases else start
        lost_writes = False
        for base in bases:
            if base < end and self._kept[-1].segment.sparse:
                self._obsolete.append(base)  # The previous segment is the compacted replacement of this one.
            elif base != end or self._problem is not None:
                self._problem = self._problem or f"the segment that starts at offset {end} is missing"
                self._dropped.append(base)
                lost_writes = True
            else:
                scanned = self._scan_segment(base)
                end = scanned.segment.next_offset
                self._problem = scanned.problem
                lost_writes = scanned.lost_writes
                if end > base:
                    self._kept.append(scanned)
                else:
                    (self._dropped if scanned.problem else self._obsolete).append(base)
        if end <= start:
            self._obsolete += [scanned.segment.base_offset for scanned in self._kept]
            self._kept = []
            end = start
        for base in set(segment_offsets(names, INDEX_SUFFIX)).difference(bases):
            if base >= end and self._find_file(base, INDEX_SUFFIX).size():
                self._problem = self._problem or f"the segment that starts at offset {base} is missing"
                lost_writes = True
        written = checkpoint.recovery_point if self._unclean else max(checkpoint.recovery_point, checkpoint.end_offset)
        if end < written or (lost_writes and not self._unclean):
            raise _corrupt(self._directory, self._problem or f"offsets {end} to {written - 1} are missing")
        return end

    def _find_file(self, base: int, suffix: str) -> SegmentFile:
        return SegmentFile.find(self._files, offset_path(self._directory, base, suffix))

    def _scan_segment(self, base: int) -> _ScannedSegment:
        segment = Segment.find(self._files, self._directory, base)
        file_size = segment.data_file.size()
        index_size = segment.index_file.size()
        scanner = segment.scanner(file_size)
        trusted, last, unverified = self._read_index(segment, index_size, file_size)
        entries: list[bytes] = []
        problem = None
        try:
            if last is None:
                schema, segment.size = scanner.schema()
            else:
                self._check_version(scanner, last.position)
                segment.size = last.position + last.length
                segment.next_offset = last.last_offset + 1
                segment.layout = last.layout
            for scanned in scanner.valid_batches(segment.size, segment.next_offset):
                header = scanned.batch.header
                if last is None and not entries:
                    self._check_schema(schema, header.layout)
                    segment.layout = header.layout
                entries.append(scanned.entry())
                segment.size = scanned.end
                segment.next_offset = header.last_offset + 1
                if not self._leader_epochs or header.leader_epoch > self._leader_epochs[-1][0]:
                    self._leader_epochs.append((header.leader_epoch, header.base_offset))
            lost_writes = False
        except InvalidMessage as error:
            problem = f"{error} at byte {segment.size} of {os.path.basename(segment.data_path)}"
            # A corrupt length also looks like an incomplete message, but other batches can follow it.
            lost_writes = not error.incomplete or scanner.find_batch(segment.size + ipc.PREFIX_SIZE) < file_size
        if count_valid_entries(unverified[len(entries) * ENTRY_SIZE :]):
            problem = problem or f"{os.path.basename(segment.data_path)} is shorter than its index"
            lost_writes = True
        rebuilt = b"".join(entries)
        if unverified.startswith(rebuilt):
            segment.index = (trusted + len(entries), b"")
        else:
            segment.index = (trusted, rebuilt)
        return _ScannedSegment(segment, file_size, index_size != segment.index[0] * ENTRY_SIZE, problem, lost_writes)

    def _read_index(self, segment: Segment, index_size: int, file_size: int) -> tuple[int, IndexEntry | None, bytes]:
        """Returns the number of index entries that need no verification, the last of them, and the rest of the file.

        If the whole segment is below the recovery point, only its last entry is read. A reader that later finds a
        corrupt entry rebuilds the index.
        """
        checkpoint = self._checkpoint
        recovery_point = 0 if checkpoint.corrupt_offset == ANY_OFFSET else checkpoint.recovery_point

        def trusted_prefix(data: bytes) -> Entries:
            entries = unpack_entries(data[: count_valid_entries(data) * ENTRY_SIZE])
            ends = entries["position"] + entries["length"]
            return entries[: np.count_nonzero((entries["last_offset"] < recovery_point) & (ends <= file_size))]

        count = index_size // ENTRY_SIZE
        if not count:
            return 0, None, b""
        last = trusted_prefix(segment.index_file.read((count - 1) * ENTRY_SIZE, ENTRY_SIZE))
        if len(last):
            return count, parse_entries(last.tobytes())[0], b""
        data = segment.index_file.read(0, index_size)
        trusted = trusted_prefix(data)
        return len(trusted), parse_entries(trusted[-1:].tobytes())[0] if len(trusted) else None, data[trusted.nbytes :]

    def _check_schema(self, schema: pa.Schema, layout: BatchLayout) -> None:
        """Compares the schema at the start of a segment with the one that its first batch names."""
        if layout.schema_version > self._schemas.latest > UNTYPED_VERSION:
            return  # The metadata lacks a change, which is no evidence against the files.
        if self._schemas.definition.typed != (layout.schema_version != UNTYPED_VERSION) or not schema.equals(
            self._schemas.stored(layout)
        ):
            raise InvalidMessage("the schema is not the topic's schema")

    @staticmethod
    def _check_version(scanner: SegmentScanner, position: int) -> None:
        """Raises UnsupportedVersion for a trusted batch of another version. Corruption is left to its readers."""
        if scanner.read(position + ipc.VALUE_AT, len(ipc.VERSION_DIGITS)) != ipc.VERSION_DIGITS:
            with contextlib.suppress(InvalidMessage):
                scanner.batch_at(position)

    # The second phase writes. A crash can interrupt it at any point.

    def _repair(self, names: list[str], end: int) -> RecoveredLog:
        files = self._files
        directory = self._directory
        old = self._checkpoint
        segments = [scanned.segment for scanned in self._kept]
        # The previous process may have been killed between a rename and its fsync. Nothing may depend on that rename
        # until it is durable.
        files.sync_directory(directory)
        superseded = {name + COMPRESSED_SUFFIX for name in names}
        for name in names:
            if name.endswith(TEMPORARY_SUFFIX) or name in superseded:
                files.remove(os.path.join(directory, name))
        for base in set(segment_offsets(names, INDEX_SUFFIX)).difference(segment.base_offset for segment in segments):
            self._find_file(base, INDEX_SUFFIX).remove()
        for base in self._obsolete:
            self._find_file(base, DATA_SUFFIX).remove()
        for base in reversed(self._dropped):
            file = self._find_file(base, DATA_SUFFIX)
            form = file.path.removeprefix(file.plain_path)
            files.replace(file.path, offset_path(directory, base, f"{DROPPED_SUFFIX}{old.generation}{form}"))
        remove_snapshots_above(files, directory, end)
        if sorted(files.list_directory(directory) or []) != sorted(names):
            files.sync_directory(directory)
        if self._problem is not None:
            logger.warning("Truncated the log in %s to offset %d because %s.", directory, end, self._problem)
        for scanned in self._kept:
            self._repair_segment(scanned)
        if segments and segments[-1].base_offset < old.end_offset and old.segment_created_ms != NO_TIMESTAMP:
            segments[-1].created_ms = old.segment_created_ms

        checkpoint = msgspec.structs.replace(
            old,
            end_offset=min(old.end_offset, end),
            generation=old.generation + (self._problem is not None),
            high_watermark=min(old.high_watermark, end),
            compacted_offset=min(old.compacted_offset, old.recovery_point),
            # The log has passed a full verification, but the page cache may hold data that never reached the disk.
            # The log therefore remains suspect for as long as it has the records that it has now.
            corrupt_offset=max(0, end - 1) if old.corrupt_offset == ANY_OFFSET else old.corrupt_offset,
        )
        if checkpoint != self._stored:
            write_checkpoint(files, directory, checkpoint)
        if files.size(self._marker) is None:
            create_marker(files, self._marker)
        appendable = bool(segments) and _is_appendable(segments[-1])
        return RecoveredLog(checkpoint, segments, appendable, [pair for pair in self._leader_epochs if pair[1] < end])

    def _repair_segment(self, scanned: _ScannedSegment) -> None:
        segment = scanned.segment
        segment.created_ms = segment.appended_ms = segment.last_write_ms()
        if segment.next_offset <= self._checkpoint.recovery_point:
            segment.synced_size = segment.size
            segment.checkpointed = True
        # Repeat the truncation of the last segment even if the marker is already there, because the previous process
        # may have been killed before the marker was durable.
        may_be_unsynced = scanned is self._kept[-1] and not segment.data_file.is_compressed
        was_truncated = scanned.file_size > segment.size + len(ipc.END_OF_STREAM)
        if scanned.problem is not None or (may_be_unsynced and was_truncated):
            segment.truncate(segment.batch_count, segment.size, segment.next_offset)
        elif scanned.index_changed:
            self._files.truncate(segment.index_file.open_append(), segment.index[0] * ENTRY_SIZE)
            segment.sync_index()
        segment.write_index()
        segment.drop_files()


def _is_appendable(segment: Segment) -> bool:
    """The size must be read again, because the repair may have added an end-of-stream marker."""
    is_plain = not (segment.data_file.is_compressed or segment.index_file.is_compressed)
    return is_plain and segment.data_file.size() == segment.size
