"""Exponential backoff."""

from __future__ import annotations

# A peer can be unreachable for days. Without a limit, the factor would eventually overflow a float.
_MAX_DOUBLINGS = 32


def doubled[Duration: (int, float)](initial: Duration, failures: int, maximum: Duration) -> Duration:
    """Returns `initial` doubled once for each failure, up to `maximum`."""
    return min(maximum, initial * (1 << min(failures, _MAX_DOUBLINGS)))
