"""The parts of a `ClusterStatus`: its findings, and the state of each process, topic, queue and group."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from rayqueue.common.util.clock import utc_text
from rayqueue.common.util.commands import advised

# A summary names this many partitions or rejections.
MAX_LISTED = 5
# The status and the console point out a transaction that has been open for this long.
LONG_TRANSACTION_S = 60.0
# The status mentions a task that has been running, or a backlog that has not moved, for this time.
STALLED_QUEUE_S = 600


@dataclass(frozen=True)
class Finding:
    """One reason why a cluster is not healthy.

    Attributes:
        subject: The affected part of the cluster: `"coordinator"`, `"brokers"`, `"disks"`, `"partitions"`,
            `"groups"`, `"stages"`, `"transactions"`, `"backup"`, or `"queues"`, which includes share groups.
        description: What is wrong.
        advice: How to fix it, or `""` if the description includes that.
    """

    subject: str
    description: str
    advice: str = ""

    def __str__(self) -> str:
        return f"{self.description} {self.advice}".rstrip()


@dataclass(frozen=True)
class ProcessStatus:
    """The state of one process of the cluster.

    Attributes:
        role: `"coordinator"`, `"broker"`, `"replica"`, `"standby"` for a spare replica actor, `"groups"` for a group
            coordinator, or `"console"`.
        broker_id: The broker that the process belongs to, or -1.
        slot: The number of a replica actor within its broker, or -1.
        state: `"running"`, `"starting"`, `"waiting"`, `"failed"`, or `"gone"` if the process does not respond.
        problem: The reason why the process is not running, or `""`.
        endpoint: The `host:port` of its internal listener, or `""`.
        pid: The process id on its node.
        node_id: The id of the Ray node.
        data_dir: The directory that the process uses.
        log_file: The path of the log file on its node.
        started_ms: The time of the most recent start in milliseconds since the epoch, or 0 if it is unknown.
        coordinator_id: The id of a coordinator, or -1.
        quorum_role: For a coordinator, `"active"`, `"standby"`, or `"empty"` before the cluster has been created.
        drain: For a broker that is out of service, `"removing"`, `"draining"` or `"lost"`. Otherwise `""`.
        kafka_node_id: For a replica actor, the id by which Kafka clients know it. Otherwise -1.
        disk_problem: The reason why the process cannot write to its directory, or `""`.
        release: The version of rayqueue that the process runs, or `""` if it did not respond.
        max_feature_level: The highest feature level that this release supports, or 0 if it is unknown.
        codec: `"compiled"` if the process uses the optional extension, `"plain"` if it does not, or `""` if it did not
            respond.
        external_port: The port that its external listener listens on, or 0.
        external_endpoint: The `host:port` that this listener advertises, or `""`.
        disk_free_bytes: For a coordinator or a replica actor, the free space on the disk of its directory. It is `None`
            for other processes, and if it is unknown.
    """

    role: str
    broker_id: int
    slot: int
    state: str
    problem: str
    endpoint: str
    pid: int
    node_id: str
    data_dir: str
    log_file: str
    started_ms: int = 0
    coordinator_id: int = -1
    quorum_role: str = ""
    drain: str = ""
    kafka_node_id: int = -1
    disk_problem: str = ""
    release: str = ""
    max_feature_level: int = 0
    codec: str = ""
    external_port: int = 0
    external_endpoint: str = ""
    disk_free_bytes: int | None = None

    @property
    def name(self) -> str:
        """The name of the process in messages, such as `"broker 0 replica 1"`."""
        if self.role == "coordinator":
            return f"coordinator {self.coordinator_id}" if self.coordinator_id >= 0 else "coordinator"
        suffix = {"broker": "", "replica": f" replica {self.slot}"}.get(self.role, f" {self.role}")
        return f"broker {self.broker_id}{suffix}"


@dataclass(frozen=True)
class NodePorts:
    """The ports of one listener on one node.

    Attributes:
        listener: `"external"` or `"internal"`. The port of the web console belongs to the internal listener.
        node: The host of the node on the cluster's network.
        ports: The ports that the node's processes listen on, in ascending order.
        advertised_host: The host that clients connect to.
        advertised_ports: The ports that clients connect to, in the same order.
    """

    listener: str
    node: str
    ports: list[int]
    advertised_host: str
    advertised_ports: list[int]

    @property
    def summary(self) -> str:
        """The ports as ranges, with the advertised address first if it differs."""
        own = f"{self.node} ports {_format_ranges(self.ports)}"
        if self.advertised_ports != self.ports:
            return f"{self.advertised_host} ports {_format_ranges(self.advertised_ports)}, forwarded to {own}"
        if self.advertised_host != self.node:
            return f"{self.advertised_host} ports {_format_ranges(self.ports)}, forwarded to {self.node}"
        return own


@dataclass(frozen=True)
class PartitionStatus:
    """The replication state of a partition.

    Attributes:
        partition: The partition number.
        leader: The broker id of the leader, or -1 if there is no leader.
        leader_epoch: A number that increases with every leader election.
        replicas: The broker ids of all replicas.
        isr: The broker ids of the in-sync replicas.
        offline: Whether the partition can be neither read nor written.
        elr: The eligible leader replicas, which are out of sync but have every acknowledged record (KIP-966).
        adding: The replicas that a reassignment is adding.
        removing: The replicas that a reassignment will remove.
        min_isr: The topic's `min.insync.replicas`.
        unclean: Whether the leader was chosen in an unclean election, and may lack acknowledged records.
        suspect: The replicas that found corrupt or missing data and have not recovered yet.
        damaged: The replicas that have a corrupt batch and wait for their repair. They can be in sync.
    """

    partition: int
    leader: int
    leader_epoch: int
    replicas: list[int]
    isr: list[int]
    offline: bool
    elr: list[int] = field(default_factory=list)
    adding: list[int] = field(default_factory=list)
    removing: list[int] = field(default_factory=list)
    min_isr: int = 1
    unclean: bool = False
    suspect: list[int] = field(default_factory=list)
    damaged: Sequence[int] = ()  # A stored item can lack this field, and then gets the attribute of the class.

    @property
    def under_replicated(self) -> bool:
        """Whether a replica is out of sync. Replicas that are being added do not count."""
        return not set(self.replicas) - set(self.adding) <= set(self.isr)

    @property
    def under_min_isr(self) -> bool:
        """Whether writes with `acks=all` are rejected because too few replicas are in sync."""
        return len(self.isr) < self.min_isr

    @property
    def reassigning(self) -> bool:
        """Whether a reassignment is in progress."""
        return bool(self.adding or self.removing)

    @property
    def reassignment_wait(self) -> str:
        """The reason why the reassignment has not completed, or `""` if there is no reassignment."""
        if not self.reassigning:
            return ""
        if self.removing and (suspect := [replica for replica in self.suspect if replica not in self.removing]):
            return (
                f"waiting for the suspect replicas on brokers {format_ids(suspect)} to recover, because brokers "
                f"{format_ids(self.removing)} may have the only good copy of some records"
            )
        if self.removing and (damaged := [replica for replica in self.damaged if replica not in self.removing]):
            return (
                f"waiting for the repair of the damaged replicas on brokers {format_ids(damaged)}, because brokers "
                f"{format_ids(self.removing)} may have the only good copy of some records. Bring back the replicas "
                "that are offline, or reassign the partition to brokers without damage"
            )
        if self.offline:
            return "waiting for the partition to have a leader"
        lagging = [replica for replica in self.adding if replica not in self.isr] or [
            replica for replica in self.replicas if replica not in (*self.isr, *self.removing)
        ]
        return (
            f"waiting for brokers {format_ids(lagging)} to catch up"
            if lagging
            else "waiting for the replicas to be online"
        )

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        health = {"under_replicated": self.under_replicated, "under_min_isr": self.under_min_isr}
        reassignment = {"reassigning": self.reassigning, "reassignment_wait": self.reassignment_wait}
        return {**dataclasses.asdict(self), **health, **reassignment}


@dataclass(frozen=True)
class TopicStatus:
    """The replication state of a topic.

    Attributes:
        name: The name of the topic.
        typed: Whether the topic has a schema.
        partitions: The partitions, in order.
        compacted: Whether the topic keeps only the latest record of each key.
        key_column: The key column of a typed topic, or `""`.
    """

    name: str
    typed: bool
    partitions: list[PartitionStatus]
    compacted: bool = False
    key_column: str = ""


@dataclass(frozen=True)
class QueueStatus:
    """The items of a queue, as its leader has counted them within the last second.

    The three counts of items are `None` while the queue is offline, and `dead_letters` while its dead-letter queue is.

    Attributes:
        name: The name of the queue.
        ready: The number of items that wait for a worker.
        delayed: The number of items that wait for the end of a delay.
        in_flight: The number of items that workers have received and have not finished.
        dead_letters: The number of items in its dead-letter queue.
        longest_task_s: The time for which its oldest task has been running since the last failover, in seconds.
        idle_s: The time since its last delivery or failover, in seconds.
    """

    name: str
    ready: int | None = 0
    delayed: int | None = 0
    in_flight: int | None = 0
    dead_letters: int | None = 0
    longest_task_s: float = 0.0
    idle_s: float = 0.0

    @property
    def notes(self) -> list[str]:
        """What may need a person, although it can also be intended."""
        notes = []
        if self.dead_letters:
            notes.append(
                f"Queue {self.name!r} has dead letters. Run {advised('queue dead-letters', self.name)} to see their "
                f"errors, and {advised('queue resend', self.name)} to retry them."
            )
        if self.longest_task_s >= STALLED_QUEUE_S:
            notes.append(
                f"A task of queue {self.name!r} has been running for {self.longest_task_s:,.0f} s. If it hangs, "
                "restart its worker, and give the queue a time limit."
            )
        elif self.ready and self.idle_s >= STALLED_QUEUE_S:
            notes.append(
                f"Queue {self.name!r} has delivered nothing for {self.idle_s:,.0f} s, although items are ready. Check "
                "whether its workers have stopped or hang."
            )
        return notes


@dataclass(frozen=True)
class GroupStatus:
    """A summary of a consumer group.

    Attributes:
        group: The group id.
        state: The same as `GroupSummary.state`.
        members: The number of members.
        lag: The total lag in records, or `None` if it is unknown.
    """

    group: str
    state: str
    members: int
    lag: int | None


@dataclass(frozen=True)
class TransactionStatus:
    """A summary of a transaction that has been open for a minute or longer.

    Attributes:
        transactional_id: The `transactional.id` of its producer.
        state: The same as `TransactionDescription.state`.
        age_s: The time since it started, in seconds.
        partitions: The partitions that it blocks, as in `"clicks 0-3,7; flights 1"`.
    """

    transactional_id: str
    state: str
    age_s: float
    partitions: str

    @property
    def summary(self) -> str:
        """All attributes in one line."""
        blocked = self.partitions or "no partition"
        return f"{self.transactional_id or '(unknown id)'}: {self.state}, {self.age_s:,.0f} s old, blocks {blocked}"


@dataclass(frozen=True)
class RejectionStatus:
    """The requests that the cluster has rejected with one error for one topic.

    Attributes:
        topic: The topic, or `""` for requests without a valid topic name and for topics beyond the limit of 32 for
            each error and process.
        error: The name of the error, such as `"RecordTooLarge"`.
        count: The number of rejections since the processes started.
        time_ms: The time of the latest rejection in milliseconds since the epoch.
        client: The id and the address of the client that received it.
        message: Its error message.
    """

    topic: str
    error: str
    count: int
    time_ms: int
    client: str
    message: str

    @property
    def summary(self) -> str:
        """The count, the topic, the error and the client in one line."""
        topic = f" for topic {self.topic}" if self.topic else ""
        return f"{self.count}{topic} with {self.error}, last at {utc_text(self.time_ms)} from {self.client}"


@dataclass(frozen=True)
class RestartStatus:
    """The recent unplanned restarts of one server that have the same cause.

    Attributes:
        process: The name of its Ray actor within the cluster, such as `"broker-0/replica-1"`.
        node_id: The id of its Ray node.
        cause: `"out of memory"` if Ray's memory monitor has killed it. Any other exit or kill is a `"crash"`.
        count: The number of restarts. Ray keeps the last ten of each actor.
        time_ms: The time of the latest exit in milliseconds since the epoch.
        detail: The start of Ray's message about that exit.
    """

    process: str
    node_id: str
    cause: str
    count: int
    time_ms: int
    detail: str

    @property
    def summary(self) -> str:
        """The count, the process, the cause and the time in one line."""
        place = f"{self.process} on node {self.node_id[:8]}"
        return f"{self.count} of {place} ({self.cause}), last at {utc_text(self.time_ms)}"


def abbreviate(partition_lines: list[str]) -> list[str]:
    """Keeps the first few lines, and replaces the others with their number."""
    if len(partition_lines) <= MAX_LISTED + 1:
        return partition_lines
    omitted = len(partition_lines) - MAX_LISTED
    return [*partition_lines[:MAX_LISTED], f"The same applies to {omitted} more partitions."]


def format_ids(ids: list[int]) -> str:
    """Returns ids as a list with commas."""
    return ",".join(map(str, ids))


def _format_ranges(numbers: list[int]) -> str:
    """Formats ascending numbers as in "1, 3-5"."""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])]
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
