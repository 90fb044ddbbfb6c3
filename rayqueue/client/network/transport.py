"""The socket of a client's connection, with optional TLS. A driver waits for the socket's events."""

from __future__ import annotations

import errno
import os
import selectors
import socket
import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, Protocol

from rayqueue.client.network.client import Channel, NetworkClient, NodeConnection
from rayqueue.client.network.scheduler import Future, TaskScheduler
from rayqueue.common.network import framing
from rayqueue.common.network.connection import certificate_error
from rayqueue.common.network.framing import Buffer
from rayqueue.common.network.socket_owner import peer_uid
from rayqueue.common.util.forks import delays_forks
from rayqueue.errors import BrokerNotAvailable, RayQueueError

MAX_PIECES_PER_SEND = 512  # The kernel's limit is 1,024.
# A TLS socket reports nothing as sent until it has sent all of its argument, which would hide a slow link's progress.
MAX_TLS_SEND_BYTES = 64 << 10
MAX_READS_PER_EVENT = 64
NO_SIGNAL = int(getattr(socket, "MSG_NOSIGNAL", 0))
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class SocketDriver(Protocol):
    """What a transport needs from its driver. `drivers.Driver` documents the members."""

    scheduler: TaskScheduler
    network: NetworkClient
    transports: set[SocketTransport]

    def add(self, transport: SocketTransport) -> None: ...
    def watch(self, transport: SocketTransport, events: int) -> None: ...
    def add_foreground(self, transport: SocketTransport) -> bool: ...
    def remove_foreground(self, transport: SocketTransport) -> None: ...
    def run_blocking[T](self, function: Callable[[], T]) -> Future[T]: ...
    async def tls_context(self) -> ssl.SSLContext | None: ...


class SocketTransport:
    """A non-blocking TCP socket with optional TLS. It implements `network.Transport`.

    `read` and `write` may run on the caller's thread, so they leave all other work to the scheduler.

    Attributes:
        sock: The current socket, or None before connecting and after closing.
        in_foreground: Whether the caller's thread reads the socket.
    """

    def __init__(self, driver: SocketDriver, connection: NodeConnection) -> None:
        self.sock: socket.socket | None = None
        self.written_bytes = 0
        self.unsent_bytes = 0
        self.in_foreground = False
        self._delivered_bytes = 0
        self._driver = driver
        self._connection = connection
        self._tls = False
        self._open = False
        self._unsent: deque[Buffer] = deque()
        self._socket_ready: Future[None] = Future()
        driver.add(self)
        self._connecting = driver.scheduler.spawn(self._connect())

    # Connecting

    async def _connect(self) -> None:
        connection = self._connection
        try:
            context = await self._driver.tls_context()
            await self._connect_socket()
            if context is not None:
                await self._start_tls(context)
        except RayQueueError as error:
            self._fail(error)
        except (OSError, UnicodeError) as error:
            if self._tls:
                hint = "Check that the cluster uses TLS, or omit security.protocol."
                failure = BrokerNotAvailable(f"Failed to connect to {connection.address}: {error}. {hint}")
                self._fail(certificate_error(connection.address, error) or failure)
            else:
                self._fail(self._driver.network.reachability.failed(connection.endpoint, str(error)))
        else:
            self._open = True
            self._flush()

    async def _connect_socket(self) -> None:
        """Tries each address of the host until one accepts the connection."""
        endpoint = self._connection.endpoint
        resolve = partial(_resolve_address, endpoint.host, endpoint.port)
        try:
            addresses = resolve(flags=socket.AI_NUMERICHOST)
        except socket.gaierror:
            addresses = await self._driver.run_blocking(resolve)
        code = errno.EADDRNOTAVAIL
        for family, kind, protocol, _, address in addresses:
            self._close_socket()
            try:
                self.sock = sock = socket.socket(family, kind, protocol)
            except OSError as error:  # For example, the name has an IPv6 address, and the kernel lacks IPv6.
                code = error.errno or code
                continue
            sock.setblocking(False)
            code = sock.connect_ex(address)
            if code in (errno.EINPROGRESS, errno.EWOULDBLOCK):
                await self._until_ready(selectors.EVENT_WRITE)
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if not code:
                # A healthy leader may stop reading produce requests, so their unacknowledged bytes prove nothing.
                framing.configure_socket(sock, detect_unacknowledged=self._connection.channel is not Channel.PRODUCE)
                return
        raise OSError(code, os.strerror(code))

    @delays_forks  # OpenSSL has global locks.
    async def _start_tls(self, context: ssl.SSLContext) -> None:
        assert self.sock is not None
        self._driver.watch(self, 0)
        host = self._connection.endpoint.host
        self.sock = sock = context.wrap_socket(self.sock, server_hostname=host, do_handshake_on_connect=False)
        self._tls = True
        while True:
            try:
                return sock.do_handshake()
            except ssl.SSLWantReadError:
                await self._until_ready(selectors.EVENT_READ)
            except ssl.SSLWantWriteError:
                await self._until_ready(selectors.EVENT_WRITE)

    async def _until_ready(self, events: int) -> None:
        self._socket_ready = Future()
        self._driver.watch(self, events)
        await self._socket_ready

    # Reading and writing

    def handle_events(self, events: int) -> None:
        """Handles the `selectors` events of the socket."""
        if not self._open:
            self._driver.watch(self, 0)
            self._socket_ready.set_result(None)
            return
        if events & selectors.EVENT_WRITE:
            self._flush()
        if events & selectors.EVENT_READ:
            self.read()

    def read(self) -> None:
        connection = self._connection
        sock = self.sock
        reads = 0
        try:
            while self._open:
                buffer = connection.receive_buffer
                count = sock.recv_into(buffer)  # type: ignore[union-attr]
                if not count:
                    raise BrokerNotAvailable(f"{connection.address} closed the connection.")
                drained = count < min(len(buffer), framing.SMALL_FRAME_BYTES)  # More follows a large read.
                connection.bytes_received(count)
                reads += 1
                if self._tls:
                    # TLS returns one record for each call, and the selector does not report decrypted bytes.
                    if reads >= 4 * MAX_READS_PER_EVENT and not sock.pending():  # type: ignore[union-attr]
                        return
                elif drained or reads >= MAX_READS_PER_EVENT:
                    return
        except _WOULD_BLOCK:
            return
        except RayQueueError as error:
            self._fail(error)
        except OSError as error:
            if error.errno is None:
                raise  # A signal handler raised this exception, for example a `TimeoutError`.
            self._lost(error)

    def write(self, pieces: list[Buffer]) -> None:
        was_idle = not self._unsent
        self._unsent.extend(pieces)
        size = sum(map(len, pieces))
        self.written_bytes += size
        self.unsent_bytes += size
        if was_idle and self._open:
            self._send()
            if self._unsent:
                self._driver.scheduler.call_soon(self._flush)

    def delivered_bytes(self) -> int:
        if self._open:
            # With TLS, the kernel counts a few bytes more than were written, so the difference can decrease.
            undelivered = self.unsent_bytes + framing.unacknowledged_bytes(self.sock)
            self._delivered_bytes = max(self._delivered_bytes, self.written_bytes - undelivered)
        return self._delivered_bytes

    def peer_uid(self) -> int | None:
        return peer_uid(self.sock)

    def _send(self) -> None:
        sock = self.sock
        unsent = self._unsent
        assert sock is not None
        try:
            while unsent:
                if self._tls:
                    sent = sock.send(memoryview(unsent[0])[:MAX_TLS_SEND_BYTES])
                elif len(unsent) == 1:
                    sent = sock.send(unsent[0], NO_SIGNAL)
                else:
                    sent = sock.sendmsg(list(islice(unsent, MAX_PIECES_PER_SEND)), (), NO_SIGNAL)
                self.unsent_bytes -= sent
                while unsent and sent >= len(unsent[0]):
                    sent -= len(unsent.popleft())
                if sent:
                    unsent[0] = memoryview(unsent[0])[sent:]
        except _WOULD_BLOCK:
            return
        except OSError as error:
            if error.errno is None:
                raise  # A signal handler raised this exception.
            self._lost(error)

    def _flush(self) -> None:
        """Sends what the socket accepts, and watches the socket for the rest."""
        if self._open:
            self._send()
        if self._open:
            reading = 0 if self.in_foreground else selectors.EVENT_READ
            self._driver.watch(self, reading | (selectors.EVENT_WRITE if self._unsent else 0))

    def read_in_foreground(self) -> None:
        self.in_foreground = self._driver.add_foreground(self)
        self._flush()

    def read_in_background(self) -> None:
        if self.in_foreground:
            self.in_foreground = False
            self._driver.remove_foreground(self)
            self._flush()

    # Closing

    def _lost(self, error: OSError) -> None:
        address = self._connection.address
        self._fail(
            certificate_error(address, error) or BrokerNotAvailable(f"Lost the connection to {address}: {error}")
        )

    def _fail(self, error: RayQueueError) -> None:
        if self._open and not self._tls and not self._connection.opened.done:
            # A TLS server closes the connection or sends an alert when it receives a plaintext handshake.
            error = type(error)(f"{str(error).rstrip('.')}. If the cluster uses TLS, set security.protocol=SSL.")
        self._driver.scheduler.call_soon(partial(self._connection.close, error))
        self._open = False

    def close(self) -> None:
        self._open = False
        self._unsent.clear()
        self.unsent_bytes = 0
        self._connecting.cancel()
        self.read_in_background()
        self._driver.transports.discard(self)
        self._close_socket()

    def _close_socket(self) -> None:
        if self.sock is not None:
            self._driver.watch(self, 0)
            self.sock.close()
            self.sock = None


@delays_forks  # The resolver of the C library has global locks.
def _resolve_address(host: str, port: int, flags: int = 0) -> list[Any]:
    return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
