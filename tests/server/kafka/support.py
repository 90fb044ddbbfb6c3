"""Kafka clients for tests: confluent-kafka, and a raw connection for requests that real clients would not send."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Iterable
from contextlib import closing
from typing import Any

import confluent_kafka
import google_crc32c
import pyarrow as pa
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.memory_records import MemoryRecords

from rayqueue.common.format.codec.types import KAFKA_CODECS
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import KafkaApi
from rayqueue.common.protocol.kafka.codec import Message, load_schemas
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, unique_name

PRODUCE_VERSION = 9  # The last versions of Produce and Fetch that name their topics are 12.
FETCH_VERSION = 12


def request_frame(api: KafkaApi, version: int, body: Message, correlation_id: int = 1) -> bytes:
    schema, _ = load_schemas(api.key, version)
    header = struct.pack(">hhih3s", api.key, version, correlation_id, 3, b"raw") + bytes(schema.flexible)
    payload = schema.encode(body, bytearray(header))
    return struct.pack(">i", len(payload)) + payload


class RawKafkaConnection:
    """A blocking connection to one server. Reading from it raises `ConnectionError` once the server has closed it."""

    def __init__(self, host: str, port: int) -> None:
        self.socket = socket.create_connection((host, port), TIMEOUT)
        self._sent = 0

    def close(self) -> None:
        self.socket.close()

    def call(self, api: KafkaApi, body: Message, version: int | None = None) -> Message:
        """Sends a request, by default in the highest supported version, and returns the response."""
        version = api.max_version if version is None else version
        return self.receive(api, version, self.send(api, body, version))

    def send(self, api: KafkaApi, body: Message, version: int) -> int:
        """Sends a request and returns its correlation id."""
        self._sent += 1
        self.socket.sendall(request_frame(api, version, body, self._sent))
        return self._sent

    def receive(self, api: KafkaApi, version: int, correlation_id: int) -> Message:
        frame = self.read_frame()
        assert struct.unpack_from(">i", frame) == (correlation_id,)
        _, schema = load_schemas(api.key, version)
        return schema.decode(frame, 4, has_tagged_header=schema.flexible and api is not apis.API_VERSIONS)

    def read_frame(self) -> bytes:
        return self._read(struct.unpack(">i", self._read(4))[0])

    def _read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            received = self.socket.recv(min(size - len(data), 1 << 20))
            if not received:
                raise ConnectionError("The server closed the connection.")
            data += received
        return bytes(data)

    def produce(self, topic: str, batch: bytes, partition: int = 0, acks: int = -1) -> Message:
        """Sends one batch, and returns the partition's entry in the response."""
        response = self.call(apis.PRODUCE, produce_request(topic, batch, partition, acks), PRODUCE_VERSION)
        return response["responses"][0]["partition_responses"][0]

    def fetch(self, topic: str, offset: int, **options: Any) -> Message:
        """Fetches one partition, and returns its entry in the response. See `fetch_request` for the options."""
        response = self.call(apis.FETCH, fetch_request(topic, offset, **options), FETCH_VERSION)
        return response["responses"][0]["partitions"][0]


def produce_request(topic: str, batch: bytes, partition: int = 0, acks: int = -1) -> Message:
    topics = [{"name": topic, "partition_data": [{"index": partition, "records": batch}]}]
    return {"acks": acks, "timeout": int(TIMEOUT * 1000), "topic_data": topics}


def fetch_request(topic: str, offset: int, max_wait: int = 0, min_bytes: int = 1, **entry: Any) -> Message:
    partition = {"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 20, **entry}
    return {"max_wait": max_wait, "min_bytes": min_bytes, "topics": [{"topic": topic, "partitions": [partition]}]}


def build_batch(
    values: Iterable[bytes | None],
    *,
    key: bytes | None = None,
    headers: Any = (),
    timestamp: int = 1_000,
    producer: tuple[int, int, int] = (-1, -1, -1),
    transactional: bool = False,
) -> bytes:
    """Builds a batch with kafka-python. `producer` holds the producer id, the epoch and the first sequence number."""
    builder = DefaultRecordBatchBuilder(2, 0, transactional, *producer, 1 << 30)
    for offset, value in enumerate(values):
        builder.append(offset, timestamp, key, value, list(headers))
    return bytes(builder.build())


def timed_batch(*timestamps: int) -> bytes:
    """Builds a batch with one record for each timestamp."""
    builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 30)
    for offset, timestamp in enumerate(timestamps):
        builder.append(offset, timestamp, None, b"x", [])
    return bytes(builder.build())


def replace_payload(batch: bytes, payload: bytes | None = None, attributes: int = 0) -> bytes:
    """Returns a batch with other record bytes and attributes, and with a length and a CRC that match them."""
    checked = struct.pack(">h", attributes) + batch[23:61] + (batch[61:] if payload is None else payload)
    return struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, google_crc32c.value(checked)) + checked


def compress_batch(batch: bytes, codec: str) -> bytes:
    """Returns an uncompressed batch in one of Kafka's codecs."""
    return replace_payload(batch, pa.compress(batch[61:], codec, asbytes=True), KAFKA_CODECS.index(codec))


def parse_batches(data: Any) -> list[Any]:
    """Parses the batches of a fetch response with kafka-python, and checks their CRCs."""
    batches = list(iter(MemoryRecords(bytes(data)).next_batch, None))
    assert all(batch.validate_crc() for batch in batches)
    return batches


def parse_records(data: Any) -> list[Any]:
    """Returns the records that a consumer passes to its application."""
    return [record for batch in parse_batches(data) if not batch.is_control_batch for record in batch]


class KafkaEnv(Env):
    """A running cluster with native clients and Kafka clients. Keyword arguments use underscores in place of dots."""

    def kafka_settings(self, **settings: Any) -> dict[str, Any]:
        # A client can outlive its cluster, and librdkafka would then log each failed connection to the terminal.
        common = {"bootstrap.servers": self.servers, "log_level": 2}
        return {**common, **{name.replace("_", "."): one for name, one in settings.items()}}

    def kafka_producer(self, **settings: Any) -> confluent_kafka.Producer:
        producer = confluent_kafka.Producer(self.kafka_settings(**{"enable_idempotence": True, **settings}))
        self._clients.callback(producer.purge)
        return producer

    def kafka_consumer(self, **settings: Any) -> confluent_kafka.Consumer:
        """Creates a consumer that starts at the beginning of the log, by default in a new group."""
        defaults = {"group_id": unique_name("g"), "auto_offset_reset": "earliest", "fetch_wait_max_ms": 50}
        consumer = confluent_kafka.Consumer(self.kafka_settings(**{**defaults, "check_crcs": True, **settings}))
        self._clients.callback(consumer.close)
        return consumer

    def kafka_produce(self, topic: str, records: Iterable[dict[str, Any]], **settings: Any) -> list[Any]:
        """Produces records, given as arguments of `produce`, and returns their delivery reports in order."""
        producer, reports = self.kafka_producer(**settings), {}
        for number, record in enumerate(records):
            producer.produce(topic, **record, on_delivery=lambda _, report, at=number: reports.__setitem__(at, report))
        assert producer.flush(TIMEOUT) == 0
        return [reports[number] for number in sorted(reports)]

    def kafka_read(self, topic: str, partition: int = 0, **settings: Any) -> list[Any]:
        """Reads a partition from its beginning to its current end, without joining a group."""
        consumer = self.kafka_consumer(enable_partition_eof=True, enable_auto_commit=False, **settings)
        consumer.assign([confluent_kafka.TopicPartition(topic, partition, confluent_kafka.OFFSET_BEGINNING)])
        messages, deadline = [], time.monotonic() + TIMEOUT
        while True:
            assert time.monotonic() < deadline, "The consumer did not reach the end of the partition."
            if (message := consumer.poll(0.1)) is None:
                continue
            if message.error() is not None:
                assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
                return messages
            messages.append(message)

    def connect(self, address: Message | None = None) -> RawKafkaConnection:
        """Connects to the "host" and "port" in a message, or to the first bootstrap address."""
        host, port = (
            (address["host"], address["port"]) if address else self.cluster.bootstrap_servers.split(",")[0].split(":")
        )
        return self._clients.enter_context(closing(RawKafkaConnection(host, int(port))))

    def kafka_metadata(self, *topics: str) -> Message:
        """Returns the metadata as soon as a node is online."""
        return wait_until(lambda: self.try_kafka_metadata(*topics), TIMEOUT, "a node")

    def try_kafka_metadata(self, *topics: str) -> Message | None:
        """Returns the metadata, or None if the server closes the connection because no node is online."""
        with closing(self.connect()) as connection:
            try:
                return connection.call(apis.METADATA, {"topics": [{"name": name} for name in topics]})
            except ConnectionError:
                return None

    def connect_to_leader(self, topic: str, partition: int = 0) -> RawKafkaConnection:
        def leader_node() -> Message | None:
            metadata = self.kafka_metadata(topic)
            partitions = metadata["topics"][0]["partitions"]
            leader = partitions[partition]["leader_id"] if partition < len(partitions) else None
            return next((node for node in metadata["brokers"] if node["node_id"] == leader), None)

        return self.connect(wait_until(leader_node, TIMEOUT, f"a leader of {topic}"))
