"""The columns of JSON values, with and without a JSON Schema."""

from __future__ import annotations

import json

import pyarrow as pa
import pytest

from rayqueue.client.decoding import json_values
from rayqueue.client.decoding.columns import Column, merge
from tests.decoding.support import bad_rows, decode, decode_steps, frame, json_schema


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
        {"$schema": "http://json-schema.org/draft-03/schema#", "type": [{"type": "string"}]},
        {"properties": {"\ud800": {"type": "string"}}},
    ],
)
def test_schema_without_columns_affects_only_its_own_records(document: dict) -> None:
    assert bad_rows([json_schema({}), json_schema(document)], [frame(0, b'{"a": 1}'), frame(1, b'{"a": 1}')]) == [1]


def test_value_cannot_add_fields_next_to_its_one_column() -> None:
    values = [frame(0, text) for text in (b"1", b'1, "other": 2', b"[" * 100_000)]
    assert bad_rows([json_schema({"type": "integer"})], values) == [1, 2]


def test_work_for_many_alternatives_is_not_quadratic(monkeypatch: pytest.MonkeyPatch) -> None:
    merged_fields = []

    def counting_merge(older: Column, newer: Column) -> Column:
        merged_fields.append(len(older.children) + len(newer.children))
        return merge(older, newer)

    monkeypatch.setattr(json_values, "merge", counting_merge)
    alternatives = [{"properties": {f"p{number}": {"type": "integer"}}} for number in range(128)]
    table = decode([json_schema({"anyOf": alternatives})], [frame(0, b"{}")])
    assert table.column_names == [f"p{number}" for number in range(128)]
    assert sum(merged_fields) < 128 * 32
