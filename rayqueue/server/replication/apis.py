"""The handlers for the native RPCs of a replica actor. They correspond to Kafka's `KafkaApis`."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from time import perf_counter

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format.batch_header import CONTROL_BATCH, OPTIONAL_COLUMNS
from rayqueue.common.format.log.batches import Entries, first_layout, unpack_entries
from rayqueue.common.format.log.projection import projection
from rayqueue.common.format.log.runs import RunDecoder
from rayqueue.common.format.log.transactions import AbortedTransactions
from rayqueue.common.format.tiered.reader import Interval, RemoteLogReader
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol import backlog, replica as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.metrics import BUCKETS_S
from rayqueue.common.protocol.transactions import WRITE_MARKERS, WriteMarkersRequest
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.quotas import QuotaType
from rayqueue.errors import (
    CorruptRecord,
    FencedLeaderEpoch,
    NotEnoughReplicas,
    ProtocolError,
    RayQueueError,
    RequestTimeout,
    from_code,
)
from rayqueue.server.network.native import NativeSession
from rayqueue.server.network.quotas import to_throttle_ms
from rayqueue.server.network.scheduler import CONCURRENT_CALLS, Principal, in_steps, map_in_steps
from rayqueue.server.network.server import Server
from rayqueue.server.replication.fetch_session import ConsumerSession, ReplicationSession
from rayqueue.server.replication.log_queries import compaction_state, offset_for_timestamp, search_both
from rayqueue.server.replication.partition import BatchSource, FetchIsolation, Partition
from rayqueue.server.replication.pending_appends import AppendOrigin, DelayedProduce
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.storage.disk_space import HELD_LEADER_SPACE, LOW_SPACE
from rayqueue.server.storage.log import Log

BatchMask = npt.NDArray[np.bool_]

DELETE_RECORDS_TIMEOUT_S = 10.0
REMOTE_LOOKUP_TIMEOUT_S = 0.5
# A smaller produce request is not charged to the memory account. `max.in.flight.requests` bounds the sum of them.
MIN_CHARGED_BYTES = 2048
MAX_SPLITS_PER_RESPONSE = 65_536
# The client continues a search for written records that stops at one of these limits.
MAX_SEARCHED_BATCHES = 1 << 20
MAX_INTERVALS = 10_000
MAX_SEARCHED_ROW_GROUPS = 16

_SAMPLE_BYTES = 256 << 10  # The widths of columns are estimated from this much of a log.


class ProduceSession:
    """The produce requests of one connection, which are answered in their order, and its notices of schema changes."""

    def __init__(self, manager: ReplicaManager, server: Server, native: NativeSession) -> None:
        self._manager = manager
        self._native = native
        self._connection = connection = native.connection
        self._origin = AppendOrigin.MEMBER if connection.peer.principal is Principal.MEMBER else AppendOrigin.CLIENT
        self._in_flight: deque[tuple[int, DelayedProduce, float, rpc.ProduceRequest]] = deque()
        self._durations = server.request_durations[rpc.PRODUCE.name]
        self._on_complete = partial(manager.context.defer, manager.context.responses, self._respond)
        self._known_versions: dict[bytes, int] = {}  # The schema version that the producer knows of, by topic id.
        manager.schema_listeners[self._send_notices] = None
        connection.on_close(partial(manager.schema_listeners.pop, self._send_notices))

    def handle(
        self, native: NativeSession, correlation_id: int, request: rpc.ProduceRequest, buffers: list[Buffer]
    ) -> None:
        """Appends the batches of a request.

        Raises:
            ProtocolError: The request is malformed.
        """
        connection = self._connection
        started_s = perf_counter()
        if not buffers or len(buffers) != len(request.batches) or request.acks not in (-1, 0, 1):
            raise ProtocolError(
                "A produce request needs at least one batch, a buffer for each, and acks of -1, 0 or 1."
            )
        on_written = None
        size = sum(map(len, buffers))
        if connection.throttle.quotas is not None:
            connection.throttle.record_produced(size)
        if size > MIN_CHARGED_BYTES and self._origin is AppendOrigin.CLIENT:
            connection.charges.hold(size)
            on_written = partial(connection.charges.release, size)
        for batch in request.batches:
            if batch.schema_check and batch.topic_id not in self._known_versions:
                self._subscribe(batch)
        connection.request_started()
        delayed = self._manager.append(
            connection,
            request.batches,
            buffers,
            request.acks,
            request.timeout_ms,
            self._on_complete,
            origin=self._origin,
            on_written=on_written,
        )
        self._in_flight.append((correlation_id, delayed, started_s, request))

    def _subscribe(self, batch: rpc.ProduceBatch) -> None:
        """Starts the notices for the topic of a batch. The first one follows at once if the batch is not current."""
        caller = self._connection.peer.caller
        is_hosted = (batch.topic_id, batch.partition) in self._manager.partitions
        if is_hosted and (caller is None or caller.may(Operation.WRITE, ResourceType.TOPIC, batch.topic_id)):
            self._known_versions[batch.topic_id] = batch.schema_version
            self._send_notice(batch.topic_id)

    def _send_notices(self) -> None:
        for topic_id in list(self._known_versions):
            self._send_notice(topic_id)

    def _send_notice(self, topic_id: bytes) -> None:
        """Announces a newer version. This process may no longer host the topic, but it has the metadata of all."""
        topic = self._manager.context.metadata.topics_by_id.get(topic_id)
        if topic is None:
            del self._known_versions[topic_id]
        elif topic.schema.version > self._known_versions[topic_id]:
            self._known_versions[topic_id] = topic.schema.version
            response = rpc.ProduceResponse([], notice=rpc.SchemaNotice(topic_id, topic.schema.version))
            self._native.respond(rpc.PRODUCE, rpc.NOTICE_CORRELATION_ID, response)

    def _respond(self) -> None:
        frames: list[Buffer] = []
        while self._in_flight and not self._in_flight[0][1].remaining:
            correlation_id, delayed, started_s, request = self._in_flight.popleft()
            # This is `Histogram.observe`, without the cost of a call on the record path.
            duration_s = perf_counter() - started_s
            self._durations.counts[bisect_left(BUCKETS_S, duration_s)] += 1
            self._durations.sum_s += duration_s
            self._connection.request_finished()
            if delayed.has_errors:
                self._count_rejections(request, delayed.results)
            if delayed.acks != 0:
                response = rpc.ProduceResponse(delayed.results)
                if self._connection.throttle.quotas is not None:
                    response.throttle_ms = to_throttle_ms(self._connection.throttle.delay_s(rpc.PRODUCE.key))
                frames += self._native.response_frame(rpc.PRODUCE, correlation_id, response)
        if frames:
            self._connection.write([b"".join(frames)])

    def _count_rejections(self, request: rpc.ProduceRequest, results: list[rpc.ProduceResult]) -> None:
        for batch, result in zip(request.batches, results, strict=True):
            # A partition that is not here has moved or was deleted. The client finds that out from the metadata.
            if result.error and (partition := self._manager.partitions.get((batch.topic_id, batch.partition))):
                self._connection.count_rejection(partition.topic.name, from_code(result.error, result.message))


class ReplicaApis:
    """Registers the RPCs of a replica actor with its server.

    Args:
        manager: The partitions.
        server: The server of the process.
        data_directory: The response to `LOCATE_DATA` for a client that may map files.
    """

    def __init__(self, manager: ReplicaManager, server: Server, data_directory: rpc.DataDirectory) -> None:
        self._manager = manager
        self._server = server
        self._data_directory = data_directory
        server.register_callback(rpc.PRODUCE, self._start_producing)
        server.quotas.metered[rpc.PRODUCE.key] = QuotaType.PRODUCE
        server.register_callback(rpc.FETCH, self._start_fetching)
        server.register_callback(rpc.REPLICATE, self._start_replicating)
        server.register(WRITE_MARKERS, self._write_markers)
        server.register(rpc.CONFIRM_OWNER, self._confirm_owner)
        server.register_with_caller(rpc.LOCATE_DATA, self._locate_data)
        server.register(rpc.VERIFY_BATCH, self._verify_batch)
        server.register(rpc.LIST_OFFSETS, self._list_offsets)
        server.register(rpc.FIND_TIMESTAMPS, self._find_timestamps)
        server.register(rpc.COUNT_SKIPPED, self._count_skipped)
        server.register(rpc.DELETE_RECORDS, self._delete_records)
        server.register(rpc.DESCRIBE_LOGS, self._describe_logs)
        server.register(rpc.DESCRIBE_PRODUCERS, self._describe_producers)
        server.register(rpc.MEASURE, self._measure)
        server.register(backlog.MEASURE_BACKLOG, self._measure_backlog)
        server.register(rpc.FIND_WRITTEN, self._find_written)
        server.register(rpc.FIND_GAPS, self._find_gaps)
        server.register(rpc.DESCRIBE_COMPACTION, self._describe_compaction)

    # The first request of a stream creates its session, which handles the further requests directly.

    def _start_producing(
        self, native: NativeSession, correlation_id: int, request: rpc.ProduceRequest, buffers: list[Buffer]
    ) -> None:
        session = ProduceSession(self._manager, self._server, native)
        native.callbacks[rpc.PRODUCE.key] = session.handle
        session.handle(native, correlation_id, request, buffers)

    def _start_fetching(
        self, native: NativeSession, correlation_id: int, request: rpc.FetchRequest, buffers: list[Buffer]
    ) -> None:
        session = ConsumerSession(self._manager, native, correlation_id)
        native.callbacks[rpc.FETCH.key] = session.handle
        session.handle(native, correlation_id, request, buffers)

    def _start_replicating(
        self, native: NativeSession, correlation_id: int, request: rpc.ReplicateRequest, buffers: list[Buffer]
    ) -> None:
        if request.follower is None:
            raise ProtocolError("The first replicate request must identify the follower.")
        session = ReplicationSession(self._manager, native, correlation_id, request.follower)
        native.callbacks[rpc.REPLICATE.key] = session.handle
        session.handle(native, correlation_id, request, buffers)

    async def _write_markers(self, request: WriteMarkersRequest) -> rpc.ProduceResponse:
        return rpc.ProduceResponse(await self._manager.write_markers(request.markers, request.timeout_ms))

    async def _confirm_owner(self, request: rpc.ConfirmOwnerRequest) -> rpc.ConfirmOwnerResponse:
        partition = self._manager.get_partition(request.topic_id, request.partition)
        leader = partition.leader
        if leader is None or leader.epoch != request.leader_epoch:
            return rpc.ConfirmOwnerResponse(False)
        producer = partition.unified_log.producers.entries.get(request.producer_id)
        if producer is None or producer.producer_epoch != request.producer_epoch:
            return rpc.ConfirmOwnerResponse(False)
        return rpc.ConfirmOwnerResponse(await leader.confirm())

    # Queries

    async def _locate_data(self, native: NativeSession, _: Empty) -> rpc.DataDirectory:
        """Returns the directory for mapped reads. A user gets none, because a mapped file bypasses the ACLs."""
        connection = native.connection
        may_map_files = connection.listener.is_internal and connection.peer.caller is None
        return self._data_directory if may_map_files else rpc.DataDirectory("", "")

    async def _verify_batch(self, request: rpc.VerifyBatchRequest) -> Empty:
        partition = self._manager.get_partition(request.topic_id, request.partition)
        try:
            await partition.verify(request.offset)
        except CorruptRecord as error:
            next_offset = await partition.read_log(lambda log: log.next_intact_offset(request.offset))
            raise CorruptRecord(f"{error} {rpc.NEXT_INTACT_OFFSET.format(next_offset)}") from error
        return Empty()

    async def _list_offsets(self, request: rpc.ListOffsetsRequest) -> rpc.ListOffsetsResponse:
        return rpc.ListOffsetsResponse(await _run_queries(request.queries, self._find_offset, rpc.OffsetResult))

    async def _find_offset(self, query: rpc.OffsetQuery) -> rpc.OffsetResult:
        partition = self._manager.get_partition(query.topic_id, query.partition)
        if query.timestamp == rpc.EARLIEST_TIMESTAMP:
            await partition.retention.wait_until_holds_apply()
        log = partition.leader_log()
        limit = partition.read_bounds(FetchIsolation.of_consumer(query.read_committed)).limit
        if query.leader_epoch > partition.leader_epoch:
            raise FencedLeaderEpoch(f"The leader of partition {partition} has not seen epoch {query.leader_epoch}.")
        if query.timestamp == rpc.EARLIEST_TIMESTAMP:
            return rpc.OffsetResult(partition.log_start_offset)
        if query.timestamp == rpc.EARLIEST_LOCAL_TIMESTAMP:
            return rpc.OffsetResult(log.start_offset)
        if query.timestamp == rpc.LATEST_TIMESTAMP:
            return rpc.OffsetResult(limit, last_marker_offset=partition.last_marker_offset)
        found = await offset_for_timestamp(partition, query.timestamp, limit)
        return rpc.OffsetResult(*found) if found else rpc.OffsetResult()

    async def _describe_compaction(self, request: rpc.DescribeCompactionRequest) -> rpc.DescribeCompactionResponse:
        async def describe(query: rpc.CompactionQuery) -> rpc.CompactionState:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            await partition.retention.wait_until_holds_apply()
            return compaction_state(partition)

        return rpc.DescribeCompactionResponse(await _run_queries(request.queries, describe, rpc.CompactionState))

    async def _find_timestamps(self, request: rpc.FindTimestampsRequest) -> rpc.ListOffsetsResponse:
        def prepare(query: rpc.TimestampQuery) -> Callable[[], rpc.OffsetResult]:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            if partition.leader is None or (log := partition.log) is None:
                raise partition.not_leader_error()
            bounds = partition.read_bounds(FetchIsolation.TXN_COMMITTED)
            find = partial(log.timestamp_for_offset, query.offset, bounds.limit, bounds.aborted)
            return lambda: rpc.OffsetResult(*(find() or (-1, -1)))

        async def add_remote(found: tuple[rpc.TimestampQuery, rpc.OffsetResult]) -> rpc.OffsetResult:
            query, local = found
            remote = await self._look_up_remote(query, query.offset, RemoteLogReader.first_record)
            return rpc.OffsetResult(*remote) if remote and not local.error else local

        results = await self._run_lookups(request.queries, prepare, rpc.OffsetResult)
        found = list(zip(request.queries, results, strict=True))
        return rpc.ListOffsetsResponse(await _run_queries(found, add_remote, rpc.OffsetResult))

    async def _count_skipped(self, request: rpc.CountSkippedRequest) -> rpc.CountSkippedResponse:
        def prepare(query: rpc.RangeQuery) -> Callable[[], rpc.SkippedResult]:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            log = partition.leader_log()
            bounds = partition.read_bounds(FetchIsolation.of_consumer(query.read_committed))
            end = min(query.end, bounds.limit)

            def count_local() -> rpc.SkippedResult:
                count, usage = log.count_skipped(query.start, end, bounds.aborted)
                return rpc.SkippedResult(count, usage=rpc.DiskUsage(*usage))

            return count_local

        async def add_remote(found: tuple[rpc.RangeQuery, rpc.SkippedResult]) -> rpc.SkippedResult:
            query, result = found

            def count(reader: RemoteLogReader, start: int, end: int) -> int:
                return reader.count_skipped(start, max(start, min(end, query.end)))

            result.count += await self._look_up_remote(query, query.start, count) or 0
            return result

        results = await self._run_lookups(request.queries, prepare, rpc.SkippedResult)
        found = list(zip(request.queries, results, strict=True))
        return rpc.CountSkippedResponse(await _run_queries(found, add_remote, rpc.SkippedResult))

    async def _measure_backlog(self, request: backlog.MeasureBacklogRequest) -> backlog.MeasureBacklogResponse:
        def prepare(query: backlog.BacklogQuery) -> Callable[[], backlog.BacklogResult]:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            log = partition.leader_log()
            bounds = partition.read_bounds(FetchIsolation.TXN_COMMITTED)
            offset = min(max(query.offset, bounds.log_start), bounds.log_end)
            return partial(partition.retention.measure_backlog, log, offset, bounds.limit, bounds.aborted)

        context = self._manager.context
        results = await self._run_lookups(request.queries, prepare, backlog.BacklogResult)
        await map_in_steps(self._add_expired_files, list(zip(request.queries, results, strict=True)))
        spare_bytes = partial(context.loop.run_in_executor, context.read_pool, context.disk_space.spare_bytes)
        return backlog.MeasureBacklogResponse(
            results, await spare_bytes(LOW_SPACE), await spare_bytes(HELD_LEADER_SPACE)
        )

    async def _add_expired_files(self, found: tuple[backlog.BacklogQuery, backlog.BacklogResult]) -> None:
        """Counts the held files in the store that exceed `retention.ms`. Only the manifest has their ages."""
        query, result = found

        def measure(reader: RemoteLogReader, start: int, _: int) -> int:
            held = [file for file in reader.manifest.files if file.end_offset > start]
            return sum(file.size for file in held if 0 <= file.max_timestamp < cutoff_ms)

        with suppress(RayQueueError):  # The writers must get their room while the store is down.
            retention_ms = self._manager.get_partition(query.topic_id, query.partition).config.total_retention.ms
            cutoff_ms = self._manager.context.wall_ms() - retention_ms
            if retention_ms >= 0:
                expired = await self._look_up_remote(query, query.offset, measure)
                result.excess_size = max(result.excess_size, expired or 0)

    async def _look_up_remote[Result](
        self,
        query: rpc.RangeQuery | rpc.TimestampQuery | backlog.BacklogQuery,
        offset: int,
        read: Callable[[RemoteLogReader, int, int], Result],
    ) -> Result | None:
        """Runs the part of a lookup that is below the local log. Returns None if there is none.

        Raises:
            RayQueueError: The store has failed. The timeout is short, because monitoring must continue meanwhile.
        """
        partition = self._manager.partitions.get((query.topic_id, query.partition))
        if partition is None or partition.remote is None or partition.leader is None or partition.log is None:
            return None
        start = max(offset, partition.log_start_offset)
        end = partition.log.start_offset
        if start >= end:
            return None
        return await partition.remote_log.query(lambda reader: read(reader, start, end), REMOTE_LOOKUP_TIMEOUT_S)

    async def _run_lookups[Query, Result](
        self,
        queries: Sequence[Query],
        prepare: Callable[[Query], Callable[[], Result]],
        result_type: Callable[..., Result],
    ) -> list[Result]:
        """Reads logs in a few steps on the read pool, because monitoring asks about every partition.

        An error is only reported. Unlike a consumer's read, it never makes the replica suspect.

        Args:
            queries: The queries of a request.
            prepare: Checks a query on the event loop, and returns the function that reads the log.
            result_type: Creates the result for an error.
        """

        def lookup_of(query: Query) -> Callable[[], Result] | RayQueueError:
            try:
                return prepare(query)
            except RayQueueError as error:
                return error.with_traceback(None)

        context = self._manager.context
        timeout_s = context.config.log_io_timeout_ms / 1000
        results: list[Result] = []
        for start in range(0, len(queries), CONCURRENT_CALLS):
            lookups = list(map(lookup_of, queries[start : start + CONCURRENT_CALLS]))
            read = partial(context.loop.run_in_executor, context.read_pool, partial(_look_up, lookups, result_type))
            running = context.client_reads.submit(read, timeout_s)
            if not (await asyncio.wait([running], timeout=timeout_s))[0]:
                running.cancel()
                raise RequestTimeout("Failed to read the logs within log.io.timeout.ms.")
            results += running.result()
        return results

    async def _delete_records(self, request: rpc.DeleteRecordsRequest) -> rpc.ListOffsetsResponse:
        deadline_s = self._manager.context.loop.time() + DELETE_RECORDS_TIMEOUT_S

        async def delete(query: rpc.DeleteRecordsQuery) -> rpc.OffsetResult:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            return rpc.OffsetResult(await partition.delete_records(query.offset, deadline_s, deadline_s))

        return rpc.ListOffsetsResponse(await _run_queries(request.queries, delete, rpc.OffsetResult))

    async def _describe_logs(self, request: rpc.DescribeLogsRequest) -> rpc.DescribeLogsResponse:
        topic_ids = set(request.topic_ids or ())
        hosted = self._manager.partitions.items()
        partitions = [one for (topic_id, _), one in hosted if request.topic_ids is None or topic_id in topic_ids]
        return rpc.DescribeLogsResponse(
            [
                partition.describe_log(log, partition.directory)
                async for partition in in_steps(partitions)
                if (log := partition.log) is not None
            ]
        )

    async def _describe_producers(self, request: rpc.DescribeProducersRequest) -> rpc.DescribeProducersResponse:
        async def describe(query: rpc.ProducerQuery) -> rpc.ProducerResult:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            partition.leader_log()
            next_sequence, end_offset = partition.unified_log.producers.position(query.producer_id)
            if end_offset > partition.high_watermark:
                # The next leader may lack these records, so the caller must not skip them yet.
                raise NotEnoughReplicas(
                    f"Producer {query.producer_id} has uncommitted records in partition {partition}."
                )
            entry = partition.unified_log.producers.entries.get(query.producer_id)
            epoch = -1 if entry is None else entry.producer_epoch
            return rpc.ProducerResult(next_sequence, producer_epoch=epoch)

        return rpc.DescribeProducersResponse(await _run_queries(request.queries, describe, rpc.ProducerResult))

    async def _measure(self, request: rpc.MeasureRequest) -> rpc.MeasureResponse:
        splits = max(1, min(request.splits, MAX_SPLITS_PER_RESPONSE // max(1, len(request.queries))))

        async def measure(query: rpc.RangeQuery) -> rpc.MeasureResult:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            return await _measure_range(partition, query, splits)

        return rpc.MeasureResponse(await _run_queries(request.queries, measure, rpc.MeasureResult))

    async def _find_written(self, request: rpc.FindWrittenRequest) -> rpc.IntervalsResponse:
        async def find(query: rpc.WrittenQuery) -> rpc.IntervalsResult:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            partition.leader_log()
            end = partition.high_watermark
            aborted = partition.read_bounds(FetchIsolation.TXN_COMMITTED).aborted
            unstable = partition.unified_log.producers.transactions.unstable or ()
            undecided = [one.producer_id for one in unstable if one.marker_offset >= end]
            return await _find_intervals(
                partition,
                query.offset,
                end,
                lambda reader, start, stop: reader.find_written(query.first, query.last, start, stop),
                partial(_written_batches, query, aborted, undecided),
            )

        return rpc.IntervalsResponse(await _run_queries(request.queries, find, rpc.IntervalsResult))

    async def _find_gaps(self, request: rpc.FindGapsRequest) -> rpc.IntervalsResponse:
        async def find(query: rpc.RangeQuery) -> rpc.IntervalsResult:
            partition = self._manager.get_partition(query.topic_id, query.partition)
            partition.leader_log()
            bounds = partition.read_bounds(FetchIsolation.of_consumer(query.read_committed))
            end = min(query.end, bounds.limit, partition.last_marker_offset + 1)
            select = partial(_gap_batches, bounds.aborted)
            return await _find_intervals(partition, query.start, end, RemoteLogReader.find_gaps, select)

        return rpc.IntervalsResponse(await _run_queries(request.queries, find, rpc.IntervalsResult))


async def _run_queries[Query, Result](
    queries: Sequence[Query], run: Callable[[Query], Awaitable[Result]], result_type: Callable[..., Result]
) -> list[Result]:
    """Returns the result of each query. The error of one query does not affect the others."""

    async def run_one(query: Query) -> Result:
        try:
            return await run(query)
        except RayQueueError as error:
            return result_type(error=error.code, message=str(error))

    return await map_in_steps(run_one, queries)


def _look_up[Result](
    lookups: list[Callable[[], Result] | RayQueueError], result_type: Callable[..., Result]
) -> list[Result]:
    results = []
    for lookup in lookups:
        try:
            if isinstance(lookup, RayQueueError):
                raise lookup.with_traceback(None)
            results.append(lookup())
        except RayQueueError as error:
            results.append(result_type(error=error.code, message=str(error)))
    return results


async def _measure_range(partition: Partition, query: rpc.RangeQuery, splits: int) -> rpc.MeasureResult:
    partition.leader_log()
    bounds = partition.read_bounds(FetchIsolation.of_consumer(query.read_committed))
    end = min(query.end, bounds.limit)
    last_marker_offset = partition.last_marker_offset

    def measure_remote(reader: RemoteLogReader, start: int, stop: int) -> rpc.MeasureResult:
        if start >= end:
            return rpc.MeasureResult([start], [0], [0])
        points = reader.measure(start, min(stop, end), splits)
        return rpc.MeasureResult(*points, _column_widths(reader.read(start), start, stop))

    def measure_local(log: Log, start: int) -> rpc.MeasureResult:
        if start >= end:
            return rpc.MeasureResult([start], [0], [0])
        points = log.measure(start, end, splits, bounds.aborted if last_marker_offset >= start else None)
        return rpc.MeasureResult(*points, _column_widths(log, start, bounds.limit))

    remote, local = await search_both(partition, max(query.start, bounds.log_start), measure_remote, measure_local)
    if remote is None:
        return local
    offsets = remote.offsets + local.offsets[1:]
    records = remote.records + [remote.records[-1] + count for count in local.records[1:]]
    sizes = remote.sizes + [remote.sizes[-1] + size for size in local.sizes[1:]]
    targets = np.arange(splits) * (sizes[-1] / splits)
    chosen = sorted({*np.searchsorted(sizes, targets).tolist(), len(sizes) - 1})
    offsets, records, sizes = ([values[row] for row in chosen] for values in (offsets, records, sizes))
    return rpc.MeasureResult(offsets, records, sizes, local.widths or remote.widths)


def _column_widths(log: BatchSource, offset: int, high_watermark: int) -> dict[str, float]:
    """Returns the bytes per record of each stored column, in the first records from `offset` on."""
    while (found := log.read(offset, _SAMPLE_BYTES, high_watermark)) is not None:
        current = log.schemas.current
        layout = first_layout(unpack_entries(found.entries))
        schema = log.schemas.version(layout.schema_version)
        run = schema.conversion(RunDecoder, layout.attributes, None).read(found.data, found.entries)
        if run.batches:
            rows = pa.Table.from_batches(run.batches)
            sources = projection(schema, layout.attributes & OPTIONAL_COLUMNS, current, None).sources
            return {name: rows.column(stored).nbytes / rows.num_rows for name, stored in sources.items()}
        offset = run.next_offset
    return {}


def _written_batches(
    query: rpc.WrittenQuery, aborted: AbortedTransactions, undecided: list[int], entries: Entries
) -> BatchMask:
    """Selects the batches of a write. `undecided` has the ids of the producers without a committed marker."""
    producer_ids = entries["producer_id"]
    # A batch without records is a marker, or a placeholder for batches that compaction has removed.
    written: BatchMask = (producer_ids >= query.first) & (producer_ids <= query.last) & (entries["record_count"] > 0)
    if query.read_committed:
        written &= ~aborted.mask(entries) & ~np.isin(producer_ids, undecided)
    return written


def _gap_batches(aborted: AbortedTransactions, entries: Entries) -> BatchMask:
    is_marker: BatchMask = entries["attributes"] & CONTROL_BATCH != 0
    return is_marker | aborted.mask(entries)


async def _find_intervals(
    partition: Partition,
    offset: int,
    end: int,
    find_remote: Callable[[RemoteLogReader, int, int], Iterator[tuple[list[Interval], int]]],
    select: Callable[[Entries], BatchMask],
) -> rpc.IntervalsResult:
    """Returns the selected offsets between `offset` and `end`, or the first part of a long result."""

    def search_remote(reader: RemoteLogReader, start: int, stop: int) -> rpc.IntervalsResult:
        intervals: list[Interval] = []
        for count, (found, next_offset) in enumerate(find_remote(reader, start, max(start, min(stop, end))), 1):
            intervals += found
            if count >= MAX_SEARCHED_ROW_GROUPS or len(intervals) >= MAX_INTERVALS:
                return rpc.IntervalsResult(intervals, next_offset)
        return rpc.IntervalsResult(intervals)

    remote, local = await search_both(partition, offset, search_remote, partial(_find_local_intervals, select, end))
    if remote is None or remote.next_offset >= 0:
        return remote or local
    return rpc.IntervalsResult(remote.intervals + local.intervals, local.next_offset)


def _find_local_intervals(
    select: Callable[[Entries], BatchMask], end: int, log: Log, start: int
) -> rpc.IntervalsResult:
    intervals: list[tuple[int, int]] = []
    searched = 0
    for entries in log.entries_from(start) if start < end else ():
        next_offset = int(entries["base_offset"][0])
        if next_offset >= end:
            break
        if searched >= MAX_SEARCHED_BATCHES or len(intervals) >= MAX_INTERVALS:
            return rpc.IntervalsResult(intervals, next_offset)
        searched += len(entries)
        for first, stop in _adjacent_ranges(entries[select(entries) & (entries["base_offset"] < end)], start, end):
            if intervals and intervals[-1][1] == first:
                intervals[-1] = intervals[-1][0], stop
            else:
                intervals.append((first, stop))
    return rpc.IntervalsResult(intervals)


def _adjacent_ranges(matching: Entries, start: int, end: int) -> list[tuple[int, int]]:
    if not len(matching):
        return []
    starts = np.maximum(matching["base_offset"], start)
    ends = np.minimum(matching["last_offset"] + 1, end)
    gaps = np.flatnonzero(starts[1:] != ends[:-1])
    first = np.concatenate([[0], gaps + 1])
    last = np.concatenate([gaps, [len(matching) - 1]])
    return list(zip(starts[first].tolist(), ends[last].tolist(), strict=True))
