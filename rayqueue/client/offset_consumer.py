"""A member of a group that follows which offsets of a topic wait to be read, and reads no records itself."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.consumer.background import in_background
from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.consumer.engine import Engine
from rayqueue.client.consumer.inbox import WakeUp
from rayqueue.consumer import Consumer
from rayqueue.errors import OffsetOutOfRange, UnknownTopicOrPartition
from rayqueue.protocol.groups import JOIN_EPOCH

log = logging.getLogger("rayqueue.stream")

# The servers send the ends of the partitions without credit. So little credit keeps them from sending the records too,
# but for a batch now and then, which is dropped.
_CREDIT_BYTES = 1024
_BUFFER_BYTES = 1 << 40  # never full: the server sends no news of a partition whose buffer is


class OffsetConsumer(Consumer):
    """What a stream of datasets needs of a consumer. The partitions that it is given are paused at first.

    Args:
        topic: its name.
        ends: nothing is pending beyond the ends of the partitions as of now.
        on_missing: records that retention took before they were handed out: "error" or "earliest".
        settings: of the consumer; `auto_offset_reset` is for partitions of which the group has committed nothing.
    """

    def __init__(self, topic: str, ends: bool, on_missing: str, settings: Mapping[str, Any]) -> None:
        super().__init__(
            enable_auto_commit=False, fetch_max_bytes=_CREDIT_BYTES, max_partition_fetch_bytes=_BUFFER_BYTES, **settings
        )
        self.topic = topic
        # What is missing later on is another question than where to begin.
        self._machine.reset_by("none" if on_missing == "error" else on_missing)
        try:
            self.subscribe(topic, on_assign=lambda consumer, came: consumer.pause(*came))
            self._finished: Callable[[], bool] | None = self._freeze("latest") if ends else None
        except BaseException:
            self.close()
            raise

    @property
    def client(self) -> ClusterClient:
        """Its way to the cluster."""
        return self._engine.client

    @property
    def topic_id(self) -> bytes:
        """Of the topic that is followed."""
        return self._topic_id(self.topic)

    @property
    def is_finished(self) -> bool:
        """Whether it has ends, and has reached them."""
        return self._finished is not None and self._finished()

    @property
    def is_joining(self) -> bool:
        """Whether it is not a member yet, or not any more."""
        return self._membership is not None and self._membership.standing().epoch == JOIN_EPOCH

    def exclusively(self) -> AbstractContextManager[None]:
        """Keeps other threads out for a series of calls."""
        return self._guard

    @staticmethod
    def now_ms() -> int:
        """The consumer's monotonic clock."""
        return Engine.now_ms()

    def wait(self, timeout_s: float | None) -> None:
        """Sleeps until there is news of the group or of the partitions' ends, until `wake`, or until time is out."""
        self._engine.perform()
        self._engine.wait(timeout_s)

    def wake(self) -> None:
        """Ends a `wait`. For any thread, and for signal handlers."""
        inbox = self._engine.inbox
        # On another thread: a handler may have interrupted this one just where it holds the inbox's lock.
        in_background(lambda: inbox.put(WakeUp()), "stop", lambda error: log.warning("%s", error))

    def take_news(self) -> None:
        """Gives up and takes partitions, and learns of their ends.

        Raises: as `poll`.
        """
        try:
            self._reader.turn()
        except OffsetOutOfRange as error:
            for cursor in self._machine.cursors.values():
                if cursor.error is not None and cursor.position is not None:
                    raise self._gone(cursor, cursor.log_start, cursor.high_watermark) from error
            raise
        if self.topic not in self._machine.leaders.topics:
            raise UnknownTopicOrPartition(f"Topic {self.topic!r} was deleted.")

    def _at_work(self) -> list[Cursor]:
        return [c for c in self._machine.cursors.values() if c.position is not None and not c.paused and not c.error]

    def pending(self) -> dict[int, tuple[int, int]]:
        """The offsets that wait to be handed out, as far as this consumer knows."""
        found = {}
        for cursor in self._at_work():
            end = cursor.high_watermark if cursor.limit is None else cursor.limit
            if cursor.position is not None and end > cursor.position:
                found[cursor.partition] = cursor.position, end
        return found

    def partitions_at_work(self) -> list[int]:
        """Those that have a position, and are neither paused nor held up by an error."""
        return [cursor.partition for cursor in self._at_work()]

    def move_on(self, offsets: Mapping[int, int]) -> None:
        """All below these offsets, by partition, was handed out."""
        for partition, offset in offsets.items():
            self._machine.seek(self._machine.cursors[self.topic, partition], offset)
        self._engine.perform()

    def learn_bounds(self, partition: int, low: int, high: int) -> None:
        """The partition's leader holds the offsets from `low` to before `high`.

        Raises:
            OffsetOutOfRange: the position is below them, and on_missing is "error".
        """
        cursor = self._machine.cursors[self.topic, partition]
        if cursor.position is not None and cursor.position < low:
            gone = self._gone(cursor, low, high)
            if self._machine.limits.reset == "none":
                raise gone
            log.warning("%s", gone)
            self._machine.seek(cursor, low)
        self._machine.on_end(cursor, high)

    def _gone(self, cursor: Cursor, low: int, high: int) -> OffsetOutOfRange:
        return OffsetOutOfRange(
            f"Group {self._config.group_id!r} cannot resume at offset {cursor.position} of "
            f"{cursor.topic}-{cursor.partition}, which has offsets {low} to {high - 1}. Pass on_missing='earliest' to "
            "read the remaining records."
        )
