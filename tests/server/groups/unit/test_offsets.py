"""Committing, fetching, expiring and deleting offsets, and the administration of groups."""

from __future__ import annotations

import pytest

from rayqueue import errors
from rayqueue.common.protocol.groups import (
    LEAVE_STATIC_EPOCH,
    NO_OFFSET,
    CommittedOffset,
    DeleteGroupRequest,
    DescribeGroupRequest,
    GroupPartition,
    InitialTopic,
    ListGroupsRequest,
    OffsetCommitRequest,
    OffsetFetchRequest,
    SubscribedExpression,
)
from rayqueue.server.groups.coordinator import MAX_EXPIRED_RECORDS_PER_STEP, TopicsChanged
from tests.server.groups.unit.harness import OK, Member, Shard, join_all, stabilize, topic, topic_id

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
T, U = topic_id("t"), topic_id("u")
NOT_OWNED = errors.PartitionNotOwned.code


def only_member(shard: Shard, *topics: str, **settings: object) -> Member:
    return join_all(Member(shard, "a", *topics, **settings))[0]


# Committing and fetching


def test_fetch_returns_all_fields_of_a_commit():
    shard = Shard({"t": 2})
    member = only_member(shard, "t")
    shard.call(OffsetCommitRequest("g", "a", member.epoch, [CommittedOffset(T, 1, 7, 3, "halfway")]))
    partitions = [GroupPartition(T, 0), GroupPartition(T, 1)]
    assert shard.call(OffsetFetchRequest("g", partitions, "a")).offsets == [
        CommittedOffset(T, 0, NO_OFFSET),
        CommittedOffset(T, 1, 7, 3, "halfway", shard.wall_ms),
    ]
    assert shard.call(OffsetFetchRequest("other", partitions)).offsets[1].offset == NO_OFFSET
    assert shard.call(OffsetFetchRequest("other", None)).offsets == []


def test_each_offset_of_a_request_has_its_own_result():
    shard = Shard({"t": 2, "u": 1})
    member = only_member(shard, "t")
    offsets = [
        CommittedOffset(T, 0, 5),
        CommittedOffset(U, 0, 5),
        CommittedOffset(T, 2, 5),
        CommittedOffset(T, 1, -5),
        CommittedOffset(T, 1, 5, metadata="x" * 4_097),
    ]
    response = shard.call(OffsetCommitRequest("g", "a", member.epoch, offsets))
    assert response.errors == [OK, NOT_OWNED, NOT_OWNED, OK, errors.RecordTooLarge.code]
    assert [bool(message) for message in response.messages] == [False, True, True, False, True]
    assert shard.offsets() == {("t", 0): 5, ("t", 1): -5}


def test_member_can_commit_a_partition_until_it_releases_it():
    shard = Shard({"t": 2})
    first, second = Member(shard, "a", "t"), Member(shard, "b", "t")
    epoch = first.join().member_epoch
    second.join()
    first.read_pushes()
    assert first.epoch > epoch
    assert first.commit({("t", 0): 5, ("t", 1): 5}) == [OK, OK]
    assert first.commit({("t", 0): 6, ("t", 1): 6}, epoch=epoch) == [OK, OK]
    stabilize(first, second)
    assert sorted(first.commit({("t", 0): 7, ("t", 1): 7})) == [OK, NOT_OWNED]
    assert sorted(shard.offsets().values()) == [6, 7]


def test_commit_from_before_the_assignment_is_rejected():
    shard = Shard({"t": 2})
    first, second = Member(shard, "a", "t"), Member(shard, "b", "t")
    epoch = first.join().member_epoch
    second.join()
    stabilize(first, second)
    offsets = {("t", partition.partition): 3 for partition in second.owned}
    second.leave()
    stabilize(first)
    assert first.commit(offsets, epoch=epoch) == [NOT_OWNED]
    assert first.commit(offsets) == [OK]
    with pytest.raises(errors.StaleMemberEpoch):
        first.commit(offsets, epoch=first.epoch + 1)


def test_late_commit_does_not_overwrite_a_newer_one():
    shard = Shard({"t": 1})
    member = only_member(shard, "t")
    # A higher sequence may lower the offset, after a seek. The sequence 0 is always applied.
    for sequence, offset, expected in [(2, 20, 20), (1, 10, 20), (3, 5, 5), (2, 20, 5), (0, 1, 1)]:
        assert member.commit({("t", 0): offset}, sequence) == [OK]
        assert shard.offsets() == {("t", 0): expected}
        shard.load()


def test_commit_without_a_member_requires_an_empty_group():
    shard = Shard({"t": 1})
    assert shard.set_offsets({"t": 9, "missing": 9}) == [OK, errors.UnknownTopicOrPartition.code]
    member = only_member(shard, "t")
    with pytest.raises(errors.GroupNotEmpty):
        shard.set_offsets({"t": 5})
    assert shard.offsets() == {("t", 0): 9}
    member.leave()
    assert shard.set_offsets({"t": 5}) == [OK] and shard.offsets() == {("t", 0): 5}


def test_invalid_ids_are_rejected():
    shard = Shard({"t": 1})
    with pytest.raises(errors.UnknownMember):
        shard.set_offsets({"t": 5}, member_id="unknown")
    with pytest.raises(errors.UnknownMember):
        shard.call(OffsetFetchRequest("g", None, "unknown"))
    with pytest.raises(errors.InvalidGroup):
        shard.set_offsets({"t": 5}, group_id="g" * 250)


# Expiration


def test_offsets_stay_by_default_but_a_group_without_any_is_removed():
    shard = Shard({"t": 1}, retention_check_interval_ms=DAY_MS)
    member = only_member(shard, "t")
    member.commit_owned(5)
    member.leave()
    shard.advance(400 * DAY_MS)
    assert shard.offsets() == {("t", 0): 5}

    shard = Shard({"t": 1}, retention_check_interval_ms=DAY_MS)
    only_member(shard, "t").leave()
    shard.advance(2 * DAY_MS)
    assert shard.machine.state.groups == {}


def test_offsets_expire_after_the_group_became_empty():
    shard = Shard({"t": 1}, offsets_retention_ms=DAY_MS, retention_check_interval_ms=HOUR_MS)
    member = only_member(shard, "t", session_timeout_ms=100 * DAY_MS)
    member.commit_owned(5)
    shard.advance(3 * DAY_MS)
    member.leave()
    shard.advance(23 * HOUR_MS)
    assert shard.offsets() == {("t", 0): 5}
    shard.advance(2 * HOUR_MS)
    assert shard.machine.state.groups == {}


def test_offsets_of_a_group_that_never_had_members_expire_separately():
    shard = Shard({"t": 1, "u": 1}, offsets_retention_ms=DAY_MS, retention_check_interval_ms=HOUR_MS)
    shard.set_offsets({"t": 1})
    shard.advance(12 * HOUR_MS)
    shard.set_offsets({"u": 1})
    shard.advance(13 * HOUR_MS)
    assert shard.offsets() == {("u", 0): 1}


def test_offsets_of_unsubscribed_topics_expire_in_an_active_group():
    shard = Shard({"t": 1, "u": 1}, offsets_retention_ms=HOUR_MS)
    member = only_member(shard, "t", "u", session_timeout_ms=DAY_MS)
    member.commit({("t", 0): 5, ("u", 0): 5})
    member.heartbeat(topics=["t"])
    shard.advance(2 * HOUR_MS)
    assert shard.offsets() == {("t", 0): 5}


def test_offsets_of_deleted_and_recreated_topics_are_deleted_immediately():
    shard = Shard({"t": 1, "u": 1})
    shard.set_offsets({"t": 1, "u": 1})
    shard.set_topics({"u": 1})
    assert shard.offsets() == {("u", 0): 1}
    shard.step(TopicsChanged({"u": topic("another id", [1])}))
    assert shard.offsets() == {}


def test_new_coordinator_keeps_the_offsets_of_unknown_topics_for_a_while():
    shard = Shard({"t": 1, "u": 1})
    shard.set_offsets({"t": 1, "u": 1})
    successor = shard.successor({})
    successor.advance(59_000)
    assert len(successor.offsets()) == 2
    successor.set_topics({"t": 1})
    successor.advance(2_000)
    assert successor.offsets() == {("t", 0): 1}


def test_many_offsets_are_deleted_in_several_appends():
    partitions = 2 * MAX_EXPIRED_RECORDS_PER_STEP + 1
    shard = Shard({"t": partitions})
    shard.call(OffsetCommitRequest("g", "", 0, [CommittedOffset(T, number, 1) for number in range(partitions)]))
    shard.set_topics({})
    shard.advance(10)
    assert shard.offsets() == {}
    assert max(len(append.records) for append in shard.appends[1:]) == MAX_EXPIRED_RECORDS_PER_STEP


# Administration


def test_list_and_describe_groups():
    shard = Shard({"t": 2})
    only_member(shard, "t", host="h", client_id="c", instance_id="i").commit({("t", 1): 4})
    shard.set_offsets({"t": 1}, group_id="other")
    shard.advance(300)
    listed = {group.group_id: (group.state, group.members) for group in shard.call(ListGroupsRequest(0)).groups}
    assert listed == {"g": ("Stable", 1), "other": ("Empty", 0)}
    group = shard.describe()
    assert (group.state, group.assignor, group.coordinator, group.coordinator_epoch) == ("Stable", "uniform", 1, 1)
    assert [(offset.partition, offset.offset) for offset in group.offsets] == [(1, 4)]
    (member,) = group.members
    assert (member.host, member.client_id, member.instance_id, member.topics) == ("h", "c", "i", ["t"])
    assert member.assigned == member.target and member.assigned[0].partitions == [0, 1] and member.revoking == []
    assert member.since_heartbeat_ms == 300
    with pytest.raises(errors.GroupNotFound):
        shard.call(DescribeGroupRequest("missing"))


def test_only_an_empty_group_can_be_deleted():
    shard = Shard({"t": 1})
    member = only_member(shard, "t", instance_id="i")
    member.commit_owned(5)
    for stop in (lambda: member.heartbeat(LEAVE_STATIC_EPOCH), member.leave):
        with pytest.raises(errors.GroupNotEmpty):
            shard.call(DeleteGroupRequest("g"))
        stop()
    shard.call(DeleteGroupRequest("g"))
    assert shard.machine.state.groups == {}
    with pytest.raises(errors.GroupNotFound):
        shard.call(DeleteGroupRequest("g"))


def test_only_offsets_of_unsubscribed_topics_can_be_deleted():
    shard = Shard({"t": 2, "u": 1})
    shard.set_offsets({"t": 1, "u": 1})
    only_member(shard, "u")
    with pytest.raises(errors.GroupNotEmpty):
        shard.call(DeleteGroupRequest("g", [GroupPartition(U, 0)]))
    shard.call(DeleteGroupRequest("g", [GroupPartition(T, 0), GroupPartition(T, 1)]))
    assert shard.offsets() == {("u", 0): 1}


def test_commit_for_a_deleted_topic_is_rejected_although_the_member_has_not_released_it():
    shard = Shard({"t": 1})
    member = only_member(shard, "t")
    shard.step(TopicsChanged({"t": topic("recreated", [1])}))
    assert member.commit({("t", 0): 50}) == [errors.UnknownTopicOrPartition.code]
    assert shard.offsets() == {}


# New partitions


def subscriber(shard: Shard, member_id: str, expression: str, **initial: int) -> Member:
    """Joins a member that subscribed to `expression` when the matching topics had these numbers of partitions."""
    topics = [InitialTopic(topic_id(name), name, count) for name, count in initial.items()]
    names = list(initial) if expression.startswith("^") else [expression]
    return join_all(Member(shard, member_id, *names, subscriptions=[SubscribedExpression(expression, topics)]))[0]


def new_partitions(shard: Shard, member_id: str, name: str, count: int) -> list[int]:
    partitions = [GroupPartition(topic_id(name), number) for number in range(count)]
    return [new.partition for new in shard.call(OffsetFetchRequest("g", partitions, member_id)).new_partitions]


def test_added_partitions_are_new_for_a_later_member_until_they_are_committed():
    shard = Shard({"t": 1})
    first = subscriber(shard, "a", "t", t=1)
    shard.set_topics({"t": 3})
    first.leave()
    shard = shard.successor({"t": 3})
    second = subscriber(shard, "b", "t", t=3)
    assert new_partitions(shard, "b", "t", 3) == [1, 2]
    assert new_partitions(shard, "", "t", 3) == []
    assert shard.offsets() == {}
    second.commit({("t", 1): 0})
    assert new_partitions(shard, "b", "t", 3) == [2]


def test_topic_that_is_created_later_or_again_is_new():
    shard = Shard({"t": 2})
    subscriber(shard, "a", "t", t=2)
    subscriber(shard, "b", "u")
    shard.step(TopicsChanged({"t": topic("recreated", [1, 1]), "u": topic("u", [1])}))
    subscriber(shard, "c", "u", u=1)
    assert new_partitions(shard, "a", "recreated", 2) == [0, 1]
    assert new_partitions(shard, "c", "u", 1) == [0]


def test_topic_that_starts_to_match_a_pattern_is_new_for_a_later_member():
    shard = Shard({"t": 1})
    subscriber(shard, "a", "^.", t=1)
    shard.set_topics({"t": 1, "u": 2})
    subscriber(shard, "b", "^.", t=1, u=2)
    assert new_partitions(shard, "b", "t", 1) == []
    assert new_partitions(shard, "b", "u", 2) == [0, 1]


def test_partitions_stay_new_under_another_expression():
    shard = Shard({"t": 2, "u": 1})
    subscriber(shard, "a", "t")
    subscriber(shard, "b", "^.", t=2, u=1)
    assert new_partitions(shard, "b", "t", 2) == [0, 1]
    assert new_partitions(shard, "b", "u", 1) == []


@pytest.mark.parametrize("partitions", [None, [GroupPartition(T, 1)]], ids=["group", "offsets"])
def test_deletion_forgets_the_initial_partitions(partitions):
    shard = Shard({"t": 2})
    subscriber(shard, "a", "t", t=1).leave()
    shard.call(DeleteGroupRequest("g", partitions))
    subscriber(shard, "b", "t", t=2)
    assert new_partitions(shard, "b", "t", 2) == []


def test_initial_partitions_expire_unless_a_member_subscribes():
    shard = Shard({"t": 2, "u": 2}, offsets_retention_ms=1_000, retention_check_interval_ms=1_000)
    subscriber(shard, "a", "t", t=1)
    subscriber(shard, "b", "u", u=1).leave()
    shard.advance(3_000)
    subscriber(shard, "c", "u", u=2)
    assert new_partitions(shard, "a", "t", 2) == [1]
    assert new_partitions(shard, "c", "u", 2) == []
