"""The servers' side of `rayqueue proxy`. `protocol.tunnels` describes a tunnel.

The broker forwards the bytes in the turns of the proxy's connection, and charges what it buffers to that connection. At
the other end, the tunnel is an ordinary client connection with all its limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from rayqueue.common.metadata.records import BrokerRecord
from rayqueue.common.network.connection import receive_buffer
from rayqueue.common.network.framing import Buffer, set_stall_timeout
from rayqueue.common.protocol import tunnels as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.errors import BrokerNotAvailable, ProtocolError
from rayqueue.server.cluster.address_book import Registration, processes_by_proxy_offset
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.listener import Listener, ListenerName
from rayqueue.server.network.native import NativeSession
from rayqueue.server.network.server import Server
from rayqueue.server.network.slots import UserSlots
from rayqueue.server.network.stream import ScheduledStream

# Each tunnel takes two sockets of the broker.
MAX_TUNNELS = 1_000
# The stalled tunnels of one user then hold less than a quarter of the default `queued.max.bytes`.
MAX_TUNNELS_PER_USER = 250
# The event loop runs the TLS handshakes of outgoing connections outside the scheduler, so only a few may overlap.
MAX_OPENING_TUNNELS = 8
OPEN_TIMEOUT_S = 3.0
# A busy process can stop reading for a while. After this time, the tunnel closes and releases its memory.
STALL_TIMEOUT_S = 60


class TunnelService:
    """Opens tunnels on a broker.

    Attributes:
        slots: Counts the tunnels that are open or are being opened, by the user of the proxy.
    """

    def __init__(self, broker: ServerProcess) -> None:
        self.slots = UserSlots("tunnels", "Close some clients of the proxy.", MAX_TUNNELS, MAX_TUNNELS_PER_USER)
        self._broker = broker
        self._opening = asyncio.Semaphore(MAX_OPENING_TUNNELS)
        broker.server.register(rpc.DESCRIBE_PROXY_PORTS, self._describe_ports)
        broker.server.register_with_caller(rpc.OPEN_TUNNEL, self._open)
        broker.server.register_callback(rpc.TUNNEL, _reject_frame)

    def _processes(self) -> dict[int, Registration]:
        if not self._broker.registered:
            raise BrokerNotAvailable(f"Broker {self._broker.options.broker_id} is starting. Retry later.")
        return processes_by_proxy_offset(self._broker.metadata.state)

    def _describe_ports(self, _: Empty) -> rpc.ProxyPorts:
        processes = self._processes()
        brokers = [offset for offset, process in processes.items() if isinstance(process, BrokerRecord)]
        return rpc.ProxyPorts(sorted(processes), sorted(brokers))

    async def _open(self, proxy: NativeSession, request: rpc.OpenTunnelRequest) -> Empty:
        if proxy.connection.listener.name is ListenerName.PROXY or rpc.TUNNEL.key in proxy.callbacks:
            raise ProtocolError("The connection is already a tunnel. Connect the proxy directly to a broker.")
        if (process := self._processes().get(request.port_offset)) is None:
            raise BrokerNotAvailable(f"No process of the cluster has the port offset {request.port_offset}.")
        self.slots.take(proxy.connection.peer.user)
        proxy.callbacks[rpc.TUNNEL.key] = _reject_frame
        try:
            async with self._opening:
                await self._connect(proxy, process, request)
        except BaseException:
            self.slots.release(proxy.connection.peer.user)
            raise
        return Empty()

    async def _connect(self, proxy: NativeSession, process: Registration, request: rpc.OpenTunnelRequest) -> None:
        if proxy.connection.share.has_disconnected():
            raise BrokerNotAvailable("The proxy has disconnected.")
        host, port, *_ = proxy.connection.transport.get_extra_info("peername") or ("", 0)
        connection = await self._broker.connector.connect(
            process.host, process.port, OPEN_TIMEOUT_S, incarnation=process.incarnation
        )
        is_for_owner = request.is_same_user and proxy.connection.peer.user is None
        accept = rpc.AcceptTunnelRequest(request.proxy, (host, port), is_for_owner)
        try:
            await connection.call(rpc.ACCEPT_TUNNEL, accept, OPEN_TIMEOUT_S)
            if connection.closed or connection.transport.is_closing():
                raise connection.error
        except BaseException:
            connection.close()
            raise
        tunnel = _Tunnel(proxy, partial(self.slots.release, proxy.connection.peer.user))
        connection.hand_over(ScheduledStream(tunnel, proxy.connection.scheduler, proxy.connection.share))


def _reject_frame(*_: object) -> None:
    raise ProtocolError("A Tunnel request must follow the response to an OpenTunnel request.")


class _Tunnel(asyncio.BufferedProtocol):
    """Joins the broker's connection to a process, whose protocol it is, to the connection of a proxy.

    The broker never stops reading from the proxy because the process is slow. The credit for the process's responses
    would wait behind the requests, and the process reads no requests while its responses wait.
    """

    def __init__(self, proxy: NativeSession, on_closed: Callable[[], None]) -> None:
        self._proxy = proxy
        self._proxy_connection = proxy.connection
        self._on_closed = on_closed
        self._process: asyncio.Transport
        self._correlation_id = 0
        self._credit = 0  # The bytes that the proxy still accepts.
        self._waiting_bytes = 0  # The bytes that wait for the process. They are charged, and the proxy has no credit.
        self._process_is_writable = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._process = cast(asyncio.Transport, transport)
        self._process.set_write_buffer_limits(rpc.MAX_CHUNK_BYTES)
        set_stall_timeout(self._process.get_extra_info("socket"), STALL_TIMEOUT_S)
        self._proxy.callbacks[rpc.TUNNEL.key] = self._frame_received
        self._proxy_connection.on_close(self._process.close)
        self._update_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._proxy_connection.charges.release(self._waiting_bytes)
        self._waiting_bytes = 0
        # This first sends the last bytes, which may contain an error for the client.
        self._proxy_connection.transport.close()
        self._on_closed()

    # From the proxy to the process

    def _frame_received(self, _: NativeSession, correlation_id: int, frame: rpc.TunnelFrame, __: list[Buffer]) -> None:
        if self._process.is_closing():
            return
        if self._waiting_bytes + len(frame.data) > rpc.UPSTREAM_WINDOW_BYTES:
            raise ProtocolError("The proxy has sent more bytes than its credit allows.")
        self._correlation_id = correlation_id
        self._credit += frame.credit
        if frame.data:
            self._waiting_bytes += len(frame.data)
            self._proxy_connection.charges.hold(len(frame.data))
            self._process.write(frame.data)
            self._return_credit()
        self._update_reading()

    def pause_writing(self) -> None:
        self._process_is_writable = False

    def resume_writing(self) -> None:
        self._process_is_writable = True
        self._return_credit()

    def _return_credit(self) -> None:
        if self._process_is_writable and self._waiting_bytes:
            size, self._waiting_bytes = self._waiting_bytes, 0
            self._proxy_connection.charges.release(size)
            self._proxy.respond(rpc.TUNNEL, self._correlation_id, rpc.TunnelFrame(b"", size))

    # From the process to the proxy

    def get_buffer(self, sizehint: int) -> memoryview:
        return receive_buffer()[: min(self._credit, rpc.MAX_CHUNK_BYTES)]

    def buffer_updated(self, nbytes: int) -> None:
        self._credit -= nbytes
        self._proxy.respond(rpc.TUNNEL, self._correlation_id, rpc.TunnelFrame(receive_buffer()[:nbytes].tobytes(), 0))
        self._update_reading()

    def _update_reading(self) -> None:
        if self._process.is_closing():
            return
        if self._credit and self._proxy_connection.writable:
            self._process.resume_reading()
            return
        self._process.pause_reading()
        if not self._proxy_connection.writable:
            self._proxy_connection.on_drain(self._update_reading)


def accept_tunnels(server: Server) -> None:
    """Makes a process accept the tunnels that brokers open to it."""
    server.register_callback(rpc.ACCEPT_TUNNEL, partial(_accept, server))


def _accept(
    server: Server, broker: NativeSession, correlation_id: int, request: rpc.AcceptTunnelRequest, _: list[Buffer]
) -> None:
    broker.respond(rpc.ACCEPT_TUNNEL, correlation_id, Empty())
    client = server.new_connection(Listener(ListenerName.PROXY, request.proxy, request.is_for_owner))
    broker.connection.hand_over(_TunnelStream(client, request.peer))


class _TunnelStream(ScheduledStream):
    """The transport of a client behind a proxy. It hides the address and the certificate of the broker."""

    def __init__(self, client: ServerConnection, peer: tuple[str, int]) -> None:
        super().__init__(client, client.scheduler, client.share)
        self._overrides = {"peername": peer, "peercert": None}

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._overrides[name] if name in self._overrides else super().get_extra_info(name, default)
