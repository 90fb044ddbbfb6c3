"""The RPCs of group coordinators: membership (KIP-848), committed offsets and group administration.

Each group belongs to one shard, which is a partition of `__consumer_offsets`. The group coordinator on the broker that
leads the partition serves the group. An `error` field holds an error code, which is 0 on success.
"""

from __future__ import annotations

import os
import re
import uuid

from rayqueue.common.format.codec import partition_of
from rayqueue.common.protocol.api import Api, Empty, LongList, Name, ShortList, TopicId
from rayqueue.common.protocol.stages import DescribedStage
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage

# Special values of `GroupHeartbeatRequest.member_epoch`, as in Kafka.
JOIN_EPOCH = 0  # The member joins or rejoins, and owns no partitions.
LEAVE_EPOCH = -1  # The member leaves permanently.
LEAVE_STATIC_EPOCH = -2  # A static member stops, and keeps its partitions until its session expires.

NO_OFFSET = -1

# The types of groups, as in Kafka. A group that has only ever had offsets has the type "".
CONSUMER_GROUP = "consumer"  # KIP-848, for native consumers and Kafka clients.
CLASSIC_GROUP = "classic"  # JoinGroup and SyncGroup, for Kafka clients.
SHARE_GROUP = "share"  # KIP-932. `protocol.share` has its RPCs.


class GroupPartition(FrozenApiMessage, frozen=True, order=True, gc=False):
    """Identifies a partition by its topic id, so that a recreated topic is a different topic."""

    topic_id: TopicId
    partition: int


class AssignedTopic(FrozenApiMessage, frozen=True):
    """The id and the name of a topic, and some of its partitions in ascending order."""

    topic_id: bytes
    topic: str
    partitions: list[int]


def assigned_partitions(topics: list[AssignedTopic]) -> list[tuple[str, int]]:
    """Flattens an assignment into pairs of topic name and partition."""
    return [(topic.topic, number) for topic in topics for number in topic.partitions]


# Finding the coordinator


def shard_of(group_id: str, shards: int) -> int:
    """Returns the shard of a group, given the number of partitions of the offsets topic."""
    return partition_of(group_id.encode(), shards)


class FindGroupCoordinatorRequest(ApiMessage):
    """Looks up a group's coordinator at any broker. The first request creates the offsets topic.

    The error is `GroupCoordinatorNotAvailable` while the group has no coordinator.

    Attributes:
        failed_epoch: The leader epoch of a coordinator that has failed the client, or -1. The broker waits briefly
            for a newer one.
        shard: A shard to look up instead of the group's, or -1.
        is_transactional_id: Whether `group_id` is a transactional id, whose transaction coordinator is wanted.
    """

    group_id: Name
    failed_epoch: int = -1
    shard: int = -1
    is_transactional_id: bool = False


class GroupCoordinatorAddress(ApiMessage):
    """The process that serves a shard. The leader epoch of the shard's partition is the coordinator epoch."""

    shard: int
    broker_id: int
    host: str
    port: int
    incarnation: str
    leader_epoch: int
    rollback_epoch: int = -1  # See `MetadataResponse`.


# Membership


class InitialTopic(FrozenApiMessage, frozen=True):
    """A topic that existed when a consumer subscribed, and its number of partitions at that time."""

    topic_id: TopicId
    topic: Name
    partitions: int


class SubscribedExpression(FrozenApiMessage, frozen=True):
    """A topic name or a pattern, and the topics that matched it when the consumer subscribed."""

    expression: Name
    initial_topics: LongList[InitialTopic]


class RayProcess(FrozenApiMessage, frozen=True):
    """The Ray job and the Ray actor in which a member runs, for display. An id is "" if there is none."""

    job_id: Name = ""
    actor_id: Name = ""


def new_member_id() -> str:
    """Returns a unique id for a member. It ends with the process id, as Kafka's ids start with the client id."""
    return f"{uuid.uuid4().hex}-pid{os.getpid()}"


def process_of_member(member_id: str) -> int | None:
    """Returns the process id in a result of `new_member_id`, or None for the member of another client."""
    match = re.fullmatch("[0-9a-f]{32}-pid([0-9]{1,10})", member_id)
    return None if match is None else int(match[1])


class GroupHeartbeatRequest(ApiMessage):
    """Keeps a member's session alive. A member sends it periodically, and immediately after a change.

    A field that is None has not changed. The member's settings are only read from a request that has `topics`.

    Attributes:
        member_id: A unique id that each consumer generates (KIP-1082).
        member_epoch: The latest epoch that the member has received, or one of the special values.
        instance_id: The `group.instance.id` of a static member, or "".
        host: The member's host, for display.
        client_id: The member's `client.id`, for display.
        local_brokers: The brokers on the member's host.
        session_timeout_ms: The time without a heartbeat after which the member is removed.
        rebalance_timeout_ms: The time that the member has to release revoked partitions before it is removed, or 0
            for no limit.
        topics: The subscribed topic names, which need not exist yet. The member resolves patterns itself.
        assignor: The member's vote for the group's assignor: "uniform", "range", or "" to abstain.
        owned: The partitions that the member owns, including revoked ones that it has not released yet. The
            coordinator ignores this field unless `member_epoch` is the current one.
        subscriptions: The names and patterns from which the member derived `topics`. The group stores the first report
            of each, to recognize the partitions that are created later.
        problem: Why the member makes no progress and what the operator can do, or "". Every heartbeat has this field.
    """

    group_id: Name
    member_id: Name
    member_epoch: int
    instance_id: Name = ""
    host: Name = ""
    client_id: Name = ""
    local_brokers: ShortList[int] | None = None
    session_timeout_ms: int = 45_000
    rebalance_timeout_ms: int = 0
    topics: LongList[Name] | None = None
    assignor: Name = ""
    owned: LongList[GroupPartition] | None = None
    subscriptions: LongList[SubscribedExpression] = []
    ray_process: RayProcess = RayProcess()
    problem: Name = ""


class GroupHeartbeatResponse(ApiMessage):
    """Answers a heartbeat. The coordinator also sends it unsolicited when the member's assignment changes.

    The coordinator sends no assignment on a connection until it has accepted a heartbeat from that connection.

    The member reacts to an error as follows:

    * `NotGroupCoordinator`: it keeps its partitions and looks up the coordinator again.
    * `UnknownMember`, `StaleMemberEpoch`: it drops all partitions and rejoins with the same member id.
    * `FencedInstance`, `UnsupportedAssignor`, `InvalidGroup`, `GroupMaxSizeReached`, `InconsistentGroupProtocol`: it
      fails.

    Attributes:
        coordinator_epoch: The epoch of the sender. A member ignores a lower epoch than it has already seen.
        member_epoch: The epoch for the member's next requests. It changes with every change of the assignment.
        assignment: All partitions that the member may consume now, or None if they have not changed. The member must
            release all others and confirm that with `owned`.
    """

    group_id: str
    member_id: str
    coordinator_epoch: int
    member_epoch: int
    heartbeat_interval_ms: int
    assignment: list[AssignedTopic] | None = None
    error: int = 0
    message: str = ""


# Offsets


class CommittedOffset(FrozenApiMessage, frozen=True):
    """The position of a group in a partition.

    Attributes:
        offset: The offset of the next record to consume, or `NO_OFFSET` if nothing is committed. Kafka clients can
            commit any negative value. It is stored, and it has the same meaning as `NO_OFFSET` for rayqueue.
        leader_epoch: The leader epoch of the last consumed record, or -1 if it is unknown.
        metadata: A string that the user stores with the offset.
        commit_ms: The time of the commit. It is 0 in requests.
    """

    topic_id: TopicId
    partition: int
    offset: int
    leader_epoch: int = -1
    metadata: str = ""
    commit_ms: int = 0


# A pipeline is a stream, a stage or a loop of `transaction()` blocks. It would repeat its results if its offsets
# expired. The metadata of its offsets is therefore a JSON object that starts with the type "rayqueue.KIND", and a group
# with such an offset never expires.
STREAM_MARK = '{"type":"rayqueue.stream"}'
STAGE_MARK = '{"type":"rayqueue.stage"}'
TRANSACTION_MARK = '{"type":"rayqueue.transaction"}'
# The offset of a stream has this form instead while a dataset is being processed.
STARTED_DATASET_PREFIX = "begun: dataset "
_PIPELINE_TYPE = re.compile(r'\{"type":"rayqueue\.[a-z]+"')


def pipeline_mark(metadata: str) -> str:
    """Returns the metadata of a pipeline's offset without its progress, or "" if the offset is not a pipeline's."""
    if metadata.startswith(STARTED_DATASET_PREFIX):
        return STREAM_MARK
    match = _PIPELINE_TYPE.match(metadata)
    return "" if match is None else match[0] + "}"


class OffsetCommitRequest(ApiMessage):
    """Commits offsets.

    Attributes:
        member_id: The committing member, or "" for an offset reset or a consumer that uses `assign`. A request
            without a member is only accepted while the group is empty.
        member_epoch: The epoch in which the member consumed the records.
        sequence: A number that increases with each commit of a consumer, or 0. It prevents an abandoned request that
            arrives late from overwriting a newer commit.
        committer_id: The owner of the sequence numbers if there is no `member_id`, or "".
    """

    group_id: Name
    member_id: Name
    member_epoch: int
    offsets: LongList[CommittedOffset]
    sequence: int = 0
    committer_id: Name = ""


class OffsetCommitResponse(ApiMessage):
    """Has an error code and a message for each offset of the request."""

    errors: list[int]
    messages: list[str]


class OffsetFetchRequest(ApiMessage):
    """Reads committed offsets.

    Attributes:
        partitions: The partitions to read, or None for all that have a committed offset.
        member_id: A member that must still belong to the group, or "".
    """

    group_id: Name
    partitions: LongList[GroupPartition] | None
    member_id: Name = ""


class OffsetFetchResponse(ApiMessage):
    """Has one offset for each requested partition. A partition that is requested again is not repeated.

    Attributes:
        new_partitions: The requested partitions that have no committed offset and were created after the group
            subscribed. The member must read them from the beginning. The list is empty in a response to a non-member.
        unstable_partitions: The requested partitions for which an unfinished transaction has stored an offset. A
            consumer must request their offsets again before it starts to read them (KIP-447).
    """

    offsets: list[CommittedOffset]
    new_partitions: list[GroupPartition] = []
    unstable_partitions: list[GroupPartition] = []


# Administration


class ListGroupsRequest(ApiMessage):
    """Lists the groups of one shard."""

    shard: int


class GroupListing(ApiMessage):
    """Summarizes a group. The fields are those of `DescribeGroupResponse`."""

    group_id: str
    state: str
    members: int
    group_epoch: int
    group_type: str = CONSUMER_GROUP
    protocol_type: str = "consumer"


class ListGroupsResponse(ApiMessage):
    groups: list[GroupListing]


class DescribeGroupRequest(ApiMessage):
    """Describes a group. The error is `GroupNotFound` if it does not exist."""

    group_id: Name


class MemberDescription(ApiMessage):
    """Describes a member.

    Attributes:
        assigned: The partitions that the member may consume.
        revoking: The revoked partitions that the member has not released yet.
        target: The member's target assignment.
        since_heartbeat_ms: The time since the member's last heartbeat.
        revoking_ms: The time for which `revoking` has not been empty, or 0.
        regex: The regular expression of a Kafka client that uses KIP-848, or "". `topics` includes its matches.
        classic_metadata: The metadata of a member of a stable classic group, for the selected protocol.
        classic_assignment: The assignment of a member of a stable classic group, as the leader has encoded it.
        problem: The `problem` of the member's last heartbeat.
    """

    member_id: str
    instance_id: str
    host: str
    client_id: str
    member_epoch: int
    topics: list[str]
    assigned: list[AssignedTopic]
    revoking: list[AssignedTopic]
    target: list[AssignedTopic]
    since_heartbeat_ms: int
    revoking_ms: int
    session_timeout_ms: int
    regex: str = ""
    classic_metadata: bytes = b""
    classic_assignment: bytes = b""
    ray_process: RayProcess = RayProcess()
    problem: str = ""


class DescribeGroupResponse(ApiMessage):
    """Describes a group.

    Attributes:
        state: "Empty" or "Stable". During a rebalance, a consumer group is "Assigning" or "Reconciling", and a classic
            group is "PreparingRebalance" or "CompletingRebalance".
        group_epoch: The group epoch, or the generation of a classic group.
        assignor: The assignor, or the selected protocol of a classic group.
        coordinator: The id of the broker that serves the group.
        group_type: `CONSUMER_GROUP`, `CLASSIC_GROUP`, `SHARE_GROUP` or "".
        protocol_type: The kind of the members, such as "consumer" or "connect", or "" if there never were any.
        assignment_epoch: The group epoch of the target assignment.
        stage: The stage whose progress the group stores, or None.
    """

    group_id: str
    state: str
    group_epoch: int
    assignor: str
    coordinator: int
    coordinator_epoch: int
    members: list[MemberDescription]
    offsets: list[CommittedOffset]
    group_type: str = CONSUMER_GROUP
    protocol_type: str = "consumer"
    assignment_epoch: int = 0
    stage: DescribedStage | None = None


class DeleteGroupRequest(ApiMessage):
    """Deletes an empty group, or offsets of topics that no member subscribes to. Otherwise fails with `GroupNotEmpty`.

    Attributes:
        partitions: The partitions whose offsets to delete, or None to delete the whole group.
        keeps_settings: Whether the settings of a share group remain, as in Kafka.
        spares_stage: Whether the group of a stage counts as not empty. A Kafka client has no other error for it.
    """

    group_id: Name
    partitions: LongList[GroupPartition] | None = None
    keeps_settings: bool = False
    spares_stage: bool = False


FIND_GROUP_COORDINATOR = Api(10_300, "FindGroupCoordinator", FindGroupCoordinatorRequest, GroupCoordinatorAddress)
GROUP_HEARTBEAT = Api(10_301, "GroupHeartbeat", GroupHeartbeatRequest, GroupHeartbeatResponse)
OFFSET_COMMIT = Api(10_302, "OffsetCommit", OffsetCommitRequest, OffsetCommitResponse, max_bytes=16 << 20)
OFFSET_FETCH = Api(10_303, "OffsetFetch", OffsetFetchRequest, OffsetFetchResponse)
LIST_GROUPS = Api(10_304, "ListGroups", ListGroupsRequest, ListGroupsResponse)
DESCRIBE_GROUP = Api(10_305, "DescribeGroup", DescribeGroupRequest, DescribeGroupResponse)
DELETE_GROUP = Api(10_306, "DeleteGroup", DeleteGroupRequest, Empty)
