"""The real network client and metadata cache on an in-memory network, in virtual time."""

from __future__ import annotations

import itertools
import os
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from rayqueue.client.network.client import NetworkClient, NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Operation, TaskScheduler
from rayqueue.common.config.clients import CommonConfig
from rayqueue.common.network import framing
from rayqueue.common.protocol import controller, groups, replica, transactions
from rayqueue.common.protocol.api import HANDSHAKE, Api, HandshakeResponse, Identity, encode
from rayqueue.common.protocol.versions import NEWEST_VERSION, OLDEST_VERSION
from rayqueue.errors import BrokerNotAvailable, RayQueueError

MODULES = controller, groups, replica, transactions
APIS = {api.key: api for module in MODULES for api in vars(module).values() if isinstance(api, Api)}
APIS[HANDSHAKE.key] = HANDSHAKE
VERSIONS = dict.fromkeys(APIS, (OLDEST_VERSION, NEWEST_VERSION))

# Receives the transport, the correlation id and the request. It responds through the transport.
Server = Callable[["FakeTransport", int, Any], None]


class FakeTransport:
    """Passes each request to the server on the connection's port. Responses arrive in pieces of `chunk_bytes`."""

    in_foreground = False
    written_bytes = 0
    unsent_bytes = 0

    def __init__(self, network: FakeNetwork, connection: NodeConnection) -> None:
        self.connection = connection
        self.port = connection.endpoint.port
        self.closed = False
        self._network = network
        self._incoming = bytearray()
        if self.port not in network.servers:
            self.disconnect()

    def peer_uid(self) -> int:
        return os.geteuid()

    def delivered_bytes(self) -> int:
        return self.written_bytes

    def write(self, pieces: list[Any]) -> None:
        self.written_bytes += sum(map(len, pieces))
        self._network.scheduler.call_soon(partial(self._serve, memoryview(b"".join(pieces))))

    def _serve(self, frame: memoryview) -> None:
        if self.closed or self.port in self._network.frozen:
            return
        key, _, correlation_id, name_length = framing.REQUEST_HEADER.unpack_from(frame, framing.SIZE.size)
        message, _ = framing.split_body(frame, framing.REQUEST_HEADER_END + max(0, name_length), True)
        if key == HANDSHAKE.key:
            self.greet(correlation_id)
        else:
            self._network.servers[self.port](self, correlation_id, APIS[key].decode_request(message))

    def greet(self, correlation_id: int) -> None:
        """Responds to the handshake."""
        greeting = self._network.greetings.get(self.port)
        if isinstance(greeting, bytes):
            self.send_bytes(greeting)
        else:
            self.respond(
                correlation_id, greeting or HandshakeResponse(Identity("broker", "cluster", 0, ""), VERSIONS, 5)
            )

    def respond(self, correlation_id: int, response: Any, buffers: Sequence[bytes] = ()) -> None:
        """Sends a response message, or an error if `response` is an exception."""
        code, message = (response.code, str(response).encode()) if isinstance(response, RayQueueError) else (0, None)
        header = framing.RESPONSE_HEADER.pack(correlation_id, code)
        self.send_bytes(b"".join(framing.build_frame(header, message or encode(response), buffers)))

    def send_bytes(self, data: bytes) -> None:
        self._incoming += data
        self._network.scheduler.call_soon(self.read)

    def read(self) -> None:
        while self._incoming and not self.closed:
            buffer = self.connection.receive_buffer
            count = min(len(buffer), len(self._incoming), next(self._network.chunk_bytes))
            buffer[:count] = self._incoming[:count]
            del self._incoming[:count]
            try:
                self.connection.bytes_received(count)
            except RayQueueError as error:
                self.connection.close(error)

    def read_in_foreground(self) -> None:
        """Does nothing, as with the asyncio driver."""

    def read_in_background(self) -> None:
        """Does nothing, because the transport is never in the foreground."""

    def disconnect(self) -> None:
        """Ends the connection from the server's side."""
        self.closed = True
        self._network.scheduler.call_soon(partial(self.connection.close, BrokerNotAvailable("Disconnected.")))

    def close(self) -> None:
        self.closed = True


class FakeNetwork:
    """A client's scheduler, network client and metadata cache.

    Attributes:
        servers: The server on each port. Connections to other ports are refused.
        frozen: The ports whose servers accept connections but ignore all requests.
        greetings: The response to the handshake on a port, if it is not a broker's. It is a message, an error or bytes.
    """

    def __init__(self, config: CommonConfig, seed: int = 0) -> None:
        self.now = 0.0
        self.servers: dict[int, Server] = {}
        self.frozen: set[int] = set()
        self.greetings: dict[int, Any] = {}
        self.transports: deque[FakeTransport] = deque()
        self.chunk_bytes = itertools.repeat(1 << 30)
        self.scheduler = TaskScheduler(lambda: self.now)
        self.client = NetworkClient(config, self.scheduler, self._open_transport, seed=seed)
        self.metadata = ClusterMetadata(self.client)

    def _open_transport(self, connection: NodeConnection) -> FakeTransport:
        self.transports.append(FakeTransport(self, connection))
        return self.transports[-1]

    def open_transports(self, port: int) -> list[FakeTransport]:
        return [transport for transport in self.transports if transport.port == port and not transport.closed]

    def advance(self, seconds: float = 0.0, until: Callable[[], bool] = lambda: False) -> None:
        """Runs the scheduler for a virtual duration, or until a condition holds."""
        end = self.now + seconds
        while not until() and (delay := self.scheduler.delay()) is not None and self.now + delay <= end:
            self.now += delay + (1e-9 if delay else 0)
            self.scheduler.run_due()
        if not until():
            self.now = max(self.now, end)

    def run(self, operation: Operation[Any], timeout: float = 600.0) -> Any:
        """Returns the result of an operation."""
        task = self.scheduler.start(self.scheduler.with_timeout(operation, timeout))
        self.advance(timeout + 1, until=lambda: task.done)
        return task.result()
