"""`apply_stage` runs a function as a worker would."""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.testing import apply_stage

ROWS = [{"n": 1}, {"n": 2}, {"n": 3}]
NUMBERS = {"n": int}


@pytest.mark.parametrize("batch_format", ["pyarrow", "numpy", "pandas"])
@pytest.mark.parametrize("rows", [ROWS, {"n": [1, 2, 3]}, pa.Table.from_pylist(ROWS), pd.DataFrame(ROWS)])
def test_results_have_the_types_of_the_target(rows: Any, batch_format: Any) -> None:
    table = apply_stage(lambda batch: batch, rows, target_schema={"n": pa.int8()}, batch_format=batch_format)
    assert table == pa.table({"n": pa.array([1, 2, 3], pa.int8())})


def test_sink_receives_batches_with_the_metadata_columns() -> None:
    batches: list[pa.Table] = []
    assert apply_stage(batches.append, ROWS, batch_size=2).num_rows == 0
    assert batches[0].column_names == ["topic", "partition", "offset", "timestamp", "n"]
    assert [batch["offset"].to_pylist() for batch in batches] == [[0, 1], [2]]


def test_async_class_is_constructed_in_its_loop_and_receives_tensors() -> None:
    class Model:
        def __init__(self, factor: int) -> None:
            self.loop = asyncio.get_running_loop()
            self.factor = factor

        async def __call__(self, batch: Any) -> Any:
            assert self.loop is asyncio.get_running_loop()
            yield {"vector": batch["image"].sum(axis=1) * self.factor}

    source = {"image": pa.fixed_shape_tensor(pa.float64(), (2, 2))}
    options = {"target_schema": {"vector": list[float]}, "batch_format": "numpy", "fn_constructor_args": [3]}
    table = apply_stage(Model, {"image": np.ones((1, 2, 2))}, source_schema=source, **options)
    assert table.to_pylist() == [{"vector": [6.0, 6.0]}]


def test_results_inherit_keys_and_tombstones_are_skipped() -> None:
    rows = [{"key": b"a", "n": 1}, {"key": b"b", "tombstone": True}]
    options = {"source_schema": NUMBERS, "keep_key_and_headers": True, "batch_size": 1}
    table = apply_stage(lambda _: {"value": [b"x"]}, rows, **options)
    assert table.select(["key", "value"]).to_pylist() == [{"key": b"a", "value": b"x"}]


def test_no_rows_need_a_schema() -> None:
    assert apply_stage(len, [], source_schema=NUMBERS, target_schema=NUMBERS).to_pydict() == {"n": []}
    with pytest.raises(errors.SchemaMismatch):
        apply_stage(len, [])


class Broken:
    def __init__(self) -> None:
        raise FileNotFoundError


@pytest.mark.parametrize(
    ("function", "error"),
    [
        (Broken, FileNotFoundError),
        (lambda _: 1 / 0, ZeroDivisionError),
        (lambda _: {"misspelled": [1]}, errors.StageFailed),
        (lambda _: {"n": [0.5]}, errors.SchemaMismatch),
        (lambda _: {"n": [1, None]}, errors.InvalidRecord),
    ],
)
def test_failure_is_raised(function: Any, error: type[Exception]) -> None:
    target = {"target_schema": NUMBERS, "target_key_column": "n", "target_config": {"cleanup.policy": "compact"}}
    with pytest.raises(error):
        apply_stage(function, ROWS, **target)


@pytest.mark.parametrize("name", ["fn_args", "fn_constructor_args"])
def test_mapping_is_not_a_list_of_arguments(name: str) -> None:
    with pytest.raises(errors.ConfigError):
        apply_stage(Broken, ROWS, **{name: {"ada": "Rome"}})
