"""The machines of the month, and the services around them.

Only the boot script and the deployment script change rayqueue. Everything else reads its state, or acts on Ray and on
the machines, as a cloud provider does.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil

import rayqueue
from rayqueue.common.health.cluster_status import ClusterStatus
from tests.chaos.month import short_hours
from tests.chaos.month.backup_space import measure_backup
from tests.chaos.month.checker import Sample
from tests.chaos.month.landing import Landing
from tests.chaos.month.model_server import ModelServer
from tests.chaos.processes import ROOT, descendants, is_running, python_environment, title
from tests.chaos.ray_cluster import CLUSTER_NAME, DATA_DIR, DEFAULT_CONFIG, ChaosCluster
from tests.chaos.s3_server import S3Server
from tests.chaos.waiting import pause, wait_for
from tests.support.local_ray import QUIET_RAY

NODES = 3
DISK_BYTES = 64 << 20
BACKUP_INTERVAL_MS = 2000
BOOT_TIMEOUT_S = 300.0
STATUS_TIMEOUT_S = 120.0
DRAIN_S = 30.0  # This is Ray's default.
# By default, the allocators keep freed blocks for each thread. The size of a replica actor then rises by tens of MB
# with each larger backlog, which the checker could not distinguish from a leak.
RETURN_FREED_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(128 << 10), "ARROW_DEFAULT_MEMORY_POOL": "system"}


class Site:
    """Three machines with small disks, a bucket for the backup, the files, a model server and a database.

    Attributes:
        day_s: The length of a day.
        release: The number of the application's release that the boot script deploys.
        failed_assertions: What the servers have logged on disks that may be gone.
    """

    def __init__(self, directory: Path, seed: int, day_s: float, on_ray_start: Callable[[], None]) -> None:
        self.day_s = day_s
        self.release = 0
        self.failed_assertions: set[str] = set()
        self.landing = Landing(directory / "landing", seed)
        self.server = ModelServer(directory / "server")
        self.store = S3Server(seed)
        self.cluster = ChaosCluster(directory, NODES, disk_bytes=[DISK_BYTES] * NODES, on_ray_start=on_ray_start)
        self.cluster.environment |= short_hours.node_environment(day_s)
        self._directory = directory
        os.environ.pop("RAY_ADDRESS", None)
        os.environ.update(**QUIET_RAY, **python_environment(), **self.store.environment, RAY_worker_niceness="0")
        os.environ.update(RETURN_FREED_MEMORY)
        with self.database() as database:
            database.execute("PRAGMA journal_mode = WAL")  # The run can then read while an event holds the lock.
            database.execute("CREATE TABLE results (name TEXT PRIMARY KEY, digest TEXT)")

    def close(self) -> None:
        with contextlib.closing(self.store), contextlib.ExitStack() as stack:
            stack.callback(self.cluster.stop)
            self.collect_logs("end")

    def database(self) -> contextlib.closing[sqlite3.Connection]:
        return contextlib.closing(sqlite3.connect(self._directory / "database.db", timeout=STATUS_TIMEOUT_S))

    @contextlib.contextmanager
    def booting(self) -> Iterator[None]:
        """Starts the boot script, and waits for its success at the end of the block."""
        day_ms = int(self.day_s * 1000)
        config = {
            **DEFAULT_CONFIG,
            "backup.uri": f"{self.store.uri}/backup",
            "backup.interval.ms": BACKUP_INTERVAL_MS,
            "backup.retention.ms": day_ms,
            "delete.retention.ms": day_ms,
            "segment.ms": day_ms,
            "offsets.topic.num.partitions": 3,
        }
        command = ["bash", "deploy/boot.sh", f"--name={CLUSTER_NAME}", f"--min-nodes={NODES}", "--restore=force"]
        command += [f"--data-dir={DATA_DIR}", *(f"--config={name}={value}" for name, value in config.items())]
        with self.deploying(self.release, [*command, "--"]):
            yield

    @contextlib.contextmanager
    def deploying(self, release: int, runner: Sequence[str] = ()) -> Iterator[None]:
        """Starts the deployment script, as an argument of `runner`, and waits for its success at the block's end."""
        command = [*runner, sys.executable, "-m", "tests.chaos.month.pipeline"]
        command += [str(self._directory), str(int(self.day_s * 1000)), str(release)]
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        environment = {**os.environ, "PATH": path, "RAY_ADDRESS": self.cluster.ray_address}
        with open(self._directory / "boot.log", "a") as output:
            print(time.strftime("%H:%M:%S"), f"The script starts with release {release}.", file=output)
            output.flush()
            process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
        yield
        assert process.wait(BOOT_TIMEOUT_S) == 0, "The script has failed. See boot.log."

    def boot(self) -> None:
        """Starts Ray and the boot script. The other nodes arrive after the script has started."""
        self.cluster.start_ray(1)
        with self.booting():
            for node in reversed(self.cluster.nodes[1:]):
                self.cluster.start_node(node)

    def drain(self) -> None:
        """Does what SIGTERM to all nodes does, until the servers have exited or the time of the drain is over."""
        servers = [process.pid for process in self.status().processes if process.pid and process.role == "replica"]
        self.cluster.drain(DRAIN_S)
        deadline = time.monotonic() + DRAIN_S
        while any(map(is_running, servers)) and time.monotonic() < deadline:
            pause(0.2)

    def collect_logs(self, name: str) -> None:
        for node in self.cluster.nodes:
            self.failed_assertions.update(node.failed_assertions())
            if (node.data_dir / "logs").exists():
                shutil.copytree(node.data_dir / "logs", self._directory / "logs" / name / node.home.name)

    def status(self) -> ClusterStatus:
        """Waits for a status that lists the stages. Without them, every check of the stages would pass."""

        def with_stages() -> ClusterStatus | None:
            status = self.cluster.status()
            return status if status.stages else None

        return wait_for(with_stages, STATUS_TIMEOUT_S, "a status with the stages")

    def dead_letters(self, stage: str) -> list[rayqueue.DeadLetter]:
        with rayqueue.AdminClient(cluster=CLUSTER_NAME) as admin:
            return admin.list_dead_letters(stage, limit=None)

    def actors(self) -> dict[int, str]:
        """Returns the class of each actor, by the id of its process."""
        titles = {pid: title(pid).split("\0")[0].strip() for pid in descendants(os.getpid())}
        classes = {pid: text[5:].partition(".")[0] for pid, text in titles.items() if text.startswith("ray::")}
        return {pid: name for pid, name in classes.items() if name != "IDLE" and not name.endswith("Agent")}

    def measure(self, day: int) -> Sample:
        sizes = {f"disk {node.number}": shutil.disk_usage(node.home).used for node in self.cluster.nodes}
        for pid, name in self.actors().items():
            with contextlib.suppress(psutil.NoSuchProcess):
                memory = psutil.Process(pid).memory_info()
                if memory.rss:  # Otherwise the process has just exited.
                    sizes[f"the memory of {name} {pid}"] = memory.rss - memory.shared
        return Sample(day, sizes, measure_backup(self.store.snapshot()))
