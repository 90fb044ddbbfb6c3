"""Batches as tensors, without PyTorch: all that is used of it is `from_numpy`, which wraps an array."""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from rayqueue.data.batch_formats import converter
from rayqueue.errors import ConfigError, SchemaMismatch

Convert = Callable[[pa.Table], dict[str, Any]]


@pytest.fixture
def tensors(monkeypatch: pytest.MonkeyPatch) -> Convert:
    """What makes batches of tensors, each of which is the array that it would wrap."""
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(from_numpy=lambda array: array))
    return converter("torch")


def test_tensors_have_their_column_s_type_and_shape(tensors: Convert) -> None:
    schema = pa.schema([("x", pa.float32()), ("v", pa.list_(pa.int16(), 3)), ("b", pa.bool_())])
    batch = tensors(pa.table([[1, None], [[1, 2, 3], [4, 5, 6]], [True, False]], schema=schema))
    assert {name: (array.dtype, array.shape) for name, array in batch.items()} == {
        "x": (np.float32, (2,)),
        "v": (np.int16, (2, 3)),
        "b": (np.bool_, (2,)),
    }
    assert batch["x"][0] == 1 and np.isnan(batch["x"][1])
    assert batch["v"].tolist() == [[1, 2, 3], [4, 5, 6]] and batch["b"].tolist() == [True, False]


def test_times_are_numbers_in_the_unit_of_their_column(tensors: Convert) -> None:
    schema = pa.schema([("at", pa.timestamp("ms", "UTC")), ("took", pa.duration("us"))])
    batch = tensors(pa.table([[datetime(1970, 1, 2)], [timedelta(seconds=3)]], schema=schema))
    assert {name: (array.dtype, array.tolist()) for name, array in batch.items()} == {
        "at": (np.int64, [86_400_000]),
        "took": (np.int64, [3_000_000]),
    }


def test_a_tensor_is_a_copy_that_can_be_written_to(tensors: Convert) -> None:
    table = pa.table({"n": [1, 2], "v": pa.array([[1.0], [2.0]], pa.list_(pa.float64(), 1))})
    for array in tensors(table).values():
        array += 1
        assert array.ravel().tolist() == [2, 3]
    assert table["n"].to_pylist() == [1, 2] and table["v"].to_pylist() == [[1.0], [2.0]]


@pytest.mark.parametrize(
    "column",
    [
        pa.array([1, None]),
        pa.array([True, None]),
        pa.array([0, None], pa.timestamp("us")),
        pa.array([[1], None], pa.list_(pa.int8(), 1)),
        pa.array(["a", "b"]),
    ],
    ids=lambda value: str(value.type) if isinstance(value, pa.Array) else "",
)
def test_what_no_tensor_can_hold_is_refused(tensors: Convert, column: pa.Array) -> None:
    with pytest.raises(SchemaMismatch):
        tensors(pa.table({"c": column}))


def test_without_pytorch_the_format_is_refused_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)  # importing it fails
    with pytest.raises(ConfigError):
        converter("torch")
