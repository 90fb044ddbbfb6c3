"""The reset of the offsets of a consumer group, a share group or a stage."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from rayqueue.client.admin.core import AdminCore, PartitionKey
from rayqueue.client.admin.descriptions import OffsetReset
from rayqueue.client.admin.groups import group_state
from rayqueue.client.admin.leader_queries import list_offsets
from rayqueue.client.admin.stages import metadata_after_reset
from rayqueue.client.arguments import PartitionMap, as_int64, limited_list, partition_key, timestamp_ms, topic_names
from rayqueue.common.config.clients import canonical_position
from rayqueue.common.protocol.api import MAX_CHANGED_PARTITIONS
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.groups import (
    OFFSET_COMMIT,
    SHARE_GROUP,
    CommittedOffset,
    DescribeGroupResponse,
    GroupPartition,
    OffsetCommitRequest,
)
from rayqueue.common.protocol.offset_ranges import OffsetRanges
from rayqueue.common.protocol.replica import EARLIEST_TIMESTAMP, LATEST_TIMESTAMP
from rayqueue.common.protocol.share import ALTER_SHARE_OFFSETS, AlterShareOffsetsRequest, StartOffset
from rayqueue.common.text.excerpts import quoted
from rayqueue.errors import (
    ConfigError,
    GroupNotEmpty,
    GroupNotFound,
    InvalidGroup,
    OffsetOutOfRange,
    check_code,
)


async def reset_group_offsets(
    core: AdminCore,
    group: str,
    to: str | datetime | int | PartitionMap[int],
    dry_run: bool,
    topics: Iterable[str] | None,
    finished: Mapping[PartitionKey, OffsetRanges] = {},
) -> list[OffsetReset]:
    """Implements `AdminClient.reset_group_offsets`. A replay passes the new `StageProgress.finished`."""
    if isinstance(to, Mapping) and topics is not None:
        raise ConfigError("reset_group_offsets does not accept topics together with explicit offsets.")
    existing = await _empty_group(core, group, must_exist=topics is None and not isinstance(to, Mapping))
    committed = existing.offsets if existing else []
    infos = await core.existing_topics((), (one.topic_id for one in committed))
    names = {topic.topic_id: name for name, topic in infos.items()}
    before = {(names[c.topic_id], c.partition): c.offset for c in committed if c.topic_id in names}

    if isinstance(to, Mapping):
        requested = {partition_key(key): offset for key, offset in limited_list(to.items(), "partitions")}
        infos = await core.topics_of(requested)
        after = await _check_in_range(core, infos, requested)
    else:
        timestamp = _reset_timestamp(to)
        if topics is None:
            infos = {name: infos[name] for name, _ in before}
        else:
            infos = await core.topics(topic_names(topics))
        keys = [(name, p.partition) for name, topic in infos.items() for p in topic.partitions]
        after = await list_offsets(core, infos, keys, timestamp)
        # A partition without a record at or after the time continues with the next record that arrives.
        after |= await list_offsets(core, infos, [key for key in keys if after[key] < 0], LATEST_TIMESTAMP)

    if after and not dry_run and existing and existing.group_type == SHARE_GROUP:
        starts = [StartOffset(GroupPartition(infos[name].topic_id, number), at) for (name, number), at in after.items()]
        for first in range(0, len(starts), MAX_CHANGED_PARTITIONS):
            request = AlterShareOffsetsRequest(group, starts[first : first + MAX_CHANGED_PARTITIONS])
            await core.call_group(group, ALTER_SHARE_OFFSETS, request)
    elif after and not dry_run:
        stored = {(commit.topic_id, commit.partition): commit.metadata for commit in committed}
        offsets = []
        for (name, number), offset in after.items():
            topic_id = infos[name].topic_id
            metadata = metadata_after_reset(stored.get((topic_id, number), ""), finished.get((name, number), ()))
            offsets.append(CommittedOffset(topic_id, number, offset, metadata=metadata))
        response = await core.call_group(group, OFFSET_COMMIT, OffsetCommitRequest(group, "", 0, offsets))
        for code, message in zip(response.errors, response.messages, strict=True):
            check_code(code, message)
    previous = {key: offset for key, offset in before.items() if offset >= 0}
    return [OffsetReset(*key, previous.get(key), offset) for key, offset in sorted(after.items())]


async def _empty_group(core: AdminCore, group: str, must_exist: bool) -> DescribeGroupResponse | None:
    """Returns a group whose offsets can be reset, or None if it does not exist."""
    response = None
    topics = await core.existing_topics([group])
    names_queue = group in topics and topics[group].is_queue
    try:
        response, _ = await group_state(core, group)
    except GroupNotFound:
        if must_exist and not names_queue:
            raise
    if names_queue and (not response or response.group_type == SHARE_GROUP):
        raise InvalidGroup(f"Group {group!r} belongs to a queue, which deletes the items that it finishes.")
    if response and response.members:
        has_static = any(member.instance_id for member in response.members)
        hint = " A stopped static member counts until its session.timeout.ms expires." if has_static else ""
        raise GroupNotEmpty(f"Group {group!r} has active members. Stop its consumers or its stage first.{hint}")
    return response


async def _check_in_range(
    core: AdminCore, topics: Mapping[str, TopicInfo], offsets: Mapping[PartitionKey, Any]
) -> dict[PartitionKey, int]:
    """Returns the offsets as integers, or raises `OffsetOutOfRange` if one is outside its partition."""
    starts = await list_offsets(core, topics, list(offsets), EARLIEST_TIMESTAMP)
    ends = await list_offsets(core, topics, list(offsets), LATEST_TIMESTAMP)
    for key, offset in offsets.items():
        if as_int64(offset) is None or not starts[key] <= offset <= ends[key]:
            raise OffsetOutOfRange(
                f"Offset {offset!r} is outside {key[0]}-{key[1]}, which has offsets {starts[key]} to {ends[key]}."
            )
    return {key: int(offset) for key, offset in offsets.items()}


def _reset_timestamp(to: Any) -> int:
    """Converts the target of an offset reset to the timestamp of a `ListOffsets` request."""
    to = canonical_position(to)
    if to == "earliest":
        return EARLIEST_TIMESTAMP
    if to == "latest":
        return LATEST_TIMESTAMP
    if isinstance(to, (datetime, int)) and not isinstance(to, bool):
        return timestamp_ms(to)
    raise ConfigError(
        "The target must be 'earliest', 'latest', a datetime, milliseconds since the epoch, or a dict from partition "
        f"to offset, not {quoted(to)}."
    )
