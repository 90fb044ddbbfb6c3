"""The parsers for Avro, Protobuf and JSON Schema."""

import base64
import json
import pickle

import fastavro
import pytest

from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType, parse_avro, parse_json_schema, parse_protobuf
from rayqueue.errors import InvalidSchema


def avro_record(name, fields, **references):
    text = json.dumps({"type": "record", "name": name, "fields": [{"name": n, "type": t} for n, t in fields.items()]})
    return ResolvedSchema(SchemaType.AVRO, text, tuple(references.items()))


def test_avro_type_that_two_references_share_is_defined_once():
    money = avro_record("shop.Money", {"unit": {"type": "enum", "name": "Unit", "symbols": ["EUR"]}})
    line = avro_record("shop.Line", {"price": "Money"}, money=money)
    tax = avro_record("state.Tax", {"amount": ["null", "shop.Money"]}, money=money)
    fields = {"unit": "shop.Unit", "lines": {"type": "array", "items": "shop.Line"}, "tax": "state.Tax"}
    order = pickle.loads(pickle.dumps(avro_record("Order", fields, line=line, tax=tax)))

    value = {"unit": "EUR", "lines": [{"price": {"unit": "EUR"}}], "tax": {"amount": {"unit": "EUR"}}}
    assert fastavro.validate(value, fastavro.parse_schema(parse_avro(order)))


@pytest.mark.parametrize(
    "text", ["", "5", '"Missing"', '{"type": "record"}', '["int", "int"]', pytest.param("[" * 100_000, id="deep")]
)
def test_invalid_avro_is_rejected(text):
    with pytest.raises(InvalidSchema):
        parse_avro(ResolvedSchema(SchemaType.AVRO, text))


def test_protobuf_source_imports_references_and_built_in_files():
    money = """syntax = "proto3"; package shop; import "confluent/type/decimal.proto"; import "confluent/meta.proto";
        message Money { confluent.type.Decimal amount = 1 [(confluent.field_meta) = {doc: "Gross"}]; }"""
    order = """syntax = "proto3"; import "shop/money.proto"; import "google/protobuf/timestamp.proto";
        import "google/type/date.proto";
        message Order { shop.Money price = 1; google.protobuf.Timestamp at = 2; google.type.Date due = 3; }"""
    references = (("shop/money.proto", ResolvedSchema(SchemaType.PROTOBUF, money)),)

    file = parse_protobuf(ResolvedSchema(SchemaType.PROTOBUF, order, references))

    types = [field.message_type.full_name for field in file.message_types_by_name["Order"].fields]
    assert types == ["shop.Money", "google.protobuf.Timestamp", "google.type.Date"]
    compiled = base64.b64encode(file.serialized_pb).decode()
    assert parse_protobuf(ResolvedSchema(SchemaType.PROTOBUF, compiled, references)).serialized_pb == file.serialized_pb


def test_protobuf_source_cannot_import_a_file(tmp_path, monkeypatch):
    (tmp_path / "secret.proto").write_text('syntax = "proto3"; message Secret {}')
    monkeypatch.chdir(tmp_path)
    paths = ["secret.proto", f"{tmp_path}/secret.proto", f"../../../..{tmp_path}/secret.proto"]
    source = 'syntax = "proto3";' + "".join(f'import "{path}";' for path in paths) + "message M { Secret s = 1; }"

    with pytest.raises(InvalidSchema, match='"Secret" is not defined'):
        parse_protobuf(ResolvedSchema(SchemaType.PROTOBUF, source))


@pytest.mark.parametrize("text", ["message {", "abcd", "abc"])
def test_invalid_protobuf_is_rejected(text):
    with pytest.raises(InvalidSchema):
        parse_protobuf(ResolvedSchema(SchemaType.PROTOBUF, text))


def test_json_schema_is_returned_with_its_indirect_references():
    name = ResolvedSchema(SchemaType.JSON, '{"type": "string", "pattern": "\\\\p{L}+"}')
    person = ResolvedSchema(SchemaType.JSON, '{"$ref": "name.json"}', (("name.json", name),))

    document, references = parse_json_schema(ResolvedSchema(SchemaType.JSON, "true", (("person.json", person),)))

    assert document is True
    assert references == {"name.json": json.loads(name.text), "person.json": {"$ref": "name.json"}}


@pytest.mark.parametrize(
    "text", ["{", "[]", '{"type": "text"}', '{"$schema": []}', pytest.param('{"not":' * 10_000, id="deep")]
)
def test_invalid_json_schema_is_rejected(text):
    with pytest.raises(InvalidSchema):
        parse_json_schema(ResolvedSchema(SchemaType.JSON, text))


def test_protobuf_label_needs_no_space_before_a_qualified_type():
    file = parse_protobuf(ResolvedSchema(SchemaType.PROTOBUF, "message M { repeated.M items = 1; }"))
    (field,) = file.message_types_by_name["M"].fields
    assert (field.is_repeated, field.message_type.name) == (True, "M")
