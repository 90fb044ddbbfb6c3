"""Recognizes an integer for a time that has a coarser unit than its column, such as seconds for milliseconds.

The rule is the same for rows, tables, JSON and the timestamp of a record. An integer is rejected if, in a coarser unit
than that of its column, it is a time from September 2001 to November 2054. In the column's unit, each such integer is
in January 1970. For example, `timestamp[us]` rejects 1769860800 and 1769860800000, but accepts 0 and 86400000000.

`json_parser.pxi` leaves all integers from `RECENT_SECONDS.start` to the end of that January to this module.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

# As milliseconds, the end of this range is the end of January 1970.
RECENT_SECONDS = range(10**9, 31 * 86_400 * 1000)

_UNITS = ("s", "ms", "us", "ns")
_UNIT_NAMES = ("seconds", "milliseconds", "microseconds", "nanoseconds")


class WrongUnit(NamedTuple):
    """Why an integer is rejected, as a clause, and the factor that gives it the right unit."""

    reason: str
    factor: int


def find_wrong_unit(number: int, unit: str) -> WrongUnit | None:
    """Returns the mistake in an integer for a time in Arrow's `unit`, or None if the integer is accepted."""
    expected = _UNITS.index(unit)
    for given in range(expected):
        if number // 1000**given in RECENT_SECONDS:
            reason = f"it is a Unix time in {_UNIT_NAMES[given]}, and as {_UNIT_NAMES[expected]} it is in January 1970"
            return WrongUnit(reason, 1000 ** (expected - given))
    return None


def has_wrong_unit(numbers: npt.NDArray[Any], unit: str) -> npt.NDArray[np.bool_]:
    """Returns for each int64 whether `find_wrong_unit` rejects it."""
    is_wrong = np.zeros(len(numbers), np.bool_)
    for given in range(_UNITS.index(unit)):
        is_wrong |= (numbers >= RECENT_SECONDS.start * 1000**given) & (numbers < RECENT_SECONDS.stop * 1000**given)
    return is_wrong
