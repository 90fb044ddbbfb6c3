"""The history, the timeline and the rates of the console, without a cluster."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rayqueue.client.admin.descriptions import GroupDescription, GroupOffset
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.metadata.records import PartitionRecord, Record, TopicRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.console.history import DURATION_MS, Series
from rayqueue.console.sampler import ProgressMeter
from rayqueue.console.timeline import MAX_EVENTS, Timeline, limit_events


def test_series_keeps_one_point_per_step_for_an_hour() -> None:
    series = Series(["value"], step_ms=10_000)
    for time_ms in range(0, 2 * DURATION_MS, 2_000):
        series.add(time_ms, [time_ms])
    series.add(2 * DURATION_MS, [None])
    columns = series.columns()
    assert len(columns["time_ms"]) == 361
    assert columns["value"][-2:] == [2 * DURATION_MS - 2_000, None]

    series.add(DURATION_MS, [1])  # The clock has stepped back.
    assert series.columns() == {"time_ms": [DURATION_MS], "value": [1]}


def test_timeline_combines_partitions_and_is_bounded() -> None:
    state, timeline = ClusterState(), Timeline()
    partitions = [PartitionRecord(b"id", number, [0, 1], 0, [0, 1], [], 0, 0, 0) for number in range(1000)]

    def apply(records: list[Record], is_snapshot: bool = False) -> None:
        state.replay_all(records)
        timeline.on_metadata(state, records, is_snapshot, 0)

    apply([TopicRecord("clicks", b"id", UNTYPED), *partitions], is_snapshot=True)
    assert not timeline.flush()
    for partition in partitions[:3]:
        apply([replace(partition, leader=1, isr=[1])])
    apply([replace(partition, leader=1, isr=[1]) for partition in partitions[3:]], is_snapshot=True)
    assert timeline.flush()
    assert [(event.kind, event.topic) for event in timeline.events()] == [("election", "clicks"), ("isr", "clicks")]

    for number in range(MAX_EVENTS):
        apply([replace(partitions[0], leader=number % 2)])
        timeline.flush()
    assert len(timeline.events()) == MAX_EVENTS


def test_replicas_that_rejoin_do_not_displace_the_loss_of_their_broker() -> None:
    state, timeline = ClusterState(), Timeline()
    partitions = [PartitionRecord(b"id", number, [0, 1], 0, [0, 1], [], 0, 0, 0) for number in range(MAX_EVENTS + 10)]

    def apply(records: list[Record], time_ms: int) -> None:
        state.replay_all(records)
        timeline.on_metadata(state, records, False, time_ms)
        timeline.flush()

    apply([TopicRecord("clicks", b"id", UNTYPED), *partitions], 0)
    apply([replace(partition, leader=1, isr=[1]) for partition in partitions], 1)
    for partition in partitions:
        apply([replace(partition, leader=1)], 100 + partition.partition)
    last_ms = 100 + partitions[-1].partition
    shown = [(event.severity, event.time_ms) for event in limit_events(timeline.events(), 4)]
    assert shown == [("warning", 1), ("warning", 1), ("info", last_ms - 1), ("info", last_ms)]


@pytest.mark.parametrize(
    ("committed", "end", "rates", "catch_up_s"),
    [
        (600, 1100, (50, 10), 12.5),
        (200, 1200, (10, 20), None),
        (1100, 1100, (100, 10), 0),
        (0, 1100, (None, None), None),  # The offsets were reset.
        (600, None, (None, None), None),  # The leader did not respond.
    ],
)
def test_time_to_catch_up(committed: int, end: int | None, rates: tuple, catch_up_s: float | None) -> None:
    def groups(committed: int, end: int | None) -> list[GroupDescription]:
        return [GroupDescription("g", "Stable", 1, "", 0, [], [GroupOffset("clicks", 0, committed, 0, end, "")])]

    meter = ProgressMeter()
    assert meter.measure(groups(100, 1000), now_s=0)["g"].catch_up_s is None
    sample = meter.measure(groups(committed, end), now_s=10)["g"]
    assert ((sample.consume_rate, sample.produce_rate), sample.catch_up_s) == (rates, catch_up_s)
