"""Keys, headers and tombstones in typed topics."""

from __future__ import annotations

import json
import pickle

import numpy as np
import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env

USERS = pa.schema([pa.field("id", pa.string(), nullable=False), pa.field("age", pa.int32(), nullable=False)])
HEADERS = [("traceparent", b"00-abc"), ("empty", None), ("traceparent", b"")]


def read_table(env: Env, topic: str, columns: list[str] | None = None, **settings) -> pa.Table:
    with env.consumer(topic, **settings) as consumer:
        return pa.concat_tables(consumer.iter_batches(stop_at="latest", columns=columns), promote_options="default")


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_records_keep_their_key_headers_and_tombstone(env: Env, mapped_reads: bool, codec: str) -> None:
    topic, producer = env.topic(schema=USERS), env.producer(compression_type=codec)
    records = [
        (None, {"id": "a", "age": 1}, []),
        (b"\xff", {"id": "b", "age": 2}, []),
        (None, {"id": "c", "age": 3}, HEADERS),
        (b"", None, HEADERS),
        (None, None, []),
        (None, {"id": "d", "age": 4}, []),
    ]
    for key, value, headers in records:
        producer.produce(topic, value, key, headers=headers).result(TIMEOUT)
    for key, value, headers in records:  # These share a batch.
        future = producer.produce(topic, value, key, headers=headers)
    future.result(TIMEOUT)

    messages = env.read(topic, mapped_reads=mapped_reads)
    assert [(message.key, message.value, message.headers) for message in messages] == records * 2
    assert pickle.loads(pickle.dumps(messages)) == messages
    table = read_table(env, topic, ["key", "headers", "tombstone", "id", "rescued_value", "rescued_error"])
    assert table["key"].to_pylist() == [key for key, _, _ in records] * 2
    assert [pairs or [] for pairs in table["headers"].to_pylist()] == [headers for _, _, headers in records] * 2
    assert table["tombstone"].to_pylist() == [value is None for _, value, _ in records] * 2
    assert table["rescued_value"].null_count == table["rescued_error"].null_count == len(table)


@pytest.mark.slow
def test_table_that_was_read_can_be_written_with_its_keys_headers_and_tombstones(env: Env) -> None:
    for key_column in (None, "id"):
        source, target = (env.topic(schema=USERS, key_column=key_column) for _ in range(2))
        env.default_producer.produce(source, {"id": "a", "age": 1}, b"a", headers=HEADERS)
        env.default_producer.produce(source, None, b"a").result(TIMEOUT)
        env.write_table(target, read_table(env, source, ["timestamp", "key", "headers", "tombstone", "id", "age"]))
        original, copy = (
            [(one.key, one.value, one.headers, one.timestamp) for one in env.read(name)] for name in (source, target)
        )
        assert copy == original and copy[1][1] is None


def test_row_of_nulls_is_not_a_tombstone(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"id": pa.int16(), "email": pa.string()}), key_column="id")
    env.default_producer.produce(topic, {"id": 7, "email": None})
    env.default_producer.produce(topic, None, key=7).result(TIMEOUT)
    assert [(one.key, one.value) for one in env.read(topic)] == [(7, {"id": 7, "email": None}), (7, None)]
    table = read_table(env, topic, ["key", "id", "tombstone"])
    assert table.to_pydict() == {"key": [(7).to_bytes(8, "big")] * 2, "id": [7, 7], "tombstone": [False, True]}


@pytest.mark.slow
def test_key_chooses_the_same_partition_as_in_an_untyped_topic(env: Env) -> None:
    typed, untyped, producer = env.topic(7, schema=USERS), env.topic(7), env.default_producer
    keys = [b"key-%d" % number for number in range(20)]
    expected = {key: producer.produce(untyped, b"", key).result(TIMEOUT).partition for key in keys}
    for key in keys:
        producer.produce(typed, {"id": "a", "age": 1}, key)
        producer.produce(typed, None, key)
    env.write_table(typed, pa.table({"id": ["a"] * 20, "age": [1] * 20, "key": keys}))
    producer.flush(TIMEOUT)
    messages = env.read(typed)
    assert len(messages) == 60 and all(message.partition == expected[message.key] for message in messages)


def test_key_serializer_applies_to_a_topic_without_a_key_column(env: Env) -> None:
    topic = env.topic(schema=USERS)
    env.producer(key_serializer="json").produce(topic, {"id": "a", "age": 1}, {"id": 7}).result(TIMEOUT)
    assert [message.key for message in env.read(topic, key_deserializer="json")] == [{"id": 7}]


def test_records_that_break_the_rules_for_keys_and_tombstones_are_rejected(env: Env) -> None:
    topic, producer = env.topic(schema=USERS, key_column="id"), env.default_producer
    for value, key in (({"id": "a", "age": 1}, "b"), (None, b"\xff"), (None, 5), ({"id": "a"}, "a")):
        with pytest.raises(errors.SchemaMismatch):
            producer.produce(topic, value, key)
    for columns in (
        {"id": ["a"], "age": [1], "key": [b"b"]},
        {"id": ["a"], "age": [1], "tombstone": [True]},
        {"id": ["a", "b"], "age": [None, None], "tombstone": [True, False]},
        {"id": ["a"], "age": [1], "rescued_value": [b"x"]},
    ):
        with pytest.raises(errors.SchemaMismatch):
            producer.produce_batch(topic, pa.table(columns))
    with pytest.raises(errors.SchemaMismatch):
        env.write_table(topic, pa.table({"id": ["a"], "rescued_value": [b"x"], "rescued_error": ["not JSON"]}))
    assert env.read(topic) == []


def test_tombstone_needs_a_partition_if_another_column_chooses_it(env: Env) -> None:
    config = {"cleanup.policy": "compact", "partition.by": "age"}
    topic = env.topic(3, schema=USERS, key_column="id", config=config)
    with pytest.raises(errors.SchemaMismatch):
        env.default_producer.produce(topic, None, "a")
    assert env.default_producer.produce(topic, None, "a", partition=2).result(TIMEOUT).partition == 2


def test_metadata_columns_avoid_the_names_of_the_topic(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"key": pa.int8(), "headers": pa.int8(), "tombstone": pa.bool_()}))
    row = {"key": 1, "headers": 2, "tombstone": True}
    env.default_producer.produce(topic, row, b"k", headers={"a": b"b"}).result(TIMEOUT)
    table = read_table(env, topic, [*row, "_key", "_headers", "_tombstone"])
    assert table.to_pylist() == [row | {"_key": b"k", "_headers": [("a", b"b")], "_tombstone": False}]


@pytest.mark.slow
def test_table_never_has_nulls_in_a_required_column(env: Env) -> None:
    plain, compacted = (
        env.topic(schema=USERS, key_column="id", config={"cleanup.policy": policy}) for policy in ("delete", "compact")
    )
    for topic in (plain, compacted):
        env.default_producer.produce(topic, {"id": "a", "age": 1}).result(TIMEOUT)
    assert read_table(env, plain, ["id", "age"]).schema == USERS
    before = read_table(env, compacted).schema
    for topic in (plain, compacted):
        env.default_producer.produce(topic, None, "a").result(TIMEOUT)
        table = read_table(env, topic, before.names)
        assert table["age"].to_pylist() == [1, None] and table.schema.field("age").nullable
    assert table.schema == before


def test_unused_system_columns_take_no_space(env: Env) -> None:
    topic, rows = env.topic(schema=pa.schema({"flag": pa.int8()})), 100_000
    env.write_table(topic, pa.table({"flag": np.zeros(rows, np.int8)}))
    assert env.partition(topic).size < 1.002 * rows * (1 + 8)  # A record has its column and its timestamp.


@pytest.mark.slow
def test_producers_with_and_without_headers_share_a_segment(env: Env) -> None:
    topic = env.topic(schema=USERS)
    for number in range(20):
        options = [{}, {"key": b"k"}, {"headers": HEADERS}][number % 3]
        env.default_producer.produce(topic, {"id": "a", "age": number}, **options).result(TIMEOUT)
    segments = [pa.ipc.open_stream(path.read_bytes()).read_all() for path in env.cluster.segment_files(0, topic)]
    assert [segment.num_rows for segment in segments] == [1, 1, 18]
    assert segments[-1].column_names == ["id", "age", "timestamp", "key", "headers"]


@pytest.mark.slow
def test_topic_without_a_key_column_is_compacted_by_the_record_key(start_cluster) -> None:
    env = start_cluster(config={"log.retention.check.interval.ms": 20})
    config = {"cleanup.policy": "compact", "segment.ms": 10, "min.cleanable.dirty.ratio": 0, "delete.retention.ms": 0}
    topic, producer = env.topic(schema=USERS, config=config), env.default_producer
    with pytest.raises(errors.InvalidRecord):
        producer.produce(topic, {"id": "a", "age": 0}).result(TIMEOUT)
    for key, age, headers in (
        (b"a", 1, None),
        (b"b", 2, HEADERS),
        (b"c", 3, None),
        (b"c", None, None),
        (b"a", 4, None),
    ):
        producer.produce(topic, age and {"id": "x", "age": age}, key, headers=headers).result(TIMEOUT)
    wait_until(lambda: len(env.read(topic)) == 2, TIMEOUT, "the compaction")
    assert [(one.key, one.value["age"], one.headers) for one in env.read(topic)] == [(b"b", 2, HEADERS), (b"a", 4, [])]


def test_json_column_takes_python_values_and_json_text(env: Env) -> None:
    topic, producer = env.topic(schema=pa.schema({"x": pa.json_()})), env.default_producer
    given = [{"a": [1, None, "é"]}, [1.5], 7, True, '"text"']
    for value in given:
        producer.produce(topic, {"x": value})
    env.write_table(topic, [{"x": value} for value in given])
    assert [json.loads(one.value["x"]) for one in env.read(topic)] == [*given[:-1], "text"] * 2
    for invalid in ("text", [float("nan")], object()):
        with pytest.raises(errors.SchemaMismatch):
            producer.produce(topic, {"x": invalid})
    with pytest.raises(errors.SchemaMismatch):
        producer.produce_batch(topic, pa.table({"x": ["{}", "{"]}))
