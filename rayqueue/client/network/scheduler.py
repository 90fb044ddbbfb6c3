"""Runs the callbacks, timers and coroutines of one client.

The scheduler does no I/O and has no thread. A driver calls `run_due` and sleeps until the next deadline, so the same
client code runs on an I/O thread, on an asyncio event loop and in a simulation.

Operations are plain coroutines that retry until they succeed. They have no deadlines of their own, because
`with_timeout` cancels them. Cancellation closes the coroutine, so its `finally` blocks run but cannot await.
"""

# Decision: The blocking and the asyncio clients share coroutines that run on a small scheduler without I/O, and not on
#   an asyncio event loop.
# Reason: A private event loop on a thread does not work under gevent, where all green threads share one running loop.
#   It also cannot let the caller's thread send and receive records. The scheduler runs in virtual time in tests.
# Cost: Client code can await only the scheduler's own futures.

from __future__ import annotations

import heapq
import itertools
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterable
from functools import partial
from typing import Any, TypeVar

from rayqueue.errors import ClientClosed, RayQueueError, RequestTimeout

log = logging.getLogger("rayqueue.client")

T = TypeVar("T")
Operation = Coroutine[Any, Any, T]

MAX_DELAY_S = 3600.0  # Selectors reject very long timeouts.


class Future[T]:
    """A result that operations can await. The first outcome counts, and later ones are ignored.

    Attributes:
        done: Whether the future has an outcome.
        error: The exception if the future has failed.
    """

    __slots__ = ("_callbacks", "_result", "done", "error")

    def __init__(self) -> None:
        self.done = False
        self.error: BaseException | None = None
        self._result: Any = None
        self._callbacks: list[Callable[[], object]] = []

    def set_result(self, result: T) -> None:
        self._finish(result, None)

    def set_exception(self, error: BaseException) -> None:
        self._finish(None, error)

    def _finish(self, result: T | None, error: BaseException | None) -> None:
        if not self.done:
            self._result = result
            self.error = error
            self.done = True
            callbacks, self._callbacks = self._callbacks, []
            for callback in callbacks:
                callback()

    def result(self) -> T:
        """Returns the result or raises the exception of a future that is done."""
        if self.error is not None:
            raise self.error
        return self._result

    def add_done_callback(self, callback: Callable[[], object]) -> None:
        """Calls `callback` as soon as the future is done, which may be immediately."""
        if self.done:
            callback()
        else:
            self._callbacks.append(callback)

    def remove_done_callback(self, callback: Callable[[], object]) -> None:
        if callback in self._callbacks:
            self._callbacks.remove(callback)

    def __await__(self) -> Generator[Future[T], None, T]:
        if not self.done:
            yield self
        return self.result()


class Cancelled(Exception):
    """The outcome of a task that was cancelled without a more specific error. Users never see it."""


class ScheduledTask(Future[T]):
    """A running operation.

    Attributes:
        parent: The task that awaits this one through `with_timeout` or `gather`, or None.
        last_error: The latest error after which the operation retried. A timeout reports it as the cause.
    """

    __slots__ = ("_awaited", "_operation", "_scheduler", "last_error", "parent")

    def __init__(self, scheduler: TaskScheduler, operation: Operation[T], parent: ScheduledTask[Any] | None) -> None:
        super().__init__()
        self.parent = parent
        self.last_error: RayQueueError | None = None
        self._scheduler = scheduler
        self._operation = operation
        self._awaited: Future[Any] | None = None

    def cancel(self, error: BaseException | None = None) -> None:
        """Stops the operation and fails the task with `error`. Does nothing if the task is done."""
        if self.done:
            return
        if self._awaited is not None:
            self._awaited.remove_done_callback(self._resume)
        self._scheduler.tasks.pop(self, None)
        try:
            if not self._operation.cr_running:  # type: ignore[attr-defined]  # Otherwise `step` closes it.
                self._operation.close()
        finally:
            self.set_exception(error or Cancelled("The operation was cancelled."))

    def _resume(self) -> None:
        self._scheduler.call_soon(self.step)

    def step(self) -> None:
        """Runs the operation until it awaits a future that is not done."""
        if self.done:
            return
        scheduler = self._scheduler
        scheduler.current_task = self
        try:
            self._awaited = self._operation.send(None)
        except StopIteration as stop:
            self.set_result(stop.value)
        except Exception as error:
            self.set_exception(error)
        except BaseException as error:
            self.set_exception(RayQueueError(f"The operation was interrupted by {type(error).__name__}."))
            raise
        else:
            if self.done:
                self._operation.close()
            else:
                self._awaited.add_done_callback(self._resume)
        finally:
            scheduler.current_task = None
            if self.done:
                scheduler.tasks.pop(self, None)


class Timer:
    """A callback that is due at `deadline`, in seconds on the scheduler's clock."""

    __slots__ = ("callback", "deadline")

    def __init__(self, deadline: float, callback: Callable[[], object]) -> None:
        self.deadline = deadline
        self.callback: Callable[[], object] | None = callback

    def cancel(self) -> None:
        self.callback = None


class TaskScheduler:
    """Holds the pending work of one client.

    `call_soon` is safe in any thread and in signal handlers. All other methods need the driver's lock.

    The record path also runs on the caller's thread, where a `KeyboardInterrupt` can stop it at any point. Such code
    sets `busy` on entry and clears it on exit, and does not enter while it is set. If the scheduler finds the flag set,
    the state may be inconsistent, and it runs the recovery callbacks before anything else.

    Args:
        clock: Returns monotonic time in seconds.
        wake: Makes the driver call `run_due` soon.

    Attributes:
        now: The clock.
        busy: Whether a thread is changing the client's state, or was interrupted while doing so.
        stopped: Whether the client has finished closing. The driver then closes all connections.
    """

    def __init__(self, clock: Callable[[], float], wake: Callable[[], object] = lambda: None) -> None:
        self.now = clock
        self.wake = wake
        self.busy = False
        self.stopped = False
        self.current_task: ScheduledTask[Any] | None = None
        self.tasks: dict[ScheduledTask[Any], None] = {}
        self.ready: deque[Callable[[], object]] = deque()
        self.timers: list[tuple[float, int, Timer]] = []
        self._timer_numbers = itertools.count()
        self._timers_to_compact = 64
        self._recovery_callbacks: list[Callable[[], object]] = []

    # Callbacks

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Runs `callback` on the scheduler, after all callbacks that were added before."""
        self.ready.append(callback)
        self.wake()

    def call_later(self, delay: float, callback: Callable[[], object]) -> Timer:
        """Runs `callback` after `delay` seconds."""
        timer = Timer(self.now() + delay, callback)
        heapq.heappush(self.timers, (timer.deadline, next(self._timer_numbers), timer))
        if self.timers[0][2] is timer:
            self.wake()
        return timer

    def on_recovery(self, callback: Callable[[], object]) -> None:
        """Registers a callback that restores a consistent state after an interrupt or an internal error."""
        self._recovery_callbacks.append(callback)

    # Operations

    def start[T](self, operation: Operation[T], parent: ScheduledTask[Any] | None = None) -> ScheduledTask[T]:
        """Starts an operation whose outcome the caller handles."""
        task = ScheduledTask(self, operation, parent)
        self.tasks[task] = None
        self.call_soon(task.step)
        return task

    def spawn(self, operation: Operation[Any]) -> ScheduledTask[Any]:
        """Starts an operation in the background. An exception that it raises is logged."""
        task = self.start(operation)
        task.add_done_callback(partial(_log_failure, task))
        return task

    async def sleep(self, delay: float) -> None:
        """Waits for `delay` seconds."""
        await self.wait(Future(), delay)

    async def wait(self, future: Future[Any], timeout: float | None) -> bool:
        """Waits at most `timeout` seconds for a future, and returns whether it is done. Does not raise its error."""
        woken: Future[None] = Future()
        wake = partial(woken.set_result, None)
        timer = None if timeout is None else self.call_later(timeout, wake)
        future.add_done_callback(wake)
        try:
            await woken
        finally:
            future.remove_done_callback(wake)
            if timer is not None:
                timer.cancel()
        return future.done

    async def with_timeout[T](self, operation: Operation[T], timeout: float | None) -> T:
        """Returns the result of an operation, or cancels it after `timeout` seconds. None means no limit.

        Raises:
            RayQueueError: The time ran out. The error is the last one that the operation retried, or `RequestTimeout`.
        """
        if timeout is None:
            return await operation
        task = self.start(operation, self.current_task)
        try:
            if await self.wait(task, timeout):
                return task.result()
            raise task.last_error or RequestTimeout(
                f"The cluster did not respond within {timeout:.3g} s. Run `rayqueue status` to check it."
            )
        finally:
            task.cancel()

    async def gather[T](self, operations: Iterable[Operation[T]]) -> list[T]:
        """Runs operations concurrently and returns their results. The first error in list order cancels the rest."""
        tasks = [self.start(operation, self.current_task) for operation in operations]
        try:
            return [await task for task in tasks]
        finally:
            for task in tasks:
                task.cancel()

    def record_error(self, error: RayQueueError) -> None:
        """Stores the error that a timeout of the current operation will raise."""
        task = self.current_task
        while task is not None:
            task.last_error = error
            task = task.parent

    def stop(self) -> None:
        """Ends the client. The driver fails all remaining operations with `ClientClosed` and disconnects."""
        self.stopped = True
        self.wake()

    # The driver's side

    def recover(self) -> None:
        """Runs the recovery callbacks."""
        for callback in self._recovery_callbacks:
            callback()

    def run_due(self) -> None:
        """Runs the expired timers and the ready callbacks."""
        timers = self.timers
        ready = self.ready
        now = self.now()
        while timers and (timers[0][0] <= now or timers[0][2].callback is None):
            callback = heapq.heappop(timers)[2].callback
            if callback is not None:
                callback()
        # The limit lets the driver serve its sockets while other threads keep adding callbacks.
        for _ in range(1000):
            if not ready:
                break
            ready.popleft()()
        if len(timers) > self._timers_to_compact:
            timers[:] = sorted(entry for entry in timers if entry[2].callback is not None)
            self._timers_to_compact = 2 * len(timers) + 64

    def delay(self) -> float | None:
        """Returns the number of seconds until `run_due` has work, or None if it has none."""
        if self.ready or self.stopped:
            return 0.0
        return min(max(0.0, self.timers[0][0] - self.now()), MAX_DELAY_S) if self.timers else None

    def cancel_all(self) -> None:
        """Fails all operations with `ClientClosed`, and drops all timers."""
        while self.tasks or self.ready:
            while self.tasks:
                next(iter(self.tasks)).cancel(ClientClosed("The client is closed. Create a new one."))
            if self.ready:
                self.ready.popleft()()
        self.timers.clear()
        self._recovery_callbacks.clear()


class Semaphore:
    """Limits the number of operations that run at the same time. Waiting operations continue in their order."""

    def __init__(self, permits: int) -> None:
        self._permits = permits
        self._waiters: dict[Future[None], None] = {}

    async def acquire(self, scheduler: TaskScheduler, timeout: float | None = None) -> bool:
        """Takes a permit. Returns False if none becomes free within `timeout` seconds."""
        if self._permits:
            self._permits -= 1
            return True
        granted: Future[None] = Future()
        self._waiters[granted] = None
        try:
            return await scheduler.wait(granted, timeout)
        except BaseException:
            if granted.done:
                self.release()
            raise
        finally:
            self._waiters.pop(granted, None)

    def release(self) -> None:
        """Passes a permit to the operation that has waited longest, if there is one."""
        if self._waiters:
            granted = next(iter(self._waiters))
            del self._waiters[granted]
            granted.set_result(None)
        else:
            self._permits += 1


def _log_failure(task: ScheduledTask[Any]) -> None:
    if task.error is not None and not isinstance(task.error, (Cancelled, ClientClosed)):
        log.error("A background operation of the client failed", exc_info=task.error)
