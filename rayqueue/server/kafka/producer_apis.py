"""The Kafka APIs with which an operator lists the producers of a partition and aborts a transaction (KIP-664).

Kafka's leader writes an operator's marker without asking the coordinator, which can then commit the rest of the
transaction. Here the coordinator aborts every transaction that it knows, in all of its partitions. The leader writes
the marker itself only for a *hanging* transaction, which no coordinator knows.
"""

from __future__ import annotations

from rayqueue.common.format.batch_header import SEQUENCE_MODULUS
from rayqueue.common.protocol import transactions as rpc
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import error_code
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.protocol.transactions import NO_TRANSACTION, Marker, TransactionState
from rayqueue.errors import InvalidTransactionState, NotLeaderOrFollower, ProducerFenced, ProtocolError, RayQueueError
from rayqueue.server.cluster.shard_client import ShardClient
from rayqueue.server.kafka.partitions import LocalPartitions
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer, error_fields
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.replication.producer_state import ProducerStateEntry
from rayqueue.server.replication.transaction_index import UnstableTransaction
from rayqueue.server.transactions.hanging import HangingTransactionDetector
from rayqueue.server.transactions.participants import describe_open_transaction

NO_COORDINATOR_EPOCH = -1  # A marker has the number of its transaction instead.


class ProducerApis:
    """Handles these requests for one replica actor.

    Args:
        server: The actor's server.
        partitions: Its partitions.
        hanging: Checks and aborts their transactions.
        coordinators: Reaches the transaction coordinators.
    """

    def __init__(
        self,
        server: KafkaServer,
        partitions: LocalPartitions,
        hanging: HangingTransactionDetector,
        coordinators: ShardClient,
    ) -> None:
        self._hanging = hanging
        self._partitions = partitions
        self._coordinators = coordinators
        server.register(apis.DESCRIBE_PRODUCERS, self._describe_producers, large_response=True)
        server.register(apis.WRITE_TXN_MARKERS, self._write_markers)

    async def _describe_producers(self, request: KafkaRequest) -> Message:
        """Describes each partition once, so that a small request cannot cause a huge response."""
        wanted = [(topic["name"], number) for topic in request.body["topics"] for number in topic["partition_indexes"]]
        topics: dict[str, list[Message]] = {}
        async for name, number in in_steps(dict.fromkeys(wanted)):
            entry = {"partition_index": number}
            try:
                producers = self._partitions.leader(name, number)[1].unified_log.producers
                entry["active_producers"] = [
                    _describe_producer(producer_id, state, producers.transactions.open.get(producer_id))
                    async for producer_id, state in in_steps(producers.entries.items())
                ]
            except RayQueueError as error:
                entry |= error_fields(error)
            topics.setdefault(name, []).append(entry)
        return {"topics": [{"name": name, "partitions": entries} for name, entries in topics.items()]}

    async def _write_markers(self, request: KafkaRequest) -> Message:
        codes: dict[tuple[Marker, str, int], int] = {}  # A marker that the request repeats is written once.

        async def write(marker: Marker, name: str, number: int) -> Message:
            if (marker, name, number) not in codes:
                try:
                    await self._abort(marker, name, number)
                    codes[marker, name, number] = 0
                except RayQueueError as error:
                    request.connection.count_rejection(name, error)
                    # The admin client retries only after the errors that make it look up the leader again.
                    codes[marker, name, number] = (
                        NotLeaderOrFollower.code if error.retriable else error_code(error.code)
                    )
            return {"partition_index": number, "error_code": codes[marker, name, number]}

        async for entry in in_steps(request.body["markers"]):
            marker = Marker(entry["producer_id"], entry["producer_epoch"], NO_TRANSACTION, entry["transaction_result"])
            async for topic in in_steps(entry["topics"]):
                numbers = in_steps(topic["partition_indexes"])
                topic["partitions"] = [await write(marker, topic["name"], number) async for number in numbers]
        return {"markers": request.body["markers"]}

    async def _abort(self, marker: Marker, name: str, number: int) -> None:
        """Aborts the transaction that the marker's producer has open in a partition.

        Raises:
            ProtocolError: The marker is a commit.
            ProducerFenced: The transaction has another epoch.
            InvalidTransactionState: The producer has no open transaction, or has committed it.
            RayQueueError: The partition or a coordinator is not available.
        """
        if marker.is_commit:
            raise ProtocolError("Only the transaction coordinator can commit a transaction.")
        _, partition = self._partitions.leader(name, number)
        producer_id = marker.producer_id
        if producer_id not in partition.unified_log.producers.transactions.open:
            raise InvalidTransactionState(f"Producer {producer_id} has no open transaction in partition {partition}.")
        transaction = describe_open_transaction(partition, producer_id)
        if transaction.producer_epoch != marker.producer_epoch:
            raise ProducerFenced(
                f"Producer {producer_id} has epoch {transaction.producer_epoch}, not {marker.producer_epoch}."
            )
        (checked,) = await self._hanging.check([transaction])
        if checked.state is None:
            if not await self._hanging.participant.abort([transaction]):
                raise InvalidTransactionState(f"The transaction of producer {producer_id} has already ended.")
        elif checked.state is not TransactionState.PREPARE_ABORT:
            await self._coordinators.call(rpc.ABORT_TRANSACTION, rpc.TransactionRequest(checked.transactional_id))


def _describe_producer(producer_id: int, state: ProducerStateEntry, transaction: UnstableTransaction | None) -> Message:
    has_records = any(batch.record_count and batch.producer_epoch == state.producer_epoch for batch in state.batches)
    return {
        "producer_id": producer_id,
        "producer_epoch": state.producer_epoch,
        "last_sequence": (state.next_sequence - 1) % SEQUENCE_MODULUS if has_records else -1,
        "last_timestamp": state.batches[-1].timestamp,
        "coordinator_epoch": NO_COORDINATOR_EPOCH,
        "current_txn_start_offset": -1 if transaction is None else transaction.first_offset,
    }
