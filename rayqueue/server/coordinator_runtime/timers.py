"""The deadlines of a shard."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import count
from typing import Any

TimerKey = tuple[Any, ...]


class Timers:
    """Deadlines by key. Postponing a deadline is cheap, because the heap is only updated when the old one passes."""

    def __init__(self) -> None:
        self.deadlines: dict[TimerKey, int] = {}
        self._heap: list[tuple[int, int, TimerKey]] = []
        self._heap_times: dict[TimerKey, int] = {}  # The time of each key's valid heap entry. It can be early.
        self._order = count()

    def set(self, key: TimerKey, deadline_ms: int) -> None:
        """Sets or replaces a deadline."""
        self.deadlines[key] = deadline_ms
        if key not in self._heap_times or deadline_ms < self._heap_times[key]:
            self._heap_times[key] = deadline_ms
            heappush(self._heap, (deadline_ms, next(self._order), key))

    def postpone(self, key: TimerKey, earliest_ms: int) -> None:
        """Moves an existing deadline to `earliest_ms`, unless it is already later."""
        self.set(key, max(self.deadlines[key], earliest_ms))

    def cancel(self, key: TimerKey) -> None:
        """Removes a deadline if it exists."""
        self.deadlines.pop(key, None)

    def next_deadline_ms(self) -> int | None:
        """Returns a time that is not later than any deadline, or None if there is nothing to wait for."""
        return self._heap[0][0] if self._heap else None

    def pop_expired(self, now_ms: int) -> Iterator[TimerKey]:
        """Removes and yields the expired keys. The caller may set and cancel timers while it iterates."""
        while self._heap and self._heap[0][0] <= now_ms:
            time_ms, _, key = heappop(self._heap)
            if self._heap_times.get(key) != time_ms:
                continue
            del self._heap_times[key]
            deadline_ms = self.deadlines.pop(key, None)
            if deadline_ms is not None and deadline_ms > now_ms:
                self.set(key, deadline_ms)
            elif deadline_ms is not None:
                yield key
