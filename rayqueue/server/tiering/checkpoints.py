"""Decides which offsets of its groups a tiered topic may publish. This module does no I/O.

A group commits an offset after, or together with, the results of the records before it. The results can be in any
tiered topic. If the store had the offset without them, a restored pipeline would skip those records.

A *checkpoint* therefore has the offsets of the groups, and the ends that all tiered partitions had a moment later. The
offsets are published when every partition has been uploaded that far. Until then the store keeps older offsets, which
can only repeat results.

Source: the checkpoints of Apache Flink, which also make a source's position durable only after the results before it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from msgspec.structs import replace

from rayqueue.format.tiered.manifests import GroupOffsets
from rayqueue.metadata.state import ClusterState
from rayqueue.protocol.groups import pipeline_mark

PartitionKey = tuple[bytes, int]
Groups = tuple[GroupOffsets, ...]

# The end of a partition whose leader has not responded. A later checkpoint lowers it.
UNKNOWN_END = math.inf


@dataclass
class Checkpoint:
    """The offsets of a topic's groups, and the uploads that must precede them.

    Attributes:
        groups: The offsets.
        ends: The end of each tiered partition that may not have been uploaded that far.
        taken_s: The time of the loop at which it was taken.
    """

    groups: Groups
    ends: dict[PartitionKey, float]
    taken_s: float

    def awaited_partition(self, state: ClusterState) -> PartitionKey | None:
        """Returns a partition whose upload is missing, or None if the offsets can be published."""
        while self.ends:
            (topic_id, number), end = next(reversed(self.ends.items()))
            if topic_id in state.remote_logs and state.topics_by_id[topic_id].remote_pointer(number).end_offset < end:
                return topic_id, number
            self.ends.popitem()
        return None

    def lower_to(self, later: Checkpoint) -> None:
        """Stops waiting for offsets that a partition no longer has, as after an unclean election."""
        self.ends = {key: min(end, later.ends[key]) for key, end in self.ends.items() if key in later.ends}


class OffsetPublication:
    """Chooses the offsets for the descriptors of one topic.

    Attributes:
        pending: The oldest checkpoint that waits for uploads. Newer ones do not replace it, because the uploads of a
            busy cluster would never catch up with them.
    """

    def __init__(self) -> None:
        self.pending: Checkpoint | None = None

    def choose(self, published: Groups, current: Checkpoint, state: ClusterState) -> Groups:
        """Returns the offsets that can replace the published ones."""
        if current.awaited_partition(state) is None:
            self.pending = None
            return current.groups
        if self.pending is not None:
            self.pending.lower_to(current)
            if self.pending.awaited_partition(state) is None:
                published = self.pending.groups
                self.pending = None
        chosen = without_progress(current.groups, published)
        if chosen == current.groups:
            self.pending = None
        elif self.pending is None:
            self.pending = current
        return chosen


def without_progress(current: Groups, safe: Groups) -> Groups:
    """Returns the current groups, but none of them is further than in `safe`.

    A new group has no offsets, so it is restored at the oldest record. A group that has moved back does so here too.
    """
    safe_by_id = {group.group_id: group for group in safe}
    chosen = []
    for group in current:
        earlier = safe_by_id.get(group.group_id, replace(group, offsets={}))
        offsets = {}
        metadata = {}
        for number in sorted(group.offsets.keys() & earlier.offsets.keys()):
            source = group if group.offsets[number] < earlier.offsets[number] else earlier
            offsets[number] = source.offsets[number]
            if number in source.metadata:
                metadata[number] = source.metadata[number]
        for number in group.metadata.keys() - offsets.keys():
            if mark := pipeline_mark(group.metadata[number]):  # It keeps the restored offset from expiring.
                metadata[number] = mark
        chosen.append(replace(group, offsets=offsets, metadata=metadata))
    return tuple(chosen)
