"""The controller's view of Arrow schemas."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa

from rayqueue.common.format.schema.log_schema import LogSchema, evolve, reassigned_names
from rayqueue.common.format.schema.schema_changes import FieldChange, SchemaDefinition
from rayqueue.common.format.schema.schemas import (
    deserialize_schema,
    has_inferred_types,
    parse_columns,
    serialize_schema,
)
from rayqueue.server.tiering.iceberg_types import check_table_types


class ArrowSchemas:
    """The operations on Arrow schemas that the controller needs. The controller itself does not import pyarrow."""

    def first_columns(self, user_schema: bytes, is_restored: bool = False) -> bytes:
        """Checks a user's serialized schema, and returns it with opaque extension types.

        Raises:
            SchemaMismatch: The bytes are not a schema, or the schema cannot be stored.
        """
        columns = parse_columns(user_schema, is_restored)
        return serialize_schema(columns, has_inferred_types(deserialize_schema(user_schema)))

    def check_table_types(self, schema: SchemaDefinition) -> None:
        """Raises `IncompatibleSchema` if a field has a type that Iceberg lacks."""
        check_table_types(schema)

    def columns(self, schema: SchemaDefinition) -> dict[str, bool]:
        """Returns the names of the current columns, and whether each can be the key."""
        types = pa.types
        key_types = (
            types.is_integer,
            types.is_string,
            types.is_large_string,
            types.is_binary,
            types.is_large_binary,
            types.is_fixed_size_binary,
        )
        # Equal Python objects can have different pickles.
        return {
            name: any(is_type(column.storage) for is_type in key_types) and not column.is_pickled
            for name, column in LogSchema(schema).declared.items()
        }

    def evolve(self, schema: SchemaDefinition, changes: Sequence[FieldChange], max_record_bytes: int) -> dict[str, str]:
        """Checks changes, and returns the new name of each column that remains.

        Raises:
            IncompatibleSchema: A change breaks a rule.
        """
        return evolve(schema, changes, max_record_bytes)

    def reassigns_names(self, schema: SchemaDefinition) -> bool:
        """Returns whether the last change of a schema has given a name another meaning."""
        return bool(reassigned_names(LogSchema(schema.at_version(schema.version - 1)), LogSchema(schema)))
