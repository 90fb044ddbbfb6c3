"""Which records of a topic: a value that can be saved, printed, and read again, and then gives the same records."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable, Iterator, Mapping
from numbers import Integral
from typing import Any, NamedTuple

from rayqueue.errors import ConfigError

Interval = tuple[int, int]  # offsets from the first to, not including, the second
_FORMAT = 1


class Slice(NamedTuple):
    """The offsets from `start` (inclusive) to `end` (exclusive) of one partition."""

    partition: int
    start: int
    end: int


class TopicRange:
    """An immutable set of offsets in one topic. It can be compared, pickled and saved as JSON.

    The record at an offset never changes, so a range identifies a version of a dataset. Reading it returns the same
    records until retention deletes them. On a compacted topic, it returns the records that remain.

    Attributes:
        topic: The name of the topic.
        topic_id: The topic's id as 32 hexadecimal digits. `""` matches any topic with that name.
        intervals: A mapping from partition number to sorted, disjoint `(start, end)` pairs. `end` is exclusive.
            Partitions without offsets are omitted.
    """

    __slots__ = ("intervals", "topic", "topic_id")

    topic: str
    topic_id: str
    intervals: Mapping[int, tuple[Interval, ...]]

    def __init__(self, topic: str, intervals: Mapping[int, Iterable[Interval]], topic_id: str = "") -> None:
        """Creates a range. The intervals may be unsorted and may overlap.

        Raises:
            ConfigError: An interval is invalid.
        """
        merged = {partition: _merge(partition, given) for partition, given in sorted(intervals.items())}
        object.__setattr__(self, "topic", topic)
        object.__setattr__(self, "topic_id", topic_id)
        object.__setattr__(self, "intervals", {partition: found for partition, found in merged.items() if found})

    def __setattr__(self, name: str, value: Any) -> None:
        raise AttributeError("A TopicRange is immutable.")

    @property
    def offsets(self) -> int:
        """The number of offsets. This is the number of records unless the topic is compacted."""
        return sum(end - start for _, start, end in self)

    @property
    def digest(self) -> str:
        """A hash of the range as 16 hexadecimal digits, for naming output that is derived from these records."""
        return hashlib.blake2b(json.dumps(self.to_dict()).encode(), digest_size=8).hexdigest()

    def __iter__(self) -> Iterator[Slice]:
        """Yields each interval as `(partition, start, end)`, sorted by partition and offset."""
        for partition, intervals in self.intervals.items():
            for start, end in intervals:
                yield Slice(partition, start, end)

    def __bool__(self) -> bool:
        return bool(self.intervals)

    def __sub__(self, other: TopicRange) -> TopicRange:
        """Returns the offsets of this range that are not in `other`.

        Raises:
            ConfigError: `other` belongs to a different topic.
        """
        if self.topic != other.topic or (self.topic_id and other.topic_id and self.topic_id != other.topic_id):
            raise ConfigError(f"Cannot subtract {other!r} from {self!r} because they belong to different topics.")
        left = {
            partition: _without(intervals, other.intervals.get(partition, ()))
            for partition, intervals in self.intervals.items()
        }
        return TopicRange(self.topic, left, self.topic_id)

    def part(self, slices: Iterable[Slice]) -> TopicRange:
        """Returns a range of the same topic with the given offsets, which do not have to be in this range."""
        intervals: dict[int, list[Interval]] = {}
        for partition, start, end in slices:
            intervals.setdefault(partition, []).append((start, end))
        return TopicRange(self.topic, intervals, self.topic_id)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TopicRange) and self.to_dict() == other.to_dict()

    def __hash__(self) -> int:
        return hash((self.topic, self.topic_id, tuple(self)))

    def __reduce__(self) -> tuple[Any, ...]:
        return TopicRange, (self.topic, dict(self.intervals), self.topic_id)

    def __repr__(self) -> str:
        parts = [f"{partition}: {start}-{end}" for partition, start, end in self]
        shown = parts if len(parts) <= 8 else [*parts[:7], f"and {len(parts) - 7} more"]
        return f"TopicRange({self.topic!r}, {self.offsets} offsets{': ' if parts else ''}{', '.join(shown)})"

    # --- saved -----------------------------------------------------------------------------------------------------

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        intervals = {str(partition): [list(one) for one in found] for partition, found in self.intervals.items()}
        return {"format": _FORMAT, "topic": self.topic, "topic_id": self.topic_id, "intervals": intervals}

    @classmethod
    def from_dict(cls, saved: Mapping[str, Any]) -> TopicRange:
        """Creates a range from the result of `to_dict`.

        Raises:
            ConfigError: The dict does not describe a range.
        """
        try:
            if saved["format"] != _FORMAT:
                raise ConfigError(
                    f"The saved range has format {saved['format']!r}, but this version of rayqueue reads format "
                    f"{_FORMAT}."
                )
            intervals = {int(n): [(start, end) for start, end in found] for n, found in saved["intervals"].items()}
            return cls(saved["topic"], intervals, saved["topic_id"])
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            if isinstance(error, ConfigError):
                raise
            raise ConfigError(f"The value is not a saved TopicRange: {error!r}") from error

    def save(self, path: str | os.PathLike[str]) -> None:
        """Atomically writes the range to a JSON file."""
        beside = f"{os.fspath(path)}.new"
        with open(beside, "w", encoding="utf-8") as file:
            json.dump(self.to_dict(), file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(beside, path)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> TopicRange:
        """Reads a range from a file that `save` wrote.

        Raises:
            OSError: The file cannot be read.
            ConfigError: The file does not contain a range.
        """
        with open(path, encoding="utf-8") as file:
            try:
                saved = json.load(file)
            except ValueError as error:
                raise ConfigError(f"{os.fspath(path)} does not contain a saved TopicRange: {error}") from error
        return cls.from_dict(saved)


def _merge(partition: int, given: Iterable[Interval]) -> tuple[Interval, ...]:
    merged: list[Interval] = []
    for start, end in sorted(given):
        if not all(isinstance(offset, Integral) and offset >= 0 for offset in (start, end)):
            raise ConfigError(
                f"The offsets of partition {partition} must be non-negative integers, not {start!r} and {end!r}."
            )
        start, end = int(start), int(end)  # NumPy's are no JSON
        if end < start:
            raise ConfigError(f"The end offset {end} of partition {partition} is before its start offset {start}.")
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        elif start < end:
            merged.append((start, end))
    return tuple(merged)


def _without(intervals: Iterable[Interval], taken: Iterable[Interval]) -> list[Interval]:
    left = list(intervals)
    for low, high in taken:
        cut = [part for start, end in left for part in ((start, min(end, low)), (max(start, high), end))]
        left = [(start, end) for start, end in cut if start < end]
    return left
