"""The records of the metadata log, and the cluster state that results from replaying them.

Replaying a record is the only way to change the state, so equal logs give equal states. Coordinators replay their own
Raft log. Brokers, replica actors and group coordinators replay the records that the active coordinator sends them.

A record is a MessagePack array whose first element is a tag. The tag identifies both the type and its version, and it
is never reused. A reader that meets an unknown tag or an unknown field raises `UnsupportedVersion`. A
released record never changes. Its successor has a new tag and a `required_level`, which keeps it from older readers.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar

import msgspec

from rayqueue.config.broker import BrokerConfig
from rayqueue.config.group import GroupConfig
from rayqueue.config.iceberg import catalog_location
from rayqueue.config.names import split_topic_uri
from rayqueue.config.settings import to_text
from rayqueue.config.topic import BY_HASH, TopicConfig
from rayqueue.errors import ConfigError, CorruptRecord, UnknownTopicOrPartition, UnsupportedVersion
from rayqueue.format.schema_changes import SchemaDefinition, SchemaUpdate
from rayqueue.protocol.controller import (
    BrokerInfo,
    DrainReason,
    Endpoint,
    MetadataRequest,
    MetadataResponse,
    PartitionInfo,
    RemotePointer,
    TokenSource,
    TopicInfo,
)
from rayqueue.protocol.features import FIRST_LEVEL, THIS_RELEASE, Release
from rayqueue.registry.subjects import Registry, StoredSchema, SubjectSettings, SubjectVersion
from rayqueue.security.acls import Acl, PermissionType
from rayqueue.security.authorizer import Authorizer
from rayqueue.security.quotas import QuotaEntity, QuotaType
from rayqueue.security.scram import ScramCredential
from rayqueue.server.raft.messages import Voter

NO_LEADER = -1
ICEBERG_ENABLE = "iceberg.enable"
MIN_INSYNC_REPLICAS = "min.insync.replicas"
# The number of deleted topic ids that the state remembers.
DELETED_MAX = 10_000
SNAPSHOT_VERSION = 1

# A replica actor is identified by its broker id and its slot.
ActorKey = tuple[int, int]
# Any other process is identified by the id of its broker or coordinator and one of these values in place of a slot.
ProcessKey = tuple[int, int]
BROKER, COORDINATOR, GROUPS = -1, -2, -3
# A cluster has one console, so its key does not depend on the broker.
CONSOLE: ProcessKey = (0, -4)

_SUPERSEDED_MAX = 16
_BUILT_IN_CONFIGS = {name: to_text(setting.default) for name, setting in TopicConfig.settings().items()}
_DEFAULT_CONFIG = BrokerConfig.parse()

# --- Records ---


class _Record(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The encoding options of all records, and the feature level from which the controller may write a record."""

    required_level: ClassVar[int] = FIRST_LEVEL


class ClusterRecord(_Record, frozen=True, tag=1):
    """The first record of every log and of every snapshot. It is repeated when the feature level rises.

    Its layout is the same in all releases, so a reader learns the level before it meets a record of that level.
    """

    cluster_id: str
    created_ms: int
    feature_level: int = THIS_RELEASE.max_level


class BrokerRecord(_Record, frozen=True, tag=2):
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


class BrokerFencingRecord(_Record, frozen=True, tag=3):
    """Fences or unfences a broker. A fenced broker gets no new replicas."""

    broker_id: int
    fenced: bool


class ReplicaActorRecord(_Record, frozen=True, tag=4):
    """Registers and unfences a replica actor process."""

    broker_id: int
    slot: int
    incarnation: str
    host: str
    port: int
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None


class TopicRecord(_Record, frozen=True, tag=5):
    """Creates a topic. In a snapshot, the schema can have several versions."""

    name: str
    topic_id: bytes
    schema: SchemaDefinition


class SchemaRecord(_Record, frozen=True, tag=30):
    """Adds the next version to the schema of a typed topic."""

    topic_id: bytes
    update: SchemaUpdate


class UncleanReplica(_Record, frozen=True):
    """A replica that left the ISR or the ELR because it may have lost unsynced records.

    Attributes:
        last_epoch: The leader epoch of its last batch, or -1 if it is unknown or the log is empty.
        log_end: Its log end offset, or -1 if the replica has not reported it.
    """

    broker_id: int
    last_epoch: int = -1
    log_end: int = -1


class PartitionRecord(_Record, frozen=True, tag=6):
    """The complete state of a partition. See `coordination.partitions` for the rules.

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
            original, target = self.original_replicas, set(self.target)
            assert original and self.replicas == [*original, *self.adding]
            assert target <= replicas and len(target) == len(self.target)
            assert set(self.adding) == target - set(original)


class ConfigRecord(_Record, frozen=True, tag=7):
    """Sets a topic's override of a setting, or removes the override if `value` is `None`."""

    topic_id: bytes
    name: str
    value: str | None


class GroupConfigRecord(_Record, frozen=True, tag=31):
    """Replaces the settings that have been set for a share group. They are text by dotted name.

    Attributes:
        dead_letter_user: The user who last changed the settings for dead letters, or "" for the superuser.
    """

    group_id: str
    overrides: dict[str, str]
    dead_letter_user: str = ""


class UserRecord(_Record, frozen=True, tag=40):
    """Creates a user, or replaces its credentials. A user without any can log in only with a certificate."""

    name: str
    credentials: tuple[ScramCredential, ...]


class RemoveUserRecord(_Record, frozen=True, tag=41):
    """Deletes a user."""

    name: str


class AclRecord(_Record, frozen=True, tag=42):
    """Adds or removes an ACL."""

    acl: Acl
    is_removed: bool = False


class QuotaRecord(_Record, frozen=True, tag=43):
    """Replaces the limits of a user or a client id."""

    entity: QuotaEntity
    limits: dict[QuotaType, float]


class RegistrySchemaRecord(_Record, frozen=True, tag=50):
    """Adds a schema to the schema registry. Its first version is in the same command."""

    schema_id: int
    schema: StoredSchema


class SubjectVersionRecord(_Record, frozen=True, tag=51):
    """Adds a version to a subject of the schema registry, or marks it as deleted."""

    version: SubjectVersion


class RemoveSubjectVersionRecord(_Record, frozen=True, tag=52):
    """Deletes a version permanently, and its schema unless another version has it."""

    subject: str
    version: int


class SubjectSettingsRecord(_Record, frozen=True, tag=53):
    """Replaces the settings of a subject, or the defaults of the schema registry."""

    subject: str
    settings: SubjectSettings


class RegistryIdsRecord(_Record, frozen=True, tag=54):
    """Records that the schema ids below `next_id` may be in use, even if the registry does not have them."""

    next_id: int


class RemoteLogRecord(_Record, frozen=True, tag=32):
    """Gives a topic a directory in the object store, or ends its tiering if `uri` is "".

    Attributes:
        generation: The generation in which this cluster owns the directory. See `remote.manifests`.
    """

    topic_id: bytes
    uri: str
    generation: int

    @property
    def store_uri(self) -> str:
        """The root of the store that has the directory."""
        return split_topic_uri(self.uri)[0]


class RemotePointerRecord(_Record, frozen=True, tag=33):
    """Commits the state of a tiered partition. The last six fields are those of `RemotePointer`."""

    topic_id: bytes
    partition: int
    sequence: int
    start_offset: int
    end_offset: int
    size: int
    last_gap_offset: int
    uploaded_ms: int


class RemoteDeletionRecord(_Record, frozen=True, tag=34):
    """Records that the files in a directory of the object store must be deleted, or that they have been."""

    uri: str
    generation: int
    is_finished: bool = False


class RemoveTopicRecord(_Record, frozen=True, tag=8):
    """Deletes a topic with its partitions and settings."""

    topic_id: bytes


class ProducerIdsRecord(_Record, frozen=True, tag=9):
    """Records that all producer ids below `next_id` have been allocated."""

    next_id: int


class ActorFencingRecord(_Record, frozen=True, tag=10):
    """Fences or unfences a replica actor. The replicas of a fenced actor cannot be elected or join an ISR."""

    broker_id: int
    slot: int
    incarnation: str
    fenced: bool


class CoordinatorRecord(_Record, frozen=True, tag=11):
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


class ControlledShutdownRecord(_Record, frozen=True, tag=12):
    """Puts a broker process into controlled shutdown, or cancels the shutdown if `incarnation` is "".

    The broker's replicas then join no ISR, and are elected only if no other replica can be.
    """

    broker_id: int
    incarnation: str


class ReassignmentThrottleRecord(_Record, frozen=True, tag=13):
    """Limits the rate at which each replica actor sends to replicas that are being added. 0 means no limit."""

    bytes_per_s: int


class GroupActorRecord(_Record, frozen=True, tag=14):
    """Registers a group coordinator process. It is never fenced, because its groups follow the partition leaders."""

    broker_id: int
    incarnation: str
    host: str
    port: int
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None


class BrokerDrainRecord(_Record, frozen=True, tag=15):
    """Takes a broker out of service, or returns it to service if `reason` is None. See `coordination.drains`.

    Attributes:
        move_replicas: Whether its replicas can move already. They wait while a replacement broker is starting.
    """

    broker_id: int
    reason: DrainReason | None
    move_replicas: bool = True


class ClusterSizeRecord(_Record, frozen=True, tag=16):
    """Sets the number of brokers that should be in service."""

    brokers: int


class RetireCoordinatorRecord(_Record, frozen=True, tag=17):
    """Makes a coordinator leave the quorum permanently, as soon as the other coordinators can do without it."""

    coordinator_id: int


class UnregisterCoordinatorRecord(_Record, frozen=True, tag=18):
    """Deletes the registration of a coordinator that has left the quorum. Its id can then be reused."""

    coordinator_id: int


class LoweredMinIsrRecord(_Record, frozen=True, tag=19):
    """Marks a topic's override of `min.insync.replicas` as temporary, until the next `ConfigRecord` for that setting.

    Attributes:
        previous: The override to restore, or `None` if there was none. See `coordination.recovery`.
    """

    topic_id: bytes
    previous: str | None


class ConsoleRecord(_Record, frozen=True, tag=20):
    """Registers the process of the web console. It only publishes the address. The controller never waits for it."""

    broker_id: int
    incarnation: str
    host: str
    port: int
    release: Release = THIS_RELEASE


class SettingsRecord(_Record, frozen=True, tag=21):
    """Replaces all settings of the cluster. See `coordination.settings`.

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

    @property
    def on_every_node(self) -> bool:
        """Whether every node that matches the selector gets a broker, including nodes that join later."""
        return bool(self.node_selector) and not self.has_broker_count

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
    | RegistryIdsRecord
    | RemoteLogRecord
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
    record: Record = _decode(_record_decoder, data, "record")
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
    return _decode(_batch_decoder, payload, "record batch")


def _decode(decoder: msgspec.msgpack.Decoder[Any], data: bytes | memoryview, what: str) -> Any:
    try:
        return decoder.decode(data)
    except msgspec.ValidationError as error:
        raise UnsupportedVersion(
            f"This release of rayqueue does not support a metadata {what} ({error}). Upgrade rayqueue on this node to "
            "the release that wrote it."
        ) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptRecord(f"Failed to decode a metadata {what}: {error}") from error


# --- State ---


class Topic(msgspec.Struct):
    """The state of a topic. The first three attributes are those of `TopicRecord`.

    Attributes:
        overrides: The settings that were set on this topic, as text by dotted name.
        partitions: The partitions, in order.
        factors: The number of partitions with each replication factor. A reassignment can make them differ.
        remote_pointers: The latest record of each tiered partition that has one, by partition number.
    """

    name: str
    topic_id: bytes
    schema: SchemaDefinition
    overrides: dict[str, str]
    partitions: list[PartitionRecord]
    factors: dict[int, int]
    remote_pointers: dict[int, RemotePointerRecord] = {}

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
    merged = {**_BUILT_IN_CONFIGS, MIN_INSYNC_REPLICAS: str(max(1, replicas - 1)), **defaults, **overrides}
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


class ClusterState:
    """The result of replaying the metadata log.

    Attributes:
        feature_level: The level that decides what the processes write. See `protocol.features`.
        settings: The cluster's stored settings.
        config: The parsed form of `settings`. It can include changes that wait for a restart.
        sessions: The number of open sessions of each incarnation that has any. This is the only attribute that is not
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
        users: The credentials of each user.
        authorizer: The ACLs.
        quotas: The limits of each entity that has any.
        revocations: The number of replayed records that can take a permission away. It is not a part of a snapshot.
        quota_changes: The same for the records that change a quota.
        registry: The schema registry.
        remote_logs: The directory of each tiered topic, by topic id.
        remote_deletions: The directories whose files have not been deleted yet, by their location.
        lowered_min_isr: The topics whose `min.insync.replicas` is lowered temporarily, by topic id.
        reassigning: The topic id and number of each partition that is being reassigned.
        leaderless: The partitions that have no leader, or whose leader is unregistered or cannot open its log.
        descriptions: The results of `describe_topic` since the last record, by name. All responses share them.
    """

    def __init__(self) -> None:
        self.settings = SettingsRecord()
        self.config = _DEFAULT_CONFIG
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
        self.users: dict[str, tuple[ScramCredential, ...]] = {}
        self.authorizer = Authorizer()
        self.quotas: dict[QuotaEntity, dict[QuotaType, float]] = {}
        self.revocations = 0
        self.quota_changes = 0
        self.registry = Registry()
        self.remote_logs: dict[bytes, RemoteLogRecord] = {}
        self.remote_deletions: dict[str, RemoteDeletionRecord] = {}
        self.lowered_min_isr: dict[bytes, LoweredMinIsrRecord] = {}
        self.reassigning: set[tuple[bytes, int]] = set()
        self.leaderless: set[tuple[bytes, int]] = set()
        self.reassignment_throttle = 0
        self.partition_count = 0
        self.next_producer_id = 0
        self.descriptions: dict[str, TopicInfo] = {}

    def replay(self, record: Record) -> None:
        """Applies one record.

        Raises:
            CorruptRecord: The record is inconsistent with the earlier ones.
        """
        self.descriptions.clear()
        match record:
            case PartitionRecord():
                self._replay_partition(record)
            case ClusterRecord():
                if self.cluster_id and self.cluster_id != record.cluster_id:
                    raise CorruptRecord(
                        f"The metadata log has two cluster ids, {self.cluster_id} and {record.cluster_id}."
                    )
                self.cluster_id, self.created_ms = record.cluster_id, record.created_ms
                self.feature_level = record.feature_level
            case SettingsRecord():
                self.settings, self.config = record, record.config()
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
            case RegistryIdsRecord():
                self.registry.next_id = max(self.registry.next_id, record.next_id)
            case RemoteLogRecord():
                self._created_topic(record.topic_id).remote_pointers.clear()
                self.remote_logs.pop(record.topic_id, None)
                if record.uri:
                    self.remote_logs[record.topic_id] = record
            case RemotePointerRecord():
                self._created_topic(record.topic_id).remote_pointers[record.partition] = record
            case RemoteDeletionRecord():
                self.remote_deletions.pop(record.uri, None)
                if not record.is_finished:
                    self.remote_deletions[record.uri] = record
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
            for _, partition in self.partitions():
                if partition.leader == record.broker_id:
                    self._update_leaderless(partition)

    def _replay_topic_removal(self, topic_id: bytes) -> None:
        topic = self.topics_by_id.pop(topic_id, None)
        if topic is not None:  # A snapshot has the removal without the creation.
            del self.topics[topic.name]
            self.partition_count -= len(topic.partitions)
            for partition in topic.partitions:
                self.replica_counts.subtract(partition.replicas)
                self.reassigning.discard((topic_id, partition.partition))
                self.leaderless.discard((topic_id, partition.partition))
        self.lowered_min_isr.pop(topic_id, None)
        self.remote_logs.pop(topic_id, None)
        self.deleted[topic_id] = None
        if len(self.deleted) > DELETED_MAX:
            del self.deleted[next(iter(self.deleted))]

    def _replay_partition(self, record: PartitionRecord) -> None:
        topic = self._created_topic(record.topic_id)
        old_factor, old_replicas = None, []
        if record.partition < len(topic.partitions):
            previous = topic.partitions[record.partition]
            old_factor, old_replicas = previous.replication_factor, previous.replicas
            topic.partitions[record.partition] = record
        elif record.partition == len(topic.partitions):
            topic.partitions.append(record)
            self.partition_count += 1
        else:
            raise CorruptRecord(
                f"The metadata log creates partition {record.partition} of topic {topic.name!r}, which has only "
                f"{len(topic.partitions)} partitions."
            )
        if old_replicas != record.replicas:
            self.replica_counts.subtract(old_replicas)
            self.replica_counts.update(record.replicas)
        if old_factor != record.replication_factor:
            counts = Counter(topic.factors)
            counts[record.replication_factor] += 1
            if old_factor is not None:
                counts[old_factor] -= 1
            topic.factors = {factor: count for factor, count in sorted(counts.items()) if count}
        _set_member(self.reassigning, (record.topic_id, record.partition), bool(record.target))
        self._update_leaderless(record)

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
        for topic in self.topics.values():
            records.append(TopicRecord(topic.name, topic.topic_id, topic.schema))
            records += [ConfigRecord(topic.topic_id, name, value) for name, value in topic.overrides.items()]
            records += topic.partitions
            if topic.topic_id in self.remote_logs:
                records += [self.remote_logs[topic.topic_id], *topic.remote_pointers.values()]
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
        if self.registry.next_id > 1:
            records.append(RegistryIdsRecord(self.registry.next_id))
        records += self.lowered_min_isr.values()
        if self.size:
            records.append(ClusterSizeRecord(self.size))
        if self.next_producer_id:
            records.append(ProducerIdsRecord(self.next_producer_id))
        if self.reassignment_throttle:
            records.append(ReassignmentThrottleRecord(self.reassignment_throttle))
        return records

    # --- Queries ---

    @property
    def topic_defaults(self) -> dict[str, str]:
        """The topic settings that have been set for the whole cluster, as text by dotted name."""
        return self.config.topic_defaults

    def configs(self, topic: Topic) -> dict[str, str]:
        """Returns all effective settings of a topic, as text by dotted name."""
        return effective_configs(topic.overrides, self.topic_defaults, topic.smallest_factor)

    def topic_config(self, topic: Topic) -> TopicConfig:
        """Returns the parsed effective settings of a topic."""
        return _parse_topic_config(tuple(self.configs(topic).items()))

    def group_config(self, group_id: str) -> GroupConfig:
        """Returns the parsed effective settings of a share group."""
        return _parse_group_config(tuple(self.group_overrides.get(group_id, {}).items()))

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

    def is_queue(self, name: str) -> bool:
        """Returns whether a topic with this name exists and is a queue. Its share group has the same name."""
        return name in self.topics and self.topics[name].overrides.get("queue.enable") == "true"

    def min_insync_replicas(self, topic_id: bytes) -> int:
        """Returns the effective `min.insync.replicas` of a topic."""
        return int(self.configs(self.topics_by_id[topic_id])[MIN_INSYNC_REPLICAS])

    def partition(self, topic_id: bytes, number: int) -> PartitionRecord:
        """Returns a partition.

        Raises:
            UnknownTopicOrPartition: The partition does not exist.
        """
        topic = self.topics_by_id.get(topic_id)
        if topic is None or not 0 <= number < len(topic.partitions):
            raise UnknownTopicOrPartition(f"Partition {number} of topic id {topic_id.hex()} does not exist.")
        return topic.partitions[number]

    def partitions(self) -> Iterator[tuple[Topic, PartitionRecord]]:
        """Yields all partitions with their topics."""
        for topic in self.topics.values():
            for partition in topic.partitions:
                yield topic, partition

    def partitions_on(self, broker_id: int, slot: int) -> list[tuple[Topic, PartitionRecord]]:
        """Returns the partitions that have a replica in a replica actor."""
        return [(topic, p) for topic, p in self.partitions() if self.slot_of(p, broker_id) == slot]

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
        assert reassigning == self.reassigning
        assert self.partition_count == sum(len(topic.partitions) for topic in self.topics.values())


def _set_member(members: set[Any], item: Any, is_member: bool) -> None:
    if is_member:
        members.add(item)
    else:
        members.discard(item)


class _ImageSnapshot(_Record, frozen=True, tag=SNAPSHOT_VERSION):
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

    def __init__(self) -> None:
        self.state = ClusterState()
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
        return [_encode(record) for record in self.state.snapshot_records()]

    def dump(self, records: list[bytes] | None = None) -> bytes:
        """Encodes the image as a snapshot. Pass the result of `records` to avoid computing it twice."""
        superseded = [(*key, list(incarnations)) for key, incarnations in self._superseded.items()]
        registered = [(*key, index) for key, index in self.registered.items()]
        return _encode(_ImageSnapshot(self.end, self.records() if records is None else records, superseded, registered))

    @classmethod
    def load(cls, data: bytes) -> MetadataImage:
        """Decodes a snapshot. Empty `data` gives an empty image. Raises the same errors as `decode_record`."""
        image = cls()
        if not data:
            return image
        snapshot: _ImageSnapshot = _decode(_snapshot_decoder, data, "snapshot")
        image.state.replay_all(map(decode_record, snapshot.records))
        image.end = snapshot.end
        image.registered = {(number, slot): index for number, slot, index in snapshot.registered}
        for number, slot, incarnations in snapshot.superseded:
            image._superseded[number, slot] = deque(incarnations, maxlen=_SUPERSEDED_MAX)
        return image


@dataclass(frozen=True)
class ControllerResult:
    """The result of a request handler. A handler changes nothing itself.

    Attributes:
        records: The records to append atomically.
        response: The response to send when they are committed. The controller sets `ChangeResponse.index`.
        awaited_actors: Returns the replica actors that must apply the records before the response is sent. It is
            called again after each event, because leaders can change in the meantime.
        await_disconnected: Whether to wait also for actors that have no session.
        timeout_ms: The maximum time to wait.
        on_timeout: Builds the response if some actors have not applied the records in time, from the original response
            and those actors. Without it, the request fails with `RequestTimeout`.
    """

    records: list[Record]
    response: Any
    awaited_actors: Callable[[], frozenset[ActorKey]] = frozenset
    await_disconnected: bool = False
    timeout_ms: int = 30_000
    on_timeout: Callable[[Any, frozenset[ActorKey]], Any] | None = None


# --- Metadata responses ---


def describe_cluster(
    state: ClusterState, request: MetadataRequest, index: int, coordinator: tuple[str, int], coordinator_epoch: int
) -> MetadataResponse:
    """Builds the response to a metadata request. Topics that do not exist are omitted.

    Args:
        state: The cluster state.
        request: The request.
        index: The number of records that `state` has replayed.
        coordinator: The host and port of the active coordinator.
        coordinator_epoch: Its epoch.
    """
    names = sorted(state.topics) if request.topics is None else dict.fromkeys(request.topics)
    brokers = [_describe_broker(state, broker) for broker in state.brokers_in_use()]
    topics = []
    for name in filter(state.topics.__contains__, names):
        if name not in state.descriptions:
            state.descriptions[name] = describe_topic(state, state.topics[name])
        topics.append(state.descriptions[name])
    return MetadataResponse(state.cluster_id, index, brokers, *coordinator, coordinator_epoch, topics)


def _describe_broker(state: ClusterState, broker: BrokerRecord) -> BrokerInfo:
    return BrokerInfo(
        broker_id=broker.broker_id,
        host=broker.host,
        port=broker.port,
        node_id=broker.node_id,
        incarnation=broker.incarnation,
        alive=broker.broker_id not in state.fenced_brokers,
        zone=broker.zone,
        drain=state.drain_reason(broker.broker_id),
    )


def describe_topic(state: ClusterState, topic: Topic) -> TopicInfo:
    """Describes a topic with its effective settings and its partitions."""
    partitions = [_describe_partition(state, partition) for partition in topic.partitions]
    remote, catalog = state.remote_logs.get(topic.topic_id), None
    if remote is not None:
        for partition in partitions:
            partition.remote = topic.remote_pointer(partition.partition)
        if topic.overrides.get(ICEBERG_ENABLE) == "true":
            catalog = catalog_location(state.config, remote.store_uri)
    return TopicInfo(
        topic.name,
        topic.topic_id,
        topic.schema,
        state.configs(topic),
        partitions,
        sorted(topic.overrides),
        "" if remote is None else remote.uri,
        "" if catalog is None else catalog.uri,
        "" if catalog is None else ".".join(catalog.identifier(topic.name)),
    )


def _describe_partition(state: ClusterState, partition: PartitionRecord) -> PartitionInfo:
    leader = state.leader_actor(partition)
    followers = [
        Endpoint(broker_id, actor.host, actor.port, actor.incarnation)
        for broker_id in partition.isr
        if broker_id != partition.leader
        and state.is_online(partition, broker_id)
        and (actor := state.actor_of(partition, broker_id))
    ]
    return PartitionInfo(
        partition=partition.partition,
        leader=partition.leader if leader else NO_LEADER,
        leader_epoch=partition.leader_epoch,
        replicas=partition.replicas,
        isr=partition.isr,
        host=leader.host if leader else "",
        port=leader.port if leader else 0,
        incarnation=leader.incarnation if leader else "",
        followers=followers,
        elr=partition.elr,
        adding=partition.adding,
        removing=partition.removing,
        unclean_epoch=partition.unclean_epoch,
        suspect=partition.suspect,
        leader_online=state.is_online(partition, partition.leader),
    )
