"""Lines of JSON as Arrow columns: what `topic consume` prints of a typed topic (`--json`, or `-f %v`), and what people
write."""

from __future__ import annotations

import base64
import datetime
import decimal
import difflib
import math
import re
from collections.abc import Callable
from typing import Any

import msgspec
import pyarrow as pa

from rayqueue.client.producer.encoding.values import exact_array
from rayqueue.errors import SchemaMismatch
from rayqueue.protocol.schemas import TIMESTAMP_TYPE, leaf_types

Convert = Callable[[Any], Any]

# The names of a record; but for `value` and `timestamp` no column may be called so (RESERVED_COLUMNS).
_RECORD_ONLY = frozenset({"topic", "partition", "offset", "key", "headers"})
_RECORD = _RECORD_ONLY | {"value", "timestamp"}

_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)
_MICROSECOND = datetime.timedelta(microseconds=1)
_BELOW_MILLISECONDS = re.compile(r"(?<=[.,]\d{3})\d+")
_NANOSECONDS = re.compile(r"(.+[.,]\d{6})(\d+)(\D.*)?")

_decode_json = msgspec.json.Decoder().decode
# Slower, for topics with decimals: they may have more digits than a float.
_decode_all_digits = msgspec.json.Decoder(float_hook=decimal.Decimal).decode
# What pyarrow raises for a value that is not of the type, and what the converters below raise.
_UNFIT = (pa.ArrowException, TypeError, ValueError, ArithmeticError, AttributeError, msgspec.ValidationError)


def parse_rows(chunk: bytes, columns: pa.Schema, first: int, key_column: str = "") -> pa.Table:
    """Lines of JSON as a table of the topic's columns, and `timestamp` where the lines have one.

    A line is an object of columns, or a whole record as `topic consume --json` prints it, whose `value` is that object.
    Of a record, topic, partition and offset say where it stood, and are not used. A column that a line leaves out is
    null there.

    Args:
        chunk: whole lines, one object each; empty ones are skipped.
        columns: the user's columns.
        first: number of the first line, for messages.
        key_column: the topic's, "" where it has none.

    Raises:
        SchemaMismatch: a line is no object, or does not fit the columns; the message names line and column.
    """
    decimals = any(map(pa.types.is_decimal, leaf_types(pa.struct(columns))))
    numbers, given = _objects(chunk, first, _decode_all_digits if decimals else _decode_json)
    rows = [
        _unwrapped(row, number, columns, key_column) if _is_record(row, columns) else row
        for number, row in zip(numbers, given, strict=True)
    ]
    known = {*columns.names, "timestamp"}
    for number, row in zip(numbers, rows, strict=True):
        if not row.keys() <= known:
            raise _unknown_column(number, row, columns)
    arrays = [_column([row.get(f.name) for row in rows], f, numbers, converter(f.type)) for f in columns]
    table = pa.table(arrays, schema=columns)
    stamped = sum("timestamp" in row for row in rows)
    if not stamped:
        return table
    if stamped < len(rows):
        raise SchemaMismatch(
            f"some of the lines from {first} on have a timestamp and some have none: give all or none one"
        )
    field = pa.field("timestamp", TIMESTAMP_TYPE, nullable=False)
    return table.append_column(field, _column([row["timestamp"] for row in rows], field, numbers, _record_time))


def _objects(chunk: bytes, first: int, decode: Convert) -> tuple[list[int], list[dict[str, Any]]]:
    numbers, rows = [], []
    for number, line in enumerate(chunk.split(b"\n"), first):
        if not line.strip():
            continue
        try:
            row = decode(line)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise SchemaMismatch(f"line {number} is not JSON: {error}") from None
        if not isinstance(row, dict):
            raise SchemaMismatch(f"line {number} is not a JSON object with the topic's columns")
        numbers.append(number)
        rows.append(row)
    return numbers, rows


def _is_record(row: dict[str, Any], columns: pa.Schema) -> bool:
    """Whether a line is a whole record: it has a name that no column may have, or an object that is no column."""
    if "value" not in row or not row.keys() <= _RECORD:
        return False
    return not _RECORD_ONLY.isdisjoint(row) or ("value" not in columns.names and isinstance(row["value"], dict))


def _unwrapped(record: dict[str, Any], number: int, columns: pa.Schema, key_column: str) -> dict[str, Any]:
    """The columns of a record, with its timestamp; its key goes into the key column."""
    value, key = record["value"], record.get("key")
    if not isinstance(value, dict):
        raise SchemaMismatch(
            f"line {number}: the topic is typed, its value is an object of {', '.join(columns.names[:20])}, "
            f"not {str(value)[:60]!r}"
        )
    if record.get("headers"):
        raise SchemaMismatch(f"line {number} has headers, and records of a typed topic have none: leave them out")
    row = dict(value)
    if key is not None:
        if not key_column:
            raise SchemaMismatch(
                f"line {number} has the key {str(key)[:60]!r}, and the topic no key column: leave it out"
            )
        if row.setdefault(key_column, key) != key:
            raise SchemaMismatch(
                f"line {number}: the key {str(key)[:60]!r} is not what the key column {key_column!r} has, "
                f"{str(row[key_column])[:60]!r}: leave one of the two out"
            )
    if "timestamp" in record:
        row["timestamp"] = record["timestamp"]
    return row


def _unknown_column(number: int, row: dict[str, Any], columns: pa.Schema) -> SchemaMismatch:
    name = next(name for name in row if name not in columns.names and name != "timestamp")
    near = difflib.get_close_matches(name, columns.names, n=1, cutoff=0.5)
    hint = f"did you mean {near[0]!r}?" if near else f"columns are {', '.join(columns.names[:20])}"
    return SchemaMismatch(f"line {number}: {name!r} is not a column of the topic; {hint}")


def _column(values: list[Any], field: pa.Field, numbers: list[int], convert: Convert | None) -> pa.Array:
    """One column's values in its type."""
    try:
        array = exact_array([None if v is None else convert(v) for v in values] if convert else values, field.type)
    except _UNFIT:
        at, reason = _culprit(values, field, convert)
        raise SchemaMismatch(
            f"line {numbers[at]}: {str(values[at])[:60]!r} does not fit column {field.name!r}, {field.type}{reason}"
        ) from None
    if not field.nullable and array.null_count:
        raise SchemaMismatch(f"line {numbers[values.index(None)]}: column {field.name!r} must not be null")
    return array


def _culprit(values: list[Any], field: pa.Field, convert: Convert | None) -> tuple[int, str]:
    """The first value that does not fit, and why."""
    for at, value in enumerate(values):
        try:
            exact_array([_apply(convert, value)], field.type)
        except _UNFIT as error:
            return at, f" ({error})"
    return 0, ""


def converter(kind: pa.DataType) -> Convert | None:
    """From what JSON has to what `exact_array` takes for this type; None where that is the same."""
    types = pa.types
    if types.is_floating(kind):
        return _float
    if types.is_timestamp(kind):
        return lambda value: _timestamp(value, kind)
    if types.is_date(kind):
        return lambda value: _date(value, kind)
    if types.is_time(kind):
        return lambda value: _time(value, kind.unit)
    if types.is_duration(kind):
        return lambda value: _duration(value, kind.unit)
    if types.is_decimal(kind):
        return lambda value: decimal.Decimal(str(value))
    if types.is_binary(kind) or types.is_large_binary(kind) or types.is_fixed_size_binary(kind):
        return _binary
    if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
        return _each(converter(kind.value_type))
    if types.is_map(kind):
        return _map(converter(kind.key_type), converter(kind.item_type))
    if types.is_struct(kind):
        inner = {kind.field(i).name: converter(kind.field(i).type) for i in range(kind.num_fields)}
        return lambda value: {name: _apply(inner.get(name), item) for name, item in value.items()}
    return None


def _apply(convert: Convert | None, value: Any) -> Any:
    return value if convert is None or value is None else convert(value)


def _each(convert: Convert | None) -> Convert | None:
    def each(value: Any) -> Any:
        if not isinstance(value, list):
            raise TypeError(f"a {type(value).__name__} is no list")
        return [_apply(convert, item) for item in value]

    return None if convert is None else each


def _map(key: Convert | None, item: Convert | None) -> Convert:
    def convert(value: Any) -> Any:
        if isinstance(value, dict):
            value = value.items()
        elif not isinstance(value, list) or not all(isinstance(pair, list) for pair in value):
            raise TypeError("a map is an object, or a list of [key, value]")
        return [(_apply(key, name), _apply(item, content)) for name, content in value]

    return convert


def _float(value: Any) -> Any:
    if type(value) is float:
        return value
    if isinstance(value, decimal.Decimal) and math.isfinite(value):
        return float(value)
    return float(value) if value in ("NaN", "Infinity", "-Infinity") else value


def _without_nanoseconds(text: str, unit: str) -> tuple[str, int]:
    """A time down to its microseconds, where Python's end, and the nanoseconds behind them."""
    fine = _NANOSECONDS.fullmatch(text)
    if fine is None:
        return text, 0
    digits = fine[2].rstrip("0")
    if digits and unit != "ns":
        raise ValueError("the column has no nanoseconds, the value has some")
    if len(digits) > 3:
        raise ValueError("the value is finer than nanoseconds")
    return fine[1] + (fine[3] or ""), int(digits.ljust(3, "0"))


def _timestamp(value: Any, kind: pa.DataType) -> Any:
    """Text in ISO 8601, without a zone in the column's (UTC); numbers count the column's unit."""
    if not isinstance(value, str):
        return value
    value, nanoseconds = _without_nanoseconds(value, kind.unit)
    moment = datetime.datetime.fromisoformat(value[:-1] + "+00:00" if value[-1:] in ("Z", "z") else value)
    if kind.tz is None and moment.tzinfo is not None:
        raise ValueError("the column has no time zone, the value has one")
    # Arrow keeps UTC; a value without a zone is taken as UTC, as Arrow's own readers do.
    moment = moment if moment.tzinfo else moment.replace(tzinfo=datetime.timezone.utc)
    if not nanoseconds:
        return moment if kind.tz else moment.replace(tzinfo=None)
    return (moment - _EPOCH) // _MICROSECOND * 1000 + nanoseconds


def _record_time(value: Any) -> Any:
    """A record's own timestamp is cut to milliseconds, as by `produce`."""
    if isinstance(value, str):
        return _timestamp(_BELOW_MILLISECONDS.sub("", value), TIMESTAMP_TYPE)
    return math.floor(value) if isinstance(value, (float, decimal.Decimal)) else value


def _date(value: Any, kind: pa.DataType) -> Any:
    """Text in ISO 8601; whole numbers count days since 1970, in a date64 their milliseconds."""
    if type(value) is not int:
        return datetime.date.fromisoformat(value)
    if pa.types.is_date64(kind) and value % 86_400_000:
        raise ValueError("it has a time of day")
    return value


def _time(value: Any, unit: str) -> Any:
    """Text in ISO 8601; whole numbers count the column's unit."""
    if type(value) is int:
        return value
    value, nanoseconds = _without_nanoseconds(value, unit)
    clock = datetime.time.fromisoformat(value)
    return exact_array([clock], pa.time64("ns"))[0].value + nanoseconds if nanoseconds else clock


def _duration(value: Any, unit: str) -> Any:
    """Text in ISO 8601; numbers count the column's unit."""
    if not isinstance(value, str):
        return value
    value, nanoseconds = _without_nanoseconds(value, unit)
    if nanoseconds:
        raise ValueError("a duration that is finer than microseconds is a number of nanoseconds")
    return msgspec.convert(value, datetime.timedelta)


def _binary(value: Any) -> bytes:
    if isinstance(value, dict) and set(value) == {"base64"}:
        return base64.b64decode(value["base64"], validate=True)
    return value.encode()  # type: ignore[no-any-return]
