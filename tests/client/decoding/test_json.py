"""The columns of JSON values, with and without a JSON Schema."""

from __future__ import annotations

import json

import pyarrow as pa
import pytest

from rayqueue.client.decoding import json_schemas
from rayqueue.client.decoding.columns import Column
from tests.client.decoding.support import bad_rows, decode, decode_steps, frame, json_schema


def test_json_schema_declares_the_columns() -> None:
    document = {
        "type": "object",
        "properties": {
            "id": {"type": "integer"},
            "price": {"type": ["integer", "number", "null"]},
            "state": {"enum": ["new", "paid"]},
            "place": {"oneOf": [{"type": "null"}, {"$ref": "place#/definitions/point"}]},
            "tags": {"type": "array", "items": {"type": "string"}},
            "counts": {"type": "object", "additionalProperties": {"type": "boolean"}},
            "either": {"type": ["string", "integer"]},
            "parent": {"$ref": "#"},
            "remote": {"$ref": "https://example.invalid/schema"},
        },
    }
    schema = json_schema(document, place={"definitions": {"point": {"properties": {"x": {"type": "number"}}}}})
    value = {"id": 1, "place": {"x": 2}, "either": 3, "undeclared": "u"}
    table = decode([schema], [frame(0, json.dumps(value).encode())])
    assert table.schema.types == [
        *(pa.int64(), pa.float64(), pa.string(), pa.struct({"x": pa.float64()}), pa.list_(pa.string())),
        *(pa.map_(pa.string(), pa.bool_()), pa.json_(), pa.json_(), pa.json_(), pa.string()),
    ]
    assert table.select(list(value)).to_pylist() == [value | {"either": "3"}]
    assert bad_rows([schema], [frame(0, b'{"id": "one"}'), frame(0, b"{}"), frame(0, b"[" * 100_000)]) == [0, 2]


def test_value_that_is_not_an_object_has_one_column() -> None:
    assert decode([json_schema({"type": "string"})], [frame(0, b'"a"')]).to_pydict() == {"value": ["a"]}


@pytest.mark.slow
def test_columns_of_plain_json_grow_and_keep_their_types() -> None:
    first = [b'{"a": 1, "b": null, "c": [], "d": 1}'] * 8192
    later = [b'{"a": 1.5, "b": "x", "c": [{"e": true}], "f": 2}', b'{"a": 2, "d": "text"}', b"not JSON", None]
    before, after = decode_steps([], first + later, on_bad_value="rescue")
    assert before.schema.types[:4] == [pa.int64(), pa.null(), pa.list_(pa.null()), pa.int64()]
    assert after.drop_columns("rescued_error").to_pydict() == {
        "a": [1.5, 2, None, None],
        "b": ["x", None, None, None],
        "c": [[{"e": True}], None, None, None],
        "d": [None] * 4,
        "f": [2, None, None, None],
        "rescued_value": [None, later[1], later[2], None],
    }


def test_value_schema_drops_other_fields() -> None:
    columns = pa.schema({"at": pa.timestamp("s", "UTC"), "items": pa.list_(pa.struct({"n": pa.int8()}))})
    table = decode([], [b'{"at": "1970-01-01T00:01:00Z", "items": [{"n": 1, "x": 2}], "y": 3}'], value_schema=columns)
    assert table == pa.table({"at": [60], "items": [[{"n": 1}]]}, columns)


@pytest.mark.slow
def test_objects_with_too_many_fields_are_undecodable() -> None:
    wide = json.dumps({f"k{number}": 1 for number in range(1500)}).encode()
    assert bad_rows([], [b'{"k1": 1}', wide]) == [1]


@pytest.mark.parametrize(
    "document",
    [
        {"$ref": "#/unchecked", "unchecked": {"type": 5}},
        {"$ref": "#/unchecked", "unchecked": {"properties": [1]}},
        {"properties": {"\ud800": {"type": "string"}}},
    ],
)
def test_schema_without_columns_affects_only_its_own_records(document: dict) -> None:
    assert bad_rows([json_schema({}), json_schema(document)], [frame(0, b'{"a": 1}'), frame(1, b'{"a": 1}')]) == [1]


def test_value_cannot_add_fields_next_to_its_one_column() -> None:
    values = [frame(0, text) for text in (b"1", b'1, "other": 2', b"[" * 100_000)]
    assert bad_rows([json_schema({"type": "integer"})], values) == [1, 2]


@pytest.mark.slow
def test_work_for_many_alternatives_is_not_quadratic(monkeypatch: pytest.MonkeyPatch) -> None:
    merged_fields = []
    either = json_schemas._either

    def counting_either(first: Column, second: Column) -> Column:
        merged_fields.append(len(first.children) + len(second.children))
        return either(first, second)

    monkeypatch.setattr(json_schemas, "_either", counting_either)
    alternatives = [{"properties": {f"p{number}": {"type": "integer"}}} for number in range(128)]
    table = decode([json_schema({"anyOf": alternatives})], [frame(0, b"{}")])
    assert table.column_names == [f"p{number}" for number in range(128)]
    assert 0 < sum(merged_fields) < 128 * 32


def _objects(*values: object, schema_id: int = 0) -> list[bytes]:
    return [frame(schema_id, json.dumps({"n": value}).encode()) for value in values]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keywords", "expected"),
    [
        ({"minimum": 0}, pa.int64()),
        ({"minimum": 0, "maximum": 2**64 - 1}, pa.uint64()),
        ({"exclusiveMinimum": -1, "exclusiveMaximum": 2**64}, pa.uint64()),
        ({"minimum": 0.0, "format": "uint64"}, pa.uint64()),
        ({"minimum": 0, "maximum": 1.8446744073709552e19}, pa.uint64()),
        ({"minimum": -9223372036854776000, "maximum": 9223372036854776000}, pa.int64()),
        ({"minimum": -1, "maximum": 2**63}, pa.decimal128(38, 0)),
        ({"minimum": -1e300, "maximum": 1e300}, pa.int64()),
    ],
)
def test_integer_column_holds_the_declared_range(keywords: dict, expected: pa.DataType) -> None:
    schema = json_schema({"properties": {"n": {"type": "integer", **keywords}}})
    assert decode([schema], _objects(1)).schema.types == [expected]


@pytest.mark.slow
@pytest.mark.parametrize("has_schema", [True, False])
def test_integer_column_widens_for_its_values(has_schema: bool) -> None:
    numbers = [1] * 8192 + [2**64 - 1] + [2] * 8191 + [-1, 2**64]
    schemas = [json_schema({"properties": {"n": {"type": ["integer", "null"]}}})] if has_schema else []
    tables = decode_steps(schemas, [value if has_schema else value[5:] for value in _objects(*numbers)])
    assert [table["n"].type for table in tables] == [pa.int64(), pa.uint64(), pa.decimal128(38, 0)]
    assert [number for table in tables for number in table["n"].to_pylist()] == numbers


@pytest.mark.slow
def test_nested_integers_widen_and_stay_wide_in_a_new_version() -> None:
    integers = {"type": "object", "additionalProperties": {"type": "array", "items": {"type": "integer"}}}
    versions = [json_schema({"properties": {"n": integers, **more}}) for more in ({}, {"m": {"type": "string"}})]
    values = _objects({"a": [2**63]}, *[None] * 8191) + _objects({"a": [2**63 + 1]}, schema_id=1)
    tables = decode_steps(versions, values)
    assert [table["n"][0].as_py() for table in tables] == [[("a", [2**63])], [("a", [2**63 + 1])]]


@pytest.mark.slow
@pytest.mark.parametrize(("number", "text"), [(7, "007"), (7, "7"), (2**64, "7")])
def test_string_is_a_number_only_in_columns_that_the_user_has_chosen(number: int, text: str) -> None:
    values = [value[5:] for value in _objects(*[[number]] * 8192, [text])]
    assert bad_rows([], values) == [8192]
    columns = pa.schema({"n": pa.list_(pa.decimal128(20, 0))})
    assert decode([], values, value_schema=columns).num_rows == 8193


def test_alternatives_with_one_conflicting_field_keep_their_other_columns() -> None:
    branches = [{"properties": {"id": {"type": kind}, "n": {"type": "integer"}}} for kind in ("string", "integer")]
    values = [frame(0, b'{"id": "007", "n": 1}'), frame(0, b'{"id": 7, "n": 2}')]
    assert decode([json_schema({"oneOf": branches})], values).to_pydict() == {"id": ['"007"', "7"], "n": [1, 2]}


def test_special_floats_are_read_from_their_names() -> None:
    schema = json_schema({"properties": {"n": {"type": "number"}}})
    assert decode([schema], _objects("-Infinity"))["n"].to_pylist() == [float("-inf")]


def test_first_plain_values_can_exceed_an_int64() -> None:
    table = decode([], [value[5:] for value in _objects(5, 2**63 + 1)])
    assert table == pa.table({"n": pa.array([5, 2**63 + 1], pa.uint64())})


@pytest.mark.parametrize("typed", [{"$ref": "#/$defs/i"}, {"allOf": [{"$ref": "#/$defs/i"}]}])
def test_bounds_apply_to_a_type_that_is_defined_elsewhere(typed: dict) -> None:
    document = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$defs": {"i": {"type": "integer"}},
        "properties": {"n": typed | {"minimum": 0, "maximum": 2**64 - 1}},
    }
    assert decode([json_schema(document)], _objects(1)).schema.types == [pa.uint64()]


def test_schema_of_draft_3_is_read() -> None:
    properties = {"n": {"type": "object", "required": True, "properties": {"any": {"type": "any"}}}}
    schema = json_schema({"$schema": "http://json-schema.org/draft-03/schema#", "properties": properties})
    assert decode([schema], _objects({"any": 1})).to_pylist() == [{"n": {"any": "1"}}]
