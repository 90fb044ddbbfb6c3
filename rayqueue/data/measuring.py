"""How much a range holds, and where it may be cut: asked of the partitions' leaders once, on the driver."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.leader_queries import Question, ask_leaders
from rayqueue.data.reading import OnMissing, check_held
from rayqueue.data.splitting import Measured
from rayqueue.data.topic_range import TopicRange
from rayqueue.net.blocking import BlockingClient
from rayqueue.protocol.replica import MEASURE, MeasureQuery, MeasureRequest, MeasureResult

# Places to cut of a whole range: tasks differ in size by no more than that; 24 bytes each.
CUTS = 8192
CUTS_MIN = 16  # of an interval


class Contents(NamedTuple):
    """What a range holds.

    Attributes:
        measured: its intervals that hold records, in order.
        widths: bytes that a record takes in memory in each column of the log; none where there is no record.
    """

    measured: list[Measured]
    widths: dict[str, float]


def measure(
    client: ClusterClient, wanted: TopicRange, schema: pa.Schema, on_missing: OnMissing, timeout_s: float
) -> Contents:
    """What a range holds. With on_missing "earliest" an interval begins where its partition does by now.

    Args:
        schema: the topic's log schema.

    Raises:
        OffsetOutOfRange: retention has taken records of the range, or there are none yet at its end.
        UnknownTopicOrPartition: there is no such topic or partition.
        RayQueueError: a leader could not be reached within the timeout (seconds).
    """
    slices = list(wanted)
    cuts = max(CUTS_MIN, CUTS // max(1, len(slices)))

    def ask(channel: BlockingClient, questions: Sequence[Question], left_s: float) -> list[MeasureResult]:
        queries = [MeasureQuery(one.topic_id, one.partition, *one.query) for one in questions]
        return channel.call(MEASURE, MeasureRequest(queries, cuts), left_s).results

    questions = [Question(wanted.topic, partition, (start, end)) for partition, start, end in slices]
    answers = ask_leaders(client, questions, ask, timeout_s)
    found = []
    total = np.zeros(len(schema))
    for question, answer in zip(questions, answers, strict=True):
        held = answer.offsets[0], answer.offsets[-1]
        check_held(question.where, question.query, held, on_missing)
        if records := answer.records[-1]:
            columns = (np.array(column, np.int64) for column in (answer.offsets, answer.records, answer.sizes))
            found.append(Measured(question.partition, *columns))
            total += records * np.array(answer.widths)
    records = sum(int(one.records[-1]) for one in found)
    return Contents(found, dict(zip(schema.names, (total / records).tolist(), strict=True)) if records else {})
