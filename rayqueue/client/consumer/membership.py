"""A consumer's membership in its group (KIP-848), and its connections to the group coordinator.

This module leaves all network I/O to the network client. Unless a docstring states otherwise, call its methods
only on the scheduler.

The member goes through these states:

    from          to            cause
    unsubscribed  joining       `subscribe`, or the first poll after the member has left because it did not poll
    joining       stable        the coordinator responds
    stable        joining       the member is fenced or its session expires, and its partitions are lost
    joining       fatal         a permanent error
    stable        fatal         a permanent error
    fatal         unsubscribed  `leave`
    joining       leaving       `leave`, or the member does not poll
    stable        leaving       the same
    leaving       unsubscribed  the coordinator responds, or the time for leaving runs out

Without a connection to the coordinator, the member keeps its partitions until its session expires.

Heartbeats do not depend on `poll`, but partitions change their owner only when the consumer confirms it:

    assignment without p  ->  the consumer commits and calls `release`  ->  heartbeat without p  ->  p is reassigned
    assignment with p     ->  the consumer calls `acquire`              ->  heartbeat with p

A heartbeat carries the epoch of the latest assignment, so the coordinator treats its owned partitions as the reply to
that assignment. `acquire` therefore checks and takes a partition in one step. If the consumer checked first and took
the partition later, the coordinator could revoke it in between, see that it is not owned, and assign it to a second
member.

`member_monitor` decides when a member that does not poll gives up its partitions.
"""

from __future__ import annotations

import enum
import hashlib
import logging
import math
import socket
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from functools import partial
from typing import Any

from rayqueue.client.consumer.group_waits import awaited_partitions, find_member
from rayqueue.client.consumer.interactive import InteractiveSession
from rayqueue.client.consumer.progress import MemberProgress
from rayqueue.client.network.client import Channel, NodeConnection, copy_error
from rayqueue.client.network.coordinators import ATTEMPT_TIMEOUT_S, CoordinatorConnection, coordinator_endpoint
from rayqueue.client.network.discovery import current_ray_process
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, Operation, ScheduledTask, Timer
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.network.addresses import may_be_local_host
from rayqueue.common.protocol.api import MAX_NAME_CHARACTERS
from rayqueue.common.protocol.groups import (
    DESCRIBE_GROUP,
    GROUP_HEARTBEAT,
    JOIN_EPOCH,
    LEAVE_EPOCH,
    LEAVE_STATIC_EPOCH,
    DescribeGroupRequest,
    DescribeGroupResponse,
    GroupCoordinatorAddress,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupPartition,
    InitialTopic,
    MemberDescription,
    SubscribedExpression,
    new_member_id,
)
from rayqueue.common.util.validation import validate
from rayqueue.errors import (
    AuthenticationError,
    AuthorizationError,
    ClusterRolledBack,
    ConfigError,
    FencedInstance,
    GroupMaxSizeReached,
    InconsistentGroupProtocol,
    InvalidGroup,
    NotGroupCoordinator,
    ProtocolError,
    RayQueueError,
    RequestTimeout,
    StaleMemberEpoch,
    UnknownMember,
    UnsupportedAssignor,
    from_code,
)

log = logging.getLogger("rayqueue.consumer")


Partitions = dict[GroupPartition, str]  # The topic name of each partition.

LEAVE_TIMEOUT_S = 3.0
SETTLED_CHECK_INTERVAL_S = 0.2
MIN_WAIT_S = 0.001

FATAL_ERRORS = (
    ClusterRolledBack,
    AuthenticationError,
    AuthorizationError,
    ConfigError,
    FencedInstance,
    GroupMaxSizeReached,
    InconsistentGroupProtocol,
    InvalidGroup,
    ProtocolError,
    UnsupportedAssignor,
)


class MemberState(enum.Enum):
    """The state of a member. The module docstring lists the transitions."""

    UNSUBSCRIBED = "not a member"
    JOINING = "joining"
    STABLE = "a member"
    LEAVING = "leaving"
    FATAL = "rejected"


class GroupMembership:
    """Joins a group, sends the heartbeats, and tracks which partitions the consumer should own.

    After `on_change` has been called, the consumer's next poll must do the following, in this order:

    1. Call `take_lost`, and drop those partitions without committing them.
    2. Raise `error` if it is set.
    3. For the partitions of `to_release`: commit, stop reading, wait for all pending commits, and call `release`.
    4. Call `acquire` with the partitions of `to_acquire` that its metadata contains, and start reading the result.

    A consumer that uses `assign` never calls `subscribe`. It needs this object only for its commits.

    Args:
        metadata: The client's metadata cache.
        config: The consumer's settings, which must include `group.id`.
        on_change: Called on the scheduler when the consumer has one of these steps to do, and when the result of
            `is_settled` may have changed. It must only set a flag and wake the consumer.
        is_supervised: See `ConsumerOptions`.
        session: The result of `current_session`. Without it, the member has no successor and is none.

    Attributes:
        member_id: The id that this consumer has generated for itself (KIP-1082).
        coordinator: Sends requests to the group's coordinator.
        epoch: The member epoch, or `JOIN_EPOCH` unless the state is `STABLE`. Use `commit_epoch` for commits.
        subscribed: Whether `subscribe` was called after the last `leave`.
        topics: The subscribed topic names.
        owned: The partitions that the consumer has acquired and has not released or lost.
        lost: The partitions that were lost since the last `take_lost`. Other members may already be reading them.
        error: The permanent error with which the group has rejected the member. `leave` clears it.
        polled: The consumer sets this to True in every call that reads records. Any thread may set it.
        polling: The consumer keeps this True while such a call waits for records. Any thread may set it.
        thread: The consumer sets this to the calling thread in every such call.
        newer_members: The members of the group that the session has created since the last such call, which clears it.
        is_active: The monitor sets this to whether the consumer has polled in its latest interval.
        wait_reason: The monitor sets this to the reason why the member has nothing to read, or to "".
        rebalances: The number of times that the coordinator has changed the assignment.
        progress: Decides whether the heartbeats report a problem, and how long the session is.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        config: ConsumerConfig,
        on_change: Callable[[], object],
        is_supervised: bool = False,
        session: InteractiveSession | None = None,
    ) -> None:
        assert config.group_id is not None
        self.is_supervised = is_supervised
        self.group_id = config.group_id
        self.member_id = new_member_id()
        self.coordinator = CoordinatorConnection(metadata, config.group_id)
        self.state = MemberState.UNSUBSCRIBED
        self.epoch = JOIN_EPOCH
        self.subscribed = False
        self.topics: frozenset[str] = frozenset()
        self.owned: Partitions = {}
        self.lost: Partitions = {}
        self.error: RayQueueError | None = None
        self.polled = False
        self.polling = False
        self.thread = None if session is None else session.thread
        self.newer_members: tuple[weakref.ref[GroupMembership], ...] = ()
        self.session = session
        self.is_active = False
        self.wait_reason = ""
        self.rebalances = 0
        self.progress = MemberProgress(config)

        self._metadata = metadata
        self._network = metadata.network
        self._ray_process = current_ray_process()
        self._scheduler = metadata.scheduler
        self._config = config
        self._on_change = on_change
        self._subscriptions: dict[str, SubscribedExpression] = {}
        self._assignment: Partitions = {}

        self._heartbeat_task: ScheduledTask[None] | None = None
        self._wakeup: Future[None] = Future()
        self._heartbeat_interval = config.heartbeat_interval_ms / 1000
        self._session_timeout_ms = config.session_timeout_ms  # The value that was last sent to the coordinator.
        self._heartbeat_is_urgent = False
        self._must_send_subscription = False
        self._must_send_owned = False
        self._unanswered_since: float | None = None  # The send time of the oldest heartbeat without a response.
        self._failures = 0  # The consecutive connections that brought no successful response.
        self._fencings = 0  # The consecutive times that the member was fenced without receiving an assignment.

        self._timer: Timer | None = None  # Ends the session while stable, and ends the attempt to leave while leaving.
        self._may_be_registered = False  # Whether leaving requires a request to the coordinator.
        self._left: Future[None] = Future()
        self._awaits_poll = False  # Whether the member stays out of the group until the next poll.

        self._watchers: list[Callable[[], Operation[None]]] = []
        self._monitors: list[ScheduledTask[None]] = []
        self._settled_check: ScheduledTask[None] | None = None
        self._settled_epoch = -1

        if session is not None:
            for older in session.members.values():
                if older.group_id == self.group_id:
                    older.newer_members += (weakref.ref(self),)
            session.members[self.member_id] = self

    # The subscription

    def subscribe(
        self,
        names: Iterable[str],
        patterns: Mapping[str, Iterable[str]] | None = None,
        new_topics: Set[str] = frozenset(),
    ) -> None:
        """Joins the group, or changes the subscription. Topics that remain subscribed are read without a pause.

        Call it after the metadata of the topics has been refreshed, and again whenever the matches of a pattern may
        have changed. A call that changes nothing sends nothing. The first call with a name or a pattern records the
        partitions in the metadata cache, and the group treats all later partitions as new.

        Args:
            names: The topics that are subscribed by name. They need not exist.
            patterns: The names of the matching topics, by the text of each pattern.
            new_topics: The topics that were missing when the application subscribed, even if the cache has them now.
        """
        matches = {name: [name] for name in names}
        matches.update((_pattern_key(pattern), list(topics)) for pattern, topics in (patterns or {}).items())
        topics = frozenset(name for matching in matches.values() for name in matching)
        if topics != self.topics or matches.keys() != self._subscriptions.keys():
            self._subscriptions = self._subscriptions_for(matches, self._metadata.topics.keys() - new_topics)
            self.topics = topics
            self._settled_epoch = -1
            self._must_send_subscription = True
            self._heartbeat_now()
            self._on_change()
        if not self.subscribed:
            self.subscribed = True
            self._monitors = [self._scheduler.spawn(watch()) for watch in self._watchers]
            self._join_if_wanted()

    def _subscriptions_for(self, matches: dict[str, list[str]], existing: Set[str]) -> dict[str, SubscribedExpression]:
        previous = {
            topic.topic_id: topic.partitions for entry in self._subscriptions.values() for topic in entry.initial_topics
        }

        def initial_topic(name: str) -> InitialTopic:
            topic = self._metadata.topics[name]
            # Partitions that were new under the previous subscription stay new.
            count = previous.get(topic.topic_id, 0) if name in self.topics else len(topic.partitions)
            return InitialTopic(topic.topic_id, name, count)

        return {
            expression: self._subscriptions.get(expression)
            or SubscribedExpression(expression, [initial_topic(name) for name in names if name in existing])
            for expression, names in matches.items()
        }

    async def leave(self) -> None:
        """Leaves the group, and waits at most three seconds for the coordinator to confirm it.

        Release the partitions first, because any that are still owned are lost. A static member keeps its assignment
        until its session expires. If this operation is cancelled, the member continues to leave in the background.
        """
        self.subscribed = self._awaits_poll = False
        self.topics = frozenset()
        self._subscriptions = {}
        self.wait_reason = ""
        for monitor in self._monitors:
            monitor.cancel()
        if self.state is MemberState.FATAL:
            self.state = MemberState.UNSUBSCRIBED
            self.error = None
        self._start_leaving()
        if self.state is MemberState.LEAVING:
            await self._left

    # Reconciliation

    @property
    def commit_epoch(self) -> int | None:
        """The epoch for a commit of the consumer's current positions, or None if it has no subscription.

        After a loss, this stays `JOIN_EPOCH` until `take_lost`, so that the coordinator rejects the outdated positions
        even if the member has rejoined and received the same partitions. Any thread may read this property.
        """
        if not self.subscribed:
            return None
        epoch = self.epoch  # It is read first, because the scheduler's thread fills `lost` before the epoch advances.
        return JOIN_EPOCH if self.lost else epoch

    def take_lost(self) -> Partitions:
        """Returns and clears the lost partitions. Rejoins the group if the member has left it until the next poll."""
        lost, self.lost = self.lost, {}
        if self._awaits_poll:
            self._awaits_poll = False
            self._join_if_wanted()
        return lost

    def to_release(self) -> Partitions:
        """Returns the owned partitions that were revoked, or whose topic is no longer subscribed."""
        return {partition: topic for partition, topic in self.owned.items() if not self._is_assigned(partition)}

    def to_acquire(self) -> Partitions:
        """Returns the assigned partitions that the consumer does not own yet. There are none before `take_lost`."""
        return {
            partition: topic
            for partition, topic in self._assignment.items()
            if not self.lost and topic in self.topics and partition not in self.owned
        }

    def acquire(self, partitions: Iterable[GroupPartition]) -> Partitions:
        """Takes ownership of those partitions that are still in `to_acquire`, and returns them."""
        available = self.to_acquire()
        acquired = {partition: available[partition] for partition in partitions if partition in available}
        if acquired:
            self.owned.update(acquired)
            self._report_owned()
        return acquired

    def release(self, partitions: Iterable[GroupPartition]) -> None:
        """Confirms that the consumer no longer reads these partitions and has no pending commits for them.

        Partitions that are not owned are ignored. A released partition that is assigned reappears in `to_acquire`.
        """
        released = [partition for partition in partitions if self.owned.pop(partition, None) is not None]
        if released:
            self._report_owned()
            if self.to_acquire():
                self._on_change()

    def _is_assigned(self, partition: GroupPartition) -> bool:
        return self._assignment.get(partition) in self.topics

    def _report_owned(self) -> None:
        self._must_send_owned = True
        self._heartbeat_now()

    def is_settled(self) -> bool:
        """Returns whether the consumer owns all partitions that the group intends it to have.

        An iteration with an end must not finish before this is true. Only the coordinator knows the answer, so a call
        that returns False sends a request. `on_change` is called when it is time to call this method again.
        """
        if self.epoch == self._settled_epoch and not (self.lost or self.to_release() or self.to_acquire()):
            return True
        if self.state is MemberState.STABLE and (self._settled_check is None or self._settled_check.done):
            self._settled_check = self._scheduler.spawn(self._check_settled())
        return False

    async def _check_settled(self) -> None:
        epoch = self.epoch
        topics = self.topics
        try:
            group = await self.coordinator.call(DESCRIBE_GROUP, DescribeGroupRequest(self.group_id))
        except RayQueueError as error:  # The heartbeats receive the same error and handle it.
            log.debug("Failed to describe group %r: %s", self.group_id, error)
        else:
            member = find_member(group, self.member_id)
            is_current = member and member.member_epoch == epoch and set(member.topics) == topics == self.topics
            if member and is_current and group.state != "Assigning" and not self._expects_partitions(member, group):
                self._settled_epoch = epoch
        if self._settled_epoch != epoch and self.epoch == epoch:
            await self._scheduler.sleep(SETTLED_CHECK_INTERVAL_S)
        self._on_change()

    def _expects_partitions(self, member: MemberDescription, group: DescribeGroupResponse) -> bool:
        """Returns whether this member has yet to receive its target, or is the standby of a member that it replaces."""
        if member.target:
            return bool(awaited_partitions(member))
        local = {} if self.session is None else self.session.members
        owners = (local.get(other.member_id) for other in group.members if other.assigned)
        return any(owner is not None and self in owner._successors() for owner in owners)

    # State transitions

    def _join_if_wanted(self) -> None:
        if self.state is MemberState.UNSUBSCRIBED and self.subscribed and not self._awaits_poll:
            self.state = MemberState.JOINING
            self._heartbeat_task = self._scheduler.spawn(self._stay_connected(0.0))

    def _rejoin(self, reason: str, delay: float) -> None:
        """Joins again on a new connection, because responses to earlier heartbeats may still arrive on the old one."""
        log.warning("Lost %d partitions of group %r, because %s", len(self.owned), self.group_id, reason)
        self._disconnect()
        self._lose_partitions()
        self.state = MemberState.JOINING
        self._heartbeat_task = self._scheduler.spawn(self._stay_connected(delay))

    def _start_leaving(self) -> None:
        if self.state not in (MemberState.JOINING, MemberState.STABLE):
            return
        self._lose_partitions()
        self._left = Future()
        self.state = MemberState.LEAVING
        if self._may_be_registered:
            self._set_timer(min(LEAVE_TIMEOUT_S, self._network.request_timeout), self._finish_leaving)
            self._heartbeat_now()
        else:
            self._finish_leaving()

    def _finish_leaving(self) -> None:
        self._disconnect()
        self.state = MemberState.UNSUBSCRIBED
        self._may_be_registered = False
        self._left.set_result(None)
        self._join_if_wanted()

    def _fail(self, error: RayQueueError) -> None:
        if self.state is MemberState.LEAVING:
            self._finish_leaving()
            return
        self._disconnect()
        self.state = MemberState.FATAL
        self.error = error
        self._may_be_registered = False
        self._lose_partitions()

    def _lose_partitions(self) -> None:
        self.lost.update(self.owned)
        self.owned = {}
        self._assignment = {}
        self.epoch = JOIN_EPOCH
        self._on_change()

    def _disconnect(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._heartbeat_task is not None:
            self._heartbeat_task.cancel()

    def _set_timer(self, delay: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._scheduler.call_later(delay, callback)

    # Heartbeats

    def _heartbeat_now(self) -> None:
        self._heartbeat_is_urgent = True
        self._wakeup.set_result(None)

    async def _stay_connected(self, delay: float) -> None:
        """Sends heartbeats after `delay` seconds, and follows the coordinator when it moves."""
        while True:
            if delay:
                await self._scheduler.sleep(delay)
            try:
                await self._send_heartbeats(await self.coordinator.find())
            except FATAL_ERRORS as error:
                self._fail(error)
                return
            except RayQueueError as error:
                self._scheduler.record_error(error)
                delay = self._backoff(self._failures)
                self._failures += 1

    def _backoff(self, failures: int) -> float:
        return self._network.backoff(failures - 1) if failures else 0.0

    async def _send_heartbeats(self, address: GroupCoordinatorAddress) -> None:
        """Sends heartbeats on one new connection, and raises the error that ends it."""
        scheduler = self._scheduler
        response_timeout = min(self._network.request_timeout, self._config.session_timeout_ms / 3000)
        connection = self._network.connection(coordinator_endpoint(address), Channel.GROUP)
        try:
            if not await scheduler.wait(connection.opened, min(ATTEMPT_TIMEOUT_S, response_timeout)):
                raise RequestTimeout(f"The group coordinator at {connection.address} did not accept the connection.")
            stream = connection.open_stream(GROUP_HEARTBEAT, partial(self._on_response, connection))
            connection.on_close(self._heartbeat_now)
            self._must_send_subscription = True
            self._unanswered_since = None
            sent_at = -math.inf
            while not connection.closed:
                now = scheduler.now()
                if self._may_send() and (self._heartbeat_is_urgent or now >= sent_at + self._heartbeat_interval):
                    connection.send(GROUP_HEARTBEAT, self._next_heartbeat(), correlation_id=stream)
                    sent_at = now
                    if self._unanswered_since is None:
                        self._unanswered_since = now
                deadline = math.inf if self._unanswered_since is None else self._unanswered_since + response_timeout
                if now >= deadline:
                    raise RequestTimeout(f"The group coordinator at {connection.address} did not answer a heartbeat.")
                if self._may_send():
                    deadline = min(deadline, sent_at + self._heartbeat_interval)
                self._wakeup = Future()
                await scheduler.wait(self._wakeup, max(deadline - now, MIN_WAIT_S))
                validate(self)
            raise copy_error(connection.error)
        except RayQueueError:
            self.coordinator.mark_failed(address)
            raise
        finally:
            connection.close()

    def _may_send(self) -> bool:
        """A joining member waits for its first response, because a second join would undo the assignment in it."""
        return self.state is not MemberState.JOINING or self._unanswered_since is None

    def _next_heartbeat(self) -> GroupHeartbeatRequest:
        """Returns a heartbeat with the fields that have changed since the last one on this connection."""
        config = self._config
        request = GroupHeartbeatRequest(self.group_id, self.member_id, self.epoch, config.group_instance_id or "")
        request.problem = self.progress.problem(self._scheduler.now())
        if self.state is MemberState.LEAVING:
            request.member_epoch = LEAVE_STATIC_EPOCH if request.instance_id else LEAVE_EPOCH
        if self._must_send_subscription:
            request.host = socket.gethostname()
            request.client_id = config.client_id[:MAX_NAME_CHARACTERS]
            request.ray_process = self._ray_process
            request.local_brokers = [one.broker_id for one in self._metadata.brokers if may_be_local_host(one.host)]
            request.session_timeout_ms = self._session_timeout_ms = self.progress.session_timeout_ms
            if config.max_poll_interval_action == "leave":
                request.rebalance_timeout_ms = config.max_poll_interval_ms
            request.topics = sorted(self.topics)
            request.subscriptions = list(self._subscriptions.values())
            request.assignor = config.partition_assignment
        if self._must_send_subscription or self._must_send_owned:
            request.owned = sorted(self.owned)
        self._must_send_subscription = self._must_send_owned = self._heartbeat_is_urgent = False
        self._may_be_registered = True
        return request

    def _on_response(self, connection: NodeConnection, response: GroupHeartbeatResponse, _: Sequence[Any]) -> None:
        """Handles the response to a heartbeat, or an assignment that the coordinator has pushed."""
        if response.coordinator_epoch < self.coordinator.epoch:
            connection.close(NotGroupCoordinator(response.message or "The group coordinator has been replaced."))
            return
        self.coordinator.epoch = response.coordinator_epoch
        if response.error:
            self._on_error(connection, from_code(response.error, response.message))
        elif self.state is not MemberState.LEAVING:
            self._on_success(response)
        elif response.member_epoch in (LEAVE_EPOCH, LEAVE_STATIC_EPOCH):
            self._finish_leaving()

    def _on_error(self, connection: NodeConnection, error: RayQueueError) -> None:
        if isinstance(error, FATAL_ERRORS):
            self._fail(error)
        elif not isinstance(error, UnknownMember | StaleMemberEpoch):
            connection.close(error)
        elif self.state is MemberState.LEAVING:
            self._finish_leaving()
        else:
            self._rejoin(f"the coordinator fenced the member: {error}", self._backoff(self._fencings))
            self._fencings += 1

    def _on_success(self, response: GroupHeartbeatResponse) -> None:
        assert self._heartbeat_task is not None
        self._heartbeat_task.last_error = None
        self._failures = 0
        if self._unanswered_since is not None:
            # The session counts from the time of sending, so that it ends here before it ends on the coordinator.
            remaining = self._unanswered_since + self._session_timeout_ms / 1000 - self._scheduler.now()
            reason = "the coordinator did not respond within session.timeout.ms."
            if not self.is_supervised:
                self._set_timer(remaining, partial(self._rejoin, reason, 0.0))
            self._unanswered_since = None
        self._heartbeat_interval = min(self._config.heartbeat_interval_ms, response.heartbeat_interval_ms) / 1000
        self._wakeup.set_result(None)
        previous_epoch = self.epoch
        self.epoch = response.member_epoch
        self.state = MemberState.STABLE
        if response.assignment is None:
            return
        self._fencings = 0
        assignment = {
            GroupPartition(topic.topic_id, number): topic.topic
            for topic in response.assignment
            for number in topic.partitions
        }
        if assignment != self._assignment or self.epoch != previous_epoch:
            self.rebalances += assignment != self._assignment
            self._assignment = assignment
            self._must_send_owned = True
            if not self.to_release():  # Otherwise `release` triggers the heartbeat.
                self._heartbeat_now()
            self._on_change()

    # The interface for the `MemberMonitor`

    def run_while_subscribed(self, *operations: Callable[[], Operation[None]]) -> None:
        """Makes the first `subscribe` after each `leave` start these operations, and `leave` cancel them."""
        self._watchers += operations

    @property
    def has_assignment(self) -> bool:
        """Whether the coordinator has assigned any partition, even if the consumer has not acquired it."""
        return bool(self._assignment)

    def shares_topics_with(self, other: GroupMembership) -> bool:
        """Returns whether another member of this process is in the group and reads some of the same topics."""
        is_member = other.state in (MemberState.JOINING, MemberState.STABLE) and not other._scheduler.stopped
        return is_member and other._network.cluster_id == self._network.cluster_id and bool(other.topics & self.topics)

    def update_session_timeout(self) -> None:
        """Sends the session timeout of `progress` to the coordinator if it has changed."""
        if self.progress.session_timeout_ms != self._session_timeout_ms:
            self._must_send_subscription = True
            self._heartbeat_now()

    def leave_until_next_poll(self) -> None:
        """Leaves the group, and keeps the subscription."""
        self._awaits_poll = True
        self._start_leaving()

    def is_waiting(self) -> bool:
        """Returns whether the member owns nothing, or waits for the result of `is_settled`."""
        if self.state is not MemberState.STABLE or self.lost or self.to_acquire():
            return False
        return not self.owned or (self._settled_check is not None and not self._settled_check.done)

    def connection_error(self) -> RayQueueError | None:
        """Returns the reason why the heartbeats do not reach the coordinator, or None."""
        task = self._heartbeat_task
        return None if task is None or task.done else task.last_error

    def describe(self) -> str:
        """Returns the state in words, for `repr` and for error messages. Any thread may call this method."""
        text = f"group {self.group_id!r}: {self.error or self.state.value}"
        if self.state is MemberState.STABLE:
            text += f" with the id {self.member_id} and {len(self.owned)} partitions in epoch {self.epoch}"
        if error := self.connection_error():
            return f"{text}; the coordinator is unreachable: {error}"
        return f"{text}; {self.wait_reason}" if self.wait_reason and not self.owned else text

    def validate(self) -> None:
        """Asserts the invariants."""
        assert (self.state is MemberState.STABLE) == (self.epoch > JOIN_EPOCH)
        assert self.state is MemberState.STABLE or not (self.owned or self._assignment)
        assert not (self.lost and self.owned)
        assert (self.state is MemberState.FATAL) == (self.error is not None)


def _pattern_key(pattern: str) -> str:
    """Returns an id for a pattern that fits into a request and cannot be a topic name."""
    return "^" + hashlib.sha256(pattern.encode(errors="backslashreplace")).hexdigest()[:32]
