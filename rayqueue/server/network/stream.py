"""A layer between an accepted socket and its protocol, which processes the peer's bytes in steps of the scheduler.

The event loop's own TLS runs every handshake as soon as its bytes arrive, and hides the connection until the handshake
is complete. `TlsStream` replaces it on the server's side.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
from typing import Any, cast

from rayqueue.common.network.connection import receive_buffer
from rayqueue.common.network.framing import SMALL_FRAME_BYTES, Buffer
from rayqueue.server.network.scheduler import CpuShare, FairScheduler, Principal

log = logging.getLogger(__name__)

UNAUTHENTICATED_READ_BYTES = 4096
MAX_TLS_HANDSHAKE_BYTES = 32 * 1024


class ScheduledStream(asyncio.BufferedProtocol, asyncio.Transport):
    """Is the protocol of a socket, and the transport of another protocol.

    Args:
        protocol: The protocol that receives the bytes.
        scheduler: The scheduler of the process.
        share: The share of the connection.
    """

    def __init__(self, protocol: asyncio.BufferedProtocol, scheduler: FairScheduler, share: CpuShare) -> None:
        asyncio.Transport.__init__(self)
        self.socket_transport: asyncio.Transport
        self.incoming = ssl.MemoryBIO()
        self._protocol = protocol
        self._scheduler = scheduler
        self._share = share
        self._buffer = receive_buffer()
        self._pause_reasons: set[str] = set()
        self._waits_for_turn = False

    def read_into(self, buffer: memoryview) -> int:
        """Moves bytes from `incoming` to the buffer, and returns their number."""
        data = self.incoming.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    # The protocol of the socket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.socket_transport = cast(asyncio.Transport, transport)
        self._protocol.connection_made(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[:UNAUTHENTICATED_READ_BYTES] if self._share.principal is Principal.NONE else self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.incoming.write(self._buffer[:nbytes])
        if self._share.principal is Principal.MEMBER:
            self._deliver()
        elif self._scheduler.remaining_s > 0:
            self._scheduler.run(self._share, self._deliver)
        else:
            self._wait_for_turn()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def _wait_for_turn(self) -> None:
        if not self._waits_for_turn and not self.is_closing():
            self._waits_for_turn = True
            self.socket_transport.pause_reading()
            self._scheduler.submit(self._share, self._take_turn)

    def _take_turn(self) -> None:
        self._waits_for_turn = False
        self._deliver()
        if not self._pause_reasons and not self._waits_for_turn and not self.is_closing():
            self.socket_transport.resume_reading()

    def _deliver(self) -> None:
        try:
            while not self._pause_reasons and not self.is_closing():
                protocol = self._protocol  # The previous bytes may have replaced it.
                if not (size := self.read_into(cast(memoryview, protocol.get_buffer(-1)))):
                    return
                protocol.buffer_updated(size)
        except ssl.SSLError as error:
            log.debug("Closed the TLS connection of %s: %s", self.get_extra_info("peername"), error)
            self.close()
        except Exception:  # The event loop treats an exception of a protocol in the same way.
            log.exception("Failed to handle the data of %s", self.get_extra_info("peername"))
            self.abort()

    # The transport of the protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.BufferedProtocol, protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self.socket_transport.get_extra_info(name, default)

    def pause_reading(self, reason: str = "protocol") -> None:
        """Stops reading until `resume_reading` has been called with each reason for which the stream was paused."""
        self._pause_reasons.add(reason)
        self.socket_transport.pause_reading()

    def resume_reading(self, reason: str = "protocol") -> None:
        was_last_reason = self._pause_reasons == {reason}
        self._pause_reasons.discard(reason)
        if was_last_reason:
            self._wait_for_turn()  # Bytes may be left in `incoming`.

    def write(self, data: Buffer) -> None:
        self.socket_transport.write(data)

    def get_write_buffer_size(self) -> int:
        return self.socket_transport.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.socket_transport.set_write_buffer_limits(high, low)

    def is_closing(self) -> bool:
        return self.socket_transport.is_closing()

    def close(self) -> None:
        self.socket_transport.close()

    def abort(self) -> None:
        self.socket_transport.abort()


class TlsStream(ScheduledStream):
    """A stream that is the server's end of a TLS connection. The protocol must not write before it has received bytes.

    Args:
        context: The server's TLS context.
    """

    def __init__(
        self, protocol: asyncio.BufferedProtocol, scheduler: FairScheduler, share: CpuShare, context: ssl.SSLContext
    ) -> None:
        super().__init__(protocol, scheduler, share)
        self._context = context
        self._outgoing = ssl.MemoryBIO()
        self._session: ssl.SSLObject | None = None  # An idle connection does not pay for it.
        self._handshake_bytes = 0
        self._is_established = False
        self._is_drained = True  # Whether the session needs more input. Asking it costs an exception.

    def read_into(self, buffer: memoryview) -> int:
        if self._is_drained and not self.incoming.pending:
            return 0
        if self._session is None:
            self._session = self._context.wrap_bio(self.incoming, self._outgoing, server_side=True)
        size = 0
        self._is_drained = False
        try:
            if not self._is_established:
                self._continue_handshake(self._session)
            while size < len(buffer):
                # With a buffer, `read` returns the number of bytes. It is 0 after the peer has ended the session.
                if not (count := cast(int, self._session.read(len(buffer) - size, buffer[size:]))):  # type: ignore[arg-type]
                    if not size:
                        self.close()
                    break
                size += count
        except ssl.SSLWantReadError:
            self._is_drained = True
        finally:
            self._flush()
        return size

    def _continue_handshake(self, session: ssl.SSLObject) -> None:
        self._handshake_bytes += self.incoming.pending
        if self._handshake_bytes > MAX_TLS_HANDSHAKE_BYTES:
            raise ssl.SSLError(f"The handshake has more than {MAX_TLS_HANDSHAKE_BYTES} bytes.")
        session.do_handshake()
        self._is_established = True

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "peercert":  # It has been verified. It is None if the peer has not presented a certificate.
            return self._session.getpeercert() if self._session is not None and self._is_established else default
        return self._context if name == "sslcontext" else super().get_extra_info(name, default)

    def write(self, data: Buffer) -> None:
        if self._session is None or self.is_closing():
            return
        view = memoryview(data).cast("B")
        # The buffer of `_outgoing` never shrinks, so a large response passes through it in pieces.
        for start in range(0, len(view), SMALL_FRAME_BYTES):
            self._session.write(view[start : start + SMALL_FRAME_BYTES])
            self._flush()

    def close(self) -> None:
        if self._session is not None and self._is_established:
            with contextlib.suppress(ssl.SSLError):  # The alert is sent, and the peer's reply is not needed.
                self._session.unwrap()
            self._flush()
        super().close()

    def _flush(self) -> None:
        if (data := self._outgoing.read()) and not self.is_closing():
            self.socket_transport.write(data)
