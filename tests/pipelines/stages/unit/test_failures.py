"""The counts of crashes and failed records across the workers."""

from __future__ import annotations

from rayqueue.pipelines.stages.failures import SUSPICION_S, CrashTracker, FailureStreak


def test_deaths_are_counted_for_the_announced_records() -> None:
    tracker = CrashTracker()
    assert not tracker.is_suspicious(0)
    tracker.worker_died(0, slot=0)
    assert tracker.is_suspicious(1) and not tracker.is_suspicious(SUSPICION_S)
    assert tracker.announce(0, [10, 11]) == 0
    tracker.worker_died(1, slot=0)
    assert [tracker.announce(1, record_ids) for record_ids in ([11, 12], [12])] == [1, 0]


def test_streak_counts_each_record_once_and_ends_with_a_success_of_any_worker() -> None:
    streak = FailureStreak()
    assert [streak.add(worker, 5, record) for worker, record in [("a", 1), ("a", 2), ("a", 2)]] == [1, 2, 2]
    streak.observe("a", 4)
    assert streak.add("b", 0, 3) == 3
    streak.observe("b", 1)
    assert streak.add("a", 5, 4) == 1
