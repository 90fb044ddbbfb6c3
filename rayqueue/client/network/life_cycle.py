"""What happens to the open clients when their process exits or forks."""

from __future__ import annotations

import atexit
import contextlib
import multiprocessing
import multiprocessing.util
import os
import queue
import sys
import weakref
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Protocol

from rayqueue.client.network.client import NetworkClient
from rayqueue.client.network.scheduler import Operation, TaskScheduler

# The time after an operation's timeout at which the caller stops waiting for a blocked I/O thread.
TIMEOUT_MARGIN_S = 1.0


class ManagedDriver(Protocol):
    """What the exit and the fork need from a driver. `drivers.Driver` documents the members."""

    scheduler: TaskScheduler
    network: NetworkClient

    def start(self, operation: Operation[Any], on_done: Callable[[BaseException | None], None]) -> None: ...
    def abandon(self) -> None: ...
    def finish_abandoned(self) -> None: ...
    def after_fork(self) -> None: ...


# Unlike a `WeakSet`, this dict can be copied while other threads change it.
live_drivers: weakref.WeakKeyDictionary[ManagedDriver, None] = weakref.WeakKeyDictionary()
_child_exit_registered_in = 0


def _open_drivers() -> list[ManagedDriver]:
    return [driver for reference in live_drivers.keyrefs() if (driver := reference()) is not None]


def _run_at_exit(operation_of: Callable[[ManagedDriver], Callable[[], Operation[Any]] | None]) -> None:
    """Runs an operation of each client that has one, and waits for all of them."""
    calls = []
    for driver in _open_drivers():
        operation = operation_of(driver)
        if operation is not None and not driver.scheduler.stopped:
            outcomes: queue.SimpleQueue[object] = queue.SimpleQueue()
            driver.start(operation(), outcomes.put)
            calls.append((outcomes, driver.network.request_timeout + TIMEOUT_MARGIN_S))
    for outcomes, timeout in calls:
        with contextlib.suppress(queue.Empty):  # The client has stopped meanwhile, and has logged what it lost.
            outcomes.get(timeout=timeout)


def flush_all() -> None:
    """Delivers the buffered records when the process exits. The clients stay open for later exit handlers."""
    _run_at_exit(attrgetter("flush_at_exit"))


def give_back_all() -> None:
    """Returns the unfinished tasks when the process exits. After a crash, they fail, because one may have caused it."""
    # A `multiprocessing` child runs its finalizers while it handles the exception.
    error = sys.exception() or getattr(sys, "last_value", None)
    if hasattr(sys, "ps1") or not isinstance(error, Exception):  # An error does not end an interactive session.
        _run_at_exit(attrgetter("give_back_at_exit"))


def _close_all() -> None:
    """Closes the clients that are still open when the process exits."""
    give_back_all()
    drivers = _open_drivers()
    for driver in drivers:
        driver.abandon()
    for driver in drivers:
        driver.finish_abandoned()


def close_at_child_exit() -> None:
    """Registers `_close_all` in a `multiprocessing` child, which does not run `atexit` handlers."""
    global _child_exit_registered_in
    if multiprocessing.parent_process() is not None and _child_exit_registered_in != os.getpid():
        _child_exit_registered_in = os.getpid()
        multiprocessing.util.Finalize(None, _close_all, exitpriority=100)


def _after_fork() -> None:
    for driver in list(live_drivers):
        driver.after_fork()
    live_drivers.clear()


atexit.register(_close_all)
os.register_at_fork(after_in_child=_after_fork)
# A child of the fork server creates clients while it imports the main module and unpickles its arguments. It then
# clears the finalizers of `multiprocessing`, and runs this hook.
multiprocessing.util.register_after_fork(live_drivers, lambda _: close_at_child_exit())
