"""Formatting of records as text or JSON for `topic consume` and `log dump`.

`json_input` reads the JSON back without loss. Values that JSON lacks are written as follows:

* Bytes are a string if they are valid UTF-8, and `{"base64": "..."}` otherwise.
* Non-finite floats are the strings "NaN", "Infinity" and "-Infinity".
* Times are ISO 8601 strings. A time outside Python's range is the stored integer.
* An extension type is written as its storage, so a Python object is its pickle. The exceptions are fixed-shape
  tensors, which are nested lists, and UUIDs, which are strings.
"""

from __future__ import annotations

import json
import math
import re
import uuid
from collections.abc import Callable, Iterator
from datetime import datetime, timezone
from typing import Any, NamedTuple

import click
import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.cli.options import unescape
from rayqueue.client.decoding import column_to_storage
from rayqueue.client.tables import CONVERSION_ERRORS, LEADING_COLUMNS
from rayqueue.protocol.column_types import UUID, ColumnType, is_list
from rayqueue.protocol.schemas import declared_type, leaf_types


class Record(NamedTuple):
    """A record to print. Its value is bytes, `None`, or a dict of the columns of a typed topic."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Any
    value: Any
    headers: list[tuple[str, bytes | None]] | None


Formatter = Callable[[Record], bytes]

_FIELDS: dict[str, Formatter] = {
    "%": lambda record: b"%",
    "t": lambda record: record.topic.encode(),
    "p": lambda record: b"%d" % record.partition,
    "o": lambda record: b"%d" % record.offset,
    "T": lambda record: b"%d" % record.timestamp,
    "k": lambda record: _to_bytes(record.key),
    "v": lambda record: _to_bytes(record.value),
    "h": lambda record: b",".join(name.encode() + b"=" + _to_bytes(value) for name, value in record.headers or ()),
    "K": lambda record: b"%d" % (-1 if record.key is None else len(_to_bytes(record.key))),
    "V": lambda record: b"%d" % (-1 if record.value is None else len(_to_bytes(record.value))),
}
_FIELDS |= {"s": _FIELDS["v"], "S": _FIELDS["V"]}  # The names in kcat.


def compile_format(template: str) -> Formatter:
    r"""Return a function that formats a record according to a template such as `%k %v\n`.

    Raises:
        click.BadParameter: The template contains an unknown field or escape.
    """
    parts = [_compile_part(part) for part in re.findall(r"%.?|[^%]+", template, re.DOTALL)]
    return lambda record: b"".join([part(record) for part in parts])


def _compile_part(part: str) -> Formatter:
    if not part.startswith("%"):
        literal = unescape(part)
        return lambda record: literal
    if part[1:] not in _FIELDS:
        raise click.BadParameter(f"Unknown field {part!r}. The fields are %t, %p, %o, %T, %k, %v, %h, %K, %V and %%.")
    return _FIELDS[part[1:]]


def format_json(record: Record) -> bytes:
    """Format a record as one line of JSON."""
    fields = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "key": _json_value(record.key),
        "value": record.value if isinstance(record.value, dict) else _json_value(record.value),
        "headers": [[name, _json_value(value)] for name, value in record.headers or ()],
    }
    return _encode_json(fields) + b"\n"


def table_records(table: pa.Table, key_column: Callable[[str], str | None]) -> Iterator[Record]:
    """Convert a table from `Consumer.consume_arrow` to records.

    Args:
        table: The records, with all columns. It can combine several topics that have the same columns.
        key_column: Returns the key column of a typed topic, "" if it has none, or `None` for an untyped topic.
    """
    topics, partitions, offsets = (table.column(index).to_pylist() for index in range(3))
    timestamps = table.column(3).cast(pa.int64()).to_pylist()
    key_columns = {topic: key_column(topic) for topic in set(topics)}
    nulls = [None] * table.num_rows
    if None in key_columns.values():
        keys, values, headers = (table[name].to_pylist() for name in ("key", "value", "headers"))
    else:
        names = table.column_names[LEADING_COLUMNS:]
        rows = zip(*(_json_column(*_stored_column(table, name)) for name in names), strict=True)
        values, headers = [dict(zip(names, row, strict=True)) for row in rows], nulls
        key_values = {
            topic: _python_values(*_stored_column(table, name)) if name else nulls
            for topic, name in key_columns.items()
        }
        keys = [key_values[topic][index] for index, topic in enumerate(topics)]
    return map(Record, topics, partitions, offsets, timestamps, keys, values, headers)


def _stored_column(table: pa.Table, name: str) -> tuple[pa.ChunkedArray, ColumnType]:
    """Return the storage and the declared type of a column that a consumer returned or that was read from a segment."""
    kind = declared_type(table.field(name))
    return column_to_storage(table[name], kind), kind


def _to_bytes(value: Any) -> bytes:
    """Return bytes and strings unchanged, `None` as nothing, and all other values as JSON."""
    if value is None:
        return b""
    if isinstance(value, bytes):
        return value
    return value.encode() if isinstance(value, str) else _encode_json(value)


def _encode_pandas(value: Any) -> Any:
    """Encode the pandas types that pyarrow returns for nanosecond timestamps and durations."""
    if hasattr(value, "to_pydatetime"):
        return value.isoformat() if value.nanosecond else value.to_pydatetime()
    if hasattr(value, "to_pytimedelta"):
        return value.value if value.nanoseconds else value.to_pytimedelta()
    raise TypeError(f"Cannot encode a value of type {type(value).__name__} as JSON")


_encode_json = msgspec.json.Encoder(enc_hook=_encode_pandas).encode


def _python_values(column: pa.ChunkedArray, kind: ColumnType) -> list[Any]:
    if pa.time64("ns") in leaf_types(column.type):  # Python's `time` has no nanoseconds, so Arrow formats these values.
        column = _cast_leaves(column, lambda leaf: pa.string() if leaf == pa.time64("ns") else leaf)
    try:
        values: list[Any] = column.to_pylist()
    except CONVERSION_ERRORS:
        values = list(map(_python_or_stored_value, column, _cast_leaves(column, _storage_type)))
    return [_readable(value, kind) for value in values] if kind.has_extension else values


def _readable(value: Any, kind: ColumnType) -> Any:
    """Convert the tensors in a stored value to nested lists, and the UUIDs to strings."""
    if value is None or not kind.has_extension:
        return value
    if kind.extension == UUID:
        return str(uuid.UUID(bytes=value))
    if kind.tensor is not None and kind.tensor.shape is not None and value:
        items = np.fromiter(value, object, len(value))
        return items.reshape(kind.tensor.shape).transpose(kind.tensor.axes).tolist()
    if pa.types.is_struct(kind.storage):
        if isinstance(value, dict):
            return {child.field.name: _readable(value[child.field.name], child) for child in kind.children}
        return tuple(map(_readable, value, kind.children))  # This is an entry of a map.
    return [_readable(item, kind.children[0]) for item in value] if kind.children else value


def _json_column(column: pa.ChunkedArray, kind: ColumnType) -> list[Any]:
    """Convert a column to values that can be encoded as JSON without loss."""
    values, leaves = _python_values(column, kind), leaf_types(column.type)
    if any(map(_may_need_conversion, leaves)) and not _is_finite_floats(column):
        return list(map(_json_value, values))
    return values


def _may_need_conversion(data_type: pa.DataType) -> bool:
    types = pa.types
    if types.is_timestamp(data_type):
        return data_type.tz not in (None, "UTC")
    binary = types.is_binary(data_type) or types.is_large_binary(data_type) or types.is_fixed_size_binary(data_type)
    return bool(binary or types.is_floating(data_type))


def _is_finite_floats(column: pa.ChunkedArray) -> bool:
    """Return whether the column holds only finite floats, or lists of them."""
    while is_list(column.type):
        column = pc.list_flatten(column)
    return column.type in (pa.float32(), pa.float64()) and bool(pc.all(pc.is_finite(column)).as_py())


def _json_value(value: Any) -> Any:
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": value}  # msgspec encodes bytes as base64.
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    if isinstance(value, (list, tuple)):
        return list(map(_json_value, value))
    if isinstance(value, dict):
        return {name: _json_value(item) for name, item in value.items()}
    if isinstance(value, datetime) and (offset := value.utcoffset()) and offset.seconds % 60:
        return value.astimezone(timezone.utc)  # RFC 3339 cannot express historical UTC offsets with seconds.
    return value


def _python_or_stored_value(value: pa.Scalar, stored: pa.Scalar) -> Any:
    try:
        return value.as_py()
    except CONVERSION_ERRORS:
        return stored.as_py()


def _storage_type(data_type: pa.DataType) -> pa.DataType:
    return pa.type_for_alias(f"int{data_type.bit_width}") if pa.types.is_temporal(data_type) else data_type


def _cast_leaves(column: pa.ChunkedArray, leaf_type: Callable[[pa.DataType], pa.DataType]) -> pa.ChunkedArray:
    """Cast the scalar types of a column, including those inside lists, maps and structs."""

    def target(data_type: pa.DataType) -> pa.DataType:
        if pa.types.is_struct(data_type):
            return pa.struct([(field.name, target(field.type)) for field in data_type])
        if pa.types.is_map(data_type):
            return pa.map_(target(data_type.key_type), target(data_type.item_type))
        if pa.types.is_fixed_size_list(data_type):
            return pa.list_(target(data_type.value_type), data_type.list_size)
        return pa.large_list(target(data_type.value_type)) if data_type.num_fields else leaf_type(data_type)

    return column.cast(target(column.type))
