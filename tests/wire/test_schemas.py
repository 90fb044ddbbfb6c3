"""The controller accepts only schemas that every replica can use, and no schema can stop it."""

from __future__ import annotations

import random
import struct
from collections import Counter

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.actors.coordinator import ArrowSchemas
from rayqueue.config.topic import TopicConfig
from rayqueue.protocol import ipc
from rayqueue.protocol.batches import gap_batch
from rayqueue.protocol.controller import CREATE_TOPICS, MAX_SCHEMA_BYTES, CreateTopicsRequest, TopicSpec
from rayqueue.protocol.schemas import MAX_COLUMNS, deserialize_schema, serialize_schema
from rayqueue.replication.log_validator import LogValidator
from rayqueue.storage.segment import _MAX_METADATA_BYTES
from tests.acceptance.support import unique_name
from tests.wire.client import TIME, Batch, WireClient


def schema_of(*types: pa.DataType) -> bytes:
    return serialize_schema(pa.schema([(f"c{number}", kind) for number, kind in enumerate(types)]))


def with_shared_field(count: int) -> bytes:
    """Returns a schema in which all children of a struct refer to one field with a long name."""
    children = [*((f"f{number}", pa.int8()) for number in range(count - 1)), ("x" * 10_000, pa.int8())]
    data = bytearray(schema_of(pa.struct(children)))

    def follow(reference: int) -> int:
        return reference + struct.unpack_from("<I", data, reference)[0]

    fields = follow(ipc._table_fields(data, ipc._table_fields(data, ipc.PREFIX_SIZE)[2])[1])
    first = follow(ipc._table_fields(data, fields + 4, 7)[5]) + 4
    target = follow(first + 4 * (count - 1))
    for reference in range(first, first + 4 * count, 4):
        struct.pack_into("<I", data, reference, target - reference)
    assert {field.name for field in deserialize_schema(bytes(data)).field(0).type} == {"x" * 10_000}
    return bytes(data)


def not_utf8(schema: bytes) -> bytes:
    return schema.replace(b"zzzz", b"\xff\xfe\xfd\xfc")


INVALID = {
    "column name": not_utf8(serialize_schema(pa.schema([("zzzz", pa.int64())]))),
    "nested name": not_utf8(schema_of(pa.struct([("zzzz", pa.int64())]))),
    "time zone": not_utf8(schema_of(pa.timestamp("ms", "zzzz"))),
    "negative width": schema_of(pa.binary(0x7A7A7A)).replace(b"zzz\0", struct.pack("<i", -8)),
    "shared field": with_shared_field(100),
    "too large": serialize_schema(pa.schema([("x" * MAX_SCHEMA_BYTES, pa.int8())])),
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_schema_fails_only_its_topic(wire: WireClient, name: str):
    specs = [TopicSpec(unique_name("t"), 1, -1, {}, schema, "") for schema in (INVALID[name], schema_of(pa.int8()))]
    response = wire.call_coordinator(CREATE_TOPICS, CreateTopicsRequest(specs))
    assert [result.error for result in response.results] == [errors.SchemaMismatch.code, 0]


def test_widest_schema_is_accepted_and_its_batches_can_be_recovered():
    columns = [(f"{number:0200}", pa.string()) for number in range(MAX_COLUMNS)]
    wide = serialize_schema(pa.schema(columns))
    assert len(wide) <= MAX_SCHEMA_BYTES
    ArrowSchemas().log_schema(wide)
    # Each field has one node and at most three buffers, of 16 bytes each.
    assert MAX_SCHEMA_BYTES // ipc._MIN_FIELD_BYTES * 64 < 1 << 20 < _MAX_METADATA_BYTES


def use_as_replica(schema: pa.Schema) -> None:
    """Performs the operations of a replica that depend on the schema."""
    validator = LogValidator(schema, "", 1 << 20)
    gap_batch(schema, 0, 0, 0, TIME)
    if any(getattr(kind, "list_size", 0) > 1000 or "fixed_size_binary" in str(kind) for kind in schema.types):
        return  # A row could take gigabytes.
    columns = [*(pa.nulls(1, kind) for kind in schema.types[:-1]), pa.array([TIME], schema.types[-1])]
    batch = Batch(b"", pa.RecordBatch.from_arrays(columns, schema=schema).serialize())
    with pytest.raises((errors.RecordTooLarge, errors.SchemaMismatch)):  # The size check runs last.
        validator.validate(batch.header(), batch.message, TopicConfig.parse({"max.message.bytes": 1}), TIME)


SEEDS = {
    "flat": schema_of(pa.int64(), pa.float32(), pa.decimal128(5, 2), pa.time32("s"), pa.month_day_nano_interval()),
    "nested": schema_of(
        pa.list_(pa.string(), 2), pa.map_(pa.string(), pa.timestamp("ms", "UTC")), pa.struct([("a", pa.null())])
    ),
    "converted": schema_of(
        pa.binary(4), pa.dictionary(pa.int8(), pa.string()), pa.string_view(), pa.fixed_shape_tensor(pa.int8(), [2])
    ),
}


@pytest.mark.parametrize("name", SEEDS)
def test_every_mutation_is_rejected_or_usable(name: str, soak: int):
    rng, schemas, accepted = random.Random(name), ArrowSchemas(), Counter()
    for _ in range(3000 * soak):
        data = bytearray(SEEDS[name])
        for _ in range(rng.choice([1, 1, 2])):
            data[rng.randrange(len(data))] = rng.choice([0, 1, 128, 255, rng.randrange(27), rng.randrange(256)])
        try:
            accepted[schemas.log_schema(bytes(data))] += 1
        except errors.SchemaMismatch:
            continue
    for log_schema in accepted:
        schemas.columns(log_schema)
        use_as_replica(deserialize_schema(log_schema))
    assert len(accepted) > 20 and accepted.total() < 2500 * soak
