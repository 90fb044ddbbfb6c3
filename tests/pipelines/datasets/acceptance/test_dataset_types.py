"""With `create_topic(schema=ds.schema())`, a Ray dataset is read back in the form in which it was written."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import ray.data

import rayqueue
from rayqueue import errors
from tests.support.column_samples import IMAGES, SUPPORTED
from tests.support.env import Env
from tests.support.pickles import malicious_pickle

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture(scope="module", autouse=True)
def quiet(ray_connection: None) -> None:
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.CRITICAL)


def write(env: Env, dataset: ray.data.Dataset, schema: Any = None) -> str:
    topic = env.topic(schema=schema or dataset.schema())
    rayqueue.write_topic(dataset, topic, concurrency=1, bootstrap_servers=env.servers)
    return topic


def read(env: Env, topic: str, columns: list[str], **options: Any) -> ray.data.Dataset:
    return rayqueue.read_topic(topic, columns=columns, override_num_blocks=1, bootstrap_servers=env.servers, **options)


def objects() -> ray.data.Dataset:
    class Box:  # Ray pickles a local class by value.
        def __init__(self, number: int) -> None:
            self.number = number

    return ray.data.from_items([{"x": Box(1)}, {"x": Box(2)}], override_num_blocks=1)


DATASETS: dict[str, Callable[[], ray.data.Dataset]] = {
    "embedding": lambda: ray.data.from_numpy(np.arange(32, dtype="f4").reshape(2, 16)),
    "image": lambda: ray.data.from_numpy(IMAGES),
    "ragged image": lambda: ray.data.from_items([{"x": IMAGES[0]}, {"x": IMAGES[1, :3]}], override_num_blocks=1),
    "Arrow tensor": lambda: ray.data.from_arrow(pa.table({"x": pa.FixedShapeTensorArray.from_numpy_ndarray(IMAGES)})),
    "pandas numbers": lambda: ray.data.from_pandas(pd.DataFrame({"x": [1.0, 2.0]})),
    "pandas tensor": lambda: ray.data.from_pandas(pd.DataFrame({"x": list(IMAGES)})),
    "pandas ragged tensor": lambda: ray.data.from_pandas(pd.DataFrame({"x": [IMAGES[0], IMAGES[1, :3]]})),
    "Python object": objects,
}


@pytest.mark.parametrize("name", DATASETS)
def test_batch_has_the_same_form(env: Env, name: str):
    dataset = DATASETS[name]().materialize()
    (expected,) = dataset.take_batch(2).values()
    (actual,) = read(env, write(env, dataset), dataset.columns(), allow_pickle=True).take_batch(2).values()
    assert (actual.shape, actual.dtype) == (expected.shape, expected.dtype)
    for left, right in zip(actual, expected, strict=True):
        if name == "Python object":
            assert vars(left) == vars(right)
        else:
            np.testing.assert_array_equal(left, right, strict=True)


def test_all_types_round_trip(env: Env):
    table = pa.table({name: column for name, column in SUPPORTED.items() if not name.endswith("_view")})
    table = table.select([field.name for field in table.schema if "dictionary" not in str(field.type)])
    dataset = read(env, write(env, ray.data.from_arrow(table)), table.column_names, allow_pickle=True)
    assert dataset.schema().base_schema == table.schema
    (block,) = ray.get(dataset.to_arrow_refs())
    assert [name for name in table.column_names if not block[name].equals(table[name])] == []


def test_views_are_read_as_plain_strings(env: Env):
    """Ray Data does not support views."""
    table = pa.table({"x": SUPPORTED["string_view"]})
    topic = env.topic(schema=table.schema)
    env.write_table(topic, table)
    assert read(env, topic, ["x"]).take_all() == table.to_pylist()


def test_pandas_dtypes_round_trip(env: Env):
    days = pd.to_datetime(["2026-01-01", None, "2026-01-03"])
    frame = pd.DataFrame(
        {
            "text": ["a", None, "ü"],
            "string": pd.array(["a", None, "c"], "string"),
            "category": pd.Categorical(["b", None, "b"], ["c", "b"]),
            "ordered": pd.Categorical(["high", "low", None], ["low", "medium", "high"], ordered=True),
            "number_category": pd.Categorical([3, 1, 3]),
            "nullable_int": pd.array([1, None, 2**53 + 1], "Int64"),
            "nullable_float": pd.array([1.5, None, 2], "Float32"),
            "nullable_bool": pd.array([True, None, False], "boolean"),
            "no_values": pd.array([None] * 3, "Int8"),
            "arrow": pd.array([[1], None, []], pd.ArrowDtype(pa.list_(pa.int8()))),
            "time": days,
            "zoned": days.tz_localize("Europe/Berlin"),
            "delta": days - days[0],
            "period": days.to_period("M"),
            "interval": pd.interval_range(0, 3),
        }
    )
    topic = write(env, ray.data.from_pandas(frame))
    # Ray Data chooses the dtypes for Arrow blocks, so the reference is the same data in Arrow.
    # A dataset has the values of a categorical column.
    table = pa.Table.from_pandas(frame).replace_schema_metadata()
    kinds = [kind.value_type if pa.types.is_dictionary(kind) else kind for kind in table.schema.types]
    expected = ray.data.from_arrow(table.cast(pa.schema(zip(table.column_names, kinds, strict=True)))).to_pandas()
    actual = read(env, topic, list(frame)).to_pandas()
    pd.testing.assert_frame_equal(actual, expected)
    consumed = next(env.consumer(topic).iter_batches("pandas", columns=list(frame)))
    converted = {name: frame[name].dtype for name in ("string", "nullable_float", "arrow")}
    pd.testing.assert_frame_equal(consumed.astype(converted), frame)


@pytest.mark.skipif(pd.Series(["text"]).dtype == object, reason="Before pandas 3, the dtype object means text.")
def test_pandas_objects_need_an_arrow_schema(env: Env):
    dataset = ray.data.from_pandas(pd.DataFrame({"tags": [["a"], []], "data": [b"\xff", b""]}))
    with pytest.raises(errors.SchemaMismatch):
        env.topic(schema=dataset.schema())
    schema = dataset.map_batches(lambda table: table, batch_format="pyarrow").schema()
    assert read(env, write(env, dataset, schema), ["tags", "data"]).take_all() == dataset.take_all()


def test_blocks_with_other_types_than_the_dataset(env: Env):
    """Ray Data infers the types of each block, so a block with one image has a fixed shape."""
    images = [IMAGES[0], IMAGES[1, :3]]
    rows = [{"image": images[0], "object": 1}, {"image": images[1], "object": range(2)}]
    schema = ray.data.from_items(rows, override_num_blocks=1).schema()
    topic = write(env, ray.data.from_items(rows, override_num_blocks=2), schema)
    actual = sorted(read(env, topic, schema.names, allow_pickle=True).take_all(), key=lambda row: -len(row["image"]))
    np.testing.assert_equal(actual, rows)


def test_stream_returns_tensors_and_objects(env: Env, group: str):
    dataset = objects().map(lambda row: {**row, "image": np.full((2, 3), row["x"].number, "u1")}).materialize()
    stream = rayqueue.stream_topic(
        write(env, dataset), group, trigger="available_now", allow_pickle=True, bootstrap_servers=env.servers
    )
    (batch,) = (micro_batch.take_batch(2) for micro_batch in stream)
    assert batch["image"].shape == (2, 2, 3) and [box.number for box in batch["x"]] == [1, 2]


def test_objects_stay_pickled_without_the_option(env: Env, tmp_path):
    marker, kind = tmp_path / "executed", objects().schema().types[0]
    table = pa.table({"x": kind.wrap_array(pa.array([malicious_pickle(marker)], pa.large_binary()))})
    dataset = read(env, write(env, ray.data.from_arrow(table)), ["x"])
    assert dataset.map_batches(lambda batch: batch).take_all() == [{"x": malicious_pickle(marker)}]
    copy = write(env, dataset)
    assert not marker.exists()
    assert read(env, copy, ["x"], allow_pickle=True).take_all() == [{"x": None}] and marker.exists()
