"""Resolving positions in a topic to a `TopicRange`."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Any

import numpy as np
import pytest

import rayqueue
from rayqueue import TopicPartition, TopicRange, errors
from tests.acceptance.support import Env, unique_name

START_MS = 1_700_000_000_000


def resolve(env: Env, topic: Any, *positions: Any, **options: Any) -> TopicRange:
    return rayqueue.topic_range(topic, *positions, bootstrap_servers=env.servers, **options)


def test_saved_range_is_unchanged_by_later_records(env: Env, tmp_path):
    topic = env.topic(partitions=3)
    for partition in range(3):
        env.fill(topic, 50 * partition, partition)
    original = resolve(env, topic)
    original.save(tmp_path / "range.json")
    env.fill(topic, 10)
    loaded = TopicRange.load(tmp_path / "range.json")
    assert loaded == original != resolve(env, topic)
    assert (loaded.offsets, list(loaded)) == (150, [(1, 0, 50), (2, 0, 100)])


def test_every_kind_of_position(env: Env):
    topic, group = env.topic(partitions=2), unique_name("group")
    for partition in range(2):
        for second in range(10):
            env.fill(topic, 1, partition, timestamp=START_MS + 1000 * second)
    fifth_record = datetime.fromtimestamp(START_MS / 1000 + 4, timezone.utc)
    assert list(resolve(env, topic, 3, 7)) == [(0, 3, 7), (1, 3, 7)]
    assert list(resolve(env, topic, fifth_record, "latest")) == [(0, 4, 10), (1, 4, 10)]
    assert list(resolve(env, topic, "earliest", {1: fifth_record})) == [(0, 0, 10), (1, 0, 4)]
    assert list(resolve(env, topic, {1: 2}, 10**9)) == [(1, 2, 10)]
    assert list(resolve(env, topic, {topic: {0: "earliest"}}, np.int64(5))) == [(0, 0, 5)]
    assert not resolve(env, topic, "latest")
    env.consumer(group_id=group).commit(offsets=[TopicPartition(topic, 1, 6)])
    assert list(resolve(env, topic, "committed", group_id=group)) == [(0, 0, 10), (1, 6, 10)]


def test_deleted_start_raises_or_is_skipped(env: Env):
    topic = env.topic()
    env.fill(topic, 20)
    env.admin.delete_records({(topic, 0): 5})
    with pytest.raises(errors.OffsetOutOfRange):
        resolve(env, topic, 0)
    assert list(resolve(env, topic, 0, on_missing="earliest")) == [(0, 5, 20)]


def test_invalid_positions_are_rejected(env: Env):
    topic = env.topic()
    for position in (-1, True, "noon", "committed", {"x": 1}, {False: 0}, {TopicPartition("another", 0): 0}):
        with pytest.raises((errors.ConfigError, errors.UnknownTopicOrPartition)):
            resolve(env, topic, position)
    with pytest.raises(errors.OffsetOutOfRange):
        resolve(env, topic, 1)
    with pytest.raises(errors.UnknownTopicOrPartition):
        resolve(env, "nowhere")
    with pytest.raises(errors.InvalidTopic):
        resolve(env, [topic])
