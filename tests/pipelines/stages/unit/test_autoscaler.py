"""The number of workers, and the measurement of their activity."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.stages import StageActivity
from rayqueue.pipelines.stages.control.activity import ACTIVITY_WINDOW_S, ActivityWindow
from rayqueue.pipelines.stages.control.autoscaler import Autoscaler, choose_slots


def observe(
    autoscaler: Autoscaler, seconds: range, utilization: float, lag: int | None, ready: int | None = None, **fields: Any
) -> int:
    stage = replace(StageStatus("name", "group", "source", "target", "running", lag=lag), **fields)
    for now_s in seconds:
        autoscaler.observe(now_s, [utilization] * (autoscaler.target if ready is None else ready), stage, 6)
    return autoscaler.target


def test_busy_stage_grows_up_to_its_partitions_and_shrinks_when_idle() -> None:
    autoscaler = Autoscaler(1, 8, 30)
    assert observe(autoscaler, range(2), 1.0, lag=1000) == 1
    assert observe(autoscaler, range(2, 60), 1.0, lag=1000) == 6
    assert observe(autoscaler, range(60, 100), 0.0, lag=1000, ready=0) == 6
    assert observe(autoscaler, range(100, 200), 0.6, lag=5) == 6
    assert observe(autoscaler, range(200, 230), 0.0, lag=0) == 6
    assert observe(autoscaler, range(230, 300), 0.0, lag=0) == 1


def test_stage_grows_with_the_seconds_of_work_and_not_with_the_records() -> None:
    assert observe(Autoscaler(1, 4, 30), range(60), 1.0, lag=20, catch_up_seconds=600) == 4
    assert observe(Autoscaler(1, 4, 30), range(60), 1.0, lag=1_000_000, catch_up_seconds=1) == 1


@pytest.mark.parametrize(
    "obstacle", [{"ready": 1}, {"utilization": 0.1}, {"lag": 2}, {"state": "retrying"}, {"wait_reason": "No room."}]
)
def test_stage_does_not_grow_if_workers_would_not_help(obstacle: dict[str, Any]) -> None:
    assert observe(Autoscaler(2, 8, 30), range(60), **{"utilization": 1.0, "lag": 1000, **obstacle}) == 2


@pytest.mark.parametrize("work", [{"lag": 1}, {"lag": 0, "is_resending": True}])
def test_idle_stage_scales_to_zero_and_back(work: dict[str, Any]) -> None:
    autoscaler = Autoscaler(0, 8, 10)
    assert observe(autoscaler, range(11), 1e-12, lag=0) == 1
    assert observe(autoscaler, range(11, 12), 1e-12, lag=0) == 0
    for now_s in range(12, 100):
        assert observe(autoscaler, range(now_s, now_s + 1), 0.0, **work) == 1
    assert observe(autoscaler, range(100, 111), 0.0, lag=0, ready=0) == 0


def test_records_that_never_show_as_lag_keep_one_worker() -> None:
    autoscaler = Autoscaler(0, 8, 10)
    for now_s in range(0, 100, 5):
        assert observe(autoscaler, range(now_s, now_s + 5), 0.0, lag=0, records_in=now_s) == 1


def test_offline_partition_starts_a_worker_but_an_election_does_not() -> None:
    autoscaler = Autoscaler(0, 8, 10)
    assert observe(autoscaler, range(20), 0.0, lag=0) == 0
    assert observe(autoscaler, range(20, 30), 0.0, lag=None) == 0
    assert observe(autoscaler, range(30, 100), 0.0, lag=None) == 1


def test_new_limits_move_the_target_only_as_far_as_necessary() -> None:
    autoscaler, targets = Autoscaler(4, 4, 10), []
    for limits in [(2, 8), (6, 8), (1, 3)]:
        autoscaler.set_limits(*limits)
        targets.append(autoscaler.target)
    assert targets == [4, 6, 3]


def test_scaling_keeps_the_workers_that_are_ready() -> None:
    assert choose_slots({0: False, 1: True, 2: True}, 2) == {1, 2}
    assert choose_slots({1: True, 2: True}, 4) == {0, 1, 2, 3}


def test_activity_covers_all_workers_and_only_the_window() -> None:
    window = ActivityWindow()
    assert window.summarize(0) is None
    window.add(1, ready_s=1, busy_s=1, calls=3, records=30)
    window.add(2, ready_s=3, busy_s=0, calls=1, records=2)
    assert window.summarize(2) == StageActivity(0.25, 8)
    window.add(ACTIVITY_WINDOW_S, ready_s=1, busy_s=0, calls=0, records=0)
    assert window.summarize(ACTIVITY_WINDOW_S + 2) == StageActivity(0, 0)
