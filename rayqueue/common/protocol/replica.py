"""The RPCs of replica actors: producing, fetching, replication, and queries about logs.

A result for one partition has an `error` code, which is 0 on success, and a `message` that explains the error.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated

import msgspec

from rayqueue.common.config.group import MAX_DELAY_MS
from rayqueue.common.format.schema.schema_changes import SchemaCheck
from rayqueue.common.protocol.api import Api, Empty, LongList, Name, ShortList, TopicId
from rayqueue.common.protocol.versions import ApiMessage

# Group coordinators use the producer ids from here on. The leader treats them like any others.
GROUP_PRODUCER_BASE = 1 << 62
# Producer ids from here up to GROUP_PRODUCER_BASE are derived from a Ray Data task, so a retried task has the same id.
WRITER_PRODUCER_BASE = 1 << 61
# Such an id contains the id of the write, which is an ordinary producer id, followed by the number of the task.
WRITE_ID_BITS = 39
TASK_BITS = 21

# Special values of `OffsetQuery.timestamp`. Kafka uses -1 and -2, but those are times before 1970.
EARLIEST_TIMESTAMP = -(2**63)
LATEST_TIMESTAMP = EARLIEST_TIMESTAMP + 1
EARLIEST_LOCAL_TIMESTAMP = EARLIEST_TIMESTAMP + 2  # The first offset on the leader's disk (KIP-405).

# The subscription id in the response to an empty `FetchRequest`.
PING = 0

MAX_COLUMN_MASK_BYTES = 2048  # A topic has fewer field ids than such a mask has bits.

# Stands for the probe of a follower that has not acknowledged one.
NO_PROBE = -1

# The decoder rejects numbers that do not fit into the stored batch header.
Int16 = Annotated[int, msgspec.Meta(ge=-1, le=2**15 - 1)]
Int32 = Annotated[int, msgspec.Meta(ge=-1, le=2**31 - 1)]
Int64 = Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)]
Timestamp = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
UInt16 = Annotated[int, msgspec.Meta(ge=0, le=2**16 - 1)]
UInt32 = Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
UInt48 = Annotated[int, msgspec.Meta(ge=0, le=2**48 - 1)]

# Producing

# The limit for the compressed batches of one request after decompression. It does not apply to the first one.
MAX_DECOMPRESSED_REQUEST_BYTES = 64 << 20
# The correlation id of a response that has a `SchemaNotice`. The ids of requests are not negative.
NOTICE_CORRELATION_ID = -1


class ProduceBatch(ApiMessage, gc=False):
    """Describes one record batch for one partition. The batch itself is an Arrow IPC message in the frame's buffers.

    Attributes:
        leader_epoch: The latest leader epoch that the producer knows, or -1.
        attributes: The bits of the batch header for the compression and the optional columns.
        crc: The CRC32C of the message's body, continued over its metadata.
        schema_version: The version of the topic's schema with which the producer encoded the batch.
        is_pipelined: Whether the producer is idempotent and sends further batches before its first one is acknowledged.
            Kafka clients do so, and rayqueue's producer does not.
        transactional_id: The id of the transaction that the batch belongs to, or "".
        adds_partition: Whether the producer uses version 2 of the transaction protocol (KIP-890). The batch then adds
            its partition to the transaction, and each transaction starts with the sequence number 0.
        delay_ms: The time after the append at which a queue may deliver the records.
        schema_check: When the batch is outdated. Except with `NONE`, the connection also gets each `SchemaNotice`
            for the topic from now on.
    """

    topic_id: TopicId
    partition: Int32
    leader_epoch: Int32
    producer_id: Int64
    producer_epoch: Int16
    base_sequence: Int32
    record_count: Int32
    min_timestamp: Timestamp
    max_timestamp: Timestamp
    attributes: UInt16
    crc: UInt32
    schema_version: UInt16 = 0
    is_pipelined: bool = False
    transactional_id: Name = ""
    adds_partition: bool = False
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_DELAY_MS)] = 0
    schema_check: SchemaCheck = SchemaCheck.NONE


class ProduceRequest(ApiMessage, gc=False):
    """Appends batches. The responses on one connection keep the order of the requests.

    Attributes:
        acks: 0 for no response, 1 to wait for the leader, or -1 to wait for all in-sync replicas.
        timeout_ms: The time after which the leader stops waiting and responds with `RequestTimeout`.
    """

    acks: int
    timeout_ms: Int32
    batches: ShortList[ProduceBatch]


class ProduceResult(ApiMessage, gc=False):
    """The outcome for one batch.

    Attributes:
        base_offset: The offset of the first record, or -1 after an error.
        timestamp: The append time if the topic uses `LogAppendTime`, or -1.
        appended: Whether the error occurred after the leader had appended the batch, which may still be committed.
    """

    base_offset: int
    timestamp: int
    error: int = 0
    message: str = ""
    appended: bool = False


class SchemaNotice(ApiMessage):
    """Announces the current version of a topic's schema to a producer that has written an older one."""

    topic_id: bytes
    version: int


class ProduceResponse(ApiMessage, gc=False):
    """Has one result for each batch of the request.

    Attributes:
        throttle_ms: The time for which a quota makes the server wait before it reads the next request (KIP-219).
        notice: The content of a response with `NOTICE_CORRELATION_ID`, which belongs to no request.
    """

    results: list[ProduceResult]
    throttle_ms: int = 0
    notice: SchemaNotice | None = None


# Fetching


class FetchPartition(ApiMessage):
    """Subscribes a consumer to a partition.

    Attributes:
        subscription: A positive id that is unique on the connection. A seek starts a new subscription.
        offset: The first offset to send.
        leader_epoch: The latest leader epoch that the consumer knows, or -1.
        mapped: Whether the consumer maps the segment files and only needs the watermarks. An in-sync follower also
            accepts such a subscription (KIP-392).
        end: The consumer wants no batch that starts at or after this offset. It is -1 for no limit.
        read_committed: Whether the consumer reads only up to the last stable offset, and skips aborted records. The
            server replaces the aborted batches that it sends with control batches.
        last_epoch: The leader epoch of the last record that the consumer has read, or -1. If the partition has lost
            that record, the error is `LogTruncated`, and `readable_end` is the offset of the first lost one.
        column_mask: The columns that the consumer reads, as `format.log.pruning` describes, or empty for all. The
            server may omit the others.
        credit: The bytes that the server may send for this subscription, or None for no limit. Batches use both this
            credit and that of the session.
    """

    subscription: int
    topic_id: TopicId
    partition: int
    offset: int
    leader_epoch: int
    mapped: bool
    end: int = -1
    read_committed: bool = False
    last_epoch: int = -1
    column_mask: Annotated[bytes, msgspec.Meta(max_length=MAX_COLUMN_MASK_BYTES)] = b""
    credit: UInt48 | None = None


class MappedReads(ApiMessage):
    """The records and bytes that a consumer has read from the mapped segments of a topic since its last report."""

    topic_id: TopicId
    records: UInt48 = 0
    size: UInt48 = 0


class FetchRequest(ApiMessage):
    """Updates the connection's fetch session. The response to an empty request is a part for the subscription `PING`.

    Attributes:
        add: The subscriptions to start.
        remove: The ids of the subscriptions to end.
        credit: The number of additional bytes that the server may send, counted after decompression.
        mapped_reads: The reads that the server cannot see, for its metrics.
        subscription_credits: The ids of earlier subscriptions, each with an addition to its `credit`.
    """

    add: LongList[FetchPartition]
    remove: LongList[int]
    credit: int
    mapped_reads: ShortList[MappedReads] = []
    subscription_credits: ShortList[tuple[int, UInt48]] = []


class FetchPart(ApiMessage, gc=False):
    """The new batches and watermarks of one subscription. An error ends the subscription.

    Attributes:
        readable_end: The consumer may read the records below this offset. It is the high watermark, or the last stable
            offset for `read_committed`.
        entries: The index entries of the batches, or empty if the part has no batches.
        path: The directory of the log, for a mapped subscription. Only a part with a path allows the consumer to read
            the files up to `readable_end`.
        generation: A number that changes when existing bytes of the log are replaced, for a mapped subscription.
        cost: The credit that the batches have used, in bytes.
        aborted: For a mapped subscription with `read_committed`, the fields of the next `AbortedTransaction`s. A part
            with a path completes those that overlap the offsets from the subscription's first one up to `readable_end`.
        column_mask: The subscription's mask if the batches have only its columns, or empty if they are whole.
    """

    subscription: int
    readable_end: int
    log_start: int
    leader_epoch: int
    entries: bytes = b""
    path: str = ""
    generation: int = 0
    error: int = 0
    message: str = ""
    cost: int = 0
    aborted: Sequence[tuple[int, int, int]] | None = None
    column_mask: bytes = b""


class FetchResponse(ApiMessage, gc=False):
    """The parts with batches come first. Buffer i of the frame holds the batches of part i."""

    parts: list[FetchPart]


class DataDirectory(ApiMessage):
    """The directory of a broker. A consumer that finds the nonce file in it can map the broker's segments."""

    path: str
    nonce: str


class VerifyBatchRequest(ApiMessage):
    """Reports that the batch at an offset arrived corrupt, so that the replica checks its copy.

    The response is empty if the copy is valid. Otherwise the error is `NotLeaderOrFollower` if another replica takes
    over, or `CorruptRecord` if this is the only copy. The text of that error ends with `NEXT_INTACT_OFFSET`.
    """

    topic_id: TopicId
    partition: int
    offset: int


# An error has only a code and a text, so the text carries this offset.
NEXT_INTACT_OFFSET = "The damage ends before offset {}."


def parse_next_intact_offset(error: Exception) -> int | None:
    """Returns the offset in the error of a `VerifyBatchRequest`, or None if the error has none."""
    match = re.search(NEXT_INTACT_OFFSET.format("([0-9]{1,18})") + "$", str(error))
    return None if match is None else int(match[1])


# Replication


class FollowerIdentity(ApiMessage):
    """Identifies the follower of a replication session.

    Attributes:
        session_number: A number that increases with each connection of the process. The leader ignores subscriptions
            that arrive late on an older connection.
    """

    broker_id: int
    incarnation: str
    session_number: int


class ReplicatePartition(ApiMessage):
    """Subscribes a follower to a partition.

    Attributes:
        subscription: An id that is never reused on the connection.
        leader_epoch: The leader epoch in which the replica follows.
        offset: The end of the follower's log.
        last_epoch: The leader epoch of the follower's last batch, even if that batch was deleted, or -1.
    """

    subscription: int
    topic_id: bytes
    partition: int
    leader_epoch: int
    offset: int
    last_epoch: int


class ReplicaAck(ApiMessage, gc=False):
    """Reports the progress of a follower.

    Attributes:
        end_offset: The follower holds all records below this offset, as durably as the topic requires.
        start_offset: The follower has deleted all records below this offset.
        has_consumers: Whether consumers read from the follower, so that it needs each new high watermark immediately.
        probe: The last `ReplicatePart.probe` that the follower has received on this subscription.
    """

    subscription: int
    end_offset: int
    start_offset: int
    has_consumers: bool
    probe: int = NO_PROBE


class ReplicateRequest(ApiMessage, gc=False):
    """Updates the connection's replication session. Only the first request has a `follower`."""

    add: list[ReplicatePartition]
    remove: list[int]
    acks: list[ReplicaAck]
    credit: int
    follower: FollowerIdentity | None = None


class Divergence(ApiMessage):
    """Explains why the leader's log does not continue the follower's log (KIP-279, KIP-595).

    Attributes:
        epoch: The latest epoch in the leader's log that is not above the follower's last epoch. If it is -1, the logs
            have nothing in common, and the follower must empty its log.
        offset: The offset at which `epoch` ends in the leader's log, or at which the emptied log must start.
        producers: For an emptied log, a snapshot of the producer states below `offset`.
    """

    epoch: int
    offset: int
    producers: bytes = b""


class ReplicatePart(ApiMessage, gc=False):
    """The new batches and offsets of one subscription. An error or a divergence ends the subscription.

    Attributes:
        tombstone_horizon: The leader's log may lack tombstones below this offset.
        entries: The index entries of the batches, or empty if the part has no batches.
        cost: The credit that the batches have used, in bytes.
        finished: Ascending ranges of a queue's offsets whose items are all finished, so that the follower can free
            the segments within them. Each end is exclusive. It is None if the ranges have not changed.
        probe: A number that the leader raises for each `ConfirmOwnerRequest`. The follower acknowledges each change.
    """

    subscription: int
    high_watermark: int = -1
    log_start: int = -1
    tombstone_horizon: int = 0
    entries: bytes = b""
    cost: int = 0
    divergence: Divergence | None = None
    error: int = 0
    message: str = ""
    finished: Sequence[tuple[int, int]] | None = None
    probe: int = 0


class ReplicateResponse(ApiMessage, gc=False):
    """The parts with batches come first. Buffer i of the frame holds the batches of part i."""

    parts: list[ReplicatePart]


class ConfirmOwnerRequest(ApiMessage):
    """Asks whether an append of a coordinator could be committed now, without appending anything.

    The leader checks that no other producer epoch has fenced the coordinator. It then waits until every in-sync
    follower has shown that it still follows in this leader epoch. Raft's ReadIndex works in the same way.
    """

    topic_id: TopicId
    partition: int
    leader_epoch: int
    producer_id: int
    producer_epoch: int


class ConfirmOwnerResponse(ApiMessage):
    """The coordinator may still own its shard without a confirmation. It must then append a record to find out."""

    is_confirmed: bool


# Queries. Each response has one result for each query of its request.


class OffsetQuery(ApiMessage):
    """Looks up the first record at or after a timestamp, or a special value such as `EARLIEST_TIMESTAMP`.

    Attributes:
        leader_epoch: The latest leader epoch that the client knows, or -1. A leader of an older epoch rejects the
            query.
        read_committed: Whether the log ends at the last stable offset instead of the high watermark.
    """

    topic_id: TopicId
    partition: int
    timestamp: int
    leader_epoch: int = -1
    read_committed: bool = False


class ListOffsetsRequest(ApiMessage):
    queries: ShortList[OffsetQuery]


class OffsetResult(ApiMessage):
    """An offset and the timestamp of its record. The offset is -1 if there is no such record.

    Attributes:
        last_marker_offset: For `LATEST_TIMESTAMP`, the same as in `LogDescription`.
    """

    offset: int = -1
    timestamp: int = -1
    error: int = 0
    message: str = ""
    last_marker_offset: int = -1


class ListOffsetsResponse(ApiMessage):
    results: list[OffsetResult]


class CompactionQuery(ApiMessage):
    topic_id: TopicId
    partition: int


class DescribeCompactionRequest(ApiMessage):
    """Asks how far the cleaner has come, for a reader that needs the latest record of every key."""

    queries: ShortList[CompactionQuery]


class CompactionState(ApiMessage):
    """The offsets of the leader's log at one moment. They do not apply to followers, which compact independently.

    Attributes:
        stable_end: The last stable offset.
        compacted_offset: Each key has at most one record below this offset.
        superseding_end: The cleaner has removed no record in favour of one at or above this offset. It is 0 if the
            log has no compacted segment.
        tombstone_horizon: The cleaner has removed no tombstone at or above this offset.
    """

    log_start: int = 0
    stable_end: int = 0
    high_watermark: int = 0
    leader_epoch: int = -1
    compacted_offset: int = 0
    superseding_end: int = 0
    tombstone_horizon: int = 0
    error: int = 0
    message: str = ""


class DescribeCompactionResponse(ApiMessage):
    results: list[CompactionState]


class DeleteRecordsQuery(ApiMessage):
    """Deletes the records below an offset (KIP-107). The result is the new log start offset."""

    topic_id: TopicId
    partition: int
    offset: int


class DeleteRecordsRequest(ApiMessage):
    queries: ShortList[DeleteRecordsQuery]


class TimestampQuery(ApiMessage):
    """Looks up the offset and the timestamp of the first record from `offset` on that `read_committed` returns."""

    topic_id: TopicId
    partition: int
    offset: int


class FindTimestampsRequest(ApiMessage):
    queries: ShortList[TimestampQuery]


class RangeQuery(ApiMessage):
    """The offsets from `start` up to but excluding `end`, as far as a consumer can read them.

    Attributes:
        read_committed: Whether that consumer stops at the last stable offset and skips aborted records. Otherwise it
            stops at the high watermark. Every consumer skips the markers.
    """

    topic_id: TopicId
    partition: int
    start: int
    end: int
    read_committed: bool


class CountSkippedRequest(ApiMessage):
    """Counts the offsets in ranges that a consumer skips. A lag is the length of its range minus this number.

    Monitoring repeats this request for every partition, so unlike `MeasureRequest` it reads no batch, and the leader
    remembers parts of the results. Callers omit the ranges that start after the log's last marker.
    """

    queries: ShortList[RangeQuery]


class DiskUsage(ApiMessage):
    """The disk space that a part of a local log takes while its segments are plain.

    Attributes:
        records: The number of records, including aborted ones.
        batches: The number of batches with records.
        size: The bytes of the data files and the indexes, including those of markers.
    """

    records: int
    batches: int
    size: int


class SkippedResult(ApiMessage):
    """The number of skipped offsets in a range.

    Attributes:
        usage: The usage of the range's local batches. It also counts the records that compaction has removed from them.
    """

    count: int = 0
    error: int = 0
    message: str = ""
    usage: DiskUsage | None = None


class CountSkippedResponse(ApiMessage):
    results: list[SkippedResult]


class MeasureRequest(ApiMessage):
    """Requests the number of records and bytes in ranges of offsets.

    Attributes:
        splits: The approximate number of split points that are wanted for each query.
    """

    queries: ShortList[RangeQuery]
    splits: int


class MeasureResult(ApiMessage):
    """The points at which a range can be split. An empty range has one point.

    Attributes:
        offsets: Offsets at batch boundaries, in ascending order.
        records: The number of records before each offset.
        sizes: The number of stored bytes before each offset.
        widths: The bytes per record that the columns of the first batch take in memory, by their current names.
    """

    offsets: list[int] = []
    records: list[int] = []
    sizes: list[int] = []
    widths: dict[str, float] = {}
    error: int = 0
    message: str = ""


class MeasureResponse(ApiMessage):
    results: list[MeasureResult]


class ProducerQuery(ApiMessage):
    """Looks up the progress of one producer in one partition (compare KIP-664)."""

    topic_id: TopicId
    partition: int
    producer_id: int


class DescribeProducersRequest(ApiMessage):
    queries: ShortList[ProducerQuery]


class ProducerResult(ApiMessage):
    """The progress of a producer. The error is `NotEnoughReplicas` while its last batch is not committed.

    Attributes:
        next_sequence: All sequence numbers below this one are committed. It is 0 for an unknown producer.
        producer_epoch: The epoch of its last batch, or -1 for an unknown producer.
    """

    next_sequence: int = 0
    error: int = 0
    message: str = ""
    producer_epoch: int = -1


class DescribeProducersResponse(ApiMessage):
    results: list[ProducerResult]


class WrittenQuery(ApiMessage):
    """Finds the records from `offset` on that the producers with the ids `first` to `last`, inclusive, have written.

    Attributes:
        read_committed: Whether to omit the records of open and aborted transactions. The search still extends to the
            high watermark, so the transactions of other producers do not affect it.
    """

    topic_id: TopicId
    partition: int
    first: int
    last: int
    offset: int
    read_committed: bool = False


class FindWrittenRequest(ApiMessage):
    queries: ShortList[WrittenQuery]


class FindGapsRequest(ApiMessage):
    """Finds the positions of the markers and the aborted records in ranges, for a reader that plans by offset."""

    queries: ShortList[RangeQuery]


class IntervalsResult(ApiMessage):
    """The offsets that a search of the log has found.

    Attributes:
        intervals: Ascending ranges of committed offsets. The end of each range is exclusive.
        next_offset: The offset at which the client must continue the search, or -1 if the search is complete.
    """

    intervals: list[tuple[int, int]] = []
    next_offset: int = -1
    error: int = 0
    message: str = ""


class IntervalsResponse(ApiMessage):
    results: list[IntervalsResult]


class LogDescription(ApiMessage):
    """Describes the log of one replica. The sizes are in bytes.

    Attributes:
        size: The plain size of the segments without their indexes, which is what retention counts.
        last_marker_offset: No marker or aborted record is above this offset. It is -1 if the log has never had one.
        local_start: The first offset on the disk. It is above `log_start` if earlier records are in the object store.
        usage: The usage of the segments after the last marker, or None if the log has a sparse segment. For a log with
            markers, `SkippedResult` has the complete figures.
        disk_size: The size of the segments and their indexes on the disk.
        compression_backlog: The plain size of the closed segments that wait to be compressed, with their indexes.
    """

    topic_id: bytes
    partition: int
    path: str
    size: int
    segments: int
    log_start: int
    log_end: int
    high_watermark: int
    leader_epoch: int
    last_stable_offset: int
    last_marker_offset: int
    local_start: int = 0
    usage: DiskUsage | None = None
    disk_size: int | None = None
    compression_backlog: int = 0


class DescribeLogsRequest(ApiMessage):
    """Requests the logs of a process.

    Attributes:
        topic_ids: The topics to describe, or `None` for all.
    """

    topic_ids: ShortList[TopicId] | None = None


class DescribeLogsResponse(ApiMessage):
    logs: list[LogDescription]


PRODUCE = Api(10_100, "Produce", ProduceRequest, ProduceResponse)
FETCH = Api(10_101, "Fetch", FetchRequest, FetchResponse)
REPLICATE = Api(10_102, "Replicate", ReplicateRequest, ReplicateResponse, members_only=True)
LIST_OFFSETS = Api(10_103, "ListOffsets", ListOffsetsRequest, ListOffsetsResponse)
DELETE_RECORDS = Api(10_104, "DeleteRecords", DeleteRecordsRequest, ListOffsetsResponse)
DESCRIBE_LOGS = Api(10_105, "DescribeLogs", DescribeLogsRequest, DescribeLogsResponse)
DESCRIBE_PRODUCERS = Api(10_106, "DescribeProducers", DescribeProducersRequest, DescribeProducersResponse)
MEASURE = Api(10_107, "Measure", MeasureRequest, MeasureResponse)
FIND_WRITTEN = Api(10_108, "FindWritten", FindWrittenRequest, IntervalsResponse)
VERIFY_BATCH = Api(10_109, "VerifyBatch", VerifyBatchRequest, Empty)
LOCATE_DATA = Api(10_111, "LocateData", Empty, DataDirectory)
FIND_TIMESTAMPS = Api(10_112, "FindTimestamps", FindTimestampsRequest, ListOffsetsResponse)
COUNT_SKIPPED = Api(10_113, "CountSkipped", CountSkippedRequest, CountSkippedResponse)
FIND_GAPS = Api(10_114, "FindGaps", FindGapsRequest, IntervalsResponse)
CONFIRM_OWNER = Api(10_115, "ConfirmOwner", ConfirmOwnerRequest, ConfirmOwnerResponse, members_only=True)
DESCRIBE_COMPACTION = Api(10_116, "DescribeCompaction", DescribeCompactionRequest, DescribeCompactionResponse)
