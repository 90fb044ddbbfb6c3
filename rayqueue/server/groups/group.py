"""A consumer group: its members, its target assignment, and the reconciliation between the two (KIP-848).

Only `ShardState.replay` changes a group. The methods that handle a request return the records for the change.

Reconciliation moves each member toward its target assignment, so that no partition ever has two owners:

    free --- in the target ---> assigned --- not in the target ---> revoking --- released by the member ---> free
                                   ^                                   |
                                   +------- in the target again -------+

A member that loses nothing never pauses. Unlike in Kafka, a member can receive partitions while it is still revoking
others. The member epoch therefore changes with every change of the assignment, and each partition records the epoch
at which it was assigned.

Kafka clients can be members too. They receive no pushes, and they report their owned partitions only after their
assignment has changed. The coordinator would ignore such a report if it had raised the member's epoch in the meantime.
The assignment of a Kafka member therefore changes only in its own heartbeat, after it has seen the previous assignment
and released all revoked partitions.

A group id can also be used by the classic protocol (`classic_group`), but only by one protocol at a time. The offsets
belong to the group id, so this class also holds the records of the classic protocol.

Every change of a member's assignment raises its member epoch. The coordinator trusts a member's list of owned
partitions only under the current epoch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

from rayqueue.common.config.names import MAX_ID_CHARACTERS
from rayqueue.common.protocol.groups import (
    CLASSIC_GROUP,
    CONSUMER_GROUP,
    JOIN_EPOCH,
    GroupHeartbeatRequest,
    GroupPartition,
)
from rayqueue.common.protocol.kafka_groups import KafkaHeartbeatRequest
from rayqueue.common.protocol.stages import StageControl, StageEntry
from rayqueue.errors import (
    FencedInstance,
    GroupMaxSizeReached,
    InconsistentGroupProtocol,
    InvalidGroup,
    StaleMemberEpoch,
    UnknownMember,
    UnreleasedInstance,
    UnsupportedAssignor,
)
from rayqueue.server.groups.assignors import ASSIGNORS, DEFAULT_ASSIGNOR, MemberSubscription, Topics
from rayqueue.server.groups.records import (
    ClassicAssignment,
    ClassicAssignmentKey,
    ClassicGroupKey,
    ClassicGroupMetadata,
    ClassicMember,
    ClassicMemberKey,
    CurrentAssignment,
    CurrentAssignmentKey,
    GroupKey,
    GroupMetadata,
    InitialPartitions,
    KafkaSubscription,
    MemberKey,
    MemberMetadata,
    OffsetAndMetadata,
    OffsetKey,
    PendingOffset,
    PendingOffsetKey,
    Record,
    ShareGroupKey,
    ShareMemberKey,
    StageKey,
    SubscriptionKey,
    TargetAssignment,
    TargetAssignmentKey,
    pack_epochs,
    target_record,
    unpack_epochs,
)
from rayqueue.server.groups.share_group import ShareGroup
from rayqueue.server.groups.stage_records import upgraded

# The metadata of a group that has never had members.
NO_METADATA = GroupMetadata(0, 0, 0, "")


class MemberAssignment(NamedTuple):
    """A member's `CurrentAssignment`. Both mappings give the epoch at which a partition was assigned.

    The mappings are disjoint and are never modified.
    """

    member_epoch: int
    assigned: dict[GroupPartition, int]
    revoking: dict[GroupPartition, int]


@dataclass
class ClassicState:
    """The records of the classic protocol for one group id.

    Attributes:
        metadata: The state of the classic group, or None if the group's most recent members were not classic ones.
        assignments: The last assignment of each member that has received one.
    """

    metadata: ClassicGroupMetadata | None = None
    members: dict[str, ClassicMember] = field(default_factory=dict)
    assignments: dict[str, ClassicAssignment] = field(default_factory=dict)


class ConsumerGroup:
    """The state of one group.

    Compaction can leave outdated values of some keys but not of others, so the indexes can be wrong in the middle of
    a replay. They are correct at its end, because a member's record only removes index entries of that member.

    Attributes:
        members: The metadata of each member. `target` and `current` have the same keys.
        target: The target assignment of each member.
        current: The current assignment of each member.
        offsets: The committed offsets.
        pending_offsets: The offsets of unfinished transactions.
        classic: The state of the classic protocol. It has no members while `members` has any.
        subscriptions: The initial partitions of each topic name and pattern that the group has subscribed to.
        stage: The stage whose progress the group stores, or None.
        control: The state of that stage that outlasts its deployments.
        owners: An index of the member that owns each partition, whether it is assigned or being revoked.
        target_owners: An index of the member whose target assignment contains each partition.
        static_members: An index of the member id for each instance id.
    """

    def __init__(self, group_id: str) -> None:
        self.group_id = group_id
        self.metadata = NO_METADATA
        self.members: dict[str, MemberMetadata] = {}
        self.target: dict[str, frozenset[GroupPartition]] = {}
        self.current: dict[str, MemberAssignment] = {}
        self.offsets: dict[GroupPartition, OffsetAndMetadata] = {}
        self.pending_offsets: dict[PendingOffsetKey, PendingOffset] = {}
        self.classic = ClassicState()
        self.subscriptions: dict[str, InitialPartitions] = {}
        self.stage: StageEntry | None = None
        self.control = StageControl()
        self.owners: dict[GroupPartition, str] = {}
        self.target_owners: dict[GroupPartition, str] = {}
        self.static_members: dict[str, str] = {}

    @property
    def exists(self) -> bool:
        """Whether the log has any live record of this group."""
        tables = self.members, self.target, self.current, self.offsets, self.pending_offsets, self.subscriptions
        if self.metadata is not NO_METADATA or self.stage is not None:
            return True
        return any(tables) or self.classic != ClassicState()

    @property
    def group_type(self) -> str:
        """The protocol of the current or most recent members, or "" if the group has never had members."""
        if self.classic.metadata is not None:
            return CLASSIC_GROUP
        return "" if self.metadata is NO_METADATA else CONSUMER_GROUP

    @property
    def size(self) -> int:
        """The number of members, whichever protocol they use."""
        return len(self.members) + len(self.classic.members)

    @property
    def empty_since_ms(self) -> int:
        """The wall-clock time at which the last member of either protocol left, or 0."""
        return (self.classic.metadata or self.metadata).empty_since_ms

    @property
    def needs_assignment(self) -> bool:
        """Whether a new target assignment is due."""
        return self.metadata.assignment_epoch < self.metadata.subscription_epoch

    @property
    def state(self) -> str:
        """The group state: "Empty", "Assigning", "Reconciling", "Stable", or the state of a classic group."""
        if self.classic.metadata is not None:
            return self.classic.metadata.state
        if not self.members:
            return "Empty"
        if self.needs_assignment:
            return "Assigning"
        return "Stable" if all(map(self.is_reconciled, self.members)) else "Reconciling"

    def bump_epoch(self, **changes: Any) -> Record:
        """Returns the record that increments the group epoch and sets other fields of the metadata."""
        return GroupKey(self.group_id), replace(self.metadata, epoch=self.metadata.epoch + 1, **changes)

    def request_assignment(self) -> Record:
        """Returns the record that makes a new target assignment due."""
        return self.bump_epoch(subscription_epoch=self.metadata.epoch + 1)

    # Membership

    def join(
        self, request: GroupHeartbeatRequest, max_size: int, kafka: KafkaSubscription | None = None
    ) -> list[Record]:
        """Adds a new member, resets a known member that has lost its partitions, or replaces a static member.

        Raises:
            InconsistentGroupProtocol: The group has classic members.
            UnreleasedInstance: A Kafka client has the instance id of a member that has not stopped.
            InvalidGroup: An id is invalid, or the request has no subscription.
            UnsupportedAssignor: The requested assignor does not exist.
            GroupMaxSizeReached: The group is full.
        """
        member_id = request.member_id
        check_id("group id", request.group_id)
        check_id("member id", member_id)
        if request.instance_id:
            check_id("group.instance.id", request.instance_id)
        if request.topics is None:
            raise InvalidGroup("The first heartbeat of a member must list its subscribed topics.")
        if self.classic.members:
            raise InconsistentGroupProtocol(
                f"Group {self.group_id!r} has Kafka clients that use the classic protocol. Stop them first, or use "
                "another group. Kafka clients with group.protocol=consumer can share a group with rayqueue's consumers."
            )
        is_known = member_id in self.members
        predecessor_id = self.static_members.get(request.instance_id, member_id)
        previous = self.members.get(predecessor_id)
        if kafka is not None and previous is not None and predecessor_id != member_id and not previous.left_temporarily:
            raise UnreleasedInstance(
                f"A member of group {self.group_id!r} is using group.instance.id {request.instance_id!r}. Close it, or "
                "wait until its session expires."
            )
        if previous is None and len(self.members) >= max_size:
            raise GroupMaxSizeReached(
                f"Group {self.group_id!r} has reached group.max.size={max_size}. Close a member, or restart the "
                "cluster with a higher limit."
            )
        epoch = self.metadata.epoch + 1
        member = _member_metadata(request, previous, epoch, kafka)
        needs_assignment = previous is None or _subscription(member) != _subscription(previous)
        records: list[Record] = [] if self.classic.metadata is None else [(ClassicGroupKey(self.group_id), None)]
        assigned: dict[GroupPartition, int] = {}
        target: Iterable[GroupPartition] = ()
        if predecessor_id != member_id:
            records += self._tombstones(predecessor_id)
            if is_known:
                needs_assignment = True
            else:
                # The new member inherits the assignment. The predecessor may keep reading until it learns that it is
                # fenced, but its commits are rejected. For the same reason, its revoking partitions are free now.
                assigned = dict.fromkeys(self.current[predecessor_id].assigned, epoch)
                target = self.target[predecessor_id]
        if not is_known:
            records.append(target_record(self.group_id, member_id, target))
        subscription_epoch = epoch if needs_assignment else self.metadata.subscription_epoch
        return [
            *records,
            (MemberKey(self.group_id, member_id), member),
            self._current_record(member_id, MemberAssignment(epoch, assigned, {})),
            self.bump_epoch(subscription_epoch=subscription_epoch, empty_since_ms=0),
        ]

    def heartbeat(self, request: GroupHeartbeatRequest, kafka: KafkaSubscription | None = None) -> list[Record]:
        """Handles a regular heartbeat, which can change the subscription and release partitions.

        Raises:
            UnknownMember: The sender is not a member.
            FencedInstance: Another member has replaced the sender.
            StaleMemberEpoch: The sender claims an epoch or a partition that it was not given.
            UnsupportedAssignor: The requested assignor does not exist.
        """
        member_id = request.member_id
        member = self.members.get(member_id)
        if member is None:
            if request.instance_id in self.static_members:
                raise fenced_instance_error(self.group_id, request.instance_id)
            raise UnknownMember(f"{member_id!r} is not a member of group {self.group_id!r}. It must rejoin.")
        current = self.current[member_id]
        if request.member_epoch > current.member_epoch:
            raise StaleMemberEpoch(f"Member {member_id!r} was never given epoch {request.member_epoch}.")
        records: list[Record] = []
        updated = replace(member, left_temporarily=False) if member.left_temporarily else member
        if request.topics is not None:  # Only a heartbeat with a subscription carries the member's settings.
            updated = replace(_member_metadata(request, member, 0, kafka), instance_id=member.instance_id)
        if updated != member:
            records.append((MemberKey(self.group_id, member_id), updated))
            if _subscription(updated) != _subscription(member):
                records.append(self.request_assignment())
        if request.owned is None:
            return records
        is_current = request.member_epoch == current.member_epoch
        # A Kafka member takes the epoch immediately and applies the assignment later, so its list can lag behind the
        # current epoch. Under an older epoch it has only missed a response, which cannot have freed a listed partition.
        is_reliable = is_current if kafka is None else not is_current
        if is_reliable:
            self._check_owned(member_id, request.owned)
        # Under an older epoch, a partition can be missing from `owned` because the member had not received it yet.
        return records + self._release_revoked(member_id, request.owned) if is_current else records

    def _check_owned(self, member_id: str, owned: Iterable[GroupPartition]) -> None:
        for partition in owned:
            if self.owners.get(partition) != member_id:
                raise StaleMemberEpoch(
                    f"Member {member_id!r} claims partition {partition.partition} of topic "
                    f"{partition.topic_id.hex()}, which is not assigned to it. It must rejoin."
                )

    def complete_heartbeat(
        self, request: KafkaHeartbeatRequest, session_timeout_ms: int
    ) -> tuple[GroupHeartbeatRequest, KafkaSubscription]:
        """Converts a Kafka client's heartbeat to the arguments of `join` and `heartbeat`.

        The fields that have not changed are taken from the member's metadata.
        """
        member = None if request.member_epoch == JOIN_EPOCH else self.members.get(request.member_id)
        old = member.kafka if member and member.kafka else KafkaSubscription([], "", [])
        kafka = KafkaSubscription(
            old.names if request.topics is None else sorted(set(request.topics)),
            old.regex if request.regex is None else request.regex,
            old.matches if request.matched_topics is None else request.matched_topics,
        )
        rebalance_timeout_ms, assignor = (member.rebalance_timeout_ms, member.assignor) if member else (0, "")
        if request.rebalance_timeout_ms is not None:
            rebalance_timeout_ms = request.rebalance_timeout_ms
        return GroupHeartbeatRequest(
            request.group_id,
            request.member_id,
            request.member_epoch,
            request.instance_id,
            request.host,
            request.client_id,
            session_timeout_ms=session_timeout_ms,
            rebalance_timeout_ms=rebalance_timeout_ms,
            topics=kafka.names + kafka.matches,
            assignor=assignor if request.assignor is None else request.assignor,
            owned=request.owned,
        ), kafka

    def remove_member(self, member_id: str, wall_ms: int) -> list[Record]:
        """Removes a member, which frees its partitions."""
        epoch = self.metadata.epoch + 1
        if len(self.members) > 1:
            metadata = self.request_assignment()
        else:
            metadata = self.bump_epoch(subscription_epoch=epoch, assignment_epoch=epoch, empty_since_ms=max(wall_ms, 1))
        return [*self._tombstones(member_id), metadata]

    def leave_temporarily(self, member_id: str) -> list[Record]:
        """Marks a static member as stopped (KIP-345). It keeps its assignment and releases its revoking partitions."""
        records = self._release_revoked(member_id, ())
        member = self.members[member_id]
        if not member.left_temporarily:
            records.append((MemberKey(self.group_id, member_id), replace(member, left_temporarily=True)))
        return records

    def _tombstones(self, member_id: str) -> list[Record]:
        return [(key(self.group_id, member_id), None) for key in (CurrentAssignmentKey, TargetAssignmentKey, MemberKey)]

    # The target assignment

    def compute_target_assignment(self, topics: Topics) -> list[Record]:
        """Runs the assignor, and returns the changed targets and the new assignment epoch."""
        subscriptions = {
            member_id: MemberSubscription(
                (member.join_epoch, member_id), member.topics, frozenset(member.local_brokers)
            )
            for member_id, member in self.members.items()
        }
        assignor = self._preferred_assignor()
        records = [
            target_record(self.group_id, member_id, partitions)
            for member_id, partitions in ASSIGNORS[assignor](subscriptions, topics, self.target).items()
            if partitions != self.target[member_id]
        ]
        epoch = self.metadata.epoch + 1
        return [*records, self.bump_epoch(subscription_epoch=epoch, assignment_epoch=epoch, assignor=assignor)]

    def _preferred_assignor(self) -> str:
        """Returns the assignor with the most votes, so that a rolling restart can change it. A tie changes nothing."""
        active = self.metadata.assignor
        votes = Counter(member.assignor for member in self.members.values() if member.assignor)
        return max(votes, key=lambda name: (votes[name], name == active, name), default=active or DEFAULT_ASSIGNOR)

    def subscribed_topics(self) -> set[str]:
        """Returns the topic names that at least one member subscribes to."""
        return {name for member in self.members.values() for name in member.topics}

    def topics_in_use(self) -> set[str] | None:
        """Returns the subscribed topics of the members of either protocol, or None if they are unknown."""
        topics = self.subscribed_topics()
        for member in self.classic.members.values():
            if member.topics is None:
                return None
            topics.update(member.topics)
        return topics

    def subscribed_partitions(self, topics: Topics) -> set[GroupPartition]:
        """Returns all partitions of the subscribed topics."""
        subscribed = [topics[name] for name in self.subscribed_topics() if name in topics]
        return {GroupPartition(topic.topic_id, number) for topic in subscribed for number in range(len(topic.replicas))}

    def has_outdated_target(self, topics: Topics) -> bool:
        """Returns whether partitions were created or deleted since the target assignment, and no new one is due."""
        if not self.members or self.needs_assignment:
            return False
        return self.subscribed_partitions(topics) != self.target_owners.keys()

    # Reconciliation

    def reconcile(self, member_ids: Iterable[str], epoch: int) -> list[Record]:
        """Moves members as far toward their targets as is possible now. Each member that changes receives `epoch`.

        Running Kafka members are left to `reconcile_kafka_member`.
        """
        return [
            self._current_record(member_id, assignment)
            for member_id in member_ids
            if not self._is_running_kafka_member(member_id)
            and (assignment := self._next_assignment(member_id, epoch)) is not None
        ]

    def reconcile_kafka_member(self, member_id: str, known_epoch: int) -> list[Record]:
        """Moves a Kafka member toward its target, in a heartbeat that shows that it knows `known_epoch`."""
        current = self.current[member_id]
        if current.revoking or known_epoch != current.member_epoch:
            return []
        assignment = self._next_assignment(member_id, self.metadata.epoch + 1)
        return [] if assignment is None else [self.bump_epoch(), self._current_record(member_id, assignment)]

    def _is_running_kafka_member(self, member_id: str) -> bool:
        member = self.members[member_id]
        return member.kafka is not None and not member.left_temporarily

    def is_reconciled(self, member_id: str) -> bool:
        """Returns whether a member owns exactly its target assignment."""
        current = self.current[member_id]
        return not current.revoking and current.assigned.keys() == self.target[member_id]

    def _next_assignment(self, member_id: str, epoch: int) -> MemberAssignment | None:
        """Returns a member's next assignment, or None if it stays the same."""
        if self.is_reconciled(member_id):
            return None
        current = self.current[member_id]
        target = self.target[member_id]
        # A revoking partition that returns to the target was never released, so it keeps its original epoch.
        owned = current.assigned | current.revoking
        assigned = {partition: since for partition, since in owned.items() if partition in target}
        assigned.update((partition, epoch) for partition in target if partition not in self.owners)
        if assigned.keys() == current.assigned.keys():
            return None
        if self.members[member_id].left_temporarily:  # A stopped member reads nothing and cannot confirm a release.
            return MemberAssignment(epoch, assigned, {})
        revoking = {partition: since for partition, since in owned.items() if partition not in target}
        return MemberAssignment(epoch, assigned, revoking)

    def _release_revoked(self, member_id: str, still_owned: Iterable[GroupPartition]) -> list[Record]:
        """Frees the revoking partitions that the member no longer owns. Its epoch stays the same."""
        current = self.current[member_id]
        owned = set(still_owned)
        revoking = {partition: since for partition, since in current.revoking.items() if partition in owned}
        if len(revoking) == len(current.revoking):
            return []
        return [self._current_record(member_id, current._replace(revoking=revoking))]

    def _current_record(self, member_id: str, assignment: MemberAssignment) -> Record:
        epoch, assigned, revoking = assignment
        value = CurrentAssignment(epoch, pack_epochs(assigned), pack_epochs(revoking))
        return CurrentAssignmentKey(self.group_id, member_id), value

    # Replay

    def replay_member(self, member_id: str, value: MemberMetadata | None) -> None:
        old = self.members.pop(member_id, None)
        if old is not None and self.static_members.get(old.instance_id) == member_id:
            del self.static_members[old.instance_id]
        if value is not None:
            self.members[member_id] = value
            if value.instance_id:
                self.static_members[value.instance_id] = member_id

    def replay_target(self, member_id: str, value: TargetAssignment | None) -> None:
        _unindex(self.target_owners, self.target.pop(member_id, ()), member_id)
        if value is not None:
            partitions = [GroupPartition(topic.topic_id, n) for topic in value.topics for n in topic.partitions]
            self.target[member_id] = frozenset(partitions)
            self.target_owners.update(dict.fromkeys(partitions, member_id))

    def replay_current(self, member_id: str, value: CurrentAssignment | None) -> None:
        if (old := self.current.pop(member_id, None)) is not None:
            _unindex(self.owners, [*old.assigned, *old.revoking], member_id)
        if value is not None:
            new = MemberAssignment(value.member_epoch, unpack_epochs(value.assigned), unpack_epochs(value.revoking))
            self.current[member_id] = new
            self.owners.update(dict.fromkeys([*new.assigned, *new.revoking], member_id))

    # Invariants

    def validate(self) -> None:
        """Asserts the invariants that do not depend on the topics."""
        metadata = self.metadata
        assert self.members.keys() == self.target.keys() == self.current.keys(), self.group_id
        assert bool(self.members) == (metadata is not NO_METADATA and not metadata.empty_since_ms)
        assert metadata.subscription_epoch <= metadata.epoch and metadata.assignment_epoch <= metadata.epoch
        classic = self.classic
        assert not self.members or classic.metadata is None
        assert bool(classic.members) == (classic.metadata is not None and not classic.metadata.empty_since_ms)
        assert classic.assignments.keys() <= classic.members.keys()
        instance_ids = [member.instance_id for member in classic.members.values() if member.instance_id]
        assert len(instance_ids) == len(set(instance_ids))
        owners: dict[GroupPartition, str] = {}
        target_owners: dict[GroupPartition, str] = {}
        for member_id, current in self.current.items():
            assert 0 < self.members[member_id].join_epoch <= current.member_epoch <= metadata.epoch
            for partition, epoch in [*current.assigned.items(), *current.revoking.items()]:
                assert partition not in owners, f"Both {owners[partition]} and {member_id} own {partition}."
                assert 0 < epoch <= current.member_epoch
                owners[partition] = member_id
            for partition in self.target[member_id]:
                assert partition not in target_owners, f"{partition} is in two target assignments."
                target_owners[partition] = member_id
        assert owners == self.owners and target_owners == self.target_owners
        static = [(member.instance_id, member_id) for member_id, member in self.members.items() if member.instance_id]
        assert sorted(static) == sorted(self.static_members.items())

    def validate_target(self, topics: Topics) -> None:
        """Asserts that the target assignment matches the subscriptions, and that none of its partitions is free."""
        if self.needs_assignment or not self.members:
            return
        assert self.target_owners.keys() == self.subscribed_partitions(topics)
        names = {topic.topic_id: name for name, topic in topics.items()}
        for partition, member_id in self.target_owners.items():
            assert names[partition.topic_id] in self.members[member_id].topics
            if not self._is_running_kafka_member(member_id):
                assert partition in self.owners, f"{partition} is free, but was not assigned to {member_id}."


class ShardState:
    """The result of replaying a shard's log. A group id is in at most one of `groups` and `share_groups`."""

    def __init__(self) -> None:
        self.groups: dict[str, ConsumerGroup] = {}
        self.share_groups: dict[str, ShareGroup] = {}

    def group_or_empty(self, group_id: str) -> ConsumerGroup:
        """Returns a group. If it does not exist, returns an empty group that is not part of the state."""
        return self.groups.get(group_id) or ConsumerGroup(group_id)

    def replay(self, record: Record) -> None:
        """Applies one record."""
        value: Any
        key, value = record
        if isinstance(key, ShareGroupKey | ShareMemberKey):
            self._replay_share_group(key, value)
            return
        group = self.groups[key.group_id] = self.group_or_empty(key.group_id)
        match key:
            case OffsetKey() if value is None:
                group.offsets.pop(GroupPartition(key.topic_id, key.partition), None)
            case OffsetKey():
                group.offsets[GroupPartition(key.topic_id, key.partition)] = value
            case PendingOffsetKey() if value is None:
                group.pending_offsets.pop(key, None)
            case PendingOffsetKey():
                group.pending_offsets[key] = value
            case CurrentAssignmentKey():
                group.replay_current(key.member_id, value)
            case TargetAssignmentKey():
                group.replay_target(key.member_id, value)
            case MemberKey():
                group.replay_member(key.member_id, value)
            case SubscriptionKey() if value is None:
                group.subscriptions.pop(key.expression, None)
            case SubscriptionKey():
                group.subscriptions[key.expression] = value
            case GroupKey():
                group.metadata = NO_METADATA if value is None else value
            case StageKey() if value is None:
                group.stage, group.control = None, StageControl()
            case StageKey():
                stage = upgraded(value)
                group.stage, group.control = stage.entry, stage.control
            case ClassicGroupKey():
                group.classic.metadata = value
            case ClassicMemberKey() if value is None:
                group.classic.members.pop(key.member_id, None)
            case ClassicMemberKey():
                group.classic.members[key.member_id] = value
            case ClassicAssignmentKey() if value is None:
                group.classic.assignments.pop(key.member_id, None)
            case ClassicAssignmentKey():
                group.classic.assignments[key.member_id] = value
        if value is None and not group.exists:
            del self.groups[key.group_id]

    def _replay_share_group(self, key: ShareGroupKey | ShareMemberKey, value: Any) -> None:
        group = self.share_groups.setdefault(key.group_id, ShareGroup(key.group_id))
        if isinstance(key, ShareGroupKey):
            group.metadata = value
        elif value is None:
            group.members.pop(key.member_id, None)
        else:
            group.members[key.member_id] = value
        if group.metadata is None and not group.members:
            del self.share_groups[key.group_id]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ShardState) and self._content() == other._content()

    def _content(self) -> dict[str, Any]:
        return {group_id: vars(group) for group_id, group in (self.groups | self.share_groups).items()}

    def validate(self) -> None:
        """Asserts the invariants of all groups."""
        assert self.groups.keys().isdisjoint(self.share_groups)
        for group_id, group in self.groups.items():
            assert group_id == group.group_id and group.exists
            group.validate()


def check_id(description: str, value: str) -> None:
    """Raises `InvalidGroup` if an id is empty or too long."""
    if not 0 < len(value) <= MAX_ID_CHARACTERS:
        raise InvalidGroup(f"The {description} must have 1 to {MAX_ID_CHARACTERS} characters, not {len(value)}.")


def fenced_instance_error(group_id: str, instance_id: str) -> FencedInstance:
    """Returns the error for the older of two members that have the same instance id."""
    return FencedInstance(
        f"Another consumer joined group {group_id!r} with group.instance.id {instance_id!r}. Give each "
        "running consumer a unique id."
    )


def _member_metadata(
    request: GroupHeartbeatRequest, previous: MemberMetadata | None, epoch: int, kafka: KafkaSubscription | None
) -> MemberMetadata:
    """Builds a member's metadata from a heartbeat with a subscription. `epoch` is the join epoch of a new member."""
    if request.assignor and request.assignor not in ASSIGNORS:
        raise UnsupportedAssignor(
            f"The assignor {request.assignor!r} does not exist. partition.assignment must be one of "
            f"{', '.join(ASSIGNORS)}."
        )
    local_brokers = request.local_brokers
    if local_brokers is None:
        local_brokers = previous.local_brokers if previous else []
    return MemberMetadata(
        instance_id=request.instance_id,
        host=request.host,
        client_id=request.client_id,
        local_brokers=sorted(set(local_brokers)),
        session_timeout_ms=max(request.session_timeout_ms, 1),
        rebalance_timeout_ms=max(request.rebalance_timeout_ms, 0),
        topics=sorted(set(request.topics or ())),
        assignor=request.assignor,
        join_epoch=previous.join_epoch if previous else epoch,
        expressions=sorted({subscription.expression for subscription in request.subscriptions}),
        kafka=kafka,
        ray_process=request.ray_process,
    )


def _subscription(member: MemberMetadata) -> tuple[list[str], str]:
    """Returns the fields whose change requires a new target assignment."""
    return member.topics, member.assignor


def _unindex(index: dict[GroupPartition, str], partitions: Iterable[GroupPartition], member_id: str) -> None:
    for partition in partitions:
        if index.get(partition) == member_id:
            del index[partition]
