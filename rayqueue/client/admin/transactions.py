"""The results of the admin client's methods for transactions (KIP-664)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rayqueue.protocol import transactions as rpc
from rayqueue.protocol.controller import TopicInfo
from rayqueue.types import TopicPartition


@dataclass(frozen=True)
class TransactionDescription:
    """The state of a transactional id, and of its open transaction if it has one.

    Attributes:
        transactional_id: The `transactional.id` of the producer.
        state: `"Ongoing"` until the producer ends the transaction, and `"PrepareCommit"` or `"PrepareAbort"` while its
            markers are being written. Without an open transaction, it is `"Empty"`, `"CompleteCommit"` or
            `"CompleteAbort"`.
        producer_id: The id of the current producer.
        producer_epoch: The epoch of that producer.
        started_ms: The start of the open transaction in milliseconds since the epoch, or `None`.
        age_s: The time since that start in seconds, or `None`.
        timeout_s: The time in seconds after which the cluster aborts a transaction that is neither ended nor renewed.
        partitions: The partitions that the transaction blocks. In these, `read_committed` stops at its first record.
        groups: The groups whose offsets the transaction commits.
        writers: The number of additional producers that write to the transaction, such as the tasks of `write_topic`.
    """

    transactional_id: str
    state: str
    producer_id: int
    producer_epoch: int
    started_ms: int | None
    age_s: float | None
    timeout_s: float
    partitions: list[TopicPartition]
    groups: list[str]
    writers: int

    @property
    def is_abortable(self) -> bool:
        """Whether the transaction is open and its outcome has not been decided."""
        return self.state == rpc.TransactionState.ONGOING.value

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        partitions = [{"topic": one.topic, "partition": one.partition} for one in self.partitions]
        return {**vars(self), "partitions": partitions, "groups": list(self.groups)}


def describe_transaction(
    response: rpc.DescribeTransactionResponse, topics: Mapping[bytes, TopicInfo], now_ms: int
) -> TransactionDescription:
    """Converts a coordinator's description. `topics` has the topics by id. Deleted topics are left out."""
    keys = [(topics[one.topic_id].name, one.partition) for one in response.partitions if one.topic_id in topics]
    is_open = response.started_ms >= 0
    return TransactionDescription(
        transactional_id=response.transactional_id,
        state=response.state.value,
        producer_id=response.producer_id,
        producer_epoch=response.producer_epoch,
        started_ms=response.started_ms if is_open else None,
        age_s=max(0, now_ms - response.started_ms) / 1000 if is_open else None,
        timeout_s=response.timeout_ms / 1000,
        partitions=[TopicPartition(*key) for key in sorted(keys)],
        groups=list(response.groups),
        writers=response.writers,
    )


def oldest_first(transaction: TransactionDescription) -> tuple[bool, int, str]:
    """Returns a sort key. The ids without an open transaction come last."""
    return transaction.started_ms is None, transaction.started_ms or 0, transaction.transactional_id
