"""Finds the offsets at which a deployment starts in the partitions that its group has not read yet.

The supervisor stores them at once. A worker may wait a day for its GPU, and would then start at whatever retention has
left, without any sign of the records in between.
"""

from __future__ import annotations

from contextlib import closing
from typing import NamedTuple

from rayqueue.common.protocol.replica import EARLIEST_TIMESTAMP
from rayqueue.consumer import Consumer
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.stages.spec import StageSpec


class FirstOffsets(NamedTuple):
    """The start of a deployment.

    Attributes:
        offsets: The offset of each partition that has no committed one.
        deleted: The number of offsets that the stage would have read if the topic still had them.
    """

    offsets: dict[int, int]
    deleted: int = 0


def find_first_offsets(spec: StageSpec) -> FirstOffsets:
    """Applies `auto_offset_reset` as a worker would do now. Raises the errors of the clients."""
    policy = spec.consumer_settings.get("auto_offset_reset", "earliest")
    if spec.is_source or policy == "none":  # The positions are in the ledger, or the user sets them.
        return FirstOffsets({})
    isolation = spec.consumer_settings.get("isolation_level", "read_committed")
    with (
        connect(spec.connection) as (metadata, _),
        closing(Consumer(spec.connection, group_id=spec.group_id, enable_auto_commit=False)) as consumer,
    ):
        partitions = [(spec.source, one.partition) for one in metadata.topic(spec.source).partitions]
        committed = {found.partition: found.offset for found in consumer.committed(partitions)}
        missing = [number for number, offset in committed.items() if offset is None]
        if not missing and spec.on_missing == "error":  # A worker reports deleted records, so no leader is needed here.
            return FirstOffsets({})
        # A group reads a partition that was added after its start from the beginning, whatever its policy.
        if policy == "earliest" or len(missing) < len(partitions):
            starts = metadata.list_offsets(spec.source, dict.fromkeys(committed, EARLIEST_TIMESTAMP))
            deleted = sum(max(0, starts[number] - (offset or 0)) for number, offset in committed.items())
            return FirstOffsets({number: starts[number] for number in missing}, deleted)
    # This consumer has no group, because only the supervisor may store the start.
    with closing(Consumer(spec.connection, auto_offset_reset=policy, isolation_level=isolation)) as consumer:
        consumer.assign(partitions)
        return FirstOffsets({number: consumer.position((spec.source, number)) for number in missing})
