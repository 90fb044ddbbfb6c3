"""Searches in the whole log of a partition. Each combines the results from the local log and from the store.

The functions raise the errors of `Partition.read_log` and of `RemoteLog.query`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from rayqueue.common.format.tiered.reader import RemoteLogReader
from rayqueue.common.protocol.replica import CompactionState
from rayqueue.errors import OffsetOutOfRange, StorageError
from rayqueue.server.replication.partition import FetchIsolation, Partition
from rayqueue.server.storage.log import Log

Found = tuple[int, int] | None  # An offset and the timestamp of its record.


async def search_both[T](
    partition: Partition,
    offset: int,
    search_remote: Callable[[RemoteLogReader, int, int], T],
    search_local: Callable[[Log, int], T],
) -> tuple[T | None, T]:
    """Runs a search from `offset` on, and returns the results from the store and from the local log.

    The local search comes first, and is repeated if retention interferes. The store then has all that it left out.

    Args:
        partition: A partition that this process leads.
        offset: The first offset of the search.
        search_remote: Searches from its first offset up to its second one. It is not called for an empty range.
        search_local: Searches from its offset on.
    """
    while True:
        log = partition.leader_log()
        boundary = max(offset, log.start_offset)
        try:
            local = await partition.read_log(partial(_search_from, search_local, boundary))
        except OffsetOutOfRange, StorageError:
            if log.start_offset <= boundary:
                raise
            continue
        if partition.remote is None or log.start_offset <= boundary:
            break
    start = max(offset, partition.log_start_offset)
    if start >= boundary:
        return None, local
    return await partition.remote_log.query(lambda reader: search_remote(reader, start, boundary)), local


def _search_from[T](search: Callable[[Log, int], T], offset: int, log: Log) -> T:
    return search(log, offset)


async def offset_for_timestamp(partition: Partition, timestamp: int, limit: int) -> Found:
    """Works like `Log.offset_for_timestamp`."""
    remote, local = await search_both(
        partition,
        0,
        lambda reader, start, end: reader.offset_for_timestamp(timestamp, start, min(end, limit)),
        lambda log, _: log.offset_for_timestamp(timestamp, limit),
    )
    return remote or local


async def offset_of_largest_timestamp(partition: Partition, limit: int) -> Found:
    """Works like `Log.offset_of_largest_timestamp`."""
    results = await search_both(
        partition,
        0,
        lambda reader, start, end: reader.offset_of_largest_timestamp(start, min(end, limit)),
        lambda log, _: log.offset_of_largest_timestamp(limit),
    )
    return max(filter(None, results), key=lambda found: found[1], default=None)


def compaction_state(partition: Partition) -> CompactionState:
    """Returns the offsets from which a reader decides whether the cleaner has interfered with its read."""
    log = partition.leader_log()
    assert partition.leader is not None
    stable_end = partition.read_bounds(FetchIsolation.TXN_COMMITTED).limit
    superseding_end = 0
    if any(segment.sparse for segment in log.segments):
        # The cleaner reads only closed segments. An earlier leader's may have read all that this replica has copied.
        active = log.active_segment
        closed_end = log.end_offset if active is None else active.base_offset
        superseding_end = min(stable_end, max(closed_end, partition.leader.tracker.epoch_start_offset))
    return CompactionState(
        partition.log_start_offset,
        stable_end,
        partition.high_watermark,
        partition.leader_epoch,
        log.compacted_offset,
        superseding_end,
        log.tombstone_horizon,
    )
