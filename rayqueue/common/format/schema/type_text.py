"""The text form of Arrow types and schemas, such as `city:string not null,stops:list<struct<km: float64>>`.

`pyarrow.type_for_alias` parses the simple types. pyarrow has no parser for nested types, decimals or time zones.
Servers parse the text that Kafka's admin clients send, so the work is bounded by the length of the text.
"""

from __future__ import annotations

import re
import zoneinfo
from collections.abc import Iterable

import pyarrow as pa

from rayqueue.common.format.schema.column_types import MAX_DEPTH, ColumnType
from rayqueue.errors import ConfigError

_ALIASES = {
    "text": "string",
    "bytes": "binary",
    "int": "int64",
    "long": "int64",
    "short": "int16",
    "date": "date32",
    "timestamp": "timestamp[us]",
    "duration": "duration[us]",
}
_SUPPORTED_TYPES = (
    "int8 to int64, uint8 to uint64, float32, float64, bool, string, binary, json, uuid, date32, timestamp[ms], "
    "timestamp[us, UTC], time64[us], duration[ms], decimal128(12, 2), list<TYPE>, fixed_size_list<TYPE>[SIZE], "
    "map<TYPE, TYPE> and struct<NAME: TYPE, ...>"
)


def parse_schema(text: str) -> pa.Schema:
    """Parses `name:type,...`. A type can end in " not null".

    Raises:
        ConfigError: The text is not a valid schema.
    """
    return pa.schema([_parse_field(part) for part in _split(text)])


def format_schema(columns: Iterable[ColumnType]) -> str:
    """Returns the text of a schema. `parse_schema` can read it unless it has a type that has no text form."""
    return ",".join(f"{one.field.name}:{one}{'' if one.field.nullable else ' not null'}" for one in columns)


def is_writable_name(name: str) -> bool:
    """Returns whether `parse_type` can read a struct that has a field with this name."""
    try:
        return [field.name for field in parse_type(f"struct<{name}: bool, next: bool>")] == [name, "next"]
    except ConfigError:
        return False


def _parse_field(text: str) -> pa.Field:
    name, _, type_name = (part.strip() for part in text.partition(":"))
    if not name or not type_name:
        raise ConfigError(f"Invalid column {text.strip()!r} in the schema. Expected NAME:TYPE.")
    return pa.field(name, parse_type(type_name.removesuffix(" not null")), not type_name.endswith(" not null"))


def parse_type(text: str) -> pa.DataType:
    """Parses an Arrow type, written as `format_type` prints it or as a common alias.

    Raises:
        ConfigError: The text is not a valid type.
    """
    text = text.strip()
    if match := re.fullmatch(r"(list|large_list|map|struct)<(.*)>", text, re.DOTALL):
        container = match[1]
        parts = _split(match[2])
        if container in ("list", "large_list") and len(parts) == 1:
            element = parse_type(re.sub(r"^\s*(item|element)\s*:", "", parts[0]))  # pyarrow prints list<item: int64>.
            return pa.list_(element) if container == "list" else pa.large_list(element)
        if container == "map" and len(parts) == 2:
            return pa.map_(parse_type(parts[0]), parse_type(parts[1]))
        if container == "struct" and parts:
            return pa.struct([_parse_field(part) for part in parts])
    if match := re.fullmatch(r"decimal(128|256)?\(\s*(\d{1,9})\s*,\s*(-?\d{1,9})\s*\)", text):
        try:
            return (pa.decimal256 if match[1] == "256" else pa.decimal128)(int(match[2]), int(match[3]))
        except ValueError as error:
            raise ConfigError(f"Invalid type {text!r}: {error}.") from None
    if match := re.fullmatch(r"timestamp\[(s|ms|us|ns)\s*,\s*(?:tz=)?([^\]]+)\]", text):
        return pa.timestamp(match[1], tz=_time_zone(match[2].strip()))
    if text in ("json", "uuid"):
        return pa.json_() if text == "json" else pa.uuid()
    if match := re.fullmatch(r"fixed_size_list<(?:\s*(?:item|element)\s*:)?(.*)>\[(\d{1,9})\]", text, re.DOTALL):
        _split(text)  # This limits the depth.
        return pa.list_(parse_type(match[1]), int(match[2]))
    if match := re.fullmatch(r"fixed_size_binary\[(\d{1,9})\]", text):
        return pa.binary(int(match[1]))
    if text.lower() == "float":
        raise ConfigError(
            f"The type {text!r} is ambiguous, because it has 32 bits in Arrow and 64 in Python. Write float64, or "
            "float32 if about 7 digits are enough."
        )
    try:
        return pa.type_for_alias(_ALIASES.get(text, text))
    except ValueError:
        raise ConfigError(f"Unknown type {text!r:.200}. Supported types include {_SUPPORTED_TYPES}.") from None


def _time_zone(name: str) -> str:
    """Checks a time zone. Arrow accepts any text and looks it up only when a value is read."""
    if name != "UTC" and not re.fullmatch(r"[-+]([01]\d|2[0-3]):[0-5]\d", name):
        try:
            zoneinfo.ZoneInfo(name)
        except zoneinfo.ZoneInfoNotFoundError, ValueError, OSError:
            raise ConfigError(
                f"The time zone {name!r:.100} is unknown. Use a name such as UTC or Europe/Berlin, or an offset "
                "such as +02:00."
            ) from None
    return name


def _split(text: str) -> list[str]:
    """Splits at the commas that are outside brackets."""
    parts = []
    depth = 0
    start = 0
    for index, character in enumerate(text):
        depth += (character in "<([") - (character in ">)]")
        if depth > 2 * MAX_DEPTH:
            raise ConfigError(f"The type is nested more than {MAX_DEPTH} levels deep. Flatten it.")
        if character == "," and depth == 0:
            parts.append(text[start:index])
            start = index + 1
    parts.append(text[start:])
    return [part for part in parts if part.strip()]
