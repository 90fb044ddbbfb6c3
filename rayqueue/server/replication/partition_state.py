"""What the parts of a replica know about their partition."""

from __future__ import annotations

from typing import Protocol

import msgspec

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.metadata.records import PartitionRecord
from rayqueue.common.protocol.controller import Endpoint, RemotePointer
from rayqueue.common.protocol.metrics import Traffic
from rayqueue.errors import RayQueueError
from rayqueue.server.replication.log_validator import LogValidator

NO_EPOCH = -1


class TopicMetadata(msgspec.Struct, frozen=True):
    """The identity, the schema and the counters of a topic, which its partitions share."""

    name: str
    topic_id: bytes
    schemas: SchemaHistory
    validator: LogValidator
    traffic: Traffic = msgspec.field(default_factory=Traffic)


class RemoteState(msgspec.Struct, frozen=True):
    """The directory of a tiered topic, and the committed state of one partition in it.

    Attributes:
        is_read_only: Whether another cluster owns the directory.
        follows_owner: Whether the partition shows that cluster's newest uploads. The local log then stays empty.
    """

    uri: str
    pointer: RemotePointer
    is_read_only: bool = False
    follows_owner: bool = False


class Assignment(msgspec.Struct, frozen=True):
    """The state of a partition in the metadata log.

    Attributes:
        endpoints: The registered replica actors of the partition, by broker id.
        remote: The state in the object store, or None if the topic is not tiered.
        damage: The result of `ClusterState.damage`.
    """

    record: PartitionRecord
    endpoints: dict[int, Endpoint]
    config: TopicConfig
    remote: RemoteState | None = None
    damage: dict[int, int] = {}


class SubscribedConsumer(Protocol):
    """The stream on which a replica sends one partition to one consumer."""

    mapped: bool

    def wake(self) -> None:
        """Sends the new batches and watermarks at the end of this loop iteration."""


class PartitionState(Protocol):
    """The attributes of a `Partition` that its log and its roles read. Only the partition changes them.

    Attributes:
        key: The topic id and the partition number.
        directory: The directory of the log.
        record: The latest metadata, which may be ahead of the role.
        endpoints: The registered replica actors of the partition, by broker id.
        remote: The state in the object store, or None if the topic is not tiered.
        damage: The offset of the corrupt batch of each replica that the metadata lists as damaged, by broker id.
        leader_epoch: The epoch of the current or last role, or -1 before the first.
        consumers: The subscriptions of consumers.
        streaming_consumers: The number of those that do not map the segment files.
        closed: The response to requests after the partition was closed, or None.
    """

    topic: TopicMetadata
    key: tuple[bytes, int]
    directory: str
    record: PartitionRecord
    endpoints: dict[int, Endpoint]
    config: TopicConfig
    remote: RemoteState | None
    damage: dict[int, int]
    leader_epoch: int
    consumers: dict[SubscribedConsumer, None]
    streaming_consumers: int
    closed: RayQueueError | None
