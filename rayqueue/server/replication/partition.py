"""One replica of a partition: its log, its role as the leader or a follower, and its health.

A role lasts for one leader epoch. The next epoch starts a new role, even if the same broker leads. A higher partition
epoch within one leader epoch changes only the ISR and the set of replicas.

**Leader.** The leader assigns offsets, appends batches and streams them to its followers. The high watermark is the
lowest offset that the maximal ISR holds durably (see `isr`), and it never decreases. An `acks=all` request completes
when the high watermark passes it.

**Follower.** A follower subscribes with the end of its log and the epoch of its last batch. The leader responds with
batches, or with the point at which the logs diverge. The follower then truncates its log and subscribes again, until
its log is a prefix of the leader's (KIP-101, KIP-279). It never truncates to its high watermark, because records above
it may be committed too. Unlike in Kafka, a follower acknowledges explicitly, so it can receive batches ahead of its
fsync.

A follower never truncates below its high watermark, unless the metadata records an event that explains the loss. It
keeps its log and reports the leader as suspect instead, and the controller elects another leader.

**Suspect.** A replica that cannot show that its log is complete is suspect. It stops acknowledging and resigns. The
controller removes it from the ISR and raises the leader epoch, which voids its earlier acknowledgements. Once another
replica leads, the suspect replica moves its directory to quarantine and replicates from empty. It deletes the
quarantine after it has rejoined the ISR. If no other copy exists, it deletes nothing and serves what it can.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol, TypeVar

import msgspec

from rayqueue._internal.backoff import doubled
from rayqueue.config.names import INTERNAL_TOPICS
from rayqueue.config.topic import TopicConfig
from rayqueue.errors import (
    CorruptLog,
    CorruptRecord,
    FencedLeaderEpoch,
    InvalidTopic,
    NotEnoughReplicas,
    NotEnoughReplicasAfterAppend,
    NotLeaderOrFollower,
    OffsetOutOfRange,
    RayQueueError,
    RequestTimeout,
    StorageError,
    UnknownLeaderEpoch,
    UnknownSchemaVersion,
    UnknownTopicOrPartition,
)
from rayqueue.format.batch_header import (
    LOG_APPEND_TIME,
    NO_PRODUCER,
    NO_TIMESTAMP,
    OPTIONAL_COLUMNS,
    BatchHeader,
    BatchLayout,
    parse_entries,
)
from rayqueue.format.checkpoint import ANY_OFFSET
from rayqueue.format.ipc import LogBatch
from rayqueue.format.log_schema import SchemaHistory
from rayqueue.format.segment import NEVER_MS, LogSlice
from rayqueue.protocol.controller import AlterPartition, Endpoint, LogEnd, Resignation, ResignReason
from rayqueue.protocol.metrics import Traffic
from rayqueue.protocol.replica import (
    GROUP_PRODUCER_BASE,
    Divergence,
    FollowerIdentity,
    ProduceBatch,
    ProduceResult,
    ReplicatePart,
    ReplicatePartition,
)
from rayqueue.server.coordination.metadata import NO_LEADER, PartitionRecord, UncleanReplica
from rayqueue.server.replication.context import TICK_INTERVAL_S, ReplicaContext
from rayqueue.server.replication.controller_channel import ControllerChannel
from rayqueue.server.replication.isr import UNKNOWN_OFFSET, FollowerState, FollowerSubscription, IsrTracker
from rayqueue.server.replication.log_validator import LogValidator, ValidatedBatch
from rayqueue.server.replication.producer_quota import Origin
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.storage.log import Log, delete_log, delete_quarantine, marker_path, quarantine
from rayqueue.server.storage.retention import Expiry, find_expired

logger = logging.getLogger(__name__)

T = TypeVar("T")
F = TypeVar("F", bound="asyncio.Future[Any]")

NO_EPOCH = -1
ACKS_ALL = -1

# The limit for the recent batches that all partitions of a process keep in memory until they are committed.
MAX_CACHED_BYTES = 64 << 20
MAX_INLINE_BYTES = 32 * 1024  # A consumer that maps the segment files reads larger amounts from there.

MIN_FETCH_BACKOFF_S = 0.005  # A new leader usually learns of its election within milliseconds of its followers.
MAX_DISK_BACKOFF_S = 5.0
MIN_QUARANTINE_BACKOFF_S = 1.0
MAX_QUARANTINE_BACKOFF_S = 60.0
# A follower's errors are reported in `status` only after this time, because a few are normal during an election.
FETCH_ERROR_REPORT_DELAY_S = 2.0


class TopicMetadata(msgspec.Struct, frozen=True):
    """The identity, the schema and the counters of a topic, which its partitions share."""

    name: str
    topic_id: bytes
    schemas: SchemaHistory
    validator: LogValidator
    traffic: Traffic = msgspec.field(default_factory=Traffic)


class Assignment(msgspec.Struct, frozen=True):
    """The state of a partition in the metadata log.

    Attributes:
        endpoints: The registered replica actors of the partition, by broker id.
    """

    record: PartitionRecord
    endpoints: dict[int, Endpoint]
    config: TopicConfig


class DelayedProduce:
    """A produce request that waits for the outcome of its batches.

    Attributes:
        results: One result for each batch. A result is final only when `remaining` is 0.
        remaining: The number of batches without an outcome.
        has_errors: Whether a batch has failed.
        origin: The client that sent the request.
    """

    __slots__ = ("acks", "deadline_s", "has_errors", "on_complete", "origin", "remaining", "results")

    def __init__(
        self, count: int, acks: int, deadline_s: float, on_complete: Callable[[], None], origin: Origin
    ) -> None:
        self.results: list[Any] = [None] * count
        self.remaining = count
        self.has_errors = False
        self.acks = acks
        self.deadline_s = deadline_s
        self.on_complete = on_complete
        self.origin = origin

    def complete(self) -> None:
        """Records that one batch has succeeded."""
        self.remaining -= 1
        if not self.remaining:
            self.on_complete()

    def fail(self, index: int, error: RayQueueError, appended: bool = False) -> None:
        """Records that the batch at `index` has failed. `appended` means that it may still be committed."""
        self.results[index] = ProduceResult(-1, -1, error.code, str(error), appended)
        self.has_errors = True
        self.complete()


class PendingBatch(msgspec.Struct):
    """A batch that waits to be appended. `validated` is None while the validation runs on another thread."""

    request: DelayedProduce
    index: int
    batch: ProduceBatch
    validated: ValidatedBatch | RayQueueError | None


# The offset that must be reached, the request, and the position of the batch in it.
PendingAck = tuple[int, DelayedProduce, int]


class SubscribedConsumer(Protocol):
    """The stream on which a replica sends one partition to one consumer."""

    mapped: bool

    def wake(self) -> None:
        """Sends the new batches and watermarks at the end of this loop iteration."""


class Fetcher(Protocol):
    """Connects the followers of this process to their leaders."""

    def subscribe(self, partition: Partition, leader: Endpoint) -> None:
        """Starts replicating from the end of the partition's log."""

    def unsubscribe(self, partition: Partition) -> None:
        """Stops replicating. Nothing more is delivered for the old subscription."""

    def acknowledge(self, partition: Partition, end_offset: int) -> None:
        """Reports the follower's progress to the leader."""


class Partition:
    """One replica of a partition. All methods must be called on the event loop.

    Args:
        context: The services of the replica actor.
        controller: The channel to the controller.
        fetcher: The connections to other leaders.
        topic: The partition's topic.
        directory: The directory of the log.
        assignment: The current metadata. It must have been committed after this process registered. Otherwise the
            replica could resume an old leader epoch with a shorter log, and reuse an epoch and offset for new records.
        on_log_failure: Called when a write or an fsync has failed, after which the page cache cannot be trusted.

    Attributes:
        log: The open log, or None while it is being opened or cannot be opened.
        leader_epoch: The epoch of the current or last role, or -1 before the first.
        leader: The followers and the ISR while this replica leads, or None.
        high_watermark: All records below this offset are committed.
        pending: The batches that wait to be appended, in the order of their arrival.
        recent_batches: Uncommitted writes by their first offset, which subscribers at the tail receive from memory.
        suspect: The reason why the log may be incomplete, or "".
    """

    def __init__(
        self,
        context: ReplicaContext,
        controller: ControllerChannel,
        fetcher: Fetcher,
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
        self.log: Log | None = None
        self.leader_epoch = NO_EPOCH
        self.leader: IsrTracker | None = None
        self.high_watermark = 0
        self.producers = ProducerStateManager()
        self.pending: list[PendingBatch] = []
        self._optional_columns = 0  # Those of the last batch in `pending`.
        self.recent_batches: dict[int, LogSlice] = {}
        self.consumers: dict[SubscribedConsumer, None] = {}
        self.suspect = ""
        self._context = context
        self._controller = controller
        self._fetcher = fetcher
        self._endpoints = assignment.endpoints
        self._on_log_failure = on_log_failure
        self._streaming_consumers = 0
        self._closed: RayQueueError | None = None
        self._open_error: RayQueueError | None = None
        self._unclean_start = False

        # One operation at a time changes the files from the disk pool. While the log is being opened, truncated or
        # replaced, `_busy` also defers changes of the role.
        self._log_lock = asyncio.Lock()
        self._busy = False
        # The operations that have exceeded `log.io.timeout.ms` and are still running.
        self._overdue_operations: set[asyncio.Future[Any]] = set()

        # The log is as durable as the topic requires below `_durable_offset`. That means written, and also flushed
        # if `flush.messages` has made a flush due up to `_required_flush_offset`.
        self._durable_offset = 0
        self._required_flush_offset = 0
        self._flush_queued = False
        self._flush_timer: asyncio.TimerHandle | None = None
        self._retention_queued = False

        # The leader's state. Both queues are ordered by offset, except that a duplicate may wait longer than it must.
        self._awaiting_flush: deque[PendingAck] = deque()
        self._awaiting_commit: deque[PendingAck] = deque()
        self._followers_need_watermark = False
        self._resigned_epoch = NO_EPOCH
        self._next_resignation_s = 0.0

        # The follower's state. It acknowledges only after the leader has compared the logs and sent a first response.
        self._following = False
        self._logs_match = False
        self._acked_offset = UNKNOWN_OFFSET
        self._leader_high_watermark = 0
        self._leader_log_start = 0
        self._fetch_timer: asyncio.TimerHandle | None = None
        self._fetch_failures = 0
        self._fetch_failing_since_s = 0.0
        self._fetch_error = ""

        self._quarantine_attempts = 0
        self._quarantine_may_exist = True

    def __repr__(self) -> str:
        return f"{self.topic.name}-{self.index}"

    # State

    @property
    def is_in_sync_follower(self) -> bool:
        """Whether this replica may serve committed records to consumers on its host (KIP-392)."""
        return self._following and self._context.broker_id in self.record.isr

    @property
    def is_cleanable(self) -> bool:
        """Whether the log is open, healthy and not being truncated, so that compaction may start."""
        return self.log is not None and self._is_usable(self.log) and not self._busy and not self.suspect

    @property
    def problem(self) -> str:
        """The reason why this replica cannot hold the records that it should, or ""."""
        if self.suspect and not self._has_other_copy:
            return (
                f"{self.suspect} No other replica is known to be complete, so nothing was deleted. To continue without "
                f"the lost records, stop the broker and run `rayqueue log salvage {self.directory}`."
            )
        if self.suspect:
            return f"{self.suspect} The replica will copy the partition again from another leader."
        if self._open_error is not None:
            return str(self._open_error)
        if self._overdue_operations:
            return "A disk operation has been running for longer than log.io.timeout.ms. Check the broker's disk."
        failing_s = self._context.loop.time() - self._fetch_failing_since_s
        return self._fetch_error if self._fetch_failures and failing_s >= FETCH_ERROR_REPORT_DELAY_S else ""

    @property
    def _has_other_copy(self) -> bool:
        return bool(self.record.candidates - {self._context.broker_id})

    def not_leader_error(self) -> RayQueueError:
        """Returns the error for a request that needs the leader, while this replica does not serve as one."""
        if self._closed is not None:
            return self._closed
        if not self._has_other_copy and (self.suspect or self._open_error is not None):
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
        if self.high_watermark < self.leader.epoch_start_offset:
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
        found, end_offset = _end_of_epoch(self.log, epoch)
        return (epoch if found == NO_EPOCH or epoch == self.leader_epoch else found), end_offset

    # Appending as the leader

    def optional_columns(self, batch: ProduceBatch, size: int) -> int:
        """Returns the optional columns with which the next batch of a typed topic should be stored.

        They include those of the batch before it, so a segment starts only when a further column comes into use.
        """
        if not self.pending:
            self._optional_columns = 0 if self.log is None else self.log.optional_columns(size)
        self._optional_columns |= batch.attributes & OPTIONAL_COLUMNS
        return self._optional_columns

    def write_pending(self) -> None:
        """Assigns offsets to the validated batches, and appends them with one write."""
        log, leader = self.log, self.leader
        wall_ms = int(self._context.wall_clock() * 1000)
        old_end = next_offset = 0 if log is None else log.end_offset
        batches: list[LogBatch] = []
        decompressed_size = taken = 0
        for pending in self.pending:
            request, batch, validated = pending.request, pending.batch, pending.validated
            if validated is None:
                break  # Later batches of the same producer must not overtake this one.
            taken += 1
            try:
                if isinstance(validated, RayQueueError):
                    raise validated
                if leader is None:
                    raise self.not_leader_error()
                self._check_append(batch, request, leader)
                duplicate = None
                if batch.producer_id != NO_PRODUCER:
                    duplicate = self.producers.check(
                        batch.producer_id, batch.producer_epoch, batch.base_sequence, batch.record_count
                    )
            except RayQueueError as error:
                request.fail(pending.index, error.with_traceback(None))
                continue
            if duplicate is not None:
                # A duplicate is acknowledged under the same condition as the original.
                base_offset, end_offset, timestamp = (
                    duplicate.base_offset,
                    duplicate.last_offset + 1,
                    duplicate.timestamp,
                )
            else:
                header = self._new_header(batch, validated.layout, next_offset, wall_ms)
                self.producers.append(header, wall_ms, old_end)
                batches.append(validated.to_log_batch(header))
                decompressed_size += validated.decompressed_size
                base_offset, end_offset, timestamp = next_offset, header.last_offset + 1, wall_ms
                next_offset = end_offset
            if self.config.message_timestamp_type != "LogAppendTime":
                timestamp = NO_TIMESTAMP
            request.results[pending.index] = ProduceResult(
                base_offset, timestamp, schema_version=self.topic.schemas.latest
            )
            queue = self._awaiting_commit if request.acks == ACKS_ALL else self._awaiting_flush
            queue.append((end_offset, request, pending.index))
        del self.pending[:taken]
        if leader is None or log is None:
            return
        if batches:
            try:
                entries = self._append(log, batches, wall_ms)
            except StorageError as error:
                self._leader_append_failed(log, error)
                return
            traffic = self.topic.traffic
            traffic.records_in += next_offset - old_end
            for written in batches:
                traffic.bytes_in += len(written.metadata) + len(written.body)
            self._stream_new_batches(leader, batches, entries, decompressed_size)
        self._advance_as_leader(leader)
        if self.high_watermark < next_offset:
            self._context.tick(self._tick)

    def _check_append(self, batch: ProduceBatch, request: DelayedProduce, leader: IsrTracker) -> None:
        if batch.leader_epoch > self.leader_epoch:
            raise NotLeaderOrFollower(f"Partition {self} has a newer leader than broker {self._context.broker_id}.")
        if batch.leader_epoch < self.leader_epoch and batch.producer_id >= GROUP_PRODUCER_BASE:
            # A group coordinator owns its groups for one leader epoch. Another process may own them in this one.
            raise FencedLeaderEpoch(f"Partition {self} has leader epoch {self.leader_epoch}, not {batch.leader_epoch}.")
        is_new_producer = batch.producer_id != NO_PRODUCER and batch.producer_id not in self.producers.entries
        if is_new_producer and batch.is_pipelined:
            self.producers.check_first(batch.producer_id, batch.base_sequence)
        if request.acks == ACKS_ALL and len(leader.isr) < self.config.min_insync_replicas:
            raise NotEnoughReplicas(self._describe_small_isr(leader))
        if is_new_producer:
            limit = self._context.config.max_producers_per_partition
            self.producers.admit(batch.producer_id, request.origin, limit, self._wall_ms())

    def _describe_small_isr(self, leader: IsrTracker) -> str:
        required = self.config.min_insync_replicas
        return f"Partition {self} has {len(leader.isr)} in-sync replicas, but min.insync.replicas is {required}."

    def _new_header(self, batch: ProduceBatch, layout: BatchLayout, base_offset: int, wall_ms: int) -> BatchHeader:
        attributes = batch.attributes | layout.attributes
        min_timestamp, max_timestamp = batch.min_timestamp, batch.max_timestamp
        if self.config.message_timestamp_type == "LogAppendTime":
            attributes, min_timestamp, max_timestamp = attributes | LOG_APPEND_TIME, wall_ms, wall_ms
        return BatchHeader(
            base_offset=base_offset,
            last_offset=base_offset + batch.record_count - 1,
            record_count=batch.record_count,
            leader_epoch=self.leader_epoch,
            producer_id=batch.producer_id,
            producer_epoch=batch.producer_epoch,
            base_sequence=batch.base_sequence,
            min_timestamp=min_timestamp,
            max_timestamp=max_timestamp,
            attributes=attributes,
            crc=0,
            schema_version=layout.schema_version,
        )

    def _stream_new_batches(
        self, leader: IsrTracker, batches: list[LogBatch], entries: bytes, decompressed_size: int
    ) -> None:
        """Wakes the followers, and keeps one copy of the batches for all subscribers at the tail of the log."""
        context, base_offset = self._context, batches[0].header.base_offset
        is_small = len(batches[0].body) < MAX_INLINE_BYTES
        has_subscribers = bool(self.consumers if is_small else self._streaming_consumers)
        for follower in leader.followers.values():
            if follower.end_offset >= base_offset:
                follower.caught_up_s = context.loop.time()  # An idle follower had nothing to acknowledge until now.
            if follower.subscription is not None:
                follower.subscription.wake()
                has_subscribers = True
        if has_subscribers and entries and context.cached_bytes < MAX_CACHED_BYTES:
            pieces: list[Any] = []
            for batch in batches:
                pieces += batch.metadata, batch.body
            data = b"".join(pieces)
            context.cached_bytes += len(data)
            next_offset = batches[-1].header.last_offset + 1
            size = max(len(data), decompressed_size)
            self.recent_batches[base_offset] = LogSlice(entries, data, base_offset, next_offset, size)

    def _advance_as_leader(self, leader: IsrTracker) -> None:
        """Advances the high watermark as far as possible, and completes the requests that it passes."""
        replicated = leader.replicated_offset(self._durable_offset, self.config.min_insync_replicas)
        if replicated > self.high_watermark:
            self._set_high_watermark(replicated)
            # Other followers get the high watermark with the next batch or tick, which saves a message per record.
            for follower in leader.followers.values():
                if follower.subscription is not None and follower.subscription.has_consumers:
                    follower.subscription.wake()
                elif not self._followers_need_watermark:
                    self._followers_need_watermark = True
                    self._context.tick(self._tick)
        while self._awaiting_commit and self._awaiting_commit[0][0] <= self.high_watermark:
            self._awaiting_commit.popleft()[1].complete()
        while self._awaiting_flush and self._awaiting_flush[0][0] <= self._durable_offset:
            self._awaiting_flush.popleft()[1].complete()

    def _set_high_watermark(self, offset: int) -> None:
        assert self.log is not None
        self.high_watermark = self.log.high_watermark = offset
        for consumer in self.consumers:
            consumer.wake()
        if self.recent_batches:
            self._context.defer(self._context.cleanups, self._after_sends)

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

    def _leader_append_failed(self, log: Log, error: StorageError) -> None:
        logger.error("Failed to append to partition %s: %s", self, error)
        if log.failed:
            self._log_failed(error)
            return
        # The disk is full. The batches were not sent to any subscriber, so their offsets can be assigned again.
        self._cannot_write()
        response = NotLeaderOrFollower(str(error)) if self._resigned_epoch == self.leader_epoch else error
        self._fail_acks(response, lambda end_offset, _: end_offset > log.end_offset, appended=False)
        if self.leader is not None:
            self._advance_as_leader(self.leader)

    # Serving followers

    def add_follower(
        self, identity: FollowerIdentity, request: ReplicatePartition, subscription: FollowerSubscription
    ) -> FollowerState | Divergence:
        """Starts streaming to a follower, unless its log is not a prefix of this one.

        Raises:
            RayQueueError: The two replicas disagree about the metadata, or the request is outdated.
        """
        leader, log = self.leader, self.log
        if request.leader_epoch > self.leader_epoch:
            raise UnknownLeaderEpoch(f"The leader of partition {self} has not reached epoch {request.leader_epoch}.")
        if leader is None or log is None:
            raise self.not_leader_error()
        if request.leader_epoch < self.leader_epoch:
            raise FencedLeaderEpoch(f"Leader epoch {request.leader_epoch} of partition {self} has ended.")
        follower = leader.followers.get(identity.broker_id)
        if follower is None or not self._is_current_process(follower, identity):
            raise UnknownLeaderEpoch(f"The leader does not know this process as a replica of partition {self}.")
        follower.session_number = identity.session_number
        follower.close_subscription(NotLeaderOrFollower("The follower has subscribed again."))
        divergence = self._find_divergence(log, request.offset, request.last_epoch)
        if divergence is not None:
            return divergence
        follower.subscription = subscription
        follower.end_offset = min(follower.end_offset, request.offset)
        self._context.tick(self._tick)
        return follower

    def _is_current_process(self, follower: FollowerState, identity: FollowerIdentity) -> bool:
        return identity.incarnation == follower.incarnation and identity.session_number >= follower.session_number

    def _find_divergence(self, log: Log, offset: int, last_epoch: int) -> Divergence | None:
        start = log.start_offset
        if offset < start or (last_epoch == NO_EPOCH and offset > log.end_offset):
            return Divergence(NO_EPOCH, start, self.producers.snapshot(start))
        epoch, end = _end_of_epoch(log, last_epoch)
        if last_epoch == NO_EPOCH or (epoch == last_epoch and end >= offset):
            return None
        if epoch != NO_EPOCH:
            return Divergence(epoch, end)
        # This log has deleted everything from the follower's epochs. The follower must not start any lower, because
        # it would assign those offsets again if it became the leader.
        start = max(end, start)
        return Divergence(NO_EPOCH, start, self.producers.snapshot(start))

    def record_follower_ack(self, follower: FollowerState, end_offset: int, start_offset: int) -> None:
        """Handles an acknowledgement that arrived on the follower's current subscription."""
        leader, log = self.leader, self.log
        assert leader is not None and log is not None, "Subscriptions end with the leadership."
        follower.acknowledge(end_offset, log.end_offset, self._context.loop.time())
        follower.start_offset = max(follower.start_offset, start_offset)
        if follower.broker_id in leader.maximal_isr:
            self._advance_as_leader(leader)
        else:
            self._maybe_propose_isr(leader, log)

    def _maybe_propose_isr(self, leader: IsrTracker, log: Log) -> None:
        followers = leader.propose(log.end_offset, self.high_watermark, self._context.loop.time())
        if followers is None:
            return
        members = [(follower.broker_id, follower.incarnation) for follower in followers]
        isr = sorted([(self._context.broker_id, self._context.incarnation), *members])
        change = AlterPartition(*self.key, self.leader_epoch, leader.partition_epoch, isr)
        self._controller.alter_partition(change, partial(self._isr_rejected, leader, leader.partition_epoch))

    def _isr_rejected(self, leader: IsrTracker, partition_epoch: int) -> None:
        leader.reject(partition_epoch, self._context.loop.time())
        self._context.tick(self._tick)

    def _tick(self, now_s: float) -> bool:
        """Enforces the leader's deadlines, and returns whether any remain."""
        leader, log = self.leader, self.log
        if leader is None or log is None:
            return False
        if self._followers_need_watermark:
            self._followers_need_watermark = False
            self._wake_followers()
        self._maybe_propose_isr(leader, log)
        if self._awaiting_commit or self._awaiting_flush:
            error = RequestTimeout(f"The records for partition {self} were not committed in time, but may be later.")
            self._fail_acks(error, lambda _, request: now_s >= request.deadline_s)
        return bool(self._awaiting_commit or self._awaiting_flush) or not leader.is_settled(log.end_offset, now_s)

    def _wake_followers(self) -> None:
        if self.leader is not None:
            for follower in self.leader.followers.values():
                if follower.subscription is not None:
                    follower.subscription.wake()

    def tombstone_limit(self) -> int:
        """Returns the offset from which compaction must keep tombstones, because a follower is still copying them."""
        since_s = self._context.loop.time() - self._context.config.replica_lag_time_max_ms / 1000
        followers = () if self.leader is None else self.leader.followers.values()
        copying = [one.end_offset for one in followers if one.subscription and one.last_contact_s >= since_s]
        return min([self.high_watermark, *copying])

    # Serving consumers

    def add_consumer(self, subscription: SubscribedConsumer) -> None:
        """Wakes the subscription whenever the watermarks, the files or the role of this replica change."""
        self.consumers[subscription] = None
        self._streaming_consumers += not subscription.mapped

    def remove_consumer(self, subscription: SubscribedConsumer) -> None:
        """Undoes `add_consumer`."""
        del self.consumers[subscription]
        self._streaming_consumers -= not subscription.mapped

    def wake_subscribers(self) -> None:
        """Lets consumers and followers see a change of the log's start, its files or this replica's role."""
        for consumer in self.consumers:
            consumer.wake()
        self._wake_followers()

    async def read_log(self, read: Callable[[Log], T], *, for_follower: bool = False) -> T:
        """Runs a function that reads the leader's log on the read pool.

        Raises:
            NotLeaderOrFollower: The leadership has ended, so the result may stem from a log that was truncated since.
            CorruptRecord: The only copy of the log is corrupt.
            RequestTimeout: The read did not finish within `log.io.timeout.ms`.
        """
        leader, log = self.leader, self.log
        if leader is None or log is None:
            raise self.not_leader_error()
        try:
            result = await self._read_from_disk(partial(read, log), for_follower=for_follower)
        except RayQueueError as error:
            if self.leader is not leader:
                raise self.not_leader_error() from error
            if isinstance(error, CorruptRecord) and error.offset is not None:
                await self.verify(error.offset)
            if log.failed:
                self._log_failed(error)
                raise self.not_leader_error() from error
            raise
        if self.leader is not leader:
            raise self.not_leader_error()
        return result

    # Following a leader

    def _start_following(self) -> None:
        """Subscribes to the leader from the current end of the log."""
        self._stop_fetching()
        if not self._following or self._busy or self._overdue_operations:
            return
        leader = self._endpoints.get(self.record.leader)
        if leader is None:
            self.fetch_failed(NotLeaderOrFollower("The leader's replica actor has not registered yet."))
        else:
            self._fetcher.subscribe(self, leader)

    def _stop_fetching(self) -> None:
        self._fetcher.unsubscribe(self)
        self._logs_match, self._acked_offset = False, UNKNOWN_OFFSET
        self._leader_high_watermark = 0
        if self._fetch_timer is not None:
            self._fetch_timer.cancel()
            self._fetch_timer = None

    def fetch_position(self) -> tuple[int, int]:
        """Returns the end of the log and the leader epoch of its last batch."""
        assert self.log is not None
        return self.log.end_offset, _last_epoch(self.log)

    def fetch_failed(self, error: RayQueueError) -> None:
        """Ends the subscription and subscribes again after a backoff."""
        self._stop_fetching()
        now_s = self._context.loop.time()
        if not self._fetch_failures:
            self._fetch_failing_since_s = now_s
        message = f"Failed to replicate from broker {self.record.leader}: {error}"
        if message != self._fetch_error:
            # The leader may learn of a new topic later than this replica, and of a deleted one earlier.
            is_expected = error.retriable or isinstance(error, UnknownTopicOrPartition)
            logger.log(logging.DEBUG if is_expected else logging.ERROR, "Partition %s: %s", self, message)
        self._fetch_error = message
        # Many partitions share a full disk, and at the usual pace their retries would keep the leaders busy.
        max_backoff_s = self._context.config.replica_fetch_backoff_ms / 1000
        if isinstance(error, (StorageError, CorruptRecord)):
            max_backoff_s = max(max_backoff_s, MAX_DISK_BACKOFF_S)
        backoff_s = doubled(MIN_FETCH_BACKOFF_S, self._fetch_failures, max_backoff_s)
        self._fetch_failures += 1
        self._fetch_timer = self._context.loop.call_later(backoff_s, self._start_following)

    def append_as_follower(self, part: ReplicatePart, batches: list[LogBatch]) -> None:
        """Appends the batches that the leader has sent, and adopts its watermarks."""
        log = self.log
        assert log is not None and self._following
        horizons = part.tombstone_horizon, log.tombstone_horizon
        if horizons[0] != horizons[1] and log.end_offset < max(horizons):
            # A log that ends below a tombstone horizon must be copied in one piece from logs with that horizon. It
            # could otherwise receive a record but never the tombstone that deletes it.
            self._rewrite_log(partial(self._reset, log, 0, tombstone_horizon=part.tombstone_horizon))
            return
        if self.topic.schemas.latest and self._waits_for_schema(batches):
            return
        if batches:
            first = batches[0].header
            if log.start_offset == log.end_offset and first.base_offset < log.end_offset <= first.last_offset:
                # The leader's log starts inside this batch, but a log stores only whole batches.
                self._rewrite_log(partial(self._reset, log, first.base_offset, self.producers.snapshot(), batches))
                return
            try:
                self._append_replicated(log, batches)
            except (StorageError, OffsetOutOfRange) as error:
                if isinstance(error, StorageError) and not log.failed:
                    self._adopt_watermarks(log, part)  # They allow a follower with a full disk to delete records.
                self._follower_write_failed(log, error)
                return
        if self._fetch_failures and (batches or log.end_offset >= part.high_watermark):
            self._fetch_failures, self._fetch_error = 0, ""
        self._adopt_watermarks(log, part)

    def _waits_for_schema(self, batches: list[LogBatch]) -> bool:
        """Fetches again later if the leader has used a schema version that this replica does not know yet."""
        version = max((batch.header.schema_version for batch in batches), default=0)
        if version <= self.topic.schemas.latest:
            return False
        self.fetch_failed(UnknownSchemaVersion(f"This replica has not learned of schema version {version} yet."))
        return True

    def _adopt_watermarks(self, log: Log, part: ReplicatePart) -> None:
        if not self._logs_match:
            self._logs_match = True
            self._adopt_loss_epoch(log)  # Only a new leader epoch changes it, and that ends the subscription.
        self._leader_high_watermark = max(self._leader_high_watermark, part.high_watermark)
        self._leader_log_start = max(self._leader_log_start, part.log_start)
        self._advance_as_follower(log)

    def _append_replicated(self, log: Log, batches: list[LogBatch]) -> None:
        offset, epoch = log.end_offset, _last_epoch(log)
        for batch in batches:
            header = batch.header
            if header.base_offset != offset or not epoch <= header.leader_epoch <= self.leader_epoch:
                raise OffsetOutOfRange(
                    f"The batch at offset {header.base_offset} with epoch {header.leader_epoch} does not continue the "
                    f"log, which ends at offset {offset} with epoch {epoch}."
                )
            offset, epoch = header.last_offset + 1, header.leader_epoch
        wall_ms = int(self._context.wall_clock() * 1000)
        for batch in batches:
            self.producers.append(batch.header, wall_ms, log.end_offset)
        self._append(log, batches, wall_ms)

    def _follower_write_failed(self, log: Log, error: RayQueueError) -> None:
        if log.failed:
            self._log_failed(error)
            return
        self.fetch_failed(error)
        if isinstance(error, StorageError):
            self._cannot_write()

    def _advance_as_follower(self, log: Log) -> None:
        if not self._logs_match:
            return
        if self._durable_offset > self._acked_offset:
            self._acked_offset = self._durable_offset
            self._fetcher.acknowledge(self, self._acked_offset)
        committed = min(self._leader_high_watermark, self._durable_offset)
        if committed > self.high_watermark:
            self._set_high_watermark(committed)
        if min(self._leader_log_start, self.high_watermark) > log.start_offset:
            self.schedule_retention()

    def truncate_to_leader(self, divergence: Divergence, leader_high_watermark: int) -> None:
        """Removes the part of the log that differs from the leader's, and subscribes again."""
        log = self.log
        assert log is not None and self._following
        offset = divergence.offset if divergence.epoch == NO_EPOCH else self._divergence_point(log, divergence)
        if not self._may_truncate(log, offset):
            self._suspect_leader(offset, leader_high_watermark)
        elif divergence.epoch == NO_EPOCH:
            self._rewrite_log(partial(self._reset, log, offset, divergence.producers))
        elif not 0 <= offset < log.end_offset:
            self.fetch_failed(OffsetOutOfRange(f"The leader reported a divergence at {offset}, outside of this log."))
        elif offset >= log.start_offset:
            self._rewrite_log(partial(self._truncate, log, offset))
        else:
            # Records below the start were committed, so the leader stems from an unclean election. Its records there
            # differ from those that were deleted here, and this replica must copy all of them.
            self._rewrite_log(partial(self._reset, log, 0))

    def _may_truncate(self, log: Log, offset: int) -> bool:
        """Returns whether no record from `offset` on is known to be committed, or the metadata explains their loss."""
        return offset >= self.high_watermark or self.record.last_loss_epoch > log.loss_epoch

    def _adopt_loss_epoch(self, log: Log) -> None:
        """Records that the log agrees with the current leader's, so that earlier events explain no further loss."""
        if log.loss_epoch < self.record.last_loss_epoch:
            log.loss_epoch = self.record.last_loss_epoch
            if log.end_offset:
                self._schedule_flush()

    def _suspect_leader(self, offset: int, leader_high_watermark: int) -> None:
        """Keeps the committed records from `offset` on, which the leader lacks, and requests another leader."""
        problem = f"The leader lacks committed offsets {offset} to {self.high_watermark - 1}, which this replica keeps."
        if leader_high_watermark <= offset:
            self._controller.resign(Resignation(*self.key, self.leader_epoch, ResignReason.SUSPECT_LEADER))
        else:
            # Either choice of a leader would lose acknowledged records, so an operator must make it.
            problem += (
                " The leader has committed other records at these offsets. To continue with the leader's records, stop "
                f"this broker and move {self.directory} to another place. To continue with this replica's records, "
                "stop the brokers of the other replicas and run an unclean election."
            )
        self.fetch_failed(CorruptLog(problem))

    def _divergence_point(self, log: Log, divergence: Divergence) -> int:
        epoch, end = _end_of_epoch(log, divergence.epoch)
        # If this log lacks the leader's epoch, the leader's offset may lie inside one of its batches. The follower
        # then truncates to the end of its own previous epoch, and the next subscription compares that epoch.
        return min(end, divergence.offset) if epoch == divergence.epoch else end

    def _rewrite_log(self, operation: Callable[[], Awaitable[None]]) -> None:
        """Runs a truncation or a reset. The replica neither follows nor changes its role in the meantime."""
        self._stop_fetching()
        self._busy = True
        self._context.spawn(self._run_rewrite(operation))

    async def _run_rewrite(self, operation: Callable[[], Awaitable[None]]) -> None:
        log = self.log
        assert log is not None
        failure = None
        try:
            async with self._log_lock:
                await operation()
        except RayQueueError as error:
            failure = error
            self.producers.truncate(log.end_offset)  # The operation may have removed records before it failed.
        self._busy = False
        self._adopt_offsets(log, self.high_watermark)
        if failure is None:
            logger.info("Truncated partition %s to offsets %d to %d", self, log.start_offset, log.end_offset)
            self._start_following()
        elif isinstance(failure, (CorruptRecord, CorruptLog)):
            self._become_suspect(str(failure), log.end_offset - 1)
        elif log.failed:
            self._log_failed(failure)
        elif self._following:
            self._follower_write_failed(log, failure)
        self._apply_metadata()

    async def _truncate(self, log: Log, offset: int) -> None:
        await self._on_disk(log.truncate, offset)
        try:
            self.producers = await self._on_disk(_load_producers, log, self._wall_ms())
        except StorageError as error:
            raise CorruptLog(f"Failed to rebuild the producer states of {self.directory}: {error}") from error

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
        await self._on_disk(log.reset, start_offset, tombstone_horizon)
        self.producers = states
        self._adopt_offsets(log, start_offset)
        await self._save_producers(log, start_offset, durable=True)
        if batches:
            self._append_replicated(log, batches)

    # Writing and flushing, in both roles

    def _append(self, log: Log, batches: list[LogBatch], wall_ms: int) -> bytes:
        """Appends batches that the producer states already include, and returns their index entries."""
        context, config = self._context, self.config
        size = 0
        for batch in batches:
            size += len(batch.metadata) + len(batch.body)
        try:
            if self.topic.name not in INTERNAL_TOPICS:
                context.disk_space.claim(size)
            entries = log.append(batches, wall_ms)
        except StorageError as error:
            self.producers.truncate(log.end_offset)
            context.on_write_failure(size, str(error))
            raise
        context.defer(context.cleanups, self._after_sends)
        if log.end_offset - log.flushed_offset >= config.flush_messages:
            self._required_flush_offset = log.end_offset
            self._schedule_flush()
        elif config.flush_ms < NEVER_MS and self._flush_timer is None:
            self._flush_timer = context.loop.call_later(config.flush_ms / 1000, self._schedule_flush)
        self._update_durable_offset(log)
        return entries

    def _update_durable_offset(self, log: Log) -> None:
        flushed = log.flushed_offset
        durable = flushed if self._required_flush_offset > flushed else log.end_offset
        self._durable_offset = max(self._durable_offset, durable)

    def _after_sends(self) -> None:
        """Does the work after an append that no peer waits for."""
        for offset, recent in list(self.recent_batches.items()):
            if recent.next_offset > self.high_watermark and self.leader is not None:
                break
            self._context.cached_bytes -= len(self.recent_batches.pop(offset).data)
        log = self.log
        if log is not None and log.has_buffered_index:
            self.write_index()
        if log is not None and log.rolled and not self._busy:
            log.rolled = False
            self._context.spawn(self._after_roll(log))

    def write_index(self) -> None:
        """Writes the index entries of the appended batches."""
        log = self.log
        if log is not None and log.has_buffered_index and not (log.failed or self._busy or self._closed):
            try:
                log.write_index()
            except StorageError as error:
                self.handle_disk_error(log, "write the index", error)

    async def _after_roll(self, log: Log) -> None:
        async with self._log_lock:
            if self._is_usable(log) and not self._busy:
                await self._save_producers(log, log.end_offset, durable=False)
        self._schedule_flush()
        self.schedule_retention()

    async def _save_producers(self, log: Log, offset: int, durable: bool) -> None:
        if self.producers.entries:
            try:
                await self._on_disk(log.write_snapshot, offset, self.producers.snapshot(offset), durable)
            except StorageError as error:  # A full disk must not stop retention. The index is the fallback.
                self.handle_disk_error(log, "write a producer snapshot", error)

    def _schedule_flush(self) -> None:
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        if not self._flush_queued:
            self._flush_queued = True
            self._context.spawn(self._flush())

    async def _flush(self) -> None:
        """Runs one fsync for all batches that were appended until it starts, which is the group commit."""
        async with self._log_lock:
            self._flush_queued = False
            log = self.log
            if log is None or not self._is_usable(log):
                return
            started_s = time.perf_counter()
            try:
                await self._on_disk(log.flush)
            except StorageError as error:
                self.handle_disk_error(log, "flush the log", error)
                if not log.failed:  # The flush could not start, for example for lack of a file descriptor.
                    self._flush_timer = self._context.loop.call_later(TICK_INTERVAL_S, self._schedule_flush)
                return
            self._context.counters.flushes.observe(time.perf_counter() - started_s)
            self._update_durable_offset(log)
            if self.leader is not None:
                self._advance_as_leader(self.leader)
            else:
                self._advance_as_follower(log)

    async def _on_disk(self, operation: Callable[..., T], *args: Any) -> T:
        """Runs an operation on the write pool."""
        assert self._log_lock.locked()
        return await self._watch(self._context.loop.run_in_executor(self._context.write_pool, operation, *args))

    async def _read_from_disk(self, operation: Callable[[], T], *, for_follower: bool = False) -> T:
        """Runs an operation on the read pool. Raises `RequestTimeout` if it exceeds `log.io.timeout.ms`."""
        context, timeout_s = self._context, self._context.config.log_io_timeout_ms / 1000

        def start() -> asyncio.Future[T]:
            return self._watch(context.loop.run_in_executor(context.read_pool, operation))

        reading = start() if for_follower else context.client_reads.submit(start, timeout_s)
        await asyncio.wait([reading], timeout=timeout_s)
        if not reading.done():
            if not for_follower:
                reading.cancel()
            raise RequestTimeout(f"Failed to read partition {self} within log.io.timeout.ms.")
        return reading.result()

    def _watch(self, operation: F) -> F:
        """Keeps this replica out of the ISR for as long as a disk operation exceeds `log.io.timeout.ms`.

        The time includes waiting for a thread, so the rule also covers a pool that other partitions have blocked.
        """
        context = self._context
        timer = context.loop.call_later(context.config.log_io_timeout_ms / 1000, self._operation_overdue, operation)
        operation.add_done_callback(partial(self._operation_done, timer))
        return operation

    def _operation_overdue(self, operation: asyncio.Future[Any]) -> None:
        if operation.done() or self._closed is not None:
            return
        if not self._overdue_operations:
            logger.warning("A disk operation of partition %s has exceeded log.io.timeout.ms", self)
            if self._following:
                self._stop_fetching()
            self._context.tick(self._leave_isr_while_overdue)
        self._overdue_operations.add(operation)

    def _leave_isr_while_overdue(self, now_s: float) -> bool:
        if not self._overdue_operations or self._closed is not None:
            return False
        if now_s >= self._next_resignation_s:
            self._leave_isr()
        return True

    def _operation_done(self, timer: asyncio.TimerHandle, operation: asyncio.Future[Any]) -> None:
        timer.cancel()
        error = None if operation.cancelled() else operation.exception()  # Its caller may have stopped waiting.
        if operation in self._overdue_operations:
            self._overdue_operations.remove(operation)
            if error is not None:
                logger.warning("An overdue disk operation of partition %s failed: %s", self, error)
            if not self._overdue_operations and self._following:
                self._start_following()

    def _is_usable(self, log: Log) -> bool:
        return log is self.log and not log.failed and self._closed is None

    def _wall_ms(self) -> int:
        return int(self._context.wall_clock() * 1000)

    def handle_disk_error(self, log: Log, action: str, error: RayQueueError) -> None:
        """Logs a failed operation. If the log has failed for good, the replica becomes suspect."""
        logger.warning("Failed to %s of partition %s: %s", action, self, error)
        if log.failed and log is self.log:
            self._log_failed(error)

    def _cannot_write(self) -> None:
        """Handles a full disk. The replica leaves the ISR, and frees its quarantine if two other copies are in sync."""
        isr = self.record.isr
        if self._context.broker_id not in isr and len(isr) >= 2:
            self._delete_quarantine()
        if self.leader is None or self._context.loop.time() >= self._next_resignation_s:
            self._leave_isr()

    def _leave_isr(self) -> None:
        """Resigns because the disk is full or hangs, if another in-sync replica can take over."""
        context, isr = self._context, self.record.isr
        if context.broker_id not in isr or len(isr) == 1:
            return
        if self.record.leader == context.broker_id:
            logger.warning("Resigned as the leader of partition %s, because the disk is full or hangs", self)
            self._resigned_epoch = self.record.leader_epoch
            # If all disks are full, the leadership must not rotate without a pause.
            self._next_resignation_s = context.loop.time() + context.config.replica_lag_time_max_ms / 1000
        self._controller.resign(Resignation(*self.key, self.record.leader_epoch, ResignReason.CANNOT_WRITE))

    # Deleting records

    def run_periodic_tasks(self) -> None:
        """Expires producers, rolls an old segment, and retries opening the log or deleting records."""
        log = self.log
        if self._busy or self._closed is not None:
            return
        if log is None:
            if not self.suspect:
                self.open(unclean=self._unclean_start)
            return
        wall_ms = self._wall_ms()
        limits = self._context.config
        self.producers.expire(wall_ms - limits.producer_id_expiration_ms, limits.max_producers_per_partition)
        try:
            log.roll_if_due(wall_ms)
        except StorageError as error:
            self.handle_disk_error(log, "roll a segment", error)
        self._after_sends()
        self._advance_as_follower(log)

    def schedule_retention(self) -> None:
        """Deletes the records that retention no longer allows, or that the leader has deleted, in the background."""
        if not self._retention_queued:
            self._retention_queued = True
            self._context.spawn(self._enforce_retention())

    async def _enforce_retention(self) -> None:
        async with self._log_lock:
            self._retention_queued = False
            log = self.log
            if log is None or not self._is_usable(log) or self._busy:
                return
            try:
                expiry, is_low = await self._on_disk(self._find_expired, log, self._wall_ms(), self.high_watermark)
                leader_start = min(self._leader_log_start, self.high_watermark)
                if leader_start > expiry.offset:
                    await self._delete_before(log, leader_start, "the leader has deleted them")
                else:
                    await self._delete_before(log, expiry.offset, f"they exceeded {' and '.join(expiry.limits)}")
                if is_low and log.starts_within_segment and not self.suspect:
                    await self._trim_first_segment(log)
            except (CorruptRecord, CorruptLog) as error:
                self._become_suspect(str(error), getattr(error, "offset", None) or log.start_offset)
            except StorageError as error:
                self.handle_disk_error(log, "delete old records", error)

    def _find_expired(self, log: Log, wall_ms: int, high_watermark: int) -> tuple[Expiry, bool]:
        """Returns what retention deletes, and whether the disk is low on space. This runs on the write pool."""
        is_low = self._context.disk_space.is_low()
        return find_expired(log, wall_ms, high_watermark, by_batch=is_low), is_low

    async def _trim_first_segment(self, log: Log) -> None:
        """Frees the space of deleted records whose segment also has later ones."""
        disk_space = self._context.disk_space

        def trim() -> int:
            # The deletion of whole segments may have freed enough.
            return log.trim_first_segment(disk_space.room_for_copy()) if disk_space.is_low() else 0

        async with self._context.copy_slot:
            freed = await self._on_disk(trim)
        if freed:
            logger.info("Freed %d bytes of deleted records in the first segment of partition %s", freed, self)
            self._context.defer(self._context.cleanups, self._after_sends)

    async def _delete_before(self, log: Log, offset: int, reason: str) -> None:
        old_start = log.start_offset
        if offset <= old_start:
            return
        # Without this snapshot, a retry of a deleted batch would not be recognized after a restart.
        await self._save_producers(log, offset, durable=True)
        await self._on_disk(log.delete_before, offset)
        logger.info("Deleted offsets %d to %d of partition %s, because %s", old_start, offset - 1, self, reason)
        self._update_durable_offset(log)
        if self._logs_match:
            self._fetcher.acknowledge(self, self._acked_offset)
        self.wake_subscribers()
        if self.suspect and log.corrupt_offset is None and not self._has_other_copy and not log.failed:
            logger.info("Partition %s is no longer suspect, because its corrupt records were deleted", self)
            self.suspect = ""
            self._apply_metadata()

    async def delete_records(self, offset: int, deadline_s: float) -> int:
        """Deletes the records below `offset` on all in-sync replicas, and returns the new start offset (KIP-107).

        Raises:
            InvalidTopic: The topic is internal.
            OffsetOutOfRange: The offset is above the high watermark.
            RequestTimeout: A replica has not deleted the records yet. They would reappear if it became the leader.
        """
        if self.topic.name in INTERNAL_TOPICS:
            raise InvalidTopic(
                f"Cannot delete records of the internal topic {self.topic.name}. Delete a group or its offsets instead."
            )
        log, leader, loop = self.leader_log(), self.leader, self._context.loop
        if not 0 <= offset <= self.high_watermark:
            raise OffsetOutOfRange(
                f"Cannot delete the records of partition {self} before offset {offset}. Use an offset from 0 to "
                f"{self.high_watermark}, or -1 to delete all records."
            )
        deletion = self._context.spawn(self._delete_as_leader(log, leader, offset))
        await asyncio.wait([deletion], timeout=deadline_s - loop.time())
        if deletion.done() and (error := deletion.result()) is not None:
            raise error
        while leader is not None and self.leader is leader:
            if deletion.done() and all(follower.start_offset >= offset for follower in leader.members()):
                return log.start_offset
            if loop.time() >= deadline_s:
                raise RequestTimeout(f"Not all in-sync replicas of partition {self} have deleted the records yet.")
            await asyncio.sleep(MIN_FETCH_BACKOFF_S)
        raise self.not_leader_error()

    async def _delete_as_leader(self, log: Log, leader: IsrTracker | None, offset: int) -> RayQueueError | None:
        async with self._context.deletion_slots, self._log_lock:
            try:
                if self.leader is leader:
                    await self._delete_before(log, offset, f"a client called delete_records with offset {offset}")
                    self.schedule_retention()  # On a full disk, it also frees the deleted part of a segment.
            except RayQueueError as error:
                self.handle_disk_error(log, "delete records", error)
                return error
        return None

    # Corrupt or missing data

    async def verify(self, offset: int) -> None:
        """Checks a batch that a reader found to be corrupt. Returns if it is valid on disk or no longer exists.

        Raises:
            NotLeaderOrFollower: This replica is suspect, and another one will serve the partition.
            CorruptRecord: The batch is corrupt, and no other copy is known.
        """
        log = self.log
        if log is None or log.failed or self._busy or self._closed is not None:
            raise self.not_leader_error()
        corruption = None
        offset = max(offset, log.start_offset)  # The log may start inside the batch.
        if offset < log.end_offset:
            try:
                await self._read_from_disk(partial(log.verify, offset))
            except OffsetOutOfRange:
                return
            except CorruptRecord as error:
                if self._busy or not self._is_usable(log):
                    raise self.not_leader_error() from error
                if offset >= log.start_offset:
                    corruption = error
                    self._become_suspect(str(error), offset)
        if self.suspect and self._has_other_copy:
            raise NotLeaderOrFollower(f"Broker {self._context.broker_id} has a corrupt copy of partition {self}.")
        if corruption is not None:
            raise CorruptRecord(f"Partition {self}: {self.problem}", offset=offset)

    def _log_failed(self, error: RayQueueError) -> None:
        """Handles a failed write or fsync. The kernel may have dropped dirty pages, so it is never retried."""
        self._on_log_failure()
        self._become_suspect(str(error), ANY_OFFSET)

    def _become_suspect(self, reason: str, offset: int) -> None:
        log = self.log
        if not self.suspect:
            logger.error("The log of partition %s is suspect: %s", self, reason)
        self.suspect = self.suspect or f"{reason.rstrip('.')}."
        if log is not None and (log.corrupt_offset is None or offset > log.corrupt_offset or log.failed):
            self._context.spawn(self._mark_corrupt(log, offset))
        if self.leader is None or log is None or log.failed:
            self._end_role()
        self._apply_metadata()

    async def _mark_corrupt(self, log: Log, offset: int) -> None:
        async with self._log_lock:
            if log is self.log and self._closed is None:
                await self._on_disk(log.mark_corrupt, offset)

    def _may_quarantine(self) -> bool:
        """Returns whether another replica leads, and no leader can still count on this one's acknowledgements."""
        record, broker_id = self.record, self._context.broker_id
        has_other_leader = record.leader not in (NO_LEADER, broker_id)
        return has_other_leader and broker_id not in record.candidates and record.leader_epoch > self.leader_epoch

    async def _quarantine(self) -> None:
        context, log = self._context, self.log
        if self._quarantine_attempts:  # The disk may keep failing, and each attempt costs the partition an epoch.
            attempt = self._quarantine_attempts - 1
            await asyncio.sleep(doubled(MIN_QUARANTINE_BACKOFF_S, attempt, MAX_QUARANTINE_BACKOFF_S))
        async with self._log_lock:
            if self._may_quarantine() and self._closed is None:
                self._quarantine_attempts += 1
                self.log = None
                try:
                    if log is not None:
                        await self._on_disk(log.abort)
                    await self._on_disk(quarantine, context.files, self.directory, marker_path(self.directory))
                except StorageError as error:
                    logger.error("Failed to quarantine partition %s: %s", self, error)
                else:
                    logger.warning("Quarantined the log of partition %s, and will replicate it again", self)
                    self.suspect, self._quarantine_may_exist = "", True
                    self._controller.withdraw(self.key)
                    await self._open_log(unclean=False)
        self._busy = False
        self._apply_metadata()

    def _delete_quarantine(self) -> None:
        if self._quarantine_may_exist:
            self._quarantine_may_exist = False
            self._context.spawn(self._run_delete_quarantine())

    async def _run_delete_quarantine(self) -> None:
        async with self._log_lock:
            try:
                if not self.suspect:
                    await self._on_disk(delete_quarantine, self._context.files, self.directory)
            except StorageError as error:
                logger.warning("Failed to delete the quarantine of partition %s: %s", self, error)
                self._quarantine_may_exist = True

    # Metadata and roles

    def update(self, assignment: Assignment) -> None:
        """Applies a change of the partition's metadata or of its topic's settings."""
        self._count_changes(self.record, assignment.record)
        self.record, self._endpoints = assignment.record, assignment.endpoints
        if self.log is not None:
            self.log.max_segment_bytes = self._context.disk_space.max_segment_bytes()
        if assignment.config != self.config:
            self.config = assignment.config
            if self.log is not None:
                self.log.config = self.config
                if self.config.flush_messages == 1 and self.log.flushed_offset < self.log.end_offset:
                    # The setting also protects the records that were acknowledged before it was changed.
                    self._schedule_flush()
        self._apply_metadata()

    def _count_changes(self, old: PartitionRecord, new: PartitionRecord) -> None:
        """Counts an election or a change of the ISR. Only the leader does, so that the cluster counts it once."""
        if new.leader == self._context.broker_id and new is not old:
            counters = self._context.counters
            counters.elections += old.leader != new.leader
            counters.isr_shrinks += len(set(old.isr) - set(new.isr))
            counters.isr_expands += len(set(new.isr) - set(old.isr))

    def _apply_metadata(self) -> None:
        """Brings the role in line with the metadata and the health of the log. It can be called at any time."""
        if self._closed is not None:
            return
        record, broker_id, log = self.record, self._context.broker_id, self.log
        if record.leader_epoch > self.leader_epoch:
            self._end_role()
        if self._busy:
            return
        if log is not None and log.failed and not self.suspect:
            self._log_failed(StorageError(f"A write to the log in {self.directory} has failed."))
            return
        if self.suspect and self._may_quarantine():
            self._busy = True
            self._context.spawn(self._quarantine())
            return
        self._report_health()
        if log is None or log.failed:
            return
        if record.leader_epoch > self.leader_epoch and (record.leader == broker_id or not self.suspect):
            self.leader_epoch = record.leader_epoch
            if record.leader == broker_id:
                self.leader = IsrTracker(broker_id, log.end_offset, self._context.config)
                self._adopt_loss_epoch(log)
            elif record.leader != NO_LEADER:
                self._following = True
                self._start_following()
        if self.leader is not None:
            self._update_isr(self.leader, log)
        if not self.suspect and broker_id in record.isr and len(record.isr) > 1:
            self._quarantine_attempts = 0
            self._delete_quarantine()
        self.wake_subscribers()

    def _update_isr(self, leader: IsrTracker, log: Log) -> None:
        incarnations = {broker_id: endpoint.incarnation for broker_id, endpoint in self._endpoints.items()}
        for follower in leader.update(self.record, incarnations, self._context.loop.time()):
            follower.close_subscription(NotLeaderOrFollower(f"This process no longer replicates partition {self}."))
        self._advance_as_leader(leader)
        if len(leader.isr) < self.config.min_insync_replicas:
            error = NotEnoughReplicasAfterAppend(self._describe_small_isr(leader))
            self._fail_acks(error, lambda _, request: request.acks == ACKS_ALL)
        self._maybe_propose_isr(leader, log)
        self._context.tick(self._tick)

    def _end_role(self) -> None:
        leader, self.leader = self.leader, None
        if self._following:
            self._following, self._leader_log_start = False, 0
            self._stop_fetching()
            self._fetch_failures, self._fetch_error = 0, ""
        if leader is not None:
            error = self.not_leader_error()
            self._fail_acks(error, lambda _offset, _request: True)
            for follower in leader.followers.values():
                follower.close_subscription(error)
            self._context.cached_bytes -= sum(len(recent.data) for recent in self.recent_batches.values())
            self.recent_batches.clear()
        self.wake_subscribers()

    def _report_health(self) -> None:
        """Sends what the controller must know about this replica and the metadata does not show yet."""
        record, broker_id, log = self.record, self._context.broker_id, self.log
        is_listed_offline = self._context.incarnation in record.offline
        if self.suspect:
            is_counted_on = broker_id in record.candidates or record.leader_epoch <= self.leader_epoch
            if broker_id not in record.suspect or (is_counted_on and self._has_other_copy):
                self._controller.resign(Resignation(*self.key, record.leader_epoch, ResignReason.SUSPECT))
        elif log is None:
            if broker_id in (*record.isr, *record.elr) and not is_listed_offline:
                reason = ResignReason.OFFLINE
                self._controller.resign(Resignation(*self.key, record.leader_epoch, reason, record.partition_epoch))
        elif (
            (record.awaits_log_ends and UncleanReplica(broker_id) in record.unclean)
            or is_listed_offline
            or (broker_id in record.suspect and broker_id in record.isr)
        ):
            self._controller.report_log_end(LogEnd(*self.key, record.leader_epoch, _last_epoch(log), log.end_offset))

    # Opening and closing

    def open(self, unclean: bool, predecessor: asyncio.Task[bool] | None = None) -> asyncio.Task[None]:
        """Recovers the log in the background, and then takes the assigned role.

        Args:
            unclean: Whether bytes that were not flushed may have been lost.
            predecessor: The closing of an earlier `Partition` in the same directory, which must finish first.
        """
        self._busy, self._unclean_start = True, unclean
        return self._watch(self._context.spawn(self._open(unclean, predecessor)))

    async def _open(self, unclean: bool, predecessor: asyncio.Task[bool] | None) -> None:
        async with self._log_lock:
            if predecessor is not None:
                await asyncio.wait([predecessor])
            async with self._context.recovery_slots:
                if self._closed is None:
                    await self._open_log(unclean)
        self._busy = False
        self._apply_metadata()

    async def _open_log(self, unclean: bool) -> None:
        try:
            log, self.producers = await self._on_disk(self._recover, self.config, unclean, self._wall_ms())
        except (CorruptLog, CorruptRecord) as error:
            self._open_error = None
            self._become_suspect(str(error), ANY_OFFSET)
            return
        except RayQueueError as error:
            if str(error) != str(self._open_error):
                logger.error("Failed to open the log of partition %s: %s", self, error)
            self._open_error = error.with_traceback(None)
            return
        self.log, self._open_error = log, None
        log.config = self.config
        self._durable_offset = self._required_flush_offset = 0
        # Everything in the log of an only replica is committed.
        self._adopt_offsets(log, log.end_offset if len(self.record.replicas) == 1 else log.high_watermark)
        if log.corrupt_offset is not None:
            self.suspect = f"The log in {self.directory} was found to be corrupt at offset {log.corrupt_offset}."

    def _recover(self, config: TopicConfig, unclean: bool, wall_ms: int) -> tuple[Log, ProducerStateManager]:
        """Opens the log. This runs on the write pool."""
        directory = self.directory
        log = Log.open(self._context.files, directory, self.topic.schemas, config, marker_path(directory), unclean)
        try:
            log.max_segment_bytes = self._context.disk_space.max_segment_bytes()
            if config.flush_messages == 1:
                # The previous process may have died before its fsync. A retry of such a batch is acknowledged as a
                # duplicate, so the batch must be durable first.
                log.flush()
            return log, _load_producers(log, wall_ms)
        except RayQueueError as error:
            failed = log.failed
            log.abort()
            if failed:
                raise CorruptLog(str(error)) from error
            raise

    def _adopt_offsets(self, log: Log, high_watermark: int) -> None:
        """Fits the offsets to a log that was opened or truncated. Only this can lower the high watermark."""
        self._required_flush_offset = min(self._required_flush_offset, log.end_offset)
        self._durable_offset = min(self._durable_offset, log.end_offset)
        self._update_durable_offset(log)
        self._set_high_watermark(max(log.start_offset, min(high_watermark, log.end_offset)))
        if self._required_flush_offset > log.flushed_offset:
            self._schedule_flush()

    def close(self, error: RayQueueError, delete: bool) -> asyncio.Task[bool]:
        """Stops serving immediately, and then closes or deletes the log in the background.

        Args:
            error: The response to waiting and future requests.
            delete: Whether to delete the files.

        Returns:
            A task whose result is whether the files are deleted, or else whether all written records are on disk.
        """
        self._closed = error
        self._end_role()
        self._controller.withdraw(self.key)
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        return self._context.spawn(self._close(delete))

    async def _close(self, delete: bool) -> bool:
        async with self._context.deletion_slots if delete else contextlib.nullcontext(), self._log_lock:
            log = self.log
            try:
                if log is not None:
                    await self._on_disk(log.abort if delete or log.failed else log.close)
                if delete:
                    await self._on_disk(delete_log, self._context.files, self.directory, marker_path(self.directory))
                    logger.info("Deleted the log of partition %s", self)
            except StorageError as error:
                logger.error("Failed to %s the log of partition %s: %s", "delete" if delete else "close", self, error)
                return False
        return delete or (log is not None and not log.failed)


def _last_epoch(log: Log) -> int:
    return log.leader_epochs[-1][0] if log.leader_epochs else NO_EPOCH


def _end_of_epoch(log: Log, epoch: int) -> tuple[int, int]:
    """Returns the latest epoch in the log that is not above `epoch`, or `NO_EPOCH`, and the offset where it ends."""
    epochs = log.leader_epochs
    position = bisect_right(epochs, epoch, key=lambda entry: entry[0])
    end = epochs[position][1] if position < len(epochs) else log.end_offset
    return (epochs[position - 1][0] if position else NO_EPOCH), end


def _load_producers(log: Log, wall_ms: int) -> ProducerStateManager:
    """Rebuilds the producer states from the latest snapshot and the index entries after it.

    A snapshot from before the log's start is not used, because it lacks the batches that were deleted since. All
    producers count as recently active, because record timestamps do not show when a batch was appended.
    """
    producers, offset = ProducerStateManager(), log.start_offset
    snapshot = log.latest_snapshot()
    if snapshot is not None and log.start_offset <= snapshot[0] <= log.end_offset:
        try:
            producers, offset = ProducerStateManager(snapshot[1]), snapshot[0]
        except CorruptRecord as error:
            logger.warning("Ignored a producer snapshot in %s: %s", log.directory, error)
    for entries in log.entries_from(offset):
        for entry in parse_entries(entries.tobytes()):
            header = entry.header()
            producers.append(header, wall_ms, header.last_offset + 1)
    return producers
