"""Reads the table that a topic represents: the latest record of each key, without the deleted keys.

`read_table` and `TableView` keep the columns of those records. `read_topic` and the console first find only their
offsets, and then read the records as they read any range.

A key is the bytes of a record key, as it is for the cleaner. The result therefore does not depend on when the cleaner
has run. The module `compaction` describes what a reader does if the cleaner runs during its read.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.client.producer.partitioner import Int64Array, partitions_of_keys
from rayqueue.common.config.clients import canonical_position
from rayqueue.common.format.schema.column_types import validity
from rayqueue.common.format.schema.schemas import binary_array
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import CompactionState
from rayqueue.common.util.progress import delayed_progress_bar
from rayqueue.errors import AmbiguousKey, ConfigError, RangeChanged
from rayqueue.pipelines.datasets.compaction import ReadCheck, Verdict, describe_compaction
from rayqueue.pipelines.datasets.keyed_rows import (
    Flags,
    KeyedColumns,
    KeyedRows,
    StoredColumns,
    check_keys,
    filter_table,
    numbers_of,
)
from rayqueue.pipelines.datasets.period import ALL_TIMES, Period
from rayqueue.pipelines.datasets.reader import RangeReader, small_groups
from rayqueue.pipelines.datasets.topic_range import OnMissing, Positions, Slice, TopicRange

# A partition's records are reduced when they have this size, and twice the size that remained the last time.
_MIN_REDUCED_BYTES = 32 << 20
# A cleaner that overtakes a reader this often is faster than the reader.
_MAX_ATTEMPTS = 10


def reads_latest(info: TopicInfo, latest_per_key: bool | None, is_whole: bool, columns: Iterable[str] | None) -> bool:
    """Returns whether a read returns the latest record of each key.

    Args:
        info: The topic.
        latest_per_key: The caller's choice, or None for the default.
        is_whole: Whether the caller has given no start, end, time or range.
        columns: The caller's columns, or None.

    Raises:
        ConfigError: `latest_per_key` is not a bool.
    """
    if latest_per_key is None:
        layout = TopicLayout(info)
        return layout.is_compacted and is_whole and layout.metadata_columns.tombstone not in (columns or ())
    if not isinstance(latest_per_key, bool):
        raise ConfigError(f"latest_per_key must be True, False or None, not {latest_per_key!r}.")
    return latest_per_key


def ends_at_present(topic: str | TopicRange, end_offset: Positions) -> bool:
    """Returns whether a caller has given no end."""
    return not isinstance(topic, TopicRange) and canonical_position(end_offset) == "latest"


def has_no_positions(topic: str | TopicRange, start_offset: Positions, end_offset: Positions) -> bool:
    """Returns whether a caller has given neither a start nor an end."""
    return ends_at_present(topic, end_offset) and canonical_position(start_offset) == "earliest"


def latest_columns(layout: TopicLayout) -> list[str]:
    """Returns the default columns of a table of the latest records, which has no tombstones."""
    return [name for name in layout.table_schema.names if name != layout.metadata_columns.tombstone]


@dataclass(frozen=True)
class LatestQuery:
    """The records among which a reader looks for the latest ones.

    Attributes:
        info: The topic.
        offsets: A range that overlaps no open transaction.
        is_open_ended: Whether the range ends at the present, so that the reader may read past its end.
        period: The reader finds the latest records before its end, and keeps those that are not before its start.
        key: The only record key that the reader wants, or None.
    """

    info: TopicInfo
    offsets: TopicRange
    is_open_ended: bool = True
    period: Period = ALL_TIMES
    key: bytes | None = None


class _PartitionScan:
    """The latest records that a reader has found in one partition so far, including tombstones.

    Attributes:
        check: Decides whether they are complete.
        unread: The intervals that the reader must read before the next check.
        first_excluded: The lowest offset after the start whose record the query does not select.
    """

    def __init__(self, query: LatestQuery, partition: int, state: CompactionState, columns: KeyedColumns) -> None:
        intervals = query.offsets.intervals[partition]
        self.unread = [Slice(partition, *interval) for interval in intervals]
        self.check = ReadCheck(state, intervals[0][0])
        self.first_excluded = sys.maxsize if query.is_open_ended else intervals[0][1]
        self.unchecked_records = 0
        self._query = query
        self._columns = columns
        self._parts = [columns.empty()]
        self._size = 0
        self._reduced_size = 0

    def add(self, table: pa.Table) -> None:
        """Adds the next table of the reader."""
        query = self._query
        rows = self._columns.rows_of(table)
        self.unchecked_records += len(rows)
        if query.period.until_ms is not None:
            timestamps = table[self._columns.stored.layout.metadata_columns.timestamp]
            is_selected = Period(until_ms=query.period.until_ms).contains(timestamps)
            self.first_excluded = int(rows.offsets[~is_selected].min(initial=self.first_excluded))
            rows = rows.filter(is_selected)
        if query.key is not None:
            rows = rows.filter(_has_key(rows, query.key))
        check_keys(query.info.name, rows)
        self._parts.append(rows)
        self._size += _size_of(rows)
        if self._size >= max(_MIN_REDUCED_BYTES, 2 * self._reduced_size):
            self.reduce()

    def reduce(self) -> KeyedRows:
        """Drops the records that a later one supersedes, and returns the others."""
        if len(self._parts) > 1:
            self._parts = [KeyedRows.concat(self._parts).latest()]
            self._size = self._reduced_size = _size_of(self._parts[0])
        return self._parts[0]


class LatestReader(RangeReader):
    """A `RangeReader` that can read the latest records. It reads only from leaders, and returns undecoded records.

    Attributes:
        decoders: The decoders for the settings `value.format` and `key.format`, which the caller can apply, or None.
        shows_progress: Whether a long read shows its progress on a terminal.
        checks: The check of each partition in the latest read, with which a caller can follow the topic from there.
    """

    def __init__(
        self,
        settings: Mapping[str, Any],
        on_missing: OnMissing = "earliest",
        reads_store: bool = True,
        create_layout: Callable[..., TopicLayout] | None = None,
    ) -> None:
        super().__init__(settings, on_missing, reads_store, ConsumerOptions(create_layout, reads_leaders=True))
        # A superseded record is never decoded, so its value cannot make the result depend on the cleaner.
        self.decoders, self.core.fetcher.decoders = self.core.fetcher.decoders, None
        self.shows_progress = True
        self.checks: dict[int, ReadCheck] = {}

    def stop(self) -> None:
        """Makes every call raise a `RayQueueError`, also one that waits for a lookup. A finalizer may call it."""
        super().stop()
        self.driver.abandon()

    def refresh_metadata(self, offsets: TopicRange, partition: int) -> None:
        # A table needs many reads, and the metadata of many partitions is large.
        if (info := self.core.metadata.topics.get(offsets.topic)) is None or info.remote_uri:
            super().refresh_metadata(offsets, partition)

    def describe(self, info: TopicInfo, partitions: Iterable[int]) -> dict[int, CompactionState]:
        """Returns the present state of some partitions."""
        return self.run_within(None, describe_compaction, self.core.metadata, info, list(partitions))

    def read_latest(self, query: LatestQuery, columns: KeyedColumns) -> KeyedRows:
        """Returns the latest record of each key that is not deleted, sorted by partition and offset.

        If the query has a start time, the stored columns must include the timestamp.

        Raises:
            MissingKey: A record has no key.
            AmbiguousKey: A key is in two partitions.
            RangeChanged: The cleaner may have removed a selected record in favour of one that is not selected.
            RayQueueError: One of the errors of `read`.
        """
        with delayed_progress_bar(f"Reading {query.info.name}", query.offsets.offsets, self.shows_progress) as advance:
            rows = KeyedRows.concat([columns.empty(), *self._scan(query, columns, advance)])
        check_partitions(query.info, rows)
        keep = ~rows.is_tombstone
        if query.period.since_ms is not None:
            keep &= query.period.contains(rows.data[columns.stored.layout.metadata_columns.timestamp])
        return rows.filter(keep)

    def _scan(self, query: LatestQuery, columns: KeyedColumns, advance: Callable[[int], None]) -> list[KeyedRows]:
        """Returns the latest records of each partition, including tombstones."""
        states = self.describe(query.info, query.offsets.intervals)
        scans = {partition: _PartitionScan(query, partition, state, columns) for partition, state in states.items()}
        for _ in range(_MAX_ATTEMPTS):
            unfinished = {partition: scan for partition, scan in scans.items() if scan.unread}
            self._read_scans(query, unfinished, columns, advance)
            states |= self.describe(query.info, unfinished)
            for partition, scan in unfinished.items():
                state = states[partition]
                end = scan.unread[-1].end
                verdict = scan.check.check(state, end, scan.unchecked_records)
                if scan.check.has_seen_gaps and state.superseding_end > scan.first_excluded:
                    raise _superseded_by_excluded_record(query.info.name, partition)
                scan.unchecked_records = 0
                scan.unread = [Slice(partition, end, state.stable_end)] if verdict is Verdict.READ_ON else []
                if verdict is Verdict.START_AGAIN:
                    scans[partition] = _PartitionScan(query, partition, state, columns)
            if not any(scan.unread for scan in scans.values()):
                self.checks = {partition: scan.check for partition, scan in scans.items()}
                return [self._finish(scan, states[partition]) for partition, scan in scans.items()]
        raise RangeChanged(
            f"The cleaner has overtaken this read of topic {query.info.name!r} {_MAX_ATTEMPTS} times. Raise the "
            "topic's min.compaction.lag.ms and delete.retention.ms above the duration of a read, and read it again."
        )

    def _finish(self, scan: _PartitionScan, state: CompactionState) -> KeyedRows:
        rows = scan.reduce()
        # A reader that skips deleted records may have received a record, and then skipped its tombstone.
        return rows.filter(rows.offsets >= state.log_start) if self.on_missing == "earliest" else rows

    def _read_scans(
        self,
        query: LatestQuery,
        scans: Mapping[int, _PartitionScan],
        columns: KeyedColumns,
        advance: Callable[[int], None],
    ) -> None:
        """Reads the unread intervals of some partitions."""
        offsets = query.offsets.part(interval for scan in scans.values() for interval in scan.unread)
        for group in small_groups(query.info, offsets):
            with closing(self.read_together(group, columns.names)) as tables:
                for partition, table in tables:
                    scans[partition].add(table)
                    advance(table.num_rows)
            for partition in group.intervals:
                if group.intervals[partition][-1][1] == scans[partition].unread[-1].end:
                    scans[partition].reduce()  # Otherwise each partition would keep superseded records until the end.


def check_partitions(info: TopicInfo, rows: KeyedRows) -> None:
    """Raises `AmbiguousKey` if a key has a value in one partition and a record in another.

    The exception is a value in the partition that the key selects, with tombstones in the others. That is how a user
    repairs such a key.

    Args:
        info: The topic.
        rows: The latest record of each key in each partition.
    """
    is_at_home = partitions_of_keys(rows.keys, len(info.partitions)) == rows.partitions
    if is_at_home.all():
        return
    ids = rows.key_ids()
    is_ambiguous = ~rows.is_tombstone & ~is_at_home & (np.bincount(ids)[ids] > 1)
    if not is_ambiguous.any():
        return
    row = is_ambiguous.argmax()
    stray = int(rows.partitions[row])
    other = int(rows.partitions[(ids == ids[row]) & (rows.partitions != stray)][0])
    key: bytes = rows.keys[row].as_py()
    first, second = sorted((stray, other))
    raise AmbiguousKey(
        f"The key {key[:100]!r} of topic {info.name!r} is in partitions {first} and {second}, so neither of its "
        f"records is the latest. The topic has {len(np.unique(ids[is_ambiguous]))} such keys. Either partitions were "
        "added, or its producers have different partitioners, and confluent-kafka then needs "
        f"partitioner=murmur2_random. To see all records, call rayqueue.read_table({info.name!r}, "
        f"latest_per_key=False). To repair this key, write a tombstone for it with partition={stray}, and its right "
        "value without a partition.",
        topic=info.name,
        key=key,
        partitions=(first, second),
    )


def _superseded_by_excluded_record(topic: str, partition: int) -> RangeChanged:
    return RangeChanged(
        f"Compaction may have removed records of {topic}-{partition} in favour of newer ones that this read excludes, "
        "so the table would lack keys. Omit the end to read the present table, or pass latest_per_key=False to read "
        "the records that remain."
    )


def _has_key(rows: KeyedRows, key: bytes) -> Flags:
    import pyarrow.compute

    return validity(pyarrow.compute.index_in(rows.keys, binary_array([key]).cast(rows.keys.type)))


def _size_of(rows: KeyedRows) -> int:
    return int(rows.keys.nbytes + rows.data.nbytes)


@dataclass(frozen=True)
class LatestOffsets:
    """The offsets of the latest records, for a reader that reads their columns later or elsewhere.

    Attributes:
        topic: The name of the topic.
        by_partition: The offsets in ascending order. A partition without any is omitted.
    """

    topic: str
    by_partition: Mapping[int, Int64Array]

    def __len__(self) -> int:
        return sum(map(len, self.by_partition.values()))

    def __reduce__(self) -> tuple[Any, ...]:
        # Each read task carries its offsets, and their differences compress to less than a byte each.
        steps = {number: np.diff(found, prepend=0).tobytes() for number, found in self.by_partition.items()}
        return _restore_offsets, (self.topic, {number: zlib.compress(data, 1) for number, data in steps.items()})

    def slices(self) -> list[Slice]:
        """Returns the interval of each partition that contains the offsets. It can end after the queried range."""
        return [Slice(number, int(found[0]), int(found[-1]) + 1) for number, found in self.by_partition.items()]

    def within(self, slices: Iterable[Slice]) -> LatestOffsets:
        """Returns the offsets in some ascending intervals."""
        parts: dict[int, list[Int64Array]] = {}
        for partition, start, end in slices:
            offsets = self.by_partition.get(partition, np.empty(0, np.int64))
            if len(found := offsets[slice(*offsets.searchsorted([start, end]))]):
                parts.setdefault(partition, []).append(found)
        return LatestOffsets(self.topic, {partition: np.concatenate(found) for partition, found in parts.items()})

    def select(self, tables: Iterable[pa.Table], partition_column: str, offset_column: str) -> Iterator[pa.Table]:
        """Yields the rows with these offsets from the tables of a `RangeReader`, which must have storage types.

        Raises:
            RangeChanged: A record is missing. No row after it has been yielded.
        """
        found = dict.fromkeys(self.by_partition, 0)
        for table in tables:
            partition = table[partition_column][0].as_py()
            if any(count < len(self.by_partition[earlier]) for earlier, count in found.items() if earlier < partition):
                raise self.changed_error()
            offsets = numbers_of(table[offset_column], np.int64)
            remaining = self.by_partition.get(partition, offsets[:0])[found.get(partition, 0) :]
            wanted = remaining[: remaining.searchsorted(offsets[-1], "right")]
            keep = np.isin(offsets, wanted, assume_unique=True)
            if keep.sum() < len(wanted):
                raise self.changed_error()
            if len(wanted):
                found[partition] += len(wanted)
                yield filter_table(table, keep)
        if sum(found.values()) < len(self):
            raise self.changed_error()

    def changed_error(self) -> RangeChanged:
        """Returns the error for a reader that misses one of the records."""
        return RangeChanged(
            f"Compaction or retention has removed a record of topic {self.topic!r} that was the latest of its key when "
            "this read began, so the table would lack that key. Read the topic again. To prevent this, raise its "
            "min.compaction.lag.ms above the duration of the read."
        )


def _restore_offsets(topic: str, compressed: Mapping[int, bytes]) -> LatestOffsets:
    steps = {number: np.frombuffer(zlib.decompress(data), np.int64) for number, data in compressed.items()}
    return LatestOffsets(topic, {number: differences.cumsum() for number, differences in steps.items()})


def find_latest(reader: LatestReader, query: LatestQuery) -> LatestOffsets:
    """Returns the offsets of the records that `LatestReader.read_latest` returns. It reads no other columns."""
    layout = reader.core.subscriptions.create_layout(query.info, schema_version=query.offsets.schema_version)
    rows = reader.read_latest(query, KeyedColumns(StoredColumns(layout, [layout.metadata_columns.timestamp])))
    partitions, starts = np.unique(rows.partitions, return_index=True)
    return LatestOffsets(
        query.info.name, dict(zip(partitions.tolist(), np.split(rows.offsets, starts)[1:], strict=True))
    )
