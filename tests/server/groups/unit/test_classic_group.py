"""Classic groups: rebalances, static members, timeouts, commits, failover, and the switch between the protocols."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from rayqueue.common.protocol import kafka_groups as rpc
from rayqueue.common.protocol.groups import CommittedOffset, DeleteGroupRequest, GroupPartition, assigned_partitions
from rayqueue.errors import (
    FencedInstance,
    GroupMaxSizeReached,
    GroupNotEmpty,
    GroupNotFound,
    IllegalGeneration,
    InconsistentGroupProtocol,
    InvalidGroup,
    InvalidSessionTimeout,
    NotGroupCoordinator,
    RebalanceInProgress,
    RecordTooLarge,
    UnknownMember,
)
from rayqueue.server.coordinator_runtime.shard import (
    Tick,
)
from rayqueue.server.groups import classic_group, consumer_protocol
from tests.server.groups.unit.harness import OK, Member, Shard, topic_id

SESSION_MS, REBALANCE_MS = 10_000, 30_000

_numbers = count()


class Classic:
    """A member of the classic group "g". Its first request has no member id.

    Args:
        protocols: The names of its protocols. The metadata of each is a subscription to the topic "t".
        settings: Fields of its `JoinGroupRequest`.
    """

    def __init__(self, shard: Shard, name: str, protocols: tuple[str, ...] = ("range",), **settings: Any) -> None:
        self.shard, self.name, self.protocols = shard, name, protocols
        self.metadata = consumer_protocol.encode_subscription(["t"])
        self.member_id, self.instance_id = "", settings.get("instance_id", "")
        defaults = {"protocol_type": "consumer", "session_timeout_ms": SESSION_MS, "rebalance_timeout_ms": REBALANCE_MS}
        self._settings = {**defaults, "requires_member_id": False, **settings}

    def join(self) -> Classic:
        new_member_id = f"{self.name}-{next(_numbers)}"
        protocols = [rpc.GroupProtocol(name, self.metadata) for name in self.protocols]
        request = rpc.JoinGroupRequest("g", self.member_id, new_member_id, protocols=protocols, **self._settings)
        self._join_call, self.member_id = self.shard.send(request), self.member_id or new_member_id
        return self

    @property
    def joined(self) -> Any:
        """The response or the error for the last JoinGroup request, or None while it waits."""
        return self.shard.responses.get(self._join_call)

    def sync(self, assignments: dict[Classic, bytes] | None = None, **fields: Any) -> Any:
        entries = [rpc.AssignedMember(member.member_id, data) for member, data in (assignments or {}).items()]
        self.generation = self.joined.generation
        request = rpc.SyncGroupRequest("g", self.member_id, self.generation, entries, self.instance_id, **fields)
        self._sync_call = self.shard.send(request)
        return self.synced

    @property
    def synced(self) -> Any:
        return self.shard.responses.get(self._sync_call)

    def heartbeat(self) -> None:
        self.shard.call(rpc.ClassicHeartbeatRequest("g", self.member_id, self.generation, self.instance_id))

    def commit(self, offset: int) -> list[int]:
        offsets = [CommittedOffset(topic_id("t"), 0, offset)]
        request = rpc.KafkaCommitRequest("g", self.member_id, self.generation, offsets, self.instance_id)
        return self.shard.call(request).errors

    def leave(self) -> list[int]:
        return self.shard.call(rpc.LeaveGroupRequest("g", [rpc.MemberIdentity(self.member_id)])).errors


def stable(*members: Classic) -> tuple[Classic, ...]:
    """Rebalances an empty group. The first member leads, and each member's assignment is its name."""
    for member in members:
        member.join()
    members[0].shard.advance(100)
    members[0].sync({member: member.name.encode() for member in members})
    for member in members[1:]:
        member.sync()
    return members


def keep_alive(duration_ms: int, *members: Classic) -> None:
    """Sends heartbeats that ignore a rebalance."""
    shard = members[0].shard
    for _ in range(duration_ms // 1000):
        for member in members:
            shard.send(rpc.ClassicHeartbeatRequest("g", member.member_id, member.generation))
        shard.advance(1000)


def member_names(shard: Shard) -> list[str]:
    return [member.member_id.split("-")[0] for member in shard.describe().members]


@pytest.fixture
def shard() -> Shard:
    return Shard({"t": 2, "other": 1})


# Rebalances


def test_rebalance_passes_the_metadata_to_the_leader_and_its_assignments_to_the_members(shard):
    a = Classic(shard, "a").join()
    shard.advance(99)
    b = Classic(shard, "b").join()
    shard.advance(99)  # Each new member restarts the initial delay.
    assert a.joined is None and shard.describe().state == "PreparingRebalance"
    shard.advance(1)
    assert (a.joined.generation, b.joined.generation, b.joined.leader_id) == (1, 1, a.member_id)
    assert a.joined.members == [rpc.JoinedMember(one.member_id, "", one.metadata) for one in (a, b)]
    assert b.joined.members == [] and shard.describe().state == "CompletingRebalance"

    assert b.sync({b: b"not from the leader"}) is None
    assert a.sync({b: b"for b"}).assignment == b""
    assert b.synced == rpc.SyncGroupResponse("consumer", "range", b"for b")
    assert shard.describe().state == "Stable"


def test_new_member_must_repeat_its_request_with_the_given_id(shard):
    a, late = (Classic(shard, name, requires_member_id=True).join() for name in ("a", "late"))
    assert a.joined == rpc.JoinGroupResponse(a.member_id, rpc.NO_GENERATION)
    with pytest.raises(GroupNotFound):
        shard.describe()
    stable(a)
    keep_alive(classic_group.NEW_MEMBER_ID_TIMEOUT_MS, a)
    assert isinstance(late.join().joined, UnknownMember)
    a.heartbeat()


def test_new_member_waits_until_all_members_have_rejoined(shard):
    a, b = stable(Classic(shard, "a"), Classic(shard, "b"))
    c = Classic(shard, "c").join()
    with pytest.raises(RebalanceInProgress):
        a.heartbeat()
    assert isinstance(a.sync(), RebalanceInProgress)
    assert b.join().joined is None and c.joined is None
    a.join()
    assert {(one.joined.generation, one.joined.leader_id) for one in (a, b, c)} == {(2, a.member_id)}


def test_only_the_leader_or_changed_metadata_rebalances_a_stable_group(shard):
    a, b = stable(Classic(shard, "a"), Classic(shard, "b"))
    assert b.join().joined.generation == 1 and b.sync().assignment == b"b"
    assert a.join().joined is None
    assert b.join().joined.generation == 2
    assert len(a.join().joined.members) == 2 and a.joined.generation == 2  # It has missed the response.
    a.sync()
    b.metadata += b"the owned partitions of a cooperative member"
    assert b.join().joined is None


def test_join_fails_the_waiting_sync_requests_and_replaces_an_abandoned_join(shard):
    a, b = Classic(shard, "a").join(), Classic(shard, "b").join()
    abandoned = b._join_call
    b.join()
    assert isinstance(shard.responses[abandoned], RebalanceInProgress)
    shard.advance(100)
    assert b.sync() is None
    Classic(shard, "c").join()
    assert isinstance(b.synced, RebalanceInProgress) and isinstance(a.sync(), RebalanceInProgress)


def test_most_preferred_common_protocol_is_selected(shard):
    preferences = {"a": ("only", "range", "sticky"), "b": ("sticky", "range"), "c": ("sticky", "range")}
    a, _, _ = stable(*(Classic(shard, name, protocols) for name, protocols in preferences.items()))
    assert a.joined.protocol == shard.describe().assignor == "sticky"
    assert isinstance(a.sync(protocol="range"), InconsistentGroupProtocol)


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"protocols": ("sticky",)}, InconsistentGroupProtocol),
        ({"protocols": ()}, InconsistentGroupProtocol),
        ({"protocol_type": "connect"}, InconsistentGroupProtocol),
        ({"session_timeout_ms": 0}, InvalidSessionTimeout),
        ({"instance_id": "x" * 250}, InvalidGroup),
        ({"protocols": ("range", *map(str, range(100)))}, RecordTooLarge),
    ],
)
def test_rejected_member_does_not_disturb_the_group(settings, error):
    shard = Shard({"t": 2}, max_write_bytes=1000)
    (a,) = stable(Classic(shard, "a"))
    assert isinstance(Classic(shard, "b", **settings).join().joined, error)
    a.heartbeat()


def test_full_group_accepts_only_known_members_and_successors(monkeypatch):
    shard = Shard({"t": 2}, max_group_size=2)
    _, b = stable(Classic(shard, "a", instance_id="one"), Classic(shard, "b"))
    assert isinstance(Classic(shard, "c").join().joined, GroupMaxSizeReached)
    assert Classic(shard, "a2", instance_id="one").join().joined.generation == b.join().joined.generation == 1
    monkeypatch.setattr(classic_group, "MAX_GROUP_METADATA_BYTES", 2 * len(b.metadata))
    b.metadata += b"x"
    assert isinstance(b.join().joined, GroupMaxSizeReached)


def test_assignments_that_are_too_large_restart_the_rebalance():
    shard = Shard({"t": 2}, max_write_bytes=1000, initial_rebalance_delay_ms=0)
    a = Classic(shard, "a").join()
    assert isinstance(a.sync({a: bytes(1000)}), RecordTooLarge)
    assert a.join().joined.generation == 2


def test_leaving_rebalances_the_others_and_the_last_member_empties_the_group(shard):
    a, b = stable(Classic(shard, "a"), Classic(shard, "b"))
    assert a.leave() == [OK] and a.leave() == [UnknownMember.code]
    assert (b.join().joined.generation, b.joined.leader_id) == (2, b.member_id)
    b.leave()
    assert (shard.describe().state, shard.describe().group_epoch) == ("Empty", 3)


# Timeouts


def test_silent_member_is_removed_after_its_session(shard):
    a, b = stable(Classic(shard, "a"), Classic(shard, "b"))
    keep_alive(SESSION_MS - 1000, a)
    assert member_names(shard) == ["a", "b"]
    keep_alive(1000, a)
    assert member_names(shard) == ["a"] and shard.describe().state == "PreparingRebalance"
    assert isinstance(b.join().joined, UnknownMember)


def test_member_that_does_not_rejoin_is_removed_after_the_rebalance_timeout(shard):
    (slow,) = stable(Classic(shard, "slow"))
    waiting = Classic(shard, "waiting", rebalance_timeout_ms=1000).join()
    keep_alive(REBALANCE_MS - 1000, slow)
    assert waiting.joined is None  # It has outlived its session timeout.
    keep_alive(1000, slow)
    assert waiting.joined.leader_id == waiting.member_id and member_names(shard) == ["waiting"]


def test_leader_that_does_not_sync_is_removed_after_the_rebalance_timeout(shard):
    a, b = Classic(shard, "a").join(), Classic(shard, "b").join()
    shard.advance(100)
    a.generation = 1
    b.sync()
    keep_alive(REBALANCE_MS, a)
    assert isinstance(b.synced, RebalanceInProgress) and member_names(shard) == ["b"]


def test_pause_of_the_coordinator_removes_no_member(shard):
    (a,) = stable(Classic(shard, "a"))
    shard.now_ms += 10 * SESSION_MS
    shard.step(Tick())
    a.heartbeat()


# Static members


@pytest.mark.parametrize("can_skip_assignment", [True, False])
def test_successor_of_a_static_leader_keeps_the_generation_and_the_assignment(shard, can_skip_assignment):
    old, b = stable(Classic(shard, "old", instance_id="one"), Classic(shard, "b"))
    new = Classic(shard, "new", instance_id="one", can_skip_assignment=can_skip_assignment).join()
    assert new.joined.generation == 1 and new.joined.skip_assignment == can_skip_assignment
    assert (new.joined.leader_id == new.member_id) == bool(new.joined.members) == can_skip_assignment
    assert new.sync().assignment == b"old"
    b.heartbeat()
    for request in (old.heartbeat, lambda: old.commit(1)):
        with pytest.raises(FencedInstance):
            request()
    assert isinstance(old.join().joined, FencedInstance)


def test_successor_restarts_a_rebalance_whose_assignment_is_being_computed(shard):
    a, old = Classic(shard, "a").join(), Classic(shard, "old", instance_id="one").join()
    shard.advance(100)
    old.sync()
    new = Classic(shard, "new", instance_id="one").join()
    assert isinstance(old.synced, FencedInstance) and new.joined is None
    assert [member.member_id for member in a.join().joined.members] == [a.member_id, new.member_id]


def test_absent_static_member_stays_until_its_session_expires(shard):
    stable(Classic(shard, "absent", instance_id="one", session_timeout_ms=2 * REBALANCE_MS))
    b = Classic(shard, "b").join()
    shard.advance(REBALANCE_MS)
    assert b.joined.leader_id == b.member_id and [one.instance_id for one in b.joined.members] == ["one", ""]
    b.sync()
    keep_alive(REBALANCE_MS, b)
    assert member_names(shard) == ["b"]


def test_administrator_removes_a_static_member_by_its_instance_id(shard):
    stable(Classic(shard, "a", instance_id="one"))
    identities = [rpc.MemberIdentity("other", "one"), rpc.MemberIdentity("", "two"), rpc.MemberIdentity("", "one")]
    assert shard.call(rpc.LeaveGroupRequest("g", identities)).errors == [FencedInstance.code, UnknownMember.code, OK]
    assert shard.describe().state == "Empty"


# Offsets


def test_commits_are_fenced_by_the_generation(shard):
    (a,) = stable(Classic(shard, "a"))
    Classic(shard, "b").join()
    assert a.commit(1) == [OK]  # It gives up its partitions before it rejoins.
    a.join()
    with pytest.raises(IllegalGeneration):
        a.commit(2)
    a.generation = 2
    with pytest.raises(RebalanceInProgress):
        a.commit(3)
    a.leave()
    with pytest.raises(UnknownMember):
        a.commit(4)
    assert shard.offsets() == {("t", 0): 1}


def test_only_an_empty_group_accepts_commits_from_outside(shard):
    outside = rpc.KafkaCommitRequest("g", "", rpc.NO_GENERATION, [CommittedOffset(topic_id("t"), 0, 5)])
    assert shard.call(outside).errors == [OK] and shard.describe().group_type == ""
    stable(Classic(shard, "a"))
    with pytest.raises(UnknownMember):
        shard.call(outside)
    with pytest.raises(GroupNotEmpty):
        shard.set_offsets({"t": 6})


@pytest.mark.parametrize(("protocol_type", "kept"), [("consumer", {"t"}), ("connect", {"t", "other"})])
def test_offsets_in_use_neither_expire_nor_can_be_deleted(protocol_type, kept):
    shard = Shard({"t": 2, "other": 1}, offsets_retention_ms=5_000, retention_check_interval_ms=1_000)
    shard.set_offsets({"t": 1, "other": 1})
    (a,) = stable(Classic(shard, "a", protocol_type=protocol_type))
    keep_alive(8_000, a)
    assert {name for name, _ in shard.offsets()} == kept
    for partitions in (None, *([GroupPartition(topic_id(name), 0)] for name in kept)):
        with pytest.raises(GroupNotEmpty):
            shard.call(DeleteGroupRequest("g", partitions))
    a.leave()
    shard.advance(4_000)
    assert {name for name, _ in shard.offsets()} == kept
    shard.advance(2_000)
    assert not shard.machine.state.groups


def test_group_uses_one_protocol_at_a_time_and_keeps_its_offsets(shard):
    (a,) = stable(Classic(shard, "a"))
    a.commit(3)
    native = Member(shard, "native", "t")
    assert native.join().error == InconsistentGroupProtocol.code
    a.leave()
    assert native.join().error == OK and shard.describe().group_type == "consumer"
    assert isinstance(Classic(shard, "b").join().joined, InconsistentGroupProtocol)
    native.leave()
    stable(Classic(shard, "c"))
    assert shard.describe().group_type == "classic" and shard.offsets() == {("t", 0): 3}


@pytest.mark.parametrize("corrupt", [False, True])
def test_description_decodes_the_consumer_protocol(corrupt):
    shard = Shard({"t": 2}, initial_rebalance_delay_ms=0)
    a = Classic(shard, "a")
    assignment = consumer_protocol.encode_assignment({"t": [1, 0], "deleted": [0]})
    if corrupt:
        a.metadata, assignment = a.metadata[:7], assignment[:15]
    a.join().sync({a: assignment})
    (member,) = shard.describe().members
    assert (member.classic_metadata, member.classic_assignment) == (a.metadata, assignment)
    expected = ([], []) if corrupt else (["t"], [("t", 0), ("t", 1)])
    assert (member.topics, assigned_partitions(member.assigned)) == expected


# Failover


def test_stable_group_continues_after_a_failover(shard):
    a, b = stable(Classic(shard, "a"), Classic(shard, "b"))
    shard.advance(SESSION_MS - 1)
    shard.load()
    shard.advance(SESSION_MS - 1)
    a.heartbeat()
    assert b.commit(1) == [OK] and b.sync().assignment == b"b"


def test_failover_fails_waiting_requests_and_never_reuses_a_generation(shard):
    a, b = stable(Classic(shard, "a"), Classic(shard, "b"))
    for member in (Classic(shard, "new"), a, b):
        member.join()
    b.sync()
    shard.load()
    assert isinstance(b.synced, NotGroupCoordinator) and member_names(shard) == ["a", "b"]
    a.join()
    shard.load()
    assert isinstance(a.joined, NotGroupCoordinator)
    assert a.join().joined is None and b.join().joined.generation == 3


def test_assignment_is_sent_only_after_it_is_committed(shard):
    a = Classic(shard, "a").join()
    shard.advance(100)
    shard.auto_commit = False
    assert a.sync({a: b"a"}) is None
    shard.commit_appends()
    assert a.synced.assignment == b"a"
