"""Tracks how much a worker may still write to its targets. It does no I/O. `server.backlog.room` grants the room.

A worker without room starts no further work, but it commits what it has finished. It therefore pauses between
transactions, and a pause delays neither a rebalance nor a stop.
"""

from __future__ import annotations

from collections.abc import Iterable

from rayqueue.common.protocol.backlog import NO_ROOM, UNLIMITED_ROOM, Room
from rayqueue.common.util.backoff import doubled
from rayqueue.pipelines.stages.calls import Result
from rayqueue.pipelines.stages.timer import Timer

# A worker that keeps writing renews its room this often, because a user can add a stage or a limit at any time.
RENEWAL_INTERVAL_S = 1.0
# A worker without room asks again after this delay, which doubles up to the interval above.
MIN_BACKOFF_S = 0.02


def room_after(room: Room, results: Iterable[Result]) -> Room:
    """Returns what remains of some room after some results."""
    for result in results:
        room = Room(room.size - result.size, room.records - result.count)
    return room


class FlowControl:
    """The room of one worker. A sink writes no topic, so it never asks.

    Attributes:
        room: What remains of the last grant.
        next_check: The worker does not ask while this timer runs.
    """

    def __init__(self, is_sink: bool) -> None:
        self.room = UNLIMITED_ROOM if is_sink else NO_ROOM
        self.next_check = Timer()
        self._is_checking = False
        self._is_outdated = False  # Whether results have been added since the last request.
        self._refusals = 0
        # The results that were not committed at the last request, and all later ones. Its response may lack them.
        self._unmeasured_size = 0
        self._unmeasured_records = 0

    def use(self, results: Iterable[Result]) -> None:
        """Takes the room for new results."""
        for result in results:
            self._count(result)
            self._is_outdated = True
            self.room = room_after(self.room, [result])
            if self.room.is_exhausted:
                self.next_check.cancel()

    def is_check_due(self, now_s: float) -> bool:
        """Returns whether to ask for room. An idle worker that has some sends no requests."""
        if self._is_checking or self.next_check.is_running(now_s):
            return False
        return self.room.is_exhausted or self._is_outdated

    def begin_check(self, uncommitted: Iterable[Result]) -> None:
        self._is_checking = True
        self._is_outdated = False
        self._unmeasured_size = self._unmeasured_records = 0
        for result in uncommitted:
            self._count(result)

    def end_check(self, granted: Room, now_s: float) -> None:
        self._is_checking = False
        self.room = Room(granted.size - self._unmeasured_size, granted.records - self._unmeasured_records)
        if self.room.is_exhausted:
            self.next_check = Timer(now_s + doubled(MIN_BACKOFF_S, self._refusals, RENEWAL_INTERVAL_S))
            self._refusals += 1
        else:
            self.next_check = Timer(now_s + RENEWAL_INTERVAL_S)
            self._refusals = 0

    def _count(self, result: Result) -> None:
        self._unmeasured_size += result.size
        self._unmeasured_records += result.count
