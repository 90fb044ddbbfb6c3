"""The division of large inputs, with a limit that is small enough for a fast test."""

from __future__ import annotations

from typing import Any
from unittest import mock

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from rayqueue import AdminClient, Consumer, Producer
from rayqueue.client.conversion import large_inputs
from rayqueue.client.conversion.large_inputs import divide
from rayqueue.errors import SchemaMismatch
from rayqueue.testing import InProcessCluster
from tests.support.tensors import Tensor

LIMIT = 100_000
ROWS = 1000
TEXT = "x" * 1000
TEXTS = [TEXT] * ROWS
SHARED = pa.array(TEXTS).dictionary_encode()
OFFSETS = pa.array(range(ROWS + 1), pa.int32())

# Each input has about 1 MB after its conversion.
INPUTS = {
    "chunks": pa.table({"a": pa.chunked_array([TEXTS[:10]] * 100)}),
    "repeated chunk": pa.concat_tables([pa.table({"a": TEXTS[:10]})] * 100),
    "views": pa.table({"a": pa.array(TEXTS, pa.string_view())}),
    "dictionary": pa.record_batch({"a": SHARED}),
    "large dictionary": pa.table({"a": pa.array([f"{TEXT}{row}" for row in range(ROWS)]).dictionary_encode()}),
    "runs": pa.table({"a": pc.run_end_encode(pa.array(TEXTS))}),
    "struct": pa.table({"a": pa.StructArray.from_arrays([SHARED], ["b"])}),
    "list": pa.table({"a": pa.ListArray.from_arrays(OFFSETS, SHARED)}),
    "map": pa.table({"a": pa.MapArray.from_arrays(OFFSETS, pa.array(["k"] * ROWS), SHARED)}),
    "tensor": pa.table({"a": pa.FixedShapeTensorArray.from_numpy_ndarray(np.zeros((ROWS, 25, 40), np.uint8))}),
    "rows": [{"a": {"b": [TEXT]}}] * ROWS,
    "objects": {"a": np.array(TEXTS, object)},
    "numbers": {"a": np.zeros((ROWS, 125))},
    "strings in pandas": pd.DataFrame({"a": TEXTS}),
    "categories in pandas": pd.DataFrame({"a": pd.Categorical(TEXTS)}),
    "Arrow in pandas": pd.DataFrame({"a": pd.arrays.ArrowExtensionArray(SHARED)}),
}


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_inputs, "MAX_PART_BYTES", LIMIT)


@pytest.mark.parametrize("name", INPUTS)
def test_parts_are_measured_by_their_size_after_the_conversion(name: str) -> None:
    lengths = [len(part["a"] if isinstance(part, dict) else part) for part in divide(INPUTS[name])]
    assert sum(lengths) == ROWS
    assert 10 <= len(lengths) <= 25


def test_columns_of_a_small_plain_table_are_not_measured() -> None:
    table = pa.table({"a": range(ROWS), "b": [["é"]] * ROWS})
    with mock.patch.object(large_inputs, "_arrow_size", return_value=0) as measure:
        assert list(divide(table)) == [table]
    assert measure.call_count == 0


def test_rows_of_different_sizes_are_divided_again() -> None:
    table = pa.table({"a": [""] * 10_000 + TEXTS})
    parts = list(divide(table))
    assert pa.concat_tables(parts) == table
    assert max(part.nbytes for part in parts) <= LIMIT


@pytest.mark.parametrize("data", [None, {"a": TEXTS}, {"a": np.array(TEXTS), "b": np.zeros(1)}])
def test_invalid_data_is_left_to_the_conversion(data: Any) -> None:
    (part,) = divide(data)
    assert part is data


def test_divided_table_is_validated_as_a_whole_and_keeps_its_order(tmp_path) -> None:
    with InProcessCluster(tmp_path) as cluster:
        servers = {"bootstrap_servers": cluster.bootstrap_servers}
        with AdminClient(**servers) as admin:
            admin.create_topic("t", partitions=3, schema={"id": pa.int16(), "a": str})
        with Producer(**servers) as producer:
            with pytest.raises(SchemaMismatch):
                producer.produce_batch("t", pa.table({"id": [*range(ROWS - 1), 1 << 20], "a": TEXTS}))
            ((_, base_offset, count),) = producer.produce_batch("t", pa.table({"id": range(ROWS), "a": TEXTS})).result()
        assert (base_offset, count) == (0, ROWS)
        with Consumer("t", auto_offset_reset="earliest", stop_at="latest", **servers) as consumer:
            assert [message.value["id"] for message in consumer] == list(range(ROWS))


def test_tensor_in_a_row_counts_with_its_size():
    assert large_inputs.estimate_size([{"image": Tensor(np.zeros(1000, np.uint8))}]) == (1, 1000)
