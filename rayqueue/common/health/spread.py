"""Finds the replicas that share a node although a rebalance would separate them."""

from __future__ import annotations

from collections import Counter

from rayqueue.common.protocol.controller import MetadataResponse


def stacked_partitions(metadata: MetadataResponse) -> list[tuple[str, int]]:
    """Returns the partitions with several replicas on one node and none on the node of another broker.

    A partition that is moving, or that has a broker out of service, is left out. A rebalance would not move it.
    """
    in_service = [broker for broker in metadata.brokers if broker.alive and broker.drain is None]
    nodes = {broker.broker_id: broker.node_id for broker in in_service}
    zones = {broker.node_id: broker.zone for broker in in_service}
    if len(zones) in (1, len(nodes)):
        return []
    stacked = []
    for topic in metadata.topics:
        for partition in topic.partitions:
            if partition.adding or partition.removing or not nodes.keys() >= set(partition.replicas):
                continue
            if _can_spread([nodes[number] for number in partition.replicas], zones):
                stacked.append((topic.name, partition.partition))
    return stacked


def _can_spread(used: list[str], zones: dict[str, str]) -> bool:
    """Returns whether a replica can leave a shared node for an unused one without a worse spread over the zones."""
    for node_id in used:
        if used.count(node_id) > 1:
            others = Counter(zones[one] for one in used)
            others[zones[node_id]] -= 1
            if any(others[zones[free]] <= others[zones[node_id]] for free in zones.keys() - used):
                return True
    return False
