"""Blocking connections, which the producer, the consumer and the admin client use from their own threads."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
import weakref
from collections.abc import Sequence
from typing import Any, NoReturn

import pyarrow as pa

from rayqueue.errors import BrokerNotAvailable, ProtocolError, RequestTimeout, from_code
from rayqueue.net import framing
from rayqueue.net.addresses import format_address
from rayqueue.net.framing import (
    NO_CLIENT_ID,
    REQUEST_HEADER,
    RESPONSE_HEADER,
    RESPONSE_HEADER_END,
    SIZE,
    SMALL_FRAME_BYTES,
)
from rayqueue.protocol.api import Api, HandshakeRequest, HandshakeResponse, Request, Response, decode, encode

# A healthy server responds to the handshake immediately, so a call does not spend its whole timeout on it.
HANDSHAKE_TIMEOUT_S = 2.0
MAX_HANDSHAKE_BYTES = 64 * 1024
MAX_PIECES_PER_SEND = 512  # The kernel's limit is 1,024.

_NO_SIGNAL = int(getattr(socket, "MSG_NOSIGNAL", 0))
_DONT_WAIT = int(socket.MSG_DONTWAIT)

# The encoded message of a response, and its buffers.
Received = tuple[bytes, list[pa.Buffer]]


class BlockingConnection:
    """A client's connection to one server. One thread may send while another receives, and any thread may close it.

    The caller must expect responses in the order of its requests, because correlation ids are not matched.

    Attributes:
        handshake: The server's response to the handshake.
    """

    def __init__(self, sock: socket.socket, address: str) -> None:
        self.handshake: HandshakeResponse
        self._socket = sock
        self._address = address
        self._max_frame_bytes = MAX_HANDSHAKE_BYTES
        self._correlation_id = 0
        self._buffer = memoryview(bytearray(SMALL_FRAME_BYTES))
        self._start = self._end = 0  # The part of the buffer that has been received but not returned.
        self._large_frame: memoryview | None = None
        self._large_frame_filled = 0
        self._lock = threading.Lock()
        self._receiving = False
        self._closed = False
        # A client that is never closed releases its socket without a ResourceWarning, but not before exit handlers.
        self._close_socket = weakref.finalize(self, sock.close)
        self._close_socket.atexit = False

    def __repr__(self) -> str:
        return f"BlockingConnection({self._address})"

    def fileno(self) -> int:
        """Returns the file descriptor for `select`, or -1 if the connection is closed."""
        return self._socket.fileno()

    @property
    def is_local(self) -> bool:
        """Whether both ends have the same address, which suggests that the server runs on this host."""
        try:
            return bool(self._socket.getsockname()[0] == self._socket.getpeername()[0])
        except OSError:
            return False

    @property
    def buffered(self) -> bool:
        """Whether bytes have been received but not returned. `select` does not report those."""
        return self._end > self._start or self._large_frame is not None

    def authenticate(self, request: HandshakeRequest, client_id: str, timeout_s: float) -> None:
        """Performs the handshake."""
        self._send_frame(framing.build_frame(framing.handshake_header(0, client_id), encode(request)))
        self.handshake = decode(self.receive_within(timeout_s), HandshakeResponse)
        self._max_frame_bytes = framing.MAX_FRAME_BYTES

    def call(self, api: Api[Request, Response], request: Request, timeout_s: float) -> Response:
        """Sends a request and waits for its response. After a timeout, the caller must close the connection."""
        framing.check_version(api, self.handshake)
        self.send(api, request)
        return decode(self.receive_within(timeout_s), api.response)

    def send(self, api: Api[Request, Any], request: Request, buffers: Sequence[pa.Buffer] = ()) -> None:
        """Sends a request, and blocks while the server does not read.

        Raises:
            BrokerNotAvailable: The connection is broken or closed.
        """
        self._correlation_id = self._correlation_id % framing.MAX_CORRELATION_ID + 1
        header = REQUEST_HEADER.pack(api.key, api.version, self._correlation_id, NO_CLIENT_ID)
        self._send_frame(framing.build_frame(header, encode(request), buffers))

    def _send_frame(self, pieces: list[framing.Buffer]) -> None:
        try:
            while pieces:
                sent = self._socket.sendmsg(pieces[:MAX_PIECES_PER_SEND], (), _NO_SIGNAL)
                complete = 0
                while complete < len(pieces) and sent >= len(pieces[complete]):
                    sent -= len(pieces[complete])
                    complete += 1
                del pieces[:complete]
                if sent:
                    pieces[0] = memoryview(pieces[0])[sent:]
        except OSError as error:
            self._raise(error)

    def receive(self) -> Received:
        """Waits for the next response.

        Raises:
            BrokerNotAvailable: The connection is broken or closed.
            RayQueueError: The server responded with this error.
        """
        with self._lock:
            self._check_open()
            self._receiving = True
        try:
            while (received := self._parse()) is None:
                self._fill(0)
            return received
        except OSError as error:
            self._raise(error)
        finally:
            with self._lock:
                self._receiving = False
                if self._closed:
                    self._close_socket()

    def receive_within(self, timeout_s: float) -> bytes:
        """Returns the message of the next response. Raises as `receive` does, or `RequestTimeout`."""
        deadline = time.monotonic() + timeout_s
        try:
            try:
                while (received := self._parse()) is None:
                    self._socket.settimeout(max(0.0001, deadline - time.monotonic()))
                    self._fill(0)
            finally:
                self._socket.settimeout(None)
        except OSError as error:
            self._raise(error)
        return received[0]

    def receive_nowait(self) -> Received | None:
        """Returns the next response if it has arrived. Raises as `receive` does."""
        self._check_open()
        try:
            received = self._parse() if self._end or self._large_frame is not None else None
            while received is None:
                self._fill(_DONT_WAIT)
                received = self._parse()
        except BlockingIOError:
            return None
        except OSError as error:
            self._raise(error)
        return received

    def _fill(self, flags: int) -> None:
        if self._large_frame is not None:
            count = self._socket.recv_into(self._large_frame[self._large_frame_filled :], 0, flags)
            self._large_frame_filled += count
        else:
            count = self._socket.recv_into(self._buffer[self._end :], 0, flags)
            self._end += count
        if not count:
            raise BrokerNotAvailable(f"{self._address} closed the connection.")

    def _parse(self) -> Received | None:
        """Returns the next response if it is complete. Otherwise makes room for the rest of it."""
        frame = self._large_frame
        if frame is not None:
            if self._large_frame_filled < len(frame):
                return None
            self._large_frame = None
            return self._unpack(frame, copy=False)
        start, available = self._start, self._end - self._start
        if available >= SIZE.size:
            (size,) = SIZE.unpack_from(self._buffer, start)
            if not RESPONSE_HEADER.size <= size <= self._max_frame_bytes:
                raise ProtocolError(
                    f"{self._address} is not a rayqueue server of this version. Run `rayqueue status` to see the "
                    "cluster's address, which differs from Ray's."
                )
            size += SIZE.size
            if size <= available:
                self._start, self._end = (0, 0) if size == available else (start + size, self._end)
                return self._unpack(self._buffer[start : start + size], copy=True)
            if size > len(self._buffer):
                self._large_frame = memoryview(pa.allocate_buffer(size)).cast("B")
                self._large_frame[:available] = self._buffer[start : self._end]
                self._large_frame_filled, self._start, self._end = available, 0, 0
                return None
        if start:
            self._buffer[:available] = self._buffer[start : self._end]
            self._start, self._end = 0, available
        return None

    def _unpack(self, frame: memoryview, copy: bool) -> Received:
        _, code = RESPONSE_HEADER.unpack_from(frame, SIZE.size)
        message, buffers = framing.split_body(frame, RESPONSE_HEADER_END, copy)
        if code:
            raise from_code(code, str(message, "utf-8", "replace"))
        return message.tobytes(), list(map(pa.py_buffer, buffers))

    def abort(self) -> None:
        """Breaks the connection from any thread. Its user gets an error and must still close it."""
        with contextlib.suppress(OSError):  # The connection has already ended.
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Closes the connection. A `receive` in another thread raises `BrokerNotAvailable`."""
        with self._lock:
            if not self._closed:
                self._closed = True
                self.abort()
                if not self._receiving:
                    self._close_socket()

    def _check_open(self) -> None:
        if self._closed:
            raise BrokerNotAvailable(f"The connection to {self._address} is closed.")

    def _raise(self, error: OSError) -> NoReturn:
        if isinstance(error, TimeoutError):
            raise RequestTimeout(f"{self._address} did not respond in time.") from error
        raise BrokerNotAvailable(f"Lost the connection to {self._address}: {error}") from error


class BlockingClient:
    """Opens connections to one server. It holds no connection itself, and is thread-safe."""

    def __init__(self, host: str, port: int, token: str | None = None, connect_timeout_s: float = 5.0) -> None:
        self.host = host
        self.port = port
        self.address = format_address(host, port)
        self._token = token or ""
        self._connect_timeout_s = connect_timeout_s

    def __repr__(self) -> str:
        return f"BlockingClient({self.address})"

    def connect(
        self,
        timeout_s: float,
        *,
        cluster_id: str = "",
        broker_id: int = -1,
        incarnation: str = "",
        client_id: str = "",
        small_requests: bool = True,
    ) -> BlockingConnection:
        """Connects and authenticates.

        Args:
            timeout_s: The limit for connecting and the handshake together, in seconds.
            cluster_id: The cluster that must be listening, or "" for any.
            broker_id: The broker that must be listening, or -1 for any.
            incarnation: The process that must be listening, or "" for any.
            client_id: The name of this client in the server's log.
            small_requests: Whether the requests are so small that a healthy server's kernel always accepts them.

        Raises:
            BrokerNotAvailable: The server is unreachable.
            RequestTimeout: The server did not respond in time.
            RayQueueError: The server rejected the handshake with this error.
        """
        deadline = time.monotonic() + timeout_s
        try:
            sock = socket.create_connection((self.host, self.port), min(timeout_s, self._connect_timeout_s))
        except OSError as error:
            raise BrokerNotAvailable(f"Failed to connect to {self.address}: {error}") from error
        connection = BlockingConnection(sock, self.address)
        try:
            sock.settimeout(None)
            framing.configure_socket(sock, detect_unacknowledged=small_requests)
            request = HandshakeRequest(self._token, cluster_id, broker_id, incarnation)
            connection.authenticate(request, client_id, max(0.01, deadline - time.monotonic()))
        except BaseException:
            connection.close()
            raise
        return connection

    def call(self, api: Api[Request, Response], request: Request, timeout_s: float) -> Response:
        """Sends one request on a new connection and waits for its response.

        Raises:
            BrokerNotAvailable: The server is unreachable or does not respond to the handshake.
            RequestTimeout: No response arrived in time.
            RayQueueError: The server responded with this error.
        """
        deadline = time.monotonic() + timeout_s
        try:
            connection = self.connect(min(timeout_s, HANDSHAKE_TIMEOUT_S))
        except RequestTimeout as error:
            if timeout_s <= HANDSHAKE_TIMEOUT_S:
                raise
            raise BrokerNotAvailable(f"{self.address} did not respond to the handshake.") from error
        try:
            return connection.call(api, request, max(0.01, deadline - time.monotonic()))
        finally:
            connection.close()
