"""The listener of a process: authentication, the dispatch table, and the limits that protect it from its clients.

All methods must be called on the process's event loop.
"""

from __future__ import annotations

import asyncio
import enum
import hmac
import inspect
import logging
import resource
import socket
import ssl
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from rayqueue.errors import (
    AuthenticationError,
    BrokerNotAvailable,
    ClusterMismatch,
    ConfigError,
    ProtocolError,
    RayQueueError,
    UnsupportedVersion,
)
from rayqueue.net import framing
from rayqueue.net.connection import Allocator, Connection
from rayqueue.net.framing import REQUEST_HEADER, REQUEST_HEADER_END, RESPONSE_HEADER, SIZE, Buffer
from rayqueue.net.rejections import RejectionCounter
from rayqueue.protocol.api import (
    FIRST_NATIVE_KEY,
    HANDSHAKE,
    Api,
    HandshakeRequest,
    HandshakeResponse,
    Identity,
    Request,
    Response,
    encode,
    malformed,
)
from rayqueue.protocol.metrics import Histogram

log = logging.getLogger(__name__)

LISTEN_BACKLOG = 1024
MAX_HANDSHAKE_BYTES = 4096
MAX_MESSAGE_BYTES = 16 << 20  # The limit for a client's MessagePack message, without the record batches.
MAX_UNAUTHENTICATED = 10_000

# A peer has this long to complete the handshake, and to continue a large frame that it has started.
STALL_TIMEOUT_S = 10.0
# A rejected peer has this long to read the error.
LINGER_S = 2.0


class Principal(enum.Enum):
    """What a connection has authenticated as."""

    NONE = "unauthenticated"
    CLIENT = "client"
    MEMBER = "cluster member"


# Receives the connection, the correlation id, the request and its buffers.
Callback = Callable[["ServerConnection", int, Request, list[Buffer]], None]
# Takes the arguments of `Connection.frame_received`.
FrameHandler = Callable[[memoryview, bool], None]


class MemoryBudget:
    """Bounds the memory of the large client requests that a server has accepted but not processed.

    Requests are admitted in the order of their arrival. A request that exceeds the whole budget is admitted alone.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._used = 0
        self._waiting: dict[ServerConnection, int] = {}

    def acquire(self, connection: ServerConnection, size: int) -> bool:
        """Reserves `size` bytes if they are available. Otherwise `connection.memory_granted` is called later."""
        if self._waiting or not self._fits(size):
            self._waiting[connection] = size
            return False
        self._used += size
        return True

    def charge(self, size: int) -> None:
        """Counts the bytes of a request that a handler keeps after it has returned."""
        self._used += size

    def release(self, size: int) -> None:
        """Returns bytes that were reserved or charged."""
        self._used -= size
        while self._waiting:
            connection, size = next(iter(self._waiting.items()))
            if not connection.closed and not self._fits(size):
                return
            del self._waiting[connection]
            if not connection.closed:
                self._used += size
                connection.memory_granted(size)

    def _fits(self, size: int) -> bool:
        return not self._used or self._used + size <= self._limit


def listening_socket(host: str, port: int) -> socket.socket:
    """Returns a socket that listens at an address. Raises the same errors as `Server.listen`."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    dual_stack = host == "::" and socket.has_dualstack_ipv6()
    return socket.create_server(address[:2], family=family, backlog=LISTEN_BACKLOG, dualstack_ipv6=dual_stack)


class Server:
    """Accepts connections on one port and dispatches their requests.

    Args:
        identity: This process. Its cluster id can be assigned later.
        client_token: The token that clients must present, or None to accept all clients.
        member_token: The token that the other processes of the cluster present.
        tls: The TLS context, or None for plaintext.
        max_request_bytes: The size of the largest request that a client may send.
        max_in_flight: The number of unanswered requests at which the server stops reading from a client.
        queued_max_bytes: The limit for `memory`.
        allocate: Allocates the memory for large requests.

    Attributes:
        port: The port that the server listens on, or 0 before `listen`.
        memory: The budget for large requests.
        requires_token: Whether clients must present a token.
        open_kafka_session: Returns the handler for the frames of a connection whose first request is one of Kafka's.
            It is None if this process serves no Kafka clients.
        request_durations: The time from the arrival of a request to its response, by the name of the API.
        kafka_request_durations: The same for the requests of Kafka clients.
        rejections: The rejected requests of the clients of both protocols.
    """

    def __init__(
        self,
        identity: Identity,
        *,
        client_token: str | None,
        member_token: str,
        tls: ssl.SSLContext | None = None,
        max_request_bytes: int = 100 << 20,
        max_in_flight: int = 64,
        queued_max_bytes: int = 256 << 20,
        allocate: Allocator = bytearray,
    ) -> None:
        if not member_token or member_token == client_token:
            raise ConfigError("The member token must be set and must differ from the client token.")
        self.identity = identity
        self.port = 0
        # The allowance covers the headers around a batch of the maximum size.
        self.max_client_frame_bytes = max_request_bytes + framing.SMALL_FRAME_BYTES
        self.max_in_flight = max_in_flight
        self.memory = MemoryBudget(queued_max_bytes)
        self.allocate = allocate
        self.handlers: dict[int, tuple[Api[Any, Any], Callback[Any]]] = {HANDSHAKE.key: (HANDSHAKE, self._handshake)}
        self.requires_token = bool(client_token)
        self.open_kafka_session: Callable[[ServerConnection], FrameHandler] | None = None
        self.request_durations: defaultdict[str, Histogram] = defaultdict(Histogram)
        self.kafka_request_durations: defaultdict[str, Histogram] = defaultdict(Histogram)
        self.rejections = RejectionCounter()
        self._client_token = client_token
        self._member_token = member_token
        self._tls = tls
        self._listener: asyncio.AbstractServer | None = None
        self._accepted = 0
        self._connections: dict[ServerConnection, None] = {}
        self._unauthenticated: dict[ServerConnection, None] = {}  # The oldest is first.
        self._tasks: dict[asyncio.Future[Any], None] = {}
        # A flood of connections must leave file descriptors for the logs and for authenticated peers.
        open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._max_unauthenticated = min(MAX_UNAUTHENTICATED, open_files // 2 if open_files > 0 else MAX_UNAUTHENTICATED)

    def __repr__(self) -> str:
        return f"Server({self.identity.role}, port {self.port}, {len(self._connections)} connections)"

    def register(
        self, api: Api[Request, Response], handler: Callable[[Request], Response | Awaitable[Response]]
    ) -> None:
        """Adds an RPC with one response.

        The handler is a function or a coroutine function. A `RayQueueError` that it raises is sent to the caller. A
        coroutine keeps running if the caller disconnects, so it must have its own deadline.
        """
        self.register_callback(api, partial(self._call_handler, api, handler))

    def register_with_caller(
        self, api: Api[Request, Response], handler: Callable[[ServerConnection, Request], Awaitable[Response]]
    ) -> None:
        """Adds an RPC like `register`, but passes the caller's connection to the handler."""

        def call(connection: ServerConnection, correlation_id: int, request: Request, buffers: list[Buffer]) -> None:
            self._call_handler(api, partial(handler, connection), connection, correlation_id, request, buffers)

        self.register_callback(api, call)

    def register_callback(self, api: Api[Request, Any], callback: Callback[Request]) -> None:
        """Adds an RPC whose handler responds through the connection, at any time and any number of times.

        A `RayQueueError` that the callback raises is sent to the peer and closes the connection.
        """
        assert api.key not in self.handlers, f"API key {api.key} is already registered."
        self.handlers[api.key] = api, callback

    async def listen(self, host: str, port: int) -> int:
        """Starts accepting connections, and returns the port. With port 0, the operating system picks one.

        Raises:
            OSError: The port is in use, or the host is not an address of this machine.
        """
        loop = asyncio.get_running_loop()
        sock = listening_socket(host, port)
        self._listener = await loop.create_server(
            self.new_connection,
            sock=sock,
            backlog=LISTEN_BACKLOG,
            ssl=self._tls,
            ssl_handshake_timeout=STALL_TIMEOUT_S if self._tls else None,
        )
        self.port = sock.getsockname()[1]
        return self.port

    def close(self) -> None:
        """Stops listening, closes all connections and cancels the running handlers."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        for connection in list(self._connections):
            connection.close()
        for task in list(self._tasks):
            task.cancel()

    def track(self, handler: Awaitable[Response]) -> asyncio.Future[Response]:
        """Runs the asynchronous part of a handler until it finishes or the server closes."""
        task = asyncio.ensure_future(handler)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def count_connections(self) -> dict[str, int]:
        """Returns the number of open connections of native clients, of Kafka clients and of cluster members."""
        counts = {"native": 0, "kafka": 0, "member": 0}
        for connection in self._connections:
            is_member = connection.principal is Principal.MEMBER
            counts["member" if is_member else "kafka" if connection.is_kafka else "native"] += 1
        return counts

    def new_connection(self) -> ServerConnection:
        """Returns the protocol for an accepted socket."""
        self._accepted += 1
        return ServerConnection(self, self._accepted)

    def connection_opened(self, connection: ServerConnection) -> None:
        self._connections[connection] = self._unauthenticated[connection] = None
        if len(self._unauthenticated) > self._max_unauthenticated:
            oldest = next(iter(self._unauthenticated))
            del self._unauthenticated[oldest]
            oldest.close()

    def connection_authenticated(self, connection: ServerConnection) -> None:
        self._unauthenticated.pop(connection, None)

    def connection_closed(self, connection: ServerConnection) -> None:
        self._connections.pop(connection, None)
        self._unauthenticated.pop(connection, None)

    def _handshake(
        self, connection: ServerConnection, correlation_id: int, request: HandshakeRequest, _: list[Buffer]
    ) -> None:
        if connection.principal is not Principal.NONE:
            raise ProtocolError("The connection has already completed its handshake.")
        principal = self.authenticate(request.token)
        self._check_identity(request)
        connection.authenticated(principal)
        versions = {key: (api.version, api.version) for key, (api, _) in self.handlers.items()}
        connection.respond(correlation_id, HandshakeResponse(self.identity, versions, self.max_in_flight))

    def authenticate(self, token: str) -> Principal:
        """Returns the principal that a token belongs to.

        Raises:
            AuthenticationError: The token is missing or wrong.
        """
        if hmac.compare_digest(token.encode(), self._member_token.encode()):
            return Principal.MEMBER
        if not self._client_token or hmac.compare_digest(token.encode(), self._client_token.encode()):
            return Principal.CLIENT
        raise AuthenticationError(
            "The cluster's token is missing or wrong. Pass token=..., or set RAYQUEUE_TOKEN to the value that "
            "`rayqueue start` printed."
        )

    def _check_identity(self, request: HandshakeRequest) -> None:
        identity = self.identity
        if request.cluster_id and not identity.cluster_id:
            raise BrokerNotAvailable(f"This {identity.role} has not joined a cluster yet. Retry later.")
        for kind, expected, actual, wildcard in (
            ("cluster", request.cluster_id, identity.cluster_id, ""),
            ("broker", request.broker_id, identity.broker_id, -1),
            ("incarnation", request.incarnation, identity.incarnation, ""),
        ):
            if expected not in (wildcard, actual):
                raise ClusterMismatch(f"Expected {kind} {expected}, but reached {kind} {actual}. Refresh the metadata.")

    def _call_handler(
        self,
        api: Api[Any, Any],
        handler: Callable[[Any], Any],
        connection: ServerConnection,
        correlation_id: int,
        request: Any,
        _: list[Buffer],
    ) -> None:
        started_s = time.perf_counter()
        try:
            response = handler(request)
        except Exception as error:
            connection.fail(correlation_id, _to_wire_error(api, error))
        else:
            if inspect.isawaitable(response):
                connection.request_started()
                on_done = partial(self._handler_done, api, connection, correlation_id, started_s)
                self.track(response).add_done_callback(on_done)
                return
            connection.respond(correlation_id, response)
        self.request_durations[api.name].observe(time.perf_counter() - started_s)

    def _handler_done(
        self,
        api: Api[Any, Any],
        connection: ServerConnection,
        correlation_id: int,
        started_s: float,
        task: asyncio.Future[Any],
    ) -> None:
        connection.request_finished()
        self.request_durations[api.name].observe(time.perf_counter() - started_s)
        if task.cancelled():
            connection.fail(correlation_id, BrokerNotAvailable(f"The {self.identity.role} is shutting down."))
        elif (error := task.exception()) is not None:
            connection.fail(correlation_id, _to_wire_error(api, error))
        else:
            connection.respond(correlation_id, task.result())


def _to_wire_error(api: Api[Any, Any], error: BaseException) -> RayQueueError:
    if isinstance(error, RayQueueError):
        return error
    log.error("Failed to handle a %s request", api.name, exc_info=error)
    return RayQueueError(f"The server failed to handle the {api.name} request: {error!r}")


class ServerConnection(Connection):
    """The server's end of a connection.

    If the cluster requires a token, the connection accepts only small frames and holds no buffer until the peer has
    authenticated. Otherwise the first request of a Kafka client can already be a large one.

    Attributes:
        number: The position of this connection among those that the server has accepted.
        principal: What the peer has authenticated as.
        client_id: The name that the peer gave, for logs.
        callbacks: Callbacks that replace those of the server for this connection, by API key. The first request of a
            stream installs the method of its session here.
    """

    def __init__(self, server: Server, number: int) -> None:
        super().__init__(
            MAX_HANDSHAKE_BYTES if server.requires_token else server.max_client_frame_bytes, server.allocate
        )
        self.number = number
        self.principal = Principal.NONE
        self.client_id = ""
        self.callbacks: dict[int, Callback[Any]] = {}
        self._server = server
        self._kafka_session: FrameHandler | None = None
        self._in_flight = 0
        self._reserved_bytes = 0
        self._correlation_id = 0  # Of the request that is being handled.
        self._timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        peer = self.transport.get_extra_info("peername") or ("unknown", 0)
        return f"{self.client_id or self.principal.value} at {peer[0]}:{peer[1]}"

    @property
    def is_kafka(self) -> bool:
        """Whether the peer speaks Kafka's protocol."""
        return self._kafka_session is not None

    @property
    def is_local(self) -> bool:
        """Whether both ends have the same address, which suggests that the peer runs on this host."""
        own, peer = self.transport.get_extra_info("sockname"), self.transport.get_extra_info("peername")
        return bool(own and peer and own[0] == peer[0])

    # Responding

    def respond(self, correlation_id: int, response: Any, buffers: Sequence[Buffer] = ()) -> None:
        """Sends a response without blocking, or an error if it cannot be encoded. Does nothing after `close`."""
        try:
            frame = framing.build_frame(RESPONSE_HEADER.pack(correlation_id, 0), encode(response), buffers)
        except Exception as error:  # The request can determine the response, so this must not end the process.
            log.exception("Failed to encode a %s for %r", type(response).__name__, self)
            self.fail(correlation_id, RayQueueError(f"The server failed to encode its response: {error}"))
        else:
            self.write(frame)

    def fail(self, correlation_id: int, error: RayQueueError) -> None:
        """Sends an error response. The connection stays open."""
        self.count_rejection("", error)
        header = RESPONSE_HEADER.pack(correlation_id, error.code)
        self.write(framing.build_frame(header, str(error).encode(errors="replace")))

    def count_rejection(self, topic: str, error: RayQueueError) -> None:
        """Counts an error that a client receives. `topic` is "" if the error concerns no single topic."""
        if self.principal is not Principal.MEMBER:  # A member that forwards a request counts the error itself.
            self._server.rejections.add(self, topic, error)

    def count_missing_topics(self, topics: list[str]) -> None:
        """Counts a client's request for the metadata of topics that do not exist."""
        if self.principal is not Principal.MEMBER:
            self._server.rejections.add_missing_topics(self, topics)

    def request_started(self) -> None:
        """Counts a request that is answered later. The server stops reading from a client that has too many."""
        self._in_flight += 1
        if self._in_flight == self._server.max_in_flight and self.principal is Principal.CLIENT:
            self.pause_reading()

    def request_finished(self) -> None:
        """Undoes one call of `request_started`."""
        self._in_flight -= 1
        if self._in_flight == self._server.max_in_flight - 1 and self.principal is Principal.CLIENT:
            self.resume_reading()

    def pause_writing(self) -> None:
        # Responses must not pile up for a client that sends requests but does not read.
        super().pause_writing()
        if self.principal is not Principal.MEMBER:
            self.pause_reading()
            self.on_drain(self.resume_reading)

    # Receiving

    def frame_received(self, frame: memoryview, copy: bool) -> None:
        if self._kafka_session is not None:
            self._kafka_session(frame, copy)
            if self._reserved_bytes:
                self._release_memory()
            return
        if len(frame) < REQUEST_HEADER_END:
            raise ProtocolError(f"A frame of {len(frame)} bytes is too short for a request.")
        key, version, correlation_id, name_length = REQUEST_HEADER.unpack_from(frame, SIZE.size)
        self._correlation_id = correlation_id
        if self.principal is Principal.NONE and key != HANDSHAKE.key:
            if key >= FIRST_NATIVE_KEY or self._server.open_kafka_session is None:
                raise AuthenticationError("The first request on a connection must be the handshake.")
            self._kafka_session = self._server.open_kafka_session(self)
            self.frame_received(frame, copy)
            return
        api, callback = self._server.handlers.get(key, (None, None))
        if api is None or callback is None or version != api.version:
            raise UnsupportedVersion(
                f"This {self._server.identity.role} does not support version {version} of API {key}. Check the "
                "address, and install the same rayqueue version everywhere."
            )
        if api.members_only and self.principal is not Principal.MEMBER:
            raise AuthenticationError(f"Only members of the cluster may send the {api.name} request.")
        body = REQUEST_HEADER_END
        if name_length > 0:
            self.client_id = repr(
                str(frame[body : body + min(name_length, framing.MAX_CLIENT_ID_BYTES)], "utf-8", "replace")
            )
            body += name_length
        message, buffers = framing.split_body(frame, body, copy)
        if len(message) > MAX_MESSAGE_BYTES and self.principal is not Principal.MEMBER:
            raise ProtocolError(f"A {api.name} request has {len(message)} bytes. The limit is {MAX_MESSAGE_BYTES}.")
        try:
            request = api.decode_request(message)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise malformed(api.request, error) from error
        self.callbacks.get(key, callback)(self, correlation_id, request, buffers)
        self._correlation_id = 0
        if self._reserved_bytes:
            self._release_memory()

    def frame_rejected(self, error: RayQueueError) -> None:
        if self.closed:
            return
        level = logging.DEBUG if self.principal is Principal.NONE else logging.INFO
        log.log(level, "Closed the connection of %r: %s", self, error)
        if self._kafka_session is None:
            # Closing a socket with unread data resets the connection, and the peer could lose the error. So the
            # connection discards its input until the peer disconnects.
            self.fail(self._correlation_id, error)
        else:
            self.count_rejection("", error)
            self.transport.close()  # Kafka's protocol has no response for such an error.
        self.closed = True
        self._release_memory()
        if not self.transport.is_closing():
            self.transport.resume_reading()
        self._set_timer(LINGER_S, self.close)

    def admit_large_frame(self, size: int) -> bool:
        if self.principal is Principal.MEMBER or self._reserved_bytes:
            return True
        if not self._server.memory.acquire(self, size):
            self.pause_reading()
            return False
        self._reserved_bytes = size
        self._set_timer(STALL_TIMEOUT_S, self._check_progress, 0)
        return True

    def memory_granted(self, size: int) -> None:
        """Continues with the large frame that was waiting for the memory budget."""
        self._reserved_bytes = size
        self._set_timer(STALL_TIMEOUT_S, self._check_progress, 0)
        self.resume_reading()

    def _check_progress(self, filled_before: int) -> None:
        """Disconnects a client that holds a part of the memory budget without sending its request."""
        filled = self._large_frame_filled if self._large_frame is not None else 0
        paused_by_server = self._pauses and self.writable
        if paused_by_server or filled - filled_before >= framing.SMALL_FRAME_BYTES:
            self._set_timer(STALL_TIMEOUT_S, self._check_progress, filled)
        else:
            log.info("Closed the connection of %r, which stalled in the middle of a request", self)
            self.close()

    def _release_memory(self) -> None:
        self._cancel_timer()
        size, self._reserved_bytes = self._reserved_bytes, 0
        self._server.memory.release(size)

    # Opening and closing

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._set_timer(STALL_TIMEOUT_S, self.close)
        self._server.connection_opened(self)

    def authenticated(self, principal: Principal) -> None:
        """Lifts the limits of an unauthenticated connection."""
        self._cancel_timer()
        self._server.connection_authenticated(self)
        self.principal = principal
        is_member = principal is Principal.MEMBER
        self.max_frame_bytes = framing.MAX_FRAME_BYTES if is_member else self._server.max_client_frame_bytes
        if (sock := self.transport.get_extra_info("socket")) is not None:
            framing.configure_socket(sock)

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and not isinstance(exc, OSError):
            log.error("Failed to handle a request of %r", self, exc_info=exc)
        self._server.connection_closed(self)
        super().connection_lost(exc)
        self._release_memory()
        self.callbacks.clear()
        self._kafka_session = None

    def _set_timer(self, delay_s: float, callback: Callable[..., None], *args: Any) -> None:
        self._cancel_timer()
        self._timer = asyncio.get_running_loop().call_later(delay_s, callback, *args)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
