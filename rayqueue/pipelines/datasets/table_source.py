"""The columns of a table, for the two kinds of topic: one that stores them, and one whose values a reader decodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.tables import PartitionRows, TableBuilder, TopicLayout
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.util.progress import delayed_progress_bar
from rayqueue.errors import SchemaMismatch, UndecodableValue
from rayqueue.pipelines.datasets.keyed_rows import StoredColumns, numbers_of
from rayqueue.pipelines.datasets.latest import LatestOffsets, LatestQuery, LatestReader
from rayqueue.pipelines.datasets.reader import sample_of
from rayqueue.pipelines.datasets.topic_range import Slice, TopicRange, range_of

if TYPE_CHECKING:
    from rayqueue.client.decoding.decoder import TopicDecoders

# Returns the names of a table's columns for the columns that a topic has.
ChooseColumns = Callable[[TopicLayout], Sequence[str]]

_RAW_COLUMNS = ("partition", "offset", "timestamp", "timestamp_type", "key", "value", "headers")
# A decoder takes its next step from a list of batches, so a long list would make each step slow.
_MAX_PIECE_ROWS = 1 << 16


class StoredSource:
    """A topic that stores the columns of the table.

    Attributes:
        stored: The columns to read from the topic.
        columns: The columns of the results of `convert`.
    """

    def __init__(self, layout: TopicLayout, choose: ChooseColumns) -> None:
        self.stored = self.columns = StoredColumns(layout, choose(layout))

    def convert(self, stored: pa.Table) -> pa.Table:
        """Converts a table with the columns of `stored` to one with those of `columns`."""
        return stored


class DecodedSource:
    """An untyped topic with `value.format` or `key.format`. It has the interface of `StoredSource`.

    Unless `value.schema` fixes the columns, they grow with the records. `columns` is then replaced by `convert`.
    """

    def __init__(
        self, reader: LatestReader, decoders: TopicDecoders, info: TopicInfo, layout: TopicLayout, choose: ChooseColumns
    ) -> None:
        decoder = decoders.of(layout)
        assert decoder is not None
        self._decoder = decoder
        self._reader = reader
        self._info = info
        self._choose = choose
        self._with_schemas = partial(reader.with_schemas_from, decoders.catalog)
        self._tables = TableBuilder()
        self._columns: StoredColumns | None = None
        self.stored = StoredColumns(layout, _RAW_COLUMNS)
        self._with_schemas(decoder.add_schemas)

    @property
    def columns(self) -> StoredColumns:
        layout = self._decoder.layout
        if self._columns is None or self._columns.layout is not layout:
            self._columns = StoredColumns(layout, self._choose(layout))
        return self._columns

    def convert(self, stored: pa.Table) -> pa.Table:
        """Decodes records, all into the same columns.

        Raises:
            UndecodableValue: A record cannot be decoded.
            SchemaMismatch: Neither these records nor a sample of the topic has one of the chosen columns.
        """
        pieces = list(self._split(stored))
        decoded = self._decode_all(pieces)
        if self._columns is None and not (pieces and self._has_chosen_columns()):
            self._add_columns_of_sample()
            decoded = self._decode_all(pieces)
        columns = self.columns
        # With this column, the builder accepts tombstones.
        names = tuple(dict.fromkeys([*columns.names, columns.layout.metadata_columns.tombstone]))
        return columns.to_stored(self._tables.build(decoded, names)) if decoded else columns.empty()

    def _has_chosen_columns(self) -> bool:
        layout = self._decoder.layout
        try:
            layout.project(self._choose(layout))
        except SchemaMismatch:
            return False
        return True

    def _decode_all(self, pieces: list[PartitionRows]) -> list[PartitionRows]:
        """Decodes a piece again if the columns have grown since its first record."""
        decoded: list[list[PartitionRows]] = [[] for _ in pieces]

        def is_outdated(steps: list[PartitionRows]) -> bool:
            return not steps or steps[0].layout is not self._decoder.layout

        while outdated := [index for index, steps in enumerate(decoded) if is_outdated(steps)]:
            total = sum(len(pieces[index].offsets) for index in outdated)
            with delayed_progress_bar(f"Decoding {self._info.name}", total, self._reader.shows_progress) as advance:
                for index in outdated:
                    decoded[index] = []
                    for step in self._decode(pieces[index]):
                        self._reader.check_not_stopped()
                        decoded[index].append(step)
                        advance(len(step.offsets))
        return [step for steps in decoded for step in steps]

    def _decode(self, piece: PartitionRows) -> Iterator[PartitionRows]:
        return piece.decode_in_steps(partial(self._with_schemas, self._decoder.decode))

    def _split(self, stored: pa.Table) -> Iterator[PartitionRows]:
        """Yields the runs of records that have one partition and one timestamp type."""
        partitions = numbers_of(stored["partition"], np.int32)
        timestamp_types = numbers_of(stored["timestamp_type"], np.int32)
        offsets = numbers_of(stored["offset"], np.int64)
        changes = np.flatnonzero(np.diff(partitions) | np.diff(timestamp_types)) + 1
        bounds = sorted({*changes.tolist(), *range(0, len(offsets), _MAX_PIECE_ROWS), len(offsets)})
        for start, end in pairwise(bounds):
            batches = stored.slice(start, end - start).to_batches()
            partition, timestamp_type = int(partitions[start]), int(timestamp_types[start])
            yield PartitionRows(self.stored.layout, partition, timestamp_type, batches, offsets[start:end])

    def _add_columns_of_sample(self) -> None:
        """Lets the columns grow with records from the whole topic, so that a quiet hour has the usual columns."""
        states = self._reader.describe(self._info, range(len(self._info.partitions)))
        whole = range_of(self._info, {number: [(one.log_start, one.stable_end)] for number, one in states.items()})
        with closing(self._reader.read(whole.part(sample_of(whole)), self.stored.names)) as tables:
            for table in tables:
                for piece in self._split(table):
                    with suppress(UndecodableValue):  # The caller has not selected this record.
                        list(self._decode(piece))


type Source = StoredSource | DecodedSource


def open_source(reader: LatestReader, info: TopicInfo, offsets: TopicRange, choose: ChooseColumns) -> Source:
    """Returns the source for a range of a topic, with the settings of a reader.

    Raises:
        SchemaMismatch: The topic stores its columns, and lacks one of the chosen ones.
    """
    layout = TopicLayout(info, reader.core.config.allow_pickle, offsets.schema_version)
    if reader.decoders is None or layout.typed:
        return StoredSource(layout, choose)
    return DecodedSource(reader, reader.decoders, info, layout, choose)


def sample_latest_columns(reader: LatestReader, query: LatestQuery, latest: LatestOffsets) -> object:
    """Returns the `value.schema` for readers of the latest records, or None if there are none or they are not decoded.

    The sample has only the latest records, because a superseded value could change the type of a column.
    """
    if reader.decoders is None or not latest:
        return None
    rows = query.offsets.part(Slice(partition, 0, len(found)) for partition, found in latest.by_partition.items())
    sample = latest.within(
        Slice(partition, latest.by_partition[partition][start], latest.by_partition[partition][end - 1] + 1)
        for partition, start, end in sample_of(rows)
    )
    source = open_source(reader, query.info, query.offsets, lambda layout: layout.table_schema.names)
    with closing(reader.read(query.offsets.part(sample.slices()), source.stored.names)) as tables:
        for table in sample.select(tables, "partition", "offset"):
            source.convert(source.stored.to_stored(table))
    decoder = reader.decoders.of(TopicLayout(query.info))
    assert decoder is not None
    return decoder.current_columns()
