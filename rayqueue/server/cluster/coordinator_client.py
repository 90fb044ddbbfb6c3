"""A process's connections to the coordinators: heartbeats, the metadata log, and requests to the active coordinator.

A process keeps one connection to every coordinator and always has one `Heartbeat` request outstanding on each. The
coordinator holds the request until it has new metadata, its role changes, or the heartbeat interval has passed. The
process then sends the next one from its event loop. This one RPC has three purposes:

* At the active coordinator, it maintains the process's session and fetches the metadata log.
* A standby learns which processes are alive. If a node is lost together with the active coordinator, the successor
  therefore does not have to wait for a full session timeout before it moves that node's leaders.
* The process learns immediately when another coordinator becomes active, even if the previous one hangs.

`metadata_publisher` is the other end.
"""

# Decision: Each process sends heartbeats only to the coordinators, of which at most five vote. A leader and its
#   followers exchange no messages while there are no records.
# Reason: The messages of an idle broker then depend neither on the number of brokers nor on its partitions.
# Cost: Every coordinator receives the heartbeats of all processes, so its load grows with the cluster.
# Rejected: Fewer heartbeats to the standby coordinators, which need them for a fast failover. Turning off Ray's
#   statistics in the actors was also rejected. Ray's threads take two thirds of an idle broker's CPU time, but mostly
#   for a timer that has no setting.

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import Record, decode_record
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.connection import ClientConnection, Connector
from rayqueue.common.protocol.api import Api, Request, Response
from rayqueue.common.protocol.controller import HEARTBEAT, NO_FETCH, NOT_ACTIVE, HeartbeatRequest, HeartbeatResponse
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.condition import Condition
from rayqueue.errors import BrokerNotAvailable, NotController, RayQueueError, RequestTimeout
from rayqueue.server.cluster.options import Address

log = logging.getLogger(__name__)

# The first retry is almost immediate, because the coordinator fences a replica actor soon after a disconnect.
RECONNECT_BACKOFF_S = 0.005
RECONNECT_BACKOFF_MAX_S = 0.25
# The limit while another coordinator is active, or after an error that a retry is unlikely to fix.
IDLE_BACKOFF_MAX_S = 1.0
NOT_CONTROLLER_BACKOFF_S = 0.05

# Receives the state, the new records, the index of the next record, and whether the state was rebuilt from scratch.
MetadataListener = Callable[[ClusterState, list[Record], int, bool], None]
Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class MetadataLoader:
    """Replays the committed metadata log into a `ClusterState`.

    Args:
        listener: Called after each batch of records.
        on_error: Called once if a record cannot be decoded or replayed. The loader accepts nothing afterwards.

    Attributes:
        state: The metadata as of `index`. A snapshot replaces the object.
        index: The index of the next record.
        failed: Whether `on_error` was called.
        fenced_since_s: The `time.monotonic()` at which this process learned that a replica actor is fenced, by the
            actor's incarnation. The log has no times, so a process that has just started takes every failure as new.
    """

    def __init__(self, listener: MetadataListener, on_error: Callable[[RayQueueError], None]) -> None:
        self.state = ClusterState()
        self.index = 0
        self.failed = False
        self.fenced_since_s: dict[str, float] = {}
        self._listener = listener
        self._on_error = on_error
        self._advanced = Condition()

    async def wait_for(self, index: int, timeout_s: float) -> bool:
        """Waits until the records below `index` are loaded. Returns False after the timeout."""
        return await self._advanced.wait_for(lambda: self.index >= index, timeout_s)

    def load(self, batch: HeartbeatResponse) -> None:
        """Replays a batch that starts at `index`, or a snapshot, which starts at 0."""
        if self.failed:
            return
        is_snapshot = batch.start_index == 0
        assert is_snapshot or batch.start_index == self.index, "The coordinator skipped metadata records."
        state = ClusterState() if is_snapshot else self.state
        try:
            # Decoding comes first, so that an unknown record does not leave half of a command in the state.
            records = [decode_record(data) for data in batch.records]
            state.replay_all(records)
        except RayQueueError as error:
            self.failed = True
            self._on_error(type(error)(f"Failed to load the metadata log after index {self.index}. {error}"))
            return
        self.state = state
        self.index = batch.end_index
        now_s = time.monotonic()
        fenced = map(state.incarnation_of, state.fenced_actors)
        self.fenced_since_s = {incarnation: self.fenced_since_s.get(incarnation, now_s) for incarnation in fenced}
        self._listener(state, records, self.index, is_snapshot)
        self._advanced.notify()


class CoordinatorClient:
    """Maintains the connections to all coordinators, and sends requests to the active one.

    Args:
        connector: Opens the connections.
        incarnation: The incarnation of this process.
        config: The settings for heartbeats.
        loader: Receives the metadata log.
        spawn: Starts a background task. Cancelling the tasks closes the connections.
        omits_credentials: See `HeartbeatRequest`.

    Attributes:
        epoch: The highest coordinator epoch that this process has seen, or -1.
        active_address: The address of the coordinator that was active most recently, or None.
    """

    def __init__(
        self,
        connector: Connector,
        incarnation: str,
        config: BrokerConfig,
        loader: MetadataLoader,
        spawn: Spawn,
        omits_credentials: bool = False,
    ) -> None:
        self.epoch = NOT_ACTIVE
        self.active_address: Address | None = None
        self._connector = connector
        self._incarnation = incarnation
        self._loader = loader
        self._spawn = spawn
        self._omits_credentials = omits_credentials
        self._config = config
        self._initial_addresses: set[Address] = set()
        self._tasks: dict[Address, asyncio.Task[None]] = {}
        self._errors: dict[Address, RayQueueError] = {}
        self._active: ClientConnection | None = None
        self._changed = Condition()
        self._has_session = False
        self._applied_index = 0
        self._loading = False

    @property
    def _timeout_s(self) -> float:
        return (self._config.broker_session_timeout_ms + self._config.broker_heartbeat_interval_ms) / 1000

    def start(self, addresses: Iterable[Address]) -> None:
        """Connects to the coordinators that are known at the start. The client never forgets these addresses."""
        self._initial_addresses = set(addresses)
        self.set_addresses(())

    def set_addresses(self, addresses: Iterable[Address]) -> None:
        """Replaces the addresses that were learned from the metadata log."""
        wanted = self._initial_addresses.union(addresses)
        for address in self._tasks.keys() - wanted:
            self._tasks.pop(address).cancel()
            self._errors.pop(address, None)
        for address in wanted - self._tasks.keys():
            self._tasks[address] = self._spawn(self._maintain_connection(address))

    def open_session(self) -> None:
        """Starts fetching the metadata log, which makes the process count as alive. Call it after the registration."""
        self._has_session = True
        self._send_extra_heartbeat()

    def report_applied(self, index: int) -> None:
        """Reports that the process has acted on all metadata records below `index`."""
        if index > self._applied_index:
            self._applied_index = index
            if not self._loading:  # Otherwise the next regular heartbeat follows immediately.
                self._send_extra_heartbeat()

    async def call(self, api: Api[Request, Response], request: Request, timeout_s: float) -> Response:
        """Sends a request to the active coordinator, waiting for an election if necessary. Calls can overlap.

        A request is sent again only if a standby rejected it.

        Raises:
            BrokerNotAvailable: No coordinator became active in time. Or the connection closed, in which case the
                request may have taken effect.
            RequestTimeout: The coordinator did not respond in time. The request may have taken effect.
            RayQueueError: The coordinator responded with this error, or all coordinators rejected this process.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while True:
            await self._changed.wait_for(lambda: self._active or self._permanent_error(), deadline - loop.time())
            if self._active is None:
                raise self._unavailable_error()
            try:
                return await self._active.call(api, request, max(0.0, deadline - loop.time()))
            except NotController:
                if loop.time() + NOT_CONTROLLER_BACKOFF_S >= deadline:
                    raise
            await asyncio.sleep(NOT_CONTROLLER_BACKOFF_S)

    def _permanent_error(self) -> RayQueueError | None:
        """Returns an error if every coordinator has rejected this process for a reason that a retry does not fix."""
        errors = [error for error in self._errors.values() if not error.retriable]
        return errors[0] if errors and len(errors) == len(self._tasks) else None

    def _unavailable_error(self) -> RayQueueError:
        if (error := self._permanent_error()) is not None:
            return type(error)(str(error))
        return BrokerNotAvailable(" ".join(["No coordinator is active.", *sorted(map(str, self._errors.values()))]))

    # Heartbeats

    async def _maintain_connection(self, address: Address) -> None:
        failures = 0
        while not self._loader.failed:
            connection = None
            try:
                connection = await self._connector.connect(*address, self._timeout_s, role="coordinator")
                while not self._loader.failed:
                    request = self._heartbeat_request()
                    response = await connection.call(HEARTBEAT, request, self._timeout_s)
                    failures = 0
                    self._errors.pop(address, None)
                    self._handle_response(address, connection, request, response)
            except RayQueueError as error:
                self._connection_failed(address, connection, error)
            finally:
                if connection is not None:
                    connection.close()
                    if connection is self._active:
                        self._active = None
            is_urgent = self._active is None and self._permanent_error() is None
            limit_s = RECONNECT_BACKOFF_MAX_S if is_urgent else IDLE_BACKOFF_MAX_S
            await asyncio.sleep(doubled(RECONNECT_BACKOFF_S, failures, limit_s))
            failures += 1

    def _connection_failed(self, address: Address, connection: ClientConnection | None, error: RayQueueError) -> None:
        if connection is not None and connection is self._active:
            if isinstance(error, RequestTimeout):
                log.warning("Lost the heartbeat connection to the active coordinator %s:%d: %s", *address, error)
            else:  # This is normal when the coordinator shuts down.
                log.info("The connection to the active coordinator %s:%d has ended", *address)
        elif not error.retriable and str(error) != str(self._errors.get(address)):
            log.error("Failed to send a heartbeat to coordinator %s:%d: %s", *address, error)
        # A coordinator has accepted this process before, so a server that rejects the handshake is another one.
        is_foreign = connection is None and self.epoch != NOT_ACTIVE
        self._errors[address] = BrokerNotAvailable(str(error)) if is_foreign else error
        self._changed.notify()

    def _heartbeat_request(self) -> HeartbeatRequest:
        fetch_index = self._loader.index if self._has_session else NO_FETCH
        return HeartbeatRequest(
            self._incarnation, self.epoch, fetch_index, self._applied_index, self._omits_credentials
        )

    def _send_extra_heartbeat(self) -> None:
        """Sends a one-way heartbeat, which also makes the coordinator answer the outstanding one."""
        if self._active is not None:
            self._active.send(HEARTBEAT, self._heartbeat_request())

    def _handle_response(
        self, address: Address, connection: ClientConnection, request: HeartbeatRequest, response: HeartbeatResponse
    ) -> None:
        if response.coordinator_epoch == NOT_ACTIVE or response.coordinator_epoch < self.epoch:
            if connection is self._active:
                self._active = None
            return
        if connection is not self._active:
            if self._active is not None:
                # The previous coordinator may hang. Closing its connection fails the calls that wait for it.
                self._active.close()
            log.info("Coordinator %s:%d is active in epoch %d", *address, response.coordinator_epoch)
            self._active = connection
            self.active_address = address
            self._changed.notify()
        self.epoch = response.coordinator_epoch
        # Another coordinator may have delivered records since the request was sent.
        if response.records and request.fetch_index == self._loader.index:
            self._loading = True
            try:
                self._loader.load(response)
            except RayQueueError as error:  # The caller must not mistake this for a network error.
                raise RuntimeError("The metadata listener failed.") from error
            finally:
                self._loading = False
