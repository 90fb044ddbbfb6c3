"""Validation of the rows that `produce` receives for a typed topic, and of the lists that `produce_batch` receives."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, MappingView, Sequence
from copy import deepcopy
from datetime import date, time, timedelta
from numbers import Number
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from rayqueue.client.conversion.casts import check_values
from rayqueue.client.conversion.foreign_tensors import as_numpy
from rayqueue.client.conversion.python_values import (
    MAX_SMALL_BYTES,
    Encoded,
    build_array,
    converters_for,
    exact_array,
    number_dtype,
)
from rayqueue.client.conversion.rejections import (
    ADD_COLUMN,
    CONVERSION_ERRORS,
    explaining_conflicts,
    explaining_rejections,
)
from rayqueue.client.conversion.value_sizes import FIXED_SIZE_CLASSES, fixed_size, measure_for, size_of_null
from rayqueue.common.format import codec
from rayqueue.common.format.codec.layouts import describe_message
from rayqueue.common.format.codec.types import EncodedRow, FieldLayout, RowWriter
from rayqueue.common.format.schema.column_types import (
    ColumnType,
)
from rayqueue.common.format.schema.log_schema import LogSchema, parse_key
from rayqueue.common.format.schema.row_sizes import row_sizes
from rayqueue.common.util.class_fields import CLASS_KINDS
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.instance_values import unpack_instance
from rayqueue.errors import SchemaMismatch

type _Unpacker = Callable[[Any], Any]

# The estimated size of a row is at most this multiple of its stored size, because it rounds bits up to bytes.
_MAX_ESTIMATE_FACTOR = 16
_SCALAR_TYPES = frozenset({int, float, str, bytes, bool, type(None)})
_IMMUTABLE_TYPES = (date, time, timedelta, str, bytes, pa.Scalar, pa.Array, pa.ChunkedArray, Number)


class TypedValue(msgspec.Struct, gc=False):
    """The validated value of one record of a typed topic.

    Attributes:
        schema: The schema version whose names `row` uses.
        row: The columns. A tombstone has at most the key column.
    """

    schema: LogSchema
    row: dict[str, Any]
    is_tombstone: bool = False


class RowValidator:
    """Validates each row of a typed topic when it is produced, so that an invalid row cannot fail a whole batch.

    Args:
        schema: The version of the topic's schema.
        topic: The topic's name, for error messages.
        keeps_dicts: Whether `validate_record` must return a `TypedValue`, because the caller reads its columns.
        translated_names: A set that receives the former names in the rows. See `FormerNames.note_translation`.

    Attributes:
        writer: The extension's writer, which validates the usual rows, or None.
    """

    def __init__(
        self, schema: LogSchema, topic: str, keeps_dicts: bool = False, translated_names: set[str] | None = None
    ) -> None:
        self.schema = schema
        self.writer = None if keeps_dicts else _create_writer(schema)
        self._topic = topic
        self._types = schema.declared
        self._unpack = _struct_unpacker(self._types.values())
        self._names = frozenset(self._types)
        self._former_names = schema.former_names
        self._translated_names = translated_names
        self._columns = [
            (name, column.field.nullable, converters_for(column), fixed_size(column), measure_for(column))
            for name, column in self._types.items()
        ]
        self._null_sizes = {name: size_of_null(column) for name, column in self._types.items()}

    def validate(self, row: Any, is_partial: bool = False) -> tuple[dict[str, Any], int]:
        """Returns a copy of the row that shares no mutable value with it, and its approximate size in bytes.

        The copy has the current names of the fields. With `is_partial`, the row may lack required columns.

        Raises:
            SchemaMismatch: The row is not a dict, or a column is unknown, is missing or has another type.
        """
        if type(row) is not dict and not isinstance(row, Mapping):
            raise SchemaMismatch(
                f"Topic {self._topic!r} is typed, so the value must have the columns {', '.join(self._types)}. Pass a "
                f"dict, or an instance of {CLASS_KINDS}, not {type(row).__name__}."
            )
        if self._former_names is not None:
            with explaining_conflicts(self._topic):
                row = self._former_names.translate_value(row, self._translated_names)
        if not self._names.issuperset(row):
            unknown = row.keys() - self._names
            raise SchemaMismatch(
                f"Topic {self._topic!r} has no column {min(map(str, unknown))!r}. Its columns are "
                f"{', '.join(self._types)}. Drop the column, or {ADD_COLUMN}."
            )
        copy = {**row}
        size = 0
        for name, nullable, converters, usual_size, measure in self._columns:
            given = value = copy.get(name)
            try:
                if given is not None:
                    value = copy[name] = converters[type(given)](given)
                if usual_size is not None and isinstance(value, FIXED_SIZE_CLASSES):  # This saves a call of `measure`.
                    size += usual_size
                elif value is None:
                    size += self._null_sizes[name]
                elif (value_size := measure(value)) is not None:
                    size += value_size
                else:
                    copy[name], value_size = _check_with_arrow(value, self._types[name])
                    size += value_size
            except CONVERSION_ERRORS:
                with explaining_rejections(name, self._topic):
                    exact_array([given], self._types[name])  # This finds the nested field that has the value.
                    raise
            if value is None and not nullable and not is_partial:
                raise SchemaMismatch(
                    f"Column {name!r} of topic {self._topic!r} is not nullable and requires a value.", field=name
                )
        return copy, size

    def validate_record(self, row: Any, key: Any) -> tuple[TypedValue | EncodedRow, int]:
        """Returns the value of a record and its approximate size in bytes.

        Args:
            row: A dict, an instance of an event's class, or None for a tombstone.
            key: For a topic with a key column, the key that the caller gave, or None.

        Raises:
            SchemaMismatch: The row is invalid, or the key does not match the key column.
        """
        name = self.schema.key_column
        if row is None:
            copy, size = self.validate({} if key is None else {name: self._key_value(key)}, is_partial=True)
            return TypedValue(self.schema, copy, True), size
        if type(row) is not dict:
            row = self._unpack(row)
        encoded = None if self.writer is None else self.writer.encode(row)
        if encoded is not None and (key is None or _is_same_key(key, row.get(name))):
            return encoded, encoded.size
        copy, size = self.validate(row)
        if key is not None and self.validate({name: self._key_value(key)}, is_partial=True)[0][name] != copy.get(name):
            raise SchemaMismatch(
                f"The key {key!r:.60} differs from the key column {name!r} of topic {self._topic!r}. Omit the key."
            )
        return TypedValue(self.schema, copy), size

    def append_list(
        self, records: codec.RecordBuffer, rows: Sequence[Any], key_name: str, max_size: int, requires_key: bool
    ) -> bool:
        """Adds the rows of a list to a buffer, as `produce` does with its usual arguments. The topic may be untyped.

        The method never rejects a row. It returns False if one is not in its usual form, and `TableConverter` then
        converts or rejects the whole list.

        Args:
            records: A buffer that no other thread uses.
            rows: Dicts or instances of event classes, which can have the metadata columns for keys, headers and times.
            key_name: The name of the column with the record's key.
            max_size: The size of the largest record, in bytes.
            requires_key: Whether each record needs a key.
        """
        schema, writer = self.schema, self.writer
        metadata_names = (key_name, schema.names.headers, schema.names.timestamp)
        now_ms = wall_ms()
        for row in rows:
            if type(row) is not dict and type(row := self._unpack(row)) is not dict:
                return False
            key = headers = timestamp = None
            if writer is None or (value := writer.encode(row)) is None:
                columns = row.copy()
                key, headers, timestamp = [columns.pop(name, None) for name in metadata_names]
                if self._translated_names is not None:
                    self._translated_names.update(row.keys() & metadata_names)
                value = columns.pop("value", None) if writer is None else writer.encode(columns)
                if writer is None and columns:
                    return False
            if requires_key and key is None and row.get(schema.key_column) is None:
                return False
            if (
                records.append(value, key, None, headers, now_ms if timestamp is None else timestamp, None, max_size)
                < 0
            ):
                return False
        return True

    def stored_size(self, row: Any, value: TypedValue | EncodedRow, estimate: int, limit: int) -> int:
        """Returns the size with which the leader counts a row, or the estimate if the row cannot be within a limit.

        Args:
            row: The argument of `validate_record`.
            value: The value that it has returned.
            estimate: The size that it has returned, which is never too low.
            limit: The size of the largest record, in bytes.
        """
        if estimate > _MAX_ESTIMATE_FACTOR * limit:
            return estimate  # The nulls of a row can take much more memory in a column.
        copy = value.row if isinstance(value, TypedValue) else self.validate(unpack_instance(row))[0]
        return math.ceil(row_sizes(to_columns(self.schema, [copy]))[0])

    def _key_value(self, key: Any) -> Any:
        """Returns the value of the key column for a key, which can also be the bytes that Kafka clients use."""
        name = self.schema.key_column
        try:
            return parse_key(key, self._types[name].storage) if isinstance(key, bytes) else key
        except ValueError as error:
            raise SchemaMismatch(f"The key does not fit column {name!r} of topic {self._topic!r}: {error}.") from error


def to_columns(schema: LogSchema, rows: Sequence[Mapping[str, Any]]) -> list[pa.Array]:
    """Converts results of `RowValidator.validate` to the topic's columns, without `timestamp`."""
    return [build_array([row.get(name) for row in rows], column.storage) for name, column in schema.declared.items()]


def _create_writer(schema: LogSchema) -> RowWriter | None:
    def with_converters(field: FieldLayout, column: ColumnType) -> FieldLayout:
        children = tuple(map(with_converters, field.children, column.children))
        field = replace(field, converters=converters_for(column), as_numpy=as_numpy, dtype=number_dtype(column))
        return replace(field, null_size=size_of_null(column), children=children)

    columns = schema.declared
    if not schema.typed or (layout := describe_message(columns.values())) is None:
        return None
    row = replace(layout.row, children=tuple(map(with_converters, layout.row.children, columns.values())))
    key_column = list(columns).index(schema.key_column) if schema.key_column else -1
    # The extension copies text and bytes, whereas a `TypedValue` refers to them. That is faster for a larger row.
    return codec.row_writer(replace(layout, row=row, key_column=key_column, max_value_bytes=MAX_SMALL_BYTES), schema)


def _struct_unpacker(columns: Iterable[ColumnType]) -> _Unpacker:
    """Returns the function that converts an instance and the instances in its structs to dicts.

    The extension's writer accepts only dicts and lists, and the general conversion takes 30 times as long.
    """
    nested = {column.field.name: unpack for column in columns if (unpack := _unpacker(column)) is not None}

    def unpack_fields(value: Any) -> Any:
        fields = unpack_instance(value)
        if fields is not value:
            for name, unpack in nested.items():
                if name in fields:
                    fields[name] = unpack(fields[name])
        return fields

    return unpack_fields if nested else unpack_instance


def _unpacker(column: ColumnType) -> _Unpacker | None:
    if column.extension or not column.children:
        return None
    if pa.types.is_struct(column.storage):
        return _struct_unpacker(column.children)
    if pa.types.is_map(column.storage):
        if (unpack_item := _unpacker(column.children[0].children[1])) is None:
            return None
        return lambda value: {key: unpack_item(value[key]) for key in value} if type(value) is dict else value
    if (unpack := _unpacker(column.children[0])) is None:
        return lambda items: list(items) if type(items) in (set, frozenset) else items
    return lambda items: list(map(unpack, items)) if type(items) in (list, tuple, set, frozenset) else items


def _is_same_key(key: Any, value: Any) -> bool:
    return type(key) is type(value) and type(key) in (str, int, bytes) and key == value


def _check_with_arrow(prepared: Any, column: ColumnType) -> tuple[Any, int]:
    """Validates an unusual result of a converter, and returns a copy for `build_array` and its size."""
    if type(prepared) is Encoded:
        row = prepared.row
        if prepared.has_only_numbers:
            return prepared, row.get_total_buffer_size()
    else:
        prepared = _snapshot(prepared)
        row = pa.array([prepared], column.storage)
    if column.children:
        check_values(row, column)
    return prepared, row.get_total_buffer_size() if type(prepared) is Encoded else row.nbytes


def _snapshot(value: Any) -> Any:
    """Copies everything mutable in a value, because the row is encoded after `produce` has returned."""
    if type(value) in _SCALAR_TYPES or isinstance(value, _IMMUTABLE_TYPES):
        return value
    if isinstance(value, bytearray):  # The copy is not `bytes`, because a buffer can also be a list of numbers.
        return bytearray(value)
    if isinstance(value, memoryview):
        return bytearray(value) if value.format == "B" else np.array(value, order="C").data
    if isinstance(value, (list, tuple)):
        items = value if _SCALAR_TYPES.issuperset(map(type, value)) else map(_snapshot, value)
        return list(items) if isinstance(value, list) else tuple(items)
    if isinstance(value, Mapping):
        return {key: _snapshot(item) for key, item in value.items()}
    # The `copy` method of an array or a Series of objects would share the items.
    if getattr(value, "dtype", None) == np.object_ or isinstance(value, (Iterator, MappingView)):
        return [_snapshot(item) for item in value]
    return value.copy() if isinstance(value, np.ndarray) else deepcopy(value)
