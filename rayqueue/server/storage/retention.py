"""Decides which records of a log have exceeded the retention settings of their topic. This module changes nothing.

Retention deletes committed records, oldest first. It normally deletes whole segments, because only that frees space
without a copy. On a disk that is almost full it also deletes single batches, including those of the active segment.

In a tiered topic, the limits of the local retention apply instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rayqueue.common.config.topic import RetentionLimits
from rayqueue.common.format.log.segment import Segment
from rayqueue.errors import CorruptRecord
from rayqueue.server.storage.log import Log

_BATCH_FIELDS = ["last_offset", "position", "length", "max_timestamp"]


class Expiry(NamedTuple):
    """The start offset that retention allows, and the exceeded limits in the form `retention.ms=1000`."""

    offset: int
    limits: list[str]


class _Span(NamedTuple):
    """A segment or a batch. `newest_timestamp` is its largest timestamp, in milliseconds since the epoch."""

    next_offset: int
    size: int
    newest_timestamp: int


def find_expired(
    log: Log,
    now_ms: int,
    high_watermark: int,
    by_batch: bool = False,
    retention: RetentionLimits | None = None,
    is_uploaded: bool = False,
) -> Expiry:
    """Returns the offset below which retention deletes the records, and the reason.

    A segment or a batch expires when its newest record is older than `retention.ms`, or when the rest of the log
    satisfies a size or record limit. As in Kafka, a timestamp before 1970 does not count. A segment that has no others
    is as old as its last write.

    Args:
        log: The log.
        now_ms: The wall clock, in milliseconds since the epoch.
        high_watermark: No record from this offset on expires.
        by_batch: Whether batches can expire in the first segment that does not expire as a whole.
        retention: The limits. The default is the local retention in the log's settings.
        is_uploaded: Whether the object store keeps the expired records. A segment is then at least as old as its last
            write, so a timestamp in the future does not keep it on the disk.

    Raises:
        StorageError: The log has failed or is closed.
        CorruptRecord: The index of that segment is corrupt and cannot be rebuilt.
    """
    log.check_open()
    retention = retention or log.config.local_retention
    segments = log.segments
    start = log.start_offset
    if max(retention.ms, retention.bytes, retention.records) < 0 or not segments:
        return Expiry(start, [])
    end_offset = segments[-1].next_offset
    remaining_bytes = sum(segment.size for segment in segments)
    limits: dict[str, None] = {}

    def expire(span: _Span) -> bool:
        nonlocal start, remaining_bytes
        age_ms = now_ms - span.newest_timestamp
        limit = retention.exceeded(remaining_bytes - span.size, end_offset - span.next_offset, age_ms)
        if not limit or span.next_offset > high_watermark:
            return False
        start = max(start, span.next_offset)
        remaining_bytes -= span.size
        limits[limit] = None
        return True

    for segment in segments:
        next_offset = segment.next_offset
        size = segment.size
        has_age = retention.ms >= 0 and next_offset <= high_watermark
        if expire(_Span(next_offset, size, _newest_timestamp(log, segment, is_uploaded) if has_age else now_ms)):
            continue
        if by_batch:
            for batch in _batches(log, start, now_ms):
                if batch.next_offset > next_offset or not expire(batch):
                    break
        break
    return Expiry(start, list(limits))


def _newest_timestamp(log: Log, segment: Segment, is_uploaded: bool) -> int:
    def read(current: Segment) -> int:
        largest = current.load_timestamps().largest
        if largest < 0:
            return current.last_write_ms()
        return min(largest, current.last_write_ms()) if is_uploaded else largest

    try:
        return log.with_segment(segment.next_offset - 1, read)
    except CorruptRecord:
        # An unreadable segment must still expire. It is not newer than the start of the segment after it.
        later = [one.created_ms for one in log.segments if one.base_offset > segment.base_offset]
        return later[0] if later else segment.created_ms + log.config.segment_ms


def _batches(log: Log, offset: int, now_ms: int) -> Iterator[_Span]:
    """Yields the batches from the one that contains `offset`. The first includes all earlier bytes of its segment."""
    counted_bytes = 0
    for entries in log.entries_from(offset):
        for last_offset, position, length, timestamp in entries[_BATCH_FIELDS].tolist():
            yield _Span(last_offset + 1, position + length - counted_bytes, timestamp if timestamp >= 0 else now_ms)
            counted_bytes = position + length


def size_between(log: Log, start: int, end: int) -> int:
    """Estimates the bytes of a range of offsets from the sizes of its segments. It does no I/O."""
    size = 0
    for segment in reversed(log.segments):
        if segment.next_offset <= start:
            break
        offsets = min(end, segment.next_offset) - max(start, segment.base_offset)
        size += segment.size * max(0, offsets) // (segment.next_offset - segment.base_offset)
    return size


def size_from(log: Log, offset: int) -> int:
    """Returns the bytes from an offset to the end of a log. Only the part of the first batch is an estimate."""

    def measure(first: Segment) -> int:
        entry = first.entries(first.find_row(offset))[0]
        base_offset, last_offset, position, length = entry[["base_offset", "last_offset", "position", "length"]].item()
        passed: int = position + length * max(0, offset - base_offset) // (last_offset + 1 - base_offset)
        return sum(segment.size for segment in log.segments if segment.base_offset >= first.base_offset) - passed

    return log.with_segment(offset, measure) if offset < log.end_offset else 0
