"""Measures the space that the topics of a replica actor take, for the status. It does no I/O."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterable
from operator import attrgetter

from rayqueue.config.names import INTERNAL_TOPICS
from rayqueue.protocol.health import DiskUsage, TopicUsage
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.partition import Partition
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.retention import size_between

# The status adds up the reports of a broker's actors, so each lists more topics than the status names.
MAX_REPORTED_TOPICS = 10


def measure_disk_usage(context: ReplicaContext, partitions: Iterable[Partition]) -> DiskUsage:
    """Returns `ProcessReport.disk_usage`. Any thread may call this function."""
    stored_bytes = uploaded_bytes = 0
    by_topic: defaultdict[bytes, list[TopicUsage]] = defaultdict(list)
    for partition in partitions:
        if (log := partition.log) is None or not (plain := log.size_bytes):
            continue
        stored = log.stored_bytes
        remote = partition.remote
        uploaded = 0 if remote is None else stored * size_between(log, 0, remote.pointer.end_offset) // plain
        stored_bytes += stored
        uploaded_bytes += uploaded
        if partition.topic.name not in INTERNAL_TOPICS:
            topic_id = partition.key[0]
            stage = _holding_stage(context, partition, log)
            by_topic[topic_id].append(TopicUsage(topic_id, stored - uploaded, plain, 1, stage))
    largest = heapq.nlargest(MAX_REPORTED_TOPICS, map(TopicUsage.total, by_topic.values()), attrgetter("stored_bytes"))
    return DiskUsage(context.disk_space.known_reserve, stored_bytes, uploaded_bytes, tuple(largest))


def _holding_stage(context: ReplicaContext, partition: Partition, log: Log) -> str:
    topic_id, number = partition.key
    for hold in context.metadata.holds_on(topic_id):
        if 2 * size_between(log, hold.offset(number), log.end_offset) > log.size_bytes:
            return hold.name
    return ""
