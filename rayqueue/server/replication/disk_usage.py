"""Measures the space that the topics of a replica actor take, for the status. It does no I/O."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterable
from operator import attrgetter

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.protocol.health import DiskUsage, TopicUsage
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.partition import Partition
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.retention import size_between

# The status adds up the reports of a broker's actors, so each lists more topics than the status names.
MAX_REPORTED_TOPICS = 10


def measure_disk_usage(context: ReplicaContext, partitions: Iterable[Partition]) -> DiskUsage:
    """Returns `ProcessReport.disk_usage`. Any thread may call this function."""
    kept_bytes = freeable_bytes = 0
    by_topic: defaultdict[bytes, list[TopicUsage]] = defaultdict(list)
    for partition in partitions:
        if (log := partition.log) is None or not (plain := log.size_bytes):
            continue
        topic_id, number = partition.key
        holds = context.metadata.holds_on(topic_id)
        held = {hold.name: size_between(log, hold.offset(number), log.end_offset) for hold in holds}
        kept_plain = min(plain, _kept_plain_bytes(partition, log, max(held.values(), default=0)))
        stored = log.stored_bytes
        kept = stored * kept_plain // plain
        kept_bytes += kept
        freeable_bytes += stored - kept
        if kept and partition.topic.name not in INTERNAL_TOPICS:
            stage = next((name for name, size in held.items() if 2 * size > kept_plain), "")
            by_topic[topic_id].append(TopicUsage(topic_id, kept, kept_plain, stage))
    largest = heapq.nlargest(MAX_REPORTED_TOPICS, map(TopicUsage.total, by_topic.values()), attrgetter("kept_bytes"))
    return DiskUsage(context.disk_space.known_reserve, kept_bytes, freeable_bytes, tuple(largest))


def _kept_plain_bytes(partition: Partition, log: Log, held_bytes: int) -> int:
    """Estimates the plain bytes of a log that stay when its disk is almost full."""
    if (remote := partition.remote) is not None:
        return size_between(log, max(log.start_offset, remote.pointer.end_offset), log.end_offset)
    size = size_between(log, log.start_offset, log.end_offset)
    limit = partition.config.total_retention.bytes
    return size if limit < 0 else min(size, max(limit, held_bytes))
