"""The RPCs of transactions (KIP-98, KIP-447, KIP-890).

A producer with a transactional id gets its producer id and epoch from the transaction coordinator, which runs in the
group coordinator's process. It then sends ordinary produce requests. Before a leader or a group coordinator accepts the
first write of a transaction, it has the transaction coordinator confirm that the transaction includes it. The producer
ends the transaction at the coordinator, which stores the decision and then writes a marker to each participant.

Version 2 of Kafka's protocol, which native clients use, differs from version 1 in two ways. The first write adds its
partition or group to the transaction, and the end of each transaction raises the producer's epoch.

A transaction can have additional *writers*, which Kafka lacks. Each has a separate producer id with the epoch 0. The
commit names the writers whose records become visible. It aborts the records of the others, and fences all of them.

The coordinator numbers the transactions of each transactional id. A participant ignores a marker whose number it has
seen, and rejects a write that was confirmed under that number. A delayed request therefore cannot affect a later
transaction.

A coordinator or a participant can lose committed records, for example in an unclean election. A participant is then
left with a *hanging* transaction, for which no coordinator will write a marker. Only an operator can end it.
"""

# Decision: The coordinator numbers the transactions of each transactional id, and a marker stores that number where
#   Kafka stores the coordinator epoch. A leader ignores a marker whose number it has seen, and rejects a batch that the
#   coordinator has confirmed under such a number.
# Reason: The coordinator epoch fences only a former coordinator. The same coordinator can also repeat a marker after a
#   timeout, and the late copy would then end the producer's next transaction. One number covers both cases, and the
#   race between a verification and a marker too. A former coordinator needs no other fence, because it writes markers
#   only for a decision that is committed in its log.
# Cost: Kafka's DescribeProducers cannot report a coordinator epoch.

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

from rayqueue.common.protocol.api import Api, Empty, LongList, Name, ShortList, TopicId
from rayqueue.common.protocol.groups import CommittedOffset, GroupPartition, OffsetCommitResponse
from rayqueue.common.protocol.replica import Int16, Int32, Int64, ProduceResponse
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage

MAX_WRITERS = 50_000
WRITER_EPOCH = 0
NO_TRANSACTION = -1  # The transaction number of a marker that aborts whichever transaction its producer has open.
TRANSACTION_NUMBER_MODULUS = 1 << 31


class TransactionState(enum.Enum):
    """The state of a transactional id. The values are Kafka's names."""

    EMPTY = "Empty"  # The producer has not started a transaction since it was initialized.
    ONGOING = "Ongoing"
    PREPARE_COMMIT = "PrepareCommit"  # The decision is stored, and the coordinator is writing the markers.
    PREPARE_ABORT = "PrepareAbort"
    COMPLETE_COMMIT = "CompleteCommit"
    COMPLETE_ABORT = "CompleteAbort"


class ProducerIdAndEpoch(FrozenApiMessage, frozen=True, gc=False):
    producer_id: Int64
    producer_epoch: Int16


# Requests of producers. Their errors include the following ones:
#
# * `ProducerFenced`: The epoch is outdated. If the cause is a timeout and not another producer, the producer can
#   continue after it has aborted the transaction or has initialized again with its id and epoch (KIP-588).
# * `InvalidProducerIdMapping`: The transactional id has expired, or has another producer id.
# * `ConcurrentTransactions`: The markers of a transaction are still being written. The request can be repeated.


class InitTransactionsRequest(ApiMessage):
    """Fences the previous producer of a transactional id, and responds when its transaction has ended.

    Attributes:
        timeout_ms: The time after which the coordinator aborts a transaction of this producer.
        current: The id and epoch of a producer that only wants a new epoch (KIP-360), or None for a new producer.
    """

    transactional_id: Name
    timeout_ms: int
    current: ProducerIdAndEpoch | None = None


class EndTransactionRequest(ApiMessage):
    """Commits or aborts the current transaction. The response has the producer's id and epoch for the next one.

    A repeated request gets the same response. The error is `InvalidTransactionState` for a commit of a transaction that
    has been aborted or has not started, and for an abort of one that has been committed.

    Attributes:
        bumps_epoch: Whether the producer uses version 2 of the protocol.
        waits_for_markers: Whether the response waits until readers see the outcome. Otherwise it is sent when the
            decision is stored. After `ConcurrentTransactions`, the decision may or may not have been stored.
        committed_writers: The producer ids of the writers whose records a commit includes.
    """

    transactional_id: Name
    producer: ProducerIdAndEpoch
    is_commit: bool
    bumps_epoch: bool = True
    waits_for_markers: bool = False
    committed_writers: Annotated[list[int], msgspec.Meta(max_length=MAX_WRITERS)] = []


class AddWriterRequest(ApiMessage):
    """Adds a writer to the transaction of `producer`, and starts that transaction if necessary.

    The response has the writer's id and epoch. The writer sends its batches with these and with the transactional id.

    Attributes:
        first_writer_id: The start of `MAX_WRITERS` producer ids that the caller has reserved for the writers of this
            transaction, or None for any new id. The ids must be among those from `WRITER_PRODUCER_BASE` on.
    """

    transactional_id: Name
    producer: ProducerIdAndEpoch
    first_writer_id: Int64 | None = None


class RenewTransactionRequest(ApiMessage):
    """Restarts the timeout of the current transaction, if there is one."""

    transactional_id: Name
    producer: ProducerIdAndEpoch


class TransactionalCommitRequest(ApiMessage):
    """Stores offsets at their group coordinator. They take effect when the transaction commits (KIP-447).

    Attributes:
        adds_group: Whether the producer uses version 2 of the protocol. Otherwise it must have added the group.
        member_id: The member that has read the records, or "". The offsets are rejected if it has lost the partitions.
        member_epoch: The epoch or the classic generation in which it has read them.
        requires_empty_group: Whether a request without a member is rejected while the group has members.
        sequence: A number that increases with each request of the producer, or 0. A request that arrives late does not
            replace the offsets of a later one.
    """

    transactional_id: Name
    producer: ProducerIdAndEpoch
    group_id: Name
    offsets: LongList[CommittedOffset]
    adds_group: bool = True
    member_id: Name = ""
    member_epoch: int = -1
    instance_id: Name = ""
    requires_empty_group: bool = False
    sequence: int = 0


INIT_TRANSACTIONS = Api(10_400, "InitTransactions", InitTransactionsRequest, ProducerIdAndEpoch)
END_TRANSACTION = Api(10_401, "EndTransaction", EndTransactionRequest, ProducerIdAndEpoch)
ADD_WRITER = Api(10_402, "AddWriter", AddWriterRequest, ProducerIdAndEpoch)
RENEW_TRANSACTION = Api(10_403, "RenewTransaction", RenewTransactionRequest, Empty)
TRANSACTIONAL_COMMIT = Api(
    10_404, "TransactionalCommit", TransactionalCommitRequest, OffsetCommitResponse, max_bytes=16 << 20
)


# Requests of the cluster's processes


class AddToTransactionRequest(ApiMessage):
    """Adds partitions and groups to a transaction, and starts the transaction if necessary.

    Attributes:
        producer: The transaction's producer, or one of its writers.
        metadata_index: An index of the metadata log at which the topics of the partitions existed.
        verify_only: Whether to change nothing, and to respond with `InvalidTransactionState` unless the ongoing
            transaction already includes all of them.
    """

    transactional_id: Name
    producer: ProducerIdAndEpoch
    partitions: LongList[GroupPartition] = []
    groups: ShortList[Name] = []
    metadata_index: int = 0
    verify_only: bool = False


class AddToTransactionResponse(ApiMessage):
    transaction_number: int


class Marker(FrozenApiMessage, frozen=True, gc=False):
    """Ends the part of a transaction that one producer has written. A participant adopts the marker's epoch."""

    producer_id: Int64
    producer_epoch: Int16
    transaction_number: Int32
    is_commit: bool


class PartitionMarker(ApiMessage, gc=False):
    topic_id: TopicId
    partition: int
    marker: Marker


class WriteMarkersRequest(ApiMessage):
    """Appends markers at the leader of their partitions. The response is sent when they are committed."""

    timeout_ms: Int32
    markers: ShortList[PartitionMarker]


class WriteGroupMarkerRequest(ApiMessage):
    """Commits or discards the offsets that a transaction has stored for a group."""

    group_id: Name
    marker: Marker


ADD_TO_TRANSACTION = Api(
    10_410, "AddToTransaction", AddToTransactionRequest, AddToTransactionResponse, members_only=True, forwarded=True
)
WRITE_MARKERS = Api(10_411, "WriteMarkers", WriteMarkersRequest, ProduceResponse, members_only=True, forwarded=True)
WRITE_GROUP_MARKER = Api(10_412, "WriteGroupMarker", WriteGroupMarkerRequest, Empty, members_only=True, forwarded=True)


# Administration (KIP-664)


class ListTransactionsRequest(ApiMessage):
    """Lists the transactional ids of one shard.

    Attributes:
        producer_ids: If it is not empty, the response has one listing for each of these ids that is the producer of a
            transactional id or a writer in its unfinished transaction. The listing has that producer id.
        include_idle: Whether a response for all producers also has the ids without an unfinished transaction.
    """

    shard: int
    producer_ids: LongList[int] = []
    include_idle: bool = True


class TransactionRequest(ApiMessage):
    """Names a transactional id. The error is `TransactionalIdNotFound` if the coordinator does not know it."""

    transactional_id: Name


class TransactionListing(ApiMessage):
    """Summarizes a transactional id.

    Attributes:
        started_ms: The wall-clock time at which the transaction started, or -1 unless it is ongoing or being ended.
    """

    transactional_id: str
    producer_id: int
    state: TransactionState
    started_ms: int


class ListTransactionsResponse(ApiMessage):
    transactions: list[TransactionListing]


class DescribeTransactionResponse(ApiMessage):
    """Describes a transactional id. The fields extend those of `TransactionListing`.

    Attributes:
        partitions: The partitions of the transaction whose markers have not been written.
        groups: Its groups whose markers have not been written.
        writers: The number of its additional writers whose markers have not been written.
    """

    transactional_id: str
    producer_id: int
    state: TransactionState
    started_ms: int
    producer_epoch: int
    timeout_ms: int
    partitions: list[GroupPartition]
    groups: list[str]
    writers: int


LIST_TRANSACTIONS = Api(10_420, "ListTransactions", ListTransactionsRequest, ListTransactionsResponse)
DESCRIBE_TRANSACTION = Api(10_421, "DescribeTransaction", TransactionRequest, DescribeTransactionResponse)
# Aborts the ongoing transaction as its timeout would. The error is `InvalidTransactionState` if there is none.
ABORT_TRANSACTION = Api(10_422, "AbortTransaction", TransactionRequest, Empty)


# Hanging transactions (KIP-664)


class OpenTransaction(FrozenApiMessage, frozen=True, gc=False):
    """The records that a producer has written to a partition, or its offsets of a group, while they lack a marker.

    Attributes:
        partition: The partition that stores them. For offsets, it is the group's partition of the offsets topic.
        leader_epoch: The epoch of that partition's leader. A deposed leader may merely have missed the marker.
        group_id: The group, or None for records.
        producer_epoch: The epoch of the records, or -1 for offsets.
        first_offset: The offset of the first record, or -1 for offsets.
        number: The transaction number of the offsets, or `NO_TRANSACTION` for records.
        transactional_id: The id of the producer, or "" if it is unknown.
        written_ms: A wall-clock time at which the transaction was already open.
    """

    partition: GroupPartition
    leader_epoch: int
    group_id: str | None
    producer_id: int
    producer_epoch: int
    first_offset: int
    number: int
    transactional_id: str
    written_ms: int


class CheckTransactionsRequest(ApiMessage):
    """Asks one shard which of these transactions it knows as open."""

    shard: int
    transactions: ShortList[OpenTransaction]


class CheckedTransaction(FrozenApiMessage, frozen=True, gc=False):
    """What a shard knows about an `OpenTransaction`.

    Attributes:
        transactional_id: The id that has or had the producer id, or "" if the shard knows none.
        state: The state of the transaction that will write the marker, or None if the shard has no such transaction.
    """

    transactional_id: str
    state: TransactionState | None


class CheckTransactionsResponse(ApiMessage):
    results: list[CheckedTransaction]


class HangingTransactions(ApiMessage):
    transactions: list[OpenTransaction]


class AbortHangingRequest(ApiMessage):
    """Aborts the hanging transactions of a process that match every given field. The response lists them."""

    transactional_id: Name | None = None
    partition: GroupPartition | None = None
    group_id: Name | None = None


class OverdueTransaction(FrozenApiMessage, frozen=True):
    """A transaction whose producer has kept it open beyond `transaction.max.timeout.ms` by renewing it."""

    transactional_id: str
    age_ms: int
    max_timeout_ms: int


CHECK_TRANSACTIONS = Api(
    10_413, "CheckTransactions", CheckTransactionsRequest, CheckTransactionsResponse, members_only=True, forwarded=True
)
# A replica actor handles these two for the partitions that it leads, and a group coordinator for its groups. Each asks
# the transaction coordinators first, and fails if one of them is unavailable.
LIST_HANGING = Api(10_423, "ListHangingTransactions", Empty, HangingTransactions)
ABORT_HANGING = Api(10_424, "AbortHangingTransactions", AbortHangingRequest, HangingTransactions)


def has_ended(number: int, last_ended: int) -> bool:
    """Returns whether a transaction is not later than the one whose marker came last. The numbers wrap around."""
    return last_ended != NO_TRANSACTION and (
        (last_ended - number) % TRANSACTION_NUMBER_MODULUS < TRANSACTION_NUMBER_MODULUS // 2
    )
