"""The network client: connections, handshakes, correlation ids, request deadlines and backoff.

This module does no I/O. A `NodeConnection` receives bytes from its `Transport` and passes frames to it. The module
`client.network.transport` implements a transport with a socket, and tests implement one in memory.

After a reboot, any program can have the port of a server. A *rejection* is a failed login, a response in another
protocol, or a response from another cluster or process. It describes only that address, so the requests fail with
`BrokerNotAvailable`. Only `ClusterMetadata`, which asks all brokers, can conclude that the fault is permanent.
"""

# Decision: A connection asks its kernel ten times within a timeout how many bytes the peer has acknowledged. Progress
#   restarts the timer of a request at the previous check.
# Reason: A request of 2 MiB takes 17 seconds at 1 Mbit/s. Smaller requests would only move that limit, and a longer
#   timeout would delay every failover. The socket's own buffer can hide many seconds, so its acceptance of bytes is not
#   progress.
# Cost: A silence can end a request after 90% of its timeout. Outside of Linux, the socket's buffer counts as delivered.
#   So do the buffers of a proxy, which is why `rayqueue proxy` keeps its own small. obstore reports no progress of a
#   write, so a request to a bucket has a fixed limit. Heartbeats have one too, so a broker loses its session if a full
#   link delays packets by two seconds.

from __future__ import annotations

import enum
import logging
import math
import random
import secrets
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

import msgspec
import pyarrow as pa

from rayqueue.client.network.reachability import Reachability
from rayqueue.client.network.scheduler import Future, Operation, Semaphore, TaskScheduler, Timer
from rayqueue.common.config.clients import CommonConfig
from rayqueue.common.network import framing
from rayqueue.common.network.addresses import format_address
from rayqueue.common.network.framing import (
    NO_CLIENT_ID,
    REQUEST_HEADER,
    RESPONSE_HEADER,
    RESPONSE_HEADER_END,
    SIZE,
    SMALL_FRAME_BYTES,
    Buffer,
)
from rayqueue.common.network.handshake import Handshake
from rayqueue.common.protocol.api import (
    AUTHENTICATE,
    HANDSHAKE,
    Api,
    AuthenticateMessage,
    HandshakeRequest,
    HandshakeResponse,
    encode,
    malformed,
)
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.common.security.sasl import SaslClient, SaslCredentials
from rayqueue.common.util.backoff import doubled
from rayqueue.errors import (
    AuthenticationError,
    BrokerNotAvailable,
    ClientClosed,
    ClusterMismatch,
    ConfigError,
    NotController,
    ProtocolError,
    RayQueueError,
    RequestTimeout,
    UnsupportedVersion,
    from_code,
)

log = logging.getLogger("rayqueue.client")


# Receives a response and its buffers. After a failure, it receives the error instead of the response.
ResponseHandler = Callable[[Any, Sequence[Buffer]], None]

SETUP_CORRELATION_ID = 1
# An operation can retry for a minute, for example with a wrong address. It logs the reason after this time.
RETRY_WARNING_S = 3.0
# A connection checks for progress this many times within a request's timeout.
PROGRESS_CHECKS = 10
# A request that waits behind many others makes a broker appear frozen, and is then sent again.
MAX_CONCURRENT_LOOKUPS = 16
# These errors can end a connection before its handshake although no server has rejected it.
_NOT_REJECTIONS = (BrokerNotAvailable, RequestTimeout, ClientClosed, ConfigError)


class Channel(enum.Enum):
    """The purpose of a connection. Each purpose has its own, so that record batches never delay other requests."""

    CONTROL = "control"
    PRODUCE = "produce"
    FETCH = "fetch"
    GROUP = "group"
    SHARE = "share"
    LOGIN_CHECK = "login check"


class Security(NamedTuple):
    """How a client authenticates. The fields correspond to `token`, `security.protocol`, `ssl.*` and `sasl.*`.

    Attributes:
        owner_uid: The Unix user of a cluster that admits its owner, if the client has found that cluster through Ray.
    """

    token: str | None = None
    tls: bool = False
    ca_location: str | None = None
    certificate_location: str | None = None
    key_location: str | None = None
    sasl: SaslCredentials | None = None
    owner_uid: int | None = None


class _QueuedRequest(NamedTuple):
    """A request that waits for the handshake. It is encoded, because the caller may change its objects."""

    api: Api[Any, Any]
    correlation_id: int
    message: bytes
    buffers: list[Buffer]


class _PendingRequest(msgspec.Struct):
    """A request that awaits its response. The times are in seconds on the scheduler's clock.

    Attributes:
        timeout: The longest silence. It is 0 for the handshake, whose deadline is fixed.
        end: The value of `Transport.written_bytes` after the request.
    """

    api: Api[Any, Any]
    on_response: ResponseHandler
    deadline: float
    timeout: float = 0.0
    end: int = 0


class Transport(Protocol):
    """The byte stream of a connection.

    Attributes:
        written_bytes: The number of bytes that `write` has accepted.
        unsent_bytes: The part of `written_bytes` that the socket has not accepted yet.
        in_foreground: Whether the caller's thread reads the stream.
    """

    written_bytes: int
    unsent_bytes: int
    in_foreground: bool

    def write(self, pieces: list[Buffer]) -> None:
        """Sends bytes without blocking. A failure closes the connection in a later callback."""

    def delivered_bytes(self) -> int:
        """Returns the part of `written_bytes` that the peer's kernel has acknowledged. It never decreases."""

    def peer_uid(self) -> int | None:
        """Returns the Unix user of the server's socket, or None if that is unknown."""

    def read(self) -> None:
        """Passes the bytes that have arrived to the connection, without blocking."""

    def read_in_foreground(self) -> None:
        """Leaves reading to the thread that waits for a response, which saves a thread switch for each of them."""

    def read_in_background(self) -> None:
        """Undoes `read_in_foreground`, if that was called."""

    def close(self) -> None:
        """Closes the stream and discards unsent bytes."""


class NodeConnection:
    """A connection to one server. Requests may overlap, and are queued until the handshake has completed.

    A request that exceeds its timeout closes the connection. Closing fails all pending requests.

    A timeout measures silence, not work, so a slow link only delays a request. Its timer restarts in these cases:

    * Bytes of the request or of an earlier one reach the peer. Later requests extend nothing, because the kernel of a
      frozen peer still accepts them.
    * The response to an earlier request arrives.
    * One response has been arriving since the previous check. Every missing response is that one, or is behind it.

    Attributes:
        endpoint: The server. If it has an incarnation, the handshake verifies that.
        channel: The purpose of the connection.
        lane: Distinguishes several connections with the same endpoint and channel.
        ready: Whether the handshake has completed and the connection is still open.
        closed: Whether the connection has been closed.
        error: The reason why the connection was closed.
        rejection: What showed that the server is not the expected one, or that it does not accept the login.
        other_cluster_id: The cluster of a server that was rejected because of it, or "".
        opened: Completes after the handshake, or fails with `error`.
        handshake: The server's response to the handshake.
        pending: The requests that await a response, by correlation id.
        receive_buffer: The memory into which the transport must read next.
    """

    def __init__(self, network: NetworkClient, endpoint: Endpoint, channel: Channel, lane: Hashable = None) -> None:
        self.endpoint = endpoint
        self.channel = channel
        self.lane = lane
        self.address = format_address(endpoint.host, endpoint.port)
        self.ready = False
        self.closed = False
        self.error: RayQueueError = BrokerNotAvailable(f"The connection to {self.address} was closed.")
        self.rejection: RayQueueError | None = None
        self.other_cluster_id = ""
        self.opened: Future[None] = Future()
        self.handshake: HandshakeResponse
        self.pending: dict[int, _PendingRequest] = {}
        self._network = network
        self._scheduler = network.scheduler
        self._streams: dict[int, _PendingRequest] = {}
        self._versions: dict[Api[Any, Any], int] = {}
        self._queued: list[_QueuedRequest] = []
        self._close_callbacks: list[Callable[[], None]] = []
        self._correlation_id = SETUP_CORRELATION_ID
        self._timer: Timer | None = None
        self._throttled_until = 0.0
        # These describe the progress since the previous check of the deadlines.
        self._checked_at = -math.inf
        self._delivered_at_check = 0
        self._has_received = False
        self._answered_end = math.inf  # The smallest `end` of the requests that have had a response.

        self._max_frame_bytes = framing.MAX_HANDSHAKE_RESPONSE_BYTES
        self._buffer = memoryview(bytearray(SMALL_FRAME_BYTES))
        self._filled = 0
        self._large_frame: memoryview | None = None
        self.receive_buffer = self._buffer

        self.transport = network.open_transport(self)
        self._setup_deadline = self._scheduler.now() + network.config.socket_connection_setup_timeout_ms / 1000
        self._check_deadlines_at(self._setup_deadline)
        if (credentials := network.security.sasl) is None:
            self._send_handshake()
        else:
            exchange = SaslClient(credentials, secrets.token_hex(16))
            self._send_sasl(exchange, credentials.mechanism, exchange.start())

    def __repr__(self) -> str:
        return f"NodeConnection({self.address}, {self.channel.value})"

    # Sending

    def send(
        self,
        api: Api[Any, Any],
        request: Any,
        on_response: ResponseHandler | None = None,
        timeout: float = 0.0,
        buffers: Sequence[Buffer] = (),
        correlation_id: int = 0,
    ) -> None:
        """Sends a request without blocking, in the highest version that the server supports.

        If the server's release cannot handle it, the request fails with `UnsupportedVersion`. For a request without a
        response, that error closes the connection.

        Args:
            api: The RPC.
            request: The request message.
            on_response: Called exactly once, and never during this call. None sends a request that has no response.
            timeout: The longest time without progress, in seconds.
            buffers: The Arrow IPC messages of the request.
            correlation_id: The id of a stream, for its further requests.
        """
        if self.closed:
            if on_response is not None:
                self._scheduler.call_soon(partial(on_response, self.error, ()))
            return
        if on_response is not None:
            correlation_id = self._correlation_id = self._correlation_id % framing.MAX_CORRELATION_ID + 1
        frame = None
        if self.ready:
            try:
                if (version := self._versions.get(api)) is None:
                    version = self._versions[api] = framing.negotiate_version(api, self.handshake)
                frame = framing.request_frame(api, version, correlation_id, request, buffers)
            except UnsupportedVersion as error:
                self._scheduler.call_soon(
                    partial(on_response, error, ()) if on_response else partial(self.close, error)
                )
                return
        else:
            self._queued.append(_QueuedRequest(api, correlation_id, encode(request), list(buffers)))
        if on_response is not None:
            now = self._scheduler.now()
            deadline = max(now, self._throttled_until) + timeout
            end = self.transport.written_bytes + sum(map(len, frame or ()))
            self.pending[correlation_id] = _PendingRequest(api, on_response, deadline, timeout, end)
            next_check = now + timeout / PROGRESS_CHECKS
            if self._timer is None or next_check < self._timer.deadline:
                self._check_deadlines_at(next_check)
        if frame is not None:
            self.transport.write(frame)

    async def call[T](self, api: Api[Any, T], request: Any, timeout: float, role: str = "") -> T:
        """Sends a request and returns its response.

        With a `role`, a process of another kind that cannot serve the request counts as unavailable.

        Raises:
            RequestTimeout: The request made no progress for `timeout` seconds. It may have taken effect.
            BrokerNotAvailable: The connection closed. The request may have taken effect.
            RayQueueError: The server responded with this error.
        """
        outcome: Future[Any] = Future()
        self.send(api, request, lambda response, _: outcome.set_result(response), timeout)
        try:
            response: T = await response_of(outcome)
        except (UnsupportedVersion, NotController) as error:
            # Both errors occur only after the handshake, because `close` replaces earlier ones.
            if role in ("", self.handshake.identity.role):
                raise
            if not self.closed:
                self.reject(error)
            raise copy_error(self.error) from error
        return response

    def throttle(self, seconds: float) -> None:
        """Gives the pending requests more time, because a quota makes the server wait before it reads them."""
        self._throttled_until = self._scheduler.now() + seconds
        for request in self.pending.values():
            request.deadline += seconds

    def open_stream(self, api: Api[Any, Any], on_response: ResponseHandler) -> int:
        """Returns the correlation id for the requests of a streaming RPC.

        `on_response` receives every response with that id, but no errors. An error response closes the connection.
        """
        self._correlation_id += 1
        self.listen(api, self._correlation_id, on_response)
        return self._correlation_id

    def listen(self, api: Api[Any, Any], correlation_id: int, on_response: ResponseHandler) -> None:
        """Works like `open_stream` for the responses that a server sends without a request, under a fixed id."""
        self._streams[correlation_id] = _PendingRequest(api, on_response, math.inf, end=self.transport.written_bytes)

    def _send_setup(self, api: Api[Any, Any], request: Any, on_response: ResponseHandler) -> None:
        """Sends a request that opens the connection. Each one waits for the previous one, so they share their id."""
        self.pending[SETUP_CORRELATION_ID] = _PendingRequest(api, on_response, self._setup_deadline)
        header = framing.handshake_header(SETUP_CORRELATION_ID, self._network.config.client_id, api)
        self.transport.write(framing.build_frame(header, encode(request)))

    def _send_sasl(self, exchange: SaslClient, mechanism: str, message: bytes) -> None:
        def on_response(response: AuthenticateMessage | RayQueueError, _: Sequence[Buffer]) -> None:
            if isinstance(response, RayQueueError):
                self.close(response)
            elif (following := exchange.step(response.message)) is None:
                self._send_handshake()
            else:
                self._send_sasl(exchange, mechanism, following)

        self._send_setup(AUTHENTICATE, AuthenticateMessage(mechanism, message), on_response)

    def _send_handshake(self) -> None:
        expected = HandshakeRequest(incarnation=self.endpoint.incarnation)
        security = self._network.security
        handshake = Handshake(security.token or "", expected, self.transport.peer_uid, security.owner_uid)
        self._send_setup(HANDSHAKE, handshake.first_request, partial(self._on_handshake, handshake))

    def _on_handshake(
        self, handshake: Handshake, response: HandshakeResponse | RayQueueError, _: Sequence[Buffer]
    ) -> None:
        if isinstance(response, RayQueueError):
            self.close(framing.handshake_error(response))
        elif (following := handshake.step(response)) is None:
            self._on_accepted(response)
        else:
            self._send_setup(HANDSHAKE, following, partial(self._on_handshake, handshake))

    def _on_accepted(self, response: HandshakeResponse) -> None:
        self.handshake = response
        self.check_cluster()
        if self.closed:
            return
        self.ready = True
        self._network.login_is_invalid = False
        self._network.reachability.reached(self.endpoint)
        self._max_frame_bytes = framing.MAX_FRAME_BYTES
        queued, self._queued = self._queued, []
        for request in queued:
            self._send_queued(request)
        self.opened.set_result(None)

    def check_cluster(self) -> None:
        """Closes the connection if the handshake has named another cluster than the client's."""
        expected, actual = self._network.cluster_id, self.handshake.identity.cluster_id
        if expected not in ("", actual):
            self.other_cluster_id = actual
            self.reject(ClusterMismatch(f"The server belongs to cluster {actual!r}, and not to {expected!r}."))

    def _send_queued(self, queued: _QueuedRequest) -> None:
        api, correlation_id, message, buffers = queued
        try:
            version = framing.negotiate_version(api, self.handshake)
            if version != api.max_version:
                message = api.encode(api.decode_request(message), version)
        except UnsupportedVersion as error:
            if correlation_id not in self.pending:
                raise
            self._scheduler.call_soon(partial(self.pending.pop(correlation_id).on_response, error, ()))
        else:
            header = REQUEST_HEADER.pack(api.key, version, correlation_id, NO_CLIENT_ID)
            self.transport.write(framing.build_frame(header, message, buffers))
            if (request := self.pending.get(correlation_id)) is not None:
                request.end = self.transport.written_bytes

    def _check_deadlines_at(self, deadline: float) -> None:
        """Sets the connection's only timer. It is not reset for each response, so most requests need no timer."""
        previous = self._timer
        self._timer = self._scheduler.call_later(deadline - self._scheduler.now(), self._check_deadlines)
        if previous is not None:
            previous.cancel()

    def _check_deadlines(self) -> None:
        self._timer = None
        if not self.pending:
            return
        now = self._scheduler.now()
        if self.ready:
            self._restart_timers(now)
        first = min(self.pending.values(), key=attrgetter("deadline"))
        if first.deadline > now:
            interval = min(request.timeout or math.inf for request in self.pending.values()) / PROGRESS_CHECKS
            self._check_deadlines_at(min(first.deadline, now + interval))
        elif self.ready:
            self.close(RequestTimeout(f"{self.address} did not respond to the {first.api.name} request in time."))
        else:
            waited_s = self._network.config.socket_connection_setup_timeout_ms / 1000
            self.close(self._network.reachability.failed(self.endpoint, "the connection timed out", waited_s))

    def _restart_timers(self, now: float) -> None:
        """Extends the deadlines of the requests that have made progress since the previous check.

        A timer restarts at that check, and not now. A request to a frozen peer thus fails after exactly its timeout.
        """
        delivered = self.transport.delivered_bytes()
        has_delivered = delivered > self._delivered_at_check
        is_within_response = self._has_received and self._answered_end == math.inf
        for request in self.pending.values():
            was_sending = has_delivered and self._delivered_at_check < request.end
            if was_sending or is_within_response or self._answered_end < request.end:
                request.deadline = max(request.deadline, self._checked_at + request.timeout)
        self._checked_at = now
        self._delivered_at_check = delivered
        self._has_received = False
        self._answered_end = math.inf

    # Receiving

    @property
    def is_receiving(self) -> bool:
        """Whether only a part of a response has arrived."""
        return self._large_frame is not None or self._filled > 0

    @property
    def large_response_handler(self) -> ResponseHandler | None:
        """The handler of the large response that is arriving, or None. All other responses wait behind that one."""
        frame = self._large_frame
        if frame is None or len(frame) - len(self.receive_buffer) < RESPONSE_HEADER_END:
            return None
        request = self.pending.get(RESPONSE_HEADER.unpack_from(frame, SIZE.size)[0])
        return None if request is None else request.on_response

    def bytes_received(self, count: int) -> None:
        """Handles `count` new bytes at the start of `receive_buffer`.

        Small frames are parsed in place. A large frame is read directly into its own memory, so that its record
        batches are never copied.

        Raises:
            RayQueueError: The server violated the protocol or failed a stream. The transport closes the connection.
        """
        self._has_received = True
        if self._large_frame is not None:
            self.receive_buffer = self.receive_buffer[count:]
            if not self.receive_buffer:
                frame = self._large_frame
                self._large_frame = None
                self.receive_buffer = self._buffer
                self._handle_frame(frame, False)
            return
        buffer = self._buffer
        start = 0
        end = self._filled + count
        while end - start >= SIZE.size and not self.closed:
            (size,) = SIZE.unpack_from(buffer, start)
            if not RESPONSE_HEADER.size <= size <= self._max_frame_bytes:
                raise ProtocolError(
                    f"{self.address} is not a rayqueue server of this version. Run `rayqueue status` to see the "
                    "cluster's address, which differs from Ray's."
                )
            size += SIZE.size
            if size > len(buffer):
                self._large_frame = memoryview(pa.allocate_buffer(size)).cast("B")
                self._large_frame[: end - start] = buffer[start:end]
                self._filled = 0
                self.receive_buffer = self._large_frame[end - start :]
                return
            if start + size > end:
                break
            start += size
            self._handle_frame(buffer[start - size : start], True)
        self._filled = end - start
        if self._filled and start:
            buffer[: self._filled] = buffer[start:end]
        self.receive_buffer = buffer[self._filled :] if self._filled else buffer

    def _handle_frame(self, frame: memoryview, copy: bool) -> None:
        correlation_id, code = RESPONSE_HEADER.unpack_from(frame, SIZE.size)
        message, buffers = framing.split_body(frame, RESPONSE_HEADER_END, copy)
        request = self.pending.get(correlation_id)
        receiver = request or self._streams.get(correlation_id)
        if code:
            response = from_code(code, str(message, "utf-8", "replace"))
            if request is None:
                raise response
        elif receiver is None:
            raise ProtocolError(f"{self.address} responded to the unknown request {correlation_id}.")
        else:
            try:
                response = receiver.api.decode_response(message)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                raise malformed(receiver.api.response, error) from error
        assert receiver is not None
        if request is not None:
            del self.pending[correlation_id]
        if receiver.end < self._answered_end:
            self._answered_end = receiver.end
        receiver.on_response(response, buffers)

    # Closing

    def on_close(self, callback: Callable[[], None]) -> None:
        """Calls `callback` once after the connection has closed and its pending requests have failed."""
        if self.closed:
            self._scheduler.call_soon(callback)
        else:
            self._close_callbacks.append(callback)

    def close(self, error: RayQueueError | None = None) -> None:
        """Closes the connection and fails its pending requests in order. Call it only on the scheduler."""
        if self.closed:
            return
        if error is None or self.ready or isinstance(error, _NOT_REJECTIONS):
            self._close(error or self.error)
        else:
            self.reject(error)

    def reject(self, rejection: RayQueueError) -> None:
        """Closes an open connection whose server is not the expected one, or does not accept the login."""
        network = self._network
        self.rejection = rejection
        if isinstance(rejection, AuthenticationError):
            if network.login_is_invalid:
                self._close(rejection)
                return
            network.scheduler.call_soon(network.on_login_rejected)
        self._close(network.reachability.rejected(self.endpoint, rejection))

    def _close(self, error: RayQueueError) -> None:
        self.closed = True
        self.ready = False
        self.error = error
        self.transport.close()
        self._network.connections.pop((self.endpoint, self.channel, self.lane), None)
        if self._timer is not None:
            self._timer.cancel()
        self._streams.clear()
        self._queued.clear()
        self._large_frame = None
        self.receive_buffer = self._buffer
        self.opened.set_exception(self.error)
        pending, self.pending = self.pending, {}
        for request in pending.values():
            request.on_response(self.error, ())
        callbacks, self._close_callbacks = self._close_callbacks, []
        for callback in callbacks:
            callback()


@dataclass(eq=False, slots=True)
class DirectCall:
    """A request for `DirectCalls` to send from the caller's thread. The first fields are arguments of `send`.

    An interrupt can stop `begin` and `finish` at any point.

    Attributes:
        begin: Records that the request is in flight. It runs again after an interrupt.
        finish: Receives a response that is not an error, and returns whether the call is complete.
        hand_over: Runs on the scheduler unless `finish` has returned True. It receives this call as an argument,
            because a closure over the call would keep the records in a reference cycle.
        response: Completes with the arguments of a `ResponseHandler`.
    """

    connection: NodeConnection
    api: Api[Any, Any]
    request: Any
    timeout: float
    buffers: Sequence[Buffer]
    begin: Callable[[], None]
    finish: Callable[[Any, Sequence[Buffer]], bool]
    hand_over: Callable[[DirectCall], None]
    response: Future[tuple[Any, Sequence[Buffer]]] = field(default_factory=Future)


class NetworkClient:
    """Holds all connections of one client.

    Args:
        config: The client's settings.
        scheduler: The client's scheduler.
        open_transport: Starts connecting, and returns a transport that accepts writes immediately.
        security: The credentials. Discovery through Ray may replace them before the first connection.
        seed: Makes the backoff and the choice of brokers reproducible.
        run_blocking: Runs a function on another thread. It is None in a simulation.

    Attributes:
        request_timeout: `request.timeout.ms` in seconds.
        reachability: Explains the failures to connect.
        broker_turns: The time at which each broker was last asked, or a later one if it has failed.
        cluster_id: The cluster to which all servers must belong, or "" until `use_cluster` is called.
        login_is_invalid: Whether the brokers have rejected the credentials, and no server has accepted them since. A
            failed login then is an `AuthenticationError` at every address.
        on_login_rejected: Called after any other failed login.
    """

    def __init__(
        self,
        config: CommonConfig,
        scheduler: TaskScheduler,
        open_transport: Callable[[NodeConnection], Transport],
        security: Security = Security(),  # noqa: B008
        seed: int | None = None,
        run_blocking: Callable[[Callable[[], Any]], Future[Any]] | None = None,
    ) -> None:
        self.config = config
        self.run_blocking = run_blocking
        self.scheduler = scheduler
        self.open_transport = open_transport
        self.security = security
        self.random = random.Random(seed)
        self.request_timeout = config.request_timeout_ms / 1000
        self.connections: dict[tuple[Endpoint, Channel, Hashable], NodeConnection] = {}
        self.reachability = Reachability(config.bootstrap_servers, scheduler.now, self._warn_about_retries)
        self.broker_turns: dict[Endpoint, float] = {}
        self.cluster_id = ""
        self.login_is_invalid = False
        self.on_login_rejected: Callable[[], None] = lambda: None
        self._lookup_slots = Semaphore(MAX_CONCURRENT_LOOKUPS)
        self._warned_about_retries = False

    def use_cluster(self, cluster_id: str) -> None:
        """Makes the servers of all other clusters count as unavailable."""
        self.cluster_id = cluster_id
        for connection in list(self.connections.values()):
            if connection.ready:
                connection.check_cluster()

    def connection(
        self, endpoint: Endpoint, channel: Channel = Channel.CONTROL, lane: Hashable = None
    ) -> NodeConnection:
        """Returns the open connection to a server, or starts a new one. Call it only on the scheduler."""
        found = self.connections.get((endpoint, channel, lane))
        if found is None:
            found = self.connections[endpoint, channel, lane] = NodeConnection(self, endpoint, channel, lane)
        return found

    async def call[T](
        self, endpoint: Endpoint, api: Api[Any, T], request: Any, timeout: float | None = None, role: str = ""
    ) -> T:
        """Sends one request, as `NodeConnection.call` does. The default timeout is `request.timeout.ms`.

        `role` is the kind of process that the caller expects at an endpoint without an incarnation.
        """
        return await self.connection(endpoint).call(api, request, timeout or self.request_timeout, role)

    async def in_turn[T](self, lookup: Callable[[], Operation[T]]) -> T:
        """Runs requests to the brokers that many queues can need at the same moment. Only a few run concurrently."""
        await self._lookup_slots.acquire(self.scheduler)
        try:
            return await lookup()
        finally:
            self._lookup_slots.release()

    def backoff(self, failures: int) -> float:
        """Returns the seconds to wait before a retry. The time doubles with each earlier failure (KIP-580)."""
        base_ms = doubled(self.config.retry_backoff_ms, failures, self.config.retry_backoff_max_ms)
        return base_ms * self.random.uniform(0.8, 1.2) / 1000

    async def retry[T](self, attempt: Callable[[], Operation[T]]) -> T:
        """Repeats an operation with backoff until it succeeds, fails with a permanent error, or is cancelled."""
        scheduler = self.scheduler
        started = scheduler.now()
        failures = 0
        while True:
            try:
                result = await attempt()
            except RayQueueError as error:
                if not error.retriable:
                    raise
                scheduler.record_error(error)
                if scheduler.now() - started > RETRY_WARNING_S:
                    self._warn_about_retries(error)
            else:
                if failures:  # An attempt can contain other operations, whose success does not end the problem.
                    self._warned_about_retries = False
                return result
            await scheduler.sleep(self.backoff(failures))
            failures += 1

    def _warn_about_retries(self, error: RayQueueError) -> None:
        if not self._warned_about_retries:
            self._warned_about_retries = True
            log.warning("Still retrying after an error: %s", error)

    def close(self) -> None:
        """Closes all connections."""
        while self.connections:
            next(iter(self.connections.values())).close(ClientClosed("The client is closed. Create a new one."))


async def response_of(outcome: Future[Any]) -> Any:
    """Waits for what a `ResponseHandler` has received, and raises it if it is an error."""
    response = await outcome
    if isinstance(response, RayQueueError):
        raise copy_error(response)
    return response


def copy_error(error: RayQueueError) -> RayQueueError:
    """Returns a new exception with the same content, so that raising it repeatedly does not extend one traceback."""
    copy = type(error)(*error.args)
    copy.__dict__.update(error.__dict__)
    copy.__cause__ = error.__cause__
    return copy
