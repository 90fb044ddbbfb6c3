"""The RPCs with which a broker reads the records that it uploads, and stops the writes before a shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from rayqueue.common.format import codec
from rayqueue.common.format.batch_header import ENTRY_SIZE, entry_at
from rayqueue.common.protocol import tiering as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.errors import CorruptRecord
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.network.server import Server
from rayqueue.server.replication.partition import FetchIsolation
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.retention import size_between


class UploadApis:
    """Handles these requests for one replica actor."""

    def __init__(self, manager: ReplicaManager, clean_up_queues: Callable[[], Awaitable[None]]) -> None:
        self._clean_up_queues = clean_up_queues
        self._manager = manager

    def register(self, server: Server) -> None:
        """Starts to serve the requests."""
        server.register(rpc.DESCRIBE_UPLOADS, self.describe_uploads)
        server.register(rpc.READ_FOR_UPLOAD, self.read_for_upload)
        server.register(rpc.PREPARE_SHUTDOWN, self.prepare_shutdown)

    async def describe_uploads(self, _: Empty) -> rpc.DescribeUploadsResponse:
        """Describes the tiered partitions that this process leads."""
        context = self._manager.context
        statuses = []
        outdated_topics = set()
        async for partition in in_steps(self._manager.partitions.values()):
            if partition.remote is None or partition.leader is None or (log := partition.log) is None:
                continue
            if not partition.remote.is_read_only:
                limit = partition.read_bounds(FetchIsolation.TXN_COMMITTED).limit
                pending = size_between(log, partition.remote.pointer.end_offset, limit)
                statuses.append(
                    rpc.UploadStatus(*partition.key, partition.leader_epoch, log.start_offset, limit, pending)
                )
            elif partition.remote_log.reads_awaiting_refresh:
                outdated_topics.add(partition.topic.topic_id)
        is_disk_low = await context.loop.run_in_executor(context.read_pool, context.disk_space.is_low)
        return rpc.DescribeUploadsResponse(statuses, is_disk_low, sorted(outdated_topics))

    async def prepare_shutdown(self, request: rpc.PrepareShutdownRequest) -> rpc.PrepareShutdownResponse:
        """Stops the writes to tiered partitions, and returns the ends of those that this process leads."""
        context = self._manager.context
        ends = []
        context.shutdown_until_s = context.loop.time() + request.duration_ms / 1000
        if request.cleans_up:  # The end of the request must not interrupt an operation on the disk.
            await asyncio.shield(asyncio.gather(self._manager.clean_up(), self._clean_up_queues()))
        async for partition in in_steps(self._manager.partitions.values()):
            if partition.remote is not None and partition.leader is not None and (log := partition.log) is not None:
                ends.append(rpc.PartitionEnd(*partition.key, partition.leader_epoch, log.end_offset))
        return rpc.PrepareShutdownResponse(ends=ends)

    async def read_for_upload(self, request: rpc.ReadForUploadRequest) -> rpc.ReadForUploadResponse:
        """Reads batches and checks them, so that a replica with a corrupt batch resigns as it does for a consumer."""
        partition = self._manager.get_partition(request.topic_id, request.partition)
        partition.leader_for_follower(request.leader_epoch)
        bounds = partition.read_bounds(FetchIsolation.TXN_COMMITTED)

        def read(log: Log) -> rpc.ReadForUploadResponse:
            found = log.read(request.offset, request.max_bytes, bounds.limit)
            if found is None:
                return rpc.ReadForUploadResponse()
            found = bounds.aborted.remove_from(found, log.schemas)
            if (intact := codec.count_intact_batches(found.data, found.entries)) < len(found.entries) // ENTRY_SIZE:
                offset = entry_at(found.entries, intact).base_offset
                raise CorruptRecord(f"The batch at offset {offset} is corrupt.", offset=offset)
            return rpc.ReadForUploadResponse(found.entries, bytes(found.data), found.base_offset, found.next_offset)

        return await partition.read_log(read)
