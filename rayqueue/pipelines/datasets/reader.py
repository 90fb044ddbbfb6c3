"""Reads the records of a `TopicRange` as Arrow tables, in any process.

The records of a tiered topic that have left the leader's disk come directly from the object store. The brokers serve
the others, which they can do without decoding Parquet, and also while the store is down. The store therefore provides
exactly the records that the leader would read from it, at either isolation level.

If a read from the store fails, the reader continues at the same offset with the partition's current manifest, because a
merge may have replaced the file. If there is no newer manifest, it continues through the brokers. They either have
access to the store, or report the object that is missing or corrupt. A forked child that cannot use the client of a
bucket reads only through the brokers.
"""

# Decision: A read task checks each table before it passes the table to Ray Data. If every offset must have a record,
#   the task verifies that directly. Otherwise it compares a digest of the table's offsets with those of earlier
#   attempts, which an actor stores. A difference raises `RangeChanged`.
# Reason: Ray combines the blocks of several attempts by their position, so a missing record shifts all later rows.
#   Replicas compact independently, so only the earlier attempt is a valid reference.
# Cost: Reads of compacted topics need an actor, and one call to it for each 8 MB. It keeps about 250 bytes for each
#   task until the process has released all such datasets. The error of a retry must be raised as a `BaseException`,
#   because Ray discards an ordinary exception at a position that an earlier attempt has filled.
# Rejected: Comparing with the count from planning, which fails after any compaction, even without a retry. Disabling
#   retries, which makes reads fail on spot nodes.

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from rayqueue.client.arguments import column_names
from rayqueue.client.consumer.options import DEFAULT_OPTIONS, ConsumerOptions
from rayqueue.client.conversion.tables import PartitionRows, TopicLayout
from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.network.metadata import PartitionQuery
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices
from rayqueue.common.format.tiered.store import is_lost_by_fork
from rayqueue.common.protocol.controller import RemotePointer, TopicInfo
from rayqueue.common.protocol.replica import EARLIEST_LOCAL_TIMESTAMP, EARLIEST_TIMESTAMP
from rayqueue.common.util.clock import monotonic_s
from rayqueue.consumer import InternalConsumer
from rayqueue.errors import (
    OffsetOutOfRange,
    RayQueueError,
    StorageError,
    UnknownTopicOrPartition,
    UnsupportedVersion,
    Wakeup,
)
from rayqueue.pipelines.datasets.history import HistoryReader
from rayqueue.pipelines.datasets.keyed_rows import numbers_of
from rayqueue.pipelines.datasets.topic_range import OnMissing, Slice, TopicRange, check_available, check_topic_id
from rayqueue.types import TopicPartition, Watermarks

if TYPE_CHECKING:
    from rayqueue.client.decoding.catalog import SchemaCatalog
    from rayqueue.client.decoding.decoder import TopicDecoder, TopicDecoders

log = logging.getLogger("rayqueue.data")


# After this long without a record, the reader asks the leader whether the remaining records exist.
_IDLE_TIMEOUT_S = 5.0
# After a process has failed to read a topic's files, it uses the brokers for this long. A failure can take seconds.
_STORE_RETRY_INTERVAL_S = 60.0
# The sample for `value.format` has this many offsets, or about this many bytes, from each end of this many partitions.
_SAMPLE_OFFSETS = 500
_SAMPLE_BYTES = 4 << 20
_SAMPLE_PARTITIONS = 16
# The limits for the intervals that `read_together` reads at once.
_GROUP_PARTITIONS = 32
_GROUP_OFFSETS = 1 << 18

# By the location of a topic's files, the monotonic time from which this process reads them again.
_store_retry_times: dict[str, float] = {}


def warn_about_pickles(topic: str, schema: pa.Schema) -> None:
    """Logs a warning if tables with this schema contain Python objects as bytes."""
    names = [f.name for f in schema if any(node.is_pickled and node.is_opaque for node in ColumnType(f).walk())]
    if names:
        log.warning(
            "The Python objects in topic %s (%s) are returned as pickled bytes. Pass allow_pickle=True to load them if "
            "you trust every client that can write to the topic.",
            topic,
            ", ".join(names),
        )


class RangeReader(InternalConsumer):
    """A consumer that reads ranges. Unlike `iter_batches`, it does not wait forever for records that were lost.

    One thread at a time may read, and any thread may call `stop`.

    Args:
        settings: The consumer's settings.
        on_missing: What to do if retention has deleted part of a range.
        reads_store: Whether to read the history of a tiered topic directly from the object store.
        options: The internal arguments of the consumer.

    Attributes:
        on_missing: The argument.
        is_stopped: Whether `stop` has been called.
    """

    def __init__(
        self,
        settings: Mapping[str, Any],
        on_missing: OnMissing = "error",
        reads_store: bool = True,
        options: ConsumerOptions = DEFAULT_OPTIONS,
    ) -> None:
        # An automatic reset could move the position out of the range, or into a new topic with the same name.
        super().__init__(replace(options, reads_ranges=True), settings, auto_offset_reset="none")
        self.on_missing = on_missing
        self._reads_store = reads_store
        self.is_stopped = False
        # The log start of each partition at which the reader has last skipped records.
        self._skipped_to: dict[int, int] = {}
        self._history_layouts: dict[tuple[bytes, int, int | None], TopicLayout] = {}

    def read(
        self, offsets: TopicRange, columns: Sequence[str] | None = None, max_records: int | None = None
    ) -> Generator[pa.Table]:
        """Yields the records of a range, sorted by partition and offset. Close the generator before the next call.

        Args:
            offsets: The range.
            columns: The columns to return, as in `Consumer.consume_arrow`.
            max_records: The maximum number of rows in a table. By default a table has about 8 MB.

        Yields:
            Tables that are not empty, in the range's schema version. Each contains records of one interval.

        Raises:
            OffsetOutOfRange: The log ends before the range does, or records were deleted and `on_missing` is "error".
            UnknownTopicOrPartition: The topic was deleted.
            CorruptRemoteObject: An object of a tiered topic is missing or corrupt.
            UndecodableValue: The reader has a `value.format` in which it cannot decode a record.
        """
        names = self.expect(offsets, columns)
        needs_metadata = True
        for partition, start, end in offsets:
            while start < end:
                if needs_metadata:
                    self.refresh_metadata(offsets, partition)
                    needs_metadata = False  # The metadata of a topic with many partitions is large.
                if self._reads_store:
                    start = yield from self._read_history(offsets, Slice(partition, start, end), names, max_records)
                    if start == end:
                        break
                position = TopicPartition(offsets.topic, partition, start)
                with _reporting_deletion(offsets):
                    self.driver.run(self._assign_until(offsets.topic, [Slice(partition, start, end)]))
                self._check_topic_id(offsets)
                try:
                    yield from self._read_until(offsets, position, end, names, max_records)
                    start = end
                except OffsetOutOfRange:
                    start = self._next_available_offset(offsets, position, end)

    def read_together(self, offsets: TopicRange, columns: Sequence[str]) -> Generator[tuple[int, pa.Table]]:
        """Works like `read`, but fetches several partitions at once. Pass it one result of `small_groups` at a time.

        Args:
            offsets: The range.
            columns: The columns to return, of which the first must be the partition.

        Yields:
            A partition and its next table. The partitions take turns.
        """
        slices = list(offsets)
        if len(slices) > 1:
            names = self.expect(offsets, columns)
            self.refresh_metadata(offsets, slices[-1].partition)
            with _reporting_deletion(offsets):
                self.driver.run(self._assign_until(offsets.topic, slices))
            self._check_topic_id(offsets)
            take = self.core.table_taker(None, names)
            # After a deletion or a long wait, `read` handles the rest, and finds out which records exist.
            with suppress(OffsetOutOfRange):
                while (table := self.wait_for_result(take, _IDLE_TIMEOUT_S, True)) is not None:
                    self._check_topic_id(offsets)
                    for part in _split_by_partition(table):
                        self.check_not_stopped()
                        yield part
            positions = self.known_positions()
            offsets = offsets.part(Slice(number, min(positions[number], end), end) for number, _, end in slices)
        with closing(self.read(offsets, columns)) as tables:
            for table in tables:
                yield table.column(0)[0].as_py(), table

    def expect(self, offsets: TopicRange, columns: Sequence[str] | None) -> tuple[str, ...] | None:
        """Selects the columns and a range's schema version for the next assignment. Returns the columns' names."""
        names = column_names(columns)
        self.core.fetcher.expect_columns(names)
        if offsets.topic_id:
            self.core.subscriptions.fix_schema_version(bytes.fromhex(offsets.topic_id), offsets.schema_version)
        return names

    def stop(self) -> None:
        """Makes `read` raise a `RayQueueError`, even while it waits for the brokers."""
        self.is_stopped = True
        self.wakeup()

    def check_not_stopped(self) -> None:
        """Raises `Wakeup` after `stop`, for work that does not wait for the brokers."""
        if self.is_stopped:
            raise Wakeup("The reader was stopped.")

    def refresh_metadata(self, offsets: TopicRange, partition: int) -> None:
        """Fetches the metadata of a range's topic, and checks that the partition exists. A subclass may skip that."""
        self.core.check_open()
        with _reporting_deletion(offsets):
            self.driver.run(self.core.check_assignable([TopicPartition(offsets.topic, partition)]))

    # Decoding values

    def find_columns(self, info: TopicInfo, offsets: TopicRange) -> TopicDecoder:
        """Fixes the columns into which this reader decodes an untyped topic. It must decode keys or values.

        Pass the result's `current_columns` to other readers as their `value.schema`.
        """
        config = self._decoders.config
        fixed = self._decoders.fixed_columns
        if (config.value_format and fixed.values is None) or (config.key_format and fixed.keys is None):
            sampled = self.sample_columns(info, offsets).current_columns()
            self._decoders.configure(replace(config, value_schema=sampled))
        return self._decoders.of_untyped(info.name, info.topic_id, TopicLayout(info).is_compacted)

    def sample_columns(self, info: TopicInfo, offsets: TopicRange) -> TopicDecoder:
        """Lets the columns grow with the topic's subject, and with the records at both ends of some partitions."""
        # A bad value or a tombstone in the sample is reported later, by the reader that reaches it.
        self._decoders.configure(replace(self._decoders.config, on_bad_value="rescue"), shows_tombstones=True)
        for part in sample_of(offsets):
            with closing(self.read(offsets.part([part]))) as tables:
                size = 0
                while size < _SAMPLE_BYTES and (table := next(tables, None)) is not None:
                    size += table.nbytes
        decoder = self._decoders.of_untyped(info.name, info.topic_id, TopicLayout(info).is_compacted)
        self._with_schemas(decoder.add_schemas)
        return decoder

    def decode(self, rows: PartitionRows) -> Iterator[PartitionRows]:
        """Yields stored rows in the columns that this reader returns, or raises `UndecodableValue`."""
        decoders = self.core.fetcher.decoders
        decoder = None if decoders is None else decoders.of(rows.layout)
        return iter([rows]) if decoder is None else rows.decode_in_steps(partial(self._with_schemas, decoder.decode))

    @property
    def _decoders(self) -> TopicDecoders:
        assert self.core.fetcher.decoders is not None
        return self.core.fetcher.decoders

    def _with_schemas[T](self, function: Callable[..., T], *arguments: Any) -> T:
        return self.with_schemas_from(self._decoders.catalog, function, *arguments)

    def with_schemas_from[T](self, catalog: SchemaCatalog, function: Callable[..., T], *arguments: Any) -> T:
        """Calls a method of a `TopicDecoder`, and looks up the schemas that it needs in the decoder's catalog."""

        async def look_up(needed: SchemasNeeded) -> None:
            await catalog.look_up(needed)

        while True:
            try:
                return function(*arguments)
            except SchemasNeeded as needed:
                self.driver.run(look_up(needed))

    # Reading from the object store

    def _read_history(
        self, offsets: TopicRange, interval: Slice, columns: tuple[str, ...] | None, max_records: int | None
    ) -> Generator[pa.Table, None, int]:
        """Yields the records at the start of an interval that only the store has. Returns the offset after them."""
        partition, start, end = interval
        while start < end and (found := self._find_manifest(offsets, partition)) is not None:
            info, pointer = found
            history_end = min(end, self._history_end(info, partition, pointer, start))
            if history_end <= start:
                break
            try:
                layout = self._layout(info, offsets)
                decoders = self.core.fetcher.decoders
                decoder = None if decoders is None else decoders.of(layout)
                decode = None if decoder is None else partial(self._with_schemas, decoder.decode)
                history = HistoryReader(info.remote_uri, partition, pointer.sequence, layout, decode)
                for table, next_offset in history.read(start, history_end, columns):
                    self.check_not_stopped()
                    if table is not None:
                        step = max_records or table.num_rows
                        for row in range(0, table.num_rows, step):
                            yield copy_unsafe_slices(table.slice(row, step))
                    start = next_offset
            except (StorageError, OffsetOutOfRange, UnsupportedVersion) as error:
                self.refresh_metadata(offsets, partition)
                if (current := self._find_manifest(offsets, partition)) is not None and current[1] == pointer:
                    log.warning("Reading the history of topic %s through the brokers: %s", offsets.topic, error)
                    _store_retry_times[info.remote_uri] = monotonic_s() + _STORE_RETRY_INTERVAL_S
        return start

    def _find_manifest(self, offsets: TopicRange, partition: int) -> tuple[TopicInfo, RemotePointer] | None:
        """Returns the cached metadata of a tiered partition, or None if this process must use the brokers."""
        info = self.core.metadata.topics.get(offsets.topic)
        if info is None or not info.remote_uri:
            return None
        if is_lost_by_fork(info.remote_uri) or monotonic_s() < _store_retry_times.get(info.remote_uri, 0.0):
            return None
        check_topic_id(offsets, info.topic_id)
        pointer = info.partitions[partition].remote if partition < len(info.partitions) else None
        return None if pointer is None else (info, pointer)

    def _history_end(self, info: TopicInfo, partition: int, pointer: RemotePointer, start: int) -> int:
        """Returns the offset up to which the records from `start` on are only in the store, or at most `start`."""
        if start >= pointer.end_offset:
            return start
        queries = [
            PartitionQuery(info.name, partition, timestamp, info.topic_id)
            for timestamp in (EARLIEST_TIMESTAMP, EARLIEST_LOCAL_TIMESTAMP)
        ]
        try:
            log_start, local_start = self.run_within(_IDLE_TIMEOUT_S, self.core.metadata.list_offsets, queries)
        except RayQueueError as error:
            if not error.retriable:
                raise
            return start  # The read through the brokers waits for the leader.
        # A file can still contain deleted records. The read through the brokers applies `on_missing` to them.
        return start if start < log_start.offset else min(local_start.offset, pointer.end_offset)

    def _layout(self, info: TopicInfo, offsets: TopicRange) -> TopicLayout:
        key = info.topic_id, info.schema.version, offsets.schema_version
        if key not in self._history_layouts:
            create = self.core.subscriptions.create_layout
            self._history_layouts = {key: create(info, schema_version=offsets.schema_version)}
        return self._history_layouts[key]

    # Reading through the brokers

    async def _assign_until(self, topic: str, slices: Sequence[Slice]) -> None:
        """Assigns partitions and sets their ends in one step, so that the leaders send nothing beyond those."""
        await self.core.assign([TopicPartition(topic, partition, start) for partition, start, _ in slices])
        await self.core.set_ends({(topic, partition): end for partition, _, end in slices}, self)

    def _check_topic_id(self, offsets: TopicRange) -> None:
        check_topic_id(offsets, self.core.subscriptions.select(None)[0].topic_id)

    def _read_until(
        self,
        offsets: TopicRange,
        partition: TopicPartition,
        end: int,
        columns: tuple[str, ...] | None,
        max_records: int | None,
    ) -> Generator[pa.Table]:
        take = self.core.table_taker(max_records, columns)
        while True:
            if (table := self.wait_for_result(take, _IDLE_TIMEOUT_S, True)) is not None:
                yield table
            elif self.core.all_partitions_at_end():
                return
            else:
                self._next_available_offset(offsets, partition, end)

    def _next_available_offset(self, offsets: TopicRange, partition: TopicPartition, end: int) -> int:
        """Returns the offset at which to continue, or raises the errors of `read`."""
        self._check_topic_id(offsets)
        position = self.position(partition)
        try:
            watermarks = Watermarks(*self.get_watermark_offsets(partition, _IDLE_TIMEOUT_S))
        except RayQueueError as error:
            if not error.retriable:
                raise
            log.warning(
                "Still waiting to read %s-%d at offset %d: %s", partition.topic, partition.partition, position, error
            )
            return position
        # The reader warns once for each deletion, even if it affects many intervals. It returns the records that exist
        # before it reports a log that ends too early.
        is_new_deletion = position < watermarks.low and watermarks.low != self._skipped_to.get(partition.partition)
        if is_new_deletion or position >= watermarks.high:
            check_available(partition.topic, Slice(partition.partition, position, end), watermarks, self.on_missing)
            self._skipped_to[partition.partition] = watermarks.low
        return max(position, watermarks.low)


def small_groups(info: TopicInfo, offsets: TopicRange) -> Iterator[TopicRange]:
    """Divides a range for `read_together`. Short intervals form groups, because each read costs two round trips."""
    group: list[Slice] = []
    size = 0
    for interval in offsets:
        size += interval.end - interval.start
        is_full = len(group) == _GROUP_PARTITIONS or size > _GROUP_OFFSETS
        # Only `read` can take the history of a tiered topic from the store.
        if group and (is_full or info.remote_uri or group[-1].partition == interval.partition):
            yield offsets.part(group)
            group, size = [], interval.end - interval.start
        group.append(interval)
    if group:
        yield offsets.part(group)


def _split_by_partition(table: pa.Table) -> Iterator[tuple[int, pa.Table]]:
    partitions = numbers_of(table.column(0), np.int32)
    bounds = [0, *(np.flatnonzero(np.diff(partitions)) + 1).tolist(), len(partitions)]
    for start, end in pairwise(bounds):
        yield int(partitions[start]), copy_unsafe_slices(table.slice(start, end - start))


def check_selection(info: TopicInfo, columns: Sequence[str] | None, settings: Mapping[str, Any]) -> None:
    """Raises `SchemaMismatch` if a topic lacks a column. The columns of decoded values are not known in advance."""
    if info.typed or not (settings.get("value_format") or settings.get("key_format")):
        TopicLayout(info).project(columns)


def resolve_layout(
    connection: Mapping[str, Any], info: TopicInfo, offsets: TopicRange, on_missing: OnMissing
) -> tuple[TopicLayout, dict[str, Any]]:
    """Returns the columns of a range, and the settings with which a `RangeReader` in any process returns them."""
    config = ConsumerConfig.parse(connection)
    if not config.decodes or info.typed:
        return TopicLayout(info, config.allow_pickle, offsets.schema_version), dict(connection)
    with closing(RangeReader(connection, on_missing)) as reader:
        decoder = reader.find_columns(info, offsets)
    return decoder.layout, {**connection, "value_schema": decoder.current_columns()}


def sample_of(offsets: TopicRange) -> Iterator[Slice]:
    """Yields the first and the last offsets of evenly spaced partitions."""
    partitions = list(offsets.intervals.items())
    for partition, intervals in partitions[:: math.ceil(len(partitions) / _SAMPLE_PARTITIONS) or 1]:
        start, first_end = intervals[0]
        last_start, end = intervals[-1]
        head_end = min(first_end, start + _SAMPLE_OFFSETS)
        yield Slice(partition, start, head_end)
        if head_end < end:
            yield Slice(partition, max(head_end, last_start, end - _SAMPLE_OFFSETS), end)


@contextmanager
def _reporting_deletion(offsets: TopicRange) -> Iterator[None]:
    try:
        yield
    except UnknownTopicOrPartition as error:
        if not offsets.topic_id:
            raise
        raise UnknownTopicOrPartition(f"Topic {offsets.topic!r} was deleted after this range was created.") from error
