"""A raw protocol client that can send invalid requests."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from time import time_ns

import google_crc32c
import numpy as np
import pyarrow as pa

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.config.clients import AdminConfig
from rayqueue.net.blocking import BlockingConnection
from rayqueue.protocol import api, ipc
from rayqueue.protocol.batches import decode, unpack_entries
from rayqueue.protocol.controller import CREATE_TOPICS, CreateTopicsRequest, TopicInfo, TopicSpec
from rayqueue.protocol.replica import (
    FETCH,
    PRODUCE,
    FetchPart,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    ProduceBatch,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)
from rayqueue.protocol.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, TIMESTAMP_TYPE
from rayqueue.testing.inprocess import InProcessCluster

TIME = time_ns() // 1_000_000  # Retention would delete records with old timestamps.
TIMEOUT_S = 30.0


def records(values: list[bytes], time: int = TIME) -> pa.RecordBatch:
    """Returns a batch of untyped records with these values and no keys."""
    count = len(values)
    times = pa.array(np.full(count, time), pa.int64()).cast(TIMESTAMP_TYPE)
    columns = [pa.nulls(count, pa.binary()), pa.array(values, pa.binary()), pa.nulls(count, HEADERS_TYPE), times]
    return pa.record_batch(columns, schema=DEFAULT_SCHEMA)


def random_values(count: int, size: int = 100) -> list[bytes]:
    return [os.urandom(size) for _ in range(count)]


@dataclass
class Batch:
    """A serialized batch and its header fields, which a test can falsify."""

    topic_id: bytes
    partition: int
    row: pa.Buffer
    record_count: int
    producer: tuple[int, int, int] = (-1, -1, -1)
    leader_epoch: int = -1
    time: int = TIME
    attributes: int = 0
    crc: int | None = None

    def header(self) -> ProduceBatch:
        crc = self.crc
        if crc is None:
            message = ipc.split_message(self.row)
            crc = ipc.wire_crc(message, google_crc32c.value(message.body))
        return ProduceBatch(
            self.topic_id,
            self.partition,
            self.leader_epoch,
            *self.producer,
            self.record_count,
            self.time,
            self.time,
            self.attributes,
            crc,
        )


@dataclass
class Reader:
    """A fetch connection and the records that it has received."""

    exchange: BlockingConnection
    schema: pa.Schema
    parts: list[FetchPart] = field(default_factory=list)
    values: list[bytes] = field(default_factory=list)
    offsets: list[int] = field(default_factory=list)

    def step(self) -> FetchPart:
        """Receives one response and returns its first part."""
        message, rows = self.exchange.receive()
        response = api.decode(message, FetchResponse)
        self.parts += response.parts
        for part, row in zip(response.parts, rows, strict=False):
            entries = unpack_entries(part.entries)
            for entry, batch in zip(entries, decode(row, entries, self.schema), strict=True):
                self.values += batch.column("value").to_pylist()
                self.offsets += range(int(entry["base_offset"]), int(entry["last_offset"]) + 1)
        return response.parts[0]

    def until(self, count: int) -> None:
        """Reads until it has received `count` values."""
        while len(self.values) < count:
            self.step()


class WireClient:
    """Opens raw connections to an in-process cluster."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.cluster = cluster
        self.client = ClusterClient(AdminConfig.parse({"bootstrap.servers": cluster.bootstrap_servers}))
        self._exchanges: list[BlockingConnection] = []

    def create(self, name: str, partitions: int = 1, **configs: str) -> TopicInfo:
        spec = TopicSpec(name, partitions, -1, {k.replace("_", "."): v for k, v in configs.items()}, b"", "")
        response = self.client.call_coordinator(CREATE_TOPICS, CreateTopicsRequest([spec]))
        assert not response.results[0].error, response.results[0]
        self.client.refresh([name], min_index=response.index)
        return self.client.topic(name, refresh=True)

    def open(self, kind: str, topic: TopicInfo, partition: int = 0, client_id: str = "") -> BlockingConnection:
        info = self.client.topic(topic.name, refresh=True).partitions[partition]
        exchange = self.client.channel(info.host, info.port).connect(TIMEOUT_S, client_id=client_id)
        self._exchanges.append(exchange)
        return exchange

    def batch(self, topic: TopicInfo, values: list[bytes], partition: int = 0, **fields: object) -> Batch:
        row = records(values, int(fields.get("time", TIME))).serialize()  # type: ignore[call-overload]
        return Batch(topic.topic_id, partition, row, len(values), **fields)  # type: ignore[arg-type]

    def subscribe(self, topic: TopicInfo, offset: int, partition: int = 0, credit: int = 1 << 30) -> Reader:
        exchange = self.open("fetch", topic, partition)
        wanted = FetchPartition(1, topic.topic_id, partition, offset, -1, False)
        exchange.send(FETCH, FetchRequest([wanted], [], credit))
        return Reader(exchange, DEFAULT_SCHEMA)

    def close(self) -> None:
        for exchange in self._exchanges:
            exchange.close()
        self.client.close()


def send(exchange: BlockingConnection, batches: list[Batch], correlation: int = 0, acks: int = -1) -> None:
    request = ProduceRequest(correlation, acks, [batch.header() for batch in batches])
    exchange.send(PRODUCE, request, [batch.row for batch in batches])


def answer(exchange: BlockingConnection) -> ProduceResponse:
    return api.decode(exchange.receive()[0], ProduceResponse)


def produce(exchange: BlockingConnection, batch: Batch) -> ProduceResult:
    """Sends one batch and waits for its result."""
    send(exchange, [batch])
    return answer(exchange).results[0]
