"""What users give to clients: partitions, offsets, times and columns, however they are spelled."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from numbers import Integral, Real
from typing import Any, TypeVar

from rayqueue.client.times import epoch_ms
from rayqueue.config.names import check_topic_name
from rayqueue.config.settings import INT64_MAX, text
from rayqueue.errors import ConfigError, OffsetOutOfRange
from rayqueue.types import NO_OFFSET, OFFSET_BEGINNING, OFFSET_END, TopicPartition

# A partition as people name it.
Partition = TopicPartition | tuple[str, int]
V = TypeVar("V")
# Two mappings: type checkers take the keys of a mapping as they are, and one of `Partition` would accept neither.
ByPartition = Mapping[TopicPartition, V] | Mapping[tuple[str, int], V]


def whole(value: Any) -> int | None:
    """A whole number as Python's; None: it is none, or none of 64 bits. NumPy's are taken: partitions and offsets come
    out of tables."""
    if not isinstance(value, Integral) or isinstance(value, bool) or not -INT64_MAX <= int(value) <= INT64_MAX:
        return None
    return int(value)


def topic_partition(given: Any) -> TopicPartition:
    """A TopicPartition given as one, or as a (topic, partition) pair.

    Raises:
        ConfigError: it is neither.
    """
    tp = TopicPartition(*given) if isinstance(given, tuple) and 2 <= len(given) <= 3 else given
    if isinstance(tp, TopicPartition) and isinstance(tp.topic, str) and (number := whole(tp.partition)) is not None:
        return TopicPartition(tp.topic, number, tp.offset, tp.metadata, tp.leader_epoch)
    raise ConfigError(f"Expected a TopicPartition or a (topic, partition) tuple, not {given!r}.")


def is_single(given: Any) -> bool:
    """Whether it is no list of partitions, but one (or none at all)."""
    pair = isinstance(given, tuple) and len(given) > 0 and isinstance(given[0], str)
    return pair or isinstance(given, (TopicPartition, str, bytes)) or not isinstance(given, Iterable)


def topic_partitions(given: Any) -> list[TopicPartition]:
    """Several of them, or a single one.

    Raises:
        ConfigError: one is none.
    """
    return [topic_partition(one) for one in ([given] if is_single(given) else given)]


def topic_names(given: Any) -> list[str]:
    """Names of topics.

    Raises:
        ConfigError: they are no list. InvalidTopic: one cannot be a topic's.
    """
    if isinstance(given, (str, bytes)) or not isinstance(given, Iterable):
        raise ConfigError(f"Expected a list of topic names, such as ['clicks'], not {given!r}.")
    names = list(given)
    for name in names:
        check_topic_name(name)
    return names


def place_of(given: Any) -> tuple[str, int]:
    """The same as (topic, number)."""
    found = topic_partition(given)
    return found.topic, found.partition


def start_of(tp: TopicPartition) -> int | str | None:
    """Where a TopicPartition says to start: an offset, "earliest", "latest", or None.

    Raises:
        OffsetOutOfRange: the offset is negative and none of the named ones.
        ConfigError: it is not a whole number.
    """
    if tp.offset is None or tp.offset == NO_OFFSET:
        return None
    offset = whole(tp.offset)
    if offset is None:
        raise ConfigError(f"An offset must be an integer, OFFSET_BEGINNING or OFFSET_END, not {tp.offset!r}.")
    if offset == OFFSET_BEGINNING:
        return "earliest"
    if offset == OFFSET_END:
        return "latest"
    if offset < 0:
        raise OffsetOutOfRange(f"An offset must be at least 0, OFFSET_BEGINNING or OFFSET_END, not {offset}.")
    return offset


def text_of(given: Any, what: str) -> str:
    """Text that can be sent.

    Raises:
        ConfigError: it is none.
    """
    try:
        return text(given)
    except ValueError as error:
        raise ConfigError(f"{what} must be {error}, not {given!r}.") from None


def timeout_of(timeout: float | None) -> float | None:
    """Seconds to wait; None and negative: for ever.

    Raises:
        ConfigError: it is not a number.
    """
    if timeout is None:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, (int, float, Real)) or timeout != timeout:
        raise ConfigError(f"timeout must be a number of seconds, or None to wait indefinitely, not {timeout!r}.")
    return None if timeout < 0 else min(float(timeout), 1e8)


def positive(value: Any, name: str) -> int:
    """A whole number above 0.

    Raises:
        ConfigError: it is not.
    """
    number = whole(value)
    if number is None or number < 1:
        raise ConfigError(f"{name} must be a positive integer, not {value!r}.")
    return number


def column_names(columns: Any) -> tuple[str, ...] | None:
    """The columns wanted; None: all.

    Raises:
        ConfigError: they are not a list of names.
    """
    if columns is None:
        return None
    names = (columns,) if isinstance(columns, str) else tuple(columns)
    if not names or not all(isinstance(name, str) for name in names) or len(set(names)) < len(names):
        raise ConfigError(f"columns must be a list of distinct column names, or None for all columns, not {columns!r}.")
    return names


def timestamp_ms(when: Any) -> int:
    """A time given as ms since the epoch or as a datetime. A naive one is local time, but UTC if it is pandas', as the
    `timestamp()` of both says.

    Raises:
        ConfigError: it is neither, or before the epoch.
    """
    ms = epoch_ms(when) if isinstance(when, datetime) else whole(when)
    if ms is None or ms < 0:
        raise ConfigError(f"A time must be a datetime or an integer in milliseconds since the epoch, not {when!r}.")
    return ms
