"""How long to wait: before trying again (twice as long each time, up to a bound), and for the first deadline."""

from __future__ import annotations

from typing import TypeVar

Duration = TypeVar("Duration", int, float)

# Enough for any bound. A peer may be away for days, and 2 ** 1024 is more than a float holds.
_DOUBLINGS_MAX = 32


def doubled(first: Duration, times: int, most: Duration) -> Duration:
    """`first`, doubled so many times, but no more than `most`; in their unit."""
    return min(most, first * (1 << min(times, _DOUBLINGS_MAX)))


def earlier(one_ms: int | None, other_ms: int | None) -> int | None:
    """The earlier of two deadlines; None is never."""
    return one_ms if other_ms is None or (one_ms is not None and one_ms < other_ms) else other_ms
