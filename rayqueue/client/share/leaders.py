"""Sends requests to partition leaders, and abandons a leader that has stopped responding and has been replaced.

Closing a connection puts the member's locks there at risk. A connection to a slow leader therefore stays open. So
does one that other members use. The member then stops waiting for its own requests, and leaves that connection.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from rayqueue.client.network.client import Channel, DirectCall, NodeConnection, ResponseHandler, copy_error, response_of
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, Timer
from rayqueue.client.share.pool import ConnectionPool, Lane
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol.api import Api, Response
from rayqueue.common.protocol.controller import Endpoint, TopicInfo
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.errors import NotLeaderOrFollower, RayQueueError, RequestTimeout, UnknownTopicOrPartition

CHECK_INTERVAL_S = 0.5
# A leader can wait this long for the share coordinator before it responds.
MAX_LEADER_DELAY_S = 10.0


class _Pending(NamedTuple):
    """A request, or without a `handler` the wait for a connection."""

    connection: NodeConnection
    partitions: Sequence[GroupPartition]
    overdue_at: float
    handler: ResponseHandler | None


class LeaderClient:
    """The connections of a share consumer or a queue to its leaders. Call its methods under the driver's lock.

    Args:
        metadata: The member's metadata cache.
        pool: The connections that the member shares with others. By default, it shares none.
        holds_locks: Returns whether the member holds locks. The other members then keep its connection open.

    Attributes:
        topics: The topics that are in use, by topic id.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        pool: ConnectionPool | None = None,
        holds_locks: Callable[[], bool] = lambda: False,
    ) -> None:
        self.metadata = metadata
        self.topics: dict[bytes, TopicInfo] = {}
        self._scheduler = metadata.scheduler
        self._pool = pool or ConnectionPool(metadata.network)
        self._holds_locks = holds_locks
        self._lanes: dict[tuple[Endpoint, Channel], Lane] = {}
        self._names: list[str] = []
        self._pending: dict[object, _Pending] = {}
        self._timer: Timer | None = None
        metadata.ends_at_rollback = True
        metadata.add_listener(self._update_topics)

    def track(self, names: list[str]) -> None:
        """Sets the topics that are in use. The metadata cache should have them already."""
        self._names = names
        self.metadata.track(names)
        self._update_topics()

    def _update_topics(self) -> None:
        self.topics = {topic.topic_id: topic for topic in filter(None, map(self.metadata.topics.get, self._names))}
        # The member keeps its share lane at a former leader, which may return and still have its session.
        leaders = {info.leader_endpoint for topic in self.topics.values() for info in topic.partitions}
        for leader, channel in list(self._lanes):
            if leader not in leaders and channel is not Channel.SHARE:
                self._pool.leave(self._lanes.pop((leader, channel)), self)

    def release(self) -> None:
        """Stops tracking the topics, and leaves the pool."""
        self.track([])
        while self._lanes:
            self._pool.leave(self._lanes.popitem()[1], self)

    def connection(self, leader: Endpoint, channel: Channel = Channel.SHARE) -> NodeConnection:
        """Returns the member's connection to a leader, which may still be opening."""
        lane = self._lanes.get((leader, channel)) or self._join(self._pool.lane_with_room(leader, channel))
        return self.metadata.network.connection(leader, channel, lane)

    def _join(self, lane: Lane) -> Lane:
        lane.members[self] = self._holds_locks
        self._lanes[lane.leader, lane.channel] = lane
        return lane

    def leader_of(self, partition: GroupPartition) -> Endpoint | None:
        """Returns the leader according to the metadata cache, or None."""
        topic = self.topics.get(partition.topic_id)
        known = topic is not None and partition.partition < len(topic.partitions)
        return topic.partitions[partition.partition].leader_endpoint if topic and known else None

    async def connect(self, partition: GroupPartition, channel: Channel = Channel.SHARE) -> NodeConnection:
        """Returns an open connection to the leader of a partition.

        Raises:
            UnknownTopicOrPartition: The topic was deleted.
            RayQueueError: The leader is unknown or cannot be reached.
        """
        if self.metadata.error is not None:
            raise copy_error(self.metadata.error)
        if partition.topic_id not in self.topics:
            raise deleted_error()
        leader = self.leader_of(partition)
        if leader is None:
            self.metadata.request_update()
            raise no_leader_error()
        connection = self.connection(leader, channel)
        if not connection.ready:
            token = object()
            self._watch(token, connection, [partition], 0.0, None)
            try:
                await self._scheduler.wait(connection.opened, None)
            finally:
                del self._pending[token]
        if connection.closed:
            self.metadata.request_update()
            raise copy_error(connection.error)
        return connection

    def idle_connection(self, partition: GroupPartition, channel: Channel = Channel.SHARE) -> NodeConnection | None:
        """Returns the connection to the leader of a partition if it is open and has no request in flight.

        An interrupt of a direct call can close the connection, so no other member may hold locks on it.
        """
        leader = self.leader_of(partition)
        lane = None if leader is None else self._lanes.get((leader, channel))
        if lane is None or self.metadata.error is not None or (len(lane.members) > 1 and lane.has_locks(self)):
            return None
        connection = self._pool.connection(lane)
        return connection if connection is not None and connection.ready and not connection.pending else None

    def request_timeout(self, wait_s: float = 0.0) -> float:
        """Returns the seconds that a leader has to respond to a request which may itself wait for `wait_s`."""
        return self.metadata.network.request_timeout + MAX_LEADER_DELAY_S + wait_s

    def send(
        self,
        connection: NodeConnection,
        partitions: Sequence[GroupPartition],
        api: Api[Any, Any],
        request: Any,
        on_response: ResponseHandler,
        wait_s: float = 0.0,
        buffers: Sequence[Buffer] = (),
    ) -> None:
        """Works like `NodeConnection.send`. `wait_s` is the time for which the request itself may wait."""
        connection.transport.read_in_background()  # A direct call may have left the socket to its caller.
        receive = self._watched_handler(connection, partitions, on_response, wait_s)
        connection.send(api, request, receive, self.request_timeout(wait_s), buffers)

    def take_over(
        self, call: DirectCall, partition: GroupPartition, on_response: ResponseHandler, wait_s: float = 0.0
    ) -> None:
        """Continues a direct call as if `send` had sent its request. `on_response` may run immediately."""
        receive = self._watched_handler(call.connection, [partition], on_response, wait_s)
        call.response.add_done_callback(lambda: receive(*call.response.result()))

    def _watched_handler(
        self,
        connection: NodeConnection,
        partitions: Sequence[GroupPartition],
        on_response: ResponseHandler,
        wait_s: float,
    ) -> ResponseHandler:
        token = object()

        def receive(response: Any, received: Sequence[Buffer]) -> None:
            if self._pending.pop(token, None) is not None:  # Otherwise the member has abandoned the request.
                on_response(self.as_retriable(response) if isinstance(response, RayQueueError) else response, received)

        self._watch(token, connection, partitions, wait_s, receive)
        return receive

    async def call(
        self,
        connection: NodeConnection,
        partition: GroupPartition,
        api: Api[Any, Response],
        request: Any,
        wait_s: float = 0.0,
        buffers: Sequence[Buffer] = (),
    ) -> Response:
        """Works like `send`, but returns the response or raises the error."""
        outcome: Future[Any] = Future()
        self.send(connection, [partition], api, request, lambda one, _: outcome.set_result(one), wait_s, buffers)
        response: Response = await response_of(outcome)
        return response

    def disconnect_former_leaders(self, partitions: Sequence[GroupPartition], current: NodeConnection) -> None:
        """Fails the requests for some partitions that are in flight on other connections than the current one."""
        moved = set(partitions)
        for connection, requested, _, _ in list(self._pending.values()):
            is_former = connection.channel is current.channel and connection is not current
            if is_former and not moved.isdisjoint(requested):
                self._abandon(connection, NotLeaderOrFollower("Another replica has become the leader."))

    def _abandon(self, connection: NodeConnection, error: RayQueueError) -> None:
        """Fails the member's requests on a connection, and closes it unless that would affect other members."""
        lane = connection.lane
        assert isinstance(lane, Lane)
        if not connection.ready or lane.members.keys() <= {self}:
            connection.close(error)
        elif lane.channel is Channel.SHARE and self in lane.members:
            # The leader may still lock items for an abandoned fetch. It takes them back only on a newer connection.
            self._pool.leave(lane, self)
            self._join(self._pool.unconnected_lane(lane.leader, lane.channel))
        for pending in list(self._pending.values()):
            if pending.connection is connection and pending.handler is not None:
                pending.handler(error, ())

    def as_retriable(self, error: RayQueueError) -> RayQueueError:
        """Refreshes the metadata if an error may stem from it. Only the metadata can show that a topic was deleted."""
        if isinstance(error, UnknownTopicOrPartition):
            error = NotLeaderOrFollower(str(error))
        if error.retriable:
            self.metadata.request_update()
        return error

    def _watch(
        self,
        token: object,
        connection: NodeConnection,
        partitions: Sequence[GroupPartition],
        wait_s: float,
        handler: ResponseHandler | None,
    ) -> None:
        overdue_at = self._scheduler.now() + wait_s + CHECK_INTERVAL_S
        self._pending[token] = _Pending(connection, partitions, overdue_at, handler)
        if self._timer is None:
            self._timer = self._scheduler.call_later(CHECK_INTERVAL_S, self._check_overdue)

    def _check_overdue(self) -> None:
        now = self._scheduler.now()
        for connection, partitions, overdue_at, _ in list(self._pending.values()):
            if now >= overdue_at:
                self.metadata.request_update()
                if all(self.leader_of(partition) != connection.endpoint for partition in partitions):
                    self._abandon(connection, NotLeaderOrFollower("Another replica has become the leader."))
                elif self._holds_locks():
                    self._avoid_download(connection)
        self._timer = self._scheduler.call_later(CHECK_INTERVAL_S, self._check_overdue) if self._pending else None

    def _avoid_download(self, connection: NodeConnection) -> None:
        """Moves to a new connection if another member's large response holds up the renewals of this member's locks.

        The member continues as after a lost connection, so it keeps its locks.
        """
        handler = connection.large_response_handler
        lane = self._lanes.get((connection.endpoint, Channel.SHARE))
        if handler is None or lane is None or lane is not connection.lane:
            return
        if len(lane.members) > 1 and all(pending.handler is not handler for pending in self._pending.values()):
            self._abandon(connection, RequestTimeout("A large item of another queue has delayed the response."))


def no_leader_error() -> NotLeaderOrFollower:
    return NotLeaderOrFollower("The partition has no leader. Run `rayqueue status` to see which brokers are down.")


def deleted_error() -> UnknownTopicOrPartition:
    return UnknownTopicOrPartition("The topic or the queue was deleted.")
