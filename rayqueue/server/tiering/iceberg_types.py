"""The column types that an Iceberg table can have. This module does not need pyiceberg.

Source: the Apache Iceberg table specification, format version 2 ("Primitive Types").
"""

from __future__ import annotations

import pyarrow as pa

from rayqueue.common.format.schema.column_types import ColumnType, format_type
from rayqueue.common.format.schema.fields import FieldTree, SchemaField
from rayqueue.common.format.schema.schema_changes import SchemaDefinition, WidenField
from rayqueue.common.format.schema.schemas import deserialize_schema
from rayqueue.common.format.tiered.parquet_columns import MAX_DECIMAL128_DIGITS, nested_fields
from rayqueue.errors import IncompatibleSchema


def check_table_types(definition: SchemaDefinition) -> None:
    """Checks that an Iceberg table can show the files of all versions of a schema. Dropped fields do not matter.

    Raises:
        IncompatibleSchema: A field has a type that Iceberg lacks, or had one before it was widened. Or two fields would
            have the same path in the table.
    """
    if not definition.typed:
        return
    tree = FieldTree(deserialize_schema(definition.first_columns))
    former_types: list[tuple[SchemaField, ColumnType]] = []
    for change in (change for update in definition.updates for change in update.changes):
        if isinstance(change, WidenField):
            widened = tree.fields[change.field_id]
            former_types.append((widened, ColumnType(widened.to_field())))
        tree.apply([change], is_complete=False)
    current_types = [(field, ColumnType(field.to_field())) for field in tree.fields if not field.children]
    for verb, types in (("has", current_types), ("had", former_types)):
        for field, column in types:
            for nested in () if field.dropped else column.walk():
                if alternative := _alternative(nested.storage):
                    raise IncompatibleSchema(
                        f"Field {field.short_path!r} {verb} the type {format_type(nested.storage)}, which Iceberg "
                        f"lacks. Use a field of type {alternative} in its place.",
                        field=field.path,
                    )
    _check_paths(tree.root)


def _check_paths(root: SchemaField) -> None:
    """Checks that no two fields have the same path. Iceberg joins the names with dots, which a name can contain too."""
    # A path is a number, because the texts would take quadratic memory. The key is the preceding path and one name.
    paths: dict[tuple[int, str], int] = {}
    used: set[int] = set()

    def add(column: SchemaField, path: int, name: str, kind: pa.DataType) -> None:
        for part in name.split("."):
            path = paths.setdefault((path, part), len(paths) + 1)
        if path in used:
            raise IncompatibleSchema(
                f"Field {name!r} would have the same path as another field, because Iceberg joins the names of nested "
                "fields with dots. Use a name without a dot for one of them.",
                field=column.path,
            )
        used.add(path)
        for child in nested_fields(kind) if pa.types.is_nested(kind) else ():
            add(column, path, *child)

    for column in root.children:
        add(column, 0, column.name, ColumnType(column.to_field()).storage)


def _alternative(kind: pa.DataType) -> str | None:
    """Returns a type that can take the place of one that Iceberg lacks, or None if Iceberg has the type."""
    types = pa.types
    if types.is_uint64(kind):
        return "int64 or decimal128(20, 0)"
    if types.is_float16(kind):
        return "float32"
    if types.is_timestamp(kind) and kind.unit == "ns":
        return str(pa.timestamp("us", kind.tz))
    if types.is_time64(kind) and kind.unit == "ns":
        return "time64[us]"
    if types.is_duration(kind) or types.is_interval(kind):
        return "int64"
    if types.is_decimal(kind) and not 0 <= kind.scale <= kind.precision <= MAX_DECIMAL128_DIGITS:
        return f"decimal128({MAX_DECIMAL128_DIGITS}, {min(max(kind.scale, 0), MAX_DECIMAL128_DIGITS)})"
    if types.is_null(kind) or (types.is_struct(kind) and not kind.num_fields):
        return "string"
    return None
