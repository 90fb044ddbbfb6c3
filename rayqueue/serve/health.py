"""Makes Serve replace a replica whose handler hangs.

Serve never calls the health check of an adapter. It calls the method `check_health` of the deployment's object, which
it looks up after the consumer has started. The adapter knows that object only as the owner of its handlers.

Serve runs the method on the replica's event loop, and then no longer tolerates a loop that is blocked for minutes. The
adapter therefore adds it only if the queue has a time limit.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any


def add_health_check(handlers: Iterable[Callable[..., Any]], find_error: Callable[[], str | None]) -> None:
    """Makes `check_health` of the handlers' objects raise the error that `find_error` returns."""
    owners = {id(handler.__self__): handler.__self__ for handler in handlers if inspect.ismethod(handler)}
    for owner in owners.values():
        if hasattr(owner, "__dict__") and not isinstance(owner, type):  # Every deployment's object passes this test.
            vars(owner)["check_health"] = _combined_check(getattr(owner, "check_health", None), find_error)


def _combined_check(users_check: Callable[[], Any] | None, find_error: Callable[[], str | None]) -> Callable[[], Any]:
    """Returns a check of the same kind as the user's, because Serve can run a blocking one on a thread."""

    def check() -> Any:
        if (error := find_error()) is not None:
            raise RuntimeError(error)
        return None if users_check is None else users_check()

    async def check_async() -> None:
        await check()

    return check_async if inspect.iscoroutinefunction(users_check) else check
