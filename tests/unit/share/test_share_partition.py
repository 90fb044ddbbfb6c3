"""Locks, acknowledgements, retries and dead letters of a `SharePartition`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rayqueue.errors import InvalidRecordState, ProtocolError
from rayqueue.protocol.share import Acknowledgement, AcknowledgeType
from rayqueue.server.share import share_partition
from rayqueue.server.share.share_partition import AcquiredRecords, last_error
from tests.unit.share.harness import LOCK_MS, Leader

ACCEPT, RELEASE, REJECT, RENEW, RETURN = AcknowledgeType


# Locks


@pytest.mark.parametrize(
    ("member_id", "first", "end", "delivery_count", "error"),
    [
        ("b", 0, 1, 0, InvalidRecordState),
        ("a", 0, 3, 0, InvalidRecordState),
        ("a", 2, 5, 0, InvalidRecordState),
        ("a", 0, 1, 2, InvalidRecordState),
        ("a", 0, 0, 0, ProtocolError),
    ],
)
def test_invalid_acknowledgement_changes_nothing(member_id, first, end, delivery_count, error):
    leader = Leader()
    leader.acquire("a", 4)
    leader.acknowledge("a", 1, 2, ACCEPT)
    leader.store()
    assert isinstance(leader.acknowledge(member_id, first, end, ACCEPT, delivery_count=delivery_count), error)
    assert not leader.machine.has_changes


def test_each_call_succeeds_or_fails_as_a_whole():
    leader = Leader()
    leader.acquire("a", 2)
    calls = [[Acknowledgement(0, 1, ACCEPT), Acknowledgement(5, 6, ACCEPT)], [Acknowledgement(1, 2, ACCEPT)]]
    first, second = leader.machine.acknowledge("a", calls, leader.now)
    assert isinstance(first, InvalidRecordState) and second is None
    assert (leader.machine.start_offset, leader.machine.in_flight_count) == (0, 1)


def test_renewal_can_be_disabled():
    leader = Leader(share_renew_acknowledge_enable=False)
    leader.acquire("a", 1)
    assert isinstance(leader.acknowledge("a", 0, 1, RENEW), InvalidRecordState)


@pytest.mark.parametrize("restart", ["renewal", "delivery"])
def test_restarted_lock_expires_after_a_shortened_duration(restart):
    leader = Leader(1)
    leader.acquire("a", 1)
    leader.machine.config = replace(leader.config, share_record_lock_duration_ms=100)
    if restart == "renewal":
        leader.acknowledge("a", 0, 1, RENEW)
    else:
        leader.machine.confirm_delivery("a", AcquiredRecords(0, 1, 1), leader.now)
    leader.advance(100)
    assert leader.acquire("b", 1) == {0: 2}


def test_only_inherited_locks_that_the_member_does_not_hold_are_reclaimed():
    leader = Leader(3)
    for _ in range(2):
        leader.acquire("a", 1)
    leader.fail_over()
    leader.acquire("a", 1)
    leader.machine.reclaim("a", [(1, 2)])
    assert leader.acquire("b", 3) == {0: 1}


def test_records_are_not_delivered_after_their_lock_has_expired():
    leader = Leader(1)
    leader.acquire("a", 1)
    leader.advance(LOCK_MS)
    assert leader.acquire("a", 1) == {0: 2}
    assert not leader.machine.confirm_delivery("a", AcquiredRecords(0, 1, 1), leader.now)
    leader.machine.give_back("a", AcquiredRecords(0, 1, 1))
    assert leader.machine.confirm_delivery("a", AcquiredRecords(0, 1, 2), leader.now)


def test_truncated_offsets_are_delivered_as_new_records():
    leader = Leader(6)
    leader.acquire("a", 6)
    leader.acknowledge("a", 3, 5, ACCEPT)
    leader.machine.truncate(2)
    leader.fail_over()
    assert leader.acquire("b", 10) == dict.fromkeys(range(2, 6), 1)


# Bounded state


def test_state_stays_small_while_millions_of_records_pass_a_locked_one():
    leader = Leader(2_000_001)
    machine = leader.machine
    leader.acquire("slow", 1)
    while ranges := machine.acquire("fast", 10_000, leader.high_watermark, leader.now).ranges:
        assert leader.acknowledge("fast", ranges[0].first_offset, ranges[0].end_offset, ACCEPT) is None
        leader.store()
    state = leader.coordinator.load("reader", epoch=2)
    assert state.next_offset == leader.high_watermark
    assert [(batch.first_offset, batch.end_offset, batch.member_id) for batch in state.batches] == [(0, 1, "slow")]
    assert max(len(value) for _, value in leader.coordinator.log) < 300


def test_acknowledgements_cannot_divide_the_state_without_limit(monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_BATCHES", 10)
    leader = Leader(1_000)
    leader.acquire("a", 1_000, provisional=True)
    errors = [leader.acknowledge("a", offset, offset + 1, ACCEPT) for offset in range(1, 41, 2)]
    assert isinstance(errors[-1], InvalidRecordState)
    assert len(leader.machine.take_change().batches) == 10
    assert leader.acknowledge("a", 0, 1, ACCEPT) is None


@pytest.mark.parametrize("has_returned_records", [False, True])
def test_fetches_cannot_divide_the_state_without_limit(monkeypatch, has_returned_records):
    monkeypatch.setattr(share_partition, "MAX_BATCHES", 10)
    leader = Leader(50)
    if has_returned_records:
        leader.acquire("a", 50, provisional=True)
        leader.acknowledge("a", 0, 50, RELEASE)
    finished = []
    while held := [offset for _ in range(20) for offset in leader.acquire("a", 1, provisional=True)]:
        assert len(held) <= 10
        finished += [offset for offset in held if not leader.acknowledge("a", offset, offset + 1, ACCEPT)]
    assert finished == list(range(50))


def test_errors_of_archiving_records_are_stored_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_STORED_ERRORS", 2)
    leader = Leader()
    leader.acquire("a", 3)
    for offset in range(3):
        leader.acknowledge("a", offset, offset + 1, REJECT, error="bad")
    leader.fail_over()
    assert [batch.error for batch in leader.machine.archiving()] == ["bad", "bad", ""]
    assert last_error(leader.machine.archiving()[-1])


# Poison records


@pytest.mark.parametrize("limit", [1, 2, 3, 5])
@pytest.mark.parametrize("poison", [0, 7])
@pytest.mark.parametrize("fails_over", [False, True])
def test_record_that_kills_its_workers_is_the_only_dead_letter(limit, poison, fails_over):
    """Each worker fetches twice, and dies without any acknowledgement if it holds the poison record."""
    leader, accepted = Leader(20, share_delivery_count_limit=limit), []
    for number in range(30):
        member_id = f"m{number}"
        held = leader.acquire(member_id, 6)
        if fails_over:
            leader.fail_over()
        held |= leader.acquire(member_id, 6)
        if poison in held:
            assert held[poison] <= max(limit, 3) + 1
            leader.machine.abandon(member_id, leader.now)
        else:
            accepted += [offset for offset in held if not leader.acknowledge(member_id, offset, offset + 1, ACCEPT)]
    assert leader.archiving() == [poison]
    assert sorted(accepted) == [offset for offset in range(20) if offset != poison]


def test_isolated_record_waits_for_a_fetch_without_other_records():
    leader = Leader(1, share_delivery_count_limit=2)
    leader.acquire("a", 1)
    leader.acknowledge("a", 0, 1, RELEASE)
    assert not leader.acquire("a", 1, has_other_records=True)
    assert leader.machine.acquire("a", 5, 10, leader.now) == ([(0, 1, 2)], True)


def test_abandoned_record_is_kept_if_its_member_held_records_of_another_partition():
    leader = Leader(1, share_delivery_count_limit=1)
    leader.acquire("a", 1)
    leader.machine.note_other_records("a")
    leader.machine.abandon("a", leader.now)
    assert leader.acquire("b", 1) == {0: 2}


def test_group_without_a_dead_letter_topic_only_counts_the_record():
    leader = Leader(1, errors_deadletterqueue_topic_name="")
    leader.acquire("a", 1)
    leader.acknowledge("a", 0, 1, REJECT)
    leader.fail_over()
    assert (leader.machine.start_offset, leader.machine.dead_count, leader.archiving()) == (1, 1, [])


# Receipts


def test_retry_gets_the_first_result_from_a_new_leader():
    leader = Leader()
    leader.acquire("a", 1)
    calls = [[Acknowledgement(5, 6, ACCEPT)], [Acknowledgement(0, 1, ACCEPT)]]
    for _ in range(2):
        first, second = leader.machine.acknowledge("a", calls, leader.now, sequence=1)
        assert isinstance(first, InvalidRecordState) and second is None
        leader.fail_over()


def test_late_request_does_not_end_a_later_lock():
    leader = Leader(2)
    leader.acquire("a", 2)
    leader.acknowledge("a", 0, 1, RETURN, sequence=1)
    leader.acknowledge("a", 1, 2, ACCEPT, sequence=2)
    assert leader.acquire("a", 1) == {0: 1}
    assert isinstance(leader.acknowledge("a", 0, 1, RETURN, sequence=1), InvalidRecordState)
    assert leader.machine.holds_locks("a")


def test_repetition_of_a_failed_request_fails_too():
    leader = Leader(1)
    leader.acquire("a", 1, provisional=True)
    leader.fail_over()
    assert isinstance(leader.acknowledge("a", 0, 1, ACCEPT, sequence=1, delivery_count=1), InvalidRecordState)
    assert leader.acquire("a", 1, provisional=True) == {0: 1}
    assert isinstance(leader.acknowledge("a", 0, 1, ACCEPT, sequence=1, delivery_count=1), InvalidRecordState)


def test_only_the_latest_receipts_are_kept(monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_RECEIPTS", 2)
    leader = Leader()
    for offset, member_id in enumerate("abac"):
        leader.acquire(member_id, 1)
        leader.acknowledge(member_id, offset, offset + 1, ACCEPT, sequence=offset + 1)
        leader.store()
    assert [receipt.member_id for receipt in leader.coordinator.load("reader", epoch=2).receipts] == ["a", "c"]


def test_failed_calls_are_stored_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_STORED_FAILED_CALLS", 10)
    leader = Leader()
    leader.acquire("a", 1)
    leader.acknowledge("a", 0, 1, ACCEPT, sequence=1)
    for member_id in "bcd":
        leader.machine.acknowledge(member_id, [[Acknowledgement(0, 1, ACCEPT)]] * 5, leader.now, sequence=1)
        leader.store()
    assert [receipt.member_id for receipt in leader.coordinator.load("reader", epoch=2).receipts] == ["a", "c", "d"]


# Backoff


def test_retry_delay_doubles_up_to_its_maximum():
    leader = Leader(1, share_retry_backoff_ms=100, share_retry_backoff_max_ms=300)
    leader.acquire("a", 1)
    for delivery_count, delay_ms in enumerate((100, 200, 300, 300), 2):
        leader.acknowledge("a", 0, 1, RELEASE)
        leader.advance(delay_ms - 1)
        assert not leader.acquire("a", 1) and leader.machine.waiting_count(1) == 1
        leader.advance(1)
        assert leader.acquire("a", 1) == {0: delivery_count}


@pytest.mark.parametrize(("clock_step_ms", "remaining_ms"), [(0, 60), (-3_600_000, 100), (3_600_000, 0)])
def test_new_leader_continues_a_retry_delay_whatever_its_clock(clock_step_ms, remaining_ms):
    leader = Leader(1, share_retry_backoff_ms=100)
    leader.acquire("a", 1)
    leader.acknowledge("a", 0, 1, RELEASE)
    leader.advance(40)
    leader.fail_over(clock_step_ms)
    assert leader.machine.next_deadline_ms == (40 + remaining_ms if remaining_ms else None)
    leader.advance(remaining_ms)
    assert leader.acquire("a", 1) == {0: 2}
