"""The controller: the state machine of the active coordinator.

::

    Call -> handler -> records -> replay -> Append -> Committed -> (Applied ...) -> Reply

A handler returns records and a response. The controller replays the records immediately, so that the next request sees
them, and asks `CoordinatorNode` to append them to the Raft log. It holds the response until the records are committed
and, for some requests, until the affected replica actors have applied them.

A response without records of its own also waits until all earlier records are committed, because it may depend on
them. It is marked `is_read`, and the node confirms its leadership with a majority before sending it. Otherwise a
deposed controller could respond with stale state. A response with records needs no such check, because their commit
proves the leadership.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any

import msgspec

from rayqueue.common.metadata.records import (
    ActorKey,
    BrokerDrainRecord,
    ClusterRecord,
    ControlledShutdownRecord,
    PartitionRecord,
    ReassignmentThrottleRecord,
    Record,
    ReplicaActorRecord,
    SettingsRecord,
    encode_record,
)
from rayqueue.common.metadata.responses import describe_cluster
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.protocol import (
    backlog as backlog_messages,
    controller as messages,
    registry as registry_messages,
    security as security_messages,
    tiering as tiering_messages,
)
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import ChangeResponse, MetadataRequest
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterMismatch,
    ProtocolError,
    RayQueueError,
    RecordTooLarge,
    RequestTimeout,
)
from rayqueue.server.controller import (
    backup,
    brokers,
    drains,
    features,
    holds,
    partitions,
    queues,
    recovery,
    registry,
    security,
    settings,
    tiering,
    topics,
)
from rayqueue.server.controller.result import ControllerResult
from rayqueue.server.controller.topics import ControllerContext

# The maximum time that a metadata request waits for its `min_index`.
METADATA_WAIT_MS = 2_000
# The maximum timeout of any request.
MAX_WAIT_MS = 10 * 60 * 1000
# The maximum size of the records of one request. They form one Raft entry, which must fit into one message.
COMMAND_BYTES_MAX = 12 * 1024 * 1024
# The number of background changes per Raft entry. Raft limits both the number and the size of uncommitted entries.
CHANGES_PER_ENTRY = 5_000
# The time that an automatic unclean election waits for an in-sync or eligible replica. When a cluster restarts, the
# first replica to return is not necessarily the best one.
UNCLEAN_GRACE_MS = 5_000
# A controlled shutdown is cancelled after this time, because the tool that started it must have been interrupted.
SHUTDOWN_EXPIRY_MS = 120_000
# Each leader change makes clients refresh their metadata, so a large rebalance is split into steps.
REBALANCE_STEP_LEADERS = 1_000
REBALANCE_STEP_MS = 1_000
# The time between attempts to move the leaders and replicas of drained brokers.
DRAIN_STEP_MS = 1_000

# --- Events ---


class Call(msgspec.Struct, frozen=True):
    """A request. It gets exactly one `Reply` with the same `call` number."""

    call: int
    request: Any


class Committed(msgspec.Struct, frozen=True):
    """All records before index `end` are committed."""

    end: int


class SessionOpened(msgspec.Struct, frozen=True):
    """A process has connected and is sending heartbeats."""

    incarnation: str


class SessionClosed(msgspec.Struct, frozen=True):
    """A session has ended, because its connection closed or its heartbeats stopped."""

    incarnation: str


class Applied(msgspec.Struct, frozen=True):
    """A process has applied all records before `index`."""

    incarnation: str
    index: int


class Stalled(msgspec.Struct, frozen=True):
    """The coordinator's own process was paused, which may have closed the sessions of healthy processes."""


class Tick(msgspec.Struct, frozen=True):
    """The time returned by `next_deadline_ms` has been reached."""


Event = Call | Committed | SessionOpened | SessionClosed | Applied | Stalled | Tick

# --- Effects ---


class Append(msgspec.Struct, frozen=True):
    """Append these records atomically, and deliver `Committed` when they are committed."""

    records: list[Record]


class Publish(msgspec.Struct, frozen=True):
    """The records before index `end` can be sent to other processes."""

    end: int


class Reply(msgspec.Struct, frozen=True):
    """Respond to a call. `response` may be an error. If `is_read` is set, confirm the leadership first."""

    call: int
    response: Any
    is_read: bool


class LogMessage(msgspec.Struct, frozen=True):
    """Write a message to the process's log, at a level of the `logging` module."""

    level: int
    message: str


Effect = Append | Publish | Reply | LogMessage

# --- Requests ---


@dataclass(frozen=True)
class FormatCluster:
    """Initializes an empty metadata log. It has no effect on an initialized one.

    Attributes:
        cluster_id: The id for a new cluster.
        must_match: Whether to fail with `ClusterMismatch` if the log has another cluster id.
    """

    cluster_id: str
    must_match: bool = True


_Handler = Callable[[MetadataImage, Any, ControllerContext], ControllerResult]


def _with_context(handler: Callable[[ClusterState, Any, ControllerContext], ControllerResult]) -> _Handler:
    return lambda image, request, context: handler(image.state, request, context)


def _with_state(handler: Callable[[ClusterState, Any], ControllerResult]) -> _Handler:
    return lambda image, request, context: handler(image.state, request)


def _with_image(handler: Callable[[MetadataImage, Any], ControllerResult]) -> _Handler:
    return lambda image, request, context: handler(image, request)


# The handler for each request type. A handler raises a `RayQueueError` to reject the request.
COMMANDS: dict[type, _Handler] = {
    messages.CreateTopicsRequest: _with_context(topics.create_topics),
    messages.CreateInternalTopic: _with_context(topics.create_internal_topic),
    messages.CreatePartitionsRequest: _with_state(topics.create_partitions),
    messages.AlterSchemaRequest: _with_context(topics.alter_schema),
    messages.AlterConfigRequest: _with_context(topics.alter_config),
    messages.DeleteTopicsRequest: _with_state(topics.delete_topics),
    messages.DescribeGroupConfigRequest: _with_state(queues.describe_group_config),
    messages.AlterGroupConfigRequest: _with_state(queues.alter_group_config),
    messages.OpenQueueRequest: _with_context(queues.open_queue),
    backlog_messages.ResetHoldRequest: _with_image(holds.reset_hold),
    backlog_messages.AdvanceHoldRequest: _with_state(holds.advance_hold),
    tiering_messages.CommitRemoteLogRequest: _with_state(tiering.commit_remote_log),
    tiering_messages.FinishRemoteDeletionRequest: _with_state(tiering.finish_remote_deletion),
    tiering_messages.AttachTopicRequest: _with_context(tiering.attach_topic),
    tiering_messages.RefreshTopicRequest: _with_state(tiering.refresh_topic),
    security_messages.AlterUserRequest: _with_state(security.alter_user),
    security_messages.DeleteUserRequest: _with_state(security.delete_user),
    security_messages.DescribeUsersRequest: _with_state(security.describe_users),
    security_messages.CreateAclsRequest: _with_state(security.create_acls),
    security_messages.DeleteAclsRequest: _with_state(security.delete_acls),
    security_messages.DescribeAclsRequest: _with_state(security.describe_acls),
    security_messages.AlterQuotaRequest: _with_state(security.alter_quota),
    security_messages.DescribeQuotasRequest: _with_state(security.describe_quotas),
    registry_messages.SyncRegistryRequest: _with_state(registry.sync_registry),
    registry_messages.RegisterSchemaRequest: _with_state(registry.register_schema),
    registry_messages.DeleteVersionsRequest: _with_state(registry.delete_versions),
    registry_messages.SetCompatibilityRequest: _with_state(registry.set_compatibility),
    registry_messages.SetModeRequest: _with_state(registry.set_mode),
    registry_messages.RestoreSchemasRequest: _with_state(registry.restore_schemas),
    messages.DescribeClusterConfigRequest: _with_state(settings.describe_cluster_config),
    messages.AlterClusterConfigRequest: _with_state(settings.alter_cluster_config),
    settings.StartSettings: _with_state(settings.start_running_cluster),
    messages.AlterPartitionsRequest: _with_state(partitions.alter_partitions),
    messages.ResignRequest: _with_state(partitions.resign),
    messages.ReportLogEnds: _with_state(partitions.report_log_ends),
    messages.ElectLeadersRequest: _with_state(partitions.elect_leaders),
    messages.ReassignPartitionsRequest: _with_state(partitions.reassign_partitions),
    messages.ControlledShutdownRequest: _with_state(brokers.controlled_shutdown),
    messages.AllocateProducerIds: _with_state(brokers.allocate_producer_ids),
    backup.UpdateBackup: _with_state(backup.update_backup),
    drains.DrainBroker: _with_state(drains.drain_broker),
    drains.RemoveBroker: _with_state(drains.remove_broker),
    features.RaiseFeatureLevel: _with_state(features.raise_feature_level),
    brokers.RetireCoordinators: _with_state(brokers.retire_coordinators),
    messages.RegisterCoordinator: _with_image(brokers.register_coordinator),
    messages.RegisterBroker: _with_image(brokers.register_broker),
    messages.RegisterReplicaActor: _with_image(brokers.register_replica_actor),
    messages.RegisterGroupActor: _with_image(brokers.register_group_actor),
    messages.RegisterConsole: _with_image(brokers.register_console),
}


@dataclass
class _DeferredReply:
    """A response that waits until the records before `index` are committed, and for `result.awaited_actors`.

    For a metadata request, `response` is the request itself until the log has reached `index`.

    Attributes:
        blockers: The incarnations that are known to delay the response. Finding them can take a scan of all partitions,
            so the controller looks again only when this set is empty. A new record or a closed session empties it.
    """

    response: Any
    index: int
    result: ControllerResult
    deadline_ms: int
    blockers: set[str] = field(default_factory=set)


class Controller:
    """The state machine of the active coordinator. It lives for one Raft epoch.

    Args:
        context: The settings and other inputs.
        image: An image of the whole log, all of which is committed. The controller takes ownership of it.
        epoch: The Raft epoch.
        address: The coordinator's host and port.
        now_ms: The current monotonic time.
        idle_ms: The time since the last heartbeat of each incarnation, as far as it is known.

    Attributes:
        state: The cluster state, including uncommitted records.
        committed: The number of committed records. `committed <= end`.
    """

    def __init__(
        self,
        context: ControllerContext,
        image: MetadataImage,
        epoch: int,
        address: tuple[str, int],
        now_ms: int,
        idle_ms: Mapping[str, int] | None = None,
    ) -> None:
        self.epoch = epoch
        self.address = address
        self.image = image
        self.state = image.state
        self.committed = image.end
        self._context = context
        self._deferred: dict[int, _DeferredReply] = {}
        self._applied: dict[str, int] = {}  # The applied index of each process, by incarnation.
        self._followers_listed_at = -1  # The `end` at which the keys of `_applied` were the registered processes.
        timeouts = context.session_timeouts(self.state.config)
        self._sessions = brokers.SessionManager(self.state, timeouts, now_ms, idle_ms or {})
        self._tasks = BackgroundTasks(self.state, now_ms)

    @property
    def end(self) -> int:
        """The number of records, including uncommitted ones."""
        return self.image.end

    def step(self, event: Event, now_ms: int, wall_ms: int) -> list[Effect]:
        """Handles one event and returns the effects, which the caller must perform in order."""
        effects: list[Effect] = []
        if self.state.cluster_id:
            self._append(features.start_level_records(self.state, self._context.start_level), effects)
            self._append(settings.settings_records(self.state, self._context.settings), effects)
        match event:
            case Call():
                self._on_call(event, now_ms, wall_ms, effects)
            case Committed():
                if event.end > self.committed:
                    self.committed = event.end
                    effects.append(Publish(event.end))
            case SessionOpened():
                self._sessions.open(event.incarnation)
                self._append(brokers.unfence(self.state, event.incarnation), effects)
            case SessionClosed():
                self._sessions.close(event.incarnation, now_ms)
                self._forget_blockers()
            case Applied():
                self._on_applied(event)
            case Stalled():
                self._sessions.on_controller_paused(now_ms)
            case Tick():
                pass
        self._sessions.refresh(self.end, now_ms)
        for key in self._sessions.expired(now_ms):
            self._append(brokers.fence(self.state, key), effects)
        self._sessions.refresh(self.end, now_ms)
        changes = self._tasks.poll(self.end, now_ms)
        for first in changes:
            self._append(chain(first, chain.from_iterable(islice(changes, CHANGES_PER_ENTRY - 1))), effects)
        self._complete_replies(now_ms, effects)
        return effects

    def next_deadline_ms(self) -> int | None:
        """Returns the time at which the caller must deliver `Tick`, or `None` if no timer is running."""
        timers = [self._sessions.next_deadline_ms(), self._tasks.next_deadline_ms()]
        timers += [reply.deadline_ms for reply in self._deferred.values()]
        return min((deadline_ms for deadline_ms in timers if deadline_ms is not None), default=None)

    def has_session(self, incarnation: str) -> bool:
        """Returns whether a process has an open session."""
        return incarnation in self.state.sessions

    def is_ready(self, actor: ReplicaActorRecord) -> bool:
        """Returns whether a replica actor has a session and has applied the log up to its own registration."""
        registered = self.image.registered[actor.broker_id, actor.slot]
        return self.has_session(actor.incarnation) and self._applied.get(actor.incarnation, 0) >= registered

    def _on_applied(self, event: Applied) -> None:
        """Records the progress of a process. All processes report each change, so a report must not visit them all."""
        if self._followers_listed_at != self.end:
            self._followers_listed_at = self.end
            current = map(self.state.incarnation_of, self.state.followers())
            self._applied = {incarnation: self._applied.get(incarnation, 0) for incarnation in current}
        if event.incarnation in self._applied:
            self._applied[event.incarnation] = max(event.index, self._applied[event.incarnation])
        for deferred in self._deferred.values():
            if event.index >= deferred.index:
                deferred.blockers.discard(event.incarnation)

    # --- Requests ---

    def _on_call(self, event: Call, now_ms: int, wall_ms: int, effects: list[Effect]) -> None:
        try:
            result = self._handle(event.request, wall_ms)
            features.check_records(self.state, result.records)
            backup.check_writable(self.state, result.records)
            size = sum(len(encode_record(record)) for record in result.records)
            if size > COMMAND_BYTES_MAX:
                raise RecordTooLarge(
                    f"The request would add {size} bytes to the metadata log, and the limit is {COMMAND_BYTES_MAX}. "
                    "Use fewer topics or partitions per request, or a smaller schema."
                )
        except RayQueueError as error:
            result = ControllerResult([], error)
        self._append(result.records, effects)
        response = result.response
        index = self.end
        if isinstance(response, MetadataRequest):
            index = max(response.min_index, index)
        elif isinstance(response, ChangeResponse):
            response.index = index
        deadline_ms = now_ms + min(max(result.timeout_ms, 0), MAX_WAIT_MS)
        self._deferred[event.call] = _DeferredReply(response, index, result, deadline_ms)

    def _handle(self, request: Any, wall_ms: int) -> ControllerResult:
        cluster_id = self.state.cluster_id
        if isinstance(request, FormatCluster):
            if cluster_id and request.must_match and cluster_id != request.cluster_id:
                raise ClusterMismatch(
                    f"The data directory belongs to cluster {cluster_id}, not {request.cluster_id}. Use another "
                    "data_dir."
                )
            records: list[Record] = [] if cluster_id else [ClusterRecord(request.cluster_id, wall_ms)]
            return ControllerResult(records + settings.settings_records(self.state, self._context.settings), Empty())
        if not cluster_id:
            raise BrokerNotAvailable("The cluster has not been created yet. Call rayqueue.start(), or retry.")
        if isinstance(request, MetadataRequest):
            return ControllerResult([], request, timeout_ms=METADATA_WAIT_MS)
        handler = COMMANDS.get(type(request))
        if handler is None:
            raise ProtocolError(f"The controller does not handle {type(request).__name__}.")
        return handler(self.image, request, self._context)

    def _append(self, records: Iterable[Record], effects: list[Effect]) -> None:
        """Appends records atomically. Each is replayed before the next is taken, so a generator can depend on it."""
        batch = []
        for record in records:
            assert record.required_level <= self.state.feature_level, "An older release could not read the record."
            if isinstance(record, PartitionRecord) and record.unclean_epoch == record.leader_epoch:
                self._log_unclean_election(record, effects)
            self.image.replay(record)
            if isinstance(record, SettingsRecord):
                self._on_settings_changed(record, effects)
            batch.append(record)
        if batch:
            effects.append(Append(batch))
            self._forget_blockers()

    def _on_settings_changed(self, record: SettingsRecord, effects: list[Effect]) -> None:
        self._sessions.timeouts = self._context.session_timeouts(self.state.config)
        values = ", ".join(f"{name}={value}" for name, value in self.state.settings.values.items()) or "the defaults"
        effects.append(LogMessage(logging.INFO, f"Stored version {record.version} of the settings: {values}"))

    def _log_unclean_election(self, record: PartitionRecord, effects: list[Effect]) -> None:
        topic = self.state.topics_by_id[record.topic_id]
        previous = topic.partitions[record.partition]
        if previous.leader_epoch < record.leader_epoch:
            message = (
                f"UNCLEAN ELECTION: Elected broker {record.leader} for {topic.name}-{record.partition} in leader epoch "
                f"{record.leader_epoch}. Records that only brokers {sorted(previous.candidates)} had are lost, even if "
                "they were acknowledged."
            )
            effects.append(LogMessage(logging.ERROR, message))

    # --- Responses ---

    def _forget_blockers(self) -> None:
        for deferred in self._deferred.values():
            deferred.blockers.clear()

    def _complete_replies(self, now_ms: int, effects: list[Effect]) -> None:
        for call, deferred in list(self._deferred.items()):
            if reply := self._try_complete(call, deferred, now_ms):
                del self._deferred[call]
                effects.append(reply)

    def _try_complete(self, call: int, deferred: _DeferredReply, now_ms: int) -> Reply | None:
        request = deferred.response
        # A `min_index` that the log never reaches is from another cluster. The client then gets the current state.
        if isinstance(request, MetadataRequest) and (self.end >= deferred.index or now_ms >= deferred.deadline_ms):
            deferred.response = describe_cluster(self.state, request, self.end, self.address, self.epoch)
            deferred.index = self.end
            deferred.deadline_ms = now_ms + METADATA_WAIT_MS
        is_read = not deferred.result.records
        expired = now_ms >= deferred.deadline_ms
        if self.committed < deferred.index:
            if not expired:
                return None
            problem = "The coordinators failed to commit the metadata log in time."
            if is_read:
                return Reply(call, BrokerNotAvailable(f"{problem} Retry the request."), is_read=False)
            return Reply(call, RequestTimeout(f"{problem} The change may or may not take effect."), is_read=False)
        if deferred.blockers and not expired:
            return None
        missing = self._missing_actors(deferred)
        if not missing:
            return Reply(call, deferred.response, is_read)
        has_lost_actor = deferred.result.expires_when_fenced and not missing.isdisjoint(self.state.fenced_actors)
        if not (expired or has_lost_actor):
            deferred.blockers = set(map(self.state.incarnation_of, missing))
            return None
        if deferred.result.on_timeout is not None:
            return Reply(call, deferred.result.on_timeout(deferred.response, missing), is_read)
        error = RequestTimeout(
            f"The change was committed, but replica actors {sorted(missing)} have not applied it yet."
        )
        return Reply(call, error, is_read)

    def _missing_actors(self, deferred: _DeferredReply) -> frozenset[ActorKey]:
        """Returns the awaited replica actors that have not applied the records yet."""
        result = deferred.result
        incarnation_of = self.state.incarnation_of
        awaited = {
            key for key in result.awaited_actors() if result.await_disconnected or self.has_session(incarnation_of(key))
        }
        return frozenset(key for key in awaited if self._applied.get(incarnation_of(key), 0) < deferred.index)

    def validate(self) -> None:
        """Asserts the invariants. Tests call this after every event."""
        self.state.validate()
        self._sessions.validate()
        assert 0 <= self.committed <= self.end
        for deferred in self._deferred.values():
            if deferred.blockers:
                assert deferred.blockers.issubset(map(self.state.incarnation_of, self._missing_actors(deferred)))


class BackgroundTasks:
    """The changes that the controller makes without a request.

    It completes reassignments, empties drained brokers, runs automatic unclean elections, cancels abandoned controlled
    shutdowns, and moves leaders back to their preferred replicas. All decisions are derived from the state. Only the
    timers are kept here, and they restart after a controller failover.
    """

    def __init__(self, state: ClusterState, now_ms: int) -> None:
        self._state = state
        self._rebalanced_ms = now_ms  # The time of the last step of a leader rebalance.
        self._is_rebalancing = False
        self._unclean_deadlines: dict[tuple[bytes, int], int] = {}
        self._shutdown_deadlines: dict[tuple[int, str], int] = {}
        self._drains: list[BrokerDrainRecord] = []  # The drained brokers that still have replicas.
        self._drain_ms = now_ms
        self._polled_end = -1

    @property
    def _rebalance_ms(self) -> int | None:
        """The time of the next step of a leader rebalance, or `None` if rebalancing is disabled."""
        config = self._state.config
        if not config.auto_leader_rebalance_enable:
            return None
        interval_ms = config.leader_imbalance_check_interval_seconds * 1000
        return self._rebalanced_ms + (REBALANCE_STEP_MS if self._is_rebalancing else interval_ms)

    def next_deadline_ms(self) -> int | None:
        """Returns the time at which `poll` has work to do even if the state does not change."""
        deadlines = [*self._unclean_deadlines.values(), *self._shutdown_deadlines.values()]
        if self._rebalance_ms is not None:
            deadlines.append(self._rebalance_ms)
        if self._drains:
            deadlines.append(self._drain_ms)
        return min(deadlines, default=None)

    def poll(self, end: int, now_ms: int) -> Iterator[list[Record]]:
        """Yields the changes that are due. The caller must replay each one before it takes the next.

        `end` is the length of the metadata log. The state is scanned only if it has changed.
        """
        state = self._state
        if end != self._polled_end:
            self._polled_end = end
            for key in sorted(state.caught_up):
                if records := partitions.complete_reassignment(state, state.partition(*key)):
                    yield records
            if restored := recovery.restore_min_isr(state):
                yield restored
            unfinished = [drain for drain in state.drains.values() if state.replica_counts[drain.broker_id]]
            if unfinished != self._drains:
                self._drains = unfinished
                self._drain_ms = now_ms
            # A forgotten throttle would slow down the moves that follow the loss of a node.
            is_removing = any(drain.reason is messages.DrainReason.REMOVAL for drain in unfinished)
            if state.reassignment_throttle and not state.reassigning and not is_removing:
                yield [ReassignmentThrottleRecord(0)]
            self._unclean_deadlines = {
                key: self._unclean_deadlines.get(key, now_ms + UNCLEAN_GRACE_MS) for key in self._unclean_candidates()
            }
            self._shutdown_deadlines = {
                broker: self._shutdown_deadlines.get(broker, now_ms + SHUTDOWN_EXPIRY_MS)
                for broker in state.shutting_down.items()
            }
        if self._drains and now_ms >= self._drain_ms:
            self._drain_ms = now_ms + DRAIN_STEP_MS
            for move in drains.move_partitions(state):
                yield [move]
        for key in [key for key, deadline_ms in self._unclean_deadlines.items() if now_ms >= deadline_ms]:
            del self._unclean_deadlines[key]  # If no replica is connected, the next state change restarts the timer.
            if record := partitions.elect_unclean(state, state.partition(*key)):
                yield [record]
        for broker in [broker for broker, deadline_ms in self._shutdown_deadlines.items() if now_ms >= deadline_ms]:
            del self._shutdown_deadlines[broker]
            yield [ControlledShutdownRecord(broker[0], "")]
        if self._rebalance_ms is not None and now_ms >= self._rebalance_ms:
            elections = self._rebalance_leaders()
            self._rebalanced_ms = now_ms
            self._is_rebalancing = len(elections) == REBALANCE_STEP_LEADERS
            if elections:
                yield elections

    def _unclean_candidates(self) -> list[tuple[bytes, int]]:
        """Returns the partitions that have no online leader and allow automatic unclean elections."""
        state = self._state
        setting = "unclean.leader.election.enable"
        if not state.fenced_actors and not state.leaderless:
            return []
        default = state.topic_defaults.get(setting, "false")
        return sorted(
            (topic.topic_id, partition.partition)
            for topic in state.topics.values()
            if topic.overrides.get(setting, default) == "true"
            for partition in topic.partitions
            if not state.is_online(partition, partition.leader)
        )

    def _rebalance_leaders(self) -> list[Record]:
        """Runs preferred elections for the brokers that lead too few of their preferred partitions."""
        preferred_count: Counter[int] = Counter()
        displaced: dict[int, list[PartitionRecord]] = {}
        for _, partition in self._state.partitions():
            preferred = partition.replicas[0]
            preferred_count[preferred] += 1
            if partition.leader != preferred and not partition.target:
                displaced.setdefault(preferred, []).append(partition)
        percentage = self._state.config.leader_imbalance_per_broker_percentage
        elections: list[Record] = [
            record
            for broker_id, candidates in sorted(displaced.items())
            if 100 * len(candidates) > percentage * preferred_count[broker_id]
            for partition in candidates
            if (record := partitions.elect_preferred(self._state, partition))
        ]
        return elections[:REBALANCE_STEP_LEADERS]
