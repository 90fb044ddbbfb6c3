"""Conversion of tables, DataFrames, NumPy batches and lists of rows to the record batches of a topic."""

from __future__ import annotations

import json
import mmap
import struct
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from itertools import compress
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.arguments import aware_datetime
from rayqueue.client.conversion import time_zones
from rayqueue.client.conversion.casts import cast_column, decode_dictionary, is_stored_unchanged
from rayqueue.client.conversion.decoding import to_declared
from rayqueue.client.conversion.dict_columns import is_pandas_column, named_index_levels, not_a_column, pandas_values
from rayqueue.client.conversion.exact_arrays import ExactArrays
from rayqueue.client.conversion.exports import comes_from, export_table
from rayqueue.client.conversion.foreign_tensors import nested_as_numpy
from rayqueue.client.conversion.integrity import check_table, check_text, is_valid
from rayqueue.client.conversion.large_inputs import column_arrays
from rayqueue.client.conversion.python_values import exact_array, plain_column
from rayqueue.client.conversion.rejections import (
    ADD_COLUMN,
    CONVERSION_ERRORS,
    TimeInWrongUnit,
    UnfitValue,
    explaining_conflicts,
    explaining_rejections,
    name_row,
)
from rayqueue.client.conversion.serialization import Serializer, check_timestamp, timestamp_ms
from rayqueue.client.conversion.tensors import wrong_shape
from rayqueue.client.conversion.time_zones import UNKNOWN_ORIGIN, TimeOrigin
from rayqueue.common.format.batch_header import HAS_KEYS, OPTIONAL_COLUMNS
from rayqueue.common.format.codec import RecordBuffer, table_copier
from rayqueue.common.format.codec.plain import TableCopier
from rayqueue.common.format.codec.types import Table, read_table
from rayqueue.common.format.log.batches import int64_values
from rayqueue.common.format.schema.column_types import (
    ColumnType,
    format_type,
    is_text_or_bytes,
)
from rayqueue.common.format.schema.log_schema import LogSchema, MetadataColumns, key_bytes, used_columns
from rayqueue.common.format.schema.row_sizes import null_size
from rayqueue.common.format.schema.schemas import (
    DEFAULT_SCHEMA,
    TIMESTAMP_TYPE,
    declared_type,
    nulls,
)
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.instance_values import unpack_instance
from rayqueue.errors import RayQueueError, SchemaMismatch, SerializationError

_UNNAMED_INDEX_PREFIX = "__index_level_"
_MAX_CACHED_ROWS = 64 * 1024
# A table up to this size is copied into a message at once.
_MAX_COPIED_BYTES = 1 << 20
# So is a wide one. Below this average size of a column, a copy costs less than choosing the columns to copy.
_MIN_SHARED_COLUMN_BYTES = 32 * 1024

# A name, the values, and the function that converts them to Arrow, or None if they are in Arrow. The function also
# receives the column's type in the topic, or None.
type _Column = tuple[Any, Any, Callable[[Any, ColumnType | None], pa.Array] | None]


def _wrong_columns(message: str) -> SchemaMismatch:
    return SchemaMismatch(message, has_wrong_columns=True)


# Up to this size, Arrow creates the nulls of a missing column.
_MAX_WRITTEN_NULL_BYTES = 16 << 20


class ConvertedTable(msgspec.Struct):
    """Rows in their stored form, with what their conversion has already found out about them.

    Attributes:
        content: A message with a copy of a small table, or a record batch that may share memory with the caller's data.
        schema: The version of the topic's schema.
        attributes: The bits of the optional columns.
        count: The number of rows.
        message_size: The size of the rows as an Arrow message, in bytes.
        has_timestamps: Whether the data had timestamps. Otherwise all rows have the current time.
        records: The sealed buffer from which the message of a few rows was written, or None.
    """

    content: Table
    schema: LogSchema
    attributes: int
    count: int
    message_size: int
    has_timestamps: bool
    records: RecordBuffer | None = None

    @property
    def rows(self) -> pa.RecordBatch:
        """The content as a record batch."""
        return read_table(self.content, self.schema.stored(self.attributes))


def copier_of(schema: LogSchema, attributes: int) -> TableCopier:
    """Returns the copier for the tables of a version that have certain optional columns."""
    return schema.conversion(_create_copier, attributes)


def _create_copier(schema: LogSchema, attributes: int) -> TableCopier:
    return table_copier(schema.stored(attributes))


class _Plan(NamedTuple):
    """The decisions that are the same for all tables with one schema and one `key_column`.

    None of them may depend on metadata or on the parameters of an extension type, which can differ in equal schemas.

    Attributes:
        source: The schema and the `key_column`.
        positions: The position of each column to write, by its name in the topic.
        unchanged: The columns for which `is_stored_unchanged` holds.
        kept: The positions of the topic's own columns among those, in the topic's order. They are taken in one step.
        required: The positions of the kept columns that allow no nulls.
        others: The topic's other columns, by their positions in the topic. Each one is converted or filled with nulls.
        system: The optional system columns of a typed topic that the table has.
        zoned: The columns that need a time zone, and that the table has in another type.
        copied: The positions of the topic's own columns and of any timestamps, if no column of the table needs a
            conversion. Otherwise it is empty.
        not_copied: The positions of the other columns then, such as those that a reader has added.
        is_in_order: Whether `copied` has all columns of the table, in their order.
    """

    source: tuple[pa.Schema, str | None]
    positions: dict[str, int]
    unchanged: set[str]
    kept: list[int]
    required: list[int]
    others: dict[int, str]
    system: set[str]
    zoned: list[str]
    copied: list[int]
    not_copied: list[int]
    is_in_order: bool


class TableConverter:
    """Converts the data of `produce_batch` to a record batch that the log can store.

    Args:
        schema: The version of the topic's schema.
        topic: The topic's name, for error messages.
        key_serializer: The producer's key serializer. A topic with a key column ignores it.
        value_serializer: The producer's value serializer. A typed topic ignores it.
        translated_names: A set that receives the names of the metadata columns in the data, and its former names. See
            `FormerNames.note_translation`.
    """

    def __init__(
        self,
        schema: LogSchema,
        topic: str,
        *,
        key_serializer: Serializer | None = None,
        value_serializer: Serializer | None = None,
        translated_names: set[str] | None = None,
    ) -> None:
        self.schema = schema
        self._translated_names = set() if translated_names is None else translated_names
        self._fields = {field.name: field for field in (*schema.stored(OPTIONAL_COLUMNS), *schema.stored())}
        self._timestamp_column = schema.names.timestamp
        self._types = {name: declared_type(field) for name, field in self._fields.items()}
        self._is_required = [not field.nullable for field in schema.stored()]
        self._former_names = schema.former_names
        self._copier = copier_of(schema, 0)
        self._topic = topic
        self._last_plan: _Plan | None = None
        self._last_current_schema: pa.Schema | None = None
        self._key_serializer = None if schema.key_column else key_serializer
        self._value_serializer = None if schema.typed else value_serializer

    def convert(self, data: Any, now_ms: int, key_column: str | None = None) -> pa.RecordBatch:
        """Returns only the rows of `convert_data`."""
        return self.convert_data(data, now_ms, key_column).rows

    def convert_data(
        self,
        data: Any,
        now_ms: int,
        key_column: str | None = None,
        inherited: pa.Table | None = None,
        allow_pickle: bool = False,
        origin: TimeOrigin = UNKNOWN_ORIGIN,
    ) -> ConvertedTable:
        """Returns the rows as one record batch.

        Args:
            data: Any data that `Producer.produce_batch` accepts. A dict must be a result of `as_columns`.
            now_ms: The timestamp for rows that have none.
            key_column: For an untyped topic, the column that contains the keys. Integers become 8 big-endian bytes.
            inherited: The columns `key` and `headers` for data that lacks them. The rows match by their position. A
                table with too few rows is ignored, and so is the key for a topic with a key column.
            allow_pickle: Whether to unpickle an Arrow column of Python objects for a column of another type.
            origin: What the caller knows about the times without a zone in a DataFrame or an Arrow table.

        Raises:
            SchemaMismatch: A column is missing, unknown or corrupt, occurs twice or cannot be converted without loss.
            SerializationError: A serializer failed or cannot be applied, or a timestamp is out of range.
        """
        if key_column is not None and not isinstance(key_column, str):
            raise SchemaMismatch(f"key_column must be the name of a column, not {quoted(key_column)}.")
        if isinstance(data, (list, tuple)):
            table = self._from_dicts(data, key_column)
        elif inherited is None and (converted := self.copy_arrays(data, now_ms)) is not None:
            return converted
        else:
            table = self._from_columns(data, key_column, origin)
            if self._key_serializer or self._value_serializer:
                self._check_serialized(table, key_column)
            was_converted = not isinstance(data, (pa.Table, pa.RecordBatch)) and inherited is None
            if was_converted and (converted := self.copy_unchanged(table, key_column, now_ms)) is not None:
                return converted
        check_table(table, self._types, self._topic)
        rows = table.num_rows
        table = self._with_current_names(table)
        if inherited is not None and inherited.num_rows >= rows:
            table = self._with_inherited(table, inherited.slice(0, rows))
        plan = self._last_plan  # Another thread can replace it.
        if plan is None or plan.source != (table.schema, key_column):
            plan = self._last_plan = self._plan(table.schema, key_column)
        if rows and not isinstance(data, (list, tuple)):
            self._check_has_key_column(plan.positions)
        if plan.zoned and not isinstance(data, (list, tuple)):
            self._check_zones(plan, table, origin, self._numpy_columns(data))
        try:
            return self._apply(plan, table, now_ms, allow_pickle)
        except SchemaMismatch as error:
            if isinstance(data, (list, tuple)) and not error.has_wrong_columns:
                row = _find_rejected_row(table, error, lambda part: self._apply(plan, part, now_ms, allow_pickle))
                if row is not None:
                    name_row(error, row)
            raise

    def copy_unchanged(
        self, table: pa.Table | pa.RecordBatch, key_column: str | None, now_ms: int
    ) -> ConvertedTable | None:
        """Checks and copies a small table in one call of the codec, if the last plan shows that nothing else is needed.

        Returns:
            The result of `convert_data`, or None if that method must convert or reject the table.
        """
        plan, given = self._last_plan, table.schema
        if plan is None or not plan.copied or plan.source != (given, key_column):
            return None
        if self._former_names is not None and self._may_translate(given):
            return None
        if given.metadata:
            self._check_pandas_index(table, given)
        batches = table.to_batches() if isinstance(table, pa.Table) else [table]
        if len(batches) != 1:
            return None
        (batch,) = batches
        if plan.not_copied:
            if not is_valid(batch.select(plan.not_copied)):
                return None
            if any(batch.column(plan.positions[name]).null_count < batch.num_rows for name in plan.system):
                return None  # A row has a key or headers.
        schema, copier = self.schema, self._copier
        has_timestamps = self._timestamp_column in plan.positions
        own = batch if plan.is_in_order else batch.select(plan.copied)
        if plan.others and batch.num_rows > _MAX_CACHED_ROWS:
            return None
        for position, name in plan.others.items():  # An untyped table usually omits its keys and headers.
            own = own.add_column(position, name, _cached_nulls(batch.num_rows, name))
        message = copier.snapshot_unchecked(own, _MAX_COPIED_BYTES, None if has_timestamps else now_ms)
        if message is None:
            return None  # The table is large or corrupt.
        if (plan.required or has_timestamps) and any(compress(copier.null_counts(message), self._is_required)):
            return None
        if has_timestamps and batch.num_rows:
            for timestamp in copier.time_range(message, len(schema.declared)):
                check_timestamp(timestamp)
        return ConvertedTable(message, schema, 0, batch.num_rows, message.size, has_timestamps)

    def copy_arrays(self, data: Any, now_ms: int) -> ConvertedTable | None:
        """Works like `copy_unchanged` for the usual dicts of NumPy arrays and lists. See `exact_arrays`."""
        schema = self.schema
        if type(data) is not dict or not schema.typed:
            return None
        if (found := schema.conversion(ExactArrays).buffers(data, _MAX_COPIED_BYTES)) is None:
            return None
        buffers, rows = found
        message = self._copier.snapshot_values(buffers, rows, _MAX_COPIED_BYTES, now_ms)
        return None if message is None else ConvertedTable(message, schema, 0, rows, message.size, False)

    def _apply(self, plan: _Plan, table: pa.Table, now_ms: int, allow_pickle: bool) -> ConvertedTable:
        """Converts the columns that need it, and checks the values. The other columns cost no step in Python."""
        schema = self.schema
        names = schema.names
        is_partial = names.tombstone in plan.system or names.rescued_error in plan.system
        position = plan.positions.get(self._timestamp_column)
        timestamps = self._timestamps(None if position is None else table.column(position), table.num_rows, now_ms)
        kept = _kept_columns(plan, table)
        others = plan.others if kept is not None else dict(enumerate(schema.declared))
        added = {at: self._column(plan, table, name, is_partial, allow_pickle) for at, name in others.items()}
        added[len(schema.declared)] = timestamps
        if not plan.system:
            return _assemble(kept, added, schema, 0, self._topic, has_timestamps=position is not None)

        system = {name: self._column(plan, table, name, True, allow_pickle) for name in plan.system}
        keys, tombstones = system.get(names.key), system.get(names.tombstone)
        if keys is not None and schema.key_column:  # A key that equals the key column is not stored again.
            own = key_bytes(self._column(plan, table, schema.key_column, is_partial, allow_pickle))
            keys = pc.if_else(pc.fill_null(pc.equal(keys, own), False), pa.scalar(None, pa.binary()), keys)
        optional, attributes = used_columns(
            keys,
            system.get(names.headers),
            None if tombstones is None else tombstones.fill_null(False),
            [system[names.rescued_value], system[names.rescued_error]] if names.rescued_error in system else None,
        )
        added.update(enumerate(optional, start=len(schema.declared) + 1))
        converted = _assemble(kept, added, schema, attributes, self._topic, has_timestamps=position is not None)
        if is_partial or (schema.key_column and attributes & HAS_KEYS):
            schema.check_rows(converted.rows)
        return converted

    def _column(self, plan: _Plan, table: pa.Table, name: str, may_be_null: bool, allow_pickle: bool) -> pa.Array:
        """Returns a column in its stored type. A column that the table lacks consists of nulls."""
        kind = self._types[name]
        if may_be_null and not kind.field.nullable:
            kind = _nullable(kind)
        if (position := plan.positions.get(name)) is None:
            if not kind.field.nullable:
                raise _wrong_columns(f"The table lacks column {name!r} ({kind}) of topic {self._topic!r}.")
            is_cached = not self.schema.typed and table.num_rows <= _MAX_CACHED_ROWS
            return _cached_nulls(table.num_rows, name) if is_cached else _missing_column(table.num_rows, kind.storage)
        column = table.column(position)
        if name in plan.unchanged and (kind.field.nullable or not column.null_count):
            return _combine_chunks(column)
        given = table.field(position)
        if not self.schema.typed:
            is_key_column = name == "key" and given.name != "key"
            column = _as_keys(column) if is_key_column else column
            given = pa.field(given.name, column.type)
        return _combine_chunks(cast_column(column, given, kind, self._topic, allow_pickle))

    def _may_translate(self, schema: pa.Schema) -> bool:
        """Returns False if a schema is known to have none of the topic's former names."""
        known = self._last_current_schema
        return known is None or not known.equals(schema)

    def _with_current_names(self, table: pa.Table) -> pa.Table:
        """Translates the former names of columns and of nested fields."""
        if self._former_names is None or not self._may_translate(table.schema):
            return table
        with explaining_conflicts(self._topic):
            fields, columns = self._former_names.translate_columns(
                list(table.schema), table.columns, self._translated_names
            )
        # A table that has only dropped columns keeps its number of rows.
        translated = pa.Table.from_arrays(columns, schema=pa.schema(fields)) if columns else table.select([])
        if translated.schema.equals(table.schema):
            self._last_current_schema = table.schema
        return translated

    def _check_has_key_column(self, columns: Mapping[str, Any]) -> None:
        """Rejects a table without keys for a topic with a key column. Ray Data and Arrow can drop a pandas index."""
        name = self.schema.key_column
        if name and name not in columns and self.schema.names.key not in columns:
            raise _wrong_columns(
                f"The table lacks the key column {name!r} of topic {self._topic!r}. If it is the index of a DataFrame, "
                "call reset_index(). To write records without keys, add the column with nulls."
            )

    def _numpy_columns(self, data: Any) -> set[str | None]:
        """Returns the current names of the NumPy arrays in a dict. Their times are in UTC."""
        columns = data.items() if isinstance(data, Mapping) else ()
        return {self._current_name(str(name)) for name, column in columns if isinstance(column, np.ndarray)}

    def _check_zones(self, plan: _Plan, table: pa.Table, origin: TimeOrigin, in_utc: set[str | None]) -> None:
        for name in plan.zoned:
            if name not in in_utc and (zone := origin.conflicting_zone(name)):
                for chunk in table.column(plan.positions[name]).chunks:
                    if (path := time_zones.find_in_array(chunk, self._types[name])) is not None:
                        raise time_zones.missing_zone([name, *path], self._topic, zone)

    def _check_zones_of_objects(self, name: str, values: Any, origin: TimeOrigin) -> None:
        """Checks a column that has Python objects. Their conversion would give them a zone."""
        kind = self._types.get(self._current_name(name) or "")
        zone = origin.conflicting_zone(name)
        if kind is not None and zone and (path := time_zones.find_in_objects(values, kind)) is not None:
            raise time_zones.missing_zone([name, *path], self._topic, zone)

    def _with_inherited(self, table: pa.Table, inherited: pa.Table) -> pa.Table:
        names = self.schema.names
        columns = {names.headers: inherited["headers"]}
        if not self.schema.key_column:
            columns[names.key] = inherited["key"]
        for name, column in columns.items():
            if not table.schema.get_all_field_indices(name):
                table = table.append_column(name, column)
        return table

    def _from_columns(self, data: Any, key_column: str | None, origin: TimeOrigin) -> pa.Table:
        if isinstance(data, (pa.Table, pa.RecordBatch)):
            self._check_pandas_index(data, data.schema)
            return data if isinstance(data, pa.Table) else pa.Table.from_batches([data])
        if hasattr(data, "columns") and comes_from(data, "pandas"):
            return self._from_pandas(data, key_column, origin)
        if isinstance(data, Mapping) and data:
            return self._from_dict(data, key_column, origin)
        cause = None
        if hasattr(data, "__arrow_c_stream__"):
            try:
                table = export_table(data)
            except SchemaMismatch:
                raise
            except CONVERSION_ERRORS as error:  # For example, a Series is a stream of values instead of rows.
                cause = error
            else:
                return self._from_columns(table, key_column, origin)
        raise _wrong_columns(
            "produce_batch() takes a pyarrow Table, RecordBatch or RecordBatchReader, a DataFrame, a dict of lists or "
            f"arrays, or a list of dicts, not this {type(data).__name__}. Use produce() "
            "for a single record, write_topic() for a Ray dataset, or one call for each chunk of an iterator."
        ) from cause

    def _from_dict(self, data: Mapping[Any, Any], key_column: str | None, origin: TimeOrigin) -> pa.Table:
        """Converts each column by the rules for a table of its library."""
        columns: list[_Column] = []
        has_pandas = False
        for name, column in data.items():
            if isinstance(column, np.ndarray):
                if name == self._timestamp_column and column.dtype == np.object_:
                    self._check_zones_of_objects(name, column, origin)
                columns.append((name, column, _from_numpy))
            elif isinstance(column, pa.ChunkedArray):
                columns.append((name, column, None))
            elif is_pandas_column(column):
                has_pandas = True
                columns.append(self._pandas_column(str(name), pandas_values(column), origin))
            else:
                raise not_a_column(name, column)
        if has_pandas:
            given = {self._current_name(str(name)) for name in data}
            for name, level in named_index_levels(data).items():
                current = self._current_name(name)
                if current not in given and (current in self._fields or name == key_column):
                    columns.append(self._pandas_column(name, level, origin))
        self._check_given_names([name for name, _, _ in columns], key_column)
        return self._from_arrays(columns)

    def _pandas_column(self, name: str, values: Any, origin: TimeOrigin) -> _Column:
        if values.dtype == np.object_:
            self._check_zones_of_objects(name, values, origin)
        return name, values, _from_pandas_array

    def _check_pandas_index(self, table: pa.Table | pa.RecordBatch, schema: pa.Schema) -> None:
        if description := (schema.metadata or {}).get(b"pandas"):
            self._check_lost_index(schema, description)
            self._check_renamed_index(table, description)

    def _check_lost_index(self, schema: pa.Schema, description: bytes) -> None:
        """Rejects a table that lacks a `RangeIndex` of pandas, if the index has a name or the topic has its column.

        Arrow stores only the bounds of such an index. They cannot be used, because the table may have been sliced.
        """
        for index in _index_columns(description):
            if isinstance(index, dict):
                name = index_column_name(index.get("name"), 0, schema.names)
                current = self._current_name(name)
                is_named = current is not None and not name.startswith(_UNNAMED_INDEX_PREFIX)
                if (is_named or current in self._fields) and name not in schema.names:
                    raise SchemaMismatch(
                        f"Column {name!r} was the index of a DataFrame and is missing from the table. Pass "
                        "preserve_index=True to Table.from_pandas, or index=True to DataFrame.to_parquet. To write "
                        "the table without it, call replace_schema_metadata().",
                        has_wrong_columns=True,
                        field=name,
                    )

    def _check_renamed_index(self, table: pa.Table | pa.RecordBatch, description: bytes) -> None:
        """Rejects a named index that looks unnamed, because Arrow has found another column with its name."""
        for stored_name, name in _renamed_indexes(description).items():
            is_ignored = stored_name in table.schema.names and stored_name not in self._fields
            if is_ignored and not (table.schema.names.count(name) == 1 and table[name].equals(table[stored_name])):
                raise _wrong_columns(
                    f"Topic {self._topic!r} has no column {stored_name!r}, which was the index {name!r} of a "
                    "DataFrame. Drop the column, or give it the name of a column of the topic."
                )

    def _current_name(self, name: str) -> str | None:
        """Returns the name that a column has now, or None if it was dropped."""
        return name if self._former_names is None else self._former_names.current.get(name, name)

    def _with_current_fields(self, name: str, column: Any) -> Any:
        """Translates the former names inside the Python objects of a column. Arrow data is translated later."""
        nested = None if self._former_names is None else self._former_names.nested.get(name)
        if nested is None or not (isinstance(column, list) or column.dtype == np.object_):
            return column
        translated = column.copy()
        with explaining_conflicts(self._topic):
            for position, value in enumerate(column):
                translated[position] = nested.translate_value(value, self._translated_names)
        return translated

    def _from_arrays(self, columns: list[_Column]) -> pa.Table:
        """Builds a table from named columns."""
        names = [str(name) for name, _, _ in columns]
        arrays = []
        fields = []
        for name, (_, column, convert) in zip(names, columns, strict=True):
            if convert is None:
                arrays.append(column)
                fields.append(pa.field(name, column.type))
                continue
            current = self._current_name(name)
            if current is None:  # The column only keeps the number of rows.
                self._translated_names.add(name)
                arrays.append(pa.nulls(len(column)))
                fields.append(pa.field(name, pa.null()))
                continue
            kind = self._types.get(current)
            column = self._with_current_fields(current, column)
            with explaining_rejections(name, self._topic, names_row=True):
                is_timestamp = name == self._timestamp_column
                arrays.append(convert(_with_local_zone(column), None) if is_timestamp else convert(column, kind))
            if kind is not None and kind.has_pickles:  # The field marks the values as already pickled.
                fields.append(kind.to_field().with_name(name))
                arrays[-1] = to_declared(pa.chunked_array(arrays[-1:]), kind)
            else:
                fields.append(pa.field(name, arrays[-1].type))
        if len(set(map(len, arrays))) > 1:
            other = next(at for at, array in enumerate(arrays) if len(array) != len(arrays[0]))
            raise SchemaMismatch(
                f"The columns for topic {self._topic!r} differ in length: {names[0]!r} has {len(arrays[0])} rows, and "
                f"{names[other]!r} has {len(arrays[other])}. Pass one value for each row in every column, with None "
                "for a missing one."
            )
        return pa.Table.from_arrays(arrays, schema=pa.schema(fields))

    def _from_pandas(self, frame: Any, key_column: str | None, origin: TimeOrigin) -> pa.Table:
        names = [str(name) for name in frame.columns.tolist()]
        columns = list(zip(names, column_arrays(frame), strict=True))
        for level, level_name in enumerate(frame.index.names):
            name = index_column_name(level_name, level, names)
            current = self._current_name(name)
            is_metadata = name in self.schema.names.computed
            if current is None or current in self._fields or name == key_column or is_metadata:
                columns.append((name, frame.index.get_level_values(level)))
            elif level_name is not None and not _repeats_a_column(frame, level):
                raise self._unknown_index(level_name)
        self._check_given_names([name for name, _ in columns], key_column)
        return self._from_arrays([self._pandas_column(name, values, origin) for name, values in columns])

    def _unknown_index(self, name: Any) -> SchemaMismatch:
        return SchemaMismatch(
            f"Topic {self._topic!r} has no column for the index {name!r} of the DataFrame. Remove the index with "
            f"reset_index({name!r}, drop=True). To store it, write to a typed topic that has a column for it, whose "
            "name no column of the DataFrame has.",
            has_wrong_columns=True,
            field=str(name),
        )

    def _from_dicts(self, rows: Sequence[Any], key_column: str | None) -> pa.Table:
        """Converts each value as `produce` would. A value that a row lacks is null."""
        if not rows:
            return self.schema.stored().empty_table()
        if self._key_serializer is not None and key_column == "value":
            raise SerializationError(
                "key_column='value' cannot be used with a key_serializer. Put the keys in a column named 'key'."
            )
        names: dict[str, None] = {}
        rows = [unpack_instance(row) for row in rows]
        for position, row in enumerate(rows):
            if not isinstance(row, Mapping):
                error = _wrong_columns(
                    f"The list for produce_batch() must contain dicts or event instances, not {type(row).__name__}. "
                    "Use produce() for a single record."
                )
                raise name_row(error, position)
            names.update(dict.fromkeys(row))
        names = {name: None for name in names if name == key_column or not self._is_unnamed_index(str(name))}
        # A table without columns has no rows, and an untyped topic requires the column `value`.
        required = self.schema.stored().field(0 if self.schema.typed else "value")
        if not names or (not self.schema.typed and names.keys() <= {*self._fields, key_column}):
            names.setdefault(required.name)
        try:
            self._check_given_names(names, key_column)
        except SchemaMismatch as error:
            unknown = min(self._unknown_names(names, key_column))
            name_row(error, next(at for at, row in enumerate(rows) if unknown in map(str, row)))
            raise
        columns: list[_Column] = []
        for name in names:
            values = [row.get(name) for row in rows]
            convert = timestamp_ms if name == self._timestamp_column else self._serializer_of(name, key_column)
            if convert is not None:
                values = [None if value is None else convert(value) for value in values]
            columns.append((name, values, _from_list))
        return self._from_arrays(columns)

    def _is_unnamed_index(self, name: str) -> bool:
        """Returns whether a column has the labels of a DataFrame's rows, and the topic does not store those."""
        return name.startswith(_UNNAMED_INDEX_PREFIX) and self._current_name(name) not in self._fields

    def _serializer_of(self, name: str, key_column: str | None) -> Serializer | None:
        if name == "value" and not self.schema.typed:
            return self._value_serializer
        return self._key_serializer if name in (self.schema.names.key, key_column) else None

    def _check_serialized(self, table: pa.Table, key_column: str | None) -> None:
        """Rejects a column that would need a serializer. Serializers apply only to a list of dicts."""
        for field in table.schema:
            kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
            if self._serializer_of(field.name, key_column) and not (pa.types.is_null(kind) or is_text_or_bytes(kind)):
                raise SerializationError(
                    f"The {'value' if field.name == 'value' else 'key'}_serializer cannot be applied to column "
                    f"{field.name!r} ({format_type(kind)}) of a table. Pass table.to_pylist(), or convert the column "
                    "to bytes or strings."
                )

    def _plan(self, schema: pa.Schema, key_column: str | None) -> _Plan:
        """Decides what to do with each column, and rejects a table with the wrong columns."""
        self._translated_names.update(name for name in schema.names if name in self.schema.names)
        positions: dict[str, int] = {}
        types = schema.types
        is_from_reader = has_position(schema.names, self.schema.names)
        for position, (name, kind) in enumerate(zip(schema.names, types, strict=True)):
            is_position = is_from_reader and self._is_position(name, kind)
            is_label = is_position or name.startswith(_UNNAMED_INDEX_PREFIX)
            if is_label and name not in self._fields and name != key_column:
                continue
            if name in positions:
                raise _wrong_columns(f"The table has two columns named {name!r}. Rename one of them.")
            positions[name] = position
        if not self.schema.typed and key_column is not None and key_column != "key":
            _move_key_column(positions, key_column)
        self._check_names(positions)
        declared = self.schema.declared
        unchanged = {name for name, at in positions.items() if is_stored_unchanged(types[at], self._types[name])}
        kept = {name: positions[name] for name in declared if name in unchanged}
        required = [position for name, position in kept.items() if not declared[name].field.nullable]
        others = {position: name for position, name in enumerate(declared) if name not in kept}
        system = positions.keys() - {*declared, self._timestamp_column}
        rescued = {self.schema.names.rescued_value, self.schema.names.rescued_error}
        system |= rescued if system & rescued else set()
        zoned = [name for name in positions if name not in unchanged and time_zones.has_zone(self._types[name].storage)]
        order = list(kept.values())
        names = self.schema.names
        needs_no_conversion = unchanged == positions.keys() and system <= {names.key, names.headers}
        copied, not_copied = [], []
        if needs_no_conversion and not (self.schema.typed and others):
            copied = [positions[name] for name in (*declared, self._timestamp_column) if name in positions]
            not_copied = sorted({*range(len(schema))}.difference(copied))
        source = schema, key_column
        is_in_order = copied == [*range(len(schema))]
        return _Plan(
            source, positions, unchanged, order, required, others, system, zoned, copied, not_copied, is_in_order
        )

    def _check_given_names(self, names: Collection[Any], key_column: str | None) -> None:
        """Rejects unknown names before any column is built. Rows that each have their own key would fill a square."""
        if unknown := self._unknown_names(names, key_column):
            self._check_names(unknown | (self._fields.keys() & {self._current_name(str(name)) for name in names}))

    def _unknown_names(self, names: Collection[Any], key_column: str | None) -> set[str]:
        current = {name for given in names if (name := self._current_name(str(given))) is not None}
        # `_plan` decides about the other names, because it may depend on their types.
        unknown = current.difference(self._fields, self.schema.names.computed, [key_column])
        return {name for name in unknown if not name.startswith(_UNNAMED_INDEX_PREFIX)}

    def _check_names(self, columns: Collection[str]) -> None:
        """Rejects a column that the topic does not have, and a table without values for an untyped topic."""
        if not self.schema.typed and "value" not in columns:
            raise _wrong_columns(
                f"Topic {self._topic!r} is untyped, so the table must have a column named 'value'. To store your "
                "own columns, create a topic with a schema."
            )
        if unknown := set(columns) - self._fields.keys():
            hint = "" if self.schema.typed else " (an untyped topic has only key, value, headers and timestamp)"
            advice = ADD_COLUMN if self.schema.typed else "create a topic that has it"
            message = f"Topic {self._topic!r} has no column {min(unknown)!r}{hint}. Drop the column, or {advice}."
            if min(unknown) in (names := self.schema.names).computed:
                message += f" A reader's metadata is ignored only with both {names.partition!r} and {names.offset!r}."
            raise _wrong_columns(message)

    def _is_position(self, name: str, kind: pa.DataType) -> bool:
        """Returns whether a column can be one that a consumer has added, such as `offset`.

        Ignoring those columns lets you produce a table that you have read from another topic.
        """
        if name not in self.schema.names.computed:
            return False
        kind = kind.value_type if pa.types.is_dictionary(kind) else kind
        has_expected_type = is_text_or_bytes if name == self.schema.names.topic else pa.types.is_integer
        return bool(pa.types.is_null(kind) or has_expected_type(kind))

    def _timestamps(self, column: pa.ChunkedArray | None, rows: int, now_ms: int) -> pa.Array:
        if column is None:
            return (_cached_timestamps if rows <= _MAX_CACHED_ROWS else _equal_timestamps)(rows, now_ms)
        if column.type != TIMESTAMP_TYPE:  # A stage passes on the column of its input, which has this type.
            column = self._cast_timestamps(column)
        if column.null_count:
            column = column.fill_null(pa.scalar(now_ms, TIMESTAMP_TYPE))
        timestamps = _combine_chunks(column)
        if rows:
            values = int64_values(timestamps)
            check_timestamp(values.item(values.argmin()))
            check_timestamp(values.item(values.argmax()))
        return timestamps

    def _cast_timestamps(self, column: pa.ChunkedArray) -> pa.ChunkedArray:
        try:
            if pa.types.is_integer(column.type):
                column = column.cast(pa.int64())
            elif pa.types.is_timestamp(column.type):
                # Rounding in UTC avoids errors for local times that are ambiguous at the end of daylight saving time.
                column = column.cast(pa.timestamp(column.type.unit, "UTC"))
                column = pc.floor_temporal(column, unit="millisecond").cast(TIMESTAMP_TYPE)
            return cast_column(
                column, pa.field(self._timestamp_column, column.type), plain_column(TIMESTAMP_TYPE), self._topic
            )
        except (pa.ArrowException, SchemaMismatch) as error:
            if isinstance(error.__cause__, TimeInWrongUnit):
                raise
            raise SchemaMismatch(
                f"Column {self._timestamp_column!r} sets the timestamps of the records in topic {self._topic!r}, but "
                f"its {format_type(column.type)} values are not times or milliseconds since the epoch. "
                "To store the column "
                "unchanged, create a topic whose schema includes it."
            ) from error


def _find_rejected_row(table: pa.Table, error: SchemaMismatch, convert: Callable[[pa.Table], object]) -> int | None:
    """Returns the first row that alone causes the error of the whole table, or None. It halves the table to find it."""

    def has_error(start: int, end: int) -> bool:
        try:
            convert(table[start:end])
        except RayQueueError as found:
            return found.args == error.args
        return False

    start, end = 0, table.num_rows
    while end - start > 1:
        middle = (start + end) // 2
        start, end = (start, middle) if has_error(start, middle) else (middle, end)
    return start if has_error(start, end) else None


def _kept_columns(plan: _Plan, table: pa.Table) -> pa.RecordBatch | None:
    """Returns the plan's kept columns as one batch, or None if each column of the table needs its own step."""
    if len(plan.kept) <= len(plan.others):
        return None  # Adding a column to a batch takes time in proportion to the columns that it already has.
    if plan.required and table.select(plan.required).drop_null().num_rows != table.num_rows:
        return None
    selected = table if plan.kept == [*range(table.num_columns)] else table.select(plan.kept)
    batches = selected.to_batches()
    if len(batches) > 1:
        batches = selected.combine_chunks().to_batches()
    return batches[0] if len(batches) == 1 else None


def _assemble(
    kept: pa.RecordBatch | None,
    added: dict[int, pa.Array],
    schema: LogSchema,
    attributes: int,
    topic: str,
    has_timestamps: bool,
) -> ConvertedTable:
    """Builds a stored batch. `added` has the columns that `kept` lacks, by their positions in ascending order."""
    stored = schema.stored(attributes)
    if kept is None:
        batch = pa.RecordBatch.from_arrays(list(added.values()), schema=stored)
    else:
        batch = kept
        for position, array in added.items():
            batch = batch.add_column(position, "", array)
    check_text(batch, stored, topic)
    max_size = max(_MAX_COPIED_BYTES, len(stored) * _MIN_SHARED_COLUMN_BYTES)
    if (message := copier_of(schema, attributes).snapshot(batch, max_size)) is not None:
        return ConvertedTable(message, schema, attributes, batch.num_rows, message.size, has_timestamps)
    if kept is not None:
        batch = pa.RecordBatch.from_arrays(batch.columns, schema=stored)
    size = pa.ipc.get_record_batch_size(batch)
    return ConvertedTable(batch, schema, attributes, batch.num_rows, size, has_timestamps)


def has_position(columns: Iterable[str], names: MetadataColumns) -> bool:
    """Returns whether a table has the position of each record. Otherwise `offset` or `topic` may be the user's."""
    given = set(columns)
    # The second form is a reader's table for a topic that declares a column `partition` or `offset`.
    return {names.partition, names.offset} <= given or {"topic", "partition", "offset"} <= given


def _repeats_a_column(frame: Any, level: int) -> bool:
    """Returns whether a level of the index equals the column with its name, as after `set_index(drop=False)`."""
    values = frame.index.get_level_values(level)
    return values.name in frame.columns and values.to_series(index=frame.index).equals(frame[values.name])


def _with_local_zone(timestamps: Any) -> Any:
    """Gives Python's datetimes in the column for the records' timestamps their zone. Arrow would take them for UTC."""
    if isinstance(timestamps, list) or timestamps.dtype != np.object_:
        return timestamps
    return np.fromiter((aware_datetime(one) if type(one) is datetime else one for one in timestamps), object)


def _move_key_column(positions: dict[str, int], key_column: str) -> None:
    if key_column not in positions:
        raise SchemaMismatch(f"key_column={key_column!r} is not a column of the table ({', '.join(positions)}).")
    if "key" in positions:
        raise SchemaMismatch(
            f"The table has a column named 'key', and key_column={key_column!r} is also given. Use only one of them."
        )
    positions["key"] = positions[key_column] if key_column == "value" else positions.pop(key_column)


def _as_keys(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Prepares the `key_column` of a table for its cast to bytes."""
    if pa.types.is_dictionary(column.type):
        column = decode_dictionary(column)
    if pa.types.is_integer(column.type):
        column = pa.chunked_array([_to_big_endian(chunk) for chunk in column.chunks], pa.binary())
    return column


@lru_cache(maxsize=16)
def _index_columns(pandas_metadata: bytes) -> list[Any]:
    return list((json.loads(pandas_metadata) or {}).get("index_columns", ()))


@lru_cache(maxsize=16)
def _renamed_indexes(pandas_metadata: bytes) -> dict[str, str]:
    """Returns the named levels of an index that Arrow stores under a name such as `__index_level_0__`, by that name."""
    names = {one.get("field_name"): one.get("name") for one in (json.loads(pandas_metadata) or {}).get("columns", ())}
    return {
        stored: name
        for stored, name in names.items()
        if name not in (None, stored) and str(stored).startswith(_UNNAMED_INDEX_PREFIX)
    }


def _equal_timestamps(rows: int, now_ms: int) -> pa.Array:
    return pa.Array.from_buffers(TIMESTAMP_TYPE, rows, [None, pa.py_buffer(struct.pack("q", now_ms) * rows)])


# Several small tables arrive within one millisecond.
_cached_timestamps = lru_cache(maxsize=1)(_equal_timestamps)


@lru_cache(maxsize=16)
def _cached_nulls(rows: int, name: str) -> pa.Array:
    """Returns a null column of an untyped topic. Successive tables often have the same length and no keys."""
    return nulls(rows, DEFAULT_SCHEMA.field(name).type)


@lru_cache(maxsize=1024)
def _nullable(column: ColumnType) -> ColumnType:
    return ColumnType(column.field.with_nullable(True))


def _from_list(values: list[Any], column: ColumnType | None) -> pa.Array:
    """Converts Python values to the type of their column. Arrow infers the type if the topic lacks the column."""
    if column is not None:
        return exact_array(values, column)
    _check_is_flat(values)
    return pa.array(nested_as_numpy(values))


def _check_is_flat(values: Iterable[Any]) -> None:
    """Rejects nested keys, times and positions. Arrow would infer a type of any depth, with a field for every name."""
    for kind in set(map(type, values)):
        if issubclass(kind, (dict, list)):
            raise TypeError(f"it needs single values, not a {kind.__name__}")


def _nan_is_null(column: ColumnType | None) -> bool:
    """Returns whether NaN in a DataFrame or a NumPy batch is a missing value. Neither has a null for floats."""
    return column is None or column.field.nullable


def _from_pandas_array(array: Any, column: ColumnType | None) -> pa.Array:
    """Converts a result of `column_arrays` or a level of an index."""
    if column is not None and column.has_pickles:
        return exact_array(array.tolist() if isinstance(array, np.ndarray) else list(array), column)
    is_numpy = isinstance(array.dtype, np.dtype)
    if column is not None and (array.dtype.kind == "O" if is_numpy else array.dtype.name == "python_object()"):
        import pandas as pd

        values = np.asarray(array, object).copy()  # With pandas 2.2, `np.array` returns the memory of an index.
        if _nan_is_null(column):
            values[np.asarray(pd.isna(array))] = None
        return exact_array(values.tolist(), column)
    if is_numpy and array.dtype.kind == "O":
        _check_is_flat(array)
    is_float = is_numpy and array.dtype.kind == "f"
    return pa.array(array, from_pandas=not is_float or _nan_is_null(column))


def _from_numpy(array: np.ndarray[Any, Any], column: ColumnType | None) -> pa.Array:
    if array.ndim == 0:
        raise UnfitValue(
            "the array has no dimensions", "Pass one value for each row, or use produce() for a single record."
        )
    if array.dtype == np.object_:
        return _from_list(array.tolist(), column)
    tensor = None if column is None else column.tensor
    # Arrow would take an array with fewer dimensions for the storage of the tensors.
    is_unusual_tensor = tensor is not None and (array.dtype.kind in "mMU" or array.ndim - 1 != tensor.ndim)
    if column is not None and (column.has_pickles or is_unusual_tensor):
        return exact_array(list(array), column)
    if column is not None and array.dtype.kind in "mM" and not _has_time_unit_of_arrow(array):
        return exact_array(list(array), column)
    flat = array.reshape(-1)
    if array.dtype.kind in "SUT":  # Arrow would end each string at its first zero byte.
        values = pa.array(flat.tolist(), pa.binary() if array.dtype.kind == "S" else pa.string())
    else:
        native = flat if flat.dtype.isnative else flat.astype(flat.dtype.newbyteorder("="))
        if array.ndim == 1 and array.dtype.kind == "f" and _nan_is_null(column) and np.isnan(native).any():
            native = np.ma.masked_where(np.isnan(native), native)
        values = pa.array(native)
    for length in reversed(array.shape[1:]):
        if length == 0:
            raise wrong_shape(f"the shape {array.shape} has an empty dimension")
        values = pa.FixedSizeListArray.from_arrays(values, length)
    return values


def _has_time_unit_of_arrow(times: np.ndarray[Any, Any]) -> bool:
    """Returns whether `pa.array` converts NumPy's times exactly. It ignores the multiple of a unit such as `10s`."""
    if times.dtype == np.dtype("M8[D]"):
        return bool((abs(times[~np.isnat(times)].astype(np.int64)) < 2**31).all())
    unit, multiple = np.datetime_data(times.dtype)
    return multiple == 1 and unit in ("s", "ms", "us", "ns")


def index_column_name(name: Any, level: int, column_names: list[str]) -> str:
    """Returns the name that Arrow gives to a level of a DataFrame's index."""
    return f"{_UNNAMED_INDEX_PREFIX}{level}__" if name is None or str(name) in column_names else str(name)


def _to_big_endian(column: pa.Array) -> pa.Array:
    data = column.fill_null(0).to_numpy(zero_copy_only=False).astype(">u8" if column.type == pa.uint64() else ">i8")
    keys = pa.Array.from_buffers(pa.binary(8), len(column), [None, pa.py_buffer(data.tobytes())]).cast(pa.binary())
    return pc.if_else(column.is_valid(), keys, pa.scalar(None, pa.binary())) if column.null_count else keys


def _combine_chunks(column: pa.ChunkedArray) -> pa.Array:
    if column.num_chunks == 1:
        return column.chunk(0)
    combined = column.combine_chunks()
    if isinstance(combined, pa.ChunkedArray):
        raise SchemaMismatch(f"A column of {column.nbytes} bytes does not fit into one array. Produce smaller tables.")
    return combined


def _missing_column(rows: int, kind: pa.DataType) -> pa.Array:
    """Returns the nulls of a column that a table omits. They take memory only when a part of the table is copied.

    Arrow would write all of their zeros, which are 20 GB for 50,000 embeddings of 400 KB.
    """
    types = pa.types
    if types.is_null(kind) or rows * null_size(kind) <= _MAX_WRITTEN_NULL_BYTES:
        return nulls(rows, kind)
    buffers = [_untouched_zeros(-(-rows // 8))]
    children = None
    if types.is_fixed_size_list(kind):
        children = [_missing_column(rows * kind.list_size, kind.value_type)]
    elif types.is_struct(kind):
        children = [_missing_column(rows, field.type) for field in kind]
    elif types.is_primitive(kind) or isinstance(kind, pa.FixedSizeBinaryType):
        buffers.append(_untouched_zeros(-(-rows * kind.bit_width // 8)))
    else:
        return nulls(rows, kind)
    return pa.Array.from_buffers(kind, rows, buffers, rows, children=children)


def _untouched_zeros(size: int) -> pa.Buffer:
    """Returns zeros for which the kernel neither reserves nor allocates memory, because they cannot be written."""
    return pa.py_buffer(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ))
