"""Asks the leaders of a topic whether it has records, for a decision of the coordinator."""

from __future__ import annotations

import logging
from collections import defaultdict

from rayqueue.common.metadata.records import ReplicaActorRecord
from rayqueue.common.metadata.state import ClusterState, Topic
from rayqueue.common.protocol.api import MAX_SHORT_LIST
from rayqueue.common.protocol.replica import (
    EARLIEST_TIMESTAMP,
    LATEST_TIMESTAMP,
    LIST_OFFSETS,
    ListOffsetsRequest,
    OffsetQuery,
)
from rayqueue.errors import RayQueueError
from rayqueue.server.cluster.peers import PeerConnections

log = logging.getLogger(__name__)

TIMEOUT_S = 5.0


async def is_known_to_be_empty(state: ClusterState, topic: Topic, peers: PeerConnections) -> bool:
    """Returns whether every partition has a leader that reports no records."""
    queries: defaultdict[ReplicaActorRecord, list[OffsetQuery]] = defaultdict(list)
    for partition in topic.partitions:
        if (leader := state.leader_actor(partition)) is None:
            return False
        for timestamp in (EARLIEST_TIMESTAMP, LATEST_TIMESTAMP):
            queries[leader].append(OffsetQuery(topic.topic_id, partition.partition, timestamp, partition.leader_epoch))
    for leader, own in queries.items():
        results = []
        try:
            for start in range(0, len(own), MAX_SHORT_LIST):
                request = ListOffsetsRequest(own[start : start + MAX_SHORT_LIST])
                results += (await peers.call(leader, LIST_OFFSETS, request, TIMEOUT_S)).results
        except RayQueueError as error:
            log.info("Failed to ask broker %d for the offsets of topic %r: %s", leader.broker_id, topic.name, error)
            return False
        for first, end in zip(results[::2], results[1::2], strict=True):
            if first.error or end.error or first.offset < end.offset:
                return False
    return True
