"""The server of a process: its listeners, the dispatch table, and the limits that protect it from its clients.

Every request of a client waits for its turn at the `FairScheduler`, and is charged to the `MemoryAccount`. A handler
therefore needs no further protection, as long as each of its steps is short.

All methods must be called on the process's event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from typing import Any

from rayqueue.common.network.connection import Allocator
from rayqueue.common.network.framing import SMALL_FRAME_BYTES, Buffer
from rayqueue.common.protocol.api import AUTHENTICATE, HANDSHAKE, Api, Identity, Request, Response
from rayqueue.common.protocol.metrics import Histogram
from rayqueue.common.security.caller import Caller, SecurityMetadata
from rayqueue.common.security.quotas import Quotas
from rayqueue.errors import ConfigError
from rayqueue.server.network.access import AccessControl, Permission
from rayqueue.server.network.admission import UnauthenticatedConnections
from rayqueue.server.network.connection import AcceptHttp, OpenSession, ServerConnection, allocate_lazily
from rayqueue.server.network.listener import Listener, ListenerName
from rayqueue.server.network.memory import MemoryAccount
from rayqueue.server.network.native import Callback, NativeSession
from rayqueue.server.network.quotas import ClientQuotaManager
from rayqueue.server.network.rejections import RejectionCounter
from rayqueue.server.network.scheduler import FairScheduler, Principal
from rayqueue.server.network.stream import TlsStream

log = logging.getLogger(__name__)

# The number of connections that have not authenticated.
MAX_UNAUTHENTICATED = 10_000
MAX_UNAUTHENTICATED_WITH_TLS = 2_000  # An incomplete TLS handshake takes about 50 KB.
# The time for which a revocation may check the open connections. The process sends no heartbeats meanwhile.
MAX_REVOCATION_CHECK_S = 0.1


class Server:
    """Accepts connections on its listeners and dispatches their requests.

    Args:
        identity: This process. Its cluster id can be assigned later.
        client_token: The token that clients must present.
        member_token: The token that the other processes of the cluster present.
        admits_owner: Whether a loopback connection of this process's Unix user needs no token.
        metadata: Returns the users and the ACLs. See `AccessControl`.
        permissions: What a user needs for each API. With `metadata`, it must have every API for clients.
        uses_tls: Whether a listener is going to use TLS, whose handshakes take more memory.
        max_request_bytes: The size of the largest request that a client may send.
        max_in_flight: The number of unanswered requests at which the server stops reading from a client.
        queued_max_bytes: The limit for `memory`.
        allocate: Allocates the memory for large requests, for example from a pool. See `Charges.reserve_frame`.
        scheduler: Replaces the scheduler that uses the real clocks.
        open_kafka_session: Returns the session for a connection whose first request is one of Kafka's.
            It is None if this process serves no Kafka clients.
        accept_http: Takes over a connection whose first bytes are an HTTP request, and receives those bytes. It is
            None if this process serves no HTTP clients.

    Attributes:
        internal: The internal listener.
        external: The external listener, which stays closed unless the cluster has one.
        access: Authenticates the peers, and has the audit log.
        quotas: Throttles the clients.
        handlers: The API and the callback of each native RPC, by API key.
        permissions: The permission of each registered API for clients, by API key.
        audited: The part of `permissions` for administrative changes.
        scheduler: Runs the work for the clients of this process.
        memory: The account for their requests and responses.
        unauthenticated: The connections that have not authenticated yet.
        request_durations: The time from the arrival of a request to its response, by the name of the API.
        kafka_request_durations: The same for the requests of Kafka clients.
        http_request_durations: The same for HTTP requests, by their route.
        rejections: The rejected requests of the clients of both protocols.
    """

    def __init__(
        self,
        identity: Identity,
        *,
        client_token: str,
        member_token: str,
        admits_owner: bool = False,
        metadata: Callable[[], SecurityMetadata] | None = None,
        permissions: Mapping[Api[Any, Any], Permission] = {},
        uses_tls: bool = False,
        max_request_bytes: int = 100 << 20,
        max_in_flight: int = 64,
        queued_max_bytes: int = 256 << 20,
        allocate: Allocator = allocate_lazily,
        scheduler: FairScheduler | None = None,
        open_kafka_session: OpenSession | None = None,
        accept_http: AcceptHttp | None = None,
    ) -> None:
        if not (client_token and member_token) or member_token == client_token:
            raise ConfigError("The client token and the member token must be set, and must differ.")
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
        self.access = AccessControl(client_token, member_token, admits_owner, metadata)
        self.quotas = ClientQuotaManager()
        self.permissions: dict[int, Permission] = {}
        self.audited: dict[int, Permission] = {}
        self._declared_permissions = None if metadata is None else permissions
        self.handlers: dict[int, tuple[Api[Any, Any], Callback[Any]]] = {
            HANDSHAKE.key: (HANDSHAKE, NativeSession.handshake)
        }
        self.register_callback(AUTHENTICATE, NativeSession.authenticate)
        self.open_kafka_session = open_kafka_session
        self.accept_http = accept_http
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
        """Changes the limits. An open connection keeps its `max_in_flight`, which its client has been sent.

        It also keeps a larger frame size, so that a batch in flight gets a typed error from the leader.
        """
        self.max_client_frame_bytes = max_request_bytes + SMALL_FRAME_BYTES
        for connection in self._connections:
            if connection.peer.principal is not Principal.NONE:
                connection.max_frame_bytes = max(connection.max_frame_bytes, self.max_client_frame_bytes)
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

        def call(native: NativeSession, correlation_id: int, request: Request, _: list[Buffer]) -> None:
            native.call_handler(api, handler, correlation_id, request)

        self.register_callback(api, call)

    def register_with_caller(
        self, api: Api[Request, Response], handler: Callable[[NativeSession, Request], Awaitable[Response]]
    ) -> None:
        """Adds an RPC like `register`, but passes the caller's session to the handler."""

        def call(native: NativeSession, correlation_id: int, request: Request, _: list[Buffer]) -> None:
            native.call_handler(api, partial(handler, native), correlation_id, request)

        self.register_callback(api, call)

    def register_callback(self, api: Api[Request, Any], callback: Callback[Request]) -> None:
        """Adds an RPC whose handler responds through the session, at any time and any number of times.

        A `RayQueueError` that the callback raises is sent to the peer and closes the connection.

        Raises:
            KeyError: Clients can send the request, but its permission is not declared.
        """
        assert api.key not in self.handlers, f"API key {api.key} is already registered."
        if self._declared_permissions is not None and not api.members_only and api is not AUTHENTICATE:
            if api not in self._declared_permissions:
                raise KeyError(
                    f"{api.name} has no declared permission. Add it to rayqueue/server/network/permissions.py."
                )
            permission = self.permissions[api.key] = self._declared_permissions[api]
            if permission.audit is not None:
                self.audited[api.key] = permission
        self.handlers[api.key] = api, callback

    @property
    def port(self) -> int:
        """The port of the internal listener, or 0 before `listen`."""
        return self.internal.port

    async def listen(self, host: str, port: int, listener: Listener | None = None) -> int:
        """Opens a listener, by default the internal one, and returns its port. See `Listener.open`."""
        listener = listener or self.internal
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
        callers: dict[ServerConnection, Caller] = {}
        for connection in self._connections:
            if connection.peer.caller is not None:
                callers[connection] = connection.peer.caller
        deadline_s = self.scheduler.clock() + MAX_REVOCATION_CHECK_S
        unchecked = 0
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
            connection.throttle.update()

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
        connection = self.new_connection(listener)
        tls = listener.tls
        return connection if tls is None else TlsStream(connection, self.scheduler, connection.share, tls)

    def open_native_session(self, connection: ServerConnection) -> NativeSession:
        """Returns the session with which every connection starts."""
        return NativeSession(self, connection)

    def connection_opened(self, connection: ServerConnection) -> None:
        self._connections[connection] = None
        self.unauthenticated.add(connection.close)

    def connection_closed(self, connection: ServerConnection) -> None:
        self._connections.pop(connection, None)
        self.unauthenticated.remove(connection.close)
