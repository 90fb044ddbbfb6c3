"""The limits on the number and the lifetime of connections whose peers have not authenticated."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable

AUTHENTICATION_TIMEOUT_S = 10.0


class UnauthenticatedConnections:
    """Closes a connection that does not authenticate in time, and the oldest one if there are too many.

    A connection is identified by the function that closes it. It counts from its accept, which precedes TLS.

    Args:
        limit: The maximum number of connections.
    """

    def __init__(self, limit: int) -> None:
        # A flood of connections must leave file descriptors for the logs and for authenticated peers.
        open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._limit = min(limit, open_files // 2) if open_files > 0 else limit
        self._timers: dict[Callable[[], None], asyncio.TimerHandle] = {}  # The oldest is first.

    def add(self, close: Callable[[], None]) -> None:
        """Registers a connection that was just accepted."""
        self._timers[close] = asyncio.get_running_loop().call_later(AUTHENTICATION_TIMEOUT_S, close)
        if len(self._timers) > self._limit:
            close_oldest = next(iter(self._timers))
            self.remove(close_oldest)
            close_oldest()

    def remove(self, close: Callable[[], None]) -> None:
        """Forgets a connection that has authenticated or closed. Does nothing if it is not registered."""
        if (timer := self._timers.pop(close, None)) is not None:
            timer.cancel()
