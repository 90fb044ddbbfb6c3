"""Tables with whole records, for the tools that show or copy them.

A table of an untyped topic has the consumer's default columns. A table of a typed topic has the columns `key`,
`headers`, `tombstone`, `rescued_value` and `rescued_error` after those. Its schema describes it completely, so a tool
needs no metadata, which might belong to another version of the topic's schema. An untyped topic that a reader decodes
counts as a typed one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import cached_property

import msgspec
import pyarrow as pa

from rayqueue.client.conversion.tables import DEFAULT_TABLE_SCHEMA, LEADING_COLUMNS, TopicLayout
from rayqueue.common.format.schema.log_schema import MetadataColumns

# The positions of the system columns in a table of a typed topic.
KEY, HEADERS, TOMBSTONE, RESCUED_VALUE, RESCUED_ERROR = range(-5, 0)
# The positions of the user's columns in such a table.
USER_COLUMNS = slice(LEADING_COLUMNS, KEY)
_TYPE_COLUMNS = 2

# The first column has a `_Description` under this metadata key.
_DESCRIPTION_KEY = b"rayqueue:record"


class _Description(msgspec.Struct, omit_defaults=True):
    key_column: str
    required: list[str]
    keeps_values: bool = False


class RecordLayout(TopicLayout):
    """The columns of a topic, for a consumer whose tables contain whole records."""

    @cached_property
    def table_schema(self) -> pa.Schema:
        if not self.typed:
            return DEFAULT_TABLE_SCHEMA
        columns = [kind.field for kind in self.types.values()]
        keeps_values = self.decoding is not None and self.decoding.keeps_values
        schema = record_schema(columns, self.metadata_columns, self.key_column, keeps_values)
        return schema.set(len(schema) + KEY, self.optional_fields()[0])

    @cached_property
    def schema_key(self) -> bytes:
        return super().schema_key + self.key_column.encode()


class RecordLayoutWithTypes(RecordLayout):
    """Appends `value_type` and `schema_id` to the tables of a decoded topic. `split_types` removes them again."""

    @cached_property
    def table_schema(self) -> pa.Schema:
        return pa.schema([*super().table_schema, *self.decoded_fields()[:_TYPE_COLUMNS]])


def split_types(table: pa.Table) -> tuple[pa.Table, list[pa.ChunkedArray]]:
    """Returns a table without the columns that `RecordLayoutWithTypes` may have appended, and these columns."""
    records = table.select(range(table.num_columns - _TYPE_COLUMNS))
    return (table, []) if _description(records.schema) is None else (records, table.columns[-_TYPE_COLUMNS:])


def record_schema(
    columns: Collection[pa.Field], names: MetadataColumns, key_column: str, keeps_values: bool = False
) -> pa.Schema:
    """Returns the schema for the records of a typed topic. Its columns are nullable, because tombstones lack them."""
    description = _Description(key_column, [column.name for column in columns if not column.nullable], keeps_values)
    topic, *positions = names.position_fields()[:LEADING_COLUMNS]
    return pa.schema(
        [
            topic.with_metadata({_DESCRIPTION_KEY: msgspec.json.encode(description)}),
            *positions,
            *(column.with_nullable(True) for column in columns),
            *(field for _, field in names.optional_fields()),
        ]
    )


def key_column_of(schema: pa.Schema) -> str | None:
    """Returns the key column in a result of `record_schema`, "" if it has none, or None for any other schema."""
    description = _description(schema)
    return None if description is None else description.key_column


def has_raw_values(schema: pa.Schema) -> bool:
    """Returns whether the only column in a result of `record_schema` has the bytes of undecoded values."""
    description = _description(schema)
    return description is not None and description.keeps_values


def topic_columns(schema: pa.Schema) -> pa.Schema | None:
    """Returns the columns that were passed to `record_schema`, or None for any other schema."""
    description = _description(schema)
    if description is None:
        return None
    columns: Iterable[pa.Field] = list(schema)[USER_COLUMNS]
    return pa.schema([column.with_nullable(column.name not in description.required) for column in columns])


def _description(schema: pa.Schema) -> _Description | None:
    if len(schema) <= LEADING_COLUMNS - KEY or schema.names[RESCUED_ERROR].lstrip("_") != "rescued_error":
        return None
    text = (schema.field(0).metadata or {}).get(_DESCRIPTION_KEY)
    return None if text is None else msgspec.json.decode(text, type=_Description)
