"""What an AdminClient asks the leaders about logs: where they begin and end, and to delete records."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from rayqueue.client.arguments import as_int64, topic_partition, topic_partitions
from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.leader_queries import Question, ask_leaders, query_offsets
from rayqueue.errors import NotLeaderOrFollower, OffsetOutOfRange
from rayqueue.net.blocking import BlockingClient
from rayqueue.protocol.api import Empty
from rayqueue.protocol.replica import (
    DELETE_RECORDS,
    DESCRIBE_LOGS,
    LATEST_TIMESTAMP,
    DeleteRecordsQuery,
    DeleteRecordsRequest,
    LogDescription,
    OffsetResult,
)
from rayqueue.types import OFFSET_END, TopicPartition


class LogAnswer(msgspec.Struct):
    """A leader's word on one log, with the error fields of an `Answer`."""

    description: LogDescription | None
    error: int = 0
    message: str = ""


def ask_logs(channel: BlockingClient, questions: Sequence[Question], timeout_s: float) -> list[LogAnswer]:
    """Where logs begin and end, how large they are, where they lie."""
    logs = channel.call(DESCRIBE_LOGS, Empty(), timeout_s).logs
    found = {(entry.topic_id, entry.partition): entry for entry in logs}
    answers = []
    for question in questions:
        entry = found.get((question.topic_id, question.partition))
        if entry is None:
            message = f"{channel.address} does not hold {question.where} (yet)"
            answers.append(LogAnswer(None, NotLeaderOrFollower.code, message))
        else:
            answers.append(LogAnswer(entry))
    return answers


def delete_records(client: ClusterClient, wanted: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Deletes the records before an offset of each partition; gives the new log starts. See `AdminClient`."""
    # Where all ends is asked once: a leader may have to be asked to delete again, and what comes meanwhile stays.
    whole_logs = [tp for tp, offset in wanted.items() if offset == OFFSET_END]
    ends = query_offsets(client, [(tp.topic, tp.partition, LATEST_TIMESTAMP) for tp in whole_logs])
    before = {**wanted, **{tp: end.offset for tp, end in zip(whole_logs, ends, strict=True)}}
    questions = [Question(tp.topic, tp.partition, offset) for tp, offset in before.items()]
    answers = ask_leaders(client, questions, _ask_delete)
    return {tp: answer.offset for tp, answer in zip(before, answers, strict=True)}


def _ask_delete(channel: BlockingClient, questions: Sequence[Question], timeout_s: float) -> list[OffsetResult]:
    queries = [DeleteRecordsQuery(q.topic_id, q.partition, q.query) for q in questions]
    return channel.call(DELETE_RECORDS, DeleteRecordsRequest(queries), timeout_s).results


def truncations(offsets: Any) -> dict[TopicPartition, int]:
    """What `delete_records` was given, as {partition: offset}. Partitions may be tuples, as in `Consumer.assign`.

    Raises:
        ConfigError: it is neither a dict nor a list of partitions.
        OffsetOutOfRange: an offset is missing, or none that a log can have.
    """
    given: list[tuple[TopicPartition, Any]]
    if isinstance(offsets, Mapping):
        given = [(topic_partition(key), offset) for key, offset in offsets.items()]
    else:
        given = [(tp, tp.offset) for tp in topic_partitions(offsets)]
    wanted: dict[TopicPartition, int] = {}
    for tp, offset in given:
        before = as_int64(offset)
        if before is None or before < OFFSET_END:
            raise OffsetOutOfRange(
                f"The offset for {tp.topic}-{tp.partition} must be at least 0, or -1 to delete all records, not "
                f"{offset!r}."
            )
        wanted[tp] = before
    return wanted
