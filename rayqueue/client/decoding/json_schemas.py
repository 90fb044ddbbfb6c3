"""Derives columns from a JSON Schema. Unlike `json_values`, which reads the values, it needs the extra `registry`."""

# Decision: The column is a `uint64` or a decimal if the schema's bounds exceed an `int64`. Without such bounds, it
#   widens when a value needs that. `"minimum": 0` alone does not make it unsigned.
# Reason: Most counts and prices have that minimum. An unsigned column would silently change the result of a
#   subtraction.
# Cost: A range read reports a large integer as a bad value if its sample has none.

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator
from dataclasses import replace
from decimal import Decimal
from typing import Any

import pyarrow as pa

from rayqueue.client.decoding.columns import (
    JSON_COLUMN,
    NO_COLUMNS,
    Column,
    Kind,
    as_row,
    join_fields,
    merge,
)
from rayqueue.client.decoding.json_branches import BranchSelector, named_branches, title_of
from rayqueue.client.decoding.json_values import INTEGER_COLUMNS, as_object, column_for_integers
from rayqueue.client.decoding.writers import FieldCounter, Writer, WriterSchema
from rayqueue.common.schemas.json_references import JsonSchema
from rayqueue.common.schemas.schemas import ResolvedSchema
from rayqueue.errors import InvalidSchema

_SCALAR_TYPES = {"boolean": pa.bool_(), "integer": pa.int64(), "number": pa.float64(), "string": pa.string()}
_VERSION_SUFFIX = re.compile(r"[ ._-]?[vV][\d.]{1,16}$")
_NULL_COLUMN = Column.leaf(pa.null())
_BOUNDS = ("minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "format")


def _declared_integers(schema: dict[str, Any]) -> Column:
    """Returns the column for the type `integer`. It is an int64 unless the schema states a larger range."""
    (default, signed), (_, unsigned), _ = INTEGER_COLUMNS
    assumed = unsigned if schema.get("format") == "uint64" else signed
    lowest = _bound(schema, "minimum", "exclusiveMinimum", 1, assumed[0])
    highest = _bound(schema, "maximum", "exclusiveMaximum", -1, assumed[-1])
    if _is_rounded(schema.get("minimum"), signed.start):
        lowest = signed.start
    for held in (signed, unsigned):
        if _is_rounded(schema.get("maximum"), held.stop):
            highest = held[-1]
    # A bound beyond every column only stands for "any number", so the values decide.
    return column_for_integers(lowest, highest) or default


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
                branches = {}
                columns = []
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
