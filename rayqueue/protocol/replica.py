"""The RPCs of replica actors."""

from __future__ import annotations

from typing import Annotated

import msgspec

from rayqueue.protocol.api import Api, Empty

# Producer ids from here on are of group coordinators: of the owners of the shards of the topic of groups.
GROUP_PRODUCER_BASE = 1 << 62
# From here up to those: of writers whose id follows from their work, so that who does it again has the same.
WRITER_PRODUCER_BASE = 1 << 61

Int16 = Annotated[int, msgspec.Meta(ge=-1, le=2**15 - 1)]
Int32 = Annotated[int, msgspec.Meta(ge=-1, le=2**31 - 1)]
Int64 = Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)]
UInt16 = Annotated[int, msgspec.Meta(ge=0, le=2**16 - 1)]
UInt32 = Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]


class ProduceBatch(msgspec.Struct, array_like=True, gc=False):
    """One batch for one partition; its IPC message is the row of the same index. Numbers outside of what the log's
    header holds are refused when they are decoded.

    Attributes:
        crc: CRC32C of the message's body, continued over its header (`ipc.wire_crc`).
        attributes: compression bits.
        position, size: where the message lies in the connection's shared memory, bytes; size 0: it is among the rows.
    """

    topic_id: bytes
    partition: Int32
    leader_epoch: Int32
    producer_id: Int64
    producer_epoch: Int16
    base_sequence: Int32
    record_count: Int32
    min_timestamp: Int64
    max_timestamp: Int64
    attributes: UInt16
    crc: UInt32
    position: Int64 = 0
    size: Int64 = 0


class ProduceRequest(msgspec.Struct, array_like=True):
    """Batches to append. Answers come in the order of requests; acks=0 gets none."""

    correlation: int
    acks: int  # 0, 1, or -1 for all
    batches: list[ProduceBatch]


class ProduceResult(msgspec.Struct, array_like=True, gc=False):
    """What became of a batch: its offset, or an error by name (`error == ""`: appended)."""

    base_offset: int
    timestamp: int  # the append time where the topic's timestamps are LogAppendTime, else -1
    error: str = ""
    message: str = ""


class ProduceResponse(msgspec.Struct, array_like=True):
    correlation: int
    results: list[ProduceResult]


class FetchPartition(msgspec.Struct, array_like=True):
    """Starts a subscription.

    Attributes:
        subscription: chosen by the client, unique on the stream; a seek is a new subscription.
        offset: where to start.
        leader_epoch: the newest epoch the client has seen for the partition, or -1.
        mapped: True: only watermarks are sent, the client maps the segments itself; a follower in sync does that too.
        end: batches that begin there or later are not wanted; -1: all are.
    """

    subscription: int
    topic_id: bytes
    partition: int
    offset: int
    leader_epoch: int
    mapped: bool
    end: int = -1


class FetchRequest(msgspec.Struct, array_like=True):
    """Changes a fetch stream: subscriptions to start, to end, and bytes of credit to add. One that changes nothing asks
    whether the server lives, and is answered by a part of `PING`."""

    add: list[FetchPartition]
    remove: list[int]
    credit: int


PING = 0  # a subscription that nobody has


class FetchPart(msgspec.Struct, array_like=True):
    """News of one subscription.

    Attributes:
        entries: index entries (`index_entries.ENTRY` bytes) of the batches in this part's row; empty: no row data.
        path, generation: mapped subscriptions: the replica's directory and the generation of its segments.
        error, message: the subscription has ended with this error.
    """

    subscription: int
    high_watermark: int
    log_start: int
    leader_epoch: int
    entries: bytes = b""
    path: str = ""
    generation: int = 0
    error: str = ""
    message: str = ""


class FetchResponse(msgspec.Struct, array_like=True):
    """Parts; row i of the record batch beside it (when there is one) is the data of part i."""

    parts: list[FetchPart]


ANYWHERE = 2**63 - 1  # FollowPart.damaged_below


class FollowHello(msgspec.Struct, array_like=True):
    """First message of a follower's process on a follow exchange: who it is.

    Attributes:
        number: of its streams to this leader, rising: what still comes on an older one is no news.
        reads_files: it is on the leader's host, and reads large batches from its file (`FollowPart.file`).
    """

    broker_id: int
    slot: int
    incarnation: str
    number: int = 0
    reads_files: bool = False


class FollowPartition(msgspec.Struct, array_like=True):
    """Asks to be fed.

    Attributes:
        subscription: chosen by the follower, never used again on the stream.
        leader_epoch: under which it follows.
        offset, last_epoch: where its log ends, and of which leader epoch its last batch is, also where that is
            deleted; -1: not known.
    """

    subscription: int
    topic_id: bytes
    partition: int
    leader_epoch: int
    offset: int
    last_epoch: int


class FollowAck(msgspec.Struct, array_like=True, gc=False):
    """The follower holds everything below `end`, as durably as the topic asks. watched: consumers wait there, so that
    it wants to hear of the high watermark at once; else with the next batch, or soon. log_start: what is below it the
    follower has deleted."""

    subscription: int
    leader_epoch: int
    end: int
    watched: bool = False
    log_start: int = 0


class FollowRequest(msgspec.Struct, array_like=True):
    """Changes a follow stream: what to begin and to end, what is held, and bytes of credit to add."""

    add: list[FollowPartition]
    remove: list[int]
    acks: list[FollowAck]
    credit: int


class FollowPart(msgspec.Struct, array_like=True):
    """News of one subscription.

    Attributes:
        entries: index entries of the batches in this part's row; empty: no row data.
        file: has no row: the batches stand in this file of the leader's, where their entries say.
        log_end: of the leader.
        error: the subscription has ended with this error; "OffsetOutOfRange" with log_start and log_end.
        epoch, end: when epoch is not -1 the subscription has ended, because the logs diverge: of the epochs up to the
            follower's last the leader's latest is `epoch`, and ends at `end`.
        producers: when the follower's log has to begin anew: what the leader knows of them below where that is
            (`replication.producer_state`); empty: not told.
        damaged_below: the leader's log may lack records below this offset; anywhere, if it does not say.
    """

    subscription: int
    leader_epoch: int
    high_watermark: int
    log_start: int
    log_end: int
    entries: bytes = b""
    error: str = ""
    epoch: int = -1
    end: int = -1
    producers: bytes = b""
    file: str = ""
    damaged_below: int = ANYWHERE


class FollowResponse(msgspec.Struct, array_like=True):
    """Parts; row i beside it is the data of part i. Parts without a row come last."""

    parts: list[FollowPart]


# OffsetQuery.timestamp
LATEST_TIMESTAMP = -1
EARLIEST_TIMESTAMP = -2


class OffsetQuery(msgspec.Struct, array_like=True):
    """Attributes:
    timestamp: EARLIEST_TIMESTAMP, LATEST_TIMESTAMP, or ms: the first record at or after it.
    leader_epoch: the newest that the client has seen, or -1: who led before is not to answer.
    """

    topic_id: bytes
    partition: int
    timestamp: int
    leader_epoch: int = -1


class ListOffsetsRequest(msgspec.Struct, array_like=True):
    queries: list[OffsetQuery]


class OffsetAnswer(msgspec.Struct, array_like=True):
    """Attributes: offset: -1 when no record is that new; timestamp: the record's, or -1."""

    offset: int
    timestamp: int
    error: str = ""
    message: str = ""


class ListOffsetsResponse(msgspec.Struct, array_like=True):
    answers: list[OffsetAnswer]


class TruncateQuery(msgspec.Struct, array_like=True):
    """Delete records before `offset`."""

    topic_id: bytes
    partition: int
    offset: int


class DeleteRecordsRequest(msgspec.Struct, array_like=True):
    queries: list[TruncateQuery]


class MeasureQuery(msgspec.Struct, array_like=True):
    """Attributes: start, end: offsets [start, end), cut off where the log begins and at the high watermark."""

    topic_id: bytes
    partition: int
    start: int
    end: int


class MeasureRequest(msgspec.Struct, array_like=True):
    """Attributes: cuts: how many places to cut are wanted of each, at most about."""

    queries: list[MeasureQuery]
    cuts: int


class MeasureAnswer(msgspec.Struct, array_like=True):
    """Attributes:
    offsets, records, sizes: places between batches, and the records and bytes before them: `storage.measuring.Marks`.
        One alone: there is nothing.
    widths: bytes that a record takes in memory in each column of the log, as in the first batch.
    """

    offsets: list[int]
    records: list[int]
    sizes: list[int]
    widths: list[float] = []
    error: str = ""
    message: str = ""


class MeasureResponse(msgspec.Struct, array_like=True):
    answers: list[MeasureAnswer]


class ProducerQuery(msgspec.Struct, array_like=True):
    """How far a producer has come in a partition?"""

    topic_id: bytes
    partition: int
    producer_id: int


class DescribeProducersRequest(msgspec.Struct, array_like=True):
    queries: list[ProducerQuery]


class ProducerAnswer(msgspec.Struct, array_like=True):
    """Attributes: next_sequence: all below it is committed; 0: the log does not know the producer. deleted: nothing of
    it is left. NotEnoughReplicas: what the log has of the producer is not committed yet."""

    next_sequence: int
    error: str = ""
    message: str = ""
    deleted: bool = False


class DescribeProducersResponse(msgspec.Struct, array_like=True):
    answers: list[ProducerAnswer]


class WrittenQuery(msgspec.Struct, array_like=True):
    """Where are the records of producers `first` to `last` (both included), from `offset` on?"""

    topic_id: bytes
    partition: int
    first: int
    last: int
    offset: int


class FindWrittenRequest(msgspec.Struct, array_like=True):
    queries: list[WrittenQuery]


class WrittenAnswer(msgspec.Struct, array_like=True):
    """Attributes:
    intervals: committed offsets [start, end), ascending.
    next_offset: the log was looked at up to here: ask again from there on; -1: up to the high watermark.
    """

    intervals: list[tuple[int, int]]
    next_offset: int = -1
    error: str = ""
    message: str = ""


class FindWrittenResponse(msgspec.Struct, array_like=True):
    answers: list[WrittenAnswer]


class RepairRequest(msgspec.Struct, array_like=True):
    """A replica, leader or follower, is to check the batches from `offset` on, and to repair them."""

    topic_id: bytes
    partition: int
    offset: int


class CheckedLog(msgspec.Struct, array_like=True):
    """Attributes: next_offset: the log is sound, or deleted, from the offset asked for up to here; that very offset:
    the log ends there, or before. lacks_records: it is known to have a hole."""

    log_start: int
    next_offset: int
    lacks_records: bool


class ReadBatchRequest(msgspec.Struct, array_like=True):
    """Replica to replica: at most `length` bytes from `position` on of the batch at `offset`, if it has this CRC."""

    topic_id: bytes
    partition: int
    offset: int
    crc: int
    position: int
    length: int


class LogDescription(msgspec.Struct, array_like=True):
    """A partition replica on its disk."""

    topic_id: bytes
    partition: int
    path: str
    size: int  # bytes
    segments: int
    log_start: int
    log_end: int
    high_watermark: int
    leader_epoch: int


class DescribeLogsResponse(msgspec.Struct, array_like=True):
    logs: list[LogDescription]


class SharedMemory(msgspec.Struct, array_like=True):
    """Memory of the server into which a producer on the same host can write batches."""

    pid: int
    fd: int
    size: int
    name: str


class DataDirectory(msgspec.Struct, array_like=True):
    """The directory of a broker, and the random name of a file in it."""

    path: str
    nonce: str


PRODUCE = Api(10_100, "Produce", ProduceRequest, ProduceResponse)
FETCH = Api(10_101, "Fetch", FetchRequest, FetchResponse)
REPLICATE = Api(10_102, "Replicate", FollowRequest, FollowResponse, members_only=True)
LIST_OFFSETS = Api(10_103, "ListOffsets", ListOffsetsRequest, ListOffsetsResponse)
DELETE_RECORDS = Api(10_104, "DeleteRecords", DeleteRecordsRequest, ListOffsetsResponse)
DESCRIBE_LOGS = Api(10_105, "DescribeLogs", Empty, DescribeLogsResponse)
DESCRIBE_PRODUCERS = Api(10_106, "DescribeProducers", DescribeProducersRequest, DescribeProducersResponse)
MEASURE = Api(10_107, "Measure", MeasureRequest, MeasureResponse)
FIND_WRITTEN = Api(10_108, "FindWritten", FindWrittenRequest, FindWrittenResponse)
VERIFY_BATCH = Api(10_109, "VerifyBatch", RepairRequest, Empty)
SHARE_MEMORY = Api(10_110, "ShareMemory", Empty, SharedMemory)
LOCATE_DATA = Api(10_111, "LocateData", Empty, DataDirectory)
