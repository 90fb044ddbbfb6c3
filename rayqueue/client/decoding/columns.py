"""The columns of a writer's schema, and the resolution of several such schemas to the columns of one reader.

`merge` returns columns that have the fields of two schemas, and `conform` converts decoded values to them. Both find
the counterpart of a field with `_match`. Every column and every nested field is nullable.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.format.schema.column_types import ColumnType, children_of, flatten, with_children
from rayqueue.format.schema.row_sizes import null_size
from rayqueue.format.schema.schemas import metadata_column, nulls

# A small schema can use a named type many times, so that its columns grow exponentially.
MAX_FIELDS = 10_000
# The column for a value that is not a record.
VALUE = "value"
# A field without data still takes time to decode, and memory as a Python object.
_MIN_FIELD_BYTES = 8
# Avro promotes the integers of these types to the nearest float.
_AVRO_INTEGERS = ("int", "long")


class Kind(enum.Enum):
    """The shape of a column. A union is a struct with one field for each branch, of which at most one is not null."""

    LEAF = enum.auto()
    STRUCT = enum.auto()
    UNION = enum.auto()
    LIST = enum.auto()
    MAP = enum.auto()


@dataclass(frozen=True)
class Column:
    """A column, a nested field, or the struct of all columns.

    Attributes:
        leaf_type: The declared type of a leaf.
        children: The fields of a struct, the branches of a union, the item of a list, or the key and value of a map.
        type_name: The name of the type in its schema. It names the branch if the field later becomes a union.
        numbers: The Protobuf field numbers, each with the name of its message.
        aliases: The other names of the field.
        default: One value with the storage type, for the records of schemas that lack the field. None means null.
        symbol_bytes: The length of an enum's longest symbol, which one byte of a value can select.
    """

    kind: Kind
    leaf_type: pa.DataType | None = None
    children: tuple[Column, ...] = ()
    name: str = ""
    type_name: str = ""
    numbers: frozenset[tuple[str, int]] = frozenset()
    aliases: frozenset[str] = frozenset()
    default: pa.Array | None = None
    symbol_bytes: int = 0

    @classmethod
    def leaf(cls, kind: pa.DataType, type_name: str = "") -> Column:
        """Returns a column without nested fields."""
        return cls(Kind.LEAF, kind, type_name=type_name)

    @classmethod
    def of_symbols(cls, symbols: Iterable[str], type_name: str = "") -> Column:
        """Returns the column for an enum."""
        return cls(Kind.LEAF, pa.string(), type_name=type_name, symbol_bytes=max(map(len, symbols), default=0))

    @classmethod
    def from_type(cls, kind: pa.DataType) -> Column:
        """Returns the column for an Arrow type. Any type other than a struct, a list and a map is a leaf."""
        if pa.types.is_struct(kind):
            return cls(Kind.STRUCT, children=tuple(cls.from_type(field.type).named(field.name) for field in kind))
        if pa.types.is_map(kind):
            return cls(Kind.MAP, children=(cls.from_type(kind.key_type), cls.from_type(kind.item_type)))
        return cls(Kind.LIST, children=(cls.from_type(kind.value_type),)) if pa.types.is_list(kind) else cls.leaf(kind)

    def named(self, name: str) -> Column:
        """Returns the column with another name. Raises `ValueError` if that is not valid Unicode."""
        name.encode()
        return replace(self, name=name)

    @cached_property
    def type(self) -> pa.DataType:
        """The declared type."""
        return self.leaf_type if self.kind is Kind.LEAF else self._nested_type([one.type for one in self.children])

    @cached_property
    def storage(self) -> pa.DataType:
        """The type without extension types, dictionaries and views."""
        if self.kind is Kind.LEAF:
            return ColumnType(pa.field("", self.leaf_type)).storage
        return self._nested_type([child.storage for child in self.children])

    def _nested_type(self, types: list[pa.DataType]) -> pa.DataType:
        if self.kind in (Kind.LIST, Kind.MAP):
            return pa.list_(*types) if self.kind is Kind.LIST else pa.map_(*types)
        return pa.struct([(child.name, kind) for child, kind in zip(self.children, types, strict=True)])

    @property
    def is_json(self) -> bool:
        """Whether the values are JSON texts."""
        return isinstance(self.leaf_type, pa.JsonType)

    @cached_property
    def width(self) -> float:
        """About how many bytes a value can take, apart from its own strings and items. A null can take as many."""
        size = self.symbol_bytes + (0 if self.default is None else self.default.nbytes)
        if self.kind in (Kind.STRUCT, Kind.UNION):
            return size + _MIN_FIELD_BYTES + sum(child.width for child in self.children)
        return size + max(_MIN_FIELD_BYTES, null_size(self.storage))

    @cached_property
    def item_width(self) -> float:
        """The largest `width` of an item in any list or map, or 0 if there is none."""
        own = sum(child.width for child in self.children) if self.kind in (Kind.LIST, Kind.MAP) else 0
        return max([own, *(child.item_width for child in self.children)])

    @cached_property
    def field_count(self) -> int:
        """The number of columns that `walk` yields."""
        return 1 + sum(child.field_count for child in self.children)

    def walk(self) -> Iterator[Column]:
        """Yields this column and all nested ones."""
        yield self
        for child in self.children:
            yield from child.walk()


NO_COLUMNS = Column(Kind.STRUCT)
JSON_COLUMN = Column.leaf(pa.json_())


def as_row(column: Column) -> Column:
    """Returns the columns for the type of a whole value. A value that is not a record has one column."""
    return column if column.kind is Kind.STRUCT else Column(Kind.STRUCT, children=(column.named(VALUE),))


def struct_array(column: Column, length: int, children: Sequence[pa.Array]) -> pa.Array:
    """Returns an array without nulls for a struct or a union."""
    return pa.Array.from_buffers(column.storage, length, [None], children=children)


def merge(older: Column, newer: Column) -> Column:
    """Returns a column for the values of both. New fields follow the existing ones.

    The result has the name of `newer`. It also has the type of `newer` if no type holds the values of both.
    """
    if older == newer:
        return newer
    identity = {"numbers": older.numbers | newer.numbers, "aliases": older.aliases | newer.aliases}
    first, second = _as_union(older, newer), _as_union(newer, older)
    if pa.types.is_null(newer.type):
        shape = older
    elif first.kind is not second.kind:
        shape = newer
    elif first.kind is Kind.LEAF:
        shape = replace(newer, leaf_type=_promote(older.type, newer.type))
    elif first.kind in (Kind.LIST, Kind.MAP):
        shape = replace(newer, children=tuple(map(merge, older.children, newer.children)))
    else:
        shape = replace(second, children=_merge_fields(first.children, second.children))
    default = None
    with suppress(ValueError):  # A default that does not fit must not keep all records from being read.
        default = None if newer.default is None else conform(newer.default, newer, shape)
    return replace(shape, name=newer.name, default=default, **identity)  # type: ignore[arg-type]


def _merge_fields(older: Sequence[Column], newer: Sequence[Column]) -> tuple[Column, ...]:
    matches, fields = _match(older, newer), []
    taken = {field.name for field in newer}
    for index, field in enumerate(older):
        if index in matches:
            fields.append(merge(field, newer[matches[index]]))
        else:  # The field was removed, so the later records have no value for it.
            fields.append(replace(field, name=metadata_column(field.name, taken), default=None))
            taken.add(fields[-1].name)
    matched = set(matches.values())
    return (*fields, *(field for index, field in enumerate(newer) if index not in matched))


# What makes two fields counterparts, in descending priority. A column keeps its former numbers, which a later version
# can give to another field, so a number alone counts less than a number with the name.
_MATCHING_KEYS: tuple[Callable[[Column], Iterable[object]], ...] = (
    lambda field: [(number, field.name) for number in field.numbers],
    lambda field: field.numbers,
    lambda field: [field.name],
    lambda field: [field.name, *field.aliases],
)


def _match(left: Sequence[Column], right: Sequence[Column]) -> dict[int, int]:
    """Maps the positions of fields to those of their counterparts."""
    matches: dict[int, int] = {}
    unmatched = dict(enumerate(right))
    for keys_of in _MATCHING_KEYS:
        positions = {key: position for position, field in unmatched.items() for key in keys_of(field)}
        for index, field in enumerate(left):
            found = {positions[key] for key in keys_of(field) if positions.get(key) in unmatched}
            if found and index not in matches:
                matches[index] = min(found)
                del unmatched[matches[index]]
    return matches


def _as_union(column: Column, other: Column) -> Column:
    """Returns a column as a union with one branch if only the other column is a union."""
    if other.kind is not Kind.UNION or column.kind is Kind.UNION or not column.type_name:
        return column
    branch = Column(column.kind, column.leaf_type, column.children, column.type_name, column.type_name)
    return Column(Kind.UNION, children=() if pa.types.is_null(column.type) else (branch,))


def _promote(older: pa.DataType, newer: pa.DataType) -> pa.DataType:
    try:
        schemas = [pa.schema([("", older)]), pa.schema([("", newer)])]
        return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
    except (pa.ArrowTypeError, pa.ArrowInvalid):
        return newer


def conform(array: pa.Array, writer: Column, reader: Column, ignores_unknown: bool = False) -> pa.Array:
    """Converts values from the storage type of `writer` to that of `reader`.

    Raises:
        ValueError: A value does not fit. Unless `ignores_unknown` is set, that includes a field that `reader` lacks.
    """
    if writer is reader:
        return array
    if array.null_count == len(array):
        return nulls(len(array), reader.storage)
    if (union := _as_union(writer, reader)) is not writer:
        array, writer = with_children(array, union.storage, [array]), union

    if reader.kind in (Kind.STRUCT, Kind.UNION) and writer.kind in (Kind.STRUCT, Kind.UNION):
        return _conform_fields(array, writer, reader, ignores_unknown)
    if reader.kind is Kind.LEAF and (writer.is_json or not reader.is_json):
        try:
            return _cast(array, reader.storage, rounds_integers=writer.type_name in _AVRO_INTEGERS)
        except (pa.ArrowException, ValueError) as error:
            raise ValueError(f"Field {writer.name!r} cannot be converted to {reader.type}: {error}") from error
    if reader.kind is not writer.kind or reader.kind is Kind.LEAF:
        raise ValueError(f"Field {writer.name!r} has the type {writer.type}, but its column has {reader.type}")

    (items,) = children_of(array)
    if reader.kind is Kind.LIST:
        items = conform(items, writer.children[0], reader.children[0], ignores_unknown)
    else:
        sides = zip(children_of(items), writer.children, reader.children, strict=True)
        items = with_children(items, reader.storage.field(0).type, [conform(*side, ignores_unknown) for side in sides])
    return with_children(array, reader.storage, [items])


def _cast(array: pa.Array, target: pa.DataType, rounds_integers: bool) -> pa.Array:
    """Casts values, and raises an error if one changes by more than the rounding of a float."""
    source, types = array.type, pa.types
    result = array.cast(target, safe=not (rounds_integers and types.is_floating(target)))
    # Arrow regards these casts as safe, although they can lose most of a value.
    if types.is_floating(source) and types.is_floating(target):
        is_changed = pc.not_equal(pc.is_inf(result), pc.is_inf(array))
    elif types.is_boolean(target) and types.is_primitive(source):
        is_changed = pc.not_equal(result.cast(source), array)
    elif types.is_timestamp(source) and types.is_date(target):
        is_changed = pc.not_equal(result.cast(pa.timestamp(source.unit)), array.view(pa.timestamp(source.unit)))
    else:
        return result
    if pc.any(is_changed).as_py():
        raise ValueError("That would change its value")
    return result


def _conform_fields(array: pa.Array, writer: Column, reader: Column, ignores_unknown: bool) -> pa.Array:
    values, matches = flatten(array), _match(reader.children, writer.children)
    for index in () if ignores_unknown else sorted(set(range(len(values))) - set(matches.values())):
        if values[index].null_count < len(array):
            raise ValueError(f"Field {writer.children[index].name!r} is not among the reader's columns")
    children = []
    for index, field in enumerate(reader.children):
        if index in matches:
            children.append(conform(values[matches[index]], writer.children[matches[index]], field, ignores_unknown))
        elif field.default is not None and writer.type_name == reader.type_name:
            children.append(field.default.take(pa.repeat(0, len(array))))
        else:
            children.append(nulls(len(array), field.storage))
    return with_children(array, reader.storage, children)
