"""Decodes JSON values, with or without a JSON Schema.

JSON names its fields, so `JsonReader` converts each value directly to the columns of its event type, by the rules of
`json_columns`. A JSON Schema only contributes columns. The values are not validated against it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from functools import partial
from itertools import chain
from typing import Any

import msgspec
import pyarrow as pa

from rayqueue.client.conversion.schema_inference import observed_type
from rayqueue.client.decoding.columns import (
    JSON_COLUMN,
    NO_COLUMNS,
    UNSIGNED_JSON_COLUMN,
    VALUE,
    Column,
    Kind,
    as_row,
    join_fields,
    merge,
    struct_array,
)
from rayqueue.client.decoding.event_types import has_alternatives
from rayqueue.client.decoding.json_branches import BranchSelector, named_branches, title_of
from rayqueue.client.decoding.writers import MAX_DECODED_BYTES, FieldCounter, Writer, WriterSchema
from rayqueue.errors import InvalidSchema, RecordTooLarge
from rayqueue.format.json.json_columns import InvalidJson, JsonRows
from rayqueue.format.schema.column_types import ColumnType
from rayqueue.schema_registry.json_references import JsonSchema
from rayqueue.schema_registry.schemas import ResolvedSchema

_SCALAR_TYPES = {"boolean": pa.bool_(), "integer": pa.int64(), "number": pa.float64(), "string": pa.string()}
_VERSION_SUFFIX = re.compile(r"[ ._-]?[vV][\d.]{1,16}$")
_BOUNDS = ("minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "format")
_NULL_COLUMN = Column.leaf(pa.null())
# The columns for integers in the order in which they widen, each with the values that it holds.
_INTEGER_COLUMNS = (
    (Column.leaf(pa.int64()), range(-(2**63), 2**63)),
    (UNSIGNED_JSON_COLUMN, range(2**64)),
    (Column.leaf(pa.decimal128(38, 0)), range(1 - 10**38, 10**38)),
)
# The alternatives that can hold a parsed value, the best one first. `event_types` gives them their names.
_ALTERNATIVES = {
    type(None): (),
    bool: ("as_bool", "as_json"),
    int: ("as_int", "as_uint64", "as_decimal128_38_0", "as_float", "as_json"),
    float: ("as_float", "as_json"),
    Decimal: ("as_float", "as_json"),
    str: ("as_string", "as_json"),
    list: ("as_list", "as_json"),
    dict: ("as_struct", "as_map_of_string", "as_json"),
}


class JsonReader:
    """Converts JSON objects to one set of columns.

    Args:
        row: The columns.
        is_chosen: Whether the user has chosen the columns. The reader then drops the fields that they lack, and reads
            strings as numbers. Otherwise both make a value invalid.
    """

    def __init__(self, row: Column, is_chosen: bool) -> None:
        self.row = row
        self._rows = JsonRows([ColumnType(field) for field in row.type], parses_text=is_chosen)
        self._hook = partial(_prepare, row, is_chosen) if is_chosen or has_alternatives(row) else None

    def read(self, texts: list[bytes]) -> pa.Array | None:
        """Returns the values as a struct array, or None if one of them does not fit."""
        try:
            columns = self._rows.read(texts, self._hook, MAX_DECODED_BYTES, find_first=False)
        except (InvalidJson, RecordTooLarge):
            return None
        return struct_array(self.row, len(texts), columns)

    def read_leniently(self, texts: list[bytes]) -> tuple[pa.Array, dict[int, str]]:
        """Returns the fields that fit, and the reason for each position from which something was left out.

        Raises:
            ValueError: The values would take too much memory.
        """
        try:
            columns, reasons = self._rows.read_leniently(texts, self._hook, MAX_DECODED_BYTES)
        except RecordTooLarge as error:
            raise ValueError(str(error)) from error
        return struct_array(self.row, len(texts), columns), reasons


def _prepare(column: Column, drops_unknown: bool, index: int, value: Any) -> Any:
    """Drops the unknown fields of a parsed value in place, and selects the alternatives that no schema declares."""
    if column.kind is Kind.ALTERNATIVES:
        alternatives = {child.name: child for child in column.children}
        is_large = type(value) is int and value >= 2**63
        for name in _ALTERNATIVES[type(value)][1 if is_large else 0 :]:
            if name in alternatives:
                return {name: _prepare(alternatives[name], drops_unknown, index, value)}
    elif column.kind is Kind.STRUCT and type(value) is dict:
        for name in value.keys() - column.storage.names if drops_unknown else ():
            del value[name]
        for child in column.children:
            if child.children and child.name in value:
                value[child.name] = _prepare(child, drops_unknown, index, value[child.name])
    elif (column.kind, type(value)) in ((Kind.LIST, list), (Kind.MAP, dict)) and column.children[-1].children:
        for position in value if type(value) is dict else range(len(value)):
            value[position] = _prepare(column.children[-1], drops_unknown, index, value[position])
    return value


def as_object(text: bytes) -> bytes:
    """Returns an object with a JSON value as its one field. Invalid text could add fields, so it stays as it is."""
    try:
        return msgspec.json.encode({VALUE: msgspec.json.decode(text, type=msgspec.Raw)})
    except (ValueError, RecursionError):
        return text


def grow_columns(row: Column, texts: list[bytes]) -> Column:
    """Returns columns that also have the fields of some JSON objects, and whose integers are wide enough for them."""
    observed = replace(Column.from_type(observed_type(texts)), is_wrapper=row.is_wrapper)
    # The second merge keeps the existing type of a column if the new values conflict with it.
    row = merge(merge(row, observed), row)
    values = []
    for text in texts:
        with suppress(ValueError, RecursionError):  # `JsonReader` reports such a text.
            values.append(msgspec.json.decode(text))
    return _widen_integers(row, values)


def _widen_integers(column: Column, values: list[Any]) -> Column:
    if column.kind is Kind.LEAF:
        integers = [value for value in values if type(value) is int]
        if not integers or not pa.types.is_integer(column.type):
            return column
        wider = _column_for_integers(min(integers), max(integers), narrowest=column.type)
        return column if wider is None or wider.type == column.type else wider.named(column.name)
    objects = [value for value in values if type(value) is dict]
    if column.kind is Kind.LIST:
        items = list(chain.from_iterable(value for value in values if type(value) is list))
        return replace(column, children=(_widen_integers(column.children[0], items),))
    if column.kind is Kind.MAP:
        items = list(chain.from_iterable(map(dict.values, objects)))
        return replace(column, children=(column.children[0], _widen_integers(column.children[1], items)))
    by_name: dict[str, list[Any]] = {}
    for name, value in chain.from_iterable(map(dict.items, objects)):
        by_name.setdefault(name, []).append(value)
    children = [_widen_integers(child, by_name.get(child.name, [])) for child in column.children]
    return replace(column, children=tuple(children))


def _column_for_integers(lowest: int, highest: int, narrowest: pa.DataType | None = None) -> Column | None:
    """Returns the first column from the type `narrowest` on that holds a range of integers, or None."""
    candidates = _INTEGER_COLUMNS[1:] if narrowest == pa.uint64() else _INTEGER_COLUMNS
    return next((column for column, held in candidates if lowest in held and highest in held), None)


def _declared_integers(schema: dict[str, Any]) -> Column:
    """Returns the column for the type `integer`. It is an int64 unless the schema states a larger range."""
    (default, signed), (_, unsigned), _ = _INTEGER_COLUMNS
    assumed = unsigned if schema.get("format") == "uint64" else signed
    lowest = _bound(schema, "minimum", "exclusiveMinimum", 1, assumed[0])
    highest = _bound(schema, "maximum", "exclusiveMaximum", -1, assumed[-1])
    if _is_rounded(schema.get("minimum"), signed.start):
        lowest = signed.start
    for held in (signed, unsigned):
        if _is_rounded(schema.get("maximum"), held.stop):
            highest = held[-1]
    # A bound beyond every column only stands for "any number", so the values decide.
    return _column_for_integers(lowest, highest) or default


def _is_rounded(bound: Any, power_of_two: int) -> bool:
    """Returns whether a bound is the limit of a 64-bit type, rounded by a program that stores numbers as doubles."""
    nearest = float(power_of_two)
    return bool(bound == nearest if type(bound) is float else bound == int(Decimal(repr(nearest))))


def _bound(schema: dict[str, Any], inclusive: str, exclusive: str, step: int, default: int) -> int:
    for keyword, shift in ((inclusive, 0), (exclusive, step)):
        bound = schema.get(keyword)
        if type(bound) is int or (type(bound) is float and math.isfinite(bound)):
            return int(bound) + shift
    return default


class _JsonWriter(Writer):
    """The writer for a whole JSON Schema."""

    def succeeds(self, previous: Writer) -> bool:
        # JSON Schema has no aliases. A version can gain or lose its title, or state its number in it.
        names = {_VERSION_SUFFIX.sub("", writer.name) for writer in (self, previous)}
        return isinstance(previous, _JsonWriter) and len(names - {""}) <= 1


class JsonWriterSchema(WriterSchema):
    """The columns that a JSON Schema declares. A schema that is a choice between named objects has a writer for each.

    Raises:
        InvalidSchema: The schema has too many fields, or a malformed part.
    """

    def __init__(self, schema: ResolvedSchema) -> None:
        root = JsonSchema.parse(schema)
        try:
            column = _Compiler().column(root, (), -1)
            branches = named_branches(root)
            compiler = _Compiler()
            columns = [compiler.column(branch, (id(root.content),), -1) for branch in branches.values()]
            if not all(branch.kind is Kind.STRUCT for branch in columns):
                branches, columns = {}, []
            self._selector = BranchSelector(list(branches.values()))
        except (AttributeError, TypeError) as error:  # A `$ref` can point to a part that no meta-schema has checked.
            raise InvalidSchema(f"A keyword has a value of the wrong type: {error}") from error
        # If the schema does not determine a type, the values are objects whose fields the reader has to find.
        self._is_object = column.kind in (Kind.STRUCT, Kind.MAP) or column.is_json
        row = as_row(column) if column.kind is Kind.STRUCT or not self._is_object else NO_COLUMNS
        self._writer: Writer = _JsonWriter(row, title_of(root))
        self._branches = list(map(Writer, columns, branches))

    def split(self, rows: list[int], payloads: list[bytes]) -> Iterator[tuple[Writer | str, list[int], list[bytes]]]:
        if not self._branches:
            yield self._writer, rows, payloads if self._is_object else list(map(as_object, payloads))
            return
        groups: dict[int | None, tuple[list[int], list[bytes]]] = {}
        for row, payload, branch in zip(rows, payloads, self._selector.select(payloads), strict=True):
            own_rows, own_payloads = groups.setdefault(branch, ([], []))
            own_rows.append(row)
            own_payloads.append(payload)
        for branch, group in groups.items():
            yield self._writer if branch is None else self._branches[branch], *group

    def writers(self, names: Collection[str]) -> list[Writer]:
        return self._branches or [self._writer]


class _Compiler:
    """Finds the columns of a JSON Schema."""

    def __init__(self) -> None:
        self._counter = FieldCounter()

    def column(self, node: JsonSchema, parents: tuple[int, ...], depth: int) -> Column:
        """Returns the column for a part of the schema. `parents` has the ids of the parts that contain it.

        The depth is -1 for a whole value.
        """
        column = self._column_without_bounds(node, parents, depth)
        # The type can come from a `$ref` or from `allOf`, and the bounds from the keywords next to that.
        if column.type == pa.int64() and not node.keywords.keys().isdisjoint(_BOUNDS):
            return _declared_integers(node.keywords)
        return column

    def _column_without_bounds(self, node: JsonSchema, parents: tuple[int, ...], depth: int) -> Column:
        self._counter.add(depth)
        schema = node.content
        if not isinstance(schema, dict) or id(schema) in parents:
            return JSON_COLUMN
        parents = (*parents, id(schema))
        self._counter.add_texts(
            [*map(schema.get, ("$id", "$ref", "type", "enum", "required")), *schema.get("properties", ())]
        )

        def nested(content: Any) -> Column:
            return self.column(node.child(content), parents, depth + 1)

        target = node.find_target(schema.get("$ref"))
        # From draft 2019-09 on, the keywords next to a `$ref` also apply.
        if isinstance(schema.get("$ref"), str) and node.keywords.keys().isdisjoint({"properties", "allOf"}):
            # An external registry may accept a URL, which a reader does not open.
            return JSON_COLUMN if target is None else self.column(target, parents, depth)
        types = schema.get("type", [])
        types = {types} if isinstance(types, str) else set(types)
        parts = [part for key in ("allOf", "anyOf", "oneOf") for part in node.branches(key)]
        if target is not None:
            parts.append(target)
        options = [self.column(part, parents, depth) for part in parts]
        if depth < 0 and (schema.get("properties") or "allOf" in schema):
            # A part that only adds a rule, such as `required`, must not hide the columns that the others declare.
            options = [option for option in options if not option.is_json]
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
        constants = [schema["const"]] if "const" in schema else schema.get("enum")
        if not types and constants and all(isinstance(value, str | None) for value in constants):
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
    return _either(_common_column(options[:half]), _common_column(options[half:]))


def _either(first: Column, second: Column) -> Column:
    """Returns a column for the values of two alternatives. It is JSON wherever their types conflict."""
    if first.kind is second.kind is Kind.STRUCT:
        return replace(first, children=join_fields(first.children, second.children, _either))
    if first.kind is second.kind and first.kind is not Kind.LEAF:
        return replace(first, children=tuple(map(_either, first.children, second.children)))
    merged = merge(first, second)
    # If the two have conflicting types, the result of a merge depends on their order.
    return merged if merge(second, first).type == merged.type else JSON_COLUMN.named(first.name)
