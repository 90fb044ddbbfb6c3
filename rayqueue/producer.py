"""The producer."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from datetime import datetime
from threading import get_ident
from time import time_ns
from types import TracebackType
from typing import TYPE_CHECKING, Any

import numpy as np

from rayqueue.client.arguments import timeout_of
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

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from rayqueue.config.keywords import ProducerKeywords

_NS_PER_MS = 1_000_000
_INTERRUPTED_FLUSH_S = 3.0
# Errors of a record that does not fit what is known of its topic.
_REFUSALS = (RecordTooLarge, SchemaMismatch, SerializationError)


class Producer:
    """Writes records to topics, from any process; idempotent and acked by all in-sync replicas unless told otherwise.

    Args:
        config: settings by Kafka's dotted names, such as {"linger.ms": 5}.
        **settings: the same as keyword arguments: linger_ms=5.

    Raises:
        ConfigError: a setting is unknown, malformed, or contradicts another.

    A producer is thread-safe, and connects when the first record is produced. Use it in a `with` block, or `close` it:
    both wait until everything is delivered.
    """

    def __init__(self, config: Mapping[str, Any] | None = None, **settings: Unpack[ProducerKeywords]) -> None:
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
        """Sends one record, in the background, as it is now: what was given may be changed once this has returned.

        Args:
            topic: the topic's name.
            value: bytes, str (as UTF-8), None, or what `value_serializer` takes; on a typed topic a dict of columns.
            key: bytes, str, None, or what `key_serializer` takes. Records of one key go to one partition, in order.
            partition: the partition's number; None: the topic's partitioner, or the producer's own, chooses.
            headers: pairs (or a dict) of str and bytes or str.
            timestamp: ms since the epoch, or a datetime (a naive one is local time, as always in Python); None: now.
            on_delivery: called as on_delivery(error or None, RecordMetadata) on a thread of the producer. After an
                error the metadata's offset is -1.

        Returns:
            A future; its `result()` is the RecordMetadata, or raises.

        Raises:
            UnknownTopicOrPartition: there is no such topic (the message has the command that creates it) or partition.
            RecordTooLarge, SerializationError, SchemaMismatch: the record cannot be taken; nothing was sent.
            BufferFull: `buffer.memory` stayed full for `max.block.ms`.
            BrokerNotAvailable, RequestTimeout: no broker told of the topic within `max.block.ms`.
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
                f"topic {topic.name!r} is typed and has no headers: leave them out, or make them a column"
            )
        own = row.get(topic.key_column) if topic.key_column is not None else None
        if key is not None and key != own:
            where = f"its key is the column {topic.key_column!r}" if topic.key_column else "it has no key column"
            raise SchemaMismatch(f"topic {topic.name!r} is typed and {where}: leave key= out")
        return row, RECORD_OVERHEAD + size, row.get(topic.route_column) if topic.route_column is not None else None

    def _partition(self, topic: ProducerTopic, key: Any, partition: int | None) -> int:
        """The partition chosen by the caller or its own partitioner; -1: left to the topic."""
        if partition is None:
            return -1 if topic.function is None else call_partitioner(topic, key)
        if isinstance(partition, bool) or not isinstance(partition, (int, np.integer)) or partition < 0:
            raise UnknownTopicOrPartition(
                f"a partition is a number from 0, not {partition!r}: leave it out, and the topic's partitioner chooses"
            )
        if partition >= topic.partitions:
            self._pipeline.refresh_topic(topic)
        if partition >= topic.partitions:
            raise UnknownTopicOrPartition(
                f"topic {topic.name!r} has partitions 0 to {topic.partitions - 1}, not {partition}: add some with "
                f"`rayqueue topic add-partitions {topic.name}`"
            )
        return int(partition)

    # --- tables ----------------------------------------------------------------------------------------------------

    def produce_batch(self, topic: str, data: Any, key_column: str | None = None) -> BatchFuture:
        """Sends many records at once, as columns.

        A DataFrame or a list may be changed once this has returned. Arrow data (also in a DataFrame) is not copied: the
        memory under it, such as a NumPy array that a column was made of, must stay unchanged until the future is done.

        Args:
            topic: the topic's name.
            data: a pyarrow Table or RecordBatch, a pandas DataFrame, or a list of dicts. A typed topic has columns of
                its own; any other takes `value` and optionally `key`, `headers`, `timestamp`. Columns `topic,
                partition, offset, timestamp_type` are ignored. Values are cast where nothing is lost. A datetime
                without a zone in a dict is local time, as in `produce`; a timestamp column without one, of a table or
                DataFrame, is UTC. `value_serializer` and `key_serializer` are applied to the dicts' values and keys on
                a topic that is not typed; text and bytes columns of a table are sent as they are, others refused then.
            key_column: on a topic that is not typed, the column that holds the keys.

        Returns:
            One future; its result is a list of (partition, base_offset, count). Without keys, all rows go to one
            partition, the next in turn; with keys, each row goes to the partition of its key. Records produced before
            this call stay before these rows.

        Raises:
            SchemaMismatch: a column is missing, unknown, or of a type that does not fit.
            SerializationError: a serializer refused a value, or would be needed for a table; a timestamp as `produce`.
            RecordTooLarge: a row is above `max.message.bytes`; nothing was sent.
            UnknownTopicOrPartition, BufferFull: as `produce`.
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
        """Sends everything now and waits for the acks, and for the callbacks.

        Args:
            timeout: seconds; None or below 0: as long as it takes, which `delivery.timeout.ms` bounds.

        Returns:
            How many records are still undelivered.

        Raises:
            ConfigError: the timeout is no number.
        """
        self._pipeline.cluster.check_process()
        return self._pipeline.flush(timeout_of(timeout))

    def poll(self, timeout: float = 0) -> int:
        """Does nothing and returns 0: callbacks run by themselves. It is here for code written for confluent-kafka."""
        return 0

    def close(self, timeout: float | None = None) -> int:
        """Flushes and ends the producer; a second call does nothing.

        Args:
            timeout: as `flush`.

        Returns:
            How many records were not delivered within `timeout` seconds; their futures fail.

        Raises:
            ConfigError: the timeout is no number.
        """
        return self._pipeline.close(timeout_of(timeout))

    def __enter__(self) -> Producer:
        self._pipeline.check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Flushes and closes, after an exception too; after Ctrl-C it waits only a few seconds."""
        interrupted = kind is not None and not issubclass(kind, Exception)
        self.close(_INTERRUPTED_FLUSH_S if interrupted else None)

    def __del__(self) -> None:
        pipeline = getattr(self, "_pipeline", None)
        if pipeline is None or pipeline.is_forked or pipeline.is_closed:
            return
        left = pipeline.buffer.undelivered()
        if left:
            warnings.warn(
                f"a Producer was forgotten with {left} records undelivered: close() it, or use a with block",
                ResourceWarning,
                stacklevel=2,
            )
        pipeline.close_when_flushed()

    def __reduce__(self) -> Any:
        raise TypeError("a Producer cannot be pickled: make one in the process that needs it, with the same settings")

    def __repr__(self) -> str:
        state = "closed, " if self._pipeline.is_closed else ""
        acks = "all" if self._config.acks == -1 else self._config.acks
        return f"<Producer {state}to {self._config.bootstrap_servers}, acks={acks}>"
