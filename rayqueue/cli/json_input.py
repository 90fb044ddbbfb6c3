"""Parsing of JSON input, such as the records that `topic consume --json` prints."""

from __future__ import annotations

import base64
from collections.abc import Collection
from decimal import Decimal
from typing import Any

import msgspec

from rayqueue.client.record_text.input_records import InputRecord, Origin
from rayqueue.common.format.json.json_syntax import explain_syntax_error
from rayqueue.errors import SerializationError
from rayqueue.pipelines.sources.formats.json_limits import JsonTooComplex, check_json_limits


class _PrintedRecord(msgspec.Struct, forbid_unknown_fields=True):
    """A line of JSON input. The last three fields are ignored. An empty `Raw` means that the field is absent."""

    value: msgspec.Raw = msgspec.Raw()
    key: msgspec.Raw = msgspec.Raw()
    headers: list[tuple[str, msgspec.Raw]] | dict[str, msgspec.Raw] | None = None
    partition: int | None = None
    timestamp: Any = None
    rescued_value: msgspec.Raw = msgspec.Raw()
    rescued_error: str | None = None
    topic: Any = None
    topic_id: str = ""
    schema_version: int | None = None
    offset: Any = None
    value_type: Any = None
    schema_id: Any = None


_RECORD_FIELDS = frozenset(_PrintedRecord.__struct_fields__)
_ALWAYS_PRINTED = frozenset({"topic", "partition", "offset", "timestamp", "key", "value", "headers"})

_decode_record = msgspec.json.Decoder(_PrintedRecord, float_hook=Decimal).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_check_syntax = msgspec.json.Decoder(msgspec.Raw).decode


def check_limits(line: bytes, place: str) -> None:
    """Raise `SerializationError` if a line exceeds the limits that a source has for a row of JSON."""
    try:
        check_json_limits([line])
    except JsonTooComplex as error:
        raise SerializationError(f"{place}: {error}") from None


def check_json_value(line: bytes, place: str) -> None:
    """Raise `SerializationError` unless a line is one JSON value."""
    try:
        _check_syntax(line.decode())
    except (ValueError, RecursionError) as error:
        raise SerializationError(
            f"{place} is not valid JSON: {explain_syntax_error(line, error)}. To send each line as it is, pass "
            "--input-format lines."
        ) from None


def parse_record(line: bytes, place: str, typed: bool) -> InputRecord:
    """Parse a record in the form that `topic consume --json` prints.

    Args:
        line: The JSON object.
        place: The place of the line in the input for error messages, such as "Line 7".
        typed: Whether the record is for a typed topic. An untyped topic gets the original bytes of a rescued record.

    Raises:
        SerializationError: The line is not such a record.
    """
    try:
        printed = _decode_record(line)
        if not printed.value and not printed.key:
            raise ValueError("The object has neither a key nor a value")
        if not typed and printed.timestamp is not None and type(printed.timestamp) is not int:
            raise ValueError("The timestamp must be an integer")
        pairs = printed.headers.items() if isinstance(printed.headers, dict) else printed.headers or ()
        headers = [(name, _to_bytes(content)) for name, content in pairs]
        rescued_value = _to_bytes(printed.rescued_value)
        if typed and _is_object(printed.value):
            value: bytes | None = bytes(printed.value)  # A column can have the name "base64".
        else:
            value = _to_bytes(printed.value) if typed or rescued_value is None else rescued_value
        key = _to_bytes(printed.key)
    except (msgspec.DecodeError, TypeError, ValueError, ArithmeticError, RecursionError) as error:
        raise SerializationError(
            f"{place} is not a valid record: {explain_syntax_error(line, error)}. "
            'Expected an object such as {"key": "k", "value": "v", "headers": {"name": "value"}}. If each object is a '
            "value, pass --input-format jsonl."
        ) from None
    record = InputRecord(
        value, key, headers, printed.partition, printed.timestamp, rescued_value, printed.rescued_error
    )
    if typed and printed.schema_version:
        record.origin = Origin(str(printed.topic or ""), printed.topic_id, printed.schema_version)
    return record


def _is_object(raw: msgspec.Raw) -> bool:
    return bytes(memoryview(raw)[:1]) == b"{"


def _to_bytes(raw: msgspec.Raw) -> bytes | None:
    """Convert a JSON field to bytes.

    A string becomes UTF-8, `{"base64": ...}` is decoded, and null becomes `None`. Any other value keeps its JSON text.
    """
    value = msgspec.json.decode(raw) if raw else None
    if value is None:
        return None
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, dict) and set(value) == {"base64"}:
        return base64.b64decode(value["base64"], validate=True)
    return bytes(raw)


def is_record(line: bytes, columns: Collection[str]) -> bool:
    """Return whether a line is a whole record, such as `{"key": ..., "value": {...}}`, and not only a value.

    A topic's columns can have the names of a record's fields, so the answer depends on `columns`.
    """
    fields = _record_fields(line)
    if fields is None:
        return False
    other_fields = fields.keys() - columns
    has_object = _is_object(fields["value"])
    if other_fields - {"value", "timestamp"} or (other_fields and fields.keys() >= _ALWAYS_PRINTED):
        return True
    if has_object and fields.keys() >= _ALWAYS_PRINTED and _decode_fields(fields["value"]).keys() >= _ALWAYS_PRINTED:
        return True  # The topic's columns have the names of a record's fields.
    return has_object and "value" in other_fields


def can_hide_record(columns: Collection[str]) -> bool:
    """Return whether `is_record` can be true for a line that has only these columns and a timestamp."""
    return _ALWAYS_PRINTED - {"timestamp"} <= set(columns)


def is_printed_record(line: bytes) -> bool:
    """Return whether a line has all the fields that `topic consume --json` prints, and no others."""
    fields = _record_fields(line)
    return fields is not None and fields.keys() >= _ALWAYS_PRINTED


def _record_fields(line: bytes) -> dict[str, msgspec.Raw] | None:
    """Return the fields of an object that has a value and only the fields of a record, and otherwise `None`."""
    if b'"value"' not in line:
        return None
    try:
        fields = _decode_fields(line)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None  # The conversion of the line reports the error.
    return fields if "value" in fields and fields.keys() <= _RECORD_FIELDS else None
