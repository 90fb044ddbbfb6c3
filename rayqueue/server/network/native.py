"""`NativeSession`, which serves the native protocol on one connection: the handshake, the dispatch and the responses.

All methods must be called on the process's event loop.
"""

from __future__ import annotations

import asyncio
import hmac
import inspect
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec

from rayqueue.common.network import framing
from rayqueue.common.network.framing import REQUEST_HEADER, REQUEST_HEADER_END, RESPONSE_HEADER, SIZE, Buffer
from rayqueue.common.network.handshake import NONCE_BYTES, handshake_proof
from rayqueue.common.protocol.api import (
    AUTHENTICATE,
    HANDSHAKE,
    RELEASES_WITHOUT_HANDSHAKE,
    Api,
    AuthenticateMessage,
    HandshakeRequest,
    HandshakeResponse,
    Identity,
    Request,
    Response,
    malformed,
)
from rayqueue.common.protocol.features import outdated_client_error
from rayqueue.common.protocol.metrics import Histogram
from rayqueue.common.security.sasl import SaslServer
from rayqueue.common.security.token_proof import Purpose
from rayqueue.errors import (
    AuthenticationError,
    BrokerNotAvailable,
    ClusterMismatch,
    ProtocolError,
    RayQueueError,
    UnsupportedVersion,
)
from rayqueue.server.network.access import SUPERUSER, AccessControl, Login, Permission
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.scheduler import Principal
from rayqueue.server.network.turns import DECODED_SIZE_FACTOR

log = logging.getLogger(__name__)

# The member that forwards a client's request charges its memory, but only until its own timeout. A request that has
# waited this long for its turn is therefore rejected, so that such requests cannot pile up.
MAX_FORWARDED_WAIT_S = 10.0

# Receives the session, the correlation id, the request and its buffers.
Callback = Callable[["NativeSession", int, Request, list[Buffer]], None]


class NativeService(Protocol):
    """What the native sessions of a process share. `Server` describes the members."""

    identity: Identity
    access: AccessControl
    handlers: dict[int, tuple[Api[Any, Any], Callback[Any]]]
    permissions: dict[int, Permission]
    audited: dict[int, Permission]
    request_durations: defaultdict[str, Histogram]

    def track(self, handler: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...


class NativeSession:
    """The state of the native protocol on one connection. The handlers of native RPCs respond through it.

    Attributes:
        connection: The connection.
        callbacks: Callbacks that replace those of the server for this connection, by API key. The first request of a
            stream installs the method that handles its further requests here.
    """

    def __init__(self, server: NativeService, connection: ServerConnection) -> None:
        self.connection = connection
        self.callbacks: dict[int, Callback[Any]] = {}
        self._server = server
        self._peer = connection.peer
        self._sasl: SaslServer | None = None  # The SASL exchange, once it has started.
        self._login: Login | None = None  # The result of that exchange, which takes effect with the handshake.
        self._challenge = b""  # For the proof of a token, once the peer has asked for it.
        self._checked: Mapping[int, Permission] = {}  # The APIs that are authorized or audited for this peer.
        self._versions: dict[int, int] = {}  # The version that the peer uses, by API key.
        self._correlation_id = 0  # Of the request that is being handled.
        connection.on_close(self.callbacks.clear)

    # Receiving

    def frame_received(self, frame: memoryview, copy: bool) -> None:
        """Decodes and authorizes a request, and calls its callback.

        Raises:
            RayQueueError: The connection must be closed.
        """
        if len(frame) < REQUEST_HEADER_END:
            raise ProtocolError(f"A frame of {len(frame)} bytes is too short for a request.")
        key, version, correlation_id, name_length = REQUEST_HEADER.unpack_from(frame, SIZE.size)
        self._correlation_id = correlation_id
        principal = self._peer.principal
        if principal is Principal.NONE and key not in (HANDSHAKE.key, AUTHENTICATE.key):
            raise AuthenticationError("The first request on a connection must be the handshake.")
        api, callback = self._server.handlers.get(key, (None, None))
        if api is None or callback is None or not api.min_version <= version <= api.max_version:
            if api is HANDSHAKE and version < HANDSHAKE.min_version:
                raise outdated_client_error(RELEASES_WITHOUT_HANDSHAKE)
            raise UnsupportedVersion(
                f"This {self._server.identity.role} does not support version {version} of API {key}. Check the "
                "address, and upgrade the side that runs the older rayqueue release."
            )
        self._versions[key] = version
        is_member = principal is Principal.MEMBER
        if api.members_only and not is_member:
            raise AuthenticationError(f"Only members of the cluster may send the {api.name} request.")
        body = REQUEST_HEADER_END
        if name_length > 0:
            name = frame[body : body + min(name_length, framing.MAX_CLIENT_ID_BYTES)]
            self.connection.set_client_id(str(name, "utf-8", "replace"))
            body += name_length
        message, buffers = framing.split_body(frame, body, copy)
        if len(message) > api.max_bytes and not is_member:
            raise ProtocolError(f"A {api.name} request has {len(message)} bytes. The limit is {api.max_bytes}.")
        try:
            request = api.decode_request(message)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise malformed(api.request, error) from error
        self.connection.request_bytes = 0 if is_member else len(message) * DECODED_SIZE_FACTOR
        if key not in self._checked or self._authorize(api, correlation_id, request):
            self.callbacks.get(key, callback)(self, correlation_id, request, buffers)
        self._correlation_id = 0

    def is_one_way(self, frame: memoryview) -> bool:
        """Returns whether a request gets no response."""
        _, _, correlation_id, _ = REQUEST_HEADER.unpack_from(frame, SIZE.size)
        return not correlation_id

    def _authorize(self, api: Api[Any, Any], correlation_id: int, request: Any) -> bool:
        """Checks and audits a request. If it is denied, this method sends the error and returns False."""
        permission = self._checked[api.key]
        caller = self._peer.caller
        if caller is not None:
            error = caller.find_denial(permission.needs(request, self._server.access.metadata()))
            if error is not None:
                self.fail(correlation_id, error)
                return False
            if permission.prepare is not None:
                permission.prepare(caller, request)
        if permission.audit is not None and (description := permission.audit(request)) is not None:
            self._peer.audit_change(api.name, description)
        return True

    # The callbacks for the login

    def authenticate(self, correlation_id: int, request: AuthenticateMessage, _: list[Buffer]) -> None:
        """Handles one message of a SASL exchange."""
        connection = self.connection
        access = self._server.access
        if self._peer.principal is not Principal.NONE or self._login is not None:
            raise ProtocolError("The connection has already authenticated.")
        exchange = self._sasl = self._sasl or access.start_sasl(request.mechanism)

        async def respond() -> None:
            try:
                message, self._login = await access.continue_sasl(connection, exchange, request.message)
            except RayQueueError as error:
                self._correlation_id = correlation_id
                connection.frame_rejected(error)
                return
            self.respond(AUTHENTICATE, correlation_id, AuthenticateMessage(request.mechanism, message))
            connection.resume_reading()

        connection.pause_reading()
        connection.turns.start_handler(respond(), len(request.message))

    def handshake(self, correlation_id: int, request: HandshakeRequest, _: list[Buffer]) -> None:
        """Authenticates the connection, and sends the versions of the server's APIs."""
        connection = self.connection
        server = self._server
        if self._peer.principal is not Principal.NONE:
            raise ProtocolError("The connection has already completed its handshake.")
        if self._sasl is not None and self._login is None:
            raise AuthenticationError("The SASL exchange is not complete.")
        if request.nonce and not self._challenge:
            self._challenge = secrets.token_bytes(NONCE_BYTES)
            undisclosed = Identity("", "", -1, "")
            self.respond(HANDSHAKE, correlation_id, HandshakeResponse(undisclosed, {}, 0, "", self._challenge))
            return
        if login := self._login or (None if self._challenge else connection.certificate_login()):
            self._complete_handshake(correlation_id, request, login, "")
            return
        matches = partial(self._has_proved, request)
        if found := server.access.find_immediate_login(connection, matches, connection.is_owner):
            self._complete_handshake(correlation_id, request, *found)
            return

        async def verify_token() -> None:
            try:
                token = await server.access.log_in_with_token(connection, matches if self._challenge else None)
                if not connection.closed:
                    self._complete_handshake(correlation_id, request, SUPERUSER, token)
            except RayQueueError as error:
                self._correlation_id = correlation_id
                connection.frame_rejected(error)
                return
            connection.resume_reading()

        connection.pause_reading()
        connection.turns.start_handler(verify_token(), connection.request_bytes)

    def _has_proved(self, request: HandshakeRequest, token: str) -> bool:
        if not self._challenge:  # An observer could repeat a proof for which this connection has chosen no challenge.
            return False
        return hmac.compare_digest(request.proof, handshake_proof(token, Purpose.CALLER, request, self._challenge))

    def _complete_handshake(self, correlation_id: int, request: HandshakeRequest, login: Login, token: str) -> None:
        """Accepts the connection. `token` is the one that the peer has proved, or ""."""
        connection = self.connection
        server = self._server
        _check_identity(server.identity, request)
        if login.user is not None:
            self._checked = server.permissions
        elif login.principal is Principal.CLIENT:
            self._checked = server.audited
        connection.authenticated(login)
        versions = {key: (api.min_version, api.max_version) for key, (api, _) in server.handlers.items()}
        proof = handshake_proof(token, Purpose.SERVER, request, self._challenge) if token else b""
        response = HandshakeResponse(server.identity, versions, connection.max_in_flight, proof=proof)
        self.respond(HANDSHAKE, correlation_id, response)

    # RPCs with one response

    def call_handler(
        self, api: Api[Any, Any], handler: Callable[[Any], Any], correlation_id: int, request: Any
    ) -> None:
        """Calls a function or a coroutine function with a request, and sends its result or its error."""
        connection = self.connection
        started_s = time.perf_counter()
        response: Any
        if api.is_client_work and self._peer.principal is Principal.MEMBER:
            # A member's frames never wait, because its heartbeats use the same connection.
            response = self._handle_forwarded(handler, request, connection.scheduler.clock())
        else:
            try:
                response = handler(request)
            except Exception as error:
                response = _to_wire_error(api, error)
        if not inspect.isawaitable(response):
            self._send_outcome(api, correlation_id, started_s, request, response)
            return

        async def finish() -> None:
            try:
                outcome = await response
            except Exception as error:
                outcome = _to_wire_error(api, error)
            except asyncio.CancelledError:
                self.fail(correlation_id, BrokerNotAvailable(f"The {self._server.identity.role} is shutting down."))
                raise
            finally:
                connection.request_finished()
            self._send_outcome(api, correlation_id, started_s, request, outcome)

        connection.request_started()
        if api.is_client_work:
            connection.turns.start_handler(finish(), connection.request_bytes, response)
        else:
            self._server.track(finish())

    async def _handle_forwarded(self, handler: Callable[[Any], Any], request: Any, arrived_s: float) -> Any:
        if self.connection.scheduler.clock() - arrived_s > MAX_FORWARDED_WAIT_S:
            raise BrokerNotAvailable(f"The {self._server.identity.role} is overloaded. Retry later.")
        response = handler(request)
        return await response if inspect.isawaitable(response) else response

    def _send_outcome(
        self, api: Api[Any, Any], correlation_id: int, started_s: float, request: Any, outcome: Any
    ) -> None:
        caller = self._peer.caller
        if caller is not None and not isinstance(outcome, RayQueueError):
            try:
                if (restrict := self._server.permissions[api.key].restrict) is not None:
                    outcome = restrict(caller, request, outcome)
            except Exception as error:
                outcome = _to_wire_error(api, error)
        if isinstance(outcome, RayQueueError):
            self.fail(correlation_id, outcome)
        else:
            self.respond(api, correlation_id, outcome)
        self._server.request_durations[api.name].observe(time.perf_counter() - started_s)

    # Responding

    def respond(
        self, api: Api[Any, Response], correlation_id: int, response: Response, buffers: Sequence[Buffer] = ()
    ) -> None:
        """Sends the result of `response_frame` without blocking. Does nothing on a closed connection."""
        self.connection.write(self.response_frame(api, correlation_id, response, buffers))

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
            log.exception("Failed to encode a %s for %r", type(response).__name__, self.connection)
            return self._error_frame(
                correlation_id, RayQueueError(f"The server failed to encode its response: {error}")
            )

    def fail(self, correlation_id: int, error: RayQueueError) -> None:
        """Sends an error response. The connection stays open."""
        self.connection.write(self._error_frame(correlation_id, error))

    def report_fatal_error(self, error: RayQueueError) -> None:
        """Sends an error as the response to the request that is being handled."""
        self.fail(self._correlation_id, error)

    def _error_frame(self, correlation_id: int, error: RayQueueError) -> list[Buffer]:
        self.connection.count_rejection("", error)
        header = RESPONSE_HEADER.pack(correlation_id, error.code)
        return framing.build_frame(header, str(error).encode(errors="replace"))


def _check_identity(identity: Identity, request: HandshakeRequest) -> None:
    if request.cluster_id and not identity.cluster_id:
        raise BrokerNotAvailable(f"This {identity.role} has not joined a cluster yet. Retry later.")
    for kind, expected, actual, wildcard in (
        ("cluster", request.cluster_id, identity.cluster_id, ""),
        ("broker", request.broker_id, identity.broker_id, -1),
        ("incarnation", request.incarnation, identity.incarnation, ""),
    ):
        if expected not in (wildcard, actual):
            raise ClusterMismatch(f"Expected {kind} {expected}, but reached {kind} {actual}. Refresh the metadata.")


def _to_wire_error(api: Api[Any, Any], error: BaseException) -> RayQueueError:
    if isinstance(error, RayQueueError):
        return error.with_traceback(None)  # The traceback would keep the request in a reference cycle.
    log.error("Failed to handle a %s request", api.name, exc_info=error)
    return RayQueueError(f"The server failed to handle the {api.name} request: {error!r}")
