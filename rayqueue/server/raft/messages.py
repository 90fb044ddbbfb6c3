"""The data types of Raft: log entries, messages between nodes, and the events and effects of `RaftNode`.

Field names follow the Raft paper. Messages are MessagePack arrays on the wire. They are immutable, so the simulator
can deliver the same object twice.
"""

from __future__ import annotations

import enum

import msgspec

from rayqueue.common.metadata.voter import Voter
from rayqueue.errors import ProtocolError

# --- Log contents ---


class Membership(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The voters and the learners of the quorum.

    A membership takes effect when it is appended to a log, before it is committed (Raft thesis, section 4.1). No
    replica is both a voter and a learner, and at most one directory of each coordinator is a voter.
    """

    voters: tuple[Voter, ...] = ()
    learners: tuple[Voter, ...] = ()

    @property
    def majority(self) -> int:
        """The number of voters that form a majority."""
        return len(self.voters) // 2 + 1


# The values of `Entry.kind`.
RECORDS = 0  # A batch of metadata records, which Raft does not interpret.
LEADER_CHANGE = 1  # The first entry of an epoch. Committing it commits all earlier entries.
MEMBERSHIP = 2  # An encoded `Membership`.


class Entry(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A log entry. Indexes start at 1, and `(index, epoch)` identifies the same entry on every node."""

    index: int
    epoch: int
    kind: int = RECORDS
    payload: bytes = b""


class RaftSnapshot(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The application's state after the entry `(index, epoch)`. Raft does not interpret `data`."""

    index: int = 0
    epoch: int = 0
    membership: Membership = Membership()
    data: bytes = b""


class PersistentState(msgspec.Struct):
    """Everything that a node keeps on disk.

    Attributes:
        epoch: The epoch of the last `PersistVote`.
        vote: The candidate that the node voted for in that epoch.
        snapshot: The latest snapshot.
        base_index: The index of the entry that precedes `entries`, or 0.
        base_epoch: The epoch of that entry, or 0.
        entries: The log.
    """

    epoch: int = 0
    vote: Voter | None = None
    snapshot: RaftSnapshot = RaftSnapshot()
    base_index: int = 0
    base_epoch: int = 0
    entries: list[Entry] = []


# --- Messages between nodes ---


class RaftMessage(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The header of every message. `epoch` is the sender's, except that a pre-vote carries the proposed epoch."""

    sender: Voter
    to: Voter
    epoch: int


class VoteRequest(RaftMessage, array_like=True, frozen=True, gc=False, tag=1):
    """Requests a vote.

    Attributes:
        last_index: The index of the candidate's last entry.
        last_epoch: The epoch of that entry.
        pre: Whether this is a pre-vote, which changes no epoch and no vote (Raft thesis 9.6, KIP-996).
        forced: Whether the leader requested this election. Voters then vote although they have a leader.
    """

    last_index: int
    last_epoch: int
    pre: bool = False
    forced: bool = False


class VoteResponse(RaftMessage, array_like=True, frozen=True, gc=False, tag=2):
    """Grants or rejects a vote. A rejection carries the voter's own epoch."""

    granted: bool
    pre: bool = False


class AppendRequest(RaftMessage, array_like=True, frozen=True, gc=False, tag=3):
    """Replicates the entries that follow `(prev_index, prev_epoch)`. A request without entries is a heartbeat.

    Attributes:
        commit: The leader's commit index.
        round: The leader's read round, which the response echoes. See `ReadQueue`.
    """

    prev_index: int
    prev_epoch: int
    entries: tuple[Entry, ...]
    commit: int
    round: int


class AppendResponse(RaftMessage, array_like=True, frozen=True, gc=False, tag=4):
    """Responds to an `AppendRequest`, or to the last chunk of a snapshot.

    Attributes:
        match: The follower's log is durable and equal to the leader's up to this index.
        rejected: Whether the follower lacks the entry at `prev_index` with the requested epoch.
        hint_index: After a rejection, the follower's last entry that can still match the leader's log.
        hint_epoch: The epoch of that entry.
    """

    match: int
    round: int
    rejected: bool = False
    prev_index: int = 0
    hint_index: int = 0
    hint_epoch: int = 0


class SnapshotRequest(RaftMessage, array_like=True, frozen=True, gc=False, tag=5):
    """Sends one chunk of a snapshot to a follower whose next entry is no longer in the leader's log."""

    index: int
    last_epoch: int
    membership: Membership
    offset: int
    total: int
    data: bytes
    round: int


class SnapshotResponse(RaftMessage, array_like=True, frozen=True, gc=False, tag=6):
    """Acknowledges the first `offset` bytes of the snapshot at `index`."""

    index: int
    offset: int
    round: int


class TimeoutNowRequest(RaftMessage, array_like=True, frozen=True, gc=False, tag=7):
    """Asks a voter to start an election immediately. A leader sends it when it leaves the quorum."""


AnyMessage = (
    VoteRequest | VoteResponse | AppendRequest | AppendResponse | SnapshotRequest | SnapshotResponse | TimeoutNowRequest
)

encode = msgspec.msgpack.Encoder().encode
_message_decoder: msgspec.msgpack.Decoder[AnyMessage] = msgspec.msgpack.Decoder(AnyMessage)
_membership_decoder = msgspec.msgpack.Decoder(Membership)


def decode_message(data: bytes | memoryview) -> AnyMessage:
    """Decodes a message from a peer.

    Raises:
        ProtocolError: The message is malformed, or its entries are not consecutive.
    """
    try:
        message = _message_decoder.decode(data)
        if isinstance(message, AppendRequest):
            _check_entries(message)
        return message
    except msgspec.DecodeError as error:
        raise ProtocolError(f"Received a malformed Raft message: {error}") from error


def _check_entries(request: AppendRequest) -> None:
    index, epoch = request.prev_index, request.prev_epoch
    for entry in request.entries:
        if entry.index != index + 1 or not epoch <= entry.epoch <= request.epoch:
            raise ProtocolError(
                f"Raft entry {entry.index}@{entry.epoch} cannot follow {index}@{epoch} in epoch {request.epoch}."
            )
        if entry.kind == MEMBERSHIP:
            decode_membership(entry.payload)
        index, epoch = entry.index, entry.epoch


def decode_membership(data: bytes) -> Membership:
    """Decodes the payload of a `MEMBERSHIP` entry."""
    return _membership_decoder.decode(data)


def first_entries(membership: Membership) -> list[Entry]:
    """Returns the initial log of a new cluster. All initial voters must start with the same log."""
    return [Entry(1, 1, MEMBERSHIP, encode(membership))]


# --- Events: the inputs of `RaftNode.step` ---


class Persisted(msgspec.Struct, frozen=True, gc=False):
    """All disk effects up to and including the number `write` are durable."""

    write: int


class Propose(msgspec.Struct, frozen=True, gc=False):
    """Asks the leader to append a batch of records. The result is `Committed` or `Dropped`."""

    token: int
    payload: bytes


class Read(msgspec.Struct, frozen=True, gc=False):
    """Asks the leader for an index at which a read is linearizable. The result is `ReadReady` or `Dropped`."""

    token: int


class MembershipAction(enum.Enum):
    """A membership change. Each affects one replica, so the majorities before and after it overlap."""

    ADD_LEARNER = "add learner"
    PROMOTE = "promote learner"
    REMOVE = "remove member"


class ChangeMembership(msgspec.Struct, frozen=True, gc=False):
    """Asks the leader to change the membership. The result is `Committed` or `Dropped`."""

    token: int
    action: MembershipAction
    voter: Voter


class SnapshotTaken(msgspec.Struct, frozen=True, gc=False):
    """Delivers the application's state after `index`, in response to `TakeSnapshot`."""

    index: int
    data: bytes


class PeerLost(msgspec.Struct, frozen=True, gc=False):
    """The connection to a peer closed. If the peer is the leader, the node does not wait for the election timeout."""

    voter: Voter


class Tick(msgspec.Struct, frozen=True, gc=False):
    """The time returned by `next_deadline_ms` has been reached."""


Event = AnyMessage | Persisted | Propose | Read | ChangeMembership | SnapshotTaken | PeerLost | Tick

# --- Disk effects ---
#
# The caller performs these in order and then delivers `Persisted`. Several effects can share one fsync. Each has a
# sequence number, `write`. A log index would be ambiguous, because an index can be truncated and written again while
# the first write is still in progress.


class PersistVote(msgspec.Struct, frozen=True, gc=False):
    """Replace the stored epoch and vote."""

    write: int
    epoch: int
    vote: Voter | None


class Append(msgspec.Struct, frozen=True, gc=False):
    """Append entries to the stored log."""

    write: int
    entries: tuple[Entry, ...]


class Truncate(msgspec.Struct, frozen=True, gc=False):
    """Remove the entries after index `end`, which were never committed."""

    write: int
    end: int


class SaveSnapshot(msgspec.Struct, frozen=True, gc=False):
    """Replace the stored snapshot and keep the log. `Compact` follows when this write is durable."""

    write: int
    snapshot: RaftSnapshot


class InstallSnapshot(msgspec.Struct, frozen=True, gc=False):
    """Store the leader's snapshot, and then replace the log with an empty one that continues from the snapshot.

    The snapshot must be durable before the log changes. A crash between the two steps is then harmless, because
    `RaftLog` discards a log that does not match its snapshot.
    """

    write: int
    snapshot: RaftSnapshot


class Compact(msgspec.Struct, frozen=True, gc=False):
    """Remove the entries up to and including `(index, epoch)`, and store that pair as the base of the log."""

    write: int
    index: int
    epoch: int


DiskEffect = PersistVote | Append | Truncate | SaveSnapshot | InstallSnapshot | Compact

# --- Other effects ---


class Send(msgspec.Struct, frozen=True, gc=False):
    """Send a message to `message.to`. The message may be lost."""

    message: AnyMessage


class Apply(msgspec.Struct, frozen=True, gc=False):
    """Apply the next committed entries. Entries of every kind are included, so the indexes have no gaps."""

    entries: tuple[Entry, ...]


class Restore(msgspec.Struct, frozen=True, gc=False):
    """Replace the application's state with a committed snapshot."""

    snapshot: RaftSnapshot


class TakeSnapshot(msgspec.Struct, frozen=True, gc=False):
    """Encode the application's current state, which is at `index`, and deliver it later as `SnapshotTaken`."""

    index: int


class BecomeActive(msgspec.Struct, frozen=True, gc=False):
    """This node is the leader and has applied all entries of earlier epochs. It now accepts proposals and reads."""

    epoch: int


class StepDown(msgspec.Struct, frozen=True, gc=False):
    """This node is no longer the active leader of `epoch`. The application must discard its uncommitted state."""

    epoch: int
    reason: str


class LeaderKnown(msgspec.Struct, frozen=True, gc=False):
    """The leader has changed. `leader` is `None` if it is unknown."""

    epoch: int
    leader: Voter | None


class Committed(msgspec.Struct, frozen=True, gc=False):
    """A proposal or membership change was committed at `index`."""

    token: int
    index: int


class Dropped(msgspec.Struct, frozen=True, gc=False):
    """A request failed. If `unknown` is set, its entry was appended and a later leader may still commit it."""

    token: int
    reason: str
    unknown: bool = False


class ReadReady(msgspec.Struct, frozen=True, gc=False):
    """A read can be served from any state at or after `index`, which this node has applied."""

    token: int
    index: int


Effect = (
    DiskEffect
    | Send
    | Apply
    | Restore
    | TakeSnapshot
    | BecomeActive
    | StepDown
    | LeaderKnown
    | Committed
    | Dropped
    | ReadReady
)
