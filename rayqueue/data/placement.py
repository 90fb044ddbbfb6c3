"""Which node reads which part of a range, pure: one that has a replica, and each about as much as the others."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from rayqueue.data.splitting import Measured
from rayqueue.protocol.controller import BrokerInfo, PartitionInfo

ANYWHERE = ""


def replica_nodes(
    partitions: Sequence[PartitionInfo], brokers: Sequence[BrokerInfo], alive: Collection[str]
) -> dict[int, list[str]]:
    """By partition, the nodes where a replica in sync lies.

    Args:
        alive: ids of the nodes of the Ray where tasks run. A broker of another Ray is on none of them.
    """
    node_of = {broker.broker_id: broker.node_id for broker in brokers if broker.node_id in alive}
    return {one.partition: sorted({node_of[i] for i in one.isr if i in node_of}) for one in partitions}


def place(
    measured: Sequence[Measured], homes: Mapping[int, Sequence[str]], alive: Collection[str]
) -> dict[str, list[Measured]]:
    """What is read on each node; ANYWHERE where it does not matter, or cannot be helped.

    Args:
        measured: the range. homes: by partition, the nodes that have it. alive: all nodes.
    """
    if all(len(homes[one.partition]) in (0, len(alive)) for one in measured):
        return {ANYWHERE: list(measured)}
    load = dict.fromkeys(alive, 0)
    found: dict[str, list[Measured]] = {}
    for one in measured:
        nodes = homes[one.partition]
        for piece in one.cut(max(1, len(nodes))):
            node = min(nodes, key=lambda node: load[node], default=ANYWHERE)
            found.setdefault(node, []).append(piece)
            if node != ANYWHERE:
                load[node] += int(piece.sizes[-1])
    return found
