"""The records of `__transaction_state`.

`rayqueue.server.coordinator_runtime.records` describes the encoding, and the records that the runtime adds.

    key                                            value
    ["transaction", transactional id]              TransactionMetadata
    ["participants", transactional id, producer]   Participants

The topic is compacted, so the state is the last value of each key. The order of different keys does not matter.
"""

from __future__ import annotations

from msgspec import field

from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.transactions import ProducerIdAndEpoch, TransactionState
from rayqueue.server.coordinator_runtime.records import RecordCodec, StoredStruct

VERSION = 0


class TransactionKey(StoredStruct, tag="transaction", frozen=True):
    transactional_id: str


class ParticipantsKey(StoredStruct, tag="participants", frozen=True):
    transactional_id: str
    producer_id: int


class Outcome(StoredStruct, frozen=True):
    """The end of a producer's last transaction, with which the coordinator responds to a repeated request.

    Attributes:
        producer: The id and epoch under which the transaction was written.
        successor: The id and epoch with which the producer continues.
    """

    producer: ProducerIdAndEpoch
    is_commit: bool
    successor: ProducerIdAndEpoch


class TransactionMetadata(StoredStruct, tag=VERSION, frozen=True):
    """The state of a transactional id.

    Attributes:
        producer: The only id and epoch that may start or continue a transaction.
        updated_ms: The wall-clock time of the last start, renewal or end of a transaction, or of the initialization.
            The timeout and the expiration of the id count from it.
        started_ms: The wall-clock time at which the last transaction started.
        number: The number of the last transaction.
        previous: The id and epoch that the same producer had before `producer`, or None. It may initialize with them.
        outcome: The end of the last transaction, until the next one starts.
        bumps_epoch: Whether the markers that are being written raise the epoch of the transaction's producer.
        committed: The producer ids whose markers commit, while the markers are being written.
    """

    producer: ProducerIdAndEpoch
    timeout_ms: int
    state: TransactionState
    updated_ms: int
    started_ms: int = -1
    number: int = 0
    previous: ProducerIdAndEpoch | None = None
    outcome: Outcome | None = None
    bumps_epoch: bool = False
    committed: list[int] = field(default_factory=list)


class Participants(StoredStruct, tag=VERSION, frozen=True):
    """Where a transaction's producer or one of its writers may have written. It is deleted once they have its markers.

    Attributes:
        metadata_index: An index of the metadata log at which the topics of all partitions had been created.
    """

    producer_epoch: int
    is_writer: bool
    partitions: list[GroupPartition] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    metadata_index: int = 0


CODEC = RecordCodec(TRANSACTION_STATE_TOPIC, {TransactionKey: TransactionMetadata, ParticipantsKey: Participants})
