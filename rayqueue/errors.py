"""The exceptions that rayqueue raises.

Every exception is a subclass of `RayQueueError`. The names follow Kafka's error codes. Exceptions are sent between
processes as a class name and a message, so each class can be constructed from one string.
"""

from __future__ import annotations

from typing import ClassVar


class RayQueueError(Exception):
    """The base class of all rayqueue exceptions.

    Attributes:
        retriable: Whether the same call may succeed if you retry it later.
    """

    retriable: ClassVar[bool] = False


class ConfigError(RayQueueError, ValueError):
    """A setting or argument is unknown, is invalid, or contradicts another one."""


class ClusterNotRunning(RayQueueError):
    """Ray is not running, or it has no rayqueue cluster with the given name."""


class ClusterMismatch(RayQueueError):
    """An address or a data directory belongs to a different cluster, broker or process."""


class ProcessReplaced(ClusterMismatch):
    """A newer process has registered in place of this one, which must exit. This error is internal to the cluster."""


class AuthenticationError(RayQueueError):
    """The cluster's token is missing or wrong."""


class ProtocolError(RayQueueError):
    """The peer uses a different protocol version or sent a malformed message."""


class UnknownTopicOrPartition(RayQueueError):
    """The topic or the partition does not exist."""


class TopicAlreadyExists(RayQueueError):
    """A topic with this name already exists."""


class InvalidTopic(RayQueueError, ValueError):
    """The topic name is reserved or does not match `[a-zA-Z0-9._-]{1,249}`."""


class InvalidPartitions(RayQueueError, ValueError):
    """The number of partitions is below 1, is not an increase, or exceeds `max.partitions`."""


class InvalidReplicationFactor(RayQueueError, ValueError):
    """The replication factor is below 1 or above the number of brokers."""


class InvalidReplicaAssignment(RayQueueError, ValueError):
    """A broker in a replica list is listed twice, does not exist, or is offline."""


class NoReassignmentInProgress(RayQueueError):
    """The partition has no reassignment to cancel."""


class RecordTooLarge(RayQueueError, ValueError):
    """A record exceeds the topic's `max.message.bytes`."""


class InvalidRecord(RayQueueError, ValueError):
    """The topic does not accept the record. For example, a compacted topic rejects records without a key."""


class SchemaMismatch(RayQueueError, ValueError):
    """The data does not match the topic's Arrow schema."""


class SerializationError(RayQueueError, TypeError):
    """A key or value could not be serialized or deserialized."""


class CorruptRecord(RayQueueError):
    """A batch failed its CRC32C check or is not a valid Arrow record batch.

    Attributes:
        offset: The offset at which the partition cannot be read, or `None` if it is unknown.
    """

    def __init__(self, *args: object, offset: int | None = None) -> None:
        super().__init__(*args)
        self.offset = offset


class OffsetOutOfRange(RayQueueError):
    """The offset is before the start or after the end of the log."""


class NotEnoughReplicas(RayQueueError):
    """Fewer than `min.insync.replicas` replicas are in sync. Retriable."""

    retriable = True


class NotLeaderOrFollower(RayQueueError):
    """The request went to a replica that is not the partition's leader. Retriable."""

    retriable = True


class FencedLeaderEpoch(RayQueueError):
    """The request has an older leader epoch than the partition. Retriable."""

    retriable = True


class UnknownMember(RayQueueError):
    """The consumer is not a member of the group, for example because its session expired."""


class StaleMemberEpoch(RayQueueError):
    """The request has an outdated member epoch (KIP-848)."""


class FencedInstance(RayQueueError):
    """Another consumer joined the group with the same `group.instance.id` (KIP-345)."""


class PartitionNotOwned(RayQueueError):
    """A member committed an offset for a partition that is not assigned to it."""


class UnsupportedAssignor(RayQueueError, ValueError):
    """The requested partition assignor does not exist."""


class InvalidGroup(RayQueueError, ValueError):
    """The group id is empty or too long."""


class GroupMaxSizeReached(RayQueueError):
    """The group already has `group.max.size` members."""


class GroupNotFound(RayQueueError):
    """The group does not exist. A group is created when a consumer joins it or commits an offset."""


class GroupNotEmpty(RayQueueError):
    """The operation requires a group without members."""


class GroupCoordinatorNotAvailable(RayQueueError):
    """The group currently has no coordinator. Retriable."""

    retriable = True


class NotGroupCoordinator(RayQueueError):
    """The request went to a process that is not the group's coordinator. Retriable."""

    retriable = True


class OutOfOrderSequence(RayQueueError):
    """A batch's sequence number does not follow that of the producer's previous batch (KIP-98)."""


class ProducerFenced(RayQueueError):
    """A producer with the same id and a newer epoch has written to the partition."""


class DeliveryTimeout(RayQueueError, TimeoutError):
    """No acknowledgement arrived within `delivery.timeout.ms`. The records may or may not have been written."""


class WriteFailed(RayQueueError):
    """`write_topic` failed. The records that it had already written remain in the topic.

    Attributes:
        write_id: The id to pass to `rayqueue.written_by` to find those records.
    """

    write_id: int = -1


class RequestTimeout(RayQueueError, TimeoutError):
    """No response arrived in time. Retriable."""

    retriable = True


class BufferFull(RayQueueError):
    """The producer's buffer (`buffer.memory`) stayed full for `max.block.ms`. Retriable."""

    retriable = True


class BrokerNotAvailable(RayQueueError):
    """No broker could be reached. Retriable."""

    retriable = True


class NotController(BrokerNotAvailable):
    """The request went to a coordinator that is not active, and had no effect. Retriable."""


class StorageError(RayQueueError):
    """A disk failed or is full, or another process has locked the data directory."""


class ArchiveMismatch(RayQueueError, ValueError):
    """The Parquet files belong to a different topic or are inconsistent with each other."""


def _tree(root: type[RayQueueError]) -> dict[str, type[RayQueueError]]:
    found = {root.__name__: root}
    for child in root.__subclasses__():
        found.update(_tree(child))
    return found


BY_NAME: dict[str, type[RayQueueError]] = _tree(RayQueueError)


def __dir__() -> list[str]:
    """Returns only the exception names, to keep tab completion short."""
    return sorted(BY_NAME)


def from_wire(name: str, message: str) -> RayQueueError:
    """Rebuilds an exception that a peer sent. An unknown class name becomes a plain `RayQueueError`."""
    kind = BY_NAME.get(name)
    return kind(message) if kind else RayQueueError(f"{name}: {message}")
