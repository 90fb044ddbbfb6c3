"""The recent batches of each idempotent producer, by which a partition detects duplicates and gaps.

The design follows Kafka's `ProducerStateManager` (KIP-98, KIP-360). A transaction's marker counts as a batch without
records, so one rule restores a producer's state at an earlier offset.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, takewhile

import msgspec

from rayqueue.common.format.batch_header import CONTROL_BATCH, NO_PRODUCER, SEQUENCE_MODULUS, TRANSACTIONAL, BatchHeader
from rayqueue.common.protocol.transactions import NO_TRANSACTION, has_ended
from rayqueue.errors import (
    CorruptRecord,
    InvalidTransactionState,
    NotLeaderOrFollower,
    OutOfOrderSequence,
    ProducerFenced,
    TooManyProducers,
)
from rayqueue.server.replication.producer_quota import Origin, ProducerQuota
from rayqueue.server.replication.transaction_index import TransactionIndex, TransactionSnapshot

RETAINED_BATCHES = 5  # An idempotent producer has at most this many batches in flight.
MAX_DEFERRED_PRODUCERS = 1_000
# A producer that has been idle for this time can lose its place to a new one. By then, every client with its default
# delivery timeout has stopped retrying.
MIN_IDLE_MS = 300_000


class BatchMetadata(msgspec.Struct, array_like=True, gc=False):
    """Identifies a batch in the log, and holds what the response to a duplicate needs.

    Attributes:
        last_transaction: The transaction number of the producer's last marker up to and including this batch.
    """

    producer_epoch: int
    base_sequence: int
    record_count: int
    base_offset: int
    last_offset: int
    timestamp: int
    last_transaction: int = NO_TRANSACTION


class ProducerStateEntry(msgspec.Struct, array_like=True):
    """The state of one producer.

    Attributes:
        producer_epoch: The epoch of its last batch.
        next_sequence: The sequence number that follows its last batch.
        batches: At least its last `RETAINED_BATCHES` written batches, in the order of their offsets.
        last_append_ms: The wall-clock time of its last batch, for expiration.
    """

    producer_epoch: int
    next_sequence: int
    batches: list[BatchMetadata]
    last_append_ms: int


class ProducerSnapshot(msgspec.Struct, array_like=True):
    """The stored form of the states below an offset."""

    entries: dict[int, ProducerStateEntry] = {}
    transactions: TransactionSnapshot = msgspec.field(default_factory=TransactionSnapshot)


_decode_snapshot = msgspec.msgpack.Decoder(ProducerSnapshot).decode


class ProducerStateManager:
    """The states of all producers of one partition.

    Args:
        snapshot: The result of `snapshot`, or empty for a partition without producers.

    Attributes:
        entries: The states by producer id, in the order of their last batches. Expiration therefore looks only at the
            first entries, and a truncation only at the last ones.
        transactions: The open and the aborted transactions. A producer with an open one is never forgotten.

    Raises:
        CorruptRecord: The snapshot is not valid.
    """

    def __init__(self, snapshot: bytes = b"") -> None:
        try:
            stored = _decode_snapshot(snapshot) if snapshot else ProducerSnapshot()
        except msgspec.DecodeError as error:
            raise CorruptRecord(f"Failed to decode a producer snapshot: {error}") from error
        self.entries = _in_order(stored.entries)
        self.transactions = TransactionIndex(stored.transactions)
        self._deferred: dict[int, list[int]] = {}  # By producer id, the sequences that `check_pipelined` has rejected.
        self._quota = ProducerQuota()

    def check_pipelined(self, producer_id: int, producer_epoch: int, base_sequence: int) -> None:
        """Keeps a client's batch from overtaking one that has failed or has gone to another leader.

        Such a batch leaves a gap in the sequence numbers. `check` would accept it from an unknown producer, and would
        otherwise raise `OutOfOrderSequence`. After that error, librdkafka sends all unacknowledged batches under a new
        epoch, which duplicates those that are already in a log.

        A gap can also be permanent, for example if the producer has expired. A retry distinguishes the two cases,
        because a client retries its oldest unacknowledged batch first. So such a batch is rejected once.

        Raises:
            NotLeaderOrFollower: The client must send the batch again. Every client retries after this error.
        """
        entry = self.entries.get(producer_id)
        if entry is None or producer_epoch > entry.producer_epoch:
            leaves_gap = base_sequence != 0
        else:
            distance = (base_sequence - entry.next_sequence) % SEQUENCE_MODULUS
            leaves_gap = producer_epoch == entry.producer_epoch and 0 < distance < SEQUENCE_MODULUS // 2
        # A batch that passes can still fail, so the batches behind it must be rejected again.
        deferred = self._deferred.pop(producer_id, [])
        if not leaves_gap or base_sequence in deferred:
            return
        if len(self._deferred) >= MAX_DEFERRED_PRODUCERS:
            del self._deferred[next(iter(self._deferred))]
        # The oldest batches remain, because they are retried first.
        self._deferred[producer_id] = [*deferred[:RETAINED_BATCHES], base_sequence]
        raise NotLeaderOrFollower(f"The leader lacks an earlier batch of producer {producer_id}. Send the batch again.")

    def admit(self, producer_id: int, origin: Origin, limit: int, wall_ms: int) -> None:
        """Gives a place to an unknown producer, whose first batch must be appended next.

        If the client has used its share of the `limit` places, the longest idle producers are forgotten to make room.

        Raises:
            TooManyProducers: The client has used its share, and all producers may still retry a batch.
        """
        while not self._quota.allows(origin, limit - len(self.entries)):
            oldest_id = next(self._forgettable(), None)
            if oldest_id is None or wall_ms - self.entries[oldest_id].last_append_ms < MIN_IDLE_MS:
                raise TooManyProducers(
                    f"The partition has had {len(self.entries)} producers in the last {MIN_IDLE_MS // 1000} s, and "
                    f"this connection or its host has used its share of max.producers.per.partition ({limit}). "
                    "Reuse your producers, or raise the setting."
                )
            self._forget(oldest_id)
        self._quota.add(producer_id, origin)

    def _forgettable(self) -> Iterator[int]:
        """Yields the producers without an open transaction, starting with the one that has been idle longest."""
        return (producer_id for producer_id in self.entries if producer_id not in self.transactions.open)

    def _forget(self, producer_id: int) -> None:
        del self.entries[producer_id]
        self._quota.remove(producer_id)

    def check(self, producer_id: int, producer_epoch: int, base_sequence: int, count: int) -> BatchMetadata | None:
        """Returns the original if a batch is a duplicate, or None if the batch may be appended.

        Duplicates are checked before the epoch, because a producer raises its epoch after a timeout while an earlier
        batch may still be retried.

        A batch is never the duplicate of one whose transaction has ended. librdkafka can reuse the sequence numbers of
        an aborted batch for new records, and an acknowledgement would let it commit a transaction without them.

        Raises:
            ProducerFenced: The producer has already written with a newer epoch.
            OutOfOrderSequence: Earlier batches of the producer are missing.
        """
        entry = self.entries.get(producer_id)
        if entry is None:
            return None  # As in Kafka, a new or expired producer may start at any sequence number.
        for batch in entry.batches[-RETAINED_BATCHES:]:
            same_records = batch.base_sequence == base_sequence and batch.record_count == count
            is_current = batch.last_transaction == entry.batches[-1].last_transaction
            if same_records and is_current and batch.producer_epoch == producer_epoch:
                return batch
        if producer_epoch < entry.producer_epoch:
            raise _fenced_error(producer_id, producer_epoch, entry)
        expected = 0 if producer_epoch > entry.producer_epoch else entry.next_sequence
        if base_sequence != expected:
            raise OutOfOrderSequence(
                f"Producer {producer_id} with epoch {producer_epoch} sent sequence number {base_sequence}, but the "
                f"partition expected {expected}."
            )
        return None

    def is_in_transaction(self, producer_id: int, producer_epoch: int) -> bool:
        """Returns whether a producer has an open transaction under this epoch, which its next batch may continue.

        Raises:
            ProducerFenced: A marker or a batch with a newer epoch has ended the transactions of this one.
        """
        entry = self.entries.get(producer_id)
        if entry is not None and producer_epoch < entry.producer_epoch:
            raise _fenced_error(producer_id, producer_epoch, entry)
        return entry is not None and producer_epoch == entry.producer_epoch and producer_id in self.transactions.open

    def check_transaction_start(self, producer_id: int, number: int) -> None:
        """Checks that a producer may start the transaction with a number that its coordinator has confirmed.

        Raises:
            InvalidTransactionState: The marker of the transaction has overtaken the confirmation. Or an earlier
                transaction is still open, which happens only if it is hanging.
        """
        if self.find_marker(producer_id, number) is not None:
            raise InvalidTransactionState(f"The transaction of producer {producer_id} has already ended.")
        if producer_id in self.transactions.open:
            raise InvalidTransactionState(
                f"An earlier transaction of producer {producer_id} is still open in the partition. Find it with "
                "`rayqueue transaction list`, and abort it."
            )

    def check_marker(self, producer_id: int, producer_epoch: int, number: int) -> BatchMetadata | None:
        """Returns a producer's last batch if a coordinator's marker must have no effect, or else None.

        A marker has the epoch of its transaction or the next one. With a higher epoch, it belongs to a later
        transaction than the open one, which is hanging. That one may have had the opposite outcome.
        """
        if producer_id in self.transactions.open and producer_epoch > self.entries[producer_id].producer_epoch + 1:
            return self.entries[producer_id].batches[-1]
        return self.find_marker(producer_id, number)

    def find_marker(self, producer_id: int, number: int) -> BatchMetadata | None:
        """Returns a producer's last batch if the log already has the marker of a transaction, or else None."""
        entry = self.entries.get(producer_id)
        return entry.batches[-1] if entry and has_ended(number, entry.batches[-1].last_transaction) else None

    def append(self, header: BatchHeader, wall_ms: int, written_offset: int) -> None:
        """Records a batch or a marker that has been assigned its offsets.

        Args:
            header: The header of the batch.
            wall_ms: The current wall-clock time.
            written_offset: The end of the log on disk. Batches from there on can still be undone by `truncate`, so
                they do not displace older ones.
        """
        if header.producer_id == NO_PRODUCER:
            return
        entry = self.entries.pop(header.producer_id, None) or ProducerStateEntry(header.producer_epoch, 0, [], wall_ms)
        self.entries[header.producer_id] = entry
        batches = entry.batches
        batch = BatchMetadata(
            header.producer_epoch,
            header.base_sequence,
            header.record_count,
            header.base_offset,
            header.last_offset,
            header.max_timestamp,
            batches[-1].last_transaction if batches else NO_TRANSACTION,
        )
        if header.attributes & TRANSACTIONAL:
            self.transactions.append(header)
        if header.attributes & CONTROL_BATCH:
            if header.base_sequence != NO_TRANSACTION:
                batch.last_transaction = header.base_sequence
            batch.base_sequence = 0 if header.producer_epoch > entry.producer_epoch else entry.next_sequence
            batch.producer_epoch = max(header.producer_epoch, entry.producer_epoch)
        batches.append(batch)
        while len(batches) > RETAINED_BATCHES and batches[RETAINED_BATCHES].last_offset < written_offset:
            del batches[0]
        entry.producer_epoch = batch.producer_epoch
        entry.next_sequence = (batch.base_sequence + batch.record_count) % SEQUENCE_MODULUS
        entry.last_append_ms = wall_ms

    def truncate(self, end_offset: int) -> None:
        """Forgets the batches from `end_offset` on, and restores each producer from its remaining batches."""
        self.entries = self._entries_below(end_offset)
        self.transactions = TransactionIndex(self.transactions.snapshot(end_offset))
        for producer_id in self._quota.origins.keys() - self.entries.keys():
            self._quota.remove(producer_id)

    def _entries_below(self, end_offset: int) -> dict[int, ProducerStateEntry]:
        """Returns the states without the batches from `end_offset` on. It shares the entries that do not change."""
        entries = self.entries.copy()
        shortened = {}
        for producer_id, entry in reversed(self.entries.items()):
            if entry.batches[-1].last_offset < end_offset:
                break
            del entries[producer_id]
            if batches := [batch for batch in entry.batches if batch.last_offset < end_offset]:
                last = batches[-1]
                next_sequence = (last.base_sequence + last.record_count) % SEQUENCE_MODULUS
                shortened[producer_id] = ProducerStateEntry(
                    last.producer_epoch, next_sequence, batches, entry.last_append_ms
                )
        return _in_order(entries | shortened) if shortened else entries

    def position(self, producer_id: int) -> tuple[int, int]:
        """Returns a producer's next sequence number and the offset after its last batch, or (0, 0) if it is unknown."""
        entry = self.entries.get(producer_id)
        return (0, 0) if entry is None else (entry.next_sequence, entry.batches[-1].last_offset + 1)

    def expire(self, before_ms: int, limit: int) -> None:
        """Forgets the producers that were last active before a wall-clock time, and the oldest ones above a limit.

        A follower appends whatever its leader has accepted, so only this method limits the number of its producers.
        """
        entries = self.entries
        for producer_id in list(islice(self._forgettable(), max(0, len(entries) - limit))):
            self._forget(producer_id)
        for producer_id in list(takewhile(lambda key: entries[key].last_append_ms < before_ms, self._forgettable())):
            self._forget(producer_id)

    def snapshot(self, end_offset: int) -> bytes:
        """Serializes the states as they were before the batch at `end_offset` was appended."""
        stored = ProducerSnapshot(self._entries_below(end_offset), self.transactions.snapshot(end_offset))
        return msgspec.msgpack.encode(stored)


def _fenced_error(producer_id: int, producer_epoch: int, entry: ProducerStateEntry) -> ProducerFenced:
    return ProducerFenced(
        f"Producer {producer_id} has epoch {producer_epoch}, but the partition has seen epoch {entry.producer_epoch}. "
        "Another instance has replaced the producer, or its transaction has ended."
    )


def _in_order(entries: dict[int, ProducerStateEntry]) -> dict[int, ProducerStateEntry]:
    return dict(sorted(entries.items(), key=lambda item: item[1].batches[-1].last_offset))
