"""The aborted transactions of a partition, and the removal of their records from what a reader receives (KIP-98).

The records of a transaction are stored as they arrive, in batches with the attribute `TRANSACTIONAL`. A *marker* ends
the transaction in each of its partitions. A marker is a batch without rows that takes one offset. An aborted batch
stays in its segment until retention or compaction removes it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from rayqueue.format.batch_header import (
    CONTROL_BATCH,
    LAYOUT_ATTRIBUTES,
    TRANSACTIONAL,
    IndexEntry,
    pack_entry,
    parse_entries,
)
from rayqueue.format.ipc import Bytes, to_log_batch
from rayqueue.format.log.batches import Entries, empty_message, message_size
from rayqueue.format.log.segment import LogSlice
from rayqueue.format.schema.log_schema import SchemaHistory

_marker_offset = attrgetter("marker_offset")


class AbortedTransaction(NamedTuple):
    """The transactional batches of a producer from `first_offset` up to its abort marker."""

    producer_id: int
    first_offset: int
    marker_offset: int


class AbortedTransactions:
    """A set of aborted transactions. It only grows, so other threads can read it while its owner adds to it.

    Attributes:
        ordered: The transactions in the order of their markers.
    """

    __slots__ = ("_by_producer", "ordered")

    def __init__(self, transactions: Iterable[AbortedTransaction] = ()) -> None:
        self.ordered: list[AbortedTransaction] = []
        self._by_producer: dict[int, list[AbortedTransaction]] = {}
        for transaction in transactions:
            self.add(transaction)

    def add(self, transaction: AbortedTransaction) -> None:
        """Adds a transaction whose marker follows all known ones."""
        self._by_producer.setdefault(transaction.producer_id, []).append(transaction)
        self.ordered.append(transaction)

    def position_of(self, offset: int) -> int:
        """Returns the position in `ordered` of the first transaction whose marker is at or after an offset."""
        return bisect_left(self.ordered, offset, key=_marker_offset)

    def reaches(self, offset: int) -> bool:
        """Returns whether an aborted record can be at or after an offset."""
        return bool(self.ordered) and offset < self.ordered[-1].marker_offset

    def contains(self, producer_id: int, offset: int) -> bool:
        """Returns whether a producer's transactional batch that ends at an offset has been aborted."""
        transactions = self._by_producer.get(producer_id, ())
        position = bisect_left(transactions, offset, key=_marker_offset)
        return position < len(transactions) and transactions[position].first_offset <= offset

    def is_aborted(self, entry: IndexEntry) -> bool:
        """Returns whether a batch has the records of an aborted transaction."""
        is_transactional = entry.attributes & (TRANSACTIONAL | CONTROL_BATCH) == TRANSACTIONAL
        return is_transactional and self.contains(entry.producer_id, entry.last_offset)

    def mask(self, entries: Entries) -> npt.NDArray[np.bool_]:
        """Returns `is_aborted` for each of several consecutive batches."""
        aborted = np.zeros(len(entries), np.bool_)
        if len(entries) and self.reaches(int(entries["base_offset"][0])):
            rows = np.flatnonzero(entries["attributes"] & (TRANSACTIONAL | CONTROL_BATCH) == TRANSACTIONAL)
            producer_ids = entries["producer_id"][rows].tolist()
            offsets = entries["last_offset"][rows].tolist()
            aborted[rows] = list(map(self.contains, producer_ids, offsets))
        return aborted

    def remove_from(self, batches: LogSlice, schemas: SchemaHistory) -> LogSlice:
        """Returns batches in which each aborted one is replaced by a control batch without rows, at the same offsets.

        The batches must be below the last stable offset. They are copied only if one of them has been aborted.
        """
        if not self.reaches(batches.base_offset):
            return batches
        entries = parse_entries(batches.entries)
        aborted = list(map(self.is_aborted, entries))
        if not any(aborted):
            return batches
        data = memoryview(batches.data)
        origin = entries[0].position
        pieces: list[Bytes] = []
        new_entries: list[bytes] = []
        position = decompressed_size = 0
        for entry, is_aborted in zip(entries, aborted, strict=True):
            header = entry.header()
            start = entry.position - origin
            if is_aborted:
                header.record_count = 0
                header.attributes = CONTROL_BATCH | entry.attributes & LAYOUT_ATTRIBUTES
                empty = to_log_batch(empty_message(schemas.stored(entry.layout)), header)
                pieces += empty.metadata, empty.body
                length = len(empty.metadata) + len(empty.body)
                header_length = len(empty.metadata)
                decompressed_size += length
            else:
                length = entry.length
                header_length = entry.header_length
                pieces.append(data[start : start + length])
                decompressed_size += message_size(data, start, entry)
            new_entries.append(pack_entry(header, position, length, header_length))
            position += length
        first, end = batches.base_offset, batches.next_offset
        return LogSlice(b"".join(new_entries), b"".join(pieces), first, end, decompressed_size)


NO_ABORTED_TRANSACTIONS = AbortedTransactions()  # For readers that want all records. Nothing is ever added to it.
