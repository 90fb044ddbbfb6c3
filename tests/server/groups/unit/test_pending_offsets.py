"""The offsets that a group coordinator holds until their transaction ends."""

from __future__ import annotations

import pytest

from rayqueue import errors
from rayqueue.common.protocol.groups import (
    CommittedOffset,
    DeleteGroupRequest,
    GroupPartition,
    ListGroupsRequest,
    OffsetFetchRequest,
)
from rayqueue.common.protocol.transactions import (
    Marker,
    ProducerIdAndEpoch,
    TransactionalCommitRequest,
    WriteGroupMarkerRequest,
)
from rayqueue.server.groups.coordinator import TransactionVerified
from tests.server.groups.unit.harness import OK, Shard, topic_id

PRODUCER = ProducerIdAndEpoch(7, 0)
DAY_MS = 24 * 3_600_000


def send_offset(shard: Shard, offset: int, sequence: int = 0) -> int:
    """Sends an offset of t-0, which then waits for its verification. Returns the call."""
    offsets = [CommittedOffset(topic_id("t"), 0, offset)]
    return shard.send(TransactionalCommitRequest("id", PRODUCER, "g", offsets, sequence=sequence))


def verify(shard: Shard, number: int) -> None:
    """Confirms that the oldest waiting commit belongs to the transaction with a number."""
    shard.step(TransactionVerified(shard.verifications.pop(0).verification, number))


def store_offset(shard: Shard, offset: int, number: int, sequence: int = 0) -> None:
    call = send_offset(shard, offset, sequence)
    verify(shard, number)
    assert shard.responses[call].errors == [OK]


def write_marker(shard: Shard, number: int, is_commit: bool) -> None:
    shard.call(WriteGroupMarkerRequest("g", Marker(PRODUCER.producer_id, 1, number, is_commit)))


def unstable(shard: Shard) -> list[GroupPartition]:
    return list(shard.call(OffsetFetchRequest("g", None)).unstable_partitions)


@pytest.mark.parametrize(("is_commit", "expected"), [(True, 9), (False, 2)])
def test_marker_resolves_the_offsets_that_another_coordinator_has_stored(is_commit, expected):
    shard = Shard({"t": 1})
    shard.set_offsets({"t": 2})
    store_offset(shard, 9, number=1)
    shard = shard.successor({"t": 1})
    assert shard.offsets() == {("t", 0): 2} and unstable(shard) == [GroupPartition(topic_id("t"), 0)]
    write_marker(shard, 1, is_commit)
    assert shard.offsets() == {("t", 0): expected} and not unstable(shard)


def test_hanging_offset_of_an_earlier_producer_does_not_hide_a_new_one():
    shard = Shard({"t": 1})
    store_offset(shard, 5, number=1, sequence=7)
    store_offset(shard, 9, number=2, sequence=1)
    write_marker(shard, 2, is_commit=True)
    assert shard.offsets() == {("t", 0): 9}


def test_commit_is_rejected_if_its_marker_overtakes_its_verification():
    shard = Shard({"t": 1})
    call = send_offset(shard, 9)
    write_marker(shard, 1, is_commit=False)
    verify(shard, 1)
    assert isinstance(shard.responses[call], errors.InvalidTransactionState)
    assert not unstable(shard)


def test_commit_is_not_stored_if_the_shard_is_reloaded_during_its_verification():
    shard = Shard({"t": 1})
    call = send_offset(shard, 9)
    shard.load()
    verify(shard, 1)
    assert isinstance(shard.responses[call], errors.NotGroupCoordinator)
    assert not unstable(shard)


def test_repeated_marker_does_not_affect_the_next_transaction():
    shard = Shard({"t": 1})
    call = send_offset(shard, 9)
    write_marker(shard, 1, is_commit=True)
    verify(shard, 2)
    assert shard.responses[call].errors == [OK]
    write_marker(shard, 1, is_commit=True)
    assert not shard.offsets() and unstable(shard)


def test_late_request_does_not_replace_a_later_offset_of_its_transaction():
    shard = Shard({"t": 1})
    store_offset(shard, 9, number=1, sequence=2)
    store_offset(shard, 5, number=1, sequence=1)
    write_marker(shard, 1, is_commit=True)
    assert shard.offsets() == {("t", 0): 9}


def test_marker_does_not_overwrite_a_later_ordinary_commit():
    shard = Shard({"t": 1})
    store_offset(shard, 9, number=1)
    shard.set_offsets({"t": 4})
    write_marker(shard, 1, is_commit=True)
    assert shard.offsets() == {("t", 0): 4}


def test_group_is_neither_deleted_nor_expired_before_the_marker():
    shard = Shard({"t": 1}, offsets_retention_ms=DAY_MS)
    store_offset(shard, 9, number=1)
    with pytest.raises(errors.GroupNotEmpty):
        shard.call(DeleteGroupRequest("g"))
    shard.advance(2 * DAY_MS)
    assert unstable(shard)
    write_marker(shard, 1, is_commit=False)
    shard.advance(2 * DAY_MS)
    assert not shard.call(ListGroupsRequest(0)).groups
