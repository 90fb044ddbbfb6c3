"""The two clocks of a server."""

from __future__ import annotations

import time

_BOOT_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def boot_ms() -> int:
    """Returns the clock for deadlines, in milliseconds. It is monotonic and advances while the machine is suspended."""
    return time.clock_gettime_ns(_BOOT_CLOCK) // 1_000_000


def wall_ms() -> int:
    """Returns the clock for timestamps and retention, in milliseconds since the epoch."""
    return time.time_ns() // 1_000_000


def utc_text(time_ms: int) -> str:
    """Formats a time in milliseconds since the epoch, as in `2026-03-02 09:14:07 UTC`."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_ms / 1000))


def iso_text(time_ms: int) -> str:
    """Formats such a time exactly, as in `2026-03-02T09:14:07.250Z`, so that a user can pass it back."""
    return time.strftime(f"%Y-%m-%dT%H:%M:%S.{time_ms % 1000:03d}Z", time.gmtime(time_ms // 1000))
