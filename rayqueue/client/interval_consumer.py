"""A consumer that is moved from one interval of offsets to the next."""

from __future__ import annotations

from collections.abc import Generator

import pyarrow as pa

from rayqueue.consumer import Consumer
from rayqueue.errors import RayQueueError
from rayqueue.types import TopicPartition


class IntervalConsumer(Consumer):
    """Reads one interval of one partition at a time. Unlike `Consumer.iter_batches` it does not wait for records that
    were lost."""

    def begin(self, where: TopicPartition, is_known: bool) -> None:
        """Reads this partition from its offset on, and no other.

        Args:
            is_known: the topic's metadata, which is large where there are many partitions, was asked for just now.

        Raises:
            UnknownTopicOrPartition: there is none.
        """
        if not (is_known and self._move(where)):
            self.assign([where])

    def _move(self, where: TopicPartition) -> bool:
        with self._guard:
            self._reader.let_go()
            return self._assignment.move(where.topic, where.partition, where.offset or 0)

    def tables(
        self, where: TopicPartition, end: int, columns: tuple[str, ...] | None, max_records: int | None, wait_s: float
    ) -> Generator[pa.Table, None, None]:
        """The partition's records from the position on, up to `end`; a table without rows where none came for
        `wait_s`."""
        with self._guard:
            finished = self._freeze({where: end})
        try:
            while True:
                with self._guard:
                    table = self._reader.table(max_records, wait_s, columns, finished)
                if not table.num_rows and finished():
                    return
                yield table
        finally:
            self._thaw(True)

    def topic_id(self, topic: str) -> bytes:
        """Of the topic that is read under this name."""
        return self._topic_id(topic)

    def stop(self) -> None:
        """Has the present call, or else the next one, raise a RayQueueError, even if it waits. From any thread."""
        self._reader.interrupt(RayQueueError("this reader was stopped"))
