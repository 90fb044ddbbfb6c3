"""Producers and consumers that speak the real protocol. They look up a leader again only after an error."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pyarrow as pa

from rayqueue.common.format.batch_header import COMPRESSION_CODES, NO_PRODUCER, parse_valid_entries
from rayqueue.common.format.codec import wire_crc
from rayqueue.common.format.log.batches import encode_batch
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, TIMESTAMP_TYPE, binary_array, nulls
from rayqueue.common.network.connection import ClientConnection
from rayqueue.common.protocol import replica as rpc
from rayqueue.errors import (
    CorruptRecord,
    OffsetOutOfRange,
    OutOfOrderSequence,
    RayQueueError,
    StorageError,
    UnknownTopicOrPartition,
    from_code,
)
from rayqueue.server.replication.partition_state import NO_EPOCH
from tests.server.replication.simulation import typed_topic
from tests.server.replication.simulation.broker import WALL_CLOCK_START_MS, replica_port
from tests.server.replication.simulation.checker import Checker, KeyValue, decode_records
from tests.server.replication.simulation.coordinator import TOPIC_ID, Coordinator
from tests.server.replication.simulation.event_loop import EventLoop
from tests.server.replication.simulation.transport import SimulatedConnector, TcpNetwork

REQUEST_TIMEOUT_S = 0.4
MAX_ATTEMPTS = 12
KEYS = 20
# These errors are not retriable in general. Here they last only until a fault is healed or the metadata has arrived.
_TOLERATED_CODES = (StorageError.code, CorruptRecord.code, UnknownTopicOrPartition.code)


def is_expected(error: RayQueueError) -> bool:
    """Returns whether the faults explain an error, so that a client retries."""
    return error.retriable or error.code in _TOLERATED_CODES


class Client:
    """A client of one partition.

    Attributes:
        idle: While this is set, the client starts no new operation.
        think_s: The maximum pause between two operations.
    """

    def __init__(
        self, name: str, index: int, network: TcpNetwork, loop: EventLoop, coordinator: Coordinator, checker: Checker
    ) -> None:
        self.name = name
        self.index = index
        self.idle = False
        self.think_s = 0.1
        self._random = network.random
        self._scheduler = network.scheduler
        self._coordinator = coordinator
        self._checker = checker
        self._history = checker.histories[index]
        self._connector = SimulatedConnector(network, name, loop, "")
        self._connection: ClientConnection | None = None
        self._port = self._leader_epoch = -1

    async def _connect(self) -> ClientConnection:
        if self._connection is None or self._connection.closed:
            self._refresh_metadata()
            self._connection = await self._connector.connect("host", self._port, REQUEST_TIMEOUT_S)
        return self._connection

    def _refresh_metadata(self) -> None:
        record = self._coordinator.partitions[self.index]
        port = replica_port(record.leader, self._coordinator.state.slot_of(record, record.leader) or 0)
        if port != self._port:
            self.disconnect()
        self._port, self._leader_epoch = port, record.leader_epoch

    def disconnect(self) -> None:
        """Closes the connection, so that the next request goes to the current leader."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    async def _pause(self, max_s: float) -> None:
        await asyncio.sleep(self._random.random() * max_s)

    async def call(self, api: Any, request: Any) -> Any:
        """Sends one request to the leader."""
        return await (await self._connect()).call(api, request, REQUEST_TIMEOUT_S)


@dataclass
class Batch:
    records: list[KeyValue]
    message: bytes
    description: rpc.ProduceBatch


class Producer(Client):
    """An idempotent producer with `acks=all`, or one with `acks=1` if `producer_id` is `NO_PRODUCER`.

    Attributes:
        busy: Whether a batch has no outcome yet.
        slowdown_s: The time that each acknowledgement of the run adds to the maximum pause.
    """

    def __init__(self, producer_id: int, *args: Any) -> None:
        super().__init__(*args)
        self.busy = False
        self.slowdown_s = 0.005
        self.producer_id = producer_id
        self.epoch = self.sequence = self._values = 0
        self._schema = self._checker.schemas.current

    async def run(self) -> None:
        """Sends random records. A new producer sends its first batch alone, as the real client does."""
        random = self._random
        while True:
            # The producers slow down in a run with few outages, where more records would only cost time.
            await self._pause(max(self.think_s, self._checker.counts["acks"] * self.slowdown_s))
            if self.idle:
                await asyncio.sleep(0.2)
                continue
            count = random.choice((1, 1, 1, 2, 3)) if self.sequence else 1
            pending = [self.build([self.random_record() for _ in range(random.randint(1, 3))]) for _ in range(count)]
            self.busy = True
            for _ in range(MAX_ATTEMPTS):
                outcomes = await self.send(pending)
                while outcomes and isinstance(outcomes[0], int):
                    del outcomes[0], pending[0]
                if not outcomes or not self._may_retry(outcomes[0]):
                    break
                await self._pause(0.15)
            if pending:  # The outcome is unknown, so the producer continues in a new epoch (KIP-360).
                self.epoch, self.sequence = self.epoch + 1, 0
            self.busy = False

    def _may_retry(self, error: RayQueueError) -> bool:
        if isinstance(error, OutOfOrderSequence):
            # Compaction keeps only the last batch of a producer, so a new replica cannot recognize the earlier ones.
            is_explained = self._history.had_unclean_election or self._checker.compacted
            assert is_explained, f"The leader has lost the acknowledged batches of {self.name}: {error}"
            return False
        assert is_expected(error), f"{self.name} received {error!r}."
        return True

    def random_record(self) -> KeyValue:
        self._values += 1
        is_tombstone = self._checker.compacted and self._random.random() < 0.3
        # Some keys are rare, so that their tombstones are not superseded before they expire.
        key = b"k%d" % int(self._random.random() ** 2 * KEYS)
        return key, None if is_tombstone else b"%s:%04d" % (self.name.encode(), self._values)

    def build(self, records: list[KeyValue]) -> Batch:
        """Encodes the producer's next batch."""
        count, now_ms = len(records), WALL_CLOCK_START_MS + self._scheduler.now_us // 1000
        times = pa.Array.from_buffers(TIMESTAMP_TYPE, count, [None, pa.py_buffer(now_ms.to_bytes(8, "little") * count)])
        if self._schema.typed:
            if self._random.random() < 0.2:  # A producer learns of a change late, but can be ahead of the leader.
                self._schema = self._checker.schemas.current
            rows = typed_topic.encode(records, times, self._schema, with_headers=self._random.random() < 0.1)
        else:
            columns = [binary_array(column) for column in zip(*records, strict=True)]
            rows = pa.RecordBatch.from_arrays([*columns, nulls(count, HEADERS_TYPE), times], schema=DEFAULT_SCHEMA)
        codec = "lz4" if self._random.random() < 0.1 else "none"  # Compressed batches are validated on the read pool.
        message = encode_batch(rows, codec)
        body = message.body.to_pybytes()
        self._checker.produced[body] = records
        is_idempotent = self.producer_id != NO_PRODUCER
        identity = (self.producer_id, self.epoch, self.sequence) if is_idempotent else (NO_PRODUCER, -1, -1)
        self.sequence += count
        crc = wire_crc(pa.py_buffer(message.header + body))
        attributes = COMPRESSION_CODES[codec] | self._schema.attributes_of(rows)
        description = rpc.ProduceBatch(
            TOPIC_ID, self.index, -1, *identity, count, now_ms, now_ms, attributes, crc, self._schema.version
        )
        return Batch(records, message.header + body, description)

    async def send(self, batches: list[Batch]) -> list[int | RayQueueError]:
        """Sends each batch in its own request without waiting, and returns the base offsets or the errors."""
        try:
            connection = await self._connect()
        except RayQueueError as error:
            return [error] * len(batches)
        if len(batches) == 1:
            outcomes = [await self._send_one(connection, batches[0])]
        else:
            outcomes = await asyncio.gather(*(self._send_one(connection, batch) for batch in batches))
        if not isinstance(outcomes[-1], int):
            self._refresh_metadata()
        return outcomes

    async def _send_one(self, connection: ClientConnection, batch: Batch) -> int | RayQueueError:
        acks = 1 if self.producer_id == NO_PRODUCER else -1
        batch.description.leader_epoch = self._leader_epoch
        request = rpc.ProduceRequest(acks, int(REQUEST_TIMEOUT_S * 750), [batch.description])
        try:
            (result,) = (await connection.call(rpc.PRODUCE, request, REQUEST_TIMEOUT_S, [batch.message])).results
        except RayQueueError as error:
            connection.close()
            return error
        if result.error:
            return from_code(result.error, result.message)
        if acks == -1:
            self._checker.acknowledged(self.index, result.base_offset, batch.records)
        return result.base_offset


class Consumer(Client):
    """Reads a partition in order, and sometimes starts again from its beginning.

    Attributes:
        offset: The next offset to read.
        on_records: Checks what the consumer has received. Its arguments are those of `Checker.consumed`.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.offset = 0
        self.read_committed = False
        self.on_records: Callable[[int, int, int, dict[int, KeyValue]], None] = self._checker.consumed
        self._highest_offset_read = 0

    def rewind(self) -> None:
        """Starts again from the beginning of the partition."""
        self.offset = 0
        self.disconnect()

    async def run(self) -> None:
        while True:
            try:
                await self._fetch(await self._connect())
            except RayQueueError as error:
                assert is_expected(error), f"{self.name} received {error!r}."
            self.disconnect()
            await self._pause(0.2)

    async def _fetch(self, connection: ClientConnection) -> None:
        """Reads until the subscription fails or the leader changes."""
        await self._check_end_offset(connection)
        responses: asyncio.Queue[tuple[rpc.FetchResponse, list[Any]] | None] = asyncio.Queue()
        wanted = rpc.FetchPartition(1, TOPIC_ID, self.index, self.offset, self._leader_epoch, False)
        wanted.read_committed = self.read_committed
        request = rpc.FetchRequest([wanted], [], self._random.choice((1, 3_000, 1 << 20)))
        stream = connection.subscribe(rpc.FETCH, request, lambda *response: responses.put_nowait(response))
        connection.on_close(lambda: responses.put_nowait(None))
        self._watch_leader(connection)
        while (response := await responses.get()) is not None and not connection.closed:
            for position, part in enumerate(response[0].parts):
                if part.error == OffsetOutOfRange.code:
                    self._handle_out_of_range(part)
                    return
                if part.error:
                    raise from_code(part.error, part.message)
                if part.entries:
                    try:
                        self._consume(part, response[1][position])
                    except CorruptRecord as error:
                        request = rpc.VerifyBatchRequest(TOPIC_ID, self.index, error.offset)
                        await connection.call(rpc.VERIFY_BATCH, request, REQUEST_TIMEOUT_S)
                        return
                    connection.send(rpc.FETCH, rpc.FetchRequest([], [], part.cost), correlation_id=stream)

    def _watch_leader(self, connection: ClientConnection) -> None:
        """Refreshes the metadata periodically, because a deposed leader may never end the subscription."""
        if not connection.closed:
            self._refresh_metadata()
            asyncio.get_running_loop().call_later(1.0, self._watch_leader, connection)

    async def _check_end_offset(self, connection: ClientConnection) -> None:
        query = rpc.OffsetQuery(TOPIC_ID, self.index, rpc.LATEST_TIMESTAMP, self._leader_epoch)
        (result,) = (await connection.call(rpc.LIST_OFFSETS, rpc.ListOffsetsRequest([query]), 1.0)).results
        assert result.error or result.offset >= self._highest_offset_read or self._history.had_unclean_election, (
            f"The end of partition {self.index} moved back from {self._highest_offset_read} to {result.offset}."
        )

    def _handle_out_of_range(self, part: rpc.FetchPart) -> None:
        assert self.offset < part.log_start or self._history.had_unclean_election, (
            f"The leader of partition {self.index} has lost offset {self.offset}, which {self.name} has reached."
        )
        self.offset = max(part.log_start, min(self.offset, part.readable_end))

    def _consume(self, part: rpc.FetchPart, data: Any) -> None:
        records = decode_records(part.entries, data, self._checker.schemas)
        last = parse_valid_entries(part.entries)[-1]
        end = last.last_offset + 1
        if last.header().leader_epoch == NO_EPOCH:
            self._checker.counts["reads from the store"] += 1
        assert end > self.offset, f"{self.name} went back from offset {self.offset} to {end}."
        self.on_records(self.index, self.offset, end, records)
        self.offset, self._highest_offset_read = end, max(end, self._highest_offset_read)
