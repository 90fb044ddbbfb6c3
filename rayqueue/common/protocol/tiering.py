"""The RPCs of tiered storage (KIP-405): uploads, their commits, shutdowns, checks of a store, and restores."""

from __future__ import annotations

from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.protocol.api import Api, Empty, Name, TopicId
from rayqueue.common.protocol.controller import ChangeResponse, RemotePointer, TopicsResponse
from rayqueue.common.protocol.versions import ApiMessage
from rayqueue.errors import CorruptRemoteObject, InvalidTopic


def read_only_error(topic: str, action: str) -> InvalidTopic:
    """Returns the error for a change of a read-only topic. Kafka's clients know its code, and do not retry."""
    return InvalidTopic(
        f"Cannot {action} topic {topic!r}, because it was restored read-only and its files belong to another cluster. "
        "In a copy of a backup, copy its records to a new topic, because the files lack the newest ones. After "
        "restore_topic, you can instead delete the topic here and restore it without read_only."
    )


def expired_copy_error(topic: str, uri: str) -> CorruptRemoteObject:
    """Returns the error for a tiered topic of a copy whose manifests or files are missing."""
    return CorruptRemoteObject(
        f"This cluster is a copy of a backup, and {uri} no longer has all files of topic {topic!r} from that instant. "
        "The original deletes them when the backup expires. Check that the store is mounted. Otherwise delete the "
        "topic here, or start a new copy with an empty data directory and the original's present remote.storage.uri."
    )


# From a broker to its replica actors


class UploadStatus(ApiMessage):
    """What the leader of a tiered partition has to upload.

    Attributes:
        local_start_offset: The first offset of its local log.
        last_stable_offset: The records below this offset can be uploaded.
        pending_bytes: The approximate size of the local records that are not in the store.
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    local_start_offset: int
    last_stable_offset: int
    pending_bytes: int


class DescribeUploadsResponse(ApiMessage):
    """Describes the tiered partitions that the replica actor leads.

    Attributes:
        partitions: The partitions whose records this cluster uploads.
        is_disk_low: Whether the disk is almost full.
        outdated_topics: The ids of the read-only topics for which a read waits until they have a newer manifest.
    """

    partitions: list[UploadStatus]
    is_disk_low: bool
    outdated_topics: list[bytes] = []


class ReadForUploadRequest(ApiMessage):
    """Reads the local batches from the one that contains `offset` on. The leader must be in `leader_epoch`."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    offset: int
    max_bytes: int


class ReadForUploadResponse(ApiMessage):
    """The fields of a `LogSlice` below the last stable offset, without aborted records. It can be empty."""

    entries: bytes = b""
    data: bytes = b""
    base_offset: int = -1
    next_offset: int = -1


DESCRIBE_UPLOADS = Api(10_600, "DescribeUploads", Empty, DescribeUploadsResponse, members_only=True)
READ_FOR_UPLOAD = Api(10_601, "ReadForUpload", ReadForUploadRequest, ReadForUploadResponse, members_only=True)

# From the broker that prepares a shutdown to all brokers, replica actors and group coordinators


class PrepareShutdownRequest(ApiMessage):
    """Makes a process prepare a shutdown for the next `duration_ms`. See `server.tiering.shutdown`.

    Attributes:
        cleans_up: Whether the process first finishes the periodic work that is due, such as retention.
    """

    duration_ms: int
    cleans_up: bool = False


class PartitionEnd(ApiMessage):
    """The end of a leader's log, including the records that are not committed yet."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    end_offset: int


class UploadFailure(ApiMessage):
    """Why the last upload of a partition has failed, and whether another attempt would fail too."""

    topic_id: bytes
    partition: int
    message: str
    is_permanent: bool


class TableProgress(ApiMessage):
    """The sum of the end offsets that an Iceberg table is known to show, and the failure of its last update."""

    offsets: int
    message: str = ""
    is_permanent: bool = False


class PrepareShutdownResponse(ApiMessage):
    """What a process knows about the work that remains.

    Attributes:
        ends: From a replica actor, the tiered partitions that it leads.
        transactions: From a group coordinator, one unfinished transaction of each tiered topic that has any, by
            topic id.
        failures: From a broker, the partitions whose uploads are failing.
        tables: From a broker, the tables that it updates, by topic id.
    """

    ends: list[PartitionEnd] = []
    transactions: dict[bytes, str] = {}
    failures: list[UploadFailure] = []
    tables: dict[bytes, TableProgress] = {}


PREPARE_SHUTDOWN = Api(10_602, "PrepareShutdown", PrepareShutdownRequest, PrepareShutdownResponse, members_only=True)


class MissingUpload(ApiMessage):
    """A part of a tiered topic that the store lacks at a shutdown.

    Attributes:
        topic: The name of the topic.
        partition: The partition whose records are missing, or None if the problem concerns the whole topic.
        offsets: The number of offsets that are not uploaded, or None if it is unknown.
        reason: The cause, in full sentences.
        is_permanent: Whether waiting does not help.
        is_only_table: Whether the store has all records, and only the Iceberg table is behind.
    """

    topic: str
    partition: int | None
    offsets: int | None
    reason: str
    is_permanent: bool = False
    is_only_table: bool = False


# To the controller


class CommitRemoteLogRequest(ApiMessage):
    """Advances the pointer of a partition. It is rejected unless the leader epoch and the location are current.

    No offset of a pointer ever moves back. A pointer with the sequence number 0 changes only the start offset.
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    uri: str
    pointer: RemotePointer


class FinishRemoteDeletionRequest(ApiMessage):
    """Reports that the files of a deleted topic are gone."""

    uri: str


class RestoredPointer(ApiMessage):
    """The pointer of a restored partition, and a leader epoch above all that the store has seen."""

    pointer: RemotePointer
    leader_epoch: int


class AttachTopicRequest(ApiMessage):
    """Creates a topic whose history is already in the store.

    Attributes:
        replication_factor: The number of replicas, or -1 for the default.
        generation: The generation in which this cluster owns the files, or 0 for a read-only topic.
        validate_only: Whether to check only that the topic can be created.
        next_producer_id: The producer ids below this one may appear in the files.
        is_read_only: Whether another cluster keeps the files.
        has_schemas: For a read-only topic, whether the owner's later schemas are added to the schema registry.
    """

    name: str
    topic_id: bytes
    schema: SchemaDefinition
    overrides: dict[str, str]
    replication_factor: int
    uri: str
    generation: int
    partitions: list[RestoredPointer]
    validate_only: bool = False
    next_producer_id: int = 0
    is_read_only: bool = False
    has_schemas: bool = True


class RefreshTopicRequest(ApiMessage):
    """Moves a read-only topic on to the owner's newer manifests, schema versions and partitions.

    Nothing ever moves back, so a repeated or delayed request changes nothing.

    Attributes:
        pointers: The newest manifest of each partition.
    """

    topic_id: bytes
    schema: SchemaDefinition
    pointers: list[RemotePointer]


COMMIT_REMOTE_LOG = Api(10_610, "CommitRemoteLog", CommitRemoteLogRequest, ChangeResponse, members_only=True)
FINISH_REMOTE_DELETION = Api(
    10_611, "FinishRemoteDeletion", FinishRemoteDeletionRequest, ChangeResponse, members_only=True
)
ATTACH_TOPIC = Api(10_612, "AttachTopic", AttachTopicRequest, TopicsResponse, members_only=True)
REFRESH_TOPIC = Api(10_613, "RefreshTopic", RefreshTopicRequest, ChangeResponse, members_only=True)

# To a broker


class CheckStoreRequest(ApiMessage):
    """Checks that the broker can use a store, and that it sees the object which the coordinator has written there.

    Attributes:
        is_read_only: Whether `uri` is the directory of a topic that the broker must only read. `key` is then unused.
    """

    uri: str
    key: str
    is_read_only: bool = False


class CheckCatalogRequest(ApiMessage):
    """Checks that the broker can use an Iceberg catalog. The first three fields are those of `CatalogLocation`.

    Attributes:
        topics: The topics that will get a table.
        own_uris: The directories of this cluster's topics, including deleted ones. Their tables may exist.
    """

    uri: str
    warehouse: str
    namespace: str
    topics: list[str]
    own_uris: list[str]


class RestoreTopicRequest(ApiMessage):
    """Attaches a topic from a store to this cluster.

    Attributes:
        uri: The root of the store or the topic's directory, or "" for the cluster's `remote.storage.uri`.
        topic_id: 16 random bytes, which make a retry idempotent.
        replication_factor: The number of replicas, or -1 to keep the topic's as far as there are enough brokers.
        schemas: Whether to add its schemas to the schema registry.
        force: Whether to take the files from an owner that may still be running.
        read_only: Whether to leave the files to their owner.
    """

    name: Name
    uri: Name
    topic_id: TopicId
    replication_factor: int = -1
    schemas: bool = True
    force: bool = False
    read_only: bool = False


class RestoreTopicResponse(ChangeResponse):
    """Describes a restored topic.

    Attributes:
        uri: The topic's directory.
        pointers: The state of each partition.
        subjects: The subjects of the schema registry that were stored with it.
        is_exact: Whether the owner had shut down cleanly, so that no record is missing.
    """

    uri: str
    pointers: list[RemotePointer]
    subjects: list[str] = []
    is_exact: bool = False


class ListStoredTopicsRequest(ApiMessage):
    """Lists the topics of a store. `uri` is that of `RestoreTopicRequest`."""

    uri: Name


class StoredTopicInfo(ApiMessage):
    """A topic in a store.

    Attributes:
        uri: The topic's directory.
        uploaded_ms: The time of the last upload in milliseconds since the epoch, or -1.
        has_shut_down: Whether the owner has shut down cleanly.
        problem: The reason why the directory cannot be read, or "". The other numbers are then 0 and -1.
    """

    name: str
    uri: str
    partitions: int = 0
    size: int = 0
    uploaded_ms: int = -1
    has_shut_down: bool = False
    problem: str = ""


class ListStoredTopicsResponse(ApiMessage):
    topics: list[StoredTopicInfo]


class RebuildManifestsRequest(ApiMessage):
    """Replaces the lost manifests of a topic's partitions that this broker leads."""

    name: Name


class RebuildManifestsResponse(ApiMessage):
    """Lists the partitions that were checked, each with whether it needed a new manifest."""

    partitions: dict[int, bool]


class ListRemoteFilesRequest(ApiMessage):
    """Lists the Parquet files of a tiered topic."""

    name: Name


class ListRemoteFilesResponse(ApiMessage):
    """The files that the committed manifests list.

    Attributes:
        cut_partitions: The partitions whose first file still contains records that have been deleted.
    """

    uris: list[str]
    cut_partitions: list[int]


CHECK_STORE = Api(10_620, "CheckStore", CheckStoreRequest, Empty, members_only=True)
RESTORE_TOPIC = Api(10_621, "RestoreTopic", RestoreTopicRequest, RestoreTopicResponse)
CHECK_CATALOG = Api(10_622, "CheckCatalog", CheckCatalogRequest, Empty, members_only=True)
LIST_STORED_TOPICS = Api(10_623, "ListStoredTopics", ListStoredTopicsRequest, ListStoredTopicsResponse)
REBUILD_MANIFESTS = Api(10_624, "RebuildManifests", RebuildManifestsRequest, RebuildManifestsResponse)
LIST_REMOTE_FILES = Api(10_632, "ListRemoteFiles", ListRemoteFilesRequest, ListRemoteFilesResponse)
