"""The RPCs of share groups (KIP-932) and of queues.

Three kinds of process take part:

* The leader of a partition delivers records, holds their locks and receives the acknowledgements.
* The share coordinator stores the state of the records in `__share_group_state`. Only leaders and group coordinators
  call it. It runs in the group coordinator's process.
* The group coordinator knows the members, and serves the administration of a group.

A range of offsets includes `first_offset` and excludes `end_offset`. An `error` field holds an error code, which is 0
on success.
"""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

from rayqueue.common.config.group import MAX_DELAY_MS
from rayqueue.common.protocol.api import Api, Empty, LongList, Name, ShortList, TopicId
from rayqueue.common.protocol.groups import AssignedTopic, GroupPartition, RayProcess
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage

MAX_MEMBER_ID_BYTES = 64  # The id is stored with every lock.
MAX_ERROR_CHARACTERS = 1_000
MAX_ACKNOWLEDGEMENTS = 25_000
NO_SEQUENCE = 0
RETRY_DELAY = -1  # As the delay of a release, it stands for the retry delay of the group.
CLOSING_DELAY = -2  # It stands for the delay of records whose member has ended without giving them an outcome.

# The headers that a dead letter has after those of its record (KIP-1191). Their values are UTF-8 text.
DEAD_LETTER_PREFIX = "__dlq.errors."
DEAD_LETTER_TOPIC = f"{DEAD_LETTER_PREFIX}topic"
DEAD_LETTER_PARTITION = f"{DEAD_LETTER_PREFIX}partition"
DEAD_LETTER_OFFSET = f"{DEAD_LETTER_PREFIX}offset"
DEAD_LETTER_TIMESTAMP = f"{DEAD_LETTER_PREFIX}timestamp"  # A stage passes it to its function again.
DEAD_LETTER_GROUP = f"{DEAD_LETTER_PREFIX}group"
DEAD_LETTER_DELIVERY_COUNT = f"{DEAD_LETTER_PREFIX}delivery.count"
DEAD_LETTER_MESSAGE = f"{DEAD_LETTER_PREFIX}message"
# Kafka does not have the next two headers. This one is present if the last error was an exception.
DEAD_LETTER_TRACEBACK = f"{DEAD_LETTER_PREFIX}traceback"
# This one is present if the dead letter lacks the record's key, value and headers.
DEAD_LETTER_RECORD_OMITTED = f"{DEAD_LETTER_PREFIX}record.omitted"

Count = Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
Offset = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
ErrorText = Annotated[str, msgspec.Meta(max_length=MAX_ERROR_CHARACTERS)]


# Fetching and acknowledging


class AcknowledgeType(enum.IntEnum):
    """What a member has done with a record. The first four values are Kafka's."""

    ACCEPT = 1  # The record is finished.
    RELEASE = 2  # The delivery has failed, and the record should be delivered again.
    REJECT = 3  # The record cannot be processed, and must not be delivered again.
    RENEW = 4  # The member needs more time (KIP-1222).
    RETURN = 100  # The member gives the record back, and the delivery does not count.


class Acknowledgement(FrozenApiMessage, frozen=True, gc=False):
    """The outcome for a range of records that the member has locked.

    Attributes:
        delivery_count: The delivery that is meant, or 0 for any. It protects a lock that the member has acquired again.
        error: The reason for a release or a rejection, or "". See `dead_letters.error_report`.
        delay_ms: The time after which a released or returned item of a queue is delivered again, or `RETRY_DELAY` or
            `CLOSING_DELAY`. A returned item has no retry delay.
        is_involuntary: Whether a return is no refusal, because the items were not received or the process is stopping.
    """

    first_offset: Offset
    end_offset: Offset
    type: AcknowledgeType
    delivery_count: Count = 0
    error: ErrorText = ""
    delay_ms: Annotated[int, msgspec.Meta(ge=CLOSING_DELAY, le=MAX_DELAY_MS)] = RETRY_DELAY
    is_involuntary: bool = False


class HeldRecords(ApiMessage):
    """The ranges of one partition whose locks a member still needs."""

    partition: GroupPartition
    ranges: Annotated[list[tuple[Offset, Offset]], msgspec.Meta(max_length=MAX_ACKNOWLEDGEMENTS)]


class ShareFetchRequest(ApiMessage):
    """Acquires records of one topic. The locks end unless the member replaces a closed connection in time.

    Attributes:
        number: Identifies the request among the waiting ones of this member.
        partitions: The partitions from which the leader may choose.
        max_records: The strict limit for the number of records. With 0, the request acquires nothing, and its response
            only reports whether records are available.
        min_records: The request acquires nothing unless one partition has this many records. With more than 1,
            `max_bytes` does not apply.
        max_bytes: The size of the records at which the leader stops adding more.
        max_wait_ms: The time to wait for a record.
        provisional: Whether the member acts on a record only after its acknowledgement has been confirmed. The leader
            then does not store the lock, and a queue still counts the record.
        held: After a failed request or connection, all locks that the member knows of. The leader returns the other
            locks that the member got before this connection or from a previous leader. In a queue, it restores the
            member's expired locks if their items are still available. It is None otherwise.
        batch_wait_ms: The time for which fewer than `max_records` new records wait for further ones. That wait can
            span several requests.
    """

    group_id: Name
    member_id: Name
    number: int
    partitions: LongList[GroupPartition]
    max_records: Count
    min_records: Count = 1
    max_bytes: Count = 8 << 20
    max_wait_ms: Count = 0
    provisional: bool = False
    held: LongList[HeldRecords] | None = None
    batch_wait_ms: Count = 0


class Withheld(enum.IntEnum):
    """The reason why a fetch has received none of the deliverable items of a queue."""

    NOTHING = 0
    FOR_FULL_BATCH = 1
    FOR_IDLE_WORKER = 2  # They are reserved for a worker that holds no lock, and that may have stopped asking.


class SharePart(ApiMessage, gc=False):
    """Batches whose records have all been acquired. `entries` has their index entries."""

    partition: GroupPartition
    entries: bytes
    decompressed_size: int
    delivery_count: int


class PartitionError(ApiMessage):
    partition: GroupPartition
    error: int
    message: str


class ShareFetchResponse(ApiMessage, gc=False):
    """Buffer i of the frame holds the batches of part i.

    Attributes:
        has_records: Whether a request with `max_records=0` has found available records.
        lock_duration_ms: The time for which the records are locked.
        throttle_ms: The time after which the member's quota allows a fetch, or 0. If it is positive, the leader has
            ignored the request.
        time_limit_ms: The time after which these deliveries fail even if their locks are renewed, or -1.
    """

    parts: list[SharePart]
    errors: list[PartitionError]
    has_records: bool
    lock_duration_ms: int
    throttle_ms: int = 0
    time_limit_ms: int = -1
    withheld: Withheld = Withheld.NOTHING


class CancelShareFetchRequest(ApiMessage):
    """Makes a waiting `ShareFetchRequest` respond now. This request has no response."""

    group_id: Name
    member_id: Name
    number: int


class ShareAcknowledgeRequest(ApiMessage):
    """Acknowledges records of one partition. The response is sent when the result has been stored.

    Attributes:
        sequence: A number that increases with each request of the member for this partition. A retry has the same
            number and content, and gets the result of the first attempt, even from a new leader.
        calls: Independent sets of ascending ranges. Each set succeeds or fails as a whole.
    """

    group_id: Name
    member_id: Name
    partition: GroupPartition
    sequence: Offset
    calls: ShortList[Annotated[list[Acknowledgement], msgspec.Meta(max_length=MAX_ACKNOWLEDGEMENTS)]]


class ShareAcknowledgeResponse(ApiMessage):
    """Has an error code and a message for each of the request's `calls`."""

    errors: list[int]
    messages: list[str]
    lock_duration_ms: int


SHARE_FETCH = Api(10_120, "ShareFetch", ShareFetchRequest, ShareFetchResponse)
SHARE_ACKNOWLEDGE = Api(
    10_121, "ShareAcknowledge", ShareAcknowledgeRequest, ShareAcknowledgeResponse, max_bytes=1 << 20
)
CANCEL_SHARE_FETCH = Api(10_122, "CancelShareFetch", CancelShareFetchRequest, Empty)


# Queues


class QueueSizeRequest(ApiMessage):
    """Reads the size of a queue from its leader.

    Attributes:
        room: The response waits until the queue has room for this many items, or for `max_wait_ms`.
        until_empty: Whether the response instead waits until all items are finished, and until that has been stored.
    """

    topic_id: TopicId
    room: Count = 0
    max_wait_ms: Count = 0
    until_empty: bool = False


class QueueSizeResponse(ApiMessage):
    """The number of items in a queue.

    Attributes:
        size: The items that wait for a delivery or for the end of a delay.
        max_size: The limit for `size`, or 0 if there is none.
        in_flight: The items that a consumer is processing, or that are being written to the dead-letter queue.
        delayed: The part of `size` that waits for the end of a delay.
    """

    size: int
    max_size: int
    in_flight: int
    delayed: int = 0


class PurgeQueueRequest(ApiMessage):
    """Removes the waiting and the delayed items of a queue. The response is sent when that has been stored."""

    topic_id: TopicId


class PurgeQueueResponse(ApiMessage):
    """`count` is the number of removed items."""

    count: int


class HoldQueuesRequest(ApiMessage):
    """Keeps queues from expiring, until the connection closes or sends the next such request.

    Attributes:
        max_wait_ms: The response waits this long, unless the process does not lead one of the queues or the next
            request arrives.
    """

    topic_ids: LongList[TopicId]
    max_wait_ms: Count = 0


class HoldQueuesResponse(ApiMessage):
    """`not_led` has the topic ids of the queues that the process does not lead."""

    not_led: list[bytes]


QUEUE_SIZE = Api(10_123, "QueueSize", QueueSizeRequest, QueueSizeResponse)
PURGE_QUEUE = Api(10_124, "PurgeQueue", PurgeQueueRequest, PurgeQueueResponse)
HOLD_QUEUES = Api(10_125, "HoldQueues", HoldQueuesRequest, HoldQueuesResponse)


# The stored state


class RecordState(enum.IntEnum):
    """The state of a record that has been delivered or delayed, and is not finished. The values are Kafka's."""

    AVAILABLE = 0
    ACQUIRED = 1
    ARCHIVING = 3  # The record is being written to the dead-letter topic.


class StateBatch(FrozenApiMessage, frozen=True, gc=False):
    """Consecutive unfinished records with the same state.

    Attributes:
        delivery_count: The number of deliveries so far, including the one that holds the lock.
        member_id: The member that holds the lock, or "". An available item of a queue can have the member whose lock
            was abandoned, because its result may still arrive.
        retry_at_ms: The wall-clock time from which available records may be delivered, or 0 if they may be now. For
            locked records, it is the end of their time limit, or 0.
        abandoned: Whether the last failed delivery ended without an acknowledgement.
        error: The last error of records that are being archived.
    """

    first_offset: int
    end_offset: int
    state: RecordState
    delivery_count: int
    member_id: str = ""
    retry_at_ms: int = 0
    abandoned: bool = False
    error: str = ""


class Receipt(FrozenApiMessage, frozen=True, gc=False):
    """The outcome of a member's latest `ShareAcknowledgeRequest`. `failed` has the positions of the failed calls."""

    member_id: str
    sequence: int
    failed: list[int] = []


class ShareState(FrozenApiMessage, frozen=True):
    """The progress of one group in one partition, or a change of it.

    Every record below `next_offset` that is in none of the batches is finished. No later record has been delivered.

    Attributes:
        leader_epoch: The epoch of the leader that has delivered the records below `next_offset`, or -1.
        dead_count: The number of records that the group has given up.
        batches: All unfinished records. In a change, the batches that are new or different.
        receipts: The receipts, with the newest last. In a change, the new ones.
        removed: In a change, the first offsets of the batches that no longer exist.
    """

    next_offset: int
    leader_epoch: int = -1
    dead_count: int = 0
    batches: list[StateBatch] = []
    receipts: list[Receipt] = []
    removed: list[int] = []


class LoadShareStateRequest(ApiMessage):
    """Reads the state of a share partition, and makes the sender its only writer.

    Attributes:
        owner: An id that is unique for each attempt.
        leader_epoch: The sender's leader epoch. The error is `FencedLeaderEpoch` after a later leader has loaded.
        partition_count: The number of partitions that the topic has.
        start_offset: The position of a group that reads the topic for the first time.
    """

    group_id: Name
    partition: GroupPartition
    owner: Name
    leader_epoch: int
    partition_count: int
    start_offset: int


class WriteShareStateRequest(ApiMessage):
    """Changes the state of a share partition. The error is `FencedStateEpoch` unless the sender is still its owner.

    Attributes:
        sequence: The number of this write, starting at 1 for each owner. A retry has the same number and content.
        change: The change, or None to check only the ownership.
    """

    group_id: Name
    partition: GroupPartition
    owner: Name
    sequence: int
    change: ShareState | None


class ShareStateRequest(ApiMessage):
    """Summarizes the state of all partitions of a group. Only `with_finished` adds their `finished` ranges."""

    group_id: Name
    with_finished: bool = False


class FailingRecords(FrozenApiMessage, frozen=True):
    """The unfinished records of a partition that have failed at least `DEFAULT_DELIVERY_LIMIT` deliveries.

    Attributes:
        offset: The offset of the last one. Retention deletes it after the others.
        failures: The number of its failed deliveries.
    """

    count: int
    offset: int
    failures: int


class SharePartitionSummary(ApiMessage):
    """The stored progress of a group in a partition. The records from `next_offset` on are waiting too.

    Attributes:
        start_offset: The offset of the oldest unfinished record, or `next_offset` if there is none.
        available: The number of records below `next_offset` that wait for a delivery.
        in_flight: The number of records that are locked or are being written to the dead-letter topic.
        dead_count: The number of records that the group has given up.
        leader_epoch: The epoch of the last leader that has loaded the state, or -1.
        delayed: The part of `available` that waits for the end of a delay.
        oldest_due_offset: Like `start_offset`, but without the delayed records.
        failing: The records that keep failing, or None.
        finished: The ascending ranges of finished records between `start_offset` and `next_offset`.
    """

    partition: GroupPartition
    start_offset: int
    next_offset: int
    available: int
    in_flight: int
    dead_count: int
    leader_epoch: int
    delayed: int = 0
    oldest_due_offset: int = -1
    failing: FailingRecords | None = None
    finished: list[tuple[int, int]] = []

    def waiting(self, log_start: int, end: int) -> int:
        """Returns the number of offsets below `end` that wait for a delivery, including those that will be skipped."""
        available = min(self.available, max(0, self.next_offset - log_start))
        return available + max(0, end - max(self.next_offset, log_start))


class ShareGroupState(ApiMessage):
    group_id: str
    partitions: list[SharePartitionSummary]


class StartOffset(ApiMessage):
    partition: GroupPartition
    offset: Offset


class AlterShareOffsetsRequest(ApiMessage):
    """Moves a share group to other offsets, or deletes its progress in topics. The group must have no members.

    Attributes:
        offsets: The partitions that start again at these offsets. Their delivery counts are discarded.
        deleted_topics: The ids of the topics whose state is deleted, or None for all topics.
    """

    group_id: Name
    offsets: LongList[StartOffset] = []
    deleted_topics: LongList[TopicId] | None = []


LOAD_SHARE_STATE = Api(10_330, "LoadShareState", LoadShareStateRequest, ShareState, members_only=True)
WRITE_SHARE_STATE = Api(10_331, "WriteShareState", WriteShareStateRequest, Empty, members_only=True)
READ_SHARE_STATE = Api(10_332, "ReadShareState", ShareStateRequest, ShareGroupState, members_only=True, forwarded=True)
ALTER_SHARE_STATE = Api(10_333, "AlterShareState", AlterShareOffsetsRequest, Empty, members_only=True, forwarded=True)


# Membership and administration, at the group coordinator


class ShareHeartbeatRequest(ApiMessage):
    """Joins a share group, keeps the member's session alive, or leaves the group.

    Attributes:
        member_epoch: The latest epoch that the member has received, `JOIN_EPOCH` or `LEAVE_EPOCH`.
        topics: The subscribed topic names, or None if they have not changed.
    """

    group_id: Name
    member_id: Name
    member_epoch: int
    topics: LongList[Name] | None = None
    host: Name = ""
    client_id: Name = ""
    ray_process: RayProcess = RayProcess()


class ShareHeartbeatResponse(ApiMessage):
    """`assignment` has all partitions of the member's topics. It is None if the member already knows them."""

    member_epoch: int
    heartbeat_interval_ms: int
    assignment: list[AssignedTopic] | None = None


SHARE_HEARTBEAT = Api(10_320, "ShareHeartbeat", ShareHeartbeatRequest, ShareHeartbeatResponse)
DESCRIBE_SHARE_OFFSETS = Api(10_321, "DescribeShareOffsets", ShareStateRequest, ShareGroupState)
ALTER_SHARE_OFFSETS = Api(10_322, "AlterShareOffsets", AlterShareOffsetsRequest, Empty)
