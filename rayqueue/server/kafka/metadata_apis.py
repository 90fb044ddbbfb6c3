"""The Kafka APIs by which a client finds the nodes, the leaders, and the coordinators of its group or transaction."""

# Decision: Metadata lists a failed node for 15 more seconds, unless the request is for no topics. Each process counts
#   that time from when it learns of the failure. A transaction coordinator also closes librdkafka's connection if it
#   stays idle for five seconds after AddOffsetsToTxn.
# Reason: librdkafka caches a group's coordinator, and looks for another only when a connection opens, fails or closes.
#   It stops connecting to a node that is not listed (its issue 5511). The listing lets a busy producer continue at
#   once. The closed connection wakes a producer that was idle for longer. Admin clients ask for no topics, and then
#   wait for every listed node.
# Cost: A process that has just started lists an old failure again. A slow producer reconnects before its commit.
# Rejected: Listing a failed node until it returns, because new clients would keep trying its address.

from __future__ import annotations

import logging
import time
from collections.abc import Sequence

from rayqueue.common.config.names import GROUPS_TOPIC, INTERNAL_TOPICS, TRANSACTION_STATE_TOPIC, is_topic_name
from rayqueue.common.metadata.records import PartitionRecord, ReplicaActorRecord
from rayqueue.common.metadata.state import ClusterState, Topic
from rayqueue.common.protocol.groups import FindGroupCoordinatorRequest
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import NO_NODE, NO_TOPIC_ID, ErrorCode, UnknownTopicId, node_id
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action, Caller
from rayqueue.errors import (
    BrokerNotAvailable,
    GroupCoordinatorNotAvailable,
    InvalidTopic,
    ProtocolError,
    RayQueueError,
    UnknownTopicOrPartition,
)
from rayqueue.server.cluster.address_book import NO_ADDRESS, AddressBook
from rayqueue.server.cluster.cluster_service import ClusterService, find_group_coordinator
from rayqueue.server.kafka.permissions import TRANSACTION_KEY_TYPE, authorized_operations, denial_code
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer
from rayqueue.server.network.scheduler import in_steps

log = logging.getLogger(__name__)

GROUP_KEY_TYPE = 0
COORDINATOR_TOPICS = {GROUP_KEY_TYPE: GROUPS_TOPIC, TRANSACTION_KEY_TYPE: TRANSACTION_STATE_TOPIC}
BROKER_ENDPOINT_TYPE = 1
CONTROLLER_ENDPOINT_TYPE = 2
# The time for which Metadata still lists a failed node. librdkafka looks for a group's new coordinator when it fails to
# connect to the old one, but it stops connecting to a node that is not listed, and then waits forever (its issue 5511).
FAILED_NODE_LISTED_S = 15.0


class MetadataApis:
    """Answers from this process's copy of the metadata, so that clients keep working while no coordinator is active."""

    def __init__(self, server: KafkaServer, cluster: ClusterService) -> None:
        self._loader = server.actor.metadata
        self._cluster = cluster
        server.register(apis.METADATA, self._metadata)
        server.register(apis.DESCRIBE_CLUSTER, self._describe_cluster)
        server.register(apis.FIND_COORDINATOR, self._find_coordinator)

    async def _metadata(self, request: KafkaRequest) -> Message:
        wanted = request.body["topics"]
        keys: Sequence[str | bytes]
        errors: dict[str, int] = {}
        caller = request.connection.peer.caller
        if wanted is None or (not wanted and request.version == 0):
            keys = sorted(describable_topics(self._loader.state, caller))
        else:
            # Each topic is described once, so that a small request cannot cause a huge response.
            keys = list(dict.fromkeys(_requested_key(topic) for topic in wanted))
            if request.body.get("allow_auto_topic_creation", True):
                names = [key async for key in in_steps(keys) if isinstance(key, str) and _may_create(caller, key)]
                errors = await self._create_missing(names)
            if missing := [key for key in keys if isinstance(key, str) and key not in self._loader.state.topics]:
                request.connection.count_missing_topics(missing)
        topics = [
            deny_description(caller, key) or await self._describe_requested(key, errors) async for key in in_steps(keys)
        ]
        if request.body.get("include_topic_authorized_operations"):
            async for topic in in_steps([topic for topic in topics if "name" in topic]):
                topic["topic_authorized_operations"] = authorized_operations(caller, ResourceType.TOPIC, topic["name"])
        # Admin clients ask for no topics before a call that needs every listed node to respond, such as ListGroups.
        is_only_for_nodes = wanted == [] and request.version > 0
        nodes = self._describe_nodes(request, with_failed=not is_only_for_nodes)
        if nodes["controller_id"] == NO_NODE:
            # An empty list can make librdkafka drop all addresses, its bootstrap servers included, and never reconnect.
            # This error closes the connection, so the client retries as it does while a Kafka cluster is down.
            raise BrokerNotAvailable("No replica actor is online. Run `rayqueue status` to see which ones are down.")
        return {**nodes, **_cluster_operations(request), "topics": topics}

    async def _create_missing(self, names: list[str]) -> dict[str, int]:
        """Creates topics if `auto.create.topics.enable` is set, and returns the error codes of the failures."""
        try:
            results = await self._cluster.auto_create(names)
        except RayQueueError:  # No coordinator is active, and this error makes the client ask again.
            return dict.fromkeys(names, ErrorCode.LEADER_NOT_AVAILABLE)
        return {result.name: result.error for result in results if result.error == InvalidTopic.code}

    async def _describe_requested(self, key: str | bytes, errors: dict[str, int]) -> Message:
        state = self._loader.state
        topic = state.topics.get(key) if isinstance(key, str) else state.topics_by_id.get(key)
        if topic is not None:
            partitions = [_describe_partition(state, partition) async for partition in in_steps(topic.partitions)]
            return {**_identify_topic(topic), "partitions": partitions}
        if isinstance(key, str):
            return {"name": key, "error_code": errors.get(key, missing_topic_code(key))}
        return {"topic_id": key, "error_code": UnknownTopicId.code}

    def _describe_cluster(self, request: KafkaRequest) -> Message:
        endpoint_type = request.body.get("endpoint_type", BROKER_ENDPOINT_TYPE)
        if endpoint_type != BROKER_ENDPOINT_TYPE:
            is_known = endpoint_type == CONTROLLER_ENDPOINT_TYPE
            return {
                "error_code": ErrorCode.MISMATCHED_ENDPOINT_TYPE if is_known else ErrorCode.UNSUPPORTED_ENDPOINT_TYPE,
                "error_message": "The coordinators do not accept Kafka clients. Use bootstrap.servers.",
            }
        response = self._describe_nodes(request, with_failed=False) | _cluster_operations(request)
        response["brokers"] = [{**node, "broker_id": node["node_id"]} for node in response["brokers"]]
        return response

    def _describe_nodes(self, request: KafkaRequest, with_failed: bool) -> Message:
        """Lists the online nodes. Any of them accepts admin requests, so the first one is named as the controller.

        Args:
            request: The request, whose listener determines the addresses.
            with_failed: Whether to include the nodes that have failed within `FAILED_NODE_LISTED_S`.
        """
        state = self._loader.state
        addresses = AddressBook(state, request.connection.listener)
        nodes = []
        online_ids = []
        for actor in state.replica_actors.values():
            if addresses.address_of(actor) == NO_ADDRESS:
                continue
            node = _describe_node(actor, addresses)
            failed_s = self._loader.fenced_since_s.get(actor.incarnation)
            if failed_s is None:
                nodes.append(node)
                online_ids.append(node["node_id"])
            elif with_failed and time.monotonic() - failed_s < FAILED_NODE_LISTED_S:
                nodes.append(node)
        nodes.sort(key=lambda node: node["node_id"])
        return {"cluster_id": state.cluster_id, "controller_id": min(online_ids, default=NO_NODE), "brokers": nodes}

    async def _find_coordinator(self, request: KafkaRequest) -> Message:
        key_type = request.body.get("key_type", GROUP_KEY_TYPE)
        keys = request.body["coordinator_keys"] if "coordinator_keys" in request.body else [request.body["key"]]
        if keys and key_type in COORDINATOR_TOPICS:
            lookup = FindGroupCoordinatorRequest(keys[0])
            try:
                await self._cluster.find_group_coordinator(lookup, COORDINATOR_TOPICS[key_type])
            except RayQueueError as error:  # This call only creates the internal topic and waits for a failover.
                log.debug("Failed to find the coordinator of %r: %s", keys[0], error)
        addresses = AddressBook(self._loader.state, request.connection.listener)
        coordinators = [self._coordinator_of(key, key_type, addresses) async for key in in_steps(keys)]
        return {"coordinators": coordinators} if "coordinator_keys" in request.body else coordinators[0]

    def _coordinator_of(self, key: str, key_type: int, addresses: AddressBook) -> Message:
        """Returns the node that leads the key's partition of an internal topic. It forwards the key's requests."""
        failure = {"key": key, "node_id": NO_NODE, "port": -1}
        if (topic := COORDINATOR_TOPICS.get(key_type)) is None:
            message = f"The key type {key_type} is not supported. Look up a share group with the key type of groups."
            return {**failure, "error_code": ProtocolError.code, "error_message": message}
        try:
            address = find_group_coordinator(self._loader.state, FindGroupCoordinatorRequest(key), topic)
        except GroupCoordinatorNotAvailable as error:
            return {**failure, "error_code": error.code, "error_message": str(error)}
        state = self._loader.state
        leader = _online_leader(state, state.topics[topic].partitions[address.shard])
        if leader is None or addresses.address_of(leader) == NO_ADDRESS:
            message = f"The leader of {topic}-{address.shard} is offline."
            return {**failure, "error_code": GroupCoordinatorNotAvailable.code, "error_message": message}
        return {"key": key, **_describe_node(leader, addresses)}


def describable_topics(state: ClusterState, caller: Caller | None) -> list[str]:
    """Returns the names of the topics that a client sees when it lists all of them."""
    return [name for name in state.topics if caller is None or caller.may(Operation.DESCRIBE, ResourceType.TOPIC, name)]


def deny_description(caller: Caller | None, key: str | bytes) -> Message | None:
    """Returns the entry for a requested topic that the client may not describe, or None if it may."""
    error = None if caller is None else caller.find_denial([Action(Operation.DESCRIBE, ResourceType.TOPIC, key)])
    if error is None:
        return None
    return {"name" if isinstance(key, str) else "topic_id": key, "error_code": denial_code(error)}


def _may_create(caller: Caller | None, name: str) -> bool:
    operations = Operation.CREATE, Operation.DESCRIBE
    return caller is None or all(caller.may(operation, ResourceType.TOPIC, name) for operation in operations)


def missing_topic_code(name: str) -> int:
    """Returns the error for a topic that does not exist. Clients wait for a topic only if its name is valid."""
    return UnknownTopicOrPartition.code if is_topic_name(name) else InvalidTopic.code


def _requested_key(topic: Message) -> str | bytes:
    """Returns the name of a topic in a Metadata request, or its id. A client sends the id with a null or empty name."""
    topic_id = topic.get("topic_id", NO_TOPIC_ID)
    return topic["name"] or ("" if topic["name"] == "" and topic_id == NO_TOPIC_ID else topic_id)


def _cluster_operations(request: KafkaRequest) -> Message:
    if not request.body.get("include_cluster_authorized_operations"):
        return {}
    caller = request.connection.peer.caller
    return {"cluster_authorized_operations": authorized_operations(caller, ResourceType.CLUSTER)}


def replica_nodes(state: ClusterState, partition: PartitionRecord, broker_ids: list[int]) -> list[int]:
    """Returns the ids of the nodes that host a partition on the given brokers."""
    return [node_id(broker_id, state.slot_of(partition, broker_id) or 0) for broker_id in broker_ids]


def describe_topic(state: ClusterState, topic: Topic) -> Message:
    """Returns the entry of a topic in a Metadata response."""
    return {**_identify_topic(topic), "partitions": [_describe_partition(state, one) for one in topic.partitions]}


def _identify_topic(topic: Topic) -> Message:
    return {"name": topic.name, "topic_id": topic.topic_id, "is_internal": topic.name in INTERNAL_TOPICS}


def _describe_partition(state: ClusterState, partition: PartitionRecord) -> Message:
    leader = _online_leader(state, partition)
    offline = [broker_id for broker_id in partition.replicas if not state.is_online(partition, broker_id)]
    return {
        "error_code": 0 if leader else ErrorCode.LEADER_NOT_AVAILABLE,
        "partition_index": partition.partition,
        "leader_id": node_id(leader.broker_id, leader.slot) if leader else NO_NODE,
        "leader_epoch": partition.leader_epoch,
        "replica_nodes": replica_nodes(state, partition, partition.replicas),
        "isr_nodes": replica_nodes(state, partition, partition.isr),
        "offline_replicas": replica_nodes(state, partition, offline),
    }


def _online_leader(state: ClusterState, partition: PartitionRecord) -> ReplicaActorRecord | None:
    return state.leader_actor(partition) if state.is_online(partition, partition.leader) else None


def _describe_node(actor: ReplicaActorRecord, addresses: AddressBook) -> Message:
    host, port = addresses.address_of(actor)
    return {
        "node_id": node_id(actor.broker_id, actor.slot),
        "host": host,
        "port": port,
        "rack": f"broker-{actor.broker_id}",
    }
