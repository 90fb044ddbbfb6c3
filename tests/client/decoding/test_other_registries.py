"""Schemas that Confluent's software writes or accepts, and hostile ones, from their registration to their columns."""

from __future__ import annotations

import json
from typing import Any

import pytest

import rayqueue
from rayqueue.client.decoding import protobuf, registries
from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType
from tests.client.decoding.external_registry import ExternalRegistry
from tests.client.decoding.support import avro, bad_rows, decode, frame, proto_source, record
from tests.server.schema_registry.hostile_schemas import (
    OVERSIZED,
    doubling_avro,
    doubling_json_schema,
    doubling_protobuf,
)
from tests.server.schema_registry.support import Rest
from tests.support.env import Env, unique_name


def avro_case(schema: Any, payload: bytes, row: dict[str, Any]) -> tuple[str, str, bytes, dict[str, Any]]:
    return "AVRO", schema if isinstance(schema, str) else json.dumps(schema), payload, row


def proto_case(source: str, payload: bytes, row: dict[str, Any]) -> tuple[str, str, bytes, dict[str, Any]]:
    return "PROTOBUF", f'syntax = "proto3";\n{source}', b"\0" + payload, row


def json_case(value: Any, schema: Any, **keywords: Any) -> tuple[str, str, bytes, dict[str, Any]]:
    document = {"type": "object", "properties": {"a": schema}, **keywords}
    return "JSON", json.dumps(document), json.dumps({"a": value}).encode(), {"a": value}


ENTRY = "option map_entry = true; string key = 1; int32 value = 2;"
PAIR = b"\x0a\x05\x0a\x01k\x10\x07"
TEXT = {"type": "string"}
# The type and the text of each schema, with a value and its columns.
ACCEPTED = {
    "namespace": avro_case(record("db-1.2024.Wert_ä", a="int"), b"\x02", {"a": 1}),
    "invalid decimal": avro_case(
        record(a={"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 127}), b"\x02x", {"a": b"x"}
    ),
    "defaults": avro_case(
        record(
            a=({"type": "double", "connect.default": 0}, {"default": 0}),
            b=(["null", "string"], {"default": "none"}),
            c=("float", {"default": "NaN"}),
        ),
        bytes(13),
        {"a": 0.0, "b": None, "c": 0.0},
    ),
    "comments": avro_case(f'/* " */ {json.dumps(record(a=("int", {"doc": "a//b"})))} // End', b"\x02", {"a": 1}),
    "late definition": avro_case(record(a="In", b=record("In", c="int")), b"\x02\x04", {"a": {"c": 1}, "b": {"c": 2}}),
    "repeated definition": avro_case(
        record(a=record("x.string", c="int"), b=record("x.string", c="int")),
        b"\x02\x04",
        {"a": {"c": 1}, "b": {"c": 2}},
    ),
    "options without imports": proto_case(
        """import "gogoproto/gogo.proto"; option (confluent.file_meta).doc = "File"; option unknown = -1.5e+3;
        message M {
          option (confluent.message_meta) = { doc: "Message", tags: ["a"] };
          int32 a = 1 [(confluent.field_meta) = { params: [ { key: "connect.type", value: "int16" } ] }, (x.y).z = A];
          enum E { option (confluent.enum_meta) = { other: 1 }; A = 0 [(confluent.enum_value_meta).doc = "Value"]; }
        }""",
        b"\x08\x01",
        {"a": 1},
    ),
    "type without import": proto_case("message M { google.protobuf.Int32Value a = 1; }", b"\x0a\x02\x08\x01", {"a": 1}),
    "explicit entry": proto_case(
        f"package p; message M {{ repeated .p.M.AEntry a = 1; message AEntry {{ {ENTRY} }} }}", PAIR, {"a": [("k", 7)]}
    ),
    "entry with another name": proto_case(
        f"message M {{ repeated Pair a = 1; }} message Pair {{ {ENTRY.replace('int32', 'optional int32')} }}",
        PAIR,
        {"a": [("k", 7)]},
    ),
    "entry that no map has": proto_case(
        f"message M {{ repeated E a = 1; message E {{ {ENTRY} bool c = 3; }} }}",
        PAIR,
        {"a": [{"key": "k", "value": 7, "c": False}]},
    ),
    "entry as a single message": proto_case(
        f"message M {{ AEntry a = 1; message AEntry {{ {ENTRY} }} }}", PAIR, {"a": {"key": "k", "value": 7}}
    ),
    "enums": proto_case(
        "message M { A a = 1; B b = 2; C c = 3; } enum A { X = 0; Y = 1; } enum B { Y = 0; X = 1; } enum C { Z = 5; }",
        b"\x08\x01\x10\x01",
        {"a": "Y", "b": "X", "c": "Z"},
    ),
    "names": proto_case(
        "package db-1.2024; message M { int32 a_b = 1; int32 aB = 2 [default = 1]; oneof c-d { int32 c-d = 3; } }",
        b"\x08\x01\x18\x03",
        {"a_b": 1, "aB": 0, "c-d": 3},
    ),
    "extension without a range": proto_case("message M { int32 a = 1; } extend M { int32 b = 2; }", b"", {"a": 0}),
    "keywords without effect": json_case(
        "x", TEXT | {"required": True, "pattern": "\\p{Alpha}++"}, required=["a", "a"], examples="x", description=None
    ),
    "unused definitions": json_case("x", TEXT, definitions={"a": {"type": "text"}, "b": {"$ref": "#/no"}, "c": 1}),
    "anchor of draft 4": json_case(
        [], {"type": "array", "items": {"$ref": "#b"}}, definitions={"b": TEXT | {"id": "#b"}}
    ),
    "renamed definitions": json_case("x", {"$ref": "#/$defs/b"}, definitions={"b": TEXT}),
    "mixed dependencies": json_case("x", TEXT, dependencies={"b": {}, "c": ["a"]}),
    "empty list in draft 4": json_case(
        "x", TEXT, required=[], **{"$schema": "http://json-schema.org/draft-04/schema#"}
    ),
    "fragments as ids": json_case(
        "x",
        {"$id": "#/properties/a", "$ref": "#/$defs/b"},
        **{"$schema": "https://json-schema.org/draft/2020-12/schema", "$defs": {"b": TEXT}},
    ),
}


def columns(schema: ResolvedSchema, payload: bytes) -> dict[str, Any]:
    (row,) = decode([schema], [frame(0, payload)]).to_pylist()
    return row


@pytest.mark.slow
@pytest.mark.parametrize("case", ACCEPTED)
def test_schema_is_stored_as_sent_and_decoded(env: Env, case: str) -> None:
    schema_type, text, payload, row = ACCEPTED[case]
    rest, subject = Rest(env.cluster.schema_registry_url), unique_name("s")

    schema_id = rest.register(subject, text, schemaType=schema_type)

    assert rest.get(f"/schemas/ids/{schema_id}")["schema"] == text
    body = {"schema": text, "schemaType": schema_type}
    assert rest.ok("POST", f"/compatibility/subjects/{subject}/versions", body) == {"is_compatible": True}
    assert columns(env.admin.get_schema(schema_id), payload) == row
    assert columns(ResolvedSchema(SchemaType(schema_type), text), payload) == row  # As from an external registry.


def fixed(size: int) -> dict[str, Any]:
    return {"type": "fixed", "name": "F", "size": size}


def choice_with_a_shared_enum(size: int) -> dict[str, Any]:
    properties = {f"p{number}": {"$ref": "#/$defs/enum"} for number in range(size)}
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "oneOf": [{"$ref": "#/$defs/base", "properties": properties}],
        "$defs": {"base": {"properties": {"a": TEXT}}, "enum": {"enum": list(range(size))}},
    }


TOO_LARGE = OVERSIZED | {
    "avro doubling": ("AVRO", doubling_avro(60)),
    "avro fixed": ("AVRO", json.dumps(record(a=["null", fixed(2**31 - 1)]))),
    "avro many fixed": (
        "AVRO",
        json.dumps(record(a=["null", fixed(10**6)], **{key: ["null", "F"] for key in "bcdef"})),
    ),
    "protobuf doubling": ("PROTOBUF", doubling_protobuf(60)),
    "json doubling": ("JSON", doubling_json_schema(60)),
    "json next to a reference": ("JSON", json.dumps(choice_with_a_shared_enum(2000))),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", TOO_LARGE)
def test_values_of_a_hostile_schema_are_bad(case: str) -> None:
    schema_type, text = TOO_LARGE[case]
    payload = b"{}" if schema_type == "JSON" else bytes(6 if schema_type == "AVRO" else 1)
    assert bad_rows([ResolvedSchema(SchemaType(schema_type), text)], [frame(0, payload)]) == [0]


@pytest.mark.slow
def test_nested_avro_defaults_cannot_multiply() -> None:
    items: Any = record("R0", leaf=("int", {"default": 1}))
    for level in range(1, 6):
        items = record(f"R{level}", a=({"type": "array", "items": items}, {"default": [{}] * 100}))
    assert columns(avro(record(top=(items, {"default": {}}))), b"\0") == {"top": {"a": []}}


def test_messages_of_one_file_share_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protobuf, "_MAX_FILE_FIELDS", 3)
    schema = proto_source("".join(f"message M{number} {{ int32 a = 1; }}" for number in range(3)))
    assert bad_rows([schema], [frame(0, bytes([2, 2 * number])) for number in range(3)]) == [2]


def test_references_in_an_external_registry_are_limited(
    env: Env, external: ExternalRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registries, "MAX_RESOLVED_BYTES", 0)
    monkeypatch.setattr(registries, "_MAX_RESPONSE_BYTES", 500_000)

    def references(subject: str, count: int) -> list[dict[str, Any]]:
        return [{"name": f"{subject}.{number}", "subject": subject, "version": 1} for number in range(count)]

    topic, schema = env.topic(), record(a="int")
    external.register("cycle", "int", references=references("cycle", 1))
    external.register("large", record("Large") | {"doc": "x" * 400_000})
    external.register("level0", "int")
    for level in range(1, 41):
        external.register(f"level{level}", "int", references=references(f"level{level - 1}", 2))
    versions = [
        {"references": references("level40", 2)},
        {"references": references("cycle", 1)},
        {"references": references("level0", 1001)},
        {"references": references("large", 3)},
        {"padding": "x" * 500_000},
        {},
    ]
    with rayqueue.Producer(bootstrap_servers=env.servers) as producer:
        for fields in versions:
            producer.produce(topic, frame(external.register(f"{topic}-value", schema, **fields), b"\x02"))

    settings = {"value_format": "registry", "schema_registry_url": external.url, "on_bad_value": "rescue"}
    tables = rayqueue.train_iterator(topic, bootstrap_servers=env.servers, **settings)

    assert [value for table in tables for value in table["a"].to_pylist()] == [1, None, None, None, None, 1]
