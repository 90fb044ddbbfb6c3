"""The arguments and results of the admin client's methods, and their construction from responses."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import chain
from typing import Any

import msgspec
import pyarrow as pa

from rayqueue.client.admin.schema_changes import resolved_columns
from rayqueue.client.conversion.schema_arguments import SchemaLike
from rayqueue.client.kafka_names import methods_reject_kafka_names
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.network.addresses import format_address
from rayqueue.common.protocol.controller import MetadataResponse, PartitionInfo, TopicInfo
from rayqueue.common.protocol.groups import (
    NO_OFFSET,
    SHARE_GROUP,
    AssignedTopic,
    CommittedOffset,
    DescribeGroupResponse,
    MemberDescription,
    assigned_partitions,
)
from rayqueue.common.protocol.offset_ranges import OffsetRanges, difference
from rayqueue.common.protocol.replica import DiskUsage, LogDescription, OffsetResult, SkippedResult
from rayqueue.common.protocol.share import FailingRecords, SharePartitionSummary
from rayqueue.common.protocol.stage_progress import finished_ranges
from rayqueue.common.protocol.stages import DescribedStage
from rayqueue.common.security.quotas import QuotaEntity, QuotaType
from rayqueue.common.text.control_characters import printable
from rayqueue.types import TopicPartition

INTERNAL_PREFIX = "__"

# Maps each topic and partition to the leader's description of its log, or to the reason why there is none.
Logs = Mapping[tuple[str, int], LogDescription | str]
# A topic id, a partition and an offset.
RecordKey = tuple[bytes, int, int]
NO_RECORD = 2**63 - 1  # This time is in the future, so its age counts as zero.
# Maps an offset to the timestamp of the first record from there on, or to `NO_RECORD` if there is none.
Timestamps = Mapping[RecordKey, int]
# A topic id, a partition, the first offset of a range and the offset after its last one.
RangeKey = tuple[bytes, int, int, int]
# Maps a range to the number of its offsets that markers and aborted records take, and to its disk usage.
Skipped = Mapping[RangeKey, SkippedResult]


def add_known(values: Iterable[int | None]) -> int | None:
    """Returns the sum, or None if a value is unknown."""
    total = 0
    for value in values:
        if value is None:
            return None
        total += value
    return total


@methods_reject_kafka_names
@dataclass(frozen=True)
class NewTopic:
    """A topic for `AdminClient.create_topics`. The fields are the arguments of `AdminClient.create_topic`."""

    name: str
    partitions: int = 1
    replication_factor: int | None = None
    config: Mapping[str, Any] | None = None
    schema: SchemaLike | None = None
    key_column: str | None = None


@dataclass(frozen=True)
class PartitionDescription:
    """The state of a partition. The offsets, sizes and `segments` are `None` if the leader did not respond.

    Attributes:
        partition: The partition number.
        leader: The broker id of the leader, or -1 if there is no leader.
        leader_epoch: A number that increases with every leader election.
        replicas: The broker ids of all replicas, with the preferred leader first.
        isr: The broker ids of the in-sync replicas.
        endpoint: The `host:port` of the leader's process, or `""` if there is no leader.
        start_offset: The first available offset.
        end_offset: The offset after the last committed record (the high watermark).
        size: The plain size of the leader's segments without their indexes, in bytes. `retention.bytes` limits it.
        segments: The number of segments on the leader.
        path: The partition's directory on the leader's node.
        error: The reason why the leader did not respond, or `""`.
        adding: The replicas that a reassignment is adding.
        removing: The replicas that a reassignment will remove.
        elr: The eligible leader replicas, which are out of sync but have every acknowledged record (KIP-966).
        unclean_epoch: The last leader epoch that began with an unclean election, or -1.
        suspect: The replicas that found corrupt or missing data and have not recovered yet.
        last_stable_offset: The first offset of the oldest open transaction, or `end_offset` if there is none.
        skipped_offsets: The number of offsets below `last_stable_offset` that markers and aborted records take.
        local_start_offset: The first offset on the leader's disk. Earlier records are only in the object store.
        tiered_offset: The offset after the last uploaded record, or `None` if the topic is not tiered.
        remote_size: The size of the partition's files in the object store in bytes, or `None` if it is not tiered.
        disk_size: The space that the segments and their indexes take on the leader's disk, in bytes. It is below `size`
            if segments are compressed.
        compression_backlog: The plain size of the leader's closed segments that wait to be compressed, in bytes. It
            includes their indexes.
    """

    partition: int
    leader: int
    leader_epoch: int
    replicas: list[int]
    isr: list[int]
    endpoint: str = ""
    start_offset: int | None = None
    end_offset: int | None = None
    size: int | None = None
    segments: int | None = None
    path: str = ""
    error: str = ""
    adding: list[int] = field(default_factory=list)
    removing: list[int] = field(default_factory=list)
    elr: list[int] = field(default_factory=list)
    unclean_epoch: int = -1
    suspect: list[int] = field(default_factory=list)
    last_stable_offset: int | None = None
    skipped_offsets: int | None = None
    local_start_offset: int | None = None
    tiered_offset: int | None = None
    remote_size: int | None = None
    disk_size: int | None = None
    compression_backlog: int | None = None

    @property
    def upload_lag(self) -> int | None:
        """The number of offsets that can be uploaded and are not in the object store yet, or `None`."""
        if self.tiered_offset is None or self.last_stable_offset is None or self.start_offset is None:
            return None
        return max(0, self.last_stable_offset - max(self.tiered_offset, self.start_offset))

    @property
    def records(self) -> int | None:
        """The number of records that `read_committed` returns, or `None`. A compacted partition may have fewer."""
        if self.start_offset is None or self.last_stable_offset is None or self.skipped_offsets is None:
            return None
        return self.last_stable_offset - self.start_offset - self.skipped_offsets


@dataclass(frozen=True)
class TopicDescription:
    """The state of a topic.

    Attributes:
        name: The name of the topic.
        topic_id: The topic's UUID as 32 hexadecimal digits. A recreated topic has a new id.
        partitions: The partitions, in order.
        schema: The current Arrow schema of a typed topic, or `None`.
        key_column: The key column of a typed topic, or `None`.
        configs: The effective value of every setting, as a string, by dotted name.
        overrides: The names of the settings that were set on this topic.
        schema_version: The version of `schema`, which starts at 1, or `None` for an untyped topic.
        remote_uri: The topic's directory in the object store, or `None` if the topic is not tiered.
        iceberg_catalog: The URI of the catalog with the topic's Iceberg table, or `None` without `iceberg.enable`.
        iceberg_table: The name of that table with its namespace, such as `rayqueue.rides`, or `None`.
        read_only: Whether the topic was restored read-only, so that it shows the files of another cluster.
        rows_per_batch: The average number of records in a batch on the leaders' disks. Aborted records count, and
            transaction markers do not. It is `None` if those disks have no records, if a log has been compacted, or
            if a leader did not respond.
        bytes_per_record: The average disk space of those records on one replica, in bytes. It includes the indexes
            and the markers, and it falls when segments are compressed. It is `None` in the same cases.
    """

    name: str
    topic_id: str
    partitions: list[PartitionDescription]
    schema: pa.Schema | None
    key_column: str | None
    configs: dict[str, str]
    overrides: list[str]
    schema_version: int | None = None
    remote_uri: str | None = None
    iceberg_catalog: str | None = None
    iceberg_table: str | None = None
    read_only: bool = False
    rows_per_batch: float | None = None
    bytes_per_record: float | None = None

    @property
    def replication_factor(self) -> int:
        """The number of replicas of the first partition, excluding replicas that are being added."""
        return len(self.partitions[0].replicas) - len(self.partitions[0].adding) if self.partitions else 0

    @property
    def records(self) -> int | None:
        """The sum of the partitions' `records`, or `None` if a leader did not respond."""
        return add_known(p.records for p in self.partitions)

    @property
    def size(self) -> int | None:
        """The plain size of all partitions on their leaders in bytes, or `None` if a leader did not respond."""
        return add_known(p.size for p in self.partitions)

    @property
    def disk_size(self) -> int | None:
        """The space that the topic takes on its leaders' disks in bytes, or `None` if a leader did not respond."""
        return add_known(p.disk_size for p in self.partitions)

    @property
    def compression_backlog(self) -> int | None:
        """The plain bytes that wait to be compressed on the leaders, or `None` if a leader did not respond."""
        return add_known(p.compression_backlog for p in self.partitions)

    @property
    def remote_size(self) -> int | None:
        """The size of the topic's files in the object store in bytes, or `None` if the topic is not tiered."""
        return None if self.remote_uri is None else sum(p.remote_size or 0 for p in self.partitions)

    @property
    def internal(self) -> bool:
        """Whether this is an internal topic, such as `__consumer_offsets`."""
        return self.name.startswith(INTERNAL_PREFIX)

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON. The schema becomes a dict from column name to type."""
        return {
            "name": self.name,
            "topic_id": self.topic_id,
            "internal": self.internal,
            "replication_factor": self.replication_factor,
            "records": self.records,
            "size": self.size,
            "disk_size": self.disk_size,
            "compression_backlog": self.compression_backlog,
            "rows_per_batch": self.rows_per_batch,
            "bytes_per_record": self.bytes_per_record,
            "remote_uri": self.remote_uri,
            "iceberg_catalog": self.iceberg_catalog,
            "iceberg_table": self.iceberg_table,
            "read_only": self.read_only,
            "remote_size": self.remote_size,
            "schema": None if self.schema is None else {f.name: str(ColumnType(f)) for f in self.schema},
            "schema_version": self.schema_version,
            "key_column": self.key_column,
            "configs": dict(self.configs),
            "overrides": list(self.overrides),
            "partitions": [{**asdict(p), "records": p.records, "upload_lag": p.upload_lag} for p in self.partitions],
        }

    def __repr__(self) -> str:
        columns = ", ".join(f"{f.name}: {ColumnType(f)}" for f in self.schema or ())
        typed = f", schema=({columns})" if columns else ""
        keyed = f", key_column={self.key_column!r}" if self.key_column else ""
        overrides = {name: self.configs[name] for name in self.overrides if name in self.configs}
        settings = f", config={overrides}" if overrides else ""
        head = f"TopicDescription({self.name!r}, replication_factor={self.replication_factor}{typed}{keyed}{settings})"
        return "\n".join([printable(head), *(f"  {_partition_line(p)}" for p in self.partitions)])


def _partition_line(p: PartitionDescription) -> str:
    leader = "no leader" if p.leader < 0 else f"leader {p.leader} (epoch {p.leader_epoch})"
    offsets = f"offsets {p.start_offset} to {p.end_offset}, {p.disk_size} bytes" if not p.error else p.error
    moving = f" (adding {p.adding}, removing {p.removing})" if p.adding or p.removing else ""
    return f"partition {p.partition}: {leader}, replicas {p.replicas}{moving}, isr {p.isr}, {offsets}"


@dataclass(frozen=True)
class PartitionReassignment:
    """A reassignment that is in progress. All attributes are lists of broker ids.

    Attributes:
        replicas: All current replicas.
        adding: The replicas that are being added.
        removing: The replicas that will be removed when the new ones are in sync.
        isr: The in-sync replicas.
    """

    replicas: list[int]
    adding: list[int]
    removing: list[int]
    isr: list[int]

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


@dataclass(frozen=True)
class BrokerDescription:
    """The state of a broker.

    Attributes:
        broker_id: The broker id.
        host: The host that clients connect to.
        port: The port that clients connect to.
        node_id: The id of the Ray node.
        alive: Whether the broker is online.
        leads: The number of partitions that the broker leads.
        replicas: The number of replicas on the broker.
        zone: The availability zone of the node, or `""`.
        state: `"online"` or `"offline"`, or else `"removing"`, `"draining"` or `"lost"` if it is out of service.
    """

    broker_id: int
    host: str
    port: int
    node_id: str
    alive: bool
    leads: int
    replicas: int
    zone: str = ""
    state: str = "online"


@dataclass(frozen=True)
class ClusterDescription:
    """The state of the cluster, according to the metadata of one broker.

    Attributes:
        cluster_id: The cluster's unique id.
        brokers: All brokers, including those that are offline.
        coordinator: The `host:port` of the active coordinator, or `""` if it is unknown.
        coordinator_epoch: A number that increases whenever a coordinator becomes active.
        metadata_index: The broker's position in the metadata log.
        topics: The number of topics.
        partitions: The number of partitions, including those of internal topics.
        without_leader: The partitions without an online leader, as sorted `topic-partition` strings.
        under_replicated: The partitions with an out-of-sync replica, as sorted `topic-partition` strings.
    """

    cluster_id: str
    brokers: list[BrokerDescription]
    coordinator: str
    coordinator_epoch: int
    metadata_index: int
    topics: int
    partitions: int
    without_leader: list[str]
    under_replicated: list[str]

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)

    def __repr__(self) -> str:
        head = (
            f"ClusterDescription({self.cluster_id}, coordinator {self.coordinator or 'unknown'}, "
            f"{self.topics} topics, {self.partitions} partitions, {len(self.without_leader)} without leader, "
            f"{len(self.under_replicated)} under-replicated)"
        )
        lines = (
            f"  broker {b.broker_id}: {b.host}:{b.port}, {'alive' if b.alive else 'dead'}, leads {b.leads} of "
            f"{b.replicas} replicas"
            for b in self.brokers
        )
        return "\n".join([head, *lines])


@dataclass(frozen=True)
class GroupSummary:
    """An entry in the list of groups.

    Attributes:
        group: The group id.
        state: `"Stable"`, `"Empty"` if the group has no members, or `"Assigning"` or `"Reconciling"` during a
            rebalance. The rebalance of a classic group has the states `"PreparingRebalance"` and
            `"CompletingRebalance"`.
        members: The number of members.
        type: `"consumer"` for rayqueue's consumers and for Kafka clients with `group.protocol=consumer` (KIP-848),
            `"classic"` for other Kafka clients, `"share"` for a share group (KIP-932), or `""` if the group has never
            had members.
        protocol: The kind of the members, such as `"consumer"` or `"connect"`, or `""` if there never were any.
    """

    group: str
    state: str
    members: int
    type: str = "consumer"
    protocol: str = "consumer"

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


@dataclass(frozen=True)
class GroupMember:
    """A member of a group.

    Attributes:
        member_id: The member's unique id.
        instance_id: The `group.instance.id` of a static member, or `""`.
        client_id: The member's `client.id`.
        host: The host that the member runs on.
        epoch: The member epoch. It is behind the group epoch while the member has partitions to give up (KIP-848).
            In a classic group, it is the generation.
        topics: The topics that the member is subscribed to.
        assignment: The partitions that the member may read now. A classic group shows none during a rebalance.
        revoking: The partitions that the member has been asked to give up.
        target: The partitions that the member will have after the rebalance.
        heard_s: The time since the member's last heartbeat, in seconds.
        behind_s: The time since the member was asked to give up partitions, in seconds, or 0.
        ray_job_id: The Ray job in which the member runs, or `""` if it is unknown.
        ray_actor_id: The Ray actor in which the member runs, or `""`.
        problem: The reason why the member has made no progress for its `max.poll.interval.ms`, or `""`.
    """

    member_id: str
    instance_id: str
    client_id: str
    host: str
    epoch: int
    topics: list[str]
    assignment: list[TopicPartition]
    revoking: list[TopicPartition]
    target: list[TopicPartition]
    heard_s: float
    behind_s: float
    ray_job_id: str = ""
    ray_actor_id: str = ""
    problem: str = ""


@dataclass(frozen=True)
class GroupOffset:
    """A group's progress in one partition.

    Attributes:
        topic: The name of the topic.
        partition: The partition number.
        committed: The offset at which the group resumes, or `None` if it has not committed one. In a share group, it
            is the offset of the oldest unfinished record.
        start: The log start offset, or `None` if the leader did not respond.
        end: The high watermark, or `None` if the leader did not respond.
        member_id: The member that owns the partition, or `""`. The members of a share group own no partitions.
        metadata: The string that was committed with the offset.
        committed_ms: The time of the commit in milliseconds since the epoch, or 0.
        error: The reason why the leader did not respond, or `""`.
        lag_s: The age of the first record that counts as lag, in seconds. It is measured from the record's timestamp.
            It is 0 without lag, and `None` if the leader did not respond.
        waiting: In a share group, the number of records that wait for a delivery or for the end of a delay. It is
            `None` in other groups, and if the leader did not respond.
        in_flight: In a share group, the number of records that are locked. It is `None` in other groups.
        dead: In a share group, the number of records that the group has ever given up. It is `None` in other groups.
        blocked_offsets: The number of offsets from the last stable offset to `end`. Readers cannot reach them until an
            open transaction ends, so they do not count as lag.
        skipped_offsets: The number of offsets ahead of the group that markers and aborted records take, or that a
            stage's replay leaves out. They do not count as lag either. It is `None` if the leader did not respond.
        delayed: In a share group, the part of `waiting` that waits for the end of a delay, and otherwise `None`.
        failing: In a share group, the number of unfinished records that have failed five deliveries or more, and
            otherwise `None`.
        failing_offset: The offset of the last such record, or `None`.
        failed_deliveries: The number of failed deliveries of that record, or `None`.
    """

    topic: str
    partition: int
    committed: int | None
    start: int | None
    end: int | None
    member_id: str
    metadata: str = ""
    committed_ms: int = 0
    error: str = ""
    lag_s: float | None = None
    waiting: int | None = None
    in_flight: int | None = None
    dead: int | None = None
    blocked_offsets: int = 0
    skipped_offsets: int | None = 0
    delayed: int | None = None
    failing: int | None = None
    failing_offset: int | None = None
    failed_deliveries: int | None = None

    @property
    def last_stable_offset(self) -> int | None:
        """The offset up to which `read_committed` can read, or `None` if the leader did not respond."""
        return None if self.end is None else self.end - self.blocked_offsets

    @property
    def lag(self) -> int | None:
        """The number of records that the group can read and has not committed, or `None` if the leader is unavailable.

        These are the records that `read_committed` returns from the committed offset on.
        Without a committed offset, all records in the partition count. Records that retention deleted never count.
        In a share group, the lag is the number of records that are waiting or in flight.
        """
        if self.start is None or self.last_stable_offset is None or self.skipped_offsets is None:
            return None
        if self.waiting is not None and self.in_flight is not None:
            return self.waiting + self.in_flight
        return max(0, self.last_stable_offset - max(self.committed or 0, self.start)) - self.skipped_offsets

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return {**asdict(self), "lag": self.lag}


@dataclass(frozen=True)
class GroupDescription:
    """The state of a consumer group or a share group.

    Attributes:
        group: The group id.
        state: The same as `GroupSummary.state`.
        epoch: The group epoch, which increases when the members or the partitions change. For a classic group, it is
            the generation.
        assignor: `"uniform"` or `"range"`, or the assignor that the members of a classic group have agreed on.
        coordinator: The id of the broker whose group coordinator manages the group.
        members: The current members.
        offsets: One entry for every partition of the topics that the group subscribes to or has committed offsets in.
        type: The same as `GroupSummary.type`.
        protocol: The same as `GroupSummary.protocol`.
    """

    group: str
    state: str
    epoch: int
    assignor: str
    coordinator: int
    members: list[GroupMember]
    offsets: list[GroupOffset]
    type: str = "consumer"
    protocol: str = "consumer"
    # The input of `stages.stage_from_group`, which is not public.
    stored_stage: DescribedStage | None = field(default=None, compare=False)

    @property
    def lag(self) -> int | None:
        """The total lag of all partitions, or `None` if the lag of any partition is unknown."""
        lags = [offset.lag for offset in self.offsets if offset.lag is not None]
        return sum(lags) if len(lags) == len(self.offsets) else None

    @property
    def lag_s(self) -> float | None:
        """The largest `lag_s` of all partitions, or `None` if that of any partition is unknown."""
        ages = [offset.lag_s for offset in self.offsets if offset.lag_s is not None]
        return max(ages, default=0.0) if len(ages) == len(self.offsets) else None

    @property
    def waiting(self) -> int | None:
        """The waiting records of a share group in all partitions, or `None` for another group or if unknown."""
        return self._share_total([offset.waiting for offset in self.offsets])

    @property
    def in_flight(self) -> int | None:
        """The locked records of a share group in all partitions, or `None` for another group."""
        return self._share_total([offset.in_flight for offset in self.offsets])

    @property
    def dead(self) -> int | None:
        """The records that a share group has ever given up in all partitions, or `None` for another group."""
        return self._share_total([offset.dead for offset in self.offsets])

    def _share_total(self, counts: list[int | None]) -> int | None:
        return sum(filter(None, counts)) if self.type == SHARE_GROUP and None not in counts else None

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        members = [
            {
                **asdict(member),
                "assignment": _names(member.assignment),
                "revoking": _names(member.revoking),
                "target": _names(member.target),
            }
            for member in self.members
        ]
        offsets = [offset.to_dict() for offset in self.offsets]
        names = "group", "type", "protocol", "state", "epoch", "assignor", "coordinator", "lag", "lag_s"
        head = {name: getattr(self, name) for name in (*names, "waiting", "in_flight", "dead")}
        return {**head, "members": members, "offsets": offsets}

    def __repr__(self) -> str:
        head = f"GroupDescription({self.group!r}, {self.state}, epoch={self.epoch}, lag={self.lag})"
        members = [
            f"  {m.member_id} on {m.host}: {format_partitions(m.assignment) or 'no partitions'}" for m in self.members
        ]
        return "\n".join(map(printable, [head, *members, *(f"  {_offset_line(offset)}" for offset in self.offsets)]))


@dataclass(frozen=True)
class OffsetReset:
    """One change in the result of `AdminClient.reset_group_offsets`.

    Attributes:
        topic: The name of the topic.
        partition: The partition number.
        before: The previous committed offset, or `None`.
        after: The new committed offset.
        repeated: In the result of a replay, the ranges of offsets that it makes the stage process again. Each has its
            first offset and the offset after its last one. Otherwise it is `None`.
    """

    topic: str
    partition: int
    before: int | None
    after: int
    repeated: tuple[tuple[int, int], ...] | None = field(default=None, compare=False)

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON. Only that of a replay has the key `repeated`."""
        fields = asdict(self)
        if self.repeated is None:
            del fields["repeated"]
        return fields


def _names(partitions: list[TopicPartition]) -> list[str]:
    return [f"{tp.topic}-{tp.partition}" for tp in partitions]


def format_partitions(partitions: list[TopicPartition]) -> str:
    """Formats partitions as in "clicks 0-3,7; flights 1"."""
    topics: dict[str, list[int]] = {}
    for tp in sorted(partitions):
        topics.setdefault(tp.topic, []).append(tp.partition)
    return "; ".join(f"{topic} {number_spans(numbers)}" for topic, numbers in topics.items())


def number_spans(numbers: list[int]) -> str:
    """Formats sorted numbers as ranges, such as `0-3,7`."""
    spans: list[list[int]] = []
    for number in numbers:
        if spans and number == spans[-1][1] + 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in spans)


def _offset_line(offset: GroupOffset) -> str:
    if offset.error:
        return f"{offset.topic}-{offset.partition}: committed {offset.committed}; {offset.error}"
    if offset.waiting is not None:
        counts = f"{offset.waiting} waiting, {offset.in_flight} in flight, {offset.dead} dead"
        if offset.failing:
            counts += f", {offset.failing} failing (the last one at offset {offset.failing_offset})"
        return f"{offset.topic}-{offset.partition}: {counts}"
    return f"{offset.topic}-{offset.partition}: committed {offset.committed} of {offset.end}, lag {offset.lag}"


# Construction from responses


def range_with_markers(log: LogDescription | str, offset: int = 0) -> RangeKey | None:
    """Returns the readable range from an offset on if it can contain markers, which only its leader can count."""
    if isinstance(log, str):
        return None
    start = max(offset, log.log_start)
    has_markers = start <= log.last_marker_offset and start < log.last_stable_offset
    return (log.topic_id, log.partition, start, log.last_stable_offset) if has_markers else None


def skipped_offsets(log: LogDescription, offset: int, skipped: Skipped) -> int | None:
    """Returns the number of readable offsets from an offset on that have no record, or None if it is unknown."""
    key = range_with_markers(log, offset)
    if key is None:
        return 0
    return skipped[key].count if key in skipped else None


def count_records(log: LogDescription, skipped: Skipped, offset: int = 0) -> int | None:
    """Returns `PartitionDescription.records` without the rest of the description, or its part from an offset on."""
    count = skipped_offsets(log, offset, skipped)
    return None if count is None else max(0, log.last_stable_offset - max(offset, log.log_start)) - count


def _skipped_by_group(log: LogDescription, position: int, finished: OffsetRanges, skipped: Skipped) -> int | None:
    """Returns `GroupOffset.skipped_offsets`."""
    count = skipped_offsets(log, position, skipped)
    for start, end in finished:
        from_start, from_end = count_records(log, skipped, start), count_records(log, skipped, end)
        if count is None or from_start is None or from_end is None:
            return None
        count += from_start - from_end
    return count


def _disk_usage(log: LogDescription | str, skipped: Skipped) -> DiskUsage | None:
    if isinstance(log, str) or log.usage is None:
        return None
    key = range_with_markers(log)
    # The console keeps the result for a range even after tiering has deleted its local segments.
    usage = log.usage if key is None or not log.segments else skipped.get(key, SkippedResult()).usage
    if usage is None or log.disk_size is None:
        return usage
    # The usage counts plain bytes. Compressed segments take less, and then the size of the files is the better figure.
    return DiskUsage(usage.records, usage.batches, min(usage.size, log.disk_size))


def disk_averages(topic: TopicInfo, logs: Logs, skipped: Skipped) -> tuple[float | None, float | None]:
    """Returns `rows_per_batch` and `bytes_per_record` of `TopicDescription` without the rest of the description."""
    known = [usage for info in topic.partitions if (usage := _disk_usage(logs[topic.name, info.partition], skipped))]
    records = sum(usage.records for usage in known)
    if not records or len(known) < len(topic.partitions):
        return None, None
    return records / sum(usage.batches for usage in known), sum(usage.size for usage in known) / records


def topic_ranges(logs: Logs) -> set[RangeKey]:
    """Returns the ranges of `Skipped` that `describe_topic` needs."""
    return set(filter(None, map(range_with_markers, logs.values())))


def group_ranges(
    commits: Sequence[CommittedOffset], shares: Sequence[SharePartitionSummary], topics: list[TopicInfo], logs: Logs
) -> set[RangeKey]:
    """Returns the ranges of `Skipped` that `describe_group` and `describe_share_offsets` need."""
    positions = _positions(commits, shares)
    finished = _finished_ahead(commits)
    ranges = set()
    for topic in topics:
        for info in topic.partitions:
            key = topic.topic_id, info.partition
            for offset in chain([positions.get(key, 0)], *finished.get(key, ())):
                ranges.add(range_with_markers(logs[topic.name, info.partition], offset))
    return set(filter(None, ranges))


def _finished_ahead(commits: Sequence[CommittedOffset]) -> dict[tuple[bytes, int], OffsetRanges]:
    """Returns the ranges after the committed offsets that the replay of a stage leaves out."""
    return {
        (one.topic_id, one.partition): difference(finished, [(0, one.offset)])
        for one in commits
        if (finished := finished_ranges(one.metadata))
    }


def _positions(
    commits: Sequence[CommittedOffset], shares: Sequence[SharePartitionSummary]
) -> dict[tuple[bytes, int], int]:
    """Returns the offset in each partition from which on all records count as lag."""
    positions = {(one.topic_id, one.partition): one.offset for one in commits}
    return positions | {(one.partition.topic_id, one.partition.partition): one.next_offset for one in shares}


def describe_topic(topic: TopicInfo, logs: Logs, skipped: Skipped) -> TopicDescription:
    """Combines a topic's metadata with the state of its logs."""
    rows_per_batch, bytes_per_record = disk_averages(topic, logs, skipped)
    return TopicDescription(
        name=topic.name,
        topic_id=topic.topic_id.hex(),
        partitions=[describe_partition(info, logs[topic.name, info.partition], skipped) for info in topic.partitions],
        schema=resolved_columns(topic.schema) if topic.typed else None,
        key_column=topic.key_column or None,
        configs=dict(sorted(topic.configs.items())),
        overrides=sorted(topic.overrides),
        schema_version=topic.schema.version if topic.typed else None,
        remote_uri=topic.remote_uri or None,
        iceberg_catalog=topic.iceberg_catalog or None,
        iceberg_table=topic.iceberg_table or None,
        read_only=topic.is_read_only,
        rows_per_batch=rows_per_batch,
        bytes_per_record=bytes_per_record,
    )


def describe_partition(info: PartitionInfo, log: LogDescription | str, skipped: Skipped) -> PartitionDescription:
    """Combines a partition's metadata with its leader's log, or with the reason why the leader did not respond."""
    description = PartitionDescription(
        partition=info.partition,
        leader=info.leader,
        leader_epoch=info.leader_epoch,
        replicas=list(info.replicas),
        isr=list(info.isr),
        endpoint=format_address(info.host, info.port) if info.port else "",
        adding=list(info.adding),
        removing=list(info.removing),
        elr=list(info.elr),
        unclean_epoch=info.unclean_epoch,
        suspect=list(info.suspect),
        tiered_offset=None if info.remote is None else info.remote.end_offset,
        remote_size=None if info.remote is None else info.remote.size,
    )
    if isinstance(log, str):
        return replace(description, error=log)
    return replace(
        description,
        start_offset=log.log_start,
        local_start_offset=log.local_start,
        end_offset=log.high_watermark,
        size=log.size,
        disk_size=log.disk_size,
        compression_backlog=log.compression_backlog,
        segments=log.segments,
        path=log.path,
        last_stable_offset=log.last_stable_offset,
        skipped_offsets=skipped_offsets(log, 0, skipped),
    )


def describe_cluster(metadata: MetadataResponse) -> ClusterDescription:
    """Summarizes the metadata of all topics."""
    partitions = [(topic.name, info) for topic in metadata.topics for info in topic.partitions]
    brokers = [
        BrokerDescription(
            broker_id=broker.broker_id,
            host=broker.host,
            port=broker.port,
            node_id=broker.node_id,
            alive=broker.alive,
            leads=sum(info.leader == broker.broker_id for _, info in partitions),
            replicas=sum(broker.broker_id in info.replicas for _, info in partitions),
            zone=broker.zone,
            state=broker.drain.value if broker.drain else "online" if broker.alive else "offline",
        )
        for broker in sorted(metadata.brokers, key=lambda b: b.broker_id)
    ]
    host, port = metadata.coordinator_host, metadata.coordinator_port
    return ClusterDescription(
        cluster_id=metadata.cluster_id,
        brokers=brokers,
        coordinator=format_address(host, port) if port else "",
        coordinator_epoch=metadata.coordinator_epoch,
        metadata_index=metadata.index,
        topics=len(metadata.topics),
        partitions=len(partitions),
        without_leader=sorted(f"{name}-{info.partition}" for name, info in partitions if not info.leader_online),
        under_replicated=sorted(f"{name}-{i.partition}" for name, i in partitions if i.under_replicated),
    )


def named_topics(group: DescribeGroupResponse) -> set[str]:
    """Returns the names of the topics that the members or the stage of a group read."""
    names = {name for member in group.members for name in member.topics}
    names.update(topic.topic for member in group.members for topic in member.assigned + member.revoking)
    if group.stage is not None:
        names.add(group.stage.entry.deployment.source)
    return names


def group_topics(
    group: DescribeGroupResponse, by_name: Mapping[str, TopicInfo], by_id: Mapping[bytes, TopicInfo]
) -> list[TopicInfo]:
    """Returns the topics that a group subscribes to or has committed offsets in, sorted by name."""
    names = named_topics(group)
    names.update(by_id[offset.topic_id].name for offset in group.offsets if offset.topic_id in by_id)
    return [by_name[name] for name in sorted(names) if name in by_name]


def start_offsets(shares: Sequence[SharePartitionSummary]) -> list[CommittedOffset]:
    """Returns the oldest unfinished offsets of a share group. They take the place of committed offsets."""
    return [CommittedOffset(one.partition.topic_id, one.partition.partition, one.start_offset) for one in shares]


def with_start_offsets(group: DescribeGroupResponse, shares: Sequence[SharePartitionSummary]) -> DescribeGroupResponse:
    """Adds the offsets of a share group to its description. Its group coordinator knows only the members."""
    return msgspec.structs.replace(group, offsets=start_offsets(shares))


def found_timestamp(result: OffsetResult) -> int:
    """Returns the value in `Timestamps` for the leader's result."""
    return result.timestamp if result.offset >= 0 else NO_RECORD


def first_unconsumed(
    offsets: Sequence[CommittedOffset], topics: list[TopicInfo], logs: Logs
) -> dict[tuple[str, int], RecordKey]:
    """Returns the first offset that counts as lag, for each partition in which a group has lag."""
    committed = {(c.topic_id, c.partition): c.offset for c in offsets}
    found = {}
    for topic in topics:
        for info in topic.partitions:
            if not isinstance(log := logs[topic.name, info.partition], str):
                offset = max(committed.get((topic.topic_id, info.partition), NO_OFFSET), log.log_start)
                if offset < log.last_stable_offset:
                    found[topic.name, info.partition] = topic.topic_id, info.partition, offset
    return found


def describe_group(
    group: DescribeGroupResponse,
    topics: list[TopicInfo],
    logs: Logs,
    timestamps: Timestamps,
    skipped: Skipped,
    now_ms: int,
    shares: Sequence[SharePartitionSummary] = (),
) -> GroupDescription:
    """Combines a coordinator's description of a group with the state of all partitions of `topics`.

    Args:
        group: The coordinator's description.
        topics: The result of `group_topics`.
        logs: The logs of these topics.
        timestamps: The timestamps for the result of `first_unconsumed`, as far as they are known.
        skipped: The counts for the result of `group_ranges`, as far as they are known.
        now_ms: The current time, in milliseconds since the epoch.
        shares: The stored progress of a share group.
    """
    if group.group_type == SHARE_GROUP:
        offsets = describe_share_offsets(shares, topics, logs, timestamps, skipped, now_ms)
    else:
        owners = {key: m.member_id for m in group.members for key in assigned_partitions(m.revoking + m.assigned)}
        offsets = describe_offsets(group.offsets, (), owners, topics, logs, timestamps, skipped, now_ms)
    members = [_describe_member(member) for member in group.members]
    return GroupDescription(
        group.group_id,
        group.state,
        group.group_epoch,
        group.assignor,
        group.coordinator,
        members,
        offsets,
        group.group_type,
        group.protocol_type,
        group.stage,
    )


def describe_offsets(
    commits: Sequence[CommittedOffset],
    shares: Sequence[SharePartitionSummary],
    owners: Mapping[tuple[str, int], str],
    topics: list[TopicInfo],
    logs: Logs,
    timestamps: Timestamps,
    skipped: Skipped,
    now_ms: int,
) -> list[GroupOffset]:
    """Describes a group's position in all partitions of `topics`. `owners` has the member id of each partition."""
    committed = {(c.topic_id, c.partition): c for c in commits if c.offset >= 0}
    unconsumed = first_unconsumed(commits, topics, logs)
    positions = _positions(commits, shares)
    finished = _finished_ahead(commits)
    offsets = []
    for topic in topics:
        for info in topic.partitions:
            key = topic.name, info.partition
            commit = committed.get((topic.topic_id, info.partition))
            log = logs[key]
            owner = owners.get(key, "")
            offset, metadata, at_ms = (commit.offset, commit.metadata, commit.commit_ms) if commit else (None, "", 0)
            if isinstance(log, str):
                offsets.append(GroupOffset(*key, offset, None, None, owner, metadata, at_ms, log, skipped_offsets=None))
                continue
            timestamp = timestamps.get(unconsumed[key]) if key in unconsumed else NO_RECORD
            lag_s = None if timestamp is None else max(0, now_ms - timestamp) / 1000
            start, end = log.log_start, log.high_watermark
            blocked = max(0, end - log.last_stable_offset)
            position = positions.get((topic.topic_id, info.partition), 0)
            left_out = finished.get((topic.topic_id, info.partition), ())
            ahead = _skipped_by_group(log, position, left_out, skipped)
            if left_out and ahead == log.last_stable_offset - max(position, start):
                lag_s = 0.0  # Only markers remain of a replay, so the timestamp is that of a finished record.
            offsets.append(
                GroupOffset(
                    *key,
                    offset,
                    start,
                    end,
                    owner,
                    metadata,
                    at_ms,
                    "",
                    lag_s,
                    blocked_offsets=blocked,
                    skipped_offsets=ahead,
                )
            )
    return offsets


def describe_share_offsets(
    shares: Sequence[SharePartitionSummary],
    topics: list[TopicInfo],
    logs: Logs,
    timestamps: Timestamps,
    skipped: Skipped,
    now_ms: int,
) -> list[GroupOffset]:
    """Describes the progress of a share group. In a partition that it has not read yet, all records are waiting."""
    offsets = describe_offsets(start_offsets(shares), shares, {}, topics, logs, timestamps, skipped, now_ms)
    names = {topic.topic_id: topic.name for topic in topics}
    stored = {(names.get(one.partition.topic_id), one.partition.partition): one for one in shares}
    result = []
    for offset in offsets:
        if (summary := stored.get((offset.topic, offset.partition))) is None:
            result.append(replace(offset, waiting=offset.lag, in_flight=0, dead=0, delayed=0, failing=0))
            continue
        start = offset.start
        end = offset.last_stable_offset
        ahead = offset.skipped_offsets
        waiting = None if start is None or end is None or ahead is None else summary.waiting(start, end) - ahead
        offset = replace(
            offset, waiting=waiting, in_flight=summary.in_flight, dead=summary.dead_count, delayed=summary.delayed
        )
        result.append(_with_failing(offset, summary.failing))
    return result


def _with_failing(offset: GroupOffset, failing: FailingRecords | None) -> GroupOffset:
    """Adds the records that keep failing. The state of a group without members can still have deleted ones."""
    if failing is None or failing.offset < (offset.start or 0):
        return replace(offset, failing=0)
    return replace(offset, failing=failing.count, failing_offset=failing.offset, failed_deliveries=failing.failures)


def _describe_member(member: MemberDescription) -> GroupMember:
    def partitions(topics: list[AssignedTopic]) -> list[TopicPartition]:
        return [TopicPartition(*key) for key in sorted(assigned_partitions(topics))]

    return GroupMember(
        member_id=member.member_id,
        instance_id=member.instance_id,
        client_id=member.client_id,
        host=member.host,
        epoch=member.member_epoch,
        topics=member.topics,
        assignment=partitions(member.assigned),
        revoking=partitions(member.revoking),
        target=partitions(member.target),
        heard_s=member.since_heartbeat_ms / 1000,
        behind_s=member.revoking_ms / 1000,
        ray_job_id=member.ray_process.job_id,
        ray_actor_id=member.ray_process.actor_id,
        problem=member.problem,
    )


@dataclass(frozen=True)
class UserDescription:
    """A user.

    Attributes:
        name: The name with which the user logs in.
        mechanisms: The variants of SCRAM for which the user has a password. PLAIN works with any of them. Without one,
            the user can log in only with a certificate.
    """

    name: str
    mechanisms: list[str]

    def to_dict(self) -> dict[str, Any]:
        """Returns the fields as JSON values."""
        return {"name": self.name, "mechanisms": self.mechanisms}


@dataclass(frozen=True)
class QuotaDescription:
    """The limits of a user, a client id, or one client id of a user. A limit that is not set is `None`.

    Attributes:
        user: The name of the user, `*` for the default of each user, or `None` if all users share the quota.
        client_id: The same for the client id.
        producer_byte_rate: The bytes per second that one process accepts.
        consumer_byte_rate: The bytes per second that one process sends.
        request_percentage: The share of one process's time that requests may take, in percent.
    """

    user: str | None
    client_id: str | None
    producer_byte_rate: int | None
    consumer_byte_rate: int | None
    request_percentage: float | None

    def to_dict(self) -> dict[str, Any]:
        """Returns the fields as JSON values."""
        return dict(vars(self))


def describe_quota(entity: QuotaEntity, limits: Mapping[QuotaType, float]) -> QuotaDescription:
    """Converts an entry of a `QuotasResponse`."""
    produce, fetch = (int(limits[kind]) if kind in limits else None for kind in (QuotaType.PRODUCE, QuotaType.FETCH))
    return QuotaDescription(entity.user, entity.client_id, produce, fetch, limits.get(QuotaType.REQUEST))
