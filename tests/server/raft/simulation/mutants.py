"""Bugs that the Raft simulation must catch. Each replaces one method."""

from __future__ import annotations

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.raft.log import RaftLog
from rayqueue.server.raft.messages import AnyMessage, AppendResponse, Entry, Read, ReadReady, VoteRequest
from rayqueue.server.raft.raft import CandidateRole, FollowerRole, LeaderRole, RaftNode, WriteTracker
from tests.simulation.framework import Mutants

_on_vote_request = RaftNode._on_vote_request
_send_after_writes = RaftNode.send_after_writes
_handle_other_epoch = RaftNode._handle_other_epoch
_start_candidate = CandidateRole.start
_extend = WriteTracker.extend


def vote_without_persisting(self: RaftNode, request: VoteRequest) -> None:
    if not request.pre and self.vote is None and self.log.is_up_to_date(request.last_index, request.last_epoch):
        self.vote = request.sender
    _on_vote_request(self, request)


def acknowledge_before_fsync(self: RaftNode, message: AnyMessage) -> None:
    if isinstance(message, AppendResponse):
        self.send(message)
    else:
        _send_after_writes(self, message)


def keep_conflicting_entries(self: FollowerRole, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    return entries[max(0, self._node.log.end + 1 - entries[0].index) :] if entries else ()


def read_without_majority(self: LeaderRole, event: Read) -> None:
    self._node.emit(ReadReady(event.token, self._node.commit))


def ignore_directory_id(self: RaftNode, message: AnyMessage) -> bool:
    if message.to.coordinator_id != self.me.coordinator_id:
        return False
    self.me = message.to
    return True


def accept_old_epochs(self: RaftNode, message: AnyMessage) -> bool:
    return message.epoch < self.epoch or _handle_other_epoch(self, message)


def request_votes_before_fsync(self: CandidateRole) -> None:
    _start_candidate(self)
    if not self.pre:
        self._request_votes(self._node.epoch)


def count_unsynced_entries(self: WriteTracker, write: int, end: int) -> None:
    _extend(self, write, end)
    self.durable_end = end


def only_current_voters_campaign(self: RaftLog, me: Voter, commit: int) -> bool:
    return me in self.membership.voters


MUTANTS: Mutants = {
    "vote-without-persisting": (RaftNode, "_on_vote_request", vote_without_persisting),
    "ack-before-fsync": (RaftNode, "send_after_writes", acknowledge_before_fsync),
    "commit-old-epochs-by-counting": (LeaderRole, "_can_commit", lambda self, index: True),
    "no-truncation": (FollowerRole, "_truncate_conflicts", keep_conflicting_entries),
    "concurrent-membership-changes": (LeaderRole, "_has_pending_change", lambda self: False),
    "read-without-majority": (LeaderRole, "_read", read_without_majority),
    "lost-disk-votes": (RaftNode, "_is_addressee", ignore_directory_id),
    "no-epoch-check": (RaftNode, "_handle_other_epoch", accept_old_epochs),
    "request-votes-before-fsync": (CandidateRole, "start", request_votes_before_fsync),
    "count-unsynced-entries": (WriteTracker, "extend", count_unsynced_entries),
    "removed-leader-does-not-campaign": (RaftLog, "can_campaign", only_current_voters_campaign),
    "vote-for-shorter-log": (RaftLog, "is_up_to_date", lambda self, index, epoch: True),
}

# Only about one schedule in a hundred finds these. The scenario `removed-leader.txt` covers this one directly.
RARE = ("removed-leader-does-not-campaign",)
