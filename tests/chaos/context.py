"""The cluster and the clients of a run, with the queries that faults use to choose targets and observe effects."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import NamedTuple

import rayqueue
from rayqueue.client.admin.descriptions import ClusterDescription, TopicDescription
from rayqueue.common.health.status import ProcessStatus
from rayqueue.common.protocol.groups import shard_of
from tests.chaos.faults.outcome import TargetUnavailable
from tests.chaos.proxy import Proxy
from tests.chaos.ray_cluster import ChaosCluster
from tests.chaos.waiting import wait_for
from tests.chaos.workload import Workload

# After `kill-everything`, Ray restarts about a dozen processes. That takes a minute on two busy cores.
RESPONSE_TIMEOUT_S = 120.0


class Leader(NamedTuple):
    """The leader of a partition. `broker_id` is negative while the partition has no leader."""

    broker_id: int
    epoch: int


@dataclass
class FaultContext:
    """The parts of a run that a fault can act on.

    Attributes:
        random: The seeded generator that chooses the targets and the pauses between faults.
        proxy: The proxy that carries all connections, or None if the processes connect directly.
        lost_brokers: The ids of the brokers whose disks a fault has deleted.
    """

    cluster: ChaosCluster
    workload: Workload
    admin: rayqueue.AdminClient
    random: random.Random
    proxy: Proxy | None = None
    lost_brokers: set[int] = field(default_factory=set)

    def describe_topic(self) -> TopicDescription:
        """Describes the workload's topic. Retries until a broker responds."""
        return wait_for(lambda: self.admin.describe_topic(self.workload.topic), RESPONSE_TIMEOUT_S, "a broker")

    def describe_cluster(self) -> ClusterDescription:
        """Describes the cluster. Retries until a broker responds."""
        return wait_for(self.admin.describe_cluster, RESPONSE_TIMEOUT_S, "a broker")

    def leaders(self) -> dict[int, Leader]:
        """Returns the leader of each partition."""
        return {p.partition: Leader(p.leader, p.leader_epoch) for p in self.describe_topic().partitions}

    def followers(self, partition: int) -> set[int]:
        """Returns the ids of the brokers that hold the followers of a partition."""
        description = self.describe_topic().partitions[partition]
        return set(description.replicas) - {description.leader}

    def processes(self, role: str = "") -> list[ProcessStatus]:
        """Returns the processes that respond, optionally only those of one role. Waits until there is at least one."""
        return wait_for(lambda: self.cluster.processes(role), RESPONSE_TIMEOUT_S, f"a {role or 'process'} to respond")

    def broker_processes(self, broker_id: int) -> list[ProcessStatus]:
        """Returns a broker's own process and the other processes that belong to it, such as its replica actors."""
        return [process for process in self.processes() if process.broker_id == broker_id]

    def replica_actors(self, broker_ids: set[int]) -> list[ProcessStatus]:
        """Returns the replica actors of the given brokers.

        Raises:
            TargetUnavailable: None of these replica actors responds.
        """
        actors = [process for process in self.processes("replica") if process.broker_id in broker_ids]
        if not actors:
            raise TargetUnavailable(f"no replica actor of brokers {sorted(broker_ids)} responds")
        return actors

    def choose_leader(self) -> tuple[int, int]:
        """Chooses a random partition that has a leader. Returns the partition and the leader's broker id.

        Raises:
            TargetUnavailable: No partition has a leader.
        """
        candidates = [
            (partition, leader.broker_id) for partition, leader in self.leaders().items() if leader.broker_id >= 0
        ]
        if not candidates:
            raise TargetUnavailable("no partition has a leader")
        return self.random.choice(sorted(candidates))

    def choose_follower(self) -> ProcessStatus:
        """Chooses a replica actor that follows a random partition. It may also lead other partitions."""
        partition, _ = self.choose_leader()
        return self.random.choice(self.replica_actors(self.followers(partition)))

    def active_coordinator(self) -> ProcessStatus:
        """Returns the coordinator whose address the brokers report as the active one.

        Raises:
            TargetUnavailable: That coordinator does not respond.
        """
        coordinators = self.processes("coordinator")
        if len(coordinators) == 1:
            return coordinators[0]
        address = self.describe_cluster().coordinator
        for coordinator in coordinators:
            if coordinator.endpoint == address:
                return coordinator
        raise TargetUnavailable(f"the active coordinator at {address!r} does not respond")

    def group_coordinator_id(self, group: str) -> int:
        """Returns the id of the broker that leads the partition with a group's state. It is negative if none does."""
        partitions = self.admin.describe_topic(self.workload.coordinator_topic).partitions
        return partitions[shard_of(group, len(partitions))].leader

    def coordinator_epoch(self) -> int:
        """Returns the coordinator epoch in the metadata of one of the brokers."""
        return self.describe_cluster().coordinator_epoch

    def all_voters_running(self) -> bool:
        """Returns whether the quorum has as many voters as the cluster has nodes, and all of them are running."""
        status = self.cluster.status()
        running = {p.coordinator_id for p in status.processes if p.role == "coordinator" and p.state == "running"}
        return len(status.voters) == len(self.cluster.nodes) and running >= set(status.voters)

    def all_in_sync(self) -> bool:
        """Returns whether every partition has a leader, and every replica that still has its disk is in the ISR."""
        partitions = [p for topic in self.workload.topics for p in self.admin.describe_topic(topic).partitions]
        return all(p.leader >= 0 and set(p.isr) == set(p.replicas) - self.lost_brokers for p in partitions)
