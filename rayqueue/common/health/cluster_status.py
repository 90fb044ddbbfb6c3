"""The result of `rayqueue.status`. `model` decides what is a problem."""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from rayqueue.common.config.names import INTERNAL_TOPICS, dead_letter_queue_name, is_generated_queue_name
from rayqueue.common.config.settings import size_text
from rayqueue.common.health.backup import BackupStatus
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.health.status import (
    MAX_LISTED,
    Finding,
    GroupStatus,
    NodePorts,
    PartitionStatus,
    ProcessStatus,
    QueueStatus,
    RejectionStatus,
    RestartStatus,
    TopicStatus,
    TransactionStatus,
    abbreviate,
    format_ids,
)
from rayqueue.common.health.status_text import StatusText, process_state
from rayqueue.common.network.addresses import parse_addresses
from rayqueue.common.util.commands import advised, for_cluster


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
        text = StatusText(self.for_cluster)
        text.add_line(self.headline)
        text.add_list("Problems:", self.problems)
        text.add_stages(self.stages, self.topics)
        unnamed_queues = set() if verbose else self._unnamed_queues()
        if verbose:
            text.add_partitions(self.topics)
        else:
            hidden = INTERNAL_TOPICS | {stage.ledger for stage in self.stages}
            hidden |= {*unnamed_queues, *map(dead_letter_queue_name, unnamed_queues)}
            text.add_topics([topic for topic in self.topics if topic.name not in hidden])
        text.add_queues(self.queues, unnamed_queues)
        stage_groups = {stage.group_id for stage in self.stages}
        text.add_groups([group for group in self.groups if verbose or group.group not in stage_groups])
        if self.more_groups:
            text.add_line(f"{self.more_groups} more groups are not shown. Run 'rayqueue group list' to see them.")
        if self.groups_error:
            text.add_paragraph(f"Failed to list the consumer groups: {self.groups_error}")
        self._add_notices(text, verbose)
        text.add_fields(self._fields(verbose), addresses=("Bootstrap servers", "Schema registry"))
        if verbose:
            text.add_processes(self.processes)
            text.add_ports(self.ports)
        return "\n".join(text.lines)

    def __repr__(self) -> str:
        return self.format()

    def _fields(self, verbose: bool) -> dict[str, str]:
        broker_states = Counter(map(process_state, self.brokers))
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
        return fields

    def _add_notices(self, text: StatusText, verbose: bool) -> None:
        """Lists the recent events and the unfinished changes, which are not problems."""
        limit = None if verbose else MAX_LISTED
        transactions = [one.summary for one in self.long_transactions[:limit]]
        text.add_list("Long transactions (see 'rayqueue transaction list'):", transactions)
        if self.transactions_error:
            text.add_paragraph(f"Failed to list the transactions: {self.transactions_error}")
        waits = [
            f"{t.name}-{p.partition}: {p.reassignment_wait}" for t in self.topics for p in t.partitions if p.reassigning
        ]
        text.add_list("Reassignments:", waits if verbose else abbreviate(waits))
        text.add_list(
            "Recently rejected requests:", [f"{one.summary}: {one.message}" for one in self.rejections[:limit]]
        )
        text.add_list("Recent restarts:", [f"{one.summary}: {one.detail}" for one in self.restarts[:limit]])
        pending = []
        for name, scope in self.pending_settings.items():
            commands = "'rayqueue restart'" if scope == "restart" else "'rayqueue shutdown', then the command it prints"
            pending.append(f"{name}: run {commands}")
        text.add_list("Changed settings that wait for a restart:", pending, break_long_words=False)
        if self.upgrade_advice:
            text.add_paragraph(self.upgrade_advice)

    def _unnamed_queues(self) -> set[str]:
        """Returns the generated names of queues. An ordinary topic with such a name has no dead-letter queue."""
        names = {topic.name for topic in self.topics}
        return {name for name in names if is_generated_queue_name(name) and dead_letter_queue_name(name) in names}

    def _console_summary(self) -> str:
        consoles = [process for process in self.processes if process.role == "console"]
        if not consoles or any(process.state == "running" for process in consoles):
            return self.console_url or ""
        return consoles[0].state + (f": {consoles[0].problem}" if consoles[0].problem else "")
