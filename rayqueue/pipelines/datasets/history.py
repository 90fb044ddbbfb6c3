"""Reads the history of a tiered partition directly from its Parquet files, as the tables that a consumer returns."""

# Decision: A read task takes a record from Parquet only if the leader no longer has it.
# Reason: A task maps a local segment without decoding it, and it can do so while the store is down.
# Cost: A topic without a local limit is read through the brokers, although the store has its records too.

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from itertools import pairwise

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.tables import PartitionRows, TableBuilder, TopicLayout
from rayqueue.common.format.batch_header import HAS_TOMBSTONES, OPTIONAL_COLUMNS
from rayqueue.common.format.log.batches import Offsets, int64_values
from rayqueue.common.format.log.projection import projection
from rayqueue.common.format.schema.column_types import fixed_width_values
from rayqueue.common.format.tiered.manifests import RemoteTopic
from rayqueue.common.format.tiered.parquet_columns import convert
from rayqueue.common.format.tiered.reader import MetadataCache, RemoteLogReader
from rayqueue.types import TIMESTAMP_CREATE_TIME, TIMESTAMP_LOG_APPEND_TIME

Decode = Callable[[PartitionRows], PartitionRows]

_COLUMNS_TO_DECODE = ("key", "value", "headers", "timestamp", "timestamp_type")
# The read tasks of one worker process often read different parts of the same file.
_cache = MetadataCache()
# A forked child must not free these. They refer to the client of a bucket, whose end can wait for a missing thread.
_inherited_caches: list[MetadataCache] = []


def _replace_cache() -> None:
    """Gives a forked child its own cache, because a thread of the parent may have held the lock during the fork."""
    global _cache
    _inherited_caches.append(_cache)
    _cache = MetadataCache()


os.register_at_fork(after_in_child=_replace_cache)


class HistoryReader:
    """Reads a partition as one manifest describes it. It downloads only the row groups and columns that it needs.

    Args:
        uri: The topic's directory in the store.
        partition: The number of the partition.
        sequence: The number of the manifest.
        layout: The stored columns. It must know the schema versions of all files.
        decode: Works like `TopicDecoder.decode` and waits for schemas, or is None if the values remain bytes.

    Raises:
        RayQueueError: One of the errors of `RemoteLogReader`. `read` can raise them too.
    """

    def __init__(
        self, uri: str, partition: int, sequence: int, layout: TopicLayout, decode: Decode | None = None
    ) -> None:
        self._log = RemoteLogReader(RemoteTopic.open(uri), partition, sequence, layout.schemas, _cache)
        self._partition = partition
        self._layout = layout
        self._decode = decode
        self._tables = TableBuilder()

    def read(self, start: int, end: int, columns: tuple[str, ...] | None) -> Iterator[tuple[pa.Table | None, int]]:
        """Yields the records of each row group between two offsets, or None, and the offset at which to continue."""
        while start < end:
            if self._decode is None:
                pieces, start = self._read_row_group(start, end, columns)
                yield self._build_table(pieces, columns) if pieces else None, start
                continue
            pieces, start = self._read_row_group(start, end, _COLUMNS_TO_DECODE)
            for rows in pieces:
                for values in rows.decode_in_steps(self._decode):
                    yield self._build_table([values], columns), int(values.offsets[-1]) + 1
            yield None, start

    def _build_table(self, pieces: list[PartitionRows], columns: tuple[str, ...] | None) -> pa.Table:
        for rows in pieces:
            rows.check_tombstones(columns)
        return self._tables.build(pieces, columns)

    def _read_row_group(self, start: int, end: int, columns: tuple[str, ...] | None) -> tuple[list[PartitionRows], int]:
        file, number, group = self._log.row_group_at(start)
        end = min(end, group.end_offset)
        selection = self._layout.project(columns)
        source = file.layout.log_schema
        names = file.layout.names
        attributes = OPTIONAL_COLUMNS
        if source.typed and not file.may_have_tombstones(number):
            attributes &= ~HAS_TOMBSTONES  # The column could take another request.
        selected = projection(source, attributes, self._layout.schema, selection.stored)
        stored = source.stored(attributes)
        stored = pa.schema(map(stored.field, selected.decoded or stored.names))

        has_gaps = group.records < group.end_offset - group.start_offset
        needs_types = self._layout.metadata_columns.timestamp_type in selection.sources
        file_names = [file.layout.file_names[name] for name in stored.names]
        rows = file.read(number, [*file_names, *[names.offset] * has_gaps, *[names.timestamp_type] * needs_types])

        offsets: range | Offsets = range(group.start_offset, group.end_offset)
        first = start - group.start_offset
        stop = end - group.start_offset
        if has_gaps:
            offsets = int64_values(rows.column(names.offset))
            first, stop = np.searchsorted(offsets, [start, end]).tolist()
        if first == stop:
            return [], end
        rows = rows.slice(first, stop - first)
        offsets = offsets[first:stop]

        arrays = [convert(rows.column(name), kind) for name, kind in zip(file_names, stored.types, strict=True)]
        records = pa.RecordBatch.from_arrays(arrays, schema=stored)
        runs = _timestamp_types(rows.column(names.timestamp_type)) if needs_types else [(0, len(offsets), -1)]
        pieces = [
            PartitionRows(
                self._layout, self._partition, kind, selected.apply_in_slices([records[low:high]]), offsets[low:high]
            )
            for low, high, kind in runs
        ]
        return pieces, end


def _timestamp_types(column: pa.Array) -> list[tuple[int, int, int]]:
    """Returns the first row, the end and the timestamp type of each run of rows with the same type."""
    is_append_time = fixed_width_values(column, np.dtype(np.int32)) != 0
    bounds = [0, *(np.flatnonzero(np.diff(is_append_time)) + 1).tolist(), len(column)]
    return [
        (first, stop, TIMESTAMP_LOG_APPEND_TIME if is_append_time[first] else TIMESTAMP_CREATE_TIME)
        for first, stop in pairwise(bounds)
    ]
