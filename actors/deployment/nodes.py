"""Inspects the nodes of the Ray cluster with one small task per node.

The tasks are nested functions, so Ray pickles them by value. A node that lacks rayqueue can therefore report that.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import rayqueue
from rayqueue.config.broker import BrokerConfig
from rayqueue.errors import BrokerNotAvailable, ClusterMismatch, ConfigError, StorageError

log = logging.getLogger(__name__)

PROBE_TIMEOUT_S = 60.0

LOOPBACK_HOSTS = frozenset({"127.0.0.1", "localhost", "::1"})
WILDCARD_HOSTS = frozenset({"0.0.0.0", "::"})


@dataclass(frozen=True)
class NodeReport:
    """The result of probing a node.

    Attributes:
        node_id: The id of the Ray node.
        address: Its IP address.
        version: Its version of rayqueue, or "" if it has none.
        package_path: The directory from which it imported rayqueue.
        import_error: The reason why the import failed.
        data_dir: The absolute path of the data directory on the node.
        cpus: The number of cores.
        workers_are_niced: Whether Ray gives its workers a low CPU priority.
        cluster_ids: The clusters that have data in the directory.
        brokers: The cluster id of each broker directory, by broker id.
        coordinators: The directory id of each coordinator directory, by coordinator id.
        token: The stored client token, or "".
        member_token: The stored member token, or "".
    """

    node_id: str
    address: str
    version: str = ""
    package_path: str = ""
    import_error: str = ""
    data_dir: str = ""
    cpus: int = 1
    workers_are_niced: bool = False
    cluster_ids: frozenset[str] = frozenset()
    brokers: dict[int, str] = field(default_factory=dict)
    coordinators: dict[int, str] = field(default_factory=dict)
    token: str = field(default="", repr=False)
    member_token: str = field(default="", repr=False)


def first_line(error: BaseException) -> str:
    """Returns the first line of an error message. Ray's messages often include a traceback."""
    return str(error).partition("\n")[0]


def alive_nodes() -> dict[str, str]:
    """Returns the address of each node that Ray considers alive, by node id."""
    return {node["NodeID"]: node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}


def package_path() -> str:
    """Returns the directory from which this process imported rayqueue."""
    return os.path.dirname(os.path.dirname(os.path.abspath(rayqueue.__file__)))


def runtime_env(python_path: str, variables: Mapping[str, str] | None = None) -> dict[str, Any] | None:
    """Returns a Ray runtime environment with the variables, in which `python_path` is searched first if it is set."""
    env_vars = dict(variables or {})
    if python_path:
        inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        env_vars["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([python_path, *inherited]))
    return {"env_vars": env_vars} if env_vars else None


def run_on_node(node_id: str, python_path: str, function: Callable[..., Any], *args: Any) -> Any:
    """Runs a function as a task on one node, and returns the reference to its result."""
    remote: Any = ray.remote(num_cpus=0, max_retries=0)(function)
    strategy = NodeAffinitySchedulingStrategy(node_id, soft=False)
    return remote.options(scheduling_strategy=strategy, runtime_env=runtime_env(python_path)).remote(*args)


def finished(tasks: dict[str, Any], timeout_s: float) -> list[str]:
    """Waits for tasks until all have finished or the time is up, and returns the keys of the finished ones."""
    if not tasks:
        return []
    done, _ = ray.wait(list(tasks.values()), num_returns=len(tasks), timeout=timeout_s)
    return [key for key, reference in tasks.items() if reference in done]


# Addresses


def is_loopback(listen_host: str | None, node_addresses: Collection[str]) -> bool:
    """Returns whether the cluster is only reachable from its own machine."""
    return len(set(node_addresses)) <= 1 if listen_host is None else listen_host in LOOPBACK_HOSTS


def node_options(node: NodeReport, config: BrokerConfig, loopback: bool) -> dict[str, Any]:
    """Returns the fields of `ActorOptions` that depend on the node."""
    own_host = "127.0.0.1" if loopback else node.address
    listen_host = config.listen_host or own_host
    return {
        "node_id": node.node_id,
        "data_dir": node.data_dir,
        "workers_are_niced": node.workers_are_niced,
        "listen_host": listen_host,
        "advertised_host": config.advertised_host or (own_host if listen_host in WILDCARD_HOSTS else listen_host),
    }


# Probing


def start_probe(node_id: str, data_dir: str, python_path: str) -> Any:
    """Starts probing a node, and returns the task for `probe_result`. `data_dir` may start with `~`."""

    def probe_node(data_dir: str) -> dict[str, Any]:
        import importlib
        import json
        import os
        import re
        from pathlib import Path

        root = Path(os.path.abspath(os.path.expanduser(data_dir)))
        result: dict[str, Any] = {"data_dir": str(root), "cpus": os.cpu_count() or 1, "workers_are_niced": os.nice(0) > 0}
        try:
            import rayqueue

            result["version"] = rayqueue.__version__
            result["package_path"] = os.path.dirname(os.path.dirname(os.path.abspath(rayqueue.__file__)))
            for module in ("coordinator", "group_coordinator", "partition_replica", "deployment.ray_actors"):
                importlib.import_module(f"rayqueue.actors.{module}")
            from rayqueue.actors.data_files import CLIENT_TOKEN_FILE, MEMBER_TOKEN_FILE, read_token
        except Exception as error:
            return {**result, "import_error": f"{type(error).__name__}: {error}"}
        try:
            entries = os.listdir(root)
        except FileNotFoundError:
            return result
        if "identity.json" in entries:
            raise ValueError(f"It belongs to a single broker or coordinator. The cluster's directory is {root.parent}.")
        brokers, coordinators, cluster_ids = {}, {}, set()
        for entry in entries:
            path = root / entry / "identity.json"
            if (match := re.fullmatch(r"(coordinator-)?([0-9]+)", entry)) and path.exists():
                identity = json.loads(path.read_bytes())
                cluster_ids.add(identity["cluster_id"])
                if match[1]:
                    coordinators[int(match[2])] = identity["directory_id"]
                else:
                    brokers[int(match[2])] = identity["cluster_id"]
        return {
            **result,
            "cluster_ids": frozenset(cluster_ids - {""}),
            "brokers": brokers,
            "coordinators": coordinators,
            "token": read_token(root / CLIENT_TOKEN_FILE),
            "member_token": read_token(root / MEMBER_TOKEN_FILE),
        }

    return run_on_node(node_id, python_path, probe_node, data_dir)


def probe_result(task: Any, node_id: str, address: str, data_dir: str) -> NodeReport:
    """Waits for a probe.

    Raises:
        BrokerNotAvailable: The node did not respond.
        StorageError: The data directory cannot be used on the node.
    """
    node = f"node {address} ({node_id[:8]})"
    try:
        return NodeReport(node_id, address, **ray.get(task, timeout=PROBE_TIMEOUT_S))
    except ray.exceptions.RayTaskError as error:
        raise StorageError(f"Cannot use the data directory {data_dir} on {node}: {error.cause}") from error
    except ray.exceptions.RayError as error:
        raise BrokerNotAvailable(f"No response from {node}: {first_line(error)}") from error


def probe_all(data_dir: str) -> tuple[list[NodeReport], str]:
    """Probes all nodes.

    Returns:
        The reports, and the `python_path` for the actors. It is set if the workers on this machine would not import
        the same copy of rayqueue as this process.
    """
    nodes = alive_nodes()

    def probe(python_path: str) -> list[NodeReport]:
        tasks = {node_id: start_probe(node_id, data_dir, python_path) for node_id in nodes}
        return [probe_result(task, node_id, nodes[node_id], data_dir) for node_id, task in tasks.items()]

    reports, own_address = probe(""), ray.util.get_node_ip_address()
    if all(report.package_path == package_path() for report in reports if report.address == own_address):
        return reports, ""
    return probe(package_path()), package_path()


def check_version(report: NodeReport) -> None:
    """Raises `ConfigError` unless the node can run this version of rayqueue."""
    version = rayqueue.__version__
    if report.version != version or report.import_error:
        finding = f"has rayqueue {report.version}" if report.version else "cannot import rayqueue"
        detail = f" ({report.import_error})" if report.import_error else ""
        raise ConfigError(
            f"Node {report.address} ({report.node_id[:8]}) {finding}{detail}. Install rayqueue=={version} on that node."
        )


# Existing data


def find_existing_cluster(reports: list[NodeReport], python_path: str) -> tuple[str, dict[int, NodeReport]]:
    """Returns the id of the cluster on the nodes' disks, or "", and the node for each of its coordinators.

    Raises:
        ClusterMismatch: The directories belong to several clusters.
        StorageError: There is broker data but no metadata, or the metadata cannot be read.
    """
    cluster_ids = {cluster_id for report in reports for cluster_id in report.cluster_ids}
    if len(cluster_ids) > 1:
        places = "; ".join(
            f"{report.address} {report.data_dir}: {', '.join(sorted(report.cluster_ids))}"
            for report in reports
            if report.cluster_ids
        )
        raise ClusterMismatch(f"The data directories belong to several clusters ({places}). Use another directory.")
    cluster_id = next(iter(cluster_ids), "")
    nodes: dict[int, NodeReport] = {}
    for report in reports:
        for coordinator_id, directory_id in report.coordinators.items():
            # Nodes that share a file system report the same directory.
            first = nodes.setdefault(coordinator_id, report)
            if first.coordinators[coordinator_id] != directory_id or first.data_dir != report.data_dir:
                return cluster_id, _resolve_duplicate_coordinators(reports, python_path)
    if cluster_id and not nodes:
        places = ", ".join(f"{report.address} {report.data_dir}" for report in reports if report.brokers)
        raise StorageError(
            f"Found broker data of cluster {cluster_id} in {places}, but none of the {len(reports)} nodes has its "
            "metadata (coordinator-*/). Start the nodes that have the metadata, or use another data directory."
        )
    return cluster_id, nodes


def _resolve_duplicate_coordinators(reports: list[NodeReport], python_path: str) -> dict[int, NodeReport]:
    # The import is deferred because every actor imports this module, and only coordinators need the Raft log.
    from rayqueue.actors.coordinator_directory import choose_replicas, inspect_replica

    tasks = [
        (run_on_node(report.node_id, python_path, inspect_replica, report.data_dir, coordinator_id), report)
        for report in reports
        for coordinator_id in sorted(report.coordinators)
    ]
    replicas = []
    for task, report in tasks:
        try:
            replicas.append((ray.get(task, timeout=PROBE_TIMEOUT_S), report))
        except ray.exceptions.RayError as error:
            place = f"{report.data_dir} on node {report.address} ({report.node_id[:8]})"
            raise StorageError(f"Cannot read the metadata in {place}: {first_line(error)}") from error
    chosen = choose_replicas(replica for replica, _ in replicas)
    nodes = {}
    for replica, report in replicas:
        coordinator_id = replica.voter.coordinator_id
        if chosen[coordinator_id] is replica:
            nodes[coordinator_id] = report
        else:
            log.warning(
                "Ignored coordinator-%d in %s on node %s, which is no longer a member of the cluster",
                coordinator_id,
                report.data_dir,
                report.address,
            )
    return nodes


# Waiting for processes


def wait_for_actor_exits(processes: Collection[tuple[str, int]], timeout_s: float) -> list[int]:
    """Waits for the processes of killed actors, given by node id and pid. Returns the pids that did not exit."""

    def wait_on_node(python_path: str, pids: list[int], timeout_s: float) -> list[int]:
        import importlib.util
        import sys

        if importlib.util.find_spec("rayqueue") is None:
            sys.path.append(python_path)
        from rayqueue.actors.process import wait_for_ray_workers

        return wait_for_ray_workers(pids, timeout_s)

    tasks = []
    for node_id in alive_nodes():
        if pids := [pid for node, pid in processes if node == node_id]:
            tasks.append(run_on_node(node_id, "", wait_on_node, package_path(), pids, timeout_s))
    remaining: list[int] = []
    for task in tasks:
        try:
            remaining += ray.get(task, timeout=2 * timeout_s + PROBE_TIMEOUT_S)
        except ray.exceptions.RayError as error:
            log.warning("Failed to check whether all processes have exited: %s", error)
    return remaining
