"""`write_topic`: a dataset into a topic, each row once, whatever is retried."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from ray.data import DataContext, Dataset, Datasink
from ray.data.block import BlockAccessor

from rayqueue.client.accumulator import ProducerTopic
from rayqueue.config.clients import ProducerConfig
from rayqueue.data.connection import connected
from rayqueue.data.python_columns import typed_again
from rayqueue.data.routing import STRIPE_ROWS
from rayqueue.data.write_ids import producers_of, task_producer
from rayqueue.data.writing import WriteTarget, write_rows
from rayqueue.data.written import TopicWrite, find_written
from rayqueue.errors import ConfigError, RayQueueError, WriteFailed
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import INIT_PRODUCER_ID, TopicInfo
from rayqueue.protocol.replica import LATEST_TIMESTAMP
from rayqueue.protocol.schemas import deserialize_schema

if TYPE_CHECKING:
    from ray.data._internal.execution.interfaces import TaskContext
    from ray.data.block import Block
    from ray.data.datasource.datasink import WriteResult

log = logging.getLogger("rayqueue.data")


def write_topic(
    dataset: Dataset,
    topic: str,
    key_column: str | None = None,
    *,
    producer_config: Mapping[str, Any] | None = None,
    ray_remote_args: dict[str, Any] | None = None,
    concurrency: int | None = None,
    **settings: Any,
) -> TopicWrite:
    """Writes the rows of a Ray dataset to a topic.

    Each row is written exactly once, even if Ray retries a task. This requires that a retried task produces the same
    rows in the same order. Rows with a key go to the key's partition, in the order of their task. Rows without a key
    are spread over all partitions.

    Args:
        dataset: The dataset. Its columns must be those that `Producer.produce_batch` expects.
        topic: The name of the topic.
        key_column: For an untyped topic, the column to use as the key instead of `key`.
        producer_config: Settings for the tasks' producers, such as `{"compression.type": "zstd"}`.
        ray_remote_args: Options for the write tasks, as in `ray.data.Dataset.write_datasink`.
        concurrency: The maximum number of concurrent write tasks.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Returns:
        The id of the write, and the number and the offsets of the records.

    Raises:
        UnknownTopicOrPartition: The topic does not exist.
        SchemaMismatch: The dataset's schema does not match the topic. If the schema is not known in advance, the tasks
            detect the mismatch and the call raises `WriteFailed`.
        WriteFailed: The job failed. Pass the exception's `write_id` to `written_by` to find the records that were
            written.
    """
    if not isinstance(dataset, Dataset):
        raise ConfigError(
            f"write_topic takes a ray.data.Dataset, not {type(dataset).__name__}. Use Producer.produce_batch for "
            "tables and lists."
        )
    if getattr(DataContext.get_current(), "enable_ray_data_reconstruction", False):
        raise ConfigError(
            "write_topic cannot prevent duplicates when enable_ray_data_reconstruction is set. Use Ray Core's "
            "lineage reconstruction for this job."
        )
    with connected(settings) as (client, connection):
        info = client.topic(topic, refresh=True)
        target = WriteTarget.of(info, connection, key_column, producer_config)
        _check_schema(dataset.schema(fetch_if_missing=False), info, target)
        write_id = client.run(client.metadata.call_broker(INIT_PRODUCER_ID, Empty())).producer_id
        starts = client.list_offsets(topic, dict.fromkeys(range(len(info.partitions)), LATEST_TIMESTAMP))
        sink = TopicDatasink(target, deserialize_schema(info.schema), write_id)
        log.info("Started write %d to topic %s", write_id, topic)
        try:
            dataset.write_datasink(sink, ray_remote_args=ray_remote_args, concurrency=concurrency)
            return TopicWrite(write_id, sink.records, find_written(client, info, producers_of(write_id), starts))
        except Exception as error:
            failed = WriteFailed(
                f"Write {write_id} to topic {topic!r} failed: {_cause(error)}. To find the records that were written, "
                f"call rayqueue.written_by({topic!r}, {write_id})."
            )
            failed.write_id = write_id
            raise failed from error


def _check_schema(schema: Any, info: TopicInfo, target: WriteTarget) -> None:
    """Refuses a schema that does not fit. One that is not known before the dataset is computed, or not Arrow's, is left
    to the tasks. (What Ray Data gives to `Datasink.on_write_start` is the schema of another stage, where it runs the
    write and what comes before it as one.)

    Raises:
        SchemaMismatch: names the column, and both types.
    """
    schema = getattr(schema, "base_schema", schema)
    if isinstance(schema, pa.Schema) and schema.names:
        topic = ProducerTopic(info, ProducerConfig.parse(target.connection))
        topic.convert_table(typed_again(schema.empty_table(), topic.schema), target.key_column)


def _cause(error: BaseException) -> str:
    """Our own error behind those of Ray, if there is one: their text is a traceback, which Python prints anyway."""
    text = f"see the {type(error).__name__} that caused this"
    behind: BaseException | None = error
    while behind is not None:
        if isinstance(behind, RayQueueError):
            text = f"{type(behind).__name__}: {behind}"
        behind = getattr(behind, "cause", None) or behind.__cause__
    return text


class TopicDatasink(Datasink[int]):
    """The job of one `write_topic` call, for Ray Data.

    Args:
        schema: the topic's log schema.

    Attributes:
        records: how many were written, once all are.
    """

    def __init__(self, target: WriteTarget, schema: pa.Schema, write_id: int) -> None:
        self._target, self._schema = target, schema
        self._write_id = write_id
        self.records = 0

    def get_name(self) -> str:
        """What Ray Data calls it."""
        return f"topic {self._target.topic}"

    def write(self, blocks: Iterable[Block], ctx: TaskContext) -> int:
        """Writes a task's rows; how many there are."""
        task = ctx.task_idx
        return write_rows(self._target, task_producer(self._write_id, task), Replayed(blocks, self._schema)).rows

    def on_write_complete(self, write_result: WriteResult[int]) -> None:
        """Counts what the tasks say."""
        self.records = sum(map(int, write_result.write_returns))  # pandas made them NumPy's


class Replayed:
    """A task's blocks as tables, as often as they are asked for. Ray Data keeps the blocks until the task is over, so
    this costs no memory. Those without rows are left out: they may have other columns, or none.

    Args:
        schema: the topic's log schema.
    """

    def __init__(self, blocks: Iterable[Block], schema: pa.Schema) -> None:
        self._left = map(BlockAccessor.for_block, blocks)
        self._schema = schema
        self._seen: list[BlockAccessor] = []

    def __call__(self) -> Iterator[pa.Table]:
        """All of them, from the first on, in slices: the first are on their way while the next are made fit."""
        for block in chain(list(self._seen), self._next()):
            table = block.to_arrow()
            for start in range(0, table.num_rows, STRIPE_ROWS):
                yield typed_again(table.slice(start, STRIPE_ROWS), self._schema)

    def _next(self) -> Iterator[BlockAccessor]:
        for block in self._left:
            if block.num_rows():
                self._seen.append(block)
                yield block
