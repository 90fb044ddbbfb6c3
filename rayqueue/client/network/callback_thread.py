"""The thread on which a blocking client calls the user's callbacks."""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

log = logging.getLogger("rayqueue.client")


class CallbackThread:
    """Runs the user's callbacks in order, so that they can be slow and can use the client. It starts on demand."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.started = False
        self._queue: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._running = threading.Lock()
        self._thread_id: int | None = None

    @property
    def is_current(self) -> bool:
        """Whether the caller is a callback."""
        return threading.get_ident() == self._thread_id

    def start(self) -> None:
        threading.Thread(target=self._run, name=self._name, daemon=True).start()
        self.started = True

    def submit(self, callback: Callable[[], object]) -> None:
        self._queue.put(callback)

    def submit_calls(self, calls: Iterable[tuple[Callable[..., object], tuple[Any, ...]]]) -> None:
        """Works like `submit` for many functions, each with its arguments."""
        self._queue.put(partial(_call_each, calls))

    def run(self, callback: Callable[[], object]) -> None:
        """Works like `submit`, and starts the thread if necessary."""
        self._queue.put(callback)
        if not self.started:
            self.start()

    def stop(self) -> None:
        self._queue.put(None)

    def _run(self) -> None:
        if not self._running.acquire(blocking=False):
            return  # Concurrent or interrupted callers have started a second thread.
        self._thread_id = threading.get_ident()
        while (callback := self._queue.get()) is not None:
            _call_each([(callback, ())])
            del callback  # The callback may hold the last reference to the producer.


def _call_each(calls: Iterable[tuple[Callable[..., object], tuple[Any, ...]]]) -> None:
    for function, arguments in calls:
        try:
            function(*arguments)
        except BaseException:  # `sys.exit` would end only this thread, and `flush` would wait for it forever.
            log.exception("A callback raised an exception. The client is not affected.")
