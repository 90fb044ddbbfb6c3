"""The cluster state that results from replaying the records of the metadata log.

Replaying a record is the only way to change the state, so equal logs give equal states. Coordinators replay their own
Raft log. Brokers, replica actors and group coordinators replay the records that the active coordinator sends them.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

import msgspec

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.group import GroupConfig, built_in_defaults, queue_defaults
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.config.settings import to_text
from rayqueue.common.config.topic import (
    BY_HASH,
    LOCAL_RETENTION_MS,
    QUEUE_FORMAT,
    SAME_AS_TOTAL,
    WAIT_FOR_STAGES,
    WEEK_MS,
    TopicConfig,
)
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.metadata.placement_counts import PlacementCounts, Role, Succession, placement_of, topic_kind
from rayqueue.common.metadata.records import (
    BROKER,
    CONSOLE,
    COORDINATOR,
    FIRST_GENERATION,
    GROUPS,
    SCRUBBER_GROUP,
    AclRecord,
    ActorFencingRecord,
    ActorKey,
    BackupRecord,
    BaseRecord,
    BrokerDrainRecord,
    BrokerFencingRecord,
    BrokerRecord,
    ClusterRecord,
    ClusterSizeRecord,
    ConfigRecord,
    ConsoleRecord,
    ControlledShutdownRecord,
    CoordinatorRecord,
    DamageRecord,
    GroupActorRecord,
    GroupConfigRecord,
    IntendedFactorRecord,
    LoweredMinIsrRecord,
    OlderInstantsRecord,
    PartitionRecord,
    ProcessKey,
    ProducerIdsRecord,
    QuotaRecord,
    ReassignmentThrottleRecord,
    Record,
    RegistryIdsRecord,
    RegistrySchemaRecord,
    ReleaseHoldRecord,
    RemoteDeletionRecord,
    RemoteLogRecord,
    RemotePointerRecord,
    RemoveSubjectVersionRecord,
    RemoveTopicRecord,
    RemoveUserRecord,
    ReplicaActorRecord,
    RestoreRecord,
    RetentionHoldRecord,
    RetireCoordinatorRecord,
    SalvageRecord,
    SchemaRecord,
    SettingsRecord,
    SubjectPolicyRecord,
    SubjectSettingsRecord,
    SubjectVersionRecord,
    TopicRecord,
    UnregisterCoordinatorRecord,
    UserRecord,
    decode_as,
    decode_record,
    encode_record,
)
from rayqueue.common.protocol.backlog import UNLIMITED
from rayqueue.common.protocol.controller import (
    DrainReason,
    RemotePointer,
    TopicInfo,
)
from rayqueue.common.protocol.features import FIRST_LEVEL
from rayqueue.common.schemas.subjects import Registry
from rayqueue.common.security.acls import PermissionType
from rayqueue.common.security.authorizer import Authorizer
from rayqueue.common.security.quotas import QuotaEntity, QuotaType
from rayqueue.common.security.scram import ScramCredential
from rayqueue.errors import CorruptRecord, UnknownTopicOrPartition

ICEBERG_ENABLE = "iceberg.enable"
MIN_INSYNC_REPLICAS = "min.insync.replicas"
# The number of deleted topic ids that the state remembers.
DELETED_MAX = 10_000
_BUILT_IN_CONFIGS = {name: to_text(setting.default) for name, setting in TopicConfig.settings().items()}
_DEFAULT_CONFIG = BrokerConfig.parse()


class Topic(msgspec.Struct):
    """The state of a topic. The first three attributes are those of `TopicRecord`.

    Attributes:
        overrides: The settings that were set on this topic, as text by dotted name.
        partitions: The partitions, in order.
        factors: The number of partitions with each replication factor. A reassignment can make them differ.
        remote_pointers: The latest record of each tiered partition that has one, by partition number.
        damage: The record of each damaged replica, by partition number and broker id.
    """

    name: str
    topic_id: bytes
    schema: SchemaDefinition
    overrides: dict[str, str]
    partitions: list[PartitionRecord]
    factors: dict[int, int]
    remote_pointers: dict[int, RemotePointerRecord] = {}
    damage: dict[tuple[int, int], DamageRecord] = {}

    def remote_pointer(self, partition: int) -> RemotePointer:
        """Returns the committed state of a partition in the object store."""
        record = self.remote_pointers.get(partition)
        return RemotePointer() if record is None else RemotePointer(*msgspec.structs.astuple(record)[2:])

    @property
    def replication_factor(self) -> int:
        """The replication factor of the first partition, or 0 if there is none."""
        return self.partitions[0].replication_factor if self.partitions else 0

    @property
    def smallest_factor(self) -> int:
        """The smallest replication factor of any partition."""
        return min(self.factors, default=0)

    @property
    def typed(self) -> bool:
        """Whether the topic has a user-defined schema."""
        return self.schema.typed


def effective_configs(overrides: Mapping[str, str], defaults: Mapping[str, str], replicas: int) -> dict[str, str]:
    """Returns all settings of a topic as text: its overrides, then the cluster's defaults, then the built-in ones.

    The built-in `min.insync.replicas` is `max(1, replicas - 1)`. If `partition.by` and `partitioner` conflict, the
    override wins, so the result is valid whenever the overrides are.
    """
    given = {**defaults, **overrides}
    merged = {**_BUILT_IN_CONFIGS, MIN_INSYNC_REPLICAS: str(max(1, replicas - 1)), **given}
    # The store keeps every record of such a topic, and the brokers' disks must not do so too.
    frees_disks = merged["remote.storage.enable"] == "true" and "delete" in merged["cleanup.policy"]
    if frees_disks and "retention.ms" not in given and merged[LOCAL_RETENTION_MS] == str(SAME_AS_TOTAL):
        merged[LOCAL_RETENTION_MS] = str(WEEK_MS)
    if merged["partition.by"] and merged["partitioner"] not in BY_HASH:
        if "partitioner" not in overrides:
            merged["partitioner"] = "default"
        elif "partition.by" not in overrides:
            merged["partition.by"] = ""
    return merged


@lru_cache(maxsize=1024)
def _parse_topic_config(texts: tuple[tuple[str, str], ...]) -> TopicConfig:
    """Parses a topic's settings. A replica actor needs them for every change of one of the topic's partitions."""
    return TopicConfig.parse(dict(texts))


@lru_cache(maxsize=1024)
def _parse_group_config(texts: tuple[tuple[str, str], ...]) -> GroupConfig:
    return GroupConfig.parse(dict(texts))


def ignore_progress() -> None:
    """Does nothing. It is the default of `ClusterState.on_progress`."""


class ClusterState:
    """The result of replaying the metadata log.

    Attributes:
        feature_level: The level that decides what the processes write. See `protocol.features`.
        settings: The cluster's stored settings.
        config: The parsed form of `settings`. It can include changes that wait for a restart.
        sessions: The number of open sessions of each incarnation that has any. This is the only data that is not
            derived from the log. The active controller maintains it for elections, and it is empty everywhere else.
        fenced_brokers: The ids of the brokers whose session has expired.
        fenced_actors: The replica actors whose session has expired.
        shutting_down: The incarnation of each broker that is in controlled shutdown.
        drains: The brokers that are out of service.
        size: The number of brokers that should be in service.
        replica_counts: The number of replicas on each broker.
        retiring: The ids of the coordinators that are leaving the quorum.
        group_actors: The group coordinators by broker id.
        console: The console that registered last, or None.
        deleted: The ids of the most recently deleted topics. A replica actor keeps the data of an unknown topic that
            is not listed here, because the metadata may have been restored from a backup.
        group_overrides: The settings of each share group that has any, as in `GroupConfigRecord`.
        dead_letter_users: The `dead_letter_user` of each of those groups, unless it is the superuser.
        holds: The hold of each stage that has one, by group id.
        users: The credentials of each user.
        authorizer: The ACLs.
        quotas: The limits of each entity that has any.
        revocations: The number of replayed records that can take a permission away. It is not a part of a snapshot.
        quota_changes: The same for the records that change a quota.
        registry: The schema registry.
        remote_logs: The directory of each tiered topic, by topic id.
        min_new_producer_id: The ids below this one may appear in a restored topic, so a process must no longer give
            them out. After a snapshot, it can be higher than necessary.
        remote_deletions: The directories whose files have not been deleted yet, by their location.
        intended_factors: The factor of each `IntendedFactorRecord`, by topic id.
        lowered_min_isr: The topics whose `min.insync.replicas` is lowered temporarily, by topic id.
        reassigning: The topic id and number of each partition that is being reassigned.
        caught_up: Those of `reassigning` whose added replicas are all in sync. No other reassignment can complete.
        leaderless: The partitions that have no leader, or whose leader is unregistered or cannot open its log.
        descriptions: The results of `describe_topic` since the last record, by name. All responses share them.
        on_progress: Called for each item of work that grows with the number of partitions. It does not affect the
            state. The active coordinator uses it to send its heartbeats during a long step.
    """

    def __init__(self, on_progress: Callable[[], None] = ignore_progress) -> None:
        self.on_progress = on_progress
        self.settings = SettingsRecord()
        self.config = _DEFAULT_CONFIG
        self.backup = BackupRecord()
        self.older_instants = OlderInstantsRecord()
        self.salvage = SalvageRecord()
        self.restore = RestoreRecord()
        self.sessions: Counter[str] = Counter()
        self.cluster_id = ""
        self.created_ms = 0
        self.feature_level = FIRST_LEVEL
        self.coordinators: dict[int, CoordinatorRecord] = {}
        self.brokers: dict[int, BrokerRecord] = {}
        self.replica_actors: dict[ActorKey, ReplicaActorRecord] = {}
        self.group_actors: dict[int, GroupActorRecord] = {}
        self.console: ConsoleRecord | None = None
        self.fenced_brokers: set[int] = set()
        self.fenced_actors: set[ActorKey] = set()
        self.shutting_down: dict[int, str] = {}
        self.drains: dict[int, BrokerDrainRecord] = {}
        self.size = 0
        self.replica_counts: Counter[int] = Counter()
        self.retiring: set[int] = set()
        self.topics: dict[str, Topic] = {}
        self.topics_by_id: dict[bytes, Topic] = {}
        self.deleted: dict[bytes, None] = {}
        self.group_overrides: dict[str, dict[str, str]] = {}
        self.dead_letter_users: dict[str, str] = {}
        self.holds: dict[str, RetentionHoldRecord] = {}
        self.users: dict[str, tuple[ScramCredential, ...]] = {}
        self.authorizer = Authorizer()
        self.quotas: dict[QuotaEntity, dict[QuotaType, float]] = {}
        self.revocations = 0
        self.quota_changes = 0
        self.registry = Registry()
        self.remote_logs: dict[bytes, RemoteLogRecord] = {}
        self.remote_deletions: dict[str, RemoteDeletionRecord] = {}
        self.intended_factors: dict[bytes, int] = {}
        self.lowered_min_isr: dict[bytes, LoweredMinIsrRecord] = {}
        self.reassigning: set[tuple[bytes, int]] = set()
        self.caught_up: set[tuple[bytes, int]] = set()
        self.leaderless: set[tuple[bytes, int]] = set()
        self.reassignment_throttle = 0
        self.partition_count = 0
        self.next_producer_id = 0
        self.min_new_producer_id = 0
        self.descriptions: dict[str, TopicInfo] = {}
        self._placement: PlacementCounts | None = None  # Only a process that places partitions has it.

    def replay(self, record: Record) -> None:
        """Applies one record.

        Raises:
            CorruptRecord: The record is inconsistent with the earlier ones.
        """
        self.on_progress()
        self.descriptions.clear()
        match record:
            case PartitionRecord():
                self._replay_partition(record)
            case ClusterRecord():
                if self.cluster_id and self.cluster_id != record.cluster_id:
                    raise CorruptRecord(
                        f"The metadata log has two cluster ids, {self.cluster_id} and {record.cluster_id}."
                    )
                self.cluster_id = record.cluster_id
                self.created_ms = record.created_ms
                self.feature_level = record.feature_level
            case SettingsRecord():
                self._replay_settings(record.with_scrubber_interval(self.settings.values | record.values))
            case GroupConfigRecord() if record.group_id == SCRUBBER_GROUP:
                self._replay_settings(self.settings.with_scrubber_interval(record.overrides))
            case BackupRecord():
                self.backup = record
            case OlderInstantsRecord():
                self.older_instants = record
            case SalvageRecord():
                self.salvage = record
            case RestoreRecord():
                self.restore = record
            case CoordinatorRecord():
                self.coordinators[record.coordinator_id] = record
            case RetireCoordinatorRecord():
                self.retiring.add(record.coordinator_id)
            case UnregisterCoordinatorRecord():
                self.coordinators.pop(record.coordinator_id, None)
                self.retiring.discard(record.coordinator_id)
            case BrokerDrainRecord():
                if record.reason is None:
                    self.drains.pop(record.broker_id, None)
                else:
                    self.drains[record.broker_id] = record
            case ClusterSizeRecord():
                self.size = record.brokers
            case BrokerRecord():
                self._replay_broker(record)
            case BrokerFencingRecord():
                _set_member(self.fenced_brokers, record.broker_id, record.fenced)
            case ReplicaActorRecord():
                self.replica_actors[record.broker_id, record.slot] = record
                self.fenced_actors.discard((record.broker_id, record.slot))
            case GroupActorRecord():
                self.group_actors[record.broker_id] = record
            case ConsoleRecord():
                self.console = record
            case ActorFencingRecord():
                key = record.broker_id, record.slot
                if self.incarnation_of(key) != record.incarnation:
                    raise CorruptRecord(f"The metadata log fences an unregistered process of replica actor {key}.")
                _set_member(self.fenced_actors, key, record.fenced)
            case TopicRecord():
                topic = Topic(record.name, record.topic_id, record.schema, {}, [], {})
                self.topics[record.name] = self.topics_by_id[record.topic_id] = topic
            case SchemaRecord():
                topic = self._created_topic(record.topic_id)
                topic.schema = topic.schema.with_update(record.update)
            case ConfigRecord():
                overrides = self._created_topic(record.topic_id).overrides
                self._outdate_placement(record.topic_id)
                if record.value is None:
                    overrides.pop(record.name, None)
                else:
                    overrides[record.name] = record.value
                if record.name == MIN_INSYNC_REPLICAS:
                    self.lowered_min_isr.pop(record.topic_id, None)
            case GroupConfigRecord():
                self.group_overrides.pop(record.group_id, None)
                self.dead_letter_users.pop(record.group_id, None)
                if record.overrides:
                    self.group_overrides[record.group_id] = record.overrides
                if record.overrides and record.dead_letter_user:
                    self.dead_letter_users[record.group_id] = record.dead_letter_user
            case RetentionHoldRecord():
                self.holds[record.group_id] = record
            case ReleaseHoldRecord():
                self.holds.pop(record.group_id, None)
            case UserRecord():
                self.users[record.name] = record.credentials
            case RemoveUserRecord():
                self.users.pop(record.name, None)
                self.revocations += 1
            case AclRecord():
                self._replay_acl(record)
            case QuotaRecord():
                self.quotas.pop(record.entity, None)
                if record.limits:
                    self.quotas[record.entity] = record.limits
                self.quota_changes += 1
            case RegistrySchemaRecord():
                self.registry.add_schema(record.schema_id, record.schema)
            case SubjectVersionRecord():
                self.registry.put_version(record.version)
            case RemoveSubjectVersionRecord():
                self.registry.remove_version(record.subject, record.version)
            case SubjectSettingsRecord():
                self.registry.put_settings(record.subject, record.settings)
            case SubjectPolicyRecord():
                self.registry.put_policy(record.subject, record.policy)
            case RegistryIdsRecord():
                self.registry.next_id = max(self.registry.next_id, record.next_id)
            case RemoteLogRecord():
                self._created_topic(record.topic_id).remote_pointers.clear()
                self.remote_logs.pop(record.topic_id, None)
                if record.uri:
                    self.remote_logs[record.topic_id] = record
                if record.uri and record.generation != FIRST_GENERATION:
                    self.min_new_producer_id = self.next_producer_id
            case RemotePointerRecord():
                self._created_topic(record.topic_id).remote_pointers[record.partition] = record
            case DamageRecord():
                damage = self._created_topic(record.topic_id).damage
                damage[record.partition, record.broker_id] = record
                if record.offset is None:
                    del damage[record.partition, record.broker_id]
            case RemoteDeletionRecord():
                self.remote_deletions.pop(record.uri, None)
                if not record.is_finished:
                    self.remote_deletions[record.uri] = record
            case IntendedFactorRecord():
                self.intended_factors[record.topic_id] = record.factor
            case LoweredMinIsrRecord():
                self.lowered_min_isr[record.topic_id] = record
            case RemoveTopicRecord():
                self._replay_topic_removal(record.topic_id)
            case ProducerIdsRecord():
                self.next_producer_id = max(self.next_producer_id, record.next_id)
            case ControlledShutdownRecord():
                if record.incarnation:
                    self.shutting_down[record.broker_id] = record.incarnation
                else:
                    self.shutting_down.pop(record.broker_id, None)
            case ReassignmentThrottleRecord():
                self.reassignment_throttle = record.bytes_per_s

    def replay_all(self, records: Iterable[Record]) -> None:
        """Applies records in order."""
        for record in records:
            self.replay(record)

    def _replay_settings(self, settings: SettingsRecord) -> None:
        self.config = settings.config()
        self.settings = settings
        if (uri := self.config.backup_uri or "") != self.backup.uri:
            self.backup = self.backup.moved_to(uri)
            self.older_instants = OlderInstantsRecord()

    def _replay_acl(self, record: AclRecord) -> None:
        if record.is_removed:
            self.authorizer.remove(record.acl)
        else:
            self.authorizer.add(record.acl)
        if record.is_removed == (record.acl.permission is PermissionType.ALLOW):
            self.revocations += 1

    def _replay_broker(self, record: BrokerRecord) -> None:
        previous = self.brokers.get(record.broker_id, record)
        self.brokers[record.broker_id] = record
        self.fenced_brokers.discard(record.broker_id)
        if self.shutting_down.get(record.broker_id) != record.incarnation:
            self.shutting_down.pop(record.broker_id, None)
        for slot in range(record.pool_size, previous.pool_size):
            self.replica_actors.pop((record.broker_id, slot), None)
            self.fenced_actors.discard((record.broker_id, slot))
        if previous.pool_size != record.pool_size:  # The broker's partitions may have moved to other replica actors.
            self._placement = None
            for _, partition in self.partitions():
                if partition.leader == record.broker_id:
                    self._update_leaderless(partition)

    def _replay_topic_removal(self, topic_id: bytes) -> None:
        topic = self.topics_by_id.pop(topic_id, None)
        if topic is not None:  # A snapshot has the removal without the creation.
            self.holds = {group_id: hold for group_id, hold in self.holds.items() if hold.topic_id != topic_id}
            del self.topics[topic.name]
            if self._placement is not None:
                self._placement.replace(topic_id, Counter())
            self.partition_count -= len(topic.partitions)
            for partition in topic.partitions:
                self.on_progress()
                self.replica_counts.subtract(partition.replicas)
                self.reassigning.discard((topic_id, partition.partition))
                self.caught_up.discard((topic_id, partition.partition))
                self.leaderless.discard((topic_id, partition.partition))
        self.lowered_min_isr.pop(topic_id, None)
        self.intended_factors.pop(topic_id, None)
        self.remote_logs.pop(topic_id, None)
        self.deleted[topic_id] = None
        if len(self.deleted) > DELETED_MAX:
            del self.deleted[next(iter(self.deleted))]

    def _replay_partition(self, record: PartitionRecord) -> None:
        topic = self._created_topic(record.topic_id)
        old_factor = None
        old_replicas = []
        if record.partition < len(topic.partitions):
            previous = topic.partitions[record.partition]
            old_factor = previous.replication_factor
            old_replicas = previous.replicas
            topic.partitions[record.partition] = record
            if (previous.replicas, previous.target, previous.slot) != (record.replicas, record.target, record.slot):
                self._outdate_placement(record.topic_id)
        elif record.partition == len(topic.partitions):
            topic.partitions.append(record)
            self.partition_count += 1
            self._outdate_placement(record.topic_id)
        else:
            raise CorruptRecord(
                f"The metadata log creates partition {record.partition} of topic {topic.name!r}, which has only "
                f"{len(topic.partitions)} partitions."
            )
        if old_replicas != record.replicas:
            self.replica_counts.subtract(old_replicas)
            self.replica_counts.update(record.replicas)
            for broker_id in set(old_replicas).difference(record.replicas):
                topic.damage.pop((record.partition, broker_id), None)
        if old_factor != record.replication_factor:
            counts = Counter(topic.factors)
            counts[record.replication_factor] += 1
            if old_factor is not None:
                counts[old_factor] -= 1
            topic.factors = {factor: count for factor, count in sorted(counts.items()) if count}
            if topic.smallest_factor >= self.intended_factors.get(record.topic_id, 0):
                self.intended_factors.pop(record.topic_id, None)
        _set_member(self.reassigning, (record.topic_id, record.partition), bool(record.target))
        is_caught_up = bool(record.target) and set(record.adding) <= set(record.isr)
        _set_member(self.caught_up, (record.topic_id, record.partition), is_caught_up)
        self._update_leaderless(record)

    def _outdate_placement(self, topic_id: bytes) -> None:
        if self._placement is not None:
            self._placement.outdated[topic_id] = None

    def _update_leaderless(self, partition: PartitionRecord) -> None:
        leader = self.leader_actor(partition)
        is_leaderless = leader is None or leader.incarnation in partition.offline
        _set_member(self.leaderless, (partition.topic_id, partition.partition), is_leaderless)

    def _created_topic(self, topic_id: bytes) -> Topic:
        topic = self.topics_by_id.get(topic_id)
        if topic is None:
            raise CorruptRecord(f"The metadata log uses topic id {topic_id.hex()} before creating it.")
        return topic

    def snapshot_records(self) -> list[Record]:
        """Returns a minimal list of records whose replay gives this state."""
        records: list[Record] = []
        records += [ClusterRecord(self.cluster_id, self.created_ms, self.feature_level)] if self.cluster_id else []
        records += [self.settings] if self.settings.version else []
        records += [self.older_instants] if self.older_instants.manifests else []
        records += [self.salvage] if self.salvage.group_shards else []
        records += [self.backup] if self.backup != BackupRecord() else []
        records += [self.restore] if self.restore.owner else []
        records += self.coordinators.values()
        records += [RetireCoordinatorRecord(coordinator_id) for coordinator_id in sorted(self.retiring)]
        records += self.brokers.values()
        records += self.drains.values()
        records += [BrokerFencingRecord(broker_id, True) for broker_id in sorted(self.fenced_brokers)]
        records += [ControlledShutdownRecord(*broker) for broker in self.shutting_down.items()]
        records += self.replica_actors.values()
        records += [ActorFencingRecord(*key, self.incarnation_of(key), True) for key in sorted(self.fenced_actors)]
        records += self.group_actors.values()
        records += [self.console] if self.console else []
        records += [RemoveTopicRecord(topic_id) for topic_id in self.deleted]
        if self.next_producer_id:  # It precedes the topics, whose replay sets `min_new_producer_id`.
            records.append(ProducerIdsRecord(self.next_producer_id))
        for topic in self.topics.values():
            records.append(TopicRecord(topic.name, topic.topic_id, topic.schema))
            records += [ConfigRecord(topic.topic_id, name, value) for name, value in topic.overrides.items()]
            records += [*topic.partitions, *topic.damage.values()]
            if topic.topic_id in self.remote_logs:
                records += [self.remote_logs[topic.topic_id], *topic.remote_pointers.values()]
        records += self.holds.values()
        records += self.remote_deletions.values()
        for group_id, overrides in self.group_overrides.items():
            records.append(GroupConfigRecord(group_id, overrides, self.dead_letter_users.get(group_id, "")))
        records += [UserRecord(*user) for user in self.users.items()]
        records += [AclRecord(acl) for acl in self.authorizer.acls]
        records += [QuotaRecord(*quota) for quota in self.quotas.items()]
        records += [RegistrySchemaRecord(*schema) for schema in self.registry.schemas.items()]
        for versions in self.registry.subjects.values():
            records += map(SubjectVersionRecord, versions.values())
        records += [SubjectSettingsRecord(*settings) for settings in self.registry.settings.items()]
        records += [SubjectPolicyRecord(*policy) for policy in self.registry.policies.items()]
        if self.registry.next_id > 1:
            records.append(RegistryIdsRecord(self.registry.next_id))
        records += self.lowered_min_isr.values()
        records += [IntendedFactorRecord(*item) for item in self.intended_factors.items()]
        if self.size:
            records.append(ClusterSizeRecord(self.size))
        if self.reassignment_throttle:
            records.append(ReassignmentThrottleRecord(self.reassignment_throttle))
        return records

    # --- Queries ---

    @property
    def topic_defaults(self) -> dict[str, str]:
        """The topic settings that have been set for the whole cluster, as text by dotted name."""
        return self.config.topic_defaults

    @property
    def backup_owner(self) -> str:
        """The id under which this generation of the cluster owns its backup."""
        return self.restore.owner or self.cluster_id

    def configs(self, topic: Topic) -> dict[str, str]:
        """Returns all effective settings of a topic, as text by dotted name."""
        return effective_configs(topic.overrides, self.topic_defaults, topic.smallest_factor)

    def topic_config(self, topic: Topic) -> TopicConfig:
        """Returns the parsed effective settings of a topic."""
        return _parse_topic_config(tuple(self.configs(topic).items()))

    def holds_on(self, topic_id: bytes) -> list[RetentionHoldRecord]:
        """Returns the holds that the retention of a topic waits for. Any thread may call it."""
        topic = self.topics_by_id.get(topic_id)
        if topic is None or topic.overrides.get(WAIT_FOR_STAGES, self.topic_defaults.get(WAIT_FOR_STAGES)) == "false":
            return []
        if self.is_read_only(topic_id):  # The cluster that owns the files deletes them, and does not know these holds.
            return []
        return [hold for hold in list(self.holds.values()) if hold.topic_id == topic_id]

    def retention_limit(self, topic_id: bytes, partition: int) -> int:
        """Returns the offset from which retention must keep the records of a partition. Any thread may call it."""
        return min((hold.offset(partition) for hold in self.holds_on(topic_id)), default=UNLIMITED)

    def group_config(self, group_id: str) -> GroupConfig:
        """Returns the parsed effective settings of a share group."""
        texts = self.group_built_ins(group_id) | self.group_defaults(group_id) | self.group_overrides.get(group_id, {})
        return _parse_group_config(tuple(texts.items()))

    def group_built_ins(self, group_id: str) -> dict[str, str]:
        """Returns the built-in values of a share group that differ from the declared ones, as text by dotted name."""
        return built_in_defaults(self.group_overrides.get(group_id, {}), self.is_queue(group_id))

    def group_defaults(self, group_id: str) -> dict[str, str]:
        """Returns the cluster's defaults that apply to a share group, as text by the name of the group setting."""
        defaults = self.config.group_defaults
        if defaults and self.is_queue(group_id):
            return queue_defaults(defaults, group_id, self.group_overrides.get(group_id, {}))
        return defaults

    def topic(self, name: str) -> Topic:
        """Returns a topic, or raises `UnknownTopicOrPartition`."""
        if name not in self.topics:
            raise UnknownTopicOrPartition(
                f"Topic {name!r} does not exist. Run `rayqueue topic list` to see all topics."
            )
        return self.topics[name]

    def topic_name(self, topic_id: bytes) -> str | None:
        """Returns the name of the topic with an id, or None if there is no such topic."""
        topic = self.topics_by_id.get(topic_id)
        return None if topic is None else topic.name

    def is_deleted(self, topic_id: bytes) -> bool:
        """Returns whether a topic id belongs to a topic that was deleted recently."""
        return topic_id in self.deleted

    def store_uri(self, name: str) -> str | None:
        """Returns the root of the store in which the topic with this name is tiered, or would be."""
        topic = self.topics.get(name)
        remote = None if topic is None else self.remote_logs.get(topic.topic_id)
        return self.config.remote_storage_uri if remote is None else remote.store_uri

    def is_read_only(self, topic_id: bytes) -> bool:
        """Returns whether a topic shows the files of another cluster."""
        remote = self.remote_logs.get(topic_id)
        return remote is not None and remote.is_read_only

    def follows_owner(self, topic_id: bytes) -> bool:
        """Returns whether a topic shows the newest uploads of another cluster."""
        remote = self.remote_logs.get(topic_id)
        return remote is not None and remote.follows_owner

    def owned_remote_logs(self) -> list[RemoteLogRecord]:
        """Returns the directories to which this cluster uploads."""
        return [remote for remote in self.remote_logs.values() if not remote.is_read_only]

    def owned_tiered_topics(self) -> list[tuple[Topic, RemoteLogRecord]]:
        """Returns each topic that this cluster uploads, with its directory."""
        return [(self.topics_by_id[remote.topic_id], remote) for remote in self.owned_remote_logs()]

    def is_queue(self, name: str) -> bool:
        """Returns whether a topic with this name exists and is a queue. Its share group has the same name."""
        return name in self.topics and self.topics[name].overrides.get("queue.enable") == "true"

    def queue_format(self, name: str) -> str:
        """Returns the stored format of a queue, or "". Dead letters without one have the format of their queue."""
        for candidate in (name, name.removeprefix(dead_letter_queue_name(""))):
            if self.is_queue(candidate) and QUEUE_FORMAT in self.topics[candidate].overrides:
                return self.topics[candidate].overrides[QUEUE_FORMAT]
        return ""

    def dead_letter_queue(self, name: str) -> str | None:
        """Returns the name of the queue that was created for the dead letters of a queue, if both exist."""
        letters = dead_letter_queue_name(name)
        return letters if self.is_queue(name) and self.is_queue(letters) else None

    def min_insync_replicas(self, topic_id: bytes) -> int:
        """Returns the effective `min.insync.replicas` of a topic."""
        return int(self.configs(self.topics_by_id[topic_id])[MIN_INSYNC_REPLICAS])

    def damage(self, partition: PartitionRecord) -> dict[int, int]:
        """Returns the offset of the corrupt batch of each damaged replica, by broker id."""
        records = self.topics_by_id[partition.topic_id].damage
        if not records:
            return {}
        found = (records.get((partition.partition, replica)) for replica in partition.replicas)
        return {record.broker_id: record.offset for record in found if record and record.offset is not None}

    def partition(self, topic_id: bytes, number: int) -> PartitionRecord:
        """Returns a partition.

        Raises:
            UnknownTopicOrPartition: The partition does not exist.
        """
        self.on_progress()
        topic = self.topics_by_id.get(topic_id)
        if topic is None or not 0 <= number < len(topic.partitions):
            raise UnknownTopicOrPartition(f"Partition {number} of topic id {topic_id.hex()} does not exist.")
        return topic.partitions[number]

    def partitions(self) -> Iterator[tuple[Topic, PartitionRecord]]:
        """Yields all partitions with their topics."""
        for topic in self.topics.values():
            for partition in topic.partitions:
                self.on_progress()
                yield topic, partition

    def placement_counts(self) -> Counter[Role | Succession]:
        """Returns `PlacementCounts.totals`. It visits only the topics that have changed since the previous call."""
        placement = self._placement = self._placement or PlacementCounts(self.topics_by_id)
        for topic_id in list(placement.outdated):
            placement.replace(topic_id, self._count_placement(self.topics_by_id[topic_id]))
        placement.totals = +placement.totals
        return placement.totals

    def _count_placement(self, topic: Topic) -> Counter[Role | Succession]:
        kind = topic_kind(topic.overrides) if len(topic.partitions) == 1 else None
        counts: Counter[Role | Succession] = Counter()
        for partition in topic.partitions:
            self.on_progress()
            counts.update(placement_of(partition.replicas, partition.target, partition.slot, self.brokers, kind))
        return counts

    def partitions_on(self, broker_id: int, slot: int) -> list[tuple[Topic, PartitionRecord]]:
        """Returns the partitions that have a replica in a replica actor."""
        # All actors can reconnect at once. The first condition avoids a call for each partition of another broker.
        return [
            (topic, partition)
            for topic in self.topics.values()
            for partition in topic.partitions
            if broker_id in partition.replicas and self.slot_of(partition, broker_id) == slot
        ]

    def slot_of(self, partition: PartitionRecord, broker_id: int) -> int | None:
        """Returns the slot that hosts a partition on a broker, or `None` if the broker has no replica of it."""
        if broker_id not in partition.replicas:
            return None
        broker = self.brokers.get(broker_id)
        return partition.slot % broker.pool_size if broker else partition.slot

    def actor_of(self, partition: PartitionRecord, broker_id: int) -> ReplicaActorRecord | None:
        """Returns the replica actor that hosts a partition on a broker, or `None` if none is registered."""
        slot = self.slot_of(partition, broker_id)
        return None if slot is None else self.replica_actors.get((broker_id, slot))

    def leader_actor(self, partition: PartitionRecord) -> ReplicaActorRecord | None:
        """Returns the leader's replica actor, or `None` if there is no leader or its actor is not registered."""
        return self.actor_of(partition, partition.leader)

    def followers(self) -> list[ProcessKey]:
        """Returns the registered processes that follow the metadata log."""
        keys = [*self.replica_actors, *((broker_id, BROKER) for broker_id in self.brokers)]
        keys += [(broker_id, GROUPS) for broker_id in self.group_actors]
        return keys if self.console is None else [*keys, CONSOLE]

    def incarnation_of(self, key: ProcessKey) -> str:
        """Returns the registered incarnation of a process, or "" if it has never registered."""
        number, slot = key
        process: CoordinatorRecord | BrokerRecord | GroupActorRecord | ReplicaActorRecord | ConsoleRecord | None
        if key == CONSOLE:
            process = self.console
        elif slot == COORDINATOR:
            process = self.coordinators.get(number)
        elif slot == BROKER:
            process = self.brokers.get(number)
        elif slot == GROUPS:
            process = self.group_actors.get(number)
        else:
            process = self.replica_actors.get(key)
        return process.incarnation if process else ""

    def is_online(self, partition: PartitionRecord, broker_id: int) -> bool:
        """Returns whether a replica's actor is registered and unfenced, and has not reported its log as offline."""
        actor = self.actor_of(partition, broker_id)
        return (
            actor is not None
            and (broker_id, actor.slot) not in self.fenced_actors
            and actor.incarnation not in partition.offline
        )

    def is_connected(self, partition: PartitionRecord, broker_id: int) -> bool:
        """Returns whether a replica is online and its actor has a session. A dead actor is online until fenced."""
        actor = self.actor_of(partition, broker_id)
        return actor is not None and actor.incarnation in self.sessions and self.is_online(partition, broker_id)

    def is_active(self, partition: PartitionRecord, broker_id: int) -> bool:
        """Returns whether a replica is online and its broker is not in controlled shutdown."""
        return self.is_online(partition, broker_id) and broker_id not in self.shutting_down

    def should_lead(self, partition: PartitionRecord, broker_id: int) -> bool:
        """Returns whether a replica is active and its broker is in service. Others lead only as a last resort."""
        return self.is_active(partition, broker_id) and broker_id not in self.drains

    def drain_reason(self, broker_id: int) -> DrainReason | None:
        """Returns the reason why a broker is out of service, or `None` if it is in service."""
        drain = self.drains.get(broker_id)
        return drain.reason if drain else None

    def brokers_in_service(self) -> set[int]:
        """Returns the ids of the brokers that are not drained. Some of them may be fenced."""
        return self.brokers.keys() - self.drains.keys()

    def brokers_in_use(self) -> list[BrokerRecord]:
        """Returns the brokers sorted by id, except the fenced or drained ones that have no replicas."""
        return [
            broker
            for broker_id, broker in sorted(self.brokers.items())
            if self.replica_counts[broker_id] or not (broker_id in self.fenced_brokers or broker_id in self.drains)
        ]

    def console_broker(self) -> int | None:
        """Returns the broker whose node runs the console.

        The console starts at the lowest id, and keeps its address for as long as its broker is in service.
        """
        in_service = self.brokers_in_service()
        if self.console is not None and self.console.broker_id in in_service:
            return self.console.broker_id
        return min(in_service, default=None)

    def validate(self) -> None:
        """Asserts the invariants."""
        assert self.brokers.keys() >= self.fenced_brokers | self.shutting_down.keys() | self.group_actors.keys()
        assert self.brokers.keys() >= self.drains.keys() and self.coordinators.keys() >= self.retiring
        assert self.replica_actors.keys() >= self.fenced_actors
        assert self.replica_counts == Counter(replica for _, one in self.partitions() for replica in one.replicas)
        for (broker_id, slot), actor in self.replica_actors.items():
            assert (actor.broker_id, actor.slot) == (broker_id, slot)
            assert 0 <= slot < self.brokers[broker_id].pool_size
        assert len(self.topics) == len(self.topics_by_id)
        reassigning = set()
        for name, topic in self.topics.items():
            assert name == topic.name and self.topics_by_id.get(topic.topic_id) is topic
            assert topic.factors == dict(Counter(partition.replication_factor for partition in topic.partitions))
            for number, partition in enumerate(topic.partitions):
                assert partition.partition == number
                partition.validate()
                assert (topic.topic_id, number) in self.leaderless or self.leader_actor(partition) is not None
                if partition.target:
                    reassigning.add((topic.topic_id, number))
        assert reassigning == self.reassigning >= self.caught_up
        assert self.partition_count == sum(len(topic.partitions) for topic in self.topics.values())
        if self._placement is not None and not self._placement.outdated:
            counted = Counter[Role | Succession]()
            for topic in self.topics.values():
                counted.update(self._count_placement(topic))
            assert self._placement.totals == counted


def _set_member(members: set[Any], item: Any, is_member: bool) -> None:
    if is_member:
        members.add(item)
    else:
        members.discard(item)


SNAPSHOT_VERSION = 1
_SUPERSEDED_MAX = 16


class _ImageSnapshot(BaseRecord, frozen=True, tag=SNAPSHOT_VERSION):
    end: int
    records: list[bytes]
    superseded: list[tuple[int, int, list[str]]]
    registered: list[tuple[int, int, int]]


_snapshot_decoder = msgspec.msgpack.Decoder(_ImageSnapshot)


class MetadataImage:
    """The cluster state, together with the position in the log and the history of registrations.

    Every coordinator has an image of the committed log. The controller has a second image that also includes its
    uncommitted records, so that each request sees the effects of the previous one.

    Attributes:
        state: The cluster state.
        end: The number of records replayed, which is the index of the next record.
        registered: For each process, the value of `end` immediately after its registration.
    """

    def __init__(self, on_progress: Callable[[], None] = ignore_progress) -> None:
        self.state = ClusterState(on_progress)
        self.end = 0
        self.registered: dict[ProcessKey, int] = {}
        self._superseded: dict[ProcessKey, deque[str]] = {}

    def __repr__(self) -> str:
        return f"MetadataImage({self.state.cluster_id!r}, {self.end} records)"

    def replay(self, record: Record) -> None:
        """Applies one record.

        Raises:
            CorruptRecord: The record is inconsistent with the earlier ones.
        """
        match record:
            case ReplicaActorRecord():
                self._register((record.broker_id, record.slot), record.incarnation)
            case CoordinatorRecord():
                self._register((record.coordinator_id, COORDINATOR), record.incarnation)
            case GroupActorRecord():
                self._register((record.broker_id, GROUPS), record.incarnation)
            case ConsoleRecord():
                self._register(CONSOLE, record.incarnation)
            case BrokerRecord():
                for broker_id, slot in self.state.replica_actors:
                    if broker_id == record.broker_id and slot >= record.pool_size:
                        self._supersede((broker_id, slot))
                self._register((record.broker_id, BROKER), record.incarnation)
            case _:
                pass
        self.state.replay(record)
        self.end += 1

    def _register(self, key: ProcessKey, incarnation: str) -> None:
        if incarnation != self.state.incarnation_of(key):
            self.registered[key] = self.end + 1
            self._supersede(key)

    def _supersede(self, key: ProcessKey) -> None:
        if incarnation := self.state.incarnation_of(key):
            self._superseded.setdefault(key, deque(maxlen=_SUPERSEDED_MAX)).append(incarnation)

    def is_superseded(self, key: ProcessKey, incarnation: str) -> bool:
        """Returns whether a newer incarnation of a process has registered, or its slot has been removed."""
        return incarnation in self._superseded.get(key, ())

    def records(self) -> list[bytes]:
        """Returns the encoded `ClusterState.snapshot_records`."""
        return [encode_record(record) for record in self.state.snapshot_records()]

    def dump(self, records: list[bytes] | None = None) -> bytes:
        """Encodes the image as a snapshot. Pass the result of `records` to avoid computing it twice."""
        superseded = [(*key, list(incarnations)) for key, incarnations in self._superseded.items()]
        registered = [(*key, index) for key, index in self.registered.items()]
        return msgspec.msgpack.encode(
            _ImageSnapshot(self.end, self.records() if records is None else records, superseded, registered)
        )

    @classmethod
    def load(cls, data: bytes, on_progress: Callable[[], None] = ignore_progress) -> MetadataImage:
        """Decodes a snapshot. Empty `data` gives an empty image. Raises the same errors as `decode_record`."""
        image = cls(on_progress)
        if not data:
            return image
        snapshot: _ImageSnapshot = decode_as(_snapshot_decoder, data, "snapshot")
        image.state.replay_all(map(decode_record, snapshot.records))
        image.end = snapshot.end
        image.registered = {(number, slot): index for number, slot, index in snapshot.registered}
        for number, slot, incarnations in snapshot.superseded:
            image._superseded[number, slot] = deque(incarnations, maxlen=_SUPERSEDED_MAX)
        return image
