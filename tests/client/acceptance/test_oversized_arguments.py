"""An argument that is too long, too large or too deep is refused before the client works on all of it."""

from __future__ import annotations

import itertools
import tracemalloc
from collections.abc import Callable
from functools import reduce
from typing import Any

import pandas as pd
import pyarrow as pa
import pytest

import rayqueue
from rayqueue.errors import ConfigError, RecordTooLarge, SchemaMismatch, SerializationError, UnknownTopicOrPartition
from tests.support.env import Env

pytestmark = pytest.mark.slow


def peak_bytes_until(error: type[Exception], call: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        with pytest.raises(error):
            call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("method", "item"),
    [
        ("create_topics", rayqueue.NewTopic("t")),
        ("describe_topics", "t"),
        ("describe_queues", "t"),
        ("elect_leaders", ("t", 0)),
        ("delete_records", ("t", 0, 0)),
        ("create_acls", None),
        ("delete_acls", None),
    ],
)
def test_admin_call_stops_reading_a_long_collection(env: Env, method: str, item: Any) -> None:
    items = itertools.repeat(item, 200_000)
    with pytest.raises(ConfigError):
        getattr(env.admin, method)(items)
    assert len(list(items)) == 99_999


@pytest.mark.parametrize("item_format", ["pickle", "bytes"])
def test_queue_stops_serializing_at_its_limits(env: Env, item_format: str) -> None:
    queue = rayqueue.Queue(format=item_format, bootstrap_servers=env.cluster.bootstrap_servers)
    many, large = itertools.repeat(bytearray(1 << 20), 600), bytearray(200 << 20)
    assert peak_bytes_until(RecordTooLarge, lambda: queue.put_nowait_batch(many)) < 120 << 20
    assert peak_bytes_until(RecordTooLarge, lambda: queue.put(large)) < 10 << 20
    assert queue.size() == 0
    queue.delete()


@pytest.mark.parametrize("value", ["x" * 10**6, list(range(10**5)), 10**5000], ids=["text", "list", "integer"])
def test_error_does_not_repeat_a_large_value(env: Env, value: Any) -> None:
    for call in (lambda: env.producer(acks=value), lambda: env.admin.create_topic("t", config={"retention.ms": value})):
        with pytest.raises(ConfigError) as raised:
            call()
        assert len(str(raised.value)) < 2100


@pytest.mark.parametrize("nest", [pa.list_, lambda kind: pa.struct({"a": kind})], ids=["list", "struct"])
def test_deeply_nested_column_is_refused_in_every_form(env: Env, nest: Any) -> None:
    topic, producer = env.topic(schema={"x": list[int]}), env.producer()
    column = pa.nulls(1, reduce(lambda kind, _: nest(kind), range(1200), pa.int64()))
    table = pa.Table.from_arrays([column], ["x"])
    frame = pd.DataFrame({"x": pd.arrays.ArrowExtensionArray(column)})
    for data in (table, table.to_reader(), {"x": column}, frame, [{"x": column}]):
        with pytest.raises(SchemaMismatch) as raised:
            producer.produce_batch(topic, data)
        assert raised.value.field == "x"


def test_deeply_nested_argument_is_refused_with_the_error_of_that_argument(env: Env) -> None:
    topic, producer = env.topic(), env.producer()
    deep = reduce(lambda inner, _: [inner], range(200_000), [])
    for error, call in [
        (UnknownTopicOrPartition, lambda: producer.produce(topic, b"", partition=deep)),
        (SerializationError, lambda: producer.produce(topic, b"", headers=[deep])),
        (SchemaMismatch, lambda: producer.produce_batch(topic, {"value": [b""]}, key_column=deep)),
        (ConfigError, lambda: env.consumer(topic, stop_at=deep)),
    ]:
        with pytest.raises(error):
            call()


@pytest.mark.parametrize("column", [None, "unknown", "offset"])
def test_rows_with_their_own_keys_are_refused_without_a_column_for_each(env: Env, column: str | None) -> None:
    topic, producer = env.topic(schema={"x": int}), env.producer()
    producer.produce_batch(topic, {"x": [1]}).result()
    rows = [{f"user{number}": number} for number in range(2000)]
    allocated = pa.default_memory_pool().total_bytes_allocated()
    data = rows if column is None else {column: rows}
    assert peak_bytes_until(SchemaMismatch, lambda: producer.produce_batch(topic, data)) < 5 << 20
    assert pa.default_memory_pool().total_bytes_allocated() - allocated < 5 << 20


def test_rows_with_their_own_unnamed_index_are_written_without_a_column_for_each(env: Env) -> None:
    topic, producer = env.topic(schema={"x": int}), env.producer()
    producer.produce_batch(topic, {"x": [1]}).result()
    rows = [{"x": number, f"__index_level_{number}__": number} for number in range(2000)]
    allocated = pa.default_memory_pool().total_bytes_allocated()
    assert producer.produce_batch(topic, rows).result() == [(0, 1, 2000)]
    assert pa.default_memory_pool().total_bytes_allocated() - allocated < 5 << 20
