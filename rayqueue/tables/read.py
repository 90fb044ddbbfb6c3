"""`read_table`, which returns records of a topic as one Arrow table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from datetime import datetime, timedelta
from itertools import chain
from typing import Any

import pyarrow as pa

from rayqueue.client.arguments import column_names
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.common.config.clients import AdminConfig, ConsumerConfig
from rayqueue.common.config.names import check_no_address
from rayqueue.common.format.schema.column_types import boolean_values
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.util.progress import delayed_progress_bar
from rayqueue.errors import ConfigError
from rayqueue.pipelines.datasets.connection import MetadataClient, connect
from rayqueue.pipelines.datasets.keyed_rows import KeyedColumns, StoredColumns, filter_table, joined
from rayqueue.pipelines.datasets.latest import (
    LatestQuery,
    LatestReader,
    ends_at_present,
    has_no_positions,
    latest_columns,
    reads_latest,
)
from rayqueue.pipelines.datasets.period import Period
from rayqueue.pipelines.datasets.reader import small_groups, warn_about_pickles
from rayqueue.pipelines.datasets.table_source import Source, open_source
from rayqueue.pipelines.datasets.topic_range import (
    OnMissing,
    Positions,
    Slice,
    TopicRange,
    parse_on_missing,
    resolve_range,
)

type Time = datetime | timedelta


def read_table(
    topic: str | TopicRange,
    *,
    columns: Sequence[str] | None = None,
    since: Time | None = None,
    until: Time | None = None,
    latest_per_key: bool | None = None,
    start_offset: Positions = "earliest",
    end_offset: Positions = "latest",
    on_missing: OnMissing = "error",
    **settings: Any,
) -> pa.Table:
    """Returns records of a topic as an Arrow table, sorted by partition and offset. It needs neither Ray nor a group.

    A whole read of a compacted topic returns the table that the topic represents: the latest record of each key,
    without the deleted keys. Any other read returns every selected record. Without any, the table has no rows, but has
    all columns. The records of aborted and open transactions are omitted. A long read shows its progress on a terminal.

    Args:
        topic: The name of a topic, or a `TopicRange`.
        columns: The columns to return, in this order. The default is that of `Consumer.consume_arrow`, without
            `tombstone` if the table has the latest records.
        since: Selects the records whose own timestamp is at or after this time. It is a `datetime`, or a `timedelta`
            before now. A naive `datetime` is in local time, and a `pandas.Timestamp` needs a zone outside UTC.
        until: Selects the records whose own timestamp is before this time.
        latest_per_key: Whether to return only the latest record of each key, without the deleted keys. `until` then
            gives the table at that time, and `since` keeps the keys that have changed since. The default is true for a
            compacted topic, unless you pass a time, an offset or a range, or select the column `tombstone`.
        start_offset: The position of the first record. See `topic_range` for the accepted values.
        end_offset: The position after the last record.
        on_missing: What to do if retention has deleted a part of the range. `"error"` raises `OffsetOutOfRange`, and
            `"earliest"` skips the deleted records and logs a warning. The table of a whole topic always skips them.
        **settings: Consumer settings, such as `bootstrap_servers`, `value_format` and `isolation_level`.

    Raises:
        UnknownTopicOrPartition: The topic does not exist, or the `TopicRange` belongs to a deleted topic.
        SchemaMismatch: The topic does not have one of the columns.
        UnselectedTombstone: A selected record is a tombstone, and the columns lack `tombstone`.
        MissingKey: The table has the latest records, and a record has no key.
        AmbiguousKey: The table has the latest records, and a key is in two partitions.
        RangeChanged: The table has the latest records before an end, and compaction has removed some of them.
        UndecodableValue: A value cannot be decoded in the `value_format`.
        ConfigError: An argument or a setting is invalid.
    """
    return TableRead(topic, columns, since, until, latest_per_key, start_offset, end_offset, on_missing, settings).run()


class TableRead:
    """One call of `read_table`, which another thread can stop. It takes the arguments of that function."""

    def __init__(
        self,
        topic: str | TopicRange,
        columns: Sequence[str] | None,
        since: Time | None,
        until: Time | None,
        latest_per_key: bool | None,
        start_offset: Positions,
        end_offset: Positions,
        on_missing: OnMissing,
        settings: Mapping[str, Any],
    ) -> None:
        check_no_address(topic)
        self._topic = topic
        self._columns = column_names(columns)
        self._period = Period.parse(since, until)
        self._latest_per_key = latest_per_key
        self._positions = start_offset, end_offset
        self._on_missing = parse_on_missing(on_missing)
        self._settings = {name: value for name, value in settings.items() if value is not None}
        self._client: MetadataClient | LatestReader | None = None
        self._is_stopped = False
        self._is_open_ended = ends_at_present(topic, end_offset)
        self._is_whole = has_no_positions(topic, start_offset, end_offset) and not self._period.has_limit

    def stop(self) -> None:
        """Makes `run` raise a `RayQueueError` soon."""
        self._is_stopped = True
        if (client := self._client) is not None:
            client.stop()

    def _use(self, client: MetadataClient | LatestReader) -> None:
        self._client = client
        if self._is_stopped:
            client.stop()

    def run(self) -> pa.Table:
        """Reads the table."""
        consumer_settings = ConsumerConfig.normalize(self._settings)
        _check_settings(consumer_settings)
        with connect({name: one for name, one in self._settings.items() if AdminConfig.find(name)}) as (client, found):
            self._use(client)
            connection = {name: one for name, one in consumer_settings.items() if not AdminConfig.find(name)} | found
            info, offsets = resolve_range(client, connection, self._topic, *self._positions, None, self._on_missing)
            is_latest = reads_latest(info, self._latest_per_key, self._is_whole, self._columns)
            offsets = self._skip_early_records(client, offsets, ConsumerConfig.parse(connection).read_committed)
        on_missing = "earliest" if is_latest and self._is_whole else self._on_missing
        with closing(LatestReader(connection, on_missing)) as reader:
            self._use(reader)
            table = self._read(reader, info, offsets, is_latest)
        warn_about_pickles(info.name, table.schema)
        return table

    def _skip_early_records(self, client: MetadataClient, offsets: TopicRange, read_committed: bool) -> TopicRange:
        """Starts each partition at its first record that is recent enough."""
        if self._period.since_ms is None:
            return offsets
        times = dict.fromkeys(offsets.intervals, self._period.since_ms)
        firsts = client.list_offsets(offsets.topic, times, read_committed)  # An offset is -1 without such a record.
        return offsets.part(
            Slice(partition, max(start, firsts[partition]), end)
            for partition, start, end in offsets
            if 0 <= firsts[partition] < end
        )

    def _read(self, reader: LatestReader, info: TopicInfo, offsets: TopicRange, is_latest: bool) -> pa.Table:
        def selected(layout: TopicLayout) -> Sequence[str]:
            return self._columns or (latest_columns(layout) if is_latest else layout.table_schema.names)

        def needed(layout: TopicLayout) -> Sequence[str]:
            names = layout.metadata_columns
            checks_tombstones = not is_latest and layout.project(selected(layout)).hides_tombstones
            for_tombstones = [names.partition, names.offset, names.tombstone] if checks_tombstones else []
            for_period = [names.timestamp] if self._period.has_limit else []
            return list(dict.fromkeys([*selected(layout), *for_tombstones, *for_period]))

        source = open_source(reader, info, offsets, needed)
        if is_latest:
            query = LatestQuery(info, offsets, self._is_open_ended, self._period)
            stored = source.convert(reader.read_latest(query, KeyedColumns(source.stored)).data)
        else:
            stored = source.convert(self._read_changes(reader, info, offsets, source))
        layout = source.columns.layout
        if not is_latest and layout.project(selected(layout)).hides_tombstones:
            _check_no_tombstone(stored, layout)
        return StoredColumns(layout, selected(layout)).to_declared(stored)

    def _read_changes(self, reader: LatestReader, info: TopicInfo, offsets: TopicRange, source: Source) -> pa.Table:
        """Returns the records of a range that are in the period, with the columns of `source.stored`."""
        names = source.stored.layout.metadata_columns
        columns = list(dict.fromkeys([names.partition, *source.stored.names]))
        parts: dict[int, list[pa.Table]] = {partition: [] for partition in offsets.intervals}
        with delayed_progress_bar(f"Reading {offsets.topic}", offsets.offsets) as advance:
            for group in small_groups(info, offsets):
                for partition, table in reader.read_together(group, columns):
                    part = source.stored.to_stored(table)
                    if self._period.has_limit:
                        part = filter_table(part, self._period.contains(table[names.timestamp]))
                    parts[partition].append(part)
                    advance(table.num_rows)
        return pa.concat_tables([source.stored.empty(), *chain.from_iterable(parts.values())])


def _check_no_tombstone(stored: pa.Table, layout: TopicLayout) -> None:
    names = layout.metadata_columns
    is_tombstone = boolean_values(joined(stored[names.tombstone]))
    if is_tombstone.any():
        row = int(is_tombstone.argmax())
        partition, offset = (stored[name][row].as_py() for name in (names.partition, names.offset))
        raise layout.tombstone_error(partition, offset)


def _check_settings(settings: Mapping[str, Any]) -> None:
    """Raises `ConfigError` for a consumer setting, given by its attribute name, that the read would ignore."""
    if "group_id" in settings:
        raise ConfigError(
            "read_table reads without a consumer group. To start at a group's offsets, pass the result of "
            "rayqueue.topic_range(topic, 'committed', group_id=...) in place of the topic."
        )
    for name in ("key_deserializer", "value_deserializer", "value_type"):
        if name in settings:
            raise ConfigError(
                f"read_table returns Arrow columns, so {name} does not apply. Omit it, or use a Consumer or a "
                "TableView. To get columns from an untyped topic, pass value_format='json' or value_format='registry'."
            )
