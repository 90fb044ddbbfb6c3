"""`apply_stage`, which runs the function of a stage with a worker's code, but without Ray or a cluster."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.admin.descriptions import NewTopic
from rayqueue.client.admin.topics import topic_spec
from rayqueue.client.arguments import column_names, positive_int
from rayqueue.client.conversion.batch_formats import BATCH_CONVERTERS, BatchFormat, parse_batch_format
from rayqueue.client.conversion.dict_columns import as_columns
from rayqueue.client.conversion.tables import PartitionRows, TableBuilder, TopicLayout
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.format.log.projection import projection
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.errors import SchemaMismatch, StageFailed
from rayqueue.pipelines.stages.inputs.tombstones import choose_policy
from rayqueue.pipelines.stages.inputs.topic_columns import TopicColumns
from rayqueue.pipelines.stages.records import Batch, Records
from rayqueue.pipelines.stages.spec import StageSpec, positional_arguments
from rayqueue.pipelines.stages.worker.function import OnEnd, UserFunction
from rayqueue.pipelines.stages.worker.results import InvalidResult, ResultBuilder
from rayqueue.types import TIMESTAMP_CREATE_TIME


def apply_stage(
    fn: Callable[..., Any],
    rows: Any,
    *,
    source_schema: Any = None,
    target_schema: Any = None,
    target_key_column: str | None = None,
    target_config: Mapping[str, Any] | None = None,
    batch_size: int = 1024,
    batch_format: BatchFormat = "pyarrow",
    columns: Sequence[str] | None = None,
    keep_key_and_headers: bool = False,
    fn_args: Iterable[Any] = (),
    fn_kwargs: Mapping[str, Any] | None = None,
    fn_constructor_args: Iterable[Any] = (),
    fn_constructor_kwargs: Mapping[str, Any] | None = None,
) -> pa.Table:
    """Applies the function of a stage with at most one target to some rows, without Ray or a cluster.

    It converts the batches and checks the results as a worker does. It retries nothing, and raises the first exception
    of the function. The arguments that are not listed here are those of `map_topic`.

    Args:
        fn: The function or the class, which can be `async`.
        rows: The records of one partition, as a list of dicts, a dict of columns, a table or a DataFrame. Tombstones
            are skipped unless `columns` includes `"tombstone"`.
        source_schema: The schema of the input topic, as for `create_topic`. By default, Arrow infers it from the rows.
        target_schema: The schema of the target. Omit it for an untyped target or a sink.
        target_key_column: The key column of the target.
        target_config: The settings of the target, such as `cleanup.policy`.

    Returns:
        The results with the columns of the target, as a consumer would read them.

    Raises:
        StageFailed: A result has the wrong form or the wrong columns, which would stop the stage.
        RayQueueError: The target would reject a row, or `rows` does not fit `source_schema`.
    """
    spec = StageSpec(
        fn=fn,
        source="source",
        targets=("target",),
        group_id="test",
        batch_size=positive_int(batch_size, "batch_size"),
        batch_format=parse_batch_format(batch_format),
        columns=column_names(columns),
        keep_key_and_headers=keep_key_and_headers,
        on_tombstone="skip",
        fn_args=positional_arguments(fn_args, "fn_args"),
        fn_kwargs=dict(fn_kwargs or {}),
        fn_constructor_args=positional_arguments(fn_constructor_args, "fn_constructor_args"),
        fn_constructor_kwargs=dict(fn_constructor_kwargs or {}),
    )
    source = _LocalTopic(NewTopic("source", schema=_infer_schema(rows) if source_schema is None else source_schema))
    target = _LocalTopic(NewTopic("target", schema=target_schema, key_column=target_key_column, config=target_config))
    records = _as_records(spec, source, rows)
    results = []
    with closing(UserFunction(spec)) as function:
        _run(function, lambda on_end: on_end(function.construct()))
        for start in range(0, len(records), spec.batch_size):
            batch = Batch.of([records.slice(start, min(start + spec.batch_size, len(records)))])
            builder = ResultBuilder(spec, target, batch, forwards_tombstones=False)
            if builder.table.num_rows:
                argument = BATCH_CONVERTERS[spec.batch_format](builder.table)
                try:
                    _run(function, partial(function.invoke, argument, builder.add))
                    results += [result.rows for result in builder.finish()]
                except InvalidResult as error:
                    raise StageFailed(f"The function's result does not fit the stage. {error}") from error
    return target.read(results, tuple(target.layout.value_columns))


class _LocalTopic:
    """A topic that exists only as its metadata. It implements `Targets`."""

    def __init__(self, topic: NewTopic) -> None:
        spec = topic_spec(topic)
        info = TopicInfo(spec.name, b"", SchemaDefinition(spec.schema, spec.key_column), spec.configs, [])
        self.topic = ProducerTopic(info, ProducerConfig.parse({}))
        self.layout = TopicLayout(info, allow_pickle=True)  # All values come from the caller.

    def find_target(self, name: str) -> ProducerTopic:
        return self.topic

    def find_target_columns(self, name: str, wanted: Collection[str]) -> Collection[str]:
        return self.topic.schema.declared

    def convert_result(self, target: ProducerTopic, table: Any, inherited: pa.Table | None) -> pa.RecordBatch:
        rows = target.convert_table(table, None, inherited)
        target.check_rows(rows)
        return rows

    def read(self, batches: list[pa.RecordBatch], columns: tuple[str, ...] | None) -> pa.Table:
        """Returns the table that a consumer builds from stored batches."""
        schema = self.topic.schema
        selection = self.layout.project(columns)
        pieces = []
        for batch in batches:
            if batch.num_rows:
                selected = projection(schema, schema.attributes_of(batch), schema, selection.stored).apply(batch)
                pieces.append(PartitionRows(self.layout, 0, TIMESTAMP_CREATE_TIME, [selected], range(batch.num_rows)))
        return TableBuilder().build(pieces, columns) if pieces else selection.schema.empty_table()


def _infer_schema(rows: Any) -> pa.Schema:
    try:
        return pa.schema(pa.array(rows).type) if isinstance(rows, list | tuple) else pa.table(rows).schema
    except (pa.ArrowException, TypeError, ValueError) as error:
        raise SchemaMismatch(f"Arrow cannot infer the schema of the rows: {error}. Pass source_schema.") from error


def _as_records(spec: StageSpec, source: _LocalTopic, rows: Any) -> Records:
    info = source.topic.info
    columns = TopicColumns(spec, info, choose_policy(spec, info, []), lambda _: False)
    table = source.read([source.topic.convert_table(as_columns(rows))], columns.selected)
    return columns.records(table, 0, info.name, np.arange(table.num_rows))


def _run(function: UserFunction, job: Callable[[OnEnd], None]) -> None:
    """Runs a job on the function's thread, and raises the exception that the job passes to its argument."""
    outcome: Future[BaseException | None] = Future()
    function.submit(partial(job, outcome.set_result))
    if (error := outcome.result()) is not None:
        raise error
