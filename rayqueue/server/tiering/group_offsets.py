"""Reads the progress of all groups for the descriptors of tiered topics, and commits it again after a restore."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from rayqueue.config.names import GROUPS_TOPIC
from rayqueue.errors import RayQueueError, from_code
from rayqueue.format.tiered.manifests import GroupOffsets
from rayqueue.metadata.state import ClusterState
from rayqueue.protocol import groups, share
from rayqueue.server.shard_client import ShardClient

# All topics that are published within this time share one reading of the groups.
READING_LIFETIME_S = 0.5
RESTORE_TIMEOUT_S = 20.0
RESTORE_RETRY_S = 0.25


@dataclass(frozen=True)
class GroupReading:
    """The progress of all groups by topic id, and the time of the loop at which the last group had been read."""

    by_topic: dict[bytes, list[GroupOffsets]]
    finished_s: float

    def of_topic(self, topic_id: bytes) -> tuple[GroupOffsets, ...]:
        """Returns the progress of every group that has any in a topic, in the order of the group ids."""
        return tuple(sorted(self.by_topic.get(topic_id, ()), key=lambda group: group.group_id))


class GroupProgress:
    """Reaches the group coordinators.

    Args:
        coordinators: The connection to the coordinators of the offsets topic.
        state: Returns the current metadata.
    """

    def __init__(self, coordinators: ShardClient, state: Callable[[], ClusterState]) -> None:
        self._coordinators = coordinators
        self._state = state
        self._lock = asyncio.Lock()
        self._reading: GroupReading | None = None

    async def read(self, lifetime_s: float = READING_LIFETIME_S) -> GroupReading:
        """Returns the progress of all groups, from a reading that has ended at most `lifetime_s` ago.

        Raises:
            RayQueueError: A group coordinator is not available.
        """
        loop = asyncio.get_running_loop()
        async with self._lock:
            if self._reading is None or loop.time() >= self._reading.finished_s + lifetime_s:
                by_topic = await self._read_all()
                self._reading = GroupReading(by_topic, loop.time())
            return self._reading

    async def _read_all(self) -> dict[bytes, list[GroupOffsets]]:
        offsets_topic = self._state().topics.get(GROUPS_TOPIC)
        reading: dict[bytes, list[GroupOffsets]] = defaultdict(list)
        for shard in range(len(offsets_topic.partitions) if offsets_topic else 0):
            listing = await self._coordinators.call_shard(shard, groups.LIST_GROUPS, groups.ListGroupsRequest(shard))
            for group in listing.groups:
                found = await self._read_group(group.group_id, group.group_type == groups.SHARE_GROUP)
                for topic_id, offsets in found.items():
                    reading[topic_id].append(offsets)
        return reading

    async def _read_group(self, group_id: str, is_share_group: bool) -> dict[bytes, GroupOffsets]:
        if is_share_group:
            state = await self._coordinators.call(share.DESCRIBE_SHARE_OFFSETS, share.ShareStateRequest(group_id))
            committed = [
                groups.CommittedOffset(one.partition.topic_id, one.partition.partition, one.start_offset)
                for one in state.partitions
            ]
        else:
            request = groups.OffsetFetchRequest(group_id, None)
            committed = (await self._coordinators.call(groups.OFFSET_FETCH, request)).offsets
        by_topic: dict[bytes, GroupOffsets] = defaultdict(
            lambda: GroupOffsets(group_id=group_id, is_share_group=is_share_group, offsets={})
        )
        for one in committed:
            if one.offset >= 0:
                by_topic[one.topic_id].offsets[one.partition] = one.offset
                if one.metadata:
                    by_topic[one.topic_id].metadata[one.partition] = one.metadata
        return dict(by_topic)

    async def restore_all(self, topic_id: bytes, stored: Iterable[GroupOffsets]) -> dict[str, str]:
        """Commits the stored offsets. Returns for each group why it has rejected them, or ""."""
        loop = asyncio.get_running_loop()
        outcomes = {}
        for group in stored:
            deadline_s = loop.time() + RESTORE_TIMEOUT_S
            while group.group_id not in outcomes:
                try:
                    outcomes[group.group_id] = await self._restore(topic_id, group)
                except RayQueueError:  # The coordinators of a new cluster are still loading their shards.
                    if loop.time() >= deadline_s:
                        raise
                    await asyncio.sleep(RESTORE_RETRY_S)
        async with self._lock:
            self._reading = None  # A descriptor with that reading would lose the restored groups.
        return outcomes

    async def _restore(self, topic_id: bytes, group: GroupOffsets) -> str:
        """Commits a group's offsets, unless it already has progress in the topic.

        Returns:
            The reason why the group rejects the offsets, or "".

        Raises:
            RayQueueError: The attempt has failed with a retriable error.
        """
        try:
            if topic_id not in await self._read_group(group.group_id, group.is_share_group):
                await self._commit(topic_id, group)
        except RayQueueError as error:
            if error.retriable:
                raise
            return str(error)
        return ""

    async def _commit(self, topic_id: bytes, group: GroupOffsets) -> None:
        if group.is_share_group:
            starts = [share.StartOffset(groups.GroupPartition(topic_id, n), at) for n, at in group.offsets.items()]
            request = share.AlterShareOffsetsRequest(group.group_id, starts)
            await self._coordinators.call(share.ALTER_SHARE_OFFSETS, request)
            return
        offsets = [
            groups.CommittedOffset(topic_id, number, offset, metadata=group.metadata.get(number, ""))
            for number, offset in group.offsets.items()
        ]
        response = await self._coordinators.call(
            groups.OFFSET_COMMIT, groups.OffsetCommitRequest(group.group_id, "", 0, offsets)
        )
        for code, message in zip(response.errors, response.messages, strict=True):
            if code:
                raise from_code(code, message)
