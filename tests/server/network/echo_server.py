"""A server with a few RPCs for the tests of the network layer, and its raw client."""

from __future__ import annotations

import asyncio
import ssl
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any

import msgspec

from rayqueue.common.network.handshake import Handshake
from rayqueue.common.protocol.api import HANDSHAKE, Api, Empty, HandshakeRequest, HandshakeResponse, Identity
from rayqueue.server.network.native import NativeSession
from rayqueue.server.network.server import Server

HOST = "127.0.0.1"
CLIENT_TOKEN, MEMBER_TOKEN = "client", "member"
TIMEOUT_S = 30.0
ECHO = Api(20_000, "Echo", bytes, bytes)
ECHO_BUFFERS = Api(20_001, "EchoBuffers", Empty, Empty)
SECRET = Api(20_002, "Secret", Empty, str, members_only=True)
WAIT = Api(20_003, "Wait", Empty, Empty)
INFLATE = Api(20_004, "Inflate", int, bytes)


def on_both_loops(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Runs a coroutine function as a test. It must take the `run` fixture."""

    @wraps(test)
    def wrapper(**fixtures: Any) -> None:
        fixtures["run"](asyncio.wait_for(test(**fixtures), TIMEOUT_S))

    return wrapper


class EchoServer(Server):
    def __init__(self, **options: Any) -> None:
        identity = Identity("broker", "cluster", 1, "incarnation")
        super().__init__(identity, client_token=CLIENT_TOKEN, member_token=MEMBER_TOKEN, **options)
        self.released = asyncio.Event()
        self.handled = 0
        self.register(ECHO, lambda request: request)
        self.register(SECRET, lambda _: "secret")
        self.register(WAIT, self._wait)
        self.register(INFLATE, self._inflate)
        self.register_callback(ECHO_BUFFERS, self._echo_buffers)

    async def _wait(self, _: Empty) -> Empty:
        self.handled += 1
        await self.released.wait()
        return Empty()

    def _inflate(self, size: int) -> bytes:
        self.handled += 1
        return bytes(size)

    def _echo_buffers(self, native: NativeSession, correlation_id: int, _: Empty, buffers: list[Any]) -> None:
        native.respond(ECHO_BUFFERS, correlation_id, Empty(), buffers)


@asynccontextmanager
async def serving(tls: ssl.SSLContext | None = None, **options: Any) -> AsyncIterator[EchoServer]:
    server = EchoServer(uses_tls=tls is not None, **options)
    server.internal.tls = tls
    await server.listen(HOST, 0)
    try:
        yield server
    finally:
        server.close()


def frame(key: int, message: Any, *buffers: bytes, version: int | None = None, correlation_id: int = 7) -> bytes:
    if version is None:
        version = HANDSHAKE.max_version if key == HANDSHAKE.key else ECHO.max_version
    encoded = msgspec.msgpack.encode(message)
    head = struct.pack(">hhih3s", key, version, correlation_id, 3, b"raw")
    head += struct.pack(f">II{len(buffers)}I", len(encoded), len(buffers), *map(len, buffers)) + encoded
    payload = head + bytes(-(4 + len(head)) % 8) + b"".join(buffers)
    return struct.pack(">i", len(payload)) + payload


class RawClient:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def read_frame(self) -> bytes:
        (size,) = struct.unpack(">i", await self.reader.readexactly(4))
        return await self.reader.readexactly(size)

    async def receive(self) -> tuple[int, Any, bytes]:
        """Returns the error code, the message and the bytes of the buffers."""
        data = await self.read_frame()
        _, code, message_size, count = struct.unpack_from(">ihII", data)
        start = 14 + 4 * count
        message = data[start : start + message_size]
        buffers = data[len(data) - sum(struct.unpack_from(f">{count}I", data, 14)) :]
        return code, message.decode() if code else msgspec.msgpack.decode(message), buffers

    async def call(self, request: bytes) -> tuple[int, Any, bytes]:
        self.writer.write(request)
        return await self.receive()

    async def handshake_frame(self, token: str, *expected: Any) -> bytes:
        """Requests a challenge, and returns the request with the proof. `expected` has the server's identity."""
        handshake = Handshake(token, HandshakeRequest(b"", *expected), lambda: None)
        _, response, _ = await self.call(frame(HANDSHAKE.key, handshake.first_request))
        return frame(HANDSHAKE.key, handshake.step(msgspec.convert(response, HandshakeResponse)))

    async def wait_closed_by_server(self) -> None:
        try:
            assert await self.reader.read() == b""
        except ConnectionResetError:
            return


@asynccontextmanager
async def raw_client(server: Server, token: str | None = CLIENT_TOKEN, **options: Any) -> AsyncIterator[RawClient]:
    client = RawClient(*await asyncio.open_connection(HOST, server.port, **options))
    try:
        if token is not None:
            assert (await client.call(await client.handshake_frame(token)))[0] == 0
        yield client
    finally:
        client.writer.transport.abort()


async def wait_for(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.001)
