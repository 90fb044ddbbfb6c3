"""Conversion of JSON lines to the columns of a typed topic. `format.json_columns` defines the form of the values."""

from __future__ import annotations

import math
import re
from decimal import Decimal
from typing import Any

import pyarrow as pa

from rayqueue.client.values.decoding import to_declared
from rayqueue.errors import SchemaMismatch
from rayqueue.format.column_types import ColumnType, validity
from rayqueue.format.json_columns import InvalidJson, JsonRows
from rayqueue.format.schemas import MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS, TIMESTAMP_TYPE, metadata_column

# Fields of a record as printed by `topic consume --json`.
_METADATA_FIELDS = frozenset({"topic", "partition", "offset", "key", "headers"})
_RECORD_FIELDS = _METADATA_FIELDS | {"value", "timestamp"}

_BELOW_MILLISECONDS = re.compile(r"(?<=[.,]\d{3})\d+")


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
    lines = chunk.split(b"\n")
    numbers = [number for number, line in enumerate(lines, first_line) if line.strip()]
    names = schema.names
    timestamp_field = pa.field(metadata_column("timestamp", names), TIMESTAMP_TYPE)
    timestamp_column = timestamp_field.name

    def to_row(index: int, line: Any) -> Any:
        if type(line) is not dict:
            return line
        if "value" in line and _is_record(line, names):
            line = _row_from_record(line, key_column, timestamp_column)
        if timestamp_column in line:
            line[timestamp_column] = _record_timestamp(line[timestamp_column])
        return line

    kinds = list(map(ColumnType, schema))
    try:
        *stored, timestamps = JsonRows([*kinds, ColumnType(timestamp_field)]).read(
            list(filter(bytes.strip, lines)), to_row
        )
    except InvalidJson as error:
        raise SchemaMismatch(f"Line {numbers[error.index]}: {error}") from None
    columns = [to_declared(pa.chunked_array([column]), kind) for column, kind in zip(stored, kinds, strict=True)]
    table = pa.table(columns, schema=schema)
    if timestamps.null_count == len(timestamps):
        return table
    if timestamps.null_count:
        number = numbers[validity(timestamps).argmin()]
        raise SchemaMismatch(f"Line {number} has no timestamp. Either all lines or none must have one.")
    return table.append_column(timestamp_field.with_nullable(False), timestamps)


def _is_record(line: dict[str, Any], columns: list[str]) -> bool:
    """Return whether a line with a `value` is a record whose value holds the columns, rather than a plain row."""
    if not line.keys() <= _RECORD_FIELDS:
        return False
    other_fields, value = line.keys() - columns, line["value"]
    if other_fields & _METADATA_FIELDS:
        return True
    is_printed_record = line.keys() == _RECORD_FIELDS and isinstance(value, dict) and list(value) == columns
    return is_printed_record or ("value" in other_fields and isinstance(value, dict))


def _row_from_record(record: dict[str, Any], key_column: str, timestamp_column: str) -> dict[str, Any]:
    """Return the columns and the timestamp of a record. Its key goes into the key column."""
    row, key = record["value"], record.get("key")
    if not isinstance(row, dict):
        raise InvalidJson(f"The value must be an object with the topic's columns, not {row!r:.60}")
    if record.get("headers"):
        raise InvalidJson("The record has headers, but a typed topic cannot store headers")
    if key is not None and not key_column:
        raise InvalidJson(f"The record has the key {key!r:.60}, but the topic has no key column")
    if key is not None and row.setdefault(key_column, key) != key:
        raise InvalidJson(f"this key column is {row[key_column]!r:.60}, but the key is {key!r:.60}", key_column)
    if "timestamp" in record:
        row[timestamp_column] = record["timestamp"]
    return row


def _record_timestamp(value: Any) -> Any:
    """Truncate the timestamp of a record to milliseconds, as `Producer.produce` does."""
    if isinstance(value, str):
        return _BELOW_MILLISECONDS.sub("", value)
    return math.floor(value) if isinstance(value, Decimal) and MIN_TIMESTAMP_MS <= value <= MAX_TIMESTAMP_MS else value
