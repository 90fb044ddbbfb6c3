"""Arrow schemas for topics: given by the user, parsed from `name:type,...` or read from a file.

`pyarrow.type_for_alias` parses the simple types. pyarrow has no parser for nested types, decimals or time zones.
"""

from __future__ import annotations

import json
import re
from typing import Any

import pyarrow as pa

from rayqueue.client.values.tables import LEADING_COLUMNS, pandas_field
from rayqueue.errors import ConfigError, SchemaMismatch
from rayqueue.format.column_types import ColumnType
from rayqueue.format.log_schema import MetadataColumns
from rayqueue.format.schemas import DEFAULT_SCHEMA, leaf_types, opaque_columns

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
    "int8 to int64, uint8 to uint64, float, double, bool, string, binary, date32, timestamp[ms], timestamp[us, UTC], "
    "time64[us], duration[ms], decimal128(12, 2), list<TYPE>, map<TYPE, TYPE> and struct<NAME: TYPE, ...>"
)


def declared_columns(schema: Any) -> pa.Schema:
    """Validates the user's columns, and returns them with opaque extension types.

    Raises:
        SchemaMismatch: The argument is not a schema, or a topic cannot have it.
    """
    if hasattr(schema, "base_schema"):  # This is the schema of a Ray dataset.
        base = schema.base_schema
        if isinstance(base, pa.Schema):
            schema = pa.schema([field for field in base if field.name in schema.names])
        else:
            schema = pa.schema(list(map(pandas_field, base.names, base.types)))
    if not isinstance(schema, pa.Schema):
        raise SchemaMismatch(
            f"schema must be a pyarrow.Schema, not {type(schema).__name__}. Create one with pa.schema()."
        )
    columns = opaque_columns(schema)
    # Arrow accepts any text as a time zone and looks it up only when a value is read, which would fail in consumers.
    for field in columns:
        for timestamp_type in filter(pa.types.is_timestamp, leaf_types(ColumnType(field).storage)):
            try:
                pa.scalar(0, timestamp_type).as_py()
            except (pa.ArrowException, KeyError, ValueError) as error:
                raise SchemaMismatch(
                    f"Column {field.name!r} has the unknown time zone {timestamp_type.tz!r}. Use a name such as 'UTC' "
                    "or 'Europe/Berlin', or an offset such as '+02:00'."
                ) from error
    return columns


def parse_schema(text: str) -> pa.Schema:
    """Parse `name:type,...`. A type can end in " not null".

    Raises:
        ConfigError: The text is not a valid schema.
    """
    return pa.schema([_parse_field(part) for part in _split(text)])


def _parse_field(text: str) -> pa.Field:
    name, _, type_name = (part.strip() for part in text.partition(":"))
    if not name or not type_name:
        raise ConfigError(f"Invalid column {text.strip()!r} in the schema. Expected NAME:TYPE.")
    return pa.field(name, parse_type(type_name.removesuffix(" not null")), not type_name.endswith(" not null"))


def parse_type(text: str) -> pa.DataType:
    """Parse an Arrow type, written as pyarrow prints it or as a common alias.

    Raises:
        ConfigError: The text is not a valid type.
    """
    text = text.strip()
    if match := re.fullmatch(r"(list|large_list|map|struct)<(.*)>", text, re.DOTALL):
        container, parts = match[1], _split(match[2])
        if container in ("list", "large_list") and len(parts) == 1:
            element = parse_type(re.sub(r"^\s*(item|element)\s*:", "", parts[0]))  # pyarrow prints list<item: int64>.
            return pa.list_(element) if container == "list" else pa.large_list(element)
        if container == "map" and len(parts) == 2:
            return pa.map_(parse_type(parts[0]), parse_type(parts[1]))
        if container == "struct" and parts:
            return pa.struct([_parse_field(part) for part in parts])
    if match := re.fullmatch(r"decimal(128|256)?\(\s*(\d+)\s*,\s*(-?\d+)\s*\)", text):
        try:
            return (pa.decimal256 if match[1] == "256" else pa.decimal128)(int(match[2]), int(match[3]))
        except ValueError as error:
            raise ConfigError(f"Invalid type {text!r}: {error}.") from None
    if match := re.fullmatch(r"timestamp\[(s|ms|us|ns)\s*,\s*(?:tz=)?([^\]]+)\]", text):
        return pa.timestamp(match[1], tz=match[2].strip())
    if match := re.fullmatch(r"fixed_size_binary\[(\d+)\]", text):
        return pa.binary(int(match[1]))
    try:
        return pa.type_for_alias(_ALIASES.get(text, text))
    except ValueError:
        raise ConfigError(f"Unknown type {text!r}. Supported types include {_SUPPORTED_TYPES}.") from None


def _split(text: str) -> list[str]:
    """Split at the commas that are outside brackets."""
    parts, depth, start = [], 0, 0
    for index, character in enumerate(text):
        depth += (character in "<([") - (character in ">)]")
        if character == "," and depth == 0:
            parts.append(text[start:index])
            start = index + 1
    parts.append(text[start:])
    return [part for part in parts if part.strip()]


def read_schema_file(path: str) -> pa.Schema | None:
    """Read the columns of a topic from a Parquet, Arrow IPC or JSON file.

    A JSON file contains `{"name": "type", ...}` or `[{"name": ..., "type": ..., "nullable": true}, ...]`.

    Returns:
        The schema, or `None` if the file was exported from a topic with plain keys and values.

    Raises:
        ConfigError: The file does not contain a schema.
        OSError: The file cannot be read.
    """
    with open(path, "rb") as file:
        magic = file.peek(6)
        if magic.startswith(b"PAR1"):
            import pyarrow.parquet as pq

            return _user_columns(pq.read_schema(path))
        if magic.startswith(b"ARROW1"):
            return _user_columns(pa.ipc.open_file(path if file.seekable() else file.read()).schema)
        if magic.startswith(b"\xff\xff\xff\xff"):
            return _user_columns(pa.ipc.open_stream(file).schema)
        try:
            document = json.load(file)
        except ValueError as error:
            raise ConfigError(
                f"Cannot read a schema from {path}: it is not Parquet, Arrow or JSON ({error})."
            ) from None
    return _schema_from_json(document)


def _user_columns(schema: pa.Schema) -> pa.Schema | None:
    """Remove the metadata, and the leading columns that rayqueue adds to exported records.

    In a file from another source, a column such as `offset` or `timestamp` is user data, so it is kept.
    """
    names = schema.names
    if set(names) - set(MetadataColumns.for_columns(()).computed) == set(DEFAULT_SCHEMA.names):
        return None
    is_export = tuple(names[:LEADING_COLUMNS]) == MetadataColumns.for_columns(names[LEADING_COLUMNS:])[:LEADING_COLUMNS]
    return pa.schema(list(schema)[LEADING_COLUMNS if is_export else 0 :])


def _schema_from_json(document: Any) -> pa.Schema:
    if isinstance(document, dict):
        document = [{"name": name, "type": type_name} for name, type_name in document.items()]
    if not isinstance(document, list) or not all(isinstance(c, dict) and {"name", "type"} <= set(c) for c in document):
        raise ConfigError('A JSON schema must be {"name": "type", ...} or [{"name": "...", "type": "..."}, ...].')
    return pa.schema([pa.field(c["name"], parse_type(str(c["type"])), bool(c.get("nullable", True))) for c in document])
