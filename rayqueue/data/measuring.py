"""How much a range holds, and where it may be cut: asked of the partitions' leaders once, on the driver."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.metadata import PartitionQuery
from rayqueue.data.connection import MetadataClient
from rayqueue.data.reading import OnMissing, check_held
from rayqueue.data.splitting import Measured
from rayqueue.data.topic_range import TopicRange
from rayqueue.protocol.replica import MEASURE, MeasureQuery, MeasureRequest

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


def measure(client: MetadataClient, wanted: TopicRange, schema: pa.Schema, on_missing: OnMissing) -> Contents:
    """What a range holds. With on_missing "earliest" an interval begins where its partition does by now.

    Args:
        schema: the topic's log schema.

    Raises:
        OffsetOutOfRange: retention has taken records of the range, or there are none yet at its end.
        UnknownTopicOrPartition: there is no such topic or partition.
        RayQueueError: a leader could not be reached within `request.timeout.ms`.
    """
    slices = list(wanted)
    cuts = max(CUTS_MIN, CUTS // max(1, len(slices)))

    def build(batch: list[PartitionQuery]) -> MeasureRequest:
        return MeasureRequest([MeasureQuery(q.topic_id, q.partition, *q.argument) for q in batch], cuts)

    queries = [PartitionQuery(wanted.topic, partition, (start, end)) for partition, start, end in slices]
    results = client.query_leaders(MEASURE, queries, build)
    found = []
    total = np.zeros(len(schema))
    for query, result in zip(queries, results, strict=True):
        held = result.offsets[0], result.offsets[-1]
        check_held(f"{query.topic}-{query.partition}", query.argument, held, on_missing)
        if records := result.records[-1]:
            columns = (np.array(column, np.int64) for column in (result.offsets, result.records, result.sizes))
            found.append(Measured(query.partition, *columns))
            total += records * np.array(result.widths)
    records = sum(int(one.records[-1]) for one in found)
    return Contents(found, dict(zip(schema.names, (total / records).tolist(), strict=True)) if records else {})
