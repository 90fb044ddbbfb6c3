"""The handlers for the native RPCs of share consumers and queues at a replica actor."""

from __future__ import annotations

from time import perf_counter

from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol import share as rpc
from rayqueue.common.security.quotas import QuotaType
from rayqueue.errors import ProtocolError
from rayqueue.server.network.native import NativeSession
from rayqueue.server.network.quotas import to_throttle_ms
from rayqueue.server.network.server import Server
from rayqueue.server.replication.partition import Partition
from rayqueue.server.share.manager import MAX_WAIT_S, Encoded, FetchParams, SharePartitionManager, ShareSession


class ShareApis:
    """Registers the RPCs with the server of a replica actor."""

    def __init__(self, manager: SharePartitionManager, server: Server) -> None:
        self._manager = manager
        self._fetch_durations = server.request_durations[rpc.SHARE_FETCH.name]
        server.register_callback(rpc.SHARE_FETCH, self._start_fetch)
        server.register_callback(rpc.CANCEL_SHARE_FETCH, self._cancel_fetch)
        server.register_with_caller(rpc.SHARE_ACKNOWLEDGE, self._acknowledge)
        server.register(rpc.QUEUE_SIZE, self._queue_size)
        server.register(rpc.PURGE_QUEUE, self._purge_queue)
        server.register_with_caller(rpc.HOLD_QUEUES, self._hold_queues)

    def _start_fetch(
        self, native: NativeSession, correlation_id: int, request: rpc.ShareFetchRequest, _: list[Buffer]
    ) -> None:
        if request.min_records < 1 or (request.min_records > 1 and not request.provisional):
            raise ProtocolError("min_records must be 1, or more for a provisional fetch.")
        if 0 < request.max_records < request.min_records:
            raise ProtocolError("min_records must not exceed max_records.")
        connection = native.connection
        quotas = connection.throttle.quotas
        if request.max_records and quotas and (delay_s := quotas.delay_s(QuotaType.FETCH)):
            # The member waits instead of the connection, which must keep reading its acknowledgements and renewals.
            lock_duration_ms = self._manager.lock_duration_ms(request.group_id)
            response = rpc.ShareFetchResponse([], [], False, lock_duration_ms, to_throttle_ms(delay_s))
            native.respond(rpc.SHARE_FETCH, correlation_id, response)
            return
        session = self._manager.open_session(connection, request.group_id, request.member_id)
        connection.request_started()
        connection.turns.start_handler(self._fetch(native, session, correlation_id, request), connection.request_bytes)

    async def _fetch(
        self, native: NativeSession, session: ShareSession, correlation_id: int, request: rpc.ShareFetchRequest
    ) -> None:
        connection = session.connection
        started_s = perf_counter()
        params = FetchParams(
            max_records=request.max_records,
            max_bytes=request.max_bytes,
            max_wait_s=request.max_wait_ms / 1000,
            min_records=request.min_records,
            provisional=request.provisional,
            single_topic=True,
            number=request.number,
            batch_wait_ms=request.batch_wait_ms,
            held=None if request.held is None else {one.partition: one.ranges for one in request.held},
        )
        try:
            result = await self._manager.fetch(session, request.partitions, params, _as_stored)
        finally:
            connection.request_finished()
        parts = [
            rpc.SharePart(share.key, batches.entries, batches.decompressed_size, records.delivery_count)
            for share, records, batches in result.deliveries
        ]
        errors = [rpc.PartitionError(key, error.code, str(error)) for key, error in result.errors.items()]
        config = self._manager.group_config(request.group_id)
        response = rpc.ShareFetchResponse(parts, errors, result.has_records, config.share_record_lock_duration_ms)
        response.time_limit_ms = config.share_record_time_limit_ms
        response.withheld = result.withheld
        native.respond(rpc.SHARE_FETCH, correlation_id, response, [one.data.data for one in result.deliveries])
        self._fetch_durations.observe(perf_counter() - started_s)

    def _cancel_fetch(
        self, native: NativeSession, _: int, request: rpc.CancelShareFetchRequest, __: list[Buffer]
    ) -> None:
        session = self._manager.find_session(request.group_id, request.member_id)
        if session is not None and session.connection is native.connection and request.number in session.waiting:
            session.waiting[request.number].cancel()

    async def _acknowledge(
        self, native: NativeSession, request: rpc.ShareAcknowledgeRequest
    ) -> rpc.ShareAcknowledgeResponse:
        if sum(map(len, request.calls)) > rpc.MAX_ACKNOWLEDGEMENTS:
            raise ProtocolError(f"One request can acknowledge at most {rpc.MAX_ACKNOWLEDGEMENTS} ranges.")
        session = self._manager.open_session(native.connection, request.group_id, request.member_id)
        errors = await self._manager.acknowledge(session, request.partition, request.calls, request.sequence)
        return rpc.ShareAcknowledgeResponse(
            [0 if error is None else error.code for error in errors],
            ["" if error is None else str(error) for error in errors],
            self._manager.lock_duration_ms(request.group_id),
        )

    async def _queue_size(self, request: rpc.QueueSizeRequest) -> rpc.QueueSizeResponse:
        queue = self._manager.queue(request.topic_id)
        max_wait_s = min(request.max_wait_ms / 1000, MAX_WAIT_S)
        if request.until_empty:
            return await queue.wait_until_empty(max_wait_s)
        return await queue.size(request.room, max_wait_s)

    async def _purge_queue(self, request: rpc.PurgeQueueRequest) -> rpc.PurgeQueueResponse:
        return rpc.PurgeQueueResponse(await self._manager.queue(request.topic_id).purge())

    async def _hold_queues(self, native: NativeSession, request: rpc.HoldQueuesRequest) -> rpc.HoldQueuesResponse:
        max_wait_s = min(request.max_wait_ms / 1000, MAX_WAIT_S)
        return rpc.HoldQueuesResponse(await self._manager.holds.hold(native.connection, request.topic_ids, max_wait_s))


async def _as_stored(_: Partition, batches: LogSlice, __: int) -> Encoded[LogSlice]:
    return Encoded(batches, batches.decompressed_size, batches.next_offset)
