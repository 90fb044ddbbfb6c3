"""The columns of Avro values, compared with fastavro."""

from __future__ import annotations

import io
import itertools
import json
import uuid
from decimal import Decimal
from typing import Any

import fastavro
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.decoding.avro import AvroWriter
from rayqueue.errors import UndecodableValue
from tests.client.decoding.avro_samples import Sample, samples
from tests.client.decoding.support import avro, bad_rows, decode, decode_steps, encode_avro, frame, record


def expected_value(schema: Any, written: Any, read: Any) -> Any:
    """Converts what fastavro has read to the documented form. Only the written value names the branch of a union."""
    if isinstance(schema, list):
        names = [one if isinstance(one, str) else one.get("name", one["type"]) for one in schema]
        value = expected_value(schema[names.index(written[0])], written[1], read)
        others = [name for name in names if name != "null"]
        return value if len(others) < 2 or written[0] == "null" else dict.fromkeys(others) | {written[0]: value}
    match schema:
        case {"type": "record", "fields": fields}:
            return {f["name"]: expected_value(f["type"], written[f["name"]], read[f["name"]]) for f in fields}
        case {"type": "array", "items": items}:
            return [expected_value(items, *pair) for pair in zip(written, read, strict=True)]
        case {"type": "map", "values": values}:
            return [(key, expected_value(values, written[key], value)) for key, value in read.items()]
    return read


def rows() -> st.SearchStrategy[Sample]:
    return st.builds(lambda: map("n{}".format, itertools.count())).flatmap(lambda names: samples(names, 3, ("record",)))


@pytest.mark.slow
@given(st.data())
def test_columns_equal_the_values_of_fastavro(capfd: pytest.CaptureFixture[str], data: st.DataObject) -> None:
    schema, _, values = data.draw(rows())
    written = data.draw(st.lists(values, min_size=1, max_size=4))
    payloads = [encode_avro(schema, value) for value in written]
    read = [fastavro.schemaless_reader(io.BytesIO(payload), schema) for payload in payloads]
    expected = list(map(expected_value, itertools.repeat(schema), written, read))
    assert decode([avro(schema)], [frame(0, payload) for payload in payloads]).to_pylist() == expected
    # The decoder would hide a failure of the batch decoding, because it then reads each value by itself.
    assert AvroWriter(schema).read(payloads * 2, 10_000).to_pylist() == expected * 2
    assert "panicked" not in capfd.readouterr().err


@pytest.mark.slow
@given(st.data())
def test_damaged_values_affect_only_their_own_rows(data: st.DataObject) -> None:
    schema, _, values = data.draw(rows())
    payload = encode_avro(schema, data.draw(values))
    position = data.draw(st.integers(0, len(payload)))
    noise = data.draw(st.binary(max_size=4) | st.sampled_from([b"\xff" * 9 + b"\x01", b"\xfe\xff\xff\xff\xff\x01"]))
    good, damaged = frame(0, payload), frame(0, payload[:position] + noise + payload[position + 1 :])
    table = decode([avro(schema)], [good, damaged, good], on_bad_value="rescue").take([0, 2])
    assert table.drop_columns(["rescued_value", "rescued_error"]) == decode([avro(schema)], [good, good])


def test_documented_types() -> None:
    def logical(base: str, name: str, /, **more: Any) -> dict[str, Any]:
        return {"type": base, "logicalType": name, **more}

    identifier = uuid.uuid4()
    cases = {
        "nanos": (logical("long", "timestamp-nanos"), 1000, pa.timestamp("ns", "UTC")),
        "local": (logical("long", "local-timestamp-millis"), 5, pa.timestamp("ms")),
        "text_id": (logical("string", "uuid"), str(identifier), pa.string()),
        "id": (logical("fixed", "uuid", name="Id", size=16), identifier.bytes, pa.uuid()),
        "price": (logical("fixed", "decimal", name="P", size=5, precision=9), Decimal(-7), pa.decimal128(9, 0)),
        "period": (logical("fixed", "duration", name="D", size=12), b"\1\0\0\0" * 3, pa.month_day_nano_interval()),
        "either": (["null", "int", "string"], 1, pa.struct({"int": pa.int32(), "string": pa.string()})),
        "counts": ({"type": "map", "values": "float"}, {}, pa.map_(pa.string(), pa.float32())),
        "nothing": (record("Empty"), {}, pa.struct([])),
    }
    schema = record(**{name: case[0] for name, case in cases.items()})
    table = decode([avro(schema)], [frame(0, encode_avro(schema, {name: case[1] for name, case in cases.items()}))])
    assert table.schema == pa.schema({name: case[2] for name, case in cases.items()})
    values = table.select(["id", "price", "period"]).to_pylist()
    assert values == [{"id": identifier, "price": -7, "period": (1, 1, 1_000_000)}]


def test_value_that_is_not_a_record_has_one_column() -> None:
    assert decode([avro("string")], [frame(0, b"\x02a"), None]).to_pydict() == {"value": ["a", None]}


def test_recursive_field_is_json_and_deep_recursion_is_undecodable() -> None:
    schema = record("Node", n="int", next=["null", "Node"])
    chain = {"n": 1, "next": {"n": 2, "next": {"n": 3, "next": None}}}
    good = frame(0, encode_avro(schema, chain))
    (row,) = decode([avro(schema)], [good]).to_pylist()
    assert (row["n"], json.loads(row["next"])) == (1, chain["next"])
    assert bad_rows([avro(schema)], [frame(0, b"\2\2" * 400_000 + b"\2\0"), good]) == [0]


def test_versions_resolve_like_a_reader_schema_and_keep_removed_fields() -> None:
    old = record(n="int", km="float", note="string", code=["null", "int"], at=record("Place", x="int"))
    new = record(
        n="long",
        distance=("double", {"aliases": ["km"]}),
        code=["null", "int", "string"],
        at=record("Place", x="int", tags=({"type": "array", "items": "bytes"}, {"default": ["\xff"]})),
        city=("string", {"default": "Oslo"}),
    )
    first = encode_avro(old, {"n": 1, "km": 0.5, "note": "a", "code": 7, "at": {"x": 2}})
    second = encode_avro(new, {"n": 2**40, "distance": 2.0, "code": "x", "at": {"x": 3, "tags": []}, "city": "Rome"})
    expected = [fastavro.schemaless_reader(io.BytesIO(data), kind, new) for data, kind in [(first, old), (second, new)]]
    expected[0] |= {"note": "a", "code": {"int": 7, "string": None}}
    expected[1] |= {"note": None, "code": {"int": None, "string": "x"}}
    expected[0]["at"]["tags"] = [b"\xff"]  # Before version 1.14, fastavro returns this default as text.
    table = decode([avro(old), avro(new)], [frame(1, second), frame(0, first), frame(1, second)])
    assert table.to_pylist() == [expected[1], expected[0], expected[1]]
    assert table.column_names == ["n", "distance", "note", "code", "at", "city"]


def test_field_of_an_incompatible_version_fails_only_where_it_has_a_value() -> None:
    old, new = record(a=["null", {"type": "array", "items": "int"}]), record(a="int")
    values = [frame(0, encode_avro(old, {"a": value})) for value in (None, [1], None)]
    assert bad_rows([avro(old), avro(new)], values) == [1]


def test_value_schema_selects_and_converts_fields() -> None:
    schema = record(a="int", b="string", v={"type": "array", "items": "float"})
    columns = pa.schema({"v": pa.list_(pa.float32(), 2), "a": pa.int8(), "other": pa.string()})
    values = [frame(0, encode_avro(schema, {"a": a, "b": "", "v": [1, 2]})) for a in (1, 1000)]
    table = decode([avro(schema)], values[:1], value_schema=columns)
    assert (table.schema, table.to_pylist()) == (columns, [{"v": [1, 2], "a": 1, "other": None}])
    with pytest.raises(UndecodableValue) as raised:
        decode([avro(schema)], values, value_schema=columns)
    assert (raised.value.topic, raised.value.partition, raised.value.offset) == ("t", 3, 1)


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        ({"type": "array", "items": "null"}, b"\x06\0", b"\xfe\xff\xff\xff\xff\x01"),
        ({"type": "array", "items": record("Empty", a="null")}, b"\x06\0", b"\xfd\xff\xff\xff\xff\x01\0"),
        ({"type": "array", "items": {"type": "fixed", "name": "F", "size": 0}}, b"\0", b"\xfe\xff\xff\xff\xff\x01"),
        ({"type": "array", "items": "long"}, b"\0", b"\xfe\xff\xff\xff\xff\x01"),
        ("int", b"\x02", b"\x80\x80\x80\x80\x80\x01"),
        ("string", b"\x02a", b"\x02\xff"),
        ("bytes", b"\x02\xff", b"\x01"),
        ({"type": "enum", "name": "E", "symbols": ["A"]}, b"\0", b"\x01"),
        (["null", "int", "string"], b"\0", b"\x01"),
        ({"type": "bytes", "logicalType": "decimal", "precision": 2}, b"\x02\x63", b"\x02\x64"),
        ({"type": "int", "logicalType": "time-millis"}, b"\x02", b"\x01"),
    ],
)
def test_hostile_value_is_undecodable(kind: Any, good: bytes, bad: bytes) -> None:
    values = [frame(0, good), frame(0, bad), frame(0, good), b"", b"plain text", frame(9, good), None]
    assert bad_rows([avro(record(a=kind))], values) == [1, 3, 4, 5]


@pytest.mark.parametrize(
    "item",
    [["null", {"type": "fixed", "name": "F", "size": 1 << 20}], {"type": "enum", "name": "E", "symbols": ["A" * 9999]}],
    ids=["null", "symbol"],
)
def test_wide_items_of_one_byte_cannot_exhaust_the_memory(item: Any) -> None:
    schema = avro(record(a={"type": "array", "items": item}))
    few, many = (frame(0, encode_avro("long", count) + bytes(count + 1)) for count in (2, 100_000))
    assert bad_rows([schema], [few, many, few]) == [1]


@pytest.mark.slow
def test_schema_that_expands_exponentially_is_undecodable() -> None:
    schema = record("R0", a="int")
    for level in range(1, 14):
        schema = record(f"R{level}", a=schema, **dict.fromkeys("bcdefgh", f"R{level - 1}"))
    assert bad_rows([avro(schema)], [frame(0, b"\0")]) == [0]


def test_many_bad_records_are_divided_into_steps() -> None:
    values = [frame(0, b"\x02" if row % 3 else b"") for row in range(300)]
    tables = decode_steps([avro(record(a="int"))], values, on_bad_value="rescue")
    assert len(tables) > 1
    assert pa.concat_tables(tables)["a"].to_pylist() == [1 if row % 3 else None for row in range(300)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "kept", "changed"),
    [
        ("int", "boolean", 1, 77),
        ("long", "double", 2**53, 2**53 + 1),
        ("string", "long", "7", "007"),
        ({"type": "long", "logicalType": "timestamp-millis"}, {"type": "int", "logicalType": "date"}, 86_400_000, 5),
    ],
)
def test_value_that_its_newer_type_would_change_is_undecodable(old: Any, new: Any, kept: Any, changed: Any) -> None:
    values = [frame(0, encode_avro("string" if old == "string" else "long", value)) for value in (kept, changed)]
    assert bad_rows([avro(record(a=old)), avro(record(a=new))], values) == [1]


def test_numbers_are_rounded_to_floats_but_do_not_become_infinite() -> None:
    schema, columns = record(n="long", x="double"), pa.schema({"n": pa.float32(), "x": pa.float32()})
    values = [frame(0, encode_avro(schema, {"n": 2**60 + 1, "x": x})) for x in (1 + 1e-12, float("inf"), 1e300)]
    table = decode([avro(schema)], values, value_schema=columns, on_bad_value="rescue")
    assert table.select(["n", "x"]).to_pydict() == {"n": [2**60, 2**60, None], "x": [1, float("inf"), None]}


def test_default_that_does_not_fit_the_common_type_is_null() -> None:
    nanos, millis = ({"type": "long", "logicalType": f"timestamp-{unit}"} for unit in ("nanos", "millis"))
    versions = [record(n="int"), record(n="int", at=nanos), record(n="int", at=(millis, {"default": 2**50}))]
    assert decode(list(map(avro, versions)), [frame(0, b"\2")]).to_pylist() == [{"n": 1, "at": None}]


def test_items_without_bytes_count_towards_the_memory_of_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.client.decoding.payloads.MAX_DECODED_BYTES", limit := 1 << 20)
    wide = ["null", {"type": "fixed", "name": "F", "size": 500}]
    versions = [avro(record(a={"type": "array", "items": items})) for items in ("null", wide)]
    tables = decode_steps(versions, [frame(0, encode_avro("long", 1000) + b"\0")] * 10)
    assert sum(table.num_rows for table in tables) == 10
    assert max(table.nbytes for table in tables) < limit


@pytest.mark.slow
@pytest.mark.parametrize(
    "named",
    [
        record("Long", **{"x" * 100_000: "int"}),
        record("Long", x=("string", {"default": "x" * 100_000})),
        {"type": "enum", "name": "Long", "symbols": ["x" * 100_000]},
    ],
    ids=["name", "default", "symbol"],
)
def test_text_of_a_named_type_counts_for_each_use(named: Any) -> None:
    def with_uses(count: int) -> Any:
        return avro(record(first=named, **{f"f{number}": "Long" for number in range(1, count)}))

    assert bad_rows([with_uses(2), with_uses(50)], [frame(0, bytes(2)), frame(1, bytes(50))]) == [1]


@pytest.mark.slow
def test_fields_without_bytes_are_limited_in_a_value_and_in_a_step() -> None:
    empty = record("Empty", **{f"f{number}": "null" for number in range(100)})
    few, many = (frame(0, encode_avro("long", count) + b"\0") for count in (5, 900))
    assert bad_rows([avro(record(a={"type": "array", "items": empty}))], [few, many, few]) == [1]
    tables = decode_steps([avro(empty)], [frame(0, b"")] * 1500)
    assert len(tables) > 1
    assert sum(table.num_rows for table in tables) == 1500


def test_records_of_many_versions_are_divided_into_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.client.decoding.payloads.MAX_STEP_FIELDS", 4)
    versions = [avro(record(**{f"f{version}": "int"})) for version in range(6)]
    used = [0, 1, 0, 2, 3, 1, 5]
    tables = decode_steps(versions, [frame(version, b"\2") for version in used])
    assert [table.num_rows for table in tables] == [3, 2, 2]
    assert tables[0].column_names == ["f0", "f1", "f4", "f5"]
    rows = [row for table in tables for row in table.to_pylist()]
    assert [[name for name, value in row.items() if value] for row in rows] == [[f"f{one}"] for one in used]


def _renamed(alias: str, **more: Any) -> tuple[str, dict[str, Any]]:
    return "int", {"aliases": [alias], **more}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("versions", "expected"),
    [
        ([record(a="int"), record(b=_renamed("a")), record(c=_renamed("b"))], {"c": [1, 1, 1]}),
        ([record(a=_renamed("b")), record(b="int")], {"a": [1, None], "b": [None, 1]}),
        ([record(a=_renamed("x")), record(b=_renamed("x"))], {"a": [1, None], "b": [None, 1]}),
        ([record(a="int", b="int"), record(b=_renamed("a"), a=_renamed("b"))], {"b": [1, 1], "a": [2, 2]}),
        (
            [record(a="int"), record(b=_renamed("a"), a=("int", {"default": 9})), record(a="long")],
            {"b": [1, 1, None], "a": [None, 2, 1]},
        ),
        ([record("a.Old", a="int"), record("a.New", b=_renamed("a")) | {"aliases": ["Old"]}], {"b": [1, 1]}),
        ([record("a.Old", a="int"), record("b.New", b=_renamed("a")) | {"aliases": ["a.Old"]}], {"b": [1, 1]}),
        ([record("a.Row", a="int"), record("b.Row", b=_renamed("a"))], {"b": [1, 1]}),
        (
            [record("a.Old", a="int"), record("b.New", b=_renamed("a")) | {"aliases": ["Old"]}],
            {"a": [1, None], "b": [None, 1]},
        ),
    ],
    ids=["chain", "writer", "shared", "swap", "reused", "relative", "qualified", "namespace", "other namespace"],
)
def test_only_the_aliases_of_a_newer_version_apply(versions: list[Any], expected: dict[str, list[int | None]]) -> None:
    """The fields of each record have the values 1, 2 and so on."""
    values = [frame(number, b"\2\4"[: len(version["fields"])]) for number, version in enumerate(versions)]
    assert decode(list(map(avro, versions)), values).to_pydict() == expected


def test_branch_of_a_union_is_renamed_by_the_alias_of_its_type() -> None:
    renamed = record("New", n="int", city=("string", {"default": "Oslo"})) | {"aliases": ["Old"]}
    versions = [record(u=["string", record("Old", n="int")]), record(u=["string", renamed])]
    assert decode(list(map(avro, versions)), [frame(0, b"\2\2")]).to_pylist() == [
        {"u": {"string": None, "New": {"n": 1, "city": "Oslo"}}}
    ]


@pytest.mark.parametrize(
    ("old", "value", "expected"),
    [("double", 0.25, Decimal("0.25")), ("double", 0.125, None), ("bytes", b"12", None)],
)
def test_newer_decimal_keeps_its_digits_and_holds_only_equal_values(old: str, value: Any, expected: Any) -> None:
    versions = [record(a=old), record(a={"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2})]
    exact = Decimal("123456789012345678.91")
    values = [frame(0, encode_avro(versions[0], {"a": value})), frame(1, encode_avro(versions[1], {"a": exact}))]
    table = decode(list(map(avro, versions)), values, on_bad_value="rescue")
    assert table["a"].to_pylist() == [expected, exact]
    assert table["rescued_error"].is_valid().to_pylist() == [expected is None, False]
