"""The schema of a topic as the metadata log stores it: the first version, and the changes that led to each later one.

This module does not import Arrow, so the state machines can use it. `fields` applies the changes.

A change refers to a field by its id. The id never changes and is never reused, so it identifies the field in every
version. Ids are not stored, because they follow from the order in which the fields were created.

Source: the Apache Iceberg table specification ("Schema Evolution").
"""

# Decision: A topic's definition is its first schema and a list of changes by field id. Each process replays them to get
#   the version that it needs.
# Reason: Every client needs all versions in its metadata. A thousand copies of a wide schema would take hundreds of
#   megabytes. The changes are also the history that users see.
# Cost: The first use of a version replays the earlier changes, except those of the old version before it.

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

# The id of the struct whose fields are the topic's columns.
ROOT_ID = 0
# The schema version in the batches of an untyped topic. The versions of a typed topic start at 1.
UNTYPED_VERSION = 0

MAX_SCHEMA_VERSIONS = 1000
# The limit for the number of field ids of a topic. It counts nested fields and dropped fields.
MAX_FIELD_IDS = 10_000
# The limit for the number of all changes of a topic. Servers replay them on their event loop.
MAX_CHANGES = 3000
# The limit for the serialized columns of one version. It also keeps the metadata of a stored batch below 1 MiB.
MAX_SCHEMA_BYTES = 256 * 1024
# The limit for the size of all changes of a topic, which every client of the topic receives with its metadata.
MAX_HISTORY_BYTES = 512 * 1024


class SchemaCheck(enum.IntEnum):
    """The schema changes after which the leader rejects a batch with `UnknownSchemaVersion`.

    The leader converts any other batch of an older version by field id.

    Attributes:
        NONE: No change. The batch is untyped, or its sender cannot convert it again.
        NAMES: A change that has given a name another meaning.
    """

    NONE = 0
    NAMES = 1


class _Change(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The encoding options of all changes."""


class AddField(_Change, frozen=True, tag=1):
    """Appends an optional field to a struct. `field` is a serialized Arrow schema with only that field."""

    parent_id: int
    field: bytes


class RenameField(_Change, frozen=True, tag=2):
    """Renames a field of a struct. Producers can still use the former name."""

    field_id: int
    name: str


class DropField(_Change, frozen=True, tag=3):
    """Removes a field from a struct. Values that producers still send for it are discarded."""

    field_id: int


class WidenField(_Change, frozen=True, tag=4):
    """Gives a number a type that represents all of its values. `field` is serialized as in `AddField`."""

    field_id: int
    field: bytes


class MakeOptional(_Change, frozen=True, tag=5):
    """Allows nulls in a field."""

    field_id: int


class ReorderFields(_Change, frozen=True, tag=6):
    """Puts the fields of a struct into the order of `names`."""

    parent_id: int
    names: tuple[str, ...]


FieldChange = AddField | RenameField | DropField | WidenField | MakeOptional | ReorderFields
FieldChanges = Annotated[tuple[FieldChange, ...], msgspec.Meta(max_length=MAX_FIELD_IDS)]


class SchemaUpdate(_Change, frozen=True):
    """The step from one schema version to the next.

    Attributes:
        changes: The changes, which apply in this order.
        key_column: The name of the key column after the changes, or "" if the topic has none.
        timestamp_ms: The time of the request on the admin client's clock, in milliseconds since the epoch.
    """

    changes: FieldChanges
    key_column: str
    timestamp_ms: int


class SchemaDefinition(_Change, frozen=True):
    """All versions of a topic's schema. The default value describes an untyped topic.

    Attributes:
        first_columns: The columns of version 1 as a serialized Arrow schema with opaque extension types.
        first_key_column: The name of the key column in version 1, or "" if the topic has none.
        updates: The steps to the later versions.
    """

    first_columns: bytes = b""
    first_key_column: str = ""
    updates: tuple[SchemaUpdate, ...] = ()

    @property
    def typed(self) -> bool:
        """Whether the topic has a user-defined schema."""
        return bool(self.first_columns)

    @property
    def version(self) -> int:
        """The current version."""
        return 1 + len(self.updates) if self.first_columns else UNTYPED_VERSION

    @property
    def key_column(self) -> str:
        """The current name of the key column, or "" if the topic has none."""
        return self.updates[-1].key_column if self.updates else self.first_key_column

    def with_update(self, update: SchemaUpdate) -> SchemaDefinition:
        """Returns the definition with one more version."""
        return SchemaDefinition(self.first_columns, self.first_key_column, (*self.updates, update))

    def at_version(self, version: int) -> SchemaDefinition:
        """Returns the definition as it was when `version` was the current one."""
        return SchemaDefinition(self.first_columns, self.first_key_column, self.updates[: max(0, version - 1)])


UNTYPED = SchemaDefinition()
