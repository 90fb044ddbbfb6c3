"""Watches whether a member of a group polls, and logs why it has nothing to read. It runs on the scheduler.

A member that does not poll keeps the partitions that no other member is waiting for. For the others, the first of these
rules that applies decides:

1. The member has a *successor*. That is a member that the main thread of an interactive interpreter has created after
   its last poll of this one, and now polls instead, as when a notebook cell runs again. The member leaves once the
   successor has waited for a few seconds. It must poll to rejoin, so it leaves at most once for each new consumer.
2. The application has finished a revoked partition, and has no callback. The member releases it (`hand_over`).
3. A job holds records of a revoked partition. The member keeps it, because the next owner would repeat the whole job.
4. The last poll was more than `max.poll.interval.ms` ago. The member leaves.

A stage's worker never gives up a partition between two polls because another member is waiting. Its records are in
calls that the consumer does not know.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

from rayqueue.client.consumer.group_waits import awaited_partitions, explain_wait, find_member
from rayqueue.client.consumer.hand_over import PartitionReader
from rayqueue.client.consumer.membership import GroupMembership, MemberState
from rayqueue.client.network.scheduler import ScheduledTask, TaskScheduler
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.protocol.groups import (
    DESCRIBE_GROUP,
    DescribeGroupRequest,
    assigned_partitions,
)
from rayqueue.errors import (
    RayQueueError,
)

log = logging.getLogger("rayqueue.consumer")

MONITOR_INTERVAL_S = 1.0
SUCCESSOR_WAIT_S = 3.0
# A member logs the reason if it has had no coordinator, or has waited for partitions, for this long.
WARNING_DELAY_S = 5.0
EXPLANATION_INTERVAL_S = 10.0


class MemberMonitor:
    """Applies the rules of the module docstring for as long as a member is subscribed.

    Args:
        member: The member.
        scheduler: The client's scheduler.
        config: The consumer's settings.
        describe_lag: Returns a phrase about the consumer's lag, for the warning about `max.poll.interval.ms`.
        reader: The consumer. Without it, the member never gives up a partition because another member is waiting.
    """

    def __init__(
        self,
        member: GroupMembership,
        scheduler: TaskScheduler,
        config: ConsumerConfig,
        describe_lag: Callable[[], str] = str,
        reader: PartitionReader | None = None,
    ) -> None:
        self._member = member
        self._scheduler = scheduler
        self._config = config
        self._describe_lag = describe_lag
        self._reader = reader
        self._successor_wait_s = 0.0  # The time for which a successor has polled while it was waiting for this member.
        self._giving_way: ScheduledTask[None] | None = None
        member.run_while_subscribed(self._monitor, self._explain_waiting)

    def _unblock_group(self, reader: PartitionReader, elapsed: float) -> None:
        """Applies the rules of the module docstring. `elapsed` is the time since the previous call."""
        member = self._member
        successors = self._successors()
        waiting = [successor for successor in successors if self._blocks(successor)]
        if not waiting:
            self._successor_wait_s = 0.0
        elif any(successor.is_active for successor in waiting):
            # While the thread polls neither member, it may still be processing the records of this one.
            self._successor_wait_s += elapsed
        if member.is_active or (self._giving_way is not None and not self._giving_way.done):
            return
        if self._is_replaced() or member.to_release():
            self._giving_way = self._scheduler.spawn(self._give_way(reader))

    def _successors(self) -> list[GroupMembership]:
        """Returns the newer members that the main thread polls instead of this one. Any thread may call this method."""
        member = self._member
        if member.session is None or self._reader is None or member.polling or self._reader.is_task_running():
            return []
        newer = filter(None, (reference() for reference in member.newer_members))
        in_main_thread = (other for other in newer if other.thread == member.thread == member.session.thread)
        return [other for other in in_main_thread if member.shares_topics_with(other)]

    def _blocks(self, successor: GroupMembership) -> bool:
        """Returns whether a successor lacks partitions because of this member."""
        member = self._member
        is_standby = successor.state is MemberState.STABLE and not successor.has_assignment
        # A cell that was interrupted before its partitions arrived never acquires them, so none would be revoked.
        return (is_standby and bool(member.owned)) or bool(member.to_release() or member.to_acquire())

    def _is_replaced(self) -> bool:
        return self._successor_wait_s >= SUCCESSOR_WAIT_S and bool(self._successors())

    async def _give_way(self, reader: PartitionReader) -> None:
        """Releases the finished partitions. Otherwise it may commit and leave, unless the consumer polls meanwhile."""
        member = self._member
        try:
            # A successor needs all partitions. It would stop waiting if it received only the revoked ones.
            if not self._successors() and await reader.hand_over():
                return
            is_stuck = member.progress.is_overdue and reader.is_blocking()
            if not (self._is_replaced() or (is_stuck and await self._is_awaited())):
                return
        except RayQueueError as error:  # The heartbeats receive the same error and handle it.
            log.debug("Failed to give up partitions of group %r: %s", member.group_id, error)
            return
        await reader.commit_processed()
        if member.polled or member.polling or member.state is not MemberState.STABLE:
            return
        if self._is_replaced():
            reason = "the main thread now polls a newer consumer, as when a notebook cell runs again"
        elif member.progress.is_overdue:
            reason = "it has exceeded max.poll.interval.ms, and another member is waiting for its partitions"
        else:
            return
        log.warning(
            "Member %s leaves group %r until its next poll, because %s.", member.member_id, member.group_id, reason
        )
        member.leave_until_next_poll()

    async def _is_awaited(self) -> bool:
        """Returns whether another member needs a revoked partition. None does if its topic was deleted, for example."""
        member = self._member
        group = await member.coordinator.call(DESCRIBE_GROUP, DescribeGroupRequest(member.group_id))
        own = find_member(group, member.member_id)
        revoking = set(assigned_partitions(own.revoking)) if own else set()
        return any(revoking & awaited_partitions(other) for other in group.members)

    async def _monitor(self) -> None:
        """Enforces `max.poll.interval.ms`, notices pauses of the process, and logs an unreachable coordinator."""
        member = self._member
        scheduler = self._scheduler
        poll_interval = self._config.max_poll_interval_ms / 1000
        polled_at = connected_at = scheduler.now()
        interval = min(MONITOR_INTERVAL_S, poll_interval / 4, self._config.session_timeout_ms / 4000)
        member.progress.is_overdue = False
        returned = 0
        while True:
            due = scheduler.now() + interval
            await scheduler.sleep(interval)
            now = scheduler.now()
            if not member.is_supervised:
                member.progress.on_tick(now - due, now)
            member.update_session_timeout()
            # A loop over the consumer takes up to `max.poll.records` prepared messages without a poll.
            previously_returned, returned = returned, 0 if self._reader is None else self._reader.count_returned()
            member.is_active = member.polled or member.polling or returned != previously_returned
            if member.is_active:
                member.progress.is_overdue = False
                member.polled = member.polling  # A call that is still waiting counts in the next check too.
                polled_at = now
            elif now - polled_at >= poll_interval:
                member.progress.is_overdue = True
                self._on_poll_interval_exceeded(now - polled_at)
                polled_at = math.inf
            if self._reader is not None:
                self._unblock_group(self._reader, interval)
            if (error := member.connection_error()) is None:
                connected_at = now
            elif now - connected_at >= WARNING_DELAY_S:
                log.warning("Failed to reach the coordinator of group %r: %s", member.group_id, error)
                connected_at = math.inf

    def _on_poll_interval_exceeded(self, elapsed: float) -> None:
        member = self._member
        if member.state not in (MemberState.JOINING, MemberState.STABLE):
            return
        leaves = self._config.max_poll_interval_action == "leave"
        lag = self._describe_lag()
        log.warning(
            "A member of group %r has not polled for %.0f s (max.poll.interval.ms). %s%s.",
            member.group_id,
            elapsed,
            "It leaves the group until the next poll" if leaves else "It keeps its partitions for now",
            f" ({lag})" if lag else "",
        )
        if leaves:
            member.leave_until_next_poll()

    async def _explain_waiting(self) -> None:
        """Logs the reason when the member owns nothing for a while, or keeps waiting for `is_settled`."""
        member = self._member
        while True:
            was_waiting = member.is_waiting()
            epoch = member.epoch
            await self._scheduler.sleep(EXPLANATION_INTERVAL_S if member.wait_reason else WARNING_DELAY_S / 2)
            reason = ""
            if was_waiting and member.is_waiting() and epoch == member.epoch:
                try:
                    group = await member.coordinator.call(DESCRIBE_GROUP, DescribeGroupRequest(member.group_id))
                    reason = explain_wait(group, member.member_id)
                except RayQueueError as error:
                    reason = f"the group cannot be described: {error}"
            if reason and reason != member.wait_reason:
                log.warning("Member %s of group %r has nothing to read: %s", member.member_id, member.group_id, reason)
            member.wait_reason = reason
