"""Topics with several event types, whose values keep their own types."""

from __future__ import annotations

import itertools
import json
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.decoding import event_types
from rayqueue.client.decoding.columns import Column
from rayqueue.client.decoding.event_types import create_simplifier, with_alternatives
from rayqueue.common.schemas.schemas import ResolvedSchema
from tests.client.decoding.avro_samples import samples
from tests.client.decoding.support import avro, decode, decode_steps, encode_avro, frame, json_schema, record

DEPOSIT, WITHDRAWAL = record("bank.Deposit", id="string", n="int"), record("bank.Withdrawal", id="long", n="long")
ID_TYPE = pa.struct({"as_int": pa.int64(), "as_string": pa.string()})
ROWS = [{"id": "007", "n": 1}, {"id": 7, "n": 2}]


def _object(title: str, **types: Any) -> dict[str, Any]:
    properties = {name: {"type": kind} if isinstance(kind, str) else kind for name, kind in types.items()}
    return {"title": title, "type": "object", "properties": properties}


JSON_TYPES = [_object("bank.Deposit", id="string", n="integer"), _object("bank.Withdrawal", id="integer", n="integer")]
JSON_VALUES = [json.dumps(row).encode() for row in ROWS]
FORMATS = {
    "Avro": (
        [avro(DEPOSIT), avro(WITHDRAWAL)],
        [frame(0, encode_avro(DEPOSIT, ROWS[0])), frame(1, encode_avro(WITHDRAWAL, ROWS[1]))],
    ),
    "JSON": (list(map(json_schema, JSON_TYPES)), [frame(0, JSON_VALUES[0]), frame(1, JSON_VALUES[1])]),
    "JSON choice": (
        [json_schema({"oneOf": [{"$ref": "a"}, {"$ref": "b"}]}, a=JSON_TYPES[0], b=JSON_TYPES[1])],
        [frame(0, value) for value in JSON_VALUES],
    ),
}
formats = pytest.mark.parametrize(("schemas", "values"), FORMATS.values(), ids=FORMATS)


@pytest.mark.slow
@formats
@pytest.mark.parametrize("other_subjects", [False, True])
@pytest.mark.parametrize("order", [1, -1])
def test_fields_with_one_name_keep_their_types(
    schemas: list[ResolvedSchema], values: list[bytes], other_subjects: bool, order: int
) -> None:
    columns = ("value_type", "schema_id", "id", "n")
    table = decode(schemas, [*values[::order], None], other_subjects=other_subjects, columns=columns)
    assert table.schema.types == [pa.string(), pa.int64(), ID_TYPE, pa.int64()]
    assert [tuple(row.values()) for row in table.to_pylist()] == [
        *[
            ("bank.Deposit", 0, {"as_int": None, "as_string": "007"}, 1),
            ("bank.Withdrawal", len(schemas) - 1, {"as_int": 7, "as_string": None}, 2),
        ][::order],
        (None, None, None, None),
    ]


@formats
def test_value_schema_can_declare_alternatives(schemas: list[ResolvedSchema], values: list[bytes]) -> None:
    table = decode(schemas, values, value_schema=pa.schema({"id": ID_TYPE}))
    assert table["id"].to_pylist() == [{"as_int": None, "as_string": "007"}, {"as_int": 7, "as_string": None}]


def test_json_value_without_a_declared_type_selects_its_alternative() -> None:
    kinds = {"as_bool": pa.bool_(), "as_int": pa.int64(), "as_string": pa.string(), "as_uint64": pa.uint64()}
    columns = pa.schema({"ids": pa.list_(pa.struct(kinds | {"as_struct": pa.struct({"n": pa.int8()})}))})
    values = [True, 7, "007", 2**63, {"n": 1, "dropped": 2}, None]
    (ids,) = decode([], [json.dumps({"ids": values}).encode()], value_schema=columns)["ids"].to_pylist()
    assert _without_nulls(ids) == _without_nulls(
        [*({name: value} for name, value in zip(kinds, values, strict=False)), {"as_struct": {"n": 1}}, None]
    )


@pytest.mark.slow
def test_column_gets_alternatives_when_another_type_appears() -> None:
    schemas, (deposit, withdrawal) = FORMATS["Avro"]
    first, second = decode_steps(schemas, [deposit] * 8192 + [withdrawal, deposit], other_subjects=True)
    assert (first["id"][0].as_py(), second["id"][1].as_py()) == ("007", {"as_int": None, "as_string": "007"})


def test_defaults_and_aliases_apply_only_within_an_event_type() -> None:
    old, other = record("A", x="int"), record("B", x="int")
    new = record("A", y=("int", {"aliases": ["x"]}), city=("string", {"default": "Oslo"}))
    values = [frame(0, b"\2"), frame(1, b"\4")]
    assert decode([avro(old), avro(other), avro(new)], values).to_pylist() == [
        {"y": 1, "city": "Oslo", "x": None},
        {"y": None, "city": None, "x": 2},
    ]


def test_json_schemas_without_titles_are_different_types_in_different_subjects() -> None:
    schemas = [json_schema({"properties": {"n": {"type": kind}}}) for kind in ("integer", "number")]
    values = [frame(0, b'{"n": 9007199254740993, "m": 7}'), frame(1, b'{"n": 0.5, "m": "007"}')]
    assert decode(schemas, values, other_subjects=True, columns=("value_type", "n", "m")).to_pydict() == {
        "value_type": [None, None],
        "n": [{"as_float": None, "as_int": 2**53 + 1}, {"as_float": 0.5, "as_int": None}],
        "m": [{"as_int": 7, "as_string": None}, {"as_int": None, "as_string": "007"}],
    }


@pytest.mark.parametrize("titles", [("Order v1", "Order v2"), ("", "Order"), ("OrderV1", "")])
def test_json_version_can_change_the_number_in_its_title(titles: tuple[str, str]) -> None:
    versions = [json_schema(_object(titles[0], n="integer")), json_schema(_object(titles[1], n="number"))]
    assert decode(versions, [frame(0, b'{"n": 1}'), frame(1, b'{"n": 0.5}')]).to_pydict() == {"n": [1, 0.5]}


@pytest.mark.slow
def test_many_json_types_add_their_fields_together(monkeypatch: pytest.MonkeyPatch) -> None:
    calls, combine = [], event_types.combine
    monkeypatch.setattr(event_types, "combine", lambda first, second: calls.append(1) or combine(first, second))
    schemas = [json_schema(_object(f"T{number}", n="integer")) for number in range(50)]
    table = decode(schemas, [frame(number, b'{"undeclared": 1}') for number in range(50)])
    assert table["undeclared"].to_pylist() == [1] * 50
    assert 0 < len(calls) < 50 * 10


def test_type_of_an_avro_union_is_its_branch() -> None:
    values = [frame(0, b"\0\x06007\2"), frame(0, b"\2\x0e\4"), frame(0, b"\x7e")]
    table = decode([avro([DEPOSIT, WITHDRAWAL])], values, columns=("value_type", "value"), on_bad_value="rescue")
    assert table.to_pylist() == [
        {"value_type": "bank.Deposit", "value": {"Deposit": ROWS[0], "Withdrawal": None}},
        {"value_type": "bank.Withdrawal", "value": {"Deposit": None, "Withdrawal": ROWS[1]}},
        {"value_type": None, "value": None},
    ]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"kind": "a", "n": 1}, "A"),
        ({"kind": "b", "n": 1}, "B"),
        ({"n": 1, "city": "Oslo"}, "C"),
        ({"n": 1, "city": "Oslo", "other": 1}, "Event"),
        ({"kind": "c"}, "Event"),
    ],
)
def test_type_of_a_json_choice_is_the_only_branch_that_fits(value: dict[str, Any], expected: str) -> None:
    branches = [
        _object("A", kind={"const": "a"}, n="integer") | {"required": ["kind"]},
        {"title": "B", "allOf": [{"required": ["kind"]}, _object("Base", kind={"enum": ["b"]}, n="integer")]},
        _object("C", n="number", city="string") | {"additionalProperties": False},
    ]
    schema = json_schema({"title": "Event", "oneOf": branches})
    assert decode([schema], [frame(0, json.dumps(value).encode())], columns=("value_type",))[0][0].as_py() == expected


def test_field_with_the_name_of_a_metadata_column_keeps_it() -> None:
    table = decode([avro(record(schema_id="int"))], [frame(0, b"\x0e")], columns=("schema_id", "_schema_id"))
    assert table.to_pylist() == [{"schema_id": 7, "_schema_id": 0}]


def test_long_type_name_counts_towards_the_memory_of_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.client.decoding.payloads.MAX_DECODED_BYTES", limit := 1 << 20)
    tables = decode_steps([json_schema({"title": "x" * 100_000})], [frame(0, b"{}")] * 30, columns=("value_type",))
    assert sum(table.num_rows for table in tables) == 30
    assert max(table.nbytes for table in tables) < limit


def _without_nulls(value: Any) -> Any:
    """Removes the null fields, which the other event types add, and keeps the Python type of each other value."""
    if isinstance(value, dict):
        return {name: _without_nulls(item) for name, item in value.items() if item is not None}
    return list(map(_without_nulls, value)) if isinstance(value, list | tuple) else repr(value)


@pytest.mark.slow
@given(st.data())
def test_value_does_not_depend_on_the_other_event_types(data: st.DataObject) -> None:
    schemas, values = [], []
    for number in range(3):
        kind, _, items = data.draw(samples(map("n{}".format, itertools.count()), 2))
        schemas.append(avro(schema := record(f"Event{number}", field=kind)))
        values.append(frame(number, encode_avro(schema, {"field": data.draw(items)})))
    together = decode(schemas, values)
    simplify = create_simplifier(with_alternatives(Column.from_type(pa.struct(together.schema)))) or dict
    alone = [decode(schemas, [value], other_subjects=True).to_pylist()[0] for value in values]
    assert _without_nulls(list(map(simplify, together.to_pylist()))) == _without_nulls(alone)
