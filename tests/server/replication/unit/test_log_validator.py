"""The leader accepts only batches that every consumer can decode, and followers accept only intact ones."""

from __future__ import annotations

import random
import struct
from collections import Counter
from typing import Any
from unittest import mock

import google_crc32c
import msgspec
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.consumer.completed_fetch import CompletedFetch, DecodedBatches
from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import codec as record_codec, ipc
from rayqueue.common.format.batch_header import COMPRESSION_CODES, HAS_KEYS, SPARSE_BATCH, BatchHeader, pack_entry
from rayqueue.common.format.codec import write_message
from rayqueue.common.format.log.batches import decode, encode_batch, unpack_entries
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.schema_changes import ROOT_ID, UNTYPED, AddField, SchemaDefinition, SchemaUpdate
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, serialize_schema
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import ProduceBatch
from rayqueue.errors import (
    CorruptRecord,
    InvalidRecord,
    ProtocolError,
    RayQueueError,
    RecordTooLarge,
    SchemaMismatch,
    UnsupportedVersion,
)
from rayqueue.server.replication.log_validator import LogValidator, ValidatedBatch, parse_log_batches
from rayqueue.server.storage.cleaner import LogCleaner
from rayqueue.server.storage.log import Log, marker_path
from tests.server.storage.unit.harness import FastFiles, batch, log_directory, scratch, with_version
from tests.simulation.framework import soak_but
from tests.support.batch_sizes import decompressed_size
from tests.support.corrupt_arrays import CONTAINERS
from tests.support.schemas import typed_definition, typed_schema
from tests.support.seeds import seeded_random

NOW = 1_700_000_000_000
HOUR = 3_600_000
CONFIG = TopicConfig.parse({})
MAX_BYTES = 4 << 20
BROKER_CONFIG = BrokerConfig.parse({"socket.request.max.bytes": MAX_BYTES})
TYPED_COLUMNS = pa.schema(
    [
        pa.field("id", pa.int32(), nullable=False),
        ("name", pa.large_string()),
        ("tags", pa.list_(pa.struct([("label", pa.string()), ("flag", pa.bool_())]))),
        ("nothing", pa.list_(pa.null())),
    ]
)
TYPED = typed_schema(TYPED_COLUMNS).stored()


def definition_of(schema: pa.Schema) -> SchemaDefinition:
    """Returns the topic whose batches have this schema. A column named `id` is its key column."""
    if schema == DEFAULT_SCHEMA:
        return UNTYPED
    return typed_definition(list(schema)[:-1], "id" if "id" in schema.names else "")


def validator_of(schema: pa.Schema) -> LogValidator:
    return LogValidator(SchemaHistory(definition_of(schema)), BROKER_CONFIG)


def default_rows(values: list[bytes | None], key: bytes | None = b"k", timestamp: int = NOW) -> pa.RecordBatch:
    rows = [{"key": key, "value": value, "headers": [("h", b"x")], "timestamp": timestamp} for value in values]
    return pa.RecordBatch.from_pylist(rows, DEFAULT_SCHEMA)


def typed_rows(count: int) -> pa.RecordBatch:
    row = {"id": 1, "name": "näme", "tags": [{"label": "a", "flag": True}, None], "nothing": [None], "timestamp": NOW}
    return pa.RecordBatch.from_pylist([row] * count, TYPED)


def serialize(rows: pa.RecordBatch, codec: str = "none") -> bytes:
    message = encode_batch(rows, codec)
    return message.header + message.body.to_pybytes()


def describe(data: bytes, count: int, codec: str = "none", timestamp: int = NOW, version: int = 0) -> ProduceBatch:
    """Returns the request for a message, with a CRC that matches whatever the message contains."""
    body_at = 8 + int.from_bytes(data[4:8], "little")
    crc = google_crc32c.value(data[body_at:] + data[:body_at])
    return ProduceBatch(b"", 0, 0, -1, -1, -1, count, timestamp, timestamp, COMPRESSION_CODES[codec], crc, version)


def validate(rows: pa.RecordBatch, codec: str = "none", timestamp: int = NOW, **settings: object) -> ValidatedBatch:
    data = serialize(rows, codec)
    request = describe(data, rows.num_rows, codec, timestamp, definition_of(rows.schema).version)
    return validator_of(rows.schema).validate(request, data, TopicConfig.parse(settings), NOW)


def store(validated: ValidatedBatch, request: ProduceBatch) -> tuple[bytes, bytes]:
    """Returns the index entry and the message that consumers receive."""
    count = request.record_count
    header = BatchHeader(0, count - 1, count, 0, -1, -1, -1, NOW, NOW, request.attributes, 0, request.schema_version)
    stored = validated.to_log_batch(header)
    assert decompressed_size(stored) == validated.decompressed_size
    data = b"".join((stored.metadata, stored.body))
    return pack_entry(header, 0, len(data), len(stored.metadata)), data


def consume(entry: bytes, data: bytes, schema: pa.Schema) -> pa.RecordBatch:
    """Decodes a stored batch in every way that a consumer can, and checks that the results agree."""

    layout = TopicLayout(TopicInfo("t", b"", definition_of(schema), {}, []))

    def decode(columns: tuple[str, ...], deserializers: Deserializers | None = None) -> DecodedBatches:
        return CompletedFetch(data, entry, len(data), True).decode(0, layout, 0, 1 << 30, columns, deserializers)

    (rows,) = decode(tuple(schema.names)).batches
    rows.validate(full=True)
    values = rows.to_pydict()
    pa.Table.from_batches([rows, rows]).combine_chunks().validate(full=True)
    for name in schema.names:
        assert decode((name,)).batches[0].column(0).equals(rows.column(name))
    if schema == DEFAULT_SCHEMA:
        messages = list(decode(None, Deserializers(None, None)).messages(0, rows.num_rows))
        expected = zip(values["key"], values["value"], [pairs or [] for pairs in values["headers"]], strict=True)
        assert [(message.key, message.value, message.headers) for message in messages] == list(expected)
    return rows


@pytest.mark.parametrize("codec", ["none", "lz4", "zstd"])
@pytest.mark.parametrize("rows", [default_rows([b"a", None]), default_rows([bytes(900)] * 500), typed_rows(3)])
def test_valid_batch_is_read_back_unchanged(rows: pa.RecordBatch, codec: str) -> None:
    request = describe(serialize(rows, codec), rows.num_rows, codec, version=definition_of(rows.schema).version)
    assert consume(*store(validate(rows, codec), request), rows.schema).equals(rows)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"crc": 1}, CorruptRecord),
        ({"record_count": 3}, ProtocolError),
        ({"attributes": 4}, ProtocolError),
        ({"attributes": 1 << 5}, ProtocolError),
        ({"producer_id": 7}, ProtocolError),
        ({"min_timestamp": NOW - 1}, ProtocolError),
        ({"max_timestamp": NOW + 1}, ProtocolError),
    ],
)
def test_request_must_describe_the_batch(change: dict[str, int], error: type[Exception]) -> None:
    data, validator = serialize(default_rows([b"a", b"b"])), validator_of(DEFAULT_SCHEMA)
    validator.validate(describe(data, 2), data, CONFIG, NOW)
    with pytest.raises(error):
        validator.validate(msgspec.structs.replace(describe(data, 2), **change), data, CONFIG, NOW)


def test_batch_of_another_schema_is_rejected() -> None:
    data = serialize(default_rows([b"a"]))
    validator_of(DEFAULT_SCHEMA).validate(describe(data, 1), data, CONFIG, NOW)
    with pytest.raises(SchemaMismatch):
        validator_of(TYPED).validate(describe(data, 1, version=1), data, CONFIG, NOW)


def test_null_in_a_required_column_is_rejected() -> None:
    rows = typed_rows(1)
    with pytest.raises(SchemaMismatch):
        validate(pa.RecordBatch.from_arrays([pa.nulls(1, pa.int32()), *rows.columns[1:]], schema=TYPED))


def test_compacted_topic_requires_keys() -> None:
    rows = default_rows([b"a"], key=None)
    validate(rows)
    with pytest.raises(InvalidRecord):
        validate(rows, cleanup_policy="compact")


def test_size_limits_apply_to_records_and_to_decompressed_batches() -> None:
    validate(default_rows([bytes(500)] * 10), max_message_bytes=600)
    validate(default_rows([bytes(700)]))
    with pytest.raises(RecordTooLarge):
        validate(default_rows([bytes(700)]), max_message_bytes=600)
    with pytest.raises(RecordTooLarge):
        validate(default_rows([bytes(1_000_000)] * 5), "zstd")


@pytest.mark.parametrize(
    ("kind", "small", "large"),
    [
        (pa.list_(pa.int8()), [], [0] * 700),
        (pa.large_list(pa.bool_()), [True], [True] * 5600),
        (pa.struct([("text", pa.string())]), {"text": ""}, {"text": "a" * 700}),
        (pa.map_(pa.string(), pa.binary()), [], [("name", bytes(700))]),
        (pa.list_(pa.list_(pa.string()), 2), [[], None], [["a" * 350], ["b" * 350]]),
    ],
    ids=["list", "booleans", "struct", "map", "nested"],
)
def test_one_large_nested_value_cannot_hide_among_small_ones(kind: pa.DataType, small: object, large: object) -> None:
    schema = typed_schema([("column", kind)]).stored()
    values = [*[small] * 500, large, *[small] * 500]
    data = serialize(pa.RecordBatch.from_pylist([{"column": one, "timestamp": NOW} for one in values], schema), "zstd")
    validator, request = validator_of(schema), describe(data, len(values), "zstd", version=1)
    validator.validate(request, data, TopicConfig.parse({"max.message.bytes": 800}), NOW)
    with pytest.raises(RecordTooLarge):
        validator.validate(request, data, TopicConfig.parse({"max.message.bytes": 700}), NOW)


def test_column_of_countless_nulls_is_rejected() -> None:
    column = pa.ListArray.from_arrays([0, 1 << 30], pa.Array.from_buffers(pa.null(), 1 << 30, [None]))
    with pytest.raises(RecordTooLarge):
        validate(typed_rows(1).set_column(3, TYPED.field(3), column))


def test_columns_that_share_a_buffer_are_rejected() -> None:
    message = encode_batch(default_rows([bytes(1000)]))
    buffers = list(struct.iter_unpack("<qq", message.buffers))
    shared = b"".join(struct.pack("<qq", *buffer) for buffer in [*buffers[:2], buffers[5], *buffers[3:]])
    data = message.header.replace(message.buffers, shared) + message.body.to_pybytes()
    with pytest.raises(CorruptRecord):
        validator_of(DEFAULT_SCHEMA).validate(describe(data, 1), data, CONFIG, NOW)


def test_timestamp_may_be_at_most_the_configured_time_ahead() -> None:
    validate(default_rows([b"a"], timestamp=NOW + HOUR), timestamp=NOW + HOUR)
    late = NOW + HOUR + 1
    rows = default_rows([b"a"], timestamp=late)
    with pytest.raises(InvalidRecord):
        validate(rows, timestamp=late)
    validate(rows, timestamp=late, message_timestamp_after_max_ms=2 * HOUR)
    validate(rows, timestamp=late, message_timestamp_type="LogAppendTime")


def hidden_compression(rows: pa.RecordBatch, codec: str) -> bytes:
    """Returns a message in metadata version 4 that names its codec only in custom metadata, as Arrow 0.17 did."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(metadata_version=pa.ipc.MetadataVersion.V4, compression=codec)
    with pa.ipc.new_stream(sink, rows.schema, options=options) as writer:
        writer.write_batch(rows, custom_metadata={"ARROW:experimental_compression": codec})
    stream = sink.getvalue().to_pybytes()
    data = bytearray(stream[8 + struct.unpack_from("<i", stream, 4)[0] : -8])

    def follow(reference: int) -> tuple[int, int]:
        table = reference + struct.unpack_from("<I", data, reference)[0]
        return table, table - struct.unpack_from("<i", data, table)[0]

    message, vtable = follow(8)
    _, vtable = follow(message + struct.unpack_from("<H", data, vtable + 8)[0])
    struct.pack_into("<H", data, vtable + 10, 0)  # Remove the reference to the BodyCompression table.
    return bytes(data)


@pytest.mark.parametrize("codec", ["lz4", "zstd"])
def test_compression_hidden_in_custom_metadata_is_rejected(codec: str) -> None:
    rows = default_rows([None, *(b"value-%d" % number for number in range(111))])
    data = hidden_compression(rows, codec)
    assert pa.ipc.read_record_batch(pa.py_buffer(data), DEFAULT_SCHEMA).equals(rows)
    with pytest.raises(SchemaMismatch):
        validator_of(DEFAULT_SCHEMA).validate(describe(data, 112), data, CONFIG, NOW)


def resize_vectors(data: bytes, rng: random.Random) -> bytes:
    """Returns the message with more or fewer field nodes and buffers."""
    message = ipc.split_message(pa.py_buffer(data))

    def resize(vector: bytes, element: bytes) -> bytes:
        change = rng.choice([-1, 0, 0, 1, 2])
        return vector[:-16] if change < 0 else vector + element * change

    nodes, buffers = resize(message.nodes, struct.pack("<qq", message.length, 0)), resize(message.buffers, bytes(16))
    template = ipc.metadata_template(msgspec.structs.replace(message, nodes=nodes, buffers=buffers))
    return (b"0" * ipc.VALUE_DIGITS).join(template) + message.body.to_pybytes()


def recover_and_compact(stored: tuple[bytes, bytes], schema: pa.Schema) -> None:
    """Checks that a batch survives recovery, and that its last record is readable after compaction."""
    (first,) = parse_log_batches(*stored)
    count, schemas = first.header.record_count, SchemaHistory(definition_of(schema))
    config = TopicConfig.parse({"cleanup.policy": "compact", "segment.ms": 1000, "min.cleanable.dirty.ratio": 0.0})
    with scratch() as broker:
        directory = str(log_directory(broker))
        log = Log.open(FastFiles(), directory, schemas, config, marker_path(directory), False)
        message = ipc.split_message(pa.py_buffer(stored[1]))
        for number in range(3):  # The last copy closes the segment of the others.
            header = msgspec.structs.replace(first.header, base_offset=number * count)
            header.last_offset = header.base_offset + count - 1
            log.append([ipc.to_log_batch(message, header)], NOW + number // 2 * HOUR)
        log.close()
        for index in log_directory(broker).glob("*.index"):
            index.unlink()
        log = Log.open(FastFiles(), directory, schemas, config, marker_path(directory), True)
        assert log.end_offset == 3 * count
        log.high_watermark = log.end_offset
        LogCleaner(1 << 16, None, (1, 2)).clean(log, NOW + HOUR, log.end_offset, ())
        assert log.compacted_offset == 2 * count
        offset, offsets = 0, []
        while (found := log.read(offset, 1, log.end_offset)) is not None:
            entries = unpack_entries(found.entries)
            (rows,) = decode(pa.py_buffer(found.data), entries, schemas.current)
            rows.validate(full=True)
            is_sparse = entries["attributes"][0] & SPARSE_BATCH
            offsets += rows["offset"].to_pylist() if is_sparse else range(offset, found.next_offset)
            offset = found.next_offset
        log.close()
    assert offsets == sorted(set(offsets) & set(range(3 * count)))


def mutate(data: bytes, rng: random.Random) -> bytes:
    if rng.random() < 0.1:
        return resize_vectors(data, rng)
    result = bytearray(data)
    for _ in range(rng.choice([1, 1, 1, 2, 4])):
        at = rng.randrange(len(result))
        if rng.random() < 0.5:
            result[at] ^= 1 << rng.randrange(8)
        else:
            width = rng.choice([4, 8])
            at = min(at - at % width, len(result) - width)
            number = rng.choice([-1, 0, 1, 2, 8, 16, 64, (1 << 31) - 1, rng.randrange(len(data))])
            result[at : at + width] = number.to_bytes(width, "little", signed=True)
    return bytes(result)


SEEDS = {
    "one record": (DEFAULT_SCHEMA, 1, "none", write_message(None, [b"value"], None, [NOW])[0]),
    "keys": (DEFAULT_SCHEMA, 3, "none", write_message([b"k", b"", b"ey"], [b"a", b"", b"b" * 9], None, [NOW] * 3)[0]),
    "headers": (
        DEFAULT_SCHEMA,
        3,
        "none",
        write_message([b"k", None, b""], [b"a", b"bc", None], [[("é", b"1"), ("b", None)], None, []], [NOW] * 3)[0],
    ),
    "pyarrow": (DEFAULT_SCHEMA, 3, "none", serialize(default_rows([b"a", None, b"ccc"]))),
    "lz4": (DEFAULT_SCHEMA, 40, "lz4", serialize(default_rows([b"a" * 30] * 40), "lz4")),
    "typed": (TYPED, 2, "none", serialize(typed_rows(2))),
    "typed zstd": (TYPED, 20, "zstd", serialize(typed_rows(20), "zstd")),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", soak_but(("keys", "typed", "typed zstd"), SEEDS))
def test_every_accepted_mutation_can_be_consumed_recovered_and_compacted(name: str, soak: int) -> None:
    """It also checks that the shortcut for small batches never changes the result."""
    schema, count, codec, original = SEEDS[name]
    validator, rng, outcomes = validator_of(schema), seeded_random(name), Counter()

    def attempt(data: bytes) -> tuple[bytes, bytes] | type[Exception]:
        request = describe(data, count, codec, version=definition_of(schema).version)
        try:
            return store(validator.validate(request, data, CONFIG, NOW), request)
        except RayQueueError as error:
            return type(error)

    for _ in range(1500 * soak):
        data = mutate(original, rng)
        with mock.patch.object(record_codec, "SMALL_BATCH_BYTES", -1):
            by_arrow = attempt(data)
        assert attempt(data) == by_arrow
        outcomes[isinstance(by_arrow, tuple)] += 1
        if isinstance(by_arrow, tuple):
            consume(*by_arrow, schema)
            if rng.random() < 0.1 or len(data) != len(original):
                recover_and_compact(by_arrow, schema)
    assert min(outcomes[True], outcomes[False]) > 30


@pytest.mark.slow
@pytest.mark.skipif(record_codec.NAME == "plain", reason="Arrow is faster than the plain codec.")
@given(
    st.lists(
        st.tuples(
            st.none() | st.binary(max_size=9),
            st.none() | st.binary(max_size=9),
            st.none()
            | st.lists(st.tuples(st.text(max_size=3), st.none() | st.binary(max_size=3)), min_size=1, max_size=2),
        ),
        min_size=1,
        max_size=8,
    ),
    st.booleans(),
)
def test_small_batches_of_the_producer_are_validated_without_arrow(records: list[Any], plain: bool) -> None:
    keys, values, headers = map(list, zip(*records, strict=True))
    if plain:
        keys, values, headers = [keys[0]] * len(keys), [value or b"" for value in values], []
    has_keys = keys.count(None) < len(keys)
    data, _ = write_message(keys if has_keys else None, values, headers if any(headers) else None, [NOW] * len(values))
    validator, request = validator_of(DEFAULT_SCHEMA), describe(data, len(values))
    with mock.patch.object(ipc, "split_message", side_effect=AssertionError):
        stored = store(validator.validate(request, data, CONFIG, NOW), request)
    assert consume(*stored, DEFAULT_SCHEMA)["value"].to_pylist() == values


def replicated(*batches: ipc.LogBatch) -> tuple[bytes, bytes]:
    entries, data = b"", b""
    for one in batches:
        entries += pack_entry(one.header, len(data), len(one.metadata) + len(one.body), len(one.metadata))
        data += b"".join((one.metadata, one.body))
    return entries, data


def test_follower_parses_the_leaders_batches() -> None:
    batches = [batch(0, 3), batch(3, 2, codec="zstd")]
    parsed = parse_log_batches(*replicated(*batches))
    assert [(one.header, one.metadata, bytes(one.body)) for one in parsed] == [
        (one.header, one.metadata, bytes(one.body)) for one in batches
    ]


def test_follower_detects_every_flipped_bit_and_missing_byte() -> None:
    entries, data = replicated(batch(0, 3), batch(3, 2))
    second = len(replicated(batch(0, 3))[1])
    for at in range(len(data)):
        for broken in (data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :], data[:at]):
            with pytest.raises(CorruptRecord) as raised:
                parse_log_batches(entries, broken)
            assert raised.value.offset == (0 if at < second else 3)
    for at in range(len(entries)):
        with pytest.raises(CorruptRecord):
            parse_log_batches(entries[:at] + bytes([entries[at] ^ 1]) + entries[at + 1 :], data)


def test_follower_rejects_an_unknown_batch_version() -> None:
    with pytest.raises(UnsupportedVersion):
        parse_log_batches(*replicated(with_version(batch(0), 3)))


@pytest.mark.parametrize(
    ("item", "offset"),
    [
        (pa.string(), None),
        (pa.list_(pa.int8()), None),
        (pa.large_list(pa.string()), 1 << 40),
        (pa.map_(pa.string(), pa.int8()), 1 << 30),
    ],
    ids=str,
)
def test_empty_array_without_a_valid_offset_is_rejected(item: pa.DataType, offset: int | None) -> None:
    """Arrow considers such an array valid, but it crashes the process that measures it."""
    schema = typed_schema({"items": pa.list_(pa.struct({"x": item}))}).stored()
    data = bytearray(serialize(pa.record_batch([[[]], [NOW]], schema=schema)))
    validator_of(schema).validate(describe(bytes(data), 1, version=1), data, CONFIG, NOW)
    message = ipc.split_message(pa.py_buffer(bytes(data)))
    described_at = data.index(message.buffers) + 16 * 4  # The offsets of x are buffer 4.
    position, length = struct.unpack_from("<qq", data, described_at)
    if offset is None:
        struct.pack_into("<q", data, described_at + 8, 0)
    else:
        start = len(message.header) + position
        data[start : start + length] = offset.to_bytes(length, "little")
    pa.ipc.read_record_batch(bytes(data), schema).validate(full=True)
    with pytest.raises(SchemaMismatch):
        validator_of(schema).validate(describe(bytes(data), 1, version=1), data, CONFIG, NOW)


def test_empty_slice_of_nested_lists_is_accepted() -> None:
    lists = pa.array([[[["a", "b"], ["c"]]], [], [[["d"]]]])
    schema = typed_schema({"items": lists.type}).stored()
    validate(pa.record_batch([lists.slice(1, 1), [NOW]], schema=schema))


def message_with_an_unused_list() -> tuple[bytes, pa.Schema]:
    """Returns the valid message of one row `[]`. Its child has one unused list, whose offsets start at 2."""
    schema = typed_schema({"x": pa.list_(pa.list_(pa.int64()))}).stored()
    data = bytearray(serialize(pa.record_batch([[[[1, 2]]], [NOW]], schema=schema)))
    message = ipc.split_message(pa.py_buffer(bytes(data)))
    for buffer, offset in (1, 1), (3, 2):
        position, _ = struct.unpack_from("<qq", message.buffers, 16 * buffer)
        struct.pack_into("<ii", data, len(message.header) + position, offset, offset)
    return bytes(data), schema


def test_converted_batch_has_no_empty_array_with_an_invalid_offset() -> None:
    data, schema = message_with_an_unused_list()
    validated = validator_of(schema).validate(describe(data, 1, version=1), data, CONFIG, NOW, HAS_KEYS)
    assert validated.layout.attributes == HAS_KEYS
    stored = ipc.EMPTY_HEADER.join(validated.template) + bytes(validated.body)
    column = pa.ipc.read_record_batch(stored, SchemaHistory(definition_of(schema)).stored(validated.layout))["x"]
    assert column.values.offsets[0].as_py() == 0 and column.to_pylist() == [[]]


@pytest.mark.parametrize("codec", ["none", "lz4"])
def test_accepted_batch_is_still_accepted_after_a_server_has_encoded_it_again(codec: str) -> None:
    data, schema = message_with_an_unused_list()
    validate(pa.ipc.read_record_batch(data, schema), codec)


def test_batch_keeps_its_version_if_its_conversion_would_be_rejected() -> None:
    """The nulls of the new column take no bytes, so a small batch may not have that many."""
    added = AddField(ROOT_ID, serialize_schema(pa.schema({"nothing": pa.list_(pa.null(), 100_000)})))
    history = SchemaHistory(typed_definition({"n": pa.int8()}).with_update(SchemaUpdate([added], "", 0)))
    data = serialize(pa.record_batch([[1], [NOW]], schema=history.version(1).stored()))
    validated = LogValidator(history, BROKER_CONFIG).validate(describe(data, 1, version=1), data, CONFIG, NOW)
    assert validated.layout.schema_version == 1


def with_required_child(kind: str, is_first_null: bool) -> pa.Array:
    """Returns two rows with one required value each, of which the first is null."""
    values, field = pa.array([None, 1], pa.int8()), pa.field("a", pa.int8(), nullable=False)
    bitmap, offsets = pa.py_buffer(b"\2" if is_first_null else b"\3"), pa.array([0, 1, 2], pa.int32()).buffers()[1]
    if kind == "map":
        map_type = pa.map_(pa.int8(), field)
        entries = pa.StructArray.from_arrays([pa.array([1, 2], pa.int8()), values], fields=list(map_type.field(0).type))
        return pa.Array.from_buffers(map_type, 2, [bitmap, offsets], children=[entries])
    arrow_type = {"struct": pa.struct([field]), "list": pa.list_(field), "fixed": pa.list_(field, 1)}[kind]
    return pa.Array.from_buffers(arrow_type, 2, [bitmap, offsets][: arrow_type.num_buffers], children=[values])


@pytest.mark.parametrize("codec", ["none", "lz4"])  # The extension checks only uncompressed batches.
@pytest.mark.parametrize("kind", ["struct", "list", "fixed", "map"])
def test_required_nested_field_may_be_null_only_inside_a_null(kind: str, codec: str) -> None:
    def validate_column(column: pa.Array) -> None:
        validate(pa.record_batch([column, [NOW] * 2], schema=typed_schema({"x": column.type}).stored()), codec)

    for container in CONTAINERS:
        validate_column(container(with_required_child(kind, is_first_null=True)))
        column = container(with_required_child(kind, is_first_null=False))
        with pytest.raises(SchemaMismatch) as caught:
            validate_column(column)
        assert caught.value.field.startswith("x")
        validate_column(pa.StructArray.from_arrays([column], ["outer"], mask=pa.array([True, False])))
