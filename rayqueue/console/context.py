"""The access to the cluster that the console's request handlers and background tasks share."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from aiohttp import web

from rayqueue import aio
from rayqueue.errors import BrokerNotAvailable, UnknownTopicOrPartition
from rayqueue.net.addresses import format_addresses
from rayqueue.server.coordination.metadata import ClusterState, Record
from rayqueue.server.coordinator_client import MetadataListener
from rayqueue.server.process import ServerProcess

T = TypeVar("T")

CLIENT_ID = "rayqueue-console"
TOPIC_WAIT_S = 0.2


class ConsoleContext:
    """The console's view of the cluster. Only the console's event loop may use it.

    Args:
        actor: The console's actor.
        ray_dashboard_url: The URL of Ray's dashboard, or "".

    Attributes:
        options: The options of the broker on whose node the console runs. They include the cluster's settings.
        connector: Opens connections to the cluster's processes, with the member credential.
        coordinator: The client for the active coordinator.
        ready: Set when the metadata has been loaded.
        metadata_listeners: Functions that are called after each change of the metadata, with the arguments of
            `ServerProcess.on_metadata`. The first call is a snapshot.
    """

    def __init__(self, actor: ServerProcess, ray_dashboard_url: str) -> None:
        self.ray_dashboard_url = ray_dashboard_url
        self.options = actor.options
        self.connector = actor.connector
        self.coordinator = actor.coordinator
        self.ready = asyncio.Event()
        self.metadata_listeners: list[MetadataListener] = []
        self._actor = actor
        self._admin: aio.AdminClient | None = None

    @property
    def state(self) -> ClusterState:
        """The console's copy of the cluster metadata. It can change or be replaced during every `await`.

        Raises:
            BrokerNotAvailable: The metadata has not been loaded yet.
        """
        self.check_ready()
        return self._actor.metadata.state

    def check_ready(self) -> None:
        """Raises `BrokerNotAvailable` if the metadata has not been loaded yet."""
        if not self.ready.is_set():
            raise BrokerNotAvailable("The console has not received the metadata from a coordinator yet. Retry later.")

    @property
    def metadata_index(self) -> int:
        """The index of the next record in the metadata log."""
        return self._actor.metadata.index

    @property
    def admin(self) -> aio.AdminClient:
        """The shared admin client. Raises the same error as `state`."""
        if self._admin is None:
            self._admin = aio.AdminClient(self.client_settings())
        return self._admin

    def client_settings(self) -> dict[str, Any]:
        """Returns the settings for a client of the cluster. They contain the client token, never the member token."""
        config = self.options.config
        certificate, key = config.node_certificate
        return {
            "bootstrap.servers": format_addresses([(one.host, one.port) for one in self.state.brokers_in_use()]),
            "client.id": CLIENT_ID,
            "token": self.options.token,
            "security.protocol": config.security_protocol,
            "ssl.ca.location": config.ssl_ca_location,
            "ssl.certificate.location": certificate,
            "ssl.key.location": key,
        }

    async def wait_for_topic(self, name: str) -> None:
        """Waits briefly until `state` contains a topic, because it can lag behind a creation.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
        """
        deadline = self._actor.loop.time() + TOPIC_WAIT_S
        while name not in self.state.topics:
            if not await self._actor.metadata.wait_for(self.metadata_index + 1, deadline - self._actor.loop.time()):
                raise UnknownTopicOrPartition(f"Topic {name!r} does not exist.")

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs a background task until the console stops. An exception in the task restarts the console."""
        return self._actor.spawn(coroutine)

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        """Passes a change of the metadata to the listeners."""
        self.ready.set()
        for listener in self.metadata_listeners:
            listener(state, records, index, is_snapshot)

    async def close(self) -> None:
        """Closes the admin client."""
        if self._admin is not None:
            await self._admin.close()


CONTEXT = web.AppKey("context", ConsoleContext)
