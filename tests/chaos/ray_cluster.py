"""Runs rayqueue on a Ray cluster whose nodes are all on this machine.

Each node has its own home directory, and rayqueue's data directory is below `~`. Each node therefore has its own disk,
which a fault can delete.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ray
from ray.cluster_utils import Cluster as RayCluster
from ray.core.generated.autoscaler_pb2 import DrainNodeReason

import rayqueue
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.status import ProcessStatus
from rayqueue.errors import RayQueueError
from tests.chaos.processes import descendants, is_running, send_signal
from tests.chaos.waiting import wait_for

logger = logging.getLogger(__name__)

CLUSTER_NAME = "chaos"
DATA_DIR = "~/data"
OBJECT_STORE_BYTES = 80 << 20
EXIT_TIMEOUT_S = 30.0
MOUNT_TIMEOUT_S = 20.0
DEFAULT_CONFIG = {
    "console.enable": False,
    "num.replica.actors": 1,
    # Without a standby, a killed replica actor stays down until Ray has restarted it.
    "num.standby.replica.actors": 0,
    # A stopped follower leaves the ISR before the fault ends.
    "replica.lag.time.max.ms": 3000,
}


@dataclass
class Node:
    """One Ray node.

    Attributes:
        number: The index in `ChaosCluster.nodes`. Node 0 is the head.
        home: The home directory of the node's processes.
        ray_node: Ray's handle for the node, or None while the node is down.
        node_id: Ray's id for the node, which changes at each restart.
    """

    number: int
    home: Path
    ray_node: Any = None
    node_id: str = ""

    @property
    def data_dir(self) -> Path:
        """The data directory of rayqueue on this node."""
        return self.home / DATA_DIR.removeprefix("~/")

    def pids(self) -> list[int]:
        """Returns the pids of the raylet and its descendants, which include the workers."""
        raylets = [info.process.pid for info in self.ray_node.all_processes.get("raylet", [])]
        return [pid for raylet in raylets for pid in descendants(raylet)]

    def erase_disk(self) -> None:
        """Deletes the node's files. The home directory itself stays, because it may be a mount point."""
        for entry in self.home.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()

    def count_in_logs(self, text: str) -> int:
        """Returns how often `text` occurs in the log files of the node's servers."""
        return sum(line.count(text) for line in self._log_lines())

    def failed_assertions(self) -> list[str]:
        """Returns the log lines of failed assertions.

        A failed assertion ends its process, but the restart can hide that from the clients.
        """
        return [line for line in self._log_lines() if line.startswith("AssertionError")]

    def _log_lines(self) -> Iterator[str]:
        for path in (self.data_dir / "logs").glob("*.log"):
            yield from path.read_text().splitlines()


@dataclass
class ChaosCluster:
    """A Ray cluster with rayqueue on it. This process connects to Ray as a driver.

    Attributes:
        directory: The directory that holds the home directories of the nodes.
        config: The settings of rayqueue.
        disk_bytes: The sizes of separate file systems for the last nodes. Mounting them requires root.
        environment: Further environment variables for the processes of every node.
        on_ray_start: Called after `ray.init` and after each start of a node, because Ray replaces signal handlers.
        start_options: Further arguments of `rayqueue.start`.
    """

    directory: Path
    node_count: int = 3
    config: dict[str, Any] = field(default_factory=lambda: dict(DEFAULT_CONFIG))
    nodes: list[Node] = field(default_factory=list)
    bootstrap_servers: str = ""
    disk_bytes: Sequence[int] = ()
    environment: dict[str, str] = field(default_factory=dict)
    on_ray_start: Callable[[], None] = lambda: None
    start_options: dict[str, Any] = field(default_factory=dict)
    _ray: RayCluster | None = None

    @property
    def ray_address(self) -> str:
        assert self._ray is not None
        return self._ray.address

    def start(self) -> None:
        """Starts all Ray nodes and rayqueue. A later call reuses the directories of the first one."""
        self.start_ray(self.node_count)
        running = rayqueue.start(CLUSTER_NAME, data_dir=DATA_DIR, config=self.config, **self.start_options)
        self.bootstrap_servers = running.bootstrap_servers

    def start_ray(self, node_count: int) -> None:
        """Starts the first nodes of a new Ray cluster, and connects to it."""
        if not self.nodes:
            self.nodes = [Node(number, self.directory / f"node-{number}") for number in range(self.node_count)]
            for node in self.nodes:
                node.home.mkdir(parents=True)
            for node, size_bytes in zip(reversed(self.nodes), self.disk_bytes, strict=False):
                _mount_tmpfs(node.home, size_bytes)
        self._ray = RayCluster()
        for node in self.nodes[:node_count]:
            self.start_node(node)
        ray.init(address=self._ray.address, log_to_driver=False, logging_level=logging.ERROR)
        self.on_ray_start()

    def start_node(self, node: Node) -> None:
        """Starts a Ray node. If its disk has a broker's directory, that broker starts again."""
        assert self._ray is not None
        head_options = {} if self._ray.head_node else {"include_dashboard": False}
        environment = {**self.environment, **_node_environment(node.home)}
        node.ray_node = self._ray.add_node(
            num_cpus=1, object_store_memory=OBJECT_STORE_BYTES, env_vars=environment, **head_options
        )
        node.node_id = node.ray_node.node_id
        self.on_ray_start()

    def kill_node(self, node: Node, delete_disk: bool) -> list[int]:
        """Kills all processes of a node at the same time, and optionally deletes its files. Returns the pids."""
        assert self._ray is not None
        pids = node.pids()
        send_signal(pids, signal.SIGKILL)
        wait_for(lambda: not any(map(is_running, pids)), EXIT_TIMEOUT_S, f"the processes of node {node.number} to exit")
        if delete_disk:
            node.erase_disk()
        self._ray.remove_node(node.ray_node, allow_graceful=False)
        node.ray_node = None
        return pids

    def drain(self, duration_s: float) -> None:
        """Sends for each node the request that `ray start --block` sends when it receives SIGTERM."""
        gcs = ray._raylet.GcsClient(address=self.ray_address)
        deadline_ms = int((time.time() + duration_s) * 1000)
        for node in self.nodes:
            gcs.drain_node(node.node_id, DrainNodeReason.DRAIN_NODE_REASON_PREEMPTION, b"SIGTERM", deadline_ms)

    def kill_ray(self) -> list[int]:
        """Kills all nodes and ends the GCS. Returns the pids of the nodes' processes.

        This imitates the loss of the head, after which Ray ends the other nodes too.
        """
        pids = [pid for node in self.nodes for pid in node.pids()]
        ray.shutdown()  # Disconnect first, because a driver exits when it loses its Ray cluster.
        send_signal(pids, signal.SIGKILL)
        self._shut_down_ray()
        wait_for(lambda: not any(map(is_running, pids)), EXIT_TIMEOUT_S, "Ray's processes to exit")
        return pids

    def stop(self) -> None:
        """Shuts down rayqueue and Ray. The directories of the nodes remain."""
        try:
            if ray.is_initialized():
                send_signal([process.pid for process in self.processes()], signal.SIGCONT)
                rayqueue.shutdown(CLUSTER_NAME)
        except RayQueueError as error:
            logger.warning("rayqueue did not shut down cleanly, so its processes end together with Ray: %s", error)
        finally:
            self._shut_down_ray()
            for home in filter(os.path.ismount, (node.home for node in self.nodes)):
                subprocess.run(["umount", "--lazy", home], check=True, timeout=MOUNT_TIMEOUT_S)

    def status(self) -> ClusterStatus:
        """Returns the result of `rayqueue.status`."""
        return rayqueue.status(CLUSTER_NAME)

    def processes(self, role: str = "") -> list[ProcessStatus]:
        """Returns the processes that respond, optionally only those of one role."""
        return [process for process in self.status().processes if process.pid and role in ("", process.role)]

    def _shut_down_ray(self) -> None:
        ray.shutdown()
        if self._ray is not None:
            self._ray.shutdown()
            self._ray = None


@contextlib.contextmanager
def running_cluster(
    directory: Path,
    config: dict[str, Any],
    disk_bytes: Sequence[int],
    environment: dict[str, str],
    on_ray_start: Callable[[], None],
) -> Iterator[ChaosCluster]:
    """Runs a cluster for the duration of the block. `config` overrides `DEFAULT_CONFIG`.

    RAY_ADDRESS is unset during the block, so that the run cannot connect to another Ray cluster.
    """
    cluster = ChaosCluster(
        directory,
        config={**DEFAULT_CONFIG, **config},
        disk_bytes=disk_bytes,
        environment=environment,
        on_ray_start=on_ray_start,
    )
    ray_address = os.environ.pop("RAY_ADDRESS", None)
    try:
        cluster.start()
        yield cluster
    finally:
        try:
            cluster.stop()
        finally:
            if ray_address is not None:
                os.environ["RAY_ADDRESS"] = ray_address


def _mount_tmpfs(directory: Path, size_bytes: int) -> None:
    """Mounts an in-memory file system of a fixed size.

    Raises:
        OSError: The mount failed, for example because the user is not root.
    """
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "rayqueue-chaos", str(directory)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=MOUNT_TIMEOUT_S, check=False)
    if result.returncode:
        raise OSError(f"Cannot mount a file system on {directory}: {result.stderr.strip()}")


def _node_environment(home: Path) -> dict[str, str]:
    """Returns the environment of a node with its own home directory. Ray's token stays in the real home directory."""
    token = os.environ.get("RAY_AUTH_TOKEN_PATH", str(Path.home() / ".ray" / "auth_token"))
    return {"HOME": str(home), "RAY_AUTH_TOKEN_PATH": token}
