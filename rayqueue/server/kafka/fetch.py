"""Kafka's Fetch API: which partitions a response has, how large it is, and when it is sent.

`fetch_sessions` knows which partitions have changed, and `record_reader` converts their records.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from itertools import islice

from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import error_code
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.security.acls import Operation
from rayqueue.common.security.quotas import QuotaType
from rayqueue.errors import (
    AuthorizationError,
    CorruptRecord,
    OffsetOutOfRange,
    RayQueueError,
    RequestTimeout,
    StorageError,
)
from rayqueue.server.kafka.fetch_sessions import CachedPartition, FetchSessionCache, KafkaFetchSession
from rayqueue.server.kafka.partitions import LocalPartitions, isolation_of
from rayqueue.server.kafka.record_reader import JOB_BYTES, Converted, PartitionRead, RecordReader
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer
from rayqueue.server.network.memory import ALLOWANCE_BYTES
from rayqueue.server.network.scheduler import ITEMS_PER_STEP, TURN_S
from rayqueue.server.replication.partition import FetchIsolation

# A connection is not read while its fetch waits, so a client that has disconnected is noticed after this time.
MAX_WAIT_S = 30.0
# A waiting fetch that has records or a large request checks at this interval whether other clients need its memory.
MEMORY_CHECK_INTERVAL_S = 0.5
# A job is prepared with no further partition once it has this many records, because it would rarely reach that one.
JOB_RECORDS = 10_000
FIRST_ZSTD_VERSION = 10  # A consumer with an older version of the API cannot read zstd (KIP-110).


@dataclass(slots=True)
class _PartitionFetch:
    """The progress of one partition in a request.

    Attributes:
        offset: The offset after the batches that have been read.
        available_bytes: What is left of the partition's limit.
        batches: The pieces of the Kafka batches.
        readable_end: The high watermark, or the last stable offset for `read_committed`.
        has_joined: Whether the fetch has waited for the job of another consumer. It does so at most once.
    """

    cached: CachedPartition
    offset: int
    available_bytes: int
    batches: list[bytes]
    error_code: int = 0
    high_watermark: int = -1
    last_stable_offset: int = -1
    log_start_offset: int = -1
    readable_end: int = -1
    has_joined: bool = False


@dataclass(slots=True)
class _Fetch:
    """The progress of a request.

    Attributes:
        partitions: The partitions that have been examined.
        used_bytes: The size of the records so far, which is charged to the connection.
        is_full: Whether no further partition is read.
        is_complete: Whether the response must be sent without waiting for `min_bytes`.
    """

    request: KafkaRequest
    session: KafkaFetchSession
    isolation: FetchIsolation
    max_bytes: int
    partitions: dict[CachedPartition, _PartitionFetch] = field(default_factory=dict)
    used_bytes: int = 0
    is_full: bool = False
    is_complete: bool = False


class FetchApi:
    """Handles the fetch requests of a replica actor."""

    def __init__(self, server: KafkaServer, partitions: LocalPartitions) -> None:
        self._partitions = partitions
        self._context = partitions.manager.context
        self._sessions = FetchSessionCache(self._context)
        self._reader = RecordReader(self._context)
        server.register(apis.FETCH, self._fetch)
        server.actor.server.quotas.metered[apis.FETCH.key] = QuotaType.FETCH

    async def _fetch(self, request: KafkaRequest) -> Message:
        try:
            session = await self._sessions.acquire(request)
        except RayQueueError as error:
            return {"error_code": error.code}
        max_bytes = min(request.body["max_bytes"], self._context.config.fetch_max_bytes)
        if (quotas := request.connection.throttle.quotas) is not None:
            max_bytes = quotas.fetch_limit(max_bytes)
        fetch = _Fetch(request, session, isolation_of(request.body), max_bytes)
        try:
            await self._read_until_complete(fetch)
            return {"responses": await _finish(fetch), "session_id": session.id}
        finally:
            if quotas is not None:
                quotas.record(QuotaType.FETCH, fetch.used_bytes)
            request.connection.charges.add_response(-fetch.used_bytes)
            self._sessions.release(session)

    async def _read_until_complete(self, fetch: _Fetch) -> None:
        """Reads until the response has `min_bytes`, a partition has an error or is full, or the time has passed."""
        loop = self._context.loop
        request = fetch.request
        session = fetch.session
        account = request.connection.charges.account
        min_bytes = request.body["min_bytes"]
        deadline_s = loop.time() + min(request.body["max_wait"] / 1000, MAX_WAIT_S)
        while session.partitions and not request.connection.closed:
            await self._read_changed(fetch)
            if fetch.is_complete or fetch.is_full or fetch.used_bytes >= min_bytes or loop.time() >= deadline_s:
                return
            if request.connection.closed:  # A connection that closed during the read can no longer wake the session.
                return
            # The records count for every fetch, because many small responses could otherwise block all consumers.
            if fetch.used_bytes and account.responses_are_full:
                return
            is_large = request.memory_bytes + fetch.used_bytes > ALLOWANCE_BYTES
            if not is_large and not fetch.used_bytes:
                await session.wait(deadline_s)
                continue
            await session.wait(min(deadline_s, loop.time() + MEMORY_CHECK_INTERVAL_S))
            fetch.is_complete = is_large and (account.requests_are_full or account.responses_are_full)

    async def _read_changed(self, fetch: _Fetch) -> None:
        """Examines the partitions that have changed, and adds their new records to the response in that order."""
        changed, fetch.session.changed = fetch.session.changed, {}
        connection = fetch.request.connection
        account = connection.charges.account
        clock = connection.scheduler.clock
        step_end_s = clock() + TURN_S
        unread: deque[_PartitionFetch] = deque()  # The first partition that must wait, and those behind it.
        for cached in changed:
            if (progress := fetch.partitions.get(cached)) is None:
                progress = fetch.partitions[cached] = _PartitionFetch(cached, cached.offset, cached.max_bytes, [])
            if (read := self._examine(fetch, progress)) is not None:
                is_finished = False
                if not unread and not account.responses_are_full:
                    is_finished = self._add_from_memory(fetch, progress, read)
                if not is_finished:
                    unread.append(progress)
            if clock() >= step_end_s:
                await asyncio.sleep(0)
                step_end_s = clock() + TURN_S
        while unread and not fetch.is_full:
            await asyncio.sleep(0)
            await self._read_next(fetch, unread)

    def _examine(self, fetch: _Fetch, progress: _PartitionFetch) -> PartitionRead | None:
        """Notes the offsets or the error of a partition, and watches it. Returns a read if records are to be added."""
        cached = progress.cached
        connection = fetch.request.connection
        if progress.error_code:
            return None
        try:
            if connection.peer.caller is not None:
                self._partitions.authorize(connection.peer.caller, Operation.READ, cached.key)
            _, partition = self._partitions.leader(cached.key, cached.index, cached.leader_epoch)
            bounds = partition.read_bounds(fetch.isolation)
            cached.watch(partition)
            unified = partition.unified_log
            progress.high_watermark = unified.high_watermark
            progress.log_start_offset = bounds.log_start
            progress.last_stable_offset = max(bounds.log_start, unified.last_stable_offset)
            progress.readable_end = bounds.limit
            if not bounds.log_start <= progress.offset <= bounds.log_end:
                raise OffsetOutOfRange(f"Offset {progress.offset} is outside partition {partition}.")
            if progress.offset >= bounds.limit or not partition.prepare_read(progress.offset, cached.wake):
                return None
        except RayQueueError as error:
            self._fail(fetch, progress, error)
            return None
        if fetch.is_full:
            return None
        wanted = max(0, min(fetch.max_bytes - fetch.used_bytes, progress.available_bytes))
        limit = connection.charges.account.read_limit(wanted)
        allows_zstd = fetch.request.version >= FIRST_ZSTD_VERSION
        return PartitionRead(partition, fetch.isolation, bounds, progress.offset, limit, allows_zstd)

    def _add_from_memory(self, fetch: _Fetch, progress: _PartitionFetch, read: PartitionRead) -> bool:
        """Adds the records that are in memory to the response. Returns False if the rest must be read from disk."""
        try:
            found, needs_disk = self._reader.read_from_memory(read)
        except RayQueueError as error:
            self._fail(fetch, progress, error)
            return True
        for converted in found:
            if not _add_records(fetch, progress, read, converted):
                return True
        if needs_disk:
            return False
        _end_read(fetch, progress)
        return True

    async def _read_next(self, fetch: _Fetch, unread: deque[_PartitionFetch]) -> None:
        """Makes progress with the first partition, and with those that can share its job. Removes the finished ones."""
        charges = fetch.request.connection.charges
        if fetch.used_bytes and charges.account.responses_are_full:
            fetch.is_full = True  # Fetches that hold records must not wait for each other.
            return
        await charges.wait_to_respond()
        first = unread[0]
        read = self._examine(fetch, first)
        if read is None or self._add_from_memory(fetch, first, read):
            unread.popleft()
            return
        if first.offset != read.offset:  # The read is outdated, because its first records were in memory.
            return
        if self._reader.is_being_read(read) and not first.has_joined:
            first.has_joined = True
            charges.add_response(read.limit)  # The records are shared, but each response has a copy of them.
            try:
                converted = await self._reader.join(read)
            finally:
                charges.add_response(-read.limit)
            if converted is not None:
                self._add_result(fetch, unread.popleft(), read, converted)
            return
        reads = self._plan_job(fetch, read, unread)
        # The first record of a partition is read even if it exceeds the limit, so the whole limit is charged.
        available_bytes = max(0, fetch.max_bytes - fetch.used_bytes)
        limits = [unread[number].available_bytes for number in range(len(reads))]
        charged_bytes = max(0, min(available_bytes, sum(limits), JOB_BYTES + max(limits)))
        charges.add_response(charged_bytes)
        try:
            results = await self._reader.read_from_disk(reads, available_bytes)
        finally:
            charges.add_response(-charged_bytes)
        for read, result in zip(reads, results, strict=False):
            self._add_result(fetch, unread.popleft(), read, result)

    def _add_result(
        self, fetch: _Fetch, progress: _PartitionFetch, read: PartitionRead, result: Converted | RayQueueError
    ) -> None:
        if isinstance(result, RayQueueError):
            self._fail(fetch, progress, result)
        elif _add_records(fetch, progress, read, result):
            _end_read(fetch, progress)

    def _plan_job(self, fetch: _Fetch, first: PartitionRead, unread: deque[_PartitionFetch]) -> list[PartitionRead]:
        """Returns the reads of the first partitions in `unread`, as far as they need the disk and fit into one job."""
        reads = [first]
        records = first.bounds.limit - first.offset
        max_reads = 1 if fetch.request.connection.charges.account.responses_are_full else ITEMS_PER_STEP
        for progress in islice(unread, 1, max_reads):
            if records >= JOB_RECORDS:
                break
            read = self._examine(fetch, progress)
            if read is None or not self._reader.needs_own_read(read):
                break
            reads.append(read)
            records += read.bounds.limit - read.offset
        return reads

    def _fail(self, fetch: _Fetch, progress: _PartitionFetch, error: RayQueueError) -> None:
        """Replaces the records of a partition with an error."""
        # A consumer handles the other errors itself.
        if isinstance(error, AuthorizationError | CorruptRecord | StorageError):
            fetch.request.connection.count_rejection(self._partitions.topic_name(progress.cached.key), error)
        # A timeout means that the disk hangs. The Java consumer would treat that code as fatal.
        progress.error_code = StorageError.code if isinstance(error, RequestTimeout) else error_code(error.code)
        progress.batches = []
        fetch.is_complete = True


def _add_records(fetch: _Fetch, progress: _PartitionFetch, read: PartitionRead, converted: Converted) -> bool:
    """Adds Kafka batches to the response, and returns whether they have fitted.

    The first record of a response is returned even if it exceeds the limits, so that a consumer can always make
    progress (KIP-74).
    """
    size = converted.size
    if fetch.used_bytes and size > fetch.max_bytes - fetch.used_bytes:
        fetch.is_full = True
        return False
    if progress.batches and size > progress.available_bytes:
        fetch.is_complete = True
        return False
    progress.batches += converted.pieces
    progress.offset = converted.next_offset
    progress.available_bytes -= size
    traffic = read.partition.topic.traffic
    traffic.records_out += converted.count
    traffic.bytes_out += size
    fetch.used_bytes += size
    fetch.request.connection.charges.add_response(size)
    return True


def _end_read(fetch: _Fetch, progress: _PartitionFetch) -> None:
    """Decides after the read of a partition whether the response can take or wait for more records."""
    # A read checks a whole Arrow batch, which is wasteful for the last few bytes of a response.
    fetch.is_full |= fetch.used_bytes >= fetch.max_bytes * 3 // 4
    fetch.is_complete |= progress.offset < progress.readable_end or progress.available_bytes <= 0


async def _finish(fetch: _Fetch) -> list[Message]:
    """Returns the topics of the response, and notes in the session which partitions the next request must examine.

    A partition is listed if it has records, an error, or offsets that the client has not received. A partition with
    records moves to the end of the session's queue, so that the others are not starved by the limit of a response.
    """
    topics: dict[str | bytes, list[Message]] = {}
    unserved: dict[CachedPartition, None] = {}
    served: dict[CachedPartition, None] = {}
    for number, (cached, progress) in enumerate(fetch.partitions.items(), 1):
        current = progress.high_watermark, progress.last_stable_offset, progress.log_start_offset
        offsets = None if progress.error_code else current
        if progress.batches:
            served[cached] = None  # The client may request the same records again.
        elif progress.error_code or cached.offset < progress.high_watermark:
            unserved[cached] = None
        if progress.batches or offsets is None or offsets != cached.sent_offsets:
            cached.sent_offsets = offsets
            entry = {
                "partition_index": cached.index,
                "error_code": progress.error_code,
                "high_watermark": progress.high_watermark,
                "last_stable_offset": progress.last_stable_offset,
                "log_start_offset": progress.log_start_offset,
                "records": progress.batches,
            }
            topics.setdefault(cached.key, []).append(entry)
        if not number % ITEMS_PER_STEP:
            await asyncio.sleep(0)
    session = fetch.session
    session.changed = unserved | {cached: None for cached in session.changed if cached not in served} | served
    name = "topic_id" if session.uses_topic_ids else "topic"
    return [{name: key, "partitions": entries} for key, entries in topics.items()]
