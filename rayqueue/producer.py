"""The blocking `Producer`."""

from __future__ import annotations

import logging
import time
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any

from rayqueue.client.arguments import timeout_seconds
from rayqueue.client.consumer.core import ConsumerCore, parse_offsets
from rayqueue.client.conversion.exports import open_stream
from rayqueue.client.conversion.serialization import Headers, make_serializer
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.client.network.drivers import Driver
from rayqueue.client.network.scheduler import Operation
from rayqueue.client.producer.batches import OnDelivery, QueuedTable, TablePart, TopicBatch
from rayqueue.client.producer.core import PreparedRecord, ProducerCore, WouldBlock, has_key
from rayqueue.client.producer.futures import BatchFuture, FutureContext, RecordFuture
from rayqueue.client.producer.idempotence import FixedIdentity
from rayqueue.client.producer.outages import is_pending
from rayqueue.client.producer.table_stream import TableStream
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.client.producer.transactions import TransactionManager
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.config.environment import with_environment
from rayqueue.common.config.settings import merge
from rayqueue.common.format.codec import RecordBuffer
from rayqueue.common.format.schema.schema_changes import UNTYPED_VERSION
from rayqueue.common.protocol.groups import TRANSACTION_MARK
from rayqueue.common.util.clock import monotonic_s
from rayqueue.consumer import Consumer
from rayqueue.errors import ClientClosed, ConfigError, RayQueueError
from rayqueue.types import ConsumerGroupMetadata, Duration, TopicPartition

log = logging.getLogger("rayqueue.producer")


# The time that a `with` block waits for the flush after Ctrl-C or a cancellation.
INTERRUPTED_FLUSH_S = 3.0


class BaseProducer[DriverT: Driver](ABC):
    """The record path, the settings and the life cycle that the blocking and the asyncio producer share."""

    _driver: DriverT
    _core: ProducerCore
    _topics: dict[str, ProducerTopic]
    _future_type: type[RecordFuture]

    def __init__(self, config: Mapping[str, Any] | None = None, **settings: Any) -> None:
        self._settings = with_environment(merge(config, settings))
        self._config = ProducerConfig.parse(self._settings)
        # An invalid serializer must be rejected before the driver starts a thread.
        make_serializer(self._config.key_serializer, "key")
        make_serializer(self._config.value_serializer, "value")
        if self._config.idempotence_lost:
            log.warning(
                "The producer is not idempotent because of %s, so retries may duplicate or reorder records. Omit "
                "that setting, or set enable.idempotence=False to silence this warning.",
                self._config.idempotence_lost,
            )
        self._open()

    @abstractmethod
    def _open(self) -> None:
        """Creates the driver and the core."""

    @abstractmethod
    def _call(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Makes a call of the core, and handles or raises `WouldBlock`."""

    def _reopen_after_fork(self) -> None:
        """Gives a forked child its own connections and producer id. The inherited records belong to the parent."""
        driver = self._driver
        if driver.forked:
            with driver.lock:
                if driver is self._driver and self._core.sender.error is None:
                    self._open()

    def produce(
        self,
        topic: str,
        value: Any = None,
        key: Any = None,
        partition: int | None = None,
        headers: Headers | None = None,
        timestamp: int | datetime | None = None,
        on_delivery: OnDelivery | None = None,
    ) -> RecordFuture:
        """Queues one record for sending and returns without waiting for the acknowledgement.

        The producer copies the arguments, so you can modify them after the call returns. `send` is an alias of this
        method.

        If a schema change gives a name another meaning, the producer converts its unacknowledged records again. A
        record fails with `SchemaMismatch` instead if its value is no longer available: the name was a former, dropped
        or metadata name, or the new field has another type. It also fails if the name belongs to the key column or to
        `partition.by`.

        Args:
            topic: The name of the topic.
            value: For an untyped topic, `bytes`, `str` (encoded as UTF-8), `None`, or any object that
                `value.serializer` accepts. For a typed topic, a dict from column name to value, or an instance of a
                dataclass, a Pydantic model or a `msgspec.Struct`. The value of a tensor or list column can be a NumPy
                array or a CPU tensor. In both kinds of topic, `None` is a tombstone.
            key: `bytes`, `str`, `None`, or any object that `key.serializer` accepts. Records with the same key go to
                the same partition. A topic with a key column takes the key from the value, so only a tombstone needs
                this argument there.
            partition: The partition to write to. By default the partitioner chooses it.
            headers: A dict or a list of pairs. Names are `str`, and values are `bytes` or `str`.
            timestamp: Milliseconds since the epoch, or a `datetime`. A naive `datetime` is in local time. The default
                is the current time. The producer logs a warning, once for each topic, if the timestamp is older than
                the topic's `retention.ms`.
            on_delivery: A function that the producer calls as `on_delivery(error, metadata)` on its callback thread.
                `error` is `None` on success. After an error, `metadata.offset` is -1.

        Returns:
            A future for the record's `RecordMetadata`. Delivery errors are raised by its `result` method.

        Raises:
            UnknownTopicOrPartition: The topic or the partition does not exist.
            RecordTooLarge: The record exceeds the topic's `max.message.bytes`.
            InvalidRecord: The topic is compacted and the record has no key, or the timestamp is too far from the
                producer's clock (`InvalidTimestamp`). In a transaction, the future gets this error instead.
            SerializationError: The key or the value cannot be converted to bytes.
            SchemaMismatch: The value does not match the schema of a typed topic.
            BufferFull: The buffer (`buffer.memory`) stayed full for `max.block.ms`.
            BrokerNotAvailable: No broker could be reached within `max.block.ms`.
            RequestTimeout: The topic's metadata did not arrive within `max.block.ms`.
        """
        # This method is not part of the core, because one more call for each record would cost a tenth of the
        # throughput. The asyncio producer wraps it in a coroutine.
        try:
            state = self._topics[topic]
        except KeyError, TypeError:
            state = None
        if state is None or (
            partition is not None and (type(partition) is not int or not 0 <= partition < state.partition_count)
        ):
            self._reopen_after_fork()
            state, partition = self._call(self._core.find_topic, topic, partition)
        # Most records need only this step. `client.producer.accumulator` explains why it needs no lock. The last
        # condition and the buffer decline each record that may break a rule of the leader.
        if (
            state.accepts_arguments
            and (batch := state.open_batch) is not None
            and (records := batch.records) is not None
            and (on_delivery is None or batch.context.callbacks.started)
            and (
                key is not None
                or not batch.requires_key
                or (type(value) is dict and value.get(batch.key_column) is not None)
            )
        ):
            stored = value if (writer := state.row_writer) is None else writer.encode(value)
            row = records.append(stored, key, partition, headers, timestamp, on_delivery, state.max_record_size)
            if row >= 0:
                return self._future_type(batch, row)

        try:
            record = self._core.prepare_record(state, value, key, partition, headers, timestamp, on_delivery)
        except WouldBlock:
            record = self._call(
                self._core.prepare_record, state, value, key, partition, headers, timestamp, on_delivery
            )
        lacks_key = state.requires_key and not has_key(state, record, value)
        return self._append_record(state, record, on_delivery, lacks_key)

    def _append_record(
        self, state: ProducerTopic, record: PreparedRecord, on_delivery: OnDelivery | None, lacks_key: bool
    ) -> RecordFuture:
        """Adds a record that needed Python code to the open batch, or to a new one."""
        value, key, partition, headers, timestamp, size = record
        records = None if (batch := state.open_batch) is None else batch.records
        is_usual_time = timestamp is None or (
            records is not None and records.timestamps_start <= timestamp < records.timestamps_stop
        )
        if size > state.max_record_size or lacks_key or not is_usual_time:
            resume = partial(self._append_record, state, record, on_delivery, lacks_key)
            self._call(self._core.check_size, state, size, resume)
            if state.checks_records:
                self._call(self._core.check_rules, state, lacks_key, timestamp, resume)
        future_type = self._future_type
        version = value.schema.version if state.typed else UNTYPED_VERSION
        while (batch := state.open_batch) is not None and (records := batch.records) is not None:
            if batch.schema_version != version:
                break
            row = records.append(value, key, partition, headers, timestamp, on_delivery, size, size)
            if row >= 0:
                return future_type(batch, row)
            with self._driver.lock:
                if not self._core.accumulator.reserve(batch, size) and state.open_batch is batch:
                    break
        records = RecordBuffer(size, state.typed)
        row = records.append(value, key, partition, headers, timestamp, on_delivery, size, size)
        assert row == 0
        batch = TopicBatch(state, self._core.context, records, size, 1, records, version)
        return self._call(self._core.append, batch, future_type(batch, row))

    # The operations behind the transaction methods of both producers

    def _transactions(self) -> TransactionManager:
        self._reopen_after_fork()
        return self._core.transactions

    def _sending_offsets(
        self, offsets: Any, group: ConsumerGroupMetadata | str, timeout: Duration | None, only_if_changed: bool = False
    ) -> Operation[None]:
        if isinstance(group, str):
            group = ConsumerGroupMetadata(group)
        if not isinstance(group, ConsumerGroupMetadata):
            raise ConfigError(
                f"Expected the result of consumer.consumer_group_metadata() or a group id, not {group!r}."
            )
        parsed = parse_offsets(None, group.positions if offsets is None else offsets) or []
        return self._transactions().send_offsets(parsed, group, timeout_seconds(timeout), only_if_changed)

    async def _ending_block(self, consumer: ConsumerCore | None, group: ConsumerGroupMetadata | None) -> None:
        """Commits a block. The mark keeps its offsets from expiring, after which the loop would repeat its results."""
        if group is not None:
            marked = [
                TopicPartition(tp.topic, tp.partition, tp.offset, tp.metadata or TRANSACTION_MARK, tp.leader_epoch)
                for tp in group.positions
            ]
            await self._sending_offsets(marked, group, None, only_if_changed=True)
        await self._transactions().commit(None)
        if consumer is not None and group is not None:
            consumer.report_success(group.positions)

    async def _aborting_block(
        self, transactions: TransactionManager, block: object, consumer: ConsumerCore | None, cause: BaseException
    ) -> None:
        """Aborts the transaction of a block. Only an error that stops the producer replaces the block's own."""
        if consumer is not None:
            consumer.report_failure(cause)
        try:
            await transactions.abort_block(block, None if isinstance(cause, Exception) else INTERRUPTED_FLUSH_S)
        except RayQueueError as error:
            if isinstance(cause, Exception) and not error.retriable:
                raise
            log.warning("Failed to abort the transaction of %r: %s", transactions.transactional_id, error)

    @contextmanager
    def _leaving_block(self, kind: type[BaseException] | None) -> Iterator[float | None]:
        """Surrounds the `close` at the end of a `with` block, and yields its timeout.

        Args:
            kind: The type of the exception that has ended the block, or None. No delivery error replaces it.
        """
        try:
            yield None if kind is None or issubclass(kind, Exception) else INTERRUPTED_FLUSH_S
        except RayQueueError as error:
            if kind is None:
                raise
            log.error("%s: %s", type(error).__name__, error)

    def _raise_failure(self) -> None:
        """Ends `flush` or `close` with the failures that the application has not noticed."""
        if not self._driver.forked and (error := self._core.take_failure()) is not None:
            raise error

    def metrics(self) -> dict[str, float | None]:
        """Returns the producer's metrics by name, without waiting. You can also call it after `close`.

        The names are those of Kafka's Java client. Totals, averages and maxima cover the producer's whole life. An
        average or a maximum is `None` until it has a value.

        | Name | Meaning |
        |---|---|
        | `record-send-total` | Records sent, including retries. |
        | `record-retry-total` | Records that were retried after an error. |
        | `record-error-total` | Records that were accepted and then failed. |
        | `byte-total` | Bytes of the batches sent, after compression. |
        | `request-total` | Produce requests sent. |
        | `batch-size-avg` | Bytes in a batch for one partition. |
        | `records-per-request-avg` | Records in a request. |
        | `request-latency-avg`, `request-latency-max` | Time from a request to its response, in milliseconds. |
        | `requests-in-flight` | Requests that await a response. |
        | `buffer-total-bytes`, `buffer-available-bytes` | The size of `buffer.memory`, and its unused part. |
        | `waiting-threads` | Calls that wait for buffer memory. |
        | `connection-count` | Connections to the cluster. |
        """
        self._reopen_after_fork()
        return self._core.sender.metrics()

    def __len__(self) -> int:
        """Returns the number of records that have been neither acknowledged nor failed."""
        return 0 if self._driver.forked else self._core.accumulator.undelivered()

    def __bool__(self) -> bool:
        """Returns `True`, even if `len` is 0."""
        return True

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._settings,)

    def __repr__(self) -> str:
        state = "" if self._core.sender.error is None else "closed, "
        acks = "all" if self._config.acks == -1 else self._config.acks
        return f"<Producer {state}to {self._config.bootstrap_servers}, acks={acks}>"


class Producer(BaseProducer[BlockingDriver]):
    """Writes records to topics.

    By default the producer is idempotent and waits for all in-sync replicas (`acks=all`). It retries failed requests
    without creating duplicates or changing the order of records (KIP-98).

    A producer is thread-safe. It connects when you produce the first record. Use it in a `with` block or call `close`.
    If it is garbage collected or the process exits first, it delivers its records for at most `request.timeout.ms`,
    and then fails the remaining ones and logs their number.

    During an outage, records wait in the buffer without a limit, unless you set `delivery.timeout.ms`. Only a record
    whose request got no response fails, after two minutes. A call that waits without a timeout raises `DeliveryTimeout`
    once the outage has lasted for two minutes of that wait.

    `flush`, `close` and the end of a `with` block raise the delivery error if a record has failed unnoticed. That is
    the case unless the record has a callback, you have inspected its future, or it belongs to a transaction.

    `len(producer)` is the number of records that have no outcome yet. You can pickle a producer, which copies only its
    settings, and you can keep using it in a forked child. Only the parent sends the records from before the fork.

    If the leader rejects one record, the producer sends the other records of its batch again. In a transaction, the
    rejection fails all records instead. With `acks=0`, the whole batch is lost. Without idempotence, the records can
    follow later ones, unless `max.in.flight` is 1.

    If a topic is deleted, its undelivered records fail with `UnknownTopicOrPartition`. Records that still wait for
    `linger.ms` can reach a new topic of the same name, so call `flush` before you delete a topic.

    Ctrl-C interrupts any wait and leaves the producer usable. An interrupted `produce` may or may not have accepted its
    record. If Ctrl-C ends a `with` block, the producer waits three seconds for its records.

    Args:
        config: Producer settings by their dotted Kafka names, such as `{"linger.ms": 5}`.
        **settings: The same settings as keyword arguments, such as `linger_ms=5`.

    Raises:
        ConfigError: A setting is unknown, is invalid, or contradicts another setting.
    """

    _identity: FixedIdentity | None = None

    def _open(self) -> None:
        driver = BlockingDriver(self._config, "rayqueue-producer")
        callbacks = driver.callbacks
        with driver.lock:
            context = FutureContext(callbacks, driver.check_can_wait)
            core = ProducerCore(self._config, driver.metadata, driver.lock, context, identity=self._identity)
        driver.manage(self, core.close_abandoned, core.flush_at_exit)
        driver.on_fork(core.topics.clear)  # `produce` checks for a fork when it does not find its topic.
        self._core = core
        self._topics = core.topics
        self._future_type = RecordFuture
        self._driver = driver

    send = BaseProducer.produce

    def produce_batch(
        self, topic: str, data: Any, key_column: str | None = None, partition: int | None = None
    ) -> BatchFuture:
        """Queues a table of records for sending and returns without waiting for the acknowledgements.

        Each row becomes one record. Rows with a key go to the key's partition. If no row has a key, the whole table
        goes to one partition, and the next table goes to the next partition. Records from earlier calls stay ahead of
        these rows.

        The producer converts each value to its column's type without changing it, or rejects the table. The page
        "Values and types" of the reference has the rules.

        You can modify the data as soon as the call returns, including a NumPy array that an Arrow column wraps.

        A table can have any size, and all of its rows are validated before the first one is sent. If it fits into
        `buffer.memory` and into 256 MiB, it is accepted as a whole or not at all. A larger one is accepted in parts,
        and the call waits for the earlier parts without the limit of `max.block.ms`.

        A stream, such as a `pyarrow.RecordBatchReader`, is sent like one large table, but the call reads and validates
        one batch at a time. It returns when the stream has ended. If the stream or a row fails before that, the call
        waits for the earlier rows, and raises an error that states how many were written. The open transaction can
        then only be aborted.

        While a write of at least 64 KiB to many partitions is in flight, the producer collects further rows for at most
        one second. It also collects tables that follow each other quickly, for at most 250 ms or until you wait for a
        result. It collects up to half of `buffer.memory`, and at most 32 MiB. `flush` ends both waits.

        A row counts with its size in Arrow, so a null in a column of a fixed size is as large as a value. If such a
        column is often null, give it the type `bytes` or set `compression.type`.

        Args:
            topic: The name of the topic.
            data: A `pyarrow.Table`, `pyarrow.RecordBatch`, `pandas.DataFrame`, dict of lists or of any library's
                arrays, list of dicts or of class instances, or any object with the Arrow stream interface.
                For a typed topic, it has the topic's columns, and
                optionally the metadata columns `key` (binary), `headers` (map of string to binary) and `tombstone`
                (bool). For an untyped topic, it has a `value` column and optionally `key` and `headers`. The metadata
                columns `topic`, `partition`, `offset` and `timestamp_type` are ignored, and `timestamp` sets the record
                timestamps. If a typed topic has a column with such a name, the metadata column has a leading
                underscore. Serializers apply only to a list of dicts. The further dimensions of a NumPy array become
                nested lists.
            key_column: For an untyped topic, the column to use as the key instead of `key`.
            partition: The partition for all rows, regardless of their keys. By default the partitioner chooses.

        Returns:
            One future for the whole table.

        Raises:
            SchemaMismatch: A column is missing, is unknown, or cannot be cast without loss.
            SerializationError: A key, value or timestamp cannot be converted.
            RecordTooLarge: A row exceeds the topic's `max.message.bytes`.
            InvalidRecord: A row lacks a key or has an invalid timestamp, as in `produce`.
            UnknownTopicOrPartition: The topic or the partition does not exist.
            BufferFull: The buffer (`buffer.memory`) stayed full for `max.block.ms`.
            DeliveryTimeout: With `is_pending`, an outage has lasted for two minutes while the call waited for earlier
                parts. The first `accepted_rows` rows can still arrive, and the others are not sent.
            RayQueueError: The reader of a stream has raised an error, which is the cause of this one, or rows of the
                stream were not delivered.
        """
        self._reopen_after_fork()
        state, partition = self._call(self._core.find_topic, topic, partition)
        reader = open_stream(data)
        if reader is not None:
            with reader:
                return self._append_stream(TableStream(self._core, state, reader, key_column, partition))
        parts = self._call(self._core.prepare_table, state, data, key_column, partition)
        return BatchFuture(topic, self._append_parts(parts))

    def _append_stream(self, stream: TableStream) -> BatchFuture:
        """Queues all batches of a stream. After an error, it waits until the number of written rows is known."""
        try:
            while (table := stream.read()) is not None:
                stream.add(self._append_parts(self._call(stream.prepare, table), stream.accepted_rows))
        except RayQueueError as error:
            if is_pending(error):
                raise
            with stream.reporting_stall():
                stream.future(BatchFuture).result()
            raise stream.fail(error) from error.__cause__
        return stream.future(BatchFuture)

    def _append_parts(self, parts: list[TablePart], accepted_rows: int = 0) -> list[QueuedTable]:
        """Queues the parts of a table that the core has prepared. The call may have `accepted_rows` before."""
        core = self._core
        queued = []
        for part in parts:
            if (batch := core.add_table(part)) is None:
                batch = TopicBatch.of_table(part, core.context)
                # Once a part has been accepted, `BufferFull` would be misleading. Only an outage ends the wait.
                with core.failing_in_future(batch, accepted_rows) if accepted_rows else nullcontext():
                    batch.partition_if_large()
                    self._call(core.append, batch, bounded=not accepted_rows)
            queued.append((batch, part))
            accepted_rows += part.count
        return queued

    def _call(self, call: Callable[..., Any], *arguments: Any, bounded: bool = True) -> Any:
        """Makes a call of the core. If it would block, waits for at most `max.block.ms` in total, and resumes it."""
        deadline = None
        while True:
            try:
                return call(*arguments)
            except WouldBlock as blocked:
                wait = blocked.wait
            deadline = deadline or monotonic_s() + self._config.max_block_ms / 1000
            self._driver.run(wait(max(0.0, deadline - monotonic_s()) if bounded else None))

    def init_transactions(self, timeout: Duration | None = None) -> None:
        """Prepares a producer with a `transactional.id` for transactions (KIP-98). Further calls have no effect.

        The call fences the previous producer with the same id, and waits until its transaction has been aborted or has
        finished committing.

        An error of a transaction method tells you what to do. If its `retriable` attribute is true, repeat the call.
        After `TransactionAbortable`, abort the transaction. After any other error, close the producer.

        Args:
            timeout: The maximum time to wait, in seconds. The default is `max.block.ms`.

        Raises:
            ConfigError: The producer has no `transactional.id`.
            InvalidTransactionTimeout: `transaction.timeout.ms` exceeds the cluster's limit.
            RequestTimeout: The time ran out. Repeat the call.
        """
        self._driver.run(self._transactions().initialize(timeout_seconds(timeout)))

    def begin_transaction(self) -> None:
        """Opens a transaction. The producer accepts records only while one is open.

        Raises:
            InvalidTransactionState: The producer is not initialized, or its last transaction has not ended.
        """
        self._driver.run(self._transactions().begin())

    def send_offsets_to_transaction(
        self, offsets: Any, group_metadata: ConsumerGroupMetadata | str, timeout: Duration | None = None
    ) -> None:
        """Adds a group's offsets to the transaction, so that they are committed together with its records (KIP-447).

        Args:
            offsets: The offset of the next record to read in each partition, as a dict from partition to offset or as
                a list of `TopicPartition` objects. `None` selects `group_metadata.positions`.
            group_metadata: The result of `Consumer.consumer_group_metadata`, or the id of a group without members.
            timeout: The maximum time to wait, in seconds. The default is `max.block.ms`.

        Raises:
            TransactionAbortable: The offsets were not added, for example because the consumer has lost a partition.
        """
        self._driver.run(self._sending_offsets(offsets, group_metadata, timeout))

    def commit_transaction(self, timeout: Duration | None = None) -> None:
        """Flushes the producer, and commits the records and offsets of the transaction.

        When the call returns, readers with `read_committed` can see the outcome in every partition that is available
        and has no older open transaction.

        Args:
            timeout: The maximum time to wait, in seconds. The default is `max.block.ms`.

        Raises:
            TransactionAbortable: A record has failed, or the transaction has exceeded `transaction.timeout.ms`.
            RequestTimeout: The records were not acknowledged in time. Repeat the call, or abort the transaction.
            CommitTimeout: The outcome is not known yet. Repeat the call to learn it.
            CommitOutcomeUnknown: The producer was fenced before it learned the outcome.
            ProducerFenced: Another producer has taken over the transactional id, and has aborted the transaction.
        """
        self._driver.run(self._transactions().commit(timeout_seconds(timeout)))

    def abort_transaction(self, timeout: Duration | None = None) -> None:
        """Aborts the transaction, so that readers with `read_committed` never see its records.

        Records that have not been acknowledged fail with `TransactionAborted`. If you have added a consumer's records
        to the transaction, call its `seek_to_committed` to read them again.

        Args:
            timeout: The maximum time to wait, in seconds. The default is `max.block.ms`.

        Raises:
            RequestTimeout: The time ran out. The abort continues in the background.
            InvalidTransactionState: The commit has already been requested.
            ProducerFenced: Another producer has taken over the transactional id, and has aborted the transaction.
        """
        self._driver.run(self._transactions().abort(timeout_seconds(timeout)))

    @contextmanager
    def transaction(self, consumer: Consumer | None = None) -> Iterator[None]:
        """Runs a `with` block in a transaction. The end of the block commits it, and an exception aborts it.

        The first block calls `init_transactions` if you have not. The block raises the errors of `commit_transaction`.
        After `TransactionAbortable`, it has already aborted the transaction, so you can start the next block.
        With a consumer, you can also start the next block after an error whose `retriable` is true.

        ```python
        with producer.transaction(consumer):
            table = consumer.consume_arrow()
            producer.produce_batch("out", transform(table))
        ```

        Args:
            consumer: A consumer whose positions at the end of the block are committed with the transaction. After any
                error, it seeks back to its group's offsets. It must have `enable.auto.commit=False`. The offsets that
                a block commits never expire.
        """
        transactions = self._transactions()
        block = object()
        core = None if consumer is None else consumer._core
        try:
            self._driver.run(transactions.initialize_and_begin(block, rewinds=consumer is not None))
            yield
            group = None if consumer is None else consumer.consumer_group_metadata()
            self._driver.run(self._ending_block(core, group))
        except BaseException as error:
            try:
                # If the outcome of the commit is unknown, the consumer waits for it before it reads on.
                if consumer is not None and not transactions.is_open_outside(block):
                    with suppress(ClientClosed):
                        consumer.seek_to_committed()
            finally:
                with suppress(ClientClosed):
                    self._driver.run(self._aborting_block(transactions, block, core, error))
            raise

    def flush(self, timeout: Duration | None = None) -> int:
        """Sends all buffered records and waits for their acknowledgements and callbacks.

        You can call it in a delivery callback, where it neither waits for other callbacks nor raises the errors of
        failed records, and in a signal handler. If the handler has interrupted the producer while it was sending, the
        call starts the flush without waiting.

        Args:
            timeout: The maximum time to wait, in seconds. With `None` or a negative value, the call waits until an
                outage has lasted for two minutes, or for `delivery.timeout.ms` if you have set it.

        Returns:
            The number of records that are still in flight.

        Raises:
            DeliveryTimeout: With `is_pending`, an outage has ended the wait. The producer keeps trying.
            RayQueueError: A record has failed that had no callback and whose future you have not inspected. The error
                has the type of the delivery error, and each failure is raised once.
        """
        return self._finish(self._core.flush, timeout_seconds(timeout))

    def poll(self, timeout: Duration = 0) -> int:
        """Returns 0. It exists for compatibility with confluent-kafka, where it runs the callbacks.

        With a timeout, the call sleeps for a millisecond if records are in flight. A loop that polls until they have
        been delivered would otherwise never let the I/O thread run under gevent or eventlet.
        """
        if timeout and timeout_seconds(timeout) != 0 and len(self):
            time.sleep(0.001)
        return 0

    def close(self, timeout: Duration | None = None) -> int:
        """Flushes the producer and closes its connections. Further calls have no effect.

        An open transaction is aborted. Ctrl-C ends the wait like an expired timeout. In callbacks and signal handlers,
        the rules of `flush` apply.

        Args:
            timeout: The maximum time to wait for the flush, in seconds. With `None`, the limit of `flush` applies.

        Returns:
            The number of records that were not delivered within the timeout. Their futures fail with `ClientClosed`,
                which is also a `DeliveryTimeout` if the record may have been written.

        Raises:
            DeliveryTimeout: An outage has ended a wait without a timeout. The producer has given up its records.
            RayQueueError: A record has failed unnoticed, as in `flush`. The producer is closed in either case.
        """
        seconds = timeout_seconds(timeout)
        self._core.reject_new_records()
        return self._finish(partial(self._core.close, caller_reports=self._can_raise_failures), seconds)

    @property
    def _can_raise_failures(self) -> bool:
        """False in a callback, whose error would only be logged, and for a caller that cannot wait for the outcomes."""
        return self._driver.can_wait and not self._driver.callbacks.is_current

    def _finish(self, method: Callable[[float | None, bool], Operation[int]], timeout: float | None) -> int:
        """Runs the core's `flush` or `close`, and waits for it unless that would deadlock."""
        driver = self._driver
        if driver.forked or driver.scheduler.stopped:
            undelivered = len(self)
        elif not driver.can_wait:
            driver.submit(method(timeout, not driver.callbacks.is_current))
            undelivered = len(self)
        else:
            try:
                undelivered = driver.run(method(timeout, not driver.callbacks.is_current))
            except ClientClosed:  # A concurrent `close` has given every record its outcome.
                undelivered = 0
        if self._can_raise_failures:
            self._raise_failure()
        return undelivered

    def __enter__(self) -> Producer:
        self._core.check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Flushes and closes the producer. After Ctrl-C, it waits at most three seconds for the flush.

        Raises:
            RayQueueError: The block has ended normally, and `close` has raised this error. After an exception in the
                block, the producer logs the error instead.
        """
        with self._leaving_block(kind) as timeout:
            self.close(timeout)

    def __del__(self) -> None:
        if hasattr(self, "_driver") and self._core.sender.error is None and (undelivered := len(self)):
            warn_not_closed(undelivered)


class InternalProducer(Producer):
    """The base class of the producers in rayqueue's own tools. It is not part of the public API.

    A subclass uses the public methods of `Producer` and the members that this class declares, but no private ones.
    The owner inspects the futures itself, so `flush` and `close` do not raise the errors of failed records.

    Args:
        config: The producer's settings.
        identity: A fixed producer id with its sequence numbers, or None to request an id from the cluster.
    """

    def __init__(self, config: Mapping[str, Any], identity: FixedIdentity | None = None) -> None:
        self._identity = identity
        super().__init__(config)
        self._core.context.failures.stop_counting()

    @property
    def core(self) -> ProducerCore:
        """The state and the operations of the producer. A forked child gets a new core."""
        return self._core

    @property
    def driver(self) -> BlockingDriver:
        """Runs further requests on the producer's connections."""
        return self._driver

    def run_transactional[T](self, start: Callable[[TransactionManager], Operation[T]]) -> T:
        """Runs the operation that `start` returns for the producer's transactions, and returns its result."""
        return self._driver.run(start(self._transactions()))

    def call_core[T](self, call: Callable[..., T], *arguments: Any) -> T:
        """Calls a method of `core`. While it would block, waits for at most `max.block.ms` in total."""
        return self._call(call, *arguments)

    def refresh_topic(self, name: str) -> None:
        """Fetches the metadata of a known topic, within `request.timeout.ms`."""
        self._driver.run(self._core.refresh_topic(name))

    def append_table(self, topic: str, parts: list[TablePart]) -> BatchFuture:
        """Queues the parts of a table that the caller has converted and routed.

        If a schema change gives a name another meaning before the rows are appended, they fail with `SchemaMismatch`.
        Only the caller can convert them again, because it has resolved some of their names itself.
        """
        for part in parts:
            part.is_convertible = False
        return BatchFuture(topic, self._append_parts(parts))


def warn_not_closed(undelivered: int) -> None:
    """Warns about a producer that was abandoned with undelivered records."""
    warnings.warn(
        f"A Producer with {undelivered} undelivered records was not closed. Call close(), or use a with block.",
        ResourceWarning,
        stacklevel=3,
    )
