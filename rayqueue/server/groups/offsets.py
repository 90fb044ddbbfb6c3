"""Committed offsets: the rules for committing, fetching, deleting and expiring them.

The functions change nothing. They return the records for the change.

A member starts a partition without a committed offset at its `auto.offset.reset`. With "latest", it would skip the
records that reached a new partition before the group did. The group therefore stores the partitions that existed when
it first subscribed to a topic name or a pattern. Every other partition is new and is read from its beginning. This one
rule covers added partitions, topics that are created later or again, and topics that start to match a pattern. The
stored partitions outlive the members, and expire like an offset.

A member starts a partition only at an offset that no open transaction can still change.
"""

# Decision: A member reports the partitions that matched each topic name and pattern when the application subscribed.
#   The group stores the first report of each in the offsets topic. `OffsetFetch` marks every other partition without a
#   committed offset as new, and its owner reads it from the beginning.
# Reason: With `auto.offset.reset=latest`, Kafka's consumer skips the records that reach a new partition before it is
#   assigned. A member cannot prevent this alone, because it may have joined after the partition was created. Committing
#   offset 0 for new partitions would also work, but `committed()` would then return offsets that no consumer has
#   committed.
# Cost: There is one more record type. A group that never commits reads its new partitions again after each restart.
#
# Decision: A stream, a stage and a `transaction()` block commit their offsets with metadata that starts with
#   `{"type":"rayqueue.`. `offsets.retention.minutes` does not apply to a group that has such an offset.
# Reason: A pipeline that has lost its offsets repeats all of its results, or skips records. The metadata needs no
#   further record.
# Cost: An abandoned pipeline stays until an operator deletes its group. A reset with Kafka's tools removes the mark
#   until the next commit.

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from rayqueue.common.protocol.groups import (
    NO_OFFSET,
    CommittedOffset,
    GroupHeartbeatRequest,
    GroupPartition,
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetFetchRequest,
    OffsetFetchResponse,
    pipeline_mark,
)
from rayqueue.common.protocol.transactions import Marker
from rayqueue.errors import (
    GroupNotEmpty,
    PartitionNotOwned,
    RayQueueError,
    RecordTooLarge,
    StaleMemberEpoch,
    UnknownMember,
    UnknownTopicOrPartition,
)
from rayqueue.server.groups.assignors import Topics
from rayqueue.server.groups.group import NO_METADATA, ConsumerGroup, check_id
from rayqueue.server.groups.records import (
    ClassicGroupKey,
    GroupKey,
    InitialPartitions,
    OffsetAndMetadata,
    OffsetKey,
    PendingOffset,
    PendingOffsetKey,
    Record,
    StageKey,
    SubscriptionKey,
)
from rayqueue.server.groups.shard_context import ShardContext

TopicNames = Mapping[bytes, str]  # By topic id.
# Raises an error if the sender of a commit may not commit the offset of a partition.
OwnershipCheck = Callable[[GroupPartition], None]


# Committing


def commit_offsets(
    group: ConsumerGroup, request: OffsetCommitRequest, check_ownership: OwnershipCheck | None, shard: ShardContext
) -> tuple[list[Record], OffsetCommitResponse]:
    """Validates each offset of a request separately, so that a rejected offset does not affect the others.

    The caller must have checked the sender.
    """
    committer_id = request.member_id or request.committer_id
    records: list[Record] = []
    response = OffsetCommitResponse([0] * len(request.offsets), [""] * len(request.offsets))
    for index, offset in enumerate(request.offsets):
        partition = GroupPartition(offset.topic_id, offset.partition)
        try:
            _check_metadata(offset, shard.config().max_metadata_bytes)
            if check_ownership is not None:
                check_ownership(partition)
            # A member owns a deleted partition until it releases it.
            _check_exists(partition, shard.topics(), shard.topic_names())
        except RayQueueError as error:
            response.errors[index] = error.code
            response.messages[index] = str(error)
            continue
        if not _is_superseded(group.offsets.get(partition), committer_id, request.sequence):
            value = OffsetAndMetadata(
                offset.offset, offset.leader_epoch, offset.metadata, shard.wall_ms(), committer_id, request.sequence
            )
            records.append((OffsetKey(group.group_id, offset.topic_id, offset.partition), value))
    return records, response


def check_committer(group: ConsumerGroup, request: OffsetCommitRequest, names: TopicNames) -> OwnershipCheck | None:
    """Checks a sender that is not a classic member, and returns the check for its partitions if it is a member.

    Raises:
        InvalidGroup: An id is too long.
        GroupNotEmpty: The request is not from a member, but the group has members.
        UnknownMember: The sender is no longer a member.
        StaleMemberEpoch: The sender claims an epoch that it was not given.
    """
    if request.group_id:  # Old Kafka consumers without a group commit under the empty id.
        check_id("group id", request.group_id)
    if request.committer_id:
        check_id("committer id", request.committer_id)
    if not request.member_id:
        if group.size:
            raise GroupNotEmpty(
                f"Cannot set the offsets of group {group.group_id!r} while it has {group.size} members. "
                "Stop them first. A consumer that uses assign() needs its own group."
            )
        return None
    _check_member(group, request.member_id)
    if request.member_epoch > group.current[request.member_id].member_epoch:
        raise StaleMemberEpoch(f"Member {request.member_id!r} was never given epoch {request.member_epoch}.")
    return lambda partition: _check_ownership(group, request, partition, names)


def _check_member(group: ConsumerGroup, member_id: str) -> None:
    if member_id not in group.members:
        raise UnknownMember(
            f"{member_id!r} is no longer a member of group {group.group_id!r}. The next poll rejoins the group, and "
            "uncommitted records are read again."
        )


def _check_metadata(offset: CommittedOffset, max_metadata_bytes: int) -> None:
    if len(offset.metadata) > max_metadata_bytes:  # Despite the name of the setting, Kafka counts characters.
        raise RecordTooLarge(
            f"The metadata of a commit exceeds {max_metadata_bytes} characters. Shorten it, or raise "
            "offset.metadata.max.bytes."
        )


def _check_ownership(
    group: ConsumerGroup, request: OffsetCommitRequest, partition: GroupPartition, names: TopicNames
) -> None:
    """Accepts any epoch since the partition was assigned to the member (KIP-1251).

    A commit with an earlier epoch is rejected, because another member may have owned the partition in between. A
    Kafka client with the current epoch may commit any partition, because Kafka allows that.
    """
    current = group.current[request.member_id]
    is_kafka_member = group.members[request.member_id].kafka is not None
    if is_kafka_member and request.member_epoch == current.member_epoch:
        return
    assignment_epoch = current.assigned.get(partition, current.revoking.get(partition))
    if assignment_epoch is None or request.member_epoch < assignment_epoch:
        name = names.get(partition.topic_id, partition.topic_id.hex())
        raise PartitionNotOwned(
            f"{name}-{partition.partition} is not assigned to member {request.member_id!r}. Its new owner resumes "
            "from the last commit."
        )


def _check_exists(partition: GroupPartition, topics: Topics, names: TopicNames) -> None:
    name = names.get(partition.topic_id)
    if name is None or not 0 <= partition.partition < len(topics[name].replicas):
        raise UnknownTopicOrPartition(
            f"Partition {partition.partition} of topic {name or partition.topic_id.hex()} does not exist."
        )


def _is_superseded(stored: OffsetAndMetadata | None, committer_id: str, sequence: int) -> bool:
    """Returns whether a later commit of the same consumer has arrived first. Such a commit succeeds without effect."""
    if stored is None or not committer_id or not sequence:
        return False
    return stored.committer_id == committer_id and sequence < stored.sequence


# Transactions


def as_pending(
    group: ConsumerGroup, records: list[Record], producer_id: int, transaction_number: int, sequence: int
) -> list[Record]:
    """Converts the records of a commit to those that store its offsets until a transaction ends."""
    pending: list[Record] = []
    for key, value in records:
        assert isinstance(key, OffsetKey) and isinstance(value, OffsetAndMetadata)
        pending_key = PendingOffsetKey(key.group_id, producer_id, key.topic_id, key.partition)
        stored = group.pending_offsets.get(pending_key)
        # Offsets with another number are hanging, and their sequence may be that of a previous producer.
        if stored is None or stored.transaction_number != transaction_number or stored.sequence <= sequence:
            pending.append((pending_key, PendingOffset(transaction_number, sequence, value)))
    return pending


def resolve_pending(group: ConsumerGroup, marker: Marker) -> list[Record]:
    """Commits or discards the offsets of a transaction. A marker that arrives again finds none."""
    records: list[Record] = []
    for key, pending in group.pending_offsets.items():
        if (key.producer_id, pending.transaction_number) == (marker.producer_id, marker.transaction_number):
            if marker.is_commit:
                records.append((OffsetKey(key.group_id, key.topic_id, key.partition), pending.offset))
            records.append((key, None))
    return records


def superseded_pending(group: ConsumerGroup, commit: list[Record]) -> list[Record]:
    """Discards the pending offsets of the partitions in a later commit, which they must not overwrite."""
    committed = {key for key, _ in commit}
    return [
        (key, None)
        for key in group.pending_offsets
        if OffsetKey(key.group_id, key.topic_id, key.partition) in committed
    ]


def check_no_open_transaction(group: ConsumerGroup) -> None:
    """Raises `GroupNotEmpty` if the group has offsets in an unfinished transaction."""
    if group.pending_offsets:
        raise GroupNotEmpty(f"An open transaction includes offsets of group {group.group_id!r}. Wait until it ends.")


# New partitions


def record_subscriptions(group: ConsumerGroup, request: GroupHeartbeatRequest, wall_ms: int) -> list[Record]:
    """Stores the initial partitions of the names and patterns that the group does not know yet.

    The member reports them, because only it knows what existed when the application subscribed. The coordinator's own
    metadata can be older or newer than that.
    """
    unknown = [entry for entry in request.subscriptions if entry.expression not in group.subscriptions]
    if request.topics is None or not unknown:
        return []
    # A new partition of a topic that the group already reads stays new under another name or pattern.
    # Kafka clients report no initial partitions, so their topics do not count.
    subscribed = {name for member in group.members.values() if member.kafka is None for name in member.topics}
    subscribed |= group.subscriptions.keys()
    known = _initial_counts(group)
    records: list[Record] = []
    for entry in unknown:
        counts = {
            topic.topic_id: known.get(topic.topic_id, 0) if topic.topic in subscribed else topic.partitions
            for topic in entry.initial_topics
        }
        records.append((SubscriptionKey(group.group_id, entry.expression), InitialPartitions(counts, wall_ms)))
    return records


def _initial_counts(group: ConsumerGroup) -> dict[bytes, int]:
    """Returns the number of partitions that each topic had at the group's earliest subscription, by topic id."""
    counts: dict[bytes, int] = {}
    for initial in group.subscriptions.values():
        for topic_id, count in initial.counts.items():
            counts[topic_id] = min(count, counts.get(topic_id, count))
    return counts


# Fetching


def fetch_offsets(group: ConsumerGroup, request: OffsetFetchRequest) -> OffsetFetchResponse:
    """Returns the requested offsets, each only once, so that the response is never larger than the stored offsets.

    Raises:
        UnknownMember: The sender is no longer a member, so its partitions may have other owners.
    """
    if request.member_id:
        _check_member(group, request.member_id)
    partitions = sorted(group.offsets) if request.partitions is None else dict.fromkeys(request.partitions)
    response = OffsetFetchResponse(committed_offsets(group, partitions))
    if group.pending_offsets:
        unstable = {GroupPartition(key.topic_id, key.partition) for key in group.pending_offsets}
        response.unstable_partitions = sorted(unstable if request.partitions is None else unstable & set(partitions))
    if request.member_id and group.members[request.member_id].expressions:
        counts = _initial_counts(group)
        response.new_partitions = [
            partition
            for partition in partitions
            if partition not in group.offsets and partition.partition >= counts.get(partition.topic_id, 0)
        ]
    return response


def committed_offsets(group: ConsumerGroup, partitions: Iterable[GroupPartition]) -> list[CommittedOffset]:
    """Returns the committed offset of each partition, or `NO_OFFSET`."""
    offsets = []
    for partition in partitions:
        stored = group.offsets.get(partition)
        if stored is None:
            offsets.append(CommittedOffset(partition.topic_id, partition.partition, NO_OFFSET))
        else:
            fields = stored.offset, stored.leader_epoch, stored.metadata, stored.commit_ms
            offsets.append(CommittedOffset(partition.topic_id, partition.partition, *fields))
    return offsets


# Deleting


def delete_offsets(group: ConsumerGroup, partitions: list[GroupPartition], names: TopicNames) -> list[Record]:
    """Deletes the offsets of some partitions (KIP-496), and the initial partitions of their topic names.

    Raises:
        GroupNotEmpty: A member subscribes to one of the topics.
    """
    in_use = group.topics_in_use()
    for partition in partitions:
        name = names.get(partition.topic_id)
        if in_use is None or name in in_use:
            raise GroupNotEmpty(f"Group {group.group_id!r} is using the topic {name}. Stop its consumers first.")
    topics = {names.get(partition.topic_id) for partition in partitions}
    return [
        *offset_tombstones(group, [partition for partition in partitions if partition in group.offsets]),
        *subscription_tombstones(group, [name for name in sorted(group.subscriptions) if name in topics]),
    ]


def delete_group(group: ConsumerGroup) -> list[Record]:
    """Deletes a group with all its offsets and its stage.

    Raises:
        GroupNotEmpty: The group has members, or offsets in an unfinished transaction.
    """
    check_no_open_transaction(group)
    if group.size:
        has_stopped_member = any(member.left_temporarily for member in group.members.values())
        hint = " A stopped static member counts until its session.timeout.ms expires." if has_stopped_member else ""
        raise GroupNotEmpty(
            f"Group {group.group_id!r} has active members. Stop its consumers or its stage first.{hint}"
        )
    records = offset_tombstones(group, sorted(group.offsets))
    records += subscription_tombstones(group, sorted(group.subscriptions))
    if group.metadata is not NO_METADATA:
        records.append((GroupKey(group.group_id), None))
    if group.classic.metadata is not None:
        records.append((ClassicGroupKey(group.group_id), None))
    if group.stage is not None:
        records.append((StageKey(group.group_id), None))
    return records


def offset_tombstones(group: ConsumerGroup, partitions: Iterable[GroupPartition]) -> list[Record]:
    """Returns the records that delete the offsets of these partitions."""
    return [(OffsetKey(group.group_id, partition.topic_id, partition.partition), None) for partition in partitions]


def subscription_tombstones(group: ConsumerGroup, expressions: Iterable[str]) -> list[Record]:
    """Returns the records that delete the initial partitions of these names and patterns."""
    return [(SubscriptionKey(group.group_id, expression), None) for expression in expressions]


def belongs_to_pipeline(group: ConsumerGroup) -> bool:
    """Returns whether a group stores the progress of a pipeline. Nothing in such a group expires."""
    return group.stage is not None or any(pipeline_mark(stored.metadata) for stored in group.offsets.values())


def expired_subscriptions(group: ConsumerGroup, cutoff_ms: float) -> list[str]:
    """Returns the names and patterns whose initial partitions have expired, by the rule of `expired_offsets`."""
    if group.empty_since_ms > cutoff_ms:
        return []
    used = {expression for member in group.members.values() for expression in member.expressions}
    return [
        expression
        for expression, initial in group.subscriptions.items()
        if initial.subscribed_ms <= cutoff_ms and expression not in used
    ]


def expired_offsets(group: ConsumerGroup, topics: Topics, cutoff_ms: float) -> list[GroupPartition]:
    """Returns the partitions whose offsets have expired (KIP-211).

    An offset expires if it was committed before the wall-clock time `cutoff_ms` and no member subscribes to its topic.
    The offsets of a group that became empty after that time do not expire. Neither do those of a classic group whose
    members are not consumers.
    """
    in_use = group.topics_in_use()
    if group.empty_since_ms > cutoff_ms or in_use is None:
        return []
    subscribed = {topics[name].topic_id for name in in_use if name in topics}
    return [
        partition
        for partition, stored in group.offsets.items()
        if stored.commit_ms <= cutoff_ms and partition.topic_id not in subscribed
    ]
