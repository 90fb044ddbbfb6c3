"""An endless topic as a sequence of bounded datasets: `stream_topic`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Generic, Literal, TypeVar

from rayqueue.client.arguments import column_names, positive
from rayqueue.client.consumer.layout import TopicLayout
from rayqueue.config.clients import ADMIN_SETTINGS, ConsumerConfig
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
    """An endless topic as a sequence of bounded datasets, none of them empty::

        for ds in rayqueue.stream_topic("events", group_id="etl", trigger=30.0):
            ds.map_batches(clean).write_parquet("events/")

    The offsets of a dataset are committed when the loop asks for the next one. So consume it inside the loop. A
    `break`, an error or a crash commits nothing of the last one: it comes again, with the same records, when the group
    goes on. To end after a dataset and have it committed, call `stop()` on the stream. Streams of one group share the
    partitions, and take over from each other.

    Args:
        topic: its name.
        group_id: the consumer group that remembers how far the stream has come.
        trigger: when a dataset is made of what has come: seconds (or a timedelta) from the beginning of one to that of
            the next; {"records": 100_000}, as soon as there are so many; {"seconds": 30, "records": 100_000}, whichever
            comes first; or "available_now", for what there is now, after which the loop ends.
        columns: as of `read_topic`.
        max_records: of a dataset. A backlog comes in several, without waiting in between.
        auto_offset_reset: where the group begins with partitions of which it has committed nothing.
        on_missing: records that retention has taken before the stream came to them: "error", or "earliest", to go on
            with what there is.
        override_num_blocks, concurrency, ray_remote_args: as of `read_topic`.
        **settings: of a Consumer: `cluster`, `bootstrap_servers`, `token`, `group_instance_id`, ...

    Raises:
        ConfigError: the trigger is none, or a setting is unknown.
        UnknownTopicOrPartition: there is no such topic; also from the loop, when it is deleted.
        SchemaMismatch: there is no such column.
        OffsetOutOfRange: from the loop: records are missing, see on_missing.
    """
    from rayqueue.data.datasource import read_topic  # imports Ray, which a stream's other parts do without

    due = Trigger.of(trigger)
    positive(max_records, "max_records")
    check_on_missing(on_missing)
    member = {name: settings.pop(name) for name in list(settings) if name.replace(".", "_") in _OF_MEMBERS}
    common = {name: value for name, value in settings.items() if name.replace("_", ".") in ADMIN_SETTINGS}
    with connected(common) as (client, _):
        dataset_schema(TopicLayout(client.topic(topic)), column_names(columns))
    # Here and below as they were given: in the life of a stream all brokers may move, and "auto" finds them anew.
    member |= {**common, "group_id": group_id, "auto_offset_reset": auto_offset_reset}
    if ConsumerConfig.parse({**settings, **member}).group_id is None:
        raise ConfigError("a stream needs a group, which remembers how far it has come: group_id=")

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
    """What a `for` loop over a stream runs through. Each loop joins the group, and leaves it however it ends.

    Args:
        join: a member of the group.
        read: makes a dataset of a range.

    Attributes:
        range: the `TopicRange` of the dataset that was handed out last, or None. One that failed or was cut short
            comes again with the same range: name by it what you write, and nothing is there twice.
    """

    def __init__(self, join: Callable[[], RangeConsumer], read: Callable[[TopicRange], T]) -> None:
        self._join = join
        self._read = read
        self._consumer: RangeConsumer | None = None
        self._stopped = False
        self.range: TopicRange | None = None

    def __iter__(self) -> Iterator[T]:
        if self._consumer is not None:
            raise RayQueueError("a loop over this stream is under way: end it, or make another stream")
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
        """Ends the loop when the present dataset is done, which is committed; a loop that is yet to begin gives none.
        For any thread, and signal handlers."""
        self._stopped = True
        consumer = self._consumer
        if consumer is not None:
            consumer.stop()
