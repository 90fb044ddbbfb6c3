"""Which instant and which millisecond a datetime means: the same to who produces at it and to who looks for it."""

from __future__ import annotations

from datetime import datetime, timezone

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


def instant(value: datetime) -> datetime:
    """The datetime with its zone: local time if it has none, but UTC for pandas' (as the `timestamp()` of both says).

    Raises:
        OverflowError, ValueError: the year is out of the platform's range.
    """
    if value.tzinfo is not None:
        return value
    localize = getattr(value, "tz_localize", None)
    made: datetime = value.astimezone(timezone.utc) if localize is None else localize("UTC")
    return made


def epoch_ms(value: datetime) -> int:
    """Milliseconds since the epoch, rounded down. Zones and errors: as `instant`."""
    since = instant(value) - _EPOCH
    return (int(since.days) * 86_400 + since.seconds) * 1000 + since.microseconds // 1000
