"""Callers and servers of neighbouring releases agree on a version, and no field is dropped silently."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Annotated, Any

import pytest

from rayqueue.client.network.client import NetworkClient
from rayqueue.client.network.scheduler import TaskScheduler
from rayqueue.common.config.clients import CommonConfig
from rayqueue.common.network.connection import Connector
from rayqueue.common.protocol.api import Api, Identity
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.common.protocol.versions import ApiMessage, Since
from rayqueue.errors import UnsupportedVersion
from rayqueue.server.network.server import Server

HOST, TOKEN, TIMEOUT_S = "127.0.0.1", "member", 30.0


class OldItem(ApiMessage):
    name: str


class NewItem(OldItem):
    priority: Annotated[int, Since(2)] = 0
    hints: Annotated[list[str], Since(2, ignorable=True)] = []  # noqa: RUF012


OLD = Api(20_000, "Echo", dict[str, list[OldItem]], dict[str, list[OldItem]], min_version=1, max_version=1)
NEW = Api(20_000, "Echo", dict[str, list[NewItem]], dict[str, list[NewItem]], min_version=1, max_version=2)
NEWEST = Api(20_000, "Echo", NEW.request, NEW.response, min_version=2, max_version=3)

# Sends one item with an RPC, and returns the item of the response.
Call = Callable[[Api[Any, Any], OldItem], OldItem]


async def connect_as_member(port: int, cleanup: ExitStack) -> Callable[..., Awaitable[Any]]:
    connection = await Connector(TOKEN).connect(HOST, port, TIMEOUT_S)
    cleanup.callback(connection.close)
    return partial(connection.call, timeout_s=TIMEOUT_S)


class StreamTransport:
    """The transport of a client's connection, on asyncio's streams."""

    def __init__(self, streams: tuple[asyncio.StreamReader, asyncio.StreamWriter]) -> None:
        self.reader, self.writer = streams
        self.written_bytes = 0
        self.peer_uid = lambda: None
        self.write, self.close = self.writer.writelines, self.writer.transport.abort


async def connect_as_client(port: int, cleanup: ExitStack) -> Callable[..., Awaitable[Any]]:
    """Connects with the clients' network layer, which queues the first request until the handshake has completed."""
    transport = StreamTransport(await asyncio.open_connection(HOST, port))
    scheduler = TaskScheduler(lambda: 0.0)
    network = NetworkClient(CommonConfig(), scheduler, lambda _: transport)
    connection = network.connection(Endpoint(0, HOST, port, ""))
    cleanup.callback(network.close)

    async def call(api: Api[Any, Any], request: Any) -> Any:
        task = scheduler.start(connection.call(api, request, TIMEOUT_S))
        while True:
            while scheduler.delay() == 0:
                scheduler.run_due()
            if task.done:
                return task.result()
            data = await transport.reader.read(len(connection.receive_buffer))
            assert data, "The server closed the connection."
            connection.receive_buffer[: len(data)] = data
            connection.bytes_received(len(data))

    return call


@pytest.fixture(params=[connect_as_member, connect_as_client], ids=["member", "client"])
def serve(request) -> Iterator[Callable[..., Call]]:
    """Returns a function that starts a server with one RPC and connects to it."""
    with asyncio.Runner() as runner, ExitStack() as cleanup:

        def serve(served: Api[Any, Any], respond: Callable[[Any], Any] = lambda item: item) -> Call:
            server = Server(
                Identity("broker", "cluster", 0, ""), client_token="client", member_token=TOKEN, admits_owner=True
            )
            server.register(served, lambda message: {"items": list(map(respond, message["items"]))})
            cleanup.callback(server.close)
            call = runner.run(request.param(runner.run(server.listen(HOST, 0)), cleanup))
            return lambda api, item: runner.run(call(api, {"items": [item]}))["items"][0]

        yield serve


def test_both_ends_use_the_highest_version_that_they_have_in_common(serve):
    item = NewItem("a", 5, ["hint"])
    assert serve(NEW)(NEW, item) == serve(NEW)(NEWEST, item) == serve(NEWEST)(NEW, item) == item


def test_new_caller_omits_defaults_and_ignorable_fields_for_an_old_server(serve):
    call = serve(OLD)
    for _ in range(2):
        assert call(NEW, NewItem("a", hints=["hint"])) == NewItem("a")


def test_request_with_a_value_that_the_old_server_lacks_fails_alone(serve):
    call = serve(OLD)
    for _ in range(2):
        with pytest.raises(UnsupportedVersion):
            call(NEW, NewItem("a", priority=5))
    assert call(NEW, NewItem("a")) == NewItem("a")


def test_new_server_responds_in_the_version_of_an_old_caller(serve):
    call = serve(NEW, lambda item: NewItem(item.name, priority=int(item.name), hints=["hint"]))
    with pytest.raises(UnsupportedVersion):
        call(OLD, OldItem("5"))
    assert call(OLD, OldItem("0")) == OldItem("0")


@pytest.mark.parametrize(("served", "called", "item"), [(OLD, NEWEST, NewItem("a")), (NEWEST, OLD, OldItem("a"))])
def test_releases_without_a_common_version_fail(serve, served, called, item):
    with pytest.raises(UnsupportedVersion):
        serve(served)(called, item)
