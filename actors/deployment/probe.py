"""Checks for `rayqueue doctor` whether Ray is running and whether each node can import rayqueue."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import ray

from rayqueue.actors.deployment import ray_session
from rayqueue.actors.deployment.nodes import finished, package_path, run_on_node

# Ray needs several seconds to start the first worker process on a node.
PROBE_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class NodeProbe:
    """The result for one live Ray node.

    Attributes:
        node: The node's host name and address.
        responded: Whether a worker on the node ran the check.
        version: The node's rayqueue version, or `None` if the import failed or no worker responded.
        python: The node's Python version, or `""`.
        problem: The reason why `version` is `None`.
    """

    node: str
    responded: bool
    version: str | None
    python: str
    problem: str


@dataclass(frozen=True)
class RayProbe:
    """The result for the Ray cluster.

    Attributes:
        version: The Ray version of this process.
        problem: The reason why Ray cannot be reached, or `""`.
        lost: The number of dead nodes.
        nodes: The live nodes.
    """

    version: str
    problem: str = ""
    lost: int = 0
    nodes: list[NodeProbe] = field(default_factory=list)


def probe_ray() -> RayProbe:
    """Connects to a running Ray cluster and checks all of its nodes concurrently. It does not start Ray."""
    try:
        ray_session.attach()
        nodes = ray.nodes()
    except Exception as error:  # Any failure is a result to report.
        first_line = next(iter(str(error).splitlines()), "")
        return RayProbe(ray.__version__, first_line or type(error).__name__)
    alive = [node for node in nodes if node["Alive"]]
    # The workers get the same import path as the actors that `rayqueue.start` creates.
    tasks = {node["NodeID"]: run_on_node(node["NodeID"], package_path(), _import_check()) for node in alive}
    finished(tasks, PROBE_TIMEOUT_S)
    results = [_node_result(node, tasks[node["NodeID"]]) for node in alive]
    return RayProbe(ray.__version__, lost=len(nodes) - len(alive), nodes=results)


def _node_result(node: dict[str, Any], task: Any) -> NodeProbe:
    name = f"{node['NodeManagerHostname']} ({node['NodeManagerAddress']})"
    try:
        version, python, problem = ray.get(task, timeout=0)
    except Exception as error:  # Any failure is a result to report.
        return NodeProbe(name, False, None, "", type(error).__name__)
    return NodeProbe(name, True, version, python, problem)


def _import_check() -> Callable[[], tuple[str | None, str, str]]:
    # Ray pickles a nested function by value, so it also runs on a node that lacks rayqueue.
    def check() -> tuple[str | None, str, str]:
        import platform

        try:
            import rayqueue.actors.coordinator
            import rayqueue.actors.deployment.ray_actors
            import rayqueue.actors.group_coordinator
            import rayqueue.actors.partition_replica
        except Exception as error:  # Any failure is a result to report.
            return None, platform.python_version(), f"{type(error).__name__}: {error}"
        return rayqueue.__version__, platform.python_version(), ""

    return check
