"""The columns of the tables that a consumer returns."""

# Decision: The default columns of a compacted topic with a schema include `tombstone`. A reader without that column
#   raises at a tombstone, unless it selects only positions such as `offset`.
# Reason: A tombstone would look like a row of nulls, and a copy of that row would bring the deleted key back.
# Cost: A reader of a topic that is not compacted fails at its first tombstone, and must then name its columns.
# Rejected: Adding the column only to the tables that have tombstones, whose schemas would then differ.

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.decoding import DictConverter, create_run_reader, resolve, to_declared
from rayqueue.common.format.batch_header import HAS_RESCUED, LAYOUT_ATTRIBUTES, OPTIONAL_COLUMNS, IndexEntry
from rayqueue.common.format.codec.types import RunReader
from rayqueue.common.format.log.batches import Offsets
from rayqueue.common.format.schema.column_types import CATEGORIES_KEY, ColumnType, boolean_values, category_class
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices, has_nested_fixed_lists
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA, SchemaHistory
from rayqueue.common.format.schema.schemas import (
    DEFAULT_SCHEMA,
    metadata_column,
    serialize_schema,
)
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.util.error_text import closest_name
from rayqueue.errors import SchemaMismatch, UnselectedTombstone

# The number of metadata columns at the start of a table with all columns.
LEADING_COLUMNS = 4
# The metadata of the field `key` that a compacted topic adds. A column of the user can have the same name and type.
ADDED_KEY = {b"rayqueue.column": b"key"}
_UNTYPED_COLUMNS = ("key", "headers", "value")
DEFAULT_TABLE_SCHEMA = pa.schema(
    [*UNTYPED_SCHEMA.names.position_fields()[:LEADING_COLUMNS], *map(DEFAULT_SCHEMA.field, _UNTYPED_COLUMNS)]
)

# The errors that Arrow raises for a value that Python cannot represent, such as a date after the year 9999.
CONVERSION_ERRORS = (pa.ArrowException, ArithmeticError, ValueError, KeyError, TypeError)

_MIN_CACHED_ROWS = 1024
_JOINED_BATCHES = 32
_MAX_JOINED_BYTES = 1 << 20
_MAX_UNORDERED_CATEGORIES_BYTES = 16 * 1024


class ColumnSelection(NamedTuple):
    """The columns that a reader has selected.

    Attributes:
        schema: The schema of the resulting table.
        sources: The name of each of its columns in the topic. It differs if the reader has used a former name.
        stored: The columns to read from the log, in their stored order.
        hides_tombstones: Whether a tombstone would look like a record with a value.
    """

    schema: pa.Schema
    sources: tuple[str, ...]
    stored: tuple[str, ...]
    hides_tombstones: bool


class Decoding(NamedTuple):
    """How the layout of an untyped topic with `value.format` or `key.format` differs from that of a typed topic.

    Attributes:
        shows_rescued: Whether the default columns end with `rescued_value` and `rescued_error`.
        keeps_values: Whether the values remain bytes, in the only column `value`.
        key: The declared type of the decoded keys, or None if they remain bytes.
        simplify_value: Converts the dict of a row to the value of its message, or is None if they are the same.
        simplify_key: Does that for the key.
        shows_tombstones: Whether the default columns include `tombstone`, even if the topic is not compacted.
        own_value: `OwnValues.restore` if the reader builds instances of a class. It adds the column `json_text`.
    """

    shows_rescued: bool
    keeps_values: bool
    key: ColumnType | None = None
    simplify_value: Callable[[Any], Any] | None = None
    simplify_key: Callable[[Any], Any] | None = None
    shows_tombstones: bool = False
    own_value: Callable[[Any, bytes | None, int | None, str | None], Any] | None = None


class DecodedColumns(NamedTuple):
    """The names of the metadata columns that only a decoded topic has. Underscores avoid the names of its fields."""

    value_type: str
    schema_id: str
    raw_key: str
    json_text: str


class TopicLayout:
    """The columns of a topic, as a reader gets them.

    Args:
        info: The topic's metadata.
        allow_pickle: Whether to unpickle Python objects. Otherwise they are returned as bytes.
        schema_version: The version in which the reader gets all records, or None for the current one.
        decoding: What a decoder adds if `info` describes its result, and otherwise None.

    Attributes:
        typed: Whether the topic has a user-defined schema.
        is_compacted: Whether the topic's `cleanup.policy` includes `compact`.
        schemas: All versions of the topic's schema.
        schema: The version in which the reader gets the records.
        key_column: The key column of a typed topic, or "".
        value_columns: The columns that follow `topic`, `partition`, `offset` and `timestamp`.
        metadata_columns: The names of the metadata columns, which differ from the columns of a typed topic.
        decoded_columns: The names of the further metadata columns that exist only with `decoding`.
        stored_schema: All columns that the log can store for the topic, or that its decoder returns.
        stored_columns: Their names.
        has_nested_fixed_lists: Whether Arrow would misread a slice of one of them.

    Raises:
        UnknownSchemaVersion: The metadata does not have `schema_version`.
    """

    def __init__(
        self,
        info: TopicInfo,
        allow_pickle: bool = False,
        schema_version: int | None = None,
        decoding: Decoding | None = None,
    ) -> None:
        self.topic = info.name
        self.topic_id = info.topic_id
        self.typed = info.typed
        self.is_compacted = "compact" in info.configs.get("cleanup.policy", "")
        self.schemas = SchemaHistory(info.schema)
        self.schema = self.schemas.current if schema_version is None else self.schemas.version(schema_version)
        self.key_column = self.schema.key_column
        self.value_columns = list(self.schema.declared if self.typed else _UNTYPED_COLUMNS)
        self.metadata_columns = self.schema.names
        self.decoding = decoding
        self.decoded_columns = DecodedColumns(
            *(metadata_column(name, self.schema.declared) for name in DecodedColumns._fields)
        )
        self.stored_schema = self._build_stored_schema()
        self.stored_columns = tuple(self.stored_schema.names)
        self.has_nested_fixed_lists = any(map(has_nested_fixed_lists, self.stored_schema.types))
        self._selections: dict[tuple[str, ...] | None, ColumnSelection] = {}
        self._run_readers: dict[int, RunReader | None] = {}
        self._allow_pickle = allow_pickle
        self._is_lenient = info.configs.get("schema.validation") == "lenient"

    @property
    def has_rows(self) -> bool:
        """Whether the value of a message is a row, instead of bytes or the result of a deserializer."""
        return self.typed and not (self.decoding is not None and self.decoding.keeps_values)

    @property
    def decoded_key(self) -> ColumnType | None:
        """The declared type of the key, or None if it is bytes."""
        return None if self.decoding is None else self.decoding.key

    def _build_stored_schema(self) -> pa.Schema:
        schema = self.schema.stored(OPTIONAL_COLUMNS)
        if self.decoded_key is not None:
            key = self.metadata_columns.key
            schema = schema.set(schema.get_field_index(key), pa.field(key, self.decoded_key.storage))
        for field in self.decoded_fields():
            schema = schema.append(field)
        return schema

    def decoded_fields(self) -> list[pa.Field]:
        """Returns those of `decoded_columns` that the topic has."""
        if self.decoding is None:
            return []
        names = self.decoded_columns
        fields = [pa.field(names.value_type, pa.string()), pa.field(names.schema_id, pa.int64())]
        if self.decoded_key is not None:
            fields.append(pa.field(names.raw_key, pa.binary()))
        if self.decoding.own_value is not None:
            fields.append(pa.field(names.json_text, pa.binary()))
        return fields

    def optional_fields(self) -> list[pa.Field]:
        """Returns the fields from `key` to `rescued_error` of a typed topic, with their declared types."""
        key, *others = (field for _, field in self.metadata_columns.optional_fields())
        return [key if self.decoded_key is None else key.with_type(self.decoded_key.field.type), *others]

    def declared_type(self, name: str) -> ColumnType | None:
        """Returns the declared type of a stored column, or None if it is a metadata column with its storage type."""
        return self.types.get(name) or (self.decoded_key if name == self.metadata_columns.key else None)

    @functools.cached_property
    def types(self) -> dict[str, ColumnType]:
        """The declared types of `value_columns`. The first access runs the deserializers of their extension types."""
        trusted = self._allow_pickle
        declared = self.schema.declared
        return {
            name: resolve(declared[name], pickled_values=trusted, pickled_metadata=trusted)
            for name in self.value_columns
        }

    def run_reader(self, entry: IndexEntry) -> RunReader | None:
        """Returns the reader for messages from batches with the layout of an entry, or None if they need Arrow."""
        if entry.schema_version != self.schema.version:
            return None
        attributes = entry.attributes & LAYOUT_ATTRIBUTES
        if attributes not in self._run_readers:
            self._run_readers[attributes] = create_run_reader(self.schema, self.types if self.typed else {}, attributes)
        return self._run_readers[attributes]

    @functools.cached_property
    def value_converter(self) -> DictConverter:
        """The converter for the values of a typed topic's messages."""
        return DictConverter(self.types)

    @functools.cached_property
    def key_converter(self) -> DictConverter:
        """The converter for the column with the decoded keys."""
        return DictConverter({self.metadata_columns.key: ColumnType(self.optional_fields()[0])})

    @functools.cached_property
    def table_schema(self) -> pa.Schema:
        """The schema of a table with the default columns.

        A compacted topic with a schema adds the columns that a copy of it needs. For example, one with the column
        `stars` and no key column has `topic`, `partition`, `offset`, `timestamp`, `key`, `stars` and `tombstone`.
        """
        schema = self.row_schema
        if not self.typed:
            return schema
        fields = {field.name: field for field in self.optional_fields()}
        has_keys = bool(self.key_column) or self.decoded_key is not None
        if self.is_compacted and not has_keys:
            schema = schema.insert(LEADING_COLUMNS, fields[self.metadata_columns.key].with_metadata(ADDED_KEY))
        if self.is_compacted or (self.decoding is not None and self.decoding.shows_tombstones):
            schema = schema.append(fields[self.metadata_columns.tombstone])
        return schema

    @functools.cached_property
    def row_schema(self) -> pa.Schema:
        """The default columns, without those that compaction adds. The function of a stage receives these.

        Rescued records and tombstones lack required columns. In a topic where they are expected, those columns are
        therefore nullable, so that all tables have the same schema.
        """
        fields = [kind.field for kind in self.types.values()]
        if self._is_lenient or self.is_compacted:
            keeps_key = not self._is_lenient
            fields = [one if keeps_key and one.name == self.key_column else one.with_nullable(True) for one in fields]
        if self.decoded_key is not None:
            fields.insert(0, self.optional_fields()[0])
        if self.decoding is not None and self.decoding.shows_rescued:
            fields += [field for bit, field in self.metadata_columns.optional_fields() if bit == HAS_RESCUED]
        return pa.schema([*self.metadata_columns.position_fields()[:LEADING_COLUMNS], *fields])

    @functools.cached_property
    def schema_key(self) -> bytes:
        """A value that is equal for topics whose tables can be concatenated."""
        if not self.typed:
            return b""
        columns = pa.schema([column.to_field() for column in self.schema.declared.values()])
        key = b"" if self.decoded_key is None else serialize_schema(pa.schema([self.decoded_key.field]))
        return serialize_schema(columns) + repr((self.metadata_columns, self.table_schema.names)).encode() + key

    def project(self, columns: Sequence[str] | None) -> ColumnSelection:
        """Selects columns in the given order. None selects the default columns.

        A column can be selected by a former name, under which the table then has it.

        Raises:
            SchemaMismatch: The topic does not have one of the columns.
        """
        key = None if columns is None else tuple(columns)
        if key not in self._selections:
            self._selections[key] = self._select(self.table_schema.names if key is None else key)
        return self._selections[key]

    def tombstone_error(self, partition: int, offset: int) -> UnselectedTombstone:
        """Returns the error for a reader whose columns would hide a tombstone."""
        topic = self.topic
        return UnselectedTombstone(
            f"The record in {topic}-{partition} at offset {offset} is a tombstone, which would look like a row of "
            f"nulls in the selected columns. To receive deletions, pass columns that include "
            f"{self.metadata_columns.tombstone!r}. To read only the latest row of each key that exists, call "
            f"rayqueue.read_table({topic!r}, latest_per_key=True).",
            topic=topic,
            partition=partition,
            offset=offset,
        )

    def extra_fields(self) -> list[pa.Field]:
        """Returns the metadata columns that a reader can select in addition to the first four."""
        optional = self.optional_fields() if self.typed else []
        return [*self.metadata_columns.position_fields()[LEADING_COLUMNS:], *optional, *self.decoded_fields()]

    def _select(self, columns: Sequence[str]) -> ColumnSelection:
        defaults = self.table_schema
        available = [*defaults, *(field for field in self.extra_fields() if field.name not in defaults.names)]
        former_names = self.schema.former_names.current if self.schema.former_names else {}
        for name in columns:
            if former_names.get(name, name) is None:
                raise SchemaMismatch(f"The column {name!r} was dropped from topic {self.topic!r}. Omit it.")
        sources = tuple(former_names.get(name) or name for name in columns)
        fields = select_fields(available, sources, f"Topic {self.topic!r}")
        schema = pa.schema([field.with_name(name) for field, name in zip(fields, columns, strict=True)])
        stored = tuple(name for name in self.stored_columns if name in sources)
        names = self.metadata_columns
        has_contents = any(name != names.timestamp for name in stored)
        return ColumnSelection(schema, sources, stored, self.typed and has_contents and names.tombstone not in stored)


def untyped_table_schema(columns: Sequence[str] | None) -> pa.Schema:
    """Returns the schema for a reader that knows no topic. Each column of a typed topic gets the null type."""
    if columns is None:
        return DEFAULT_TABLE_SCHEMA
    available = [*DEFAULT_TABLE_SCHEMA, *UNTYPED_SCHEMA.names.position_fields()[LEADING_COLUMNS:]]
    fields = {field.name: field for field in available}
    return pa.schema([fields.get(name, pa.field(name, pa.null())) for name in columns])


def select_fields(available: list[pa.Field], columns: Sequence[str], owner: str) -> list[pa.Field]:
    """Returns the fields of the given columns, or raises a `SchemaMismatch` that names `owner`."""
    fields = {field.name: field for field in available}
    if missing := [name for name in columns if name not in fields]:
        similar = closest_name(missing[0], fields)
        hint = f" Did you mean {similar!r}?" if similar else ""
        raise SchemaMismatch(
            f"{owner} has no column {', '.join(map(repr, missing))}.{hint} Its columns are {', '.join(fields)}."
        )
    return [fields[name] for name in columns]


class PartitionRows:
    """Rows of one partition that become one piece of a table.

    Attributes:
        batches: The stored columns.
        offsets: The offsets of the rows. They are a range unless some offsets have no record.
    """

    __slots__ = ("batches", "layout", "offsets", "partition", "timestamp_type")

    def __init__(
        self,
        layout: TopicLayout,
        partition: int,
        timestamp_type: int,
        batches: list[pa.RecordBatch],
        offsets: range | Offsets,
    ) -> None:
        self.layout = layout
        self.partition = partition
        self.timestamp_type = timestamp_type
        self.batches = batches
        self.offsets = offsets

    def decode_in_steps(self, decode: Callable[[PartitionRows], PartitionRows]) -> Iterator[PartitionRows]:
        """Yields the results of `TopicDecoder.decode`, which decodes only the leading rows, until no rows remain."""
        rows = self
        while len(rows.offsets):
            values = decode(rows)
            yield values
            rows = rows.after(len(values.offsets))

    def after(self, count: int) -> PartitionRows:
        """Returns the rows that follow the first `count`."""
        batches = pa.Table.from_batches(self.batches).slice(count).to_batches()
        return PartitionRows(self.layout, self.partition, self.timestamp_type, batches, self.offsets[count:])

    def count_visible(self, columns: tuple[str, ...] | None) -> int:
        """Returns the number of rows before the first tombstone that a table with some columns would hide."""
        name = self.layout.metadata_columns.tombstone
        # `projection` keeps the column if the stored batches have it, even if the reader has not selected it.
        may_have_tombstones = bool(self.batches) and self.batches[0].schema.get_field_index(name) >= 0
        if may_have_tombstones and self.layout.project(columns).hides_tombstones:
            preceding = 0
            for batch in self.batches:
                if (flags := batch.column(name)).true_count:
                    return preceding + int(boolean_values(flags).argmax())
                preceding += batch.num_rows
        return len(self.offsets)

    def check_tombstones(self, columns: tuple[str, ...] | None) -> None:
        """Raises `UnselectedTombstone` if a table with some columns would hide a tombstone."""
        if (row := self.count_visible(columns)) < len(self.offsets):
            raise self.tombstone_error(row)

    def tombstone_error(self, row: int) -> UnselectedTombstone:
        """Returns the error for a reader whose columns would hide the tombstone in a row."""
        return self.layout.tombstone_error(self.partition, int(self.offsets[row]))

    def detach(self) -> None:
        """Copies the rows, so that they no longer keep the other columns of their stored batches in memory."""
        # Arrow would return a single batch without a copy.
        self.batches = [pa.concat_batches([batch, batch.slice(0, 0)]) for batch in self.batches]

    def join_small_batches(self) -> None:
        """Joins the last batches if they are many and small, as they are after records have arrived one at a time."""
        last = self.batches[-_JOINED_BATCHES:]
        if not len(self.batches) % _JOINED_BATCHES and sum(batch.nbytes for batch in last) <= _MAX_JOINED_BYTES:
            self.batches[-_JOINED_BATCHES:] = [pa.concat_batches(last)]

    def try_extend(self, other: PartitionRows) -> bool:
        """Appends rows that directly follow these, so that the computed columns are built only once."""
        first = self.offsets
        second = other.offsets
        if not (isinstance(first, range) and isinstance(second, range) and first.stop == second.start):
            return False
        if (self.layout, self.partition, self.timestamp_type) != (other.layout, other.partition, other.timestamp_type):
            return False
        if self.layout.typed and self.batches[0].schema != other.batches[0].schema:
            return False  # The batches were stored in layouts that differ in which columns are nullable.
        self.batches += other.batches
        self.offsets = range(first.start, second.stop)
        return True


class TableBuilder:
    """Builds tables without copying the stored columns, except for the slices that Arrow would misread.

    The columns `topic` and `partition` are slices of arrays that are reused between calls.
    """

    def __init__(self) -> None:
        self._constants: dict[str, tuple[object, pa.Array]] = {}
        self._row_numbers = np.arange(0, dtype=np.int64)

    def build(self, pieces: list[PartitionRows], columns: tuple[str, ...] | None) -> pa.Table:
        """Returns one table with the rows of all pieces, whose topics must have the same schema."""
        schema = pieces[0].layout.project(columns).schema
        arrays = [self._build_columns(rows, rows.layout.project(columns)) for rows in pieces]
        if pieces[0].layout.typed:
            for piece in arrays:
                schema = allowing_nulls(schema, piece)
        tables = [pa.Table.from_arrays(piece, schema=schema) for piece in arrays]
        table = tables[0] if len(tables) == 1 else pa.concat_tables(tables)
        return copy_unsafe_slices(table) if pieces[0].layout.has_nested_fixed_lists else table

    def _build_columns(self, rows: PartitionRows, selection: ColumnSelection) -> list[Any]:
        stored = pa.Table.from_batches(rows.batches) if selection.stored else None
        names = rows.layout.metadata_columns
        constants = {
            names.topic: rows.layout.topic,
            names.partition: rows.partition,
            names.timestamp_type: rows.timestamp_type,
        }
        arrays = []
        for field, name in zip(selection.schema, selection.sources, strict=True):
            if name == names.offset:
                arrays.append(self._offsets(rows.offsets))
            elif name in constants:
                arrays.append(self._constant(field, constants[name], len(rows.offsets)))
            else:
                column = stored.column(name)  # type: ignore[union-attr]
                kind = rows.layout.declared_type(name)
                arrays.append(column if kind is None else to_declared(column, kind))
        return arrays

    def _offsets(self, offsets: range | Offsets) -> pa.Array:
        count = len(offsets)
        if not isinstance(offsets, range):
            return pa.Array.from_buffers(pa.int64(), count, [None, pa.py_buffer(offsets)])
        if count > len(self._row_numbers):
            self._row_numbers = np.arange(max(count, _MIN_CACHED_ROWS), dtype=np.int64)
        # Arrow's memory pool reuses pages, whereas the kernel would have to clear new ones for NumPy.
        memory = pa.allocate_buffer(8 * count)
        np.add(self._row_numbers[:count], offsets.start, out=np.frombuffer(memory, np.int64))
        return pa.Array.from_buffers(pa.int64(), count, [None, memory])

    def _constant(self, field: pa.Field, value: object, count: int) -> pa.Array:
        cached_value, array = self._constants.get(field.name, (None, None))
        if array is None or cached_value != value or len(array) < count:
            array = _repeat(value, field.type, max(count, _MIN_CACHED_ROWS))
            self._constants[field.name] = value, array
        return array.slice(0, count)


def allowing_nulls(schema: pa.Schema, columns: Sequence[Any]) -> pa.Schema:
    """Returns the schema for columns in which tombstones and rescued records may lack required values.

    A required column that has a null becomes nullable, because Parquet and other consumers of Arrow rely on that flag.
    """
    for index, field in enumerate(schema):
        if not field.nullable and columns[index].null_count:
            schema = schema.set(index, field.with_nullable(True))
    return schema


def concat_tables(tables: Sequence[pa.Table]) -> pa.Table:
    """Concatenates tables of one reader without copying them. They can differ as `allowing_nulls` describes."""
    schema = tables[0].schema
    if all(table.schema == schema for table in tables):
        return pa.concat_tables(tables)
    for table in tables:
        schema = allowing_nulls(schema, table.columns)
    return pa.concat_tables([pa.Table.from_arrays(table.columns, schema=schema) for table in tables])


def _repeat(value: Any, arrow_type: pa.DataType, count: int) -> pa.Array:
    """Returns a constant int32 or string array. `pa.scalar` would import pandas, which takes a second."""
    if not isinstance(value, str):
        return pa.Array.from_buffers(arrow_type, count, [None, pa.py_buffer(np.full(count, value, np.int32))])
    text = value.encode()
    ends = pa.py_buffer(np.array([0, len(text)], np.int32))
    return pa.repeat(pa.Array.from_buffers(arrow_type, 1, [None, ends, pa.py_buffer(text)])[0], count)


def pandas_field(name: str, dtype: Any) -> pa.Field:
    """Returns the Arrow field for a column of a Ray dataset whose blocks are pandas DataFrames.

    Raises:
        SchemaMismatch: The dtype does not determine an Arrow type.
    """
    import pandas as pd

    advice = "Pass an Arrow schema, such as `ds.map_batches(lambda table: table, batch_format='pyarrow').schema()`."
    if dtype == np.object_:
        if pd.Series(["text"]).dtype != np.object_:
            raise SchemaMismatch(f"Column {name!r} has the pandas dtype object, which can contain any type. {advice}")
        return pa.field(name, pa.string())  # Before pandas 3, this is the dtype of text.
    try:
        if hasattr(dtype, "element_shape"):  # Ray's tensor dtype needs a sample, because its arrays cannot be empty.
            shapes = [[size or 1 + row for size in dtype.element_shape] for row in range(2)]
            kind = pa.array(dtype.construct_array_type()([np.zeros(s, dtype.element_dtype) for s in shapes])).type
        else:
            kind = pa.array(pd.array([], dtype)).type
    except CONVERSION_ERRORS as error:
        raise SchemaMismatch(
            f"Column {name!r} has the pandas dtype {dtype}, which has no Arrow type. {advice}"
        ) from error
    if isinstance(dtype, pd.CategoricalDtype) and category_class(kind.value_type) is not None:
        categories = msgspec.json.encode(dtype.categories.tolist())
        if dtype.ordered or len(categories) <= _MAX_UNORDERED_CATEGORIES_BYTES:
            return pa.field(name, kind, metadata={CATEGORIES_KEY: categories})
    return pa.field(name, kind)
