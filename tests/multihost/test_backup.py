"""A cluster with a backup, whose nodes return with empty or outdated disks."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until
from tests.multihost.hosts import TIMEOUT_S, HostError, Network
from tests.multihost.ray_cluster import BROKER_LABEL, SMALL_BROKERS, RayCluster, is_running

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]


def backup_config(directory: Path) -> dict[str, object]:
    return {**SMALL_BROKERS, "backup.uri": str(directory / "backup"), "backup.interval.ms": 3_600_000}


def file_contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_node_monitor_restores_a_drained_cluster_on_empty_disks(network: Network, tmp_path: Path) -> None:
    cluster = RayCluster(network)
    old = cluster.add_nodes(3, labels=BROKER_LABEL)
    cluster.start_rayqueue(node_selector=BROKER_LABEL)
    cluster.start_rayqueue(backup_config(tmp_path))  # The monitor has started without the setting.
    token = cluster.call(lambda: rayqueue.connect().token)
    cluster.create_topic("events", partitions=3)
    cluster.write("events", range(100))
    cluster.head.run("rayqueue", "restart")
    cluster.write("events", range(100, 200))

    for host in old:
        cluster.preempt(host)
    wait_until(lambda: not cluster.call(is_running), TIMEOUT_S)
    for host in old:
        host.power_off(keep_disk=False)
    new = cluster.add_nodes(3, labels=BROKER_LABEL)
    wait_until(lambda: cluster.call(is_running), TIMEOUT_S)
    cluster.wait_until_healthy(new, voters=3)
    cluster.write("events", range(200, 300))
    assert cluster.read("events") == list(range(300))
    assert cluster.call(lambda: rayqueue.connect().token) == token


def test_node_of_an_earlier_generation_does_no_harm_and_keeps_its_logs(network: Network, tmp_path: Path) -> None:
    config = backup_config(tmp_path) | {"default.replication.factor": 1}  # The restored cluster stays small.
    original = InProcessCluster(tmp_path / "old", brokers=3, coordinators=3, config=backup_config(tmp_path))
    with original, rayqueue.AdminClient(original.bootstrap_servers) as admin:
        admin.create_topic("events", 3, 3)
        admin.create_backup()
        with rayqueue.Producer(bootstrap_servers=original.bootstrap_servers) as producer:
            producer.produce("events", "-1")
        original.stop(timeout_s=0)

    cluster = RayCluster(network)
    (cluster.head.directory / "disk/data").mkdir()
    (cluster.head.directory / "disk/data/cluster.json").touch()
    with pytest.raises(HostError, match="StorageError"):
        cluster.start_rayqueue(config, restore="force")
    (new,) = cluster.add_nodes(1, labels=BROKER_LABEL)
    cluster.start_rayqueue(config, node_selector=BROKER_LABEL, restore="force")
    cluster.write("events", range(100))
    token = cluster.call(lambda: rayqueue.connect().token)

    # The id of one of its brokers is in use again, and those of the others are free.
    late = network.add_host()
    disk = shutil.copytree(tmp_path / "old", late.directory / "disk/data")
    for host in (cluster.head, late):
        (host.directory / "disk/data/token").write_text("older-token")
    before = [file_contents(disk / str(number)) for number in range(3)]
    cluster.join(late, labels=BROKER_LABEL)
    cluster.wait_until_healthy([new, late], voters=1)
    cluster.head.run("rayqueue", "shutdown")
    cluster.start_rayqueue(config, restore="force")
    assert cluster.read("events") == list(range(100))
    assert cluster.call(lambda: rayqueue.connect().token) == token
    assert [file_contents(disk / str(number)) for number in range(3)] == before

    # If the old disk is alone at a start, its cluster is fenced, and leaves the current disk as it is.
    cluster.head.run("rayqueue", "shutdown")
    cluster.terminate_when_idle(new)
    new.power_off()
    before_return = file_contents(new.directory / "disk/data")
    with pytest.raises(HostError, match="RemoteLogFenced"):
        cluster.start_rayqueue(config, node_selector=BROKER_LABEL, restore="force")
    new.boot()
    cluster.join(new, labels=BROKER_LABEL)
    cluster.wait_for(lambda status: "may belong" in " ".join(status.problems), "the rejection of the node")
    assert file_contents(new.directory / "disk/data") == before_return
    cluster.head.run("rayqueue", "shutdown", "--timeout=0")
    cluster.start_rayqueue()
    assert cluster.read("events") == list(range(100))


def test_program_continues_on_another_machine_after_its_exit_and_after_sigterm(
    network: Network, tmp_path: Path
) -> None:
    config = backup_config(tmp_path)
    for ending in ("", "os.kill(os.getpid(), signal.SIGTERM); signal.pause()"):
        program = f"""
import os, signal, rayqueue
rayqueue.start(config={config})
rayqueue.Queue(name="runs").put("done")
{ending}
"""
        network.add_host().spawn("python", "-c", program).wait(TIMEOUT_S)
    with InProcessCluster(tmp_path / "next", config=config) as following:
        assert rayqueue.Queue(name="runs", bootstrap_servers=following.bootstrap_servers).qsize() == 2
