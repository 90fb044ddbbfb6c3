"""One replica of a partition. It takes the role that the metadata assigns, as far as the health of its log allows.

A role lasts for one leader epoch. The next epoch starts a new role, even if the same broker leads. A higher partition
epoch within one leader epoch changes only the ISR and the set of replicas.

The parts of a replica are listed from the bottom up. Each uses only earlier ones, and reports events through callbacks.

* `DiskOperations` runs operations on the thread pools, and notices when they hang.
* `UnifiedLog` appends and flushes, and has the producer states and the high watermark.
* `LogHealth` opens and closes the log, and handles full disks, suspect logs and the quarantine.
* `LogRetention` deletes records from the start of the log, and frees the finished segments of a queue.
* `LogCompression` compresses the closed segments.
* `RemoteLog` reads the records that a tiered topic has in the object store.
* `Leader` and `Follower` are the roles. Each object lives for one leader epoch, so no state leaks into the next.

A partition has two start offsets. `Log.start_offset` is the first offset on the disk, and only replication and local
retention use it. `Partition.log_start_offset` is the first offset that a client can read.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

import msgspec

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.format.batch_header import OPTIONAL_COLUMNS
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.log.transactions import NO_ABORTED_TRANSACTIONS, AbortedTransactions
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.metadata.records import NO_LEADER, PartitionRecord
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.common.protocol.replica import DiskUsage, LogDescription, ProduceBatch
from rayqueue.common.protocol.tiering import CommitRemoteLogRequest, read_only_error
from rayqueue.errors import (
    CorruptRecord,
    FencedLeaderEpoch,
    InvalidTopic,
    NotLeaderOrFollower,
    OffsetOutOfRange,
    RayQueueError,
    RequestTimeout,
    StorageError,
    UnknownLeaderEpoch,
)
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.controller_channel import ControllerChannel
from rayqueue.server.replication.disk_operations import DiskOperations
from rayqueue.server.replication.follower import Follower, FollowerTransport
from rayqueue.server.replication.journal import Journals
from rayqueue.server.replication.leader import DELETION_POLL_INTERVAL_S, Leader
from rayqueue.server.replication.log_compression import LogCompression
from rayqueue.server.replication.log_health import Damage, LogHealth
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.replication.partition_state import NO_EPOCH, Assignment, SubscribedConsumer, TopicMetadata
from rayqueue.server.replication.pending_appends import AppendOrigin, PendingBatch
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.replication.remote_log import RemoteCache, RemoteLog
from rayqueue.server.replication.unified_log import UnifiedLog, end_of_epoch
from rayqueue.server.storage.finished_segments import FinishedRanges
from rayqueue.server.storage.log import Log

logger = logging.getLogger(__name__)


class FetchIsolation(enum.Enum):
    """How far a reader may read.

    Attributes:
        LOG_END: All records that the replica has written. Only followers read this far.
        HIGH_WATERMARK: The committed records, including those of open and aborted transactions.
        TXN_COMMITTED: The records below the last stable offset, without those of aborted transactions.
    """

    LOG_END = enum.auto()
    HIGH_WATERMARK = enum.auto()
    TXN_COMMITTED = enum.auto()

    @staticmethod
    def of_consumer(read_committed: bool) -> FetchIsolation:
        """Returns the isolation for a consumer's isolation level."""
        return FetchIsolation.TXN_COMMITTED if read_committed else FetchIsolation.HIGH_WATERMARK


class ReadBounds(msgspec.Struct, frozen=True, gc=False):
    """The offsets that apply to a reader at one moment.

    Attributes:
        log_start: A reader's position is out of range below this offset.
        limit: The reader may receive the records below this offset.
        log_end: A reader's position is out of range above this offset. A reader between `limit` and this offset waits.
        aborted: The transactions whose records the reader must not receive. It is complete for the records below
            `limit` only if they are read after this object was created, because compaction removes both.
    """

    log_start: int
    limit: int
    log_end: int
    aborted: AbortedTransactions = NO_ABORTED_TRANSACTIONS


class BatchSource(Protocol):
    """The local log, or a row group from the object store. The members are those of `Log`."""

    schemas: SchemaHistory
    end_offset: int

    def read(self, offset: int, max_bytes: int, limit: int, pipe_limit: int = 0) -> LogSlice | None: ...


class Partition:
    """One replica of a partition. All methods must be called on the event loop.

    Args:
        context: The services of the replica actor.
        journals: The journals of the replica actor.
        controller: The channel to the controller.
        fetcher: The connections to other leaders.
        remote_cache: What the process keeps of the object store.
        topic: The partition's topic.
        directory: The directory of the log.
        assignment: The current metadata. It must have been committed after this process registered. Otherwise the
            replica could resume an old leader epoch with a shorter log, and reuse an epoch and offset for new records.
        on_log_failure: Called when a write or an fsync has failed, after which the page cache cannot be trusted.

    Attributes:
        leader: The role while this replica leads, or None. Each leader epoch has a new object.
        follower: The role while this replica follows, or None. Each leader epoch has a new object.
        unified_log: The log with its producer states and its offsets.
        health: Opens the log and handles its failures.
        retention: Deletes old records.
        compression: Compresses closed segments.
        remote_log: Reads from the object store.
        pending: The batches that wait to be appended, in the order of their arrival.
        recent_batches: Uncommitted writes by their first offset, which subscribers at the tail receive from memory.

    `PartitionState` describes the other attributes.
    """

    def __init__(
        self,
        context: ReplicaContext,
        journals: Journals,
        controller: ControllerChannel,
        fetcher: FollowerTransport,
        remote_cache: RemoteCache,
        topic: TopicMetadata,
        directory: str,
        assignment: Assignment,
        on_log_failure: Callable[[], None],
    ) -> None:
        self.topic = topic
        self.index = assignment.record.partition
        self.key = topic.topic_id, self.index
        self.directory = directory
        self.record = assignment.record
        self.config = assignment.config
        self.endpoints = assignment.endpoints
        self.remote = assignment.remote
        self.damage = assignment.damage
        self.remote_log = RemoteLog(context, self, remote_cache)
        self.leader_epoch = NO_EPOCH
        self.leader: Leader | None = None
        self.follower: Follower | None = None
        self.pending: list[PendingBatch] = []
        self._optional_columns = 0  # Those of the last batch in `pending`.
        self.consumers: dict[SubscribedConsumer, None] = {}
        self.streaming_consumers = 0
        self.closed: RayQueueError | None = None
        self._context = context
        self._controller = controller
        self._fetcher = fetcher
        self._disk = DiskOperations(context, self, on_overdue=self._disk_overdue, on_recovered=self._disk_recovered)
        self.unified_log = UnifiedLog(
            context,
            journals,
            self,
            self._disk,
            on_flushed=self._log_flushed,
            on_rolled=self._log_rolled,
            on_error=lambda log, action, error: self.health.handle_disk_error(log, action, error),
        )
        self.recent_batches = self.unified_log.recent_batches
        self.health: LogHealth = LogHealth(
            context,
            controller,
            self,
            self._disk,
            self.unified_log,
            on_change=self._apply_metadata,
            on_suspect=self._log_became_suspect,
            on_log_failure=on_log_failure,
        )
        self.retention: LogRetention = LogRetention(
            context,
            self,
            self._disk,
            self.unified_log,
            self.health,
            leader_log_start=lambda: 0 if self.follower is None else self.follower.leader_log_start,
            finished_ranges=self._finished_ranges,
            on_deleted=self._records_deleted,
        )
        self.compression: LogCompression = LogCompression(
            context, self, self.unified_log, self.health, self.retention, on_progress=self._compression_advanced
        )

    def __repr__(self) -> str:
        return f"{self.topic.name}-{self.index}"

    # State

    @property
    def log(self) -> Log | None:
        """The open log, or None while it is being opened or cannot be opened."""
        return self.unified_log.log

    @property
    def high_watermark(self) -> int:
        """The offset below which all records are committed."""
        return self.unified_log.high_watermark

    @property
    def log_start_offset(self) -> int:
        """The first offset that a client can read. The log must be open."""
        log = self.unified_log.log
        remote = self.remote
        assert log is not None
        if remote is None or remote.pointer.end_offset < log.start_offset:
            return log.start_offset  # The records in the store, if any, are older than some that have expired.
        return remote.pointer.start_offset

    @property
    def is_in_sync_follower(self) -> bool:
        """Whether this replica may serve committed records to consumers on its host (KIP-392)."""
        return self.follower is not None and self._context.broker_id in self.record.isr

    @property
    def is_cleanable(self) -> bool:
        """Whether the log is open, healthy and not being truncated, so that compaction may start."""
        unified = self.unified_log
        is_usable = unified.log is not None and unified.is_usable(unified.log) and not unified.busy
        return is_usable and not self.health.has_damage

    @property
    def problem(self) -> str:
        """The reason why this replica cannot hold the records that it should, or ""."""
        follower = self.follower  # Other threads read this property.
        return self.health.problem or ("" if follower is None else follower.problem) or self.remote_log.problem

    @property
    def last_marker_offset(self) -> int:
        """An offset above which the partition has no marker, or -1 if it has never had one."""
        local = self.unified_log.producers.transactions.last_marker_offset
        return local if self.remote is None else max(local, self.remote.pointer.last_gap_offset)

    def describe_log(self, log: Log, path: str) -> LogDescription:
        """Describes the open log, with the given path."""
        usage = log.disk_usage(self.last_marker_offset)
        return LogDescription(
            *self.key,
            path=path,
            size=log.size_bytes,
            segments=log.segment_count,
            log_start=self.log_start_offset,
            log_end=log.end_offset,
            high_watermark=self.high_watermark,
            leader_epoch=self.leader_epoch,
            last_stable_offset=max(log.start_offset, self.unified_log.last_stable_offset),
            last_marker_offset=self.last_marker_offset,
            local_start=max(log.start_offset, self.log_start_offset),
            usage=None if usage is None else DiskUsage(*usage),
            disk_size=log.stored_bytes,
            compression_backlog=self.compression.waiting_bytes,
        )

    def not_leader_error(self) -> RayQueueError:
        """Returns the error for a request that needs the leader, while this replica does not serve as one."""
        if self.closed is not None:
            return self.closed
        if self.health.is_offline:
            return StorageError(f"Partition {self} is offline. {self.problem}")
        return NotLeaderOrFollower(f"Broker {self._context.broker_id} does not lead partition {self} at present.")

    def leader_log(self) -> Log:
        """Returns the log for a query about committed offsets.

        Raises:
            RayQueueError: This replica does not lead, or its high watermark may still be behind that of the previous
                leader, so that a client could see the end of the partition move backwards (KIP-207).
        """
        if self.leader is None or self.log is None:
            raise self.not_leader_error()
        if self.high_watermark < self.leader.tracker.epoch_start_offset:
            raise NotLeaderOrFollower(f"The new leader of partition {self} does not know the committed offset yet.")
        return self.log

    def epoch_of(self, offset: int) -> int:
        """Returns the leader epoch of the record at an offset. At the end of the log, it is the current epoch."""
        log = self.leader_log()
        position = bisect_right(log.leader_epochs, offset, key=lambda entry: entry[1])
        return log.leader_epochs[position - 1][0] if position and offset < log.end_offset else self.leader_epoch

    def end_of_epoch(self, epoch: int) -> tuple[int, int]:
        """Returns the leader's latest epoch that is not above `epoch`, and the offset at which it ends (KIP-320)."""
        if self.leader is None or self.log is None:
            raise self.not_leader_error()
        found, end_offset = end_of_epoch(self.log, epoch)
        return (epoch if found == NO_EPOCH or epoch == self.leader_epoch else found), end_offset

    def first_lost_offset(self, epoch: int) -> int | None:
        """Returns the offset from which committed records of an epoch may have been lost, or None if none have.

        Raises:
            RayQueueError: This replica does not lead, and only the leader knows the offset.
        """
        # Today's `flush.messages` does not show whether the records of that epoch were flushed, so the log decides.
        return self.end_of_epoch(epoch)[1] if 0 <= epoch < self.record.last_loss_epoch else None

    def leader_for_follower(self, leader_epoch: int) -> Leader:
        """Returns the role that serves a follower which is in `leader_epoch`.

        Raises:
            RayQueueError: This replica does not lead in that epoch.
        """
        if leader_epoch > self.leader_epoch:
            raise UnknownLeaderEpoch(f"The leader of partition {self} has not reached epoch {leader_epoch}.")
        if self.leader is None:
            raise self.not_leader_error()
        if leader_epoch < self.leader_epoch:
            raise FencedLeaderEpoch(f"Leader epoch {leader_epoch} of partition {self} has ended.")
        return self.leader

    # Appending

    def check_write(self, origin: AppendOrigin) -> AppendOrigin:
        """Checks that the topic accepts a writer's batches, and returns the origin that they have in this topic.

        Raises:
            InvalidTopic: The topic is read-only, or it is internal and the writer is a client.
        """
        if self.remote is not None and self.remote.is_read_only:
            raise read_only_error(self.topic.name, "write to")
        if self.topic.name not in INTERNAL_TOPICS:
            return origin
        if origin not in (AppendOrigin.MEMBER, AppendOrigin.COORDINATOR):
            raise InvalidTopic(f"Clients cannot write to the internal topic {self.topic.name}.")
        return AppendOrigin.COORDINATOR

    def optional_columns(self, batch: ProduceBatch, size: int) -> int:
        """Returns the optional columns with which the next batch of a typed topic should be stored.

        They include those of the batch before it, so a segment starts only when a further column comes into use.
        """
        if not self.pending:
            log = self.unified_log.log
            self._optional_columns = 0 if log is None else log.optional_columns(size)
        self._optional_columns |= batch.attributes & OPTIONAL_COLUMNS
        return self._optional_columns

    def write_pending(self) -> None:
        """Passes the batches whose validation has finished to the leader, or rejects them if there is none."""
        ready = []
        for pending in self.pending:
            if pending.validated is None:
                break  # Later batches of the same producer must not overtake this one.
            ready.append(pending)
        del self.pending[: len(ready)]
        if self.leader is not None:
            self.leader.append(ready)
            return
        for pending in ready:
            error = pending.validated if isinstance(pending.validated, RayQueueError) else self.not_leader_error()
            pending.request.fail(pending.index, error)

    # Reading

    def read_bounds(self, isolation: FetchIsolation) -> ReadBounds:
        """Returns the offsets that a reader may read now. The caller decides whether this replica may serve it.

        Raises:
            RayQueueError: The log is not open.
        """
        log = self.unified_log.log
        if log is None:
            raise self.not_leader_error()
        start = log.start_offset if self.remote is None else self.log_start_offset  # This saves a call for each fetch.
        if isolation is FetchIsolation.TXN_COMMITTED:
            limit = max(log.start_offset, start, self.unified_log.last_stable_offset)
            return ReadBounds(start, limit, log.end_offset, self.unified_log.producers.transactions.aborted)
        limit = log.end_offset if isolation is FetchIsolation.LOG_END else self.unified_log.high_watermark
        return ReadBounds(start, limit, log.end_offset)

    def add_consumer(self, subscription: SubscribedConsumer) -> None:
        """Wakes the subscription whenever the watermarks, the files or the role of this replica change."""
        self.consumers[subscription] = None
        self.streaming_consumers += not subscription.mapped

    def remove_consumer(self, subscription: SubscribedConsumer) -> None:
        """Undoes `add_consumer`."""
        del self.consumers[subscription]
        self.streaming_consumers -= not subscription.mapped

    def wake_subscribers(self) -> None:
        """Lets consumers and followers see a change of the log's start, its files or this replica's role."""
        for consumer in self.consumers:
            consumer.wake()
        if self.leader is not None:
            self.leader.wake_followers()

    def is_remote(self, offset: int) -> bool:
        """Returns whether only the object store has the record at an offset."""
        log = self.unified_log.log
        return self.remote is not None and log is not None and self.log_start_offset <= offset < log.start_offset

    def prepare_read(self, offset: int, on_ready: Callable[[], None]) -> bool:
        """Returns whether `read_at` would not wait for the store. Otherwise `on_ready` is called when that changes."""
        return not self.is_remote(offset) or self.remote_log.prepare(offset, on_ready)

    async def read_at[T](self, offset: int, read: Callable[[BatchSource], T]) -> T:
        """Runs a function that reads from an offset on, with the local log or with a row group from the store.

        Raises:
            RayQueueError: See `read_log` and `RemoteLog.query`.
        """
        if not self.is_remote(offset):
            try:
                return await self.read_log(read)
            except OffsetOutOfRange:
                if not self.is_remote(offset):  # Otherwise the local retention has just deleted the records.
                    raise
        if self.leader is None or self.log is None:
            raise self.not_leader_error()
        row_group = await self.remote_log.row_group(offset, self.log.start_offset)
        return await self._context.loop.run_in_executor(self._context.conversion_pool, read, row_group)

    async def read_log[T](self, read: Callable[[Log], T], *, for_follower: bool = False) -> T:
        """Runs a function that reads the leader's log on the read pool.

        Raises:
            NotLeaderOrFollower: The leadership has ended, so the result may stem from a log that was truncated since.
            CorruptRecord: The only copy of the log is corrupt.
            RequestTimeout: The read did not finish within `log.io.timeout.ms`.
        """
        leader = self.leader
        log = self.log
        if leader is None or log is None:
            raise self.not_leader_error()
        try:
            result = await self._disk.read(partial(read, log), for_follower=for_follower)
        except RayQueueError as error:
            await self._check_failed_read(leader, log, error)
            raise
        if self.leader is not leader:
            raise self.not_leader_error()
        return result

    @staticmethod
    async def read_logs[T](reads: Sequence[tuple[Partition, Callable[[Log], T | None]]]) -> list[T | RayQueueError]:
        """Works like `read_log` for several partitions that this process leads, with one switch to a thread.

        Returns:
            The result or the error of each read that has run. `DiskOperations.read_together` decides which ones run.
        """
        roles = []
        operations = []
        for partition, read in reads:
            assert partition.leader is not None and partition.log is not None
            roles.append((partition, partition.leader, partition.log))
            operations.append((partition._disk, partial(read, partition.log)))
        results = await DiskOperations.read_together(operations)
        for number, (partition, leader, log) in enumerate(roles[: len(results)]):
            if isinstance(result := results[number], RayQueueError):
                try:
                    await partition._check_failed_read(leader, log, result)
                except RayQueueError as error:
                    results[number] = error.with_traceback(None)
            elif partition.leader is not leader:
                results[number] = partition.not_leader_error()
        return results

    async def _check_failed_read(self, leader: Leader, log: Log, error: RayQueueError) -> None:
        """Handles the damage that a read has found. Raises the error that the reader receives, if it is another one."""
        if self.leader is not leader:
            raise self.not_leader_error() from error
        if isinstance(error, CorruptRecord) and error.offset is not None:
            await self.verify(error.offset)
        if log.failed:
            self.health.log_failed(error)
            raise self.not_leader_error() from error

    async def verify(self, offset: int, *, in_background: bool = False) -> None:
        """Checks a batch that a reader found to be corrupt. Returns if it is valid on disk or no longer exists.

        Args:
            offset: An offset in the batch.
            in_background: Whether the reader can wait until the partition can spare this replica.

        Raises:
            NotLeaderOrFollower: This replica has damage, and another one will serve the partition.
            CorruptRecord: The batch is corrupt, and no other copy is known.
        """
        log = self.log
        if log is None or log.failed or self.unified_log.busy or self.closed is not None:
            raise self.not_leader_error()
        corruption = None
        hands_over = False
        offset = max(offset, log.start_offset)  # The log may start inside the batch.
        if offset < log.end_offset:
            try:
                await self._disk.read(partial(log.verify, offset))
            except OffsetOutOfRange:
                return
            except CorruptRecord as error:
                if self.unified_log.busy or not self.unified_log.is_usable(log):
                    raise self.not_leader_error() from error
                if offset >= log.start_offset:
                    corruption = error
                    damage = Damage(log, log.generation, offset, str(error))
                    if in_background:
                        self.health.found_damage(damage)
                    else:
                        hands_over = self.health.read_failed(damage)
        if hands_over or (self.health.suspect and self.health.has_other_copy):
            raise NotLeaderOrFollower(f"Broker {self._context.broker_id} has a corrupt copy of partition {self}.")
        if corruption is not None:
            raise CorruptRecord(f"Partition {self}: {self.problem}", offset=offset)

    # Deleting records

    def run_periodic_tasks(self) -> None:
        """Expires producers and transactions, rolls an old segment, and retries the work in the background."""
        log = self.log
        if self.unified_log.busy or self.closed is not None:
            return
        if log is None:
            self.health.retry_open()
            return
        wall_ms = self._context.wall_ms()
        limits = self._context.config
        self.unified_log.producers.expire(
            wall_ms - limits.producer_id_expiration_ms, limits.max_producers_per_partition
        )
        self.unified_log.producers.transactions.forget_before(max(log.start_offset, log.compacted_offset))
        try:
            log.roll_if_due(wall_ms)
            self.compression.roll_if_disk_is_low()
        except StorageError as error:
            self.health.handle_disk_error(log, "roll a segment", error)
        self.unified_log.after_sends()
        if self.follower is not None:
            self.follower.advance()
        self.health.request_repair()
        self.health.release_quarantines()
        self.compression.schedule()
        if self._finished_ranges():
            self.retention.schedule()  # A follower may have caught up with them, or an attempt may have failed.

    def _finished_ranges(self) -> FinishedRanges:
        """Returns the finished offsets of a queue. They end with the role, because a truncation can reuse offsets."""
        role = self.leader or self.follower
        return () if role is None else role.finished_ranges

    def tombstone_limit(self) -> int:
        """Returns the offset from which compaction must keep tombstones, because a follower or a stage lacks them."""
        copied = self.high_watermark if self.leader is None else self.leader.tombstone_limit()
        return min(copied, self.retention_limit())

    def retention_limit(self) -> int:
        """Returns the offset from which stages hold the records. Any thread may call this method."""
        return self._context.metadata.retention_limit(*self.key)

    async def delete_records(self, offset: int, deadline_s: float, followers_deadline_s: float | None) -> int:
        """Deletes the records below `offset` on all in-sync replicas, and returns the new start offset (KIP-107).

        Args:
            offset: The first offset to keep.
            deadline_s: The loop's time until which to wait for the leader's own deletion.
            followers_deadline_s: The same for the followers. With None, they delete the records in the background.

        Raises:
            InvalidTopic: The topic is internal or read-only.
            OffsetOutOfRange: The offset is above the high watermark.
            RequestTimeout: A replica has not deleted the records yet. They would reappear if it became the leader.
        """
        if self.topic.name in INTERNAL_TOPICS:
            raise InvalidTopic(
                f"Cannot delete records of the internal topic {self.topic.name}. Delete a group or its offsets instead."
            )
        if self.remote is not None and self.remote.is_read_only:
            raise read_only_error(self.topic.name, "delete records of")
        log = self.leader_log()
        if not 0 <= offset <= self.high_watermark:
            raise OffsetOutOfRange(
                f"Cannot delete the records of partition {self} before offset {offset}. Use an offset from 0 to "
                f"{self.high_watermark}, or -1 to delete all records."
            )
        leader = self.leader
        await self._delete_remote_records(offset, deadline_s)
        if leader is None or not await leader.delete_records(offset, deadline_s, followers_deadline_s):
            raise self.not_leader_error()
        if log is not self.log:
            raise self.not_leader_error()
        return self.log_start_offset

    async def _delete_remote_records(self, offset: int, deadline_s: float) -> None:
        """Commits the new start offset of a tiered partition. The uploader then deletes the files."""
        remote = self.remote
        if remote is None or offset <= remote.pointer.start_offset:
            return
        pointer = RemotePointer(start_offset=offset)
        await self._controller.commit_remote_log(
            CommitRemoteLogRequest(*self.key, self.leader_epoch, remote.uri, pointer)
        )
        while self.remote is not None and self.remote.pointer.start_offset < offset:
            if self._context.loop.time() >= deadline_s:
                raise RequestTimeout(f"The leader of partition {self} has not learned of the new start offset yet.")
            await asyncio.sleep(DELETION_POLL_INTERVAL_S)

    # Events of the log

    def _log_flushed(self) -> None:
        if (role := self.leader or self.follower) is not None:
            role.advance()

    def _log_rolled(self) -> None:
        self.retention.schedule()
        self.compression.schedule()

    def _compression_advanced(self) -> None:
        if self.follower is not None:
            self.follower.resume_after_compression()

    def _records_deleted(self) -> None:
        if self.follower is not None:
            self.follower.report_log_start()
        self.wake_subscribers()

    def _log_became_suspect(self) -> None:
        # A leader whose log still works continues until the controller replaces it, because it may have the only copy.
        if self.leader is None or self.log is None or self.log.failed:
            self._end_role()
        self._apply_metadata()

    def _disk_overdue(self) -> None:
        if self.follower is not None:
            self.follower.stop_fetching()
        self._context.tick(self.health.leave_isr_while_overdue)

    def _disk_recovered(self) -> None:
        if self.follower is not None:
            self.follower.start_fetching()

    # Metadata and roles

    def update(self, assignment: Assignment) -> None:
        """Applies a change of the partition's metadata or of its topic's settings."""
        self._count_changes(self.record, assignment.record)
        self.record = assignment.record
        self.endpoints = assignment.endpoints
        self.damage = assignment.damage
        has_new_pointer = assignment.remote not in (None, self.remote)
        self.remote = assignment.remote
        if self.log is not None:
            self.log.max_segment_bytes = self._context.disk_space.max_segment_bytes()
        if assignment.config != self.config:
            self.config = assignment.config
            self.unified_log.apply_config()
        if has_new_pointer:
            self.retention.schedule()
        self._apply_metadata()

    def _count_changes(self, old: PartitionRecord, new: PartitionRecord) -> None:
        """Counts an election or a change of the ISR. Only the leader does, so that the cluster counts it once."""
        if new.leader == self._context.broker_id and new is not old:
            counters = self._context.counters
            counters.elections += old.leader != new.leader
            counters.isr_shrinks += len(set(old.isr) - set(new.isr))
            counters.isr_expands += len(set(new.isr) - set(old.isr))
            if set(old.isr) != set(new.isr):
                logger.info("The ISR of partition %s has changed from %s to %s", self, list(old.isr), list(new.isr))

    def _apply_metadata(self) -> None:
        """Brings the role in line with the metadata and the health of the log. It can be called at any time."""
        if self.closed is not None:
            return
        record = self.record
        broker_id = self._context.broker_id
        if record.leader_epoch > self.leader_epoch:
            self._end_role()
        if not self.health.reconcile():
            return
        if record.leader_epoch > self.leader_epoch and (record.leader == broker_id or not self.health.suspect):
            if record.leader == broker_id and self._skips_to_remote_end():
                return
            self.leader_epoch = record.leader_epoch
            if record.leader == broker_id:
                self._become_leader()
            elif record.leader != NO_LEADER:
                self._become_follower()
        if self.leader is not None:
            self.leader.apply_metadata()
        self.health.release_quarantines()
        self.compression.schedule()
        self.wake_subscribers()

    def _skips_to_remote_end(self) -> bool:
        """Starts to empty a log that ends before the records in the store do, and returns whether it does.

        This happens after a restore or an unclean election, when the leader would otherwise assign those offsets again.
        It also happens when a read-only topic receives its owner's new records.
        """
        log = self.log
        if log is None or self.remote is None or log.end_offset >= self.remote.pointer.end_offset:
            return False
        self.unified_log.busy = True
        self._context.spawn(self._reset_log(log, self.remote.pointer.end_offset))
        return True

    async def _reset_log(self, log: Log, offset: int) -> None:
        unified = self.unified_log
        try:
            async with self._disk.lock:
                await self._disk.run(log.reset, offset)
            level = logging.DEBUG if self.remote is not None and self.remote.is_read_only else logging.INFO
            logger.log(level, "Partition %s continues at offset %d, where its records in the store end", self, offset)
        except StorageError as error:
            self.health.handle_disk_error(log, "reset the log", error)
            await asyncio.sleep(self._context.config.replica_fetch_backoff_ms / 1000)
        if log.start_offset == log.end_offset:
            unified.producers = ProducerStateManager()
        unified.busy = False
        unified.adopt_offsets(log, unified.high_watermark)
        self._apply_metadata()

    def _become_leader(self) -> None:
        assert self.log is not None
        self.leader = Leader(self._context, self._controller, self, self.unified_log, self.health, self.retention)
        self.unified_log.adopt_loss_epoch(self.log)
        if self.config.queue_enable:
            self._context.on_queue_leadership(self.topic.topic_id)

    def _become_follower(self) -> None:
        self.follower = Follower(
            self._context,
            self._controller,
            self._fetcher,
            self,
            self._disk,
            self.unified_log,
            self.health,
            self.retention,
            self.compression,
            on_rewritten=self._apply_metadata,
        )
        self.follower.start_fetching()

    def _end_role(self) -> None:
        leader = self.leader
        follower = self.follower
        self.leader = self.follower = None
        if follower is not None:
            follower.end()
        if leader is not None:
            leader.end(self.not_leader_error())
        self.wake_subscribers()

    def close(self, error: RayQueueError, delete: bool) -> asyncio.Task[bool]:
        """Stops serving immediately, and then closes or deletes the log in the background.

        Args:
            error: The response to waiting and future requests.
            delete: Whether to delete the files.

        Returns:
            A task whose result is whether the files are deleted, or else whether all written records are on disk.
        """
        self.closed = error
        self._end_role()
        self._controller.withdraw(self.key)
        return self._context.spawn(self.health.close(delete))
