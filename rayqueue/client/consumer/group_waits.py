"""Finds out from the description of a group which partitions a member is waiting for, and why."""

from __future__ import annotations

from rayqueue.common.protocol.groups import (
    DescribeGroupResponse,
    MemberDescription,
    assigned_partitions,
)

MAX_LISTED_ITEMS = 5


def find_member(group: DescribeGroupResponse, member_id: str) -> MemberDescription | None:
    """Returns a member, or None if the group does not have it."""
    return next((member for member in group.members if member.member_id == member_id), None)


def awaited_partitions(member: MemberDescription) -> set[tuple[str, int]]:
    """Returns the partitions of a member's target assignment that other members have not released yet."""
    return set(assigned_partitions(member.target)) - set(assigned_partitions(member.assigned))


def explain_wait(group: DescribeGroupResponse, member_id: str) -> str:
    """Returns the reason why a member has no partitions or not all of them, or "" if there is none."""
    member = find_member(group, member_id)
    if member is None:
        return ""
    if not member.target:
        total = sum(len(topic.partitions) for other in group.members for topic in other.target)
        if not total:
            return "no subscribed topic exists"
        return f"{len(group.members)} members share {total} partitions, so it is a standby"
    awaited = awaited_partitions(member)
    owners = [
        f"{topic}-{number} from member {other.member_id} ({other.client_id} on {other.host})"
        for other in group.members
        for topic, number in assigned_partitions(other.revoking)
        if (topic, number) in awaited
    ]
    more = f" and {len(owners) - MAX_LISTED_ITEMS} more" if len(owners) > MAX_LISTED_ITEMS else ""
    return f"it is waiting for {', '.join(owners[:MAX_LISTED_ITEMS])}{more}" if owners else ""
