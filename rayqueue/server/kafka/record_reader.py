"""Reads committed records as Kafka batches.

A conversion starts exactly at the requested offset and stops at the client's limit. Small Arrow batches are joined, and
large ones are split. Records that were stored with compression are sent in the codec that their producer or their topic
chose.

A read from disk needs a thread of the read pool, and one job reads several partitions of a fetch. Three caches
save reads, and each has one limit for the process:

* *Shared conversions.* Consumers at the end of a partition receive the Kafka batches that the first one has converted.
* *Writes.* While a partition has such consumers, its small writes stay in memory and are converted on the event loop.
* *Remainders.* The rest of a large Arrow batch is kept for the next fetch, which would otherwise read all of it again.

Every entry has only committed records. It is not used after a new leader epoch or a compaction, which can change them.
Only the writes are shared between the isolation levels, because they still have the aborted records.

A Kafka batch that the server has joined has no producer id, so a consumer could not recognize aborted records. The
server therefore removes them for `read_committed`, and the consumer receives no list of aborted transactions.
"""

# Decision: While a Kafka consumer reads at the end of a partition, the leader keeps the small committed writes for two
#   seconds and converts them on the event loop. It keeps each conversion that reaches the end for other consumers.
# Reason: A read from disk costs a thread switch for each partition and consumer.
# Cost: The two caches take up to 48 MiB in a process with Kafka consumers. The first consumer of a large or a
#   compressed write still reads it from disk.

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial

from rayqueue.common.format import codec
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.protocol.kafka import records
from rayqueue.common.protocol.kafka.conversion import StoredRecords, ends_with_gap, to_kafka_inline
from rayqueue.errors import CorruptRecord, OffsetOutOfRange, RayQueueError, RecordTooLarge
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
# A job reads no further partition once it has this many bytes, because a switch to a thread then costs little.
JOB_BYTES = 1 << 20
MAX_JOIN_S = 0.25  # A consumer waits this long for records that the job of another consumer is reading.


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


# The Kafka batches, and the stored batches if some of their records did not fit.
_Conversion = tuple[Converted, StoredRecords | None]
_Convert = Callable[[BatchSource], _Conversion | None]


class PartitionRead:
    """Describes what one consumer may receive from a partition that this process leads.

    Attributes:
        offset: The first offset. It must be between the start of the log and the limit of `bounds`.
        bounds: The offsets that the consumer may read, from the same step in which the object is created.
        limit: The maximum size in bytes. Only a single record and a control batch can exceed it.
        allows_zstd: Whether the consumer can read that codec.
        content: Identifies the records of the partition that the consumer's isolation level shows.
        variant: Consumers can share a conversion if they agree in this value and in the offset.
    """

    __slots__ = ("allows_zstd", "bounds", "content", "limit", "offset", "partition", "variant")

    def __init__(
        self,
        partition: Partition,
        isolation: FetchIsolation,
        bounds: ReadBounds,
        offset: int,
        limit: int,
        allows_zstd: bool,
    ) -> None:
        self.partition = partition
        self.bounds = bounds
        self.offset = offset
        self.limit = limit
        self.allows_zstd = allows_zstd
        self.content = content_of(partition), isolation is FetchIsolation.TXN_COMMITTED
        self.variant = self.content, partition.topic.schemas.latest, allows_zstd


class _Budget:
    """The bytes that the reads of one job may still return."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._used_bytes = 0

    def convert(self, read: PartitionRead, stored: StoredRecords | None, log: BatchSource) -> _Conversion | None:
        """Calls `_convert` on the read pool, or returns None if the job has read enough."""
        if self._used_bytes and self._used_bytes >= min(JOB_BYTES, self._max_bytes * 3 // 4):
            return None
        limit = min(read.limit, self._max_bytes - self._used_bytes, MAX_READ_BYTES)
        converted, remainder = _convert(stored, read.offset, read.bounds, limit, read.allows_zstd, log)
        self._used_bytes += converted.size
        return converted, remainder


class RecordReader:
    """Reads the partitions of one replica actor for its Kafka consumers."""

    def __init__(self, context: ReplicaContext) -> None:
        self._shared = ExpiringCache[Converted](context, MAX_SHARED_BYTES, SHARED_LIFETIME_S)
        self._writes = RecentWrites(context, MAX_INLINE_INPUT_BYTES)
        self._remainders = ExpiringCache[StoredRecords](context, MAX_REMAINDER_BYTES, REMAINDER_LIFETIME_S)
        self._loop = context.loop
        # For each variant and offset that a job is reading, the future for all conversions of that job.
        self._reading: dict[Hashable, asyncio.Future[dict[Hashable, Converted]]] = {}

    # From memory

    def read_from_memory(self, read: PartitionRead) -> tuple[list[Converted], bool]:
        """Returns the first records as far as they are in memory, and whether the caller should read more from disk."""
        offset = read.offset
        limit = read.limit
        end = read.bounds.limit
        found: list[Converted] = []
        while (
            offset < end and len(found) < MAX_SHARED_PER_READ and (shared := self._shared.get((read.variant, offset)))
        ):
            if shared.size > limit:
                if found:
                    return found, False
                break
            found.append(shared)
            offset = shared.next_offset
            limit -= shared.size
        if offset >= end:
            return found, False
        converted = self._convert_writes(read.partition, offset, read.bounds, limit)
        if converted is None:
            return found, True
        self._share_if_at_tail(read, offset, converted)
        if not found or converted.size <= limit:
            found.append(converted)
        return found, False

    def needs_own_read(self, read: PartitionRead) -> bool:
        """Returns whether the first records are on the local disk, and neither in memory nor in another job."""
        if self._shared.get((read.variant, read.offset)) or self._writes.get(read.partition, read.offset):
            return False
        return not self.is_being_read(read) and not read.partition.is_remote(read.offset)

    def _share_if_at_tail(self, read: PartitionRead, offset: int, converted: Converted) -> None:
        if converted.next_offset >= read.bounds.limit and converted.size <= MAX_SHARED_BYTES:
            self._shared.put((read.variant, offset), converted, converted.size)
            self._writes.watch(read.partition)

    def _convert_writes(self, partition: Partition, offset: int, bounds: ReadBounds, limit: int) -> Converted | None:
        """Converts all readable records from `offset` on if they are in memory and the work is small."""
        writes = []
        size = 0
        next_offset = offset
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

    # From disk

    def is_being_read(self, read: PartitionRead) -> bool:
        """Returns whether the job of another consumer includes the first records."""
        return (read.variant, read.offset) in self._reading

    async def join(self, read: PartitionRead) -> Converted | None:
        """Waits for the job of `is_being_read`, and returns its records if they arrive in time and fit the limit.

        The wait is short, because the job may hang in the read of another partition.
        """
        key = read.variant, read.offset
        job = self._reading[key]
        await asyncio.wait([job], timeout=MAX_JOIN_S)
        converted = job.result().get(key) if job.done() else None
        return converted if converted is not None and converted.size <= read.limit else None

    async def read_from_disk(self, reads: list[PartitionRead], max_bytes: int) -> list[Converted | RayQueueError]:
        """Reads partitions in one job, whose results other consumers can share through `join`.

        Args:
            reads: Reads that were created in this step. Each one after the first must satisfy `needs_own_read`.
            max_bytes: The limit for all of them together.

        Returns:
            The results of the first reads, as far as the job has run them. `Partition.read_at` lists the errors. The
            list is empty if the first records have just moved to the object store.
        """
        if reads[0].partition.is_remote(reads[0].offset):
            reads = reads[:1]
        keys = [(read.variant, read.offset) for read in reads]
        offered_keys = [key for key in keys if key not in self._reading]
        job = self._loop.create_future()
        conversions: dict[Hashable, Converted] = {}
        self._reading.update(dict.fromkeys(offered_keys, job))
        try:
            results = await self._run_job(reads, _Budget(max_bytes))
            for key, result in zip(keys, results, strict=False):
                if isinstance(result, Converted):
                    conversions[key] = result
        finally:
            for key in offered_keys:
                del self._reading[key]
            job.set_result(conversions)
        return results

    async def _run_job(self, reads: list[PartitionRead], budget: _Budget) -> list[Converted | RayQueueError]:
        conversions: list[tuple[Partition, _Convert]] = []
        for read in reads:
            stored = self._remainders.get((read.content, read.offset))
            conversions.append((read.partition, partial(budget.convert, read, stored)))
        is_local = not reads[0].partition.is_remote(reads[0].offset)
        if is_local:
            outcomes = await Partition.read_logs(conversions)
        else:
            outcomes = [await _read_remote(reads[0], conversions[0][1])]
        results: list[Converted | RayQueueError] = []
        for read, result in zip(reads, outcomes, strict=False):
            if is_local and isinstance(result, OffsetOutOfRange) and read.partition.is_remote(read.offset):
                break  # The local retention has just deleted the records, so the next read uses the store.
            if isinstance(result, RayQueueError):
                results.append(result)
                continue
            converted, remainder = result
            self._remainders.take((read.content, read.offset))
            if remainder is not None:
                self._remainders.put((read.content, converted.next_offset), remainder, remainder.size)
            self._share_if_at_tail(read, read.offset, converted)
            results.append(converted)
        return results


async def _read_remote(read: PartitionRead, convert: _Convert) -> _Conversion | RayQueueError:
    """Runs the only conversion of a job with a row group from the object store."""
    try:
        conversion = await read.partition.read_at(read.offset, convert)
    except RayQueueError as error:
        return error.with_traceback(None)
    assert conversion is not None, "The first read of a job is within its budget."
    return conversion


async def convert_batches(partition: Partition, batches: LogSlice, limit: int) -> Converted:
    """Converts batches that have a record for each offset, within `limit` bytes. Only one record can exceed it.

    Raises:
        RayQueueError: See `Partition.read_log` and `StoredRecords.to_kafka`.
    """
    first, end = batches.base_offset, batches.next_offset
    max_input = MAX_INLINE_INPUT_BYTES
    max_output = MAX_INLINE_OUTPUT_BYTES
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
) -> _Conversion:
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
    uncompressed_size = 0
    count = 0
    empty_run = None
    deadline_s = time.monotonic() + MAX_CONVERSION_S
    while not pieces or stored is not None:  # The log is read again only while it has had no records.
        if stored is None:
            if (found := log.read(offset, max(1, limit), bounds.limit)) is None:
                break
            stored = StoredRecords(bounds.aborted.remove_from(found, log.schemas), log.schemas)
        available = limit - uncompressed_size - records.HEADER_SIZE
        try:
            run = stored.to_kafka(offset, available)
        except CorruptRecord, RecordTooLarge:
            if pieces:  # The consumer receives the error with its next fetch, after the records before it.
                break
            raise
        if pieces and run.count and len(run.payload) > available:
            break
        if run.count:
            is_readable = stored.codec != "zstd" or allows_zstd
            has_gap = stored.ends_with_gap(run)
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
