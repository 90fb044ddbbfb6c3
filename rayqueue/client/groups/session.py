"""The thread of a member: performs what its machine asks for, so that heartbeats do not wait for `poll`."""

from __future__ import annotations

import logging
import select
import threading
import time
from collections.abc import Callable, Iterable

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.groups.calls import connect, find_coordinator
from rayqueue.client.groups.core.effects import (
    Changes,
    Connect,
    Effect,
    Find,
    HangUp,
    Member,
    Phase,
    Say,
    Tell,
    Warn,
)
from rayqueue.client.groups.core.member import MemberMachine
from rayqueue.client.wake_pipe import WakePipe
from rayqueue.errors import BrokerNotAvailable, RayQueueError
from rayqueue.net.addresses import may_be_local_host
from rayqueue.net.blocking import BlockingConnection
from rayqueue.protocol.api import decoder
from rayqueue.protocol.groups import GROUP_HEARTBEAT, GroupCoordinatorAddress, GroupHeartbeatResponse, GroupPartition
from rayqueue.validation import validate

log = logging.getLogger("rayqueue.consumer")

FIND_S = 3.0
OPEN_S = 3.0
FORGOTTEN_S = 0.5


class GroupSession:
    """A member's machine, its exchange, and the thread that serves both. Safe for many threads.

    Args:
        wake: called, on the thread, when there are `changes` for the reader, or an error.
        chores: called, on the thread, again and again; each gives the time (monotonic ms) at which it wants to be
            called next. What they do may take a fraction of the session timeout.
    """

    def __init__(
        self,
        client: ClusterClient,
        member: Member,
        wake: Callable[[], None],
        chores: Iterable[Callable[[int], int]],
    ) -> None:
        self.machine = MemberMachine(member)
        self.lock = threading.Lock()  # of the machine
        self.news = False  # there may be changes: the reader may look without the lock
        self._client = client
        self._wake_reader = wake
        self._chores = list(chores)
        self._closed = False
        self._out = threading.Event()
        self._exchange: BlockingConnection | None = None
        self._local_brokers: list[int] | None = None
        self._decode = decoder(GroupHeartbeatResponse).decode
        self._pipe = WakePipe()
        self._thread = threading.Thread(target=self._run, name=f"rayqueue-group-{member.group_id}", daemon=True)

    # --- the reader's thread -----------------------------------------------------------------------------------------

    @property
    def reading_epoch(self) -> int:
        """As the machine's."""
        with self.lock:
            return self.machine.reading_epoch

    @property
    def coordinator_epoch(self) -> int:
        """The highest coordinator epoch heard of."""
        return self.machine.coordinator_epoch

    @property
    def error(self) -> RayQueueError | None:
        """Why the group refuses this member for good, or None."""
        return self.machine.error

    def start(self) -> None:
        """Starts the thread; once it runs, nothing."""
        if self._thread.ident is None:
            self._thread.start()

    def subscribe(self, topics: Iterable[str]) -> None:
        """As the machine's."""
        with self.lock:
            self.machine.subscribe(topics)
            self.news = True
        self.ring()

    def changes(self) -> Changes:
        """As the machine's."""
        with self.lock:
            self.news = False
            return self.machine.changes()

    def take(self, partitions: Iterable[GroupPartition]) -> list[GroupPartition]:
        """As the machine's."""
        with self.lock:
            taken = self.machine.take(partitions)
        self.ring()
        return taken

    def gave_up(self, partitions: Iterable[GroupPartition]) -> None:
        """As the machine's."""
        with self.lock:
            self.machine.gave_up(partitions)
        self.ring()

    def take_lost(self) -> dict[GroupPartition, str]:
        """As the machine's."""
        with self.lock:
            return self.machine.take_lost()

    def describe(self) -> str:
        """Where the member stands, in words."""
        with self.lock:
            return self.machine.describe(now_ms())

    def step_out(self) -> None:
        """Leaves the group without waiting for it; what is held is lost."""
        with self.lock:
            self._out.clear()
            self.machine.leave(now_ms())
            self.news = True
        self.ring()

    def leave(self, timeout_s: float | None = None) -> None:
        """Leaves the group; waits until the coordinator has heard it, or its time is out."""
        self.step_out()
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            with self.lock:
                out = self.machine.phase in (Phase.OUT, Phase.FAILED)
            if not out:
                self._out.wait(self.machine.member.leave_timeout_ms / 1000 + 1 if timeout_s is None else timeout_s)

    def close(self) -> None:
        """Leaves the group, if that is still to be done, without waiting long for an answer; then ends the thread."""
        if self._closed:
            return
        self.leave(FORGOTTEN_S)
        self._closed = True
        self.ring()
        if self._thread.ident is not None:
            self._thread.join(FORGOTTEN_S)

    def ring(self) -> None:
        """Has the thread look around."""
        self._pipe.wake()

    # --- the thread --------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._closed:
                deadline = self._step()
                if deadline is not None:
                    self._wait(deadline)
        except Exception:
            log.exception("the group's thread ends")
            with self.lock:
                self.machine.error = RayQueueError(
                    "the thread that keeps the membership has failed: see the log, and make a new consumer"
                )
                self.news = True
            self._wake_reader()
        finally:
            self._hang_up()
            self._out.set()
            self._pipe.close()

    def _step(self) -> int | None:
        """Performs what is due; when to look again (ms), None: at once."""
        now = now_ms()
        due = min((chore(now) for chore in self._chores), default=now + 3_600_000)
        with self.lock:
            effects = self.machine.plan(now)
            validate(self.machine)
            out = self.machine.phase in (Phase.OUT, Phase.FAILED)
        for effect in effects:
            self._perform(effect)
        if out:
            self._out.set()
        if effects:
            return None
        with self.lock:
            deadline = self.machine.next_deadline_ms()
        return due if deadline is None else min(due, deadline)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Find(known):
                self._find(known)
            case Connect(address):
                self._connect(address)
            case Say(heartbeat):
                if self._exchange is not None:
                    try:
                        self._exchange.send(GROUP_HEARTBEAT, heartbeat)
                    except RayQueueError as error:
                        self._broke(error)
            case HangUp():
                self._hang_up()
            case Tell():
                self.news = True
                self._wake_reader()
            case Warn(text):
                log.warning("%s", text)

    def _find(self, known: int) -> None:
        answer: GroupCoordinatorAddress | RayQueueError
        try:
            answer = find_coordinator(self._client, self.machine.member.group_id, known, FIND_S)
            if self._local_brokers is None:
                latest = self._client.refresh([], timeout_s=FIND_S)
                self._local_brokers = [broker.broker_id for broker in latest.brokers if may_be_local_host(broker.host)]
        except RayQueueError as error:
            answer = error
        with self.lock:
            self.machine.local_brokers = self._local_brokers or []
            self.machine.on_found(answer, now_ms())

    def _connect(self, address: GroupCoordinatorAddress) -> None:
        try:
            self._exchange = connect(self._client, address, self.machine.member.client_id, OPEN_S)
        except RayQueueError as error:
            self._broke(error)
            return
        with self.lock:
            self.machine.on_opened(now_ms())

    def _broke(self, error: RayQueueError) -> None:
        self._hang_up()
        with self.lock:
            self.machine.on_closed(error, now_ms())

    def _hang_up(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.close()

    def _wait(self, deadline_ms: int) -> None:
        poller = select.poll()
        poller.register(self._pipe.fd, select.POLLIN)
        if self._exchange is not None:
            poller.register(self._exchange.fileno(), select.POLLIN)
        for fd, _ in poller.poll(max(0, deadline_ms - now_ms())):
            if fd == self._pipe.fd:
                self._pipe.clear()
            else:
                self._read()

    def _read(self) -> None:
        exchange = self._exchange
        try:
            while exchange is not None and (received := exchange.receive_nowait()) is not None:
                response = self._decoded(received[0])
                with self.lock:
                    self.machine.on_response(response, now_ms())
        except RayQueueError as error:
            self._broke(error)

    def _decoded(self, message: bytes) -> GroupHeartbeatResponse:
        try:
            return self._decode(message)
        except ValueError as error:
            raise BrokerNotAvailable(f"the coordinator says what is no answer to a heartbeat: {error}") from error


def now_ms() -> int:
    """The clock of all deadlines."""
    return time.monotonic_ns() // 1_000_000
