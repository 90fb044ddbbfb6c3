"""Kafka's Fetch API. The leader converts committed Arrow batches to Kafka batches for every request.

The conversion starts exactly at the requested offset and stops at the client's limit. Small Arrow batches are joined,
and large ones are split. There are no fetch sessions (KIP-227), so every request lists all of its partitions.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial

import pyarrow as pa

from rayqueue.errors import CorruptRecord, OffsetOutOfRange, RayQueueError, RequestTimeout, StorageError
from rayqueue.format.batches import unpack_entries
from rayqueue.format.log_schema import LogSchema
from rayqueue.net.memory import ALLOWANCE_BYTES, Charges
from rayqueue.net.scheduler import in_steps
from rayqueue.protocol.kafka import apis, records
from rayqueue.protocol.kafka.apis import ErrorCode, error_code
from rayqueue.protocol.kafka.codec import Message
from rayqueue.protocol.kafka.json_records import json_codec
from rayqueue.protocol.kafka.records import RecordRun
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


@dataclass(slots=True)
class _PartitionFetch:
    """The progress of one partition of a request.

    Attributes:
        offset: The offset after the batches that have been read.
        available_bytes: What is left of the partition's limit.
        response: The partition's entry in the response.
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
        count: The number of records in them.
        next_offset: The offset after them.
        remainder: The records that were decoded but did not fit.
    """

    data: bytes
    count: int
    next_offset: int
    remainder: list[RecordRun]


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
    """Keeps the rest of a large Arrow batch for the next fetch, which would otherwise decode the whole batch again.

    An entry belongs to one leader epoch, in which committed records never change.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._entries: dict[tuple[Partition, int, int], tuple[list[RecordRun], int, asyncio.TimerHandle]] = {}
        self._size = 0

    def put(self, partition: Partition, offset: int, runs: list[RecordRun]) -> None:
        """Keeps the records from `offset` on. The oldest entries are evicted if the cache is full."""
        key = partition, partition.leader_epoch, offset
        size = sum(run.rows.get_total_buffer_size() for run in runs)
        self._remove(key)
        while self._entries and self._size + size > MAX_REMAINDER_BYTES:
            self._remove(next(iter(self._entries)))
        self._entries[key] = runs, size, self._loop.call_later(REMAINDER_LIFETIME_S, self._remove, key)
        self._size += size

    def take(self, partition: Partition, offset: int) -> list[RecordRun]:
        """Removes and returns the records from `offset` on, or an empty list."""
        return self._remove((partition, partition.leader_epoch, offset))

    def _remove(self, key: tuple[Partition, int, int]) -> list[RecordRun]:
        if key not in self._entries:
            return []
        runs, size, timer = self._entries.pop(key)
        timer.cancel()
        self._size -= size
        return runs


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
            fetch.response["records"] = b"".join(fetch.batches)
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
                        await self._read(fetch, delayed, size)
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

    async def _read(self, fetch: _PartitionFetch, delayed: DelayedFetch, size: _ResponseSize) -> None:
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
            await self._read(fetch, delayed, size)
            return
        runs, available_bytes = self._remainders.take(partition, fetch.offset), size.max_bytes - size.used_bytes
        wanted = max(0, min(available_bytes, fetch.available_bytes))
        limit = account.read_limit(wanted)
        size.charges.add_response(wanted)  # The first record is read even if it exceeds the limit.
        try:
            converted = await partition.read_log(partial(_convert, runs, fetch.offset, high_watermark, limit))
        finally:
            size.charges.add_response(-wanted)
        if size.used_bytes and len(converted.data) > available_bytes:
            size.is_full = True
            return
        if converted.remainder:
            self._remainders.put(partition, converted.next_offset, converted.remainder)
        fetch.batches.append(converted.data)
        partition.topic.traffic.records_out += converted.count
        partition.topic.traffic.bytes_out += len(converted.data)
        fetch.offset = converted.next_offset
        fetch.available_bytes -= len(converted.data)
        size.used_bytes += len(converted.data)
        size.charges.add_response(len(converted.data))
        # A read decodes a whole Arrow batch, which is wasteful for the last few bytes of a response.
        size.is_full = size.used_bytes >= size.max_bytes * 3 // 4
        size.is_complete |= fetch.offset < high_watermark or fetch.available_bytes <= 0


def _start_fetch(key: str | bytes, entry: Message) -> _PartitionFetch:
    index, leader_epoch = entry["partition"], entry.get("current_leader_epoch", NO_EPOCH)
    response = {"partition_index": index, "high_watermark": -1}
    return _PartitionFetch(key, index, leader_epoch, entry["fetch_offset"], entry["partition_max_bytes"], response)


def _convert(runs: list[RecordRun], offset: int, end: int, limit: int, log: Log) -> _Converted:
    """Converts the records from `offset` on to Kafka batches. This runs on the read pool.

    Args:
        runs: The records from `offset` on if they are already decoded, or an empty list.
        offset: The first offset.
        end: The high watermark.
        limit: The maximum size. Only a single record can exceed it.
        log: The partition's log.
    """
    batches: list[bytes] = []
    runs, size, total, leader_epoch = list(runs), 0, 0, NO_EPOCH
    # A batch that fills the rest of the limit would cost as much as the first one, and most of it would be cut off.
    while not batches or (runs and size < limit // 2):
        if not runs and not (runs := _read_runs(log, offset, end, limit)):
            break
        run = runs.pop(0)
        leader_epoch, count = run.leader_epoch, 0
        if len(run.offsets):
            batch, count = _write_batch(log.schemas.current, run, limit - size)
            if batches and size + len(batch) > limit:
                runs.insert(0, run)
                break
            batches.append(batch)
            size += len(batch)
            total += count
        if count < len(run.offsets):
            runs.insert(0, run.slice(count, len(run.offsets)))
        offset = run.slice(0, count).next_offset
    if not batches and leader_epoch != NO_EPOCH:
        batches.append(records.write_empty_batch(offset, leader_epoch))
    return _Converted(b"".join(batches), total, offset, runs)


def _read_runs(log: Log, offset: int, end: int, max_bytes: int) -> list[RecordRun]:
    """Reads and decodes batches from `offset` on. A corrupt batch raises an error only if it is the first one."""
    found = log.read(offset, max(1, max_bytes), end)
    if found is None:
        return []
    try:
        return records.read_runs(pa.py_buffer(found.data), unpack_entries(found.entries), log.schemas, offset)
    except CorruptRecord as error:
        if error.offset is None or not offset < error.offset < end:
            raise
        return _read_runs(log, offset, error.offset, max_bytes)


def _write_batch(schema: LogSchema, run: RecordRun, max_bytes: int) -> tuple[bytes, int]:
    """Encodes the first rows of a run that fit, and returns the batch and its number of rows."""
    if not schema.typed:
        run = run.slice(0, max(1, len(run.offsets) * max_bytes // max(1, run.rows.nbytes)))
        keys, values, headers, _ = run.rows.columns
        return records.write_batch(run, keys, values, headers, max_bytes)
    keys, values, headers = json_codec(schema).to_records(run.rows, run.schema, max_bytes)
    return records.write_batch(run.slice(0, len(keys)), keys, values, headers, max_bytes)
