"""TCP connections in virtual time, under the real `Server` and `Connector`.

The bytes of a connection arrive in order. While a link is cut, they are retransmitted until the connection times out.
"""

from __future__ import annotations

import asyncio
from collections import deque
from random import Random
from typing import Any

from rayqueue.common.network.connection import ClientConnection, Connector, FramedConnection
from rayqueue.common.protocol.api import Identity
from rayqueue.server.network.scheduler import FairScheduler
from rayqueue.server.network.server import Server
from tests.server.replication.simulation.event_loop import EventLoop
from tests.simulation.framework import Address, Network, Scheduler

RETRANSMIT_US = 100_000
DEAD_PEER_TIMEOUT_US = 1_000_000


class TcpNetwork(Network):
    """A network that also carries connections.

    Attributes:
        listeners: The loop and the server at each port.
        machines: The address of each port that is not an address itself.
        window_bytes: The number of unread bytes at which a sender is told to pause.
        last_close_us: The last time at which a connection from or to each address was closed.
    """

    def __init__(self, scheduler: Scheduler, random: Random) -> None:
        super().__init__(scheduler, random)
        self.scheduler = scheduler
        self.random = random
        self.listeners: dict[Address, tuple[EventLoop, Server]] = {}
        self.machines: dict[Address, Address] = {}
        self.window_bytes = random.choice((1_000, 256_000))
        self.last_close_us: dict[Address, int] = {}
        self._transports: list[Transport] = []

    def connect(self, source: Address, port: Address, loop: EventLoop, connection: ClientConnection) -> None:
        """Opens a connection to a listener.

        Raises:
            ConnectionRefusedError: No process listens at the port.
        """
        target = self.machines.get(port, port)
        server_loop, server = self.listeners.get(port, (None, None))
        if server_loop is None or server is None or not server_loop.alive:
            raise ConnectionRefusedError
        near = Transport(self, source, target, loop, connection)
        far = Transport(self, target, source, server_loop, server.new_connection())
        near.peer, far.peer = far, near
        self._transports += near, far
        connection.connection_made(near)
        server_loop.call_soon(far.protocol.connection_made, far)

    def transports(self, address: Address, loop: EventLoop | None = None) -> list[Transport]:
        """Returns the open ends of connections at an address, or only those of one process."""
        self._transports = [transport for transport in self._transports if not transport.closing]
        return [one for one in self._transports if one.link[0] == address and loop in (None, one._loop)]


class Transport(asyncio.Transport):
    """One end of a connection."""

    peer: Transport

    def __init__(
        self, network: TcpNetwork, address: Address, peer: Address, loop: EventLoop, protocol: FramedConnection
    ) -> None:
        super().__init__()
        self.link = address, peer
        self.protocol = protocol
        self.closing = False
        self._network = network
        self._loop = loop
        self._in_flight: deque[tuple[int, bytes]] = deque()  # With arrival times. Empty bytes end the stream.
        self._unread_bytes = 0
        self._stalled_us = 0
        self._received = bytearray()
        self._received_end = False
        self._reading = True
        self._writing = True

    # Sending

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Does nothing. The network's window applies instead, so that small messages can cause backpressure."""

    def get_write_buffer_size(self) -> int:
        return 0 if self._writing else self._unread_bytes

    def write(self, data: Any) -> None:
        if self.closing or not self._loop.alive:
            return
        self._transmit(bytes(data))
        self._unread_bytes += len(data)
        if self._writing and self._unread_bytes > self._network.window_bytes:
            self._writing = False
            self.protocol.pause_writing()

    def _transmit(self, data: bytes) -> None:
        network = self._network
        network.sent += 1
        arrival_us = network.scheduler.now_us + network.delay_us(self.link)
        if not self._in_flight:
            network.scheduler.at(arrival_us, self._arrive)
        self._in_flight.append((arrival_us, data))

    def _arrive(self) -> None:
        network, in_flight, peer = self._network, self._in_flight, self.peer
        if network.drops(self.link):
            self._stalled_us += RETRANSMIT_US
            if self._stalled_us < DEAD_PEER_TIMEOUT_US:
                network.scheduler.after(RETRANSMIT_US, self._arrive)
            else:
                self.break_silently()
            return
        self._stalled_us = 0
        while in_flight and in_flight[0][0] <= network.scheduler.now_us:
            data = in_flight.popleft()[1]
            peer._received += data
            peer._received_end |= not data
        if in_flight:
            network.scheduler.at(in_flight[0][0], self._arrive)
        if not peer.closing:
            peer._loop.call_soon(peer._read)

    def _resume_writing(self) -> None:
        if not self._writing and not self.closing and not self._unread_bytes:
            self._writing = True
            self.protocol.resume_writing()

    # Receiving

    def _read(self) -> None:
        peer = self.peer
        while self._received and self._reading and not self.closing:
            buffer = self.protocol.get_buffer(-1)
            size = min(len(buffer), len(self._received), self._network.window_bytes)
            buffer[:size] = self._received[:size]
            del self._received[:size]
            peer._unread_bytes -= size
            self.protocol.buffer_updated(size)
        if not peer._writing and not peer._unread_bytes:
            peer._loop.call_soon(peer._resume_writing)
        if self._received_end and self._reading:
            self._close(None)

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._loop.call_soon(self._read)

    # Closing

    def is_closing(self) -> bool:
        return self.closing

    def abort(self) -> None:
        if self._loop.alive:
            self.shut_down()

    def shut_down(self) -> None:
        """Closes this end. The peer receives the bytes that are in flight, and then the end of the stream."""
        if not self.closing:
            self._transmit(b"")
            self._close(None)

    def break_silently(self) -> None:
        """Closes this end without a message to the peer, which notices only when its keepalive probes fail."""
        if not self.closing:
            self._close(ConnectionResetError())
        delay_us = self._network.random.randint(DEAD_PEER_TIMEOUT_US // 10, DEAD_PEER_TIMEOUT_US)
        self._network.scheduler.after(delay_us, self.peer._close, TimeoutError())

    def _close(self, error: OSError | None) -> None:
        if not self.closing:
            self.closing = True
            self._network.last_close_us |= dict.fromkeys(self.link, self._network.scheduler.now_us)
            self._loop.call_soon(self.protocol.connection_lost, error)


def simulated_server(identity: Identity, member_token: str, scheduler: FairScheduler) -> Server:
    """Returns a server that takes every peer for its owner, because a simulated connection has no socket."""
    server = Server(identity, client_token="client", member_token=member_token, scheduler=scheduler)
    server.access.is_owner = lambda listener, transport: True
    return server


class SimulatedConnector(Connector):
    """Connects from a simulated address."""

    def __init__(self, network: TcpNetwork, address: Address, loop: EventLoop, token: str) -> None:
        super().__init__(token)
        self._network = network
        self._address = address
        self._loop = loop

    async def open_transport(self, connection: ClientConnection, host: str, port: int) -> None:
        network = self._network
        link = self._address, network.machines.get(port, port)
        await asyncio.sleep(network.delay_us(link) / 1e6)
        while network.drops(link) or network.drops(link[::-1]):
            await asyncio.sleep(RETRANSMIT_US / 1e6)
        network.connect(self._address, port, self._loop, connection)
