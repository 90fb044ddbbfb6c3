"""Streams partitions to consumers and followers.

A session belongs to one connection and has any number of subscriptions. The server pushes batches while the reader has
credit, which counts decompressed bytes. A consumer also limits each subscription with a credit, so that one partition
cannot use up that of the session. A subscription at the tail of the log is served from the partition's recent
batches, at the end of the loop iteration that wrote or committed them. A subscription that is further behind is served
from disk through the read pool. Nothing is queued for a reader that does not read, because the next response simply
reflects the state of the partition at that time.

A consumer's session sends in steps of the scheduler, and its reads wait for the memory account. A follower's session
waits for neither.

Only the read pool removes the columns that a consumer has not selected. Batches that are large enough for that are
therefore read from disk even at the tail.
"""

# Decision: A follower subscribes once, and the leader then sends each batch as soon as it is written. All partitions
#   that two processes share use one connection. In Kafka, followers fetch instead.
# Reason: A batch costs one message in each direction, and the leader does not wait for the next fetch request.
# Cost: The protocol needs explicit flow control, and must ignore late messages from replaced connections.

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from typing import Any

from rayqueue.common.format.batch_header import ENTRY_SIZE
from rayqueue.common.format.log.pruning import ALL_COLUMNS, PrunedSlice, may_prune
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.network.framing import SMALL_FRAME_BYTES, Buffer
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.replica import (
    FETCH,
    PING,
    REPLICATE,
    Divergence,
    FetchPart,
    FetchPartition,
    FetchRequest,
    FollowerIdentity,
    ReplicatePart,
    ReplicatePartition,
    ReplicateRequest,
)
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.quotas import QuotaType
from rayqueue.errors import FencedLeaderEpoch, LogTruncated, OffsetOutOfRange, ProtocolError, RayQueueError
from rayqueue.server.network.native import NativeSession
from rayqueue.server.network.scheduler import ITEMS_PER_STEP, Principal, in_steps
from rayqueue.server.network.throttle import QUOTA_CHECK_INTERVAL_S
from rayqueue.server.replication.context import TICK_INTERVAL_S
from rayqueue.server.replication.isr import FollowerState
from rayqueue.server.replication.leader import MAX_INLINE_BYTES, Leader
from rayqueue.server.replication.partition import FetchIsolation, Partition, ReadBounds
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.storage.finished_segments import FinishedRanges

MAX_SUBSCRIPTIONS = 100_000
MAX_PARTS_PER_RESPONSE = 1024
# Every append wakes all subscriptions of its partition, so one connection must not have many of them.
MAX_SUBSCRIPTIONS_PER_PARTITION = 8
# Consumers are served at the end of an iteration, while the new batches are in memory. They may therefore exceed the
# scheduler's round by this time before they wait for their turns.
SEND_OVERTIME_S = 0.02
MAX_ABORTED_PER_PART = 5_000
UNLIMITED_CREDIT = 1 << 62


class PartitionSubscription(ABC):
    """The position of one reader in one partition.

    Attributes:
        offset: The next offset to send.
        active: False once the subscription has ended.
        from_disk: Batches that the read pool has returned and that have not been sent yet.
        sent_state: The watermarks in the last part, so that a part without batches is sent only after a change.
        column_mask: The columns that the reader needs.
        credit: The number of bytes that the subscription may still send.
        batch_bytes: The average size of a batch in the latest read from disk, or 1.
    """

    def __init__(self, session: FetchSession[Any], subscription_id: int, partition: Partition, offset: int) -> None:
        self.session = session
        self.id = subscription_id
        self.partition = partition
        self.offset = offset
        self.active = True
        self.from_disk: LogSlice | None = None
        self.sent_state: tuple[int, ...] = ()
        self.column_mask = ALL_COLUMNS
        self.credit = UNLIMITED_CREDIT
        self.batch_bytes = 1

    def wake(self) -> None:
        """Sends the new batches and watermarks at the end of this loop iteration."""
        session = self.session
        session.ready[self] = None
        session.context.defer(session.context.sends, session.send)

    def close(self, error: RayQueueError | None = None) -> None:
        """Ends the subscription, and reports the error to the reader if there is one."""
        if self.active:
            self.active = False
            self.from_disk = None
            del self.session.subscriptions[self.id]
            self.detach()
            if error is not None:
                self.session.send_final_part(self.error_part(error))

    def prepare_read(self) -> bool:
        """Returns whether `read` can start. Otherwise the subscription is woken when its batches have arrived."""
        return True

    def without_aborted(self, batches: LogSlice) -> LogSlice:
        """Returns recent batches as the reader may receive them."""
        return batches

    @abstractmethod
    def limit(self) -> int:
        """Returns the offset below which batches may be sent now. It does not move the subscription.

        Raises:
            RayQueueError: The subscription cannot continue.
        """

    @abstractmethod
    async def read(self, max_bytes: int, can_send_pipes: bool) -> LogSlice | None:
        """Reads the next batches from disk. The arguments are those of `ReplicaManager.read`."""

    @abstractmethod
    def part(self, batches: LogSlice | None) -> Any:
        """Returns the part for these batches. Without batches, returns None if the watermarks have not changed.

        The caller must send the part. One that lets a consumer read the files also moves the subscription behind them.
        """

    @abstractmethod
    def error_part(self, error: RayQueueError) -> Any:
        """Returns the part that ends the subscription with an error."""

    @abstractmethod
    def detach(self) -> None:
        """Stops the partition from waking this subscription."""


class FetchSession[S: PartitionSubscription]:
    """The subscriptions and the credit of one connection.

    Attributes:
        ready: The subscriptions that may have something to send.
        credit: The number of bytes that the session may still send.
        last_request_s: The loop's time of the reader's last request.
    """

    def __init__(self, manager: ReplicaManager, native: NativeSession, correlation_id: int, api: Api[Any, Any]) -> None:
        self.manager = manager
        self.context = manager.context
        self.subscriptions: dict[int, S] = {}
        self.ready: dict[PartitionSubscription, None] = {}
        self.last_request_s = self.context.loop.time()
        self._native = native
        self._connection = connection = native.connection
        self._correlation_id = correlation_id
        self._api = api
        self.credit = 0
        self._final_parts: list[Any] = []
        # These subscriptions wait for credit or for their turn to read from disk.
        self._behind: dict[PartitionSubscription, None] = {}
        self._over_quota: dict[PartitionSubscription, None] = {}
        self._reading: PartitionSubscription | None = None
        self._is_client = connection.peer.principal is not Principal.MEMBER
        self._waits_for_turn = False
        self._reserved_credit = 0  # For a consumer's read from disk. Batches at the tail must not use it again.
        self._charged_bytes = 0  # For the batches that are being read from disk, until they are sent.
        connection.on_close(self._close)

    def add_credit(self, credit: int) -> None:
        """Allows the session to send more bytes."""
        if credit < 0:
            raise ProtocolError(f"The credit must not be negative, but is {credit}.")
        self.credit += credit
        if self._behind:
            self.context.defer(self.context.sends, self.send)

    def check_new_id(self, subscription_id: int) -> None:
        """Raises `ProtocolError` if the session cannot start a subscription with this id."""
        if subscription_id in self.subscriptions:
            raise ProtocolError(f"The subscription id {subscription_id} is already in use.")
        if len(self.subscriptions) >= MAX_SUBSCRIPTIONS:
            raise ProtocolError(f"A connection can have at most {MAX_SUBSCRIPTIONS} subscriptions.")

    def remove(self, subscription_ids: list[int]) -> None:
        """Ends subscriptions at the reader's request."""
        for subscription_id in subscription_ids:
            if subscription_id in self.subscriptions:
                subscription = self.subscriptions[subscription_id]
                subscription.close()
                self.ready.pop(subscription, None)
                self._behind.pop(subscription, None)

    def send_final_part(self, part: Any) -> None:
        """Queues a part that belongs to no active subscription."""
        self._final_parts.append(part)
        self.context.defer(self.context.sends, self.send)

    def send(self) -> None:
        """Sends one response with the changes of the ready subscriptions, and starts the next read from disk."""
        connection = self._connection
        scheduler = self._connection.scheduler
        if not connection.writable:
            if self._reading is None:
                self._release_memory()  # The next read waits for the consumer, so it must not block other consumers.
            connection.on_drain(self._resume)
            return
        if self._is_client and scheduler.remaining_s < -SEND_OVERTIME_S:
            if not self._waits_for_turn:
                self._waits_for_turn = True
                scheduler.submit(connection.share, self._send_in_turn)
            return
        started_s = scheduler.clock()
        data_parts: list[Any] = []
        other_parts: list[Any] = []
        buffers: list[Buffer] = []
        size = 0
        max_bytes = self.context.config.fetch_max_bytes
        while self.ready and size < max_bytes and len(data_parts) + len(other_parts) < MAX_PARTS_PER_RESPONSE:
            subscription = next(iter(self.ready))
            del self.ready[subscription]
            if not subscription.active:
                continue
            try:
                limit = subscription.limit()
            except RayQueueError as error:
                subscription.close(error)
                continue
            parts_before = len(data_parts)
            while subscription.offset < limit and (batches := self._take_batches(subscription, limit)) is not None:
                subscription.offset = batches.next_offset
                self.credit -= batches.decompressed_size
                subscription.credit -= batches.decompressed_size
                size += batches.decompressed_size
                if connection.throttle.quotas is not None:
                    # The quota also protects the disk, from which the whole batches were read.
                    removed_bytes = batches.removed_bytes if isinstance(batches, PrunedSlice) else 0
                    connection.throttle.quotas.record(QuotaType.FETCH, len(batches.data) + removed_bytes)
                data_parts.append(subscription.part(batches))
                buffers.append(batches.data)
                if size >= max_bytes:
                    self.ready[subscription] = None
                    break
            if len(data_parts) == parts_before and (part := subscription.part(None)) is not None:
                other_parts.append(part)
        if self._final_parts:
            other_parts += self._final_parts
            self._final_parts = []
        if data_parts or other_parts:
            self._native.respond(self._api, self._correlation_id, self._api.response(data_parts + other_parts), buffers)
        if self._is_client:
            scheduler.remaining_s -= scheduler.clock() - started_s
        if self._charged_bytes and self._reading is None:
            self._release_memory()
        if self.ready or not connection.writable:
            self.context.defer(self.context.sends, self.send)
        # The socket has enough bytes for the duration of a read, so a slow reader need not hold a second response.
        # A read whose batches wait for the quota has not used its credit yet, so the next read must wait too.
        may_read = self._reading is None and not self._over_quota
        if self._behind and may_read and self.credit > 0 and connection.writable:
            self._reading = next(iter(self._behind))
            del self._behind[self._reading]
            self.context.spawn(self._read_from_disk(self._reading))

    def _send_in_turn(self) -> None:
        self._waits_for_turn = False
        self.send()

    def _release_memory(self) -> None:
        size, self._charged_bytes = self._charged_bytes, 0
        self._connection.charges.add_response(-size)

    def _resume(self) -> None:
        self.context.defer(self.context.sends, self.send)

    def _take_batches(self, subscription: PartitionSubscription, limit: int) -> LogSlice | None:
        """Returns the subscription's next batches if they are in memory. Otherwise queues it for a read from disk."""
        if self._connection.throttle.quotas is not None and self._waits_for_quota(subscription):
            return None
        batches, subscription.from_disk = subscription.from_disk, None
        if batches is not None:
            return batches
        if subscription is self._reading or subscription.credit <= 0:
            return None
        batches = subscription.partition.recent_batches.get(subscription.offset)
        if batches is not None and batches.next_offset <= limit and (credit := self.credit - self._reserved_credit) > 0:
            room = min(credit, subscription.credit, self.context.config.fetch_max_bytes)
            fits = batches.decompressed_size <= room
            is_throttled = self.context.throttle is not None and self.is_throttled(subscription)
            is_large = self._is_client and batches.decompressed_size > SMALL_FRAME_BYTES
            lacks_memory = is_large and self._connection.charges.account.responses_are_full
            needs_pool = subscription.column_mask and may_prune(batches, subscription.column_mask)
            if (fits or len(batches.entries) == ENTRY_SIZE) and not (is_throttled or lacks_memory or needs_pool):
                has_aborts = subscription.partition.unified_log.producers.transactions.aborted.ordered
                return subscription.without_aborted(batches) if has_aborts else batches
        if subscription.prepare_read():
            self._behind[subscription] = None
        return None

    def _waits_for_quota(self, subscription: PartitionSubscription) -> bool:
        """Returns whether the consumer has exceeded its quota. The subscription is then woken later.

        The session holds back only the batches, because a consumer gives up a connection that does not respond.
        """
        assert self._connection.throttle.quotas is not None
        if not (delay_s := self._connection.throttle.quotas.delay_s(QuotaType.FETCH)):
            return False
        if not self._over_quota:
            self.context.loop.call_later(min(delay_s, QUOTA_CHECK_INTERVAL_S), self._wake_over_quota)
        self._over_quota[subscription] = None
        return True

    def _wake_over_quota(self) -> None:
        waiting, self._over_quota = self._over_quota, {}
        for subscription in waiting:
            subscription.wake()

    def is_throttled(self, subscription: Any) -> bool:
        """Returns whether the reassignment throttle applies to a subscription."""
        return False

    async def _read_from_disk(self, subscription: PartitionSubscription) -> None:
        charges = self._connection.charges
        max_bytes = self.context.config.fetch_max_bytes
        if self._is_client:
            await charges.wait_to_respond()
            # The whole size is charged, because the first batch is read even if it exceeds the limit.
            self._charged_bytes, max_bytes = max_bytes, charges.account.read_limit(max_bytes)
            charges.add_response(self._charged_bytes)
        throttle = self.context.throttle if self.is_throttled(subscription) else None
        # The read includes the batch that uses up the credit, which would otherwise need another read.
        credit = min(self.credit, subscription.credit)
        max_bytes = min(max_bytes, credit + subscription.batch_bytes - 1 if credit > 0 else 0)
        if (quotas := self._connection.throttle.quotas) is not None:
            max_bytes = quotas.fetch_limit(max_bytes)
        if throttle is not None:
            max_bytes = min(max_bytes, throttle.available())
        self._reserved_credit = max_bytes if self._is_client else 0
        try:
            if subscription.active and max_bytes > 0:
                batches = await subscription.read(max_bytes, self._connection.can_send_pipes)
                subscription.from_disk = batches if subscription.active else None
        except RayQueueError as error:
            subscription.close(error)
        self._reading = None
        self._reserved_credit = 0
        if self._connection.closed:
            self._release_memory()
        if (batches := subscription.from_disk) is not None:
            subscription.batch_bytes = max(1, batches.decompressed_size * ENTRY_SIZE // len(batches.entries))
            if throttle is not None:
                throttle.take(len(batches.data))
            self.ready = {subscription: None} | self.ready  # It comes first, so that no other one uses its credit.
            subscription.wake()
        elif subscription.active:
            # The throttle is exhausted, or the batch at this offset is not wholly below the limit yet.
            self.context.loop.call_later(TICK_INTERVAL_S, subscription.wake)
        self._resume()

    def _close(self) -> None:
        self.remove(list(self.subscriptions))
        if self._reading is None:
            self._release_memory()


class ConsumerSubscription(PartitionSubscription):
    """Sends committed batches.

    A consumer that maps the segment files receives only small batches at the tail of the log, because reading those
    from the files would take longer. It reads all other batches from the files, up to the `readable_end` of the latest
    part that has the log's path. That part moves the subscription, as a part with batches does.
    """

    def __init__(self, session: ConsumerSession, partition: Partition, request: FetchPartition) -> None:
        super().__init__(session, request.subscription, partition, request.offset)
        self.mapped = request.mapped
        if not request.mapped:
            self.column_mask = request.column_mask
        if request.credit is not None:
            self.credit = request.credit
        self._isolation = FetchIsolation.of_consumer(request.read_committed)
        self._end = request.end
        self._bounds = ReadBounds(0, 0, 0)  # As of the last call of `limit`.
        # A mapped consumer has received the aborted transactions whose markers are below this offset, or needs none.
        self._aborted_end = request.offset
        self._mapped_generation: int | None = None  # The generation in the latest part that had the log's path.
        self._counts = session.subscription_counts
        self._awaits_store = False

    def limit(self) -> int:
        partition = self.partition
        log = self.partition.unified_log.log
        bounds = self._bounds = partition.read_bounds(self._isolation)
        if log is None or (partition.leader is None and not self._follower_can_serve(bounds.log_end)):
            raise partition.not_leader_error()
        if self.mapped:
            knows_files = self._mapped_generation == log.generation
            return bounds.limit if knows_files and self._tail_is_small(bounds.limit) else self.offset
        if 0 <= self._end <= self.offset:
            return self._end
        if not bounds.log_start <= self.offset <= bounds.log_end:
            raise OffsetOutOfRange(
                f"Offset {self.offset} is outside of partition {partition}, which has the offsets from "
                f"{bounds.log_start} up to {bounds.limit}."
            )
        return bounds.limit if self._end < 0 else min(bounds.limit, self._end)

    def _tail_is_small(self, end: int) -> bool:
        """Returns whether there are new committed batches that are in memory and can be sent immediately."""
        offset = self.offset
        room = min(MAX_INLINE_BYTES, self.credit, self.session.credit, self.session.context.config.fetch_max_bytes)
        while offset < end and (batches := self.partition.recent_batches.get(offset)) is not None:
            offset = batches.next_offset
            room -= batches.decompressed_size
            if room <= 0:
                return False
        return self.offset < end == offset

    def _follower_can_serve(self, log_end: int) -> bool:
        # Only the leader knows whether an offset beyond the follower's log exists.
        knows_offset = self._mapped_generation is not None or self.offset <= log_end
        return self.mapped and self.partition.is_in_sync_follower and knows_offset

    def prepare_read(self) -> bool:
        if self.mapped:
            self.wake()  # The next part lets the consumer read these batches from the files.
            return False
        if not self._awaits_store:
            self._awaits_store = not self.partition.prepare_read(self.offset, self._store_responded)
        return not self._awaits_store

    def _store_responded(self) -> None:
        self._awaits_store = False
        self.wake()

    async def read(self, max_bytes: int, can_send_pipes: bool) -> LogSlice | None:
        return await self.session.manager.read(
            self.partition, self.offset, max_bytes, self._isolation, self._end, self.column_mask, can_send_pipes
        )

    def part(self, batches: LogSlice | None) -> FetchPart | None:
        partition = self.partition
        log = self.partition.unified_log.log
        assert log is not None
        # A mapped consumer continues over the connection below the start that it receives.
        start = max(log.start_offset, self._bounds.log_start) if self.mapped else self._bounds.log_start
        state = self._bounds.limit, start, partition.leader_epoch, log.generation
        if batches is None:
            if self.mapped:
                partition.unified_log.write_index()  # The consumer finds the committed batches through the index file.
            has_unannounced_batches = self.mapped and self.offset < self._bounds.limit
            if state == self.sent_state and not has_unannounced_batches:
                return None
        self.sent_state = state
        part = FetchPart(self.id, state[0], state[1], state[2])
        lacks_aborted = self.mapped and self._bounds.aborted.ordered and not self._add_aborted_transactions(part)
        if batches is not None:
            part.entries = batches.entries
            part.cost = batches.decompressed_size
            if self.column_mask and isinstance(batches, PrunedSlice):
                part.column_mask = self.column_mask
            traffic = partition.topic.traffic
            traffic.records_out += batches.next_offset - batches.base_offset
            traffic.bytes_out += len(batches.data)
        elif lacks_aborted:
            self.sent_state = ()  # Without the path, the consumer reads no further. The next part follows at once.
            self.wake()
        elif self.mapped:
            part.path = partition.directory
            part.generation = self._mapped_generation = log.generation
            self.offset = part.readable_end
        return part

    def _add_aborted_transactions(self, part: FetchPart) -> bool:
        """Adds the aborted transactions that are new to the consumer. Returns whether all of them fit into the part."""
        aborted = self._bounds.aborted
        first = aborted.position_of(self._aborted_end)
        end = aborted.position_of(self.partition.high_watermark)
        if first < end:
            part.aborted = aborted.ordered[first : min(end, first + MAX_ABORTED_PER_PART)]
            self._aborted_end = part.aborted[-1].marker_offset + 1
        return end - first <= MAX_ABORTED_PER_PART

    def without_aborted(self, batches: LogSlice) -> LogSlice:
        return self._bounds.aborted.remove_from(batches, self.partition.topic.schemas)

    def error_part(self, error: RayQueueError) -> FetchPart:
        partition = self.partition
        start = -1 if partition.log is None else partition.log_start_offset
        return FetchPart(
            self.id, self._bounds.limit, start, partition.leader_epoch, error=error.code, message=str(error)
        )

    def detach(self) -> None:
        self.partition.remove_consumer(self)
        self._counts[self.partition] -= 1
        if not self._counts[self.partition]:
            del self._counts[self.partition]


class ConsumerSession(FetchSession[ConsumerSubscription]):
    """The fetch session of a consumer.

    Attributes:
        subscription_counts: The number of subscriptions of each partition.
    """

    def __init__(self, manager: ReplicaManager, native: NativeSession, correlation_id: int) -> None:
        super().__init__(manager, native, correlation_id, FETCH)
        self.subscription_counts: Counter[Partition] = Counter()

    def handle(self, native: NativeSession, correlation_id: int, request: FetchRequest, buffers: list[Buffer]) -> None:
        """Applies a request of the consumer."""
        connection = self._connection
        for reads in request.mapped_reads if connection.peer.caller is None else ():
            self.manager.count_mapped_reads(reads)
        for subscription_id, credit in request.subscription_credits:
            if (subscription := self.subscriptions.get(subscription_id)) is not None:
                subscription.credit += credit
                subscription.wake()
        if len(request.add) > ITEMS_PER_STEP or len(request.remove) > ITEMS_PER_STEP:
            connection.pause_reading()  # Later requests must not overtake this one.
            connection.turns.start_handler(self._handle_in_steps(request), connection.request_bytes)
            return
        grants_credit = request.credit or request.subscription_credits
        if not (request.add or request.remove or request.mapped_reads or grants_credit):
            self.send_final_part(FetchPart(PING, -1, -1, -1))
        self.remove(request.remove)
        for wanted in request.add:
            self._add(wanted)
        self.add_credit(request.credit)

    async def _handle_in_steps(self, request: FetchRequest) -> None:
        connection = self._connection
        async for subscription_id in in_steps(request.remove):
            self.remove([subscription_id])
        async for wanted in in_steps(request.add):
            if connection.closed:
                return
            self._add(wanted)
        try:
            self.add_credit(request.credit)
        except RayQueueError as error:
            connection.frame_rejected(error)
        connection.resume_reading()

    def _add(self, request: FetchPartition) -> None:
        try:
            self._subscribe(request)
        except RayQueueError as error:
            self.send_final_part(FetchPart(request.subscription, -1, -1, -1, error=error.code, message=str(error)))

    def _subscribe(self, request: FetchPartition) -> None:
        self.check_new_id(request.subscription)
        if (caller := self._connection.peer.caller) is not None:
            caller.require(Operation.READ, ResourceType.TOPIC, request.topic_id)
            request.mapped = False
        partition = self.manager.get_partition(request.topic_id, request.partition)
        if request.leader_epoch > partition.record.leader_epoch:
            raise FencedLeaderEpoch(f"This replica of partition {partition} has not seen epoch {request.leader_epoch}.")
        if self.subscription_counts[partition] >= MAX_SUBSCRIPTIONS_PER_PARTITION:
            raise ProtocolError(
                f"A connection can have at most {MAX_SUBSCRIPTIONS_PER_PARTITION} subscriptions of {partition}."
            )
        if (lost := partition.first_lost_offset(request.last_epoch)) is not None and lost < request.offset:
            message = f"Partition {partition} has lost the records of epoch {request.last_epoch} from offset {lost} on."
            self.send_final_part(
                FetchPart(request.subscription, lost, -1, -1, error=LogTruncated.code, message=message)
            )
            return
        self.subscription_counts[partition] += 1
        subscription = self.subscriptions[request.subscription] = ConsumerSubscription(self, partition, request)
        partition.add_consumer(subscription)
        subscription.wake()


class ReplicaSubscription(PartitionSubscription):
    """Sends every batch that the leader has written, because it is the followers' acknowledgements that commit it."""

    def __init__(
        self, session: ReplicationSession, partition: Partition, leader: Leader, request: ReplicatePartition
    ) -> None:
        super().__init__(session, request.subscription, partition, request.offset)
        self.leader = leader  # It closes the subscription when its role ends.
        self.follower: FollowerState | None = None
        self.has_consumers = False
        self._sent_finished: FinishedRanges = ()

    @property
    def last_request_s(self) -> float:
        return self.session.last_request_s

    def limit(self) -> int:
        return self.partition.read_bounds(FetchIsolation.LOG_END).limit

    async def read(self, max_bytes: int, can_send_pipes: bool) -> LogSlice | None:
        return await self.session.manager.read(
            self.partition, self.offset, max_bytes, FetchIsolation.LOG_END, can_send_pipes=can_send_pipes
        )

    def part(self, batches: LogSlice | None) -> ReplicatePart | None:
        log = self.partition.unified_log.log
        assert log is not None
        state = self.partition.unified_log.high_watermark, log.start_offset, self.leader.probe
        finished = self.leader.finished_ranges
        if batches is None and state == self.sent_state and finished is self._sent_finished:
            return None
        self.sent_state = state
        part = ReplicatePart(self.id, state[0], state[1], log.tombstone_horizon, probe=self.leader.probe)
        if finished is not self._sent_finished:
            part.finished = self._sent_finished = finished
        if batches is not None:
            part.entries = batches.entries
            part.cost = batches.decompressed_size
        return part

    def error_part(self, error: RayQueueError) -> ReplicatePart:
        return ReplicatePart(self.id, error=error.code, message=str(error))

    def detach(self) -> None:
        if self.follower is not None and self.follower.subscription is self:
            self.follower.subscription = None


class ReplicationSession(FetchSession[ReplicaSubscription]):
    """The fetch session of another replica actor."""

    def __init__(
        self, manager: ReplicaManager, native: NativeSession, correlation_id: int, identity: FollowerIdentity
    ) -> None:
        super().__init__(manager, native, correlation_id, REPLICATE)
        self._identity = identity

    def handle(
        self, native: NativeSession, correlation_id: int, request: ReplicateRequest, buffers: list[Buffer]
    ) -> None:
        """Applies a request of the follower."""
        self.last_request_s = self.context.loop.time()
        for ack in request.acks:
            subscription = self.subscriptions.get(ack.subscription)
            if subscription is not None and subscription.follower is not None:
                subscription.has_consumers = ack.has_consumers
                subscription.leader.record_follower_ack(subscription.follower, ack)
        for wanted in request.add:
            try:
                self._subscribe(wanted)
            except RayQueueError as error:
                self.send_final_part(ReplicatePart(wanted.subscription, error=error.code, message=str(error)))
        if request.remove:
            self.remove(request.remove)
        self.add_credit(request.credit)

    def _subscribe(self, request: ReplicatePartition) -> None:
        self.check_new_id(request.subscription)
        partition = self.manager.get_partition(request.topic_id, request.partition)
        leader = partition.leader_for_follower(request.leader_epoch)
        subscription = ReplicaSubscription(self, partition, leader, request)
        result = leader.add_follower(self._identity, request, subscription)
        if isinstance(result, Divergence):
            self.send_final_part(ReplicatePart(request.subscription, partition.high_watermark, divergence=result))
            return
        subscription.follower = result
        self.subscriptions[request.subscription] = subscription
        subscription.wake()

    def is_throttled(self, subscription: ReplicaSubscription) -> bool:
        record = subscription.partition.record
        broker_id = self._identity.broker_id
        return broker_id in record.adding and broker_id not in record.isr
