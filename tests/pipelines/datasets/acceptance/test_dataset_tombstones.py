"""Datasets show the deletions of a compacted topic, and their copies keep the order of each key's changes."""

from __future__ import annotations

import pyarrow as pa
import pytest
from ray.data.expressions import col

import rayqueue
from rayqueue import errors
from tests.support.env import Env, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]

KEYS = 10
ROUNDS = 8


def create_topic(env: Env) -> str:
    return env.topic(2, schema={"n": int}, config={"cleanup.policy": "compact"})


def with_changes(env: Env) -> str:
    """Returns a topic in which every second round deletes all keys."""
    topic = create_topic(env)
    for n in range(ROUNDS):
        changes = [{"key": b"%d" % key, "n": None if n % 2 else n, "tombstone": n % 2 == 1} for key in range(KEYS)]
        env.write_table(topic, pa.Table.from_pylist(changes))
    return topic


def changes_by_key(env: Env, topic: str) -> list[tuple]:
    return sorted(((message.key, message.value) for message in env.read(topic)), key=lambda change: change[0])


def test_copy_through_pandas_keeps_the_order_of_changes(env: Env) -> None:
    source, copy, settings = with_changes(env), create_topic(env), {"bootstrap_servers": env.servers}
    changes = rayqueue.read_topic(rayqueue.topic_range(source, **settings), override_num_blocks=16, **settings)
    frames = changes.map_batches(lambda frame: frame, batch_format="pandas", batch_size=None)
    with pytest.raises(errors.ConfigError):
        rayqueue.write_topic(frames, copy, concurrency=2, **settings)
    rayqueue.write_topic(frames, copy, **settings)
    assert changes_by_key(env, copy) == changes_by_key(env, source)


def test_union_keeps_the_order_of_changes(env: Env) -> None:
    source, copy, settings = with_changes(env), create_topic(env), {"bootstrap_servers": env.servers}
    changes = rayqueue.read_topic(source, latest_per_key=False, override_num_blocks=16, **settings)
    union = rayqueue.read_topic(create_topic(env), **settings).union(changes)
    with pytest.raises(errors.ConfigError):
        rayqueue.write_topic(union, copy, concurrency=2, **settings)
    rayqueue.write_topic(union, copy, **settings)
    assert changes_by_key(env, copy) == changes_by_key(env, source)


def test_stream_copies_keys_and_deletions(env: Env) -> None:
    source, copy = with_changes(env), create_topic(env)
    stream = rayqueue.stream_topic(
        source, group_id=unique_name("g"), trigger="available_now", bootstrap_servers=env.servers
    )
    for dataset in stream:
        stream.write(dataset, copy)
    assert changes_by_key(env, copy) == changes_by_key(env, source)


def test_dataset_without_the_column_raises_unless_it_has_filtered_the_tombstones(env: Env) -> None:
    settings = {"bootstrap_servers": env.servers}
    offsets = rayqueue.topic_range(with_changes(env), **settings)
    with pytest.raises(errors.UnselectedTombstone):
        rayqueue.read_topic(offsets, columns=["n"], **settings).take_all()
    values = rayqueue.read_topic(offsets, **settings).filter(expr=~col("tombstone")).select_columns(["n"])
    assert len(values.take_all()) == KEYS * ROUNDS // 2
