"""The RPCs of coordinators, and the metadata RPCs of brokers.

An `error` field has the numeric code of a class in `rayqueue.errors`, or 0 for success.
"""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.format.schema.schema_changes import FieldChanges, SchemaDefinition
from rayqueue.common.protocol.api import (
    MAX_CHANGED_PARTITIONS,
    MAX_SHORT_LIST,
    Api,
    Empty,
    LongList,
    Name,
    ShortList,
    TopicId,
)
from rayqueue.common.protocol.features import FIRST_LEVEL, THIS_RELEASE, Release
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage

_AT_MOST_100 = msgspec.Meta(max_length=100)  # The settings of a topic, or the replicas of a partition.

# --- Metadata ---


class DrainReason(enum.Enum):
    """The reason why a broker is out of service. See `controller.drains`."""

    REMOVAL = "removing"
    NODE_DRAIN = "draining"
    NODE_LOSS = "lost"


class BrokerInfo(ApiMessage):
    """A registered broker. `alive` is false while it is fenced, and `drain` is None while it is in service."""

    broker_id: int
    host: str
    port: int
    node_id: str
    incarnation: str
    alive: bool
    zone: str = ""
    drain: DrainReason | None = None


class Endpoint(FrozenApiMessage, frozen=True, cache_hash=True):
    """The address of a replica actor, and the incarnation that must be listening there."""

    broker_id: int
    host: str
    port: int
    incarnation: str


class RemotePointer(FrozenApiMessage, frozen=True):
    """The committed state of a tiered partition in the object store.

    Attributes:
        sequence: The number of its manifest, or 0 before the first one.
        start_offset: The records below this offset are deleted.
        end_offset: All records below this offset are in the store, unless they are deleted.
        size: The size of the files, in bytes.
        last_gap_offset: No offset without a record is above this one. It is -1 if there is no such offset.
        uploaded_ms: The time of the last upload in milliseconds since the epoch, or -1.
    """

    sequence: int = 0
    start_offset: int = 0
    end_offset: int = 0
    size: int = 0
    last_gap_offset: int = -1
    uploaded_ms: int = -1


class PartitionInfo(ApiMessage):
    """The metadata of a partition. All lists of integers contain broker ids.

    Attributes:
        leader: The broker id of the leader, or -1.
        host: The host of the leader's replica actor, or "". `port` and `incarnation` describe the same actor.
        followers: The online in-sync followers. A consumer on the same host can read from them.
        elr: The eligible leader replicas.
        adding: The replicas that a reassignment is adding.
        removing: The replicas that a reassignment will remove.
        unclean_epoch: The last leader epoch that began with an unclean election, or -1.
        suspect: The replicas that reported corrupt or missing data and have not recovered yet.
        leader_online: Whether the leader is unfenced and can open its log. The last in-sync replica remains the leader
            while it is down, and this field is then false.
        remote: The state in the object store, or None if the topic is not tiered.
        damaged: The replicas that have a corrupt batch and wait for their repair. They can be in sync.
    """

    partition: int
    leader: int
    leader_epoch: int
    replicas: list[int]
    isr: list[int]
    host: str
    port: int
    incarnation: str
    followers: list[Endpoint] = []
    elr: list[int] = []
    adding: list[int] = []
    removing: list[int] = []
    unclean_epoch: int = -1
    suspect: list[int] = []
    leader_online: bool = True
    remote: RemotePointer | None = None
    damaged: list[int] = []

    @property
    def leader_endpoint(self) -> Endpoint | None:
        """The leader's replica actor, or `None` if there is no leader or its address is unknown."""
        return Endpoint(self.leader, self.host, self.port, self.incarnation) if self.leader >= 0 and self.host else None

    @property
    def under_replicated(self) -> bool:
        """Whether a replica is out of sync. Replicas that are being added do not count."""
        return not set(self.replicas) - set(self.adding) <= set(self.isr)


class TopicInfo(ApiMessage):
    """The metadata of a topic.

    Attributes:
        schema: All versions of the topic's schema.
        configs: The effective value of every setting, by dotted name.
        overrides: The names of the settings that were set on this topic.
        remote_uri: The topic's directory in the object store, or "" if it is not tiered.
        iceberg_catalog: The URI of the catalog with the topic's Iceberg table, or "" if it has no table.
        iceberg_table: The namespace and the name of that table, joined by a dot.
        is_read_only: Whether the topic shows the files of another cluster.
        is_restored: Whether the topic has come from the files of another cluster, without its groups.
        max_request_bytes: The cluster's `socket.request.max.bytes`.
    """

    name: str
    topic_id: bytes
    schema: SchemaDefinition
    configs: dict[str, str]
    partitions: list[PartitionInfo]
    overrides: list[str] = []
    remote_uri: str = ""
    iceberg_catalog: str = ""
    iceberg_table: str = ""
    is_read_only: bool = False
    is_restored: bool = False
    max_request_bytes: int = BrokerConfig.socket_request_max_bytes

    @property
    def is_queue(self) -> bool:
        """Whether the topic is a queue."""
        return self.configs.get("queue.enable") == "true"

    @property
    def queue_format(self) -> str:
        """The value of `queue.format`, or "" if it has not been set."""
        return self.configs["queue.format"] if "queue.format" in self.overrides else ""

    @property
    def typed(self) -> bool:
        """Whether the topic has a user-defined schema."""
        return self.schema.typed

    @property
    def key_column(self) -> str:
        """The key column of a typed topic, or ""."""
        return self.schema.key_column


class TopicFilter(ApiMessage):
    """Selects the topics that have one of the names or one of the ids."""

    names: LongList[Name]
    topic_ids: LongList[TopicId]


class MetadataRequest(ApiMessage):
    """Requests the brokers and some or all topics.

    Attributes:
        topics: The topic names, or `None` for all topics.
        min_index: The server waits briefly until it has replayed this many metadata records.
        auto_create: Whether to create missing topics, if `auto.create.topics.enable` is set.
        only: Narrows a request for all topics. Unlike with `topics`, a missing or a forbidden topic does not count as a
            rejected request.
    """

    topics: LongList[Name] | None
    min_index: int = -1
    auto_create: bool = False
    only: TopicFilter | None = None


class MetadataResponse(ApiMessage):
    """The metadata after `index` records. Topics that do not exist are omitted.

    Attributes:
        forbidden: The requested names that the user may not describe, whether or not those topics exist.
        feature_level: The level of the cluster.
        rollback_epoch: It rises with each restore from a backup that may lack acknowledged writes.
    """

    cluster_id: str
    index: int
    brokers: list[BrokerInfo]
    coordinator_host: str
    coordinator_port: int
    coordinator_epoch: int
    topics: list[TopicInfo]
    forbidden: list[str] = []
    feature_level: int = FIRST_LEVEL
    rollback_epoch: int = -1


class ChangeResponse(ApiMessage):
    """The base of responses to changes. Metadata with at least this `index` includes the change."""

    index: int


# --- Topics ---


class ReplicaAssignment(ApiMessage):
    """The brokers that the caller chose for a new partition, with the preferred leader first, and its slot on them."""

    replicas: Annotated[list[int], _AT_MOST_100]
    slot: int = 0


class TopicSpec(ApiMessage):
    """A topic to create.

    Attributes:
        partitions: The number of partitions, or -1 for the default.
        replication_factor: The number of replicas, or -1 for the default.
        schema: The user's Arrow schema in IPC format, or b"" for an untyped topic.
        topic_id: 16 random bytes, which make a retry idempotent. If it is empty, the controller chooses the id.
        assignments: The replicas of each partition, instead of `partitions` and `replication_factor`.
    """

    name: Name
    partitions: int
    replication_factor: int
    configs: Annotated[dict[Name, Name], _AT_MOST_100]
    schema: bytes
    key_column: Name
    topic_id: TopicId = b""
    assignments: LongList[ReplicaAssignment] = []


class CreateTopicsRequest(ApiMessage):
    """Creates topics. Each succeeds or fails independently. With `validate_only`, nothing changes."""

    topics: ShortList[TopicSpec]
    timeout_ms: int = 30_000
    validate_only: bool = False


class NamedError(ApiMessage):
    """The result for one topic or partition."""

    name: str
    error: int = 0
    message: str = ""


class TopicsResponse(ChangeResponse):
    """One result for each topic of the request. `RequestTimeout` means that the change is committed but incomplete."""

    results: list[NamedError]


class CreateInternalTopic(ApiMessage):
    """Creates the topic of a coordinator from the cluster's settings. It succeeds if the topic already exists."""

    name: Name
    timeout_ms: int = 30_000


class DeleteTopicsRequest(ApiMessage):
    """Deletes topics. Each succeeds or fails independently.

    Attributes:
        topic_ids: The ids that some of the topics must have, by name. A topic with another id counts as unknown.
    """

    names: ShortList[Name]
    timeout_ms: int = 30_000
    topic_ids: Annotated[dict[Name, TopicId], msgspec.Meta(max_length=MAX_SHORT_LIST)] = {}


class CreatePartitionsRequest(ApiMessage):
    """Increases the total number of partitions of a topic to `partitions`.

    Attributes:
        assignments: The replicas of each new partition, or `None` to let the controller choose them.
        force: Whether a compacted topic may grow. The coordinator sets it for a topic that has no records.
    """

    name: Name
    partitions: int
    timeout_ms: int = 30_000
    validate_only: bool = False
    assignments: LongList[ReplicaAssignment] | None = None
    force: bool = False


class AlterConfigRequest(ApiMessage):
    """Changes settings of a topic. A value of `None` removes the override."""

    name: Name
    configs: Annotated[dict[Name, Name | None], _AT_MOST_100]
    timeout_ms: int = 30_000
    validate_only: bool = False


class DescribeGroupConfigRequest(ApiMessage):
    """Reads the settings of a share group, which need not exist."""

    group_id: Name


class AlterGroupConfigRequest(ApiMessage):
    """Changes settings of a share group, which need not exist. A value of `None` removes the override.

    Attributes:
        user: The user who makes the change, or "" for the superuser. The server sets it.
    """

    group_id: Name
    configs: Annotated[dict[Name, Name | None], _AT_MOST_100]
    validate_only: bool = False
    user: Name = ""


class GroupConfigResponse(ChangeResponse):
    """The settings of a group by dotted name, in the order of their precedence.

    Attributes:
        overrides: The settings that have been set for the group.
        defaults: The cluster's defaults that apply to it.
        built_ins: Its built-in values that differ from the declared ones.
    """

    overrides: dict[str, str]
    defaults: dict[str, str] = {}
    built_ins: dict[str, str] = {}


MAX_QUEUE_ITEM_BYTES = 64 << 20


class OpenQueueRequest(ApiMessage):
    """Creates a queue unless it exists, and applies the given settings to its topic and its share group.

    A queue's item can contain this struct by position, in the pickle of a handle. A new field must be the last one.

    Attributes:
        user: See `AlterGroupConfigRequest`.
        initial_format: The `queue.format` for a new queue, or "". It has no effect on an existing queue.
    """

    name: Name
    topic_configs: Annotated[dict[Name, Name], _AT_MOST_100] = {}
    group_configs: Annotated[dict[Name, Name], _AT_MOST_100] = {}
    timeout_ms: int = 30_000
    user: Name = ""
    initial_format: Name = ""


class AlterSchemaRequest(ApiMessage):
    """Adds a version to the schema of a typed topic. A retry of a request that has succeeded changes nothing.

    Attributes:
        base_version: The version to which the changes apply. If the topic has moved on, the result is
            `UnknownSchemaVersion`, and the client computes its changes again.
        timestamp_ms: The client's clock, in milliseconds since the epoch. It also identifies a retry.
    """

    name: Name
    topic_id: TopicId
    base_version: int
    changes: FieldChanges
    timestamp_ms: Annotated[int, msgspec.Meta(ge=0, le=9_000_000_000_000)]
    timeout_ms: int = 30_000
    validate_only: bool = False


# --- The cluster's settings ---


class TokenSource(enum.Enum):
    """Where the client token of a cluster comes from. The token itself is never in the metadata."""

    # The cluster's own Unix user needs none on a loopback connection. For other peers, this works like GENERATED.
    NONE = "none"
    # The cluster has generated the token, and keeps it in the data directory.
    GENERATED = "generated"
    # The user passes the token to every start.
    SUPPLIED = "supplied"


class DescribeClusterConfigRequest(ApiMessage):
    """Requests the cluster's settings from the active coordinator."""


class AlterClusterConfigRequest(ApiMessage):
    """Changes broker settings and topic defaults. A value of `None` restores the built-in default."""

    configs: Annotated[dict[Name, Name | None], msgspec.Meta(max_length=MAX_SHORT_LIST)]
    timeout_ms: int = 30_000
    validate_only: bool = False


class ClusterConfigResponse(ChangeResponse):
    """The settings that have been set, as text by dotted name. After a change, they include that change."""

    values: dict[str, str]
    token: TokenSource


# --- Partitions ---


class AlterPartition(ApiMessage):
    """A proposed ISR, as the broker id and the incarnation of each member, including the leader."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    partition_epoch: int
    isr: list[tuple[int, str]]


class AlterPartitionsRequest(ApiMessage):
    """Proposes ISR changes for partitions that the sending replica actor leads."""

    broker_id: int
    slot: int
    incarnation: str
    partitions: list[AlterPartition]


class AlterPartitionsResponse(ChangeResponse):
    """One error code for each proposal. The leader learns the new ISR from the metadata log."""

    errors: list[int]


class ResignReason(enum.IntEnum):
    """The reason why a replica resigns."""

    # The disk is full, or a disk operation has exceeded its deadline. The replica leaves the ISR if another member is
    # connected.
    CANNOT_WRITE = 0
    # The log cannot be opened, but it is not corrupt. The replica is treated as fenced until it sends `ReportLogEnds`
    # or restarts.
    OFFLINE = 1
    # The log has corrupt or missing data. See `controller.partitions.mark_suspect`.
    SUSPECT = 2
    # The sender is a follower that has committed records which the leader lacks. The leader must resign instead of the
    # sender. See `controller.partitions.replace_suspect_leader`.
    SUSPECT_LEADER = 3
    # The log has a corrupt batch, but can still be written. See `controller.partitions.release_damaged`.
    DAMAGED = 4
    # The sender withdraws `DAMAGED`, because its log no longer has the corrupt batch.
    REPAIRED = 5


class Resignation(ApiMessage):
    """Asks the controller to remove a replica from the ISR, and to elect another leader if necessary.

    Attributes:
        leader_epoch: The controller ignores the resignation if the leader epoch has changed.
        partition_epoch: The same for the partition epoch, unless it is -1. This keeps a delayed retry from removing a
            replica that has rejoined the ISR.
        damaged_offset: For `DAMAGED`, an offset in the corrupt batch.
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    reason: ResignReason
    partition_epoch: int = -1
    damaged_offset: int | None = None


class ResignRequest(ApiMessage):
    """The resignations of one replica actor."""

    broker_id: int
    slot: int
    incarnation: str
    partitions: list[Resignation]


class LogEnd(ApiMessage):
    """The end of a replica's log.

    Attributes:
        leader_epoch: The partition's leader epoch. The controller ignores the report if it has changed.
        last_epoch: The leader epoch of the last batch, or -1 if the log is empty.
        log_end: The log end offset.
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    last_epoch: int
    log_end: int


class ReportLogEnds(ApiMessage):
    """Reports logs that are open and healthy.

    A replica sends it if the controller is comparing the logs of unclean replicas, if it is listed as offline, or if it
    is listed as suspect and is in the ISR.
    """

    broker_id: int
    slot: int
    incarnation: str
    logs: list[LogEnd]


class ElectLeadersRequest(ApiMessage):
    """Elects the preferred leaders.

    Attributes:
        keys: The topic id and number of each partition, or `None` for all partitions.
        unclean: Whether to run unclean elections instead, for partitions without an online leader (KIP-460).
    """

    keys: LongList[tuple[TopicId, int]] | None
    unclean: bool = False


class ElectLeadersResponse(ChangeResponse):
    """The number of partitions whose leader changed, and one error code for each requested partition."""

    moved: int
    errors: list[int]


class Reassignment(ApiMessage):
    """The target replicas of a partition with the preferred leader first, or `None` to cancel its reassignment."""

    topic_id: TopicId
    partition: int
    replicas: Annotated[list[int], _AT_MOST_100] | None


class ReassignPartitionsRequest(ApiMessage):
    """Starts, replaces or cancels reassignments.

    Attributes:
        throttle: The bytes per second that each replica actor sends to replicas that are being added. It applies to
            all reassignments, and ends with the last of them. 0 removes the limit, and -1 keeps the current one.
    """

    changes: Annotated[list[Reassignment], msgspec.Meta(max_length=MAX_CHANGED_PARTITIONS)]
    throttle: int = -1


class ReassignPartitionsResponse(ChangeResponse):
    """One result for each change, in order. The names have the form `topic-partition`."""

    results: list[NamedError]


# --- Processes ---
#
# Every registration names the release of the process. See `controller.features`. `host` and `port` are the
# address of its internal listener, and `external` is the advertised address of its external listener, if it has one.


class RegisterCoordinator(ApiMessage):
    """Registers a coordinator process. See `CoordinatorRecord`."""

    coordinator_id: int
    directory_id: str
    incarnation: str
    host: str
    port: int
    node_id: str
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None


class RegisterBroker(ApiMessage):
    """Registers a broker process. See `BrokerRecord`."""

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


class RegisterReplicaActor(ApiMessage):
    """Registers a replica actor process. It must not act as a leader before it has replayed its registration.

    Attributes:
        pool_size: The number of replica actors of its broker, which determines the partitions that it hosts.
        unclean: Whether unsynced writes of the previous process may be lost.
        previous_incarnation: The last incarnation that registered from this directory and slot, or "". If the
            controller has another one, the directory may be an older copy, and the restart counts as unclean.
        logs: The topic id and number of each log that the broker's directory has, or None if the sender does not list
            them. Every other partition counts as lost, unless it is in `unmarked_logs`.
        unmarked_logs: The same for the logs that have segments but lack their markers. They may lack other files too.
    """

    broker_id: int
    slot: int
    incarnation: str
    host: str
    port: int
    pool_size: int
    unclean: bool = False
    previous_incarnation: str = ""
    logs: list[tuple[bytes, int]] | None = None
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None
    unmarked_logs: list[tuple[bytes, int]] = []


class RegisterGroupActor(ApiMessage):
    """Registers the group coordinator process of a broker."""

    broker_id: int
    incarnation: str
    host: str
    port: int
    release: Release = THIS_RELEASE
    external: tuple[str, int] | None = None


class RegisterConsole(ApiMessage):
    """Registers the process of the web console, which runs on the node of a broker."""

    broker_id: int
    incarnation: str
    host: str
    port: int
    release: Release = THIS_RELEASE


class Registered(ChangeResponse):
    """The response to every registration."""


class ControlledShutdownRequest(ApiMessage):
    """Moves the leaders off a broker that is about to stop. The response waits until the new leaders are serving."""

    broker_id: int
    incarnation: str
    timeout_ms: int = 10_000


class ControlledShutdownResponse(ChangeResponse):
    """`remaining` is the number of partitions that the broker can hand over only after another replica catches up."""

    remaining: int


class AllocateProducerIds(ApiMessage):
    """Requests a block of producer ids for a broker."""

    broker_id: int


class ProducerIdBlock(ApiMessage):
    """`count` consecutive producer ids, starting at `first`."""

    first: int
    count: int


class InitProducerIdResponse(ApiMessage):
    """The identity of a new idempotent producer."""

    producer_id: int
    producer_epoch: int


METADATA = Api(10_200, "Metadata", MetadataRequest, MetadataResponse)
INIT_PRODUCER_ID = Api(10_201, "InitProducerId", Empty, InitProducerIdResponse)
CREATE_TOPICS = Api(10_202, "CreateTopics", CreateTopicsRequest, TopicsResponse, max_bytes=2 << 20)
DELETE_TOPICS = Api(10_203, "DeleteTopics", DeleteTopicsRequest, TopicsResponse)
CREATE_PARTITIONS = Api(10_204, "CreatePartitions", CreatePartitionsRequest, TopicsResponse)
ALTER_CONFIG = Api(10_205, "AlterConfig", AlterConfigRequest, TopicsResponse)
ELECT_LEADERS = Api(10_206, "ElectLeaders", ElectLeadersRequest, ElectLeadersResponse)
REASSIGN_PARTITIONS = Api(10_207, "ReassignPartitions", ReassignPartitionsRequest, ReassignPartitionsResponse)
CREATE_INTERNAL_TOPIC = Api(10_208, "CreateInternalTopic", CreateInternalTopic, TopicsResponse, members_only=True)
ALTER_PARTITIONS = Api(10_209, "AlterPartitions", AlterPartitionsRequest, AlterPartitionsResponse, members_only=True)
RESIGN = Api(10_210, "Resign", ResignRequest, Empty, members_only=True)
REPORT_LOG_ENDS = Api(10_211, "ReportLogEnds", ReportLogEnds, Empty, members_only=True)
CONTROLLED_SHUTDOWN = Api(
    10_212, "ControlledShutdown", ControlledShutdownRequest, ControlledShutdownResponse, members_only=True
)
REGISTER_COORDINATOR = Api(10_213, "RegisterCoordinator", RegisterCoordinator, Registered, members_only=True)
REGISTER_BROKER = Api(10_214, "RegisterBroker", RegisterBroker, Registered, members_only=True)
REGISTER_REPLICA_ACTOR = Api(10_215, "RegisterReplicaActor", RegisterReplicaActor, Registered, members_only=True)
REGISTER_GROUP_ACTOR = Api(10_216, "RegisterGroupActor", RegisterGroupActor, Registered, members_only=True)
ALLOCATE_PRODUCER_IDS = Api(10_217, "AllocateProducerIds", AllocateProducerIds, ProducerIdBlock, members_only=True)
REGISTER_CONSOLE = Api(10_218, "RegisterConsole", RegisterConsole, Registered, members_only=True)
DESCRIBE_CLUSTER_CONFIG = Api(10_230, "DescribeClusterConfig", DescribeClusterConfigRequest, ClusterConfigResponse)
ALTER_SCHEMA = Api(10_240, "AlterSchema", AlterSchemaRequest, TopicsResponse, max_bytes=1 << 20)
DESCRIBE_GROUP_CONFIG = Api(10_241, "DescribeGroupConfig", DescribeGroupConfigRequest, GroupConfigResponse)
ALTER_GROUP_CONFIG = Api(10_242, "AlterGroupConfig", AlterGroupConfigRequest, GroupConfigResponse)
OPEN_QUEUE = Api(10_243, "OpenQueue", OpenQueueRequest, TopicsResponse)
ALTER_CLUSTER_CONFIG = Api(10_231, "AlterClusterConfig", AlterClusterConfigRequest, ClusterConfigResponse)


# --- Heartbeats and Raft ---

NOT_ACTIVE = -1
NO_FETCH = -1


class HeartbeatRequest(ApiMessage, gc=False):
    """Shows a coordinator that a process is alive, and fetches the metadata log. See `coordinator_client`.

    Attributes:
        incarnation: The sending process.
        coordinator_epoch: The highest epoch that the process has seen, or -1.
        fetch_index: The next index that the process needs, or `NO_FETCH` before its registration. Only a process that
            fetches has a session.
        applied_index: The process has acted on all records below this index.
        omits_credentials: Whether the process must not receive the credentials of the users. The console sets it.
    """

    incarnation: str
    coordinator_epoch: int
    fetch_index: int
    applied_index: int
    omits_credentials: bool = False


class HeartbeatResponse(ApiMessage):
    """The coordinator's role, and the next committed commands if there are any.

    Attributes:
        coordinator_epoch: The epoch in which the coordinator is active, or `NOT_ACTIVE`.
        start_index: The requested index, or 0 if the records replace the process's state.
        end_index: The index to fetch next.
        records: The encoded metadata records.
    """

    coordinator_epoch: int
    start_index: int = 0
    end_index: int = 0
    records: list[bytes] = []


class RaftRequest(ApiMessage, gc=False):
    """A one-way message between coordinators, as `raft.messages` encodes it."""

    message: bytes


HEARTBEAT = Api(10_250, "Heartbeat", HeartbeatRequest, HeartbeatResponse, members_only=True)
RAFT = Api(10_400, "Raft", RaftRequest, Empty, members_only=True)
