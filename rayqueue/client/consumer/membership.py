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

A member that does not poll keeps the partitions that no other member is waiting for. For the others, the first of these
rules that applies decides:

1. The member has a *successor*. That is a member that the main thread of an interactive interpreter has created after
   its last poll of this one, and now polls instead, as when a notebook cell runs again. The member leaves once the
   successor has waited for a few seconds. It must poll to rejoin, so it leaves at most once for each new consumer.
2. The application has finished a revoked partition, and has no callback. The member releases it (`hand_over`).
3. A job holds records of a revoked partition. The member keeps it, because the next owner would repeat the whole job.
4. The last poll was more than `max.poll.interval.ms` ago. The member leaves.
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

from rayqueue.client.consumer.hand_over import PartitionReader
from rayqueue.client.consumer.interactive import InteractiveSession
from rayqueue.client.consumer.progress import MemberProgress
from rayqueue.client.network.client import Channel, NodeConnection, copy_error
from rayqueue.client.network.coordinators import ATTEMPT_TIMEOUT_S, CoordinatorConnection, coordinator_endpoint
from rayqueue.client.network.discovery import current_ray_process
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, ScheduledTask, Timer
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
    assigned_partitions,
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
MONITOR_INTERVAL_S = 1.0
SUCCESSOR_WAIT_S = 3.0
# A member logs the reason if it has had no coordinator, or has waited for partitions, for this long.
WARNING_DELAY_S = 5.0
EXPLANATION_INTERVAL_S = 10.0
SETTLED_CHECK_INTERVAL_S = 0.2
MIN_WAIT_S = 0.001
MAX_LISTED_ITEMS = 5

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
        describe_lag: Returns a phrase about the consumer's lag, for the warning about `max.poll.interval.ms`.
        is_supervised: See `ConsumerOptions`.
        reader: The consumer. Without it, the member never gives up a partition because another member is waiting.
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
        rebalances: The number of times that the coordinator has changed the assignment.
        progress: Decides whether the heartbeats report a problem, and how long the session is.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        config: ConsumerConfig,
        on_change: Callable[[], object],
        describe_lag: Callable[[], str] = str,
        is_supervised: bool = False,
        reader: PartitionReader | None = None,
        session: InteractiveSession | None = None,
    ) -> None:
        assert config.group_id is not None
        self._is_supervised = is_supervised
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
        self.rebalances = 0
        self.progress = MemberProgress(config)

        self._metadata = metadata
        self._network = metadata.network
        self._ray_process = current_ray_process()
        self._scheduler = metadata.scheduler
        self._config = config
        self._on_change = on_change
        self._describe_lag = describe_lag
        self._reader = reader
        self._session = session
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
        self._is_active = False  # Whether the consumer has polled in the latest interval of the monitor.
        self._successor_wait_s = 0.0  # The time for which a successor has polled while it was waiting for this member.
        self._giving_way: ScheduledTask[None] | None = None

        self._monitors: list[ScheduledTask[None]] = []
        self._settled_check: ScheduledTask[None] | None = None
        self._settled_epoch = -1
        self._wait_reason = ""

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
            self._monitors = [self._scheduler.spawn(self._monitor()), self._scheduler.spawn(self._explain_waiting())]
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
        self._wait_reason = ""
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
            member = _find_member(group, self.member_id)
            is_current = member and member.member_epoch == epoch and set(member.topics) == topics == self.topics
            if member and is_current and group.state != "Assigning" and not self._expects_partitions(member, group):
                self._settled_epoch = epoch
        if self._settled_epoch != epoch and self.epoch == epoch:
            await self._scheduler.sleep(SETTLED_CHECK_INTERVAL_S)
        self._on_change()

    def _expects_partitions(self, member: MemberDescription, group: DescribeGroupResponse) -> bool:
        """Returns whether this member has yet to receive its target, or is the standby of a member that it replaces."""
        if member.target:
            return bool(_awaited_partitions(member))
        local = {} if self._session is None else self._session.members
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
            if not self._is_supervised:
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

    # A member that does not poll

    def _unblock_group(self, reader: PartitionReader, elapsed: float) -> None:
        """Applies the rules of the module docstring. `elapsed` is the time since the previous call."""
        successors = self._successors()
        waiting = [successor for successor in successors if self._blocks(successor)]
        if not waiting:
            self._successor_wait_s = 0.0
        elif any(successor._is_active for successor in waiting):
            # While the thread polls neither member, it may still be processing the records of this one.
            self._successor_wait_s += elapsed
        if self._is_active or (self._giving_way is not None and not self._giving_way.done):
            return
        if self._is_replaced() or self.to_release():
            self._giving_way = self._scheduler.spawn(self._give_way(reader))

    def _successors(self) -> list[GroupMembership]:
        """Returns the newer members that the main thread polls instead of this one. Any thread may call this method."""
        if self._session is None or self._reader is None or self.polling or self._reader.is_task_running():
            return []
        newer = filter(None, (reference() for reference in self.newer_members))
        in_main_thread = (member for member in newer if member.thread == self.thread == self._session.thread)
        return [member for member in in_main_thread if self._shares_topics_with(member)]

    def _shares_topics_with(self, other: GroupMembership) -> bool:
        is_member = other.state in (MemberState.JOINING, MemberState.STABLE) and not other._scheduler.stopped
        return is_member and other._network.cluster_id == self._network.cluster_id and bool(other.topics & self.topics)

    def _blocks(self, successor: GroupMembership) -> bool:
        """Returns whether a successor lacks partitions because of this member."""
        is_standby = successor.state is MemberState.STABLE and not successor._assignment
        # A cell that was interrupted before its partitions arrived never acquires them, so none would be revoked.
        return (is_standby and bool(self.owned)) or bool(self.to_release() or self.to_acquire())

    def _is_replaced(self) -> bool:
        return self._successor_wait_s >= SUCCESSOR_WAIT_S and bool(self._successors())

    async def _give_way(self, reader: PartitionReader) -> None:
        """Releases the finished partitions. Otherwise it may commit and leave, unless the consumer polls meanwhile."""
        try:
            # A successor needs all partitions. It would stop waiting if it received only the revoked ones.
            if not self._successors() and await reader.hand_over():
                return
            is_stuck = self.progress.is_overdue and reader.is_blocking()
            if not (self._is_replaced() or (is_stuck and await self._is_awaited())):
                return
        except RayQueueError as error:  # The heartbeats receive the same error and handle it.
            log.debug("Failed to give up partitions of group %r: %s", self.group_id, error)
            return
        await reader.commit_processed()
        if self.polled or self.polling or self.state is not MemberState.STABLE:
            return
        if self._is_replaced():
            reason = "the main thread now polls a newer consumer, as when a notebook cell runs again"
        elif self.progress.is_overdue:
            reason = "it has exceeded max.poll.interval.ms, and another member is waiting for its partitions"
        else:
            return
        log.warning("Member %s leaves group %r until its next poll, because %s.", self.member_id, self.group_id, reason)
        self._leave_until_next_poll()

    async def _is_awaited(self) -> bool:
        """Returns whether another member needs a revoked partition. None does if its topic was deleted, for example."""
        group = await self.coordinator.call(DESCRIBE_GROUP, DescribeGroupRequest(self.group_id))
        member = _find_member(group, self.member_id)
        revoking = set(assigned_partitions(member.revoking)) if member else set()
        return any(revoking & _awaited_partitions(other) for other in group.members)

    # Monitoring

    async def _monitor(self) -> None:
        """Enforces `max.poll.interval.ms`, notices pauses of the process, and logs an unreachable coordinator."""
        scheduler = self._scheduler
        poll_interval = self._config.max_poll_interval_ms / 1000
        polled_at = connected_at = scheduler.now()
        interval = min(MONITOR_INTERVAL_S, poll_interval / 4, self._config.session_timeout_ms / 4000)
        self.progress.is_overdue = False
        returned = 0
        while True:
            due = scheduler.now() + interval
            await scheduler.sleep(interval)
            now = scheduler.now()
            if not self._is_supervised:
                self.progress.on_tick(now - due, now)
            if self.progress.session_timeout_ms != self._session_timeout_ms:
                self._must_send_subscription = True
                self._heartbeat_now()
            # A loop over the consumer takes up to `max.poll.records` prepared messages without a poll.
            previously_returned, returned = returned, 0 if self._reader is None else self._reader.count_returned()
            self._is_active = self.polled or self.polling or returned != previously_returned
            if self._is_active:
                self.progress.is_overdue = False
                self.polled = self.polling  # A call that is still waiting counts in the next check too.
                polled_at = now
            elif now - polled_at >= poll_interval:
                self.progress.is_overdue = True
                self._on_poll_interval_exceeded(now - polled_at)
                polled_at = math.inf
            if self._reader is not None:
                self._unblock_group(self._reader, interval)
            if self._connection_error() is None:
                connected_at = now
            elif now - connected_at >= WARNING_DELAY_S:
                log.warning("Failed to reach the coordinator of group %r: %s", self.group_id, self._connection_error())
                connected_at = math.inf

    def _on_poll_interval_exceeded(self, elapsed: float) -> None:
        if self.state not in (MemberState.JOINING, MemberState.STABLE):
            return
        leaves = self._config.max_poll_interval_action == "leave"
        lag = self._describe_lag()
        log.warning(
            "A member of group %r has not polled for %.0f s (max.poll.interval.ms). %s%s.",
            self.group_id,
            elapsed,
            "It leaves the group until the next poll" if leaves else "It keeps its partitions for now",
            f" ({lag})" if lag else "",
        )
        if leaves:
            self._leave_until_next_poll()

    def _leave_until_next_poll(self) -> None:
        self._awaits_poll = True
        self._start_leaving()

    async def _explain_waiting(self) -> None:
        """Logs the reason when the member owns nothing for a while, or keeps waiting for `is_settled`."""
        while True:
            was_waiting = self._is_waiting()
            epoch = self.epoch
            await self._scheduler.sleep(EXPLANATION_INTERVAL_S if self._wait_reason else WARNING_DELAY_S / 2)
            reason = ""
            if was_waiting and self._is_waiting() and epoch == self.epoch:
                try:
                    group = await self.coordinator.call(DESCRIBE_GROUP, DescribeGroupRequest(self.group_id))
                    reason = _explain_wait(group, self.member_id)
                except RayQueueError as error:
                    reason = f"the group cannot be described: {error}"
            if reason and reason != self._wait_reason:
                log.warning("Member %s of group %r has nothing to read: %s", self.member_id, self.group_id, reason)
            self._wait_reason = reason

    def _is_waiting(self) -> bool:
        if self.state is not MemberState.STABLE or self.lost or self.to_acquire():
            return False
        return not self.owned or (self._settled_check is not None and not self._settled_check.done)

    def _connection_error(self) -> RayQueueError | None:
        task = self._heartbeat_task
        return None if task is None or task.done else task.last_error

    def describe(self) -> str:
        """Returns the state in words, for `repr` and for error messages. Any thread may call this method."""
        text = f"group {self.group_id!r}: {self.error or self.state.value}"
        if self.state is MemberState.STABLE:
            text += f" with the id {self.member_id} and {len(self.owned)} partitions in epoch {self.epoch}"
        if error := self._connection_error():
            return f"{text}; the coordinator is unreachable: {error}"
        return f"{text}; {self._wait_reason}" if self._wait_reason and not self.owned else text

    def validate(self) -> None:
        """Asserts the invariants."""
        assert (self.state is MemberState.STABLE) == (self.epoch > JOIN_EPOCH)
        assert self.state is MemberState.STABLE or not (self.owned or self._assignment)
        assert not (self.lost and self.owned)
        assert (self.state is MemberState.FATAL) == (self.error is not None)


def _pattern_key(pattern: str) -> str:
    """Returns an id for a pattern that fits into a request and cannot be a topic name."""
    return "^" + hashlib.sha256(pattern.encode(errors="backslashreplace")).hexdigest()[:32]


def _find_member(group: DescribeGroupResponse, member_id: str) -> MemberDescription | None:
    return next((member for member in group.members if member.member_id == member_id), None)


def _awaited_partitions(member: MemberDescription) -> set[tuple[str, int]]:
    """Returns the partitions of a member's target assignment that other members have not released yet."""
    return set(assigned_partitions(member.target)) - set(assigned_partitions(member.assigned))


def _explain_wait(group: DescribeGroupResponse, member_id: str) -> str:
    """Returns the reason why a member has no partitions or not all of them, or "" if there is none."""
    member = _find_member(group, member_id)
    if member is None:
        return ""
    if not member.target:
        total = sum(len(topic.partitions) for other in group.members for topic in other.target)
        if not total:
            return "no subscribed topic exists"
        return f"{len(group.members)} members share {total} partitions, so it is a standby"
    awaited = _awaited_partitions(member)
    owners = [
        f"{topic}-{number} from member {other.member_id} ({other.client_id} on {other.host})"
        for other in group.members
        for topic, number in assigned_partitions(other.revoking)
        if (topic, number) in awaited
    ]
    more = f" and {len(owners) - MAX_LISTED_ITEMS} more" if len(owners) > MAX_LISTED_ITEMS else ""
    return f"it is waiting for {', '.join(owners[:MAX_LISTED_ITEMS])}{more}" if owners else ""
