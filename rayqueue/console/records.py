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

from rayqueue.client.conversion.record_layout import USER_COLUMNS, RecordLayout
from rayqueue.client.record_text.printed_records import Record, format_json, table_records
from rayqueue.common.format.json.json_columns import MAX_CONVERSION_BYTES, JsonRows, encode_json
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.errors import RecordTooLarge

# The positions of the metadata columns in a batch.
PARTITION = 1
OFFSET = 2
TIMESTAMP = 3

# Lists of records show at most this much of each key, value, header and cell.
PREVIEW_BYTES = 1024
PREVIEW_HEADERS = 32
# JavaScript rounds larger integers when it parses JSON.
MAX_SAFE_INTEGER = 2**53 - 1

# Python values take many times the memory of their Arrow form, so only this much is converted at a time.
_SLICE_BYTES = 256 << 10
_MAX_INDENTED_BYTES = 64 << 10
_CONTROL_BYTES = bytes(set(range(32)) - set(b"\t\n\r"))


class StorageLayout(RecordLayout):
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
        """Returns what a page needs to lay out the records. A column has the same id in every schema version."""
        fields = self.schema.root.children if self.typed else []
        columns = [{"id": one.id, "name": one.name, "type": str(self.declared[one.name])} for one in fields]
        return {"typed": self.typed, "key_column": self.key_column, "columns": columns}

    def convertible_slices(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Splits a batch into parts whose JSON form takes little time and memory.

        Raises:
            RecordTooLarge: The conversion of a record would take more than `MAX_CONVERSION_BYTES`.
        """
        for part in small_slices(batch):
            size = self._json_rows.conversion_sizes(part.columns[USER_COLUMNS]).sum() if self.typed else 0
            if size <= MAX_CONVERSION_BYTES:
                yield part
            elif part.num_rows > 1:
                yield from self.convertible_slices(part.slice(0, part.num_rows // 2))
                yield from self.convertible_slices(part.slice(part.num_rows // 2))
            else:
                raise RecordTooLarge("The records are too large to convert to JSON. Export them as Parquet.")

    def rows(self, batch: pa.RecordBatch) -> Iterator[Record]:
        """Yields the records of `convertible_slices`. The columns of a typed topic are in their JSON form."""
        for part in self.convertible_slices(batch):
            yield from table_records(pa.Table.from_batches([part]), self.declared)

    def records(self, batch: pa.RecordBatch, whole: bool = False) -> list[dict[str, Any]]:
        """Returns records for a browser. Unless `whole` is set, long values are truncated."""
        return [_describe_record(record, self.typed, whole) for record in self.rows(batch)]


def small_slices(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Splits a batch into parts that can be converted to Python values quickly."""
    step = max(1, batch.num_rows * _SLICE_BYTES // max(1, batch.nbytes))
    return (batch.slice(start, step) for start in range(0, batch.num_rows, step))


def preview_cell(value: Any) -> tuple[Any, bool]:
    """Returns a value in JSON form as a browser can show it in a table, and whether it was truncated."""
    if isinstance(value, (str, list, dict, tuple, msgspec.Raw)):
        text = value if isinstance(value, str) else encode_json(value).decode()
        if len(text) > PREVIEW_BYTES:
            return text[:PREVIEW_BYTES] + "…", True
    return _exact_cell(value), False


def _exact_cell(value: Any) -> Any:
    """Returns a value whose numbers a browser does not round. The content of a JSON field therefore remains text."""
    return encode_json(value).decode() if _has_json_field(value) else _with_safe_integers(value)


def _has_json_field(value: Any) -> bool:
    if isinstance(value, (dict, list, tuple)):
        return any(map(_has_json_field, value.values() if isinstance(value, dict) else value))
    return isinstance(value, msgspec.Raw)


def _with_safe_integers(value: Any) -> Any:
    """Replaces large integers with strings, which the JSON form of an integer column also accepts."""
    if type(value) is int:
        return value if abs(value) <= MAX_SAFE_INTEGER else str(value)
    if isinstance(value, dict):
        return {name: _with_safe_integers(item) for name, item in value.items()}
    return list(map(_with_safe_integers, value)) if isinstance(value, (list, tuple)) else value


def _describe_record(record: Record, typed: bool, whole: bool) -> dict[str, Any]:
    """Describes the value of a typed topic as `row`, and any other as `value`. Both are null for a tombstone.

    A whole record also has `json`, its line in the output of `rayqueue topic consume --json`.
    """
    pairs: Sequence[tuple[str, bytes | None]] = record.headers or []
    shown = pairs if whole else [(name[:PREVIEW_BYTES], value) for name, value in pairs[:PREVIEW_HEADERS]]
    headers: list[dict[str, Any]] = [{"name": name, "value": describe_bytes(data, whole)} for name, data in shown]
    key = str(record.key).encode() if isinstance(record.key, (str, int)) else record.key
    parts = {"key": key} | ({"rescued_value": record.rescued_value} if typed else {"value": record.value})
    described: dict[str, Any] = {name: describe_bytes(data, whole) for name, data in parts.items()}
    contents = (*described.values(), *(header["value"] for header in headers))
    truncated = shown != pairs or any(content and content["truncated"] for content in contents)
    if typed:
        described["rescued_error"] = record.rescued_error and record.rescued_error[: None if whole else PREVIEW_BYTES]
        if record.value is None:
            described["row"] = None
        elif whole:
            described["row"] = {name: _exact_cell(value) for name, value in record.value.items()}
            described["pretty"] = _indent(encode_json(record.value))
        else:
            cells = {name: preview_cell(value) for name, value in record.value.items()}
            described["row"] = {name: cell for name, (cell, _) in cells.items()}
            truncated = truncated or any(cut for _, cut in cells.values())
    if whole:
        described["json"] = format_json(record).decode()
    position = {"partition": record.partition, "offset": record.offset, "timestamp": record.timestamp}
    return {**position, **described, "headers": headers, "truncated": truncated}


def describe_bytes(data: bytes | None, whole: bool = False) -> dict[str, Any] | None:
    """Returns the format, the size and the text of bytes. Unless `whole` is set, a long text is truncated."""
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
    except msgspec.DecodeError, RecursionError:
        return "text"
    return "json"


def _indent(text: bytes) -> str:
    """Indents JSON without changing its numbers. Large texts stay as they are, because deep nesting multiplies them."""
    return (text if len(text) > _MAX_INDENTED_BYTES else msgspec.json.format(text)).decode()
