"""Sends requests to partition leaders, and abandons a leader that has stopped responding and has been replaced.

Closing a connection puts the member's locks there at risk. A connection to a slow leader therefore stays open.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from rayqueue.client.network.client import Channel, DirectCall, NodeConnection, ResponseHandler, copy_error, response_of
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, Timer
from rayqueue.errors import NotLeaderOrFollower, RayQueueError, UnknownTopicOrPartition
from rayqueue.net.framing import Buffer
from rayqueue.protocol.api import Api, Response
from rayqueue.protocol.controller import Endpoint, TopicInfo
from rayqueue.protocol.groups import GroupPartition

CHECK_INTERVAL_S = 0.5
# A leader can wait this long for the share coordinator before it responds.
MAX_LEADER_DELAY_S = 10.0


class _Pending(NamedTuple):
    connection: NodeConnection
    partitions: Sequence[GroupPartition]
    overdue_at: float


class LeaderClient:
    """The connections of a share consumer or a queue to its leaders. Call its methods under the driver's lock.

    Attributes:
        topics: The topics that are in use, by topic id.
    """

    def __init__(self, metadata: ClusterMetadata) -> None:
        self.metadata = metadata
        self.topics: dict[bytes, TopicInfo] = {}
        self._scheduler = metadata.scheduler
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
        connection = self.metadata.network.connection(leader, channel)
        if not connection.ready:
            token = self._watch(connection, [partition], 0.0)
            try:
                await self._scheduler.wait(connection.opened, None)
            finally:
                del self._pending[token]
        if connection.closed:
            self.metadata.request_update()
            raise copy_error(connection.error)
        return connection

    def idle_connection(self, partition: GroupPartition, channel: Channel = Channel.SHARE) -> NodeConnection | None:
        """Returns the connection to the leader of a partition if it is open and has no request in flight."""
        leader = self.leader_of(partition)
        if leader is None or self.metadata.error is not None:
            return None
        connection = self.metadata.network.connections.get((leader, channel))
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
        token = self._watch(connection, partitions, wait_s)

        def receive(response: Any, received: Sequence[Buffer]) -> None:
            del self._pending[token]
            on_response(self.as_retriable(response) if isinstance(response, RayQueueError) else response, received)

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
        for connection, requested, _ in list(self._pending.values()):
            is_former = connection.channel is current.channel and connection is not current
            if is_former and not moved.isdisjoint(requested):
                connection.close(NotLeaderOrFollower("Another replica has become the leader."))

    def as_retriable(self, error: RayQueueError) -> RayQueueError:
        """Refreshes the metadata if an error may stem from it. Only the metadata can show that a topic was deleted."""
        if isinstance(error, UnknownTopicOrPartition):
            error = NotLeaderOrFollower(str(error))
        if error.retriable:
            self.metadata.request_update()
        return error

    def _watch(self, connection: NodeConnection, partitions: Sequence[GroupPartition], wait_s: float) -> object:
        token = object()
        self._pending[token] = _Pending(connection, partitions, self._scheduler.now() + wait_s + CHECK_INTERVAL_S)
        if self._timer is None:
            self._timer = self._scheduler.call_later(CHECK_INTERVAL_S, self._check_overdue)
        return token

    def _check_overdue(self) -> None:
        now = self._scheduler.now()
        for connection, partitions, overdue_at in list(self._pending.values()):
            if now >= overdue_at:
                self.metadata.request_update()
                if all(self.leader_of(partition) != connection.endpoint for partition in partitions):
                    connection.close(NotLeaderOrFollower("Another replica has become the leader."))
        self._timer = self._scheduler.call_later(CHECK_INTERVAL_S, self._check_overdue) if self._pending else None


def no_leader_error() -> NotLeaderOrFollower:
    return NotLeaderOrFollower("The partition has no leader. Run `rayqueue status` to see which brokers are down.")


def deleted_error() -> UnknownTopicOrPartition:
    return UnknownTopicOrPartition("The topic or the queue was deleted.")
