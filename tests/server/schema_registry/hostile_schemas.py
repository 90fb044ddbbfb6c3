"""Small schemas that would take a naive parser or reader unlimited time or memory."""

import json
from typing import Any

LONG = "n" * 100_000


def doubling_avro(levels: int, leaf: str = "string") -> str:
    """Returns a schema in which 2 ** `levels` paths lead to one field."""
    schema: Any = {"type": "record", "name": "R0", "fields": [{"name": "leaf", "type": leaf}]}
    for level in range(levels):
        fields = [{"name": "a", "type": schema}, {"name": "b", "type": f"R{level}"}]
        schema = {"type": "record", "name": f"R{level + 1}", "fields": fields}
    return json.dumps(schema)


def doubling_protobuf(levels: int, leaf: str = "string") -> str:
    messages = "".join(f"message M{n} {{ M{n + 1} a = 1; M{n + 1} b = 2; }}" for n in range(levels))
    return f'syntax = "proto3"; {messages} message M{levels} {{ {leaf} leaf = 1; }}'


def doubling_json_schema(levels: int) -> str:
    definitions = {str(n): {"allOf": [{"$ref": f"#/definitions/{n + 1}"}] * 2} for n in range(levels)}
    return json.dumps({"$ref": "#/definitions/0", "definitions": definitions | {str(levels): {"type": "string"}}})


# The type and the text of schemas that the parsers reject.
OVERSIZED = {
    "avro nesting": ("AVRO", '{"type": "array", "items":' * 5000 + '"int"' + "}" * 5000),
    "avro namespace": ("AVRO", json.dumps({"type": "record", "name": "R", "namespace": LONG, "fields": []})),
    "avro open comments": ("AVRO", "/* " * 100_000),
    "protobuf nesting": ("PROTOBUF", "message M {" * 5000 + "}" * 5000),
    "protobuf package": ("PROTOBUF", f"package {LONG}; message M {{}}"),
    "protobuf scopes": ("PROTOBUF", f"package {'a.' * 100}a; message M {{}}"),
    "protobuf ranges": ("PROTOBUF", f"message M {{ extensions {', '.join(map(str, range(1, 2000)))}; }}"),
    "protobuf open comments": ("PROTOBUF", "/* " * 100_000),
    "json nesting": ("JSON", '{"not":' * 5000 + "{}" + "}" * 5000),
    "json base": ("JSON", json.dumps({"$id": f"http://host/{LONG}/"})),
    "json growing base": ("JSON", '{"$id": "directory/", "not":' * 200 + "{}" + "}" * 200),
}
