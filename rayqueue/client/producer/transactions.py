"""The transactions of a producer, without I/O. The coroutines run on the scheduler (KIP-98, KIP-447, KIP-890).

    UNINITIALIZED ---> READY ---> OPEN ---> FLUSHING ---> COMMITTING ---> READY
                                    |          |              |
                                    +----------+--------------+---> FAILED ---> ABORTING ---> READY

The producer accepts records only while a transaction is open. It uses version 2 of the protocol, so every transaction
has a new epoch, and its sequence numbers start at 0. The failure of any record fails the whole transaction, because
only the coordinator may raise the epoch.

The request that ends a transaction runs in a task that outlives its caller. After a timeout or an interrupt, the next
call therefore learns the outcome.
"""

from __future__ import annotations

import enum
import itertools
import logging
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from rayqueue.client.network.client import copy_error
from rayqueue.client.network.coordinators import CoordinatorConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Operation, ScheduledTask
from rayqueue.client.producer.idempotence import FixedIdentity
from rayqueue.client.producer.sender import Sender
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.protocol.groups import CommittedOffset
from rayqueue.common.protocol.transactions import (
    ADD_WRITER,
    END_TRANSACTION,
    INIT_TRANSACTIONS,
    RENEW_TRANSACTION,
    TRANSACTIONAL_COMMIT,
    AddWriterRequest,
    EndTransactionRequest,
    InitTransactionsRequest,
    ProducerIdAndEpoch,
    RenewTransactionRequest,
    TransactionalCommitRequest,
)
from rayqueue.errors import (
    CommitOutcomeUnknown,
    CommitTimeout,
    ConcurrentTransactions,
    InvalidProducerIdMapping,
    InvalidTransactionState,
    PartitionNotOwned,
    ProducerFenced,
    RayQueueError,
    RequestTimeout,
    TransactionAbortable,
    TransactionAborted,
    check_code,
)
from rayqueue.types import ConsumerGroupMetadata

log = logging.getLogger("rayqueue.producer")

# A transaction that is kept alive is renewed after this fraction of its timeout, which leaves time for a failover.
RENEWAL_FRACTION = 1 / 4

NamedOffsets = list[tuple[str, CommittedOffset]]  # The topic id of an offset is empty if it must be looked up.


class State(enum.Enum):
    """Each value explains why a call is not allowed in that state."""

    UNINITIALIZED = "The producer has not been initialized. Call init_transactions() first."
    READY = "No transaction is open. Use a transaction() block, or call begin_transaction() first."
    OPEN = "A transaction is already open. Commit or abort it first."
    FLUSHING = "The commit of the transaction has not finished. Call commit_transaction() again, or abort it."
    COMMITTING = "The outcome of the last commit has not been returned. Call commit_transaction() again."
    FAILED = "The transaction has failed. Call abort_transaction()."
    ABORTING = "The transaction is being aborted."
    STOPPED = "The producer can no longer use its transactional id. Close it."


class TransactionManager:
    """Begins, commits and aborts the transactions of one producer.

    Every method raises `InvalidTransactionState` if the call is not allowed now, `TransactionAbortable` if the
    transaction has failed, and `ProducerFenced` if the producer has lost its transactional id.

    Args:
        config: The producer's settings, which have a transactional id.
        metadata: The client's metadata cache.
        sender: The producer's sender. Its `on_failure` must call `fail`.
        flush: Returns the operation that waits until all records have an outcome.
    """

    def __init__(
        self, config: ProducerConfig, metadata: ClusterMetadata, sender: Sender, flush: Callable[[], Operation[int]]
    ) -> None:
        assert config.transactional_id is not None
        self.transactional_id = config.transactional_id
        self.state = State.UNINITIALIZED
        self._timeout_ms = config.transaction_timeout_ms
        self._default_timeout = config.max_block_ms / 1000
        self._metadata = metadata
        self._scheduler = metadata.scheduler
        self._sender = sender
        self._flush = flush
        self._coordinator = CoordinatorConnection(metadata, self.transactional_id, is_transactional_id=True)
        self._group_coordinators: dict[str, CoordinatorConnection] = {}
        self._producer = ProducerIdAndEpoch(-1, -1)
        self._error: RayQueueError | None = None  # The reason for the states FAILED and STOPPED.
        self._pending: ScheduledTask[None] | None = None  # The initialization, the commit or the abort.
        self._renewals: ScheduledTask[None] | None = None
        self._sequences = itertools.count(1)
        self._block: object = None  # Identifies the last `transaction()` block that has begun a transaction.
        self._block_rewinds = False  # The argument `rewinds` of the block that has begun the current transaction.
        self._committed_offsets: tuple[str, NamedOffsets] | None = None  # The last ones, with their group id.
        # The remaining attributes describe the current transaction.
        self._batches_before = 0
        self._offsets: tuple[str, NamedOffsets] | None = None
        self._unfinished_calls = 0
        self._has_writers = False
        self._enter(State.UNINITIALIZED)

    # States

    def _enter(self, state: State, error: RayQueueError | None = None) -> None:
        self.state = state
        self._error = error
        self._sender.pause(None if state is State.OPEN else self._state_error())
        if self._renewals is not None and state not in (State.OPEN, State.FLUSHING):
            self._renewals.cancel()
            self._renewals = None

    def _state_error(self) -> RayQueueError:
        return InvalidTransactionState(self.state.value) if self._error is None else copy_error(self._error)

    def _require(self, *states: State) -> None:
        if self.state not in states:
            raise self._state_error()

    def fail(self, cause: RayQueueError) -> None:
        """Fails the open transaction and its remaining records, because a part of it may be missing."""
        if self.state in (State.OPEN, State.FLUSHING):
            self._enter(State.FAILED, _abortable(cause))
            self._sender.fail_all(self._state_error())

    async def _wait(
        self, task: ScheduledTask[None], timeout: float | None, error: Callable[[str], RayQueueError]
    ) -> None:
        """Waits for `_pending`. After the timeout, it raises the result of `error` for the last error's text."""
        if not await self._scheduler.wait(task, self._default_timeout if timeout is None else timeout):
            raise error(f" The last error was: {task.last_error}" if task.last_error else "")
        if self._pending is task:
            self._pending = None
        task.result()

    # Initializing and beginning

    async def initialize(self, timeout: float | None) -> None:
        """Fences the previous producer, and waits until its transaction has ended. Further calls have no effect."""
        if self.state is State.UNINITIALIZED:
            self._pending = self._pending or self._scheduler.start(self._initialize(None))
            await self._wait(self._pending, timeout, _timeout_error("init_transactions"))

    async def _initialize(self, current: ProducerIdAndEpoch | None) -> None:
        request = InitTransactionsRequest(self.transactional_id, self._timeout_ms, current)
        self._adopt(await self._coordinator.call(INIT_TRANSACTIONS, request))
        self._enter(State.READY)

    def _adopt(self, producer: ProducerIdAndEpoch) -> None:
        self._producer = producer
        self._sender.set_identity(
            FixedIdentity(producer.producer_id, {}, producer.producer_epoch, self.transactional_id)
        )

    async def begin(self) -> None:
        """Opens a transaction. The cluster learns of it from its first write, which also starts its timeout."""
        if self.state is State.ABORTING:
            await self.abort(None)
        self._require(State.READY)
        self._pending = None
        self._offsets = None
        self._has_writers = False
        self._block_rewinds = False
        self._batches_before = self._sender.sent_batches
        self._enter(State.OPEN)

    async def initialize_and_begin(self, block: object = None, rewinds: bool = False) -> None:
        """Starts a `transaction()` block.

        Args:
            block: Identifies the block in case the call is interrupted or fails.
            rewinds: Whether the block moves a consumer back to its group's offsets after an error. The application then
                needs no outcome of a commit that has timed out, so the next block only waits for that outcome.
        """
        await self.initialize(None)
        if self.state is State.COMMITTING and self._block_rewinds:
            try:
                await self.commit(None)
            except TransactionAbortable:
                await self.abort(None)
        await self.begin()
        self._block = block
        self._block_rewinds = rewinds

    def is_open_outside(self, block: object) -> bool:
        """Returns whether a transaction is open that `block` has not begun."""
        return self.state is State.OPEN and self._block is not block

    async def abort_block(self, block: object, timeout: float | None) -> None:
        """Aborts the transaction of a failed block, unless it has not begun or its commit has been requested."""
        if self._block is block and self.can_abort:
            await self.abort(timeout)

    @property
    def _has_written(self) -> bool:
        return self._sender.sent_batches != self._batches_before or self._offsets is not None

    # Offsets

    async def send_offsets(
        self, offsets: NamedOffsets, group: ConsumerGroupMetadata, timeout: float | None, only_if_changed: bool = False
    ) -> None:
        """Adds the offsets of a group to the transaction. Any error or interrupt fails the transaction.

        With `only_if_changed`, nothing is sent if the last transaction has committed the same offsets and this one has
        no records, so that an idle loop does not write.
        """
        self._require(State.OPEN)
        is_idle = not self._has_written and not self._sender.has_records
        if only_if_changed and is_idle and self._committed_offsets == (group.group_id, offsets):
            return
        producer = self._producer
        self._unfinished_calls += 1
        try:
            operation = self._send_offsets(offsets, group)
            await self._scheduler.with_timeout(operation, self._default_timeout if timeout is None else timeout)
        except BaseException as error:
            if producer is self._producer:
                self.fail(error if isinstance(error, RayQueueError) else RayQueueError("The call was interrupted."))
            if not isinstance(error, RayQueueError):
                raise
            raise _abortable(error) from error
        finally:
            self._unfinished_calls -= 1

    async def _send_offsets(self, offsets: NamedOffsets, group: ConsumerGroupMetadata) -> None:
        if group.has_lost_records:
            raise PartitionNotOwned(
                "The consumer has lost a partition after it returned records of it, so another member reads them again."
            )
        if not offsets:
            return
        producer = self._producer
        self._offsets = (group.group_id, offsets)

        def is_final(topic: str, offset: CommittedOffset) -> bool:
            return group.handed_over.get((topic, offset.partition)) == offset.offset

        # If the partition has moved and is on its way back, the coordinator would let this offset replace a newer one.
        offsets = [entry for entry in offsets if not is_final(*entry)]
        request = TransactionalCommitRequest(
            self.transactional_id,
            producer,
            group.group_id,
            [replace(offset, topic_id=await self._topic_id(topic, offset, group)) for topic, offset in offsets],
            member_id=group.member_id,
            member_epoch=group.member_epoch,
            requires_empty_group=True,
            sequence=next(self._sequences),
        )
        if group.group_id not in self._group_coordinators:
            self._group_coordinators[group.group_id] = CoordinatorConnection(self._metadata, group.group_id)
        response = await self._group_coordinators[group.group_id].call(TRANSACTIONAL_COMMIT, request)
        for entry, code, message in zip(offsets, response.errors, response.messages, strict=True):
            if not is_final(*entry):  # The consumer may have handed the partition over during the request.
                check_code(code, message)

    async def _topic_id(self, topic: str, offset: CommittedOffset, group: ConsumerGroupMetadata) -> bytes:
        assigned_id = group.topic_ids.get((topic, offset.partition))
        is_owned = assigned_id is not None and (topic, offset.partition) not in group.handed_over
        if group.member_id and not is_owned:
            # The coordinator cannot detect that a partition has moved to another member and is on its way back.
            raise PartitionNotOwned(f"{topic}-{offset.partition} is not assigned to the consumer.")
        return offset.topic_id or assigned_id or (await self._metadata.topic(topic, refresh=True)).topic_id

    # Writers in other processes

    async def admit_writers(self, first_writer_id: int | None = None) -> AddWriterRequest:
        """Returns what `add_writer` needs to join the open transaction, and keeps that transaction alive."""
        self._require(State.OPEN)
        self._has_writers = True
        await self.keep_alive()
        return AddWriterRequest(self.transactional_id, self._producer, first_writer_id)

    async def keep_alive(self) -> None:
        """Renews the timeout of the open transaction for as long as this process runs."""
        self._require(State.OPEN)
        self._renewals = self._renewals or self._scheduler.spawn(self._renew())

    async def _renew(self) -> None:
        request = RenewTransactionRequest(self.transactional_id, self._producer)
        try:
            while True:
                await self._scheduler.sleep(self._timeout_ms * RENEWAL_FRACTION / 1000)
                await self._coordinator.call(RENEW_TRANSACTION, request)
        except RayQueueError as error:
            if self._renewals is not None and request.producer is self._producer:
                self._renewals = None
                self.fail(error)

    # Ending

    async def commit(self, timeout: float | None, writers: Sequence[int] = (), until_visible: bool = False) -> None:
        """Sends the remaining records, and commits the transaction.

        Args:
            timeout: The maximum time to wait, in seconds, or None for `max.block.ms`.
            writers: The producer ids of the writers whose records are committed too.
            until_visible: Whether to wait for the markers even while a partition is unavailable.

        Raises:
            RequestTimeout: The records were not acknowledged in time. The commit has not been requested.
            CommitOutcomeUnknown: The transaction may or may not have been committed.
        """
        deadline = self._scheduler.now() + (self._default_timeout if timeout is None else timeout)
        if self.state is not State.COMMITTING:
            self._require(State.OPEN, State.FLUSHING)
            if self._unfinished_calls:
                raise InvalidTransactionState("send_offsets_to_transaction() has not returned yet. Wait for it.")
            self._enter(State.FLUSHING)
            await self._scheduler.with_timeout(self._flush(), max(0.0, deadline - self._scheduler.now()))
        if self.state is not State.COMMITTING:  # A concurrent call may have requested the commit.
            self._require(State.FLUSHING)
            self._enter(State.COMMITTING)
            self._pending = self._scheduler.start(self._commit(list(writers), until_visible))
        assert self._pending is not None
        await self._wait(self._pending, max(0.0, deadline - self._scheduler.now()), _commit_timeout_error)
        if self.state is State.COMMITTING:
            self._enter(State.READY)

    async def _commit(self, writers: list[int], until_visible: bool) -> None:
        is_commit = self._has_written or bool(writers)  # Otherwise the request only fences the writers.
        if not is_commit and not self._has_writers:
            return
        request = EndTransactionRequest(self.transactional_id, self._producer, is_commit, committed_writers=writers)
        failures: list[RayQueueError] = []
        try:
            self._adopt(await self._end(request, until_visible, failures))
        except RayQueueError as error:
            # Only `InvalidTransactionState` also proves that an earlier attempt has not committed the transaction.
            if failures and not isinstance(error, InvalidTransactionState):
                self._enter(State.STOPPED, _unknown_outcome_error(error))
            elif isinstance(error, InvalidTransactionState | InvalidProducerIdMapping):
                self._enter(State.FAILED, _abortable(error))
            else:
                self._enter(State.STOPPED, error)
            raise self._state_error() from error
        self._committed_offsets = self._offsets or self._committed_offsets

    async def _end(
        self, request: EndTransactionRequest, until_visible: bool, failures: list[RayQueueError]
    ) -> ProducerIdAndEpoch:
        """Ends the transaction, and adds the error of the last attempt that was repeated to `failures`."""

        def on_retry(error: RayQueueError) -> None:
            failures[:] = [error]
            if isinstance(error, ConcurrentTransactions):  # A participant is unavailable, but the decision is enough.
                request.waits_for_markers = until_visible

        request.waits_for_markers = True
        return await self._coordinator.call(END_TRANSACTION, request, on_retry)

    @property
    def can_abort(self) -> bool:
        """Whether there is a transaction whose commit has not been requested or has failed."""
        return self.state in (State.OPEN, State.FLUSHING, State.FAILED, State.ABORTING)

    async def abort(self, timeout: float | None) -> None:
        """Fails the remaining records, and aborts the transaction. It has no effect between two transactions."""
        if self.state is State.READY:
            return
        if not self.can_abort:
            raise self._state_error()
        if self.state is not State.ABORTING:
            self._enter(State.ABORTING)
            self._sender.fail_all(TransactionAborted("The transaction was aborted before the record was acknowledged."))
            self._pending = self._scheduler.start(self._abort())
        assert self._pending is not None
        await self._wait(self._pending, timeout, _timeout_error("abort_transaction"))

    async def _abort(self) -> None:
        producer = self._producer
        try:
            try:
                if self._has_written or self._has_writers:
                    producer = await self._end(EndTransactionRequest(self.transactional_id, producer, False), False, [])
            except InvalidProducerIdMapping:
                # The id has expired. The coordinator checks that no other producer has it.
                return await self._initialize(producer)
        except RayQueueError as error:
            self._enter(State.STOPPED, error)
            raise
        self._adopt(producer)
        self._enter(State.READY)

    async def close(self, timeout: float) -> None:
        """Aborts an open transaction, so that it does not block readers until its timeout. It raises no error."""
        try:
            if self.can_abort:
                if self.state is not State.ABORTING and (self._has_written or self._sender.has_records):
                    log.warning("Closed a producer with an open transaction, which is aborted")
                await self.abort(timeout)
            elif self.state is State.COMMITTING:
                await self.commit(timeout)
        except RayQueueError as error:
            log.warning("Failed to end the transaction of %r before closing: %s", self.transactional_id, error)


async def add_writer(metadata: ClusterMetadata, request: AddWriterRequest) -> FixedIdentity:
    """Joins the transaction of another producer, and returns the identity under which a producer writes to it.

    Args:
        metadata: The client's metadata cache.
        request: The result of the other producer's `TransactionManager.admit_writers`.

    Raises:
        ProducerFenced: The transaction has ended.
        InvalidTransactionState: The transaction has too many writers.
    """
    transactional_id = request.transactional_id
    coordinator = CoordinatorConnection(metadata, transactional_id, is_transactional_id=True)
    writer = await coordinator.call(ADD_WRITER, request)
    return FixedIdentity(writer.producer_id, {}, writer.producer_epoch, transactional_id)


def _abortable(cause: RayQueueError) -> RayQueueError:
    if isinstance(cause, TransactionAbortable):
        return cause
    error = TransactionAbortable(
        f"The transaction has failed. Abort it, and repeat its work in another one. {type(cause).__name__}: {cause}"
    )
    error.__cause__ = cause
    return error


def _timeout_error(method: str) -> Callable[[str], RayQueueError]:
    return lambda reason: RequestTimeout(f"{method}() did not finish in time. Call it again.{reason}")


def _commit_timeout_error(reason: str) -> RayQueueError:
    return CommitTimeout(
        f"The transaction may or may not have been committed. Call commit_transaction() again to find out.{reason}"
    )


def _unknown_outcome_error(cause: RayQueueError) -> RayQueueError:
    advice = "Another producer has taken over" if isinstance(cause, ProducerFenced) else "The producer cannot continue"
    error = CommitOutcomeUnknown(
        f"The transaction may or may not have been committed. {advice}, so close this one. "
        f"{type(cause).__name__}: {cause}"
    )
    error.__cause__ = cause
    return error
