"""The console reads requests only as far as `queued.max.bytes` allows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

from aiohttp import web

from rayqueue.common.network.framing import SMALL_FRAME_BYTES
from rayqueue.console.connection import HttpConnections, overload_middleware
from rayqueue.console.security import AUTHENTICATOR
from rayqueue.server.network import memory
from rayqueue.server.network.listener import Listener, ListenerName
from rayqueue.server.network.memory import ALLOWANCE_BYTES, Charges, MemoryAccount
from rayqueue.server.network.scheduler import FairScheduler
from tests.server.network.echo_server import HOST, on_both_loops, wait_for

LIMIT_BYTES = 1 << 20
BODY_BYTES = 2 << 20


class Console:
    """The console's connections in front of an application. The header `User` logs in, and `/wait` waits."""

    def __init__(self) -> None:
        self.account = MemoryAccount(LIMIT_BYTES)
        self.released = asyncio.Event()
        self.waiting = 0
        self.port = 0
        self.writers: list[asyncio.StreamWriter] = []

    async def handle(self, request: web.Request) -> web.Response:
        if request.path == "/wait":
            self.waiting += 1
            await self.released.wait()
        return web.Response()

    async def send(self, data: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection(HOST, self.port)
        self.writers.append(writer)
        writer.write(data)
        return reader

    async def peak_until(self, condition: Callable[[], object]) -> int:
        peak = 0
        while not condition():
            peak = max(peak, self.account.arriving_bytes)
            await asyncio.sleep(0)
        return peak


@asynccontextmanager
async def serving() -> AsyncIterator[Console]:
    console, listener = Console(), Listener(ListenerName.INTERNAL)
    app = web.Application(middlewares=[overload_middleware], client_max_size=2 * BODY_BYTES)
    app[AUTHENTICATOR] = Mock(
        limit_bearer_guesses=AsyncMock(), user_session=lambda request: Mock(user=request.headers["User"])
    )
    app.router.add_post("/{name}", console.handle)
    runner = web.AppRunner(app, handler_cancellation=True)
    await runner.setup()
    connections = HttpConnections(runner.server, FairScheduler(), console.account, listener)
    console.port = await listener.open(HOST, 0, connections.new_protocol)
    try:
        yield console
    finally:
        console.released.set()
        for writer in console.writers:
            writer.transport.abort()
        listener.close()
        await runner.cleanup()


def post(size: int, path: str = "/now", user: str = "ana") -> bytes:
    return f"POST {path} HTTP/1.1\r\nHost: h\r\nUser: {user}\r\nContent-Length: {size}\r\n\r\n".encode() + bytes(size)


async def assert_succeeds(reader: asyncio.StreamReader) -> None:
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")


@on_both_loops
async def test_stalled_uploads_stay_within_the_budget_and_are_disconnected(run, monkeypatch):
    monkeypatch.setattr(memory, "CHECK_INTERVAL_S", 0.01)
    count = 6
    # The last read of each connection comes on top of its allowance.
    limit = LIMIT_BYTES // 2 + count * (ALLOWANCE_BYTES + SMALL_FRAME_BYTES) + BODY_BYTES
    async with serving() as console:
        for _ in range(count):
            await console.send(post(BODY_BYTES)[:-1])
        await wait_for(lambda: console.account.requests_are_full)
        peak = await console.peak_until(
            lambda: not console.account.arriving_bytes or console.account.arriving_bytes > limit
        )
        assert peak <= limit and console.account.evictions == count


@on_both_loops
async def test_uploads_that_together_exceed_the_budget_all_complete(run):
    async with serving() as console:
        for reader in [await console.send(post(BODY_BYTES) * 2) for _ in range(4)]:
            await assert_succeeds(reader)
            await assert_succeeds(reader)
        await wait_for(lambda: not console.account.request_bytes)


@on_both_loops
async def test_request_that_is_complete_no_longer_waits_for_memory(run):
    """The connection is idle afterwards. It would never return the right to exceed the budget."""
    async with serving() as console:
        busy = Charges(console.account, Mock())
        busy.set_user("ana")
        busy.hold(LIMIT_BYTES)
        reader = await console.send(post(ALLOWANCE_BYTES)[:-1000])
        await wait_for(lambda: console.account.arriving_bytes > ALLOWANCE_BYTES - 1000)
        console.writers[0].write(bytes(1000))
        await assert_succeeds(reader)

        busy.release(LIMIT_BYTES)
        assert not console.account.finishing


@on_both_loops
async def test_pipelined_requests_stay_charged(run):
    async with serving() as console:
        requests = post(0, "/wait") + post(30_000)
        await console.send(requests)
        await wait_for(lambda: console.waiting and console.account.request_bytes == len(requests))
        assert console.account.arriving_bytes > 30_000


@on_both_loops
async def test_waiting_handler_does_not_block_the_upload_of_another_user(run):
    async with serving() as console:
        await console.send(post(BODY_BYTES, "/wait"))
        await wait_for(lambda: console.waiting)
        await assert_succeeds(await console.send(post(BODY_BYTES, user="ben")))
