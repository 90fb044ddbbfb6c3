"""The load generator's `Writer` and `Reader` interfaces, implemented with confluent-kafka.

An Arrow batch travels as one message that holds an IPC stream. That is the fastest way to move tables through Kafka.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from rayqueue.client.producer.partitioner import partitions_of_keys

MAX_MESSAGE_BYTES = 64 << 20
_TIMEOUT_S = 60.0
_QUEUE_FULL_WAIT_S = 0.001


def _serialize(table: pa.Table) -> pa.Buffer:
    """Returns an IPC stream. `produce` accepts the Arrow buffer without a further copy in Python."""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema) as stream:
        stream.write_table(table)
    return sink.getvalue()


class KafkaWriter:
    """A `Writer` that runs a delivery callback only for failed records, which is the cheapest mode of the client."""

    def __init__(self, topic: str, settings: Mapping[str, Any]) -> None:
        self._topic = topic
        self._errors: list[KafkaError] = []
        self._producer = Producer(
            {
                "acks": "all",
                "enable.idempotence": True,
                "message.timeout.ms": int(_TIMEOUT_S * 1000),
                "message.max.bytes": MAX_MESSAGE_BYTES,
                "delivery.report.only.error": True,
                "on_delivery": self._on_delivery,
                **settings,
            }
        )
        # Without this request, the client waits up to a second before it looks up the topic.
        self._producer.list_topics(topic, timeout=_TIMEOUT_S)

    def send(self, value: bytes, key: bytes | None = None, due_ns: int | None = None) -> None:
        while True:
            try:
                self._producer.produce(self._topic, value, key)
                break
            except BufferError:
                self._producer.poll(_QUEUE_FULL_WAIT_S)
        self._producer.poll(0)

    def send_values(self, values: Sequence[bytes]) -> None:
        produce, topic = self._producer.produce, self._topic
        for value in values:
            try:
                produce(topic, value)
            except BufferError:
                self.send(value)
        self._producer.poll(0)

    def send_table(self, table: pa.Table) -> None:
        self.send(_serialize(table))

    def send_table_to(self, partition: int, table: pa.Table) -> None:
        value = _serialize(table)
        while True:
            try:
                self._producer.produce(self._topic, value, partition=partition)
                return
            except BufferError:
                self._producer.poll(_QUEUE_FULL_WAIT_S)

    def send_table_by_key(self, table: pa.Table, key_column: str, partitions: int) -> None:
        """Sends one message with the rows of each partition. The table must have one chunk."""
        (keys,) = table[key_column].chunks
        targets = partitions_of_keys(keys, partitions).astype(np.uint16)
        ordered = table.take(np.argsort(targets, kind="stable"))
        start = 0
        for partition, count in enumerate(np.bincount(targets).tolist()):
            self.send_table_to(partition, ordered.slice(start, count))
            start += count

    def flush(self) -> None:
        unacknowledged = self._producer.flush(_TIMEOUT_S)
        if self._errors:
            raise KafkaException(self._errors[0])
        if unacknowledged:
            raise TimeoutError(f"Kafka did not acknowledge {unacknowledged} messages within {_TIMEOUT_S:g} s.")

    def close(self) -> None:
        del self._producer  # This breaks the reference cycle through the callback, which stops the client's threads.

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error is not None:
            self._errors.append(error)


class KafkaReader:
    """A `Reader` that assigns itself all partitions, so that no group rebalance is involved."""

    def __init__(self, topic: str, settings: Mapping[str, Any]) -> None:
        self._topic = topic
        # librdkafka requires a group id even for a consumer that never joins the group.
        self._consumer = Consumer(
            {"group.id": "unused", "enable.auto.commit": False, "enable.auto.offset.store": False, **settings}
        )
        self._partitions = list(self._consumer.list_topics(topic, timeout=_TIMEOUT_S).topics[topic].partitions)
        self._consumer.assign([TopicPartition(topic, number, self._end_offset(number)) for number in self._partitions])

    def read(self, timeout: float) -> bytes | None:
        message = self._consumer.poll(timeout)
        if message is None:
            return None
        if message.error() is not None:
            raise KafkaException(message.error())
        return message.value() or b""

    def read_values(self, limit: int, timeout: float) -> list[bytes]:
        messages = self._consumer.consume(limit, timeout)
        for message in messages:
            if message.error() is not None:
                raise KafkaException(message.error())
        return [message.value() or b"" for message in messages]

    def read_table(self, timeout: float) -> pa.Table | None:
        value = self.read(timeout)
        return None if value is None else pa.ipc.open_stream(pa.py_buffer(value)).read_all()

    def rewind(self) -> None:
        # `seek` fails until an assignment has taken effect, so this assigns the partitions again.
        self._consumer.assign([TopicPartition(self._topic, number, 0) for number in self._partitions])

    def close(self) -> None:
        self._consumer.close()

    def _end_offset(self, partition: int) -> int:
        _, end = self._consumer.get_watermark_offsets(TopicPartition(self._topic, partition), timeout=_TIMEOUT_S)
        return end


@dataclass(frozen=True)
class KafkaClients:
    """Creates confluent-kafka clients. Settings have librdkafka's names.

    Attributes:
        token: The client token of a rayqueue cluster that requires one.
    """

    bootstrap_servers: str
    token: str | None = None

    @contextlib.contextmanager
    def writer(self, topic: str, settings: Mapping[str, Any]) -> Iterator[KafkaWriter]:
        with contextlib.closing(KafkaWriter(topic, self.config(settings))) as writer:
            yield writer

    @contextlib.contextmanager
    def reader(self, topic: str, settings: Mapping[str, Any]) -> Iterator[KafkaReader]:
        with contextlib.closing(KafkaReader(topic, self.config(settings))) as reader:
            yield reader

    def java_properties(self) -> str:
        """Returns the contents of a properties file with which a Java client authenticates."""
        if not self.token:
            return ""
        module = "org.apache.kafka.common.security.plain.PlainLoginModule"
        login = f'{module} required username="benchmark" password="{self.token}";'
        return f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config={login}\n"

    def config(self, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Returns `settings` together with the settings that connect a confluent-kafka client to the cluster."""
        common = {"bootstrap.servers": self.bootstrap_servers, "socket.nagle.disable": True, "log_level": 2}
        if self.token:
            common |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
            common |= {"sasl.username": "benchmark", "sasl.password": self.token}
        return {**common, **settings}
