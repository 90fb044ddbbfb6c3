"""Deferred responses, loading and unloading a shard, its records, and changes of the topics."""

from __future__ import annotations

import msgspec
import pytest

from rayqueue import errors
from rayqueue.common.protocol.groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    DescribeGroupRequest,
    GroupHeartbeatRequest,
    ListGroupsRequest,
    OffsetFetchRequest,
)
from rayqueue.server.coordinator_runtime.shard import (
    NO_EPOCH,
    Committed,
    Unload,
)
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.records import GroupKey, GroupMetadata, decode_record
from tests.server.groups.unit.harness import (
    OK,
    Member,
    Shard,
    counts,
    join_all,
    stabilize,
    topic,
    topic_id,
    two_members,
)

LIST = ListGroupsRequest(0)
pack = msgspec.msgpack.encode


@pytest.fixture
def shard() -> Shard:
    return Shard({"t": 4})


# Deferred responses


def test_response_waits_for_the_commit_of_its_records(shard):
    stream = Member(shard, "a").stream
    shard.auto_commit = False
    call = shard.send(GroupHeartbeatRequest("g", "a", JOIN_EPOCH, topics=["t"]), stream)
    assert call not in shard.responses and len(shard.in_flight) == 1
    shard.commit_appends()
    assert shard.responses[call].member_epoch > 0


def test_reads_share_a_barrier_that_was_issued_after_them(shard):
    shard.auto_commit = False
    calls = [shard.send(OffsetFetchRequest("g", None)), shard.send(LIST), shard.send(LIST)]
    assert shard.barriers() == 1
    shard.step(Committed(shard.in_flight.pop(0)))
    assert [call in shard.responses for call in calls] == [True, False, False]
    shard.commit_appends()
    assert all(call in shard.responses for call in calls) and shard.barriers() == 2


def test_any_append_serves_as_a_barrier(shard):
    first, _ = two_members(shard)
    shard.auto_commit = False
    barriers = shard.barriers()
    calls = [shard.send(LIST), shard.send(LIST), shard.send(GroupHeartbeatRequest("g", "a", LEAVE_EPOCH), first.stream)]
    shard.commit_appends()
    assert all(call in shard.responses for call in calls) and shard.barriers() == barriers + 1


def test_errors_wait_for_a_barrier(shard):
    shard.auto_commit = False
    call = shard.send(DescribeGroupRequest("missing"))
    assert call not in shard.responses
    shard.commit_appends()
    assert isinstance(shard.responses[call], errors.GroupNotFound)


def test_unknown_request_is_rejected(shard):
    with pytest.raises(errors.ProtocolError):
        shard.call("hello")


# Unloading and loading


def test_unloading_fails_the_waiting_requests(shard):
    first, second = two_members(shard)
    shard.auto_commit = False
    pushes = len(shard.pushes)
    leave, read = shard.send(GroupHeartbeatRequest("g", "a", LEAVE_EPOCH), first.stream), shard.send(LIST)
    shard.step(Unload())
    assert shard.responses[leave].error == shard.responses[read].code == errors.NotGroupCoordinator.code
    assert shard.step(Committed(shard.in_flight[0])) == [] and len(shard.pushes) == pushes
    shard.auto_commit = True
    shard.load()  # The append has reached the log.
    stabilize(second)
    assert len(second.owned) == 4


@pytest.mark.parametrize("error", [None, errors.UnsupportedVersion("A record is too new.")])
def test_unloaded_shard_rejects_requests_immediately(shard, error):
    expected = type(error) if error else errors.NotGroupCoordinator
    shard.step(Unload(error))
    response = Member(shard, "a", "t").join()
    assert (response.error, response.coordinator_epoch) == (expected.code, NO_EPOCH)
    with pytest.raises(expected):
        shard.call(LIST)
    assert shard.log == []


def test_successor_continues_from_the_log(shard):
    members = two_members(shard)
    members[0].commit_owned(5)
    successor = shard.successor({"t": 4})
    for member in members:
        member.shard, epoch = successor, member.epoch
        member.connect()
        response = member.full_heartbeat()
        assert (response.error, response.member_epoch, response.coordinator_epoch) == (OK, epoch, 2)
    assert list(successor.offsets().values()) == [5, 5]


def test_loading_restarts_the_sessions(shard):
    first, second = two_members(shard)
    shard.advance(40_000)
    shard.load()
    shard.advance(40_000)
    assert first.heartbeat().error == OK
    shard.advance(6_000)
    assert second.heartbeat().error == errors.UnknownMember.code


def test_dynamic_member_that_does_not_reach_the_successor_is_removed_early(shard):
    first, _, _ = join_all(Member(shard, "a", "t"), Member(shard, "b", "t"), Member(shard, "c", "t", instance_id="i"))
    successor = first.shard = shard.successor({"t": 4})
    first.connect()
    for elapsed_ms, expected in [(9_999, "abc"), (1, "ac"), (35_000, "a")]:
        first.heartbeat()
        successor.advance(elapsed_ms)
        assert [member.member_id for member in successor.describe().members] == list(expected)


def test_loading_pushes_the_assignments_to_connected_members(shard):
    two_members(shard)
    shard.pushes.clear()
    shard.load()
    pushed = {push.response.member_id: push.response.coordinator_epoch for push in shard.pushes}
    assert pushed == {"a": 2, "b": 2}


def test_loading_pushes_no_assignment_to_a_member_whose_join_is_waiting(shard):
    first, second = two_members(shard)
    shard.step(Unload())
    second.connect()
    earlier = len(shard.pushes)
    shard.load()
    assert [push.stream for push in shard.pushes[earlier:]] == [first.stream]
    second.join()
    third = Member(shard, "c", "t")
    third.join()
    stabilize(first, second, third)
    assert sorted(counts(first, second, third)) == [1, 1, 2]


def test_reconciliation_continues_after_loading(shard):
    first, second = Member(shard, "a", "t"), Member(shard, "b", "t")
    first.join()
    second.join()
    shard.load()
    second.read_pushes()
    assert not second.assignment
    stabilize(first, second)
    assert counts(first, second) == [2, 2]


# Records


def test_stored_format_of_a_record():
    record = decode_record(pack(["group", "g"]), pack([0, 3, 2, 1, "range", 0]))
    assert record == (GroupKey("g"), GroupMetadata(3, 2, 1, "range"))


@pytest.mark.parametrize(
    ("key", "value", "error"),
    [
        pytest.param(pack(["share group", "g"]), pack([0]), errors.UnsupportedVersion, id="type"),
        pytest.param(pack(["share group", "g"]), None, errors.UnsupportedVersion, id="type of a tombstone"),
        pytest.param(pack(["group", "g"]), pack([1, 3, 2, 1, "range", 0]), errors.UnsupportedVersion, id="version"),
        pytest.param(pack(["group", "g"]), pack([0, 3, 2, 1, "range", 0, 9]), errors.UnsupportedVersion, id="field"),
        pytest.param(pack(["group", "g"]), b"\x96\x00", errors.CorruptRecord, id="truncated value"),
        pytest.param(b"\x93", None, errors.CorruptRecord, id="truncated key"),
        pytest.param(b"garbage", b"garbage", errors.CorruptRecord, id="garbage"),
    ],
)
def test_unreadable_record_is_rejected(key, value, error):
    with pytest.raises(error):
        decode_record(key, value)


# Topics


def test_assignment_follows_created_and_deleted_partitions():
    shard = Shard({"t": 2})
    members = join_all(Member(shard, "a", "t", "u"), Member(shard, "b", "t", "u"))
    for topics, share in [({"t": 4}, 2), ({"t": 4, "u": 2}, 3), ({"u": 2}, 1)]:
        shard.set_topics(topics)
        stabilize(*members)
        assert counts(*members) == [share, share]
    assert {partition.topic_id for member in members for partition in member.owned} == {topic_id("u")}


def test_other_topics_and_moved_replicas_cause_no_rebalance(shard):
    two_members(shard)
    appends = len(shard.appends)
    shard.step(groups.TopicsChanged({"t": topic("t", [3] * 4), "other": topic("other", [1])}))
    assert len(shard.appends) == appends


def test_partitions_that_were_added_while_unloaded_are_assigned(shard):
    members = two_members(shard)
    shard.step(Unload())
    shard.set_topics({"t": 6})
    shard.load()
    stabilize(*members)
    assert counts(*members) == [3, 3]
