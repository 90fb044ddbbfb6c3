"""Values, rows and tables are converted to a topic's schema without loss, or are rejected."""

from __future__ import annotations

import math
from array import array
from collections import deque
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue.client.conversion.python_values import exact_array
from rayqueue.client.conversion.rows import RowValidator, to_columns
from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA, LogSchema
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, TIMESTAMP_TYPE
from rayqueue.errors import SchemaMismatch
from tests.support.schemas import typed_schema

# Python values

AT = datetime(2020, 1, 2, 3, 4, 5, 678_901, UTC)
NESTED = pa.map_(
    pa.string(),
    pa.list_(pa.struct([("n", pa.int32()), ("at", pa.timestamp("us", "UTC")), ("m", pa.map_(pa.int8(), pa.binary()))])),
)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (1.5, pa.int32()),
        (2.0**53, pa.int64()),
        (np.float32(2**24), pa.int64()),
        (np.array([-(2.0**53)]), pa.list_(pa.int64())),
        (2.0**53, pa.decimal128(30, 0)),
        (2**53 + 1, pa.float64()),
        ([True], pa.list_(pa.float64())),
        (np.float32(1.5), pa.int64()),
        (AT, pa.timestamp("ms", "UTC")),
        (AT.replace(tzinfo=None), pa.timestamp("ms")),
        (AT.replace(microsecond=1000), pa.timestamp("s", "UTC")),
        (1.5, pa.timestamp("ms")),
        (pd.Timestamp("2020-01-01 00:00:00.000000001"), pa.timestamp("us")),
        (np.datetime64("2020-01-01T00:00:00.000001"), pa.timestamp("ms")),
        (AT, pa.date32()),
        (1.5, pa.date32()),
        (AT.time(), pa.time32("ms")),
        (timedelta(microseconds=5), pa.duration("ms")),
        (np.timedelta64(5, "us"), pa.duration("ms")),
        ({"x": 1, "y": 2}, pa.struct([("x", pa.int32())])),
        ({"x": 1.5}, pa.struct([("x", pa.int32())])),
        ([1, 1.5], pa.list_(pa.int32())),
        ([AT], pa.list_(pa.timestamp("ms", "UTC"))),
        ({"k": [1, 2]}, pa.list_(pa.int32())),
        ({"k": 1.5}, pa.map_(pa.string(), pa.int32())),
        ([("k", 1, 2)], pa.map_(pa.string(), pa.int32())),
        (Decimal("19.99"), pa.int64()),
        (Decimal("5.3540150695800996e-45"), pa.decimal128(5, 2)),
        ("abc", pa.list_(pa.string())),
        (1e300, pa.float32()),
        ([None, 1e300], pa.list_(pa.float32())),
        (np.array([1e300]), pa.list_(pa.float32())),
        (AT.timetz(), pa.time64("us")),
        (AT, pa.timestamp("us")),
        (np.datetime64("9999-01-01"), pa.timestamp("ns")),
        (86_400, pa.time32("s")),
        ("kv", pa.map_(pa.string(), pa.string())),
    ],
)
def test_lossy_value_is_rejected(value: Any, kind: pa.DataType) -> None:
    with pytest.raises((TypeError, ValueError)):
        exact_array([value], kind)


@pytest.mark.parametrize(
    ("value", "kind", "stored"),
    [
        (2.0, pa.int32(), 2),
        (2.0**53 - 1, pa.int64(), 2**53 - 1),
        (0.1, pa.decimal128(30, 20), Decimal("0.1")),
        ([math.nan, pd.NA, 1], pa.list_(pa.int8()), [None, None, 1]),
        (AT, pa.timestamp("us", "UTC"), AT),
        (AT.replace(microsecond=5000), pa.timestamp("ms", "UTC"), AT.replace(microsecond=5000)),
        (5, pa.timestamp("ms"), datetime(1970, 1, 1, 0, 0, 0, 5000)),
        (np.datetime64("2020-01-01T00:00:00.001000"), pa.timestamp("ms"), datetime(2020, 1, 1, 0, 0, 0, 1000)),
        (np.timedelta64(5000, "us"), pa.duration("ms"), timedelta(milliseconds=5)),
        (np.datetime64("NaT", "s"), pa.timestamp("ms"), None),
        (pd.NaT, pa.timestamp("ms", "UTC"), None),
        (datetime(2020, 1, 1), pa.date32(), date(2020, 1, 1)),
        (date(2020, 1, 1), pa.date32(), date(2020, 1, 1)),
        (time(1, 2, 3, 4000), pa.time32("ms"), time(1, 2, 3, 4000)),
        (pa.scalar(time(1)), pa.time64("us"), time(1)),
        ([1, None, 2.0], pa.list_(pa.int32()), [1, None, 2]),
        ((1, 2), pa.list_(pa.int32(), 2), [1, 2]),
        (np.ma.array([1.0, 2.0], mask=[0, 1]), pa.list_(pa.float64()), [1.0, None]),
        ([("x", 1)], pa.struct([("x", pa.int32())]), {"x": 1}),
        ({}, pa.struct([("x", pa.int32())]), {"x": None}),
        ({"k": 1}, pa.map_(pa.string(), pa.int32()), [("k", 1)]),
        ([["k", b"v"]], pa.map_(pa.string(), pa.binary()), [("k", b"v")]),
        (
            {AT.replace(tzinfo=None): Decimal("1.5")},
            pa.map_(pa.timestamp("us"), pa.decimal128(5, 2)),
            [(AT.replace(tzinfo=None), Decimal("1.50"))],
        ),
    ],
)
def test_lossless_value_is_accepted(value: Any, kind: pa.DataType, stored: Any) -> None:
    assert exact_array([value, None], kind).to_pylist() == [stored, None]


def test_converted_values_can_be_converted_again() -> None:
    rows: list[Any] = [{"a": [{"n": 1, "at": AT, "m": {3: b"x"}}, None], "b": None}, {}, None]
    column = exact_array(rows, NESTED)
    assert exact_array(column.to_pylist(), NESTED).equals(column)


def test_a_naive_timestamp_of_pandas_is_utc() -> None:
    naive = pd.Timestamp("2020-01-01 12:00")
    (found,) = exact_array([naive], pa.timestamp("ms", "UTC")).to_pylist()
    assert found.timestamp() == naive.timestamp() == datetime(2020, 1, 1, 12, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("value", "kind", "stored"),
    [
        (bytearray(b"ab"), pa.list_(pa.uint8()), [97, 98]),
        (memoryview(array("f", [1.5, 2])), pa.list_(pa.float32()), [1.5, 2]),
        (bytearray(b"ab"), pa.binary(), b"ab"),
        (memoryview(bytearray(b"abc"))[::2], pa.binary(), b"ac"),
    ],
)
def test_a_buffer_in_a_row_is_copied_with_its_items(value: Any, kind: pa.DataType, stored: Any) -> None:
    schema = pa.schema([("x", kind)])
    row, _ = RowValidator(typed_schema(schema), "t").validate({"x": value})
    value[0] = 0
    assert to_columns(typed_schema(schema), [row])[0].to_pylist() == [stored]


# Rows

SCHEMA = typed_schema(
    pa.schema(
        [
            pa.field("name", pa.string(), nullable=False),
            ("small", pa.int8()),
            ("big", pa.uint64()),
            ("x", pa.float64()),
            ("ok", pa.bool_()),
            ("raw", pa.binary()),
            ("at", pa.timestamp("us", tz="UTC")),
            ("tags", pa.list_(pa.string())),
            ("counts", pa.list_(pa.int32())),
        ]
    )
)


def validate(**row: Any) -> int:
    return RowValidator(SCHEMA, "t").validate({"name": "n", **row})[1]


@pytest.mark.parametrize(
    "row",
    [
        {},
        {
            "small": -128,
            "big": 2**64 - 1,
            "x": 1.5,
            "ok": True,
            "raw": b"\xff",
            "tags": ["a", "é"],
            "counts": [1, None],
        },
        {"x": 3, "at": datetime.now(UTC), "raw": "text", "tags": []},
        {"name": "é"},
    ],
)
def test_valid_row_converts_to_columns(row: dict[str, Any]) -> None:
    assert validate(**row) > 0
    columns = to_columns(SCHEMA, [{"name": "n", **row}])
    assert [column.type for column in columns] == SCHEMA.stored().types[:-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "row",
    [
        {"name": None},
        {"name": 5},
        {"name": "\ud800"},
        {"small": 128},
        {"big": -1},
        {"small": 1.5},
        {"small": True},
        {"ok": 1},
        {"tags": [1]},
        {"counts": [1, 2.5]},
        {"at": "yesterday"},
        {"nmae": "x"},
        {"timestamp": 5},
    ],
)
def test_invalid_row_is_rejected(row: dict[str, Any]) -> None:
    with pytest.raises(SchemaMismatch):
        validate(**row)


def test_a_row_is_a_dict() -> None:
    with pytest.raises(SchemaMismatch):
        RowValidator(SCHEMA, "t").validate(b"value")


# Tables

USER = pa.schema([pa.field("name", pa.string(), nullable=False), ("delay", pa.int32()), ("speed", pa.float32())])
TYPED = typed_schema(USER)
NOW = 1_700_000_000_000


def convert(data: Any, schema: LogSchema = TYPED, key_column: str | None = None) -> pa.RecordBatch:
    return TableConverter(schema, "t").convert(data, NOW, key_column)


VIEWS = pa.DictionaryArray.from_arrays(
    pa.array([1, 0]), pa.array(["b", "a"], pa.string_view())
)  # Polars uses this type.
ROWS = [{"name": "a", "delay": 3, "speed": 1.5}, {"name": "b", "delay": None, "speed": None}]


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        ROWS,
        pa.Table.from_pylist(ROWS),
        pa.RecordBatch.from_pylist(ROWS),
        pd.DataFrame(ROWS),
        pa.concat_tables(
            [pa.Table.from_pylist(ROWS[:1]), pa.Table.from_pylist(ROWS[1:], pa.Table.from_pylist(ROWS).schema)]
        ),
        pa.Table.from_pylist(ROWS).select(["speed", "delay", "name"]),
        pa.table({"name": pa.array(["a", "b"]).dictionary_encode(), "delay": [3, None], "speed": [1.5, None]}),
        pa.table({"name": pa.array(["a", "b"], pa.string_view()), "delay": [3, None], "speed": [1.5, None]}),
        pa.table({"name": VIEWS, "delay": [3, None], "speed": [1.5, None]}),
        pd.DataFrame(ROWS).set_index("name"),
        pa.Table.from_pandas(pd.DataFrame(ROWS, index=[7, 9])),
    ],
    ids=[
        "dicts",
        "table",
        "batch",
        "pandas",
        "chunks",
        "other order",
        "dictionary",
        "views",
        "dictionary of views",
        "index",
        "index without a name",
    ],
)
def test_all_forms_become_the_same_batch(data: Any) -> None:
    batch = convert(data)
    assert batch.schema == TYPED.stored()
    assert batch.select(USER.names).to_pylist() == ROWS
    assert batch.column("timestamp").cast(pa.int64()).to_pylist() == [NOW, NOW]


def test_range_index_never_becomes_null() -> None:
    frame = pd.DataFrame({"name": ["a", "b"]}, index=pd.RangeIndex(2, name="delay"))
    assert convert(frame).column("delay").to_pylist() == [0, 1]
    assert convert(pa.Table.from_pandas(frame, preserve_index=True)).column("delay").to_pylist() == [0, 1]
    for data in (pa.Table.from_pandas(frame), pa.RecordBatch.from_pandas(frame)):
        with pytest.raises(SchemaMismatch):
            convert(data)
    assert convert(pa.Table.from_pandas(frame.rename_axis(None))).num_rows == 2, "it only numbers the rows"


def test_a_dataframe_of_a_consumer_can_be_produced_with_its_headers() -> None:
    headers = [[("trace", b"\xff"), ("trace", b"x")], None, [], None]
    table = pa.table({"value": [b"1", b"2", b"3", b"4"], "headers": pa.array(headers, HEADERS_TYPE)})
    frame = table.to_pandas()
    frame.at[3, "headers"] = math.nan  # A merge leaves such values.
    assert convert(frame, UNTYPED_SCHEMA).column("headers").to_pylist() == headers
    frame.at[3, "headers"] = 5
    with pytest.raises(SchemaMismatch):
        convert(frame, UNTYPED_SCHEMA)


def test_arrow_stream_is_accepted() -> None:
    class Foreign:
        def __arrow_c_stream__(self, requested: Any = None) -> Any:
            return pa.Table.from_pylist(ROWS).__arrow_c_stream__(requested)

    assert convert(Foreign()).num_rows == 2


@pytest.mark.parametrize("data", [5, "text", {"name": ["a"]}, [1, 2], None])
def test_unsupported_data_is_rejected(data: Any) -> None:
    with pytest.raises(SchemaMismatch):
        convert(data)


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        {"delay": ["x", "y"]},
        {"delay": [2**40, 1]},
        {"delay": [1.5, 2.0]},
        {"speed": [0.1, 1e300]},
        {"delay": [True, False]},
        {"name": ["a", None]},
        {"name": pa.array([b"\xff", b"a"])},
        {"other": [1, 2]},
        {"key": [1.5, 2.5]},
    ],
)
def test_incompatible_column_is_rejected(change: dict[str, Any]) -> None:
    columns: dict[str, Any] = {"name": ["a", "b"], "delay": [1, 2], "speed": pa.array([1, 2], pa.float32())}
    with pytest.raises(SchemaMismatch):
        convert(pa.table({**columns, **change}))


def test_lossless_casts_are_applied() -> None:
    good = convert(pa.table({"name": pa.array([b"a", b"b"]), "delay": [1.0, -2.0], "speed": [0.5, math.nan]}))
    assert good.column("delay").to_pylist() == [1, -2]
    assert good.column("speed")[0].as_py() == 0.5
    assert math.isnan(good.column("speed")[1].as_py())


@pytest.mark.parametrize("row", [pa.list_(pa.list_(pa.int8())), pa.list_(pa.list_(pa.int64(), 3), 2)], ids=str)
def test_tensors_are_lists(row: pa.DataType) -> None:
    array = np.arange(24).reshape(4, 2, 3)
    tensors = pa.chunked_array([pa.FixedShapeTensorArray.from_numpy_ndarray(array), array_of_nulls(2, 3)])
    batch = convert(pa.table({"x": tensors.slice(1)}), typed_schema(pa.schema([("x", row)])))
    assert batch.column("x").to_pylist() == [*array[1:].tolist(), None]


def array_of_nulls(*shape: int) -> pa.Array:
    kind = pa.fixed_shape_tensor(pa.int64(), shape)
    return pa.ExtensionArray.from_storage(kind, pa.nulls(1, kind.storage_type))


def test_nat_in_a_tensor_becomes_null_in_a_list() -> None:
    times = pa.array([[1, -(2**63)]], pa.list_(pa.timestamp("ms"), 2))  # NumPy's NaT
    tensors = pa.ExtensionArray.from_storage(pa.fixed_shape_tensor(pa.timestamp("ms"), [2]), times)
    topic = typed_schema(pa.schema([("x", pa.list_(pa.timestamp("ms")))]))
    assert convert(pa.table({"x": tensors.slice(1)}), topic).num_rows == 0
    assert convert(pa.table({"x": tensors}), topic)["x"].to_pylist() == [[datetime(1970, 1, 1, 0, 0, 0, 1000), None]]


@pytest.mark.parametrize(
    ("rows", "kind"),
    [
        ([[], []], pa.list_(pa.string())),
        ([[None], []], pa.large_list(pa.int8())),
        ([{"a": None, "b": []}, None], pa.struct([("a", pa.int8()), ("b", pa.list_(pa.struct([("c", pa.date32())])))])),
        ([[{"a": None, "b": 1.5}]], pa.list_(pa.struct([("a", pa.string()), ("b", pa.float32())]))),
    ],
)
def test_nested_nulls_convert_to_any_type(rows: list[Any], kind: pa.DataType) -> None:
    batch = convert(pa.table({"x": rows}), typed_schema(pa.schema([("x", kind)])))
    assert batch.column("x").to_pylist() == rows


def test_dict_value_of_the_wrong_type_is_rejected() -> None:
    for wrong in ("late", 1.5):
        with pytest.raises(SchemaMismatch):
            convert([{"name": "a", "delay": wrong}])


def test_missing_columns_become_null_or_are_rejected() -> None:
    assert convert([{"name": "a"}]).column("delay").to_pylist() == [None]
    with pytest.raises(SchemaMismatch):
        convert([{"delay": 1}])


def test_columns_of_a_consumed_table_are_ignored() -> None:
    table = pa.table({"value": [b"v"], "topic": ["x"], "partition": [3], "offset": [9], "timestamp_type": [0]})
    assert convert(table, UNTYPED_SCHEMA).column("value").to_pylist() == [b"v"]


def test_duplicate_columns_are_rejected() -> None:
    table = pa.Table.from_arrays([pa.array([b"a"])] * 2, names=["value", "value"])
    with pytest.raises(SchemaMismatch):
        convert(table, UNTYPED_SCHEMA)


def test_untyped_tables_have_value_and_text_is_bytes() -> None:
    batch = convert(
        [{"value": "é", "key": "k", "headers": {"h": "1"}}, {"value": None, "headers": [("a", b"")]}], UNTYPED_SCHEMA
    )
    assert batch.schema == DEFAULT_SCHEMA
    assert batch.column("value").to_pylist() == ["é".encode(), None]
    assert batch.column("key").to_pylist() == [b"k", None]
    assert batch.column("headers").to_pylist() == [[("h", b"1")], [("a", b"")]]
    with pytest.raises(SchemaMismatch):
        convert([{"carrier": "UA"}], UNTYPED_SCHEMA)
    with pytest.raises(SchemaMismatch):
        convert([{"carrier": "UA", "value": b""}], UNTYPED_SCHEMA)


def test_text_headers_are_accepted() -> None:
    headers = pa.array([[("a", "b")]], pa.map_(pa.string(), pa.string()))
    batch = convert(pa.table({"value": [b"v"], "headers": headers}), UNTYPED_SCHEMA)
    assert batch.column("headers").type == HEADERS_TYPE
    assert batch.column("headers").to_pylist() == [[("a", b"b")]]


def test_key_column_of_an_untyped_topic() -> None:
    rows = [{"value": "v", "carrier": "UA", "n": 1}, {"value": "w", "carrier": None, "n": 2}]
    table = pa.Table.from_pylist(rows)
    assert convert(table.drop_columns("n"), UNTYPED_SCHEMA, "carrier").column("key").to_pylist() == [b"UA", None]
    keys = convert(table.drop_columns("carrier"), UNTYPED_SCHEMA, "n").column("key").to_pylist()
    assert keys == [b"\0" * 7 + b"\1", b"\0" * 7 + b"\2"]
    both = table.select(["value", "carrier"]).append_column("key", pa.array([b"x", b"y"]))
    with pytest.raises(SchemaMismatch):
        convert(both, UNTYPED_SCHEMA, "carrier")
    for wrong in ("nothing", ["value"]):
        with pytest.raises(SchemaMismatch):
            convert(table, UNTYPED_SCHEMA, wrong)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.parametrize(
    "column",
    [
        pa.array([NOW + 5, None]),
        pa.array([NOW + 5, None], TIMESTAMP_TYPE),
        pa.array([(NOW + 5) * 1000 + 999, None], pa.timestamp("us")),
        pa.array([datetime.fromtimestamp((NOW + 5) / 1000, UTC), None]),
    ],
    ids=["ms", "log", "us, naive is UTC", "datetime"],
)
def test_timestamps_are_milliseconds_and_nulls_are_now(column: pa.Array) -> None:
    batch = convert(pa.table({"value": [b"a", b"b"], "timestamp": column}), UNTYPED_SCHEMA)
    assert batch.column("timestamp").cast(pa.int64()).to_pylist() == [NOW + 5, NOW]


def convert_column(data: Any, kind: pa.DataType) -> list[Any]:
    return convert(data, typed_schema(pa.schema([("x", kind)]))).column("x").to_pylist()


@pytest.mark.slow
@pytest.mark.parametrize(
    "index",
    [
        pd.date_range("2020-01-01", periods=2),
        pd.RangeIndex(5, 7),
        pd.Index(["a", "b"], name="label"),
        pd.Index([7, 8], name=3),
        pd.Index([7, 8], name="x"),
        pd.MultiIndex.from_tuples([(1, "a"), (2, "b")]),
        pd.MultiIndex.from_tuples([(1, "a"), (2, "b")], names=["first", None]),
    ],
    ids=["unnamed", "range", "named", "numeric name", "name of a column", "multi", "partly named"],
)
@pytest.mark.filterwarnings("ignore:The DataFrame has non-str index name")
def test_index_is_written_if_the_topic_has_its_columns(index: pd.Index) -> None:
    frame = pd.DataFrame({"x": [1.0, 2.0]}, index=index)
    expected = pa.Table.from_pandas(frame, preserve_index=True)
    for data in (frame, expected):
        batch = convert(data, typed_schema(expected.schema))
        assert batch.select(expected.column_names).to_pylist() == expected.to_pylist()


def test_table_that_lost_its_unnamed_range_index_is_rejected() -> None:
    frame = pd.DataFrame({"x": [1, 2]})
    with pytest.raises(SchemaMismatch):
        convert(pa.Table.from_pandas(frame), typed_schema(pa.Schema.from_pandas(frame, preserve_index=True)))


def test_index_can_be_the_key_column() -> None:
    frame = pd.DataFrame({"value": [b"v"]}, index=pd.Index(["k"], name="user"))
    assert convert(frame, UNTYPED_SCHEMA, "user").column("key").to_pylist() == [b"k"]


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ([date(2020, 1, 1), datetime(2020, 1, 1, 12)], pa.date32()),
        ([datetime(2020, 1, 1), AT], pa.timestamp("us")),
        ([AT.timetz()], pa.time64("us")),
        ([[pd.Timestamp(1)]], pa.list_(pa.timestamp("us"))),
    ],
)
def test_lossy_object_column_of_a_dataframe_is_rejected(values: list[Any], kind: pa.DataType) -> None:
    with pytest.raises(SchemaMismatch):
        convert_column(pd.DataFrame({"x": pd.Series(values, dtype=object)}), kind)


def test_nan_in_a_list_of_a_dataframe_stays_nan() -> None:
    [first], missing = convert_column(pd.DataFrame({"x": [[math.nan], math.nan]}), pa.list_(pa.float64()))
    assert math.isnan(first)
    assert missing is None


def test_null_in_a_dictionary_is_rejected_by_a_required_column() -> None:
    with pytest.raises(SchemaMismatch):
        convert(pa.table({"name": pa.DictionaryArray.from_arrays([0], pa.array([None], pa.string()))}))


def test_nat_is_rejected_by_a_required_column() -> None:
    with pytest.raises(SchemaMismatch):
        RowValidator(typed_schema(pa.schema([pa.field("x", pa.timestamp("ms"), nullable=False)])), "t").validate(
            {"x": pd.NaT}
        )


def test_permuted_tensor_becomes_lists_in_its_logical_order() -> None:
    kind = pa.fixed_shape_tensor(pa.int8(), [2, 2], permutation=[1, 0])
    tensors = pa.ExtensionArray.from_storage(kind, pa.array([[1, 2, 3, 4]], kind.storage_type))
    batch = convert(pa.table({"x": tensors}), typed_schema(pa.schema({"x": pa.list_(pa.list_(pa.int8()))})))
    assert batch["x"].to_pylist() == [[[1, 3], [2, 4]]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "kind", "expected"),
    [
        (np.array([1, 2**53 + 1]), pa.int64(), [1, 2**53 + 1]),
        (np.array([1, 2], ">i2"), pa.int64(), [1, 2]),
        (np.arange(6)[::3], pa.int8(), [0, 3]),
        (np.ma.array([1, 2], mask=[0, 1]), pa.int64(), [1, None]),
        (np.array([b"a\0b"]), pa.binary(), [b"a\0b"]),
        (np.array(["a\0b"]), pa.string(), ["a\0b"]),
        (np.array([{"k": 1}, None]), pa.map_(pa.string(), pa.int8()), [[("k", 1)], None]),
        (np.array([AT.replace(tzinfo=None), "NaT"], "M8[us]"), pa.timestamp("us", "UTC"), [AT, None]),
        (np.arange(4).reshape(1, 2, 2).transpose(0, 2, 1), pa.list_(pa.list_(pa.int8())), [[[0, 2], [1, 3]]]),
    ],
)
def test_dict_of_numpy_arrays(values: np.ndarray, kind: pa.DataType, expected: list[Any]) -> None:
    assert convert_column({"x": values}, kind) == expected


@pytest.mark.parametrize(
    "delay",
    [np.array([1.5]), np.array([2**40]), np.array([1, 2]), np.array(1), np.array([1j]), np.array([1.5], object)],
)
def test_invalid_numpy_array_is_rejected(delay: np.ndarray) -> None:
    with pytest.raises(SchemaMismatch):
        convert({"name": np.array(["a"]), "delay": delay})


# Copies


def test_row_is_copied_deeply() -> None:
    ints = pa.list_(pa.int64())
    lists = {"list": [0], "array": np.zeros(1, np.int64), "series": pd.Series([0]), "deque": deque([0])}
    kinds = {"struct": pa.struct({"a": ints}), "map": pa.map_(pa.string(), ints), "ragged": pa.list_(ints)}
    validator = RowValidator(typed_schema(pa.schema(kinds | dict.fromkeys([*lists, "iterator"], ints))), "t")
    inner, ragged = [0], np.empty(1, object)
    ragged[0] = inner
    row = {"struct": {"a": inner}, "map": [("a", inner)], "ragged": ragged, "iterator": iter([0])} | lists
    copy, _ = validator.validate(row)
    for mutable in (inner, *lists.values()):
        mutable[0] = 9
    values = [column.to_pylist()[0] for column in to_columns(validator.schema, [copy])]
    assert values == [{"a": [0]}, [("a", [0])], [[0]], *[[0]] * 5]
