"""A condition variable for coroutines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Condition:
    """Lets coroutines wait, with a timeout, until a predicate on the loop's state is true."""

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], None] = {}  # They wake in the order of their arrival.

    def notify(self) -> None:
        """Makes all waiting coroutines evaluate their predicates."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def wait_for(self, predicate: Callable[[], object], timeout_s: float) -> bool:
        """Returns True as soon as the predicate is true, or False after the timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while not predicate():
            if loop.time() >= deadline:
                return False
            waiter = loop.create_future()
            self._waiters[waiter] = None
            try:
                await asyncio.wait([waiter], timeout=deadline - loop.time())
            finally:
                del self._waiters[waiter]
        return True
