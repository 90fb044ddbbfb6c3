"""The codec for Kafka's messages, compared with kio's writer and fuzzed."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import io
import random
import struct
import types
import typing
import uuid

import pytest
from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.serial import entity_writer

from rayqueue.common.protocol.kafka import apis, codec
from rayqueue.common.protocol.kafka.codec import Schema, load_schemas
from rayqueue.common.protocol.kafka.response_fields import check_fields, load_response_fields
from rayqueue.errors import ProtocolError
from tests.support.seeds import seeded_random

INTEGER_BITS = {"int8": 7, "int16": 15, "uint16": 16, "int32": 31, "int64": 63}
EPOCH = datetime.datetime.fromtimestamp(0, datetime.UTC)
MILLISECOND = datetime.timedelta(milliseconds=1)
ALL_APIS = pytest.mark.parametrize("api", apis.SUPPORTED.values(), ids=lambda api: api.name)


def random_primitive(rng: random.Random, name: str):
    if name in INTEGER_BITS:
        return rng.randrange(-1 if name.startswith("int") else 0, 2 ** rng.randint(1, INTEGER_BITS[name]))
    return {
        "bool": lambda: rng.random() < 0.5,
        "string": lambda: "é" * rng.choice([0, 3, 200]),
        "bytes": lambda: rng.randbytes(rng.choice([0, 3, 200])),
        "records": lambda: rng.randbytes(rng.choice([0, 3, 200])),
        "uuid": lambda: uuid.UUID(bytes=rng.randbytes(16)),
        "error_code": lambda: rng.choice(list(ErrorCode)),
        "timedelta_i32": lambda: datetime.timedelta(seconds=rng.randrange(10_000)),
        "timedelta_i64": lambda: datetime.timedelta(seconds=rng.randrange(10**8)),
        "float64": lambda: rng.uniform(-1e9, 1e9),
        "datetime_i64": lambda: EPOCH + datetime.timedelta(seconds=rng.randrange(10**9)),
    }[name]()


def random_value(rng: random.Random, annotation, metadata):
    if typing.get_origin(annotation) in (types.UnionType, typing.Union):
        has_null = metadata.get("kafka_type") not in ("uuid", "datetime_i64") and "tag" not in metadata
        return None if has_null and rng.random() < 0.3 else random_value(rng, annotation.__args__[0], metadata)
    if typing.get_origin(annotation) is tuple:
        return tuple(random_value(rng, annotation.__args__[0], metadata) for _ in range(rng.randrange(3)))
    if dataclasses.is_dataclass(annotation):
        return annotation(
            **{one.name: random_value(rng, one.type, one.metadata) for one in dataclasses.fields(annotation)}
        )
    return random_primitive(rng, metadata["kafka_type"])


def assert_equal(decoded, original) -> None:
    if dataclasses.is_dataclass(original):
        for field in dataclasses.fields(original):
            if "tag" not in field.metadata or field.name in decoded:  # kio omits a tagged field with its default.
                assert_equal(decoded[field.name], getattr(original, field.name))
    elif isinstance(original, tuple):
        for pair in zip(decoded, original, strict=True):
            assert_equal(*pair)
    elif isinstance(original, datetime.datetime | datetime.timedelta):
        assert decoded * MILLISECOND == (original - EPOCH if isinstance(original, datetime.datetime) else original)
    elif isinstance(original, uuid.UUID):
        assert decoded == original.bytes
    else:
        assert decoded == (original.value if isinstance(original, enum.Enum) else original)


def written_by_kio(entity) -> bytes:
    buffer = io.BytesIO()
    entity_writer(type(entity))(buffer, entity)
    return buffer.getvalue()


@pytest.mark.slow
@ALL_APIS
def test_every_version_is_read_and_written_like_kio(api, soak):
    rng = seeded_random(api.key)
    for version in range(api.min_version, api.max_version + 1):
        for entity_type in (load_request_schema(api.key, version), load_response_schema(api.key, version)):
            schema = Schema(entity_type)
            for _ in range(3 * soak):
                entity = random_value(rng, entity_type, {})
                data = written_by_kio(entity)
                message = schema.decode(data)
                assert_equal(message, entity)
                assert schema.encode(message, bytearray()) == data
            schema.decode(schema.encode({}, bytearray()))  # Every field has a valid default.


@pytest.mark.slow
@ALL_APIS
def test_mutated_request_is_decoded_or_rejected(api, soak):
    rng = seeded_random(api.key)
    for version in range(api.min_version, api.max_version + 1):
        schema, _ = load_schemas(api.key, version)
        for _ in range(3 * soak):
            data = written_by_kio(random_value(rng, load_request_schema(api.key, version), {}))
            for _ in range(20):
                mutated, at = bytearray(data), rng.randint(0, len(data))
                mutated[at : at + rng.choice([0, 1, 4, 1000])] = rng.choice(
                    [b"", b"\xff" * 6, b"\x7f", rng.randbytes(2)]
                )
                try:
                    assert isinstance(schema.decode(mutated), dict)
                except ProtocolError:
                    continue


def test_unknown_tagged_fields_are_skipped():
    schema, _ = load_schemas(apis.METADATA.key, 12)
    message = schema.decode(b"\x01\x01\x00" + b"\x01\x05\x03abc")
    assert message == {"topics": [], "allow_auto_topic_creation": True, "include_topic_authorized_operations": False}


def test_number_of_array_elements_is_limited():
    schema, _ = load_schemas(apis.METADATA.key, 1)
    count = codec.MAX_ELEMENTS + 1
    with pytest.raises(ProtocolError):
        schema.decode(struct.pack(">i", count) + bytes(2 * count))


def test_large_message_is_encoded_and_decoded_in_steps():
    _, schema = load_schemas(apis.FETCH.key, 12)
    partitions = [{"records": [b"a", b"b"]}] + [{}] * (3 * codec.ELEMENTS_PER_STEP)
    message = {"responses": [{"topic": "t", "partitions": partitions}]}
    data = schema.encode(message, bytearray())
    assert len(list(schema.encode_in_steps(message, bytearray()))) == 3
    assert len(list(schema.decode_in_steps(codec.Reader(memoryview(data), 0), False))) == 3
    assert schema.decode(data)["responses"][0]["partitions"][0]["records"] == b"ab"


def test_fields_of_different_versions_are_accepted_together():
    old, new = {"node_id": 1, "host": "h"}, {"coordinators": [{"key": "k", "node_id": 1}]}
    check_fields(old | new, load_response_fields(apis.FIND_COORDINATOR), "FindCoordinator")


@pytest.mark.parametrize(
    "response",
    [
        {"throttle_time_ms": 0},
        {"partitions": []},  # The field exists, but at another place.
        {"responses": [{"partitions": [{}, {"highwatermark": 1}]}]},
        {"responses": [{"partitions": [{"current_leader": {"leader": 1}}]}]},
    ],
)
def test_field_that_no_version_has_is_an_error(response):
    with pytest.raises(AssertionError):
        check_fields(response, load_response_fields(apis.FETCH), "Fetch")
