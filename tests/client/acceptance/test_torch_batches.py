"""`iter_batches` returns tensors as `train_iterator` does. The tests also use the real PyTorch if it is installed."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import TopicPartition, aio, errors
from tests.support.env import TIMEOUT, Env, unique_name

SAMPLES = pa.table(
    {
        "x": pa.array([0.5, 1.5], pa.float32()),
        "vector": pa.array([[1, 2], [3, 4]], pa.list_(pa.int16(), 2)),
        "tokens": [[7], [8, 9]],
    }
)


@pytest.fixture(params=["stand-in", "torch"])
def torch(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "torch":
        pytest.importorskip("torch")
    else:
        monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(from_numpy=lambda array: array))


def topic_with(env: Env, table: pa.Table) -> str:
    topic = env.topic(schema=table.schema)
    env.write_table(topic, table)
    return topic


def as_lists(batch: dict[str, Any]) -> dict[str, list[Any]]:
    return {name: [row.tolist() for row in column] for name, column in batch.items()}


@pytest.mark.usefixtures("torch")
def test_all_readers_return_the_default_columns_without_the_topic(env: Env):
    topic = topic_with(env, SAMPLES)

    async def read() -> list[Any]:
        settings = {"bootstrap_servers": env.servers, "auto_offset_reset": "earliest"}
        async with aio.Consumer(topic, settings, stop_at="latest") as consumer:
            return [batch async for batch in consumer.iter_batches("torch")]

    (blocking,) = env.consumer(topic, stop_at="latest").iter_batches("torch")
    (awaited,) = asyncio.run(read())
    with rayqueue.train_iterator(topic, batch_format="torch", bootstrap_servers=env.servers) as batches:
        (training,) = batches
    times = [message.timestamp for message in env.consumer(topic, stop_at="latest")]
    expected = {"partition": [0, 0], "offset": [0, 1], "timestamp": times, **SAMPLES.to_pydict()}
    assert as_lists(blocking) == as_lists(awaited) == as_lists(training) == expected
    assert blocking["vector"].shape == (2, 2) and isinstance(blocking["tokens"], list)
    blocking["x"] += 1  # The consumer has mapped the file read-only.


@pytest.mark.usefixtures("torch")
def test_selected_columns_and_a_users_column_named_topic_are_kept(env: Env):
    topic = topic_with(env, pa.table({"topic": [3], "x": [0.5]}))
    (default,) = env.consumer(topic, stop_at="latest").iter_batches("torch")
    (of_call,) = env.consumer(topic, stop_at="latest").iter_batches("torch", columns=["x", "topic"])
    (of_consumer,) = env.consumer(topic, stop_at="latest", columns=["x", "topic"]).iter_batches("torch")
    assert list(default) == ["partition", "offset", "timestamp", "topic", "x"]
    assert as_lists(of_call) == as_lists(of_consumer) == {"x": [0.5], "topic": [3]}


@pytest.mark.usefixtures("torch")
@pytest.mark.parametrize("values", [["a", "b"], [1, None]], ids=["strings", "null"])
def test_batch_that_cannot_be_converted_is_neither_skipped_nor_committed(env: Env, values: list[Any]):
    topic, group = topic_with(env, pa.table({"x": [1, 2], "bad": values})), unique_name("group")
    with env.consumer(topic, group_id=group, stop_at="latest") as consumer:
        with pytest.raises(errors.SchemaMismatch) as raised:
            next(consumer.iter_batches("torch"))
        assert raised.value.field == "bad"
        assert consumer.position(TopicPartition(topic, 0)) == 0
    batches = env.consumer(topic, group_id=group, stop_at="latest").iter_batches("torch", columns=["x"])
    assert list(map(as_lists, batches)) == [{"x": [1, 2]}]


@pytest.mark.usefixtures("torch")
def test_only_the_key_that_compaction_adds_is_omitted(env: Env):
    compacted = env.topic(schema={"n": int}, config={"cleanup.policy": "compact"})
    env.write_table(compacted, [{"key": b"a", "n": 1}])
    (batch,) = env.consumer(compacted, stop_at="latest").iter_batches("torch")
    assert list(batch) == ["partition", "offset", "timestamp", "n", "tombstone"]
    own_columns = topic_with(env, pa.table({"key": [b"a"], "tombstone": [False]}))
    with pytest.raises(errors.SchemaMismatch):
        next(env.consumer(own_columns, stop_at="latest").iter_batches("torch"))


def test_missing_pytorch_is_reported_by_the_call(env: Env, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "torch", None)  # This makes the import fail.
    topic = topic_with(env, SAMPLES)
    consumer = env.consumer(topic)
    for reader in (consumer, aio.Consumer(topic, bootstrap_servers=env.servers)):
        with pytest.raises(errors.ConfigError):
            reader.iter_batches("torch")
    assert consumer.poll(TIMEOUT).offset == 0


@pytest.mark.slow
def test_pytorch_is_imported_only_for_its_format_and_ray_never(env: Env, tmp_path):
    (tmp_path / "torch.py").write_text("def from_numpy(array):\n    return array\n")
    script = f"""
import sys
sys.path.insert(0, {str(tmp_path)!r})
import rayqueue, rayqueue.aio
for batch_format in ("numpy", "torch"):
    assert "torch" not in sys.modules
    settings = {{"bootstrap_servers": {env.servers!r}, "auto_offset_reset": "earliest"}}
    with rayqueue.Consumer({topic_with(env, SAMPLES)!r}, settings, stop_at="latest") as consumer:
        assert len(list(consumer.iter_batches(batch_format))) == 1
assert "torch" in sys.modules and "ray" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=TIMEOUT)
