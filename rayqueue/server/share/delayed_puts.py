"""Finds the items of a queue that were put with a delay.

The leader that appends such a batch marks it with `DELAYED_BATCH`, and writes the end of the delay into its header. The
delay is therefore replicated together with the items, and does not depend on the producer's clock. It becomes a part
of the share state when the batch is committed. A new leader searches the index for those that are not stored there yet.
"""

# Decision: The leader marks a delayed batch, and writes the end of the delay into its header. When the batch is
#   committed, the leader adds it to the share state as a record that waits for a retry.
# Reason: The delay is replicated in the same write as the item, so no failover can separate them. The leader finds it
#   in the index without decoding a record. It does not depend on the producer's clock, and a dead letter does not
#   inherit it.
# Cost: A new leader reads the index entries of the backlog before it serves the queue. The state holds one range for
#   each delayed put, which limits a queue to 140,000 of them.

from __future__ import annotations

from functools import partial
from itertools import islice

from rayqueue.common.format.batch_header import DELAYED_BATCH
from rayqueue.server.replication.partition import Partition
from rayqueue.server.share.share_partition import DelayedRecords
from rayqueue.server.storage.log import Log

# A backlog can have any size, so one step on the read pool searches only this many blocks of the index.
BLOCKS_PER_STEP = 16


async def find_delayed_puts(partition: Partition, offset: int, wall_ms: int) -> list[DelayedRecords]:
    """Returns the batches from `offset` to the log end whose delay has not ended at `wall_ms`, in their order.

    Raises:
        RayQueueError: See `Partition.read_log`.
    """
    found: list[DelayedRecords] = []
    end_offset = partition.leader_log().end_offset
    while offset < end_offset:
        delayed, offset = await partition.read_log(partial(_search, offset, end_offset, wall_ms))
        found += delayed
    return found


def _search(offset: int, end_offset: int, wall_ms: int, log: Log) -> tuple[list[DelayedRecords], int]:
    """Returns the delayed batches of the next blocks, and the offset at which the search continues."""
    found = []
    next_offset = end_offset
    for entries in islice(log.entries_from(offset), BLOCKS_PER_STEP):
        delayed = entries[(entries["attributes"] & DELAYED_BATCH != 0) & (entries["min_timestamp"] > wall_ms)]
        for first, last, due_ms in delayed[["base_offset", "last_offset", "min_timestamp"]].tolist():
            found.append(DelayedRecords(first, last + 1, due_ms))
        next_offset = int(entries["last_offset"][-1]) + 1
    return found, next_offset
