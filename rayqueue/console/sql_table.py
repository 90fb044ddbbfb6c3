"""The names and types under which DuckDB sees the columns of a topic.

DuckDB ignores the case of ASCII letters even in quoted names. Of two names that differ only in case, it would silently
read the first for both. This module therefore renames both, so that the ambiguous name fails. It also replaces the
types that DuckDB would reject or round.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import pyarrow as pa

from rayqueue.client.conversion.record_layout import KEY
from rayqueue.common.format.json.json_columns import json_values
from rayqueue.common.format.schema.column_types import UUID, ColumnType, children_of, with_children, with_fields
from rayqueue.console.records import OFFSET, PARTITION, TIMESTAMP, StorageLayout

_METADATA_COLUMNS = {PARTITION: "partition", OFFSET: "offset", TIMESTAMP: "timestamp"}
_SYSTEM_COLUMNS = ("key", "headers", "tombstone", "rescued_value", "rescued_error")

# Most keys and values are text or JSON. The text columns are null where the bytes are not UTF-8.
_HEADER_TEXT = "lambda h: {name: h.key, value: try(decode(h.value))}"
_UNTYPED_SELECT_LIST = f"""
    "partition", "offset", "timestamp", try(decode(key)) AS key, try(decode(value)) AS value,
    list_transform(headers, {_HEADER_TEXT}) AS headers, key AS key_bytes, value AS value_bytes
"""


class SqlTable:
    """Converts the batches of a topic for DuckDB.

    Attributes:
        schema: The partition, the offset and the timestamp, followed by the topic's columns and, for a typed topic,
            the system columns.
        select_list: The SQL expressions for the columns that a query sees.
        notes: One sentence for each column or field that has another name or type than in the topic.
    """

    def __init__(self, layout: StorageLayout) -> None:
        self.notes: list[str] = []
        stored = layout.table_schema
        self._sources = [*(stored.names[position] for position in _METADATA_COLUMNS), *layout.declared]
        if layout.typed:
            fields = self._fields(list(layout.declared.values()), "")
        else:
            fields = [_with_header_list(column.storage_field) for column in layout.declared.values()]
        self._taken = {_fold(name) for name in (*layout.declared, *(field.name for field in fields))}
        metadata = [stored.field(at).with_name(self._free_name(name)) for at, name in _METADATA_COLUMNS.items()]
        if not layout.typed:
            self.schema = pa.schema([*metadata, *fields])
            self.select_list = _UNTYPED_SELECT_LIST
            return
        self._sources += stored.names[KEY:]
        system = [
            _with_header_list(field).with_name(self._free_name(name))
            for field, name in zip(list(stored)[KEY:], _SYSTEM_COLUMNS, strict=True)
        ]
        self.schema = pa.schema([*metadata, *fields, *system])
        key, headers, _, value, error = (quote(field.name) for field in system)
        key_text = f"try(decode({key}))"
        if (column := layout.declared.get(layout.key_column)) and (
            column.extension == UUID or pa.types.is_integer(column.storage)
        ):
            name = quote(fields[list(layout.declared).index(layout.key_column)].name)
            key_text = f"CASE WHEN {error} IS NULL THEN {name}::VARCHAR ELSE {key_text} END"
        self.select_list = f"""
            * REPLACE (
                {key_text} AS {key}, list_transform({headers}, {_HEADER_TEXT}) AS {headers},
                try(decode({value})) AS {value}
            ),
            {key} AS {self._free_name("key_bytes")}, {value} AS {self._free_name("rescued_bytes")}
        """

    def convert(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Converts a batch with the layout's `table_schema` to `schema`."""
        arrays = [
            _convert(batch.column(name), kind) for name, kind in zip(self._sources, self.schema.types, strict=True)
        ]
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)

    def _free_name(self, plain_name: str) -> str:
        """Returns the name for a part of the record, with underscores if one of the topic's columns has that name."""
        name = plain_name
        while _fold(name) in self._taken:
            name = f"_{name}"
        if name != plain_name:
            self.notes.append(f"The record's {plain_name} is named {name!r}.")
        return name

    def _fields(self, columns: Sequence[ColumnType], prefix: str) -> list[pa.Field]:
        """Returns the fields for the columns of a table or the fields of a struct."""
        fields = []
        for column, name in zip(columns, _distinct_names([column.field.name for column in columns]), strict=True):
            path = prefix + column.field.name
            if name != column.field.name:
                self.notes.append(f"{path!r} is named {name!r}.")
            fields.append(self._field(column, path).with_name(name))
        return fields

    def _field(self, column: ColumnType, path: str) -> pa.Field:
        field = column.storage_field
        kind = column.storage
        if pa.types.is_struct(kind):
            return field.with_type(pa.struct(self._fields(column.children, f"{path}.")))
        if column.children:
            return field.with_type(with_fields(kind, [self._field(column.children[0], path)]))
        if column.extension == UUID:
            return field.with_metadata({"ARROW:extension:name": UUID})
        if pa.types.is_float16(kind):
            return field.with_type(pa.float32())
        if pa.types.is_decimal256(kind):
            self.notes.append(f"{path!r} is text, because DuckDB has no 256-bit decimals.")
            return field.with_type(pa.large_string())
        if pa.types.is_decimal(kind) and not 0 <= kind.scale <= kind.precision:
            self.notes.append(f"{path!r} is text, because DuckDB has no decimals with the scale {kind.scale}.")
            return field.with_type(pa.large_string())
        if kind == pa.month_day_nano_interval():
            self.notes.append(f"{path!r} is cut off after the microseconds, because DuckDB's intervals end there.")
        if kind == pa.duration("ns"):
            self.notes.append(f"{path!r} is a number of nanoseconds, because DuckDB's intervals have microseconds.")
            return field.with_type(pa.int64())
        return field


def quote(name: str) -> str:
    """Returns a name as a SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def _with_header_list(field: pa.Field) -> pa.Field:
    """Turns headers into a list. A record can repeat the name of a header, but DuckDB rejects such a map."""
    return field.with_type(pa.list_(field.type.field(0))) if pa.types.is_map(field.type) else field


def _convert(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Converts an array of a storage type to the type that `SqlTable` has chosen for it."""
    if array.type.equals(kind, check_metadata=True):
        return array
    if pa.types.is_nested(kind):
        children = [_convert(child, kind.field(index).type) for index, child in enumerate(children_of(array))]
        return with_children(array, kind, children)
    if pa.types.is_decimal(array.type):  # Arrow's own text has an exponent for small numbers.
        return pa.array(json_values(array), kind)
    return array.cast(kind)


def _distinct_names(names: list[str]) -> list[str]:
    """Appends a number to each name that DuckDB cannot represent or cannot tell from another name."""
    counts = Counter(map(_fold, names))
    taken = set(counts)
    distinct = []
    for name in names:
        if not name or "\0" in name or counts[_fold(name)] > 1:
            stem = name.replace("\0", "_")
            number = 1
            while _fold(name := f"{stem}_{number}") in taken:
                number += 1
            taken.add(_fold(name))
        distinct.append(name)
    return distinct


def _fold(name: str) -> bytes:
    """Returns the form in which DuckDB compares a name. `bytes.lower` changes only ASCII letters."""
    return name.encode().lower()
