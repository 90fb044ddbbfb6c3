"""The exceptions that rayqueue raises.

Every exception is a subclass of `RayQueueError`. The names and numeric codes follow Kafka's, and codes from 1000 on are
specific to rayqueue. Exceptions are sent between processes as a code and a message, so each class can be constructed
from one string.
"""

from __future__ import annotations

from typing import ClassVar

from rayqueue.common.text.control_characters import escape_controls
from rayqueue.common.text.excerpts import excerpt


class RayQueueError(Exception):
    """The base class of all rayqueue exceptions.

    Attributes:
        code: The numeric error code on the wire.
        retriable: Whether the same call may succeed if you retry it later.
    """

    code: ClassVar[int] = -1
    retriable: ClassVar[bool] = False

    def __init__(self, *args: object, **details: object) -> None:
        # A message often quotes another program, and it reaches terminals, logs and the stored status of a stage.
        # It can also quote a value of any size.
        texts = (escape_controls(excerpt(one)) if isinstance(one, str) else one for one in args)
        super().__init__(*texts, **details)


class ConfigError(RayQueueError, ValueError):
    """A setting or argument is unknown, is invalid, or contradicts another one."""

    code = 40


class MissingDependency(RayQueueError, ModuleNotFoundError):
    """A feature needs a package that is missing or too old. The message names the extra, the host and a command.

    This is a fault of the installation. No record was skipped, and no delivery was counted. A queue also raises it for
    an item with an `ObjectRef` if the process is not connected to Ray.
    """

    code = 1130


class ClusterNotRunning(RayQueueError):
    """Ray is not running, or it has no rayqueue cluster with the given name."""

    code = 1000


class ClusterMismatch(RayQueueError):
    """An address or a data directory belongs to a different cluster, broker or process."""

    code = 104


class ProcessReplaced(ClusterMismatch):
    """A newer process has registered in place of this one, which must exit. This error is internal to the cluster."""

    code = 77


class ClusterRolledBack(RayQueueError):
    """The cluster was restored from a backup that may lack records which this client has read or written.

    New records reuse the lost offsets, so a consumer or a producer cannot continue. Close it, and create a new one.
    A `Queue` remains usable, but its unfinished tasks have ended.
    """

    code = 1091


class AuthenticationError(RayQueueError):
    """The cluster's token, or a user's name or password, is missing or wrong."""

    code = 58


class AuthorizationError(RayQueueError):
    """The user lacks a permission. The error does not show whether the resource exists. Catch this base class."""

    code = 1080


class TopicAuthorizationFailed(AuthorizationError):
    """The user lacks a permission on a topic."""

    code = 29


class GroupAuthorizationFailed(AuthorizationError):
    """The user lacks a permission on a group."""

    code = 30


class ClusterAuthorizationFailed(AuthorizationError):
    """The user lacks a permission on the cluster."""

    code = 31


class TransactionalIdAuthorizationFailed(AuthorizationError):
    """The user lacks a permission on a transactional id."""

    code = 53


class UserNotFound(RayQueueError):
    """The user, or its credential for a mechanism, does not exist."""

    code = 91


class UserAlreadyExists(RayQueueError):
    """A user with this name already exists."""

    code = 92


class ProtocolError(RayQueueError):
    """The peer uses a different protocol version or sent a malformed message."""

    code = 42


class UnsupportedVersion(ProtocolError):
    """A file, a metadata record or a request has a version that this release does not support. Nothing was changed."""

    code = 35


class UnknownTopicOrPartition(RayQueueError):
    """The topic or the partition does not exist."""

    code = 3


class TopicAlreadyExists(RayQueueError):
    """A topic with this name already exists."""

    code = 36


class InvalidTopic(RayQueueError, ValueError):
    """The topic name is reserved or does not match `[a-zA-Z0-9._-]{1,249}`."""

    code = 17


class InvalidPartitions(RayQueueError, ValueError):
    """The number of partitions is below 1, is not an increase, or exceeds `max.partitions`."""

    code = 37


class InvalidReplicationFactor(RayQueueError, ValueError):
    """The replication factor is below 1 or above the number of brokers."""

    code = 38


class InvalidReplicaAssignment(RayQueueError, ValueError):
    """A broker in a replica list is listed twice, does not exist, or is offline."""

    code = 39


class NoReassignmentInProgress(RayQueueError):
    """The partition has no reassignment to cancel."""

    code = 85


class RecordTooLarge(RayQueueError, ValueError):
    """A record exceeds the topic's `max.message.bytes`."""

    code = 10


class InvalidRecord(RayQueueError, ValueError):
    """The topic does not accept the record. For example, a compacted topic rejects records without a key."""

    code = 87


class InvalidTimestamp(InvalidRecord):
    """A record's timestamp is too far from the current time, or outside the years that a log can store."""

    code = 32


class SchemaMismatch(RayQueueError, ValueError):
    """The data does not match the topic's Arrow schema.

    Attributes:
        has_wrong_columns: Whether `produce_batch` has rejected the data regardless of its values, because it is no
            table or has other columns than the topic.
        field: The path of the field that has rejected a value, such as `"address.zip"`, or `None`.
    """

    code = 1001

    def __init__(self, *args: object, has_wrong_columns: bool = False, field: str | None = None) -> None:
        super().__init__(*args)
        self.field = field
        self.has_wrong_columns = has_wrong_columns


class _RecordError(Exception):
    """The base of the errors that name one record."""

    def __init__(self, *args: object, topic: str = "", partition: int = -1, offset: int = -1) -> None:
        super().__init__(*args)
        self.topic = topic
        self.partition = partition
        self.offset = offset


class UnselectedTombstone(_RecordError, SchemaMismatch):
    """The next record is a tombstone, and the reader's columns lack `tombstone`. The reader has skipped no record.

    Attributes:
        topic: The record's topic.
        partition: The record's partition.
        offset: The record's offset.
    """

    code = 1122


class IncompatibleSchema(SchemaMismatch):
    """A change of a topic's schema would break its stored records or its producers. Nothing was changed.

    Attributes:
        field: The path of the field, such as `"address.zip"`, or `None` if the error concerns the whole schema.
    """

    code = 1040


class UnknownSchemaVersion(RayQueueError):
    """A batch or a request refers to a schema version that the receiver does not have as expected. Retriable."""

    code = 1041
    retriable = True


class SchemaRegistryError(RayQueueError):
    """The schema registry has rejected a request. Catch this base class."""

    code = 1100


class InvalidSchema(SchemaRegistryError, ValueError):
    """An Avro, Protobuf or JSON schema is malformed, lacks a reference, or exceeds a limit of the registry."""

    code = 1101


class SchemaNotFound(SchemaRegistryError):
    """The schema registry has no schema with this id, or the subject does not contain the schema."""

    code = 1102


class SubjectNotFound(SchemaRegistryError):
    """The subject does not exist in the schema registry."""

    code = 1103


class SubjectVersionNotFound(SchemaRegistryError):
    """The subject exists, but does not have this version."""

    code = 1104


class SchemaConflict(SchemaRegistryError):
    """An imported or restored schema has an id or a version that stands for another schema. Nothing was changed."""

    code = 1105


class SchemaInUse(SchemaRegistryError):
    """A version of a subject cannot be deleted, because another schema refers to it."""

    code = 1106


class SchemaOperationNotPermitted(SchemaRegistryError):
    """The mode of a subject, or a limit of the schema registry, does not allow the change."""

    code = 1107


class SubjectChanged(SchemaRegistryError):
    """A subject has changed while a broker checked a new version. This error is internal to the cluster. Retriable."""

    code = 1108
    retriable = True


class SerializationError(RayQueueError, TypeError):
    """A key or value could not be serialized or deserialized."""

    code = 1002


class UndecodableValue(_RecordError, SerializationError):
    """A record's value cannot be decoded in the reader's `value.format`, or does not fit the reader's columns.

    Attributes:
        topic: The record's topic.
        partition: The record's partition.
        offset: The record's offset.
    """

    code = 1120


class SchemaRegistryUnavailable(RayQueueError):
    """A reader could not get a record's schema from the registry in time. It has skipped no record. Retriable."""

    code = 1121
    retriable = True


class CorruptRecord(RayQueueError):
    """A batch failed its CRC32C check or is not a valid Arrow record batch.

    Attributes:
        offset: The offset at which the partition cannot be read, or `None` if it is unknown.
        next_offset: The offset to which a consumer can `seek` to skip the damaged records, or `None` if it is unknown.
    """

    code = 2

    def __init__(self, *args: object, offset: int | None = None, next_offset: int | None = None) -> None:
        super().__init__(*args)
        self.offset = offset
        self.next_offset = next_offset


class OffsetOutOfRange(RayQueueError):
    """The offset is before the start or after the end of the log."""

    code = 1


class LogTruncated(RayQueueError):
    """The partition has lost records that a consumer has read (KIP-320).

    A consumer raises this error only with `auto.offset.reset=none`. Otherwise it goes back to the first lost offset.
    """

    code = 1090


class NotEnoughReplicas(RayQueueError):
    """Fewer than `min.insync.replicas` replicas are in sync. Retriable."""

    code = 19
    retriable = True


class NotEnoughReplicasAfterAppend(NotEnoughReplicas):
    """The ISR became too small after the leader had appended the records, which may still be committed. Retriable."""

    code = 20


class NotLeaderOrFollower(RayQueueError):
    """The request went to a replica that is not the partition's leader. Retriable."""

    code = 6
    retriable = True


class FencedLeaderEpoch(RayQueueError):
    """The request has an older leader epoch than the partition. Retriable."""

    code = 74
    retriable = True


class UnknownLeaderEpoch(RayQueueError):
    """The request has a leader epoch that the replica has not seen yet. Retriable."""

    code = 75
    retriable = True


class UnknownMember(RayQueueError):
    """The consumer is not a member of the group, for example because its session expired."""

    code = 25


class StaleMemberEpoch(RayQueueError):
    """The request has an outdated member epoch (KIP-848)."""

    code = 113


class FencedInstance(RayQueueError):
    """Another consumer joined the group with the same `group.instance.id` (KIP-345)."""

    code = 82


class PartitionNotOwned(RayQueueError):
    """A member committed an offset for a partition that is not assigned to it."""

    code = 1003


class UnsupportedAssignor(RayQueueError, ValueError):
    """The requested partition assignor does not exist."""

    code = 112


class InvalidGroup(RayQueueError, ValueError):
    """The group id is empty or too long."""

    code = 24


class GroupMaxSizeReached(RayQueueError):
    """The group already has `group.max.size` members."""

    code = 81


class InconsistentGroupProtocol(RayQueueError):
    """The group's members use another protocol. For example, a `Consumer` cannot join Kafka's classic consumers."""

    code = 23


class IllegalGeneration(RayQueueError):
    """The request of a classic group member has an outdated generation. Only Kafka clients receive this error."""

    code = 22


class RebalanceInProgress(RayQueueError):
    """A classic group is rebalancing, so its member must join again. Only Kafka clients receive this error."""

    code = 27


class InvalidSessionTimeout(RayQueueError, ValueError):
    """The session timeout of a classic group member is not positive. Only Kafka clients receive this error."""

    code = 26


class UnreleasedInstance(RayQueueError):
    """A running member has the same `group.instance.id` (KIP-848). Only Kafka clients receive this error."""

    code = 111


class GroupNotFound(RayQueueError):
    """The group does not exist. A group is created when a consumer joins it or commits an offset."""

    code = 69


class GroupNotEmpty(RayQueueError):
    """The operation requires a group without members."""

    code = 68


class GroupCoordinatorNotAvailable(RayQueueError):
    """The group currently has no coordinator. Retriable."""

    code = 15
    retriable = True


class NotGroupCoordinator(RayQueueError):
    """The request went to a process that is not the group's coordinator. Retriable."""

    code = 16
    retriable = True


class InvalidRecordState(RayQueueError):
    """A share consumer does not hold the lock of a record that it has acknowledged. Nothing was changed (KIP-932).

    The record was acknowledged before, or its lock has ended. In the second case, the group delivers it again.
    """

    code = 121


class FencedStateEpoch(RayQueueError):
    """The state of a share partition has another owner. This error is internal to the cluster."""

    code = 124


class QueueFull(RayQueueError):
    """The records would exceed the queue's `queue.max.size`, and none of them was written. Retriable."""

    code = 1050
    retriable = True


class OutOfOrderSequence(RayQueueError):
    """A batch's sequence number does not follow that of the producer's previous batch (KIP-98)."""

    code = 45


class ProducerFenced(RayQueueError):
    """The producer's epoch is outdated, because another producer has replaced it or its transaction has ended."""

    code = 47


class InvalidTransactionState(RayQueueError):
    """The operation is not allowed in the current state of the transaction, or needs a transaction (KIP-98)."""

    code = 48


class InvalidProducerIdMapping(RayQueueError):
    """The transactional id has expired, or does not belong to this producer."""

    code = 49


class InvalidTransactionTimeout(RayQueueError, ValueError):
    """`transaction.timeout.ms` exceeds the cluster's `transaction.max.timeout.ms`."""

    code = 50


class ConcurrentTransactions(RayQueueError):
    """The coordinator is still writing the markers of the previous transaction. Retriable."""

    code = 51
    retriable = True


class TransactionAbortable(RayQueueError):
    """The transaction has failed. Abort it, and repeat its work in another one. `__cause__` is the reason (KIP-890)."""

    code = 120


class TransactionAborted(RayQueueError):
    """The record was not delivered, because its transaction was aborted first."""

    code = 1060


class CommitOutcomeUnknown(RayQueueError):
    """The transaction may or may not have been committed. In either case, all of it has the same outcome.

    Unless the error is a `CommitTimeout`, the producer cannot find out, and you must close it.
    """

    code = 1061


class CommitTimeout(CommitOutcomeUnknown, TimeoutError):
    """The coordinator has not confirmed the commit in time. Retriable: repeat the commit to learn its outcome."""

    code = 1062
    retriable = True


class TransactionalIdNotFound(RayQueueError):
    """No producer has used the transactional id, or the id has expired."""

    code = 105


class TooManyProducers(RayQueueError):
    """A connection or a host has used its share of `max.producers.per.partition`. Retriable."""

    code = 1030
    retriable = True


class DeliveryTimeout(RayQueueError, TimeoutError):
    """The records may or may not have been written. Any other delivery error means that they were not.

    A call has waited for two minutes without an acknowledgement, `delivery.timeout.ms` has expired, or the producer had
    to give up after an attempt whose outcome is unknown. `__cause__` can be the error that prevented the delivery.

    Attributes:
        is_pending: Whether the records can still arrive, because the producer has them and keeps trying. Sending them
            again would then duplicate them. If it is false, the producer has given them up.
        accepted_rows: If `produce_batch` has raised this error with `is_pending`, the number of leading rows that the
            producer has accepted. It does not send the other rows. Otherwise it is None.
    """

    code = 1004

    is_pending: bool = False
    accepted_rows: int | None = None


class WriteFailed(RayQueueError):
    """`write_topic` failed. The records that it had already written remain in the topic, unless it was atomic.

    Attributes:
        write_id: The id to pass to `rayqueue.written_by` to find those records.
    """

    code = 1005

    write_id: int = -1


class StageFailed(RayQueueError):
    """A stage of `map_topic` has stopped because of an error. Deploy it again to continue after its last commit."""

    code = 1063


class StageNotFound(RayQueueError):
    """No stage has this name."""

    code = 1064


class MissingKey(_RecordError, RayQueueError):
    """A reader of the latest record of each key has found a record without a key.

    Attributes:
        topic: The record's topic.
        partition: The record's partition.
        offset: The record's offset.
    """

    code = 1123


class AmbiguousKey(RayQueueError):
    """A key has records in two partitions. These have no common order, so neither record is the latest.

    Attributes:
        topic: The topic.
        key: The record key, as bytes.
        partitions: The two partitions.
    """

    code = 1124

    def __init__(self, *args: object, topic: str = "", key: bytes = b"", partitions: tuple[int, ...] = ()) -> None:
        super().__init__(*args)
        self.topic = topic
        self.key = key
        self.partitions = partitions


class RangeChanged(RayQueueError):
    """Compaction or retention has removed records that a read needs, so its result would be incomplete."""

    code = 1020


class RequestTimeout(RayQueueError, TimeoutError):
    """No response arrived in time. Retriable."""

    code = 7
    retriable = True


class BufferFull(RayQueueError):
    """The producer's buffer (`buffer.memory`) stayed full for `max.block.ms`. Retriable."""

    code = 1006
    retriable = True


class BrokerNotAvailable(RayQueueError):
    """No broker could be reached. Retriable."""

    code = 8
    retriable = True


class NotController(BrokerNotAvailable):
    """The request went to a coordinator that is not active, and had no effect. Retriable."""

    code = 41


class StorageError(RayQueueError):
    """A disk failed or is full, or another process has locked the data directory."""

    code = 56


class CorruptLog(StorageError):
    """Files of a log are corrupt or missing. Nothing was changed."""

    code = 1008


class RemoteStorageError(StorageError):
    """The store of a tiered topic or of the backup is unreachable, is too slow, or has rejected a request."""

    code = 1070
    retriable = True


class CorruptRemoteObject(StorageError):
    """An object of a tiered topic or of the backup is missing or corrupt. The message names it."""

    code = 1071


class RemoteLogFenced(StorageError):
    """Another cluster has restored a tiered topic or the backup, or the disks are older than the backup."""

    code = 1072


class ClientClosed(RayQueueError):
    """The client was closed before or during the call."""

    code = 1009


class ClosedDuringDelivery(ClientClosed, DeliveryTimeout):
    """The producer was closed while it waited for an acknowledgement. The records may or may not have been written."""

    code = 1021


class Wakeup(RayQueueError):
    """`Consumer.wakeup` interrupted the call. The consumer remains usable."""

    code = 1010


def _with_subclasses(root: type[RayQueueError]) -> list[type[RayQueueError]]:
    return [root, *(found for child in root.__subclasses__() for found in _with_subclasses(child))]


_BY_CODE = {error_class.code: error_class for error_class in _with_subclasses(RayQueueError)}


def __dir__() -> list[str]:
    """Returns only the exception names, to keep tab completion short."""
    return sorted(error_class.__name__ for error_class in _BY_CODE.values())


def from_code(code: int, message: str) -> RayQueueError:
    """Rebuilds an exception that a peer sent. An unknown code becomes a plain `RayQueueError`."""
    error_class = _BY_CODE.get(code)
    return error_class(message) if error_class else RayQueueError(f"Error {code}: {message}")


def check_code(code: int, message: str) -> None:
    """Raises the exception that a peer sent, unless the code is 0."""
    if code:
        raise from_code(code, message)
