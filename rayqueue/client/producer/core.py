"""The producer without I/O, which the blocking and the asyncio `Producer` share.

The methods that accept records run on the caller's thread and never wait. If they need metadata or memory, they raise
`WouldBlock`, and the public class waits in its own way. `rayqueue.producer.BaseProducer.produce` calls them for each
record that the open batch declines.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from datetime import date, datetime
from functools import partial
from numbers import Number
from types import NoneType
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.dict_columns import as_columns
from rayqueue.client.conversion.large_inputs import divide
from rayqueue.client.conversion.rows import TypedValue
from rayqueue.client.conversion.serialization import (
    Headers,
    header_pairs,
    make_serializer,
    record_too_large,
    split_by_size,
    timestamp_ms,
    to_bytes,
)
from rayqueue.client.conversion.table_converter import ConvertedTable
from rayqueue.client.network.client import copy_error
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, Operation, ScheduledTask
from rayqueue.client.producer.accumulator import RecordAccumulator
from rayqueue.client.producer.batches import ALL_ROWS, OnDelivery, TablePart, TopicBatch
from rayqueue.client.producer.expiry import ExpiryWarnings
from rayqueue.client.producer.futures import FutureContext
from rayqueue.client.producer.idempotence import FixedIdentity
from rayqueue.client.producer.outages import (
    LimitedWaiter,
    count_records,
    explain,
    failing_queue_of,
    is_pending,
    stall_error,
)
from rayqueue.client.producer.partitioner import Int64Array, key_to_bytes
from rayqueue.client.producer.sender import LEADER_CHECK_S, Sender
from rayqueue.client.producer.topic import ProducerTopic, Rules
from rayqueue.client.producer.transactions import TransactionManager
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.format.batch_header import HAS_TOMBSTONES, NO_PRODUCER, BatchLayout
from rayqueue.common.format.codec.types import HEADER_OVERHEAD, RECORD_OVERHEAD
from rayqueue.common.text.excerpts import excerpt, quoted
from rayqueue.common.util.instance_values import unpack_instance
from rayqueue.errors import (
    BrokerNotAvailable,
    BufferFull,
    ClientClosed,
    ConfigError,
    DeliveryTimeout,
    InvalidRecord,
    RayQueueError,
    RecordTooLarge,
    SchemaMismatch,
    SerializationError,
    UnknownTopicOrPartition,
)

log = logging.getLogger("rayqueue.producer")

# After its timeout, `close` waits this much longer for the callbacks of the records that it has failed.
CALLBACK_GRACE_S = 0.5
# `close` waits this long for the end of a transaction. After that, the transaction's timeout aborts it.
MAX_ABORT_WAIT_S = 3.0

# A caller has this long to append a batch whose memory it has waited for. It may have been interrupted or cancelled.
MEMORY_GRANT_S = 1.0

# The longest time that a call waits to learn whether the schema or the limit that has rejected its data is outdated.
SCHEMA_CHECK_S = 2.0
# A call waits at most this long for a schema that may have changed. The leader then still rejects outdated names.
SCHEMA_REFRESH_S = 0.5
# The shortest time between two such waits, unless a leader announces a new version.
SCHEMA_REFRESH_INTERVAL_S = 1.0

# These errors can result from outdated metadata, for example after `max.message.bytes` was raised.
_REJECTIONS = (InvalidRecord, RecordTooLarge, SchemaMismatch, SerializationError)
# Reading a value of these types does not change it.
_PLAIN_TYPES = (NoneType, str, bytes, bytearray, Number, date, np.ndarray, np.generic, pa.Table, pa.RecordBatch)

# The value, the key, the partition, the headers, the timestamp and the size for `RecordBuffer.append`.
PreparedRecord = tuple[Any, bytes | None, int | None, Any, int | None, int]


class WouldBlock(Exception):
    """Signals that a call must wait for metadata or for memory. The call has not accepted any record.

    Attributes:
        wait: Returns the operation that waits. It takes the timeout in seconds, and raises an error if that expires.
        resume: Repeats only the blocked step, so that a record is not serialized twice. It is None if the call has done
            nothing yet.
    """

    def __init__(
        self, wait: Callable[[float | None], Operation[None]], resume: Callable[[], Any] | None = None
    ) -> None:
        self.wait = wait
        self.resume = resume


class ProducerCore:
    """Validates and accepts records, and flushes and closes the producer.

    Args:
        config: The producer's settings.
        metadata: The client's metadata cache.
        lock: The reentrant lock that protects the client.
        context: The parts of the producer that its futures need.
        identity: A fixed identity, or None to request a producer id from the cluster. The owner of a fixed identity
            reports the failures and the expired records itself.

    Attributes:
        topics: The topics that accept records, by name.
        expiry_warnings: The warnings about records that were already older than their topic's retention.

    Raises:
        ConfigError: A serializer setting is invalid.
    """

    def __init__(
        self,
        config: ProducerConfig,
        metadata: ClusterMetadata,
        lock: AbstractContextManager[Any],
        context: FutureContext,
        identity: FixedIdentity | None = None,
    ) -> None:
        self.accumulator = RecordAccumulator(config, context.callbacks, context.failures.add)
        self.expiry_warnings = ExpiryWarnings(logs=identity is None)
        self._caller_reports_failures = False
        self._closing_error: DeliveryTimeout | None = None  # The report of a `close` whose wait has stalled.
        on_failure = None
        if config.transactional_id is not None:
            on_failure = self._fail_transaction
            identity = FixedIdentity(NO_PRODUCER, {})  # The transaction coordinator assigns the real one.
        if identity is not None:
            context.failures.stop_counting()  # A failed record fails the whole transaction or the whole write.
            config = config.with_delivery_timeout()
        self.sender = Sender(config, metadata, self.accumulator, self.expiry_warnings, identity, on_failure)
        self._transactions: TransactionManager | None = None
        if config.transactional_id is not None:
            self._transactions = TransactionManager(config, metadata, self.sender, partial(self.flush, None, False))
        self.topics = self.sender.topics
        self._config = config
        self._metadata = metadata
        self._scheduler = metadata.scheduler
        self._lock = lock
        self.context = replace(context, on_wait=self.sender.on_wait)
        self._serialize_key = make_serializer(config.key_serializer, "key")
        self._serialize_value = make_serializer(config.value_serializer, "value")
        self._topic_lookups: dict[str, ScheduledTask[None]] = {}
        self._aborted_records = 0
        self._scheduler.call_soon(self._watch_scheduler)

    def _fail_transaction(self, error: RayQueueError) -> None:
        assert self._transactions is not None
        self._transactions.fail(error)

    @property
    def transactions(self) -> TransactionManager:
        """The producer's transactions.

        Raises:
            ConfigError: The producer has no transactional id.
            ClientClosed: The producer is closed.
        """
        self.check_open()
        if self._transactions is None:
            raise ConfigError("Transactions need a producer with the setting transactional.id.")
        return self._transactions

    # Records

    def prepare_record(
        self,
        topic: ProducerTopic,
        value: Any,
        key: Any,
        partition: int | None,
        headers: Headers | None,
        timestamp: int | datetime | None,
        on_delivery: OnDelivery | None,
    ) -> PreparedRecord:
        """Validates and serializes the arguments of `Producer.produce`. `check_size` and `check_rules` follow.

        Raises:
            WouldBlock: The schema may be outdated.
        """
        if topic.typed:
            self._check_schema_is_current(topic)
        given = value
        validator = topic.row_validator
        try:
            size = RECORD_OVERHEAD
            if topic.typed:
                column_key, key = (key, None) if validator.schema.key_column else (None, key)
                value, value_size = validator.validate_record(value, column_key)
                size += value_size
                if value.is_tombstone and partition is None:
                    topic.check_tombstone_is_routable()
            else:
                if self._serialize_value is not None:
                    value = self._serialize_value(value)
                elif type(value) is not bytes:
                    value = to_bytes(value, "value")
                size += len(value or b"")
            if key is not None:
                key = to_bytes(key, "key") if self._serialize_key is None else self._serialize_key(key)
                size += len(key or b"")
            if headers is not None:
                headers = header_pairs(headers)
                for name, content in headers:
                    size += HEADER_OVERHEAD + len(name.encode()) + len(content or b"")
            if size > topic.max_record_size and topic.typed:
                size += validator.stored_size(given, value, value_size, topic.max_record_size) - value_size
        except _REJECTIONS as error:
            rules = validator.schema.version, topic.server_limits, topic.record_settings
            self._check_for_newer_metadata(topic, rules, given, error)
            raise
        if topic.partition_function is not None and partition is None:
            if topic.partition_column is None:
                partition = _call_partitioner(topic, key)
            else:
                partition = _call_partitioner(topic, value.row.get(topic.partition_column_in(validator.schema)))
        if on_delivery is not None:
            self._prepare_callback(on_delivery)
        if timestamp is not None:
            timestamp = timestamp_ms(timestamp)
        return value, key, partition, headers, timestamp, size

    def check_size(self, topic: ProducerTopic, size: int, resume: Callable[[], Any] | None = None) -> None:
        """Checks the size of a prepared record. It is a separate step, so that no serializer runs twice.

        Raises:
            WouldBlock: The record is too large. The wait raises `RecordTooLarge` unless the limits have changed.
        """
        if size > topic.max_record_size:
            limits = topic.server_limits | {"buffer.memory": self._config.buffer_memory}
            if size <= min(limits.values()):  # Only its batch is too large for the cluster.
                size += topic.metadata_size
            error = record_too_large("the record", size, topic.name, limits)
            raise WouldBlock(partial(self._wait_for_newer_rules, topic, topic.rules, error), resume)

    def check_rules(
        self, topic: ProducerTopic, lacks_key: bool, timestamp: int | None, resume: Callable[[], Any]
    ) -> None:
        """Checks the key and the timestamp of a prepared record, for which the leader would reject the whole batch.

        Raises:
            WouldBlock: The record breaks a rule. The wait raises `InvalidRecord` unless the settings have changed.
        """
        rules = topic.rules
        try:
            topic.check_record(lacks_key, timestamp)
        except InvalidRecord as error:
            raise WouldBlock(partial(self._wait_for_newer_rules, topic, rules, error), resume) from None

    def _prepare_callback(self, on_delivery: object) -> None:
        if not callable(on_delivery):
            raise TypeError(
                f"on_delivery must be a function that takes (error, metadata), not {excerpt(quoted(on_delivery))}."
            )
        if not self.context.callbacks.started and self.sender.error is None:
            self.context.callbacks.start()

    def _check_for_newer_metadata(self, topic: ProducerTopic, rules: Rules, data: Any, error: RayQueueError) -> None:
        """Refreshes the metadata after data was rejected, because the topic's schema or limits may have changed.

        Raises:
            WouldBlock: The caller should wait for the metadata, and convert the data again if `rules` are outdated.
        """
        self._config.add_cluster_to(error)
        depends_on_settings = isinstance(error, (InvalidRecord, RecordTooLarge))
        depends_on_rules = depends_on_settings or (topic.typed and isinstance(error, SchemaMismatch))
        has_own_serializer = callable(self._config.key_serializer) or callable(self._config.value_serializer)
        if depends_on_rules and _can_be_read_again(data, was_serialized=depends_on_settings and has_own_serializer):
            raise WouldBlock(partial(self._wait_for_newer_rules, topic, rules, error))
        self._scheduler.call_soon(self._metadata.request_update)

    async def _wait_for_newer_rules(
        self, topic: ProducerTopic, rules: Rules, error: RayQueueError, timeout: float | None
    ) -> None:
        """Returns if the topic has other rules now, and raises `error` otherwise."""
        if topic.rules == rules:
            await self._wait_for_schema(topic, SCHEMA_CHECK_S, timeout)
        if topic.rules == rules:
            raise error

    def _check_schema_is_current(self, topic: ProducerTopic) -> None:
        """Makes a write wait for the schema if a leader has announced a new version, or if no leader would have.

        Raises:
            WouldBlock: The caller should wait for the schema before it converts its data.
        """
        is_outdated = topic.announced_version > topic.schemas.latest
        # A producer that has records is already connecting, and must not slow down during a failover.
        may_have_missed_notice = topic.notifier is None and not self.accumulator.incomplete
        if not (is_outdated or may_have_missed_notice):
            return
        if self._scheduler.now() - topic.schema_checked_at >= SCHEMA_REFRESH_INTERVAL_S:
            raise WouldBlock(partial(self._refresh_schema, topic))

    async def _refresh_schema(self, topic: ProducerTopic, timeout: float | None) -> None:
        await self._wait_for_schema(topic, SCHEMA_REFRESH_S, timeout)
        topic.schema_checked_at = self._scheduler.now()

    async def _wait_for_schema(self, topic: ProducerTopic, limit: float, timeout: float | None) -> None:
        """Fetches the metadata of a topic, and waits until the smaller of two times has passed, in seconds."""
        if self.topics.get(topic.name) is topic:
            lookup = self._look_up(topic.name)
            if lookup.last_error is None:  # During an outage, the call continues without waiting.
                await self._scheduler.wait(lookup, min(limit, math.inf if timeout is None else timeout))

    def append(self, batch: TopicBatch, result: Any = None) -> Any:
        """Adds a new topic batch to the accumulator, and returns `result`.

        Raises:
            WouldBlock: The buffer is full.
            RayQueueError: The producer is closed or has no open transaction, or the topic was deleted.
        """
        sender = self.sender
        accumulator = self.accumulator
        try:
            with self._lock:
                error = sender.error or sender.pause_error or batch.topic.error
                accepted = error is None and accumulator.append(batch, self._scheduler.now())
                if accepted:
                    sender.on_append(batch)
        except BaseException:
            # If the interrupt has left `TaskScheduler.busy` set, the scheduler recovers before it runs the sender.
            self._scheduler.call_soon(sender.run)
            raise
        if error is not None:
            self._config.add_cluster_to(error)
            raise copy_error(error)
        if not accepted:
            raise WouldBlock(partial(self._wait_for_memory, batch), partial(self.append, batch, result))
        return result

    def add_table(self, part: TablePart) -> TopicBatch | None:
        """Adds a small table to the open batch, and returns that batch. After None, the table needs a new one."""
        sender = self.sender
        if not part.is_small:
            return None
        with self._lock:
            batch = None if sender.error or sender.pause_error else self.accumulator.add_table(part)
            if batch is not None:
                sender.on_table(batch, part)
        return batch

    @contextmanager
    def failing_in_future(self, batch: TopicBatch, accepted_rows: int) -> Iterator[None]:
        """Makes an error of the block the outcome of a batch that the block has failed to append.

        A call must not raise an error after it has accepted an earlier part of its table, which may still be written.
        The exception is a stalled wait for memory, whose error has the number of `accepted_rows` before this batch.
        """
        try:
            yield
        except RayQueueError as error:
            if is_pending(error):
                raise self.stalled_table_error(accepted_rows) from error.__cause__
            self.context.failures.add(batch, batch.reject(error))
            self.fail_transaction_soon(error)

    def stalled_table_error(self, accepted_rows: int) -> DeliveryTimeout:
        """Returns the error of a `produce_batch` call that an outage has stopped after some rows."""
        advice = (
            f"The producer has accepted the first {accepted_rows} rows of this call. They can still arrive, because it "
            f"keeps trying until it is closed. To continue, send the data from row {accepted_rows} on."
        )
        error = stall_error(self._config, self.sender.outages.failing_queue(), advice)
        error.accepted_rows = accepted_rows
        return error

    def fail_transaction_soon(self, error: RayQueueError) -> None:
        """Prevents the commit of the open transaction, if there is one. This method is safe in any thread."""
        if self._transactions is not None:
            self._scheduler.call_soon(partial(self._transactions.fail, error))

    async def _wait_for_memory(self, batch: TopicBatch, timeout: float | None) -> None:
        """Returns when the batch has its memory, so that the caller's next `append` does not wait."""
        accumulator = self.accumulator
        waiter: Future[None] = Future()
        accumulator.memory_waiters[waiter] = batch
        try:
            self.sender.run()  # Open batches stop lingering and return their unused memory while a caller waits.
            if timeout is None:
                await self._wait_unless_buffer_stalls(waiter)
            elif not await self._scheduler.wait(waiter, timeout):
                raise BufferFull(
                    f"The buffer (buffer.memory={self._config.buffer_memory}) stayed full for max.block.ms="
                    f"{self._config.max_block_ms}. The brokers are unavailable or slower than the producer. Run "
                    "`rayqueue status`, produce more slowly, or raise these settings."
                    f"{explain(self.sender.outages.failing_queue())}"
                )
        except BaseException:
            accumulator.memory_waiters.pop(waiter, None)
            accumulator.revoke_memory(batch)
            raise
        self._scheduler.call_later(MEMORY_GRANT_S, partial(accumulator.revoke_memory, batch))

    async def _wait_unless_buffer_stalls(self, waiter: Future[None]) -> None:
        outages = self.sender.outages
        started = self._scheduler.now()
        while not await self._scheduler.wait(waiter, LEADER_CHECK_S):
            if outages.has_buffer_stalled(started, self._scheduler.now()):
                raise stall_error(self._config, outages.failing_queue())

    # Tables. These methods do not take the lock, so they can run on any thread.

    def prepare_table(
        self,
        topic: ProducerTopic,
        data: Any,
        key_column: str | None,
        partition: int | None,
        default_partition: int | None = None,
    ) -> list[TablePart]:
        """Converts and routes data in memory. The caller passes each part to `add_table`, or else to `append`.

        Large data is converted in parts. The parts without keys go to one partition, so that they keep their order.

        Raises:
            WouldBlock: The data does not match the schema, which may be outdated.
        """
        rules = topic.rules
        try:
            tables = _convert_parts(topic, data, key_column)
        except _REJECTIONS as error:
            self._check_for_newer_metadata(topic, rules, data, error)
            raise
        parts: list[TablePart] = []
        for table in tables:
            if parts and default_partition is None:
                default_partition = partition_without_keys(parts)
            parts += self._route(_part_of_converted(topic, table), partition, default_partition)
        return parts

    def convert_table(
        self, topic: ProducerTopic, data: Any, key_column: str | None, inherited: pa.Table | None = None
    ) -> pa.RecordBatch:
        """Converts data to one record batch for `route_table`. See `TableConverter.convert`."""
        rules = topic.rules
        try:
            return topic.convert_table(data, key_column, inherited)
        except _REJECTIONS as error:
            self._check_for_newer_metadata(topic, rules, data, error)
            raise

    def route_table(self, topic: ProducerTopic, table: pa.RecordBatch, partition: int | None) -> list[TablePart]:
        """Returns the parts of a result of `convert_table`. Without a partition, the partitioner chooses."""
        return self._route(_part_of_table(topic, table), partition, None)

    def split_table(
        self, topic: ProducerTopic, table: pa.RecordBatch, destination: int | Int64Array | None
    ) -> list[TablePart]:
        """Works like `route_table` for a caller that has chosen the `TablePart.destination`."""
        return self._split(_part_of_table(topic, table), destination)

    def _route(self, whole: TablePart, partition: int | None, default_partition: int | None) -> list[TablePart]:
        """Chooses the destination of some rows. If no row has a key, a `default_partition` replaces the partitioner."""
        topic, layout = whole.topic, whole.layout
        if partition is not None or not whole.count:
            return self._split(whole, partition)
        if layout.attributes & HAS_TOMBSTONES:
            topic.check_tombstone_is_routable()
        if topic.partition_function is not None:
            if (keys := topic.keys_of(topic.read(whole.source, layout))) is None:
                return self._split(whole, _call_partitioner(topic, None))
            return self._split(whole, np.array([_call_partitioner(topic, key) for key in keys.to_pylist()], np.int64))
        if topic.partitioner.uses_keys and topic.has_keys(whole.source, layout, whole.count):
            return self._split(whole, None)
        whole.any_partition = default_partition is None
        return self._split(whole, topic.partitioner.next_partition() if whole.any_partition else default_partition)

    def _split(self, whole: TablePart, destination: int | Int64Array | None) -> list[TablePart]:
        """Returns the table with its destination if it fits into `buffer.memory`, and otherwise its parts."""
        topic, layout = whole.topic, whole.layout
        memory = self._config.buffer_memory
        whole.destination = destination
        if not whole.count:
            return []
        if whole.size <= memory:
            whole.copy_if_small()
            return [whole]
        parts = []
        start = 0
        for rows in split_by_size(topic.read(whole.source, layout), memory // 4):
            end = start + rows.num_rows
            part = TablePart(topic, layout, rows, min(topic.size_of(rows), memory), rows.num_rows)
            part.destination = destination[start:end] if isinstance(destination, np.ndarray) else destination
            part.any_partition = whole.any_partition
            parts.append(part)
            start = end
        return parts

    # Metadata

    def find_topic(self, name: str, partition: Any = None) -> tuple[ProducerTopic, int | None]:
        """Returns a topic, and the validated number of the partition that the caller chose, or None.

        Raises:
            WouldBlock: The topic or the partition is not in the cached metadata, or the schema may be outdated.
        """
        if not isinstance(name, str):
            raise TypeError(
                f"The topic must be a str, not {type(name).__name__}. The arguments are produce(topic, value, key)."
            )
        if partition is not None:
            if isinstance(partition, bool) or not isinstance(partition, (int, np.integer)) or partition < 0:
                raise UnknownTopicOrPartition(
                    f"partition must be a non-negative integer or None, not {quoted(partition)}."
                )
            partition = int(partition)
        self.check_open()
        topic = self.topics.get(name)
        if topic is None or (partition or 0) >= topic.partition_count:
            raise WouldBlock(partial(self._wait_for_metadata, name, partition or 0))
        if topic.typed:
            self._check_schema_is_current(topic)
        return topic, partition

    async def refresh_topic(self, name: str) -> None:
        """Fetches the metadata of a known topic. Unlike a lookup that is running, it reflects every earlier change."""
        await self._metadata.with_default_timeout(self.sender.refresh_topic(name))

    def _look_up(self, name: str) -> ScheduledTask[None]:
        """Returns the running request for the metadata of a topic, and starts it if there is none."""
        lookup = self._topic_lookups.get(name)
        if lookup is None:
            operation = self.sender.refresh_topic(name) if name in self.topics else self.sender.add_topic(name)
            lookup = self._topic_lookups[name] = self._scheduler.start(operation)
            lookup.add_done_callback(partial(self._topic_lookups.pop, name))
        return lookup

    async def _wait_for_metadata(self, name: str, partition: int, timeout: float | None) -> None:
        """Waits for a lookup that all callers share. It outlives them, so a retry with `max.block.ms=0` can succeed."""
        topic = self.topics.get(name)
        if topic is not None and partition < topic.partition_count:
            return
        lookup = self._look_up(name)
        if not await self._scheduler.wait(lookup, timeout):
            cause = lookup.last_error or BrokerNotAvailable("Run `rayqueue status` to check the cluster.")
            raise type(cause)(
                f"Failed to fetch the metadata of topic {name!r} within max.block.ms={self._config.max_block_ms}. "
                f"{cause}"
            ) from cause.__cause__
        if isinstance(lookup.error, RayQueueError):
            raise copy_error(lookup.error)
        lookup.result()
        topic = self.topics.get(name)
        if topic is not None and partition >= topic.partition_count:
            raise topic.unknown_partition(partition)

    # Flushing and closing

    async def flush(self, timeout: float | None, wait_for_callbacks: bool = True) -> int:
        """Sends all records immediately, waits for their outcomes, and returns how many have none after the timeout.

        Raises:
            DeliveryTimeout: The wait has no timeout, and has stalled.
        """
        started = self._scheduler.now()
        deadline = math.inf if timeout is None else started + timeout
        self.sender.policy.flush()
        batches = list(self.accumulator.incomplete)
        self.sender.run()
        for batch in batches:
            if batch.is_done(ALL_ROWS):
                continue
            done: Future[None] = Future()
            wake: Callable[[], object] = partial(done.set_result, None)
            if timeout is None:
                wake = LimitedWaiter(wake, started)
            batch.waiters[wake] = ALL_ROWS
            try:
                if not await self._wait_until(done, deadline):
                    return sum(batch.count - batch.completed for batch in batches)
            finally:
                batch.waiters.pop(wake, None)
            if not batch.is_done(ALL_ROWS):
                raise stall_error(self._config, failing_queue_of(batch))
        if wait_for_callbacks:
            await self._wait_for_callbacks(deadline)
        return 0

    async def _wait_for_callbacks(self, deadline: float) -> None:
        if self.context.callbacks.started:
            done: Future[None] = Future()
            self.context.callbacks.submit(partial(self._scheduler.call_soon, partial(done.set_result, None)))
            await self._wait_until(done, deadline)

    async def _wait_until(self, future: Future[None], deadline: float) -> bool:
        return await self._scheduler.wait(future, None if deadline == math.inf else deadline - self._scheduler.now())

    def check_open(self) -> None:
        """Raises an error if the producer accepts no more records."""
        if self.sender.error is not None:
            raise copy_error(self.sender.error)

    def reject_new_records(self) -> None:
        """Starts closing the producer. This method is safe in any thread and in signal handlers."""
        self.sender.reject_new_records(ClientClosed("The producer is closed. Create a new one."))

    async def flush_before_close(self, timeout: float | None, wait_for_callbacks: bool = True) -> int:
        """Works like `flush`, but leaves the report of a stalled wait to `take_failure`. `close` must follow."""
        try:
            return await self.flush(timeout, wait_for_callbacks)
        except DeliveryTimeout as stall:
            outages = self.sender.outages
            was_sent = any(batch.open_attempts for queue in outages.queues() for batch in queue.sequence.batches)
            outcome = "Some of them may have been written." if was_sent else "None of them was written."
            self._closing_error = DeliveryTimeout(
                f"No acknowledgement has arrived for {self._config.outage_timeout_s:g} s, so the producer has closed "
                f"and has given up {count_records(self.accumulator.undelivered())}. {outcome} To wait longer, pass a "
                f"timeout to close().{explain(outages.failing_queue())}"
            )
            self._closing_error.__cause__ = stall.__cause__
            return self.accumulator.undelivered()

    async def close(self, timeout: float | None, wait_for_callbacks: bool = True, caller_reports: bool = False) -> int:
        """Flushes, fails the remaining records, stops the client, and returns the number of those records.

        If the operation is cancelled, it fails the remaining records immediately. The producer logs the unnoticed
        failures, unless the operation completes and `caller_reports` them with `take_failure`.
        """
        deadline = math.inf if timeout is None else self._scheduler.now() + timeout
        self.reject_new_records()
        try:
            if self._transactions is not None:
                limit = MAX_ABORT_WAIT_S if timeout is None else min(MAX_ABORT_WAIT_S, timeout + CALLBACK_GRACE_S)
                await self._transactions.close(limit)
            await self.flush_before_close(timeout, wait_for_callbacks=False)
            self._abort()
            if wait_for_callbacks:
                await self._wait_for_callbacks(deadline + CALLBACK_GRACE_S)
            self._caller_reports_failures |= caller_reports
        finally:
            self._scheduler.stop()
        return self._aborted_records

    def take_failure(self) -> RayQueueError | None:
        """Returns the error for `flush` or `close` to raise, or None. It reports each failure only once."""
        unnoticed = self.context.failures.take_error()
        closing_error, self._closing_error = self._closing_error, None
        if closing_error is None:
            return unnoticed
        if unnoticed is not None:
            closing_error.args = (f"{closing_error}\nOther records had failed before. {unnoticed}",)
        self._config.add_cluster_to(closing_error)
        return closing_error

    async def flush_at_exit(self) -> None:
        """Flushes when the process exits. After a timeout, it closes the producer so that the exit waits only once."""
        if await self.flush(self._config.request_timeout_ms / 1000):
            await self.close(0)

    async def close_abandoned(self) -> None:
        """Closes a producer that was garbage collected or is still open when the process exits."""
        await self.close(self._config.request_timeout_ms / 1000)

    def _abort(self) -> None:
        self.context.failures.stop_counting()  # The result of `close` and the log cover the remaining records.
        self.reject_new_records()
        self.topics.clear()
        undelivered = self.accumulator.undelivered()
        if undelivered:
            self._aborted_records += undelivered
            log.error(
                "Closed a producer with %d undelivered records, which may or may not have been written", undelivered
            )
            self.sender.abort(ClientClosed("The producer was closed before the record was acknowledged."))

    def _watch_scheduler(self) -> None:
        """Gives every record an outcome when the scheduler stops for any reason, because that cancels all tasks."""
        task = self._scheduler.start(self._scheduler.wait(Future(), None))
        task.add_done_callback(self._on_stopped)

    def _on_stopped(self) -> None:
        self._abort()
        if not self._caller_reports_failures and (error := self.context.failures.as_error()) is not None:
            log.error("%s: %s", type(error).__name__, error)


def _part_of_converted(topic: ProducerTopic, table: ConvertedTable) -> TablePart:
    layout = BatchLayout(table.schema.version, table.attributes)
    size = max(1, table.message_size - topic.metadata_size)
    return TablePart(topic, layout, table.content, size, table.count, records=table.records)


def _part_of_table(topic: ProducerTopic, table: pa.RecordBatch) -> TablePart:
    return TablePart(topic, topic.layout_of(table), table, topic.size_of(table), table.num_rows)


def _convert_parts(topic: ProducerTopic, data: Any, key_column: str | None) -> list[ConvertedTable]:
    """Converts all parts of the data, so that an invalid row is rejected before any row is sent."""
    tables: list[ConvertedTable] = []
    try:
        copy = topic.copy_unchanged(data, key_column)
        if copy is None and (encoded := topic.encode_rows(data, key_column)) is not None:
            return [encoded]
        for table in [copy] if copy else (topic.convert_data(part, key_column) for part in divide(as_columns(data))):
            if topic.checks_records:
                topic.check_converted(table)
            tables.append(table)
    except _REJECTIONS as error:
        if tables:
            first_row = sum(table.count for table in tables)
            error.args = (
                f"{error} (The error is in the part of the data that starts at row {first_row}. "
                "Other row numbers count from there.)",
            )
        raise
    except pa.ArrowException as error:
        raise SchemaMismatch(
            f"Arrow cannot convert the data for topic {topic.name!r}: {error}. If a column has more than 2 GiB, pass "
            "fewer rows in each call."
        ) from error
    return tables


def has_key(topic: ProducerTopic, record: PreparedRecord, given_value: Any) -> bool:
    """Returns whether a prepared record has a key, either as an argument or in the key column of its row."""
    value, key, *_ = record
    if not (topic.typed and value.schema.key_column):
        return key is not None
    # The extension encodes a row only if it has the current names, and only None as a null.
    row = value.row if isinstance(value, TypedValue) else unpack_instance(given_value)
    return row.get(value.schema.key_column) is not None


def partition_without_keys(parts: list[TablePart]) -> int | None:
    """Returns the partition that the partitioner has chosen for a table without keys, or None if there is none."""
    for part in parts:
        if part.any_partition:
            assert isinstance(part.destination, int)
            return part.destination
    return None


def _can_be_read_again(data: Any, was_serialized: bool) -> bool:
    """Returns whether a second conversion finds the same data. The first one may have consumed a stream.

    With `was_serialized`, a function of the user has received the data. It can consume any object that is not plain
    data. For example, a second call of `lambda upload: upload.file.read()` returns an empty value.
    """
    remaining = [data]
    seen = set()
    while remaining:
        original = remaining.pop()
        value = original if was_serialized else unpack_instance(original)
        if isinstance(value, (Mapping, list, tuple)) and not isinstance(value, pa.Scalar):
            if id(original) not in seen:
                seen.add(id(original))
                remaining += value.values() if isinstance(value, Mapping) else value
        elif was_serialized:
            if not isinstance(value, _PLAIN_TYPES):
                return False
        elif isinstance(value, Iterator) or (hasattr(value, "__arrow_c_stream__") and not hasattr(value, "__len__")):
            return False
    return True


def _call_partitioner(topic: ProducerTopic, key: Any) -> int:
    assert topic.partition_function is not None
    try:
        partition = topic.partition_function(key_to_bytes(key), topic.partition_count)
    except Exception as error:
        raise RayQueueError(f"The partitioner raised {type(error).__name__}: {error}") from error
    if not isinstance(partition, (int, np.integer)) or not 0 <= partition < topic.partition_count:
        raise UnknownTopicOrPartition(
            f"The partitioner returned {quoted(partition)}, but topic {topic.name!r} has partitions 0 to "
            f"{topic.partition_count - 1}."
        )
    return int(partition)
