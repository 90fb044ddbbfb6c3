"""A CPU tensor is written as the same NumPy array is. The tests also use the real PyTorch if it is installed."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from datetime import date, datetime
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import apply_stage
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.tensors import Tensor, tensor_factory

MATRIX = np.array([[0.5, 1.0, 1.5], [2.0, 2.5, 3.0]], np.float32)
SCHEMA = pa.schema(
    {
        "tokens": pa.list_(pa.int32()),
        "vector": pa.list_(pa.float32(), 3),
        "matrix": pa.list_(pa.list_(pa.float64())),
        "transposed": pa.fixed_shape_tensor(pa.float32(), [3, 2]),
        "stacked": pa.fixed_shape_tensor(pa.float32(), [2, 3]),
        "loss": pa.float64(),
        "label": pa.int8(),
        "flag": pa.bool_(),
        "struct": pa.struct({"scores": pa.list_(pa.float32()), "best": pa.int64()}),
        "map": pa.map_(pa.string(), pa.list_(pa.int64())),
        "pairs": pa.map_(pa.int64(), pa.int64()),
        "json": pa.json_(),
    }
)


@pytest.fixture(params=["stand-in", "torch"])
def tensor(request) -> Any:
    return tensor_factory(request.param)


def array(values: Any, **options: Any) -> Any:
    """Returns the NumPy value that stands for a tensor."""
    return np.asarray(values)[()]


def new_row(tensor: Any) -> dict[str, Any]:
    return {
        "tokens": tensor([1, 2, 3]),
        "vector": tensor(MATRIX[0], dtype="bfloat16"),
        "matrix": tensor(MATRIX, requires_grad=True),
        "transposed": tensor(MATRIX.T),
        "stacked": [tensor(row, requires_grad=True) for row in MATRIX],
        "loss": tensor(0.25, requires_grad=True),
        "label": tensor(7),
        "flag": tensor(True),
        "struct": {"scores": [tensor(0.5), tensor(1.5)], "best": tensor(1)},
        "map": {"a": tensor([2**62 + 1])},
        "pairs": [tensor([1, 2])],
        "json": {"scores": tensor(MATRIX), "best": tensor(1)},
    }


def stored(env: Env, topic: str) -> list[dict[str, Any]]:
    table = pa.concat_tables(env.consumer(topic).iter_batches(stop_at="latest"))
    return table.drop_columns(["topic", "partition", "offset", "timestamp"]).to_pylist()


def test_row_of_tensors_is_stored_as_a_row_of_arrays_on_every_route(env: Env, tensor):
    topic = env.topic(schema=SCHEMA)
    producer = env.default_producer
    row = new_row(tensor)
    columns = {name: [value] for name, value in row.items()}
    frame = pd.DataFrame({name: np.fromiter(values, object) for name, values in columns.items()})
    producer.produce(topic, new_row(array)).result(TIMEOUT)
    producer.produce(topic, row).result(TIMEOUT)
    for data in ([row], columns, frame):
        producer.produce_batch(topic, data).result(TIMEOUT)
    expected, *rows = stored(env, topic)
    assert expected["tokens"] == [1, 2, 3] and rows == [expected] * 4


def test_tensor_is_a_column_of_a_batch_and_of_the_result_of_a_stage(env: Env, tensor):
    def new_batch(tensor: Any) -> dict[str, Any]:
        return {
            "tokens": tensor([[1, 2], [3, 4]]),
            "vector": tensor(MATRIX, dtype="bfloat16"),
            "transposed": tensor(np.stack([MATRIX, -MATRIX]).transpose(0, 2, 1)),
            "loss": tensor([0.25, np.nan], requires_grad=True),
            "flag": tensor([True, False]),
        }

    topic = env.topic(schema=SCHEMA)
    for batch in (new_batch(array), new_batch(tensor)):
        env.default_producer.produce_batch(topic, batch).result(TIMEOUT)
    rows = stored(env, topic)
    assert [row["loss"] for row in rows] == [0.25, None] * 2 and rows[2:] == rows[:2]
    result = apply_stage(lambda _: new_batch(tensor), pa.table({"n": [1, 2]}), target_schema=SCHEMA)
    assert result.select(SCHEMA.names).to_pylist() == rows[:2]


def test_tensor_can_be_modified_after_the_call(env: Env, tensor):
    topic = env.topic(schema={"tokens": list[int]})
    producer = env.producer(linger_ms=10_000)
    memory = np.array([[1, 2]])
    producer.produce(topic, {"tokens": tensor(memory[0])})
    producer.produce_batch(topic, {"tokens": tensor(memory)})
    memory[:] = 0
    assert producer.flush(TIMEOUT) == 0
    assert stored(env, topic) == [{"tokens": [1, 2]}] * 2


@pytest.mark.parametrize(
    ("values", "options"), [([1, 2], {"is_on_cpu": False}), ([1.5, 2.0], {}), ([2**40, 1], {})], ids=str
)
def test_unfit_tensor_is_rejected_with_its_field(env: Env, tensor, values, options):
    topic = env.topic(schema={"tokens": list[np.int32], "meta": {"ids": list[np.int32]}})
    producer = env.default_producer
    row = tensor(values, **options)
    for write, data, field in (
        (producer.produce, {"tokens": row}, "tokens"),
        (producer.produce, {"meta": {"ids": row}}, "meta.ids"),
        (producer.produce_batch, {"tokens": [tensor([1]), row]}, "tokens"),
        (producer.produce_batch, [{"tokens": row}], "tokens"),
        (producer.produce_batch, {"tokens": tensor([values], **options)}, "tokens"),
    ):
        with pytest.raises(errors.SchemaMismatch) as raised:
            write(topic, data)
        assert raised.value.field == field


def test_sparse_tensor_is_rejected(env: Env):
    torch = pytest.importorskip("torch")
    with pytest.raises(errors.SchemaMismatch):
        env.default_producer.produce(env.topic(schema={"v": list[float]}), {"v": torch.ones(2).to_sparse()})


@dataclass
class Prediction:
    scores: Any


def test_serializers_and_queues_accept_tensors(env: Env, tensor):
    scores = tensor(MATRIX, requires_grad=True)
    topic = env.topic()
    env.producer(value_serializer="json").produce(topic, [scores[0], Prediction(tensor(1))]).result(TIMEOUT)
    assert [message.value for message in env.read(topic)] == [b'[[0.5,1.0,1.5],{"scores":1}]']

    topic = env.topic(config={"retention.ms": -1})
    producer = env.producer(value_serializer="numpy")
    producer.produce(topic, scores, timestamp=tensor(1_700_000_000_000)).result(TIMEOUT)
    (message,) = env.read(topic, value_deserializer="numpy")
    assert (message.value.tolist(), message.timestamp) == (MATRIX.tolist(), 1_700_000_000_000)

    queue = rayqueue.Queue(name=unique_name("queue"), format="json", bootstrap_servers=env.servers)
    queue.put({"scores": scores})
    assert queue.get(timeout=TIMEOUT) == {"scores": MATRIX.tolist()}
    with pytest.raises(errors.SerializationError):
        queue.put(tensor(MATRIX, is_on_cpu=False))


def test_schema_of_a_dataframe_follows_its_tensors(env: Env, tensor):
    def schema_of(tensor: Any) -> pa.Schema:
        cells = {"tokens": tensor(np.array([1], np.int32)), "meta": {"loss": tensor(0.5)}}
        frame = pd.DataFrame({name: np.fromiter([cell], object) for name, cell in cells.items()})
        return env.admin.describe_topic(env.topic(schema=frame)).schema

    assert schema_of(tensor) == schema_of(array)


@pytest.mark.parametrize("library", ["stand-in", "torch"])
def test_torch_batch_can_be_written_again(env: Env, library: str, monkeypatch):
    if library == "stand-in":
        monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(from_numpy=Tensor))
    kind = type(tensor_factory(library)([1]))
    columns = {
        "tokens": pa.array([[1, 2, 3], []], pa.list_(pa.int32())),
        "sentences": pa.array([[[2**62 + 1], [2, 3]], [[]]], pa.large_list(pa.list_(pa.int64()))),
        "boxes": pa.array([[], [[1, 2], [3, 4]]], pa.list_(pa.list_(pa.float32(), 2))),
        "pair": pa.array([[[True], []], [[], [False]]], pa.list_(pa.list_(pa.bool_()), 2)),
        "times": pa.array([[datetime(2026, 1, 1)], []], pa.list_(pa.timestamp("ms"))),
        "day": pa.array([date(2026, 1, 1), date(1900, 1, 1)]),
        "at": pa.array([datetime(2026, 1, 1)] * 2, pa.timestamp("us", "UTC")),
        "score": pa.array([0.5, None], pa.float16()),
        "id": pa.array([2**64 - 1, 0], pa.uint64()),
        "image": pa.FixedShapeTensorArray.from_numpy_ndarray(np.stack([MATRIX, -MATRIX])),
    }
    table = pa.table(columns)
    source, target = (env.topic(schema=table.schema) for _ in range(2))
    env.write_table(source, table)
    options = {"columns": [*columns, "timestamp"], "batch_format": "torch", "bootstrap_servers": env.servers}
    with rayqueue.train_iterator(source, 2, **options) as batches:
        (batch,) = batches
    assert [(type(row), len(row)) for row in batch["tokens"]] == [(kind, 3), (kind, 0)]
    env.default_producer.produce_batch(target, batch).result(TIMEOUT)
    env.default_producer.produce_batch(target, [{name: batch[name][0] for name in batch}]).result(TIMEOUT)
    rows = stored(env, source)
    assert stored(env, target) == [*rows, rows[0]]
