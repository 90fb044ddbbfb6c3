"""The controller accepts only schemas that every replica can use, and no schema can stop it."""

from __future__ import annotations

import struct
from collections import Counter

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import OPTIONAL_COLUMNS, SPARSE_BATCH, BatchLayout
from rayqueue.common.format.log.batches import gap_batch
from rayqueue.common.format.log.segment import _MAX_METADATA_BYTES
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.schema_changes import MAX_SCHEMA_BYTES, SchemaDefinition
from rayqueue.common.format.schema.schemas import MAX_COLUMNS, deserialize_schema, serialize_schema
from rayqueue.common.protocol.controller import CREATE_TOPICS, CreateTopicsRequest, TopicInfo, TopicSpec
from rayqueue.server.quorum.arrow_schemas import ArrowSchemas
from rayqueue.server.replication.log_validator import LogValidator
from tests.server.network.client import TIME, Batch, WireClient, error_of, produce
from tests.support.env import unique_name
from tests.support.pickles import PickledParameters, malicious_pickle
from tests.support.seeds import seeded_random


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


def extension_schema(name: str, metadata: bytes, storage: pa.DataType) -> bytes:
    keys = {"ARROW:extension:name": name, "ARROW:extension:metadata": metadata}
    return serialize_schema(pa.schema([pa.field("x", storage, metadata=keys)]))


def categories_schema(categories: bytes, kind: pa.DataType) -> bytes:
    field = pa.field("x", pa.dictionary(pa.int8(), kind), metadata={"rayqueue:categories": categories})
    return serialize_schema(pa.schema([field]))


RAY_TENSOR, ARROW_TENSOR = "ray.data.arrow_tensor_v2", "arrow.fixed_shape_tensor"
ITEMS, SIX_ITEMS = pa.large_list(pa.int8()), pa.list_(pa.int8(), 6)
RAGGED = pa.struct({"data": ITEMS, "shape": pa.list_(pa.int64())})

INVALID = {
    "negative dimension": extension_schema(RAY_TENSOR, b"[-2, -3]", ITEMS),
    "huge dimension": extension_schema(RAY_TENSOR, b"[0, 9223372036854775807]", ITEMS),
    "deep metadata": extension_schema(RAY_TENSOR, b"[" * 50_000, ITEMS),
    "tensor without a list": extension_schema(RAY_TENSOR, b"[2]", pa.int8()),
    "shape and list size": extension_schema(ARROW_TENSOR, b'{"shape": [7]}', SIX_ITEMS),
    "two shapes": extension_schema(ARROW_TENSOR, b'{"shape": [7], "shape": [6]}', SIX_ITEMS),
    "permutation": extension_schema(ARROW_TENSOR, b'{"shape": [2, 3], "permutation": [1, 1]}', SIX_ITEMS),
    "ragged without shapes": extension_schema("ray.data.arrow_variable_shaped_tensor", b"2", ITEMS),
    "objects that are numbers": extension_schema("ray.data.arrow_pickled_object", b"", pa.int8()),
    "category out of range": categories_schema(b"[300]", pa.int8()),
    "category of another type": categories_schema(b"[1]", pa.string()),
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


def create_topic(wire: WireClient, schema: bytes) -> TopicInfo:
    spec = TopicSpec(unique_name("t"), 1, -1, {}, schema, "")
    response = wire.call_coordinator(CREATE_TOPICS, CreateTopicsRequest([spec]))
    assert not response.results[0].error
    wire.client.run(wire.client.metadata.refresh([spec.name], min_index=response.index))
    return wire.client.topic(spec.name, refresh=True)


def produce_column(wire: WireClient, topic: TopicInfo, column: pa.Array) -> type[errors.RayQueueError] | None:
    rows = pa.record_batch({"x": column, "timestamp": [TIME] * len(column)})
    return error_of(
        produce(wire.connect(topic), Batch(topic.topic_id, rows.serialize(), len(column), schema_version=1))
    )


def test_servers_do_not_deserialize_extension_types(wire: WireClient, tmp_path):
    """The servers run in this process, in which the type is registered."""
    marker = tmp_path / "executed"
    schema = extension_schema(PickledParameters.NAME, malicious_pickle(marker), pa.int8())
    topic = create_topic(wire, schema)
    assert produce_column(wire, topic, pa.array([1], pa.int8())) is None
    assert not marker.exists()
    pa.ipc.read_schema(pa.py_buffer(schema))
    assert marker.exists()


@pytest.mark.parametrize("in_list", [False, True])
def test_leader_rejects_tensors_that_disagree_with_their_shape(wire: WireClient, in_list: bool):
    valid = {"data": [1, 2], "shape": [1, 2]}
    cases = [
        (RAY_TENSOR, b"[1, 2]", ITEMS, [1, 2], [[], [1], [1, 2, 3], [1, None]]),
        (RAY_TENSOR, b"[1]", pa.large_list(pa.binary(4)), [b"a\0\0\0"], [[b"\xff" * 4]]),
        (
            "ray.data.arrow_variable_shaped_tensor",
            b"2",
            RAGGED,
            valid,
            [
                *(valid | {"shape": shape} for shape in ([2, 2], [2], [-1, -2], [1, None], None)),
                *({"data": [], "shape": shape} for shape in ([2**32, 2**32], [0, 2**62])),
                valid | {"data": None},
            ],
        ),
    ]
    for name, metadata, storage, good, invalid in cases:
        field = deserialize_schema(extension_schema(name, metadata, storage)).field(0)
        field = pa.field("x", pa.list_(field)) if in_list else field
        topic = create_topic(wire, serialize_schema(pa.schema([field])))
        for value in (good, *invalid):
            column = pa.array([[None, good, value], None] if in_list else [None, good, value], field.type)
            assert produce_column(wire, topic, column) is (None if value is good else errors.SchemaMismatch), value


@pytest.mark.slow
def test_widest_schema_is_accepted_and_its_batches_can_be_recovered():
    columns = [(f"{number:0200}", pa.string()) for number in range(MAX_COLUMNS)]
    wide = serialize_schema(pa.schema(columns))
    assert len(wide) <= MAX_SCHEMA_BYTES
    ArrowSchemas().first_columns(wide)
    # Each field has one node and at most three buffers, of 16 bytes each.
    assert MAX_SCHEMA_BYTES // ipc._MIN_FIELD_BYTES * 64 < 1 << 20 < _MAX_METADATA_BYTES


def use_as_replica(definition: SchemaDefinition) -> None:
    """Performs the operations of a replica that depend on the schema."""
    history = SchemaHistory(definition)
    schema, sparse = history.current.stored(), BatchLayout(1, SPARSE_BATCH | OPTIONAL_COLUMNS)
    validator = LogValidator(history, BrokerConfig.parse({"socket.request.max.bytes": 1 << 20}))
    gap_batch(history.stored(sparse), sparse, 0, 0, 0, TIME)
    if any(getattr(kind, "list_size", 0) > 1000 or "fixed_size_binary" in str(kind) for kind in schema.types):
        return  # A row could take gigabytes.
    columns = [*(pa.nulls(1, kind) for kind in schema.types[:-1]), pa.array([TIME], schema.types[-1])]
    batch = Batch(b"", pa.RecordBatch.from_arrays(columns, schema=schema).serialize(), schema_version=1)
    with pytest.raises((errors.RecordTooLarge, errors.SchemaMismatch)):  # The size check runs last.
        validator.validate(
            batch.header(),
            batch.message,
            TopicConfig.parse({"max.message.bytes": 1}),
            TIME,
        )


SEEDS = {
    "flat": schema_of(pa.int64(), pa.float32(), pa.decimal128(5, 2), pa.time32("s"), pa.month_day_nano_interval()),
    "nested": schema_of(
        pa.list_(pa.string(), 2), pa.map_(pa.string(), pa.timestamp("ms", "UTC")), pa.struct([("a", pa.null())])
    ),
    "converted": schema_of(
        pa.binary(4), pa.dictionary(pa.int8(), pa.string()), pa.string_view(), pa.fixed_shape_tensor(pa.int8(), [2])
    ),
    "ragged": extension_schema("ray.data.arrow_variable_shaped_tensor", b"2", RAGGED),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SEEDS)
def test_every_mutation_is_rejected_or_usable(name: str, soak: int):
    rng, schemas, accepted = seeded_random(name), ArrowSchemas(), Counter()
    for _ in range(3000 * soak):
        data = bytearray(SEEDS[name])
        for _ in range(rng.choice([1, 1, 2])):
            data[rng.randrange(len(data))] = rng.choice([0, 1, 128, 255, rng.randrange(27), rng.randrange(256)])
        try:
            accepted[schemas.first_columns(bytes(data))] += 1
        except errors.SchemaMismatch:
            continue
    for columns in accepted:
        schemas.columns(SchemaDefinition(columns))
        use_as_replica(SchemaDefinition(columns))
    assert len(accepted) > 20 and accepted.total() < 2500 * soak
