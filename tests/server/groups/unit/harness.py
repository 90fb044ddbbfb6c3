"""Drives a `GroupCoordinatorShard` for tests. After each event, it compares the shard's state with its replayed log."""

from __future__ import annotations

from itertools import count
from typing import Any

from rayqueue.common.protocol.groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    CommittedOffset,
    DescribeGroupRequest,
    DescribeGroupResponse,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupPartition,
    OffsetCommitRequest,
    OffsetFetchRequest,
)
from rayqueue.server.coordinator_runtime.records import BARRIER, RUNTIME_KEYS, EncodedRecord
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.assignors import SubscribedTopic
from rayqueue.server.groups.coordinator import GroupCoordinatorConfig, GroupCoordinatorShard
from rayqueue.server.groups.group import ShardState
from rayqueue.server.groups.records import decode_record
from rayqueue.server.groups.share_group_manager import ExpireShareGroups
from tests.support.shard_driver import ShardDriver, compact

OK = 0


def topic_id(name: str) -> bytes:
    return name.encode().ljust(16, b".")


def topic(name: str, brokers: list[int]) -> SubscribedTopic:
    """Returns a topic that has one partition on each of `brokers`."""
    return SubscribedTopic(topic_id(name), tuple((broker,) for broker in brokers))


def replay(log: list[EncodedRecord]) -> ShardState:
    state = ShardState()
    for key, value in log:
        if key not in RUNTIME_KEYS:
            state.replay(decode_record(key, value))
    return state


class Shard(ShardDriver[GroupCoordinatorShard]):
    """A loaded shard with its log.

    Args:
        topics: The number of partitions of each topic.
        config: Fields of `GroupCoordinatorConfig`. By default, target assignments are not delayed.
    """

    def __init__(self, topics: dict[str, int], **config: int) -> None:
        super().__init__(GroupCoordinatorShard(1, GroupCoordinatorConfig(**{"assignment_interval_ms": 0, **config})))
        self.pushes: list[groups.Push] = []
        self.verifications: list[groups.VerifyTransaction] = []
        self.expired: list[str] = []
        self.streams = count(1)
        self.set_topics(topics)
        self.load()

    def perform(self, effect: object) -> None:
        match effect:
            case groups.Push():
                self.pushes.append(effect)
            case groups.VerifyTransaction():
                self.verifications.append(effect)
            case ExpireShareGroups():
                self.expired += effect.group_ids

    def check_log(self) -> None:
        assert replay(self.log) == self.machine.state == replay(compact(self.log))

    def successor(self, topics: dict[str, int]) -> Shard:
        """Returns the shard of another process, which has loaded a copy of the log and has no streams."""
        other = Shard(topics)
        other.log = list(self.log)
        other.load()
        return other

    def set_topics(self, partitions: dict[str, int]) -> None:
        self.step(groups.TopicsChanged({name: topic(name, [1] * number) for name, number in partitions.items()}))

    def describe(self) -> DescribeGroupResponse:
        return self.call(DescribeGroupRequest("g"))

    def set_offsets(self, offsets: dict[str, int], group_id: str = "g", member_id: str = "") -> list[int]:
        """Commits partition 0 of each topic, by default without a member. Returns the error codes."""
        committed = [CommittedOffset(topic_id(name), 0, offset) for name, offset in offsets.items()]
        return self.call(OffsetCommitRequest(group_id, member_id, 0, committed)).errors

    def offsets(self) -> dict[tuple[str, int], int]:
        """Returns all offsets of the group "g", by topic name and partition."""
        offsets = self.call(OffsetFetchRequest("g", None)).offsets
        return {(offset.topic_id.decode().rstrip("."), offset.partition): offset.offset for offset in offsets}

    def barriers(self) -> int:
        return self.log.count(BARRIER)


class Member:
    """A member with an open stream. It applies its assignment only in `reconcile`.

    Args:
        settings: Fields that each of its heartbeats has.

    Attributes:
        assignment: The latest assignment that it has received.
        owned: The partitions that it reads.
    """

    def __init__(self, shard: Shard, member_id: str, *topics: str, group_id: str = "g", **settings: Any) -> None:
        self.shard, self.group_id, self.member_id = shard, group_id, member_id
        self.topics, self._settings = list(topics), settings
        self.epoch, self.error = JOIN_EPOCH, OK
        self.assignment: set[GroupPartition] = set()
        self.owned: set[GroupPartition] = set()
        self.connect()

    def connect(self) -> None:
        self.stream, self._pushes_read = next(self.shard.streams), len(self.shard.pushes)
        self.shard.step(groups.StreamOpened(self.group_id, self.member_id, self.stream))

    def disconnect(self) -> None:
        self.shard.step(groups.StreamClosed(self.group_id, self.member_id, self.stream))

    def heartbeat(self, epoch: int | None = None, **fields: Any) -> GroupHeartbeatResponse:
        epoch = self.epoch if epoch is None else epoch
        request = GroupHeartbeatRequest(self.group_id, self.member_id, epoch, **{**self._settings, **fields})
        response = self.shard.call(request, self.stream)
        self._receive(response)
        return response

    def full_heartbeat(self) -> GroupHeartbeatResponse:
        """Sends the first heartbeat of a new stream."""
        return self.heartbeat(topics=self.topics, owned=sorted(self.owned))

    def join(self) -> GroupHeartbeatResponse:
        response = self.heartbeat(JOIN_EPOCH, topics=self.topics, owned=[])
        self.owned = set(self.assignment)
        return response

    def leave(self) -> GroupHeartbeatResponse:
        return self.heartbeat(LEAVE_EPOCH)

    def read_pushes(self) -> None:
        pushes, self._pushes_read = self.shard.pushes[self._pushes_read :], len(self.shard.pushes)
        for push in pushes:
            if push.stream == self.stream:
                self._receive(push.response)

    def _receive(self, response: GroupHeartbeatResponse) -> None:
        self.error = response.error
        if not response.error:
            self.epoch = response.member_epoch
        if response.assignment is not None:
            self.assignment = {GroupPartition(t.topic_id, n) for t in response.assignment for n in t.partitions}

    def reconcile(self) -> bool:
        """Applies and confirms the latest assignment. Returns whether it has changed."""
        self.read_pushes()
        if self.owned == self.assignment:
            return False
        self.owned = set(self.assignment)
        self.heartbeat(owned=sorted(self.owned))
        return True

    def commit(self, offsets: dict[tuple[str, int], int], sequence: int = 0, epoch: int | None = None) -> list[int]:
        """Commits offsets by topic name and partition. Returns the error codes."""
        committed = [CommittedOffset(topic_id(name), number, offset) for (name, number), offset in offsets.items()]
        epoch = self.epoch if epoch is None else epoch
        return self.shard.call(OffsetCommitRequest(self.group_id, self.member_id, epoch, committed, sequence)).errors

    def commit_owned(self, offset: int) -> list[int]:
        """Commits one offset for all owned partitions of the topic "t"."""
        return self.commit({("t", partition.partition): offset for partition in self.owned})


def stabilize(*members: Member) -> None:
    """Reconciles the members until none of them changes."""
    for _ in range(100):
        changed = [member.reconcile() for member in members]
        if not any(changed):
            return
    raise AssertionError("The members did not become stable.")


def join_all(*members: Member) -> tuple[Member, ...]:
    for member in members:
        member.join()
    stabilize(*members)
    return members


def two_members(shard: Shard, **settings: Any) -> tuple[Member, ...]:
    """Returns the stable members "a" and "b" of the topic "t". The settings apply to "b"."""
    return join_all(Member(shard, "a", "t"), Member(shard, "b", "t", **settings))


def counts(*members: Member) -> list[int]:
    """Returns the number of partitions that each member owns."""
    return [len(member.owned) for member in members]
