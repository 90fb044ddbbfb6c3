"""The clocks of the servers and the clients."""

from __future__ import annotations

import time
from functools import partial

_BOOT_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

# Returns the same value as `time.monotonic`. A user's test can freeze that function with freezegun, which would keep
# the timeouts of a client from expiring. On macOS, that function reads CLOCK_UPTIME_RAW.
monotonic_s = partial(time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC))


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
