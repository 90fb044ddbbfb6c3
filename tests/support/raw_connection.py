"""A blocking connection for tests that send requests which the real clients would not send."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import pyarrow as pa

from rayqueue.common.network import framing
from rayqueue.common.network.framing import NO_CLIENT_ID, REQUEST_HEADER, RESPONSE_HEADER, RESPONSE_HEADER_END, SIZE
from rayqueue.common.network.handshake import Handshake
from rayqueue.common.protocol.api import AUTHENTICATE, HANDSHAKE, Api, AuthenticateMessage, HandshakeRequest, encode
from rayqueue.errors import BrokerNotAvailable, RequestTimeout, from_code

TIMEOUT_S = 30.0


class RawConnection:
    """An authenticated connection to one server. Responses are returned in the order of their arrival.

    With `user`, the connection logs in with PLAIN, and `token` is the password.
    """

    def __init__(self, host: str, port: int, token: str | None = None, user: str | None = None) -> None:
        try:
            self._socket = socket.create_connection((host, port), TIMEOUT_S)
        except OSError as error:
            raise BrokerNotAvailable(str(error)) from error
        self._correlation_id = 0
        try:
            framing.configure_socket(self._socket, detect_unacknowledged=False)
            if user is not None:
                self.call(AUTHENTICATE, AuthenticateMessage("PLAIN", f"\0{user}\0{token}".encode()))
            handshake = Handshake("" if user else token or "", HandshakeRequest(), os.geteuid)
            request = handshake.first_request
            while request is not None:
                self._write(framing.build_frame(framing.handshake_header(0, "test"), encode(request)))
                self.handshake = HANDSHAKE.decode_response(self.receive()[0])
                request = handshake.step(self.handshake)
        except BaseException:
            self.close()
            raise

    def call(self, api: Api[Any, Any], request: Any, timeout_s: float = TIMEOUT_S) -> Any:
        """Sends a request and returns the next response."""
        self.send(api, request)
        return api.decode_response(self.receive(timeout_s)[0])

    def send(self, api: Api[Any, Any], request: Any, buffers: Sequence[pa.Buffer] = ()) -> None:
        """Sends a request, and blocks while the server does not read."""
        self._correlation_id += 1
        header = REQUEST_HEADER.pack(api.key, api.max_version, self._correlation_id, NO_CLIENT_ID)
        self._write(framing.build_frame(header, encode(request), buffers))

    def receive(self, timeout_s: float = TIMEOUT_S) -> tuple[bytes, list[pa.Buffer]]:
        """Returns the message and the buffers of the next response, or raises the error that it carries."""
        self._socket.settimeout(timeout_s)
        prefix = self._read(SIZE.size)
        frame = memoryview(prefix + self._read(SIZE.unpack(prefix)[0]))
        _, code = RESPONSE_HEADER.unpack_from(frame, SIZE.size)
        message, buffers = framing.split_body(frame, RESPONSE_HEADER_END, True)
        if code:
            raise from_code(code, str(message, "utf-8"))
        return bytes(message), [pa.py_buffer(buffer) for buffer in buffers]

    def close(self) -> None:
        self._socket.close()

    def _write(self, pieces: list[Any]) -> None:
        try:
            self._socket.sendall(b"".join(pieces))
        except OSError as error:
            raise BrokerNotAvailable(str(error)) from error

    def _read(self, size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            try:
                received = self._socket.recv(min(size - len(data), 1 << 20))
            except TimeoutError as error:
                raise RequestTimeout("The server did not respond in time.") from error
            except OSError as error:
                raise BrokerNotAvailable(str(error)) from error
            if not received:
                raise BrokerNotAvailable("The server closed the connection.")
            data += received
        return data


def call(host: str, port: int, api: Api[Any, Any], request: Any, token: str | None = None) -> Any:
    """Sends one request on a new connection, and returns the response."""
    with closing(RawConnection(host, port, token)) as connection:
        return connection.call(api, request)
