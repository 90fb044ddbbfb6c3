"""Decides whose turn it is among a consumer's partitions, and decodes their batches into messages or tables.

The collector takes stored batches from the `FetchBuffer` of each partition, and knows nothing of the network. It passes
every problem to the `Fetcher`. Its methods run on the caller's thread, so an interrupt can end them anywhere. They
change only state that `recover` can rebuild from the positions.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from operator import length_hint
from typing import TYPE_CHECKING

import pyarrow as pa

from rayqueue.client.consumer.completed_fetch import DecodedBatches, Deserializers, resolve_deserializer
from rayqueue.client.consumer.fetcher import Fetcher
from rayqueue.client.consumer.message import Message
from rayqueue.client.consumer.subscription_state import (
    NO_MESSAGES,
    PreparedMessages,
    SubscriptionState,
    TopicPartitionState,
)
from rayqueue.client.conversion.tables import PartitionRows, TableBuilder
from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.network.scheduler import TaskScheduler
from rayqueue.config.clients import ConsumerConfig
from rayqueue.errors import ConfigError, CorruptRecord, SchemaMismatch, UndecodableValue

if TYPE_CHECKING:
    from rayqueue.client.decoding.decoder import TopicDecoder

DECODE_BYTES = 1 << 20  # The amount of one partition that is decoded at a time.
TABLE_BYTES = 8 << 20  # The approximate limit for one table.
MAX_DECODING_S = 0.05  # With `value.format`, a table ends after this time, because it blocks the client or its loop.

# A partition, its decoded batches, and the range of their rows that the application may receive next.
_Rows = tuple[TopicPartitionState, DecodedBatches, int, int]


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
        self._ready = ready
        self._subscriptions = subscriptions
        self._config = config
        self._scheduler = scheduler
        self._on_change = on_change
        self._tables_only = tables_only
        self._deserializers = Deserializers(
            resolve_deserializer(config.key_deserializer, "key.deserializer"),
            resolve_deserializer(config.value_deserializer, "value.deserializer"),
        )
        self._tables = TableBuilder()
        self._prepared: PreparedMessages | None = None
        self._taken_records = 0
        self._min_bytes_deadline = math.inf

    @property
    def may_have_records(self) -> bool:
        """Whether a poll should try to take records before it waits."""
        return bool(self._ready)

    @property
    def returned_records(self) -> int:
        """The number of records that the application has received."""
        prepared = self._prepared
        return self._taken_records + (0 if prepared is None else prepared.returned_count)

    def recover(self) -> None:
        """Forgets the turns, after the record path was interrupted."""
        self._ready.clear()
        self._min_bytes_deadline = math.inf

    # Messages

    def take_message(self) -> Message | None:
        """Returns the next record, or None if there is none."""
        prepared = self._prepared
        if prepared is not None:
            if length_hint(self.messages):
                self._subscriptions.returned[prepared.state] = prepared.position
                return next(self.messages)
            self._finish_messages()
        if (found := self._next_rows(DECODE_BYTES)) is None:
            return None
        state, decoded, start, stop = found
        stop = min(stop, start + self._config.max_poll_records)
        if stop - start == 1:
            self._deliver(state, decoded, start, stop)
            return next(decoded.messages(start, stop))
        self._begin_result(state, decoded)
        self._rotate(state)
        self.messages = iter(list(decoded.messages(start, stop)))
        self._prepared = self._subscriptions.prepare(state, self.messages, decoded.offsets[start:stop])
        return next(self.messages)

    def _finish_messages(self) -> None:
        """Ends the prepared messages. Those that were not returned are still in their partition's buffer."""
        prepared = self._prepared
        if prepared is not None:
            self._subscriptions.settle_messages()
            self._taken_records += prepared.returned_count
            self._prepared = None
            self.messages = NO_MESSAGES

    def take_messages(self, count: int) -> list[Message] | None:
        """Returns up to `count` records, or None if there are none."""
        self._finish_messages()
        messages: list[Message] = []
        while len(messages) < count and (found := self._next_rows(DECODE_BYTES)):
            state, decoded, start, stop = found
            stop = min(stop, start + count - len(messages))
            messages += decoded.messages(start, stop)
            self._deliver(state, decoded, start, stop)
        return messages or None

    # Tables

    def take_table(self, max_rows: int | None, columns: tuple[str, ...] | None) -> pa.Table | None:
        """Returns records of topics with the same schema, or None if there are none.

        Raises:
            SchemaMismatch: The next topic does not have one of the columns.
        """
        self._finish_messages()
        pieces: list[PartitionRows] = []
        rows_left = max_rows or 2**63
        bytes_left = TABLE_BYTES
        share = max(DECODE_BYTES, TABLE_BYTES // max(1, len(self._ready)))
        schema_key = None
        deadline = None if self._fetcher.decoders is None else self._scheduler.now() + MAX_DECODING_S
        while rows_left and bytes_left > TABLE_BYTES // 8:
            found = self._next_rows(min(share, bytes_left), True, columns, schema_key)
            if found is None:
                break
            state, decoded, start, stop = found
            stop = min(stop, start + rows_left)
            rows = decoded.rows(start, stop)
            if not (pieces and pieces[-1].try_extend(rows)):
                pieces.append(rows)
            schema_key = decoded.layout.schema_key
            rows_left -= stop - start
            bytes_left -= decoded.size * (stop - start) // len(decoded.offsets)
            self._fetcher.read_ahead(state)
            self._deliver(state, decoded, start, stop)
            if deadline is not None and self._scheduler.now() > deadline:
                break
        return self._tables.build(pieces, columns) if pieces else None

    # Positions and turns

    def _begin_result(self, state: TopicPartitionState, decoded: DecodedBatches) -> None:
        """Notes that the current poll returns records of a partition. This must precede the move of its position."""
        position = state.buffer.position
        assert position is not None
        self._subscriptions.returned.setdefault(state, position)
        state.consumed_epoch = decoded.leader_epoch
        state.has_new_results = True
        if state.first_read is None:
            state.first_read = position

    def _deliver(self, state: TopicPartitionState, decoded: DecodedBatches, start: int, stop: int) -> None:
        """Moves a partition's position behind rows that the current poll returns."""
        self._begin_result(state, decoded)
        self._taken_records += stop - start
        state.buffer.advance(int(decoded.offsets[stop - 1]) + 1)
        if self._fetcher.is_exhausted(state):
            self._ready.pop(state, None)
        else:
            self._rotate(state)

    def _rotate(self, state: TopicPartitionState) -> None:
        if state in self._ready:
            self._ready.move_to_end(state)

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
        if self._config.fetch_min_bytes > 1 and not self._has_min_bytes():
            return None
        ready = self._ready
        decoders = self._fetcher.decoders
        skipped = 0
        while len(ready) > skipped:
            state = next(iter(ready))
            decoder = None if decoders is None else decoders.of(state.layout)
            if schema_key is not None and (decoder or state).layout.schema_key != schema_key:
                ready.move_to_end(state)
                skipped += 1
            elif (found := self._decode(state, decoder, max_bytes, as_table, columns)) is None:
                del ready[state]  # The fetcher adds the partition again when it has something new.
            elif found[2] < found[3]:
                # If the columns of decoded values have grown, these records start the next table.
                return found if schema_key is None or schema_key == found[1].layout.schema_key else None
        return None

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
        position = buffer.position
        end = state.end
        if position is None or state.paused or state.revoking:
            return None
        if end is not None and position >= end:
            fetcher.discard(state)  # Records beyond the end would keep credit that other partitions need.
            return None
        if (fetch := buffer.current) is None:
            if (fetch := fetcher.next_fetch(state, self._config.max_partition_fetch_bytes)) is None:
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
        try:
            wanted = deserializers if decoder is None else None
            decoded = fetch.decode(position, layout, state.partition, max_bytes, stored, wanted)
        except CorruptRecord as error:
            fetcher.on_corrupt_batch(state, error, fetch.offset_after_batch(position))
            return None
        offsets = decoded.offsets
        start = bisect_left(offsets, position)
        stop = len(offsets) if end is None else bisect_left(offsets, end)
        if start >= stop:  # For example, the batches are markers, or compaction has removed their records.
            buffer.advance(decoded.next_offset if end is None else min(decoded.next_offset, end))
        elif decoder is not None:
            if (values := self._decode_values(state, decoder, decoded, range(start, stop), deserializers)) is None:
                return None
            decoded = values
            start = bisect_left(values.offsets, position)
            stop = len(values.offsets) if end is None else bisect_left(values.offsets, end)
        return state, decoded, start, stop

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
            values = stored.with_values(decoder.decode(stored.rows(rows.start, rows.stop)), deserializers)
        except SchemasNeeded as needed:
            self._fetcher.await_schema(state, needed)
            return None
        except UndecodableValue as error:
            self._fetcher.fail(state, error)
            return None
        stored.latest_values = decoder, values
        return values

    def _has_min_bytes(self) -> bool:
        """Returns whether `fetch.min.bytes` are available, or the oldest of them has waited `fetch.max.wait.ms`."""
        config = self._config
        now = self._scheduler.now()
        available = 0
        for state in list(self._ready):
            if state.position is not None and not (state.paused or state.revoking):
                available += self._fetcher.available_bytes(state, config.fetch_min_bytes)
        if not available:
            self._min_bytes_deadline = math.inf
            return True  # There is nothing to return, and the caller removes the partitions from `ready`.
        if available >= config.fetch_min_bytes:
            self._min_bytes_deadline = now
        elif self._min_bytes_deadline == math.inf:
            timer = self._scheduler.call_later(config.fetch_max_wait_ms / 1000, self._on_change)
            self._min_bytes_deadline = timer.deadline
        return now >= self._min_bytes_deadline
