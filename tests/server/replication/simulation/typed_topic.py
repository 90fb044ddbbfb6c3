"""The records of the simulated topic if it is typed, and the random changes of its schema.

The column with the field id 1 holds the record's value, and is only ever renamed. Every other column is a number that
holds its own field id. A batch that is read with another version of the schema therefore shows a wrong number.
"""

from __future__ import annotations

from random import Random

import pyarrow as pa

from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import (
    ROOT_ID,
    AddField,
    DropField,
    FieldChange,
    RenameField,
    ReorderFields,
    WidenField,
)
from rayqueue.common.format.schema.schemas import HEADERS_TYPE, serialize_schema

FIRST_COLUMNS = pa.schema({"value": pa.binary(), "a": pa.int32(), "b": pa.int32()})
_VALUE_ID = 1

KeyValue = tuple[bytes, bytes | None]


def random_change(schema: LogSchema, random: Random) -> FieldChange:
    """Returns a change that is valid for a version."""
    columns, name = schema.root.children, f"c{schema.version}"
    numbers = [column for column in columns if column.id != _VALUE_ID]
    names = [column.name for column in columns]
    changes: list[FieldChange] = [
        AddField(ROOT_ID, serialize_schema(pa.schema({name: pa.int32()}))),
        RenameField(random.choice(columns).id, name),
        ReorderFields(ROOT_ID, tuple(random.sample(names, len(names)))),
    ]
    for column in random.sample(numbers, min(1, len(numbers))):
        changes.append(DropField(column.id))
        if column.type == pa.int32():
            changes.append(WidenField(column.id, serialize_schema(pa.schema({name: pa.int64()}))))
    return random.choice(changes)


def encode(records: list[KeyValue], timestamps: pa.Array, schema: LogSchema, with_headers: bool) -> pa.RecordBatch:
    """Returns the records as a batch of one version."""
    columns = [
        pa.array([value if value is None or one.id == _VALUE_ID else one.id for _, value in records], one.type)
        for one in schema.root.children
    ]
    return schema.build_batch(
        columns,
        timestamps,
        keys=pa.array([key for key, _ in records], pa.binary()),
        headers=pa.array([[("h", b"")]] * len(records), HEADERS_TYPE) if with_headers else None,
        tombstones=pa.array([value is None for _, value in records]),
    )


def key_values(batch: pa.RecordBatch, schema: LogSchema) -> list[KeyValue]:
    """Returns the records of a stored batch, after checking its numbers and its tombstones."""
    values = []
    for column in schema.root.children:
        stored = batch[column.name].to_pylist()
        if column.id == _VALUE_ID:
            values = stored
        else:
            assert set(stored) <= {column.id, None}, f"The column with the id {column.id} has the numbers {stored}."
    assert schema.tombstones(batch).tolist() == [value is None for value in values], "A tombstone has changed."
    return list(zip(schema.record_keys(batch).to_pylist(), values, strict=True))
