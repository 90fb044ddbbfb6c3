"""Writes and reads the Parquet files of a tiered topic.

The metadata of a file has an index with the offsets of each row group. A reader therefore needs two requests for a
record: one for the footer, which it keeps, and one for the row group. The manifest has a CRC of the footer, and each
page has its own.

The metadata also has the number of NaNs in each float column, which Parquet's statistics lack. A file can lack it.

pyarrow's modules for Parquet and for computations are imported on first use, because most processes never open a file.
The servers use files only on worker threads, so the import does not block an event loop.
"""

from __future__ import annotations

import contextlib
import io
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING

import google_crc32c
import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.common.format.ipc import Bytes
from rayqueue.common.format.log.batches import first_layout, int64_values, unpack_entries
from rayqueue.common.format.log.runs import read_all
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.row_sizes import row_sizes
from rayqueue.common.format.schema.schemas import empty_batch
from rayqueue.common.format.tiered.manifests import DataFile, start_offset_of
from rayqueue.common.format.tiered.parquet_columns import FileLayout, convert, field_id_of, file_layout
from rayqueue.common.format.tiered.store import ObjectStore
from rayqueue.errors import CorruptRemoteObject, RayQueueError, SchemaMismatch

if TYPE_CHECKING:
    import pyarrow.parquet as pq

# The size of a row group in memory. A fetch decodes a whole row group.
ROW_GROUP_BYTES = 4 << 20
# A reader gets two columns with one request if at most this many bytes lie between them.
MAX_SKIPPED_BYTES = 256 << 10

_INDEX_KEY = b"rayqueue:row_groups"
_NAN_COUNTS_KEY = b"rayqueue:nan_counts"
_TRAILER_BYTES = 8  # The length of the metadata, and Parquet's magic number.


class RowGroup(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry of a file's index. The fields have the same meaning as in `DataFile`."""

    start_offset: int
    end_offset: int
    records: int
    arrow_bytes: int
    max_timestamp: int


def to_file_rows(batches: LogSlice, schemas: SchemaHistory, partition: int) -> tuple[FileLayout, pa.RecordBatch]:
    """Returns the records of stored batches as the rows of a file, with the layout that the file must have.

    Raises:
        CorruptRecord: A batch is corrupt.
    """
    entries = unpack_entries(batches.entries)
    log_schema = schemas.version(first_layout(entries).schema_version)
    with _unsupported_values(batches.base_offset):
        batch, offsets = read_all(batches.data, batches.entries, log_schema)
        target = file_layout(log_schema)
        try:
            return target, target.to_rows(batch, offsets, entries, partition)
        except pa.ArrowInvalid:
            target = file_layout(log_schema, has_raw_times=True)
            return target, target.to_rows(batch, offsets, entries, partition)


def rows_between(layout: FileLayout, rows: pa.RecordBatch, start: int, end: int) -> pa.RecordBatch:
    """Returns the rows with the offsets from `start` up to `end`."""
    first, stop = np.searchsorted(int64_values(rows.column(layout.names.offset)), [start, end]).tolist()
    return rows.slice(first, stop - first)


class FileWriter:
    """Builds one file in memory.

    Attributes:
        layout: The columns of the file.
        end_offset: The offset after those that the file covers so far.
        arrow_bytes: The size of its rows in memory.
    """

    def __init__(self, layout: FileLayout, start_offset: int) -> None:
        import pyarrow.parquet as pq

        self.layout = layout
        self.start_offset = self.end_offset = start_offset
        self.arrow_bytes = 0
        self._sink = pa.BufferOutputStream()
        self._index: list[RowGroup] = []
        self._buffered: list[pa.RecordBatch] = []
        self._buffered_bytes = 0
        self._min_timestamps: list[int] = []
        self._nan_counts: Counter[int] = Counter()
        # Dictionaries and statistics take time, and they do not help with opaque values or with unique numbers.
        simple = [path for _, path, field in _single_value_fields(layout.schema) if field.type != pa.binary()]
        with _unsupported_values(start_offset):
            self._writer = pq.ParquetWriter(
                self._sink,
                layout.schema,
                compression="zstd",
                use_dictionary=[name for name in simple if name != layout.names.offset],
                write_statistics=simple,
                write_page_checksum=True,
            )

    def append(self, rows: pa.RecordBatch, end_offset: int) -> None:
        """Adds all records of the offsets from `self.end_offset` up to `end_offset`.

        Raises:
            SchemaMismatch: Parquet cannot store a value.
        """
        ends = np.cumsum(row_sizes(rows.columns)) if rows.num_rows else np.zeros(0)
        first = 0
        counted = 0
        while first < rows.num_rows:
            stop = min(rows.num_rows, 1 + int(np.searchsorted(ends, counted + ROW_GROUP_BYTES - self._buffered_bytes)))
            size = int(ends[stop - 1]) - counted
            self._buffered.append(rows.slice(first, stop - first))
            self._buffered_bytes += size
            self.arrow_bytes += size
            first = stop
            counted += size
            if self._buffered_bytes >= ROW_GROUP_BYTES:
                self._write_row_group()
        self.end_offset = end_offset

    def _write_row_group(self) -> None:
        start = self._index[-1].end_offset if self._index else self.start_offset
        with _unsupported_values(start):
            self._writer.write_table(pa.Table.from_batches(self._buffered), row_group_size=ROW_GROUP_BYTES)
        for rows in self._buffered:
            self._count_nans(self.layout.schema, rows.columns)
        times = np.concatenate([int64_values(self.layout.timestamps(rows)) for rows in self._buffered])
        end = int(int64_values(self._buffered[-1].column(self.layout.names.offset))[-1]) + 1
        self._index.append(RowGroup(start, end, len(times), self._buffered_bytes, int(times.max())))
        self._min_timestamps.append(int(times.min()))
        self._buffered = []
        self._buffered_bytes = 0

    def _count_nans(self, fields: Iterable[pa.Field], columns: Sequence[pa.Array]) -> None:
        import pyarrow.compute as pc

        for field, column in zip(fields, columns, strict=True):
            if pa.types.is_struct(field.type):
                self._count_nans(field.type, column.flatten())
            elif field.type in (pa.float32(), pa.float64()):
                self._nan_counts[field_id_of(field)] += pc.is_nan(column).true_count

    def finish(self, name: str, created_ms: int) -> tuple[DataFile, Bytes]:
        """Returns the file's entry for the manifest, and its content."""
        if self._buffered:
            self._write_row_group()
        index = self._index or [RowGroup(self.start_offset, self.end_offset, 0, 0, -1)]
        index[-1] = msgspec.structs.replace(index[-1], end_offset=self.end_offset)
        with _unsupported_values(self.start_offset):
            self._writer.add_key_value_metadata(
                {_INDEX_KEY: msgspec.json.encode(index), _NAN_COUNTS_KEY: msgspec.json.encode(self._nan_counts)}
            )
            self._writer.close()
        data = memoryview(self._sink.getvalue()).cast("B")
        return _data_file(name, data, self.layout, index, self._min_timestamps, created_ms), data


@contextlib.contextmanager
def _unsupported_values(offset: int) -> Iterator[None]:
    try:
        yield
    except (pa.ArrowException, OSError) as error:
        raise SchemaMismatch(f"Failed to convert the records from offset {offset} on to Parquet: {error}") from error


class FileFooter:
    """The metadata at the end of a file.

    Attributes:
        file_size: The size of the whole file, in bytes.
        metadata: Parquet's description of the columns and the row groups.
        row_groups: The index. A file without records has one entry, which is not a row group of Parquet.
        nan_counts: The number of NaNs by field id, as far as it is known.

    Args:
        store: The store that has the file.
        key: The key of the file.
        file: The file's entry in a manifest. A retired file has none, so all of it is read to find the footer.

    Raises:
        CorruptRemoteObject: The file is missing or corrupt.
        RemoteStorageError: The store has failed.
    """

    def __init__(self, store: ObjectStore, key: str, file: DataFile | None) -> None:
        import pyarrow.parquet as pq

        if file is None:
            content = store.read(key)
            self.file_size = len(content)
            footer = bytes(content[-_footer_size(content) :])
        else:
            self.file_size = file.size
            footer = bytes(store.read(key, file.size - file.footer_size, file.size))
        with _corruption(store, key):
            if file is not None and google_crc32c.value(footer) != file.footer_crc:
                raise ValueError("its footer does not match its CRC32C")
            self.metadata = pq.read_metadata(pa.BufferReader(footer))
            properties = self.metadata.metadata or {}
            self.row_groups = msgspec.json.decode(properties.get(_INDEX_KEY, b""), type=list[RowGroup])
            self.nan_counts = msgspec.json.decode(properties.get(_NAN_COUNTS_KEY, b"{}"), type=dict[int, int])

    def single_value_columns(self) -> list[tuple[int, pa.Field]]:
        """Returns Parquet's columns that are not inside a list or a map, with their positions."""
        return [
            (position, field) for position, _, field in _single_value_fields(self.metadata.schema.to_arrow_schema())
        ]


class FileReader:
    """Reads the row groups of one file. It is thread-safe. Creating one reads the file's footer.

    Attributes:
        layout: The columns of the file.
        row_groups: The index. A file without records has one entry, which is not a row group of Parquet.

    Raises:
        CorruptRemoteObject: The file is missing or corrupt. All methods can raise this error.
        RemoteStorageError: The store has failed.
    """

    def __init__(self, store: ObjectStore, key: str, file: DataFile, schemas: SchemaHistory) -> None:
        self.layout = file_layout(schemas.version(file.schema_version), file.has_raw_times)
        self._store = store
        self._key = key
        self._size = file.size
        footer = FileFooter(store, key, file)
        self._metadata = footer.metadata
        self.row_groups = footer.row_groups
        self._leaves = _leaves(self.layout)

    def producer_id_ranges(self) -> list[tuple[int, int]]:
        """Returns the smallest and the largest producer id of each row group with records, from the footer."""
        (leaf,) = self._leaves[self.layout.names.producer_id]
        groups = map(self._metadata.row_group, range(self._metadata.num_row_groups))
        return [(group.column(leaf).statistics.min, group.column(leaf).statistics.max) for group in groups]

    def may_have_tombstones(self, number: int) -> bool:
        """Returns whether a row group of a typed topic can have a tombstone, from the footer."""
        if not self.row_groups[number].records:
            return False
        (leaf,) = self._leaves[self.layout.names.tombstone]
        statistics = self._metadata.row_group(number).column(leaf).statistics
        return statistics is None or not statistics.has_min_max or bool(statistics.max)

    def row_groups_between(self, start: int, end: int) -> range:
        """Returns the numbers of the row groups that cover any offset from `start` up to `end`."""
        first = bisect_right(self.row_groups, start, key=attrgetter("end_offset"))
        return range(first, bisect_right(self.row_groups, end - 1, key=attrgetter("start_offset")))

    def read(self, number: int, columns: Sequence[str] | None = None) -> pa.RecordBatch:
        """Returns a row group, with the given columns of the layout or with all of them."""
        fields = [field for field in self.layout.schema if columns is None or field.name in columns]
        import pyarrow.parquet as pq

        expected = self.row_groups[number].records
        if not expected:
            return empty_batch(pa.schema(fields))
        leaves = [leaf for field in fields for leaf in self._leaves[field.name]]
        ranges = [(start, self._store.read(self._key, start, end)) for start, end in self._byte_ranges(number, leaves)]
        with _corruption(self._store, self._key):
            source = _PartialFile(ranges, self._size)
            file = pq.ParquetFile(source, metadata=self._metadata, pre_buffer=False, page_checksum_verification=True)
            table = file.reader.read_row_group(number, column_indices=leaves, use_threads=False)
            if table.num_rows != expected:
                raise ValueError(f"row group {number} has {table.num_rows} rows instead of {expected}")
            arrays = [
                convert(column.chunk(0) if column.num_chunks == 1 else column.combine_chunks(), field.type)
                for column, field in zip(table.columns, fields, strict=True)
            ]
        return pa.RecordBatch.from_arrays(arrays, schema=pa.schema(fields))

    def _byte_ranges(self, number: int, leaves: list[int]) -> list[tuple[int, int]]:
        ranges: list[tuple[int, int]] = []
        row_group = self._metadata.row_group(number)
        for chunk in map(row_group.column, leaves):
            start = chunk.dictionary_page_offset if chunk.has_dictionary_page else chunk.data_page_offset
            end = start + chunk.total_compressed_size
            if ranges and start - ranges[-1][1] <= MAX_SKIPPED_BYTES:
                start = ranges.pop()[0]
            ranges.append((start, end))
        return ranges


def describe_file(store: ObjectStore, key: str, schemas: SchemaHistory, created_ms: int) -> DataFile:
    """Reads a whole file, and returns its entry for a manifest. This recovers an entry whose manifest is lost.

    Raises:
        CorruptRemoteObject: The file is missing or corrupt, or it has the columns of none of the schema's versions.
        RemoteStorageError: The store has failed.
    """
    import pyarrow.parquet as pq

    data = store.read(key)
    name = key.rpartition("/")[2]
    with _corruption(store, key):
        parquet = pq.ParquetFile(pa.BufferReader(pa.py_buffer(data)), page_checksum_verification=True)
        layout = _find_layout(parquet.schema, schemas)
        index = msgspec.json.decode((parquet.metadata.metadata or {}).get(_INDEX_KEY, b""), type=list[RowGroup])
        starts = [start_offset_of(name), *(group.end_offset for group in index[:-1])]
        with_records = [group for group in index if group.records]
        if [group.start_offset for group in index] != starts or len(with_records) != parquet.num_row_groups:
            raise ValueError("its index does not match its name and its row groups")
        min_timestamps = []
        for number, group in enumerate(with_records):
            rows = _read_checked_row_group(parquet, number, group, layout)
            min_timestamps.append(int(int64_values(layout.timestamps(rows)).min()))
    return _data_file(name, data, layout, index, min_timestamps, created_ms)


def _read_checked_row_group(
    parquet: pq.ParquetFile, number: int, group: RowGroup, layout: FileLayout
) -> pa.RecordBatch:
    """Reads a row group, and compares the footer with it. Only the pages have a CRC if the manifest is lost."""
    table = parquet.read_row_group(number, use_threads=False)
    fields = zip(table.columns, layout.schema, strict=True)
    rows = pa.record_batch([convert(column.combine_chunks(), field.type) for column, field in fields], layout.schema)
    if not rows.num_rows == group.records == rows_between(layout, rows, group.start_offset, group.end_offset).num_rows:
        raise ValueError(f"row group {number} does not have the offsets that its index lists")
    producer_ids = int64_values(rows.column(layout.names.producer_id))
    leaf = _leaves(layout)[layout.names.producer_id].start
    statistics = parquet.metadata.row_group(number).column(leaf).statistics
    if statistics is None or (statistics.min, statistics.max) != (producer_ids.min(), producer_ids.max()):
        raise ValueError(f"row group {number} does not have the producer ids that its statistics list")
    return rows


def _leaves(layout: FileLayout) -> dict[str, range]:
    """Returns the positions of each field's columns in Parquet, which has one for each leaf of a nested type."""
    leaves = {}
    position = 0
    for field in layout.schema:
        leaves[field.name] = range(position, position + _count_leaves(field.type))
        position = leaves[field.name].stop
    return leaves


def _find_layout(columns: pq.ParquetSchema, schemas: SchemaHistory) -> FileLayout:
    """Returns the newest layout whose files have these columns."""
    import pyarrow.parquet as pq

    for version in range(schemas.latest, 0, -1) if schemas.definition.typed else [schemas.latest]:
        for has_raw_times in (False, True):
            layout = file_layout(schemas.version(version), has_raw_times)
            _, empty_file = FileWriter(layout, 0).finish("", 0)
            if pq.read_metadata(pa.BufferReader(pa.py_buffer(empty_file))).schema.equals(columns):
                return layout
    raise ValueError("its columns match no version of the topic's schema")


def _data_file(
    name: str, data: Bytes, layout: FileLayout, index: list[RowGroup], min_timestamps: list[int], created_ms: int
) -> DataFile:
    footer_size = _footer_size(data)
    return DataFile(
        name=name,
        start_offset=index[0].start_offset,
        end_offset=index[-1].end_offset,
        records=sum(group.records for group in index),
        size=len(data),
        arrow_bytes=sum(group.arrow_bytes for group in index),
        min_timestamp=min(min_timestamps, default=-1),
        max_timestamp=max(group.max_timestamp for group in index),
        created_ms=created_ms,
        schema_version=layout.log_schema.version,
        has_raw_times=layout.has_raw_times,
        footer_size=footer_size,
        footer_crc=google_crc32c.value(bytes(data[-footer_size:])),
    )


@contextlib.contextmanager
def _corruption(store: ObjectStore, key: str) -> Iterator[None]:
    try:
        yield
    except RayQueueError:
        raise
    except (pa.ArrowException, OSError, ValueError) as error:
        raise CorruptRemoteObject(
            f"The object {store.uri}/{key} is corrupt: {str(error).strip(' .')}. Restore it from a backup of the store."
        ) from error


def _footer_size(content: Bytes) -> int:
    return int.from_bytes(content[-_TRAILER_BYTES:-4], "little") + _TRAILER_BYTES


def _single_value_fields(
    fields: Iterable[pa.Field], position: int = 0, prefix: str = ""
) -> Iterator[tuple[int, str, pa.Field]]:
    """Yields the leaves that are not inside a list or a map, each with its position and its path in Parquet."""
    for field in fields:
        if pa.types.is_struct(field.type):
            yield from _single_value_fields(field.type, position, f"{prefix}{field.name}.")
        elif not pa.types.is_nested(field.type):
            yield position, prefix + field.name, field
        position += _count_leaves(field.type)


def _count_leaves(kind: pa.DataType) -> int:
    return sum(_count_leaves(kind.field(index).type) for index in range(kind.num_fields)) or 1


class _PartialFile(io.RawIOBase):
    """A file of which only some ranges are in memory. Arrow reads each column with one call."""

    def __init__(self, ranges: list[tuple[int, Bytes]], size: int) -> None:
        self._ranges = ranges
        self._size = size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (self._size if whence == io.SEEK_END else 0)
        return self._position

    def read_buffer(self, size: int) -> pa.Buffer:
        start, data = self._ranges[bisect_right(self._ranges, self._position, key=itemgetter(0)) - 1]
        found = memoryview(data)[self._position - start : self._position - start + size]
        self._position += len(found)
        return pa.py_buffer(found)

    def read(self, size: int = -1) -> bytes:
        return bytes(self.read_buffer(size))
