"""A row is checked without Arrow or by the extension, with the same result as a column that Arrow has checked."""

from __future__ import annotations

import enum
import math
import uuid
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given, settings, strategies as st

from rayqueue.client.conversion import rows
from rayqueue.client.conversion.casts import check_values
from rayqueue.client.conversion.python_values import exact_array
from rayqueue.client.conversion.rejections import CONVERSION_ERRORS
from rayqueue.client.conversion.rows import RowValidator, to_columns
from rayqueue.common.format import codec
from rayqueue.common.format.json.json_columns import JsonRows, encode_json
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.row_sizes import row_sizes
from rayqueue.errors import SchemaMismatch
from tests.common.codec.twins import check_row_writer
from tests.support.schemas import typed_schema


class Color(enum.StrEnum):
    RED = "röd"


class UnknownOffset(tzinfo):
    def utcoffset(self, value: Any) -> None:
        return None

    dst = tzname = utcoffset


NOW = datetime(2026, 1, 31, 12, 30, 15, 123000)
ZURICH = ZoneInfo("Europe/Zurich")
UNITS = ["s", "ms", "us", "ns"]
NUMPY_UNITS = ["M", "D", "h", "10s", *UNITS]

LIMITS = [sign * 2**bits + step for bits in (0, 7, 8, 24, 31, 53, 63, 64) for sign in (1, -1) for step in (-1, 0, 1)]
FLOATS = [0.1, -0.0, 3.0, 65520.0, 2.0**53, 2.0**128 - 2.0**103, 2.0**128 - 2.0**104, 1e-50, math.inf, math.nan]
NUMBERS = [
    *(True, np.True_, np.int8(-128), np.int64(-(2**63)), np.uint64(2**64 - 1), np.int32(2**24 + 1)),
    *(np.float16(1.5), np.float32(0.1), np.float64(1e300), np.longdouble(0.1), *LIMITS, *FLOATS),
    *map(Decimal, ["0", "-0", "1.5", "999.99", "1000", "1.005", "1e2", "5e-45", "1e-30", "NaN", "sNaN", "Infinity"]),
]
TEXTS = [
    "",
    "ab",
    "Zürich",
    "\ud800",
    "[1]",
    np.str_("é"),
    Color.RED,
    b"ab",
    b"\xff" * 16,
    bytearray(2),
    {"a": "\ud800"},
]
TIMES = [
    *(NOW.replace(tzinfo=zone) for zone in (None, UTC, ZURICH, UnknownOffset(), timezone(timedelta(seconds=-1)))),
    *(datetime(year, 1, 1, tzinfo=zone) for year in (1, 1677, 1678, 2262, 2263, 9999) for zone in (None, ZURICH)),
    *(datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZURICH), NOW.replace(microsecond=1), date.min, date.max),
    *(pd.Timestamp(count, tz=zone) for count in (1, 10**18) for zone in (None, "Europe/Zurich")),
    *(time(12), time(1, microsecond=1), time(1, tzinfo=UTC), timedelta.max, timedelta(-100_000), timedelta(0, 1, 1)),
    *(pd.Timedelta(1), pd.Timedelta(-(10**9)), pd.NaT, pd.NA, np.datetime64("NaT", "ns"), np.timedelta64("NaT", "s")),
    *(kind(count, unit) for kind in (np.datetime64, np.timedelta64) for count in (-1, 2**62) for unit in NUMPY_UNITS),
]
VECTORS = [
    *(np.arange(2).astype(dtype) for dtype in ("i1", "i8", ">i8", "u8", "f2", "f4", "f8", ">f8", "?", "O", "M8[s]")),
    *(np.array([0.1, number]) for number in FLOATS),
    *(np.arange(4, dtype="f4")[::2], np.ma.array([1.0, 2.0], "f4", mask=[0, 1]), np.ones(0, "f4"), np.array(1.0)),
    *(np.ones(length, dtype) for length in (2**14, 2**14 + 1) for dtype in ("f4", "f8")),
    *(np.arange(4, dtype=dtype).reshape(2, 2).T for dtype in ("f4", "f8")),
    *([0.5, last] for last in (1.5, None, True, 1e300)),
    *([first] * 8 + [last] for first in (1, 0.5) for last in (1, 128, 2**24 + 1, 0.5, 1e300, math.nan, True, None)),
]
VALUES = [*NUMBERS, *TEXTS, *TIMES, uuid.UUID(int=1)]

LEAVES = [
    *(pa.null(), pa.bool_(), pa.bool8(), pa.int8(), pa.int32(), pa.int64(), pa.uint8(), pa.uint64()),
    *(pa.float16(), pa.float32(), pa.float64(), pa.decimal32(5, 2), pa.decimal128(38, 30), pa.decimal256(5, -2)),
    *(pa.string(), pa.large_string(), pa.string_view(), pa.dictionary(pa.int32(), pa.string()), pa.json_()),
    *(pa.binary(), pa.binary(2), pa.uuid(), pa.date32(), pa.date64(), pa.time32("s"), pa.time64("ns")),
    *(pa.timestamp(unit, zone) for unit in UNITS for zone in (None, "Asia/Tokyo")),
    *map(pa.duration, UNITS),
]
VECTOR_TYPES = [
    *map(pa.list_, (pa.int8(), pa.int64(), pa.float16(), pa.float32(), pa.float64(), pa.bool8())),
    pa.large_list(pa.field("item", pa.float32(), nullable=False)),
    pa.list_(pa.float32(), 2),
    pa.list_(pa.list_(pa.float32())),
    pa.fixed_shape_tensor(pa.float32(), [2]),
    pa.fixed_shape_tensor(pa.float32(), [2, 2]),
    pa.fixed_shape_tensor(pa.float32(), [2, 2], permutation=[1, 0]),
]


def as_column(value: Any, column: ColumnType) -> pa.Array | None:
    """Converts a value as `produce_batch` converts a column, or returns None if that rejects it."""
    try:
        array = exact_array([value], column)
        check_values(array, column)
    except CONVERSION_ERRORS:
        return None
    return array


def compare(kind: pa.DataType, values: list[Any]) -> None:
    """Converts the values as rows of one batch, and each as a column. Also checks the extension."""
    schema = typed_schema(pa.schema([("x", kind)]))
    column = schema.declared["x"]
    check_row_writer(schema, [{"x": value} for value in values])
    validator = RowValidator(schema, "t")
    accepted, expected = [], []
    for value in values:
        if (array := as_column(value, column)) is None:
            with pytest.raises(SchemaMismatch):
                validator.validate({"x": value})
        else:
            accepted.append(validator.validate({"x": value}))
            expected.append(array)
    if not accepted:
        return
    copies, sizes = zip(*accepted, strict=True)
    (actual,) = to_columns(schema, copies)
    actual.validate(full=True)
    assert actual.type == column.storage
    as_json = JsonRows([column]).write  # Unlike Arrow's comparison, the JSON form treats NaN as equal to itself.
    assert encode_json(as_json([actual])) == encode_json(as_json([pa.concat_arrays(expected)]))
    assert (np.array(sizes) >= row_sizes([actual])).all(), "The leader would reject the whole batch for a large row."


@pytest.mark.parametrize("kind", LEAVES, ids=str)
def test_single_values_are_stored_as_in_a_column(kind: pa.DataType) -> None:
    compare(kind, VALUES)


@pytest.mark.parametrize("kind", VECTOR_TYPES, ids=str)
def test_vectors_are_stored_as_in_a_column(kind: pa.DataType) -> None:
    compare(kind, VECTORS)


def containers_of(kinds: st.SearchStrategy[pa.DataType]) -> st.SearchStrategy[pa.DataType]:
    def fields(name: str) -> st.SearchStrategy[pa.Field]:
        return st.builds(
            lambda kind, nullable: pa.field(name, kind, nullable or kind == pa.null()), kinds, st.booleans()
        )

    return st.one_of(
        st.builds(pa.list_, fields("item"), st.sampled_from([-1, 2])),
        st.builds(pa.struct, st.tuples(fields("a"), fields("b"))),
        st.builds(pa.map_, st.sampled_from([pa.string(), pa.int8()]), fields("value")),
    )


GENERATED_VALUES = st.one_of(
    st.integers(),
    st.floats(),
    st.decimals(places=2),
    st.text(st.characters()),
    st.datetimes(timezones=st.sampled_from([None, UTC, ZURICH])),
    st.timedeltas(),
)


def values_for(column: ColumnType) -> st.SearchStrategy[Any]:
    """Generates values of which many are valid."""
    kind = column.storage
    if pa.types.is_struct(kind):
        fields = {child.field.name: values_for(child) for child in column.children}
        return st.fixed_dictionaries(fields) | st.fixed_dictionaries({}, optional=fields | {"unknown": st.just(1)})
    if pa.types.is_map(kind):
        keys = st.sampled_from(["a", "é", 1, None])
        items = values_for(column.children[0].children[1])
        return st.dictionaries(keys, items, max_size=2) | st.lists(st.tuples(keys, items), max_size=2)
    fitting = st.sampled_from([None, *(value for value in (*VALUES, *VECTORS) if as_column(value, column) is not None)])
    if column.children:
        items = values_for(column.children[0])
        return fitting | st.lists(items, max_size=3) | st.tuples(items, items)
    return st.booleans().flatmap(lambda fits: fitting if fits else fitting | GENERATED_VALUES)


@pytest.mark.slow
@settings(max_examples=3 * settings().max_examples)
@given(st.recursive(st.sampled_from(LEAVES + VECTOR_TYPES), containers_of, max_leaves=3), st.data())
def test_generated_values_are_stored_as_in_a_column(kind: pa.DataType, data: st.DataObject) -> None:
    compare(kind, data.draw(st.lists(values_for(ColumnType(pa.field("x", kind))), min_size=3, max_size=6)))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (pa.bool_(), np.True_),
        (pa.int8(), np.int64(1)),
        (pa.int64(), 3.0),
        (pa.int64(), math.nan),
        (pa.string(), Color.RED),
        (pa.float32(), 0.1),
        (pa.float64(), 1),
        (pa.decimal128(5, 2), Decimal("1.5")),
        (pa.dictionary(pa.int8(), pa.string()), "Zürich"),
        (pa.uuid(), uuid.UUID(int=1)),
        (pa.json_(), {"a": [1]}),
        (pa.date32(), NOW.date()),
        (pa.timestamp("ms"), NOW),
        (pa.timestamp("ms", "UTC"), NOW),
        (pa.timestamp("us", "UTC"), pd.Timestamp(NOW, tz=ZURICH)),
        (pa.timestamp("us"), np.datetime64(NOW)),
        (pa.time64("us"), NOW.time()),
        (pa.duration("s"), timedelta(1)),
        (pa.list_(pa.float32(), 2), np.ones(2)),
        (pa.fixed_shape_tensor(pa.float32(), [2]), [0.5, 1.5]),
        (pa.list_(pa.struct({"a": pa.bool_(), "b": pa.string()})), [{"a": True}, None]),
        (pa.map_(pa.string(), pa.list_(pa.int8())), {"a": [1, None]}),
    ],
    ids=str,
)
def test_common_value_needs_no_arrow_array(kind: pa.DataType, value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(rows, "_check_with_arrow")
    RowValidator(typed_schema({"x": kind}), "t").validate({"x": value})
    assert check_row_writer(typed_schema({"x": kind}), [{"x": value}]) == (codec.NAME == "compiled")


def test_large_tensor_is_copied_once() -> None:
    image = np.ones((224, 224, 3), "u1")
    validator = RowValidator(typed_schema({"x": pa.fixed_shape_tensor(pa.uint8(), image.shape)}), "t")
    allocated = pa.default_memory_pool().total_bytes_allocated()
    value: Any = validator.validate_record({"x": image}, None)[0]
    image[:] = 0
    (column,) = to_columns(validator.schema, [value.row])
    assert image.nbytes <= pa.default_memory_pool().total_bytes_allocated() - allocated < 2 * image.nbytes
    assert np.asarray(column.values).all()


def test_extension_leaves_a_missing_key_and_an_iterator_to_the_validator() -> None:
    validator = RowValidator(typed_schema({"id": pa.int64(), "x": pa.list_(pa.int8())}, "id"), "t")
    for row, expected in (({"id": math.nan}, {"id": None}), ({"id": 1, "x": iter([1])}, {"id": 1, "x": [1]})):
        value: Any = validator.validate_record(row, None)[0]
        assert value.row == expected


def test_copy_shares_no_mutable_value() -> None:
    floats = pa.list_(pa.float32())
    kind = pa.struct({"long": floats, "vector": floats, "map": pa.map_(pa.string(), floats)})
    value: Any = {"long": [0.5] * 9, "vector": np.ones(1, "f4"), "map": {"a": [0.5]}}
    copy = RowValidator(typed_schema({"x": kind}), "t").validate({"x": value})[0]["x"]
    for inner in (value["long"], value["vector"], value["map"]["a"]):
        inner[0] = 0
    value["map"].clear()
    value.clear()
    assert pa.array([copy], kind).to_pylist() == [{"long": [0.5] * 9, "vector": [1], "map": [("a", [0.5])]}]
