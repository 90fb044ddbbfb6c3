"""A coordinator's access to the log of one shard, through the replica actor that leads its partition.

Produce requests of the shard's previous owner can still be waiting in a socket of the leader. Two mechanisms fence
them:

* The leader accepts a coordinator's batches only in the current leader epoch.
* Each owner has a generation, which is one more than that of the last `ShardOwner` record that it has read. It appends
  as an idempotent producer whose id and epoch are derived from the generation. Once its own `ShardOwner` record is in
  the log, the leader rejects the batches of all earlier generations.

Two owners that read the same record choose the same generation. The leader then treats the second owner's record as a
duplicate, and acknowledges it at the offset of the first. An owner must therefore read the log up to that offset and
check that the record is its own.

The leader can remember a generation whose record is no longer in the log, for example after `rayqueue log salvage`. It
would reject that generation forever. After a failed load, the owner therefore also skips the generations that the
leader's producer state contains.
"""

# Decision: A group, share or transaction coordinator must prove that it still owns its shard before it responds. If it
#   has nothing to append, it sends `ConfirmOwner` to the leader of the shard's partition. The leader sends a probe to
#   its in-sync followers, and confirms the owner when all of them have acknowledged it. Raft's ReadIndex works in the
#   same way.
# Reason: A barrier record for each read and each heartbeat made the offsets topic grow while the cluster was idle.
# Cost: The coordinator still writes the barrier if a follower is disconnected, or is silent for one second. A silent
#   follower can therefore delay a response by one more second.
# Rejected: Responding to a stage's polls without the proof. A deployment could then read an outdated entry, and the
#   heartbeats of the workers would still write.

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa

from rayqueue.common.format.codec import write_message
from rayqueue.common.format.log.batches import unpack_entries
from rayqueue.common.format.log.runs import read_runs
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.common.metadata.records import RestoreRecord
from rayqueue.common.network.connection import ClientConnection
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol import replica as rpc
from rayqueue.common.util.condition import Condition
from rayqueue.errors import (
    CorruptRecord,
    OffsetOutOfRange,
    RayQueueError,
    RequestTimeout,
    check_code,
)
from rayqueue.server.coordinator_runtime.records import BARRIER, EncodedRecord, ShardOwner, encoded_size, owner_record

log = logging.getLogger(__name__)

# The time that the leader has to commit an append, or to send the next part of the log.
TIMEOUT_S = 15.0
FETCH_CREDIT_BYTES = 4 << 20
# Loading returns to the event loop after decoding this many batches or returning this many records.
BATCHES_PER_STEP = 64
RECORDS_PER_STEP = 1_000
# The number of generations that share a producer id. No generation uses this number as its producer epoch.
GENERATIONS_PER_PRODUCER_ID = 2**15 - 1


def max_write_bytes(max_message_bytes: int) -> int:
    """Returns the `encoded_size` up to which an append fits into a topic with this `max.message.bytes`."""
    return max_message_bytes * 5 // 8  # The rest is for Arrow's offsets and timestamps.


class ShardLeader(NamedTuple):
    """The replica actor that leads a shard's partition in one leader epoch."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    broker_id: int
    host: str
    port: int
    incarnation: str
    may_have_lost_records: bool = False
    restore: RestoreRecord = RestoreRecord()


class _QueuedAppend(NamedTuple):
    number: int
    records: list[EncodedRecord]
    deadline_s: float


class ShardLog:
    """Reads and appends the records of a shard over one connection. It cannot be used again after an error.

    Args:
        connection: A connection to `leader` with the member token.
        leader: The partition and its leader.
        max_batch_bytes: The size up to which queued appends are combined into one batch.
        wall_ms: Returns the timestamp for a new batch.
    """

    def __init__(
        self, connection: ClientConnection, leader: ShardLeader, max_batch_bytes: int, wall_ms: Callable[[], int]
    ) -> None:
        self._connection = connection
        self._leader = leader
        self._max_batch_bytes = max_batch_bytes
        self._wall_ms = wall_ms
        self._loop = asyncio.get_running_loop()
        self._changed = Condition()
        self._fetched: deque[tuple[rpc.FetchPart, Buffer]] = deque()
        self._subscription = 0
        self._position = 0
        self._producer = (-1, -1)  # The producer id and epoch.
        self._sequence = 0
        self._queued: deque[_QueuedAppend] = deque()
        connection.on_close(self._changed.notify)
        self._fetch_id = connection.subscribe(rpc.FETCH, self._next_subscription(FETCH_CREDIT_BYTES), self._on_fetch)

    # Reading

    async def read(self, end_offset: int | None = None) -> AsyncIterator[list[EncodedRecord]]:
        """Yields committed records in small chunks, starting where the previous call ended.

        Args:
            end_offset: The offset to read up to. The default is the leader's current high watermark.

        Raises:
            CorruptRecord: A batch is corrupt. The leader has been asked to verify its copy.
            RayQueueError: The leader has changed or is unreachable.
        """
        while end_offset is None or self._position < end_offset:
            if not await self._changed.wait_for(lambda: self._fetched or self._connection.closed, TIMEOUT_S):
                raise RequestTimeout(f"{self._connection.address} sent no records for {TIMEOUT_S:g} s.")
            self._check_open()
            part, data = self._fetched.popleft()
            if part.error == OffsetOutOfRange.code and part.log_start > self._position:
                self._position = part.log_start
                self._send_fetch(self._next_subscription(0))
                continue
            check_code(part.error, part.message)
            if end_offset is None:
                end_offset = part.readable_end
            if not part.entries:
                continue
            self._send_fetch(rpc.FetchRequest([], [], part.cost))
            try:
                for records in self._decode(part.entries, data):
                    yield records
                    await asyncio.sleep(0)
            except CorruptRecord as error:
                await self._verify(self._position if error.offset is None else error.offset)
                raise

    def stop_reading(self) -> None:
        """Ends the subscription, so that the leader does not send this owner's appends back."""
        self._send_fetch(rpc.FetchRequest([], [self._subscription], 0))
        self._subscription = -1
        self._fetched.clear()

    def _next_subscription(self, credit: int) -> rpc.FetchRequest:
        leader = self._leader
        self._subscription += 1
        partition = rpc.FetchPartition(
            self._subscription, leader.topic_id, leader.partition, self._position, leader.leader_epoch, mapped=False
        )
        return rpc.FetchRequest([partition], [], credit)

    def _send_fetch(self, request: rpc.FetchRequest) -> None:
        self._connection.send(rpc.FETCH, request, correlation_id=self._fetch_id)

    def _on_fetch(self, response: rpc.FetchResponse, buffers: list[Buffer]) -> None:
        for index, part in enumerate(response.parts):
            if part.subscription == self._subscription:
                self._fetched.append((part, buffers[index] if part.entries else b""))
        self._changed.notify()

    def _decode(self, packed_entries: bytes, data: Buffer) -> Iterator[list[EncodedRecord]]:
        """Yields the records of a part in chunks, and advances the position."""
        entries = unpack_entries(packed_entries)
        messages = pa.py_buffer(data)
        for first in range(0, len(entries), BATCHES_PER_STEP):
            selected = entries[first : first + BATCHES_PER_STEP]
            start = int(selected["position"][0] - entries["position"][0])
            if not 0 <= start <= messages.size:
                raise CorruptRecord(f"The index entry at offset {self._position} has an invalid position.")
            records: list[EncodedRecord] = []
            runs = read_runs(messages.slice(start), selected.tobytes(), UNTYPED_SCHEMA, ("key", "value"))
            for batch in [batch for run in runs for batch in run.batches]:
                for row in range(0, batch.num_rows, RECORDS_PER_STEP):
                    keys, values = batch.slice(row, RECORDS_PER_STEP).columns
                    records += zip(keys.to_pylist(), values.to_pylist(), strict=True)
                    if len(records) >= RECORDS_PER_STEP:
                        yield records
                        records = []
            self._position = int(selected["last_offset"][-1]) + 1
            yield records

    async def _verify(self, offset: int) -> None:
        """Makes the leader check a batch. If its copy is corrupt, another replica becomes the leader."""
        request = rpc.VerifyBatchRequest(self._leader.topic_id, self._leader.partition, offset)
        try:
            await self._connection.call(rpc.VERIFY_BATCH, request, TIMEOUT_S)
        except RayQueueError as error:  # This is the normal response for a corrupt copy.
            log.info("Verified offset %d of shard %d: %s", offset, self._leader.partition, error)

    # Appending

    async def last_generation(self, at_least: int) -> int:
        """Returns the highest generation in the leader's producer state, or `at_least` if that is higher.

        Raises:
            RayQueueError: The leader has changed or is unreachable, or the last batch is not committed yet.
        """
        index = at_least // GENERATIONS_PER_PRODUCER_ID
        while True:
            query = rpc.ProducerQuery(self._leader.topic_id, self._leader.partition, rpc.GROUP_PRODUCER_BASE + index)
            request = rpc.DescribeProducersRequest([query])
            (result,) = (await self._connection.call(rpc.DESCRIBE_PRODUCERS, request, TIMEOUT_S)).results
            check_code(result.error, result.message)
            if result.producer_epoch < GENERATIONS_PER_PRODUCER_ID:
                return max(at_least, index * GENERATIONS_PER_PRODUCER_ID + result.producer_epoch)
            index += 1  # This producer id has been closed.

    async def fence(self, owner: ShardOwner) -> int:
        """Appends the record of a new owner, and returns the offset after it once it is committed.

        Raises:
            RayQueueError: The append failed, for example because the log already has a later generation.
        """
        records = [owner_record(owner)]
        index, epoch = divmod(owner.generation, GENERATIONS_PER_PRODUCER_ID)
        producer_id = rpc.GROUP_PRODUCER_BASE + index
        if epoch == 0:
            # A new producer id does not fence the previous one, so the highest epoch closes that id first.
            await self._produce(records, (producer_id - 1, GENERATIONS_PER_PRODUCER_ID), 0, TIMEOUT_S)
        offset = await self._produce(records, (producer_id, epoch), 0, TIMEOUT_S)
        self._producer = (producer_id, epoch)
        self._sequence = len(records)
        return offset + 1

    def append(self, number: int, records: list[EncodedRecord]) -> None:
        """Queues the records of an `Append` for `commit_next`."""
        self._queued.append(_QueuedAppend(number, records, self._loop.time() + TIMEOUT_S))
        self._changed.notify()

    async def commit_next(self) -> int:
        """Waits for appends, commits them as one batch, and returns the number of the last one.

        Only one batch is in flight. The appends that are queued in the meantime form the next batch. A barrier
        alone is not written if the leader confirms that it could be committed.

        Raises:
            RayQueueError: The connection has closed, or the batch failed. The batch may still be committed.
        """
        while not await self._changed.wait_for(lambda: self._queued or self._connection.closed, 3600):
            pass
        self._check_open()
        number, first_records, deadline_s = self._queued.popleft()
        records = list(first_records)
        size = encoded_size(first_records)
        while self._queued and (size := size + encoded_size(self._queued[0].records)) <= self._max_batch_bytes:
            number, more_records, _ = self._queued.popleft()
            records += more_records
        # The commit of any record proves the ownership, so a read that shares its batch needs no barrier.
        records = [record for record in records if record != BARRIER] or [BARRIER]
        if records == [BARRIER] and await self._is_confirmed(max(0.0, deadline_s - self._loop.time())):
            return number
        await self._produce(records, self._producer, self._sequence, max(0.0, deadline_s - self._loop.time()))
        self._sequence = (self._sequence + len(records)) % 2**31
        return number

    async def _is_confirmed(self, timeout_s: float) -> bool:
        """Returns whether the leader confirms that this owner has not been fenced."""
        leader = self._leader
        request = rpc.ConfirmOwnerRequest(leader.topic_id, leader.partition, leader.leader_epoch, *self._producer)
        response = await self._connection.call(rpc.CONFIRM_OWNER, request, timeout_s)
        return response.is_confirmed

    async def _produce(
        self, records: list[EncodedRecord], producer: tuple[int, int], sequence: int, timeout_s: float
    ) -> int:
        """Appends one batch with `acks=all`, and returns its first offset."""
        timestamp = self._wall_ms()
        message, crc = _encode_batch(records, timestamp)
        batch = rpc.ProduceBatch(
            topic_id=self._leader.topic_id,
            partition=self._leader.partition,
            leader_epoch=self._leader.leader_epoch,
            producer_id=producer[0],
            producer_epoch=producer[1],
            base_sequence=sequence,
            record_count=len(records),
            min_timestamp=timestamp,
            max_timestamp=timestamp,
            attributes=0,
            crc=crc,
        )
        request = rpc.ProduceRequest(-1, int(timeout_s * 1000), [batch])
        (result,) = (await self._connection.call(rpc.PRODUCE, request, timeout_s, [message])).results
        check_code(result.error, result.message)
        return result.base_offset

    def _check_open(self) -> None:
        if self._connection.closed:
            raise self._connection.error


def _encode_batch(records: Sequence[EncodedRecord], timestamp: int) -> tuple[Buffer, int]:
    """Returns the Arrow IPC message for records in the default schema, and its `ProduceBatch.crc`."""
    keys = [key for key, _ in records]
    values = [value for _, value in records]
    return write_message(keys, values, None, [timestamp] * len(records))
