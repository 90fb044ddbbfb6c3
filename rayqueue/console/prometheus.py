"""Serves the latest sample at `/metrics`, in the text format of Prometheus.

The `kafka_` metrics have the names and labels of kafka_exporter, so that its dashboards work. A figure that is unknown
has no series. The counters are those of the processes, so they survive a restart of the console.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, get_args

from aiohttp import web
from prometheus_client import Metric, generate_latest

from rayqueue.client.admin.descriptions import GroupDescription, GroupOffset, add_known
from rayqueue.client.admin.group_findings import endangered_broker, stage_problem
from rayqueue.client.admin.transactions import HANGING
from rayqueue.common.health.backup import BackupStatus
from rayqueue.common.health.stages import StageState, StageStatus
from rayqueue.common.health.status import PartitionStatus
from rayqueue.common.network.addresses import format_address
from rayqueue.common.protocol.groups import SHARE_GROUP
from rayqueue.common.protocol.metrics import (
    BUCKETS_S,
    JOURNAL_FILL,
    KEPT_QUARANTINES,
    SCRUBBER_BYTES,
    SCRUBBER_FAILURES,
    SCRUBBER_FINDINGS,
    SCRUBBER_FINISHED_S,
    SCRUBBER_PROGRESS,
    Histogram,
    ProcessMetrics,
    ReplicaMetrics,
)
from rayqueue.common.protocol.replica import LogDescription
from rayqueue.common.security.acls import Operation
from rayqueue.common.util.clock import wall_ms
from rayqueue.console.sample import BrokerSample, Sample, TieringSample
from rayqueue.console.visibility import visible_sample
from rayqueue.console.visitor import on_cluster, requires
from rayqueue.server.network.rejections import MAX_TOPICS_PER_ERROR

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_BOUNDS = [*map(str, BUCKETS_S), "+Inf"]

# The label values of a series, and its value or None.
Row = tuple[tuple[object, ...], float | Histogram | None]
Rows = Iterable[Row]


@dataclass(frozen=True)
class Family:
    """The declaration of a metric. The reference in the documentation is generated from these.

    Attributes:
        type: "gauge", "counter" or "histogram".
        rows: Returns the series of a sample.
    """

    name: str
    type: str
    labels: tuple[str, ...]
    help: str
    rows: Callable[[Sample], Rows]


@dataclass(frozen=True)
class _Collector:
    """Passes the series of one metric to prometheus_client."""

    family: Family
    rows: Rows

    def collect(self) -> list[Metric]:
        """Returns the metric with the series whose value is known."""
        name = self.family.name
        metric = Metric(name.removesuffix("_total"), self.family.help, self.family.type)
        for values, value in self.rows:
            if value is None:
                continue
            labels = dict(zip(self.family.labels, map(str, values), strict=True))
            if not isinstance(value, Histogram):
                metric.add_sample(name, labels, value)
                continue
            for bound, count in zip(_BOUNDS, itertools.accumulate(value.counts), strict=True):
                metric.add_sample(f"{name}_bucket", {**labels, "le": bound}, count)
            metric.add_sample(f"{name}_count", labels, sum(value.counts))
            metric.add_sample(f"{name}_sum", labels, value.sum_s)
        return [metric]


# Each of these functions declares a metric that has one series for each object of some kind.


def _cluster(name: str, help: str, value: Callable[[Sample], float | None]) -> Family:
    return Family(name, "gauge", (), help, lambda sample: [((), value(sample))])


def _backup(name: str, help: str, value: Callable[[BackupStatus], float | None]) -> Family:
    return _cluster(name, help, lambda sample: None if sample.status.backup is None else value(sample.status.backup))


def _broker(name: str, help: str, value: Callable[[BrokerSample], float | None]) -> Family:
    def rows(sample: Sample) -> Rows:
        return (((broker.description.broker_id,), value(broker)) for broker in sample.brokers)

    return Family(name, "gauge", ("broker",), help, rows)


def _partition(name: str, help: str, value: Callable[[PartitionStatus], float]) -> Family:
    def rows(sample: Sample) -> Rows:
        return (((t.name, p.partition), value(p)) for t in sample.status.topics for p in t.partitions)

    return Family(name, "gauge", ("topic", "partition"), help, rows)


def _partition_count(name: str, help: str, matches: Callable[[PartitionStatus], object]) -> Family:
    def count(sample: Sample) -> int:
        return sum(1 for topic in sample.status.topics for partition in topic.partitions if matches(partition))

    return _cluster(name, help, count)


def _log(name: str, help: str, value: Callable[[LogDescription], float]) -> Family:
    def rows(sample: Sample) -> Rows:
        return ((key, value(log)) for key, log in sample.logs.items() if not isinstance(log, str))

    return Family(name, "gauge", ("topic", "partition"), help, rows)


def _tiered_topic(name: str, help: str, value: Callable[[TieringSample], float | None]) -> Family:
    def rows(sample: Sample) -> Rows:
        return (((topic,), value(one.tiering)) for topic, one in sample.topics.items() if one.tiering)

    return Family(name, "gauge", ("topic",), help, rows)


def _tiered_partition(name: str, help: str, values: Callable[[TieringSample], Sequence[float | None]]) -> Family:
    def rows(sample: Sample) -> Rows:
        for topic, one in sample.topics.items():
            for partition, value in enumerate(values(one.tiering) if one.tiering else ()):
                yield (topic, partition), value

    return Family(name, "gauge", ("topic", "partition"), help, rows)


def _groups(sample: Sample, share: bool) -> Iterator[GroupDescription]:
    """Returns either the share groups or the consumer groups."""
    return (one.description for one in sample.groups.values() if (one.description.type == SHARE_GROUP) == share)


def _offset(name: str, help: str, value: Callable[[GroupOffset], float | None]) -> Family:
    def rows(sample: Sample) -> Rows:
        for group in _groups(sample, share=False):
            for offset in group.offsets:
                yield (group.group, offset.topic, offset.partition), value(offset)

    return Family(name, "gauge", ("consumergroup", "topic", "partition"), help, rows)


def _subscription(
    name: str,
    help: str,
    value: Callable[[GroupDescription, list[GroupOffset]], float | None],
    share: bool = False,
    kind: str = "gauge",
) -> Family:
    def rows(sample: Sample) -> Rows:
        for group in _groups(sample, share):
            for topic, offsets in itertools.groupby(group.offsets, attrgetter("topic")):
                yield (group.group, topic), value(group, list(offsets))

    return Family(name, kind, ("sharegroup" if share else "consumergroup", "topic"), help, rows)


def _queue(name: str, help: str, attribute: str, kind: str = "gauge") -> Family:
    def rows(sample: Sample) -> Rows:
        return (((queue.name,), getattr(queue, attribute)) for queue in sample.queues.values())

    return Family(name, kind, ("queue",), help, rows)


def _stage(name: str, help: str, value: Callable[[StageStatus], float | None], kind: str = "gauge") -> Family:
    def rows(sample: Sample) -> Rows:
        return (((stage.group_id, stage.source, stage.target), value(stage)) for stage in sample.stages)

    return Family(name, kind, ("consumergroup", "source", "target"), help, rows)


def _stage_states(sample: Sample) -> Rows:
    for stage in sample.stages:
        for state in get_args(StageState):
            yield (stage.group_id, stage.source, stage.target, state), stage.state == state


def _stage_versions(sample: Sample) -> Rows:
    for stage in sample.stages:
        if stage.version:
            yield (stage.group_id, stage.source, stage.target, stage.version), 1


def _stage_problems(sample: Sample) -> Rows:
    for stage in sample.stages:
        if problem := stage_problem(stage, sample.groups[stage.group_id].description, sample.stages):
            yield (stage.group_id, stage.source, stage.target, problem), 1


def _stage_waits(sample: Sample) -> Rows:
    for stage in sample.stages:
        if stage.wait_reason:
            yield (stage.group_id, stage.source, stage.target, stage.waiting_for), 1


def _endangered_disks(sample: Sample) -> Rows:
    for stage in sample.stages:
        if (broker_id := endangered_broker(sample.groups[stage.group_id].description)) is not None:
            yield (stage.group_id, stage.source, stage.target, str(broker_id)), 1


def _process(name: str, kind: str, labels: tuple[str, ...], help: str, own: Callable[[ProcessMetrics], Rows]) -> Family:
    def rows(sample: Sample) -> Rows:
        for process, metrics in sample.processes.items():
            for values, value in own(metrics) if metrics else ():
                yield (process.name, *values), value

    return Family(name, kind, ("process", *labels), help, rows)


def _replicas(sample: Sample) -> Iterator[tuple[tuple[int, str], ReplicaMetrics]]:
    for process, metrics in sample.processes.items():
        if metrics is not None and metrics.replica is not None:
            yield (process.member_id, process.name), metrics.replica


def _replica(name: str, kind: str, help: str, attribute: str) -> Family:
    def rows(sample: Sample) -> Rows:
        return ((values, getattr(replica.counters, attribute)) for values, replica in _replicas(sample))

    return Family(name, kind, ("broker", "process"), help, rows)


def _named(name: str, kind: str, help: str, key: str) -> Family:
    """Declares a figure in the `ProcessMetrics.named` of the replica actors."""

    def rows(sample: Sample) -> Rows:
        for process, metrics in sample.processes.items():
            if metrics is not None:
                yield (process.member_id, process.name), metrics.figure(key)

    return Family(name, kind, ("broker", "process"), help, rows)


def _traffic(attribute: str, help: str) -> Family:
    def rows(sample: Sample) -> Rows:
        names = {topic.info.topic_id: name for name, topic in sample.topics.items()}
        for values, replica in _replicas(sample):
            for topic_id, traffic in replica.traffic.items():
                if topic_id in names:
                    yield (*values, names[topic_id]), getattr(traffic, attribute)

    return Family(f"rayqueue_{attribute}_total", "counter", ("broker", "process", "topic"), help, rows)


def _largest_lag_s(group: GroupDescription, offsets: list[GroupOffset]) -> float | None:
    """Returns how far a group is behind in one topic, according to the partitions in which its position is known.

    Without a committed offset in the log, a consumer may be waiting at the end, where a Kafka client commits nothing.
    """
    is_read = any(offset.member_id for offset in offsets) or any(
        offsets[0].topic in one.topics for one in group.members
    )
    if (group.members and not is_read) or any(offset.lag_s is None for offset in offsets):
        return None
    return max((offset.lag_s or 0.0 for offset in offsets if _has_position(offset)), default=None)


def _oldest_age_s(group: GroupDescription, offsets: list[GroupOffset]) -> float | None:
    ages = [offset.lag_s for offset in offsets if offset.lag_s is not None]
    return max(ages) if len(ages) == len(offsets) else None


def _oldest_transaction_age_s(sample: Sample) -> float | None:
    """Returns the age of the oldest known transaction, so that the loss of one coordinator does not end an alert."""
    if sample.transactions:
        return sample.transactions[0].age_s
    return 0 if sample.transactions_complete else None


def _has_position(offset: GroupOffset) -> bool:
    return offset.committed is not None and offset.start is not None and offset.committed >= offset.start


def _release_info(metrics: ProcessMetrics) -> Rows:
    release = metrics.health.report.release
    codec = metrics.health.report.codec
    return [((release.version, release.min_level, release.max_level, codec), 1)] if release else []


def _quarantined_replicas(sample: Sample) -> Rows:
    return (((p.member_id,), one.disk.quarantined) for p, one in sample.processes.items() if one and one.disk)


KAFKA_FAMILIES = (
    _cluster(
        "kafka_brokers",
        "Number of brokers that are online.",
        lambda sample: sum(broker.description.alive for broker in sample.brokers),
    ),
    Family(
        "kafka_broker_info",
        "gauge",
        ("id", "address"),
        "Always 1, for each broker that is online.",
        lambda sample: (
            ((one.broker_id, format_address(one.host, one.port)), 1)
            for broker in sample.brokers
            if (one := broker.description).alive
        ),
    ),
    Family(
        "kafka_topic_partitions",
        "gauge",
        ("topic",),
        "Number of partitions of the topic.",
        lambda sample: (((topic.name,), len(topic.partitions)) for topic in sample.status.topics),
    ),
    _log(
        "kafka_topic_partition_current_offset",
        "Offset after the last committed record.",
        lambda log: log.high_watermark,
    ),
    _log("kafka_topic_partition_oldest_offset", "First offset that is still available.", lambda log: log.log_start),
    _partition("kafka_topic_partition_leader", "Broker id of the leader, or -1 if there is none.", lambda p: p.leader),
    _partition("kafka_topic_partition_replicas", "Number of replicas.", lambda p: len(p.replicas)),
    _partition("kafka_topic_partition_in_sync_replica", "Number of in-sync replicas.", lambda p: len(p.isr)),
    _partition(
        "kafka_topic_partition_under_replicated_partition",
        "1 if a replica is out of sync, otherwise 0. Replicas that a reassignment is adding do not count.",
        lambda p: p.under_replicated,
    ),
    Family(
        "kafka_consumergroup_members",
        "gauge",
        ("consumergroup",),
        "Number of members of the group.",
        lambda sample: (((group.group,), len(group.members)) for group in _groups(sample, share=False)),
    ),
    _offset(
        "kafka_consumergroup_current_offset",
        "Committed offset of the group, or -1 if it has not committed one.",
        lambda offset: -1 if offset.committed is None else offset.committed,
    ),
    _offset(
        "kafka_consumergroup_lag",
        "Number of readable records after the committed offset. Without a committed offset, all records count.",
        lambda offset: offset.lag,
    ),
)

RAYQUEUE_FAMILIES = (
    _cluster("rayqueue_healthy", "1 if the cluster has no problem, otherwise 0.", lambda s: s.status.healthy),
    _cluster(
        "rayqueue_sample_age_seconds",
        "Time since the console collected the figures in this response.",
        lambda sample: max(0, wall_ms() - sample.time_ms) / 1000,
    ),
    _cluster(
        "rayqueue_active_coordinator",
        "1 if an active coordinator responded. Otherwise 0, and the brokers, leaders and replicas may be outdated.",
        lambda sample: sample.status.coordinator_epoch >= 0,
    ),
    _cluster(
        "rayqueue_consumergroups_complete",
        "1 if all group coordinators responded. Otherwise 0, and the series of some groups may be missing.",
        lambda sample: sample.groups_complete,
    ),
    Family(
        "rayqueue_process_up",
        "gauge",
        ("process", "role"),
        "1 if the process responded and is running, otherwise 0.",
        lambda sample: (
            ((process.name, process.role), metrics is not None and metrics.health.report.state == "running")
            for process, metrics in sample.processes.items()
        ),
    ),
    Family(
        "rayqueue_process_recent_restarts",
        "gauge",
        ("process", "cause"),
        "Number of unplanned restarts of the Ray actor in the last 15 minutes, up to ten. The cause is `out of memory` "
        "or `crash`. An actor without restarts has no series.",
        lambda sample: (((one.process, one.cause), one.count) for one in sample.status.restarts),
    ),
    _process(
        "rayqueue_process_info",
        "gauge",
        ("release", "min_feature_level", "max_feature_level", "codec"),
        "Always 1. The labels have the release that the process runs, the feature levels that it supports, and its "
        "codec, which is `compiled` or `plain`.",
        _release_info,
    ),
    _cluster(
        "rayqueue_feature_level",
        "Feature level of the cluster, which `rayqueue upgrade --finalize` raises.",
        lambda sample: sample.status.feature_level or None,
    ),
    _broker("rayqueue_broker_up", "1 if the broker is online, or 0 if it is fenced.", lambda b: b.description.alive),
    _broker("rayqueue_broker_leaders", "Number of partitions that the broker leads.", lambda b: b.description.leads),
    _broker("rayqueue_broker_replicas", "Number of replicas on the broker.", lambda b: b.description.replicas),
    _partition_count(
        "rayqueue_offline_partitions", "Number of partitions that can be neither read nor written.", lambda p: p.offline
    ),
    _partition_count(
        "rayqueue_under_min_isr_partitions",
        "Number of partitions below min.insync.replicas, which reject writes with acks=all.",
        lambda p: p.under_min_isr,
    ),
    _partition_count(
        "rayqueue_under_replicated_partitions",
        "Number of partitions with a replica that is out of sync.",
        lambda p: p.under_replicated,
    ),
    _partition_count(
        "rayqueue_unclean_partitions",
        "Number of partitions whose leader was chosen in an unclean election.",
        lambda p: p.unclean,
    ),
    _partition_count(
        "rayqueue_suspect_partitions",
        "Number of partitions with a replica that found corrupt or missing data and has not recovered yet.",
        lambda p: p.suspect,
    ),
    _partition_count(
        "rayqueue_reassigning_partitions", "Number of partitions that are being reassigned.", lambda p: p.reassigning
    ),
    Family(
        "rayqueue_offline_replicas",
        "gauge",
        ("broker",),
        "Number of replicas whose replica actor is fenced or cannot open the log.",
        lambda sample: (((broker_id,), count) for broker_id, count in sample.offline_replicas.items()),
    ),
    Family(
        "rayqueue_quarantined_replicas",
        "gauge",
        ("broker",),
        "Number of logs that the broker has set aside, either until it has replicated the partition again or for you.",
        _quarantined_replicas,
    ),
    _named(
        "rayqueue_kept_quarantines",
        "gauge",
        "Number of quarantines that may have the only copy of acknowledged records. They stay until you remove them.",
        KEPT_QUARANTINES,
    ),
    _named(
        "rayqueue_scrubber_progress_ratio",
        "gauge",
        "Share of the closed segments that the scrubber has checked in its latest pass. It is missing while the "
        "scrubber is turned off.",
        SCRUBBER_PROGRESS,
    ),
    _named(
        "rayqueue_scrubber_last_pass_timestamp_seconds",
        "gauge",
        "Time at which the scrubber has last completed a pass, in seconds since the epoch.",
        SCRUBBER_FINISHED_S,
    ),
    _named("rayqueue_scrubber_bytes_total", "counter", "Plain bytes that the scrubber has checked.", SCRUBBER_BYTES),
    _named(
        "rayqueue_scrubber_findings_total",
        "counter",
        "Number of damaged logs that the scrubber has found.",
        SCRUBBER_FINDINGS,
    ),
    _named(
        "rayqueue_scrubber_failures_total",
        "counter",
        "Number of logs that the scrubber has skipped after an error that was no damage.",
        SCRUBBER_FAILURES,
    ),
    _cluster(
        "rayqueue_schema_registry_subjects",
        "Number of subjects in the schema registry, including deleted ones until their permanent deletion.",
        lambda sample: sample.registry_size.subjects,
    ),
    _cluster(
        "rayqueue_schema_registry_versions",
        "Number of versions in the schema registry, including deleted ones until their permanent deletion.",
        lambda sample: sample.registry_size.versions,
    ),
    _cluster(
        "rayqueue_schema_registry_bytes",
        "Size of all schemas in the schema registry, which schema.registry.max.bytes limits.",
        lambda sample: sample.registry_size.schema_bytes,
    ),
    _replica(
        "rayqueue_leader_elections_total",
        "counter",
        "Elections that the replica actor has won for a partition.",
        "elections",
    ),
    _replica(
        "rayqueue_isr_shrinks_total",
        "counter",
        "Replicas that left the ISR of a partition that the replica actor leads.",
        "isr_shrinks",
    ),
    _replica(
        "rayqueue_isr_expands_total",
        "counter",
        "Replicas that joined the ISR of a partition that the replica actor leads.",
        "isr_expands",
    ),
    _replica(
        "rayqueue_incremental_fetch_sessions",
        "gauge",
        "Number of incremental fetch sessions of Kafka consumers.",
        "fetch_sessions",
    ),
    _traffic("records_in", "Records that producers have written."),
    _traffic("bytes_in", "Stored bytes of the batches that producers have written."),
    _traffic("records_rescued", "Records from Kafka clients that did not fit the schema of a lenient topic."),
    _traffic("records_out", "Records that consumers have fetched, including mapped reads."),
    _traffic("bytes_out", "Bytes of the batches that consumers have fetched, including mapped reads."),
    _subscription(
        "rayqueue_consumergroup_lag_records",
        "Total lag of the group in the topic.",
        lambda _, offsets: add_known(offset.lag for offset in offsets),
    ),
    _subscription(
        "rayqueue_consumergroup_lag_seconds",
        "Age of the oldest record of the topic that the group has not committed, or 0 without lag. Partitions without "
        "a committed offset in the log do not count, and neither does a topic that the members no longer read.",
        _largest_lag_s,
    ),
    Family(
        "rayqueue_sharegroup_members",
        "gauge",
        ("sharegroup",),
        "Number of members of the share group.",
        lambda sample: (((group.group,), len(group.members)) for group in _groups(sample, share=True)),
    ),
    _subscription(
        "rayqueue_sharegroup_waiting_records",
        "Number of records of the topic that wait for a delivery or for the end of a retry delay.",
        lambda _, offsets: add_known(offset.waiting for offset in offsets),
        share=True,
    ),
    _subscription(
        "rayqueue_sharegroup_in_flight_records",
        "Number of records of the topic that the members have locked.",
        lambda _, offsets: add_known(offset.in_flight for offset in offsets),
        share=True,
    ),
    _subscription(
        "rayqueue_sharegroup_failing_records",
        "Number of unfinished records of the topic that have failed five deliveries or more.",
        lambda _, offsets: add_known(offset.failing for offset in offsets),
        share=True,
    ),
    _subscription(
        "rayqueue_sharegroup_dead_records_total",
        "Records of the topic that the group has given up, because they were rejected or failed too often.",
        lambda _, offsets: add_known(offset.dead for offset in offsets),
        share=True,
        kind="counter",
    ),
    _subscription(
        "rayqueue_sharegroup_oldest_record_age_seconds",
        "Age of the oldest record of the topic that is waiting or in flight, or 0 if there is none.",
        _oldest_age_s,
        share=True,
    ),
    _queue(
        "rayqueue_queue_waiting_items",
        "Number of items that wait for a consumer or for the end of a delay.",
        "waiting",
    ),
    _queue("rayqueue_queue_delayed_items", "Number of waiting items that wait for the end of a delay.", "delayed"),
    Family(
        "rayqueue_delivery_problem",
        "gauge",
        ("group", "topic", "kind"),
        "1 for each problem that `rayqueue status` reports for a queue or a share group.",
        lambda sample: (((problem.group, problem.topic, problem.kind), 1) for problem in sample.share_problems),
    ),
    _queue(
        "rayqueue_queue_in_flight_items", "Number of items that consumers have received and not finished.", "in_flight"
    ),
    _queue("rayqueue_queue_dead_items_total", "Items that the queue has given up.", "dead", kind="counter"),
    _queue("rayqueue_queue_dead_letters", "Number of items that are in the dead-letter queue now.", "dead_letters"),
    _queue(
        "rayqueue_queue_oldest_item_age_seconds",
        "Age of the oldest item that is neither finished nor delayed, or 0 if there is none.",
        "oldest_age_s",
    ),
    _queue(
        "rayqueue_queue_max_items", "Number of waiting items at which the queue is full, or 0 for no limit.", "max_size"
    ),
    _cluster(
        "rayqueue_open_transactions",
        "Number of transactions that are ongoing or hanging, or whose markers are being written.",
        lambda sample: len(sample.transactions) if sample.transactions_complete else None,
    ),
    _cluster(
        "rayqueue_hanging_transactions",
        "Number of open transactions that no coordinator knows as open. They block readers until you abort them.",
        lambda sample: sum(transaction.state == HANGING for transaction in sample.transactions),
    ),
    _cluster(
        "rayqueue_oldest_transaction_age_seconds",
        "Age of the oldest open transaction, or 0 if there is none.",
        _oldest_transaction_age_s,
    ),
    _log(
        "rayqueue_partition_last_stable_offset_lag",
        "Number of offsets from the last stable offset to the high watermark. Readers with read_committed cannot reach "
        "them until an open transaction ends.",
        lambda log: max(0, log.high_watermark - log.last_stable_offset),
    ),
    _stage("rayqueue_stage_workers", "Number of workers in the group of the stage.", lambda stage: stage.workers),
    _stage(
        "rayqueue_stage_pending_workers",
        "Number of workers that wait for Ray's resources or are constructing the class.",
        lambda stage: stage.pending_workers,
    ),
    _stage(
        "rayqueue_stage_busy_ratio",
        "Part of about the last minute that a ready worker spent in the stage's function, from 0 to 1. It is the mean "
        "over the workers. For a source, it is the time spent reading.",
        lambda stage: stage.busy_fraction,
    ),
    _stage(
        "rayqueue_stage_mean_batch_records",
        "Mean number of records in a call of the stage's function during about the last minute.",
        lambda stage: stage.mean_batch_size,
    ),
    Family(
        "rayqueue_stage_state",
        "gauge",
        ("consumergroup", "source", "target", "state"),
        "1 for the current state of the stage, and 0 for the other states.",
        _stage_states,
    ),
    Family(
        "rayqueue_stage_version",
        "gauge",
        ("consumergroup", "source", "target", "version"),
        "1 for the current version of each stage that has a label.",
        _stage_versions,
    ),
    _stage(
        "rayqueue_stage_on_trial",
        "1 if the current version has replaced a running one and has not committed a result yet, otherwise 0.",
        lambda stage: stage.is_on_trial,
    ),
    Family(
        "rayqueue_stage_problem",
        "gauge",
        ("consumergroup", "source", "target", "kind"),
        "1 for each stage that `rayqueue status` reports. The kind is its state, or `overtaken` if retention has "
        "deleted the records at which it would continue. It is `blocked` if its wait for room needs a person, and "
        "`holding` if its records beyond the retention do. It is `overwritten` if a source omits a replaced file.",
        _stage_problems,
    ),
    _stage(
        "rayqueue_stage_lag_seconds",
        "Age of the oldest record that waits for the stage.",
        lambda stage: stage.lag_seconds,
    ),
    _stage(
        "rayqueue_stage_catch_up_seconds",
        "Time that the stage needs for its present lag at its recent rate.",
        lambda stage: stage.catch_up_seconds,
    ),
    _stage(
        "rayqueue_stage_held_bytes",
        "Estimated size of the records that retention keeps only because the stage has not processed them.",
        lambda stage: stage.held_bytes,
    ),
    Family(
        "rayqueue_stage_endangers_disk",
        "gauge",
        ("consumergroup", "source", "target", "broker"),
        "1 if the stage's records beyond the retention have taken half of the space that a broker has for them.",
        _endangered_disks,
    ),
    Family(
        "rayqueue_stage_waiting_for_room",
        "gauge",
        ("consumergroup", "source", "target", "stage"),
        "1 for each source or stage that pauses for room. The last label names the stage that it waits for, if any.",
        _stage_waits,
    ),
    _stage(
        "rayqueue_stage_failed",
        "1 if an error has ended the stage, otherwise 0.",
        lambda stage: stage.state == "failed",
    ),
    _stage(
        "rayqueue_stage_records_in_total",
        "Records that the stage has processed, including the dead letters.",
        lambda stage: stage.records_in,
        kind="counter",
    ),
    _stage(
        "rayqueue_stage_records_out_total",
        "Records that the stage has written to its targets.",
        lambda stage: stage.records_out,
        kind="counter",
    ),
    _stage(
        "rayqueue_stage_dead_letters_total",
        "Records that the stage has sent to its dead-letter topic.",
        lambda stage: stage.dead_letters,
        kind="counter",
    ),
    _stage(
        "rayqueue_stage_waiting_dead_letters",
        "Number of dead letters that the stage has not processed again.",
        lambda stage: stage.waiting_dead_letters,
    ),
    _stage(
        "rayqueue_stage_waiting_files",
        "Number of files that a running source of files has found and not finished.",
        lambda stage: stage.lag if stage.kind == "files" else None,
    ),
    _stage(
        "rayqueue_stage_failed_files",
        "Number of files of a source that have failed, have changed, are missing or are held.",
        lambda stage: stage.failed_files if stage.kind == "files" else None,
    ),
    _stage(
        "rayqueue_stage_ignored_files",
        "Number of files that look like data, but that a source ignores as hidden names or links.",
        lambda stage: stage.ignored_files if stage.kind == "files" else None,
    ),
    _stage(
        "rayqueue_stage_kafka_lag_records",
        "Number of records in the other cluster that a running Kafka source has not copied.",
        lambda stage: stage.lag if stage.kind == "kafka" else None,
    ),
    _process(
        "rayqueue_request_duration_seconds",
        "histogram",
        ("protocol", "request"),
        "Time from the arrival of a request to its response. The protocol is native, kafka or http.",
        lambda metrics: (
            ((protocol, name), durations)
            for protocol, by_name in metrics.requests.items()
            for name, durations in by_name.items()
        ),
    ),
    _process(
        "rayqueue_rejected_requests_total",
        "counter",
        ("topic", "error"),
        "Requests and produced batches of clients that were rejected, without routine errors such as a moved leader. "
        f"The topic is empty for a request without one, and beyond {MAX_TOPICS_PER_ERROR} topics with the same error.",
        lambda metrics: (((one.topic, one.error), one.count) for one in metrics.health.report.rejections),
    ),
    _replica(
        "rayqueue_fsync_duration_seconds",
        "histogram",
        "Duration of an fsync of a log or of the journal. A write waits for one before it is acknowledged.",
        "flushes",
    ),
    _named(
        "rayqueue_journal_fill_ratio",
        "gauge",
        "Share of the replica actor's journal that cannot be reused yet. It normally cycles between 0 and about 0.5. "
        "Near 1, each partition needs a separate fsync.",
        JOURNAL_FILL,
    ),
    _process(
        "rayqueue_event_loop_delay_seconds",
        "histogram",
        (),
        "Time by which a periodic timer on the event loop was late.",
        lambda metrics: [((), metrics.loop_delay)],
    ),
    _process(
        "rayqueue_connections",
        "gauge",
        ("peer",),
        "Number of accepted connections. The peer is a native, kafka or http client, or a member of the cluster. "
        "A tunnel is a native connection that a broker forwards for a proxy.",
        lambda metrics: (((peer,), count) for peer, count in metrics.connections.items()),
    ),
    _process(
        "rayqueue_client_memory_bytes",
        "gauge",
        ("direction",),
        "Memory for the requests or the responses of clients. Each direction may use half of queued.max.bytes.",
        lambda metrics: (((direction,), size) for direction, size in metrics.client_bytes.items()),
    ),
    _process(
        "rayqueue_stalled_connections_closed_total",
        "counter",
        (),
        "Number of clients that were disconnected because they did not send or read while memory was short.",
        lambda metrics: [((), metrics.evictions)],
    ),
    _process(
        "rayqueue_audit_events_total",
        "counter",
        ("event",),
        "Number of administrative changes, failed logins and denied requests, including those that were not logged.",
        lambda metrics: (((event,), count) for event, count in metrics.audit_events.items()),
    ),
    _process(
        "rayqueue_throttled_seconds_total",
        "counter",
        ("quota",),
        "Time for which quotas have made clients wait.",
        lambda metrics: (((kind,), seconds) for kind, seconds in metrics.throttled_s.items()),
    ),
    Family(
        "rayqueue_topic_size_bytes",
        "gauge",
        ("topic",),
        "Plain size of the topic's segments on its leaders, without the indexes. Retention counts these bytes.",
        lambda sample: (((name,), topic.size) for name, topic in sample.topics.items()),
    ),
    Family(
        "rayqueue_topic_disk_size_bytes",
        "gauge",
        ("topic",),
        "Space that the topic's plain and compressed segments take on the disks of its leaders, with the indexes.",
        lambda sample: (((name,), topic.disk_size) for name, topic in sample.topics.items()),
    ),
    Family(
        "rayqueue_topic_compression_backlog_bytes",
        "gauge",
        ("topic",),
        "Plain size of the topic's closed segments that wait to be compressed on its leaders, with the indexes.",
        lambda sample: (((name,), topic.compression_backlog) for name, topic in sample.topics.items()),
    ),
    Family(
        "rayqueue_topic_mean_batch_records",
        "gauge",
        ("topic",),
        "Mean number of records in a batch on the disks of the topic's leaders. An empty or compacted topic has none.",
        lambda sample: (((name,), topic.rows_per_batch) for name, topic in sample.topics.items()),
    ),
    _tiered_topic(
        "rayqueue_topic_remote_size_bytes",
        "Size of the tiered topic's files in the object store.",
        lambda tiering: tiering.remote_size,
    ),
    _tiered_topic(
        "rayqueue_topic_upload_interval_seconds",
        "The tiered topic's remote.upload.interval.ms, in seconds.",
        lambda tiering: tiering.upload_interval_s,
    ),
    _tiered_partition(
        "rayqueue_partition_upload_lag",
        "Number of offsets of a tiered partition that are below the last stable offset and not in the object store.",
        lambda tiering: tiering.upload_lags,
    ),
    _tiered_partition(
        "rayqueue_partition_upload_stall_seconds",
        "Time for which a tiered partition has had an upload lag while its tiered offset has not advanced, or 0 "
        "without lag. A topic with remote.log.copy.disable has no series.",
        lambda tiering: tiering.stalls_s,
    ),
    _backup(
        "rayqueue_backup_age_seconds",
        "Time since the last instant whose committed writes are all in the backup. A sudden loss of all disks would "
        "cost the writes of this time.",
        lambda backup: None if backup.age_ms is None else backup.age_ms / 1000,
    ),
    _backup(
        "rayqueue_backup_overdue",
        "1 if no backup has finished for three intervals plus 30 s, or if none can without an operator. Otherwise 0.",
        lambda backup: backup.is_overdue,
    ),
    _backup(
        "rayqueue_backup_rejects_writes",
        "1 if the cluster rejects all writes, because it waits for the store after a shutdown or has been replaced.",
        lambda backup: bool(backup.rejects_writes),
    ),
    _backup("rayqueue_backup_size_bytes", "Size of the newest backup, without tiered files.", lambda one: one.size),
    _backup(
        "rayqueue_backup_hold_seconds",
        "Time for which the last backup has delayed commits.",
        lambda backup: backup.held_ms / 1000,
    ),
    _broker("rayqueue_log_size_bytes", "Disk space of all replicas on the broker.", lambda b: b.log_bytes),
    _broker("rayqueue_disk_free_bytes", "Free space on the broker's file system.", lambda b: b.disk_free_bytes),
    _broker("rayqueue_disk_size_bytes", "Capacity of the broker's file system.", lambda b: b.disk_total_bytes),
    Family(
        "rayqueue_disk_writable",
        "gauge",
        ("process",),
        "1 if the replica actor or the coordinator can write to its disk, or 0 if the disk is full, fails or hangs.",
        lambda sample: (
            ((process.name,), not metrics.health.report.disk_problem)
            for process, metrics in sample.processes.items()
            if metrics is not None and process.role in ("replica", "coordinator")
        ),
    ),
    Family(
        "rayqueue_compression_failing",
        "gauge",
        ("process",),
        "1 if the replica actor keeps failing to compress the segments of a partition. Otherwise 0.",
        lambda sample: (
            ((process.name,), bool(metrics.health.report.compression_failures))
            for process, metrics in sample.processes.items()
            if metrics is not None and process.role == "replica"
        ),
    ),
)


class Renderer:
    """Converts samples to the text format. One thread at a time may use it, because a sample never changes.

    Formatting dominates the time of a scrape, so the text of a metric is reused for as long as its series are the same.
    """

    def __init__(self) -> None:
        self._rendered: dict[str, tuple[list[Row], bytes]] = {}

    def render(self, sample: Sample) -> bytes:
        """Returns all metrics of a sample."""
        return b"".join(self._render(family, sample) for family in (*KAFKA_FAMILIES, *RAYQUEUE_FAMILIES))

    def _render(self, family: Family, sample: Sample) -> bytes:
        rows = list(family.rows(sample))
        if family.name not in self._rendered or self._rendered[family.name][0] != rows:
            collector: Any = _Collector(family, rows)
            self._rendered[family.name] = rows, generate_latest(collector)
        return self._rendered[family.name][1]


_RENDERER = web.AppKey("renderer", Renderer)
_THREAD = web.AppKey("metrics thread", ThreadPoolExecutor)


@requires(on_cluster(Operation.DESCRIBE))
async def scrape(request: web.Request) -> web.Response:
    """Returns the metrics of the cluster, and those of the topics and groups that the visitor may see."""
    app = request.app
    sample = await visible_sample(request)
    body = await asyncio.get_running_loop().run_in_executor(app[_THREAD], app[_RENDERER].render, sample)
    return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE})


def setup(app: web.Application) -> None:
    """Adds the route `/metrics`."""
    app[_RENDERER] = Renderer()
    # With a thread of their own, scrapes neither overlap nor wait for the console's other work.
    thread = app[_THREAD] = ThreadPoolExecutor(1, "metrics")

    async def close(_: web.Application) -> None:
        thread.shutdown(wait=False, cancel_futures=True)

    app.router.add_get("/metrics", scrape)
    app.on_cleanup.append(close)
