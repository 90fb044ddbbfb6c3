"""The clocks of the servers and the clients."""

from __future__ import annotations

import time
from datetime import datetime, timedelta
from functools import partial

_EPOCH = datetime(1970, 1, 1)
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


def utc_text(time_ms: int, timespec: str = "seconds") -> str:
    """Formats milliseconds since the epoch, as in `2026-03-02T09:14:07Z`. A number that is no time stays a number.

    With `timespec="milliseconds"` the text is exact, so that a user can pass it back.
    """
    try:
        return (_EPOCH + timedelta(milliseconds=time_ms)).isoformat(timespec=timespec) + "Z"
    except OverflowError:
        return str(time_ms)
