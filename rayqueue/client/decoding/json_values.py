"""Decodes JSON values, with or without a JSON Schema.

JSON names its fields, so `JsonReader` converts each value directly to the reader's columns, by the rules of
`json_columns`. A JSON Schema only contributes columns. The values are not validated against it.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import msgspec
import pyarrow as pa
from referencing.exceptions import Unresolvable

from rayqueue.client.decoding.columns import JSON_COLUMN, NO_COLUMNS, VALUE, Column, Kind, as_row, merge, struct_array
from rayqueue.client.decoding.writers import MAX_DECODED_BYTES, FieldCounter, SingleWriterSchema, Writer
from rayqueue.errors import InvalidSchema, RecordTooLarge
from rayqueue.format.json.json_columns import InvalidJson, JsonRows
from rayqueue.format.schema.column_types import ColumnType
from rayqueue.schema_registry.json_references import JsonSchema
from rayqueue.schema_registry.schemas import ResolvedSchema

_SCALAR_TYPES = {"boolean": pa.bool_(), "integer": pa.int64(), "number": pa.float64(), "string": pa.string()}
_NULL_COLUMN = Column.leaf(pa.null())

# The writer of plain JSON, which declares no columns.
PLAIN_JSON = Writer(NO_COLUMNS)


class JsonReader:
    """Converts JSON objects to one set of columns.

    Args:
        row: The columns.
        ignores_unknown: Whether to drop the fields that the columns lack. Otherwise they make a value invalid.
    """

    def __init__(self, row: Column, ignores_unknown: bool) -> None:
        self._row = row
        self._rows = JsonRows([ColumnType(field) for field in row.type])
        self._hook = partial(_drop_unknown_fields, row) if ignores_unknown else None

    def read(self, texts: list[bytes]) -> pa.Array | None:
        """Returns the values as a struct array, or None if one of them does not fit."""
        try:
            columns = self._rows.read(texts, self._hook, MAX_DECODED_BYTES, find_first=False)
        except (InvalidJson, RecordTooLarge):
            return None
        return struct_array(self._row, len(texts), columns)

    def read_leniently(self, texts: list[bytes]) -> tuple[pa.Array, dict[int, str]]:
        """Returns the fields that fit, and the reason for each position from which something was left out.

        Raises:
            ValueError: The values would take too much memory.
        """
        try:
            columns, reasons = self._rows.read_leniently(texts, self._hook, MAX_DECODED_BYTES)
        except RecordTooLarge as error:
            raise ValueError(str(error)) from error
        return struct_array(self._row, len(texts), columns), reasons


def _drop_unknown_fields(column: Column, index: int, value: Any) -> Any:
    if column.kind is Kind.STRUCT and type(value) is dict:
        for name in value.keys() - column.storage.names:
            del value[name]
        for child in column.children:
            if child.children:
                _drop_unknown_fields(child, index, value.get(child.name))
    elif (column.kind, type(value)) in ((Kind.LIST, list), (Kind.MAP, dict)) and column.children[-1].children:
        for item in value.values() if type(value) is dict else value:
            _drop_unknown_fields(column.children[-1], index, item)
    return value


def _as_object(text: bytes) -> bytes:
    """Returns an object with a JSON value as its one field. Invalid text could add fields, so it stays as it is."""
    try:
        return msgspec.json.encode({VALUE: msgspec.json.decode(text, type=msgspec.Raw)})
    except (ValueError, RecursionError):
        return text


class JsonWriterSchema(SingleWriterSchema):
    """The columns that a JSON Schema declares.

    Raises:
        InvalidSchema: The schema has too many fields, or a malformed part.
    """

    def __init__(self, schema: ResolvedSchema) -> None:
        self._counter = FieldCounter()
        try:
            column = self._column(JsonSchema.parse(schema), (), -1)
        except (AttributeError, TypeError) as error:  # A `$ref` can point to a part that no meta-schema has checked.
            raise InvalidSchema(f"A keyword has a value of the wrong type: {error}") from error
        # If the schema does not determine a type, the values are objects whose fields the reader has to find.
        self._is_object = column.kind in (Kind.STRUCT, Kind.MAP) or column.is_json
        super().__init__(Writer(as_row(column) if column.kind is Kind.STRUCT or not self._is_object else NO_COLUMNS))

    def split(self, rows: list[int], payloads: list[bytes]) -> Iterator[tuple[Writer | str, list[int], list[bytes]]]:
        if not self._is_object:
            payloads = list(map(_as_object, payloads))
        return super().split(rows, payloads)

    def _column(self, node: JsonSchema, parents: tuple[int, ...], depth: int) -> Column:
        """Returns the column for a part of the schema. `parents` has the ids of the parts that contain it."""
        self._counter.add(depth)
        schema = node.content
        if not isinstance(schema, dict) or id(schema) in parents:
            return JSON_COLUMN
        parents = (*parents, id(schema))
        self._counter.add_texts([*map(schema.get, ("$id", "$ref", "type", "enum")), *schema.get("properties", ())])

        def nested(content: Any) -> Column:
            return self._column(node.child(content), parents, depth + 1)

        if isinstance(reference := schema.get("$ref"), str):
            try:
                return self._column(node.target(reference), parents, depth)
            except Unresolvable:  # An external registry may accept a URL, which a reader does not open.
                return JSON_COLUMN
        types = schema.get("type", [])
        types = {types} if isinstance(types, str) else set(types)
        parts = [part for key in ("allOf", "anyOf", "oneOf") for part in node.branches(key)]
        options = [self._column(part, parents, depth) for part in parts]
        if schema.get("properties"):
            fields = tuple(nested(part).named(name) for name, part in schema["properties"].items())
            options.insert(0, Column(Kind.STRUCT, children=fields))
        elif "object" in types and isinstance(values := schema.get("additionalProperties"), dict):
            options.append(Column(Kind.MAP, children=(Column.leaf(pa.string()), nested(values))))
        elif "object" in types and not options:
            options.append(JSON_COLUMN)
        if "array" in types:
            items = JSON_COLUMN if "prefixItems" in schema else nested(schema.get("items"))
            options.append(Column(Kind.LIST, children=(items,)))
        if not types and schema.get("enum") and all(isinstance(value, str | None) for value in schema["enum"]):
            types = {"string"}
        options += [Column.leaf(_SCALAR_TYPES[name]) for name in sorted(types & _SCALAR_TYPES.keys())]
        if options:
            return _common_column(options)
        return _NULL_COLUMN if types else JSON_COLUMN


def _common_column(options: list[Column]) -> Column:
    """Returns a column that accepts the values of all alternatives."""
    if not (half := len(options) // 2):
        return options[0]
    # Merging one alternative after another would take quadratic time.
    first = _common_column(options[:half])
    merged = merge(first, _common_column(options[half:]))
    # If the two have conflicting types, the result of a merge depends on their order.
    return merged if merge(merged, first).type == merged.type else JSON_COLUMN
