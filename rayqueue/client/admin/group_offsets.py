"""Where committed offsets are beside the ends of the logs, and where a reset is to move them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from rayqueue.client.admin.logs import LogAnswer, ask_logs
from rayqueue.client.admin.partitions import partition_of
from rayqueue.client.arguments import as_int64, partition_key, timestamp_ms, topic_names
from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.descriptions import GroupOffset
from rayqueue.client.leader_queries import Question, query_offsets, try_leaders
from rayqueue.errors import ConfigError, OffsetOutOfRange, RayQueueError
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.groups import NO_OFFSET, CommittedOffset, DescribeGroupResponse, assigned_partitions
from rayqueue.protocol.replica import EARLIEST_TIMESTAMP, LATEST_TIMESTAMP

LOGS_TIMEOUT_S = 3.0  # a leader that is away holds up a description no longer; what is missing is then said

Place = tuple[str, int]  # topic, partition


def describe_offsets(client: ClusterClient, told: DescribeGroupResponse, timeout_s: float) -> list[GroupOffset]:
    """Describe every partition of the topics that the group subscribes to, owns or has committed offsets in."""
    topics: dict[bytes, TopicInfo] = {topic.topic_id: topic for topic in client.metadata().topics}
    committed = {(topics[c.topic_id].name, c.partition): c for c in told.offsets if c.topic_id in topics}
    owners = {
        tp: m.member_id for m in told.members for held in (m.revoking, m.assigned) for tp in assigned_partitions(held)
    }
    names = {name for member in told.members for name in member.topics} | {name for name, _ in (*committed, *owners)}
    wanted = sorted((t.name, p.partition) for t in topics.values() if t.name in names for p in t.partitions)
    answers = try_leaders(client, [Question(*tp) for tp in wanted], ask_logs, min(LOGS_TIMEOUT_S, timeout_s))
    return [
        _offset(tp, committed.get(tp), owners.get(tp, ""), answer) for tp, answer in zip(wanted, answers, strict=True)
    ]


def _offset(tp: Place, committed: CommittedOffset | None, owner: str, log: LogAnswer | RayQueueError) -> GroupOffset:
    known = committed if committed is not None and committed.offset != NO_OFFSET else None
    found = None if isinstance(log, RayQueueError) else log.description
    return GroupOffset(
        *tp,
        known.offset if known else None,
        found.log_start if found else None,
        found.high_watermark if found else None,
        owner,
        known.metadata if known else "",
        known.commit_ms if known else 0,
        str(log) if isinstance(log, RayQueueError) else "",
    )


def reset_targets(
    client: ClusterClient, to: Any, committed: Iterable[Place], topics: Iterable[str] | None, timeout_s: float
) -> dict[Place, int]:
    """The offset that each partition is to have; see `AdminClient.reset_group_offsets`.

    Args:
        committed: the partitions that the group has committed.
    """
    if isinstance(to, Mapping):
        if topics is not None:
            raise ConfigError("reset_group_offsets does not accept topics together with explicit offsets.")
        return _checked(client, {partition_key(key): offset for key, offset in to.items()}, timeout_s)
    when = _when(to)
    wanted = list(committed)
    if topics is not None:
        named = [client.topic(name, refresh=True) for name in dict.fromkeys(topic_names(topics))]
        wanted = [(topic.name, p.partition) for topic in named for p in topic.partitions]
    answers = query_offsets(client, [(*tp, when) for tp in wanted], timeout_s)
    found = {tp: answer.offset for tp, answer in zip(wanted, answers, strict=True)}
    late = [tp for tp, offset in found.items() if offset < 0]  # nothing is that new: what comes next is
    ends = query_offsets(client, [(*tp, LATEST_TIMESTAMP) for tp in late], timeout_s)
    return found | {tp: end.offset for tp, end in zip(late, ends, strict=True)}


def _checked(client: ClusterClient, wanted: dict[Place, Any], timeout_s: float) -> dict[Place, int]:
    for name, number in wanted:
        partition_of(client.topic(name, refresh=True), number)
    questions = [(*tp, which) for tp in wanted for which in (EARLIEST_TIMESTAMP, LATEST_TIMESTAMP)]
    answers = query_offsets(client, questions, timeout_s)
    for (tp, offset), low, high in zip(wanted.items(), answers[::2], answers[1::2], strict=True):
        if as_int64(offset) is None or not low.offset <= offset <= high.offset:
            raise OffsetOutOfRange(
                f"Offset {offset!r} is outside {tp[0]}-{tp[1]}, which has offsets {low.offset} to {high.offset}."
            )
    return {tp: int(offset) for tp, offset in wanted.items()}


def _when(to: Any) -> int:
    """What to ask the logs for: a time in ms, or one of the two ends."""
    if to == "earliest":
        return EARLIEST_TIMESTAMP
    if to == "latest":
        return LATEST_TIMESTAMP
    if isinstance(to, (datetime, int)) and not isinstance(to, bool):
        return timestamp_ms(to)
    raise ConfigError(
        "The target must be 'earliest', 'latest', a datetime, milliseconds since the epoch, or a dict from partition "
        f"to offset, not {to!r}."
    )
