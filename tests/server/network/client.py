"""A protocol client that can send requests that the real clients would not build."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from time import time_ns
from typing import Any

import google_crc32c
import numpy as np
import pyarrow as pa

from rayqueue import errors
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.format.log.batches import decode, unpack_entries
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.common.format.schema.schema_changes import SchemaCheck
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, TIMESTAMP_TYPE
from rayqueue.common.protocol.controller import CREATE_TOPICS, CreateTopicsRequest, Endpoint, TopicInfo, TopicSpec
from rayqueue.common.protocol.groups import FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest
from rayqueue.common.protocol.replica import (
    FETCH,
    PRODUCE,
    FetchPart,
    FetchPartition,
    FetchRequest,
    ProduceBatch,
    ProduceRequest,
    ProduceResult,
)
from rayqueue.pipelines.datasets.connection import MetadataClient
from rayqueue.testing import InProcessCluster
from tests.support.raw_connection import RawConnection

TIME = time_ns() // 1_000_000  # Retention would delete records with old timestamps.
TIMEOUT_S = 30.0


def records(values: list[bytes], time: int = TIME) -> pa.RecordBatch:
    """Returns a batch of untyped records with these values and no keys."""
    count = len(values)
    times = pa.array(np.full(count, time), pa.int64()).cast(TIMESTAMP_TYPE)
    columns = [pa.nulls(count, pa.binary()), pa.array(values, pa.binary()), pa.nulls(count, HEADERS_TYPE), times]
    return pa.record_batch(columns, schema=DEFAULT_SCHEMA)


def compress(batch: pa.RecordBatch, codec: str) -> pa.Buffer:
    """Returns the IPC message of a batch with a compressed body."""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema, options=pa.ipc.IpcWriteOptions(compression=codec)) as writer:
        writer.write_batch(batch)
        end = sink.tell()
    schema_size = batch.schema.serialize().size
    return sink.getvalue().slice(schema_size, end - schema_size)


def random_values(count: int, size: int = 100) -> list[bytes]:
    return [os.urandom(size) for _ in range(count)]


def crc_of(message: pa.Buffer) -> int:
    """Returns the CRC that a producer sends with a message. It also accepts bytes that are no valid message."""
    data = message.to_pybytes()
    body_start = 8 + int.from_bytes(data[4:8], "little")
    return google_crc32c.extend(google_crc32c.value(data[body_start:]), data[:body_start])


def error_of(result: ProduceResult | FetchPart) -> type[errors.RayQueueError] | None:
    return type(errors.from_code(result.error, "")) if result.error else None


@dataclass
class Batch:
    """A serialized batch and its header fields, which a test can falsify."""

    topic_id: bytes
    message: pa.Buffer
    record_count: int = 1
    partition: int = 0
    producer: tuple[int, int, int] = (-1, -1, -1)
    leader_epoch: int = -1
    time: int = TIME
    attributes: int = 0
    crc: int | None = None
    schema_version: int = 0
    transactional_id: str = ""
    adds_partition: bool = True
    schema_check: SchemaCheck = SchemaCheck.NONE

    def header(self) -> ProduceBatch:
        crc = crc_of(self.message) if self.crc is None else self.crc
        location = self.topic_id, self.partition, self.leader_epoch
        return ProduceBatch(
            *location,
            *self.producer,
            self.record_count,
            self.time,
            self.time,
            self.attributes,
            crc,
            self.schema_version,
            transactional_id=self.transactional_id,
            adds_partition=self.adds_partition,
            schema_check=self.schema_check,
        )


def batch_of(topic: TopicInfo, values: list[bytes], **fields: Any) -> Batch:
    return Batch(topic.topic_id, records(values).serialize(), len(values), **fields)


@dataclass
class Reader:
    """A fetch connection and the records that it has received."""

    connection: RawConnection
    values: list[bytes] = field(default_factory=list)

    def receive(self) -> list[FetchPart]:
        """Receives one response and returns its parts."""
        message, buffers = self.connection.receive()
        parts = FETCH.decode_response(message).parts
        for part, data in zip(parts, buffers, strict=False):
            for batch in decode(data, unpack_entries(part.entries), UNTYPED_SCHEMA):
                self.values += batch.column("value").to_pylist()
        return parts

    def receive_values(self, count: int) -> None:
        """Reads until it has received `count` values."""
        while len(self.values) < count:
            self.receive()


class WireClient:
    """Opens connections to the leaders of an in-process cluster, with the rights of a client."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.client = MetadataClient(
            AdminConfig.parse({"bootstrap.servers": cluster.bootstrap_servers, "request.timeout.ms": "30s"})
        )
        self._connections: list[RawConnection] = []

    def call_coordinator(self, api: Any, request: Any) -> Any:
        return self.client.run(self.client.metadata.call_coordinator(api, request))

    def call_shard(self, key: str, is_transactional_id: bool, api: Any, request: Any) -> Any:
        """Sends a request to the coordinator of a group or a transactional id, and retries while that is loading."""
        metadata = self.client.metadata

        async def attempt() -> Any:
            lookup = FindGroupCoordinatorRequest(key, is_transactional_id=is_transactional_id)
            found = await metadata.call_broker(FIND_GROUP_COORDINATOR, lookup)
            endpoint = Endpoint(found.broker_id, found.host, found.port, found.incarnation)
            return await metadata.network.call(endpoint, api, request)

        return self.client.run(metadata.network.retry(attempt))

    def create(self, name: str, partitions: int = 1, **configs: str) -> TopicInfo:
        spec = TopicSpec(name, partitions, -1, {k.replace("_", "."): v for k, v in configs.items()}, b"", "")
        response = self.call_coordinator(CREATE_TOPICS, CreateTopicsRequest([spec]))
        assert not response.results[0].error, response.results[0]
        self.client.run(self.client.metadata.refresh([name], min_index=response.index))
        return self.client.topic(name, refresh=True)

    def connect(self, topic: TopicInfo, partition: int = 0) -> RawConnection:
        info = self.client.topic(topic.name, refresh=True).partitions[partition]
        connection = RawConnection(info.host, info.port)
        self._connections.append(connection)
        return connection

    def subscribe(self, topic: TopicInfo, offset: int, credit: int = 1 << 30, **options: Any) -> Reader:
        connection = self.connect(topic)
        partition = FetchPartition(1, topic.topic_id, 0, offset, -1, **{"mapped": False, **options})
        connection.send(FETCH, FetchRequest([partition], [], credit))
        return Reader(connection)

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
        self.client.close()


def send(connection: RawConnection, batches: list[Batch], acks: int = -1, timeout_ms: int = 30_000) -> None:
    request = ProduceRequest(acks, timeout_ms, [batch.header() for batch in batches])
    connection.send(PRODUCE, request, [batch.message for batch in batches])


def receive_results(connection: RawConnection) -> list[ProduceResult]:
    return PRODUCE.decode_response(connection.receive(TIMEOUT_S)[0]).results


def produce(connection: RawConnection, batch: Batch, **options: Any) -> ProduceResult:
    """Sends one batch and waits for its result."""
    send(connection, [batch], **options)
    return receive_results(connection)[0]
