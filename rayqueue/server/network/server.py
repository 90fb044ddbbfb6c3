"""The server of a process: authentication, the dispatch table, and the limits that protect it from its clients.

Every request of a client waits for its turn at the `FairScheduler`, and is charged to the `MemoryAccount`. A handler
therefore needs no further protection, as long as each of its steps is short.

All methods must be called on the process's event loop.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import mmap
import select
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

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
from rayqueue.net.addresses import format_address
from rayqueue.net.connection import WRITE_BUFFER_BYTES, Allocator, FramedConnection, receive_buffer
from rayqueue.net.framing import REQUEST_HEADER, REQUEST_HEADER_END, RESPONSE_HEADER, SIZE, SMALL_FRAME_BYTES, Buffer
from rayqueue.protocol.api import (
    AUTHENTICATE,
    FIRST_NATIVE_KEY,
    HANDSHAKE,
    Api,
    AuthenticateMessage,
    HandshakeRequest,
    HandshakeResponse,
    Identity,
    Request,
    Response,
    malformed,
)
from rayqueue.protocol.metrics import Histogram
from rayqueue.security.caller import Caller, SecurityMetadata
from rayqueue.security.quotas import Quotas, QuotaType
from rayqueue.security.sasl import SaslServer
from rayqueue.server.network.access import AccessControl, Login, Permission
from rayqueue.server.network.admission import UnauthenticatedConnections
from rayqueue.server.network.audit import AuditEvent
from rayqueue.server.network.listener import Listener, ListenerName
from rayqueue.server.network.memory import Charges, MemoryAccount
from rayqueue.server.network.quotas import ClientQuotaManager, ClientQuotas
from rayqueue.server.network.rejections import RejectionCounter
from rayqueue.server.network.scheduler import CpuShare, FairScheduler, Principal
from rayqueue.server.network.stream import UNAUTHENTICATED_READ_BYTES, TlsStream

log = logging.getLogger(__name__)

# The budget of a peer that has not authenticated.
MAX_HANDSHAKE_BYTES = 4096
MAX_UNAUTHENTICATED_REQUESTS = 16
MAX_UNAUTHENTICATED = 10_000
MAX_UNAUTHENTICATED_WITH_TLS = 2_000  # An incomplete TLS handshake takes about 50 KB.
# The first four bytes of an HTTP request. As a size, each exceeds the limit for the first frame of a connection.
HTTP_PREFIXES = (b"GET ", b"PUT ", b"POST", b"HEAD", b"DELE", b"OPTI", b"PATC")
MAX_FIRST_FRAME_BYTES = 1 << 30

# A throttled request notices within this time that its quota has changed, or that its client has disconnected.
QUOTA_CHECK_INTERVAL_S = 0.5
# The time for which a revocation may check the open connections. The process sends no heartbeats meanwhile.
MAX_REVOCATION_CHECK_S = 0.1
# A rejected peer has this long to read the error.
LINGER_S = 2.0
# The member that forwards a client's request charges its memory, but only until its own timeout. A request that has
# waited this long for its turn is therefore rejected, so that such requests cannot pile up.
MAX_FORWARDED_WAIT_S = 10.0

# The objects of a decoded message take about this many times its size.
DECODED_SIZE_FACTOR = 16
# The task, the coroutines, the futures and the timer of a waiting handler take about this many bytes.
HANDLER_BYTES = 8192
# The memory for a client's large frame is at most this many times the size of the part that has arrived.
FRAME_GROWTH_FACTOR = 16
MAX_READ_BYTES = 1 << 20
# The event loop reads from a socket outside any step, so the time of a read is estimated.
READ_S = 20e-6
READ_S_PER_BYTE = 0.5e-9

# Receives the connection, the correlation id, the request and its buffers.
Callback = Callable[["ServerConnection", int, Request, list[Buffer]], None]


class FrameHandler(Protocol):
    """Handles the requests of a connection that speaks Kafka's protocol."""

    def frame_received(self, frame: memoryview, copy: bool) -> None:
        """See `FramedConnection.frame_received`."""

    def is_one_way(self, frame: memoryview) -> bool:
        """Returns whether a request gets no response."""


def allocate_lazily(size: int) -> Buffer:
    """Returns writable memory whose pages exist only once they have been written."""
    return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)


class Server:
    """Accepts connections on its listeners and dispatches their requests.

    Args:
        identity: This process. Its cluster id can be assigned later.
        client_token: The token that clients must present, or None to accept all clients.
        member_token: The token that the other processes of the cluster present.
        metadata: Returns the users and the ACLs. See `AccessControl`.
        permissions: What a user needs for each API. With `metadata`, it must have every API for clients.
        uses_tls: Whether a listener is going to use TLS, whose handshakes take more memory.
        max_request_bytes: The size of the largest request that a client may send.
        max_in_flight: The number of unanswered requests at which the server stops reading from a client.
        queued_max_bytes: The limit for `memory`.
        allocate: Allocates the memory for large requests, for example from a pool. See `Charges.reserve_frame`.
        scheduler: Replaces the scheduler that uses the real clocks.

    Attributes:
        internal: The internal listener.
        external: The external listener, which stays closed unless the cluster has one.
        access: Authenticates the peers, and has the audit log.
        quotas: Throttles the clients.
        metered: The quota for which each API waits in addition to that for request time, by API key.
        permissions: The permission of each registered API for clients, by API key.
        audited: The part of `permissions` for administrative changes.
        scheduler: Runs the work for the clients of this process.
        memory: The account for their requests and responses.
        unauthenticated: The connections that have not authenticated yet.
        requires_token: Whether clients must present a token.
        open_kafka_session: Returns the handler for the frames of a connection whose first request is one of Kafka's.
            It is None if this process serves no Kafka clients.
        accept_http: Takes over a connection whose first bytes are an HTTP request, and receives those bytes. It is
            None if this process serves no HTTP clients.
        request_durations: The time from the arrival of a request to its response, by the name of the API.
        kafka_request_durations: The same for the requests of Kafka clients.
        http_request_durations: The same for HTTP requests, by their route.
        rejections: The rejected requests of the clients of both protocols.
    """

    def __init__(
        self,
        identity: Identity,
        *,
        client_token: str | None,
        member_token: str,
        metadata: Callable[[], SecurityMetadata] | None = None,
        permissions: Mapping[Api[Any, Any], Permission] = {},
        uses_tls: bool = False,
        max_request_bytes: int = 100 << 20,
        max_in_flight: int = 64,
        queued_max_bytes: int = 256 << 20,
        allocate: Allocator = allocate_lazily,
        scheduler: FairScheduler | None = None,
    ) -> None:
        if not member_token or member_token == client_token:
            raise ConfigError("The member token must be set and must differ from the client token.")
        self.identity = identity
        self.internal = Listener(ListenerName.INTERNAL)
        self.external = Listener(ListenerName.EXTERNAL)
        # The allowance covers the headers around a batch of the maximum size.
        self.max_client_frame_bytes = max_request_bytes + SMALL_FRAME_BYTES
        self.max_in_flight = max_in_flight
        self.scheduler = scheduler or FairScheduler()
        self.memory = MemoryAccount(queued_max_bytes)
        self.unauthenticated = UnauthenticatedConnections(
            MAX_UNAUTHENTICATED_WITH_TLS if uses_tls else MAX_UNAUTHENTICATED
        )
        self.allocate = allocate
        self.access = AccessControl(client_token, member_token, metadata)
        self.quotas = ClientQuotaManager()
        self.metered: dict[int, QuotaType] = {}
        self.permissions: dict[int, Permission] = {}
        self.audited: dict[int, Permission] = {}
        self._declared_permissions = None if metadata is None else permissions
        self.handlers: dict[int, tuple[Api[Any, Any], Callback[Any]]] = {HANDSHAKE.key: (HANDSHAKE, self._handshake)}
        self.register_callback(AUTHENTICATE, self._authenticate)
        self.requires_token = bool(client_token)
        self.open_kafka_session: Callable[[ServerConnection], FrameHandler] | None = None
        self.accept_http: Callable[[ServerConnection, bytes], None] | None = None
        self.request_durations: defaultdict[str, Histogram] = defaultdict(Histogram)
        self.kafka_request_durations: defaultdict[str, Histogram] = defaultdict(Histogram)
        self.http_request_durations: defaultdict[str, Histogram] = defaultdict(Histogram)
        self.rejections = RejectionCounter()
        self._accepted = 0
        self._connections: dict[ServerConnection, None] = {}
        self._tasks: dict[asyncio.Future[Any], None] = {}

    def __repr__(self) -> str:
        return f"Server({self.identity.role}, port {self.port}, {len(self._connections)} connections)"

    def set_limits(self, max_request_bytes: int, max_in_flight: int, queued_max_bytes: int) -> None:
        """Changes the limits. An open connection keeps its `max_in_flight`, which its client has been sent."""
        self.max_client_frame_bytes = max_request_bytes + SMALL_FRAME_BYTES
        self.max_in_flight = max_in_flight
        self.memory.limit_bytes = queued_max_bytes
        self.memory.update()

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

        Raises:
            KeyError: Clients can send the request, but its permission is not declared.
        """
        assert api.key not in self.handlers, f"API key {api.key} is already registered."
        if self._declared_permissions is not None and not api.members_only and api is not AUTHENTICATE:
            if api not in self._declared_permissions:
                raise KeyError(f"{api.name} has no declared permission. Add it to rayqueue/server/permissions.py.")
            permission = self.permissions[api.key] = self._declared_permissions[api]
            if permission.audit is not None:
                self.audited[api.key] = permission
        self.handlers[api.key] = api, callback

    @property
    def port(self) -> int:
        """The port of the internal listener, or 0 before `listen`."""
        return self.internal.port

    async def listen(self, host: str, port: int, listener: Listener | None = None) -> int:
        """Opens a listener, by default the internal one, and returns its port. See `Listener.open`.

        Raises:
            ConfigError: The external listener would accept clients that have not authenticated.
        """
        listener = listener or self.internal
        if not (listener.is_internal or self.requires_token):
            raise ConfigError("The external listener requires a token. Shut the cluster down and start it again.")
        return await listener.open(host, port, partial(self._new_protocol, listener))

    def close(self) -> None:
        """Stops listening, closes all connections and cancels the running handlers."""
        self.internal.close()
        self.external.close()
        for connection in list(self._connections):
            connection.close()
        for task in list(self._tasks):
            task.cancel()
        self.access.close()

    def apply_revocations(self) -> None:
        """Ends the connections of deleted users, and those that have used a permission which has been revoked.

        The connections that have used the fewest permissions are checked first. Those for which no time remains are
        ended as well, and their clients connect again.
        """
        callers = {one: one.caller for one in self._connections if one.caller is not None}
        deadline_s, unchecked = self.scheduler.clock() + MAX_REVOCATION_CHECK_S, 0
        for connection in sorted(callers, key=lambda one: callers[one].used_bytes):
            if self.scheduler.clock() >= deadline_s:
                unchecked += 1
                connection.close()
            elif callers[connection].has_lost_access():
                log.info("Closed the connection of %r, because its user has lost a permission", connection)
                connection.close()
        if unchecked:
            log.warning(
                "Closed %d connections after a revocation, because checking them would take too long", unchecked
            )

    def apply_quotas(self, quotas: Quotas) -> None:
        """Replaces the quotas, also for the open connections."""
        self.quotas.configure(quotas)
        for connection in self._connections:
            connection.update_quotas()

    def track(self, handler: Coroutine[Any, Any, Response]) -> asyncio.Task[Response]:
        """Runs the asynchronous part of a handler until it finishes or the server closes."""
        task = asyncio.get_running_loop().create_task(handler)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def count_connections(self) -> dict[str, int]:
        """Returns the number of open connections by their `kind`."""
        counts = {"native": 0, "kafka": 0, "member": 0} | ({"http": 0} if self.accept_http else {})
        for connection in self._connections:
            counts[connection.kind] += 1
        return counts

    def new_connection(self, listener: Listener | None = None) -> ServerConnection:
        """Returns the protocol for a socket that a listener has accepted, by default the internal one."""
        self._accepted += 1
        return ServerConnection(self, self._accepted, listener or self.internal)

    def _new_protocol(self, listener: Listener) -> asyncio.BaseProtocol:
        connection, tls = self.new_connection(listener), listener.tls
        return connection if tls is None else TlsStream(connection, self.scheduler, connection.share, tls)

    def connection_opened(self, connection: ServerConnection) -> None:
        self._connections[connection] = None
        self.unauthenticated.add(connection.close)

    def connection_closed(self, connection: ServerConnection) -> None:
        self._connections.pop(connection, None)
        self.unauthenticated.remove(connection.close)

    def _authenticate(
        self, connection: ServerConnection, correlation_id: int, request: AuthenticateMessage, _: list[Buffer]
    ) -> None:
        if connection.principal is not Principal.NONE or connection.login is not None:
            raise ProtocolError("The connection has already authenticated.")
        exchange = connection.sasl = connection.sasl or self.access.start_sasl(request.mechanism)

        async def respond() -> None:
            try:
                message, connection.login = await self.access.continue_sasl(connection, exchange, request.message)
            except RayQueueError as error:
                connection.reject(correlation_id, error)
                return
            connection.respond(AUTHENTICATE, correlation_id, AuthenticateMessage(request.mechanism, message))
            connection.resume_reading()

        connection.pause_reading()
        connection.start_handler(respond(), len(request.message))

    def _handshake(
        self, connection: ServerConnection, correlation_id: int, request: HandshakeRequest, _: list[Buffer]
    ) -> None:
        if connection.principal is not Principal.NONE:
            raise ProtocolError("The connection has already completed its handshake.")
        if connection.sasl is not None and connection.login is None:
            raise AuthenticationError("The SASL exchange is not complete.")
        login = connection.login or (None if request.token else connection.certificate_login())
        login = login or self.access.log_in_with_token(connection, request.token)
        self._check_identity(request)
        connection.authenticated(login)
        versions = {key: (api.min_version, api.max_version) for key, (api, _) in self.handlers.items()}
        response = HandshakeResponse(self.identity, versions, connection.max_in_flight)
        connection.respond(HANDSHAKE, correlation_id, response)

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
        response: Any
        if api.is_client_work and connection.principal is Principal.MEMBER:
            # A member's frames never wait, because its heartbeats use the same connection.
            response = self._handle_forwarded(handler, request, self.scheduler.clock())
        else:
            try:
                response = handler(request)
            except Exception as error:
                response = _to_wire_error(api, error)
        if not inspect.isawaitable(response):
            self._send_outcome(api, connection, correlation_id, started_s, request, response)
            return

        async def finish() -> None:
            try:
                outcome = await response
            except Exception as error:
                outcome = _to_wire_error(api, error)
            except asyncio.CancelledError:
                connection.fail(correlation_id, BrokerNotAvailable(f"The {self.identity.role} is shutting down."))
                raise
            finally:
                connection.request_finished()
            self._send_outcome(api, connection, correlation_id, started_s, request, outcome)

        connection.request_started()
        if api.is_client_work:
            connection.start_handler(finish(), connection.request_bytes, response)
        else:
            self.track(finish())

    def _send_outcome(
        self,
        api: Api[Any, Any],
        connection: ServerConnection,
        correlation_id: int,
        started_s: float,
        request: Any,
        outcome: Any,
    ) -> None:
        if connection.caller is not None and not isinstance(outcome, RayQueueError):
            try:
                if (restrict := self.permissions[api.key].restrict) is not None:
                    outcome = restrict(connection.caller, request, outcome)
            except Exception as error:
                outcome = _to_wire_error(api, error)
        if isinstance(outcome, RayQueueError):
            connection.fail(correlation_id, outcome)
        else:
            connection.respond(api, correlation_id, outcome)
        self.request_durations[api.name].observe(time.perf_counter() - started_s)

    async def _handle_forwarded(self, handler: Callable[[Any], Any], request: Any, arrived_s: float) -> Any:
        if self.scheduler.clock() - arrived_s > MAX_FORWARDED_WAIT_S:
            raise BrokerNotAvailable(f"The {self.identity.role} is overloaded. Retry later.")
        response = handler(request)
        return await response if inspect.isawaitable(response) else response


def _to_wire_error(api: Api[Any, Any], error: BaseException) -> RayQueueError:
    if isinstance(error, RayQueueError):
        return error.with_traceback(None)  # The traceback would keep the request in a reference cycle.
    log.error("Failed to handle a %s request", api.name, exc_info=error)
    return RayQueueError(f"The server failed to handle the {api.name} request: {error!r}")


class ServerConnection(FramedConnection):
    """The server's end of a connection.

    If the cluster requires a token, the connection accepts only small frames and holds no buffer until the peer has
    authenticated. Otherwise the first request of a Kafka client can already be a large one.

    Attributes:
        number: The position of this connection among those that the server has accepted.
        listener: The listener through which the peer has connected.
        host: The peer's IP address.
        principal: What the peer has authenticated as.
        caller: The user, or None if the peer is the superuser or a member, or has not authenticated.
        quotas: The quotas that apply to the peer, or None if there are none.
        sasl: The SASL exchange of a native client, once it has started.
        login: The result of that exchange, which takes effect with the handshake.
        client_id: The name that the peer gave, for logs.
        callbacks: Callbacks that replace those of the server for this connection, by API key. The first request of a
            stream installs the method of its session here.
        scheduler: The scheduler of the process.
        share: The connection's claim to its time.
        charges: The connection's part of the memory account.
        request_bytes: The estimated memory of the native request that is being dispatched, without its buffers.
    """

    def __init__(self, server: Server, number: int, listener: Listener) -> None:
        first_frame_bytes = min(server.max_client_frame_bytes, MAX_FIRST_FRAME_BYTES)
        super().__init__(MAX_HANDSHAKE_BYTES if server.requires_token else first_frame_bytes, server.allocate)
        self.number = number
        self.listener = listener
        self.host = ""
        self.principal = Principal.NONE
        self.caller: Caller | None = None
        self.quotas: ClientQuotas | None = None
        self.sasl: SaslServer | None = None
        self.login: Login | None = None
        self.client_id = ""
        self.callbacks: dict[int, Callback[Any]] = {}
        self.scheduler = server.scheduler
        self.share = CpuShare(has_disconnected=self._has_disconnected)
        self.charges = Charges(server.memory, self)
        self.request_bytes = 0
        self._server = server
        self._client_name = ""
        self._kafka_session: FrameHandler | None = None
        self._versions: dict[int, int] = {}  # The version that the peer uses, by API key.
        self._checked: Mapping[int, Permission] = {}  # The APIs that are authorized or audited for this peer.
        self._origin: str | None = None  # See `Login`.
        self._in_flight = 0
        self.max_in_flight = server.max_in_flight
        self._unauthenticated_requests = 0
        self._buffered_bytes = 0  # The received bytes that have not been parsed.
        self._postponed_bytes = 0  # The size of the frame that waits for memory or for its turn.
        self._is_admitted = False  # Whether the current frame has already waited.
        self._correlation_id = 0  # Of the request that is being handled.
        self._linger_timer: asyncio.TimerHandle | None = None
        if server.requires_token:
            self._shared_buffer = self._shared_buffer[:UNAUTHENTICATED_READ_BYTES]

    def __repr__(self) -> str:
        user = "" if self.caller is None else f" of user {self.caller.user!r}"
        return f"{self.client_id or self.principal.value}{user} at {self.address}"

    @property
    def address(self) -> str:
        """The peer's IP address and port."""
        host, port, *_ = self.transport.get_extra_info("peername") or ("unknown", 0)
        return format_address(host, port)

    @property
    def user(self) -> str | None:
        """The name of the peer's user, or None if `caller` is None."""
        return None if self.caller is None else self.caller.user

    @property
    def is_kafka(self) -> bool:
        """Whether the peer speaks Kafka's protocol."""
        return self._kafka_session is not None

    @property
    def kind(self) -> str:
        """The protocol of a client ("native", "kafka" or "http"), or "member" for a process of the cluster."""
        return "member" if self.principal is Principal.MEMBER else "kafka" if self.is_kafka else "native"

    @property
    def is_local(self) -> bool:
        """Whether the peer uses the internal listener from the same address, so it probably runs on this host."""
        own, peer = self.transport.get_extra_info("sockname"), self.transport.get_extra_info("peername")
        return self.listener.is_internal and bool(own and peer and own[0] == peer[0])

    def _has_disconnected(self) -> bool:
        """Returns whether the peer is gone. The event loop does not report that while reading is paused."""
        if self.transport.is_closing() or (sock := self.transport.get_extra_info("socket")) is None:
            return self.transport.is_closing()
        poller = select.poll()
        poller.register(sock.fileno(), getattr(select, "POLLRDHUP", select.POLLHUP))
        return bool(poller.poll(0))

    def start_handler(self, handler: Awaitable[None], size: int, awaited: Awaitable[Any] | None = None) -> None:
        """Runs a handler in the turns of this connection.

        Args:
            handler: The coroutine that responds to a request.
            size: The memory that is charged until the handler has finished, in bytes.
            awaited: What the handler is going to await. It is discarded if the server closes before the first turn.
        """

        def release(_: asyncio.Task[None]) -> None:
            self.charges.release(size + HANDLER_BYTES)
            self._record_request_time()
            for coroutine in filter(inspect.iscoroutine, (handler, awaited)):
                coroutine.close()

        self.charges.hold(size + HANDLER_BYTES)
        self._server.track(self.scheduler.in_turns(self.share, handler)).add_done_callback(release)

    # Responding

    def write(self, pieces: list[Buffer]) -> None:
        size = 0
        for piece in pieces:
            if self.closed or self.transport.is_closing():
                return
            self.transport.write(piece)
            size += len(piece)
        is_small = self.writable and size <= SMALL_FRAME_BYTES
        if not is_small and self.principal is not Principal.MEMBER and self.transport.get_write_buffer_size():
            # The transport keeps a whole piece until it has sent the last byte. With these limits, it reports that.
            self.charges.add_unsent(size)
            self.transport.set_write_buffer_limits(0, 0)

    def respond(
        self, api: Api[Any, Response], correlation_id: int, response: Response, buffers: Sequence[Buffer] = ()
    ) -> None:
        """Sends the result of `response_frame` without blocking. Does nothing after `close`."""
        self.write(self.response_frame(api, correlation_id, response, buffers))

    def response_frame(
        self, api: Api[Any, Response], correlation_id: int, response: Response, buffers: Sequence[Buffer] = ()
    ) -> list[Buffer]:
        """Encodes a response in the version of the peer's requests. If that fails, the frame contains the error."""
        try:
            message = api.encode(response, self._versions[api.key])
            return framing.build_frame(RESPONSE_HEADER.pack(correlation_id, 0), message, buffers)
        except UnsupportedVersion as error:
            return self._error_frame(correlation_id, error)
        except Exception as error:  # The request can determine the response, so this must not end the process.
            log.exception("Failed to encode a %s for %r", type(response).__name__, self)
            return self._error_frame(
                correlation_id, RayQueueError(f"The server failed to encode its response: {error}")
            )

    def fail(self, correlation_id: int, error: RayQueueError) -> None:
        """Sends an error response. The connection stays open."""
        self.write(self._error_frame(correlation_id, error))

    def _error_frame(self, correlation_id: int, error: RayQueueError) -> list[Buffer]:
        self.count_rejection("", error)
        header = RESPONSE_HEADER.pack(correlation_id, error.code)
        return framing.build_frame(header, str(error).encode(errors="replace"))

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
        if self._in_flight == self.max_in_flight and self.principal is Principal.CLIENT:
            self.pause_reading()

    def request_finished(self) -> None:
        """Undoes one call of `request_started`."""
        self._in_flight -= 1
        if self._in_flight == self.max_in_flight - 1 and self.principal is Principal.CLIENT:
            self.resume_reading()

    def pause_writing(self) -> None:
        # Responses must not pile up for a client that sends requests but does not read.
        super().pause_writing()
        if self.principal is not Principal.MEMBER:
            self.pause_reading()
            self.on_drain(self.resume_reading)

    def resume_writing(self) -> None:
        if self.principal is not Principal.MEMBER:
            self.charges.all_sent()
            self.transport.set_write_buffer_limits(SMALL_FRAME_BYTES, 0)
        super().resume_writing()

    def buffered_bytes(self) -> int:
        """Returns the number of written bytes that have not been sent."""
        return self.transport.get_write_buffer_size()

    # Waiting for memory and for a turn

    def pause_reading(self) -> None:
        super().pause_reading()
        self.charges.is_paused = True

    def resume_reading(self) -> None:
        super().resume_reading()
        self.charges.is_paused = bool(self._pauses)

    def frame_capacity(self, size: int, received: int) -> int:
        if self.principal is Principal.MEMBER:
            return size
        if received < SMALL_FRAME_BYTES:
            return 0
        while size > FRAME_GROWTH_FACTOR * received:
            size = -(-size // FRAME_GROWTH_FACTOR)
        return size

    def allocate_frame(self, capacity: int) -> Buffer:
        if self.principal is Principal.MEMBER or self.charges.reserve_frame(capacity):
            return super().allocate_frame(capacity)
        return allocate_lazily(capacity)

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._large_frame is None:
            return self._shared_buffer
        filled = self._large_frame_filled
        size = MAX_READ_BYTES if self.charges.may_use(filled) else SMALL_FRAME_BYTES
        return self._large_frame[filled : filled + size]

    def input_buffered(self, size: int, nbytes: int) -> None:
        if self.principal is Principal.MEMBER:
            return
        self.scheduler.remaining_s -= READ_S + nbytes * READ_S_PER_BYTE
        if self.closed:
            self._limit_discarding()
            return
        self._buffered_bytes = size
        self.charges.set_arriving(size + self._postponed_bytes)
        if self._large_frame is None:
            self.charges.release_frame()
        needed = 0 if self._large_frame is None else self._large_frame_size
        if not self._pauses and nbytes and (self.scheduler.remaining_s <= 0 or not self.charges.may_use(needed)):
            self.postpone(needed, partial(self._pay_for_next_read, nbytes))

    def _pay_for_next_read(self, nbytes: int) -> None:
        self.scheduler.remaining_s -= READ_S + nbytes * READ_S_PER_BYTE

    def _limit_discarding(self) -> None:
        """Makes a rejected peer wait for a turn before more of its input is discarded."""

        def resume() -> None:
            self._pay_for_next_read(SMALL_FRAME_BYTES)
            if not self.transport.is_closing():
                self.transport.resume_reading()

        if self.scheduler.remaining_s <= 0 and not self.transport.is_closing():
            self.transport.pause_reading()
            self.scheduler.submit(self.share, resume)

    def postpone(self, size: int, action: Callable[[], None]) -> None:
        """Stops reading until the connection may use `size` bytes and has its turn, and then calls `action`.

        A `RayQueueError` that the action raises closes the connection.
        """
        self.pause_reading()
        self.scheduler.submit(self.share, partial(self._take_turn, size, action))

    def _take_turn(self, size: int, action: Callable[[], None]) -> None:
        # A closure that repeats itself would be a reference cycle. It would keep the frame until a garbage collection.
        if self.closed:
            return
        if size and not self.charges.may_use(size):
            retry = partial(self._take_turn, size, action)
            self.charges.wait_to_read(size, partial(self.scheduler.submit, self.share, retry))
            return
        try:
            action()
            self.resume_reading()
            if self._unparsed and not self._pauses:
                self.buffer_updated(0)
        except RayQueueError as error:
            self.frame_rejected(error)
        except Exception:
            log.exception("Failed to handle a request of %r", self)
            self.close()

    def _postpone_frame(self, frame: memoryview, copy: bool) -> None:
        """Handles a frame when the connection's quotas allow it, its memory is available, and it has its turn.

        A client that disconnects has abandoned the requests that have a response, so they are discarded if they are
        throttled. It regards its one-way requests as complete, so they keep waiting.
        """
        self._postponed_bytes = len(frame)
        self.charges.set_arriving(self._buffered_bytes + len(frame) if copy else len(frame))
        self.pause_reading()
        self._wait_for_quotas(memoryview(frame.tobytes()) if copy else frame)

    def _wait_for_quotas(self, frame: memoryview) -> None:
        if self.closed:
            return
        if not (delay_s := self._frame_delay_s(frame)):
            self.postpone(len(frame) * DECODED_SIZE_FACTOR, partial(self._handle_postponed_frame, frame))
            self.resume_reading()
        elif self._has_disconnected() and not self._is_one_way(frame):
            self.postpone(0, self._release_postponed_frame)
            self.resume_reading()
        else:
            asyncio.get_running_loop().call_later(min(delay_s, QUOTA_CHECK_INTERVAL_S), self._wait_for_quotas, frame)

    def _handle_postponed_frame(self, frame: memoryview) -> None:
        self._postponed_bytes, self._is_admitted = 0, True
        self.frame_received(frame, False)
        self._is_admitted = False
        self._release_postponed_frame()

    def _release_postponed_frame(self) -> None:
        self._postponed_bytes = 0
        if not self.closed:
            self.charges.set_arriving(self._buffered_bytes)

    def _is_one_way(self, frame: memoryview) -> bool:
        """Returns whether a request gets no response, like a produce request with `acks=0`."""
        if self._kafka_session is not None:
            return self._kafka_session.is_one_way(frame)
        _, _, correlation_id, _ = REQUEST_HEADER.unpack_from(frame, SIZE.size)
        return not correlation_id

    # Quotas

    def set_client_id(self, client_id: str) -> None:
        """Sets the name that the peer gave. It selects the connection's quotas."""
        if client_id != self._client_name:
            self._client_name, self.client_id = client_id, repr(client_id)
            self.update_quotas()

    def update_quotas(self) -> None:
        """Looks up the quotas for the peer's identity."""
        self.share.used_s = 0.0
        is_client = self.principal is Principal.CLIENT
        self.quotas = self._server.quotas.quotas_of(self.user, self._client_name) if is_client else None

    def throttle_s(self, key: int) -> float:
        """Returns the time for which the next request of the API with this key must wait, in seconds."""
        if (quotas := self.quotas) is None:
            return 0.0
        self._record_request_time()
        return max(quotas.delay_s(QuotaType.REQUEST), quotas.delay_s(self._server.metered.get(key, QuotaType.REQUEST)))

    def _record_request_time(self) -> None:
        """Charges the time of the finished steps. The connection may never send another request."""
        if self.quotas is not None:
            self.quotas.record(QuotaType.REQUEST, self.share.used_s)
            self.share.used_s = 0.0

    def _frame_delay_s(self, frame: memoryview) -> float:
        if self.quotas is None or len(frame) < REQUEST_HEADER_END:
            return 0.0
        return self.throttle_s(REQUEST_HEADER.unpack_from(frame, SIZE.size)[0])

    # Receiving

    def switch_protocol(self, data: memoryview) -> bool:
        accept = self._server.accept_http
        is_new = self.principal is Principal.NONE and not self._unauthenticated_requests
        if accept is None or not is_new or data[: SIZE.size] not in HTTP_PREFIXES:
            return False
        accept(self, data.tobytes())
        return True

    def frame_received(self, frame: memoryview, copy: bool) -> None:
        # This is `FairScheduler.run`, without the cost of further calls on the record path.
        scheduler, memory, is_member = self.scheduler, self._server.memory, self.principal is Principal.MEMBER
        if not (is_member or self._is_admitted) and (
            scheduler.remaining_s <= 0
            or (self.quotas is not None and self._frame_delay_s(frame))
            or (memory.requests_are_full and not self.charges.may_use(len(frame) * DECODED_SIZE_FACTOR))
        ):
            self._postpone_frame(frame, copy)
            return
        if self.principal is Principal.NONE:
            self._inspect_unauthenticated(frame)
        started_s = scheduler.clock()
        try:
            if self._kafka_session is not None:
                self._kafka_session.frame_received(frame, copy)
                return
            if len(frame) < REQUEST_HEADER_END:
                raise ProtocolError(f"A frame of {len(frame)} bytes is too short for a request.")
            key, version, correlation_id, name_length = REQUEST_HEADER.unpack_from(frame, SIZE.size)
            self._correlation_id = correlation_id
            if self.principal is Principal.NONE and key not in (HANDSHAKE.key, AUTHENTICATE.key):
                raise AuthenticationError("The first request on a connection must be the handshake.")
            api, callback = self._server.handlers.get(key, (None, None))
            if api is None or callback is None or not api.min_version <= version <= api.max_version:
                raise UnsupportedVersion(
                    f"This {self._server.identity.role} does not support version {version} of API {key}. Check the "
                    "address, and upgrade the side that runs the older rayqueue release."
                )
            self._versions[key] = version
            if api.members_only and not is_member:
                raise AuthenticationError(f"Only members of the cluster may send the {api.name} request.")
            body = REQUEST_HEADER_END
            if name_length > 0:
                self.set_client_id(
                    str(frame[body : body + min(name_length, framing.MAX_CLIENT_ID_BYTES)], "utf-8", "replace")
                )
                body += name_length
            message, buffers = framing.split_body(frame, body, copy)
            if len(message) > api.max_bytes and not is_member:
                raise ProtocolError(f"A {api.name} request has {len(message)} bytes. The limit is {api.max_bytes}.")
            try:
                request = api.decode_request(message)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise malformed(api.request, error) from error
            self.request_bytes = 0 if is_member else len(message) * DECODED_SIZE_FACTOR
            if key not in self._checked or self._authorize(api, correlation_id, request):
                self.callbacks.get(key, callback)(self, correlation_id, request, buffers)
            self._correlation_id = 0
        finally:
            if not is_member:
                elapsed_s = scheduler.clock() - started_s
                scheduler.remaining_s -= elapsed_s
                self.share.used_s += elapsed_s
                if self.quotas is not None:
                    self._record_request_time()
                if memory.finishing is not None:
                    self.charges.request_dispatched()

    def _authorize(self, api: Api[Any, Any], correlation_id: int, request: Any) -> bool:
        """Checks and audits a request. If it is denied, this method sends the error and returns False."""
        permission, caller = self._checked[api.key], self.caller
        if caller is not None:
            error = caller.find_denial(permission.needs(request, self._server.access.metadata()))
            if error is not None:
                self.fail(correlation_id, error)
                return False
            if permission.prepare is not None:
                permission.prepare(caller, request)
        if permission.audit is not None and (description := permission.audit(request)) is not None:
            self.audit_change(api.name, description)
        return True

    def audit_change(self, api_name: str, description: str) -> None:
        """Adds an administrative request that the peer is allowed to make to the audit log."""
        address = self._origin or self.address
        self._server.access.audit.record(AuditEvent.CHANGE, self.user, address, f"{api_name}: {description}")

    def _inspect_unauthenticated(self, frame: memoryview) -> None:
        """Counts a request against the peer's budget, and opens a session if its first request is one of Kafka's."""
        self._unauthenticated_requests += 1
        if self._unauthenticated_requests > MAX_UNAUTHENTICATED_REQUESTS:
            raise AuthenticationError(f"The peer sent {MAX_UNAUTHENTICATED_REQUESTS} requests without authenticating.")
        open_session = self._server.open_kafka_session
        if self._kafka_session is None and open_session is not None and len(frame) >= REQUEST_HEADER_END:
            key, _, _, _ = REQUEST_HEADER.unpack_from(frame, SIZE.size)
            if key < FIRST_NATIVE_KEY:
                self._kafka_session = open_session(self)

    def reject(self, correlation_id: int, error: RayQueueError) -> None:
        """Responds to a native request with an error, and closes the connection."""
        self._correlation_id = correlation_id
        self.frame_rejected(error)

    def frame_rejected(self, error: RayQueueError) -> None:
        if self.closed:
            return
        level = logging.DEBUG if self.principal is Principal.NONE else logging.INFO
        log.log(level, "Closed the connection of %r: %s", self, error)
        if self._kafka_session is None:
            self.fail(self._correlation_id, error)
        else:
            self.count_rejection("", error)
            self.transport.close()  # Kafka's protocol has no response for such an error.
        self.linger()

    def linger(self) -> None:
        """Discards the peer's input until it disconnects, or for at most `LINGER_S`.

        Closing a socket with unread data resets the connection, and the peer could lose the last response.
        """
        self.closed = True
        self._large_frame = None
        self.charges.close()
        if not self.transport.is_closing():
            self.transport.resume_reading()
        self._linger_timer = asyncio.get_running_loop().call_later(LINGER_S, self.close)

    # Opening and closing

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.host, *_ = self.transport.get_extra_info("peername") or ("",)
        self.transport.set_write_buffer_limits(SMALL_FRAME_BYTES, 0)
        self._server.connection_opened(self)

    def certificate_login(self) -> Login | None:
        """Returns the user that the peer's TLS certificate names, or None."""
        return self._server.access.log_in_with_certificate(self.transport.get_extra_info("peercert"))

    def authenticated(self, login: Login) -> None:
        """Gives the connection an identity, and lifts the limits of an unauthenticated connection.

        Raises:
            AuthenticationError: The user no longer exists.
        """
        principal, origin = login.principal, login.origin
        self._origin = origin
        if login.user is not None:
            self.caller = self._server.access.create_caller(login.user, origin or self.host, origin or self.address)
            self._checked = self._server.permissions
        elif principal is Principal.CLIENT:
            self._checked = self._server.audited
        self._server.unauthenticated.remove(self.close)
        self.principal = self.share.principal = principal
        self.update_quotas()
        self._shared_buffer = receive_buffer()
        self.max_frame_bytes = self._server.max_client_frame_bytes
        if principal is Principal.MEMBER:
            self.max_frame_bytes, self._buffered_bytes = framing.MAX_FRAME_BYTES, 0
            self.transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
            self.charges.close()
        if (sock := self.transport.get_extra_info("socket")) is not None:
            framing.configure_socket(sock)

    def evict(self) -> None:
        """Closes the connection, because other clients need the memory that it keeps in use."""
        log.info("Closed the connection of %r, which stopped sending or reading while queued.max.bytes was used", self)
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and not isinstance(exc, OSError):
            log.error("Failed to handle a request of %r", self, exc_info=exc)
        self._server.connection_closed(self)
        super().connection_lost(exc)
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        self.charges.close()
        self.callbacks.clear()
        self._kafka_session = None
