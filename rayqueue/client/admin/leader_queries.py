"""The admin client's queries to the leaders of partitions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from rayqueue.client.admin import descriptions
from rayqueue.client.admin.core import AdminCore, PartitionKey
from rayqueue.client.network.metadata import PartitionQuery, SendQueries
from rayqueue.common.protocol.controller import Endpoint, TopicInfo
from rayqueue.common.protocol.replica import (
    DESCRIBE_LOGS,
    FIND_TIMESTAMPS,
    DescribeLogsRequest,
    FindTimestampsRequest,
    LogDescription,
    OffsetResult,
    SkippedResult,
    TimestampQuery,
)
from rayqueue.errors import NotLeaderOrFollower, RayQueueError, UnknownTopicOrPartition

# The time after which a description reports a leader as unavailable.
DESCRIBE_TIMEOUT_S = 3.0


class _LogResult(NamedTuple):
    description: LogDescription | None
    error: int = 0
    message: str = ""


async def list_offsets(
    core: AdminCore, topics: Mapping[str, TopicInfo], keys: list[PartitionKey], timestamp: int
) -> dict[PartitionKey, int]:
    queries = [PartitionQuery(name, number, timestamp, topics[name].topic_id) for name, number in keys]
    results = await core.bounded(core.metadata.list_offsets(queries))
    return {key: result.offset for key, result in zip(keys, results, strict=True)}


async def describe_logs(core: AdminCore, topics: list[TopicInfo]) -> descriptions.Logs:
    """Returns the leader's description of each partition, or the reason why it is missing."""

    async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[_LogResult]:
        request = DescribeLogsRequest(list({query.topic_id for query in batch}))
        response = await core.network.call(leader, DESCRIBE_LOGS, request)
        hosted = {(entry.topic_id, entry.partition): _LogResult(entry) for entry in response.logs}
        missing = _LogResult(None, NotLeaderOrFollower.code, "The leader has not opened the partition yet.")
        return [hosted.get((query.topic_id, query.partition), missing) for query in batch]

    queries = [PartitionQuery(t.name, p.partition, None, t.topic_id) for t in topics for p in t.partitions]
    logs: dict[PartitionKey, LogDescription | str] = {}
    for query, outcome in zip(queries, await _ask_available_leaders(core, queries, send), strict=True):
        description = outcome.description if isinstance(outcome, _LogResult) else None
        logs[query.topic, query.partition] = description or str(outcome)
    return logs


async def find_timestamps(
    core: AdminCore, offsets: Mapping[PartitionKey, descriptions.RecordKey]
) -> descriptions.Timestamps:
    """Returns the timestamp of the first record from each offset on, unless its leader is unavailable."""

    async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[OffsetResult]:
        request = FindTimestampsRequest([TimestampQuery(q.topic_id, q.partition, q.argument) for q in batch])
        return (await core.network.call(leader, FIND_TIMESTAMPS, request)).results

    queries = [PartitionQuery(*key, offset, topic_id) for key, (topic_id, _, offset) in offsets.items()]
    outcomes = zip(offsets.values(), await _ask_available_leaders(core, queries, send), strict=True)
    return {
        key: descriptions.found_timestamp(outcome) for key, outcome in outcomes if isinstance(outcome, OffsetResult)
    }


async def count_skipped(
    core: AdminCore, ranges: set[descriptions.RangeKey], topics: list[TopicInfo]
) -> descriptions.Skipped:
    """Returns the skipped offsets and the disk usage of each range, unless its leader is unavailable."""
    names = {topic.topic_id: topic.name for topic in topics}
    keys = list(ranges)
    read_committed = True  # Every lag and size is that of a reader with the default isolation level.
    queries = [
        PartitionQuery(names[topic_id], number, (start, end, read_committed), topic_id)
        for topic_id, number, start, end in keys
    ]
    outcomes = zip(keys, await _ask_available_leaders(core, queries, core.metadata.count_skipped), strict=True)
    return {key: outcome for key, outcome in outcomes if isinstance(outcome, SkippedResult)}


async def _ask_available_leaders(core: AdminCore, queries: list[PartitionQuery], send: SendQueries[Any]) -> list[Any]:
    """Returns the result of each query, or the reason why there is none after `DESCRIBE_TIMEOUT_S`."""
    outcomes: dict[int, Any] = {}
    timeout = min(DESCRIBE_TIMEOUT_S, core.network.request_timeout)
    reason = f"The leader did not respond within {timeout:g} s."
    try:
        await core.scheduler.with_timeout(core.metadata.collect_from_leaders(queries, send, outcomes), timeout)
    except UnknownTopicOrPartition as error:  # A topic was deleted after the lookup.
        reason = str(error)
    except RayQueueError as error:
        if not error.retriable:
            raise
    return [outcomes.get(number, reason) for number in range(len(queries))]
