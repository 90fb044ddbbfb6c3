"""The access to the cluster that the console's request handlers and background tasks share."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from typing import Any

from aiohttp import web

from rayqueue import aio
from rayqueue.client.admin.settings import AffectedTopic
from rayqueue.common.metadata.records import Record
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.addresses import format_addresses
from rayqueue.errors import BrokerNotAvailable, UnknownTopicOrPartition
from rayqueue.server.cluster.coordinator_client import MetadataListener
from rayqueue.server.cluster.process import ServerProcess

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
        access: Creates callers, slows guessing down, and has the audit log.
        ready: Set when the metadata has been loaded.
        metadata_listeners: Functions that are called after each change of the metadata, with the arguments of
            `ServerProcess.on_metadata`. The first call is a snapshot.
    """

    def __init__(self, actor: ServerProcess, ray_dashboard_url: str) -> None:
        self.ray_dashboard_url = ray_dashboard_url
        self.options = actor.options
        self.connector = actor.connector
        self.access = actor.server.access
        self.ready = asyncio.Event()
        self.metadata_listeners: list[MetadataListener] = []
        self._actor = actor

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

    async def preview_config_change(self, config: Mapping[str, Any], topic: str | None) -> list[AffectedTopic]:
        """Returns the topics that a change of settings would delete records from, which the caller must filter.

        This is the only request that the console makes as itself for a visitor. With the visitor's permissions, it
        would miss the topics that the visitor cannot see, and it could not read the cluster's defaults.
        """
        async with aio.AdminClient(self._client_settings()) as admin:
            return await admin.preview_config_change(config, topic)

    def _client_settings(self) -> dict[str, Any]:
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

    def login_settings(self, user: str, password: str) -> dict[str, Any]:
        """Returns the settings for a client that logs in with a password instead of the token."""
        login = {"token": None, "sasl.mechanism": "PLAIN", "sasl.username": user, "sasl.password": password}
        return self._client_settings() | login

    async def wait_for_topic(self, name: str) -> None:
        """Waits briefly until `state` contains a topic, because it can lag behind a creation.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
        """
        deadline = self._actor.loop.time() + TOPIC_WAIT_S
        while name not in self.state.topics:
            if not await self._actor.metadata.wait_for(self.metadata_index + 1, deadline - self._actor.loop.time()):
                raise UnknownTopicOrPartition(f"Topic {name!r} does not exist.")

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs a background task until the console stops. An exception in the task restarts the console."""
        return self._actor.spawn(coroutine)

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        """Passes a change of the metadata to the listeners."""
        self.ready.set()
        for listener in self.metadata_listeners:
            listener(state, records, index, is_snapshot)


CONTEXT = web.AppKey("context", ConsoleContext)
