"""rayqueue as a system under test."""

from __future__ import annotations

import contextlib
import shutil
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import rayqueue
from benchmarks import host
from benchmarks.nodes import Node
from benchmarks.systems.base import RAYQUEUE, Processes, Settings, System, wait_until
from benchmarks.systems.kafka_clients import KafkaClients
from rayqueue.cli.perf.clients import RayqueueReader, RayqueueWriter
from rayqueue.common.format.schema.type_text import parse_schema
from rayqueue.common.util.files import MAX_RESERVE_SHARE

if TYPE_CHECKING:
    import ray.data

    from rayqueue.cluster import Cluster


@dataclass(frozen=True)
class RayqueueClients:
    """Creates rayqueue clients. Producers are idempotent and use `acks=all` by default.

    Attributes:
        connection: The settings with which a client connects.
        mapped_reads: Whether consumers may map the segments. A replicated cluster normally spans several hosts, so its
            consumers receive the records over a socket.
    """

    connection: dict[str, Any]
    mapped_reads: bool

    def writer(self, topic: str, settings: Settings) -> RayqueueWriter:
        return RayqueueWriter(topic, {**self.connection, **settings})

    def reader(self, topic: str, settings: Settings) -> RayqueueReader:
        return RayqueueReader(topic, {**self.connection, "mapped.reads": self.mapped_reads, **settings})


class RayqueueSystem(System):
    """A rayqueue cluster on Ray.

    Attributes:
        cluster_name: The name under which Ray knows the cluster.
        connection: The keyword arguments with which any rayqueue client connects.
        schema_registry: The settings with which confluent-kafka's client connects to the cluster's schema registry.
    """

    def __init__(self, cluster: Cluster, admin: rayqueue.AdminClient, nodes: list[Node], brokers: int) -> None:
        self.cluster_name = cluster.name
        self.connection: dict[str, Any] = {"bootstrap_servers": cluster.bootstrap_servers, "token": cluster.token}
        self.schema_registry = {"url": cluster.schema_registry_url, "basic.auth.user.info": f"token:{cluster.token}"}
        clients = RayqueueClients(self.connection, mapped_reads=brokers == 1)
        super().__init__(RAYQUEUE, brokers, clients, KafkaClients(cluster.bootstrap_servers, cluster.token))
        self._cluster = cluster
        self._admin = admin
        self._nodes = {node.id: node for node in nodes}

    @contextlib.contextmanager
    def allowing_segments_of(self, size: int) -> Iterator[None]:
        """Sets the disk's reserve to twice `size` in the block, because a segment ends at half of the reserve.

        Raises:
            RuntimeError: A disk is too small for that reserve, so rayqueue's segments would be smaller than Kafka's.
        """
        reserve = 2 * size
        for node in self._nodes.values():
            if node.run(shutil.disk_usage, node.directory).total * MAX_RESERVE_SHARE < reserve:
                required_gib = reserve / MAX_RESERVE_SHARE / 2**30
                raise RuntimeError(f"This workload needs a disk of {required_gib:g} GiB. Choose one with --data-dir.")
        self._admin.alter_cluster_config({"log.disk.reserved.bytes": reserve})
        try:
            yield
        finally:
            self._admin.alter_cluster_config({"log.disk.reserved.bytes": None})

    @contextlib.contextmanager
    def queue(self) -> Iterator[rayqueue.Queue]:
        """Creates a queue, and deletes it afterwards. It has a name, because only a named queue must be durable."""
        queue = rayqueue.Queue(name=f"queue{next(self._topic_numbers)}", **self.connection)
        try:
            yield queue
        finally:
            queue.delete()
            queue.shutdown()

    def create_topic(self, topic: str, partitions: int, config: Settings) -> None:
        """Creates a topic. As in Kafka's protocol, the settings `schema` and `key.column` describe a typed topic."""
        settings = dict(config)
        schema = settings.pop("schema", None)
        schema = parse_schema(schema) if isinstance(schema, str) else schema
        key_column = settings.pop("key.column", None)
        self._admin.create_topic(topic, partitions, self.replication_factor, settings, schema, key_column=key_column)

    def delete_topic(self, topic: str) -> None:
        node, log_dir = self.leader_node(topic), Path(self._partition(topic).path)
        self._admin.delete_topic(topic)
        wait_until(lambda: not node.run(log_dir.exists), f"the files of rayqueue topic {topic} to be deleted")

    def is_in_sync(self, topic: str) -> bool:
        partitions = self._admin.describe_topic(topic).partitions
        in_sync = all(len(partition.isr) == self.replication_factor and not partition.error for partition in partitions)
        return in_sync and all(process.state == "running" for process in self._cluster.status().processes)

    def message_count(self, topic: str) -> int:
        return sum(partition.end_offset or 0 for partition in self._admin.describe_topic(topic).partitions)

    def disk_bytes(self, topic: str) -> int:
        nodes = {process.endpoint: self._nodes[process.node_id] for process in self._cluster.status().processes}
        partitions = self._admin.describe_topic(topic).partitions
        return sum(nodes[one.endpoint].run(host.total_file_size, Path(one.path), "*") for one in partitions)

    def leader_process(self, topic: str) -> tuple[Node, int]:
        endpoint = self._partition(topic).endpoint
        leader = next(process for process in self._cluster.status().processes if process.endpoint == endpoint)
        return self._nodes[leader.node_id], leader.pid

    def leader_broker_processes(self, topic: str) -> tuple[Node, list[int]]:
        broker_id = self._partition(topic).leader
        processes = [process for process in self._cluster.status().processes if process.broker_id == broker_id]
        return self._nodes[processes[0].node_id], [process.pid for process in processes]

    def processes(self, role: str | None = None) -> Processes:
        return self._select_processes(lambda process: role in (None, process.role))

    def running_standbys(self) -> int:
        return sum(
            (process.role, process.state) == ("standby", "running") for process in self._cluster.status().processes
        )

    def broker_processes(self) -> Processes:
        """Returns the processes that belong to a broker."""
        return self._select_processes(lambda process: process.broker_id >= 0)

    def _select_processes(self, is_wanted: Callable[[Any], bool]) -> Processes:
        pids: Processes = {}
        for process in filter(is_wanted, self._cluster.status().processes):
            pids.setdefault(self._nodes[process.node_id], []).append(process.pid)
        return pids

    def read_dataset(self, topic: str, end_offset: int | None = None) -> ray.data.Dataset:
        return rayqueue.read_topic(topic, end_offset=end_offset or "latest", **self.connection)

    def _partition(self, topic: str) -> Any:
        return self._admin.describe_topic(topic).partitions[0]


@contextlib.contextmanager
def start_rayqueue(
    nodes: list[Node],
    brokers: int,
    config: Settings | None = None,
    node_selector: dict[str, str] | None = None,
) -> Iterator[RayqueueSystem]:
    """Starts a cluster and shuts it down afterwards.

    It sets `flush.messages=1` explicitly, so that a run with `--checkout` has the same guarantee for every release.
    """
    name = f"bench-{uuid.uuid4().hex[:8]}"
    try:
        settings = {"log.flush.interval.messages": 1, **(config or {})}
        cluster = rayqueue.start(name, brokers, nodes[0].directory / name, settings, node_selector=node_selector)
        with rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers, token=cluster.token) as admin:
            yield RayqueueSystem(cluster, admin, nodes, brokers)
    finally:
        rayqueue.shutdown(name)
