"""A simulated cluster for the producer's core, which runs on the real scheduler, network client and metadata cache.

The logs use the leader's real checks of sequence numbers. Time advances only when a test advances it.
"""

from __future__ import annotations

import contextlib
import gc
import math
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Any, NamedTuple

import google_crc32c
import pyarrow as pa

from rayqueue.client.network.client import NetworkClient, NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Operation, TaskScheduler
from rayqueue.client.producer.batches import Calls, TablePart, TopicBatch
from rayqueue.client.producer.core import ProducerCore, WouldBlock
from rayqueue.client.producer.futures import BatchFuture, FutureContext, RecordFuture
from rayqueue.client.producer.idempotence import FixedIdentity
from rayqueue.common.config.clients import OUTAGE_TIMEOUT_MS
from rayqueue.common.format.batch_header import BatchHeader
from rayqueue.common.format.ipc import split_message
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.network import framing
from rayqueue.common.protocol.api import HANDSHAKE, HandshakeResponse, Identity, encode
from rayqueue.common.protocol.controller import (
    INIT_PRODUCER_ID,
    METADATA,
    InitProducerIdResponse,
    MetadataResponse,
    PartitionInfo,
    TopicInfo,
)
from rayqueue.common.protocol.replica import PRODUCE, ProduceBatch, ProduceRequest, ProduceResponse, ProduceResult
from rayqueue.errors import (
    BrokerNotAvailable,
    NotLeaderOrFollower,
    RayQueueError,
    UnknownTopicOrPartition,
)
from rayqueue.producer import BaseProducer
from rayqueue.server.replication.producer_state import MIN_IDLE_MS, ProducerStateManager

TOPIC = "t"
BROKER = "broker"
LEADERS = ("a", "b")
VALUE_AS_KEY = b"the value"
# An older request is lost. No producer could prevent its duplicate at a leader that has forgotten the producer.
MAX_REQUEST_DELAY_S = (MIN_IDLE_MS - OUTAGE_TIMEOUT_MS) / 1000
_API_VERSIONS = {api.key: (api.min_version, api.max_version) for api in (METADATA, INIT_PRODUCER_ID, PRODUCE)}


class Partition:
    """A log of values. `leader` is a host name, or None."""

    def __init__(self, leader: str | None) -> None:
        self.leader = leader
        self.leader_epoch = 0
        self.values: list[bytes] = []
        self.producers = ProducerStateManager()

    def elect(self, leader: str | None) -> None:
        self.leader, self.leader_epoch = leader, self.leader_epoch + 1

    def append(self, header: ProduceBatch, values: list[bytes], now_ms: int = 0) -> int:
        identity = header.producer_id, header.producer_epoch, header.base_sequence
        original = self.producers.check(*identity, len(values))
        if original is not None:
            return original.base_offset
        start = len(self.values)
        self.values += values
        end = len(self.values)
        self.producers.append(BatchHeader(start, end - 1, len(values), 0, *identity, 0, 0, 0, 0), now_ms, end)
        return start


class Cluster:
    """One topic, a broker that always responds, and two hosts that lead the partitions.

    Attributes:
        dead: The hosts that refuse connections.
        frozen: The hosts that `SimulatedProducer.advance` does not serve.
        before_append: Can raise an error for the values of a batch.
        after_append: Can raise an error for a batch that the log contains.
        requests: All produce requests that were sent, each with its messages.
        link_bytes_per_s: The rate at which each connection carries its requests.
        max_request_bytes: The value of `socket.request.max.bytes`. A host disconnects a client that exceeds it.
    """

    def __init__(self, partitions: int = 1) -> None:
        self.now = 0.0
        self.dead: set[str] = set()
        self.frozen: set[str] = set()
        self.before_append: Callable[[list[bytes]], None] = lambda values: None
        self.after_append: Callable[[list[bytes]], None] = lambda values: None
        self.requests: list[tuple[ProduceRequest, list[Any]]] = []
        self.transports: list[Transport] = []
        self.topic_config: dict[str, str] = {}
        self.first_epoch = 0
        self.link_bytes_per_s = math.inf
        self.max_request_bytes = 100 << 20
        self._last_id = 0
        self.create_topic(partitions)

    def create_topic(self, partitions: int) -> None:
        """Replaces the topic. With 0 partitions, it only deletes the topic."""
        self._last_id += 1
        self.topic_id = self._last_id.to_bytes(16, "big")
        self.partitions = [Partition(LEADERS[number % 2]) for number in range(partitions)]

    def sent_values(self) -> list[bytes]:
        """Returns the values in all `requests`."""
        messages = (pa.ipc.read_message(message) for _, messages in self.requests for message in messages)
        batches = (pa.ipc.read_record_batch(message, DEFAULT_SCHEMA) for message in messages)
        return [value for batch in batches for value in batch["value"].to_pylist()]

    def respond(self, host: str, key: int, request: Any, messages: list[Any]) -> Any:
        if key == HANDSHAKE.key:
            return HandshakeResponse(Identity("replica", "cluster", 0, host), _API_VERSIONS, 64)
        if key == INIT_PRODUCER_ID.key:
            self._last_id += 1
            return InitProducerIdResponse(self._last_id, self.first_epoch)
        if key == METADATA.key:
            partitions = [
                PartitionInfo(number, 0 if p.leader else -1, p.leader_epoch, [0], [0], p.leader or "", 1, "")
                for number, p in enumerate(self.partitions)
            ]
            topic = TopicInfo(
                TOPIC, self.topic_id, UNTYPED, self.topic_config, partitions, max_request_bytes=self.max_request_bytes
            )
            return MetadataResponse("cluster", 0, [], "", 0, 0, [topic] if partitions else [])
        results = [self._append(host, *batch) for batch in zip(request.batches, messages, strict=True)]
        return ProduceResponse(results) if request.acks else None

    def _append(self, host: str, header: ProduceBatch, message: bytes) -> ProduceResult:
        parts = split_message(pa.py_buffer(message))
        assert header.crc == google_crc32c.extend(google_crc32c.value(parts.body), parts.header)
        batch = pa.ipc.read_record_batch(pa.ipc.read_message(message), DEFAULT_SCHEMA)
        values, times = batch["value"].to_pylist(), batch["timestamp"].cast(pa.int64()).to_pylist()
        assert (header.record_count, header.min_timestamp, header.max_timestamp) == (
            len(values),
            min(times),
            max(times),
        )
        appended = False
        try:
            if header.topic_id != self.topic_id:
                raise UnknownTopicOrPartition("unknown topic id")
            partition = self.partitions[header.partition]
            if partition.leader != host:
                raise NotLeaderOrFollower("another host leads")
            self.before_append(values)
            now_ms = round(1000 * self.now)
            partition.producers.expire(now_ms - MIN_IDLE_MS, sys.maxsize)  # No leader forgets a producer sooner.
            offset = partition.append(header, values, now_ms)
            appended = True
            self.after_append(values)
        except RayQueueError as error:
            return ProduceResult(-1, -1, error.code, str(error), appended)
        return ProduceResult(offset, -1)


class SentRequest(NamedTuple):
    key: int
    correlation_id: int
    message: Any
    buffers: list[Any]
    size: int
    arrives_at: float


class Transport:
    """A connection in memory. Its requests can still arrive after the client has closed it.

    The kernel of a frozen host still accepts all bytes.
    """

    in_foreground = False
    written_bytes = 0
    unsent_bytes = 0

    def __init__(self, cluster: Cluster, connection: NodeConnection) -> None:
        self.cluster = cluster
        self.connection = connection
        self.host = connection.endpoint.host
        self.requests: deque[SentRequest] = deque()
        self._idle_at = 0.0  # The time at which the link has carried all bytes.
        cluster.transports.append(self)

    @property
    def has_arrived_request(self) -> bool:
        return bool(self.requests) and self.requests[0].arrives_at <= self.cluster.now

    def peer_uid(self) -> int:
        return os.geteuid()

    def delivered_bytes(self) -> int:
        remaining_s = self._idle_at - self.cluster.now
        return self.written_bytes - (int(remaining_s * self.cluster.link_bytes_per_s) if remaining_s > 0 else 0)

    def write(self, pieces: list[Any]) -> None:
        cluster = self.cluster
        frame = memoryview(b"".join(pieces))
        self.written_bytes += len(frame)
        self._idle_at = max(self._idle_at, cluster.now) + len(frame) / cluster.link_bytes_per_s
        key, _, correlation_id, _ = framing.REQUEST_HEADER.unpack_from(frame, framing.SIZE.size)
        request, messages = None, []
        if key == PRODUCE.key:
            body, messages = framing.split_body(frame, framing.REQUEST_HEADER_END, True)
            request = PRODUCE.decode_request(body)
            cluster.requests.append((request, messages))
        self.requests.append(SentRequest(key, correlation_id, request, messages, len(frame), self._idle_at))

    def close(self) -> None:
        while self.requests and self.requests[-1].arrives_at > self.cluster.now:
            self.requests.pop()

    def serve(self, lose_response: bool = False) -> None:
        """Executes the oldest request."""
        key, correlation_id, request, messages, size, arrived_at = self.requests.popleft()
        if self.cluster.now - arrived_at > MAX_REQUEST_DELAY_S:
            self.disconnect()
            return
        if self.host in self.cluster.dead or size > self.cluster.max_request_bytes + framing.SMALL_FRAME_BYTES:
            self.disconnect()
            return
        response = self.cluster.respond(self.host, key, request, messages)
        if lose_response:
            self.disconnect()
        elif response is not None and not self.connection.closed:
            (frame,) = framing.build_frame(framing.RESPONSE_HEADER.pack(correlation_id, 0), encode(response))
            self.connection.receive_buffer[: len(frame)] = frame
            self.connection.bytes_received(len(frame))

    def disconnect(self) -> None:
        self.connection.close(BrokerNotAvailable("disconnected"))


class SimulatedProducer(BaseProducer[Any]):
    """A producer that also acts as its own driver and callback executor."""

    started = True
    forked = False

    def __init__(self, cluster: Cluster, seed: int = 0, identity: FixedIdentity | None = None, **settings: Any) -> None:
        self.cluster = cluster
        self.scheduler = TaskScheduler(lambda: cluster.now)
        self.lock = threading.RLock()
        self.transports: list[Transport] = []
        self._seed, self._identity = seed, identity
        self._callbacks: deque[Callable[[], object]] = deque()
        super().__init__(bootstrap_servers=f"{BROKER}:1", **settings)
        self._call(lambda: self.core.find_topic(TOPIC))

    def _open(self) -> None:
        metadata = ClusterMetadata(NetworkClient(self._config, self.scheduler, self._open_transport, seed=self._seed))
        self.core = ProducerCore(self._config, metadata, self.lock, FutureContext(self, lambda: None), self._identity)
        self._driver, self._core, self._topics, self._future_type = self, self.core, self.core.topics, RecordFuture

    def _open_transport(self, connection: NodeConnection) -> Any:
        self.transports.append(Transport(self.cluster, connection))
        return self.transports[-1]

    def start(self) -> None:
        pass

    def submit(self, callback: Callable[[], object]) -> None:
        self._callbacks.append(callback)

    def submit_calls(self, calls: Calls) -> None:
        self._callbacks.extend(partial(function, *arguments) for function, arguments in calls)

    def process(self, event: Callable[[], object] = lambda: None) -> None:
        """Handles an event and the scheduler's work, as a driver does."""
        scheduler = self.scheduler
        interrupted, scheduler.busy = scheduler.busy, True
        if interrupted:
            scheduler.recover()
        event()
        scheduler.run_due()
        assert not scheduler.ready, "The scheduler is spinning."
        scheduler.busy = False
        while self._callbacks:
            self._callbacks.popleft()()

    def advance(self, seconds: float = 0.0, until: Callable[[], bool] = lambda: False) -> None:
        """Serves all requests to hosts that are not frozen, while the time passes."""
        end = self.cluster.now + seconds
        while True:
            self.process()
            while waiting := [
                t for t in self.transports if t.has_arrived_request and t.host not in self.cluster.frozen
            ]:
                self.process(waiting[0].serve)
            if until() or self.cluster.now >= end:
                return
            delay = self.scheduler.delay()
            next_timer = self.cluster.now + (seconds if delay is None else delay + 1e-9)
            arrivals = [t.requests[0].arrives_at for t in self.transports if t.requests and not t.has_arrived_request]
            self.cluster.now = min(end, next_timer, *arrivals)

    def run(self, operation: Operation[Any]) -> Any:
        task = self.scheduler.start(operation)
        self.advance(1000, until=lambda: task.done)
        assert task.done
        return task.result()

    def _call(self, call: Callable[..., Any], *arguments: Any) -> Any:
        while True:
            try:
                return call(*arguments)
            except WouldBlock as blocked:
                # The wait runs on the I/O thread, which receives no signals.
                signal_hook = sys.getprofile()
                sys.setprofile(None)
                try:
                    self.run(blocked.wait(self._config.max_block_ms / 1000))
                finally:
                    sys.setprofile(signal_hook)

    def produce(
        self, value: bytes = b"v", key: bytes | None = None, partition: int | None = None, on_delivery: Any = None
    ) -> RecordFuture:
        return super().produce(TOPIC, value, key, partition, on_delivery=on_delivery)

    def produce_table(self, values: list[bytes], key: Any = None, partition: int | None = None) -> BatchFuture:
        """Produces a table. With `VALUE_AS_KEY`, each row has its own key."""
        queued = []
        for part in self.prepare_parts(values, key, partition):
            if (batch := self.core.add_table(part)) is None:
                batch = self.batch_of(part)
                self._call(self.core.append, batch)
            queued.append((batch, part))
        return BatchFuture(TOPIC, queued)

    def prepare_parts(
        self, values: list[bytes], key: bytes | list[bytes] | None = None, partition: int | None = None
    ) -> list[TablePart]:
        """Converts and routes a table. `key` can also have the key of each row."""
        topic, _ = self._call(lambda: self.core.find_topic(TOPIC, partition))
        keys = key if isinstance(key, list) else values if key is VALUE_AS_KEY else [key] * len(values)
        table = pa.table({"value": values, "key": pa.array(keys, pa.binary())})
        return self._call(self.core.prepare_table, topic, table, None, partition)

    def prepare_table(self, *arguments: Any) -> list[TopicBatch]:
        """Returns a batch for each result of `prepare_parts`."""
        return list(map(self.batch_of, self.prepare_parts(*arguments)))

    def batch_of(self, part: TablePart) -> TopicBatch:
        batch = TopicBatch.of_table(part, self.core.context)
        batch.partition_if_large()
        return batch

    def flush(self) -> None:
        """Waits for all outcomes, and checks that the producer then holds nothing."""
        assert self.run(self.core.flush(None)) == 0
        assert not self.core.accumulator.incomplete
        assert self.core.accumulator.available_memory == self._config.buffer_memory

    def random_event(self, random: Random) -> None:
        """Serves a request, lets time pass, or causes a fault."""
        cluster = self.cluster
        event = random.choices(["serve", "time", "disconnect", "elect", "kill", "revive"], [70, 20, 2, 2, 1, 3])[0]
        waiting = [transport for transport in self.transports if transport.has_arrived_request]
        if event == "serve" and waiting:
            # A request on a closed connection is usually lost. Otherwise it arrives late.
            transport = random.choice(waiting)
            if transport.connection.closed and random.random() < 0.5:
                transport.requests.clear()
            else:
                self.process(lambda: transport.serve(lose_response=random.random() < 0.04))
        elif event == "time":
            cluster.now += random.choice([0.001, 0.005, 0.03])
        elif event == "disconnect":
            self.process(random.choice(self.transports[-3:]).disconnect)
        elif event == "elect":
            random.choice(cluster.partitions).elect(random.choice([*LEADERS, *LEADERS, None]))
        elif event == "kill":
            cluster.dead.add(random.choice(LEADERS))
        elif event == "revive":
            cluster.dead.clear()
        self.process()


@contextlib.contextmanager
def signal_at(moment: int, handler: Callable[[], object]) -> Iterator[None]:
    """Runs a handler at the n-th point where Python checks for signals, which is on entering or leaving a function."""

    def count(frame: Any, event: str, argument: Any) -> None:
        nonlocal moment
        if event in ("call", "c_return") and "rayqueue" in frame.f_globals.get("__name__", ""):
            moment -= 1
            if moment == 0:
                handler()

    gc.disable()  # The signal must not hit the finalizers of earlier simulations.
    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(None)
        gc.enable()


def interrupt() -> None:
    raise KeyboardInterrupt


def connected(partitions: int = 1, **settings: Any) -> tuple[Cluster, SimulatedProducer]:
    """Returns a producer that has written one record to each partition. The list of requests is empty."""
    cluster = Cluster(partitions)
    producer = SimulatedProducer(cluster, **settings)
    for number in range(partitions):
        producer.produce(b"first", partition=number)
    producer.flush()
    producer.advance(2)
    cluster.requests.clear()
    return cluster, producer


def record_counts(cluster: Cluster) -> list[int]:
    return [batch.record_count for request, _ in cluster.requests for batch in request.batches]
