"""Processes with an asyncio loop and blocking threads, in the virtual time of a `Scheduler`.

A thread is a greenlet, which runs only between two actions of the scheduler. The seed therefore determines the order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from typing import Any

from greenlet import getcurrent, greenlet

from tests.simulation.framework import Scheduler


class Process(asyncio.AbstractEventLoop):
    """An event loop with its threads. They stop without any cleanup when `is_alive` becomes False."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.is_alive = True
        self._scheduler = scheduler
        self._ready: deque[asyncio.Handle] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._threads: dict[Thread, None] = {}
        self._errors: list[BaseException] = []

    def start_thread(self, function: Callable[[], object]) -> None:
        thread = Thread(self, self._scheduler, function, self._threads)
        self._scheduler.after(0, thread.resume)

    def close(self) -> None:
        """Unwinds the tasks and the threads. The garbage collector would run their cleanup against the real Ray."""
        self.is_alive = False
        for task in list(self._tasks):
            task._log_destroy_pending = False
            task.get_coro().close()
        for thread in list(self._threads):
            thread.throw()

    def _run(self) -> None:
        asyncio._set_running_loop(self)
        try:
            while self._ready and self.is_alive:
                if not self._ready[0].cancelled():
                    self._ready[0]._run()
                self._ready.popleft()
        finally:
            asyncio._set_running_loop(None)
        if self._errors:
            raise self._errors.pop()

    def _add(self, handle: asyncio.Handle) -> None:
        if self.is_alive and not handle.cancelled():
            if not self._ready:
                self._scheduler.after(0, self._run)
            self._ready.append(handle)

    # The interface of asyncio

    def time(self) -> float:
        return self._scheduler.now_us / 1e6

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._add(handle)
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._scheduler.at(int(when * 1e6) + 1, self._add, handle)
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor(self, _: object, function: Callable[[], Any]) -> asyncio.Future[Any]:
        response = Response()
        self.start_thread(lambda: response.set_outcome_of(function))
        return response.to_asyncio(self)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if "handle" in context:  # The other reports come from the garbage collector.
            self._errors.append(context["exception"])

    def get_debug(self) -> bool:
        return False

    def _timer_handle_cancelled(self, _: object) -> None:
        pass


class Thread(greenlet):
    """A thread of a process. It is a key of `running` until it has ended."""

    def __init__(
        self, process: Process, scheduler: Scheduler, function: Callable[[], object], running: dict[Thread, None]
    ) -> None:
        super().__init__(function)
        self.scheduler = scheduler
        self._process = process
        self._running = running
        running[self] = None

    def resume(self) -> None:
        if self._process.is_alive:
            self.parent = getcurrent()
            self.switch()
            if self.dead:
                del self._running[self]


def sleep(seconds: float) -> None:
    """Blocks the current thread."""
    thread = getcurrent()
    thread.scheduler.after(int(seconds * 1e6), thread.resume)
    thread.parent.switch()


class Response:
    """A result for which a task or a thread can wait, like Ray's `ObjectRef`. The first outcome counts."""

    def __init__(self) -> None:
        self.is_done = False
        self._value: Any = None
        self._callbacks: list[Callable[[], object]] = []

    def set(self, value: Any) -> None:
        """Sets the result, or the error if the value is an exception."""
        if not self.is_done:
            self.is_done = True
            self._value = value
            for callback in self._callbacks:
                callback()

    def set_outcome_of(self, function: Callable[[], Any]) -> None:
        try:
            self.set(function())
        except Exception as error:
            self.set(error)

    def to_asyncio(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[Any]:
        future = loop.create_future()

        def complete() -> None:
            if not future.done():
                (future.set_exception if isinstance(self._value, Exception) else future.set_result)(self._value)

        self._callbacks.append(complete)
        return future

    def __await__(self) -> Generator[Any, None, Any]:
        return self.to_asyncio(asyncio.get_running_loop()).__await__()

    def future(self) -> Response:
        return self

    def result(self, timeout_s: float) -> Any:
        """Blocks the current thread until the outcome is set. Raises `TimeoutError` after the timeout."""
        thread = getcurrent()
        self._callbacks.append(lambda: thread.scheduler.after(0, thread.resume))
        thread.scheduler.after(int(timeout_s * 1e6), self.set, TimeoutError())
        thread.parent.switch()
        if isinstance(self._value, Exception):
            raise self._value
        return self._value
