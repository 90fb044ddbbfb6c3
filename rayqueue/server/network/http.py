"""HTTP/1.1 on the listeners of a server, for an API with small JSON bodies.

The first four bytes of an HTTP request are not the size of a valid frame, so a `ServerConnection` recognizes them and
hands its socket over. An `HttpConnection` is then a client's connection like any other. It takes turns, is charged for
its memory, follows quotas, and ends when its user loses a permission. It handles one request at a time.
"""

# Decision: h11 parses the requests here, although the console uses aiohttp.
# Reason: aiohttp would add 11 MiB to each broker that serves schemas, and its import takes 0.14 s. Its server would
#   also need a second implementation of the quotas and the logins.

from __future__ import annotations

import asyncio
import base64
import binascii
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import Any, NamedTuple

import h11
import msgspec

from rayqueue.common.network.framing import SMALL_FRAME_BYTES
from rayqueue.common.protocol.api import MAX_MESSAGE_BYTES
from rayqueue.common.security.sasl import PLAIN
from rayqueue.errors import AuthenticationError, RayQueueError
from rayqueue.server.network.access import SUPERUSER, Login, is_same_secret
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.server import Server
from rayqueue.server.network.throttle import QUOTA_CHECK_INTERVAL_S
from rayqueue.server.network.web_origins import FORWARDING_HEADERS

log = logging.getLogger(__name__)

MAX_HEAD_BYTES = 16 << 10
MAX_BODY_BYTES = MAX_MESSAGE_BYTES
# The parser needs about the same time for each chunk, whatever its size.
MAX_CHUNKS = 4096
# A body is held as bytes, as decoded text, and in the message that passes it on.
BODY_MEMORY_FACTOR = 4
# A reverse proxy can send the requests of many users on one connection. Each login leaves a little state behind.
MAX_LOGINS = 100
CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
# Native and Kafka APIs have keys from 0 on, so only the quota for request time applies to this one.
_API_KEY = -1


class HttpRequest(NamedTuple):
    """An authenticated request. `target` is its path with the query, which are not decoded."""

    connection: ServerConnection
    method: str
    target: str
    body: bytes


class HttpResponse(NamedTuple):
    """A status, and a body that is JSON."""

    status: int
    body: bytes


class _Evidence(NamedTuple):
    """The `Authorization` header of a request, and whether the cluster's owner has sent the request itself."""

    credentials: bytes
    is_owner: bool


class HttpError(Exception):
    """Ends a request with an error. Confluent's `error_code` is the status unless it is given."""

    def __init__(self, status: int, message: str, error_code: int | None = None) -> None:
        super().__init__(message)
        self.response = HttpResponse(
            status, msgspec.json.encode({"error_code": error_code or status, "message": message})
        )


HttpHandler = Callable[[HttpRequest], Awaitable[HttpResponse]]


class HttpConnection(ServerConnection):
    """The connection of an HTTP client.

    Args:
        server: The server.
        accepted: The connection that has received the first bytes, and hands its transport over.
        handler: Returns the response to a request. It must not raise an exception, and must wait for memory
            before it builds a large response.
        find_host_problem: Returns the reason to reject a `Host` header, or None.
    """

    def __init__(
        self,
        server: Server,
        accepted: ServerConnection,
        handler: HttpHandler,
        find_host_problem: Callable[[str], str | None],
    ) -> None:
        # The TLS stream keeps using the share of the first connection.
        super().__init__(server, accepted.number, accepted.listener, accepted.share)
        self._access = server.access
        self._handler = handler
        self._find_host_problem = find_host_problem
        self._parser = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)
        self._received_bytes = 0  # The bytes that have not reached the handler.
        self._is_serving = False
        self._input: asyncio.Future[None] | None = None  # Is done when more bytes have arrived.
        self._evidence: _Evidence | None = None  # What the current identity is based on.
        self._logins = 0

    @property
    def kind(self) -> str:
        return "http"

    # Receiving

    def buffer_updated(self, nbytes: int) -> None:
        if self.closed:
            self.input_buffered(0, nbytes)
        elif nbytes:
            self.data_received(self.get_buffer(nbytes)[:nbytes].tobytes())

    def data_received(self, data: bytes) -> None:
        """Passes bytes to the parser, and stops reading until the parser needs more."""
        self._parser.receive_data(data)
        self._received_bytes += len(data)
        self.charges.set_arriving(self._received_bytes)
        self.pause_reading()
        if not self._is_serving:
            self._is_serving = True
            self.turns.start_handler(self._serve(), 0)
        else:
            self._wake()

    def _wake(self) -> None:
        if self._input is not None and not self._input.done():
            self._input.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._wake()

    async def _wait(self, start: Callable[[], object]) -> None:
        """Calls a function, and waits until `_wake` is called. Raises `ConnectionError` if the connection closes."""
        if not self.closed:
            self._input = asyncio.get_running_loop().create_future()
            start()
            await self._input
        self._check_open()

    def _check_open(self) -> None:
        if self.closed:
            raise ConnectionError("The client has disconnected.")

    async def _next_event(self) -> Any:
        self._check_open()
        while (event := self._parser.next_event()) is h11.NEED_DATA:
            while not self.charges.may_use(self._received_bytes):
                await self._wait(lambda: self.charges.wait_to_read(self._received_bytes, self._wake))
            await self._wait(self.resume_reading)
        return event

    async def _read_body(self, head: h11.Request) -> bytes:
        too_large = HttpError(413, f"A request can have at most {MAX_BODY_BYTES} bytes in {MAX_CHUNKS} chunks.")
        if int(_header(head, b"content-length") or 0) > MAX_BODY_BYTES:
            raise too_large
        if self._parser.they_are_waiting_for_100_continue:
            self.write([self._parser.send(h11.InformationalResponse(status_code=100, headers=[]))])
        body = bytearray()
        chunks = 0
        while isinstance(event := await self._next_event(), h11.Data):
            body += event.data
            chunks += event.chunk_start
            # The last read can include a part of the next request.
            if chunks > MAX_CHUNKS or self._received_bytes > MAX_BODY_BYTES + MAX_HEAD_BYTES + SMALL_FRAME_BYTES:
                raise too_large
            await asyncio.sleep(0)  # One read can contain thousands of chunks.
        return bytes(body)

    # Serving

    async def _serve(self) -> None:
        """Handles the requests that have started to arrive. An idle connection has no handler."""
        try:
            while await self._serve_request():
                self._parser.start_next_cycle()
                if not self._received_bytes:
                    self._is_serving = False
                    self.resume_reading()
                    return
                await asyncio.sleep(0)
                if self.share.has_disconnected():  # Its remaining requests would only take the time of other clients.
                    self.close()
            self.linger()
        except ConnectionError as error:
            log.debug("Failed to answer %r: %s", self, error)
        except Exception:
            log.exception("Failed to handle a request of %r", self)
            self.close()

    async def _serve_request(self) -> bool:
        """Handles one request, and returns whether the connection can have another."""
        method = b""
        try:
            head = await self._next_event()
            method = head.method
            if _header(head, b"origin") is not None:  # A web page could otherwise act as the cluster's owner.
                raise HttpError(403, "The schema registry does not accept requests from web pages.")
            await self._authenticate(head)
            await self._wait_for_quota()
            body = await self._read_body(head)
        except h11.RemoteProtocolError as error:
            response = HttpError(error.error_status_hint, "The request is not valid HTTP, or is too large.").response
        except HttpError as error:
            response = error.response
        else:
            response = await self._handle(HttpRequest(self, method.decode(), head.target.decode("latin-1"), body))
        self._send(response, has_body=method != b"HEAD")
        if not self.writable:
            await self._wait(lambda: self.on_drain(self._wake))
        return self._parser.our_state is h11.DONE

    async def _wait_for_quota(self) -> None:
        """Returns when the body may be read. As in `Turns`, the received bytes are not charged during the wait."""
        while not self.closed and (delay_s := self.throttle.delay_s(_API_KEY)):
            self.charges.set_arriving(0)
            await asyncio.sleep(min(delay_s, QUOTA_CHECK_INTERVAL_S))
            if self.share.has_disconnected():
                self.close()
        self._check_open()
        self.charges.set_arriving(self._received_bytes)

    async def _handle(self, request: HttpRequest) -> HttpResponse:
        size = self._received_bytes * BODY_MEMORY_FACTOR
        while not self.charges.may_use(size):
            await self._wait(lambda: self.charges.wait_to_read(size, self._wake))
        self._check_open()  # A closed connection has released its charges, and must not add new ones.
        self._received_bytes = len(self._parser.trailing_data[0])
        self.charges.hold(size)
        self.charges.set_arriving(self._received_bytes)
        self.charges.request_dispatched()
        try:
            return await self._handler(request)
        finally:
            self.charges.release(size)

    def _send(self, response: HttpResponse, has_body: bool) -> None:
        status, body = response
        headers = [("Content-Type", CONTENT_TYPE), ("Content-Length", str(len(body)))]
        if status == HTTPStatus.UNAUTHORIZED:
            headers.append(("WWW-Authenticate", 'Basic realm="rayqueue", charset="UTF-8"'))
        if self._parser.their_state is not h11.DONE or self._logins >= MAX_LOGINS:
            headers.append(("Connection", "close"))
        head = h11.Response(status_code=status, headers=headers, reason=HTTPStatus(status).phrase)
        events = [head, *([h11.Data(data=body)] if has_body else []), h11.EndOfMessage()]
        self.write([b"".join(self._parser.send(event) or b"" for event in events)])

    # Authentication

    async def _authenticate(self, head: h11.Request) -> None:
        """Gives the connection the identity of a request. A repeated header is not verified again."""
        is_forwarded = any(_header(head, name.encode()) is not None for name in FORWARDING_HEADERS)
        is_direct_owner = self.is_owner and not is_forwarded
        # A page that uses DNS rebinding knows no credentials, so only the owner's requests need a known host.
        host = (_header(head, b"host") or b"").decode("latin-1")
        host_problem = self._find_host_problem(host) if is_direct_owner else None
        evidence = _Evidence(_header(head, b"authorization") or b"", is_direct_owner and host_problem is None)
        if evidence == self._evidence:
            return
        self._logins += 1
        try:
            login = await self._log_in(evidence.credentials, evidence.is_owner)
            self._check_open()
            self.peer.caller = None
            self.authenticated(login)
        except AuthenticationError as error:
            self.count_rejection("", error)
            if host_problem is not None:
                raise HttpError(403, host_problem) from error
            raise HttpError(
                401,
                "The credentials are missing or wrong. Use HTTP Basic authentication with a user's name and password, "
                "or with any name and the cluster's token.",
            ) from error
        except RayQueueError as error:
            raise HttpError(503, str(error)) from error
        self._evidence = evidence

    async def _log_in(self, credentials: bytes, is_owner: bool) -> Login:
        if not credentials:
            return self.certificate_login() or await self._log_in_without_name("", is_owner)
        scheme, _, value = credentials.partition(b" ")
        if scheme.lower() == b"bearer":
            user = b""
            password = value
        else:
            try:
                user, _, password = base64.b64decode(value if scheme.lower() == b"basic" else b"").partition(b":")
            except binascii.Error as error:
                raise AuthenticationError("The Authorization header is malformed.") from error
        if not user:  # Some clients that have no login send an empty name and an empty password.
            return await self._log_in_without_name(password.decode(errors="replace"), is_owner)
        exchange = self._access.start_sasl(PLAIN)
        _, login = await self._access.continue_sasl(self, exchange, b"\0%b\0%b" % (user, password))
        assert login is not None, "PLAIN has one step."
        return login

    async def _log_in_without_name(self, token: str, is_owner: bool) -> Login:
        if not is_owner:
            await self._access.log_in_with_token(self, partial(is_same_secret, token) if token else None)
        return SUPERUSER


def _header(head: h11.Request, name: bytes) -> bytes | None:
    return next((value for key, value in head.headers if key == name), None)
