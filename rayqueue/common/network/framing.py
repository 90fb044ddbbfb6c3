"""The byte layout of requests and responses.

Every frame has Kafka's envelope, so that one listener can serve both native clients and Kafka clients. All integers are
big-endian.

    request      size i32 | API key i16 | API version i16 | correlation id i32 | client id | body
    response     size i32 | correlation id i32 | error code i16 | body
    client id    length i16 (-1 for none) | UTF-8 bytes
    body         message size u32 | buffer count u32 | buffer sizes, u32 each | message | padding | buffers

The size counts the bytes that follow it. The error code and the body are specific to native RPCs. The message is
MessagePack, or the UTF-8 text of the error if the error code is not 0. The buffers hold Arrow IPC messages. The padding
aligns them to 8 bytes from the start of the frame, so that Arrow can read them in place.
"""

from __future__ import annotations

import contextlib
import fcntl
import socket
import struct
import sys
import termios
from collections.abc import Sequence
from typing import Any

from rayqueue.common.protocol.api import HANDSHAKE, RELEASES_WITHOUT_HANDSHAKE, Api, HandshakeResponse
from rayqueue.common.protocol.features import outdated_cluster_error
from rayqueue.common.util.files import PipedBytes
from rayqueue.common.util.version import __version__
from rayqueue.errors import ProtocolError, RayQueueError, UnsupportedVersion

# `bytes`, a `memoryview` of bytes, or a `pyarrow.Buffer`. A server can also send large `PipedBytes`.
type Buffer = Any

SIZE = struct.Struct(">i")
REQUEST_HEADER = struct.Struct(">hhih")
RESPONSE_HEADER = struct.Struct(">ih")
NO_CLIENT_ID = -1
REQUEST_HEADER_END = SIZE.size + REQUEST_HEADER.size
RESPONSE_HEADER_END = SIZE.size + RESPONSE_HEADER.size
_BODY_HEADER = struct.Struct(">II")
_PADDING = [bytes(-size % 8) for size in range(8)]

MAX_FRAME_BYTES = 2**31 - 1
# The limit until a server has accepted the handshake. The bytes of another protocol look like a much larger frame.
MAX_HANDSHAKE_RESPONSE_BYTES = 64 * 1024
MAX_BUFFERS = 100_000
MAX_CLIENT_ID_BYTES = 200
MAX_CORRELATION_ID = 2**31 - 1

# Frames up to this size are copied into one piece before they are sent, and out of the receive buffer on arrival.
SMALL_FRAME_BYTES = 64 * 1024

# The kernel closes a connection to a lost host after about this time.
DEAD_PEER_TIMEOUT_S = 3
_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 1, "TCP_KEEPALIVE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": DEAD_PEER_TIMEOUT_S - 1}


def build_frame(header: bytes, message: bytes, buffers: Sequence[Buffer] = ()) -> list[Buffer]:
    """Returns the pieces of a frame. A small frame has one piece.

    Args:
        header: The packed `REQUEST_HEADER` with its client id, or the packed `RESPONSE_HEADER`.
        message: The encoded message.
        buffers: The Arrow IPC messages.

    Raises:
        ProtocolError: The frame would exceed 2 GiB.
    """
    sizes = list(map(len, buffers))
    unpadded = SIZE.size + len(header) + _BODY_HEADER.size + 4 * len(sizes) + len(message)
    padding = _PADDING[unpadded & 7]
    size = unpadded + len(padding) + sum(sizes) - SIZE.size
    if size > MAX_FRAME_BYTES:
        raise ProtocolError(f"Cannot send a frame of {size} bytes. Lower max.request.size.")
    table = struct.pack(f">II{len(sizes)}I", len(message), len(sizes), *sizes)
    head = (SIZE.pack(size), header, table, message, padding)
    if size <= SMALL_FRAME_BYTES:
        return [b"".join((*head, *buffers))]
    views = (one if isinstance(one, PipedBytes) else memoryview(one).cast("B") for one in buffers if len(one))
    return [b"".join(head), *views]


def handshake_header(correlation_id: int, client_id: str, api: Api[Any, Any] = HANDSHAKE) -> bytes:
    """Returns the header of the handshake or of a request before it. No later request repeats the client id."""
    name = client_id.encode()[:MAX_CLIENT_ID_BYTES]
    return REQUEST_HEADER.pack(api.key, api.max_version, correlation_id, len(name)) + name


def split_body(frame: memoryview, start: int, copy: bool) -> tuple[memoryview, list[Buffer]]:
    """Returns the message and the buffers of a frame.

    Args:
        frame: The whole frame, including its size.
        start: The position of the body.
        copy: Whether to copy the buffers, because the frame's memory will be reused.

    Raises:
        ProtocolError: The sizes in the body do not add up to the size of the frame.
    """
    try:
        message_size, count = _BODY_HEADER.unpack_from(frame, start)
        if count > MAX_BUFFERS:
            raise ProtocolError(f"A frame has {count} buffers, but the limit is {MAX_BUFFERS}.")
        start += _BODY_HEADER.size
        sizes = struct.unpack_from(f">{count}I", frame, start) if count else ()
    except struct.error:
        raise ProtocolError(f"A frame of {len(frame)} bytes is too short for its header.") from None
    start += 4 * count
    end = start + message_size
    position = end + (-end & 7)
    if position + sum(sizes) != len(frame):
        raise ProtocolError(f"The parts of a frame do not add up to its size of {len(frame)} bytes.")
    buffers = []
    for size in sizes:
        buffer = frame[position : position + size]
        buffers.append(buffer.tobytes() if copy else buffer)
        position += size
    return frame[start:end], buffers


def handshake_error(error: RayQueueError) -> RayQueueError:
    """Returns the error to report for a handshake that has failed."""
    return outdated_cluster_error(RELEASES_WITHOUT_HANDSHAKE) if isinstance(error, UnsupportedVersion) else error


def negotiate_version(api: Api[Any, Any], handshake: HandshakeResponse) -> int:
    """Returns the highest version of an RPC that both this process and the server support.

    Raises:
        UnsupportedVersion: They have no version in common.
    """
    lowest, highest = handshake.api_versions.get(api.key, (0, -1))
    version = min(highest, api.max_version)
    if version < lowest or version < api.min_version:
        role = handshake.identity.role
        if api.key not in handshake.api_versions:
            raise UnsupportedVersion(
                f"The {role} does not support the {api.name} request. Check the address. If the cluster runs an older "
                "release of rayqueue, upgrade it."
            )
        if highest < api.min_version:
            raise outdated_cluster_error(handshake.release)
        raise UnsupportedVersion(
            f"The cluster runs rayqueue {handshake.release}, which does not work with the rayqueue {__version__} of "
            "this process. Install the cluster's release here, and restart the program. See docs/upgrades.md."
        )
    return version


def request_frame(
    api: Api[Any, Any], version: int, correlation_id: int, request: Any, buffers: Sequence[Buffer]
) -> list[Buffer]:
    """Returns the pieces of any request except the handshake. Raises the errors of `Api.encode` and `build_frame`."""
    header = REQUEST_HEADER.pack(api.key, version, correlation_id, NO_CLIENT_ID)
    return build_frame(header, api.encode(request, version), buffers)


def unacknowledged_bytes(sock: Any) -> int:
    """Returns the bytes that a TCP socket has accepted and its peer has not. It is always 0 outside of Linux."""
    if sys.platform != "linux":
        return 0
    return int.from_bytes(fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)


def set_stall_timeout(sock: Any, timeout_s: int) -> None:
    """Makes the kernel close a connection whose peer accepts no data for this time. Only Linux supports that."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        with contextlib.suppress(OSError):  # The peer has disconnected already, and the next read reports that.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_s * 1000)


def configure_socket(sock: Any, detect_unacknowledged: bool = False) -> None:
    """Disables Nagle's algorithm and enables the detection of lost hosts.

    Args:
        sock: A connected TCP socket.
        detect_unacknowledged: Whether to also close the connection when sent data stays unacknowledged, during which
            the kernel sends no keepalive probes. Use this only for small messages, because the timeout also applies
            when a healthy peer stops reading.
    """
    options = dict(_KEEPALIVE_OPTIONS, TCP_NODELAY=1)
    if detect_unacknowledged:
        set_stall_timeout(sock, DEAD_PEER_TIMEOUT_S)
    with contextlib.suppress(OSError):  # The peer has disconnected already, and the next read reports that.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
