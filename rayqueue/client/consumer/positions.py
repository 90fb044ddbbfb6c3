"""The part of a consumer that is about offsets: where it stands, where it could stand, and moving there."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple, overload

from rayqueue.client.arguments import (
    PartitionLike,
    PartitionMap,
    requested_offset,
    timeout_seconds,
    timestamp_ms,
    topic_partition,
    topic_partitions,
)
from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.consumer.engine import Engine
from rayqueue.client.consumer.guard import Guard
from rayqueue.client.consumer.reader import Reader
from rayqueue.client.leader_queries import query_offsets
from rayqueue.errors import ConfigError, RequestTimeout, UnknownTopicOrPartition
from rayqueue.protocol.replica import EARLIEST_TIMESTAMP, LATEST_TIMESTAMP
from rayqueue.types import OFFSET_BEGINNING, OFFSET_END, TopicPartition, Watermarks


class OffsetAndTimestamp(NamedTuple):
    """A result of `Consumer.offsets_for_times`.

    Attributes:
        offset: The offset of the record.
        timestamp: The record's timestamp, in milliseconds since the epoch.
    """

    offset: int
    timestamp: int


class Positions:
    """Positions of the partitions that a consumer reads."""

    _guard: Guard
    _engine: Engine
    _reader: Reader
    _timeout_s: float

    # --- moving ------------------------------------------------------------------------------------------------

    def seek(self, partition: PartitionLike, offset: int | None = None) -> None:
        """Sets the offset of the next record to return from a partition, and clears any error on that partition.

        If the offset is outside the log, the next read follows `auto.offset.reset`.

        Args:
            partition: An assigned partition.
            offset: An offset, `OFFSET_BEGINNING` or `OFFSET_END`. The default is `partition.offset`.

        Raises:
            UnknownTopicOrPartition: The partition is not assigned to this consumer.
            OffsetOutOfRange: The offset is negative and is not one of the two constants.
        """
        with self._guard:
            tp = topic_partition(partition)
            start = requested_offset(TopicPartition(tp.topic, tp.partition, tp.offset if offset is None else offset))
            if start is None:
                raise ConfigError(f"seek() requires an offset, as in seek({tp!r}, offset).")
            cursor = self._cursor(tp)
            self._reader.let_go()
            self._engine.machine.seek(cursor, start)
            self._fix_latest()

    def seek_to_beginning(self, *partitions: Any) -> None:
        """Seeks to the first available record of the given partitions, or of all assigned partitions."""
        self._seek_all(partitions, OFFSET_BEGINNING)

    def seek_to_end(self, *partitions: Any) -> None:
        """Seeks to the current end of the given partitions, or of all assigned partitions."""
        self._seek_all(partitions, OFFSET_END)

    def _seek_all(self, partitions: tuple[Any, ...], offset: int) -> None:
        with self._guard:
            for cursor in self._cursors(partitions):
                self._reader.let_go()
                self._engine.machine.seek(cursor, "earliest" if offset == OFFSET_BEGINNING else "latest")
            self._fix_latest()

    def _fix_latest(self, *also: str) -> None:
        """The end is the end as of this call, not as of the next poll: so it is looked up now. also: other resets
        that may come to that."""
        waiting = [c.key for c in self._engine.machine.cursors.values() if c.reset in ("latest", *also)]
        if waiting:
            self._reader.await_positions(self._timeout_s, waiting)
        else:
            self._engine.perform()

    def pause(self, *partitions: Any) -> None:
        """Stops returning records from the given partitions, or from all assigned partitions, until `resume`."""
        with self._guard:
            for cursor in self._cursors(partitions):
                self._reader.let_go()
                self._engine.machine.pause(cursor)
            self._engine.perform()

    def resume(self, *partitions: Any) -> None:
        """Resumes the given paused partitions, or all of them."""
        with self._guard:
            for cursor in self._cursors(partitions):
                self._engine.machine.resume(cursor)
            self._engine.perform()

    def paused(self) -> list[TopicPartition]:
        """Returns the paused partitions, sorted."""
        with self._guard:
            return [TopicPartition(*c.key) for _, c in sorted(self._engine.machine.cursors.items()) if c.paused]

    # --- asking ------------------------------------------------------------------------------------------------

    def position(self, partition: PartitionLike, timeout: float | None = None) -> int:
        """Returns the offset of the next record that the consumer will return from a partition.

        Args:
            partition: An assigned partition.
            timeout: The maximum time to wait if the position must be looked up, in seconds. The default is
                `request.timeout.ms`.

        Raises:
            UnknownTopicOrPartition: The partition is not assigned to this consumer.
            RequestTimeout: The timeout expired.
            OffsetOutOfRange: The partition has no position, and `auto.offset.reset` is `none`.
        """
        with self._guard:
            cursor = self._cursor(topic_partition(partition))
            if cursor.position is None:
                wait = timeout_seconds(timeout)
                self._reader.await_positions(self._timeout_s if wait is None else wait, [cursor.key])
            if cursor.position is not None:
                return cursor.position
            error = cursor.error or self._engine.machine.fatal
            if error is not None:
                raise type(error)(*error.args)
            raise RequestTimeout(
                f"Timed out while looking up the position in {cursor.topic}-{cursor.partition}. You can retry."
            )

    def get_watermark_offsets(self, partition: PartitionLike, timeout: float | None = None) -> Watermarks:
        """Returns the log start offset and the high watermark of a partition.

        Args:
            partition: Any partition. It does not have to be assigned.
            timeout: The maximum time to wait, in seconds. The default is `request.timeout.ms`.

        Raises:
            UnknownTopicOrPartition: The topic or the partition does not exist.
        """
        with self._guard:
            topic, number = topic_partition(partition)
            questions = [(topic, number, EARLIEST_TIMESTAMP), (topic, number, LATEST_TIMESTAMP)]
            low, high = query_offsets(self._engine.client, questions, timeout_seconds(timeout))
            return Watermarks(low.offset, high.offset)

    @overload
    def offsets_for_times(
        self, times: PartitionMap[int | datetime], timeout: float | None = None
    ) -> dict[TopicPartition, OffsetAndTimestamp | None]: ...

    @overload
    def offsets_for_times(
        self, times: Sequence[TopicPartition], timeout: float | None = None
    ) -> list[TopicPartition]: ...

    def offsets_for_times(
        self, times: PartitionMap[int | datetime] | Sequence[TopicPartition], timeout: float | None = None
    ) -> Any:
        """Finds the first record at or after a given time in each partition (KIP-79).

        Args:
            times: A dict from partition to time, or a list of `TopicPartition` objects with the time in `offset`. A
                time is in milliseconds since the epoch, or a `datetime`. A naive `datetime` is in local time.
            timeout: The maximum time to wait, in seconds. The default is `request.timeout.ms`.

        Returns:
            For a dict, a dict from `TopicPartition` to `OffsetAndTimestamp`, with `None` if all records are older. For
                a list, a list of `TopicPartition` objects for `seek`, with `OFFSET_END` if all records are older.
        """
        with self._guard:
            if isinstance(times, Mapping):
                asked = [(topic_partition(p), timestamp_ms(when)) for p, when in times.items()]
            else:
                asked = [(tp, timestamp_ms(tp.offset)) for tp in topic_partitions(times)]
            questions = [(tp.topic, tp.partition, when) for tp, when in asked]
            answers = query_offsets(self._engine.client, questions, timeout_seconds(timeout))
            found = [OffsetAndTimestamp(a.offset, a.timestamp) if a.offset >= 0 else None for a in answers]
            places = [TopicPartition(tp.topic, tp.partition) for tp, _ in asked]
            if isinstance(times, Mapping):
                return dict(zip(places, found, strict=True))
            for place, one in zip(places, found, strict=True):
                place.offset = OFFSET_END if one is None else one.offset
            return places

    def lag(self) -> dict[TopicPartition, int]:
        """Returns the number of records between the position and the high watermark of each assigned partition."""
        with self._guard:
            keys = sorted(self._engine.machine.cursors)
            ends = self._ends(keys)
            return {TopicPartition(*key): max(0, ends[key] - self.position(TopicPartition(*key))) for key in keys}

    def _ends(self, keys: list[tuple[str, int]]) -> dict[tuple[str, int], int]:
        answers = query_offsets(self._engine.client, [(*key, LATEST_TIMESTAMP) for key in keys])
        return {key: answer.offset for key, answer in zip(keys, answers, strict=True)}

    # --- which partitions --------------------------------------------------------------------------------------

    def _cursor(self, tp: TopicPartition) -> Cursor:
        cursor = self._engine.machine.cursors.get((tp.topic, tp.partition))
        if cursor is None:
            raise UnknownTopicOrPartition(
                f"{tp.topic}-{tp.partition} is not assigned to this consumer. Assign it, or subscribe and poll first."
            )
        return cursor

    def _cursors(self, given: tuple[Any, ...]) -> list[Cursor]:
        """Partitions given one by one, as a list, or not at all (then all)."""
        if not given:
            return list(self._engine.machine.cursors.values())
        return [self._cursor(tp) for item in given for tp in topic_partitions(item)]
