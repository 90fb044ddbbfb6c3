"""The records of the metadata log, and their encoding.

A record is a MessagePack array whose first element is a tag. The tag identifies both the type and its version, and it
is never reused. A reader that meets an unknown tag or an unknown field raises `UnsupportedVersion`. A
released record never changes. Its successor has a new tag and a `required_level`, which keeps it from older readers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, ClassVar

import msgspec

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.iceberg import CatalogLocation
from rayqueue.common.config.names import split_topic_uri
from rayqueue.common.format.schema.schema_changes import SchemaDefinition, SchemaUpdate
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.controller import (
    DrainReason,
    TokenSource,
)
from rayqueue.common.protocol.features import FIRST_LEVEL, THIS_RELEASE, Release
from rayqueue.common.schemas.subjects import CompatibilityPolicy, StoredSchema, SubjectSettings, SubjectVersion
from rayqueue.common.security.acls import Acl
from rayqueue.common.security.quotas import QuotaEntity, QuotaType
from rayqueue.common.security.scram import ScramCredential
from rayqueue.errors import ConfigError, CorruptRecord, UnsupportedVersion

NO_LEADER = -1
NEW_TOPICS = b""
# The generation in which a cluster owns a directory that it has created. A restore starts a later one.
FIRST_GENERATION = 1
NO_GENERATION = 0

# A replica actor is identified by its broker id and its slot.
ActorKey = tuple[int, int]
# Any other process is identified by the id of its broker or coordinator and one of these values in place of a slot.
ProcessKey = tuple[int, int]
BROKER = -1
COORDINATOR = -2
GROUPS = -3
# A cluster has one console, so its key does not depend on the broker.
CONSOLE: ProcessKey = (0, -4)


class BaseRecord(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The encoding options of all records, and the feature level from which the controller may write a record."""

    required_level: ClassVar[int] = FIRST_LEVEL


class ClusterRecord(BaseRecord, frozen=True, tag=1):
    """The first record of every log and of every snapshot. It is repeated when the feature level rises.

    Its layout is the same in all releases, so a reader learns the level before it meets a record of that level.
    """

    cluster_id: str
    created_ms: int
    feature_level: int = THIS_RELEASE.max_level


class BrokerRecord(BaseRecord, frozen=True, tag=2):
    """Registers and unfences a broker process.

    Attributes:
        directory_id: The id of the broker's data directory. It distinguishes a returning broker from an empty one.
        incarnation: A random id that changes with every start of the process.
        node_id: The id of the Ray node.
        pool_size: The number of replica actors. Their slots are 0 to `pool_size - 1`.
        zone: The availability zone of the node, or "".
        external: The advertised host and port of the external listener, or None. `host` and `port` are those of the
            internal listener. The registrations of the other processes have the same fields.
    """

    broker_id: int
    directory_id: str
    incarnation: str
    host: str
    port: int
    node_id: str
    pool_size: int
    zone: str = ""
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None


class BrokerFencingRecord(BaseRecord, frozen=True, tag=3):
    """Fences or unfences a broker. A fenced broker gets no new replicas."""

    broker_id: int
    fenced: bool


class ReplicaActorRecord(BaseRecord, frozen=True, tag=4):
    """Registers and unfences a replica actor process."""

    broker_id: int
    slot: int
    incarnation: str
    host: str
    port: int
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None


class TopicRecord(BaseRecord, frozen=True, tag=5):
    """Creates a topic. In a snapshot, the schema can have several versions."""

    name: str
    topic_id: bytes
    schema: SchemaDefinition


class SchemaRecord(BaseRecord, frozen=True, tag=30):
    """Adds the next version to the schema of a typed topic."""

    topic_id: bytes
    update: SchemaUpdate


class UncleanReplica(BaseRecord, frozen=True):
    """A replica that left the ISR or the ELR because it may have lost unsynced records.

    Attributes:
        last_epoch: The leader epoch of its last batch, or -1 if it is unknown or the log is empty.
        log_end: Its log end offset, or -1 if the replica has not reported it.
    """

    broker_id: int
    last_epoch: int = -1
    log_end: int = -1


class PartitionRecord(BaseRecord, frozen=True, tag=6):
    """The complete state of a partition. See `controller.partitions` for the rules.

    Attributes:
        replicas: The broker ids of all replicas, with the preferred leader first.
        slot: Selects the replica actor on every broker, modulo the broker's pool size. It never changes, so two actors
            of one broker never use the same partition directory, even if the partition moves away and back.
        isr: The in-sync replicas.
        elr: The eligible leader replicas (KIP-966). They are not in the ISR, but have every committed record.
        leader: A member of the ISR, or `NO_LEADER`.
        leader_epoch: Increases with every election, and when a replica becomes suspect or is removed.
        partition_epoch: Increases with every record.
        unclean: The replicas that had an unclean shutdown while they were in the ISR or the ELR.
        target: The replicas after the current reassignment, or an empty list if there is no reassignment.
        adding: The members of `target` that are new. They are the last elements of `replicas`.
        unclean_epoch: The last leader epoch that began with an unclean election, or -1.
        offline: The incarnations of the replica actors that cannot open their log.
        suspect: The replicas that reported corrupt or missing data and have not recovered yet.
        loss_epoch: The last leader epoch whose leader was accepted although it may lack committed records, or -1. Such
            an epoch begins with an election by log end or with a salvage. See also `last_loss_epoch`.
    """

    topic_id: bytes
    partition: int
    replicas: list[int]
    slot: int
    isr: list[int]
    elr: list[int]
    leader: int
    leader_epoch: int
    partition_epoch: int
    unclean: list[UncleanReplica] = []
    target: list[int] = []
    adding: list[int] = []
    unclean_epoch: int = -1
    offline: list[str] = []
    suspect: list[int] = []
    loss_epoch: int = -1

    @property
    def last_loss_epoch(self) -> int:
        """The last leader epoch that began with any event that can lose committed records, or -1."""
        return max(self.loss_epoch, self.unclean_epoch)

    @property
    def replication_factor(self) -> int:
        """The number of replicas, excluding those that are being added."""
        return len(self.replicas) - len(self.adding)

    @property
    def original_replicas(self) -> list[int]:
        """The replicas, excluding those that are being added."""
        return self.replicas[: self.replication_factor]

    @property
    def removing(self) -> list[int]:
        """The replicas that the current reassignment will remove."""
        return [replica for replica in self.replicas if replica not in self.target] if self.target else []

    @property
    def candidates(self) -> set[int]:
        """The replicas that can become the leader without an unclean election: the ISR, the ELR and `unclean`."""
        return {*self.isr, *self.elr, *(replica.broker_id for replica in self.unclean)}

    @property
    def awaits_log_ends(self) -> bool:
        """Whether the next election must compare the logs of the `unclean` replicas. They must not change meanwhile."""
        return self.leader == NO_LEADER and not (self.isr or self.elr) and bool(self.unclean)

    def validate(self) -> None:
        """Asserts the invariants."""
        replicas = set(self.replicas)
        assert replicas and len(replicas) == len(self.replicas)
        assert replicas.issuperset(self.isr) and replicas.issuperset(self.suspect)
        assert all(replica in replicas and replica not in self.isr for replica in self.elr)
        assert self.leader == NO_LEADER or self.leader in self.isr
        assert self.leader_epoch >= 0 and self.partition_epoch >= 0
        assert self.last_loss_epoch <= self.leader_epoch
        assert self.slot >= 0
        assert len({replica.broker_id for replica in self.unclean}) == len(self.unclean)
        if self.target or self.adding:
            original = self.original_replicas
            target = set(self.target)
            assert original and self.replicas == [*original, *self.adding]
            assert target <= replicas and len(target) == len(self.target)
            assert set(self.adding) == target - set(original)


class ConfigRecord(BaseRecord, frozen=True, tag=7):
    """Sets a topic's override of a setting, or removes the override if `value` is `None`."""

    topic_id: bytes
    name: str
    value: str | None


class GroupConfigRecord(BaseRecord, frozen=True, tag=31):
    """Replaces the settings that have been set for a share group. They are text by dotted name.

    Attributes:
        dead_letter_user: The user who last changed the settings for dead letters, or "" for the superuser.
    """

    group_id: str
    overrides: dict[str, str]
    dead_letter_user: str = ""


class UserRecord(BaseRecord, frozen=True, tag=40):
    """Creates a user, or replaces its credentials. A user without any can log in only with a certificate."""

    name: str
    credentials: tuple[ScramCredential, ...]


class RemoveUserRecord(BaseRecord, frozen=True, tag=41):
    """Deletes a user."""

    name: str


class AclRecord(BaseRecord, frozen=True, tag=42):
    """Adds or removes an ACL."""

    acl: Acl
    is_removed: bool = False


class QuotaRecord(BaseRecord, frozen=True, tag=43):
    """Replaces the limits of a user or a client id."""

    entity: QuotaEntity
    limits: dict[QuotaType, float]


class RegistrySchemaRecord(BaseRecord, frozen=True, tag=50):
    """Adds a schema to the schema registry. Its first version is in the same command."""

    schema_id: int
    schema: StoredSchema


class SubjectVersionRecord(BaseRecord, frozen=True, tag=51):
    """Adds a version to a subject of the schema registry, or marks it as deleted."""

    version: SubjectVersion


class RemoveSubjectVersionRecord(BaseRecord, frozen=True, tag=52):
    """Deletes a version permanently, and its schema unless another version has it."""

    subject: str
    version: int


class SubjectSettingsRecord(BaseRecord, frozen=True, tag=53):
    """Replaces the settings of a subject, or the defaults of the schema registry."""

    subject: str
    settings: SubjectSettings


class SubjectPolicyRecord(BaseRecord, frozen=True, tag=55):
    """Sets or removes the `compatibilityPolicy` of a subject, or the default one."""

    subject: str
    policy: CompatibilityPolicy | None


class RegistryIdsRecord(BaseRecord, frozen=True, tag=54):
    """Records that the schema ids below `next_id` may be in use, even if the registry does not have them."""

    next_id: int


class RemoteLogRecord(BaseRecord, frozen=True, tag=32):
    """Gives a topic a directory in the object store, or ends its tiering if `uri` is "".

    Attributes:
        generation: The generation in which this cluster owns the directory. See `format.tiered.manifests`.
    """

    topic_id: bytes
    uri: str
    generation: int

    is_read_only: ClassVar[bool] = False

    @property
    def store_uri(self) -> str:
        """The root of the store that has the directory."""
        return split_topic_uri(self.uri)[0]

    @property
    def follows_owner(self) -> bool:
        """Whether the topic shows the newest uploads of another cluster. Its local logs then stay empty."""
        return self.is_read_only and self.generation == NO_GENERATION


class ReadOnlyRemoteLogRecord(RemoteLogRecord, frozen=True, tag=35):
    """Gives a topic a directory that another cluster owns.

    Attributes:
        generation: The owner's generation at the instant that a copy shows, or `NO_GENERATION` to follow the owner.
        has_schemas: Whether the owner's schemas are added to this cluster's schema registry.
    """

    has_schemas: bool

    is_read_only: ClassVar[bool] = True


class RemotePointerRecord(BaseRecord, frozen=True, tag=33):
    """Commits the state of a tiered partition. The last six fields are those of `RemotePointer`."""

    topic_id: bytes
    partition: int
    sequence: int
    start_offset: int
    end_offset: int
    size: int
    last_gap_offset: int
    uploaded_ms: int


class RemoteDeletionRecord(BaseRecord, frozen=True, tag=34):
    """Records that the files in a directory of the object store must be deleted, or that they have been."""

    uri: str
    generation: int
    is_finished: bool = False


class RemoveTopicRecord(BaseRecord, frozen=True, tag=8):
    """Deletes a topic with its partitions and settings."""

    topic_id: bytes


class ProducerIdsRecord(BaseRecord, frozen=True, tag=9):
    """Records that all producer ids below `next_id` have been allocated."""

    next_id: int


class ActorFencingRecord(BaseRecord, frozen=True, tag=10):
    """Fences or unfences a replica actor. The replicas of a fenced actor cannot be elected or join an ISR."""

    broker_id: int
    slot: int
    incarnation: str
    fenced: bool


class CoordinatorRecord(BaseRecord, frozen=True, tag=11):
    """Registers a coordinator process. The coordinator id and the directory id identify its Raft replica."""

    coordinator_id: int
    directory_id: str
    incarnation: str
    host: str
    port: int
    node_id: str
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None

    @property
    def voter(self) -> Voter:
        """The identity of the coordinator's replica in the quorum."""
        return Voter(self.coordinator_id, self.directory_id)


class ControlledShutdownRecord(BaseRecord, frozen=True, tag=12):
    """Puts a broker process into controlled shutdown, or cancels the shutdown if `incarnation` is "".

    The broker's replicas then join no ISR, and are elected only if no other replica can be.
    """

    broker_id: int
    incarnation: str


class ReassignmentThrottleRecord(BaseRecord, frozen=True, tag=13):
    """Limits the rate at which each replica actor sends to replicas that are being added. 0 means no limit."""

    bytes_per_s: int


class GroupActorRecord(BaseRecord, frozen=True, tag=14):
    """Registers a group coordinator process. It is never fenced, because its groups follow the partition leaders."""

    broker_id: int
    incarnation: str
    host: str
    port: int
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None


class BrokerDrainRecord(BaseRecord, frozen=True, tag=15):
    """Takes a broker out of service, or returns it to service if `reason` is None. See `controller.drains`.

    Attributes:
        move_replicas: Whether its replicas can move already. They wait while a replacement broker is starting.
    """

    broker_id: int
    reason: DrainReason | None
    move_replicas: bool = True


class ClusterSizeRecord(BaseRecord, frozen=True, tag=16):
    """Sets the number of brokers that should be in service."""

    brokers: int


class RetireCoordinatorRecord(BaseRecord, frozen=True, tag=17):
    """Makes a coordinator leave the quorum permanently, as soon as the other coordinators can do without it."""

    coordinator_id: int


class UnregisterCoordinatorRecord(BaseRecord, frozen=True, tag=18):
    """Deletes the registration of a coordinator that has left the quorum. Its id can then be reused."""

    coordinator_id: int


class LoweredMinIsrRecord(BaseRecord, frozen=True, tag=19):
    """Marks a topic's override of `min.insync.replicas` as temporary, until the next `ConfigRecord` for that setting.

    Attributes:
        previous: The override to restore, or `None` if there was none. See `controller.recovery`.
    """

    topic_id: bytes
    previous: str | None


class ConsoleRecord(BaseRecord, frozen=True, tag=20):
    """Registers the process of the web console. It only publishes the address. The controller never waits for it."""

    broker_id: int
    incarnation: str
    host: str
    port: int
    release: Release = THIS_RELEASE


# A log can have this setting in a `GroupConfigRecord` with the empty id, followed by `SettingsRecord`s that lack it. So
# a `SettingsRecord` without the setting keeps its value, and only such a `GroupConfigRecord` removes it.
SCRUBBER_INTERVAL = "log.scrubber.interval.ms"
SCRUBBER_GROUP = ""  # No client can use this id.


class SettingsRecord(BaseRecord, frozen=True, tag=21):
    """Replaces all settings of the cluster. See `controller.settings`.

    Attributes:
        version: Increases with every change. Version 0 means that the log has no settings yet.
        values: The broker settings and topic defaults that have been set, as text by dotted name, without secrets.
        token: Whether clients need a token, and where it comes from.
        node_selector: The Ray labels of the nodes for brokers. If it is empty, the stable nodes are used.
        has_broker_count: Whether a start has chosen the number of brokers.
    """

    version: int = 0
    values: dict[str, str] = {}
    token: TokenSource = TokenSource.NONE
    node_selector: dict[str, str] = {}
    has_broker_count: bool = False

    def with_scrubber_interval(self, source: dict[str, str]) -> SettingsRecord:
        """Returns a copy that has the `SCRUBBER_INTERVAL` of `source`, or none if `source` has none."""
        values = {name: value for name, value in self.values.items() if name != SCRUBBER_INTERVAL}
        if SCRUBBER_INTERVAL in source:
            values[SCRUBBER_INTERVAL] = source[SCRUBBER_INTERVAL]
        return msgspec.structs.replace(self, values=dict(sorted(values.items())))

    def stored_form(self, previous: SettingsRecord) -> list[Record]:
        """Returns the records that replace the `previous` settings by these."""
        removes_interval = SCRUBBER_INTERVAL in previous.values and SCRUBBER_INTERVAL not in self.values
        return [GroupConfigRecord(SCRUBBER_GROUP, {}), self] if removes_interval else [self]

    def config(self) -> BrokerConfig:
        """Parses the values and adds the defaults.

        Raises:
            UnsupportedVersion: This release does not accept one of the values.
        """
        try:
            return BrokerConfig.parse(self.values)
        except ConfigError as error:
            raise UnsupportedVersion(
                f"This release of rayqueue does not support the cluster's stored settings ({error}). Upgrade rayqueue "
                "on this node to the release that wrote them."
            ) from error


class BackupRecord(BaseRecord, frozen=True, tag=60):
    """The state of the backup. A change of the setting `backup.uri` resets it. See `server.backup.manager`.

    Attributes:
        uri: The value of that setting, or "".
        reserved: The highest number of an entry that this cluster may have written there.
        sequence: The number of the last entry that it is known to have written, or 0 before its first backup.
        taken_ms: The time of that entry's newest backup, or -1.
        seal: While the store may have the clean mark, a random id. Otherwise "".
        sealed_by: The incarnations of the coordinators that were running during the shutdown.
        fenced: The reason why the cluster must not continue on its disks, or "".
        oldest_manifests: By the directory of a tiered topic and by partition, the number of the oldest manifest that
            a recent or a future backup can need. A partition that is not listed keeps all of its manifests.
        released_deletions: The directories of deleted topics that no retained or future backup needs.
        former_locations: The last value of `reserved` for each earlier value of `uri`.
    """

    uri: str = ""
    reserved: int = 0
    sequence: int = 0
    taken_ms: int = -1
    seal: str = ""
    sealed_by: tuple[str, ...] = ()
    fenced: str = ""
    oldest_manifests: dict[str, dict[int, int]] = {}
    released_deletions: tuple[str, ...] = ()
    former_locations: dict[str, int] = {}

    @property
    def has_backup(self) -> bool:
        """Whether the cluster has committed a backup since `uri` was set. Only then does it reuse stored pieces."""
        return self.sequence > 0

    def moved_to(self, uri: str) -> BackupRecord:
        """Returns the record after a change of `backup.uri`."""
        locations = dict(self.former_locations)
        if self.reserved:
            locations[self.uri] = self.reserved
        return BackupRecord(uri, reserved=locations.pop(uri, 0), former_locations=locations)

    @property
    def write_error(self) -> str:
        """The reason why the cluster rejects all writes, or ""."""
        if self.fenced:
            return f"The cluster rejects writes. {self.fenced}"
        if self.seal:
            return (
                f"The cluster rejects writes, because it is shutting down, or has not reached {self.uri} since its "
                "start. If that store stays away, 'rayqueue config unset backup.uri' lets the cluster continue. A "
                "restore would then lack the later writes."
            )
        return ""


class OlderInstantsRecord(BaseRecord, frozen=True, tag=66):
    """The tiered history that the backup's older instants need. It changes far less often than `BackupRecord`.

    Attributes:
        manifests: By the directory of a tiered topic and by partition, the numbers of their manifests.
    """

    manifests: dict[str, dict[int, list[int]]] = {}


class SalvageRecord(BaseRecord, frozen=True, tag=67):
    """Describes a salvage that has lost offsets. See `metadata.salvage`.

    Attributes:
        group_shards: The partitions of the topic of the groups that have started empty.
        topic_ids: The topics of the backup, which a lost group may have read.
        lost_topics: The names of those that were left out.
        hold_epochs: By group, the epoch of its hold in the backup.
    """

    group_shards: list[int] = []
    topic_ids: list[bytes] = []
    lost_topics: list[str] = []
    hold_epochs: dict[str, int] = {}


class Rewind(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """How a restore has returned a tiered topic to a cut. It has undone the manifests between the two numbers.

    Attributes:
        cut: By partition, the number of the manifest in the cut.
        published: The number of the manifest that has the same files again. It includes the undone partitions.
        schema_version: The version of the topic's schema in the cut.
    """

    cut: tuple[int, ...]
    published: tuple[int, ...]
    schema_version: int

    def has_undone(self, partition: int, manifest: int) -> bool:
        """Returns whether the manifest with this number was written between the cut and the restore."""
        cut = self.cut[partition] if partition < len(self.cut) else 0
        return partition < len(self.published) and cut < manifest < self.published[partition]

    def is_after(self, manifests: list[int]) -> bool:
        """Returns whether the restore came after the manifests with these numbers, by partition."""
        return not manifests or manifests[0] < self.published[0]


class AbandonedTopic(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The directory of a tiered topic that was created after the cut of a restored backup."""

    name: str
    uri: str
    generation: int


class RestoreRecord(BaseRecord, frozen=True, tag=61):
    """Describes the last restore of the cluster from a backup.

    Attributes:
        owner: The random id of the restore, or "" if there has been none.
        epoch: The first leader epoch after the restore. It is above the epochs of all earlier generations.
        rollback_epoch: The `epoch` of the last restore that may have lacked acknowledged writes, or -1.
        copied_from: If the cluster is a copy, the location of the backup. Otherwise "".
        rollback_producer_id: The first producer id after the restore of `rollback_epoch`, or 0.
        original_stores: The stores of the original, to which a copy or the owner of a moved backup must not write.
        original_namespaces: Likewise the Iceberg namespaces of the original, each after the URI of its catalog.
        rewinds: By the directory of a tiered topic, the restores that its Iceberg table may lack, oldest first.
        abandoned: The directories that no longer reserve the names of their topics and their tables.
    """

    owner: str = ""
    epoch: int = 0
    rollback_epoch: int = -1
    copied_from: str = ""
    rollback_producer_id: int = 0
    original_stores: tuple[str, ...] = ()
    original_namespaces: tuple[tuple[str, str], ...] = ()
    rewinds: dict[str, tuple[Rewind, ...]] = {}
    abandoned: tuple[AbandonedTopic, ...] = ()

    def catalog_problem(self, catalog: CatalogLocation) -> str:
        """Returns the reason why the cluster must not have tables in a catalog, or ""."""
        if catalog.directory in self.original_stores:
            return (
                f"This cluster is a copy, and the Iceberg catalog {catalog.uri} is in the store of its original. Set "
                "iceberg.catalog.uri to a new catalog."
            )
        if (catalog.uri, catalog.namespace) in self.original_namespaces:
            return (
                f"This cluster is a copy, and {catalog.namespace!r} is the Iceberg namespace of its original. Set "
                "iceberg.namespace to another name."
            )
        return ""


class IntendedFactorRecord(BaseRecord, frozen=True, tag=62):
    """Keeps a replication factor for which the last restore had too few brokers, until the topic is reassigned to it.

    Attributes:
        topic_id: The topic, or `NEW_TOPICS` for the default factor.
    """

    topic_id: bytes
    factor: int


class RetentionHoldRecord(BaseRecord, frozen=True, tag=70):
    """Keeps retention from deleting the records that a named stage has not committed. See `server.backlog.holds`.

    Attributes:
        name: The name of the stage.
        topic_id: The topic that it reads.
        targets: The topics that it writes.
        epoch: Increases with each reset of the hold, and fences the advances that were decided before it.
        offsets: The first held offset of each partition. All records of any further partition are held.
    """

    group_id: str
    name: str
    topic_id: bytes
    targets: list[str]
    epoch: int
    offsets: list[int] = []

    def offset(self, partition: int) -> int:
        return self.offsets[partition] if partition < len(self.offsets) else 0


class ReleaseHoldRecord(BaseRecord, frozen=True, tag=71):
    """Removes the `RetentionHoldRecord` of a group."""

    group_id: str


class DamageRecord(BaseRecord, frozen=True, tag=72):
    """Lists a replica that has found a corrupt batch. Unlike a suspect replica, it can stay in the ISR and rejoin it.

    Attributes:
        offset: An offset in that batch, or None to remove the entry. The removal of the replica also does that.
    """

    required_level: ClassVar[int] = 6

    topic_id: bytes
    partition: int
    broker_id: int
    offset: int | None


def can_repair_from(others: Collection[int], damaged: Collection[int], min_insync_replicas: int) -> bool:
    """Returns whether the other in-sync replicas can accept the writes while a damaged one copies the partition again.

    A single replica that is damaged too cannot provide that copy. Two can, because they take turns as the leader.
    """
    has_intact_source = any(replica not in damaged for replica in others)
    return len(others) >= max(min_insync_replicas, 1 if has_intact_source else 2)


# These records describe where and how the cluster runs at present. A backup omits them.
DeploymentRecord = (
    ActorFencingRecord
    | BackupRecord
    | BrokerDrainRecord
    | BrokerFencingRecord
    | BrokerRecord
    | ConsoleRecord
    | ControlledShutdownRecord
    | CoordinatorRecord
    | DamageRecord
    | GroupActorRecord
    | OlderInstantsRecord
    | ReassignmentThrottleRecord
    | ReplicaActorRecord
    | RetireCoordinatorRecord
    | UnregisterCoordinatorRecord
)

Record = (
    ClusterRecord
    | BrokerRecord
    | BrokerFencingRecord
    | ReplicaActorRecord
    | TopicRecord
    | SchemaRecord
    | PartitionRecord
    | ConfigRecord
    | GroupConfigRecord
    | UserRecord
    | RemoveUserRecord
    | AclRecord
    | QuotaRecord
    | RegistrySchemaRecord
    | SubjectVersionRecord
    | RemoveSubjectVersionRecord
    | SubjectSettingsRecord
    | SubjectPolicyRecord
    | RegistryIdsRecord
    | RemoteLogRecord
    | ReadOnlyRemoteLogRecord
    | RemotePointerRecord
    | RemoteDeletionRecord
    | RemoveTopicRecord
    | ProducerIdsRecord
    | ActorFencingRecord
    | CoordinatorRecord
    | ControlledShutdownRecord
    | ReassignmentThrottleRecord
    | GroupActorRecord
    | BrokerDrainRecord
    | ClusterSizeRecord
    | RetireCoordinatorRecord
    | UnregisterCoordinatorRecord
    | LoweredMinIsrRecord
    | ConsoleRecord
    | SettingsRecord
    | BackupRecord
    | OlderInstantsRecord
    | SalvageRecord
    | RestoreRecord
    | IntendedFactorRecord
    | RetentionHoldRecord
    | ReleaseHoldRecord
    | DamageRecord
)

_encode = msgspec.msgpack.Encoder().encode
_record_decoder: msgspec.msgpack.Decoder[Record] = msgspec.msgpack.Decoder(Record)
_batch_decoder = msgspec.msgpack.Decoder(list[bytes])
_USER_RECORD_PREFIX = _encode(UserRecord("", ()))[:2]  # The length of the array, and the tag.


def encode_record(record: Record) -> bytes:
    """Encodes a record."""
    return _encode(record)


def decode_record(data: bytes | memoryview) -> Record:
    """Decodes a record.

    Raises:
        UnsupportedVersion: The record has an unknown type or unknown fields, or it sets a feature level that is too
            high for this release.
        CorruptRecord: The bytes are not valid MessagePack.
    """
    record: Record = decode_as(_record_decoder, data, "record")
    # A level that is too low is no error here, because a later record of the log can raise it.
    if isinstance(record, ClusterRecord) and record.feature_level > THIS_RELEASE.max_level:
        THIS_RELEASE.check_level(record.feature_level)
    return record


def without_credentials(data: bytes) -> bytes:
    """Returns an encoded record, but removes the credentials from a `UserRecord`."""
    if not data.startswith(_USER_RECORD_PREFIX):
        return data
    record = decode_record(data)
    assert isinstance(record, UserRecord)
    return _encode(UserRecord(record.name, ()))


def encode_batch(records: Iterable[Record]) -> bytes:
    """Encodes records as the payload of one Raft entry."""
    return _encode([_encode(record) for record in records])


def split_batch(payload: bytes) -> list[bytes]:
    """Returns the encoded records in the payload of a Raft entry. Raises the same errors as `decode_record`."""
    return decode_as(_batch_decoder, payload, "record batch")


def decode_as(decoder: msgspec.msgpack.Decoder[Any], data: bytes | memoryview, what: str) -> Any:
    """Decodes a part of the metadata log, which `what` names. Raises the same errors as `decode_record`."""
    try:
        return decoder.decode(data)
    except msgspec.ValidationError as error:
        raise UnsupportedVersion(
            f"This release of rayqueue does not support a metadata {what} ({error}). Upgrade rayqueue on this node to "
            "the release that wrote it."
        ) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptRecord(f"Failed to decode a metadata {what}: {error}") from error
