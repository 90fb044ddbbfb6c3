"""The lookup of the partitions that a Kafka request names."""

from __future__ import annotations

from rayqueue.common.metadata.state import Topic
from rayqueue.common.protocol.kafka.apis import UnknownTopicId
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Caller, UnresolvedTopicId
from rayqueue.errors import FencedLeaderEpoch, NotLeaderOrFollower, UnknownLeaderEpoch, UnknownTopicOrPartition
from rayqueue.server.cluster.coordinator_client import MetadataLoader
from rayqueue.server.replication.partition import FetchIsolation, Partition
from rayqueue.server.replication.partition_state import NO_EPOCH
from rayqueue.server.replication.replica_manager import ReplicaManager


def topic_key(entry: Message) -> str | bytes:
    """Returns the topic of an entry in a request. It is a name in older versions, and a topic id in newer ones."""
    return entry["topic_id"] if "topic_id" in entry else entry["name"] if "name" in entry else entry["topic"]


def isolation_of(request: Message) -> FetchIsolation:
    """Returns the isolation of a Fetch or ListOffsets request. The level 0 is `read_uncommitted`."""
    return FetchIsolation.of_consumer(read_committed=request.get("isolation_level", 0) != 0)


class LocalPartitions:
    """The partitions of one replica actor, as Kafka clients address them."""

    def __init__(self, manager: ReplicaManager, metadata: MetadataLoader) -> None:
        self.manager = manager
        self.metadata = metadata

    def topic_name(self, key: str | bytes) -> str:
        """Returns the name of the topic that a request identifies by its name or its id, or "" for an unknown id."""
        if isinstance(key, str):
            return key
        topic = self.metadata.state.topics_by_id.get(key)
        return topic.name if topic else ""

    def authorize(self, caller: Caller | None, operation: Operation, key: str | bytes) -> None:
        """Checks an operation on the topic with a name or an id. Call it before `leader`, which shows what exists.

        Raises:
            TopicAuthorizationFailed: The user may not perform it.
            UnknownTopicId: No topic has the id.
        """
        if caller is not None:
            try:
                caller.require(operation, ResourceType.TOPIC, key)
            except UnresolvedTopicId as error:
                raise UnknownTopicId(str(error)) from error

    def leader(self, key: str | bytes, index: int, leader_epoch: int = NO_EPOCH) -> tuple[Topic, Partition]:
        """Returns a partition that this process leads, and its topic.

        Args:
            key: The name or the id of the topic.
            index: The number of the partition.
            leader_epoch: The leader epoch that the client knows, or -1 (KIP-320).

        Raises:
            RayQueueError: The partition does not exist, has another leader, or has another leader epoch.
        """
        state = self.metadata.state
        topic = state.topics.get(key) if isinstance(key, str) else state.topics_by_id.get(key)
        if topic is None and isinstance(key, bytes):
            raise UnknownTopicId(f"No topic has the id {key.hex()}.")
        if topic is None or not 0 <= index < len(topic.partitions):
            raise UnknownTopicOrPartition(
                f"Partition {index} of topic {topic.name if topic else key!r} does not exist."
            )
        partition = self.manager.partitions.get((topic.topic_id, index))
        if partition is None:
            raise NotLeaderOrFollower(f"This node has no replica of partition {topic.name}-{index}.")
        if leader_epoch > partition.leader_epoch:
            raise UnknownLeaderEpoch(f"The leader of partition {partition} has not reached epoch {leader_epoch}.")
        if 0 <= leader_epoch < partition.leader_epoch:
            raise FencedLeaderEpoch(f"Leader epoch {leader_epoch} of partition {partition} has ended.")
        if partition.leader is None:
            raise partition.not_leader_error()
        return topic, partition
