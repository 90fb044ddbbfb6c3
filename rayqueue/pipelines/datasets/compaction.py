"""Decides whether the cleaner has made a read of the latest records incomplete.

The cleaner can run during a read, and it affects the result in two ways. In both examples, the reader has read offset 3
and is about to read offset 7, which has the same key.

* The cleaner removes offset 7 because the key is also at offset 12, behind the end of the read. The reader would return
  the old value, or omit the key. It must read on to offset 12.
* Offset 7 is a tombstone. The cleaner removes offset 3, and `delete.retention.ms` later the tombstone. The reader would
  return a deleted key. It must start again.

Neither has happened if every offset had a record. Otherwise the leader's `CompactionState` after the read decides.
"""

# Decision: A reader of the latest records asks the leader for the cleaner's offsets, and reads from no follower.
# Reason: A client cannot distinguish a superseded record from an expired tombstone, and replicas compact independently.
# Cost: One RPC, `DescribeCompaction`. A reader on a follower's host receives the records over the network.
# Rejected: Comparing the duration of the read with `delete.retention.ms`. That setting can change or be 0, and the
#   rule does not hold across a failover.

from __future__ import annotations

from enum import Enum, auto

from rayqueue.client.network.metadata import ClusterMetadata, PartitionQuery
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import (
    DESCRIBE_COMPACTION,
    CompactionQuery,
    CompactionState,
    DescribeCompactionRequest,
)
from rayqueue.pipelines.datasets.connection import query_leaders


class Verdict(Enum):
    """What a reader of a partition must do after a check."""

    COMPLETE = auto()
    READ_ON = auto()  # It must read up to the last stable offset, and check again.
    START_AGAIN = auto()


class ReadCheck:
    """Follows one reader of one partition, from its first record on.

    Args:
        state: The leader's state from before the read.
        start: The first offset of the read.

    Attributes:
        position: The reader's position at the latest check.
        has_seen_gaps: Whether any offset before `position` had no record.
    """

    def __init__(self, state: CompactionState, start: int) -> None:
        self.position = start
        self.has_seen_gaps = False
        self._leader_epoch = state.leader_epoch
        # The reader cannot have a record that a tombstone below this offset deletes, without having that tombstone.
        self._safe_horizon = max(start, state.compacted_offset, state.tombstone_horizon)

    def check(self, state: CompactionState, position: int, records: int) -> Verdict:
        """Judges the records that the reader has received since the previous check.

        Args:
            state: The leader's state, requested after the reader had reached `position`.
            position: The offset after those records.
            records: Their number.
        """
        has_gaps = records < position - self.position
        has_new_leader = state.leader_epoch != self._leader_epoch
        # The horizon of the previous leader is unknown.
        may_lack_tombstone = has_new_leader or state.tombstone_horizon > self._safe_horizon
        self.position = position
        self.has_seen_gaps |= has_gaps
        self._leader_epoch = state.leader_epoch
        self._safe_horizon = position if has_new_leader else max(position, self._safe_horizon)
        if has_gaps and may_lack_tombstone:
            return Verdict.START_AGAIN
        return Verdict.READ_ON if has_gaps and state.superseding_end > position else Verdict.COMPLETE


async def describe_compaction(
    metadata: ClusterMetadata, info: TopicInfo, partitions: list[int]
) -> dict[int, CompactionState]:
    """Asks the leaders for the state of some partitions."""

    def build_request(queries: list[PartitionQuery]) -> DescribeCompactionRequest:
        return DescribeCompactionRequest([CompactionQuery(query.topic_id, query.partition) for query in queries])

    queries = [PartitionQuery(info.name, partition, topic_id=info.topic_id) for partition in partitions]
    states = await query_leaders(metadata, DESCRIBE_COMPACTION, queries, build_request)
    return dict(zip(partitions, states, strict=True))
