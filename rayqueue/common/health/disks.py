"""The findings about disks that are filling up, slow or unwritable, or fail to compress. This module does no I/O."""

# Decision: A disk is filling up when its topics can grow by less than a quarter, or by less than the reserve.
# Reason: On a disk of their own, that is when they take 80% of it. A share of the whole disk would also report a
#   workstation that has a few small topics and many other files.

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter

from rayqueue.common.config.settings import size_text
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.health.status import MAX_LISTED, Finding, ProcessStatus
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.health import FULL_DISK_ADVICE, ClusterReport, DiskUsage, TopicUsage
from rayqueue.common.util.commands import advised

MIN_GROWTH_SHARE = 0.25
NAMED_TOPICS = 3
SLOW_SYNC_S = 0.1  # A healthy disk of any kind is several times as fast.


@dataclass(frozen=True)
class _BrokerDisk:
    """The disk that the replica actors of one broker share. It has the usage that each of them has reported."""

    free_bytes: int
    usages: list[DiskUsage]

    @property
    def reserved_bytes(self) -> int:
        return max(usage.reserved_bytes for usage in self.usages)

    @property
    def room_bytes(self) -> int:
        """The bytes that the topics can still add, including those that the replicas will free by themselves."""
        return self.free_bytes - self.reserved_bytes + sum(usage.freeable_bytes for usage in self.usages)

    @property
    def is_filling_up(self) -> bool:
        kept_bytes = sum(usage.kept_bytes for usage in self.usages)
        return self.room_bytes < max(MIN_GROWTH_SHARE * kept_bytes, self.reserved_bytes)

    def largest_topics(self, known: Mapping[bytes, TopicInfo]) -> list[TopicUsage]:
        parts: defaultdict[bytes, list[TopicUsage]] = defaultdict(list)
        for usage in self.usages:
            for topic in usage.largest_topics:
                if topic.topic_id in known:
                    parts[topic.topic_id].append(topic)
        totals = map(TopicUsage.total, parts.values())
        return sorted(totals, key=attrgetter("kept_bytes"), reverse=True)[:NAMED_TOPICS]


def space_findings(
    processes: Sequence[ProcessStatus], report: ClusterReport, topics: Mapping[bytes, TopicInfo]
) -> list[Finding]:
    """Describes each directory that rejects writes or soon will, with the command that frees the most space."""
    problems = {
        process.name if process.role == "coordinator" else f"broker {process.broker_id}": process.disk_problem
        for process in processes
        if process.disk_problem
    }
    filling = {f"broker {number}": disk for number, disk in _broker_disks(report).items() if disk.is_filling_up}
    findings = []
    for owner in dict.fromkeys([*problems, *filling]):
        disk = filling.get(owner)
        if owner in problems:
            problem = problems[owner].removesuffix(f" {FULL_DISK_ADVICE}.")  # That advice leads to this finding.
            description = f"The disk of {owner} does not accept writes: {problem}"
        else:
            room = size_text(max(0, filling[owner].room_bytes))
            description = f"The disk of {owner} is filling up. It rejects writes after another {room}."
        advice = "If it is full, enlarge it or remove other files from it."
        if disk is not None and (largest := disk.largest_topics(topics)):
            sizes = ", ".join(f"{topics[one.topic_id].name} ({size_text(one.kept_bytes)})" for one in largest)
            description += f" Its largest topics are {sizes}."
            advice = (
                f"Enlarge the disk, or free space on it. {_shrinking_advice(topics[largest[0].topic_id], largest[0])}"
            )
        findings.append(Finding("disks", description, advice))
    return findings


def _broker_disks(report: ClusterReport) -> dict[int, _BrokerDisk]:
    disks: dict[int, _BrokerDisk] = {}
    for process, one in report.processes:
        if one is not None and one.disk_usage is not None and one.disk_free_bytes is not None:
            disks.setdefault(process.member_id, _BrokerDisk(one.disk_free_bytes, [])).usages.append(one.disk_usage)
    return dict(sorted(disks.items()))


def _shrinking_advice(topic: TopicInfo, usage: TopicUsage) -> str:
    """Returns the way to make a topic smaller. A retention has no effect on some kinds of topic."""
    name = topic.name
    config = TopicConfig.parse_known(topic.configs)
    if config.queue_enable:
        return f"Let workers finish the items of {name}, or delete them with {advised('queue purge', name)}."
    if config.remote_log_copy_disable and config.remote_storage_enable:
        resume = advised("topic alter-config", name, "remote.log.copy.disable=false")
        return f"Resume the uploads of {name} with {resume}."
    if config.remote_storage_enable:
        return f"The records of {name} leave the disk when they have been uploaded, so check the object store."
    if not config.deleted:
        return f"No retention applies to {name}. If you do not need it, run {advised('topic delete', name)}."
    sentences = []
    half_bytes = usage.partition_bytes // 2
    if not 0 <= config.retention_bytes <= half_bytes:
        limit = advised("topic alter-config", name, f"retention.bytes={half_bytes}")
        sentences.append(f"To delete the older half of {name}, read or not, and keep it at that size, run {limit}.")
    if stage := usage.holding_stage:
        sentences.append(
            f"The records of {name} that the stage {stage!r} has not processed stay, until it has caught up or you "
            f"have run {advised('stage delete', stage)}."
        )
    return " ".join(sentences) or f"Wait until retention has deleted the old records of {name}."


def slow_disk_findings(report: ClusterReport) -> list[Finding]:
    """Describes each broker whose small fsyncs have recently been slow."""
    slow = {}
    for process, one in report.processes:
        if one is not None and one.sync_s is not None and one.sync_s >= SLOW_SYNC_S:
            slow[process.member_id] = one.directory, one.sync_s
    advice = "Check the disk for errors, throttling and the writes of other programs, or use a faster one."
    return [
        Finding(
            "disks",
            f"The disk of broker {broker_id} delays acknowledgements: an fsync in {directory} takes "
            f"{sync_s * 1000:.0f} ms. Every write to a partition with a replica there waits for one.",
            advice,
        )
        for broker_id, (directory, sync_s) in sorted(slow.items())
    ]


def compression_findings(report: ClusterReport) -> list[Finding]:
    """Describes the compressions that keep failing, once for each broker."""
    reports = [(process.member_id, one) for process, one in report.processes if one and process.role == "replica"]
    # The finding about a disk that rejects all writes has the same cause and the same way out.
    unwritable = {broker_id for broker_id, one in reports if one.disk_problem}
    failures: defaultdict[int, dict[str, str]] = defaultdict(dict)
    for broker_id, one in reports:
        if one.compression_failures and broker_id not in unwritable:
            failures[broker_id] |= one.compression_failures
    findings = []
    for broker_id, errors in sorted(failures.items()):
        topics = sorted(errors)
        others = f" and {len(topics) - MAX_LISTED} more topics" if len(topics) > MAX_LISTED else ""
        description = (
            f"Broker {broker_id} keeps failing to compress segments of {', '.join(topics[:MAX_LISTED])}{others}: "
            f"{errors[topics[0]].removesuffix('.')}. It still has the records, but they take more disk space."
        )
        turn_off = advised("topic alter-config", topics[0], "segment.compression=none")
        advice = (
            "Free space on its disk or repair the disk. The broker retries automatically. If all brokers have room for "
            f"the plain size of a topic, you can run {turn_off} instead."
        )
        findings.append(Finding("disks", description, advice))
    return findings
