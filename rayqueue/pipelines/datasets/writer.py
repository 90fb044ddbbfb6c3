"""Exactly-once writes for tasks that may be retried or may run twice at the same time.

A row is identified by its producer id, its partition and its sequence number. The producer id is derived from the task,
and the other two from the row's position in the task. The leader's check of sequence numbers therefore decides whether
a row is new.

Each attempt first asks the leaders how many of the task's rows they have, and skips those. A new attempt starts if
another writer has advanced a log meanwhile, or if the outcome of a batch is unknown. `skipped_rows` describes how a run
checks that the rows of other runs are its own.

Producer ids have this form::

    bit 62  61  60  59                21  20            0
         0   1   0  write id (39 bits)    task (21 bits)     a task of `write_topic`

A write id is a producer id that a broker has allocated, so it is unique in the cluster.

In an atomic write, each run of a task is a separate writer of one transaction. The transaction coordinator then chooses
the last 21 bits, and the runs of a task do not share any rows.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.large_inputs import divide
from rayqueue.client.conversion.time_zones import UNKNOWN_ORIGIN, TimeOrigin
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.client.network.metadata import PartitionQuery
from rayqueue.client.producer.futures import BatchFuture
from rayqueue.client.producer.idempotence import FixedIdentity
from rayqueue.client.producer.partitioner import UNASSIGNED, Int64Array, partitions_of_keys
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.client.producer.transactions import add_writer
from rayqueue.common.config.clients import CommonConfig, ConsumerConfig, ProducerConfig
from rayqueue.common.config.names import check_no_address
from rayqueue.common.format.batch_header import SEQUENCE_MODULUS
from rayqueue.common.format.codec import partition_of
from rayqueue.common.format.schema.schemas import MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS
from rayqueue.common.protocol.controller import Endpoint, TopicInfo
from rayqueue.common.protocol.replica import (
    DESCRIBE_PRODUCERS,
    FIND_WRITTEN,
    TASK_BITS,
    WRITE_ID_BITS,
    WRITER_PRODUCER_BASE,
    DescribeProducersRequest,
    FindWrittenRequest,
    ProducerQuery,
    ProducerResult,
    WrittenQuery,
)
from rayqueue.common.protocol.transactions import AddWriterRequest
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import (
    AuthorizationError,
    ConfigError,
    DeliveryTimeout,
    OutOfOrderSequence,
    RayQueueError,
    RecordTooLarge,
    SchemaMismatch,
    TooManyProducers,
    UnknownTopicOrPartition,
    WriteFailed,
)
from rayqueue.pipelines.datasets.connection import ConnectionSettings, MetadataClient, connect
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.datasets.skipped_rows import RowDigests
from rayqueue.pipelines.datasets.topic_range import IsolationLevel, TopicRange, range_of
from rayqueue.producer import InternalProducer

log = logging.getLogger("rayqueue.data")

# The number of consecutive rows without a key that go to one partition. A large task uses all partitions, and a small
# task uses only one. That matters because a leader keeps a few hundred bytes for each producer for a day.
STRIPE_ROWS = 1 << 16
# A writer fails after this many consecutive attempts during which no log has advanced.
MAX_ATTEMPTS_WITHOUT_PROGRESS = 3
_ALL_TIMES = range(MIN_TIMESTAMP_MS, MAX_TIMESTAMP_MS + 1)

Rows = Callable[[], Iterable[Any]]


# Producer ids


def producer_id_range(write_id: int) -> tuple[int, int]:
    """Returns the first and the last producer id of a write, or raises `ConfigError` if the write id is invalid."""
    if isinstance(write_id, bool) or not isinstance(write_id, int) or not 0 <= write_id < 1 << WRITE_ID_BITS:
        raise ConfigError(f"{write_id!r} is not a write id. Use the id that write_topic returned or logged.")
    first = WRITER_PRODUCER_BASE | write_id << TASK_BITS
    return first, first | (1 << TASK_BITS) - 1


def task_producer_id(write_id: int, task: int) -> int:
    """Returns the producer id of a task, or raises `ConfigError` if the write has too many tasks."""
    first, last = producer_id_range(write_id)
    if not 0 <= task <= last - first:
        raise ConfigError(
            f"A write supports at most {last - first + 1} tasks, but this is task {task}. Use larger blocks."
        )
    return first + task


# Routing


class RoutedRows(NamedTuple):
    """Rows and their destination, which is one partition for all of them or an array with the partition of each."""

    rows: pa.RecordBatch
    destination: int | Int64Array


class RowRouter:
    """Routes all rows of one task in order, and omits those that the partitions already have.

    A retried task must send each row to the same partition under the same sequence number, even if its tables have
    other boundaries. A row with a key goes to the key's partition. Rows without a key go to one partition after
    another, in stripes of a fixed length. A row's sequence number is its index among the task's rows in that partition.

    Args:
        topic: The topic, which provides the partitioning strategy and the key column.
        partition_count: The number of partitions when the job started.
        identity: The task's producer id and progress. The id selects the partition of the first stripe, so the tasks
            of a job start at consecutive partitions.
    """

    def __init__(self, topic: ProducerTopic, partition_count: int, identity: FixedIdentity) -> None:
        self._topic = topic
        self._partition_count = partition_count
        self._first_partition = identity.producer_id % partition_count
        self._row_count = 0
        self._routed = np.zeros(partition_count, dtype=np.int64)
        self._written = np.array([identity.next_sequences.get(p, 0) for p in range(partition_count)], dtype=np.int64)

    def route(self, batch: pa.RecordBatch, partitions: Int64Array | None = None) -> Iterator[RoutedRows]:
        """Routes the next rows, which `ProducerTopic.convert_table` has returned.

        Args:
            batch: The rows.
            partitions: The partition of each row, or None to choose them.

        Raises:
            SchemaMismatch: The keys have a type that cannot be hashed.
            RecordTooLarge: A partition would receive more rows than there are sequence numbers.
        """
        topic = self._topic
        uses_keys = topic.partitioner.uses_keys and self._partition_count > 1
        if partitions is None and uses_keys and (keys := topic.keys_of(batch)) is not None:
            partitions = self._partitions_of(keys)
        yield from self._route_stripes(batch) if partitions is None else self._route_rows(batch, partitions)
        self._row_count += batch.num_rows
        if self._routed.max() >= SEQUENCE_MODULUS:
            raise RecordTooLarge(
                f"One task cannot write more than {SEQUENCE_MODULUS - 1} rows to a partition. Use smaller blocks."
            )

    def _stripe_partition(self, stripe: Any) -> Any:
        """Returns the partition for a stripe number, or for an array of stripe numbers."""
        if self._topic.partitioner.strategy == "hash":
            return partition_of(b"", self._partition_count)
        return (self._first_partition + stripe) % self._partition_count

    def _route_stripes(self, batch: pa.RecordBatch) -> Iterator[RoutedRows]:
        start = 0
        while start < batch.num_rows:
            stripe, position = divmod(self._row_count + start, STRIPE_ROWS)
            count = min(batch.num_rows - start, STRIPE_ROWS - position)
            partition = self._stripe_partition(stripe)
            skipped = max(0, int(self._written[partition] - self._routed[partition]))
            self._routed[partition] += count
            if skipped < count:
                yield RoutedRows(batch.slice(start + skipped, count - skipped), partition)
            start += count

    def _partitions_of(self, keys: pa.Array) -> Int64Array:
        partitions = partitions_of_keys(keys, self._partition_count)
        unkeyed = np.flatnonzero(partitions == UNASSIGNED)
        partitions[unkeyed] = self._stripe_partition((self._row_count + unkeyed) // STRIPE_ROWS)
        return partitions

    def _route_rows(self, batch: pa.RecordBatch, partitions: Int64Array) -> Iterator[RoutedRows]:
        counts = np.bincount(partitions, minlength=self._partition_count)
        skipped = np.clip(self._written - self._routed, 0, counts)
        self._routed += counts
        if skipped.any():
            # `positions` numbers the rows of each partition within this batch.
            order = np.argsort(partitions, kind="stable")
            positions = np.empty_like(order)
            positions[order] = np.arange(len(order)) - np.repeat(np.cumsum(counts) - counts, counts)
            remaining = np.flatnonzero(positions >= skipped[partitions])
            batch = batch.take(pa.array(remaining))
            partitions = partitions[remaining]
        if batch.num_rows:
            yield RoutedRows(batch, partitions)


# Writing


class WriteTarget(NamedTuple):
    """The topic of a write job, as it was when the job started. It can be pickled.

    Attributes:
        connection: The settings of the producers, by attribute name.
        topic: The topic's name.
        topic_id: The topic's id as 32 hexadecimal digits.
        partitions: The number of partitions. The job ignores later ones, because they would change the routing.
        key_column: For an untyped topic, the column to use as the key instead of `key`.
        keeps_partitions: Whether each row names its partition in the metadata column `partition`.
        time_origin: What the job knows about the times without a zone in its rows.
    """

    connection: ConnectionSettings
    topic: str
    topic_id: str
    partitions: int
    key_column: str | None = None
    keeps_partitions: bool = False
    time_origin: TimeOrigin = UNKNOWN_ORIGIN

    @classmethod
    def of(
        cls,
        info: TopicInfo,
        connection: ConnectionSettings,
        key_column: str | None = None,
        producer: Mapping[str, Any] | None = None,
        keeps_partitions: bool = False,
        time_origin: TimeOrigin = UNKNOWN_ORIGIN,
    ) -> WriteTarget:
        """Returns the target for a topic's current metadata. `producer` has further settings for the producers.

        Raises:
            ConfigError: A setting is invalid or would break the exactly-once guarantee.
        """
        settings = ProducerConfig.normalize(producer or {}) | ProducerConfig.normalize(connection)
        config = ProducerConfig.parse(settings)
        if not config.enable_idempotence:
            raise ConfigError(
                "The write requires idempotent producers with acks=all. Remove the conflicting settings from "
                "producer_config."
            )
        if callable(config.partitioner) or config.value_serializer is not None or config.key_serializer is not None:
            raise ConfigError(
                "producer_config cannot contain a partitioner or serializer function. Use key_column or partition.by "
                "to choose partitions, and serialize the values in the dataset."
            )
        if config.transactional_id is not None:
            raise ConfigError(
                "producer_config cannot contain transactional.id. For a transaction, use write_topic(atomic=True)."
            )
        return cls(
            settings, info.name, info.topic_id.hex(), len(info.partitions), key_column, keeps_partitions, time_origin
        )

    def check(self, info: TopicInfo) -> None:
        """Raises `UnknownTopicOrPartition` if the name now belongs to another topic."""
        if info.topic_id.hex() != self.topic_id:
            raise UnknownTopicOrPartition(
                f"Topic {self.topic!r} was deleted and recreated during the write. Write the dataset again."
            )

    def convert(self, topic: ProducerTopic, table: Any) -> tuple[pa.RecordBatch, Int64Array | None]:
        """Returns the stored form of an Arrow table or a DataFrame, and the partitions that its rows name, or None.

        Raises:
            SchemaMismatch: The rows do not fit the topic.
            UnknownTopicOrPartition: The topic lacks a partition.
        """
        table, partitions = self._split_partitions(topic, table)
        name = topic.schema.names.timestamp
        # With the timestamps of this index, retention could delete an old time series.
        if hasattr(table, "iloc") and name in table.index.names and name not in table.columns:
            raise SchemaMismatch(
                f"Topic {self.topic!r} has no column for the index {name!r} of the DataFrame. Call reset_index() to "
                "make it the timestamps of the records, or reset_index(drop=True) to remove it.",
                has_wrong_columns=True,
                field=name,
            )
        # Ray Data pickles the values for which it infers no Arrow type. They come from the caller's own job.
        return topic.convert_data(table, self.key_column, allow_pickle=True, origin=self.time_origin).rows, partitions

    def _split_partitions(self, topic: ProducerTopic, table: Any) -> tuple[Any, Int64Array | None]:
        """Returns the other columns and the partition of each row, or the table and None without `keeps_partitions`.

        The table is an Arrow table or a DataFrame.

        Raises:
            SchemaMismatch: The column is missing, or a row has no integer in it.
            UnknownTopicOrPartition: The topic lacks a partition.
        """
        if not self.keeps_partitions:
            return table, None
        names = topic.schema.names
        column = None
        if isinstance(table, pa.Table):
            if names.partition in table.column_names:
                column = table[names.partition]
        elif names.partition in table.columns:
            column = pa.array(table[names.partition])
        if column is None or not pa.types.is_integer(column.type) or column.null_count:
            raise SchemaMismatch(f"keep_partitions requires an integer column {names.partition!r} without nulls.")
        partitions = column.to_numpy().astype(np.int64)
        if len(missing := partitions[(partitions < 0) | (partitions >= self.partitions)]):
            raise UnknownTopicOrPartition(
                f"A row is from partition {missing[0]}, but topic {self.topic!r} has partitions 0 to "
                f"{self.partitions - 1}. Use a topic with as many partitions as the input topic, or pass "
                "keep_partitions=False to partition the rows by key."
            )
        # The conversion ignores the metadata columns of a table that has both, and otherwise rejects them.
        has_offsets = names.offset in (table.column_names if isinstance(table, pa.Table) else table.columns)
        return table if has_offsets else without_columns(table, [names.partition]), partitions


def without_columns(table: Any, names: Collection[str]) -> Any:
    """Returns an Arrow table or a DataFrame without those of the named columns that it has."""
    if isinstance(table, pa.Table):
        return table.drop_columns([name for name in table.column_names if name in names])
    return table.drop(columns=list(names), errors="ignore")


class RowWriter:
    """Writes rows to a topic. One thread at a time may write, and any thread may call `stop`.

    Args:
        target: The topic.
        schema_version: The version of the topic's schema when the job started, or None for that of the first attempt.

    Attributes:
        expiry_warning: The warning for rows that were already older than the topic's retention, or an empty string.
    """

    def __init__(self, target: WriteTarget, schema_version: int | None = None) -> None:
        self.expiry_warning = ""
        self._schema_version = schema_version
        self._target = target
        self._config = ProducerConfig.parse(target.connection)
        self._driver = BlockingDriver(self._config, "rayqueue-writer")
        self._attempt: _Attempt | None = None
        self._reader: RangeReader | None = None
        self._writer: FixedIdentity | None = None

    def join(self, transaction: AddWriterRequest) -> int:
        """Becomes a writer of a transaction, and returns the producer id to pass to `write`. See `add_writer`."""
        operation = add_writer(self._driver.metadata, transaction)
        self._writer = self._driver.run(operation, self._config.outage_timeout_s)
        return self._writer.producer_id

    def write(self, producer_id: int, rows: Rows) -> int:
        """Writes each row exactly once, even if the same work was started before or is running elsewhere.

        Args:
            producer_id: The id from `task_producer_id` or `join`. No other work may use it.
            rows: Returns all rows as tables for `Producer.produce_batch`. Each call must return the rows in the same
                order, but the boundaries between the tables may differ.

        Returns:
            The number of rows. Each of them was written once and is committed.

        Raises:
            SchemaMismatch: Rows do not match the topic's schema. Earlier rows may have been written.
            RecordTooLarge: A row is too large. Earlier rows may have been written.
            UnknownTopicOrPartition: The topic was deleted.
            WriteFailed: Another call with the same id has written other rows.
            RayQueueError: The write failed. Another call with the same id continues it.
        """
        driver = self._driver
        identity = self._writer or FixedIdentity(producer_id, {})
        most_written = -1
        attempts_without_progress = 0
        next_sequences = self._count_written(producer_id)
        has_other_runs = any(next_sequences.values())
        if has_other_runs:
            self._check_written(producer_id, rows)
        while True:
            written = sum(next_sequences.values())
            attempts_without_progress = 0 if written > most_written else attempts_without_progress + 1
            most_written = max(most_written, written)
            assert self._schema_version is not None
            identity = identity._replace(next_sequences=next_sequences)
            self._attempt = attempt = _Attempt(self._target, identity, self._schema_version)
            try:
                driver.check_usable()  # `stop` may have missed the new attempt.
                outcome = attempt.write(rows)
            finally:
                attempt.close(0)
            self.expiry_warning = attempt.core.expiry_warnings.messages.get(self._target.topic, self.expiry_warning)
            if isinstance(outcome, int):
                if has_other_runs:  # One of them may still have been writing after the first check.
                    self._check_written(producer_id, rows)
                return outcome
            # The id of a transaction's writer belongs to one run.
            has_other_runs |= isinstance(outcome, OutOfOrderSequence) and not identity.transactional_id
            if identity.transactional_id and attempt.exceeded_producer_limit():
                raise TooManyProducers(
                    f"A partition of topic {self._target.topic!r} has reached max.producers.per.partition. Each task "
                    "of an atomic write keeps its place until the write ends. Call repartition() on the dataset to use "
                    "fewer tasks, or raise the setting."
                ) from outcome
            can_resume = outcome.retriable or isinstance(outcome, (OutOfOrderSequence, DeliveryTimeout))
            is_outdated = isinstance(outcome, SchemaMismatch) and attempt.has_seen_schema_change()
            if not (can_resume or is_outdated) or attempts_without_progress >= MAX_ATTEMPTS_WITHOUT_PROGRESS:
                raise outcome
            log.info("Resuming the write to topic %s after an error: %s", self._target.topic, outcome)
            driver.run(driver.scheduler.sleep(driver.network.backoff(attempts_without_progress)))
            next_sequences = self._count_written(producer_id)

    def _check_written(self, producer_id: int, rows: Rows) -> None:
        """Raises `WriteFailed` unless a producer's records are the first of the rows for their partitions."""
        target = self._target
        assert self._schema_version is not None
        info = self._driver.run(self._driver.metadata.topic(target.topic, refresh=True), self._config.outage_timeout_s)
        target.check(info)
        topic = ProducerTopic(info, self._config)
        topic.check_routing(self._schema_version)
        schemas = topic.schema, topic.schemas.version(self._schema_version)
        stored, own = RowDigests(*schemas), RowDigests(*schemas)
        self._read_written(info, producer_id, stored)
        counts = self._count_written(producer_id)  # After the read, these include all records that it has returned.

        router = RowRouter(topic, target.partitions, FixedIdentity(producer_id, {}))
        uses_append_time = info.configs.get("message.timestamp.type") == "LogAppendTime"
        for part in chain.from_iterable(map(divide, rows())):
            start_ms = wall_ms()
            batch, partitions = target.convert(topic, part)
            assigned_times = _ALL_TIMES if uses_append_time else range(start_ms, wall_ms() + 1)
            for routed in router.route(batch, partitions):
                own.add_converted(*routed, assigned_times)
            if own.covers(counts):
                break
        if (partition := own.find_difference(stored, counts)) is not None:
            raise WriteFailed(
                f"A retried task has produced other rows than those that it had written to partition {partition} of "
                f"topic {target.topic!r}, or has produced them in another order. The topic may lack some of its rows. "
                "Repeat the write with atomic=True, which lets the runs of a task differ."
            )

    def _read_written(self, info: TopicInfo, producer_id: int, digests: RowDigests) -> None:
        settings = {name: value for name, value in self._target.connection.items() if CommonConfig.find(name)}
        try:
            with connect(settings) as (client, _):
                offsets = _find_records(client, info, (producer_id, producer_id), {}, read_committed=False)
            # The open transaction of another producer must not delay the read.
            self._reader = RangeReader(settings | {"isolation_level": "read_uncommitted"}, on_missing="earliest")
            with closing(self._reader) as reader, closing(reader.read(offsets, digests.columns)) as tables:
                self._driver.check_usable()  # `stop` may have missed the new reader.
                for table in tables:
                    digests.add_stored(table)
        except AuthorizationError as error:
            raise WriteFailed(
                f"A retried task must compare its rows with those that it had written, but may not read topic "
                f"{info.name!r}. Allow the user to read the topic, or repeat the write with atomic=True."
            ) from error

    def _count_written(self, producer_id: int) -> dict[int, int]:
        """Returns the number of a producer's committed records in each partition."""
        progress = self._driver.run(self._describe_producer(producer_id), self._config.outage_timeout_s)
        return {number: result.next_sequence for number, result in enumerate(progress)}

    async def _describe_producer(self, producer_id: int) -> list[ProducerResult]:
        """Returns the committed progress of a producer in each partition."""
        target = self._target
        metadata = self._driver.metadata
        info = await metadata.topic(target.topic)
        target.check(info)
        if self._schema_version is None:
            self._schema_version = info.schema.version

        async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[ProducerResult]:
            request = DescribeProducersRequest([ProducerQuery(q.topic_id, q.partition, producer_id) for q in batch])
            return (await metadata.network.call(leader, DESCRIBE_PRODUCERS, request)).results

        queries = [PartitionQuery(target.topic, number, None, info.topic_id) for number in range(target.partitions)]
        return await metadata.query_leaders(queries, send)

    def stop(self) -> None:
        """Makes `write` raise a `RayQueueError`, even while it waits for the cluster."""
        self._driver.close()
        if self._attempt is not None:
            self._attempt.close(0)
        if self._reader is not None:
            self._reader.stop()

    def __enter__(self) -> RowWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self._driver.close()


class _Attempt(InternalProducer):
    """A producer with a fixed identity that makes one pass over the rows.

    `job_version` is the version of the schema with which the earlier attempts may have routed the rows.
    """

    def __init__(self, target: WriteTarget, identity: FixedIdentity, job_version: int) -> None:
        self._target = target
        self._job_version = job_version
        self._first_version = job_version
        self._fixed_identity = identity
        self._futures: deque[BatchFuture] = deque()
        self._topic: ProducerTopic | None = None
        super().__init__(target.connection, identity)

    def write(self, rows: Rows) -> int | RayQueueError:
        """Returns the number of rows, or the error that ended the attempt.

        Errors of `rows` are raised instead. They can have the same types, but another attempt would not help.
        """
        target = self._target
        count = 0
        try:
            topic, _ = self.call_core(self.core.find_topic, target.topic, target.partitions - 1)
            target.check(topic.info)
        except RayQueueError as error:
            return error
        self._topic = topic
        self._first_version = topic.schema.version
        router = RowRouter(topic, target.partitions, self._fixed_identity)
        for table in rows():
            try:
                for part in divide(table):
                    count += self._send(topic, router, part)
            except RayQueueError as error:
                return error
        return next(filter(None, (future.exception() for future in self._futures)), count)

    def has_seen_schema_change(self) -> bool:
        """Returns whether the schema has changed during the attempt, so that the next one may convert the rows."""
        return self._topic is not None and self._topic.schema.version > self._first_version

    def exceeded_producer_limit(self) -> bool:
        """Returns whether the last response of a leader was that it has no place for this producer."""
        queues = () if self._topic is None else self._topic.queues
        return any(isinstance(queue.last_error, TooManyProducers) for queue in queues)

    def _send(self, topic: ProducerTopic, router: RowRouter, table: Any) -> int:
        batch, partitions = self._target.convert(topic, table)
        if topic.schemas.latest > self._job_version:
            topic.check_routing(self._job_version)  # With other keys, the attempt would skip the wrong rows.
        for rows, destination in router.route(batch, partitions):
            self._futures.append(self.append_table(topic.name, self.core.split_table(topic, rows, destination)))
            while self._futures and self._futures[0].done():
                self._futures.popleft().result()
        return int(batch.num_rows)


# Finding the records of a write


class TopicWrite(NamedTuple):
    """The result of `write_topic`.

    Attributes:
        write_id: The id of the write, for use with `written_by`.
        records: The number of records that were written.
        written: The offsets of those records.
    """

    write_id: int
    records: int
    written: TopicRange


def written_by(
    topic: str, write_id: int, *, isolation_level: IsolationLevel = "read_committed", **settings: Any
) -> TopicRange:
    """Finds the records that one call of `write_topic` wrote, even if that call failed or is still running.

    To read a topic without those records, use the range `topic_range(topic) - written_by(topic, write_id)`.

    Args:
        topic: The name of the topic.
        write_id: The id from `TopicWrite` or `WriteFailed`. `write_topic` also logs it when it starts.
        isolation_level: With `"read_committed"`, the result for an atomic write is empty until it has been committed.
            `"read_uncommitted"` also finds its open and aborted records.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Returns:
        The offsets of the records, excluding those that retention or compaction has removed.

    Raises:
        UnknownTopicOrPartition: The topic does not exist.
        ConfigError: The write id is invalid.
    """
    check_no_address(topic)
    read_committed = ConsumerConfig.parse({"isolation_level": isolation_level}).read_committed
    with connect(settings) as (client, _):
        return find_written(client, client.topic(topic, refresh=True), write_id, {}, read_committed)


def find_written(
    client: MetadataClient, info: TopicInfo, write_id: int, starts: Mapping[int, int], read_committed: bool = True
) -> TopicRange:
    """Returns the offsets of the committed records of a write.

    Args:
        client: The client that queries the leaders.
        info: The topic.
        write_id: The id of the write.
        starts: The offset at which the search starts in each partition. The default is the start of the log.
        read_committed: Whether to omit the records of open and aborted transactions.
    """
    return _find_records(client, info, producer_id_range(write_id), starts, read_committed)


def _find_records(
    client: MetadataClient,
    info: TopicInfo,
    producer_ids: tuple[int, int],
    starts: Mapping[int, int],
    read_committed: bool,
) -> TopicRange:
    """Implements `find_written` for the producers from a first to a last id."""
    first, last = producer_ids

    def build_request(queries: list[PartitionQuery]) -> FindWrittenRequest:
        return FindWrittenRequest(
            [WrittenQuery(q.topic_id, q.partition, first, last, q.argument, read_committed) for q in queries]
        )

    starts = {partition: starts.get(partition, 0) for partition in range(len(info.partitions))}
    return range_of(info, client.search_logs(FIND_WRITTEN, info, starts, build_request))
