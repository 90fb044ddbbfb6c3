"""Restarts a head whose GCS keeps its tables in RocksDB or in Redis. The brokers run on other nodes."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import rayqueue
from rayqueue.server.cluster.options import node_monitor_name
from rayqueue.testing import wait_until
from tests.multihost.blocking_head import BlockingHead
from tests.multihost.hosts import DISK, Host, Network
from tests.multihost.ray_cluster import BROKER_LABEL, DATA_DIR, SMALL_BROKERS, write_numbers
from tests.multihost.stage_results import WAIT_S, committed_results
from tests.multihost.traffic import continuous_traffic

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]

ROUND = 20
# Each stage copies the topic "numbers" to the topic with its own name.
STAGES = ("supervisor-on-head", "worker-on-head", "elsewhere", "waits-for-resources", "deployed-again")


def prepare_store(network: Network, store: str) -> Callable[[Host], BlockingHead]:
    """Returns a function that starts a head with fault tolerance."""
    path = str(DISK / "gcs")
    if store == "rocksdb":
        return lambda host: BlockingHead(host, RAY_gcs_storage="rocksdb", RAY_gcs_storage_path=path)
    if store == "rocksdb-by-option":
        config = json.dumps({"gcs_storage": "rocksdb", "gcs_storage_path": path})
        return lambda host: BlockingHead(host, f"--system-config={config}")
    if shutil.which("redis-server") is None:
        pytest.skip("This test requires redis-server.")
    redis = network.add_host()
    redis.run("redis-server", "--daemonize", "yes", "--protected-mode", "no")
    return lambda host: BlockingHead(host, RAY_REDIS_ADDRESS=f"{redis.address}:6379")


@pytest.mark.parametrize(
    ("store", "end"),
    [("rocksdb", BlockingHead.kill), ("rocksdb-by-option", BlockingHead.terminate), ("redis", BlockingHead.terminate)],
)
def test_producers_queues_and_stages_continue_through_a_restart_of_the_head(
    network: Network, store: str, end: Callable[[BlockingHead], None]
) -> None:
    network.environment["RAY_gcs_rpc_server_reconnect_timeout_s"] = "600"
    start_head = prepare_store(network, store)
    head = start_head(network.add_host())
    nodes = [network.add_host(), network.add_host()]
    for node in nodes:
        node.start_ray(head=head.host, labels=BROKER_LABEL)
    driver = head.start_driver()
    variables = driver.call(start_cluster)
    driver.call(wait_for_monitor_on_this_node)
    driver.call(create_topics)
    driver.call(deploy, "deployed-again", head.host.address, nodes[1].address)
    driver.call(deploy, "supervisor-on-head", head.host.address, nodes[0].address)
    driver.call(deploy, "worker-on-head", nodes[0].address, head.host.address)
    driver.call(deploy, "elsewhere", nodes[1].address, nodes[0].address)
    # This supervisor keeps asking the GCS about its second worker, which does not fit.
    driver.call(deploy, "waits-for-resources", nodes[1].address, nodes[1].address, share=0.6, workers=2)
    servers = driver.call(server_processes)
    client = nodes[0].start_python()
    client.call(lambda: os.environ.update(variables))

    # These clients find the cluster through Ray.
    with continuous_traffic(nodes[1], "events") as wait_for_progress:
        client.call(run_round, 1, STAGES)
        end(head)
        wait_for_progress()
        client.call(run_round, 2, ["elsewhere", "waits-for-resources"])
        # The supervisors need the GCS to add a worker and to replace one, and must wait for it.
        client.call(add_worker, "worker-on-head")
        client.call(lambda: os.kill(int(Path(DISK, "elsewhere.pid").read_text()), signal.SIGKILL))
        wait_for_progress()

        head.host.boot()
        head = start_head(head.host)
        driver = head.start_driver()
        # The head's script runs at each boot. After a kill, Ray still lists the old head as alive at this time.
        assert driver.call(start_cluster) == variables
        driver.call(deploy, "deployed-again", nodes[1].address, nodes[1].address)
        driver.call(wait_for_monitor_on_this_node)
        driver.call(wait_until_recovered)
        client.call(run_round, 3, STAGES)
    assert driver.call(server_processes) == servers, "A server was restarted."


# The rest of this module runs on the hosts.


def start_cluster() -> dict[str, str]:
    """Returns the variables with which a client connects by address."""
    cluster = rayqueue.start(data_dir=DATA_DIR, config=SMALL_BROKERS, node_selector=BROKER_LABEL, min_nodes=2)
    return {"RAYQUEUE_BOOTSTRAP": cluster.bootstrap_servers, "RAYQUEUE_TOKEN": cluster.token}


def wait_for_monitor_on_this_node() -> None:
    import ray

    from rayqueue.common.ray import private

    wanted = (node_monitor_name(rayqueue.connect().name), "ALIVE", ray.get_runtime_context().get_node_id())

    def is_running() -> bool:
        return any((actor.name, actor.state, actor.node_id) == wanted for actor in private.actor_table())

    wait_until(is_running, WAIT_S, "the node monitor")


def create_topics() -> None:
    with rayqueue.AdminClient() as admin:
        for topic in ("events", "numbers", *STAGES):
            admin.create_topic(topic, 2)
    rayqueue.Queue(name="tasks").put_nowait_batch(range(ROUND))


def deploy(name: str, supervisor_address: str, worker_address: str, share: float = 0.01, workers: int = 1) -> None:
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    from rayqueue.common.ray import private
    from rayqueue.pipelines.stages import deployment

    def copy(batch: Any, _model: bytes) -> Any:
        Path(DISK, f"{name}.pid").write_text(str(os.getpid()))
        return batch.select(["value"])

    # Ray would choose any node for the supervisor. It ignores a soft affinity of an actor without resources.
    (node_id,) = (node["NodeID"] for node in ray.nodes() if node["NodeManagerAddress"] == supervisor_address)
    remote = ray.remote(memory=1 << 20, scheduling_strategy=NodeAffinitySchedulingStrategy(node_id, soft=True))
    with mock.patch.object(deployment, "ray", mock.Mock(wraps=ray, remote=remote)):
        rayqueue.map_topic(
            copy,
            "numbers",
            name,
            name=name,
            fn_args=[bytes(200_000)],  # A restarted supervisor reads an argument of this size from the GCS.
            num_cpus=0,
            resources={f"node:{worker_address}": share},
            concurrency=workers,
        )
    assert any(name in actor.name and actor.node_id == node_id for actor in private.actor_table())


def add_worker(name: str) -> None:
    with rayqueue.AdminClient() as admin:
        admin.scale_stage(name, 2)


def server_processes() -> list[tuple[str, int]]:
    return sorted((process.endpoint, process.pid) for process in rayqueue.status().processes)


def wait_until_recovered() -> None:
    import ray

    wait_until(lambda: sum(node["Alive"] for node in ray.nodes()) == 3, WAIT_S, "Ray to give up the old head")
    for name in STAGES:
        rayqueue.get_stage(name).wait(WAIT_S, until_caught_up=True)
    wait_until(lambda: rayqueue.status().healthy, WAIT_S, "a healthy cluster")


def run_round(number: int, stages: Iterable[str]) -> None:
    """Adds records and items. Checks the items of the previous round, and all results of some stages."""
    end = number * ROUND
    queue = rayqueue.Queue(name="tasks")
    assert [queue.get(timeout=WAIT_S) for _ in range(ROUND)] == list(range(end - ROUND, end))
    assert queue.empty()
    queue.put_nowait_batch(range(end, end + ROUND))
    write_numbers("numbers", range(end - ROUND, end))
    for name in stages:
        assert sorted(int(value) for value in committed_results(name, end)) == list(range(end))
