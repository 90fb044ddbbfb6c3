"""The driver of a blocking client, which has one I/O thread.

Three rules keep a blocking client consistent under threads, signals and finalizers:

* Operations run on the I/O thread, and the caller only waits. A `KeyboardInterrupt` cancels the operation.
* The record path runs on the caller's thread, under `lock` and with `TaskScheduler.busy` set. If it is interrupted, the
  I/O thread runs the client's recovery callbacks.
* A signal handler or a finalizer can run while its thread holds the lock. Such a caller must not wait for the I/O
  thread. It checks `can_wait`, and queues its work with `submit`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import selectors
import socket
import sys
import threading
from collections.abc import Callable, Iterable

from rayqueue.client.network.callback_thread import CallbackThread
from rayqueue.client.network.deferred_logs import DeferredLogs, start_thread
from rayqueue.client.network.drivers import Call, Driver, resolve
from rayqueue.client.network.life_cycle import TIMEOUT_MARGIN_S, live_drivers
from rayqueue.client.network.scheduler import Operation
from rayqueue.client.network.transport import NO_SIGNAL, SocketTransport
from rayqueue.common.config.clients import CommonConfig
from rayqueue.common.util.clock import monotonic_s
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.errors import RayQueueError, RequestTimeout

# A signal does not always end a wait, because it can arrive just before the wait or on another thread. Callers
# therefore wait in slices of this length, after which Python runs the pending signal handlers.
WAIT_SLICE_S = 0.25


class _Waker:
    """A socket pair that ends a `select` from another thread or from a signal handler."""

    def __init__(self) -> None:
        self.reader, self._writer = socket.socketpair()
        self.reader.setblocking(False)
        self._writer.setblocking(False)

    def wake(self) -> None:
        try:
            self._writer.send(b"\0", NO_SIGNAL)
        except OSError as error:  # The pair is full, so the reader wakes anyway, or it is closed.
            if error.errno is None:
                raise  # A signal handler raised this exception.

    def read(self) -> None:
        if self.reader.fileno() >= 0:
            with contextlib.suppress(BlockingIOError):
                self.reader.recv(4096)

    def close(self) -> None:
        self.reader.close()
        self._writer.close()


class BlockingDriver(Driver):
    """Runs a client on one I/O thread.

    Args:
        config: The client's settings.
        name: The name of the thread.

    Attributes:
        callbacks: The second thread of the client, if it needs one.
    """

    def __init__(self, config: CommonConfig, name: str = "rayqueue-client") -> None:
        self._sleeping = False
        super().__init__(config)
        self.callbacks = CallbackThread(f"{name}-callbacks")
        self._waker = _Waker()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._waker.reader, selectors.EVENT_READ)
        self._watched: dict[SocketTransport, int] = {}

        # The foreground selector belongs to the thread in `wait_foreground`, which rebuilds it after each change.
        self._foreground: list[SocketTransport] = []
        self._foreground_selector: tuple[list[SocketTransport], selectors.BaseSelector] | None = None
        self._foreground_waker: _Waker | None = None
        self._foreground_lock = InterruptSafeLock(threading.RLock())

        self._finished = threading.Lock()  # The I/O thread releases it at its end.
        self._finished.acquire()
        self._thread_id: int | None = None
        self._thread = threading.Thread(target=self._run_loop, name=name, daemon=True)
        self._thread.start()
        self._thread_id = self._thread.ident
        live_drivers[self] = None

    # The caller's side

    @property
    def can_wait(self) -> bool:
        """False if the calling thread is inside the client, which happens in signal handlers and finalizers."""
        inside = self.lock.plain._is_owned() or threading.get_ident() == self._thread_id  # type: ignore[attr-defined]
        return not inside and not sys.is_finalizing()

    def check_can_wait(self) -> None:
        """Raises an error if the I/O thread cannot make progress while the caller waits."""
        if self.forked:
            self.check_usable()
        if not self.can_wait:
            raise RayQueueError(
                "This call cannot wait, because a signal handler or a finalizer made it while its thread was "
                "inside the same client. Set a flag there, and make the call afterwards."
            )

    def run[T](self, operation: Operation[T], timeout: float | None = None) -> T:
        """Runs an operation on the I/O thread and returns its result. An interrupt cancels the operation.

        Args:
            operation: The operation.
            timeout: The limit in seconds, as for `TaskScheduler.with_timeout`. None means no limit.

        Raises:
            ClientClosed: The client was closed before or during the call.
            RayQueueError: The operation failed, the time ran out, or `can_wait` is false.
        """
        done = threading.Lock()
        done.acquire()
        call = Call(self.scheduler, operation, timeout, done.release)
        deadline = math.inf if timeout is None else monotonic_s() + timeout + TIMEOUT_MARGIN_S
        try:
            self.check_usable()
            self.check_can_wait()
        except BaseException:
            operation.close()
            raise
        try:
            self.scheduler.call_soon(call.start)
            while not done.acquire(timeout=WAIT_SLICE_S):
                if not self._thread.is_alive() and call.task is None:
                    call.cancel()
                    self.check_usable()
                if monotonic_s() > deadline:
                    raise RequestTimeout(f"The client's I/O thread did not finish the call within {timeout:.3g} s.")
        except BaseException:
            self.scheduler.call_soon(call.cancel)
            raise
        if self.scheduler.stopped:
            self.join(TIMEOUT_MARGIN_S)
        return call.result(self.network.config)

    async def run_async[T](self, operation: Operation[T]) -> T:
        """Works like `run`, but waits on the caller's event loop. Cancelling the call cancels the operation."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[None] = loop.create_future()

        def on_done() -> None:
            with contextlib.suppress(RuntimeError):  # The loop has closed, so no caller is waiting.
                loop.call_soon_threadsafe(resolve, done)

        call = Call(self.scheduler, operation, None, on_done)
        try:
            self.check_usable()
            self.scheduler.call_soon(call.start)
        except BaseException:
            operation.close()
            raise
        return await call.result_async(done, self.network.config)

    def close(self) -> None:
        """Stops the driver without further work. Waits for the connections to close if the caller can wait."""
        if not self.forked:
            self.scheduler.stop()
            self.join(TIMEOUT_MARGIN_S)

    def join(self, timeout: float | None = None) -> None:
        """Waits at most `timeout` seconds for the driver to stop, unless the caller cannot wait."""
        deadline = math.inf if timeout is None else monotonic_s() + timeout
        # An interrupt in `Thread.join` can mark a running thread as stopped, so the driver has its own signal.
        while self.can_wait and not self.forked and monotonic_s() < deadline:
            if self._finished.acquire(timeout=min(WAIT_SLICE_S, max(0.0, deadline - monotonic_s()))):
                self._finished.release()
                return

    def finish_abandoned(self) -> None:
        self.join()

    def wait_foreground(self, timeout: float) -> list[tuple[selectors.SelectorKey, int]]:
        """Waits at most `timeout` seconds for `notify_foreground` or for data on a foreground transport.

        Only one thread at a time may call this method, and it must not hold the lock. It must then take the lock and
        pass the result to `read_foreground`.
        """
        transports = self._foreground
        with self._foreground_lock:
            if self.scheduler.stopped:
                return []
            try:
                if self._foreground_selector is None or self._foreground_selector[0] is not transports:
                    self._rebuild_foreground(transports)
                    return []  # A notification may have preceded the waker, so the caller must check its state.
                return self._foreground_selector[1].select(min(timeout, WAIT_SLICE_S))
            except (OSError, ValueError, KeyError) as error:
                if self._foreground is transports or (isinstance(error, OSError) and error.errno is None):
                    raise
                return []  # The I/O thread has closed one of the sockets.
            finally:
                if self.scheduler.stopped:
                    self._close_foreground()

    def read_foreground(self, events: Iterable[tuple[selectors.SelectorKey, int]]) -> None:
        """Reads the sockets that `wait_foreground` has reported, unless the I/O thread has taken them back since."""
        for key, _ in events:
            if key.data is self._foreground_waker or key.data.in_foreground:
                key.data.read()

    def notify_foreground(self) -> None:
        """Ends the current or the next `wait_foreground`. It is safe in any thread and in signal handlers."""
        if self._foreground_waker is not None:
            self._foreground_waker.wake()

    def _rebuild_foreground(self, transports: list[SocketTransport]) -> None:
        if self._foreground_waker is None:
            self._foreground_waker = _Waker()
        previous, self._foreground_selector = self._foreground_selector, None
        if previous is not None:
            previous[1].close()
        selector = selectors.DefaultSelector()
        selector.register(self._foreground_waker.reader, selectors.EVENT_READ, self._foreground_waker)
        for transport in transports:
            if (sock := transport.sock) is not None:
                selector.register(sock, selectors.EVENT_READ, transport)
        self._foreground_selector = transports, selector

    def _close_foreground(self) -> None:
        if self._foreground_selector is not None:
            self._foreground_selector[1].close()
        if self._foreground_waker is not None:
            self._foreground_waker.close()

    # The I/O thread

    def _run_loop(self) -> None:
        scheduler = self.scheduler
        logs = DeferredLogs()
        try:
            while not scheduler.stopped and not self.forked:
                self._sleeping = True  # This comes first, so that work which the next line misses wakes the selector.
                ready = self._selector.select(scheduler.delay())
                self._sleeping = False
                if self.forked:
                    return  # Green threads survive a fork.
                events = []
                for key, mask in ready:
                    if key.data is None:
                        self._waker.read()
                    else:
                        events.append((key.data, mask))
                with self.lock:
                    self._process(events)
                if logs.records:
                    logs.start_emitting()
        finally:
            if not self.forked:
                self._finish(logs)

    def _finish(self, logs: DeferredLogs) -> None:
        try:
            with self.lock:
                self.scheduler.stopped = True
                self._shut_down()
        finally:
            self.callbacks.stop()
            self._selector.close()
            self._waker.close()
            self.notify_foreground()
            # A thread that is waiting holds this lock, and closes the foreground selector when it wakes.
            if self._foreground_lock.plain.acquire(blocking=False):
                self._close_foreground()
                self._foreground_lock.plain.release()
            # The logs come first, because the process may exit as soon as `join` returns.
            logs.finish()
            self._finished.release()

    def _wake(self) -> None:
        if self._sleeping:
            self._waker.wake()

    def _start_blocking(self, work: Callable[[], None]) -> None:
        start_thread(work, "rayqueue-lookup")

    def watch(self, transport: SocketTransport, events: int) -> None:
        current = self._watched.get(transport, 0)
        if events == current or transport.sock is None:
            return
        if not events:
            del self._watched[transport]
            self._selector.unregister(transport.sock)
        else:
            (self._selector.modify if current else self._selector.register)(transport.sock, events, transport)
            self._watched[transport] = events

    def add_foreground(self, transport: SocketTransport) -> bool:
        self._foreground = [*self._foreground, transport]
        self.notify_foreground()
        return True

    def remove_foreground(self, transport: SocketTransport) -> None:
        self._foreground = [other for other in self._foreground if other is not transport]
        self.notify_foreground()

    def after_fork(self) -> None:
        super().after_fork()
        self._sleeping = False
        self._waker.close()
        if self._foreground_waker is not None:
            self._foreground_waker.close()
