"""Connects a consumer to the life cycle of its replica: when it is ready, and whether a handler hangs.

Serve starts the consumer, then calls `reconfigure` of the deployment's object, and then its `check_health`. Only then
does it send requests. It reports none of this to the adapter, and never calls the health check of an adapter. The
adapter therefore wraps those two methods. It knows the object only as the owner of its handlers.

Serve runs `check_health` on the replica's event loop, and then no longer tolerates a loop that is blocked for minutes.
The adapter therefore adds a missing `check_health` only if the queue has a time limit.
"""

# Decision: If the queue has a time limit, the adapter wraps `check_health` of the object that owns its handlers.
# Reason: Serve never calls an adapter's health check. Ending the process instead would cost its other tasks an attempt.
# Cost: Serve's health check then times out if a coroutine blocks the event loop. A time limit that is added to the
#   queue later fails the attempts immediately, but replaces only the replicas that start afterwards.

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from rayqueue.common.util.dependencies import SERVE

with SERVE.importing():
    from ray.serve import get_replica_context
    from ray.serve.exceptions import RayServeException

    from rayqueue.common.ray import private

RECONFIGURE = "reconfigure"
CHECK_HEALTH = "check_health"


class Readiness:
    """Tracks the calls that must succeed before a replica takes further tasks. It is thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._awaited: set[str] = set()  # The names of the methods.

    def wait(self, timeout: float) -> bool:
        """Waits at most `timeout` seconds until the replica is ready, and returns whether it is."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._awaited, timeout)

    def follow(self, owner: Any, context: Any) -> None:
        """Waits for the calls with which Serve starts a deployment's object, and later for each `reconfigure`."""
        if hasattr(owner, RECONFIGURE):
            # Serve makes the first call only under these conditions.
            if private.has_user_config(context) or "rank" in inspect.signature(owner.reconfigure).parameters:
                self._begin(RECONFIGURE)
            self._wrap(owner, RECONFIGURE)
        if hasattr(owner, CHECK_HEALTH):
            self._begin(CHECK_HEALTH)
            self._wrap(owner, CHECK_HEALTH)

    def _begin(self, name: str) -> None:
        with self._changed:
            self._awaited.add(name)

    def _succeed(self, name: str) -> None:
        with self._changed:
            self._awaited.discard(name)
            self._changed.notify_all()

    def _wrap(self, owner: Any, name: str) -> None:
        method = getattr(owner, name)

        async def finish(call: Awaitable[Any]) -> Any:
            result = await call
            self._succeed(name)
            return result

        def call(*args: Any, **kwargs: Any) -> Any:
            if name == RECONFIGURE:
                self._begin(name)
            result = method(*args, **kwargs)
            if inspect.iscoroutine(result):
                return finish(result)
            self._succeed(name)
            return result

        _replace_method(owner, name, call)


def replica_context(owner: Any, adapter: Any) -> Any:
    """Returns the context of this replica if Serve starts the adapter for an object, and None if the user does."""
    try:
        context = get_replica_context()
    except RayServeException:
        return None
    return context if private.is_adapter_of(owner, adapter) else None


def owners_of(handlers: Iterable[Callable[..., Any]]) -> list[Any]:
    """Returns the objects whose methods are among the handlers, if their methods can be replaced."""
    owners = {id(handler.__self__): handler.__self__ for handler in handlers if inspect.ismethod(handler)}
    return [owner for owner in owners.values() if hasattr(owner, "__dict__") and not isinstance(owner, type)]


def add_health_check(owner: Any, find_error: Callable[[], str | None]) -> None:
    """Makes `check_health` of an object raise the error that `find_error` returns."""
    users_check = getattr(owner, CHECK_HEALTH, None)

    def check() -> Any:
        if (error := find_error()) is not None:
            raise RuntimeError(error)
        return None if users_check is None else users_check()

    _replace_method(owner, CHECK_HEALTH, check)


def _replace_method(owner: Any, name: str, call: Callable[..., Any]) -> None:
    """Keeps the signature and the kind of the user's method, because Serve can run a blocking one on a thread."""

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    method = getattr(owner, name, None)
    replacement = call_async if inspect.iscoroutinefunction(method) else call
    vars(owner)[name] = replacement if method is None else functools.wraps(method)(replacement)
