"""Connects the threaded actors of version 0.1 to the new coordinator client. Delete this package with its last user."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from typing import Any

from rayqueue.actors.actor import BrokerActor
from rayqueue.actors.options import BrokerOptions
from rayqueue.actors.processes.ports import until_it_listens
from rayqueue.actors.processes.progress import Progress
from rayqueue.coordination.metadata import ClusterState, Record
from rayqueue.errors import ProcessReplaced, RayQueueError
from rayqueue.protocol import controller

log = logging.getLogger(__name__)


class CoordinatorChannel:
    def __init__(self, actor: BrokerActor) -> None:
        self._actor = actor

    def call(self, action: str, request: object, reply: type[Any], timeout_s: float) -> Any:
        api = getattr(controller, action.upper())
        return self._actor.call_coroutine(lambda: self._actor.coordinator.call(api, request, timeout_s), timeout_s + 5)


class _Client(BrokerActor):
    registration: Registration

    async def run(self) -> None:
        stored = await self.run_blocking(self._read_coordinator_addresses)
        self.coordinator.start([*self.options.coordinators, *stored])

    async def close(self) -> None:
        for task in asyncio.all_tasks():
            if "call_coroutine" in repr(task.get_coro()):
                task.cancel()

    def _metadata_loaded(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        owner = self.registration
        if self.stopping:
            return
        named = owner.registrant(state)
        is_ours = named is not None and named.incarnation == self.incarnation
        self._update_coordinator_addresses(state)
        try:
            owner.on_metadata(state, records, is_ours)
        except RayQueueError as error:
            log.warning("Failed to apply the metadata: %s", error)
            self.loop.call_later(0.1, owner.look_again)
            return
        self.coordinator.report_applied(index)
        if named is not None and not is_ours and index >= self._registration_index:
            self.on_failure(ProcessReplaced(f"Process {named.incarnation} has replaced this one."))


class Registration:
    def __init__(
        self,
        options: BrokerOptions,
        registrant: Callable[[ClusterState], Any],
        on_metadata: Callable[[ClusterState, list[Record], bool], None],
        on_failure: Callable[[BaseException], None],
        **keywords: Any,
    ) -> None:
        self.registrant, self.on_metadata, self.follower = registrant, on_metadata, self
        self._client = _Client("replica", options, on_failure=on_failure, **keywords)
        self._client.registration = self
        self._client.start()
        self.incarnation = self._client.incarnation
        self.coordinator = CoordinatorChannel(self._client)
        self._stopping = threading.Event()

    def start(self, progress: Progress, listen: Callable[[], int | None], register: Callable[[int], None]) -> None:
        self._starter = threading.Thread(target=self._start, args=(progress, listen, register), daemon=True)
        self._starter.start()

    def _start(self, progress: Progress, listen: Callable[[], int | None], register: Callable[[int], None]) -> None:
        port = until_it_listens(listen, progress, self._stopping)
        while port is not None and not self._stopping.is_set():
            try:
                register(port)
                self._client.call_on_loop(self._client.coordinator.open_session)
                return
            except ProcessReplaced as error:
                self._client.on_failure(error)
                return
            except RayQueueError as error:
                progress.waiting(str(error)) if error.retriable else progress.failed(error)
                self._stopping.wait(0.05)

    def send(self, action: str, request: object) -> None:
        self._client._registration_index = self.coordinator.call(action, request, object, 5.0).index

    def look_again(self) -> None:
        client = self._client
        if not client.stopping:
            client.loop.call_soon_threadsafe(
                lambda: client._metadata_loaded(client.metadata.state, [], client.metadata.index, False)
            )

    def end_requests(self) -> None:
        self._stopping.set()
        self._client.stop()
        self._starter.join(10.0)

    def end(self, timeout_s: float = 2.0) -> bool:
        return True
