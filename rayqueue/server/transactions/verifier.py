"""Has the transaction coordinator confirm the first write of a transaction to a partition (KIP-890).

A batch that the coordinator does not know of would never get a marker, and would block its partition's readers forever.
"""

from __future__ import annotations

from typing import NamedTuple

from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.replica import ProduceBatch
from rayqueue.common.protocol.transactions import ADD_TO_TRANSACTION, AddToTransactionRequest, ProducerIdAndEpoch
from rayqueue.errors import NotEnoughReplicas, RayQueueError
from rayqueue.server.cluster.shard_client import CoordinatorCaller
from rayqueue.server.replication.context import OnVerified, ReplicaContext
from rayqueue.server.transactions.markers import Metadata


class _Transaction(NamedTuple):
    transactional_id: str
    producer: ProducerIdAndEpoch
    adds_partitions: bool


class TransactionVerifier:
    """Sends one request for all partitions to which a producer has started to write in one loop iteration.

    Args:
        metadata: The process's metadata.
        coordinators: Reaches the transaction coordinators.
    """

    def __init__(self, metadata: Metadata, coordinators: CoordinatorCaller) -> None:
        self._metadata = metadata
        self._coordinators = coordinators
        self._unsent: dict[_Transaction, list[tuple[GroupPartition, OnVerified]]] = {}

    def queue(self, context: ReplicaContext, batch: ProduceBatch, on_verified: OnVerified) -> None:
        """Starts the verification of a batch. It is the `verify_transaction` of `ReplicaContext`."""
        producer = ProducerIdAndEpoch(batch.producer_id, batch.producer_epoch)
        transaction = _Transaction(batch.transactional_id, producer, batch.adds_partition)
        if transaction not in self._unsent:
            self._unsent[transaction] = []
            context.spawn(self._verify(transaction))
        self._unsent[transaction].append((GroupPartition(batch.topic_id, batch.partition), on_verified))

    async def _verify(self, transaction: _Transaction) -> None:
        waiting = self._unsent.pop(transaction)
        request = AddToTransactionRequest(
            transaction.transactional_id,
            transaction.producer,
            [partition for partition, _ in waiting],
            metadata_index=self._metadata.index,
            verify_only=not transaction.adds_partitions,
        )
        result: int | RayQueueError
        try:
            result = (await self._coordinators.call(ADD_TO_TRANSACTION, request)).transaction_number
        except RayQueueError as error:
            # Every producer retries after this error, and knows that the batch has not been appended.
            result = NotEnoughReplicas(f"Failed to verify the transaction: {error}") if error.retriable else error
        for _, on_verified in waiting:
            on_verified(result)
