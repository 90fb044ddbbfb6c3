"""The records that a producer has accepted for a topic, their division among the partitions, and their outcomes.

A `TopicBatch` has single records, tables, or both. Each record has a row number. The single records get theirs when
they are appended, so the rows of the tables follow after them. For the calls `produce`, `produce_batch` with two rows,
and `produce`, the row numbers are 0, 2, 3 and 1.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, repeat
from operator import attrgetter, is_not
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.serialization import split_by_size
from rayqueue.client.producer.encoding import (
    decode,
    encode_buffers,
    encode_tables,
    join_tables,
    with_optional_columns,
)
from rayqueue.client.producer.idempotence import ProducerBatch
from rayqueue.client.producer.partitioner import UNASSIGNED, Int64Array
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.format.batch_header import BatchLayout
from rayqueue.common.format.codec import (
    RecordBuffer,
)
from rayqueue.common.format.codec.types import Rows, Table, row_array
from rayqueue.errors import RayQueueError
from rayqueue.types import RecordMetadata

OnDelivery = Callable[[RayQueueError | None, RecordMetadata], Any]
# Functions, each with its arguments.
Calls = Iterator[tuple[Callable[..., object], tuple[Any, ...]]]

# The row number with which a waiter waits for all records of a topic batch.
ALL_ROWS = -1

# The memory of a `RecordBuffer` or of a message without its content, in bytes. It counts in `buffer.memory`.
BUFFER_OVERHEAD = 512

_rows_of = attrgetter("rows")
_records_of = attrgetter("records")
_source_of = attrgetter("source")
_table_of = attrgetter("table")


class BatchSlice(msgspec.Struct, eq=False):
    """The records of a topic batch that go to one partition together, and their outcome.

    While the slice is in a partition queue, exactly one of `records`, `table` and `encoded` has its records.

    Attributes:
        owner: Refers to the topic batch. A strong reference would form a cycle with `TopicBatch.slices`.
        rows: The row numbers in the topic batch.
        size: The size of the records in a batch, in bytes. It is at least their share of the topic batch.
        max_joined_size: The size up to which later slices may join this one, in bytes.
        layout: Only slices with the same layout are joined. The codec adds the optional columns of `records` later.
        records: A few records of `produce`, which the codec encodes.
        table: The records as a message or a record batch.
        encoded: The finished batch of a large slice, which no other slice joins.
        overhead: The memory of the objects that hold the records, in bytes.
        is_done: Whether the records have their outcome.
        base_offset: The offset of the first record. It is -1 after an error and with `acks=0`.
        append_time: The timestamp that the leader assigned, or -1.
        failure_report: The number of the report in which `UnnoticedFailures` has counted the slice, or -1.
    """

    owner: weakref.ref[TopicBatch]
    partition: int
    rows: Rows
    size: int
    max_joined_size: int = 0
    layout: BatchLayout = BatchLayout()
    records: RecordBuffer | None = None
    table: Table | None = None
    encoded: ProducerBatch | None = None
    overhead: int = 0
    is_done: bool = False
    base_offset: int = -1
    append_time: int = -1
    error: RayQueueError | None = None
    failure_report: int = -1

    @property
    def batch(self) -> TopicBatch:
        """The topic batch, which the accumulator keeps while the slice is not done."""
        batch = self.owner()
        assert batch is not None
        return batch


# A slice, the position of a table's first row in it, and the number of the table's rows in it.
type Span = tuple[BatchSlice, int, int]


class TablePart(msgspec.Struct, eq=False):
    """The rows of one call of `produce_batch`, or a part of them.

    Attributes:
        source: The rows, or None once the slices have them. A record batch may share memory with the caller's data.
        size: The size of the values, in bytes.
        destination: The partition of all rows, the partition of each row, or None to use the keys.
        records: The same rows in a sealed buffer, if they come from a list. Only the first table of a batch keeps it.
        any_partition: Whether the partitioner chose `destination`, so that another partition would do as well.
        is_small: Whether the rows are collected in an open batch. `source` is then a message.
        is_convertible: Whether the producer may convert the rows again by name after a schema change.
        position: The number of single records that precede the rows in their topic batch.
        first_row: The number of the first row in the topic batch, once that has been sealed.
        is_noticed: Whether the application notices a failure of the rows. See `UnnoticedFailures`.
        spans: The result of `TopicBatch.spans`, after the slices for which it was computed.
    """

    topic: ProducerTopic
    layout: BatchLayout
    source: Table
    size: int
    count: int
    destination: int | Int64Array | None = None
    records: RecordBuffer | None = None
    any_partition: bool = False
    is_small: bool = False
    is_convertible: bool = True
    position: int = 0
    first_row: int = 0
    is_noticed: bool = False
    spans: tuple[list[BatchSlice], list[Span]] | None = None

    def copy_if_small(self) -> None:
        """Prepares the rows for an open batch if that has room for two such tables."""
        topic = self.topic
        limit = topic.max_table_batch_size
        if isinstance(self.destination, int):
            limit = min(limit, topic.max_joined_size(topic.max_request_size))
        if 2 * self.size <= limit:
            if isinstance(self.source, pa.RecordBatch):
                self.source = topic.copier(self.layout).write([self.source])
            self.is_small = True

    def partitions(self) -> int | Int64Array | None:
        """Returns `destination` for the present partitions. The topic may have been created again with fewer."""
        destination = self.destination
        if destination is None:
            return 0 if self.topic.partition_count == 1 else None
        return destination % self.topic.partition_count if self.any_partition else destination


# The records that a caller waits for: the number of a row, `ALL_ROWS`, or a table.
type Awaited = int | TablePart


class TopicBatch(msgspec.Struct, eq=False, weakref=True):
    """Records of one topic that were produced consecutively, and their outcomes.

    A future refers to a topic batch and to a row number or a table. An acknowledgement therefore causes no work for
    each record or call.

    Attributes:
        topic: The topic.
        context: The `futures.FutureContext` of the producer.
        source: The single records. It is None once the slices have them, so that the producer holds each only once.
        size: The size of the records, in bytes. It includes the room in the buffer of an open batch.
        count: The number of records. It is final once the batch has been sealed.
        records: The same buffer as `source` while the batch can grow, and then None.
        schema_version: The version of all records.
        tables: The tables in the order of their calls. They have the same layout.
        table_rows: The number of rows in `tables`.
        requires_key: Whether a single record of the open batch needs a key.
        key_column: The name of the key column, or None.
        memory: The part of `buffer.memory` that the batch uses, in bytes.
        is_convertible: Whether the producer may convert the records again by name after a schema change.
        created: The time at which the accumulator accepted the batch.
        completed: The number of records that have an outcome.
        slices: The slices, or None until the batch has been partitioned.
        topic_id: The topic id for which `slices` was computed.
        queued: Whether the slices have been passed to the partition queues.
        callbacks: The `on_delivery` of each record, or None if no record has one.
        timestamps: The timestamp of each single record in milliseconds, once the batch has been sealed.
        waiters: Functions to call once, each with the records that it waits for.
        noticed_rows: The single records whose failure the application notices, or None. See `UnnoticedFailures`.
    """

    topic: ProducerTopic
    context: Any
    source: RecordBuffer | None
    size: int
    count: int
    records: RecordBuffer | None = None
    schema_version: int = 0
    tables: list[TablePart] = []
    table_rows: int = 0
    requires_key: bool = False
    key_column: str | None = None
    memory: int = 0
    is_convertible: bool = True
    created: float = 0.0
    completed: int = 0
    slices: list[BatchSlice] | None = None
    topic_id: bytes = b""
    queued: bool = False
    callbacks: list[OnDelivery | None] | None = None
    timestamps: Sequence[int] = ()
    waiters: dict[Callable[[], object], Awaited] = {}
    noticed_rows: set[int] | None = None
    # The partition that the caller chose for each single record, or None if it chose none.
    _chosen_partitions: list[int | None] | None = None
    # The row numbers in the order of the calls, or None unless the batch is mixed.
    _order: Int64Array | None = None
    _locations: tuple[list[BatchSlice], Int64Array, Int64Array] | None = None

    @classmethod
    def of_table(cls, part: TablePart, context: Any) -> TopicBatch:
        """Returns a batch that starts with a table. Only a small one leaves the batch open."""
        records = RecordBuffer(0, part.topic.typed) if part.is_small else None
        return cls(
            part.topic,
            context,
            source=records,
            size=part.size,
            count=part.count,
            records=records,
            schema_version=part.layout.schema_version,
            tables=[part],
            table_rows=part.count,
            is_convertible=part.is_convertible,
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.count} records for {self.topic.name}>"

    @property
    def undelivered(self) -> int:
        """The number of records without an outcome. This property does not need the lock."""
        records = self.records
        return self.count - self.completed if records is None else records.count + self.table_rows

    @property
    def call_count(self) -> int:
        """The number of single records and tables in a batch that has no outcome."""
        return self.undelivered - self.table_rows + len(self.tables)

    @property
    def _is_mixed(self) -> bool:
        """Whether the sealed batch has both single records and tables, so that its row numbers are not in order."""
        return self._order is not None

    def copy_rules(self) -> None:
        """Copies the topic's rules to the open batch, where `produce` can apply them without a call or a clock."""
        topic = self.topic
        if (records := self.records) is not None:
            topic.limit_timestamps(records)
        self.requires_key = topic.requires_key
        self.key_column = topic.schema.key_column or None

    def number_rows(self, records: RecordBuffer) -> None:
        """Gives the tables their row numbers when the buffer has been sealed. It can be repeated."""
        self.timestamps, self.callbacks = records.times(), records.callbacks()
        if not self.tables:
            return
        row = single_count = records.count
        for part in self.tables:
            part.first_row = row
            row += part.count
        if self.callbacks is not None:
            self.callbacks += repeat(None, self.table_rows)
            self.timestamps = [*self.timestamps, *repeat(-1, self.table_rows)]
        if single_count:
            of_tables = np.repeat([part.position for part in self.tables], [part.count for part in self.tables])
            self._order = np.concatenate([2 * np.arange(single_count) + 1, 2 * of_tables]).argsort(kind="stable")

    # Partitioning

    def partition(self) -> None:
        """Computes the slices of a sealed batch, which take over its records."""
        topic = self.topic
        topic_id = topic.info.topic_id
        if self.slices is not None:
            table = self._joined_slices(self.slices)
            slices = self._slice_table(table, topic.layout_of(table))
        elif self.source is not None and self.source.count:
            slices = self._slice_records(self.source)
        else:
            slices = self._slice_tables()
        self.slices = slices
        self.topic_id = topic_id
        self.release_sources()

    def partition_if_large(self) -> None:
        """Partitions a result of `of_table` that cannot grow, which copies its rows. This does not need the lock.

        Each part of a large table is copied just before it is appended, so `buffer.memory` also bounds the copies.
        """
        if self.records is None:
            self.partition()

    def release_sources(self) -> None:
        """Frees the records in the form in which the calls have left them."""
        self.source = None
        for part in self.tables:
            part.source = part.records = None

    def _slice_records(self, records: RecordBuffer) -> list[BatchSlice]:
        """Returns the slices of a batch with single records, which may also have tables."""
        topic = self.topic
        self._chosen_partitions = chosen = records.partitions()
        if self.tables:
            table = self._followed_by_tables(topic.build_table(records))
            return self._slice_table(table, topic.layout_of(table))
        if not topic.stays_in_buffer(records, self.size):
            return self._slice_table(*topic.table_of(records, self.schema_version))
        return self._slice_buffer(records, chosen)

    def _slice_buffer(self, records: RecordBuffer, chosen: list[int | None] | None) -> list[BatchSlice]:
        """Returns the slices of a buffer with all records, for which `ProducerTopic.stays_in_buffer` holds."""
        topic = self.topic
        assigned: list[tuple[int, Rows]] = [(0, range(self.count))]
        if topic.partition_count > 1 or chosen is not None:
            keys = records.keys(topic.partition_position)
            assigned = topic.partitioner.assign_few(keys, chosen or [None] * self.count)
        owner: weakref.ref[TopicBatch] = weakref.ref(self)
        limit, layout = topic.max_small_size, topic.buffer_layout
        slices = []
        for partition, rows in assigned:
            # A copy lets the other records free their memory while this partition is stalled.
            selected = records if len(rows) == self.count else records.select(rows)
            size = self.size if selected is records else selected.size()
            slices.append(BatchSlice(owner, partition, rows, size, limit, layout, selected, overhead=BUFFER_OVERHEAD))
        return slices

    def _followed_by_tables(self, single_records: pa.RecordBatch) -> pa.RecordBatch:
        topic, layout = self.topic, self.tables[0].layout
        tables = topic.read(self._join(self.tables), layout)
        attributes = layout.attributes | topic.layout_of(single_records).attributes
        stored = topic.schemas.stored(BatchLayout(layout.schema_version, attributes))
        return pa.concat_batches([with_optional_columns(one, stored) for one in (single_records, tables)])

    def _slice_tables(self) -> list[BatchSlice]:
        """Returns the slices of a batch that has only tables. Tables with one destination are copied as a whole."""
        first = self.tables[0]
        # For one short list with keys, Arrow and NumPy would double the cost of a call whose result is awaited.
        is_one_keyed_call = first.count == self.count and first.partitions() is None
        if is_one_keyed_call and first.records is not None and self.topic.stays_in_buffer(first.records, self.size):
            return self._slice_buffer(first.records, None)
        layout = first.layout
        groups: defaultdict[int, list[TablePart]] = defaultdict(list)
        for part in self.tables:
            if not isinstance(partition := part.partitions(), int):
                return self._slice_table(self._join(self.tables), layout)
            groups[partition].append(part)
        slices = []
        for partition, parts in groups.items():
            rows: Rows = range(self.count)
            if len(groups) > 1:
                rows = np.concatenate([np.arange(part.first_row, part.first_row + part.count) for part in parts])
            slices += self._slices_of(partition, rows, self._join(parts), layout)
        return slices

    def _join(self, parts: list[TablePart]) -> Table:
        if len(parts) == 1:
            return parts[0].source
        return join_tables(self.topic, list(map(_source_of, parts)), parts[0].layout)

    def _joined_slices(self, slices: list[BatchSlice]) -> pa.RecordBatch:
        """Returns the records by their row numbers, for a topic that was created again. None has an outcome."""
        # Only the codec can give several buffers the same optional columns.
        groups = [slices] if slices[0].records else [[piece] for piece in slices]
        table = pa.concat_batches([decode(self.topic, encode_slices(self.topic, group)) for group in groups])
        return table.take(np.argsort(np.concatenate([row_array(piece.rows) for piece in slices])))

    def _slice_table(self, table: Table, layout: BatchLayout) -> list[BatchSlice]:
        """Returns the slices of a table with all records. Each partition gets its own copy, unless it has all rows."""
        assigned = self._assign(table, layout)
        if len(assigned) == 1 and not self._is_mixed:
            return self._slices_of(*assigned[0], table, layout)
        copies = self.topic.copier(layout).distribute(table, assigned)
        return [piece for number, rows in assigned for piece in self._slices_of(number, rows, copies[number], layout)]

    def _assign(self, table: Table, layout: BatchLayout) -> list[tuple[int, Rows]]:
        """Returns the rows of each partition, in the order of the calls."""
        topic, order = self.topic, self._order
        chosen = self._destinations()
        if chosen is None and topic.partition_count == 1 and order is None:
            return [(0, range(self.count))]
        keys = topic.keys_of(topic.read(table, layout)) if topic.partition_count > 1 else None
        if order is None:
            return topic.partitioner.assign(self.count, keys, chosen)
        indices = pa.Array.from_buffers(pa.int64(), len(order), [None, pa.py_buffer(order)])
        keys = None if keys is None else keys.take(indices)
        assigned = topic.partitioner.assign(self.count, keys, None if chosen is None else chosen[order])
        return [(partition, order[row_array(rows)]) for partition, rows in assigned]

    def _destinations(self) -> Int64Array | None:
        """Returns the partition that is fixed for each row, or `UNASSIGNED`. It is None if no row has one."""
        fixed = [(part, partitions) for part in self.tables if (partitions := part.partitions()) is not None]
        if not fixed and self._chosen_partitions is None:
            return None
        destinations = np.full(self.count, UNASSIGNED, np.int64)
        if (chosen := self._chosen_partitions) is not None:
            destinations[: len(chosen)] = [UNASSIGNED if number is None else number for number in chosen]
        for part, partitions in fixed:
            destinations[part.first_row : part.first_row + part.count] = partitions
        return destinations

    def _slices_of(self, partition: int, rows: Rows, table: Table, layout: BatchLayout) -> list[BatchSlice]:
        """Returns the slices for all rows of one partition. Each of them fits into a batch."""
        topic = self.topic
        can_fill_request = bool(self.tables) or topic.is_large(self.size // self.count)
        limit = topic.max_request_size if can_fill_request else topic.max_slice_size
        max_joined_size = topic.max_joined_size(limit)
        # A single record can add optional columns to all rows of the tables, which `self.size` does not include.
        is_counted = len(rows) == self.count and not self._is_mixed
        fits = (self.size if is_counted else topic.size_of(table)) <= limit
        slices = []
        start = 0
        for part in [table] if fits else split_by_size(topic.read(table, layout), limit):
            count = len(rows) if fits else part.num_rows
            size = self.size if fits and is_counted else max(self.size * count // self.count, topic.size_of(part))
            piece = BatchSlice(weakref.ref(self), partition, rows[start : start + count], size, max_joined_size, layout)
            if topic.codec != "none" and 2 * size > max_joined_size:
                piece.encoded = encode_tables(topic, [], [part], layout, count)
            else:
                # Any column can wrap the caller's memory. A message is a copy, which is sent without a further one.
                piece.table = join_tables(topic, [part], layout) if self.tables else part
                is_message = not isinstance(piece.table, pa.RecordBatch)
                piece.overhead = topic.metadata_size + BUFFER_OVERHEAD if is_message else topic.table_overhead
            slices.append(piece)
            start += count
        return slices

    def call_starts(self, piece: BatchSlice) -> Sequence[int]:
        """Returns the positions in a slice at which the records of another call begin. They do not include 0."""
        if not self.tables:
            return range(1, len(piece.rows))
        rows, tables = row_array(piece.rows), self._table_numbers(piece)
        calls = np.where(tables < 0, rows, self.count + tables)
        starts: list[int] = (np.flatnonzero(np.diff(calls)) + 1).tolist()
        return starts

    def _table_numbers(self, piece: BatchSlice) -> Int64Array:
        """Returns for each record of a slice the position of its table in `tables`, or -1 for a single record."""
        return np.searchsorted([part.first_row for part in self.tables], row_array(piece.rows), "right") - 1

    def divide(self, piece: BatchSlice) -> list[BatchSlice]:
        """Replaces a slice of several records that has no outcome with two, and returns them.

        The records of one call stay together, unless the slice has no others.
        """
        table = decode(self.topic, encode_slices(self.topic, [piece]))
        layout = self.topic.layout_of(table)
        starts = self.call_starts(piece)
        middle = starts[(len(starts) - 1) // 2] if starts else len(piece.rows) // 2
        halves = [
            BatchSlice(piece.owner, piece.partition, piece.rows[:middle], 0, layout=layout, table=table[:middle]),
            # The last half frees the memory of both.
            msgspec.structs.replace(
                piece, rows=piece.rows[middle:], layout=layout, records=None, table=table[middle:], encoded=None
            ),
        ]
        slices = self.slices or []
        position = slices.index(piece)
        self.slices = [*slices[:position], *halves, *slices[position + 1 :]]  # Futures read the list without the lock.
        return halves

    # Outcomes. These methods do not need the lock.

    def outcome(self, row: int) -> tuple[BatchSlice, int] | None:
        """Returns the slice of a record and its position in the slice, or None if the record has no outcome yet."""
        if not self.completed:
            return None
        slices = self.slices
        assert slices is not None
        if len(slices) == 1 and not self._is_mixed:
            return slices[0], row
        numbers, positions = self._locate(slices)
        piece = slices[numbers[row]]
        return (piece, int(positions[row])) if piece.is_done else None

    def spans(self, part: TablePart) -> list[Span]:
        """Returns the places of a table's rows. They are consecutive in each slice. Without slices, there are none."""
        slices = self.slices
        if slices is None:
            return []
        if part.count == self.count:
            return [(piece, 0, len(piece.rows)) for piece in slices]
        if len(slices) == 1 and not self._is_mixed:
            return [(slices[0], part.first_row, part.count)]
        cached = part.spans
        if cached is None or cached[0] is not slices:
            numbers, positions = (one[part.first_row : part.first_row + part.count] for one in self._locate(slices))
            used, firsts, counts = np.unique(numbers, return_index=True, return_counts=True)
            pieces = map(slices.__getitem__, used.tolist())
            cached = part.spans = slices, list(zip(pieces, positions[firsts].tolist(), counts.tolist(), strict=True))
        return cached[1]

    def _locate(self, slices: list[BatchSlice]) -> tuple[Int64Array, Int64Array]:
        """Returns for each row number the position of its slice in `slices`, and its position in that slice."""
        locations = self._locations
        if locations is None or locations[0] is not slices:
            numbers = np.empty(self.count, np.int64)
            positions = np.empty(self.count, np.int64)
            for number, piece in enumerate(slices):
                rows = row_array(piece.rows)
                numbers[rows] = number
                positions[rows] = np.arange(len(rows))
            locations = self._locations = slices, numbers, positions
        return locations[1], locations[2]

    def slices_of(self, awaited: Awaited) -> list[BatchSlice]:
        """Returns the slices that have some of these records."""
        if isinstance(awaited, TablePart):
            return [piece for piece, _, _ in self.spans(awaited)]
        return [piece for piece in self.slices or () if awaited == ALL_ROWS or awaited in piece.rows]

    def count_noticed_table_rows(self, piece: BatchSlice) -> int:
        """Returns how many records of a slice belong to tables with `is_noticed`."""
        is_noticed = np.array([*(part.is_noticed for part in self.tables), False])
        return int(is_noticed[self._table_numbers(piece)].sum())

    def reject(self, error: RayQueueError) -> BatchSlice:
        """Fails all records of a batch that the accumulator has not accepted, and returns their slice."""
        piece = BatchSlice(weakref.ref(self), -1, range(self.count), 0, is_done=True, error=error)
        self.slices = [piece]
        self.completed = self.count
        return piece

    def is_done(self, awaited: Awaited) -> bool:
        """Returns whether all of these records have an outcome."""
        if self.completed == self.count:
            return True
        if isinstance(awaited, TablePart):
            return self.completed > 0 and all(piece.is_done for piece, _, _ in reversed(self.spans(awaited)))
        return awaited != ALL_ROWS and self.outcome(awaited) is not None

    def wake_waiters(self) -> None:
        """Calls and removes the waiters whose records have an outcome."""
        is_complete = self.completed == self.count
        for wake, awaited in self.waiters.copy().items():
            # A caller that stops waiting removes its entry without the lock. Only one side gets the entry.
            if (is_complete or self.is_done(awaited)) and self.waiters.pop(wake, None) is not None:
                wake()

    def metadata(self, row: int, piece: BatchSlice, position: int) -> RecordMetadata:
        """Returns the metadata of a record that has an outcome."""
        timestamp = piece.append_time if piece.append_time >= 0 else self.timestamps[row]
        offset = piece.base_offset + position if piece.base_offset >= 0 else -1
        return tuple.__new__(RecordMetadata, (self.topic.name, piece.partition, offset, timestamp))  # It saves a call.

    def delivery_calls(self, piece: BatchSlice, callbacks: list[OnDelivery | None]) -> Calls:
        """Returns the calls of `on_delivery` for a slice that has its outcome.

        The iterator computes the result of `metadata` for each record. It runs no Python code, which would double the
        cost of a callback, and in which Ctrl-C could end the iteration.
        """
        rows = piece.rows.tolist() if isinstance(piece.rows, np.ndarray) else piece.rows
        offsets: Iterable[int] = repeat(-1)
        if piece.base_offset >= 0:
            offsets = range(piece.base_offset, piece.base_offset + len(rows))
        times = repeat(piece.append_time) if piece.append_time >= 0 else map(self.timestamps.__getitem__, rows)
        fields = zip(repeat(self.topic.name), repeat(piece.partition), offsets, times)
        arguments = zip(repeat(piece.error), map(tuple.__new__, repeat(RecordMetadata), fields))
        functions: list[Any] = list(map(callbacks.__getitem__, rows))
        return compress(zip(functions, arguments, strict=False), map(is_not, functions, repeat(None)))


# A table that the producer has accepted or rejected, after its batch.
type QueuedTable = tuple[TopicBatch, TablePart]


def encode_slices(topic: ProducerTopic, slices: list[BatchSlice]) -> ProducerBatch:
    """Encodes slices that can be joined as one batch."""
    first = slices[0]
    if first.encoded is not None:
        return msgspec.structs.replace(first.encoded, slices=slices)
    count = sum(map(len, map(_rows_of, slices)))
    if first.table is not None:
        return encode_tables(topic, slices, list(map(_table_of, slices)), first.layout, count)
    return encode_buffers(topic, slices, list(map(_records_of, slices)), first.layout.schema_version, count)
