"""The triggers and the planner of `stream_topic`."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from rayqueue.errors import ConfigError
from rayqueue.pipelines.datasets.stream import REASSIGNMENT_WAIT_MS, StartedDataset, StreamPlanner, Trigger
from rayqueue.pipelines.datasets.topic_range import Interval, TopicRange


def create_planner(trigger: Any, max_records: int = 1000) -> StreamPlanner:
    return StreamPlanner(Trigger.parse(trigger), max_records, now_ms=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trigger", "expected"),
    [
        (30, Trigger(30_000)),
        (0.5, Trigger(500)),
        (timedelta(minutes=2), Trigger(120_000)),
        ({"records": 100}, Trigger(None, 100)),
        ({"seconds": 1, "records": 100}, Trigger(1000, 100)),
        ("available_now", Trigger(available_now=True)),
    ],
)
def test_valid_triggers(trigger: Any, expected: Trigger) -> None:
    assert Trigger.parse(trigger) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    "trigger",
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
def test_invalid_trigger_is_rejected(trigger: Any) -> None:
    with pytest.raises(ConfigError):
        Trigger.parse(trigger)


def as_range(intervals: dict[int, Interval]) -> TopicRange:
    return TopicRange("t", {partition: [interval] for partition, interval in intervals.items()})


def test_time_trigger_fires_immediately_and_only_with_records() -> None:
    planner = create_planner(10)
    assert not planner.next_dataset({}, 0)
    assert planner.next_dataset({0: (5, 6)}, 0) == {0: (5, 6)}
    planner.on_started(as_range({0: (5, 6)}), 100)
    more = {0: (6, 7)}
    assert not planner.next_dataset(more, 10_099) and planner.wait_ms(more, 10_099) == 1
    assert planner.next_dataset(more, 10_100) == more
    assert not planner.next_dataset({}, 99_999) and planner.wait_ms({}, 99_999) is None, (
        "Only a new record can make a dataset due."
    )


def test_record_trigger_ignores_time() -> None:
    planner = create_planner({"records": 10})
    few, enough = {0: (0, 4), 1: (0, 5)}, {0: (0, 4), 1: (0, 6)}
    assert not planner.next_dataset(few, 10**9) and planner.wait_ms(few, 10**9) is None
    assert planner.next_dataset(enough, 0) == enough


def test_combined_trigger_fires_on_either_condition() -> None:
    planner = create_planner({"seconds": 10, "records": 10})
    planner.on_started(as_range({0: (0, 1)}), 0)
    assert not planner.next_dataset({0: (1, 5)}, 9_999)
    assert planner.next_dataset({0: (1, 5)}, 10_000) and planner.next_dataset({0: (1, 11)}, 1)


def test_backlog_is_split_without_waiting() -> None:
    planner = create_planner(10, max_records=100)
    pending, sizes = {0: (0, 250)}, []
    while dataset := planner.next_dataset(pending, 0):
        planner.on_started(as_range(dataset), 0)
        start, end = dataset[0]
        assert start == pending[0][0]
        sizes.append(end - start)
        pending = {0: (end, 250)}
    assert sizes == [100, 100], "The remaining records wait for the interval."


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
def test_max_records_is_divided_evenly_among_partitions(sizes: list[int], limit: int, shares: list[int]) -> None:
    dataset = create_planner(1, limit).next_dataset({n: (7, 7 + size) for n, size in enumerate(sizes)}, 0)
    assert [dataset.get(n, (7, 7)) for n in range(len(sizes))] == [(7, 7 + share) for share in shares]
    assert all(start < end for start, end in dataset.values())


def test_unfinished_dataset_is_repeated_first() -> None:
    planner = create_planner({"records": 100})
    planner.on_assigned(0, str(StartedDataset("a", 2, 50)), 0)
    pending = {0: (10, 900)}
    assert not planner.next_dataset(pending, 0) and planner.wait_ms(pending, 0) == REASSIGNMENT_WAIT_MS
    planner.on_assigned(1, str(StartedDataset("a", 2, 20)), 5)
    planner.on_assigned(2, None, 5)
    pending |= {1: (10, 900), 2: (0, 90)}
    again = planner.next_dataset(pending, 5)
    assert again == {0: (10, 50), 1: (10, 20)}
    planner.on_started(as_range(again), 5)
    assert set(planner.next_dataset({0: (50, 900), 1: (20, 900), 2: (0, 90)}, 5)) == {0, 1, 2}


def test_unfinished_datasets_of_two_members_are_not_merged() -> None:
    planner = create_planner(0)
    for partition, dataset in enumerate("abab"):
        planner.on_assigned(partition, str(StartedDataset(dataset, 2, 5)), 0)
    pending = dict.fromkeys(range(4), (0, 9))
    first = planner.next_dataset(pending, 0)
    planner.on_started(as_range(first), 0)
    assert first == {0: (0, 5), 2: (0, 5)}
    assert planner.next_dataset({**pending, 0: (5, 9), 2: (5, 9)}, 0) == {1: (0, 5), 3: (0, 5)}


def test_wait_for_missing_partitions_is_limited() -> None:
    planner = create_planner({"records": 100})
    planner.on_assigned(0, str(StartedDataset("a", 2, 50)), 1000)
    planner.on_assigned(1, None, 1000)
    pending = {0: (10, 900), 1: (0, 100)}
    assert planner.next_dataset(pending, 1000) == {1: (0, 100)}, "Other partitions do not wait."
    assert planner.next_dataset(pending, 1000 + REASSIGNMENT_WAIT_MS) == {0: (10, 50)}


def test_deleted_or_finished_dataset_is_not_repeated() -> None:
    planner = create_planner({"records": 100})
    planner.on_assigned(0, str(StartedDataset("a", 1, 50)), 0)
    assert planner.next_dataset({0: (60, 160)}, 0) == {0: (60, 160)}, "Retention deleted the dataset."
    planner.on_assigned(0, None, 0)
    assert not planner.next_dataset({0: (0, 60)}, 0)


def test_unrelated_commit_metadata_is_ignored() -> None:
    started = StartedDataset("0a1f", 3, 123)
    assert StartedDataset.parse(str(started)) == started
    assert [StartedDataset.parse(text) for text in (None, "", "123", "a note", f"{started}x")] == [None] * 5
