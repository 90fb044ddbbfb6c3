"""The columns of a topic as the console reads them, and the JSON form of its records.

The console works only with the storage types of the log. It therefore never resolves an extension type, and never
unpickles a value.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any

import msgspec
import pyarrow as pa

from rayqueue.client.values.tables import LEADING_COLUMNS, TopicLayout
from rayqueue.errors import RecordTooLarge
from rayqueue.format.column_types import ColumnType
from rayqueue.format.json_columns import MAX_CONVERSION_BYTES, JsonRows, encode_json

# The positions of the metadata columns in a batch.
PARTITION, OFFSET, TIMESTAMP = 1, 2, 3

# Lists of records show at most this much of each key, value, header and cell.
PREVIEW_BYTES = 1024
PREVIEW_HEADERS = 32
# JavaScript rounds larger integers when it parses JSON.
MAX_SAFE_INTEGER = 2**53 - 1

# Python values take many times the memory of their Arrow form, so only this much is converted at a time.
_SLICE_BYTES = 256 << 10
_MAX_INDENTED_BYTES = 64 << 10
_CONTROL_BYTES = bytes(set(range(32)) - set(b"\t\n\r"))


class StorageLayout(TopicLayout):
    """The columns of a topic, for a consumer that returns storage types."""

    @cached_property
    def declared(self) -> dict[str, ColumnType]:
        """The declared types of `value_columns`. Their extension types are opaque."""
        return {name: self.schema.declared[name] for name in self.value_columns}

    @cached_property
    def types(self) -> dict[str, ColumnType]:
        return {name: ColumnType(column.storage_field) for name, column in self.declared.items()}

    @cached_property
    def _json_rows(self) -> JsonRows:
        return JsonRows(list(self.declared.values()))

    def describe(self) -> dict[str, Any]:
        """Returns what a page needs to lay out the records."""
        columns = [{"name": name, "type": str(kind)} for name, kind in self.declared.items()] if self.typed else []
        return {"typed": self.typed, "key_column": self.key_column, "columns": columns}

    def rows(self, batch: pa.RecordBatch) -> Iterator[tuple[int, int, int, dict[str, Any]]]:
        """Yields the partition, the offset, the timestamp and the other columns of each record.

        The columns of a typed topic are in their JSON form. Those of an untyped topic are bytes and header pairs.

        Raises:
            RecordTooLarge: The conversion of a record would take more than `MAX_CONVERSION_BYTES`.
        """
        for part in small_slices(batch):
            columns = part.columns[LEADING_COLUMNS:]
            if not self.typed:
                values = part.select(self.value_columns).to_pylist()
            elif self._json_rows.conversion_sizes(columns).sum() <= MAX_CONVERSION_BYTES:
                values = self._json_rows.write(columns)
            elif part.num_rows > 1:
                yield from self.rows(part.slice(0, part.num_rows // 2))
                yield from self.rows(part.slice(part.num_rows // 2))
                continue
            else:
                raise RecordTooLarge("The records are too large to convert to JSON. Export them as Parquet.")
            positions = (part.column(index).cast(pa.int64()).to_pylist() for index in (PARTITION, OFFSET, TIMESTAMP))
            yield from zip(*positions, values, strict=True)

    def records(self, batch: pa.RecordBatch, whole: bool = False) -> list[dict[str, Any]]:
        """Returns records for a browser. Unless `whole` is set, long values are truncated."""
        describe = _describe_typed if self.typed else _describe_untyped
        return [
            {"partition": partition, "offset": offset, "timestamp": timestamp, **describe(row, whole)}
            for partition, offset, timestamp, row in self.rows(batch)
        ]


def small_slices(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Splits a batch into parts that can be converted to Python values quickly."""
    step = max(1, batch.num_rows * _SLICE_BYTES // max(1, batch.nbytes))
    return (batch.slice(start, step) for start in range(0, batch.num_rows, step))


def preview_cell(value: Any) -> tuple[Any, bool]:
    """Returns a value in JSON form as a browser can show it in a table, and whether it was truncated."""
    if isinstance(value, (str, list, dict, tuple)):
        text = value if isinstance(value, str) else encode_json(value).decode()
        if len(text) > PREVIEW_BYTES:
            return text[:PREVIEW_BYTES] + "…", True
    return _with_safe_integers(value), False


def _with_safe_integers(value: Any) -> Any:
    """Replaces large integers with strings, which the JSON form of an integer column also accepts."""
    if type(value) is int:
        return value if abs(value) <= MAX_SAFE_INTEGER else str(value)
    if isinstance(value, dict):
        return {name: _with_safe_integers(item) for name, item in value.items()}
    return list(map(_with_safe_integers, value)) if isinstance(value, (list, tuple)) else value


def _describe_typed(row: dict[str, Any], whole: bool) -> dict[str, Any]:
    if whole:
        return {"row": _with_safe_integers(row), "truncated": False, "pretty": _indent(encode_json(row))}
    cells = {name: preview_cell(value) for name, value in row.items()}
    return {
        "row": {name: cell for name, (cell, _) in cells.items()},
        "truncated": any(cut for _, cut in cells.values()),
    }


def _describe_untyped(row: dict[str, Any], whole: bool) -> dict[str, Any]:
    pairs: Sequence[tuple[str, bytes | None]] = row["headers"] or []
    shown = pairs if whole else [(name[:PREVIEW_BYTES], value) for name, value in pairs[:PREVIEW_HEADERS]]
    key, value = _describe_bytes(row["key"], whole), _describe_bytes(row["value"], whole)
    header_values = [_describe_bytes(data, whole) for _, data in shown]
    return {
        "key": key,
        "value": value,
        "headers": [{"name": name, "value": data} for (name, _), data in zip(shown, header_values, strict=True)],
        "truncated": shown != pairs or any(part and part["truncated"] for part in (key, value, *header_values)),
    }


def _describe_bytes(data: bytes | None, whole: bool) -> dict[str, Any] | None:
    if data is None:
        return None
    kind = _detect_format(data)
    shown = data if whole else data[:PREVIEW_BYTES]
    # The cut can be inside a character.
    text = shown.hex() if kind == "binary" else shown.decode(errors="ignore")
    described = {"format": kind, "text": text, "size": len(data), "truncated": len(shown) < len(data)}
    return described | {"pretty": _indent(data)} if whole and kind == "json" else described


def _detect_format(data: bytes) -> str:
    """Returns "json" for an object or an array, "text" for other UTF-8 without control characters, or "binary"."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return "binary"
    if len(data.translate(None, _CONTROL_BYTES)) < len(data):
        return "binary"
    if not text.lstrip().startswith(("{", "[")):
        return "text"
    try:
        msgspec.json.decode(data, type=msgspec.Raw)
    except (msgspec.DecodeError, RecursionError):
        return "text"
    return "json"


def _indent(text: bytes) -> str:
    """Indents JSON without changing its numbers. Large texts stay as they are, because deep nesting multiplies them."""
    return (text if len(text) > _MAX_INDENTED_BYTES else msgspec.json.format(text)).decode()
