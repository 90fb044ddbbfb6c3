"""Compares the resources of a stage's worker with those of the Ray cluster. The functions call Ray's head node."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import ray

from rayqueue.common.config.broker import NodeKind
from rayqueue.common.ray import private
from rayqueue.common.ray.ray_client import on_cluster

Resources = Mapping[str, float]


def needed_by(actor_options: Mapping[str, Any]) -> Resources:
    """Returns the resources that Ray reserves for an actor with these options."""
    amounts = {
        "CPU": actor_options.get("num_cpus"),
        "GPU": actor_options.get("num_gpus"),
        "memory": actor_options.get("memory"),
        **(actor_options.get("resources") or {}),
    }
    return {name: amount for name, amount in amounts.items() if amount}


@on_cluster
def supervisor_placement() -> dict[str, Any]:
    """Returns the actor options that prefer the most stable nodes, also when Ray restarts the actor.

    The workers end with their supervisor, and Ray's autoscaler cannot remove an idle GPU node on which it runs.
    """
    draining = private.draining_nodes()
    nodes: dict[NodeKind, list[str]] = {}
    for node in ray.nodes():
        if node["Alive"] and node["NodeID"] not in draining:
            nodes.setdefault(NodeKind.of(node["Labels"], "GPU" in node["Resources"]), []).append(node["NodeID"])
    choices = [{"label_selector": {"ray.io/node-id": f"in({','.join(nodes[kind])})"}} for kind in sorted(nodes)]
    choices.append({"label_selector": {}})
    return {**choices[0], "fallback_strategy": choices[1:]}


def to_text(resources: Resources) -> str:
    return ", ".join(f"{name}: {amount:g}" for name, amount in resources.items())


def fits_a_node(needed: Resources) -> bool:
    """Returns whether a node would have the resources if it were idle."""
    return not _lacking(needed, [node["Resources"] for node in ray.nodes() if node["Alive"]])


def in_use(needed: Resources) -> list[str]:
    """Returns the names of the resources that are too scarce on some node, or [] if one node has all of them free."""
    return _lacking(needed, private.available_resources_by_node() or [ray.available_resources()])


def _lacking(needed: Resources, nodes: Iterable[Resources]) -> list[str]:
    lacking: set[str] = set()
    for node in nodes:
        names = {name for name, amount in needed.items() if node.get(name, 0) < amount}
        if not names:
            return []
        lacking |= names
    return sorted(lacking)
