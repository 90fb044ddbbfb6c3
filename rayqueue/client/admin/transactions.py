"""The results of the admin client's methods for transactions (KIP-664)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from rayqueue.health.leaders import from_current_leaders
from rayqueue.health.transactions import blocked_by
from rayqueue.protocol import transactions as rpc
from rayqueue.protocol.controller import TopicInfo
from rayqueue.types import TopicPartition

HANGING = "Hanging"


@dataclass(frozen=True)
class TransactionDescription:
    """The state of a transactional id, and of its open transaction if it has one.

    Attributes:
        transactional_id: The `transactional.id` of the producer. It is `""` for a hanging transaction whose id has
            been lost, or whose id the user may not describe.
        state: `"Ongoing"` until the producer ends the transaction, and `"PrepareCommit"` or `"PrepareAbort"` while its
            markers are being written. Without an open transaction, it is `"Empty"`, `"CompleteCommit"` or
            `"CompleteAbort"`. It is `"Hanging"` for a transaction that no coordinator knows as open, which blocks its
            partitions and groups until you abort it.
        producer_id: The id of the current producer.
        producer_epoch: The epoch of that producer, or -1 for a hanging transaction that has only offsets.
        started_ms: The start of the open transaction in milliseconds since the epoch, or `None`. A hanging
            transaction may have started earlier.
        age_s: The time since that start in seconds, or `None`.
        timeout_s: The time in seconds after which the cluster aborts a transaction that is neither ended nor renewed.
            It is `None` for a hanging transaction.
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
    timeout_s: float | None
    partitions: list[TopicPartition]
    groups: list[str]
    writers: int

    @property
    def is_abortable(self) -> bool:
        """Whether the transaction is hanging, or is open and its outcome has not been decided."""
        return self.state in (rpc.TransactionState.ONGOING.value, HANGING)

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


def describe_hanging(
    hanging: Iterable[rpc.OpenTransaction], topics: Mapping[bytes, TopicInfo], now_ms: int
) -> list[TransactionDescription]:
    """Combines what the leaders and the group coordinators have reported into one description for each producer."""
    by_producer: defaultdict[int, list[rpc.OpenTransaction]] = defaultdict(list)
    for part in from_current_leaders(hanging, topics):
        by_producer[part.producer_id].append(part)
    described = []
    for producer_id, parts in by_producer.items():
        partitions, groups = blocked_by(parts, topics)
        started_ms = min(part.written_ms for part in parts)
        description = TransactionDescription(
            transactional_id=max(part.transactional_id for part in parts),
            state=HANGING,
            producer_id=producer_id,
            producer_epoch=max(part.producer_epoch for part in parts),
            started_ms=started_ms,
            age_s=max(0, now_ms - started_ms) / 1000,
            timeout_s=None,
            partitions=[TopicPartition(*key) for key in partitions],
            groups=groups,
            writers=0,
        )
        described.append(description)
    return described


def oldest_first(transaction: TransactionDescription) -> tuple[bool, int, str]:
    """Returns a sort key. The ids without an open transaction come last."""
    return transaction.started_ms is None, transaction.started_ms or 0, transaction.transactional_id
