"""Starts, inspects and stops a cluster on Ray.

Importing this module imports Ray, which takes about a second.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from types import TracebackType
from typing import Any

from rayqueue.actors.deployment import lifecycle, ray_actors, ray_session
from rayqueue.actors.deployment.status import collect_status
from rayqueue.actors.options import ClusterOverview
from rayqueue.admin import AdminClient, with_groups
from rayqueue.client import discovery
from rayqueue.cluster_status import ClusterStatus, PartitionStatus, ProcessStatus, TopicStatus
from rayqueue.config.broker import BrokerConfig
from rayqueue.coordination.topics import check_cluster_config
from rayqueue.errors import ConfigError

__all__ = [
    "Cluster",
    "ClusterStatus",
    "PartitionStatus",
    "ProcessStatus",
    "TopicStatus",
    "connect",
    "restart",
    "shutdown",
    "start",
    "status",
]


DEFAULT_NAME = "default"


class Cluster:
    """A handle to a running cluster. A `with` block shuts the cluster down when it ends.

    Attributes:
        name: The name to pass to `connect` or as a client's `cluster` setting.
        cluster_id: The cluster's unique id.
        bootstrap_servers: The broker addresses, for the `bootstrap.servers` setting of any client.
        token: The access token for clients outside Ray, or `None` if the cluster does not require one.
        data_dir: The data directory on the coordinator's node.
    """

    def __init__(self, overview: ClusterOverview) -> None:
        self.name = overview.options.name
        self.cluster_id = overview.metadata.cluster_id
        self.bootstrap_servers = overview.bootstrap_servers
        self.token = overview.options.token
        self.data_dir = overview.options.data_dir
        discovery.remember(self.name, self.bootstrap_servers, self.token, overview.options.config)

    def __repr__(self) -> str:
        return f"Cluster({self.name!r}, bootstrap_servers={self.bootstrap_servers!r})"

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.shutdown()

    def status(self) -> ClusterStatus:
        """Returns the cluster's current state, like `rayqueue.status`."""
        return status(self.name)

    def shutdown(self) -> None:
        """Stops the cluster and keeps its data, like `rayqueue.shutdown`."""
        shutdown(self.name)


def start(
    name: str = DEFAULT_NAME,
    brokers: int | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    config: Any = None,
    *,
    stay: bool = False,
) -> Cluster:
    """Starts a cluster and waits until it is ready. If the cluster is already running, starts any missing processes.

    The function uses the Ray cluster that this process is connected to, or the one at `RAY_ADDRESS`, or one that runs
    on this machine. If there is none and `RAY_ADDRESS` is not set, it starts a local Ray instance.

    Args:
        name: The name of the cluster. One Ray cluster can host several rayqueue clusters.
        brokers: The minimum number of brokers, which are spread over the nodes. By default every node gets one,
            including nodes that join later.
        data_dir: The data directory on each node. The default is `RAYQUEUE_DATA_DIR`, or `~/.rayqueue/<name>`. If it
            already contains a cluster, that cluster restarts with its data.
        config: Broker settings and defaults for topic settings, as a dict or a pydantic model.
        stay: Whether a Ray instance that this call starts keeps running after this process exits, until `shutdown`.

    Raises:
        ConfigError: A setting is invalid, a node lacks this version of rayqueue, or the cluster is running with
            different settings.
        StorageError: The data directory is in use, is not writable, or has lost its metadata.
        ClusterMismatch: The data directories belong to different clusters.
        ClusterNotRunning: There is no Ray cluster at `RAY_ADDRESS`.
        RequestTimeout: A process did not become ready in time. An existing cluster continues to start.
    """
    ray_actors.check_cluster_name(name)
    if brokers is not None and (isinstance(brokers, bool) or not isinstance(brokers, int) or brokers < 1):
        raise ConfigError(f"brokers must be a positive integer, or None for one broker on every node, not {brokers!r}.")
    parsed = None if config is None else BrokerConfig.parse(config)
    if parsed is not None:
        check_cluster_config(parsed)
    started_ray = ray_session.attach_or_start(stay)
    level = os.environ.get("RAYQUEUE_LOG", "INFO")
    directory = None if data_dir is None else os.fspath(data_dir)
    try:
        return Cluster(lifecycle.start_cluster(name, brokers, directory, parsed, level))
    except BaseException:
        if started_ray and not ray_actors.cluster_names():  # Another cluster may be using this Ray by now.
            ray_session.stop_if_started()
        raise


def connect(name: str = DEFAULT_NAME) -> Cluster:
    """Returns a handle to a running cluster. It works in any process of the Ray cluster.

    After this call or `start`, clients in a forked child of this process find the cluster without using Ray.

    Raises:
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
    """
    ray_actors.check_cluster_name(name)
    ray_session.attach()
    return Cluster(lifecycle.overview(name))


def status(name: str = DEFAULT_NAME) -> ClusterStatus:
    """Returns the state of a cluster's processes, partitions and groups, and a list of its problems.

    Raises:
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
    """
    ray_actors.check_cluster_name(name)
    with ray_session.attached():
        return with_groups(collect_status(name), {"cluster": name})


def restart(name: str = DEFAULT_NAME, brokers: Iterable[int] | None = None, timeout_s: float = 600.0) -> list[int]:
    """Restarts the brokers one at a time, while producers and consumers continue.

    Each broker hands its partitions to other replicas, restarts with the code that is installed on its node, and
    catches up before the next one stops. If all brokers are restarted, the coordinators follow. Finally, leadership
    returns to the preferred replicas. A partition with one replica is unavailable while its broker restarts.

    Args:
        name: The name of the cluster.
        brokers: The ids of the brokers to restart. The default is all brokers.
        timeout_s: The maximum time to wait for the cluster to become healthy after each step, in seconds.

    Returns:
        The ids of the brokers that were restarted.

    Raises:
        ConfigError: A broker does not exist.
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
        RequestTimeout: The cluster did not become healthy in time. The remaining brokers were not restarted.
    """
    ray_actors.check_cluster_name(name)
    with ray_session.attached():
        restarted = lifecycle.rolling_restart(name, brokers, timeout_s)
        with AdminClient(cluster=name) as admin:
            admin.elect_leaders()
    return restarted


def shutdown(name: str = DEFAULT_NAME) -> bool:
    """Stops a cluster and waits until its processes have exited. The data stays on disk.

    If `start` started the Ray instance and no other rayqueue cluster uses it, this function stops Ray too.

    Returns:
        Whether the cluster was running.

    Raises:
        StorageError: A process did not exit.
    """
    ray_actors.check_cluster_name(name)
    if not ray_session.try_attach():
        return False
    discovery.forget(name)
    was_running = lifecycle.shut_down_cluster(name)
    if not ray_actors.cluster_names():
        ray_session.stop_if_started()
    return was_running
