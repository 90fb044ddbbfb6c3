"""How an RPC is declared and encoded, and the handshake that opens every connection.

An RPC is an `Api` constant next to its messages in this package. docs/development/protocol.md lists their keys.
Messages are msgspec structs that are encoded as MessagePack arrays. `protocol.versions` describes how a message
can change. Topic ids are 16 bytes, and timestamps are milliseconds since the epoch.
"""

from __future__ import annotations

from typing import Annotated, Any, TypeVar

import msgspec

from rayqueue.common.protocol.versions import NEWEST_VERSION, OLDEST_VERSION, ApiMessage, in_version
from rayqueue.common.util.version import __version__
from rayqueue.errors import ProtocolError

T = TypeVar("T")
Request = TypeVar("Request")
Response = TypeVar("Response")

# Kafka's API keys are below 100. Keys from here on are rayqueue's own.
FIRST_NATIVE_KEY = 10_000

# Every list and every id in a client's request has a limit, so that one request cannot occupy the server's event loop.
# The decoder enforces the limits before a handler sees the request.
MAX_SHORT_LIST = 1_000  # For independent items. A client splits more of them over several requests.
MAX_LONG_LIST = 100_000  # For topics or partitions that belong together. It is the default of `max.partitions`.
# The partitions that one request may create or reassign. Every process applies the change in one step. Kafka has the
# same limit for new partitions.
MAX_CHANGED_PARTITIONS = 10_000
MAX_NAME_CHARACTERS = 1_024  # Handlers reject shorter invalid names with a more specific error.
# A message is decoded in one step. This limit bounds that step for lists that contain other lists.
MAX_MESSAGE_BYTES = 4 << 20

ShortList = Annotated[list[T], msgspec.Meta(max_length=MAX_SHORT_LIST)]
LongList = Annotated[list[T], msgspec.Meta(max_length=MAX_LONG_LIST)]
Name = Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARACTERS)]
TopicId = Annotated[bytes, msgspec.Meta(max_length=16)]

encode = msgspec.msgpack.Encoder().encode

_decoders: dict[Any, msgspec.msgpack.Decoder[Any]] = {}


def decoder[T](message_type: type[T]) -> msgspec.msgpack.Decoder[T]:
    """Returns the cached decoder of a message type."""
    found = _decoders.get(message_type)
    if found is None:
        found = _decoders[message_type] = msgspec.msgpack.Decoder(message_type)
    return found


def decode[T](data: bytes | memoryview, message_type: type[T]) -> T:
    """Decodes a message.

    Raises:
        ProtocolError: The bytes are not a valid message of this type.
    """
    try:
        return decoder(message_type).decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise malformed(message_type, error) from error


def malformed(message_type: Any, error: Exception) -> ProtocolError:
    """Returns the exception for a message that failed to decode."""
    name = getattr(message_type, "__name__", "message")
    return ProtocolError(f"Received a malformed {name} ({error}). Check that the peer runs a rayqueue release.")


class Api[Request, Response]:
    """The declaration of one RPC.

    Most RPCs have one response for each request. A streaming RPC has any number of responses, which all carry the
    correlation id of the request. A one-way RPC has none.

    Args:
        key: The API key in the request header.
        name: The name in logs and errors.
        request: The type of the request message.
        response: The type of the response message.
        members_only: Whether the caller needs the cluster's member credential.
        forwarded: Whether a member sends the request on behalf of a client. It then waits for its turn like the
            requests of clients, although it is `members_only`.
        max_bytes: The limit for the MessagePack message of a client, without the record batches.
        min_version: The oldest version of the RPC that this release supports.
        max_version: The newest one.
    """

    def __init__(
        self,
        key: int,
        name: str,
        request: type[Request],
        response: type[Response],
        *,
        members_only: bool = False,
        forwarded: bool = False,
        max_bytes: int = MAX_MESSAGE_BYTES,
        min_version: int = OLDEST_VERSION,
        max_version: int = NEWEST_VERSION,
    ) -> None:
        self.key = key
        self.name = name
        self.request = request
        self.response = response
        self.members_only = members_only
        self.is_client_work = forwarded or not members_only
        self.max_bytes = max_bytes
        self.min_version = min_version
        self.max_version = max_version
        self.decode_request = decoder(request).decode
        self.decode_response = decoder(response).decode

    def __repr__(self) -> str:
        return f"Api({self.name})"

    def encode(self, message: Request | Response, version: int) -> bytes:
        """Encodes a request or a response in one of the supported versions.

        Raises:
            UnsupportedVersion: The message has a value that the version cannot express.
        """
        return encode(message if version == self.max_version else in_version(message, version))


class Empty(ApiMessage):
    """A request or a response without fields."""


class HandshakeRequest(ApiMessage):
    """Authenticates a connection. `common.network.handshake` has the steps.

    Attributes:
        proof: The proof of the client token or of the member token. It is empty in the first request.
        cluster_id: The cluster that the caller expects, or "" for any.
        broker_id: The broker or coordinator that the caller expects, or -1 for any.
        incarnation: The process that the caller expects, or "" for any. This protects against a reused port.
        nonce: Random bytes if the caller has a token.
    """

    proof: bytes = b""
    cluster_id: str = ""
    broker_id: int = -1
    incarnation: str = ""
    nonce: bytes = b""


class Identity(ApiMessage):
    """Identifies the process behind a listener.

    Attributes:
        role: "broker", "replica", "coordinator" or "group coordinator".
        cluster_id: The id of its cluster, or "" while a new coordinator does not know it.
        broker_id: The id of the broker or coordinator.
        incarnation: A random id that changes with every start of the process.
    """

    role: str
    cluster_id: str
    broker_id: int
    incarnation: str


class HandshakeResponse(ApiMessage):
    """Accepts a connection, or asks for the proof of the caller's token.

    Attributes:
        identity: The process that accepted it.
        api_versions: The lowest and the highest supported version for each API key (KIP-35).
        max_in_flight: The number of unanswered requests at which the server stops reading from the connection.
        release: The server's version of rayqueue. The caller names it if they have no version of an RPC in common.
        challenge: Random bytes for the caller's proof. A response with them describes nothing else.
        proof: The server's proof of the caller's token, or empty if the caller has not proved one.
    """

    identity: Identity
    api_versions: dict[int, tuple[int, int]]
    max_in_flight: int
    release: str = __version__
    challenge: bytes = b""
    proof: bytes = b""


class AuthenticateMessage(ApiMessage):
    """One message of a SASL exchange, in either direction. The exchange precedes the handshake."""

    mechanism: Name
    message: bytes


# The caller does not know the server's versions yet, so these APIs must not change.
AUTHENTICATE = Api(
    FIRST_NATIVE_KEY + 1, "Authenticate", AuthenticateMessage, AuthenticateMessage, min_version=0, max_version=0
)
HANDSHAKE = Api(FIRST_NATIVE_KEY, "Handshake", HandshakeRequest, HandshakeResponse, min_version=1, max_version=1)
# A peer that lacks this version of the handshake cannot name its release.
RELEASES_WITHOUT_HANDSHAKE = "0.8 or older"
