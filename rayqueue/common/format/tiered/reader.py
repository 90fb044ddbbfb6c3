"""Reads and searches the records of one partition in the store.

The files have no markers and no aborted records. A reader receives a batch without rows for those offsets, exactly as
a `read_committed` consumer does from a local log.

The batches have no leader epoch. A Kafka consumer needs the epoch only to detect a truncation (KIP-320), and the store
has only committed records.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    CONTROL_BATCH,
    LOG_APPEND_TIME,
    MAX_BATCH_OFFSETS,
    NO_PRODUCER,
    NO_TIMESTAMP,
    SPARSE_BATCH,
    BatchHeader,
    pack_entry,
)
from rayqueue.common.format.log.batches import Offsets, empty_message, encode_batch, int64_values
from rayqueue.common.format.log.segment import LogSlice, SplitPoints
from rayqueue.common.format.schema.column_types import fixed_width_values
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.row_sizes import row_sizes
from rayqueue.common.format.tiered.manifests import DataFile, Manifest, RemoteTopic
from rayqueue.common.format.tiered.parquet_columns import FileLayout
from rayqueue.common.format.tiered.parquet_files import FileReader, RowGroup, rows_between
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.errors import OffsetOutOfRange

Interval = tuple[int, int]

MAX_BATCH_BYTES = 1 << 20
MAX_BATCHES_PER_READ = 1000
# The limit for the manifests and the footers that a process keeps.
MAX_METADATA_BYTES = 64 << 20

_NO_EPOCH = -1
_PARSED_BYTES_PER_FOOTER_BYTE = 8
_BYTES_PER_LISTED_FILE = 600


class MetadataCache:
    """Keeps the most recently used manifests and footers. It is thread-safe. The objects never change."""

    def __init__(self) -> None:
        self._entries: OrderedDict[Hashable, tuple[Any, int]] = OrderedDict()
        self._size = 0
        self._lock = InterruptSafeLock(threading.Lock())

    def get[T](self, key: Hashable, load: Callable[[], T], size_of: Callable[[T], int]) -> T:
        """Returns a value, and calls `load` if it is not in the cache."""
        with self._lock:
            if key in self._entries:
                self._entries.move_to_end(key)
                cached: T = self._entries[key][0]
                return cached
        value = load()
        with self._lock:
            if key not in self._entries:
                self._entries[key] = value, size_of(value)
                self._size += self._entries[key][1]
            while self._size > MAX_METADATA_BYTES and len(self._entries) > 1:
                self._size -= self._entries.popitem(last=False)[1][1]
        return value


class RemoteBatches:
    """A decoded row group, which can be read like a log. It is thread-safe.

    Attributes:
        schemas: The versions of the topic's schema.
        start_offset: The first offset that it covers.
        end_offset: The offset after the last one.
        size: Its size in memory, in bytes.
    """

    def __init__(self, group: RowGroup, layout: FileLayout, rows: pa.RecordBatch, schemas: SchemaHistory) -> None:
        self.schemas = schemas
        self.start_offset, self.end_offset = group.start_offset, group.end_offset
        self._records = layout.to_stored(rows)
        self._version = layout.log_schema.version
        self._attributes = layout.log_schema.attributes_of(self._records) if layout.log_schema.typed else 0
        self._offsets = int64_values(rows.column(layout.names.offset))
        # Markers have left gaps, for example after each result of a quiet stage. A sparse batch can span them.
        if rows.num_rows and self._offsets[-1] - self._offsets[0] >= rows.num_rows:
            self._attributes |= SPARSE_BATCH
            columns = [*self._records.columns, rows.column(layout.names.offset)]
            self._records = pa.RecordBatch.from_arrays(columns, schema=layout.log_schema.stored(self._attributes))
        self._timestamps = int64_values(layout.timestamps(rows))
        self._is_append_time = fixed_width_values(rows.column(layout.names.timestamp_type), np.dtype(np.int32)) != 0
        self._byte_ends = np.cumsum(row_sizes(self._records.columns)) if rows.num_rows else np.zeros(0)
        # A batch has one type of timestamp, and with `LogAppendTime` also one timestamp.
        has_new_time = self._is_append_time[1:] & (np.diff(self._timestamps) != 0)
        is_boundary = np.diff(self._is_append_time) | has_new_time
        self._run_ends = np.append(np.flatnonzero(is_boundary) + 1, rows.num_rows)
        self.size = self._records.nbytes + 32 * rows.num_rows

    def read(self, offset: int, max_bytes: int, limit: int, pipe_limit: int = 0) -> LogSlice | None:
        """Works like `Log.read`. The first batch starts exactly at `offset`, and the last one can end at `limit`."""
        first, end = offset, min(limit, self.end_offset)
        pieces: list[ipc.Bytes] = []
        entries: list[bytes] = []
        size = 0
        while offset < end and len(entries) < MAX_BATCHES_PER_READ:
            batch = self._next_batch(offset, end, min(MAX_BATCH_BYTES, max_bytes - size))
            length = len(batch.metadata) + len(batch.body)
            if entries and size + length > max_bytes:
                break
            pieces += batch.metadata, batch.body
            entries.append(pack_entry(batch.header, size, length, len(batch.metadata)))
            offset = batch.header.last_offset + 1
            size += length
            if size >= max_bytes * 3 // 4:  # Another batch would have only a few rows.
                break
        return LogSlice(b"".join(entries), b"".join(pieces), first, offset, size) if entries else None

    def _next_batch(self, offset: int, end: int, max_bytes: int) -> ipc.LogBatch:
        row = int(np.searchsorted(self._offsets, offset))
        next_record = int(self._offsets[row]) if row < len(self._offsets) else end
        if next_record > offset:
            last = min(next_record, end, offset + MAX_BATCH_OFFSETS) - 1
            header = self._header(offset, last, 0, NO_TIMESTAMP, NO_TIMESTAMP, CONTROL_BATCH)
            return ipc.to_log_batch(empty_message(self._records.schema), header)
        run_end = int(self._run_ends[np.searchsorted(self._run_ends, row, side="right")])
        fitting = int(np.searchsorted(self._byte_ends, (self._byte_ends[row - 1] if row else 0) + max_bytes * 7 // 8))
        in_range = int(np.searchsorted(self._offsets, min(end, offset + MAX_BATCH_OFFSETS - 1)))
        count = max(1, min(run_end, fitting, in_range) - row)
        last = int(self._offsets[row + count - 1])
        times = self._timestamps[row : row + count]
        attributes = LOG_APPEND_TIME if self._is_append_time[row] else 0
        header = self._header(offset, last, last - offset + 1, int(times.min()), int(times.max()), attributes)
        return ipc.to_log_batch(encode_batch(self._records.slice(row, count)), header)

    def _header(self, first: int, last: int, count: int, low: int, high: int, attributes: int) -> BatchHeader:
        attributes |= self._attributes
        return BatchHeader(first, last, count, _NO_EPOCH, NO_PRODUCER, -1, -1, low, high, attributes, 0, self._version)


class RemoteLogReader:
    """Reads a partition as one manifest describes it. It is thread-safe.

    The methods take a range of offsets from `start` up to `end`, and ignore the part that the manifest does not cover.

    Args:
        topic: The topic's directory.
        partition: The number of the partition.
        sequence: The number of the manifest.
        schemas: The versions of the topic's schema.
        cache: The process's cache.

    Raises:
        CorruptRemoteObject: An object is missing or corrupt. It may have been replaced, so the caller tries again if
            there is a newer manifest. All methods can raise this error.
        RemoteStorageError: The store has failed.
    """

    def __init__(
        self, topic: RemoteTopic, partition: int, sequence: int, schemas: SchemaHistory, cache: MetadataCache
    ) -> None:
        self._topic = topic
        self._partition = partition
        self._schemas = schemas
        self._cache = cache
        self.manifest: Manifest = cache.get(
            (topic.uri, partition, sequence),
            partial(topic.manifests(partition).read, sequence),
            lambda manifest: (1 + len(manifest.files)) * _BYTES_PER_LISTED_FILE + len(manifest.schema.first_columns),
        )

    def open_file(self, file: DataFile) -> FileReader:
        """Returns the reader of one of the manifest's files."""
        key = self._topic.data_key(self._partition, file.name)
        return self._cache.get(
            (self._topic.uri, key),
            partial(FileReader, self._topic.store, key, file, self._schemas),
            lambda _: file.footer_size * _PARSED_BYTES_PER_FOOTER_BYTE,
        )

    def read(self, offset: int) -> RemoteBatches:
        """Decodes the row group that covers an offset. It raises the errors of `row_group_at`."""
        reader, number, group = self.row_group_at(offset)
        return RemoteBatches(group, reader.layout, reader.read(number), self._schemas)

    def row_group_at(self, offset: int) -> tuple[FileReader, int, RowGroup]:
        """Returns the file, the number and the index entry of the row group that covers an offset.

        Raises:
            OffsetOutOfRange: No file covers the offset.
        """
        for found in self._row_groups(offset, offset + 1):
            return found
        raise OffsetOutOfRange(f"Offset {offset} is not in {self._topic.uri}.")

    def _row_groups(
        self, start: int, end: int, is_wanted: Callable[[DataFile | RowGroup], bool] = lambda span: True
    ) -> Iterator[tuple[FileReader, int, RowGroup]]:
        """Yields the row groups of a range, except those for which `is_wanted` rejects the group or its file."""
        for file in filter(is_wanted, self.manifest.files_between(start, end)):
            reader = self.open_file(file)
            for number in reader.row_groups_between(start, end):
                if is_wanted(reader.row_groups[number]):
                    yield reader, number, reader.row_groups[number]

    # Searches by time

    def offset_for_timestamp(self, timestamp: int, start: int, end: int) -> tuple[int, int] | None:
        """Returns the offset and the timestamp of the first record at or after a time, or None."""
        for reader, number, _ in self._row_groups(start, end, lambda span: span.max_timestamp >= timestamp):
            offsets, timestamps = _read_times(reader, number, start, end)
            if len(rows := np.flatnonzero(timestamps >= timestamp)):
                return int(offsets[rows[0]]), int(timestamps[rows[0]])
        return None

    def offset_of_largest_timestamp(self, start: int, end: int) -> tuple[int, int] | None:
        """Returns the offset and the timestamp of the first record with the largest timestamp, or None."""
        best: tuple[int, int] | None = None  # The timestamp and the negated offset, so the better record is larger.

        def may_be_better(span: DataFile | RowGroup) -> bool:
            return best is None or (span.max_timestamp, -span.start_offset) > best

        for file in sorted(self.manifest.files_between(start, end), key=attrgetter("max_timestamp"), reverse=True):
            if may_be_better(file):
                groups = self._row_groups(max(start, file.start_offset), min(end, file.end_offset))
                for reader, number, group in sorted(groups, key=lambda found: -found[2].max_timestamp):
                    if may_be_better(group):
                        offsets, timestamps = _read_times(reader, number, start, end)
                        if len(offsets):
                            candidate = int(timestamps.max()), -int(offsets[timestamps.argmax()])
                            best = max(candidate, best or candidate)
        return None if best is None else (-best[1], best[0])

    def first_record(self, start: int, end: int) -> tuple[int, int] | None:
        """Returns the offset and the timestamp of the first record, or None."""
        return self.offset_for_timestamp(-(2**63), start, end)

    # Counting

    def count_skipped(self, start: int, end: int) -> int:
        """Returns the number of offsets without a record."""
        points = self.measure(start, end, splits=1)
        return points.offsets[-1] - points.offsets[0] - points.records[-1]

    def measure(self, start: int, end: int, splits: int) -> SplitPoints:
        """Counts the records and their bytes in memory. It returns more than `splits` parts if it knows their sizes."""
        files = self.manifest.files_between(start, end)
        points = SplitPoints([max(start, files[0].start_offset) if files else end], [0], [0])

        def add(span: DataFile | RowGroup, records: int) -> None:
            points.offsets.append(min(end, span.end_offset))
            points.records.append(points.records[-1] + records)
            points.sizes.append(points.sizes[-1] + span.arrow_bytes * records // max(1, span.records))

        for file in files:
            if len(files) >= splits and (records := _count_without_reading(file, start, end)) is not None:
                add(file, records)
                continue
            for reader, number, group in self._row_groups(max(start, file.start_offset), min(end, file.end_offset)):
                records = _count_without_reading(group, start, end)
                add(group, len(_read_offsets(reader, number, start, end)) if records is None else records)
        return points

    # Searches for offsets. Each yields the intervals in one row group, and the offset at which that group ends.

    def find_gaps(self, start: int, end: int) -> Iterator[tuple[list[Interval], int]]:
        """Finds the offsets without a record."""
        for reader, number, group in self._row_groups(start, end, _has_gaps):
            first = max(start, group.start_offset)
            stop = min(end, group.end_offset)
            bounds = np.concatenate([[first - 1], _read_offsets(reader, number, start, end), [stop]])
            rows = np.flatnonzero(np.diff(bounds) > 1)
            yield list(zip((bounds[rows] + 1).tolist(), bounds[rows + 1].tolist(), strict=True)), stop

    def find_written(self, first_id: int, last_id: int, start: int, end: int) -> Iterator[tuple[list[Interval], int]]:
        """Finds the records of the producers with the ids from `first_id` to `last_id`, inclusive."""
        for reader, number, group in self._row_groups(start, end):
            names = reader.layout.names
            rows = _read_columns(reader, number, [names.producer_id], start, end)
            producer_ids = int64_values(rows.column(names.producer_id))
            offsets = int64_values(rows.column(names.offset))[(producer_ids >= first_id) & (producer_ids <= last_id)]
            runs = np.split(offsets, np.flatnonzero(np.diff(offsets) > 1) + 1) if len(offsets) else []
            yield [(int(run[0]), int(run[-1]) + 1) for run in runs], min(end, group.end_offset)


def _has_gaps(span: DataFile | RowGroup) -> bool:
    return span.records < span.end_offset - span.start_offset


def _count_without_reading(span: DataFile | RowGroup, start: int, end: int) -> int | None:
    if start <= span.start_offset and span.end_offset <= end:
        return span.records
    return None if _has_gaps(span) else min(end, span.end_offset) - max(start, span.start_offset)


def _read_columns(reader: FileReader, number: int, columns: Sequence[str], start: int, end: int) -> pa.RecordBatch:
    return rows_between(reader.layout, reader.read(number, [reader.layout.names.offset, *columns]), start, end)


def _read_offsets(reader: FileReader, number: int, start: int, end: int) -> Offsets:
    return int64_values(_read_columns(reader, number, [], start, end).column(0))


def _read_times(reader: FileReader, number: int, start: int, end: int) -> tuple[Offsets, Offsets]:
    layout = reader.layout
    rows = _read_columns(reader, number, [layout.names.timestamp], start, end)
    return int64_values(rows.column(layout.names.offset)), int64_values(layout.timestamps(rows))
