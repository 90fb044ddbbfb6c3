"""Reads the records of a topic that a request selects, for browsing, exports and queries."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Annotated, Any, Literal, NamedTuple, cast

import msgspec
import pyarrow as pa

from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.queues import DeadLetterBacklog, locate_dead_letters
from rayqueue.client.admin.subjects import describe_subject
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.network.metadata import PartitionQuery, unknown_partition
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import EARLIEST_LOCAL_TIMESTAMP, EARLIEST_TIMESTAMP, LATEST_TIMESTAMP
from rayqueue.console.filters import RecordFilter
from rayqueue.console.records import StorageLayout
from rayqueue.errors import AuthorizationError, SubjectNotFound, UnknownSchemaVersion
from rayqueue.pipelines.datasets.period import Period
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.datasets.topic_range import Slice, TopicRange, range_of
from rayqueue.types import TopicPartition

NonNegative = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Time = Annotated[int, msgspec.Meta(gt=EARLIEST_LOCAL_TIMESTAMP, le=2**63 - 1)]

# The limit for looking up the topic and its offsets, which fails while a partition is offline.
LOOKUP_TIMEOUT_S = 10.0
_REMEMBERED_LAYOUTS = 16


class RecordSelection(msgspec.Struct):
    """The query parameters that select records. Each end is exclusive, and the offsets apply to every partition.

    Attributes:
        partition: The only partition to read, or None for all.
        start_ms: Selects the records whose own timestamp is at or after this time.
        end_ms: Selects the records whose own timestamp is before this time.
        filter: The conditions for `RecordFilter`.
        value_format: The `value.format` for an untyped topic, or "bytes". With "auto", it is "registry" if the
            cluster's registry has the subject `<topic>-value`.
        latest_per_key: Whether a query sees only the latest record of each key, without the deleted keys. The filter
            applies to those. The default is true for a whole read of a compacted topic. Other requests ignore it.
    """

    partition: NonNegative | None = None
    start_offset: NonNegative | None = None
    end_offset: NonNegative | None = None
    start_ms: Time | None = None
    end_ms: Time | None = None
    filter: str = ""
    value_format: Literal["auto", "bytes", "registry", "json"] = "auto"
    latest_per_key: bool | None = None

    @property
    def is_whole(self) -> bool:
        """Whether it has no offset and no time."""
        return self.start_offset is None and self.end_offset is None and not self.period.has_limit

    @property
    def period(self) -> Period:
        return Period(self.start_ms, self.end_ms)


class OpenTransaction(msgspec.Struct):
    """The offset from which an open transaction hides the records of a partition."""

    partition: int
    offset: int


class SelectedRange(NamedTuple):
    """The offsets that a request must read. They can include records outside of its period.

    Attributes:
        open_transactions: The transactions that hide further selected offsets.
    """

    info: TopicInfo
    offsets: TopicRange
    open_transactions: list[OpenTransaction]


class SelectedRecords(NamedTuple):
    """The records that a request selects. They are those at the offsets that pass the filter."""

    layout: StorageLayout
    offsets: TopicRange
    filter: RecordFilter
    open_transactions: list[OpenTransaction]


class TopicReader(RangeReader):
    """A blocking consumer that returns storage types, and skips records that retention deletes during a read.

    Args:
        settings: The connection settings.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._layouts: deque[StorageLayout] = deque(maxlen=_REMEMBERED_LAYOUTS)
        options = ConsumerOptions(create_layout=self._create_layout)
        # A read from the store cannot be interrupted, so a slow store would hold the console's threads.
        super().__init__(settings, on_missing="earliest", reads_store=False, options=options)

    def _create_layout(self, topic: TopicInfo, **options: Any) -> StorageLayout:
        self._layouts.append(layout := StorageLayout(topic, **options))
        return layout

    def layout_of(self, table: pa.Table) -> StorageLayout:
        """Returns the layout of a table that `consume_arrow` has just returned.

        Raises:
            UnknownSchemaVersion: The schema has changed too often since the table was read.
        """
        for layout in reversed(list(self._layouts)):
            if layout.table_schema == table.schema:
                return layout
        raise UnknownSchemaVersion("The topic's schema changes too quickly to show its records. Retry later.")

    def select(self, topic: str, selection: RecordSelection) -> SelectedRecords:
        """Calls `locate` and `select_in`."""
        return self.select_in(self.locate(topic, selection), selection)

    def locate(self, topic: str, selection: RecordSelection) -> SelectedRange:
        """Returns the selected offsets that exist now.

        Raises:
            UnknownTopicOrPartition: The topic or the partition does not exist.
            RequestTimeout: A partition is offline.
        """
        partitions, info = self._look_up(topic, selection.partition)
        # Timestamps are not sorted, so only the start of a period limits the offsets.
        lows = self.offsets_at(
            topic, partitions, EARLIEST_TIMESTAMP if selection.start_ms is None else selection.start_ms
        )
        ends, open_transactions = self._find_ends(topic, partitions)
        limit = sys.maxsize if selection.end_offset is None else selection.end_offset
        intervals = {}
        for partition, low, end in zip(partitions, lows, ends, strict=True):
            first = max(low, selection.start_offset or 0)
            last = min(end, limit)
            if low >= 0 and first < last:  # The offset is negative if no record is that recent.
                intervals[partition] = [(first, last)]
        return SelectedRange(info, range_of(info, intervals), [one for one in open_transactions if one.offset < limit])

    def select_in(
        self, located: SelectedRange, selection: RecordSelection, value_schema: object = None
    ) -> SelectedRecords:
        """Finds the columns and the filter. The range keeps these columns, even if the schema changes during its read.

        Args:
            located: The result of `locate`.
            selection: Its argument.
            value_schema: The `value.schema` for decoded values. By default, a sample of the range determines it.

        Raises:
            ConfigError: The filter is invalid.
        """
        info, offsets, open_transactions = located
        layout = StorageLayout(info)
        if decoding := self.choose_decoding(info, selection):
            if selection.end_ms is not None and value_schema is None:
                offsets = self._narrow(offsets, selection.period)
            # A quiet hour has the usual columns.
            sampled = offsets or self.locate(info.name, RecordSelection(selection.partition)).offsets
            self._start_decoding(decoding | {"value_schema": value_schema})
            layout = cast(StorageLayout, self.find_columns(info, sampled).layout)
        record_filter = RecordFilter(layout, selection.filter, selection.period)
        return SelectedRecords(layout, offsets, record_filter, open_transactions)

    def _narrow(self, offsets: TopicRange, period: Period) -> TopicRange:
        """Ends each partition after its last record in a period. Reading times is much faster than decoding values."""
        ends: dict[int, int] = {}
        with closing(self.read(offsets, ["partition", "offset", "timestamp"])) as tables:
            for table in tables:
                if len(rows := period.contains(table["timestamp"]).nonzero()[0]):
                    ends[table["partition"][0].as_py()] = table["offset"][rows[-1]].as_py() + 1
        return offsets.part(Slice(number, start, ends[number]) for number, start, _ in offsets if number in ends)

    def _find_ends(self, topic: str, partitions: Sequence[int]) -> tuple[list[int], list[OpenTransaction]]:
        """Returns the last stable offset of each partition, and the transactions that hide records behind them."""
        # In the other order, a record that arrives between the two lookups would look hidden.
        highs = self.offsets_at(topic, partitions, LATEST_TIMESTAMP, read_committed=False)
        ends = self.offsets_at(topic, partitions, LATEST_TIMESTAMP)
        found = zip(partitions, ends, highs, strict=True)
        return ends, [OpenTransaction(partition, end) for partition, end, high in found if end < high]

    def follow(self, topic: str, selection: RecordSelection) -> tuple[StorageLayout, list[OpenTransaction]]:
        """Assigns the selected partitions at their ends. Later records can change the columns that it returns."""
        partitions, info = self._look_up(topic, selection.partition)
        stable_ends, open_transactions = self._find_ends(topic, partitions)
        ends = dict(zip(partitions, stable_ends, strict=True))
        layout = StorageLayout(info)
        if decoding := self.choose_decoding(info, selection):
            self._start_decoding(decoding)
            lows = self.offsets_at(topic, partitions, EARLIEST_TIMESTAMP)
            history = range_of(
                info, {one: [(min(low, ends[one]), ends[one])] for one, low in zip(ends, lows, strict=True)}
            )
            layout = cast(StorageLayout, self.sample_columns(info, history).layout)
        self.driver.run(self.core.clear_ends(self))  # The last read has left its end in place.
        self.assign([TopicPartition(topic, partition, end) for partition, end in ends.items()])
        return layout, open_transactions

    def _start_decoding(self, settings: Mapping[str, Any]) -> None:
        self.core.fetcher.decode_values(replace(self.core.config, **settings))

    def choose_decoding(self, info: TopicInfo, selection: RecordSelection) -> dict[str, Any]:
        """Returns the settings that decode the values and rescue the undecodable ones, or none to keep the values."""
        value_format = self._value_format(info, selection)
        return {} if value_format is None else {"value_format": value_format, "on_bad_value": "rescue"}

    @property
    def decoding_settings(self) -> dict[str, Any]:
        """The settings with which another reader returns the columns that `select_in` has found."""
        if (decoders := self.core.fetcher.decoders) is None:
            return {}
        return {name: getattr(decoders.config, name) for name in ("value_format", "value_schema", "on_bad_value")}

    def _value_format(self, info: TopicInfo, selection: RecordSelection) -> str | None:
        if info.typed or selection.value_format == "bytes":
            return None
        if selection.value_format != "auto":
            return selection.value_format
        admin = AdminCore(self.core.metadata)
        try:
            self.driver.run(self.core.within(LOOKUP_TIMEOUT_S, describe_subject, admin, f"{info.name}-value"))
        except SubjectNotFound, AuthorizationError:
            return None
        return "registry"

    def _look_up(self, topic: str, partition: int | None) -> tuple[Sequence[int], TopicInfo]:
        """Returns the selected partitions and the metadata of a topic."""
        # Unlike an assignment, this lookup never creates the topic.
        info = self.driver.run(self.core.within(LOOKUP_TIMEOUT_S, self.core.metadata.topic, topic))
        if partition is not None and partition >= len(info.partitions):
            raise unknown_partition(info, partition)
        return range(len(info.partitions)) if partition is None else [partition], info

    def offsets_at(
        self, topic: str, partitions: Sequence[int], timestamp: int, read_committed: bool = True
    ) -> list[int]:
        """Returns the offset of each partition for a time, `EARLIEST_TIMESTAMP` or `LATEST_TIMESTAMP`."""
        queries = [PartitionQuery(topic, partition, timestamp) for partition in partitions]
        list_offsets = self.core.metadata.list_offsets
        results = self.driver.run(self.core.within(LOOKUP_TIMEOUT_S, list_offsets, queries, read_committed))
        return [result.offset for result in results]

    def locate_dead_letters(self, group_id: str) -> DeadLetterBacklog:
        """Returns the offsets of the dead letters of a queue, a share group or a stage that have not been resent."""
        admin = AdminCore(self.core.metadata)
        return self.driver.run(self.core.within(LOOKUP_TIMEOUT_S, locate_dead_letters, admin, group_id))

    def refresh_metadata(self, offsets: TopicRange, partition: int) -> None:
        # A search reads every partition with a separate call, and the metadata of many partitions is large.
        if offsets.topic not in self.core.metadata.topics:
            super().refresh_metadata(offsets, partition)

    def batches(self, offsets: TopicRange, columns: Sequence[str] | None = None) -> Generator[pa.RecordBatch]:
        """Yields the records of a range in batches of up to about 8 MB, sorted by partition and offset."""
        with closing(self.read(offsets, columns)) as tables:
            for table in tables:
                yield from table.to_batches()
