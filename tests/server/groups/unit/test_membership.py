"""Joining, leaving, reconciliation, sessions and static members."""

from __future__ import annotations

import pytest

from rayqueue.common.protocol.groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    LEAVE_STATIC_EPOCH,
    GroupHeartbeatRequest,
    assigned_partitions,
)
from rayqueue.errors import (
    FencedInstance,
    GroupMaxSizeReached,
    InvalidGroup,
    StaleMemberEpoch,
    UnknownMember,
    UnsupportedAssignor,
)
from rayqueue.server.groups.coordinator import StreamClosed
from tests.server.groups.unit.harness import OK, Member, Shard, counts, join_all, stabilize, topic_id, two_members


@pytest.fixture
def shard() -> Shard:
    return Shard({"t": 4})


def run_for(shard: Shard, duration_ms: int, *members: Member) -> None:
    """Advances the time while these members send heartbeats and reconcile."""
    for _ in range(duration_ms // 500):
        shard.advance(500)
        for member in members:
            member.heartbeat()
        stabilize(*members)


# Joining and leaving


def test_single_member_owns_all_partitions_until_it_leaves(shard):
    member = Member(shard, "a", "t")
    response = member.join()
    assert (response.error, response.member_epoch, response.coordinator_epoch) == (OK, 2, 1)
    assert assigned_partitions(response.assignment) == [("t", 0), ("t", 1), ("t", 2), ("t", 3)]
    assert member.commit({("t", 0): 5, ("t", 3): 7}) == [OK, OK]
    assert member.heartbeat().assignment is None
    assert member.leave().member_epoch == LEAVE_EPOCH
    with pytest.raises(UnknownMember):
        member.commit({("t", 0): 6})
    assert shard.offsets() == {("t", 0): 5, ("t", 3): 7}


def test_heartbeat_of_an_unknown_member_is_rejected(shard):
    assert Member(shard, "a", "t").heartbeat(5).error == UnknownMember.code
    Member(shard, "b", "t").join()
    assert Member(shard, "c", "t").heartbeat(1).error == UnknownMember.code


@pytest.mark.parametrize(
    ("group_id", "member_id", "fields", "error"),
    [
        ("", "a", {}, InvalidGroup),
        ("g", "", {}, InvalidGroup),
        ("g", "a", {"instance_id": "i" * 250}, InvalidGroup),
        ("g", "a", {"topics": None}, InvalidGroup),
        ("g", "a", {"topics": ["t" * (7 << 20)]}, InvalidGroup),
        ("g", "a", {"assignor": "best"}, UnsupportedAssignor),
    ],
)
def test_invalid_join_changes_nothing(shard, group_id, member_id, fields, error):
    response = Member(shard, member_id, group_id=group_id).heartbeat(JOIN_EPOCH, **{"topics": ["t"], **fields})
    assert response.error == error.code and response.message
    assert shard.machine.state.groups == {}


def test_full_group_rejects_only_new_members():
    shard = Shard({"t": 4}, max_group_size=2)
    first, _ = two_members(shard, instance_id="i")
    assert Member(shard, "c", "t").join().error == GroupMaxSizeReached.code
    assert first.join().error == OK
    assert Member(shard, "replaces b", "t", instance_id="i").join().error == OK
    first.leave()
    assert Member(shard, "c", "t").join().error == OK


def test_join_can_be_retried(shard):
    first, second = two_members(shard)
    second.disconnect()
    second.connect()
    second.join()
    stabilize(first, second)
    assert counts(first, second) == [2, 2]


def test_heartbeat_on_a_replaced_stream_is_rejected(shard):
    """A late join would free partitions that the member is still reading."""
    first, second = two_members(shard)
    old_stream = second.stream
    second.connect()
    second.full_heartbeat()
    third = Member(shard, "c", "t")
    third.join()
    late_join = GroupHeartbeatRequest("g", "b", JOIN_EPOCH, topics=["t"], owned=[])
    assert shard.call(late_join, old_stream).error == StaleMemberEpoch.code
    stabilize(first, third)
    assert not third.owned & second.owned and len(first.owned | second.owned | third.owned) == 4
    shard.step(StreamClosed("g", "b", old_stream))
    shard.advance(5_000)
    assert second.heartbeat().error == OK


# The target assignment


def test_group_uses_the_assignor_with_the_most_votes():
    shard = Shard({"t": 3, "u": 3})
    old = join_all(*(Member(shard, name, "t", "u", assignor="range") for name in "abc"))
    assert shard.describe().assignor == "range" and {partition.partition for partition in old[0].owned} == {0}
    new = [Member(shard, name, "t", "u", assignor="uniform") for name in "def"]
    assignors = []
    for leaving, joining in zip(old, new, strict=True):
        leaving.leave()
        assert joining.join().error == OK
        stabilize(*(member for member in [*old, *new] if member.epoch > 0))
        assignors.append(shard.describe().assignor)
    assert assignors == ["range", "uniform", "uniform"]
    assert counts(*new) == [2, 2, 2]


def test_tied_vote_keeps_the_assignor(shard):
    first = Member(shard, "a", "t", assignor="range")
    for member in (first, Member(shard, "b", "t", assignor="uniform"), Member(shard, "c", "t")):
        member.join()
        assert shard.describe().assignor == "range"
    first.heartbeat(topics=["t"], assignor="uniform")
    assert shard.describe().assignor == "uniform"
    assert first.heartbeat(topics=["t"], assignor="best").error == UnsupportedAssignor.code


def test_subscription_change_reassigns_partitions():
    shard = Shard({"t": 2, "u": 2})
    first, second = join_all(Member(shard, "a", "t"), Member(shard, "b", "t", "u"))
    assert {partition.topic_id for partition in second.owned} == {topic_id("u")}
    first.heartbeat(topics=["u", "missing"])
    stabilize(first, second)
    assert counts(first, second) == [2, 2]
    assert {partition.topic_id for partition in first.owned} == {topic_id("u")}


def test_members_that_join_together_share_one_assignment():
    shard = Shard({"t": 4}, assignment_interval_ms=200)
    members = [Member(shard, name, "t") for name in "abcd"]
    for member in members:
        member.join()
    assert shard.describe().state == "Assigning" and len(members[0].assignment) == 4
    shard.advance(200)
    assert shard.machine.state.groups["g"].metadata.assignment_epoch == 6
    stabilize(*members)
    assert counts(*members) == [1, 1, 1, 1]


# Reconciliation


def test_new_member_waits_for_the_release(shard):
    first, second = Member(shard, "a", "t"), Member(shard, "b", "t")
    first.join()
    assert second.join().member_epoch > 0 and not second.assignment
    first.read_pushes()
    assert len(first.assignment) == 2
    stabilize(first, second)
    assert counts(first, second) == [2, 2] and not first.owned & second.owned


def test_unaffected_members_receive_nothing():
    shard = Shard({"t": 3, "u": 1})
    members = join_all(*(Member(shard, name, "t") for name in "abc"))
    pushes = len(shard.pushes)
    Member(shard, "d", "u").join()
    assert len(shard.pushes) == pushes and all(member.heartbeat().assignment is None for member in members)


def test_slow_member_delays_only_its_own_partitions():
    shard = Shard({"t": 6})
    first, slow = two_members(shard)
    new = Member(shard, "c", "t")
    new.join()
    stabilize(first, new)
    shard.advance(500)
    group = shard.describe()
    assert len(new.owned) == 1 and group.state == "Reconciling"
    revoking = [(len(assigned_partitions(member.revoking)), member.revoking_ms) for member in group.members]
    assert revoking == [(0, 0), (1, 500), (0, 0)]
    stabilize(first, slow, new)
    assert counts(first, slow, new) == [2, 2, 2] and shard.describe().state == "Stable"


def test_release_requires_the_current_epoch(shard):
    """A heartbeat can omit a partition because it was sent before the partition was assigned."""
    slow, second, third = (Member(shard, name, "t") for name in "abc")
    old_epoch = slow.join().member_epoch
    second.join()
    stabilize(slow, second)
    third.join()
    slow.read_pushes()
    epoch = slow.epoch
    assert len(slow.owned - slow.assignment) == 1
    slow.heartbeat(old_epoch, owned=[])
    stabilize(third)
    assert not third.owned
    stabilize(slow, second, third)
    assert counts(slow, second, third) == [1, 2, 1] and slow.epoch == epoch


def test_cancelled_revocation_keeps_the_assignment_epoch():
    shard = Shard({"t": 2})
    first, second = Member(shard, "a", "t"), Member(shard, "b", "t")
    epoch = first.join().member_epoch
    second.join()
    second.leave()
    assert first.commit({("t", 0): 1, ("t", 1): 1}, epoch=epoch) == [OK, OK]
    first.read_pushes()
    assert len(first.assignment) == 2


def test_member_that_claims_foreign_partitions_must_rejoin(shard):
    first, second = two_members(shard)
    assert second.heartbeat(owned=sorted(first.owned)).error == StaleMemberEpoch.code
    assert second.heartbeat(second.epoch + 1).error == StaleMemberEpoch.code
    second.join()
    stabilize(first, second)
    assert counts(first, second) == [2, 2]


# Sessions


def test_expired_member_is_notified_and_can_rejoin(shard):
    first, second = two_members(shard, session_timeout_ms=6_000)
    run_for(shard, 6_000, first)
    second.read_pushes()
    assert second.error == second.heartbeat().error == UnknownMember.code
    second.join()
    stabilize(first, second)
    assert counts(first, second) == [2, 2]


@pytest.mark.parametrize(
    ("stop", "instance_id", "grace_ms", "removed_after_ms"),
    [
        pytest.param(lambda _: None, "", 3_000, 6_000, id="no heartbeats"),
        pytest.param(Member.disconnect, "", 3_000, 3_000, id="disconnected"),
        pytest.param(Member.disconnect, "", -1, 6_000, id="disconnected without a grace period"),
        pytest.param(Member.disconnect, "i", 3_000, 6_000, id="static and disconnected"),
        pytest.param(lambda member: member.heartbeat(LEAVE_STATIC_EPOCH), "i", 3_000, 6_000, id="static and stopped"),
    ],
)
def test_member_is_removed_after_its_timeout(stop, instance_id, grace_ms, removed_after_ms):
    shard = Shard({"t": 4}, disconnect_grace_ms=grace_ms)
    first, second = two_members(shard, session_timeout_ms=6_000, instance_id=instance_id)
    stop(second)
    run_for(shard, removed_after_ms - 500, first)
    assert len(first.owned) == 2
    run_for(shard, 500, first)
    assert len(first.owned) == 4


def test_heartbeat_interval_is_at_most_a_third_of_the_session(shard):
    member = Member(shard, "a", "t", session_timeout_ms=900)
    assert member.join().heartbeat_interval_ms == 300
    member.heartbeat(topics=["t"], session_timeout_ms=60_000)
    assert member.heartbeat().heartbeat_interval_ms == 5_000


def test_reconnecting_restores_the_session_and_repeats_the_assignment(shard):
    first, second = two_members(shard)
    second.disconnect()
    shard.advance(2_000)
    second.connect()
    assert second.full_heartbeat().assignment
    run_for(shard, 4_000, first)
    assert second.heartbeat().error == OK and len(first.owned) == 2


def test_paused_coordinator_extends_the_sessions(shard):
    first, second = two_members(shard, session_timeout_ms=6_000)
    shard.now_ms += 60_000
    assert first.heartbeat().error == second.heartbeat().error == OK
    run_for(shard, 6_000, first)
    assert len(first.owned) == 4


def test_rebalance_timeout_removes_a_member_that_does_not_release(shard):
    slow, new = Member(shard, "a", "t", rebalance_timeout_ms=4_000), Member(shard, "b", "t")
    slow.join()
    new.join()
    run_for(shard, 3_500, new)
    assert not new.owned and slow.heartbeat().error == OK
    run_for(shard, 500, new)
    assert len(new.owned) == 4 and slow.heartbeat().error == UnknownMember.code


@pytest.mark.slow
def test_slow_release_without_a_rebalance_timeout_warns_once(shard):
    slow, new = Member(shard, "a", "t"), Member(shard, "b", "t")
    slow.join()
    new.join()
    for _ in range(60):
        shard.advance(10_000)
        assert slow.heartbeat().error == new.heartbeat().error == OK
    assert len(shard.warnings) == 1 and shard.describe().members[0].revoking_ms == 600_000
    assert slow.commit_owned(9) == [OK] * 4
    stabilize(slow, new)
    assert counts(slow, new) == [2, 2] and shard.describe().members[0].revoking_ms == 0


def test_session_and_rebalance_timeouts_can_expire_together(shard):
    Member(shard, "a", "t", rebalance_timeout_ms=6_000, session_timeout_ms=6_000).join()
    second = Member(shard, "b", "t")
    second.join()
    shard.advance(6_000)
    stabilize(second)
    assert len(second.owned) == 4


# Static members


def test_restarted_static_member_gets_its_partitions_without_a_rebalance(shard):
    first, second = two_members(shard, instance_id="i")
    pushes, epoch = len(shard.pushes), second.epoch
    assert second.heartbeat(LEAVE_STATIC_EPOCH).member_epoch == LEAVE_STATIC_EPOCH
    second.disconnect()
    run_for(shard, 5_000, first)
    restarted = Member(shard, "b2", "t", instance_id="i")
    restarted.join()
    assert restarted.assignment == second.owned and restarted.epoch > epoch and len(shard.pushes) == pushes
    assert restarted.commit_owned(3) == [OK, OK]


def test_duplicate_instance_id_fences_the_older_member(shard):
    first, older = two_members(shard, instance_id="i")
    newer = Member(shard, "b2", "t", instance_id="i")
    newer.join()
    older.read_pushes()
    assert older.error == older.heartbeat().error == FencedInstance.code
    assert newer.assignment == older.owned
    assert newer.heartbeat().error == first.heartbeat().error == OK


def test_partitions_of_a_stopped_static_member_move_without_its_confirmation(shard):
    static = Member(shard, "a", "t", instance_id="i")
    static.join()
    static.heartbeat(LEAVE_STATIC_EPOCH)
    (new,) = join_all(Member(shard, "b", "t"))
    assert len(new.owned) == 2 and shard.describe().state == "Stable"


def test_dynamic_member_cannot_leave_temporarily(shard):
    first, second = two_members(shard)
    second.heartbeat(LEAVE_STATIC_EPOCH)
    stabilize(first)
    assert len(first.owned) == 4
