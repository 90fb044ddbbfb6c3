"""Validates and normalizes the arguments of the clients' public methods."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from numbers import Integral, Real
from typing import Any, TypeVar

from rayqueue.common.config.environment import with_environment
from rayqueue.common.config.names import check_no_address, check_topic_name
from rayqueue.common.config.settings import INT64_MAX, merge, parse_duration, text
from rayqueue.common.protocol.api import MAX_LONG_LIST
from rayqueue.common.protocol.replica import EARLIEST_LOCAL_TIMESTAMP
from rayqueue.common.text.excerpts import quoted
from rayqueue.errors import ConfigError, OffsetOutOfRange, RayQueueError
from rayqueue.types import NO_OFFSET, OFFSET_BEGINNING, OFFSET_END, Duration, TopicPartition

V = TypeVar("V")
PartitionLike = TopicPartition | tuple[str, int]
# The key type of a mapping is invariant, so `Mapping[PartitionLike, V]` would accept neither of these two.
PartitionMap = Mapping[TopicPartition, V] | Mapping[tuple[str, int], V]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# About three years. The waiting functions of the standard library overflow on much larger timeouts.
_MAX_TIMEOUT_S = 1e8


def as_int64(value: Any) -> int | None:
    """Returns a Python or NumPy integer as an `int`, or `None` if the value is not a 64-bit integer."""
    if not isinstance(value, Integral) or isinstance(value, bool) or not -INT64_MAX <= int(value) <= INT64_MAX:
        return None
    return int(value)


def positive_int(value: Any, name: str, error_class: type[RayQueueError] = ConfigError) -> int:
    """Returns the argument `name` as an `int`, or raises `error_class` if it is not a positive integer."""
    number = as_int64(value)
    if number is None or number < 1:
        raise error_class(f"{name} must be a positive integer, not {quoted(value)}.")
    return number


def worker_limits(concurrency: Any, is_source: bool = False) -> tuple[int, int]:
    """Returns the lowest and the highest number of a stage's workers, or raises `ConfigError`."""
    is_pair = isinstance(concurrency, tuple | list) and len(concurrency) == 2
    lowest, highest = concurrency if is_pair else (concurrency, concurrency)
    minimum = as_int64(lowest)
    maximum = positive_int(highest, "concurrency")
    if minimum is None or not 0 <= minimum <= maximum:
        raise ConfigError(f"concurrency must be a number or (lowest, highest), not {quoted(concurrency)}.")
    if is_source and minimum == 0:
        raise ConfigError("A source needs a worker to look for new input. Pass a lowest concurrency of at least 1.")
    return minimum, maximum


def check_text(value: Any, name: str) -> str:
    """Returns the argument `name`, or raises `ConfigError` if it is not a string that can be encoded as UTF-8."""
    try:
        return text(value)
    except ValueError as error:
        raise ConfigError(f"{name} must be {error}, not {quoted(value)}.") from None


def to_seconds(value: Any, name: str) -> float:
    """Converts the argument `name`, which is a `Duration`, to seconds. The caller checks the range.

    Raises:
        ConfigError: The value is not a duration.
    """
    if isinstance(value, (int, float, Real)) and not isinstance(value, bool):
        with suppress(OverflowError):  # The error below describes the valid forms.
            if not math.isnan(value):
                return float(value)
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str):
        with suppress(ValueError):
            return parse_duration(value) / 1000
    raise ConfigError(
        f"{name} must be a number of seconds, a timedelta, or a text with a unit such as '500ms', '2s', '10m', '1h' or "
        f"'7d', not {quoted(value)}."
    )


def duration_ms(value: Any, name: str, max_ms: int) -> int:
    """Converts the argument `name` to milliseconds, or raises `ConfigError` unless it is from 0 to `max_ms`."""
    seconds = to_seconds(value, name)
    if not 0 <= seconds <= max_ms / 1000:
        raise ConfigError(f"{name} must be a number of seconds from 0 to {max_ms // 1000}, not {quoted(value)}.")
    return round(seconds * 1000)


def timeout_seconds(timeout: Duration | None) -> float | None:
    """Returns a timeout in seconds, or `None` for no limit. As in confluent-kafka, a negative timeout has no limit.

    Raises:
        ConfigError: The timeout is not a duration.
    """
    if timeout is None:
        return None
    seconds = timeout if type(timeout) is float and timeout >= 0 else to_seconds(timeout, "timeout")
    return None if seconds < 0 else min(seconds, _MAX_TIMEOUT_S)


def limited_list[T](values: Iterable[T], noun: str, limit: int = MAX_LONG_LIST) -> list[T]:
    """Returns the items of an argument, or raises `ConfigError` as soon as it has read more than `limit`."""
    items = list(islice(values, limit + 1))
    if len(items) > limit:
        raise ConfigError(f"One call takes at most {limit} {noun}. Pass fewer at a time.")
    return items


def topic_partition(value: Any) -> TopicPartition:
    """Converts a `TopicPartition`, or a `(topic, partition)` or `(topic, partition, offset)` tuple.

    Raises:
        ConfigError: The value has none of these forms.
    """
    tp = TopicPartition(*value) if isinstance(value, tuple) and 2 <= len(value) <= 3 else value
    if isinstance(tp, TopicPartition) and isinstance(tp.topic, str) and (number := as_int64(tp.partition)) is not None:
        return TopicPartition(tp.topic, number, tp.offset, tp.metadata, tp.leader_epoch)
    raise ConfigError(f"Expected a TopicPartition or a (topic, partition) tuple, not {quoted(value)}.")


def partition_key(value: Any) -> tuple[str, int]:
    """Converts a partition, in any form that `topic_partition` accepts, to a `(topic, partition)` tuple."""
    tp = topic_partition(value)
    return tp.topic, tp.partition


def is_single_partition(value: Any) -> bool:
    """Returns whether an argument is meant as one partition rather than as a collection of partitions."""
    is_pair = isinstance(value, tuple) and len(value) > 0 and isinstance(value[0], str)
    return is_pair or isinstance(value, (TopicPartition, str, bytes)) or not isinstance(value, Iterable)


def topic_partitions(value: Any) -> list[TopicPartition]:
    """Converts one partition or a collection of partitions with `topic_partition`."""
    items = [value] if is_single_partition(value) else limited_list(value, "partitions")
    return list(map(topic_partition, items))


def requested_offset(tp: TopicPartition) -> int | str | None:
    """Returns the offset of a `TopicPartition` as a number, `"earliest"`, `"latest"`, or `None` if it has none.

    Raises:
        OffsetOutOfRange: The offset is negative and is not one of the named constants.
        ConfigError: The offset is not an integer.
    """
    if tp.offset is None or tp.offset == NO_OFFSET:
        return None
    offset = as_int64(tp.offset)
    if offset is None:
        raise ConfigError(f"An offset must be an integer, OFFSET_BEGINNING or OFFSET_END, not {quoted(tp.offset)}.")
    if offset == OFFSET_BEGINNING:
        return "earliest"
    if offset == OFFSET_END:
        return "latest"
    if offset < 0:
        raise OffsetOutOfRange(f"An offset must be at least 0, OFFSET_BEGINNING or OFFSET_END, not {offset}.")
    return offset


def topic_names(value: Any) -> list[str]:
    """Converts a collection of topic names to a list.

    Raises:
        ConfigError: The value is a single string, or is not a collection.
        InvalidTopic: A name is invalid.
    """
    if isinstance(value, (str, bytes)) or not isinstance(value, Iterable):
        raise ConfigError(f"Expected a list of topic names, such as ['clicks'], not {quoted(value)}.")
    names = limited_list(value, "topics")
    for name in names:
        check_topic_name(name)
    return names


def topic_list(topics: Any) -> list[str | re.Pattern[str]]:
    """Converts a topic name, a pattern or a collection of these to a list.

    Raises:
        ConfigError: The value has none of these forms.
    """
    if isinstance(topics, (str, re.Pattern)):
        return [topics]
    if isinstance(topics, (list, tuple, set, frozenset)):
        return limited_list(topics, "topics")
    raise ConfigError(f"topics must be a name, a '^pattern' or a list of these, not {quoted(topics)}.")


def split_arguments(arguments: Sequence[Any], keywords: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Separates the topics from the settings in a call such as `Consumer("a", "b", {...}, key=value)`.

    A `group.id` of `None` is dropped, because it is the default. The settings include those from the environment.

    Raises:
        ConfigError: A setting has two different values, or an argument is neither a topic nor a dict of settings.
        InvalidTopic: A topic is an address.
    """
    topics: list[Any] = []
    settings = dict(keywords)
    for argument in arguments:
        if isinstance(argument, Mapping):
            settings = merge(argument, settings)
        else:
            topics += topic_list(argument)
    for name in ("group.id", "group_id"):
        if name in settings and settings[name] is None:
            del settings[name]
    for topic in topics:
        check_no_address(topic)
    return topics, with_environment(settings)


def column_names(columns: Any) -> tuple[str, ...] | None:
    """Converts a `columns` argument to a tuple of names. `None` selects all columns.

    Raises:
        ConfigError: The value is not a name or a non-empty collection of distinct names.
    """
    if columns is None:
        return None
    names = (columns,) if isinstance(columns, str) else tuple(limited_list(columns, "columns"))
    if not names or not all(isinstance(name, str) for name in names) or len(set(names)) < len(names):
        raise ConfigError(
            f"columns must be a list of distinct column names, or None for all columns, not {quoted(columns)}."
        )
    return names


def aware_datetime(value: datetime) -> datetime:
    """Adds a time zone to a naive datetime.

    A naive `datetime` is in local time, and a naive pandas `Timestamp` is in UTC. This matches the `timestamp()`
    method of each type.

    Raises:
        OverflowError, ValueError: The year is outside the platform's range.
    """
    if value.tzinfo is not None:
        return value
    localize = getattr(value, "tz_localize", None)
    aware: datetime = value.astimezone(UTC) if localize is None else localize("UTC")
    return aware


def epoch_ms(value: datetime) -> int:
    """Converts a datetime to milliseconds since the epoch, rounded down.

    Producing and searching by time both use this function, so a search for a record's datetime finds the record.
    """
    elapsed = aware_datetime(value) - _EPOCH
    return (int(elapsed.days) * 86_400 + elapsed.seconds) * 1000 + elapsed.microseconds // 1000


def timestamp_ms(value: Any) -> int:
    """Converts the time of a search to milliseconds since the epoch.

    Raises:
        ConfigError: The value has another type, or is out of range.
    """
    ms = epoch_ms(value) if isinstance(value, datetime) else as_int64(value)
    if ms is None or ms <= EARLIEST_LOCAL_TIMESTAMP:
        raise ConfigError(
            f"A time must be a datetime or an integer in milliseconds since the epoch, not {quoted(value)}."
        )
    return ms
