"""A table accepts no value that a row rejects, and both store the same. `docs/reference/values.md` has the rules."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue.client.conversion.dict_columns import as_columns
from rayqueue.client.conversion.rows import RowValidator, to_columns
from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.errors import SchemaMismatch
from tests.support.schemas import typed_schema

SIXTEEN = "0123456789abcdef"
MATRIX = pa.fixed_shape_tensor(pa.int64(), [2, 2])


def column(value: Any, kind: pa.DataType | None = None) -> pa.Array:
    if isinstance(kind, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(kind, column(value, kind.storage_type))
    return pa.array([value], kind)


# The reference has separate rules for NaN, for times without a zone, and for the null fields of a struct.
SOURCES = [
    *map(column, (True, 1, -1, 70_000, 2**24 + 1, 2**60 + 1, 1.0, 1.5, 2.0**60, 1e300, Decimal("0.10"), Decimal(1))),
    *(column(1, kind) for kind in (pa.uint8(), pa.int32(), pa.float32(), pa.bool8())),
    *(column(text, kind) for text in (SIXTEEN, "1") for kind in (pa.string(), pa.large_string(), pa.string_view())),
    *(column(data, kind) for data in (b"1", b"\xff") for kind in (pa.binary(), pa.large_binary(), pa.binary_view())),
    *(column(SIXTEEN.encode(), kind) for kind in (pa.binary(), pa.binary(16), pa.uuid())),
    *(column(value).dictionary_encode() for value in (SIXTEEN, b"1", 1)),
    column('"0123456789abcd"', pa.json_()),
    *map(column, (date(2026, 1, 1), datetime(2026, 1, 1, 0, 0, 0, 5, UTC), time(1), timedelta(microseconds=1))),
    *map(column, ([1, 2], [1, None], [1.5, 2], [True, False], ["a", "b"], [1, 2, 3, 4], [[1, 2], [3, 4]])),
    *(column([1, 2], kind) for kind in (pa.large_list(pa.int64()), pa.list_(pa.int8(), 2))),
    *map(column, ({"a": 1}, {"b": 1}, {"a": "x"})),
]
TARGETS = [
    *(pa.bool_(), pa.bool8(), pa.int8(), pa.uint64(), pa.float16(), pa.float32(), pa.float64(), pa.decimal128(5, 2)),
    *(pa.string(), pa.string_view(), pa.dictionary(pa.int32(), pa.string()), pa.large_binary(), pa.binary(16)),
    *(pa.uuid(), pa.json_(), pa.date32(), pa.timestamp("s"), pa.timestamp("ms", "UTC"), pa.time32("s")),
    *(pa.duration("s"), pa.list_(pa.int64()), pa.list_(pa.float32(), 2), MATRIX, pa.struct({"a": pa.int64()})),
    pa.map_(pa.string(), pa.int64()),
]
# Each container has a function for a column and one for a type.
CONTAINERS: dict[str, tuple[Callable[[pa.Array], pa.Array], Callable[[pa.DataType], pa.DataType]]] = {
    "plain": (lambda array: array, lambda kind: kind),
    "list": (lambda array: pa.ListArray.from_arrays([0, 1], array), pa.list_),
    "struct": (lambda array: pa.StructArray.from_arrays([array], ["f"]), lambda kind: pa.struct({"f": kind})),
    "map": (lambda array: pa.MapArray.from_arrays([0, 1], ["k"], array), lambda kind: pa.map_(pa.string(), kind)),
}


class Topic:
    """A topic with the column `x`. Its methods return the stored column, or None if the value is rejected."""

    def __init__(self, kind: pa.DataType) -> None:
        self._schema = typed_schema({"x": kind})
        self._validator = RowValidator(self._schema, "t")
        self._converter = TableConverter(self._schema, "t")

    def store_row(self, value: Any) -> pa.Array | None:
        try:
            return to_columns(self._schema, [self._validator.validate({"x": value})[0]])[0]
        except SchemaMismatch:
            return None

    def store_table(self, data: Any) -> pa.Array | None:
        try:
            return self._converter.convert(as_columns(data), 0)["x"]
        except SchemaMismatch:
            return None


def check_forms(target: pa.DataType, container: str) -> None:
    wrap_column, wrap_type = CONTAINERS[container]
    topic = Topic(wrap_type(target))
    for source in map(wrap_column, SOURCES):
        (value,) = source.to_pylist()
        row = topic.store_row(value)
        assert topic.store_table({"x": [value]}) == row, (value, target)
        for table in (pa.table({"x": source}), pd.DataFrame({"x": pd.arrays.ArrowExtensionArray(source)})):
            stored = topic.store_table(table)
            assert stored is None or stored == row, (source.type, value, target)


@pytest.mark.parametrize("target", [pa.uuid(), pa.json_(), pa.int8(), pa.string(), pa.binary(16), MATRIX], ids=str)
def test_table_accepts_only_what_a_row_accepts(target: pa.DataType) -> None:
    check_forms(target, "plain")


@pytest.mark.slow
@pytest.mark.parametrize("container", CONTAINERS)
def test_table_accepts_only_what_a_row_accepts_for_every_type(container: str) -> None:
    for target in TARGETS:
        check_forms(target, container)


@pytest.mark.parametrize(
    ("value", "target"), [(SIXTEEN, pa.uuid()), (b"1", pa.json_()), ([1, 2, 3, 4], MATRIX)], ids=str
)
def test_numpy_batch_rejects_what_a_row_rejects(value: Any, target: pa.DataType) -> None:
    topic = Topic(target)
    assert topic.store_row(value) is None
    assert topic.store_table({"x": np.array([value])}) is None


@pytest.mark.parametrize(
    ("source", "target"),
    [
        (column(SIXTEEN.encode()), pa.uuid()),
        (column(SIXTEEN.encode(), pa.uuid()), pa.binary()),
        (column("1", pa.string_view()), pa.json_()),
        (column(1, pa.bool8()), pa.bool_()),
    ],
)
def test_table_accepts_the_other_form_of_a_value(source: pa.Array, target: pa.DataType) -> None:
    assert Topic(target).store_table(pa.table({"x": source})) is not None
