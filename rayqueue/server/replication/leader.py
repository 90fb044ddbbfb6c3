"""The leader's role.

The leader assigns offsets, appends batches and streams them to its followers. The high watermark is the
lowest offset that the maximal ISR holds durably (see `isr`), and it never decreases. An `acks=all` request completes
when the high watermark passes it.

The first batch of a transaction waits until the transaction coordinator has confirmed it. Only the later batches of the
same producer wait behind it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial

from rayqueue.common.format.batch_header import (
    DEAD_LETTER_BATCH,
    DELAYED_BATCH,
    LOG_APPEND_TIME,
    NO_PRODUCER,
    NO_TIMESTAMP,
    TRANSACTIONAL,
    BatchHeader,
    BatchLayout,
)
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.protocol.controller import AlterPartition
from rayqueue.common.protocol.replica import (
    NO_PROBE,
    Divergence,
    FollowerIdentity,
    ProduceBatch,
    ProduceResult,
    ReplicaAck,
    ReplicatePartition,
)
from rayqueue.common.protocol.transactions import NO_TRANSACTION
from rayqueue.common.util.condition import Condition
from rayqueue.errors import (
    FencedLeaderEpoch,
    InvalidRecord,
    InvalidTransactionState,
    NotEnoughReplicas,
    NotEnoughReplicasAfterAppend,
    NotLeaderOrFollower,
    OutOfOrderSequence,
    RayQueueError,
    RequestTimeout,
    StorageError,
    UnknownLeaderEpoch,
    UnknownSchemaVersion,
)
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.controller_channel import ControllerChannel
from rayqueue.server.replication.isr import UNKNOWN_OFFSET, FollowerState, FollowerSubscription, IsrTracker
from rayqueue.server.replication.log_health import LogHealth
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.replication.log_validator import ValidatedBatch
from rayqueue.server.replication.partition_state import NO_EPOCH, PartitionState
from rayqueue.server.replication.pending_appends import ACKS_ALL, AppendOrigin, DelayedProduce, PendingBatch
from rayqueue.server.replication.producer_state import BatchMetadata
from rayqueue.server.replication.unified_log import UnifiedLog, end_of_epoch
from rayqueue.server.storage.disk_space import HELD_LEADER_SPACE
from rayqueue.server.storage.finished_segments import FinishedRanges

logger = logging.getLogger(__name__)

MAX_INLINE_BYTES = 32 * 1024  # A consumer that maps the segment files reads larger amounts from there.
DELETION_POLL_INTERVAL_S = 0.005
# Only an append removes a silent follower from the ISR, so a coordinator must not wait long for a probe.
PROBE_TIMEOUT_S = 1.0

# The offset that must be reached, the request, and the position of the batch in it.
PendingAck = tuple[int, DelayedProduce, int]


class Leader:
    """A replica's role as the leader. It begins with the partition's current leader epoch and ends with it.

    Args:
        context: The services of the replica actor.
        controller: The channel to the controller.
        partition: The partition.
        unified: The replica's log, which must be open.
        health: Handles the failures of the log.
        retention: Deletes records.

    Attributes:
        epoch: The leader epoch.
        tracker: The followers and the ISR.
        finished_ranges: The last argument of `free_finished`.
        probe: The number of calls of `confirm`, which the followers acknowledge.
        running_deletions: The deletions that clients have requested, and that have not reached the log yet.
    """

    def __init__(
        self,
        context: ReplicaContext,
        controller: ControllerChannel,
        partition: PartitionState,
        unified: UnifiedLog,
        health: LogHealth,
        retention: LogRetention,
    ) -> None:
        assert unified.log is not None
        self.epoch = partition.leader_epoch
        self.tracker = IsrTracker(context.broker_id, unified.log.end_offset, context.config)
        self.finished_ranges: FinishedRanges = ()
        self.probe = 0
        self.running_deletions: set[asyncio.Task[RayQueueError | None]] = set()
        self._context = context
        self._controller = controller
        self._partition = partition
        self._unified = unified
        self._log = unified.log
        self._health = health
        self._retention = retention
        self._active = True
        # Both queues are ordered by offset, except that a duplicate may wait longer than it must.
        self._awaiting_flush: deque[PendingAck] = deque()
        self._awaiting_commit: deque[PendingAck] = deque()
        self._followers_need_watermark = False
        self._unverified: dict[int, list[PendingBatch]] = {}  # By producer id. The first batch is being verified.
        self._followers_changed = Condition()

    def apply_metadata(self) -> None:
        """Adopts the partition's current ISR, replicas and settings."""
        incarnations = {broker_id: endpoint.incarnation for broker_id, endpoint in self._partition.endpoints.items()}
        for follower in self.tracker.update(self._partition.record, incarnations, self._context.loop.time()):
            follower.close_subscription(
                NotLeaderOrFollower(f"This process no longer replicates partition {self._partition}.")
            )
        self.advance()
        if len(self.tracker.isr) < self._partition.config.min_insync_replicas:
            error = NotEnoughReplicasAfterAppend(self._describe_small_isr())
            self._fail_acks(error, lambda _, request: request.acks == ACKS_ALL)
        self._maybe_propose_isr()
        self._followers_changed.notify()
        self._context.tick(self._tick)

    def end(self, error: RayQueueError) -> None:
        """Ends the role. Waiting requests and the followers receive `error`."""
        self._active = False
        self._followers_changed.notify()
        self._fail_acks(error, lambda _offset, _request: True)
        while self._unverified:
            for pending in self._unverified.popitem()[1]:
                pending.request.fail(pending.index, error)
        for follower in self.tracker.followers.values():
            follower.close_subscription(error)
        self._unified.drop_recent()

    # Appending

    def append(self, ready: list[PendingBatch]) -> None:
        """Assigns offsets to batches whose validation has finished, and appends them with one write."""
        wall_ms = int(self._context.wall_clock() * 1000)
        old_end = next_offset = self._log.end_offset
        batches: list[LogBatch] = []
        decompressed_size = record_count = 0
        backup = self._context.backup
        for pending in ready:
            request = pending.request
            batch = pending.batch
            validated = pending.validated
            assert validated is not None
            try:
                if isinstance(validated, RayQueueError):
                    raise validated
                if backup.seal or backup.fenced:
                    raise NotLeaderOrFollower(backup.write_error)
                if batch.transactional_id and not self._check_transaction(pending):
                    continue
                duplicate = self._check_append(pending, next_offset)
            except RayQueueError as error:
                request.fail(pending.index, error.with_traceback(None))
                continue
            if duplicate is not None:
                # A duplicate is acknowledged under the same condition as the original.
                base_offset = duplicate.base_offset
                end_offset = duplicate.last_offset + 1
                timestamp = duplicate.timestamp
            else:
                header = self._new_header(batch, validated.layout, next_offset, wall_ms)
                if pending.origin is AppendOrigin.MEMBER and self._partition.config.errors_deadletterqueue_group_enable:
                    header.attributes |= DEAD_LETTER_BATCH
                self._unified.producers.append(header, wall_ms, old_end)
                if pending.transaction_number is not None:
                    transaction = self._unified.producers.transactions.open[batch.producer_id]
                    transaction.transactional_id = batch.transactional_id
                batches.append(validated.to_log_batch(header))
                decompressed_size += validated.decompressed_size
                record_count += batch.record_count
                base_offset = next_offset
                end_offset = header.last_offset + 1
                timestamp = wall_ms
                next_offset = end_offset
            if self._partition.config.message_timestamp_type != "LogAppendTime":
                timestamp = NO_TIMESTAMP
            request.results[pending.index] = ProduceResult(base_offset, timestamp)
            queue = self._awaiting_commit if request.acks == ACKS_ALL else self._awaiting_flush
            queue.append((end_offset, request, pending.index))
        if batches:
            try:
                entries = self._unified.append(self._log, batches, wall_ms)
            except StorageError as error:
                self._append_failed(error)
                return
            traffic = self._partition.topic.traffic
            traffic.records_in += record_count
            for written in batches:
                traffic.bytes_in += len(written.metadata) + len(written.body)
                if written.header.attributes & DELAYED_BATCH:
                    self._context.on_delayed_batch(self._partition.topic.topic_id, written.header)
            self._stream_new_batches(batches, entries, decompressed_size)
        self.advance()
        if self._unified.high_watermark < next_offset:
            self._context.tick(self._tick)

    def _check_transaction(self, pending: PendingBatch) -> bool:
        """Returns whether a transactional batch may be appended now. Otherwise it waits for its verification.

        Raises:
            RayQueueError: The batch is rejected.
        """
        batch = pending.batch
        producers = self._unified.producers
        producer_id = batch.producer_id
        if producer_id == NO_PRODUCER:
            raise InvalidRecord("A transactional batch must have a producer id.")
        if self._partition.config.queue_enable:
            raise InvalidRecord(f"The queue {self._partition.topic.name!r} does not accept transactions. Use a topic.")
        if producer_id in self._unverified:
            self._unverified[producer_id].append(pending)
            return False
        if producers.is_in_transaction(producer_id, batch.producer_epoch):
            return True
        if pending.transaction_number is None:
            self._context.verify_transaction(self._context, batch, partial(self._verified, producer_id))
            self._unverified[producer_id] = [pending]
            return False
        producers.check_transaction_start(producer_id, pending.transaction_number)
        if batch.adds_partition and batch.base_sequence and producer_id not in producers.entries:
            raise OutOfOrderSequence(
                f"Producer {producer_id} started a transaction with sequence number {batch.base_sequence}, not 0."
            )
        return True

    def _verified(self, producer_id: int, result: int | RayQueueError) -> None:
        waiting = self._unverified.pop(producer_id, None)
        if waiting is None:
            return  # The role has ended.
        if isinstance(result, int):
            waiting[0].transaction_number = result
        else:
            # A permanent error may not apply to the other batches, which can have another epoch.
            for pending in waiting if result.retriable else waiting[:1]:
                pending.validated = result
        self.append(waiting)

    def _check_marker(self, marker: ProduceBatch) -> BatchMetadata | None:
        """Works like `_check_append` for a marker, whose `base_sequence` is the number of its transaction."""
        if len(self.tracker.isr) < self._partition.config.min_insync_replicas:
            raise NotEnoughReplicas(self._describe_small_isr())
        producers = self._unified.producers
        if marker.base_sequence != NO_TRANSACTION:
            return producers.check_marker(marker.producer_id, marker.producer_epoch, marker.base_sequence)
        if marker.producer_id not in producers.transactions.open:
            raise InvalidTransactionState(
                f"Producer {marker.producer_id} has no open transaction in partition {self._partition}."
            )
        return None

    def _check_append(self, pending: PendingBatch, offset: int) -> BatchMetadata | None:
        """Returns the original if the batch is a duplicate, or None if it may be appended at `offset`.

        Raises:
            RayQueueError: The batch is rejected.
        """
        request = pending.request
        batch = pending.batch
        producers = self._unified.producers
        if pending.origin is AppendOrigin.MARKER:
            return self._check_marker(batch)
        if batch.leader_epoch > self.epoch:
            raise NotLeaderOrFollower(
                f"Partition {self._partition} has a newer leader than broker {self._context.broker_id}."
            )
        if batch.leader_epoch < self.epoch and pending.origin is AppendOrigin.COORDINATOR:
            # Another process may own the coordinator's state in this epoch.
            raise FencedLeaderEpoch(
                f"Partition {self._partition} has leader epoch {self.epoch}, not {batch.leader_epoch}."
            )
        is_new_producer = batch.producer_id != NO_PRODUCER and batch.producer_id not in producers.entries
        # A gap cannot cause duplicates for a transactional producer, because it aborts its transaction.
        may_overtake = batch.is_pipelined and (is_new_producer or not batch.transactional_id)
        # A native producer pipelines after its first acknowledgement, but the partition may have forgotten it since.
        if may_overtake or (is_new_producer and not batch.transactional_id and pending.origin is AppendOrigin.CLIENT):
            producers.check_pipelined(batch.producer_id, batch.producer_epoch, batch.base_sequence)
        if request.acks == ACKS_ALL and len(self.tracker.isr) < self._partition.config.min_insync_replicas:
            raise NotEnoughReplicas(self._describe_small_isr())
        if is_new_producer:
            limit = self._context.config.max_producers_per_partition
            producers.admit(batch.producer_id, request.client, limit, self._context.wall_ms())
        duplicate = None
        if batch.producer_id != NO_PRODUCER:
            duplicate = producers.check(
                batch.producer_id, batch.producer_epoch, batch.base_sequence, batch.record_count
            )
            if duplicate is None and batch.producer_id in producers.transactions.open and not batch.transactional_id:
                raise InvalidTransactionState(
                    f"Producer {batch.producer_id} has an open transaction, so it cannot write outside of it."
                )
        if duplicate is None and pending.is_outdated:
            raise UnknownSchemaVersion(
                f"The schema of topic {self._partition.topic.name!r} has changed since the producer converted the "
                f"records to version {batch.schema_version}. Produce them again."
            )
        if duplicate is None and self._partition.remote is not None and not batch.transactional_id:
            self._check_not_shutting_down()
        if duplicate is None and self._context.metadata.holds:
            assert isinstance(pending.validated, ValidatedBatch)
            self._retention.check_held_records(self._log, len(pending.validated.body), HELD_LEADER_SPACE)
        if duplicate is None and self._partition.config.queue_enable:
            self._context.check_queue_room(batch, offset)
        elif duplicate is None and batch.delay_ms:
            raise InvalidRecord(f"Topic {self._partition.topic.name!r} is not a queue, so it cannot delay records.")
        return duplicate

    def _check_not_shutting_down(self) -> None:
        if self._context.loop.time() < self._context.shutdown_until_s:
            raise NotLeaderOrFollower(f"Partition {self._partition} rejects records during the cluster's shutdown.")

    def _describe_small_isr(self) -> str:
        size = len(self.tracker.isr)
        required = self._partition.config.min_insync_replicas
        return f"Partition {self._partition} has {size} in-sync replicas, but min.insync.replicas is {required}."

    def _new_header(self, batch: ProduceBatch, layout: BatchLayout, base_offset: int, wall_ms: int) -> BatchHeader:
        attributes = batch.attributes | layout.attributes | (TRANSACTIONAL if batch.transactional_id else 0)
        min_timestamp, max_timestamp = batch.min_timestamp, batch.max_timestamp
        if self._partition.config.message_timestamp_type == "LogAppendTime":
            attributes = attributes | LOG_APPEND_TIME
            min_timestamp = wall_ms
            max_timestamp = wall_ms
        if batch.delay_ms:
            attributes = attributes | DELAYED_BATCH
            min_timestamp = wall_ms + batch.delay_ms
        return BatchHeader(
            base_offset=base_offset,
            last_offset=base_offset + (batch.record_count or 1) - 1,  # A marker has no record, but takes an offset.
            record_count=batch.record_count,
            leader_epoch=self.epoch,
            producer_id=batch.producer_id,
            producer_epoch=batch.producer_epoch,
            base_sequence=batch.base_sequence,
            min_timestamp=min_timestamp,
            max_timestamp=max_timestamp,
            attributes=attributes,
            crc=0,
            schema_version=layout.schema_version,
        )

    def _stream_new_batches(self, batches: list[LogBatch], entries: bytes, decompressed_size: int) -> None:
        """Wakes the followers, and keeps the batches in memory if any subscriber may want them."""
        context = self._context
        base_offset = batches[0].header.base_offset
        is_small = len(batches[0].body) < MAX_INLINE_BYTES
        has_subscribers = bool(self._partition.consumers if is_small else self._partition.streaming_consumers)
        for follower in self.tracker.followers.values():
            if follower.end_offset >= base_offset:
                follower.caught_up_s = context.loop.time()  # An idle follower had nothing to acknowledge until now.
            if follower.subscription is not None:
                follower.subscription.wake()
                has_subscribers = True
        if has_subscribers:
            self._unified.keep_recent(batches, entries, decompressed_size)

    def _append_failed(self, error: StorageError) -> None:
        logger.error("Failed to append to partition %s: %s", self._partition, error)
        if self._log.failed:
            self._health.log_failed(error)
            return
        # The disk is full. The batches were not sent to any subscriber, so their offsets can be assigned again.
        self._health.cannot_write(as_leader=True)
        response = NotLeaderOrFollower(str(error)) if self._health.resigned_epoch == self.epoch else error
        self._fail_acks(response, lambda end_offset, _: end_offset > self._log.end_offset, appended=False)
        self.advance()

    # Committing

    def advance(self) -> None:
        """Advances the high watermark as far as possible, and completes the requests that it passes."""
        replicated = self.tracker.replicated_offset(
            self._unified.durable_offset, self._partition.config.min_insync_replicas
        )
        if self._context.held is not None:
            self._context.held[self._advance_if_active] = None
        elif replicated > self._unified.high_watermark:
            self._unified.set_high_watermark(replicated)
            # Other followers get the high watermark with the next batch or tick, which saves a message per record.
            for follower in self.tracker.followers.values():
                if follower.subscription is not None and follower.subscription.has_consumers:
                    follower.subscription.wake()
                elif not self._followers_need_watermark:
                    self._followers_need_watermark = True
                    self._context.tick(self._tick)
        while self._awaiting_commit and self._awaiting_commit[0][0] <= self._unified.high_watermark:
            self._awaiting_commit.popleft()[1].complete()
        while self._awaiting_flush and self._awaiting_flush[0][0] <= self._unified.durable_offset:
            self._awaiting_flush.popleft()[1].complete()

    def _advance_if_active(self) -> None:
        if self._active:
            self.advance()

    async def confirm(self) -> bool:
        """Returns True if no later leader had committed anything when the call began, and False if that is unknown.

        A later leader comes from the maximal ISR, and stops following before it leads. It is therefore enough that each
        member acknowledges a probe that was sent during the call.
        """
        self.probe += 1
        probe = self.probe
        self.wake_followers()

        def acknowledged() -> int:
            if not self._active:
                return NO_PROBE
            return self.tracker.acknowledged_probe(probe, self._partition.config.min_insync_replicas)

        await self._followers_changed.wait_for(lambda: acknowledged() in (probe, NO_PROBE), PROBE_TIMEOUT_S)
        return acknowledged() == probe

    def _fail_acks(
        self, error: RayQueueError, should_fail: Callable[[int, DelayedProduce], bool], appended: bool = True
    ) -> None:
        """Fails the waiting batches for whose end offset and request `should_fail` returns True.

        `appended` is whether those batches are in the log, so that they may still be committed.
        """
        for queue in (self._awaiting_commit, self._awaiting_flush):
            for _ in range(len(queue)):
                end_offset, request, index = ack = queue.popleft()
                if should_fail(end_offset, request):
                    request.fail(index, error, appended)
                else:
                    queue.append(ack)

    # Serving followers

    def add_follower(
        self, identity: FollowerIdentity, request: ReplicatePartition, subscription: FollowerSubscription
    ) -> FollowerState | Divergence:
        """Starts streaming to a follower, unless its log is not a prefix of this one.

        Raises:
            RayQueueError: The follower is not a current replica, or the request is outdated.
        """
        follower = self.tracker.followers.get(identity.broker_id)
        if follower is None or not self._is_current_process(follower, identity):
            raise UnknownLeaderEpoch(
                f"The leader does not know this process as a replica of partition {self._partition}."
            )
        follower.session_number = identity.session_number
        follower.close_subscription(NotLeaderOrFollower("The follower has subscribed again."))
        divergence = self._find_divergence(request.offset, request.last_epoch)
        if divergence is not None:
            return divergence
        follower.subscription = subscription
        follower.end_offset = min(follower.end_offset, request.offset)
        self._context.tick(self._tick)
        return follower

    def _is_current_process(self, follower: FollowerState, identity: FollowerIdentity) -> bool:
        return identity.incarnation == follower.incarnation and identity.session_number >= follower.session_number

    def _find_divergence(self, offset: int, last_epoch: int) -> Divergence | None:
        log = self._log
        start = log.start_offset
        if offset < start or (last_epoch == NO_EPOCH and offset > log.end_offset):
            return Divergence(NO_EPOCH, start, self._unified.producers.snapshot(start))
        epoch, end = end_of_epoch(log, last_epoch)
        if last_epoch == NO_EPOCH or (epoch == last_epoch and end >= offset):
            return None
        if epoch != NO_EPOCH:
            return Divergence(epoch, end)
        # This log has deleted everything from the follower's epochs. The follower must not start any lower, because
        # it would assign those offsets again if it became the leader.
        start = max(end, start)
        return Divergence(NO_EPOCH, start, self._unified.producers.snapshot(start))

    def record_follower_ack(self, follower: FollowerState, ack: ReplicaAck) -> None:
        """Handles an acknowledgement that arrived on the follower's current subscription."""
        assert self._active, "Subscriptions end with the leadership."
        follower.acknowledge(ack.end_offset, self._log.end_offset, self._context.loop.time())
        follower.start_offset = max(follower.start_offset, ack.start_offset)
        if ack.probe != follower.probe:
            follower.probe = ack.probe
            self._followers_changed.notify()
        if follower.broker_id in self.tracker.maximal_isr:
            self.advance()
        else:
            self._maybe_propose_isr()

    def _maybe_propose_isr(self) -> None:
        followers = self.tracker.propose(self._log.end_offset, self._unified.high_watermark, self._context.loop.time())
        if followers is None:
            return
        members = [(follower.broker_id, follower.incarnation) for follower in followers]
        isr = sorted([(self._context.broker_id, self._context.incarnation), *members])
        change = AlterPartition(*self._partition.key, self.epoch, self.tracker.partition_epoch, isr)
        self._controller.alter_partition(change, partial(self._isr_rejected, self.tracker.partition_epoch))

    def _isr_rejected(self, partition_epoch: int) -> None:
        self.tracker.reject(partition_epoch, self._context.loop.time())
        self._context.tick(self._tick)

    def _tick(self, now_s: float) -> bool:
        """Enforces the leader's deadlines, and returns whether any remain."""
        if not self._active:
            return False
        if self._followers_need_watermark:
            self._followers_need_watermark = False
            self.wake_followers()
        self._maybe_propose_isr()
        if self._awaiting_commit or self._awaiting_flush:
            error = RequestTimeout(
                f"The records for partition {self._partition} were not committed in time, but may be later."
            )
            self._fail_acks(error, lambda _, request: now_s >= request.deadline_s)
        has_waiting = bool(self._awaiting_commit or self._awaiting_flush)
        return has_waiting or not self.tracker.is_settled(self._log.end_offset, now_s)

    def wake_followers(self) -> None:
        """Sends the followers what has changed at the end of this loop iteration."""
        for follower in self.tracker.followers.values():
            if follower.subscription is not None:
                follower.subscription.wake()

    # Deleting records

    def tombstone_limit(self) -> int:
        """Returns the offset from which compaction must keep tombstones, because a follower is still copying them."""
        since_s = self._context.loop.time() - self._context.config.replica_lag_time_max_ms / 1000
        followers = self.tracker.followers.values()
        # A follower has no subscription while it pauses for its compression.
        known = [one for one in followers if one.subscription or one.end_offset != UNKNOWN_OFFSET]
        copying = [one.end_offset for one in known if one.last_contact_s >= since_s]
        return min([self._unified.high_watermark, *copying])

    def free_finished(self, ranges: FinishedRanges) -> None:
        """Lets all replicas free the segments of a queue within ranges that its stored state shows as finished."""
        self.finished_ranges = ranges
        self._retention.schedule()
        self.wake_followers()

    async def delete_records(self, offset: int, deadline_s: float, followers_deadline_s: float | None) -> bool:
        """Deletes the records below `offset`. Returns False if the role ends first. See `Partition.delete_records`.

        Raises:
            RequestTimeout: A replica has not deleted the records by its deadline.
            StorageError: The leader has failed to delete them.
        """
        loop = self._context.loop
        if reason := self._context.backup.write_error:
            raise NotLeaderOrFollower(reason)
        deletion = self._context.spawn(self._retention.delete_for_client(self._log, offset, lambda: self._active))
        self.running_deletions.add(deletion)
        deletion.add_done_callback(self.running_deletions.discard)
        await asyncio.wait([deletion], timeout=deadline_s - loop.time())
        if deletion.done() and (error := deletion.result()) is not None:
            raise error
        if self._active and not deletion.done():
            raise RequestTimeout(f"The leader of partition {self._partition} has not deleted the records yet.")
        while self._active:
            if followers_deadline_s is None or all(member.start_offset >= offset for member in self.tracker.members()):
                return True
            if loop.time() >= followers_deadline_s:
                raise RequestTimeout(
                    f"Not all in-sync replicas of partition {self._partition} have deleted the records yet."
                )
            await asyncio.sleep(DELETION_POLL_INTERVAL_S)
        return False
