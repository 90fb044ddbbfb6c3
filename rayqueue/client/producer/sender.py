"""The sender, which moves batches from the accumulator to the partition leaders and handles the responses.

This module does no I/O. All methods run on the client's scheduler, except `on_append`, which runs on the thread that
calls `produce`. That thread sends the records itself if few requests are in flight, which saves a thread switch. If a
signal interrupts it, `recover` closes the connections and sends the unacknowledged batches again. The leader
recognizes them only if the producer is idempotent. Otherwise an interrupt can repeat records.

If the leader rejects a batch for one record, the sender halves it until only that call fails. It never splits a batch
that the log may have, or one of a transaction or of another fixed identity.
"""

# Decision: When a topic's id changes, a record fails if the producer saw the old topic after it had accepted that
#   record. Other records are partitioned again for the new topic, if it has the same schema.
# Reason: A producer learns of the new topic only when a request fails. It cannot distinguish a record that was produced
#   just before the deletion from one that was produced just after the creation, and the second must succeed.
# Cost: A record that waited for `linger.ms` during the deletion can reach the new topic.
#
# Decision: A producer without idempotence also splits a batch that the leader has rejected for one record.
# Reason: The other records are valid. Only one batch in flight would keep their order in every case, and that would
#   limit each partition to one batch for each round trip.
# Cost: They can follow the batches that were already in flight, as after any other retry of such a producer.

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter

import msgspec

from rayqueue.client.conversion.name_changes import outdated_names
from rayqueue.client.conversion.serialization import record_too_large
from rayqueue.client.metrics import Metrics, ProducerCounters, average, latency_metrics
from rayqueue.client.network.client import Channel, NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import ScheduledTask, Timer
from rayqueue.client.producer.accumulator import RecordAccumulator
from rayqueue.client.producer.batches import TablePart, TopicBatch
from rayqueue.client.producer.expiry import ExpiryWarnings
from rayqueue.client.producer.idempotence import NO_SEQUENCE, FixedIdentity, ProducerBatch, SequenceState
from rayqueue.client.producer.outages import OutageMonitor, count_records, explain, failing_queue_of
from rayqueue.client.producer.partition_queue import PartitionQueue
from rayqueue.client.producer.policy import MAX_GATHER_S, SendPolicy
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import OUTAGE_TIMEOUT_MS, ProducerConfig
from rayqueue.common.format.batch_header import NO_PRODUCER
from rayqueue.common.format.schema.schema_changes import SchemaCheck
from rayqueue.common.network.framing import Buffer, negotiate_version
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Empty
from rayqueue.common.protocol.controller import INIT_PRODUCER_ID, TopicInfo
from rayqueue.common.protocol.replica import (
    MAX_DECOMPRESSED_REQUEST_BYTES,
    NOTICE_CORRELATION_ID,
    PRODUCE,
    ProduceBatch,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)
from rayqueue.errors import (
    AuthenticationError,
    AuthorizationError,
    ClusterRolledBack,
    DeliveryTimeout,
    FencedLeaderEpoch,
    InvalidRecord,
    NotLeaderOrFollower,
    OutOfOrderSequence,
    ProducerFenced,
    RayQueueError,
    RecordTooLarge,
    RequestTimeout,
    SchemaMismatch,
    UnknownSchemaVersion,
    UnknownTopicOrPartition,
    from_code,
)

log = logging.getLogger("rayqueue.producer")

# The caller's thread sends a batch only up to this size, because signal handlers cannot flush the producer meanwhile.
MAX_CALLER_BYTES = 64 * 1024
# A leader may be frozen or unreachable while its connection is still open. Records that have waited this long make the
# sender check whether another replica has become the leader. It checks for an outage at the same interval.
LEADER_CHECK_S = 0.5
# A leader may have forgotten a producer that has written nothing for this long.
IDLE_PRODUCER_S = OUTAGE_TIMEOUT_MS / 1000
# With `acks=0`, the interval at which the sender checks whether the socket has accepted a request.
WRITE_CHECK_S = 0.001

# These errors suggest that the metadata is outdated. Only the metadata can show that a topic was deleted.
_STALE_METADATA_ERRORS = (NotLeaderOrFollower, FencedLeaderEpoch, UnknownTopicOrPartition, UnknownSchemaVersion)
# A single record can make the leader reject its whole batch with one of these errors.
_RECORD_ERRORS = (InvalidRecord, RecordTooLarge, SchemaMismatch)

_size_of = attrgetter("size")


class InFlightRequest(msgspec.Struct, eq=False):
    """A produce request with at most one batch for each partition. The sizes are in bytes.

    Attributes:
        is_full: Whether the request accepts no further batch.
    """

    connection: NodeConnection
    sent_at: float
    batches: list[tuple[PartitionQueue, ProducerBatch]] = []
    size: int = 0
    decompressed_size: int = 0
    is_full: bool = False

    def has_room_for(self, batch: ProducerBatch, max_size: int) -> bool:
        return (
            self.size + len(batch.message) <= max_size
            and self.decompressed_size + batch.decompressed_size <= MAX_DECOMPRESSED_REQUEST_BYTES
            and len(self.batches) < MAX_SHORT_LIST
        )


class Sender:
    """Sends the batches of one producer, and retries them until they succeed, fail or expire.

    With `delivery.timeout.ms`, a record expires at that age. Without it, a batch expires only two minutes after an
    attempt whose outcome is unknown, because a leader that has forgotten the producer would write it a second time.

    Args:
        config: The producer's settings.
        metadata: The client's metadata cache.
        accumulator: The records.
        expiry_warnings: Checks the timestamps of each batch.
        identity: A fixed identity, or None to request a producer id from the cluster.
        on_failure: Called with the error of a failed record if the producer has a fixed identity. It must fail all
            other records. The default is `abort`.

    Attributes:
        topics: The topics that the producer has used, by name.
        policy: Decides when pending records are sent.
        outages: Ends the waits that have stalled.
        error: The reason why the producer accepts no more records, or None.
        pause_error: The reason why the producer accepts no records at the moment, or None.
    """

    def __init__(
        self,
        config: ProducerConfig,
        metadata: ClusterMetadata,
        accumulator: RecordAccumulator,
        expiry_warnings: ExpiryWarnings,
        identity: FixedIdentity | None = None,
        on_failure: Callable[[RayQueueError], None] | None = None,
    ) -> None:
        self.topics: dict[str, ProducerTopic] = {}
        self.error: RayQueueError | None = None
        self.pause_error: RayQueueError | None = None
        self._on_failure = on_failure or self.abort
        self._counters = ProducerCounters()
        self._config = config
        self._metadata = metadata
        self._network = metadata.network
        self._scheduler = metadata.scheduler
        self._accumulator = accumulator
        self._expiry_warnings = expiry_warnings
        self._identity = identity
        self._producer_id, self._producer_epoch = NO_PRODUCER, 0
        self._producer_id_task: ScheduledTask[None] | None = None
        self._in_flight: dict[InFlightRequest, None] = {}
        self.policy = SendPolicy(config, accumulator, self._in_flight)
        self.outages = OutageMonitor(config, accumulator, self.topics)
        self._outlasts_outages = config.delivery_timeout_ms is None
        self._windows: dict[NodeConnection, int] = {}  # The number of further requests that each connection accepts.
        self._timer: Timer | None = None
        self._run_requested = False
        self._last_sent_at = self._last_leader_check = -math.inf
        metadata.ends_at_rollback = True
        metadata.add_listener(self._on_metadata)
        self._scheduler.on_recovery(self.recover)

    # Topics and producer ids

    async def add_topic(self, name: str) -> None:
        """Fetches the metadata of a topic, and a producer id if necessary, so that the topic can accept records."""
        info = await self._metadata.topic(name, auto_create=True)
        if self._config.enable_idempotence and self._identity is None and self._producer_id == NO_PRODUCER:
            await self._request_producer_id()
        topic = ProducerTopic(info, self._config, self._network.random, checks_records=self._identity is None)
        topic.schema_checked_at = self._scheduler.now()
        self._update_topic(topic, info)
        self.topics[name] = topic
        self._metadata.track(self.topics)

    async def _request_producer_id(self) -> None:
        response = await self._metadata.call_broker(INIT_PRODUCER_ID, Empty())
        self._producer_id, self._producer_epoch = response.producer_id, response.producer_epoch

    async def _replace_producer_id(self) -> None:
        try:
            await self._request_producer_id()
        except (AuthenticationError, AuthorizationError) as error:
            self._fail_without_access(error)
            return
        for queue in list(self._accumulator.ready):
            if queue.sequence.producer_id == NO_PRODUCER:
                queue.retry_at = 0.0  # After earlier failures, its backoff can outlast `delivery.timeout.ms`.
        self.request_run()

    def set_identity(self, identity: FixedIdentity) -> None:
        """Numbers all further batches under another identity. Every record must have an outcome."""
        self._identity = identity
        for topic in self.topics.values():
            for queue in topic.queues:
                queue.sequence = SequenceState(True, self._config.max_in_flight)
                _apply_identity(queue, identity)

    def _on_metadata(self) -> None:
        if isinstance(self._metadata.error, ClusterRolledBack):
            self._on_failure(self._metadata.error)
            self.abort(self._metadata.error)
        for name, topic in list(self.topics.items()):
            info = self._metadata.topics.get(name)
            if info is None or info.topic_id != topic.info.topic_id:
                self._replace_topic(topic, info)
            elif info is not topic.info:
                self._update_topic(topic, info)
        self.run()

    async def refresh_topic(self, name: str) -> None:
        """Fetches and applies the current metadata of a topic."""
        await self._metadata.refresh([name])
        self._on_metadata()

    def _update_topic(self, topic: ProducerTopic, info: TopicInfo) -> None:
        topic.update(info)
        topic.last_seen = self._scheduler.now()
        if topic.announced_version > topic.schemas.latest:  # The broker has applied less metadata than the leader.
            self._metadata.request_update()
        for number in range(len(topic.queues), len(info.partitions)):
            queue = PartitionQueue(topic, number)
            if self._identity is not None:
                _apply_identity(queue, self._identity)
            elif queue.sequence.idempotent:
                queue.sequence.set_producer_id(self._producer_id, self._producer_epoch)
            topic.queues.append(queue)
        for queue, partition in zip(topic.queues, info.partitions, strict=False):
            queue.leader_epoch = partition.leader_epoch
            if partition.leader_endpoint != queue.leader:
                queue.leader = partition.leader_endpoint
                queue.connection = None
                queue.retry_at = 0.0
                queue.failures = 0
                if queue.sequence.idempotent and queue.sequence.batches:
                    # The new leader recognizes duplicates, so there is no need to wait for the old one to respond.
                    for batch in queue.sequence.batches:
                        batch.request = None
                    self._accumulator.ready[queue] = None

    def _on_notice(self, response: ProduceResponse, _: Sequence[Buffer]) -> None:
        notice = response.notice
        for topic in self.topics.values():
            if notice is not None and notice.topic_id == topic.info.topic_id:
                self._on_announced_version(topic, notice.version)

    def _on_announced_version(self, topic: ProducerTopic, version: int) -> None:
        if version > max(topic.announced_version, topic.schemas.latest):
            topic.announced_version = version
            topic.schema_checked_at = -math.inf
            self._metadata.request_update()

    def _replace_topic(self, topic: ProducerTopic, info: TopicInfo | None) -> None:
        """Handles a topic that was deleted, and possibly created again.

        Records fail if the old topic still existed after they were produced. Later records may have been produced
        after the new topic was created, but before this producer noticed. They go to the new topic if it has the same
        schema, and are partitioned again.
        """
        old = topic.info
        error = UnknownTopicOrPartition(f"Topic {topic.name!r} was deleted before the records were acknowledged.")
        compatible = (
            info is not None
            and self._identity is None
            and info.schema == old.schema
            and (topic.partition_function is None or len(info.partitions) == len(old.partitions))
        )
        if not compatible:
            topic.error = error
            topic.open_batch = None
            del self.topics[topic.name]
            self._metadata.track(self.topics)
        for queue in topic.queues:
            for encoded in queue.sequence.batches:
                encoded.open_attempts = 0  # Whatever was written has been deleted with the topic.
        for batch in list(self._accumulator.incomplete):
            if batch.topic is topic and (not compatible or batch.created < topic.last_seen):
                self._fail(batch, error)
        for batch in list(self._accumulator.incomplete):
            if batch.topic is topic and batch.completed:  # Some of its records were joined with failed ones.
                self._fail(batch, error)
        self._accumulator.reset_topic(topic)
        self.policy.on_topic_replaced(topic)
        if compatible and info is not None:
            topic.announced_version = 0
            topic.notifier = None
            self._update_topic(topic, info)

    # Scheduling

    def on_append(self, batch: TopicBatch) -> None:
        """Arranges for a new topic batch to be sent. This method runs on the caller's thread, under the lock."""
        scheduler = self._scheduler
        if scheduler.busy:  # The caller is a signal handler or a finalizer that has interrupted the sender.
            self.policy.on_append(batch)
            self.request_run()
            return
        scheduler.busy = True
        self.policy.on_append(batch)
        now = batch.created
        pending = batch.topic.pending
        next_run = now + MAX_GATHER_S
        # Nothing is pending if a signal handler has produced another record, and has sent both.
        send_time = self.policy.send_time(batch.topic, now) if pending else next_run
        if now < send_time:
            next_run = min(next_run, send_time)
        elif len(self._in_flight) < self._config.max_in_flight or not self.policy.is_busy(now):
            is_small = sum(map(_size_of, pending)) <= MAX_CALLER_BYTES
            # Only an idempotent producer can repeat an interrupted request without the risk of a duplicate.
            if is_small and self._config.enable_idempotence:
                self._send_ready(now, in_caller=True)
            else:
                self.request_run()
        # Otherwise the connections are full, and the next response sends the batch.
        self._run_by(next_run)
        scheduler.busy = False

    def on_table(self, batch: TopicBatch, part: TablePart) -> None:
        """Works like `on_append` for a table that was added to an open batch."""
        if self.policy.on_table(batch, part, self._scheduler.now()):
            batch.topic.open_batch = None
            self.request_run()

    def on_wait(self, batch: TopicBatch) -> None:
        """Stops collecting records for a batch that a caller waits for. This method does not need the lock."""
        self._scheduler.call_soon(partial(self._expedite, batch))

    def _expedite(self, batch: TopicBatch) -> None:
        if not batch.queued and not batch.completed and self.policy.on_wait(batch.topic):
            self.run()

    def request_run(self) -> None:
        """Makes the scheduler call `run` soon."""
        if not self._run_requested:
            self._run_requested = True
            self._scheduler.call_soon(self.run)

    def _run_by(self, deadline: float) -> None:
        """Makes the scheduler call `run` at the deadline, unless the timer is set for an earlier time."""
        previous = self._timer
        if deadline >= (math.inf if previous is None else previous.deadline):
            return
        self._timer = self._scheduler.call_later(deadline - self._scheduler.now(), self.run)
        if previous is not None:
            previous.cancel()

    def run(self) -> None:
        """Expires old records, connects to leaders, sends what is ready, and sets the timer for the next run."""
        self._run_requested = False
        if self._scheduler.stopped:
            return
        accumulator = self._accumulator
        now = self._scheduler.now()
        if self._timer is not None and self._timer.deadline <= now:
            self._timer = None
        self._expire(now)
        self._send_ready(now)
        if accumulator.memory_waiters:
            accumulator.grant_memory()  # Sealed batches have returned their unused room.
        deadline = math.inf
        for queue in list(accumulator.ready):
            if queue.retry_at <= now:
                self._prepare(queue, now)
            if queue.retry_at > now:
                deadline = min(deadline, queue.retry_at)
        # The timer continues briefly after the last request, so that a steady caller never has to wake this thread.
        if self._in_flight or accumulator.ready or now - self._last_sent_at < MAX_GATHER_S:
            deadline = min(deadline, now + MAX_GATHER_S)
        self._run_by(deadline)

    def _expire(self, now: float) -> None:
        timeout = math.inf if self._outlasts_outages else self._config.outage_timeout_s
        for batch in list(self._accumulator.incomplete):
            if not batch.queued:
                continue  # The batch is still lingering, and every record gets at least one attempt.
            age = now - batch.created
            if age < timeout:
                if min(age, now - self._last_leader_check) >= LEADER_CHECK_S:
                    self._last_leader_check = now
                    self._on_delay(batch, now)
                return
            self._fail(
                batch,
                DeliveryTimeout(
                    f"Records for topic {batch.topic.name!r} were not acknowledged within delivery.timeout.ms="
                    f"{self._config.delivery_timeout_ms}. They may or may not have been written."
                    f"{explain(failing_queue_of(batch))}"
                ),
            )

    def _on_delay(self, oldest: TopicBatch, now: float) -> None:
        self._metadata.request_update()
        for queue in self.outages.queues():
            for batch in list(queue.sequence.batches):
                if self._is_unsafe_to_repeat(batch, now):
                    self._give_up(queue, batch)
        self.outages.wake_stalled_waiters(now)
        self.outages.warn(oldest, now)

    def _is_unsafe_to_repeat(self, batch: ProducerBatch, now: float) -> bool:
        return self._outlasts_outages and batch.has_unknown_outcome_since(now - self._config.outage_timeout_s)

    def _give_up(self, queue: PartitionQueue, batch: ProducerBatch) -> None:
        """Fails a batch whose outcome is unknown. The later batches of the partition keep waiting."""
        error = DeliveryTimeout(
            f"The producer has given up {count_records(batch.record_count)} for topic {queue.topic.name!r}, which may "
            f"or may not have been written. No acknowledgement arrived within {self._config.outage_timeout_s:g} s of "
            f"the request, and a later attempt could write a duplicate.{explain(queue)}"
        )
        error.__cause__ = queue.last_error
        log.warning("%s", error)
        self._on_error(queue, batch, error, False)
        self._accumulator.ready[queue] = None

    # Connections

    def _prepare(self, queue: PartitionQueue, now: float) -> None:
        """Requests the producer id, the leader or the connection that a partition lacks."""
        state = queue.sequence
        if state.idempotent and state.producer_id == NO_PRODUCER:
            if state.retired_id != self._producer_id:
                state.set_producer_id(self._producer_id, self._producer_epoch)
                self.request_run()
            else:
                if self._producer_id_task is None or self._producer_id_task.done:
                    self._producer_id_task = self._scheduler.spawn(self._replace_producer_id())
                self._back_off(queue, self._producer_id_task.last_error or queue.last_error, now)
        if queue.leader is None:
            self._back_off(queue, NotLeaderOrFollower("The partition has no leader. Run `rayqueue status`."), now)
            self._metadata.request_update()
        elif queue.connection is None:
            queue.connection = connection = self._network.connection(queue.leader, Channel.PRODUCE)
            if connection in self._windows:
                self.request_run()
            else:
                self._windows[connection] = 0
                connection.listen(PRODUCE, NOTICE_CORRELATION_ID, self._on_notice)
                connection.on_close(partial(self._on_disconnected, connection))
                connection.opened.add_done_callback(partial(self._on_connected, connection))

    def _on_connected(self, connection: NodeConnection) -> None:
        if not connection.ready:
            return
        try:
            negotiate_version(PRODUCE, connection.handshake)
        except RayQueueError as error:
            self._scheduler.call_soon(partial(connection.close, error))
            return
        limit = 1 if self._config.acks == 0 else min(self._config.max_in_flight, connection.handshake.max_in_flight)
        self._windows[connection] = max(1, limit)
        self.request_run()

    def _on_disconnected(self, connection: NodeConnection) -> None:
        for topic in self.topics.values():
            if topic.notifier is connection:
                topic.notifier = None
        if self._windows.pop(connection, None) is None:
            return
        now = self._scheduler.now()
        for topic in self.topics.values():
            for queue in topic.queues:
                if queue.connection is connection:
                    queue.connection = None
                    if queue in self._accumulator.ready:
                        self._back_off(queue, connection.error, now)
                        self._metadata.request_update()
        if isinstance(connection.error, AuthenticationError):
            self._fail_without_access(connection.error)
        self.request_run()

    def _back_off(self, queue: PartitionQueue, error: RayQueueError | None, now: float) -> None:
        queue.last_error = error
        if queue.retry_at <= now:
            queue.retry_at = now + self._network.backoff(queue.failures)
            queue.failures += 1

    # Requests

    def _send_ready(self, now: float, in_caller: bool = False) -> None:
        """Partitions the topic batches that are due, and sends as many requests as the connections accept.

        On the caller's thread, any exception may come from a signal handler. It is passed on, and only the scheduler
        fails records because of an exception.
        """
        accumulator = self._accumulator
        sent: dict[ProducerTopic, list[TopicBatch]] = {}
        for topic in list(accumulator.active_topics):
            if due := self.policy.release_due(topic, now):
                sent[topic] = due
            for batch in due:
                try:
                    if not batch.completed:  # The failure of an earlier batch has failed a whole transaction.
                        accumulator.enqueue(topic)
                except Exception as error:
                    if in_caller:
                        raise
                    self._fail(batch, _encoding_error(topic, error))
            # The topic is removed before the test, because a signal handler can add a batch at any time.
            del accumulator.active_topics[topic]
            if topic.pending:
                accumulator.active_topics[topic] = None
                self._run_by(self.policy.send_time(topic, now))
        self._send_requests(now, in_caller)
        if sent:
            self.policy.on_sent(sent, now, self._scheduler.now())

    def _send_requests(self, now: float, in_caller: bool) -> None:
        windows = self._windows
        ready = self._accumulator.ready
        while ready:
            requests: dict[NodeConnection, InFlightRequest] = {}
            for queue in list(ready):
                connection = queue.connection
                state = queue.sequence
                if not queue.slices and not state.batches:
                    ready.pop(queue, None)
                    continue
                if queue.retry_at > now:
                    continue
                if connection is None:
                    self.request_run()
                    continue
                request = requests.get(connection)
                if not windows.get(connection) or (request is not None and request.is_full):
                    continue
                if now - queue.acknowledged_at > IDLE_PRODUCER_S:
                    state.assume_forgotten()
                try:
                    encoded = state.next_batch(queue.build_batch)
                except Exception as error:
                    if in_caller or queue.slices[0].is_done:
                        raise
                    self._fail(queue.slices[0].batch, _encoding_error(queue.topic, error))
                    continue
                if encoded is None:
                    if state.idempotent and state.producer_id == NO_PRODUCER:
                        self.request_run()
                    else:
                        del ready[queue]  # The outcome of an earlier batch makes the partition ready again.
                    continue
                # The process may have been paused since `run` checked the batch.
                if encoded.open_attempts and self._is_unsafe_to_repeat(encoded, now):
                    if not in_caller:
                        self._give_up(queue, encoded)
                    self.request_run()
                    continue
                topic = queue.topic
                if encoded.schema_version < topic.schemas.latest and topic.is_outdated(encoded.schema_version):
                    if not in_caller:
                        self._convert(queue, encoded)
                    self.request_run()
                    continue
                size = len(encoded.message)
                if size > topic.max_message_size:
                    if not in_caller:
                        self._on_error(queue, encoded, _request_too_large(topic, size), False)
                    self.request_run()
                    continue
                if request is None:
                    request = requests[connection] = InFlightRequest(connection, now)
                elif not request.has_room_for(encoded, topic.max_request_size):
                    request.is_full = True  # This partition is the first in the next request.
                    continue
                encoded.request = request
                request.batches.append((queue, encoded))
                request.size += size
                request.decompressed_size += encoded.decompressed_size
                request.is_full = request.size >= topic.max_request_size
                del ready[queue]
                if queue.slices or len(state.batches) > 1:
                    ready[queue] = None
            if not requests:
                return
            for request in requests.values():
                self._send(request)

    def _convert(self, queue: PartitionQueue, batch: ProducerBatch) -> None:
        """Converts a batch that a leader has rejected as outdated, or would reject. `name_changes` has the rule."""
        try:
            queue.convert_batch(batch)
        except Exception as error:
            self._on_error(queue, batch, _encoding_error(queue.topic, error).with_traceback(None), False)

    def _send(self, request: InFlightRequest) -> None:
        config = self._config
        connection = request.connection
        counters = self._counters
        headers = []
        messages = []
        transactional_id = "" if self._identity is None else self._identity.transactional_id
        for queue, batch in request.batches:
            header = ProduceBatch(
                queue.topic_id,
                queue.partition,
                queue.leader_epoch,
                queue.sequence.producer_id,
                queue.sequence.epoch,
                batch.sequence,
                batch.record_count,
                batch.min_timestamp,
                batch.max_timestamp,
                batch.attributes,
                batch.crc,
                batch.schema_version,
            )
            if transactional_id:
                header.transactional_id = transactional_id
                header.adds_partition = True
            topic = queue.topic
            if topic.typed:
                header.schema_check = SchemaCheck.NAMES
                topic.notifier = connection
            headers.append(header)
            self._expiry_warnings.check(topic.name, topic.age_limit_ms, batch.min_timestamp, batch.max_timestamp)
            if not batch.open_attempts:
                batch.open_since = request.sent_at
            batch.open_attempts += 1
            counters.batches += 1
            counters.records += batch.record_count
            counters.bytes += len(batch.message)
            messages.append(batch.message)
        counters.requests += 1
        self._in_flight[request] = None
        self._windows[connection] -= 1
        self._last_sent_at = request.sent_at
        message = ProduceRequest(config.acks, config.request_timeout_ms, headers)
        if config.acks == 0:
            connection.send(PRODUCE, message, None, 0.0, messages)
            self._scheduler.call_soon(partial(self._check_written, request, 0, request.sent_at))
        else:
            on_response = partial(self._on_response, request)
            connection.send(PRODUCE, message, on_response, self._network.request_timeout, messages)

    def _check_written(self, request: InFlightRequest, delivered_bytes: int, progress_at: float) -> None:
        """Completes a request with `acks=0` once the socket has accepted it, so that `close` cannot discard it.

        The transport's `delivered_bytes` have had their value since `progress_at`.
        """
        connection = request.connection
        if connection.closed:
            self._on_response(request, connection.error, ())
        elif not connection.transport.unsent_bytes:
            self._on_response(request, ProduceResponse([ProduceResult(-1, -1)] * len(request.batches)), ())
        else:
            now = self._scheduler.now()
            if (delivered := connection.transport.delivered_bytes()) > delivered_bytes:
                progress_at = now
            elif now - progress_at > self._network.request_timeout:
                connection.close(RequestTimeout(f"{connection.address} did not accept a Produce request in time."))
            self._scheduler.call_later(WRITE_CHECK_S, partial(self._check_written, request, delivered, progress_at))

    # Responses

    def _on_response(
        self, request: InFlightRequest, response: ProduceResponse | RayQueueError, _: Sequence[Buffer]
    ) -> None:
        if request not in self._in_flight:
            return
        del self._in_flight[request]
        accumulator = self._accumulator
        connection = request.connection
        if not connection.closed:
            self._windows[connection] += 1
        if type(response) is ProduceResponse:
            counters = self._counters
            latency_s = self._scheduler.now() - request.sent_at
            counters.responses += 1
            counters.latency_sum_s += latency_s
            if latency_s > counters.latency_max_s:
                counters.latency_max_s = latency_s
            if response.throttle_ms:
                connection.throttle(response.throttle_ms / 1000)
        batches, request.batches = request.batches, []
        for number, (queue, batch) in enumerate(batches):
            if batch.request is not request:
                continue  # The batch has expired, or was sent to a new leader.
            if isinstance(response, RayQueueError):
                if not (connection.closed or isinstance(response, RequestTimeout)):
                    batch.open_attempts -= 1
                self._on_error(queue, batch, response, connection.closed)
            elif (result := response.results[number]).error:
                if not result.appended:
                    batch.open_attempts -= 1
                self._on_error(queue, batch, from_code(result.error, result.message), False)
            else:
                accumulator.complete(batch.slices, result.base_offset, result.timestamp, None)
                queue.sequence.acknowledge(batch)
                if not queue.sequence.idempotent:
                    self._fail_overtaken(queue, batch)
                queue.failures = 0
                queue.last_error = None
                queue.acknowledged_at = request.sent_at
                if request.sent_at > queue.topic.last_seen:
                    queue.topic.last_seen = request.sent_at
            if queue.slices or queue.sequence.batches:
                accumulator.ready[queue] = None
        if (accumulator.ready or accumulator.active_topics) and not connection.closed:
            if self._timer is None:
                self.request_run()
            self._send_ready(self._scheduler.now())

    def _fail_overtaken(self, queue: PartitionQueue, acknowledged: ProducerBatch) -> None:
        for batch in queue.sequence.overtaken_by(acknowledged):
            self._accumulator.complete(batch.slices, -1, -1, batch.final_error(outdated_names(queue.topic.name)))
            queue.sequence.fail(batch)

    def _on_error(self, queue: PartitionQueue, batch: ProducerBatch, error: RayQueueError, disconnected: bool) -> None:
        state = queue.sequence
        batch.request = None
        batch.has_wrong_version |= isinstance(error, UnknownSchemaVersion)
        is_stale = isinstance(error, _STALE_METADATA_ERRORS)
        is_temporary = error.retriable or is_stale or disconnected
        # An outdated batch is too large because of its new nulls, for which the buffer has no memory.
        exceeds_lowered_limit = isinstance(error, RecordTooLarge) and not queue.topic.is_outdated(batch.schema_version)
        if is_stale or exceeds_lowered_limit or isinstance(error, InvalidRecord):
            self._metadata.request_update()
        if isinstance(error, OutOfOrderSequence) and batch.sequence != NO_SEQUENCE:
            if not state.is_first_numbered(batch):
                return  # The batch is sent again after the earlier one that is missing.
            if self._identity is None and state.can_renumber(batch):
                state.renumber(batch)
                return
        elif isinstance(error, _RECORD_ERRORS):
            # A bad record must not fail the records of other calls, so the halves are sent again, as in KIP-126. That
            # needs a new epoch, and it would duplicate a batch that an earlier attempt has written.
            may_split = self._identity is None and not batch.open_attempts
            if may_split and _may_have_valid_part(queue, batch, error, exceeds_lowered_limit):
                self._counters.retried_records += batch.record_count
                queue.last_error = error
                queue.split_batch(batch)
                return
        elif is_temporary and batch.retries < self._config.retries:
            batch.retries += 1
            self._counters.retried_records += batch.record_count
            # A leader rejects the batches behind a failed one for their gap, which would hide the cause.
            cause = error if batch is state.batches[0] else queue.last_error or error
            self._back_off(queue, cause, self._scheduler.now())
            self.request_run()
            return
        self._accumulator.complete(batch.slices, -1, -1, batch.final_error(error))
        state.fail(batch, fenced=isinstance(error, ProducerFenced))
        if self._identity is not None:
            self._on_failure(error)

    @property
    def sent_batches(self) -> int:
        """The number of batches that have been sent, including retries."""
        return self._counters.batches

    @property
    def has_records(self) -> bool:
        """Whether any record has no outcome yet."""
        return bool(self._accumulator.incomplete)

    def metrics(self) -> Metrics:
        """Returns the result of `Producer.metrics`. This method does not need the lock."""
        counters = self._counters
        accumulator = self._accumulator
        return {
            "record-send-total": counters.records,
            "record-retry-total": counters.retried_records,
            "record-error-total": accumulator.failed_records,
            "byte-total": counters.bytes,
            "request-total": counters.requests,
            "batch-size-avg": average(counters.bytes, counters.batches),
            "records-per-request-avg": average(counters.records, counters.requests),
            **latency_metrics("request-latency", counters.latency_sum_s, counters.latency_max_s, counters.responses),
            "requests-in-flight": len(self._in_flight),
            "buffer-total-bytes": self._config.buffer_memory,
            "buffer-available-bytes": max(0, accumulator.available_memory),
            "waiting-threads": len(accumulator.memory_waiters),
            "connection-count": len(self._network.connections),
        }

    # Failures

    def _fail(self, batch: TopicBatch, error: RayQueueError) -> None:
        self._accumulator.fail(batch, error)
        if self._identity is not None:
            self._on_failure(error)

    def _fail_without_access(self, error: RayQueueError) -> None:
        """Fails the records of a client that can no longer log in or write. Later records are attempted again."""
        for batch in list(self._accumulator.incomplete):
            self._fail(batch, error)

    def reject_new_records(self, error: RayQueueError) -> None:
        """Makes further `produce` calls raise `error`. This method does not need the lock."""
        self.error = self.error or error
        self.policy.flush()

    def pause(self, error: RayQueueError | None) -> None:
        """Makes `produce` calls raise `error`, until this method is called with None."""
        self.pause_error = error
        self.policy.flush()

    def abort(self, error: RayQueueError) -> None:
        """Fails all records that have no outcome, and rejects new ones."""
        self.reject_new_records(error)
        self.fail_all(error)

    def fail_all(self, error: RayQueueError) -> None:
        """Fails all records that have no outcome."""
        for batch in list(self._accumulator.incomplete):
            self._accumulator.fail(batch, error)

    def recover(self) -> None:
        """Restores a consistent state after an interrupt. A connection may have sent only a part of a request."""
        connections, self._windows = self._windows, {}
        self._in_flight.clear()
        for connection in connections:
            connection.close()
        for topic in self.topics.values():
            for queue in topic.queues:
                queue.connection = None
        self._accumulator.recover(list(self.topics.values()))
        self._run_requested = False
        self.request_run()


def _may_have_valid_part(
    queue: PartitionQueue, batch: ProducerBatch, error: RayQueueError, exceeds_lowered_limit: bool
) -> bool:
    """Returns whether the leader may accept a part of a rejected batch that has a separate outcome."""
    if exceeds_lowered_limit:
        return batch.record_count > 1
    first, *others = batch.slices
    if not (others or first.batch.call_starts(first)):  # The records come from one call.
        return False
    if isinstance(error, InvalidRecord):
        return not queue.rejects_every_record(batch, error)
    if isinstance(error, SchemaMismatch) and queue.topic.is_outdated(batch.schema_version):
        return bool(others) or queue.can_convert_some_record(batch)
    # Only the leader validates all values of a table. Any other error of the schema applies to every single record of
    # a slice, which would then fail one at a time.
    return bool(others or first.batch.tables)


def _apply_identity(queue: PartitionQueue, identity: FixedIdentity) -> None:
    next_sequence = identity.next_sequences.get(queue.partition, 0)
    queue.sequence.set_producer_id(identity.producer_id, identity.producer_epoch, next_sequence)


def _request_too_large(topic: ProducerTopic, size: int) -> RecordTooLarge:
    """Returns the error for a batch that a server would not read, usually because its limit has been lowered."""
    limits = {"socket.request.max.bytes": topic.server_limits["socket.request.max.bytes"]}
    return record_too_large("a batch", size, topic.name, limits)


def _encoding_error(topic: ProducerTopic, error: Exception) -> RayQueueError:
    if isinstance(error, RayQueueError):
        return error
    log.error("Failed to encode records for topic %s", topic.name, exc_info=error)
    return RayQueueError(f"Failed to encode the records: {error!r}")
