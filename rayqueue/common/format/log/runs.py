"""Decodes stored batches for every reader, and joins adjacent small ones into one record batch.

A service that writes one event at a time leaves a log in which each batch has one row. Each call of pyarrow costs
microseconds for each column of each batch, and so does each later step of Ray or pandas. A reader therefore never sees
such batches. Large batches are decoded without a copy.

A *run* consists of consecutive batches whose records have the same leader epoch, layout, timestamp type and dead-letter
flag. Markers, aborted batches and gaps have no records, and do not end a run.

A consumer of messages first tries the extension's `RunReader`, which needs no record batch.

Code that rewrites or forwards stored batches must keep their boundaries, and uses `batches.decode` instead.
"""

# Decision: The extension joins the stored bytes of uncompressed small batches. It declines a batch that is damaged or
#   unusual. Arrow then decodes, validates and concatenates that batch, as it does all batches without the extension.
# Reason: Arrow takes over twenty times as long for a batch of one row. Only the Python code defines the errors.
# Cost: The rule for the end of a run exists twice. The chunks of a table depend on which batches arrived together.
# Rejected: Merging the stored batches. Followers, restores and idempotent producers rely on their boundaries.

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from rayqueue.common.format import codec
from rayqueue.common.format.batch_header import (
    COMPRESSION_MASK,
    CONTROL_BATCH,
    ENTRY_SIZE,
    LAYOUT_ATTRIBUTES,
    RUN_ATTRIBUTES,
    SPARSE_BATCH,
    IndexEntry,
    check_entries,
    entry_at,
)
from rayqueue.common.format.codec.layouts import describe_field, describe_row
from rayqueue.common.format.ipc import Bytes
from rayqueue.common.format.log.batches import (
    Offsets,
    corrupt_batch,
    decode_batch,
    message_size,
    offsets_of,
    unpack_entries,
)
from rayqueue.common.format.log.pruning import ALL_COLUMNS, PrunedLayout
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import empty_batch
from rayqueue.errors import CorruptRecord

# A batch is small if copying it costs less than Arrow's calls for it. That cost grows with the number of columns.
_SMALL_BYTES = 16 << 10
_SMALL_BYTES_PER_FIELD = 2 << 10
# A run ends with the batch that reaches this decompressed size, which also bounds the size of a joined batch.
MAX_RUN_BYTES = 8 << 20
# Metadata is most of a small batch. A run has room for the metadata of this many, or else a wide topic would have so
# few rows in each run that its cost would be quadratic in the number of columns.
_MIN_RUN_BATCHES = 512
# Arrow's objects for a batch of one row take kilobytes. Joining them early keeps them in the processor's cache.
_MAX_UNJOINED_BATCHES = 64

# Whether the selected columns of a batch are small, and those columns.
_Piece = tuple[bool, pa.RecordBatch]


class Run(NamedTuple):
    """The records of a run.

    Attributes:
        batches: The selected columns in their stored order, without the offsets of a sparse batch. Each has rows.
        offsets: The offset of each row. They are an array if the run has offsets without records.
        stop: The position of the index entry after the run.
        next_offset: The offset after the run.
        size: The decompressed size of the stored batches with records, in bytes.
    """

    batches: list[pa.RecordBatch]
    offsets: range | Offsets
    stop: int
    next_offset: int
    size: int

    def offset_array(self) -> Offsets:
        """Returns `offsets` as an array."""
        offsets = self.offsets
        return np.arange(offsets.start, offsets.stop, dtype=np.int64) if isinstance(offsets, range) else offsets


def continues_run(first: IndexEntry, entry: IndexEntry) -> bool:
    """Returns whether a batch can be in the run that starts with `first`. A run that starts with a marker is empty."""
    has_records = entry.record_count and not entry.attributes & CONTROL_BATCH
    compared = RUN_ATTRIBUTES if has_records else LAYOUT_ATTRIBUTES
    if (first.attributes ^ entry.attributes) & compared:
        return False
    return first.leader_epoch == entry.leader_epoch and first.schema_version == entry.schema_version


class RunDecoder:
    """Decodes the batches with one layout. It is thread-safe. Create it with `LogSchema.conversion`.

    Args:
        source: The schema version of the batches.
        attributes: Their `LAYOUT_ATTRIBUTES`.
        columns: The stored columns to decode, or None for all.
        mask: The column mask of the batches if they were pruned.
    """

    def __init__(
        self, source: LogSchema, attributes: int, columns: tuple[str, ...] | None, mask: bytes = ALL_COLUMNS
    ) -> None:
        stored = source.stored(attributes) if mask == ALL_COLUMNS else PrunedLayout(source, attributes, mask).schema
        self._stored = stored
        self._timestamp_column = source.names.timestamp
        self._is_sparse = bool(attributes & SPARSE_BATCH)
        wanted = set(columns or stored.names)
        if self._is_sparse:
            wanted.add(stored.names[-1])
        indices = [index for index, name in enumerate(stored.names) if name in wanted]
        self._indices = None if len(indices) == len(stored) else indices
        self._selected = pa.schema(map(stored.field, indices), stored.metadata)

        layout = describe_row(map(describe_field, stored))
        row = replace(layout.row, children=tuple(layout.row.children[index] for index in indices))
        self._small_bytes = _SMALL_BYTES + _SMALL_BYTES_PER_FIELD * layout.node_count
        self._joiner = codec.batch_joiner(layout, replace(layout, row=row), self._timestamp_column, self._small_bytes)

    def read(
        self,
        data: Bytes,
        entries: bytes,
        start: int = 0,
        max_bytes: int = MAX_RUN_BYTES,
        *,
        check_crc: bool = True,
        verified: Container[int] = (),
        copies: bool = False,
        validates: bool = False,
    ) -> Run:
        """Decodes one run. It ends before a corrupt batch, so that the records before that batch are returned first.

        With `LogAppendTime`, the timestamp column holds the append time.

        Args:
            data: Consecutive messages.
            entries: Their index entries, whose own CRCs are valid. An aborted batch has the bit `CONTROL_BATCH`.
            start: The position of the run's first index entry, which must have this decoder's layout.
            max_bytes: The approximate limit for the decompressed size of the batches. Small batches with many columns
                can exceed it, up to `MAX_RUN_BYTES`.
            check_crc: Whether to check the CRC of each message.
            verified: The positions of the entries whose messages are already known to match their CRCs.
            copies: Whether large batches are also copied, so that the result does not refer to `data`.
            validates: Whether the offsets and the values of large batches are also checked.

        Raises:
            CorruptRecord: The first batch is corrupt.
            UnsupportedVersion: A batch has an unknown format version.
        """
        first = entry_at(entries, start)
        origin = entry_at(entries, 0).position
        if first.length <= self._small_bytes:
            max_bytes = max(max_bytes, _MIN_RUN_BATCHES * first.header_length)
        max_bytes = min(max(1, max_bytes), MAX_RUN_BYTES)
        buffer = pa.py_buffer(data)
        earlier_pieces: list[_Piece] = []
        pieces: list[_Piece] = []
        stop = start
        size = 0
        while stop * ENTRY_SIZE < len(entries) and size < max_bytes:
            entry = entry_at(entries, stop)
            if not continues_run(first, entry):
                break
            joined = None
            if self._joiner and self._is_stored_small(entry):
                joined = self._joiner.join(data, entries, start, stop, max_bytes - size, check_crc)
            if joined is not None:
                message, stop, joined_size = joined
                size += joined_size
                if joined_size:
                    pieces.append((True, pa.ipc.read_record_batch(message, self._selected)))
                continue
            if not entry.attributes & CONTROL_BATCH:
                position = entry.position - origin
                try:
                    needs_crc = check_crc and stop not in verified
                    pieces.append(self._decode(buffer, position, entry, needs_crc, copies, validates))
                except CorruptRecord:
                    if stop == start:
                        raise
                    break
                size += message_size(data, position, entry)
            stop += 1
            if len(pieces) >= _MAX_UNJOINED_BATCHES:
                earlier_pieces += _join_small(pieces)
                pieces = []
        batches = [batch for _, batch in _join_small(earlier_pieces + pieces)]
        return self._finish(batches, entries, start, stop, size)

    def _is_stored_small(self, entry: IndexEntry) -> bool:
        return entry.length <= self._small_bytes and not entry.attributes & COMPRESSION_MASK

    def _decode(
        self, data: pa.Buffer, position: int, entry: IndexEntry, check_crc: bool, copies: bool, validates: bool
    ) -> _Piece:
        """Decodes one batch with Arrow."""
        if copies and position >= 0:
            data, position = _copy(memoryview(data)[position : position + entry.length]), 0
        batch = decode_batch(data, position, entry, self._stored, self._timestamp_column, self._indices, check_crc)
        is_small = self._is_stored_small(entry) or batch.get_total_buffer_size() <= self._small_bytes
        if is_small or validates:
            try:
                batch.validate(full=True)  # Arrow trusts the offsets when it concatenates or converts.
            except pa.ArrowException as error:
                raise corrupt_batch(entry, f"is corrupt ({error})") from error
        if self._is_sparse and batch.num_rows:
            # A wrong offset would move the reader's position past other records.
            offsets = offsets_of(batch)
            is_in_range = entry.base_offset <= offsets[0] and offsets[-1] <= entry.last_offset
            if not is_in_range or (offsets[1:] <= offsets[:-1]).any():
                raise corrupt_batch(entry, "has records with invalid offsets")
        return is_small, batch

    def _finish(self, batches: list[pa.RecordBatch], entries: bytes, start: int, stop: int, size: int) -> Run:
        """Finds the offsets of the decoded rows."""
        next_offset = entry_at(entries, stop - 1).last_offset + 1
        offsets: range | Offsets
        if batches and self._is_sparse:
            offsets = np.concatenate([offsets_of(batch) for batch in batches])
            batches = [batch.remove_column(batch.num_columns - 1) for batch in batches]
        else:
            span = range(entry_at(entries, start).base_offset, next_offset)
            offsets = row_offsets(entries, start, stop, span, sum(map(len, batches)))
        return Run(batches, offsets, stop, next_offset, size)


def row_offsets(entries: bytes, start: int, stop: int, span: range, rows: int) -> range | Offsets:
    """Returns the offsets of the rows in the batches from `start` to `stop`, which cover `span` and are not sparse."""
    if not 0 < rows < span.stop - span.start:
        return range(span.start, span.start + rows)
    fields = unpack_entries(entries)[start:stop]
    counts = np.where(fields["attributes"] & CONTROL_BATCH, 0, fields["record_count"])
    return np.repeat(fields["base_offset"] - (np.cumsum(counts) - counts), counts) + np.arange(rows)


def read_runs(data: Bytes, entries: bytes, schema: LogSchema, columns: tuple[str, ...] | None = None) -> Iterator[Run]:
    """Yields all runs of batches from one segment, and checks their CRCs. `RunDecoder` describes the arguments.

    Raises:
        CorruptRecord: A message or an entry is corrupt, or a batch has another schema version or layout.
        UnsupportedVersion: A batch has an unknown format version.
    """
    check_entries(entries)
    attributes = entry_at(entries, 0).layout.attributes
    decoder = schema.conversion(RunDecoder, attributes, columns)
    start = 0
    while start * ENTRY_SIZE < len(entries):
        entry = entry_at(entries, start)
        if (entry.schema_version, entry.layout.attributes) != (schema.version, attributes):
            raise corrupt_batch(entry, "does not have the layout of its segment")
        run = decoder.read(data, entries, start)
        yield run
        start = run.stop


def read_all(data: Bytes, entries: bytes, schema: LogSchema) -> tuple[pa.RecordBatch, Offsets]:
    """Returns the records of `read_runs` as one record batch, and their offsets."""
    runs = list(read_runs(data, entries, schema))
    stored = schema.stored(entry_at(entries, 0).attributes & ~SPARSE_BATCH)
    batches = [batch for run in runs for batch in run.batches] or [empty_batch(stored)]
    rows = batches[0] if len(batches) == 1 else pa.concat_batches(batches)
    return rows, np.concatenate([run.offset_array() for run in runs])


def _join_small(pieces: list[_Piece]) -> list[_Piece]:
    """Concatenates adjacent small batches, and omits empty ones."""
    joined = []
    for is_small, group in groupby(pieces, itemgetter(0)):
        adjacent = [batch for _, batch in group if batch.num_rows]
        if is_small and len(adjacent) > 1:
            adjacent = [pa.concat_batches(adjacent)]
        joined += [(is_small, batch) for batch in adjacent]
    return joined


def _copy(data: memoryview) -> pa.Buffer:
    buffer = pa.allocate_buffer(len(data))  # Arrow's pool reuses pages, whereas `bytes` would get new ones.
    pa.FixedSizeBufferWriter(buffer).write(data)
    return buffer
