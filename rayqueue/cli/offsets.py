"""Positions in a partition, as given to `topic consume -o` and `group seek --to`."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Literal

import click

from rayqueue.cli import output
from rayqueue.client.arguments import epoch_ms
from rayqueue.common.config.settings import parse_duration
from rayqueue.errors import OffsetOutOfRange
from rayqueue.types import TopicPartition, Watermarks


@dataclass(frozen=True)
class Position:
    """A position that applies to every partition.

    Attributes:
        kind: How to interpret `value`.
        value: The number of records before the end for "last", the offset for "offset", and milliseconds since the
            epoch for "time".
    """

    kind: Literal["start", "end", "last", "offset", "time"]
    value: int = 0

    def resolve(self, watermarks: Mapping[TopicPartition, Watermarks]) -> dict[TopicPartition, int]:
        """Return the offset in each partition.

        A partition that lacks the requested offset uses its nearest offset, and a warning is printed. A time or a
        number of records resolves to the end, because only the brokers can look it up.

        Raises:
            OffsetOutOfRange: No partition has the requested offset.
        """
        if self.kind == "start":
            return {tp: marks.low for tp, marks in watermarks.items()}
        if self.kind != "offset":
            return {tp: marks.high for tp, marks in watermarks.items()}

        offsets = {tp: min(max(self.value, marks.low), marks.high) for tp, marks in watermarks.items()}
        problems = {
            tp: f"Offset {self.value} is out of range for {tp.topic}-{tp.partition}, "
            f"which starts at {marks.low} and ends at {marks.high}."
            for tp, marks in watermarks.items()
            if offsets[tp] != self.value
        }
        if problems and len(problems) == len(offsets):
            raise OffsetOutOfRange(problems[max(problems, key=lambda tp: watermarks[tp].high)])
        for tp, problem in problems.items():
            output.info(f"Warning: {problem} Reading from offset {offsets[tp]}.")
        return offsets


def parse_position(text: str) -> Position:
    """Parse `start`, `end`, `N`, `-N` or `@TIME`.

    Raises:
        click.BadParameter: The text has none of these forms.
    """
    text = text.strip()
    if text.lower() in ("start", "earliest", "beginning"):
        return Position("start")
    if text.lower() in ("end", "latest"):
        return Position("end")
    if text.startswith("@"):
        return Position("time", _parse_time(text[1:]))
    if not text.removeprefix("-").isdecimal():
        raise click.BadParameter(
            f"Expected start, end, an offset (42), a count from the end (-10) or a time (@-1h), got {text!r}."
        )
    return Position("last", -int(text)) if text.startswith("-") else Position("offset", int(text))


def parse_datetime(text: str) -> datetime:
    """Parse `@TIME`, whose `@` is optional. Raises `click.BadParameter` for any other text."""
    try:
        return datetime.fromtimestamp(_parse_time(text.strip().removeprefix("@")) / 1000, UTC)
    except ValueError, OverflowError, OSError:
        raise click.BadParameter(f"The time {text!r} is out of range.") from None


def _parse_time(text: str) -> int:
    """Convert a duration before now, an ISO 8601 time or a Unix time in milliseconds to milliseconds since 1970."""
    try:
        if text.startswith("-"):
            return int(time.time() * 1000) - parse_duration(text[1:])
        if text.isdecimal() and len(text) > 8:  # Eight digits are a date such as 20260131.
            return int(text)
        return epoch_ms(datetime.fromisoformat(text.upper()))
    except ValueError, OverflowError:
        raise click.BadParameter(
            f"Expected a time such as @-1h, @2026-01-31, @2026-01-31T12:00:00Z or @1769860800000, got '@{text}'."
        ) from None
