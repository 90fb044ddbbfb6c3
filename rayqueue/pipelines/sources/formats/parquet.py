"""The reader of Parquet.

The raw rows have storage types. Extension types are opaque, as in `column_types`, so no code of an extension type ever
receives the metadata in a file.

No type of Arrow holds every INT96 time. Nanoseconds overflow outside the years 1677 to 2262, and microseconds lose
digits. The raw rows therefore have such a column in both units, and `parse` takes the one that is exact.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from rayqueue.client.conversion.decoding import to_storage
from rayqueue.common.format.json.json_columns import encode_json, json_values
from rayqueue.common.format.schema.column_types import ColumnType, value_offsets, with_fields, with_opaque_extensions
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.row_sizes import row_sizes
from rayqueue.errors import SchemaMismatch
from rayqueue.pipelines.sources.formats.checksum import AUXILIARY_PREFIX
from rayqueue.pipelines.sources.formats.columns import check_array
from rayqueue.pipelines.sources.formats.inference import SchemaInference
from rayqueue.pipelines.sources.formats.names import known_names
from rayqueue.pipelines.sources.formats.reader import FileReader, check_values, single_array
from rayqueue.pipelines.sources.formats.streams import BLOCK_BYTES, MAX_ROW_BYTES, UnreadableFile, row_too_large
from rayqueue.pipelines.sources.formats.text_values import UnfitRows

_MAGIC = b"PAR1"
# A file ends with the size of its footer and the magic number.
_TRAILER_BYTES = 8
_MAX_FOOTER_BYTES = 64 << 20
# A row group up to this stored size is requested at once. The columns of a larger one share this much for buffers.
_BUFFER_BYTES = 16 << 20
_MIN_COLUMN_BUFFER_BYTES = 256 << 10
# The intended size of a batch. Most batches then need no division into chunks.
_BATCH_BYTES = 3 << 20
# The limit for a batch if each of its rows is as large as the dictionaries allow.
_WORST_BATCH_BYTES = 64 << 20
_MAX_BATCH_ROWS = 1 << 16
_VALUE_BYTES = 8
# Arrow's schema in the footer. In Thrift's compact protocol, a field header and a length precede the value.
_SCHEMA_KEY = b"ARROW:schema"
_SCHEMA_ENTRY = re.compile(re.escape(_SCHEMA_KEY) + rb"\x18([\x80-\xff]{0,4}[\x00-\x7f])([A-Za-z0-9+/=]*+)\x00")
_SPLIT_ADVICE = "Write the file again with smaller values."


class _BatchLimits(NamedTuple):
    """The number of rows in the first batch of a row group, and the limit for all of its batches."""

    first_rows: int
    max_rows: int


class _RangeIndex(msgspec.Struct):
    """An index of consecutive integers, which pandas stores only in the metadata."""

    name: Any
    start: int
    stop: int
    step: int


class _PandasMetadata(msgspec.Struct):
    """The part of the metadata of pandas that describes the index. A text is the name of a stored column."""

    index_columns: list[str | _RangeIndex]


class ParquetReader(FileReader):
    """Reads Parquet, one row group after the other, in batches whose size follows the size of the rows."""

    def chunks(self) -> Iterator[pa.Table]:
        if not self._file.size:
            return
        with self._file.decoding("Parquet"):
            source, metadata = self._open_source()
            parquet = _open(source, metadata)
            metadata = parquet.metadata
            if not metadata.num_columns and metadata.num_rows:
                raise UnreadableFile("The file has rows but no columns. Write it again.")
            if not metadata.num_rows:  # The chunk shows the columns.
                yield self._to_storage(parquet.schema_arrow.empty_table())
            indexes = _named_ranges(metadata)
            position = 0
            for number in range(metadata.num_row_groups):
                for table in self._read_group(parquet, source, number):
                    for name, values in indexes.items():
                        part = values[position : position + len(table)]
                        if name not in table.schema.names:
                            table = table.append_column(name, [np.arange(part.start, part.stop, part.step)])
                    position += len(table)
                    yield table

    def describe_row(self, raw: pa.Table) -> bytes:
        row = {}
        raw = _with_exact_times(raw, may_round=True)
        for name, column in zip(raw.schema.names, raw.columns, strict=True):
            try:
                column.validate(full=True)
                row[name] = json_values(single_array(column))[0]
            except (ValueError, ArithmeticError, pa.ArrowException) as error:
                row[name] = {"error": str(error)}
                if column.type in (pa.string(), pa.large_string()):
                    row[name] = json_values(single_array(column).cast(pa.large_binary()))[0]
        return encode_json(row)

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        for field in self._selected(_with_exact_times(raw, may_round=True), inference.names).schema:
            inference.add_field(field)

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        raw = self._selected(_with_exact_times(raw, may_round=False), schema.conversion(known_names))
        check_values(raw)
        for name, field in schema.root.fields_by_name.items():
            if (field.is_inferred or field.children) and raw.schema.get_field_index(name) >= 0:
                check_array(single_array(raw[name]), field)
        return raw.replace_schema_metadata(None)  # `TableConverter` would look for the index of pandas in it.

    def _names_in(self, raw: pa.Table) -> Iterator[tuple[str, ...]]:
        yield tuple(name for name in raw.schema.names if not name.startswith(AUXILIARY_PREFIX))

    def _open_source(self) -> tuple[pa.NativeFile, pq.FileMetaData | None]:
        """Returns the file for pyarrow, and the metadata to use in place of its footer."""
        file = self._file
        compression = self._options.compression
        # A name such as "rides.parquet.gz" often means only that the pages are compressed.
        is_compressed = compression not in (None, "none") and file.read(len(_MAGIC)) != _MAGIC
        if is_compressed or file.size <= BLOCK_BYTES:
            content = file.read_all(compression if is_compressed else None)
            if content is None:
                raise UnreadableFile("The Parquet file is too large to decompress in memory. Decompress it first.")
            start = len(content) - _footer_size(content, len(content))
            return pa.BufferReader(content[:start] + _safe_footer(content[start:])), None
        file.load(file.size - BLOCK_BYTES // 4, BLOCK_BYTES // 4)
        file.seek(file.size - _TRAILER_BYTES)
        file.seek(file.size - _footer_size(file.read(), file.size))
        footer = _MAGIC + _safe_footer(file.read())
        return pa.PythonFile(file, "r"), _open(pa.BufferReader(footer), None).metadata

    def _read_group(self, parquet: pq.ParquetReader, source: pa.NativeFile, number: int) -> Iterator[pa.Table]:
        group = parquet.metadata.row_group(number)
        if not group.num_rows:
            return
        # `group.column` aborts the process if a column's metadata is invalid. Starting to read raises an error instead.
        self._file.read_ahead = 0
        next(parquet.iter_batches(0, [number], use_threads=False), None)
        columns = [group.column(index) for index in range(group.num_columns)]
        if isinstance(source, pa.PythonFile):
            self._prepare_requests(columns)
        limits = _batch_limits(parquet.metadata, source, number, columns)
        rows = 0
        for batch in self._read_batches(parquet, source, number, limits.first_rows):
            table = self._to_storage(pa.Table.from_batches([batch]))
            size = max(1, table.get_total_buffer_size())
            fitting_rows = max(1, len(table) * _BATCH_BYTES // size)
            parquet.set_batch_size(min(fitting_rows, 8 * len(table), limits.max_rows))
            rows += len(table)
            yield from _divide(table) if size > BLOCK_BYTES else [table]
        if rows != group.num_rows:
            raise ValueError(f"row group {number} has {rows} rows instead of {group.num_rows}")

    def _read_batches(
        self, parquet: pq.ParquetReader, source: pa.NativeFile, number: int, first_rows: int
    ) -> Iterator[pa.RecordBatch]:
        """Yields the batches of a row group, with an auxiliary column in microseconds for each one with INT96."""
        leaves = self._int96_leaves(parquet)
        if leaves:
            coarse = _open(source, parquet.metadata, int96_unit="us")
            coarse_batches = coarse.iter_batches(first_rows, [number], leaves, use_threads=False)
        for batch in parquet.iter_batches(first_rows, [number], use_threads=False):
            if leaves:
                coarse.set_batch_size(len(batch))
                times = next(coarse_batches)
                for field, column in zip(times.schema, times.columns, strict=True):
                    batch = batch.append_column(field.with_name(AUXILIARY_PREFIX + field.name), column)
            yield batch

    def _int96_leaves(self, parquet: pq.ParquetReader) -> list[int]:
        """Returns the positions of all leaves of the selected columns that contain INT96."""
        names = [path[0] for path in parquet.column_paths]
        # `metadata.schema` would create a reference cycle for each file, which only the garbage collector frees.
        schema = pq.ParquetSchema(parquet.metadata)
        with_int96 = {name for index, name in enumerate(names) if schema.column(index).physical_type == "INT96"}
        return [index for index, name in enumerate(names) if name in with_int96 and self._is_selected(name)]

    def _prepare_requests(self, columns: list[Any]) -> None:
        """Requests a small row group at once. pyarrow reads the columns of a large one through its own buffers."""
        start = self._file.size
        end = 0
        for column in columns:
            column_start = column.dictionary_page_offset or column.data_page_offset
            start = min(start, column_start)
            end = max(end, column_start + column.total_compressed_size)
        if 0 <= start < end <= min(start + _BUFFER_BYTES, self._file.size):
            self._file.read_ahead = BLOCK_BYTES
            self._file.load(start, end - start)

    def _to_storage(self, table: pa.Table) -> pa.Table:
        schema = table.schema
        self._check_names(schema.names)
        for position, kind in enumerate(schema.types):
            if pa.types.is_primitive(kind) or kind == pa.string():
                continue
            try:
                column = ColumnType(schema.field(position))
            except SchemaMismatch as error:
                raise UnreadableFile(f"A topic cannot store column {schema.names[position]!r}. {error}") from error
            values = to_storage(single_array(table.column(position)), column)
            field = _storage_field(column)
            table = table.set_column(position, field, pa.chunked_array([values.view(field.type)]))
        return table


def _with_exact_times(raw: pa.Table, may_round: bool) -> pa.Table:
    """Keeps one unit of each column with INT96. It prefers microseconds, in which later rows can have any year."""
    for auxiliary in raw.schema.names:
        if not auxiliary.startswith(AUXILIARY_PREFIX):
            continue
        name = auxiliary.removeprefix(AUXILIARY_PREFIX)
        position, index = map(raw.schema.get_field_index, (name, auxiliary))
        if not 0 <= position < index:
            continue
        field, micros, nanos = raw.field(index), raw.column(index), raw.column(position)
        raw = raw.remove_column(index)
        try:
            # The unchecked cast overflows in the same way as the reader, so only digits of nanoseconds differ.
            if not micros.cast(nanos.type, safe=False).equals(nanos):
                micros.cast(nanos.type)
                continue
        except pa.ArrowException as error:
            if not may_round:
                raise UnfitRows(
                    f"Column {name!r} has a time with nanoseconds outside the years 1677 to 2262. Write the file again "
                    "with microseconds, or select the other columns with the option columns."
                ) from error
        raw = raw.set_column(position, field.with_name(name), micros)
    return raw


def _named_ranges(metadata: pq.FileMetaData) -> dict[str, range]:
    """Returns the values of an index such as `set_index("id")` that pandas has not stored as a column."""
    try:
        indexes = msgspec.json.decode((metadata.metadata or {})[b"pandas"], type=_PandasMetadata).index_columns
    except KeyError, ValueError, RecursionError:  # Other programs could have written anything under this key.
        return {}
    ranges = {}
    for index in indexes:
        if isinstance(index, _RangeIndex) and index.name is not None and index.step:
            values = range(index.start, index.stop, index.step)
            # A file with a part of a DataFrame can have the range of the whole, so its own values are unknown.
            if max(abs(index.start), abs(index.stop)) < 2**62 and len(values) == metadata.num_rows:
                ranges[str(index.name)] = values
    return ranges


def _storage_field(column: ColumnType) -> pa.Field:
    """Returns the field with its storage type. Its opaque extension types remain."""
    kind = column.storage
    if column.children:
        kind = with_fields(kind, [_storage_field(child) for child in column.children])
    field = column.to_field().with_type(kind)
    return field if column.extension else field.remove_metadata()


def _open(
    source: pa.NativeFile,
    metadata: pq.FileMetaData | None,
    dictionaries: list[int] | None = None,
    int96_unit: str = "ns",
) -> Any:
    buffer_size = 0
    if metadata is not None and isinstance(source, pa.PythonFile):
        share = _BUFFER_BYTES // max(1, metadata.num_columns)
        buffer_size = min(BLOCK_BYTES, max(_MIN_COLUMN_BUFFER_BYTES, share))
    parquet = pq.ParquetReader()
    parquet.open(
        source,
        metadata=metadata,
        read_dictionary=dictionaries,
        buffer_size=buffer_size,
        pre_buffer=False,
        coerce_int96_timestamp_unit=int96_unit,
        page_checksum_verification=True,
        arrow_extensions_enabled=False,
    )
    return parquet


def _footer_size(tail: bytes, file_size: int) -> int:
    """Returns the size of the footer with its trailer, from the last bytes of a file."""
    size = int.from_bytes(tail[-_TRAILER_BYTES : -len(_MAGIC)], "little") + _TRAILER_BYTES
    if not tail.endswith(_MAGIC) or size > file_size:
        raise ValueError("it does not end with a footer")
    if size > _MAX_FOOTER_BYTES:
        raise UnreadableFile(f"The Parquet footer has {size} bytes. Write the file again with fewer row groups.")
    return size


def _safe_footer(footer: bytes) -> bytes:
    """Makes the extension types in a footer opaque. pyarrow would run their deserializers, which can unpickle."""

    def replace(entry: re.Match[bytes]) -> bytes:
        length = 0
        for byte in reversed(entry[1]):
            length = length << 7 | byte & 0x7F
        encoded = base64.b64encode(with_opaque_extensions(base64.b64decode(entry[2], validate=True)))
        if not length == len(entry[2]) == len(encoded):
            raise ValueError("its Arrow schema has the wrong length")
        return b"%b\x18%b%b\x00" % (_SCHEMA_KEY, entry[1], encoded)

    safe, entries = _SCHEMA_ENTRY.subn(replace, footer)
    if entries != footer.count(_SCHEMA_KEY):
        raise ValueError("its Arrow schema has an unusual encoding")
    return safe


def _batch_limits(metadata: pq.FileMetaData, source: pa.NativeFile, number: int, columns: list[Any]) -> _BatchLimits:
    """Estimates the size of the rows of a row group before it is decoded. Encodings can make a tiny group huge."""
    rows = metadata.row_group(number).num_rows
    group_bytes = 0
    # For each column of variable width, its size if every value is as large as the stored column.
    worst_bytes = {}
    for index, column in enumerate(columns):
        width = _VALUE_BYTES
        if column.physical_type == "FIXED_LEN_BYTE_ARRAY":
            width = metadata.schema.column(index).length
        elif column.physical_type == "BYTE_ARRAY":
            worst_bytes[index] = column.num_values * column.total_uncompressed_size
        group_bytes += max(column.total_uncompressed_size, column.num_values * width)

    average_row = max(1, group_bytes // rows)
    first_row = average_row
    largest_row = average_row
    if sum(worst_bytes.values()) > _WORST_BATCH_BYTES:
        for index, worst in worst_bytes.items():
            encodings = columns[index].encodings
            if "DELTA_BYTE_ARRAY" in encodings:
                first_row += worst // rows
            elif "RLE_DICTIONARY" in encodings or "PLAIN_DICTIONARY" in encodings:
                largest_row += _largest_dictionary_row(source, metadata, number, index)
    if largest_row > 2 * MAX_ROW_BYTES:  # The estimate can count a value twice. `_divide` applies the exact limit.
        raise row_too_large(_SPLIT_ADVICE)
    max_rows = min(_MAX_BATCH_ROWS, max(1, _WORST_BATCH_BYTES // largest_row))
    return _BatchLimits(min(max_rows, max(1, _BATCH_BYTES // first_row)), max_rows)


def _largest_dictionary_row(source: pa.NativeFile, metadata: pq.FileMetaData, number: int, index: int) -> int:
    """Returns the most bytes that one row takes from the dictionary of a column, without copying any value.

    The longest value usually decides, and the first batch has the whole dictionary. A list can repeat that value, so
    a column of lists is read completely unless all of its values together are small.
    """
    group = metadata.row_group(number)
    value_count = group.column(index).num_values
    has_lists = value_count > group.num_rows
    largest = 0
    parquet = _open(source, metadata, [index])
    for batch in parquet.iter_batches(1, [number], [index], use_threads=False):
        values = batch.column(0)
        bounds = np.arange(len(values) + 1)
        while pa.types.is_nested(values.type):
            if pa.types.is_struct(values.type):
                values = values.field(0)
            else:
                bounds = value_offsets(values)[bounds]
                values = values.values
        if not pa.types.is_dictionary(values.type):  # The bytes are decimals, which have a fixed size.
            return 0
        if len(values.dictionary):  # The dictionary appears with the first value that is not null.
            lengths = pc.binary_length(values.dictionary.cast(pa.large_binary()))
            longest = pc.max(lengths).as_py()
            if not has_lists or longest * value_count <= _WORST_BATCH_BYTES:
                return max(largest, longest)
            ends = np.append(0, lengths.take(values.indices).fill_null(0).to_numpy().cumsum())
            largest = max(largest, int(np.diff(ends[bounds]).max()))
        parquet.set_batch_size(max(1, _MAX_BATCH_ROWS * group.num_rows // max(1, value_count)))
    return largest


def _divide(table: pa.Table) -> Iterator[pa.Table]:
    """Yields slices that have at most `BLOCK_BYTES` or one row."""
    sizes = row_sizes([single_array(column) for column in table.columns])
    ends = sizes.cumsum()
    start = 0
    while start < len(table):
        if sizes[start] > MAX_ROW_BYTES:
            raise row_too_large(_SPLIT_ADVICE)
        stop = max(start + 1, int(np.searchsorted(ends, ends[start] - sizes[start] + BLOCK_BYTES, "right")))
        yield table.slice(start, stop - start)
        start = stop
