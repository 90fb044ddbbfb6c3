"""The state machine for the groups of one shard, which is one partition of the offsets topic.

`rayqueue.server.coordinator_runtime.shard` describes how a shard is loaded, and when its responses are sent. A request
handler returns records, and only the replay of records changes the state.

A member of a consumer group (KIP-848) is removed when one of these timeouts expires:

* Its `session_timeout_ms`, without a heartbeat.
* `disconnect_grace_ms`, without a new stream after its stream has closed. This does not apply to static members.
* `recovery_grace_ms`, without a stream after the shard was loaded. This does not apply to static members either.
* Its `rebalance_timeout_ms`, without releasing its revoked partitions.

Kafka clients have no streams, so only the first and the last timeout apply to them. `classic_group` describes the
timeouts of classic groups.

The shard also stores share groups and stages. It passes their requests to `share_group_manager` and `stages`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from rayqueue.common.protocol.api import MAX_SHORT_LIST, Empty
from rayqueue.common.protocol.groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    LEAVE_STATIC_EPOCH,
    AssignedTopic,
    DeleteGroupRequest,
    DescribeGroupRequest,
    DescribeGroupResponse,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupListing,
    GroupPartition,
    ListGroupsRequest,
    ListGroupsResponse,
    MemberDescription,
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetFetchRequest,
)
from rayqueue.common.protocol.kafka_groups import (
    ClassicHeartbeatRequest,
    JoinGroupRequest,
    KafkaCommitRequest,
    KafkaHeartbeatRequest,
    KafkaHeartbeatResponse,
    LeaveGroupRequest,
    MemberIdentity,
    SyncGroupRequest,
)
from rayqueue.common.protocol.share import AlterShareOffsetsRequest
from rayqueue.common.protocol.stages import (
    UpdateStageRequest,
)
from rayqueue.common.protocol.transactions import (
    NO_TRANSACTION,
    AddToTransactionRequest,
    TransactionalCommitRequest,
    WriteGroupMarkerRequest,
    has_ended,
)
from rayqueue.errors import (
    GroupNotEmpty,
    GroupNotFound,
    InvalidGroup,
    InvalidTransactionState,
    NotGroupCoordinator,
    ProtocolError,
    RayQueueError,
    RecordTooLarge,
    StaleMemberEpoch,
    UnknownMember,
)
from rayqueue.server.coordinator_runtime.records import encoded_size
from rayqueue.server.coordinator_runtime.shard import NO_EPOCH, CoordinatorShard, DeleteExpired, Request
from rayqueue.server.coordinator_runtime.timers import TimerKey
from rayqueue.server.groups import consumer_protocol, offsets
from rayqueue.server.groups.assignors import Topics
from rayqueue.server.groups.classic_group import STABLE, ClassicGroup
from rayqueue.server.groups.group import ConsumerGroup, ShardState, check_id, fenced_instance_error
from rayqueue.server.groups.records import (
    CurrentAssignmentKey,
    GroupKey,
    KafkaSubscription,
    MemberMetadata,
    OffsetKey,
    Record,
    StageKey,
    by_topic,
    decode_record,
    encode_record,
)
from rayqueue.server.groups.shard_context import (
    MAX_EXPIRED_RECORDS_PER_STEP,
    GroupCoordinatorConfig,
    GroupMember,
    ShardContext,
)
from rayqueue.server.groups.share_group_manager import (
    ConfirmExpiration,
    ExpireShareGroups,
    ShareGroupManager,
    ShareHeartbeat,
)
from rayqueue.server.groups.stages import ReadHoldOffsets, StageManager

# Events in addition to those of the runtime


@dataclass(frozen=True, slots=True)
class TopicsChanged:
    """All topics of the cluster. The first of these events must precede `Loaded`. The mapping must not be modified.

    Attributes:
        previous: The mapping of the preceding event, or None.
        changed: The names whose entries differ from those in `previous`. A shard without that mapping compares all.
    """

    topics: Topics
    previous: Topics | None = None
    changed: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class ConfigChanged:
    """The cluster's settings have changed. Timers that are already running keep their deadlines."""

    config: GroupCoordinatorConfig


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """A member is about to send its first heartbeat on a connection.

    Attributes:
        stream: The id of the connection. Connections that were accepted later must have higher ids.
    """

    group_id: str
    member_id: str
    stream: int


@dataclass(frozen=True, slots=True)
class StreamClosed:
    """A member's connection has closed."""

    group_id: str
    member_id: str
    stream: int


@dataclass(frozen=True, slots=True)
class TransactionVerified:
    """The outcome of a `VerifyTransaction`, which is the number of the transaction or an error."""

    verification: int
    result: int | RayQueueError


GroupEvent = TopicsChanged | ConfigChanged | StreamOpened | StreamClosed | TransactionVerified


# Effects in addition to those of the runtime


@dataclass(frozen=True, slots=True)
class Push:
    """Sends an unsolicited response to a member. If the stream has closed, the next stream repeats the assignment."""

    stream: int
    response: GroupHeartbeatResponse


@dataclass(frozen=True, slots=True)
class VerifyTransaction:
    """Sends a request to the transaction coordinator. The driver must always follow it with `TransactionVerified`."""

    verification: int
    group_id: str
    request: AddToTransactionRequest


@dataclass(slots=True)
class UnverifiedCommit:
    """A transactional commit that waits for the transaction coordinator.

    Attributes:
        last_ended: The transaction number of the latest marker that its producer has got in the meantime.
    """

    call: Any
    request: TransactionalCommitRequest
    last_ended: int = NO_TRANSACTION


class MemberStreams:
    """Tracks the connections of the members, whether or not the shard is loaded.

    A member opens a new stream when it abandons the previous one. A heartbeat on the old stream can still arrive after
    one on the new stream, and must be ignored. For example, a late join would free partitions that the member reads.

    A stream receives no assignment until the shard has accepted a heartbeat on it. A member whose join waits for the
    load would treat the push as the response, and the join would then free those partitions.
    """

    def __init__(self) -> None:
        self._open: dict[GroupMember, set[int]] = {}
        self._newest: dict[GroupMember, int] = {}  # It is remembered for as long as any older stream is open.
        self._accepted: set[GroupMember] = set()  # The members with an accepted heartbeat on their newest stream.

    def add(self, member: GroupMember, stream: int) -> None:
        """Records a new stream."""
        self._open.setdefault(member, set()).add(stream)
        if stream >= self._newest.get(member, stream):
            self._newest[member] = stream
            self._accepted.discard(member)

    def remove(self, member: GroupMember, stream: int) -> bool:
        """Records that a stream has closed, and returns whether it was the member's active one."""
        was_active = self.active(member) == stream
        self._open[member].remove(stream)
        if not self._open[member]:
            del self._open[member], self._newest[member]
            self._accepted.discard(member)
        return was_active

    def active(self, member: GroupMember) -> int | None:
        """Returns the member's newest stream, or None if that has closed."""
        stream = self._newest.get(member)
        return stream if stream is not None and stream in self._open[member] else None

    def is_stale(self, member: GroupMember, stream: int) -> bool:
        """Returns whether heartbeats on this stream must be ignored."""
        return self.active(member) != stream

    def mark_accepted(self, member: GroupMember) -> None:
        """Records that the shard has accepted a heartbeat on the member's active stream."""
        self._accepted.add(member)

    def for_assignments(self, member: GroupMember) -> int | None:
        """Returns the stream on which the shard may push an assignment to the member, or None."""
        return self.active(member) if member in self._accepted else None


@dataclass(slots=True)
class MemberSession:
    """The state of a member that is not stored in the log.

    Attributes:
        member: The member's metadata as of its last heartbeat.
        sent_epoch: The member epoch of the last assignment that was sent on the active stream.
        revoking_since_ms: The time since which the member has had partitions to release, or None.
        problem: The `problem` of the member's last heartbeat.
    """

    member: MemberMetadata
    last_heartbeat_ms: int
    sent_epoch: int = NO_EPOCH
    revoking_since_ms: int | None = None
    problem: str = ""


class GroupCoordinatorShard(CoordinatorShard):
    """Coordinates the groups of one shard. Its requests are those of `protocol.groups` and `protocol.kafka_groups`.

    Attributes:
        state: The replayed log, including the appends that are not committed yet.
    """

    def __init__(self, broker_id: int, config: GroupCoordinatorConfig) -> None:
        super().__init__()
        self._broker_id = broker_id
        self._config = config
        self._topics: Topics = {}
        self._topic_names: dict[bytes, str] = {}
        self._streams = MemberStreams()
        self._sessions: dict[GroupMember, MemberSession] = {}
        self._classic_groups: dict[str, ClassicGroup] = {}  # The classic groups that have members.
        self._next_assignment_ms: dict[str, int] = {}  # By group id.
        self._unverified: dict[int, UnverifiedCommit] = {}
        self._last_verification = 0
        # The remaining attributes describe the current step.
        self._reassigned: dict[GroupMember, None] = {}
        self._freed: dict[str, list[GroupPartition]] = {}  # By group id.
        self._create_state()

    def _create_state(self) -> None:
        """Creates an empty state, and the handlers that work on it."""
        self.state = ShardState()
        self._context = ShardContext(
            broker_id=self._broker_id,
            state=self.state,
            timers=self._timers,
            write=self._write,
            check_size=self._check_size,
            write_if_small=self._write_if_small,
            respond=self._respond,
            now_ms=lambda: self._now_ms,
            wall_ms=lambda: self._wall_ms,
            epoch=lambda: self.epoch,
            config=lambda: self._config,
            topics=lambda: self._topics,
            topic_names=lambda: self._topic_names,
        )
        self._share_groups = ShareGroupManager(self._context)
        self._stages = StageManager(self._context, self._renew_session)

    # Steps

    def _begin_step(self) -> None:
        deadline_ms = self._timers.next_deadline_ms()
        if deadline_ms is not None and self._now_ms - deadline_ms > self._config.pause_threshold_ms:
            self._extend_sessions_after_pause()

    def _handle_event(self, event: GroupEvent) -> None:
        match event:
            case StreamOpened():
                self._stream_opened((event.group_id, event.member_id), event.stream)
            case StreamClosed():
                self._stream_closed((event.group_id, event.member_id), event.stream)
            case TopicsChanged():
                self._update_topics(event)
            case ConfigChanged():
                self._config = event.config
            case TransactionVerified():
                self._transaction_verified(event)

    def _finish_step(self) -> None:
        self._push_assignments()

    # Loading and unloading

    def _replay(self, key: bytes, value: bytes | None) -> None:
        self.state.replay(decode_record(key, value))

    def _start_serving(self) -> None:
        config = self._config
        topic_ids: set[bytes] = set()
        for group in self.state.groups.values():
            for member_id in group.members:
                member = group.group_id, member_id
                self._renew_session(group, member_id)
                if self._streams.active(member) is None:
                    # The member may have failed together with the previous coordinator, so no stream will close.
                    self._shorten_session(member, max(config.disconnect_grace_ms, config.recovery_grace_ms))
                self._reassigned[member] = None
            self._refresh_target(group)
            if group.classic.members:
                with self._classic_group(group.group_id) as classic:
                    classic.resume()
            topic_ids.update(partition.topic_id for partition in group.offsets)
        self._share_groups.resume()
        self._stages.resume()
        for topic_id in sorted(topic_ids - self._topic_names.keys()):
            self._timers.set(("deleted topic", topic_id), self._now_ms + config.unknown_topic_grace_ms)
        self._timers.set(("retention",), self._now_ms + config.retention_check_interval_ms)

    def _end_earlier_work(self, is_rollback: bool) -> None:
        """Removes the members after a rollback, because their positions may be those of lost records."""
        if not is_rollback:
            return
        for member in list(self._sessions):
            self._evict(member, "the cluster was restored from a backup")
            self._flush()
        for group_id in list(self._classic_groups):
            with self._classic_group(group_id) as classic:
                classic.leave(LeaveGroupRequest(group_id, list(map(MemberIdentity, classic.stored.members))))
            self._flush()
        for member in self._share_groups.members():
            self._share_groups.remove_member(member)
            self._flush()

    def _reset(self) -> None:
        self._create_state()
        self._sessions.clear()
        self._next_assignment_ms.clear()
        for classic in self._classic_groups.values():
            for call in classic.waiting_calls:
                self._abandon(call)
        self._classic_groups.clear()
        while self._unverified:
            self._abandon(self._unverified.popitem()[1].call)

    def _update_topics(self, event: TopicsChanged) -> None:
        previous, topics = self._topics, event.topics
        changed = event.changed
        if event.previous is not previous:
            changed = frozenset(name for name in {*previous, *topics} if previous.get(name) != topics.get(name))
        replaced = {name: previous[name] for name in changed if name in previous}
        self._topics = topics
        for topic in replaced.values():
            del self._topic_names[topic.topic_id]
        self._topic_names.update((topics[name].topic_id, name) for name in sorted(changed) if name in topics)
        if not self.is_loaded:
            return
        for topic_id in sorted(topic.topic_id for topic in replaced.values()):
            if topic_id not in self._topic_names:
                self._timers.set(("deleted topic", topic_id), self._now_ms)
        self._share_groups.delete_groups_of_deleted_queues(replaced)
        for group in self.state.groups.values():
            if not changed.isdisjoint(group.subscribed_topics()):
                self._refresh_target(group)

    # Writing

    def _write(self, records: list[Record]) -> None:
        """Replays records immediately, and adds them to the append of this step."""
        for record in records:
            key, value = record
            if isinstance(key, CurrentAssignmentKey):
                group = self.state.groups[key.group_id]
                old = group.current.get(key.member_id)
                self.state.replay(record)
                self._reassigned[key.group_id, key.member_id] = None
                if old is not None:
                    freed = [partition for partition in (*old.assigned, *old.revoking) if partition not in group.owners]
                    self._freed.setdefault(key.group_id, []).extend(freed)
            else:
                self.state.replay(record)
                if isinstance(key, GroupKey) and value is None:
                    self._next_assignment_ms.pop(key.group_id, None)
                elif isinstance(key, StageKey) and value is None:
                    self._stages.forget(key.group_id)
        self._append([encode_record(record) for record in records])

    def _write_if_small(self, records: list[Record], error_type: type[RayQueueError]) -> None:
        """Writes records whose size the client controls, or raises `error_type` if they are too large."""
        self._check_size(records, error_type)
        self._write(records)

    def _check_size(self, records: list[Record], error_type: type[RayQueueError]) -> None:
        size = encoded_size(map(encode_record, records))
        if size > self._config.max_write_bytes:
            raise error_type(
                f"The request would write {size} bytes to the offsets topic, but the limit is "
                f"{self._config.max_write_bytes}. Use fewer topics or partitions in one request."
            )

    # Requests

    def _immediate_error(self, request: Request) -> RayQueueError | None:
        message = request.message
        is_heartbeat = isinstance(message, GroupHeartbeatRequest)
        if is_heartbeat and self._streams.is_stale((message.group_id, message.member_id), request.stream):
            return StaleMemberEpoch(f"Member {message.member_id!r} has replaced this connection.")
        return None

    def _handle_request(self, request: Request) -> None:
        match message := request.message:
            case ShareHeartbeat():
                self._respond(request.call, self._share_groups.heartbeat(message))
            case ConfirmExpiration():
                self._respond(request.call, self._share_groups.has_expired(message.group_id))
            case AlterShareOffsetsRequest():
                self._respond(request.call, self._share_groups.prepare_offsets(message))
            case ReadHoldOffsets():
                unverified = [commit.request for commit in self._unverified.values()]
                self._respond(request.call, self._stages.read_hold_offsets(message, unverified))
            case WriteGroupMarkerRequest():
                self._respond(request.call, self._write_marker(message))
            case _ if getattr(message, "group_id", "") in self.state.share_groups:
                self._respond(request.call, self._share_groups.handle_consumer_request(message))
            case TransactionalCommitRequest():
                self._verify_transaction(request.call, message)
            case JoinGroupRequest():
                with self._classic_group(message.group_id) as classic:
                    classic.join(request.call, message)
            case SyncGroupRequest():
                with self._classic_group(message.group_id) as classic:
                    classic.sync(request.call, message)
            case _:
                super()._handle_request(request)

    def _error_response(self, message: Any, error: RayQueueError) -> Any:
        if isinstance(message, GroupHeartbeatRequest | GroupHeartbeatResponse):
            return heartbeat_error(message.group_id, message.member_id, self.epoch, error)
        return error

    def _dispatch(self, request: Any) -> Any:
        """Handles a request that does not wait for other members, and returns its response."""
        match request:
            case GroupHeartbeatRequest():
                return self._heartbeat(request)
            case KafkaHeartbeatRequest():
                return self._kafka_heartbeat(request)
            case ClassicHeartbeatRequest():
                with self._classic_group(request.group_id) as classic:
                    classic.heartbeat(request)
                return Empty()
            case LeaveGroupRequest():
                with self._classic_group(request.group_id) as classic:
                    return classic.leave(request)
            case OffsetCommitRequest():
                group = self.state.group_or_empty(request.group_id)
                return self._commit(group, request, offsets.check_committer(group, request, self._topic_names))
            case KafkaCommitRequest():
                return self._kafka_commit(request)
            case OffsetFetchRequest():
                return offsets.fetch_offsets(self.state.group_or_empty(request.group_id), request)
            case DescribeGroupRequest():
                return self._describe_group(self._existing_group(request.group_id))
            case UpdateStageRequest():
                return self._stages.update(request)
            case DeleteExpired():
                self._expire_offsets()
                return Empty()
            case ListGroupsRequest():
                listings = [*map(_listing, self.state.groups.values()), *self._share_groups.listings()]
                return ListGroupsResponse(sorted(listings, key=lambda listing: listing.group_id))
            case DeleteGroupRequest():
                group = self._existing_group(request.group_id)
                if request.spares_stage and group.stage is not None:
                    raise GroupNotEmpty(f"Group {request.group_id!r} stores the progress of a stage.")
                if request.partitions is None:
                    records = offsets.delete_group(group)
                else:
                    records = offsets.delete_offsets(group, request.partitions, self._topic_names)
                    records += self._stages.seek(group)
                self._write_if_small(records, RecordTooLarge)
                return Empty()
            case _:
                raise ProtocolError(f"A group coordinator does not accept a {type(request).__name__}.")

    @contextmanager
    def _classic_group(self, group_id: str) -> Iterator[ClassicGroup]:
        """Provides the state machine of a classic group, and keeps it for as long as the group has members."""
        if group_id not in self._classic_groups:
            self._classic_groups[group_id] = ClassicGroup(group_id, self._context)
        try:
            yield self._classic_groups[group_id]
        finally:
            if not self._classic_groups[group_id].stored.members:
                del self._classic_groups[group_id]

    # Commits

    def _commit(
        self, group: ConsumerGroup, request: OffsetCommitRequest, check_ownership: offsets.OwnershipCheck | None
    ) -> OffsetCommitResponse:
        records, response = offsets.commit_offsets(group, request, check_ownership, self._context)
        if group.pending_offsets:
            records += offsets.superseded_pending(group, records)
        if records:
            records += self._stages.seek(group)
        self._write_if_small(records, RecordTooLarge)
        return response

    def _kafka_commit(self, request: KafkaCommitRequest) -> OffsetCommitResponse:
        group = self.state.group_or_empty(request.group_id)
        return self._commit(group, *self._check_any_committer(group, request, is_transactional=False))

    def _check_any_committer(
        self, group: ConsumerGroup, request: KafkaCommitRequest, is_transactional: bool
    ) -> tuple[OffsetCommitRequest, offsets.OwnershipCheck | None]:
        """Checks a sender that may be a member of either protocol. Returns its commit and the check for partitions."""
        if request.epoch < 0 and not group.size:
            commit = OffsetCommitRequest(request.group_id, "", 0, request.offsets)
            return commit, offsets.check_committer(group, commit, self._topic_names)
        commit = OffsetCommitRequest(request.group_id, request.member_id, request.epoch, request.offsets)
        if request.member_id in group.members:
            return commit, offsets.check_committer(group, commit, self._topic_names)
        with self._classic_group(request.group_id) as classic:
            classic.accept_commit(request, is_transactional)
        return commit, None  # The assignments are opaque, so only the generation is checked.

    # Transactions

    def _verify_transaction(self, call: Any, request: TransactionalCommitRequest) -> None:
        """Has the transaction coordinator confirm that the group will receive the marker of the transaction."""
        check_id("group id", request.group_id)
        self._last_verification += 1
        self._unverified[self._last_verification] = UnverifiedCommit(call, request)
        addition = AddToTransactionRequest(
            request.transactional_id, request.producer, groups=[request.group_id], verify_only=not request.adds_group
        )
        self._effects.append(VerifyTransaction(self._last_verification, request.group_id, addition))

    def _transaction_verified(self, event: TransactionVerified) -> None:
        commit = self._unverified.pop(event.verification, None)
        if commit is None:
            return  # The shard has been unloaded since, so another owner may have received the marker.
        try:
            if isinstance(event.result, RayQueueError):
                raise event.result
            if has_ended(event.result, commit.last_ended):
                raise InvalidTransactionState(f"The transaction of {commit.request.transactional_id!r} has ended.")
            self._respond(commit.call, self._transactional_commit(commit.request, event.result))
        except RayQueueError as error:
            self._respond(commit.call, error)

    def _transactional_commit(self, request: TransactionalCommitRequest, number: int) -> OffsetCommitResponse:
        group_id = request.group_id
        producer_id = request.producer.producer_id
        if group_id in self.state.share_groups:
            self._share_groups.handle_consumer_request(request)  # It raises the error for this case.
        group = self.state.group_or_empty(group_id)
        if request.member_id or request.instance_id or request.member_epoch > 0:  # The sender claims to be a member.
            sender = KafkaCommitRequest(
                group_id, request.member_id, request.member_epoch, request.offsets, request.instance_id
            )
            commit, check_ownership = self._check_any_committer(group, sender, is_transactional=True)
        else:
            commit = OffsetCommitRequest(group_id, "", 0, request.offsets)
            check_ownership = None
            if request.requires_empty_group:
                offsets.check_committer(group, commit, self._topic_names)
        records, response = offsets.commit_offsets(group, commit, check_ownership, self._context)
        records = offsets.as_pending(group, records, producer_id, number, request.sequence)
        # The marker writes all offsets of the transaction in one append, with a tombstone for each pending one.
        stored = {key: value for key, value in group.pending_offsets.items() if key.producer_id == producer_id}
        self._check_size(2 * list((stored | dict(records)).items()), RecordTooLarge)
        self._write(records)
        return response

    def _write_marker(self, request: WriteGroupMarkerRequest) -> Empty:
        marker = request.marker
        for commit in self._unverified.values():
            is_affected = commit.request.producer.producer_id == marker.producer_id
            if is_affected and not has_ended(marker.transaction_number, commit.last_ended):
                commit.last_ended = marker.transaction_number
        records = offsets.resolve_pending(self.state.group_or_empty(request.group_id), marker)
        self._write(records)
        for key, _ in records:
            if isinstance(key, OffsetKey) and key.topic_id not in self._topic_names:
                self._timers.set(("deleted topic", key.topic_id), self._now_ms + self._config.unknown_topic_grace_ms)
        return Empty()

    # Descriptions

    def describe_groups(self, now_ms: int) -> list[DescribeGroupResponse]:
        """Describes all groups for monitoring. Unlike a response, the result may include uncommitted changes."""
        self._now_ms = now_ms
        return [
            *map(self._describe_group, self.state.groups.values()),
            *map(self._share_groups.describe, self.state.share_groups.values()),
        ]

    def _existing_group(self, group_id: str) -> ConsumerGroup:
        if group_id not in self.state.groups:
            raise GroupNotFound(f"Group {group_id!r} does not exist. Run `rayqueue group list` to see all groups.")
        return self.state.groups[group_id]

    def _describe_group(self, group: ConsumerGroup) -> DescribeGroupResponse:
        listing = _listing(group)
        classic = group.classic
        members = [self._describe_member(group, member_id) for member_id in sorted(group.members)]
        members += [self._describe_classic_member(group, member_id) for member_id in sorted(classic.members)]
        return DescribeGroupResponse(
            group_id=group.group_id,
            state=listing.state,
            group_epoch=listing.group_epoch,
            assignor=classic.metadata.protocol if classic.metadata else group.metadata.assignor,
            coordinator=self._broker_id,
            coordinator_epoch=self.epoch,
            members=members,
            offsets=offsets.committed_offsets(group, sorted(group.offsets)),
            group_type=listing.group_type,
            protocol_type=listing.protocol_type,
            assignment_epoch=group.metadata.assignment_epoch,
            stage=self._stages.describe(group),
        )

    def _describe_member(self, group: ConsumerGroup, member_id: str) -> MemberDescription:
        member = group.members[member_id]
        current = group.current[member_id]
        session = self._sessions[group.group_id, member_id]
        return MemberDescription(
            member_id=member_id,
            instance_id=member.instance_id,
            host=member.host,
            client_id=member.client_id,
            member_epoch=current.member_epoch,
            topics=member.topics,
            assigned=self._with_names(current.assigned),
            revoking=self._with_names(current.revoking),
            target=self._with_names(group.target[member_id]),
            since_heartbeat_ms=self._now_ms - session.last_heartbeat_ms,
            revoking_ms=0 if session.revoking_since_ms is None else self._now_ms - session.revoking_since_ms,
            session_timeout_ms=member.session_timeout_ms,
            regex=member.kafka.regex if member.kafka else "",
            ray_process=member.ray_process,
            problem=session.problem,
        )

    def _describe_classic_member(self, group: ConsumerGroup, member_id: str) -> MemberDescription:
        """Describes a classic member. Its assignment is known only while the group is stable."""
        classic = group.classic
        metadata = group.classic.metadata
        assert metadata is not None
        member = classic.members[member_id]
        is_stable = metadata.state == STABLE
        assignment = classic.assignments[member_id].data if is_stable else b""
        is_consumer = metadata.protocol_type == consumer_protocol.PROTOCOL_TYPE
        # The limit keeps a hostile assignment cheap to describe. It leaves room for topics that have been deleted.
        max_topics = len(self._topics) + MAX_SHORT_LIST
        partitions = (is_consumer and consumer_protocol.decode_assignment(assignment, max_topics)) or {}
        assigned = [
            AssignedTopic(self._topics[name].topic_id, name, sorted(numbers))
            for name, numbers in sorted(partitions.items())
            if name in self._topics
        ]
        return MemberDescription(
            member_id=member_id,
            instance_id=member.instance_id,
            host=member.host,
            client_id=member.client_id,
            member_epoch=metadata.generation,
            topics=member.topics or [],
            assigned=assigned,
            revoking=[],
            target=assigned,
            since_heartbeat_ms=self._now_ms - self._classic_groups[group.group_id].last_contact_ms[member_id],
            revoking_ms=0,
            session_timeout_ms=member.session_timeout_ms,
            classic_metadata=member.metadata_for(metadata.protocol) if is_stable else b"",
            classic_assignment=assignment,
        )

    def _with_names(self, partitions: Iterable[GroupPartition]) -> list[AssignedTopic]:
        """Groups partitions by topic, and omits those of deleted topics."""
        return [
            AssignedTopic(topic_id, self._topic_names[topic_id], numbers)
            for topic_id, numbers in by_topic(partitions).items()
            if topic_id in self._topic_names
        ]

    # Heartbeats

    def _heartbeat(self, request: GroupHeartbeatRequest) -> GroupHeartbeatResponse:
        group_id = request.group_id
        member_id = request.member_id
        if request.member_epoch in (LEAVE_EPOCH, LEAVE_STATIC_EPOCH):
            self._leave(request)
            interval_ms = self._config.heartbeat_interval_ms
            return GroupHeartbeatResponse(group_id, member_id, self.epoch, request.member_epoch, interval_ms)
        group = self._update_member(request, None)
        self._sessions[group_id, member_id].problem = request.problem
        self._streams.mark_accepted((group_id, member_id))
        return self._heartbeat_response(group, member_id)

    def _kafka_heartbeat(self, request: KafkaHeartbeatRequest) -> KafkaHeartbeatResponse:
        config = self._config
        member_id = request.member_id
        interval_ms = min(config.kafka_heartbeat_interval_ms, max(config.kafka_session_timeout_ms // 3, 1))
        if request.member_epoch in (LEAVE_EPOCH, LEAVE_STATIC_EPOCH):
            self._leave(request)
            return KafkaHeartbeatResponse(request.member_epoch, interval_ms)
        group = self.state.group_or_empty(request.group_id)
        heartbeat, kafka = group.complete_heartbeat(request, config.kafka_session_timeout_ms)
        group = self._update_member(heartbeat, kafka)
        is_join = request.member_epoch == JOIN_EPOCH
        known_epoch = group.current[member_id].member_epoch if is_join else request.member_epoch
        self._write(group.reconcile_kafka_member(member_id, known_epoch))
        self._rebalance(group)
        current = group.current[member_id]
        if group.needs_assignment or not (current.revoking or group.is_reconciled(member_id)):
            interval_ms = min(interval_ms, config.kafka_reconciling_interval_ms)
        response = KafkaHeartbeatResponse(current.member_epoch, interval_ms, None, kafka.regex, kafka.matches)
        # After an error, a client sends all fields and expects the assignment.
        is_full = request.rebalance_timeout_ms is not None and request.owned is not None
        if is_full or request.member_epoch != current.member_epoch:
            # Deleted topics are included. The member would not confirm their revocation if it saw no change.
            response.assignment = sorted(current.assigned)
        return response

    def _update_member(self, request: GroupHeartbeatRequest, kafka: KafkaSubscription | None) -> ConsumerGroup:
        """Applies the heartbeat of a member that joins or stays, and returns its group."""
        group = self.state.group_or_empty(request.group_id)
        if request.member_epoch == JOIN_EPOCH:
            return self._join(group, request, kafka)
        records = group.heartbeat(request, kafka) + offsets.record_subscriptions(group, request, self._wall_ms)
        self._write_if_small(records, InvalidGroup)
        self._renew_session(group, request.member_id)
        if records:
            self._rebalance(group)
        return group

    def _join(
        self, group: ConsumerGroup, request: GroupHeartbeatRequest, kafka: KafkaSubscription | None
    ) -> ConsumerGroup:
        # A worker was starting when the stage was paused or moved. It retries until its supervisor ends it.
        if group.control.excludes_workers:
            raise NotGroupCoordinator(f"The stage of group {group.group_id!r} is paused, or counts its dead letters.")
        predecessor_id = group.static_members.get(request.instance_id, request.member_id)
        records = group.join(request, self._config.max_group_size, kafka)
        self._write_if_small(records + offsets.record_subscriptions(group, request, self._wall_ms), InvalidGroup)
        group = self.state.groups[group.group_id]  # The records may have created it.
        self._renew_session(group, request.member_id).sent_epoch = NO_EPOCH
        if predecessor_id != request.member_id:
            self._fence((group.group_id, predecessor_id), fenced_instance_error(group.group_id, request.instance_id))
        self._rebalance(group)
        return group

    def _leave(self, request: GroupHeartbeatRequest | KafkaHeartbeatRequest) -> None:
        group = self.state.group_or_empty(request.group_id)
        member_id = request.member_id
        if member_id in group.members:
            if request.member_epoch == LEAVE_STATIC_EPOCH and group.members[member_id].instance_id:
                self._write(group.leave_temporarily(member_id))
                self._renew_session(group, member_id)
                self._reconcile(group, [member_id])  # A Kafka member may be behind its target.
            else:
                self._write(group.remove_member(member_id, self._wall_ms))
                self._end_session((group.group_id, member_id))
            self._rebalance(group)

    def _heartbeat_response(self, group: ConsumerGroup, member_id: str) -> GroupHeartbeatResponse:
        """Returns the member's epoch, with its assignment unless that was already sent on the active stream."""
        current = group.current[member_id]
        session = self._sessions[group.group_id, member_id]
        interval_ms = min(self._config.heartbeat_interval_ms, max(session.member.session_timeout_ms // 3, 1))
        response = GroupHeartbeatResponse(group.group_id, member_id, self.epoch, current.member_epoch, interval_ms)
        if session.sent_epoch != current.member_epoch:
            session.sent_epoch = current.member_epoch
            response.assignment = self._with_names(current.assigned)
        return response

    # Assignments

    def _refresh_target(self, group: ConsumerGroup) -> None:
        """Adapts a group to partitions that may have been created or deleted."""
        if group.has_outdated_target(self._topics):
            self._write([group.request_assignment()])
        self._rebalance(group)

    def _rebalance(self, group: ConsumerGroup) -> None:
        """Computes the target assignment if one is due, and assigns freed partitions to their target owners."""
        group_id = group.group_id
        if group.needs_assignment and group.members:
            due_ms = self._next_assignment_ms.get(group_id, self._now_ms)
            if due_ms > self._now_ms:
                self._timers.set(("assignment", group_id), due_ms)
            else:
                self._next_assignment_ms[group_id] = self._now_ms + self._config.assignment_interval_ms
                self._write(group.compute_target_assignment(self._topics))
                self._write(group.reconcile(sorted(group.members), group.metadata.epoch))
        while freed := self._freed.pop(group_id, None):
            waiting = {group.target_owners[partition] for partition in freed if partition in group.target_owners}
            self._reconcile(group, sorted(waiting))

    def _reconcile(self, group: ConsumerGroup, member_ids: list[str]) -> None:
        if records := group.reconcile(member_ids, group.metadata.epoch + 1):
            self._write([group.bump_epoch(), *records])

    def _push_assignments(self) -> None:
        """Sends the assignments that this step has changed, and updates the rebalance timeouts."""
        reassigned, self._reassigned = self._reassigned, {}
        for member in reassigned:
            session = self._sessions.get(member)
            if session is None:
                continue  # The member was removed.
            group_id, member_id = member
            group = self.state.groups[group_id]
            current = group.current[member_id]
            if not current.revoking:
                session.revoking_since_ms = None
                self._timers.cancel(("rebalance", member))
            elif session.revoking_since_ms is None:
                session.revoking_since_ms = self._now_ms
                timeout_ms = session.member.rebalance_timeout_ms or self._config.revocation_warning_ms
                self._timers.set(("rebalance", member), self._now_ms + timeout_ms)
            stream = self._streams.for_assignments(member)
            if stream is not None and session.sent_epoch != current.member_epoch:
                self._defer(Push(stream, self._heartbeat_response(group, member_id)))

    # Sessions

    def _renew_session(self, group: ConsumerGroup, member_id: str) -> MemberSession:
        member = (group.group_id, member_id)
        metadata = group.members[member_id]
        session = self._sessions.setdefault(member, MemberSession(metadata, self._now_ms))
        session.member = metadata
        session.last_heartbeat_ms = self._now_ms
        self._timers.set(("session", member), self._now_ms + metadata.session_timeout_ms)
        return session

    def _shorten_session(self, member: GroupMember, remaining_ms: int) -> None:
        """Limits the session of a disconnected member. A static member may use its whole session to restart."""
        metadata = self._sessions[member].member
        if self._config.disconnect_grace_ms >= 0 and not metadata.instance_id and metadata.kafka is None:
            key = "session", member
            self._timers.set(key, min(self._timers.deadlines[key], self._now_ms + remaining_ms))

    def _extend_sessions_after_pause(self) -> None:
        """Gives the coordinator time to read the heartbeats that arrived while it was paused."""
        for member, session in self._sessions.items():
            grace_ms = min(session.member.session_timeout_ms, self._config.recovery_grace_ms)
            self._timers.postpone(("session", member), self._now_ms + grace_ms)
        for classic in self._classic_groups.values():
            classic.extend_sessions(self._config.recovery_grace_ms)
        self._share_groups.extend_sessions(self._config.recovery_grace_ms)

    def _end_session(self, member: GroupMember) -> None:
        del self._sessions[member]
        self._timers.cancel(("session", member))
        self._timers.cancel(("rebalance", member))

    def _stream_opened(self, member: GroupMember, stream: int) -> None:
        self._streams.add(member, stream)
        if member in self._sessions:
            self._sessions[member].sent_epoch = NO_EPOCH

    def _stream_closed(self, member: GroupMember, stream: int) -> None:
        if self._streams.remove(member, stream) and member in self._sessions:
            self._shorten_session(member, self._config.disconnect_grace_ms)

    def _fence(self, member: GroupMember, error: RayQueueError) -> None:
        """Ends the session of a member that was removed against its will, and notifies it if it is connected."""
        self._end_session(member)
        if (stream := self._streams.active(member)) is not None:
            self._defer(Push(stream, heartbeat_error(*member, self.epoch, error)))

    def _evict(self, member: GroupMember, reason: str) -> None:
        group_id, member_id = member
        group = self.state.groups[group_id]
        self._write(group.remove_member(member_id, self._wall_ms))
        self._fence(
            member, UnknownMember(f"Member {member_id!r} was removed from group {group_id!r}, because {reason}.")
        )
        self._rebalance(group)

    # Timers

    def _timer_expired(self, key: TimerKey) -> None:
        match key:
            case ("session", member):
                self._evict(member, "its session expired")
            case ("share session", member):
                self._share_groups.remove_member(member)
            case ("rebalance", member):
                self._rebalance_timed_out(member)
            case ("assignment", group_id):
                self._rebalance(self.state.group_or_empty(group_id))
            case ("classic", group_id, kind, member_id):
                with self._classic_group(group_id) as classic:
                    classic.expire(kind, member_id)
            case ("deleted topic", topic_id):
                self._delete_topic_offsets(topic_id)
            case _:
                assert key == ("retention",)
                self._expire_offsets()
                if expired := self._share_groups.check_retention():
                    self._defer(ExpireShareGroups(expired, keeps_progress=self._config.offsets_retention_ms is None))

    def _rebalance_timed_out(self, member: GroupMember) -> None:
        group_id, member_id = member
        partitions = len(self.state.groups[group_id].current[member_id].revoking)
        if self._sessions[member].member.rebalance_timeout_ms:
            self._evict(member, f"it did not release {partitions} revoked partitions in time")
        else:
            self._warn(
                f"Member {member_id!r} of group {group_id!r} has not released {partitions} revoked partitions, so "
                "their new owners are waiting. Check that it calls poll()."
            )

    def _delete_topic_offsets(self, topic_id: bytes) -> None:
        def tombstones(group: ConsumerGroup) -> list[Record]:
            return offsets.offset_tombstones(group, [key for key in group.offsets if key.topic_id == topic_id])

        if topic_id not in self._topic_names:
            self._clean_up(("deleted topic", topic_id), tombstones)

    def _expire_offsets(self) -> None:
        retention_ms = self._config.offsets_retention_ms
        cutoff_ms = -math.inf if retention_ms is None else self._wall_ms - retention_ms

        def tombstones(group: ConsumerGroup) -> list[Record]:
            if offsets.belongs_to_pipeline(group):
                return []
            expired = offsets.expired_offsets(group, self._topics, cutoff_ms)
            if not group.size and not group.pending_offsets and len(expired) == len(group.offsets):
                return offsets.delete_group(group)
            unused = offsets.expired_subscriptions(group, cutoff_ms)
            return offsets.offset_tombstones(group, expired) + offsets.subscription_tombstones(group, unused)

        self._timers.set(("retention",), self._now_ms + self._config.retention_check_interval_ms)
        self._clean_up(("retention",), tombstones)

    def _clean_up(self, timer: TimerKey, tombstones: Callable[[ConsumerGroup], list[Record]]) -> None:
        """Writes a bounded number of tombstones. If more remain, the timer continues the work in a later step."""
        budget = MAX_EXPIRED_RECORDS_PER_STEP
        for group in list(self.state.groups.values()):
            records = tombstones(group)
            self._write(records[:budget])
            budget -= len(records)
            if budget < 0:
                self._timers.set(timer, self._now_ms + 1)
                return

    # Invariants

    def validate(self) -> None:
        """Asserts the invariants that hold between steps."""
        super().validate()
        assert not self._reassigned and not self._freed
        if not self.is_loaded:
            assert not self._sessions and not self._classic_groups
            return
        groups = self.state.groups
        self.state.validate()
        for group in groups.values():
            group.validate_target(self._topics)
        assert self._classic_groups.keys() == {key for key in groups if groups[key].classic.members}
        for classic in self._classic_groups.values():
            classic.validate()
        assert self._next_assignment_ms.keys() <= groups.keys()
        self._stages.validate()
        assert self._sessions.keys() == {(key, member_id) for key in groups for member_id in groups[key].members}
        assert all(("session", member) in self._timers.deadlines for member in self._sessions)
        deadline_ms = self.next_deadline_ms()
        assert deadline_ms is not None and deadline_ms <= min(self._timers.deadlines.values())


def _listing(group: ConsumerGroup) -> GroupListing:
    classic = group.classic.metadata
    if classic is not None:
        epoch = classic.generation
        protocol_type = classic.protocol_type
    else:
        epoch = group.metadata.epoch
        protocol_type = consumer_protocol.PROTOCOL_TYPE if group.group_type else ""
    return GroupListing(group.group_id, group.state, group.size, epoch, group.group_type, protocol_type)


def heartbeat_error(group_id: str, member_id: str, epoch: int, error: RayQueueError) -> GroupHeartbeatResponse:
    """Returns the heartbeat response that carries an error. `epoch` is the coordinator epoch."""
    return GroupHeartbeatResponse(group_id, member_id, epoch, 0, 0, error=error.code, message=str(error))
