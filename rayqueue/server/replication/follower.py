"""The follower's role.

A follower subscribes with the end of its log and the epoch of its last batch. The leader responds with
batches, or with the point at which the logs diverge. The follower then truncates its log and subscribes again, until
its log is a prefix of the leader's (KIP-101, KIP-279). It never truncates to its high watermark, because records above
it may be committed too. Unlike in Kafka, a follower acknowledges explicitly, so it can receive batches ahead of its
fsync.

A follower never truncates below its high watermark, unless the metadata records an event that explains the loss. It
keeps its log and reports the leader as suspect instead, and the controller elects another leader. After such an event,
it copies the records to a quarantine before it truncates them.

The leader sends plain batches, and the plain log can be twenty times as large as the follower's disk. A follower
outside the ISR therefore closes a segment wherever the leader has, even if the leader's reason was `segment.ms`. It
also pauses when the compression of its new segments falls behind. A follower in the ISR never pauses, because
producers wait for it.

A recorded loss explains a truncation of committed records only until the follower has caught up with a later leader.
The checkpoint stores that epoch. Otherwise one power failure would disable the protection forever.

A follower reports a leader only if that leader has committed nothing after the divergence. Otherwise the two would
replace each other in turn.

A follower adopts the leader's watermarks even if it cannot append. Otherwise it could not delete records to make room.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from rayqueue.common.format.batch_header import IndexEntry, entry_at
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.schema.schemas import serialize_schema
from rayqueue.common.protocol.controller import Endpoint, Resignation, ResignReason
from rayqueue.common.protocol.replica import Divergence, ReplicatePart
from rayqueue.common.util.backoff import doubled
from rayqueue.errors import (
    CorruptLog,
    CorruptRecord,
    NotLeaderOrFollower,
    OffsetOutOfRange,
    ProtocolError,
    RayQueueError,
    StorageError,
    UnknownSchemaVersion,
    UnknownTopicOrPartition,
)
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.controller_channel import ControllerChannel
from rayqueue.server.replication.disk_operations import DiskOperations
from rayqueue.server.replication.isr import UNKNOWN_OFFSET
from rayqueue.server.replication.log_compression import LogCompression
from rayqueue.server.replication.log_health import LogHealth
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.replication.partition_state import NO_EPOCH, PartitionState
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.replication.unified_log import UnifiedLog, end_of_epoch, last_epoch, load_producers
from rayqueue.server.storage.disk_space import HELD_FOLLOWER_SPACE
from rayqueue.server.storage.finished_segments import FinishedRanges
from rayqueue.server.storage.log import Log

logger = logging.getLogger(__name__)

MIN_FETCH_BACKOFF_S = 0.005  # A new leader usually learns of its election within milliseconds of its followers.
MAX_DISK_BACKOFF_S = 5.0
# A follower's errors are reported in `status` only after this time, because a few are normal during an election.
FETCH_ERROR_REPORT_DELAY_S = 2.0
# A follower outside the ISR pauses when more of its new segments than this wait for their compression.
MAX_WAITING_SEGMENTS = 2


class FollowerTransport(Protocol):
    """Connects the followers of this process to their leaders."""

    def subscribe(self, follower: Follower, leader: Endpoint) -> None:
        """Starts replicating from the end of the follower's log."""

    def unsubscribe(self, follower: Follower) -> None:
        """Stops replicating. Nothing more is delivered for the old subscription."""

    def acknowledge(
        self, follower: Follower, end_offset: int, start_offset: int, has_consumers: bool, probe: int
    ) -> None:
        """Reports the follower's progress to the leader."""


class Follower:
    """A replica's role as a follower. It begins with the partition's current leader epoch and ends with it.

    A truncation that is running when the role ends still finishes. The next role waits for it.

    Args:
        context: The services of the replica actor.
        controller: The channel to the controller.
        fetcher: The connections to other leaders.
        partition: The partition.
        disk: The replica's disk operations.
        unified: The replica's log, which must be open.
        health: Handles the failures of the log.
        retention: Deletes the records that the leader has deleted.
        compression: Compresses the closed segments.
        on_rewritten: Called when a truncation or a reset of the log has finished.

    Attributes:
        key: The topic id and the partition number.
        epoch: The leader epoch.
        leader_log_start: The leader has deleted the records below this offset.
        finished_ranges: The offsets of a queue that the leader has reported as finished, after the logs had matched.
    """

    def __init__(
        self,
        context: ReplicaContext,
        controller: ControllerChannel,
        fetcher: FollowerTransport,
        partition: PartitionState,
        disk: DiskOperations,
        unified: UnifiedLog,
        health: LogHealth,
        retention: LogRetention,
        compression: LogCompression,
        on_rewritten: Callable[[], None],
    ) -> None:
        assert unified.log is not None
        self.key = partition.key
        self.epoch = partition.leader_epoch
        self.leader_log_start = 0
        self.finished_ranges: FinishedRanges = ()
        self._context = context
        self._controller = controller
        self._fetcher = fetcher
        self._partition = partition
        self._disk = disk
        self._unified = unified
        self._log = unified.log
        self._health = health
        self._retention = retention
        self._compression = compression
        self._on_rewritten = on_rewritten
        self._active = True
        # The follower acknowledges only after the leader has compared the logs and sent a first response.
        self._logs_match = False
        self._acked_offset = UNKNOWN_OFFSET
        self._leader_high_watermark = 0
        self._probe = 0
        self._fetch_timer: asyncio.TimerHandle | None = None
        self._fetch_failures = 0
        self._fetch_failing_since_s = 0.0
        self._fetch_error = ""
        # While the follower waits for the compression, the leader's last high watermark. Otherwise None.
        self._paused_watermark: int | None = None
        # The follower has copied the records from this offset on while it was outside the ISR.
        self._catch_up_offset = self._log.end_offset

    def __repr__(self) -> str:
        return repr(self._partition)

    @property
    def problem(self) -> str:
        """The reason why replication has been failing for some time, or ""."""
        failing_s = self._context.loop.time() - self._fetch_failing_since_s
        return self._fetch_error if self._fetch_failures and failing_s >= FETCH_ERROR_REPORT_DELAY_S else ""

    def end(self) -> None:
        """Ends the role."""
        self._active = False
        self.stop_fetching()

    # Fetching

    def start_fetching(self) -> None:
        """Subscribes to the leader from the current end of the log."""
        self.stop_fetching()
        if not self._active or self._unified.busy or self._disk.overdue:
            return
        leader = self._partition.endpoints.get(self._partition.record.leader)
        if leader is None:
            self.fetch_failed(NotLeaderOrFollower("The leader's replica actor has not registered yet."))
        else:
            self._fetcher.subscribe(self, leader)

    def stop_fetching(self) -> None:
        """Ends the subscription, and cancels a planned retry."""
        self._fetcher.unsubscribe(self)
        self._paused_watermark = None
        self._logs_match = False
        self._acked_offset = UNKNOWN_OFFSET
        self._leader_high_watermark = 0
        self._probe = 0
        if self._fetch_timer is not None:
            self._fetch_timer.cancel()
            self._fetch_timer = None

    def fetch_position(self) -> tuple[int, int]:
        """Returns the end of the log and the leader epoch of its last batch."""
        return self._log.end_offset, last_epoch(self._log)

    def fetch_failed(self, error: RayQueueError) -> None:
        """Ends the subscription and subscribes again after a backoff."""
        self.stop_fetching()
        now_s = self._context.loop.time()
        if not self._fetch_failures:
            self._fetch_failing_since_s = now_s
        message = f"Failed to replicate from broker {self._partition.record.leader}: {error}"
        if message != self._fetch_error:
            # The leader may learn of a new topic later than this replica, and of a deleted one earlier. Its retention
            # may also delete the records that this replica is about to copy.
            is_expected = error.retriable or isinstance(error, (UnknownTopicOrPartition, OffsetOutOfRange))
            logger.log(logging.DEBUG if is_expected else logging.ERROR, "Partition %s: %s", self, message)
        self._fetch_error = message
        # Many partitions share a full disk, and at the usual pace their retries would keep the leaders busy.
        max_backoff_s = self._context.config.replica_fetch_backoff_ms / 1000
        if isinstance(error, (StorageError, CorruptRecord)):
            max_backoff_s = max(max_backoff_s, MAX_DISK_BACKOFF_S)
        backoff_s = doubled(MIN_FETCH_BACKOFF_S, self._fetch_failures, max_backoff_s)
        self._fetch_failures += 1
        self._fetch_timer = self._context.loop.call_later(backoff_s, self.start_fetching)

    def append(self, part: ReplicatePart, batches: list[LogBatch]) -> None:
        """Appends the batches that the leader has sent, and adopts its watermarks."""
        assert self._active
        log = self._log
        horizons = part.tombstone_horizon, log.tombstone_horizon
        if horizons[0] != horizons[1] and log.end_offset < max(horizons):
            # A log that ends below a tombstone horizon must be copied in one piece from logs with that horizon. It
            # could otherwise receive a record but never the tombstone that deletes it.
            self._rewrite_log(partial(self._copy_again, log, part.tombstone_horizon))
            return
        if self._partition.topic.schemas.latest and self._waits_for_schema(batches):
            return
        is_in_sync = self._context.broker_id in self._partition.record.isr
        if batches:
            first = batches[0].header
            if log.start_offset == log.end_offset and first.base_offset < log.end_offset <= first.last_offset:
                # The leader's log starts inside this batch, but a log stores only whole batches.
                producers = self._unified.producers.snapshot(log.end_offset)
                self._rewrite_log(partial(self._reset, log, first.base_offset, producers, batches))
                return
            try:
                if not is_in_sync and _starts_segment(log, entry_at(part.entries, 0)):
                    log.roll()
                self._append_replicated(log, batches)
            except (StorageError, ProtocolError) as error:
                if isinstance(error, StorageError) and not log.failed:
                    self._adopt_watermarks(log, part)  # They allow a follower with a full disk to delete records.
                self._write_failed(log, error)
                return
        if self._fetch_failures and (batches or log.end_offset >= part.high_watermark):
            self._fetch_failures = 0
            self._fetch_error = ""
        self._adopt_watermarks(log, part)
        if is_in_sync:
            self._catch_up_offset = log.end_offset
        elif self._compression.has_backlog(self._catch_up_offset, self._leader_high_watermark, MAX_WAITING_SEGMENTS):
            watermark = self._leader_high_watermark
            self.stop_fetching()
            self._paused_watermark = watermark
            self._compression.schedule()

    def resume_after_compression(self) -> None:
        """Fetches again if the follower has paused, and the compression has caught up or is failing."""
        watermark = self._paused_watermark
        if watermark is not None and not self._compression.has_backlog(self._catch_up_offset, watermark):
            self.start_fetching()

    def _waits_for_schema(self, batches: list[LogBatch]) -> bool:
        """Fetches again later if the leader has used a schema version that this replica does not know yet."""
        version = max((batch.header.schema_version for batch in batches), default=0)
        if version <= self._partition.topic.schemas.latest:
            return False
        self.fetch_failed(UnknownSchemaVersion(f"This replica has not learned of schema version {version} yet."))
        return True

    def _adopt_watermarks(self, log: Log, part: ReplicatePart) -> None:
        if not self._logs_match:
            self._logs_match = True
            self._unified.adopt_loss_epoch(log)  # Only a new leader epoch changes it, and that ends the subscription.
        self._leader_high_watermark = max(self._leader_high_watermark, part.high_watermark)
        self.leader_log_start = max(self.leader_log_start, part.log_start)
        self.advance()
        if part.probe != self._probe:
            self._probe = part.probe
            self._acknowledge()
        if part.finished is not None:
            self.finished_ranges = part.finished
            self._retention.schedule()

    def _append_replicated(self, log: Log, batches: list[LogBatch]) -> None:
        offset, epoch = log.end_offset, last_epoch(log)
        for batch in batches:
            header = batch.header
            if header.base_offset != offset or not epoch <= header.leader_epoch <= self.epoch:
                raise ProtocolError(
                    f"The batch at offset {header.base_offset} with epoch {header.leader_epoch} does not continue the "
                    f"log, which ends at offset {offset} with epoch {epoch}."
                )
            offset, epoch = header.last_offset + 1, header.leader_epoch
        if self._context.metadata.holds and (size := sum(len(one.body) for one in batches if one.header.record_count)):
            self._retention.check_held_records(log, size, HELD_FOLLOWER_SPACE)
        wall_ms = int(self._context.wall_clock() * 1000)
        for batch in batches:
            self._unified.producers.append(batch.header, wall_ms, log.end_offset)
        self._unified.append(log, batches, wall_ms)

    def _write_failed(self, log: Log, error: RayQueueError) -> None:
        if log.failed:
            self._health.log_failed(error)
            return
        self.fetch_failed(error)
        if isinstance(error, StorageError):
            self._health.cannot_write(as_leader=False)

    def advance(self) -> None:
        """Acknowledges what has become durable, and follows the leader's high watermark and log start."""
        log = self._log
        if self._paused_watermark is not None:
            # The pause began before the last segments were flushed, and only then can they be compressed.
            self._follow_high_watermark(self._paused_watermark)
            self._compression.schedule()
            self.resume_after_compression()
        if not self._logs_match:
            return
        if self._unified.durable_offset > self._acked_offset:
            self._acked_offset = self._unified.durable_offset
            self._acknowledge()
        self._follow_high_watermark(self._leader_high_watermark)
        if min(self.leader_log_start, self._unified.high_watermark) > log.start_offset:
            self._retention.schedule()

    def _follow_high_watermark(self, leader_high_watermark: int) -> None:
        committed = min(leader_high_watermark, self._unified.durable_offset)
        if committed > self._unified.high_watermark:
            self._unified.set_high_watermark(committed)

    def report_log_start(self) -> None:
        """Sends the new start of the log to the leader, which may be waiting for a deletion."""
        if self._logs_match:
            self._acknowledge()

    def _acknowledge(self) -> None:
        has_consumers = bool(self._partition.consumers)
        self._fetcher.acknowledge(self, self._acked_offset, self._log.start_offset, has_consumers, self._probe)

    # Truncating

    def truncate_to_leader(self, divergence: Divergence, leader_high_watermark: int) -> None:
        """Removes the part of the log that differs from the leader's, and subscribes again."""
        assert self._active
        log = self._log
        offset = divergence.offset if divergence.epoch == NO_EPOCH else self._divergence_point(log, divergence)
        if not self._may_truncate(log, offset):
            self._suspect_leader(offset, leader_high_watermark)
        elif divergence.epoch == NO_EPOCH:
            # The leader has deleted these offsets. After a loss, it may have given them to other records first.
            self._rewrite_log(partial(self._reset, log, offset, divergence.producers), lacking_from=log.start_offset)
        elif not 0 <= offset < log.end_offset:
            self.fetch_failed(ProtocolError(f"The leader reported a divergence at {offset}, outside of this log."))
        elif offset >= log.start_offset:
            self._rewrite_log(partial(self._truncate, log, offset), lacking_from=offset)
        else:
            # Records below the start were committed, so the leader stems from an unclean election. Its records there
            # differ from those that were deleted here, and this replica must copy all of them.
            self._rewrite_log(partial(self._reset, log, 0), lacking_from=offset)

    def _may_truncate(self, log: Log, offset: int) -> bool:
        """Returns whether no record from `offset` on is known to be committed, or the metadata explains their loss."""
        return offset >= self._unified.high_watermark or self._partition.record.last_loss_epoch > log.loss_epoch

    def _suspect_leader(self, offset: int, leader_high_watermark: int) -> None:
        """Keeps the committed records from `offset` on, which the leader lacks, and requests another leader."""
        last_offset = self._unified.high_watermark - 1
        problem = f"The leader lacks committed offsets {offset} to {last_offset}, which this replica keeps."
        if leader_high_watermark <= offset:
            self._controller.resign(Resignation(*self.key, self.epoch, ResignReason.SUSPECT_LEADER))
        else:
            # Either choice of a leader would lose acknowledged records, so an operator must make it.
            problem += (
                " The leader has committed other records at these offsets. To continue with the leader's records, stop "
                f"this broker and move {self._partition.directory} to another place. To continue with this replica's "
                "records, stop the brokers of the other replicas and run an unclean election."
            )
        self.fetch_failed(CorruptLog(problem))

    def _divergence_point(self, log: Log, divergence: Divergence) -> int:
        epoch, end = end_of_epoch(log, divergence.epoch)
        # If this log lacks the leader's epoch, the leader's offset may lie inside one of its batches. The follower
        # then truncates to the end of its previous epoch. The next subscription compares that epoch.
        return min(end, divergence.offset) if epoch == divergence.epoch else end

    def _rewrite_log(self, operation: Callable[[], Awaitable[None]], lacking_from: int | None = None) -> None:
        """Runs a truncation or a reset. The replica neither follows nor changes its role in the meantime.

        Args:
            operation: Changes the log.
            lacking_from: The offset from which the leader may lack the removed records. None if it has them all.
        """
        self.stop_fetching()
        self._unified.busy = True
        self._context.spawn(self._run_rewrite(operation, lacking_from))

    async def _run_rewrite(self, operation: Callable[[], Awaitable[None]], lacking_from: int | None) -> None:
        log = self._log
        failure = None
        try:
            async with self._disk.lock:
                if lacking_from is not None:
                    await self._health.quarantine_tail(log, lacking_from)
                await operation()
        except RayQueueError as error:
            failure = error
            self._unified.producers.truncate(log.end_offset)  # The operation may have removed records before it failed.
        self._unified.busy = False
        self._catch_up_offset = min(self._catch_up_offset, log.end_offset)
        self._unified.adopt_offsets(log, self._unified.high_watermark)
        if failure is None:
            logger.info("Truncated partition %s to offsets %d to %d", self, log.start_offset, log.end_offset)
            self.start_fetching()
        elif isinstance(failure, (CorruptRecord, CorruptLog)):
            self._health.become_suspect(str(failure), log.end_offset - 1)
        elif log.failed:
            self._health.log_failed(failure)
        elif self._active:
            self._write_failed(log, failure)
        self._on_rewritten()

    async def _truncate(self, log: Log, offset: int) -> None:
        await self._disk.run(log.truncate, offset)
        try:
            self._unified.producers = await self._disk.run(load_producers, log, self._context.wall_ms())
        except StorageError as error:
            raise CorruptLog(
                f"Failed to rebuild the producer states of {self._partition.directory}: {error}"
            ) from error

    async def _copy_again(self, log: Log, tombstone_horizon: int) -> None:
        await self._health.quarantine_if_leader_is_damaged(log)
        await self._reset(log, 0, tombstone_horizon=tombstone_horizon)

    async def _reset(
        self,
        log: Log,
        start_offset: int,
        producers: bytes = b"",
        batches: list[LogBatch] | None = None,
        tombstone_horizon: int | None = None,
    ) -> None:
        """Empties the log. `producers` holds the states below the new start, and `batches` are appended afterwards."""
        states = ProducerStateManager(producers)
        await self._disk.run(log.reset, start_offset, tombstone_horizon)
        self._unified.producers = states
        self._unified.adopt_offsets(log, start_offset)
        await self._unified.save_producers(log, start_offset, durable=True)
        if batches:
            self._append_replicated(log, batches)


def _starts_segment(log: Log, entry: IndexEntry) -> bool:
    """Returns whether an entry of the leader's index is that of the batch that follows a segment's schema."""
    return entry.position == len(serialize_schema(log.schemas.stored(entry.layout)))
