"""Describes the buffers of an Arrow schema to the extension."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import pyarrow as pa
from msgspec.structs import replace

from rayqueue.common.format.codec.types import FieldKind, FieldLayout, RowLayout
from rayqueue.common.format.schema.column_types import UUID, ColumnType, is_list, is_text_or_bytes, offset_width

FRACTION_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}

_NESTED_KINDS = (FieldKind.STRUCT, FieldKind.LIST, FieldKind.MAP)
# The first matching test gives the kind of a type.
_KINDS = [
    (pa.types.is_null, FieldKind.NULL),
    (pa.types.is_boolean, FieldKind.BOOLEAN),
    (pa.types.is_integer, FieldKind.INTEGER),
    (lambda kind: kind in (pa.float32(), pa.float64()), FieldKind.FLOAT),
    (lambda kind: kind in (pa.string(), pa.large_string()), FieldKind.STRING),
    (lambda kind: is_text_or_bytes(kind) and kind != pa.binary(0), FieldKind.BINARY),
    (pa.types.is_date, FieldKind.DATE),
    (pa.types.is_time, FieldKind.TIME),
    (pa.types.is_timestamp, FieldKind.TIMESTAMP),
    (pa.types.is_duration, FieldKind.DURATION),
    (pa.types.is_struct, FieldKind.STRUCT),
    (pa.types.is_map, FieldKind.MAP),
    (is_list, FieldKind.LIST),
    (pa.types.is_decimal256, FieldKind.OPAQUE),
    (lambda kind: pa.types.is_decimal(kind) and 0 <= kind.scale <= kind.precision, FieldKind.DECIMAL),
]


def describe_field(field: pa.Field) -> FieldLayout:
    """Describes a field with a storage type. `describe_row` adds the positions of its buffers."""
    stored = field.type
    kind = next((kind for matches, kind in _KINDS if matches(stored)), FieldKind.OPAQUE)
    details: dict[str, Any] = {}
    if stored.num_buffers == (2 if kind in _NESTED_KINDS else 3):  # The others are the bitmap and the bytes.
        details["offset_width"] = offset_width(stored)
    elif kind == FieldKind.LIST:
        details["list_size"] = stored.list_size
    elif kind not in (FieldKind.NULL, FieldKind.BOOLEAN, FieldKind.STRUCT):
        details["value_width"] = stored.bit_width // 8
    if kind == FieldKind.DECIMAL:
        details |= {"scale": stored.scale, "precision": stored.precision}
    elif kind in (FieldKind.TIME, FieldKind.TIMESTAMP, FieldKind.DURATION):
        details["scale"] = FRACTION_DIGITS[stored.unit]
    return FieldLayout(
        kind=kind,
        name=field.name,
        nullable=field.nullable,
        is_signed=not pa.types.is_unsigned_integer(stored),
        zone=getattr(stored, "tz", None) or "",
        children=tuple(describe_field(stored.field(index)) for index in range(stored.num_fields)),
        **details,
    )


def describe_values(column: ColumnType) -> FieldLayout | None:
    """Describes a field with its Python values, or returns None if the extension lacks one of its extension types."""
    field = describe_field(column.storage_field)
    if (tensor := column.tensor) is not None:
        has_numbers = tensor.dtype.kind in "iuf" and not column.children[0].extension
        if tensor.shape is None or tensor.axes != tuple(range(tensor.ndim)) or not has_numbers:
            return None
        return replace(field, shape=tensor.shape, dtype=tensor.dtype, list_size=math.prod(tensor.shape))
    if column.is_json or column.extension == UUID:
        return replace(field, kind=FieldKind.JSON if column.is_json else FieldKind.UUID)
    children = tuple(map(describe_values, column.children))
    return None if column.extension or None in children else replace(field, children=children)


def describe_row(columns: Iterable[FieldLayout]) -> RowLayout:
    """Numbers field nodes and buffers in the order of an Arrow message, in which a field precedes its children."""
    node_count = buffer_count = 0

    def assign_positions(field: FieldLayout) -> FieldLayout:
        nonlocal node_count, buffer_count
        field = replace(field, node=node_count, buffer=buffer_count)
        node_count += 1
        if field.kind != FieldKind.NULL:
            has_offsets = field.offset_width > 0
            has_values = field.kind not in _NESTED_KINDS
            buffer_count += 1 + has_offsets + has_values  # The first buffer is the validity bitmap.
        return replace(field, children=tuple(map(assign_positions, field.children)))

    row = FieldLayout(kind=FieldKind.STRUCT, children=tuple(map(assign_positions, columns)))
    return RowLayout(row, node_count, buffer_count)


def describe_message(columns: Iterable[ColumnType], system_fields: Iterable[pa.Field] = ()) -> RowLayout | None:
    """Describes the user's columns and the system columns after them, or returns None as `describe_values` does."""
    fields: list[Any] = [*map(describe_values, columns), *map(describe_field, system_fields)]
    return None if None in fields else describe_row(fields)
