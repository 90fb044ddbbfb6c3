"""One coordinator as a state machine: a Raft node, the committed metadata, and the controller while it is the leader.

::

    Call -> Controller -> Append -> RaftNode (Propose ... Apply) -> image, RecordsCommitted
                ^                                           |
                +---------------- Committed <---------------+       -> Publish, Respond

A standby keeps its image up to date, so it can take over without reading anything. When the leader steps down, its
controller is discarded together with all uncommitted changes.
"""

# Decision: Each coordinator is a Raft voter, and the Raft term is the coordinator epoch. A voter is identified by its
#   id together with its directory's id (KIP-853). Membership changes one voter at a time.
# Reason: Followers already apply the committed log, so they can take over immediately. A voter that lost its disk
#   returns with a new identity and cannot vote twice in one term.
# Cost: Growing from one voter to three passes briefly through two voters, which tolerate no failure.
# Rejected: Leader leases, because they depend on clocks.

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

import msgspec

from rayqueue.common.metadata.records import decode_record, encode_batch, split_batch
from rayqueue.common.metadata.state import ClusterState, MetadataImage, ignore_progress
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.controller import MetadataRequest
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.errors import BrokerNotAvailable, CorruptRecord, NotController, RayQueueError, UnsupportedVersion
from rayqueue.server.controller import controller as ctl
from rayqueue.server.controller.controller import Call, Controller, LogMessage, Publish
from rayqueue.server.controller.planner import UNRESPONSIVE_MS, VOTERS_MAX, voters_wanted
from rayqueue.server.controller.topics import ControllerContext
from rayqueue.server.raft import messages as raft
from rayqueue.server.raft.messages import MembershipAction
from rayqueue.server.raft.raft import LeaderRole, QuorumStatus, RaftNode

# The time between checks of the quorum's membership.
VOTER_CHECK_INTERVAL_MS = 250
# A removed replica is added again after this time. The leader cannot see whether a non-member has recovered.
READMIT_AFTER_MS = 15_000
# The time between heartbeats within one iteration of the event loop.
KEEP_ALIVE_INTERVAL_MS = 100
# An iteration that takes longer is treated as an endless loop, so the other voters elect another leader.
KEEP_ALIVE_MAX_MS = 30_000


class SessionEvent(NamedTuple):
    """An event for the controller of `epoch`. It is ignored if that controller has stepped down."""

    epoch: int
    event: ctl.SessionOpened | ctl.SessionClosed | ctl.Applied | ctl.Stalled


Event = Call | SessionEvent | ctl.Tick | raft.AnyMessage | raft.Persisted | raft.PeerLost


class Respond(msgspec.Struct, frozen=True):
    """Send the response to a call. It may be a `RayQueueError`."""

    call: int
    response: Any


class RecordsCommitted(msgspec.Struct, frozen=True):
    """These encoded records were committed atomically and have been applied to the image."""

    records: list[bytes]


class SnapshotLoaded(msgspec.Struct, frozen=True):
    """The image was replaced. These encoded records are equivalent to the first `end` records of the log."""

    records: list[bytes]
    end: int


class SnapshotCreated(msgspec.Struct, frozen=True):
    """These encoded records are equivalent to all records committed so far."""

    records: list[bytes]


class Activated(msgspec.Struct, frozen=True):
    """This coordinator is active until `StepDown`. The first `end` records are committed."""

    epoch: int
    end: int


class Halted(msgspec.Struct, frozen=True):
    """The node cannot apply the metadata log and has stopped permanently. The caller must report `error`."""

    error: RayQueueError


Notification = (
    Respond
    | RecordsCommitted
    | SnapshotLoaded
    | SnapshotCreated
    | Activated
    | Halted
    | Publish
    | LogMessage
    | raft.StepDown
    | raft.LeaderKnown
)
Effect = Notification | raft.Send | raft.DiskEffect


class CoordinatorNode:
    """The state machine of a coordinator. Every `Call` gets exactly one `Respond`.

    Args:
        raft: A Raft node that has not been stepped yet.
        context: The controller's settings and other inputs.
        address: The coordinator's host and port.
        idle_ms: Returns the time since the last heartbeat of each incarnation. It is called on activation.
        on_progress: Called during each step, and often during a long one. See `KeepAlive`.

    Attributes:
        image: The committed metadata.
        controller: The controller, which exists while this node is the active leader.
        problem: The error that halted the node, or `None`. A halted node ignores Raft, so the other voters treat it as
            crashed and elect another leader. It must not lead or vote with metadata that it cannot read.
    """

    def __init__(
        self,
        raft: RaftNode,
        context: ControllerContext,
        address: tuple[str, int],
        idle_ms: Callable[[], Mapping[str, int]] = dict,
        on_progress: Callable[[], None] = ignore_progress,
    ) -> None:
        self.raft = raft
        self.image = MetadataImage()
        self.controller: Controller | None = None
        self.problem: RayQueueError | None = None
        self._context = context
        self._address = address
        self._idle_ms = idle_ms
        self._on_progress = on_progress
        self._voters = VoterManager()
        self._tokens = count(1)
        self._open_calls: set[int] = set()
        self._reads: dict[int, tuple[int, Any]] = {}  # The call and the response for each Raft read token.
        self._membership_changes: dict[int, str] = {}  # The description for each Raft token.
        self._controller_changed = False  # Lets `validate` skip the controller after events that only concern Raft.
        # The following attributes are valid during one step.
        self._now_ms = self._wall_ms = 0
        self._raft_events: deque[Any] = deque()
        self._effects: list[Effect] = []

    def step(self, event: Event, now_ms: int, wall_ms: int) -> list[Effect]:
        """Handles one event and returns the effects, which the caller must perform in order."""
        self._on_progress()
        self._now_ms = now_ms
        self._wall_ms = wall_ms
        self._effects = []
        match event:
            case Call():
                self._on_call(event)
            case SessionEvent():
                if self.controller is not None and self.controller.epoch == event.epoch:
                    self._step_controller(event.event)
            case ctl.Tick():
                self._on_tick()
            case _:
                self._raft_events.append(event)
        while self._raft_events and self.problem is None:
            try:
                for effect in self.raft.step(self._raft_events.popleft(), now_ms):
                    self._on_raft_effect(effect)
            except (UnsupportedVersion, CorruptRecord) as error:
                self._halt(error)
            if self.controller is not None and self.controller.committed < self.image.end:
                self._step_controller(ctl.Committed(self.image.end))
        self._raft_events.clear()
        return self._effects

    def next_deadline_ms(self) -> int | None:
        """Returns the time at which the caller must deliver `Tick`, or `None` if no timer is running."""
        if self.problem is not None:
            return None
        if self.controller is None:
            return self.raft.next_deadline_ms()
        timers = (self.raft.next_deadline_ms(), self.controller.next_deadline_ms(), self._voters.next_check_ms)
        return min(deadline_ms for deadline_ms in timers if deadline_ms is not None)

    def not_controller_error(self) -> NotController:
        """Returns the error for a request that arrives while this coordinator is not active."""
        if self.problem is not None:
            return NotController(f"This coordinator has stopped. {self.problem}")
        leader = self.raft.leader
        active = f"Coordinator {leader.coordinator_id} is active." if leader else "No coordinator is active."
        return NotController(f"This coordinator is a standby. {active}")

    # --- The controller ---

    def _on_call(self, call: Call) -> None:
        self._open_calls.add(call.call)
        if self.controller is None:
            self._respond(call.call, self.not_controller_error())
        elif not isinstance(call.request, MetadataRequest) and self._is_backlogged():
            self._respond(
                call.call, BrokerNotAvailable("Too many metadata changes are uncommitted. Retry the request.")
            )
        else:
            self._step_controller(call)

    def _is_backlogged(self) -> bool:
        """Returns whether to reject requests so that Raft never has to reject a proposal.

        The controller replays records before Raft sees them, and cannot undo that. Requests may use half of Raft's
        limits. The other half is for the last accepted request, for fencing and for background tasks.
        """
        leader = self.raft.role
        config = self.raft.config
        assert isinstance(leader, LeaderRole)
        return (
            leader.uncommitted_entries >= config.uncommitted_entries_max // 2
            or leader.uncommitted_bytes >= config.uncommitted_bytes_max // 2
        )

    def _on_tick(self) -> None:
        self._raft_events.append(raft.Tick())
        if self.controller is None:
            return
        deadline_ms = self.controller.next_deadline_ms()
        if deadline_ms is not None and deadline_ms <= self._now_ms:
            self._step_controller(ctl.Tick())
        if change := self._voters.poll(self.raft.status(), self.controller.state, self._now_ms):
            token = next(self._tokens)
            self._membership_changes[token] = f"{change[0].value} {change[1]}"
            self._raft_events.append(raft.ChangeMembership(token, *change))

    def _step_controller(self, event: ctl.Event) -> None:
        assert self.controller is not None
        self._controller_changed = True
        for effect in self.controller.step(event, self._now_ms, self._wall_ms):
            if isinstance(effect, ctl.Append):
                self._raft_events.append(raft.Propose(next(self._tokens), encode_batch(effect.records)))
            elif not isinstance(effect, ctl.Reply):
                self._effects.append(effect)
            elif effect.is_read:
                self._respond_after_read(effect.call, effect.response)
            else:
                self._respond(effect.call, effect.response)

    def _respond(self, call: int, response: Any) -> None:
        self._open_calls.remove(call)
        self._effects.append(Respond(call, response))

    def _respond_after_read(self, call: int, response: Any) -> None:
        """Responds after a majority has confirmed that this node is still the leader."""
        token = next(self._tokens)
        self._reads[token] = call, response
        self._raft_events.append(raft.Read(token))

    # --- Raft ---

    def _on_raft_effect(self, effect: raft.Effect) -> None:
        match effect:
            case raft.Apply():
                self._apply(effect.entries)
            case raft.Restore():
                self.image = MetadataImage.load(effect.snapshot.data)
                self._effects.append(SnapshotLoaded(self.image.records(), self.image.end))
            case raft.TakeSnapshot():
                records = self.image.records()
                self._raft_events.append(raft.SnapshotTaken(effect.index, self.image.dump(records)))
                self._effects.append(SnapshotCreated(records))
            case raft.BecomeActive():
                self._activate(effect.epoch)
            case raft.StepDown():
                self._deactivate(effect)
            case raft.ReadReady():
                self._respond(*self._reads.pop(effect.token))
            case raft.Dropped():
                self._on_dropped(effect)
            case raft.Committed():
                if change := self._membership_changes.pop(effect.token, None):
                    self._effects.append(LogMessage(logging.INFO, f"Changed the metadata quorum: {change}"))
            case _:
                self._effects.append(effect)

    def _apply(self, entries: Sequence[raft.Entry]) -> None:
        for entry in entries:
            if entry.kind == raft.RECORDS:
                encoded = split_batch(entry.payload)
                # All records are decoded first, so that an unknown record does not leave half of a change applied.
                for record in [decode_record(data) for data in encoded]:
                    self._on_progress()
                    self.image.replay(record)
                self._effects.append(RecordsCommitted(encoded))
            elif entry.kind not in (raft.LEADER_CHANGE, raft.MEMBERSHIP):
                raise UnsupportedVersion(
                    f"Entry {entry.index} of the metadata log has the unknown type {entry.kind}. Upgrade rayqueue on "
                    "this node to the release that wrote it."
                )

    def _activate(self, epoch: int) -> None:
        # Only a leader knows that its log is complete. A follower may not have received a higher level yet.
        if self.image.state.cluster_id:
            THIS_RELEASE.check_level(max(self.image.state.feature_level, self._context.start_level))
        image = MetadataImage.load(self.image.dump(), self._on_progress)
        self.controller = Controller(self._context, image, epoch, self._address, self._now_ms, self._idle_ms())
        self._controller_changed = True
        self._effects.append(Activated(epoch, image.end))

    def _deactivate(self, step_down: raft.StepDown) -> None:
        """Discards the controller and fails all open calls. Their changes may still be committed."""
        self._effects.append(step_down)
        self.controller = None
        self._reads.clear()
        self._membership_changes.clear()
        message = f"The coordinator stepped down because {step_down.reason}. Retry the request."
        for call in sorted(self._open_calls):
            self._respond(call, BrokerNotAvailable(message))

    def _halt(self, error: RayQueueError) -> None:
        self.problem = error
        if self.controller is not None:
            self._deactivate(raft.StepDown(self.controller.epoch, "it cannot apply the metadata log"))
        self._effects.append(Halted(error))

    def _on_dropped(self, dropped: raft.Dropped) -> None:
        if dropped.token in self._reads:
            call, _ = self._reads.pop(dropped.token)
            self._respond(call, NotController(f"Failed to read the metadata: {dropped.reason}. Retry the request."))
        elif change := self._membership_changes.pop(dropped.token, None):
            # The next check requests the change again if it is still needed.
            self._effects.append(LogMessage(logging.DEBUG, f"Failed to {change}: {dropped.reason}"))
        elif self.raft.is_active:
            # The controller has replayed records that will never be committed, so the process must not continue.
            raise RuntimeError(f"Raft rejected a proposal of the active controller: {dropped.reason}")

    def validate(self) -> None:
        """Asserts the invariants. Tests call this after every event."""
        self.raft.validate()
        assert (self.controller is not None) == (self.raft.is_active and self.problem is None)
        if self.controller is None:
            assert not self._open_calls and not self._reads and not self._membership_changes
            return
        if self._controller_changed:
            self._controller_changed = False
            self.controller.validate()
        assert (self.controller.epoch, self.controller.committed) == (self.raft.epoch, self.image.end)


class KeepAlive:
    """Prevents an election during one iteration of a coordinator's event loop, in which no timer can fire.

    A large request takes longer than the election timeout, and so do many small ones that arrive together. The work
    itself therefore triggers the heartbeats. A blocked coordinator makes no progress, and is replaced as usual.
    """

    def __init__(self, now_ms: int) -> None:
        self._started_ms = now_ms
        self._sent_ms = now_ms

    def on_progress(self, node: RaftNode, now_ms: int) -> list[raft.AnyMessage]:
        """Returns the heartbeats that the caller must send immediately."""
        busy_ms = now_ms - self._sent_ms
        if busy_ms < KEEP_ALIVE_INTERVAL_MS or now_ms - self._started_ms > KEEP_ALIVE_MAX_MS:
            return []
        self._sent_ms = now_ms
        return node.keep_alive(busy_ms, now_ms)


# --- Membership of the quorum ---


class VoterCandidate(NamedTuple):
    """A registered coordinator: its Raft identity, whether it is believed to be running, and whether it is retiring."""

    voter: Voter
    alive: bool
    retiring: bool = False


class VoterManager:
    """Periodically compares the quorum with the registered coordinators, and proposes one change at a time."""

    def __init__(self) -> None:
        self.next_check_ms = 0
        # The time until which each removed replica stays out. A new incarnation is tried immediately.
        self._removed: dict[tuple[Voter, str], int] = {}

    def poll(self, status: QuorumStatus, state: ClusterState, now_ms: int) -> tuple[MembershipAction, Voter] | None:
        """Returns the membership change to propose now, if any."""
        if now_ms < self.next_check_ms:
            return None
        self.next_check_ms = now_ms + VOTER_CHECK_INTERVAL_MS
        self._removed = {key: until_ms for key, until_ms in self._removed.items() if now_ms < until_ms}
        registered = {record.voter: record for record in state.coordinators.values()}
        idle_ms = {status.me: 0, **{peer.voter: peer.idle_ms for peer in status.peers}}
        candidates = []
        for voter, record in sorted(registered.items()):
            if voter in idle_ms:
                alive = idle_ms[voter] < UNRESPONSIVE_MS
            else:
                alive = (voter, record.incarnation) not in self._removed
            candidates.append(VoterCandidate(voter, alive, voter.coordinator_id in state.retiring))
        change = next_membership_change(status, candidates, VOTERS_MAX)
        if change is not None and change[0] is MembershipAction.REMOVE and change[1] in registered:
            self._removed[change[1], registered[change[1]].incarnation] = now_ms + READMIT_AFTER_MS
        return change


def next_membership_change(
    status: QuorumStatus, coordinators: Sequence[VoterCandidate], voters_max: int
) -> tuple[MembershipAction, Voter] | None:
    """Returns the next step towards the desired membership. No plan is kept, so a failed step is simply repeated.

    Members whose directory is no longer registered are removed first, and so are retiring voters that are down. Then
    learners are added, and promoted when they have caught up. Other retiring voters and surplus members are removed
    last, so that the quorum never tolerates fewer failures than necessary. A voter that is merely down keeps its vote.

    Args:
        status: The leader's view of the quorum.
        coordinators: All registered coordinators.
        voters_max: The maximum number of voters.
    """
    voters = status.membership.voters
    learners = status.membership.learners
    registered = {candidate.voter: candidate for candidate in coordinators}
    retiring = [voter for voter in voters if voter in registered and registered[voter].retiring]
    obsolete = [member for member in (*learners, *voters) if member not in registered]
    obsolete += [voter for voter in retiring if not registered[voter].alive]
    if obsolete:
        return None if voters == (obsolete[0],) else (MembershipAction.REMOVE, obsolete[0])
    staying = [candidate for candidate in coordinators if not candidate.retiring]
    missing = voters_wanted(len(staying), voters_max) - (len(voters) - len(retiring))
    spare = sorted(candidate.voter for candidate in staying if candidate.alive and candidate.voter not in voters)
    chosen = spare[: max(0, missing)]
    for learner in learners:
        if learner not in chosen:
            return MembershipAction.REMOVE, learner
    for voter in chosen:
        if voter not in learners:
            return MembershipAction.ADD_LEARNER, voter
    caught_up = [peer.voter for peer in status.peers if peer.voter in chosen and peer.caught_up]
    # Two voters tolerate no failure, so a single voter waits until two learners can be promoted in quick succession.
    can_promote = missing > 0 and len(caught_up) >= min(missing, 2 if len(voters) == 1 else 1)
    if can_promote and len(voters) < voters_max:
        return MembershipAction.PROMOTE, caught_up[0]
    if retiring and (can_promote or missing <= 0):
        return MembershipAction.REMOVE, min(retiring, key=lambda voter: voter == status.me)
    if missing < 0:
        return MembershipAction.REMOVE, min(
            voters, key=lambda v: (v == status.me, registered[v].alive, -v.coordinator_id)
        )
    return None
