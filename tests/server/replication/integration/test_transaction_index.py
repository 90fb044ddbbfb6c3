"""The transactions in the producer state of a partition, and their last stable offset."""

from __future__ import annotations

import pytest

from rayqueue.common.format.batch_header import ABORT_MARKER, CONTROL_BATCH, TRANSACTIONAL, BatchHeader
from rayqueue.common.format.log.transactions import AbortedTransaction
from rayqueue.common.protocol.transactions import TRANSACTION_NUMBER_MODULUS
from rayqueue.errors import InvalidTransactionState, ProducerFenced
from rayqueue.server.replication.producer_state import RETAINED_BATCHES, ProducerStateManager
from rayqueue.server.replication.transaction_index import TransactionIndex
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT

A, B = 7, 8
WALL_MS = 1_000


class Partition:
    """Appends batches that take one offset each to a producer state."""

    def __init__(self) -> None:
        self.producers = ProducerStateManager()
        self.end_offset = 0

    def write(self, producer_id: int, epoch: int = 0) -> None:
        self._append(producer_id, epoch, self.producers.position(producer_id)[0], 1, TRANSACTIONAL)

    def commit(self, producer_id: int, number: int = 1, epoch: int = 0) -> None:
        self._append(producer_id, epoch, number, 0, TRANSACTIONAL | CONTROL_BATCH)

    def abort(self, producer_id: int, number: int = 1, epoch: int = 0) -> None:
        self._append(producer_id, epoch, number, 0, TRANSACTIONAL | CONTROL_BATCH | ABORT_MARKER)

    def _append(self, producer_id: int, epoch: int, sequence: int, count: int, attributes: int) -> None:
        offset = self.end_offset
        header = BatchHeader(offset, offset, count, 0, producer_id, epoch, sequence, 0, 0, attributes, 0)
        self.producers.append(header, WALL_MS, offset)
        self.end_offset += 1

    def reload(self) -> None:
        self.producers = ProducerStateManager(self.producers.snapshot(self.end_offset))

    def stable_offset(self, high_watermark: int) -> int:
        return self.producers.transactions.advance(high_watermark)

    @property
    def aborted(self) -> list[AbortedTransaction]:
        return self.producers.transactions.aborted.ordered


def test_stable_offset_waits_for_the_committed_marker_of_the_oldest_transaction() -> None:
    partition = Partition()
    partition.write(A)
    partition.write(B)
    partition.commit(A)
    partition.abort(B)
    assert [partition.stable_offset(high_watermark) for high_watermark in range(5)] == [0, 0, 0, 1, 4]


@pytest.mark.parametrize("end", [Partition.commit, Partition.abort])
def test_truncation_of_a_marker_reopens_its_transaction(end) -> None:
    partition = Partition()
    for _ in range(2 * RETAINED_BATCHES):
        partition.write(A)
    end(partition, A, epoch=1)
    marker_offset = partition.end_offset - 1
    partition.producers.truncate(marker_offset)
    assert partition.producers.is_in_transaction(A, 0) and partition.producers.find_marker(A, 1) is None
    assert partition.stable_offset(marker_offset) == 0 and not partition.aborted


def test_aborted_transaction_is_unstable_while_its_marker_is_above_a_restored_high_watermark() -> None:
    partition = Partition()
    partition.write(A)
    partition.abort(A)
    partition.reload()
    partition.producers.transactions.rewind(1)
    assert (partition.stable_offset(1), partition.stable_offset(2)) == (0, 2)


@pytest.mark.parametrize("number", [1, TRANSACTION_NUMBER_MODULUS - 1])
def test_transaction_cannot_start_after_its_marker_has_overtaken_its_verification(number: int) -> None:
    partition = Partition()
    partition.abort(A, number)
    partition.reload()
    for ended in (number - 1, number):
        with pytest.raises(InvalidTransactionState):
            partition.producers.check_transaction_start(A, ended)
    partition.producers.check_transaction_start(A, (number + 1) % TRANSACTION_NUMBER_MODULUS)


def test_marker_is_recognized_after_many_batches_of_the_next_transaction() -> None:
    partition = Partition()
    partition.commit(A, number=1)
    for _ in range(2 * RETAINED_BATCHES):
        partition.write(A)
    assert partition.producers.find_marker(A, 1) is not None
    assert partition.producers.find_marker(A, 2) is None


def test_marker_with_a_new_epoch_fences_the_old_one() -> None:
    partition = Partition()
    partition.write(A)
    partition.abort(A, epoch=1)
    with pytest.raises(ProducerFenced):
        partition.producers.is_in_transaction(A, 0)
    assert partition.producers.check(A, 1, 0, 1) is None


def test_producer_expires_only_after_its_transaction_has_ended() -> None:
    partition = Partition()
    partition.write(A)
    partition.producers.expire(WALL_MS + 1, limit=0)
    assert partition.producers.is_in_transaction(A, 0)
    partition.commit(A)
    partition.producers.expire(WALL_MS + 1, limit=10)
    assert not partition.producers.entries


def test_aborted_transactions_are_forgotten_with_their_records() -> None:
    partition = Partition()
    for number in (1, 2):
        partition.write(A)
        partition.write(A)
        partition.abort(A, number)
    readers_copy = partition.producers.transactions.aborted
    partition.producers.transactions.forget_before(4)
    partition.reload()
    assert partition.aborted == [AbortedTransaction(A, 3, 5)]
    assert readers_copy.ordered[0] == AbortedTransaction(A, 0, 2)
    partition.producers.transactions.forget_before(6)
    assert not partition.aborted


@pytest.mark.slow
@pytest.mark.parametrize("cleanup", [{"retention.ms": 1}, {"cleanup.policy": "compact", "segment.ms": 1}])
def test_replica_forgets_an_aborted_transaction_after_retention_or_compaction(
    start_cluster, monkeypatch, cleanup
) -> None:
    indexes, append = [], TransactionIndex.append
    monkeypatch.setattr(
        TransactionIndex, "append", lambda index, header: indexes.append(index) or append(index, header)
    )
    env = start_cluster(brokers=1, config={"log.retention.check.interval.ms": 50})
    topic, producer = env.topic(), env.producer(transactional_id="id")
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, b"value", b"key").result(TIMEOUT)
    producer.abort_transaction()
    wait_until(lambda: indexes[0].aborted.ordered, TIMEOUT, "the marker")
    env.admin.alter_topic_config(topic, cleanup)
    wait_until(lambda: not indexes[0].aborted.ordered, TIMEOUT, "the removal of the aborted transaction")
