"""The RPCs of coordinators, and the metadata RPCs of brokers."""

from __future__ import annotations

import msgspec

from rayqueue.protocol.api import Api, Empty


class BrokerInfo(msgspec.Struct, array_like=True):
    broker_id: int
    host: str
    port: int
    node_id: str
    incarnation: str
    alive: bool


class Endpoint(msgspec.Struct, array_like=True, frozen=True, cache_hash=True):
    """A process of a replica actor: where it listens, and who it must be."""

    broker_id: int
    host: str
    port: int
    incarnation: str


class PartitionInfo(msgspec.Struct, array_like=True):
    """Attributes:
    leader: broker id or -1; host, port, incarnation: the leader's replica actor.
    followers: those of the other replicas in sync, which consumers on their host may read from.
    elr: eligible to lead, though not in sync.
    adding, removing: of the replicas, those that a reassignment adds and will remove.
    unclean_epoch: the last leader epoch that began with an unclean election, or -1.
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

    @property
    def leader_endpoint(self) -> Endpoint | None:
        """The replica actor that leads it; None: there is none, or nobody knows where."""
        return Endpoint(self.leader, self.host, self.port, self.incarnation) if self.leader >= 0 and self.host else None

    @property
    def under_replicated(self) -> bool:
        """Whether a replica is not in sync, but for those that are just being added."""
        return not set(self.replicas) - set(self.adding) <= set(self.isr)


class TopicInfo(msgspec.Struct, array_like=True):
    """Attributes: schema: IPC-serialised Arrow schema as it stands on disk; key_column: of a typed topic, or ""."""

    name: str
    topic_id: bytes
    schema: bytes
    typed: bool
    key_column: str
    configs: dict[str, str]  # effective values, Kafka's names
    partitions: list[PartitionInfo]
    overrides: list[str] = []  # names of the configs that were set on the topic itself


class MetadataRequest(msgspec.Struct, array_like=True):
    """Attributes:
    topics: names, or None for all.
    min_index: wait (shortly) until the broker's image is this new.
    auto_create: create what is missing, where `auto.create.topics.enable` is on.
    """

    topics: list[str] | None
    min_index: int = -1
    auto_create: bool = False


class MetadataResponse(msgspec.Struct, array_like=True):
    """Topics that do not exist are left out."""

    cluster_id: str
    index: int  # of the metadata log
    brokers: list[BrokerInfo]
    coordinator_host: str
    coordinator_port: int
    coordinator_epoch: int
    topics: list[TopicInfo]


class ChangeResponse(msgspec.Struct, array_like=True):
    """How answers to commands begin. index: of the metadata log, from which on the change is seen."""

    index: int


class TopicSpec(msgspec.Struct, array_like=True):
    """A topic to create.

    Attributes:
        replication_factor: -1: the default. schema: IPC-serialised user schema, b"" for Kafka's record.
        topic_id: 16 random bytes, by which a request is known when it comes again; b"": the coordinator draws them.
    """

    name: str
    partitions: int
    replication_factor: int
    configs: dict[str, str]
    schema: bytes
    key_column: str
    topic_id: bytes = b""


class CreateTopicsRequest(msgspec.Struct, array_like=True):
    topics: list[TopicSpec]
    timeout_ms: int = 30_000


class NamedError(msgspec.Struct, array_like=True):
    """The outcome for one topic; error == "" is success."""

    name: str
    error: str = ""
    message: str = ""


class TopicsResponse(ChangeResponse):
    """An outcome for each topic of the request."""

    results: list[NamedError]


class CreateGroupsTopic(msgspec.Struct, array_like=True):
    """Creates the topic of groups, as the cluster's settings say; answered by TopicsResponse: TopicAlreadyExists is
    none of the outcomes."""

    timeout_ms: int = 30_000


class DeleteTopicsRequest(msgspec.Struct, array_like=True):
    names: list[str]
    timeout_ms: int = 30_000


class CreatePartitionsRequest(msgspec.Struct, array_like=True):
    name: str
    partitions: int  # the new total
    timeout_ms: int = 30_000


class AlterConfigRequest(msgspec.Struct, array_like=True):
    """Attributes: configs: new values; None takes an override away."""

    name: str
    configs: dict[str, str | None]
    timeout_ms: int = 30_000


class AlterPartition(msgspec.Struct, array_like=True):
    """A leader's wish for one partition. isr: (broker id, incarnation) of each member, itself included."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    partition_epoch: int
    isr: list[tuple[int, str]]


class AlterPartitionsRequest(msgspec.Struct, array_like=True):
    """From the process of a replica actor that leads all of them."""

    broker_id: int
    slot: int
    incarnation: str
    partitions: list[AlterPartition]


class AlterPartitionsResponse(ChangeResponse):
    """Attributes: errors: by name, one a partition, "" where it was done; what was done is in the metadata log."""

    errors: list[str]


class Resignation(msgspec.Struct, array_like=True):
    """A replica that cannot write asks not to be waited for: it leaves the ISR, and another leads if it did.

    Attributes:
        disk_full: it leads on where nobody else in sync is there. Else its log has failed: a leader's place is for
            one in sync or eligible, also one that is yet to return.
        lost: its log has less than it had, of what was acked: it is no member any more (`coordination.unclean`).
        partition_epoch: if not -1, this counts only under that epoch: sent again after its answer was lost, it must not
            take out a replica that is in sync again.
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    disk_full: bool = False
    lost: bool = False
    partition_epoch: int = -1


class ResignRequest(msgspec.Struct, array_like=True):
    """From the process of a replica actor, whose disk all of them share."""

    broker_id: int
    slot: int
    incarnation: str
    partitions: list[Resignation]


class ElectLeadersRequest(msgspec.Struct, array_like=True):
    """Give partitions back to their preferred leaders. keys: (topic id, partition), or None for all.

    Attributes:
        unclean: instead: where nobody leads, let somebody lead who may lack what was acked (KIP-460).
    """

    keys: list[tuple[bytes, int]] | None
    unclean: bool = False


class ElectLeadersResponse(ChangeResponse):
    """Attributes: moved: how many changed their leader; errors: by name, one a partition asked for."""

    moved: int
    errors: list[str]


class Reassignment(msgspec.Struct, array_like=True):
    """A partition's replicas as they shall be, the preferred leader first; None: what is under way is cancelled."""

    topic_id: bytes
    partition: int
    replicas: list[int] | None


class ReassignPartitionsRequest(msgspec.Struct, array_like=True):
    """Attributes: throttle: bytes a second at which each replica actor that leads feeds replicas that are being added,
    for all reassignments from now on; 0: no limit, -1: as it is."""

    changes: list[Reassignment]
    throttle: int = -1


class ReassignPartitionsResponse(ChangeResponse):
    """Attributes: results: one a change, in order; names are topic-partition."""

    results: list[NamedError]


class ControlledShutdownRequest(msgspec.Struct, array_like=True):
    """From a broker that is about to end, with its replica actors: others shall lead what they lead.

    The answer waits until the new leaders serve. From then on what it hosts leads nothing and joins no ISR, until the
    broker's next start.
    """

    broker_id: int
    incarnation: str
    timeout_ms: int = 10_000


class ControlledShutdownResponse(ChangeResponse):
    """Attributes: remaining: partitions that it still leads and others could, but they are not in sync yet."""

    remaining: int


class RegisterCoordinator(msgspec.Struct, array_like=True):
    """A coordinator's process has started; see CoordinatorRecord. Answered by Registered."""

    coordinator_id: int
    directory_id: str
    incarnation: str
    host: str
    port: int
    node_id: str


class RegisterBroker(msgspec.Struct, array_like=True):
    broker_id: int
    directory_id: str
    incarnation: str
    host: str
    port: int
    node_id: str
    pool_size: int  # replica actors of this broker


class RegisterReplicaActor(msgspec.Struct, array_like=True):
    """A new process of a replica actor: it leads nothing until it reads of a new leader epoch in the metadata log.

    Attributes:
        unclean: what the process before had written may be lost, where it was not fsynced.
        before: processes that had this place before, as its directory tells; None: that does not tell.
        taken: the last of them whose registration was answered; "": not known.
        pool_size: replica actors of its broker, by which partitions are shared out among them; 0: it does not say.
    """

    broker_id: int
    slot: int
    incarnation: str
    host: str
    port: int
    unclean: bool = False
    before: list[str] | None = None
    pool_size: int = 0
    taken: str = ""


class RegisterGroupActor(msgspec.Struct, array_like=True):
    """A new process of a broker's group coordinator. Answered by Registered."""

    broker_id: int
    incarnation: str
    host: str
    port: int


class LogEnd(msgspec.Struct, array_like=True):
    """Where a replica's log ends, and of which leader epoch its last batch is (-1: it has none). leader_epoch: the
    partition's, in which nobody leads."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    last_epoch: int
    log_end: int
    has_hole: bool = False  # records before its end are missing


class ReportLogEnds(msgspec.Struct, array_like=True):
    """Replicas that started uncleanly, where nobody is left who did not: the highest is to lead."""

    broker_id: int
    slot: int
    incarnation: str
    logs: list[LogEnd]


class Registered(ChangeResponse):
    """The process is registered from `index` on."""


class AllocateProducerIds(msgspec.Struct, array_like=True):
    broker_id: int


class ProducerIdBlock(msgspec.Struct, array_like=True):
    first: int
    count: int


class InitProducerIdResponse(msgspec.Struct, array_like=True):
    producer_id: int
    producer_epoch: int


METADATA = Api(10_200, "Metadata", MetadataRequest, MetadataResponse)
INIT_PRODUCER_ID = Api(10_201, "InitProducerId", Empty, InitProducerIdResponse)
CREATE_TOPICS = Api(10_202, "CreateTopics", CreateTopicsRequest, TopicsResponse)
DELETE_TOPICS = Api(10_203, "DeleteTopics", DeleteTopicsRequest, TopicsResponse)
CREATE_PARTITIONS = Api(10_204, "CreatePartitions", CreatePartitionsRequest, TopicsResponse)
ALTER_CONFIG = Api(10_205, "AlterConfig", AlterConfigRequest, TopicsResponse)
ELECT_LEADERS = Api(10_206, "ElectLeaders", ElectLeadersRequest, ElectLeadersResponse)
REASSIGN_PARTITIONS = Api(10_207, "ReassignPartitions", ReassignPartitionsRequest, ReassignPartitionsResponse)
CREATE_GROUPS_TOPIC = Api(10_208, "CreateGroupsTopic", CreateGroupsTopic, TopicsResponse, members_only=True)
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


# On a watch exchange both ends say something at least so often; who hears nothing for SESSION_TIMEOUT_MS gives up.
BEAT_INTERVAL_MS = 200
SESSION_TIMEOUT_MS = 1_000


class WatchRequest(msgspec.Struct, array_like=True):
    """First message of a watch exchange: wants the metadata log from `index` on (the next index wanted)."""

    index: int
    watcher: str  # incarnation


class WatchBeat(msgspec.Struct, array_like=True, gc=False):
    """The watcher lives, and has acted on the metadata log below `applied`; said at least every BEAT_INTERVAL_MS."""

    applied: int


class AttendRequest(msgspec.Struct, array_like=True):
    """First message of an attend exchange: this process lives. WatchBeats follow, twice a second."""

    watcher: str  # incarnation


class ActiveCoordinator(msgspec.Struct, array_like=True):
    """A coordinator's message on an attend exchange: it is the active one, in this epoch."""

    epoch: int


class MetadataBatch(msgspec.Struct, array_like=True):
    """An empty one fills a silence. Whole commands, committed.

    Attributes: index: of the first record; records: as `coordination.records` encodes them.
    """

    index: int
    end: int  # next index after this batch
    coordinator_epoch: int
    records: list[bytes]
