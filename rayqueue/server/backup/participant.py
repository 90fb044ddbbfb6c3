"""A replica actor's part in a backup: it holds its high watermarks, pins its logs and uploads their batches."""

# Decision: Unlike tiered storage, the backup does not send the batches to the broker's process.
# Reason: The batches need no conversion. Reading, checking, compressing and sending them mostly runs without the
#   interpreter's lock.
# Cost: Each replica actor writes a separate object, and needs about 100 MB while it uploads a backlog.

from __future__ import annotations

import asyncio
import secrets
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import google_crc32c

from rayqueue.common.format import codec
from rayqueue.common.format.backup import (
    SLICE_HEADER,
    BackupStore,
    Extent,
    PartitionKey,
    Piece,
    SegmentTimes,
    object_name,
)
from rayqueue.common.format.batch_header import ENTRY_SIZE, entry_at
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.tiered.manifests import check_marker
from rayqueue.common.format.tiered.store import DirectoryStore
from rayqueue.common.protocol import backup as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.errors import BrokerNotAvailable, CorruptRecord, NotLeaderOrFollower, RequestTimeout, StorageError
from rayqueue.server.backup.compression import pack_slice
from rayqueue.server.backup.cut import gather_all
from rayqueue.server.network.server import Server
from rayqueue.server.replication.leader import Leader
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.partition_state import NO_EPOCH
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.storage.pin import LogPin

PREPARE_WAIT_S = 1.0
PREPARE_POLL_INTERVAL_S = 0.005
# One request writes this many objects at the same time, which bounds the memory of a backup.
OBJECTS_PER_REQUEST = 4
# It counts plain bytes, so that compression makes neither a request nor the restore of a piece take longer.
OBJECT_BYTES = 16 << 20
READ_BYTES = 1 << 20
# Each removed segment that a pin keeps needs two file descriptors.
MAX_KEPT_SEGMENTS = 256
# The pins end after this time without a request, because the coordinator must have failed.
PIN_TIMEOUT_S = 30.0
DISK_CHECK_INTERVAL_S = 0.1


class _PinnedLog(NamedTuple):
    partition: Partition
    pin: LogPin
    producers: ProducerStateManager


@dataclass
class _Hold:
    """A running hold, and the response to its release."""

    started_s: float
    timer: asyncio.TimerHandle
    response: rpc.ReleaseResponse


@dataclass
class _Cut:
    """The cut in which the actor takes part.

    Attributes:
        awaited: The end of each leader's log at the preparation.
        expires_s: The time of the loop at which the pins end, unless an upload is running.
    """

    request: rpc.PrepareCutRequest
    expires_s: float
    awaited: dict[Leader, int] = field(default_factory=dict)
    hold: _Hold | None = None
    logs: dict[PartitionKey, _PinnedLog] = field(default_factory=dict)
    is_uploading: bool = False


class BackupParticipant:
    """Serves the requests of the coordinator's cuts, one cut at a time. It must be used on the loop.

    Args:
        manager: The actor's partitions.
        open_store: Returns the store at a URI.
        random_id: Returns 64 random bits.
    """

    def __init__(
        self,
        manager: ReplicaManager,
        open_store: Callable[[str], BackupStore] = BackupStore.open,
        random_id: Callable[[], int] = lambda: secrets.randbits(64),
    ) -> None:
        self._manager = manager
        self._context = manager.context
        self._open_store = open_store
        self._random_id = random_id
        self._cut: _Cut | None = None
        self._upload_slot = asyncio.Lock()  # The uploads of an abandoned cut can still be waiting for the store.

    def register(self, server: Server) -> None:
        """Starts to serve the requests."""
        server.register(rpc.PREPARE_CUT, self.prepare)
        server.register(rpc.HOLD_CUT, self.hold)
        server.register(rpc.RELEASE_CUT, self.release)
        server.register(rpc.UPLOAD_CUT, self.upload)
        server.register(rpc.END_CUT, self.end)

    def _current(self, cut_id: int) -> _Cut:
        if self._cut is None or self._cut.request.cut_id != cut_id:
            raise BrokerNotAvailable(f"Broker {self._context.broker_id} has abandoned the cut.")
        return self._cut

    def _led_partitions(self) -> list[Partition]:
        """Returns the partitions that this process leads according to its metadata."""
        self._manager.check_serving()
        broker_id = self._context.broker_id
        return [partition for partition in self._manager.partitions.values() if partition.record.leader == broker_id]

    # The cut

    async def prepare(self, request: rpc.PrepareCutRequest) -> Empty:
        """Handles `PrepareCut`. Raises a `RayQueueError` if a hold would be in vain."""
        loop = self._context.loop
        self._end_cut()
        cut = _Cut(request, loop.time() + PIN_TIMEOUT_S)
        self._cut = cut
        deadline_s = loop.time() + PREPARE_WAIT_S
        waiting = self._led_partitions()
        for partition in waiting:
            if partition.leader is not None and partition.log is not None:
                cut.awaited[partition.leader] = partition.log.end_offset
        while True:
            waiting = [partition for partition in waiting if not self._is_prepared(cut, partition)]
            if not waiting or loop.time() >= deadline_s:
                break
            await asyncio.sleep(PREPARE_POLL_INTERVAL_S)
        for partition in waiting:
            if not _knows_high_watermark(partition):
                reason = partition.problem or "It is opening its log, or too few of its replicas are in sync."
                raise NotLeaderOrFollower(f"The leader of partition {partition} is not ready. {reason}")
        return Empty()

    def _is_prepared(self, cut: _Cut, partition: Partition) -> bool:
        if partition.closed is not None or partition.record.leader != self._context.broker_id:
            return True
        return _knows_high_watermark(partition) and self._is_complete(cut, partition)

    def _is_complete(self, cut: _Cut, partition: Partition) -> bool:
        """Returns whether a leader has committed everything that the cut must contain."""
        leader = partition.leader
        log = partition.log
        assert leader is not None and log is not None
        if cut.request.seal:
            is_sealed = self._context.backup.seal == cut.request.seal
            return is_sealed and partition.high_watermark == log.end_offset and not leader.running_deletions
        if cut.request.awaits_commits:
            return partition.high_watermark >= cut.awaited.get(leader, 0)
        return True

    def hold(self, request: rpc.HoldRequest) -> Empty:
        """Handles `HoldCut`. It does not yield to the loop, so everything that it records is from one moment."""
        context = self._context
        cut = self._current(request.cut_id)
        partitions = self._led_partitions()
        response = rpc.ReleaseResponse([], [], 0.0)
        timer = context.loop.call_later(request.limit_ms / 1000, self._end_hold, cut)
        cut.hold = _Hold(context.loop.time(), timer, response)
        context.hold_watermarks()
        slots = threading.Semaphore(MAX_KEPT_SEGMENTS)
        for partition in partitions:
            if _knows_high_watermark(partition):
                response.logs.append(self._pin(cut, partition, slots))
            elif partition.leader_epoch != NO_EPOCH:
                response.unready.append(partition.key)
        context.spawn(self._watch_pins(cut))
        return Empty()

    def _pin(self, cut: _Cut, partition: Partition, slots: threading.Semaphore) -> rpc.HeldLog:
        log = partition.log
        assert log is not None
        compacted_offset = log.compacted_offset  # It rises after segments are replaced, so it is read before the pin.
        pin = log.pin(slots)
        cut.logs[partition.key] = _PinnedLog(partition, pin, partition.unified_log.producers)
        # The start and the horizon rise before segments disappear, so they must be read after the pin has begun.
        return rpc.HeldLog(
            *partition.key,
            leader_epoch=partition.leader_epoch,
            start_offset=log.start_offset,
            high_watermark=partition.high_watermark,
            tombstone_horizon=log.tombstone_horizon,
            size=sum(segment.size + segment.batch_count * ENTRY_SIZE for segment in pin.segments),
            is_complete=self._is_complete(cut, partition),
            segments=tuple(SegmentTimes(one.base_offset, one.created_ms, one.appended_ms) for one in pin.segments),
            compacted_offset=compacted_offset,
        )

    def release(self, request: rpc.CutRequest) -> rpc.ReleaseResponse:
        """Handles `ReleaseCut`. Raises `RequestTimeout` if the hold has reached its limit."""
        cut = self._current(request.cut_id)
        hold = cut.hold
        if hold is None:
            raise RequestTimeout(
                f"Broker {self._context.broker_id} has ended its hold, because another process responded too slowly. "
                "Check the load of the nodes."
            )
        hold.response.held_ms = (self._context.loop.time() - hold.started_s) * 1000
        self._end_hold(cut)
        return hold.response

    def _end_hold(self, cut: _Cut) -> None:
        if cut.hold is not None:
            cut.hold.timer.cancel()
            cut.hold = None
            self._context.release_watermarks()

    def end(self, request: rpc.CutRequest) -> Empty:
        """Handles `EndCut`."""
        if self._cut is not None and self._cut.request.cut_id == request.cut_id:
            self._end_cut()
        return Empty()

    def _end_cut(self) -> None:
        cut = self._cut
        self._cut = None
        if cut is not None:
            self._end_hold(cut)
            for pinned in cut.logs.values():
                pinned.pin.end("The cut has ended.")

    async def _watch_pins(self, cut: _Cut) -> None:
        """Ends the pins of an abandoned cut, and those that keep deleted records on a full disk."""
        loop = self._context.loop
        while self._cut is cut:
            if not cut.is_uploading and loop.time() >= cut.expires_s:
                self._end_cut()
                return
            pins = [pinned.pin for pinned in cut.logs.values() if pinned.pin.uses_space]
            if pins and (reason := await loop.run_in_executor(self._context.read_pool, self._describe_full_disk)):
                for pin in pins:
                    pin.end(reason)
            await asyncio.sleep(DISK_CHECK_INTERVAL_S)

    def _describe_full_disk(self) -> str:
        try:
            if not self._context.disk_space.is_low():
                return ""
        except StorageError as error:
            return str(error)
        return f"The disk of broker {self._context.broker_id} is too full to keep deleted records until their upload."

    # The upload

    async def upload(self, request: rpc.UploadRequest) -> rpc.UploadResponse:
        """Handles `UploadCut`.

        Raises:
            RayQueueError: The store has failed, a pin has ended, or a batch is corrupt.
        """
        cut = self._current(request.cut_id)
        wanted = {(log.topic_id, log.partition): log for log in request.logs}
        for key, pinned in list(cut.logs.items()):
            if key not in wanted:
                cut.logs.pop(key).pin.end("The log has been uploaded.")
            elif wanted[key].ranges:
                pinned.pin.release_before(wanted[key].ranges[0][0])
        cut.is_uploading = True
        try:
            async with self._upload_slot:
                return await self._write_objects(cut, request)
        except _CorruptBatch as error:
            # A replica with a corrupt copy resigns, so that the next cut reads another one.
            await cut.logs[error.key].partition.verify(error.cause.offset or 0)
            raise error.cause from None
        finally:
            cut.is_uploading = False
            cut.expires_s = self._context.loop.time() + PIN_TIMEOUT_S

    async def _write_objects(self, cut: _Cut, request: rpc.UploadRequest) -> rpc.UploadResponse:
        loop = self._context.loop
        pool = self._context.backup_pool
        store = await loop.run_in_executor(pool, self._checked_store, request.uri)
        parts = _parts(request.logs, cut.logs, await self._snapshot_producers(cut, request))
        response = rpc.UploadResponse()
        writes = []
        try:
            for _ in range(OBJECTS_PER_REQUEST):
                name = object_name(request.sequence, self._random_id(), "data")
                data = await loop.run_in_executor(pool, _pack_object, name, parts, response)
                if not data:
                    break
                writes.append(loop.run_in_executor(pool, store.create, name, data))
        except StorageError:
            await asyncio.gather(*writes, return_exceptions=True)
            raise
        await gather_all(writes)
        return response

    def _checked_store(self, uri: str) -> BackupStore:
        backups = self._open_store(uri)
        if isinstance(backups.store, DirectoryStore):  # A write to an empty mount point would succeed.
            check_marker(backups.store)
        return backups

    async def _snapshot_producers(self, cut: _Cut, request: rpc.UploadRequest) -> dict[PartitionKey, bytes]:
        """Returns the wanted producer states, up to the size of one object."""
        snapshots = {}
        size = 0
        for log in request.logs:
            if log.producers_offset is not None and size < OBJECT_BYTES:
                key = log.topic_id, log.partition
                snapshots[key] = cut.logs[key].producers.snapshot(log.producers_offset)
                size += len(snapshots[key])
                await asyncio.sleep(0)
        return snapshots


def _knows_high_watermark(partition: Partition) -> bool:
    """Returns whether a replica leads, and has committed everything that an earlier leader may have (KIP-207)."""
    leader = partition.leader
    return leader is not None and partition.high_watermark >= leader.tracker.epoch_start_offset


# Building objects. These functions block.


class _CorruptBatch(StorageError):
    """A pinned log is corrupt. This error does not leave the module."""

    def __init__(self, key: PartitionKey, cause: CorruptRecord) -> None:
        super().__init__(str(cause))
        self.key = key
        self.cause = cause


@dataclass
class _Part:
    """The bytes of a piece, or of a producer snapshot if `offsets` is None."""

    key: PartitionKey
    offsets: range | None
    chunks: list[bytes]
    plain_size: int

    def absorb(self, following: _Part) -> bool:
        """Appends a part if it continues this piece, and returns whether it does."""
        if self.key != following.key or self.offsets is None or following.offsets is None:
            return False
        if self.offsets.stop != following.offsets.start:
            return False
        self.offsets = range(self.offsets.start, following.offsets.stop)
        self.chunks += following.chunks
        self.plain_size += following.plain_size
        return True


def _parts(
    wanted: list[rpc.WantedLog], logs: dict[PartitionKey, _PinnedLog], snapshots: dict[PartitionKey, bytes]
) -> Iterator[_Part]:
    """Yields the snapshots, and then one part for each slice of the wanted ranges."""
    for key, snapshot in snapshots.items():
        yield _Part(key, None, [snapshot], len(snapshot))
    for log in wanted:
        key = log.topic_id, log.partition
        for offset, end in log.ranges:
            while offset < end:
                try:
                    found = _read_intact(logs[key].pin, offset, end)
                except CorruptRecord as error:
                    raise _CorruptBatch(key, error) from error
                chunks = pack_slice(found.entries, bytes(found.data), log.may_compress)
                plain_size = SLICE_HEADER.size + len(found.entries) + len(found.data)
                yield _Part(key, range(offset, min(end, found.next_offset)), chunks, plain_size)
                offset = found.next_offset


def _read_intact(pin: LogPin, offset: int, end: int) -> LogSlice:
    # Compaction can have merged the last batch of the range into a gap batch that reaches further.
    found = pin.read(offset, READ_BYTES, end) or pin.read(offset, 1, sys.maxsize)
    assert found is not None
    intact = codec.count_intact_batches(found.data, found.entries)
    if intact < len(found.entries) // ENTRY_SIZE:
        corrupt_offset = entry_at(found.entries, intact).base_offset
        raise CorruptRecord(f"The batch at offset {corrupt_offset} is corrupt.", offset=corrupt_offset)
    return found


def _pack_object(name: str, parts: Iterator[_Part], response: rpc.UploadResponse) -> bytes:
    """Returns the content of the next object, and adds its extents to the response."""
    packed: list[_Part] = []
    object_size = plain_size = 0
    for part in parts:
        object_size += sum(map(len, part.chunks))
        plain_size += part.plain_size
        if not packed or not packed[-1].absorb(part):
            packed.append(part)
        if plain_size >= OBJECT_BYTES:
            break
    chunks = []
    position = 0
    for part in packed:
        crc = 0
        for chunk in part.chunks:
            crc = google_crc32c.extend(crc, chunk)
        extent = Extent(name, object_size, position, sum(map(len, part.chunks)), crc)
        if part.offsets is None:
            response.producers.append((part.key, extent))
        else:
            piece = Piece(part.offsets.start, part.offsets.stop, extent, part.plain_size - extent.size)
            response.pieces.append((part.key, piece))
        chunks += part.chunks
        position += extent.size
    return b"".join(chunks)
