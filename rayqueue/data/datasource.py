"""Topics as Ray Data sources: `read_topic`, and the `Datasource` behind it."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa
import ray
import ray.data
from ray.data.block import BlockMetadata
from ray.data.datasource import Datasource, ReadTask
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayqueue.client.arguments import column_names
from rayqueue.client.tables import TopicLayout
from rayqueue.config.clients import AdminConfig, ConsumerConfig
from rayqueue.data.blocks import even, rows_of
from rayqueue.data.columns import dataset_schema, row_bytes
from rayqueue.data.connection import Connection, MetadataClient, connected
from rayqueue.data.measuring import measure
from rayqueue.data.placement import ANYWHERE, place, replica_nodes
from rayqueue.data.positions import Positions, resolve
from rayqueue.data.reading import OnMissing, check_on_missing, check_same_topic, read_range
from rayqueue.data.splitting import Measured, Part, parts_of, split
from rayqueue.data.topic_range import TopicRange
from rayqueue.errors import ConfigError
from rayqueue.protocol.controller import TopicInfo

# They differ from version to version.
READ_ARGUMENTS = frozenset(inspect.signature(ray.data.read_datasource).parameters) - {"datasource", "read_args"}
# Before there were preferences of nodes, there were hard places only.
PREFERENCES = "fallback_strategy" in READ_ARGUMENTS
# Ray Data's name for a column of nulls, which takes no memory: a table without columns would lose its number of rows.
ROWS_ONLY = "__bsp_stub"


def read_topic(
    topic: str | TopicRange,
    start_offset: Positions = "earliest",
    end_offset: Positions = "latest",
    columns: Sequence[str] | None = None,
    *,
    group_id: str | None = None,
    on_missing: OnMissing = "error",
    override_num_blocks: int | None = None,
    concurrency: int | None = None,
    **options: Any,
) -> ray.data.Dataset:
    """Creates a Ray dataset from a range of a topic.

    The range is resolved to offsets during this call. The dataset therefore has the same rows every time it executes,
    and does not include records that arrive later. `count()`, `schema()` and `size_bytes()` do not start any tasks.
    Read tasks prefer nodes that have a replica, where they memory-map the segment files.

    Args:
        topic: The name of a topic, or a `TopicRange`.
        start_offset: The first record to read. See `topic_range` for the accepted values.
        end_offset: The first record not to read. See `topic_range` for the accepted values.
        columns: The columns to return, in this order. Other columns are not decoded. The default for a typed topic is
            `topic`, `partition`, `offset`, `timestamp` and the topic's columns. The default for an untyped topic is the
            columns of `ray.data.read_kafka`.
        group_id: The consumer group that the position `"committed"` refers to.
        on_missing: What to do if retention has deleted part of the range. `"error"` raises `OffsetOutOfRange`, and
            `"earliest"` skips the deleted records.
        override_num_blocks: The number of read tasks. By default each task reads at least 32 MB.
        concurrency: The maximum number of concurrent read tasks.
        **options: Options of `ray.data.read_datasource`, such as `num_cpus` and `label_selector`, and consumer
            settings, such as `cluster` and `token`. Your own placement options replace the preference for replica
            nodes.

    Raises:
        UnknownTopicOrPartition: The topic or a partition does not exist, or the `TopicRange` belongs to a deleted
            topic.
        SchemaMismatch: The topic does not have one of the requested columns.
        OffsetOutOfRange: Part of the range was deleted or has not been written yet.
        ConfigError: A position or a setting is invalid.
    """
    if not ray.is_initialized():
        ray.init()  # as every `ray.data.read_...` does
    check_on_missing(on_missing)
    names = column_names(columns)
    for_ray = {name: options.pop(name) for name in list(options) if name in READ_ARGUMENTS}
    common = {name: options.pop(name) for name in list(options) if AdminConfig.find(name)}
    with connected(common) as (client, connection):
        connection.update(options)
        ConsumerConfig.parse(connection)
        info = client.topic(topic.topic if isinstance(topic, TopicRange) else topic, refresh=True)
        if isinstance(topic, TopicRange):
            if (start_offset, end_offset, group_id) != ("earliest", "latest", None):
                raise ConfigError(
                    "A TopicRange already specifies the offsets. Omit start_offset, end_offset and group_id."
                )
            check_same_topic(topic, info.topic_id)
            wanted = topic
        else:
            wanted = resolve(client, connection, info, start_offset, end_offset, group_id, on_missing)
        layout = TopicLayout(info)
        schema = dataset_schema(layout, names)
        contents = measure(client, wanted, layout.log_schema, on_missing)
        placed = {ANYWHERE: contents.measured}
        if not (for_ray.get("label_selector") or "scheduling_strategy" in (for_ray.get("ray_remote_args") or {})):
            placed = _placed(client, info, contents.measured)
    sources = {
        node: TopicDatasource(wanted, measured, connection, schema, contents.widths, on_missing)
        for node, measured in placed.items()
    }
    return _union(sources, override_num_blocks, concurrency, for_ray)


def _placed(client: MetadataClient, info: TopicInfo, measured: Sequence[Measured]) -> dict[str, list[Measured]]:
    alive = {node["NodeID"] for node in ray.nodes() if node["Alive"]}
    found = place(measured, replica_nodes(info.partitions, client.metadata.brokers, alive), alive)
    if len(found) == 1 and not PREFERENCES:  # Ray Data would have all that follows done on that node, too
        return {ANYWHERE: list(measured)}
    return found


class TopicDatasource(Datasource):  # type: ignore[misc]
    """Offsets of a topic, as Ray Data reads them.

    Args:
        wanted: the range. measured: its intervals, or those of them that are read here.
        connection: settings of the tasks' consumers.
        schema: of the blocks. widths: see `measuring.Contents`.
    """

    def __init__(
        self,
        wanted: TopicRange,
        measured: Sequence[Measured],
        connection: Connection,
        schema: pa.Schema,
        widths: Mapping[str, float],
        on_missing: OnMissing,
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._wanted, self._measured, self._connection = wanted, measured, connection
        self._schema, self._widths, self._on_missing = schema, widths, on_missing
        # What Ray Data wants of the schema, {column: its name in the blocks}; None: all of it.
        self._projection_map: dict[str, str] | None = None

    @property
    def records(self) -> int:
        """How many there are."""
        return sum(int(one.records[-1]) for one in self._measured)

    def estimate_inmemory_data_size(self) -> int:
        return self._memory(self.records)

    def supports_projection_pushdown(self) -> bool:
        return hasattr(Datasource, "get_projection_map")  # before Ray 2.52 it was done in other ways

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: Any = None
    ) -> list[ReadTask]:
        nothing = Part(TopicRange(self._wanted.topic, {}), 0, 0)
        parts = split(self._wanted, self._measured, parallelism) or [nothing]  # the schema is known by its task
        return [self._task(part, per_task_row_limit) for part in parts]

    def _columns(self) -> dict[str, str]:
        return {name: name for name in self._schema.names} if self._projection_map is None else self._projection_map

    def _memory(self, records: int) -> int:
        # Ray Data takes no bytes for no rows.
        return max(min(1, records), round(records * row_bytes(self._wanted.topic, list(self._columns()), self._widths)))

    def _task(self, part: Part, row_limit: int | None) -> ReadTask:
        columns = self._columns()
        schema = pa.schema([self._schema.field(name).with_name(new) for name, new in columns.items()])
        rows = rows_of(row_bytes(self._wanted.topic, list(columns), self._widths))
        rows = rows if row_limit is None else max(1, min(rows, row_limit))
        read = _reader(part, self._connection, columns, schema, self._on_missing, rows)
        files = tuple(f"rayqueue://{part.wanted.topic}/{partition}" for partition in part.wanted.intervals)
        size = self._memory(part.records)
        metadata = BlockMetadata(num_rows=part.records, size_bytes=size, input_files=files, exec_stats=None)
        return ReadTask(read, metadata, schema, row_limit)


def _reader(
    part: Part,
    connection: Connection,
    columns: Mapping[str, str],
    schema: pa.Schema,
    on_missing: OnMissing,
    rows: int,
) -> Callable[[], Iterator[pa.Table]]:
    """What a task runs. It holds nothing but what it needs: it is pickled for each task. rows: of each table."""

    def read_topic() -> Iterator[pa.Table]:
        if not part.records:
            yield pa.Table.from_batches([], schema)
        elif not columns:
            yield pa.table({ROWS_ONLY: pa.nulls(part.records)})
        else:
            for table in even(read_range(part.wanted, connection, list(columns), on_missing=on_missing), rows):
                yield table.rename_columns(schema.names)

    return read_topic


def _preferring(node: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """What has tasks run on a node while it is there."""
    if PREFERENCES:
        return {"label_selector": {"ray.io/node-id": node}, "fallback_strategy": [{"label_selector": {}}]}
    there = NodeAffinitySchedulingStrategy(node, soft=True)
    return {"ray_remote_args": {**(options.get("ray_remote_args") or {}), "scheduling_strategy": there}}


def _union(
    sources: Mapping[str, TopicDatasource],
    override_num_blocks: int | None,
    concurrency: int | None,
    options: Mapping[str, Any],
) -> ray.data.Dataset:
    """One dataset of what is read on each node: Ray Data gives all tasks of one read the same place."""

    def shared(number: int | None) -> int | None:
        return None if number is None else -(-number // len(sources))

    cpus = -(-int(ray.cluster_resources().get("CPU", 1)) // len(sources))
    datasets = []
    for node, source in sources.items():
        datasets.append(
            ray.data.read_datasource(
                source,
                override_num_blocks=shared(override_num_blocks) or parts_of(source.estimate_inmemory_data_size(), cpus),
                concurrency=shared(concurrency),
                **{**options, **({} if node == ANYWHERE else _preferring(node, options))},
            )
        )
    if len(datasets) == 1:
        return datasets[0]
    whole = datasets[0].union(*datasets[1:])
    # Of a union Ray Data infers neither: without this, where it keeps them elsewhere, `count` runs the reads.
    cache: Any = getattr(whole, "_cache", None)
    plan: Any = getattr(whole, "_logical_plan", None)
    if plan is not None and hasattr(cache, "set_num_rows") and hasattr(cache, "set_size_bytes"):
        cache.set_num_rows(plan.dag, sum(source.records for source in sources.values()))
        cache.set_size_bytes(plan.dag, sum(source.estimate_inmemory_data_size() for source in sources.values()))
    return whole
