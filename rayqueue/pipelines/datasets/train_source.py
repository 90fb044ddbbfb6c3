"""Looks up what the plan of an epoch needs from the cluster, and reads the batches of that plan."""

# Decision: The shuffle follows the typical size of the stored batches, and not their exact boundaries. It asks the
#   leaders for that size only if the stored batches cannot change, and assumes one otherwise.
# Reason: All ranks must compute the same plan. Replicas have the same batches, but they compact on their own, and
#   retention and tiering can change a log between the lookups of two ranks.
# Cost: An epoch downloads about a quarter more than its range. A compacted or tiered topic with large batches takes
#   more than that, unless its range fits into the cache. So does a topic whose regions are larger than a page.
# Rejected: Listing all boundaries, which takes a response for every few thousand batches on every rank.

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import pairwise, starmap
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.arguments import positive_int
from rayqueue.client.conversion.batch_slices import BatchColumns, BatchConverter, max_batches
from rayqueue.client.conversion.tables import TopicLayout, concat_tables
from rayqueue.common.config.clients import AdminConfig, ConsumerConfig
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.errors import RayQueueError
from rayqueue.pipelines.datasets.connection import MetadataClient, connect
from rayqueue.pipelines.datasets.reader import RangeReader, resolve_layout
from rayqueue.pipelines.datasets.topic_range import OnMissing, Slice, TopicRange, find_gaps, measure
from rayqueue.pipelines.datasets.train_plan import SHUFFLE_SHARDS, BlockShuffle, Numbers, TrainingPlan, first_record

log = logging.getLogger("rayqueue.data")

_SAMPLED_BATCHES = 16
_ASSUMED_BATCH_RECORDS = 4096
# A page has room for a region of the batches that `produce_batch` stores, also if the records are larger in memory.
_PAGE_BYTES = 32 << 20
# The shards use their pages in turn. If the cache lacked room for one of them, every block would download a page.
_MIN_CACHE_PAGES = SHUFFLE_SHARDS + 2
_CACHE_BYTES = 128 << 20
_CACHE_PAGES = 128
# Sorting the rows of several shards copies them, which costs more than it saves unless the batches are small.
_MIN_SORTED_BATCHES = 8

# A table, and the approximate size of one of its rows in bytes.
type _SizedTable = tuple[pa.Table, float]


class PatientReader(RangeReader):
    """A reader that waits for the end of an outage before a read, as every reader does during one."""

    def refresh_metadata(self, offsets: TopicRange, partition: int) -> None:
        while True:
            try:
                return super().refresh_metadata(offsets, partition)
            except RayQueueError as error:
                if not error.retriable or self.is_stopped:
                    raise
                log.warning("Still waiting to read topic %s: %s", offsets.topic, error)


@dataclass(frozen=True)
class TrainingSource:
    """A range with the results of all lookups about it. It has no connection, so it survives a fork and a pickle.

    Attributes:
        connection: The consumer settings.
        info: The topic.
        whole: The range.
        on_missing: What to do if retention has deleted part of the range.
        reader_settings: The consumer settings with the columns into which values are decoded.
        gaps: The offsets of markers and aborted records.
        stored_batch_records: The typical number of records in a stored batch.
        unrotated_epoch: The epoch of a loaded state without `is_rotated`, which keeps the order in which it has begun.
    """

    connection: Mapping[str, Any]
    info: TopicInfo
    whole: TopicRange
    on_missing: OnMissing
    reader_settings: Mapping[str, Any]
    gaps: TopicRange
    stored_batch_records: int
    unrotated_epoch: int | None = None

    @classmethod
    def look_up(
        cls, connection: Mapping[str, Any], info: TopicInfo, whole: TopicRange, on_missing: OnMissing, shuffle: bool
    ) -> TrainingSource:
        """Asks the leaders about a range. Every rank receives the same result."""
        _, reader_settings = resolve_layout(connection, info, whole, on_missing)
        gaps = whole.part([])
        stored_batch_records = _ASSUMED_BATCH_RECORDS
        # The log could otherwise change between the lookups of two ranks, whose plans would then differ.
        if on_missing == "error" and "compact" not in info.configs.get("cleanup.policy", ""):
            read_committed = ConsumerConfig.parse(connection).read_committed
            with connect({name: value for name, value in connection.items() if AdminConfig.find(name)}) as (client, _):
                gaps = find_gaps(client, info, whole, read_committed)
                if shuffle and not info.remote_uri:
                    stored_batch_records = _measure_stored_batches(client, whole)
        return cls(connection, info, whole, on_missing, reader_settings, gaps, stored_batch_records)

    def layout(self) -> TopicLayout:
        """Returns the columns of the range."""
        return resolve_layout(self.reader_settings, self.info, self.whole, self.on_missing)[0]

    def shuffled(self, remaining: TopicRange, seed: int, epoch: int) -> list[Slice]:
        """Returns the remaining records of an epoch in their shuffled order."""
        first = None if epoch == self.unrotated_epoch else first_record(self.whole - self.gaps, seed, epoch)
        return BlockShuffle(self.whole, self.stored_batch_records).order(remaining - self.gaps, seed, epoch, first)

    def shuffle_state(self, epoch: int) -> dict[str, Any]:
        """Returns the entries of a saved state that keep the order of its epoch, even if the topic is tiered later."""
        state = {"stored_batch_records": self.stored_batch_records}
        return state if epoch == self.unrotated_epoch else state | {"is_rotated": True}

    def with_shuffle_state(self, state: Mapping[str, Any], epoch: int) -> TrainingSource:
        """Returns a copy with the order of a saved state, which can lack each entry of `shuffle_state`."""
        records = positive_int(state.get("stored_batch_records", self.stored_batch_records), "stored_batch_records")
        return replace(self, stored_batch_records=records, unrotated_epoch=None if state.get("is_rotated") else epoch)

    def read_batches(
        self,
        reader: RangeReader,
        plan: TrainingPlan,
        rank: int,
        steps: range,
        names: Sequence[str] | None,
        converter: BatchConverter,
    ) -> Iterator[list[Any]]:
        """Yields a rank's batch for each of some consecutive steps, with the named columns or the default ones.

        The batches of one list are slices of one table. Only its first batch can need a read, so the error of a read
        comes after all earlier batches.
        """
        layout = self.layout()
        schema = layout.project(names).schema
        positions = (layout.metadata_columns.partition, layout.metadata_columns.offset)
        selected = schema.names
        columns = [*(name for name in selected if name not in positions), *positions]
        shards = [plan.offsets(rank, shard, steps.start, steps.stop) for shard in range(plan.shards)]
        if len(shards) == 1:
            tables = reader.read(self.whole.part(shards[0]), columns)
            sources: list[Iterator[_SizedTable]] = [((table, table.nbytes / len(table)) for table in tables)]
        else:
            # After a resume, retention may have deleted the records below those that are still needed.
            needed = self.whole.part(part for shard in shards for part in shard)
            unneeded = needed.part(Slice(number, 0, pairs[0][0]) for number, pairs in needed.intervals.items())
            region_size = BlockShuffle(self.whole, self.stored_batch_records).region_size
            cache = _PageCache(reader, self.whole - unneeded, columns, region_size)
            sources = [cache.read(shard) for shard in shards]
        cursors = [
            _ShardCursor(source, selected, plan, rank, shard, steps.start) for shard, source in enumerate(sources)
        ]
        batch_columns = BatchColumns(schema)
        while steps:
            for cursor in cursors:
                cursor.read_step(steps.start)
            count = max_batches(plan.batch_size * max(cursor.row_bytes for cursor in cursors))
            if len(cursors) > 1 and count < _MIN_SORTED_BATCHES:
                count = 1
            end = min(steps.stop, steps.start + count, *(cursor.unread_step for cursor in cursors))
            pieces = [piece for cursor in cursors for piece in cursor.take(end)]
            table, batches = _sort_by_step(pieces, plan, rank, range(steps.start, end), batch_columns)
            yield from converter.split(table, batch_columns, batches)
            steps = range(end, steps.stop)


class _Rows(NamedTuple):
    """Consecutive records of a shard, and the result of `TrainingPlan.indexes_of` for them."""

    table: pa.Table
    shard: int
    indexes: Numbers


def _sort_by_step(
    pieces: list[_Rows], plan: TrainingPlan, rank: int, steps: range, columns: BatchColumns
) -> tuple[pa.Table, list[slice]]:
    """Returns one table with the records of all shards, and the slice for each step. It keeps the order of a step."""
    if not pieces:
        return pa.Table.from_batches([], columns.schema), [slice(0, 0)] * len(steps)
    table = concat_tables([piece.table for piece in pieces])
    if len(steps) == 1:
        return table, [slice(0, len(table))]
    row_steps = np.concatenate([plan.steps_of(rank, piece.shard, piece.indexes) for piece in pieces])
    if (row_steps[1:] < row_steps[:-1]).any():
        table = columns.reorder(table, row_steps.argsort(kind="stable"))
    ends = np.bincount(row_steps - steps.start, minlength=len(steps)).cumsum().tolist()
    return table, list(starmap(slice, pairwise([0, *ends])))


def _measure_stored_batches(client: MetadataClient, whole: TopicRange) -> int:
    """Estimates the number of records in the stored batch of a typical record.

    The estimate uses only the sizes of batches, which are equal on all replicas and do not depend on their segments.
    """
    spans = whole.part(Slice(number, pairs[0][0], pairs[-1][1]) for number, pairs in whole.intervals.items())
    total_bytes = sum(result.sizes[-1] for result in client.run(measure(client.metadata, spans, 1, False)))
    if not total_bytes:
        return 1
    # The first records of the shares of a plan are evenly spaced. Each query returns the size of one whole batch.
    plan = TrainingPlan(whole, _SAMPLED_BATCHES, shards=1, batch_size=1)
    samples = whole.part(part for rank in range(_SAMPLED_BATCHES) for part in plan.offsets(rank, 0, 0, 1))
    sizes = [result.sizes[-1] for result in client.run(measure(client.metadata, samples, 1, False))]
    return max(1, sum(sizes) * spans.offsets // (len(sizes) * total_bytes))


class _Page(NamedTuple):
    """The records of a slice in memory. `table` is None if the slice has none."""

    bounds: Slice
    table: pa.Table | None
    offsets: Numbers
    size: int


class _PageCache:
    """Lets the shards of a shuffled epoch share one reader, and keeps what it has read for the neighbouring blocks.

    Each read returns one page. A page is a whole region, unless the records are too large for that.

    Args:
        reader: The reader.
        readable: The offsets that the pages may contain.
        columns: The columns to read. The last one is the offset.
        region_size: The number of offsets in a region.
    """

    def __init__(self, reader: RangeReader, readable: TopicRange, columns: Sequence[str], region_size: int) -> None:
        self._reader = reader
        self._readable = readable
        self._columns = columns
        self._region_size = self._page_size = region_size
        self._pages: dict[Slice, _Page] = {}  # The least recently used page is the first.

    def read(self, slices: Iterable[Slice]) -> Iterator[_SizedTable]:
        """Yields the records of the slices. No table spans two slices."""
        for partition, start, end in slices:
            while start < end:
                page = self._page_at(partition, start)
                first, stop = np.searchsorted(page.offsets, [start, end]).tolist()
                if page.table is not None and first < stop:
                    yield page.table.slice(first, stop - first), page.size / len(page.offsets)
                start = page.bounds.end

    def _page_at(self, partition: int, offset: int) -> _Page:
        pages = self._pages
        bounds = next((one for one in pages if one.partition == partition and one.start <= offset < one.end), None)
        page = None if bounds is None else pages.pop(bounds)
        while page is None:
            page = self._read_page(partition, offset)
        while len(pages) >= _MIN_CACHE_PAGES and self._is_full():
            del pages[next(iter(pages))]
        pages[page.bounds] = page
        return page

    def _is_full(self) -> bool:
        return len(self._pages) >= _CACHE_PAGES or sum(page.size for page in self._pages.values()) > _CACHE_BYTES

    def _read_page(self, partition: int, offset: int) -> _Page | None:
        """Reads the page around an offset. If it is too large, this method reduces the page size and returns None."""
        region_start = offset - offset % self._region_size
        start = offset - (offset - region_start) % self._page_size
        bounds = Slice(partition, start, min(start + self._page_size, region_start + self._region_size))
        whole_page = self._readable.part([bounds])
        offsets = whole_page - (whole_page - self._readable)
        tables: list[pa.Table] = []
        size = 0
        with closing(self._reader.read(offsets, self._columns)) as reading:
            for table in reading:
                if size > _PAGE_BYTES:
                    self._page_size = max(1, sum(map(len, tables)) * _PAGE_BYTES // (2 * size))
                    return None
                tables.append(table)
                size += table.nbytes
        full_page_bytes = size * self._page_size // max(1, offsets.offsets)
        if full_page_bytes < _PAGE_BYTES // 4:
            self._page_size = min(2 * self._page_size, self._region_size)
        if not tables:  # Compaction has removed the records, or they were aborted.
            return _Page(bounds, None, np.empty(0, np.int64), 0)
        table = concat_tables(tables)
        return _Page(bounds, table, table.column(-1).to_numpy(), size)


class _ShardCursor:
    """The records of a shard that have been read, but not taken.

    Args:
        tables: The shard's records in order. The last two columns are the partition and the offset. No table spans
            two slices.
        names: The columns to keep.
        plan: The plan of the epoch.
        rank: The rank that has the shard.
        shard: The number of the shard.
        first_step: The step at which `tables` starts.

    Attributes:
        unread_step: The first step that may have records which have not been read.
        row_bytes: The average size of a record in the latest table.
    """

    def __init__(
        self,
        tables: Iterator[_SizedTable],
        names: list[str],
        plan: TrainingPlan,
        rank: int,
        shard: int,
        first_step: int,
    ) -> None:
        self.unread_step = first_step
        self.row_bytes = 0.0
        self._tables = tables
        self._names = names
        self._plan = plan
        self._rank = rank
        self._shard = shard
        self._rows: deque[_Rows] = deque()
        self._taken = 0  # The number of rows that have been taken from the first of those.

    def read_step(self, step: int) -> None:
        """Reads until the cursor has all records of a step. There may be none if the topic is compacted."""
        while self.unread_step <= step:
            if (found := next(self._tables, None)) is None:
                self.unread_step = sys.maxsize
                return
            table, self.row_bytes = found
            indexes = self._plan.indexes_of(table.column(-2)[0].as_py(), table.column(-1).to_numpy())
            self._rows.append(_Rows(table.select(self._names), self._shard, indexes))
            self.unread_step = self._plan.step_after(self._rank, self._shard, int(indexes[-1]))

    def take(self, end_step: int) -> Iterator[_Rows]:
        """Yields the records before a step, and removes them."""
        end = self._plan.index(self._rank, self._shard, end_step)
        while self._rows and (count := int(self._rows[0].indexes.searchsorted(end))) > self._taken:
            table, shard, indexes = self._rows[0]
            yield _Rows(table.slice(self._taken, count - self._taken), shard, indexes[self._taken : count])
            self._taken = count
            if count < len(indexes):
                return
            self._rows.popleft()
            self._taken = 0
