"""Keeps Ctrl-C from leaving a step incomplete or a lock held, and detects a call from a signal handler."""

from __future__ import annotations

import inspect
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from types import FrameType

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class InterruptSafeLock[L: threading.Lock | threading.RLock]:
    """Wraps a lock that the user's thread takes, so that an interrupt in a `with` statement cannot leave it held.

    Python 3.14 runs signal handlers after a call of a C function, also between the `__enter__` of a lock and its block
    (https://github.com/python/cpython/issues/148874). It runs none after a step of an iterator, or on the return from
    a Python function. `__exit__` is the lock's own, because a handler can run at the start of a Python function.

    Attributes:
        plain: The wrapped lock.
    """

    __slots__ = ("__exit__", "_acquisitions", "plain")

    def __init__(self, plain: L) -> None:
        self.plain = plain
        self.__exit__: Callable[..., None] = plain.__exit__
        self._acquisitions = iter(plain.acquire, None)

    def __enter__(self) -> None:
        for _ in self._acquisitions:
            return


@contextmanager
def deferred_interrupts() -> Iterator[None]:
    """Runs the handlers of SIGINT, SIGTERM and SIGHUP after the block instead of inside it."""
    received: list[int] = []
    try:
        with ExitStack() as restore:
            if threading.current_thread() is threading.main_thread():
                for number in _SIGNALS:
                    if callable(handler := signal.getsignal(number)):
                        restore.callback(signal.signal, number, handler)
                        signal.signal(number, lambda number, _: received.append(number))
            yield
    finally:
        for pending in dict.fromkeys(received):
            signal.raise_signal(pending)


def is_in_signal_handler() -> bool:
    """Returns whether a signal handler is on the caller's stack.

    Python has no function for this. A handler can be recognized by its argument, which is the frame that called it.
    """
    if threading.current_thread() is not threading.main_thread():
        return False
    frame = inspect.currentframe()
    while frame is not None and frame.f_back is not None:
        if _has_argument(frame, frame.f_back):
            return True
        frame = frame.f_back
    return False


def is_exit_on_signal(error: BaseException | None) -> bool:
    """Returns whether an exception is a `SystemExit` that a handler of SIGINT, SIGTERM, SIGHUP or SIGQUIT has raised.

    Another signal does not count. For example, a handler of SIGALRM ends a task that has taken too long.
    """
    if not isinstance(error, SystemExit):
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    for caller, frame in pairwise(frames):
        if _has_argument(frame, caller):
            return any(_has_argument(frame, int(number)) for number in (*_SIGNALS, signal.SIGQUIT))
    return False


def _has_argument(frame: FrameType, value: object) -> bool:
    parameters = inspect.getargvalues(frame)
    arguments = [parameters.locals.get(name) for name in parameters.args]
    further_arguments = parameters.locals.get(parameters.varargs or "")
    if isinstance(further_arguments, tuple):
        arguments += further_arguments
    return any(type(argument) is type(value) and argument == value for argument in arguments)
