"""The checks of a request that need files, a store or other nodes. The controller itself does no I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from typing import Any

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import BrokerRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.connection import Connector
from rayqueue.common.network.tls import load_contexts
from rayqueue.common.protocol.api import Api, Empty
from rayqueue.errors import (
    BrokerNotAvailable,
    MissingDependency,
    RequestTimeout,
    StorageError,
)
from rayqueue.server.backup.ownership import check_new_location
from rayqueue.server.controller.settings import BACKUP_URI
from rayqueue.server.storage.data_files import (
    check_backup_location,
)
from rayqueue.server.tiering.store_check import (
    CHECK_TIMEOUT_S,
    check_settings,
    check_store,
    check_topic_request,
    retriable_checks,
)


class RequestChecks:
    """Checks whether the nodes can use what a change names.

    Args:
        current_state: Returns the coordinator's metadata, or raises `NotController`.
        connector: Opens connections to the brokers.
        run_blocking: Runs a function on the coordinator's thread for the disk.
        data_dir: The cluster's data directory.
    """

    def __init__(
        self,
        current_state: Callable[[], ClusterState],
        connector: Connector,
        run_blocking: Callable[..., Awaitable[Any]],
        data_dir: str,
    ) -> None:
        self._current_state = current_state
        self._connector = connector
        self._run_blocking = run_blocking
        self._data_dir = data_dir

    async def check_tls_files(self, given: Mapping[str, str | None]) -> None:
        """Raises `ConfigError` if a change of settings names TLS files that this node cannot load.

        A start cannot turn TLS off, so such a change would keep the cluster from starting again.
        """
        changes = BrokerConfig.parse_changes(given)
        if any(name.startswith(("ssl.", "security.", "external.")) for name in changes):
            merged = {**self._current_state().settings.values, **changes}
            config = BrokerConfig.parse({name: value for name, value in merged.items() if value is not None})
            await self._run_blocking(load_contexts, config)

    async def check_remote_storage(self, given: Mapping[str, str | None]) -> None:
        """Raises `ConfigError` if a change of settings names an object store or a catalog that a node cannot use."""
        state = self._current_state()
        with retriable_checks():
            await check_settings(state, given, self._ask_brokers)
            uri = BrokerConfig.parse_changes(given).get(BACKUP_URI)
            is_in_use = uri == state.backup.uri and state.backup.reserved > 0
            if uri is not None and uri != state.restore.copied_from and not is_in_use:
                await asyncio.to_thread(check_backup_location, uri, self._data_dir)
                await asyncio.to_thread(check_new_location, uri, state)
                await self.check_backup_store(uri)

    async def check_backup_store(self, uri: str) -> None:
        """Raises `ConfigError` if a node cannot use a store for the backup."""
        await check_store(uri, f"{BACKUP_URI}={uri}", self._ask_brokers)

    async def check_topic_request(self, request: Any) -> None:
        """Raises `ConfigError` if a request for topics needs a store or a package that a node cannot use."""
        with retriable_checks():
            await check_topic_request(self._current_state(), request, self._ask_brokers)

    async def _ask_brokers(self, api: Api[Any, Empty], request: Any) -> str:
        """Sends a check to all brokers that are running. Returns the first failure as a sentence, or ""."""

        async def ask(broker: BrokerRecord) -> str:
            try:
                connection = await self._connector.connect(
                    broker.host,
                    broker.port,
                    CHECK_TIMEOUT_S,
                    broker_id=broker.broker_id,
                    incarnation=broker.incarnation,
                )
                with closing(connection):
                    await connection.call(api, request, CHECK_TIMEOUT_S)
            except BrokerNotAvailable:
                return ""
            except (MissingDependency, StorageError, RequestTimeout) as error:
                return f"Broker {broker.broker_id} on {broker.host} cannot use it. {error}"
            return ""

        state = self._current_state()
        brokers = [broker for broker in state.brokers.values() if broker.broker_id not in state.fenced_brokers]
        return next(filter(None, await asyncio.gather(*map(ask, brokers))), "")
