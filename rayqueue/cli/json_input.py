"""Conversion of JSON lines to the columns of a typed topic. A value is either stored exactly or rejected.

pyarrow's JSON reader handles rows of the common flat types. It cannot read dates, times, durations, maps, fixed-size
lists or base64, and it silently drops time zones and overflows float32 to infinity. Other input is therefore decoded
with msgspec and converted value by value. That path also reports the line and the column of an invalid value.
"""

from __future__ import annotations

import base64
import datetime
import decimal
import difflib
import math
import re
import uuid
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from rayqueue.client.coercion import exact_array
from rayqueue.client.decoding import to_declared
from rayqueue.errors import SchemaMismatch
from rayqueue.protocol.column_types import UUID, ColumnType, Tensor
from rayqueue.protocol.schemas import TIMESTAMP_TYPE, leaf_types, metadata_column

Converter = Callable[[Any], Any]

# Fields of a record as printed by `topic consume --json`.
_METADATA_FIELDS = frozenset({"topic", "partition", "offset", "key", "headers"})
_RECORD_FIELDS = _METADATA_FIELDS | {"value", "timestamp"}

_BELOW_MILLISECONDS = re.compile(r"(?<=[.,]\d{3})\d+")
_NANOSECONDS = re.compile(r"(.+[.,]\d{6})(\d+)(\D.*)?")
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)

_CONVERSION_ERRORS = (pa.ArrowException, TypeError, ValueError, ArithmeticError, msgspec.ValidationError)


def parse_rows(chunk: bytes, schema: pa.Schema, first_line: int, key_column: str = "") -> pa.Table:
    """Convert JSON lines to a table with the topic's columns, plus `timestamp` if the lines have one.

    A line is either an object of columns or a record as printed by `topic consume --json`. The topic, partition and
    offset of such a record are ignored. A missing column is null.

    Args:
        chunk: Complete lines with one object each. Empty lines are skipped.
        schema: The columns of the topic, with opaque extension types.
        first_line: The number of the first line, for error messages.
        key_column: The key column of the topic, or "" if it has none.

    Raises:
        SchemaMismatch: A line is not a JSON object or does not match the schema.
    """
    table = _read_with_arrow(chunk, schema)
    if table is not None:
        return table

    rows = _decode_lines(chunk, schema, first_line, key_column)
    columns = []
    for kind in map(ColumnType, schema):
        stored = _build_column(rows, kind.storage_field, _converter(kind))
        columns.append(to_declared(pa.chunked_array([stored]), kind))
    table = pa.table(columns, schema=schema)
    timestamp_column = metadata_column("timestamp", schema.names)
    without_timestamp = [number for number, row in rows.items() if timestamp_column not in row]
    if len(without_timestamp) == len(rows):
        return table
    if without_timestamp:
        raise SchemaMismatch(f"Line {without_timestamp[0]} has no timestamp. Either all lines or none must have one.")
    field = pa.field(timestamp_column, TIMESTAMP_TYPE, nullable=False)
    return table.append_column(field, _build_column(rows, field, _record_timestamp))


def _read_with_arrow(chunk: bytes, schema: pa.Schema) -> pa.Table | None:
    """Read the lines with pyarrow. Return `None` if pyarrow rejects them or may not read them exactly."""
    if not all(map(_arrow_reads_exactly, schema.types)):
        return None
    chunk = chunk.rstrip()
    lines = chunk.count(b"\n") + 1
    if (b"\n" + chunk).count(b"\n{") != lines:
        return None  # pyarrow accepts a line that is `null`, and objects that span lines.
    options = pyarrow.json.ParseOptions(explicit_schema=schema, unexpected_field_behavior="error")
    try:
        table = pyarrow.json.read_json(pa.BufferReader(chunk), parse_options=options)
        table.validate(full=True)
    except pa.ArrowException:
        return None
    for field, column in zip(schema, table.columns, strict=True):
        if not field.nullable and column.null_count:
            return None
        if field.type == pa.float64() and not pc.all(pc.less(pc.abs(column), 2.0**53), min_count=0).as_py():
            return None  # pyarrow rounds larger integers.
    return table if table.num_rows == lines else None


def _arrow_reads_exactly(data_type: pa.DataType) -> bool:
    if pa.types.is_timestamp(data_type):
        return data_type.tz is not None and data_type.unit != "ns"
    return pa.types.is_integer(data_type) or data_type in (pa.bool_(), pa.string(), pa.float64())


def _decode_lines(chunk: bytes, schema: pa.Schema, first_line: int, key_column: str) -> dict[int, dict[str, Any]]:
    """Return the rows by line number."""
    # A decimal column can have more digits than a float.
    has_decimals = any(map(pa.types.is_decimal, leaf_types(pa.struct([ColumnType(f).storage_field for f in schema]))))
    decode = msgspec.json.Decoder(float_hook=decimal.Decimal if has_decimals else None).decode
    timestamp_column = metadata_column("timestamp", schema.names)
    known = {*schema.names, timestamp_column}
    rows = {}
    for number, line in enumerate(chunk.split(b"\n"), first_line):
        if not line.strip():
            continue
        try:
            row = decode(line)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise SchemaMismatch(
                f"Line {number} is not valid JSON ({error}). A typed topic takes one JSON object per line."
            ) from None
        if not isinstance(row, dict):
            raise SchemaMismatch(f"Line {number} is not a JSON object with the topic's columns.")
        if _is_record(row, schema):
            row = _row_from_record(row, number, key_column, timestamp_column)
        if not row.keys() <= known:
            name = next(name for name in row if name not in known)
            similar = difflib.get_close_matches(name, schema.names, n=1, cutoff=0.5)
            hint = f"Did you mean {similar[0]!r}?" if similar else f"Its columns are {', '.join(schema.names[:20])}."
            raise SchemaMismatch(f"Line {number}: the topic has no column {name!r}. {hint}")
        rows[number] = row
    return rows


def _is_record(line: dict[str, Any], schema: pa.Schema) -> bool:
    """Return whether a line is a record whose `value` holds the columns, rather than a plain row."""
    if "value" not in line or not line.keys() <= _RECORD_FIELDS:
        return False
    other_fields, value = line.keys() - schema.names, line["value"]
    if other_fields & _METADATA_FIELDS:
        return True
    is_printed_record = line.keys() == _RECORD_FIELDS and isinstance(value, dict) and list(value) == schema.names
    return is_printed_record or ("value" in other_fields and isinstance(value, dict))


def _row_from_record(record: dict[str, Any], number: int, key_column: str, timestamp_column: str) -> dict[str, Any]:
    """Return the columns and the timestamp of a record. Its key goes into the key column."""
    row, key = record["value"], record.get("key")
    if not isinstance(row, dict):
        raise SchemaMismatch(f"Line {number}: the value must be an object with the topic's columns, not {row!r:.60}.")
    if record.get("headers"):
        raise SchemaMismatch(f"Line {number} has headers, but a typed topic cannot store headers.")
    if key is not None and not key_column:
        raise SchemaMismatch(f"Line {number} has the key {key!r:.60}, but the topic has no key column.")
    if key is not None and row.setdefault(key_column, key) != key:
        raise SchemaMismatch(
            f"Line {number}: the key {key!r:.60} differs from {row[key_column]!r:.60} in the key column {key_column!r}."
        )
    if "timestamp" in record:
        row[timestamp_column] = record["timestamp"]
    return row


def _build_column(rows: dict[int, dict[str, Any]], field: pa.Field, convert: Converter) -> pa.Array:
    values = [row.get(field.name) for row in rows.values()]
    if not field.nullable and None in values:
        raise SchemaMismatch(f"Line {list(rows)[values.index(None)]}: column {field.name!r} must not be null.")
    try:
        return exact_array([_apply(convert, value) for value in values], field.type)
    except _CONVERSION_ERRORS:
        for number, value in zip(rows, values, strict=True):
            try:
                exact_array([_apply(convert, value)], field.type)
            except _CONVERSION_ERRORS as error:
                raise SchemaMismatch(
                    f"Line {number}: {value!r:.60} is not a valid {field.type} for column {field.name!r} ({error})."
                ) from None
        raise


def _apply(convert: Converter, value: Any) -> Any:
    return None if value is None else convert(value)


def _converter(kind: ColumnType) -> Converter:
    """Return a function that converts a JSON value other than null to what `exact_array` accepts for the storage."""
    types, data_type = pa.types, kind.storage
    if kind.extension == UUID:
        return lambda value: uuid.UUID(_expect(str, value)).bytes
    if (tensor := kind.tensor) is not None and tensor.shape is not None:
        tensor_item = _converter(kind.children[0])
        return lambda value: [_apply(tensor_item, item) for item in _tensor_items(value, tensor)]
    if types.is_floating(data_type):
        return _float
    if types.is_timestamp(data_type):
        return lambda value: _timestamp(value, data_type)
    if types.is_date(data_type):
        return lambda value: _date(value, data_type)
    if types.is_time(data_type):
        return lambda value: _time(value, data_type.unit)
    if types.is_duration(data_type):
        return lambda value: _duration(value, data_type.unit)
    if types.is_decimal(data_type):
        return lambda value: decimal.Decimal(str(value))
    if types.is_binary(data_type) or types.is_large_binary(data_type) or types.is_fixed_size_binary(data_type):
        return _binary
    if types.is_list(data_type) or types.is_large_list(data_type) or types.is_fixed_size_list(data_type):
        element = _converter(kind.children[0])
        return lambda value: [_apply(element, item) for item in _expect(list, value)]
    if types.is_map(data_type):
        key, item = map(_converter, kind.children[0].children)
        return lambda value: [(_apply(key, k), _apply(item, v)) for k, v in _map_entries(value)]
    if types.is_struct(data_type):
        fields = {child.field.name: _converter(child) for child in kind.children}
        # `exact_array` rejects unknown fields.
        return lambda value: {k: _apply(fields.get(k, _identity), v) for k, v in _expect(dict, value).items()}
    return _identity


def _identity(value: Any) -> Any:
    return value


def _expect(expected: type, value: Any) -> Any:
    if not isinstance(value, expected):
        raise TypeError(f"expected {expected.__name__}, got {type(value).__name__}")
    return value


def _map_entries(value: Any) -> Any:
    """Accept an object or a list of `[key, value]` pairs."""
    return value.items() if isinstance(value, dict) else [_expect(list, pair) for pair in _expect(list, value)]


def _tensor_items(value: Any, tensor: Tensor) -> list[Any]:
    """Return the items of nested lists in the order of the storage. A tensor without items is an empty list."""
    array = np.array(_expect(list, value), object)
    if not array.size and 0 in (tensor.shape or ()):
        return []
    if array.shape != tensor.value_shape:
        raise ValueError(f"expected the shape {tensor.value_shape}, got {array.shape}")
    return list(array.transpose(np.argsort(tensor.axes)).flat)


def _float(value: Any) -> Any:
    if isinstance(value, decimal.Decimal) and math.isfinite(value):
        return float(value)
    return float(value) if value in ("NaN", "Infinity", "-Infinity") else value


def _binary(value: Any) -> Any:
    if isinstance(value, dict) and set(value) == {"base64"}:
        return base64.b64decode(value["base64"], validate=True)
    return _expect(str, value).encode()


def _split_nanoseconds(text: str, unit: str) -> tuple[str, int]:
    """Split a time into the text down to microseconds, which Python can parse, and the remaining nanoseconds."""
    match = _NANOSECONDS.fullmatch(text)
    if match is None:
        return text, 0
    digits = match[2].rstrip("0")
    if len(digits) > (3 if unit == "ns" else 0):
        raise ValueError(f"the value is more precise than the unit {unit}")
    return match[1] + (match[3] or ""), int(digits.ljust(3, "0"))


def _timestamp(value: Any, data_type: pa.DataType) -> Any:
    """Accept an ISO 8601 string or a number in the column's unit. A string without a zone is UTC, as in Arrow."""
    if not isinstance(value, str):
        return value
    text, nanoseconds = _split_nanoseconds(value, data_type.unit)
    moment = datetime.datetime.fromisoformat(text[:-1] + "+00:00" if text[-1:] in ("Z", "z") else text)
    if data_type.tz is None and moment.tzinfo is not None:
        raise ValueError("the value has a time zone, but the column has none")
    moment = moment if moment.tzinfo else moment.replace(tzinfo=datetime.timezone.utc)
    if nanoseconds:
        return (moment - _EPOCH) // datetime.timedelta(microseconds=1) * 1000 + nanoseconds
    return moment if data_type.tz else moment.replace(tzinfo=None)


def _record_timestamp(value: Any) -> Any:
    """Truncate the timestamp of a record to milliseconds, as `Producer.produce` does."""
    if isinstance(value, str):
        return _timestamp(_BELOW_MILLISECONDS.sub("", value), TIMESTAMP_TYPE)
    return math.floor(value) if isinstance(value, (float, decimal.Decimal)) else value


def _date(value: Any, data_type: pa.DataType) -> Any:
    """Accept an ISO 8601 string or an integer: days since 1970 for date32, and milliseconds for date64."""
    if type(value) is not int:
        return datetime.date.fromisoformat(value)
    if pa.types.is_date64(data_type) and value % 86_400_000:
        raise ValueError("the value includes a time of day")
    return value


def _time(value: Any, unit: str) -> Any:
    """Accept an ISO 8601 string or an integer in the column's unit."""
    if type(value) is int:
        return value
    text, nanoseconds = _split_nanoseconds(value, unit)
    time = datetime.time.fromisoformat(text)
    return exact_array([time], pa.time64("ns"))[0].value + nanoseconds if nanoseconds else time


def _duration(value: Any, unit: str) -> Any:
    """Accept an ISO 8601 string or a number in the column's unit."""
    if not isinstance(value, str):
        return value
    text, nanoseconds = _split_nanoseconds(value, unit)
    if nanoseconds:
        raise ValueError("a duration with nanoseconds must be given as an integer")
    return msgspec.convert(text, datetime.timedelta)
