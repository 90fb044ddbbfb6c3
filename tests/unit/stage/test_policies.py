"""The supervisor's decisions."""

from __future__ import annotations

from rayqueue.stage.policies import SCALE_DOWN_DELAY_S, SUSPICION_S, Autoscaler, CrashTracker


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
    assert tracker.announce(0, 3, [10, 11]) == 0
    tracker.worker_died(1, slot=0)
    assert [tracker.announce(1, *batch) for batch in ((3, [11, 12]), (3, [12]), (4, [11]))] == [1, 0, 0]
