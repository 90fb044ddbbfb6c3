"""The types that are proposed for sample records."""

import json

import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.conversion.schema_inference import MAX_STRUCT_FIELDS, infer_schema, propose_fields
from rayqueue.common.format.json.json_columns import InvalidJson, JsonRows, encode_json
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.log_schema import field_tree
from rayqueue.common.format.schema.schema_changes import DropField, RenameField
from rayqueue.common.format.schema.schemas import MAX_COLUMNS, check_columns
from rayqueue.common.format.schema.type_text import parse_type
from tests.support.schemas import typed_definition

JSON = pa.json_()


@pytest.mark.parametrize(
    ("values", "expected", "has_note"),
    [
        ("1 null -5", pa.int64(), False),
        ("1769860800000", pa.int64(), True),
        ("1.5 0.10000000000000001", pa.float64(), False),
        ("1 2.5", pa.float64(), True),
        ("9007199254740993 2.5", JSON, True),
        ("0.12345678901234567890", JSON, True),
        ("9223372036854775808", JSON, True),
        ("true false", pa.bool_(), False),
        ("true 1", JSON, True),
        ('"12" "NaN"', pa.string(), False),
        ('"2026-01-31T12:00:00Z"', pa.string(), True),
        ('"a" 1', JSON, True),
        ("null", JSON, True),
        ("[] []", JSON, True),
        ("{}", JSON, True),
        ("[] [1]", pa.list_(pa.int64()), False),
        ('[1,"a"]', pa.list_(JSON), True),
        ('{} {"a":1} {"b":null}', pa.struct([("a", pa.int64()), ("b", JSON)]), True),
        (" ".join(f'{{"user{n}":1}}' for n in range(MAX_STRUCT_FIELDS + 1)), JSON, True),
    ],
    ids=lambda value: str(value)[:30],
)
def test_proposed_type(values, expected, has_note):
    schema, notes = infer_schema([b'{"x":%s}' % value.encode() for value in values.split()])
    assert schema == pa.schema([("x", expected)])
    assert bool(notes) == has_note
    assert parse_type(str(ColumnType(schema.field(0)))) == expected


def test_deep_nesting_ends_in_a_json_field():
    check_columns(infer_schema([b'{"a":[' * 30 + b"1" + b"]}" * 30]).schema)


@pytest.mark.parametrize(
    "sample", [b"text", b"[1]", b'{"a":1,"a":2}', encode_json(dict.fromkeys(map(str, range(MAX_COLUMNS)), 1))], ids=len
)
def test_sample_that_no_schema_accepts_is_reported(sample):
    with pytest.raises(InvalidJson) as raised:
        infer_schema([b'{"x":1}', sample])
    assert raised.value.index == 1


NAMES = st.sampled_from("abc")
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner),
    max_leaves=6,
)


def without_null_fields(value):
    if isinstance(value, dict):
        return {name: without_null_fields(item) for name, item in value.items() if item is not None}
    return list(map(without_null_fields, value)) if isinstance(value, list) else value


@pytest.mark.slow
@given(st.lists(st.dictionaries(NAMES, VALUES, min_size=1), min_size=1, max_size=4))
def test_proposed_schema_returns_every_sample_unchanged(samples):
    texts = [json.dumps(sample).encode() for sample in samples]
    rows = JsonRows(list(map(ColumnType, check_columns(infer_schema(texts).schema))))
    assert without_null_fields(json.loads(encode_json(rows.write(rows.read(texts))))) == without_null_fields(samples)


def test_only_fields_that_the_schema_does_not_accept_are_proposed():
    stops = pa.list_(pa.struct([("city", pa.string())]))
    tree = field_tree(typed_definition([("km", pa.float64()), ("note", pa.string()), ("stops", stops)]))
    _, note, stops = tree.root.children
    tree.apply([DropField(note.id), RenameField(stops.id, "route")])
    samples = [
        b'{"km": "far", "note": "", "tip": 1.5, "stops": [{"zip": 1}, {"zip": 2}]}',
        b'{"tip": 2.5}',
        b"not JSON",
    ]
    assert [field[:3] for field in propose_fields(tree.root, samples)] == [
        (("tip",), pa.float64(), 2),
        (("route", "zip"), pa.int64(), 1),
    ]
