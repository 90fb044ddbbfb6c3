"""The Ray Data datasource that implements `read_topic`.

The driver plans a read in three steps. It asks the leaders for the sizes and batch boundaries of the range. It assigns
the intervals to nodes that have a replica. It then splits each node's intervals into tasks of about equal size. Splits
are at batch boundaries, so that no batch is read twice.

When Ray retries a task or reconstructs its output, it keeps the blocks that it already has and takes only the others
from the new attempt. All attempts must therefore produce the same tables, or rows would be lost. Usually every offset
has a record, and each attempt verifies that directly. On a compacted topic or with `on_missing="earliest"`, records can
disappear at any time, and replicas can differ. Transactions leave gaps too, which a task cannot distinguish from
removed records. In these cases, the attempts compare digests of their tables through an actor. For the latest record of
each key, the driver finds the offsets, and each attempt verifies that it has exactly those.

A task names only offsets. In a tiered topic, one attempt can read them from a segment and the next one from any Parquet
file. Ray Data forms blocks by the sizes of the tables, so the task gives each table a size that depends only on its
values.
"""

from __future__ import annotations

import hashlib
import inspect
import logging
import operator
import uuid
import weakref
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import chain, pairwise
from typing import Any, NamedTuple, NoReturn

import numpy as np
import pyarrow as pa
import ray
import ray.data
from ray.data.block import BlockMetadata
from ray.data.datasource import Datasource, ReadTask

from rayqueue.client.arguments import column_names
from rayqueue.client.conversion.decoding import column_to_storage, to_declared
from rayqueue.client.conversion.tables import TopicLayout, allowing_nulls, concat_tables
from rayqueue.client.producer.partitioner import Int64Array
from rayqueue.common.config.clients import AdminConfig, ConsumerConfig
from rayqueue.common.config.names import check_no_address
from rayqueue.common.format.batch_header import OPTIONAL_COLUMNS
from rayqueue.common.format.schema.column_types import ColumnType, has_bitmap, normalize, with_fields
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices, has_nested_fixed_lists
from rayqueue.common.format.schema.log_schema import KAFKA_COLUMNS, MetadataColumns
from rayqueue.common.format.schema.row_sizes import null_size
from rayqueue.common.protocol.controller import BrokerInfo, PartitionInfo
from rayqueue.common.protocol.replica import EARLIEST_LOCAL_TIMESTAMP
from rayqueue.common.ray import private, ray_session
from rayqueue.common.ray.environments import HEAD_RESOURCE
from rayqueue.errors import ConfigError, RangeChanged
from rayqueue.pipelines.datasets.connection import ConnectionSettings, MetadataClient, connect
from rayqueue.pipelines.datasets.latest import (
    LatestOffsets,
    LatestQuery,
    LatestReader,
    ends_at_present,
    find_latest,
    has_no_positions,
    latest_columns,
    reads_latest,
)
from rayqueue.pipelines.datasets.ray_options import (
    check_checkpoint_column,
    check_errors_are_not_skipped,
    mark_as_changes,
    note_zoned_columns,
    take_task_options,
)
from rayqueue.pipelines.datasets.reader import RangeReader, check_selection, resolve_layout, warn_about_pickles
from rayqueue.pipelines.datasets.table_source import sample_latest_columns
from rayqueue.pipelines.datasets.topic_range import (
    IsolationLevel,
    OnMissing,
    Positions,
    Slice,
    TopicRange,
    ValueFormat,
    check_available,
    measure,
    parse_on_missing,
    resolve_range,
)
from rayqueue.types import Watermarks

log = logging.getLogger("rayqueue.data")

# The key for intervals that can be read on any node.
ANY_NODE = ""
# The number of split points for a whole range, which limits how evenly the range can be divided.
SPLIT_POINTS = 8192
_MIN_SPLIT_POINTS_PER_INTERVAL = 16

# A task has a fixed cost of about 30 ms of CPU time, which is small compared with reading this many bytes.
_TASK_BYTES = 32 << 20
_MIN_TASK_BYTES = 1 << 20
# From this number of tasks on, Ray Data's own heuristic chooses the number.
_MAX_TASKS = 200
_TABLE_BYTES = 8 << 20

# The options of `read_datasource` differ between versions of Ray.
_RAY_OPTIONS = frozenset(inspect.signature(ray.data.read_datasource).parameters) - {"datasource", "read_args"}
# Ray Data's name for a column of nulls that only preserves the number of rows in a table without other columns.
_STUB_COLUMN = "__bsp_stub"

# The actors from `_get_journal`, by node id and job id. Those ids change if the process connects to Ray again.
_journals: weakref.WeakValueDictionary[tuple[str, str], Any] = weakref.WeakValueDictionary()


def read_dataset(
    topic: str | TopicRange,
    start_offset: Positions,
    end_offset: Positions,
    columns: Sequence[str] | None,
    latest_per_key: bool | None,
    value_format: ValueFormat | None,
    group_id: str | None,
    on_missing: OnMissing,
    isolation_level: IsolationLevel,
    override_num_blocks: int | None,
    concurrency: int | None,
    options: dict[str, Any],
) -> ray.data.Dataset:
    """Implements `read_topic`."""
    on_missing = parse_on_missing(on_missing)
    check_no_address(topic)
    ray_session.attach_for_dataset()
    names = column_names(columns)
    ray_options = take_task_options(options, _RAY_OPTIONS)
    settings = {name: options.pop(name) for name in list(options) if AdminConfig.find(name)}
    with connect(settings) as (client, connection):
        connection |= {"isolation_level": isolation_level, "value_format": value_format}
        connection |= ConsumerConfig.normalize(options)
        config = ConsumerConfig.parse(connection)
        info, offsets = resolve_range(client, connection, topic, start_offset, end_offset, group_id, on_missing)
        is_whole = has_no_positions(topic, start_offset, end_offset)
        latest = None
        if reads_latest(info, latest_per_key, is_whole, names):
            check_selection(info, names, connection)
            query = LatestQuery(info, offsets, ends_at_present(topic, end_offset))
            with closing(LatestReader(connection, "earliest" if is_whole else on_missing)) as reader:
                latest = find_latest(reader, query)
                if (value_schema := sample_latest_columns(reader, query, latest)) is not None:
                    connection["value_schema"] = value_schema
            offsets = offsets.part(latest.slices())
        layout, connection = resolve_layout(connection, info, offsets, on_missing)
        is_decoded = layout.decoding is not None
        selection = layout.project(names or _default_columns(layout, latest is not None))
        schema = selection.schema
        warn_about_pickles(info.name, schema)
        schema = pa.schema([_field_for_ray(ColumnType(field)) for field in schema])
        stored = TopicLayout(info) if is_decoded else layout
        intervals, widths = measure_range(client, offsets, stored, on_missing, config.read_committed)
        if latest is not None:
            intervals = _count_latest(intervals, latest)
        if is_decoded:
            widths = _decoded_widths(layout, widths)
        column_bytes = {name: widths[source] for name, source in zip(schema.names, selection.sources, strict=True)}
        brokers = client.metadata.brokers
        partitions = [interval.partition for interval in intervals] if info.remote_uri else []
        local_starts = client.list_offsets(info.name, dict.fromkeys(partitions, EARLIEST_LOCAL_TIMESTAMP))
    has_placement = ray_options.get("label_selector") or "scheduling_strategy" in (
        ray_options.get("ray_remote_args") or {}
    )
    has_changes = stored.is_compacted and latest is None
    if has_placement or is_mostly_remote(intervals, local_starts):
        by_node = {ANY_NODE: intervals}
    else:
        nodes = {node["NodeID"] for node in ray.nodes() if node["Alive"]}
        by_node = assign_nodes(intervals, replica_nodes(info.partitions, brokers, nodes), nodes, has_changes)
    has_gaps = any(interval.records[-1] < interval.offsets[-1] - interval.offsets[0] for interval in intervals)
    may_change = has_gaps or on_missing == "earliest" or stored.is_compacted
    journal = _get_journal() if may_change and intervals and latest is None else None
    task_options = _ReadOptions(connection, on_missing, layout.metadata_columns, journal, layout.typed, is_decoded)
    sources = {
        node: TopicDatasource(offsets, assigned, schema, column_bytes, task_options, latest, has_changes)
        for node, assigned in by_node.items()
    }
    dataset = _create_dataset(sources, override_num_blocks, concurrency, ray_options)
    if has_changes:
        mark_as_changes(dataset)
    note_zoned_columns(dataset, schema)
    if private.uses_ray_client():
        private.check_before_execution(dataset, _reject_ray_client)
    return dataset


def _default_columns(layout: TopicLayout, is_latest: bool) -> Sequence[str] | None:
    if not layout.typed:
        return KAFKA_COLUMNS
    return latest_columns(layout) if is_latest else None


def _field_for_ray(column: ColumnType) -> pa.Field:
    """Returns a field with plain values in place of views and dictionaries.

    Ray cannot put views into its object store. Its conversion of a dictionary to NumPy replaces the nulls with one of
    the values, and it cannot join dictionaries that have more values together than their indices can address.
    """
    if not column.has_encoded_values:
        return column.field
    if not column.children or column.extension:
        return column.storage_field
    return column.field.with_type(with_fields(column.base, list(map(_field_for_ray, column.children))))


def _reject_ray_client() -> None:
    """Raises a clear error where Ray Data would raise an `AttributeError`."""
    if private.uses_ray_client():
        raise ConfigError(
            "Ray Data cannot execute a dataset in a process that is connected through Ray Client. Pass the dataset "
            "to a remote task, as in ray.get(ray.remote(lambda ds: ds.take_all()).remote(dataset)), or submit the "
            "script as a Ray job."
        )


def _create_dataset(
    sources: Mapping[str, TopicDatasource], blocks: int | None, concurrency: int | None, options: Mapping[str, Any]
) -> ray.data.Dataset:
    """Returns the union of one read for each node, because all tasks of a read have the same scheduling options."""

    def per_node(total: int) -> int:
        return -(-total // len(sources))

    cpus = per_node(int(ray.cluster_resources().get("CPU", 1)))
    datasets = []
    for node, source in sources.items():
        preference = {"label_selector": {"ray.io/node-id": node}, "fallback_strategy": [{"label_selector": {}}]}
        dataset = ray.data.read_datasource(
            source,
            override_num_blocks=per_node(blocks) if blocks else _task_count(source.estimate_inmemory_data_size(), cpus),
            concurrency=None if concurrency is None else per_node(concurrency),
            **{**options, **({} if node == ANY_NODE else preference)},
        )
        datasets.append(dataset)
    if len(datasets) == 1:
        return datasets[0]
    union = datasets[0].union(*datasets[1:])
    # Ray Data does not infer the size of a union, so `count` would execute the reads.
    rows = sum(source.records for source in sources.values())
    size_bytes = sum(source.estimate_inmemory_data_size() for source in sources.values())
    private.declare_size(union, rows, size_bytes)
    return union


def _task_count(size: int, cpus: int) -> int | None:
    """Returns the default number of tasks for `size` bytes. It is at least two per CPU unless they would be tiny."""
    count = max(1, size // _TASK_BYTES, min(2 * cpus, size // _MIN_TASK_BYTES))
    return count if count < _MAX_TASKS else None


# Planning


class MeasuredInterval(NamedTuple):
    """An interval of a partition, with the points at which it can be split.

    Attributes:
        offsets: The offsets of the points in ascending order, including the start and the end. The type is int64[n].
        records: The number of records between the start and each point. The type is int64[n].
        sizes: The number of stored bytes between the start and each point. The type is int64[n].
    """

    partition: int
    offsets: Int64Array
    records: Int64Array
    sizes: Int64Array

    def split(self, count: int) -> list[MeasuredInterval]:
        """Returns at most `count` consecutive intervals of about equal size."""
        targets = np.arange(1, count) * int(self.sizes[-1]) // count
        points = np.unique([0, *np.searchsorted(self.sizes, targets), len(self.sizes) - 1]).tolist()
        return [self._between(first, last) for first, last in pairwise(points)]

    def _between(self, first: int, last: int) -> MeasuredInterval:
        offsets, records, sizes = (column[first : last + 1] for column in (self.offsets, self.records, self.sizes))
        return MeasuredInterval(self.partition, offsets, records - records[0], sizes - sizes[0])


class Split(NamedTuple):
    """The slices that one task reads, with their number of records and their stored size in bytes."""

    slices: list[Slice]
    records: int
    size: int


def measure_range(
    client: MetadataClient, offsets: TopicRange, layout: TopicLayout, on_missing: OnMissing, read_committed: bool
) -> tuple[list[MeasuredInterval], dict[str, float]]:
    """Asks the leaders for the split points of a range.

    Returns:
        The intervals that contain records, and the average number of bytes that a record takes in memory in each
        column.

    Raises:
        OffsetOutOfRange: See `check_available`.
        UnknownTopicOrPartition: The topic or a partition does not exist.
    """
    slices = list(offsets)
    points = max(_MIN_SPLIT_POINTS_PER_INTERVAL, SPLIT_POINTS // max(1, len(slices)))
    results = client.run(measure(client.metadata, offsets, points, read_committed))
    intervals = []
    total_bytes = dict.fromkeys(layout.stored_columns, 0.0)
    total_records = 0
    for requested, result in zip(slices, results, strict=True):
        check_available(offsets.topic, requested, Watermarks(result.offsets[0], result.offsets[-1]), on_missing)
        if records := result.records[-1]:
            columns = (np.array(column, np.int64) for column in (result.offsets, result.records, result.sizes))
            intervals.append(MeasuredInterval(requested.partition, *columns))
            for name in total_bytes:
                total_bytes[name] += records * result.widths.get(name, 0.0)
            total_records += records
    names = layout.metadata_columns
    computed = {names.offset: 8, names.partition: 4, names.timestamp_type: 4, names.topic: 4 + len(layout.topic)}
    widths = {name: size / max(1, total_records) for name, size in total_bytes.items()}
    # A column that the measured batches lack consists of nulls. The floor also keeps the sum of any columns positive.
    stored = layout.schema.stored(OPTIONAL_COLUMNS)
    return intervals, computed | {name: width or null_size(stored.field(name).type) for name, width in widths.items()}


def _count_latest(intervals: Sequence[MeasuredInterval], latest: LatestOffsets) -> list[MeasuredInterval]:
    """Returns intervals that count only the latest records. Raises `RangeChanged` if they lack one of those."""
    counted = []
    for interval in intervals:
        preceding = latest.by_partition[interval.partition].searchsorted(interval.offsets)
        counted.append(interval._replace(records=preceding - preceding[0]))
    if sum(int(interval.records[-1]) for interval in counted) < len(latest):
        raise latest.changed_error()
    return counted


def _decoded_widths(layout: TopicLayout, stored: Mapping[str, float]) -> dict[str, float]:
    """Estimates the widths of decoded columns from those of the untyped topic. The columns share the value's bytes."""
    share = stored["value"] / len(layout.value_columns)
    widths = {field.name: null_size(field.type) for field in layout.stored_schema}
    widths |= {name: max(share, widths[name]) for name in layout.value_columns}
    metadata_names = layout.metadata_columns._asdict()
    return widths | {name: stored[plain] for plain, name in metadata_names.items() if plain in stored}


def is_mostly_remote(intervals: Sequence[MeasuredInterval], local_starts: Mapping[int, int]) -> bool:
    """Returns whether most bytes are only in the object store, which every node can read equally fast.

    Args:
        intervals: The intervals to read.
        local_starts: The first offset on the leader's disk, for each tiered partition.
    """
    remote_size = sum(np.interp(local_starts.get(one.partition, 0), one.offsets, one.sizes) for one in intervals)
    return bool(2 * remote_size > sum(one.sizes[-1] for one in intervals))


def replica_nodes(
    partitions: Sequence[PartitionInfo], brokers: Sequence[BrokerInfo], nodes: Collection[str]
) -> dict[int, list[str]]:
    """Returns the nodes that have an in-sync replica of each partition. It ignores brokers outside `nodes`."""
    node_of = {broker.broker_id: broker.node_id for broker in brokers if broker.node_id in nodes}
    return {
        partition.partition: sorted({node_of[broker] for broker in partition.isr if broker in node_of})
        for partition in partitions
    }


def assign_nodes(
    intervals: Sequence[MeasuredInterval],
    replicas: Mapping[int, Sequence[str]],
    nodes: Collection[str],
    keeps_order: bool = False,
) -> dict[str, list[MeasuredInterval]]:
    """Divides intervals evenly among the nodes that have their replicas.

    Args:
        intervals: The intervals to read.
        replicas: The result of `replica_nodes`.
        nodes: The ids of all live nodes.
        keeps_order: Whether one node must read all of a partition, so that the dataset has its records in order.

    Returns:
        The intervals for each node id. The key is `ANY_NODE` for intervals that no node can read faster than another.
    """
    if all(len(replicas[interval.partition]) in (0, len(nodes)) for interval in intervals):
        return {ANY_NODE: list(intervals)}
    load = dict.fromkeys([ANY_NODE, *nodes], 0)
    assignment: dict[str, list[MeasuredInterval]] = {}
    owners: dict[int, str] = {}
    for interval in intervals:
        candidates = replicas[interval.partition] or [ANY_NODE]
        if keeps_order:
            candidates = [owners.setdefault(interval.partition, min(candidates, key=load.__getitem__))]
        for part in interval.split(len(candidates)):
            node = min(candidates, key=load.__getitem__)
            assignment.setdefault(node, []).append(part)
            load[node] += int(part.sizes[-1])
    return assignment


def split_intervals(intervals: Sequence[MeasuredInterval], count: int) -> list[Split]:
    """Divides intervals into at most `count` splits of about equal size, each of which contains records.

    The intervals are concatenated, and divided at the first point at or after each multiple of the target size. A split
    can therefore contain the end of one partition and the start of the next.
    """
    target_size = max(1, -(-sum(int(interval.sizes[-1]) for interval in intervals) // max(1, count)))
    splits: list[Split] = []
    current = Split([], 0, 0)
    preceding_size = 0
    for partition, offsets, records, sizes in intervals:
        # An element is true if a multiple of the target size lies between that point and the next one.
        crosses_target = np.diff((preceding_size + sizes) // target_size) > 0
        points = sorted({0, *(np.flatnonzero(crosses_target) + 1).tolist(), len(offsets) - 1})
        for first, last in pairwise(points):
            current.slices.append(Slice(partition, int(offsets[first]), int(offsets[last])))
            current = current._replace(
                records=current.records + int(records[last] - records[first]),
                size=current.size + int(sizes[last] - sizes[first]),
            )
            if crosses_target[last - 1] and current.records:
                splits.append(current)
                current = Split([], 0, 0)
        preceding_size += int(sizes[-1])
    return [*splits, current] if current.records else splits


@dataclass(frozen=True)
class _ReadOptions:
    """The options that all tasks of one `read_topic` call share.

    Attributes:
        connection: The settings of the tasks' consumers.
        on_missing: What to do if retention deletes part of the range.
        metadata_columns: The names of the topic's metadata columns.
        journal: The actor from `_get_journal`, or None if a task knows which offsets must have a record.
        has_columns: Whether the topic is typed or decoded.
        is_decoded: Whether it is decoded.
    """

    connection: ConnectionSettings
    on_missing: OnMissing
    metadata_columns: MetadataColumns
    journal: Any
    has_columns: bool = False
    is_decoded: bool = False


class TopicDatasource(Datasource):  # type: ignore[misc]
    """The part of a range that is assigned to one node.

    Args:
        offsets: The whole range.
        intervals: The intervals that this datasource reads.
        schema: The schema of the blocks.
        column_bytes: The average number of bytes that a record takes in each column.
        options: The options of the tasks.
        latest: The only records to return, or None for all.
        has_compacted_changes: Whether the records are the changes of a compacted topic, whose order a write must keep.

    Attributes:
        records: The number of records when the range was measured.
    """

    def __init__(
        self,
        offsets: TopicRange,
        intervals: Sequence[MeasuredInterval],
        schema: pa.Schema,
        column_bytes: Mapping[str, float],
        options: _ReadOptions,
        latest: LatestOffsets | None = None,
        has_compacted_changes: bool = False,
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._offsets = offsets
        self._intervals = intervals
        self._schema = schema
        self._column_bytes = column_bytes
        self._options = options
        self._latest = latest
        self.has_compacted_changes = has_compacted_changes
        # Ray Data's projection pushdown sets this attribute. It maps each selected column to its name in the blocks.
        self._projection_map: dict[str, str] | None = None
        self.records = sum(int(interval.records[-1]) for interval in intervals)

    def supports_projection_pushdown(self) -> bool:
        return True

    def estimate_inmemory_data_size(self) -> int:
        return self._size_of(self.records)

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: Any = None
    ) -> list[ReadTask]:
        if data_context is not None:  # Ray Data passes the context only when it starts an execution.
            check_errors_are_not_skipped(data_context)
            if len(self._offsets.intervals) > 1:
                check_checkpoint_column(data_context, self._options.metadata_columns.offset, self._offsets.topic)
        columns = self._columns()
        schema = pa.schema([self._schema.field(name).with_name(alias) for name, alias in columns.items()])
        table_rows = _TABLE_BYTES // self._size_of(1)
        table_rows = max(1, table_rows if per_task_row_limit is None else min(table_rows, per_task_row_limit))
        tasks = []
        # An empty dataset needs one task, from which Ray Data takes the schema.
        for split in split_intervals(self._intervals, parallelism) or [Split([], 0, 0)]:
            offsets = self._offsets.part(split.slices)
            latest = None if self._latest is None else self._latest.within(split.slices)
            reader = _SplitReader(offsets, split.records, list(columns), schema, table_rows, self._options, latest)
            metadata = BlockMetadata(
                num_rows=split.records,
                size_bytes=self._size_of(split.records),
                input_files=tuple(f"rayqueue://{offsets.topic}/{partition}" for partition in offsets.intervals),
                exec_stats=None,
            )
            tasks.append(ReadTask(reader.read, metadata, schema, per_task_row_limit))
        return tasks

    def _columns(self) -> dict[str, str]:
        return {name: name for name in self._schema.names} if self._projection_map is None else self._projection_map

    def _size_of(self, records: int) -> int:
        """Returns the size of records in memory. Ray Data treats a size of zero as an empty dataset."""
        row_bytes = sum(self._column_bytes[name] for name in self._columns())
        return max(min(1, records), round(records * row_bytes))


# Read tasks


@dataclass(frozen=True)
class _SplitReader:
    """The work of one read task.

    Attributes:
        columns: The columns to read from the topic.
        schema: The schema of the output, in which the columns may have other names.
        table_rows: The number of rows in each table.
        latest: The only records to return, or None for all.
        task_id: An id that is the same in all attempts of the task. Each execution of a dataset has new tasks.
    """

    offsets: TopicRange
    records: int
    columns: list[str]
    schema: pa.Schema
    table_rows: int
    options: _ReadOptions
    latest: LatestOffsets | None = None
    task_id: bytes = field(default_factory=lambda: uuid.uuid4().bytes)

    def read(self) -> Iterator[pa.Table]:
        try:
            yield from self._read_tables()
        except Exception as error:
            if private.is_first_attempt():
                raise
            log.error("Failed to retry the read of %r: %s", self.offsets, error)
            raise _RetryFailed(error) from error

    def _read_tables(self) -> Iterator[pa.Table]:
        if not self.records:
            yield pa.Table.from_batches([], self.schema)
            return
        if not self.columns:
            yield pa.table({_STUB_COLUMN: pa.nulls(self.records)})
            return
        names = self.options.metadata_columns
        columns = [*self.columns, *(name for name in (names.partition, names.offset) if name not in self.columns)]
        if self.latest is not None:
            with closing(self._read_latest(self.latest, columns)) as tables:
                for table in rebatch(tables, self.table_rows):
                    yield with_schema(table, self.schema)
            return
        with closing(RangeReader(self.options.connection, self.options.on_missing)) as reader:
            tables = reader.read(self.offsets, columns)
            if self.options.journal is None:
                selected = (table.select(self.columns) for table in self._require_all_offsets(tables))
                checked = rebatch(selected, self.table_rows)
            else:
                checked = self._require_earlier_result(rebatch(tables, self.table_rows))
            for table in checked:
                yield with_schema(table.select(self.columns), self.schema)

    def _read_latest(self, latest: LatestOffsets, columns: list[str]) -> Generator[pa.Table]:
        """Yields the latest records. The others may be tombstones or undecodable, which must not end the read."""
        options = self.options
        names = options.metadata_columns
        connection = options.connection
        checks_values = options.is_decoded and connection.get("on_bad_value") != "rescue"
        if checks_values:
            connection = {**connection, "on_bad_value": "rescue"}
        needed = [*columns, *[names.tombstone] * options.has_columns, *[names.rescued_error] * checks_values]
        with closing(RangeReader(connection, "earliest")) as reader:
            tables = map(_with_storage_types, reader.read(self.offsets, list(dict.fromkeys(needed))))
            for table in latest.select(tables, names.partition, names.offset):
                if checks_values and table[names.rescued_error].null_count < table.num_rows:
                    self._raise_decoding_error(table.filter(table[names.rescued_error].is_valid()))
                yield table.select(self.columns)

    def _raise_decoding_error(self, rescued: pa.Table) -> NoReturn:
        """Reads the first of some rescued records with the user's settings, which raises `UndecodableValue`."""
        names = self.options.metadata_columns
        partition, offset = (rescued[name][0].as_py() for name in (names.partition, names.offset))
        with closing(RangeReader(self.options.connection)) as reader:
            list(reader.read(self.offsets.part([Slice(partition, offset, offset + 1)])))
        raise self._range_changed()

    def _require_all_offsets(self, tables: Iterator[pa.Table]) -> Iterator[pa.Table]:
        """Yields the tables of a `RangeReader`, and raises `RangeChanged` at the first offset without a record."""
        names = self.options.metadata_columns
        for partition, start, end in self.offsets:
            while start < end:
                table = next(tables, None)
                if table is None or table[names.partition][0].as_py() != partition:
                    raise self._range_changed()
                start += table.num_rows
                if start > end or table[names.offset][-1].as_py() != start - 1:
                    raise self._range_changed()
                yield table

    def _require_earlier_result(self, tables: Iterator[pa.Table]) -> Iterator[pa.Table]:
        """Yields the tables, and raises `RangeChanged` before one that differs from an earlier attempt's."""
        names = self.options.metadata_columns
        # The final None represents the end, so an attempt also fails if it has more or fewer tables than another.
        for index, table in enumerate(chain(tables, [None])):
            digest = hashlib.blake2b(digest_size=8)
            if table is not None:
                digest.update(table[names.partition].to_numpy())
                digest.update(table[names.offset].to_numpy())
            if not ray.get(self.options.journal.record.remote(self.task_id, index, digest.digest())):
                raise self._range_changed()
            if table is not None:
                yield table

    def _range_changed(self) -> RangeChanged:
        return RangeChanged(
            f"Compaction or retention removed records from {self.offsets!r} while it was being read, so a retry of the "
            "read task cannot repeat its rows. Call read_topic again. To prevent this, raise the topic's "
            "min.compaction.lag.ms or retention.ms for the duration of the job."
        )


class _RetryFailed(BaseException):
    """Carries the error of a retried task to the driver, where it is unpickled as that error.

    Ray stores an `Exception` as the task's next output. If an earlier attempt has already delivered that output, Ray
    discards the error, and the dataset ends early without one. Any other `BaseException` fails the task as a whole.
    This does not work if Ray Data has fused the read with an asynchronous function, so the task also logs the error.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, (self.args, 0)


def _get_journal() -> Any:
    """Returns the actor that compares the attempts of read tasks.

    The datasets of a process share one actor, except through Ray Client. Ray stops it when they have been released.
    """

    # Ray pickles a local class by value, so the actor's process does not have to import Ray Data.
    class ReadJournal:
        def __init__(self) -> None:
            self._digests: dict[bytes, list[bytes]] = {}

        def record(self, task_id: bytes, index: int, digest: bytes) -> bool:
            """Stores the digest of a task's table. Returns False if an earlier attempt has stored another one."""
            digests = self._digests.setdefault(task_id, [])
            if index == len(digests):
                digests.append(digest)
            return digests[index] == digest

    # The actor ends with the driver anyway, so it runs on the driver's node. For Ray Client, that is the head node.
    actor_class: Any = ray.remote(num_cpus=0)(ReadJournal)
    if private.uses_ray_client():
        return actor_class.options(resources={HEAD_RESOURCE: 0.001}).remote()
    context = ray.get_runtime_context()
    node_id = context.get_node_id()
    job_id = context.get_job_id()
    journal = _journals.get((node_id, job_id))
    if journal is None:
        journal = _journals[node_id, job_id] = actor_class.options(label_selector={"ray.io/node-id": node_id}).remote()
    return journal


def _with_storage_types(table: pa.Table) -> pa.Table:
    columns = map(column_to_storage, table.columns, map(ColumnType, table.schema))
    return pa.Table.from_arrays(list(columns), table.column_names)


def with_schema(table: pa.Table, schema: pa.Schema) -> pa.Table:
    """Gives a table the names and the types that the driver has chosen, and a size that depends only on its values.

    The worker may have other extension types registered than the driver. The chunks differ between the attempts of a
    task, because they depend on where the records were stored, and on which of them were decoded together. Only
    bitmaps, dictionaries and views make the size depend on the chunks, so other columns are not copied.
    """
    # `copy_unsafe_slices` would divide every column at the chunks of all others.
    shares_chunks = any(map(has_nested_fixed_lists, schema.types))
    columns = []
    for column, given, wanted in zip(table.columns, table.schema, map(ColumnType, schema), strict=True):
        stored = column_to_storage(column, ColumnType(given))
        depends_on_chunks = shares_chunks or wanted.has_encoded_values or any(map(has_bitmap, stored.chunks))
        columns.append(to_declared(normalize(stored) if depends_on_chunks else stored, wanted))
    return copy_unsafe_slices(pa.Table.from_arrays(columns, schema=allowing_nulls(schema, columns)))


def rebatch(tables: Iterable[pa.Table], rows: int) -> Iterator[pa.Table]:
    """Yields tables of exactly `rows` rows, and a last one that may be shorter. It copies no columns.

    Ray Data forms blocks by the sizes of the tables, so those sizes must be the same in every attempt of a task.
    """
    buffered: list[pa.Table] = []
    count = 0
    for table in tables:
        buffered.append(table)
        count += table.num_rows
        if count < rows:
            continue
        joined = concat_tables(buffered)
        for start in range(0, count - rows + 1, rows):
            yield joined.slice(start, rows)
        buffered = [joined.slice(count - count % rows)]
        count = count % rows
    if count:
        yield concat_tables(buffered)
