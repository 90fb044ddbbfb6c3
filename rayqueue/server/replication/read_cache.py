"""Caches for readers that request committed records, instead of having them pushed."""

from __future__ import annotations

from collections.abc import Hashable

from rayqueue.common.format.log.segment import LogSlice
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.expiring_cache import ExpiringCache
from rayqueue.server.replication.partition import Partition

MAX_WRITES_BYTES = 16 << 20
WRITE_LIFETIME_S = 2.0
# A partition keeps its small writes for this time after a reader has last been at its end.
SUBSCRIPTION_LIFETIME_S = 30.0
MAX_SUBSCRIPTIONS_BYTES = 16 << 20
# The event loop copies and checksums this much of a cached read itself, which is faster than a thread switch.
MAX_INLINE_COPY_BYTES = 1 << 20


def content_of(partition: Partition) -> Hashable:
    """Returns a value that identifies a partition for as long as its committed records stay the same."""
    return partition, partition.leader_epoch, None if partition.log is None else partition.log.compaction_count


class _TailSubscription:
    """Adds the small writes of a partition to a cache when they are committed.

    The partition itself keeps its recent batches only until they are committed, which is too short for a consumer that
    is between two fetches.
    """

    mapped = True  # The partition need not keep large batches in memory for this subscriber.

    def __init__(self, partition: Partition, writes: ExpiringCache[LogSlice], max_bytes: int) -> None:
        self._partition = partition
        self._writes = writes
        self._max_bytes = max_bytes
        partition.add_consumer(self)

    def wake(self) -> None:
        partition = self._partition
        for offset, batches in partition.recent_batches.items():
            if batches.next_offset > partition.high_watermark:
                break
            if batches.decompressed_size <= self._max_bytes:
                size = len(batches.data) + len(batches.entries)
                self._writes.put((content_of(partition), offset), batches, size)

    def close(self) -> None:
        self._partition.remove_consumer(self)


class RecentWrites:
    """Keeps the committed writes of up to `max_bytes` in memory briefly, for partitions with readers at the end."""

    def __init__(self, context: ReplicaContext, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._writes = ExpiringCache[LogSlice](context, MAX_WRITES_BYTES, WRITE_LIFETIME_S)
        self._subscriptions = ExpiringCache[_TailSubscription](
            context, MAX_SUBSCRIPTIONS_BYTES, SUBSCRIPTION_LIFETIME_S, _TailSubscription.close
        )

    def watch(self, partition: Partition) -> None:
        """Records that a reader is at the end of a partition."""
        subscription = self._subscriptions.get(partition) or _TailSubscription(partition, self._writes, self._max_bytes)
        self._subscriptions.put(partition, subscription, 0)  # This also renews its lifetime.

    def get(self, partition: Partition, offset: int) -> LogSlice | None:
        """Returns the write that starts at an offset, if it is in memory."""
        return self._writes.get((content_of(partition), offset))
