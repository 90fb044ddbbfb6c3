"""The APIs and error codes of Kafka's protocol that rayqueue supports, and the ids of its Kafka nodes.

A Kafka client expects one address for each broker id, but a rayqueue broker is a pool of processes. Every replica actor
is therefore a Kafka node, so that clients send records directly to the process that leads the partition.
"""

# Decision: Kafka clients see every replica actor as a broker. Its id is derived from its broker and its slot, so it
#   needs no storage and survives the takeover by a standby. The node that leads a group's partition of
#   `__consumer_offsets` acts as the group's coordinator, and forwards the requests to the `GroupCoordinator`.
# Reason: A Kafka client knows one address for each broker id. With one node per broker, every record would pass through
#   a proxy process. Group coordinators are not nodes, because librdkafka drops a coordinator that the metadata does not
#   list, and tools would count every listed process as a place for replicas.
# Cost: Kafka's tools show more brokers than the cluster has. A group request takes one more local round trip.

from __future__ import annotations

import enum
from typing import NamedTuple

from rayqueue.common.security.acls import Operation
from rayqueue.errors import (
    CorruptLog,
    CorruptRemoteObject,
    InvalidRecord,
    NotEnoughReplicas,
    QueueFull,
    RayQueueError,
    RemoteStorageError,
    SchemaMismatch,
    StorageError,
    TooManyProducers,
)

NODE_IDS_PER_SLOT = 10_000
NO_NODE = -1
NO_TOPIC_ID = bytes(16)


def node_id(broker_id: int, slot: int) -> int:
    """Returns the Kafka node id of a replica actor. The first replica actor of a broker has the broker's id."""
    return slot * NODE_IDS_PER_SLOT + broker_id


def broker_of(node: int) -> int:
    """Returns the id of the broker to which a Kafka node belongs."""
    return node % NODE_IDS_PER_SLOT


def slot_of(node: int) -> int:
    """Returns the slot of the replica actor that is a Kafka node."""
    return node // NODE_IDS_PER_SLOT


class KafkaApi(NamedTuple):
    """One of Kafka's APIs, with the range of versions that rayqueue supports."""

    key: int
    name: str
    min_version: int
    max_version: int


# Every process advertises this whole table, because some clients ask only the first server that they reach.
SUPPORTED: dict[int, KafkaApi] = {}


def _supported(key: int, name: str, min_version: int, max_version: int) -> KafkaApi:
    api = SUPPORTED[key] = KafkaApi(key, name, min_version, max_version)
    return api


# Connections
API_VERSIONS = _supported(18, "ApiVersions", 0, 4)
SASL_HANDSHAKE = _supported(17, "SaslHandshake", 0, 1)
SASL_AUTHENTICATE = _supported(36, "SaslAuthenticate", 0, 2)

# Metadata
METADATA = _supported(3, "Metadata", 0, 13)
DESCRIBE_CLUSTER = _supported(60, "DescribeCluster", 0, 1)
FIND_COORDINATOR = _supported(10, "FindCoordinator", 0, 4)

# Records
PRODUCE = _supported(0, "Produce", 3, 13)
FETCH = _supported(1, "Fetch", 4, 17)
LIST_OFFSETS = _supported(2, "ListOffsets", 1, 7)
OFFSET_FOR_LEADER_EPOCH = _supported(23, "OffsetForLeaderEpoch", 2, 4)
DELETE_RECORDS = _supported(21, "DeleteRecords", 0, 2)
DESCRIBE_LOG_DIRS = _supported(35, "DescribeLogDirs", 1, 3)

# Consumer groups
JOIN_GROUP = _supported(11, "JoinGroup", 0, 9)
SYNC_GROUP = _supported(14, "SyncGroup", 0, 5)
HEARTBEAT = _supported(12, "Heartbeat", 0, 4)
LEAVE_GROUP = _supported(13, "LeaveGroup", 0, 5)
CONSUMER_GROUP_HEARTBEAT = _supported(68, "ConsumerGroupHeartbeat", 0, 1)
OFFSET_COMMIT = _supported(8, "OffsetCommit", 2, 9)
OFFSET_FETCH = _supported(9, "OffsetFetch", 1, 9)
OFFSET_DELETE = _supported(47, "OffsetDelete", 0, 0)
LIST_GROUPS = _supported(16, "ListGroups", 0, 5)
DESCRIBE_GROUPS = _supported(15, "DescribeGroups", 0, 6)
CONSUMER_GROUP_DESCRIBE = _supported(69, "ConsumerGroupDescribe", 0, 1)
DELETE_GROUPS = _supported(42, "DeleteGroups", 0, 2)

# Producer ids and transactions
INIT_PRODUCER_ID = _supported(22, "InitProducerId", 0, 5)
ADD_PARTITIONS_TO_TXN = _supported(24, "AddPartitionsToTxn", 0, 3)  # Only Kafka's brokers send later versions.
ADD_OFFSETS_TO_TXN = _supported(25, "AddOffsetsToTxn", 0, 4)
END_TXN = _supported(26, "EndTxn", 0, 5)
TXN_OFFSET_COMMIT = _supported(28, "TxnOffsetCommit", 0, 5)
LIST_TRANSACTIONS = _supported(66, "ListTransactions", 0, 2)
DESCRIBE_TRANSACTIONS = _supported(65, "DescribeTransactions", 0, 0)
DESCRIBE_PRODUCERS = _supported(61, "DescribeProducers", 0, 0)
WRITE_TXN_MARKERS = _supported(27, "WriteTxnMarkers", 1, 2)

# Share groups
SHARE_GROUP_HEARTBEAT = _supported(76, "ShareGroupHeartbeat", 1, 1)
SHARE_FETCH = _supported(78, "ShareFetch", 1, 2)
SHARE_ACKNOWLEDGE = _supported(79, "ShareAcknowledge", 1, 2)
SHARE_GROUP_DESCRIBE = _supported(77, "ShareGroupDescribe", 1, 1)
DESCRIBE_SHARE_GROUP_OFFSETS = _supported(90, "DescribeShareGroupOffsets", 0, 1)
ALTER_SHARE_GROUP_OFFSETS = _supported(91, "AlterShareGroupOffsets", 0, 0)
DELETE_SHARE_GROUP_OFFSETS = _supported(92, "DeleteShareGroupOffsets", 0, 0)

# Administration
CREATE_TOPICS = _supported(19, "CreateTopics", 2, 7)
DELETE_TOPICS = _supported(20, "DeleteTopics", 1, 6)
CREATE_PARTITIONS = _supported(37, "CreatePartitions", 0, 3)
DESCRIBE_TOPIC_PARTITIONS = _supported(75, "DescribeTopicPartitions", 0, 0)
LIST_CONFIG_RESOURCES = _supported(74, "ListConfigResources", 1, 1)
DESCRIBE_CONFIGS = _supported(32, "DescribeConfigs", 1, 4)
ALTER_CONFIGS = _supported(33, "AlterConfigs", 0, 2)
INCREMENTAL_ALTER_CONFIGS = _supported(44, "IncrementalAlterConfigs", 0, 1)
ELECT_LEADERS = _supported(43, "ElectLeaders", 0, 2)
ALTER_PARTITION_REASSIGNMENTS = _supported(45, "AlterPartitionReassignments", 0, 1)
LIST_PARTITION_REASSIGNMENTS = _supported(46, "ListPartitionReassignments", 0, 0)

# Users, ACLs and quotas
DESCRIBE_ACLS = _supported(29, "DescribeAcls", 1, 3)
CREATE_ACLS = _supported(30, "CreateAcls", 1, 3)
DELETE_ACLS = _supported(31, "DeleteAcls", 1, 3)
DESCRIBE_USER_SCRAM_CREDENTIALS = _supported(50, "DescribeUserScramCredentials", 0, 0)
ALTER_USER_SCRAM_CREDENTIALS = _supported(51, "AlterUserScramCredentials", 0, 0)
DESCRIBE_CLIENT_QUOTAS = _supported(48, "DescribeClientQuotas", 0, 1)
ALTER_CLIENT_QUOTAS = _supported(49, "AlterClientQuotas", 0, 1)

# The levels of Kafka's features that ApiVersions reports (KIP-584). A client that knows version 2 of the transaction
# protocol uses it only if it finds it here (KIP-890).
FINALIZED_FEATURES = {"transaction.version": 2}


class ErrorCode(enum.IntEnum):
    """Kafka's error codes that handlers only return, and that have no exception class."""

    LEADER_NOT_AVAILABLE = 5
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    INVALID_COMMIT_OFFSET_SIZE = 28
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    POLICY_VIOLATION = 44
    OPERATION_NOT_ATTEMPTED = 55
    MEMBER_ID_REQUIRED = 79
    PREFERRED_LEADER_NOT_AVAILABLE = 80
    ELIGIBLE_LEADERS_NOT_AVAILABLE = 83
    ELECTION_NOT_NEEDED = 84
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    FENCED_MEMBER_EPOCH = 110
    MISMATCHED_ENDPOINT_TYPE = 114
    UNSUPPORTED_ENDPOINT_TYPE = 115


class ConfigResource(enum.IntEnum):
    """The types of resource that have settings."""

    TOPIC = 2
    BROKER = 4
    GROUP = 32


# The code of each operation in an ACL. It is also the number of its bit among the authorized operations (KIP-430).
ACL_OPERATIONS = {
    Operation.ALL: 2,
    Operation.READ: 3,
    Operation.WRITE: 4,
    Operation.CREATE: 5,
    Operation.DELETE: 6,
    Operation.ALTER: 7,
    Operation.DESCRIBE: 8,
    Operation.CLUSTER_ACTION: 9,
    Operation.DESCRIBE_CONFIGS: 10,
    Operation.ALTER_CONFIGS: 11,
    Operation.IDEMPOTENT_WRITE: 12,
}


class InvalidRequiredAcks(RayQueueError):
    """A produce request has a value of `acks` other than -1, 0 or 1."""

    code = 21


class FetchSessionIdNotFound(RayQueueError):
    """The fetch session does not exist, so the client must send a full request."""

    code = 70


class InvalidFetchSessionEpoch(RayQueueError):
    """A fetch request is not the next one of its session."""

    code = 71


class UnknownTopicId(RayQueueError):
    """No topic has the id in the request."""

    code = 100


class FetchSessionTopicIdError(RayQueueError):
    """A fetch request identifies its topics in another way than its session does."""

    code = 106


class ShareSessionNotFound(RayQueueError):
    """The share session does not exist, so the client must open a new one."""

    code = 122


class InvalidShareSessionEpoch(RayQueueError):
    """A request is not the next one of its share session."""

    code = 123


class InvalidRegularExpression(RayQueueError):
    """The regular expression of a subscription is invalid or too slow."""

    code = 128


class ShareSessionLimitReached(RayQueueError):
    """The node has no room for the share session."""

    code = 133


_FIRST_NATIVE_CODE = 1000
_EQUIVALENT_CODES = {
    SchemaMismatch.code: InvalidRecord.code,
    CorruptLog.code: StorageError.code,
    CorruptRemoteObject.code: StorageError.code,
    RemoteStorageError.code: StorageError.code,
    # Every Kafka producer retries after these errors, and knows that its batch was not written.
    TooManyProducers.code: NotEnoughReplicas.code,
    QueueFull.code: NotEnoughReplicas.code,
}


def error_code(code: int) -> int:
    """Returns Kafka's code for the code of a `RayQueueError`. Most of them are the same."""
    return code if code < _FIRST_NATIVE_CODE else _EQUIVALENT_CODES.get(code, RayQueueError.code)
