"""The share coordinator, which stores the state of share partitions in `__share_group_state` (KIP-932).

It is a state machine on the coordinator runtime. All partitions of one group are in the same shard.

A share partition has one *owner*, which is the last leader that has loaded it. Only the owner can write. A leader
therefore knows from a successful write that no successor has delivered or finished a record yet.

The topic has these records:

    key                                                  value
    ["snapshot", group id, topic id, partition]          Snapshot
    ["update", group id, topic id, partition, position]  Update
    ["topic", group id, topic id]                        InitialPartitionCount

The state of a partition is its snapshot with the updates that follow it. Their positions start again after each
snapshot, so a partition has few keys, and compaction keeps its records small. An update names its snapshot, because
compaction also keeps the updates of older snapshots.
"""

from __future__ import annotations

from collections.abc import Collection, Container
from dataclasses import dataclass, field
from itertools import pairwise
from operator import attrgetter
from typing import Any

from rayqueue.common.config.group import DEFAULT_DELIVERY_LIMIT
from rayqueue.common.config.names import SHARE_STATE_TOPIC
from rayqueue.common.protocol.api import MAX_CHANGED_PARTITIONS, Empty
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.share import (
    AlterShareOffsetsRequest,
    FailingRecords,
    LoadShareStateRequest,
    Receipt,
    RecordState,
    ShareGroupState,
    SharePartitionSummary,
    ShareState,
    ShareStateRequest,
    StateBatch,
    WriteShareStateRequest,
)
from rayqueue.errors import FencedLeaderEpoch, FencedStateEpoch, ProtocolError, UnknownTopicOrPartition
from rayqueue.server.coordinator_runtime.records import RecordCodec, StoredStruct
from rayqueue.server.coordinator_runtime.shard import CoordinatorShard
from rayqueue.server.share.share_partition import add_receipt

VERSION = 0
# A snapshot follows at least this many updates, and only when they have cost as much as the snapshot will. A large
# state therefore does not make each write slower.
MIN_UPDATES = 64
UPDATE_OVERHEAD_ITEMS = 16  # An update costs as much as this many batches, in addition to its content.
# A state with at most this many batches and receipts is written as a snapshot, because an update would save little.
SMALL_STATE_ITEMS = 8
# The records of one step must fit into one batch of the log, so a large deletion is divided into several appends.
MAX_TOMBSTONES_PER_STEP = 5_000


class SnapshotKey(StoredStruct, tag="snapshot", frozen=True):
    group_id: str
    topic_id: bytes
    partition: int


class UpdateKey(StoredStruct, tag="update", frozen=True):
    group_id: str
    topic_id: bytes
    partition: int
    position: int


class TopicKey(StoredStruct, tag="topic", frozen=True):
    group_id: str
    topic_id: bytes


class Snapshot(StoredStruct, tag=VERSION, frozen=True):
    """The whole state of a share partition.

    Attributes:
        owner: The id with which the owner has loaded the state, or "" if there is none.
        owner_epoch: The highest leader epoch that has loaded the state, or -1.
        sequence: The number of the owner's last write. Together with `owner`, it identifies the snapshot.
        update_keys: The number of update keys that the partition has ever used. A deletion needs their tombstones.
    """

    owner: str
    owner_epoch: int
    sequence: int
    update_keys: int
    state: ShareState


class Update(StoredStruct, tag=VERSION, frozen=True):
    """The change from an owner's write. It applies only to the state after the owner's previous write."""

    owner: str
    sequence: int
    change: ShareState


class InitialPartitionCount(StoredStruct, tag=VERSION, frozen=True):
    """The number of partitions that a topic had when the group first read it. Later ones are read from their start."""

    count: int


_CODEC = RecordCodec(SHARE_STATE_TOPIC, {SnapshotKey: Snapshot, UpdateKey: Update, TopicKey: InitialPartitionCount})


@dataclass(frozen=True, slots=True)
class TopicsDeleted:
    """The event with the ids of the recently deleted topics. The collection must not be modified."""

    topic_ids: Collection[bytes]


class StoredSharePartition:
    """The result of replaying the records of one share partition.

    Attributes:
        update_count: The number of updates since the snapshot.
        update_items: The cost of those updates, as a number of batches.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self.owner = snapshot.owner
        self.owner_epoch = snapshot.owner_epoch
        self.sequence = snapshot.sequence
        self.update_keys = snapshot.update_keys
        self.update_count = 0
        self.update_items = 0
        self.batches: dict[int, StateBatch] = {}
        self.receipts: dict[str, Receipt] = {}
        self.apply(snapshot.state)

    def apply(self, change: ShareState) -> None:
        """Applies a change, or the content of a snapshot."""
        self.next_offset = change.next_offset
        self.leader_epoch = change.leader_epoch
        self.dead_count = change.dead_count
        for offset in change.removed:
            self.batches.pop(offset, None)
        for batch in change.batches:
            self.batches[batch.first_offset] = batch
        for receipt in change.receipts:
            add_receipt(self.receipts, receipt)

    def needs_snapshot(self, change: ShareState) -> bool:
        """Returns whether a change that has been applied should be written as a snapshot instead of an update."""
        size = len(self.batches) + len(self.receipts)
        if size <= max(SMALL_STATE_ITEMS, _item_count(change)):
            return True
        return self.update_count >= MIN_UPDATES and self.update_items >= size

    def count_update(self, change: ShareState) -> None:
        """Records that the log has one more update after the snapshot."""
        self.update_count += 1
        self.update_items += UPDATE_OVERHEAD_ITEMS + _item_count(change)
        self.update_keys = max(self.update_keys, self.update_count)

    def state(self) -> ShareState:
        batches = list(self.batches.values())
        receipts = list(self.receipts.values())
        return ShareState(self.next_offset, self.leader_epoch, self.dead_count, batches, receipts)

    def snapshot(self) -> Snapshot:
        return Snapshot(self.owner, self.owner_epoch, self.sequence, self.update_keys, self.state())

    def summary(self, partition: GroupPartition, wall_ms: int, with_finished: bool = False) -> SharePartitionSummary:
        available = delayed = in_flight = 0
        oldest_due = self.next_offset
        for first, batch in self.batches.items():
            count = batch.end_offset - first
            if batch.state is not RecordState.AVAILABLE:
                in_flight += count
            else:
                available += count
                if batch.retry_at_ms > wall_ms:
                    delayed += count
                    continue
            oldest_due = min(oldest_due, first)
        return SharePartitionSummary(
            partition=partition,
            start_offset=min(self.batches, default=self.next_offset),
            next_offset=self.next_offset,
            available=available,
            in_flight=in_flight,
            dead_count=self.dead_count,
            leader_epoch=self.owner_epoch,
            delayed=delayed,
            oldest_due_offset=oldest_due,
            failing=self._failing_records(),
            finished=self._finished_ranges() if with_finished else [],
        )

    def _finished_ranges(self) -> list[tuple[int, int]]:
        """Returns the gaps that follow the unfinished batches."""
        firsts = [*sorted(self.batches), self.next_offset]
        gaps = ((self.batches[first].end_offset, following) for first, following in pairwise(firsts))
        return [(first, end) for first, end in gaps if first < end]

    def _failing_records(self) -> FailingRecords | None:
        failing = [
            batch
            for batch in self.batches.values()
            if batch.delivery_count >= DEFAULT_DELIVERY_LIMIT and batch.state is not RecordState.ARCHIVING
            if _failures(batch) >= DEFAULT_DELIVERY_LIMIT
        ]
        if not failing:
            return None
        last = max(failing, key=attrgetter("first_offset"))
        count = sum(batch.end_offset - batch.first_offset for batch in failing)
        return FailingRecords(count, last.end_offset - 1, _failures(last))


def _failures(batch: StateBatch) -> int:
    """Returns the number of deliveries without one that is still running."""
    return batch.delivery_count - (batch.state is RecordState.ACQUIRED)


def _item_count(change: ShareState) -> int:
    return len(change.batches) + len(change.removed) + len(change.receipts)


@dataclass
class StoredShareGroup:
    """The share partitions of a group, and its `InitialPartitionCount` for each topic id."""

    partitions: dict[GroupPartition, StoredSharePartition] = field(default_factory=dict)
    initial_counts: dict[bytes, int] = field(default_factory=dict)

    def topic_ids(self) -> set[bytes]:
        """Returns the topics for which the group has any state."""
        return {partition.topic_id for partition in self.partitions}.union(self.initial_counts)


class ShareCoordinatorShard(CoordinatorShard):
    """Stores the state of the share groups of one shard.

    Attributes:
        groups: The replayed log by group id, including the appends that are not committed yet.
    """

    def __init__(self) -> None:
        super().__init__()
        self.groups: dict[str, StoredShareGroup] = {}
        self._deleted_topics: Collection[bytes] = ()
        self._groups_by_topic: dict[bytes, set[str]] = {}  # It indexes `groups` once the shard is loaded.
        self._unused_update_keys: list[UpdateKey] = []  # Their tombstones have not been written yet.

    def describe_groups(self, wall_ms: int) -> list[ShareGroupState]:
        """Summarizes all groups for monitoring. Unlike a response, the result may include uncommitted changes."""
        return [self._describe(group_id, wall_ms) for group_id in self.groups]

    # Loading

    def _reset(self) -> None:
        self.groups = {}
        self._groups_by_topic = {}
        self._unused_update_keys = []

    def _replay(self, key: bytes, value: bytes | None) -> None:
        decoded_key, decoded = _CODEC.decode(key, value)
        group = self.groups.setdefault(decoded_key.group_id, StoredShareGroup())
        if isinstance(decoded_key, TopicKey):
            group.initial_counts.pop(decoded_key.topic_id, None)
            if decoded is not None:
                group.initial_counts[decoded_key.topic_id] = decoded.count
        else:
            partition = GroupPartition(decoded_key.topic_id, decoded_key.partition)
            stored = group.partitions.get(partition)
            if isinstance(decoded, Snapshot):
                group.partitions[partition] = StoredSharePartition(decoded)
            elif isinstance(decoded_key, SnapshotKey):
                group.partitions.pop(partition, None)
            elif decoded and stored and (decoded.owner, decoded.sequence) == (stored.owner, stored.sequence + 1):
                stored.sequence = decoded.sequence
                stored.apply(decoded.change)
                stored.count_update(decoded.change)
        self._forget_if_empty(decoded_key.group_id)

    def _start_serving(self) -> None:
        for group_id, group in self.groups.items():
            for topic_id in group.topic_ids():
                self._groups_by_topic.setdefault(topic_id, set()).add(group_id)
        self._delete_state_of_deleted_topics()

    def _handle_event(self, event: TopicsDeleted) -> None:
        self._deleted_topics = event.topic_ids
        if self.is_loaded:
            self._delete_state_of_deleted_topics()

    # Requests

    def _dispatch(self, request: Any) -> Any:
        match request:
            case WriteShareStateRequest():
                self._write(request)
            case LoadShareStateRequest():
                return self._load(request)
            case ShareStateRequest():
                return self._describe(request.group_id, self._wall_ms, request.with_finished)
            case AlterShareOffsetsRequest():
                self._alter(request)
            case _:
                raise ProtocolError(f"A share coordinator does not accept a {type(request).__name__}.")
        return Empty()

    def _load(self, request: LoadShareStateRequest) -> ShareState:
        group_id = request.group_id
        partition = request.partition
        if partition.topic_id in self._deleted_topics:
            raise UnknownTopicOrPartition("The topic was deleted.")
        stored = self._find(group_id, partition) or self._initialize(request)
        if request.leader_epoch < stored.owner_epoch:
            raise FencedLeaderEpoch(f"The leader of epoch {stored.owner_epoch} has loaded the share partition.")
        stored.owner = request.owner
        stored.owner_epoch = request.leader_epoch
        stored.sequence = 0
        self._write_snapshot(group_id, partition, stored)
        return stored.state()

    def _initialize(self, request: LoadShareStateRequest) -> StoredSharePartition:
        group = self._group_with(request.group_id, request.partition.topic_id)
        topic_id = request.partition.topic_id
        if topic_id not in group.initial_counts:
            group.initial_counts[topic_id] = request.partition_count
            record = TopicKey(request.group_id, topic_id), InitialPartitionCount(request.partition_count)
            self._append([_CODEC.encode(record)])
        is_new = request.partition.partition >= group.initial_counts[topic_id]
        state = ShareState(0 if is_new else request.start_offset, request.leader_epoch)
        stored = group.partitions[request.partition] = StoredSharePartition(Snapshot("", -1, 0, 0, state))
        return stored

    def _write(self, request: WriteShareStateRequest) -> None:
        group_id = request.group_id
        partition = request.partition
        stored = self._find(group_id, partition)
        if stored is None or stored.owner != request.owner or request.sequence > stored.sequence + 1:
            raise FencedStateEpoch(f"The state of group {group_id!r} has been loaded again, reset or deleted.")
        if request.change is None or request.sequence <= stored.sequence:
            return
        stored.sequence = request.sequence
        stored.apply(request.change)
        if stored.needs_snapshot(request.change):
            self._write_snapshot(group_id, partition, stored)
            return
        key = UpdateKey(group_id, partition.topic_id, partition.partition, stored.update_count)
        self._append([_CODEC.encode((key, Update(request.owner, request.sequence, request.change)))])
        stored.count_update(request.change)

    def _write_snapshot(self, group_id: str, partition: GroupPartition, stored: StoredSharePartition) -> None:
        stored.update_count = stored.update_items = 0
        self._append(
            [_CODEC.encode((SnapshotKey(group_id, partition.topic_id, partition.partition), stored.snapshot()))]
        )

    def _describe(self, group_id: str, wall_ms: int, with_finished: bool = False) -> ShareGroupState:
        partitions = self.groups[group_id].partitions if group_id in self.groups else {}
        summaries = [partitions[key].summary(key, wall_ms, with_finished) for key in sorted(partitions)]
        return ShareGroupState(group_id, summaries)

    def _alter(self, request: AlterShareOffsetsRequest) -> None:
        group_id = request.group_id
        if len(request.offsets) > MAX_CHANGED_PARTITIONS:
            raise ProtocolError(f"One request can reset at most {MAX_CHANGED_PARTITIONS} partitions.")
        if group_id in self.groups:
            self._delete(group_id, None if request.deleted_topics is None else set(request.deleted_topics))
        for start in request.offsets:
            snapshot = Snapshot("", -1, 0, 0, ShareState(start.offset))
            if (old := self._find(group_id, start.partition)) is not None:
                state = ShareState(start.offset, dead_count=old.dead_count)
                snapshot = Snapshot("", old.owner_epoch, 0, old.update_keys, state)
            stored = StoredSharePartition(snapshot)
            self._group_with(group_id, start.partition.topic_id).partitions[start.partition] = stored
            self._write_snapshot(group_id, start.partition, stored)

    def _group_with(self, group_id: str, topic_id: bytes) -> StoredShareGroup:
        """Returns a group, which may be new, to which the caller adds state for a topic."""
        self._groups_by_topic.setdefault(topic_id, set()).add(group_id)
        return self.groups.setdefault(group_id, StoredShareGroup())

    def _find(self, group_id: str, partition: GroupPartition) -> StoredSharePartition | None:
        return self.groups[group_id].partitions.get(partition) if group_id in self.groups else None

    # Deleting

    def _delete_state_of_deleted_topics(self) -> None:
        deleted = self._groups_by_topic.keys() & self._deleted_topics
        for group_id in sorted({group_id for topic_id in deleted for group_id in self._groups_by_topic[topic_id]}):
            self._delete(group_id, self._deleted_topics)

    def _delete(self, group_id: str, topic_ids: Container[bytes] | None) -> None:
        """Deletes a group's state for some topics, or for all of them."""
        group = self.groups[group_id]
        for topic_id in group.topic_ids():
            if topic_ids is None or topic_id in topic_ids:
                self._groups_by_topic[topic_id].remove(group_id)
                if not self._groups_by_topic[topic_id]:
                    del self._groups_by_topic[topic_id]
        keys = list[StoredStruct]()
        for partition in [key for key in group.partitions if topic_ids is None or key.topic_id in topic_ids]:
            stored = group.partitions.pop(partition)
            name = (group_id, partition.topic_id, partition.partition)
            keys.append(SnapshotKey(*name))
            self._unused_update_keys += [UpdateKey(*name, position) for position in range(stored.update_keys)]
        for topic_id in [key for key in group.initial_counts if topic_ids is None or key in topic_ids]:
            del group.initial_counts[topic_id]
            keys.append(TopicKey(group_id, topic_id))
        self._append([_CODEC.encode((key, None)) for key in keys])
        self._forget_if_empty(group_id)

    def _finish_step(self) -> None:
        """Deletes some updates of deleted partitions. The commit of their tombstones causes the next step.

        An update has no effect without its snapshot, so a failover in between only leaves some records in the log.
        """
        keys = self._unused_update_keys[-MAX_TOMBSTONES_PER_STEP:]
        del self._unused_update_keys[-MAX_TOMBSTONES_PER_STEP:]
        for key in keys:
            if self._find(key.group_id, GroupPartition(key.topic_id, key.partition)) is None:
                self._append([_CODEC.encode((key, None))])

    def _forget_if_empty(self, group_id: str) -> None:
        group = self.groups[group_id]
        if not group.partitions and not group.initial_counts:
            del self.groups[group_id]
