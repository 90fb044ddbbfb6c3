"""The one model of a cluster's health. It does no I/O.

`rayqueue.status`, `rayqueue doctor` and the console differ only in how they obtain the metadata and a `ClusterReport`.
They all pass both to `HealthModel`, and add no rules of their own. The rules for groups need the descriptions of the
admin client, so they are in `client.admin.group_findings`.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Container, Sequence
from itertools import islice
from operator import attrgetter

from rayqueue.config.settings import Scope
from rayqueue.health.backup import describe_backup
from rayqueue.health.queues import queue_findings, queue_statuses
from rayqueue.health.readiness import lagging_brokers, process_obstacles
from rayqueue.health.restarts import memory_findings, recent_restarts
from rayqueue.health.spread import stacked_partitions
from rayqueue.health.status import (
    MAX_LISTED,
    ClusterStatus,
    Finding,
    PartitionStatus,
    ProcessStatus,
    RejectionStatus,
    TopicStatus,
    abbreviate,
    format_ids,
)
from rayqueue.health.transactions import transaction_findings
from rayqueue.net.addresses import format_address, format_addresses
from rayqueue.protocol.controller import MetadataResponse, TopicInfo
from rayqueue.protocol.health import ClusterReport, ControllerReport, Process, ProcessReport, Rejection
from rayqueue.protocol.kafka import apis

# The cluster serves all requests without these processes.
_OPTIONAL_ROLES = ("standby", "console")

# A status lists the kinds of rejection that have occurred within this time, up to this number.
RECENT_REJECTIONS_MS = 15 * 60_000
MAX_REJECTIONS = 50

_NO_COORDINATOR = Finding(
    "coordinator",
    "No active coordinator is responding, so topics cannot be changed and failed leaders are not replaced.",
    "Wait a few seconds for Ray to restart it. If a majority of the coordinators is lost permanently, run "
    "'rayqueue quorum recover'.",
)


class HealthModel:
    """Derives the status of a cluster from one version of its metadata and from any number of reports.

    Args:
        metadata: The metadata with all topics, or None if it is unavailable.
    """

    def __init__(self, metadata: MetadataResponse | None) -> None:
        self._metadata = metadata or MetadataResponse("", -1, [], "", 0, -1, [])
        self._drains = {one.broker_id: one.drain.value for one in self._metadata.brokers if one.drain}
        self._topic_names = {topic.name for topic in self._metadata.topics}
        self._topics_by_id = {topic.topic_id: topic for topic in self._metadata.topics}
        self._lagging = [description for _, description, _ in islice(lagging_brokers(self._metadata), MAX_LISTED)]
        # The result for the latest set of serving processes, which rarely changes.
        self._topics: tuple[set[str], list[TopicStatus], list[Finding]] | None = None

    def status(self, report: ClusterReport, now_ms: int, lost_nodes: Container[str] = ()) -> ClusterStatus:
        """Returns the status without the groups and without the fields that only the deployment knows.

        Args:
            report: The reports of the processes.
            now_ms: The current time, in milliseconds since the epoch.
            lost_nodes: The Ray nodes that are known to be lost. They affect only the wording of the findings.
        """
        metadata = self._metadata
        controller = report.controller
        processes = {process: self._process_status(process, one, controller) for process, one in report.processes}
        status = ClusterStatus(
            name="",
            cluster_id=metadata.cluster_id,
            bootstrap_servers=format_addresses([(broker.host, broker.port) for broker in metadata.brokers]),
            needs_token=False,
            data_dir="",
            coordinator_epoch=controller.epoch if controller else -1,
            metadata_index=metadata.index,
            processes=list(processes.values()),
            rejections=self._recent_rejections(report, now_ms),
            restarts=recent_restarts(report, now_ms),
            voters=controller.voters if controller else [],
            pending_settings=_pending_settings(report),
            feature_level=controller.feature_level if controller else 0,
            backup=describe_backup(controller.backup) if controller and controller.backup else None,
        )
        serving = {process.incarnation for process, one in processes.items() if one.state == "running"}
        if self._topics is None or self._topics[0] != serving:
            status = dataclasses.replace(status, topics=[_topic_status(topic, serving) for topic in metadata.topics])
            stacked = stacked_partitions(metadata)
            self._topics = serving, status.topics, _drain_findings(status) + partition_findings(status, stacked)
        _, topics, topic_findings = self._topics
        reports = [process_report for _, process_report in report.processes if process_report is not None]
        findings = [
            *([Finding("coordinator", text) for text in controller.problems] if controller else [_NO_COORDINATOR]),
            *_disk_findings(status.processes),
            *process_findings(status.processes, lost_nodes),
            *memory_findings(status.restarts),
            *topic_findings,
            *transaction_findings(report, self._topics_by_id),
            *queue_findings(reports, self._topics_by_id),
        ]
        if status.backup is not None and status.backup.problem:
            findings.append(Finding("backup", status.backup.problem))
        queues = queue_statuses(reports, self._topics_by_id)
        required = [process for process in status.processes if process.role not in _OPTIONAL_ROLES]
        obstacles = [*process_obstacles(required, controller), *self._lagging]
        return dataclasses.replace(status, topics=topics, findings=findings, queues=queues, obstacles=obstacles)

    def _recent_rejections(self, report: ClusterReport, now_ms: int) -> list[RejectionStatus]:
        """Combines the counts of all processes. A topic that was missing and has been created needs no attention."""
        kinds: defaultdict[tuple[str, str], list[Rejection]] = defaultdict(list)
        for _, process_report in report.processes:
            for one in process_report.rejections if process_report else ():
                if not (one.is_missing_topic and one.topic in self._topic_names):
                    kinds[one.topic, one.error].append(one)
        recent = []
        for (topic, error), rejections in kinds.items():
            latest = max(rejections, key=attrgetter("time_ms"))
            count = sum(one.count for one in rejections)
            if now_ms - latest.time_ms <= RECENT_REJECTIONS_MS:
                recent.append(RejectionStatus(topic, error, count, latest.time_ms, latest.client, latest.message))
        return sorted(recent, key=attrgetter("time_ms"), reverse=True)[:MAX_REJECTIONS]

    def _process_status(
        self, process: Process, report: ProcessReport | None, controller: ControllerReport | None
    ) -> ProcessStatus:
        state, problem = _process_state(process, report, controller)
        report = report or ProcessReport(process.role, 0, process.incarnation, state)
        is_coordinator = process.role == "coordinator"
        is_replica = process.role == "replica"
        return ProcessStatus(
            role=process.role,
            broker_id=-1 if is_coordinator else process.member_id,
            slot=process.slot,
            state=state,
            problem=problem,
            endpoint=format_address(process.host, process.port) if process.port else "",
            pid=report.pid,
            node_id=process.node_id,
            data_dir=report.directory,
            log_file=report.log_file,
            started_ms=report.started_ms,
            coordinator_id=process.member_id if is_coordinator else -1,
            quorum_role=report.quorum_role,
            drain=self._drains.get(process.member_id, "") if process.role == "broker" else "",
            kafka_node_id=apis.node_id(process.member_id, process.slot) if is_replica else apis.NO_NODE,
            disk_problem=report.disk_problem,
            release=report.release.version if report.release else "",
            max_feature_level=report.release.max_level if report.release else 0,
            codec=report.codec,
            external_port=report.external_port,
            external_endpoint=format_address(*report.external) if report.external else "",
        )


# Processes


def _process_state(
    process: Process, report: ProcessReport | None, controller: ControllerReport | None
) -> tuple[str, str]:
    """Returns the state and the problem of a process. Its session counts for more than its response."""
    has_session = controller is not None and process.incarnation in controller.sessions
    if report is None:
        if has_session:
            return "running", ""  # It is only slow, because it still sends heartbeats.
        return ("gone", "the process is not responding") if process.incarnation else ("starting", "")
    needs_session = controller is not None and process.role in ("broker", "replica", "groups")
    if report.state == "running" and needs_session and not has_session:
        return "gone", "the active coordinator receives no heartbeats from the process"
    return report.state, report.problem


def _pending_settings(report: ClusterReport) -> dict[str, str]:
    """Returns the scope of the restart that each changed setting waits for."""
    pending: dict[str, str] = {}
    for process, one in report.processes:
        for name in one.pending_settings if one else ():
            if process.role == "coordinator":
                pending[name] = Scope.NODE.value
            else:
                pending.setdefault(name, Scope.RESTART.value)
    return dict(sorted(pending.items()))


def process_findings(processes: list[ProcessStatus], lost_nodes: Container[str]) -> list[Finding]:
    """Describes each process that has a problem. Processes that were lost with a node share one finding."""
    lost: defaultdict[str, list[str]] = defaultdict(list)
    for process in processes:
        if process.role in ("coordinator", "broker") and process.state == "gone" and process.node_id in lost_nodes:
            lost[process.node_id].append(process.name)
    advice = "Restart Ray on that node, or replace the node."
    findings = [
        Finding("brokers", f"Lost node {node_id[:8]}, which ran {' and '.join(names)}.", advice)
        for node_id, names in lost.items()
    ]
    for process in processes:
        if process.role in _OPTIONAL_ROLES or (process.state == "gone" and process.node_id in lost):
            continue
        subject = "coordinator" if process.role == "coordinator" else "brokers"
        name = process.name.capitalize()
        if process.state != "running":
            description = f"{name} {'has' if process.state == 'failed' else 'is'} {process.state}"
            description += f": {process.problem.removesuffix('.')}." if process.problem else "."
            findings.append(Finding(subject, description, _process_advice(process)))
        elif process.problem:
            findings.append(Finding(subject, f"{name}: {process.problem}"))
    return findings


def _process_advice(process: ProcessStatus) -> str:
    if process.state != "gone":
        return ""
    advice = "Ray normally restarts it. Otherwise, check its log and 'ray status', then run 'rayqueue start'."
    if process.role == "broker":
        advice += f" If its disk is lost, run 'rayqueue topic reassign --replace {process.broker_id}=OTHER_BROKERS'."
    return advice


def _disk_findings(processes: list[ProcessStatus]) -> list[Finding]:
    """Describes each directory that cannot be written. The replica actors of a broker share one."""
    problems = {
        process.name if process.role == "coordinator" else f"broker {process.broker_id}": process.disk_problem
        for process in processes
        if process.disk_problem
    }
    return [
        Finding(
            "disks",
            f"The disk of {owner} does not accept writes: {problem}",
            "If it is full, free space on it, delete records or topics, or shorten their retention.",
        )
        for owner, problem in problems.items()
    ]


# Partitions


def _topic_status(topic: TopicInfo, serving: set[str]) -> TopicStatus:
    """Describes a topic. `serving` contains the incarnations of the replica actors that are running."""
    partitions = [
        PartitionStatus(
            partition.partition,
            partition.leader,
            partition.leader_epoch,
            partition.replicas,
            partition.isr,
            offline=partition.leader < 0 or partition.incarnation not in serving,
            elr=partition.elr,
            adding=partition.adding,
            removing=partition.removing,
            suspect=partition.suspect,
            min_isr=int(topic.configs["min.insync.replicas"]),
            unclean=partition.unclean_epoch == partition.leader_epoch,
        )
        for partition in topic.partitions
    ]
    compacted = "compact" in topic.configs.get("cleanup.policy", "")
    return TopicStatus(topic.name, topic.typed, partitions, compacted, topic.key_column or "")


def _drain_findings(status: ClusterStatus) -> list[Finding]:
    """Describes each broker that is out of service and has replicas that are not moving."""
    findings = []
    for broker in (broker for broker in status.brokers if broker.drain):
        partitions = [p for t in status.topics for p in t.partitions if broker.broker_id in p.replicas]
        if stuck := sum(broker.broker_id not in p.removing for p in partitions):
            description = (
                f"Broker {broker.broker_id} is out of service ({broker.drain}), and {stuck} of its replicas have "
                "not started to move. They need an online leader and another broker."
            )
            advice = "If no broker is starting, add a node or run 'rayqueue broker add'."
            findings.append(Finding("brokers", description, advice))
    return findings


def partition_findings(status: ClusterStatus, stacked: Sequence[tuple[str, int]] = ()) -> list[Finding]:
    """Describes the partitions that have problems, with one finding per kind of problem and the most severe first."""
    kinds = (
        (
            "Offline partitions",
            status.offline,
            "Bring back a broker that has their replicas. 'rayqueue topic describe TOPIC' lists the replicas.",
        ),
        (
            "Partitions that may have lost acknowledged records in an unclean election",
            status.unclean,
            "Produce their latest records again if you can.",
        ),
        (
            "Partitions below min.insync.replicas, which reject writes with acks=all",
            status.under_min_isr,
            "Bring back the missing replicas, or lower min.insync.replicas.",
        ),
        (
            "Under-replicated partitions",
            status.under_replicated,
            "Do not stop other brokers until all replicas are in sync.",
        ),
        (
            "Partitions with several replicas on one node, although another broker's node has none",
            stacked,
            "Run 'rayqueue broker rebalance' to spread them.",
        ),
    )
    findings = []
    for label, partitions, advice in kinds:
        if partitions:
            names = ", ".join(f"{topic}-{partition}" for topic, partition in partitions[:MAX_LISTED])
            others = f" and {len(partitions) - MAX_LISTED} more" if len(partitions) > MAX_LISTED else ""
            findings.append(Finding("partitions", f"{label}: {names}{others}.", advice))
    suspect = [_describe_suspect(t.name, p) for t in status.topics for p in t.partitions if p.suspect]
    return findings + [Finding("partitions", text) for text in abbreviate(suspect)]


def _describe_suspect(topic: str, partition: PartitionStatus) -> str:
    brokers = format_ids(partition.suspect)
    problem = f"Partition {topic}-{partition.partition} has corrupt or missing data on brokers {brokers}."
    if partition.leader in partition.suspect:
        problem += (
            f" Broker {partition.leader} has the only in-sync copy, so nothing is repaired automatically. Stop it. "
            "Then run 'rayqueue log salvage DIRECTORY' for that copy, or an unclean election. A replica that is out "
            "of sync may still have the corrupt records intact."
        )
    elif partition.offline:
        problem += " The data will be replicated again when another replica is the leader."
    else:
        problem += " The data is being replicated again from the leader."
    return f"{problem} The reassignment is {partition.reassignment_wait}." if partition.reassigning else problem
