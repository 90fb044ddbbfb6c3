"""A fast check accepts only values that the general conversion accepts, and both store the same data."""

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
from rayqueue.client.conversion.fast_checks import fast_check
from rayqueue.client.conversion.rows import RowValidator, to_columns
from rayqueue.format import codec
from rayqueue.format.json.json_columns import JsonRows, encode_json
from rayqueue.format.schema.column_types import ColumnType
from rayqueue.format.schema.row_sizes import row_sizes
from tests.codec.twins import check_row_writer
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


def compare(kind: pa.DataType, values: list[Any]) -> None:
    """Converts the values that the fast check accepts in both ways, as one batch. Also checks the extension."""
    schema = typed_schema(pa.schema([("x", kind)]))
    column = schema.declared["x"]
    check_row_writer(schema, [{"x": value} for value in values])
    check = fast_check(column)
    accepted = [{"x": value} for value in values if check(value) is not None]
    if not accepted:
        return
    fast = RowValidator(schema, "t")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rows, "fast_check", lambda column: lambda value: None)
        general = RowValidator(schema, "t")
    copies, sizes = zip(*map(fast.validate, accepted), strict=True)
    (actual,) = to_columns(fast.schema, copies)
    (expected,) = to_columns(general.schema, [general.validate(row)[0] for row in accepted])
    actual.validate(full=True)
    assert actual.type == expected.type
    as_json = JsonRows([column]).write  # Unlike Arrow's comparison, the JSON form treats NaN as equal to itself.
    assert encode_json(as_json([actual])) == encode_json(as_json([expected]))
    assert (np.array(sizes) >= row_sizes([actual])).all(), "The leader would reject the whole batch for a large row."


@pytest.mark.parametrize("kind", LEAVES, ids=str)
def test_single_values_are_stored_as_by_the_general_conversion(kind: pa.DataType) -> None:
    compare(kind, VALUES)


@pytest.mark.parametrize("kind", VECTOR_TYPES, ids=str)
def test_vectors_are_stored_as_by_the_general_conversion(kind: pa.DataType) -> None:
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
    """Generates values of which many pass the fast check."""
    kind = column.storage
    if pa.types.is_struct(kind):
        fields = {child.field.name: values_for(child) for child in column.children}
        return st.fixed_dictionaries(fields) | st.fixed_dictionaries({}, optional=fields | {"unknown": st.just(1)})
    if pa.types.is_map(kind):
        keys = st.sampled_from(["a", "é", 1, None])
        items = values_for(column.children[0].children[1])
        return st.dictionaries(keys, items, max_size=2) | st.lists(st.tuples(keys, items), max_size=2)
    check = fast_check(column)
    fitting = st.sampled_from([None, *(value for value in (*VALUES, *VECTORS) if check(value) is not None)])
    if column.children:
        items = values_for(column.children[0])
        return fitting | st.lists(items, max_size=3) | st.tuples(items, items)
    return st.booleans().flatmap(lambda fits: fitting if fits else fitting | GENERATED_VALUES)


@pytest.mark.slow
@settings(max_examples=3 * settings().max_examples)
@given(st.recursive(st.sampled_from(LEAVES + VECTOR_TYPES), containers_of, max_leaves=3), st.data())
def test_generated_values_are_stored_as_by_the_general_conversion(kind: pa.DataType, data: st.DataObject) -> None:
    compare(kind, data.draw(st.lists(values_for(ColumnType(pa.field("x", kind))), min_size=3, max_size=6)))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (pa.bool_(), np.True_),
        (pa.int8(), np.int64(1)),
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
def test_common_value_does_not_need_the_general_conversion(kind: pa.DataType, value: Any) -> None:
    assert fast_check(ColumnType(pa.field("x", kind)))(value) is not None
    assert check_row_writer(typed_schema({"x": kind}), [{"x": value}]) == (codec.NAME == "compiled")


def test_copy_shares_no_mutable_value() -> None:
    floats = pa.list_(pa.float32())
    kind = pa.struct({"long": floats, "vector": floats, "map": pa.map_(pa.string(), floats)})
    value: Any = {"long": [0.5] * 9, "vector": np.ones(1, "f4"), "map": {"a": [0.5]}}
    copy, _ = fast_check(ColumnType(pa.field("x", kind)))(value)
    for inner in (value["long"], value["vector"], value["map"]["a"]):
        inner[0] = 0
    value["map"].clear()
    value.clear()
    assert pa.array([copy], kind).to_pylist() == [{"long": [0.5] * 9, "vector": [1], "map": [("a", [0.5])]}]
