"""Raft's settings, messages, log and bookkeeping classes."""

from __future__ import annotations

import pytest

from rayqueue.common.metadata.voter import Voter
from rayqueue.errors import ConfigError, ProtocolError
from rayqueue.server.raft import messages
from rayqueue.server.raft.log import RaftLog
from rayqueue.server.raft.messages import MembershipAction, ReadReady
from rayqueue.server.raft.raft import (
    Progress,
    RaftConfig,
    ReadQueue,
    ReplicationMode,
    WriteTracker,
    apply_membership_change,
)
from tests.server.raft.unit.harness import A, B, C, D

TRIO = messages.Membership((A, B, C))


def log_of(*epochs: int, payload: bytes = b"") -> RaftLog:
    """Returns a log whose entries have these epochs."""
    return RaftLog(
        messages.PersistentState(
            entries=[messages.Entry(i, e, messages.RECORDS, payload) for i, e in enumerate(epochs, 1)]
        )
    )


@pytest.mark.parametrize(
    "wrong",
    [{"heartbeat_interval_ms": 600}, {"election_timeout_ms_min": 1_000}, {"inflight_max": 0}, {"kept_entries": -1}],
)
def test_invalid_config_is_rejected(wrong: dict[str, int]) -> None:
    with pytest.raises(ConfigError):
        RaftConfig(**wrong)


@pytest.mark.parametrize(
    "message",
    [
        messages.VoteRequest(A, B, 3, 7, 2, pre=True),
        messages.VoteResponse(A, B, 3, True),
        messages.AppendRequest(
            A,
            B,
            3,
            7,
            2,
            (messages.Entry(8, 3, messages.RECORDS, b"x"), messages.Entry(9, 3, messages.LEADER_CHANGE)),
            7,
            1,
        ),
        messages.AppendResponse(A, B, 3, 0, 1, True, 7, 5, 2),
        messages.SnapshotRequest(A, B, 3, 7, 2, TRIO, 0, 3, b"abc", 0),
        messages.SnapshotResponse(A, B, 3, 7, 3, 0),
        messages.TimeoutNowRequest(A, B, 3),
    ],
    ids=lambda message: type(message).__name__,
)
def test_message_round_trip(message: messages.AnyMessage) -> None:
    assert messages.decode_message(messages.encode(message)) == message


@pytest.mark.parametrize(
    "bad",
    [
        b"\x93\x01\x02\x03",
        b"GET / HTTP/1.1",
        messages.encode(messages.AppendRequest(A, B, 3, 7, 2, (messages.Entry(9, 3),), 7, 1)),
        messages.encode(messages.AppendRequest(A, B, 3, 7, 2, (messages.Entry(8, 3), messages.Entry(9, 2)), 7, 1)),
        messages.encode(messages.AppendRequest(A, B, 3, 7, 2, (messages.Entry(8, 4),), 7, 1)),
        messages.encode(
            messages.AppendRequest(A, B, 3, 7, 2, (messages.Entry(8, 3, messages.MEMBERSHIP, b"x"),), 7, 1)
        ),
    ],
    ids=["foreign", "http", "gap", "older epoch", "epoch of the future", "no membership"],
)
def test_malformed_message_is_rejected(bad: bytes) -> None:
    with pytest.raises(ProtocolError):
        messages.decode_message(bad)


def test_membership_round_trip() -> None:
    assert messages.decode_membership(messages.encode(TRIO)) == TRIO
    assert str(A) == "1/x"


def test_epoch_at_covers_base_to_end() -> None:
    log = log_of(1, 1, 2, 4)
    assert [log.epoch_at(i) for i in range(6)] == [0, 1, 1, 2, 4, None]
    log.save(messages.RaftSnapshot(2, 1))
    log.compact(2)
    assert [log.epoch_at(i) for i in range(6)] == [None, None, 1, 2, 4, None]
    log.validate()


def test_slice_is_bounded_but_not_empty() -> None:
    log = log_of(1, 1, 1, 1, payload=b"0123456789")
    assert [e.index for e in log.slice(2, 4, 100, 100)] == [2, 3, 4]
    assert [e.index for e in log.slice(2, 4, 2, 100)] == [2, 3]
    assert [e.index for e in log.slice(2, 4, 100, 25)] == [2, 3]
    assert [e.index for e in log.slice(2, 4, 100, 5)] == [2]
    assert log.slice(5, 4, 100, 100) == ()


@pytest.mark.parametrize(
    ("index", "epoch", "found"), [(6, 9, (6, 5)), (9, 9, (6, 5)), (6, 4, (4, 2)), (3, 2, (3, 2)), (6, 0, (0, 0))]
)
def test_last_at_most_skips_higher_epochs(index: int, epoch: int, found: tuple[int, int]) -> None:
    assert log_of(1, 2, 2, 2, 5, 5).last_at_most(index, epoch) == found


def test_is_up_to_date_compares_epoch_first() -> None:
    log = log_of(1, 2, 2)
    assert log.is_up_to_date(3, 2) and log.is_up_to_date(1, 3)
    assert not log.is_up_to_date(2, 2) and not log.is_up_to_date(9, 1)


def test_truncation_reverts_membership() -> None:
    log = RaftLog(messages.PersistentState(entries=messages.first_entries(messages.Membership((A,)))))
    log.append(
        [
            messages.Entry(2, 1, messages.MEMBERSHIP, messages.encode(TRIO)),
            messages.Entry(3, 1, messages.RECORDS, b"xyz"),
        ]
    )
    assert (log.membership, log.membership_index, log.memberships_after(1)) == (TRIO, 2, 1)
    assert log.membership_at(1) == messages.Membership((A,))
    assert log.can_campaign(B, 1) and not log.can_campaign(D, 1)
    log.truncate(1)
    assert (log.membership, log.end, log.last_epoch) == (messages.Membership((A,)), 1, 1)
    assert not log.can_campaign(B, 1)
    log.validate()


def test_log_that_does_not_match_snapshot_is_discarded() -> None:
    snapshot = messages.RaftSnapshot(3, 2, TRIO, b"state")
    stale = RaftLog(messages.PersistentState(snapshot=snapshot, entries=[messages.Entry(i, 1) for i in range(1, 6)]))
    assert stale.is_stale and (stale.base_index, stale.base_epoch, stale.end) == (3, 2, 3)
    valid = RaftLog(
        messages.PersistentState(snapshot=snapshot, base_index=3, base_epoch=2, entries=[messages.Entry(4, 2)])
    )
    assert not valid.is_stale and valid.end == 4 and valid.membership == TRIO
    stale.validate()
    valid.validate()


def test_write_of_truncated_entry_does_not_count_for_its_replacement() -> None:
    writes = WriteTracker(5, deferred_messages_max=8)
    first = writes.next_write()
    writes.extend(first, 7)
    writes.truncate(6)
    writes.next_write()
    second = writes.next_write()
    writes.extend(second, 7)
    writes.complete(first)
    assert writes.durable_end == 6
    writes.complete(second)
    assert writes.durable_end == 7
    writes.validate(7)


def test_deferred_messages_are_bounded() -> None:
    writes = WriteTracker(0, deferred_messages_max=2)
    writes.next_write()
    for epoch in (1, 2, 3):
        writes.defer(messages.TimeoutNowRequest(A, B, epoch))
    writes.next_write()
    writes.defer(messages.TimeoutNowRequest(A, B, 4))
    assert [message.epoch for message in writes.complete(1)] == [3]
    assert [message.epoch for message in writes.complete(2)] == [4]


@pytest.mark.parametrize(
    ("before", "action", "voter", "after"),
    [
        (messages.Membership((A,)), MembershipAction.ADD_LEARNER, B, messages.Membership((A,), (B,))),
        (messages.Membership((A,), (B,)), MembershipAction.PROMOTE, B, messages.Membership((A, B))),
        (messages.Membership((A, B)), MembershipAction.REMOVE, A, messages.Membership((B,))),
        (messages.Membership((A,), (B,)), MembershipAction.REMOVE, B, messages.Membership((A,))),
        (messages.Membership((A,), (B,)), MembershipAction.ADD_LEARNER, B, None),
        (messages.Membership((A, B), (C, D)), MembershipAction.ADD_LEARNER, Voter(9, "x"), None),
        (messages.Membership((A, B, C), (D,)), MembershipAction.PROMOTE, D, None),
        (messages.Membership((A,)), MembershipAction.PROMOTE, B, None),
        (messages.Membership((A, B), (Voter(2, "new"),)), MembershipAction.PROMOTE, Voter(2, "new"), None),
        (messages.Membership((A,)), MembershipAction.REMOVE, B, None),
        (messages.Membership((A,)), MembershipAction.REMOVE, A, None),
    ],
)
def test_membership_change_rules(
    before: messages.Membership, action: MembershipAction, voter: Voter, after: messages.Membership | None
) -> None:
    result = apply_membership_change(before, action, voter, RaftConfig(voters_max=3, learners_max=2))
    assert isinstance(result, str) if after is None else result == after


def reject(prev: int) -> messages.AppendResponse:
    return messages.AppendResponse(B, A, 3, 0, 0, True, prev, 2, 1)


def test_outdated_rejections_are_ignored() -> None:
    peer = Progress(10, 0)
    assert not peer.on_rejected(reject(7), 3)
    assert peer.on_rejected(reject(9), 3) and peer.next == 3
    peer.on_accepted(2, base_index=0)
    peer.next = 8
    peer.inflight.append(7)
    assert peer.mode is ReplicationMode.PIPELINE and not peer.on_rejected(reject(2), 1)
    assert peer.on_rejected(reject(7), 5) and (peer.mode, peer.next, len(peer.inflight)) == (
        ReplicationMode.PROBE,
        5,
        0,
    )
    peer.start_snapshot(messages.RaftSnapshot(6, 3))
    assert not peer.on_rejected(reject(7), 5)
    peer.on_accepted(4, base_index=6)
    assert peer.mode is ReplicationMode.SNAPSHOT
    peer.on_accepted(6, base_index=6)
    assert (peer.mode, peer.next) == (ReplicationMode.PIPELINE, 7)
    peer.validate(6, 1)


def test_reads_share_rounds_and_are_bounded() -> None:
    reads = ReadQueue(reads_max=2)
    assert not reads.start_round(5)
    assert reads.add(1) and reads.start_round(5) and reads.round == 1
    assert reads.add(2) and not reads.start_round(6)
    assert not reads.add(3)
    assert reads.finish_round() == [ReadReady(1, 5)] and reads.start_round(7)
    assert reads.clear() == [2] and not reads.in_progress
