"""Handles the requests and the timers of the share groups in one shard. `share_group` has the state of one group.

A member is removed when `share.session.timeout.ms` has passed without a heartbeat.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rayqueue.common.config.names import RESEND_GROUP_PREFIX
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.groups import (
    LEAVE_EPOCH,
    SHARE_GROUP,
    DeleteGroupRequest,
    DescribeGroupRequest,
    DescribeGroupResponse,
    GroupHeartbeatRequest,
    GroupListing,
    MemberDescription,
)
from rayqueue.common.protocol.kafka_groups import JoinGroupRequest
from rayqueue.common.protocol.share import AlterShareOffsetsRequest, ShareHeartbeatRequest, ShareHeartbeatResponse
from rayqueue.errors import GroupNotEmpty, GroupNotFound, InconsistentGroupProtocol, InvalidGroup
from rayqueue.server.groups.assignors import Topics
from rayqueue.server.groups.group import check_id
from rayqueue.server.groups.records import ShareGroupKey
from rayqueue.server.groups.shard_context import MAX_EXPIRED_RECORDS_PER_STEP, GroupMember, ShardContext
from rayqueue.server.groups.share_group import ShareGroup


@dataclass(frozen=True, slots=True)
class ShareHeartbeat:
    """The message of a `Request` for the heartbeat of a share group, with the group's current settings."""

    request: ShareHeartbeatRequest
    session_timeout_ms: int
    heartbeat_interval_ms: int


@dataclass(frozen=True, slots=True)
class ConfirmExpiration:
    """The message of a `Request` whose response is whether a share group has still exceeded its retention."""

    group_id: str


@dataclass(frozen=True, slots=True)
class ExpireShareGroups:
    """Deletes abandoned share groups with their progress. The next check repeats the effect for those that remain.

    The driver must reject a group's heartbeats, and then send `ConfirmExpiration`, before it deletes anything.

    Attributes:
        keeps_progress: Whether a group stays if it has progress in any topic, which only the share coordinator knows.
    """

    group_ids: list[str]
    keeps_progress: bool = False


class ShareGroupManager:
    """Manages the members and the retention of the share groups in one shard, until the shard is unloaded."""

    def __init__(self, shard: ShardContext) -> None:
        self._shard = shard
        self._groups = shard.state.share_groups
        self._heartbeats_ms: dict[GroupMember, int] = {}  # The time of each member's last heartbeat.

    def _group_or_empty(self, group_id: str) -> ShareGroup:
        """Returns a share group. If it does not exist, returns an empty group that is not part of the state."""
        check_id("group id", group_id)
        if group_id in self._shard.state.groups:
            raise GroupNotFound(
                f"Group {group_id!r} is a consumer group, not a share group. Choose another id, or delete the group."
            )
        return self._groups.get(group_id) or ShareGroup(group_id)

    # Members

    def resume(self) -> None:
        """Starts the sessions after the shard was loaded."""
        for group in self._groups.values():
            for member_id in group.members:
                self._renew_session(group, member_id)

    def members(self) -> list[GroupMember]:
        """Returns the members of all groups."""
        return list(self._heartbeats_ms)

    def heartbeat(self, heartbeat: ShareHeartbeat) -> ShareHeartbeatResponse:
        """Handles the heartbeat of a member that joins, stays or leaves."""
        shard = self._shard
        request = heartbeat.request
        timeout_ms = heartbeat.session_timeout_ms
        group = self._group_or_empty(request.group_id)
        member_id = request.member_id
        check_id("member id", member_id)
        interval_ms = min(heartbeat.heartbeat_interval_ms, max(timeout_ms // 3, 1))
        if request.member_epoch == LEAVE_EPOCH:
            if member_id in group.members:
                self.remove_member((group.group_id, member_id))
            return ShareHeartbeatResponse(LEAVE_EPOCH, interval_ms)
        shard.write_if_small(
            group.heartbeat(request, timeout_ms, shard.topics(), shard.config().max_group_size), InvalidGroup
        )
        group = self._groups[group.group_id]  # The records may have created it.
        self._renew_session(group, member_id)
        response = ShareHeartbeatResponse(group.members[member_id].member_epoch, interval_ms)
        if request.topics is not None or request.member_epoch != response.member_epoch:
            response.assignment = group.assignment(member_id, shard.topic_names())
        return response

    def _renew_session(self, group: ShareGroup, member_id: str) -> None:
        member = group.group_id, member_id
        now_ms = self._heartbeats_ms[member] = self._shard.now_ms()
        self._shard.timers.set(("share session", member), now_ms + group.members[member_id].session_timeout_ms)

    def extend_sessions(self, grace_ms: int) -> None:
        """Gives each member at least `grace_ms` for its next heartbeat."""
        for member in self._heartbeats_ms:
            self._shard.timers.postpone(("share session", member), self._shard.now_ms() + grace_ms)

    def remove_member(self, member: GroupMember) -> None:
        """Removes a member that has left, or whose timer "share session" has expired."""
        group_id, member_id = member
        self._shard.write(self._groups[group_id].remove_member(member_id))
        del self._heartbeats_ms[member]
        self._shard.timers.cancel(("share session", member))

    # Administration

    def prepare_offsets(self, request: AlterShareOffsetsRequest) -> Empty:
        """Checks that a share group has no members. New offsets create a group that does not exist."""
        group = self._group_or_empty(request.group_id)
        _check_empty(group)
        if group.metadata is None and not request.offsets:
            raise GroupNotFound(f"Share group {group.group_id!r} does not exist. Run `rayqueue group list`.")
        if request.offsets and (group.metadata is None or group.idle_since_ms is not None):
            self._shard.write([group.bump_epoch()])  # This also starts the retention again.
        return Empty()

    def handle_consumer_request(self, request: Any) -> DescribeGroupResponse | Empty:
        """Handles a request of the consumer group protocols whose group id belongs to a share group."""
        group = self._groups[request.group_id]
        if isinstance(request, DescribeGroupRequest):
            return self.describe(group)
        if isinstance(request, DeleteGroupRequest) and request.partitions is None:
            _check_empty(group)
            self._shard.write([(ShareGroupKey(group.group_id), None)])
            return Empty()
        joins = isinstance(request, GroupHeartbeatRequest | JoinGroupRequest)
        raise (InconsistentGroupProtocol if joins else GroupNotFound)(
            f"Group {group.group_id!r} is a share group, not a consumer group. Use a ShareConsumer, or another id."
        )

    def listings(self) -> list[GroupListing]:
        """Returns the entries of all groups for a `ListGroupsResponse`."""
        return [
            GroupListing(group.group_id, group.state, len(group.members), group.epoch, SHARE_GROUP, SHARE_GROUP)
            for group in self._groups.values()
        ]

    def describe(self, group: ShareGroup) -> DescribeGroupResponse:
        """Describes a group and its members. The share coordinator has its offsets."""
        members = []
        for member_id, member in sorted(group.members.items()):
            assigned = group.assignment(member_id, self._shard.topic_names())
            description = MemberDescription(
                member_id=member_id,
                instance_id="",
                host=member.host,
                client_id=member.client_id,
                member_epoch=member.member_epoch,
                topics=member.topics,
                assigned=assigned,
                revoking=[],
                target=assigned,
                since_heartbeat_ms=self._shard.now_ms() - self._heartbeats_ms[group.group_id, member_id],
                revoking_ms=0,
                session_timeout_ms=member.session_timeout_ms,
                ray_process=member.ray_process,
            )
            members.append(description)
        return DescribeGroupResponse(
            group_id=group.group_id,
            state=group.state,
            group_epoch=group.epoch,
            assignor="simple",
            coordinator=self._shard.broker_id,
            coordinator_epoch=self._shard.epoch(),
            members=members,
            offsets=[],
            group_type=SHARE_GROUP,
            protocol_type=SHARE_GROUP,
            assignment_epoch=group.epoch,
        )

    # Retention

    def delete_groups_of_deleted_queues(self, previous: Topics) -> None:
        """Deletes the group of each queue in `previous` that has been deleted, unless the group has members."""
        for name in sorted(previous.keys() & self._groups.keys()):
            is_deleted_queue = previous[name].is_queue and previous[name].topic_id not in self._shard.topic_names()
            if is_deleted_queue and not self._groups[name].members:
                self._shard.write([(ShareGroupKey(name), None)])

    def check_retention(self) -> list[str]:
        """Starts the retention of the groups without members, and returns the ids of those that have exceeded it."""
        empty = [group for group in self._groups.values() if self._can_expire(group)]
        unmarked = [group for group in empty if group.idle_since_ms is None]
        expired = [group.group_id for group in empty if self.has_expired(group.group_id)]
        self._shard.write([group.mark_idle(self._shard.wall_ms()) for group in unmarked[:MAX_EXPIRED_RECORDS_PER_STEP]])
        return expired

    def has_expired(self, group_id: str) -> bool:
        """Returns whether a group exists and has exceeded its retention. See `ExpireShareGroups.keeps_progress`."""
        group = self._groups.get(group_id)
        if group is None or group.idle_since_ms is None:
            return False
        config = self._shard.config()
        cutoff_ms = self._shard.wall_ms() - (config.offsets_retention_ms or config.retention_check_interval_ms)
        return group.idle_since_ms <= cutoff_ms and self._can_expire(group)

    def _can_expire(self, group: ShareGroup) -> bool:
        """A queue would lose its progress, and a group that resends dead letters would send them again."""
        topic = self._shard.topics().get(group.group_id)
        is_queue = topic is not None and topic.is_queue
        return not (group.members or is_queue or group.group_id.startswith(RESEND_GROUP_PREFIX))


def _check_empty(group: ShareGroup) -> None:
    if group.members:
        raise GroupNotEmpty(
            f"Share group {group.group_id!r} has active members. Stop its consumers first. A consumer that was killed "
            "counts until share.session.timeout.ms has passed."
        )
