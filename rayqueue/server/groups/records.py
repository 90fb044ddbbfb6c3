"""The records of the offsets topic. Only these records change the state of a shard.

`rayqueue.server.coordinator_runtime.records` describes the encoding, and the two records that the runtime adds.

    key                                          value
    ["group", group id]                          GroupMetadata
    ["member", group id, member id]              MemberMetadata
    ["target", group id, member id]              TargetAssignment
    ["current", group id, member id]             CurrentAssignment
    ["subscription", group id, expression]       InitialPartitions
    ["offset", group id, topic id, partition]    OffsetAndMetadata
    ["pending offset", group id, producer id,
                       topic id, partition]      PendingOffset
    ["classic", group id]                        ClassicGroupMetadata
    ["classic member", group id, member id]      ClassicMember
    ["classic assignment", group id, member id]  ClassicAssignment
    ["stage", group id]                          StoredStage
    ["share", group id]                          ShareGroupMetadata or IdleShareGroup
    ["share member", group id, member id]        ShareMember

The topic is compacted, so the state is the last value of each key. The order of different keys does not matter.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.protocol.groups import GroupPartition, RayProcess
from rayqueue.common.protocol.kafka_groups import GroupProtocol
from rayqueue.server.coordinator_runtime.records import RecordCodec, StoredStruct
from rayqueue.server.groups.stage_records import StoredStage

VERSION = 0


# Keys


class GroupKey(StoredStruct, tag="group", frozen=True):
    group_id: str


class MemberKey(StoredStruct, tag="member", frozen=True):
    group_id: str
    member_id: str


class TargetAssignmentKey(StoredStruct, tag="target", frozen=True):
    group_id: str
    member_id: str


class CurrentAssignmentKey(StoredStruct, tag="current", frozen=True):
    group_id: str
    member_id: str


class SubscriptionKey(StoredStruct, tag="subscription", frozen=True):
    group_id: str
    expression: str


class OffsetKey(StoredStruct, tag="offset", frozen=True):
    group_id: str
    topic_id: bytes
    partition: int


class PendingOffsetKey(StoredStruct, tag="pending offset", frozen=True):
    group_id: str
    producer_id: int
    topic_id: bytes
    partition: int


class ClassicGroupKey(StoredStruct, tag="classic", frozen=True):
    group_id: str


class ClassicMemberKey(StoredStruct, tag="classic member", frozen=True):
    group_id: str
    member_id: str


class ClassicAssignmentKey(StoredStruct, tag="classic assignment", frozen=True):
    group_id: str
    member_id: str


class StageKey(StoredStruct, tag="stage", frozen=True):
    group_id: str


class ShareGroupKey(StoredStruct, tag="share", frozen=True):
    group_id: str


class ShareMemberKey(StoredStruct, tag="share member", frozen=True):
    group_id: str
    member_id: str


# Values


class GroupMetadata(StoredStruct, tag=VERSION, frozen=True):
    """The state of a group that has or had members.

    Attributes:
        epoch: The group epoch. It increases with every change of the members or their assignments.
        subscription_epoch: The group epoch of the last change that requires a new target assignment.
        assignment_epoch: The group epoch of the target assignment. A new one is due if it is below
            `subscription_epoch`.
        assignor: The assignor that computed the target assignment.
        empty_since_ms: The wall-clock time at which the last member left, or 0 while the group has members.
    """

    epoch: int
    subscription_epoch: int
    assignment_epoch: int
    assignor: str
    empty_since_ms: int = 0


class KafkaSubscription(StoredStruct, frozen=True):
    """The subscription of a Kafka client that uses KIP-848. Its heartbeats change each part separately.

    Attributes:
        names: The topics to which the member subscribes by name, sorted.
        regex: The member's regular expression, or "".
        matches: The topics that match `regex`, sorted.
    """

    names: list[str]
    regex: str
    matches: list[str]


class MemberMetadata(StoredStruct, tag=VERSION, frozen=True):
    """The settings and the subscription of a member, as in `GroupHeartbeatRequest`.

    Attributes:
        topics: The subscribed topics, sorted.
        join_epoch: The group epoch at which the member joined.
        left_temporarily: Whether this is a static member that has stopped. It remains until its session expires.
        expressions: The topic names and patterns from which the member derived `topics`, sorted.
        kafka: The subscription of a Kafka client, or None for a native consumer.
    """

    instance_id: str
    host: str
    client_id: str
    local_brokers: list[int]
    session_timeout_ms: int
    rebalance_timeout_ms: int
    topics: list[str]
    assignor: str
    join_epoch: int
    left_temporarily: bool = False
    expressions: list[str] = []  # noqa: RUF012
    kafka: KafkaSubscription | None = None
    ray_process: RayProcess = RayProcess()


class InitialPartitions(StoredStruct, tag=VERSION, frozen=True):
    """The partitions that matched a topic name or a pattern when the group first subscribed to it.

    Attributes:
        counts: The number of partitions by topic id.
        subscribed_ms: The wall-clock time of that subscription.
    """

    counts: dict[bytes, int]
    subscribed_ms: int


class TopicPartitions(StoredStruct, frozen=True):
    """Partitions of one topic, sorted."""

    topic_id: bytes
    partitions: list[int]


class TargetAssignment(StoredStruct, tag=VERSION, frozen=True):
    """The partitions that a member receives once their previous owners have released them."""

    topics: list[TopicPartitions]


class OwnedPartitions(StoredStruct, frozen=True):
    """Partitions of one topic, sorted, and the epoch at which each of them was assigned to the member."""

    topic_id: bytes
    partitions: list[int]
    epochs: list[int]


class CurrentAssignment(StoredStruct, tag=VERSION, frozen=True):
    """The partitions that a member owns.

    Attributes:
        member_epoch: The group epoch of the last change of `assigned`.
        assigned: The partitions that the member may consume.
        revoking: The partitions that the member must release, until it confirms that it has.
    """

    member_epoch: int
    assigned: list[OwnedPartitions]
    revoking: list[OwnedPartitions]


class OffsetAndMetadata(StoredStruct, tag=VERSION, frozen=True):
    """A committed offset, as in `CommittedOffset`.

    Attributes:
        committer_id: The member id, or the committer id of a consumer that is not a member.
        sequence: The sequence number of the commit. The same committer's commits with lower numbers are ignored.
    """

    offset: int
    leader_epoch: int
    metadata: str
    commit_ms: int
    committer_id: str = ""
    sequence: int = 0


class PendingOffset(StoredStruct, tag=VERSION, frozen=True):
    """An offset that becomes the committed one if the producer's transaction with this number commits.

    Attributes:
        sequence: The `TransactionalCommitRequest.sequence` that has stored the offset.
    """

    transaction_number: int
    sequence: int
    offset: OffsetAndMetadata


class ClassicGroupMetadata(StoredStruct, tag=VERSION, frozen=True):
    """The state of a group whose current or most recent members use the classic protocol.

    Attributes:
        state: "Empty", "PreparingRebalance", "CompletingRebalance" or "Stable".
        protocol_type: The kind of the members, such as "consumer" or "connect".
        protocol: The protocol that was selected for the generation, or "".
        leader_id: The member that computes the assignments of the generation, or "".
        empty_since_ms: The wall-clock time at which the last member left, or 0 while the group has members.
    """

    state: str
    generation: int
    protocol_type: str
    protocol: str = ""
    leader_id: str = ""
    empty_since_ms: int = 0


class ClassicMember(StoredStruct, tag=VERSION, frozen=True):
    """The settings of a member of a classic group, as in its last `JoinGroupRequest`.

    Attributes:
        topics: The subscribed topics in the member's metadata, sorted, or None if the member is not a consumer.
    """

    instance_id: str
    host: str
    client_id: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocols: list[GroupProtocol]
    topics: list[str] | None

    def metadata_for(self, name: str) -> bytes:
        """Returns the member's metadata for a protocol that it supports."""
        return next(protocol.metadata for protocol in self.protocols if protocol.name == name)


class ClassicAssignment(StoredStruct, tag=VERSION, frozen=True):
    """The last assignment that a leader has computed for a member of a classic group."""

    data: bytes


class ShareGroupMetadata(StoredStruct, tag=VERSION, frozen=True):
    """Marks a group id as a share group. `epoch` increases with every change of the members or their assignments."""

    epoch: int


class IdleShareGroup(StoredStruct, tag=VERSION + 1, frozen=True):
    """Replaces the `ShareGroupMetadata` of a group without members until its next epoch.

    Attributes:
        since_ms: The wall-clock time at which the coordinator first found the group without members.
    """

    epoch: int
    since_ms: int


class ShareMember(StoredStruct, tag=VERSION, frozen=True):
    """A member of a share group.

    Attributes:
        member_epoch: The group epoch of the member's last change.
        topics: The subscribed topic names, sorted.
        partition_counts: The member's assignment, as the number of partitions by topic id.
    """

    member_epoch: int
    host: str
    client_id: str
    session_timeout_ms: int
    topics: list[str]
    partition_counts: dict[bytes, int]
    ray_process: RayProcess


Key = (
    GroupKey
    | MemberKey
    | TargetAssignmentKey
    | CurrentAssignmentKey
    | SubscriptionKey
    | OffsetKey
    | PendingOffsetKey
    | ClassicGroupKey
    | ClassicMemberKey
    | ClassicAssignmentKey
    | StageKey
    | ShareGroupKey
    | ShareMemberKey
)
Value = (
    GroupMetadata
    | MemberMetadata
    | TargetAssignment
    | CurrentAssignment
    | InitialPartitions
    | OffsetAndMetadata
    | PendingOffset
    | ClassicGroupMetadata
    | ClassicMember
    | ClassicAssignment
    | StoredStage
    | ShareGroupMetadata
    | IdleShareGroup
    | ShareMember
)
Record = tuple[Key, Value | None]

# Encoding

_CODEC = RecordCodec(
    GROUPS_TOPIC,
    {
        GroupKey: GroupMetadata,
        MemberKey: MemberMetadata,
        TargetAssignmentKey: TargetAssignment,
        CurrentAssignmentKey: CurrentAssignment,
        SubscriptionKey: InitialPartitions,
        OffsetKey: OffsetAndMetadata,
        PendingOffsetKey: PendingOffset,
        ClassicGroupKey: ClassicGroupMetadata,
        ClassicMemberKey: ClassicMember,
        ClassicAssignmentKey: ClassicAssignment,
        StageKey: StoredStage,
        ShareGroupKey: ShareGroupMetadata | IdleShareGroup,
        ShareMemberKey: ShareMember,
    },
)
encode_record = _CODEC.encode
decode_record = _CODEC.decode

# Sets of partitions


def by_topic(partitions: Iterable[GroupPartition]) -> dict[bytes, list[int]]:
    """Returns the partition numbers for each topic id. Both are sorted."""
    topics: dict[bytes, list[int]] = {}
    for partition in sorted(partitions):
        topics.setdefault(partition.topic_id, []).append(partition.partition)
    return topics


def target_record(group_id: str, member_id: str, partitions: Iterable[GroupPartition]) -> Record:
    """Returns the record that sets a member's target assignment."""
    topics = [TopicPartitions(topic_id, numbers) for topic_id, numbers in by_topic(partitions).items()]
    return TargetAssignmentKey(group_id, member_id), TargetAssignment(topics)


def pack_epochs(epochs: Mapping[GroupPartition, int]) -> list[OwnedPartitions]:
    """Converts a mapping from partitions to their assignment epochs into the stored form."""
    return [
        OwnedPartitions(topic_id, numbers, [epochs[GroupPartition(topic_id, number)] for number in numbers])
        for topic_id, numbers in by_topic(epochs).items()
    ]


def unpack_epochs(topics: list[OwnedPartitions]) -> dict[GroupPartition, int]:
    """Reverses `pack_epochs`."""
    return {
        GroupPartition(topic.topic_id, number): epoch
        for topic in topics
        for number, epoch in zip(topic.partitions, topic.epochs, strict=True)
    }
