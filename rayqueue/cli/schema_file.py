"""Reads the file of `--schema-file`."""

from __future__ import annotations

import json
from typing import Any

import pyarrow as pa

from rayqueue.client.conversion.record_layout import topic_columns
from rayqueue.client.conversion.tables import LEADING_COLUMNS
from rayqueue.client.record_text.exported_records import declared_field
from rayqueue.common.format.json.json_syntax import advice_at
from rayqueue.common.format.schema.log_schema import MetadataColumns
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.format.schema.type_text import parse_type
from rayqueue.common.util.text_files import decode_text
from rayqueue.errors import ConfigError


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

            with pq.ParquetFile(path) as parquet:
                return _user_columns(parquet.schema_arrow)
        if magic.startswith(b"ARROW1"):
            return _user_columns(pa.ipc.open_file(path if file.seekable() else file.read()).schema)
        if magic.startswith(b"\xff\xff\xff\xff"):
            return _user_columns(pa.ipc.open_stream(file).schema)
        text = decode_text(file.read(), path)
    try:
        document = json.loads(text)
    except json.JSONDecodeError as error:
        advice = advice_at(text[error.pos :].encode(), 0) or "Correct the file"
        raise ConfigError(
            f"Cannot read a schema from {path}: it is not Parquet, Arrow or JSON ({error}). {advice}."
        ) from None
    return _schema_from_json(document)


def _user_columns(schema: pa.Schema) -> pa.Schema | None:
    """Remove the metadata, and the columns that rayqueue adds to exported records.

    In a file from another source, a column such as `offset` or `timestamp` is user data, so it is kept.
    """
    if (columns := topic_columns(schema)) is not None:
        return pa.schema(map(declared_field, columns))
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
