"""The one model of a cluster's health. It does no I/O.

`rayqueue.status`, `rayqueue doctor` and the console differ only in how they obtain the metadata and a `ClusterReport`.
They all pass both to `HealthModel`, and add no rules of their own. The rules for groups need the descriptions of the
admin client, so they are in `client.admin.group_findings`.

The counts of rejected requests never change the verdict.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Sequence
from itertools import islice
from operator import attrgetter

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.config.settings import Scope
from rayqueue.common.health.backup import describe_backup
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.disks import compression_findings, slow_disk_findings, space_findings
from rayqueue.common.health.queues import queue_findings, queue_statuses
from rayqueue.common.health.readiness import lagging_brokers, process_obstacles
from rayqueue.common.health.restarts import memory_findings, recent_restarts
from rayqueue.common.health.spread import stacked_partitions
from rayqueue.common.health.status import (
    MAX_LISTED,
    Finding,
    PartitionStatus,
    ProcessStatus,
    RejectionStatus,
    TopicStatus,
    abbreviate,
    format_ids,
)
from rayqueue.common.health.transactions import transaction_findings
from rayqueue.common.network.addresses import format_address, format_addresses, parse_addresses
from rayqueue.common.protocol.controller import MetadataResponse, TopicInfo
from rayqueue.common.protocol.health import ClusterReport, ControllerReport, Process, ProcessReport, Rejection
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.util.commands import advised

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

# The test, the label and the advice for each problem of a partition.
_REPLICATION_PROBLEMS = (
    (
        attrgetter("offline"),
        "Offline partitions",
        "Bring back a broker that has the offline partitions. 'rayqueue topic describe TOPIC' lists their replicas.",
    ),
    (
        attrgetter("unclean"),
        "Partitions that may have lost acknowledged records in an unclean election",
        "Produce their latest records again if you can.",
    ),
    (
        attrgetter("under_min_isr"),
        "Partitions below min.insync.replicas, which reject writes with acks=all",
        "Bring back the missing replicas, or lower min.insync.replicas.",
    ),
    (
        attrgetter("under_replicated"),
        "Under-replicated partitions",
        "Do not stop other brokers until all replicas are in sync.",
    ),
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
        # The result for the latest sets of serving processes and of brokers that are down, which rarely change.
        self._topics: tuple[tuple[set[str], set[int]], list[TopicStatus], list[Finding]] | None = None

    def status(self, report: ClusterReport, now_ms: int, lost_nodes: Container[str] = ()) -> ClusterStatus:
        """Returns the status without the groups and without the fields that only the deployment knows.

        Args:
            report: The reports of the processes.
            now_ms: The current time, in milliseconds since the epoch.
            lost_nodes: The Ray nodes that are known to be lost. They affect only the wording of the findings.
        """
        metadata = self._metadata
        controller = report.controller
        expected = _expected_processes(report)
        processes = {process: self._process_status(process, one, controller) for process, one in expected}
        reports = [process_report for _, process_report in report.processes if process_report is not None]
        status = ClusterStatus(
            name=max((one.cluster_name for one in reports), default=""),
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
        down = _down_brokers(status.processes)
        if self._topics is None or self._topics[0] != (serving, down):
            status = dataclasses.replace(status, topics=[_topic_status(topic, serving) for topic in metadata.topics])
            self._topics = (serving, down), status.topics, partition_findings(status, stacked_partitions(metadata))
        _, topics, topic_findings = self._topics
        findings = [
            *_controller_findings(controller, status.processes),
            *space_findings(status.processes, report, self._topics_by_id),
            *slow_disk_findings(report),
            *compression_findings(report),
            *process_findings(status.processes, lost_nodes, topics),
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
            disk_free_bytes=report.disk_free_bytes,
        )


# Processes


def _expected_processes(report: ClusterReport) -> list[tuple[Process, ProcessReport | None]]:
    """Adds the fenced brokers that the metadata omits, because they have no replicas."""
    listed = {process.name for process, _ in report.processes}
    fenced = report.controller.fenced_brokers if report.controller else ()
    return [*report.processes, *((broker, None) for broker in fenced if broker.name not in listed)]


def _controller_findings(controller: ControllerReport | None, processes: list[ProcessStatus]) -> list[Finding]:
    """Returns what the active coordinator reports, except the silence of a voter that has a finding as a process."""
    if controller is None:
        return [_NO_COORDINATOR]
    explained = tuple(f"{process.name} has not responded" for process in processes if process.state == "gone")
    return [Finding("coordinator", text) for text in controller.problems if not text.startswith(explained)]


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


def process_findings(
    processes: list[ProcessStatus], lost_nodes: Container[str], topics: Sequence[TopicStatus] = ()
) -> list[Finding]:
    """Describes each process that has a problem.

    One cause is one finding. The processes that are gone with a node or with a broker therefore share a finding, which
    also names the partitions that miss their replicas.
    """
    required = [process for process in processes if process.role not in _OPTIONAL_ROLES]
    outages = _outages(required)
    down = _down_brokers(required)
    findings = [_outage_finding(outage, lost_nodes, topics, down) for outage in outages]
    described = {process for outage in outages for process in outage}
    for process in (process for process in required if process not in described):
        subject = "coordinator" if process.role == "coordinator" else "brokers"
        name = process.name.capitalize()
        if process.state != "running":
            description = f"{name} {'has' if process.state == 'failed' else 'is'} {process.state}"
            description += f": {process.problem.removesuffix('.')}." if process.problem else "."
            findings.append(Finding(subject, description))
        elif process.problem:
            findings.append(Finding(subject, f"{name}: {process.problem}"))
    return findings


def _down_brokers(processes: list[ProcessStatus]) -> set[int]:
    """Returns the ids of the brokers whose main process or one of whose replica actors is gone."""
    return {one.broker_id for one in processes if one.state == "gone" and one.role in ("broker", "replica")}


def _outages(processes: list[ProcessStatus]) -> list[list[ProcessStatus]]:
    """Groups the processes that are gone by their node if nothing runs there, and otherwise by their broker."""
    live_nodes = {process.node_id for process in processes if process.state == "running"}
    gone_brokers = {one.broker_id: one for one in processes if one.role == "broker" and one.state == "gone"}
    outages: defaultdict[object, list[ProcessStatus]] = defaultdict(list)
    for process in processes:
        waits_for_broker = process.broker_id in gone_brokers and process.state in ("starting", "waiting")
        if process.state == "gone" or waits_for_broker:
            node_id = gone_brokers.get(process.broker_id, process).node_id
            is_node_down = node_id and node_id not in live_nodes
            outages[node_id if is_node_down else (process.broker_id, process.coordinator_id)].append(process)
    return list(outages.values())


def _outage_finding(
    outage: list[ProcessStatus], lost_nodes: Container[str], topics: Sequence[TopicStatus], down: set[int]
) -> Finding:
    """Describes a group of `_outages`. `down` is the result of `_down_brokers` for the whole cluster."""
    members = [process for process in outage if process.role in ("coordinator", "broker")]
    first, *others = named = members or outage
    names = " and ".join(process.name for process in named)
    host = parse_addresses(first.endpoint)[0][0] if first.endpoint else ""
    node = f"{host} ({first.node_id[:8]})" if host and first.node_id else host or first.node_id[:8]
    if members and first.node_id in lost_nodes:
        description = f"Lost node {node}, which ran {names}."
        advice = "Restart Ray on that node, or replace the node."
    else:
        place = f" on node {node}" if node else ""
        description = f"{names.capitalize()}{place} {'are' if others else 'is'} gone: {first.problem}."
        advice = (
            "Ray normally restarts a process. Otherwise, check its log and 'ray status'. If the node is lost, restart "
            "Ray there or replace the node. If not, run 'rayqueue start' on a node of the Ray cluster."
        )
    brokers = _down_brokers(outage)

    def is_affected(partition: PartitionStatus) -> bool:
        missing = _missing_replicas(partition)
        return missing <= down and not missing.isdisjoint(brokers)

    effects = [*_replication_findings(topics, is_affected), *_drain_findings(members, topics)]
    description = " ".join([description, *(effect.description for effect in effects)])
    for broker in (member for member in members if member.role == "broker" and effects and not member.drain):
        reassignment = advised("topic reassign", replace=f"{broker.broker_id}=OTHER_BROKERS")
        advice += f" If the disk of {broker.name} is lost, run {reassignment}."
    advice = " ".join([advice, *(effect.advice for effect in effects)])
    subject = "coordinator" if all(process.role == "coordinator" for process in outage) else "brokers"
    return Finding(subject, description, advice)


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
            damaged=partition.damaged,
            min_isr=int(topic.configs["min.insync.replicas"]),
            unclean=partition.unclean_epoch == partition.leader_epoch,
        )
        for partition in topic.partitions
    ]
    compacted = "compact" in topic.configs.get("cleanup.policy", "")
    return TopicStatus(topic.name, topic.typed, partitions, compacted, topic.key_column or "")


def _drain_findings(brokers: list[ProcessStatus], topics: Sequence[TopicStatus]) -> list[Finding]:
    """Describes each broker that is out of service and has replicas that are not moving."""
    findings = []
    for broker in (broker for broker in brokers if broker.drain):
        partitions = [p for t in topics for p in t.partitions if broker.broker_id in p.replicas]
        if stuck := sum(broker.broker_id not in p.removing for p in partitions):
            description = (
                f"Broker {broker.broker_id} is out of service ({broker.drain}), and {stuck} of its replicas have "
                "not started to move. They need an online leader and another broker."
            )
            advice = "If no broker is starting, add a node or run 'rayqueue broker add'."
            findings.append(Finding("brokers", description, advice))
    return findings


def _missing_replicas(partition: PartitionStatus) -> set[int]:
    """Returns the brokers whose return would make a partition healthy."""
    missing = set(partition.replicas) - {*partition.adding, *partition.isr}
    if partition.offline:
        missing.update(partition.isr if partition.leader < 0 else [partition.leader])
    return missing


def _replication_findings(
    topics: Sequence[TopicStatus], is_selected: Callable[[PartitionStatus], bool]
) -> list[Finding]:
    """Describes the selected partitions, with one finding for each kind of problem and the most severe first."""
    selected = [(t.name, p) for t in topics for p in t.partitions if is_selected(p)]
    findings = []
    for has_problem, label, advice in _REPLICATION_PROBLEMS:
        findings += _list_partitions(label, [(topic, p.partition) for topic, p in selected if has_problem(p)], advice)
    return findings


def _list_partitions(label: str, partitions: Sequence[tuple[str, int]], advice: str) -> list[Finding]:
    """Returns one finding for the partitions, if there are any. The user's topics precede the internal ones."""
    if not partitions:
        return []
    partitions = sorted(partitions, key=lambda partition: partition[0] in INTERNAL_TOPICS)
    if len(partitions) <= MAX_LISTED:
        names = [f"{topic}-{partition}" for topic, partition in partitions]
    else:
        counts = list(Counter(topic for topic, _ in partitions).items())
        names = [f"{count} of {topic}" for topic, count in counts[:MAX_LISTED]]
        if omitted := sum(count for _, count in counts[MAX_LISTED:]):
            names.append(f"and {omitted} of other topics")
    return [Finding("partitions", f"{label}: {', '.join(names)}.", advice)]


def partition_findings(status: ClusterStatus, stacked: Sequence[tuple[str, int]] = ()) -> list[Finding]:
    """Describes the problems of the partitions that no finding of `process_findings` includes."""
    down = _down_brokers(status.processes)

    def has_other_cause(partition: PartitionStatus) -> bool:
        missing = _missing_replicas(partition)
        return not (missing and missing <= down)

    findings = [
        *_drain_findings([broker for broker in status.brokers if broker.state != "gone"], status.topics),
        *_replication_findings(status.topics, has_other_cause),
        *_list_partitions(
            "Partitions with several replicas on one node, although another broker's node has none",
            stacked,
            "Run 'rayqueue broker rebalance' to spread them.",
        ),
    ]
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
