"""Client to leader: actions on the logs of partitions: offsets, deletion, sizes, and whose records they hold."""

from __future__ import annotations

import msgspec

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
