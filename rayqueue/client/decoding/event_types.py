"""The columns of a topic whose records have several event types.

An *event type* is an Avro record, a Protobuf message or a JSON Schema with all of its versions. `columns.conform`
converts a value to the latest version of its event type. `embed` then places the result in the columns of the topic,
and does not change it.

Fields of different event types share a column if they have the same name and the same type. Integers or floats that
differ only in their width count as one type. Otherwise the column is a struct of *alternatives*, with one field for
each type, such as `struct<as_int: int64, as_string: string>`. These names do not depend on the order of the records.
"""

# Decision: A reader converts each value to the latest version of its event type. It then places the result in the
#   topic's columns without a cast. If two event types have a field with one name and different types, the column is a
#   struct with one field for each type, such as `as_int` and `as_string`. A message has the plain value.
# Reason: Defaults, aliases and promotions are defined only between the versions of one schema. A second column such as
#   `id_1` would depend on which type a reader meets first, so the same query could silently return nulls after a
#   restart. Arrow's union type is not supported by Parquet, pandas or typed topics.
# Cost: A consumer's column changes its type when the second event type appears, unless `value_schema` declares the
#   struct.

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, NamedTuple

import pyarrow as pa

from rayqueue.client.conversion.decoding import column_to_storage, to_declared
from rayqueue.client.decoding.columns import (
    MAX_FIELDS,
    NO_COLUMNS,
    Column,
    Kind,
    common_type,
    convert_items,
    join_fields,
    merge,
    type_conflict,
    unknown_field,
)
from rayqueue.client.decoding.writers import Writer
from rayqueue.common.format.schema.column_types import ColumnType, flatten, validity, with_children
from rayqueue.common.format.schema.schemas import nulls

# The event type of plain JSON, and of those versions of the topic's subject that have no name.
UNNAMED = ""

Simplify = Callable[[Any], Any]


class Version(NamedTuple):
    """A writer with the id of its schema."""

    schema_id: int
    writer: Writer

    @property
    def anonymous_name(self) -> str:
        """The event type of a writer without a name that is not known to be a version of any other."""
        return f"#{self.schema_id}"


@dataclass(frozen=True)
class EventTypes:
    """The event types that a reader knows.

    Attributes:
        columns: The columns of each event type, by its name.
        renames: The current name for each former name of an event type.
    """

    columns: Mapping[str, Column] = field(default_factory=dict)
    renames: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def row(self) -> Column:
        """The columns of the topic. They are incomplete if they have more than `MAX_FIELDS` fields."""
        row = NO_COLUMNS
        for columns in self.columns.values():
            row = combine(row, columns) if row.children else columns
            if row.field_count > MAX_FIELDS:
                break
        return row

    def name_of(self, version: Version) -> str:
        """Returns the name of a writer's event type, which may be unknown."""
        name = version.writer.name
        if name == UNNAMED and version.anonymous_name in self.columns:
            return version.anonymous_name
        return self.renames.get(name, name)

    def with_columns(self, columns: Mapping[str, Column]) -> EventTypes:
        """Returns the event types with other columns for some of them."""
        return replace(self, columns={**self.columns, **columns})

    def with_versions(self, others: Sequence[Version], subject: Sequence[Version], ids: Collection[int]) -> EventTypes:
        """Returns the event types with the columns of some writers. A name or a type of a newer version prevails.

        Args:
            others: Writers that are not in `subject`, oldest first. They count as older than those.
            subject: The latest versions of the topic's subject, oldest first.
            ids: The schema ids of that subject.
        """
        renames = _find_renames(others, subject)
        declared: dict[str, Column] = {}
        for version in (*others, *subject):
            name = version.writer.name
            row = version.writer.row
            if name == UNNAMED and version.schema_id not in ids:
                name = version.anonymous_name
            name = renames.get(name, name)
            if name not in declared:
                declared[name] = row
            elif declared[name].field_count <= MAX_FIELDS:
                declared[name] = merge(declared[name], row)

        columns: dict[str, Column] = {}
        for known_name, row in (*self.columns.items(), *declared.items()):
            name = renames.get(known_name, known_name)
            columns[name] = merge(columns[name], row) if name in columns else row
        return EventTypes(columns, renames)


def _find_renames(others: Sequence[Version], subject: Sequence[Version]) -> dict[str, str]:
    """Returns the latest name for each name that a later version has replaced."""
    writers = [version.writer for version in (*others, *subject)]
    renames: dict[str, str] = {}
    decided: set[str] = set()
    for position in reversed(range(len(writers))):
        writer = writers[position]
        former_names = list(writer.former_names)
        if position > len(others) and writer.succeeds(writers[position - 1]):
            former_names.append(writers[position - 1].name)
        decided.add(writer.name)
        for name in former_names:
            if name not in decided:
                decided.add(name)
                renames[name] = renames.get(writer.name, writer.name)
    return renames


# The columns of several event types


def combine(first: Column, second: Column) -> Column:
    """Returns a column that holds the values of two event types unchanged. It has the name of `first`."""
    if pa.types.is_null(first.type):
        return second.named(first.name)
    if pa.types.is_null(second.type):
        return first
    if Kind.ALTERNATIVES in (first.kind, second.kind) or _alternative_name(first) != _alternative_name(second):
        alternatives = join_fields(_alternatives(first), _alternatives(second), combine)
        children = tuple(sorted(alternatives, key=lambda column: column.name))
        return Column(Kind.ALTERNATIVES, children=children, name=first.name)
    if first.kind is Kind.LEAF:
        kind = first.type if first.type == second.type else common_type(first.type, second.type)
        return Column(Kind.LEAF, kind, name=first.name, symbol_bytes=max(first.symbol_bytes, second.symbol_bytes))
    if first.has_fields:
        children = join_fields(first.children, second.children, combine)
        is_wrapper = first.is_wrapper and (second.is_wrapper or not second.children)
        return Column(Kind.STRUCT, children=children, name=first.name, is_wrapper=is_wrapper)
    return Column(first.kind, children=tuple(map(combine, first.children, second.children)), name=first.name)


def _alternatives(column: Column) -> Sequence[Column]:
    return column.children if column.kind is Kind.ALTERNATIVES else [column.named(_alternative_name(column))]


def _alternative_name(column: Column) -> str:
    """Returns the name of a column among alternatives. Columns with the same result can share one type."""
    kind = column.type
    if column.has_fields:
        return "as_struct"
    if column.kind is Kind.LIST:
        return "as_list"
    if column.kind is Kind.MAP:
        return f"as_map_of_{_alternative_name(column.children[0]).removeprefix('as_')}"
    if pa.types.is_integer(kind) and kind != pa.uint64():
        return "as_int"
    if pa.types.is_floating(kind):
        return "as_float"
    text = kind.extension_name.removeprefix("arrow.") if isinstance(kind, pa.BaseExtensionType) else str(kind)
    return "_".join(["as", *re.findall(r"[A-Za-z0-9]+", text.replace("tz=", ""))])


def _find_alternative(own: Column, shared: Column) -> Column | None:
    name = _alternative_name(own)
    return next((column for column in shared.children if column.name == name), None)


def embed(array: pa.Array, own: Column, shared: Column) -> pa.Array:
    """Converts values from the columns of their event type to a result of `combine`. Both are storage types.

    Raises:
        ValueError: `shared` has no place for a value.
    """
    if own is shared or own.type == shared.type:
        return array
    if array.null_count == len(array):
        return nulls(len(array), shared.storage)
    if shared.kind is Kind.ALTERNATIVES and own.kind is not Kind.ALTERNATIVES:
        return _embed_as_alternative(array, own, shared)
    if _alternative_name(own) != _alternative_name(shared):
        raise type_conflict(own, shared)
    if shared.has_fields:
        return _embed_fields(array, own, shared)
    if shared.kind is not Kind.LEAF:
        return convert_items(array, own, shared, embed)
    if common_type(own.type, shared.type) != shared.type:
        raise type_conflict(own, shared)
    return array.cast(shared.storage)


def _embed_as_alternative(array: pa.Array, own: Column, shared: Column) -> pa.Array:
    chosen = _find_alternative(own, shared)
    if chosen is None:
        raise type_conflict(own, shared)
    children = []
    for column in shared.children:
        children.append(embed(array, own, chosen) if column is chosen else nulls(len(array), column.storage))
    return pa.StructArray.from_arrays(children, type=shared.storage, mask=pa.array(~validity(array)))


def _embed_fields(array: pa.Array, own: Column, shared: Column) -> pa.Array:
    remaining = {column.name: (values, column) for column, values in zip(own.children, flatten(array), strict=True)}
    children = []
    for column in shared.children:
        if column.name in remaining:
            children.append(embed(*remaining.pop(column.name), column))
        else:
            children.append(nulls(len(array), column.storage))
    for values, column in remaining.values():
        if values.null_count < len(array):
            raise unknown_field(column)
    return with_children(array, shared.storage, children)


# Alternatives in an Arrow schema, which a user has chosen or a stage has stored


def with_alternatives(column: Column) -> Column:
    """Returns a result of `Column.from_type`, in which each struct with the names of alternatives has their kind."""
    children = tuple(map(with_alternatives, column.children))
    is_alternatives = len(children) > 1 and all(child.name == _alternative_name(child) for child in children)
    kind = Kind.ALTERNATIVES if column.kind is Kind.STRUCT and is_alternatives else column.kind
    return replace(column, kind=kind, children=children)


def has_alternatives(column: Column) -> bool:
    """Returns whether a column has alternatives at any depth."""
    return any(nested.kind is Kind.ALTERNATIVES for nested in column.walk())


def adds_alternatives(current: pa.DataType, known: pa.DataType) -> bool:
    """Returns whether a type has alternatives for a field that has a single type in `known`."""
    if current == known:
        return False
    return _adds_alternatives(with_alternatives(Column.from_type(current)), with_alternatives(Column.from_type(known)))


def _adds_alternatives(current: Column, known: Column) -> bool:
    if current.kind is not known.kind:
        return current.kind is Kind.ALTERNATIVES and not pa.types.is_null(known.type)
    fields = {column.name: column for column in known.children}
    if not current.has_fields:
        return any(map(_adds_alternatives, current.children, known.children))
    return any(_adds_alternatives(column, fields[column.name]) for column in current.children if column.name in fields)


def keep_alternatives(values: pa.ChunkedArray, known: pa.DataType) -> pa.ChunkedArray:
    """Gives a column the alternatives of a type that another reader has found. Both have their declared types."""
    if values.type == known:
        return values
    other = with_alternatives(Column.from_type(known))
    if not has_alternatives(other):
        return values
    own = with_alternatives(Column.from_type(values.type))
    shared = combine(other, own)
    stored = column_to_storage(values, ColumnType(pa.field("", values.type)))
    embedded = pa.chunked_array([embed(chunk, own, shared) for chunk in stored.chunks], shared.storage)
    return to_declared(embedded, ColumnType(pa.field("", shared.type)))


def select_alternatives(shared: Column, writer: Column) -> Column:
    """Returns `shared`, in which the alternatives of each field are replaced by the one that has the writer's type."""
    if shared.kind is Kind.ALTERNATIVES:
        chosen = _find_alternative(writer, shared)
        return shared if chosen is None else select_alternatives(chosen, writer).named(shared.name)
    if shared.has_fields and writer.has_fields:
        declared = {column.name: column for column in writer.children}
        children = []
        for column in shared.children:
            children.append(select_alternatives(column, declared[column.name]) if column.name in declared else column)
        return replace(shared, children=tuple(children))
    if shared.kind is writer.kind:
        return replace(shared, children=tuple(map(select_alternatives, shared.children, writer.children)))
    return shared


# Python values


def create_simplifier(column: Column) -> Simplify | None:
    """Returns a function that replaces the alternatives in a Python value by the one that is set, or None without any.

    A message has one event type, so it needs no alternatives.
    """
    nested = {}
    for position, child in enumerate(column.children):
        if (simplify := create_simplifier(child)) is not None:
            nested[child.name if column.has_fields else position] = simplify
    if column.kind is Kind.ALTERNATIVES:
        return partial(_simplify_alternatives, nested)
    if not nested:
        return None
    if column.has_fields:
        return partial(_simplify_fields, nested)
    return partial(_simplify_items, nested[0]) if column.kind is Kind.LIST else partial(_simplify_entries, nested[1])


def _simplify_alternatives(nested: Mapping[Any, Simplify], value: dict[str, Any] | None) -> Any:
    if value is None:
        return None
    for name, chosen in value.items():
        if chosen is not None:
            return nested[name](chosen) if name in nested else chosen
    return None


def _simplify_fields(nested: Mapping[Any, Simplify], value: dict[str, Any] | None) -> dict[str, Any] | None:
    if value is None:
        return None
    return value | {name: simplify(value[name]) for name, simplify in nested.items()}


def _simplify_items(simplify: Simplify, items: list[Any] | None) -> list[Any] | None:
    return None if items is None else list(map(simplify, items))


def _simplify_entries(simplify: Simplify, entries: Any) -> Any:
    if entries is None:
        return None
    if isinstance(entries, dict):
        return {key: simplify(value) for key, value in entries.items()}
    return [(key, simplify(value)) for key, value in entries]
