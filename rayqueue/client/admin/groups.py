"""What an AdminClient does with consumer groups."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from rayqueue.client.admin.group_offsets import describe_offsets, reset_targets
from rayqueue.client.arguments import PartitionLike, PartitionMap, check_text, topic_partitions
from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.descriptions import GroupDescription, GroupMember, GroupSummary, OffsetReset
from rayqueue.client.groups.calls import CoordinatorCalls
from rayqueue.config.clients import AdminConfig
from rayqueue.config.names import GROUPS_TOPIC
from rayqueue.errors import ConfigError, GroupNotEmpty, GroupNotFound, from_code
from rayqueue.protocol.api import Api
from rayqueue.protocol.groups import (
    DELETE_GROUP,
    DESCRIBE_GROUP,
    FIND_GROUP_COORDINATOR,
    LIST_GROUPS,
    OFFSET_COMMIT,
    AssignedTopic,
    CommittedOffset,
    DeleteGroupRequest,
    DescribeGroupRequest,
    DescribeGroupResponse,
    FindGroupCoordinatorRequest,
    GroupListing,
    GroupPartition,
    ListGroupsRequest,
    MemberDescription,
    OffsetCommitRequest,
    assigned_partitions,
)
from rayqueue.types import TopicPartition


class AdminGroups:
    """The part of AdminClient that is about groups."""

    _config: AdminConfig
    _client: ClusterClient

    def list_groups(self) -> list[GroupSummary]:
        """Returns all consumer groups, sorted by name.

        Raises:
            GroupCoordinatorNotAvailable: A group coordinator is unavailable, so the list would be incomplete.
        """
        listed = self._client.retry(self._list_groups, self._client.request_timeout_s)
        return sorted((GroupSummary(g.group_id, g.state, g.members) for g in listed), key=lambda one: one.group)

    def describe_group(self, group: str) -> GroupDescription:
        """Returns a group's members, their assignments, the committed offsets and the lag.

        Raises:
            GroupNotFound: The group does not exist.
        """
        told = self._told(group)
        return GroupDescription(
            told.group_id,
            told.state,
            told.group_epoch,
            told.assignor,
            told.coordinator,
            [_member(member) for member in told.members],
            describe_offsets(self._client, told, self._client.request_timeout_s),
        )

    def reset_group_offsets(
        self,
        group: str,
        to: str | datetime | int | PartitionMap[int] = "earliest",
        dry_run: bool = False,
        topics: Iterable[str] | None = None,
    ) -> list[OffsetReset]:
        """Sets the committed offsets of a group that has no members (KIP-122).

        Args:
            group: The group id. The group is created if `topics` or explicit offsets are given.
            to: `"earliest"`, `"latest"`, a time, or a dict from partition to offset. A time is a `datetime` or
                milliseconds since the epoch. It selects the first record at or after that time, or the end of the
                partition.
            dry_run: Whether to only return the changes without applying them.
            topics: Resets all partitions of these topics. The default is the partitions that have committed offsets.

        Returns:
            The old and new offsets, sorted by topic and partition.

        Raises:
            GroupNotFound: The group does not exist.
            GroupNotEmpty: The group has members.
            OffsetOutOfRange: An offset is outside its partition.
            UnknownTopicOrPartition: A topic or partition does not exist.
        """
        try:
            told = self._told(group)
        except GroupNotFound:
            if topics is None and not isinstance(to, Mapping):
                raise
            told = DescribeGroupResponse(group, "Empty", 0, "", -1, -1, [], [])
        if told.members:
            static = any(member.instance_id for member in told.members)
            hint = " A stopped static member counts until its session.timeout.ms expires." if static else ""
            raise GroupNotEmpty(f"Group {group!r} has active members. Stop its consumers first.{hint}")
        names = {topic.topic_id: topic.name for topic in self._client.metadata().topics}
        before = {(names[c.topic_id], c.partition): c.offset for c in told.offsets if c.topic_id in names}
        after = reset_targets(self._client, to, before, topics, self._client.request_timeout_s)
        if not dry_run:
            self._commit(group, after)
        return [OffsetReset(*tp, before.get(tp), offset) for tp, offset in sorted(after.items())]

    def delete_group(self, group: str) -> None:
        """Deletes a group and its committed offsets.

        Raises:
            GroupNotFound: The group does not exist.
            GroupNotEmpty: The group has members.
        """
        self._ask_group(group, DELETE_GROUP, DeleteGroupRequest(group))

    def delete_group_offsets(self, group: str, partitions: Iterable[PartitionLike]) -> None:
        """Deletes a group's committed offsets for the given partitions (KIP-496).

        Raises:
            GroupNotFound: The group does not exist.
            GroupNotEmpty: A member is subscribed to one of the topics.
            UnknownTopicOrPartition: A topic does not exist.
        """
        wanted = topic_partitions(partitions)
        keys = [GroupPartition(self._client.topic(tp.topic).topic_id, tp.partition) for tp in wanted]
        self._ask_group(group, DELETE_GROUP, DeleteGroupRequest(group, keys))

    def _list_groups(self, left_s: float) -> list[GroupListing]:
        found: list[GroupListing] = []
        topics = self._client.refresh([GROUPS_TOPIC], timeout_s=left_s).topics
        for shard in range(len(topics[0].partitions) if topics else 0):  # without the topic there was never a group
            one = self._client.call_broker(FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest("", shard=shard), left_s)
            channel = self._client.channel(one.host, one.port)
            found += channel.call(LIST_GROUPS, ListGroupsRequest(shard), left_s).groups
        return found

    def _told(self, group: str) -> DescribeGroupResponse:
        told: DescribeGroupResponse = self._ask_group(group, DESCRIBE_GROUP, DescribeGroupRequest(group))
        return told

    def _commit(self, group: str, offsets: Mapping[tuple[str, int], int]) -> None:
        if not offsets:
            return
        commits = [
            CommittedOffset(self._client.topic(name).topic_id, number, offset)
            for (name, number), offset in offsets.items()
        ]
        request = OffsetCommitRequest(group, "", 0, commits)
        response = self._ask_group(group, OFFSET_COMMIT, request)
        for error, message in zip(response.errors, response.messages, strict=True):
            if error:
                raise from_code(error, message)

    def _ask_group(self, group: str, api: Api[Any, Any], request: Any) -> Any:
        if not check_text(group, "a group's id"):
            raise ConfigError("The group id must be a non-empty string.")
        calls = CoordinatorCalls(self._client, group, self._config.client_id, lambda: -1)
        try:
            return calls.call(api, request, self._client.request_timeout_s)
        finally:
            calls.close()


def _member(told: MemberDescription) -> GroupMember:
    def named(assigned: list[AssignedTopic]) -> list[TopicPartition]:
        return [TopicPartition(*tp) for tp in sorted(assigned_partitions(assigned))]

    return GroupMember(
        told.member_id,
        told.instance_id,
        told.client_id,
        told.host,
        told.member_epoch,
        told.topics,
        named(told.assigned),
        named(told.revoking),
        named(told.target),
        told.since_heartbeat_ms / 1000,
        told.revoking_ms / 1000,
    )
