"""A replica's access to the part of its partition that is in the object store (KIP-405).

The store can be slow or down, and that must not affect the local log. These reads therefore have their own threads.
They never count as disk operations, so they never make a replica leave the ISR.

A fetch does not wait for the store. It starts the download of a row group, continues with its other partitions, and is
woken when the row group is in memory.
"""

# Decision: A batch from the store has the leader epoch -1. A manifest keeps only the epoch of its writer.
# Reason: A Kafka consumer uses the epoch of a batch to detect a truncation. The store has only committed records, and a
#   leader whose log ends before them continues at their end.
# Cost: `ListOffsets` reports the current epoch for an offset in the store.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from rayqueue.common.format.tiered.manifests import RemoteTopic
from rayqueue.common.format.tiered.reader import MetadataCache, RemoteBatches, RemoteLogReader
from rayqueue.common.format.tiered.store import ObjectMissing
from rayqueue.common.protocol.tiering import expired_copy_error
from rayqueue.errors import CorruptRemoteObject, OffsetOutOfRange, RayQueueError, RemoteStorageError
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.expiring_cache import ExpiringCache
from rayqueue.server.replication.partition_state import PartitionState, RemoteState

logger = logging.getLogger(__name__)


MAX_CACHED_BYTES = 256 << 20
CACHE_LIFETIME_S = 10.0
READ_TIMEOUT_S = 20.0
REFRESH_POLL_INTERVAL_S = 0.02
# For this time, the readers of an offset receive the error of its last download instead of starting another one.
FAILURE_LIFETIME_S = 1.0
# `status` reports a failed read for this time, unless a later read succeeds.
PROBLEM_LIFETIME_S = 60.0


class RemoteCache:
    """What the partitions of a replica actor keep of the store."""

    def __init__(self, context: ReplicaContext) -> None:
        self.metadata = MetadataCache()
        # A value is the function that makes its partition forget the row group.
        self.row_groups = ExpiringCache[Callable[[], object]](
            context, MAX_CACHED_BYTES, CACHE_LIFETIME_S, on_expiry=lambda forget: forget()
        )


class RemoteLog:
    """Reads the tiered records of one partition. All methods must be called on the event loop.

    Attributes:
        reads_awaiting_refresh: The number of reads of a read-only partition that need an object which the owner has
            deleted. The broker notices them, and moves the topic on to the owner's newest manifests.
    """

    def __init__(self, context: ReplicaContext, partition: PartitionState, cache: RemoteCache) -> None:
        self.reads_awaiting_refresh = 0
        self._context = context
        self._partition = partition
        self._cache = cache
        self._row_groups: dict[int, RemoteBatches] = {}  # By their first offset.
        self._downloads: dict[int, asyncio.Task[RemoteBatches | RayQueueError]] = {}  # By the requested offset.
        self._problem = "", 0.0

    @property
    def problem(self) -> str:
        """The reason why the last read has failed, or ""."""
        problem, until_s = self._problem
        return problem if self._context.loop.time() < until_s else ""

    async def query[T](self, read: Callable[[RemoteLogReader], T], timeout_s: float = READ_TIMEOUT_S) -> T:
        """Runs a function with a reader of the current manifest, on the pool for the store.

        Raises:
            OffsetOutOfRange: The partition has nothing in the store.
            RemoteStorageError: The store has failed, or did not respond in time.
            CorruptRemoteObject: An object is missing or corrupt.
        """
        partition = self._partition
        context = self._context

        def run(uri: str, sequence: int) -> T:
            topic = RemoteTopic.open(uri)
            schemas = partition.topic.schemas
            return read(RemoteLogReader(topic, partition.key[1], sequence, schemas, self._cache.metadata))

        while True:
            remote = partition.remote
            if remote is None or not remote.pointer.sequence:
                raise OffsetOutOfRange(f"Partition {partition} has no records in the object store.")
            running = context.loop.run_in_executor(context.remote_pool, run, remote.uri, remote.pointer.sequence)
            try:
                if not (await asyncio.wait([running], timeout=timeout_s))[0]:
                    raise RemoteStorageError(f"Failed to read from {remote.uri} within {timeout_s:g} s.")
                result = running.result()
            except (CorruptRemoteObject, RemoteStorageError) as error:
                if isinstance(error, ObjectMissing) and remote.is_read_only:
                    if not remote.follows_owner:  # The broker reports this in the status.
                        raise expired_copy_error(partition.topic.name, remote.uri) from error
                    await self._await_refresh(remote, timeout_s)
                if isinstance(error, CorruptRemoteObject) and partition.remote != remote:
                    continue  # A merge or retention may have deleted the object.
                if str(error) != self.problem:
                    logger.warning("Partition %s: %s", partition, error)
                self._problem = str(error), context.loop.time() + PROBLEM_LIFETIME_S
                raise
            finally:
                running.cancel()
            self._problem = "", 0.0
            return result

    async def _await_refresh(self, remote: RemoteState, timeout_s: float) -> None:
        """Waits until the partition has moved on from `remote`, if the owner has written a newer manifest.

        Raises:
            RemoteStorageError: The partition has not moved on in time. A consumer tries again.
        """
        loop = self._context.loop
        journal = RemoteTopic.open(remote.uri).manifests(self._partition.key[1])
        deadline_s = loop.time() + timeout_s
        sequences = await loop.run_in_executor(self._context.remote_pool, journal.sequences)
        if max(sequences, default=0) <= remote.pointer.sequence:
            return
        self.reads_awaiting_refresh += 1
        try:
            while self._partition.remote == remote:
                if loop.time() >= deadline_s:
                    raise RemoteStorageError(f"Partition {self._partition} is behind the manifests in {remote.uri}.")
                await asyncio.sleep(REFRESH_POLL_INTERVAL_S)
        finally:
            self.reads_awaiting_refresh -= 1

    def prepare(self, offset: int, on_ready: Callable[[], None]) -> bool:
        """Returns whether `row_group` would end immediately. Otherwise it calls `on_ready` when that is the case."""
        if self._cached(offset) is not None or (download := self._download(offset)).done():
            return True
        download.add_done_callback(lambda _: on_ready())
        return False

    async def row_group(self, offset: int, local_start_offset: int) -> RemoteBatches:
        """Returns the row group with an offset, and starts to download the next one. See `query` for the errors."""
        found: RemoteBatches | RayQueueError | None = self._cached(offset)
        if found is None:
            found = await asyncio.shield(self._download(offset))
        if isinstance(found, RayQueueError):
            raise found.with_traceback(None)
        if found.end_offset < local_start_offset and self._cached(found.end_offset) is None:
            self._download(found.end_offset)
        return found

    def _cached(self, offset: int) -> RemoteBatches | None:
        return next((one for one in self._row_groups.values() if one.start_offset <= offset < one.end_offset), None)

    def _download(self, offset: int) -> asyncio.Task[RemoteBatches | RayQueueError]:
        if offset not in self._downloads:
            self._downloads[offset] = self._context.spawn(self._run_download(offset))
        return self._downloads[offset]

    async def _run_download(self, offset: int) -> RemoteBatches | RayQueueError:
        try:
            found = await self.query(lambda reader: reader.read(offset))
        except RayQueueError as error:
            self._context.loop.call_later(FAILURE_LIFETIME_S, self._downloads.pop, offset)
            return error.with_traceback(None)
        del self._downloads[offset]
        first = found.start_offset
        self._cache.row_groups.put((self, first), partial(self._row_groups.pop, first), found.size)
        self._row_groups[first] = found
        return found
