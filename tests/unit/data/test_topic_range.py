"""The range as a value."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayqueue.data.topic_range import TopicRange
from rayqueue.errors import ConfigError

intervals = st.lists(st.tuples(st.integers(0, 60), st.integers(0, 20)).map(lambda one: (one[0], sum(one))), max_size=6)
ranges = st.dictionaries(st.integers(0, 3), intervals, max_size=4).map(lambda parts: TopicRange("t", parts, "ab"))


def offsets(wanted: TopicRange) -> set[tuple[int, int]]:
    return {(partition, offset) for partition, start, end in wanted for offset in range(start, end)}


@given(ranges, ranges)
def test_a_range_is_the_set_of_its_offsets(one: TopicRange, other: TopicRange) -> None:
    assert one.offsets == len(offsets(one)) and bool(one) == bool(offsets(one))
    assert offsets(one - other) == offsets(one) - offsets(other)
    assert (one == other) == (offsets(one) == offsets(other))
    assert TopicRange.from_dict(one.to_dict()) == one == pickle.loads(pickle.dumps(one))
    slices = list(one)
    assert slices == sorted(slices) and all(start < end for _, start, end in slices)


def test_what_is_no_range(tmp_path: Path) -> None:
    for wrong in ([(3, 1)], [(-1, 4)], [("a", "b")]):
        with pytest.raises(ConfigError):
            TopicRange("t", {0: wrong})  # type: ignore[dict-item]
    for saved in ({}, {"format": 2}, {"format": 1, "topic": "t", "topic_id": "", "intervals": [1]}):
        with pytest.raises(ConfigError):
            TopicRange.from_dict(saved)
    (tmp_path / "text").write_text("hello")
    with pytest.raises(ConfigError):
        TopicRange.load(tmp_path / "text")
    with pytest.raises(AttributeError):
        TopicRange("t", {}).topic = "u"


def test_offsets_of_another_topic_are_not_taken_out() -> None:
    one = TopicRange("t", {0: [(0, 5)]}, "ab")
    assert not one - TopicRange("t", {0: [(0, 5)]})
    for other in (TopicRange("u", {0: [(0, 5)]}, "cd"), TopicRange("t", {0: [(0, 5)]}, "cd")):
        with pytest.raises(ConfigError):
            one - other


def test_offsets_out_of_a_table_will_do(tmp_path: Path) -> None:
    low, high = np.array([3, 9])
    made = TopicRange("t", {0: [(low, high)]})
    made.save(tmp_path / "range")
    assert TopicRange.load(tmp_path / "range") == made == TopicRange("t", {0: [(3, 9)]})


def test_it_is_shown_shortly() -> None:
    assert repr(TopicRange("t", {1: [(0, 5), (7, 9)]})) == "TopicRange('t', 7 offsets: 1: 0-5, 1: 7-9)"
    assert "and 93 more" in repr(TopicRange("t", {number: [(0, 1)] for number in range(100)}))
