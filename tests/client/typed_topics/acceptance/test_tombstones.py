"""A tombstone never looks like a row of nulls, and a copy of a compacted topic keeps its keys and deletions."""

from __future__ import annotations

import asyncio
import os
import random
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import aio, errors
from tests.support.env import TIMEOUT, Env, unique_name

COMPACTED = {"cleanup.policy": "compact"}
POSITIONS = ["topic", "partition", "offset", "timestamp"]


def with_deletion(env: Env, is_decoded: bool = False, **options: Any) -> tuple[str, dict[str, Any]]:
    """Returns a topic whose offset 2 of 4 is a tombstone, and the settings of its readers."""
    topic = env.topic(**options) if is_decoded else env.topic(schema={"n": float}, **options)
    for n in (0, 1, None, 3):
        value = None if n is None else b'{"n": %d.0}' % n if is_decoded else {"n": n}
        env.default_producer.produce(topic, value, key="bob")
    env.default_producer.flush(TIMEOUT)
    return topic, {"value_format": "json"} if is_decoded else {}


def place(raised: pytest.ExceptionInfo[errors.UnselectedTombstone]) -> tuple[str, int, int]:
    return raised.value.topic, raised.value.partition, raised.value.offset


def contents(env: Env, topic: str) -> list[tuple[Any, Any]]:
    return [(message.key, message.value) for message in env.read(topic)]


@pytest.mark.parametrize(
    ("options", "settings", "expected"),
    [
        ({"schema": {"n": int}}, {}, ["n"]),
        ({"schema": {"n": int}, "config": COMPACTED}, {}, ["key", "n", "tombstone"]),
        ({"schema": {"n": int}, "key_column": "n", "config": COMPACTED}, {}, ["n", "tombstone"]),
        (
            {"schema": {"key": int, "tombstone": int}, "config": COMPACTED},
            {},
            ["_key", "key", "tombstone", "_tombstone"],
        ),
        ({"config": COMPACTED}, {}, ["key", "headers", "value"]),
        ({"config": COMPACTED}, {"value_format": "json", "value_schema": {"n": int}}, ["key", "n", "tombstone"]),
    ],
)
def test_default_columns_depend_only_on_the_topic(env: Env, options, settings, expected):
    topic = env.topic(**options)
    consumer = env.consumer(topic, **settings)
    assert not list(consumer.iter_batches(stop_at="latest"))
    assert consumer.consume_arrow(timeout=0).column_names == [*POSITIONS, *expected]
    batches = rayqueue.train_iterator(topic, bootstrap_servers=env.servers, **settings)
    assert not list(batches)


@pytest.mark.parametrize("is_decoded", [False, True])
@pytest.mark.parametrize("options", [{}, {"batch_size": 3}, {"batch_format": "pandas"}, {"batch_format": "numpy"}])
def test_consumer_stops_before_a_tombstone_and_continues_with_its_column(env: Env, is_decoded, options):
    topic, settings = with_deletion(env, is_decoded)
    consumer = env.consumer(topic, columns=["offset", "n"], **settings)
    offsets = []
    for _ in range(2):
        with pytest.raises(errors.UnselectedTombstone) as raised:
            for batch in consumer.iter_batches(stop_at="latest", **options):
                offsets += batch["offset"].to_pylist() if isinstance(batch, pa.Table) else list(batch["offset"])
        assert (place(raised), offsets) == ((topic, 0, 2), [0, 1])
    rest = pa.concat_tables(consumer.iter_batches(columns=["n", "tombstone"], stop_at="latest"))
    assert rest.to_pydict() == {"n": [None, 3], "tombstone": [True, False]}


def test_group_does_not_commit_a_tombstone_that_has_raised(env: Env):
    topic, _ = with_deletion(env)
    group = unique_name("g")
    consumer = env.consumer(topic, group_id=group)
    with pytest.raises(errors.UnselectedTombstone):
        while True:
            consumer.consume_arrow(timeout=TIMEOUT)
    consumer.commit()
    consumer.close()
    assert env.consumer(topic, group_id=group).poll(TIMEOUT).offset == 2


def test_asyncio_consumer_raises_and_continues(env: Env):
    topic, _ = with_deletion(env)

    async def read() -> list[int]:
        offsets = []
        async with aio.Consumer(topic, bootstrap_servers=env.servers, stop_at="latest") as consumer:
            with pytest.raises(errors.UnselectedTombstone):
                async for table in consumer.iter_batches():
                    offsets += table["offset"].to_pylist()
            async for table in consumer.iter_batches(columns=["offset", "n", "tombstone"]):
                offsets += table["offset"].to_pylist()
        return offsets

    assert asyncio.run(read()) == [0, 1, 2, 3]


@pytest.mark.parametrize("is_decoded", [False, True])
def test_share_consumer_gives_the_records_back(env: Env, is_decoded):
    topic, settings = with_deletion(env, is_decoded)
    settings |= {"bootstrap_servers": env.servers, "group_id": unique_name("g")}
    with rayqueue.ShareConsumer(topic, **settings) as consumer:
        with pytest.raises(errors.UnselectedTombstone) as raised:
            while True:
                consumer.consume_arrow(timeout=TIMEOUT)
        assert place(raised) == (topic, 0, 2)
        rows = []
        while not any(row["tombstone"] for row in rows):
            rows += consumer.consume_arrow(timeout=TIMEOUT, columns=["n", "tombstone"]).to_pylist()
        assert {row["delivery_count"] for row in rows} == {1}


@pytest.mark.parametrize("is_decoded", [False, True])
def test_train_iterator_raises_unless_it_has_the_column(env: Env, is_decoded):
    topic, settings = with_deletion(env, is_decoded)
    settings["bootstrap_servers"] = env.servers
    with pytest.raises(errors.UnselectedTombstone) as raised:
        list(rayqueue.train_iterator(topic, **settings))
    assert place(raised) == (topic, 0, 2)
    (table,) = rayqueue.train_iterator(topic, columns=["n", "tombstone"], **settings)
    assert table["tombstone"].to_pylist() == [False, False, True, False]


@pytest.mark.parametrize(
    "settings", [{}, {"value_format": "json"}, {"value_format": "json", "value_schema": {"n": float}}]
)
def test_train_iterator_has_the_changes_of_a_compacted_topic(env: Env, settings):
    topic, _ = with_deletion(env, bool(settings), config=COMPACTED)
    (table,) = rayqueue.train_iterator(topic, bootstrap_servers=env.servers, **settings)
    assert table.drop_columns(POSITIONS).to_pylist()[2] == {"key": b"bob", "n": None, "tombstone": True}


@pytest.mark.slow
def test_tensors_of_a_compacted_topic_omit_the_key(env: Env):
    pytest.importorskip("torch")
    topic, _ = with_deletion(env, config=COMPACTED)
    (batch,) = env.consumer(topic).iter_batches("torch", stop_at="latest", batch_size=4)
    assert list(batch) == [*POSITIONS[1:], "n", "tombstone"]


def test_positions_and_times_need_no_tombstone_column(env: Env):
    topic, _ = with_deletion(env)
    assert sum(map(len, env.consumer(topic).iter_batches(columns=POSITIONS, stop_at="latest"))) == 4
    with pytest.raises(errors.UnselectedTombstone):
        list(env.consumer(topic).iter_batches(columns=["key"], stop_at="latest"))


def test_pruned_batch_keeps_its_tombstones(env: Env):
    topic = env.topic(schema={"id": int, "image": bytes}, key_column="id")
    env.write_table(topic, pa.table({"id": [1, 1], "image": [os.urandom(100_000), None], "tombstone": [False, True]}))
    consumer = env.consumer(topic, columns=["id"], mapped_reads=False)
    assert consumer.consume_arrow(timeout=TIMEOUT).to_pydict() == {"id": [1]}
    assert consumer.metrics()["bytes-consumed-total"] < 50_000
    with pytest.raises(errors.UnselectedTombstone):
        consumer.consume_arrow(timeout=TIMEOUT)


@pytest.mark.parametrize("batch_size", [None, 7])
def test_reader_that_skips_each_tombstone_receives_all_other_records(env: Env, batch_size):
    rng = random.Random(1)
    topic = env.topic(3, schema={"n": int})
    values = [None if rng.random() < 0.1 else {"n": n} for n in range(90)]
    for value in values:
        env.default_producer.produce(topic, value, key="k", partition=rng.randrange(3))
        if rng.random() < 0.2:
            env.default_producer.flush(TIMEOUT)
    env.default_producer.flush(TIMEOUT)
    consumer = env.consumer(topic, stop_at="latest")
    received = []
    while True:
        try:
            for table in consumer.iter_batches(columns=["n"], batch_size=batch_size):
                received += table.to_pylist()
            break
        except errors.UnselectedTombstone as error:
            consumer.seek(rayqueue.TopicPartition(error.topic, error.partition, error.offset + 1))
    assert sorted(received, key=lambda row: row["n"]) == [value for value in values if value]


@pytest.mark.parametrize("batch_format", ["pyarrow", "pandas", "numpy"])
@pytest.mark.parametrize("key_column", [None, "id"])
def test_copy_keeps_keys_and_deletions(env: Env, batch_format, key_column):
    schema = pa.schema([pa.field("id", pa.int64(), nullable=False), ("city", pa.string()), ("ok", pa.bool_())])
    source, copy = (env.topic(schema=schema, key_column=key_column, config=COMPACTED) for _ in range(2))
    for number, is_deleted in [(1, False), (2, False), (1, True)]:
        value = None if is_deleted else {"id": number, "city": "Oslo", "ok": True}
        env.default_producer.produce(source, value, key=number if key_column else f"k{number}").result(TIMEOUT)
    for batch in env.consumer(source).iter_batches(batch_format, stop_at="latest"):
        env.default_producer.produce_batch(copy, batch).result(TIMEOUT)
    assert contents(env, copy) == contents(env, source)
