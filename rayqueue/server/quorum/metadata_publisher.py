"""The coordinator's end of the `Heartbeat` RPC: sessions, and the distribution of the committed metadata log.

`coordinator_client` describes the RPC. A process has a session while its connection to the active coordinator is open
and its heartbeats arrive within `broker.session.timeout.ms`. A lost session does not prove that the process is dead,
and no safety rule relies on that.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import without_credentials
from rayqueue.common.metadata.state import ignore_progress
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol.controller import HEARTBEAT, NO_FETCH, NOT_ACTIVE, HeartbeatRequest, HeartbeatResponse
from rayqueue.errors import StorageError
from rayqueue.server.controller.controller import Applied, SessionClosed, SessionOpened, Stalled
from rayqueue.server.controller.node import SessionEvent
from rayqueue.server.network.native import NativeSession

log = logging.getLogger(__name__)

# A batch exceeds this size only if it consists of a single command.
MAX_BATCH_RECORDS = 2_000
# The time for which a coordinator remembers when it last received a heartbeat from a disconnected process.
FORGET_AFTER_S = 60.0


class PublishedLog:
    """The committed metadata log in memory: a snapshot and the recent records.

    A batch never splits a command. Otherwise a process could see a topic with only some of its partitions, or its own
    registration without the new leader epochs that belong to it.

    Args:
        snapshot: The records that stand for everything below `index`.
        index: The index of the next record.
    """

    def __init__(self, snapshot: list[bytes], index: int) -> None:
        self._snapshot = snapshot
        self._snapshot_index = index
        self._records: list[bytes] = []
        self._boundaries = [index]  # The index of the first record, and the end of each command.

    @property
    def end(self) -> int:
        """The index of the next record."""
        return self._boundaries[-1]

    def append(self, records: list[bytes]) -> None:
        """Adds the records of one command."""
        if records:
            self._records += records
            self._boundaries.append(self.end + len(records))

    def set_snapshot(self, snapshot: list[bytes]) -> None:
        """Installs a snapshot of the whole log.

        The records since the previous snapshot are kept, so a process that is slightly behind does not start over.
        """
        del self._records[: self._snapshot_index - self._boundaries[0]]
        del self._boundaries[: bisect_left(self._boundaries, self._snapshot_index)]
        self._snapshot_index = self.end
        self._snapshot = snapshot

    def read(self, index: int) -> tuple[int, int, list[bytes]]:
        """Returns the start index, the end index and the records of the next batch. A snapshot starts at 0."""
        boundaries = self._boundaries
        first = boundaries[0]
        if index < first or (index == 0 and self._snapshot):
            return 0, self._snapshot_index, self._snapshot
        end = self.end
        if end - index > MAX_BATCH_RECORDS:
            next_command = bisect_right(boundaries, index)
            end = boundaries[max(next_command, bisect_right(boundaries, index + MAX_BATCH_RECORDS) - 1)]
        return index, end, self._records[index - first : end - first]


@dataclass
class _Subscriber:
    """The state of one connection.

    Attributes:
        request: The most recent heartbeat.
        pending: The correlation id of the heartbeat that has not been answered, or 0.
        has_session: Whether the controller of the current epoch has been notified of this connection.
        applied_index: The index that was last reported to that controller.
    """

    request: HeartbeatRequest
    last_heartbeat_s: float
    pending: int = 0
    has_session: bool = False
    applied_index: int = -1


class MetadataPublisher:
    """Answers heartbeats, on an active coordinator and on a standby.

    Args:
        loop: The coordinator's event loop.
        config: The settings for heartbeats.
        notify: Queues an event for the controller.
        on_progress: Called for each response with records. See `ClusterState.on_progress`.

    Attributes:
        log: The committed records. Call `publish` after a change.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        config: BrokerConfig,
        notify: Callable[[SessionEvent], None],
        on_progress: Callable[[], None] = ignore_progress,
    ) -> None:
        self.log = PublishedLog([], 0)
        self._loop = loop
        self._notify = notify
        self._on_progress = on_progress
        self._config = config
        self._epoch = NOT_ACTIVE
        self._subscribers: dict[NativeSession, _Subscriber] = {}
        self._disconnected: dict[str, float] = {}  # The time of the disconnect, by incarnation.
        self._next_responses_s = 0.0
        self._timer_due_s = float("inf")
        self._timer: asyncio.TimerHandle | None = None

    @property
    def _interval_s(self) -> float:
        return self._config.broker_heartbeat_interval_ms / 1000

    @property
    def _timeout_s(self) -> float:
        return self._config.broker_session_timeout_ms / 1000

    def start(self) -> None:
        """Starts the timer that answers heartbeats and expires sessions."""
        self._on_timer()

    def restart_timer(self) -> None:
        """Applies a new heartbeat interval or session timeout. Every process gets the whole timeout from now on."""
        if self._timer is not None:
            self._timer.cancel()
        self._next_responses_s = 0.0
        for subscriber in self._subscribers.values():
            subscriber.last_heartbeat_s = self._loop.time()
        self._on_timer()

    def set_epoch(self, epoch: int) -> None:
        """Announces that this coordinator is active in an epoch, or `NOT_ACTIVE`.

        Sessions do not outlast an epoch. Each process opens a new one with its next heartbeat.
        """
        self._epoch = epoch
        for native, subscriber in self._subscribers.items():
            subscriber.has_session = False
            subscriber.applied_index = -1
            self._respond(native, subscriber)

    def publish(self) -> None:
        """Sends the new records to the processes that are waiting for them."""
        for native, subscriber in self._subscribers.items():
            if self._has_records(subscriber):
                self._respond(native, subscriber)

    def idle_ms(self) -> dict[str, int]:
        """Returns the time since the last heartbeat, by incarnation. A disconnected process counts as timed out.

        The result is empty if no process has sent a recent heartbeat, because this coordinator was probably cut off.
        """
        now_s = self._loop.time()
        connected = sorted(self._subscribers.values(), key=lambda subscriber: subscriber.last_heartbeat_s)
        idle_s = dict.fromkeys(self._disconnected, self._timeout_s)
        idle_s |= {one.request.incarnation: now_s - one.last_heartbeat_s for one in connected}
        if all(seconds >= self._timeout_s for seconds in idle_s.values()):
            return {}
        return {incarnation: int(seconds * 1000) for incarnation, seconds in idle_s.items()}

    # Heartbeats

    def handle_heartbeat(
        self, native: NativeSession, correlation_id: int, request: HeartbeatRequest, _: list[Buffer]
    ) -> None:
        """Handles a heartbeat. One with correlation id 0 needs no response.

        Raises:
            StorageError: The process has loaded records that this coordinator does not have.
        """
        self.detect_stall()
        subscriber = self._subscribers.get(native)
        is_new = subscriber is None
        if subscriber is None:
            subscriber = self._subscribers[native] = _Subscriber(request, 0.0)
            native.connection.on_close(partial(self._disconnect, native))
        self._respond(native, subscriber)
        subscriber.request = request
        subscriber.pending = correlation_id
        subscriber.last_heartbeat_s = self._loop.time()
        if self._is_active_for(request) and request.fetch_index != NO_FETCH:
            if request.fetch_index > self.log.end:
                subscriber.pending = 0
                # Committed records are never lost. Following this log would make replicas delete newer topics.
                raise StorageError(
                    f"The coordinator's metadata log ends before index {request.fetch_index}, which this process has "
                    "already loaded. It was replaced with an older copy. Restore the newer copy."
                )
            self._update_session(subscriber)
        epoch_changed = self._is_active_for(request) and request.coordinator_epoch != self._epoch
        if is_new or epoch_changed or self._has_records(subscriber):
            self._respond(native, subscriber)

    def _is_active_for(self, request: HeartbeatRequest) -> bool:
        """Returns whether this coordinator is active, and the process has not seen a newer epoch."""
        return self._epoch != NOT_ACTIVE and self._epoch >= request.coordinator_epoch

    def _has_records(self, subscriber: _Subscriber) -> bool:
        request = subscriber.request
        return subscriber.has_session and self._is_active_for(request) and request.fetch_index < self.log.end

    def _update_session(self, subscriber: _Subscriber) -> None:
        request = subscriber.request
        if not subscriber.has_session:
            subscriber.has_session = True
            self._notify(SessionEvent(self._epoch, SessionOpened(request.incarnation)))
        if request.applied_index > subscriber.applied_index:
            subscriber.applied_index = request.applied_index
            self._notify(SessionEvent(self._epoch, Applied(request.incarnation, request.applied_index)))

    def _respond(self, native: NativeSession, subscriber: _Subscriber) -> None:
        correlation_id, subscriber.pending = subscriber.pending, 0
        if not correlation_id:
            return
        response = HeartbeatResponse(self._epoch)
        if self._has_records(subscriber):
            self._on_progress()
            response.start_index, response.end_index, response.records = self.log.read(subscriber.request.fetch_index)
            if subscriber.request.omits_credentials:
                response.records = list(map(without_credentials, response.records))
        native.respond(HEARTBEAT, correlation_id, response)

    def _disconnect(self, native: NativeSession) -> None:
        self.detect_stall()
        subscriber = self._subscribers.pop(native)
        self._disconnected[subscriber.request.incarnation] = self._loop.time()
        if subscriber.has_session:
            self._notify(SessionEvent(self._epoch, SessionClosed(subscriber.request.incarnation)))

    # Timeouts

    def detect_stall(self) -> None:
        """Excludes from all timeouts the time during which this coordinator's own event loop did not run.

        The timer is overdue by that time. The coordinator must call this before it lets the controller check deadlines.
        """
        now_s = self._loop.time()
        stall_s = now_s - self._timer_due_s
        if stall_s <= 0:
            return
        self._timer_due_s = now_s
        for subscriber in self._subscribers.values():
            subscriber.last_heartbeat_s = min(now_s, subscriber.last_heartbeat_s + stall_s)
        if stall_s > self._interval_s:
            # Processes may have closed their connections in the meantime, and they need time to reconnect.
            level = logging.WARNING if stall_s > self._timeout_s else logging.INFO
            log.log(level, "The coordinator's event loop stalled for %.1f s", stall_s)
            self._notify(SessionEvent(self._epoch, Stalled()))

    def _on_timer(self) -> None:
        self.detect_stall()
        now_s = self._loop.time()
        respond = now_s >= self._next_responses_s
        if respond:
            self._next_responses_s = now_s + self._interval_s
            self._disconnected = {
                key: at_s for key, at_s in self._disconnected.items() if now_s - at_s < FORGET_AFTER_S
            }
        due_s = self._next_responses_s
        for native, subscriber in self._subscribers.items():
            expiry_s = subscriber.last_heartbeat_s + self._timeout_s
            if now_s < expiry_s:
                due_s = min(due_s, expiry_s)
                if respond:
                    self._respond(native, subscriber)
            elif not native.connection.closed:
                log.warning(
                    "Closed the connection of %r, which sent no heartbeat for %g s", native.connection, self._timeout_s
                )
                native.connection.close()
        # uvloop's clock has a resolution of one millisecond.
        self._timer_due_s = due_s + 0.001
        self._timer = self._loop.call_at(self._timer_due_s, self._on_timer)
