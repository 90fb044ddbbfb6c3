"""Decides how much a source or a stage may write to its targets. It does no I/O.

Two things limit a writer:

* A topic with a size limit is a bounded buffer. A partition is full when the backlog of a stage that holds it reaches
  the limit. It is never full while that stage has nothing to read, because only a further write could change that.
* A source leaves enough of each disk for the results that the later stages will write for their backlogs. The estimate
  is that each of them writes as many bytes to each target as it reads. A stage ignores the disks, because it reduces
  a backlog.

The writer does not know which partitions its next records go to, so it gets the room of the fullest one.
"""

# Decision: A worker asks for a number of bytes and records, and starts no work beyond that. The coordinator reads the
#   readers' committed offsets, and asks the replicas for the sizes and the free space.
# Reason: A leader that rejected the writes would do so inside a transaction, which blocks the very reader that must
#   make room. The worker itself may lack the permission to read other groups.
# Cost: One full partition pauses the writer for all of its targets. The space for the results of later stages is an
#   estimate, which is too low for a stage that writes much more than it reads to a topic without a size limit.

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from rayqueue.common.metadata.records import PartitionRecord, RetentionHoldRecord
from rayqueue.common.metadata.state import ClusterState, Topic
from rayqueue.common.protocol.backlog import UNLIMITED, BacklogResult, HeldExcess, Room, RoomWait

# A source gets this fraction of a disk's room at once, because other sources and brokers can use the same disk.
DISK_SHARE = 0.25


class Backlog(NamedTuple):
    """What one stage has not committed in one partition."""

    hold: RetentionHoldRecord
    partition: PartitionRecord
    measured: BacklogResult


def downstream_topics(state: ClusterState, names: Iterable[str]) -> dict[str, Topic]:
    """Returns some topics, and all topics that their records reach through stages with holds, by name."""
    found: dict[str, Topic] = {}
    remaining = list(names)
    while remaining:
        name = remaining.pop()
        if name not in found and name in state.topics:
            found[name] = state.topics[name]
            for hold in state.holds_on(found[name].topic_id):
                remaining += hold.targets
    return found


def limiting_holds(state: ClusterState, source: str | None, targets: Iterable[Topic]) -> list[RetentionHoldRecord]:
    """Returns the holds that make the targets of a writer bounded buffers. `source` is the topic that it reads."""
    holds = []
    for target in targets:
        if state.topic_config(target).total_retention.has_size_limit:
            for hold in state.holds_on(target.topic_id):
                # The stages of a cycle would deadlock if all of their topics were full.
                if source not in downstream_topics(state, hold.targets):
                    holds.append(hold)
    return holds


def room_in_partition(state: ClusterState, backlog: Backlog) -> Room | RoomWait:
    """Returns what the backlog of one stage leaves of a partition's size limits."""
    hold, _, measured = backlog
    topic = state.topics_by_id[hold.topic_id]
    limits = state.topic_config(topic).total_retention
    reached = limits.exceeded(measured.size, measured.records, age_ms=0)
    if reached and measured.is_readable:
        return RoomWait(topic.name, reached, group_id=hold.group_id, name=hold.name)
    size = limits.bytes - measured.size if limits.bytes >= 0 else UNLIMITED
    records = limits.records - measured.records if limits.records >= 0 else UNLIMITED
    return Room(size, records)


def room_on_disks(
    state: ClusterState, target: Topic, backlogs: Sequence[Backlog], spare_bytes: Mapping[int, int]
) -> Room | RoomWait:
    """Returns what a source may add to the disks.

    Args:
        state: The metadata.
        target: The topic that the source writes.
        backlogs: Those of all stages that follow it.
        spare_bytes: The `DiskSpace.spare_bytes` of the brokers with the target's replicas, by broker id.
    """
    topics = downstream_topics(state, [target.name])
    room = dict(spare_bytes)
    holds = {backlog.hold.group_id: backlog.hold for backlog in backlogs}
    copies = {group_id: _count_local(state, hold.targets) for group_id, hold in holds.items()}
    for hold, partition, measured in backlogs:
        if measured.is_readable:
            for broker_id in room.keys() & partition.replicas:
                room[broker_id] -= copies[hold.group_id] * measured.size
    broker_id = min(room, key=room.__getitem__)
    if room[broker_id] > 0:
        return Room(size=int(DISK_SHARE * room[broker_id] / len(topics)))

    unlimited = tuple(sorted(name for name, topic in topics.items() if _grows_without_limit(state, topic)))
    readable = [backlog for backlog in backlogs if backlog.measured.is_readable]
    if not readable:
        return RoomWait(target.name, broker_id=broker_id, unlimited_topics=unlimited)
    slowest = max(readable, key=lambda backlog: backlog.measured.size).hold
    return RoomWait(target.name, "", broker_id, slowest.group_id, slowest.name, unlimited)


def _count_local(state: ClusterState, targets: Iterable[str]) -> int:
    """Counts the topics that keep the results of a stage on the disks. A tiered topic makes room by uploading."""
    return sum(topic.topic_id not in state.remote_logs for topic in downstream_topics(state, targets).values())


def _grows_without_limit(state: ClusterState, topic: Topic) -> bool:
    config = state.topic_config(topic)
    return config.deleted and not config.total_retention.has_size_limit and not config.remote_storage_enable


def share_of_worker(rooms: Iterable[Room | RoomWait], workers: int) -> Room | RoomWait:
    """Returns the first wait, or else one worker's share of the smallest room. That share allows at least one batch."""
    size = records = UNLIMITED
    for room in rooms:
        if isinstance(room, RoomWait):
            return room
        size = min(size, room.size)
        records = min(records, room.records)
    return Room(max(1, size // workers), max(1, records // workers))


def held_excess(backlogs: Sequence[Backlog], spare_bytes: Mapping[int, int]) -> HeldExcess | None:
    """Sums up one stage's backlogs. `spare_bytes` has what each broker with those records can still hold."""
    if any(backlog.measured.error for backlog in backlogs):
        return None
    total = sum(backlog.measured.excess_size for backlog in backlogs)
    for broker_id, spare in sorted(spare_bytes.items()):
        local = [backlog.measured for backlog in backlogs if broker_id in backlog.partition.replicas]
        if sum(measured.excess_size * measured.disk_share for measured in local) > max(0, spare):
            return HeldExcess(total, broker_id)
    return HeldExcess(total)
