"""The normal forms of schemas, and the rules of compatibility."""

import base64
import json
import subprocess
import sys

import jsonschema
import pytest
from google.protobuf import descriptor_pb2, struct_pb2
from hypothesis import given, strategies as st

from rayqueue.common.schemas import protobuf_files
from rayqueue.common.schemas.checks import ParsedSchema
from rayqueue.common.schemas.protobuf_source import to_source
from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType, parse_protobuf
from rayqueue.common.schemas.subjects import Compatibility, CompatibilityPolicy
from rayqueue.errors import InvalidSchema
from tests.server.schema_registry.support import record


def directions(old: ParsedSchema, new: ParsedSchema, policy=CompatibilityPolicy.STRICT) -> str:
    """Returns the strictest level at which `new` can follow `old`."""
    levels = (Compatibility.FULL, Compatibility.BACKWARD, Compatibility.FORWARD, Compatibility.NONE)
    return next(level for level in levels if not new.find_problems(level, 1, old, policy))


# Avro


def avro(text: str) -> ParsedSchema:
    return ParsedSchema(ResolvedSchema(SchemaType.AVRO, text))


@pytest.mark.parametrize(
    ("new", "level"),
    [
        (record("R", "note", id="int"), "FULL"),
        (record("R", id="long"), "BACKWARD"),
        (record("R", id="int", total="int"), "FORWARD"),
        (record("R", id="string"), "NONE"),
    ],
)
def test_avro_change(new, level):
    assert directions(avro(record("R", id="int")), avro(new)) == level


def named(name: str, *aliases: str, **field):
    return {"type": "record", "name": name, "aliases": aliases, "fields": [{"name": "id", "type": "int"} | field]}


def enum(*symbols: str, **attributes):
    return {"type": "enum", "name": "E", "symbols": symbols, **attributes}


@pytest.mark.parametrize(
    ("old", "new", "level"),
    [
        (named("a-b.Old"), named("a-b.New", "Old"), "BACKWARD"),
        (named("a.Old"), named("b.New", "a.Old"), "BACKWARD"),
        (named("a.Old"), named("b.New", "Old"), "NONE"),
        (named("Old"), named("b.New", "not a name", ".Old"), "BACKWARD"),
        (named("a.Same"), named("b.Same"), "FULL"),
        (named("A", "Shared"), named("B", "Shared"), "NONE"),
        (["null", named("a.Old")], ["null", named("a.Other"), named("a.New", "Old")], "BACKWARD"),
        (named("R"), named("R") | {"fields": [{"name": "key", "type": "int", "aliases": ["a b", "id"]}]}, "BACKWARD"),
        (enum("A", "B"), enum("A"), "FORWARD"),
        (enum("A", "B"), enum("A", default="A"), "FULL"),
        ({"type": "fixed", "name": "F", "size": 1}, {"type": "fixed", "name": "F", "size": 2}, "NONE"),
        ({"type": "map", "values": "int"}, {"type": "map", "values": ["null", "double"]}, "BACKWARD"),
        (named("R", type=["null", "R"]), named("R", type=["null", "R", "int"]), "BACKWARD"),
    ],
)
def test_avro_resolution(old, new, level):
    assert directions(avro(json.dumps(old)), avro(json.dumps(new))) == level


def test_avro_spellings_have_one_normal_form():
    first = """{"type": "record", "name": "shop.R", "fields": [
        {"name": "next", "type": ["null", "R"]}, {"name": "id", "type": {"type": "int"}}]}"""
    fields = [{"type": ["null", "shop.R"], "name": "next"}, {"name": "id", "type": "int"}]
    second = {"namespace": "shop", "name": "R", "fields": fields, "type": "record"}

    assert avro(first).forms().normal_form == avro(json.dumps(second)).forms().normal_form
    assert avro(first).forms().normal_form != avro(json.dumps(second | {"doc": "New"})).forms().normal_form


def test_types_of_schema_cannot_be_compared():
    assert directions(avro('"string"'), json_schema({"type": "string"})) == "NONE"


# Protobuf

# Each pair is the body of a message before and after a change, with the strictest level that accepts the change.
PROTO3_CHANGES = [
    ("int32 a = 1;", "int32 a = 1; string b = 2; optional int32 c = 3; repeated M d = 4;", "FULL"),
    ("optional int32 a = 1; map<string, int32> b = 2;", "reserved 1, 2;", "FULL"),
    ("int32 a = 1; string b = 2;", "uint64 renamed = 1; bytes b = 2;", "FULL"),
    ("map<string, int32> a = 1;", "map<string, int64> renamed = 1;", "FULL"),
    ("map<string, int32> a = 1;", "map<string, string> a = 1;", "NONE"),
    ("int32 a = 1;", "sint32 a = 1;", "NONE"),
    ("int32 a = 1;", "repeated int32 a = 1;", "BACKWARD"),
    ("string a = 1;", "repeated string a = 1;", "FULL"),
    ("int32 a = 1;", "int32 a = 1; message Inner {}", "BACKWARD"),
    ("message A {} message B {} A a = 1;", "message A {} message B {} B a = 1;", "NONE"),
    ("int32 a = 1; int32 b = 2;", "oneof c { int32 a = 1; int32 b = 2; }", "FORWARD"),
    ("oneof o { int32 a = 1; int32 b = 2; }", "oneof o { int32 a = 1; int32 b = 2; bool c = 3; }", "BACKWARD"),
]
PROTO2_CHANGES = [
    ("optional int32 a = 1;", "optional int32 a = 1; required int32 b = 2;", "NONE"),
    ("required int32 a = 1;", "optional int32 a = 1;", "BACKWARD"),
]


def protobuf(text: str, *references) -> ResolvedSchema:
    return ResolvedSchema(SchemaType.PROTOBUF, text, references)


@pytest.mark.parametrize(("syntax", "changes"), [("proto3", PROTO3_CHANGES), ("proto2", PROTO2_CHANGES)])
def test_protobuf_changes(syntax, changes):
    """Each file has one message for each change."""
    old, new = (
        ParsedSchema(protobuf(f'syntax = "{syntax}"; message M {{}}' + messages))
        for side in (0, 1)
        for messages in ["".join(f"message C{number}x {{ {one[side]} }}" for number, one in enumerate(changes))]
    )
    backward, forward = (
        " ".join(new.find_problems(level, 1, old)) for level in (Compatibility.BACKWARD, Compatibility.FORWARD)
    )
    levels = {(True, True): "FULL", (True, False): "BACKWARD", (False, True): "FORWARD", (False, False): "NONE"}
    found = [levels[f"C{n}x" not in backward, f"C{n}x" not in forward] for n in range(len(changes))]
    assert found == [level for _, _, level in changes]


def test_protobuf_change_in_a_reference_is_found():
    def order(amount_type: str) -> ParsedSchema:
        money = protobuf(f'syntax = "proto3"; message Money {{ {amount_type} amount = 1; }}')
        source = 'syntax = "proto3"; import "m.proto"; message Order { Money total = 1; }'
        return ParsedSchema(protobuf(source, ("m.proto", money)))

    assert directions(order("int64"), order("double")) == "NONE"


SOURCES = {
    "proto3": r"""
        syntax = "proto3"; package shop.v1;
        import public "google/protobuf/timestamp.proto"; import "confluent/meta.proto";
        option java_package = "com.\"shop\"\né"; option optimize_for = CODE_SIZE;
        message Order {
          reserved 20, 30 to 40, 50 to max; reserved "old";
          message First {}
          map<string, Order> related_orders = 1;
          message Second { enum Kind { option allow_alias = true; A = 0; B = 0 [deprecated = true]; reserved 5 to 9; } }
          optional string note = 2 [json_name = "remark", (confluent.field_meta) = { doc: "x" tags: ["a", "b"] }];
          oneof payment { First cash = 3; Second.Kind card = 4; }
          repeated sint64 counts = 5 [packed = false];
          google.protobuf.Timestamp at = 6;
        }
        service Shop {
          rpc Buy(stream Order) returns (Order) { option deprecated = true; }
          rpc Ask(Order) returns (stream Order);
        }
    """,
    "proto2": r"""
        syntax = "proto2"; import "google/protobuf/descriptor.proto";
        extend google.protobuf.FieldOptions { repeated double weight = 50000; }
        message Old {
          required string text = 1 [default = "a\"\\\n", (weight) = 0.5, (weight) = -inf];
          optional bytes data = 2 [default = "\0\377\""];
          repeated group Item = 3 { optional float size = 4 [default = nan]; }
          message After {}
          extensions 100 to max;
          extend Old { optional int32 inner = 100; }
        }
    """,
    "editions": """
        edition = "2023"; option features.field_presence = IMPLICIT;
        message New { reserved old; int32 id = 1 [features.field_presence = EXPLICIT]; repeated int32 all = 2; }
    """,
}


@pytest.mark.parametrize("syntax", SOURCES)
def test_printed_source_compiles_to_the_same_descriptor(syntax):
    forms = ParsedSchema(protobuf(SOURCES[syntax])).forms()
    assert ParsedSchema(protobuf(forms.normal_form)).forms().descriptor == forms.descriptor


@pytest.mark.slow
@pytest.mark.parametrize("syntax", SOURCES)
def test_source_has_the_normal_form_of_the_descriptor_from_protoc(syntax, tmp_path):
    """Release 0.2 has stored the hash of that form, and Python's serializer registers such descriptors."""
    imports = descriptor_pb2.FileDescriptorSet(file=protobuf_files._built_in_files().values())
    (tmp_path / "imports").write_bytes(imports.SerializeToString())
    (tmp_path / "s.proto").write_text(SOURCES[syntax])
    options = [f"-I{tmp_path}", f"--descriptor_set_in={tmp_path}/imports", f"--descriptor_set_out={tmp_path}/out"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, "s.proto"], check=True)
    (compiled,) = descriptor_pb2.FileDescriptorSet.FromString((tmp_path / "out").read_bytes()).file

    printed = to_source(parse_protobuf(protobuf(base64.b64encode(compiled.SerializeToString()).decode())))
    assert ParsedSchema(protobuf(SOURCES[syntax])).forms().normal_form == printed


def test_unknown_options_and_imports_distinguish_schemas():
    texts = [
        "message M {}",
        'import "unknown.proto"; message M {}',
        "message M { option (a.b).c = 1; }",
        "message M { option (a.b).c = { d: ['e'] }; }",
        "message M { option (confluent.message_meta) = { doc: 'a' }; }",
        "message M { option (confluent.message_meta) = { doc: 'b' }; }",
    ]
    forms = [ParsedSchema(protobuf(text)).forms().normal_form for text in texts]
    assert len(set(forms)) == len(texts)
    assert [ParsedSchema(protobuf(form)).forms().normal_form for form in forms] == forms


def test_descriptor_cannot_take_the_normal_form_of_another_schema():
    file = descriptor_pb2.FileDescriptorProto(syntax="proto3")
    option = file.options.uninterpreted_option.add(identifier_value="1;\n\nmessage M {\n}\noption b = 2")
    option.name.add(name_part="a", is_extension=False)

    forms = ParsedSchema(protobuf(base64.b64encode(file.SerializeToString()).decode())).forms()

    assert forms == ParsedSchema(protobuf(forms.text)).forms()


def test_enum_stays_compatible_when_another_one_repeats_its_symbols():
    old, new = (
        ParsedSchema(protobuf(f'syntax = "proto3"; message M {{ {other} enum B {{ NONE = 0; }} B b = 1; }}'))
        for other in ("", "enum A { NONE = 0; }")
    )
    assert directions(old, new) == "FULL"


@pytest.mark.parametrize("module", [struct_pb2, descriptor_pb2])
def test_descriptor_of_a_generated_module_and_its_source_have_one_normal_form(module):
    forms = ParsedSchema(protobuf(base64.b64encode(module.DESCRIPTOR.serialized_pb).decode())).forms()
    assert ParsedSchema(protobuf(f"// A comment.\n{forms.text}")).forms().normal_form == forms.normal_form


# JSON Schema

TEXT, INTEGER = {"type": "string"}, {"type": "integer"}


def json_schema(document, **references) -> ParsedSchema:
    named = tuple((name, ResolvedSchema(SchemaType.JSON, json.dumps(one))) for name, one in references.items())
    return ParsedSchema(ResolvedSchema(SchemaType.JSON, json.dumps(document), named))


def closed(*required: str, **properties):
    return {"type": "object", "properties": properties, "required": list(required), "additionalProperties": False}


def tree(**properties):
    node = closed(children={"type": "array", "items": {"$ref": "#/definitions/node"}}, **properties)
    return {"$ref": "#/definitions/node", "definitions": {"node": node}}


def nullable(schema):
    return {"oneOf": [{"type": "null"}, schema]}


@pytest.mark.parametrize(
    ("old", "new", "level"),
    [
        (closed(a=TEXT), closed(a=TEXT, b=INTEGER), "BACKWARD"),
        (closed(a=TEXT), closed("b", a=TEXT, b=INTEGER), "NONE"),
        (closed("a", a=TEXT), closed(a=TEXT), "BACKWARD"),
        (closed(a=TEXT), closed(a=TEXT | {"description": "New"}) | {"title": "New"}, "FULL"),
        ({"properties": {"a": TEXT}}, {"properties": {"a": TEXT, "b": TEXT}}, "FORWARD"),
        (INTEGER, {"type": ["number", "null"]}, "BACKWARD"),
        ({"enum": ["a"]}, {"enum": ["a", "b"], "type": "string"}, "BACKWARD"),
        (INTEGER | {"minimum": 0}, INTEGER | {"exclusiveMinimum": 0}, "FORWARD"),
        (TEXT | {"maxLength": 5}, TEXT | {"maxLength": 9}, "BACKWARD"),
        (tree(), tree(label=TEXT), "BACKWARD"),
        (nullable(closed(a=TEXT)), nullable(closed(a=TEXT, b=TEXT)), "BACKWARD"),
        (TEXT, {"anyOf": [INTEGER, TEXT]}, "BACKWARD"),
        (closed(a={"not": TEXT}), closed(a={"not": TEXT}, b=TEXT), "BACKWARD"),
    ],
)
def test_json_schema_change(old, new, level):
    assert directions(json_schema(old), json_schema(new)) == level


def opened(*required: str, **properties):
    return {"type": "object", "properties": properties, "required": list(required)}


def indirect(schema):
    return {"$ref": "#/definitions/it", "definitions": {"it": schema}}


MODERN = {"$schema": "https://json-schema.org/draft/2020-12/schema"}
DEFAULT = TEXT | {"default": ""}


@pytest.mark.parametrize(
    ("old", "new", "strict", "lenient"),
    [
        (opened(a=TEXT), opened(a=TEXT, b=TEXT), "FORWARD", "FULL"),
        (opened(a=TEXT), opened("b", a=TEXT, b=DEFAULT), "FORWARD", "FULL"),
        (opened(a=TEXT), opened("b", a=TEXT, b=TEXT), "FORWARD", "FORWARD"),
        (closed(a=TEXT), closed("b", a=TEXT, b=DEFAULT), "BACKWARD", "FULL"),
        (closed(a=TEXT), closed("a", a=DEFAULT), "FULL", "FULL"),
        (opened(a=TEXT), closed(a=TEXT), "FORWARD", "FULL"),
        (opened(a=TEXT), opened(a=INTEGER), "NONE", "NONE"),
        (indirect(opened(a=TEXT)), indirect(opened(a=INTEGER)), "NONE", "NONE"),
        (indirect(opened(a=opened(b=TEXT))), indirect(opened(a=opened(b=TEXT, c=TEXT))), "FORWARD", "FULL"),
        ({"allOf": [opened(a=TEXT), opened(b=TEXT)]}, opened(a=TEXT, b=INTEGER), "NONE", "NONE"),
        ({"allOf": [opened(a=TEXT), opened(b=TEXT)]}, opened(a=TEXT, b=TEXT), "FULL", "FULL"),
        (nullable(opened(a=TEXT)), nullable(opened(a=TEXT, b=TEXT)), "FORWARD", "FULL"),
        (nullable(opened(a=TEXT)), nullable(opened(a=INTEGER)), "NONE", "NONE"),
        (opened() | {"additionalProperties": TEXT}, closed(a=INTEGER), "NONE", "NONE"),
        (
            {"oneOf": [opened("a", a=TEXT)]},
            {"oneOf": [opened("a", a=TEXT), opened("b", b=TEXT)]},
            "BACKWARD",
            "BACKWARD",
        ),
        (
            closed() | {"patternProperties": {"^x": TEXT}},
            closed(a=TEXT) | {"patternProperties": {"^x": TEXT}},
            "BACKWARD",
            "FULL",
        ),
        (
            MODERN | opened() | {"unevaluatedProperties": False},
            MODERN | opened(a=TEXT) | {"unevaluatedProperties": False},
            "BACKWARD",
            "FULL",
        ),
        (TEXT | {"pattern": "a"}, MODERN | TEXT | {"pattern": "a"}, "FULL", "FULL"),
        (TEXT, TEXT | {"format": "uri"}, "FORWARD", "FULL"),
        ({"multipleOf": 0.3}, {"multipleOf": 0.1}, "BACKWARD", "BACKWARD"),
        ({"items": [TEXT], "additionalItems": False}, {"items": [TEXT, INTEGER]}, "BACKWARD", "BACKWARD"),
        ({"dependencies": {"a": ["b", "c"]}}, {"dependencies": {"a": ["b"]}}, "BACKWARD", "BACKWARD"),
        ({"not": {"type": "number"}}, {"not": INTEGER}, "BACKWARD", "BACKWARD"),
        (
            {"not": {"properties": {"b": {"default": 1}}, "required": ["b"]}},
            {"not": {"properties": {"b": {"default": 1}}}},
            "FORWARD",
            "FORWARD",
        ),
    ],
)
def test_json_schema_change_under_each_policy(old, new, strict, lenient):
    levels = [directions(json_schema(old), json_schema(new), policy) for policy in CompatibilityPolicy]
    assert levels == [strict, lenient]


@pytest.mark.parametrize(
    ("keyword", "old", "new"), [("pattern", "a", "a|b"), ("not", TEXT, INTEGER), ("if", TEXT, INTEGER)]
)
def test_json_change_that_cannot_be_checked_is_rejected_with_that_reason(keyword, old, new):
    (problem,) = json_schema({keyword: new}).find_problems(Compatibility.BACKWARD, 1, json_schema({keyword: old}))
    assert "cannot check" in problem and repr(keyword) in problem


def test_json_change_in_a_reference_is_found():
    document = {"$id": "https://example.com/order.json", **closed(buyer={"$ref": "person"})}
    old, new = (json_schema(document, person=person) for person in (closed(a=TEXT), closed(a=TEXT, b=TEXT)))
    assert directions(old, new) == "BACKWARD"


@pytest.mark.parametrize("target", ["file:///etc/passwd", "http://127.0.0.1:1/schema.json", "#/definitions/missing"])
def test_json_reference_without_a_target_is_rejected(target):
    with pytest.raises(InvalidSchema):
        json_schema(closed(a={"$ref": target}))


SCALARS = [None, True, 0, 1, 1.5, 2, "", "a", "ab"]
VALUES = [
    *SCALARS,
    *([], {}, [0, 0], {"a": 1, "b": "a"}, {"a": {"a": 1}}, {"a": {}}),
    *(wrap(one) for one in SCALARS for wrap in (lambda v: [v], lambda v: {"a": v}, lambda v: {"b": v})),
]
TYPES = st.sampled_from(["null", "boolean", "integer", "number", "string", "array", "object"])
LIMITS = ("minimum", "exclusiveMaximum", "maxLength", "minItems", "maxProperties")
SIMPLE_KEYWORDS = st.one_of(
    st.tuples(st.just("type"), TYPES | st.lists(TYPES, min_size=1, max_size=3, unique=True)),
    st.tuples(st.sampled_from(LIMITS), st.integers(0, 2)),
    st.tuples(st.just("enum"), st.lists(st.sampled_from(SCALARS), min_size=1, max_size=3)),
    st.tuples(st.just("required"), st.lists(st.sampled_from("ab"), unique=True)),
)


def keywords_with(schemas):
    return st.one_of(
        SIMPLE_KEYWORDS,
        st.tuples(st.sampled_from(["items", "additionalProperties", "not"]), schemas),
        st.tuples(
            st.sampled_from(["properties", "patternProperties"]), st.dictionaries(st.sampled_from("ab"), schemas)
        ),
        st.tuples(st.sampled_from(["anyOf", "oneOf", "allOf"]), st.lists(schemas, min_size=1, max_size=2)),
    )


KEYWORDS = keywords_with(st.booleans() | st.lists(SIMPLE_KEYWORDS, max_size=2).map(dict))


@pytest.mark.slow
@given(*[st.lists(KEYWORDS, max_size=2).map(dict)] * 3)
def test_compatible_json_reader_accepts_the_values_of_the_writer(common, only_read, only_written):
    reader, writer = common | only_read, common | only_written
    if not json_schema(reader).find_problems(Compatibility.BACKWARD, 1, json_schema(writer)):
        written = filter(jsonschema.Draft7Validator(writer).is_valid, VALUES)
        assert all(map(jsonschema.Draft7Validator(reader).is_valid, written))
