"""An endless topic as a sequence of bounded datasets: `stream_topic`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Generic, Literal, TypeVar

from rayqueue.client.arguments import column_names, positive_int
from rayqueue.client.tables import TopicLayout
from rayqueue.config.clients import AdminConfig, ConsumerConfig
from rayqueue.data.columns import dataset_schema
from rayqueue.data.connection import connected
from rayqueue.data.range_consumer import RangeConsumer
from rayqueue.data.reading import OnMissing, check_on_missing
from rayqueue.data.topic_range import TopicRange
from rayqueue.data.trigger import Trigger, TriggerLike
from rayqueue.errors import ConfigError, RayQueueError

T = TypeVar("T")

# Settings of the stream's member of the group; the others are of the tasks that read, as in `read_topic`.
_OF_MEMBERS = ("group_instance_id", "heartbeat_interval_ms", "partition_assignment", "session_timeout_ms")


def _is_member_setting(name: str) -> bool:
    setting = ConsumerConfig.find(name)
    return setting is not None and setting.attribute in _OF_MEMBERS


def stream_topic(
    topic: str,
    group_id: str,
    trigger: TriggerLike = 30.0,
    columns: Sequence[str] | None = None,
    *,
    max_records: int = 10_000_000,
    auto_offset_reset: Literal["earliest", "latest"] = "earliest",
    on_missing: OnMissing = "error",
    override_num_blocks: int | None = None,
    concurrency: int | None = None,
    ray_remote_args: Mapping[str, Any] | None = None,
    **settings: Any,
) -> TopicStream[Any]:
    """Reads a topic continuously as a sequence of bounded, non-empty Ray datasets.

    The stream commits the offsets of a dataset when your loop requests the next one. Datasets are lazy, so you must
    execute each one inside the loop. After a `break`, an exception or a crash, the group receives the last dataset
    again, with the same offsets. Call `TopicStream.stop` to commit the current dataset and end the loop.

    Streams with the same `group_id` share the topic's partitions.

    Args:
        topic: The name of the topic.
        group_id: The consumer group that stores the stream's progress.
        trigger: When to create the next dataset. A number of seconds or a `timedelta` sets an interval. `{"records":
            n}` waits for `n` records. `{"seconds": s, "records": n}` waits for whichever comes first. `"available_now"`
            reads the records that exist now and then ends the loop.
        columns: The columns to return, as in `read_topic`.
        max_records: The maximum number of records in a dataset. A larger backlog is split into several datasets, with
            no wait between them.
        auto_offset_reset: Where to start in partitions without a committed offset.
        on_missing: What to do if retention deletes unread records. `"error"` raises `OffsetOutOfRange`, and
            `"earliest"` skips them.
        override_num_blocks: The number of read tasks for each dataset.
        concurrency: The maximum number of concurrent read tasks.
        ray_remote_args: Options for the read tasks.
        **settings: Consumer settings, such as `cluster`, `token` and `group_instance_id`.

    Raises:
        ConfigError: The trigger or a setting is invalid.
        UnknownTopicOrPartition: The topic does not exist. The loop raises this error if the topic is deleted.
        SchemaMismatch: The topic does not have one of the requested columns.
        OffsetOutOfRange: Raised by the loop if unread records were deleted.
    """
    from rayqueue.data.datasource import read_topic  # imports Ray, which a stream's other parts do without

    due = Trigger.of(trigger)
    positive_int(max_records, "max_records")
    check_on_missing(on_missing)
    member = {name: settings.pop(name) for name in list(settings) if _is_member_setting(name)}
    common = {name: value for name, value in settings.items() if AdminConfig.find(name)}
    with connected(common) as (client, _):
        dataset_schema(TopicLayout(client.topic(topic)), column_names(columns))
    # Here and below as they were given: in the life of a stream all brokers may move, and "auto" finds them anew.
    member |= {**common, "group_id": group_id, "auto_offset_reset": auto_offset_reset}
    if ConsumerConfig.parse({**settings, **member}).group_id is None:
        raise ConfigError("stream_topic requires a group_id to store its progress.")

    def read(wanted: TopicRange) -> Any:
        return read_topic(
            wanted,
            columns=columns,
            on_missing=on_missing,
            override_num_blocks=override_num_blocks,
            concurrency=concurrency,
            ray_remote_args=ray_remote_args,
            **settings,
        )

    return TopicStream(lambda: RangeConsumer(topic, due, max_records, on_missing, member), read)


class TopicStream(Generic[T]):
    """The iterable that `stream_topic` returns. Each loop over it joins the group, and leaves the group when it ends.

    Attributes:
        range: The `TopicRange` of the most recent dataset, or `None` before the first one. A repeated dataset has the
            same range, so you can use `range.digest` to name its output.
    """

    def __init__(self, join: Callable[[], RangeConsumer], read: Callable[[TopicRange], T]) -> None:
        self._join = join
        self._read = read
        self._consumer: RangeConsumer | None = None
        self._stopped = False
        self.range: TopicRange | None = None

    def __iter__(self) -> Iterator[T]:
        if self._consumer is not None:
            raise RayQueueError(
                "Another loop is already iterating over this stream. End that loop, or create another stream."
            )
        consumer = self._consumer = self._join()
        if self._stopped:  # looked at after `_consumer` is set, which `stop` does the other way round
            consumer.stop()
        try:
            with consumer:
                while (found := consumer.next_range()) is not None:
                    self.range = found
                    yield self._read(found)
                    consumer.done(found)  # not after a `break` or an error: both end the loop at the `yield`
        finally:
            self._consumer = None

    def stop(self) -> None:
        """Ends the loop after the current dataset, and commits that dataset.

        You can call this method from any thread or from a signal handler. If the loop has not started, it yields
        nothing.
        """
        self._stopped = True
        consumer = self._consumer
        if consumer is not None:
            consumer.stop()
