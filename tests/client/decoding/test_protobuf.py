"""The columns of Protobuf messages, compared with the protobuf package."""

from __future__ import annotations

import base64
import json
from datetime import UTC, timedelta
from typing import Any

import pyarrow as pa
import pytest
from google.protobuf import json_format, message_factory
from google.protobuf.descriptor import FieldDescriptor as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from hypothesis import given, strategies as st

from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType
from tests.client.decoding.support import bad_rows, decode, frame, message_class, proto_source

INT32, INT64 = st.integers(-(2**31), 2**31 - 1), st.integers(-(2**63), 2**63 - 1)
UINT32, UINT64 = st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1)
KEYS = {
    **dict.fromkeys([Field.TYPE_INT32, Field.TYPE_SINT32, Field.TYPE_SFIXED32], INT32),
    **dict.fromkeys([Field.TYPE_INT64, Field.TYPE_SINT64, Field.TYPE_SFIXED64], INT64),
    **dict.fromkeys([Field.TYPE_UINT32, Field.TYPE_FIXED32], UINT32),
    **dict.fromkeys([Field.TYPE_UINT64, Field.TYPE_FIXED64], UINT64),
    Field.TYPE_BOOL: st.booleans(),
    Field.TYPE_STRING: st.text(max_size=4),
}
SCALARS = KEYS | {
    Field.TYPE_FLOAT: st.floats(width=32, allow_nan=False),
    Field.TYPE_DOUBLE: st.floats(allow_nan=False),
    Field.TYPE_BYTES: st.binary(max_size=4),
    Field.TYPE_ENUM: st.sampled_from([0, 5]),
}
WELL_KNOWN = {"timestamp": "Timestamp", "duration": "Duration", "wrappers": "Int64Value", "empty": "Empty"}
MAX_DURATION = timedelta(days=3_000_000)


def framed(schema_id: int, message: Any, indexes: bytes = b"\0") -> bytes:
    return frame(schema_id, indexes + message.SerializeToString())


@st.composite
def schemas(draw: st.DrawFn) -> ResolvedSchema:
    """Draws a file whose first message is `M`. A message can contain those that follow it."""
    file = FileDescriptorProto(name="random.proto", syntax=draw(st.sampled_from(["proto2", "proto3"])))
    file.dependency.extend(f"google/protobuf/{name}.proto" for name in WELL_KNOWN)
    file.enum_type.add(name="E", value=[{"name": "ZERO", "number": 0}, {"name": "FIVE", "number": 5}])
    names = ["M", "N", "O"]
    for position, name in enumerate(names):
        message = file.message_type.add(name=name)
        targets = [
            *(f".{other}" for other in names[position + 1 :]),
            *map(".google.protobuf.{}".format, WELL_KNOWN.values()),
        ]
        types = st.sampled_from([{"type": kind} for kind in SCALARS if kind != Field.TYPE_ENUM]) | st.sampled_from(
            [{"type": Field.TYPE_ENUM, "type_name": ".E"}]
            + [{"type": Field.TYPE_MESSAGE, "type_name": target} for target in targets]
        )
        shapes = draw(st.lists(st.sampled_from(["plain", "list", "map", "oneof"]), min_size=1, max_size=4))
        for number, shape in enumerate(sorted(shapes), 1):
            kind, label = draw(types), Field.LABEL_REPEATED if shape in ("list", "map") else Field.LABEL_OPTIONAL
            if shape == "map":
                entry = message.nested_type.add(name=f"F{number}Entry", options={"map_entry": True})
                entry.field.add(
                    name="key", number=1, label=Field.LABEL_OPTIONAL, type=draw(st.sampled_from(list(KEYS)))
                )
                entry.field.add(name="value", number=2, label=Field.LABEL_OPTIONAL, **kind)
                kind = {"type": Field.TYPE_MESSAGE, "type_name": f".{name}.{entry.name}"}
            oneof = 0 if shape == "oneof" else None
            message.field.add(name=f"f{number}", number=number * 7, label=label, oneof_index=oneof, **kind)
        if "oneof" in shapes:
            message.oneof_decl.add(name="choice")
    return ResolvedSchema(SchemaType.PROTOBUF, base64.b64encode(file.SerializeToString()).decode())


def is_map(field: Any) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def values_of(field: Any) -> st.SearchStrategy[Any]:
    return SCALARS[field.type] if field.message_type is None else messages(field.message_type)


def messages(descriptor: Any) -> st.SearchStrategy[Any]:
    create, fields = message_factory.GetMessageClass(descriptor), {}
    if descriptor.name == "Timestamp":
        return st.builds(create, seconds=st.integers(-62135596800, 253402300799), nanos=st.integers(0, 10**9 - 1))
    if descriptor.name == "Duration":
        seconds = st.integers(-MAX_DURATION.days * 86_400, 0)
        return st.builds(create, seconds=seconds, nanos=st.integers(-(10**6) + 1, 0).map(lambda micros: micros * 1000))
    for field in descriptor.fields:
        if is_map(field):
            fields[field.name] = st.dictionaries(*map(values_of, field.message_type.fields), max_size=2)
        else:
            fields[field.name] = st.lists(values_of(field), max_size=2) if field.is_repeated else values_of(field)
    return st.fixed_dictionaries({}, optional=fields).map(lambda values: create(**values))


def expected_value(field: Any, value: Any) -> Any:
    """Converts a value of the protobuf package to the documented form."""
    if field.enum_type is not None:
        return field.enum_type.values_by_number[value].name
    match field.message_type and field.message_type.name:
        case None:
            return value
        case "Timestamp":
            return value.ToDatetime(UTC)
        case "Duration":
            return value.ToTimedelta()
        case "Int64Value":
            return value.value
    return expected_row(value)


def expected_row(message: Any) -> dict[str, Any]:
    row: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if is_map(field):
            row[field.name] = {key: expected_value(field.message_type.fields[1], value[key]) for key in value}
        elif field.is_repeated:
            row[field.name] = [expected_value(field, item) for item in value]
        else:
            is_absent = field.has_presence and not message.HasField(field.name)
            row[field.name] = None if is_absent else expected_value(field, value)
    return row


@pytest.mark.slow
@given(st.data())
def test_columns_equal_the_values_of_the_protobuf_package(data: st.DataObject) -> None:
    schema = data.draw(schemas())
    create = message_class(schema)
    # Concatenated messages are merged, so fields, map keys and oneofs occur repeatedly.
    parts = st.lists(messages(create.DESCRIPTOR), min_size=1, max_size=2)
    payloads = [
        b"".join(one.SerializeToString() for one in some) for some in data.draw(st.lists(parts, min_size=1, max_size=3))
    ]
    table = decode([schema], [frame(0, b"\0" + payload) for payload in payloads])
    assert table.to_pylist(maps_as_pydicts="strict") == [expected_row(create.FromString(one)) for one in payloads]


@pytest.mark.slow
@given(st.data())
def test_damaged_values_affect_only_their_own_rows(data: st.DataObject) -> None:
    schema = data.draw(schemas())
    good = framed(0, data.draw(messages(message_class(schema).DESCRIPTOR)))
    position = data.draw(st.integers(6, len(good)))
    noise = data.draw(st.binary(max_size=4) | st.just(b"\xff" * 9 + b"\x01"))
    assert bad_rows([schema], [good, good[:position] + noise + good[position + 1 :], good]) in ([], [1])


def test_well_known_and_recursive_types() -> None:
    imports = "".join(f'import "google/protobuf/{name}.proto";' for name in ("any", "struct", "timestamp", "wrappers"))
    schema = proto_source(
        imports + "enum E { A = 0; } message M { google.protobuf.Struct s = 1; M parent = 2; E e = 3;"
        "google.protobuf.Any a = 4; google.protobuf.Timestamp t = 5; google.protobuf.BytesValue b = 6; uint32 u = 7; }"
    )
    create = message_class(schema)
    message = json_format.ParseDict({"s": {"k": [1.5, None]}, "parent": {"parent": {"u": 1}}, "e": 9}, create())
    table = decode([schema], [framed(0, message)])
    assert table.schema.types == [
        *(pa.json_(), pa.json_(), pa.string(), pa.struct({"type_url": pa.string(), "value": pa.binary()})),
        *(pa.timestamp("us", "UTC"), pa.binary(), pa.uint32()),
    ]
    (row,) = table.to_pylist()
    assert [json.loads(row["s"]), json.loads(row["parent"]), row["e"]] == [
        {"k": [1.5, None]},
        {"parent": {"u": 1}},
        "9",
    ]

    deep = b""
    for _ in range(300):
        deep = b"\x12" + bytes([len(deep) & 0x7F | 0x80, len(deep) >> 7]) + deep
    hostile = [
        frame(0, b"\0" + deep),
        framed(0, create(t={"seconds": 2**62})),
        frame(0, b"\0\x12" + b"\xff" * 9 + b"\1"),
    ]
    assert bad_rows([schema], [*hostile, framed(0, message), frame(0, b""), frame(0, b"\2\2")]) == [0, 1, 2, 4, 5]


def test_versions_are_matched_by_number_and_other_messages_add_columns() -> None:
    old = proto_source(
        "message M { int32 km = 1; string note = 2; } message Outer { message Inner { bool flag = 1; } }"
    )
    new = proto_source("message M { int64 distance = 1; int32 tip = 3; }")
    values = [
        framed(0, message_class(old)(km=4, note="a")),
        framed(1, message_class(new)(distance=2**40, tip=1)),
        framed(0, message_class(old, "Outer.Inner")(flag=True), b"\4\2\0"),
    ]
    assert decode([old, new], values).to_pydict() == {
        "distance": [4, 2**40, None],
        "note": ["a", None, None],
        "flag": [None, None, True],
        "tip": [0, 1, None],
    }


@pytest.mark.slow
def test_empty_items_of_a_wide_message_cannot_exhaust_the_memory() -> None:
    fields = "".join(f"double f{number} = {number};" for number in range(1, 1001))
    schema = proto_source(f"message M {{ repeated Wide items = 1; bytes data = 2; }} message Wide {{ {fields} }}")
    large = framed(0, message_class(schema)(items=[{}], data=bytes(100_000)))
    assert bad_rows([schema], [large, frame(0, b"\0" + b"\x0a\0" * 100_000)]) == [1]


@pytest.mark.parametrize(
    ("other_type", "other"), [("double", "as_float"), ("bool", "as_bool"), ("uint64", "as_uint64")]
)
def test_field_of_another_message_does_not_change_a_value(other_type: str, other: str) -> None:
    schema = proto_source(f"package p; message M {{ int64 id = 1; }} message Other {{ {other_type} id = 1; }}")
    values = [framed(0, message_class(schema, "p.M")(id=-(2**53) - 1)), frame(0, b"\2\2")]
    assert decode([schema], values, columns=("value_type", "id")).to_pylist() == [
        {"value_type": "p.M", "id": {"as_int": -(2**53) - 1, other: None}},
        {"value_type": "p.Other", "id": {"as_int": None, other: 0}},
    ]


def test_imitation_of_a_well_known_type_is_an_ordinary_message() -> None:
    schema = proto_source("package google.protobuf; message M { Timestamp t = 1; } message Timestamp { string a = 1; }")
    assert decode([schema], [frame(0, b"\0\x0a\0")]).to_pylist() == [{"t": {"a": ""}}]


@pytest.mark.parametrize("many", [b"\x0a\xd0\x0f" + bytes(2000), b"\x08\0" * 2000], ids=["packed", "unpacked"])
def test_long_enum_names_cannot_exhaust_the_memory(monkeypatch: pytest.MonkeyPatch, many: bytes) -> None:
    monkeypatch.setattr("rayqueue.client.decoding.payloads.MAX_DECODED_BYTES", 1 << 20)
    schema = proto_source(f"enum E {{ {'A' * 1000} = 0; }} message M {{ repeated E items = 1; }}")
    assert bad_rows([schema], [frame(0, b"\0\x08\0"), frame(0, b"\0" + many)]) == [1]


def test_field_keeps_its_column_when_its_former_number_is_reused() -> None:
    versions = [proto_source(f"message M {{ {one}; }}") for one in ("int32 a=1", "int32 a=2", "int32 b=1; int32 a=2")]
    values = [framed(number, message_class(one)(a=7)) for number, one in enumerate(versions)]
    assert decode(versions, values).to_pydict() == {"a": [7, 7, 7], "b": [0, 0, 0]}
