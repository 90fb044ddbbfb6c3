"""The transaction coordinator (KIP-98, KIP-890). It is a state machine on the coordinator runtime.

`rayqueue.common.protocol.transactions` describes the protocol. Each transactional id goes through these states:

    Empty ---> Ongoing ---> PrepareCommit ---> CompleteCommit ---> Ongoing ...
                  |
                  +-------> PrepareAbort ----> CompleteAbort ----> Ongoing ...

The record with a Prepare state is the decision. Markers are written only after it has been committed, so every
coordinator that ever loads the shard writes the same markers. The next transaction starts only after all of them have
been written. Requests that arrive in between wait briefly.

A producer loses its epoch in one of two ways. After a timeout or an operator's abort, it can recover the next epoch.
After another producer has initialized with its transactional id, it is fenced permanently.

If the log has lost committed records, the partitions may have seen later epochs and transaction numbers than the stored
ones, and would reject the producer. The next producer of each transactional id therefore gets a new producer id.

A restore from a backup aborts the ongoing transactions. A rollback also fences every earlier producer by its id,
because the shard cannot know which epochs and transactional ids it has lost.
"""

# Decision: If a partition of `__transaction_state` has ever had an unclean election or an election by log end, each of
#   its owners gives the first new producer of each transactional id a new producer id.
# Reason: The partitions may have seen any later epoch, so no epoch of the old id is safe. Marking each id as renewed
#   would need a new stored field.
# Cost: After each later failover, a restarted producer changes its id once more. The link from a hanging transaction's
#   old producer id to its transactional id is kept only in memory. Without it, the operator names the partition.

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec.structs import replace

from rayqueue.common.config.names import MAX_TRANSACTIONAL_ID_CHARACTERS
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Empty
from rayqueue.common.protocol.replica import GROUP_PRODUCER_BASE, WRITER_PRODUCER_BASE
from rayqueue.common.protocol.transactions import (
    MAX_WRITERS,
    TRANSACTION_NUMBER_MODULUS,
    WRITER_EPOCH,
    AddToTransactionRequest,
    AddToTransactionResponse,
    AddWriterRequest,
    CheckedTransaction,
    CheckTransactionsRequest,
    CheckTransactionsResponse,
    DescribeTransactionResponse,
    EndTransactionRequest,
    InitTransactionsRequest,
    ListTransactionsRequest,
    ListTransactionsResponse,
    Marker,
    OpenTransaction,
    OverdueTransaction,
    ProducerIdAndEpoch,
    RenewTransactionRequest,
    TransactionListing,
    TransactionRequest,
    TransactionState,
)
from rayqueue.errors import (
    ConcurrentTransactions,
    InvalidProducerIdMapping,
    InvalidTransactionState,
    InvalidTransactionTimeout,
    ProducerFenced,
    ProtocolError,
    RayQueueError,
    TransactionalIdNotFound,
)
from rayqueue.server.coordinator_runtime.shard import CoordinatorShard, DeleteExpired, Request
from rayqueue.server.coordinator_runtime.timers import TimerKey
from rayqueue.server.transactions.records import (
    CODEC,
    Outcome,
    Participants,
    ParticipantsKey,
    TransactionKey,
    TransactionMetadata,
)

EMPTY = TransactionState.EMPTY
ONGOING = TransactionState.ONGOING
PREPARE_COMMIT = TransactionState.PREPARE_COMMIT
PREPARE_ABORT = TransactionState.PREPARE_ABORT
COMPLETED = {PREPARE_COMMIT: TransactionState.COMPLETE_COMMIT, PREPARE_ABORT: TransactionState.COMPLETE_ABORT}

# The highest epoch that a producer gets. The one above it is left for the markers that fence the producer.
MAX_PRODUCER_EPOCH = 2**15 - 2
# These limits keep the participants of one producer within one record.
MAX_PARTITIONS = 100_000
MAX_GROUPS = MAX_SHORT_LIST
MAX_WAIT_MS = 1_000  # The time for which a request waits for the markers of a transaction.
MAX_EXPIRATIONS_PER_STEP = 1_000


@dataclass(frozen=True)
class TransactionCoordinatorConfig:
    """The limits of a shard. It is also the event for a change of the cluster's settings.

    Attributes:
        max_timeout_ms: The longest timeout that a producer may request.
        expiration_ms: The time after which an unused transactional id is deleted.
        expiration_check_interval_ms: The interval between the checks for such ids.
    """

    max_timeout_ms: int = 900_000
    expiration_ms: int = 7 * 24 * 3600 * 1000
    expiration_check_interval_ms: int = 60_000


@dataclass(frozen=True, slots=True)
class WithProducerId:
    """The message of a `Request` for which `needs_producer_id` is true, with an id that no producer has."""

    request: InitTransactionsRequest | EndTransactionRequest | AddWriterRequest
    producer_id: int


@dataclass(frozen=True, slots=True)
class AbortTransaction:
    """The message of a `Request` in which an operator aborts a transaction."""

    transactional_id: str


class PendingMarker(NamedTuple):
    """A marker, and the partitions and groups that must receive it."""

    marker: Marker
    participants: Participants


@dataclass(frozen=True, slots=True)
class WriteMarkers:
    """The effect that writes the markers of a transaction. The driver retries them until the shard is unloaded."""

    transactional_id: str
    markers: list[PendingMarker]


@dataclass(frozen=True, slots=True)
class MarkersWritten:
    """The event that all participants of these markers have committed them. It names at most 1,000 markers."""

    transactional_id: str
    markers: Sequence[Marker]


def needs_producer_id(request: object) -> bool:
    """Returns whether the driver must pass a request in a `WithProducerId`."""
    if isinstance(request, EndTransactionRequest):
        return request.producer.producer_epoch >= MAX_PRODUCER_EPOCH
    return isinstance(request, InitTransactionsRequest | AddWriterRequest)


class TransactionCoordinatorShard(CoordinatorShard):
    """Coordinates the transactional ids of one shard.

    Attributes:
        transactions: The state of each transactional id, including the appends that are not committed yet.
        participants: For each transaction that is ongoing or being ended, its participants by producer id.
    """

    def __init__(self, config: TransactionCoordinatorConfig) -> None:
        super().__init__()
        self.transactions: dict[str, TransactionMetadata] = {}
        self.participants: dict[str, dict[int, Participants]] = {}
        self._config = config
        self._waiting: dict[str, list[Request]] = {}  # The requests that wait for markers, by transactional id.
        # After a loss, the transactional ids that have got a new producer id from this owner, with their former one.
        self._former_producer_ids: dict[str, int | None] = {}

    def describe_open_transactions(self) -> list[DescribeTransactionResponse]:
        """Describes the unfinished transactions for monitoring. The result may include uncommitted changes."""
        return list(map(self._describe, self.participants))

    def overdue_transactions(self, wall_ms: int) -> list[OverdueTransaction]:
        """Returns the transactions that are open beyond the longest timeout. Any thread may call it."""
        overdue = []
        limit_ms = self._config.max_timeout_ms
        for name in list(self.participants) if self.is_loaded else ():
            transaction = self.transactions.get(name)
            if transaction is None or transaction.state is not ONGOING:
                continue
            is_renewed = transaction.updated_ms > transaction.started_ms
            if is_renewed and wall_ms - transaction.started_ms > limit_ms:
                overdue.append(OverdueTransaction(name, wall_ms - transaction.started_ms, limit_ms))
        return overdue

    # Loading

    def _reset(self) -> None:
        self.transactions = {}
        self.participants = {}
        self._former_producer_ids = {}
        for requests in self._waiting.values():
            for request in requests:
                self._abandon(request.call)
        self._waiting = {}

    def _replay(self, key: bytes, value: bytes | None) -> None:
        self._apply(*CODEC.decode(key, value))

    def _apply(self, key: TransactionKey | ParticipantsKey, value: Any) -> None:
        name = key.transactional_id
        if isinstance(key, TransactionKey):
            if value is None:
                self.transactions.pop(name, None)
            else:
                self.transactions[name] = value
        elif value is not None:
            self.participants.setdefault(name, {})[key.producer_id] = value
        elif name in self.participants:
            self.participants[name].pop(key.producer_id, None)
            if not self.participants[name]:
                del self.participants[name]

    def _write(self, key: TransactionKey | ParticipantsKey, value: TransactionMetadata | Participants | None) -> None:
        self._apply(key, value)
        self._append([CODEC.encode((key, value))])

    def _update(self, name: str, **changes: Any) -> None:
        self._write(TransactionKey(name), replace(self.transactions[name], **changes))

    def _start_serving(self) -> None:
        for name in self.participants:
            transaction = self.transactions[name]
            if transaction.state is ONGOING:
                # The clock of the previous coordinator may have been far ahead.
                elapsed_ms = max(0, self._wall_ms - transaction.updated_ms)
                self._timers.set(("timeout", name), self._now_ms + transaction.timeout_ms - elapsed_ms)
            else:
                self._send_markers(name)
        self._timers.set(("expiration",), self._now_ms + self._config.expiration_check_interval_ms)

    def _end_earlier_work(self, is_rollback: bool) -> None:
        for name in self.participants:
            if self.transactions[name].state is ONGOING:
                self._abort(name, may_recover=not is_rollback)
                self._flush()

    def _handle_event(self, event: TransactionCoordinatorConfig | MarkersWritten) -> None:
        if isinstance(event, TransactionCoordinatorConfig):
            self._config = event
        elif self.is_loaded:
            self._markers_written(event.transactional_id, event.markers)

    # Requests

    def _handle_request(self, request: Request) -> None:
        try:
            super()._handle_request(request)
        except ConcurrentTransactions:
            message = request.message
            name = (message.request if isinstance(message, WithProducerId) else message).transactional_id
            if name not in self._waiting:
                self._timers.set(("wait", name), self._now_ms + MAX_WAIT_MS)
            self._waiting.setdefault(name, []).append(request)

    def _dispatch(self, request: Any) -> Any:
        match request:
            case AddToTransactionRequest():
                return self._add(request)
            case EndTransactionRequest():
                return self._end(request, None)
            case WithProducerId(EndTransactionRequest() as end, new_id):
                return self._end(end, new_id)
            case WithProducerId(InitTransactionsRequest() as init, new_id):
                return self._initialize(init, new_id)
            case WithProducerId(AddWriterRequest() as add, new_id):
                return self._add_writer(add, new_id)
            case RenewTransactionRequest():
                return self._renew(request)
            case AbortTransaction():
                return self._abort_for_operator(request.transactional_id)
            case TransactionRequest():
                return self._describe(request.transactional_id)
            case DeleteExpired():
                self._delete_expired_ids()
                return Empty()
            case ListTransactionsRequest():
                return ListTransactionsResponse(self._list(set(request.producer_ids), request.include_idle))
            case CheckTransactionsRequest():
                return CheckTransactionsResponse(self._check_transactions(request.transactions))
            case _:
                raise ProtocolError(f"A transaction coordinator does not accept a {type(request).__name__}.")

    def _checked(self, name: str, producer: ProducerIdAndEpoch) -> TransactionMetadata:
        """Returns the state of a transactional id, after checking that `producer` is its current producer."""
        self._check_not_rolled_back(name, producer)
        transaction = self.transactions.get(name)
        if transaction and producer == transaction.producer and producer.producer_epoch <= MAX_PRODUCER_EPOCH:
            return transaction
        if transaction is not None and producer == transaction.previous:
            raise ProducerFenced(
                f"The transaction of {name!r} with epoch {producer.producer_epoch} has ended, for example because it "
                f"exceeded transaction.timeout.ms={transaction.timeout_ms}. Abort it, and start another one."
            )
        if transaction is not None and producer.producer_id == transaction.producer.producer_id:
            if self.may_have_lost_records and producer.producer_epoch > transaction.producer.producer_epoch:
                raise ProducerFenced(
                    f"The coordinator has lost the latest transactions of {name!r} in a power failure or an unclean "
                    "election. Close this producer, and create a new one."
                )
            raise _fenced_error(name)
        if producer.producer_id == self._former_producer_ids.get(name):
            raise _fenced_error(name)
        raise InvalidProducerIdMapping(
            f"Producer {producer.producer_id} does not belong to the transactional id {name!r}. Its transaction has "
            "ended, or the id has expired. Create a new producer."
        )

    def _check_not_rolled_back(self, name: str, producer: ProducerIdAndEpoch) -> None:
        if 0 <= producer.producer_id < self.restore.rollback_producer_id:
            raise ProducerFenced(
                f"The cluster was restored from a backup that may lack the latest transactions of {name!r}. Close this "
                "producer, and create a new one."
            )

    def _check_not_ending(self, name: str) -> None:
        if self.transactions[name].state in COMPLETED:
            raise _concurrent_error(name)

    # Initializing

    def _initialize(self, request: InitTransactionsRequest, new_id: int) -> ProducerIdAndEpoch:
        name = request.transactional_id
        current = request.current
        timeout_ms = request.timeout_ms
        if not 0 < len(name) <= MAX_TRANSACTIONAL_ID_CHARACTERS:
            raise ProtocolError(f"A transactional id must have 1 to {MAX_TRANSACTIONAL_ID_CHARACTERS} characters.")
        if not 0 < timeout_ms <= self._config.max_timeout_ms:
            raise InvalidTransactionTimeout(
                f"transaction.timeout.ms must be from 1 to {self._config.max_timeout_ms}, not {timeout_ms}. Lower it, "
                "or raise the cluster's transaction.max.timeout.ms."
            )
        if current is not None:
            self._check_not_rolled_back(name, current)
        transaction = self.transactions.get(name)
        if transaction is None:
            producer = ProducerIdAndEpoch(new_id, 0)
            self._write(TransactionKey(name), TransactionMetadata(producer, timeout_ms, EMPTY, self._wall_ms))
            if self.may_have_lost_records:
                self._former_producer_ids[name] = None
            return producer
        if current is not None and current not in (transaction.producer, transaction.previous):
            raise _fenced_error(name)
        # A producer whose epoch has already been raised, by a timeout or by this very request, gets that epoch.
        is_recovery = current is not None and current == transaction.previous
        if transaction.state is ONGOING:
            if is_recovery:
                return transaction.producer  # The request is a delayed duplicate, which must not abort anything.
            self._abort(name, may_recover=current is not None)
        self._check_not_ending(name)
        producer = transaction.producer
        if current is None and self.may_have_lost_records and name not in self._former_producer_ids:
            self._former_producer_ids[name] = producer.producer_id
            producer = ProducerIdAndEpoch(new_id, 0)
        elif not is_recovery or producer.producer_epoch > MAX_PRODUCER_EPOCH:
            producer = _successor(producer, new_id)
        self._update(
            name, producer=producer, previous=current, timeout_ms=timeout_ms, state=EMPTY, updated_ms=self._wall_ms
        )
        return producer

    # Writing

    def _add(self, request: AddToTransactionRequest) -> AddToTransactionResponse:
        name = request.transactional_id
        producer = request.producer
        known = self.participants.get(name, {}).get(producer.producer_id)
        if known is not None and known.is_writer:
            if self.transactions[name].state is not ONGOING or producer.producer_epoch != known.producer_epoch:
                raise ProducerFenced(f"The transaction of {name!r} has ended, so its writers can no longer write.")
        elif self._checked(name, producer).state is not ONGOING:
            if request.verify_only:
                raise _not_added_error(name)
            self._check_not_ending(name)
        old = known or Participants(producer.producer_epoch, is_writer=False)
        partitions = list(dict.fromkeys([*old.partitions, *request.partitions]))
        groups = list(dict.fromkeys([*old.groups, *request.groups]))
        if (len(partitions), len(groups)) != (len(old.partitions), len(old.groups)):
            if request.verify_only:
                raise _not_added_error(name)
            if len(partitions) > MAX_PARTITIONS or len(groups) > MAX_GROUPS:
                raise InvalidTransactionState(
                    f"A transaction can include at most {MAX_PARTITIONS} partitions and {MAX_GROUPS} groups."
                )
            self._begin(name)
            index = max(old.metadata_index, request.metadata_index)
            new = replace(old, partitions=partitions, groups=groups, metadata_index=index)
            self._write(ParticipantsKey(name, producer.producer_id), new)
        return AddToTransactionResponse(self.transactions[name].number)

    def _add_writer(self, request: AddWriterRequest, new_id: int) -> ProducerIdAndEpoch:
        name = request.transactional_id
        self._checked(name, request.producer)
        self._check_not_ending(name)
        participants = self.participants.get(name, {})
        if len(participants) >= MAX_WRITERS:
            raise InvalidTransactionState(
                f"A transaction can have at most {MAX_WRITERS} writers. Write the data with fewer tasks."
            )
        if request.first_writer_id is not None:
            # An ongoing transaction never loses a participant, so each writer gets another id.
            new_id = request.first_writer_id + len(participants)
            if not WRITER_PRODUCER_BASE <= new_id < GROUP_PRODUCER_BASE or new_id in participants:
                raise ProtocolError(f"Producer id {new_id} is not available for a writer of {name!r}.")
        self._begin(name)
        self._write(ParticipantsKey(name, new_id), Participants(WRITER_EPOCH, is_writer=True))
        return ProducerIdAndEpoch(new_id, WRITER_EPOCH)

    def _begin(self, name: str) -> None:
        """Starts a transaction unless one is ongoing. The caller must add a participant in the same step."""
        transaction = self.transactions[name]
        now_ms = self._wall_ms
        if transaction.state is not ONGOING:
            number = (transaction.number + 1) % TRANSACTION_NUMBER_MODULUS
            self._update(name, state=ONGOING, number=number, outcome=None, started_ms=now_ms, updated_ms=now_ms)
            self._timers.set(("timeout", name), self._now_ms + transaction.timeout_ms)

    def _renew(self, request: RenewTransactionRequest) -> Empty:
        name = request.transactional_id
        transaction = self._checked(name, request.producer)
        if transaction.state is ONGOING:
            self._update(name, updated_ms=self._wall_ms)
            self._timers.set(("timeout", name), self._now_ms + transaction.timeout_ms)
        return Empty()

    # Ending

    def _end(self, request: EndTransactionRequest, new_id: int | None) -> ProducerIdAndEpoch:
        name = request.transactional_id
        producer = request.producer
        self._check_not_rolled_back(name, producer)  # The stored outcome may be that of an earlier transaction.
        transaction = self.transactions.get(name)
        if transaction is None or transaction.outcome is None or transaction.outcome.producer != producer:
            self._decide_as_requested(request, new_id)
        transaction = self.transactions[name]
        outcome = transaction.outcome
        assert outcome is not None
        if outcome.is_commit != request.is_commit:
            if outcome.successor != producer and not request.bumps_epoch:
                raise _fenced_error(name)  # A producer with version 1 learns of a timeout in this way.
            raise InvalidTransactionState(
                f"The transaction of {name!r} has already been committed."
                if outcome.is_commit
                else f"The transaction of {name!r} has been aborted, for example because it exceeded "
                f"transaction.timeout.ms={transaction.timeout_ms}. Abort it in the producer too, and repeat its work."
            )
        if outcome.successor.producer_epoch > MAX_PRODUCER_EPOCH and outcome.successor == transaction.producer:
            # The coordinator has aborted the transaction by itself, and had no new producer id for the next one.
            assert new_id is not None
            outcome = replace(outcome, successor=ProducerIdAndEpoch(new_id, 0))
            self._update(name, producer=outcome.successor, outcome=outcome)
        if request.waits_for_markers:
            self._check_not_ending(name)
        return outcome.successor

    def _decide_as_requested(self, request: EndTransactionRequest, new_id: int | None) -> None:
        name = request.transactional_id
        producer = request.producer
        transaction = self._checked(name, producer)
        self._check_not_ending(name)
        # With version 2, a producer aborts whenever it cannot know whether one of its writes has started a transaction.
        if transaction.state is not ONGOING and (request.is_commit or not request.bumps_epoch):
            raise InvalidTransactionState(f"The transactional id {name!r} has no ongoing transaction.")
        committed = []
        if request.is_commit:
            participants = self.participants[name]
            if unknown := [writer for writer in request.committed_writers if writer not in participants]:
                raise InvalidTransactionState(f"Producer {unknown[0]} is not a writer in the transaction of {name!r}.")
            committed = sorted({producer.producer_id, *request.committed_writers})
        successor = _successor(producer, new_id) if request.bumps_epoch else producer
        previous = producer if request.bumps_epoch else transaction.previous
        outcome = Outcome(producer, request.is_commit, successor)
        self._decide(name, committed, request.bumps_epoch, producer=successor, previous=previous, outcome=outcome)

    def _abort_for_operator(self, name: str) -> Empty:
        if self._existing(name).state is not ONGOING:
            raise InvalidTransactionState(f"The transactional id {name!r} has no ongoing transaction.")
        self._abort(name, may_recover=True)
        return Empty()

    def _abort(self, name: str, may_recover: bool) -> None:
        """Aborts an ongoing transaction without its producer, whose further writes the higher epoch rejects."""
        producer = self.transactions[name].producer
        fence = ProducerIdAndEpoch(producer.producer_id, producer.producer_epoch + 1)
        previous, outcome = (producer, Outcome(producer, False, fence)) if may_recover else (None, None)
        self._decide(name, [], True, producer=fence, previous=previous, outcome=outcome)

    def _decide(self, name: str, committed: list[int], bumps_epoch: bool, **changes: Any) -> None:
        """Stores the decision. The records of the `committed` producers are committed, and all others are aborted."""
        state = PREPARE_COMMIT if committed else PREPARE_ABORT
        if name not in self.participants:
            state = COMPLETED[state]
        self._timers.cancel(("timeout", name))
        self._update(
            name, state=state, committed=committed, bumps_epoch=bumps_epoch, updated_ms=self._wall_ms, **changes
        )
        if name in self.participants:
            self._send_markers(name)

    def _send_markers(self, name: str) -> None:
        transaction = self.transactions[name]
        committed = set(transaction.committed)
        markers = []
        for producer_id, participants in self.participants[name].items():
            epoch = participants.producer_epoch + (transaction.bumps_epoch or participants.is_writer)
            marker = Marker(producer_id, epoch, transaction.number, producer_id in committed)
            markers.append(PendingMarker(marker, participants))
        self._defer(WriteMarkers(name, markers))

    def _markers_written(self, name: str, markers: Sequence[Marker]) -> None:
        transaction = self.transactions.get(name)
        if transaction is None or transaction.state not in COMPLETED:
            return
        unfinished = self.participants[name]
        for marker in markers:
            if marker.transaction_number == transaction.number and marker.producer_id in unfinished:
                self._write(ParticipantsKey(name, marker.producer_id), None)
        if name not in self.participants:
            self._update(name, state=COMPLETED[transaction.state], committed=[])
            self._timers.cancel(("wait", name))
            for request in self._waiting.pop(name, ()):
                self._receive(request)

    # Timers

    def _timer_expired(self, key: TimerKey) -> None:
        match key:
            case ("timeout", name):
                timeout_ms = self.transactions[name].timeout_ms
                self._warn(f"Aborted the transaction of {name!r}, which exceeded transaction.timeout.ms={timeout_ms}.")
                self._abort(name, may_recover=True)
            case ("wait", name):
                for request in self._waiting.pop(name):
                    self._respond(request.call, _concurrent_error(name))
            case _:
                assert key == ("expiration",)
                self._delete_expired_ids()

    def _delete_expired_ids(self) -> None:
        cutoff_ms = self._wall_ms - self._config.expiration_ms
        unused = (name for name, transaction in self.transactions.items() if transaction.updated_ms <= cutoff_ms)
        expired = [name for name in unused if name not in self.participants]
        for name in expired[:MAX_EXPIRATIONS_PER_STEP]:
            self._write(TransactionKey(name), None)
            self._former_producer_ids.pop(name, None)
        delay_ms = 1 if len(expired) > MAX_EXPIRATIONS_PER_STEP else self._config.expiration_check_interval_ms
        self._timers.set(("expiration",), self._now_ms + delay_ms)

    # Descriptions

    def _existing(self, name: str) -> TransactionMetadata:
        if name not in self.transactions:
            raise TransactionalIdNotFound(f"The transactional id {name!r} does not exist.")
        return self.transactions[name]

    def _list(self, producer_ids: set[int], include_idle: bool) -> list[TransactionListing]:
        if not producer_ids:
            return list(map(self._listing, sorted(self.transactions if include_idle else self.participants)))
        names = self._names_by_producer_id()
        found = sorted(producer_ids & names.keys())
        return [replace(self._listing(names[producer_id]), producer_id=producer_id) for producer_id in found]

    def _names_by_producer_id(self) -> dict[int, str]:
        names = {transaction.producer.producer_id: name for name, transaction in self.transactions.items()}
        names |= {producer_id: name for name, producers in self.participants.items() for producer_id in producers}
        return names

    def _check_transactions(self, transactions: list[OpenTransaction]) -> list[CheckedTransaction]:
        names = {}
        if not all(transaction.transactional_id for transaction in transactions):
            names = {former: name for name, former in self._former_producer_ids.items() if former is not None}
            names |= self._names_by_producer_id()
        results = []
        for transaction in transactions:
            name = transaction.transactional_id or names.get(transaction.producer_id, "")
            state = self.transactions[name].state if self._will_write_marker(name, transaction) else None
            results.append(CheckedTransaction(name, state))
        return results

    def _will_write_marker(self, name: str, transaction: OpenTransaction) -> bool:
        """Returns whether a participant's transaction is the unfinished one of an id, and not an earlier one."""
        participants = self.participants.get(name, {}).get(transaction.producer_id)
        if participants is None:
            return False
        if transaction.group_id is not None:
            return transaction.number == self.transactions[name].number and transaction.group_id in participants.groups
        is_same_epoch = transaction.producer_epoch == participants.producer_epoch
        return is_same_epoch and transaction.partition in participants.partitions

    def _listing(self, name: str) -> TransactionListing:
        transaction = self._existing(name)
        started_ms = transaction.started_ms if name in self.participants else -1
        return TransactionListing(name, transaction.producer.producer_id, transaction.state, started_ms)

    def _describe(self, name: str) -> DescribeTransactionResponse:
        listing = self._listing(name)
        transaction = self.transactions[name]
        participants = self.participants.get(name, {}).values()
        return DescribeTransactionResponse(
            transactional_id=name,
            producer_id=listing.producer_id,
            state=listing.state,
            started_ms=listing.started_ms,
            producer_epoch=transaction.producer.producer_epoch,
            timeout_ms=transaction.timeout_ms,
            partitions=sorted(set().union(*(one.partitions for one in participants))),
            groups=sorted(set().union(*(one.groups for one in participants))),
            writers=sum(one.is_writer for one in participants),
        )

    # Invariants

    def validate(self) -> None:
        """Asserts the invariants that hold between steps."""
        super().validate()
        if not self.is_loaded:
            assert not self._waiting
            return
        assert self.participants.keys() <= self.transactions.keys()
        for name, transaction in self.transactions.items():
            is_ending = transaction.state in COMPLETED
            assert (name in self.participants) == (is_ending or transaction.state is ONGOING)
            assert (("timeout", name) in self._timers.deadlines) == (transaction.state is ONGOING)
            assert (("wait", name) in self._timers.deadlines) == (name in self._waiting)
            assert is_ending or name not in self._waiting


def _successor(producer: ProducerIdAndEpoch, new_id: int | None) -> ProducerIdAndEpoch:
    """Returns the next epoch, or the first epoch of a new producer id if the epochs are exhausted."""
    if producer.producer_epoch < MAX_PRODUCER_EPOCH:
        return ProducerIdAndEpoch(producer.producer_id, producer.producer_epoch + 1)
    assert new_id is not None
    return ProducerIdAndEpoch(new_id, 0)


def _fenced_error(name: str) -> RayQueueError:
    return ProducerFenced(
        f"Another producer has taken over the transactional id {name!r}. Close this one, and give each running "
        "producer a unique id."
    )


def _concurrent_error(name: str) -> RayQueueError:
    return ConcurrentTransactions(
        f"The markers of the transaction of {name!r} are still being written. Run `rayqueue status` if this persists."
    )


def _not_added_error(name: str) -> RayQueueError:
    return InvalidTransactionState(f"The write is not a part of an ongoing transaction of {name!r}.")
