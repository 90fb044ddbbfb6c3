"""A broker's watch over a process beside it: starts it when it is not there, ends it when it hangs.

Ray restarts a process that has ended, but does not notice one that hangs. A hanging process keeps its directory's lock
and its clients' connections. If it is a replica actor, others lead what it led meanwhile, as the coordinator ends its
session (`watch_hub`); if it is a group coordinator, its groups wait for its successor.
A process that recovers its logs does not count as hanging: its server's threads answer.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from pathlib import Path

from rayqueue.actors import legacy as codec
from rayqueue.actors.legacy import PROTOCOL_VERSION, DataCall, DataChannel, Exchange, Hello
from rayqueue.actors.processes.lock_holder import holder_of, is_stopped, kill
from rayqueue.actors.processes.misses import Misses
from rayqueue.coordination.metadata import GroupActorRecord, ReplicaActorRecord
from rayqueue.errors import RayQueueError, RequestTimeout
from rayqueue.protocol.api import Empty

log = logging.getLogger(__name__)

PING_S = 0.2  # between two pings, and for an answer to come
LOOK_S = 1.0  # between two looks for one that is not there
# A process is ended after so many pings in a row without an answer. One that a signal has stopped will not answer; any
# other may be waiting for its disk, or be slow on an overloaded machine, and a new start takes seconds.
STOPPED_AFTER = 5
HANGS_AFTER = 15

_PING = codec.encode(DataCall("identify", codec.encode(Empty())))


Registration = ReplicaActorRecord | GroupActorRecord


class ProcessWatch:
    """See the module; one thread.

    Args:
        name: what it is, for messages.
        registered: what the metadata log says of it.
        start: starts the actor unless it runs, or is not wanted; does not wait for it.
        lock: its directory's lock file.
        token: the cluster's.

    Attributes:
        problem: why it could not be started; None: it could, or runs.
    """

    def __init__(
        self,
        name: str,
        registered: Callable[[], Registration | None],
        start: Callable[[], None],
        lock: Path,
        token: str | None,
    ) -> None:
        self._name = name
        self._registered = registered
        self._start = start
        self._lock = lock
        self._token = token
        self._misses = Misses(STOPPED_AFTER, HANGS_AFTER)
        self._stopping = threading.Event()
        self._wakes = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"watch {name}", daemon=True)
        self.problem: BaseException | None = None

    def start(self) -> None:
        """Begins."""
        self._thread.start()

    def stop(self) -> None:
        """Ends; the process goes on. `join` waits for it."""
        self._stopping.set()
        self._wakes.set()

    def look(self) -> None:
        """Looks for it now: it may be wanted from now on."""
        self._wakes.set()

    def join(self, timeout_s: float) -> None:
        """Waits for the thread."""
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                exchange = self._connect()
                if exchange is None:
                    self._see_to_it()
                    if self._wakes.wait(LOOK_S) and not self._stopping.is_set():
                        self._wakes.clear()
                    continue
                self.problem = None
                try:
                    self._ping(exchange)
                finally:
                    exchange.close()
            except RayQueueError as error:
                log.info("%s does not answer any more: %s", self._name, error)
            except Exception as error:  # of any kind: without this thread nobody would look after it
                log.exception("the watch over the %s failed", self._name)
                self.problem = error
                self._stopping.wait(LOOK_S)

    def _see_to_it(self) -> None:
        """Starts it, unless it runs, or is about to."""
        try:
            self._start()
            self.problem = None
        except Exception as error:  # of Ray's kind, too; it is tried again
            log.exception("%s is not started", self._name)
            self.problem = error

    def _connect(self) -> Exchange | None:
        """A connection to the process that the metadata log names; None: it cannot be had."""
        actor = self._registered()
        if actor is None:
            self._end_if_stopped()
            return None
        hello = Hello(PROTOCOL_VERSION, "call", "", actor.broker_id, actor.incarnation)
        try:
            exchange = DataChannel(actor.host, actor.port, self._token, LOOK_S).exchange(hello, LOOK_S)
        except RequestTimeout as error:  # it has been accepted, by the kernel, and is not greeted
            log.info("%s does not answer: %s", self._name, error)
            self._end_if_it_hangs(pings=round(LOOK_S / PING_S))
            return None
        except RayQueueError as error:
            log.debug("%s cannot be reached: %s", self._name, error)
            self._end_if_stopped()
            return None
        self._misses.clear()
        return exchange

    def _ping(self, exchange: Exchange) -> None:
        """Until the connection breaks (a RayQueueError), or its process was ended."""
        while not self._stopping.is_set():
            exchange.send(_PING)
            try:
                exchange.receive_within(PING_S)
            except RequestTimeout:
                if self._end_if_it_hangs(pings=1):
                    return
                continue
            self._misses.clear()
            while exchange.receive_nowait() is not None:
                pass  # answers that came late
            self._stopping.wait(PING_S)

    def _end_if_stopped(self) -> None:
        """Nobody listens. One that starts may take its time; one that was stopped on the way keeps the lock."""
        holder = holder_of(self._lock)
        if holder is not None and is_stopped(holder):
            self._end_if_it_hangs(pings=1)
        else:
            self._misses.clear()

    def _end_if_it_hangs(self, pings: int) -> bool:
        """So many more pings are unanswered: ends the process if that is too many."""
        holder = holder_of(self._lock)
        self._misses.add(holder, pings)
        if holder is None or not self._misses.too_many(is_stopped(holder)):
            return False
        log.error(
            "%s, process %d, has left %d pings unanswered: it is ended", self._name, holder.pid, self._misses.count
        )
        return kill(holder)
