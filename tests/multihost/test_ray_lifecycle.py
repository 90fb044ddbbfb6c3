"""A cluster whose nodes are drained, return late, get a new image, or share a file system."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

import rayqueue
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.testing import InProcessCluster, wait_until
from tests.actors import builds
from tests.multihost.hosts import TIMEOUT_S, Host, HostError, Network
from tests.multihost.ray_cluster import (
    BROKER_LABEL,
    DATA_DIR,
    SMALL_BROKERS,
    RayCluster,
    addresses,
    broker_id,
    is_running,
    voter_addresses,
)
from tests.multihost.traffic import continuous_traffic

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]

TIERED = {"remote.storage.enable": True, "remote.upload.interval.ms": "1h"}


def start_command(data_dir: Path, min_nodes: int) -> list[str]:
    settings = [f"--config={name}={value}" for name, value in SMALL_BROKERS.items()]
    options = [f"--data-dir={data_dir}", "--node-selector=rayqueue=broker", f"--min-nodes={min_nodes}"]
    return ["rayqueue", "start", *options, *settings]


def create_tiered_topic() -> None:
    with rayqueue.AdminClient() as admin:
        admin.create_topic("events", 3, config=TIERED)


def count_restored(store: Path, directory: Path) -> int:
    """Returns the number of records in the store, whose owner must have shut down cleanly."""
    with InProcessCluster(directory) as other, rayqueue.AdminClient(other.bootstrap_servers) as admin:
        assert [topic.has_shut_down for topic in admin.list_stored_topics(store)] == [True]
        admin.restore_topic("events", store, read_only=True)
        settings = {"bootstrap_servers": other.bootstrap_servers, "auto_offset_reset": "earliest", "stop_at": "latest"}
        with rayqueue.Consumer("events", **settings) as consumer:
            return len(list(consumer))


def reboot(cluster: RayCluster, host: Host) -> None:
    host.power_off()
    host.boot()
    cluster.join(host, labels=BROKER_LABEL)


def test_drained_cluster_shuts_down_and_returns_with_a_majority_of_its_nodes(network: Network, tmp_path: Path) -> None:
    cluster = RayCluster(network)
    brokers = cluster.add_nodes(3, labels=BROKER_LABEL)
    cluster.start_rayqueue({"remote.storage.uri": tmp_path / "store"}, node_selector=BROKER_LABEL)
    cluster_id = cluster.status().cluster_id
    cluster.call(create_tiered_topic)
    cluster.write("events", range(100))

    for host in brokers:
        cluster.preempt(host)
    wait_until(lambda: not cluster.call(is_running), TIMEOUT_S)
    assert count_restored(tmp_path / "store", tmp_path / "other") == 100
    with pytest.raises(HostError, match="StorageError"):
        cluster.start_rayqueue()

    for host in brokers[:0:-1]:
        reboot(cluster, host)
    wait_until(lambda: cluster.call(is_running), TIMEOUT_S)
    cluster.wait_for(lambda status: status.topics and not status.offline, "leaders")
    cluster.write("events", range(100, 200))
    reboot(cluster, brokers[0])
    assert cluster.wait_until_healthy(brokers, voters=3).cluster_id == cluster_id
    assert cluster.read("events") == list(range(200))


def test_two_starts_that_precede_ray_create_one_cluster(network: Network) -> None:
    head = network.add_host()
    command = [*start_command(DATA_DIR, 2), "--json"]
    starts = [head.spawn(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) for _ in range(2)]
    for start in starts:
        assert any("Waiting for Ray" in line for line in start.stderr)
    head.start_ray()
    for _ in range(2):
        network.add_host().start_ray(head=head, labels=BROKER_LABEL)
    (first, first_log), (second, second_log) = [start.communicate(timeout=TIMEOUT_S) for start in starts]
    assert [start.returncode for start in starts] == [0, 0], first_log + second_log
    assert first == second
    head.run("rayqueue", "status")


def test_nodes_are_replaced_by_those_of_other_releases_under_load(network: Network, tmp_path: Path) -> None:
    def replace_node(host: Host, build: builds.Build) -> None:
        build.compile()
        network.environment["PYTHONPATH"] = str(build.directory)
        reboot(cluster, host)
        del network.environment["PYTHONPATH"]
        cluster.wait_until_healthy(brokers, voters=3)

    cluster = RayCluster(network)
    brokers = cluster.add_nodes(3, labels=BROKER_LABEL)
    cluster.start_rayqueue(node_selector=BROKER_LABEL)
    cluster.create_topic("events", partitions=3, replication_factor=3)
    next_release = builds.next_release(tmp_path / "next")
    with continuous_traffic(cluster.head, "events") as wait_for_progress:
        for host in brokers:
            replace_node(host, next_release)
            wait_for_progress()
    assert {process.release for process in cluster.status().processes} == {builds.NEXT_RELEASE}

    cluster.head.run("rayqueue", "shutdown")  # The head still has this release.
    cluster.start_rayqueue()
    cluster.head.run("env", f"PYTHONPATH={next_release.directory}", "rayqueue", "upgrade", "--finalize")
    reboot(cluster, brokers[0])
    cluster.wait_for(lambda status: "feature level" in " ".join(status.problems), "the rejection of the old image")


@pytest.mark.parametrize("head_is_old", [True, False], ids=["old head", "new head"])
def test_cluster_works_while_some_nodes_have_the_next_release(
    network: Network, tmp_path: Path, head_is_old: bool
) -> None:
    """The head runs every command, so it sends its functions and its actors to nodes of both releases."""

    def run_on_head(*command: str) -> None:
        cluster.head.run("env", f"PYTHONPATH={head_path}", *command)

    def wait_for_releases(*expected: str) -> None:
        status = cluster.wait_until_healthy(brokers, voters=3)
        releases = {broker.broker_id: broker.release for broker in status.brokers}
        assert tuple(releases[broker_id(status, host)] for host in brokers) == expected
        assert status.feature_level == THIS_RELEASE.max_level

    older = builds.copy_of_checkout(tmp_path / "older")
    newer = builds.next_release(tmp_path / "newer")
    older.compile()
    newer.compile()
    old, new = older.version, newer.version
    head_path = str(older.directory if head_is_old else newer.directory)
    network.environment["PYTHONPATH"] = head_path
    cluster = RayCluster(network)
    network.environment["PYTHONPATH"] = str(older.directory)
    brokers = cluster.add_nodes(3, labels=BROKER_LABEL)
    network.environment["PYTHONPATH"] = str(newer.directory)
    run_on_head(*start_command(DATA_DIR, 3))
    cluster.create_topic("events", partitions=3, replication_factor=3)
    wait_for_releases(old, old, old)

    with continuous_traffic(cluster.head, "events") as wait_for_progress:
        reboot(cluster, brokers[0])
        wait_for_releases(new, old, old)
        wait_for_progress()
        reboot(cluster, brokers[1])
        wait_for_releases(new, new, old)
    records = cluster.read("events")

    # A start reads the metadata and the settings on nodes of both releases.
    run_on_head("rayqueue", "shutdown")
    run_on_head(*start_command(DATA_DIR, 3))
    wait_for_releases(new, new, old)
    assert cluster.read("events") == records


def test_brokers_on_a_shared_file_system_return_to_one_node_each(network: Network, tmp_path: Path) -> None:
    cluster = RayCluster(network)
    brokers = cluster.add_nodes(3, labels=BROKER_LABEL)
    command = start_command(tmp_path / "shared", 3)
    cluster.head.run(*command)
    cluster.create_topic("events", partitions=3, replication_factor=3)
    cluster.write("events", range(100))
    cluster.head.run("rayqueue", "shutdown")

    late = brokers.pop()
    cluster.terminate_when_idle(late)
    cluster.head.run(*command)
    assert set(voter_addresses(cluster.status())) == set(addresses(brokers))
    reboot(cluster, late)
    status = cluster.wait_until_healthy([*brokers, late], voters=3)
    assert len(status.brokers) == 3
    assert cluster.read("events") == list(range(100))


def test_shared_file_system_with_local_locks_is_rejected(network: Network, tmp_path: Path) -> None:
    cluster = RayCluster(network, labels=BROKER_LABEL)
    # On the next host, every lock is granted, as with a mount whose locks are local.
    (tmp_path / "sitecustomize.py").write_text("import fcntl\nfcntl.flock = lambda *_: None\n")
    network.environment["PYTHONPATH"] = str(tmp_path)
    (worker,) = cluster.add_nodes(1, labels=BROKER_LABEL)
    del network.environment["PYTHONPATH"]
    with pytest.raises(HostError, match="does not exclude"):
        cluster.head.run(*start_command(tmp_path / "shared", 2))
    assert list((tmp_path / "shared").iterdir()) == []

    # A node that joins a running cluster gets no broker either.
    cluster.terminate_when_idle(worker)
    cluster.head.run(*start_command(tmp_path / "shared", 1))
    network.environment["PYTHONPATH"] = str(tmp_path)
    reboot(cluster, worker)
    status = cluster.wait_for(lambda status: "locks" in " ".join(status.problems), "the rejection of the node")
    assert len(status.brokers) == 1


@pytest.mark.parametrize(
    ("beginning", "ending"),
    [
        pytest.param("", "", id="exit"),
        pytest.param("", "os.kill(os.getpid(), signal.SIGTERM); signal.pause()", id="SIGTERM"),
        pytest.param("ray.init(include_dashboard=False)", "producer.flush(); ray.shutdown()", id="ray.shutdown"),
    ],
)
def test_exit_of_a_program_with_its_own_ray_is_a_clean_end(network: Network, tmp_path: Path, beginning, ending) -> None:
    config = {**SMALL_BROKERS, "remote.storage.uri": str(tmp_path / "store")}
    program = f"""
import os, signal, ray, rayqueue
{beginning}
rayqueue.start(config={config})
rayqueue.AdminClient().create_topic("events", config={TIERED})
producer = rayqueue.Producer(linger_ms=5000)
for _ in range(100):
    producer.produce("events", b"value")
{ending}
"""
    network.add_host().spawn("python", "-c", program).wait(TIMEOUT_S)
    assert count_restored(tmp_path / "store", tmp_path / "other") == 100
