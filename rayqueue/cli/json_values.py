"""Columns of a typed topic as values for JSON, in a form that `json_rows` reads back the same.

Bytes are text where they are UTF-8, else {"base64": ...}. Floats that JSON lacks are "NaN", "Infinity" and "-Infinity".
A time that Python cannot hold (a year after 9999) is the number that is stored.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from datetime import datetime, timezone
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.cli.record_format import textual
from rayqueue.client.consumer.rows import NO_PYTHON_VALUE
from rayqueue.protocol.schemas import leaf_types

_FINE_TIME = pa.time64("ns")  # Python's time ends at microseconds, so Arrow writes the text


def json_values(column: pa.ChunkedArray) -> list[Any]:
    """The column's values, by row."""
    leaves = leaf_types(column.type)
    if _FINE_TIME in leaves:
        column = _with_leaves(column, lambda kind: pa.string() if kind == _FINE_TIME else kind)
    try:
        values: list[Any] = column.to_pylist()
    except NO_PYTHON_VALUE:
        values = list(map(_value_or_stored, column, _with_leaves(column, _stored_type)))
    return list(map(_for_json, values)) if any(map(_needs_a_look, leaves)) and not _all_finite(column) else values


def _needs_a_look(kind: pa.DataType) -> bool:
    types = pa.types
    if types.is_timestamp(kind):
        return kind.tz not in (None, "UTC")
    binary = types.is_binary(kind) or types.is_large_binary(kind) or types.is_fixed_size_binary(kind)
    return bool(binary or types.is_floating(kind))


def _all_finite(column: pa.ChunkedArray) -> bool:
    """Whether these are ordinary floats, or lists of them: the common case, and seen at once."""
    while isinstance(column.type, (pa.ListType, pa.FixedSizeListType)) and not pa.types.is_map(column.type):
        column = pc.list_flatten(column)
    return column.type in (pa.float32(), pa.float64()) and bool(pc.all(pc.is_finite(column)).as_py())


def _for_json(value: Any) -> Any:
    if isinstance(value, bytes):
        return textual(value)
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    if isinstance(value, (list, tuple)):
        return list(map(_for_json, value))
    if isinstance(value, dict):
        return {name: _for_json(item) for name, item in value.items()}
    if isinstance(value, datetime) and (offset := value.utcoffset()) and offset.seconds % 60:
        return value.astimezone(timezone.utc)  # old zones have seconds in their offsets, RFC 3339 has not
    return value


def _value_or_stored(value: pa.Scalar, stored: pa.Scalar) -> Any:
    try:
        return value.as_py()
    except NO_PYTHON_VALUE:
        return stored.as_py()


def _stored_type(kind: pa.DataType) -> pa.DataType:
    return pa.type_for_alias(f"int{kind.bit_width}") if pa.types.is_temporal(kind) else kind


def _with_leaves(column: pa.ChunkedArray, change: Callable[[pa.DataType], pa.DataType]) -> pa.ChunkedArray:
    """The column with other types inside its lists, maps and structs."""

    def changed(kind: pa.DataType) -> pa.DataType:
        if pa.types.is_struct(kind):
            return pa.struct([(field.name, changed(field.type)) for field in kind])
        if pa.types.is_map(kind):
            return pa.map_(changed(kind.key_type), changed(kind.item_type))
        if pa.types.is_fixed_size_list(kind):
            return pa.list_(changed(kind.value_type), kind.list_size)
        return pa.large_list(changed(kind.value_type)) if kind.num_fields else change(kind)

    return column.cast(changed(column.type))
