"""Sequence numbers and epochs of an idempotent producer (KIP-98, KIP-360).

A batch gets a producer id, an epoch and a sequence number before it is first sent, and keeps them on every retry. The
leader uses them to recognize duplicates and gaps. Each partition has its own epoch.

When a batch fails, the leader either has it or has a gap in its place, and the producer may not know which. The
partition then *drains*. It sends the later batches again under their old numbers, until each one is known to be in the
log (it is acknowledged) or known not to be (`OutOfOrderSequence`). Only then does the partition start the next epoch
and renumber the remaining batches. With an earlier bump, a batch that the log holds under its old number could be
written again under a new one. A batch whose earlier attempt may still be written fails instead of being renumbered.

Without idempotence, the leader accepts the batches behind one that it has rejected. A partition therefore sends a batch
alone if a rejection is likely. That is the case for the parts of a split batch, and around a change of the schema.

Without sequence numbers, several batches of a partition are in flight only if all have the last acknowledged schema
version. A batch whose version was rejected fails if a later one is acknowledged first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from rayqueue.common.format.batch_header import NO_PRODUCER, SEQUENCE_MODULUS
from rayqueue.common.format.schema.schema_changes import UNTYPED_VERSION
from rayqueue.errors import ClientClosed, ClosedDuringDelivery, DeliveryTimeout, RayQueueError

MAX_EPOCH = (1 << 15) - 1
NO_SEQUENCE = -1


class FixedIdentity(NamedTuple):
    """The identity of a producer that continues or duplicates the work of another one, or that writes to a transaction.

    Such a producer must never bump its epoch. The leader would accept records that it already has, or the epoch would
    be that of the next transaction. All its records therefore fail when one batch fails.

    Attributes:
        producer_id: The producer id.
        next_sequences: The first sequence number for each partition. The default is 0.
        producer_epoch: The epoch.
        transactional_id: The id of the transaction that the batches belong to, or "".
    """

    producer_id: int
    next_sequences: Mapping[int, int]
    producer_epoch: int = 0
    transactional_id: str = ""


class ProducerBatch(msgspec.Struct, eq=False):
    """An encoded batch for one partition, which is the unit of sending, retrying and acknowledging.

    Attributes:
        slices: The `batches.BatchSlice` objects whose records the batch contains, in order.
        message: The Arrow IPC message.
        attributes: The bits of the batch header for the compression and the optional columns.
        schema_version: The schema version of the message, or 0 for an untyped topic.
        decompressed_size: The size of a compressed message after decompression in bytes, or 0.
        number: The position among all batches of the partition.
        sequence: The sequence number of the first record, or `NO_SEQUENCE`.
        request: The request in which the batch is in flight, or None. Responses to other requests are ignored.
        retries: The number of attempts that have failed with a retriable error.
        open_attempts: The number of attempts that the leader has not definitely rejected.
        open_since: The time of the first of those attempts, in seconds on the scheduler's clock.
        is_split: Whether the batch is a part of one that the leader has rejected.
        has_wrong_version: Whether a leader has rejected the schema version of the batch.
    """

    slices: list[Any]
    record_count: int
    message: Any
    crc: int
    min_timestamp: int
    max_timestamp: int
    attributes: int = 0
    schema_version: int = 0
    decompressed_size: int = 0
    number: int = -1
    sequence: int = NO_SEQUENCE
    request: object = None
    retries: int = 0
    open_attempts: int = 0
    open_since: float = 0.0
    is_split: bool = False
    has_wrong_version: bool = False

    def has_unknown_outcome_since(self, time: float) -> bool:
        """Returns whether an attempt from that time or earlier may have written the batch, and gets no response."""
        awaited_attempts = 0 if self.request is None else 1
        return self.open_attempts > awaited_attempts and self.open_since <= time

    def final_error(self, error: RayQueueError) -> RayQueueError:
        """Returns the outcome for an error that ends the delivery. It is a timeout if the log may have the batch."""
        if not self.open_attempts or isinstance(error, DeliveryTimeout):
            return error
        kind = ClosedDuringDelivery if isinstance(error, ClientClosed) else DeliveryTimeout
        unknown = kind(f"The records may or may not have been written. {type(error).__name__}: {error}")
        unknown.__cause__ = error
        return unknown


class SequenceState:
    """Numbers the batches of one partition and decides which of them may be sent.

    `next_batch` can be interrupted by a signal on the caller's thread. Fields that must change together are therefore
    assigned without a call in between, which is where Python runs signal handlers.

    Args:
        idempotent: Whether batches get sequence numbers. Otherwise this class only keeps them in order.
        window: `max.in.flight`.

    Attributes:
        batches: The batches that have no outcome yet, in order.
        producer_id: The producer id, or `NO_PRODUCER` if the partition needs one or is not idempotent.
        retired_id: The last producer id whose epochs the partition has used up.
        epoch: The producer epoch of all numbered batches.
    """

    def __init__(self, idempotent: bool, window: int) -> None:
        self.batches: list[ProducerBatch] = []
        self.idempotent = idempotent
        self.producer_id = NO_PRODUCER
        self.retired_id = NO_PRODUCER
        self.epoch = -1
        self._window = window
        self._next_number = 0
        self._next_sequence = 0
        self._draining = False
        self._fenced = False
        self._gap_may_close = False  # Whether a failed batch of this epoch may still reach the leader.
        # A leader accepts any sequence number from a producer that it does not know. Until the first acknowledgement,
        # only one batch may be in flight, because a second one could overtake the first.
        self._acknowledged = not idempotent
        self._acknowledged_version = UNTYPED_VERSION  # The schema version of the last acknowledged batch.

    def set_producer_id(self, producer_id: int, epoch: int, next_sequence: int = 0) -> None:
        """Starts numbering under a producer id. No batch may have a sequence number."""
        self.producer_id = producer_id
        self.epoch = epoch
        self._next_sequence = next_sequence

    def assume_forgotten(self) -> None:
        """Sends one batch at a time until the next acknowledgement, because the leader may not know the producer."""
        self._acknowledged = not self.idempotent

    def next_batch(self, build: Callable[[], ProducerBatch | None]) -> ProducerBatch | None:
        """Returns the numbered batch to send next, or None if the partition must wait or has no records.

        Args:
            build: Encodes the next records of the partition. It is called only if no earlier batch must be sent again.
        """
        batches = self.batches
        if self._draining and all(batch.sequence == NO_SEQUENCE for batch in batches):
            self._bump_epoch()
        if self.idempotent and self.producer_id == NO_PRODUCER:
            return None
        if not self._acknowledged and any(batch.request is not None for batch in batches):
            return None
        for batch in batches:
            if batch.request is None and (batch.sequence != NO_SEQUENCE or not self._draining):
                # A split can leave more open batches than the window allows.
                if batch.sequence == NO_SEQUENCE and batch.number - batches[0].number >= self._window:
                    return None
                break
        else:
            # The leader remembers only the last five batches, and the oldest open batch must remain among them.
            if self._draining or (batches and self._next_number - batches[0].number >= self._window):
                return None
            built = build()
            if built is None:
                return None
            batch = built
            batch.number = self._next_number
            self._next_number += 1
            batches.append(batch)
        if not self.idempotent:
            return None if self._may_change_order(batch) else batch
        if batch.sequence == NO_SEQUENCE:
            batch.sequence = self._next_sequence
            self._next_sequence = (batch.sequence + batch.record_count) % SEQUENCE_MODULUS
        return batch

    def _may_change_order(self, batch: ProducerBatch) -> bool:
        """Returns whether a batch without a sequence number must wait for the responses to the batches in flight."""
        in_flight = [other for other in self.batches if other.request is not None]
        return bool(in_flight) and any(map(self._is_sent_alone, (batch, *in_flight)))

    def _is_sent_alone(self, batch: ProducerBatch) -> bool:
        return batch.is_split or batch.has_wrong_version or batch.schema_version != self._acknowledged_version

    def overtaken_by(self, batch: ProducerBatch) -> list[ProducerBatch]:
        """Returns the batches with a rejected version that can no longer precede an acknowledged batch in the log.

        For example, two names are exchanged twice. The leader rejects a batch after the first change, but accepts the
        next one after the second change.
        """
        return [other for other in self.batches if other.number < batch.number and other.has_wrong_version]

    def _bump_epoch(self) -> None:
        if self._fenced or self.epoch >= MAX_EPOCH:
            self.retired_id, self.producer_id = self.producer_id, NO_PRODUCER
        else:
            self.epoch += 1
        self._next_sequence = 0
        self._draining = self._fenced = self._acknowledged = False
        self._gap_may_close = False

    def acknowledge(self, batch: ProducerBatch) -> None:
        """Removes a batch that the log contains."""
        self._acknowledged = True
        self._acknowledged_version = batch.schema_version
        batch.request = None
        self.batches.remove(batch)

    def fail(self, batch: ProducerBatch, *, fenced: bool = False) -> None:
        """Removes a batch that has failed. After `ProducerFenced`, the partition continues under a new producer id."""
        self._draining |= batch.sequence != NO_SEQUENCE
        self._fenced |= fenced
        self._gap_may_close |= batch.open_attempts > 0
        batch.request = None
        self.batches.remove(batch)

    def is_first_numbered(self, batch: ProducerBatch) -> bool:
        """Returns whether no earlier batch could still fill the gap before this one."""
        return batch is next(other for other in self.batches if other.sequence != NO_SEQUENCE)

    def can_renumber(self, batch: ProducerBatch) -> bool:
        """Returns whether a batch that the leader has rejected after a gap can never be written with its old number.

        The requests of a closed connection can arrive late. They can contain both the missing batch and this one.
        """
        return not (self._gap_may_close and batch.open_attempts)

    def renumber(self, batch: ProducerBatch) -> None:
        """Drains the partition, and then sends a batch that is certainly not in the log under the next epoch."""
        batch.sequence = NO_SEQUENCE
        self._draining = True

    def split(self, batch: ProducerBatch, parts: list[ProducerBatch]) -> None:
        """Works like `renumber`, but sends the records as several new batches."""
        position = self.batches.index(batch)
        self.batches[position : position + 1] = parts
        self._draining = self.idempotent
        for later in self.batches[position + len(parts) :]:
            later.number += len(parts) - 1
        for number, part in enumerate(parts, batch.number):
            part.number = number
            part.is_split = True
            part.has_wrong_version = batch.has_wrong_version
        self._next_number += len(parts) - 1
