"""Drivers whose environment differs from that of the nodes: Ray Client, and rayqueue in a runtime environment."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import rayqueue
from tests.multihost.hosts import DISK, RAY_CLIENT_PORT, HostError, Network
from tests.multihost.ray_cluster import (
    BROKER_LABEL,
    DATA_DIR,
    SMALL_BROKERS,
    RayCluster,
    broker_addresses,
    read_numbers,
    write_numbers,
)

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[2]


def test_ray_client_starts_and_uses_a_cluster(network: Network) -> None:
    cluster = RayCluster(network, f"--ray-client-server-port={RAY_CLIENT_PORT}", cpus=2)
    laptop = network.add_host()
    address = f"ray://{cluster.head.address}:{RAY_CLIENT_PORT}"

    def start_and_produce() -> rayqueue.ClusterStatus:
        import ray

        ray.init(address)
        rayqueue.start(data_dir=DATA_DIR, config=SMALL_BROKERS)
        with rayqueue.AdminClient() as admin:
            admin.create_topic("events", 2, config={"cleanup.policy": "compact"})
            admin.create_topic("copy", 2)
        write_numbers("events", range(100))
        return rayqueue.status()

    def use_datasets() -> tuple[int, int, list[int]]:
        import ray.data

        dataset = rayqueue.read_topic("events")
        written = rayqueue.write_topic(dataset.map(lambda row: {"value": row["value"]}), "copy")
        rayqueue.write_topic(ray.data.from_items([{"value": b"100"}]), "copy")
        # Ray Data itself executes a dataset only inside the cluster.
        rows = ray.get(ray.remote(num_cpus=0)(lambda dataset: dataset.take_all()).remote(dataset))
        return dataset.count(), written.records, sorted(int(row["value"]) for row in rows)

    with contextlib.closing(laptop.start_python()) as session:
        status = session.call(start_and_produce)
        assert status.healthy
        assert list(broker_addresses(status).values()) == [cluster.head.address]
        assert session.call(use_datasets) == (100, 100, list(range(100)))
        assert session.call(read_numbers, "copy") == list(range(101))

    # The cluster outlives the client's session.
    assert cluster.read("events") == list(range(100))


def environment_without_rayqueue(directory: Path) -> Path:
    """Creates a virtual environment with all packages of this one except rayqueue, and returns its interpreter."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory], check=True)
    (site_packages,) = directory.glob("lib/python*/site-packages")
    for package in Path(sysconfig.get_path("purelib")).iterdir():
        if "rayqueue" not in package.name:
            (site_packages / package.name).symlink_to(package)
    return directory / "bin" / "python"


def copy_package(directory: Path) -> None:
    """Copies the package to a directory with the layout of the wheel."""
    ignore = shutil.ignore_patterns("__pycache__")
    package = shutil.copytree(ROOT / "rayqueue", directory / "rayqueue", ignore=ignore)
    shutil.copytree(ROOT / "actors", package / "actors", ignore=ignore)


def test_runtime_env_brings_rayqueue_to_nodes_that_lack_it(network: Network, tmp_path: Path) -> None:
    # Ray deletes a package from a node as soon as no job or actor uses it.
    network.environment["RAY_RUNTIME_ENV_PY_MODULES_CACHE_SIZE_GB"] = "0"
    cluster = RayCluster(network, python=environment_without_rayqueue(tmp_path / "venv"), labels=BROKER_LABEL)
    (worker,) = cluster.add_nodes(1, labels=BROKER_LABEL)
    with pytest.raises(HostError, match="ModuleNotFoundError"):
        worker.run("python", "-c", "import rayqueue")
    copy_package(cluster.head.directory / "disk" / "site")

    def import_from_disk() -> None:
        sys.path.append(str(DISK / "site"))

    def run_job() -> None:
        import ray

        ray.init("auto", runtime_env={"py_modules": [rayqueue]})
        rayqueue.start(data_dir=DATA_DIR, config=SMALL_BROKERS, node_selector=BROKER_LABEL)
        with rayqueue.AdminClient() as admin:
            admin.create_topic("events", replication_factor=2)
        write_numbers("events", range(10))

    with contextlib.closing(cluster.head.start_python()) as job:
        job.call(import_from_disk)
        job.call(run_job)

    # The first job has ended. The cluster must still be able to start processes on a new node.
    (late,) = cluster.add_nodes(1, labels=BROKER_LABEL)
    cluster.call(import_from_disk)
    cluster.wait_until_healthy([cluster.head, worker, late], voters=3)
    assert cluster.read("events") == list(range(10))
