"""The driver side of a stream: a group member that receives ranges of offsets instead of records."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from rayqueue.client.subscription_state import TopicPartitionState
from rayqueue.config.clients import ConsumerConfig
from rayqueue.config.settings import INT32_MAX
from rayqueue.consumer import Consumer
from rayqueue.data.positions import fetch_bounds
from rayqueue.data.reading import OnMissing
from rayqueue.data.stream_plan import Begun, StreamPlan
from rayqueue.data.topic_range import TopicRange
from rayqueue.data.trigger import Trigger
from rayqueue.errors import (
    OffsetOutOfRange,
    PartitionNotOwned,
    RayQueueError,
    UnknownMember,
    UnknownTopicOrPartition,
    Wakeup,
)
from rayqueue.protocol.groups import JOIN_EPOCH
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.stream")

# The time that a member waits after a rejected commit, so that its heartbeat can report the lost partitions.
_REJECTED_COMMIT_WAIT_S = 0.1


class RangeConsumer(Consumer):
    """Returns consecutive ranges of one topic, and commits each range after it has been processed.

    The consumer follows the high watermarks of its partitions, but fetches no records. While the application processes
    a range, the consumer keeps its partitions, however long that takes.

    Args:
        topic: The name of the topic.
        trigger: When a range is due. See `StreamPlan`.
        max_records: The maximum number of offsets in one range.
        on_missing: What to do if retention has deleted records that were not returned yet.
        settings: The consumer's settings. `auto_offset_reset` applies to partitions without a committed offset.
    """

    _watermarks_only = True

    def __init__(
        self, topic: str, trigger: Trigger, max_records: int, on_missing: OnMissing, settings: Mapping[str, Any]
    ) -> None:
        defaults = {"max_poll_interval_ms": INT32_MAX}
        super().__init__(defaults | ConsumerConfig.normalize(settings) | {"enable_auto_commit": False})
        self._topic = topic
        self._on_missing = on_missing
        self._plan = StreamPlan(trigger, max_records, _now_ms())
        self._has_end = trigger.ends
        self._stopped = False
        # The partitions that were assigned but have not started yet. They have no committed start offset.
        self._starting: set[TopicPartition] = set()
        try:
            self.subscribe(topic, on_assign=RangeConsumer._on_assign)
            if self._has_end:
                self._driver.run(self._core.set_ends("latest", self._plan))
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
            if self._topic not in self._core.metadata.topics:
                raise UnknownTopicOrPartition(f"Topic {self._topic!r} was deleted.")
            if self._starting:
                self._start_partitions()
                continue
            if any(0 <= state.high_watermark < position for state, position in self._positions().items()):
                self._refresh_bounds()
            pending, now_ms = self._pending(), _now_ms()
            if self._plan.next(pending, now_ms):
                if (found := self._begin_range()) is not None:
                    return found
            elif self._has_end and self._driver.run(self._core.iteration_finished()):
                return None
            else:
                wait_ms = self._plan.wait_ms(pending, now_ms)
                timeout = None if wait_ms is None else wait_ms / 1000
        return None

    def done(self, processed: TopicRange) -> None:
        """Commits the end of a range whose records have been processed."""
        self._commit([TopicPartition(processed.topic, partition, end) for partition, _, end in processed])

    def _wait_for_change(self, timeout: float | None) -> None:
        """Handles rebalances and watermarks. Returns after the timeout, or soon after something has changed."""
        self._core.fetcher.ready.clear()  # The partitions never have records, so the call must not skip its wait.
        with suppress(Wakeup):
            self._read(lambda: True, timeout)

    # Partitions

    def _on_assign(self, partitions: list[TopicPartition]) -> None:
        self._starting.update(partitions)

    def _start_partitions(self) -> None:
        """Commits the start of partitions without an offset. After a crash, "latest" would otherwise skip records."""
        starting = sorted(self._starting.intersection(self.assignment()))
        try:
            committed = self.committed(starting)
            positions = {partition: self.position(partition) for partition in committed}
        except RayQueueError as error:
            _log_or_raise(error, f"Failed to look up the start of {len(starting)} partitions of {self._topic}")
            return
        uncommitted = [partition for partition in committed if partition.offset is None]
        if self._commit([TopicPartition(one.topic, one.partition, positions[one]) for one in uncommitted]):
            for partition in committed:
                self._plan.assigned(partition.partition, partition.metadata, _now_ms())
            self._starting.clear()

    def _positions(self) -> dict[TopicPartitionState, int]:
        states = list(self._core.subscriptions.assignment.values())
        return {state: state.position for state in states if state.position is not None}

    def _pending(self) -> dict[int, tuple[int, int]]:
        """Returns the offsets of each partition that have not been returned yet."""
        pending = {}
        for state, position in self._positions().items():
            end = state.high_watermark if state.end is None else state.end
            if end > position:
                pending[state.partition] = position, end
        return pending

    # Ranges

    def _begin_range(self) -> TopicRange | None:
        """Returns None if no range is due after all, or if partitions have just moved to other members."""
        self._refresh_bounds()
        intervals = self._plan.next(self._pending(), _now_ms())
        if not intervals:
            return None
        topic_id = self._core.subscriptions.select(None)[0].topic_id
        found = TopicRange(self._topic, {partition: [one] for partition, one in intervals.items()}, topic_id.hex())
        starts = [
            TopicPartition(self._topic, partition, start, str(Begun(found.digest, len(intervals), end)))
            for partition, start, end in found
        ]
        if not self._commit(starts):
            return None
        self._plan.began(found, _now_ms())
        for partition, _, end in found:
            self.seek((self._topic, partition), end)
        return found

    def _refresh_bounds(self) -> None:
        """Fetches the current offsets from the leaders, and handles positions that are outside their logs."""
        positions = self._positions()
        try:
            numbers = [state.partition for state in positions]
            bounds = self._run(None, fetch_bounds, self._core.metadata, self._topic, numbers)
        except RayQueueError as error:
            _log_or_raise(error, f"Failed to look up the end offsets of {self._topic}")
            return
        for state, position in positions.items():
            low, high = bounds[state.partition]
            state.high_watermark = max(state.high_watermark, high)
            if not low <= position <= high:
                missing = OffsetOutOfRange(
                    f"Group {self._config.group_id!r} cannot resume at offset {position} of {state}, which has offsets "
                    f"{low} to {high - 1}. Pass on_missing='earliest' to read the remaining records."
                )
                if self._on_missing == "error":
                    raise missing
                log.warning("%s", missing)
                self.seek(state.key, low)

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
                if self._core.require_group("commit").commit_epoch != JOIN_EPOCH:
                    continue
                cause = error
            log.warning(
                "Lost partitions of topic %s. Their uncommitted records will be processed again: %s", self._topic, cause
            )
            time.sleep(_REJECTED_COMMIT_WAIT_S)
            return False


def _log_or_raise(error: RayQueueError, failure: str) -> None:
    if not error.retriable:
        raise error
    log.warning("%s. Retrying: %s", failure, error)


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
