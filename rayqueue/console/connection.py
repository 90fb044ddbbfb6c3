"""Applies the scheduler, the memory account and the budget for unauthenticated peers to the console's port.

A connection counts as authenticated from its first request that has the token or a session cookie. Until then, it can
load the static files and log in.
"""

from __future__ import annotations

import asyncio
from typing import cast

from aiohttp import web
from aiohttp.typedefs import Handler

from rayqueue.common.network.connection import receive_buffer
from rayqueue.console.security import AUTHENTICATOR
from rayqueue.server.network.admission import UnauthenticatedConnections
from rayqueue.server.network.listener import Listener
from rayqueue.server.network.memory import Charges, MemoryAccount
from rayqueue.server.network.scheduler import CpuShare, FairScheduler, Principal
from rayqueue.server.network.stream import ScheduledStream, TlsStream

# The cursor of a page of messages has an entry for each partition.
MAX_URL_BYTES = 256 << 10

MAX_UNAUTHENTICATED = 256
MAX_UNAUTHENTICATED_BYTES = MAX_URL_BYTES + (64 << 10)
MAX_UNAUTHENTICATED_REQUESTS = 200

# aiohttp pauses and resumes the same stream for its own buffers. With a separate reason, neither undoes the other.
_WAITS_FOR_MEMORY = "memory"
# This covers the method, the version and the separators in the first line of a request, and the empty line.
_REQUEST_LINE_BYTES = 32


class HttpConnections:
    """Creates the protocols for the accepted sockets of the console.

    Args:
        server: aiohttp's factory of protocols.
        scheduler: The scheduler of the process.
        memory: The memory account of the process.
        listener: The listener, whose TLS context selects HTTPS.
    """

    def __init__(self, server: web.Server, scheduler: FairScheduler, memory: MemoryAccount, listener: Listener) -> None:
        self.scheduler = scheduler
        self.memory = memory
        self.unauthenticated = UnauthenticatedConnections(MAX_UNAUTHENTICATED)
        self._server = server
        self._listener = listener

    def new_protocol(self) -> asyncio.BaseProtocol:
        """Returns the protocol for an accepted socket."""
        connection = ConsoleConnection(self, self._server())
        if self._listener.tls is None:
            return ScheduledStream(connection, self.scheduler, connection.share)
        return TlsStream(connection, self.scheduler, connection.share, self._listener.tls)


class ConsoleConnection(asyncio.BufferedProtocol):
    """Counts the bytes and the requests of one connection, and passes them to aiohttp's protocol."""

    def __init__(self, connections: HttpConnections, http: asyncio.Protocol) -> None:
        self.share = CpuShare()
        self._connections = connections
        self._http = http
        self._charges = Charges(connections.memory, self)
        self._transport: ScheduledStream
        self._buffer = receive_buffer()
        self._arriving_bytes = 0
        self._unauthenticated_bytes = 0
        self._unauthenticated_requests = 0
        self._task: asyncio.Task[object] | None = None  # Handles the current request.

    async def handle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Runs the handler of a request in the turns of this connection."""
        self._task = asyncio.current_task()
        await request.app[AUTHENTICATOR].limit_bearer_guesses(request)
        if request.app[AUTHENTICATOR].is_authenticated(request):
            self.share.principal = Principal.CLIENT
            self._connections.unauthenticated.remove(self.evict)
        elif self.share.principal is Principal.NONE:
            self._unauthenticated_requests += 1
            if self._unauthenticated_requests > MAX_UNAUTHENTICATED_REQUESTS:
                self.evict()
                raise ConnectionError("The peer has sent too many requests without authenticating.")
        session = request.app[AUTHENTICATOR].user_session(request)
        self._stop_waiting()
        self._charges.set_user(None if session is None else session.user)
        self._limit_reading()
        body = await request.read() if request.can_read_body else b""
        # The bytes of the requests that the peer has sent behind this one stay charged.
        size = min(self._arriving_bytes, _head_bytes(request) + len(body))
        self._arriving_bytes -= size
        self._stop_waiting()  # The last bytes of the request can have started a wait.
        self._charges.hold(size)
        self._charges.set_arriving(self._arriving_bytes)
        self._charges.request_dispatched()
        self._limit_reading()
        try:
            return await self._connections.scheduler.in_turns(self.share, handler(request))
        finally:
            self._charges.release(size)

    # Reading

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self.share.principal is Principal.NONE:
            self._unauthenticated_bytes += nbytes
            if self._unauthenticated_bytes > MAX_UNAUTHENTICATED_BYTES:
                self.evict()
                return
        self._arriving_bytes += nbytes
        self._charges.set_arriving(self._arriving_bytes)
        self._http.data_received(bytes(self._buffer[:nbytes]))
        self._limit_reading()

    def _limit_reading(self) -> None:
        """Stops reading while there is no memory for the requests that have started to arrive."""
        if self._arriving_bytes and not self._charges.may_use(self._arriving_bytes):
            self._charges.is_paused = True
            self._transport.pause_reading(_WAITS_FOR_MEMORY)
            self._charges.wait_to_read(self._arriving_bytes, self._resume_reading)

    def _stop_waiting(self) -> None:
        self._charges.stop_waiting()
        self._resume_reading()

    def _resume_reading(self) -> None:
        self._charges.is_paused = False
        self._transport.resume_reading(_WAITS_FOR_MEMORY)

    # Writing

    def buffered_bytes(self) -> int:
        """Returns the number of written bytes that have not been sent."""
        return self._transport.get_write_buffer_size()

    def pause_writing(self) -> None:
        self._charges.add_unsent(self.buffered_bytes())
        self._http.pause_writing()

    def resume_writing(self) -> None:
        self._charges.all_sent()
        self._http.resume_writing()

    # Opening and closing

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(ScheduledStream, transport)
        self._http.connection_made(transport)
        self._connections.unauthenticated.add(self.evict)

    def evict(self) -> None:
        """Closes the connection immediately."""
        self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.unauthenticated.remove(self.evict)
        self._arriving_bytes = 0  # A request that is still handled must not charge the bytes again.
        self._charges.close()
        self._http.connection_lost(exc)
        if self._task is not None and self.share.principal is Principal.NONE:
            self._task.cancel()  # A login that waits for its turn would keep its request in memory.


def _head_bytes(request: web.Request) -> int:
    """Returns the size of a request without its body. It is slightly too large for a request in the usual form."""
    header_bytes = sum(len(name) + len(b": \r\n") + len(value) for name, value in request.raw_headers)
    return _REQUEST_LINE_BYTES + len(request.raw_path) + header_bytes


@web.middleware
async def overload_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Passes every request to its `ConsoleConnection`."""
    if request.transport is None:
        raise ConnectionError("The client has disconnected.")
    return await cast(ConsoleConnection, request.transport.get_protocol()).handle(request, handler)
