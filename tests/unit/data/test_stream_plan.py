"""When a stream's next dataset is due, and which offsets it has."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from rayqueue.data.stream_plan import WHOLE_MS, Begun, StreamPlan
from rayqueue.data.topic_range import Interval, TopicRange
from rayqueue.data.trigger import Trigger
from rayqueue.errors import ConfigError


def plan(trigger: Any, max_records: int = 1000) -> StreamPlan:
    return StreamPlan(Trigger.of(trigger), max_records, now_ms=0)


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        (30, Trigger(30_000)),
        (0.5, Trigger(500)),
        (timedelta(minutes=2), Trigger(120_000)),
        ({"records": 100}, Trigger(None, 100)),
        ({"seconds": 1, "records": 100}, Trigger(1000, 100)),
        ("available_now", Trigger(ends=True)),
    ],
)
def test_what_a_trigger_can_be(given: Any, meant: Trigger) -> None:
    assert Trigger.of(given) == meant


@pytest.mark.parametrize(
    "given",
    [
        "now",
        None,
        {},
        True,
        -1,
        float("nan"),
        {"records": 0},
        {"record": 5},
        {"seconds": None},
    ],
)
def test_what_is_no_trigger_is_refused(given: Any) -> None:
    with pytest.raises(ConfigError):
        Trigger.of(given)


def ranged(intervals: dict[int, Interval]) -> TopicRange:
    return TopicRange("t", {partition: [one] for partition, one in intervals.items()})


def test_by_time_the_first_is_due_at_once_and_none_is_empty() -> None:
    stream = plan(10)
    assert not stream.next({}, 0)
    assert stream.next({0: (5, 6)}, 0) == {0: (5, 6)}
    stream.began(ranged({0: (5, 6)}), 100)
    more = {0: (6, 7)}
    assert not stream.next(more, 10_099) and stream.wait_ms(more, 10_099) == 1
    assert stream.next(more, 10_100) == more
    assert not stream.next({}, 99_999) and stream.wait_ms({}, 99_999) is None, "nothing but a record changes that"


def test_by_number_time_does_not_matter() -> None:
    stream = plan({"records": 10})
    few, enough = {0: (0, 4), 1: (0, 5)}, {0: (0, 4), 1: (0, 6)}
    assert not stream.next(few, 10**9) and stream.wait_ms(few, 10**9) is None
    assert stream.next(enough, 0) == enough


def test_whichever_comes_first() -> None:
    stream = plan({"seconds": 10, "records": 10})
    stream.began(ranged({0: (0, 1)}), 0)
    assert not stream.next({0: (1, 5)}, 9_999)
    assert stream.next({0: (1, 5)}, 10_000) and stream.next({0: (1, 11)}, 1)


def test_a_backlog_comes_in_datasets_of_max_records_without_waiting() -> None:
    stream = plan(10, max_records=100)
    pending, sizes = {0: (0, 250)}, []
    while found := stream.next(pending, 0):
        stream.began(ranged(found), 0)
        start, end = found[0]
        assert start == pending[0][0]
        sizes.append(end - start)
        pending = {0: (end, 250)}
    assert sizes == [100, 100], "the rest waits for its time"


@pytest.mark.parametrize(
    ("sizes", "limit", "shares"),
    [
        ([5, 100, 100], 65, [5, 30, 30]),
        ([100, 5, 1], 6, [2, 3, 1]),
        ([10, 10], 100, [10, 10]),
        ([9, 9, 9], 10, [4, 3, 3]),
        ([9, 9, 9], 1, [1, 0, 0]),
    ],
)
def test_each_partition_has_its_share(sizes: list[int], limit: int, shares: list[int]) -> None:
    found = plan(1, limit).next({n: (7, 7 + size) for n, size in enumerate(sizes)}, 0)
    assert [found.get(n, (7, 7)) for n in range(len(sizes))] == [(7, 7 + share) for share in shares]
    assert all(start < end for start, end in found.values())


def test_what_was_not_finished_comes_again_with_the_same_offsets_first_and_alone() -> None:
    stream = plan({"records": 100})
    stream.assigned(0, str(Begun("a", 2, 50)), 0)
    pending = {0: (10, 900)}
    assert not stream.next(pending, 0) and stream.wait_ms(pending, 0) == WHOLE_MS, "the other partition is to come"
    stream.assigned(1, str(Begun("a", 2, 20)), 5)
    stream.assigned(2, None, 5)
    pending |= {1: (10, 900), 2: (0, 90)}
    again = stream.next(pending, 5)
    assert again == {0: (10, 50), 1: (10, 20)}
    stream.began(ranged(again), 5)
    assert set(stream.next({0: (50, 900), 1: (20, 900), 2: (0, 90)}, 5)) == {0, 1, 2}


def test_datasets_of_two_streams_that_died_are_not_mixed() -> None:
    stream = plan(0)
    for partition, dataset in enumerate("abab"):
        stream.assigned(partition, str(Begun(dataset, 2, 5)), 0)
    pending = dict.fromkeys(range(4), (0, 9))
    first = stream.next(pending, 0)
    stream.began(ranged(first), 0)
    assert first == {0: (0, 5), 2: (0, 5)}
    assert stream.next({**pending, 0: (5, 9), 2: (5, 9)}, 0) == {1: (0, 5), 3: (0, 5)}


def test_what_another_stream_has_of_it_is_not_waited_for_for_ever() -> None:
    stream = plan({"records": 100})
    stream.assigned(0, str(Begun("a", 2, 50)), 1000)
    stream.assigned(1, None, 1000)
    pending = {0: (10, 900), 1: (0, 100)}
    assert stream.next(pending, 1000) == {1: (0, 100)}, "the others do not wait"
    assert stream.next(pending, 1000 + WHOLE_MS) == {0: (10, 50)}


def test_a_partition_is_as_it_was_committed_last() -> None:
    stream = plan({"records": 100})
    stream.assigned(0, str(Begun("a", 1, 50)), 0)
    assert stream.next({0: (60, 160)}, 0) == {0: (60, 160)}, "retention has taken what was begun"
    stream.assigned(0, None, 0)
    assert not stream.next({0: (0, 60)}, 0)


def test_metadata_of_others_mean_nothing() -> None:
    begun = Begun("0a1f", 3, 123)
    assert Begun.parse(str(begun)) == begun
    assert [Begun.parse(text) for text in (None, "", "123", "a note", f"{begun}x")] == [None] * 5
