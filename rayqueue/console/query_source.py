"""The records that a query sees: either all selected ones, or the latest one of each key."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any

import msgspec
import pyarrow as pa

from rayqueue.console.reader import RecordSelection, SelectedRange, TopicReader
from rayqueue.console.records import StorageLayout
from rayqueue.console.sql_table import SqlTable
from rayqueue.errors import AmbiguousKey, MissingKey, RangeChanged, RayQueueError
from rayqueue.pipelines.datasets.latest import LatestOffsets, LatestQuery, LatestReader, find_latest, reads_latest
from rayqueue.pipelines.datasets.table_source import sample_latest_columns

_ALL_RECORDS = 'set Rows to "All records"'


class QueryRequest(msgspec.Struct):
    """A query, with the connection settings of a client."""

    settings: dict[str, Any]
    topic: str
    selection: RecordSelection
    sql: str
    timeout_s: float


class RecordSource:
    """The selected records as an Arrow stream that can be read several times, also concurrently.

    It finds the offsets of the latest records once, so every scan returns the same table or raises `RangeChanged`.

    Attributes:
        layout: The topic's columns.
        latest: The offsets of the latest records, or None if the stream has all records.
        open_transactions: The transactions that hide selected records.
        table: The columns as DuckDB sees them.
        schema: The columns of the stream. The caller can remove some.
        scanned: The number of records that have been read.
        error: The error that has ended a scan. DuckDB would reduce it to text.
    """

    def __init__(self, request: QueryRequest) -> None:
        settings, selection = request.settings, request.selection
        self.latest: LatestOffsets | None = None
        with closing(TopicReader(settings)) as reader:
            located = reader.locate(request.topic, selection)
            value_schema = None
            if reads_latest(located.info, selection.latest_per_key, selection.is_whole, None):
                decoding = reader.choose_decoding(located.info, selection)
                self.latest, value_schema = _find_table({**settings, **decoding}, located, selection)
            selected = reader.select_in(located, selection, value_schema)
            self._settings = {**settings, **reader.decoding_settings}
        self.layout, self._offsets, self._filter, self.open_transactions = selected
        self.table = SqlTable(self.layout)
        self.schema = self.table.schema
        self.scanned = 0
        self.error: RayQueueError | None = None

    def __arrow_c_schema__(self) -> object:
        return self.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return pa.RecordBatchReader.from_batches(self.schema, self._batches()).__arrow_c_stream__()

    def _batches(self) -> Generator[pa.RecordBatch]:
        try:
            with closing(TopicReader(self._settings)) as reader, closing(self._tables(reader)) as tables:
                for table in tables:
                    self.scanned += table.num_rows
                    for batch in table.to_batches():
                        yield self.table.convert(self._filter.apply(batch)).select(self.schema.names)
        except RayQueueError as error:
            self.error = error
            raise

    def _tables(self, reader: TopicReader) -> Generator[pa.Table]:
        if self.latest is None:
            yield from reader.read(self._offsets)
            return
        names = self.layout.metadata_columns
        offsets = self._offsets.part(self.latest.slices())
        with _advising_a_visitor(), closing(reader.read(offsets)) as tables:
            yield from self.latest.select(tables, names.partition, names.offset)


def _find_table(
    settings: Mapping[str, Any], located: SelectedRange, selection: RecordSelection
) -> tuple[LatestOffsets, object]:
    """Returns the offsets of the latest records. If the settings decode them, it also returns their `value.schema`."""
    query = LatestQuery(located.info, located.offsets, selection.end_offset is None, selection.period)
    with closing(LatestReader(settings, reads_store=False, create_layout=StorageLayout)) as reader:
        with _advising_a_visitor(has_end=selection.end_offset is not None or selection.end_ms is not None):
            latest = find_latest(reader, query)
        with _advising_a_visitor():
            return latest, sample_latest_columns(reader, query, latest)


@contextmanager
def _advising_a_visitor(has_end: bool = False) -> Iterator[None]:
    """Replaces the advice for a program with advice for the Query page."""
    try:
        yield
    except MissingKey as error:
        raise MissingKey(
            f"The record in {error.topic}-{error.partition} at offset {error.offset} has no key, so the topic has no "
            f"table of keys. To query its records, {_ALL_RECORDS}."
        ) from error
    except AmbiguousKey as error:
        first, second = error.partitions
        raise AmbiguousKey(
            f"The key {error.key[:100]!r} of topic {error.topic!r} is in partitions {first} and {second}, so neither "
            f"of its records is the latest. This happens after partitions were added, or with two partitioners. Select "
            f"one partition, or {_ALL_RECORDS}."
        ) from error
    except RangeChanged as error:
        if has_end:
            message = (
                "Compaction may have removed selected records in favour of newer ones, so the table would lack keys. "
                f'Clear "Before offset" and "Before time" to query the present table, or {_ALL_RECORDS}.'
            )
        else:
            message = (
                "Compaction or retention has removed records during the query, so the table would lack keys. Run the "
                "query again. If this recurs, raise the topic's min.compaction.lag.ms and delete.retention.ms above "
                "the duration of the query."
            )
        raise RangeChanged(message) from error
