"""The leaders of the internal topics, as a coordinator sees them through its connections.

A partition is one list of records, and commits each batch when it arrives. The partition simulation covers
replication. Duplicates and fenced producers are detected by the real `ProducerStateManager`, and the real
`durability.must_flush` decides what a log keeps in a power failure.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from random import Random
from typing import Any

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import NO_PRODUCER, SPARSE_BATCH, BatchHeader, pack_entry
from rayqueue.common.format.codec import write_message
from rayqueue.common.format.log.batches import with_offsets
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.metadata.records import BrokerRecord, PartitionRecord, ReplicaActorRecord, TopicRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol import replica as rpc
from rayqueue.errors import (
    BrokerNotAvailable,
    FencedLeaderEpoch,
    NotEnoughReplicas,
    NotLeaderOrFollower,
    RayQueueError,
    RequestTimeout,
)
from rayqueue.server.coordinator_runtime.records import EncodedRecord
from rayqueue.server.replication import durability
from rayqueue.server.replication.producer_state import ProducerStateManager
from tests.server.replication.simulation.event_loop import EventLoop
from tests.simulation.framework import Scheduler

# A call fails after this time at the latest. With the runtime's own limit, each lost response would stall a run.
CALL_TIMEOUT_S = 1.0
MAX_DELAY_US = 3_000_000
RETRANSMIT_US = 40_000
INTERNAL_CONFIG = TopicConfig.parse({"flush.messages": -1})  # The logs must be flushed despite it.


class InternalPartition:
    """The log of one shard.

    Args:
        on_append: Receives the records of each batch that is added to the log.

    Attributes:
        leader: The id of the broker that leads the partition.
        topic: The name of its topic, which `Leaders.create_topic` assigns.
        loss_epoch: The last leader epoch that began after a power failure, or -1.
        subscriptions: The fetches that are waiting for new records.
    """

    def __init__(self, leader: int, on_append: Callable[[list[EncodedRecord]], None]) -> None:
        self.leader, self.leader_epoch, self.end_offset = leader, 1, 0
        self.producers = ProducerStateManager()
        self.subscriptions: dict[LeaderConnection, Callable[[], None]] = {}
        self.topic = ""
        self.loss_epoch = -1
        self._flushed_offset = 0
        self._on_append = on_append
        self._records: list[tuple[int, EncodedRecord]] = []

    @property
    def records(self) -> list[EncodedRecord]:
        return [record for _, record in self._records]

    def elect(self, leader: int) -> None:
        """Starts a new leader epoch."""
        self.leader = leader
        self.leader_epoch += 1

    def lose_power(self, random: Random) -> None:
        """Cuts the power of all replicas. The kernel may have written everything back, or nothing."""
        if random.random() < 0.8:
            self._records = [(offset, record) for offset, record in self._records if offset < self._flushed_offset]
            self.end_offset = self._flushed_offset
            self.producers.truncate(self.end_offset)
        self._flushed_offset = self.end_offset
        self.loss_epoch = self.leader_epoch + 1

    def check_leader(self, broker_id: int) -> None:
        if broker_id != self.leader:
            raise NotLeaderOrFollower(f"Broker {broker_id} is not the leader.")

    def produce(self, batch: rpc.ProduceBatch, message: bytes) -> int:
        """Appends a batch unless it is a duplicate, and returns its first offset."""
        if batch.leader_epoch < self.leader_epoch:
            raise FencedLeaderEpoch(f"The leader epoch is {self.leader_epoch}, not {batch.leader_epoch}.")
        producer, count = (batch.producer_id, batch.producer_epoch, batch.base_sequence), batch.record_count
        if (original := self.producers.check(*producer, count)) is not None:
            return original.base_offset
        offset, decoded = self.end_offset, pa.ipc.read_record_batch(pa.py_buffer(message), DEFAULT_SCHEMA)
        header = BatchHeader(offset, offset + count - 1, count, self.leader_epoch, *producer, 0, 0, 0, 0)
        self.producers.append(header, 0, offset + count)
        self.add(list(zip(decoded["key"].to_pylist(), decoded["value"].to_pylist(), strict=True)))
        return offset

    def add(self, records: list[EncodedRecord]) -> None:
        """Appends records without any checks."""
        self._records += enumerate(records, self.end_offset)
        self.end_offset += len(records)
        if durability.must_flush(self.topic, INTERNAL_CONFIG, False):
            self._flushed_offset = self.end_offset
        self._on_append(records)
        for send_records in list(self.subscriptions.values()):
            send_records()

    def read(self, offset: int, max_records: int) -> tuple[bytes, bytes, int]:
        """Returns the index entry and the message of a sparse batch that starts at an offset, and the next offset."""
        first = bisect_left(self._records, (offset,))
        offsets, records = zip(*self._records[first : first + max_records], strict=True)
        keys, values = zip(*records, strict=True)
        message, _ = write_message(keys, values, None, [0] * len(keys))
        sparse = with_offsets(ipc.split_message(pa.py_buffer(message)), np.array(offsets))
        last = offsets[-1]
        header = BatchHeader(
            offset, last, last - offset + 1, self.leader_epoch, NO_PRODUCER, -1, -1, 0, 0, SPARSE_BATCH, 0
        )
        batch = ipc.to_log_batch(sparse, header)
        data = b"".join((batch.metadata, batch.body))
        return pack_entry(header, 0, len(data), len(batch.metadata)), data, last + 1

    def compact(self, random: Random) -> int:
        """Compacts the log below a random offset, and returns the number of removed records. The last record stays."""
        self._flushed_offset = self.end_offset  # The cleaner flushes first.
        limit = random.randrange(max(1, self.end_offset))
        latest = {key: offset for offset, (key, _) in self._records if offset < limit}
        drop_tombstones = random.random() < 0.5
        size = len(self._records)
        self._records = [
            (offset, (key, value))
            for offset, (key, value) in self._records
            if offset >= limit or (latest[key] == offset and not (drop_tombstones and value is None))
        ]
        return size - len(self._records)


class Leaders:
    """The partitions of all internal topics, and the faults of the connections to their leaders.

    Attributes:
        topics: The partitions of each topic, by its id. The id of a topic is its encoded name.
        isolated: The brokers whose requests neither arrive nor time out until they leave this set.
        reject_rate: The probability that an append fails.
        loss_rate: The probability that the response to an append is lost.
        delay_rate: The probability that an append is delayed, usually until after its timeout.
        faulty_appends: The number of appends that one of these rates has affected.
    """

    def __init__(self, scheduler: Scheduler, random: Random, broker_ids: Iterable[int]) -> None:
        self.scheduler, self.random = scheduler, random
        self.topics: dict[bytes, list[InternalPartition]] = {}
        self.isolated: set[int] = set()
        self.reject_rate = self.loss_rate = self.delay_rate = 0.0
        self.faulty_appends = 0
        self._broker_ids = list(broker_ids)

    def create_topic(self, name: str, partitions: list[InternalPartition]) -> None:
        self.topics[name.encode()] = partitions
        for partition in partitions:
            partition.topic = name

    def metadata(self) -> ClusterState:
        """Returns a snapshot of the metadata, which has the brokers and the internal topics with their leaders."""
        state, brokers = ClusterState(), self._broker_ids
        for broker_id in brokers:
            state.replay(BrokerRecord(broker_id, "", f"broker {broker_id}", "", broker_id, "", pool_size=1))
            state.replay(ReplicaActorRecord(broker_id, 0, f"replica {broker_id}", "", broker_id))
        for topic_id, partitions in self.topics.items():
            state.replay(TopicRecord(topic_id.decode(), topic_id, SchemaDefinition()))
            for number, partition in enumerate(partitions):
                epoch = partition.leader_epoch
                record = PartitionRecord(topic_id, number, brokers, 0, brokers, [], partition.leader, epoch, epoch)
                state.replay(replace(record, loss_epoch=partition.loss_epoch))
        return state

    def latency_us(self) -> int:
        return 100 + int(self.random.random() * 1_900)

    def draw_fault(self, rate: float) -> bool:
        """Returns whether a fault with this probability affects an append."""
        is_faulty = rate > 0 and self.random.random() < rate
        self.faulty_appends += is_faulty
        return is_faulty


class LeaderConnection:
    """Replaces the `ClientConnection` of a `ShardLog`. It carries message objects, in order.

    A request that has been sent still arrives after the connection has closed or its process has ended.
    """

    def __init__(self, leaders: Leaders, broker_id: int, loop: EventLoop) -> None:
        self.address = f"broker {broker_id}"
        self.closed = False
        self.error: RayQueueError = BrokerNotAvailable(f"The connection to {self.address} was closed.")
        self._leaders, self._scheduler, self._random = leaders, leaders.scheduler, leaders.random
        self._broker_id, self._loop = broker_id, loop
        self._requests: deque[Callable[[], None]] = deque()
        self._responses: deque[Callable[[], None]] = deque()
        self._last_arrival_us = 0
        self._close_callbacks: list[Callable[[], None]] = []
        self._response: asyncio.Future[Any] | None = None  # A `ShardLog` makes one call at a time.
        self._fetched_partition: InternalPartition | None = None
        self._fetch_offset = 0

    # The interface of `ClientConnection`

    async def call(self, api: Any, request: Any, timeout_s: float, buffers: Sequence[bytes] = ()) -> Any:
        if self.closed:
            raise self.error
        assert self._response is None
        response = self._response = self._loop.create_future()
        timer = self._loop.call_later(min(timeout_s, CALL_TIMEOUT_S), self._time_out, response)
        if api is rpc.PRODUCE:
            is_delayed = self._leaders.draw_fault(self._leaders.delay_rate)
            delay_us = self._random.randrange(MAX_DELAY_US) if is_delayed else 0
            self._to_leader(partial(self._produce, response, *request.batches, *buffers), delay_us)
        elif api is rpc.CONFIRM_OWNER:
            self._to_leader(partial(self._confirm_owner, response, request))
        else:
            assert api is rpc.DESCRIBE_PRODUCERS, api
            self._to_leader(partial(self._describe_producer, response, *request.queries))
        try:
            outcome = await response
        finally:
            timer.cancel()
            self._response = None
        if isinstance(outcome, RayQueueError):
            raise outcome
        return outcome

    def subscribe(self, api: Any, request: rpc.FetchRequest, on_response: Callable[..., None]) -> int:
        self._on_fetch = on_response
        self.send(api, request)
        return 1

    def send(self, api: Any, request: rpc.FetchRequest, correlation_id: int = 0) -> None:
        assert api is rpc.FETCH, api
        if not self.closed and (request.add or request.remove):  # The leader ignores the credit.
            self._to_leader(partial(self._update_fetch, request))

    def on_close(self, callback: Callable[[], None]) -> None:
        self._close_callbacks.append(callback)

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            if self._response is not None:
                _complete(self._response, self.error)
            for callback in self._close_callbacks:
                self._loop.call_soon(callback)

    def _time_out(self, response: asyncio.Future[Any]) -> None:
        if self._broker_id not in self._leaders.isolated:
            _complete(response, RequestTimeout(f"{self.address} did not respond in time."))
        elif not response.done():
            self._loop.call_later(CALL_TIMEOUT_S, self._time_out, response)

    # The link

    def _to_leader(self, handle: Callable[[], None], delay_us: int = 0) -> None:
        self._requests.append(handle)
        arrival_us = self._scheduler.now_us + self._leaders.latency_us() + delay_us
        self._last_arrival_us = max(self._last_arrival_us, arrival_us)
        self._scheduler.at(self._last_arrival_us, self._arrive_at_leader)

    def _arrive_at_leader(self) -> None:
        if self._broker_id in self._leaders.isolated:
            self._scheduler.after(RETRANSMIT_US, self._arrive_at_leader)
        else:
            self._requests.popleft()()

    def _to_coordinator(self, function: Callable[..., None], *args: Any) -> None:
        self._responses.append(partial(function, *args))
        self._scheduler.after(self._leaders.latency_us(), self._arrive_at_coordinator)

    def _arrive_at_coordinator(self) -> None:
        deliver = self._responses.popleft()
        if not self.closed:
            self._loop.call_soon(deliver)

    # The leader's end

    def _partition(self, request: Any) -> InternalPartition:
        partition = self._leaders.topics[request.topic_id][request.partition]
        partition.check_leader(self._broker_id)
        return partition

    def _produce(self, response: asyncio.Future[Any], batch: rpc.ProduceBatch, message: bytes) -> None:
        leaders = self._leaders
        try:
            if leaders.draw_fault(leaders.reject_rate):
                raise NotEnoughReplicas("The ISR is too small.")
            result = rpc.ProduceResult(self._partition(batch).produce(batch, message), -1)
        except RayQueueError as error:
            result = rpc.ProduceResult(-1, -1, error.code, str(error))
        if not leaders.draw_fault(leaders.loss_rate):
            self._to_coordinator(_complete, response, rpc.ProduceResponse([result]))
        elif self._random.random() < 0.5:
            self._to_coordinator(self.close)

    def _confirm_owner(self, response: asyncio.Future[Any], request: rpc.ConfirmOwnerRequest) -> None:
        """A real leader also fails to confirm the current owner at times, for example if a follower is silent."""
        partition = self._leaders.topics[request.topic_id][request.partition]
        is_leader = partition.leader == self._broker_id and partition.leader_epoch == request.leader_epoch
        entry = partition.producers.entries.get(request.producer_id)
        is_owner = entry is not None and entry.producer_epoch == request.producer_epoch
        is_confirmed = is_leader and is_owner and self._random.random() < 0.8
        self._to_coordinator(_complete, response, rpc.ConfirmOwnerResponse(is_confirmed))

    def _describe_producer(self, response: asyncio.Future[Any], query: rpc.ProducerQuery) -> None:
        try:
            entry = self._partition(query).producers.entries.get(query.producer_id)
            result = rpc.ProducerResult(producer_epoch=entry.producer_epoch if entry else -1)
        except RayQueueError as error:
            result = rpc.ProducerResult(error=error.code, message=str(error))
        self._to_coordinator(_complete, response, rpc.DescribeProducersResponse([result]))

    def _update_fetch(self, request: rpc.FetchRequest) -> None:
        self._end_fetch()
        for fetch in request.add:
            try:
                partition = self._fetched_partition = self._partition(fetch)
            except RayQueueError as error:
                self._send_part(rpc.FetchPart(fetch.subscription, -1, -1, -1, error=error.code, message=str(error)))
                continue
            self._fetch_offset = fetch.offset
            partition.subscriptions[self] = partial(self._send_records, partition, fetch.subscription)
            if fetch.offset == partition.end_offset:
                self._send_part(rpc.FetchPart(fetch.subscription, partition.end_offset, 0, partition.leader_epoch))
            self._send_records(partition, fetch.subscription)

    def _end_fetch(self) -> None:
        if self._fetched_partition is not None:
            del self._fetched_partition.subscriptions[self]
            self._fetched_partition = None

    def _send_records(self, partition: InternalPartition, subscription: int) -> None:
        if self.closed or not self._loop.alive:
            self._end_fetch()
            return
        while self._fetch_offset < partition.end_offset:
            entry, data, self._fetch_offset = partition.read(self._fetch_offset, self._random.randint(1, 2_000))
            self._send_part(rpc.FetchPart(subscription, partition.end_offset, 0, partition.leader_epoch, entry), data)

    def _send_part(self, part: rpc.FetchPart, *buffers: bytes) -> None:
        self._to_coordinator(self._on_fetch, rpc.FetchResponse([part]), list(buffers))


def _complete(response: asyncio.Future[Any], outcome: Any) -> None:
    if not response.done():
        response.set_result(outcome)
