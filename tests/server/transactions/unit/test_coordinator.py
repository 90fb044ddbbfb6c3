"""Failovers, timeouts, exhausted epochs and the expiration of ids in a `TransactionCoordinatorShard`."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rayqueue import errors
from rayqueue.common.protocol.transactions import (
    AddToTransactionRequest,
    CheckedTransaction,
    CheckTransactionsRequest,
    EndTransactionRequest,
    InitTransactionsRequest,
    Marker,
    OpenTransaction,
    OverdueTransaction,
    ProducerIdAndEpoch,
    RenewTransactionRequest,
    TransactionState,
)
from rayqueue.server.transactions import coordinator as coordinator_module
from rayqueue.server.transactions.coordinator import (
    MAX_PRODUCER_EPOCH,
    MAX_WAIT_MS,
    MarkersWritten,
)
from tests.server.transactions.unit.harness import (
    CHECK_INTERVAL_MS,
    CONFIG,
    EXPIRATION_MS,
    PARTITION,
    TIMEOUT_MS,
    Coordinator,
    with_open_transaction,
)

# Failovers


@pytest.mark.parametrize("is_commit", [True, False])
def test_transaction_survives_a_failover_in_each_state(is_commit):
    prepare = TransactionState.PREPARE_COMMIT if is_commit else TransactionState.PREPARE_ABORT
    complete = TransactionState.COMPLETE_COMMIT if is_commit else TransactionState.COMPLETE_ABORT
    coordinator = Coordinator()
    producer = coordinator.initialize()
    coordinator.fail_over()
    assert coordinator.state() is TransactionState.EMPTY

    number = coordinator.add_partition(producer)
    coordinator.fail_over()
    assert coordinator.state() is TransactionState.ONGOING

    successor = coordinator.end(producer, is_commit)
    coordinator.fail_over()
    assert coordinator.state() is prepare
    assert coordinator.write_markers() == [Marker(producer.producer_id, successor.producer_epoch, number, is_commit)]

    coordinator.fail_over()
    assert coordinator.state() is complete and not coordinator.unwritten
    assert coordinator.end(producer, is_commit) == successor
    with pytest.raises(errors.InvalidTransactionState):
        coordinator.end(producer, not is_commit)
    assert coordinator.add_partition(successor) == number + 1


def test_markers_are_sent_only_after_the_decision_is_committed():
    coordinator, producer = with_open_transaction()
    coordinator.auto_commit = False
    call = coordinator.send(EndTransactionRequest("t", producer, is_commit=True))
    assert not coordinator.unwritten and call not in coordinator.responses
    coordinator.commit_appends()
    assert coordinator.unwritten and call in coordinator.responses


def test_next_transaction_waits_for_the_markers():
    coordinator, producer = with_open_transaction()
    request = AddToTransactionRequest("t", coordinator.end(producer, is_commit=True), [PARTITION])
    first = coordinator.send(request)
    coordinator.advance(MAX_WAIT_MS)
    assert isinstance(coordinator.responses[first], errors.ConcurrentTransactions)
    second = coordinator.send(request)
    coordinator.write_markers()
    assert coordinator.responses[second].transaction_number == 2


def test_late_confirmation_of_markers_does_not_complete_the_next_transaction():
    coordinator, producer = with_open_transaction()
    producer = coordinator.end(producer, is_commit=True)
    earlier = coordinator.write_markers()
    coordinator.add_partition(producer)
    coordinator.end(producer, is_commit=True)
    coordinator.step(MarkersWritten("t", earlier))
    assert coordinator.state() is TransactionState.PREPARE_COMMIT


# Timeouts


@pytest.mark.parametrize("timeout_ms", [0, CONFIG.max_timeout_ms + 1])
def test_timeout_outside_the_limits_is_rejected(timeout_ms):
    coordinator = Coordinator()
    with pytest.raises(errors.InvalidTransactionTimeout):
        coordinator.initialize(timeout_ms=timeout_ms)
    assert not coordinator.names()


@pytest.mark.parametrize(("clock_step_ms", "remaining_ms"), [(0, TIMEOUT_MS - 4_000), (-3_600_000, TIMEOUT_MS)])
def test_timeout_counts_from_the_last_renewal_across_a_failover(clock_step_ms, remaining_ms):
    coordinator, producer = with_open_transaction()
    coordinator.advance(TIMEOUT_MS - 1)
    coordinator.call(RenewTransactionRequest("t", producer))
    coordinator.advance(4_000)
    coordinator.wall_ms += clock_step_ms
    coordinator.fail_over()
    coordinator.advance(remaining_ms - 1)
    assert coordinator.state() is TransactionState.ONGOING
    coordinator.advance(1)
    assert coordinator.write_markers() == [Marker(1, 1, 1, is_commit=False)]


# Exhausted epochs


def test_commit_in_the_last_epoch_returns_a_new_producer_id():
    coordinator, producer = with_open_transaction(MAX_PRODUCER_EPOCH)
    successor = coordinator.end(producer, is_commit=True)
    assert successor.producer_id != producer.producer_id and successor.producer_epoch == 0
    coordinator.fail_over()
    assert coordinator.write_markers() == [Marker(1, MAX_PRODUCER_EPOCH + 1, 1, is_commit=True)]
    assert coordinator.end(producer, is_commit=True) == successor
    with pytest.raises(errors.ProducerFenced):
        coordinator.add_partition(producer)
    assert coordinator.add_partition(successor) == 2


@pytest.mark.parametrize("recovery", ["abort", "initialize"])
def test_producer_recovers_from_a_timeout_in_the_last_epoch(recovery):
    coordinator, producer = with_open_transaction(MAX_PRODUCER_EPOCH)
    coordinator.advance(TIMEOUT_MS)
    assert coordinator.write_markers() == [Marker(1, MAX_PRODUCER_EPOCH + 1, 1, is_commit=False)]

    def recover() -> ProducerIdAndEpoch:
        return coordinator.end(producer, False) if recovery == "abort" else coordinator.initialize(current=producer)

    successor = recover()
    assert successor.producer_id != producer.producer_id and successor.producer_epoch == 0
    assert recover() == successor
    assert coordinator.add_partition(successor) == 2


def test_new_producer_fences_one_in_the_last_epoch():
    coordinator, old = with_open_transaction(MAX_PRODUCER_EPOCH)
    call = coordinator.send(InitTransactionsRequest("t", TIMEOUT_MS))
    assert coordinator.write_markers() == [Marker(1, MAX_PRODUCER_EPOCH + 1, 1, is_commit=False)]
    assert coordinator.add_partition(coordinator.responses[call]) == 2
    with pytest.raises(errors.InvalidProducerIdMapping):
        coordinator.end(old, is_commit=True)
    with pytest.raises(errors.ProducerFenced):
        coordinator.initialize(current=old)


# Expiration


def test_unused_id_expires_and_leaves_no_record():
    coordinator, producer = with_open_transaction()
    producer = coordinator.end(producer, is_commit=True)
    coordinator.write_markers()
    coordinator.advance(EXPIRATION_MS - 1)
    coordinator.fail_over()
    assert coordinator.names() == ["t"]
    coordinator.advance(CHECK_INTERVAL_MS)
    assert not coordinator.stored()
    with pytest.raises(errors.InvalidProducerIdMapping):
        coordinator.add_partition(producer)
    assert coordinator.initialize(current=producer).producer_id != producer.producer_id


def test_id_with_an_unfinished_transaction_does_not_expire():
    coordinator, producer = with_open_transaction()
    coordinator.end(producer, is_commit=True)
    coordinator.add_partition(coordinator.initialize("long", CONFIG.max_timeout_ms), "long")
    coordinator.advance(EXPIRATION_MS + CHECK_INTERVAL_MS)
    assert coordinator.names() == ["long", "t"]
    coordinator.write_markers()
    coordinator.advance(CHECK_INTERVAL_MS)
    assert coordinator.names() == ["long"]


def test_many_ids_expire_in_several_steps(monkeypatch):
    monkeypatch.setattr(coordinator_module, "MAX_EXPIRATIONS_PER_STEP", 2)
    coordinator = Coordinator()
    for name in "abcde":
        coordinator.initialize(name)
    coordinator.advance(EXPIRATION_MS)
    assert len(coordinator.names()) == 3
    coordinator.advance(2)
    assert not coordinator.names()


# Lost records and hanging transactions


def test_first_producer_after_a_loss_gets_a_new_id_and_fences_the_old_one():
    coordinator = Coordinator()
    old = coordinator.initialize()
    coordinator.load(may_have_lost_records=True)
    recovered = coordinator.initialize(current=old)  # Its epoch shows that no later one was lost.
    first, second = coordinator.initialize(), coordinator.initialize()
    assert old.producer_id == recovered.producer_id != first.producer_id == second.producer_id
    with pytest.raises(errors.ProducerFenced):
        coordinator.add_partition(recovered)


def test_check_distinguishes_the_ongoing_transaction_from_an_earlier_one():
    coordinator, producer = with_open_transaction(epoch=5)
    coordinator.call(AddToTransactionRequest("t", producer, groups=["g"]))
    records = OpenTransaction(PARTITION, 0, None, producer.producer_id, 5, 0, -1, "", 0)
    offsets = replace(records, group_id="g", producer_epoch=-1, number=1)
    ongoing, hanging = CheckedTransaction("t", TransactionState.ONGOING), CheckedTransaction("t", None)
    expected = {
        records: ongoing,
        offsets: ongoing,
        replace(records, producer_epoch=4): hanging,
        replace(records, partition=replace(PARTITION, partition=1)): hanging,
        replace(offsets, number=0): hanging,
        replace(offsets, group_id="other"): hanging,
        replace(records, producer_id=99): CheckedTransaction("", None),
    }
    assert coordinator.call(CheckTransactionsRequest(0, list(expected))).results == list(expected.values())


def test_transaction_that_is_renewed_beyond_the_longest_timeout_is_overdue_but_continues():
    coordinator, producer = with_open_transaction()
    for _ in range(2 * CONFIG.max_timeout_ms // TIMEOUT_MS):
        coordinator.advance(TIMEOUT_MS // 2)
        coordinator.call(RenewTransactionRequest("t", producer))
    assert coordinator.machine.overdue_transactions(coordinator.wall_ms) == []
    coordinator.advance(1)
    overdue = OverdueTransaction("t", CONFIG.max_timeout_ms + 1, CONFIG.max_timeout_ms)
    assert coordinator.machine.overdue_transactions(coordinator.wall_ms) == [overdue]
    coordinator.end(producer, is_commit=True)
    assert coordinator.machine.overdue_transactions(coordinator.wall_ms) == []
