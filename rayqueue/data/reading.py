"""Reading the records of a range, in any process: on a host with a replica from its files, elsewhere as a stream."""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any, Literal

import pyarrow as pa

from rayqueue.client.arguments import column_names
from rayqueue.consumer import Consumer
from rayqueue.data.topic_range import TopicRange
from rayqueue.errors import ConfigError, OffsetOutOfRange, RayQueueError, UnknownTopicOrPartition
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.data")

OnMissing = Literal["error", "earliest"]

_WAIT_S = 5.0  # without a record, before the leader is asked whether there are any


def check_on_missing(given: Any) -> None:
    """Raises ConfigError where it is neither "error" nor "earliest"."""
    if given not in ("error", "earliest"):
        raise ConfigError(f"on_missing must be 'error' or 'earliest', not {given!r}.")


class _IntervalConsumer(Consumer):
    """Reads one interval of one partition at a time. Unlike `iter_batches`, it does not wait for lost records."""

    def begin(self, start: TopicPartition, metadata_is_fresh: bool) -> None:
        """Assigns one partition. A topic's metadata can be large, so the caller can avoid fetching it again.

        Raises:
            UnknownTopicOrPartition: The partition does not exist.
        """
        if metadata_is_fresh:
            self._driver.run(self._core.assign([start]))
        else:
            self.assign([start])

    def tables(
        self, start: TopicPartition, end: int, columns: tuple[str, ...] | None, max_records: int | None, timeout: float
    ) -> Generator[pa.Table | None, None, None]:
        """Yields the records up to `end`. Yields None whenever no record has arrived for `timeout` seconds."""
        take = self._core.table_taker(max_records, columns)
        with self._stopping_at({(start.topic, start.partition): end}):
            while (table := self._read(take, timeout, True)) is not None or not self._core.all_partitions_at_end():
                yield table

    def topic_id(self) -> bytes:
        """Returns the id of the topic that is being read."""
        return self._core.subscriptions.select(None)[0].topic_id


class RangeReader:
    """Reads ranges one after another, on one thread at a time; another one may stop it.

    Args:
        connection: settings of the consumer: `bootstrap_servers`, `token`, ...
        on_missing: records that retention has taken: "error" raises, "earliest" leaves them out.

    Raises:
        ConfigError: a setting is unknown or malformed.
    """

    def __init__(self, connection: Mapping[str, Any], on_missing: OnMissing = "error") -> None:
        check_on_missing(on_missing)
        self._on_missing = on_missing
        # A reset could lead out of the range, or into another topic of that name: what to do is said here.
        self._consumer = _IntervalConsumer(dict(connection), auto_offset_reset="none")

    def read(
        self, wanted: TopicRange, columns: Sequence[str] | None = None, max_records: int | None = None
    ) -> Generator[pa.Table, None, None]:
        """See `read_range`. What is left of one reading has to be closed before the next one begins."""
        names = column_names(columns)
        is_known = False  # the metadata
        for partition, start, end in wanted:
            at = start
            while at < end:
                where = TopicPartition(wanted.topic, partition, at)
                self._begin(wanted, where, is_known)
                is_known = True
                try:
                    yield from self._tables(wanted, where, end, names, max_records)
                    at = end
                except OffsetOutOfRange:
                    at = self._held_from(wanted, where, end)

    def _begin(self, wanted: TopicRange, where: TopicPartition, is_known: bool) -> None:
        try:
            self._consumer.begin(where, is_known)
        except UnknownTopicOrPartition as error:
            if not wanted.topic_id:
                raise
            raise UnknownTopicOrPartition(
                f"Topic {wanted.topic!r} was deleted after this range was created."
            ) from error
        check_same_topic(wanted, self._consumer.topic_id())

    def _tables(
        self, wanted: TopicRange, where: TopicPartition, end: int, columns: tuple[str, ...] | None, count: int | None
    ) -> Iterator[pa.Table]:
        """The partition's records from the position on."""
        with closing(self._consumer.tables(where, end, columns, count, _WAIT_S)) as tables:
            for table in tables:
                if table is not None:
                    yield table
                else:
                    self._held_from(wanted, where, end)

    def _held_from(self, wanted: TopicRange, where: TopicPartition, end: int) -> int:
        """The first offset from the position on that the partition has. A leader that is away is waited for.

        Raises:
            OffsetOutOfRange, UnknownTopicOrPartition: see `read_range`.
        """
        consumer = self._consumer
        check_same_topic(wanted, consumer.topic_id())
        at = consumer.position(where)
        try:
            low, high = consumer.get_watermark_offsets(where, _WAIT_S)
        except RayQueueError as error:
            if not error.retriable:
                raise
            log.warning("Still waiting to read %s-%d at offset %d: %s", where.topic, where.partition, at, error)
            return at
        if low <= at < high:
            return at  # there are more, which take their time: first these, then what is missing
        check_held(f"{where.topic}-{where.partition}", (at, end), (low, high), self._on_missing)
        return max(at, low)

    def stop(self) -> None:
        """Has `read`, in whichever thread, end by a RayQueueError, also when it waits for records. From any thread."""
        self._consumer.wakeup()

    def close(self) -> None:
        """Ends its connections."""
        self._consumer.close()

    def __enter__(self) -> RangeReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def read_range(
    wanted: TopicRange,
    connection: Mapping[str, Any],
    columns: Sequence[str] | None = None,
    max_records: int | None = None,
    on_missing: OnMissing = "error",
) -> Iterator[pa.Table]:
    """The records of a range, interval by interval, each in the order of its offsets.

    Args:
        wanted: which.
        connection, on_missing: see `RangeReader`.
        columns: those of `Consumer.consume_arrow` that are wanted, in this order; others are not decoded.
        max_records: rows a table at most; None: about 8 MB a table.

    Yields:
        Tables as by `Consumer.consume_arrow`, none of them empty, each of one partition.

    Raises:
        OffsetOutOfRange: retention has taken records of the range, and on_missing is "error"; or the log ends before
            the range does.
        UnknownTopicOrPartition: the topic is gone, or was deleted and created again.
    """
    with RangeReader(connection, on_missing) as reader:
        yield from reader.read(wanted, columns, max_records)


def check_held(name: str, wanted: tuple[int, int], held: tuple[int, int], on_missing: OnMissing) -> None:
    """Raises OffsetOutOfRange where a partition (its name is for the message) lacks some of the offsets wanted. Those
    that retention has taken may be missing when on_missing is "earliest"."""
    (start, end), (low, high) = wanted, held
    if low > start and on_missing == "error":
        raise OffsetOutOfRange(
            f"Offset {start} of {name} was deleted, and the log now starts at {low}. Pass on_missing='earliest' to "
            "read the remaining records."
        )
    if high < end and low < end:
        raise OffsetOutOfRange(
            f"Offset {end - 1} is beyond the end of {name}, which is {high}. Records may have been lost in an unclean "
            "leader election."
        )


def check_same_topic(wanted: TopicRange, topic_id: bytes) -> None:
    """Raises UnknownTopicOrPartition where the name belongs to another topic than the range's by now."""
    if wanted.topic_id and wanted.topic_id != topic_id.hex():
        raise UnknownTopicOrPartition(
            f"Topic {wanted.topic!r} was deleted and recreated after this range was created, so its records no longer "
            "exist."
        )
