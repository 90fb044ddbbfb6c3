"""`ServerConnection`, the server's end of a socket, with its flow control in both directions.

The connection decides when bytes are read and when a frame is handled. It does not interpret the frames. That is the
task of a `ProtocolSession`, which is a `NativeSession` or a `KafkaSession`.

All methods must be called on the process's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import select
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from rayqueue.common.network import framing
from rayqueue.common.network.addresses import format_address
from rayqueue.common.network.connection import WRITE_BUFFER_BYTES, Allocator, FramedConnection, receive_buffer
from rayqueue.common.network.framing import REQUEST_HEADER, REQUEST_HEADER_END, SIZE, SMALL_FRAME_BYTES, Buffer
from rayqueue.common.protocol.api import FIRST_NATIVE_KEY
from rayqueue.common.util.files import PipedBytes
from rayqueue.errors import AuthenticationError, BrokerNotAvailable, RayQueueError
from rayqueue.server.network.access import AccessControl, Login
from rayqueue.server.network.admission import UnauthenticatedConnections
from rayqueue.server.network.listener import Listener
from rayqueue.server.network.memory import Charges, MemoryAccount
from rayqueue.server.network.peer_identity import PeerIdentity
from rayqueue.server.network.pipe_sender import PipeSender
from rayqueue.server.network.quotas import ClientQuotaManager
from rayqueue.server.network.rejections import RejectionCounter
from rayqueue.server.network.scheduler import CpuShare, FairScheduler, Principal
from rayqueue.server.network.stream import UNAUTHENTICATED_READ_BYTES, ScheduledStream
from rayqueue.server.network.throttle import Throttle
from rayqueue.server.network.turns import DECODED_SIZE_FACTOR, Turns

log = logging.getLogger(__name__)

# The budget of a peer that has not authenticated.
MAX_HANDSHAKE_BYTES = 4096
MAX_UNAUTHENTICATED_REQUESTS = 16
# The first four bytes of an HTTP request. As a size, each exceeds the limit for the first frame of a connection.
HTTP_PREFIXES = (b"GET ", b"PUT ", b"POST", b"HEAD", b"DELE", b"OPTI", b"PATC")
MAX_FIRST_FRAME_BYTES = 1 << 30
# A rejected peer has this long to read the error.
LINGER_S = 2.0
# The memory for a client's large frame is at most this many times the size of the part that has arrived.
FRAME_GROWTH_FACTOR = 16
MAX_READ_BYTES = 1 << 20


class ProtocolSession(Protocol):
    """Interprets the frames of one connection."""

    def frame_received(self, frame: memoryview, copy: bool) -> None:
        """Handles a frame, as in `FramedConnection`. A `RayQueueError` that it raises closes the connection."""

    def is_one_way(self, frame: memoryview) -> bool:
        """Returns whether a request gets no response, like a produce request with `acks=0`."""

    def report_fatal_error(self, error: RayQueueError) -> None:
        """Reports the error that ends the connection, as far as the protocol can."""


OpenSession = Callable[["ServerConnection"], ProtocolSession]
AcceptHttp = Callable[["ServerConnection", bytes], None]


class ConnectionOwner(Protocol):
    """What the connections of a process share. `Server` describes the members."""

    scheduler: FairScheduler
    memory: MemoryAccount
    access: AccessControl
    quotas: ClientQuotaManager
    rejections: RejectionCounter
    unauthenticated: UnauthenticatedConnections
    allocate: Allocator
    max_client_frame_bytes: int
    max_in_flight: int
    open_kafka_session: OpenSession | None
    accept_http: AcceptHttp | None

    def open_native_session(self, connection: ServerConnection) -> ProtocolSession: ...

    def track(self, handler: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...

    def connection_opened(self, connection: ServerConnection) -> None: ...

    def connection_closed(self, connection: ServerConnection) -> None: ...


def allocate_lazily(size: int) -> Buffer:
    """Returns writable memory whose pages exist only once they have been written."""
    return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)


class ServerConnection(FramedConnection):
    """The server's end of a connection.

    The connection accepts only small frames and holds no buffer until the peer has authenticated. The cluster's owner
    is exempt, because the first request of its Kafka client can already be a large one.

    Args:
        server: The server that has accepted the connection.
        number: The position of this connection among those that the server has accepted.
        listener: The listener through which the peer has connected.
        share: The share of the connection from which this one takes over its socket, or None.

    Attributes:
        host: The peer's IP address.
        is_owner: Whether the peer is the superuser unless it logs in as a user.
        peer: Who the peer is.
        scheduler: The scheduler of the process.
        share: The connection's claim to its time.
        charges: The connection's part of the memory account.
        throttle: Applies the peer's quotas.
        turns: Runs the work that must wait for a quota, for memory or for the scheduler.
        max_in_flight: The number of unanswered requests at which the connection stops reading from a client.
        request_bytes: The estimated memory of the native request that is being dispatched, without its buffers.
    """

    def __init__(self, server: ConnectionOwner, number: int, listener: Listener, share: CpuShare | None = None) -> None:
        super().__init__(MAX_HANDSHAKE_BYTES, server.allocate)
        self.number = number
        self.listener = listener
        self.host = ""
        self.is_owner = False
        self.peer = PeerIdentity(server.access, self)
        self.scheduler = server.scheduler
        self.share = share or CpuShare(has_disconnected=self._has_disconnected)
        self.charges = Charges(server.memory, self)
        self.throttle = Throttle(server.quotas, self.peer, self.share)
        self.turns = Turns(self, server.track)
        self.max_in_flight = server.max_in_flight
        self.request_bytes = 0
        self._server = server
        self._in_flight = 0
        self._unauthenticated_requests = 0
        self._linger_timer: asyncio.TimerHandle | None = None
        self._pipe_sender: PipeSender | None = None  # It exists until it has sent its last byte.
        # The connection is native until a request shows that the peer uses Kafka's protocol.
        self._session = self._native_session = server.open_native_session(self)
        self._shared_buffer = self._shared_buffer[:UNAUTHENTICATED_READ_BYTES]

    def __repr__(self) -> str:
        return f"{self.peer} at {self.address}"

    @property
    def address(self) -> str:
        """The peer's IP address and port."""
        host, port, *_ = self.transport.get_extra_info("peername") or ("unknown", 0)
        return format_address(host, port)

    @property
    def is_kafka(self) -> bool:
        """Whether the peer speaks Kafka's protocol."""
        return self._session is not self._native_session

    @property
    def kind(self) -> str:
        """The protocol of a client ("native", "kafka" or "http"), or "member" for a process of the cluster."""
        if self.peer.principal is Principal.MEMBER:
            return "member"
        return "kafka" if self.is_kafka else "native"

    def _has_disconnected(self) -> bool:
        """Returns whether the peer is gone. The event loop does not report that while reading is paused."""
        if self.transport.is_closing() or (sock := self.transport.get_extra_info("socket")) is None:
            return self.transport.is_closing()
        poller = select.poll()
        poller.register(sock.fileno(), getattr(select, "POLLRDHUP", select.POLLHUP))
        return bool(poller.poll(0))

    def count_rejection(self, topic: str, error: RayQueueError) -> None:
        """Counts an error that a client receives. `topic` is "" if the error concerns no single topic."""
        if self.peer.principal is not Principal.MEMBER:  # A member that forwards a request counts the error itself.
            self._server.rejections.add(self, topic, error)

    def count_missing_topics(self, topics: list[str]) -> None:
        """Counts a client's request for the metadata of topics that do not exist."""
        if self.peer.principal is not Principal.MEMBER:
            self._server.rejections.add_missing_topics(self, topics)

    # Writing

    @property
    def can_send_pipes(self) -> bool:
        """Whether the socket takes bytes unchanged. A frame with `PipedBytes` must also wait for `writable`."""
        return not isinstance(self.transport, ScheduledStream)

    def write(self, pieces: list[Buffer]) -> None:
        if self._pipe_sender is not None or (len(pieces) > 1 and PipedBytes in map(type, pieces)):
            self._write_with_pipes(pieces)
            return
        size = 0
        for piece in pieces:
            if self.closed or self.transport.is_closing():
                return
            self.transport.write(piece)
            size += len(piece)
        is_small = self.writable and size <= SMALL_FRAME_BYTES
        if not is_small and self.peer.principal is not Principal.MEMBER and self.transport.get_write_buffer_size():
            # The transport keeps a whole piece until it has sent the last byte. With these limits, it reports that.
            self.charges.add_unsent(size)
            self.transport.set_write_buffer_limits(0, 0)

    def _write_with_pipes(self, pieces: list[Buffer]) -> None:
        if self.closed:
            return
        size = sum(map(len, pieces))
        sender = self._pipe_sender or PipeSender(self.transport)
        sender.write(pieces)
        self._pipe_sender = sender if sender.pieces else None
        if sender.pieces and self.peer.principal is not Principal.MEMBER:
            self.charges.add_unsent(size)

    def pause_writing(self) -> None:
        # Responses must not pile up for a client that sends requests but does not read.
        super().pause_writing()
        if self.peer.principal is not Principal.MEMBER:
            self.pause_reading()
            self.on_drain(self.resume_reading)

    def resume_writing(self) -> None:
        self._pipe_sender = None
        if self.peer.principal is not Principal.MEMBER:
            self.charges.all_sent()
            self.transport.set_write_buffer_limits(SMALL_FRAME_BYTES, 0)
        super().resume_writing()

    def buffered_bytes(self) -> int:
        """Returns the number of written bytes that have not been sent."""
        pieces = () if self._pipe_sender is None else self._pipe_sender.pieces
        return self.transport.get_write_buffer_size() + sum(map(len, pieces))

    # Reading

    def pause_reading(self) -> None:
        super().pause_reading()
        self.charges.is_paused = True

    def resume_reading(self) -> None:
        super().resume_reading()
        self.charges.is_paused = bool(self._pauses)

    def resume_after(self, action: Callable[[], None]) -> None:
        """Calls an action for which reading was paused, and then handles the frames that have already arrived."""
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

    def request_started(self) -> None:
        """Counts a request that is answered later. The server stops reading from a client that has too many."""
        self._in_flight += 1
        if self._in_flight == self.max_in_flight and self.peer.principal is Principal.CLIENT:
            self.pause_reading()

    def request_finished(self) -> None:
        """Undoes one call of `request_started`."""
        self._in_flight -= 1
        if self._in_flight == self.max_in_flight - 1 and self.peer.principal is Principal.CLIENT:
            self.resume_reading()

    def frame_capacity(self, size: int, received: int) -> int:
        if self.peer.principal is Principal.MEMBER:
            return size
        if received < SMALL_FRAME_BYTES:
            return 0
        while size > FRAME_GROWTH_FACTOR * received:
            size = -(-size // FRAME_GROWTH_FACTOR)
        return size

    def admit_large_frame(self, start: memoryview, size: int) -> bool:
        return self.turns.admit_large_frame(start, size, self._session.is_one_way)

    def allocate_frame(self, capacity: int) -> Buffer:
        if self.peer.principal is Principal.MEMBER or self.charges.reserve_frame(capacity):
            return super().allocate_frame(capacity)
        return allocate_lazily(capacity)

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._large_frame is None:
            return self._shared_buffer
        filled = self._large_frame_filled
        size = MAX_READ_BYTES if self.charges.may_use(filled) else SMALL_FRAME_BYTES
        return self._large_frame[filled : filled + size]

    def input_buffered(self, size: int, nbytes: int) -> None:
        if self.peer.principal is Principal.MEMBER:
            return
        self.turns.pay_for_read(nbytes)
        if self.closed:
            self.turns.limit_discarding()
            return
        self.turns.set_buffered(size)
        if self._large_frame is None:
            self.charges.release_frame()
        if nbytes and not self._pauses:
            self.turns.limit_reading(nbytes, 0 if self._large_frame is None else self._large_frame_size)

    # Frames

    def switch_protocol(self, data: memoryview) -> bool:
        accept = self._server.accept_http
        is_new = self.peer.principal is Principal.NONE and not self._unauthenticated_requests
        if accept is None or not is_new or data[: SIZE.size] not in HTTP_PREFIXES:
            return False
        accept(self, data.tobytes())
        return True

    def frame_received(self, frame: memoryview, copy: bool, is_admitted: bool = False) -> None:
        """Passes a frame to the session, now or in a later turn. `is_admitted` means that it has already waited."""
        principal = self.peer.principal
        if principal is Principal.MEMBER:
            self._session.frame_received(frame, copy)
            return
        # This is `FairScheduler.run`, without the cost of further calls on the record path.
        scheduler = self.scheduler
        memory = self._server.memory
        throttle = self.throttle
        if not is_admitted and (
            scheduler.remaining_s <= 0
            or (throttle.quotas is not None and throttle.frame_delay_s(frame))
            or (memory.requests_are_full and not self.charges.may_use(len(frame) * DECODED_SIZE_FACTOR))
        ):
            self.turns.postpone_frame(frame, copy, self._session.is_one_way)
            return
        if principal is Principal.NONE:
            self._inspect_unauthenticated(frame)
        started_s = scheduler.clock()
        try:
            self._session.frame_received(frame, copy)
        finally:
            elapsed_s = scheduler.clock() - started_s
            scheduler.remaining_s -= elapsed_s
            self.share.used_s += elapsed_s
            if throttle.quotas is not None:
                throttle.record_request_time()
            if memory.finishing:
                self.charges.request_dispatched()

    def _inspect_unauthenticated(self, frame: memoryview) -> None:
        """Counts a request against the peer's budget, and opens a session if its first request is one of Kafka's."""
        self._unauthenticated_requests += 1
        if self._unauthenticated_requests > MAX_UNAUTHENTICATED_REQUESTS:
            raise AuthenticationError(f"The peer sent {MAX_UNAUTHENTICATED_REQUESTS} requests without authenticating.")
        open_session = self._server.open_kafka_session
        if not self.is_kafka and open_session is not None and len(frame) >= REQUEST_HEADER_END:
            key, _, _, _ = REQUEST_HEADER.unpack_from(frame, SIZE.size)
            if key < FIRST_NATIVE_KEY:
                self._session = open_session(self)

    def frame_rejected(self, error: RayQueueError) -> None:
        if self.closed:
            return
        level = logging.DEBUG if self.peer.principal is Principal.NONE else logging.INFO
        log.log(level, "Closed the connection of %r: %s", self, error)
        self._session.report_fatal_error(error)
        self.linger()

    # Opening and closing

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.host, *_ = self.transport.get_extra_info("peername") or ("",)
        self.transport.set_write_buffer_limits(SMALL_FRAME_BYTES, 0)
        self._server.connection_opened(self)
        try:
            self.is_owner = self._server.access.is_owner(self.listener, transport)
        except BrokerNotAvailable as error:  # A client retries after a disconnection, but not after a failed login.
            log.debug("Closed the connection of %r: %s", self, error)
            self.close()
        if self.is_owner:
            self.max_frame_bytes = min(self._server.max_client_frame_bytes, MAX_FIRST_FRAME_BYTES)
            self._shared_buffer = receive_buffer()

    def certificate_login(self) -> Login | None:
        """Returns the user that the peer's TLS certificate names, or None."""
        return self._server.access.log_in_with_certificate(self.transport.get_extra_info("peercert"))

    def authenticated(self, login: Login) -> None:
        """Gives the connection an identity, and lifts the limits of an unauthenticated connection.

        Raises:
            AuthenticationError: The user no longer exists.
        """
        self.peer.log_in(login)
        self._server.unauthenticated.remove(self.close)
        self.share.principal = login.principal
        self.charges.set_user(self.peer.user)
        self.throttle.update()
        self._shared_buffer = receive_buffer()
        self.max_frame_bytes = self._server.max_client_frame_bytes
        if login.principal is Principal.MEMBER:
            self.max_frame_bytes = framing.MAX_FRAME_BYTES
            self.transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
            self.turns.set_buffered(0)
            self.charges.close()
        if (sock := self.transport.get_extra_info("socket")) is not None:
            framing.configure_socket(sock)

    def set_client_id(self, client_id: str) -> None:
        """Sets the name that the peer gave. It selects the connection's quotas."""
        if client_id != self.peer.client_id:
            self.peer.client_id = client_id
            self.throttle.update()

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
        if self._pipe_sender is not None:
            self._pipe_sender.clear()
        self.charges.close()
        self.throttle.refund()
        self._session = self._native_session  # This frees the responses that a Kafka session has not sent.
