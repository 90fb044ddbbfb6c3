"""An asyncio event loop in virtual time. Each simulated process has one, and all of them share a scheduler."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

from tests.simulation.framework import Scheduler

MAX_WAKEUP_US = 200


class Killed(BaseException):
    """Unwinds the stack of a process that was killed in the middle of a function."""


class Handle:
    """A callback that can be cancelled."""

    __slots__ = ("args", "callback")

    def __init__(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.callback: Callable[..., Any] | None = callback
        self.args = args

    def cancel(self) -> None:
        self.callback = None


class EventLoop(asyncio.AbstractEventLoop):
    """Implements the part of asyncio's interface that tasks, locks, timers and the replica manager use.

    An exception in a callback or a task ends the simulation. A function for an executor runs as a separate event of the
    scheduler. The loop runs before it starts, and again before its result arrives.

    Attributes:
        alive: False after `kill`.
        paused: Whether the process is stopped.
        executing: The function that an executor is running.
        serial_executors: The waiting jobs of each executor that has one thread, and so keeps their order.
        blocked_executors: The executors that start no function now, because their threads would wait for a lock.
        executor_delay_us: Returns the time that a function waits in an executor, or None while it hangs.
        after_step: Called after each iteration and each function of an executor.
    """

    def __init__(self, scheduler: Scheduler, random: Random) -> None:
        self.alive = True
        self.paused = False
        self.executing: Callable[..., Any] | None = None
        self.blocked_executors: list[Any] = []
        self.serial_executors: dict[Any, deque[tuple[Any, ...]]] = {}
        self.executor_delay_us: Callable[[Any, Any], int | None] = lambda executor, function: 0
        self.after_step: Callable[[], None] = lambda: None
        self._scheduler = scheduler
        self._random = random.random
        self._seconds_per_us = random.uniform(0.97, 1.03) / 1e6
        self._start_s = random.uniform(100, 1000)
        self._ready: deque[Handle] = deque()
        self._iteration_scheduled = False
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._failure: BaseException | None = None

    # The interface of asyncio

    def time(self) -> float:
        return self._start_s + self._scheduler.now_us * self._seconds_per_us

    def get_debug(self) -> bool:
        return False

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args)
        self._ready.append(handle)
        if not self._iteration_scheduled:
            self._schedule_iteration()
        return handle

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args)
        if self.alive:
            self._scheduler.after(max(0, int(delay / self._seconds_per_us)) + 1, self._timer_expired, handle)
        return handle

    def call_at(self, when: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *args)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        jobs = self.serial_executors.get(executor, deque())
        jobs.append((future, func, args))
        if len(jobs) == 1:
            self._submit(executor, future, func, args)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # The garbage collector reports futures whose exception was never retrieved. The actors only log those.
        if self.alive and "future" not in context and "exception" in context:
            self._failure = context["exception"]

    # Running

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Starts a task whose exception ends the simulation."""
        task = self.create_task(coroutine)
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        return task

    def _schedule_iteration(self) -> None:
        if self.alive and not self.paused:
            self._iteration_scheduled = True
            self._scheduler.after(int(self._random() * MAX_WAKEUP_US), self._iterate)

    def _timer_expired(self, handle: Handle) -> None:
        if handle.callback is not None:
            self._ready.append(handle)
            if not self._iteration_scheduled:
                self._iterate()

    def _iterate(self) -> None:
        ready = self._ready
        self._iteration_scheduled = True
        asyncio.events._set_running_loop(self)
        try:
            while ready and self.alive and not self.paused:
                for _ in range(len(ready)):
                    handle = ready.popleft()
                    if handle.callback is not None and self.alive:
                        handle.callback(*handle.args)
                if self._random() < 0.25:
                    break  # Other events can arrive before the next iteration.
        except Killed:
            assert not self.alive
        finally:
            asyncio.events._set_running_loop(None)
        if self._failure is not None:
            raise self._failure
        self._iteration_scheduled = False
        if self.alive:
            self.after_step()
            if ready:
                self._schedule_iteration()

    def _submit(self, executor: Any, future: asyncio.Future[Any], function: Callable[..., Any], args: Any) -> None:
        if self.alive:
            delay_us = None if self.paused else self.executor_delay_us(executor, function)
            if delay_us is None:
                self._scheduler.after(50_000, self._submit, executor, future, function, args)
            else:
                self._scheduler.after(delay_us, self._execute, executor, future, function, args)

    def _execute(self, executor: Any, future: asyncio.Future[Any], function: Callable[..., Any], args: Any) -> None:
        if self.paused or not self.alive or executor in self.blocked_executors:
            self._submit(executor, future, function, args)
            return
        if not future.cancelled():
            self._run_job(future, function, args)
        if jobs := self.serial_executors.get(executor):
            jobs.popleft()
            if jobs:
                self._submit(executor, *jobs[0])

    def _run_job(self, future: asyncio.Future[Any], function: Callable[..., Any], args: Any) -> None:
        self.executing = function
        try:
            complete, outcome = future.set_result, function(*args)
        except Killed:
            assert not self.alive
            return
        except AssertionError:
            raise
        except Exception as error:
            complete, outcome = future.set_exception, error
        finally:
            self.executing = None
        if self.alive:
            self.after_step()
            self.call_later(self._random() ** 4 * 0.003, lambda: future.done() or complete(outcome))

    def pause(self) -> None:
        """Stops the loop and its executors, like SIGSTOP."""
        self.paused = True

    def resume(self) -> None:
        """Continues, like SIGCONT."""
        self.paused = False
        if not self._iteration_scheduled:
            self._schedule_iteration()

    def kill(self) -> None:
        """Ends the process, like SIGKILL. No callback runs afterwards."""
        self.alive = False

    def close(self) -> None:
        """Releases the unfinished tasks at the end of a simulation."""
        self.kill()
        for task in list(self._tasks):
            task.get_coro().close()
