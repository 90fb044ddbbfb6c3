"""A column of a dict follows the rules for a table of its library. The tests use Polars and PyTorch if installed."""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import rayqueue
from rayqueue.client.conversion import large_inputs
from rayqueue.errors import SchemaMismatch, StageFailed
from rayqueue.testing import apply_stage
from tests.support.env import TIMEOUT, Env
from tests.support.tensors import tensor_factory
from tests.support.time_zones import NEW_YORK, local_time_zone

NOON = datetime(2026, 1, 31, 12)
ZONED = pa.timestamp("us", "UTC")
VECTOR = pa.list_(pa.float32(), 2)
# The values of a column, and the types to which it is written.
CASES: list[tuple[list[Any], list[Any]]] = [
    ([1, 300, 2**60 + 1, None], [pa.int64(), pa.int8(), pa.float64()]),
    ([0.5, 2.0, float("nan"), None], [pa.float64(), pa.field("x", pa.float32(), nullable=False), pa.int64()]),
    (["a", "b\0", None], [pa.string(), pa.binary(), pa.dictionary(pa.int32(), pa.string())]),
    ([True, False, None], [pa.bool_(), pa.int8()]),
    ([Decimal("1.50"), None], [pa.decimal128(5, 2), pa.int64()]),
    ([NOON, None], [ZONED, pa.timestamp("ms")]),
    ([NOON.replace(tzinfo=UTC), None], [ZONED, pa.timestamp("ms")]),
    ([[1.0, 2.0], [3.0, None], None], [VECTOR, pa.list_(pa.int64())]),
    ([{"at": NOON}, None], [pa.struct({"at": ZONED}), pa.struct({"at": pa.timestamp("us")})]),
]


class ArrowArray:
    """Has only the array interface of Arrow."""

    def __init__(self, array: pa.Array) -> None:
        self.__arrow_c_array__ = array.__arrow_c_array__


class ArrowStream:
    """Has only the stream interface of Arrow."""

    def __init__(self, array: pa.Array) -> None:
        self.__arrow_c_stream__ = pa.chunked_array([array]).__arrow_c_stream__


class ArrayLike:
    """Has only the array interface of NumPy."""

    def __init__(self, array: np.ndarray) -> None:
        self._array = array

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return self._array


def in_arrow(form: Callable[[pa.Array], Any]) -> Callable[[pa.Array], tuple[Any, Any]]:
    return lambda array: (form(array), pa.table({"x": array}))


def in_pandas(form: Callable[[pa.Array], Any]) -> Callable[[pa.Array], tuple[Any, Any]]:
    return lambda array: (form(array), pd.DataFrame({"x": form(array)}))


def in_polars(array: pa.Array) -> tuple[Any, Any]:
    series = pytest.importorskip("polars").Series("x", array)
    return series, series.to_frame()


def in_numpy(array: pa.Array) -> tuple[Any, Any]:
    values = array.to_numpy(zero_copy_only=False)
    return ArrayLike(values), {"x": values}


# Each function returns a column, and the table that has the same column.
FORMS = {
    "array": in_arrow(lambda array: array),
    "chunked": in_arrow(lambda array: pa.chunked_array([array[:1], array[1:]])),
    "array-capsule": in_arrow(ArrowArray),
    "stream-capsule": in_arrow(ArrowStream),
    "series": in_pandas(lambda array: array.to_pandas().set_axis(range(len(array), 0, -1))),
    "objects": in_pandas(lambda array: pd.Series(list(array.to_pandas()), dtype=object)),
    "index": in_pandas(lambda array: pd.Index(array.to_pandas())),
    "nullable": in_pandas(lambda array: array.to_pandas().convert_dtypes().array),
    "backed-by-arrow": in_pandas(pd.arrays.ArrowExtensionArray),
    "categorical": in_pandas(lambda array: array.to_pandas() if array.type.num_fields else pd.Categorical(array)),
    "polars": in_polars,
    "array-like": in_numpy,
}


def store(result: Any, schema: Any, **options: Any) -> pa.Table:
    return apply_stage(lambda _: result, [{"id": 1}], target_schema=schema, **options)


def outcome(result: Any, kind: Any) -> str:
    """Returns the stored values or the rejection, as a text in which NaN equals NaN."""
    try:
        return repr(store(result, pa.schema([kind if isinstance(kind, pa.Field) else ("x", kind)])).to_pylist())
    except (SchemaMismatch, StageFailed) as error:
        return repr(error)


def compare_with_table(form: str, seed: int) -> None:
    generator = random.Random(f"{form} {seed}")
    with local_time_zone(NEW_YORK):
        for values, kinds in CASES:
            column, table = FORMS[form](pa.array([values[0], *generator.choices(values, k=generator.randrange(4))]))
            kind = kinds[seed % len(kinds)]
            assert outcome({"x": column}, kind) == outcome(table, kind), (column, kind)


@pytest.mark.parametrize("form", FORMS)
def test_column_equals_that_of_its_table(form: str) -> None:
    compare_with_table(form, 0)


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_column_equals_that_of_its_table_for_many_values(form: str) -> None:
    for seed in range(1, 7):
        compare_with_table(form, seed)


def test_each_column_keeps_the_rules_of_its_library() -> None:
    nan = np.array([np.nan])
    row = store({"a": pa.array(nan), "p": pd.Series(nan), "n": nan}, dict.fromkeys("apn", float)).to_pylist()
    assert repr(row) == "[{'a': nan, 'p': None, 'n': None}]"
    times = np.array([NOON], "M8[us]")
    with local_time_zone(NEW_YORK):
        assert store({"n": times, "a": pa.nulls(1)}, dict.fromkeys("na", ZONED))["n"][0].as_py().hour == 12
        with pytest.raises(StageFailed) as caught:
            store({"n": times, "a": pa.array(times)}, dict.fromkeys("na", ZONED))
    assert caught.value.__cause__.__cause__.field == "a"


@pytest.mark.parametrize("library", ["stand-in", "torch"])
def test_arrays_with_several_dimensions_join_a_column_of_the_batch(library: str) -> None:
    matrix = np.array([[0.5, 1.0], [1.5, 2.0]], np.float32)
    columns = {
        "masked": np.ma.masked_equal(matrix, 2.0),
        "like": ArrayLike(matrix),
        "tensor": tensor_factory(library)(matrix, requires_grad=True, dtype="bfloat16"),
    }
    rows = apply_stage(
        lambda batch: {"id": batch["id"], **columns},
        {"id": pd.Series([1, 2])},
        target_schema={"id": int, **dict.fromkeys(columns, VECTOR)},
    )
    assert rows.to_pylist()[1] == {"id": 2, "masked": [1.5, None], "like": [1.5, 2.0], "tensor": [1.5, 2.0]}


def test_series_must_have_the_same_index() -> None:
    first, second = pd.Series([1, 2]), pd.Series([20, 10], index=[1, 0])
    with pytest.raises(StageFailed):
        store({"a": first, "b": second}, {"a": int, "b": int})
    assert store({"a": first.array, "b": second.array}, {"a": int, "b": int})["b"].to_pylist() == [20, 10]


def test_named_index_fills_a_column_that_the_dict_lacks() -> None:
    totals = pd.DataFrame({"user": ["a", "b", "a"], "n": [1, 2, 3]}).groupby("user")["n"].sum()
    schema = {"user": str, "n": int}
    assert store({"n": totals}, schema).to_pydict() == {"user": ["a", "b"], "n": [4, 2]}
    assert store({"user": totals.index.str.upper(), "n": totals}, schema)["user"].to_pylist() == ["A", "B"]
    assert store({"n": totals}, {"n": int}).to_pydict() == {"n": [4, 2]}


@pytest.mark.parametrize("short", [[1], pa.array([1]), pd.Series([1])], ids=["list", "arrow", "pandas"])
def test_columns_must_have_the_same_length(short: Any) -> None:
    with pytest.raises(SchemaMismatch):
        store({"a": pd.Series([1, 2]), "b": short}, {"a": int, "b": int})


@pytest.mark.parametrize(
    "value",
    [1, "ab", b"ab", np.int64(1), pa.scalar([1]), {"a": 1}, pd.DataFrame({"a": [1]}), pa.record_batch({"a": [1]})],
    ids=lambda value: type(value).__name__,
)
def test_value_that_is_no_column_is_rejected(value: Any) -> None:
    with pytest.raises(StageFailed) as caught:
        store({"x": value}, {"x": {"a": int}})
    assert caught.value.__cause__.__cause__.field == "x"


def test_objects_of_polars_are_rejected() -> None:
    polars = pytest.importorskip("polars")
    with pytest.raises(StageFailed):
        store({"x": polars.Series([object()], dtype=polars.Object)}, {"x": bytes})


def test_large_dict_is_divided_by_position(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_inputs, "MAX_PART_BYTES", 100)
    values = list(range(10))
    columns = {"a": pa.array(values), "s": pd.Series(values, index=values[::-1]), "c": pd.Categorical(values)}
    columns |= {"l": values, "i": pd.Index(values)}
    stored = store(columns, dict.fromkeys(columns, int))
    assert stored.to_pydict() == dict.fromkeys(columns, values)
    assert stored["a"].num_chunks > 1


def test_producers_write_mixed_columns(env: Env) -> None:
    typed, untyped = env.topic(schema={"id": int, "tag": str}), env.topic()
    columns = {"id": pa.array([2**60 + 1, None]), "tag": pd.Categorical(["a", None])}

    async def produce() -> None:
        async with rayqueue.aio.Producer(bootstrap_servers=env.servers) as producer:
            await (await producer.produce_batch(typed, columns))

    asyncio.run(produce())
    records = {"user": pd.Series(["k"]), "value": pa.array([b"v"])}
    env.producer().produce_batch(untyped, records, key_column="user").result(TIMEOUT)
    rows = rayqueue.read_table(typed, columns=["id", "tag"], bootstrap_servers=env.servers)
    assert rows.to_pydict() == {"id": [2**60 + 1, None], "tag": ["a", None]}
    rows = rayqueue.read_table(untyped, columns=["key", "value"], bootstrap_servers=env.servers)
    assert rows.to_pylist() == [{"key": b"k", "value": b"v"}]


@pytest.mark.slow
def test_arrow_columns_import_no_other_library() -> None:
    program = """
import sys
import pyarrow as pa
from rayqueue.testing import apply_stage

rows = pa.Table.from_arrays([pa.Array.from_buffers(pa.int64(), 1, [None, pa.py_buffer(bytes(8))])], ["id"])
imported = []
for function in (lambda batch: batch, lambda batch: {"id": batch["id"]}):
    apply_stage(function, rows, source_schema=rows.schema, target_schema=rows.schema)
    imported.append({"pandas", "polars", "torch"} & set(sys.modules))
assert imported[0] == imported[1] <= {"pandas"}, imported
"""
    subprocess.run([sys.executable, "-c", program], check=True)
