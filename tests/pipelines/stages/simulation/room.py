"""A model of the room that a group coordinator grants, for the simulations of stages and sources."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from rayqueue.common.protocol.backlog import NO_ROOM, UNLIMITED_ROOM, Room
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from tests.simulation.framework import Injected, Scheduler, increase

RETRY_US = 100_000


class Grants:
    """Grants unlimited or limited room, depending on the seed, and less of it during a fault."""

    def __init__(self, scheduler: Scheduler, random: Random) -> None:
        self.scheduler = scheduler
        self._random = random
        self._normal = random.choice((UNLIMITED_ROOM, UNLIMITED_ROOM, Room(records=10), Room(size=200)))
        self._faults: Counter[str] = Counter()
        self._requests = 0

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        return {kind: partial(self._begin_fault, kind) for kind in ("no room", "tiny room", "late room")}

    def _begin_fault(self, kind: str) -> Injected:
        self._faults[kind] += 1
        return Injected(kind, partial(self._faults.subtract, [kind]), increase(lambda: self._requests, "requests"))

    def draw(self) -> tuple[Room, int]:
        """Returns the response to a request, and its delay in microseconds."""
        self._requests += 1
        delay_us = self._random.randint(200, 2_000_000 if self._faults["late room"] else 5_000)
        if self._faults["no room"]:
            return NO_ROOM, delay_us
        if self._faults["tiny room"]:
            return self._random.choice((Room(size=1), Room(records=1), Room(records=3))), delay_us
        return self._normal, delay_us


class RoomAccount:
    """Responds to the requests of one worker, and compares its transactions with its grants.

    A worker receives no response during a rebalance or a stop. If either of them needed room, the run would stall.

    Args:
        deliver: Passes a response to the worker.
    """

    def __init__(self, grants: Grants, deliver: Callable[[Room], None]) -> None:
        self.is_rebalancing = False
        self.is_stopping = False
        self._grants = grants
        self._deliver = deliver
        self._is_requested = False
        self._committed = self._in_flight = self._limit = NO_ROOM

    def request(self) -> None:
        assert not self._is_requested, "The worker has asked for room during another request."
        self._is_requested = True
        room, delay_us = self._grants.draw()
        self._grants.scheduler.after(delay_us, self._respond, room, _sum(self._committed, room))

    def _respond(self, room: Room, limit: Room) -> None:
        if self.is_stopping:
            return
        if self.is_rebalancing:
            self._grants.scheduler.after(RETRY_US, self._respond, room, limit)
            return
        self._is_requested = False
        self._limit = limit
        self._deliver(room)

    def on_commit_started(self, checkpoint: Checkpoint) -> None:
        results = checkpoint.results
        self._in_flight = Room(sum(result.size for result in results), sum(result.rows.num_rows for result in results))

    def on_commit_ended(self, outcome: CommitOutcome) -> None:
        if outcome is CommitOutcome.COMMITTED:
            self._committed = _sum(self._committed, self._in_flight)
        self._in_flight = NO_ROOM

    @property
    def has_room(self) -> bool:
        written = _sum(self._committed, self._in_flight)
        return written.size < self._limit.size and written.records < self._limit.records


def _sum(first: Room, second: Room) -> Room:
    return Room(first.size + second.size, first.records + second.records)
