"""The number of workers, and the measurement of their activity."""

from __future__ import annotations

from rayqueue.protocol.stages import StageActivity
from rayqueue.stage.control.activity import ACTIVITY_WINDOW_S, ActivityWindow
from rayqueue.stage.control.autoscaler import SCALE_DOWN_DELAY_S, Autoscaler, choose_slots


def observe(autoscaler: Autoscaler, seconds: range, utilization: float, lag: int, ready: int | None = None) -> int:
    for now_s in seconds:
        autoscaler.observe(
            now_s, [utilization] * (autoscaler.target if ready is None else ready), lag, useful_workers=6
        )
    return autoscaler.target


def test_busy_stage_grows_up_to_its_partitions_and_shrinks_when_idle() -> None:
    autoscaler = Autoscaler(1, 8, batch_size=10)
    assert observe(autoscaler, range(2), 1.0, lag=1000) == 1
    assert observe(autoscaler, range(2, 60), 1.0, lag=1000) == 6
    assert observe(autoscaler, range(60, 200), 0.6, lag=5) == 6
    assert observe(autoscaler, range(200, 200 + int(SCALE_DOWN_DELAY_S)), 0.0, lag=0) == 6
    assert observe(autoscaler, range(240, 300), 0.0, lag=0) == 1


def test_stage_does_not_grow_while_workers_are_pending_or_idle() -> None:
    assert observe(Autoscaler(2, 8, batch_size=10), range(60), 1.0, lag=1000, ready=1) == 2
    assert observe(Autoscaler(2, 8, batch_size=10), range(60), 0.1, lag=1000) == 2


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
