"""The controller's rules for processes: registration, sessions, fencing and controlled shutdown.

Every process registers when it starts, and then keeps a session open by sending heartbeats. A broker or replica actor
that has no session for too long is *fenced*. That does not prove that the process is dead, and no safety rule assumes
it. A fenced leader that is still running learns about its successor from the metadata log, and its followers reject
its leader epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import (
    BROKER,
    CONSOLE,
    COORDINATOR,
    GROUPS,
    ActorFencingRecord,
    ActorKey,
    BrokerFencingRecord,
    BrokerRecord,
    ConsoleRecord,
    ControlledShutdownRecord,
    CoordinatorRecord,
    GroupActorRecord,
    PartitionRecord,
    ProcessKey,
    ProducerIdsRecord,
    Record,
    ReplicaActorRecord,
    RetireCoordinatorRecord,
    UnregisterCoordinatorRecord,
)
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import (
    AllocateProducerIds,
    ControlledShutdownRequest,
    ControlledShutdownResponse,
    ProducerIdBlock,
    RegisterBroker,
    RegisterConsole,
    RegisterCoordinator,
    Registered,
    RegisterGroupActor,
    RegisterReplicaActor,
)
from rayqueue.common.protocol.features import Release
from rayqueue.errors import BrokerNotAvailable, ClusterMismatch, ConfigError, ProcessReplaced
from rayqueue.server.controller import drains, partitions
from rayqueue.server.controller.result import ControllerResult

PRODUCER_ID_BLOCK = 1_000
# The maximum number of replica actors that a broker can register, regardless of its settings.
ALLOWED_POOL_SIZE_MAX = 256
# A broker's own process serves no records, so it can be absent for longer than a replica actor without harm.
BROKER_SESSION_FACTOR = 3

# --- Sessions ---


@dataclass(frozen=True)
class SessionTimeouts:
    """How long a process can be without a session before it is fenced, in milliseconds.

    Attributes:
        broker_ms: The limit for a broker.
        actor_ms: The limit for a replica actor after its registration, a controller failover or a controller pause.
        reconnect_ms: The limit for a replica actor whose session has closed. It determines the failover time.
        failover_ms: The minimum for a replica actor at a new controller. The time since the actor's last heartbeat to
            that coordinator counts towards `actor_ms`, down to this minimum.
    """

    broker_ms: int = 6_000
    actor_ms: int = 1_500
    reconnect_ms: int = 100
    failover_ms: int = 300

    @classmethod
    def of(cls, config: BrokerConfig) -> SessionTimeouts:
        """Returns the timeouts that follow from `broker.session.timeout.ms`."""
        session_ms = config.broker_session_timeout_ms
        return cls(broker_ms=BROKER_SESSION_FACTOR * session_ms, actor_ms=session_ms)


class SessionManager:
    """Tracks the sessions, and the deadlines of the processes that have none.

    After `refresh`, a broker or replica actor has a deadline if and only if it is unfenced and has no session. A
    process can briefly have several sessions while it reconnects.

    Args:
        state: The controller's state. This object maintains `state.sessions`.
        timeouts: The session timeouts. The attribute of this name can be replaced, which affects later deadlines.
        now_ms: The current monotonic time.
        idle_ms: The time since the last heartbeat of each incarnation, as far as it is known.
    """

    def __init__(self, state: ClusterState, timeouts: SessionTimeouts, now_ms: int, idle_ms: Mapping[str, int]) -> None:
        self._state = state
        self.timeouts = timeouts
        self._deadlines: dict[ProcessKey, tuple[str, int]] = {}  # The incarnation and the time.
        self._grace_until_ms = now_ms
        self._refreshed_at: int | None = None
        self._update_deadlines(now_ms)
        for key, (incarnation, _) in self._deadlines.items():
            if incarnation in idle_ms and key[1] != BROKER:
                remaining_ms = max(timeouts.failover_ms, timeouts.actor_ms - idle_ms[incarnation])
                self._deadlines[key] = incarnation, now_ms + remaining_ms

    def open(self, incarnation: str) -> None:
        """Records a new session."""
        self._state.sessions[incarnation] += 1
        self._refreshed_at = None

    def close(self, incarnation: str, now_ms: int) -> None:
        """Records the end of a session."""
        state = self._state
        self._refreshed_at = None
        state.sessions[incarnation] -= 1
        if state.sessions[incarnation] > 0:
            return
        del state.sessions[incarnation]
        for key, actor in state.replica_actors.items():
            if actor.incarnation == incarnation and key not in state.fenced_actors:
                self._deadlines[key] = incarnation, max(now_ms + self.timeouts.reconnect_ms, self._grace_until_ms)

    def on_controller_paused(self, now_ms: int) -> None:
        """Extends all deadlines, because a pause of the controller closes the sessions of healthy processes."""
        self._grace_until_ms = now_ms + self.timeouts.actor_ms
        for key, (incarnation, deadline_ms) in self._deadlines.items():
            self._deadlines[key] = incarnation, max(deadline_ms, self._grace_until_ms)

    def refresh(self, end: int, now_ms: int) -> None:
        """Updates the deadlines if a session or `end`, the length of the metadata log, has changed."""
        if end != self._refreshed_at:
            self._refreshed_at = end
            self._update_deadlines(now_ms)

    def _update_deadlines(self, now_ms: int) -> None:
        previous, self._deadlines = self._deadlines, {}
        for key, incarnation in self._disconnected():
            if key in previous and previous[key][0] == incarnation:
                self._deadlines[key] = previous[key]
            else:
                timeout_ms = self.timeouts.broker_ms if key[1] == BROKER else self.timeouts.actor_ms
                self._deadlines[key] = incarnation, now_ms + timeout_ms

    def _disconnected(self) -> Iterator[tuple[ProcessKey, str]]:
        """Yields the unfenced processes that have no session, with their incarnations."""
        state = self._state
        for broker_id, broker in state.brokers.items():
            if broker_id not in state.fenced_brokers and broker.incarnation not in state.sessions:
                yield (broker_id, BROKER), broker.incarnation
        for key, actor in state.replica_actors.items():
            if key not in state.fenced_actors and actor.incarnation not in state.sessions:
                yield key, actor.incarnation

    def expired(self, now_ms: int) -> list[ProcessKey]:
        """Returns the processes that the caller must fence."""
        return sorted(key for key, (_, deadline_ms) in self._deadlines.items() if now_ms >= deadline_ms)

    def next_deadline_ms(self) -> int | None:
        """Returns the earliest deadline, if there is one."""
        return min((deadline_ms for _, deadline_ms in self._deadlines.values()), default=None)

    def validate(self) -> None:
        """Asserts the invariants."""
        assert all(count > 0 for count in self._state.sessions.values())
        assert self._deadlines.keys() == {key for key, _ in self._disconnected()}


# --- Fencing ---
#
# These generators rely on the caller to replay each record before it takes the next one.

_PartitionRule = Callable[[ClusterState, PartitionRecord, int], PartitionRecord | None]


def _apply_to_actor(state: ClusterState, key: ActorKey, rule: _PartitionRule) -> list[PartitionRecord]:
    """Applies a rule to every replica of a replica actor, and returns the partitions that change."""
    return [record for _, partition in state.partitions_on(*key) if (record := rule(state, partition, key[0]))]


def fence(state: ClusterState, key: ProcessKey) -> Iterator[Record]:
    """Yields the records that fence a broker or a replica actor, and that move the actor's leaders."""
    if key[1] == BROKER:
        yield BrokerFencingRecord(key[0], True)
    else:
        yield ActorFencingRecord(*key, state.incarnation_of(key), True)
        yield from _apply_to_actor(state, key, partitions.on_fenced)


def unfence(state: ClusterState, incarnation: str) -> Iterator[Record]:
    """Yields the records for a process that has opened a session."""
    for broker_id in sorted(state.fenced_brokers):
        if state.brokers[broker_id].incarnation == incarnation:
            yield BrokerFencingRecord(broker_id, False)
            yield from drains.on_broker_online(state, state.brokers[broker_id])
    if not state.fenced_actors and not state.leaderless:
        return
    for key in [key for key, actor in state.replica_actors.items() if actor.incarnation == incarnation]:
        was_fenced = key in state.fenced_actors
        if was_fenced:
            yield ActorFencingRecord(*key, incarnation, False)
        # An election may have skipped this actor while it had no session, even if it was not fenced.
        yield from _apply_to_actor(state, key, partitions.on_reconnected)
        if was_fenced:
            yield from _apply_to_actor(state, key, partitions.elect_by_log_end)


# --- Registration ---
#
# Every registration is idempotent, because a process retries it if the response is lost. It fails with
# `UnsupportedVersion` if the release of the process does not support the cluster's feature level.


def _check_process(image: MetadataImage, key: ProcessKey, incarnation: str, release: Release) -> None:
    release.check_level(image.state.feature_level)
    # The registration of a dead process can arrive after that of its successor. Accepting it could make a dead process
    # the leader. If the controller has never seen the old incarnation, it cannot detect this. The live process then
    # learns from the metadata log that it was replaced, and restarts.
    if image.is_superseded(key, incarnation):
        raise ProcessReplaced(f"Process {incarnation} has been replaced by a newer one and must exit.")


def _registered(records: list[Record]) -> ControllerResult:
    return ControllerResult(records, Registered(-1))


def register_coordinator(image: MetadataImage, request: RegisterCoordinator) -> ControllerResult:
    """Registers a coordinator. If its directory id has changed, `VoterManager` replaces the old voter.

    Raises:
        ProcessReplaced: A newer process has registered.
    """
    _check_process(image, (request.coordinator_id, COORDINATOR), request.incarnation, request.release)
    record = CoordinatorRecord(
        request.coordinator_id,
        request.directory_id,
        request.incarnation,
        request.host,
        request.port,
        request.node_id,
        request.release,
        request.external,
    )
    return _registered([] if image.state.coordinators.get(request.coordinator_id) == record else [record])


@dataclass(frozen=True)
class RetireCoordinators:
    """Makes coordinators leave the quorum, or unregisters them if they `have_left`. The placer submits this request."""

    voters: list[Voter]
    have_left: bool = False


def retire_coordinators(state: ClusterState, request: RetireCoordinators) -> ControllerResult:
    """Handles `RetireCoordinators`. It ignores a coordinator that has registered with another directory since."""
    record_type = UnregisterCoordinatorRecord if request.have_left else RetireCoordinatorRecord
    registered = {one.voter for one in state.coordinators.values()}
    return ControllerResult([record_type(one.coordinator_id) for one in request.voters if one in registered], Empty())


def register_broker(image: MetadataImage, request: RegisterBroker) -> ControllerResult:
    """Registers and unfences a broker.

    Raises:
        ProcessReplaced: A newer process has registered.
        ClusterMismatch: The broker id belongs to another data directory.
        ConfigError: The broker id or the pool size is out of range.
    """
    state = image.state
    broker_id = request.broker_id
    _check_process(image, (broker_id, BROKER), request.incarnation, request.release)
    if broker_id < 0 or not 1 <= request.pool_size <= ALLOWED_POOL_SIZE_MAX:
        raise ConfigError(
            f"A broker needs a non-negative id and 1 to {ALLOWED_POOL_SIZE_MAX} replica actors, not id {broker_id} and "
            f"{request.pool_size} actors."
        )
    previous = state.brokers.get(broker_id)
    if previous is not None and not _may_use_directory(state, previous, request):
        raise ClusterMismatch(
            f"Broker id {broker_id} belongs to directory {previous.directory_id}, not {request.directory_id}. Restore "
            "the broker's old directory, or start this broker with a new id."
        )
    record = BrokerRecord(
        broker_id,
        request.directory_id,
        request.incarnation,
        request.host,
        request.port,
        request.node_id,
        request.pool_size,
        request.zone,
        request.release,
        request.external,
    )
    if previous == record and broker_id not in state.fenced_brokers:
        return _registered([])
    records: list[Record] = [record, *drains.on_broker_online(state, record)]
    if previous is not None and previous.pool_size < record.pool_size:
        # Some replicas move to actors that have not registered. Such an actor has no session that could expire, so its
        # replicas leave the ISR now.
        for _, partition in state.partitions():
            is_new_actor = (broker_id, partition.slot % record.pool_size) not in state.replica_actors
            if is_new_actor and (change := partitions.remove_from_isr(state, partition, broker_id)):
                records.append(change)
    return _registered(records)


def _may_use_directory(state: ClusterState, previous: BrokerRecord, request: RegisterBroker) -> bool:
    """Returns whether a broker has its old directory, or can replace it by copying every partition from other brokers.

    A directory that has the only copy of a partition must be restored instead, because it may merely be unmounted.
    """
    if previous.directory_id == request.directory_id:
        return True
    has_only_copy = any(partition.candidates == {request.broker_id} for _, partition in state.partitions())
    return previous.node_id == request.node_id and not has_only_copy


def register_replica_actor(image: MetadataImage, request: RegisterReplicaActor) -> ControllerResult:
    """Registers a replica actor, and applies the rules for a clean or an unclean restart to its replicas.

    The restart is unclean if the actor reports that unsynced data may be lost, or if its directory was not last used by
    the registered incarnation (KIP-966). This also applies with `flush.messages=1`. Recovery cannot distinguish a
    corrupt batch near the end of a log from a torn tail, so the log may have become shorter than those of the other
    replicas. A replica whose log is missing has lost all its records, however the previous process ended.

    Raises:
        ProcessReplaced: A newer process has registered.
        BrokerNotAvailable: The broker has not registered with this pool size yet.
        ClusterMismatch: The slot does not exist.
    """
    state = image.state
    key = (request.broker_id, request.slot)
    _check_process(image, key, request.incarnation, request.release)
    broker = state.brokers.get(request.broker_id)
    # The pool size determines which partitions the actor hosts, so the actor and the metadata must agree on it.
    if broker is None or request.pool_size != broker.pool_size:
        raise BrokerNotAvailable(f"Broker {request.broker_id} has not registered with {request.pool_size} actors yet.")
    if not 0 <= request.slot < broker.pool_size:
        raise ClusterMismatch(f"Broker {request.broker_id} has slots 0 to {broker.pool_size - 1}, not {request.slot}.")
    previous = state.incarnation_of(key)
    if previous == request.incarnation:
        return _registered([])
    is_clean = not request.unclean and previous in ("", request.previous_incarnation)
    rule = partitions.on_clean_restart if is_clean else partitions.on_unclean_restart
    records: list[Record] = [
        ReplicaActorRecord(*key, request.incarnation, request.host, request.port, request.release, request.external)
    ]
    logs = None if request.logs is None else set(request.logs)
    unmarked_logs = set(request.unmarked_logs)
    for _, partition in state.partitions_on(*key):
        log = partition.topic_id, partition.partition
        # A slot that registers for the first time has no logs yet, unless a change of the pool size gave it some.
        lacks_marker = bool(previous) and logs is not None and log not in logs
        if lacks_marker:
            record = partitions.on_restart_without_log(state, partition, request.broker_id, log in unmarked_logs)
        else:
            record = rule(state, partition, request.broker_id)
        if record:
            records.append(record)
    return _registered(records)


def register_group_actor(image: MetadataImage, request: RegisterGroupActor) -> ControllerResult:
    """Registers a group coordinator.

    Raises:
        ProcessReplaced: A newer process has registered.
        BrokerNotAvailable: Its broker has not registered yet.
    """
    _check_process(image, (request.broker_id, GROUPS), request.incarnation, request.release)
    if request.broker_id not in image.state.brokers:
        raise BrokerNotAvailable(f"Broker {request.broker_id} has not registered yet.")
    record = GroupActorRecord(
        request.broker_id, request.incarnation, request.host, request.port, request.release, request.external
    )
    return _registered([] if image.state.group_actors.get(request.broker_id) == record else [record])


def register_console(image: MetadataImage, request: RegisterConsole) -> ControllerResult:
    """Registers the console.

    Raises:
        ProcessReplaced: A newer process has registered.
        BrokerNotAvailable: The console belongs on the node of another broker.
    """
    _check_process(image, CONSOLE, request.incarnation, request.release)
    if request.broker_id != (broker_id := image.state.console_broker()):
        raise BrokerNotAvailable(f"The console belongs to broker {broker_id}, not to broker {request.broker_id}.")
    record = ConsoleRecord(request.broker_id, request.incarnation, request.host, request.port, request.release)
    return _registered([] if image.state.console == record else [record])


# --- Other requests from brokers ---


def controlled_shutdown(state: ClusterState, request: ControlledShutdownRequest) -> ControllerResult:
    """Moves a broker's leaders to other replicas and removes it from every ISR that has another connected member.

    The response waits until the new leaders have applied the change.

    Raises:
        ClusterMismatch: The broker process has been replaced.
    """
    broker_id = request.broker_id
    broker = state.brokers.get(broker_id)
    if broker is None or broker.incarnation != request.incarnation:
        raise ClusterMismatch(f"Process {request.incarnation} of broker {broker_id} has been replaced.")
    records: list[Record] = []
    new_leaders: set[ActorKey] = set()
    remaining = 0
    for _, partition in state.partitions():
        if broker_id not in partition.isr:
            continue
        record = partitions.remove_from_isr(state, partition, broker_id)
        if record is None:
            # The broker should wait for this partition only if another replica can catch up.
            remaining += any(state.is_active(partition, other) for other in partition.replicas if other != broker_id)
            continue
        records.append(record)
        if record.leader != partition.leader and (actor := state.leader_actor(record)):
            new_leaders.add((actor.broker_id, actor.slot))
    if state.shutting_down.get(broker_id) != broker.incarnation:
        records.append(ControlledShutdownRecord(broker_id, broker.incarnation))
    response = ControlledShutdownResponse(-1, remaining)
    return ControllerResult(records, response, lambda: frozenset(new_leaders), timeout_ms=request.timeout_ms)


def allocate_producer_ids(state: ClusterState, request: AllocateProducerIds) -> ControllerResult:
    """Allocates a block of unique producer ids to a broker."""
    first = state.next_producer_id
    return ControllerResult([ProducerIdsRecord(first + PRODUCER_ID_BLOCK)], ProducerIdBlock(first, PRODUCER_ID_BLOCK))
