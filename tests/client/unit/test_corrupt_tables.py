"""The producer rejects a table whose offsets or indices leave its buffers, before anything follows them."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue.client.conversion.large_inputs import divide
from rayqueue.client.conversion.rows import RowValidator
from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.errors import SchemaMismatch
from tests.support.corrupt_arrays import CONTAINERS, TYPES_WITH_OFFSETS, with_offsets
from tests.support.schemas import typed_schema

FAR = 2**31 - 1


@pytest.fixture(autouse=True, params=[1 << 20, 0], ids=["small", "large"])
def table_size(request, monkeypatch):
    monkeypatch.setattr("rayqueue.client.conversion.integrity._MAX_FULLY_VALIDATED_BYTES", request.param)


def convert(data: object, kind: pa.DataType) -> pa.RecordBatch:
    return TableConverter(typed_schema({"x": kind}), "t").convert(data, 0)


def assert_rejected(data: object, kind: pa.DataType) -> None:
    with pytest.raises(SchemaMismatch) as caught:
        convert(data, kind)
    assert caught.value.field == "x"


@pytest.mark.parametrize("kind", TYPES_WITH_OFFSETS, ids=str)
def test_invalid_inner_offset_is_rejected_at_every_depth(kind):
    for outer in CONTAINERS:
        for inner in CONTAINERS:
            valid = outer(inner(with_offsets(kind, [0, 1, 2, 3, 4])))
            assert convert(pa.table({"x": valid}), valid.type)["x"].equals(valid)
            for offset in (-1, 0, FAR):
                assert_rejected(pa.table({"x": outer(inner(with_offsets(kind, [0, 1, offset, 3, 4])))}), valid.type)


@pytest.mark.parametrize("kind", TYPES_WITH_OFFSETS, ids=str)
def test_slice_that_ends_at_an_invalid_offset_is_rejected(kind):
    assert_rejected(pa.table({"x": with_offsets(kind, [0, 1, FAR, 3, 4])})[:2], kind)


def test_corrupt_chunk_is_rejected_in_a_data_frame_and_in_an_extension_type():
    chunks = [with_offsets(pa.string(), [0, 1, offset, 3, 4]) for offset in (2, FAR)]
    assert_rejected(pd.DataFrame({"x": pd.arrays.ArrowExtensionArray(pa.chunked_array(chunks))}), pa.string())
    assert_rejected(pa.table({"x": pa.json_().wrap_array(chunks[1])}), pa.json_())


def test_corrupt_array_is_rejected_as_the_value_of_a_row():
    kind = pa.list_(pa.binary())
    items = with_offsets(pa.binary(), [0, 1, FAR, 3, 4])
    for value in items, items[:2], pa.chunked_array([items]):
        assert_rejected([{"x": value}], kind)
        with pytest.raises(SchemaMismatch):
            RowValidator(typed_schema({"x": kind}), "t").validate_record({"x": value}, None)


def test_invalid_dictionary_and_view_are_rejected():
    values = with_offsets(pa.string(), [0, 1, FAR, 3, 4])
    assert_rejected(pa.table({"x": pa.DictionaryArray.from_arrays([1], values)}), pa.string())
    assert_rejected(pa.table({"x": pa.DictionaryArray.from_arrays([7], ["a"], safe=False)}), pa.string())
    view = pa.py_buffer(np.array([20, 0, 0, 1 << 30], np.int32))  # A length, a prefix, a buffer and a position in it.
    views = pa.Array.from_buffers(pa.binary_view(), 1, [None, view, pa.py_buffer(bytes(20))])
    assert_rejected(pa.table({"x": views}), pa.binary())


def test_empty_list_array_with_an_invalid_offset_is_rejected():
    column = pa.ListArray.from_arrays([0, 0], with_offsets(pa.list_(pa.int8()), [FAR]))
    assert_rejected(pa.table({"x": column}), column.type)


def test_fixed_size_list_that_starts_beyond_its_items_is_rejected():
    kind = pa.list_(pa.int8(), 2)
    try:
        table = pa.table({"x": pa.Array.from_buffers(kind, 1, [None], offset=9, children=[pa.array([1, 2], "int8")])})
    except pa.ArrowInvalid:
        pytest.skip("This version of pyarrow cannot create such an array.")
    assert_rejected(table, kind)


def test_items_outside_a_slice_are_checked_only_for_a_cast():
    table = pa.table({"x": pa.ListArray.from_arrays([0, 1, 4], with_offsets(pa.binary(), [0, 1, FAR, 3, 4]))[:1]})
    assert convert(table, pa.list_(pa.binary()))["x"].to_pylist() == [[b"a"]]
    assert_rejected(table, pa.list_(pa.string()))


def test_size_estimate_does_not_follow_invalid_list_views(monkeypatch):
    monkeypatch.setattr("rayqueue.client.conversion.large_inputs.MAX_PART_BYTES", 1)
    offsets, sizes = np.array([0, 0], np.int32), np.array([1, 1], np.int32)
    views = pa.ListViewArray.from_arrays(offsets, sizes, pa.array([1]))
    offsets[1] = 1 << 30
    with pytest.raises(pa.ArrowInvalid):
        list(divide(pa.table({"x": views})))
