"""Inspects the nodes of the Ray cluster with one small task per node.

The tasks are nested functions, so Ray pickles them by value. A node that lacks rayqueue can therefore report that.
A node may have a neighbouring release, so a task imports nothing of rayqueue but `node_tasks.run`.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import uuid
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import ray
import ray.exceptions

import rayqueue
from rayqueue.actors.deployment import node_tasks
from rayqueue.actors.deployment.node_tasks import LOCK_ADVICE, call_on_node, run_on_node
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.listeners import WILDCARD_HOSTS, value_for_node
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.features import THIS_RELEASE, Release
from rayqueue.common.ray import environments, private
from rayqueue.common.ray.environments import HEAD_RESOURCE
from rayqueue.common.ray.plain_data import from_plain
from rayqueue.common.util.error_text import first_line
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterMismatch,
    ConfigError,
    RayQueueError,
    StorageError,
    UnsupportedVersion,
)
from rayqueue.server.cluster.options import BrokerOptions, CoordinatorOptions, MetadataReplica, external_options
from rayqueue.server.controller.placement import default_pool_size
from rayqueue.server.controller.planner import RayNode
from rayqueue.server.storage.data_files import CLUSTER_FILE, UNUSED_FILE

log = logging.getLogger("rayqueue.cluster")

# The packages that the servers import, apart from Ray.
SERVER_PACKAGES = ("rayqueue", "google_crc32c", "msgspec", "numpy", "pyarrow")

# The variable with which Ray finds the file of each setting.
_RAY_TLS_FILES = {
    "ssl.ca.location": "RAY_TLS_CA_CERT",
    "ssl.certificate.location": "RAY_TLS_SERVER_CERT",
    "ssl.key.location": "RAY_TLS_SERVER_KEY",
}

# In a private Ray instance, the brokers get replica actors for at most this many CPUs by default.
PRIVATE_CPUS = 2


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
        release: The release that a usable node has.
        has_cluster_file: Whether the directory contains `cluster.json`.
        has_node_monitor: Whether it can run the node monitor, which needs a compatible release but no usable directory.
        unused_brokers: The brokers whose directories a restore has written, and which have never started.
        ray_tls: The `ssl.*` settings that name the files of Ray's TLS on the node. It is empty if Ray has no TLS.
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
    release: Release = THIS_RELEASE
    has_cluster_file: bool = False
    has_node_monitor: bool = False
    unused_brokers: frozenset[int] = frozenset()
    ray_tls: Mapping[str, str] = field(default_factory=dict, repr=False)

    @property
    def may_have_data(self) -> bool:
        """Whether the node has data, or has not run its probe. A disk that the probe cannot read counts as lost."""
        has_run_probe = bool(self.data_dir) or isinstance(self.error, StorageError)
        return self.has_data or not has_run_probe

    def at_feature_level(self, level: int) -> NodeReport:
        """Returns this report, with an error if the node's release cannot be a part of a cluster with this level."""
        if not self.is_usable or self.release.supports(level):
            return self
        error = UnsupportedVersion(
            f"Node {self} has rayqueue {self.release.version}, which does not support the cluster's feature level "
            f"{level}. Install the release of the other nodes there. See docs/upgrades.md."
        )
        return dataclasses.replace(self, is_usable=False, error=error)


def check_usable(reports: Iterable[NodeReport]) -> None:
    """Raises the error of the first node that has one."""
    for report in reports:
        if report.error is not None:
            raise report.error


def list_nodes() -> list[NodeReport]:
    """Returns the nodes that Ray considers alive, without probing them."""
    draining = private.draining_nodes()
    return [
        NodeReport(
            node_id=node["NodeID"],
            address=node["NodeManagerAddress"],
            labels=node["Labels"],
            is_head=HEAD_RESOURCE in node["Resources"],
            has_gpu=bool(node["Resources"].get("GPU")),
            is_draining=node["NodeID"] in draining,
            ray_cpus=node["Resources"].get("CPU", 0.0),
        )
        for node in ray.nodes()
        if node["Alive"]
    ]


def package_path() -> str:
    """Returns the directory from which this process imported rayqueue."""
    return os.path.dirname(os.path.dirname(os.path.abspath(rayqueue.__file__)))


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


def pool_size(
    config: BrokerConfig, node: NodeReport, has_private_ray: bool, brokers_on_node: int, previous: int = 0
) -> int:
    """Returns the number of replica actors of a broker. See `default_pool_size`."""
    # The cores of a laptop are there for the user's programs, and each actor takes memory even while it is idle.
    usable_cpus = min(node.usable_cpus, PRIVATE_CPUS) if has_private_ray else node.usable_cpus
    return config.num_replica_actors or default_pool_size(usable_cpus, node.cpus, brokers_on_node, previous)


def broker_options(
    coordinator: CoordinatorOptions, broker_id: int, node: NodeReport, brokers_on_node: int, previous_pool_size: int = 0
) -> BrokerOptions:
    """Returns the options of a broker, without the cluster id and the addresses of the coordinators."""
    config = coordinator.config
    return BrokerOptions(
        name=coordinator.name,
        config=config,
        token=coordinator.token,
        admits_owner=coordinator.admits_owner,
        member_token=coordinator.member_token,
        log_level=coordinator.log_level,
        python_path=coordinator.python_path,
        preferred_port=coordinator.preferred_port,
        broker_id=broker_id,
        zone=node.zone,
        coordinators=(),
        pool_size=pool_size(config, node, coordinator.has_private_ray, brokers_on_node, previous_pool_size),
        standbys=config.num_standby_replica_actors,
        **node_options(node, config, coordinator.loopback),
    )


# Probing


def start_probe(node: NodeReport, data_dir: str, python_path: str, caller: Voter | None = None) -> Any:
    """Starts probing a node, and returns the task for `probe_result`.

    Args:
        node: The node.
        data_dir: The data directory, which may start with `~`.
        python_path: See `probe_all`.
        caller: The running coordinator that asks. If the node sees its directory, that directory must be locked.
    """
    locked = None if caller is None else (caller.coordinator_id, caller.directory_id)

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
            "has_cluster_file": CLUSTER_FILE in entries,
            "brokers": brokers,
            "unused_brokers": frozenset(
                int(one) for one in entries if one.isdigit() and (root / one / UNUSED_FILE).exists()
            ),
            "coordinators": coordinators,
        }
        if os.environ.get("RAY_USE_TLS", "").lower() in ("1", "true"):
            result["ray_tls"] = {name: os.path.abspath(os.environ.get(one, "")) for name, one in _RAY_TLS_FILES.items()}
        try:
            import rayqueue

            result["version"] = rayqueue.__version__
            result["package_path"] = os.path.dirname(os.path.dirname(os.path.abspath(rayqueue.__file__)))
            for package in SERVER_PACKAGES:
                importlib.import_module(package)
            from rayqueue.actors.deployment.node_tasks import run
        except Exception as error:
            return {**result, "import_error": f"{type(error).__name__}: {error}"}
        locked_id = locked[0] if locked and locked in coordinators.items() else None
        return {**result, "installation": run("inspect_installation", str(root), ray_cpus, locked_id)}

    return run_on_node(node.node_id, python_path, probe_node, data_dir, node.ray_cpus)


def probe_result(task: Any, node: NodeReport, data_dir: str) -> NodeReport:
    """Returns the result of a probe without waiting for it.

    The report's error is `BrokerNotAvailable` if the node has not responded, `StorageError` if the data directory
    cannot be used there, `UnsupportedVersion` if that directory is too old or too new, and `ConfigError` if the node
    has no release that can run in one cluster with this one.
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
    if import_error:
        finding = f"cannot import rayqueue {version}".rstrip() + f" ({import_error})"
    else:
        result |= msgspec.structs.asdict(from_plain(result.pop("installation"), node_tasks.Installation))
        release, unsupported = result.pop("release"), result.pop("unsupported")
        shares_level = release.min_level <= THIS_RELEASE.max_level and THIS_RELEASE.min_level <= release.max_level
        is_compatible = shares_level and not release.is_outdated
        result["has_node_monitor"] = is_compatible
        if unsupported:
            return dataclasses.replace(node, error=UnsupportedVersion(f"On node {node}: {unsupported}"), **result)
        if is_compatible:
            return dataclasses.replace(node, is_usable=True, release=release, **result)
        finding = f"has rayqueue {version}, which cannot run in one cluster with this release"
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
        submitters = {node.node_id: partial(start_probe, node, data_dir, python_path) for node in nodes}
        tasks, errors = environments.run_on_nodes(submitters, node_tasks.TIMEOUT_S)
        alive = {node.node_id for node in list_nodes()}
        reports = []
        for node in nodes:
            if error := errors.get(node.node_id):  # The error is retriable, so that the placer probes the node again.
                reports.append(dataclasses.replace(node, error=BrokerNotAvailable(str(error))))
            else:
                reports.append(probe_result(tasks[node.node_id], node, data_dir))
        return [report for report in reports if report.node_id in alive]

    reports = probe("")
    own_address = ray.util.get_node_ip_address()
    paths = {report.package_path for report in reports if report.address == own_address and report.data_dir}
    if all(path == package_path() or is_in_runtime_env_cache(path) for path in paths):
        return reports, ""
    # The caller has a copy that Ray's workers do not find, such as a checkout that is not installed.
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
    """
    cluster_ids = {cluster_id for report in reports for cluster_id in report.cluster_ids}
    if len(cluster_ids) > 1:
        places = "; ".join(
            f"{report.address} {report.data_dir}: {', '.join(sorted(report.cluster_ids))}"
            for report in reports
            if report.cluster_ids
        )
        raise ClusterMismatch(f"The data directories belong to several clusters ({places}). Use another directory.")
    return next(iter(cluster_ids), "")


def holders_of(voter: Voter, reports: Iterable[NodeReport]) -> list[NodeReport]:
    """Returns the usable nodes that have a coordinator's directory. There are several on a shared file system."""
    return [
        one for one in reports if one.is_usable and one.coordinators.get(voter.coordinator_id) == voter.directory_id
    ]


def find_metadata(reports: list[NodeReport], python_path: str) -> list[MetadataReplica]:
    """Returns the current replicas of the metadata log on the usable nodes. The most advanced one comes first.

    Raises:
        RayQueueError: A node did not respond.
    """
    # The import is deferred because every actor imports this module, and only coordinators need the Raft log.
    from rayqueue.actors.runtime.coordinator_directory import current_replicas, inspect_replica

    holders: dict[Voter, NodeReport] = {}
    for node in reports:
        if node.is_usable:
            for coordinator_id, directory_id in node.coordinators.items():
                holders.setdefault(Voter(coordinator_id, directory_id), node)
    replicas = []
    for voter, node in sorted(holders.items()):
        found = call_on_node(node, python_path, inspect_replica, node.data_dir, voter.coordinator_id)
        replicas.append(MetadataReplica(voter, found.end, found.membership))
    current = current_replicas(replicas)
    for replica in set(replicas) - set(current):
        node = holders[replica.voter]
        path = f"{node.data_dir}/coordinator-{replica.voter.coordinator_id}"
        log.info("Ignored %s on node %s, which is not a member of the quorum.", path, node)
    return current


def set_aside_coordinator(node: NodeReport, python_path: str, voter: Voter) -> bool:
    """Calls `node_tasks.set_aside_directory` on a node."""
    return call_on_node(node, python_path, node_tasks.set_aside_directory, node.data_dir, voter)


def check_lock_excludes(holder: NodeReport, others: list[NodeReport], python_path: str) -> None:
    """Locks a new file in the data directory of one node, and tries to take that lock on the nodes that see the file.

    Raises:
        StorageError: Another node got the lock, or the file system has no locks.
    """
    name = f"lock-check-{uuid.uuid4().hex}"
    places = [(node.node_id, node.data_dir) for node in others]
    results = call_on_node(holder, python_path, node_tasks.hold_lock, holder.data_dir, name, places)
    for node, has_locked in zip(others, results, strict=True):
        if has_locked:
            raise StorageError(
                f"The nodes {holder} and {node} share {holder.data_dir}, but a lock on one does not exclude the other. "
                f"Two processes could corrupt a log there. {LOCK_ADVICE}"
            )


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
        ray.get(run_on_node(node.node_id, "", delete, path), timeout=node_tasks.TIMEOUT_S)
    except ray.exceptions.RayError as error:
        raise StorageError(f"Failed to delete {path} on node {node}. Delete it yourself. {error}") from error


# Waiting for processes


def wait_for_actor_exits(processes: Collection[tuple[str, int]], timeout_s: float) -> list[int]:
    """Waits for the processes of killed actors, given by node id and pid. Returns the pids that did not exit."""

    def wait_on_node(python_path: str, pids: list[int], timeout_s: float) -> list[int]:
        import importlib.util
        import sys

        # The actors got rayqueue through `python_path`, and this task runs without their runtime environment.
        if importlib.util.find_spec("rayqueue") is None:
            sys.path.append(python_path)
        from rayqueue.actors.deployment.node_tasks import run

        return run("wait_for_ray_workers", pids, timeout_s)

    tasks = []
    for node in list_nodes():
        if not node.is_draining and (pids := [pid for node_id, pid in processes if node_id == node.node_id]):
            tasks.append(run_on_node(node.node_id, "", wait_on_node, package_path(), pids, timeout_s))
    remaining: list[int] = []
    for task in tasks:
        try:
            remaining += ray.get(task, timeout=2 * timeout_s + node_tasks.TIMEOUT_S)
        except ray.exceptions.RayError as error:
            log.warning("Failed to check whether all processes have exited: %s", error)
    return remaining
