"""From what a user says of a range (offsets, names, times, committed offsets) to the offsets themselves, once."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Literal, NamedTuple

from rayqueue.client.arguments import as_int64, timestamp_ms
from rayqueue.client.metadata import ClusterMetadata, PartitionQuery
from rayqueue.consumer import Consumer
from rayqueue.data.connection import Connection, MetadataClient, connected
from rayqueue.data.reading import OnMissing, check_on_missing
from rayqueue.data.topic_range import Interval, TopicRange
from rayqueue.errors import ConfigError, OffsetOutOfRange, UnknownTopicOrPartition
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.replica import EARLIEST_TIMESTAMP, LATEST_TIMESTAMP
from rayqueue.types import TopicPartition

Position = int | datetime | Literal["earliest", "latest", "committed"]
Positions = Position | Mapping[Any, Any]


class Bounds(NamedTuple):
    """What a partition holds: offsets [low, high) can be read."""

    low: int
    high: int


def topic_range(
    topic: str,
    start_offset: Positions = "earliest",
    end_offset: Positions = "latest",
    *,
    group_id: str | None = None,
    on_missing: OnMissing = "error",
    **settings: Any,
) -> TopicRange:
    """Resolves two positions in a topic to offsets, and returns them as a `TopicRange` that you can save and read.

    A position is one of these values:

    | Position | Meaning |
    |---|---|
    | An `int` | That offset in every partition. |
    | `"earliest"`, `"latest"` | The current start or end of each partition. |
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
            starts at the first available record.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Raises:
        UnknownTopicOrPartition: The topic or a partition does not exist.
        OffsetOutOfRange: The start was deleted or has not been written yet.
        ConfigError: A position is invalid, or is `"committed"` without a `group_id`.
    """
    check_on_missing(on_missing)
    with connected(settings) as (client, connection):
        info = client.topic(topic, refresh=True)
        return resolve(client, connection, info, start_offset, end_offset, group_id, on_missing)


def resolve(
    client: MetadataClient,
    connection: Connection,
    info: TopicInfo,
    start_offset: Positions,
    end_offset: Positions,
    group_id: str | None,
    on_missing: OnMissing,
) -> TopicRange:
    """See `topic_range`."""
    numbers = [partition.partition for partition in info.partitions]
    starts, ends = by_partition(info.name, numbers, start_offset), by_partition(info.name, numbers, end_offset)
    if isinstance(end_offset, Mapping) and (unbegun := ends.keys() - starts.keys()):
        raise ConfigError(
            f"end_offset lists partitions {sorted(unbegun)}, which start_offset omits. Add them to start_offset."
        )
    asked = sorted(starts)
    bounds = client.run(fetch_bounds(client.metadata, info.name, asked))
    find = _Finder(client, connection, info.name, bounds, group_id)
    first = find.offsets({number: starts[number] for number in asked})
    last = find.offsets({number: ends.get(number, "latest") for number in asked})
    intervals: dict[int, list[Interval]] = {}
    for number in asked:
        low, high = bounds[number]
        start, end = first[number], min(last[number], high)
        if start < low and end > start:
            if on_missing == "error":
                raise OffsetOutOfRange(
                    f"Offset {start} of {info.name}-{number} was deleted, and the log now starts at {low}. Start "
                    "there, or pass on_missing='earliest'."
                )
            start = low
        if start > high:
            raise OffsetOutOfRange(f"Offset {start} is beyond the end of {info.name}-{number}, which is {high}.")
        intervals[number] = [(start, max(start, end))]
    return TopicRange(info.name, intervals, info.topic_id.hex())


def by_partition(topic: str, partitions: list[int], given: Positions) -> dict[int, Position]:
    """A position for each partition meant; {topic: {partition: position}} will do, as in `ray.data.read_kafka`.

    Raises:
        UnknownTopicOrPartition: the topic has no such partition. ConfigError: it is no position.
    """
    if not isinstance(given, Mapping):
        return dict.fromkeys(partitions, checked(given))
    inner = given[topic] if set(given) == {topic} else given
    if not isinstance(inner, Mapping):
        raise ConfigError(f"Expected a dict from partition number to offset, not {given!r}.")
    found = {}
    for key, position in inner.items():
        ours = key.topic == topic if isinstance(key, TopicPartition) else not isinstance(key, bool)
        number = key.partition if isinstance(key, TopicPartition) else key
        if not ours or number not in partitions:
            raise UnknownTopicOrPartition(f"Topic {topic!r} has partitions 0 to {len(partitions) - 1}, not {key!r}.")
        found[number] = checked(position)
    return found


def checked(position: Any) -> Position:
    """The position, if it is one; else ConfigError."""
    if (offset := as_int64(position)) is not None and offset >= 0:
        return offset
    if isinstance(position, datetime) or position in ("earliest", "latest", "committed"):
        return position  # type: ignore[no-any-return]
    raise ConfigError(
        f"A position must be an offset, a datetime, 'earliest', 'latest' or 'committed', not {position!r}."
    )


async def fetch_bounds(metadata: ClusterMetadata, topic: str, partitions: list[int]) -> dict[int, Bounds]:
    """Fetches the current start and end offsets of partitions from their leaders."""
    lows = await metadata.list_offsets([PartitionQuery(topic, number, EARLIEST_TIMESTAMP) for number in partitions])
    highs = await metadata.list_offsets([PartitionQuery(topic, number, LATEST_TIMESTAMP) for number in partitions])
    # An unclean election between the two requests can move the end below the start.
    return {n: Bounds(min(a.offset, b.offset), b.offset) for n, a, b in zip(partitions, lows, highs, strict=True)}


class _Finder(NamedTuple):
    """Looks positions up."""

    client: MetadataClient
    connection: Connection
    topic: str
    bounds: Mapping[int, Bounds]
    group_id: str | None

    def offsets(self, positions: Mapping[int, Position]) -> dict[int, int]:
        """The offset of each partition's position."""
        timed = {number: timestamp_ms(at) for number, at in positions.items() if isinstance(at, datetime)}
        # The offset is negative if no record is that recent. The position is then the end of the partition.
        by_time = {
            number: offset if offset >= 0 else self.bounds[number].high
            for number, offset in self.client.list_offsets(self.topic, timed).items()
        }
        committed = self._committed([number for number, position in positions.items() if position == "committed"])
        found: dict[int, int] = {}
        for number, position in positions.items():
            if isinstance(position, int):
                found[number] = position
            elif position in ("earliest", "latest"):
                found[number] = self.bounds[number][position == "latest"]
            else:
                found[number] = by_time[number] if number in by_time else committed[number]
        return found

    def _committed(self, partitions: list[int]) -> dict[int, int]:
        if not partitions:
            return {}
        if self.group_id is None:
            raise ConfigError("The position 'committed' requires a group_id.")
        with Consumer(self.connection, group_id=self.group_id) as consumer:
            answers = consumer.committed([TopicPartition(self.topic, number) for number in partitions])
        return {tp.partition: self.bounds[tp.partition].low if tp.offset is None else tp.offset for tp in answers}
