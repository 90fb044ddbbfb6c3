"""Checks the user's schemas, plans and applies the changes of `alter_topic_schema`, and describes the versions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, NamedTuple

import pyarrow as pa

from rayqueue.client.admin.core import CHANGE_TIMEOUT_MS, AdminCore, check_results
from rayqueue.client.arguments import limited_list
from rayqueue.client.conversion.decoding import resolve
from rayqueue.client.conversion.schema_arguments import arrow_field, arrow_schema
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.fields import FieldTree, SchemaField, check_widening, child_fields, incompatible
from rayqueue.common.format.schema.log_schema import MetadataColumns, evolve, field_tree
from rayqueue.common.format.schema.schema_changes import (
    MAX_FIELD_IDS,
    AddField,
    DropField,
    FieldChange,
    MakeOptional,
    RenameField,
    ReorderFields,
    SchemaDefinition,
    SchemaUpdate,
    WidenField,
)
from rayqueue.common.format.schema.schemas import has_inferred_types, leaf_types, opaque_columns, serialize_schema
from rayqueue.common.protocol.controller import ALTER_SCHEMA, AlterSchemaRequest, TopicInfo
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.error_text import closest_name
from rayqueue.errors import ConfigError, IncompatibleSchema, SchemaMismatch, UnknownSchemaVersion

# A field's name, or the names from the column down to a nested field, either joined by dots or as a tuple.
FieldPath = str | tuple[str, ...]
# An Arrow type, its text form such as "list<int32>", a Python type, or a field whose name is ignored.
type FieldType = pa.DataType | pa.Field | str | type


@dataclass(frozen=True)
class SchemaVersion:
    """One version of the schema of a typed topic.

    Attributes:
        version: The number of the version. A new topic has version 1.
        changes: One sentence for each difference from the previous version.
        timestamp: The time of the change in UTC, or `None` for version 1.
        key_column: The name of the key column in this version, or `None`.
    """

    version: int
    changes: list[str]
    timestamp: datetime | None
    key_column: str | None
    _definition: SchemaDefinition = field(repr=False)

    @cached_property
    def schema(self) -> pa.Schema:
        """The columns in this version."""
        return resolved_columns(self._definition)

    @property
    def opaque_columns(self) -> pa.Schema:
        """The columns with their extension types as field metadata. Unlike `schema`, this runs no deserializer."""
        return field_tree(self._definition).columns()

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON. The schema becomes a dict from column name to type."""
        return {
            "version": self.version,
            "changes": list(self.changes),
            "timestamp": None if self.timestamp is None else self.timestamp.isoformat(),
            "key_column": self.key_column,
            "schema": {column.name: str(ColumnType(column)) for column in self.schema},
        }


def declared_columns(schema: Any) -> pa.Schema:
    """Validates the user's columns, and returns them with opaque extension types.

    Raises:
        SchemaMismatch: The argument is not a schema, or a topic cannot have it.
    """
    columns = opaque_columns(arrow_schema(schema))
    # Arrow accepts any text as a time zone and looks it up only when a value is read, which would fail in consumers.
    for column in columns:
        for timestamp_type in filter(pa.types.is_timestamp, leaf_types(ColumnType(column).storage)):
            try:
                pa.scalar(0, timestamp_type).as_py()
            except (pa.ArrowException, KeyError, ValueError) as error:
                raise SchemaMismatch(
                    f"Column {column.name!r} has the unknown time zone {timestamp_type.tz!r}. Use a name such as "
                    "'UTC' or 'Europe/Berlin', or an offset such as '+02:00'."
                ) from error
    return columns


def resolved_columns(definition: SchemaDefinition) -> pa.Schema:
    """Returns the current columns with their extension types. The type of Python objects is safe without values."""
    columns = map(ColumnType, field_tree(definition).columns())
    return pa.schema([resolve(column, pickled_values=True, pickled_metadata=False).field for column in columns])


def describe_versions(definition: SchemaDefinition) -> list[SchemaVersion]:
    """Returns all versions of a schema, oldest first. An untyped topic has none."""
    if not definition.typed:
        return []
    first = definition.at_version(1)
    tree = field_tree(first)
    versions = [SchemaVersion(1, [], None, first.key_column or None, first)]
    for number, update in enumerate(definition.updates, start=2):
        timestamp = datetime.fromtimestamp(update.timestamp_ms / 1000, UTC)
        old_names = _metadata_columns(tree)
        changes = list(map(tree.apply_and_describe, update.changes))
        changes += [
            f"The metadata column {old} is now named {new}."
            for old, new in zip(old_names, _metadata_columns(tree), strict=True)
            if old != new
        ]
        versions.append(
            SchemaVersion(number, changes, timestamp, update.key_column or None, definition.at_version(number))
        )
    return versions


def _metadata_columns(tree: FieldTree) -> MetadataColumns:
    return MetadataColumns.for_columns({*(column.name for column in tree.root.children), *tree.root.former_names})


def key_columns_of_matching_versions(definition: SchemaDefinition, columns: pa.Schema) -> list[str]:
    """Returns the name of the key column in each version of a schema that has exactly the given opaque columns."""
    if not definition.typed:
        return []
    tree = field_tree(definition.at_version(1))
    key_columns = []
    for update in (SchemaUpdate((), definition.first_key_column, 0), *definition.updates):
        tree.apply(update.changes, is_complete=False)
        if [column.name for column in tree.root.children] == columns.names:
            existing = tree.columns()
            if existing == columns and all(map(_same_type, existing, columns)):
                key_columns.append(update.key_column)
    return key_columns


class SchemaEdit(NamedTuple):
    """The arguments of `AdminClient.alter_topic_schema`, which describes them."""

    add: list[tuple[FieldPath, FieldType]]
    rename: list[tuple[FieldPath, str]]
    drop: list[FieldPath]
    widen: list[tuple[FieldPath, FieldType]]
    make_optional: list[FieldPath]
    schema: pa.Schema | None

    @classmethod
    def of(cls, add: Any, rename: Any, drop: Any, widen: Any, make_optional: Any, schema: Any) -> SchemaEdit:
        """Checks and copies the arguments.

        Raises:
            ConfigError: An argument has the wrong type.
            SchemaMismatch: No topic can have `schema`.
        """
        return cls(
            _items(add, "add"),
            _items(rename, "rename"),
            _paths(drop, "drop"),
            _items(widen, "widen"),
            _paths(make_optional, "make_optional"),
            None if schema is None else declared_columns(schema),
        )


def plan_changes(topic: TopicInfo, edit: SchemaEdit) -> tuple[FieldChange, ...]:
    """Returns the changes that an edit makes to the current version. There are none if it has the wanted schema.

    Raises:
        IncompatibleSchema: The topic is untyped, a field does not exist, or a change breaks a rule.
        ConfigError: An argument has the wrong type.
    """
    definition = topic.schema
    if not definition.typed:
        raise IncompatibleSchema(
            f"Topic {topic.name!r} is untyped, so it has no schema to change. Create a topic with a schema instead."
        )
    changes = _Planner(field_tree(definition)).plan(edit)
    if edit.schema is not None:
        tree = field_tree(definition)
        tree.apply(changes, is_complete=False)
        changes += _Planner(tree).plan_schema(edit.schema)
    # The controller repeats these checks, but its errors do not have the attribute `field`.
    new_names = evolve(definition, changes, int(topic.configs["max.message.bytes"]))
    if definition.key_column and definition.key_column not in new_names:
        raise incompatible(definition.key_column, "it is the topic's key column, which cannot be dropped")
    if (partition_by := topic.configs.get("partition.by")) and partition_by not in new_names:
        raise incompatible(
            partition_by, "it chooses the partition of each record. Change the setting partition.by first"
        )
    return tuple(changes)


class _Planner:
    """Collects the changes for one version. It does not modify the tree, so all paths refer to the same version."""

    def __init__(self, tree: FieldTree) -> None:
        self._root = tree.root
        self._changes: list[FieldChange] = []
        self._renamed: dict[tuple[int, str], SchemaField] = {}  # By the id of the struct and the new name.

    def plan(self, edit: SchemaEdit) -> list[FieldChange]:
        """Returns the changes for all arguments except `schema`."""
        renames = [(self._find(path), name) for path, name in edit.rename]
        drops = list(dict.fromkeys(self._find(path) for path in edit.drop))
        for target, name in renames:
            assert target.parent is not None
            if not isinstance(name, str):
                raise ConfigError(f"The new name of {target.path!r} must be a str, not {quoted(name)}.")
            name = name.removeprefix(target.parent.child_path(""))  # The caller may have given the new path.
            if name != target.name:
                self._renamed[target.parent.id, name] = target
                self._changes.append(RenameField(target.id, name))
        for path, kind in edit.widen:
            target = self._find(path)
            self._match(target, _declared_field(target.path, target.name, kind), widens_only=True)
        for path in edit.make_optional:
            if not (target := self._find(path)).nullable:
                self._changes.append(MakeOptional(target.id))
        for path, kind in edit.add:
            parent, name = self._locate(path)
            self._add(parent, _declared_field(parent.child_path(name), name, kind), has_inferred_types(kind))
        # A drop comes last, because the other changes need their fields to exist.
        for target in drops:
            if any(getattr(change, "field_id", None) == target.id for change in self._changes):
                raise incompatible(target.path, "it cannot be both changed and dropped")
        self._changes += [DropField(target.id) for target in sorted(drops, key=lambda target: -target.id)]
        return self._changes

    def plan_schema(self, columns: pa.Schema) -> list[FieldChange]:
        """Returns the changes that lead to the given columns. Fields are matched by name."""
        self._match_struct(self._root, list(columns), widens_only=False)
        return self._changes

    # Paths

    def _find(self, path: FieldPath) -> SchemaField:
        parent, name = self._locate(path)
        found = self._child(parent, name)
        if found is None:
            raise _unknown_field(parent, name)
        return found

    def _child(self, parent: SchemaField, name: str) -> SchemaField | None:
        """Returns a field by its name before this edit, or else by the name that this edit gives it."""
        found = next((child for child in parent.children if child.name == name), None)
        return found or self._renamed.get((parent.id, name))

    def _locate(self, path: FieldPath) -> tuple[SchemaField, str]:
        """Returns the struct and the name that a path refers to. The struct need not have a field with that name."""
        is_tuple = isinstance(path, tuple) and bool(path) and all(isinstance(name, str) for name in path)
        if not (is_tuple or isinstance(path, str)):
            raise ConfigError(f"A field is given as a str or as a tuple of names, not as {quoted(path)}.")
        names = path.split(".") if isinstance(path, str) else list(path)
        parent = self._root
        while len(names) > 1:
            if isinstance(path, str) and self._child(parent, ".".join(names)) is not None:
                break  # The name itself contains dots.
            if (child := self._child(parent, names[0])) is None:
                raise _unknown_field(parent, names[0], " To use a name that contains a dot, pass it in a tuple.")
            while child.is_list or child.is_map:
                child = child.children[-1]
            if not child.is_struct:
                raise incompatible(child.path, f"it has the type {ColumnType(child.to_field())}, which is not a struct")
            parent = child
            names = names[1:]
        return parent, ".".join(names)

    # Comparing types

    def _add(self, parent: SchemaField, new: pa.Field, is_inferred: bool = False) -> None:
        self._changes.append(AddField(parent.id, serialize_schema(pa.schema([new]), is_inferred)))

    def _match(self, old: SchemaField, new: pa.Field, widens_only: bool) -> None:
        """Adds the changes that turn `old` into `new`. With `widens_only`, the nullability of `new` is ignored."""
        if old.nullable != new.nullable and not widens_only:
            if old.nullable:
                raise incompatible(old.path, "an optional field cannot become required, because records may lack it")
            self._changes.append(MakeOptional(old.id))
        same_container = not old.metadata and not new.metadata and _container(old.type) == _container(new.type)
        if same_container and old.is_struct:
            self._match_struct(old, child_fields(new), widens_only)
        elif same_container and old.children:
            for old_child, new_child in zip(old.children, child_fields(new), strict=True):
                self._match(old_child, new_child, widens_only)
        elif not _same_type(old.to_field(), new):
            check_widening(old, new)
            self._changes.append(WidenField(old.id, serialize_schema(pa.schema([new]))))

    def _match_struct(self, old: SchemaField, fields: Sequence[pa.Field], widens_only: bool) -> None:
        children = {child.name: child for child in old.children}
        names = [new.name for new in fields]
        for name, child in children.items():
            if name not in names:
                raise incompatible(
                    child.path, "the new schema lacks it. Name it in drop to remove it, or in rename to keep its values"
                )
        for new in fields:
            if new.name in children:
                self._match(children[new.name], new, widens_only)
            elif widens_only:
                raise _unknown_field(old, new.name, " Use add for a new field.")
            else:
                self._add(old, new)
        if not widens_only and names != [*children, *(name for name in names if name not in children)]:
            self._changes.append(ReorderFields(old.id, tuple(names)))


def _same_type(left: pa.Field, right: pa.Field) -> bool:
    """Returns whether two opaque fields have the same type, including the extension types that Arrow's `==` ignores."""

    def extensions(declared: pa.Field) -> list[Any]:
        return [(node.extension, node.tensor or node.metadata) for node in ColumnType(declared).walk()]

    return bool(left.type == right.type) and extensions(left) == extensions(right)


def _container(kind: pa.DataType) -> tuple[Any, ...]:
    """Returns what must be equal in two nested types, apart from their children."""
    return kind.id, getattr(kind, "list_size", None), getattr(kind, "keys_sorted", None)


def _declared_field(path: str, name: str, kind: Any) -> pa.Field:
    """Returns the opaque field for a type that the caller has given."""
    try:
        given = arrow_field((name,), kind)
    except SchemaMismatch as error:
        raise ConfigError(str(error)) from None
    try:
        return declared_columns(pa.schema([given])).field(0)
    except SchemaMismatch as error:
        raise incompatible(path, str(error).removesuffix(".")) from error


def _unknown_field(parent: SchemaField, name: str, advice: str = "") -> IncompatibleSchema:
    names = [child.name for child in parent.children]
    if (former := parent.former_names.get(name)) is not None:
        hint = "It was dropped." if former.dropped else f"It was renamed to {former.name!r}."
    elif similar := closest_name(name, names, cutoff=0.5):
        hint = f"Did you mean {similar!r}?"
    else:
        hint = f"The fields are {', '.join(names[:20])}."
    path = parent.child_path(name)
    return IncompatibleSchema(f"The schema has no field {path!r}. {hint}{advice}", field=path)


def _items(argument: Any, name: str) -> list[tuple[Any, Any]]:
    if argument is not None and not isinstance(argument, Mapping):
        raise ConfigError(f"{name} must be a dict whose keys are the fields, not {type(argument).__name__}.")
    return limited_list((argument or {}).items(), "fields", MAX_FIELD_IDS)


def _paths(argument: Any, name: str) -> list[Any]:
    if argument is not None and not isinstance(argument, Iterable):
        raise ConfigError(f"{name} must be a list of fields, not {type(argument).__name__}.")
    return [argument] if isinstance(argument, str) else limited_list(argument or (), "fields", MAX_FIELD_IDS)


async def describe_schema_history(core: AdminCore, name: str) -> list[SchemaVersion]:
    return describe_versions((await core.topic(name)).schema)


async def alter_topic_schema(core: AdminCore, name: str, edit: SchemaEdit, dry_run: bool) -> SchemaVersion:
    attempts = 0
    while True:
        topic = await core.topic(name)
        definition = topic.schema
        changes = plan_changes(topic, edit)
        if not changes:
            return replace(describe_versions(definition)[-1], changes=[])
        request = AlterSchemaRequest(
            name, topic.topic_id, definition.version, changes, wall_ms(), CHANGE_TIMEOUT_MS, dry_run
        )
        response = await (core.ask_coordinator if dry_run else core.change)(ALTER_SCHEMA, request)
        try:
            check_results(response.results, "change")
        except UnknownSchemaVersion:  # Another client has changed the schema in the meantime.
            await core.scheduler.sleep(core.network.backoff(attempts))
            attempts += 1
            continue
        key_column = definition.key_column and evolve(definition, changes)[definition.key_column]
        update = SchemaUpdate(changes, key_column, request.timestamp_ms)
        return describe_versions(definition.with_update(update))[-1]
