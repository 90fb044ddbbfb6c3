"""Committed offsets: who may commit what, what is committed, and when it is forgotten."""

from __future__ import annotations

from collections.abc import Iterable

from rayqueue.errors import (
    GroupNotEmpty,
    OffsetOutOfRange,
    PartitionNotOwned,
    RayQueueError,
    RecordTooLarge,
    StaleMemberEpoch,
    UnknownMember,
    UnknownTopicOrPartition,
)
from rayqueue.groups.membership import check_ids
from rayqueue.groups.records import Offset, OffsetKey, Record
from rayqueue.groups.result import Result, Surroundings
from rayqueue.groups.state import GroupState, Holding
from rayqueue.protocol.groups import (
    NO_OFFSET,
    CommittedOffset,
    GroupPartition,
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetFetchRequest,
    OffsetFetchResponse,
)


def commit(around: Surroundings, request: OffsetCommitRequest, wall_ms: int) -> Result:
    """Commits each offset by itself: one that is refused does not keep the others from being committed.

    Raises:
        UnknownMember, StaleMemberEpoch, GroupNotEmpty, InvalidGroup: all of them are refused.
    """
    check_ids(request.group_id, request.committer_id or "-")
    group = around.state.groups.get(request.group_id)
    holding = _holding(group, request)
    records: list[Record] = []
    errors, messages = [""] * len(request.offsets), [""] * len(request.offsets)
    limit = around.config.metadata_bytes_max
    for place, one in enumerate(request.offsets):
        problem = _problem(around, holding, request, one, limit)
        if problem is not None:
            errors[place], messages[place] = type(problem).__name__, str(problem)
        elif group is None or not _came_late(group, request, one):
            key = OffsetKey(request.group_id, one.topic_id, one.partition)
            value = Offset(one.offset, one.leader_epoch, one.metadata, wall_ms, _committer(request), request.number)
            records.append((key, value))
    return Result(records, OffsetCommitResponse(errors, messages))


def _holding(group: GroupState | None, request: OffsetCommitRequest) -> Holding | None:
    """What the committing member holds; None: the request names no member, and the group has none."""
    if not request.member_id:
        if group is not None and group.members:
            raise GroupNotEmpty(
                f"Cannot set the offsets of group {request.group_id!r} while it has {len(group.members)} members. "
                "Stop them first. A consumer that uses assign() needs its own group."
            )
        return None
    holding = group.current.get(request.member_id) if group is not None else None
    if holding is None:
        raise _unknown(request)
    if request.member_epoch > holding.member_epoch:
        raise StaleMemberEpoch(f"member {request.member_id!r} was never given epoch {request.member_epoch}")
    return holding


def _unknown(request: OffsetCommitRequest | OffsetFetchRequest) -> UnknownMember:
    return UnknownMember(
        f"{request.member_id!r} is no longer a member of group {request.group_id!r}. The next poll rejoins the group, "
        "and uncommitted records are read again."
    )


def _problem(
    around: Surroundings, holding: Holding | None, request: OffsetCommitRequest, one: CommittedOffset, limit: int
) -> RayQueueError | None:
    if one.offset < 0:
        return OffsetOutOfRange(f"A committed offset must not be negative, but it is {one.offset}.")
    if 4 * len(one.metadata) > limit and len(one.metadata.encode()) > limit:
        return RecordTooLarge(
            f"The metadata of a commit exceeds {limit} bytes. Shorten it, or raise offset.metadata.max.bytes."
        )
    partition = GroupPartition(one.topic_id, one.partition)
    if holding is None:
        name = around.names.get(one.topic_id)
        if name is None or not 0 <= one.partition < len(around.topics[name].replicas):
            return UnknownTopicOrPartition(f"there is no partition {one.partition} of topic {one.topic_id.hex()}")
        return None
    # KIP-1251: a commit may bear any epoch from the one on at which the member was given the partition, not only its
    # last one. With an older epoch it is refused: other members may have held the partition in between.
    given = holding.assigned.get(partition)
    if given is None:
        given = holding.revoking.get(partition)
    if given is None or request.member_epoch < given:
        name = around.names.get(one.topic_id, one.topic_id.hex())
        return PartitionNotOwned(
            f"{name}-{one.partition} is not assigned to member {request.member_id!r}. Its new owner resumes from the "
            "last commit."
        )
    return None


def _committer(request: OffsetCommitRequest) -> str:
    return request.member_id or request.committer_id


def _came_late(group: GroupState, request: OffsetCommitRequest, one: CommittedOffset) -> bool:
    """Whether a later commit of the same consumer is in place already: then this one succeeds, but changes nothing."""
    if not request.number or not _committer(request):
        return False
    last = group.offsets.get(GroupPartition(one.topic_id, one.partition))
    return last is not None and last.committer_id == _committer(request) and request.number < last.number


def fetch(around: Surroundings, request: OffsetFetchRequest) -> OffsetFetchResponse:
    """What is committed.

    Raises:
        UnknownMember: the request names a member that the group does not have (any more): others may have committed
            for its partitions since.
    """
    group = around.state.groups.get(request.group_id)
    if request.member_id and (group is None or request.member_id not in group.members):
        raise _unknown(request)
    if request.partitions is None:
        return OffsetFetchResponse(committed(group) if group is not None else [])
    offsets = group.offsets if group is not None else {}
    return OffsetFetchResponse([_committed(one, offsets.get(one)) for one in request.partitions])


def committed(group: GroupState) -> list[CommittedOffset]:
    """All that are, in order."""
    return [_committed(one, group.offsets[one]) for one in sorted(group.offsets)]


def _committed(one: GroupPartition, value: Offset | None) -> CommittedOffset:
    if value is None:
        return CommittedOffset(one.topic_id, one.partition, NO_OFFSET)
    return CommittedOffset(
        one.topic_id, one.partition, value.offset, value.leader_epoch, value.metadata, value.commit_ms
    )


def forget(group: GroupState, partitions: Iterable[GroupPartition]) -> list[Record]:
    """Nothing is committed for these any more."""
    return [(OffsetKey(group.group_id, one.topic_id, one.partition), None) for one in partitions]


def expired(around: Surroundings, group: GroupState, wall_ms: int) -> list[GroupPartition]:
    """Offsets that may be forgotten: no member subscribes to the topic, and the retention time has passed since the
    commit and, if the group has lost all its members, since then too."""
    before = wall_ms - around.config.offsets_retention_ms
    if group.record.emptied_ms > before:
        return []
    subscribed = {around.topics[n].topic_id for m in group.members.values() for n in m.topics if n in around.topics}
    return [
        one
        for one, value in group.offsets.items()
        if max(value.commit_ms, group.record.emptied_ms) <= before and one.topic_id not in subscribed
    ]
