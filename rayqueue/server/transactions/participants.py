"""The open transactions of the leaders, as `hanging.Participant` describes them."""

from __future__ import annotations

from itertools import islice

from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.transactions import (
    NO_TRANSACTION,
    Marker,
    OpenTransaction,
    PartitionMarker,
)
from rayqueue.errors import check_code
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.replica_manager import ReplicaManager

MARKER_TIMEOUT_MS = 10_000


def describe_open_transaction(partition: Partition, producer_id: int) -> OpenTransaction:
    """Describes the transaction that a producer has open in a partition."""
    producers = partition.unified_log.producers
    transaction = producers.transactions.open[producer_id]
    entry = producers.entries[producer_id]
    return OpenTransaction(
        partition=GroupPartition(*partition.key),
        leader_epoch=partition.leader_epoch,
        group_id=None,
        producer_id=producer_id,
        producer_epoch=entry.producer_epoch,
        first_offset=transaction.first_offset,
        number=NO_TRANSACTION,
        transactional_id=transaction.transactional_id,
        written_ms=entry.last_append_ms,
    )


class LeaderTransactions:
    """The transactions with records in the partitions that a replica actor leads."""

    def __init__(self, manager: ReplicaManager) -> None:
        self._manager = manager

    def open_transactions(self, only_oldest: bool) -> list[OpenTransaction]:
        found = []
        for partition in self._manager.partitions.values():
            producer_ids = partition.unified_log.producers.transactions.open
            if producer_ids and partition.leader is not None:
                for producer_id in islice(producer_ids, 1 if only_oldest else None):
                    found.append(describe_open_transaction(partition, producer_id))
        return found

    def is_open(self, transaction: OpenTransaction) -> bool:
        partition = self._manager.partitions.get((transaction.partition.topic_id, transaction.partition.partition))
        if partition is None or partition.leader is None or partition.leader_epoch != transaction.leader_epoch:
            return False
        current = partition.unified_log.producers.transactions.open.get(transaction.producer_id)
        return current is not None and current.first_offset == transaction.first_offset

    async def abort(self, transactions: list[OpenTransaction]) -> list[OpenTransaction]:
        still_open = list(filter(self.is_open, transactions))
        markers = []
        for transaction in still_open:
            marker = Marker(transaction.producer_id, transaction.producer_epoch, NO_TRANSACTION, is_commit=False)
            markers.append(PartitionMarker(transaction.partition.topic_id, transaction.partition.partition, marker))
        for result in await self._manager.write_markers(markers, MARKER_TIMEOUT_MS):
            check_code(result.error, result.message)
        return still_open
