"""Reads exactly the records that a member has acquired.

A producer can write a whole table as one batch, and a member may acquire only a few of its rows. The reader therefore
cuts stored batches. It keeps the rest of what it has read for the next fetch, which usually continues there.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.common.format import codec, ipc
from rayqueue.common.format.batch_header import (
    COMPRESSION_MASK,
    CONTROL_BATCH,
    ENTRY_SIZE,
    SPARSE_BATCH,
    SUBSTITUTE_CODEC,
    IndexEntry,
    pack_entry,
    parse_entries,
)
from rayqueue.common.format.log.batches import decode, encode_batch, message_size, offsets_of, unpack_entries
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.errors import CorruptRecord, OffsetOutOfRange
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.expiring_cache import ExpiringCache
from rayqueue.server.replication.partition import BatchSource, FetchIsolation, Partition, ReadBounds
from rayqueue.server.replication.read_cache import MAX_INLINE_COPY_BYTES, RecentWrites, content_of

READ_AHEAD_BYTES = 1 << 20
MAX_CACHED_BYTES = 256 << 20
CACHE_LIFETIME_S = 10.0
# The loop cuts this much itself, because a thread switch would cost more than the work.
MAX_INLINE_BYTES = 128 << 10


class Piece(NamedTuple):
    """Consecutive offsets of a partition.

    Attributes:
        batches: Batches with a record for each of the offsets, or None if none of the offsets has a record.
    """

    first_offset: int
    end_offset: int
    batches: LogSlice | None


class StoredBatches:
    """Batches from the log whose checksums are valid.

    Raises:
        CorruptRecord: The first batch is corrupt. A later corrupt batch is left out, with all batches after it.
    """

    def __init__(self, found: LogSlice, schemas: SchemaHistory) -> None:
        count = codec.count_intact_batches(found.data, found.entries)
        if not count:
            raise CorruptRecord(f"The batch at offset {found.base_offset} is corrupt.", offset=found.base_offset)
        self._data = memoryview(found.data)
        self._entries = found.entries[: count * ENTRY_SIZE]
        self._fields = parse_entries(self._entries)
        self._schemas = schemas
        self._decoded: tuple[int, pa.RecordBatch] | None = None  # The batch that was cut last, with its row.
        self.next_offset = self._fields[-1].last_offset + 1
        self.size = len(found.data) + found.decompressed_size

    def is_cheap(self, first: int, end: int) -> bool:
        """Returns whether `cut` takes little time for this range."""
        start = self._row_of(first)
        stop = self._row_of(min(end, self.next_offset) - 1)
        entry = self._fields[start]
        last = self._fields[stop]
        if entry.attributes & COMPRESSION_MASK:
            return False
        if first > entry.base_offset and self._decoded is not None and self._decoded[0] == start:
            wanted = min(end, entry.last_offset + 1) - first  # `cut` only copies these rows.
            return entry.length * wanted <= MAX_INLINE_COPY_BYTES * entry.record_count
        return last.position + last.length - entry.position <= MAX_INLINE_BYTES

    def cut(self, first: int, end: int, max_bytes: int) -> Piece:
        """Returns a piece that starts at `first`. It has at least one offset, and about `max_bytes` at most.

        A piece with records ends at `end` or earlier. A piece without records extends as far as is known.
        """
        row = self._row_of(first)
        entry = self._fields[row]
        if entry.attributes & CONTROL_BATCH or not entry.record_count:
            return Piece(first, entry.last_offset + 1, None)
        stop = row
        size = 0
        while stop < len(self._fields) and self._is_whole(self._fields[stop], first, end):
            batch_size = message_size(self._data, self._position(stop), self._fields[stop])
            if size + batch_size > max_bytes and (size or entry.record_count > 1):
                break
            stop += 1
            size += batch_size
        if stop == row:
            return self._cut_batch(row, first, end, max_bytes)
        last = self._fields[stop - 1]
        data = self._data[self._position(row) : self._position(stop - 1) + last.length]
        entries = self._entries[row * ENTRY_SIZE : stop * ENTRY_SIZE]
        return Piece(first, last.last_offset + 1, LogSlice(entries, data, first, last.last_offset + 1, size))

    def _is_whole(self, entry: IndexEntry, first: int, end: int) -> bool:
        """Returns whether a batch has a record for each of its offsets, and all of them are wanted."""
        is_dense = not entry.attributes & (SPARSE_BATCH | CONTROL_BATCH)
        return is_dense and first <= entry.base_offset and entry.last_offset < end

    def _cut_batch(self, row: int, first: int, end: int, max_bytes: int) -> Piece:
        entry = self._fields[row]
        rows = self._decode(row)
        start = first - entry.base_offset
        count = min(end, entry.last_offset + 1) - first
        if entry.attributes & SPARSE_BATCH:
            offsets = offsets_of(rows)
            start = int(np.searchsorted(offsets, first))
            if start == len(offsets) or offsets[start] > first:
                return Piece(first, entry.last_offset + 1 if start == len(offsets) else int(offsets[start]), None)
            wanted = offsets[start : start + count]
            count = int(np.count_nonzero(wanted == np.arange(first, first + len(wanted))))
        size = message_size(self._data, self._position(row), entry)
        count = max(1, min(count, max_bytes * rows.num_rows // size))
        header = entry.header()
        header.base_offset = first
        header.last_offset = first + count - 1
        header.record_count = count
        header.attributes &= ~(COMPRESSION_MASK | SUBSTITUTE_CODEC)
        batch = ipc.to_log_batch(encode_batch(rows.slice(start, count)), header)
        data = b"".join((batch.metadata, batch.body))
        index = pack_entry(header, 0, len(data), len(batch.metadata))
        return Piece(first, first + count, LogSlice(index, data, first, first + count, len(data)))

    def _decode(self, row: int) -> pa.RecordBatch:
        decoded = self._decoded
        if decoded is None or decoded[0] != row:
            data = pa.py_buffer(self._data[self._position(row) :])
            entries = unpack_entries(self._entries)[row : row + 1]
            (rows,) = decode(data, entries, self._schemas.version(self._fields[row].schema_version), check_crc=False)
            decoded = self._decoded = row, rows
        return decoded[1]

    def _row_of(self, offset: int) -> int:
        return bisect_left(self._fields, offset, key=attrgetter("last_offset"))

    def _position(self, row: int) -> int:
        return self._fields[row].position - self._fields[0].position


class ShareReader:
    """Reads the partitions of one replica actor for its share groups."""

    def __init__(self, context: ReplicaContext) -> None:
        self._writes = RecentWrites(context, MAX_INLINE_BYTES)
        self._remainders = ExpiringCache[StoredBatches](context, MAX_CACHED_BYTES, CACHE_LIFETIME_S)

    def watch(self, partition: Partition) -> None:
        """Keeps the small writes of a partition in memory for a while, because a member is at the end of its log."""
        self._writes.watch(partition)

    async def read(
        self, partition: Partition, first: int, end: int, max_bytes: int, isolation: FetchIsolation
    ) -> Piece:
        """Returns the next piece of a range of committed offsets, as `StoredBatches.cut` does.

        Raises:
            RayQueueError: See `Partition.read_at`.
        """
        bounds = partition.read_bounds(isolation)
        content = (content_of(partition), isolation)
        if first < bounds.log_start:
            return Piece(first, bounds.log_start, None)
        if end >= bounds.limit:
            self.watch(partition)
        stored = self._remainders.take((content, first))
        write = self._writes.get(partition, first) if stored is None else None
        if write is not None and end <= write.next_offset <= bounds.limit:
            schemas = partition.topic.schemas
            stored = StoredBatches(bounds.aborted.remove_from(write, schemas), schemas)
        if stored is not None and stored.is_cheap(first, end):
            piece = stored.cut(first, end, max_bytes)
        else:
            try:
                stored, piece = await partition.read_at(first, partial(_cut, stored, first, end, max_bytes, bounds))
            except OffsetOutOfRange:
                if (log_start := partition.read_bounds(FetchIsolation.HIGH_WATERMARK).log_start) <= first:
                    raise
                return Piece(first, log_start, None)
        if piece.end_offset < stored.next_offset:
            self._remainders.put((content, piece.end_offset), stored, stored.size)
        return piece


def _cut(
    stored: StoredBatches | None, first: int, end: int, max_bytes: int, bounds: ReadBounds, log: BatchSource
) -> tuple[StoredBatches, Piece]:
    """Reads the batches from `first` on, unless `stored` has them, and cuts a piece. This runs on the read pool."""
    if stored is None:
        # A gap batch can end above the high watermark.
        found = log.read(first, READ_AHEAD_BYTES, bounds.limit) or log.read(first, 1, log.end_offset)
        if found is None:
            raise OffsetOutOfRange(f"The log has no batch at offset {first}.")
        stored = StoredBatches(bounds.aborted.remove_from(found, log.schemas), log.schemas)
    return stored, stored.cut(first, end, max_bytes)
