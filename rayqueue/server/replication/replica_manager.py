"""The partitions that one replica actor hosts.

`ReplicaManager.append` and `ReplicaManager.read` know no wire format, so every protocol and the simulator can call
them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import cache
from itertools import islice

import msgspec

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.batch_header import (
    ABORT_MARKER,
    COMPRESSION_MASK,
    CONTROL_BATCH,
    TRANSACTIONAL,
    BatchLayout,
)
from rayqueue.common.format.ipc import declared_decompressed_size
from rayqueue.common.format.log.pruning import ALL_COLUMNS, prune
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.metadata.records import (
    ClusterRecord,
    ConfigRecord,
    PartitionRecord,
    Record,
    RemoteLogRecord,
    RemotePointerRecord,
    RemoveTopicRecord,
    ReplicaActorRecord,
    RetentionHoldRecord,
    SchemaRecord,
    SettingsRecord,
)
from rayqueue.common.metadata.state import ClusterState, Topic
from rayqueue.common.network.connection import Connector
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.common.protocol.metrics import ReplicaMetrics
from rayqueue.common.protocol.replica import MAX_DECOMPRESSED_REQUEST_BYTES, MappedReads, ProduceBatch, ProduceResult
from rayqueue.common.protocol.transactions import PartitionMarker
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Caller
from rayqueue.errors import (
    NotLeaderOrFollower,
    RayQueueError,
    RecordTooLarge,
    UnknownTopicOrPartition,
)
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.replication.context import Callbacks, ReplicaContext, TokenBucket
from rayqueue.server.replication.controller_channel import CallController, ControllerChannel, PartitionKey
from rayqueue.server.replication.journal import Journals
from rayqueue.server.replication.log_cleaning import LogCleaning
from rayqueue.server.replication.log_directories import partition_directory
from rayqueue.server.replication.log_removal import LogRemoval, may_delete_removed_log
from rayqueue.server.replication.log_validator import LogValidator, ValidatedBatch
from rayqueue.server.replication.partition import BatchSource, FetchIsolation, Partition
from rayqueue.server.replication.partition_state import NO_EPOCH, Assignment, RemoteState, TopicMetadata
from rayqueue.server.replication.pending_appends import ACKS_ALL, AppendOrigin, DelayedProduce, PendingBatch
from rayqueue.server.replication.remote_log import RemoteCache
from rayqueue.server.replication.replica_fetcher import ReplicaFetcherManager
from rayqueue.server.replication.scrubber import Scrubber

logger = logging.getLogger(__name__)

# The loop validates this many bytes of a request itself, because a thread switch would cost more than the work. Larger
# requests go to the validation pool. So do compressed batches, whose size does not show how much work they are,
# and batches that must be converted from an older schema version.
MAX_INLINE_VALIDATION_BYTES = 4 << 20
BATCHES_PER_STEP = 32  # A request with more batches is validated in several turns of its connection.
BATCHES_PER_WRITE = 8 * BATCHES_PER_STEP  # This many are appended together, so that they wait for the same fsync.

PARTITIONS_PER_STEP = 100  # Periodic tasks yield to the loop after this many partitions.
PARTITIONS_PER_METADATA_STEP = 500
COUNTER_MODULUS = 1 << 62
MAX_REPORTED_FAILURES = 100  # A report names this many topics whose compression fails.


# The records that affect all partitions. A `ClusterRecord` raises the feature level.
_AFFECTING_ALL = (SettingsRecord, ClusterRecord)

# A batch with its message, and with the optional columns that it should get.
_DeferredValidation = tuple[Partition, PendingBatch, Buffer, int]


class ValidatedAppend(msgspec.Struct, gc=False):
    """A batch for a partition that accepts the records of its client, with the result of its validation."""

    partition: Partition
    batch: ProduceBatch
    validated: ValidatedBatch


class ReplicaManager:
    """Hosts the partitions of one slot of a broker. All methods must be called on the event loop.

    A partition always maps to the same slot, and one process at a time holds a slot's lock. So no two processes ever
    have the same log open.

    Args:
        context: The services of this process.
        slot: The number of this replica actor within its broker.
        pool_size: The number of the broker's slots.
        connector: Opens connections to other leaders.
        call_controller: Sends a request to the active coordinator.
        on_log_failure: Called when a write or an fsync has failed.

    Attributes:
        partitions: The hosted partitions, by topic id and partition number.
        unclean_start: Whether bytes that the previous process did not flush may be lost. It must be set before the
            first metadata is applied.
        journals: The journals of this slot.
        scrubber: Checks the closed segments of the partitions for damage.
        removal: Deletes the logs that are no longer hosted, and knows the kept quarantines.
        schema_listeners: The functions to call after the schema of any topic may have changed.
    """

    def __init__(
        self,
        context: ReplicaContext,
        slot: int,
        pool_size: int,
        connector: Connector,
        call_controller: CallController,
        on_log_failure: Callable[[], None],
    ) -> None:
        self.context = context
        self.partitions: dict[PartitionKey, Partition] = {}
        self.unclean_start = True
        self.schema_listeners: dict[Callable[[], None], None] = {}
        self.journals = Journals(context, slot, pool_size)
        self.scrubber = Scrubber(context, slot, self.partitions)
        self.removal = LogRemoval(context, slot, self.partitions)
        self._slot = slot
        self._controller = ControllerChannel(context, slot, call_controller)
        self._fetchers = ReplicaFetcherManager(context, connector)
        self._remote_cache = RemoteCache(context)
        self._on_log_failure = on_log_failure
        self._topics: dict[bytes, TopicMetadata] = {}
        self._partitions_by_topic: dict[bytes, dict[int, Partition]] = {}
        self._unapplied: dict[PartitionKey, None] = {}  # The partitions whose new metadata waits for its step.
        self._next_metadata_step: asyncio.Handle | None = None
        self._started = False
        self._stopping = False
        self._opening: dict[asyncio.Task[None], None] = {}
        self._when_opened: list[Callable[[], None]] = []
        self._cleaning = LogCleaning(context, self.partitions)

    def check_serving(self) -> None:
        """Raises `NotLeaderOrFollower` if this process is starting or stopping."""
        if not self._started or self._stopping:
            raise NotLeaderOrFollower("This replica actor is starting or stopping, and leads no partition.")

    def get_partition(self, topic_id: bytes, index: int) -> Partition:
        """Returns a hosted partition.

        Raises:
            NotLeaderOrFollower: This process is starting or stopping.
            UnknownTopicOrPartition: The partition is not assigned to this replica actor.
        """
        partition = self.partitions.get((topic_id, index))
        if partition is not None:
            return partition
        self.check_serving()
        raise UnknownTopicOrPartition(
            f"This replica actor does not host partition {index} of topic id {topic_id.hex()}. Refresh the metadata."
        )

    # The record path

    def append(
        self,
        connection: ServerConnection,
        batches: Sequence[ProduceBatch],
        data: Sequence[Buffer],
        acks: int,
        timeout_ms: int,
        on_complete: Callable[[], None],
        *,
        origin: AppendOrigin,
        on_written: Callable[[], None] | None = None,
        within_size_limit: Container[int] = (),
    ) -> DelayedProduce:
        """Validates batches and queues them for their logs. The batches of one connection keep their order.

        Args:
            connection: The connection on which the request arrived. Its next request may have to wait for this one.
            batches: The description of each batch. There must be at least one.
            data: The Arrow IPC message of each batch.
            acks: 0 or 1 to wait for the leader, or -1 to wait for all in-sync replicas.
            timeout_ms: The time after which a batch that is not yet acknowledged fails with `RequestTimeout`.
            on_complete: Called when every batch has a result. This can happen before `append` returns.
            origin: The writer of the batches. A member counts as a coordinator where it writes to an internal topic.
            on_written: Called when `data` is no longer needed, which does not depend on followers.
            within_size_limit: The positions of the compressed batches to which the caller has applied
                `max.message.bytes` as a whole. Their records may be larger.

        Returns:
            The request, which holds the results.
        """
        deadline_s = self.context.loop.time() + timeout_ms / 1000
        request = DelayedProduce(len(batches), acks, deadline_s, on_complete, (connection.host, connection.number))
        caller = connection.peer.caller
        steps = self._queue_batches(request, batches, data, origin, caller, on_written, within_size_limit)
        if len(batches) <= BATCHES_PER_STEP:
            next(steps, None)
        else:
            connection.pause_reading()  # The next request must not overtake this one.
            connection.turns.start_handler(_run_steps(steps, connection), connection.request_bytes)
        return request

    def append_validated(
        self,
        connection: ServerConnection,
        appends: Sequence[ValidatedAppend],
        acks: int,
        timeout_ms: int,
        on_complete: Callable[[], None],
    ) -> DelayedProduce:
        """Works like `append` for converted batches that the caller has authorized and validated in this step."""
        context = self.context
        deadline_s = context.loop.time() + timeout_ms / 1000
        request = DelayedProduce(len(appends), acks, deadline_s, on_complete, (connection.host, connection.number))
        for index, append in enumerate(appends):
            partition = append.partition
            partition.pending.append(
                PendingBatch(request, index, append.batch, AppendOrigin.CONVERTER, append.validated)
            )
            context.defer(context.writes, partition.write_pending)
        return request

    def _queue_batches(
        self,
        request: DelayedProduce,
        batches: Sequence[ProduceBatch],
        data: Sequence[Buffer],
        origin: AppendOrigin,
        caller: Caller | None,
        on_written: Callable[[], None] | None,
        within_size_limit: Container[int],
    ) -> Iterator[None]:
        """Passes the batches to their partitions, and yields between steps of `BATCHES_PER_STEP` batches."""
        context = self.context
        wall_ms = int(context.wall_clock() * 1000)
        inline_bytes = 0
        deferred: list[_DeferredValidation] = []
        writes: Callbacks = {}
        for index, batch in enumerate(batches):
            if index and not index % BATCHES_PER_STEP:
                if not index % BATCHES_PER_WRITE:
                    self._start_writes(writes)
                yield
            try:
                if caller is not None:
                    caller.require(Operation.WRITE, ResourceType.TOPIC, batch.topic_id)
                    if batch.transactional_id:
                        caller.require(Operation.WRITE, ResourceType.TRANSACTIONAL_ID, batch.transactional_id)
                key = batch.topic_id, batch.partition
                partition = self.partitions.get(key) or self.get_partition(*key)  # This saves a call for each batch.
                pending = PendingBatch(request, index, batch, partition.check_write(origin), None)
                pending.limits_records = index not in within_size_limit
                inline_bytes += len(data[index])
                columns = partition.optional_columns(batch, len(data[index])) if batch.schema_version else 0
                validator = partition.topic.validator
                is_converted = origin is AppendOrigin.CONVERTER
                is_compressed = batch.attributes & COMPRESSION_MASK
                if (
                    inline_bytes > MAX_INLINE_VALIDATION_BYTES
                    or (is_compressed and validator.must_decompress(data[index], partition.config, is_converted))
                    or batch.schema_version < partition.topic.schemas.latest
                ):
                    deferred.append((partition, pending, data[index], columns))
                else:
                    pending.validated = validator.validate(
                        batch, data[index], partition.config, wall_ms, columns, is_converted, pending.limits_records
                    )
                    writes[partition.write_pending] = None
                partition.pending.append(pending)
            except RayQueueError as error:
                request.fail(index, error)
        self._start_writes(writes)
        if deferred:
            context.spawn(self._validate_on_pool(deferred, wall_ms, on_written))
        elif on_written is not None:
            context.defer(context.writes, on_written)

    def _start_writes(self, writes: Callbacks) -> None:
        for write in writes:
            self.context.defer(self.context.writes, write)
        writes.clear()

    async def write_markers(self, markers: Sequence[PartitionMarker], timeout_ms: int) -> list[ProduceResult]:
        """Appends the markers of transactions, and returns the result for each when it is committed or has failed."""
        if not markers:
            return []
        completed = asyncio.Event()
        deadline_s = self.context.loop.time() + timeout_ms / 1000
        request = DelayedProduce(len(markers), ACKS_ALL, deadline_s, completed.set, ("", 0))
        for index, marker in enumerate(markers):
            if index and not index % BATCHES_PER_STEP:
                await asyncio.sleep(0)
            self._queue_marker(request, index, marker)
        await completed.wait()
        return request.results

    def _queue_marker(self, request: DelayedProduce, index: int, target: PartitionMarker) -> None:
        try:
            partition = self.get_partition(target.topic_id, target.partition)
        except RayQueueError as error:
            request.fail(index, error)
            return
        if partition.remote is not None and partition.remote.follows_owner:
            # The transaction has no record here, and a marker would take an offset that the owner assigns.
            request.results[index] = ProduceResult(-1, -1)
            request.complete()
            return
        marker = target.marker
        schemas = partition.topic.schemas
        wall_ms = self.context.wall_ms()
        batch = ProduceBatch(
            topic_id=target.topic_id,
            partition=target.partition,
            leader_epoch=NO_EPOCH,
            producer_id=marker.producer_id,
            producer_epoch=marker.producer_epoch,
            base_sequence=marker.transaction_number,
            record_count=0,
            min_timestamp=wall_ms,
            max_timestamp=wall_ms,
            attributes=TRANSACTIONAL | CONTROL_BATCH | (0 if marker.is_commit else ABORT_MARKER),
            crc=0,
        )
        # With the columns of the batch before it, the marker does not start a new segment.
        layout = BatchLayout(schemas.latest, partition.optional_columns(batch, 0))
        validated = partition.topic.validator.empty_batch(layout)
        partition.pending.append(PendingBatch(request, index, batch, AppendOrigin.MARKER, validated))
        self.context.defer(self.context.writes, partition.write_pending)

    async def _validate_on_pool(
        self,
        deferred: list[_DeferredValidation],
        wall_ms: int,
        on_written: Callable[[], None] | None,
    ) -> None:
        """Validates one batch after the other, so that the batches of other requests are validated in between."""
        context = self.context
        decompressed_bytes = 0

        def validate(
            partition: Partition, pending: PendingBatch, data: Buffer, columns: int
        ) -> ValidatedBatch | RayQueueError:
            nonlocal decompressed_bytes
            try:
                size = declared_decompressed_size(data)
                if size and decompressed_bytes and decompressed_bytes + size > MAX_DECOMPRESSED_REQUEST_BYTES:
                    raise RecordTooLarge(
                        f"The compressed batches of the request exceed {MAX_DECOMPRESSED_REQUEST_BYTES} bytes after "
                        "decompression. Send fewer batches in one request."
                    )
                decompressed_bytes += size  # A batch that turns out to be invalid has caused the same work.
                batch = pending.batch
                pending.is_outdated = partition.topic.schemas.is_outdated(batch.schema_version, batch.schema_check)
                return partition.topic.validator.validate(
                    batch, data, partition.config, wall_ms, columns, limits_records=pending.limits_records
                )
            except RayQueueError as error:
                return error.with_traceback(None)

        for partition, pending, data, columns in deferred:
            pending.validated = await context.loop.run_in_executor(
                context.validation_pool, validate, partition, pending, data, columns
            )
            context.defer(context.writes, partition.write_pending)
        if on_written is not None:
            context.defer(context.writes, on_written)

    async def read(
        self,
        partition: Partition,
        offset: int,
        max_bytes: int,
        isolation: FetchIsolation,
        end: int = -1,
        column_mask: bytes = ALL_COLUMNS,
        can_send_pipes: bool = False,
    ) -> LogSlice | None:
        """Reads whole batches from the leader's log on the read pool, starting with the one that contains `offset`.

        Args:
            partition: The partition to read.
            offset: The first offset that is wanted.
            max_bytes: The limit for the decompressed size. The first batch is returned even if it is larger.
            isolation: How far the reader may read.
            end: No batch that starts at or after this offset is returned. It is -1 for no limit.
            column_mask: The columns that a consumer needs. The result is a `PrunedSlice` if it lacks the others.
            can_send_pipes: Whether the data may be `PipedBytes`. Only committed and unchanged batches qualify.

        Returns:
            The batches, or None if there are none yet.

        Raises:
            OffsetOutOfRange: The offset is outside the log.
            CorruptRecord: The only copy of the log is corrupt at this offset.
            NotLeaderOrFollower: This replica does not lead the partition.
        """
        pipe_limit = partition.high_watermark if can_send_pipes else 0
        if isolation is FetchIsolation.LOG_END:
            # The end of the log may advance while the read waits for a thread.
            return await partition.read_log(
                lambda log: log.read_for_follower(offset, max_bytes, log.end_offset, pipe_limit), for_follower=True
            )
        bounds = partition.read_bounds(isolation)
        limit = bounds.limit
        if column_mask or bounds.aborted.reaches(offset):
            pipe_limit = 0

        def read(log: BatchSource) -> LogSlice | None:
            if 0 <= end < limit:
                # If no batch ends below `end`, only the batch that contains `end` is returned.
                found = log.read(offset, max_bytes, end, pipe_limit) or log.read(offset, 1, limit)
            else:
                found = log.read(offset, max_bytes, limit, pipe_limit)
            return found and prune(bounds.aborted.remove_from(found, log.schemas), log.schemas, column_mask)

        return await partition.read_at(offset, read)

    # Metadata

    def apply_metadata(self, state: ClusterState, records: Sequence[Record], is_snapshot: bool) -> None:
        """Opens, updates and deletes partitions according to the metadata.

        A change of many partitions continues in later iterations of the loop, with the metadata of that time.

        Args:
            state: The metadata, which already includes `records`.
            records: The records since the previous call.
            is_snapshot: Whether the state was replaced, so that `records` does not show what has changed.
        """
        self.context.metadata = state
        if self._stopping or not self._is_registered(state):
            return
        if not self._started:
            self.removal.refresh_quarantines()
        self.context.backup = state.backup
        self._update_throttle(state.reassignment_throttle)
        self._free_buffers({record.topic_id for record in records if isinstance(record, RetentionHoldRecord)})
        affects_all = is_snapshot or not self._started or any(isinstance(one, _AFFECTING_ALL) for one in records)
        altered = [record.topic_id for record in records if isinstance(record, SchemaRecord)]
        if affects_all or altered:
            self._update_schemas(state, self._topics if affects_all else altered)
        keys = self._all_keys(state) if affects_all else self._changed_keys(records)
        # The latest change comes first, so that a failover does not wait for the creation of a large topic.
        self._unapplied = dict.fromkeys(keys) | self._unapplied
        if self._next_metadata_step is None:
            self._apply_next_partitions()

    def _free_buffers(self, topic_ids: set[bytes]) -> None:
        """Runs retention after holds have moved, because the writer of a bounded buffer is already using the room."""
        for partition in self._partitions_of(topic_ids):
            if partition.config.total_retention.has_size_limit:
                partition.retention.schedule()

    def _partitions_of(self, topic_ids: set[bytes]) -> list[Partition]:
        by_topic = self._partitions_by_topic
        return [partition for topic_id in sorted(topic_ids) for partition in by_topic.get(topic_id, {}).values()]

    def _update_schemas(self, state: ClusterState, topic_ids: Iterable[bytes]) -> None:
        for topic_id in topic_ids:
            if topic_id in self._topics and (stored := state.topics_by_id.get(topic_id)) is not None:
                self._topics[topic_id].schemas.update(stored.schema)
        for listener in list(self.schema_listeners):
            listener()

    def _apply_next_partitions(self) -> None:
        state = self.context.metadata
        self._next_metadata_step = None
        if self._stopping or not self._is_registered(state):
            return
        configs: dict[bytes, TopicConfig] = {}
        for key in list(islice(self._unapplied, PARTITIONS_PER_METADATA_STEP)):
            del self._unapplied[key]
            topic = state.topics_by_id.get(key[0])
            record = topic.partitions[key[1]] if topic is not None else None
            if topic is None or record is None:
                self._topics.pop(key[0], None)
                # Only an explicit deletion removes files. Metadata that merely lacks the topic may be outdated.
                self._remove(key, UnknownTopicOrPartition("The topic was deleted."), delete=key[0] in state.deleted)
            elif state.slot_of(record, self.context.broker_id) != self._slot:
                self._remove_reassigned(state, key, record)
            else:
                if topic.topic_id not in configs:
                    configs[topic.topic_id] = state.topic_config(topic)
                remote = _remote_state(state, topic, record.partition)
                endpoints, damage = _endpoints(state, record), state.damage(record)
                self._host(topic, Assignment(record, endpoints, configs[topic.topic_id], remote, damage))
        if self._unapplied:
            self._next_metadata_step = self.context.loop.call_soon(self._apply_next_partitions)
            return
        if not self._started:
            self._started = True
            self.removal.delete_stray_logs(state)
            self.context.spawn(self._run_periodic_tasks())
            self._when_opened.append(self.scrubber.start)
        self._notify_if_opened()

    def _is_registered(self, state: ClusterState) -> bool:
        """Returns whether the metadata names this process. Earlier leader epochs were meant for its predecessor."""
        actor = state.replica_actors.get((self.context.broker_id, self._slot))
        return actor is not None and actor.incarnation == self.context.incarnation

    def when_opened(self, callback: Callable[[], None]) -> None:
        """Calls `callback` as soon as the metadata is applied and no assigned log is waiting for its recovery."""
        if self._opening or self._unapplied:
            self._when_opened.append(callback)
        else:
            callback()

    def _all_keys(self, state: ClusterState) -> list[PartitionKey]:
        assigned = state.partitions_on(self.context.broker_id, self._slot)
        return list({**self.partitions, **{(topic.topic_id, record.partition): None for topic, record in assigned}})

    def _changed_keys(self, records: Sequence[Record]) -> list[PartitionKey]:
        keys: dict[PartitionKey, None] = {}
        topic_ids = set()
        broker_ids = set()
        for record in records:
            if isinstance(record, (PartitionRecord, RemotePointerRecord)):
                keys[record.topic_id, record.partition] = None
            elif isinstance(record, (ConfigRecord, RemoteLogRecord, RemoveTopicRecord)):
                topic_ids.add(record.topic_id)
            elif isinstance(record, ReplicaActorRecord):
                broker_ids.add(record.broker_id)
        keys.update((partition.key, None) for partition in self._partitions_of(topic_ids))
        for key, partition in self.partitions.items() if broker_ids else ():
            if broker_ids.intersection(partition.record.replicas):
                keys[key] = None
        return list(keys)

    def _update_throttle(self, bytes_per_s: int) -> None:
        context = self.context
        if bytes_per_s != (context.throttle.bytes_per_s if context.throttle else 0):
            context.throttle = TokenBucket(bytes_per_s, context.loop.time) if bytes_per_s else None

    def _host(self, topic: Topic, assignment: Assignment) -> None:
        key = topic.topic_id, assignment.record.partition
        if key in self.partitions:
            self.partitions[key].update(assignment)
            return
        directory = partition_directory(self.context.directory, topic.name, *key)
        closing = self.removal.keep(key)
        partition = self.partitions[key] = Partition(
            self.context,
            self.journals,
            self._controller,
            self._fetchers,
            self._remote_cache,
            self._topic_metadata(topic),
            directory,
            assignment,
            self._on_log_failure,
        )
        self._partitions_by_topic.setdefault(topic.topic_id, {})[key[1]] = partition
        task = partition.health.open(self.unclean_start, closing)
        self._opening[task] = None
        task.add_done_callback(self._opened)

    def _topic_metadata(self, topic: Topic) -> TopicMetadata:
        if topic.topic_id not in self._topics:
            schemas = SchemaHistory(topic.schema)
            # The operator's limits apply to clients, which cannot write to internal topics.
            limits = BrokerConfig.parse({}) if topic.name in INTERNAL_TOPICS else self.context.config
            validator = LogValidator(schemas, limits)
            self._topics[topic.topic_id] = TopicMetadata(topic.name, topic.topic_id, schemas, validator)
        return self._topics[topic.topic_id]

    def _opened(self, task: asyncio.Task[None]) -> None:
        del self._opening[task]
        self._notify_if_opened()

    def _notify_if_opened(self) -> None:
        if not self._opening and not self._unapplied and not self._stopping:
            callbacks, self._when_opened = self._when_opened, []
            for callback in callbacks:
                callback()

    def _remove_reassigned(self, state: ClusterState, key: PartitionKey, record: PartitionRecord) -> None:
        has_left_broker = self.context.broker_id not in record.replicas
        may_delete = has_left_broker and may_delete_removed_log(state, record)
        if has_left_broker and not may_delete and key in self.partitions:
            self.removal.delete_later(self.partitions[key])
        self._remove(key, NotLeaderOrFollower("The partition was reassigned."), delete=may_delete)

    def _remove(self, key: PartitionKey, error: RayQueueError, delete: bool) -> None:
        partition = self.partitions.pop(key, None)
        if partition is not None:
            del self._partitions_by_topic[key[0]][key[1]]
            if not self._partitions_by_topic[key[0]]:
                del self._partitions_by_topic[key[0]]
            self._cleaning.forget(partition)
            self.removal.close(partition, error, delete)

    # Retention and compaction

    async def _run_periodic_tasks(self) -> None:
        context = self.context
        while not self._stopping:
            await asyncio.sleep(context.config.log_retention_check_interval_ms / 1000)
            if not self._stopping:
                self.removal.delete_remaining_logs()
            if context.quarantines.all:
                await context.loop.run_in_executor(context.read_pool, self.removal.refresh_quarantines)
                self.removal.delete_quarantines_of_deleted_topics()
            for partition in await self._check_partitions():
                partition.retention.schedule()
            self._cleaning.start()
            self.journals.schedule_removal()
            if not self._opening:
                context.journal_replay.forget()

    async def clean_up(self) -> None:
        """Runs retention, compaction and compression without waiting for the interval, until they have finished."""
        due = await self._check_partitions()
        await asyncio.gather(*(partition.retention.catch_up_and_enforce() for partition in due))
        await self._cleaning.clean_now()
        await asyncio.gather(*(partition.compression.compress_now() for partition in self.partitions.values()))

    async def _check_partitions(self) -> list[Partition]:
        """Runs the periodic tasks of all partitions, and returns those that may have records to delete."""
        context = self.context
        partitions = list(self.partitions.values())
        due = []
        for start in range(0, len(partitions), PARTITIONS_PER_STEP):
            step = partitions[start : start + PARTITIONS_PER_STEP]
            for partition in step:
                partition.run_periodic_tasks()
            due += await context.loop.run_in_executor(context.read_pool, _retention_due, context, step)
        return due

    # Status and shutdown

    def problems(self) -> list[str]:
        """Describes each partition that has a problem, and each kept quarantine. Any thread may call this method."""
        partitions = list(self.partitions.values())
        problems = [f"{partition}: {problem}" for partition in partitions if (problem := partition.problem)]
        return problems + self.removal.kept_quarantines()

    def compression_failures(self) -> dict[str, str]:
        """Returns `ProcessReport.compression_failures`. Any thread may call this method."""
        partitions = list(self.partitions.values())
        failures = {one.topic.name: failure for one in partitions if (failure := one.compression.failure)}
        return dict(sorted(failures.items())[:MAX_REPORTED_FAILURES])

    def count_mapped_reads(self, reads: MappedReads) -> None:
        """Adds what a consumer has read from the files to the traffic of the topic, unless that has been deleted."""
        if (topic := self._topics.get(reads.topic_id)) is not None:
            # A client chooses these numbers, and must not be able to make the counters too large to encode.
            topic.traffic.records_out = (topic.traffic.records_out + reads.records) % COUNTER_MODULUS
            topic.traffic.bytes_out = (topic.traffic.bytes_out + reads.size) % COUNTER_MODULUS

    async def metrics(self) -> ReplicaMetrics:
        """Returns the counters, and describes the logs that this process leads according to the metadata."""
        broker_id = self.context.broker_id
        logs = []
        log_bytes = 0
        for number, partition in enumerate(list(self.partitions.values()), 1):
            if not number % PARTITIONS_PER_STEP:
                await asyncio.sleep(0)
            if (log := partition.log) is not None:
                log_bytes += log.stored_bytes
                if partition.record.leader == broker_id:
                    logs.append(partition.describe_log(log, ""))
        led = {description.topic_id for description in logs}
        traffic = {
            topic_id: topic.traffic
            for topic_id, topic in self._topics.items()
            if topic_id in led or topic.traffic.records_in or topic.traffic.records_out
        }
        return ReplicaMetrics(self.context.counters, traffic, logs, log_bytes)

    async def close(self) -> bool:
        """Stops serving and closes all logs. Returns whether every log was flushed, so that the next start is clean."""
        self._stopping = True
        error = NotLeaderOrFollower("The replica actor is shutting down.")
        closing = [partition.close(error, delete=False) for partition in self.partitions.values()]
        self.partitions.clear()
        self._partitions_by_topic.clear()
        self._fetchers.close()
        flushed = await asyncio.gather(*closing)
        await self.removal.wait_until_closed()
        if self._started:
            await self.journals.close()
        self.context.close()
        return self._started and all(flushed)


async def _run_steps(steps: Iterator[None], connection: ServerConnection) -> None:
    """Runs the steps of a request, and then lets its connection continue with the next request."""
    try:
        for _ in steps:
            await asyncio.sleep(0)
    finally:
        connection.resume_reading()


def _endpoints(state: ClusterState, record: PartitionRecord) -> dict[int, Endpoint]:
    endpoints = {}
    for broker_id in record.replicas:
        slot = state.slot_of(record, broker_id)
        actor = None if slot is None else state.replica_actors.get((broker_id, slot))
        if actor is not None:
            endpoints[broker_id] = Endpoint(broker_id, actor.host, actor.port, actor.incarnation)
    return endpoints


def _remote_state(state: ClusterState, topic: Topic, partition: int) -> RemoteState | None:
    remote = state.remote_logs.get(topic.topic_id)
    if remote is None:
        return None
    return RemoteState(remote.uri, topic.remote_pointer(partition), remote.is_read_only, remote.follows_owner)


def _retention_due(context: ReplicaContext, partitions: Iterable[Partition]) -> list[Partition]:
    """Returns the partitions that may have records to delete. This runs on the read pool and changes nothing."""
    due = []
    is_disk_low = cache(context.disk_space.is_low)
    for partition in partitions:
        log = partition.log
        if log is None or log.failed or log.start_offset == log.end_offset:
            continue
        try:
            expiry = partition.retention.find_deletion(log, is_disk_low())
            if expiry.offset > log.start_offset or (is_disk_low() and log.starts_within_segment):
                due.append(partition)
        except RayQueueError:
            due.append(partition)  # The partition repeats the check while it holds its lock, and handles the error.
    return due
