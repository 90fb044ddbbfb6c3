"""The supervisor's decisions."""

from __future__ import annotations

from rayqueue.stage.policies import (
    SCALE_DOWN_DELAY_S,
    SUSPICION_S,
    Autoscaler,
    CrashTracker,
    FailureStreak,
    choose_slots,
)


def observe(autoscaler: Autoscaler, seconds: range, utilization: float, lag: int, ready: int | None = None) -> int:
    for now_s in seconds:
        autoscaler.observe(now_s, [utilization] * (autoscaler.target if ready is None else ready), lag, partitions=6)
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


def test_deaths_are_counted_for_the_announced_records() -> None:
    tracker = CrashTracker()
    assert not tracker.is_suspicious(0)
    tracker.worker_died(0, slot=0)
    assert tracker.is_suspicious(1) and not tracker.is_suspicious(SUSPICION_S)
    assert tracker.announce(0, [10, 11]) == 0
    tracker.worker_died(1, slot=0)
    assert [tracker.announce(1, record_ids) for record_ids in ([11, 12], [12])] == [1, 0]


def test_new_limits_move_the_target_only_as_far_as_necessary() -> None:
    autoscaler, targets = Autoscaler(4, 4, 10), []
    for limits in [(2, 8), (6, 8), (1, 3)]:
        autoscaler.set_limits(*limits)
        targets.append(autoscaler.target)
    assert targets == [4, 6, 3]


def test_scaling_keeps_the_workers_that_are_ready() -> None:
    assert choose_slots({0: False, 1: True, 2: True}, 2) == {1, 2}
    assert choose_slots({1: True, 2: True}, 4) == {0, 1, 2, 3}


def test_streak_counts_each_record_once_and_ends_with_a_success_of_any_worker() -> None:
    streak = FailureStreak()
    assert [streak.add(worker, 5, record) for worker, record in [("a", 1), ("a", 2), ("a", 2)]] == [1, 2, 2]
    streak.observe("a", 4)
    assert streak.add("b", 0, 3) == 3
    streak.observe("b", 1)
    assert streak.add("a", 5, 4) == 1
