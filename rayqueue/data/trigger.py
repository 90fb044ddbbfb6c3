"""When a stream makes its next dataset: what a user may say, checked."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, NamedTuple

from rayqueue.config.settings import INT32_MAX, Config, integer, number, optional, setting
from rayqueue.errors import ConfigError

AVAILABLE_NOW = "available_now"
TriggerLike = float | timedelta | Literal["available_now"] | Mapping[str, Any]


@dataclass(frozen=True)
class _TriggerConfig(Config, kind="trigger"):
    """The keys of a trigger that is given as a dict."""

    seconds: float | None = setting(None, optional(number(0, INT32_MAX)), "Time between the starts of two datasets.")
    records: int | None = setting(None, optional(integer(1)), "Number of new records at which a dataset starts.")


class Trigger(NamedTuple):
    """What makes the next dataset due; whichever comes first.

    Attributes:
        interval_ms: time since the last one began, None: time does not matter. The first is due at once.
        records: so many that wait, None: their number does not matter.
        ends: "available_now": all that there was when the stream began, without waiting, and no more.
    """

    interval_ms: int | None = None
    records: int | None = None
    ends: bool = False

    @classmethod
    def of(cls, given: TriggerLike) -> Trigger:
        """The trigger that a user means: seconds (a number or a timedelta), "available_now", or a dict with "seconds",
        "records" or both.

        Raises:
            ConfigError: it is none of these.
        """
        if isinstance(given, str) and given == AVAILABLE_NOW:
            return cls(ends=True)
        if isinstance(given, timedelta):
            given = given.total_seconds()
        if isinstance(given, (int, float)):
            given = {"seconds": given}
        if not isinstance(given, Mapping) or not given:
            raise ConfigError(
                "trigger must be a number of seconds, 'available_now', or a dict with 'seconds', 'records' or both, "
                f"not {given!r}."
            )
        values = _TriggerConfig.defaults() | _TriggerConfig.normalize(given)
        if values["seconds"] is None and values["records"] is None:
            raise ConfigError(f"trigger must contain 'seconds', 'records' or both, not {dict(given)!r}.")
        seconds = values["seconds"]
        return cls(None if seconds is None else round(1000 * seconds), values["records"])
