"""Runs the real share client on a simulated event loop. It takes the place of the client's driver and its sockets."""

from __future__ import annotations

import asyncio
import os
from typing import Any
from unittest.mock import patch

from rayqueue.client.network.client import NetworkClient, NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Cancelled, ScheduledTask, TaskScheduler
from rayqueue.client.share.fetcher import ShareFetcher
from rayqueue.client.share.leaders import LeaderClient
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.protocol.controller import MetadataResponse
from rayqueue.errors import BrokerNotAvailable, RayQueueError
from tests.client.queue.simulation.cluster import GROUP, TOPIC, Cluster
from tests.server.replication.simulation.event_loop import EventLoop
from tests.server.replication.simulation.transport import SimulatedConnector, Transport

SETTINGS = {"bootstrap.servers": "host:1", "retry.backoff.ms": 20, "retry.backoff.max.ms": 100}
MAX_METADATA_DELAY_S = 0.02


class Stream:
    """The client's `Transport` on top of a simulated TCP connection, for which it is the protocol."""

    in_foreground = False
    written_bytes = 0
    unsent_bytes = 0

    def __init__(self, client: ShareClient, connection: NodeConnection) -> None:
        self.tcp: Transport | None = None
        self._connection = connection
        self._unsent: list[bytes] = []
        self._connecting = client.loop.spawn(self._connect(client.connector))

    async def _connect(self, connector: SimulatedConnector) -> None:
        try:
            await connector.open_transport(self, "host", self._connection.endpoint.port)
        except ConnectionRefusedError:
            self._connection.close(BrokerNotAvailable("The connection was refused."))

    # The calls of the client

    def peer_uid(self) -> int:
        return os.geteuid()

    def delivered_bytes(self) -> int:
        return self.written_bytes

    def write(self, pieces: list[Any]) -> None:
        self.written_bytes += sum(map(len, pieces))
        self._unsent += map(bytes, pieces)
        if self.tcp is not None:
            self.tcp.write(b"".join(self._unsent))
            self._unsent.clear()

    def read_in_background(self) -> None:
        """Does nothing, because no other thread ever reads."""

    def close(self) -> None:
        if self.tcp is not None:
            self.tcp.abort()
        elif asyncio.current_task() is not self._connecting:
            self._connecting.cancel()

    # The calls of the network

    def connection_made(self, tcp: Transport) -> None:
        self.tcp = tcp
        self.write([])

    def connection_lost(self, _: OSError | None) -> None:
        self._connection.close(BrokerNotAvailable("The connection was lost."))

    def get_buffer(self, _: int) -> memoryview:
        return self._connection.receive_buffer

    def buffer_updated(self, count: int) -> None:
        self._connection.bytes_received(count)

    def pause_writing(self) -> None:
        """Does nothing, because the simulated connection buffers any number of bytes."""

    resume_writing = pause_writing


class ModelMetadata(ClusterMetadata):
    """The real metadata cache, whose requests the model of the controller answers."""

    def __init__(self, network: NetworkClient, cluster: Cluster) -> None:
        super().__init__(network)
        self._cluster = cluster

    async def call_broker(self, api: Any, request: Any, accept: Any, slow: bool) -> MetadataResponse:
        response = self._cluster.describe()
        await self.scheduler.sleep(self._cluster.random.random() * MAX_METADATA_DELAY_S)
        accept(response)
        return response


class StrictScheduler(TaskScheduler):
    """Unlike a driver, it raises the unexpected error of an operation, which ends the simulation."""

    def start(self, operation: Any, parent: ScheduledTask[Any] | None = None) -> ScheduledTask[Any]:
        task = super().start(operation, parent)

        def check() -> None:
            if task.error is not None and not isinstance(task.error, RayQueueError | Cancelled):
                self.call_soon(task.result)

        task.add_done_callback(check)
        return task


class ShareClient:
    """The scheduler, the connections, the metadata cache and the `ShareFetcher` of one member.

    Args:
        name: The member's id and its address in the network.
        cluster: The cluster.
        max_bytes: The limit for one fetch.
        auto_renew: Whether the client renews its locks, as a queue does.
    """

    def __init__(self, name: str, cluster: Cluster, max_bytes: int, auto_renew: bool) -> None:
        self.loop: EventLoop = cluster.new_loop()
        self.connector = SimulatedConnector(cluster.network, name, self.loop, "")
        self.scheduler = StrictScheduler(self.loop.time, self._wake)
        self._is_awake = False
        self._timer: Any = None
        open_stream, seed = lambda connection: Stream(self, connection), cluster.random.getrandbits(32)
        self.network = NetworkClient(AdminConfig.parse(SETTINGS), self.scheduler, open_stream, seed=seed)
        self.metadata = ModelMetadata(self.network, cluster)
        self.leaders = LeaderClient(self.metadata)
        with patch("rayqueue.client.share.fetcher.new_member_id", lambda: name):
            self.fetcher = ShareFetcher(self.leaders, GROUP, max_bytes, auto_renew)

    async def open(self) -> None:
        """Looks up the topic."""
        await self.metadata.refresh([TOPIC])
        self.leaders.track([TOPIC])

    def _wake(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            self.loop.call_soon(self._run_due)

    def _run_due(self) -> None:
        self.scheduler.run_due()
        self._is_awake = False
        if self._timer is not None:
            self._timer.cancel()
        if (delay_s := self.scheduler.delay()) is not None:
            self._timer = self.loop.call_later(delay_s, self._wake)

    def close(self) -> None:
        """Releases the unfinished operations at the end of a simulation."""
        self.scheduler.stop()
        self.scheduler.ready.clear()  # The run may have failed, and the application must not continue.
        self.scheduler.cancel_all()
