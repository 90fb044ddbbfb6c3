"""Records as the command line and the console export them to Parquet.

A column keeps its type where Parquet can store all of its values, and otherwise gets the nearest type that can. The
metadata of each user's column also contains its declared type, because Parquet's writer changes some types.
"""

from __future__ import annotations

import base64
from typing import Any

import pyarrow as pa

from rayqueue.client.conversion.decoding import to_storage
from rayqueue.client.conversion.record_layout import USER_COLUMNS, key_column_of
from rayqueue.common.format.json.json_columns import json_values
from rayqueue.common.format.schema.column_types import ColumnType, children_of, with_children, with_fields
from rayqueue.common.format.schema.schemas import deserialize_schema, serialize_schema
from rayqueue.errors import SchemaMismatch

_DECLARED_KEY = b"rayqueue:exported"
_MAX_DECIMAL128_DIGITS = 38
_MAX_DECIMAL256_DIGITS = 76
_DICTIONARY_VALUE_TYPES = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())


class ParquetExport:
    """Writes tables of whole records, as `record_layout` describes them, to one Parquet file.

    Args:
        target: A path or a binary file.
        schema: The schema of the tables.
        compression: The name of Parquet's codec.
    """

    def __init__(self, target: Any, schema: pa.Schema, compression: str = "snappy") -> None:
        import pyarrow.parquet as pq  # The import takes time, and most processes never need it.

        user_columns = [] if key_column_of(schema) is None else schema.names[USER_COLUMNS]
        fields = []
        for field in schema:
            column = ColumnType(field)
            exported = _exported_field(column)
            if field.name in user_columns:
                declared = base64.b64encode(serialize_schema(pa.schema([column.to_field()])))
                exported = exported.with_metadata({**(exported.metadata or {}), _DECLARED_KEY: declared})
            fields.append(exported)
        self._schema = pa.schema(fields, schema.metadata)
        self._writer = pq.ParquetWriter(target, self._schema, compression=compression)

    def write(self, table: pa.Table) -> None:
        """Writes the records of a table.

        Raises:
            SchemaMismatch: Parquet cannot store a value, such as a time that is 300 million years away.
        """
        columns = []
        for column, kind in zip(table.columns, self._schema.types, strict=True):
            columns.append(pa.chunked_array([_convert(chunk, kind) for chunk in column.chunks], kind))
        try:
            self._writer.write_table(pa.table(columns, schema=self._schema))
        except pa.ArrowInvalid as error:
            raise SchemaMismatch(f"Parquet cannot store a value ({error}). Export the records as JSON.") from error

    def close(self) -> None:
        """Completes the file."""
        self._writer.close()


def declared_field(exported: pa.Field) -> pa.Field:
    """Returns a column of an export with the type that it had in its topic. Any other column is returned unchanged.

    Raises:
        SchemaMismatch: The column's metadata is corrupt.
    """
    encoded = (exported.metadata or {}).get(_DECLARED_KEY)
    if encoded is None:
        return exported
    try:
        declared = deserialize_schema(base64.b64decode(encoded)).field(0)
    except (ValueError, IndexError) as error:
        raise SchemaMismatch(f"The declared type of column {exported.name!r} is corrupt: {error}") from error
    return declared.with_name(exported.name).with_nullable(exported.nullable)


def _exported_field(column: ColumnType) -> pa.Field:
    """Returns the field in the file. An extension type becomes opaque if its storage type has to change."""
    kind = _exported_type(column)
    return column.field if kind == column.base else column.to_field().with_type(kind)


def _exported_type(column: ColumnType) -> pa.DataType:
    types = pa.types
    kind = column.base
    if column.children:
        # Parquet's writer rejects a null in a required field. In pyarrow 21, that includes one inside another null.
        # A stored batch can also have a null there.
        children = [_exported_field(child).with_nullable(True) for child in column.children]
        if types.is_map(kind):
            key, item = children[0].type
            return pa.map_(key.with_nullable(False), item, kind.keys_sorted)
        if types.is_fixed_size_list(kind) and not kind.list_size:
            return pa.list_(children[0])
        return with_fields(kind, children)
    if types.is_dictionary(kind) and column.storage in _DICTIONARY_VALUE_TYPES:
        # A reader joins the dictionaries of all batches, so narrow indices would overflow.
        return pa.dictionary(pa.int32(), column.storage, kind.ordered)
    kind = column.storage
    if types.is_struct(kind):  # Parquet has no structs without fields.
        return pa.struct([("_", pa.null())])
    if types.is_interval(kind):
        return pa.list_(pa.int64())
    if types.is_fixed_size_binary(kind) and not kind.byte_width:
        return pa.binary()
    if types.is_decimal(kind) and not 0 <= kind.scale <= kind.precision:
        digits = max(kind.precision - kind.scale, kind.scale)
        if digits > _MAX_DECIMAL256_DIGITS:
            return pa.string()
        return (pa.decimal128 if digits <= _MAX_DECIMAL128_DIGITS else pa.decimal256)(digits, max(kind.scale, 0))
    return kind


def _convert(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Converts an array to the result of `_exported_type`."""
    types = pa.types
    if array.type == kind:
        return array
    if isinstance(array, pa.ExtensionArray):
        array = array.storage
    if types.is_dictionary(kind):
        values = array.dictionary.cast(kind.value_type)
        return pa.DictionaryArray.from_arrays(array.indices.cast(kind.index_type), values, ordered=kind.ordered)
    if array.type.num_fields:
        children = [_convert(child, kind.field(index).type) for index, child in enumerate(children_of(array))]
        return with_children(array, kind, children)
    array = to_storage(array, ColumnType(pa.field("", array.type)))
    if types.is_struct(kind):
        return with_children(array, kind, [pa.nulls(len(array))])
    if types.is_interval(array.type) or (types.is_decimal(array.type) and types.is_string(kind)):
        return pa.array(json_values(array), kind)
    return array.cast(kind)
