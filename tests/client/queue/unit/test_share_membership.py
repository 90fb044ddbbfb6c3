"""The members of a share group at the group coordinator."""

from __future__ import annotations

import pytest

from rayqueue import errors
from rayqueue.common.protocol.groups import JOIN_EPOCH, LEAVE_EPOCH, DeleteGroupRequest, ListGroupsRequest
from rayqueue.common.protocol.share import (
    AlterShareOffsetsRequest,
    ShareHeartbeatRequest,
    ShareHeartbeatResponse,
    StartOffset,
)
from rayqueue.server.groups.coordinator import TopicsChanged
from rayqueue.server.groups.share_group_manager import ConfirmExpiration, ShareHeartbeat
from tests.client.queue.unit.harness import KEY
from tests.server.groups.unit.harness import Member, Shard, topic

SESSION_MS = 60_000


@pytest.fixture
def shard() -> Shard:
    return Shard({"t": 2}, max_group_size=2)


def heartbeat(shard: Shard, member_id: str, epoch: int, topics: list[str] | None = None) -> ShareHeartbeatResponse:
    return shard.call(ShareHeartbeat(ShareHeartbeatRequest("g", member_id, epoch, topics), SESSION_MS, 5_000))


def join(shard: Shard, member_id: str) -> ShareHeartbeatResponse:
    return heartbeat(shard, member_id, JOIN_EPOCH, ["t", "later"])


def assigned(response: ShareHeartbeatResponse) -> dict[str, list[int]]:
    return {topic.topic: topic.partitions for topic in response.assignment}


def members(shard: Shard) -> list[str]:
    return [member.member_id for member in shard.describe().members]


def test_every_member_is_assigned_all_partitions(shard):
    first, second = join(shard, "a"), join(shard, "b")
    assert assigned(first) == assigned(second) == {"t": [0, 1]}
    assert heartbeat(shard, "a", first.member_epoch).assignment is None


def test_new_assignment_is_repeated_until_the_member_has_its_epoch(shard):
    epoch = join(shard, "a").member_epoch
    shard.set_topics({"t": 3, "later": 1})
    for _ in range(2):
        response = heartbeat(shard, "a", epoch)
        assert response.member_epoch > epoch and assigned(response) == {"t": [0, 1, 2], "later": [0]}


def test_invalid_heartbeats_are_rejected(shard):
    epoch = join(shard, "a").member_epoch
    with pytest.raises(errors.StaleMemberEpoch):
        heartbeat(shard, "a", epoch + 1)
    with pytest.raises(errors.UnknownMember):
        heartbeat(shard, "b", epoch)
    with pytest.raises(errors.InvalidGroup):
        heartbeat(shard, "b", JOIN_EPOCH)
    join(shard, "b")
    with pytest.raises(errors.GroupMaxSizeReached):
        join(shard, "c")


def test_silent_member_is_removed_by_a_new_coordinator(shard):
    epoch = join(shard, "a").member_epoch
    join(shard, "b")
    shard = shard.successor({"t": 2})
    for _ in range(2):
        heartbeat(shard, "a", epoch)
        shard.advance(SESSION_MS * 2 // 3)
    assert members(shard) == ["a"]


@pytest.mark.parametrize("request_", [DeleteGroupRequest("g"), AlterShareOffsetsRequest("g", [StartOffset(KEY, 0)])])
def test_only_an_empty_group_can_be_deleted_or_reset(shard, request_):
    join(shard, "a")
    with pytest.raises(errors.GroupNotEmpty):
        shard.call(request_)
    heartbeat(shard, "a", LEAVE_EPOCH)
    shard.call(request_)
    assert len(shard.call(ListGroupsRequest(0)).groups) == isinstance(request_, AlterShareOffsetsRequest)


def test_consumer_cannot_join_a_share_group(shard):
    join(shard, "a")
    assert Member(shard, "b", "t").join().error == errors.InconsistentGroupProtocol.code
    assert members(shard) == ["a"]


def test_share_consumer_cannot_join_a_consumer_group(shard):
    Member(shard, "a", "t").join()
    with pytest.raises(errors.GroupNotFound):
        join(shard, "b")


RETENTION_MS = 10_000
CHECK_MS = 1_000


def abandoned_group(**config: int) -> Shard:
    shard = Shard({"t": 1}, offsets_retention_ms=RETENTION_MS, retention_check_interval_ms=CHECK_MS, **config)
    join(shard, "a")
    heartbeat(shard, "a", LEAVE_EPOCH)
    return shard


def test_retention_starts_at_the_first_check_and_survives_a_failover():
    shard = abandoned_group()
    shard.advance(RETENTION_MS)
    assert not shard.expired
    shard.load()
    shard.advance(2 * CHECK_MS)
    assert "g" in shard.expired and shard.call(ConfirmExpiration("g"))


@pytest.mark.parametrize("use", ["member", "short visit", "reset"])
def test_use_of_a_group_cancels_its_expiration(use):
    shard = abandoned_group()
    shard.advance(RETENTION_MS + 2 * CHECK_MS)
    shard.expired.clear()
    if use == "reset":
        shard.call(AlterShareOffsetsRequest("g", [StartOffset(KEY, 0)]))
    else:
        join(shard, "b")
    if use == "short visit":
        heartbeat(shard, "b", LEAVE_EPOCH)
    shard.advance(2 * RETENTION_MS if use == "member" else RETENTION_MS)
    assert not shard.expired and not shard.call(ConfirmExpiration("g"))


def test_group_of_a_queue_never_expires():
    shard = abandoned_group()
    shard.step(TopicsChanged({"g": topic("g", [1])._replace(is_queue=True)}))
    shard.advance(3 * RETENTION_MS)
    assert not shard.expired
