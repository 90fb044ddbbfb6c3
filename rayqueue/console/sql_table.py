"""The names and types under which DuckDB sees the columns of a topic.

DuckDB ignores the case of ASCII letters even in quoted names. Of two names that differ only in case, it would silently
read the first for both. This module therefore renames both, so that the ambiguous name fails. It also replaces the
types that DuckDB would reject or round.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import pyarrow as pa

from rayqueue.console.records import OFFSET, PARTITION, TIMESTAMP, StorageLayout
from rayqueue.format.column_types import UUID, ColumnType, children_of, with_children, with_fields
from rayqueue.format.json_columns import JsonRows

_METADATA_COLUMNS = {PARTITION: "partition", OFFSET: "offset", TIMESTAMP: "timestamp"}


class SqlTable:
    """Converts the batches of a topic for DuckDB.

    Attributes:
        schema: The partition, the offset and the timestamp, followed by the topic's columns.
        notes: One sentence for each column or field that has another name or type than in the topic.
    """

    def __init__(self, layout: StorageLayout) -> None:
        self.notes: list[str] = []
        self._columns = layout.declared
        if layout.typed:
            fields = self._fields(list(layout.declared.values()), "")
        else:
            # A record can repeat the name of a header, but DuckDB rejects a map with a repeated key.
            fields = [
                field.with_type(pa.list_(field.type.field(0))) if pa.types.is_map(field.type) else field
                for field in (column.storage_field for column in layout.declared.values())
            ]
        taken = {_fold(name) for name in (*layout.declared, *(field.name for field in fields))}
        metadata = []
        for position, plain_name in _METADATA_COLUMNS.items():
            name = plain_name
            while _fold(name) in taken:
                name = f"_{name}"
            if name != plain_name:
                self.notes.append(f"The record's {plain_name} is named {name!r}.")
            metadata.append(layout.table_schema.field(position).with_name(name))
        self.schema = pa.schema([*metadata, *fields])

    def convert(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Converts a batch with the layout's `table_schema` to `schema`."""
        kinds = self.schema.types[len(_METADATA_COLUMNS) :]
        arrays = [_convert(batch.column(name), kind) for name, kind in zip(self._columns, kinds, strict=True)]
        return pa.RecordBatch.from_arrays([*map(batch.column, _METADATA_COLUMNS), *arrays], schema=self.schema)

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
        field, kind = column.storage_field, column.storage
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
        if kind == pa.duration("ns"):
            self.notes.append(f"{path!r} is a number of nanoseconds, because DuckDB's intervals have microseconds.")
            return field.with_type(pa.int64())
        return field


def _convert(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Converts an array of a storage type to the type that `SqlTable` has chosen for it."""
    if array.type.equals(kind, check_metadata=True):
        return array
    if pa.types.is_nested(kind):
        children = [_convert(child, kind.field(index).type) for index, child in enumerate(children_of(array))]
        return with_children(array, kind, children)
    if pa.types.is_decimal(array.type):  # Arrow's own text has an exponent for small numbers.
        rows = JsonRows([ColumnType(pa.field("number", array.type))]).write([array])
        return pa.array([row["number"] for row in rows], kind)
    return array.cast(kind)


def _distinct_names(names: list[str]) -> list[str]:
    """Appends a number to each name that DuckDB cannot represent or cannot tell from another name."""
    counts = Counter(map(_fold, names))
    taken, distinct = set(counts), []
    for name in names:
        if not name or "\0" in name or counts[_fold(name)] > 1:
            stem, number = name.replace("\0", "_"), 1
            while _fold(name := f"{stem}_{number}") in taken:
                number += 1
            taken.add(_fold(name))
        distinct.append(name)
    return distinct


def _fold(name: str) -> bytes:
    """Returns the form in which DuckDB compares a name. `bytes.lower` changes only ASCII letters."""
    return name.encode().lower()
