"""Maps a group to its partition of the offsets topic."""

from __future__ import annotations

from rayqueue.protocol.murmur2 import partition_of


def shard_of(group_id: str, partitions: int) -> int:
    """Returns the partition that stores a group."""
    return partition_of(group_id.encode(), partitions)
