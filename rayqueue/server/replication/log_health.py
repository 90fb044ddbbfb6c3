"""The health of a replica's log: its recovery, its failures and its quarantine.

A replica that cannot show that its log is complete is suspect. It stops acknowledging and resigns. The
controller removes it from the ISR and raises the leader epoch, which voids its earlier acknowledgements. Once another
replica leads, the suspect replica moves its directory to quarantine and replicates from empty. After it has rejoined
the ISR, it compares the quarantine with its new log, and then deletes or keeps it (`storage.quarantine`). If no other
copy exists, it deletes nothing and serves what it can.

Damage that is found in the background makes a replica suspect only if `min.insync.replicas` other replicas are in sync.
Until the controller has confirmed that, the finding is postponed, and the replica continues to accept writes. The
metadata lists it as damaged meanwhile, and no other copy of the partition is deleted in favor of that replica.

A suspect replica empties its log only under a leader epoch that is newer than its last acknowledgement. An unclean
start and a full disk do not make a replica suspect.
"""

# Decision: A suspect replica is copied again from empty.
# Reason: Repairing single batches needed special cases in recovery, replication, retention and elections, and it still
#   lost data. One rule is small enough to simulate.
# Cost: One flipped bit copies a whole partition, and the replica needs space for both copies until it is in sync.
# Rejected: A separate replica epoch to void the acknowledgements of a suspect replica. Raising the leader epoch has the
#   same effect with an existing mechanism. It costs the partition's producers one retry.

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import NamedTuple

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.log.checkpoint import ANY_OFFSET
from rayqueue.common.metadata.records import NO_LEADER, UncleanReplica, can_repair_from
from rayqueue.common.protocol.controller import LogEnd, Resignation, ResignReason
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.commands import advised
from rayqueue.errors import CorruptLog, CorruptRecord, RayQueueError, StorageError, UnsupportedVersion
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.controller_channel import ControllerChannel
from rayqueue.server.replication.disk_operations import DiskOperations
from rayqueue.server.replication.partition_state import NO_EPOCH, PartitionState
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.replication.unified_log import UnifiedLog, last_epoch, load_producers
from rayqueue.server.storage.log import Log, marker_path
from rayqueue.server.storage.quarantine import Quarantine

logger = logging.getLogger(__name__)

MIN_QUARANTINE_BACKOFF_S = 1.0
MAX_QUARANTINE_BACKOFF_S = 60.0


class Damage(NamedTuple):
    """A corrupt batch, with the log's `generation` at the time at which it was found."""

    log: Log
    generation: int
    offset: int
    reason: str

    @property
    def is_in_log(self) -> bool:
        """Whether the log is still open, and the batch has been neither truncated nor deleted."""
        log = self.log
        return not log.closed and log.generation == self.generation and self.offset >= log.start_offset


class LogHealth:
    """Opens and closes the log of a replica, handles its failures, and reports them to the controller.

    Args:
        context: The services of the replica actor.
        controller: The channel to the controller.
        partition: The partition.
        disk: The replica's disk operations.
        unified: The replica's log.
        on_change: Called when the replica may be able to take a role.
        on_suspect: Called when the log was found to be corrupt or has failed.
        on_log_failure: Called when a write or an fsync has failed, after which the page cache cannot be trusted.

    Attributes:
        suspect: The reason why the log may be incomplete, or "".
        resigned_epoch: The last leader epoch in which this replica resigned as the leader because of its disk.
    """

    def __init__(
        self,
        context: ReplicaContext,
        controller: ControllerChannel,
        partition: PartitionState,
        disk: DiskOperations,
        unified: UnifiedLog,
        on_change: Callable[[], None],
        on_suspect: Callable[[], None],
        on_log_failure: Callable[[], None],
    ) -> None:
        self.suspect = ""
        self.resigned_epoch = NO_EPOCH
        self._context = context
        self._controller = controller
        self._partition = partition
        self._disk = disk
        self._unified = unified
        self._on_change = on_change
        self._on_suspect = on_suspect
        self._on_log_failure = on_log_failure
        self._open_error: RayQueueError | None = None
        self._unclean_start = False
        self._next_resignation_s = 0.0
        self._quarantine_attempts = 0
        self._is_resolving_quarantines = False
        self._damage: Damage | None = None
        self._handed_over_epoch = NO_EPOCH
        self._next_hand_over_s = 0.0

    @property
    def postponed_damage(self) -> Damage | None:
        """The damage that the log has although the replica is not suspect, or None."""
        damage = self._damage  # Other threads read this property.
        return damage if damage is not None and damage.is_in_log and not self.suspect else None

    @property
    def has_damage(self) -> bool:
        """Whether the log is suspect or has postponed damage."""
        return bool(self.suspect) or self.postponed_damage is not None

    @property
    def problem(self) -> str:
        """The reason why the log cannot hold the records that it should, or ""."""
        if self.suspect and not self.has_other_copy:
            return (
                f"{self.suspect} No other replica is known to be complete, so nothing was deleted. To continue without "
                f"the lost records, stop the broker and run {advised('log salvage', self._partition.directory)}."
            )
        if self.suspect:
            return f"{self.suspect} The replica will copy the partition again from another leader."
        if self._open_error is not None:
            return str(self._open_error)
        if self._disk.overdue:
            return "A disk operation has been running for longer than log.io.timeout.ms. Check the broker's disk."
        if (damage := self.postponed_damage) is not None:
            return f"{damage.reason.rstrip('.')}. {self._describe_postponement()}"
        return ""

    def _describe_postponement(self) -> str:
        partition = self._partition
        minimum = partition.config.min_insync_replicas
        others = set(partition.record.replicas) - {self._context.broker_id}
        text = f"The repair waits until enough other replicas are in sync for min.insync.replicas={minimum}."
        if can_repair_from(others, partition.damage, minimum):
            return f"{text} Bring back the replicas that are offline."
        if not can_repair_from(others, partition.damage, 1):
            return "The other replica is damaged too. Add a third one with 'rayqueue topic reassign' to repair both."
        command = advised("topic alter-config", partition.topic.name, f"min.insync.replicas={len(others)}")
        return f"{text} The partition has too few. Run {command}, and restore the setting after the repair."

    @property
    def has_other_copy(self) -> bool:
        """Whether another replica is known to have all committed records."""
        return bool(self._partition.record.candidates - {self._context.broker_id})

    @property
    def is_offline(self) -> bool:
        """Whether the log is suspect or cannot be opened, and no other replica can take over."""
        return not self.has_other_copy and (bool(self.suspect) or self._open_error is not None)

    def reconcile(self) -> bool:
        """Starts a quarantine if one is due, or else reports the state of the log to the controller.

        Returns:
            Whether the replica may take a role now.
        """
        log = self._unified.log
        if self._unified.busy:
            return False
        if log is not None and log.failed and not self.suspect:
            self.log_failed(StorageError(f"A write to the log in {self._partition.directory} has failed."))
            return False
        if (damage := self.postponed_damage) is not None and self._may_give_up_log():
            self.become_suspect(damage.reason, damage.offset)
            return False
        self.request_repair()
        if self.suspect and self._may_quarantine():
            self._unified.busy = True
            self._context.spawn(self._quarantine())
            return False
        self._report_health()
        return log is not None and not log.failed

    def _report_health(self) -> None:
        """Sends what the controller must know about this replica and the metadata does not show yet."""
        record = self._partition.record
        broker_id = self._context.broker_id
        log = self._unified.log
        is_listed_offline = self._context.incarnation in record.offline
        if self.suspect:
            is_counted_on = broker_id in record.candidates or record.leader_epoch <= self._partition.leader_epoch
            if broker_id not in record.suspect or (is_counted_on and self.has_other_copy):
                self._controller.resign(Resignation(*self._partition.key, record.leader_epoch, ResignReason.SUSPECT))
        elif log is None:
            if broker_id in (*record.isr, *record.elr) and not is_listed_offline:
                reason = ResignReason.OFFLINE
                self._controller.resign(
                    Resignation(*self._partition.key, record.leader_epoch, reason, record.partition_epoch)
                )
        elif (
            (record.awaits_log_ends and UncleanReplica(broker_id) in record.unclean)
            or is_listed_offline
            or (broker_id in record.suspect and broker_id in record.isr)
        ):
            self._controller.report_log_end(
                LogEnd(*self._partition.key, record.leader_epoch, last_epoch(log), log.end_offset)
            )

    # Opening and closing

    def open(self, unclean: bool, predecessor: asyncio.Task[bool] | None = None) -> asyncio.Task[None]:
        """Recovers the log in the background, and then calls `on_change`.

        Args:
            unclean: Whether bytes that were not flushed may have been lost.
            predecessor: The closing of an earlier `Partition` in the same directory, which must finish first.
        """
        self._unified.busy = True
        self._unclean_start = unclean
        return self._disk.watch(self._context.spawn(self._open(unclean, predecessor)))

    def retry_open(self) -> None:
        """Tries again to open a log that could not be opened, unless it is suspect."""
        if not self.suspect:
            self.open(unclean=self._unclean_start)

    async def _open(self, unclean: bool, predecessor: asyncio.Task[bool] | None) -> None:
        async with self._disk.lock:
            if predecessor is not None:
                await asyncio.wait([predecessor])
            async with self._context.recovery_slots:
                if self._partition.closed is None:
                    await self._open_log(unclean)
        self._unified.busy = False
        self._on_change()

    async def _open_log(self, unclean: bool) -> None:
        try:
            log, producers = await self._disk.run(
                self._recover, self._partition.config, unclean, self._context.wall_ms()
            )
        except (CorruptLog, CorruptRecord) as error:
            self._open_error = None
            self.become_suspect(str(error), ANY_OFFSET)
            return
        except RayQueueError as error:
            if str(error) != str(self._open_error):
                logger.error("Failed to open the log of partition %s: %s", self._partition, error)
            self._open_error = error.with_traceback(None)
            return
        self._open_error = None
        self._unified.attach(log, producers)
        if log.corrupt_offset is not None:
            self.suspect = (
                f"The log in {self._partition.directory} was found to be corrupt at offset {log.corrupt_offset}."
            )

    def _recover(self, config: TopicConfig, unclean: bool, wall_ms: int) -> tuple[Log, ProducerStateManager]:
        """Opens the log. This runs on the write pool."""
        directory = self._partition.directory
        context = self._context
        schemas = self._partition.topic.schemas
        journals = context.journal_replay
        log = Log.open(context.files, directory, schemas, config, marker_path(directory), unclean, journals)
        try:
            log.max_segment_bytes = self._context.disk_space.max_segment_bytes()
            producers = load_producers(log, wall_ms)
            if self._unified.must_flush_existing(producers):
                # The previous process may have died before its fsync. A retry of such a batch is acknowledged as a
                # duplicate, so the batch must be durable first.
                log.flush()
            return log, producers
        except RayQueueError as error:
            failed = log.failed
            log.abort()
            if failed:
                raise CorruptLog(str(error)) from error
            raise

    async def close(self, delete: bool) -> bool:
        """Closes or deletes the log. Returns whether it is deleted, or else whether all its records are on disk."""
        context = self._context
        async with context.deletion_slots if delete else contextlib.nullcontext(), self._disk.lock:
            log = self._unified.log
            try:
                if self._unified.syncer is not None:
                    await self._unified.syncer.close(must_flush=not delete)
                if delete:
                    loss_epoch = context.loss_epoch_of_removed(self._partition.key)
                    await self._disk.run(context.quarantines.remove_replica, self._partition.directory, loss_epoch)
                    logger.info("Deleted the log of partition %s", self._partition)
            except (StorageError, UnsupportedVersion) as error:
                logger.error(
                    "Failed to %s the log of partition %s: %s", "delete" if delete else "close", self._partition, error
                )
                return False
        return delete or (log is not None and not log.failed)

    # Full and hanging disks

    def cannot_write(self, as_leader: bool) -> None:
        """Handles a full disk. The replica leaves the ISR, and resolves its quarantines if two intact ones remain."""
        isr = self._partition.record.isr
        if self._context.broker_id not in isr and len(set(isr).difference(self._partition.damage)) >= 2:
            self._start_resolving_quarantines(needs_room=True)
        if not as_leader or self._context.loop.time() >= self._next_resignation_s:
            self._leave_isr()

    def leave_isr_while_overdue(self, now_s: float) -> bool:
        """Keeps this replica out of the ISR while a disk operation is overdue, and returns whether one is."""
        if not self._disk.overdue or self._partition.closed is not None:
            return False
        if now_s >= self._next_resignation_s:
            self._leave_isr()
        return True

    def _leave_isr(self) -> None:
        """Resigns because the disk is full or hangs, if another in-sync replica can take over."""
        context = self._context
        isr = self._partition.record.isr
        if context.broker_id not in isr or len(isr) == 1:
            return
        if self._partition.record.leader == context.broker_id:
            logger.warning("Resigned as the leader of partition %s, because the disk is full or hangs", self._partition)
            self.resigned_epoch = self._partition.record.leader_epoch
            # If all disks are full, the leadership must not rotate without a pause.
            self._next_resignation_s = context.loop.time() + context.config.replica_lag_time_max_ms / 1000
        self._controller.resign(
            Resignation(*self._partition.key, self._partition.record.leader_epoch, ResignReason.CANNOT_WRITE)
        )

    # Corrupt or missing data

    def handle_disk_error(self, log: Log, action: str, error: RayQueueError) -> None:
        """Logs a failed operation. The replica becomes suspect if the error has left its log unusable."""
        logger.warning("Failed to %s of partition %s: %s", action, self._partition, error)
        if log.failed and log is self._unified.log:
            self.log_failed(error)

    def log_failed(self, error: RayQueueError) -> None:
        """Handles a failed write or fsync. The kernel may have dropped dirty pages, so it is never retried."""
        self._on_log_failure()
        self.become_suspect(str(error), ANY_OFFSET)

    def become_suspect(self, reason: str, offset: int) -> None:
        """Records, also on disk, that the log is corrupt at an offset."""
        log = self._unified.log
        if not self.suspect:
            logger.error("The log of partition %s is suspect: %s", self._partition, reason)
        self.suspect = self.suspect or f"{reason.rstrip('.')}."
        if log is not None and (log.corrupt_offset is None or offset > log.corrupt_offset or log.failed):
            self._context.spawn(self._mark_corrupt(log, offset))
        self._on_suspect()

    def found_damage(self, damage: Damage) -> None:
        """Handles damage for which no reader waits. The replica becomes suspect as soon as that stops no writes."""
        known = self.postponed_damage
        if known is None or damage.offset > known.offset:  # Retention deletes the highest offset last.
            self._damage = damage
        self._on_change()

    def read_failed(self, damage: Damage) -> bool:
        """Handles damage that a client or a follower has met. Returns whether the reader should try the next leader.

        A leader that the ISR cannot spare lets another member serve the reader. If the leadership returns at once,
        the other members have damage too, and the replica becomes suspect.
        """
        record = self._partition.record
        now_s = self._context.loop.time()
        is_needed_leader = record.leader == self._context.broker_id and not self._can_be_repaired
        has_successor = len(record.isr) > 1
        may_hand_over = now_s >= self._next_hand_over_s or self._handed_over_epoch == record.leader_epoch
        if self.suspect or not (is_needed_leader and has_successor and may_hand_over):
            self.become_suspect(damage.reason, damage.offset)
            return False
        self._handed_over_epoch = record.leader_epoch
        self._next_hand_over_s = now_s + self._context.config.replica_lag_time_max_ms / 1000
        self.found_damage(damage)
        return True

    def request_repair(self) -> None:
        """Reports postponed damage if the metadata lacks it, or if the controller can probably act on it."""
        if (damage := self.postponed_damage) is None:
            return
        epoch = self._partition.record.leader_epoch
        is_listed = self._partition.damage.get(self._context.broker_id) == damage.offset
        if not is_listed or self._can_be_repaired or self._handed_over_epoch == epoch:
            report = Resignation(*self._partition.key, epoch, ResignReason.DAMAGED, damaged_offset=damage.offset)
            self._controller.offer_resignation(report)

    def report_repaired(self) -> None:
        """Reports that the batch which the metadata lists is intact or gone, unless the log has other damage."""
        record = self._partition.record
        if not self.has_damage:
            report = Resignation(
                *self._partition.key, record.leader_epoch, ResignReason.REPAIRED, record.partition_epoch
            )
            self._controller.offer_resignation(report)

    @property
    def _can_be_repaired(self) -> bool:
        others = set(self._partition.record.isr) - {self._context.broker_id}
        return can_repair_from(others, self._partition.damage, self._partition.config.min_insync_replicas)

    def _may_give_up_log(self) -> bool:
        """Returns whether this replica can become suspect without an effect on the partition's writes."""
        record = self._partition.record
        broker_id = self._context.broker_id
        is_only_replica = record.replicas == [broker_id]  # It remains the leader.
        # A replica that has followed in this leader epoch may have rejoined the ISR without knowing it.
        is_released = broker_id in record.suspect and self._may_quarantine()
        return is_only_replica or is_released

    async def _mark_corrupt(self, log: Log, offset: int) -> None:
        async with self._disk.lock:
            if log is self._unified.log and self._partition.closed is None:
                await self._disk.run(log.mark_corrupt, offset)

    def records_deleted(self, log: Log) -> None:
        """Trusts the only copy of a log again if its corrupt records are now gone."""
        if self.suspect and log.corrupt_offset is None and not self.has_other_copy and not log.failed:
            logger.info("Partition %s is no longer suspect, because its corrupt records were deleted", self._partition)
            self.suspect = ""
            self._on_change()

    # Quarantine

    def _may_quarantine(self) -> bool:
        """Returns whether another replica leads, and no leader can still count on this one's acknowledgements."""
        record = self._partition.record
        broker_id = self._context.broker_id
        has_other_leader = record.leader not in (NO_LEADER, broker_id)
        return (
            has_other_leader
            and broker_id not in record.candidates
            and record.leader_epoch > self._partition.leader_epoch
        )

    async def _quarantine(self) -> None:
        context = self._context
        syncer = self._unified.syncer
        if self._quarantine_attempts:  # The disk may keep failing, and each attempt costs the partition an epoch.
            attempt = self._quarantine_attempts - 1
            await asyncio.sleep(doubled(MIN_QUARANTINE_BACKOFF_S, attempt, MAX_QUARANTINE_BACKOFF_S))
        async with self._disk.lock:
            if self._may_quarantine() and self._partition.closed is None:
                self._quarantine_attempts += 1
                self._unified.log = self._unified.syncer = None
                try:
                    if syncer is not None:
                        await syncer.close(must_flush=False)
                    await self._disk.run(context.quarantines.add_log, self._partition.directory)
                except StorageError as error:
                    logger.error("Failed to quarantine partition %s: %s", self._partition, error)
                else:
                    logger.warning("Quarantined the log of partition %s, and will replicate it again", self._partition)
                    self.suspect = ""
                    self._controller.withdraw(self._partition.key)
                    # A disk that keeps failing would fill up with incomplete copies. The oldest one was once complete.
                    await self._resolve(context.quarantines.pending(self._partition.directory)[1:-1], None)
                    await self._open_log(unclean=False)
        self._unified.busy = False
        self._on_change()

    async def quarantine_tail(self, log: Log, offset: int) -> None:
        """Sets the records from `offset` on aside before a truncation, if the leader may have lost them.

        The caller must hold the disk's lock.

        Raises:
            StorageError: The records could not be copied, so the log must not be truncated.
        """
        has_missed_loss = log.loss_epoch < self._partition.record.last_loss_epoch
        if has_missed_loss and max(offset, log.start_offset) < log.end_offset:
            await self._disk.run(self._context.quarantines.add_tail, log, offset)

    async def quarantine_if_leader_is_damaged(self, log: Log) -> None:
        """Works like `quarantine_tail` for a log that is about to be emptied and copied again from the leader."""
        if self._partition.record.leader in self._partition.damage and log.start_offset < log.end_offset:
            await self._disk.run(self._context.quarantines.add_tail, log, log.start_offset)

    def release_quarantines(self) -> None:
        """Deletes or keeps the pending quarantines if this replica has rejoined the ISR."""
        if self._is_in_sync:
            self._quarantine_attempts = 0
            self._start_resolving_quarantines(needs_room=False)

    @property
    def _is_in_sync(self) -> bool:
        return not self.suspect and self._context.broker_id in self._partition.record.isr

    def _start_resolving_quarantines(self, needs_room: bool) -> None:
        if self._context.quarantines.pending(self._partition.directory) and not self._is_resolving_quarantines:
            self._is_resolving_quarantines = True
            self._context.spawn(self._resolve_quarantines(needs_room))

    async def _resolve_quarantines(self, needs_room: bool) -> None:
        async with self._disk.lock:
            pending = self._context.quarantines.pending(self._partition.directory)
            log = self._unified.log
            # The replica may have left the ISR or become suspect while it waited for the lock.
            is_healthy = log is not None and self._unified.is_usable(log) and not (self.suspect or self._unified.busy)
            if is_healthy and (self._is_in_sync or needs_room):
                await self._resolve(pending, log if self._is_in_sync else None)
        self._is_resolving_quarantines = False

    async def _resolve(self, quarantines: list[Quarantine], log: Log | None) -> None:
        """Runs `Quarantines.resolve`. After an error, the periodic check tries again."""
        try:
            loss_epoch = self._partition.record.last_loss_epoch
            await self._disk.run(self._context.quarantines.resolve, quarantines, log, loss_epoch)
        except (StorageError, UnsupportedVersion) as error:
            logger.warning("Failed to release a quarantine of partition %s: %s", self._partition, error)
