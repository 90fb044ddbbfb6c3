"""A Ray cluster on the hosts of a `Network`, and the operations that the tests perform on rayqueue there."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

import rayqueue
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.status import ProcessStatus
from rayqueue.errors import ClusterNotRunning
from tests.multihost.hosts import DISK, TIMEOUT_S, Host, Network

DATA_DIR = DISK / "data"
SPOT = {"ray.io/market-type": "spot"}
BROKER_LABEL = {"rayqueue": "broker"}

# All hosts share the cores of one machine, so each broker runs as few processes as possible.
SMALL_BROKERS = {
    "console.enable": False,
    "num.replica.actors": 1,
    "num.standby.replica.actors": 0,
    "offsets.topic.num.partitions": 4,
}
FAST_REPLACEMENT = {"broker.replacement.timeout.ms": 15_000}

_POLL_INTERVAL_S = 1.0


class RayCluster:
    """A Ray cluster that starts with only its head.

    Args:
        network: The network to add the hosts to.
        *head_options: Options of `ray start` for the head.
        python: The interpreter of all nodes.
        **head_resources: Arguments of `Host.start_ray` for the head.

    Attributes:
        head: The host of the head node.
        call: Calls a function in a Ray driver on the head. See `Interpreter.call`.
    """

    def __init__(
        self, network: Network, *head_options: str, python: str | Path = sys.executable, **head_resources: Any
    ) -> None:
        self._network = network
        self._python = python
        self.head = network.add_host(python)
        self.head.start_ray(*head_options, **head_resources)
        self.call = self.head.start_python().call
        self.call(_connect_to_ray)

    # Ray

    def add_nodes(self, count: int, **resources: Any) -> list[Host]:
        """Boots new hosts and joins them to the cluster. `resources` are arguments of `Host.start_ray`."""
        hosts = [self._network.add_host(self._python) for _ in range(count)]
        # A raylet exits if its agents need more than 15 seconds to start, so the nodes do not start concurrently.
        for host in hosts:
            self.join(host, **resources)
        return hosts

    def join(self, host: Host, **resources: Any) -> None:
        """Starts Ray on a running host. `ray start` returns when the node has registered with the head."""
        host.start_ray(head=self.head, **resources)

    def preempt(self, host: Host) -> None:
        """Drains a node as Ray does when the cloud provider announces that it will reclaim the machine."""
        assert self.call(_drain_node, host.address, "DRAIN_NODE_REASON_PREEMPTION")

    def terminate_when_idle(self, host: Host) -> None:
        """Repeats the autoscaler's request to remove an idle node until Ray accepts it."""
        deadline = time.monotonic() + TIMEOUT_S
        while not self.call(_drain_node, host.address, "DRAIN_NODE_REASON_IDLE_TERMINATION"):
            assert time.monotonic() < deadline, f"{host} did not become idle.\n{self.status().format(verbose=True)}"
            time.sleep(_POLL_INTERVAL_S)

    # rayqueue

    def start_rayqueue(self, config: Mapping[str, Any] | None = None, **options: Any) -> None:
        settings = {**SMALL_BROKERS, **(config or {})}
        self.call(lambda: repr(rayqueue.start(data_dir=DATA_DIR, config=settings, **options)))

    def status(self) -> ClusterStatus:
        return self.call(lambda: rayqueue.status())

    def wait_for(self, condition: Callable[[ClusterStatus], object], description: str) -> ClusterStatus:
        """Returns the first status that meets the condition. After a timeout, the error shows the last status."""
        deadline = time.monotonic() + TIMEOUT_S
        while not condition(status := self.status()):
            assert time.monotonic() < deadline, f"Timed out waiting for {description}.\n{status.format(verbose=True)}"
            time.sleep(_POLL_INTERVAL_S)
        return status

    def wait_until_healthy(self, brokers: Collection[Host], voters: int) -> ClusterStatus:
        """Waits until exactly these hosts run brokers, all replicas are in sync, and this many voters are running."""

        def is_healthy(status: ClusterStatus) -> bool:
            partitions = [partition for topic in status.topics for partition in topic.partitions]
            return (
                status.healthy
                and not status.reassigning
                and all(sorted(partition.isr) == sorted(partition.replicas) for partition in partitions)
                and sorted(broker_addresses(status).values()) == addresses(brokers)
                and len(voter_addresses(status)) == len(status.voters) == voters
            )

        return self.wait_for(is_healthy, f"a healthy cluster with {voters} voters and brokers on {brokers}")

    def create_topic(self, topic: str, partitions: int = 1, replication_factor: int | None = None) -> None:
        def create() -> None:
            with rayqueue.AdminClient() as admin:
                admin.create_topic(topic, partitions, replication_factor)

        self.call(create)

    def write(self, topic: str, numbers: range) -> None:
        """Writes one record for each number, and waits for the acknowledgements."""
        self.call(write_numbers, topic, numbers)

    def read(self, topic: str) -> list[int]:
        """Returns the sorted numbers of all records in a topic."""
        return self.call(read_numbers, topic)


def addresses(hosts: Collection[Host]) -> list[str]:
    return sorted(host.address for host in hosts)


def broker_addresses(status: ClusterStatus) -> dict[int, str]:
    """Returns the IP address of each running broker, by broker id."""
    return {broker.broker_id: _address(broker) for broker in status.brokers if broker.state == "running"}


def broker_id(status: ClusterStatus, host: Host) -> int:
    (found,) = (number for number, address in broker_addresses(status).items() if address == host.address)
    return found


def voter_addresses(status: ClusterStatus) -> list[str]:
    """Returns the sorted IP addresses of the running voters."""
    return sorted(
        _address(process)
        for process in status.processes
        if process.role == "coordinator" and process.state == "running" and process.coordinator_id in status.voters
    )


def replicas(status: ClusterStatus, topic: str) -> list[list[int]]:
    """Returns the broker ids of the replicas of each partition."""
    (found,) = (one for one in status.topics if one.name == topic)
    return [partition.replicas for partition in found.partitions]


def _address(process: ProcessStatus) -> str:
    return process.endpoint.rpartition(":")[0]


# The rest of this module runs on the hosts.


def write_numbers(topic: str, numbers: range) -> None:
    with rayqueue.Producer() as producer:
        for future in [producer.produce(topic, str(number), key=str(number)) for number in numbers]:
            future.result(TIMEOUT_S)


def read_numbers(topic: str) -> list[int]:
    with rayqueue.AdminClient() as admin:
        partitions = [(topic, partition.partition) for partition in admin.describe_topic(topic).partitions]
    with rayqueue.Consumer(auto_offset_reset="earliest") as consumer:
        consumer.assign(partitions)
        count = sum(consumer.get_watermark_offsets(partition).high for partition in partitions)
        numbers: list[int] = []
        while len(numbers) < count:
            numbers += [int(message.value) for message in consumer.consume(timeout=1.0)]
    return sorted(numbers)


def _connect_to_ray() -> None:
    import ray

    ray.init("auto", log_to_driver=False, logging_level="ERROR")


def _drain_node(address: str, reason: str) -> bool:
    """Sends the request with which the autoscaler drains a node, and returns whether Ray accepted it."""
    import ray
    from ray.core.generated.autoscaler_pb2 import DrainNodeReason

    (node_id,) = (node["NodeID"] for node in ray.nodes() if node["Alive"] and node["NodeManagerAddress"] == address)
    gcs = ray._raylet.GcsClient(address=ray.get_runtime_context().gcs_address)
    accepted, _ = gcs.drain_node(node_id, DrainNodeReason.Value(reason), b"Requested by a test", 0)
    return accepted


def is_running() -> bool:
    try:
        return bool(rayqueue.status())
    except ClusterNotRunning:
        return False
