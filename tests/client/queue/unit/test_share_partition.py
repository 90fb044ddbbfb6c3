"""Locks, acknowledgements, retries and dead letters of a `SharePartition`."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from rayqueue.common.config.group import MAX_DELIVERY_COUNT, MAX_RECORD_LOCKS
from rayqueue.common.protocol.share import (
    MAX_ERROR_CHARACTERS,
    MAX_MEMBER_ID_BYTES,
    Acknowledgement,
    AcknowledgeType,
    Receipt,
    RecordState,
    ShareState,
    StateBatch,
)
from rayqueue.errors import InvalidRecordState, ProtocolError
from rayqueue.server.controller.topics import INTERNAL_RECORD_BYTES_MAX
from rayqueue.server.share import share_partition
from rayqueue.server.share.share_partition import AcquiredRecords, DelayedRecords, last_error
from tests.client.queue.unit.harness import LOCK_MS, Leader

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
    leader.machine.reclaim("a", [(1, 2)], leader.now)
    assert leader.acquire("b", 3) == {0: 1}


def test_part_of_an_inherited_lock_is_reclaimed():
    leader = Leader(3)
    leader.acquire("a", 3)
    leader.fail_over()
    leader.machine.reclaim("a", [(0, 1)], leader.now)
    assert leader.acquire("b", 3) == {1: 1, 2: 1}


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


@pytest.mark.parametrize("ending", ["expiry", "disconnection", "close"])
def test_delivery_that_was_never_sent_does_not_count(ending):
    leader = Leader(1, share_delivery_count_limit=1)
    leader.acquire("a", 1, sends=False)
    if ending == "expiry":
        leader.advance(LOCK_MS + share_partition.SENDING_TIME_MS)
    elif ending == "disconnection":
        leader.machine.disconnect("a", LOCK_MS)
    else:
        leader.machine.abandon("a", leader.now)
    assert leader.acquire("b", 1) == {0: 1}


@pytest.mark.parametrize("reconnects", [False, True])
def test_disconnected_member_keeps_its_locks_only_if_it_returns_in_time(reconnects):
    leader = Leader(1)
    leader.acquire("a", 1)
    leader.machine.disconnect("a", 100)
    leader.advance(99)
    assert not leader.acquire("b", 1)
    if reconnects:
        leader.machine.reconnect("a", leader.now)
    leader.advance(1)
    assert leader.acquire("b", 1) == ({} if reconnects else {0: 2})


def test_extension_postpones_locks_time_limits_and_grace_periods():
    leader = Leader(2, share_record_time_limit_ms=LOCK_MS)
    leader.acquire("a", 1)
    leader.acquire("b", 1)
    leader.machine.disconnect("b", 100)
    leader.machine.extend_locks(5 * LOCK_MS)
    leader.advance(5 * LOCK_MS - 1)
    assert leader.machine.in_flight_count == 2
    leader.advance(1)
    assert leader.machine.in_flight_count == 0


def test_time_limit_ends_a_renewed_lock_and_survives_a_failover():
    leader = Leader(1, is_queue=True, share_record_time_limit_ms=1_500)
    leader.acquire("a", 1)
    leader.advance(900)
    leader.fail_over()
    leader.advance(599)
    assert leader.acknowledge("a", 0, 1, RENEW, delivery_count=1) is None
    leader.advance(1)
    assert isinstance(leader.acknowledge("a", 0, 1, ACCEPT, delivery_count=1), InvalidRecordState)
    assert leader.acquire("b", 1) == {0: 2}


def test_records_that_reach_the_time_limit_together_are_isolated():
    leader = Leader(2, is_queue=True, share_record_time_limit_ms=100, share_delivery_count_limit=2)
    for _ in range(2):
        leader.acquire("frozen", 1)
    leader.advance(100)
    leader.fail_over()
    assert isinstance(leader.acknowledge("frozen", 0, 1, ACCEPT, delivery_count=1), InvalidRecordState)
    assert leader.acquire("a", 1) == {0: 2}
    assert not leader.acquire("a", 1)


# Late results


def leader_with_an_expired_lock(is_queue: bool = True, provisional: bool = False, **settings) -> Leader:
    leader = Leader(1, is_queue, **settings)
    leader.acquire("slow", 1, provisional=provisional)
    leader.advance(LOCK_MS)
    return leader


@pytest.mark.parametrize("fails_over", [False, True])
def test_late_success_finishes_an_available_item(fails_over):
    leader = leader_with_an_expired_lock(share_retry_backoff_ms=100)
    if fails_over:
        leader.fail_over()
    assert leader.acknowledge("slow", 0, 1, ACCEPT, delivery_count=1) is None
    assert (leader.machine.start_offset, leader.machine.waiting_count(1)) == (1, 0)


@pytest.mark.parametrize("kind", [ACCEPT, RELEASE, REJECT])
def test_outcome_of_the_current_holder_has_no_effect_after_a_late_success(kind):
    leader = leader_with_an_expired_lock()
    leader.acquire("next", 1)
    assert leader.acknowledge("slow", 0, 1, ACCEPT, delivery_count=1) is None
    assert leader.acknowledge("next", 0, 1, RENEW, delivery_count=2) is None
    assert leader.acknowledge("next", 0, 1, kind, delivery_count=2) is None
    assert (leader.machine.start_offset, leader.archiving()) == (1, [])
    assert isinstance(leader.acknowledge("next", 0, 1, kind, delivery_count=2), InvalidRecordState)


def test_get_does_not_return_an_item_that_a_late_success_has_finished():
    leader = leader_with_an_expired_lock()
    leader.acquire("getter", 1, provisional=True)
    leader.acknowledge("slow", 0, 1, ACCEPT, delivery_count=1)
    assert isinstance(leader.acknowledge("getter", 0, 1, ACCEPT, delivery_count=2), InvalidRecordState)


@pytest.mark.parametrize(
    ("options", "member_id", "delivery_count"),
    [
        pytest.param({"is_queue": False}, "slow", 1, id="share group"),
        pytest.param({"provisional": True}, "slow", 1, id="get"),
        pytest.param({"share_delivery_count_limit": 1}, "slow", 1, id="dead letter"),
        pytest.param({"share_record_time_limit_ms": LOCK_MS + 1}, "slow", 1, id="time limit"),
        pytest.param({}, "slow", 0, id="Kafka client"),
        pytest.param({}, "slow", 2, id="other delivery"),
        pytest.param({}, "stranger", 1, id="other member"),
    ],
)
def test_late_success_is_rejected(options, member_id, delivery_count):
    leader = leader_with_an_expired_lock(**options)
    leader.advance(1)
    assert isinstance(leader.acknowledge(member_id, 0, 1, ACCEPT, delivery_count=delivery_count), InvalidRecordState)
    assert leader.machine.start_offset == 0


def test_frozen_get_does_not_give_its_item_up():
    leader = leader_with_an_expired_lock(provisional=True, share_delivery_count_limit=1)
    assert leader.acquire("next", 1) == {0: 1}


def test_lock_that_is_restored_after_a_failover_has_a_time_limit():
    leader = leader_with_an_expired_lock(share_record_time_limit_ms=LOCK_MS + 500)
    leader.fail_over()
    for _ in range(2):
        assert leader.acknowledge("slow", 0, 1, RENEW, delivery_count=1) is None
        leader.advance(LOCK_MS - 1)
    assert not leader.machine.holds_locks("slow")


def test_late_failure_does_not_disturb_the_next_delivery():
    leader = leader_with_an_expired_lock()
    leader.acquire("next", 1)
    assert isinstance(leader.acknowledge("slow", 0, 1, REJECT, delivery_count=1), InvalidRecordState)
    assert leader.machine.holds_locks("next")


@pytest.mark.parametrize("request_kind", ["renewal", "fetch"])
def test_member_gets_its_expired_lock_back_without_another_delivery(request_kind):
    leader = leader_with_an_expired_lock()
    if request_kind == "renewal":
        assert leader.acknowledge("slow", 0, 1, RENEW, delivery_count=1) is None
    else:
        leader.machine.reclaim("slow", [(0, 1)], leader.now)
    assert not leader.acquire("slow", 1) and not leader.acquire("next", 1)
    assert leader.acknowledge("slow", 0, 1, RELEASE, delivery_count=1) is None
    assert isinstance(leader.acknowledge("slow", 0, 1, ACCEPT, delivery_count=1), InvalidRecordState)


@pytest.mark.parametrize(("is_queue", "factors"), [(True, (1, 2, 4)), (False, (1, 1, 1))])
def test_each_expiry_doubles_the_lock_in_a_queue(is_queue, factors):
    leader = Leader(1, is_queue)
    for factor in factors:
        leader.acquire("a", 1)
        leader.advance(factor * LOCK_MS - 1)
        assert leader.machine.holds_locks("a")
        leader.advance(1)
        assert not leader.machine.holds_locks("a")


# Bounded state


@pytest.mark.slow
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


def test_largest_state_fits_into_one_record():
    big, member_id = 2**62, "m" * MAX_MEMBER_ID_BYTES

    def size(value) -> int:
        return len(msgspec.msgpack.encode(value))

    total = size(ShareState(big, big, big))
    total += share_partition.MAX_BATCHES * size(
        StateBatch(big, big, RecordState.AVAILABLE, MAX_DELIVERY_COUNT, "", big)
    )
    total += 2 * MAX_RECORD_LOCKS * size(member_id)  # Those of the locks, and those of the abandoned locks.
    total += share_partition.MAX_STORED_ERRORS * size("\N{BOMB}" * MAX_ERROR_CHARACTERS)
    total += share_partition.MAX_RECEIPTS * size(Receipt(member_id, big)) + 3 * share_partition.MAX_STORED_FAILED_CALLS
    assert total < INTERNAL_RECORD_BYTES_MAX - 4096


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


@pytest.mark.slow
@pytest.mark.parametrize("limit", [2, 3, 5])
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
            assert held[poison] <= limit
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
    assert leader.machine.acquire("a", 5, 10, leader.now)[:2] == ([(0, 1, 2)], True)


def test_delivery_limit_holds_for_a_member_that_died_with_several_records():
    leader = Leader(2, share_delivery_count_limit=1)
    leader.acquire("a", 2)
    leader.machine.abandon("a", leader.now)
    assert leader.archiving() == [0, 1]


def leader_with_a_suspected_record() -> Leader:
    """Returns a leader at which the member `busy` holds offset 0, and two members have died with offset 1."""
    leader = Leader()
    leader.acquire("busy", 1)
    for member_id in ("first victim", "second victim"):
        leader.acquire(member_id, 1)
        leader.machine.abandon(member_id, leader.now)
    return leader


def test_busy_member_passes_a_suspected_record_and_receives_it_after_one_lock_duration():
    leader = leader_with_a_suspected_record()
    assert leader.acquire("busy", 2) == {2: 1, 3: 1}
    leader.advance(LOCK_MS - 1)
    leader.acknowledge("busy", 0, 1, RENEW)
    leader.acknowledge("busy", 2, 4, ACCEPT)
    assert not leader.machine.has_records_for("busy", 4, leader.now)
    leader.advance(1)
    assert leader.acquire("busy", 2) == {1: 3}
    assert leader.acquire("busy", 1) == {4: 1}


def test_suspected_record_keeps_its_isolation_while_no_member_fetches():
    leader = leader_with_a_suspected_record()
    leader.acknowledge("busy", 0, 1, ACCEPT)
    leader.advance(10 * LOCK_MS)
    assert leader.acquire("idle", 5) == {1: 3}
    assert not leader.acquire("idle", 5)


def test_several_suspected_records_keep_a_member_from_the_others_for_one_lock_duration_in_total():
    leader = Leader(share_delivery_count_limit=2)
    leader.acquire("victim", 8)
    leader.machine.abandon("victim", leader.now)
    for offset in range(2):
        assert leader.acquire("a", 1) == {offset: 2}
        assert not leader.acquire("a", 1)
        leader.advance(LOCK_MS // 2)
        leader.acknowledge("a", offset, offset + 1, ACCEPT)
    assert [offset for _ in range(7) for offset in leader.acquire("a", 1)] == [2, 3, 4, 5, 6, 7, 8]


def test_isolation_of_a_long_task_ends_after_one_lock_duration():
    leader = leader_with_a_suspected_record()
    leader.acquire("idle", 1)
    leader.advance(LOCK_MS - 1)
    leader.acknowledge("idle", 1, 2, RENEW)
    leader.acknowledge("busy", 0, 1, ACCEPT)
    assert not leader.acquire("idle", 1)
    leader.advance(1)
    assert leader.acquire("idle", 1) == {2: 1}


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


def test_waiting_records_do_not_count_toward_the_limit_for_locks():
    leader = Leader(share_retry_backoff_ms=100, share_partition_max_record_locks=2)
    for first, kind in ((0, RELEASE), (2, RELEASE), (4, REJECT)):
        assert list(leader.acquire("a", 5)) == [first, first + 1]
        leader.acknowledge("a", first, first + 2, kind)
    leader.advance(100)
    assert leader.acquire("a", 5) == {0: 2, 1: 2}
    assert leader.machine.is_at_lock_limit and not leader.acquire("b", 5)


def test_chosen_delay_replaces_the_retry_delay_and_survives_a_failover():
    leader = Leader(2, is_queue=True, share_retry_backoff_ms=100)
    leader.acquire("a", 2)
    leader.acknowledge("a", 0, 1, RELEASE, delay_ms=5_000)
    leader.acknowledge("a", 1, 2, RELEASE, delay_ms=0)
    leader.fail_over()
    assert leader.acquire("a", 2) == {1: 2}
    leader.acknowledge("a", 1, 2, ACCEPT)
    leader.advance(4_999)
    assert not leader.acquire("a", 1) and leader.machine.delayed_count == 1
    leader.advance(1)
    assert leader.acquire("a", 1) == {0: 2}


# Delayed puts


def put_delayed(leader: Leader, offset: int, delay_ms: int) -> None:
    leader.machine.add_delayed_put(DelayedRecords(offset, offset + 1, leader.now.wall_ms + delay_ms))
    leader.machine.start_delays(leader.high_watermark, leader.now)


def test_items_pass_a_delayed_put_in_their_order():
    leader = Leader(5, is_queue=True)
    put_delayed(leader, 1, 200)
    put_delayed(leader, 3, 100)
    leader.fail_over()
    assert list(leader.acquire("a", 5)) == [0, 2, 4]
    for offset in (3, 1):
        leader.advance(100)
        assert leader.acquire("a", 5) == {offset: 1}


def test_uncommitted_delayed_put_is_not_stored():
    leader = Leader(1, is_queue=True)
    put_delayed(leader, 1, 100)
    assert not leader.machine.has_changes
    assert leader.machine.start_delays(2, leader.now) and leader.machine.delayed_count == 1


def test_backlog_between_delayed_puts_is_delivered_in_full_at_the_limit_of_the_state(monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_DELAYED_BATCHES", 6)
    monkeypatch.setattr(share_partition, "MAX_BATCHES", 9)
    leader, delivered = Leader(11, is_queue=True), []
    for offset in range(1, 11, 2):
        assert not leader.machine.is_at_delay_limit
        put_delayed(leader, offset, 100)
    while held := leader.acquire("a", 1):
        delivered += [offset for offset in held if not leader.acknowledge("a", offset, offset + 1, ACCEPT)]
        leader.machine.start_delays(11, leader.now)
    assert delivered == [0, 2, 4, 6, 8, 10]
    put_delayed(leader, 11, 100)
    assert leader.machine.is_at_delay_limit


def test_concurrent_delayed_puts_beyond_their_limit_do_not_block_other_items(monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_DELAYED_BATCHES", 2)
    leader = Leader(5, is_queue=True)
    for offset in range(4):
        put_delayed(leader, offset, 100)
    assert leader.acquire("a", 5) == {4: 1}


def test_large_state_does_not_make_the_writes_larger():
    leader = Leader(10_000, is_queue=True)
    for offset in range(5_000):
        put_delayed(leader, offset, 100)
    leader.store()
    coordinator, machine, start = leader.coordinator, leader.machine, len(leader.coordinator.log)
    for sequence in range(2, 1_002):
        (records,) = machine.acquire("a", 1, 10_000, leader.now, provisional=True).ranges
        machine.acknowledge("a", [[Acknowledgement(records.first_offset, records.end_offset, ACCEPT)]], leader.now)
        coordinator.write("owner 1", sequence, machine.take_change())
    assert sum(len(value) for _, value in coordinator.log[start:]) < 1_000 * 500


def test_purge_leaves_only_the_locked_and_the_archiving_items():
    leader = Leader(6, is_queue=True, share_retry_backoff_ms=100)
    leader.acquire("a", 3)
    leader.acknowledge("a", 1, 2, RELEASE)
    leader.acknowledge("a", 2, 3, REJECT)
    put_delayed(leader, 4, 100)
    put_delayed(leader, 6, 100)
    assert leader.machine.purge(6) == 4
    leader.fail_over()
    assert (leader.machine.waiting_count(6), leader.machine.in_flight_count, leader.archiving()) == (0, 2, [2])
