"""The interface through which request handlers use the process that runs them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from rayqueue.common.network.connection import Connector
from rayqueue.server.cluster.coordinator_client import CoordinatorClient, MetadataLoader
from rayqueue.server.cluster.options import BrokerOptions
from rayqueue.server.network.server import Server


class ServerProcess(Protocol):
    """A process that belongs to a broker. `actors.runtime.actor.BrokerActor` implements it and describes it."""

    options: BrokerOptions
    incarnation: str
    registered: bool
    loop: asyncio.AbstractEventLoop
    server: Server
    connector: Connector
    metadata: MetadataLoader
    coordinator: CoordinatorClient

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]: ...

    def run_blocking[T](self, function: Callable[..., T], *args: Any) -> asyncio.Future[T]: ...

    async def wait_until_registered(self, timeout_s: float) -> bool: ...
