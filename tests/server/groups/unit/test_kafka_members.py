"""Kafka clients as members of a consumer group (KIP-848). They receive assignments only in heartbeat responses."""

from __future__ import annotations

from typing import Any

import pytest

from rayqueue.common.protocol import kafka_groups as rpc
from rayqueue.common.protocol.groups import (
    JOIN_EPOCH,
    LEAVE_STATIC_EPOCH,
    CommittedOffset,
    GroupPartition,
    InitialTopic,
    OffsetFetchRequest,
    SubscribedExpression,
)
from rayqueue.errors import PartitionNotOwned, StaleMemberEpoch, UnknownMember, UnreleasedInstance
from tests.server.groups.unit.harness import OK, Member, Shard, topic_id

REBALANCE_MS = 20_000


class KafkaMember:
    """A member of the group "g" that joins when it is created."""

    def __init__(self, shard: Shard, member_id: str, instance_id: str = "", **subscription: Any) -> None:
        self.shard, self.member_id, self.instance_id = shard, member_id, instance_id
        self.epoch, self.assignment = JOIN_EPOCH, []
        self.heartbeat(rebalance_timeout_ms=REBALANCE_MS, owned=[], **(subscription or {"topics": ["t"]}))

    def send(self, **fields: Any) -> rpc.KafkaHeartbeatResponse:
        """Sends a heartbeat whose response is lost."""
        return self.shard.call(rpc.KafkaHeartbeatRequest("g", self.member_id, self.epoch, self.instance_id, **fields))

    def heartbeat(self, **fields: Any) -> rpc.KafkaHeartbeatResponse:
        response = self.send(**fields)
        self.epoch = response.member_epoch
        if response.assignment is not None:
            self.assignment = response.assignment
        return response

    def acknowledge(self) -> None:
        self.heartbeat(owned=self.assignment)

    def commit(self, partition: GroupPartition, epoch: int | None = None) -> int:
        offsets = [CommittedOffset(partition.topic_id, partition.partition, 1)]
        request = rpc.KafkaCommitRequest("g", self.member_id, self.epoch if epoch is None else epoch, offsets)
        return self.shard.call(request).errors[0]


@pytest.fixture
def shard() -> Shard:
    return Shard({"t": 2, "other": 1})


def test_partition_moves_only_after_its_owner_has_seen_and_confirmed_the_revocation(shard):
    a = KafkaMember(shard, "a")
    owned, b = a.assignment, KafkaMember(shard, "b")
    a.heartbeat(owned=owned)
    assert len(a.assignment) == 1
    a.heartbeat(owned=owned)
    waiting = b.heartbeat()
    assert not b.assignment
    a.acknowledge()
    assert b.heartbeat().heartbeat_interval_ms > waiting.heartbeat_interval_ms
    assert sorted(a.assignment + b.assignment) == owned and b.heartbeat().assignment is None
    assert shard.describe().state == "Stable" and not shard.pushes


def test_confirmation_is_never_outdated_by_a_later_change_of_the_target(shard):
    a, native = KafkaMember(shard, "a"), Member(shard, "native", "t")
    native.join()
    a.heartbeat()
    shard.set_topics({"t": 6})
    a.heartbeat()
    epoch = a.epoch
    shard.set_topics({"t": 8})
    assert a.heartbeat().member_epoch == epoch
    a.acknowledge()
    native.reconcile()
    assert len(a.assignment) == len(native.owned) == 4


def test_member_that_missed_a_response_receives_that_assignment_before_the_next_one(shard):
    a = KafkaMember(shard, "a")
    missed = a.send(topics=["t", "other"])
    KafkaMember(shard, "b", topics=["other"])
    a.heartbeat(owned=a.assignment)
    assert (a.epoch, a.assignment) == (missed.member_epoch, missed.assignment) and len(a.assignment) == 3


def test_member_is_fenced_if_it_claims_a_released_partition_under_an_old_epoch(shard):
    a = KafkaMember(shard, "a")
    epoch, owned = a.epoch, a.assignment
    KafkaMember(shard, "b")
    a.heartbeat()
    a.acknowledge()
    a.heartbeat(owned=owned)  # The client's own list can lag behind the current epoch.
    a.epoch = epoch
    with pytest.raises(StaleMemberEpoch):
        a.heartbeat(owned=owned)


def test_revocation_of_a_deleted_topic_is_a_visible_change():
    shard = Shard({"t": 2}, assignment_interval_ms=200)
    a = KafkaMember(shard, "a")
    shard.set_topics({})
    assert len(a.heartbeat(rebalance_timeout_ms=REBALANCE_MS, owned=a.assignment).assignment) == 2
    shard.advance(200)
    assert a.heartbeat().assignment == []


def test_names_and_matches_change_independently(shard):
    a = KafkaMember(shard, "a", regex="o.*", matched_topics=["other"])
    response = a.heartbeat(topics=["t"])
    assert (response.regex, response.matched_topics, len(a.assignment)) == ("o.*", ["other"], 3)
    a.heartbeat(regex="", matched_topics=[])
    assert shard.describe().members[0].topics == ["t"]


def test_only_the_session_timeout_applies_after_a_failover(shard):
    a = KafkaMember(shard, "a")
    shard.load()
    shard.advance(44_999)
    assert a.heartbeat().assignment is None
    shard.advance(45_000)
    with pytest.raises(UnknownMember):
        a.heartbeat()


def test_member_that_does_not_confirm_a_revocation_is_removed(shard):
    a, b = KafkaMember(shard, "a"), KafkaMember(shard, "b")
    a.heartbeat()
    shard.advance(REBALANCE_MS)
    assert len(b.heartbeat().assignment) == 2


def test_static_member_is_replaced_only_after_it_has_stopped(shard):
    old = KafkaMember(shard, "old", "one")
    with pytest.raises(UnreleasedInstance):
        KafkaMember(shard, "new", "one")
    b = KafkaMember(shard, "b")
    old.epoch = LEAVE_STATIC_EPOCH
    old.heartbeat()
    b.heartbeat()
    assert len(b.assignment) == 1
    assert sorted(KafkaMember(shard, "new", "one").assignment + b.assignment) == old.assignment


def test_commit_needs_the_partition_or_the_current_epoch(shard):
    a = KafkaMember(shard, "a")
    first_epoch, b = a.epoch, KafkaMember(shard, "b")
    a.heartbeat()
    a.acknowledge()
    b.heartbeat()
    unowned = GroupPartition(topic_id("other"), 0)
    assert a.commit(a.assignment[0], first_epoch) == a.commit(unowned) == a.commit(b.assignment[0]) == OK
    assert a.commit(b.assignment[0], first_epoch) == a.commit(unowned, first_epoch) == PartitionNotOwned.code
    with pytest.raises(StaleMemberEpoch):
        a.commit(a.assignment[0], a.epoch + 1)


def test_partitions_of_a_kafka_members_topic_are_not_new_to_a_native_member(shard):
    a = KafkaMember(shard, "a")
    Member(
        shard, "native", "t", subscriptions=[SubscribedExpression("t", [InitialTopic(topic_id("t"), "t", 2)])]
    ).join()
    assert shard.call(OffsetFetchRequest("g", a.assignment, "native")).new_partitions == []
