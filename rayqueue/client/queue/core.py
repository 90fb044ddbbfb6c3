"""A process's use of one queue, without I/O. The coroutines run on the scheduler, and items are bytes here.

`get` takes an item in two steps. It acquires a provisional lock, and then acknowledges the item. A consumer that dies
before the second step therefore loses nothing.

The methods that return a `DirectCall` prepare the first attempt of an operation for the caller's thread.
"""

# Decision: The caller's thread sends one request of a queue and handles its success. It never runs the scheduler's
#   coroutines.
# Reason: An interrupt could stop the operations of other threads at any point, and no recovery could rebuild their
#   state. One request is easy to continue, because a put is idempotent and the leader remembers the result of an
#   acknowledgement.
# Cost: The asyncio queue, concurrent calls and a process with several tasks still switch threads. A signal handler that
#   interrupts a direct call outside its wait cannot wait for the same queue.

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from rayqueue.client.admin.core import requiring_known_settings
from rayqueue.client.admin.queues import delete_queue_request
from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.consumer.message import Message
from rayqueue.client.conversion.serialization import record_too_large
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.client.network.client import Channel, DirectCall, response_of
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, Operation, Semaphore
from rayqueue.client.queue.item_size import check_item_size
from rayqueue.client.share.core import decode_acquired
from rayqueue.client.share.fetcher import MAX_WAIT_S, Demand, ShareFetcher
from rayqueue.client.share.leaders import LeaderClient
from rayqueue.client.share.pool import ConnectionPool
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.format.batch_header import SEQUENCE_MODULUS
from rayqueue.common.format.codec import write_message
from rayqueue.common.network.framing import SMALL_FRAME_BYTES, Buffer
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import (
    DELETE_TOPICS,
    INIT_PRODUCER_ID,
    OPEN_QUEUE,
    OpenQueueRequest,
    TopicInfo,
)
from rayqueue.common.protocol.dead_letters import Failure, RecordContent, build_dead_letter
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.replica import PRODUCE, ProduceBatch, ProduceRequest, ProduceResponse
from rayqueue.common.protocol.share import (
    PURGE_QUEUE,
    QUEUE_SIZE,
    Acknowledgement,
    AcknowledgeType,
    PurgeQueueRequest,
    QueueSizeRequest,
    QueueSizeResponse,
    Withheld,
)
from rayqueue.errors import (
    DeliveryTimeout,
    InvalidRecordState,
    OutOfOrderSequence,
    QueueFull,
    RayQueueError,
    RecordTooLarge,
    RequestTimeout,
    UnknownTopicOrPartition,
    UnsupportedVersion,
    check_code,
    from_code,
)

# The time for which a call without a timeout retries while the cluster is unavailable. Waiting for an item or for room
# does not count.
OUTAGE_TIMEOUT_S = 120.0
# A call waits this much longer than its timeout for a response that is on its way.
RESPONSE_MARGIN_S = 1.0
# `pool.MAX_MEMBERS` depends on these limits. A `join` and a `put` that waits for room also ask for the size.
MAX_CONCURRENT_PUTS = 8
MAX_CONCURRENT_SIZE_REQUESTS = 7
# The default of `socket.request.max.bytes` leaves room for this batch.
MAX_BATCH_BYTES = 96 << 20
# An item takes at least an offset and a timestamp in its batch.
_MIN_ITEM_OVERHEAD = 12
# An item that was acknowledged for a cancelled `get` waits this long for the next one, and is then put back.
RESTORE_DELAY_S = 0.5
# The pause between two requests for a condition that the leader does not wait for.
POLL_INTERVAL_S = 0.1
NO_ROOM_ERROR = "A cancelled call had removed the item, and the queue had no room for it when the client closed."


class EncodedItems(NamedTuple):
    """Items as one record batch, which the leader appends as a whole or not at all."""

    size: int
    message: Buffer
    crc: int
    timestamp_ms: int


def limited_items(values: Iterable[bytes | None]) -> list[bytes | None]:
    """Returns the serialized items of one batch, or raises `RecordTooLarge` as soon as they exceed a limit."""
    taken = []
    batch_bytes = 0
    for value in values:
        check_item_size(len(value or b""))
        batch_bytes += len(value or b"") + _MIN_ITEM_OVERHEAD
        _check_batch_size(batch_bytes)
        taken.append(value)
    return taken


def _check_batch_size(size: int) -> None:
    if size > MAX_BATCH_BYTES:
        raise RecordTooLarge(f"The items have at least {size} bytes, but the limit is 96 MiB. Put fewer at a time.")


def encode_items(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None = None,
    headers: Sequence[list[tuple[str, bytes | None]]] | None = None,
) -> EncodedItems:
    """Builds the batch for serialized items. Any thread may call this function.

    Raises:
        RecordTooLarge: An item or the whole batch is too large.
    """
    values = limited_items(values)
    now_ms = time.time_ns() // 1_000_000
    message, crc = write_message(keys, values, headers, [now_ms] * len(values))
    _check_batch_size(len(message))
    return EncodedItems(len(values), message, crc, now_ms)


@dataclass
class _Producer:
    """An idempotent producer with one batch in flight at most."""

    producer_id: int
    sequence: int = 0


@dataclass
class Put:
    """The progress of one `put`.

    Attributes:
        delay_ms: The time for which the queue keeps the items before it delivers them.
        producer: The producer under which an attempt has an unknown outcome, or None. Every retry must then use it.
        direct_outcome: The response or the error of a direct call, until the next attempt continues with it.
    """

    items: EncodedItems
    delay_ms: int = 0
    producer: _Producer | None = None
    direct_outcome: Future[Any] | None = None


@dataclass(eq=False)
class ItemRequest(Demand):
    """The progress of one `get` or `receive`.

    Attributes:
        restored: Items that an earlier, cancelled call has removed from the queue. They replace `acquired`.
        acceptance: The outcome of the acknowledgement, once that has been sent.
    """

    restored: list[bytes | None] | None = None
    acceptance: Future[None] | None = None


@dataclass
class Completion:
    """The progress of the acknowledgements that end some tasks. `outcomes` is empty until they have been queued."""

    acknowledgements: list[Acknowledgement]
    outcomes: list[Future[None]] = field(default_factory=list)


class QueueCore:
    """The operations on one queue.

    Queues that share a `pool` each have their own `metadata`. A refresh then asks only for the queue that needs it, and
    the errors of one queue do not reach the others.

    Attributes:
        topic_id: The id of the queue's topic, or b"" until the queue has been opened.
    """

    def __init__(
        self, metadata: ClusterMetadata, name: str, topic_id: bytes, pool: ConnectionPool | None = None
    ) -> None:
        self.name = name
        self.topic_id = topic_id
        self._metadata = metadata
        self._network = metadata.network
        self._scheduler = metadata.scheduler
        self._leaders = LeaderClient(metadata, pool, self._holds_locks)
        self._fetcher = ShareFetcher(self._leaders, name, MAX_BATCH_BYTES, auto_renew=True)
        self._layout: TopicLayout | None = None
        self._idle_producers: list[_Producer] = []
        self._put_order = Semaphore(1)
        self._put_slots = Semaphore(MAX_CONCURRENT_PUTS)
        self._size_slots = Semaphore(MAX_CONCURRENT_SIZE_REQUESTS)
        self._room_order = Semaphore(1)
        self._join_order = Semaphore(1)
        self._restored: deque[bytes | None] = deque()
        self._restorations: dict[Future[None], None] = {}
        self._is_closing = False
        metadata.add_listener(self._release_if_deleted)

    @property
    def _partition(self) -> GroupPartition:
        return GroupPartition(self.topic_id, 0)

    def _holds_locks(self) -> bool:
        return self._fetcher.acknowledgements.holds_locks(self._partition)

    # Opening and deleting

    async def open(self, request: OpenQueueRequest | None, timeout: float | None) -> TopicInfo:
        """Sends the request if there is one, and looks up the queue. A request is not retried.

        The timeout does not include discovery, because connecting to Ray can take many seconds.

        Raises:
            UnknownTopicOrPartition: The queue does not exist, or is not the one with `topic_id`.
        """
        await self._metadata.bootstrap()
        attempt = partial(self._open, request)
        with requiring_known_settings():
            return await self._bounded(self._network.retry(attempt) if request is None else attempt(), timeout or None)

    async def _open(self, request: OpenQueueRequest | None) -> TopicInfo:
        return await self._network.in_turn(partial(self._look_up, request))

    async def _look_up(self, request: OpenQueueRequest | None) -> TopicInfo:
        metadata = self._metadata
        index = -1
        await metadata.with_default_timeout(metadata.refresh([]))
        if request is not None:
            timeout = request.timeout_ms / 1000 + self._network.request_timeout
            response = await self._scheduler.with_timeout(
                metadata.call_coordinator(OPEN_QUEUE, request, timeout), timeout
            )
            check_code(response.results[0].error, response.results[0].message)
            index = response.index
        await metadata.with_default_timeout(self._refresh(index))
        topic = metadata.topics.get(self.name)
        if topic is None or self.topic_id not in (b"", topic.topic_id):
            raise self._deleted_error()
        self._leaders.track([self.name])
        self._layout = TopicLayout(topic)
        self.topic_id = topic.topic_id
        return topic

    async def _refresh(self, index: int) -> None:
        while (await self._metadata.refresh([self.name], index)).index < index:
            await self._scheduler.sleep(self._network.backoff(0))

    async def _ensure_open(self) -> None:
        """Looks up the queue unless that has been done. It retries for as long as the cluster is unavailable."""
        if self._layout is None:
            await self._network.retry(partial(self._open, None))
        if self.topic_id not in self._leaders.topics:
            raise self._deleted_error()

    def _deleted_error(self) -> UnknownTopicOrPartition:
        return UnknownTopicOrPartition(f"The queue {self.name!r} has been deleted or has expired. Create a new one.")

    async def delete(self) -> None:
        """Deletes the queue and its dead letters. A queue that no longer exists is not an error."""
        metadata = self._metadata
        names = [self.name, dead_letter_queue_name(self.name)]
        await metadata.with_default_timeout(metadata.refresh(names))
        queue = metadata.topics.get(self.name)
        if queue is None or queue.topic_id != self.topic_id or not queue.is_queue:
            return
        request = delete_queue_request(queue, metadata.topics)
        timeout = request.timeout_ms / 1000 + self._network.request_timeout
        response = await self._scheduler.with_timeout(
            metadata.call_coordinator(DELETE_TOPICS, request, timeout), timeout
        )
        for result in response.results:
            if result.error not in (0, UnknownTopicOrPartition.code):
                raise from_code(result.error, result.message)
        await metadata.with_default_timeout(self._refresh(response.index))

    async def flush(self) -> None:
        """Waits at most `request.timeout.ms` until the items of cancelled calls are back in the queue.

        The process is about to lose these items, so those for which the queue has no room become dead letters.
        """
        self._is_closing = True

        async def wait() -> None:
            await self._fetcher.flush()
            for restoration in list(self._restorations):
                await self._scheduler.wait(restoration, None)

        await self._scheduler.wait(self._scheduler.spawn(wait()), self._network.request_timeout)

    async def close(self) -> None:
        """Flushes the queue and leaves the pool. Its remaining background work fails at its next request."""
        await self.flush()
        self._leaders.release()
        self._metadata.close()

    def _release_if_deleted(self) -> None:
        if self._layout is not None and self.topic_id not in self._leaders.topics:
            self._leaders.release()

    async def give_back_all(self) -> None:
        """Stops taking items, and returns the unfinished ones without counting their deliveries."""
        await self._scheduler.wait(self._scheduler.spawn(self._fetcher.stop()), self._network.request_timeout)

    # The size

    async def size(self) -> QueueSizeResponse:
        await self._size_slots.acquire(self._scheduler)
        try:
            return await self._bounded(self._network.retry(partial(self._request_size, 0, 0.0)), None)
        finally:
            self._size_slots.release()

    async def _request_size(self, room: int, wait: float, until_empty: bool = False) -> QueueSizeResponse:
        await self._ensure_open()
        connection = await self._leaders.connect(self._partition, Channel.CONTROL)
        request = QueueSizeRequest(self.topic_id, room, math.ceil(wait * 1000), until_empty)
        return await self._leaders.call(connection, self._partition, QUEUE_SIZE, request, wait)

    async def join(self, timeout: float | None) -> None:
        """Waits until all items are finished. It keeps waiting while the cluster is unavailable.

        Raises:
            RequestTimeout: The queue still has items after `timeout` seconds, or its leader has not responded.
        """
        await self._metadata.bootstrap()
        now = self._scheduler.now
        deadline = math.inf if timeout is None else now() + timeout
        while True:
            limit = None if timeout is None else max(0.0, deadline - now()) + RESPONSE_MARGIN_S
            # One call at a time waits at the leader, because many requests would hold up those of other queues.
            if not await self._join_order.acquire(self._scheduler, limit):
                raise RequestTimeout(f"The queue {self.name!r} has not become empty in time.")
            try:
                response = await self._wait_until_empty(deadline)
            finally:
                self._join_order.release()
            if not response.size and not response.in_flight:
                return
            if now() >= deadline:
                raise RequestTimeout(
                    f"The queue {self.name!r} still has {response.size - response.delayed} waiting items, "
                    f"{response.delayed} delayed ones and {response.in_flight} in flight."
                )

    async def _wait_until_empty(self, deadline: float) -> QueueSizeResponse:
        remaining = max(0.0, deadline - self._scheduler.now())
        request = self._network.retry(partial(self._request_size, 0, min(MAX_WAIT_S, remaining), until_empty=True))
        return await self._scheduler.with_timeout(
            request, None if deadline == math.inf else remaining + RESPONSE_MARGIN_S
        )

    async def purge(self) -> int:
        """Removes the waiting and the delayed items, and returns their number."""
        await self._metadata.bootstrap()
        return await self._bounded(self._network.retry(self._request_purge), None)

    async def _request_purge(self) -> int:
        await self._ensure_open()
        connection = await self._leaders.connect(self._partition, Channel.CONTROL)
        request = PurgeQueueRequest(self.topic_id)
        return (await self._leaders.call(connection, self._partition, PURGE_QUEUE, request)).count

    async def _bounded[T](self, operation: Operation[T], timeout: float | None) -> T:
        """Runs an operation within the user's timeout and its margin, and at most for `OUTAGE_TIMEOUT_S`."""
        limit = OUTAGE_TIMEOUT_S if timeout is None else min(OUTAGE_TIMEOUT_S, max(0.0, timeout) + RESPONSE_MARGIN_S)
        return await self._scheduler.with_timeout(operation, limit)

    # Putting

    def direct_put(self, put: Put) -> DirectCall | None:
        connection = self._leaders.idle_connection(self._partition, Channel.PRODUCE)
        if connection is None or not self._idle_producers or self._exceeded_limit(put.items):
            return None
        producer = put.producer = self._idle_producers.pop()
        outcome = put.direct_outcome = Future()

        def finish(response: ProduceResponse, _: object) -> bool:
            if response.results[0].error:
                return False
            self._handle_produce_response(put, response, was_unknown=False)
            return True

        def hand_over(call: DirectCall) -> None:
            self._leaders.take_over(call, self._partition, lambda response, _: outcome.set_result(response))

        request = self._produce_request(put.items, put.delay_ms, producer)
        limit = self._leaders.request_timeout()
        return DirectCall(connection, PRODUCE, request, limit, [put.items.message], lambda: None, finish, hand_over)

    async def put(self, put: Put, block: bool, timeout: float | None) -> None:
        """Appends items, and returns when they have been replicated.

        Raises:
            QueueFull: The queue had no room in time. Nothing was written.
            DeliveryTimeout: The items may or may not have been written.
            RayQueueError: Nothing was written.
        """
        await self._metadata.bootstrap()
        now = self._scheduler.now
        deadline = now() + timeout if block and timeout else None
        try:
            while True:
                try:
                    return await self._bounded(self._append(put), None if deadline is None else deadline - now())
                except QueueFull:
                    if not block or timeout == 0 or not await self._wait_for_room(put.items.size, deadline):
                        raise
                    if put.delay_ms:  # The queue may have reached its limit for delayed items instead.
                        await self._scheduler.sleep(POLL_INTERVAL_S)
                        if deadline is not None and now() >= deadline:
                            raise
        except RayQueueError as error:
            if put.producer is None:
                raise
            raise DeliveryTimeout(
                f"The items may or may not have been written. {type(error).__name__}: {error}"
            ) from error

    async def _append(self, put: Put) -> None:
        """Retries until the leader has appended the items or has rejected them."""
        await self._ensure_open()
        failures = 0
        while True:
            try:
                return await self._attempt(put)
            except RayQueueError as error:
                is_retriable = error.retriable or (isinstance(error, OutOfOrderSequence) and put.producer is None)
                if isinstance(error, QueueFull) or not is_retriable:
                    raise
                self._scheduler.record_error(error)
            await self._scheduler.sleep(self._network.backoff(failures))
            failures += 1

    async def _attempt(self, put: Put) -> None:
        outcome, put.direct_outcome = put.direct_outcome, None
        was_unknown = put.producer is not None and outcome is None
        if outcome is None and self._exceeded_limit(put.items):
            await self._metadata.refresh([self.name])  # The limit may have been raised.
            if limit := self._exceeded_limit(put.items):
                size = len(put.items.message)
                raise record_too_large("the items", size, self.name, {"socket.request.max.bytes": limit})
        try:
            response = await (self._send(put) if outcome is None else response_of(outcome))
        except UnsupportedVersion:
            put.producer = None  # The request was not sent.
            raise
        self._handle_produce_response(put, response, was_unknown)

    def _exceeded_limit(self, items: EncodedItems) -> int | None:
        """Returns `socket.request.max.bytes` if the leader would close the connection instead of reading the items."""
        topic = self._metadata.topics.get(self.name)
        limit = 0 if topic is None else topic.max_request_bytes
        return limit if limit and len(items.message) > limit + SMALL_FRAME_BYTES // 2 else None

    async def _send(self, put: Put) -> ProduceResponse:
        await self._put_slots.acquire(self._scheduler)
        try:
            await self._put_order.acquire(self._scheduler)  # Concurrent calls are sent in the order of their arrival.
            try:
                connection = await self._leaders.connect(self._partition, Channel.PRODUCE)
                producer = put.producer or await self._take_producer()
            finally:
                self._put_order.release()
            put.producer = producer
            request = self._produce_request(put.items, put.delay_ms, producer)
            return await self._leaders.call(connection, self._partition, PRODUCE, request, 0.0, [put.items.message])
        finally:
            self._put_slots.release()

    def _handle_produce_response(self, put: Put, response: ProduceResponse, was_unknown: bool) -> None:
        (result,) = response.results
        producer = put.producer
        assert producer is not None
        if not result.error:
            producer.sequence = (producer.sequence + put.items.size) % SEQUENCE_MODULUS
        if not result.error or not (was_unknown or result.appended):
            put.producer = None
            if result.error != OutOfOrderSequence.code:
                self._idle_producers.append(producer)
        if result.error:
            error = from_code(result.error, result.message)
            raise error if isinstance(error, QueueFull) else self._leaders.as_retriable(error)

    async def _take_producer(self) -> _Producer:
        if self._idle_producers:
            return self._idle_producers.pop()
        response = await self._network.in_turn(partial(self._metadata.call_broker, INIT_PRODUCER_ID, Empty()))
        return _Producer(response.producer_id)

    def _produce_request(self, items: EncodedItems, delay_ms: int, producer: _Producer) -> ProduceRequest:
        batch = ProduceBatch(
            topic_id=self.topic_id,
            partition=0,
            leader_epoch=-1,
            producer_id=producer.producer_id,
            producer_epoch=0,
            base_sequence=producer.sequence,
            record_count=items.size,
            min_timestamp=items.timestamp_ms,
            max_timestamp=items.timestamp_ms,
            attributes=0,
            crc=items.crc,
            delay_ms=delay_ms,
        )
        return ProduceRequest(-1, self._network.config.request_timeout_ms, [batch])

    async def _wait_for_room(self, count: int, deadline: float | None) -> bool:
        """Returns whether the queue has had room before the deadline. One call at a time asks the leader."""
        now = self._scheduler.now
        if not await self._room_order.acquire(self._scheduler, None if deadline is None else deadline - now()):
            return False
        try:
            while (remaining := math.inf if deadline is None else deadline - now()) > 0:
                request = self._network.retry(partial(self._request_size, count, min(MAX_WAIT_S, remaining)))
                response = await self._bounded(request, None if deadline is None else remaining)
                if not response.max_size or response.size + count <= response.max_size:
                    return True
            return False
        finally:
            self._room_order.release()

    # Taking

    def direct_acquire(self, wanted: ItemRequest, timeout: float | None) -> DirectCall | None:
        return None if self._restored else self._fetcher.direct_call(self._partition, wanted, timeout)

    async def acquire(self, wanted: ItemRequest, timeout: float | None) -> bool:
        """Waits at most `timeout` seconds for the first item, and returns whether `wanted` has its items."""
        await self._metadata.bootstrap()
        if self._fetcher.arriving_request(wanted) is None:
            await self._fetcher.wait_for_returns()
        if wanted.provisional and wanted.direct_request is None and len(self._restored) >= wanted.max_records:
            wanted.restored = [self._restored.popleft() for _ in range(wanted.max_records)]
            return True
        await self._fetch_in_time(wanted, timeout)
        if wanted.withheld is Withheld.FOR_FULL_BATCH and wanted.outage is None:
            await self._fetch_in_time(wanted, wanted.batch_wait_ms / 1000)
        if wanted.withheld is Withheld.FOR_FULL_BATCH and wanted.outage is None:
            wanted.batch_wait_ms = 0  # Another worker or a failover has restarted the wait.
            await self._fetch_in_time(wanted, 0.0)
        return bool(wanted.acquired)

    async def _fetch_in_time(self, wanted: ItemRequest, timeout: float | None) -> None:
        fetch = self._fetch(wanted, timeout)
        if timeout is None or wanted.needs_response:
            await self._scheduler.with_timeout(fetch, None if timeout is None else timeout + OUTAGE_TIMEOUT_S)
            return
        task = self._scheduler.start(fetch)
        try:
            if await self._scheduler.wait(task, timeout + RESPONSE_MARGIN_S):
                task.result()
            else:
                wanted.outage = task.last_error or RequestTimeout("The queue's leader has not responded in time.")
        finally:
            task.cancel()

    async def _fetch(self, wanted: ItemRequest, timeout: float | None) -> None:
        started = self._scheduler.now()
        await self._ensure_open()
        await self._fetcher.fetch(wanted, timeout and max(0.0, started + timeout - self._scheduler.now()))

    def messages(self, wanted: ItemRequest) -> list[Message]:
        """Decodes the acquired records. Any thread may call this method."""
        assert self._layout is not None
        return [
            message
            for decoded in decode_acquired(wanted.acquired, self._layout, Deserializers(None, None))
            for message in decoded.messages(0, len(decoded.offsets))
        ]

    def values(self, wanted: ItemRequest) -> list[bytes | None]:
        """Returns the serialized items. Any thread may call this method."""
        return [message.value for message in self.messages(wanted)] if wanted.restored is None else wanted.restored

    def direct_accept(self, wanted: ItemRequest) -> DirectCall | None:
        def on_queued(acceptance: Future[None]) -> None:
            wanted.acceptance = acceptance

        if wanted.restored is not None:
            return None
        return self._fetcher.acknowledgements.direct_call(self._partition, _acceptance_of(wanted), on_queued)

    async def accept(self, wanted: ItemRequest, timeout: float | None) -> bool:
        """Removes the items from the queue. Returns False if their locks had ended, which leaves them queued."""
        if wanted.restored is not None:
            return True
        if wanted.acceptance is None:
            wanted.acceptance = self._fetcher.acknowledgements.send(self._partition, _acceptance_of(wanted))
        try:
            await self._bounded(_result_of(wanted.acceptance), timeout)
        except InvalidRecordState:
            return False
        return True

    async def fail(self, wanted: ItemRequest, position: int, failure: AcknowledgeType, error: str) -> None:
        """Gives an outcome to an acquired item that this process cannot read, and gives the others back."""
        if wanted.restored is not None:
            return  # The caller abandons the call, which puts these items back.
        acquired, wanted.acquired = wanted.acquired, []
        offsets = [offset for one in acquired for offset in one.offsets]
        self._fetcher.give_back(acquired, (0, offsets[position]), error, failure)
        await self._scheduler.wait(self._scheduler.spawn(self._fetcher.acknowledgements.flush()), RESPONSE_MARGIN_S)

    def direct_finish(self, completion: Completion) -> DirectCall | None:
        def on_queued(outcome: Future[None]) -> None:
            completion.outcomes = [outcome]

        if len(completion.acknowledgements) > 1:
            return None
        return self._fetcher.acknowledgements.direct_call(self._partition, completion.acknowledgements, on_queued)

    async def finish(self, completion: Completion) -> None:
        """Sends the outcomes of tasks in one request, and waits until they have been stored.

        Each outcome takes effect even if the lock of another task has ended. The method raises one of the errors.
        """
        if not completion.outcomes:
            calls = [[one] for one in completion.acknowledgements]
            completion.outcomes = self._fetcher.acknowledgements.send_each(self._partition, calls)
        # The outcomes arrive in order, so all of them are known before an error is raised.
        await self._bounded(_result_of(*reversed(completion.outcomes)), None)

    async def abandon(self, wanted: ItemRequest) -> None:
        """Undoes a call that has failed or was cancelled, so that its items are not lost."""
        if wanted.restored is None and wanted.acceptance is None:
            self._fetcher.abandon(wanted)
            return
        acceptance = wanted.acceptance
        values = partial(self.values, wanted)
        restoration = self._scheduler.spawn(self._put_back(acceptance))
        self._restorations[restoration] = None
        restoration.add_done_callback(partial(self._restorations.pop, restoration))
        if acceptance is None:
            self._restored.extendleft(reversed(values()))
        else:
            acceptance.add_done_callback(partial(self._restore_if_accepted, acceptance, values))
            self._fetcher.hold_fetches_until(acceptance)

    def _restore_if_accepted(self, acceptance: Future[None], values: Callable[[], list[bytes | None]]) -> None:
        if acceptance.error is None:
            self._restored.extend(values())

    async def _put_back(self, acceptance: Future[None] | None) -> None:
        if acceptance is not None:
            await self._scheduler.wait(acceptance, None)
        await self._scheduler.sleep(RESTORE_DELAY_S)
        while self._restored:
            value = self._restored.popleft()
            try:
                await self.put(Put(encode_items([value])), block=False, timeout=None)
            except QueueFull:
                if self._is_closing:
                    await self._put_dead_letter(value)
                    continue
                self._restored.appendleft(value)  # The next `get` of this process can take it in the meantime.
                with suppress(RayQueueError):  # The next attempt retries during an outage, and raises other errors.
                    await self._wait_for_room(1, self._scheduler.now() + RESTORE_DELAY_S)

    async def _put_dead_letter(self, value: bytes | None) -> None:
        dead_letters = QueueCore(self._metadata, dead_letter_queue_name(self.name), b"")
        await dead_letters.open(None, None)
        self._metadata.track([self.name, dead_letters.name])
        failure = Failure(self.name, self.name, 0, None, 0, NO_ROOM_ERROR)
        letter = build_dead_letter(failure, RecordContent(None, value, []))
        try:
            await dead_letters.put(Put(encode_items([letter.value], headers=[letter.headers])), True, timeout=None)
        finally:
            dead_letters._leaders.release()
            self._metadata.track([self.name])


def _acceptance_of(wanted: ItemRequest) -> list[Acknowledgement]:
    return [
        Acknowledgement(part.offsets.start, part.offsets.stop, AcknowledgeType.ACCEPT, part.delivery_count)
        for part in wanted.acquired
    ]


async def _result_of(*futures: Future[None]) -> None:
    for future in futures:
        await future
