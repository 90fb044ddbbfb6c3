"""Inspects the nodes of the Ray cluster with one small task per node.

The tasks are nested functions, so Ray pickles them by value. A node that lacks rayqueue can therefore report that.
"""

from __future__ import annotations

import dataclasses
import logging
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import rayqueue
from rayqueue._internal.error_text import first_line
from rayqueue.config.broker import BrokerConfig
from rayqueue.config.listeners import WILDCARD_HOSTS, value_for_node
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterMismatch,
    ConfigError,
    RayQueueError,
    StorageError,
    UnsupportedVersion,
)
from rayqueue.ray_api import private
from rayqueue.ray_api.ray_client import HEAD_RESOURCE
from rayqueue.server.controller.placement import default_pool_size
from rayqueue.server.controller.planner import RayNode, eligible_nodes, least_loaded
from rayqueue.server.options import BrokerOptions, CoordinatorOptions, MetadataReplica, external_options

log = logging.getLogger("rayqueue.cluster")

PROBE_TIMEOUT_S = 60.0
RUNTIME_ENV_TIMEOUT_S = 600.0

ACCELERATOR_LABEL = "ray.io/accelerator-type"
# The packages that the servers import, apart from Ray.
SERVER_PACKAGES = ("rayqueue", "google_crc32c", "msgspec", "numpy", "pyarrow")


@dataclass(frozen=True)
class NodeReport(RayNode):
    """A node, and the result of probing it. A node that has not been probed is not usable and has no error.

    Attributes:
        error: The reason why the node is not usable.
        package_path: The directory from which it imported rayqueue.
        data_dir: The absolute path of the data directory on the node.
        cpus: The number of cores of its machine.
        ray_cpus: Its CPU resource in Ray.
        usable_cpus: The number of CPUs that its affinity, its cgroup and its CPU resource in Ray allow it to use.
        workers_are_niced: Whether Ray gives its workers a low CPU priority.
        cluster_ids: The clusters that have data in the directory.
        token: The stored client token, or "".
        member_token: The stored member token, or "".
        missing_dependencies: The problem of each feature whose extra the node lacks.
    """

    error: RayQueueError | None = None
    package_path: str = ""
    data_dir: str = ""
    cpus: int = 1
    ray_cpus: float = 0.0
    usable_cpus: int = 1
    workers_are_niced: bool = False
    cluster_ids: frozenset[str] = frozenset()
    token: str = field(default="", repr=False)
    member_token: str = field(default="", repr=False)
    missing_dependencies: Mapping[str, str] = field(default_factory=dict, repr=False)


def list_nodes() -> list[NodeReport]:
    """Returns the nodes that Ray considers alive, without probing them."""
    draining = private.draining_node_ids()
    return [
        NodeReport(
            node_id=node["NodeID"],
            address=node["NodeManagerAddress"],
            labels=node["Labels"],
            is_head=HEAD_RESOURCE in node["Resources"],
            has_gpu=bool(node["Resources"].get("GPU") or node["Labels"].get(ACCELERATOR_LABEL)),
            is_draining=node["NodeID"] in draining,
            ray_cpus=node["Resources"].get("CPU", 0.0),
        )
        for node in ray.nodes()
        if node["Alive"]
    ]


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


def node_options(node: NodeReport, config: BrokerConfig, loopback: bool) -> dict[str, Any]:
    """Returns the fields of `ActorOptions` that depend on the node."""
    own_host = "127.0.0.1" if loopback else node.address
    listen_host = config.listen_host or own_host
    advertised_host = value_for_node(config.internal_advertised_host, node.address, node.labels)
    return {
        "node_id": node.node_id,
        "data_dir": node.data_dir,
        "workers_are_niced": node.workers_are_niced,
        "listen_host": listen_host,
        "advertised_host": advertised_host or (own_host if listen_host in WILDCARD_HOSTS else listen_host),
        "external": external_options(config, node.address, node.labels),
    }


def broker_options(
    coordinator: CoordinatorOptions, broker_id: int, node: NodeReport, brokers_on_node: int, previous_pool_size: int = 0
) -> BrokerOptions:
    """Returns the options of a broker, without the cluster id and the addresses of the coordinators."""
    config = coordinator.config
    default_size = default_pool_size(node.usable_cpus, node.cpus, brokers_on_node, previous_pool_size)
    return BrokerOptions(
        name=coordinator.name,
        config=config,
        token=coordinator.token,
        member_token=coordinator.member_token,
        log_level=coordinator.log_level,
        python_path=coordinator.python_path,
        preferred_port=coordinator.preferred_port,
        broker_id=broker_id,
        zone=node.zone,
        coordinators=(),
        pool_size=config.num_replica_actors or default_size,
        standbys=config.num_standby_replica_actors,
        **node_options(node, config, coordinator.loopback),
    )


# Probing


def start_probe(node: NodeReport, data_dir: str, python_path: str) -> Any:
    """Starts probing a node, and returns the task for `probe_result`. `data_dir` may start with `~`."""

    def probe_node(data_dir: str, ray_cpus: float) -> dict[str, Any]:
        import importlib
        import json
        import os
        import re
        from pathlib import Path

        root = Path(os.path.abspath(os.path.expanduser(data_dir)))
        try:
            entries = os.listdir(root)
        except FileNotFoundError:
            entries = []
        if "identity.json" in entries:
            raise ValueError(f"It belongs to a single broker or coordinator. The cluster's directory is {root.parent}.")
        brokers: dict[int, str] = {}
        coordinators: dict[int, str] = {}
        cluster_ids = set()
        for entry in entries:
            path = root / entry / "identity.json"
            if (match := re.fullmatch(r"(coordinator-)?([0-9]+)", entry)) and path.exists():
                identity = json.loads(path.read_bytes())
                cluster_ids.add(identity["cluster_id"])
                (coordinators if match[1] else brokers)[int(match[2])] = identity["directory_id"]
        result: dict[str, Any] = {
            "data_dir": str(root),
            "cpus": os.cpu_count() or 1,
            "workers_are_niced": os.nice(0) > 0,
            "cluster_ids": frozenset(cluster_ids - {""}),
            "brokers": brokers,
            "coordinators": coordinators,
        }
        try:
            import rayqueue

            result["version"] = rayqueue.__version__
            result["package_path"] = os.path.dirname(os.path.dirname(os.path.abspath(rayqueue.__file__)))
            for package in SERVER_PACKAGES:
                importlib.import_module(package)
            from rayqueue._internal.dependencies import find_problems_of_node
            from rayqueue.actors.cpus import usable_cpus
            from rayqueue.errors import UnsupportedVersion
            from rayqueue.server.data_files import CLIENT_TOKEN_FILE, MEMBER_TOKEN_FILE, check_data_dir, read_token
        except Exception as error:
            return {**result, "import_error": f"{type(error).__name__}: {error}"}
        result["usable_cpus"] = usable_cpus(ray_cpus)
        result["missing_dependencies"] = find_problems_of_node()
        try:
            check_data_dir(root)
        except UnsupportedVersion as error:
            return {**result, "unsupported": str(error)}
        tokens = {"token": read_token(root / CLIENT_TOKEN_FILE), "member_token": read_token(root / MEMBER_TOKEN_FILE)}
        return {**result, **tokens}

    return run_on_node(node.node_id, python_path, probe_node, data_dir, node.ray_cpus)


def probe_result(task: Any, node: NodeReport, data_dir: str) -> NodeReport:
    """Returns the result of a probe without waiting for it.

    The report's error is `BrokerNotAvailable` if the node has not responded, `StorageError` if the data directory
    cannot be used there, `UnsupportedVersion` if that directory is too old or too new, and `ConfigError` if the node
    cannot run this release.
    """
    try:
        result = ray.get(task, timeout=0)
    except ray.exceptions.RayTaskError as error:
        problem = f"Cannot use the data directory {data_dir} on node {node}: {error.cause}"
        return dataclasses.replace(node, error=StorageError(problem))
    except ray.exceptions.RuntimeEnvSetupError as error:
        return dataclasses.replace(node, error=ConfigError(f"Node {node} cannot set up the runtime_env. {error}"))
    except ray.exceptions.RayError as error:
        return dataclasses.replace(node, error=BrokerNotAvailable(f"No response from node {node}: {first_line(error)}"))
    version = result.pop("version", "")
    import_error = result.pop("import_error", "")
    unsupported = result.pop("unsupported", "")
    if version == rayqueue.__version__ and unsupported:
        return dataclasses.replace(node, error=UnsupportedVersion(f"On node {node}: {unsupported}"), **result)
    if version == rayqueue.__version__ and not import_error:
        return dataclasses.replace(node, is_usable=True, **result)
    finding = f"has rayqueue {version}"  # Another release may lack a module that the probe imports.
    if version in ("", rayqueue.__version__):
        finding = f"cannot import rayqueue ({import_error})"
    advice = f"Install rayqueue=={rayqueue.__version__} on that node, or add it to the job's runtime_env."
    return dataclasses.replace(node, error=ConfigError(f"Node {node} {finding}. {advice}"), **result)


def probe_all(data_dir: str) -> tuple[list[NodeReport], str]:
    """Probes all nodes that are not draining. Nodes that die in the meantime are omitted.

    Returns:
        The reports, and the `python_path` for the actors. It is set if the workers on this machine would not import
        the same copy of rayqueue as this process.
    """

    def probe(python_path: str) -> list[NodeReport]:
        nodes = [node for node in list_nodes() if not node.is_draining]
        tasks = {node.node_id: start_probe(node, data_dir, python_path) for node in nodes}
        # A node may first have to install the packages of the runtime environment.
        finished(tasks, RUNTIME_ENV_TIMEOUT_S if ray.get_runtime_context().runtime_env else PROBE_TIMEOUT_S)
        alive = {node.node_id for node in list_nodes()}
        return [probe_result(tasks[node.node_id], node, data_dir) for node in nodes if node.node_id in alive]

    reports = probe("")
    own_address = ray.util.get_node_ip_address()
    paths = {report.package_path for report in reports if report.address == own_address and report.data_dir}
    if all(path == package_path() or is_in_runtime_env_cache(path) for path in paths):
        return reports, ""
    return probe(package_path()), package_path()


def is_in_runtime_env_cache(path: str) -> bool:
    """Returns whether a path is inside a `working_dir` or another runtime environment, which Ray deletes after use."""
    parts = Path(path).resolve().parts
    return bool(path) and any(a.startswith("session_") and b == "runtime_resources" for a, b in pairwise(parts))


# Existing data


def find_cluster_id(reports: list[NodeReport]) -> str:
    """Returns the id of the cluster on the nodes' disks, or "" if there is none.

    Raises:
        ClusterMismatch: The directories belong to several clusters.
        StorageError: There is broker data but no metadata.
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
    if cluster_id and not any(report.coordinators for report in reports):
        places = ", ".join(f"{report.address} {report.data_dir}" for report in reports if report.brokers)
        raise StorageError(
            f"Found broker data of cluster {cluster_id} in {places}, but none of the {len(reports)} nodes has its "
            "metadata (coordinator-*/). Start the nodes that have the metadata, or use another data directory."
        )
    return cluster_id


def find_metadata(reports: list[NodeReport], python_path: str) -> list[tuple[MetadataReplica, NodeReport]]:
    """Returns the current replicas of the metadata log with their nodes. The most advanced one comes first.

    Raises:
        StorageError: A node failed to read its replica.
    """
    # The import is deferred because every actor imports this module, and only coordinators need the Raft log.
    from rayqueue.actors.coordinator_directory import current_replicas, inspect_replica

    holders: dict[tuple[int, str], list[NodeReport]] = {}
    for report in reports:
        for directory in report.coordinators.items():
            holders.setdefault(directory, []).append(report)
    nodes: list[NodeReport] = []
    for _, choices in sorted(holders.items()):  # Nodes that share a file system report the same directory.
        nodes.append(least_loaded(eligible_nodes(choices, {}), nodes))
    tasks = [
        run_on_node(node.node_id, python_path, inspect_replica, node.data_dir, coordinator_id)
        for (coordinator_id, _), node in zip(sorted(holders), nodes, strict=True)
    ]
    found = {}
    for task, node in zip(tasks, nodes, strict=True):
        try:
            found[ray.get(task, timeout=PROBE_TIMEOUT_S)] = node
        except ray.exceptions.RayError as error:
            problem = f"Cannot read the metadata in {node.data_dir} on node {node}: {first_line(error)}"
            raise StorageError(problem) from error
    current = current_replicas(found)
    for replica in found.keys() - set(current):
        path = f"{found[replica].data_dir}/coordinator-{replica.voter.coordinator_id}"
        log.warning("Ignored %s on node %s, which has left the quorum. You can delete it.", path, found[replica])
    return [(replica, found[replica]) for replica in current]


def delete_broker_identity(node: NodeReport, broker_id: int) -> None:
    """Deletes the identity of a broker that has never registered, so that the node does not get that broker back.

    Raises:
        StorageError: The file was not deleted.
    """

    def delete(path: str) -> None:
        import os

        if os.path.exists(path):
            os.remove(path)

    path = f"{node.data_dir}/{broker_id}/identity.json"
    try:
        ray.get(run_on_node(node.node_id, "", delete, path), timeout=PROBE_TIMEOUT_S)
    except ray.exceptions.RayError as error:
        raise StorageError(f"Failed to delete {path} on node {node}. Delete it yourself. {error}") from error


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
    for node in list_nodes():
        if not node.is_draining and (pids := [pid for node_id, pid in processes if node_id == node.node_id]):
            tasks.append(run_on_node(node.node_id, "", wait_on_node, package_path(), pids, timeout_s))
    remaining: list[int] = []
    for task in tasks:
        try:
            remaining += ray.get(task, timeout=2 * timeout_s + PROBE_TIMEOUT_S)
        except ray.exceptions.RayError as error:
            log.warning("Failed to check whether all processes have exited: %s", error)
    return remaining
