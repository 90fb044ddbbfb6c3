"""The fields of a typed topic with their ids, and the rules by which they can change.

A change is allowed if every stored value has exactly one meaning afterwards, and if a producer that does not know the
change can continue. A field can therefore be added if it is optional, and it can be renamed, dropped, widened or made
optional. This applies at any depth of structs, lists and the values of maps. A field with an extension type or a
dictionary type is a leaf, whose inside cannot change.

Source: the Apache Iceberg table specification ("Schema Evolution" and "Column Projection").
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from copy import copy

import pyarrow as pa

from rayqueue.common.format.schema.column_types import MAX_DEPTH, ColumnType, format_type, is_list, with_fields
from rayqueue.common.format.schema.schema_changes import (
    ROOT_ID,
    AddField,
    DropField,
    FieldChange,
    MakeOptional,
    RenameField,
    ReorderFields,
    WidenField,
)
from rayqueue.common.format.schema.schemas import deserialize_schema, has_inferred_types
from rayqueue.errors import IncompatibleSchema

# A description of a change shortens each name to this many characters.
_MAX_DESCRIBED_LENGTH = 200


class SchemaField:
    """A field at any depth, or the root whose children are the topic's columns. Only `FieldTree` modifies it.

    Attributes:
        id: The id, which is the same in every version of the schema.
        parent: The field that contains this one, or None for the root.
        depth: The number of types that enclose the field. It is 0 for a column.
        type: The declared type of a leaf, without its extension type. For any other field, it only determines the kind
            of container, because `children` describes the content.
        children: The fields of a struct, the item of a list, or the key and the value of a map.
        former_names: For a struct, each name that is no longer in use, with the field that had it last.
        dropped: Whether the field was removed from its parent.
        is_inferred: Whether a source has chosen the type from its input. Otherwise a user has declared it.
    """

    def __init__(self, field_id: int, parent: SchemaField | None, field: pa.Field, is_inferred: bool = False) -> None:
        self.id = field_id
        self.parent = parent
        self.depth: int = -1 if parent is None else parent.depth + 1
        self.name: str = field.name
        self.type: pa.DataType = field.type
        self.nullable: bool = field.nullable
        self.metadata: dict[bytes, bytes] | None = field.metadata
        self.children: list[SchemaField] = []
        self.former_names: dict[str, SchemaField] = {}
        self.dropped = False
        self.is_inferred = is_inferred

    @property
    def is_struct(self) -> bool:
        """Whether fields can be added to this one."""
        return not self.metadata and pa.types.is_struct(self.type)

    @property
    def is_map(self) -> bool:
        """Whether the children are the key and the value of a map."""
        return not self.metadata and pa.types.is_map(self.type)

    @property
    def is_list(self) -> bool:
        """Whether the only child is the item of a list."""
        return not self.metadata and is_list(self.type)

    @property
    def fields_by_name(self) -> dict[str, SchemaField]:
        """For a struct, the field that each current or former name means. That field may have been dropped."""
        return self.former_names | {child.name: child for child in self.children}

    @property
    def path(self) -> str:
        """The names from the column down to this field, joined by dots. Items of lists and maps have no name."""
        return ".".join(self.names())

    @property
    def short_path(self) -> str:
        """The `path` with its long names shortened, so that the text for many changes stays small."""
        return ".".join(name[:_MAX_DESCRIBED_LENGTH] for name in self.names())

    def names(self) -> Iterable[str]:
        """Returns the names that `path` joins."""
        names = []
        field = self
        while field.parent is not None:
            if field.parent.is_struct:
                names.append(field.name)
            field = field.parent
        return reversed(names)

    def child_path(self, name: str) -> str:
        """Returns the `path` that a field of this struct has if it has the given name."""
        return name if self.parent is None else f"{self.path}.{name}"

    def walk(self) -> Iterator[SchemaField]:
        """Yields this field and all nested ones."""
        yield self
        for child in self.children:
            yield from child.walk()

    def snapshot(self, parent: SchemaField | None = None) -> SchemaField:
        """Returns a copy that later changes of the tree do not affect. Only the dropped fields are shared."""
        copied = copy(self)
        copied.parent = parent
        children = {child: child.snapshot(copied) for child in self.children}
        copied.children = list(children.values())
        former = self.former_names.values()
        copied.former_names = dict(zip(self.former_names, map(children.get, former, former), strict=True))
        return copied

    def to_field(self) -> pa.Field:
        """Returns the declared Arrow field, whose extension types are opaque."""
        kind = self.type
        if self.children:
            fields = [child.to_field() for child in self.children]
            kind = with_fields(kind, [pa.field("entries", pa.struct(fields), False)] if self.is_map else fields)
        return pa.field(self.name, kind, self.nullable, self.metadata)


class FieldTree:
    """The fields of one version of a schema.

    Args:
        columns: The columns of version 1, as `parse_columns` returns them.

    Attributes:
        root: The struct whose fields are the columns.
        fields: All fields that the topic has ever had. The position of a field is its id.
    """

    def __init__(self, columns: pa.Schema) -> None:
        self.fields: list[SchemaField] = []
        self.root = self._create(
            None, pa.field("", pa.struct(list(columns)), nullable=False), has_inferred_types(columns)
        )
        assert self.root.id == ROOT_ID

    def _create(self, parent: SchemaField | None, field: pa.Field, is_inferred: bool) -> SchemaField:
        created = SchemaField(len(self.fields), parent, field, is_inferred)
        if created.depth > MAX_DEPTH:
            raise incompatible(created.path, f"it would be nested more than {MAX_DEPTH} levels deep")
        self.fields.append(created)
        created.children = [self._create(created, child, is_inferred) for child in child_fields(field)]
        return created

    def columns(self) -> pa.Schema:
        """Returns the declared columns, whose extension types are opaque."""
        return pa.schema([child.to_field() for child in self.root.children])

    def apply(self, changes: Iterable[FieldChange], is_complete: bool = True) -> None:
        """Makes this tree a later version.

        Names must be distinct only after the last change, so two fields can exchange their names. If
        `is_complete` is false, further changes belong to the same version, and the names are not checked.

        Raises:
            IncompatibleSchema: A change breaks a rule. The tree must not be used afterwards.
        """
        changed_structs: dict[SchemaField, None] = {}
        for change in changes:
            field = self._apply(change)
            if isinstance(change, (AddField, RenameField, DropField)):
                assert field.parent is not None
                changed_structs[field.parent] = None
        for struct in changed_structs if is_complete else ():
            _check_names(struct)

    def apply_and_describe(self, change: FieldChange) -> str:
        """Applies a change that has been accepted before, and returns a sentence that describes it."""
        if isinstance(change, (RenameField, WidenField)):
            old = self.fields[change.field_id]
            old_path = old.short_path
            old_type = old.type
        field = self._apply(change)
        path = field.short_path
        match change:
            case AddField():
                return f"Added {path} ({ColumnType(field.to_field())})."
            case RenameField():
                return f"Renamed {old_path} to {path}."
            case DropField():
                return f"Dropped {path}."
            case WidenField():
                return f"Widened {path} from {format_type(old_type)} to {format_type(field.type)}."
            case MakeOptional():
                return f"Made {path} optional."
            case ReorderFields():
                return f"Reordered the fields of {path}." if field.parent else "Reordered the columns."

    def _apply(self, change: FieldChange) -> SchemaField:
        """Returns the changed field."""
        match change:
            case AddField():
                is_inferred = has_inferred_types(deserialize_schema(change.field))
                field = self._add(self._struct(change.parent_id), parse_field(change.field), is_inferred)
            case RenameField():
                field, parent = self._struct_member(change.field_id)
                parent.former_names[field.name] = field
                field.name = change.name
            case DropField():
                field, parent = self._struct_member(change.field_id)
                parent.children.remove(field)
                parent.former_names[field.name] = field
                for nested in field.walk():
                    nested.dropped = True
            case WidenField():
                field = self._changeable(change.field_id)
                new = parse_field(change.field)
                check_widening(field, new)
                field.type = new.type
            case MakeOptional():
                field = self._changeable(change.field_id)
                field.nullable = True
            case ReorderFields():
                field = self._struct(change.parent_id)
                _reorder(field, change.names)
        return field

    def _add(self, parent: SchemaField, field: pa.Field, is_inferred: bool) -> SchemaField:
        if not field.nullable:
            raise incompatible(
                parent.child_path(field.name), "a new field must be optional, because existing records lack it"
            )
        parent.children.append(self._create(parent, field, is_inferred))
        return parent.children[-1]

    def _existing(self, field_id: int) -> SchemaField:
        if not 0 <= field_id < len(self.fields) or self.fields[field_id].dropped:
            raise IncompatibleSchema(f"The schema has no field with the id {field_id}.")
        field = ancestor = self.fields[field_id]
        while ancestor.parent is not None:
            if ancestor.parent.is_map and ancestor is ancestor.parent.children[0]:
                raise incompatible(field.path, "the keys of a map cannot change")
            ancestor = ancestor.parent
        return field

    def _changeable(self, field_id: int) -> SchemaField:
        if field_id == ROOT_ID:
            raise IncompatibleSchema(f"The id {ROOT_ID} stands for the whole record, which is not a field.")
        return self._existing(field_id)

    def _struct(self, field_id: int) -> SchemaField:
        field = self._existing(field_id)
        if not field.is_struct:
            raise incompatible(field.path, f"it has the type {ColumnType(field.to_field())}, which is not a struct")
        return field

    def _struct_member(self, field_id: int) -> tuple[SchemaField, SchemaField]:
        """Returns a field that has a name, and its struct."""
        field = self._changeable(field_id)
        assert field.parent is not None
        return field, self._struct(field.parent.id)


def incompatible(path: str, reason: str) -> IncompatibleSchema:
    """Returns the error for a change of the field with this path."""
    return IncompatibleSchema(f"Cannot change the schema at field {path!r}: {reason}.", field=path)


def child_fields(field: pa.Field) -> list[pa.Field]:
    """Returns the nested fields that have ids. The field must be one that `ColumnType.to_field` has returned."""
    if field.metadata:
        return []
    kind = field.type.field(0).type if pa.types.is_map(field.type) else field.type
    return [kind.field(index) for index in range(kind.num_fields)]


def check_widening(old: SchemaField, new: pa.Field) -> None:
    """Raises `IncompatibleSchema` unless the type of `new` is a wider number of the same kind as that of `old`."""
    if old.metadata or new.metadata or not _is_wider(old.type, new.type):
        raise incompatible(
            old.path,
            f"the type {ColumnType(old.to_field())} cannot become {ColumnType(new)}. Only an integer, a float or a "
            "decimal can become a wider one of the same kind. Add a field with another name instead",
        )


def _is_wider(old: pa.DataType, new: pa.DataType) -> bool:
    types = pa.types
    if types.is_integer(old) and types.is_integer(new):
        keeps_sign = types.is_signed_integer(new) or types.is_unsigned_integer(old)
        return bool(keeps_sign and new.bit_width > old.bit_width)
    if types.is_floating(old) and types.is_floating(new):
        return bool(new.bit_width > old.bit_width)
    if types.is_decimal(old) and types.is_decimal(new):
        return bool(new.scale == old.scale and new.precision > old.precision and new.bit_width >= old.bit_width)
    return False


def parse_field(data: bytes) -> pa.Field:
    """Returns the field of a change, with no metadata other than that of its type."""
    columns = deserialize_schema(data)
    if len(columns) != 1:
        raise IncompatibleSchema(f"A change must describe one field, not {len(columns)}.")
    return ColumnType(columns.field(0)).to_field()


def _reorder(struct: SchemaField, names: Sequence[str]) -> None:
    by_name = {child.name: child for child in struct.children}
    if len(names) != len(struct.children) or sorted(names) != sorted(by_name):
        raise incompatible(struct.path, "the new order must name each of its fields once")
    struct.children = [by_name[name] for name in names]


def _check_names(struct: SchemaField) -> None:
    """Checks the names in a changed struct. A name that is in use again stops being a former name."""
    if struct.dropped:
        return
    if not struct.children:
        last = next(reversed(struct.former_names.values()))
        raise incompatible(last.path, "it is the only field of its struct or topic, which cannot be empty")
    for name, count in Counter(child.name for child in struct.children).items():
        if count > 1:
            raise incompatible(struct.child_path(name), "a field with this name already exists")
        struct.former_names.pop(name, None)
