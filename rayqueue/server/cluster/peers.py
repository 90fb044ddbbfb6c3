"""A process's connections to the other processes of the cluster, for requests on behalf of clients."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Protocol

from rayqueue.common.network.connection import ClientConnection, Connector
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol.api import Api, Request, Response

CONNECT_TIMEOUT_S = 5.0


class Peer(Protocol):
    """The registration of a process."""

    @property
    def broker_id(self) -> int: ...

    @property
    def host(self) -> str: ...

    @property
    def port(self) -> int: ...

    @property
    def incarnation(self) -> str: ...


class CallingProcess(Protocol):
    """The members of `Actor` that the connections need."""

    loop: asyncio.AbstractEventLoop
    connector: Connector

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...


class PeerConnections:
    """Keeps one connection to each process that has been called, until either process stops."""

    def __init__(self, process: CallingProcess) -> None:
        self._process = process
        self._connections: dict[str, ClientConnection] = {}  # By incarnation.
        self._connecting: dict[str, asyncio.Task[ClientConnection]] = {}
        process.spawn(self._close_when_stopped())

    async def call(
        self,
        peer: Peer,
        api: Api[Request, Response],
        request: Request,
        timeout_s: float,
        buffers: Sequence[Buffer] = (),
    ) -> Response:
        """Sends a request and returns its response.

        Raises:
            BrokerNotAvailable: The process cannot be reached, or has been replaced.
            RequestTimeout: No response arrived in time. The request may have taken effect.
            RayQueueError: The process responded with this error.
        """
        connection = self._connections.get(peer.incarnation)
        if connection is None:
            if peer.incarnation not in self._connecting:
                task = self._connecting[peer.incarnation] = self._process.loop.create_task(self._connect(peer))
                task.add_done_callback(lambda done: done.cancelled() or done.exception())  # All callers may be gone.
            connection = await asyncio.shield(self._connecting[peer.incarnation])
        return await connection.call(api, request, timeout_s, buffers)

    async def _connect(self, peer: Peer) -> ClientConnection:
        try:
            connection = await self._process.connector.connect(
                peer.host, peer.port, CONNECT_TIMEOUT_S, broker_id=peer.broker_id, incarnation=peer.incarnation
            )
        finally:
            del self._connecting[peer.incarnation]

        def forget() -> None:
            self._connections.pop(peer.incarnation, None)

        if not connection.closed:
            self._connections[peer.incarnation] = connection
            connection.on_close(forget)
        return connection

    async def _close_when_stopped(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            for task in list(self._connecting.values()):
                task.cancel()
            for connection in list(self._connections.values()):
                connection.close()
