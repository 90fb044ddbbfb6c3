"""The aborted transactions of a partition, and the removal of their records from what a reader receives (KIP-98).

The records of a transaction are stored as they arrive, in batches with the attribute `TRANSACTIONAL`. A *marker* ends
the transaction in each of its partitions. A marker is a batch without rows that takes one offset. An aborted batch
stays in its segment until retention or compaction removes it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from rayqueue.common.format.batch_header import (
    CONTROL_BATCH,
    LAYOUT_ATTRIBUTES,
    TRANSACTIONAL,
    pack_entry,
    parse_entries,
)
from rayqueue.common.format.ipc import Bytes, build_metadata, crc_of, metadata_template
from rayqueue.common.format.log.batches import (
    Entries,
    empty_message,
    first_layout,
    message_size,
    place_entries,
    unpack_entries,
)
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import SchemaHistory

_marker_offset = attrgetter("marker_offset")
_bounds = attrgetter("first_offset", "marker_offset")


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

    def mask(self, entries: Entries) -> npt.NDArray[np.bool_]:
        """Returns for each of several consecutive batches whether it has the records of an aborted transaction."""
        aborted = np.zeros(len(entries), np.bool_)
        if not len(entries) or not self.reaches(int(entries["base_offset"][0])):
            return aborted
        rows = np.flatnonzero(entries["attributes"] & (TRANSACTIONAL | CONTROL_BATCH) == TRANSACTIONAL)
        rows = rows[np.argsort(entries["producer_id"][rows], kind="stable")]
        producer_ids = entries["producer_id"][rows]
        for producer_id in filter(self._by_producer.__contains__, set(producer_ids.tolist())):
            own_rows = rows[slice(*np.searchsorted(producer_ids, [producer_id, producer_id + 1]))]
            offsets = entries["last_offset"][own_rows]
            transactions = self._by_producer[producer_id]
            first, last = (bisect_left(transactions, int(offsets[end]), key=_marker_offset) for end in (0, -1))
            # A producer's transactions do not overlap, so an offset within one has an odd number of bounds below it.
            bounds = np.fromiter(chain.from_iterable(map(_bounds, transactions[first : last + 1])), np.int64)
            aborted[own_rows] = np.searchsorted(bounds, offsets, side="right") % 2
        return aborted

    def remove_from(self, batches: LogSlice, schemas: SchemaHistory) -> LogSlice:
        """Returns batches in which each aborted one is replaced by a control batch without rows, at the same offsets.

        The batches must be below the last stable offset. They are copied only if one of them has been aborted.
        """
        if not self.reaches(batches.base_offset):
            return batches
        entries = unpack_entries(batches.entries)
        rows = np.flatnonzero(self.mask(entries))
        if not len(rows):
            return batches
        data = memoryview(batches.data)
        origin = int(entries["position"][0])
        empty = empty_message(schemas.stored(first_layout(entries)))
        template = metadata_template(empty)
        pieces: list[Bytes] = []
        replacements: list[bytes] = []
        copied = 0
        size = batches.decompressed_size
        for entry in parse_entries(entries[rows].tobytes()):
            header = entry.header()
            header.record_count = 0
            header.attributes = CONTROL_BATCH | entry.attributes & LAYOUT_ATTRIBUTES
            metadata = build_metadata(template, header, crc_of(empty.body))
            length = len(metadata) + len(empty.body)
            start = entry.position - origin
            pieces += data[copied:start], metadata, empty.body
            copied = start + entry.length
            size += length - message_size(data, start, entry)
            replacements.append(pack_entry(header, entry.position, length, len(metadata)))
        entries = entries.copy()
        entries[rows] = unpack_entries(b"".join(replacements))
        new_data = b"".join([*pieces, data[copied:]])
        return LogSlice(place_entries(entries), new_data, batches.base_offset, batches.next_offset, size)


NO_ABORTED_TRANSACTIONS = AbortedTransactions()  # For readers that want all records. Nothing is ever added to it.
