"""The result of `rayqueue.status`, and its formatting as text and as JSON. `model` decides what is a problem."""

from __future__ import annotations

import dataclasses
import textwrap
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby
from typing import Any

from rayqueue.common.config.names import INTERNAL_TOPICS, dead_letter_queue_name, is_generated_queue_name
from rayqueue.common.config.settings import size_text
from rayqueue.common.health.backup import BackupStatus
from rayqueue.common.health.stages import StageStatus, activity_cells, backlog_cells, command_argument, stage_notes
from rayqueue.common.network.addresses import is_loopback_host, parse_addresses
from rayqueue.common.util.commands import ADVISED_COMMAND, advised, for_cluster, words_and_commands
from rayqueue.common.util.error_text import printable

WIDTH = 100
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
    damaged: list[int] = field(default_factory=list)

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
        return f"{self.count}{topic} with {self.error}, last at {_utc(self.time_ms)} from {self.client}"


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
        return f"{self.count} of {self.process} on node {self.node_id[:8]} ({self.cause}), last at {_utc(self.time_ms)}"


@dataclass(frozen=True, repr=False)
class ClusterStatus:
    """The state of a cluster at one moment. Print it for a summary.

    Attributes:
        name: The name of the cluster.
        cluster_id: The cluster's unique id.
        bootstrap_servers: The broker addresses for clients. They are those of the external listener if the cluster has
            one, unless it was queried through its internal listener.
        needs_token: Whether the programs of the cluster's own Unix user must present the access token too.
        data_dir: The data directory on the coordinator's node, or `""` if the cluster was queried by address.
        coordinator_epoch: A number that increases whenever a coordinator becomes active.
        metadata_index: The next index in the metadata log.
        processes: All processes of the cluster.
        topics: All topics.
        findings: The reasons why the cluster is not healthy. The list is empty if it is healthy.
        voters: The ids of the coordinators that vote in the metadata quorum.
        groups: The consumer groups, sorted by name. A very long list is truncated.
        more_groups: The number of groups that are not listed.
        rejections: The kinds of request that were rejected in the last 15 minutes, with the latest first. They do not
            affect `healthy`, because their cause is usually in a client.
        groups_error: The reason why the groups could not be listed, or `""`.
        console_url: The URL of the web console. It is `None` if the console is disabled or has not started yet, or if
            the cluster was queried by address. The console is among the `processes`, but never among the `problems`.
        pending_settings: The changed settings that are not in effect yet, by name. The value is `"restart"` if a
            rolling restart applies the setting, and `"node"` if the cluster must be shut down and started.
        feature_level: The level that decides what the processes write, or 0 if no coordinator is active.
        long_transactions: The transactions that have been open for a minute or longer, oldest first. A large write can
            take that long, so they affect `healthy` only if they hang or exceed `transaction.max.timeout.ms`.
        transactions_error: The reason why the transactions could not be listed, or `""`.
        schema_registry_url: The URLs of the schema registry at the addresses of `bootstrap_servers`.
        queues: The queues that have items or dead letters, sorted by name. A very long list is truncated. A backlog and
            dead letters do not affect `healthy`.
        stages: The stages of `map_topic`, sorted by group. If they are unknown, `groups_error` or a finding about
            `__consumer_offsets` has the reason.
        obstacles: The reasons not to stop a broker now. Only the first few replicas that are out of sync are listed.
        restarts: The unplanned restarts of the last 15 minutes, with the latest first. They affect `healthy` only if
            Ray has killed servers on one node at least three times for lack of memory.
        backup: The state of the backup, or `None` if it is off or no coordinator is active.
        queried_address: The bootstrap servers through which the cluster was queried, or `""` if it was found by name.
    """

    name: str
    cluster_id: str
    bootstrap_servers: str
    needs_token: bool
    data_dir: str
    coordinator_epoch: int
    metadata_index: int
    processes: list[ProcessStatus] = field(default_factory=list)
    topics: list[TopicStatus] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    voters: list[int] = field(default_factory=list)
    groups: list[GroupStatus] = field(default_factory=list)
    more_groups: int = 0
    rejections: list[RejectionStatus] = field(default_factory=list)
    groups_error: str = ""
    console_url: str | None = None
    pending_settings: dict[str, str] = field(default_factory=dict)
    feature_level: int = 0
    long_transactions: list[TransactionStatus] = field(default_factory=list)
    transactions_error: str = ""
    schema_registry_url: str = ""
    queues: list[QueueStatus] = field(default_factory=list)
    stages: list[StageStatus] = field(default_factory=list)
    obstacles: list[str] = field(default_factory=list)
    restarts: list[RestartStatus] = field(default_factory=list)
    backup: BackupStatus | None = None
    queried_address: str = ""

    def for_cluster(self, text: str) -> str:
        """Adds the name or the address of this cluster to the commands that a text advises, such as a finding's."""
        return for_cluster(text, self.name, self.queried_address)

    def finding_for_cluster(self, finding: Finding) -> Finding:
        """Applies `for_cluster` to the texts of a finding."""
        return Finding(finding.subject, self.for_cluster(finding.description), self.for_cluster(finding.advice))

    @property
    def problems(self) -> list[str]:
        """The text of each finding. Its commands select this cluster."""
        return [self.for_cluster(str(finding)) for finding in self.findings]

    @property
    def healthy(self) -> bool:
        """Whether the cluster has no problems."""
        return not self.findings

    @property
    def ready(self) -> bool:
        """Whether all brokers and voters are running and in sync, so that any one broker may be stopped."""
        return not self.obstacles

    @property
    def headline(self) -> str:
        """One sentence that states whether the cluster is healthy."""
        title = f"{self.name} ({self.cluster_id})" if self.name and self.cluster_id else self.name or self.cluster_id
        return f"Cluster {title} is {'healthy' if self.healthy else 'NOT healthy'}."

    @property
    def releases(self) -> list[str]:
        """The versions of rayqueue that the processes run. There are several during an upgrade."""
        return sorted({process.release for process in self.processes if process.release})

    @property
    def release_summary(self) -> str:
        """The releases and the feature level in one line."""
        level = f"feature level {self.feature_level}" if self.feature_level else ""
        return ", ".join(filter(None, [" and ".join(self.releases), level]))

    @property
    def codec_summary(self) -> str:
        """The codec that the processes use. If they differ, it names the processes without the extension."""
        codecs = {process.codec for process in self.processes if process.codec}
        if len(codecs) <= 1:
            return "".join(codecs)
        return f"compiled, but plain in {', '.join(one.name for one in self.processes if one.codec == 'plain')}"

    @property
    def upgrade_advice(self) -> str:
        """The next step of an incomplete upgrade, or `""`. An incomplete upgrade does not affect `healthy`."""
        if len(self.releases) > 1:
            command = self.for_cluster(advised("upgrade"))
            return f"The processes run different releases. Run {command} with the release that you want."
        supported = min((process.max_feature_level for process in self.processes if process.release), default=0)
        if 0 < self.feature_level < supported:
            command = self.for_cluster(advised("upgrade", finalize=True))
            return f"The release supports feature level {supported}. Run {command} to enable it."
        return ""

    @property
    def brokers(self) -> list[ProcessStatus]:
        """The broker processes, sorted by id."""
        return [process for process in self.processes if process.role == "broker"]

    @property
    def disk_free_bytes(self) -> dict[int, int | None]:
        """The free disk space of each broker by id. It is `None` for a broker that is gone."""
        # The replica actors of a broker share its directory.
        measured = {one.broker_id: one.disk_free_bytes for one in self.processes if one.disk_free_bytes is not None}
        return {broker.broker_id: measured.get(broker.broker_id) for broker in self.brokers}

    @property
    def coordinator(self) -> ProcessStatus:
        """The active coordinator, or any coordinator if none is active."""
        found = [process for process in self.processes if process.role == "coordinator"]
        return next((process for process in found if process.quorum_role == "active"), found[0])

    @property
    def ports(self) -> list[NodePorts]:
        """The ports that a firewall must let through. The external port of a process that is gone is not known."""
        found: defaultdict[tuple[str, str, str], list[tuple[int, int]]] = defaultdict(list)
        for process in self.processes:
            if process.endpoint:
                ((node, port),) = parse_addresses(process.endpoint)
                found["internal", node, node].append((port, port))
                if process.external_endpoint:
                    ((host, advertised_port),) = parse_addresses(process.external_endpoint)
                    found["external", node, host].append((process.external_port, advertised_port))
        return [
            NodePorts(listener, node, sorted(own for own, _ in pairs), host, sorted(other for _, other in pairs))
            for (listener, node, host), pairs in sorted(found.items())
        ]

    @property
    def partitions(self) -> int:
        """The total number of partitions."""
        return sum(len(topic.partitions) for topic in self.topics)

    @property
    def under_replicated(self) -> list[tuple[str, int]]:
        """The `(topic, partition)` pairs that have an out-of-sync replica."""
        return self._select(lambda p: p.under_replicated)

    @property
    def under_min_isr(self) -> list[tuple[str, int]]:
        """The `(topic, partition)` pairs that have fewer than `min.insync.replicas` in-sync replicas."""
        return self._select(lambda p: p.under_min_isr)

    @property
    def reassigning(self) -> list[tuple[str, int]]:
        """The `(topic, partition)` pairs that are being reassigned."""
        return self._select(lambda p: p.reassigning)

    @property
    def offline(self) -> list[tuple[str, int]]:
        """The `(topic, partition)` pairs that can be neither read nor written."""
        return self._select(lambda p: p.offline)

    @property
    def unclean(self) -> list[tuple[str, int]]:
        """The `(topic, partition)` pairs whose leader was chosen in an unclean election."""
        return self._select(lambda p: p.unclean)

    @property
    def suspect(self) -> list[tuple[str, int]]:
        """The `(topic, partition)` pairs that have a replica with corrupt or missing data."""
        return self._select(lambda p: bool(p.suspect))

    def _select(self, predicate: Callable[[PartitionStatus], bool]) -> list[tuple[str, int]]:
        return [(t.name, p.partition) for t in self.topics for p in t.partitions if predicate(p)]

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        counts = {
            "partitions": self.partitions,
            "under_replicated": len(self.under_replicated),
            "under_min_isr": len(self.under_min_isr),
            "offline": len(self.offline),
            "reassigning": len(self.reassigning),
            "unclean": len(self.unclean),
            "suspect": len(self.suspect),
        }
        topics = [
            {"name": t.name, "typed": t.typed, "partitions": [p.to_dict() for p in t.partitions]} for t in self.topics
        ]
        verdict = {"healthy": self.healthy, "problems": self.problems, "upgrade_advice": self.upgrade_advice}
        verdict["ready"] = self.ready
        verdict["findings"] = [dataclasses.asdict(self.finding_for_cluster(finding)) for finding in self.findings]
        ports = [dataclasses.asdict(one) for one in self.ports]
        stages = [stage.to_dict() for stage in self.stages]
        return {**dataclasses.asdict(self), "topics": topics, "ports": ports, "stages": stages, **verdict, **counts}

    def format(self, verbose: bool = False) -> str:
        """Format the status as text that fits 100 columns. A longer file path, address or command is not split.

        Args:
            verbose: Whether to include every process, port, partition and unnamed queue, the internal topics, the
                ledgers of sources and the groups of stages. Their problems are always included.
        """
        lines = self._wrap(self.headline)
        if self.problems:
            lines += ["", "Problems:"]
        for problem in self.problems:
            lines += self._wrap(problem, "  - ", "    ", break_long_words=True)
        lines += self._stage_summary()
        unnamed_queues = set() if verbose else self._unnamed_queues()
        lines += self._partition_details() if verbose else self._topic_summary(unnamed_queues)
        lines += self._queue_summary(unnamed_queues)
        lines += self._group_summary(verbose)
        lines += self._notices(verbose)
        lines += self._cluster_summary(verbose)
        if verbose:
            lines += self._process_details()
            lines += self._port_summary()
        return "\n".join(lines)

    def __repr__(self) -> str:
        return self.format()

    def _wrap(self, text: str, first_indent: str = "", indent: str = "  ", break_long_words: bool = False) -> list[str]:
        """Returns the lines of a paragraph. An advised command is never split, because a shell would run each line."""
        lines = [first_indent]
        for word in words_and_commands(self.for_cluster(printable(text.replace("\n", " ")))):
            is_splittable = break_long_words and not ADVISED_COMMAND.search(word)
            for part in textwrap.wrap(word, WIDTH - len(indent), break_on_hyphens=False) if is_splittable else [word]:
                if lines == [first_indent]:
                    lines[0] += part
                elif len(lines[-1]) + len(part) < WIDTH:
                    lines[-1] += f" {part}"
                else:
                    lines.append(indent + part)
        return [] if lines == [first_indent] else lines

    def _cluster_summary(self, verbose: bool) -> list[str]:
        broker_states = Counter(map(_process_state, self.brokers))
        free_space = [
            f"{size_text(free)} on broker {broker_id}"
            for broker_id, free in self.disk_free_bytes.items()
            if free is not None
        ]
        fields = {
            "Brokers": ", ".join(f"{count} {state}" for state, count in broker_states.items()),
            "Free disk space": ", ".join(free_space),
            "Bootstrap servers": self.bootstrap_servers or "none",
            "Console": self._console_summary(),
            "Token": "required" if self.needs_token else "",
            "Backup": self.backup.summary if self.backup else "",
            "Release": self.release_summary,
        }
        if verbose:
            problem_counts = {
                "offline": self.offline,
                "under-replicated": self.under_replicated,
                "below min.insync.replicas": self.under_min_isr,
                "being reassigned": self.reassigning,
            }
            counts = [f"{len(found)} {label}" for label, found in problem_counts.items() if found]
            fields |= {
                "Codec": self.codec_summary,
                "Schema registry": self.schema_registry_url,
                "Data directory": self.data_dir,
                "Partitions": ", ".join([f"{self.partitions} total", *counts]),
                "Metadata": f"index {self.metadata_index}, coordinator epoch {self.coordinator_epoch}",
            }
            if self.voters:
                fields["Voters"] = f"coordinators {format_ids(self.voters)} ({(len(self.voters) - 1) // 2} can fail)"
        lines = [""]
        for label, value in fields.items():
            prefix = f"{label:<19}"
            # A list of addresses stays on one line if it fits, so that it can be copied.
            is_addresses = label in ("Bootstrap servers", "Schema registry")
            text = value.replace(",", ", ") if is_addresses and len(prefix + value) > WIDTH else value
            lines += self._wrap(text, prefix, " " * len(prefix))
        return lines

    def _group_summary(self, verbose: bool) -> list[str]:
        stage_groups = {stage.group_id for stage in self.stages}
        rows = []
        for group in self.groups:
            if verbose or group.group not in stage_groups:
                rows.append((group.group, group.state, group.members, "-" if group.lag is None else group.lag))
        lines = _table(("GROUP", "STATE", "MEMBERS", "LAG"), rows)
        if self.more_groups:
            lines += self._wrap(f"{self.more_groups} more groups are not shown. Run 'rayqueue group list' to see them.")
        if self.groups_error:
            lines += ["", *self._wrap(f"Failed to list the consumer groups: {self.groups_error}")]
        return lines

    def _notices(self, verbose: bool) -> list[str]:
        """Lists the recent events and the unfinished changes, which are not problems."""
        lines = []
        if self.long_transactions:
            lines += ["", *self._wrap("Long transactions (see 'rayqueue transaction list'):")]
        for transaction in self.long_transactions if verbose else self.long_transactions[:MAX_LISTED]:
            lines += self._wrap(transaction.summary, "  - ", "    ", break_long_words=True)
        if self.transactions_error:
            lines += ["", *self._wrap(f"Failed to list the transactions: {self.transactions_error}")]
        waits = [
            f"{t.name}-{p.partition}: {p.reassignment_wait}" for t in self.topics for p in t.partitions if p.reassigning
        ]
        if waits:
            lines += ["", "Reassignments:"]
        for wait in waits if verbose else abbreviate(waits):
            lines += self._wrap(wait, "  - ", "    ", break_long_words=True)
        if self.rejections:
            lines += ["", "Recently rejected requests:"]
        for rejection in self.rejections if verbose else self.rejections[:MAX_LISTED]:
            lines += self._wrap(f"{rejection.summary}: {rejection.message}", "  - ", "    ", break_long_words=True)
        if self.restarts:
            lines += ["", "Recent restarts:"]
        for restart in self.restarts if verbose else self.restarts[:MAX_LISTED]:
            lines += self._wrap(f"{restart.summary}: {restart.detail}", "  - ", "    ", break_long_words=True)
        if self.pending_settings:
            lines += ["", "Changed settings that wait for a restart:"]
        for name, scope in self.pending_settings.items():
            commands = "'rayqueue restart'" if scope == "restart" else "'rayqueue shutdown', then the command it prints"
            lines += self._wrap(f"{name}: run {commands}", "  - ", "    ")
        if self.upgrade_advice:
            lines += ["", *self._wrap(self.upgrade_advice)]
        return lines

    def _console_summary(self) -> str:
        consoles = [process for process in self.processes if process.role == "console"]
        if not consoles or any(process.state == "running" for process in consoles):
            return self.console_url or ""
        return consoles[0].state + (f": {consoles[0].problem}" if consoles[0].problem else "")

    def _process_details(self) -> list[str]:
        rows = [(*_process_row(p), p.pid or "-", _utc(p.started_ms)) for p in self.processes]
        lines = _table(("PROCESS", "STATE", "ENDPOINT", "NODE", "RELEASE", "PID", "STARTED"), rows)
        for heading, values in (
            ("Kafka node ids", [(p, str(p.kafka_node_id)) for p in self.processes if p.kafka_node_id >= 0]),
            ("Directories", [(p, p.data_dir) for p in self.processes if p.data_dir]),
            ("Log files", [(p, p.log_file) for p in self.processes if p.log_file]),
        ):
            if values:
                lines += ["", f"{heading}:", *(f"  {p.name:<19} {value}" for p, value in values)]
        return lines

    def _port_summary(self) -> list[str]:
        """Lists the ports, except those of an internal listener that only its own machine can reach."""
        lines = []
        ports = self.ports
        for heading, listed in (
            ("for external clients", [one for one in ports if one.listener == "external"]),
            (
                "between the nodes, and for clients on their network",
                [one for one in ports if one.listener == "internal" and not is_loopback_host(one.node)],
            ),
        ):
            if listed:
                lines += ["", f"Ports to open {heading}:"]
            for one in listed:
                lines += self._wrap(one.summary, "  - ", "    ")
        return lines

    def _unnamed_queues(self) -> set[str]:
        """Returns the generated names of queues. An ordinary topic with such a name has no dead-letter queue."""
        names = {topic.name for topic in self.topics}
        return {name for name in names if is_generated_queue_name(name) and dead_letter_queue_name(name) in names}

    def _topic_summary(self, unnamed_queues: set[str]) -> list[str]:
        hidden = INTERNAL_TOPICS | {stage.ledger for stage in self.stages}
        hidden |= {*unnamed_queues, *map(dead_letter_queue_name, unnamed_queues)}
        rows = [
            (
                topic.name,
                len(topic.partitions),
                max((len(p.replicas) - len(p.adding) for p in topic.partitions), default=0),
                sum(p.under_replicated for p in topic.partitions),
                sum(p.offline for p in topic.partitions),
            )
            for topic in self.topics
            if topic.name not in hidden
        ]
        return _table(("TOPIC", "PARTITIONS", "REPLICAS", "UNDER-REPLICATED", "OFFLINE"), rows)

    def _queue_summary(self, unnamed_queues: set[str]) -> list[str]:
        """Lists the queues and their notes. Those in `unnamed_queues` share one row, and have no notes."""
        listed = [queue for queue in self.queues if queue.name not in unnamed_queues]
        total = _total(f"({len(unnamed_queues)} unnamed)", [one for one in self.queues if one.name in unnamed_queues])
        rows = []
        for queue in [*listed, total] if unnamed_queues else listed:
            longest_task = f"{queue.longest_task_s:,.0f} s" if queue.in_flight else "-"
            figures = queue.ready, queue.delayed, queue.in_flight, longest_task, queue.dead_letters
            rows.append((queue.name, *("?" if figure is None else figure for figure in figures)))
        lines = _table(("QUEUE", "READY", "DELAYED", "IN-FLIGHT", "LONGEST-TASK", "DEAD-LETTERS"), rows)
        for queue in listed:
            for note in queue.notes:
                lines += self._wrap(note, "  - ", "    ", break_long_words=True)
        return lines

    def _stage_summary(self) -> list[str]:
        rows = []
        for stage in self.stages:
            lag = "-" if stage.lag is None else stage.lag
            figures = *activity_cells(stage), *backlog_cells(stage)
            rows.append((stage.label, stage.state, stage.workers, lag, stage.waiting_dead_letters, *figures))
        lines = _table(
            ("STAGE", "STATE", "WORKERS", "LAG", "DEAD-LETTERS", "BUSY", "BATCH", "BEHIND", "CATCH-UP"), rows
        )
        keys = {topic.name: topic.key_column for topic in self.topics if topic.compacted}
        for stage in self.stages:
            for note in stage_notes(stage, command_argument(stage, self.stages), self.stages, keys):
                lines += self._wrap(note, "  - ", "    ", break_long_words=True)
        return lines

    def _partition_details(self) -> list[str]:
        rows = [
            (
                topic.name,
                p.partition,
                "none" if p.leader < 0 else f"{p.leader} (offline)" if p.offline else p.leader,
                p.leader_epoch,
                _replicas(p),
                format_ids(p.isr)
                + (f" (eligible {format_ids(p.elr)})" if p.elr else "")
                + (f" (suspect {format_ids(p.suspect)})" if p.suspect else ""),
            )
            for topic in self.topics
            for p in topic.partitions
        ]
        return _table(("TOPIC", "PARTITION", "LEADER", "EPOCH", "REPLICAS", "ISR"), rows)


def abbreviate(partition_lines: list[str]) -> list[str]:
    """Keeps the first few lines, and replaces the others with their number."""
    if len(partition_lines) <= MAX_LISTED + 1:
        return partition_lines
    omitted = len(partition_lines) - MAX_LISTED
    return [*partition_lines[:MAX_LISTED], f"The same applies to {omitted} more partitions."]


def _total(name: str, queues: list[QueueStatus]) -> QueueStatus:
    """Adds up the counts of queues. A sum is unknown if one of its parts is."""

    def add(counts: list[int | None]) -> int | None:
        return None if None in counts else sum(filter(None, counts))

    return QueueStatus(
        name,
        ready=add([queue.ready for queue in queues]),
        delayed=add([queue.delayed for queue in queues]),
        in_flight=add([queue.in_flight for queue in queues]),
        dead_letters=add([queue.dead_letters for queue in queues]),
        longest_task_s=max((queue.longest_task_s for queue in queues), default=0.0),
    )


def _process_state(process: ProcessStatus) -> str:
    return (process.quorum_role or process.drain or process.state) if process.state == "running" else process.state


def _process_row(process: ProcessStatus) -> tuple[str, ...]:
    state = _process_state(process)
    return process.name, state, process.endpoint or "-", process.node_id[:8] or "-", process.release or "-"


def _utc(timestamp_ms: int) -> str:
    if not timestamp_ms:
        return "-"
    return datetime.fromtimestamp(timestamp_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def format_ids(ids: list[int]) -> str:
    """Returns ids as a list with commas."""
    return ",".join(map(str, ids))


def _format_ranges(numbers: list[int]) -> str:
    """Formats ascending numbers as in "1, 3-5"."""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])]
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def _replicas(partition: PartitionStatus) -> str:
    """Format the replicas as in "0,-1,+2", where a reassignment removes broker 1 and adds broker 2."""
    signs = {**dict.fromkeys(partition.removing, "-"), **dict.fromkeys(partition.adding, "+")}
    return ",".join(f"{signs.get(broker_id, '')}{broker_id}" for broker_id in partition.replicas)


def _table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> list[str]:
    """Format a blank line and a table, or nothing if there are no rows. The first column is shortened to fit."""
    if not rows:
        return []
    cells = [list(headings), *([printable(str(cell)) for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    widths[0] = min(widths[0], max(20, WIDTH - sum(width + 2 for width in widths[1:])))
    for row in cells:
        if len(row[0]) > widths[0]:
            row[0] = row[0][: widths[0] - 3] + "..."
    return ["", *("  ".join(map(str.ljust, row, widths)).rstrip() for row in cells)]
