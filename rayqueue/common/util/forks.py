"""Makes a fork safe for the clients of the child.

A child has only the thread that has forked. If another thread was importing a module or was holding a global lock, that
step never ends in the child. A fork therefore waits while another thread is in such a step on behalf of rayqueue. It
finds these threads by their stacks, because Python and the libraries import many modules lazily.

The handlers must be registered before the fork, so `import rayqueue` imports this module.
"""

from __future__ import annotations

# This module and `logging` take a lock before each fork. Their handlers must be registered first, so that they run
# after the wait. An import that the fork waits for may need such a lock.
import concurrent.futures.thread  # noqa: F401
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

log = logging.getLogger("rayqueue.client")


# The wait has a limit, because the other thread may be waiting for the thread that forks.
MAX_FORK_DELAY_S = 30.0
POLL_INTERVAL_S = 0.002

_IMPORT_FILE = "<frozen importlib._bootstrap>"
_delaying_code: set[CodeType] = set()
_inherited_connection = False
_inherited_store_client = False


def delays_forks[Function: Callable[..., Any]](function: Function) -> Function:
    """Makes a fork wait while another thread runs the function. A call of the function costs no additional time."""
    _delaying_code.add(function.__code__)
    return function


def has_inherited_ray_connection() -> bool:
    """Returns whether this process has a Ray connection that belongs to an ancestor. Every call to Ray then hangs."""
    return _inherited_connection


def has_inherited_store_client() -> bool:
    """Returns whether an ancestor had loaded obstore before the fork. Every request to a bucket can then hang.

    All clients of obstore share one set of threads, which a fork does not copy and which it cannot start again.
    """
    return _inherited_store_client


def _is_in_unsafe_step(frame: FrameType | None) -> bool:
    """Returns whether rayqueue is in an import or a delaying function on a frame's stack."""
    has_step = False
    while frame is not None:
        code = frame.f_code
        if code.co_filename == _IMPORT_FILE or code in _delaying_code:
            has_step = True
        if has_step and str(frame.f_globals.get("__name__")).partition(".")[0] == "rayqueue":
            return True
        frame = frame.f_back
    return False


def _has_unsafe_thread() -> bool:
    stacks = sys._current_frames()
    stacks.pop(threading.get_ident(), None)
    return any(map(_is_in_unsafe_step, stacks.values()))


def _before_fork() -> None:
    deadline = time.monotonic() + MAX_FORK_DELAY_S
    while _has_unsafe_thread():
        if time.monotonic() > deadline:
            log.warning(
                "The process forks while another thread has been importing a module or connecting for %g s. Clients "
                "may hang in the child. Fork before you start that thread, or use the start method 'spawn'.",
                MAX_FORK_DELAY_S,
            )
            return
        time.sleep(POLL_INTERVAL_S)


def is_ray_initialized() -> bool:
    """Returns whether this process is connected to Ray, without importing Ray."""
    is_initialized = getattr(sys.modules.get("ray"), "is_initialized", None)  # Another thread may be importing Ray.
    return is_initialized is not None and is_initialized()


def _after_fork_in_child() -> None:
    global _inherited_connection, _inherited_store_client
    _inherited_connection = is_ray_initialized()
    _inherited_store_client = "obstore" in sys.modules


os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
