"""The watch over processes of the same node that nobody else would end when they hang.

::

    a broker          by its first replica actor, and by those that stand by
    coordinators      by the brokers of their node
    replica actors    by their broker, see `process_watch`

A process that hangs keeps its directory's lock, and Ray, which restarts processes that have ended, does not notice it.
The active coordinator notices a broker's silence, but may be on another node, and must not wait for Ray. So replica
actors of the broker watch it: they are processes of their own, and one of them stands by with nothing else to do. A
coordinator that hangs does no harm by itself, as another one becomes active; but it is a voter, and while it hangs
fewer of the others may fail.

A partition does not look like a hang here: what is asked stays on the node (`alive`).
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from rayqueue.actors.processes import alive
from rayqueue.actors.processes.lock_holder import holder_of, is_stopped, kill
from rayqueue.actors.processes.misses import Misses
from rayqueue.errors import BrokerNotAvailable, RequestTimeout

log = logging.getLogger(__name__)

LOOK_S = 1.0  # between two questions, and for an answer to come
# Questions in a row without an answer: not seconds, for a machine may stand still as a whole. A process that runs may
# be starved, or take in a long log, or wait for its disk.
HANGS_AFTER = 10
# One that was stopped will not answer. Still nothing urgent waits for a broker; and a coordinator that is continued
# finds out by itself that it is not active any more.
BROKER_STOPPED_AFTER = 3
COORDINATOR_STOPPED_AFTER = 10


class Watched:
    """What is known of the process that holds a lock.

    Attributes:
        misses: questions in a row that it has not answered.
    """

    def __init__(self, lock: Path, stopped_after: int) -> None:
        self._lock = lock
        self.misses = Misses(stopped_after, HANGS_AFTER)

    def look(self) -> None:
        """Asks it whether it lives, and ends it when it has not answered for too long."""
        silent = False
        holder = self.misses.holder or holder_of(self._lock)
        if holder is None:
            return
        try:
            alive.ask(self._lock, holder.pid, LOOK_S)
            self.misses.clear(holder)
            return
        except RequestTimeout:
            silent = True
        except BrokerNotAvailable as error:
            log.debug("%s", error)
        holder = holder_of(self._lock)
        self.misses.add(holder)
        if holder is None:
            return
        stopped = is_stopped(holder)
        if not silent and not stopped:  # nobody reaches it: it has yet to listen
            self.misses.clear(holder)
        elif self.misses.too_many(stopped):
            log.error(
                "process %d, which holds %s, has left %d questions unanswered: it is ended",
                holder.pid,
                self._lock,
                self.misses.count,
            )
            kill(holder)


class HangWatch:
    """See the module; one thread.

    Args:
        locks: the lock files of those that are watched, as they are now.
        stopped_after: see above.

    Attributes:
        watched: by lock file.
    """

    def __init__(self, locks: Callable[[], Iterable[Path]], stopped_after: int) -> None:
        self._locks = locks
        self._stopped_after = stopped_after
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watch-neighbours", daemon=True)
        self.watched: dict[Path, Watched] = {}

    def start(self) -> None:
        """Begins."""
        self._thread.start()

    def stop(self) -> None:
        """Ends; those that were watched go on. `join` waits for it."""
        self._stopping.set()

    def join(self, timeout_s: float) -> None:
        """Waits for the thread."""
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def look(self) -> None:
        """Asks each of them once."""
        for lock in self._locks():
            if lock not in self.watched:
                self.watched[lock] = Watched(lock, self._stopped_after)
            self.watched[lock].look()

    def _run(self) -> None:
        rest_s = LOOK_S
        while not self._stopping.wait(rest_s):
            began = time.monotonic()
            try:
                self.look()
            except Exception:  # of any kind: without this thread nobody would look after them
                log.exception("the watch over neighbours failed")
            rest_s = max(0.0, LOOK_S - (time.monotonic() - began))  # an answer that did not come took its time
