"""Runs the user's function on another thread than the worker's loop, which can therefore continue while a call hangs.

A class is constructed on the thread that calls it, and an `async` class inside its event loop. The thread is a daemon,
because Python cannot end a call that hangs.
"""

# Decision: A worker replaces its instance when all calls have failed with a driver's `OperationalError` or
#   `InterfaceError` for two seconds. That time doubles with each replacement. Other errors of the environment keep the
#   instance.
# Reason: A sink opens its connection in the constructor, and most drivers never reconnect. The stage would otherwise
#   retry forever after each restart of the database. HTTP clients reconnect automatically.
# Cost: A class that also has a model loads it again. A class with several connections, of which only one is closed,
#   must reconnect itself.

from __future__ import annotations

import asyncio
import gc
import inspect
import queue
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any

from rayqueue.pipelines.stages.spec import StageSpec

# Receives one table of a call's result, on the thread of the call.
AddResult = Callable[[Any], None]
# Receives the exception of a call or None, on the same thread.
OnEnd = Callable[[BaseException | None], None]


def is_async(fn: Callable[..., Any]) -> bool:
    """Returns whether a function, or the `__call__` of a class or an object, is declared with `async def`."""
    while isinstance(fn, partial):
        fn = fn.func
    owner = fn if inspect.isclass(fn) else type(fn)
    candidates = (fn, owner.__call__)
    return any(inspect.iscoroutinefunction(call) or inspect.isasyncgenfunction(call) for call in candidates)


class UserFunction:
    """The function of a stage, or the instance of its class."""

    def __init__(self, spec: StageSpec) -> None:
        self._spec = spec
        self._function: Any = None if inspect.isclass(spec.fn) else spec.fn
        self._is_async = spec.fn is not None and is_async(spec.fn)
        self._loop = asyncio.new_event_loop()
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._tasks: set[asyncio.Task[None]] = set()
        threading.Thread(target=self._serve, name="rayqueue-stage-function", daemon=True).start()

    def close(self) -> None:
        """Ends the thread after the current call, and cancels the calls of an `async` function."""
        if self._is_async:
            self._loop.call_soon_threadsafe(self._loop.stop)
        else:
            self._jobs.put(None)

    def submit(self, job: Callable[[], None]) -> None:
        """Runs a job on the function's thread. The job must not raise an exception."""
        if self._is_async:
            self._loop.call_soon_threadsafe(job)
        else:
            self._jobs.put(job)

    # The remaining methods run on the function's thread.

    @property
    def is_constructed(self) -> bool:
        return self._function is not None

    def construct(self) -> BaseException | None:
        """Constructs the class, if the stage has one, and returns the constructor's exception or None."""
        spec = self._spec
        if inspect.isclass(spec.fn):
            if self._function is not None:  # Two instances of a model may not fit into the memory.
                self._function = None
                gc.collect()
            try:
                self._function = spec.fn(*spec.fn_constructor_args, **spec.fn_constructor_kwargs)
            except BaseException as error:
                return _from_user_code(error)
        return None

    def invoke(self, batch: Any, add_result: AddResult, on_end: OnEnd) -> None:
        """Calls the function. The call of an `async` function continues in the background."""
        if self._is_async:
            task = self._loop.create_task(self._call_async(batch, add_result, on_end))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        else:
            try:
                self._call(batch, add_result)
            except BaseException as error:  # The user's code can also raise `SystemExit`.
                on_end(_from_user_code(error))
            else:
                on_end(None)

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            if self._is_async:
                runner.get_loop().run_forever()
            else:
                while (job := self._jobs.get()) is not None:
                    job()

    def _apply(self, batch: Any) -> Any:
        return self._function(batch, *self._spec.fn_args, **self._spec.fn_kwargs)

    def _call(self, batch: Any, add_result: AddResult) -> None:
        result = self._apply(batch)
        if inspect.isawaitable(result) or isinstance(result, AsyncIterator):  # A lambda can wrap an `async` function.
            self._loop.run_until_complete(_await_result(result, add_result))
        else:
            _add_parts(result, add_result)

    async def _call_async(self, batch: Any, add_result: AddResult, on_end: OnEnd) -> None:
        try:
            await _await_result(self._apply(batch), add_result)
        except BaseException as error:  # The user's code can also raise `SystemExit` or `CancelledError`.
            on_end(_from_user_code(error))
        else:
            on_end(None)


async def _await_result(result: Any, add_result: AddResult) -> None:
    if isinstance(result, AsyncIterator):
        try:
            async for part in result:
                add_result(part)
        finally:
            if inspect.isasyncgen(result):
                await result.aclose()
    else:
        _add_parts(await result, add_result)


def _add_parts(result: Any, add_result: AddResult) -> None:
    try:
        for part in result if isinstance(result, Iterator) else [result]:
            add_result(part)
    finally:
        # The traceback of a rejected part would keep a generator suspended, with everything that it has opened.
        if inspect.isgenerator(result):
            result.close()


def _from_user_code(error: BaseException) -> BaseException:
    """Removes the frames of this module and of the event loop from the start of an error's traceback."""
    entry = error.__traceback__
    # The last frame stays, because a call with the wrong arguments has no frame in the user's code.
    while entry is not None and entry.tb_next is not None:
        if entry.tb_frame.f_globals.get("__name__") not in (__name__, "asyncio.base_events"):
            break
        entry = entry.tb_next
    return error.with_traceback(entry)
