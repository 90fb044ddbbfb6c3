"""The driver of an asyncio client, which uses the caller's event loop."""

from __future__ import annotations

import asyncio
import contextlib
import math
import selectors
import threading
from collections.abc import Callable
from functools import partial

from rayqueue.client.network.drivers import Call, Driver, resolve
from rayqueue.client.network.life_cycle import live_drivers
from rayqueue.client.network.scheduler import MAX_DELAY_S, Operation
from rayqueue.client.network.transport import SocketTransport
from rayqueue.common.config.clients import CommonConfig
from rayqueue.errors import RayQueueError


class AsyncioDriver(Driver):
    """Runs a client on the event loop that first uses it. After that loop has closed, another loop may take over."""

    def __init__(self, config: CommonConfig) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self.thread_id = 0  # The thread on which the loop ran at the last `bind`.
        self._scheduled = False
        super().__init__(config)
        self._waiter: asyncio.Future[None] | None = None
        self._notified = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = math.inf
        self._watched: dict[SocketTransport, int] = {}
        live_drivers[self] = None

    def bind(self) -> asyncio.AbstractEventLoop:
        """Attaches the driver to the running loop, and returns the loop.

        Raises:
            RayQueueError: The client is closed, or it belongs to another loop or process.
        """
        loop = asyncio.get_running_loop()
        self.check_usable()
        if loop is not self.loop:
            if self.loop is not None and not self.loop.is_closed():
                raise RayQueueError("This client belongs to another event loop. Create one client for each loop.")
            self.loop = loop
            self._scheduled = False
            self._timer_deadline = math.inf
            watched, self._watched = self._watched, {}
            for transport, events in watched.items():
                self.watch(transport, events)
            self._wake()
        self.thread_id = threading.get_ident()
        return loop

    async def run[T](self, operation: Operation[T], timeout: float | None = None) -> T:
        """Works like `BlockingDriver.run`. Cancelling the call cancels the operation."""
        try:
            done: asyncio.Future[None] = self.bind().create_future()
        except BaseException:
            operation.close()
            raise
        call = Call(self.scheduler, operation, timeout, partial(resolve, done))
        self.scheduler.call_soon(call.start)
        return await call.result_async(done, self.network.config)

    def close(self) -> None:
        """Stops the driver without further work."""
        if not self.forked:
            self.scheduler.stop()
            if self.loop is None or self.loop.is_closed():
                self._shut_down()

    def abandon(self) -> None:
        if self.loop is None or self.loop.is_closed():
            self.close()
        else:
            super().abandon()

    def finish_abandoned(self) -> None:
        """Does nothing, because no event loop runs while the process exits."""

    async def wait_foreground(self, timeout: float) -> None:
        """Waits at most `timeout` seconds for `notify_foreground`. Returns immediately if that preceded the call."""
        assert self.loop is not None
        if not self._notified:
            waiter = self._waiter = self.loop.create_future()
            timer = self.loop.call_later(min(timeout, MAX_DELAY_S), resolve, waiter)
            try:
                await waiter
            finally:
                self._waiter = None
                timer.cancel()
        self._notified = False

    def notify_foreground(self) -> None:
        """Ends the current or the next `wait_foreground`. It is safe in any thread and in signal handlers."""
        if self.lock.plain._is_owned() and self._scheduled:  # type: ignore[attr-defined]  # The caller is `_step`.
            self._notify_waiter()
        else:
            self.scheduler.call_soon(self._notify_waiter)

    def _notify_waiter(self) -> None:
        if self._waiter is None:
            self._notified = True
        else:
            resolve(self._waiter)

    def _step(self, *events: tuple[SocketTransport, int]) -> None:
        scheduler = self.scheduler
        loop = self.loop
        assert loop is not None
        if self.forked:
            return
        self._scheduled = True
        try:
            with self.lock:
                self._process(events)
                if scheduler.stopped:
                    self._shut_down()
        finally:
            self._scheduled = False
        if scheduler.stopped:
            if self._timer is not None:
                self._timer.cancel()
        elif scheduler.ready:
            self._wake()
        elif scheduler.timers and (deadline := scheduler.timers[0][0]) < self._timer_deadline:
            if self._timer is not None:
                self._timer.cancel()
            # uvloop rounds delays to whole milliseconds, so a shorter delay would spin.
            self._timer = loop.call_later(max(deadline - scheduler.now(), 0.001), self._on_timer)
            self._timer_deadline = deadline

    def _on_timer(self) -> None:
        self._timer_deadline = math.inf
        self._step()

    def _wake(self) -> None:
        loop = self.loop
        if self._scheduled or loop is None or self.forked:
            return
        self._scheduled = True
        with contextlib.suppress(RuntimeError):  # The loop is closed. `bind` resumes the work on the next loop.
            loop.call_soon_threadsafe(self._step)

    def _start_blocking(self, work: Callable[[], None]) -> None:
        assert self.loop is not None
        self.loop.run_in_executor(None, work)

    def watch(self, transport: SocketTransport, events: int) -> None:
        loop = self.loop
        current = self._watched.pop(transport, 0)
        if transport.sock is None or loop is None:
            return
        if events:
            self._watched[transport] = events
        if loop.is_closed():
            return
        descriptor = transport.sock.fileno()
        for event, add, remove in (
            (selectors.EVENT_READ, loop.add_reader, loop.remove_reader),
            (selectors.EVENT_WRITE, loop.add_writer, loop.remove_writer),
        ):
            if events & event and not current & event:
                add(descriptor, self._step, (transport, event))
            elif current & event and not events & event:
                remove(descriptor)
