"""The record accumulator, which holds a producer's records from `produce` until they have an outcome.

Records pass through three forms::

    TopicBatch       The records of consecutive calls of `produce` and `produce_batch`, or one large table.
      -> BatchSlice  The part of a topic batch for one partition. It waits in that partition's queue.
      -> ProducerBatch  One or more consecutive slices, encoded when the partition can send.

Unlike Kafka's accumulator, this one collects records by topic and partitions them later, because partitioning a whole
batch with NumPy is much cheaper than partitioning each record in Python. Encoding comes last, so that slices which have
waited are joined into one large batch. `SendPolicy` decides how long the records wait.

This module does no I/O. Callers hold the client's lock unless a docstring states otherwise. A signal handler or a
finalizer can add records while the same thread is elsewhere in this module. Adding records therefore changes only
`incomplete`, `active_topics`, `available_memory`, and a topic's `accepted_bytes`, its open batch and the end of its
`pending`. All other code iterates over copies of these.

`produce` appends to the `RecordBuffer` of an open batch without the lock, which would cost much of its throughput. The
sender first closes the batch, and then seals the buffer. A sealed buffer declines a record, and `produce` then starts a
new batch under the lock. `produce_batch` adds a small table to the same batch, under the lock.

A producer holds each record in one form, apart from the batches that it has encoded for sending.
"""

# Decision: `produce` appends to one open batch for each topic. The sender hashes all keys in one call and then splits
#   the batch by partition. Kafka's producer chooses the partition for each record instead.
# Reason: Every call for a single record adds to the cost of `produce`. Without the extension, hashing one key costs
#   more than the rest of `produce`.
# Cost: A record's partition is known only when its future is done.
#
# Decision: Any thread appends a record to the open batch with one call of the codec's `RecordBuffer`. The buffer
#   accepts the usual forms of the arguments, and declines all others without running the user's code. Python then
#   converts or rejects them. The buffer is independent of partitions, lingering and outcomes.
# Reason: Taking the client's lock costs about 210 ns, and the rest of `produce` about 300 ns. A signal handler also
#   never finds the lock held by an append, so it can flush the producer. The extension's append is atomic because it
#   keeps the GIL. It stores each record as one run of bytes, so one allocation decides whether the record is accepted.
# Cost: `produce` stays a Python method, so that it has a signature and can be overridden. Without the extension, the
#   call of the buffer makes a record without headers or a callback almost 10% more expensive.

from __future__ import annotations

import weakref
from collections.abc import Callable
from operator import attrgetter
from typing import Protocol

from rayqueue.client.network.scheduler import Future
from rayqueue.client.producer.batches import BUFFER_OVERHEAD, BatchSlice, Calls, TablePart, TopicBatch
from rayqueue.client.producer.partition_queue import PartitionQueue
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.format.codec import (
    RecordBuffer,
)
from rayqueue.errors import RayQueueError

# An open batch reserves memory in steps of at least this size, so that most records need no accounting under the lock.
MIN_RESERVATION_BYTES = 16 * 1024
# The objects around the values of a small batch take more memory than the values. These sizes count in `buffer.memory`.
TOPIC_BATCH_OVERHEAD = 768
SLICE_OVERHEAD = 384
TABLE_PART_OVERHEAD = 256
# Each table of an open batch costs a step when the sender partitions that batch under the lock.
MAX_TABLES_PER_BATCH = 1024

_overhead_of = attrgetter("overhead")
_size_of = attrgetter("size")


class CallbackExecutor(Protocol):
    """Runs the user's callbacks in order, outside the client's lock.

    Attributes:
        started: Whether `start` has been called.
    """

    started: bool

    def start(self) -> None:
        """Prepares the executor. The thread that registers a callback calls this method."""

    def submit(self, callback: Callable[[], object]) -> None:
        """Queues a callback. The executor logs an exception that it raises."""

    def submit_calls(self, calls: Calls) -> None:
        """Works like `submit` for many callbacks. The executor advances the iterator while it runs them."""


class RecordAccumulator:
    """Holds all records of a producer that have no outcome, within the limit of `buffer.memory`.

    Callers get memory in the order in which they began to wait, as in Kafka's `BufferPool`. While one of them waits, no
    other record gets any. Small records would otherwise take each freed byte from a large table.

    Args:
        config: The producer's settings.
        callbacks: Runs the delivery callbacks.
        on_failure: Called with each slice that has failed, and its topic batch.

    Attributes:
        incomplete: The topic batches with records that have no outcome, from oldest to newest.
        active_topics: The topics that have pending batches.
        ready: The partitions that may have something to send, in the order in which the sender serves them.
        available_memory: The unused part of `buffer.memory`, in bytes. The overhead of batches can make it negative.
        memory_waiters: The futures of the callers that wait for memory, each with its batch, from oldest to newest.
        failed_records: The number of records that have failed.
    """

    def __init__(
        self, config: ProducerConfig, callbacks: CallbackExecutor, on_failure: Callable[[TopicBatch, BatchSlice], None]
    ) -> None:
        self.incomplete: dict[TopicBatch, None] = {}
        self.active_topics: dict[ProducerTopic, None] = {}
        self.ready: dict[PartitionQueue, None] = {}
        self.available_memory = config.buffer_memory
        self.memory_waiters: dict[Future[None], TopicBatch] = {}
        self.failed_records = 0
        self._config = config
        self._callbacks = callbacks
        self._on_failure = on_failure

    def append(self, batch: TopicBatch, now: float) -> bool:
        """Adds a batch after all other records of its topic. Returns False if it must wait for memory instead."""
        topic = batch.topic
        # A batch already has memory if its caller has waited for it.
        available = batch.memory + (0 if self.memory_waiters else max(0, self.available_memory))
        if batch.size > available:
            return False
        open_batch = None
        room = 0
        can_grow = batch.records is not None and (bool(batch.tables) or batch.size < topic.batch_limit_for(batch.size))
        # The schema can change while the caller validates the first record. Later records then have the new version.
        if can_grow and batch.schema_version == topic.schemas.latest:
            open_batch = batch
            batch.copy_rules()
            if not batch.tables:
                room = max(0, min(MIN_RESERVATION_BYTES, topic.max_batch_size, available) - batch.size)
        # These statements contain no call, so a signal handler cannot run between them.
        batch.created = now
        if batch.records is not None:
            batch.records.room = room
        batch.size += room
        self.available_memory -= batch.size - batch.memory
        batch.memory = batch.size
        self.incomplete[batch] = None
        self.active_topics[topic] = None
        topic.open_batch = open_batch
        topic.pending += (batch,)
        topic.accepted_bytes += batch.size
        if batch.slices:
            self._charge_slices(batch)
        return True

    def add_table(self, part: TablePart) -> TopicBatch | None:
        """Adds a small table to the open batch of its topic, and returns that batch. None means that it did not fit."""
        topic = part.topic
        batch: TopicBatch | None = topic.open_batch
        if batch is None or (records := batch.records) is None:
            return None
        memory = part.size + topic.metadata_size + BUFFER_OVERHEAD + TABLE_PART_OVERHEAD
        position, table_count = records.count, len(batch.tables)
        # The remaining statements contain no call, so a signal handler cannot run between them.
        has_same_form = (
            part.layout.schema_version == batch.schema_version
            and part.is_convertible == batch.is_convertible
            and (not batch.tables or part.layout == batch.tables[0].layout)
        )
        has_memory = memory <= self.available_memory and not self.memory_waiters
        has_room = batch.size + part.size <= topic.max_table_batch_size and table_count < MAX_TABLES_PER_BATCH
        if not (topic.open_batch is batch and has_same_form and has_memory and has_room):
            return None
        part.position, part.records = position, None
        batch.tables += (part,)
        batch.table_rows += part.count
        batch.size += part.size
        batch.memory += memory
        self.available_memory -= memory
        topic.accepted_bytes += part.size
        return batch

    def _charge_slices(self, batch: TopicBatch) -> None:
        """Counts the memory that the slices already use. If that overdraws the buffer, the next batch waits."""
        slices = batch.slices or ()
        objects = TOPIC_BATCH_OVERHEAD + len(slices) * SLICE_OVERHEAD + len(batch.tables) * TABLE_PART_OVERHEAD
        memory = objects + sum(map(_size_of, slices)) + sum(map(_overhead_of, slices))
        self.available_memory -= memory - batch.memory
        batch.memory = memory

    def reserve(self, batch: TopicBatch, size: int) -> bool:
        """Tries to make room for a record in an open batch by doubling its memory, and returns whether it fits."""
        limit = batch.topic.batch_limit_for(size)
        available = 0 if self.memory_waiters else max(0, self.available_memory)
        extra = min(max(batch.size, size), max(0, limit - batch.size), available)
        records = batch.records
        if batch.topic.open_batch is not batch or records is None or records.room + extra < size:
            return False
        batch.size += extra
        batch.memory += extra
        records.room += extra
        self.available_memory -= extra
        batch.topic.accepted_bytes += extra
        return True

    def _seal(self, batch: TopicBatch, records: RecordBuffer) -> None:
        """Fixes the records of a batch that was open, and frees the memory that they do not use."""
        if batch.topic.open_batch is batch:
            batch.topic.open_batch = None
        records.seal()
        batch.number_rows(records)
        count = records.count + batch.table_rows
        unused = records.room
        batch.count = count
        batch.records = None
        batch.size -= unused
        batch.memory -= unused
        self.available_memory += unused

    def enqueue(self, topic: ProducerTopic) -> None:
        """Moves the first pending batch of a topic to the partition queues.

        Raises:
            Exception: The batch could not be partitioned. It remains pending.
        """
        batch = topic.pending[0]
        if batch.records is not None:
            self._seal(batch, batch.records)
        if batch.topic_id != topic.info.topic_id:
            batch.partition()
        self._charge_slices(batch)
        batch.queued = True
        del topic.pending[0]
        for piece in batch.slices or ():
            self._queue_slice(topic, piece)

    def _queue_slice(self, topic: ProducerTopic, piece: BatchSlice) -> None:
        if piece.partition < len(topic.queues):
            queue = topic.queues[piece.partition]
            queue.slices.append(piece)
            self.ready[queue] = None
        else:  # The topic was created again, without a partition that the caller chose.
            self.complete([piece], -1, -1, topic.unknown_partition(piece.partition))

    def undelivered(self) -> int:
        """Returns the number of records without an outcome. This method does not need the lock."""
        return sum(batch.undelivered for batch in list(self.incomplete))

    # Outcomes

    def complete(
        self, slices: list[BatchSlice], base_offset: int, append_time: int, error: RayQueueError | None
    ) -> None:
        """Gives consecutive slices their outcome, frees their memory and notifies their waiters."""
        if error is not None:
            self._config.add_cluster_to(error)
        for piece in slices:
            count = len(piece.rows)
            if not piece.is_done:
                batch = piece.owner()
                assert batch is not None
                piece.base_offset = base_offset
                piece.append_time = append_time
                piece.error = error
                piece.is_done = True
                piece.records = piece.table = piece.encoded = None
                batch.completed += count
                batch.memory -= piece.size + piece.overhead
                self.available_memory += piece.size + piece.overhead
                if error is not None:
                    self.failed_records += count
                    self._on_failure(batch, piece)
                if batch.callbacks is not None:
                    self._callbacks.submit_calls(batch.delivery_calls(piece, batch.callbacks))
                if batch.completed == batch.count:
                    del self.incomplete[batch]
                    self.available_memory += batch.memory
                    batch.memory = 0
                    batch.callbacks = None
                if batch.waiters:
                    batch.wake_waiters()
            if base_offset >= 0:
                base_offset += count
        if self.memory_waiters:
            self.grant_memory()

    def grant_memory(self) -> None:
        """Gives memory to the batches of the callers that wait, until the next one does not fit, and wakes them."""
        while self.memory_waiters:
            waiter, batch = next(iter(self.memory_waiters.items()))
            if batch.size > self.available_memory:
                return
            self.available_memory -= batch.size
            batch.memory = batch.size
            del self.memory_waiters[waiter]
            waiter.set_result(None)

    def revoke_memory(self, batch: TopicBatch) -> None:
        """Takes the memory from `grant_memory` back, unless the batch has been appended."""
        if batch not in self.incomplete:
            self.available_memory += batch.memory
            batch.memory = 0
        self.grant_memory()

    def fail(self, batch: TopicBatch, error: RayQueueError) -> None:
        """Fails all records of a topic batch that have no outcome, and the records that were joined with them."""
        topic = batch.topic
        if batch not in self.incomplete:
            return
        if not batch.queued:
            if batch.records is not None:
                self._seal(batch, batch.records)
            topic.pending.remove(batch)
            batch.release_sources()
            batch.slices = [BatchSlice(weakref.ref(batch), -1, range(batch.count), 0)]
            self.complete(batch.slices, -1, -1, error)
            return
        for piece in batch.slices or ():
            if piece.is_done:
                continue
            queue = topic.queues[piece.partition]
            encoded = next((other for other in queue.sequence.batches if piece in other.slices), None)
            if encoded is None:
                queue.slices.remove(piece)
                self.complete([piece], -1, -1, error)
            else:
                self.complete(encoded.slices, -1, -1, encoded.final_error(error))
                queue.sequence.fail(encoded)
                self.ready[queue] = None

    def reset_topic(self, topic: ProducerTopic) -> None:
        """Discards a topic's partition queues and makes its batches pending again. No batch may have an outcome."""
        for queue in topic.queues:
            self.ready.pop(queue, None)
            for encoded in queue.sequence.batches:
                encoded.request = None
        topic.queues = []
        for batch in reversed(list(self.incomplete)):
            if batch.topic is topic and batch.queued:
                batch.queued = False
                topic.pending.appendleft(batch)
                self.active_topics[topic] = None

    def recover(self, topics: list[ProducerTopic]) -> None:
        """Rebuilds the partition queues after an interrupt, which may have stopped slices between two stages."""
        encoded = set()
        for topic in topics:
            self.active_topics[topic] = None
            for queue in topic.queues:
                queue.slices.clear()
                for producer_batch in queue.sequence.batches:
                    producer_batch.request = None
                    encoded.update(producer_batch.slices)
                self.ready[queue] = None
        for batch in list(self.incomplete):
            if batch.completed == batch.count:
                del self.incomplete[batch]
                self.available_memory += batch.memory
                batch.memory = 0
            elif batch.queued:
                for piece in batch.slices or ():
                    if not piece.is_done and piece not in encoded:
                        self._queue_slice(batch.topic, piece)
