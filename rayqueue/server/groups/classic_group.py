"""The state machine of a classic group, which Kafka's clients use by default.

The coordinator does not assign partitions in a classic group. It collects the members, selects a protocol that all of
them support, and appoints one member as the leader. The leader computes the assignments, and the coordinator passes
them on. Subscriptions and assignments are opaque, so eager and cooperative assignors and Kafka Connect need no
special handling.

               JoinGroup                        all members have joined,
    Empty ----------------> PreparingRebalance ---- or the timeout ----> CompletingRebalance
      ^                       |     ^     ^                                 |          |
      +---- no members left --+     |     +--- a member joins or leaves ----+          | the leader's SyncGroup
                                    |                                                  v
                                    +--------- a member joins or leaves ----------- Stable

The generation increases whenever the group leaves PreparingRebalance. It fences the requests of outdated members.

Every change of the state, the members or the assignments is a record, so a generation is never reused and a stable
group continues after a failover. Only the waiting requests and the timers are lost.

A member is removed when one of these timeouts expires:

* Its session timeout, without a request. A member whose request is waiting for other members does not expire.
* The group's rebalance timeout, without a JoinGroup request. This does not apply to static members (KIP-345).
* The group's rebalance timeout, without a SyncGroup request in a new generation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from rayqueue.common.protocol.kafka_groups import (
    ClassicHeartbeatRequest,
    JoinedMember,
    JoinGroupRequest,
    JoinGroupResponse,
    KafkaCommitRequest,
    LeaveGroupRequest,
    LeaveGroupResponse,
    MemberIdentity,
    SyncGroupRequest,
    SyncGroupResponse,
)
from rayqueue.errors import (
    FencedInstance,
    GroupMaxSizeReached,
    IllegalGeneration,
    InconsistentGroupProtocol,
    InvalidSessionTimeout,
    RayQueueError,
    RebalanceInProgress,
    RecordTooLarge,
    UnknownMember,
)
from rayqueue.server.coordinator_runtime.timers import TimerKey
from rayqueue.server.groups import consumer_protocol
from rayqueue.server.groups.group import ClassicState, check_id, fenced_instance_error
from rayqueue.server.groups.records import (
    ClassicAssignment,
    ClassicAssignmentKey,
    ClassicGroupKey,
    ClassicGroupMetadata,
    ClassicMember,
    ClassicMemberKey,
    Record,
)
from rayqueue.server.groups.shard_context import ShardContext

EMPTY = "Empty"
PREPARING_REBALANCE = "PreparingRebalance"
COMPLETING_REBALANCE = "CompletingRebalance"
STABLE = "Stable"

# The limit for the metadata of all members together, because the leader receives it in one response.
MAX_GROUP_METADATA_BYTES = 64 << 20
# A shorter timeout would expire before any member could respond, and the group would rebalance continuously.
MIN_REBALANCE_TIMEOUT_MS = 100
# The time that a new member has to join with the id that it was given (KIP-394). A rebalance does not wait for it.
NEW_MEMBER_ID_TIMEOUT_MS = 30_000


class ClassicGroup:
    """Runs the rebalances of one group. The object holds no state while the group has no members.

    A method that takes a `call` either raises an error, or answers the call exactly once, now or later.

    Attributes:
        last_contact_ms: The time at which each member's session was last renewed.
    """

    def __init__(self, group_id: str, shard: ShardContext) -> None:
        self.group_id = group_id
        self.last_contact_ms: dict[str, int] = {}
        self._shard = shard
        self._config = shard.config()
        self._joining: dict[str, Any] = {}  # The waiting JoinGroup calls by member id, in the order of their arrival.
        self._syncing: dict[str, Any] = {}  # The waiting SyncGroup calls by member id.
        self._unsynced: set[str] = set()  # The members that have not sent SyncGroup in this generation.

    @property
    def stored(self) -> ClassicState:
        """The part of the group's state that is in the log."""
        return self._shard.state.group_or_empty(self.group_id).classic

    @property
    def waiting_calls(self) -> list[Any]:
        """The calls that have not been answered."""
        return [*self._joining.values(), *self._syncing.values()]

    @property
    def _metadata(self) -> ClassicGroupMetadata:
        return self.stored.metadata or ClassicGroupMetadata(EMPTY, 0, "")

    def resume(self) -> None:
        """Starts the sessions after the shard was loaded, and restarts an interrupted rebalance."""
        stored = self.stored
        for member_id in stored.members:
            self._renew_session(member_id)
        if self._metadata.state != STABLE:
            # A member that has never had an assignment may not know its id, and would delay the rebalance.
            for member_id in sorted(stored.members.keys() - stored.assignments.keys()):
                self._remove_member(member_id)
            self._prepare_rebalance()

    # JoinGroup

    def join(self, call: Any, request: JoinGroupRequest) -> None:
        """Handles the JoinGroup request of a new member, a known member, or the successor of a static member.

        Raises:
            InvalidGroup: An id is empty or too long.
            InvalidSessionTimeout: The session timeout is not positive.
            InconsistentGroupProtocol: The member has no protocol in common with the others.
            UnknownMember: The member id is not known.
            FencedInstance: Another member has replaced the sender.
            GroupMaxSizeReached: The group is full.
            RecordTooLarge: The member's metadata is too large.
        """
        member_id = request.member_id or request.new_member_id
        previous_id = self._check_join(request)
        if not request.member_id and not request.instance_id and request.requires_member_id:
            self._start_timer(self._timer("pending", member_id), NEW_MEMBER_ID_TIMEOUT_MS)
            self._shard.respond(call, JoinGroupResponse(member_id))
            return
        previous = self.stored.members.get(previous_id)
        member = ClassicMember(
            previous.instance_id if previous else request.instance_id,
            request.host,
            request.client_id,
            request.session_timeout_ms,
            max(request.rebalance_timeout_ms, MIN_REBALANCE_TIMEOUT_MS),
            request.protocols,
            _subscribed_topics(request),
        )
        records: list[Record] = [(ClassicMemberKey(self.group_id, member_id), member)]
        self._shard.check_size(records, RecordTooLarge)
        before = self._metadata
        self._shard.timers.cancel(self._timer("pending", member_id))
        if member != previous or member_id != previous_id:
            self._shard.write(records)
        is_successor = previous is not None and previous_id != member_id
        if is_successor:
            self._replace_static_member(previous_id, member_id)
        self._update(protocol_type=request.protocol_type, empty_since_ms=0)
        self._renew_session(member_id)

        if previous is None or before.state == PREPARING_REBALANCE or before.protocol_type != request.protocol_type:
            keeps_generation = False
        elif is_successor:
            # Before the group is stable, the leader may be computing an assignment for the previous member id.
            keeps_generation = before.state == STABLE and self._select_protocol() == before.protocol
        else:
            # The leader of a stable group joins to request a rebalance, for example because partitions were added.
            is_request = before.state == STABLE and member_id == before.leader_id
            keeps_generation = member.protocols == previous.protocols and not is_request

        if not keeps_generation:
            self._await_generation(call, member_id, is_new=previous is None)
        elif is_successor and previous_id == before.leader_id and not request.can_skip_assignment:
            # The member must not learn that it leads, because it would compute an assignment that is never used.
            self._shard.respond(call, replace(self._join_response(member_id), leader_id=previous_id, members=[]))
        else:
            skip_assignment = is_successor and previous_id == before.leader_id
            self._shard.respond(call, replace(self._join_response(member_id), skip_assignment=skip_assignment))

    def _check_join(self, request: JoinGroupRequest) -> str:
        """Validates a request, and returns the id of the member that it updates or replaces, or "" for none."""
        check_id("group id", self.group_id)
        check_id("member id", request.member_id or request.new_member_id)
        if request.instance_id:
            check_id("group.instance.id", request.instance_id)
        if request.session_timeout_ms <= 0:
            raise InvalidSessionTimeout(f"session.timeout.ms must be positive, not {request.session_timeout_ms}.")
        if self._shard.state.group_or_empty(self.group_id).members:
            raise InconsistentGroupProtocol(
                f"Group {self.group_id!r} has members that use the consumer protocol (KIP-848). Set "
                "group.protocol=consumer, or stop those members first."
            )
        if not request.member_id:
            previous_id = self._static_member(request.instance_id)
        elif not request.instance_id and self._timer("pending", request.member_id) in self._shard.timers.deadlines:
            previous_id = ""
        else:
            self._check_member(request.member_id, request.instance_id)
            previous_id = request.member_id
        others = [member for member_id, member in self.stored.members.items() if member_id != previous_id]
        has_other_type = not request.protocol_type or (others and request.protocol_type != self._metadata.protocol_type)
        if has_other_type or not _common_protocols([request, *others]):
            raise InconsistentGroupProtocol(
                f"The member has no protocol in common with group {self.group_id!r}. Configure the same "
                "partition.assignment.strategy for all members."
            )
        if not previous_id and len(others) >= self._config.max_group_size:
            raise GroupMaxSizeReached(
                f"Group {self.group_id!r} has reached group.max.size={self._config.max_group_size}. Close a member, or "
                "raise the limit with 'rayqueue config set'."
            )
        if _metadata_bytes([request, *others]) > MAX_GROUP_METADATA_BYTES:
            raise GroupMaxSizeReached(
                f"The subscriptions of group {self.group_id!r} exceed {MAX_GROUP_METADATA_BYTES} bytes. Use fewer "
                "members or topics."
            )
        return previous_id

    def _replace_static_member(self, previous_id: str, member_id: str) -> None:
        """Passes the assignment and the leadership of a static member to its successor."""
        if (assignment := self.stored.assignments.get(previous_id)) is not None:
            self._shard.write([(ClassicAssignmentKey(self.group_id, member_id), assignment)])
        if self._metadata.leader_id == previous_id:
            self._update(leader_id=member_id)
        instance_id = self.stored.members[member_id].instance_id
        self._remove_member(previous_id, fenced_instance_error(self.group_id, instance_id))

    def _await_generation(self, call: Any, member_id: str, is_new: bool) -> None:
        """Makes a JoinGroup call wait for the next generation, and starts a rebalance if there is none."""
        self._answer(self._joining, member_id, self._rebalance_error())  # The member has abandoned its earlier call.
        self._joining[member_id] = call
        delay = self._timer("delay")
        is_forming = self._metadata.state == EMPTY or delay in self._shard.timers.deadlines
        if is_new and is_forming and self._config.initial_rebalance_delay_ms:
            self._start_timer(delay, self._config.initial_rebalance_delay_ms)
        self._rebalance()

    def _rebalance(self) -> None:
        """Reacts to a change of the members."""
        if self._metadata.state == PREPARING_REBALANCE:
            self._complete_join_if_ready()
        else:
            self._prepare_rebalance()

    def _prepare_rebalance(self) -> None:
        self._update(state=PREPARING_REBALANCE)
        self._unsynced.clear()
        for member_id in list(self._syncing):
            self._answer(self._syncing, member_id, self._rebalance_error())
        self._start_rebalance_timer()
        self._complete_join_if_ready()

    def _complete_join_if_ready(self) -> None:
        members = self.stored.members
        is_delayed = self._timer("delay") in self._shard.timers.deadlines
        if not members or (len(self._joining) == len(members) and not is_delayed):
            self._complete_join()

    def _complete_join(self) -> None:
        """Starts the next generation with the current members."""
        timers = self._shard.timers
        metadata = self._metadata
        generation = metadata.generation + 1
        timers.cancel(self._timer("delay"))
        if not self.stored.members:
            timers.cancel(self._timer("rebalance"))
            empty_since_ms = max(self._shard.wall_ms(), 1)
            self._update(state=EMPTY, generation=generation, protocol="", leader_id="", empty_since_ms=empty_since_ms)
            return
        self._start_rebalance_timer()
        if not self._joining:
            return  # Only absent static members remain. They either return or their sessions expire.
        leader_id = metadata.leader_id if metadata.leader_id in self._joining else next(iter(self._joining))
        protocol = self._select_protocol()
        self._update(state=COMPLETING_REBALANCE, generation=generation, protocol=protocol, leader_id=leader_id)
        self._unsynced = set(self._joining)
        for member_id in list(self._joining):
            self._answer(self._joining, member_id, self._join_response(member_id))

    def _select_protocol(self) -> str:
        """Returns the common protocol that most members prefer. A tie keeps the current protocol."""
        members = self.stored.members.values()
        current = self._metadata.protocol
        common = _common_protocols(members)
        votes = Counter(next(p.name for p in member.protocols if p.name in common) for member in members)
        return max(votes, key=lambda name: (votes[name], name == current, name))

    def _join_response(self, member_id: str) -> JoinGroupResponse:
        metadata = self._metadata
        response = JoinGroupResponse(
            member_id, metadata.generation, metadata.protocol_type, metadata.protocol, metadata.leader_id
        )
        if member_id == metadata.leader_id:
            response.members = [
                JoinedMember(key, member.instance_id, member.metadata_for(metadata.protocol))
                for key, member in sorted(self.stored.members.items())
            ]
        return response

    # SyncGroup

    def sync(self, call: Any, request: SyncGroupRequest) -> None:
        """Handles a SyncGroup request. The leader's request makes the group stable.

        Raises:
            UnknownMember, FencedInstance, IllegalGeneration: The sender is not a member of this generation.
            InconsistentGroupProtocol: The sender expects another protocol.
            RebalanceInProgress: The next rebalance has started.
            RecordTooLarge: The assignments are too large. The group rebalances again.
        """
        self._check_generation(request.member_id, request.instance_id, request.generation)
        member_id = request.member_id
        metadata = self._metadata
        has_other_type = request.protocol_type not in (None, metadata.protocol_type)
        if has_other_type or request.protocol not in (None, metadata.protocol):
            raise InconsistentGroupProtocol(f"Group {self.group_id!r} uses the protocol {metadata.protocol!r}.")
        if metadata.state == PREPARING_REBALANCE:
            raise self._rebalance_error()
        if metadata.state == COMPLETING_REBALANCE and member_id == metadata.leader_id:
            self._store_assignments(request)
        self._unsynced.discard(member_id)
        self._answer(self._syncing, member_id, self._rebalance_error())  # The member has abandoned its earlier call.
        self._syncing[member_id] = call
        if self._metadata.state == STABLE:
            for key in list(self._syncing):
                response = SyncGroupResponse(
                    metadata.protocol_type, metadata.protocol, self.stored.assignments[key].data
                )
                self._answer(self._syncing, key, response)

    def _store_assignments(self, request: SyncGroupRequest) -> None:
        given = {entry.member_id: entry.assignment for entry in request.assignments}
        records: list[Record] = [
            (ClassicAssignmentKey(self.group_id, member_id), ClassicAssignment(given.get(member_id, b"")))
            for member_id in sorted(self.stored.members)
        ]
        try:
            self._shard.check_size(records, RecordTooLarge)
        except RecordTooLarge:
            self._prepare_rebalance()
            raise
        self._shard.write(records)
        self._update(state=STABLE)

    # Heartbeats, commits and LeaveGroup

    def heartbeat(self, request: ClassicHeartbeatRequest) -> None:
        """Renews a member's session.

        Raises:
            UnknownMember, FencedInstance, IllegalGeneration: The sender is not a member of this generation.
            RebalanceInProgress: The member must join again.
        """
        self._check_generation(request.member_id, request.instance_id, request.generation)
        self._renew_session(request.member_id)
        if self._metadata.state == PREPARING_REBALANCE:
            raise self._rebalance_error()

    def accept_commit(self, request: KafkaCommitRequest, is_transactional: bool) -> None:
        """Checks that a member may commit, and renews its session.

        A member may commit while a rebalance is being prepared, because that is when it gives up its partitions.

        Raises:
            UnknownMember, FencedInstance, IllegalGeneration: The sender is not a member of this generation.
            RebalanceInProgress: The generation has no assignments yet. As in Kafka, a transaction is exempt from this.
        """
        self._check_generation(request.member_id, request.instance_id, request.epoch)
        if self._metadata.state == COMPLETING_REBALANCE and not is_transactional:
            raise self._rebalance_error()
        self._renew_session(request.member_id)

    def leave(self, request: LeaveGroupRequest) -> LeaveGroupResponse:
        """Removes members, and rebalances the others."""
        size = len(self.stored.members)
        errors = [self._leave(identity) for identity in request.members]
        if len(self.stored.members) < size:
            self._rebalance()
        return LeaveGroupResponse(errors)

    def _leave(self, identity: MemberIdentity) -> int:
        """Removes one member, and returns the error code. An administrator names only the instance id."""
        member_id = identity.member_id or self._static_member(identity.instance_id)
        if (pending := self._timer("pending", member_id)) in self._shard.timers.deadlines:
            self._shard.timers.cancel(pending)
            return 0
        try:
            self._check_member(member_id, identity.instance_id)
        except (UnknownMember, FencedInstance) as error:
            return error.code
        self._remove_member(member_id)
        return 0

    # Members

    def _static_member(self, instance_id: str) -> str:
        """Returns the id of the member with this instance id, or ""."""
        members = self.stored.members.items() if instance_id else ()
        return next((member_id for member_id, member in members if member.instance_id == instance_id), "")

    def _check_member(self, member_id: str, instance_id: str) -> None:
        member = self.stored.members.get(member_id)
        if member is None or instance_id not in ("", member.instance_id):
            if self._static_member(instance_id):
                raise fenced_instance_error(self.group_id, instance_id)
            raise self._unknown_error(member_id)

    def _check_generation(self, member_id: str, instance_id: str, generation: int) -> None:
        self._check_member(member_id, instance_id)
        if generation != self._metadata.generation:
            raise IllegalGeneration(
                f"Group {self.group_id!r} is in generation {self._metadata.generation}, not {generation}. The member "
                "must rejoin."
            )

    def _remove_member(self, member_id: str, error: RayQueueError | None = None) -> None:
        """Removes a member and fails its waiting calls. The caller starts the rebalance."""
        for calls in (self._joining, self._syncing):
            self._answer(calls, member_id, error or self._unknown_error(member_id))
        self._unsynced.discard(member_id)
        del self.last_contact_ms[member_id]
        self._shard.timers.cancel(self._timer("session", member_id))
        self._shard.write([(key(self.group_id, member_id), None) for key in (ClassicAssignmentKey, ClassicMemberKey)])

    def _answer(self, calls: dict[str, Any], member_id: str, response: Any) -> None:
        """Answers a member's waiting call, if it has one. The member's session starts again."""
        if member_id in calls:
            self._shard.respond(calls.pop(member_id), response)
            self._renew_session(member_id)

    def _update(self, **changes: Any) -> None:
        metadata = replace(self._metadata, **changes)
        if metadata != self.stored.metadata:
            self._shard.write([(ClassicGroupKey(self.group_id), metadata)])

    # Timers

    def expire(self, kind: str, member_id: str) -> None:
        """Handles an expired timer."""
        match kind:
            case "session" if member_id in self._joining or member_id in self._syncing:
                self._renew_session(member_id)
            case "session":
                self._remove_member(member_id)
                self._rebalance()
            case "delay":
                self._complete_join_if_ready()
            case "rebalance":
                self._rebalance_timed_out()
            case _:
                assert kind == "pending"  # A new member id is valid only for as long as its timer exists.

    def extend_sessions(self, grace_ms: int) -> None:
        """Lets no session expire within `grace_ms`, or within its own timeout if that is shorter."""
        for member_id, member in self.stored.members.items():
            earliest_ms = self._shard.now_ms() + min(member.session_timeout_ms, grace_ms)
            self._shard.timers.postpone(self._timer("session", member_id), earliest_ms)

    def _rebalance_timed_out(self) -> None:
        if self._metadata.state == PREPARING_REBALANCE:
            for member_id, member in sorted(self.stored.members.items()):
                if member_id not in self._joining and not member.instance_id:
                    self._remove_member(member_id)
            self._complete_join()
        elif self._unsynced:
            for member_id in sorted(self._unsynced):
                self._remove_member(member_id)
            self._prepare_rebalance()

    def _renew_session(self, member_id: str) -> None:
        self.last_contact_ms[member_id] = self._shard.now_ms()
        self._start_timer(self._timer("session", member_id), self.stored.members[member_id].session_timeout_ms)

    def _start_rebalance_timer(self) -> None:
        timeout_ms = max((member.rebalance_timeout_ms for member in self.stored.members.values()), default=0)
        self._start_timer(self._timer("rebalance"), timeout_ms)

    def _start_timer(self, key: TimerKey, duration_ms: int) -> None:
        self._shard.timers.set(key, self._shard.now_ms() + duration_ms)

    def _timer(self, kind: str, member_id: str = "") -> TimerKey:
        return "classic", self.group_id, kind, member_id

    # Errors

    def _rebalance_error(self) -> RebalanceInProgress:
        return RebalanceInProgress(f"Group {self.group_id!r} is rebalancing. The member must rejoin.")

    def _unknown_error(self, member_id: str) -> UnknownMember:
        return UnknownMember(f"{member_id!r} is not a member of group {self.group_id!r}. It must rejoin.")

    # Invariants

    def validate(self) -> None:
        """Asserts the invariants of a group that has members."""
        stored = self.stored
        metadata = self._metadata
        deadlines = self._shard.timers.deadlines
        members = stored.members.keys()
        assert members and metadata.state != EMPTY and _common_protocols(stored.members.values())
        assert self.last_contact_ms.keys() == members >= self._joining.keys() | self._syncing.keys() | self._unsynced
        assert all(self._timer("session", member_id) in deadlines for member_id in members)
        assert not self._joining or metadata.state == PREPARING_REBALANCE
        assert not self._syncing or metadata.state == COMPLETING_REBALANCE
        assert metadata.state == STABLE or self._timer("rebalance") in deadlines
        assert metadata.state != STABLE or stored.assignments.keys() == members
        if metadata.state != PREPARING_REBALANCE:
            assert metadata.leader_id in members and metadata.protocol in _common_protocols(stored.members.values())


def _common_protocols(members: Iterable[ClassicMember | JoinGroupRequest]) -> set[str]:
    """Returns the names of the protocols that every member supports. There must be at least one member."""
    return set.intersection(*({protocol.name for protocol in member.protocols} for member in members))


def _subscribed_topics(request: JoinGroupRequest) -> list[str] | None:
    if request.protocol_type != consumer_protocol.PROTOCOL_TYPE:
        return None
    topics = consumer_protocol.decode_subscription(request.protocols[0].metadata)  # All protocols have the same topics.
    return None if topics is None else sorted(set(topics))


def _metadata_bytes(members: Iterable[ClassicMember | JoinGroupRequest]) -> int:
    return sum(len(protocol.metadata) for member in members for protocol in member.protocols)
