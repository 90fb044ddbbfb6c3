"""`stream_topic`, which reads a topic continuously as a sequence of bounded datasets.

The driver is a member of a consumer group. It follows the high watermarks of its partitions, and passes ranges of
offsets to `read_topic`. Each dataset causes two commits. The first keeps the start offsets, and stores the dataset's
end offsets in their metadata. The second commits the end offsets after the dataset was processed. If the driver crashes
between the two, the next owner of the partitions creates exactly the same dataset again.

`TopicStream.write` makes the second commit a part of the transaction that writes the output.

The metadata of every commit marks the offsets as those of a pipeline, so they never expire.
"""

from __future__ import annotations

import enum
import logging
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, Literal, NamedTuple

from rayqueue.client.admin.streams import StreamFailure
from rayqueue.client.arguments import column_names, positive_int, to_seconds
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.consumer.subscription_state import TopicPartitionState
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.client.producer.expiry import ExpiryWarnings
from rayqueue.common.config.clients import AdminConfig, ConsumerConfig, adding_cluster_to_errors
from rayqueue.common.config.environment import with_environment
from rayqueue.common.config.names import check_no_address
from rayqueue.common.config.settings import INT32_MAX, Config, integer, number, optional, setting
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.groups import JOIN_EPOCH, STARTED_DATASET_PREFIX, STREAM_MARK
from rayqueue.common.util.dependencies import RAY
from rayqueue.common.util.error_text import causes, summary
from rayqueue.consumer import InternalConsumer
from rayqueue.errors import (
    AuthorizationError,
    ConfigError,
    CorruptLog,
    CorruptRemoteObject,
    DeliveryTimeout,
    InvalidProducerIdMapping,
    InvalidTransactionState,
    OffsetOutOfRange,
    PartitionNotOwned,
    ProducerFenced,
    RayQueueError,
    SchemaMismatch,
    StorageError,
    TooManyProducers,
    TransactionAbortable,
    UnknownMember,
    UnknownTopicOrPartition,
    Wakeup,
    WriteFailed,
)
from rayqueue.pipelines.datasets.api import read_topic
from rayqueue.pipelines.datasets.connection import check_restored_start, connect
from rayqueue.pipelines.datasets.reader import check_selection
from rayqueue.pipelines.datasets.topic_range import (
    Interval,
    IsolationLevel,
    OnMissing,
    TopicRange,
    ValueFormat,
    fetch_watermarks,
    measure,
    parse_on_missing,
)
from rayqueue.pipelines.datasets.transaction import TransactionPlan
from rayqueue.pipelines.datasets.writer import TopicWrite
from rayqueue.types import ConsumerGroupMetadata, Duration, TopicPartition

log = logging.getLogger("rayqueue.stream")

TriggerLike = Duration | Literal["available_now"] | Mapping[str, Any]

# The partitions of a crashed member can arrive in several steps. After this time, a stream assumes that the missing
# partitions of an unfinished dataset were assigned to another member.
REASSIGNMENT_WAIT_MS = 3_000
# The time that a member waits after a rejected commit, so that its heartbeat can report the lost partitions.
_REJECTED_COMMIT_WAIT_S = 0.1
# These settings apply to the group member on the driver. The other consumer settings apply to the read tasks.
_MEMBER_SETTINGS = (
    "group_instance_id",
    "heartbeat_interval_ms",
    "max_poll_interval_ms",
    "partition_assignment",
    "session_timeout_ms",
)
# The default of `max.poll.interval.ms`. The status reports a dataset that takes longer.
_LONG_DATASET_MS = 3_600_000
# The pause before a stream repeats a step that an outage of the cluster has interrupted. For a write, it doubles.
_OUTAGE_WAIT_S = 0.5
_LONGEST_OUTAGE_WAIT_S = 30.0
# Besides the retriable errors, a full disk or the timeout of a delivery, a transaction or a session causes these.
_OUTAGE_ERRORS = (
    DeliveryTimeout,
    InvalidProducerIdMapping,
    PartitionNotOwned,
    ProducerFenced,
    StorageError,
    TransactionAbortable,
    UnknownMember,
)
# After these errors of a write, it is certain that nothing was committed.
_DEFINITE_FAILURES = (AuthorizationError, ConfigError, SchemaMismatch, UnknownTopicOrPartition, WriteFailed)


def stream_topic(
    topic: str,
    group_id: str,
    trigger: TriggerLike = 30.0,
    columns: Sequence[str] | None = None,
    *,
    value_format: ValueFormat | None = None,
    max_records: int = 10_000_000,
    auto_offset_reset: Literal["earliest", "start", "latest", "end"] = "earliest",
    on_missing: OnMissing = "error",
    isolation_level: IsolationLevel = "read_committed",
    override_num_blocks: int | None = None,
    concurrency: int | None = None,
    ray_remote_args: Mapping[str, Any] | None = None,
    **settings: Any,
) -> TopicStream[Any]:
    """Reads a topic continuously as a sequence of bounded, non-empty Ray datasets.

    The stream commits the offsets of a dataset when your loop requests the next one. Datasets are lazy, so you must
    execute each one inside the loop. After a `break`, an exception or a crash, the group receives the last dataset
    again, with the same offsets. Call `TopicStream.stop` to commit the current dataset and end the loop. To write the
    results to a topic exactly once, use `TopicStream.write`.

    Streams with the same `group_id` share the topic's partitions. The group's offsets never expire. The stream waits
    for as long as the cluster is unavailable.

    Each dataset of a typed topic has the current schema. The datasets do not use Ray Data's checkpoints, because the
    stream stores its own progress.

    The stream reads added partitions from their beginning. If a dataset takes longer than `max_poll_interval_ms` while
    another stream of the group is waiting, the stream loses its partitions and the dataset is repeated.

    Args:
        topic: The name of the topic.
        group_id: The consumer group that stores the stream's progress.
        trigger: When to create the next dataset. A duration, such as `30` or `"5m"`, sets an interval. `{"records":
            n}` waits for `n` records. `{"seconds": s, "records": n}` waits for whichever comes first. `"available_now"`
            reads the records that exist now and then ends the loop.
        columns: The columns to return, as in `read_topic`.
        value_format: Decodes the values of an untyped topic into columns. It is `"registry"` for Avro, Protobuf and
            JSON from the serializers of a schema registry, or `"json"` for plain JSON. The consumer settings
            `key_format`, `value_schema`, `on_bad_value` and `schema_registry_url` go with it.
        max_records: The maximum number of records in a dataset. A larger backlog is split into several datasets, with
            no wait between them.
        auto_offset_reset: Where to start in partitions without a committed offset.
        on_missing: What to do if retention deletes unread records. `"error"` raises `OffsetOutOfRange`, and
            `"earliest"` skips them and logs a warning.
        isolation_level: With `"read_committed"`, a partition ends before its first open transaction, and aborted
            records are skipped. `"read_uncommitted"` includes the records of open and aborted transactions.
        override_num_blocks: The number of read tasks for each dataset.
        concurrency: The maximum number of concurrent read tasks.
        ray_remote_args: Options for the read tasks, such as `num_cpus` and `label_selector`. Ray has deprecated those
            that are not parameters of `ray.data.read_datasource`.
        **settings: Consumer settings, such as `cluster`, `token`, `allow_pickle` and `group_instance_id`.
            `rayqueue status` reports a dataset that takes longer than `max_poll_interval_ms`, by default one hour.

    Raises:
        ConfigError: The trigger or a setting is invalid. The execution of a dataset raises it if an option of Ray Data
            could lose records, such as `max_errored_blocks` or a list in `retry_exceptions`.
        UnknownTopicOrPartition: The topic does not exist. The loop raises this error if the topic is deleted.
        SchemaMismatch: The topic does not have one of the requested columns. The loop raises it if one is dropped.
        OffsetOutOfRange: Raised by the loop if unread records were deleted.
    """
    RAY.named("rayqueue.stream_topic").require()

    parsed_trigger = Trigger.parse(trigger)
    positive_int(max_records, "max_records")
    on_missing = parse_on_missing(on_missing)
    check_no_address(topic)
    settings = with_environment(settings)
    member = {name: settings.pop(name) for name in list(settings) if _is_member_setting(name)}
    connection = {name: value for name, value in settings.items() if AdminConfig.find(name)}
    settings = {"value_format": value_format} | ConsumerConfig.normalize(settings)
    with connect(connection) as (client, _):
        info = client.topic(topic)
    check_selection(info, column_names(columns), settings)
    # The stream keeps the caller's settings instead of the discovered addresses, because the brokers may move.
    member |= {**connection, "group_id": group_id, "auto_offset_reset": auto_offset_reset}
    config = ConsumerConfig.parse({"isolation_level": isolation_level} | ConsumerConfig.normalize(settings | member))
    if config.group_id is None:
        raise ConfigError("stream_topic requires a group_id to store its progress.")
    with adding_cluster_to_errors(connection):
        check_restored_start(info, config.group_id, connection)
    member["isolation_level"] = config.isolation_level
    read = partial(
        read_topic,
        columns=columns,
        on_missing=on_missing,
        isolation_level=isolation_level,
        override_num_blocks=override_num_blocks,
        concurrency=concurrency,
        ray_remote_args=ray_remote_args,
        **settings,
    )
    join = partial(RangeConsumer, topic, parsed_trigger, max_records, on_missing, member)
    return TopicStream(join, partial(_read_dataset, read), connection, info)


def _read_dataset(read: Callable[[TopicRange], Any], offsets: TopicRange) -> Any:
    from rayqueue.common.ray.private import check_retries_of_executions  # Ray is slow to import.
    from rayqueue.pipelines.datasets.ray_options import check_retries

    dataset = read(offsets)
    check_retries_of_executions(dataset, check_retries)
    # Ray Data would skip the rows that a failed attempt has written, even if that attempt was aborted or is replaced.
    dataset.context.checkpoint_config = None
    return dataset


def _is_member_setting(name: str) -> bool:
    declaration = ConsumerConfig.find(name)
    return declaration is not None and declaration.attribute in _MEMBER_SETTINGS


class _Output(enum.Enum):
    """The state of `TopicStream.write` for the current dataset."""

    NOT_ALLOWED = enum.auto()  # No loop is running.
    NOT_WRITTEN = enum.auto()
    UNCONFIRMED = enum.auto()  # The call is running or has raised an error. Only the group knows the outcome.
    COMMITTED = enum.auto()


class TopicStream[T]:
    """The iterable that `stream_topic` returns. Each loop over it joins the group, and leaves the group when it ends.

    Attributes:
        range: The `TopicRange` of the most recent dataset, or `None` before the first one. A repeated dataset has the
            same range, so you can use `range.digest` to name its output.
    """

    def __init__(
        self,
        join: Callable[[], RangeConsumer],
        read: Callable[[TopicRange], T],
        connection: Mapping[str, Any],
        source: TopicInfo,
    ) -> None:
        self._source = source  # As it was when the stream was created.
        self._omitted_columns: set[str] = set()
        self._expiry_warnings = ExpiryWarnings()
        self._join = join
        self._read = read
        self._consumer: RangeConsumer | None = None
        self._connection = connection
        self._stopped = False
        self._output = _Output.NOT_ALLOWED
        self.range: TopicRange | None = None

    def __iter__(self) -> Iterator[T]:
        if self._consumer is not None:
            raise RayQueueError(
                "Another loop is already iterating over this stream. End that loop, or create another stream."
            )
        consumer = self._consumer = self._join()
        # `stop` sets the flag before it reads `_consumer`, so at least one of the two threads stops the consumer.
        if self._stopped:
            consumer.stop()
        try:
            with consumer:
                while (offsets := consumer.next_range()) is not None:
                    self.range = offsets
                    self._output = _Output.NOT_WRITTEN
                    yield self._create_dataset(consumer, offsets)  # A `break` or an exception ends the generator here.
                    self._finish(consumer, offsets)
        finally:
            self._consumer = None
            self._output = _Output.NOT_ALLOWED

    def _create_dataset(self, consumer: RangeConsumer, offsets: TopicRange) -> T:
        """Returns the dataset for a range, however long the cluster is unavailable."""
        while True:
            try:
                return self._read(offsets)
            except RayQueueError as error:
                if not error.retriable:
                    consumer.store_failure(offsets, summary(error))
                if not error.retriable or self._stopped:
                    raise
                log.warning("Failed to create the dataset for %r. Retrying: %s", offsets, error)
                time.sleep(_OUTAGE_WAIT_S)

    def _finish(self, consumer: RangeConsumer, offsets: TopicRange) -> None:
        output, self._output = self._output, _Output.NOT_ALLOWED
        if output is _Output.NOT_WRITTEN:
            consumer.commit_range(offsets)
        if output is _Output.UNCONFIRMED:
            consumer.rewind()
        else:
            consumer.core.report_success(_ends_of(offsets))

    def write(
        self,
        dataset: Any,
        topic: str,
        key_column: str | None = None,
        *,
        producer_config: Mapping[str, Any] | None = None,
        ray_remote_args: dict[str, Any] | None = None,
        concurrency: int | None = None,
    ) -> TopicWrite:
        """Writes the results of the current dataset to a topic, and commits the dataset in the same transaction.

        The topic receives the results of each input record exactly once, even if the driver is killed. The write is
        that of `write_topic(atomic=True)`. It first aborts the write of a previous driver that has started the same
        dataset. If an outage or a full disk interrupts the write, the call waits and executes the dataset again. A
        column that the input topic has gained since the stream was created is left out while the target lacks it.

        Call this method once for each dataset, as the last step in the loop. The stream does not repeat a dataset after
        its write has been committed, even if a later step fails. If you catch an error of this method, the loop
        continues with the same dataset, unless the write was committed after all.

        Args:
            dataset: The results, as a `ray.data.Dataset`. It may have any number of rows, including none.
            topic: The name of a topic in the stream's cluster.
            key_column: For an untyped topic, the column to use as the key instead of `key`.
            producer_config: Settings for the tasks' producers, as in `write_topic`.
            ray_remote_args: Options for the write tasks, as in `write_topic`.
            concurrency: The maximum number of concurrent write tasks.

        Returns:
            The id of the write, and the number and the offsets of the records.

        Raises:
            InvalidTransactionState: The call is outside the loop, or is the second one for the current dataset.
            WriteFailed: Nothing was committed, for example because another stream has taken over the partitions.
            RayQueueError: The other errors of `write_topic`.
        """
        from rayqueue.pipelines.datasets.datasink import write_dataset  # Ray is slow to import.

        if self._consumer is None or self.range is None or self._output is _Output.NOT_ALLOWED:
            raise InvalidTransactionState("stream.write commits the current dataset, so call it inside the loop.")
        if self._output is not _Output.NOT_WRITTEN:
            raise InvalidTransactionState(
                "stream.write can be called only once for each dataset, because it also commits the dataset. To write "
                "to another topic, run another stream with its own group_id. To retry a write, continue the loop."
            )
        self._output = _Output.UNCONFIRMED
        consumer = self._consumer
        offsets = self.range
        options = {"ray_remote_args": ray_remote_args, "concurrency": concurrency}
        pause = _OUTAGE_WAIT_S
        while True:
            try:
                plan = TransactionPlan.for_stream(consumer.progress_after(offsets))
                omitted = self._columns_to_omit(topic)
                result = write_dataset(
                    dataset,
                    topic,
                    key_column,
                    plan,
                    producer_config,
                    options,
                    self._connection,
                    omitted=omitted,
                    expiry_warnings=self._expiry_warnings,
                )
            except RayQueueError as error:
                consumer.core.report_failure(error)
                if not _is_outage(error):
                    if isinstance(error, _DEFINITE_FAILURES):
                        consumer.store_failure(offsets, summary(error))
                    raise
                log.warning("The write of %r was interrupted: %s", offsets, error)
                if not consumer.resume_range(offsets, pause):
                    raise
                pause = min(2 * pause, _LONGEST_OUTAGE_WAIT_S)
            else:
                self._output = _Output.COMMITTED
                return result

    def _columns_to_omit(self, topic: str) -> frozenset[str]:
        """Returns the columns that the input topic has gained during the stream, and that a typed topic lacks."""
        if not self._source.typed:
            return frozenset()
        with connect(self._connection) as (client, _):
            source = client.topic(self._source.name)
            target = client.topic(topic, refresh=True)
        if not target.typed or source.topic_id != self._source.topic_id:
            return frozenset()
        known_ids = {column.id for column in TopicLayout(self._source).schema.root.children}
        added = {column.name for column in TopicLayout(source).schema.root.children if column.id not in known_ids}
        omitted = frozenset(added.difference(TopicLayout(target).row_schema.names))
        for name in sorted(omitted - self._omitted_columns):
            log.warning(
                "Topic %s has gained the column %r. It is not written until %s has it.", source.name, name, topic
            )
        self._omitted_columns |= omitted
        return omitted

    def stop(self) -> None:
        """Ends the loop after the current dataset, and commits that dataset unless its `write` has failed.

        You can call this method from any thread or from a signal handler. If the loop has not started, it yields
        nothing.
        """
        self._stopped = True
        consumer = self._consumer
        if consumer is not None:
            consumer.stop()


def _is_outage(error: RayQueueError) -> bool:
    """Returns whether a write has failed only because the cluster could not accept it for a while."""
    chain = [cause for cause in causes(error) if isinstance(cause, RayQueueError)]
    if any(isinstance(cause, TooManyProducers) for cause in chain):
        return False  # The write itself occupies the places.
    cause = chain[-1]
    if isinstance(cause, InvalidTransactionState):
        # The commit has found the transaction aborted, as after a restore. A task gets this error for a fixed limit.
        return any(isinstance(one, TransactionAbortable) for one in chain)
    is_corrupt = isinstance(cause, (CorruptLog, CorruptRemoteObject))
    return cause.retriable or (isinstance(cause, _OUTAGE_ERRORS) and not is_corrupt)


# Planning


def _interval_seconds(value: Any) -> float:
    seconds: float = number(0, INT32_MAX)(to_seconds(value, "trigger"))
    return seconds


@dataclass(frozen=True)
class _TriggerConfig(Config, kind="trigger"):
    """The keys of a trigger that is given as a dict."""

    seconds: float | None = setting(None, optional(_interval_seconds), "Time between the starts of two datasets.")
    records: int | None = setting(None, optional(integer(1)), "Number of new records at which a dataset starts.")


class Trigger(NamedTuple):
    """The conditions for the next dataset. It is due when one of them is met.

    Attributes:
        interval_ms: The time since the start of the previous dataset, or None. The first dataset is due immediately.
        records: The number of pending records, or None.
        available_now: Whether the stream reads only the records that exist at its start, without waiting.
    """

    interval_ms: int | None = None
    records: int | None = None
    available_now: bool = False

    @classmethod
    def parse(cls, trigger: TriggerLike) -> Trigger:
        """Parses the `trigger` argument of `stream_topic`, or raises `ConfigError`."""
        if isinstance(trigger, str) and trigger == "available_now":
            return cls(available_now=True)
        if isinstance(trigger, (int, float, timedelta)) or (isinstance(trigger, str) and trigger[:1].isdecimal()):
            trigger = {"seconds": trigger}
        if isinstance(trigger, Mapping):
            config = _TriggerConfig(**_TriggerConfig.normalize(trigger))
            if config.seconds is not None or config.records is not None:
                return cls(None if config.seconds is None else round(1000 * config.seconds), config.records)
        raise ConfigError(
            "trigger must be a duration such as '30s', 'available_now', or a dict with 'seconds', 'records' or both, "
            f"not {trigger!r}."
        )


class StartedDataset(NamedTuple):
    """The metadata of a committed offset while a dataset that starts at that offset is being processed.

    Attributes:
        digest: The digest of the dataset's range.
        partitions: The number of partitions in the dataset.
        end: The dataset's end offset in this partition.
    """

    digest: str
    partitions: int
    end: int

    def __str__(self) -> str:
        return f"{STARTED_DATASET_PREFIX}{self.digest} of {self.partitions} partitions, to {self.end}"

    @classmethod
    def parse(cls, metadata: str | None) -> StartedDataset | None:
        """Parses the metadata of a committed offset. Returns None if it does not describe a dataset."""
        if (failure := StreamFailure.decode(metadata or "")) is not None:
            metadata = failure.started
        match = re.fullmatch(STARTED_DATASET_PREFIX + "([0-9a-f]+) of ([0-9]+) partitions, to ([0-9]+)", metadata or "")
        return None if match is None else cls(match[1], int(match[2]), int(match[3]))


class StreamPlanner:
    """Decides when the next dataset is due and which offsets it contains. It does no I/O and reads no clock.

    The argument `pending` of its methods contains the unprocessed interval of each assigned partition that has one.

    Args:
        trigger: When a dataset is due.
        max_records: The maximum number of offsets in a dataset. A dataset is always due if this many records are
            pending.
        now_ms: The current time.
    """

    def __init__(self, trigger: Trigger, max_records: int, now_ms: int) -> None:
        self._interval_ms = 0 if trigger.available_now else trigger.interval_ms
        self._due_records = min(trigger.records or max_records, max_records)
        self._max_records = max_records
        self._due_ms = None if self._interval_ms is None else now_ms
        self._unfinished: dict[int, StartedDataset] = {}
        self._reassignment_deadline_ms = now_ms
        # The number of offsets without a record, by the partition and the start of the interval that has them.
        self._gaps: dict[tuple[int, int], int] = {}

    def on_assigned(self, partition: int, metadata: str | None, now_ms: int) -> None:
        """Records that a partition was assigned. `metadata` is the metadata of its committed offset."""
        self._unfinished.pop(partition, None)
        if (started := StartedDataset.parse(metadata)) is not None:
            self._unfinished[partition] = started
            self._reassignment_deadline_ms = now_ms + REASSIGNMENT_WAIT_MS

    def on_measured(self, dataset: TopicRange, gaps: Sequence[int]) -> None:
        """Records the number of offsets without a record in each interval of a result of `next_dataset`."""
        self._gaps = {(partition, start): count for (partition, start, _), count in zip(dataset, gaps, strict=True)}

    def on_started(self, dataset: TopicRange, now_ms: int) -> None:
        """Records that a dataset was returned to the application."""
        for partition in dataset.intervals:
            self._unfinished.pop(partition, None)
        if self._interval_ms is not None:
            self._due_ms = now_ms + self._interval_ms

    def next_dataset(self, pending: Mapping[int, Interval], now_ms: int) -> dict[int, Interval]:
        """Returns the intervals of the next dataset, or an empty dict if none is due. Unfinished ones come first."""
        unfinished = self._pending_unfinished(pending)
        datasets: dict[tuple[str, int], dict[int, Interval]] = {}
        for partition, started in unfinished.items():
            start, end = pending[partition]
            datasets.setdefault((started.digest, started.partitions), {})[partition] = start, min(end, started.end)
        for (_, partitions), intervals in datasets.items():
            if len(intervals) == partitions or now_ms >= self._reassignment_deadline_ms:
                return intervals

        new = {partition: interval for partition, interval in pending.items() if partition not in unfinished}
        interval_elapsed = self._due_ms is not None and now_ms >= self._due_ms
        records = sum(end - start - self._gaps.get((partition, start), 0) for partition, (start, end) in new.items())
        if interval_elapsed or records >= self._due_records:
            return _limit_evenly(new, self._max_records)
        return {}

    def wait_ms(self, pending: Mapping[int, Interval], now_ms: int) -> int | None:
        """Returns the time until a dataset is due, or None if only new records can make one due."""
        unfinished = self._pending_unfinished(pending)
        times = [self._reassignment_deadline_ms if partition in unfinished else self._due_ms for partition in pending]
        return min((max(0, due_ms - now_ms) for due_ms in times if due_ms is not None), default=None)

    def _pending_unfinished(self, pending: Mapping[int, Interval]) -> dict[int, StartedDataset]:
        """Returns the unfinished datasets by partition, except where retention has deleted all of their records."""
        return {
            partition: started
            for partition, started in self._unfinished.items()
            if partition in pending and pending[partition][0] < started.end
        }


def _limit_evenly(pending: Mapping[int, Interval], max_records: int) -> dict[int, Interval]:
    """Returns at most `max_records` offsets from the starts of the intervals, divided as evenly as possible."""
    limited = {}
    remaining = max_records
    shortest_first = sorted(pending.items(), key=lambda item: item[1][1] - item[1][0])
    for index, (partition, (start, end)) in enumerate(shortest_first):
        count = min(end - start, -(-remaining // (len(shortest_first) - index)))
        remaining -= count
        if count:
            limited[partition] = start, start + count
    return limited


# Group membership


class RangeConsumer(InternalConsumer):
    """Returns consecutive ranges of one topic, and commits each range after it has been processed.

    The consumer follows the high watermarks of its partitions, but fetches no records. While the application processes
    a range, the consumer keeps its partitions. It leaves the group only if it blocks another member for too long.

    Args:
        topic: The name of the topic.
        trigger: When a range is due. See `StreamPlanner`.
        max_records: The maximum number of offsets in one range.
        on_missing: What to do if retention has deleted records that were not returned yet.
        settings: The consumer's settings. `auto_offset_reset` applies to partitions without a committed offset.
    """

    def __init__(
        self, topic: str, trigger: Trigger, max_records: int, on_missing: OnMissing, settings: Mapping[str, Any]
    ) -> None:
        defaults = {"max_poll_interval_ms": _LONG_DATASET_MS}
        config = defaults | ConsumerConfig.normalize(settings) | {"enable_auto_commit": False}
        super().__init__(ConsumerOptions(watermarks_only=True), config)
        self._topic = topic
        self._on_missing = on_missing
        self._planner = StreamPlanner(trigger, max_records, _now_ms())
        self._has_end = trigger.available_now
        self._stopped = False
        # The partitions that were assigned but have not started yet. They have no committed start offset.
        self._starting: set[TopicPartition] = set()
        self._member: ConsumerGroupMetadata | None = None  # Its place in the group when the last range began.
        try:
            self.subscribe(topic, on_assign=RangeConsumer._on_assign)
            self._topic_id = self.run_within(None, self.core.metadata.topic, topic).topic_id
            if self._has_end:
                self.driver.run(self.core.set_ends("latest", self._planner))
        except BaseException:
            self.close()
            raise

    def stop(self) -> None:
        """Makes `next_range` return None from now on. It is safe in any thread and in signal handlers."""
        self._stopped = True
        self.wakeup()

    def next_range(self) -> TopicRange | None:
        """Waits until the trigger fires, and returns the next range. Returns None when the stream has ended.

        Raises:
            OffsetOutOfRange: Retention has deleted records that were not returned yet, and `on_missing` is "error".
            UnknownTopicOrPartition: The topic was deleted.
            RayQueueError: The errors of `poll`. An unavailable leader or coordinator is not an error.
        """
        timeout: float | None = 0.0
        while not self._stopped:
            self._wait_for_change(timeout)
            timeout = 0.0
            # The group would continue with a new topic of the same name, and omit the unread records of the old one.
            info = self.core.metadata.topics.get(self._topic)
            if info is None or info.topic_id != self._topic_id:
                raise UnknownTopicOrPartition(f"Topic {self._topic!r} was deleted.")
            if self._starting:
                self._start_partitions()
                continue
            if any(0 <= state.readable_end < position for state, position in self._positions().items()):
                self._refresh_watermarks()
            pending = self._pending()
            now_ms = _now_ms()
            if self._planner.next_dataset(pending, now_ms):
                if (dataset := self._begin_range()) is not None:
                    return dataset
            elif self._has_end and self.driver.run(self.core.iteration_finished()):
                return None
            else:
                wait_ms = self._planner.wait_ms(pending, now_ms)
                timeout = None if wait_ms is None else wait_ms / 1000
        return None

    def commit_range(self, processed: TopicRange) -> bool:
        """Commits the end of a range whose records have been processed. Returns False if its partitions were lost."""
        return self._commit(_ends_of(processed))

    def progress_after(self, current: TopicRange) -> ConsumerGroupMetadata:
        """Returns what a transaction needs to commit the most recent range, instead of `commit_range`.

        The group rejects that commit if another member has owned one of the partitions since the range began.

        Raises:
            WriteFailed: That is already the case. The transaction would only fence the new owner.
        """
        assert self._member is not None
        if not self._commit(_starts_of(current)):
            raise WriteFailed(
                f"The stream has lost partitions of {current!r}, so it wrote nothing. Their next owner repeats them."
            ) from PartitionNotOwned("The group has rejected the commit.")
        return self._member._replace(positions=_ends_of(current))

    def resume_range(self, current: TopicRange, pause: float) -> bool:
        """Begins the most recent range again, once the consumer is a member and `pause` seconds have passed.

        Returns:
            False if another member owns or has processed a part of the range, or if the consumer was stopped.
        """
        self.rewind()
        earliest = time.monotonic() + pause
        while not self._stopped:
            self._wait_for_change(_OUTAGE_WAIT_S)
            if self._starting:
                self._start_partitions()
            if not self._starting and time.monotonic() >= earliest and self.driver.run(self._is_settled()):
                positions = self.known_positions()
                if any(positions.get(partition) != start for partition, start, _ in current):
                    return False
                if self._start_range(current):
                    return True
        return False

    async def _is_settled(self) -> bool:
        return not self.core.needs_attention and self.core.commits.require_group("write").is_settled()

    def store_failure(self, current: TopicRange, error: str) -> None:
        """Stores why the most recent range was not committed, so that the status can show it after the loop has ended.

        The caller must be sure that no transaction commits the range, because this commits its start again.
        """
        offsets = _starts_of(current)
        for offset in offsets:
            offset.metadata = StreamFailure(error, offset.metadata or "").encode()
        try:
            self.commit(offsets=offsets)
        except RayQueueError as failure:
            log.warning("Failed to store the error of the stream in its group: %s", failure)

    def rewind(self) -> None:
        """Continues at the group's offsets, once the transactions that have stored offsets there have ended."""
        self.seek_to_committed()
        self._starting.update(self.assignment())

    def _wait_for_change(self, timeout: float | None) -> None:
        """Handles rebalances and watermarks. Returns after the timeout, or soon after something has changed."""
        with suppress(Wakeup):
            self.wait_for_result(lambda: True, timeout)

    # Partitions

    def _on_assign(self, partitions: list[TopicPartition]) -> None:
        self._starting.update(partitions)

    def _start_partitions(self) -> None:
        """Looks up the offsets of new partitions, and commits those that are missing, unmarked or show a failure.

        Without a committed start, "latest" would skip records after a crash.
        """
        starting = sorted(self._starting.intersection(self.assignment()))
        try:
            # A position is known only after the previous owner's transaction has ended, so the offsets are then final.
            positions = {partition: self.position(partition) for partition in starting}
            committed = self.committed(starting)
        except RayQueueError as error:
            _log_or_raise(error, f"Failed to look up the start of {len(starting)} partitions of {self._topic}")
            return
        updates = []
        for tp in committed:
            metadata = str(StartedDataset.parse(tp.metadata) or STREAM_MARK)
            if tp.metadata != metadata:
                offset = positions[tp] if tp.offset is None else tp.offset
                updates.append(TopicPartition(tp.topic, tp.partition, offset, metadata))
        if self._commit(updates):
            for partition in committed:
                self._planner.on_assigned(partition.partition, partition.metadata, _now_ms())
            self._starting.clear()

    def _positions(self) -> dict[TopicPartitionState, int]:
        states = list(self.core.subscriptions.assignment.values())
        return {state: state.position for state in states if state.position is not None}

    def _pending(self) -> dict[int, tuple[int, int]]:
        """Returns the offsets of each partition that have not been returned yet."""
        pending = {}
        for state, position in self._positions().items():
            end = state.readable_end if state.end is None else state.end
            if end > position:
                pending[state.partition] = position, end
        return pending

    # Ranges

    def _begin_range(self) -> TopicRange | None:
        """Returns None if no range with records is due after all, or if partitions have just moved to other members."""
        self._refresh_watermarks()
        pending = self._pending()
        now_ms = _now_ms()
        intervals = self._planner.next_dataset(pending, now_ms)
        if not intervals:
            return None
        dataset = TopicRange(
            self._topic, {partition: [pair] for partition, pair in intervals.items()}, self._topic_id.hex()
        )
        try:
            results = self.run_within(None, measure, self.core.metadata, dataset, 1, self.core.config.read_committed)
        except RayQueueError as error:
            _log_or_raise(error, f"Failed to count the records of {self._topic}")
            return None
        # Deleted offsets are not measured, so they count as records and the read reports them.
        gaps = [result.offsets[-1] - result.offsets[0] - result.records[-1] for result in results]
        if sum(gaps) == dataset.offsets:
            if self.commit_range(dataset):
                self._seek_past(dataset)
            return None
        self._planner.on_measured(dataset, gaps)
        if not self._planner.next_dataset(pending, now_ms):
            return None
        return dataset if self._start_range(dataset) else None

    def _start_range(self, dataset: TopicRange) -> bool:
        """Stores a range in the group and moves past it. Returns False if its partitions were lost."""
        self._member = self.consumer_group_metadata()
        if not self._commit(_starts_of(dataset)):
            return False
        self._planner.on_started(dataset, _now_ms())
        self._seek_past(dataset)
        return True

    def _seek_past(self, dataset: TopicRange) -> None:
        for partition, _, end in dataset:
            self.seek((self._topic, partition), end)

    def _refresh_watermarks(self) -> None:
        """Fetches the current offsets from the leaders, and handles positions that are outside their logs."""
        positions = self._positions()
        try:
            numbers = [state.partition for state in positions]
            watermarks = self.run_within(
                None, fetch_watermarks, self.core.metadata, self._topic, numbers, self.core.config.read_committed
            )
            # A position within an open transaction is valid, so only the high watermark can prove that it is not.
            ahead = [
                state.partition for state, offset in positions.items() if offset > watermarks[state.partition].high
            ]
            limits = watermarks | self.run_within(None, fetch_watermarks, self.core.metadata, self._topic, ahead)
        except RayQueueError as error:
            _log_or_raise(error, f"Failed to look up the end offsets of {self._topic}")
            return
        for state, position in positions.items():
            state.readable_end = max(state.readable_end, watermarks[state.partition].high)
            low, high = limits[state.partition]
            if not low <= position <= high:
                problem = (
                    f"Group {self.core.config.group_id!r} cannot resume at offset {position} of {state}, whose "
                    f"log starts at {low} and ends at {high}"
                )
                if self._on_missing == "error":
                    raise OffsetOutOfRange(f"{problem}. Pass on_missing='earliest' to read the remaining records.")
                log.warning("%s. The stream continues at the start of the log.", problem)
                self.seek(state.key, low)
                self._commit([TopicPartition(self._topic, state.partition, low, STREAM_MARK)])

    def _commit(self, offsets: list[TopicPartition]) -> bool:
        """Commits, however long the coordinator is unavailable. Returns False if the partitions were lost."""
        while True:
            try:
                self.commit(offsets=offsets)
                return True
            except (PartitionNotOwned, UnknownMember) as error:
                cause: RayQueueError = error
            except RayQueueError as error:
                if self._stopped:
                    raise
                _log_or_raise(error, f"Failed to commit the offsets of {self._topic}")
                if self.core.commits.require_group("commit").commit_epoch != JOIN_EPOCH:
                    continue
                cause = error
            log.warning(
                "Lost partitions of topic %s. Their uncommitted records will be processed again: %s", self._topic, cause
            )
            time.sleep(_REJECTED_COMMIT_WAIT_S)
            return False


def _starts_of(offsets: TopicRange) -> list[TopicPartition]:
    describe = partial(StartedDataset, offsets.digest, len(offsets.intervals))
    return [TopicPartition(offsets.topic, partition, start, str(describe(end))) for partition, start, end in offsets]


def _ends_of(offsets: TopicRange) -> list[TopicPartition]:
    return [TopicPartition(offsets.topic, partition, end, STREAM_MARK) for partition, _, end in offsets]


def _log_or_raise(error: RayQueueError, failure: str) -> None:
    if not error.retriable:
        raise error
    log.warning("%s. Retrying: %s", failure, error)


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
