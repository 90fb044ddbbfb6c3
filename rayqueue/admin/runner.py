"""Runs an operation for a blocking or an asyncio client, so that closing the client or a cancellation ends it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Concatenate

from rayqueue.client.admin.core import AdminCore
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.common.config.clients import AdminConfig, adding_cluster_to_errors
from rayqueue.errors import ClientClosed


class Session:
    """The connections of one operation. One thread runs the operation, and any thread can end it with `close`.

    Attributes:
        settings: The settings for the consumers and producers that the operation creates.
        driver: Runs the requests of `admin`. A long loop calls its `check_usable`.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self.settings = dict(settings)
        self.driver = BlockingDriver(AdminConfig.parse(settings), "rayqueue-operation")
        self.driver.manage(self)
        self.admin = AdminCore(self.driver.metadata)

    def close(self) -> None:
        """Makes an operation that is in progress raise `ClientClosed`."""
        self.driver.close()


class OperationRunner:
    """Passes a new `Session` to each operation as its first argument."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._settings = settings
        self._sessions: set[Session] = set()
        self._closed = False

    def run[**P, T](self, operation: Callable[Concatenate[Session, P], T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs an operation on the calling thread."""
        with self._session() as session:
            return operation(session, *args, **kwargs)

    async def run_async[**P, T](
        self, operation: Callable[Concatenate[Session, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Runs an operation without blocking the event loop. A cancellation ends the operation."""
        with self._session() as session:
            return await asyncio.to_thread(operation, session, *args, **kwargs)

    def close(self) -> None:
        """Makes the operations that are in progress, and all later ones, raise `ClientClosed`."""
        self._closed = True
        for session in list(self._sessions):
            session.close()

    def check_open(self) -> None:
        """Raises `ClientClosed` after `close`."""
        if self._closed:
            raise ClientClosed("The client is closed. Create a new one.")

    @contextmanager
    def _session(self) -> Iterator[Session]:
        self.check_open()
        self._sessions.add(session := Session(self._settings))
        try:
            with adding_cluster_to_errors(self._settings):
                yield session
        finally:
            self._sessions.remove(session)
            session.close()
