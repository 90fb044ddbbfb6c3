"""The RPCs of tiered storage (KIP-405): uploads, their commits, the checks of a store and a catalog, and restores."""

from __future__ import annotations

from rayqueue.format.schema.schema_changes import SchemaDefinition
from rayqueue.protocol.api import Api, Empty, Name, TopicId
from rayqueue.protocol.controller import ChangeResponse, RemotePointer, TopicsResponse
from rayqueue.protocol.versions import ApiMessage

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
    """Describes the tiered partitions that the replica actor leads, and whether its disk is almost full."""

    partitions: list[UploadStatus]
    is_disk_low: bool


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
        validate_only: Whether to check only that the topic can be created.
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


COMMIT_REMOTE_LOG = Api(10_610, "CommitRemoteLog", CommitRemoteLogRequest, ChangeResponse, members_only=True)
FINISH_REMOTE_DELETION = Api(
    10_611, "FinishRemoteDeletion", FinishRemoteDeletionRequest, ChangeResponse, members_only=True
)
ATTACH_TOPIC = Api(10_612, "AttachTopic", AttachTopicRequest, TopicsResponse, members_only=True)

# To a broker


class CheckStoreRequest(ApiMessage):
    """Checks that the broker can use a store, and that it sees the object which the coordinator has written there."""

    uri: str
    key: str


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
    """

    name: Name
    uri: Name
    topic_id: TopicId
    replication_factor: int = -1
    schemas: bool = True


class RestoreTopicResponse(ChangeResponse):
    """Describes a restored topic.

    Attributes:
        uri: The topic's directory.
        pointers: The state of each partition.
        groups: For each group in the store, the reason why its offsets were not restored, or "".
        subjects: The subjects of the schema registry that were stored with it.
    """

    uri: str
    pointers: list[RemotePointer]
    groups: dict[str, str]
    subjects: list[str] = []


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
LIST_REMOTE_FILES = Api(10_632, "ListRemoteFiles", ListRemoteFilesRequest, ListRemoteFilesResponse, min_version=2)
