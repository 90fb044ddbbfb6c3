"""Runs the client's real group code without sockets. Connections carry message objects instead of bytes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rayqueue.client.consumer.commits import CommitSender
from rayqueue.client.consumer.hand_over import PartitionReader
from rayqueue.client.consumer.interactive import InteractiveSession
from rayqueue.client.consumer.member_monitor import MemberMonitor
from rayqueue.client.consumer.membership import GroupMembership
from rayqueue.client.network.client import Channel, NetworkClient
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Cancelled, Future, TaskScheduler
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.errors import BrokerNotAvailable, RayQueueError, RequestTimeout

# Receives a broker id (-1 for any broker), a request, and a callback for the response, an error, or None for a timeout.
SendRequest = Callable[[int, Any, Callable[[Any], None]], None]


class HeartbeatConnection:
    """Replaces a `NodeConnection` that carries heartbeats. The test completes `opened` and sets the two hooks.

    Attributes:
        transmit: Receives each heartbeat.
        disconnect: Called when the connection closes.
    """

    def __init__(self, broker_id: int) -> None:
        self.broker_id, self.address = broker_id, f"broker {broker_id}"
        self.opened: Future[None] = Future()
        self.closed = False
        self.error: RayQueueError = BrokerNotAvailable("The connection was closed.")
        self.transmit: Callable[[Any], None]
        self.disconnect: Callable[[], None] = lambda: None
        self._on_close: Callable[[], None] = lambda: None

    def open_stream(self, _: Any, on_response: Callable[..., None]) -> int:
        self._on_response = on_response
        return 1

    def on_close(self, callback: Callable[[], None]) -> None:
        self._on_close = callback

    def send(self, _: Any, request: Any, correlation_id: int) -> None:
        self.transmit(request)

    def receive(self, response: Any) -> None:
        if not self.closed:
            self._on_response(response, ())

    def close(self, error: RayQueueError | None = None) -> None:
        if not self.closed:
            self.closed, self.error = True, error or self.error
            self.opened.set_exception(self.error)
            self.disconnect()
            self._on_close()


class RequestConnection:
    """Replaces a `NodeConnection` that carries the other requests. Its server is always the expected one."""

    rejection = None

    def __init__(self, endpoint: Endpoint, scheduler: TaskScheduler, send_request: SendRequest) -> None:
        self.endpoint, self._scheduler, self._send_request = endpoint, scheduler, send_request
        self.opened: Future[None] = Future()
        self.opened.set_result(None)

    async def call(self, api: Any, request: Any, timeout: float, role: str) -> Any:
        outcome: Future[Any] = Future()
        self._send_request(self.endpoint.broker_id, request, outcome.set_result)
        if not await self._scheduler.wait(outcome, timeout) or outcome.result() is None:
            raise RequestTimeout("The request timed out.")
        if isinstance(outcome.result(), RayQueueError):
            raise outcome.result()
        return outcome.result()


class MessageNetwork(NetworkClient):
    """A network client that passes requests and new heartbeat connections to the test."""

    def __init__(
        self,
        config: ConsumerConfig,
        scheduler: TaskScheduler,
        send_request: SendRequest,
        connect: Callable[[HeartbeatConnection], None],
        seed: int,
    ) -> None:
        super().__init__(config, scheduler, None, seed=seed)
        self._send_request, self._connect = send_request, connect
        self.use_cluster("cluster")

    def connection(self, endpoint: Endpoint, channel: Channel = Channel.CONTROL) -> Any:
        if channel is Channel.CONTROL:
            return RequestConnection(endpoint, self.scheduler, self._send_request)
        connection = HeartbeatConnection(endpoint.broker_id)
        self._connect(connection)
        return connection


class GroupClient:
    """The scheduler, the metadata cache, the membership and the commit sender of one consumer."""

    def __init__(
        self,
        settings: dict[str, Any],
        clock: Callable[[], float],
        send_request: SendRequest,
        connect: Callable[[HeartbeatConnection], None],
        on_change: Callable[[], None],
        seed: int = 0,
        reader: PartitionReader | None = None,
        session: InteractiveSession | None = None,
    ) -> None:
        config = ConsumerConfig.parse({"bootstrap.servers": "broker:1", **settings})
        self.scheduler = TaskScheduler(clock)
        self.metadata = ClusterMetadata(MessageNetwork(config, self.scheduler, send_request, connect, seed))
        self.membership = GroupMembership(self.metadata, config, on_change, session=session)
        self.monitor = MemberMonitor(self.membership, self.scheduler, config, reader=reader)
        self.commits = CommitSender(self.metadata, self.membership)

    def run_due(self) -> None:
        """Runs everything that is due. Unlike a driver, it raises the error of a failed background operation."""
        while self.scheduler.delay() == 0:
            tasks = list(self.scheduler.tasks)
            self.scheduler.run_due()
            for task in tasks:
                if task.error is not None and not isinstance(task.error, RayQueueError | Cancelled):
                    raise task.error
        self.membership.validate()
