"""Connections on an asyncio event loop: the frame reader that both ends share, and the calling end.

All methods must be called on the loop that owns the connection.
"""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import msgspec

from rayqueue.common.network import framing
from rayqueue.common.network.addresses import format_address
from rayqueue.common.network.framing import (
    RESPONSE_HEADER,
    RESPONSE_HEADER_END,
    SIZE,
    SMALL_FRAME_BYTES,
    Buffer,
)
from rayqueue.common.network.handshake import Handshake
from rayqueue.common.network.socket_owner import peer_uid
from rayqueue.common.protocol.api import (
    HANDSHAKE,
    Api,
    HandshakeRequest,
    HandshakeResponse,
    Request,
    Response,
    encode,
    malformed,
)
from rayqueue.errors import (
    AuthenticationError,
    BrokerNotAvailable,
    ClusterMismatch,
    ProtocolError,
    RayQueueError,
    RequestTimeout,
    from_code,
)

log = logging.getLogger(__name__)

# Returns writable memory of the given size for a frame.
Allocator = Callable[[int], Buffer]

# The transport reports backpressure when it has buffered this many unsent bytes.
WRITE_BUFFER_BYTES = 256 * 1024
# A call checks this many times within its timeout whether its large request has reached the peer.
SENDING_CHECKS = 10

_CERTIFICATE_ALERT = re.compile(r"_ALERT_(\w*CERTIFICATE\w*|UNKNOWN_CA)")
_per_thread = threading.local()


def receive_buffer() -> memoryview:
    """Returns the buffer that all connections of this thread's loop receive into, so idle ones need none."""
    if not hasattr(_per_thread, "buffer"):
        _per_thread.buffer = memoryview(bytearray(SMALL_FRAME_BYTES))
    return cast(memoryview, _per_thread.buffer)


class FramedConnection(asyncio.BufferedProtocol, ABC):
    """Splits a byte stream into frames, and applies flow control in both directions.

    Small frames are parsed in the loop's shared receive buffer. The kernel writes a large frame directly into memory
    that is allocated for it, so record batches are not copied. A subclass that does not trust the declared size can
    make that memory grow as the bytes arrive.

    Attributes:
        closed: Whether the connection has been closed by either side.
        writable: False while the peer does not read fast enough.
        max_frame_bytes: The size of the largest frame that is accepted.
    """

    def __init__(self, max_frame_bytes: int, allocate: Allocator) -> None:
        self.closed = False
        self.writable = True
        self.max_frame_bytes = max_frame_bytes
        self.transport: asyncio.Transport
        self._allocate = allocate
        self._shared_buffer = receive_buffer()
        self._unparsed = b""
        self._large_frame: memoryview | None = None
        self._large_frame_size = 0
        self._large_frame_filled = 0
        self._pauses = 0
        self._parsing = False
        self._close_callbacks: list[Callable[[], None]] = []
        self._drain_callbacks: dict[Callable[[], None], None] = {}

    @abstractmethod
    def frame_received(self, frame: memoryview, copy: bool) -> None:
        """Handles one frame. If `copy` is true, the frame's memory is reused after the call."""

    @abstractmethod
    def frame_rejected(self, error: RayQueueError) -> None:
        """Closes the connection because the peer violated the protocol."""

    def switch_protocol(self, data: memoryview) -> bool:
        """Receives bytes that are not a frame. Returns whether it has handed the connection over for them."""
        return False

    def frame_capacity(self, size: int, received: int) -> int:
        """Returns the memory to allocate for a large frame of which `received` bytes have arrived, or 0 to wait."""
        return size

    def admit_large_frame(self, start: memoryview, size: int) -> bool:
        """Returns whether the rest of a large frame may be read. Otherwise it pauses reading, and is called again."""
        return True

    def allocate_frame(self, capacity: int) -> Buffer:
        """Returns the memory for the large frame that is arriving. It replaces any smaller memory of that frame."""
        return self._allocate(capacity)

    def input_buffered(self, size: int, nbytes: int) -> None:
        """Called after a read of `nbytes` that did not consist of whole frames. `size` bytes have not been handled."""

    # Reading

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._large_frame is None:
            return self._shared_buffer
        return self._large_frame[self._large_frame_filled :]

    def buffer_updated(self, nbytes: int) -> None:
        if self._large_frame is not None:
            self._continue_large_frame(self._large_frame, nbytes)
            return
        data = self._shared_buffer[:nbytes]
        if had_unparsed := self._unparsed:
            data = memoryview(had_unparsed + data)
        start, end = 0, len(data)
        self._parsing = True
        try:
            while end - start >= SIZE.size and not self._pauses and not self.closed:
                (size,) = SIZE.unpack_from(data, start)
                if not 0 < size <= self.max_frame_bytes:
                    if self.switch_protocol(data[start:]):
                        return
                    raise ProtocolError(
                        f"Received a frame size of {size} bytes, but the limit is {self.max_frame_bytes}. Either a "
                        "request exceeds socket.request.max.bytes, or the peer uses another protocol."
                    )
                size += SIZE.size
                if start + size <= end:
                    start += size
                    self.frame_received(data[start - size : start], True)
                    continue
                capacity = self.frame_capacity(size, end - start) if size > SMALL_FRAME_BYTES else 0
                if capacity and self.admit_large_frame(data[start:], size):
                    self._large_frame_size = size
                    self._move_large_frame(data[start:], capacity)
                    start = end
                break
        except RayQueueError as error:
            self.frame_rejected(error)
        finally:
            self._parsing = False
            self._unparsed = data[start:].tobytes() if start < end and not self.closed else b""
        if self._large_frame is not None:
            self.input_buffered(self._large_frame_filled, nbytes)
        elif had_unparsed or start < end:
            self.input_buffered(len(self._unparsed), nbytes)

    def _move_large_frame(self, received: memoryview, capacity: int) -> None:
        self._large_frame = memoryview(self.allocate_frame(capacity)).cast("B")
        self._large_frame[: len(received)] = received
        self._large_frame_filled = len(received)

    def _continue_large_frame(self, frame: memoryview, nbytes: int) -> None:
        filled = self._large_frame_filled = self._large_frame_filled + nbytes
        if filled < self._large_frame_size:
            if filled == len(frame):
                self._move_large_frame(frame, self.frame_capacity(self._large_frame_size, filled))
            self.input_buffered(filled, nbytes)
            return
        self._large_frame = None
        try:
            if not self.closed:
                self.frame_received(frame, False)
        except RayQueueError as error:
            self.frame_rejected(error)
        self.input_buffered(0, nbytes)

    def pause_reading(self) -> None:
        """Stops handling frames until a matching call of `resume_reading`. Calls can be nested."""
        self._pauses += 1
        if self._pauses == 1 and not self.closed:
            self.transport.pause_reading()

    def resume_reading(self) -> None:
        """Undoes one call of `pause_reading`."""
        self._pauses -= 1
        if self._pauses or self.closed:
            return
        if self._unparsed and not self._parsing:
            # The caller may be in the middle of a state change, so the handlers must not run now.
            asyncio.get_running_loop().call_soon(self._handle_unparsed)
        else:
            self.transport.resume_reading()

    def _handle_unparsed(self) -> None:
        """Handles the received frames before the next read, which may find that the peer has disconnected."""
        self.buffer_updated(0)
        if not self._pauses and not self.closed:
            self.transport.resume_reading()

    # Writing

    def write(self, pieces: list[Buffer]) -> None:
        """Sends the pieces of a frame without blocking. Does nothing if the connection is closed."""
        # `writelines` would copy the pieces, or bypass flow control, depending on the Python version.
        for piece in pieces:
            if not self.closed and not self.transport.is_closing():
                self.transport.write(piece)

    def undelivered_bytes(self) -> int:
        """Returns about how many written bytes have not reached the peer's kernel. It is 0 for a closed connection."""
        if self.closed or self.transport.is_closing():
            return 0
        sock = self.transport.get_extra_info("socket")
        return self.transport.get_write_buffer_size() + (0 if sock is None else framing.unacknowledged_bytes(sock))

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        callbacks, self._drain_callbacks = self._drain_callbacks, {}
        for callback in callbacks:
            callback()

    def on_drain(self, callback: Callable[[], None]) -> None:
        """Calls `callback` once, when the connection is writable again."""
        self._drain_callbacks[callback] = None

    # Opening and closing

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        self._large_frame = None
        self._unparsed = b""
        self._drain_callbacks.clear()
        callbacks, self._close_callbacks = self._close_callbacks, []
        for callback in callbacks:
            callback()

    def on_close(self, callback: Callable[[], None]) -> None:
        """Calls `callback` once after the connection has closed, in a separate callback of the loop."""
        if self.closed:
            asyncio.get_running_loop().call_soon(callback)
        else:
            self._close_callbacks.append(callback)

    def hand_over(self, protocol: asyncio.BufferedProtocol) -> None:
        """Ends this connection, and gives its open transport to another protocol. No frame may be in flight."""
        self.transport.set_protocol(protocol)
        self.connection_lost(None)
        protocol.connection_made(self.transport)

    def close(self) -> None:
        """Closes the connection immediately and discards unsent data."""
        self.closed = True
        self.transport.abort()


class ClientConnection(FramedConnection):
    """The calling end of a connection between two cluster members. Requests may overlap and complete in any order.

    Attributes:
        address: The peer as "host:port".
        handshake: The peer's response to the handshake.
        error: The reason why the connection closed.
        on_partial_response: Called when bytes of a large response have arrived, but not yet all of them.
    """

    def __init__(self, address: str, client_id: str, allocate: Allocator) -> None:
        super().__init__(framing.MAX_FRAME_BYTES, allocate)
        self.address = address
        self.handshake: HandshakeResponse
        self.error: RayQueueError = BrokerNotAvailable(f"The connection to {address} was closed.")
        self.on_partial_response: Callable[[], None] = lambda: None
        self._client_id = client_id
        self._partial_response_at_s = 0.0
        self._next_correlation_id = 0
        self._versions: dict[Api[Any, Any], int] = {}
        self._calls: dict[int, tuple[Api[Any, Any], asyncio.Future[Any]]] = {}
        self._streams: dict[int, tuple[Api[Any, Any], Callable[[Any, list[Buffer]], None]]] = {}

    def __repr__(self) -> str:
        return f"ClientConnection({self.address})"

    async def call(
        self,
        api: Api[Request, Response],
        request: Request,
        timeout_s: float,
        buffers: Sequence[Buffer] = (),
    ) -> Response:
        """Sends a request and waits for its response.

        The timeout measures silence. It does not run while large buffers of the request are leaving, because the kernel
        then detects a silent peer. It restarts while the response, or one to an earlier request, is arriving.

        Raises:
            RequestTimeout: No response arrived in time. The request may have taken effect.
            BrokerNotAvailable: The connection closed. The request may have taken effect.
            RayQueueError: The server responded with this error.
        """
        if self.closed:
            raise type(self.error)(str(self.error))
        loop = asyncio.get_running_loop()
        correlation_id = self._new_correlation_id()
        future: asyncio.Future[Response] = loop.create_future()
        self._calls[correlation_id] = api, future
        if buffers and sum(map(len, buffers)) > SMALL_FRAME_BYTES:
            timer = loop.call_later(timeout_s / SENDING_CHECKS, self._start_timer_when_sent, correlation_id, timeout_s)
        else:
            timer = loop.call_later(timeout_s, self._expire, correlation_id, timeout_s)
        try:
            self.send(api, request, buffers, correlation_id)
            return await future
        finally:
            timer.cancel()
            self._calls.pop(correlation_id, None)
            del future  # Its exception refers to this frame, and that cycle would keep the request.

    def subscribe(
        self, api: Api[Request, Response], request: Request, on_response: Callable[[Response, list[Buffer]], None]
    ) -> int:
        """Sends the first request of a streaming RPC, and returns the correlation id for further requests.

        `on_response` receives each response and its buffers. If the server responds with an error, or `on_response`
        raises a `RayQueueError`, the connection closes with that `error`.
        """
        correlation_id = self._new_correlation_id()
        self.send(api, request, correlation_id=correlation_id)
        self._streams[correlation_id] = api, on_response
        return correlation_id

    def send(
        self, api: Api[Request, Any], request: Request, buffers: Sequence[Buffer] = (), correlation_id: int = 0
    ) -> None:
        """Sends a one-way request, or a further request of a stream. Does nothing if the connection is closed.

        Raises:
            UnsupportedVersion: The peer's release cannot handle the request.
        """
        if api is HANDSHAKE:
            self.write(framing.build_frame(framing.handshake_header(correlation_id, self._client_id), encode(request)))
        else:
            if (version := self._versions.get(api)) is None:
                version = self._versions[api] = framing.negotiate_version(api, self.handshake)
            self.write(framing.request_frame(api, version, correlation_id, request, buffers))

    def _new_correlation_id(self) -> int:
        while True:
            self._next_correlation_id = self._next_correlation_id % framing.MAX_CORRELATION_ID + 1
            if self._next_correlation_id not in self._streams:
                return self._next_correlation_id

    def _start_timer_when_sent(self, correlation_id: int, timeout_s: float) -> None:
        loop = asyncio.get_running_loop()
        interval_s = timeout_s / SENDING_CHECKS
        if correlation_id in self._calls and self.undelivered_bytes():
            loop.call_later(interval_s, self._start_timer_when_sent, correlation_id, timeout_s)
        else:
            loop.call_later(timeout_s - interval_s, self._expire, correlation_id, timeout_s)

    def _expire(self, correlation_id: int, timeout_s: float) -> None:
        if correlation_id not in self._calls:
            return  # A call cancels only its first timer.
        api, future = self._calls[correlation_id]
        loop = asyncio.get_running_loop()
        remaining_s = self._partial_response_at_s + timeout_s - loop.time()
        if remaining_s > 0 and self._is_receiving_response_up_to(correlation_id):
            loop.call_later(remaining_s, self._expire, correlation_id, timeout_s)
        elif not future.done():
            future.set_exception(RequestTimeout(f"{self.address} did not respond to {api.name} in {timeout_s:.3g} s."))

    def _is_receiving_response_up_to(self, correlation_id: int) -> bool:
        if self._large_frame is None or self._large_frame_filled < RESPONSE_HEADER_END:
            return False
        arriving_id: int = RESPONSE_HEADER.unpack_from(self._large_frame, SIZE.size)[0]
        return arriving_id <= correlation_id

    def input_buffered(self, size: int, nbytes: int) -> None:
        if self._large_frame is not None:
            self._partial_response_at_s = asyncio.get_running_loop().time()
            self.on_partial_response()

    def frame_received(self, frame: memoryview, copy: bool) -> None:
        if len(frame) < RESPONSE_HEADER_END:
            raise ProtocolError(f"{self.address} sent a frame that is too short for a response.")
        correlation_id, code = RESPONSE_HEADER.unpack_from(frame, SIZE.size)
        message, buffers = framing.split_body(frame, RESPONSE_HEADER_END, copy)
        error = from_code(code, str(message, "utf-8", "replace")) if code else None
        stream = self._streams.get(correlation_id)
        call = self._calls.get(correlation_id)
        if error is not None and (stream is not None or not correlation_id):
            raise error
        receiver = stream or call
        if receiver is None or (call is not None and call[1].done()):
            return  # The call has timed out or was cancelled.
        if call is not None and error is not None:
            call[1].set_exception(error)
            return
        try:
            response = receiver[0].decode_response(message)
        except (msgspec.DecodeError, UnicodeDecodeError) as failure:
            raise malformed(receiver[0].response, failure) from failure
        if stream is not None:
            stream[1](response, buffers)
        elif call is not None:
            call[1].set_result(response)

    def frame_rejected(self, error: RayQueueError) -> None:
        self.error = error
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and not self.closed:
            lost = BrokerNotAvailable(f"Lost the connection to {self.address}: {exc}")
            self.error = certificate_error(self.address, exc) or lost
            if not isinstance(exc, OSError):
                log.error("Failed to handle a response from %s", self.address, exc_info=exc)
        for _, future in self._calls.values():
            if not future.done():
                future.set_exception(type(self.error)(str(self.error)))
        self._streams.clear()
        super().connection_lost(exc)


def certificate_error(address: str, cause: Exception) -> AuthenticationError | None:
    """Returns the error for a connection on which one end has rejected the other's certificate, or else None.

    With TLS 1.3, the server's rejection arrives after the client has completed its handshake.
    """
    if isinstance(cause, ssl.SSLCertVerificationError):
        error = AuthenticationError(
            f"Failed to verify the certificate of {address}: {cause.verify_message.rstrip('.')}. Check ssl.ca.location "
            "and the names in the certificate."
        )
    elif isinstance(cause, ssl.SSLError) and (alert := _CERTIFICATE_ALERT.search(getattr(cause, "reason", None) or "")):
        error = AuthenticationError(
            f"{address} did not accept the client's certificate ({alert[1].lower().replace('_', ' ')}). Set "
            "ssl.certificate.location to a client certificate from the CA that the listener trusts."
        )
    else:
        return None
    error.__cause__ = cause
    return error


class Connector:
    """Opens the connections of one process to other members of its cluster.

    Args:
        token: The member token.
        cluster_id: The cluster that peers must belong to, or "" for any. It can be assigned later.
        client_id: The name of this process in the logs of its peers.
        tls: The TLS context for outgoing connections, or None for plaintext. It can be assigned later.

    Attributes:
        owner_uid: The Unix user of a cluster that admits its owner, or None. No other user's server is accepted.
    """

    def __init__(
        self, token: str, cluster_id: str = "", client_id: str = "", tls: ssl.SSLContext | None = None
    ) -> None:
        self.cluster_id = cluster_id
        self._token = token
        self._client_id = client_id
        self.tls = tls
        self.owner_uid: int | None = None

    async def connect(
        self,
        host: str,
        port: int,
        timeout_s: float,
        *,
        broker_id: int = -1,
        incarnation: str = "",
        role: str = "",
        allocate: Allocator = bytearray,
    ) -> ClientConnection:
        """Connects to a server and authenticates.

        Args:
            host: The server's host.
            port: The server's port.
            timeout_s: The limit for connecting and the handshake together, in seconds.
            broker_id: The broker or coordinator that must be listening, or -1 for any.
            incarnation: The process that must be listening, or "" for any.
            role: The kind of process that must be listening, or "" for any.
            allocate: Allocates the memory for large responses.

        Raises:
            BrokerNotAvailable: The server is unreachable, or another program or process has its port.
            RequestTimeout: The server did not respond in time.
            ClusterMismatch: Another cluster or broker listens on the port.
            AuthenticationError: The server rejected the token, or its certificate is not trusted.

        With an incarnation, the last two are also `BrokerNotAvailable`. That process has registered in this cluster, so
        a server that rejects the caller has most likely taken over its port.
        """
        request = HandshakeRequest(cluster_id=self.cluster_id, broker_id=broker_id, incarnation=incarnation)
        try:
            connection = await self._open(host, port, timeout_s, request, allocate)
        except BrokerNotAvailable, RequestTimeout:
            raise
        except RayQueueError as error:
            if not incarnation and type(error) in (AuthenticationError, ClusterMismatch):
                raise
            raise BrokerNotAvailable(
                f"Cannot use the server at {format_address(host, port)}. Another process may have that port. {error}"
            ) from error
        actual_role = connection.handshake.identity.role
        if role not in ("", actual_role):
            connection.close()
            raise BrokerNotAvailable(f"A {actual_role} has the port of the {role} at {connection.address}.")
        return connection

    async def _open(
        self, host: str, port: int, timeout_s: float, expected: HandshakeRequest, allocate: Allocator
    ) -> ClientConnection:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        address = format_address(host, port)
        connection = ClientConnection(address, self._client_id, allocate)
        connection.max_frame_bytes = framing.MAX_HANDSHAKE_RESPONSE_BYTES
        try:
            async with asyncio.timeout(timeout_s):
                await self.open_transport(connection, host, port)
        except TimeoutError:
            raise RequestTimeout(f"Failed to connect to {address} in {timeout_s:.3g} s.") from None
        except OSError as error:
            failure = BrokerNotAvailable(f"Failed to connect to {address}: {error}")
            raise certificate_error(address, error) or failure from error
        handshake = Handshake(
            self._token, expected, partial(peer_uid, connection.transport.get_extra_info("socket")), self.owner_uid
        )
        request: HandshakeRequest | None = handshake.first_request
        try:
            while request is not None:
                connection.handshake = await connection.call(HANDSHAKE, request, max(0.0, deadline - loop.time()))
                request = handshake.step(connection.handshake)
        except BaseException:
            connection.close()
            raise
        connection.max_frame_bytes = framing.MAX_FRAME_BYTES
        return connection

    async def open_transport(self, connection: ClientConnection, host: str, port: int) -> None:
        """Opens the socket. Test clusters and the simulator override this method to inject network faults."""
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(lambda: connection, host, port, ssl=self.tls)
        if (sock := transport.get_extra_info("socket")) is not None:
            framing.configure_socket(sock, detect_unacknowledged=True)
