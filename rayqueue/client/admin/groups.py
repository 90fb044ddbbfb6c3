"""The admin client's operations that list, describe and delete groups."""

from __future__ import annotations

from collections.abc import Iterable

from rayqueue.client.admin import descriptions
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.descriptions import GroupDescription, GroupSummary
from rayqueue.client.admin.leader_queries import count_skipped, describe_logs, find_timestamps
from rayqueue.client.arguments import PartitionLike, topic_partitions
from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.protocol.groups import (
    DELETE_GROUP,
    LIST_GROUPS,
    SHARE_GROUP,
    DeleteGroupRequest,
    DescribeGroupResponse,
    FindGroupCoordinatorRequest,
    GroupPartition,
    ListGroupsRequest,
)
from rayqueue.common.protocol.share import (
    ALTER_SHARE_OFFSETS,
    DESCRIBE_SHARE_OFFSETS,
    AlterShareOffsetsRequest,
    SharePartitionSummary,
    ShareStateRequest,
)
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.commands import advised
from rayqueue.errors import ConfigError, GroupNotFound


async def list_groups(core: AdminCore) -> list[GroupSummary]:
    # The offsets topic is created with the first group.
    shards = [p.partition for topic in (await core.refresh([GROUPS_TOPIC])).topics for p in topic.partitions]
    calls = (
        core.call_group_coordinator(FindGroupCoordinatorRequest("", shard=shard), LIST_GROUPS, ListGroupsRequest(shard))
        for shard in shards
    )
    responses = await core.bounded(core.scheduler.gather(calls))
    groups = [
        GroupSummary(g.group_id, g.state, g.members, g.group_type, g.protocol_type)
        for response in responses
        for g in response.groups
    ]
    return sorted(groups, key=lambda summary: summary.group)


async def describe_group(core: AdminCore, group: str) -> GroupDescription:
    try:
        response, shares = await group_state(core, group)
    except GroupNotFound:
        if (topic := (await core.existing_topics([group])).get(group)) is not None and topic.is_queue:
            raise GroupNotFound(f"{group!r} is a queue. Run {advised('queue describe', group)}.") from None
        raise
    known = await core.existing_topics(descriptions.named_topics(response), (one.topic_id for one in response.offsets))
    topics = descriptions.group_topics(response, known, {topic.topic_id: topic for topic in known.values()})
    logs = await describe_logs(core, topics)
    timestamps = await find_timestamps(core, descriptions.first_unconsumed(response.offsets, topics, logs))
    skipped = await count_skipped(core, descriptions.group_ranges(response.offsets, shares, topics, logs), topics)
    return descriptions.describe_group(response, topics, logs, timestamps, skipped, wall_ms(), shares)


async def delete_group(core: AdminCore, group: str) -> None:
    await core.call_group(group, DELETE_GROUP, DeleteGroupRequest(group))


async def delete_group_offsets(core: AdminCore, group: str, partitions: Iterable[PartitionLike]) -> None:
    tps = topic_partitions(partitions)
    topics = await core.topics([tp.topic for tp in tps])
    keys = [GroupPartition(topics[tp.topic].topic_id, tp.partition) for tp in tps]
    if (await core.group(group)).group_type != SHARE_GROUP:
        await core.call_group(group, DELETE_GROUP, DeleteGroupRequest(group, keys))
        return
    if set(keys) != {GroupPartition(t.topic_id, p.partition) for t in topics.values() for p in t.partitions}:
        raise ConfigError("A share group deletes its progress only for whole topics. Pass all their partitions.")
    request = AlterShareOffsetsRequest(group, deleted_topics=[topic.topic_id for topic in topics.values()])
    await core.call_group(group, ALTER_SHARE_OFFSETS, request)


async def group_state(core: AdminCore, group: str) -> tuple[DescribeGroupResponse, list[SharePartitionSummary]]:
    """Returns a group with its offsets, and the stored progress if it is a share group."""
    response = await core.group(group)
    if response.group_type != SHARE_GROUP:
        return response, []
    shares = await share_progress(core, group)
    return descriptions.with_start_offsets(response, shares), shares


async def share_progress(core: AdminCore, group: str, with_finished: bool = False) -> list[SharePartitionSummary]:
    return (await core.call_group(group, DESCRIBE_SHARE_OFFSETS, ShareStateRequest(group, with_finished))).partitions
