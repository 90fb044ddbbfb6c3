"""Decides whose turn it is among a consumer's partitions, and decodes their batches into messages or tables.

The partitions take turns in round-robin order. A turn lasts for one *run* of decoded batches, which is small, and at
most for about a second. The consumer therefore needs only a few decoded runs, however many partitions it has.

The collector takes stored batches from the `FetchBuffer` of each partition, and knows nothing of the network. It passes
every problem to the `Fetcher`. Its methods run on the caller's thread, so an interrupt can end them anywhere. They
change only state that `recover` can rebuild from the positions.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec.structs import astuple

from rayqueue.client.consumer.completed_fetch import DecodedBatches
from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.consumer.fetcher import Fetcher
from rayqueue.client.consumer.message import Message
from rayqueue.client.consumer.min_bytes import MinBytesGate
from rayqueue.client.consumer.subscription_state import (
    NO_MESSAGES,
    PreparedResults,
    SubscriptionState,
    TopicPartitionState,
)
from rayqueue.client.conversion.batch_slices import (
    AS_ARROW,
    MAX_TABLE_BATCHES,
    BatchColumns,
    BatchConverter,
    max_batches,
)
from rayqueue.client.conversion.tables import PartitionRows, TableBuilder, TopicLayout
from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.network.scheduler import TaskScheduler
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.errors import ConfigError, CorruptRecord, SchemaMismatch, UndecodableValue, UnselectedTombstone

if TYPE_CHECKING:
    from rayqueue.client.decoding.decoder import TopicDecoder

# The amount of one partition that is decoded at a time, for a caller that limits the number of records. As dicts, it
# takes about ten times as much memory.
RUN_BYTES = 256 << 10
TABLE_BYTES = 8 << 20  # The approximate limit for one table.
MIN_TABLE_SHARE_BYTES = 1 << 20  # The smallest amount of one partition in such a table, if it has that much.
MIN_MAPPED_BATCHES = 32  # Every partition may keep the index entries of this many mapped batches.
MAX_TURN_S = 0.5  # A slow application must not leave the other partitions waiting for a whole run.
# A pause or `MAX_TURN_S` can end a turn in the middle of its run. The collector keeps this many of those runs.
MAX_DECODED_RUNS = 8
# A call blocks the client or its event loop, so it stops decoding `value.format` or an exact batch after this time.
MAX_DECODING_S = 0.05
# A table ends if this many partitions with other schemas are next in turn.
MAX_SKIPPED_PARTITIONS = 64


class _Rows(msgspec.Struct):
    """The range of rows in a partition's decoded run that the application may receive next."""

    state: TopicPartitionState
    decoded: DecodedBatches
    start: int
    stop: int


class _TableShape(NamedTuple):
    """The arguments of a read of tables. Rows and batches that are ready for one shape do not fit another."""

    rows: int | None
    is_exact: bool
    columns: tuple[str, ...] | None
    converter: BatchConverter


class Unconverted(msgspec.Struct):
    """A batch whose conversion is slow. The caller runs `convert` without the lock, and before its next read."""

    convert: Callable[[], Any]


class FetchCollector:
    """Returns the records of the assigned partitions, each in offset order.

    Args:
        fetcher: Fills the buffers of the partitions.
        ready: The partitions that may have records, in round-robin order. The fetcher adds partitions to it.
        subscriptions: The assigned partitions.
        config: The consumer's settings.
        scheduler: The client's scheduler.
        on_change: Wakes the caller that waits for records.
        tables_only: Whether the consumer has selected columns, and therefore cannot return messages.

    Attributes:
        ready: The argument. Other modules only test whether it is empty, in which case a poll can wait at once.
        messages: The messages that `take_message` returns next, without decoding.
        taken_bytes: The stored size of the batches from which records have been taken.
    """

    def __init__(
        self,
        fetcher: Fetcher,
        ready: OrderedDict[TopicPartitionState, None],
        subscriptions: SubscriptionState,
        config: ConsumerConfig,
        scheduler: TaskScheduler,
        on_change: Callable[[], None],
        tables_only: bool,
    ) -> None:
        self.messages = NO_MESSAGES
        self.taken_bytes = 0
        self._fetcher = fetcher
        self.ready = ready
        self._subscriptions = subscriptions
        self._config = config
        self._scheduler = scheduler
        self._on_change = on_change
        self._tables_only = tables_only
        self._deserializers = Deserializers.of(config)
        self._tables = TableBuilder()
        self._prepared: PreparedResults | None = None
        self._taken_records = 0
        self._min_bytes = MinBytesGate(fetcher, ready, config, scheduler, on_change)
        self._bytes_per_row = 1.0  # As of the latest run.
        self._turn: TopicPartitionState | None = None
        self._turn_deadline = math.inf
        self._decoded_runs: dict[TopicPartitionState, None] = {}  # The partitions that may have one, oldest first.
        self._served: set[TopicPartitionState] = set()  # These keep the batches of the latest result, for a seek.

        self._shape: _TableShape | None = None  # It is None after a read of messages.
        self._batch_columns: BatchColumns | None = None
        # The number of batches to prepare at once. It grows while the application takes all of them.
        self._lookahead = 1
        self._waiting: dict[TopicPartitionState, None] = {}  # The partitions that may have rows for an exact batch.
        # The number of those rows for each schema. It is too high if rows were removed since `_count_waiting_rows`.
        self._waiting_counts: Counter[bytes] = Counter()
        self._kept_bytes = 0  # The stored size of the rows for which `_keep_for_seek` keeps batches.
        self._ends_batch = False

    @property
    def returned_records(self) -> int:
        """The number of records that the application has received."""
        prepared = self._prepared
        return self._taken_records + (0 if prepared is None else prepared.returned_count)

    @property
    def has_prepared(self) -> bool:
        """Whether messages or batches are ready, so that a read need not look at the sockets."""
        prepared = self._prepared
        return prepared is not None and prepared.remaining > 0

    @property
    def has_prepared_messages(self) -> bool:
        """Whether `messages` has any left."""
        return self._shape is None and self.has_prepared

    def recover(self) -> None:
        """Forgets the turns and the prepared results, after the record path was interrupted."""
        self._taken_records = self.returned_records
        self._prepared = None
        self.messages = NO_MESSAGES
        self.ready.clear()
        self._min_bytes.reset()
        self._waiting_counts.clear()

    # Messages

    def take_message(self) -> Message | None:
        """Returns the next record, or None if there is none. It leaves the following ones in `messages`."""
        prepared = self._prepared
        if prepared is not None and (remaining := prepared.remaining) and self._shape is None:
            self._subscriptions.returned[prepared.state] = int(prepared.offsets[-remaining])
            return next(self.messages)
        if prepared is not None or self._shape is not None:
            self._take_back()
        if (found := self._next_rows(RUN_BYTES)) is None:
            return None
        state, decoded, start, stop = astuple(found)
        stop = min(stop, start + self._config.max_poll_records)
        self._begin_result(state, decoded.leader_epoch)
        if stop - start == 1:
            self._taken_records += 1
            self._advance(state, int(decoded.offsets[stop - 1]) + 1)
            return next(decoded.messages(start, stop))
        self._start_turn(state)
        messages = deque(decoded.messages(start, stop))
        self._prepared = self._subscriptions.prepare(state, messages, decoded.offsets[start:stop])
        self.messages = self._prepared.results
        return next(self.messages)

    def take_messages(self, count: int) -> list[Message] | None:
        """Returns up to `count` records, or None if there are none."""
        self._take_back()
        messages: list[Message] = []
        while len(messages) < count and (found := self._next_rows(RUN_BYTES)):
            state, decoded, start, stop = astuple(found)
            stop = min(stop, start + count - len(messages))
            messages += decoded.messages(start, stop)
            self._begin_result(state, decoded.leader_epoch)
            self._advance(state, int(decoded.offsets[stop - 1]) + 1)
        self._taken_records += len(messages)
        return messages or None

    def _take_back_prepared(self) -> None:
        """Returns the prepared results that remain to their buffer."""
        if (prepared := self._prepared) is not None:
            self._subscriptions.settle_prepared()
            self._prepared = None
            self.messages = NO_MESSAGES
            count = prepared.returned_count
            self._taken_records += count
            lookahead = 2 * self._lookahead if count == len(prepared.offsets) else count // prepared.size
            self._lookahead = min(lookahead, MAX_TABLE_BATCHES)
            if (position := prepared.state.buffer.position) is not None:
                self._advance(prepared.state, position)

    def _take_back(self) -> None:
        """Returns the prepared results that remain, and the rows that wait for an exact batch, to their buffers."""
        self._take_back_prepared()
        self._shape = None
        for state in self._waiting:
            self._fetcher.rewind(state)
        self._waiting = {}
        self._waiting_counts.clear()
        self._ends_batch = False

    # Tables

    def take_table(
        self, max_rows: int | None, columns: tuple[str, ...] | None, converter: BatchConverter = AS_ARROW
    ) -> Any:
        """Returns records of topics with the same schema as a table or as `Unconverted`, or None if there are none.

        Raises:
            SchemaMismatch: The next topic does not have one of the columns.
            UnselectedTombstone: The columns would hide the next record, which is a tombstone.
        """
        shape = _TableShape(max_rows, False, columns, converter)
        if (batch := self._take_prepared(shape)) is not None:
            return batch
        pieces: list[PartitionRows] = []
        rows_left = max_rows or 2**63
        bytes_left = TABLE_BYTES
        share = min(self._run_bytes(rows_left), max(MIN_TABLE_SHARE_BYTES, TABLE_BYTES // max(1, len(self.ready))))
        schema_key = None
        deadline = None if self._fetcher.decoders is None else self._scheduler.now() + MAX_DECODING_S
        while rows_left and bytes_left > TABLE_BYTES // 8:
            found = self._next_rows(min(share, bytes_left), True, columns, schema_key)
            if found is None:
                break
            state, decoded, start, stop = astuple(found)
            self._fetcher.read_ahead(state, self._mapped_bytes(state, share))
            if not pieces and (batch := self._prepare_batches(found, shape)) is not None:
                return batch
            try:
                rows = _visible_rows(decoded, start, min(stop, start + rows_left), columns)
            except UnselectedTombstone:
                if pieces:
                    break  # The next call raises the error.
                raise
            stop = start + len(rows.offsets)
            if not (pieces and pieces[-1].try_extend(rows)):
                pieces.append(rows)
            schema_key = decoded.layout.schema_key
            rows_left -= stop - start
            bytes_left -= decoded.size * (stop - start) // len(decoded.offsets)
            self._taken_records += stop - start
            self._begin_result(state, decoded.leader_epoch)
            self._advance(state, int(decoded.offsets[stop - 1]) + 1)
            if deadline is not None and self._scheduler.now() > deadline:
                break
        return self._build(pieces, shape) if pieces else None

    def _build(self, pieces: list[PartitionRows], shape: _TableShape) -> Any:
        """Returns some rows as one batch."""
        table = self._tables.build(pieces, shape.columns)
        if shape.converter == AS_ARROW:
            return table
        return Unconverted(partial(shape.converter.convert, table, self._columns_of(pieces[0].layout, shape)))

    def _columns_of(self, layout: TopicLayout, shape: _TableShape) -> BatchColumns:
        schema = layout.project(shape.columns).schema
        if self._batch_columns is None or self._batch_columns.schema is not schema:
            self._batch_columns = BatchColumns(schema)
        return self._batch_columns

    # Small batches, which are slices of one table

    def _take_prepared(self, shape: _TableShape) -> Any:
        """Returns the next prepared batch. Without one, it returns None, and takes back what does not fit a shape."""
        prepared = self._prepared
        if shape != self._shape:
            self._take_back()
            self._shape = shape
            self._lookahead = 1  # A caller that varies its arguments would not use a second batch.
            return None
        if prepared is None:
            self._lookahead = max(self._lookahead, 2)
        elif remaining := prepared.remaining:
            is_turn_over = self._ends_batch or self._scheduler.now() >= self._turn_deadline
            if not is_turn_over and prepared.layout is prepared.state.layout:
                self._subscriptions.returned[prepared.state] = int(prepared.offsets[-remaining * prepared.size])
                batch = next(prepared.results)
                if remaining == 1:
                    self._take_back_prepared()  # More records can arrive while the application works on this batch.
                return batch
        self._take_back_prepared()
        return None

    def _prepare_batches(self, found: _Rows, shape: _TableShape) -> Any:
        """Prepares the full batches at the start of some rows and returns the first, or None unless there are two."""
        state, decoded, start, stop = astuple(found)
        size = shape.rows
        if size is None:
            return None
        batch_bytes = size * decoded.size / len(decoded.offsets)
        if (count := min(self._lookahead, (stop - start) // size, max_batches(batch_bytes))) < 2:
            return None
        rows = decoded.rows(start, start + count * size)
        if (visible := rows.count_visible(shape.columns) // size) < 2:
            return None
        if visible < count:
            rows = decoded.rows(start, start + visible * size)
        table = self._tables.build([rows], shape.columns)
        columns = self._columns_of(decoded.layout, shape)
        if self._waiting:
            self._keep_for_seek(state, int(visible * batch_bytes))
        self._begin_result(state, decoded.leader_epoch)
        self._start_turn(state)
        batches: deque[Any] = deque()
        prepared = self._prepared = self._subscriptions.prepare(state, batches, rows.offsets, size)
        prepared.count_as_taken()  # `convert` returns the first batch, and puts only the others into the queue.

        def convert() -> Any:
            slices = [slice(at, at + size) for at in range(0, table.num_rows, size)]
            converted = next(shape.converter.split(table, columns, slices))
            batches.extend(converted[1:])
            # The read that reaches a faulty batch raises its error. Another thread may also have withdrawn the batches.
            if len(batches) != prepared.remaining:
                prepared.withdraw()
            return converted[0]

        return convert() if shape.converter == AS_ARROW else Unconverted(convert)

    # Exact batches

    def take_batch(self, size: int, columns: tuple[str, ...] | None, converter: BatchConverter = AS_ARROW) -> Any:
        """Works like `take_table`, but returns exactly `size` records, or None if there are fewer.

        The records that are available leave their buffers, so that more can arrive, and wait for the next call. The
        positions stay before them. The batch is shorter after `end_batch`, and before a change of its schema.

        Raises:
            SchemaMismatch: The next topic does not have one of the columns.
            UnselectedTombstone: The columns would hide the next record, which is a tombstone.
        """
        shape = _TableShape(size, True, columns, converter)
        if (batch := self._take_prepared(shape)) is not None:
            return batch
        counts = self._waiting_counts
        is_short, self._ends_batch = self._ends_batch, False
        if is_short and (counts := self._count_waiting_rows()):
            return self._finish_batch(next(iter(counts)), shape)
        deadline = self._scheduler.now() + MAX_DECODING_S
        while self._scheduler.now() <= deadline:
            try:
                found = self._next_rows(self._run_bytes(size), True, columns)
            except SchemaMismatch:
                if counts := self._count_waiting_rows():
                    return self._finish_batch(next(iter(counts)), shape)
                raise
            if found is None:
                return None
            state, decoded, start, stop = astuple(found)
            key = decoded.layout.schema_key
            waiting = state.buffer.waiting
            has_other_rows = bool(waiting) and _schema_key_of(waiting) != key
            if (has_other_rows or key not in counts) and (outdated := self._outdated_schema_key()) is not None:
                return self._finish_batch(outdated, shape)
            if not (waiting or counts[key]) and (batch := self._prepare_batches(found, shape)) is not None:
                return batch
            try:
                rows = _visible_rows(decoded, start, min(stop, start + size - counts[key]), columns)
            except UnselectedTombstone:
                if counts := self._count_waiting_rows():
                    return self._finish_batch(next(iter(counts)), shape)
                raise
            stop = start + len(rows.offsets)
            self._keep_for_seek(state, decoded.size * (stop - start) // len(decoded.offsets))
            if columns is not None and counts[key] + stop - start < size:
                rows.detach()
            self._waiting[state] = None
            state.buffer.add_waiting(rows, decoded.leader_epoch)
            self._advance(state, int(decoded.offsets[stop - 1]) + 1)
            counts[key] += stop - start
            # A seek, a pause or `_next_rows` can have rewound a partition, so the count is confirmed.
            if counts[key] == size and (counts := self._count_waiting_rows())[key] == size:
                return self._finish_batch(key, shape)
        self._on_change()
        return None

    def _keep_for_seek(self, state: TopicPartitionState, size: int) -> None:
        """Keeps the stored batches of an exact batch, up to a limit. They can be many times as large as its rows."""
        if not self._waiting or self._kept_bytes > self._config.fetch_max_bytes // 2:
            self._kept_bytes = 0
            while self._served:
                self._served.pop().buffer.drop_consumed()
        self._served.add(state)
        self._kept_bytes += size

    def end_batch(self) -> bool:
        """Lets `take_batch` return the rows that wait, because no more will follow. Returns whether there are any."""
        self._ends_batch = bool(self._count_waiting_rows())
        return self._ends_batch

    def _count_waiting_rows(self) -> Counter[bytes]:
        """Returns the number of waiting rows for each schema. A seek, a pause or a rebalance can have removed some."""
        self._waiting = {state: None for state in self._waiting if state.buffer.waiting}
        counts: Counter[bytes] = Counter()
        for state in self._waiting:
            counts[_schema_key_of(state.buffer.waiting)] += state.buffer.waiting_count
        self._waiting_counts = counts
        return counts

    def _outdated_schema_key(self) -> bytes | None:
        """Returns the schema of waiting rows whose topic has had another one since, or None."""
        for state in self._waiting:
            if state.buffer.waiting and _schema_key_of(state.buffer.waiting) != self._current_schema_key(state):
                return _schema_key_of(state.buffer.waiting)
        return None

    def _finish_batch(self, schema_key: bytes, shape: _TableShape) -> Any:
        """Returns the waiting rows with one schema, and moves the positions behind them."""
        pieces: list[PartitionRows] = []
        del self._waiting_counts[schema_key]
        for state in list(self._waiting):
            if state.buffer.waiting and _schema_key_of(state.buffer.waiting) == schema_key:
                self._begin_result(state, state.buffer.last_epoch)
                pieces += state.buffer.take_waiting()
                del self._waiting[state]
        batch = self._build(pieces, shape)
        self._taken_records += sum(len(rows.offsets) for rows in pieces)
        return batch

    # Positions and turns

    def _begin_result(self, state: TopicPartitionState, leader_epoch: int) -> None:
        """Notes that the current poll returns records of a partition. This must precede the move of its position."""
        returned = self._subscriptions.returned
        position = state.buffer.position
        assert position is not None
        while self._served and not (returned or self._waiting):  # A seek to the previous result must now fetch it.
            if (served := self._served.pop().buffer).consumed:
                served.drop_consumed()
        self._served.add(state)
        returned.setdefault(state, position)
        state.consumed_epoch = leader_epoch
        if leader_epoch != state.buffer.last_epoch:
            state.buffer.enter_epoch(leader_epoch)
        state.has_new_results = True
        if state.first_read is None:
            state.first_read = position

    def _advance(self, state: TopicPartitionState, offset: int) -> None:
        """Moves a partition's buffer behind the rows that were taken, and ends its turn if its run or time is over."""
        has_batches = state.buffer.advance(offset)
        is_subscribed = self._fetcher.update_credit(state)
        # A partition without a subscription keeps its place, because `Fetcher.next_fetch` lets it subscribe again.
        if is_subscribed and not has_batches:
            self.ready.pop(state, None)
            if not self.ready:
                self._min_bytes.close()
        elif state.buffer.decoded is not None and self._scheduler.now() < self._start_turn(state):
            return
        elif state in self.ready:
            self.ready.move_to_end(state)
        self._turn = None

    def _start_turn(self, state: TopicPartitionState) -> float:
        """Starts a partition's turn unless it is running, and returns the time at which it ends."""
        if self._turn is not state:
            self._turn = state
            self._turn_deadline = self._scheduler.now() + MAX_TURN_S
        return self._turn_deadline

    def _next_rows(
        self,
        max_bytes: int,
        as_table: bool = False,
        columns: tuple[str, ...] | None = None,
        schema_key: bytes | None = None,
    ) -> _Rows | None:
        """Returns the next records of the first partition in turn that has some. It does not move past them.

        Args:
            max_bytes: The approximate size of the stored batches to decode.
            as_table: Whether the caller wants Arrow data instead of messages.
            columns: The columns of the table, or None for the default ones.
            schema_key: The only schema that the caller accepts, or None for any.
        """
        if self._tables_only and not as_table:
            raise ConfigError(
                "A consumer with columns cannot return messages, which are whole records. Call consume_arrow() or "
                "iter_batches(), or create the consumer without columns."
            )
        if self._config.fetch_min_bytes > 1 and not self._min_bytes.try_open():
            return None
        ready = self.ready
        decoders = self._fetcher.decoders
        while ready:
            state = next(iter(ready)) if schema_key is None else self._next_with_schema(schema_key)
            if state is None:
                return None
            decoder = None if decoders is None else decoders.of(state.layout)
            if (found := self._decode(state, decoder, max_bytes, as_table, columns)) is None:
                del ready[state]  # The fetcher adds the partition again when it has something new.
            elif found.start < found.stop:
                # If the columns of decoded values have grown, these records start the next table.
                return found if schema_key is None or schema_key == found.decoded.layout.schema_key else None
        self._min_bytes.close()
        return None

    def _next_with_schema(self, schema_key: bytes) -> TopicPartitionState | None:
        """Returns the first partition in turn that has a schema, or None. The partitions before it keep their turns."""
        for state in islice(self.ready, MAX_SKIPPED_PARTITIONS):
            if self._current_schema_key(state) == schema_key:
                return state
        return None

    def _current_schema_key(self, state: TopicPartitionState) -> bytes:
        decoders = self._fetcher.decoders
        return (state if decoders is None else decoders.of(state.layout) or state).layout.schema_key

    def _run_bytes(self, rows: int) -> int:
        """Returns the size of a run for tables with some rows. The rest of a run takes memory until the next call."""
        return min(TABLE_BYTES, max(RUN_BYTES, int(rows * self._bytes_per_row)))

    def _mapped_bytes(self, state: TopicPartitionState, run_bytes: int) -> int:
        """Returns the size of a read from mapped files. Only its index entries take private memory."""
        config = self._config
        share = max(run_bytes, config.fetch_max_bytes // max(1, len(self.ready)))
        return min(max(share, MIN_MAPPED_BATCHES * state.buffer.mapped_batch_bytes), config.max_partition_fetch_bytes)

    # Decoding

    def _decode(
        self,
        state: TopicPartitionState,
        decoder: TopicDecoder | None,
        max_bytes: int,
        as_table: bool,
        columns: tuple[str, ...] | None,
    ) -> _Rows | None:
        """Decodes the run at a partition's position. Returns None if the partition has to wait, or has failed.

        The range of rows is empty if the rest of the run has no records. The position has then moved past it.
        """
        fetcher = self._fetcher
        buffer = state.buffer
        position = buffer.next_offset
        end = state.end
        if position < 0 or state.paused or state.revoking:
            return None
        if end is not None and position >= end:
            fetcher.discard(state)  # Records beyond the end would keep credit that other partitions need.
            return None
        if (fetch := buffer.current) is None:
            mapped_bytes = self._mapped_bytes(state, max_bytes) if position < buffer.mapped_end else 0
            if (fetch := fetcher.next_fetch(state, mapped_bytes, max_bytes)) is None:
                return None
            self.taken_bytes += fetch.stored_size

        layout = state.layout
        if layout.typed and fetch.schema_version > layout.schemas.latest:
            fetcher.await_schema(state)
            return None
        try:
            stored = layout.project(columns).stored if as_table and decoder is None else None
        except SchemaMismatch:
            fetcher.request_metadata()  # The column may have just been added.
            raise
        if fetch.column_mask and fetcher.refetch_missing_columns(state, fetch, stored):
            return None
        deserializers = None if as_table else self._deserializers
        wanted = deserializers if decoder is None else None
        decoded = buffer.decoded
        if decoded is None or (decoded.layout, decoded.columns, decoded.deserializers) != (layout, stored, wanted):
            try:
                decoded = fetch.decode(position, layout, state.partition, max_bytes, stored, wanted)
            except CorruptRecord as error:
                fetcher.on_corrupt_batch(state, error, fetch.offset_after_batch(position))
                return None
            buffer.keep_run(decoded, max_bytes)
            if decoded.size:
                self._bytes_per_row = decoded.size / (decoded.next_offset - decoded.base_offset)
            self._decoded_runs[state] = None
            if len(self._decoded_runs) > MAX_DECODED_RUNS:
                self._drop_oldest_run()
        offsets = decoded.offsets
        start = bisect_left(offsets, position)
        stop = len(offsets) if end is None else bisect_left(offsets, end)
        if start >= stop:  # For example, the batches are markers, or compaction has removed their records.
            buffer.advance(decoded.next_offset if end is None else min(decoded.next_offset, end))
            if not self._subscriptions.returned:
                buffer.drop_consumed()  # Nothing else would free a long series of such runs.
        elif decoder is not None:
            if (values := self._decode_values(state, decoder, decoded, range(start, stop), deserializers)) is None:
                return None
            decoded = values
            start = bisect_left(values.offsets, position)
            stop = len(values.offsets) if end is None else bisect_left(values.offsets, end)
        return _Rows(state, decoded, start, stop)

    def _drop_oldest_run(self) -> None:
        """Limits the number of decoded runs. The received batches stay in their buffer."""
        self._decoded_runs = {state: None for state in self._decoded_runs if state.buffer.decoded is not None}
        if len(self._decoded_runs) > MAX_DECODED_RUNS:
            oldest = next(iter(self._decoded_runs))
            del self._decoded_runs[oldest]
            oldest.buffer.drop_run()

    def _decode_values(
        self,
        state: TopicPartitionState,
        decoder: TopicDecoder,
        stored: DecodedBatches,
        rows: range,
        deserializers: Deserializers | None,
    ) -> DecodedBatches | None:
        """Returns decoded records that include the first of `rows`, or None if the partition waits or has failed."""
        if stored.latest_values is not None and stored.latest_values[0] is decoder:
            values = stored.latest_values[1]
            is_current = values.layout is decoder.layout and values.deserializers == deserializers
            if is_current and values.base_offset <= stored.offsets[rows.start] < values.next_offset:
                return values
        try:
            decoded = decoder.decode(stored.rows(rows.start, rows.stop), is_for_messages=deserializers is not None)
            values = stored.with_values(decoded, deserializers)
        except SchemasNeeded as needed:
            self._fetcher.await_schema(state, needed)
            return None
        except UndecodableValue as error:
            self._fetcher.fail(state, error)
            return None
        stored.latest_values = decoder, values
        return values


def _visible_rows(decoded: DecodedBatches, start: int, stop: int, columns: tuple[str, ...] | None) -> PartitionRows:
    """Returns the rows of a range that precede its first hidden tombstone. It raises if the range starts with one."""
    rows = decoded.rows(start, stop)
    count = rows.count_visible(columns)
    if count == stop - start:
        return rows
    if not count:
        raise rows.tombstone_error(0)
    return decoded.rows(start, start + count)


def _schema_key_of(pieces: list[PartitionRows]) -> bytes:
    return pieces[0].layout.schema_key
