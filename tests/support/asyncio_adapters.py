"""Blocking adapters for the clients of `rayqueue.aio`, so that the same tests exercise both kinds of client.

`pytest --clients asyncio` substitutes these classes for `Producer`, `Consumer` and `AdminClient`. The clients live on
one event loop in a background thread, and each call of an adapter waits for the corresponding call on that loop.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import Future, TimeoutError as FutureTimeout
from typing import Any

from rayqueue import aio

_starting = threading.Lock()
_current_thread = threading.local()  # In a rebalance callback's thread, `calls` is the queue of the callback's task.


def _event_loop() -> asyncio.AbstractEventLoop:
    with _starting:
        return _start_event_loop()


@functools.cache
def _start_event_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="event loop of the tests", daemon=True).start()
    return loop


def _run(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Runs a coroutine on the loop and returns its result. A `KeyboardInterrupt` cancels it."""
    calls = getattr(_current_thread, "calls", None)
    if calls is None:
        future = asyncio.run_coroutine_threadsafe(coroutine, _event_loop())
    else:
        future = Future()
        _event_loop().call_soon_threadsafe(calls.put_nowait, (coroutine, future))
    try:
        return future.result()
    finally:
        future.cancel()


def _call(function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Calls a function or a coroutine function on the loop, and adapts its result."""

    async def call() -> Any:
        result = function(*arguments, **keywords)
        return await result if inspect.iscoroutine(result) else result

    result = _run(call())
    if isinstance(result, AsyncIterator):
        return _iterate(result)
    return _BlockingFuture(result) if inspect.isawaitable(result) else result


def _iterate(iterator: AsyncIterator[Any]) -> Iterator[Any]:
    end = object()

    async def next_item() -> Any:
        return await anext(iterator, end)

    while (item := _run(next_item())) is not end:
        yield item


class _BlockingFuture:
    """Gives an awaitable future the methods of a `concurrent.futures.Future`."""

    def __init__(self, future: Any) -> None:
        self._future = future

    def done(self) -> bool:
        return self._future.done()

    def result(self, timeout: float | None = None) -> Any:
        return self._wait(timeout).result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        return self._wait(timeout).exception()

    def _wait(self, timeout: float | None) -> Any:
        """Returns a future that is done and has the same outcome."""

        async def wait() -> asyncio.Future[Any]:
            task = asyncio.ensure_future(self._future)
            await asyncio.wait([task], timeout=timeout)
            if not task.done():
                raise FutureTimeout
            return task

        return self._future if self._future.done() else _run(wait())


class _Adapter:
    client_class: Any

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        async def create() -> Any:
            return await self.client_class(*arguments, **settings).__aenter__()

        self._client = _run(create())

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._client, name)
        return functools.partial(_call, attribute) if callable(attribute) else attribute

    def __repr__(self) -> str:
        return repr(self._client)

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *exception: Any) -> Any:
        return _call(self._client.__aexit__, *exception)


class AdminClient(_Adapter):
    client_class = aio.AdminClient


class Producer(_Adapter):
    client_class = aio.Producer

    def __len__(self) -> int:
        return _call(len, self._client)

    def transaction(self, consumer: Consumer | None = None) -> _Block:
        return _Block(self._client.transaction(None if consumer is None else consumer._client))


class _Block:
    """Runs an asynchronous context manager in a `with` statement."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def __enter__(self) -> Any:
        return _call(self._manager.__aenter__)

    def __exit__(self, *exception: Any) -> Any:
        return _call(self._manager.__aexit__, *exception)


class Consumer(_Adapter):
    client_class = aio.Consumer

    def __iter__(self) -> Iterator[Any]:
        return _call(aiter, self._client)

    def subscribe(self, topics: Any, **callbacks: Any) -> None:
        adapted = {name: self._in_thread(value) if callable(value) else value for name, value in callbacks.items()}
        _call(self._client.subscribe, topics, **adapted)

    def _in_thread(self, callback: Callable[..., Any]) -> Callable[..., Any]:
        """Turns a blocking rebalance callback into a coroutine function that runs it in a thread.

        The coroutine itself awaits the calls that the callback makes, as an application's coroutine would.
        """

        async def adapted(_: Any, partitions: Any) -> None:
            calls: asyncio.Queue[Any] = asyncio.Queue()

            def run_callback() -> None:
                _current_thread.calls = calls
                try:
                    callback(self, partitions)
                finally:
                    _current_thread.calls = None
                    _event_loop().call_soon_threadsafe(calls.put_nowait, None)

            finished = _event_loop().run_in_executor(None, run_callback)
            while (call := await calls.get()) is not None:
                coroutine, future = call
                try:
                    future.set_result(await coroutine)
                except Exception as error:
                    future.set_exception(error)
            await finished

        return adapted
