"""The figures of a cluster at one moment. A figure that could not be determined is None, never zero."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from rayqueue.client.admin import descriptions
from rayqueue.client.admin.descriptions import INTERNAL_PREFIX, BrokerDescription, GroupDescription, add_known
from rayqueue.client.admin.queues import QueueDescription
from rayqueue.client.admin.transactions import TransactionDescription
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.health.status import TopicStatus
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.health import Process
from rayqueue.common.protocol.metrics import ProcessMetrics
from rayqueue.common.schemas.subjects import RegistrySize


class Rates(NamedTuple):
    """The traffic from producers and to consumers, per second."""

    records_in: float = 0.0
    bytes_in: float = 0.0
    records_out: float = 0.0
    bytes_out: float = 0.0


def add_rates(rates: Iterable[Rates]) -> Rates:
    """Returns the sum of rates."""
    return Rates(*map(sum, zip(*rates, strict=True)))


@dataclass(frozen=True)
class ScrubberSample:
    """The figures of the scrubbers of a broker's replica actors.

    Attributes:
        progress: The share of its pass that the slowest one has completed, from 0 to 1. None if they are turned off.
        finished_ms: The time by which all had completed a pass, in milliseconds since the epoch, or None.
        findings: The number of damaged logs that they have found since their start.
        failures: The number of logs that they have skipped after another error.
    """

    progress: float | None
    finished_ms: int | None
    findings: int
    failures: int


@dataclass(frozen=True)
class BrokerSample:
    """The figures of a broker.

    Attributes:
        log_bytes: The disk space of all its replicas.
        disk_free_bytes: The space that is available in the file system of its directory.
        scrubber: None if none of its replica actors reports a scrubber.
    """

    description: BrokerDescription
    log_bytes: int | None
    disk_free_bytes: int | None
    disk_total_bytes: int | None
    scrubber: ScrubberSample | None


@dataclass(frozen=True)
class TieringSample:
    """The figures of a tiered topic. `remote_size` is that of `TopicDescription`.

    Attributes:
        upload_interval_s: The topic's `remote.upload.interval.ms`, in seconds.
        upload_lags: The `PartitionDescription.upload_lag` of each partition.
        stalls_s: For each partition, the time for which it has had an upload lag at the same tiered offset. It is None
            if the lag is unknown or the topic has `remote.log.copy.disable`.
    """

    remote_size: int | None
    upload_interval_s: float
    upload_lags: list[int | None]
    stalls_s: list[float | None]


@dataclass(frozen=True)
class TopicSample:
    """The figures of a topic. `records`, the sizes and the two averages are those of `TopicDescription`.

    Attributes:
        groups: The lag in this topic of each group that consumes it.
        tiering: The figures of the object store, or None if the topic is not tiered.
        is_partial: Whether `groups` omits groups that the visitor may not see.
    """

    info: TopicInfo
    status: TopicStatus
    records: int | None
    size: int | None
    disk_size: int | None
    compression_backlog: int | None
    rows_per_batch: float | None
    bytes_per_record: float | None
    rates: Rates | None
    groups: dict[str, int | None]
    tiering: TieringSample | None
    is_partial: bool = False

    @property
    def internal(self) -> bool:
        """Whether this is an internal topic."""
        return self.info.name.startswith(INTERNAL_PREFIX)

    @property
    def replication_factor(self) -> int:
        """The same as `TopicDescription.replication_factor`."""
        partitions = self.info.partitions
        return len(partitions[0].replicas) - len(partitions[0].adding) if partitions else 0

    @property
    def lag(self) -> int | None:
        """The lag of the group that is furthest behind, or None if there is no group or a lag is unknown."""
        known = [lag for lag in self.groups.values() if lag is not None]
        return max(known, default=None) if len(known) == len(self.groups) else None


@dataclass(frozen=True)
class GroupSample:
    """The figures of a group. `lag` and `lag_s` are those of the description.

    Attributes:
        consume_rate: The records per second by which its committed offsets advance.
        produce_rate: The records per second that are written to its topics.
        is_partial: Whether the description omits the offsets of topics that the visitor may not see.
    """

    description: GroupDescription
    lag: int | None
    lag_s: float | None
    consume_rate: float | None
    produce_rate: float | None
    is_partial: bool = False

    @property
    def catch_up_s(self) -> float | None:
        """The time until the lag is gone at the current rates, or None if it is unknown or the lag does not shrink."""
        if not self.lag:
            return None if self.lag is None else 0.0
        if self.consume_rate is None or self.produce_rate is None or self.consume_rate <= self.produce_rate:
            return None
        return self.lag / (self.consume_rate - self.produce_rate)


@dataclass(frozen=True)
class ShareProblemSample:
    """A problem of a queue or a share group in one topic. `text` is its finding in `rayqueue status`."""

    group: str
    topic: str
    kind: str
    text: str


@dataclass(frozen=True)
class Sample:
    """The figures of the whole cluster.

    Attributes:
        time_ms: The time at which the processes were polled, in milliseconds since the epoch.
        status: What `rayqueue status` shows, without the groups, the standbys and the console.
        processes: The response of each process, or None if it did not respond.
        topics: All topics by name, in sorted order.
        groups: The consumer groups and share groups by id, in sorted order.
        source_rates: The records per second that each source commits, by its group id. The rates of its group refer to
            its ledger.
        queues: The queues by name, in sorted order, without their dead-letter queues.
        share_problems: The problems of the queues and the share groups.
        transactions: The open transactions, oldest first.
        transactions_complete: False if transactions may be missing, because their coordinator did not respond.
        groups_complete: False if groups may be missing, because their coordinator did not respond.
        rates: The traffic of the replica actors that responded, without internal topics.
        logs: The leader's description of each partition, or the reason why there is none.
        skipped: The numbers of markers and aborted records that the descriptions of these logs need.
        offline_replicas: The number of replicas on each broker that are fenced or cannot open their log.
        registry_size: The size of the schema registry.
    """

    time_ms: int
    status: ClusterStatus
    processes: dict[Process, ProcessMetrics | None]
    brokers: list[BrokerSample]
    topics: dict[str, TopicSample]
    groups: dict[str, GroupSample]
    source_rates: dict[str, float | None]
    queues: dict[str, QueueDescription]
    share_problems: list[ShareProblemSample]
    transactions: list[TransactionDescription]
    transactions_complete: bool
    groups_complete: bool
    rates: Rates | None
    logs: descriptions.Logs
    skipped: descriptions.Skipped
    offline_replicas: dict[int, int]
    registry_size: RegistrySize

    @property
    def stages(self) -> list[StageStatus]:
        """The stages and the sources, in the order of their groups."""
        return self.status.stages

    @property
    def health(self) -> str:
        """The first line of `rayqueue status`."""
        return self.status.headline

    @property
    def lag(self) -> int | None:
        """The total lag of all groups."""
        return add_known(group.lag for group in self.groups.values()) if self.groups_complete else None

    @property
    def lag_s(self) -> float | None:
        """The largest lag of any group, in seconds."""
        known = [group.lag_s for group in self.groups.values() if group.lag_s is not None]
        return max(known, default=0.0) if self.groups_complete and len(known) == len(self.groups) else None
