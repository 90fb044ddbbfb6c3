"""How a queue's leader treats workers that fail, and the items of a failed batch."""

from __future__ import annotations

from typing import Any

import pytest

from rayqueue.common.protocol.share import Acknowledgement, AcknowledgeType, Withheld
from rayqueue.server.share.worker_health import (
    FIRST_PAUSE_MS,
    MAX_PAUSE_MS,
    NO_ATTEMPTS,
    PRESENCE_MS,
    RECONNECT_MS,
    RESTARTS,
)
from tests.client.queue.unit.harness import LOCK_MS, Leader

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


def die_until_refused(leader: Leader, name: str = "restart") -> list[tuple[int, int]]:
    """Returns the deliveries to a worker that dies on every task, and that is a new member after each restart.

    Each restart takes as long as a lock, so that the leader allows it a retry.
    """
    deliveries: list[tuple[int, int]] = []
    while True:
        member_id = f"{name} at {leader.now.monotonic_ms}"
        acquired = leader.acquire(member_id, 1)
        leader.machine.end_session(member_id, leader.now)
        leader.machine.abandon(member_id, leader.now)
        leader.machine.extend_locks(leader.now.monotonic_ms + 2 * LOCK_MS)
        leader.advance(LOCK_MS)
        if not acquired:
            return deliveries
        deliveries += acquired.items()


def withheld(leader: Leader, member_id: str, count: int = 1, **options: Any) -> Withheld:
    result = leader.machine.acquire(member_id, count, leader.high_watermark, leader.now, **options)
    assert not result.ranges
    return result.withheld


ALL_BUT_THE_LAST = [(1, 1), (1, 2), (1, 3), (1, 4)]


# The last delivery


@pytest.mark.parametrize("break_down", [fail_until_refused, die_until_refused])
@pytest.mark.parametrize("has_succeeded", [False, True])
def test_last_delivery_waits_for_a_task_of_any_length(break_down, has_succeeded: bool) -> None:
    leader = queue(3 if has_succeeded else 2)
    if has_succeeded:
        work(leader, "slow", ACCEPT)
    (offset,) = leader.acquire("slow", 1)
    assert [count for _, count in break_down(leader, "broken")] == [1, 2, 3, 4]
    keep_working(leader, "slow", offset, 3 * PRESENCE_MS)
    assert not break_down(leader, "broken")
    assert withheld(leader, "broken") is Withheld.NOTHING
    ((reserved, reservation),) = leader.machine.reserved_items(leader.now)
    assert (reserved, reservation.member_id) == (offset + 1, "slow") and reservation.since_ms <= 4 * LOCK_MS
    leader.acknowledge("slow", offset, offset + 1, ACCEPT)
    assert not break_down(leader, "broken")
    assert work(leader, "slow", ACCEPT) == {offset + 1: 5}
    assert not leader.machine.reserved_items(leader.now)


def test_restart_leaves_the_last_delivery_to_a_worker_that_was_there_before() -> None:
    leader = queue(0)
    leader.acquire("waiting", 1)
    leader.high_watermark = 1
    leader.advance(1)
    assert len(die_until_refused(leader)) == 4
    assert work(leader, "waiting", ACCEPT) == {0: 5}


def test_series_of_bad_items_does_not_hand_the_last_delivery_to_a_restart() -> None:
    leader = queue(4)
    work(leader, "healthy", ACCEPT)
    leader.acquire("healthy", 2)
    for offset in (1, 2):
        leader.acknowledge("healthy", offset, offset + 1, RELEASE, delay_ms=3_600_000)
    assert die_until_refused(leader) == [(3, 1), (3, 2), (3, 3), (3, 4)]


def test_item_that_the_healthy_worker_has_failed_once_does_not_end_at_a_restart() -> None:
    leader = queue(3)
    leader.acquire("healthy", 1)
    leader.acquire("healthy", 2)
    leader.acknowledge("healthy", 0, 1, RELEASE)
    leader.acknowledge("healthy", 1, 2, ACCEPT)
    assert die_until_refused(leader) == [(0, 2), (0, 3), (0, 4)]


def test_neighbour_of_a_bad_item_does_not_go_to_a_new_worker_for_its_last_delivery() -> None:
    leader = queue(3, share_delivery_count_limit=2)
    work(leader, "healthy", ACCEPT)
    work(leader, "healthy", RELEASE, 2)
    assert not leader.acquire("restart", 1)
    assert work(leader, "healthy", ACCEPT) == {1: 2}


def test_worker_that_has_broken_leaves_the_last_delivery_to_a_new_one() -> None:
    leader = queue(3, share_delivery_count_limit=2)
    work(leader, "broken", ACCEPT)
    leader.acquire("new", 1)
    assert fail_until_refused(leader, "broken") == [(2, 1)]


def test_worker_that_freezes_leaves_the_last_delivery() -> None:
    leader = queue(2, share_delivery_count_limit=2)
    work(leader, "healthy", ACCEPT)
    leader.acquire("frozen", 1)
    leader.advance(LOCK_MS)
    assert not leader.acquire("frozen", 1)
    assert work(leader, "healthy", ACCEPT) == {1: 2}


def test_fetch_for_several_items_or_none_leaves_the_last_delivery_and_reserves_nothing() -> None:
    leader = queue(3, share_delivery_count_limit=2)
    work(leader, "healthy", ACCEPT)
    work(leader, "broken", RELEASE)
    assert not leader.acquire("broken", 2, min_records=2, provisional=True)
    leader.advance(PRESENCE_MS + 1)
    assert not leader.acquire("healthy", 3, min_records=3, provisional=True)
    assert leader.acquire("broken", 2, min_records=2, provisional=True) == {1: 2, 2: 1}


# Workers that reserve nothing


def test_worker_reserves_nothing_after_it_has_stopped_asking() -> None:
    leader = queue(2)
    work(leader, "healthy", ACCEPT)
    assert fail_until_refused(leader, "broken") == ALL_BUT_THE_LAST
    assert withheld(leader, "broken") is Withheld.FOR_IDLE_WORKER
    leader.advance(PRESENCE_MS + 1)
    assert fail_until_refused(leader, "broken") == [(1, 5)]


@pytest.mark.parametrize("reconnects", [False, True])
def test_worker_reserves_nothing_after_its_connection_has_closed(reconnects: bool) -> None:
    leader = queue(2)
    leader.acquire("healthy", 1)
    leader.machine.end_session("healthy", leader.now)
    assert fail_until_refused(leader, "broken") == ALL_BUT_THE_LAST
    if reconnects:
        leader.machine.reconnect("healthy", leader.now)
    leader.advance(RECONNECT_MS)
    assert fail_until_refused(leader, "broken") == ([] if reconnects else [(1, 5)])


def test_failing_worker_stays_restricted_while_the_healthy_one_restarts() -> None:
    leader = queue()
    work(leader, "healthy", ACCEPT)
    fail_two_items(leader, "broken")
    assert leader.acquire("healthy", 1) == {1: 5}
    leader.acknowledge("healthy", 1, 2, RETURN, is_involuntary=True)
    leader.machine.end_session("healthy", leader.now)
    for _ in range(PRESENCE_MS // MAX_PAUSE_MS):
        leader.advance(MAX_PAUSE_MS)
        assert len(fail_until_refused(leader, "broken")) <= 3 and not leader.archiving()
    leader.advance(MAX_PAUSE_MS)
    fail_until_refused(leader, "broken")
    assert len(leader.archiving()) == 99


def test_worker_that_begins_to_fail_after_the_healthy_one_has_left_is_not_restricted() -> None:
    leader = queue()
    work(leader, "healthy", ACCEPT)
    leader.machine.end_session("healthy", leader.now)
    leader.advance(RECONNECT_MS)
    assert len(fail_until_refused(leader, "other")) == 99 * 5


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("is_refusal", [False, True])
def test_item_does_not_wait_for_a_worker_that_has_given_it_back(is_refusal: bool, fails_over: bool) -> None:
    leader = queue(2)
    work(leader, "small", ACCEPT)
    assert fail_until_refused(leader, "large") == ALL_BUT_THE_LAST
    if fails_over:
        leader.fail_over()
    leader.acquire("small", 1)
    leader.acknowledge("small", 1, 2, RETURN, is_involuntary=not is_refusal)
    leader.advance(1)
    assert leader.acquire("large", 1) == ({1: 5} if is_refusal else {})


def test_healthy_worker_that_gives_one_item_back_still_slows_a_failing_one_down() -> None:
    leader = queue(10, share_delivery_count_limit=1)
    work(leader, "healthy", ACCEPT)
    work(leader, "healthy", RETURN)
    assert len(fail_until_refused(leader, "broken")) == 2


def test_worker_that_only_gives_items_back_slows_no_other_down() -> None:
    leader = queue(10, share_delivery_count_limit=1)
    work(leader, "without Ray", RETURN)
    assert len(fail_until_refused(leader, "other")) == 10


# The earlier deliveries


def fail_two_items(leader: Leader, member_id: str) -> None:
    assert fail_until_refused(leader, member_id) == [*ALL_BUT_THE_LAST, (2, 1)]


@pytest.mark.parametrize("provisional", [False, True])
def test_failing_worker_receives_first_deliveries_with_a_growing_pause(provisional: bool) -> None:
    leader = queue()
    leader.acquire("healthy", 1)
    fail_two_items(leader, "broken")
    for offset, pause_ms in enumerate((FIRST_PAUSE_MS, 2 * FIRST_PAUSE_MS, 4 * FIRST_PAUSE_MS), start=3):
        leader.advance(pause_ms - 1)
        assert not leader.acquire("broken", 1, provisional=provisional)
        leader.advance(1)
        assert fail_until_refused(leader, "broken", provisional=provisional) == [(offset, 1)]
    assert [work(leader, "healthy", ACCEPT) for _ in range(2)] == [{1: 5}, {2: 2}]


def test_restarts_are_slowed_down_and_reported_like_one_worker() -> None:
    leader = queue(share_record_lock_duration_ms=60_000)
    work(leader, "healthy", ACCEPT)
    deliveries = []
    for number in range(8):
        leader.advance(MAX_PAUSE_MS)
        leader.machine.workers.note_success("healthy", NO_ATTEMPTS, leader.now.monotonic_ms)
        deliveries += leader.acquire(f"restart {number}", 1).values()
        leader.machine.end_session(f"restart {number}", leader.now)
        leader.machine.abandon(f"restart {number}", leader.now)
    assert deliveries == [1, 2, 1, 1, 1, 1, 1, 1]
    assert list(leader.machine.workers.broken_workers()) == [RESTARTS]
    leader.advance(MAX_PAUSE_MS)
    assert [list(work(leader, "repaired", ACCEPT).values()) for _ in range(2)] == [[1], [3]]
    assert not leader.machine.workers.broken_workers()


def test_item_behind_many_reserved_ones_is_delivered() -> None:
    leader = queue(202, share_delivery_count_limit=2)
    leader.acquire("hanging", 1)
    leader.acquire("other", 201)
    calls = [[Acknowledgement(offset, offset + 1, RELEASE)] for offset in range(1, 201)]
    leader.machine.acknowledge("other", [*calls, [Acknowledgement(201, 202, RETURN, delay_ms=1)]], leader.now)
    leader.advance(1)
    assert {201: 1} in [leader.acquire("other", 1) for _ in range(10)]


def test_one_success_ends_the_limits() -> None:
    leader = queue()
    leader.acquire("healthy", 1)
    fail_two_items(leader, "repaired")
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


def test_long_task_keeps_a_failing_worker_slow() -> None:
    leader = queue(share_record_lock_duration_ms=30_000)
    leader.acquire("slow", 1)
    fail_until_refused(leader, "broken")
    for _ in range(20):
        keep_working(leader, "slow", 0, MAX_PAUSE_MS)
        assert [count for _, count in fail_until_refused(leader, "broken")] == [1]


def test_repaired_worker_recovers_on_a_backlog_of_retries() -> None:
    leader = queue(11)
    leader.acquire("slow", 1)
    leader.acquire("repaired", 10)
    for offset in range(1, 11):
        leader.acknowledge("repaired", offset, offset + 1, RELEASE)
    keep_working(leader, "slow", 0, LOCK_MS - 100)
    assert not leader.acquire("repaired", 1)
    keep_working(leader, "slow", 0, 100)
    assert all(work(leader, "repaired", ACCEPT) for _ in range(10))


def test_series_of_bad_items_at_the_healthy_worker_does_not_free_a_broken_one() -> None:
    leader = queue(1000)
    leader.acquire("healthy", 1)
    fail_two_items(leader, "broken")
    leader.advance(1)
    leader.acknowledge("healthy", 0, 1, ACCEPT)
    for _ in range(200):
        assert not leader.acquire("broken", 1)
        assert work(leader, "healthy", RELEASE)


def test_item_keeps_a_delivery_for_each_worker_that_has_not_failed_it() -> None:
    leader = queue(4)
    for member_id in ("old", "other old", "new"):
        work(leader, member_id, ACCEPT)
    assert fail_until_refused(leader, "old") == [(3, 1), (3, 2), (3, 3)]
    assert fail_until_refused(leader, "other old") == [(3, 4)]
    assert work(leader, "new", ACCEPT) == {3: 5}


def test_first_retry_does_not_wait_for_busy_workers() -> None:
    leader = queue(11)
    for number in range(10):
        leader.acquire(f"busy {number}", 1)
    assert fail_until_refused(leader, "unlucky") == [(10, 1), (10, 2)]


def test_item_that_every_worker_has_failed_goes_to_any_of_them() -> None:
    leader = queue(3)
    assert [work(leader, member_id, ACCEPT) for member_id in "ab"] == [{0: 1}, {1: 1}]
    for member_id in "ababab":
        work(leader, member_id, RELEASE)
    assert leader.archiving() == [2]


def test_failing_worker_receives_one_item_at_a_time_and_pauses_briefly() -> None:
    leader = queue(share_record_lock_duration_ms=60_000)
    leader.acquire("healthy", 1)
    fail_until_refused(leader, "broken")
    for _ in range(20):
        leader.advance(MAX_PAUSE_MS)
        assert list(work(leader, "broken", RELEASE, 32).values()) == [1]


def test_task_that_exceeds_its_time_limit_is_a_failure_of_its_worker() -> None:
    leader = queue(3, share_record_time_limit_ms=200, share_retry_backoff_ms=60_000)
    for _ in range(2):
        assert leader.acquire("hanging", 1)
        leader.advance(200)
    leader.machine.workers.note_request("healthy", leader.now.monotonic_ms)
    assert not leader.acquire("hanging", 1)


def test_worker_that_holds_a_task_counts_after_a_failover_until_it_fails_to_return() -> None:
    leader = queue(share_record_lock_duration_ms=60_000)
    leader.acquire("healthy", 1)
    leader.fail_over()
    fail_two_items(leader, "broken")
    leader.advance(2 * PRESENCE_MS + 1)
    assert leader.acquire("broken", 1) == {1: 5}


def test_leader_forgets_the_workers_that_have_left() -> None:
    leader = queue(0)
    for member_id in ("gone", "back"):
        leader.acquire(member_id, 1)
        leader.machine.end_session(member_id, leader.now)
    leader.machine.reconnect("back", leader.now)
    leader.advance(RECONNECT_MS + PRESENCE_MS + 1)
    leader.acquire("new", 1)
    assert set(leader.machine.workers._workers) == {"back", "new"}


def test_lock_that_a_member_has_reclaimed_after_a_failover_expires() -> None:
    leader = queue(1)
    leader.acquire("frozen", 1)
    leader.advance(LOCK_MS)
    leader.fail_over()
    leader.machine.reclaim("frozen", [(0, 1)], leader.now)
    assert not leader.acquire("other", 1)
    leader.advance(LOCK_MS)
    assert leader.acquire("other", 1) == {0: 2}


# Reports


def test_worker_is_reported_when_another_one_finishes_its_item() -> None:
    leader = queue()
    leader.acquire("healthy", 1)
    fail_until_refused(leader, "broken")
    leader.acknowledge("healthy", 0, 1, ACCEPT)
    assert not leader.machine.workers.broken_workers()  # The items may be bad.
    work(leader, "healthy", ACCEPT)
    ((member_id, failures),) = leader.machine.workers.broken_workers().items()
    assert (member_id, failures.count, failures.last_error) == ("broken", 5, "No disk")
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


def test_batches_of_retries_grow_while_they_succeed() -> None:
    leader = queue(202)
    assert len(work(leader, "worker", RELEASE, 200)) == 200
    sizes = [len(work(leader, "worker", ACCEPT, 32)) for _ in range(14)]
    assert sizes == [1, 1, 1, 1, 2, 3, 4, 6, 9, 14, 21, 31, 32, 32]
    work(leader, "worker", RELEASE, 32)
    assert len(leader.acquire("worker", 32)) == 1


def test_last_deliveries_stay_alone_while_they_succeed() -> None:
    leader = queue(50, share_delivery_count_limit=2)
    work(leader, "worker", RELEASE, 50)
    assert [len(work(leader, "worker", ACCEPT, 32)) for _ in range(50)] == [1] * 50


def test_workers_share_the_wait_for_a_full_batch() -> None:
    leader = queue(0)
    assert withheld(leader, "a", 4, batch_wait_ms=50) is Withheld.NOTHING
    for member_id in "ab":
        leader.high_watermark += 1
        assert withheld(leader, member_id, 4, batch_wait_ms=50) is Withheld.FOR_FULL_BATCH
        leader.advance(25)
    assert len(leader.acquire("b", 4, batch_wait_ms=50)) == 2
    leader.high_watermark += 3
    assert withheld(leader, "a", 4, batch_wait_ms=50) is Withheld.FOR_FULL_BATCH
    assert leader.machine.next_deadline_ms == leader.now.monotonic_ms + 50
    leader.high_watermark += 1
    assert len(work(leader, "a", RELEASE, 4, batch_wait_ms=50)) == 4
    assert leader.acquire("a", 8, batch_wait_ms=50) == {2: 2}


def test_retries_do_not_restart_the_wait_for_a_full_batch() -> None:
    leader = queue(1)
    work(leader, "worker", RELEASE)
    leader.high_watermark = 2
    for _ in range(2):
        leader.acquire("worker", 8, batch_wait_ms=50)
        leader.acknowledge("worker", 0, 1, RETURN, delay_ms=40)
        acquired = leader.acquire("worker", 8, batch_wait_ms=30)
        leader.advance(40)
    assert acquired == {1: 1}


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
