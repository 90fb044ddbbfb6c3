"""A history builds each old version from the previous one, with the same result as from the first."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pytest

from rayqueue.common.format.schema import fields
from rayqueue.common.format.schema.log_schema import LogSchema, SchemaHistory
from rayqueue.common.format.schema.schema_changes import (
    AddField,
    DropField,
    RenameField,
    SchemaDefinition,
    SchemaUpdate,
)
from rayqueue.common.format.schema.schemas import serialize_schema
from tests.support.schemas import typed_definition

STRUCT_ID = 1


def changing_definition(updates: int) -> SchemaDefinition:
    """Each version renames a struct and replaces its field. The names return after three versions."""
    definition = typed_definition({"struct": pa.struct({"field": pa.int8()})})
    for number in range(updates):
        added = AddField(STRUCT_ID, serialize_schema(pa.schema({f"field{number % 3}": pa.int8()})))
        changes = (RenameField(STRUCT_ID, f"struct{number % 3}"), added, DropField(STRUCT_ID + 1 + number))
        definition = definition.with_update(SchemaUpdate(changes, "", 0))
    return definition


def meanings(schema: LogSchema) -> list[Any]:
    return [
        (field.path, {name: (one.id, one.name, one.dropped) for name, one in field.fields_by_name.items()})
        for field in schema.root.walk()
    ]


def test_version_does_not_depend_on_the_versions_built_before_or_after_it() -> None:
    definition = changing_definition(9)
    history = SchemaHistory(definition)
    for schema in [history.version(number) for number in (2, 3, 7, 1, 4, 10, 5, 9, 8, 6)]:
        expected = LogSchema(definition.at_version(schema.version))
        assert (meanings(schema), schema.stored()) == (meanings(expected), expected.stored())


def test_ascending_versions_apply_each_change_once(monkeypatch: pytest.MonkeyPatch) -> None:
    parsed, parse = [], fields.parse_field
    monkeypatch.setattr(fields, "parse_field", lambda data: parsed.append(data) or parse(data))
    history = SchemaHistory(changing_definition(40))
    for number in range(1, 41):
        history.version(number)
    assert len(parsed) == 39
