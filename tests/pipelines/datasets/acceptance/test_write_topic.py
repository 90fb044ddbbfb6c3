"""Writing a Ray dataset to a topic."""

from __future__ import annotations

import os
import pickle
import signal
import time
from pathlib import Path
from typing import Any

import confluent_kafka
import numpy as np
import pyarrow as pa
import pytest
import ray
from ray.data import DataContext
from ray.data.expressions import col

import rayqueue
from rayqueue.errors import ConfigError, SchemaMismatch, UnknownTopicOrPartition, WriteFailed
from rayqueue.testing import wait_until
from tests.pipelines.datasets.acceptance.support import ROWS, numbered, small_blocks  # noqa: F401 (The last one is a fixture.)
from tests.support.env import TIMEOUT, Env

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

START_MS = int(time.time() * 1000)


def values(env: Env, topic: str) -> list[int]:
    with env.consumer(topic, stop_at="latest") as consumer:
        return [int(value) for got in consumer.iter_batches() for value in got.column("value").to_pylist()]


def test_expired_rows_cause_one_warning_in_the_driver(env: Env, caplog: pytest.LogCaptureFixture) -> None:
    topic = env.topic(config={"retention.ms": "7d"})
    table = pa.table({"value": [b"1"], "timestamp": pa.array([1_357_000_000_000], pa.timestamp("ms"))})
    assert rayqueue.write_topic(ray.data.from_arrow([table] * 3), topic, bootstrap_servers=env.servers).records == 3
    (message,) = [record.getMessage() for record in caplog.records if record.name == "rayqueue.producer"]
    assert topic in message and "retention.ms" in message


def test_killed_worker_causes_no_duplicates(env: Env, tmp_path: Path) -> None:
    topic, servers, mark = env.topic(3), env.servers, tmp_path / "killed"

    def kill_the_first(first: int) -> None:
        if first < ROWS // 2 or mark.exists():
            return

        wait_until(lambda: rayqueue.topic_range(topic, bootstrap_servers=servers).offsets >= ROWS // 4)
        mark.write_text(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL)

    result = rayqueue.write_topic(numbered(kill_the_first, tasks=1), topic, bootstrap_servers=servers)
    assert mark.exists()
    assert sorted(values(env, topic)) == list(range(ROWS))
    assert result.records == ROWS == result.written.offsets
    assert result.written == rayqueue.topic_range(topic, bootstrap_servers=servers)


def test_records_of_a_failed_write_can_be_found(env: Env) -> None:
    topic, servers = env.topic(2), env.servers
    env.fill(topic, 10, start=ROWS)

    def fail(first: int) -> None:
        if first >= ROWS - 500:
            raise ValueError("the source is broken")

    with pytest.raises(WriteFailed) as caught:
        rayqueue.write_topic(numbered(fail, tasks=2), topic, bootstrap_servers=servers)
    assert "the source is broken" in str(caught.value.__cause__)
    error = pickle.loads(pickle.dumps(caught.value))
    whole = rayqueue.topic_range(topic, bootstrap_servers=servers)

    def found() -> int:
        left = rayqueue.written_by(topic, error.write_id, bootstrap_servers=servers)
        assert (whole - left).offsets == 10
        return left.offsets

    wait_until(lambda: found() == len(values(env, topic)) - 10 < ROWS, TIMEOUT)


def test_each_write_has_its_own_id_and_range(env: Env) -> None:
    schema = pa.schema([pa.field("id", pa.int64()), pa.field("name", pa.string())])
    topic, servers = env.topic(2, schema=schema, key_column="name"), env.servers
    rows = pa.table({"id": range(100), "name": [f"n{number % 9}" for number in range(100)]})
    first, second = (rayqueue.write_topic(ray.data.from_arrow(rows), topic, bootstrap_servers=servers) for _ in "ab")
    assert first.records == second.records == 100
    assert first.write_id != second.write_id
    assert (first.written - second.written) == first.written


def test_columns_with_the_names_of_metadata_columns_round_trip(env: Env) -> None:
    rows = [{"timestamp": f"day {n}", "offset": n / 2, "key": n, "partition": "train", "topic": n} for n in range(5)]
    dataset = ray.data.from_items(rows, override_num_blocks=1)
    topic = env.topic(schema=dataset.schema())
    rayqueue.write_topic(dataset, topic, bootstrap_servers=env.servers)
    result = rayqueue.read_topic(topic, bootstrap_servers=env.servers).take_all()
    assert [{name: row[name] for name in dataset.columns()} for row in result] == rows
    assert [(row["_topic"], row["_partition"], row["_offset"]) for row in result] == [(topic, 0, n) for n in range(5)]


def test_invalid_write_is_rejected_before_it_starts(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    topic, servers = env.topic(schema=pa.schema([pa.field("id", pa.int32())])), env.servers
    words = ray.data.from_arrow(pa.table({"id": ["x"]}))
    with pytest.raises(SchemaMismatch):
        rayqueue.write_topic(words, topic, bootstrap_servers=servers)
    with pytest.raises(UnknownTopicOrPartition):
        rayqueue.write_topic(words, topic + "x", bootstrap_servers=servers)
    monkeypatch.setattr(DataContext, "enable_ray_data_reconstruction", True, raising=False)
    with pytest.raises(ConfigError):
        rayqueue.write_topic(words, topic, bootstrap_servers=servers)
    assert not rayqueue.topic_range(topic, bootstrap_servers=servers)


def test_schema_mismatch_in_a_task_fails_the_write(env: Env) -> None:
    words = ray.data.range(10).map_batches(lambda rows: {"id": rows["id"].astype("S")})
    topic = env.topic(schema=pa.schema([pa.field("id", pa.int64())]))
    with pytest.raises(WriteFailed):
        rayqueue.write_topic(words, topic, bootstrap_servers=env.servers)


def test_empty_dataset(env: Env) -> None:
    nothing = ray.data.range(10).filter(expr=col("id") < 0).map_batches(lambda rows: {"value": rows["id"].astype("S")})
    result = rayqueue.write_topic(nothing, env.topic(), bootstrap_servers=env.servers)
    assert (result.records, result.written.offsets) == (0, 0)


def test_pandas_blocks(env: Env) -> None:
    topic = env.topic()
    frames = ray.data.range(50).map_batches(
        lambda batch: batch.assign(value=batch["id"].astype(str))[["value"]], batch_format="pandas"
    )
    assert rayqueue.write_topic(frames, topic, bootstrap_servers=env.servers).records == 50
    assert np.array_equal(np.sort(values(env, topic)), np.arange(50))


@pytest.mark.parametrize("how", ["pyarrow", "pandas", "numpy", "rows"])
def test_values_survive_a_transformation_in_every_batch_format(env: Env, how: str) -> None:
    same: Any = lambda batch: batch  # noqa: E731
    schema = pa.schema(
        [
            ("labels", pa.map_(pa.string(), pa.int64())),
            ("at", pa.timestamp("ms", "Europe/Zurich")),
            ("raw", pa.binary()),
            ("count", pa.int32()),
            ("tags", pa.list_(pa.string())),
        ]
    )
    rows = pa.table(
        {
            "labels": [[("a", 1)], None],
            "at": [1_750_000_000_123, None],
            "raw": [b"\xff", None],
            "count": [1, None],
            "tags": [[], []],
        },
        schema,
    )
    headers = [[("trace", b"\xff"), ("trace", b"x")], None, []]
    records = pa.table({"value": [b"1", b"2", b"3"], "headers": pa.array(headers, pa.map_(pa.string(), pa.binary()))})
    for table, columns in ((rows, schema), (records, None)):
        topic, copy = env.topic(schema=columns), env.topic(schema=columns)
        rayqueue.write_topic(ray.data.from_arrow(table), topic, bootstrap_servers=env.servers)
        read = rayqueue.read_topic(topic, bootstrap_servers=env.servers)
        through = read.map(same) if how == "rows" else read.map_batches(same, batch_format=how)
        rayqueue.write_topic(through, copy, bootstrap_servers=env.servers)
        with env.consumer(copy, stop_at="latest") as consumer:
            assert next(consumer.iter_batches(columns=table.column_names)).to_pylist() == table.to_pylist()


def test_integers_rounded_by_numpy_are_rejected(env: Env) -> None:
    topic = env.topic(schema=pa.schema([("id", pa.int64())]))
    wide = ray.data.from_arrow(pa.table({"id": [2**60 + 1, None]})).map_batches(lambda batch: batch)
    with pytest.raises(WriteFailed):
        rayqueue.write_topic(wide, topic, bootstrap_servers=env.servers)


def test_numpy_arrays_are_written_to_lists_and_tensors(env: Env) -> None:
    def embed(batch: dict[str, Any]) -> dict[str, Any]:
        vectors = batch["id"].astype("float32")[:, None] * np.ones(4, "float32")
        return {
            "flat": vectors,
            "square": vectors.reshape(-1, 2, 2),
            "ragged": [np.ones(one % 3) for one in batch["id"]],
        }

    made = ray.data.range(6, override_num_blocks=1).map_batches(embed)
    number, real = pa.float32(), pa.list_(pa.float64())
    asked = pa.schema([("flat", pa.list_(number)), ("square", pa.list_(pa.list_(number, 2), 2)), ("ragged", real)])
    for schema in (asked, made.schema()):
        topic = env.topic(schema=schema)
        assert rayqueue.write_topic(made, topic, bootstrap_servers=env.servers).records == 6
        with env.consumer(topic, stop_at="latest") as consumer:
            last = {name: np.array(value).tolist() for name, value in list(consumer)[-1].value.items()}
        assert last == {"flat": [5.0] * 4, "square": [[5.0, 5.0], [5.0, 5.0]], "ragged": [1.0, 1.0]}


# Copies


def test_copy_from_kafka_keeps_the_partitions_and_their_order(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = env.topic(3), env.topic(3)
    # librdkafka hashes keys with CRC32, so most of these keys are not in the partition that murmur2 selects.
    producer = confluent_kafka.Producer({"bootstrap.servers": env.servers})
    for number in range(ROWS):
        headers = [[], [("trace", b"%d" % number)], [("user", b"")]][number % 3 if number > ROWS // 2 else 0]
        key, value = b"key %d" % (number % 30) if number % 50 else None, b"%d" % number if number % 70 else None
        producer.produce(source, value, key, timestamp=START_MS + number, headers=headers)
    assert producer.flush(TIMEOUT) == 0

    def contents(topic: str) -> list[tuple[Any, ...]]:
        return sorted((m.partition, m.offset, m.key, m.value, m.headers, m.timestamp) for m in env.read(topic))

    monkeypatch.setattr(DataContext.get_current(), "target_max_block_size", 1 << 20)
    dataset = ray.data.read_kafka(source, bootstrap_servers=env.servers, override_num_blocks=24)
    assert rayqueue.write_topic(dataset, target, bootstrap_servers=env.servers).records == ROWS
    assert contents(target) == contents(source)
    assert not dataset.context.execution_options.preserve_order

    smaller = env.topic(2)
    with pytest.raises(WriteFailed, match="UnknownTopicOrPartition"):
        rayqueue.write_topic(dataset, smaller, bootstrap_servers=env.servers)
    assert rayqueue.write_topic(dataset, smaller, keep_partitions=False, bootstrap_servers=env.servers).records == ROWS


def test_keep_partitions_needs_its_column_and_one_task_at_a_time(env: Env) -> None:
    topic, settings = env.topic(2), {"keep_partitions": True, "bootstrap_servers": env.servers}
    table = pa.table({"key": [b"same"] * 3, "value": [b"a", b"b", b"c"], "partition": [1, 0, 1]})
    with pytest.raises(SchemaMismatch):
        rayqueue.write_topic(ray.data.from_arrow(table.drop_columns("partition")), topic, **settings)
    with pytest.raises(ConfigError):
        rayqueue.write_topic(ray.data.from_arrow(table), topic, concurrency=2, **settings)
    rayqueue.write_topic(ray.data.from_arrow(table), topic, **settings)
    assert sorted((m.partition, m.offset, m.value) for m in env.read(topic)) == [
        (0, 0, b"b"),
        (1, 0, b"a"),
        (1, 1, b"c"),
    ]


@pytest.mark.soak
def test_block_above_two_gigabytes_is_written(env: Env) -> None:
    topic = env.topic(schema={"data": bytes}, replication_factor=1)

    def expand(_):
        return pa.table({"data": pa.DictionaryArray.from_arrays([0] * 22_000, [bytes(100_000)])})

    dataset = ray.data.range(1).map_batches(expand, batch_size=None)
    config = {"compression.type": "lz4"}
    assert rayqueue.write_topic(dataset, topic, producer_config=config, bootstrap_servers=env.servers).records == 22_000
