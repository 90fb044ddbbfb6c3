"""Exponential backoff."""

from __future__ import annotations

from typing import TypeVar

Duration = TypeVar("Duration", int, float)

# A peer can be unreachable for days. Without a limit, the factor would eventually overflow a float.
_MAX_DOUBLINGS = 32


def doubled(initial: Duration, failures: int, maximum: Duration) -> Duration:
    """Returns `initial` doubled once for each failure, up to `maximum`."""
    return min(maximum, initial * (1 << min(failures, _MAX_DOUBLINGS)))
