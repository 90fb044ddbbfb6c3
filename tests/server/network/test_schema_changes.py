"""No history of a schema, and no batch that names one of its versions, can exhaust a server or a reader.

The leader also announces each change to its producers, and rejects their outdated batches.
"""

from __future__ import annotations

import gc
import os
import tracemalloc
import weakref
from dataclasses import replace

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.client.admin.schema_changes import describe_versions
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.log.projection import projection
from rayqueue.common.format.schema.column_types import MAX_DEPTH
from rayqueue.common.format.schema.log_schema import LogSchema, SchemaHistory, evolve
from rayqueue.common.format.schema.schema_changes import (
    MAX_CHANGES,
    MAX_SCHEMA_BYTES,
    ROOT_ID,
    AddField,
    DropField,
    FieldChange,
    MakeOptional,
    RenameField,
    SchemaCheck,
    SchemaUpdate,
)
from rayqueue.common.format.schema.schemas import serialize_schema, timestamp_array
from rayqueue.common.protocol.controller import (
    ALTER_SCHEMA,
    CREATE_TOPICS,
    AlterSchemaRequest,
    CreateTopicsRequest,
    TopicSpec,
)
from rayqueue.common.protocol.replica import PRODUCE, SchemaNotice
from rayqueue.server.replication.log_validator import LogValidator
from tests.server.network.client import TIME, TIMEOUT_S, Batch, WireClient, error_of, produce, send
from tests.support.env import unique_name
from tests.support.schemas import typed_definition

PLACE = pa.struct({"x": pa.int8()})
# The field ids are 1 for `a`, 2 for `place` and 3 for `place.x`.
COLUMNS = pa.schema({"a": pa.int8(), "place": PLACE})


def add(parent_id: int, kind: pa.DataType) -> AddField:
    return AddField(parent_id, serialize_schema(pa.schema({"new": kind})))


def update(*changes: FieldChange) -> SchemaUpdate:
    return SchemaUpdate(changes, "", 0)


# Each list has the versions that the controller accepts, followed by one that it must reject.
EXCESSIVE = {
    "nested too deeply before it is dropped": [
        (*(add(2 + 2 * level, PLACE) for level in range(MAX_DEPTH)), DropField(2))
    ],
    "null of terabytes": [(add(ROOT_ID, pa.list_(pa.list_(pa.int64(), 1 << 20), 1 << 20)),)],
    "larger than a new topic may be": [(RenameField(1, "a" * MAX_SCHEMA_BYTES),)],
    "too many changes": [(MakeOptional(1),) * MAX_CHANGES, (MakeOptional(1),)],
}


@pytest.mark.parametrize("name", EXCESSIVE)
def test_controller_rejects_an_excessive_history(wire: WireClient, name: str):
    spec = TopicSpec(unique_name("t"), 1, -1, {}, serialize_schema(COLUMNS), "", os.urandom(16))
    wire.call_coordinator(CREATE_TOPICS, CreateTopicsRequest([spec]))
    outcomes = []
    for version, changes in enumerate(EXCESSIVE[name], start=1):
        request = AlterSchemaRequest(spec.name, spec.topic_id, version, changes, TIME)
        outcomes += map(error_of, wire.call_coordinator(ALTER_SCHEMA, request).results)
    assert outcomes == [None] * (len(outcomes) - 1) + [errors.IncompatibleSchema]


@pytest.mark.slow
def test_memory_for_changes_does_not_grow_with_the_length_of_a_name():
    definition, changes = typed_definition({"a" * 100_000: pa.int8()}), (MakeOptional(1),) * MAX_CHANGES
    tracemalloc.start()
    try:
        evolve(definition, changes)
        LogSchema(definition.with_update(update(*changes)))
        describe_versions(definition.with_update(update(*changes)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 20 << 20


@pytest.mark.slow
def test_batches_of_many_versions_do_not_keep_these_versions_in_memory():
    definition = typed_definition({"a": pa.int8()})
    for number in range(200):
        definition = definition.with_update(update(RenameField(1, f"name{number}")))
    history = SchemaHistory(definition)
    validator, current, used = LogValidator(history, BrokerConfig.parse({})), history.current, weakref.WeakSet()
    message = pa.record_batch({"a": pa.array([1], pa.int8()), "timestamp": timestamp_array([TIME])}).serialize()
    for version in range(1, history.latest):
        batch = Batch(b"", message, schema_version=version)
        validator.validate(batch.header(), message, TopicConfig.parse({}), TIME)
        projection(history.version(version), 0, current, ("key",))
        used.add(history.version(version))
    gc.collect()
    assert len(used) <= 32
    assert history.current is current


def test_reader_of_an_older_version_gets_nulls_for_a_dropped_required_boolean():
    first = typed_definition([("a", pa.int8()), pa.field("paid", pa.bool_(), nullable=False)])
    history = SchemaHistory(first.with_update(update(DropField(2))))
    batch = history.current.build_batch([pa.array([1], pa.int8())], timestamp_array([TIME]))
    read = projection(history.current, 0, history.version(1), ("paid", "tombstone")).apply(batch)
    assert read.to_pylist() == [{"paid": None, "tombstone": False}]


def test_old_batches_of_different_lengths_share_the_nulls_of_a_wide_field():
    first = typed_definition({"a": pa.int8()})
    history = SchemaHistory(first.with_update(update(add(ROOT_ID, pa.list_(pa.float32(), 1536)))))
    old = history.version(1)
    batches = [
        old.build_batch([pa.array([1] * rows, pa.int8())], timestamp_array([TIME] * rows)) for rows in range(1, 300)
    ]
    before = pa.total_allocated_bytes()
    read = projection(old, 0, history.current, ("a", "new", "timestamp")).apply_in_slices(batches)
    assert pa.total_allocated_bytes() - before < 20 << 20
    assert [batch["new"].null_count for batch in read] == list(range(1, 300))


def test_leader_rejects_an_outdated_batch_unless_it_is_a_duplicate_or_asks_for_no_check(wire: WireClient):
    spec = TopicSpec(unique_name("t"), 1, -1, {}, serialize_schema(COLUMNS), "")
    wire.call_coordinator(CREATE_TOPICS, CreateTopicsRequest([spec]))
    topic = wire.client.topic(spec.name, refresh=True)
    rows = pa.record_batch([pa.array([1], pa.int8()), pa.nulls(1, PLACE), timestamp_array([TIME])], names=list("abc"))
    first = Batch(
        topic.topic_id, rows.serialize(), producer=(7, 0, 0), schema_version=1, schema_check=SchemaCheck.NAMES
    )
    second = replace(first, producer=(7, 0, 1))
    notified, unchecked = wire.connect(topic), wire.connect(topic)
    assert produce(notified, first).base_offset == 0

    swap = (RenameField(1, "place"), RenameField(2, "a"))
    wire.call_coordinator(ALTER_SCHEMA, AlterSchemaRequest(topic.name, topic.topic_id, 1, swap, 0, 30_000))

    late = wire.connect(topic)
    send(late, [second], acks=0)
    for connection in (notified, late):
        assert PRODUCE.decode_response(connection.receive(TIMEOUT_S)[0]).notice == SchemaNotice(topic.topic_id, 2)
    duplicate = produce(notified, first)
    assert (duplicate.error, duplicate.base_offset) == (0, 0)
    assert produce(notified, second).error == errors.UnknownSchemaVersion.code
    assert produce(unchecked, replace(second, schema_check=SchemaCheck.NONE)).base_offset == 1
