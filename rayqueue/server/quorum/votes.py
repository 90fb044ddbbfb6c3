"""Compares the voters of the metadata quorum with the places that the planner has chosen for them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from rayqueue.common.metadata.state import ClusterState
from rayqueue.server.cluster.options import PlacementReport


def stacked_votes(state: ClusterState, voters: list[int], placement: PlacementReport) -> Iterator[str]:
    """Describes each node that has several votes while a suitable node has none."""
    votes = Counter(state.coordinators[number].node_id for number in voters if number in state.coordinators)
    free = placement.voter_nodes - votes.keys()
    for node_id, count in sorted(votes.items()):
        if count > 1 and free:
            yield f"{count} voters share node {node_id[:8]}, although node {min(free)[:8]} has none"


def leaving_votes(voters: list[int], placement: PlacementReport) -> Iterator[str]:
    """Describes each voter that the planner is replacing, or whose node is down."""
    for number in voters:
        if placement.is_complete and number not in placement.coordinators:
            yield f"coordinator {number} is leaving the quorum or has lost its node"
