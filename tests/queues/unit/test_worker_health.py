"""How a queue's leader treats workers that fail, and the items of a failed batch."""

from __future__ import annotations

from typing import Any

import pytest

from rayqueue.protocol.share import Acknowledgement, AcknowledgeType
from rayqueue.server.share.worker_health import (
    FIRST_PAUSE_MS,
    MAX_FAILURES_OF_HEALTHY,
    MAX_HARMLESS_PAUSE_MS,
    MAX_WORKERS,
    PRESENCE_MS,
)
from tests.queues.unit.harness import LOCK_MS, Leader

ACCEPT, RELEASE, REJECT, RENEW, RETURN = AcknowledgeType


def queue(items: int = 100, **settings: Any) -> Leader:
    return Leader(items, is_queue=True, **settings)


def work(leader: Leader, member_id: str, kind: AcknowledgeType, count: int = 1, **options: Any) -> dict[int, int]:
    """Takes some items, and gives each of them an outcome in one request. Returns their delivery counts."""
    acquired = leader.acquire(member_id, count, **options)
    calls = [[Acknowledgement(offset, offset + 1, kind, error="No disk")] for offset in acquired]
    assert not any(leader.machine.acknowledge(member_id, calls, leader.now))
    return acquired


def fail_until_refused(leader: Leader, member_id: str, **options: Any) -> list[tuple[int, int]]:
    """Returns the offset and the number of each delivery that a broken worker receives without a pause."""
    deliveries: list[tuple[int, int]] = []
    while acquired := work(leader, member_id, RELEASE, **options):
        deliveries += acquired.items()
    return deliveries


def keep_working(leader: Leader, member_id: str, offset: int, duration_ms: int) -> None:
    for _ in range(duration_ms // 100):
        leader.advance(100)
        assert leader.acknowledge(member_id, offset, offset + 1, RENEW) is None


@pytest.mark.parametrize("provisional", [False, True])
def test_outlier_receives_first_deliveries_with_a_growing_pause(provisional: bool) -> None:
    leader = queue()
    leader.acquire("healthy", 1)
    assert fail_until_refused(leader, "broken", provisional=provisional) == [(1, 1), (1, 2), (2, 1)]
    for offset, pause_ms in enumerate((FIRST_PAUSE_MS, 2 * FIRST_PAUSE_MS, 4 * FIRST_PAUSE_MS), start=3):
        leader.advance(pause_ms - 1)
        assert not leader.acquire("broken", 1, provisional=provisional)
        leader.advance(1)
        assert fail_until_refused(leader, "broken", provisional=provisional) == [(offset, 1)]
    assert work(leader, "healthy", ACCEPT) == {1: 3}


def test_one_success_ends_the_limits() -> None:
    leader = queue()
    leader.acquire("healthy", 1)
    fail_until_refused(leader, "repaired")
    leader.advance(FIRST_PAUSE_MS)
    assert [work(leader, "repaired", ACCEPT) for _ in range(3)] == [{3: 1}, {2: 2}, {4: 1}]


def test_share_group_charges_a_broken_worker_to_the_records() -> None:
    leader = Leader(3)
    leader.acquire("healthy", 1)
    assert len(fail_until_refused(leader, "broken")) == 10


@pytest.mark.parametrize("workers", [1, 3])
def test_bad_items_become_dead_letters_without_a_pause_if_all_workers_fail(workers: int) -> None:
    leader = queue()
    for turn in range(500 + 2 * workers):
        work(leader, f"worker {turn % workers}", RELEASE)
    assert leader.archiving() == list(range(100))


def test_healthy_worker_that_has_left_protects_no_item() -> None:
    leader = queue(2)
    work(leader, "healthy", ACCEPT)
    assert fail_until_refused(leader, "broken") == [(1, 1), (1, 2)]
    leader.advance(PRESENCE_MS + 1)
    assert fail_until_refused(leader, "broken") == [(1, 3), (1, 4), (1, 5)]


def test_item_does_not_wait_for_a_worker_that_hangs() -> None:
    leader = queue(2)
    leader.acquire("hanging", 1)
    assert fail_until_refused(leader, "other") == [(1, 1), (1, 2)]
    keep_working(leader, "hanging", 0, PRESENCE_MS + 100)
    assert fail_until_refused(leader, "other") == [(1, 3), (1, 4), (1, 5)]


def test_long_task_keeps_an_outlier_slow() -> None:
    leader = queue()
    leader.acquire("slow", 1)
    fail_until_refused(leader, "broken")
    for _ in range(20):
        keep_working(leader, "slow", 0, LOCK_MS)
        assert [count for _, count in fail_until_refused(leader, "broken")] == [1]


def test_task_of_a_known_length_does_not_seem_to_hang() -> None:
    leader = queue(3)
    leader.acquire("slow", 1)
    keep_working(leader, "slow", 0, 20_000)
    leader.acknowledge("slow", 0, 1, ACCEPT)
    leader.acquire("slow", 1)
    for _ in range(20):
        fail_until_refused(leader, "broken")
        keep_working(leader, "slow", 1, LOCK_MS)
    assert not leader.archiving()


def test_outlier_recovers_on_a_backlog_of_retries() -> None:
    leader = queue(10)
    assert len(work(leader, "first", RELEASE, 10)) == 10
    for member_id in ("first", "second", "second"):
        work(leader, member_id, RELEASE)
    leader.advance(1)
    work(leader, "first", ACCEPT)
    assert not leader.acquire("second", 1)
    leader.advance(LOCK_MS)
    assert all(work(leader, "second", ACCEPT) for _ in range(9))


def test_series_of_bad_items_at_the_healthy_worker_does_not_free_an_outlier() -> None:
    leader = queue(1000)
    leader.acquire("healthy", 1)
    fail_until_refused(leader, "broken")
    leader.advance(1)
    leader.acknowledge("healthy", 0, 1, ACCEPT)
    for _ in range(MAX_FAILURES_OF_HEALTHY):
        assert not leader.acquire("broken", 1)
        assert work(leader, "healthy", RELEASE)
    assert leader.acquire("broken", 1)


def test_workers_that_restart_after_each_failure_leave_the_last_delivery() -> None:
    leader = queue(2)
    work(leader, "healthy", ACCEPT)
    assert [work(leader, f"restart {number}", RELEASE) for number in range(5)] == [{1: 1}, {1: 2}, {1: 3}, {1: 4}, {}]
    assert work(leader, "healthy", ACCEPT) == {1: 5}


def test_worker_with_old_code_leaves_an_item_that_it_has_failed_to_a_new_one() -> None:
    leader = queue(5)
    leader.acquire("new", 1)
    assert fail_until_refused(leader, "old") == [(1, 1), (1, 2), (2, 1)]
    leader.advance(FIRST_PAUSE_MS)
    assert work(leader, "old", ACCEPT) == {3: 1}
    assert [work(leader, "old", RELEASE), work(leader, "old", ACCEPT), leader.acquire("old", 1)] == [{2: 2}, {4: 1}, {}]
    assert [work(leader, "other old", RELEASE) for _ in range(2)] == [{1: 3}, {2: 3}]
    assert not leader.acquire("old", 1)
    assert [work(leader, "new", ACCEPT) for _ in range(2)] == [{1: 4}, {2: 4}]


def test_item_that_every_worker_has_failed_goes_to_any_of_them() -> None:
    leader = queue(3)
    assert [work(leader, member_id, ACCEPT) for member_id in "ab"] == [{0: 1}, {1: 1}]
    for member_id in "ababab":
        work(leader, member_id, RELEASE)
    assert leader.archiving() == [2]


def test_item_does_not_wait_for_a_worker_that_only_gives_it_back() -> None:
    leader = queue(1)
    for _ in range(3):
        work(leader, "without Ray", RETURN)
        fail_until_refused(leader, "other")
        leader.advance(LOCK_MS)
    assert leader.archiving() == [0]


def test_outlier_receives_one_item_at_a_time_and_pauses_briefly() -> None:
    leader = queue(share_record_lock_duration_ms=60_000)
    leader.acquire("healthy", 1)
    fail_until_refused(leader, "broken")
    for _ in range(20):
        leader.advance(MAX_HARMLESS_PAUSE_MS)
        assert list(work(leader, "broken", RELEASE, 32).values()) == [1]


def test_outlier_takes_several_items_only_if_all_of_them_are_new() -> None:
    leader = queue(5)
    leader.acquire("healthy", 1)
    fail_until_refused(leader, "broken")
    leader.advance(FIRST_PAUSE_MS)
    assert not leader.acquire("broken", 3, min_records=3, provisional=True)
    assert leader.acquire("broken", 2, min_records=2, provisional=True) == {3: 1, 4: 1}


def test_task_that_exceeds_its_time_limit_is_a_failure_of_its_worker() -> None:
    leader = queue(1, share_record_time_limit_ms=200)
    for _ in range(2):
        assert leader.acquire("hanging", 1) and not leader.acquire("healthy", 1)
        leader.advance(200)
    assert not leader.acquire("hanging", 1)


def test_worker_that_holds_a_task_counts_after_a_failover() -> None:
    leader = queue()
    leader.acquire("healthy", 1)
    leader.fail_over()
    assert len(fail_until_refused(leader, "broken")) == 3


def test_leader_remembers_a_limited_number_of_workers() -> None:
    leader = queue(0)
    for number in range(MAX_WORKERS + 10):
        leader.machine.workers.note_request(str(number), 0)
    assert len(leader.machine.workers._workers) == MAX_WORKERS


# Reports


def test_worker_is_reported_when_another_one_finishes_its_item() -> None:
    leader = queue()
    leader.acquire("healthy", 1)
    fail_until_refused(leader, "broken")
    leader.acknowledge("healthy", 0, 1, ACCEPT)
    assert not leader.machine.workers.broken_workers()  # The items may be bad.
    work(leader, "healthy", ACCEPT)
    ((member_id, failures),) = leader.machine.workers.broken_workers().items()
    assert (member_id, failures.count, failures.last_error) == ("broken", 3, "No disk")
    leader.advance(FIRST_PAUSE_MS)
    work(leader, "broken", ACCEPT)
    assert not leader.machine.workers.broken_workers()


def test_worker_is_reported_if_items_have_only_one_delivery() -> None:
    leader = queue(share_delivery_count_limit=1)
    for _ in range(6):
        assert not leader.machine.workers.broken_workers()
        leader.advance(LOCK_MS)
        work(leader, "healthy", ACCEPT)
        assert work(leader, "broken", RELEASE)
    assert list(leader.machine.workers.broken_workers()) == ["broken"]


# Batches


def test_items_of_a_failed_batch_are_delivered_alone() -> None:
    leader = queue(5)
    leader.acquire("other", 1)
    assert work(leader, "worker", RELEASE, 2) == {1: 1, 2: 1}
    assert [work(leader, "worker", ACCEPT, 8) for _ in range(3)] == [{1: 2}, {2: 2}, {3: 1, 4: 1}]


def test_only_delivery_of_an_item_is_alone() -> None:
    leader = queue(share_delivery_count_limit=1)
    assert leader.acquire("worker", 8) == {0: 1}
    assert len(leader.acquire("getter", 8, provisional=True)) == 8
    assert len(Leader(share_delivery_count_limit=1).acquire("member", 8)) == 8


def test_each_task_of_a_batch_has_a_late_result() -> None:
    leader = queue(3)
    leader.acquire("slow", 3)
    leader.advance(LOCK_MS)
    assert leader.acquire("other", 3) == {0: 2}
    for offset in range(3):
        assert leader.acknowledge("slow", offset, offset + 1, ACCEPT, delivery_count=1) is None
    assert leader.machine.start_offset == 3
