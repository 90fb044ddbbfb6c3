"""The Raft state machine, one node at a time."""

from __future__ import annotations

from unittest.mock import ANY

import pytest

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.raft import messages
from rayqueue.server.raft.messages import (
    AppendRequest,
    AppendResponse,
    Entry,
    Membership,
    PersistentState,
    RaftSnapshot,
    SnapshotRequest,
    SnapshotResponse,
    TimeoutNowRequest,
    VoteRequest,
    VoteResponse,
    first_entries,
)
from tests.server.raft.unit.harness import A, B, C, D, SingleNode

# --- Elections ---


def test_node_votes_once_per_epoch() -> None:
    node = SingleNode()
    node.request_vote(B, 2, (1, 1))
    assert node.sent(VoteResponse) == [VoteResponse(A, B, 2, True)]
    node.request_vote(C, 2, (9, 1))
    assert node.sent(VoteResponse) == [VoteResponse(A, C, 2, False)]
    node.request_vote(B, 2, (1, 1))
    assert node.sent(VoteResponse) == [VoteResponse(A, B, 2, True)] and not node.emitted(messages.PersistVote)


def test_vote_is_sent_only_when_durable() -> None:
    node = SingleNode()
    node.step(VoteRequest(B, A, 2, 1, 1), durable=False)
    assert node.emitted(messages.PersistVote)[-1].vote == B and not node.sent(VoteResponse)
    assert [e.message.granted for e in node.persist() if isinstance(e, messages.Send)] == [True]


def test_deferred_vote_of_old_epoch_is_dropped() -> None:
    node = SingleNode()
    node.step(VoteRequest(B, A, 2, 1, 1), durable=False)
    node.step(VoteRequest(C, A, 3, 1, 1), durable=False)
    node.persist()
    assert node.sent(VoteResponse) == [VoteResponse(A, C, 3, True)]


def test_candidate_with_shorter_log_is_rejected() -> None:
    node = SingleNode(state=PersistentState(epoch=3, entries=[*first_entries(Membership((A, B, C))), Entry(2, 3)]))
    node.request_vote(B, 4, (9, 2))
    assert node.sent(VoteResponse) == [VoteResponse(A, B, 4, False)]
    node.request_vote(B, 5, (9, 2), pre=True)
    assert node.sent(VoteResponse) == [VoteResponse(A, B, 4, False, pre=True)]


def test_pre_vote_changes_no_state() -> None:
    node = SingleNode()
    node.request_vote(B, 7, (1, 1), pre=True)
    assert node.sent(VoteResponse) == [VoteResponse(A, B, 7, True, pre=True)]
    assert (node.raft.epoch, node.raft.vote) == (1, None) and not node.emitted(messages.PersistVote)


def test_follower_with_live_leader_rejects_candidates() -> None:
    node = SingleNode()
    node.append(B, 2, (1, 1), Entry(2, 2))
    node.wait(599)
    node.request_vote(C, 3, (9, 9), pre=True)
    assert node.sent(VoteResponse) == [VoteResponse(A, C, 2, False, pre=True)]
    node.request_vote(C, 3, (9, 9))
    assert node.effects == [] and node.raft.epoch == 2
    node.request_vote(C, 3, (9, 9), forced=True)
    assert node.sent(VoteResponse) == [VoteResponse(A, C, 3, True)]


def test_follower_grants_pre_vote_after_election_timeout() -> None:
    node = SingleNode()
    node.append(B, 2, (1, 1), Entry(2, 2))
    node.now_ms += 600
    node.request_vote(C, 3, (9, 9), pre=True)
    assert node.sent(VoteResponse)[-1].granted


def test_closed_leader_connection_shortens_election_timeout() -> None:
    node = SingleNode()
    node.append(B, 2, (1, 1), Entry(2, 2))
    node.step(messages.PeerLost(C))
    assert (node.raft.next_deadline_ms() or 0) >= node.now_ms + 600
    node.step(messages.PeerLost(B))
    assert (node.raft.next_deadline_ms() or 0) <= node.now_ms + 200
    node.request_vote(C, 3, (9, 9), pre=True)
    assert node.sent(VoteResponse)[-1].granted
    node.append(B, 2, (2, 2))
    assert (node.raft.next_deadline_ms() or 0) >= node.now_ms + 600


def test_leader_ignores_vote_request_unless_forced() -> None:
    node = SingleNode().elect()
    node.request_vote(C, 9, (9, 9))
    assert node.raft.is_active and node.effects == []
    node.request_vote(C, 9, (9, 9), forced=True)
    assert not node.raft.is_active and node.emitted(messages.StepDown) == [messages.StepDown(2, ANY)]


def test_message_of_old_epoch_is_rejected() -> None:
    node = SingleNode(state=PersistentState(epoch=5, entries=first_entries(Membership((A, B, C)))))
    node.request_vote(B, 4, (9, 9))
    assert node.sent(VoteResponse) == [VoteResponse(A, B, 5, False)]
    node.append(B, 4, (1, 1), Entry(2, 4))
    assert [(r.epoch, r.rejected) for r in node.sent(AppendResponse)] == [(5, True)] and node.raft.log.end == 1
    node.step(SnapshotRequest(B, A, 4, 9, 4, Membership((A, B, C)), 0, 1, b"x", 0))
    assert [(r.epoch, r.rejected) for r in node.sent(AppendResponse)] == [(5, True)]
    node.step(AppendResponse(B, A, 4, 9, 0))
    node.step(TimeoutNowRequest(B, A, 4))
    assert node.effects == [] and node.raft.role.name == "follower"


def test_message_for_other_directory_is_ignored() -> None:
    node = SingleNode()
    node.step(VoteRequest(B, Voter(1, "old"), 2, 9, 9))
    assert node.effects == [] and node.raft.epoch == 1


def test_votes_are_requested_after_own_vote_is_durable() -> None:
    node = SingleNode()
    node.wait(1_000)
    node.step(VoteResponse(B, A, 2, True, pre=True), durable=False)
    assert node.emitted(messages.PersistVote) == [messages.PersistVote(1, 2, A)] and not node.sent(VoteRequest)
    node.step(VoteResponse(B, A, 2, True), durable=False)
    assert node.raft.role.name == "candidate"
    assert [request.to for request in node.persist() and node.sent(VoteRequest)] == [B, C]


def test_split_vote_starts_new_pre_vote() -> None:
    node = SingleNode()
    node.wait(1_000)
    node.step(VoteResponse(B, A, 2, True, pre=True))
    node.step(VoteResponse(B, A, 2, False))
    assert node.raft.role.name == "candidate"
    node.wait(1_000)
    assert node.raft.role.name == "pre-candidate" and node.sent(VoteRequest)[0].epoch == 3
    node.request_vote(C, 2, (9, 9))
    assert node.sent(VoteResponse) == [VoteResponse(A, C, 2, False)]


def test_candidate_follows_leader_of_its_epoch() -> None:
    node = SingleNode()
    node.wait(1_000)
    node.step(VoteResponse(B, A, 2, True, pre=True))
    node.append(C, 2, (1, 1), Entry(2, 2))
    assert (node.raft.role.name, node.raft.leader) == ("follower", C) and node.raft.log.end == 2
    node.step(VoteResponse(B, A, 2, True))
    assert node.raft.role.name == "follower"


def test_candidate_ignores_non_voters() -> None:
    node = SingleNode()
    node.wait(1_000)
    node.step(AppendResponse(B, A, 1, 1, 0))
    node.step(VoteResponse(D, A, 2, True, pre=True))
    assert node.raft.role.name == "pre-candidate"


def test_pre_candidate_can_vote_for_another_node() -> None:
    node = SingleNode()
    node.wait(1_000)
    node.step(VoteRequest(B, A, 1, 1, 1))
    assert node.sent(VoteResponse) == [VoteResponse(A, B, 1, True)] and node.raft.role.name == "pre-candidate"


def test_learner_votes_but_never_campaigns() -> None:
    node = SingleNode(state=PersistentState())
    assert node.raft.next_deadline_ms() is None and node.raft.status().role == "learner"
    node.wait(60_000)
    assert node.effects == []
    node.step(TimeoutNowRequest(B, A, 0))
    assert node.raft.role.name == "learner"
    node.request_vote(B, 2, (1, 1))
    assert node.sent(VoteResponse)[-1].granted


def test_single_voter_elects_itself() -> None:
    node = SingleNode((A,))
    node.wait(1_000)
    assert node.raft.is_active and node.emitted(messages.BecomeActive) == [messages.BecomeActive(2)]
    node.step(messages.Read(1))
    assert node.effects == [messages.ReadReady(1, 2)]


def test_epoch_is_recovered_from_log() -> None:
    state = PersistentState(epoch=1, vote=B, entries=[*first_entries(Membership((A, B, C))), Entry(2, 4)])
    node = SingleNode(state=state)
    assert (node.raft.epoch, node.raft.vote) == (4, None)
    assert SingleNode(state=PersistentState(epoch=1, vote=B, entries=state.entries[:1])).raft.vote == B


def test_leader_is_announced_once_per_epoch() -> None:
    node = SingleNode()
    node.append(B, 2, (1, 1), Entry(2, 2))
    assert node.emitted(messages.LeaderKnown) == [messages.LeaderKnown(2, B)]
    node.append(B, 2, (2, 2))
    assert not node.emitted(messages.LeaderKnown)
    node.append(B, 3, (2, 2))
    assert node.emitted(messages.LeaderKnown) == [messages.LeaderKnown(3, B)]


def test_response_waits_until_epoch_is_durable() -> None:
    node = SingleNode()
    node.step(AppendRequest(B, A, 2, 1, 1, (), 0, 0), durable=False)
    assert not node.sent(AppendResponse)
    assert [e.message.match for e in node.persist() if isinstance(e, messages.Send)] == [1]


# --- Followers ---


TRIO = Membership((A, B, C))


def follower(*entries: Entry, epoch: int = 2, **config: int) -> SingleNode:
    """Returns a follower whose log has these entries after the initial membership."""
    return SingleNode(state=PersistentState(epoch=epoch, entries=[*first_entries(TRIO), *entries]), **config)


def test_entries_are_acknowledged_when_durable() -> None:
    node = follower()
    node.step(AppendRequest(B, A, 2, 1, 1, (Entry(2, 2), Entry(3, 2)), 1, 5), durable=False)
    assert node.emitted(messages.Append)[0].entries == (Entry(2, 2), Entry(3, 2)) and not node.sent(AppendResponse)
    node.persist()
    assert node.sent(AppendResponse) == [AppendResponse(A, B, 2, 3, 5)]
    node.append(B, 2, (1, 1), Entry(2, 2), Entry(3, 2))
    assert node.sent(AppendResponse) == [AppendResponse(A, B, 2, 3, 0)] and not node.emitted(messages.Append)


def test_heartbeat_acknowledges_only_durable_entries() -> None:
    node = follower()
    node.step(AppendRequest(B, A, 2, 1, 1, (Entry(2, 2),), 1, 0), durable=False)
    node.step(AppendRequest(B, A, 2, 2, 2, (), 1, 0), durable=False)
    assert [response.match for response in node.sent(AppendResponse)] == [1]


def test_mismatch_is_rejected_with_hint() -> None:
    node = follower(Entry(2, 2), Entry(3, 4), Entry(4, 4), epoch=5)
    node.append(B, 5, (9, 5))
    assert node.sent(AppendResponse) == [AppendResponse(A, B, 5, 0, 0, True, 9, 4, 4)]
    node.append(B, 5, (4, 3))
    assert node.sent(AppendResponse) == [AppendResponse(A, B, 5, 0, 0, True, 4, 2, 2)]


def test_conflicting_entries_are_replaced() -> None:
    node = follower(Entry(2, 2), Entry(3, 2), Entry(4, 2))
    node.append(B, 3, (1, 1), Entry(2, 2), Entry(3, 3))
    assert [e.end for e in node.emitted(messages.Truncate)] == [2] and node.emitted(messages.Append)[0].entries == (
        Entry(3, 3),
    )
    assert [response.match for response in node.sent(AppendResponse)] == [3] and node.raft.log.end == 3


def test_short_append_truncates_nothing() -> None:
    node = follower(Entry(2, 2), Entry(3, 2), Entry(4, 2))
    node.append(B, 2, (1, 1), Entry(2, 2))
    assert node.raft.log.end == 4 and [response.match for response in node.sent(AppendResponse)] == [2]


def test_follower_commits_only_matched_entries() -> None:
    node = follower(Entry(2, 2), Entry(3, 2))
    node.append(B, 3, (2, 2), commit=9)
    assert node.raft.commit == 2 and [e.index for e in node.emitted(messages.Apply)[0].entries] == [1, 2]
    node.append(B, 3, (1, 1), Entry(2, 2), commit=1)
    assert node.raft.commit == 2 and [response.match for response in node.sent(AppendResponse)] == [2]
    node.append(B, 3, (0, 0), *first_entries(TRIO), Entry(2, 2), Entry(3, 3), commit=3)
    assert node.raft.commit == 3 and node.raft.log.epoch_at(3) == 3


def test_follower_ignores_responses() -> None:
    node = follower()
    node.step(AppendResponse(B, A, 2, 9, 0))
    node.step(VoteResponse(B, A, 2, True))
    assert node.effects == []


def chunk(offset: int, data: bytes, index: int = 9, total: int = 6, epoch: int = 3) -> SnapshotRequest:
    """Returns a chunk of the leader's snapshot."""
    return SnapshotRequest(B, A, 3, index, epoch, Membership((A, B)), offset, total, data, 0)


def test_snapshot_replaces_log_and_state() -> None:
    node = follower(Entry(2, 2))
    node.step(chunk(0, b"abc"))
    assert node.sent(SnapshotResponse) == [SnapshotResponse(A, B, 3, 9, 3, 0)]
    node.step(chunk(0, b"abc"))
    node.step(chunk(4, b"zz"))
    assert node.sent(SnapshotResponse) == [SnapshotResponse(A, B, 3, 9, 3, 0)]
    node.step(chunk(3, b"def"), durable=False)
    snapshot = RaftSnapshot(9, 3, Membership((A, B)), b"abcdef")
    assert node.emitted(messages.Restore) == [messages.Restore(snapshot)] and not node.sent(AppendResponse)
    assert (node.raft.commit, node.raft.log.end, node.raft.log.membership) == (9, 9, snapshot.membership)
    node.persist()
    assert node.emitted(messages.InstallSnapshot)[0].snapshot == snapshot and [
        r.match for r in node.sent(AppendResponse)
    ] == [9]
    node.step(chunk(0, b"abc"))
    assert [r.match for r in node.sent(AppendResponse)] == [9] and node.raft.incoming_snapshot is None


def test_snapshot_of_known_prefix_keeps_log() -> None:
    """The log may have later entries that were already acknowledged."""
    node = follower(Entry(2, 3), Entry(3, 3), epoch=3)
    node.step(chunk(0, b"abc", index=2))
    assert (node.raft.commit, node.raft.log.end) == (2, 3) and not node.emitted(messages.InstallSnapshot)
    assert [r.match for r in node.sent(AppendResponse)] == [2]


def test_newer_snapshot_restarts_transfer_and_oversized_one_is_ignored() -> None:
    node = follower(snapshot_bytes_max=10)
    node.step(chunk(0, b"abc"))
    node.step(chunk(0, b"xyz", index=12))
    assert node.sent(SnapshotResponse) == [SnapshotResponse(A, B, 3, 12, 3, 0)]
    node.step(chunk(0, b"x", index=20, total=11))
    assert node.effects == []
    node.step(chunk(3, b"1234", index=12))
    assert node.sent(SnapshotResponse) == [SnapshotResponse(A, B, 3, 12, 3, 0)]


def test_new_epoch_discards_partial_snapshot() -> None:
    node = follower()
    node.step(chunk(0, b"abc"))
    node.request_vote(C, 4, (9, 9), forced=True)
    assert node.raft.incoming_snapshot is None


def test_snapshot_chunks_of_different_leaders_are_not_mixed() -> None:
    node = follower()
    node.step(chunk(0, b"abc"))
    node.wait(1_000)
    node.step(VoteResponse(B, A, 4, True, pre=True))
    assert node.raft.epoch == 4
    node.step(SnapshotRequest(C, A, 4, 9, 3, Membership((A, B)), 0, 6, b"cba", 0))
    node.step(SnapshotRequest(C, A, 4, 9, 3, Membership((A, B)), 3, 6, b"fed", 0))
    assert [restored.snapshot.data for restored in node.emitted(messages.Restore)] == [b"cbafed"]


def test_interrupted_snapshot_install_is_completed_at_start() -> None:
    snapshot = RaftSnapshot(9, 3, TRIO, b"state")
    node = SingleNode(state=PersistentState(3, None, snapshot, entries=[*first_entries(TRIO), Entry(2, 2)]))
    node.step(messages.Tick())
    assert node.effects == [messages.Restore(snapshot), messages.InstallSnapshot(1, snapshot)]
    assert (node.raft.log.end, node.raft.commit) == (9, 9)


def test_log_is_compacted_after_snapshot_is_durable() -> None:
    node = follower(snapshot_after_entries=4, kept_entries=1)
    node.append(B, 2, (1, 1), *(Entry(i, 2) for i in range(2, 6)), commit=4)
    assert node.emitted(messages.TakeSnapshot) == [messages.TakeSnapshot(4)]
    node.append(B, 2, (5, 2), commit=5)
    assert not node.emitted(messages.TakeSnapshot)
    node.step(messages.SnapshotTaken(4, b"state"), durable=False)
    assert node.emitted(messages.SaveSnapshot)[0].snapshot == RaftSnapshot(4, 2, TRIO, b"state") and not node.emitted(
        messages.Compact
    )
    node.persist()
    assert [(e.index, e.epoch) for e in node.emitted(messages.Compact)] == [(3, 2)] and node.raft.log.base_index == 3
    node.step(messages.SnapshotTaken(4, b"state"))
    assert node.effects == []


def test_log_size_triggers_snapshot() -> None:
    node = follower(snapshot_after_bytes=6, kept_entries=5)
    node.append(B, 2, (1, 1), Entry(2, 2, 0, b"0123456789"), commit=2)
    assert node.emitted(messages.TakeSnapshot)
    node.step(messages.SnapshotTaken(2, b"state"))
    assert node.emitted(messages.SaveSnapshot) and not node.emitted(messages.Compact)


def test_installed_snapshot_supersedes_pending_local_one() -> None:
    node = follower(snapshot_after_entries=2)
    node.append(B, 2, (1, 1), Entry(2, 2), commit=2)
    node.step(chunk(0, b"abcdef"))
    node.step(messages.SnapshotTaken(2, b"state"))
    assert node.effects == [] and node.raft.log.snapshot.index == 9


# --- Leaders ---


def test_only_active_leader_accepts_requests() -> None:
    node = SingleNode()
    for event in (
        messages.Propose(1, b"x"),
        messages.Read(2),
        messages.ChangeMembership(3, messages.MembershipAction.REMOVE, C),
    ):
        node.step(event)
        assert node.effects == [messages.Dropped(event.token, ANY)]
    node.wait(1_000)
    node.step(VoteResponse(B, A, 2, True, pre=True))
    node.step(VoteResponse(B, A, 2, True))
    assert node.raft.role.name == "leader"
    node.step(messages.Propose(5, b"x"))
    assert node.effects == [messages.Dropped(5, ANY)]


@pytest.mark.parametrize(
    ("config", "payload"),
    [
        ({"entry_bytes_max": 3}, b"long"),
        ({"uncommitted_entries_max": 1}, b"x"),
        ({"uncommitted_bytes_max": 7}, b"four"),
    ],
)
def test_proposals_are_bounded(config: dict[str, int], payload: bytes) -> None:
    node = SingleNode(**config).elect()
    node.step(messages.Propose(1, payload))
    node.step(messages.Propose(2, payload))
    assert node.effects == [messages.Dropped(2, ANY)]
    node.ack(B)
    node.step(messages.Propose(3, b"x"))
    assert not node.emitted(messages.Dropped)


def test_commit_requires_durable_majority() -> None:
    node = SingleNode().elect()
    node.step(messages.Propose(7, b"x"), durable=False)
    node.step(AppendResponse(B, A, 2, 3, 0), durable=False)
    assert not node.emitted(messages.Committed)
    node.persist()
    assert node.emitted(messages.Committed) == [messages.Committed(7, 3)]
    node.step(messages.Propose(8, b"y"), durable=False)
    node.step(AppendResponse(B, A, 2, 4, 0), durable=False)
    node.step(AppendResponse(C, A, 2, 4, 0), durable=False)
    assert node.emitted(messages.Committed) == [messages.Committed(8, 4)]


def test_entries_of_earlier_epochs_are_not_committed_by_counting() -> None:
    """Figure 8 of the Raft paper."""
    entries = [*first_entries(TRIO), Entry(2, 2), Entry(3, 2)]
    node = SingleNode(state=PersistentState(epoch=3, entries=entries))
    node.wait(1_000)
    node.step(VoteResponse(B, A, 4, True, pre=True))
    node.step(VoteResponse(B, A, 4, True))
    node.ack(B, match=3)
    assert node.raft.commit == 0 and not node.emitted(messages.Apply)
    node.ack(B, match=4)
    assert [e.index for e in node.emitted(messages.Apply)[0].entries] == [1, 2, 3, 4] and node.raft.is_active


def test_inflight_appends_are_bounded() -> None:
    node = SingleNode(inflight_max=2).elect(B, C)
    for token in range(5):
        node.step(messages.Propose(token, b"x"))
    assert len(node.raft.role.peers[B].inflight) == 2
    node.ack(B, match=3)
    assert [[e.index for e in r.entries] for r in node.sent(AppendRequest) if r.to == B] == [[5, 6, 7]]


def test_leader_ignores_non_members_and_unexpected_responses() -> None:
    node = SingleNode().elect()
    node.step(AppendResponse(D, A, 2, 99, 0))
    node.step(VoteResponse(C, A, 2, True))
    node.step(SnapshotResponse(B, A, 2, 5, 5, 0))
    assert node.effects == [] and node.raft.commit == 2


def test_membership_change_requires_responsive_majority() -> None:
    node = SingleNode().elect()
    node.step(messages.ChangeMembership(1, messages.MembershipAction.REMOVE, B))
    assert node.effects == [messages.Dropped(1, ANY)]
    node.step(messages.ChangeMembership(2, messages.MembershipAction.REMOVE, C))
    assert node.raft.log.membership == Membership((A, B))
    node.step(messages.ChangeMembership(3, messages.MembershipAction.ADD_LEARNER, D))
    assert node.effects == [messages.Dropped(3, ANY)]
    node.ack(B)
    assert node.emitted(messages.Committed) == [messages.Committed(2, 3)]
    node.step(messages.ChangeMembership(4, messages.MembershipAction.REMOVE, C))
    assert node.effects == [messages.Dropped(4, ANY)]


def test_learner_is_promoted_after_catching_up() -> None:
    node = SingleNode((A, B)).elect()
    node.step(messages.ChangeMembership(1, messages.MembershipAction.ADD_LEARNER, D))
    node.ack(B)
    node.step(messages.ChangeMembership(2, messages.MembershipAction.PROMOTE, D))
    assert node.effects == [messages.Dropped(2, ANY)]
    node.ack(D)
    assert [p.caught_up for p in node.raft.status().peers] == [True, True]
    node.step(messages.ChangeMembership(3, messages.MembershipAction.PROMOTE, D))
    node.ack(B)
    node.ack(D)
    assert node.raft.log.membership == Membership((A, B, D)) and node.raft.commit == 4


def test_follower_restored_from_backup_is_replicated_again() -> None:
    node = SingleNode().elect()
    for token in range(5):
        node.step(messages.Propose(token, b"x"))
    node.ack(B)
    end = node.raft.log.end
    node.step(AppendResponse(B, A, 2, 0, 0, True, end, 1, 1))
    assert [(r.prev_index, len(r.entries)) for r in node.sent(AppendRequest)] == [(1, end - 1)]
    node.ack(B)
    node.step(messages.Propose(9, b"y"))
    node.ack(B)
    assert node.emitted(messages.Committed) == [messages.Committed(9, end + 1)]


def test_removed_leader_leads_until_removal_is_committed() -> None:
    node = SingleNode().elect(B, C)
    node.step(messages.ChangeMembership(1, messages.MembershipAction.REMOVE, A))
    node.ack(B)
    assert node.raft.is_active
    node.ack(C)
    assert node.emitted(messages.Committed) == [messages.Committed(1, 3)]
    assert node.emitted(messages.StepDown) == [messages.StepDown(2, ANY)]
    assert [request.to for request in node.sent(TimeoutNowRequest)] == [B]
    assert node.raft.next_deadline_ms() is None


def test_leader_without_majority_steps_down() -> None:
    node = SingleNode().elect()
    node.step(messages.Propose(1, b"x"))
    node.step(messages.Read(2))
    for _ in range(4):
        node.wait(200)
        assert node.raft.is_active
    node.wait(200)
    assert node.effects[:3] == [
        messages.Dropped(1, ANY, unknown=True),
        messages.Dropped(2, ANY),
        messages.StepDown(2, ANY),
    ]
    assert node.raft.status().role == "follower"


def test_paused_leader_steps_down_before_handling_request() -> None:
    node = SingleNode().elect()
    node.now_ms += 5_000
    node.step(messages.Propose(1, b"x"))
    assert node.emitted(messages.Dropped) == [messages.Dropped(1, ANY)] and node.raft.log.end == 2


def test_followers_commit_without_leaders_disk() -> None:
    node = SingleNode(uncommitted_entries_max=1).elect(B, C)
    node.step(messages.Propose(1, b"x"), durable=False)
    for peer in (B, C):
        node.step(AppendResponse(peer, A, 2, 3, 0), durable=False)
    assert node.raft.commit == 3
    node.step(messages.Propose(2, b"y"), durable=False)
    assert node.effects == [messages.Dropped(2, ANY)]


def test_read_requires_responses_to_its_own_round() -> None:
    node = SingleNode().elect(B, C)
    node.step(messages.Read(1))
    assert [r.round for r in node.sent(AppendRequest)] == [1, 1]
    node.step(messages.Read(2))
    assert node.effects == []
    node.ack(B, round_=0)
    assert node.effects == []
    node.ack(C, round_=1)
    assert node.effects[0] == messages.ReadReady(1, 2) and [r.round for r in node.sent(AppendRequest)] == [2, 2]
    node.ack(C, round_=2)
    assert node.effects == [messages.ReadReady(2, 2)]


def with_snapshot() -> SingleNode:
    """Returns a leader whose log has been compacted up to index 2."""
    state = PersistentState(3, A, RaftSnapshot(2, 3, TRIO, b"0123456789"), 2, 3, [Entry(3, 3), Entry(4, 3)])
    node = SingleNode(state=state, snapshot_chunk_bytes=4)
    assert node.step(messages.Tick()) == [messages.Restore(state.snapshot)]
    return node.elect()


def test_lagging_follower_receives_snapshot_in_chunks() -> None:
    node = with_snapshot()
    node.step(AppendResponse(C, A, 4, 0, 0, True, 4, 0, 0))
    assert [(r.offset, r.data, r.total) for r in node.sent(SnapshotRequest)] == [(0, b"0123", 10)]
    node.step(SnapshotResponse(C, A, 4, 2, 4, 0))
    assert [(r.offset, r.data) for r in node.sent(SnapshotRequest)] == [(4, b"4567")]
    node.step(SnapshotResponse(C, A, 4, 2, 4, 0))
    assert node.effects == []
    node.step(messages.Read(1))
    assert [(r.to, r.prev_index) for r in node.sent(AppendRequest)] == [(B, 5), (C, 2)]
    node.ack(C, match=0, round_=1)
    assert node.emitted(messages.ReadReady)
    node.wait(200)
    assert not node.sent(SnapshotRequest)
    node.ack(B)
    node.wait(200)
    assert [(r.to, r.offset) for r in node.sent(SnapshotRequest)] == [(C, 4)]
    node.step(SnapshotResponse(C, A, 4, 2, 0, 0))
    assert [r.offset for r in node.sent(SnapshotRequest)] == [0]
    node.ack(C, match=2)
    assert [[e.index for e in r.entries] for r in node.sent(AppendRequest)] == [[3, 4, 5]]


def test_follower_receives_snapshot_after_compaction() -> None:
    node = SingleNode(snapshot_after_entries=4, kept_entries=0).elect()
    node.ack(C)
    for token in range(3):
        node.step(messages.Propose(token, b"x"))
        node.ack(B)
    assert node.raft.snapshot_requested
    node.step(messages.SnapshotTaken(node.raft.commit, b"state"))
    assert node.emitted(messages.SaveSnapshot) and node.emitted(messages.Compact)
    node.raft.role.peers[C].next = node.raft.log.base_index
    node.wait(200)
    assert [r.to for r in node.sent(SnapshotRequest)] == [C]
