"""A member of a consumer group that is handed ranges of offsets in place of records: the driver's side of a stream."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from typing import Any

from rayqueue.client.leader_queries import query_offsets
from rayqueue.client.offset_consumer import OffsetConsumer
from rayqueue.config.settings import INT32_MAX
from rayqueue.data.reading import OnMissing
from rayqueue.data.stream_plan import Begun, StreamPlan
from rayqueue.data.topic_range import TopicRange
from rayqueue.data.trigger import Trigger
from rayqueue.errors import (
    PartitionNotOwned,
    RayQueueError,
    UnknownMember,
)
from rayqueue.protocol.replica import EARLIEST_TIMESTAMP, LATEST_TIMESTAMP
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.stream")

_REFUSED_S = 0.1  # the member hears soon that it has lost what it could not commit


class RangeConsumer(OffsetConsumer):
    """Hands out ranges of one topic, one after another, and commits each when the next is asked for.

    It wakes for news of its group and of the ends of its partitions. While a range is worked on, it sends heartbeats
    but gives no partition up: the group waits until the next range is asked for, however long that takes.

    Args:
        topic, on_missing, settings: see `OffsetConsumer`.
        trigger, max_records: see `StreamPlan`.
    """

    def __init__(
        self, topic: str, trigger: Trigger, max_records: int, on_missing: OnMissing, settings: Mapping[str, Any]
    ) -> None:
        self._plan = StreamPlan(trigger, max_records, self.now_ms())
        self._stopped = threading.Event()
        # A dataset may take as long as it takes.
        super().__init__(topic, trigger.ends, on_missing, {"max_poll_interval_ms": INT32_MAX, **settings})

    def stop(self) -> None:
        """`next_range` gives None from now on. For any thread, and for signal handlers."""
        self._stopped.set()
        self.wake()

    def next_range(self) -> TopicRange | None:
        """The next offsets, once the trigger says so; None: there will be none any more.

        Raises:
            OffsetOutOfRange: retention has taken records that were not handed out yet, and on_missing is "error".
            UnknownTopicOrPartition: the topic is gone.
            RayQueueError: as `poll`. A leader or coordinator that is away is waited for.
        """
        with self.exclusively():
            while not self._stopped.is_set():
                self._look_around()
                if self.paused():
                    continue  # where they begin could not be found out yet
                pending, now_ms = self.pending(), self.now_ms()
                if self._plan.next(pending, now_ms):
                    begun = self._begin_dataset()
                    if begun is not None:
                        return begun
                    continue
                if self.is_finished:
                    return None
                wait_ms = self._plan.wait_ms(pending, now_ms)
                self.wait(None if wait_ms is None else wait_ms / 1000)
            return None

    def done(self, dataset: TopicRange) -> None:
        """All records of the range are processed: the group goes on after them."""
        self._persist([TopicPartition(dataset.topic, partition, end) for partition, _, end in dataset])

    # --- partitions --------------------------------------------------------------------------------------------------

    def _look_around(self) -> None:
        """Gives up and takes partitions."""
        self.take_news()
        came = self.paused()
        if came:
            self._begin_partitions(came)

    def _begin_partitions(self, came: list[TopicPartition]) -> None:
        """Commits a start for partitions without a committed offset: after a crash, "latest" would be looked up again,
        and skip what came meanwhile. The partitions stay paused until that is done."""
        try:
            committed = self.committed(came)
            positions = {tp: self.position(tp) for tp in committed}
        except RayQueueError as error:
            self._try_on(error, f"Failed to look up the start of {len(came)} partitions of {self.topic}")
            return
        unbegun = [TopicPartition(tp.topic, tp.partition, positions[tp]) for tp in committed if tp.offset is None]
        if self._persist(unbegun):
            for tp in committed:
                self._plan.assigned(tp.partition, tp.metadata, self.now_ms())
            self.resume(*came)

    # --- datasets ----------------------------------------------------------------------------------------------------

    def _begin_dataset(self) -> TopicRange | None:
        """None: there is nothing to be made of what waits, or partitions went to others just now."""
        self._ask_leaders()
        found = self._plan.next(self.pending(), self.now_ms())
        intervals = {partition: [one] for partition, one in found.items()}
        made = TopicRange(self.topic, intervals, self.topic_id.hex())
        begun = [
            TopicPartition(made.topic, partition, start, str(Begun(made.digest, len(found), end)))
            for partition, start, end in made
        ]
        if not made or not self._persist(begun):
            return None
        self._plan.began(made, self.now_ms())
        self.move_on({partition: end for partition, _, end in made})
        return made

    def _ask_leaders(self) -> None:
        """Asks the leaders for the partitions' bounds: news of records that came during the last dataset may be
        missing."""
        try:
            partitions = self.partitions_at_work()
            lows = query_offsets(self.client, [(self.topic, number, EARLIEST_TIMESTAMP) for number in partitions])
            highs = query_offsets(self.client, [(self.topic, number, LATEST_TIMESTAMP) for number in partitions])
        except RayQueueError as error:
            self._try_on(error, f"Failed to look up the end offsets of {self.topic}")
            return
        for partition, low, high in zip(partitions, lows, highs, strict=True):
            self.learn_bounds(partition, min(low.offset, high.offset), high.offset)

    # --- committing --------------------------------------------------------------------------------------------------

    def _persist(self, offsets: list[TopicPartition]) -> bool:
        """Commits, however long the coordinator is away. False: partitions were lost to other members, which continue
        at the committed offsets."""
        while True:
            try:
                self.commit(offsets=offsets)
                return True
            except (PartitionNotOwned, UnknownMember) as error:
                lost: RayQueueError = error
            except RayQueueError as error:
                if self._stopped.is_set():
                    raise
                self._try_on(error, f"Failed to commit the offsets of {self.topic}")
                if not self.is_joining:
                    continue
                lost = error
            log.warning(
                "Lost partitions of topic %s. Their uncommitted records will be processed again: %s", self.topic, lost
            )
            self.wait(_REFUSED_S)
            return False

    @staticmethod
    def _try_on(error: RayQueueError, what: str) -> None:
        """Raises what will not pass by itself."""
        if not error.retriable:
            raise error
        log.warning("%s. Retrying: %s", what, error)
