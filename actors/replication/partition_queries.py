"""Questions to a replica actor about its logs: offsets by time, how much they hold, and deleting records."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from rayqueue.actors.driver import boot_ms, wall_ms
from rayqueue.actors.replication.hosted_partition import HostedPartition
from rayqueue.errors import (
    FencedLeaderEpoch,
    NotLeaderOrFollower,
    OffsetOutOfRange,
    RayQueueError,
    RequestTimeout,
    StorageError,
)
from rayqueue.protocol.batches import decode
from rayqueue.protocol.replica import (
    EARLIEST_TIMESTAMP,
    LATEST_TIMESTAMP,
    DeleteRecordsRequest,
    ListOffsetsRequest,
    ListOffsetsResponse,
    LogDescription,
    MeasureAnswer,
    MeasureQuery,
    MeasureRequest,
    MeasureResponse,
    OffsetAnswer,
    OffsetQuery,
    TruncateQuery,
)
from rayqueue.replication.leader import Leader
from rayqueue.storage.log import Log

CUTS_MAX = 65_536  # in one answer: a megabyte
# For followers to delete what the leader has; they hear of it at once.
FOLLOWERS_WAIT_S = 10.0
FOLLOWERS_LOOK_S = 0.005

Find = Callable[[bytes, int], HostedPartition]
Call = Callable[[Callable[[], Any]], Any]
Q = TypeVar("Q")
A = TypeVar("A")


class PartitionQuery(Protocol):
    """Any question about one partition."""

    topic_id: bytes
    partition: int


def describe_log(hosted: HostedPartition) -> LogDescription:
    """What of it lies on disk."""
    log, epoch = hosted.log, hosted.replica.leader_epoch
    size = log.size_bytes, log.segment_count
    ends = log.log_start_offset, log.log_end_offset, hosted.high_watermark
    return LogDescription(hosted.topic_id, hosted.partition, str(hosted.directory), *size, *ends, epoch)


def list_offsets(find: Find, request: ListOffsetsRequest) -> ListOffsetsResponse:
    """Offsets by timestamp, each query answered or refused by itself."""
    return ListOffsetsResponse([answered(lambda one: _offset(find, one), query, _refused) for query in request.queries])


def _refused(error: str, message: str) -> OffsetAnswer:
    return OffsetAnswer(-1, -1, error, message)


def answered(ask: Callable[[Q], A], query: Q, refused: Callable[[str, str], A]) -> A:
    """The answer to one query of several; what `ask` raises becomes `refused(class name, message)`."""
    try:
        return ask(query)
    except RayQueueError as error:
        return refused(type(error).__name__, str(error))


def led(find: Find, query: PartitionQuery) -> HostedPartition:
    """The partition, if this replica leads it. Only the leader knows where a partition ends, and only once all records
    that it took over are committed (KIP-207): before that, the end could go back."""
    hosted = find(query.topic_id, query.partition)
    if not hosted.replica.committed_in_epoch:
        raise NotLeaderOrFollower(f"{hosted!r} does not lead, or does not know yet what is committed: try again")
    return hosted


def from_start(log: Log, offset: int, ask: Callable[[int], A]) -> A:
    """`ask(start)`, where start is the offset, or where the log begins by now; once more when retention has taken what
    was about to be read."""
    while True:
        start = max(offset, log.log_start_offset)
        try:
            return ask(start)
        except (OffsetOutOfRange, StorageError):
            if log.log_start_offset <= start:
                raise


def _offset(find: Find, query: OffsetQuery) -> OffsetAnswer:
    hosted = led(find, query)
    if query.leader_epoch > hosted.replica.leader_epoch:
        raise FencedLeaderEpoch(f"the client has seen epoch {query.leader_epoch}, a newer leader's")
    if query.timestamp == EARLIEST_TIMESTAMP:
        return OffsetAnswer(hosted.first_offset, -1)
    if query.timestamp == LATEST_TIMESTAMP:
        return OffsetAnswer(hosted.high_watermark, -1)
    found = hosted.repair().around(lambda: _first_at(hosted, query.timestamp))
    return OffsetAnswer(-1, -1) if found is None else OffsetAnswer(*found)


def _first_at(hosted: HostedPartition, timestamp: int) -> tuple[int, int] | None:
    found = hosted.log.offset_for_timestamp(timestamp, hosted.high_watermark)
    if found is not None and found[0] == hosted.log.log_start_offset:  # one that is lost here may be the first
        hosted.check_held(hosted.first_offset)
    return found


def measure(find: Find, request: MeasureRequest) -> MeasureResponse:
    """How much stretches of logs hold, and where to cut them; each query answered or refused by itself."""

    cuts = min(request.cuts, CUTS_MAX // max(1, len(request.queries)))

    def ask(query: MeasureQuery) -> MeasureAnswer:
        return _measured(find, query, cuts)

    def refused(error: str, message: str) -> MeasureAnswer:
        return MeasureAnswer([], [], [], [], error, message)

    return MeasureResponse([answered(ask, query, refused) for query in request.queries])


def _measured(find: Find, query: MeasureQuery, cuts: int) -> MeasureAnswer:
    hosted = led(find, query)
    end = min(query.end, hosted.high_watermark)

    def ask(start: int) -> MeasureAnswer:
        hosted.check_held(max(query.start, hosted.first_offset))
        if start >= end:
            return MeasureAnswer([start], [0], [0])
        marks = hosted.log.measure(start, end, cuts)
        return MeasureAnswer(marks.offsets, marks.records, marks.sizes, _widths(hosted, start))

    return hosted.repair().around(lambda: from_start(hosted.log, query.start, ask))


def _widths(hosted: HostedPartition, offset: int) -> list[float]:
    """Bytes a record takes in each column, in the first batch from `offset` on that has any."""
    log = hosted.log
    while (found := log.read(offset, 1, hosted.high_watermark)) is not None:
        (batch,) = decode(found.data, found.entries, log.schema, log.schema.names)
        if batch.num_rows:
            return [column.nbytes / batch.num_rows for column in batch.columns]
        offset = found.next_offset
    return [0.0] * len(log.schema)


def delete_records(find: Find, request: DeleteRecordsRequest, call: Call) -> ListOffsetsResponse:
    """Moves log starts up, and answers with the new ones once all replicas in sync have deleted as much: a replica that
    had not, and led next, would bring the records back.

    Args:
        call: runs a function on the actor's loop.
    """
    deadline = time.monotonic() + FOLLOWERS_WAIT_S
    answers = call(lambda: [answered(lambda one: _delete(find, one), query, _refused) for query in request.queries])

    def everywhere(deleted: tuple[TruncateQuery, OffsetAnswer]) -> OffsetAnswer:
        query, answer = deleted
        while not answer.error and not call(lambda: _is_deleted(find, query, answer.offset)):
            if time.monotonic() > deadline:
                raise RequestTimeout("the records are deleted at the leader, but not yet at every replica in sync")
            time.sleep(FOLLOWERS_LOOK_S)
        return answer

    return ListOffsetsResponse(
        [answered(everywhere, one, _refused) for one in zip(request.queries, answers, strict=True)]
    )


def _is_deleted(find: Find, query: TruncateQuery, start: int) -> bool:
    leader = led(find, query).replica.role
    return isinstance(leader, Leader) and leader.is_deleted(start)


def _delete(find: Find, query: TruncateQuery) -> OffsetAnswer:
    hosted = led(find, query)
    if not 0 <= query.offset <= hosted.high_watermark:
        raise OffsetOutOfRange(
            f"records can be deleted before offsets 0 to {hosted.high_watermark}, not {query.offset}; -1 deletes all"
        )
    return OffsetAnswer(hosted.delete_before(query.offset, boot_ms(), wall_ms()), -1)
