"""The Ray Data datasink that implements `write_topic`."""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import tee
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa
import ray
from ray.data import Dataset, Datasink
from ray.data.block import Block, BlockAccessor
from ray.exceptions import RayTaskError

from rayqueue.client.conversion.local_time import local_zone
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.client.conversion.time_zones import TimeOrigin
from rayqueue.client.producer.expiry import ExpiryWarnings
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.config.names import check_no_address
from rayqueue.common.format.schema.log_schema import KAFKA_COLUMNS
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import INIT_PRODUCER_ID, TopicInfo
from rayqueue.common.protocol.replica import LATEST_TIMESTAMP
from rayqueue.common.protocol.transactions import AddWriterRequest
from rayqueue.common.ray.environments import HEAD_RESOURCE
from rayqueue.common.ray.private import copy_with_own_context, operators_with_retry_lists, uses_ray_client
from rayqueue.common.util.error_text import causes
from rayqueue.errors import CommitOutcomeUnknown, ConfigError, RayQueueError, SchemaMismatch, WriteFailed
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.datasets.ray_options import (
    check_retries,
    check_write,
    has_changes,
    take_task_options,
    zoned_columns,
)
from rayqueue.pipelines.datasets.transaction import TransactionPlan, WriteTransaction
from rayqueue.pipelines.datasets.writer import (
    STRIPE_ROWS,
    RowWriter,
    TopicWrite,
    WriteTarget,
    find_written,
    task_producer_id,
    without_columns,
)

if TYPE_CHECKING:
    from ray.data.datasource.datasink import WriteResult

log = logging.getLogger("rayqueue.data")

# The line of a traceback that follows the frames, and has the type and the message of an exception.
_EXCEPTION_LINE = re.compile(r"^[A-Za-z_][\w.]*(: .*)?$", re.MULTILINE)


def write_dataset(
    dataset: Dataset,
    topic: str,
    key_column: str | None,
    plan: TransactionPlan | None,
    producer_config: Mapping[str, Any] | None,
    options: Mapping[str, Any],
    settings: Mapping[str, Any],
    keep_partitions: bool | None = False,
    omitted: frozenset[str] = frozenset(),
    expiry_warnings: ExpiryWarnings | None = None,
) -> TopicWrite:
    """Implements `write_topic` and `TopicStream.write`.

    `options` contains `ray_remote_args` and `concurrency`, and `omitted` names columns that are not written. A
    stream passes the same `expiry_warnings` for all its datasets, so that it warns only once.
    """
    if not isinstance(dataset, Dataset):
        raise ConfigError(
            f"write_topic takes a ray.data.Dataset, not {type(dataset).__name__}. Use Producer.produce_batch for "
            "tables and lists."
        )
    check_no_address(topic)
    check_write(dataset.context, is_atomic=plan is not None)
    check_retries(dataset.context, operators_with_retry_lists(dataset))
    options = _write_arguments(**options)
    schema = _known_schema(dataset)
    if keep_partitions is None:
        keep_partitions = key_column is None and schema is not None and _is_from_kafka(schema)
    if keep_partitions:
        dataset, options = _in_order(dataset, options, "Omit concurrency, or pass keep_partitions=False.")
    with connect(settings) as (client, connection):
        info = client.topic(topic, refresh=True)
        if not keep_partitions and has_changes(dataset) and TopicLayout(info).is_compacted:
            # An old version of a key would otherwise be written after its new version or its tombstone.
            dataset, options = _in_order(dataset, options, "Omit concurrency to copy a compacted topic.")
        target = WriteTarget.of(info, connection, key_column, producer_config, keep_partitions, _time_origin(dataset))
        if schema is not None:
            _check_schema(pa.schema(field for field in schema if field.name not in omitted), info, target)
        write_id = client.run(client.metadata.call_broker(INIT_PRODUCER_ID, Empty())).producer_id
        starts = client.list_offsets(topic, dict.fromkeys(range(len(info.partitions)), LATEST_TIMESTAMP))
        create_sink = partial(TopicDatasink, target, omitted, write_id, schema_version=info.schema.version)
        lookup = f"rayqueue.written_by({topic!r}, {write_id})"
        log.info("Started write %d to topic %s", write_id, topic)
        try:
            if plan is None:
                results = _execute(dataset, create_sink(None), options)
            else:
                transaction = WriteTransaction(target, plan, write_id)
                with transaction:
                    results = _execute(dataset, create_sink(transaction.begin()), options)
                    transaction.commit([result.producer_id for result in results])
        except CommitOutcomeUnknown:
            raise
        except Exception as error:
            advice = "None of its rows is committed" if plan else f"To find its records, call {lookup}"
            message = f"Write {write_id} to topic {topic!r} failed: {_describe_cause(error)}. {advice}."
            failure = _write_failure(message, error)
            failure.write_id = write_id
            raise failure from error
        expiry_warnings = expiry_warnings or ExpiryWarnings()
        for result in results:
            if result.expiry_warning:
                expiry_warnings.add(topic, result.expiry_warning)
        try:
            written = find_written(client, info, write_id, starts)
        except RayQueueError as error:
            raise RayQueueError(
                f"Write {write_id} to topic {topic!r} is complete, but the lookup of its offsets failed: "
                f"{_describe_cause(error)}. Do not write the rows again. To get their offsets, call {lookup}."
            ) from error
        return TopicWrite(write_id, sum(result.rows for result in results), written)


def _write_arguments(ray_remote_args: Mapping[str, Any] | None, concurrency: int | None) -> dict[str, Any]:
    """Returns the arguments of `write_datasink`, whose options differ between versions of Ray."""
    parameters = inspect.signature(Dataset.write_datasink).parameters.keys() - {"self", "datasink", "concurrency"}
    return {**take_task_options({"ray_remote_args": ray_remote_args}, parameters), "concurrency": concurrency}


def _execute(dataset: Dataset, sink: TopicDatasink, options: Mapping[str, Any]) -> list[TaskResult]:
    """Executes the write and returns the results of its tasks. Through Ray Client, a task on the head node does it."""
    if not uses_ray_client():
        dataset.write_datasink(sink, **options)
        return sink.results
    # A second execution could divide the rows among the tasks differently, so Ray must not retry this task.
    remote: Any = ray.remote(num_cpus=0, max_retries=0, resources={HEAD_RESOURCE: 0.001})(_execute)
    task = remote.remote(dataset, sink, options)
    try:
        return ray.get(task)
    except KeyboardInterrupt:
        ray.cancel(task)
        raise


def _known_schema(dataset: Dataset) -> pa.Schema | None:
    """Returns the Arrow schema of a dataset if Ray knows it without executing the dataset."""
    schema = getattr(dataset.schema(fetch_if_missing=False), "base_schema", None)
    return schema if isinstance(schema, pa.Schema) and schema.names else None


def _time_origin(dataset: Dataset) -> TimeOrigin:
    """Returns the driver's zone, and the columns that have had a zone.

    In `map`, `flat_map` and NumPy batches, Ray Data converts a time to UTC and removes its zone.
    """
    return TimeOrigin(zoned_columns(dataset), local_zone())


def _is_from_kafka(schema: pa.Schema) -> bool:
    """Returns whether a schema is that of `ray.data.read_kafka`. `read_topic` differs in the type of `timestamp`."""
    return set(schema.names) == set(KAFKA_COLUMNS) and pa.types.is_integer(schema.field("timestamp").type)


def _in_order(dataset: Dataset, options: Mapping[str, Any], advice: str) -> tuple[Dataset, Mapping[str, Any]]:
    """Returns a dataset and options with which the blocks are written one after another.

    Ray Data divides the rows of one input partition into several blocks, which concurrent tasks would interleave.
    """
    if options["concurrency"] not in (None, 1):
        raise ConfigError(f"Concurrent tasks cannot keep the order of a partition. {advice}")
    copy = copy_with_own_context(dataset)  # The caller's dataset keeps its execution options.
    ordered = dataset if copy is None else copy
    ordered.context.execution_options.preserve_order = True
    return ordered, {**options, "concurrency": 1}


def _check_schema(schema: pa.Schema, info: TopicInfo, target: WriteTarget) -> None:
    """Raises `SchemaMismatch` if a dataset has other columns than the topic. Their values decide whether they fit.

    `Datasink.on_write_start` cannot do this. If Ray Data fuses the write with earlier operators, that method receives
    the schema of their input.
    """
    topic = ProducerTopic(info, ProducerConfig.parse(target.connection))
    target.convert(topic, pa.Table.from_batches([], schema))


class RejectedWrite(WriteFailed, SchemaMismatch):
    """A write has failed because its rows do not fit the topic."""


def _write_failure(message: str, error: BaseException) -> WriteFailed:
    """Returns the exception for a failed job. After a rejected value, it is also a `SchemaMismatch`."""
    for cause in causes(error):
        if isinstance(cause, SchemaMismatch) and not isinstance(cause, RayTaskError):
            return RejectedWrite(message, has_wrong_columns=cause.has_wrong_columns, field=cause.field)
    return WriteFailed(message)


def _describe_cause(error: BaseException) -> str:
    """Returns the message of the innermost rayqueue error, or else that of the user's function.

    The messages of Ray's errors are whole tracebacks. Only their text contains the exception of the user's function.
    """
    original = _EXCEPTION_LINE.search(str(error)) if isinstance(error, RayTaskError) else None
    description = original[0].rstrip(".") if original else f"see the {type(error).__name__} that caused this"
    for cause in causes(error):
        if isinstance(cause, RayQueueError):
            description = f"{type(cause).__name__}: {cause}".rstrip(".")
    return description


class TaskResult(NamedTuple):
    """The producer id under which a run of a task has written its rows, their number, and its `expiry_warning`."""

    producer_id: int
    rows: int
    expiry_warning: str


class TopicDatasink(Datasink[TaskResult]):
    """The datasink for one call of `write_topic`.

    Args:
        target: The topic.
        omitted: The names of the columns that are not written.
        write_id: The id of the write.
        transaction: The transaction that the tasks join, or None.
        schema_version: The version of the topic's schema when the write started.

    Attributes:
        results: The result of the successful run of each task, once the write is complete.
    """

    def __init__(
        self,
        target: WriteTarget,
        omitted: frozenset[str],
        write_id: int,
        transaction: AddWriterRequest | None,
        schema_version: int,
    ) -> None:
        self._schema_version = schema_version
        self._target = target
        self._omitted = omitted
        self._write_id = write_id
        self._transaction = transaction
        self.results: list[TaskResult] = []

    def get_name(self) -> str:
        return f"topic {self._target.topic}"

    def write(self, blocks: Iterable[Block], ctx: Any) -> TaskResult:
        """Writes the rows of one task."""

        def tables() -> Iterator[Any]:
            # Each attempt of the writer starts at the first block. Keeping the blocks costs no memory, because Ray
            # Data also keeps them until the task ends.
            nonlocal blocks
            blocks, current = tee(blocks)
            for block in map(BlockAccessor.for_block, current):
                if not block.num_rows():  # An empty block may have other columns.
                    continue
                # Slicing lets the writer send the first rows while it converts the next ones. A DataFrame stays one,
                # because Ray Data's conversion to Arrow would drop its index.
                table = without_columns(block.to_block(), self._omitted)
                rows = getattr(table, "iloc", table)
                for start in range(0, len(table), STRIPE_ROWS):
                    yield rows[start : start + STRIPE_ROWS]

        with RowWriter(self._target, self._schema_version) as writer:
            if self._transaction is None:
                producer_id = task_producer_id(self._write_id, ctx.task_idx)
            else:
                producer_id = writer.join(self._transaction)
            rows = writer.write(producer_id, tables)
            return TaskResult(producer_id, rows, writer.expiry_warning)

    def on_write_complete(self, write_result: WriteResult[TaskResult]) -> None:
        self.results = list(write_result.write_returns)
