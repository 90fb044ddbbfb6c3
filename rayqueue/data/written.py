"""Which records of a topic a write job has written, asked of the logs' indexes: also what a failed one has left."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from rayqueue.client.metadata import PartitionQuery
from rayqueue.data.connection import MetadataClient, connected
from rayqueue.data.topic_range import Interval, TopicRange
from rayqueue.data.write_ids import producers_of
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.replica import FIND_WRITTEN, FindWrittenRequest, WrittenQuery


class TopicWrite(NamedTuple):
    """The result of `write_topic`.

    Attributes:
        write_id: The id of the write, for use with `written_by`.
        records: The number of records that were written.
        written: The offsets of those records.
    """

    write_id: int
    records: int
    written: TopicRange


def written_by(topic: str, write_id: int, **settings: Any) -> TopicRange:
    """Finds the records that one call of `write_topic` wrote, even if that call failed or is still running.

    To read a topic without those records, use the range `topic_range(topic) - written_by(topic, write_id)`.

    Args:
        topic: The name of the topic.
        write_id: The id from `TopicWrite` or `WriteFailed`. `write_topic` also logs it when it starts.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Returns:
        The offsets of the records, excluding those that retention or compaction has removed.

    Raises:
        UnknownTopicOrPartition: The topic does not exist.
        ConfigError: The write id is invalid.
    """
    producers = producers_of(write_id)
    with connected(settings) as (client, _):
        return find_written(client, client.topic(topic, refresh=True), producers)


def find_written(
    client: MetadataClient, info: TopicInfo, producers: tuple[int, int], starts: Mapping[int, int] | None = None
) -> TopicRange:
    """The committed records of some producers.

    Args:
        info: the topic.
        producers: the first and the last of their ids.
        starts: by partition, the offset from which on to look; from the log's beginning where none is given.

    Raises:
        RayQueueError: a partition's leader did not answer within `request.timeout.ms`.
    """
    pending = {one.partition: (starts or {}).get(one.partition, 0) for one in info.partitions}
    found: dict[int, list[Interval]] = {}
    while pending:
        queries = [
            PartitionQuery(info.name, number, (*producers, start), info.topic_id) for number, start in pending.items()
        ]
        results = dict(zip(pending, client.query_leaders(FIND_WRITTEN, queries, _build_request), strict=True))
        for number, result in results.items():
            found.setdefault(number, []).extend(result.intervals)
        pending = {number: result.next_offset for number, result in results.items() if result.next_offset >= 0}
    return TopicRange(info.name, found, info.topic_id.hex())


def _build_request(batch: list[PartitionQuery]) -> FindWrittenRequest:
    return FindWrittenRequest([WrittenQuery(q.topic_id, q.partition, *q.argument) for q in batch])
