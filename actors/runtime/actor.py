"""The base classes of the actors.

An actor runs one event loop on its own thread. The loop owns all sockets and all state, and it sends the heartbeats.
Anything that can block runs on the actor's disk pool. The actors are plain Python objects, so that a test cluster can
run many of them in one process. `deployment.ray_actors` runs them on Ray.

A constructor never waits and raises no operational error, because Ray does not restart an actor whose constructor
failed. The loop retries each step of the start until it succeeds, and `report` shows what it is waiting for.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import errno
import logging
import os
import threading
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from rayqueue.actors.runtime.process import exit_process
from rayqueue.actors.runtime.supervisor import ProcessLock, Supervised, Supervisor, wait_for_exit
from rayqueue.common.config.broker import BrokerConfig, LiveConfig
from rayqueue.common.config.settings import Scope
from rayqueue.common.format import codec
from rayqueue.common.metadata.records import Record, SettingsRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.connection import Allocator, Connector
from rayqueue.common.network.tls import FileVersions, TlsContexts, file_versions, load_contexts, tls_files
from rayqueue.common.protocol.api import Api, Empty, Identity
from rayqueue.common.protocol.controller import Registered
from rayqueue.common.protocol.features import FIRST_LEVEL, THIS_RELEASE
from rayqueue.common.protocol.health import REPORT_HEALTH, ControllerReport, ProcessHealth, ProcessReport, Restart
from rayqueue.common.protocol.metrics import METRICS, Histogram, ProcessMetrics
from rayqueue.common.util import retry_log
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.files import FileSystem
from rayqueue.errors import (
    BrokerNotAvailable,
    ConfigError,
    ProcessReplaced,
    RayQueueError,
    RequestTimeout,
    StorageError,
    UnsupportedVersion,
)
from rayqueue.server.cluster.coordinator_client import CoordinatorClient, MetadataLoader
from rayqueue.server.cluster.options import Address, BrokerOptions, CoordinatorOptions
from rayqueue.server.cluster.tunnels import accept_tunnels
from rayqueue.server.network.audit import AuditEvent
from rayqueue.server.network.connection import AcceptHttp, OpenSession, allocate_lazily
from rayqueue.server.network.listener import Listener
from rayqueue.server.network.permissions import PERMISSIONS
from rayqueue.server.network.server import Server
from rayqueue.server.storage.data_files import (
    COORDINATORS_FILE,
    FEATURE_LEVEL_FILE,
    KnownCoordinators,
    StoredFeatureLevel,
    check_member_directory,
    read_json,
    read_port,
    write_file,
    write_json,
)
from rayqueue.server.storage.disk_probe import CheckRoom, DiskProbe

log = logging.getLogger(__name__)


FailureHandler = Callable[[BaseException], None]
# Takes the same arguments as `Connector`. Test clusters pass a factory for connectors that inject faults.
ConnectorFactory = Callable[[str, str, str], Connector]
Listen = Callable[[str, int], Awaitable[int]]

CALL_TIMEOUT_S = 10.0
STOP_TIMEOUT_S = 30.0
REGISTER_TIMEOUT_S = 5.0
RETRY_BACKOFF_S = 0.02
RETRY_BACKOFF_MAX_S = 1.0
PORT_RETRY_S = 0.1
# An exiting predecessor frees its port within this time. After that, the port belongs to another program.
PORT_WAIT_S = 10.0
# The loop shows the supervisor that it runs at least this often, so every valid hang timeout can apply at any time.
LOCK_HEARTBEAT_MAX_S = 0.5
CERTIFICATE_CHECK_INTERVAL_S = 5.0


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Returns a new event loop, from uvloop if it is installed."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


class Actor[Options: BrokerOptions | CoordinatorOptions](ABC):
    """A server process with an event loop, a lock, listeners and a status.

    A subclass implements `run` and calls `start` at the end of its constructor. Other threads may use only `start`,
    `stop`, `report`, `ready`, `port`, `external_address` and the `call_` methods.

    Args:
        role: "coordinator", "broker", "replica", "groups" or "console".
        options: The actor's options.
        member_id: The id of the broker or coordinator.
        on_failure: Called when the actor must not continue, for example after an exception in a callback or a task.
        connector_factory: Creates `connector`.
        allocate: Allocates the memory for large requests.
        open_kafka_session: Serves the connection of a Kafka client. See `Server`.
        accept_http: Takes over the connection of an HTTP client. See `Server`.

    Attributes:
        config: The settings that are in effect in this process. `options.config` is the same object.
        incarnation: A random id that is different for every start.
        ready: Set while the actor is running.
        disk_probe: Finds out whether the disk accepts writes. An actor that stores data runs it.
        stopping: Whether the actor has stopped serving.
    """

    def __init__(
        self,
        role: str,
        options: Options,
        member_id: int,
        on_failure: FailureHandler = exit_process,
        connector_factory: ConnectorFactory = Connector,
        allocate: Allocator = allocate_lazily,
        open_kafka_session: OpenSession | None = None,
        accept_http: AcceptHttp | None = None,
    ) -> None:
        config = self.config = LiveConfig(options.config)
        self.role = role
        self.options: Options = dataclasses.replace(options, config=config)
        self.pending_settings: list[str] = []
        self.incarnation = uuid.uuid4().hex
        self.on_failure = on_failure
        self.ready = threading.Event()
        self.stopping = False
        self.loop = new_event_loop()
        # The single disk thread keeps the operations on the directory in order.
        self.disk_pool = concurrent.futures.ThreadPoolExecutor(1, f"{role}-disk")
        self._name = f"{role} {member_id}"
        self.connector = connector_factory(options.member_token, options.cluster_id, self._name)
        self.connector.owner_uid = os.geteuid() if options.admits_owner else None
        self.server = Server(
            Identity(
                "group coordinator" if role == "groups" else role, options.cluster_id, member_id, self.incarnation
            ),
            client_token=options.token,
            member_token=options.member_token,
            admits_owner=options.admits_owner,
            metadata=self.current_state,
            permissions=PERMISSIONS,
            uses_tls=bool(config.internal_tls or config.external_tls),
            max_request_bytes=config.socket_request_max_bytes,
            max_in_flight=config.max_in_flight_requests,
            queued_max_bytes=config.queued_max_bytes,
            allocate=allocate,
            open_kafka_session=open_kafka_session,
            accept_http=accept_http,
        )
        accept_tunnels(self.server)
        self.server.register(METRICS, self._handle_metrics)
        self.server.register(REPORT_HEALTH, self._handle_report_health)
        self.disk_probe = DiskProbe()
        self._loop_delay = Histogram()
        self._started_ms = wall_ms()
        self._restarts: tuple[Restart, ...] = ()
        self._stored_level = FIRST_LEVEL  # The state has this level before any record has been replayed.
        self._status: tuple[str, BaseException | None] = ("starting", None)
        self._delayed_warning: asyncio.TimerHandle | None = None
        self._applied_state: ClusterState | None = None
        self._applied_revocations = self._applied_quota_changes = 0
        self._certificate_problem = ""
        self._locks: list[ProcessLock] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closing: asyncio.Task[None] | None = None
        self._stop_requested = asyncio.Event()
        self._thread = threading.Thread(target=self._run_loop, name=f"{role}-{member_id}", daemon=True)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name}, {self._status[0]})"

    # Methods for subclasses to override

    @abstractmethod
    async def run(self) -> None:
        """Brings the actor up. The task is cancelled when the actor stops. The loop continues if it returns."""

    @abstractmethod
    def current_state(self) -> ClusterState:
        """Returns the metadata by which the actor authenticates and authorizes users.

        Raises:
            BrokerNotAvailable: The actor's copy is incomplete.
        """

    async def close(self) -> None:  # noqa: B027
        """Releases the subclass's resources, also after an incomplete start.

        The listeners are closed and all tasks have ended. The lock is still held, and the disk pool is still available.
        """

    async def add_metrics(self, metrics: ProcessMetrics) -> None:  # noqa: B027
        """Adds the subclass's own metrics to those that all actors have."""

    def controller_report(self) -> ControllerReport | None:
        """Returns what only the active coordinator knows, or None in every other actor."""
        return None

    # Methods for any thread

    @property
    def port(self) -> int:
        """The port of the internal listener, or 0 before it is open."""
        return self.server.port

    @property
    def external_address(self) -> Address | None:
        """The advertised address of the external listener, or None if it is not open."""
        external = self.options.external
        port = self.server.external.port
        return (external.advertised_host, port + external.port_shift) if external and port else None

    def start(self) -> None:
        """Starts the event loop."""
        self._thread.start()

    def stop(self) -> None:
        """Stops serving, waits for the disk operations in progress, and releases the lock and the port.

        Raises:
            RequestTimeout: The actor did not stop in time. It keeps its lock until it does.
        """
        try:
            self.loop.call_soon_threadsafe(self._stop_requested.set)
        except RuntimeError:
            log.debug("The event loop of %r is already closed", self)
        self._thread.join(STOP_TIMEOUT_S)
        if self._thread.is_alive():
            raise RequestTimeout(f"{self!r} did not stop within {STOP_TIMEOUT_S:g} s.")

    def report(self) -> ProcessReport:
        """Returns the actor's state without waiting for the event loop."""
        state, error = self._status
        return ProcessReport(
            role=self.role,
            pid=os.getpid(),
            incarnation=self.incarnation,
            state=state,
            problem=self._certificate_problem if error is None else str(error),
            error=0 if error is None else error.code if isinstance(error, RayQueueError) else RayQueueError.code,
            host=self.options.advertised_host,
            port=self.port,
            node_id=self.options.node_id,
            directory=str(self.options.directory),
            log_file=self.options.log_file,
            started_ms=self._started_ms,
            disk_problem=self.disk_probe.problem,
            rejections=self.server.rejections.rejections(),
            pending_settings=self.pending_settings,
            release=THIS_RELEASE,
            codec=codec.NAME,
            external_port=self.server.external.port,
            external=self.external_address,
            restarts=self._restarts,
            cluster_name=self.options.name,
            disk_free_bytes=self.disk_probe.free_bytes,
        )

    def set_restarts(self, restarts: tuple[Restart, ...]) -> None:
        """Replaces the restarts in the actor's report."""
        self._restarts = restarts

    def call_coroutine[T](self, function: Callable[[], Awaitable[T]], timeout_s: float = CALL_TIMEOUT_S) -> T:
        """Runs a coroutine function on the event loop and waits for its result.

        Raises:
            BrokerNotAvailable: The actor has stopped.
            RequestTimeout: The coroutine did not finish in time, and was cancelled.
        """

        async def run() -> T:
            return await function()

        stopped = BrokerNotAvailable(f"The {self._name} has stopped.")
        if self.stopping:
            raise stopped
        future = asyncio.run_coroutine_threadsafe(run(), self.loop)
        if not concurrent.futures.wait([future], timeout_s).done and not future.cancelled() and future.cancel():
            raise RequestTimeout(f"The {self._name} did not respond within {timeout_s:g} s.")
        if future.cancelled():
            raise stopped
        return future.result()

    def call_on_loop[T](self, function: Callable[[], T]) -> T:
        """Runs a function on the event loop and waits for its result, like `call_coroutine`."""

        async def run() -> T:
            return function()

        return self.call_coroutine(run)

    # Status

    def set_running(self) -> None:
        """Reports that the actor is serving."""
        self._status = "running", None
        self.ready.set()

    def set_waiting(self, reason: RayQueueError, is_expected: bool = False) -> None:
        """Reports a problem that may be temporary. `rayqueue.start` raises `reason` if the problem persists.

        Args:
            reason: The problem.
            is_expected: Whether an ordinary start or restart has this problem for a moment. The log then gets a warning
                only if the actor keeps waiting.
        """
        if is_expected and self._status[0] != "waiting":
            if self._delayed_warning is not None:
                self._delayed_warning.cancel()
            self._delayed_warning = self.loop.call_later(retry_log.EXPECTED_WAIT_S, self._warn_if_waiting)
        self._set_problem("waiting", reason, logging.DEBUG if is_expected else logging.WARNING)

    def set_failed(self, error: BaseException) -> None:
        """Reports a condition that needs an operator."""
        self._set_problem("failed", error, logging.ERROR)

    def _set_problem(self, state: str, error: BaseException, level: int) -> None:
        if str(error) != str(self._status[1]):
            log.log(level, "The %s %s: %s", self._name, "has failed" if state == "failed" else "is waiting", error)
        self.ready.clear()
        self._status = state, error

    def _warn_if_waiting(self) -> None:
        state, reason = self._status
        if state == "waiting":
            log.warning("The %s is still waiting after %g s: %s", self._name, retry_log.EXPECTED_WAIT_S, reason)

    # Helpers for the event loop

    def apply_settings(self, stored: BrokerConfig, scopes: Collection[Scope]) -> None:
        """Puts the stored settings in `scopes` into effect. The others keep their values from the start."""
        config = self.config
        config.update(stored, scopes)
        self.server.set_limits(config.socket_request_max_bytes, config.max_in_flight_requests, config.queued_max_bytes)

    def apply_security(self, state: ClusterState) -> None:
        """Applies revocations and quotas to the open connections. Call it after each change of `current_state`."""
        is_new = state is not self._applied_state
        self._applied_state = state
        if is_new or state.revocations != self._applied_revocations:
            self.server.apply_revocations()
        if is_new or state.quota_changes != self._applied_quota_changes:
            self.server.apply_quotas(state.quotas)
        self._applied_revocations = state.revocations
        self._applied_quota_changes = state.quota_changes

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs a background task until it returns or the actor stops. An exception in the task is fatal."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        if self.stopping:
            task.cancel()
        return task

    def run_blocking[T](self, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        """Runs a function on the disk pool."""
        return self.loop.run_in_executor(self.disk_pool, function, *args)

    async def retry[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Repeats a step of the start until it raises no `RayQueueError`, and reports each error in the status."""
        attempt = 0
        while True:
            try:
                return await step()
            except ProcessReplaced:
                raise
            except RayQueueError as error:
                if error.retriable:
                    self.set_waiting(error, is_expected=True)  # The actors of a cluster start in any order.
                else:
                    self.set_failed(error)
            await asyncio.sleep(doubled(RETRY_BACKOFF_S, attempt, RETRY_BACKOFF_MAX_S))
            attempt += 1

    async def acquire_lock(self, paths: Sequence[Path], may_stand_by: bool = False) -> Path:
        """Takes the first free one of several locks, waiting if necessary, and returns its path.

        The actor holds the lock until it has stopped.

        Args:
            paths: The lock files, in the order of preference.
            may_stand_by: Whether there are more actors than locks, so that a wait of any length is normal.
        """
        locks = [ProcessLock(path) for path in paths]
        self._locks += locks

        def try_acquire() -> ProcessLock | None:
            return next((lock for lock in locks if lock.try_acquire()), None)

        is_standing_by = False
        while (acquired := await self.retry(lambda: self.run_blocking(try_acquire))) is None:
            holders = await self.run_blocking(lambda: [lock.holder() for lock in locks])
            user = f"process {holders[0].process.pid}" if holders[0] else "another process"
            reason = StorageError(f"{paths[0]} is locked by {user}.")
            if may_stand_by:
                if not is_standing_by:
                    log.info("This process is a standby while %s serves %s", user, paths[0].name)
                is_standing_by = True
                self._set_problem("waiting", reason, logging.DEBUG)  # The status shows it if a slot is not served.
            else:
                self.set_waiting(reason, is_expected=True)  # The previous process may still be exiting.
            await wait_for_exit(holders)
        if is_standing_by:
            log.info("This standby takes over %s", acquired.path.name)
        self._status = "starting", None
        return acquired.path

    async def listen(self, name: str, port_offset: int, preferred_port: int = 0) -> None:
        """Opens the listeners, on the same ports as in the previous run so that addresses stay valid.

        The caller must hold the actor's lock.

        Args:
            name: The name of the file in `ports/` that stores the port.
            port_offset: The distance of the actor's port from a listener's first port, if the settings have one.
            preferred_port: The internal port for the first run, or 0.
        """
        config = self.config
        server = self.server
        await self.load_certificates()
        port = config.port + port_offset if config.port else 0
        await self.open_port(server.internal, server.listen, name, port, preferred_port)
        if self.options.external is not None:
            listen = partial(server.listen, listener=server.external)
            port = config.external_port + port_offset if config.external_port else 0
            await self.open_port(server.external, listen, f"external-{name}", port)

    async def load_certificates(self) -> None:
        """Reads the TLS files, and reads them again whenever they change. It must precede the first connection."""
        if paths := tls_files(self.config):
            versions = await self.run_blocking(file_versions, paths)
            self.use_certificates(await self.retry(lambda: self.run_blocking(load_contexts, self.config)))
            self.spawn(self._reload_certificates(versions))

    async def _reload_certificates(self, loaded: FileVersions) -> None:
        # The files can be on another disk, so they must not delay the operations in the disk pool.
        while True:
            await asyncio.sleep(CERTIFICATE_CHECK_INTERVAL_S)
            versions = await asyncio.to_thread(file_versions, tls_files(self.config))
            if versions == loaded and not self._certificate_problem:
                continue
            try:
                self.use_certificates(await asyncio.to_thread(load_contexts, self.config))
            except ConfigError as error:  # For example, a renewal has replaced the certificate but not yet the key.
                problem = f"The process still uses its previous TLS files. {error}"
                if problem != self._certificate_problem:
                    log.warning("%s", problem)
                self._certificate_problem = problem
            else:
                log.info("The %s has reloaded its TLS files", self._name)
                loaded = versions
                self._certificate_problem = ""

    def use_certificates(self, contexts: TlsContexts) -> None:
        """Makes new connections use these contexts."""
        self.server.internal.tls = contexts.internal
        self.server.external.tls = contexts.external
        self.connector.tls = contexts.outgoing

    async def open_port(
        self, listener: Listener, listen: Listen, name: str, configured_port: int, preferred_port: int = 0
    ) -> None:
        """Opens one listener, with retries.

        Args:
            listener: The listener.
            listen: Opens it at a host and a port.
            name: The name of the file in `ports/` that stores the port.
            configured_port: The port from the settings, or 0. The actor waits for this port indefinitely.
            preferred_port: The port for the first run, or 0. If it is in use, the actor takes a free port immediately.
        """
        port_file = self.options.directory / "ports" / name
        await self.retry(lambda: self._open_port(listener, listen, port_file, configured_port, preferred_port))

    async def _open_port(
        self, listener: Listener, listen: Listen, port_file: Path, configured_port: int, preferred_port: int
    ) -> None:
        host = self.options.listen_host
        setting = "listen.host"
        if not listener.is_internal and self.options.external is not None:
            host = self.options.external.listen_host
            setting = "external.listen.host"
        stored_port = await self.run_blocking(read_port, port_file)
        port = configured_port or stored_port or preferred_port
        deadline = self.loop.time() + PORT_WAIT_S
        while True:
            try:
                await listen(host, port)
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise StorageError(
                        f"Failed to listen on {host}:{port}: {error}. Set {setting} to an address of this node."
                    ) from error
            if port and not (configured_port or stored_port):
                log.info("Port %d is in use, so the %s takes another port", port, self._name)
                port = 0
                continue
            self.set_waiting(StorageError(f"Port {port} on {host} is in use by another program."))
            await asyncio.sleep(PORT_RETRY_S)
            if not configured_port and self.loop.time() >= deadline:
                log.warning("Port %d is still in use, so the %s moves to another port", port, self._name)
                port = 0
        if listener.port != stored_port:
            try:
                await self.run_blocking(write_file, port_file, b"%d\n" % listener.port)
            except StorageError:
                listener.close()
                raise

    def probe_disk(self, files: FileSystem, name: str, check_room: CheckRoom | None = None) -> None:
        """Starts `disk_probe` on a file in the actor's directory. The caller must hold the actor's lock."""
        path = str(self.options.directory / name)
        self.spawn(self.disk_probe.run(files, path, lambda: self.options.config.log_io_timeout_ms / 1000, check_room))

    def store_feature_level(self, level: int) -> None:
        """Writes the cluster's level to the directory in the background. The caller must hold the directory's lock."""

        def store() -> None:
            path = self.options.directory / FEATURE_LEVEL_FILE
            try:
                write_json(path, StoredFeatureLevel(level))
            except StorageError as error:  # The metadata log still keeps an older release out.
                log.warning("Failed to store the feature level: %s", error)
                self._stored_level = FIRST_LEVEL  # The next call tries again, because journals wait for the file.

        if level > self._stored_level:
            self._stored_level = level
            self.run_blocking(store)

    def halt(self, error: RayQueueError) -> None:
        """Stops serving permanently and reports why. The process keeps its lock, because a restart would not help."""
        self.set_failed(error)
        self._begin_closing()

    # The event loop

    def _run_loop(self) -> None:
        self.loop.set_exception_handler(self._handle_loop_exception)
        try:
            self.loop.run_until_complete(self._main())
        except BaseException as error:
            self.on_failure(error)
        finally:
            self.loop.close()
            # The lock must outlast every disk operation, or a successor could write to the same files concurrently.
            self.disk_pool.shutdown(wait=True)
            for lock in self._locks:
                lock.release()

    async def _main(self) -> None:
        self._heartbeat(time.monotonic())
        self.spawn(self._run_if_supported())
        await self._stop_requested.wait()
        await self._begin_closing()
        await _cancel(asyncio.all_tasks() - {asyncio.current_task()})
        await asyncio.sleep(0)  # Closed transports release their sockets in the next iteration.

    async def _run_if_supported(self) -> None:
        await self.retry(lambda: self.run_blocking(check_member_directory, self.options.directory))
        await self.run()

    def _heartbeat(self, due_s: float) -> None:
        now_s = time.monotonic()
        interval_s = min(self.config.broker_heartbeat_interval_ms / 1000, LOCK_HEARTBEAT_MAX_S)
        self._loop_delay.observe(max(0.0, now_s - due_s))
        self.loop.call_later(interval_s, self._heartbeat, now_s + interval_s)
        for lock in self._locks:
            lock.heartbeat()

    def _handle_report_health(self, _: Empty) -> ProcessHealth:
        return ProcessHealth(self.report(), self.controller_report())

    async def _handle_metrics(self, request: Empty) -> ProcessMetrics:
        server = self.server
        metrics = ProcessMetrics(
            health=self._handle_report_health(request),
            loop_delay=self._loop_delay,
            connections=server.count_connections(),
            client_bytes={"requests": server.memory.request_bytes, "responses": server.memory.response_bytes},
            evictions=server.memory.evictions,
            audit_events={str(event): server.access.audit.counts[event] for event in AuditEvent},
            throttled_s={str(kind): seconds for kind, seconds in server.quotas.throttled_s.items()},
            requests={
                "native": dict(server.request_durations),
                "kafka": dict(server.kafka_request_durations),
                "http": dict(server.http_request_durations),
            },
        )
        await self.add_metrics(metrics)
        return metrics

    def _begin_closing(self) -> asyncio.Task[None]:
        async def close() -> None:
            self.server.close()
            await _cancel(set(self._tasks))
            self.server.close()  # A task may have opened a listener before it was cancelled.
            await self.close()

        if self._closing is None:
            self.stopping = True
            self.ready.clear()
            self._closing = self.loop.create_task(close())
        return self._closing

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.on_failure(error)

    def _handle_loop_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        # The loop also reports errors of single sockets here. A peer must not be able to end the process with them.
        if error is None or any(key in context for key in ("transport", "protocol", "socket", "future")):
            log.warning("%s: %r", context["message"], error)
        else:
            self.on_failure(error)


async def _cancel(tasks: set[Any]) -> None:
    """Cancels tasks and waits for them. It repeats, because the code of a library can lose a cancellation."""
    while tasks:
        for task in tasks:
            task.cancel()
        _, tasks = await asyncio.wait(tasks, timeout=1.0)


class BrokerActor(Actor[BrokerOptions]):
    """An actor that belongs to a broker: the broker itself, a replica actor, a group coordinator or the console.

    It registers with the active coordinator at every start, sends heartbeats and follows the metadata log. A typical
    `run` calls `acquire_lock`, `listen`, `register` and `set_running`. The keyword arguments are those of `Actor`.

    Args:
        applies_in_background: Whether the actor finishes acting on metadata after `on_metadata` has returned. Such an
            actor calls `coordinator.report_applied` itself.

    Attributes:
        metadata: The actor's copy of the cluster metadata.
        coordinator: The client for the active coordinator.
        registered: Whether `metadata` contains this incarnation's registration.
    """

    def __init__(
        self, role: str, options: BrokerOptions, *, applies_in_background: bool = False, **keywords: Any
    ) -> None:
        super().__init__(role, options, options.broker_id, **keywords)
        self.broker_id = options.broker_id
        self.metadata = MetadataLoader(self._metadata_loaded, self.halt)
        self.coordinator = CoordinatorClient(
            self.connector,
            self.incarnation,
            self.config,
            self.metadata,
            self.spawn,
            omits_credentials=role == "console",
        )
        self.registered = False
        self._applies_in_background = applies_in_background
        self._registration_index = 0
        self._coordinator_addresses: list[Address] = []
        self._saving_addresses: asyncio.Task[None] | None = None
        self._supervisor = Supervisor(self.supervised_processes, self.config)
        self._settings = SettingsRecord()

    # Methods for subclasses to override

    @abstractmethod
    def registered_incarnation(self, state: ClusterState) -> str | None:
        """Returns the incarnation that is registered in this actor's place, or None if there is none."""

    def current_state(self) -> ClusterState:
        if not self.registered:
            raise BrokerNotAvailable(f"The {self._name} is starting. Retry later.")
        return self.metadata.state

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        """Handles a change of the metadata. The first call is made when the metadata contains the registration.

        Args:
            state: The metadata, which already includes `records`.
            records: The new records. They always form whole commands.
            index: The index of the next record in the metadata log.
            is_snapshot: Whether the actor must rebuild its view from `state` and ignore `records`. This is true for
                the first call, and after the actor has fallen far behind. `state` can then be a new object.
        """

    def supervised_processes(self) -> list[Supervised]:
        """Returns the processes that `start_supervisor` supervises. It is called on the supervisor's thread."""
        return [Supervised(self.options.broker_lock)]

    # Starting and stopping

    def start_supervisor(self) -> None:
        """Starts supervising other processes of this node."""
        self._supervisor.start()

    def stop(self) -> None:
        """Stops the supervisor and the actor. The supervised processes keep running."""
        self._supervisor.stop()
        super().stop()

    def report(self) -> ProcessReport:
        """Returns the actor's state without waiting for the event loop."""
        report = super().report()
        if report.state == "running" and (error := self._supervisor.error) is not None:
            report.state = "failed"
            report.error = RayQueueError.code
            report.problem = f"Failed to start or stop another process of this node: {error}"
        return report

    async def register[T](self, api: Api[T, Registered], request: T) -> None:
        """Registers this incarnation, with retries, and returns after the first call of `on_metadata`.

        The caller must hold the actor's lock.
        """
        stored = await self.run_blocking(self._read_coordinator_addresses)
        self.coordinator.start([*self.options.coordinators, *stored])
        response = await self.retry(lambda: self.coordinator.call(api, request, REGISTER_TIMEOUT_S))
        self._registration_index = response.index
        self.coordinator.open_session()
        while not await self.wait_until_registered(REGISTER_TIMEOUT_S):
            log.debug("The %s is waiting for the metadata that contains its registration", self._name)
        if self._saving_addresses is not None:
            await self._saving_addresses  # A broker that has been running must find the coordinators after a restart.

    async def wait_until_registered(self, timeout_s: float) -> bool:
        """Returns True as soon as `registered` is true, or False after the timeout."""
        deadline = self.loop.time() + timeout_s
        while not self.registered and self.loop.time() < deadline:
            await self.metadata.wait_for(self.metadata.index + 1, deadline - self.loop.time())
        return self.registered

    def _metadata_loaded(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        if index < self._registration_index or self.stopping:
            return
        incarnation = self.registered_incarnation(state)
        if incarnation != self.incarnation:
            # This process holds the lock, so the other registration is a late request of a process that has exited,
            # or the place no longer exists. The coordinator rejects this incarnation from now on.
            error = ProcessReplaced(f"The coordinator has replaced the registration of this {self.role} process.")
            self.halt(error)
            self.on_failure(error)
            return
        self._update_coordinator_addresses(state)
        if state.settings != self._settings:
            self._settings = state.settings
            self.apply_settings(state.config, [Scope.DYNAMIC])
            self.pending_settings = self.config.differing(state.config, [Scope.RESTART])
        is_first = not self.registered
        self.registered = True
        self.apply_security(state)
        self.on_metadata(state, records, index, is_snapshot or is_first)
        if not self._applies_in_background:
            self.coordinator.report_applied(index)

    # The addresses of the coordinators

    def _update_coordinator_addresses(self, state: ClusterState) -> None:
        addresses = sorted((record.host, record.port) for record in state.coordinators.values())
        if addresses != self._coordinator_addresses:
            self._coordinator_addresses = addresses
            self.coordinator.set_addresses(addresses)
            if self.role == "broker":
                self._saving_addresses = self.spawn(self._save_coordinator_addresses(addresses, self._saving_addresses))

    async def _save_coordinator_addresses(self, addresses: list[Address], previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            await previous  # An older list must not replace this one.
        path = self.options.directory / COORDINATORS_FILE
        try:
            await self.run_blocking(write_json, path, KnownCoordinators(addresses))
        except StorageError as error:  # The older addresses may still be enough.
            log.warning("Failed to save the addresses of the coordinators: %s", error)

    def _read_coordinator_addresses(self) -> list[Address]:
        try:
            known = read_json(self.options.directory / COORDINATORS_FILE, KnownCoordinators)
        except (StorageError, UnsupportedVersion) as error:  # The file is only a cache.
            log.warning("Ignored the stored addresses of the coordinators: %s", error)
            return []
        return known.addresses if known else []
