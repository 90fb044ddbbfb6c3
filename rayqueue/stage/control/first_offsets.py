"""Finds the offsets at which a deployment starts in the partitions that its group has not read yet.

The supervisor stores them at once. A worker may wait a day for its GPU, and would then start at whatever retention has
left, without any sign of the records in between.
"""

from __future__ import annotations

from contextlib import closing
from typing import NamedTuple

from rayqueue.consumer import Consumer
from rayqueue.data.connection import connect
from rayqueue.protocol.replica import EARLIEST_TIMESTAMP
from rayqueue.stage.spec import StageSpec


class FirstOffsets(NamedTuple):
    """The start of a deployment.

    Attributes:
        offsets: The offset of each partition that has no committed one.
        deleted: The number of offsets before them that the stage would have read if the topic still had them.
    """

    offsets: dict[int, int]
    deleted: int = 0


def find_first_offsets(spec: StageSpec) -> FirstOffsets:
    """Applies `auto_offset_reset` as a worker would do now. Raises the errors of the clients."""
    policy = spec.consumer_settings.get("auto_offset_reset", "earliest")
    if spec.is_source or policy == "none":  # The positions are in the ledger, or the user sets them.
        return FirstOffsets({})
    isolation = spec.consumer_settings.get("isolation_level", "read_committed")
    settings = {"group_id": spec.group_id, "enable_auto_commit": False, "isolation_level": isolation}
    with (
        connect(spec.connection) as (metadata, _),
        closing(Consumer({**spec.connection, **settings, "auto_offset_reset": policy})) as consumer,
    ):
        partitions = [(spec.source, one.partition) for one in metadata.topic(spec.source).partitions]
        missing = [found.partition for found in consumer.committed(partitions) if found.offset is None]
        # A group reads a partition that was added after its start from the beginning, whatever its policy.
        if policy == "earliest" or len(missing) < len(partitions):
            starts = metadata.list_offsets(spec.source, dict.fromkeys(missing, EARLIEST_TIMESTAMP))
            return FirstOffsets(starts, sum(starts.values()))
        consumer.assign(partitions)
        return FirstOffsets({number: consumer.position((spec.source, number)) for number in missing})
