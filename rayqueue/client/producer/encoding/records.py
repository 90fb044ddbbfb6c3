"""The parts of a record that are not its key and value: its timestamp and its headers."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

import numpy as np

from rayqueue.client.arguments import epoch_ms
from rayqueue.client.producer.encoding.serializers import to_bytes
from rayqueue.errors import SerializationError
from rayqueue.protocol.schemas import MAX_TIMESTAMP_MS

Headers = Mapping[str, bytes | str | None] | Iterable[tuple[str, bytes | str | None]]

# Between 2001 and 2286 if they are seconds. As ms they are all in the first months of 1970.
_LIKELY_SECONDS = range(10**9, 10**10)


def timestamp_ms(timestamp: Any) -> int:
    """A record's timestamp, ms since the epoch.

    Args:
        timestamp: ms, or a datetime, one without a zone as its own `timestamp()` takes it: local time (pandas': UTC).

    Raises:
        SerializationError: it is neither an int nor a datetime, or out of range.
    """
    if isinstance(timestamp, datetime):
        try:
            ms = epoch_ms(timestamp)
        except (OverflowError, ValueError, OSError) as error:  # OSError: the platform's clock has no such year
            raise SerializationError(f"timestamp {timestamp} is not between 1970 and 2255 ({error})") from error
    elif isinstance(timestamp, (int, np.integer)) and not isinstance(timestamp, bool):
        ms = int(timestamp)
        if ms in _LIKELY_SECONDS:
            warnings.warn(
                "A timestamp appears to be in seconds instead of milliseconds. It is interpreted as a time in 1970, "
                "so retention will delete the record.",
                RuntimeWarning,
                stacklevel=4,
            )
    else:
        kind = type(timestamp).__name__
        raise SerializationError(
            f"A timestamp must be a datetime or an integer in milliseconds since the epoch, not {kind}."
        )
    check_range(ms)
    return ms


def check_range(ms: int) -> None:
    """Refuses timestamps (ms since the epoch) outside 1970 to 2255: they are kept in ns on the way.

    Raises:
        SerializationError: it is.
    """
    if not 0 <= ms <= MAX_TIMESTAMP_MS:
        raise SerializationError(
            f"The timestamp {ms} is not between the years 1970 and 2255. Use milliseconds since the epoch."
        )


def header_pairs(headers: Headers) -> list[tuple[str, bytes | None]]:
    """A record's headers as pairs of str and bytes.

    Raises:
        SerializationError: they are something else.
    """
    given = headers.items() if isinstance(headers, Mapping) else headers
    made = []
    for pair in given if isinstance(given, Iterable) else [given]:
        if not isinstance(pair, (tuple, list)) or len(pair) != 2 or not isinstance(pair[0], str):
            raise SerializationError(f"A header must be a pair of a str and bytes or str, not {pair!r}.")
        to_bytes(pair[0], "header name")
        made.append((pair[0], to_bytes(pair[1], "header")))
    return made
