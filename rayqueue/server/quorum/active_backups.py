"""Connects the `BackupManager` to the active coordinator."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

from rayqueue.common.format.backup import BackupStore
from rayqueue.common.metadata.records import ReplicaActorRecord, SettingsRecord
from rayqueue.common.metadata.state import MetadataImage
from rayqueue.common.protocol.api import Api
from rayqueue.common.util.clock import wall_ms
from rayqueue.server.backup.manager import BackupManager
from rayqueue.server.backup.ownership import CONCURRENT_DELETIONS
from rayqueue.server.cluster.options import (
    CoordinatorOptions,
)
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.controller.node import CoordinatorNode
from rayqueue.server.quorum.request_checks import RequestChecks
from rayqueue.server.storage.data_files import (
    misplaced_stores,
)


class BackupHost(Protocol):
    """What the backups need from the coordinator's process. `actors.coordinator.Coordinator` describes the members."""

    options: CoordinatorOptions
    incarnation: str
    loop: asyncio.AbstractEventLoop
    checks: RequestChecks

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]: ...

    async def submit(self, request: Any) -> Any: ...


class ActiveBackups:
    """Runs a `BackupManager` while a coordinator is active in one epoch. It implements `BackupServices`."""

    def __init__(self, coordinator: BackupHost, node: CoordinatorNode, peers: PeerConnections, epoch: int) -> None:
        self.epoch = epoch
        self.incarnation = coordinator.incarnation
        self._coordinator = coordinator
        self._node = node
        self._peers = peers
        # One thread remains for the rounds, and one for the check of the tiered files.
        self._pool = ThreadPoolExecutor(CONCURRENT_DELETIONS + 2, "backup")
        self._checked_settings: SettingsRecord | None = None
        self._misplaced: asyncio.Future[list[str]] | None = None
        self.manager = BackupManager(self)
        self.location_problems()
        self._task = coordinator.spawn(self.manager.run())
        self._task.add_done_callback(lambda _: self._pool.shutdown(wait=False, cancel_futures=True))

    def stop(self) -> None:
        """Cancels the manager."""
        self._task.cancel()

    def location_problems(self) -> list[str]:
        """Returns the result of `misplaced_stores`. A thread computes it, because a mount can hang."""
        state = self.image.state
        if self._misplaced is None or state.settings != self._checked_settings:
            self._checked_settings = state.settings
            uris = state.config.backup_uri, state.config.remote_storage_uri
            self._misplaced = self.run(misplaced_stores, *uris, self._coordinator.options.data_dir)
        return self._misplaced.result() if self._misplaced.done() else []

    @property
    def image(self) -> MetadataImage:
        return self._node.image

    def wall_ms(self) -> int:
        return wall_ms()

    def random_id(self) -> int:
        return secrets.randbits(64)

    def open_store(self, uri: str) -> BackupStore:
        return BackupStore.open(uri)

    def run[T](self, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        return self._coordinator.loop.run_in_executor(self._pool, function, *args)

    async def check_store(self, uri: str) -> None:
        await self._coordinator.checks.check_backup_store(uri)

    async def call[T](self, actor: ReplicaActorRecord, api: Api[Any, T], request: Any, timeout_s: float) -> T:
        return await self._peers.call(actor, api, request, timeout_s)

    async def submit(self, request: Any) -> Any:
        controller = self._node.controller
        if controller is None or controller.epoch != self.epoch:
            raise self._node.not_controller_error()
        return await self._coordinator.submit(request)
