"""Reports of nodes with the directories of a cluster."""

from __future__ import annotations

from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.common.metadata.voter import Voter

SELECTOR = {"rayqueue": "broker"}
VOTERS = tuple(Voter(number, f"metadata-{number}") for number in range(3))


def node(name: str, *members: int) -> NodeReport:
    """Returns a node with the directories of these brokers and coordinators. Only the head lacks the label."""
    return NodeReport(
        name,
        labels={} if name == "head" else SELECTOR,
        is_head=name == "head",
        is_usable=True,
        brokers={number: f"broker-{number}" for number in members},
        coordinators=dict(voter for voter in VOTERS if voter.coordinator_id in members),
        cluster_ids=frozenset(["id"] if members else []),
    )


EMPTY_NODES = node("x"), node("y"), node("z")
