"""Reads the records of a `TopicRange` as Arrow tables, in any process."""

from __future__ import annotations

import logging
from collections.abc import Generator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from rayqueue.client.arguments import column_names
from rayqueue.consumer import Consumer
from rayqueue.data.topic_range import OnMissing, Slice, TopicRange, Watermarks, check_available, check_topic_id
from rayqueue.errors import OffsetOutOfRange, RayQueueError, UnknownTopicOrPartition
from rayqueue.format.column_types import ColumnType
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.data")

# After this long without a record, the reader asks the leader whether the remaining records exist.
_IDLE_TIMEOUT_S = 5.0


def warn_about_pickles(topic: str, schema: pa.Schema) -> None:
    """Logs a warning if tables with this schema contain Python objects as bytes."""
    names = [f.name for f in schema if any(node.is_pickled and node.is_opaque for node in ColumnType(f).walk())]
    if names:
        log.warning(
            "The Python objects in topic %s (%s) are returned as pickled bytes. Pass allow_pickle=True to load them if "
            "you trust every client that can write to the topic.",
            topic,
            ", ".join(names),
        )


class RangeReader(Consumer):
    """A consumer that reads ranges. Unlike `iter_batches`, it does not wait forever for records that were lost.

    One thread at a time may read, and any thread may call `stop`.

    Args:
        settings: The consumer's settings.
        on_missing: What to do if retention has deleted part of a range.
    """

    def __init__(self, settings: Mapping[str, Any], on_missing: OnMissing = "error") -> None:
        # An automatic reset could move the position out of the range, or into a new topic with the same name.
        super().__init__(dict(settings), auto_offset_reset="none")
        self._on_missing = on_missing
        # The log start of each partition at which the reader has last skipped records.
        self._skipped_to: dict[int, int] = {}

    def read(
        self, offsets: TopicRange, columns: Sequence[str] | None = None, max_records: int | None = None
    ) -> Generator[pa.Table, None, None]:
        """Yields the records of a range, sorted by partition and offset. Close the generator before the next call.

        Args:
            offsets: The range.
            columns: The columns to return, as in `Consumer.consume_arrow`.
            max_records: The maximum number of rows in a table. By default a table has about 8 MB.

        Yields:
            Tables that are not empty, in the range's schema version. Each contains records of one interval.

        Raises:
            OffsetOutOfRange: The log ends before the range does, or records were deleted and `on_missing` is "error".
            UnknownTopicOrPartition: The topic was deleted.
        """
        names = column_names(columns)
        if offsets.topic_id:
            self._core.subscriptions.fix_schema_version(bytes.fromhex(offsets.topic_id), offsets.schema_version)
        refresh_metadata = True
        for partition, start, end in offsets:
            while start < end:
                position = TopicPartition(offsets.topic, partition, start)
                self._assign_partition(offsets, position, refresh_metadata)
                refresh_metadata = False  # The metadata of a topic with many partitions is large.
                try:
                    yield from self._read_until(offsets, position, end, names, max_records)
                    start = end
                except OffsetOutOfRange:
                    start = self._next_available_offset(offsets, position, end)

    def stop(self) -> None:
        """Makes `read` raise a `RayQueueError`, even while it waits for records."""
        self.wakeup()

    def _assign_partition(self, offsets: TopicRange, position: TopicPartition, refresh_metadata: bool) -> None:
        try:
            if refresh_metadata:
                self.assign([position])
            else:
                self._driver.run(self._core.assign([position]))
        except UnknownTopicOrPartition as error:
            if not offsets.topic_id:
                raise
            raise UnknownTopicOrPartition(
                f"Topic {offsets.topic!r} was deleted after this range was created."
            ) from error
        self._check_topic_id(offsets)

    def _check_topic_id(self, offsets: TopicRange) -> None:
        check_topic_id(offsets, self._core.subscriptions.select(None)[0].topic_id)

    def _read_until(
        self,
        offsets: TopicRange,
        partition: TopicPartition,
        end: int,
        columns: tuple[str, ...] | None,
        max_records: int | None,
    ) -> Generator[pa.Table, None, None]:
        take = self._core.table_taker(max_records, columns)
        with self._stopping_at({(partition.topic, partition.partition): end}):
            while True:
                if (table := self._read(take, _IDLE_TIMEOUT_S, True)) is not None:
                    yield table
                elif self._core.all_partitions_at_end():
                    return
                else:
                    self._next_available_offset(offsets, partition, end)

    def _next_available_offset(self, offsets: TopicRange, partition: TopicPartition, end: int) -> int:
        """Returns the offset at which to continue, or raises the errors of `read`."""
        self._check_topic_id(offsets)
        position = self.position(partition)
        try:
            watermarks = Watermarks(*self.get_watermark_offsets(partition, _IDLE_TIMEOUT_S))
        except RayQueueError as error:
            if not error.retriable:
                raise
            log.warning(
                "Still waiting to read %s-%d at offset %d: %s", partition.topic, partition.partition, position, error
            )
            return position
        # The reader warns once for each deletion, even if it affects many intervals. It returns the records that exist
        # before it reports a log that ends too early.
        is_new_deletion = position < watermarks.low and watermarks.low != self._skipped_to.get(partition.partition)
        if is_new_deletion or position >= watermarks.high:
            check_available(partition.topic, Slice(partition.partition, position, end), watermarks, self._on_missing)
            self._skipped_to[partition.partition] = watermarks.low
        return max(position, watermarks.low)
