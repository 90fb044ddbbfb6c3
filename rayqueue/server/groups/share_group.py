"""The members of a share group (KIP-932). The share coordinator stores the group's progress.

Every member is assigned all partitions of its topics, so a record never waits while a member is idle. The assignment
therefore needs no reconciliation. Kafka's clients only require a new member epoch whenever it changes.

Only `ShardState.replay` changes a group. The methods that handle a request return the records for the change.
"""

# Decision: A share group has no assignor. Every member can fetch from every partition of its topics.
# Reason: With an assignment, a record can wait in one partition while the members of another one are idle.
# Cost: A member has a connection to every leader of its topics.
#
# Decision: The group coordinator records when it first finds a share group without members. It deletes the group and
#   its progress `offsets.retention.minutes` later. Without that limit, it deletes only a group that has no progress.
#   Queues and the groups that resend dead letters never expire.
# Reason: Without its settings, a group that returns would skip the records that should become dead letters.
# Rejected: A cluster-wide default for the dead-letter topic, because no user's permissions would cover the copies.

from __future__ import annotations

from msgspec.structs import replace

from rayqueue.common.protocol.groups import JOIN_EPOCH, AssignedTopic
from rayqueue.common.protocol.share import ShareHeartbeatRequest
from rayqueue.errors import GroupMaxSizeReached, InvalidGroup, StaleMemberEpoch, UnknownMember
from rayqueue.server.groups.assignors import Topics
from rayqueue.server.groups.records import (
    IdleShareGroup,
    Record,
    ShareGroupKey,
    ShareGroupMetadata,
    ShareMember,
    ShareMemberKey,
)


class ShareGroup:
    """The state of one share group.

    Attributes:
        metadata: The group's epoch, or None if the log has no such record.
    """

    def __init__(self, group_id: str) -> None:
        self.group_id = group_id
        self.metadata: ShareGroupMetadata | IdleShareGroup | None = None
        self.members: dict[str, ShareMember] = {}

    @property
    def epoch(self) -> int:
        """The group epoch, which increases with every change of the members or their assignments."""
        return 0 if self.metadata is None else self.metadata.epoch

    @property
    def state(self) -> str:
        """The group state, which is "Empty" or "Stable"."""
        return "Stable" if self.members else "Empty"

    @property
    def idle_since_ms(self) -> int | None:
        """The wall-clock time since which the group is known to have had no members and no reset, or None."""
        return self.metadata.since_ms if isinstance(self.metadata, IdleShareGroup) else None

    def mark_idle(self, wall_ms: int) -> Record:
        """Returns the record that starts the retention of a group without members. The next epoch ends it."""
        return ShareGroupKey(self.group_id), IdleShareGroup(self.epoch, wall_ms)

    def heartbeat(
        self, request: ShareHeartbeatRequest, session_timeout_ms: int, topics: Topics, max_size: int
    ) -> list[Record]:
        """Adds a member, or updates its subscription and its assignment.

        Raises:
            InvalidGroup: A new member has no subscription.
            GroupMaxSizeReached: The group is full.
            UnknownMember: The sender is not a member, and is not joining.
            StaleMemberEpoch: The sender claims an epoch that it was not given.
        """
        member_id = request.member_id
        old = self.members.get(request.member_id)
        if request.member_epoch == JOIN_EPOCH:
            if request.topics is None:
                raise InvalidGroup("The first heartbeat of a member must list its subscribed topics.")
            if old is None and len(self.members) >= max_size:
                raise GroupMaxSizeReached(
                    f"Group {self.group_id!r} has reached group.max.size={max_size}. Close a member or raise the limit."
                )
            member = ShareMember(0, request.host, request.client_id, 0, [], {}, request.ray_process)
        elif old is None:
            raise UnknownMember(f"{member_id!r} is not a member of group {self.group_id!r}. It must rejoin.")
        elif not JOIN_EPOCH < request.member_epoch <= old.member_epoch:
            raise StaleMemberEpoch(f"Member {member_id!r} was never given epoch {request.member_epoch}.")
        else:
            member = old
        names = member.topics if request.topics is None else sorted(set(request.topics))
        counts = {topics[name].topic_id: len(topics[name].replicas) for name in names if name in topics}
        member = replace(member, session_timeout_ms=session_timeout_ms, topics=names, partition_counts=counts)
        if member == old:
            return []
        return [
            (ShareMemberKey(self.group_id, member_id), replace(member, member_epoch=self.epoch + 1)),
            self.bump_epoch(),
        ]

    def remove_member(self, member_id: str) -> list[Record]:
        """Removes a member. Its locks are not affected, because the leaders of the partitions hold them."""
        return [(ShareMemberKey(self.group_id, member_id), None), self.bump_epoch()]

    def bump_epoch(self) -> Record:
        """Returns the record that increments the group epoch. It creates a group that does not exist."""
        return ShareGroupKey(self.group_id), ShareGroupMetadata(self.epoch + 1)

    def assignment(self, member_id: str, topic_names: dict[bytes, str]) -> list[AssignedTopic]:
        """Returns the partitions of a member, without those of deleted topics."""
        return [
            AssignedTopic(topic_id, topic_names[topic_id], list(range(count)))
            for topic_id, count in self.members[member_id].partition_counts.items()
            if topic_id in topic_names
        ]
