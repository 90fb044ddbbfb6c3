"""`TopicRange` as a value, and the resolution of positions to a range."""

from __future__ import annotations

import pickle
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, strategies as st

import rayqueue
from rayqueue import TopicPartition, TopicRange, errors
from tests.support.env import Env, logged_warnings, unique_name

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
    fifth_record = datetime.fromtimestamp(START_MS / 1000 + 4, UTC)
    assert list(resolve(env, topic, 3, 7)) == [(0, 3, 7), (1, 3, 7)]
    assert list(resolve(env, topic, fifth_record, "latest")) == [(0, 4, 10), (1, 4, 10)]
    assert list(resolve(env, topic, "earliest", {1: fifth_record})) == [(0, 0, 10), (1, 0, 4)]
    assert list(resolve(env, topic, {1: 2}, 10**9)) == [(1, 2, 10)]
    assert list(resolve(env, topic, {topic: {0: "earliest"}}, np.int64(5))) == [(0, 0, 5)]
    assert not resolve(env, topic, "latest")
    env.consumer(group_id=group).commit(offsets=[TopicPartition(topic, 1, 6)])
    assert list(resolve(env, topic, "committed", group_id=group)) == [(0, 0, 10), (1, 6, 10)]


@pytest.mark.slow
def test_deleted_start_raises_or_is_skipped(env: Env, caplog):
    topic = env.topic()
    env.fill(topic, 20)
    env.admin.delete_records({(topic, 0): 5})
    with pytest.raises(errors.OffsetOutOfRange):
        resolve(env, topic, 0)
    assert list(resolve(env, topic, 0, on_missing="earliest")) == [(0, 5, 20)]
    assert logged_warnings(caplog)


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


# The range as a value

intervals = st.lists(st.tuples(st.integers(0, 60), st.integers(0, 20)).map(lambda one: (one[0], sum(one))), max_size=6)
ranges = st.dictionaries(st.integers(0, 3), intervals, max_size=4).map(lambda parts: TopicRange("t", parts, "ab"))


def offsets(topic_range: TopicRange) -> set[tuple[int, int]]:
    return {(partition, offset) for partition, start, end in topic_range for offset in range(start, end)}


@pytest.mark.slow
@given(ranges, ranges)
def test_range_behaves_as_a_set_of_offsets(one: TopicRange, other: TopicRange) -> None:
    assert one.offsets == len(offsets(one)) and bool(one) == bool(offsets(one))
    assert offsets(one - other) == offsets(one) - offsets(other)
    assert (one == other) == (offsets(one) == offsets(other))
    assert TopicRange.from_dict(one.to_dict()) == one == pickle.loads(pickle.dumps(one))
    slices = list(one)
    assert slices == sorted(slices) and all(start < end for _, start, end in slices)


def test_invalid_ranges_are_rejected(tmp_path: Path) -> None:
    for invalid in ([(3, 1)], [(-1, 4)], [("a", "b")]):
        with pytest.raises(errors.ConfigError):
            TopicRange("t", {0: invalid})  # type: ignore[dict-item]
    for saved in ({}, {"format": 2}, {"format": 1, "topic": "t", "topic_id": "", "intervals": [1]}):
        with pytest.raises(errors.ConfigError):
            TopicRange.from_dict(saved)
    (tmp_path / "text").write_text("hello")
    with pytest.raises(errors.ConfigError):
        TopicRange.load(tmp_path / "text")
    with pytest.raises(AttributeError):
        TopicRange("t", {}).topic = "u"


def test_subtracting_another_topic_is_rejected() -> None:
    one = TopicRange("t", {0: [(0, 5)]}, "ab")
    assert not one - TopicRange("t", {0: [(0, 5)]})
    for other in (TopicRange("u", {0: [(0, 5)]}, "cd"), TopicRange("t", {0: [(0, 5)]}, "cd")):
        with pytest.raises(errors.ConfigError):
            one - other


def test_numpy_offsets_are_accepted(tmp_path: Path) -> None:
    low, high = np.array([3, 9])
    created = TopicRange("t", {0: [(low, high)]})
    created.save(tmp_path / "range")
    assert TopicRange.load(tmp_path / "range") == created == TopicRange("t", {0: [(3, 9)]})


@pytest.mark.slow
def test_repr_is_short() -> None:
    assert repr(TopicRange("t", {1: [(0, 5), (7, 9)]})) == "TopicRange('t', 7 offsets: 1: 0-5, 1: 7-9)"
    assert "and 93 more" in repr(TopicRange("t", {number: [(0, 1)] for number in range(100)}))
