"""The real `Controller`, on a model of the Raft log. Raft itself has its own simulations.

The model provides what Raft guarantees. Committed records stay in the log, in order. When the active coordinator fails,
a random prefix of its uncommitted entries survives. Its successor starts from the committed log, and knows none of the
previous sessions and calls.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.settings import Scope, to_text
from rayqueue.common.metadata.records import PartitionRecord, Record, SettingsRecord
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.errors import RayQueueError
from rayqueue.server.controller import controller
from rayqueue.server.controller.brokers import SessionTimeouts
from rayqueue.server.controller.controller import Controller
from rayqueue.server.controller.topics import ControllerContext
from rayqueue.server.quorum.arrow_schemas import ArrowSchemas
from tests.server.replication.simulation.transport import TcpNetwork
from tests.simulation.framework import Clock, Process, Trace

COORDINATOR = 0  # Its address. Brokers have their ids as addresses.
TOPIC_ID = b"t" * 16
SESSION_TIMEOUT_US = 600_000
HEARTBEAT_INTERVAL_US = 200_000


class Request(NamedTuple):
    """A request of a broker. The response is passed to `respond` at the broker's address."""

    broker_id: int
    request: Any
    respond: Callable[[Any], None]


class Response(NamedTuple):
    respond: Callable[[Any], None]
    response: Any


class Heartbeat(NamedTuple):
    """Keeps a session open and fetches the metadata log from `index` on."""

    broker_id: int
    incarnation: str
    index: int


class Disconnected(NamedTuple):
    """The connection of a process has closed."""

    incarnation: str


class MetadataBatch(NamedTuple):
    """The records from `start` up to `end`. If `start` is 0, they are a snapshot."""

    incarnation: str
    start: int
    end: int
    records: Sequence[Record]


@dataclass
class _Session:
    broker_id: int
    index: int = 0
    last_heartbeat_us: int = 0


class Coordinator:
    """The active coordinator and the committed metadata log.

    Attributes:
        image: The committed metadata.
        process: The active controller. It is not alive during a failover.
        commit_delay_us: The additional time that a commit takes.
        response_loss: The probability that a response is lost.
        on_commit: Called with the records of each entry after it was committed.
        tracks_progress: Whether the controller learns which records each broker has applied. Some responses need that.
    """

    def __init__(self, network: TcpNetwork, trace: Trace, config: BrokerConfig) -> None:
        self.config = config
        self.image = MetadataImage()
        self.epoch = self.commits = self.lost_responses = self.commit_delay_us = 0
        self.response_loss = 0.0
        self.tracks_progress = False
        self.on_commit: Callable[[Sequence[Record]], None] = lambda records: None
        self._network, self._scheduler, self._random = network, network.scheduler, network.random
        self._trace = trace
        changed = map(config.lookup, config.differing(BrokerConfig.parse(), list(Scope)))
        values = {setting.name: to_text(getattr(config, setting.attribute)) for setting in changed}
        self._context = ControllerContext(
            SettingsRecord(1, values), ArrowSchemas(), lambda: TOPIC_ID, lambda _: SessionTimeouts()
        )
        self._log: list[Record] = []
        self._entries_until_failover = 0
        self._activate()
        network.attach(COORDINATOR, self._receive)
        self._expire_sessions()

    @property
    def state(self) -> ClusterState:
        return self.image.state

    @property
    def partitions(self) -> list[PartitionRecord]:
        """The committed state of the topic's partitions."""
        topic = self.state.topics_by_id.get(TOPIC_ID)
        return [] if topic is None else topic.partitions

    def remote_pointer(self, index: int) -> RemotePointer:
        """Returns the committed pointer of a partition of a tiered topic."""
        return self.state.topics_by_id[TOPIC_ID].remote_pointer(index)

    def bootstrap(self, requests: Sequence[Any]) -> None:
        """Commits requests immediately, and then starts a new controller."""
        for request in requests:
            for effect in self._controller.step(controller.Call(0, request), self._clock.now_ms(), 0):
                assert not isinstance(getattr(effect, "response", None), RayQueueError), effect
                if isinstance(effect, controller.Append):
                    self._commit(effect.records)
            self._controller.step(controller.Committed(self.image.end), self._clock.now_ms(), 0)
        self.crash()
        self._activate()

    # Failover

    def _activate(self) -> None:
        self.epoch += 1
        self._clock = Clock(self._scheduler, self._random.uniform(0.97, 1.03), self._random.randrange(100_000))
        image = MetadataImage.load(self.image.dump())
        self._controller = Controller(self._context, image, self.epoch, ("", 0), self._clock.now_ms())
        self.process = Process(
            self._scheduler, self._clock, self._controller, self._step, controller.Tick(), self._perform
        )
        self._calls: dict[int, Callable[[Any], None]] = {}
        self._last_call = 0
        self._sessions: dict[str, _Session] = {}
        self._disconnected: set[str] = set()
        self._uncommitted: list[list[Record]] = []
        self._committing = False
        self.process.post(controller.Tick())

    def crash(self) -> None:
        """Ends the active coordinator. There is none until `take_over` is called."""
        self.process.end()
        entries, self._uncommitted = self._uncommitted, []
        for records in entries[: self._random.randint(0, len(entries))]:
            self._commit(records)

    def take_over(self) -> None:
        """Activates a standby, unless a coordinator is active."""
        if not self.process.alive:
            self._activate()

    def fail_over_after(self, entries: int) -> None:
        """Causes a failover while a later entry is being committed."""
        self._entries_until_failover = entries

    def _fail_over(self) -> None:
        if self.process.alive:
            self.crash()
            self._scheduler.after(self._random.randint(100, 500_000), self.take_over)

    def resume(self) -> None:
        """Continues a paused coordinator, which extends all sessions."""
        if self.process.alive and self.process.paused:
            for session in self._sessions.values():
                session.last_heartbeat_us = self._scheduler.now_us
            self.process.resume()
            self.process.post(controller.Stalled())

    # Requests and sessions

    def call(self, request: Any, respond: Callable[[Any], None] = lambda response: None) -> None:
        """Passes a request to the active controller. It is lost if there is none."""
        self._last_call += 1
        self._calls[self._last_call] = respond
        self.process.post(controller.Call(self._last_call, request))

    def _receive(self, message: Request | Heartbeat | Disconnected) -> None:
        if not self.process.alive:
            return
        if isinstance(message, Request):
            self.call(message.request, lambda response: self._respond(message, response))
        elif isinstance(message, Disconnected):
            self._disconnected.add(message.incarnation)
            self._close_session(message.incarnation)
        elif message.incarnation not in self._disconnected:
            self._handle_heartbeat(message)

    def _respond(self, request: Request, response: Any) -> None:
        if self.response_loss and self._random.random() < self.response_loss:
            self.lost_responses += 1
        else:
            self._network.send(COORDINATOR, request.broker_id, Response(request.respond, response))

    def _handle_heartbeat(self, heartbeat: Heartbeat) -> None:
        session = self._sessions.get(heartbeat.incarnation)
        if session is None:
            session = self._sessions[heartbeat.incarnation] = _Session(heartbeat.broker_id)
            self.process.post(controller.SessionOpened(heartbeat.incarnation))
        session.last_heartbeat_us = self._scheduler.now_us
        session.index = max(session.index, heartbeat.index)
        if self.tracks_progress:
            self.process.post(controller.Applied(heartbeat.incarnation, session.index))
        if session.index < self.image.end and not self.process.paused:
            self._publish(heartbeat.incarnation, session)

    def _publish(self, incarnation: str, session: _Session) -> None:
        records = self._log[session.index :] if session.index else self.state.snapshot_records()
        batch = MetadataBatch(incarnation, session.index, self.image.end, records)
        self._network.send(COORDINATOR, session.broker_id, batch)

    def _close_session(self, incarnation: str) -> None:
        if self._sessions.pop(incarnation, None) is not None:
            self.process.post(controller.SessionClosed(incarnation))

    def _expire_sessions(self) -> None:
        self._scheduler.after(100_000, self._expire_sessions)
        if not self.process.paused:
            for incarnation, session in list(self._sessions.items()):
                if self._scheduler.now_us - session.last_heartbeat_us > SESSION_TIMEOUT_US:
                    self._close_session(incarnation)

    # The controller and its log

    def _step(self, event: controller.Event, now_ms: int) -> Sequence[controller.Effect]:
        end = self._controller.end
        if self._trace.on and not isinstance(event, (controller.Tick, controller.Committed)):
            self._trace.add("controller", str(event))
        effects = self._controller.step(event, now_ms, 0)
        if self._controller.end != end:
            self._controller.validate()
        return effects

    def _perform(self, effects: Sequence[controller.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, controller.Append):
                self._uncommitted.append(effect.records)
                self._start_commit()
                self._entries_until_failover -= 1
                if self._entries_until_failover == 0:
                    self._scheduler.after(self._random.randint(0, 3_000), self._fail_over)
            elif isinstance(effect, controller.Publish):
                for incarnation, session in self._sessions.items():
                    self._publish(incarnation, session)
            elif isinstance(effect, controller.Reply):
                self._calls.pop(effect.call)(effect.response)
            else:
                self._trace.add("controller", effect.message)

    def _start_commit(self) -> None:
        if self._uncommitted and not self._committing:
            self._committing = True
            delay_us = self._random.randint(200, 3_000) + self.commit_delay_us
            self._scheduler.after(delay_us, self._finish_commit, self.process, len(self._uncommitted))

    def _finish_commit(self, process: Process, count: int) -> None:
        if process.alive:
            self._committing = False
            entries, self._uncommitted = self._uncommitted[:count], self._uncommitted[count:]
            for records in entries:
                self._commit(records)
            process.post(controller.Committed(self.image.end))
            self._start_commit()

    def _commit(self, records: Sequence[Record]) -> None:
        self.commits += 1
        for record in records:
            if self._trace.on:
                self._trace.add("committed", str(record))
            self._log.append(record)
            self.image.replay(record)
        self.on_commit(records)
