"""The RPCs by which a replica actor forwards the requests of Kafka's consumers to a group coordinator.

Only cluster members may send them. Offset fetches and administration use the RPCs of `protocol.groups`. An instance id
of "" means that the member is not static.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from rayqueue.common.protocol.api import Api, Empty, LongList, Name, ShortList
from rayqueue.common.protocol.groups import CommittedOffset, GroupPartition, OffsetCommitResponse
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage

NO_GENERATION = -1
MAX_REGEX_CHARACTERS = 4_096

# A subscription or an assignment of a classic member. The group's protocol type defines its format.
Payload = Annotated[bytes, msgspec.Meta(max_length=1 << 20)]
Regex = Annotated[str, msgspec.Meta(max_length=MAX_REGEX_CHARACTERS)]


# Classic groups


class GroupProtocol(FrozenApiMessage, frozen=True):
    """A protocol that a classic member supports. For a consumer, this is an assignor and the subscription."""

    name: Name
    metadata: Payload


class JoinGroupRequest(ApiMessage):
    """Joins a classic group. The response is sent when all members have joined.

    Attributes:
        member_id: The sender's id, or "" if it has none yet.
        new_member_id: A unique id for a sender that has none.
        protocols: The supported protocols, in the order of the member's preference.
        requires_member_id: Whether a new dynamic member must repeat the request with its id (KIP-394).
        can_skip_assignment: Whether the member understands `JoinGroupResponse.skip_assignment`.
    """

    group_id: Name
    member_id: Name
    new_member_id: Name
    protocol_type: Name
    protocols: ShortList[GroupProtocol]
    session_timeout_ms: int
    rebalance_timeout_ms: int
    instance_id: Name = ""
    host: Name = ""
    client_id: Name = ""
    requires_member_id: bool = True
    can_skip_assignment: bool = True


class JoinedMember(ApiMessage):
    """A member of a generation, with its metadata for the selected protocol."""

    member_id: str
    instance_id: str
    metadata: bytes


class JoinGroupResponse(ApiMessage):
    """Announces a generation. With `NO_GENERATION`, the sender must join again with `member_id`.

    Attributes:
        members: All members if the receiver is the leader, and otherwise none.
        skip_assignment: Whether the leader must keep the current assignment (KIP-814).
    """

    member_id: str
    generation: int = NO_GENERATION
    protocol_type: str = ""
    protocol: str = ""
    leader_id: str = ""
    members: list[JoinedMember] = []
    skip_assignment: bool = False


class AssignedMember(ApiMessage):
    """The assignment that the leader has computed for a member."""

    member_id: Name
    assignment: Payload


class SyncGroupRequest(ApiMessage):
    """Requests a member's assignment. The response is sent when the leader's request has provided all assignments.

    Attributes:
        protocol_type: The protocol type that the member expects, or None for any.
        protocol: The protocol that the member expects, or None for any.
    """

    group_id: Name
    member_id: Name
    generation: int
    assignments: LongList[AssignedMember] = []
    instance_id: Name = ""
    protocol_type: Name | None = None
    protocol: Name | None = None


class SyncGroupResponse(ApiMessage):
    protocol_type: str
    protocol: str
    assignment: bytes


class ClassicHeartbeatRequest(ApiMessage):
    """Keeps a classic member's session alive. The error `RebalanceInProgress` makes the member join again."""

    group_id: Name
    member_id: Name
    generation: int
    instance_id: Name = ""


class MemberIdentity(ApiMessage):
    """Identifies a classic member by its member id, its instance id, or both."""

    member_id: Name
    instance_id: Name = ""


class LeaveGroupRequest(ApiMessage):
    """Removes members from a classic group."""

    group_id: Name
    members: ShortList[MemberIdentity]


class LeaveGroupResponse(ApiMessage):
    """Has an error code for each member of the request."""

    errors: list[int]


# KIP-848


class KafkaHeartbeatRequest(ApiMessage):
    """The heartbeat of a Kafka consumer that uses KIP-848. Each field that is None has not changed.

    The fields that `GroupHeartbeatRequest` also has mean the same there.

    Attributes:
        topics: The topics to which the member subscribes by name.
        regex: The member's regular expression, or "" if it has none.
        matched_topics: The topics that match the regular expression.
    """

    group_id: Name
    member_id: Name
    member_epoch: int
    instance_id: Name = ""
    host: Name = ""
    client_id: Name = ""
    rebalance_timeout_ms: int | None = None
    topics: LongList[Name] | None = None
    regex: Regex | None = None
    matched_topics: LongList[Name] | None = None
    assignor: Name | None = None
    owned: LongList[GroupPartition] | None = None


class KafkaHeartbeatResponse(ApiMessage):
    """Answers the heartbeat of a Kafka consumer.

    Attributes:
        assignment: All partitions that the member may consume now, or None if it already knows them.
        regex: The member's regular expression, or "".
        matched_topics: The stored matches of `regex`. The replica actor repeats the request if they are outdated.
    """

    member_epoch: int
    heartbeat_interval_ms: int
    assignment: list[GroupPartition] | None = None
    regex: str = ""
    matched_topics: list[str] = []


# Offsets


class KafkaCommitRequest(ApiMessage):
    """Commits offsets for a Kafka client.

    Attributes:
        epoch: The generation of a classic member or the epoch of a KIP-848 member. It is negative for a client that
            is not a member, whose request is only accepted while the group is empty.
    """

    group_id: Name
    member_id: Name
    epoch: int
    offsets: LongList[CommittedOffset]
    instance_id: Name = ""


JOIN_GROUP = Api(10_310, "JoinGroup", JoinGroupRequest, JoinGroupResponse, members_only=True, forwarded=True)
SYNC_GROUP = Api(10_311, "SyncGroup", SyncGroupRequest, SyncGroupResponse, members_only=True, forwarded=True)
CLASSIC_HEARTBEAT = Api(10_312, "ClassicHeartbeat", ClassicHeartbeatRequest, Empty, members_only=True, forwarded=True)
LEAVE_GROUP = Api(10_313, "LeaveGroup", LeaveGroupRequest, LeaveGroupResponse, members_only=True, forwarded=True)
KAFKA_HEARTBEAT = Api(
    10_314, "KafkaHeartbeat", KafkaHeartbeatRequest, KafkaHeartbeatResponse, members_only=True, forwarded=True
)
KAFKA_COMMIT = Api(10_315, "KafkaCommit", KafkaCommitRequest, OffsetCommitResponse, members_only=True, forwarded=True)
