"""The local side of `rayqueue proxy`. `protocol.tunnels` describes how it works.

The proxy connects to the broker as an ordinary client, so it accepts all of a client's settings for TLS and for
authentication. It does not parse the bytes that it forwards.
"""

# Decision: `rayqueue proxy` forwards bytes without parsing them. Each process answers the proxy's clients with the
#   proxy's ports.
# Reason: A proxy that rewrites responses would have to decode every version of every API that has an address, in both
#   protocols.
# Cost: The proxy needs a fixed layout of local ports, and a client's certificate does not reach the process.

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Any, cast

from rayqueue.client.network.asyncio_driver import AsyncioDriver
from rayqueue.client.network.client import Channel, NodeConnection
from rayqueue.client.network.scheduler import Operation
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.network.addresses import format_addresses
from rayqueue.common.network.framing import Buffer
from rayqueue.common.network.socket_owner import is_same_user
from rayqueue.common.protocol import tunnels as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.errors import BrokerNotAvailable, ConfigError, RayQueueError

log = logging.getLogger("rayqueue.client")

# The local connections are not encrypted, so they must not leave this machine.
HOST = "127.0.0.1"
REFRESH_INTERVAL_S = 2.0
DOWNSTREAM_WINDOW_BYTES = 4 << 20
# A client takes the bytes in this buffer for delivered, so a large one would make its requests time out on a slow link.
RECEIVE_BUFFER_BYTES = 64 << 10


class Proxy:
    """Makes all processes of a cluster available on local ports, through connections to its bootstrap servers.

    Entering it with `async with` opens the ports. It then follows the processes that join and leave the cluster.

    Args:
        settings: The settings of a client.
        first_port: The local port of broker 0. The ports of the other processes are above it.

    Attributes:
        bootstrap_servers: The local addresses of the brokers.
    """

    def __init__(self, settings: Mapping[str, Any], first_port: int) -> None:
        self.bootstrap_servers = ""
        self._address = rpc.ProxyAddress(HOST, first_port)
        self._driver = AsyncioDriver(AdminConfig.parse(settings))
        self._servers: dict[int, asyncio.Server] = {}  # By port offset.
        self._tunnels: set[_Tunnel] = set()
        self._refresh_task: asyncio.Task[None] | None = None
        self._failed_broker: Endpoint | None = None
        self._last_warning = ""

    async def __aenter__(self) -> Proxy:
        """Opens the ports.

        Raises:
            ConfigError: A local port is in use.
            RayQueueError: No broker has responded, or it has rejected the credentials.
        """
        try:
            await self._refresh()
        except BaseException:
            self._close()
            raise
        self._refresh_task = asyncio.create_task(self._keep_refreshing())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close()
        await asyncio.sleep(0)  # The driver and the transports close their sockets in the next iteration.

    def _close(self) -> None:
        if self._refresh_task is not None:
            self._refresh_task.cancel()
        for server in self._servers.values():
            server.close()
        for tunnel in list(self._tunnels):
            tunnel.abort()
        self._driver.close()

    async def _keep_refreshing(self) -> None:
        while True:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            try:
                await self._refresh()
            except RayQueueError as error:
                self._warn(f"Failed to update the proxy's ports: {error}")

    async def _refresh(self) -> None:
        """Listens for exactly the processes that the cluster has."""
        # The cache of the metadata stays empty, so the request goes only to the bootstrap servers.
        metadata = self._driver.metadata
        first_port = self._address.first_port
        request = metadata.call_broker(rpc.DESCRIBE_PROXY_PORTS, Empty(), slow=True)
        ports = await self._driver.run(metadata.with_default_timeout(request))
        self.bootstrap_servers = format_addresses([(HOST, first_port + offset) for offset in ports.broker_offsets])
        for offset in self._servers.keys() - ports.offsets:
            self._servers.pop(offset).close()
        for offset in sorted(set(ports.offsets) - self._servers.keys()):
            new_tunnel = partial(_Tunnel, self._driver, partial(self._open_tunnel, offset), self._tunnels)
            try:
                self._servers[offset] = await asyncio.get_running_loop().create_server(
                    new_tunnel, HOST, first_port + offset
                )
            except (OSError, OverflowError) as error:
                raise ConfigError(
                    f"Failed to listen on port {first_port + offset}: {error}. Choose another first port with --port."
                ) from error

    async def _open_tunnel(self, port_offset: int, client: socket.socket) -> NodeConnection | None:
        """Returns a tunnel through the first broker that can open it, or None. It runs on the driver's scheduler."""
        network = self._driver.network
        try:
            request = rpc.OpenTunnelRequest(port_offset, self._address, is_same_user(client))
        except BrokerNotAvailable as error:
            self._warn(str(error))
            return None
        for broker in sorted(await self._driver.metadata.bootstrap(), key=lambda one: one == self._failed_broker):
            connection = NodeConnection(network, broker, Channel.PRODUCE)
            try:
                await connection.call(rpc.OPEN_TUNNEL, request, network.request_timeout)
            except RayQueueError as error:
                if not connection.ready:
                    self._failed_broker = broker
                connection.close()
                self._warn(f"Failed to forward port {self._address.first_port + port_offset}: {error}")
            else:
                return connection
        return None

    def _warn(self, message: str) -> None:
        """Logs a problem unless it is the previous one. Clients retry many times per second."""
        if message != self._last_warning:
            self._last_warning = message
            log.warning("%s", message)


class _Tunnel(asyncio.Protocol):
    """Joins a local client's connection, whose protocol it is, to a connection to the broker.

    Only the driver's scheduler may use that connection, so the protocol's callbacks leave the sending to `_send`.

    Args:
        driver: The driver of the proxy.
        open_tunnel: Receives the client's socket. Returns the connection to the broker, or None after a failure.
        open_tunnels: Contains the tunnel while its client is connected.
    """

    def __init__(
        self,
        driver: AsyncioDriver,
        open_tunnel: Callable[[socket.socket], Operation[NodeConnection | None]],
        open_tunnels: set[_Tunnel],
    ) -> None:
        self._driver = driver
        self._open_tunnel = open_tunnel
        self._open_tunnels = open_tunnels
        self._client: asyncio.Transport
        self._broker: NodeConnection | None = None
        self._stream = 0
        self._unsent = bytearray()
        self._credit = rpc.UPSTREAM_WINDOW_BYTES  # The bytes that the broker still accepts.
        self._owed_credit = DOWNSTREAM_WINDOW_BYTES  # The credit that the broker has not received yet.
        self._client_is_writable = True

    def abort(self) -> None:
        """Disconnects the client immediately."""
        self._client.abort()

    # The client's connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._client = cast(asyncio.Transport, transport)
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self._open_tunnels.add(self)
        self._driver.submit(self._open())

    def data_received(self, data: bytes) -> None:
        self._unsent += data
        self._client.pause_reading()
        self._driver.scheduler.call_soon(self._send)

    def pause_writing(self) -> None:
        self._client_is_writable = False

    def resume_writing(self) -> None:
        self._client_is_writable = True
        self._driver.scheduler.call_soon(self._send)

    def connection_lost(self, exc: Exception | None) -> None:
        self._open_tunnels.discard(self)
        self.resume_writing()  # The remaining responses are discarded.

    # The broker's connection

    async def _open(self) -> None:
        broker = self._broker = await self._open_tunnel(self._client.get_extra_info("socket"))
        if broker is None:
            self._client.close()
            return
        self._stream = broker.open_stream(rpc.TUNNEL, self._frame_received)
        broker.on_close(self._client.close)
        self._send()

    def _frame_received(self, frame: rpc.TunnelFrame, _: Sequence[Buffer]) -> None:
        self._credit += frame.credit
        self._owed_credit += len(frame.data)
        if not self._client.is_closing():
            self._client.write(frame.data)
        self._driver.scheduler.call_soon(self._send)

    def _send(self) -> None:
        """Sends the client's bytes and returns credit, as far as the two receivers keep up."""
        if self._broker is None or self._broker.closed:
            return
        if self._client_is_writable and 2 * self._owed_credit >= DOWNSTREAM_WINDOW_BYTES:
            self._broker.send(rpc.TUNNEL, rpc.TunnelFrame(b"", self._owed_credit), correlation_id=self._stream)
            self._owed_credit = 0
        while size := min(len(self._unsent), self._credit, rpc.MAX_CHUNK_BYTES):
            self._broker.send(rpc.TUNNEL, rpc.TunnelFrame(bytes(self._unsent[:size]), 0), correlation_id=self._stream)
            del self._unsent[:size]
            self._credit -= size
        if self._unsent:
            return
        if not self._client.is_closing():
            self._client.resume_reading()
        elif self._credit == rpc.UPSTREAM_WINDOW_BYTES:  # The last requests of a client may need no response.
            self._broker.close()
