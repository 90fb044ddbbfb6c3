"""The I/O drivers, which connect a client's scheduler and network client to sockets and a clock.

`BlockingDriver` has one I/O thread, and `AsyncioDriver` uses the caller's event loop. Both use the same non-blocking
sockets, so a stalled server never delays the traffic to other servers.

Three rules keep a blocking client consistent under threads, signals and finalizers:

* Operations run on the I/O thread, and the caller only waits. A `KeyboardInterrupt` cancels the operation.
* The record path runs on the caller's thread, under `lock` and with `TaskScheduler.busy` set. If it is interrupted, the
  I/O thread runs the client's recovery callbacks.
* A signal handler or a finalizer can run while its thread holds the lock. Such a caller must not wait for the I/O
  thread. It checks `can_wait`, and queues its work with `submit`.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import logging
import math
import selectors
import socket
import ssl
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from rayqueue.client.network.callback_thread import CallbackThread
from rayqueue.client.network.client import NetworkClient, Security
from rayqueue.client.network.deferred_logs import DeferredLogs, start_thread
from rayqueue.client.network.discovery import configured_security, discover, latest_servers, recall
from rayqueue.client.network.life_cycle import TIMEOUT_MARGIN_S, close_at_child_exit, flush_all, live_drivers
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import MAX_DELAY_S, Future, Operation, ScheduledTask, TaskScheduler
from rayqueue.client.network.transport import NO_SIGNAL, SocketTransport
from rayqueue.common.config.clients import CommonConfig
from rayqueue.common.network.tls import FileVersions, client_context, file_versions
from rayqueue.common.util.clock import monotonic_s
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.errors import ClientClosed, ConfigError, RayQueueError, RequestTimeout

log = logging.getLogger("rayqueue.client")


# A signal does not always end a wait, because it can arrive just before the wait or on another thread. Callers
# therefore wait in slices of this length, after which Python runs the pending signal handlers.
WAIT_SLICE_S = 0.25


class Driver(ABC):
    """The part that both drivers share. A driver connects only when an operation needs a server.

    Attributes:
        scheduler: The client's scheduler. `scheduler.stop()` ends the driver.
        network: The client's connections.
        metadata: The client's metadata cache.
        lock: Protects the state of the whole client.
        forked: Whether this process is a child of the one that created the driver. The driver is then unusable, and
            `scheduler.busy` stays set.

    Raises:
        ConfigError: `bootstrap.servers` is malformed.
    """

    def __init__(self, config: CommonConfig) -> None:
        self.scheduler = TaskScheduler(monotonic_s, self._wake)
        self.network = NetworkClient(
            config,
            self.scheduler,
            partial(SocketTransport, self),
            configured_security(config),
            run_blocking=self.run_blocking,
        )
        self._discovery: Future[tuple[str, Security]] | None = None
        self.metadata = self.new_metadata()
        self.lock = InterruptSafeLock(threading.RLock())
        self.forked = False
        self.transports: set[SocketTransport] = set()
        self._tls_context: Future[ssl.SSLContext] | None = None
        self._tls_versions: FileVersions = []
        self._valid_tls_context: ssl.SSLContext | None = None
        self._close_abandoned: Callable[[], Operation[Any]] | None = None
        self._abandoned = False
        self.flush_at_exit: Callable[[], Operation[Any]] | None = None
        self.give_back_at_exit: Callable[[], Operation[Any]] | None = None
        self._has_connected = False
        self._fork_callbacks: list[Callable[[], object]] = []
        self._finalizer: weakref.finalize[Any, Any] | None = None

    @abstractmethod
    def _wake(self) -> None:
        """Makes the driver run the scheduler soon. It is safe in any thread and in signal handlers."""

    @abstractmethod
    def _start_blocking(self, work: Callable[[], None]) -> None:
        """Runs `work` on another thread."""

    @abstractmethod
    def watch(self, transport: SocketTransport, events: int) -> None:
        """Sets the `selectors` events for which the driver calls the transport. 0 stops watching it."""

    @abstractmethod
    def finish_abandoned(self) -> None:
        """Ends a client that is still open when the process exits."""

    def add_foreground(self, transport: SocketTransport) -> bool:
        """Returns whether the caller's thread now reads the transport."""
        return False

    def remove_foreground(self, transport: SocketTransport) -> None:
        """Undoes an `add_foreground` that has returned True."""
        raise NotImplementedError

    def add(self, transport: SocketTransport) -> None:
        """Registers a new transport."""
        self.transports.add(transport)
        if self.flush_at_exit is not None and not self._has_connected:
            # Exit handlers run in reverse order. If this process has started Ray, it has done so by now, and Ray's
            # handler would otherwise stop the cluster before the flush.
            self._has_connected = True
            atexit.unregister(flush_all)
            atexit.register(flush_all)

    def run_blocking[T](self, function: Callable[[], T]) -> Future[T]:
        """Runs a blocking function, such as a DNS lookup, on another thread."""
        outcome: Future[T] = Future()

        def work() -> None:
            try:
                complete = partial(outcome.set_result, function())
            except Exception as error:
                complete = partial(outcome.set_exception, error)
            self.scheduler.call_soon(complete)

        self._start_blocking(work)
        return outcome

    def new_metadata(self) -> ClusterMetadata:
        """Returns an empty metadata cache that uses the driver's connections."""
        return ClusterMetadata(self.network, self._discovered, partial(latest_servers, self.network.config.cluster))

    async def discover_again(self) -> None:
        """Looks up the cluster for the metadata caches that are created afterwards. Concurrent calls share a lookup."""
        if self._discovery is not None and self._discovery.done:
            self._discovery = None
        await self._discovered()

    @property
    def has_former_cluster(self) -> bool:
        """Whether the latest lookup in this process has found another cluster than the one that the driver uses."""
        config, cluster_id = self.network.config, self.network.cluster_id
        return (
            config.bootstrap_servers == "auto" and bool(cluster_id) and not latest_servers(config.cluster, cluster_id)
        )

    def _discovered(self) -> Future[tuple[str, Security]]:
        if self._discovery is None or self._discovery.error is not None:
            self._discovery = self.scheduler.start(self._discover())
        return self._discovery

    async def _discover(self) -> tuple[str, Security]:
        """Returns the bootstrap servers and the credentials, from an earlier lookup if its cluster still responds."""
        config = self.network.config
        if (recalled := recall(config)) is not None:
            cluster_id, servers, self.network.security = recalled
            if await self.metadata.is_cluster_at(cluster_id, servers):
                return servers, self.network.security
            self._tls_context = None
        return await self.run_blocking(partial(discover, config))

    async def tls_context(self) -> ssl.SSLContext | None:
        """Returns the context for a new connection, or None for plaintext. It reloads files that have changed."""
        security = self.network.security
        if not security.tls:
            return None
        versions = file_versions([security.ca_location, security.certificate_location, security.key_location])
        if self._tls_context is None or versions != self._tls_versions:
            files = security.ca_location, security.certificate_location, security.key_location
            self._tls_context = self.run_blocking(partial(client_context, *files))
            self._tls_versions = versions
        try:
            self._valid_tls_context = await self._tls_context
        except ConfigError as error:
            if self._valid_tls_context is None:
                raise
            log.warning("The client still uses its previous TLS files. %s", error)
        return self._valid_tls_context

    def manage(
        self,
        owner: object,
        close_abandoned: Callable[[], Operation[Any]] | None = None,
        flush_at_exit: Callable[[], Operation[Any]] | None = None,
        give_back_at_exit: Callable[[], Operation[Any]] | None = None,
    ) -> None:
        """Closes the client if its public object is garbage collected or is still open when the process exits.

        Args:
            owner: The public object. The client's core must not refer to it.
            close_abandoned: Returns the operation that finishes the client's work before the driver stops.
            flush_at_exit: Returns an operation that runs earlier during the exit, while a local cluster is still up.
                It must end within `request.timeout.ms`.
            give_back_at_exit: Returns an operation that runs before the client closes, unless an uncaught error has
                ended the process. It has the same limit.
        """
        self.flush_at_exit = flush_at_exit
        self.give_back_at_exit = give_back_at_exit
        self._close_abandoned = close_abandoned
        self._finalizer = weakref.finalize(owner, self.abandon)
        self._finalizer.atexit = False
        close_at_child_exit()

    def on_fork(self, callback: Callable[[], object]) -> None:
        """Registers a callback that runs in a forked child, when the driver becomes unusable."""
        self._fork_callbacks.append(callback)

    def abandon(self) -> None:
        """Starts closing the client in the background. It is safe in finalizers."""
        if not self.forked and not self.scheduler.stopped:
            self.scheduler.call_soon(self._start_abandoned)

    def _start_abandoned(self) -> None:
        if self._close_abandoned is None:
            self.scheduler.stop()
        elif not self._abandoned:
            self._abandoned = True
            self.scheduler.spawn(self._close_abandoned()).add_done_callback(self.scheduler.stop)

    def submit(self, operation: Operation[Any]) -> None:
        """Starts an operation without waiting for it. It is safe in any thread, signal handler or finalizer."""
        if self.forked or self.scheduler.stopped:
            operation.close()
        else:
            self.scheduler.call_soon(partial(self.scheduler.spawn, operation))

    def start(self, operation: Operation[Any], on_done: Callable[[BaseException | None], None]) -> None:
        """Works like `submit`, and calls `on_done` on the scheduler with the operation's exception or None."""

        def report() -> None:
            error = call.task.error if call.task else None
            self.network.config.add_cluster_to(error)
            on_done(error)

        call: _Call = _Call(self.scheduler, operation, None, report)
        self.scheduler.call_soon(call.start)

    def check_usable(self) -> None:
        """Raises an error if the client is closed or belongs to the parent process."""
        if self.forked:
            raise RayQueueError("This client was created before a fork. Create a new one in the child process.")
        if self.scheduler.stopped:
            raise ClientClosed("The client is closed. Create a new one.")

    def _process(self, events: Iterable[tuple[SocketTransport, int]]) -> None:
        """Handles socket events, and then the scheduler's work. The caller holds the lock."""
        scheduler = self.scheduler
        interrupted, scheduler.busy = scheduler.busy, True
        try:
            if interrupted:
                scheduler.recover()
            for transport, mask in events:
                transport.handle_events(mask)
            if scheduler.ready or (scheduler.timers and scheduler.timers[0][0] <= scheduler.now()):
                scheduler.run_due()
        except Exception:
            log.exception("Failed to process an event. The client reconnects and continues.")
            scheduler.recover()
        scheduler.busy = False

    def _shut_down(self) -> None:
        """Fails the remaining operations and closes all sockets. The caller holds the lock."""
        self.scheduler.cancel_all()
        self.network.close()
        self.scheduler.cancel_all()
        if self._finalizer is not None:
            self._finalizer.detach()
        live_drivers.pop(self, None)

    def after_fork(self) -> None:
        """Closes the inherited sockets in a child, where they would keep the connections of the parent open."""
        self.forked = self.scheduler.busy = True
        self.lock.plain._at_fork_reinit()  # type: ignore[attr-defined]
        for transport in list(self.transports):
            if transport.sock is not None:
                transport.sock.close()
        for callback in self._fork_callbacks:
            callback()


class _Call:
    """An operation that a caller outside the scheduler waits for."""

    __slots__ = ("_on_done", "_operation", "_scheduler", "_timeout", "task")

    def __init__(
        self, scheduler: TaskScheduler, operation: Operation[Any], timeout: float | None, on_done: Callable[[], None]
    ) -> None:
        self.task: ScheduledTask[Any] | None = None
        self._scheduler = scheduler
        self._operation = operation
        self._timeout = timeout
        self._on_done = on_done

    def start(self) -> None:
        if self._timeout is None:
            self.task = self._scheduler.start(self._operation)
        else:
            self.task = self._scheduler.start(self._scheduler.with_timeout(self._operation, self._timeout))
        self.task.add_done_callback(self._operation.close)
        self.task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        if self.task is None:
            self._operation.close()
        else:
            self.task.cancel()

    async def result_async(self, done: asyncio.Future[None], config: CommonConfig) -> Any:
        """Waits for the future that `on_done` resolves. Cancelling the wait cancels the operation."""
        try:
            await done
        except BaseException:
            self._scheduler.call_soon(self.cancel)
            raise
        return self.result(config)

    def result(self, config: CommonConfig) -> Any:
        """Returns the result of the finished operation, or raises its error. Only one call is allowed."""
        assert self.task is not None
        _drop_tracebacks(self.task.error)
        config.add_cluster_to(self.task.error)
        try:
            return self.task.result()
        finally:
            self.task.error = None  # The error's new traceback refers to the task.


def _drop_tracebacks(error: BaseException | None) -> None:
    """Removes the tracebacks of a `RayQueueError` and of those that caused it.

    Their frames refer to the futures that store these errors. That cycle would keep the caller's records in memory.
    """
    while isinstance(error, RayQueueError) and error.__traceback__ is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__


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
        call = _Call(self.scheduler, operation, timeout, done.release)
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

        call = _Call(self.scheduler, operation, None, on_done)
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
        call = _Call(self.scheduler, operation, timeout, partial(resolve, done))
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


def resolve(future: asyncio.Future[None], error: BaseException | None = None) -> None:
    """Completes an asyncio future unless it was cancelled or its loop has closed."""
    if future.done() or future.get_loop().is_closed():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
