"""The duties that the leader of a queue has in addition to serving the queue's share group.

The leader enforces `queue.max.size`, reports the size, purges the queue on request, deletes the finished records, and
deletes a queue that has expired.

The records before the oldest unfinished item are deleted by advancing the start of the log. After that item, each
replica frees the segments that contain only finished items (see `storage.finished_segments`). Both happen only after
the share coordinator has stored that the items are finished, because the next leader would otherwise deliver them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from rayqueue.common.format.batch_header import BatchHeader
from rayqueue.common.protocol.share import QueueSizeResponse
from rayqueue.errors import QueueFull, RayQueueError, RequestTimeout
from rayqueue.server.replication.context import TICK_INTERVAL_S, ReplicaContext, TokenBucket
from rayqueue.server.replication.partition import FetchIsolation
from rayqueue.server.share.active_partition import COORDINATOR_WAIT_S, ActiveSharePartition
from rayqueue.server.share.share_partition import MAX_DELAYED_BATCHES, DelayedRecords

log = logging.getLogger(__name__)

# Each deletion flushes the log and its checkpoint on every replica.
CLEANUP_INTERVAL_S = 2.0
DELETION_TIMEOUT_S = 10.0
# Hundreds of queues with an occasional item would keep the disk busy with these flushes. The queues of a process
# therefore share a limit for the deletions in small logs.
SMALL_LOG_BYTES = 1 << 20
SMALL_DELETIONS_PER_S = 10


class QueueLeader:
    """Runs for as long as the share partition of a queue is active.

    Args:
        context: The services of the process.
        share: The share partition of the queue's group.
        delete_queue: Asks the controller to delete the queue and its dead letters.
        is_held: Returns whether a client has an open handle that keeps the queue from expiring.
        small_deletions: Has a token for each deletion in a small log that this process may start.
    """

    def __init__(
        self,
        context: ReplicaContext,
        share: ActiveSharePartition,
        delete_queue: Callable[[], Awaitable[None]],
        is_held: Callable[[], bool],
        small_deletions: TokenBucket,
    ) -> None:
        self.share = share
        self._context = context
        self._partition = share.partition
        self._delete_queue = delete_queue
        self._is_held = is_held
        self._small_deletions = small_deletions
        self._used_at_s = context.loop.time()  # A new leader does not know the last use, so it starts to count again.
        self._room_lock = asyncio.Lock()
        self._blocked_ms: int | None = None  # The last time at which the queue had no room for a producer.
        self._task = context.spawn(self._clean_up_periodically())

    def close(self) -> None:
        self._task.cancel()

    def note_use(self) -> None:
        """Postpones the expiration of the queue."""
        self._used_at_s = self._context.loop.time()

    def check_room(self, log_end: int, count: int, is_delayed: bool) -> None:
        """Checks that `count` new records may be appended at the offset `log_end`.

        Raises:
            QueueFull: They would exceed `queue.max.size`, or the limit for delayed items.
            NotLeaderOrFollower: The size of the queue is not known yet.
        """
        self.note_use()
        if is_delayed and self.share.serving_machine().is_at_delay_limit:
            raise QueueFull(
                f"The queue {self._partition.topic.name!r} has reached its limit of {MAX_DELAYED_BATCHES} delayed "
                "items. Wait until some of them are due, or use several queues."
            )
        max_size = self._partition.config.queue_max_size
        if max_size and (size := self.share.serving_machine().waiting_count(log_end)) + count > max_size:
            self._blocked_ms = self.share.now().monotonic_ms
            raise QueueFull(
                f"Cannot add {count} items to the queue {self._partition.topic.name!r}, which has {size} items and a "
                f"limit of {max_size}."
            )

    def has_blocked_producers(self, since_ms: int) -> bool:
        """Returns whether the queue is full, and has had no room for a producer at or after a monotonic time."""
        is_producer_waiting = self._room_lock.locked()
        was_producer_blocked = self._blocked_ms is not None and self._blocked_ms >= since_ms
        if not (is_producer_waiting or was_producer_blocked):
            return False
        return 0 < self._partition.config.queue_max_size <= self.share.serving_machine().waiting_count(self._log_end())

    def add_delayed_batch(self, header: BatchHeader) -> None:
        """Notes a batch with `DELAYED_BATCH` that has just passed `check_room` and has been appended."""
        records = DelayedRecords(header.base_offset, header.last_offset + 1, header.min_timestamp)
        self.share.serving_machine().add_delayed_put(records)

    async def size(self, room: int, max_wait_s: float) -> QueueSizeResponse:
        """Returns the size of the queue, after waiting at most `max_wait_s` until it has room for `room` items."""
        self.note_use()
        await self.share.loaded()
        if room:
            try:
                async with asyncio.timeout(max_wait_s):
                    await self._wait_for_room(room, max_wait_s)
            except TimeoutError:
                pass  # The caller sees from the size that there is no room.
            self._blocked_ms = self.share.now().monotonic_ms
        return self._size(self.share.readable_end)

    def _size(self, end_offset: int) -> QueueSizeResponse:
        machine = self.share.serving_machine()
        max_size = self._partition.config.queue_max_size
        size = machine.waiting_count(end_offset)
        return QueueSizeResponse(size, max_size, machine.in_flight_count, machine.delayed_count)

    def _log_end(self) -> int:
        return self._partition.read_bounds(FetchIsolation.LOG_END).log_end

    async def wait_until_empty(self, max_wait_s: float) -> QueueSizeResponse:
        """Returns the size of the queue, after waiting at most `max_wait_s` until all of its items are finished.

        The size includes the uncommitted items, because a new leader's high watermark can be behind confirmed puts.
        """
        self.note_use()
        share = self.share
        machine = await self.share.loaded()

        def is_empty() -> bool:
            return not share.is_serving or not (machine.in_flight_count or machine.waiting_count(self._log_end()))

        await share.condition.wait_for(is_empty, max_wait_s)
        share.serving_machine()
        response = self._size(self._log_end())
        if is_empty():
            await share.store()  # A failover must not bring items back, and a replaced leader misses the new ones.
        return response

    async def purge(self) -> int:
        """Removes the waiting and the delayed items, and returns their number when that has been stored."""
        self.note_use()
        share = self.share
        await self.share.loaded()
        log_end = self._log_end()  # A new leader's high watermark can be behind confirmed puts.
        if not await share.condition.wait_for(
            lambda: not share.is_serving or share.readable_end >= log_end, COORDINATOR_WAIT_S
        ):
            raise RequestTimeout(f"The last items of the queue {self._partition.topic.name!r} are not replicated yet.")
        count = share.serving_machine().purge(share.readable_end)
        share.changed()
        await share.store()
        return count

    async def _wait_for_room(self, room: int, max_wait_s: float) -> None:
        """Lets the waiting producers continue one at a time, so that one free place does not wake all of them."""
        share = self.share
        log_end = self._log_end

        def has_room() -> bool:
            if not share.is_serving or not (max_size := self._partition.config.queue_max_size):
                return True
            return share.serving_machine().waiting_count(log_end()) + room <= max_size

        async def hand_over(previous_end: int) -> None:
            await share.condition.wait_for(lambda: not share.is_serving or log_end() > previous_end, TICK_INTERVAL_S)
            self._room_lock.release()

        await self._room_lock.acquire()
        try:
            await share.condition.wait_for(has_room, max_wait_s)
        except BaseException:
            self._room_lock.release()
            raise
        self._context.spawn(hand_over(log_end() if share.is_serving else 0))

    async def _free_finished_segments(self) -> None:
        """Passes the finished ranges that contain a whole segment to the replicas, once they have been stored.

        The ranges extend as far as possible, because the segments of a follower can start at other offsets.
        """
        machine = self.share.serving_machine()
        leader = self._partition.leader
        assert leader is not None
        ranges: list[tuple[int, int]] = []
        for segment in self._partition.leader_log().segments[:-1]:
            if segment.base_offset >= machine.next_offset:
                break
            first, end = machine.finished_range(segment.base_offset)
            if machine.start_offset < first and segment.next_offset <= end and (first, end) not in ranges[-1:]:
                ranges.append((first, end))
        if ranges != list(leader.finished_ranges):
            await self.share.store()
            leader.free_finished(ranges)

    async def _delete_finished_prefix(self, is_forced: bool) -> None:
        finished = min(self.share.stored_start_offset, self.share.readable_end)
        if finished <= self._partition.read_bounds(FetchIsolation.LOG_END).log_start:
            return
        if not is_forced and self._partition.leader_log().size_bytes < SMALL_LOG_BYTES:
            if not self._small_deletions.available():
                return
            self._small_deletions.take(1)
        deadline_s = self._context.loop.time() + DELETION_TIMEOUT_S
        await self._partition.delete_records(finished, deadline_s, deadline_s)

    def _has_expired(self) -> bool:
        unused_ms = (self._context.loop.time() - self._used_at_s) * 1000
        return 0 <= self._partition.config.queue_expiration_ms <= unused_ms and not self._is_held()

    async def _delete_if_expired(self) -> None:
        if not self._has_expired():
            return
        await self.share.store()  # A leader that has been replaced does not know whether the queue is in use.
        if self._has_expired():  # A client may have returned during the write.
            log.info("Deleting the queue %r, which has been unused for queue.expiration.ms", self._partition.topic.name)
            await self._delete_queue()

    async def _clean_up_periodically(self) -> None:
        while True:
            await asyncio.sleep(CLEANUP_INTERVAL_S)
            await self.clean_up()

    async def clean_up(self, is_forced: bool = False) -> None:
        """Deletes the finished items, or the queue if it has expired. `is_forced` lifts the limit for small logs."""
        delete_prefix = partial(self._delete_finished_prefix, is_forced)
        for duty in (delete_prefix, self._free_finished_segments, self._delete_if_expired):
            try:
                if self.share.is_serving:
                    await duty()
            except RayQueueError as error:
                level = logging.DEBUG if error.retriable else logging.WARNING
                log.log(level, "Failed to clean up the queue %r. Retrying: %s", self._partition.topic.name, error)
