"""The `Producer` class."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from datetime import datetime
from threading import get_ident
from time import time_ns
from types import TracebackType
from typing import Any

import numpy as np

from rayqueue.client.arguments import timeout_seconds
from rayqueue.client.producer.batches import Destination
from rayqueue.client.producer.core.accumulator import RECORD_OVERHEAD, Chunk
from rayqueue.client.producer.encoding.dicts import Encoding
from rayqueue.client.producer.encoding.records import Headers, header_pairs, timestamp_ms
from rayqueue.client.producer.encoding.serializers import serializer
from rayqueue.client.producer.encoding.tables import too_large
from rayqueue.client.producer.future import BatchFuture, OnDelivery, RecordFuture, tells
from rayqueue.client.producer.pipeline import Pipeline
from rayqueue.client.producer.topics import ProducerTopic, call_partitioner
from rayqueue.config.clients import ProducerConfig
from rayqueue.config.settings import merge
from rayqueue.errors import RecordTooLarge, SchemaMismatch, SerializationError, UnknownTopicOrPartition

_NS_PER_MS = 1_000_000
_INTERRUPTED_FLUSH_S = 3.0
# Errors of a record that does not fit what is known of its topic.
_REFUSALS = (RecordTooLarge, SchemaMismatch, SerializationError)


class Producer:
    """Writes records to topics.

    By default the producer is idempotent and waits for all in-sync replicas (`acks=all`). It retries failed requests
    without creating duplicates or changing the order of records (KIP-98).

    A producer is thread-safe. It connects when you produce the first record. Use it in a `with` block or call `close`,
    so that buffered records are delivered before your program ends.

    Args:
        config: Producer settings by their dotted Kafka names, such as `{"linger.ms": 5}`.
        **settings: The same settings as keyword arguments, such as `linger_ms=5`.

    Raises:
        ConfigError: A setting is unknown, is invalid, or contradicts another setting.
    """

    def __init__(self, config: Mapping[str, Any] | None = None, **settings: Any) -> None:
        self._config = ProducerConfig.parse(merge(config, settings))
        self._serialize_value = serializer(self._config.value_serializer, "value")
        self._serialize_key = serializer(self._config.key_serializer, "key")
        self._encoding = Encoding(
            None if self._config.value_serializer is None else self._serialize_value,
            None if self._config.key_serializer is None else self._serialize_key,
        )
        self._pipeline = Pipeline(self._config)
        # What the hot path touches.
        self._fast = self._pipeline.buffer.accumulator.fast
        self._lock = self._pipeline.buffer.lock

    # --- records ---------------------------------------------------------------------------------------------------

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

        Args:
            topic: The name of the topic.
            value: For an untyped topic, `bytes`, `str` (encoded as UTF-8), `None`, or any object that
                `value.serializer` accepts. For a typed topic, a dict from column name to value.
            key: `bytes`, `str`, `None`, or any object that `key.serializer` accepts. Records with the same key go to
                the same partition. A typed topic takes the key from its key column instead.
            partition: The partition to write to. By default the partitioner chooses it.
            headers: A dict or a list of pairs. Names are `str`, and values are `bytes` or `str`. Typed topics have no
                headers.
            timestamp: Milliseconds since the epoch, or a `datetime`. A naive `datetime` is in local time. The default
                is the current time.
            on_delivery: A function that the producer calls as `on_delivery(error, metadata)` on its callback thread.
                `error` is `None` on success. After an error, `metadata.offset` is -1.

        Returns:
            A future for the record's `RecordMetadata`. Delivery errors are raised by its `result` method.

        Raises:
            UnknownTopicOrPartition: The topic or the partition does not exist.
            RecordTooLarge: The record exceeds the topic's `max.message.bytes`.
            SerializationError: The key or the value cannot be converted to bytes.
            SchemaMismatch: The value does not match the schema of a typed topic.
            BufferFull: The buffer (`buffer.memory`) stayed full for `max.block.ms`.
            BrokerNotAvailable: No broker could be reached within `max.block.ms`.
            RequestTimeout: The topic's metadata did not arrive within `max.block.ms`.
        """
        chunk: Chunk | None
        try:
            chunk = self._fast[topic]
        except (KeyError, TypeError):
            chunk = None  # `_produce` is called below: here its errors would be chained to this one
        if (
            chunk is None
            or type(value) is not bytes
            or chunk.owner != get_ident()
            or partition is not None
            or headers is not None
            or timestamp is not None
            or on_delivery is not None
        ):
            return self._produce(topic, value, key, partition, headers, timestamp, on_delivery)
        # This thread owns the chunk: see client.producer.core.accumulator for why no lock is needed.
        size = len(value) + RECORD_OVERHEAD
        keys = chunk.keys
        if key is not None:
            if keys is None or type(key) is not bytes:
                return self._produce(topic, value, key)
            size += len(key)
        room = chunk.room - size
        if room < 0 or size > chunk.limit:
            return self._produce(topic, value, key)
        values = chunk.values
        index = len(values)
        try:
            if keys is not None:
                keys.append(key)
            chunk.times.append(time_ns())
            chunk.room = room
            values.append(value)
        except BaseException:
            self._take_back(chunk, index)
            raise
        if chunk.closed and self._missed(chunk, index):
            return self._produce(topic, value, key)
        return RecordFuture(chunk.receipt, index)

    send = produce

    def _produce(
        self,
        name: str,
        value: Any,
        key: Any,
        partition: int | None = None,
        headers: Headers | None = None,
        timestamp: int | datetime | None = None,
        on_delivery: OnDelivery | None = None,
    ) -> RecordFuture:
        """`produce` of all that is not plain bytes, of a chunk's first record, and when memory is short."""
        pipeline = self._pipeline
        pipeline.check_open()
        topic = pipeline.topic(name)
        delivery = None if on_delivery is None else tells(on_delivery)
        time_at = time_ns() if timestamp is None else timestamp_ms(timestamp) * _NS_PER_MS
        try:
            if topic.typed:
                value, size, key = self._check_row(topic, value, key, headers)
            else:
                value, key = self._serialize_value(value), self._serialize_key(key)
                size = RECORD_OVERHEAD + (len(value) if value is not None else 0) + (len(key) if key is not None else 0)
            pairs = None
            if headers is not None:
                pairs = header_pairs(headers)
                size += sum(len(name.encode()) + len(data or b"") for name, data in pairs)
            if size > topic.record_max:
                raise too_large("the record", size, topic.record_max, name)
        except _REFUSALS:
            pipeline.look_soon(topic)
            raise
        number = self._partition(topic, key, partition)
        column = None if topic.typed else key
        receipt, index = pipeline.add_record(topic, value, column, time_at, pairs, number, size)
        future = RecordFuture(receipt, index)
        if delivery is not None:
            receipt.on_delivery(index, delivery, future)
        return future

    def _missed(self, chunk: Chunk, index: int) -> bool:
        """Whether the chunk was closed before the record got in."""
        with self._lock:
            return index >= chunk.count

    def _take_back(self, chunk: Chunk, index: int) -> None:
        """Ctrl-C between two columns: the record was not taken. (If the chunk is closed, it is behind its end.)"""
        with self._lock:
            if not chunk.closed:
                chunk.truncate(index)

    def _check_row(self, topic: ProducerTopic, row: Any, key: Any, headers: Any) -> tuple[dict[str, Any], int, Any]:
        """A copy of a typed topic's row, its size and its key."""
        row, size = topic.checker.check(row)
        if headers is not None:
            raise SchemaMismatch(
                f"Topic {topic.name!r} is typed and does not support headers. Store them in a column instead."
            )
        own = row.get(topic.key_column) if topic.key_column is not None else None
        if key is not None and key != own:
            where = f"its key is the column {topic.key_column!r}" if topic.key_column else "it has no key column"
            raise SchemaMismatch(f"Topic {topic.name!r} is typed and {where}. Omit the key argument.")
        return row, RECORD_OVERHEAD + size, row.get(topic.route_column) if topic.route_column is not None else None

    def _partition(self, topic: ProducerTopic, key: Any, partition: int | None) -> int:
        """The partition chosen by the caller or its own partitioner; -1: left to the topic."""
        if partition is None:
            return -1 if topic.function is None else call_partitioner(topic, key)
        if isinstance(partition, bool) or not isinstance(partition, (int, np.integer)) or partition < 0:
            raise UnknownTopicOrPartition(f"partition must be a non-negative integer or None, not {partition!r}.")
        if partition >= topic.partitions:
            self._pipeline.refresh_topic(topic)
        if partition >= topic.partitions:
            raise UnknownTopicOrPartition(
                f"Topic {topic.name!r} has partitions 0 to {topic.partitions - 1}, not {partition}. To add "
                f"partitions, run `rayqueue topic add-partitions {topic.name} TOTAL`."
            )
        return int(partition)

    # --- tables ----------------------------------------------------------------------------------------------------

    def produce_batch(self, topic: str, data: Any, key_column: str | None = None) -> BatchFuture:
        """Queues a table of records for sending and returns without waiting for the acknowledgements.

        Each row becomes one record. Rows with a key go to the key's partition. If no row has a key, the whole table
        goes to one partition, and the next table goes to the next partition. Records from earlier calls stay ahead of
        these rows.

        The producer casts a column to the topic's type if no value changes, and rejects it otherwise. A timestamp
        column without a time zone is taken as UTC. A naive `datetime` in a dict is taken as local time.

        Arrow data is not copied. Do not modify the memory behind it, such as a NumPy array, until the future is done.
        You can modify a list, or a DataFrame that is not backed by Arrow, as soon as the call returns.

        Args:
            topic: The name of the topic.
            data: A `pyarrow.Table`, `pyarrow.RecordBatch`, `pandas.DataFrame`, list of dicts, or any object with the
                Arrow stream interface. For a typed topic, it has the topic's columns. For an untyped topic, it has a
                `value` column and optionally `key`, `headers` and `timestamp`. The columns `topic`, `partition`,
                `offset` and `timestamp_type` are ignored. Serializers apply only to a list of dicts.
            key_column: For an untyped topic, the column to use as the key instead of `key`.

        Returns:
            One future for the whole table.

        Raises:
            SchemaMismatch: A column is missing, is unknown, or cannot be cast without loss.
            SerializationError: A key, value or timestamp cannot be converted.
            RecordTooLarge: A row exceeds the topic's `max.message.bytes`. No row was sent.
            UnknownTopicOrPartition: The topic does not exist.
            BufferFull: The buffer (`buffer.memory`) stayed full for `max.block.ms`.
        """
        pipeline = self._pipeline
        pipeline.check_open()
        state = pipeline.topic(topic)
        try:
            encoding = self._encoding if key_column is None else self._encoding._replace(key_column=key_column)
            batch = state.fit(data, key_column, encoding)
        except _REFUSALS:
            pipeline.look_soon(state)
            raise
        return pipeline.add_table(state, batch, *self._routes(state, batch))

    def _routes(self, topic: ProducerTopic, batch: Any) -> tuple[Destination | None, Any]:
        """Where the rows of a table go: `whole` and `explicit` of its pieces."""
        keyed = (
            topic.route_column is not None
            and batch.column(batch.schema.get_field_index(topic.route_column)).null_count < batch.num_rows
        )
        if topic.function is None:
            return (None if keyed and topic.partitioner.uses_keys else Destination()), None
        if not keyed:
            return Destination(call_partitioner(topic, None)), None
        keys = batch.column(batch.schema.get_field_index(topic.route_column)).to_pylist()
        explicit = np.array([call_partitioner(topic, key) for key in keys], dtype=np.int64)
        return None, explicit

    # --- the rest --------------------------------------------------------------------------------------------------

    def flush(self, timeout: float | None = None) -> int:
        """Sends all buffered records and waits for their acknowledgements and callbacks.

        This method does not raise delivery errors. Check the futures, or use `on_delivery`.

        Args:
            timeout: The maximum time to wait, in seconds. With `None` or a negative value, the call waits until every
                record has succeeded or failed, which takes at most `delivery.timeout.ms`.

        Returns:
            The number of records that are still in flight.
        """
        self._pipeline.cluster.check_process()
        return self._pipeline.flush(timeout_seconds(timeout))

    def poll(self, timeout: float = 0) -> int:
        """Returns 0 immediately. It exists for compatibility with confluent-kafka, where it runs the callbacks."""
        return 0

    def close(self, timeout: float | None = None) -> int:
        """Flushes the producer and closes its connections. Further calls have no effect.

        Args:
            timeout: The maximum time to wait for the flush, in seconds. `None` means no limit.

        Returns:
            The number of records that were not delivered within the timeout. Their futures fail.
        """
        return self._pipeline.close(timeout_seconds(timeout))

    def __enter__(self) -> Producer:
        self._pipeline.check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Flushes and closes the producer. After Ctrl-C, it waits at most three seconds for the flush."""
        interrupted = kind is not None and not issubclass(kind, Exception)
        self.close(_INTERRUPTED_FLUSH_S if interrupted else None)

    def __del__(self) -> None:
        pipeline = getattr(self, "_pipeline", None)
        if pipeline is None or pipeline.is_forked or pipeline.is_closed:
            return
        left = pipeline.buffer.undelivered()
        if left:
            warnings.warn(
                f"A Producer was garbage collected with {left} undelivered records. Call close(), or use a with block.",
                ResourceWarning,
                stacklevel=2,
            )
        pipeline.close_when_flushed()

    def __reduce__(self) -> Any:
        raise TypeError("A Producer cannot be pickled. Create it in the process that uses it.")

    def __repr__(self) -> str:
        state = "closed, " if self._pipeline.is_closed else ""
        acks = "all" if self._config.acks == -1 else self._config.acks
        return f"<Producer {state}to {self._config.bootstrap_servers}, acks={acks}>"
