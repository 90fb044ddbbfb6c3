"""`Period`, which selects records by their own timestamps."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.arguments import timestamp_ms
from rayqueue.client.conversion.local_time import is_naive_pandas_time, local_zone
from rayqueue.common.format.schema.schemas import MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import ConfigError
from rayqueue.pipelines.datasets.keyed_rows import Flags, numbers_of


class Period(NamedTuple):
    """The times from `since_ms` (inclusive) to `until_ms` (exclusive). None means no limit.

    The timestamps in a partition are not sorted. A reader can skip the records before the first one that has at least
    `since_ms`, but it must test all later ones. For example, 11:00 to 12:00 selects the first and the last of 11:05,
    10:55, 12:01 and 11:58.
    """

    since_ms: int | None = None
    until_ms: int | None = None

    @classmethod
    def parse(cls, since: Any, until: Any) -> Period:
        """Converts two arguments, each of which is a `datetime`, a `timedelta` before now, or None.

        Raises:
            ConfigError: An argument has another type, or the period ends before it starts.
        """
        now_ms = wall_ms()
        period = cls(_parse_time(since, "since", now_ms), _parse_time(until, "until", now_ms))
        if period.since_ms is not None and period.until_ms is not None and period.since_ms > period.until_ms:
            raise ConfigError(f"since ({since}) is later than until ({until}). Swap them.")
        return period

    @property
    def has_limit(self) -> bool:
        """Whether the period can exclude a record."""
        return self.since_ms is not None or self.until_ms is not None

    def contains(self, timestamps: pa.ChunkedArray) -> Flags:
        """Returns for each value of a `timestamp` column whether it is in the period."""
        times = numbers_of(timestamps, np.int64)
        inside = np.ones(len(times), np.bool_)
        if self.since_ms is not None:
            inside &= times >= self.since_ms
        if self.until_ms is not None:
            inside &= times < self.until_ms
        return inside


ALL_TIMES = Period()


def _parse_time(value: Any, name: str, now_ms: int) -> int | None:
    if value is None:
        return None
    if isinstance(value, datetime):
        return _instant_ms(value, name)
    if isinstance(value, timedelta) and value >= timedelta(0):
        return now_ms - value // timedelta(milliseconds=1)
    raise ConfigError(
        f"{name} must be a datetime, or a positive timedelta for that long ago, such as timedelta(hours=1), not "
        f"{value!r}."
    )


def _instant_ms(value: datetime, name: str) -> int:
    if value != value:
        raise ConfigError(f"{name} is {value!r}, which is not a time. Pass None for no limit.")
    if is_naive_pandas_time(value) and (zone := local_zone()):
        raise ConfigError(
            f"{name} is the pandas.Timestamp {value} without a time zone, which could be in UTC or in this process's "
            f"zone {zone}. Call its tz_localize() with the zone, or to_pydatetime() for the local time."
        )
    # No record is outside these years, and Python cannot convert a local time in its first or last year.
    if not 1000 < value.year < 9000:
        return MIN_TIMESTAMP_MS if value.year <= 1000 else MAX_TIMESTAMP_MS + 1
    return timestamp_ms(value)
