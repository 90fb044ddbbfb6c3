"""The safety properties of consumer groups.

The checker replays the log itself and observes the consumers. It does not rely on the state of any coordinator.

* The generations of the owners in the log never decrease.
* A coordinator that was replaced before a request arrived does not answer the request.
* A member never starts reading a partition that another member is still reading. In a classic group, this holds
  within a generation.
* Each offset in the log was committed by the partition's owner, and committed offsets never decrease.
* No record is skipped. A committed offset covers only records that an application has finished.
* An acknowledged commit is in the log, and no later fetch returns a lower offset.
* The compacted log, the full log and the serving coordinator all have the same state.
* A removed member stops reading within its session timeout.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Any, Protocol

from rayqueue.common.protocol.groups import CommittedOffset, GroupHeartbeatResponse, GroupPartition
from rayqueue.errors import NotGroupCoordinator, RayQueueError, StaleMemberEpoch
from rayqueue.server.coordinator_runtime.records import RUNTIME_CODEC, RUNTIME_KEYS, EncodedRecord, OwnerKey, ShardOwner
from rayqueue.server.groups import consumer_protocol
from rayqueue.server.groups.coordinator import GroupCoordinatorShard
from rayqueue.server.groups.group import ConsumerGroup, ShardState
from rayqueue.server.groups.records import OffsetKey, decode_record
from tests.simulation.framework import Process, Scheduler


class Consumer(Protocol):
    """The parts of a consumer that the checker observes."""

    name: str
    group_id: str
    member_id: str
    session_timeout_ms: float
    process: Process

    @property
    def owned(self) -> Collection[GroupPartition]:
        """The partitions that the consumer reads, or that its application still works on and has not lost."""


def generation_of(owner: ShardOwner | None) -> int:
    """Returns the generation of an owner, or 0."""
    return owner.generation if owner else 0


def classic_partitions(group: ConsumerGroup, member_id: str) -> set[GroupPartition]:
    """Returns the stored assignment of a classic member. The simulated members use topic ids as topic names."""
    stored = group.classic.assignments.get(member_id)
    topics = (stored and consumer_protocol.decode_assignment(stored.data)) or {}
    return {GroupPartition(key.encode(), number) for key, numbers in topics.items() for number in numbers}


def _owns(group: ConsumerGroup, member_id: str, partition: GroupPartition) -> bool:
    return group.owners.get(partition) == member_id or partition in classic_partitions(group, member_id)


class Checker:
    """Asserts the properties.

    Attributes:
        state: The replayed log.
        owner: The last owner in the log.
        consumers: All consumers of the simulation.
        deleted_topics: The ids of the deleted topics.
        seen: The number of events and effects of each type.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.state = ShardState()
        self.owner: ShardOwner | None = None
        self.consumers: list[Consumer] = []
        self.deleted_topics: set[bytes] = set()
        self.commits = self.assignments = self.records = self.generations = 0
        self.seen: Counter[str] = Counter()
        self._scheduler = scheduler
        self._acknowledged: dict[tuple[str, GroupPartition], int] = {}
        self._finished: Counter[tuple[str, GroupPartition]] = Counter()  # The offset of the first unfinished record.
        self._removed_since_us: dict[str, int] = {}  # By consumer name.

    # The log and the coordinators

    def appended(self, records: list[EncodedRecord]) -> None:
        for encoded in records:
            self.records += 1
            if encoded[0] in RUNTIME_KEYS:
                key, value = RUNTIME_CODEC.decode(*encoded)
                if isinstance(key, OwnerKey):
                    self._check_owner(value)
                continue
            key, value = record = decode_record(*encoded)
            if isinstance(key, OffsetKey):
                self._check_offset(key, value)
            self.state.replay(record)
        self.state.validate()
        self._check_removed_members()

    def _check_owner(self, owner: ShardOwner) -> None:
        if owner != self.owner:  # The first owner of a producer id writes its record twice.
            assert owner.generation >= generation_of(self.owner), f"{owner} follows {self.owner}"
            self.owner = owner
            self.generations += 1

    def _check_offset(self, key: OffsetKey, value: Any) -> None:
        group, partition = self.state.groups[key.group_id], GroupPartition(key.topic_id, key.partition)
        if value is None:
            assert key.topic_id in self.deleted_topics, f"{key} was deleted, but its topic exists"
            self._acknowledged.pop((key.group_id, partition), None)
            return
        self.commits += 1
        assert _owns(group, value.committer_id, partition), f"{value} is not from the owner of {partition}"
        finished = self._finished[key.group_id, partition]
        assert value.offset <= finished, f"{value} skips the records of {partition} from {finished} on"
        previous = group.offsets.get(partition)
        assert previous is None or value.offset >= previous.offset, f"{partition} went back from {previous} to {value}"

    def compacted(self, records: list[EncodedRecord]) -> None:
        state = ShardState()
        for encoded in records:
            if encoded[0] not in RUNTIME_KEYS:
                state.replay(decode_record(*encoded))
        state.validate()
        assert state == self.state, "compaction changed the state"

    def check_idle_coordinator(self, shard: GroupCoordinatorShard) -> None:
        if shard.owner == self.owner:
            assert shard.state == self.state, "the coordinator's state differs from the log"
            self.seen["compared"] += 1

    def responded(self, response: Any, generation: int, generation_at_arrival: int) -> None:
        """Checks that a response is from the owner at the time of the request's arrival, or from a later one."""
        if isinstance(response, GroupHeartbeatResponse):
            is_rejection = response.error in (NotGroupCoordinator.code, StaleMemberEpoch.code)
        else:
            is_rejection = isinstance(response, RayQueueError) and response.code == NotGroupCoordinator.code
        assert is_rejection or generation >= generation_at_arrival, f"fenced generation {generation} sent {response}"

    # The consumers

    def _is_member(self, consumer: Consumer) -> bool:
        group = self.state.group_or_empty(consumer.group_id)
        if consumer.member_id in group.classic.members:
            return consumer.epoch == group.classic.metadata.generation
        return consumer.member_id in group.members

    def started_reading(self, consumer: Consumer, partitions: list[GroupPartition]) -> None:
        self._check_removed_members()
        if not self._is_member(consumer):
            return  # It does not know yet that it was removed. Its commits are rejected.
        group = self.state.groups[consumer.group_id]
        for partition in partitions:
            assert _owns(group, consumer.member_id, partition), f"{consumer.name} reads the unassigned {partition}"
        for other in self.consumers:
            if other is not consumer and other.group_id == consumer.group_id and self._is_member(other):
                shared = other.process.alive and set(other.owned) & set(partitions)
                assert not shared, f"both {consumer.name} and {other.name} read {shared}"
        self.assignments += len(partitions)

    def finished(self, group_id: str, partition: GroupPartition, start: int, end: int) -> None:
        """Records that an application has processed a range of offsets."""
        finished = self._finished[group_id, partition]
        assert start <= finished, f"the records of {partition} from {finished} to {start} were skipped"
        self._finished[group_id, partition] = max(finished, end)

    def _check_removed_members(self) -> None:
        now_us = self._scheduler.now_us
        for consumer in self.consumers:
            if self._is_member(consumer) or not consumer.process.alive or consumer.process.paused or not consumer.owned:
                self._removed_since_us.pop(consumer.name, None)
                continue
            elapsed_ms = (now_us - self._removed_since_us.setdefault(consumer.name, now_us)) // 1000
            assert elapsed_ms <= 1.1 * consumer.session_timeout_ms, f"{consumer.name} reads {elapsed_ms} ms too long"

    def commit_acknowledged(self, group_id: str, offsets: list[CommittedOffset]) -> None:
        for offset in offsets:
            if offset.topic_id not in self.deleted_topics:
                partition = GroupPartition(offset.topic_id, offset.partition)
                stored = self.state.groups[group_id].offsets.get(partition)
                assert stored and stored.offset >= offset.offset, f"{offset} is acknowledged, but the log has {stored}"
                key = group_id, partition
                self._acknowledged[key] = max(offset.offset, self._acknowledged.get(key, 0))

    def acknowledged_offsets(self, group_id: str, partitions: list[GroupPartition]) -> list[int]:
        """Returns the lowest offsets that a fetch may return if it starts now."""
        return [self._acknowledged.get((group_id, partition), -1) for partition in partitions]

    def fetched(self, offsets: list[CommittedOffset], minimums: list[int]) -> None:
        for offset, minimum in zip(offsets, minimums, strict=True):
            if offset.topic_id not in self.deleted_topics:
                assert offset.offset >= minimum, f"fetched {offset} after a commit of {minimum}"
