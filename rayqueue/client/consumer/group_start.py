"""Finds the offsets at which a consumer starts in the partitions of its group. It runs on the scheduler."""

# Decision: If the group has no offset, and `auto.offset.reset` is the end of the log or a time, the consumer commits
#   the offset that it has found before it reads from there. It does so also without `enable.auto.commit`.
# Reason: After a crash, the next owner would find a later offset, and skip records that the group has received.
# Cost: A group that never commits continues at its first start. To follow the end, read without a group.

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable

from rayqueue.client.consumer.commits import CommitManager
from rayqueue.client.consumer.fetcher import Fetcher, reset_timestamp
from rayqueue.client.consumer.membership import GroupMembership
from rayqueue.client.consumer.subscription_state import (
    COMMITTED,
    SubscriptionState,
    TopicPartitionState,
    partition_names,
)
from rayqueue.client.network.metadata import ClusterMetadata, PartitionQuery
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.protocol.replica import LATEST_TIMESTAMP
from rayqueue.errors import RayQueueError, UnknownTopicOrPartition

log = logging.getLogger("rayqueue.consumer")


def start_of_new_partitions(config: ConsumerConfig) -> str:
    """A partition that was created after the subscription is read from its beginning, so nothing is skipped."""
    return "none" if config.auto_offset_reset == "none" else "earliest"


class GroupStart:
    """Gives a position to the partitions whose `reset` is `COMMITTED`.

    Args:
        metadata: The client's metadata cache.
        config: The consumer's settings.
        subscriptions: The assigned partitions.
        fetcher: The consumer's fetcher.
        commits: The consumer's commits.
        membership: The consumer's membership, or None if it has no group.
        on_change: Called when partitions have a position or an error.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        config: ConsumerConfig,
        subscriptions: SubscriptionState,
        fetcher: Fetcher,
        commits: CommitManager,
        membership: GroupMembership | None,
        on_change: Callable[[], None],
    ) -> None:
        self._metadata = metadata
        self._scheduler = metadata.scheduler
        self._config = config
        self._subscriptions = subscriptions
        self._fetcher = fetcher
        self._commits = commits
        self._membership = membership
        self._on_change = on_change

    def look_up(self, states: Iterable[TopicPartitionState]) -> None:
        """Finds the positions in the background. Several lookups of one partition may run at the same time."""
        if waiting := self._waiting(states):
            self._scheduler.spawn(self._start_at_committed_offsets(waiting))

    @property
    def _is_member(self) -> bool:
        return self._membership is not None and self._membership.subscribed

    def _waiting(self, states: Iterable[TopicPartitionState]) -> list[TopicPartitionState]:
        """Leaves out the partitions that are removed or have failed, or that a seek or another lookup has moved."""
        assigned = filter(self._subscriptions.is_assigned, states)
        return [state for state in assigned if state.reset == COMMITTED and state.error is None]

    async def _start_at_committed_offsets(self, states: list[TopicPartitionState]) -> None:
        try:
            partitions = [state.group_partition for state in states]
            fetched = await self._commits.fetch_committed(partitions, self._is_member, stable=True)
        except RayQueueError as error:
            await self._retry(states, "fetch the committed offsets", error)
            return
        # Each leader is asked separately, so that one that is down does not delay the other partitions.
        unstarted: defaultdict[int, list[TopicPartitionState]] = defaultdict(list)
        for state in self._waiting(states):
            found = fetched[state.group_partition]
            reset = start_of_new_partitions(self._config) if found.is_new else self._config.auto_offset_reset
            job = state.unfinished_job
            state.unfinished_job = None
            if job is not None and (found.offset or 0) < job.end.offset:
                self._fetcher.seek(state, job.end.offset, job.end.leader_epoch)
                self._subscriptions.held[state] = max(job.first, found.offset or 0)
            elif found.offset is not None:
                state.leader_epoch = max(state.leader_epoch, found.leader_epoch)
                self._fetcher.seek(state, found.offset, found.leader_epoch)
                state.committed = found.offset
            elif state.first_read is not None:
                self._fetcher.seek(state, state.first_read)  # A later start would skip the records to read again.
            elif reset in ("earliest", "none"):
                self._fetcher.seek(state, reset)
            else:
                info = self._metadata.partition(state.topic, state.topic_id, state.partition)
                unstarted[-1 if info is None else info.leader].append(state)
        for states_of_leader in unstarted.values():
            self._scheduler.spawn(self._start_at_present_offsets(states_of_leader))
        self._on_change()

    async def _start_at_present_offsets(self, states: list[TopicPartitionState]) -> None:
        """Starts partitions at an offset that depends on the time, after the group has stored it."""
        try:
            await self._choose_starts([state for state in states if state.chosen_start is None])
        except UnknownTopicOrPartition:  # The consumer removes or fails the partitions of a deleted topic meanwhile.
            await self._look_up_later(states)
            return
        except RayQueueError as error:  # The leaders were asked until the error was permanent.
            for state in self._waiting(states):
                self._fetcher.fail(state, error)
            self._on_change()
            return
        try:
            await self._commits.commit_starts(self._waiting(states))
        except RayQueueError as error:
            if self._is_member or error.retriable:
                await self._retry(states, "commit the start", error)
                return
            # Partitions were assigned manually, and the group has members or this user may not commit.
            log.debug("The group does not store the start of %s: %s", partition_names(states), error)
        for state in self._waiting(states):
            assert state.chosen_start is not None
            self._fetcher.seek(state, state.chosen_start)
        self._on_change()

    async def _choose_starts(self, states: list[TopicPartitionState]) -> None:
        queries = [
            PartitionQuery(state.topic, state.partition, timestamp, state.topic_id)
            for state in states
            for timestamp in (reset_timestamp(self._config.auto_offset_reset), LATEST_TIMESTAMP)
        ]
        results = await self._metadata.list_offsets(queries, self._config.read_committed)
        for state, wanted, latest in zip(states, results[::2], results[1::2], strict=True):
            if state.chosen_start is None:  # Otherwise another lookup may have committed its result.
                state.chosen_start = wanted.offset if wanted.offset >= 0 else latest.offset

    async def _retry(self, states: list[TopicPartitionState], action: str, error: RayQueueError) -> None:
        log.warning("Failed to %s of %s. Retrying: %s", action, partition_names(states), error)
        await self._look_up_later(states)

    async def _look_up_later(self, states: list[TopicPartitionState]) -> None:
        await self._scheduler.sleep(self._config.retry_backoff_max_ms / 1000)
        self.look_up(states)
