"""Runs the threaded servers of version 0.1 on the new network layer. Delete this module with its last user."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import msgspec
import pyarrow as pa

from rayqueue import errors
from rayqueue.net.blocking import BlockingClient, BlockingConnection
from rayqueue.net.server import Server, ServerConnection
from rayqueue.protocol import api, controller, groups, replica
from rayqueue.protocol.api import Api, Empty, decode, decoder, encode

__all__ = ["decode", "decoder", "encode"]

T = TypeVar("T")
Action = Callable[[bytes], Any]
PROTOCOL_VERSION = 2
REPAIR_TIMEOUT_S = 15.0

_KEYS = {
    name.lower(): value.key
    for module in (controller, groups, replica)
    for name, value in vars(module).items()
    if isinstance(value, Api)
}
_KEYS |= {"follow": replica.REPLICATE.key, "group": groups.GROUP_HEARTBEAT.key, "repair": replica.VERIFY_BATCH.key}
_KEYS |= {
    name: 10_900 + i for i, name in enumerate(["watch", "attend", "quorum", "identify", "check_log", "read_batch"])
}
_APIS = {name: Api(key, name, msgspec.Raw, msgspec.Raw) for name, key in _KEYS.items()}


class Hello(msgspec.Struct):
    version: int
    kind: str
    cluster_id: str = ""
    broker_id: int = -1
    incarnation: str = ""
    client_id: str = ""


class DataCall(msgspec.Struct, array_like=True):
    action: str
    body: bytes


class Welcome(msgspec.Struct):
    version: int
    cluster_id: str
    broker_id: int
    incarnation: str
    max_in_flight: int
    nonce_path: str
    nonce: str


def Identity(version: int, cluster_id: str, role: str, broker_id: int, incarnation: str, pid: int) -> api.Identity:
    return api.Identity(role, cluster_id, broker_id, incarnation)


def typed(kind: type[T], handler: Callable[[T], Any]) -> Action:
    return lambda body: handler(decode(body, kind))


decode_reply = decode


def on_this_host(welcome: Any) -> bool:
    return False


class Exchange:
    def __init__(self, connection: BlockingConnection, kind: str) -> None:
        self._connection, self._kind = connection, kind
        self.welcome = connection.handshake
        self.receive, self.receive_nowait = connection.receive, connection.receive_nowait
        self.receive_within, self.abort, self.close = connection.receive_within, connection.abort, connection.close

    def send(self, message: bytes, rows: list[pa.Buffer] | None = None) -> None:
        kind = self._kind
        if kind == "call":
            call = decode(message, DataCall)
            kind, message = call.action, call.body
        self._connection.send(_APIS[kind], msgspec.Raw(message), rows or ())

    def send_nowait(self, message: bytes = b"", rows: list[pa.Buffer] | None = None) -> bool:
        if message:
            self.send(message, rows)
        return True


class DataChannel(BlockingClient):
    def exchange(self, hello: Hello, timeout_s: float) -> Exchange:
        who = {"cluster_id": hello.cluster_id, "broker_id": hello.broker_id, "incarnation": hello.incarnation}
        return Exchange(self.connect(timeout_s, **who), hello.kind)  # type: ignore[arg-type]

    def call(self, action: str, request: object, reply: type[T], timeout_s: float) -> T:  # type: ignore[override]
        return super().call(Api(_KEYS[action], action, object, reply), request, timeout_s)


def request_repair(channel: DataChannel, topic_id: bytes, partition: int, offset: int) -> None:
    channel.call("repair", replica.VerifyBatchRequest(topic_id, partition, offset), Empty, REPAIR_TIMEOUT_S)


class ServerExchange:
    idle = True
    memory: Any = None

    def __init__(self, connection: ServerConnection, correlation_id: int, kind: str) -> None:
        self.hello = Hello(PROTOCOL_VERSION, kind, client_id=connection.client_id)
        self.on_idle: Callable[[], None] | None = None
        self.inbox: queue.SimpleQueue[tuple[bytes, list[pa.Buffer]] | None] = queue.SimpleQueue()
        self._connection, self._correlation_id = connection, correlation_id
        self._loop = asyncio.get_running_loop()
        connection.on_close(partial(self.inbox.put, None))

    def _later(self, function: Callable[..., None], *args: Any) -> None:
        try:
            self._loop.call_soon_threadsafe(function, *args)
        except RuntimeError:  # The server has stopped.
            return

    def receive(self) -> tuple[bytes, list[pa.Buffer]] | None:
        return self.inbox.get()

    def send(self, message: bytes, rows: Any = None, written: Callable[[], None] | None = None) -> None:
        self._later(self._connection.respond, self._correlation_id, msgspec.Raw(message), rows or ())
        if written is not None:
            self._later(written)

    def wake(self) -> None:
        if self.on_idle is not None:
            self._later(self.on_idle)

    def abort(self) -> None:
        self._later(self._connection.close)

    def run(self, handler: Callable[[ServerExchange], None]) -> None:
        try:
            handler(self)
        except errors.RayQueueError as error:
            self._later(self._connection.frame_rejected, error)
        else:
            self.abort()


class DataServer:
    def __init__(
        self,
        host: str,
        port: int,
        *,
        identity: api.Identity,
        token: str | None = None,
        member_token: str = "unused",
        actions: dict[str, Action] | None = None,
        exchanges: dict[str, Callable[[ServerExchange], None]] | None = None,
        welcome: Welcome | None = None,
        max_message_bytes: int = 100 << 20,
    ) -> None:
        self.identity = identity
        server = Server(identity, client_token=token, member_token=member_token, max_request_bytes=max_message_bytes)
        self._server = server
        all_actions: dict[str, Action] = {"identify": lambda _: identity, **(actions or {})}
        for name, action in all_actions.items():
            server.register_callback(_APIS[name], partial(self._action, action))
        for kind, handler in (exchanges or {}).items():
            server.register_callback(_APIS[kind], partial(self._stream, kind, handler))
        if welcome is not None:
            directory = replica.DataDirectory(welcome.nonce_path, welcome.nonce)
            server.register(replica.LOCATE_DATA, lambda _: directory)
            server.register(replica.SHARE_MEMORY, self._no_memory)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="legacy-server", daemon=True)
        self._thread.start()
        try:
            self.port = asyncio.run_coroutine_threadsafe(server.listen(host, port), self._loop).result()
        except OSError:
            self.shutdown()
            raise

    def _no_memory(self, _: Empty) -> replica.SharedMemory:
        raise errors.StorageError("This server shares no memory.")

    def _action(self, action: Action, connection: ServerConnection, number: int, request: Any, _: Any) -> None:
        body, loop = bytes(request), self._loop

        def run() -> None:
            try:
                reply = partial(connection.respond, number, action(body))
            except Exception as error:
                ours = error if isinstance(error, errors.RayQueueError) else errors.RayQueueError(repr(error))
                reply = partial(connection.fail, number, ours)
            try:
                loop.call_soon_threadsafe(reply)
            except RuntimeError:  # The server has stopped.
                return

        threading.Thread(target=run, daemon=True).start()

    def _stream(
        self, kind: str, handler: Any, connection: ServerConnection, number: int, request: Any, rows: Any
    ) -> None:
        exchange = connection.sessions.get(_KEYS[kind])
        if exchange is None:
            exchange = connection.sessions[_KEYS[kind]] = ServerExchange(connection, number, kind)
            threading.Thread(target=exchange.run, args=(handler,), daemon=True).start()
        exchange.inbox.put((bytes(request), list(map(pa.py_buffer, rows))))

    def shutdown(self) -> None:
        async def close() -> None:
            self._server.close()
            await asyncio.sleep(0)

        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(close(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()
