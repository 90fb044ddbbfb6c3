"""Models of an application that writes in transactions, and of its readers."""

from __future__ import annotations

import asyncio
from typing import Any

from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.protocol import transactions as rpc
from rayqueue.common.protocol.groups import OFFSET_FETCH, CommittedOffset, GroupPartition, OffsetFetchRequest
from rayqueue.common.protocol.transactions import ProducerIdAndEpoch
from rayqueue.errors import (
    InvalidProducerIdMapping,
    InvalidTransactionState,
    OutOfOrderSequence,
    ProducerFenced,
    RayQueueError,
)
from tests.server.replication.simulation.clients import Batch, Producer, is_expected
from tests.server.replication.simulation.coordinator import TOPIC_ID
from tests.server.transactions.simulation.checker import Transaction, TransactionChecker
from tests.server.transactions.simulation.cluster import Caller, Cluster

MAX_SEND_ATTEMPTS = 8
MAX_LATE_S = 1.5
# The errors that end a transaction. Any other error that is not retriable fails the simulation.
TRANSACTION_ERRORS = (ProducerFenced, InvalidTransactionState, InvalidProducerIdMapping, OutOfOrderSequence)


class NotDelivered(Exception):
    """The application has given up on a batch, which can still arrive."""


class Application:
    """One instance of an application. It runs random transactions until it is fenced or cancelled.

    An application with version 2 of the protocol behaves like a native client. Any of its requests can arrive late or
    twice. One with version 1 behaves like librdkafka. Its requests to the coordinators can only be lost, because that
    version cannot recognize a late one (KAFKA-17754).

    Attributes:
        is_stalled: While this is set, the application sends nothing.
    """

    def __init__(self, cluster: Cluster, checker: TransactionChecker, name: str, version: int, timeout_ms: int) -> None:
        world = self._world = cluster.world
        self.name = name
        self.is_stalled = False
        self._random = world.random
        self._checker = checker
        self._is_version_2 = version == 2
        self._timeout_ms = timeout_ms
        self._instance = checker.new_instance(name)
        self._transactions = Caller(cluster, world.loop, TRANSACTION_STATE_TOPIC, self._is_version_2)
        self._groups = Caller(cluster, world.loop, GROUPS_TOPIC, self._is_version_2)
        self._senders = [world.new_producer(index, 0) for index in range(len(world.checker.histories))]
        self._next_sequences: dict[tuple[int, ProducerIdAndEpoch], int] = {}
        self._commit_requests = 0
        self.task = world.loop.spawn(self._run())

    async def _run(self) -> None:
        try:
            self._producer = await self._initialize(None)
            self._checker.initialized(self._instance)
            while True:
                await self._think(0.15)
                await self._run_transaction(self._checker.begin(self._instance))
        except TRANSACTION_ERRORS as error:
            self._world.trace.add(self.name, f"Stopped: {error}")

    async def _think(self, max_s: float) -> None:
        await asyncio.sleep(self._random.random() * max_s)
        while self.is_stalled:
            await asyncio.sleep(0.05)

    async def _call(self, caller: Caller, api: Any, request: Any) -> Any:
        while True:
            await self._think(0.02)
            try:
                return await caller.call(api, request)
            except RayQueueError as error:
                if not error.retriable:
                    raise

    async def _initialize(self, current: ProducerIdAndEpoch | None) -> ProducerIdAndEpoch:
        request = rpc.InitTransactionsRequest(self.name, self._timeout_ms, current)
        return await self._call(self._transactions, rpc.INIT_TRANSACTIONS, request)

    async def _run_transaction(self, transaction: Transaction) -> None:
        random = self._random
        try:
            writers = []
            for _ in range(random.randint(1, 3)):
                if self._is_version_2 and random.random() < 0.15:
                    writers += await self._write_with_writer(transaction)
                else:
                    await self._write(transaction, self._producer)
            if random.random() < 0.7:
                await self._send_offset(transaction)
            if random.random() < 0.75:
                await self._commit(transaction, writers)
                return
            await self._end(is_commit=False)
        except (*TRANSACTION_ERRORS, NotDelivered) as error:
            self._world.trace.add(self.name, f"Aborting {transaction}: {error!r}")
            if self._is_version_2:
                await self._end(is_commit=False)
            else:
                self._producer = await self._initialize(self._producer)  # The new epoch fences late batches (KIP-360).
                return  # The transaction may have been committed before the error.
        self._checker.observe(transaction, False, "its abort was confirmed")

    # Writing

    async def _add(self, **participants: Any) -> None:
        if not self._is_version_2:
            request = rpc.AddToTransactionRequest(self.name, self._producer, **participants)
            await self._call(self._transactions, rpc.ADD_TO_TRANSACTION, request)

    async def _write(self, transaction: Transaction, producer: ProducerIdAndEpoch) -> None:
        sender = self._random.choice(self._senders)
        await self._add(partitions=[GroupPartition(TOPIC_ID, sender.index)])
        batch = self._build(transaction, producer, sender)
        if self._is_version_2 and self._random.random() < 0.15:
            self._world.loop.spawn(self._send_late(sender.index, batch))
            if self._random.random() < 0.3:
                raise NotDelivered
        for _ in range(MAX_SEND_ATTEMPTS):
            await self._think(0.05)
            (outcome,) = await sender.send([batch])
            if isinstance(outcome, int):
                return
            if not is_expected(outcome):
                raise outcome
        raise NotDelivered

    def _build(self, transaction: Transaction, producer: ProducerIdAndEpoch, sender: Producer) -> Batch:
        first = self._next_sequences.get((sender.index, producer), 0)
        sender.producer_id, sender.epoch, sender.sequence = producer.producer_id, producer.producer_epoch, first
        batch = sender.build([sender.random_record() for _ in range(self._random.randint(1, 3))])
        batch.description.transactional_id, batch.description.adds_partition = self.name, self._is_version_2
        self._next_sequences[sender.index, producer] = sender.sequence
        self._checker.sending(
            transaction, sender.index, sender.producer_id, sender.epoch, range(first, sender.sequence)
        )
        return batch

    async def _send_late(self, index: int, batch: Batch) -> None:
        """Sends a batch on another connection, often after its transaction has ended."""
        await asyncio.sleep(self._random.random() ** 3 * MAX_LATE_S)
        sender = self._world.new_producer(index, 0)
        await sender.send([batch])
        sender.disconnect()

    async def _write_with_writer(self, transaction: Transaction) -> list[int]:
        """Writes as the attempts of a task do, until one of them succeeds. Returns the producer id of that one."""
        while True:
            writer = await self._call(
                self._transactions, rpc.ADD_WRITER, rpc.AddWriterRequest(self.name, self._producer)
            )
            await self._write(transaction, writer)
            renewal = rpc.RenewTransactionRequest(self.name, self._producer)
            await self._call(self._transactions, rpc.RENEW_TRANSACTION, renewal)
            if self._random.random() < 0.6:
                return [writer.producer_id]

    async def _send_offset(self, transaction: Transaction) -> None:
        await self._add(groups=[self.name])
        self._commit_requests += self._is_version_2
        offsets = [CommittedOffset(TOPIC_ID, 0, transaction.serial)]
        request = rpc.TransactionalCommitRequest(
            self.name, self._producer, self.name, offsets, self._is_version_2, sequence=self._commit_requests
        )
        response = await self._call(self._groups, rpc.TRANSACTIONAL_COMMIT, request)
        assert response.errors == [0], response
        self._checker.offset_stored(transaction)

    # Ending

    async def _commit(self, transaction: Transaction, writers: list[int]) -> None:
        await self._think(0.05)
        self._checker.committing(transaction, [self._producer.producer_id, *writers])
        try:
            await self._end(is_commit=True, writers=writers)
        except InvalidTransactionState:
            self._checker.observe(transaction, False, "its commit was refused")
            raise
        self._checker.observe(transaction, True, "its commit was confirmed")

    async def _end(self, is_commit: bool, writers: list[int] | None = None) -> None:
        waits = self._is_version_2 and self._random.random() < 0.3
        request = rpc.EndTransactionRequest(
            self.name, self._producer, is_commit, self._is_version_2, waits, writers or []
        )
        self._producer = await self._call(self._transactions, rpc.END_TRANSACTION, request)


async def check_offset(cluster: Cluster, checker: TransactionChecker, name: str) -> bool:
    """Fetches the offset of an application's group as a new member would. Returns whether it was stable."""
    world = cluster.world
    requested_us, request = world.scheduler.now_us, OffsetFetchRequest(name, [GroupPartition(TOPIC_ID, 0)])
    try:
        response = await Caller(cluster, world.loop, GROUPS_TOPIC).call(OFFSET_FETCH, request)
    except RayQueueError as error:
        assert error.retriable, error
        return False
    if not response.unstable_partitions:
        checker.fetched_stable_offset(name, response.offsets[0].offset, requested_us)
    return not response.unstable_partitions
