"""Defers Ctrl-C during a step that must not be left incomplete, and detects a call from a signal handler."""

from __future__ import annotations

import inspect
import signal
import threading
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from types import FrameType

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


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
