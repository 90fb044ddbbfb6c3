"""The connections of Kafka clients: version negotiation, SASL, dispatching, and the order of responses.

Kafka clients use the same listeners as native ones. The API key of the first request shows which protocol a connection
speaks. The frames have this layout, in which only flexible versions have tagged fields (KIP-482):

    request      size i32 | API key i16 | API version i16 | correlation id i32 | client id | tagged fields | body
    response     size i32 | correlation id i32 | tagged fields | body

As in Kafka, a connection handles one request at a time, and a request that cannot be answered closes the connection.
Only produce requests overlap. A Kafka connection always has the client principal, whichever token it presents.
"""

# Decision: If the handler of a produce request returns a future, a callback encodes the response as a step of the
#   connection. Only a response that needs several steps gets a task.
# Reason: This saves 14% of the server's CPU time for a request with one record, and 23% with five such requests in
#   flight.
# Cost: A response can take two paths through `KafkaSession`.

from __future__ import annotations

import asyncio
import inspect
import logging
import struct
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from rayqueue.common.network.framing import (
    MAX_CLIENT_ID_BYTES,
    REQUEST_HEADER,
    REQUEST_HEADER_END,
    SIZE,
    SMALL_FRAME_BYTES,
    Buffer,
)
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ErrorCode, KafkaApi, error_code
from rayqueue.common.protocol.kafka.codec import MAX_ELEMENTS, Message, Reader, Schema, Steps, load_schemas, read_acks
from rayqueue.common.protocol.kafka.response_fields import check_fields, load_response_fields
from rayqueue.common.security.sasl import MECHANISMS, SaslServer
from rayqueue.common.util import validation
from rayqueue.errors import AuthenticationError, BrokerNotAvailable, ProtocolError, RayQueueError, UnsupportedVersion
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.kafka.permissions import BY_HANDLER, PERMISSIONS, Authorization
from rayqueue.server.network.access import SUPERUSER
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.quotas import to_throttle_ms
from rayqueue.server.network.scheduler import Principal
from rayqueue.server.network.turns import HANDLER_BYTES, run_steps

log = logging.getLogger(__name__)

# The maximum time for which a request waits while this process is starting.
START_WAIT_S = 5.0
# The memory that an array element takes in a decoded request and in its response.
ELEMENT_BYTES = 512
# The limit for all requests except Produce. The assignments in a SyncGroup request are the largest legitimate ones.
MAX_REQUEST_BYTES = 8 << 20
# The number of responses that a process builds at the same time for each API with `large_response`.
MAX_LARGE_RESPONSES = 8
# The time after AddOffsetsToTxn at which a silent connection of librdkafka is closed. See `_wake_stalled_client`.
STALLED_TRANSACTION_S = 5.0

_RESPONSE_HEADER = struct.Struct(">ii")
_FINISHED = object()
_BEFORE_AUTHENTICATION = (apis.API_VERSIONS, apis.SASL_HANDSHAKE, apis.SASL_AUTHENTICATE)


@dataclass(slots=True)
class KafkaRequest:
    """A decoded request.

    Attributes:
        size: The size of the request on the wire, in bytes.
        memory_bytes: The estimated memory that the request takes until it has been answered.
        is_from_librdkafka: Whether the client has named that library, or a binding of it, in its ApiVersions request.
    """

    version: int
    body: Message
    client_id: str
    connection: ServerConnection
    size: int
    memory_bytes: int
    is_from_librdkafka: bool = False

    @property
    def client_host(self) -> str:
        """The client's IP address."""
        peer = self.connection.transport.get_extra_info("peername")
        return peer[0] if peer else ""


# A handler returns the response, or None if the request gets none. An exception closes the connection.
Handler = Callable[[KafkaRequest], Message | Awaitable[Message | None] | None]


def error_fields(error: RayQueueError) -> Message:
    """Returns the fields that report an error."""
    return {"error_code": error_code(error.code), "error_message": str(error)}


class _Route(NamedTuple):
    """The handler of an API.

    Attributes:
        pipelined: Whether the connection's next request may start before the handler has finished.
        slots: Limits the number of responses that are being built, if they can be large.
        is_checked: Whether the request of a user needs an `Authorization`.
        audit: See `KafkaPermission`.
    """

    handler: Handler
    pipelined: bool = False
    slots: asyncio.Semaphore | None = None
    is_checked: bool = False
    audit: Callable[[Message], str] | None = None


class KafkaServer:
    """Accepts Kafka clients on the listeners of an actor.

    Attributes:
        handlers: The handler for each API key.
        fast_paths: For some API keys, a function that receives a frame before it is decoded. It returns False to
            decline the request. Otherwise it must use `expect_response`, and must not keep the frame.
        schemas: The request and response schemas that have been loaded, by API key and version.
    """

    def __init__(self, actor: ServerProcess) -> None:
        self.actor = actor
        self.handlers: dict[int, _Route] = {}
        self.fast_paths: dict[int, Callable[[KafkaSession, memoryview], bool]] = {}
        self.schemas: dict[tuple[int, int], tuple[Schema, Schema]] = {}

    def open_session(self, connection: ServerConnection) -> KafkaSession:
        """Returns the session for a Kafka client. The actor's `Server` takes this method as `open_kafka_session`."""
        return KafkaSession(self, connection)

    def register(
        self, api: KafkaApi, handler: Handler, *, pipelined: bool = False, large_response: bool = False
    ) -> None:
        """Adds the handler of an API. It keeps running if the client disconnects, so its waits need deadlines.

        Args:
            api: The API.
            handler: Returns the response.
            pipelined: Whether the connection's next request may start before the handler has finished.
            large_response: Whether a small request can have a large response. A response is charged only once it has
                been written, so such requests wait for memory and run a few at a time. The handler must be a
                coroutine function.

        Raises:
            KeyError: The permission of the API is not declared.
        """
        if api not in PERMISSIONS:
            raise KeyError(f"{api.name} has no declared permission. Add it to rayqueue/server/kafka/permissions.py.")
        permission = PERMISSIONS[api]
        slots = asyncio.Semaphore(MAX_LARGE_RESPONSES) if large_response else None
        assert api.key not in self.handlers, f"{api.name} is already registered."
        is_checked = permission is not BY_HANDLER
        self.handlers[api.key] = _Route(handler, pipelined, slots, is_checked, permission.audit)


@dataclass(slots=True)
class PendingResponse:
    """A place among a connection's responses. `frame` is None until it is known, and empty if there is none."""

    api: KafkaApi
    started_s: float
    frame: bytes | bytearray | None = None


@dataclass(slots=True)
class _DecodedRequest:
    """What the encoding of the response needs from a request that has been decoded with its schema."""

    api: KafkaApi
    correlation_id: int
    schema: Schema
    response: PendingResponse
    authorization: Authorization | None = None


def _load_schemas(api: KafkaApi, version: int) -> tuple[Schema, Schema]:
    """Returns the schemas of a request and its response, and imports what the check of the response needs."""
    if validation.IS_ENABLED:
        load_response_fields(api)
    return load_schemas(api.key, version)


class KafkaSession:
    """The state of one Kafka connection."""

    def __init__(self, server: KafkaServer, connection: ServerConnection) -> None:
        self._server = server
        self._actor = server.actor
        self.connection = connection
        self._pending: deque[PendingResponse] = deque()
        self._sasl: SaslServer | None = None  # The exchange that is in progress.
        self._has_bare_tokens = False  # After version 0 of SaslHandshake, the SASL messages have no header.
        self._has_final_identity = False  # A login can replace the identity only before the first other request.
        self._is_librdkafka = False
        self._stall_timer: asyncio.TimerHandle | None = None
        self._own_handlers = {
            apis.API_VERSIONS.key: _Route(self._api_versions),
            apis.SASL_HANDSHAKE.key: _Route(self._sasl_handshake),
            apis.SASL_AUTHENTICATE.key: _Route(self._sasl_authenticate),
        }
        if (login := connection.certificate_login()) is not None:
            connection.authenticated(login)
        elif connection.is_owner:
            connection.authenticated(SUPERUSER)

    # Receiving

    def frame_received(self, frame: memoryview, copy: bool) -> None:
        """Handles one frame.

        Raises:
            RayQueueError: The connection must be closed.
        """
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None
        if self._sasl is not None and self._has_bare_tokens:
            self.connection.pause_reading()
            self.connection.turns.start_handler(self._answer_bare_token(bytes(frame[SIZE.size :])), len(frame))
            return
        if len(frame) < REQUEST_HEADER_END:
            raise ProtocolError(f"A frame of {len(frame)} bytes is too short for a request.")
        key, version, _, name_length = REQUEST_HEADER.unpack_from(frame, SIZE.size)
        api = apis.SUPPORTED.get(key)
        if api is None or not (api.min_version <= version <= api.max_version or api is apis.API_VERSIONS):
            raise UnsupportedVersion(f"Version {version} of Kafka's API {key} is not supported.")
        if not self._has_final_identity and api not in _BEFORE_AUTHENTICATION:
            if self.connection.peer.principal is Principal.NONE or self._sasl is not None:
                self._actor.server.access.record_failed_login(self.connection, "", "The client did not use SASL.")
                raise AuthenticationError("The cluster requires SASL, with a user's password or the cluster's token.")
            self._has_final_identity = True
        if len(frame) > MAX_REQUEST_BYTES and api is not apis.PRODUCE:
            raise ProtocolError(f"A {api.name} request has {len(frame)} bytes. The limit is {MAX_REQUEST_BYTES}.")
        if not api.min_version <= version <= api.max_version:
            version = 0  # The client learns the supported versions from an error in version 0 (KIP-511).
        fast_path = self._server.fast_paths.get(key)
        # The general path adopts the first client id of a connection, which selects its quotas.
        has_client_id = name_length <= 0 or self.connection.peer.client_id
        if fast_path is not None and has_client_id and self._actor.registered and fast_path(self, frame):
            return
        if copy:
            frame = memoryview(frame.tobytes())
        steps = None
        if (key, version) in self._server.schemas and self._actor.registered:
            steps = self._dispatch(api, version, frame)
            if next(steps, _FINISHED) is _FINISHED:
                return
        self.connection.pause_reading()
        # The number of elements is not known yet. An entry for a topic or a partition has at least four bytes.
        size = len(frame) + min(len(frame) // 4, MAX_ELEMENTS) * ELEMENT_BYTES
        self.connection.turns.start_handler(self._dispatch_later(api, version, frame, steps), size)

    def is_one_way(self, frame: memoryview) -> bool:
        """Returns whether a frame is a produce request with `acks=0`."""
        key, version, _, name_length = REQUEST_HEADER.unpack_from(frame, SIZE.size)
        reader = Reader(frame, REQUEST_HEADER_END + max(0, name_length))
        return key == apis.PRODUCE.key and read_acks(reader, version) == 0

    def report_fatal_error(self, error: RayQueueError) -> None:
        """Counts an error and closes the socket, because Kafka's protocol has no response for such an error."""
        self.connection.count_rejection("", error)
        self.connection.transport.close()

    async def _dispatch_later(self, api: KafkaApi, version: int, frame: memoryview, steps: Steps[None] | None) -> None:
        """Runs the remaining steps of a long request, or all steps of a request for which the server was not ready.

        Schemas are loaded on first use, so that clusters without Kafka clients do not pay for them.
        """
        actor = self._actor
        try:
            if (api.key, version) not in self._server.schemas:
                self._server.schemas[api.key, version] = await actor.run_blocking(_load_schemas, api, version)
            # Before the registration, the metadata is incomplete and existing topics would appear to be missing.
            if not await actor.wait_until_registered(START_WAIT_S):
                raise BrokerNotAvailable("This process is starting.")
            if not self.connection.closed:
                await run_steps(steps or self._dispatch(api, version, frame))
        except Exception as error:
            self.fail(api, error)
        self.connection.resume_reading()

    def _dispatch(self, api: KafkaApi, version: int, frame: memoryview) -> Steps[None]:
        """Decodes a request and calls its handler."""
        connection = self.connection
        registered = self._own_handlers.get(api.key) or self._server.handlers.get(api.key)
        if registered is None:
            raise ProtocolError(f"A bootstrap address does not serve {api.name} requests.")
        handler, pipelined, slots, is_checked, audit = registered
        request_schema, response_schema = self._server.schemas[api.key, version]
        _, sent_version, correlation_id, name_length = REQUEST_HEADER.unpack_from(frame, SIZE.size)
        body_at = REQUEST_HEADER_END + max(0, name_length)
        client_id = str(frame[REQUEST_HEADER_END:body_at][:MAX_CLIENT_ID_BYTES], "utf-8", "replace")
        if client_id and not connection.peer.client_id:
            connection.set_client_id(client_id)
        reader = Reader(frame, body_at)
        body = yield from request_schema.decode_in_steps(reader, request_schema.flexible)

        pending = _DecodedRequest(api, correlation_id, response_schema, self.expect_response(api, time.perf_counter()))
        if is_checked and connection.peer.caller is not None:
            authorization = Authorization(api, connection.peer.caller, body)
            denial = yield from authorization.check()
            if authorization.error is not None:
                connection.count_rejection("", authorization.error)
                audit = audit if authorization.has_allowed_item else None
            if denial is not None:
                yield from self._respond(pending, denial, is_denial=True)
                return
            pending.authorization = authorization
        if audit is not None:
            connection.peer.audit_change(api.name, audit(body))
        size = len(frame) + reader.elements * ELEMENT_BYTES
        request = KafkaRequest(sent_version, body, client_id, connection, len(frame), size, self._is_librdkafka)
        response = handler(request)
        if pipelined and isinstance(response, asyncio.Future):
            connection.request_started()
            connection.charges.hold(size + HANDLER_BYTES)
            step = partial(self._respond_to_future, pending, response, size)
            response.add_done_callback(lambda _: connection.scheduler.run(connection.share, step))
            return
        if not inspect.isawaitable(response):
            yield from self._respond(pending, response)
            return
        if pipelined:
            connection.request_started()
        else:
            connection.pause_reading()
        on_done = connection.request_finished if pipelined else connection.resume_reading
        connection.turns.start_handler(self._respond_later(pending, response, slots, on_done), size, response)

    # Responding

    def expect_response(self, api: KafkaApi, started_s: float) -> PendingResponse:
        """Returns the place for the response to the current request, whose handling began at that `perf_counter`."""
        response = PendingResponse(api, started_s)
        self._pending.append(response)
        return response

    def send_responses(self) -> None:
        """Sends the responses that are known, and that do not wait behind an earlier one."""
        frames: list[Buffer] = []
        now_s = time.perf_counter()
        while self._pending and (frame := self._pending[0].frame) is not None:
            sent = self._pending.popleft()
            frames.append(frame)
            self._actor.server.kafka_request_durations[sent.api.name].observe(now_s - sent.started_s)
        if len(frames) > 1 and sum(map(len, frames)) <= SMALL_FRAME_BYTES:
            frames = [b"".join(frames)]  # This saves system calls.
        self.connection.write(frames)

    def _respond_to_future(self, pending: _DecodedRequest, response: asyncio.Future[Message | None], size: int) -> None:
        """Finishes a pipelined request. Only a response with several steps needs a task, which is expensive."""
        connection = self.connection
        try:
            steps = self._respond(pending, response.result())
            if next(steps, _FINISHED) is not _FINISHED:
                connection.turns.start_handler(self._finish_response(pending.api, steps), size)
        except Exception as error:
            self.fail(pending.api, error)
        connection.charges.release(size + HANDLER_BYTES)
        connection.request_finished()

    async def _finish_response(self, api: KafkaApi, steps: Steps[None]) -> None:
        try:
            await run_steps(steps)
        except Exception as error:
            self.fail(api, error)

    async def _respond_later(
        self,
        pending: _DecodedRequest,
        response: Awaitable[Message | None],
        slots: asyncio.Semaphore | None,
        on_done: Callable[[], None],
    ) -> None:
        try:
            if slots is None:
                await run_steps(self._respond(pending, await response))
            else:
                async with slots:
                    await self.connection.charges.wait_to_respond()
                    if self.connection.share.has_disconnected():
                        raise BrokerNotAvailable("The client has disconnected.")
                    await run_steps(self._respond(pending, await response))
        except Exception as error:
            self.fail(pending.api, error)
        on_done()

    def _respond(self, pending: _DecodedRequest, response: Message | None, is_denial: bool = False) -> Steps[None]:
        """Encodes a response, and sends it as soon as the responses to all earlier requests have been sent."""
        if response is None or self.connection.closed:
            pending.response.frame = b""
        else:
            # A denial, and the entries that `finish` adds for denied items, contain the fields of all APIs.
            if validation.IS_ENABLED and not is_denial:
                check_fields(response, load_response_fields(pending.api), pending.api.name)
            if pending.authorization is not None:
                response = pending.authorization.finish(response)
            if (throttle := self.connection.throttle).quotas is not None:
                response = response | {"throttle_time": to_throttle_ms(throttle.delay_s(pending.api.key))}
            # The header of an ApiVersions response never has tagged fields, so that any client can read it.
            has_tagged_fields = pending.schema.flexible and pending.api is not apis.API_VERSIONS
            header = bytearray(_RESPONSE_HEADER.size + has_tagged_fields)
            frame = yield from pending.schema.encode_in_steps(response, header)
            _RESPONSE_HEADER.pack_into(frame, 0, len(frame) - SIZE.size, pending.correlation_id)
            pending.response.frame = frame
        self.send_responses()
        if self._is_librdkafka and pending.api is apis.ADD_OFFSETS_TO_TXN:
            self._stall_timer = self._actor.loop.call_later(STALLED_TRANSACTION_S, self._wake_stalled_client)

    def _wake_stalled_client(self) -> None:
        """Closes the idle connection of a producer that has added a group to its transaction and has not continued.

        librdkafka remembers the group's coordinator. If that node was ever missing from the metadata, the client waits
        for it until any other connection opens or closes (its issue 5511). A client that is only slow reconnects.
        """
        if not self.connection.closed:
            log.debug("Closed the connection of %r, whose transaction has stalled.", self.connection)
            self.connection.close()

    def fail(self, api: KafkaApi, error: Exception) -> None:
        """Closes the connection, because a request cannot be answered."""
        if isinstance(error, RayQueueError):
            self.connection.frame_rejected(error)
        else:
            log.error("Failed to handle a %s request of %r", api.name, self.connection, exc_info=error)
            self.connection.close()

    # ApiVersions and SASL

    def _api_versions(self, request: KafkaRequest) -> Message:
        api = apis.API_VERSIONS
        features = apis.FINALIZED_FEATURES.items()
        software = request.body.get("client_software_name", "")  # A binding can replace the name of the library.
        self._is_librdkafka = "rdkafka" in software or software.startswith("confluent-kafka")
        return {
            "error_code": 0 if api.min_version <= request.version <= api.max_version else UnsupportedVersion.code,
            "api_keys": [
                # Old versions of librdkafka do not compress unless Produce version 0 is listed. Kafka 4 does the same.
                {
                    "api_key": key,
                    "min_version": 0 if one is apis.PRODUCE else one.min_version,
                    "max_version": one.max_version,
                }
                for key, one in sorted(apis.SUPPORTED.items())
            ],
            "supported_features": [
                {"name": name, "min_version": level, "max_version": level} for name, level in features
            ],
            "finalized_features_epoch": 0,  # The levels never change.
            "finalized_features": [
                {"name": name, "min_version_level": level, "max_version_level": level} for name, level in features
            ],
        }

    def _sasl_handshake(self, request: KafkaRequest) -> Message:
        if self._has_final_identity or self._sasl is not None:
            return {"error_code": ErrorCode.ILLEGAL_SASL_STATE}
        if request.body["mechanism"] not in MECHANISMS:
            return {"error_code": ErrorCode.UNSUPPORTED_SASL_MECHANISM, "mechanisms": MECHANISMS}
        self._sasl = self._actor.server.access.start_sasl(request.body["mechanism"])
        self._has_bare_tokens = request.version == 0
        return {"mechanisms": MECHANISMS}

    async def _sasl_authenticate(self, request: KafkaRequest) -> Message:
        try:
            return {"auth_bytes": await self._continue_sasl(bytes(request.body["auth_bytes"]))}
        except AuthenticationError as error:
            self._actor.loop.call_soon(self.connection.frame_rejected, error)  # The response is sent first.
            self.connection.pause_reading()
            return {"error_code": error.code, "error_message": str(error)}

    async def _answer_bare_token(self, message: bytes) -> None:
        try:
            response = await self._continue_sasl(message)
        except Exception as error:
            self.fail(apis.SASL_AUTHENTICATE, error)
            return
        self.connection.write([SIZE.pack(len(response)) + response])
        self.connection.resume_reading()

    async def _continue_sasl(self, message: bytes) -> bytes:
        """Handles a SASL message, and returns the response."""
        if self._sasl is None:
            raise ProtocolError("A SaslHandshake request must precede the SaslAuthenticate request.")
        response, login = await self._actor.server.access.continue_sasl(self.connection, self._sasl, message)
        if login is not None:
            self.connection.authenticated(login)
            self._sasl = None
            self._has_final_identity = True
        return response
