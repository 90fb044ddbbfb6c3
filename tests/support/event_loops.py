"""Runs a test that is a coroutine function."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any

from tests.support.env import TIMEOUT


def on_event_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Runs a test on a new loop, and fails it if an exception reaches the loop's handler."""

    @wraps(test)
    def run(**fixtures: Any) -> None:
        unhandled: list[dict[str, Any]] = []

        async def main() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
            await asyncio.wait_for(test(**fixtures), 1.5 * TIMEOUT)

        asyncio.run(main())
        assert unhandled == []

    return run
