"""The columns of a writer's schema, and the resolution of several versions of a schema to one set of columns.

`merge` returns columns that have the fields of two versions, and `conform` converts decoded values to them. Both find
the counterpart of a field with `_match`. Every column and every nested field is nullable. `event_types` combines
schemas that are not versions of each other.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial

import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.common.format.schema.column_types import (
    ColumnType,
    children_of,
    flatten,
    format_type,
    is_text_or_bytes,
    with_children,
)
from rayqueue.common.format.schema.row_sizes import null_size
from rayqueue.common.format.schema.schemas import metadata_column, nulls

# A small schema can use a named type many times, so that its columns grow exponentially.
MAX_FIELDS = 10_000
# The column for a value that is not a record.
VALUE = "value"
# A field without data still takes time to decode, and memory as a Python object.
_MIN_FIELD_BYTES = 8
# Avro promotes the integers of these types to the nearest float.
_AVRO_INTEGERS = ("int", "long")

_Keys = Callable[["Column"], Iterable[object]]


class Kind(enum.Enum):
    """The shape of a column.

    A union is a struct with one field for each branch, of which at most one is not null. Alternatives have the same
    form, but no schema declares them. They hold the fields of different event types that share only their name.
    """

    LEAF = enum.auto()
    STRUCT = enum.auto()
    UNION = enum.auto()
    ALTERNATIVES = enum.auto()
    LIST = enum.auto()
    MAP = enum.auto()


@dataclass(frozen=True)
class Column:
    """A column, a nested field, or the struct of all columns.

    Attributes:
        leaf_type: The declared type of a leaf.
        children: The fields of a struct, the branches of a union, the item of a list, or the key and value of a map.
        type_name: The name of the type in its schema. It names the branch if the field later becomes a union.
        type_aliases: The former names of that type.
        numbers: The identities of the field. Each is a Protobuf field number with the name of its message, or the
            position of an Avro field with the fingerprint of its schema.
        aliases: The former names of the field.
        default: One value with the storage type, for the records of schemas that lack the field. None means null.
        symbol_bytes: The length of an enum's longest symbol, which one byte of a value can select.
        is_wrapper: Whether this is the row for values that are not records, which has only the column `VALUE`.
    """

    kind: Kind
    leaf_type: pa.DataType | None = None
    children: tuple[Column, ...] = ()
    name: str = ""
    type_name: str = ""
    type_aliases: frozenset[str] = frozenset()
    numbers: frozenset[tuple[str, int]] = frozenset()
    aliases: frozenset[str] = frozenset()
    default: pa.Array | None = None
    symbol_bytes: int = 0
    is_wrapper: bool = False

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

    def as_branch(self, name: str) -> Column:
        """Returns the column as the branch of a union. A branch is found by the names of its type."""
        return replace(self, name=name, aliases=self.type_aliases, numbers=frozenset(), default=None)

    @property
    def has_fields(self) -> bool:
        """Whether the Arrow type is a struct."""
        return self.kind in (Kind.STRUCT, Kind.UNION, Kind.ALTERNATIVES)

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
        if self.has_fields:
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
# The column for JSON integers of which one exceeds an int64. It replaces an int64 column, which need not have had a
# negative value. `json_values` widens it again if such a value appears.
UNSIGNED_JSON_COLUMN = Column.leaf(pa.uint64(), "unsigned JSON integer")


def as_row(column: Column) -> Column:
    """Returns the columns for the type of a whole value. A value that is not a record has one column."""
    if column.kind is Kind.STRUCT:
        return column
    return Column(Kind.STRUCT, children=(column.named(VALUE),), is_wrapper=True)


def struct_array(column: Column, length: int, children: Sequence[pa.Array]) -> pa.Array:
    """Returns an array without nulls for a struct or a union."""
    return pa.Array.from_buffers(column.storage, length, [None], children=children)


def merge(older: Column, newer: Column) -> Column:
    """Returns a column for the values of two versions. New fields follow the existing ones.

    The result has the name of `newer`. It also has the type of `newer` if no type holds the values of both.
    """
    if older == newer:
        return newer
    identity = {"numbers": older.numbers | newer.numbers, "aliases": older.aliases | newer.aliases}
    first = _as_union(older, newer)
    second = _as_union(newer, older)
    if pa.types.is_null(newer.type):
        shape = older
    elif first.kind is not second.kind:
        shape = newer
    elif first.kind is Kind.LEAF:
        shape = _promote(older, newer)
    elif first.kind in (Kind.LIST, Kind.MAP):
        shape = replace(newer, children=tuple(map(merge, older.children, newer.children)))
    else:
        is_wrapper = (first.is_wrapper or not first.children) and (second.is_wrapper or not second.children)
        shape = replace(second, children=_merge_fields(first.children, second.children), is_wrapper=is_wrapper)
    default = None
    with suppress(ValueError):  # A default that does not fit must not keep all records from being read.
        default = None if newer.default is None else conform(newer.default, newer, shape)
    return replace(shape, name=newer.name, default=default, **identity)  # type: ignore[arg-type]


def _merge_fields(older: Sequence[Column], newer: Sequence[Column]) -> tuple[Column, ...]:
    matches = _match(older, newer)
    fields = []
    taken = {field.name for field in newer}
    for index, field in enumerate(older):
        if index in matches:
            fields.append(merge(field, newer[matches[index]]))
        else:  # The field was removed, so the later records have no value for it.
            fields.append(replace(field, name=metadata_column(field.name, taken), default=None))
            taken.add(fields[-1].name)
    matched = set(matches.values())
    return (*fields, *(field for index, field in enumerate(newer) if index not in matched))


def join_fields(
    first: Sequence[Column], second: Sequence[Column], join: Callable[[Column, Column], Column]
) -> tuple[Column, ...]:
    """Returns the fields of two structs. It calls `join` for each name that both of them contain."""
    fields = {field.name: field for field in first}
    for field in second:
        fields[field.name] = join(fields[field.name], field) if field.name in fields else field
    return tuple(fields.values())


def _numbers_with_name(field: Column) -> Iterable[object]:
    return [(number, field.name) for number in field.numbers]


def _numbers(field: Column) -> Iterable[object]:
    return field.numbers


def _aliases_with_name(field: Column) -> Iterable[object]:
    return [(alias, field.name) for alias in field.aliases]


def _aliases(field: Column) -> Iterable[object]:
    return field.aliases


def _name(field: Column) -> Iterable[object]:
    return [field.name]


def _match(writer: Sequence[Column], reader: Sequence[Column], reads_newer: bool = False) -> dict[int, int]:
    """Maps the positions of a writer's fields to those of their counterparts. The newer of two versions is the reader.

    Only the reader's aliases apply, and they rename a field before names are compared (the Avro specification,
    "Aliases"). With `reads_newer`, the writer can be the newer version, so its aliases apply to the remaining fields.
    """
    # A field is not renamed to a name that the writer still uses for another field.
    kept_names = {field.name for field in writer}.difference(*(field.aliases for field in reader))

    def free_aliases(field: Column) -> Iterable[object]:
        return () if field.name in kept_names else field.aliases

    # The keys of the writer's and of the reader's fields, in descending priority. A column keeps its former numbers,
    # which a later version can give to another field, so a number alone counts less than a number with the name.
    rules: list[tuple[_Keys, _Keys]] = [
        (_numbers_with_name, _numbers_with_name),
        (_numbers, _numbers),
        (_aliases_with_name, _aliases_with_name),  # The writer already has the rename.
        (_name, free_aliases),
        (_name, _name),
    ]
    if reads_newer:
        rules.append((_aliases, _name))

    matches: dict[int, int] = {}
    unmatched = dict(enumerate(reader))
    for writer_keys, reader_keys in rules:
        if not unmatched:
            break
        positions = {key: position for position, field in unmatched.items() for key in reader_keys(field)}
        for index, field in enumerate(writer):
            found = {positions[key] for key in writer_keys(field) if positions.get(key) in unmatched}
            if found and index not in matches:
                matches[index] = min(found)
                del unmatched[matches[index]]
    return matches


def _as_union(column: Column, other: Column) -> Column:
    """Returns a column as a union with one branch if only the other column is a union."""
    if other.kind is not Kind.UNION or column.kind is Kind.UNION or not column.type_name:
        return column
    return Column(Kind.UNION, children=() if pa.types.is_null(column.type) else (column.as_branch(column.type_name),))


def _promote(older: Column, newer: Column) -> Column:
    """Returns a leaf whose type holds the values of both, or else the newer one."""
    for column, other in ((older, newer), (newer, older)):
        if column.type_name == UNSIGNED_JSON_COLUMN.type_name and other.type in (pa.int64(), pa.uint64()):
            return column
        if pa.types.is_decimal(column.type) and pa.types.is_floating(other.type):
            return newer  # Arrow would choose the float.
    try:
        return replace(newer, leaf_type=common_type(older.type, newer.type))
    except pa.ArrowTypeError, pa.ArrowInvalid:
        return newer


def common_type(first: pa.DataType, second: pa.DataType) -> pa.DataType:
    """Returns the type to which Arrow promotes two types, or raises Arrow's error if there is none."""
    schemas = [pa.schema([("", first)]), pa.schema([("", second)])]
    return pa.unify_schemas(schemas, promote_options="permissive").field(0).type


def conform(array: pa.Array, writer: Column, reader: Column, is_chosen: bool = False) -> pa.Array:
    """Converts values from the storage type of `writer` to that of `reader`.

    Args:
        array: The values.
        writer: Their column.
        reader: The column of the result.
        is_chosen: Whether the user has chosen `reader`. The function then drops the fields that `reader` lacks, parses
            text, and rounds Avro's integers to floats.

    Raises:
        ValueError: A value does not fit.
    """
    if writer is reader:
        return array
    if array.null_count == len(array):
        return nulls(len(array), reader.storage)
    if (union := _as_union(writer, reader)) is not writer:
        array = with_children(array, union.storage, [array])
        writer = union

    if reader.has_fields and writer.has_fields:
        return _conform_fields(array, writer, reader, is_chosen)
    if reader.kind is Kind.LEAF and (writer.is_json or not reader.is_json):
        try:
            return _cast(array, writer, reader.storage, is_chosen)
        except (pa.ArrowException, ValueError) as error:
            raise ValueError(
                f"Field {writer.name!r} cannot be converted to {format_type(reader.type)}: {error}"
            ) from error
    if reader.kind is not writer.kind or reader.kind is Kind.LEAF:
        raise type_conflict(writer, reader)
    return convert_items(array, writer, reader, partial(conform, is_chosen=is_chosen))


def type_conflict(writer: Column, reader: Column) -> ValueError:
    """Returns the error for a field whose column cannot hold it."""
    return ValueError(
        f"Field {writer.name!r} has the type {format_type(writer.type)}, but its column has {format_type(reader.type)}"
    )


def unknown_field(field: Column) -> ValueError:
    """Returns the error for a field that has no column."""
    return ValueError(f"Field {field.name!r} is not among the reader's columns")


def convert_items(
    array: pa.Array, writer: Column, reader: Column, convert: Callable[[pa.Array, Column, Column], pa.Array]
) -> pa.Array:
    """Converts the items of a list, or the keys and the values of a map."""
    (items,) = children_of(array)
    if reader.kind is Kind.LIST:
        items = convert(items, writer.children[0], reader.children[0])
    else:
        sides = list(map(convert, children_of(items), writer.children, reader.children))
        items = with_children(items, reader.storage.field(0).type, sides)
    return with_children(array, reader.storage, [items])


def _cast(array: pa.Array, writer: Column, target: pa.DataType, is_chosen: bool) -> pa.Array:
    """Casts values, and raises an error if one changes by more than `conform` allows."""
    source = array.type
    types = pa.types
    if source == target:
        return array
    if not is_chosen:
        return _cast_exactly(array, target)
    rounds = writer.type_name in _AVRO_INTEGERS and types.is_floating(target)
    result = array.cast(target, safe=not rounds)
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


def _cast_exactly(array: pa.Array, target: pa.DataType) -> pa.Array:
    """Casts values, and raises an error unless the opposite cast restores them. For example, "007" is not 7."""
    source = array.type
    result = array.cast(target)
    if pa.types.is_floating(source) and pa.types.is_floating(target) and source.bit_width < target.bit_width:
        return result  # NaN does not equal itself.
    parses_bytes = is_text_or_bytes(source) and not pa.types.is_string(source) and not is_text_or_bytes(target)
    if parses_bytes or not result.cast(source).equals(array):
        raise ValueError("That would change its value")
    return result


def _conform_fields(array: pa.Array, writer: Column, reader: Column, is_chosen: bool) -> pa.Array:
    values = flatten(array)
    matches = _match(writer.children, reader.children, reads_newer=True)
    children: dict[int, pa.Array] = {}
    for index, field in enumerate(writer.children):
        if index in matches:
            children[matches[index]] = conform(values[index], field, reader.children[matches[index]], is_chosen)
        elif not is_chosen and values[index].null_count < len(array):
            raise unknown_field(field)
    for position, field in enumerate(reader.children):
        if position in children:
            continue
        if field.default is None:
            children[position] = nulls(len(array), field.storage)
        else:
            children[position] = field.default.take(pa.repeat(0, len(array)))
    return with_children(array, reader.storage, [children[position] for position in sorted(children)])
