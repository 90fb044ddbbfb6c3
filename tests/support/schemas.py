"""Builds the internal forms of a topic's schema for tests below the public API."""

from __future__ import annotations

from typing import Any

import pyarrow as pa

from rayqueue.common.format.schema.log_schema import LogSchema, SchemaHistory
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.schema.schemas import opaque_columns, serialize_schema


def typed_definition(columns: Any, key_column: str = "") -> SchemaDefinition:
    """Returns the definition of a new typed topic. `columns` is anything that `pa.schema` accepts."""
    return SchemaDefinition(serialize_schema(opaque_columns(pa.schema(columns))), key_column)


def typed_schema(columns: Any, key_column: str = "") -> LogSchema:
    """Returns version 1 of a typed topic."""
    return LogSchema(typed_definition(columns, key_column))


def typed_history(columns: Any, key_column: str = "") -> SchemaHistory:
    """Returns the history of a new typed topic."""
    return SchemaHistory(typed_definition(columns, key_column))
