"""Reads committed records as Kafka batches.

A conversion starts exactly at the requested offset and stops at the client's limit. Small Arrow batches are joined, and
large ones are split. Records that were stored with compression are sent in the codec that their producer or their topic
chose.

A read from disk needs a thread of the read pool. Three caches save reads, and each has one limit for the process:

* *Shared conversions.* Consumers at the end of a partition receive the Kafka batches that the first one has converted.
* *Writes.* While a partition has such consumers, its small writes stay in memory and are converted on the event loop.
* *Remainders.* The rest of a large Arrow batch is kept for the next fetch, which would otherwise read all of it again.

Every entry has only committed records. It is not used after a new leader epoch or a compaction, which can change them.
Only the writes are shared between the isolation levels, because they still have the aborted records.

A Kafka batch that the server has joined has no producer id, so a consumer could not recognize aborted records. The
server therefore removes them for `read_committed`, and the consumer receives no list of aborted transactions.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from functools import partial

from rayqueue.errors import CorruptRecord, RecordTooLarge
from rayqueue.format import codec
from rayqueue.format.log.segment import LogSlice
from rayqueue.protocol.kafka import records
from rayqueue.protocol.kafka.conversion import StoredRecords, ends_with_gap, to_kafka_inline
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.expiring_cache import ExpiringCache
from rayqueue.server.replication.partition import BatchSource, FetchIsolation, Partition, ReadBounds
from rayqueue.server.replication.read_cache import MAX_INLINE_COPY_BYTES, RecentWrites, content_of

MAX_SHARED_BYTES = 32 << 20
SHARED_LIFETIME_S = 2.0
MAX_REMAINDER_BYTES = 256 << 20
REMAINDER_LIFETIME_S = 10.0

# The loop converts stored batches of this size itself, because a thread switch would cost more than the work.
MAX_INLINE_INPUT_BYTES = 128 << 10 if codec.NAME == "compiled" else 8 << 10
MAX_INLINE_OUTPUT_BYTES = 4 * MAX_INLINE_INPUT_BYTES  # JSON can be much larger than its columns.
MAX_SHARED_PER_READ = 100  # This bounds the time that one read spends on the event loop.
# The limit for one conversion on the read pool. A larger one could take so long that it looks like a hanging disk.
MAX_READ_BYTES = 16 << 20 if codec.NAME == "compiled" else 1 << 20
# A conversion starts no further Kafka batch after this time. Small batches can cost far more than their size suggests.
MAX_CONVERSION_S = 0.25


@dataclass(slots=True)
class Converted:
    """Consecutive Kafka batches. Several responses can share them.

    Attributes:
        size: Their size, in bytes.
        count: The number of records in them.
        next_offset: The offset after them.
    """

    pieces: list[bytes]
    size: int
    count: int
    next_offset: int


class RecordReader:
    """Reads the partitions of one replica actor for its Kafka consumers."""

    def __init__(self, context: ReplicaContext) -> None:
        self._shared = ExpiringCache[Converted](context, MAX_SHARED_BYTES, SHARED_LIFETIME_S)
        self._writes = RecentWrites(context, MAX_INLINE_INPUT_BYTES)
        self._remainders = ExpiringCache[StoredRecords](context, MAX_REMAINDER_BYTES, REMAINDER_LIFETIME_S)
        self._loop = context.loop
        # The reads from disk that are in progress. The result is None if the read has failed.
        self._reading: dict[Hashable, asyncio.Future[Converted | None]] = {}

    async def read(
        self, partition: Partition, isolation: FetchIsolation, offset: int, limit: int, allows_zstd: bool
    ) -> list[Converted]:
        """Returns records from `offset` up to at most the current limit of an isolation level.

        Args:
            partition: A partition that this process leads.
            isolation: The consumer's isolation level.
            offset: The first offset. It must be between the start of the log and that limit.
            limit: The maximum size in bytes. Only a single record and a control batch can exceed it.
            allows_zstd: Whether the consumer can read that codec.

        Raises:
            RayQueueError: See `Partition.read_at`.
        """
        bounds = partition.read_bounds(isolation)
        end, content = bounds.limit, (content_of(partition), isolation)
        # Consumers can share a conversion if they agree in these values and in the offset.
        variant = content, partition.topic.schemas.latest, allows_zstd
        found: list[Converted] = []
        while offset < end and len(found) < MAX_SHARED_PER_READ and (shared := self._shared.get((variant, offset))):
            if shared.size > limit:
                if found:
                    return found
                break
            found.append(shared)
            offset, limit = shared.next_offset, limit - shared.size
        if offset >= end:
            return found
        key = variant, offset
        converted = self._convert_writes(partition, offset, bounds, limit)
        if converted is None:
            read = partial(self._read_log, partition, content, offset, bounds, min(limit, MAX_READ_BYTES), allows_zstd)
            converted = await self._read_once(key, read, limit)
        if converted.next_offset >= end and converted.size <= MAX_SHARED_BYTES:  # The consumer is at the tail.
            self._shared.put(key, converted, converted.size)
            self._writes.watch(partition)
        return found if found and converted.size > limit else [*found, converted]

    def _convert_writes(self, partition: Partition, offset: int, bounds: ReadBounds, limit: int) -> Converted | None:
        """Converts all readable records from `offset` on if they are in memory and the work is small."""
        writes, size, next_offset = [], 0, offset
        while next_offset < bounds.limit:
            batches = self._writes.get(partition, next_offset)
            if batches is None or (size := size + len(batches.data)) > MAX_INLINE_INPUT_BYTES:
                return None
            # The last stable offset can be in the middle of a write. Aborted batches are removed on the read pool.
            if batches.next_offset > bounds.limit or bounds.aborted.reaches(next_offset):
                return None
            writes.append(batches)
            next_offset = batches.next_offset
        return _convert_inline(partition, writes, bounds.limit, min(limit, MAX_INLINE_OUTPUT_BYTES))

    async def _read_once(self, key: Hashable, read: Callable[[], Awaitable[Converted]], limit: int) -> Converted:
        """Calls `read`, unless another consumer is reading the same records and its result fits the limit."""
        if key in self._reading:
            converted = await asyncio.shield(self._reading[key])
            return converted if converted is not None and converted.size <= limit else await read()
        self._reading[key], converted = self._loop.create_future(), None
        try:
            converted = await read()
        finally:
            self._reading.pop(key).set_result(converted)
        return converted

    async def _read_log(
        self, partition: Partition, content: Hashable, offset: int, bounds: ReadBounds, limit: int, allows_zstd: bool
    ) -> Converted:
        stored = self._remainders.take((content, offset))
        convert = partial(_convert, stored, offset, bounds, limit, allows_zstd)
        converted, remainder = await partition.read_at(offset, convert)
        if remainder is not None:
            self._remainders.put((content, converted.next_offset), remainder, remainder.size)
        return converted


async def convert_batches(partition: Partition, batches: LogSlice, limit: int) -> Converted:
    """Converts batches that have a record for each offset, within `limit` bytes. Only one record can exceed it.

    Raises:
        RayQueueError: See `Partition.read_log` and `StoredRecords.to_kafka`.
    """
    first, end = batches.base_offset, batches.next_offset
    max_input, max_output = MAX_INLINE_INPUT_BYTES, MAX_INLINE_OUTPUT_BYTES
    if codec.NAME == "compiled" and not partition.topic.schemas.current.typed:  # The conversion only copies.
        max_input = max_output = MAX_INLINE_COPY_BYTES
    if len(batches.data) <= max_input:
        converted = _convert_inline(partition, [batches], end, min(limit, max_output))
        if converted is not None:
            return converted

    def convert(log: BatchSource) -> Converted:
        bounds = ReadBounds(first, end, end)
        return _convert(StoredRecords(batches, log.schemas), first, bounds, min(limit, MAX_READ_BYTES), True, log)[0]

    return await partition.read_log(convert)


def _convert_inline(partition: Partition, slices: list[LogSlice], end: int, limit: int) -> Converted | None:
    """Converts small consecutive slices on the event loop. Returns None unless all records fit one small batch."""
    max_bytes = limit - records.HEADER_SIZE
    run = to_kafka_inline(slices, partition.topic.schemas.current, max_bytes)
    if run is None or run.next_offset < end:
        return None
    pieces = records.write_batch(run, ends_with_gap=ends_with_gap(run, slices[-1].entries))
    return Converted(pieces, sum(map(len, pieces)), run.count, end)


def _convert(
    stored: StoredRecords | None, offset: int, bounds: ReadBounds, limit: int, allows_zstd: bool, log: BatchSource
) -> tuple[Converted, StoredRecords | None]:
    """Converts the records from `offset` on to Kafka batches. This runs on the read pool.

    Args:
        stored: The batches from `offset` on, if an earlier fetch has read them.
        offset: The first offset.
        bounds: The readable offsets and the aborted transactions, from before the read.
        limit: The maximum size before compression. Only a single record and a control batch can exceed it.
        allows_zstd: Whether the consumer can read that codec.
        log: The partition's log, or its row group with `offset`.

    Returns:
        The Kafka batches, and the batches that were read if some of their records did not fit.
    """
    pieces: list[bytes] = []
    uncompressed_size, count, empty_run = 0, 0, None
    deadline_s = time.monotonic() + MAX_CONVERSION_S
    while not pieces or stored is not None:  # The log is read again only while it has had no records.
        if stored is None:
            if (found := log.read(offset, max(1, limit), bounds.limit)) is None:
                break
            stored = StoredRecords(bounds.aborted.remove_from(found, log.schemas), log.schemas)
        available = limit - uncompressed_size - records.HEADER_SIZE
        try:
            run = stored.to_kafka(offset, available)
        except (CorruptRecord, RecordTooLarge):
            if pieces:  # The consumer receives the error with its next fetch, after the records before it.
                break
            raise
        if pieces and run.count and len(run.payload) > available:
            break
        if run.count:
            is_readable, has_gap = stored.codec != "zstd" or allows_zstd, stored.ends_with_gap(run)
            pieces += records.write_batch(run, stored.codec if is_readable else "none", has_gap)
            uncompressed_size += records.HEADER_SIZE + len(run.payload) + has_gap * records.CONTROL_BATCH_SIZE
            count += run.count
        empty_run = None if run.count else run
        offset = run.next_offset
        if offset >= stored.next_offset:
            stored = None
        elif pieces and uncompressed_size >= limit * 3 // 4:  # The run has probably ended at the limit.
            break
        if time.monotonic() >= deadline_s:
            break
    if empty_run is not None:
        pieces += records.write_batch(empty_run)
    return Converted(pieces, sum(map(len, pieces)), count, offset), stored
