"""Kafka's Fetch API. The leader converts committed Arrow batches to Kafka batches for every request.

The conversion starts exactly at the requested offset and stops at the client's limit. Small Arrow batches are joined,
and large ones are split. Records that were stored with compression are sent in the codec that their producer or their
topic chose. There are no fetch sessions (KIP-227), so every request lists all of its partitions.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial

from rayqueue.errors import CorruptRecord, OffsetOutOfRange, RayQueueError, RequestTimeout, StorageError
from rayqueue.net.memory import ALLOWANCE_BYTES, Charges
from rayqueue.net.scheduler import in_steps
from rayqueue.protocol.kafka import apis, records
from rayqueue.protocol.kafka.apis import ErrorCode, error_code
from rayqueue.protocol.kafka.codec import Message
from rayqueue.protocol.kafka.conversion import StoredRecords
from rayqueue.server.kafka.partitions import LocalPartitions, topic_key
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer
from rayqueue.server.replication.partition import NO_EPOCH, Partition
from rayqueue.server.storage.log import Log

# A connection is not read while its fetch waits, so a client that has disconnected is noticed after this time.
MAX_WAIT_S = 30.0
# A fetch that keeps much memory in use while it waits checks at this interval whether other clients need that memory.
MEMORY_CHECK_INTERVAL_S = 0.5
MAX_REMAINDER_BYTES = 256 << 20
REMAINDER_LIFETIME_S = 10.0
# A request with one of these session epochs is a full fetch, whatever its session id is (KIP-227).
NO_SESSION_EPOCH, NEW_SESSION_EPOCH = -1, 0
FIRST_ZSTD_VERSION = 10  # A consumer with an older version of the API cannot read zstd (KIP-110).


@dataclass(slots=True)
class _PartitionFetch:
    """The progress of one partition of a request.

    Attributes:
        offset: The offset after the batches that have been read.
        available_bytes: What is left of the partition's limit.
        response: The partition's entry in the response.
        batches: The pieces of the Kafka batches.
    """

    key: str | bytes
    index: int
    leader_epoch: int
    offset: int
    available_bytes: int
    response: Message
    batches: list[bytes] = field(default_factory=list)


@dataclass(slots=True)
class _ResponseSize:
    """The size of the records in a response.

    Attributes:
        charges: The connection's account, to which `used_bytes` are charged.
        is_full: Whether no further partition is read.
        is_complete: Whether the response must be sent without waiting for `min_bytes`.
    """

    charges: Charges
    max_bytes: int
    used_bytes: int = 0
    is_full: bool = False
    is_complete: bool = False


@dataclass(slots=True)
class _Converted:
    """The Kafka batches of one read.

    Attributes:
        size: Their size, in bytes.
        count: The number of records in them.
        next_offset: The offset after them.
        remainder: The batches that were read, if some of their records did not fit.
    """

    pieces: list[bytes]
    size: int
    count: int
    next_offset: int
    remainder: StoredRecords | None


class DelayedFetch:
    """Waits until any of several partitions has new committed records or loses its leadership."""

    mapped = True  # The partitions need not keep their recent batches in memory for this consumer.

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._woken = asyncio.Event()
        self._partitions: set[Partition] = set()

    def watch(self, partition: Partition) -> None:
        """Makes every later change of the partition end the current or the next wait."""
        if partition not in self._partitions:
            self._partitions.add(partition)
            partition.add_consumer(self)

    def wake(self) -> None:
        self._woken.set()

    async def wait(self, deadline_s: float) -> None:
        """Returns after a change, or at the deadline."""
        timer = self._loop.call_at(deadline_s, self.wake)
        await self._woken.wait()
        self._woken.clear()
        timer.cancel()

    def close(self) -> None:
        for partition in self._partitions:
            partition.remove_consumer(self)


class RemainderCache:
    """Keeps the rest of a large Arrow batch for the next fetch, which would otherwise read the whole batch again.

    An entry belongs to one leader epoch, in which committed records never change.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._entries: dict[tuple[Partition, int, int], tuple[StoredRecords, asyncio.TimerHandle]] = {}
        self._size = 0

    def put(self, partition: Partition, offset: int, stored: StoredRecords) -> None:
        """Keeps the records for a fetch at `offset`. The oldest entries are evicted if the cache is full."""
        key = partition, partition.leader_epoch, offset
        self._remove(key)
        while self._entries and self._size + stored.size > MAX_REMAINDER_BYTES:
            self._remove(next(iter(self._entries)))
        self._entries[key] = stored, self._loop.call_later(REMAINDER_LIFETIME_S, self._remove, key)
        self._size += stored.size

    def take(self, partition: Partition, offset: int) -> StoredRecords | None:
        """Removes and returns the records for a fetch at `offset`, if there are any."""
        return self._remove((partition, partition.leader_epoch, offset))

    def _remove(self, key: tuple[Partition, int, int]) -> StoredRecords | None:
        if key not in self._entries:
            return None
        stored, timer = self._entries.pop(key)
        timer.cancel()
        self._size -= stored.size
        return stored


class FetchApi:
    """Handles the fetch requests of a replica actor."""

    def __init__(self, server: KafkaServer, partitions: LocalPartitions) -> None:
        self._partitions = partitions
        self._context = partitions.manager.context
        self._remainders = RemainderCache(self._context.loop)
        server.register(apis.FETCH, self._fetch)

    async def _fetch(self, request: KafkaRequest) -> Message:
        body = request.body
        if body.get("session_epoch", NO_SESSION_EPOCH) not in (NO_SESSION_EPOCH, NEW_SESSION_EPOCH):
            return {"error_code": ErrorCode.FETCH_SESSION_ID_NOT_FOUND}
        distinct: dict[tuple[str | bytes, int], _PartitionFetch] = {}
        async for topic in in_steps(body["topics"]):
            key, entries, topic["partitions"] = topic_key(topic), topic["partitions"], []
            async for entry in in_steps(entries):
                if (key, entry["partition"]) not in distinct:
                    fetch = distinct[key, entry["partition"]] = _start_fetch(key, entry)
                    topic["partitions"].append(fetch.response)
        fetches = list(distinct.values())
        max_bytes = min(body["max_bytes"], self._context.config.fetch_max_bytes)
        await self._read_until(request, fetches, max_bytes)
        for fetch in fetches:
            fetch.response["records"] = fetch.batches
        return {"responses": [topic for topic in body["topics"] if topic["partitions"]]}

    async def _read_until(self, request: KafkaRequest, fetches: list[_PartitionFetch], max_bytes: int) -> None:
        """Reads until the response has `min_bytes`, a partition has an error or is full, or the time has passed."""
        loop, charges, min_bytes = self._context.loop, request.connection.charges, request.body["min_bytes"]
        deadline_s, delayed = loop.time() + min(request.body["max_wait"] / 1000, MAX_WAIT_S), DelayedFetch(loop)
        size = _ResponseSize(charges, max_bytes, is_complete=not fetches)
        try:
            while True:
                async for fetch in in_steps(fetches):
                    try:
                        await self._read(fetch, delayed, size, request.version)
                    except RayQueueError as error:
                        if isinstance(error, CorruptRecord | StorageError):  # A consumer handles the others itself.
                            request.connection.count_rejection(self._partitions.topic_name(fetch.key), error)
                        # A timeout means that the disk hangs. The Java consumer would treat that code as fatal.
                        code = StorageError.code if isinstance(error, RequestTimeout) else error_code(error.code)
                        fetch.response["error_code"], fetch.batches, size.is_complete = code, [], True
                if size.is_complete or size.is_full or size.used_bytes >= min_bytes or loop.time() >= deadline_s:
                    return
                if request.memory_bytes + size.used_bytes <= ALLOWANCE_BYTES:
                    await delayed.wait(deadline_s)
                    continue
                await delayed.wait(min(deadline_s, loop.time() + MEMORY_CHECK_INTERVAL_S))
                size.is_complete = charges.account.requests_are_full or charges.account.responses_are_full
        finally:
            charges.add_response(-size.used_bytes)
            delayed.close()

    async def _read(self, fetch: _PartitionFetch, delayed: DelayedFetch, size: _ResponseSize, version: int) -> None:
        """Adds the new records of a partition to its response.

        The first record of a response is returned even if it exceeds the limits, so that a consumer can always make
        progress (KIP-74).
        """
        _, partition = self._partitions.leader(fetch.key, fetch.index, fetch.leader_epoch)
        log, high_watermark = partition.log, partition.high_watermark
        assert log is not None, "A leader has an open log."
        delayed.watch(partition)
        response = fetch.response
        response["high_watermark"] = response["last_stable_offset"] = high_watermark
        response["log_start_offset"] = log.start_offset
        if not log.start_offset <= fetch.offset <= log.end_offset:
            raise OffsetOutOfRange(f"Offset {fetch.offset} is outside partition {partition}.")
        if fetch.offset >= high_watermark or size.is_full:
            return
        account = size.charges.account
        if size.used_bytes and account.responses_are_full:
            size.is_full = True  # Fetches that hold records must not wait for each other.
            return
        if account.fetches_must_wait:
            await size.charges.wait_to_respond()
            await self._read(fetch, delayed, size, version)
            return
        stored, available_bytes = self._remainders.take(partition, fetch.offset), size.max_bytes - size.used_bytes
        wanted = max(0, min(available_bytes, fetch.available_bytes))
        limit = account.read_limit(wanted)
        size.charges.add_response(wanted)  # The first record is read even if it exceeds the limit.
        try:
            converted = await partition.read_log(
                partial(_convert, stored, fetch.offset, high_watermark, limit, version)
            )
        finally:
            size.charges.add_response(-wanted)
        if size.used_bytes and converted.size > available_bytes:
            size.is_full = True
            return
        if converted.remainder is not None:
            self._remainders.put(partition, converted.next_offset, converted.remainder)
        fetch.batches += converted.pieces
        partition.topic.traffic.records_out += converted.count
        partition.topic.traffic.bytes_out += converted.size
        fetch.offset = converted.next_offset
        fetch.available_bytes -= converted.size
        size.used_bytes += converted.size
        size.charges.add_response(converted.size)
        # A read checks a whole Arrow batch, which is wasteful for the last few bytes of a response.
        size.is_full = size.used_bytes >= size.max_bytes * 3 // 4
        size.is_complete |= fetch.offset < high_watermark or fetch.available_bytes <= 0


def _start_fetch(key: str | bytes, entry: Message) -> _PartitionFetch:
    index, leader_epoch = entry["partition"], entry.get("current_leader_epoch", NO_EPOCH)
    response = {"partition_index": index, "high_watermark": -1}
    return _PartitionFetch(key, index, leader_epoch, entry["fetch_offset"], entry["partition_max_bytes"], response)


def _convert(stored: StoredRecords | None, offset: int, end: int, limit: int, version: int, log: Log) -> _Converted:
    """Converts the records from `offset` on to Kafka batches. This runs on the read pool.

    Args:
        stored: The batches from `offset` on, if an earlier fetch has read them.
        offset: The first offset.
        end: The high watermark.
        limit: The maximum size before compression. Only a single record can exceed it.
        version: The version of the request.
        log: The partition's log.
    """
    pieces: list[bytes] = []
    uncompressed_size, count, empty_run = 0, 0, None
    while not pieces or stored is not None:
        if stored is None:
            if (found := log.read(offset, max(1, limit), end)) is None:
                break
            stored = StoredRecords(found, log.schemas)
        available = limit - uncompressed_size - records.HEADER_SIZE
        run = stored.to_kafka(offset, available)
        if pieces and run.count and len(run.payload) > available:
            break
        if run.count:
            is_readable = stored.codec != "zstd" or version >= FIRST_ZSTD_VERSION
            pieces += records.write_batch(run, stored.codec if is_readable else "none")
            uncompressed_size += records.HEADER_SIZE + len(run.payload)
            count += run.count
        else:
            empty_run = run
        offset = run.next_offset
        if offset >= stored.next_offset:
            stored = None
        elif pieces and uncompressed_size >= limit * 3 // 4:  # The run has probably ended at the limit.
            break
    if not pieces and empty_run is not None:
        pieces = records.write_batch(empty_run)
    return _Converted(pieces, sum(map(len, pieces)), count, offset, stored)
