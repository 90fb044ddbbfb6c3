"""What the I/O drivers share. A driver connects a client's scheduler and network client to sockets and a clock.

`blocking_driver` and `asyncio_driver` use the same non-blocking sockets, so a stalled server never delays the traffic
to other servers.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import ssl
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from rayqueue.client.network.client import NetworkClient, Security
from rayqueue.client.network.discovery import configured_security, discover, latest_servers, recall
from rayqueue.client.network.life_cycle import close_at_child_exit, flush_all, live_drivers
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, Operation, ScheduledTask, TaskScheduler
from rayqueue.client.network.transport import SocketTransport
from rayqueue.common.config.clients import CommonConfig
from rayqueue.common.network.tls import FileVersions, client_context, file_versions
from rayqueue.common.util.clock import monotonic_s
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.errors import ClientClosed, ConfigError, RayQueueError

log = logging.getLogger("rayqueue.client")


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

        call: Call = Call(self.scheduler, operation, None, report)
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


class Call:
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


def resolve(future: asyncio.Future[None], error: BaseException | None = None) -> None:
    """Completes an asyncio future unless it was cancelled or its loop has closed."""
    if future.done() or future.get_loop().is_closed():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
