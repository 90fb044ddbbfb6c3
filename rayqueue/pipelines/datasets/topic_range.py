"""`TopicRange`, a fixed set of offsets in a topic, and the resolution of positions such as "latest" to offsets."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import time
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from numbers import Integral
from operator import itemgetter
from typing import Any, Literal, NamedTuple

from rayqueue.client.arguments import as_int64, positive_int, timestamp_ms
from rayqueue.client.network.metadata import ClusterMetadata, PartitionQuery
from rayqueue.common.config.clients import ConsumerConfig, canonical_position
from rayqueue.common.config.names import check_no_address
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import (
    EARLIEST_TIMESTAMP,
    FIND_GAPS,
    LATEST_TIMESTAMP,
    MEASURE,
    FindGapsRequest,
    MeasureRequest,
    MeasureResult,
    RangeQuery,
)
from rayqueue.common.util.file_modes import open_private
from rayqueue.common.util.files import sync_descriptor
from rayqueue.common.util.text_files import decode_text
from rayqueue.consumer import Consumer
from rayqueue.errors import ConfigError, OffsetOutOfRange, UnknownTopicOrPartition
from rayqueue.pipelines.datasets.connection import ConnectionSettings, MetadataClient, connect, query_leaders
from rayqueue.types import TopicPartition, Watermarks

log = logging.getLogger("rayqueue.data")

# A start offset (inclusive) and an end offset (exclusive).
Interval = tuple[int, int]
Position = int | datetime | Literal["earliest", "start", "latest", "end", "committed"]
Positions = Position | Mapping[Any, Any]
ValueFormat = Literal["registry", "json"]
OnMissing = Literal["error", "earliest", "start"]
IsolationLevel = Literal["read_committed", "read_uncommitted"]

_FORMAT = 1
# A reader that waits for an open transaction checks it at the first interval, and logs a warning at the second.
_STABLE_CHECK_INTERVAL_S = 0.1
_STABLE_WARNING_INTERVAL_S = 10.0


class Slice(NamedTuple):
    """The offsets from `start` (inclusive) to `end` (exclusive) of one partition."""

    partition: int
    start: int
    end: int


class TopicRange:
    """An immutable set of offsets in one topic. It can be compared, pickled and saved as JSON.

    The record at an offset never changes, so a range identifies a version of a dataset. Reading it returns the same
    records until retention deletes them. On a compacted topic, it returns the records that remain. The
    records keep the columns that the topic had when the range was created, even after its schema has changed.

    Not every offset has a record. The end of a transaction takes an offset, and readers skip aborted records.

    Two ranges are equal if they have the same offsets of the same topic.

    Attributes:
        topic: The name of the topic.
        topic_id: The topic's id as 32 hexadecimal digits. `""` matches any topic with that name.
        intervals: A mapping from partition number to sorted, disjoint `(start, end)` pairs. `end` is exclusive.
            Partitions without offsets are omitted.
        schema_version: The schema version in which the records are read, or `None` for the version at the time of
            the read. It is also `None` for an untyped topic.
    """

    __slots__ = ("intervals", "schema_version", "topic", "topic_id")

    topic: str
    topic_id: str
    intervals: Mapping[int, tuple[Interval, ...]]
    schema_version: int | None

    def __init__(
        self,
        topic: str,
        intervals: Mapping[int, Iterable[Interval]],
        topic_id: str = "",
        schema_version: int | None = None,
    ) -> None:
        """Creates a range. The intervals may be unsorted and may overlap.

        Raises:
            ConfigError: An interval or the schema version is invalid.
        """
        version = None if schema_version is None else positive_int(schema_version, "schema_version")
        object.__setattr__(self, "schema_version", version)
        merged = {partition: _merge(partition, intervals[partition]) for partition in sorted(intervals)}
        object.__setattr__(self, "topic", topic)
        object.__setattr__(self, "topic_id", topic_id)
        object.__setattr__(self, "intervals", {partition: pairs for partition, pairs in merged.items() if pairs})

    def __setattr__(self, name: str, value: Any) -> None:
        raise AttributeError("A TopicRange is immutable.")

    @property
    def offsets(self) -> int:
        """The number of offsets. This is the number of records unless the topic is compacted or has transactions."""
        return sum(end - start for _, start, end in self)

    @property
    def digest(self) -> str:
        """A hash of the range as 16 hexadecimal digits, for naming output that is derived from these records.

        It differs between the schema versions of a topic.
        """
        saved = self._offsets_as_dict() if self.schema_version in (None, 1) else self.to_dict()
        return hashlib.blake2b(json.dumps(saved).encode(), digest_size=8).hexdigest()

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
        remaining = {
            partition: _subtract(intervals, other.intervals.get(partition, ()))
            for partition, intervals in self.intervals.items()
        }
        return TopicRange(self.topic, remaining, self.topic_id, self.schema_version)

    def part(self, slices: Iterable[Slice]) -> TopicRange:
        """Returns a range of the same topic with the given offsets, which do not have to be in this range."""
        intervals: dict[int, list[Interval]] = {}
        for partition, start, end in slices:
            intervals.setdefault(partition, []).append((start, end))
        return TopicRange(self.topic, intervals, self.topic_id, self.schema_version)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TopicRange) and self._offsets_as_dict() == other._offsets_as_dict()

    def __hash__(self) -> int:
        return hash((self.topic, self.topic_id, tuple(self)))

    def __reduce__(self) -> tuple[Any, ...]:
        return TopicRange, (self.topic, dict(self.intervals), self.topic_id, self.schema_version)

    def __repr__(self) -> str:
        parts = [f"{partition}: {start}-{end}" for partition, start, end in self]
        shown = parts if len(parts) <= 8 else [*parts[:7], f"and {len(parts) - 7} more"]
        return f"TopicRange({self.topic!r}, {self.offsets} offsets{': ' if parts else ''}{', '.join(shown)})"

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        saved = self._offsets_as_dict()
        return saved if self.schema_version is None else {**saved, "schema_version": self.schema_version}

    def _offsets_as_dict(self) -> dict[str, Any]:
        intervals = {str(partition): list(map(list, pairs)) for partition, pairs in self.intervals.items()}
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
            intervals = {int(n): [(start, end) for start, end in pairs] for n, pairs in saved["intervals"].items()}
            return cls(saved["topic"], intervals, saved["topic_id"], saved.get("schema_version"))
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            if isinstance(error, ConfigError):
                raise
            raise ConfigError(f"The value is not a saved TopicRange: {error!r}") from error

    def save(self, path: str | os.PathLike[str]) -> None:
        """Atomically writes the range to a JSON file."""
        temporary_path = f"{os.fspath(path)}.new"
        with open(temporary_path, "w", encoding="utf-8", opener=open_private) as file:
            json.dump(self.to_dict(), file)
            file.flush()
            sync_descriptor(file.fileno())
        os.replace(temporary_path, path)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> TopicRange:
        """Reads a range from a file that `save` wrote.

        Raises:
            OSError: The file cannot be read.
            ConfigError: The file does not contain a range.
        """
        with open(path, "rb") as file:
            try:
                saved = json.loads(decode_text(file.read(), os.fspath(path)))
            except ValueError as error:
                raise ConfigError(f"{os.fspath(path)} does not contain a saved TopicRange: {error}") from error
        return cls.from_dict(saved)


def _merge(partition: int, intervals: Iterable[Interval]) -> tuple[Interval, ...]:
    """Validates and sorts intervals, and joins those that touch or overlap."""
    merged: list[Interval] = []
    for start, end in sorted(intervals):
        if not all(isinstance(offset, Integral) and offset >= 0 for offset in (start, end)):
            raise ConfigError(
                f"The offsets of partition {partition} must be non-negative integers, not {start!r} and {end!r}."
            )
        start, end = int(start), int(end)  # JSON cannot serialize NumPy integers.
        if end < start:
            raise ConfigError(f"The end offset {end} of partition {partition} is before its start offset {start}.")
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        elif start < end:
            merged.append((start, end))
    return tuple(merged)


def _subtract(intervals: Iterable[Interval], removed: Sequence[Interval]) -> list[Interval]:
    """Both arguments must be sorted and disjoint."""
    remaining = []
    for start, end in intervals:
        index = bisect_right(removed, start, key=itemgetter(1))
        while index < len(removed) and removed[index][0] < end:
            remaining.append((start, removed[index][0]))
            start = removed[index][1]
            index += 1
        remaining.append((start, end))
    return [(start, end) for start, end in remaining if start < end]


# Positions


def topic_range(
    topic: str,
    start_offset: Positions = "earliest",
    end_offset: Positions = "latest",
    *,
    group_id: str | None = None,
    on_missing: OnMissing = "error",
    isolation_level: IsolationLevel = "read_committed",
    **settings: Any,
) -> TopicRange:
    """Resolves two positions in a topic to offsets, and returns them as a `TopicRange` that you can save and read.

    A position is one of these values:

    | Position | Meaning |
    |---|---|
    | An `int` | That offset in every partition. |
    | `"earliest"` or `"start"`, `"latest"` or `"end"` | The current start or end of each partition. |
    | A `datetime` | The first record at or after that time. A naive `datetime` is in local time. |
    | A `pandas.Timestamp` | The same, but a naive value is in UTC. |
    | `"committed"` | The committed offset of `group_id`, or the start if there is none. |
    | A dict | One of the values above for each partition number. |

    Args:
        topic: The name of the topic.
        start_offset: The position of the first record. With a dict, the range contains only the listed partitions.
        end_offset: The position after the last record. An offset beyond the end means the end. With a dict, the
            partitions that are not listed end at `"latest"`.
        group_id: The consumer group that `"committed"` refers to.
        on_missing: What to do if retention has deleted the start. `"error"` raises `OffsetOutOfRange`, and `"earliest"`
            logs a warning and starts at the first available record.
        isolation_level: With `"read_committed"`, a partition ends before its first open transaction. With
            `"read_uncommitted"`, the range also covers open transactions.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Raises:
        UnknownTopicOrPartition: The topic or a partition does not exist.
        OffsetOutOfRange: The start was deleted or has not been written yet.
        ConfigError: A position is invalid, or is `"committed"` without a `group_id`.
    """
    on_missing = parse_on_missing(on_missing)
    check_no_address(topic)
    with connect(settings) as (client, connection):
        connection["isolation_level"] = isolation_level
        return resolve_range(client, connection, topic, start_offset, end_offset, group_id, on_missing)[1]


def range_of(
    info: TopicInfo, intervals: Mapping[int, Iterable[Interval]], schema_version: int | None = None
) -> TopicRange:
    """Returns a range with a topic's id, and with its current schema version unless another one is given."""
    return TopicRange(info.name, intervals, info.topic_id.hex(), schema_version or info.schema.version or None)


def resolve_range(
    client: MetadataClient,
    connection: ConnectionSettings,
    source: str | TopicRange,
    start_offset: Positions = "earliest",
    end_offset: Positions = "latest",
    group_id: str | None = None,
    on_missing: OnMissing = "error",
) -> tuple[TopicInfo, TopicRange]:
    """Returns the current metadata and the range for a topic name or a `TopicRange`. See `topic_range`.

    `connection` has the settings of the consumers that will read the range. If they read only committed records, the
    result overlaps no open transaction. For a `TopicRange`, the call waits until that is true.
    """
    read_committed = ConsumerConfig.parse(connection).read_committed
    info = client.topic(source.topic if isinstance(source, TopicRange) else source, refresh=True)
    if isinstance(source, TopicRange):
        if (canonical_position(start_offset), canonical_position(end_offset), group_id) != ("earliest", "latest", None):
            raise ConfigError("A TopicRange already specifies the offsets. Omit start_offset, end_offset and group_id.")
        check_topic_id(source, info.topic_id)
        # With the id, a reader also notices if the topic is recreated later.
        if (source.schema_version or 0) > info.schema.version:
            raise ConfigError(
                f"{source!r} has schema version {source.schema_version}, which topic {info.name!r} does not have."
            )
        if read_committed:
            _wait_until_stable(client, source)
        return info, range_of(info, source.intervals, source.schema_version)

    starts = _positions_by_partition(info, start_offset)
    ends = _positions_by_partition(info, end_offset)
    if isinstance(end_offset, Mapping) and (without_start := ends.keys() - starts.keys()):
        raise ConfigError(
            f"end_offset lists partitions {sorted(without_start)}, which start_offset omits. Add them to start_offset."
        )
    watermarks = client.run(fetch_watermarks(client.metadata, info.name, sorted(starts), read_committed))
    start_offsets, end_offsets = (
        _look_up_offsets(client, connection, info.name, positions, watermarks, group_id)
        for positions in (starts, {partition: ends.get(partition, "latest") for partition in starts})
    )
    intervals: dict[int, list[Interval]] = {}
    for partition, (low, high) in watermarks.items():
        start, end = start_offsets[partition], min(end_offsets[partition], high)
        # A start within an open transaction is valid, although no record can be read from there yet.
        if start > high and start > (last := client.list_offsets(info.name, {partition: LATEST_TIMESTAMP})[partition]):
            raise OffsetOutOfRange(f"Offset {start} is beyond the end of {info.name}-{partition}, which is {last}.")
        if start < end:
            check_available(info.name, Slice(partition, start, end), Watermarks(low, high), on_missing)
            intervals[partition] = [(max(start, low), max(end, low))]
    return info, range_of(info, intervals)


def _wait_until_stable(client: MetadataClient, offsets: TopicRange) -> None:
    """Waits until no open transaction starts before the end of a range. The readers report other missing offsets."""
    ends = {partition: end for partition, _, end in offsets}
    warning_time = time.monotonic() + _STABLE_WARNING_INTERVAL_S
    while True:
        # In this order, a record that arrives between the two lookups does not look like an open transaction.
        high = client.list_offsets(offsets.topic, dict.fromkeys(ends, LATEST_TIMESTAMP))
        stable = client.list_offsets(offsets.topic, dict.fromkeys(ends, LATEST_TIMESTAMP), read_committed=True)
        ends = {partition: end for partition, end in ends.items() if stable[partition] < min(end, high[partition])}
        if not ends:
            return
        if time.monotonic() >= warning_time:
            log.warning("Still waiting for open transactions in partitions %s to read %r.", sorted(ends), offsets)
            warning_time += _STABLE_WARNING_INTERVAL_S
        time.sleep(_STABLE_CHECK_INTERVAL_S)


def _positions_by_partition(info: TopicInfo, positions: Positions) -> dict[int, Position]:
    """Returns a position for each selected partition. It also accepts `{topic: {...}}`, like `ray.data.read_kafka`."""
    partitions = range(len(info.partitions))
    if not isinstance(positions, Mapping):
        return dict.fromkeys(partitions, _parse_position(positions))
    by_partition = positions[info.name] if set(positions) == {info.name} else positions
    if not isinstance(by_partition, Mapping):
        raise ConfigError(f"Expected a dict from partition number to offset, not {positions!r}.")
    parsed = {}
    for key, position in by_partition.items():
        topic, partition = (key.topic, key.partition) if isinstance(key, TopicPartition) else (info.name, as_int64(key))
        if topic != info.name or partition is None or partition not in partitions:
            raise UnknownTopicOrPartition(f"Topic {info.name!r} has partitions 0 to {partitions[-1]}, not {key!r}.")
        parsed[partition] = _parse_position(position)
    return parsed


def _parse_position(position: Any) -> Position:
    if (offset := as_int64(position)) is not None and offset >= 0:
        return offset
    parsed: Position = canonical_position(position)
    if isinstance(parsed, datetime) or parsed in ("earliest", "latest", "committed"):
        return parsed
    raise ConfigError(
        f"A position must be an offset, a datetime, 'earliest', 'latest' or 'committed', not {position!r}."
    )


def _look_up_offsets(
    client: MetadataClient,
    connection: ConnectionSettings,
    topic: str,
    positions: Mapping[int, Position],
    watermarks: Mapping[int, Watermarks],
    group_id: str | None,
) -> dict[int, int]:
    offsets: dict[int, int] = {}
    times: dict[int, int] = {}
    committed: list[TopicPartition] = []
    for partition, position in positions.items():
        if isinstance(position, int):
            offsets[partition] = position
        elif isinstance(position, datetime):
            times[partition] = timestamp_ms(position)
        elif position == "committed":
            committed.append(TopicPartition(topic, partition))
        else:
            offsets[partition] = watermarks[partition].high if position == "latest" else watermarks[partition].low
    for partition, offset in client.list_offsets(topic, times, ConsumerConfig.parse(connection).read_committed).items():
        # The offset is negative if no record is that recent.
        offsets[partition] = offset if offset >= 0 else watermarks[partition].high
    if committed:
        if group_id is None:
            raise ConfigError("The position 'committed' requires a group_id.")
        with Consumer(connection, group_id=group_id) as consumer:
            for tp in consumer.committed(committed):
                offsets[tp.partition] = watermarks[tp.partition].low if tp.offset is None else tp.offset
    return offsets


# Counting records


async def measure(
    metadata: ClusterMetadata, offsets: TopicRange, splits: int, read_committed: bool
) -> list[MeasureResult]:
    """Asks the leaders for the records and bytes in each interval of a range, at about `splits` points of each."""

    def build_request(queries: list[PartitionQuery]) -> MeasureRequest:
        return MeasureRequest(
            [RangeQuery(q.topic_id, q.partition, q.argument.start, q.argument.end, read_committed) for q in queries],
            splits,
        )

    queries = [PartitionQuery(offsets.topic, interval.partition, interval) for interval in offsets]
    return await query_leaders(metadata, MEASURE, queries, build_request)


def find_gaps(client: MetadataClient, info: TopicInfo, offsets: TopicRange, read_committed: bool) -> TopicRange:
    """Returns the markers, and for `read_committed` the aborted records, between the first and last offsets of a range.

    The result omits the offsets that retention has deleted.
    """
    starts = {partition: intervals[0][0] for partition, intervals in offsets.intervals.items()}
    ends = {partition: end for partition, _, end in offsets}

    def build_request(queries: list[PartitionQuery]) -> FindGapsRequest:
        return FindGapsRequest(
            [RangeQuery(q.topic_id, q.partition, q.argument, ends[q.partition], read_committed) for q in queries]
        )

    return range_of(info, client.search_logs(FIND_GAPS, info, starts, build_request))


# Missing records


async def fetch_watermarks(
    metadata: ClusterMetadata, topic: str, partitions: list[int], read_committed: bool = False
) -> dict[int, Watermarks]:
    """Fetches the current watermarks of partitions. With `read_committed`, they end at the last stable offsets."""
    lows = await metadata.list_offsets([PartitionQuery(topic, number, EARLIEST_TIMESTAMP) for number in partitions])
    highs = await metadata.list_offsets(
        [PartitionQuery(topic, number, LATEST_TIMESTAMP) for number in partitions], read_committed
    )
    # An unclean election between the two requests can move the end below the start.
    return {
        partition: Watermarks(min(low.offset, high.offset), high.offset)
        for partition, low, high in zip(partitions, lows, highs, strict=True)
    }


def parse_on_missing(on_missing: Any) -> OnMissing:
    """Returns `"error"` or `"earliest"` for an `on_missing` argument, or raises `ConfigError`."""
    policy: OnMissing = canonical_position(on_missing)
    if policy not in ("error", "earliest"):
        raise ConfigError(f"on_missing must be 'error' or 'earliest', not {on_missing!r}.")
    return policy


def check_available(topic: str, requested: Slice, watermarks: Watermarks, on_missing: OnMissing) -> None:
    """Checks that a partition still has the requested offsets, and logs a warning if the caller may skip some.

    Raises:
        OffsetOutOfRange: The log ends before the slice does, or the start was deleted and `on_missing` is "error".
    """
    partition, start, end = requested
    low, high = watermarks
    if start < low and on_missing == "error":
        raise OffsetOutOfRange(
            f"Offset {start} of {topic}-{partition} was deleted, and the log now starts at {low}. Pass "
            "on_missing='earliest' to read the remaining records."
        )
    if start < low:
        log.warning(
            "Skipped deleted records of %s-%d from offset %d on. The log now starts at %d.",
            topic,
            partition,
            start,
            low,
        )
    if high < end:
        raise OffsetOutOfRange(
            f"Offset {end - 1} is beyond the end of {topic}-{partition}, which is {high}. Records may have been lost "
            "in an unclean leader election."
        )


def check_topic_id(offsets: TopicRange, topic_id: bytes) -> None:
    """Raises `UnknownTopicOrPartition` if the range belongs to an earlier topic with the same name."""
    if offsets.topic_id and offsets.topic_id != topic_id.hex():
        raise UnknownTopicOrPartition(
            f"Topic {offsets.topic!r} was deleted and recreated after this range was created, so its records no longer "
            "exist."
        )
