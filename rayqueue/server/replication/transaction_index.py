"""The open and the aborted transactions of a partition, and its last stable offset (KIP-98).

The index follows from the headers of the batches in the log. It forgets a transaction once the log no longer has any of
its records, so its size is proportional to the size of the log.
"""

# Decision: For `read_committed`, the leader replaces each aborted batch by one without rows. Only a mapped consumer
#   receives the ranges of aborted transactions. The ranges are in memory and in the producer snapshots.
# Reason: Every path that sends records then skips aborted ones by the same rule that it needs for markers. The
#   conversion for Kafka clients joins batches, so those clients could not filter by producer id.
# Cost: A read that contains an aborted batch is copied once. Each aborted transaction takes about 200 bytes of memory
#   in each of its partitions, until retention or compaction has removed its records.

from __future__ import annotations

from collections import deque
from operator import attrgetter

import msgspec

from rayqueue.common.format.batch_header import ABORT_MARKER, CONTROL_BATCH, BatchHeader
from rayqueue.common.format.log.transactions import AbortedTransaction, AbortedTransactions

NO_MARKER = 2**63 - 1


class UnstableTransaction(msgspec.Struct, gc=False):
    """A transaction that is open, or whose marker may not be committed yet.

    Attributes:
        transactional_id: The id of its producer, or "". The log does not store it, so only the replica that was the
            leader for the first batch knows it.
    """

    producer_id: int
    first_offset: int
    marker_offset: int = NO_MARKER
    transactional_id: str = ""


class TransactionSnapshot(msgspec.Struct, array_like=True):
    """The transactions below an offset.

    Attributes:
        open: The producer id and the first offset of each open transaction, in the order of the offsets.
        aborted: The aborted transactions, in the order of their markers.
        last_marker_offset: No marker is above this offset.
    """

    open: list[tuple[int, int]] = []
    aborted: list[AbortedTransaction] = []
    last_marker_offset: int = -1


class TransactionIndex:
    """Tracks the transactions of one log.

    Attributes:
        open: The transactions without a marker, by producer id, in the order of their first offsets.
        unstable: The transactions that can hold back the last stable offset, in the order of their first offsets.
        aborted: The aborted transactions. The object is replaced when it loses any, so a reader can keep the old one.
        last_marker_offset: No marker is above this offset. It is -1 if the log has never had one.
    """

    __slots__ = ("aborted", "last_marker_offset", "open", "unstable")

    def __init__(self, snapshot: TransactionSnapshot) -> None:
        self.open = {producer_id: UnstableTransaction(producer_id, first) for producer_id, first in snapshot.open}
        self.unstable: deque[UnstableTransaction] | None = deque(self.open.values()) if self.open else None
        self.aborted = AbortedTransactions(snapshot.aborted)
        self.last_marker_offset = snapshot.last_marker_offset

    def append(self, header: BatchHeader) -> None:
        """Records a batch or a marker that has the attribute `TRANSACTIONAL`."""
        producer_id = header.producer_id
        offset = header.base_offset
        if header.attributes & CONTROL_BATCH:
            self.last_marker_offset = offset
            if (transaction := self.open.pop(producer_id, None)) is not None:
                transaction.marker_offset = offset
                if header.attributes & ABORT_MARKER:
                    self.aborted.add(AbortedTransaction(producer_id, transaction.first_offset, offset))
        elif producer_id not in self.open:
            self.open[producer_id] = UnstableTransaction(producer_id, offset)
            if self.unstable is None:  # An empty deque would add half a kilobyte to every partition.
                self.unstable = deque()
            self.unstable.append(self.open[producer_id])

    def advance(self, high_watermark: int) -> int:
        """Returns the last stable offset. Every transaction with a record below it has a committed marker."""
        while self.unstable and self.unstable[0].marker_offset < high_watermark:
            self.unstable.popleft()
        return min(high_watermark, self.unstable[0].first_offset) if self.unstable else high_watermark

    def rewind(self, high_watermark: int) -> None:
        """Adapts to a high watermark that may be lower than before, as it is after a restart.

        An aborted transaction whose marker is above it becomes unstable again. The index no longer knows the committed
        ones, but their records may be read, because the coordinator stores a decision before it writes any marker.
        """
        unstable = {transaction.first_offset: transaction for transaction in self.unstable or ()}
        for one in self.aborted.ordered[self.aborted.position_of(high_watermark) :]:
            unstable[one.first_offset] = UnstableTransaction(one.producer_id, one.first_offset, one.marker_offset)
        if unstable:
            self.unstable = deque(sorted(unstable.values(), key=attrgetter("first_offset")))

    def forget_before(self, offset: int) -> None:
        """Forgets the aborted transactions that end below an offset, because the log has none of their records."""
        if position := self.aborted.position_of(offset):
            self.aborted = AbortedTransactions(self.aborted.ordered[position:])

    def snapshot(self, end_offset: int) -> TransactionSnapshot:
        """Returns the transactions as they were before the batch at `end_offset` was appended."""
        position = self.aborted.position_of(end_offset)
        later: list[UnstableTransaction | AbortedTransaction] = [*self.aborted.ordered[position:]]
        later += [transaction for transaction in self.unstable or () if transaction.marker_offset >= end_offset]
        first_offsets = {one.first_offset: one.producer_id for one in later if one.first_offset < end_offset}
        return TransactionSnapshot(
            [(producer_id, offset) for offset, producer_id in sorted(first_offsets.items())],
            self.aborted.ordered[:position],
            min(self.last_marker_offset, end_offset - 1),
        )
