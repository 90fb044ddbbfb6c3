"""The Raft state machine of one node of the metadata quorum.

`RaftNode.step` takes an event and returns effects. It does no I/O and reads no clock, so the simulator runs the same
code as the coordinator. The leader is the active coordinator. The node changes its role as follows:

    from           to             cause
    follower       pre-candidate  The election timeout expired, or the connection to the leader closed.
    follower       candidate      The leader sent `TimeoutNowRequest`.
    pre-candidate  candidate      A majority granted the pre-vote.
    pre-candidate  pre-candidate  The election timeout expired.
    candidate      pre-candidate  The election timeout expired.
    candidate      leader         A majority granted the vote.
    any            follower       The node saw a higher epoch or another leader, lost its majority, or was removed.

A *learner* is a follower that is not a voter, and it never campaigns. It still responds to vote requests, because it
may have been promoted by entries that it has not received yet. A candidate counts only the voters in its own log.

The node updates its memory immediately, but it sends a vote or an acknowledgement only after the caller has reported
the underlying write as `Persisted`. After a disk error, the caller must discard the node and load a new one.

The files in `tests/server/raft/scenarios/raft` show the protocol message by message.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, get_args

import msgspec

from rayqueue.common.metadata.voter import Voter
from rayqueue.errors import ConfigError
from rayqueue.server.raft.log import RaftLog
from rayqueue.server.raft.messages import (
    LEADER_CHANGE,
    MEMBERSHIP,
    RECORDS,
    AnyMessage,
    Append,
    AppendRequest,
    AppendResponse,
    Apply,
    BecomeActive,
    ChangeMembership,
    Committed,
    Compact,
    Dropped,
    Effect,
    Entry,
    Event,
    InstallSnapshot,
    LeaderKnown,
    Membership,
    MembershipAction,
    PeerLost,
    Persisted,
    PersistentState,
    PersistVote,
    Propose,
    RaftSnapshot,
    Read,
    ReadReady,
    Restore,
    SaveSnapshot,
    Send,
    SnapshotRequest,
    SnapshotResponse,
    SnapshotTaken,
    StepDown,
    TakeSnapshot,
    Tick,
    TimeoutNowRequest,
    Truncate,
    VoteRequest,
    VoteResponse,
    encode,
)


@dataclass(frozen=True)
class RaftConfig:
    """The timeouts and limits of a node. All nodes should use the same values.

    Attributes:
        election_timeout_ms_min: The lower bound of the random election timeout. A node that received a message from
            the leader within this time does not vote for another candidate.
        election_timeout_ms_max: The upper bound. A leader steps down if no majority responds within this time.
        heartbeat_interval_ms: The time between the leader's heartbeats.
        voters_max: The maximum number of voters.
        learners_max: The maximum number of learners.
        entry_bytes_max: The maximum size of a proposal.
        append_entries_max: The maximum number of entries in an `AppendRequest`.
        append_bytes_max: The maximum payload size of an `AppendRequest` with more than one entry.
        inflight_max: The maximum number of unacknowledged `AppendRequest`s per follower.
        uncommitted_entries_max: The number of uncommitted entries at which the leader rejects proposals.
        uncommitted_bytes_max: The same limit in bytes.
        reads_max: The maximum number of pending linearizable reads.
        deferred_messages_max: The maximum number of messages that wait for the disk. The oldest are dropped.
        snapshot_after_entries: The number of entries after which the node takes a new snapshot.
        snapshot_after_bytes: The same threshold in bytes.
        kept_entries: The number of entries kept before a snapshot, for followers that lag slightly.
        snapshot_chunk_bytes: The payload size of a `SnapshotRequest`.
        snapshot_bytes_max: The maximum size of a snapshot that a follower accepts.
    """

    election_timeout_ms_min: int = 600
    election_timeout_ms_max: int = 1_000
    heartbeat_interval_ms: int = 200
    voters_max: int = 5
    learners_max: int = 5
    entry_bytes_max: int = 8 * 1024 * 1024
    append_entries_max: int = 1_024
    append_bytes_max: int = 1024 * 1024
    inflight_max: int = 8
    uncommitted_entries_max: int = 4_096
    uncommitted_bytes_max: int = 64 * 1024 * 1024
    reads_max: int = 4_096
    deferred_messages_max: int = 256
    snapshot_after_entries: int = 10_000
    snapshot_after_bytes: int = 16 * 1024 * 1024
    kept_entries: int = 1_000
    snapshot_chunk_bytes: int = 256 * 1024
    snapshot_bytes_max: int = 1024 * 1024 * 1024

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            minimum = 0 if name == "kept_entries" else 1
            if value < minimum:
                raise ConfigError(f"{name} must be at least {minimum}, not {value}.")
        if not self.heartbeat_interval_ms < self.election_timeout_ms_min < self.election_timeout_ms_max:
            raise ConfigError(
                f"The heartbeat interval ({self.heartbeat_interval_ms} ms), the minimum election timeout "
                f"({self.election_timeout_ms_min} ms) and the maximum election timeout "
                f"({self.election_timeout_ms_max} ms) must be in increasing order."
            )


class PeerStatus(msgspec.Struct, frozen=True):
    """The leader's view of another member.

    Attributes:
        match: The index up to which the member's log is durable and equal to the leader's.
        idle_ms: The time since its last response.
        caught_up: Whether it can be promoted to a voter.
    """

    voter: Voter
    match: int
    idle_ms: int
    caught_up: bool


class QuorumStatus(msgspec.Struct, frozen=True):
    """One node's view of the quorum. `peers` is empty unless the node is the leader."""

    me: Voter
    role: str
    epoch: int
    leader: Voter | None
    membership: Membership
    commit: int
    end: int
    peers: list[PeerStatus]

    def unresponsive_voters(self, at_least_ms: int) -> list[str]:
        """Returns a problem description for each voter that has not responded for `at_least_ms`."""
        return [
            f"coordinator {peer.voter.coordinator_id} has not responded for {peer.idle_ms // 1000} s"
            for peer in self.peers
            if peer.idle_ms >= at_least_ms and peer.voter in self.membership.voters
        ]

    def lagging_voters(self, unresponsive_ms: int) -> list[tuple[int, str, bool]]:
        """Returns the id, a description and whether it is down, for each voter that is down or catching up."""
        lagging = []
        for peer in self.peers:
            number = peer.voter.coordinator_id
            if peer.voter not in self.membership.voters:
                continue
            if peer.idle_ms >= unresponsive_ms:
                lagging.append((number, f"coordinator {number} is not responding", True))
            elif not peer.caught_up:
                lagging.append((number, f"coordinator {number} is catching up", False))
        return lagging


class RaftNode:
    """One member of the quorum.

    This class has the state and the rules that all roles share: epochs, votes, commits and snapshots. `FollowerRole`,
    `CandidateRole` and `LeaderRole` have the rest.

    Args:
        me: The identity of this node.
        state: The contents of its disk.
        config: The timeouts and limits.
        random: The source of election timeouts.
        now_ms: The current monotonic time.

    Attributes:
        epoch: The highest known epoch. It never decreases, and it is at least the epoch of the last entry.
        vote: The candidate that this node voted for in `epoch`.
        leader: The leader of `epoch`, if it is known.
        leader_contact_ms: The time of the last message from the leader.
        commit: The commit index. All entries up to it have been emitted in `Apply` or `Restore`.
        role: The current role.
        incoming_snapshot: The part of the leader's snapshot that has arrived.
        snapshot_requested: Whether a local snapshot has been requested and is not yet durable.
    """

    def __init__(self, me: Voter, state: PersistentState, config: RaftConfig, random: Random, now_ms: int) -> None:
        self.me = me
        self.config = config
        self.random = random
        self.now_ms = now_ms
        self.log = RaftLog(state)
        # Entries can reach the disk before their epoch does. The node has not sent a vote in that epoch then.
        self.epoch = max(state.epoch, self.log.last_epoch)
        self.vote = state.vote if state.epoch == self.epoch else None
        self.writes = WriteTracker(self.log.end, config.deferred_messages_max)
        self.leader: Voter | None = None
        self.leader_contact_ms = now_ms
        self.commit = self.log.snapshot.index
        self.incoming_snapshot: IncomingSnapshot | None = None
        self.snapshot_requested = False
        self.role: FollowerRole | CandidateRole | LeaderRole = FollowerRole(self)
        self._announced_leader: tuple[int, Voter | None] = (0, None)
        self._snapshot_write: tuple[int, int] | None = None  # The write number and index of a pending `SaveSnapshot`.
        self._validated_membership: Membership | None = None
        # The first call of `step` returns these effects.
        self._effects: list[Effect] = [Restore(self.log.snapshot)] if self.commit else []
        if self.log.is_stale:
            self._effects.append(InstallSnapshot(self.writes.next_write(), self.log.snapshot))
        self._handlers: dict[type, Callable[[Any], None]] = {
            Persisted: self._on_persisted,
            SnapshotTaken: self._on_snapshot_taken,
            PeerLost: self._on_peer_lost,
            Tick: lambda event: None,
            **dict.fromkeys((Propose, Read, ChangeMembership), self._on_request),
            **dict.fromkeys(get_args(AnyMessage), self._on_message),
        }

    def step(self, event: Event, now_ms: int) -> list[Effect]:
        """Handles one event and returns the effects, which the caller must perform in order."""
        self.now_ms = max(self.now_ms, now_ms)
        effects = self._effects
        self._handlers[type(event)](event)
        self._check_timeout()
        self._effects = []
        return effects

    def next_deadline_ms(self) -> int | None:
        """Returns the time at which the caller must deliver `Tick`, or `None` if no timer is running."""
        return self.role.deadline_ms

    def keep_alive(self, busy_ms: int, now_ms: int) -> list[AnyMessage]:
        """Returns the heartbeats of a node that has been too busy to receive messages for the last `busy_ms`.

        That time does not count against its peers. The messages refer to no entry, commit or read round, so they may
        overtake the effects of earlier steps.
        """
        self.now_ms = max(self.now_ms, now_ms)
        return [] if isinstance(self.role, CandidateRole) else self.role.keep_alive(busy_ms)

    @property
    def is_active(self) -> bool:
        """Whether this node is the leader and has committed an entry of its epoch."""
        return isinstance(self.role, LeaderRole) and self.role.active

    @property
    def can_campaign(self) -> bool:
        """Whether this node may start an election."""
        return self.log.can_campaign(self.me, self.commit)

    def status(self) -> QuorumStatus:
        """Returns this node's view of the quorum."""
        role = self.role
        peers = []
        if isinstance(role, LeaderRole):
            peers = [
                PeerStatus(voter, peer.match, self.now_ms - peer.contact_ms, role.is_caught_up(peer))
                for voter, peer in role.peers.items()
            ]
        return QuorumStatus(
            self.me, role.name, self.epoch, self.leader, self.log.membership, self.commit, self.log.end, peers
        )

    # --- Events ---

    def _check_timeout(self) -> None:
        deadline = self.role.deadline_ms
        if deadline is not None and deadline <= self.now_ms:
            self.role.on_timeout()

    def _on_message(self, message: AnyMessage) -> None:
        if not self._is_addressee(message):
            return
        if message.epoch != self.epoch and not self._handle_other_epoch(message):
            return
        if isinstance(message, VoteRequest):
            self._on_vote_request(message)
        else:
            self.role.on_message(message)

    def _is_addressee(self, message: AnyMessage) -> bool:
        # The message may be meant for an earlier directory of this coordinator, whose votes and entries are lost.
        return message.to == self.me

    def _handle_other_epoch(self, message: AnyMessage) -> bool:
        """Handles the epoch of a message from another epoch. Returns whether to process the message."""
        if message.epoch < self.epoch:
            # The rejection carries the current epoch, which makes the sender step down. Old responses are dropped.
            if isinstance(message, VoteRequest):
                self.send_after_epoch(VoteResponse(self.me, message.sender, self.epoch, False, message.pre))
            elif isinstance(message, AppendRequest | SnapshotRequest):
                self.send_after_epoch(AppendResponse(self.me, message.sender, self.epoch, 0, 0, rejected=True))
            return False
        if isinstance(message, VoteRequest | VoteResponse) and message.pre:
            # A pre-vote request and a granted pre-vote carry an epoch that has not started.
            if isinstance(message, VoteRequest) or message.granted:
                return True
        elif isinstance(message, VoteRequest) and not message.forced and self._has_live_leader():
            # A removed or partitioned node must not depose a working leader.
            return False
        leader = message.sender if isinstance(message, AppendRequest | SnapshotRequest) else None
        self.persist_vote(message.epoch, None)
        self.become_follower(leader, f"coordinator {message.sender.coordinator_id} is in epoch {message.epoch}")
        return True

    def _on_vote_request(self, request: VoteRequest) -> None:
        up_to_date = self.log.is_up_to_date(request.last_index, request.last_epoch)
        if request.pre:
            granted = up_to_date and request.epoch > self.epoch and not self._has_live_leader()
            epoch = request.epoch if granted else self.epoch
            self.send_after_epoch(VoteResponse(self.me, request.sender, epoch, granted, pre=True))
            return
        granted = up_to_date and self.vote in (None, request.sender)
        if granted:
            assert not isinstance(self.role, LeaderRole), "A leader has already voted for itself."
            if self.vote is None:
                self.persist_vote(self.epoch, request.sender)
            self.role.reset_election_timer()
        self.send_after_writes(VoteResponse(self.me, request.sender, self.epoch, granted))

    def _has_live_leader(self) -> bool:
        if isinstance(self.role, LeaderRole):
            return True
        return self.leader is not None and self.now_ms - self.leader_contact_ms < self.config.election_timeout_ms_min

    def _on_persisted(self, event: Persisted) -> None:
        for message in self.writes.complete(event.write):
            if message.epoch == self.epoch:
                self.send(message)
        self._compact_after_snapshot()
        if not isinstance(self.role, FollowerRole):
            self.role.on_persisted()

    def _on_request(self, event: Propose | Read | ChangeMembership) -> None:
        # A leader whose process was paused may receive a request before any message from its successor. Checking the
        # timeout first makes it step down.
        self._check_timeout()
        if isinstance(self.role, LeaderRole):
            self.role.on_request(event)
        else:
            self.emit(Dropped(event.token, "this node is not the leader"))

    def _on_peer_lost(self, event: PeerLost) -> None:
        if isinstance(self.role, FollowerRole) and event.voter == self.leader:
            self.role.on_leader_disconnected()

    # --- Snapshots ---

    def _on_snapshot_taken(self, event: SnapshotTaken) -> None:
        if not self.snapshot_requested or event.index <= self.log.snapshot.index:
            return  # A newer snapshot from the leader has been installed in the meantime.
        epoch = self.log.epoch_at(event.index)
        assert epoch is not None and event.index <= self.commit
        snapshot = RaftSnapshot(event.index, epoch, self.log.membership_at(event.index), event.data)
        write = self.writes.next_write()
        self._snapshot_write = (write, event.index)
        self.log.save(snapshot)
        self.emit(SaveSnapshot(write, snapshot))

    def _compact_after_snapshot(self) -> None:
        """Compacts the log if the pending local snapshot has become durable."""
        if self._snapshot_write is None or self.writes.completed < self._snapshot_write[0]:
            return
        base = self._snapshot_write[1] - self.config.kept_entries
        self._snapshot_write = None
        self.snapshot_requested = False
        if base > self.log.base_index:
            self.log.compact(base)
            self.emit(Compact(self.writes.next_write(), base, self.log.base_epoch))

    def install_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Replaces the log and the application's state with the leader's snapshot."""
        # The disk has the old log until the write completes. Only its committed part still counts as durable.
        self.writes.truncate(self.commit)
        self.log.install(snapshot)
        write = self.writes.next_write()
        self.writes.extend(write, snapshot.index)
        self.emit(InstallSnapshot(write, snapshot))
        self.commit = snapshot.index
        self._snapshot_write = None
        self.snapshot_requested = False
        self.emit(Restore(snapshot))

    # --- Operations for the roles ---

    def emit(self, effect: Effect) -> None:
        """Adds an effect to the result of the current step."""
        self._effects.append(effect)

    def send(self, message: AnyMessage) -> None:
        """Sends a message that does not depend on a pending write."""
        self._effects.append(Send(message))

    def send_after_writes(self, message: AnyMessage) -> None:
        """Sends a message when all writes so far are durable. Votes and acknowledgements of new entries need this."""
        if self.writes.completed == self.writes.issued:
            self.send(message)
        else:
            self.writes.defer(message)

    def send_after_epoch(self, message: AnyMessage) -> None:
        """Sends a message when the current epoch is durable."""
        if self.writes.completed >= self.writes.vote_write:
            self.send(message)
        else:
            self.writes.defer(message)

    def persist_vote(self, epoch: int, vote: Voter | None) -> None:
        """Sets the epoch and the vote, and writes them to disk."""
        assert (epoch, self.vote) == (self.epoch, None) or epoch > self.epoch
        self.epoch = epoch
        self.vote = vote
        self.incoming_snapshot = None  # Another leader's snapshot at the same index may have different bytes.
        self.writes.vote_write = self.writes.next_write()
        self.emit(PersistVote(self.writes.vote_write, epoch, vote))

    def append(self, entries: tuple[Entry, ...]) -> None:
        """Appends entries to the log and writes them to disk."""
        self.log.append(entries)
        write = self.writes.next_write()
        self.writes.extend(write, self.log.end)
        self.emit(Append(write, entries))

    def advance_commit(self, commit: int) -> None:
        """Raises the commit index, applies the newly committed entries, and requests a snapshot if one is due."""
        if commit <= self.commit:
            return
        self.emit(Apply(self.log.between(self.commit + 1, commit)))
        self.commit = commit
        snapshot_due = (
            commit - self.log.snapshot.index >= self.config.snapshot_after_entries
            or self.log.bytes_after_snapshot >= self.config.snapshot_after_bytes
        )
        if snapshot_due and not self.snapshot_requested:
            self.snapshot_requested = True
            self.emit(TakeSnapshot(commit))

    def become_follower(self, leader: Voter | None, reason: str) -> None:
        """Becomes a follower in the current epoch. An active leader reports `reason` in `StepDown`."""
        if isinstance(self.role, LeaderRole):
            self.role.step_down(reason)
        self.set_leader(leader)
        self.role = FollowerRole(self)

    def become_candidate(self, pre: bool, forced: bool = False) -> None:
        """Starts a pre-vote or an election."""
        self.set_leader(None)
        self.role = CandidateRole(self, pre, forced)
        self.role.start()

    def become_leader(self) -> None:
        """Becomes the leader of the current epoch."""
        self.set_leader(self.me)
        self.role = LeaderRole(self)
        self.role.start()

    def set_leader(self, leader: Voter | None) -> None:
        """Records the leader, and emits `LeaderKnown` if the leader or its epoch has changed."""
        self.leader = leader
        announcement = (self.epoch if leader else 0, leader)
        if announcement != self._announced_leader:
            self._announced_leader = announcement
            self.emit(LeaderKnown(self.epoch, leader))

    def random_election_deadline_ms(self) -> int:
        """Returns the time at which an election timer that starts now expires."""
        config = self.config
        return self.now_ms + self.random.randint(config.election_timeout_ms_min, config.election_timeout_ms_max)

    def validate(self) -> None:
        """Asserts the invariants. Tests call this after every event."""
        self.log.validate()
        self.writes.validate(self.log.end)
        assert self.epoch >= self.log.last_epoch
        assert self.log.snapshot.index <= self.commit <= self.log.end
        membership = self.log.membership
        if membership is not self._validated_membership:
            self._validated_membership = membership
            assert len(membership.voters) <= self.config.voters_max
            assert len(membership.learners) <= self.config.learners_max
            assert not set(membership.voters) & set(membership.learners)
            assert len({voter.coordinator_id for voter in membership.voters}) == len(membership.voters)
        assert (self.leader == self.me) == isinstance(self.role, LeaderRole)
        self.role.validate()


class FollowerRole:
    """The role of a voter or learner that replicates the leader's log."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        is_only_voter = node.log.membership.voters == (node.me,)
        self._deadline_ms = node.now_ms if is_only_voter else node.random_election_deadline_ms()

    @property
    def name(self) -> str:
        """The name of the role."""
        return "follower" if self._node.can_campaign else "learner"

    @property
    def deadline_ms(self) -> int | None:
        """The time at which the election timer expires, or `None` for a learner."""
        return self._deadline_ms if self._node.can_campaign else None

    def reset_election_timer(self) -> None:
        """Restarts the election timer."""
        self._deadline_ms = self._node.random_election_deadline_ms()

    def on_timeout(self) -> None:
        """Starts a pre-vote."""
        self._node.become_candidate(pre=True)

    def keep_alive(self, busy_ms: int) -> list[AnyMessage]:
        """Extends the election timer, and returns an empty acknowledgement if the leader's epoch is durable."""
        node = self._node
        if node.leader is None or node.writes.completed < node.writes.vote_write:
            return []
        self._deadline_ms = min(self._deadline_ms + busy_ms, node.now_ms + node.config.election_timeout_ms_max)
        return [AppendResponse(node.me, node.leader, node.epoch, 0, 0)]

    def on_leader_disconnected(self) -> None:
        """Shortens the election timer. If the leader is alive, its next heartbeat resets the timer.

        The delay is random, because the voters would split the vote if they all campaigned immediately.
        """
        node = self._node
        node.leader_contact_ms = node.now_ms - node.config.election_timeout_ms_min
        delay_ms = node.random.randint(0, node.config.heartbeat_interval_ms)
        self._deadline_ms = min(self._deadline_ms, node.now_ms + delay_ms)

    def on_message(self, message: AnyMessage) -> None:
        """Handles a message of the current epoch."""
        node = self._node
        if isinstance(message, AppendRequest | SnapshotRequest):
            node.set_leader(message.sender)
            node.leader_contact_ms = node.now_ms
            self.reset_election_timer()
            if isinstance(message, AppendRequest):
                self._on_append(message)
            else:
                self._on_snapshot_chunk(message)
        elif isinstance(message, TimeoutNowRequest) and node.can_campaign:
            node.become_candidate(pre=False, forced=True)

    def _on_append(self, request: AppendRequest) -> None:
        node = self._node
        log = self._node.log
        prev = request.prev_index
        entries = request.entries
        end = prev + len(entries)
        if prev < node.commit:
            # Committed entries match every leader's log. They need no comparison, and may already be compacted.
            entries = entries[node.commit - prev :]
            end = max(end, node.commit)
        elif log.epoch_at(prev) != request.prev_epoch:
            hint = log.last_at_most(prev, request.prev_epoch)
            rejection = AppendResponse(node.me, request.sender, node.epoch, 0, request.round, True, prev, *hint)
            node.send_after_epoch(rejection)
            return
        new_entries = self._truncate_conflicts(entries)
        if new_entries:
            node.append(new_entries)
            node.send_after_writes(AppendResponse(node.me, request.sender, node.epoch, end, request.round))
        else:
            self._acknowledge_durable(request, end)
        node.advance_commit(min(request.commit, end))

    def _truncate_conflicts(self, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Truncates the log at the first entry that conflicts with `entries`. Returns the entries that it lacks."""
        node = self._node
        log = self._node.log
        for position, entry in enumerate(entries):
            if entry.index > log.end:
                return entries[position:]
            if log.epoch_at(entry.index) != entry.epoch:
                assert entry.index > node.commit
                log.truncate(entry.index - 1)
                node.writes.truncate(entry.index - 1)
                node.emit(Truncate(node.writes.next_write(), entry.index - 1))
                return entries[position:]
        return ()

    def _acknowledge_durable(self, request: AppendRequest | SnapshotRequest, end: int) -> None:
        """Acknowledges the entries up to `end` that are already durable."""
        node = self._node
        match = min(end, node.writes.durable_end)
        node.send_after_epoch(AppendResponse(node.me, request.sender, node.epoch, match, request.round))

    def _on_snapshot_chunk(self, request: SnapshotRequest) -> None:
        node = self._node
        if request.index <= node.commit or node.log.epoch_at(request.index) == request.last_epoch:
            # The log already covers the snapshot. Installing it could drop later entries that were acknowledged.
            node.advance_commit(request.index)
            node.incoming_snapshot = None
            self._acknowledge_durable(request, node.commit)
            return
        if request.total > node.config.snapshot_bytes_max:
            return
        incoming = node.incoming_snapshot
        if incoming is None or (incoming.index, incoming.epoch) != (request.index, request.last_epoch):
            incoming = IncomingSnapshot(request.index, request.last_epoch, request.total, bytearray())
            node.incoming_snapshot = incoming
        if request.offset == len(incoming.data) and request.offset + len(request.data) <= incoming.total:
            incoming.data += request.data
        received = len(incoming.data)
        if received < incoming.total or request.offset > received:
            response = SnapshotResponse(node.me, request.sender, node.epoch, request.index, received, request.round)
            node.send_after_epoch(response)
            return
        node.incoming_snapshot = None
        node.install_snapshot(RaftSnapshot(request.index, request.last_epoch, request.membership, bytes(incoming.data)))
        node.send_after_writes(AppendResponse(node.me, request.sender, node.epoch, request.index, request.round))

    def validate(self) -> None:
        """Asserts the invariants."""
        assert self._deadline_ms <= self._node.now_ms + self._node.config.election_timeout_ms_max


class CandidateRole:
    """The role of a voter that runs a pre-vote or an election.

    The pre-vote keeps a partitioned node from raising its epoch and deposing a working leader when it reconnects (Raft
    thesis 9.6, KIP-996).

    Attributes:
        granted: The nodes that granted their vote. In an election, it is empty until the node's own vote is durable.
        deadline_ms: The time at which the candidate starts over.
    """

    def __init__(self, node: RaftNode, pre: bool, forced: bool) -> None:
        self._node = node
        self.pre = pre
        self.forced = forced
        self.name = "pre-candidate" if pre else "candidate"
        self.granted: set[Voter] = set()
        self.deadline_ms = node.random_election_deadline_ms()

    def start(self) -> None:
        """Requests pre-votes, or starts the next epoch and votes for this node."""
        node = self._node
        if self.pre:
            self._request_votes(node.epoch + 1)
        else:
            node.persist_vote(node.epoch + 1, node.me)

    def reset_election_timer(self) -> None:
        """Restarts the election timer."""
        self.deadline_ms = self._node.random_election_deadline_ms()

    def on_timeout(self) -> None:
        """Starts a new pre-vote."""
        self._node.become_candidate(pre=True)

    def on_persisted(self) -> None:
        """Requests votes when the node's own vote is durable.

        If it asked earlier, the node could crash, lose the end of its log, campaign in the same epoch again, and win
        with votes that were granted to the longer log.
        """
        writes = self._node.writes
        if not self.pre and not self.granted and writes.completed >= writes.vote_write:
            self._request_votes(self._node.epoch)

    def on_message(self, message: AnyMessage) -> None:
        """Handles a message of the current epoch, or a granted pre-vote for a later one."""
        node = self._node
        if isinstance(message, VoteResponse):
            epoch = node.epoch + 1 if self.pre else node.epoch
            if message.granted and message.pre == self.pre and message.epoch == epoch and self.granted:
                self.granted.add(message.sender)
                self._count_votes()
        elif isinstance(message, AppendRequest | SnapshotRequest):
            node.become_follower(message.sender, f"coordinator {message.sender.coordinator_id} is the leader")
            node.role.on_message(message)

    def _request_votes(self, epoch: int) -> None:
        node = self._node
        log = self._node.log
        self.granted.add(node.me)
        for voter in log.membership.voters:
            if voter != node.me:
                node.send(VoteRequest(node.me, voter, epoch, log.end, log.last_epoch, self.pre, self.forced))
        self._count_votes()

    def _has_majority(self) -> bool:
        membership = self._node.log.membership
        return len(self.granted.intersection(membership.voters)) >= membership.majority

    def _count_votes(self) -> None:
        if not self._has_majority():
            return
        if self.pre:
            self._node.become_candidate(pre=False)
        else:
            self._node.become_leader()

    def validate(self) -> None:
        """Asserts the invariants."""
        node = self._node
        assert self.pre or node.vote == node.me
        assert self.pre or not self.granted or node.writes.completed >= node.writes.vote_write
        assert not self._has_majority()


class LeaderRole:
    """The role of the node that appends, replicates and commits entries.

    An entry is committed when it is durable on a majority and belongs to the current epoch. That also commits all
    earlier entries (Raft, 5.4.2). A new leader therefore appends a `LEADER_CHANGE` entry first.

    Attributes:
        epoch: The epoch of this leader.
        peers: The replication progress of all other voters and learners.
        active: Whether the `LEADER_CHANGE` entry is committed. The leader rejects all requests until then.
        deadline_ms: The time of the next heartbeat.
        uncommitted_bytes: The total size of the payloads after the commit index.
    """

    name = "leader"

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self.epoch = node.epoch
        self.peers: dict[Voter, Progress] = {}
        self.active = False
        self.deadline_ms = node.now_ms + node.config.heartbeat_interval_ms
        self.uncommitted_bytes = sum(len(entry.payload) for entry in node.log.between(node.commit + 1, node.log.end))
        self._reads = ReadQueue(node.config.reads_max)
        self._pending: deque[tuple[int, int]] = deque()  # The index and token of each uncommitted request, in order.
        self._epoch_start_index = node.log.end + 1
        self._commit_at_heartbeat = node.commit

    @property
    def uncommitted_entries(self) -> int:
        """The number of entries that are not committed or not durable locally."""
        node = self._node
        return node.log.end - min(node.commit, node.writes.durable_end)

    def start(self) -> None:
        """Appends the first entry of the epoch."""
        self._update_peers()
        self._append(LEADER_CHANGE, b"")

    def step_down(self, reason: str) -> None:
        """Fails all pending requests. A later leader may still commit the pending proposals."""
        node = self._node
        message = f"the leader stepped down because {reason}"
        for _, token in self._pending:
            node.emit(Dropped(token, message, unknown=True))
        for token in self._reads.clear():
            node.emit(Dropped(token, message))
        if self.active:
            node.emit(StepDown(self.epoch, reason))
        self._pending.clear()
        self.active = False

    # --- Proposals and reads ---

    def on_request(self, event: Propose | Read | ChangeMembership) -> None:
        """Handles a request from the application."""
        if not self.active:
            self._node.emit(Dropped(event.token, "the leader has not committed an entry of its epoch yet"))
        elif isinstance(event, Propose):
            self._propose(event)
        elif isinstance(event, Read):
            self._read(event)
        else:
            self._change_membership(event)

    def _propose(self, event: Propose) -> None:
        node = self._node
        config = self._node.config
        size = len(event.payload)
        if size > config.entry_bytes_max:
            node.emit(Dropped(event.token, f"the proposal has {size} bytes, and the limit is {config.entry_bytes_max}"))
        elif self.uncommitted_entries >= config.uncommitted_entries_max:
            node.emit(Dropped(event.token, "too many entries are uncommitted"))
        elif self.uncommitted_bytes + size > config.uncommitted_bytes_max:
            node.emit(Dropped(event.token, "too many bytes are uncommitted"))
        else:
            self._pending.append((node.log.end + 1, event.token))
            self._append(RECORDS, event.payload)

    def _append(self, kind: int, payload: bytes) -> None:
        node = self._node
        self.uncommitted_bytes += len(payload)
        node.append((Entry(node.log.end + 1, node.epoch, kind, payload),))
        if kind == MEMBERSHIP:
            self._update_peers()
        for voter, peer in self.peers.items():
            self._send_entries(voter, peer)

    def _read(self, event: Read) -> None:
        if not self._reads.add(event.token):
            self._node.emit(Dropped(event.token, "too many reads are pending"))
        self._start_read_round()

    def _start_read_round(self) -> None:
        while self._reads.start_round(self._node.commit):
            for voter, peer in self.peers.items():
                self._send_heartbeat(voter, peer)
            self._check_read_round()

    def _check_read_round(self) -> None:
        if not self._reads.in_progress:
            return
        node = self._node
        membership = self._node.log.membership
        echoes = sum(voter == node.me or self.peers[voter].round >= self._reads.round for voter in membership.voters)
        if echoes >= membership.majority:
            for ready in self._reads.finish_round():
                node.emit(ready)

    # --- Membership ---

    def _change_membership(self, event: ChangeMembership) -> None:
        node = self._node
        peer = self.peers.get(event.voter)
        result = apply_membership_change(node.log.membership, event.action, event.voter, node.config)
        if self._has_pending_change():
            result = "another membership change is in progress"
        elif event.action is MembershipAction.PROMOTE and peer is not None and not self.is_caught_up(peer):
            result = f"{event.voter} has not caught up"
        elif isinstance(result, Membership) and not self._is_majority_responsive(result, require_response=True):
            result = "a majority of the new voters is not responding"
        if isinstance(result, str):
            node.emit(Dropped(event.token, result))
            return
        self._pending.append((node.log.end + 1, event.token))
        self._append(MEMBERSHIP, encode(result))
        self._update_commit()  # A smaller majority may already have more entries.

    def _has_pending_change(self) -> bool:
        # Two concurrent changes could create majorities that do not overlap. A change from an earlier epoch cannot be
        # pending, because an active leader has committed its `LEADER_CHANGE` entry.
        return self._node.log.membership_index > self._node.commit

    def is_caught_up(self, peer: Progress) -> bool:
        """Returns whether a peer responded recently and has everything that was committed at the last heartbeat."""
        responsive = self._node.now_ms - peer.contact_ms < self._node.config.election_timeout_ms_min
        return responsive and peer.match >= max(self._commit_at_heartbeat, self._epoch_start_index)

    def _update_peers(self) -> None:
        node = self._node
        membership = self._node.log.membership
        self.peers = {
            voter: self.peers.get(voter) or Progress(node.log.end + 1, node.now_ms)
            for voter in (*membership.voters, *membership.learners)
            if voter != node.me
        }

    def _transfer_leadership(self) -> None:
        """Steps down after this node's removal, and asks the voter with the longest log to campaign immediately."""
        node = self._node
        peers = self.peers
        successor = max(node.log.membership.voters, key=lambda voter: (peers[voter].match, peers[voter].contact_ms))
        for voter, peer in peers.items():
            self._send_heartbeat(voter, peer)
        node.send(TimeoutNowRequest(node.me, successor, node.epoch))
        node.become_follower(None, "it was removed from the voters")

    # --- Responses and commits ---

    def on_message(self, message: AnyMessage) -> None:
        """Handles a message of the current epoch."""
        node = self._node
        voter = message.sender
        peer = self.peers.get(voter)
        if peer is None or not isinstance(message, AppendResponse | SnapshotResponse):
            return
        peer.contact_ms = node.now_ms
        peer.responded = True
        peer.round = max(peer.round, message.round)
        if isinstance(message, SnapshotResponse):
            # An unchanged offset is the response to a duplicate. Ignoring it keeps only one chunk in flight.
            if peer.snapshot is not None and peer.snapshot.index == message.index and peer.offset != message.offset:
                peer.offset = message.offset
                peer.waiting = False
                self._send_snapshot_chunk(voter, peer)
        elif message.rejected:
            if peer.on_rejected(message, self._next_index_after(message)):
                self._send_entries(voter, peer)
        else:
            previous_match = peer.match
            peer.on_accepted(message.match, node.log.base_index)
            if peer.match > previous_match:
                self._update_commit()
                if node.role is not self:
                    return
            self._send_entries(voter, peer)
        self._check_read_round()
        self._start_read_round()

    def _next_index_after(self, rejection: AppendResponse) -> int:
        log = self._node.log
        if rejection.hint_index < log.base_index:
            return log.base_index  # This entry is compacted, so the peer will receive the snapshot.
        return log.last_at_most(rejection.hint_index, rejection.hint_epoch)[0] + 1

    def on_persisted(self) -> None:
        """Updates the commit index. The leader's own entries count only when they are durable."""
        self._update_commit()

    def _update_commit(self) -> None:
        node = self._node
        log = self._node.log
        voters = log.membership.voters
        matches = sorted(node.writes.durable_end if voter == node.me else self.peers[voter].match for voter in voters)
        index = matches[len(matches) - log.membership.majority]
        if index <= node.commit or not self._can_commit(index):
            return
        self.uncommitted_bytes -= sum(len(entry.payload) for entry in log.between(node.commit + 1, index))
        node.advance_commit(index)
        while self._pending and self._pending[0][0] <= index:
            entry_index, token = self._pending.popleft()
            node.emit(Committed(token, entry_index))
        if not self.active and index >= self._epoch_start_index:
            self.active = True
            node.emit(BecomeActive(node.epoch))
        if node.me not in voters and log.membership_index <= index:
            self._transfer_leadership()

    def _can_commit(self, index: int) -> bool:
        # An entry of an earlier epoch can be overwritten even if a majority has it (figure 8 of the Raft paper).
        return self._node.log.epoch_at(index) == self._node.epoch

    # --- Heartbeats and replication ---

    def on_timeout(self) -> None:
        """Sends heartbeats and retransmissions, or steps down if no majority is responding."""
        node = self._node
        self.deadline_ms = node.now_ms + node.config.heartbeat_interval_ms
        if not self._is_majority_responsive(node.log.membership, require_response=False):
            node.become_follower(None, f"no majority responded for {node.config.election_timeout_ms_max} ms")
            return
        self._commit_at_heartbeat = node.commit
        for voter, peer in self.peers.items():
            if peer.mode is ReplicationMode.SNAPSHOT:
                # A chunk is retransmitted only if it has been in flight for a whole heartbeat interval.
                if peer.waiting:
                    self._send_snapshot_chunk(voter, peer)
                else:
                    self._send_heartbeat(voter, peer)
                peer.waiting = True
            else:
                peer.waiting = False
                self._send_heartbeat(voter, peer)

    def keep_alive(self, busy_ms: int) -> list[AnyMessage]:
        """Gives the peers more time to respond, and returns an empty request for each."""
        node = self._node
        for peer in self.peers.values():
            peer.contact_ms = min(node.now_ms, peer.contact_ms + busy_ms)
        return [AppendRequest(node.me, voter, node.epoch, 0, 0, (), 0, 0) for voter in self.peers]

    def _is_majority_responsive(self, membership: Membership, require_response: bool) -> bool:
        """Without `require_response`, a new peer counts as responsive for one election timeout."""
        node = self._node
        peers = self.peers
        since_ms = node.now_ms - node.config.election_timeout_ms_max
        responsive = sum(
            voter == node.me
            or (peers[voter].contact_ms > since_ms and (peers[voter].responded or not require_response))
            for voter in membership.voters
        )
        return responsive >= membership.majority

    def _send_entries(self, voter: Voter, peer: Progress) -> None:
        """Sends one request in probe mode, or fills the window in pipeline mode."""
        log = self._node.log
        config = self._node.config
        while not peer.waiting and peer.mode is not ReplicationMode.SNAPSHOT:
            if peer.mode is ReplicationMode.PIPELINE and (
                peer.next > log.end or len(peer.inflight) >= config.inflight_max
            ):
                return
            if peer.next <= log.base_index:
                peer.start_snapshot(log.snapshot)
                self._send_snapshot_chunk(voter, peer)
                return
            entries = log.slice(peer.next, log.end, config.append_entries_max, config.append_bytes_max)
            self._send_append(voter, peer, entries)
            if peer.mode is ReplicationMode.PROBE:
                peer.waiting = True
            else:
                peer.next += len(entries)
                peer.inflight.append(peer.next - 1)

    def _send_heartbeat(self, voter: Voter, peer: Progress) -> None:
        """Sends a heartbeat. The peer rejects it if an earlier request was lost, which triggers a retransmission."""
        log = self._node.log
        if peer.snapshot is not None:
            # Reads can trigger many heartbeats, so this one carries no chunk. A rejection also echoes the read round.
            self._send_append(voter, peer, ())
        elif peer.mode is ReplicationMode.PROBE and not peer.waiting:
            self._send_entries(voter, peer)
        elif peer.next <= log.base_index:
            peer.start_snapshot(log.snapshot)
            self._send_snapshot_chunk(voter, peer)
        else:
            self._send_append(voter, peer, ())

    def _send_append(self, voter: Voter, peer: Progress, entries: tuple[Entry, ...]) -> None:
        node = self._node
        prev = peer.next - 1 if peer.snapshot is None else peer.snapshot.index
        prev_epoch = node.log.epoch_at(prev) if peer.snapshot is None else peer.snapshot.epoch
        assert prev_epoch is not None
        node.send(AppendRequest(node.me, voter, node.epoch, prev, prev_epoch, entries, node.commit, self._reads.round))

    def _send_snapshot_chunk(self, voter: Voter, peer: Progress) -> None:
        node = self._node
        snapshot = peer.snapshot
        assert snapshot is not None
        request = SnapshotRequest(
            sender=node.me,
            to=voter,
            epoch=node.epoch,
            index=snapshot.index,
            last_epoch=snapshot.epoch,
            membership=snapshot.membership,
            offset=peer.offset,
            total=len(snapshot.data),
            data=snapshot.data[peer.offset : peer.offset + node.config.snapshot_chunk_bytes],
            round=self._reads.round,
        )
        node.send(request)

    def validate(self) -> None:
        """Asserts the invariants."""
        node = self._node
        log = self._node.log
        assert node.vote == node.me and node.epoch == self.epoch
        assert list(self.peers) == [v for v in (*log.membership.voters, *log.membership.learners) if v != node.me]
        for peer in self.peers.values():
            peer.validate(log.end, node.config.inflight_max)
        if self._pending:
            assert node.commit < self._pending[0][0] and self._pending[-1][0] <= log.end
        assert not self.active or log.membership_index <= node.commit or log.memberships_after(node.commit) == 1
        assert self.active == (node.commit >= self._epoch_start_index)
        assert self.uncommitted_bytes >= 0


def apply_membership_change(
    current: Membership, action: MembershipAction, voter: Voter, config: RaftConfig
) -> Membership | str:
    """Returns the membership after a change, or the reason why the change is not allowed."""
    voters = current.voters
    learners = current.learners
    match action:
        case MembershipAction.ADD_LEARNER:
            if voter in voters or voter in learners:
                return f"{voter} is already a member"
            if len(learners) >= config.learners_max:
                return f"the quorum already has {config.learners_max} learners"
            return Membership(voters, (*learners, voter))
        case MembershipAction.PROMOTE:
            if voter not in learners:
                return f"{voter} is not a learner"
            if len(voters) >= config.voters_max:
                return f"the quorum already has {config.voters_max} voters"
            if any(other.coordinator_id == voter.coordinator_id for other in voters):
                return f"another directory of coordinator {voter.coordinator_id} is still a voter"
            return Membership((*voters, voter), tuple(v for v in learners if v != voter))
        case MembershipAction.REMOVE:
            if voter not in voters and voter not in learners:
                return f"{voter} is not a member"
            if voters == (voter,):
                return f"{voter} is the only voter"
            return Membership(tuple(v for v in voters if v != voter), tuple(v for v in learners if v != voter))


class ReplicationMode(enum.Enum):
    """How the leader replicates to a peer."""

    PROBE = "probe"  # One request at a time, until the peer accepts one. A rejection leads back to this mode.
    PIPELINE = "pipeline"  # Up to `inflight_max` unacknowledged requests.
    SNAPSHOT = "snapshot"  # One chunk at a time, because the peer's next entry has been compacted.


class Progress:
    """The leader's replication state for one peer.

    Attributes:
        match: The index up to which the peer's log is durable and equal to the leader's.
        next: The index of the next entry to send. `match < next <= log.end + 1`.
        inflight: The last index of each unacknowledged request, in increasing order.
        waiting: Whether a probe or a snapshot chunk is unacknowledged. The next heartbeat retransmits it.
        contact_ms: The time of the last response, or the creation time before the first response. `keep_alive` adds
            the time in which the leader could not receive one.
        responded: Whether the peer has ever responded.
        round: The highest read round that the peer has echoed.
        snapshot: The snapshot that is being sent.
        offset: The number of bytes of that snapshot that the peer has acknowledged.
    """

    def __init__(self, next_index: int, now_ms: int) -> None:
        self.match = 0
        self.next = next_index
        self.mode = ReplicationMode.PROBE
        self.inflight: deque[int] = deque()
        self.waiting = False
        self.contact_ms = now_ms
        self.responded = False
        self.round = 0
        self.snapshot: RaftSnapshot | None = None
        self.offset = 0

    def on_accepted(self, match: int, base_index: int) -> None:
        """Records an acknowledgement up to `match`. `base_index` is the base of the leader's log."""
        self.match = max(self.match, match)
        while self.inflight and self.inflight[0] <= self.match:
            self.inflight.popleft()
        self.next = max(self.next, self.match + 1)
        # If the log has been compacted past this snapshot in the meantime, the next send starts a new one.
        if self.snapshot is None or self.match >= min(base_index, self.snapshot.index):
            self.mode = ReplicationMode.PIPELINE
            self.snapshot = None
            self.waiting = False

    def on_rejected(self, response: AppendResponse, next_index: int) -> bool:
        """Goes back to probing at `next_index`. Returns `False` and changes nothing if the rejection is outdated."""
        if self.mode is ReplicationMode.SNAPSHOT or response.prev_index < self.match:
            return False
        if response.prev_index != self.next - 1 and (
            self.mode is ReplicationMode.PROBE or response.prev_index == self.match
        ):
            return False
        if response.prev_index == self.match:
            self.match = 0  # The peer lost an entry that it had acknowledged, for example by restoring a backup.
        self.next = max(self.match + 1, min(next_index, response.prev_index))
        self.mode = ReplicationMode.PROBE
        self.waiting = False
        self.inflight.clear()
        return True

    def start_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Switches to sending `snapshot` from its first byte."""
        self.mode = ReplicationMode.SNAPSHOT
        self.snapshot = snapshot
        self.offset = 0
        self.waiting = False
        self.inflight.clear()

    def validate(self, end: int, inflight_max: int) -> None:
        """Asserts the invariants."""
        assert 0 <= self.match < self.next <= end + 1
        assert (self.mode is ReplicationMode.SNAPSHOT) == (self.snapshot is not None)
        if self.inflight:
            assert len(self.inflight) <= inflight_max
            assert self.match < self.inflight[0] <= self.inflight[-1] < self.next


class ReadQueue:
    """The pending linearizable reads of a leader (Raft, section 8).

    The leader puts a round number into every request, and the peers echo it. If a majority echoes a round that started
    after a read arrived, no other leader can have committed anything before that read. All reads that arrive during a
    round share the next one.

    Attributes:
        round: The number of the current or last round.
    """

    def __init__(self, reads_max: int) -> None:
        self.round = 0
        self._reads_max = reads_max
        self._current: list[int] = []
        self._next: list[int] = []
        self._round_commit = 0

    @property
    def in_progress(self) -> bool:
        """Whether a round is waiting for a majority."""
        return bool(self._current)

    def add(self, token: int) -> bool:
        """Adds a read to the next round. Returns `False` if the queue is full."""
        if len(self._current) + len(self._next) >= self._reads_max:
            return False
        self._next.append(token)
        return True

    def start_round(self, commit: int) -> bool:
        """Starts a round if reads are waiting and no round is in progress. Returns whether it did."""
        if self._current or not self._next:
            return False
        self.round += 1
        self._current = self._next
        self._next = []
        self._round_commit = commit
        return True

    def finish_round(self) -> list[ReadReady]:
        """Ends the round, which a majority has echoed, and returns the results of its reads."""
        tokens, self._current = self._current, []
        return [ReadReady(token, self._round_commit) for token in tokens]

    def clear(self) -> list[int]:
        """Removes all reads and returns their tokens."""
        tokens = self._current + self._next
        self._current = []
        self._next = []
        return tokens


class WriteTracker:
    """Numbers a node's disk writes, and holds back the messages that depend on them.

    Attributes:
        issued: The number of the last write.
        completed: The number of the last durable write. `completed <= issued`.
        vote_write: The number of the last `PersistVote`.
        durable_end: The index up to which the log in memory is also on disk. `durable_end <= log.end`.
    """

    def __init__(self, durable_end: int, deferred_messages_max: int) -> None:
        self.issued = self.completed = self.vote_write = 0
        self.durable_end = durable_end
        self._pending_ends: deque[tuple[int, int]] = deque()
        self._deferred: deque[tuple[int, AnyMessage]] = deque(maxlen=deferred_messages_max)

    def next_write(self) -> int:
        """Returns the number for a new write."""
        self.issued += 1
        return self.issued

    def extend(self, write: int, end: int) -> None:
        """Records that the log will be durable up to `end` when `write` completes."""
        self._pending_ends.append((write, end))

    def truncate(self, end: int) -> None:
        """Records a truncation, so that pending writes of the removed entries do not count for their replacements."""
        self.durable_end = min(self.durable_end, end)
        self._pending_ends = deque((write, min(pending, end)) for write, pending in self._pending_ends)

    def defer(self, message: AnyMessage) -> None:
        """Holds a message until all writes so far have completed."""
        self._deferred.append((self.issued, message))

    def complete(self, write: int) -> list[AnyMessage]:
        """Records that all writes up to `write` are durable, and returns the messages that can now be sent."""
        self.completed = max(self.completed, write)
        while self._pending_ends and self._pending_ends[0][0] <= write:
            self.durable_end = self._pending_ends.popleft()[1]
        ready = []
        while self._deferred and self._deferred[0][0] <= write:
            ready.append(self._deferred.popleft()[1])
        return ready

    def validate(self, log_end: int) -> None:
        """Asserts the invariants."""
        assert 0 <= self.completed <= self.issued and self.vote_write <= self.issued
        assert self.durable_end <= log_end
        if self._pending_ends:
            assert self.completed < self._pending_ends[0][0] and self._pending_ends[-1][0] <= self.issued
            assert self.durable_end <= self._pending_ends[0][1] and self._pending_ends[-1][1] <= log_end
        if self._deferred:
            assert self.completed < self._deferred[0][0] and self._deferred[-1][0] <= self.issued


@dataclass
class IncomingSnapshot:
    """A snapshot of `total` bytes that a follower is receiving. `data` has the bytes that have arrived."""

    index: int
    epoch: int
    total: int
    data: bytearray
