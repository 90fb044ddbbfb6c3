"""Builds the responses to metadata requests from the cluster state."""

from __future__ import annotations

from collections.abc import Iterable

from rayqueue.common.config.iceberg import catalog_location
from rayqueue.common.config.topic import QUEUE_FORMAT
from rayqueue.common.metadata.records import (
    FIRST_GENERATION,
    NO_LEADER,
    BrokerRecord,
    PartitionRecord,
    RemoteLogRecord,
)
from rayqueue.common.metadata.state import (
    ICEBERG_ENABLE,
    ClusterState,
    Topic,
)
from rayqueue.common.protocol.controller import (
    BrokerInfo,
    Endpoint,
    MetadataRequest,
    MetadataResponse,
    PartitionInfo,
    TopicInfo,
)


def describe_cluster(
    state: ClusterState, request: MetadataRequest, index: int, coordinator: tuple[str, int], coordinator_epoch: int
) -> MetadataResponse:
    """Builds the response to a metadata request. Topics that do not exist are omitted.

    Args:
        state: The cluster state.
        request: The request.
        index: The number of records that `state` has replayed.
        coordinator: The host and port of the active coordinator.
        coordinator_epoch: Its epoch.
    """
    names: Iterable[str]
    if request.topics is not None:
        names = dict.fromkeys(request.topics)
    elif (only := request.only) is not None:
        names = sorted({*only.names, *(topic.name for topic in map(state.topics_by_id.get, only.topic_ids) if topic)})
    else:
        names = sorted(state.topics)
    brokers = [_describe_broker(state, broker) for broker in state.brokers_in_use()]
    topics = []
    for name in filter(state.topics.__contains__, names):
        if name not in state.descriptions:
            state.descriptions[name] = describe_topic(state, state.topics[name])
        topics.append(state.descriptions[name])
    return MetadataResponse(
        state.cluster_id,
        index,
        brokers,
        *coordinator,
        coordinator_epoch,
        topics,
        feature_level=state.feature_level,
        rollback_epoch=state.restore.rollback_epoch,
    )


def _describe_broker(state: ClusterState, broker: BrokerRecord) -> BrokerInfo:
    return BrokerInfo(
        broker_id=broker.broker_id,
        host=broker.host,
        port=broker.port,
        node_id=broker.node_id,
        incarnation=broker.incarnation,
        alive=broker.broker_id not in state.fenced_brokers,
        zone=broker.zone,
        drain=state.drain_reason(broker.broker_id),
    )


def describe_topic(state: ClusterState, topic: Topic) -> TopicInfo:
    """Describes a topic with its effective settings and its partitions."""
    partitions = [_describe_partition(state, partition) for partition in topic.partitions]
    remote = state.remote_logs.get(topic.topic_id)
    catalog = None
    if remote is not None:
        for partition in partitions:
            partition.remote = topic.remote_pointer(partition.partition)
        if topic.overrides.get(ICEBERG_ENABLE) == "true":
            catalog = catalog_location(state.config, remote.store_uri)
    configs = state.configs(topic)
    overrides = set(topic.overrides)
    if queue_format := state.queue_format(topic.name):  # Dead letters have the format of their queue.
        configs[QUEUE_FORMAT] = queue_format
        overrides.add(QUEUE_FORMAT)
    return TopicInfo(
        topic.name,
        topic.topic_id,
        topic.schema,
        configs,
        partitions,
        sorted(overrides),
        "" if remote is None else remote.uri,
        "" if catalog is None else catalog.uri,
        "" if catalog is None else ".".join(catalog.identifier(topic.name)),
        state.is_read_only(topic.topic_id),
        remote is not None and _has_lost_groups(state, remote),
        state.config.socket_request_max_bytes,
    )


def _has_lost_groups(state: ClusterState, remote: RemoteLogRecord) -> bool:
    """Returns whether `restore_topic` has attached a directory. The restore of a backup also starts a generation."""
    if remote.is_read_only:
        return remote.follows_owner
    return remote.generation != FIRST_GENERATION and remote.uri not in state.restore.rewinds


def _describe_partition(state: ClusterState, partition: PartitionRecord) -> PartitionInfo:
    state.on_progress()
    leader = state.leader_actor(partition)
    followers = [
        Endpoint(broker_id, actor.host, actor.port, actor.incarnation)
        for broker_id in partition.isr
        if broker_id != partition.leader
        and state.is_online(partition, broker_id)
        and (actor := state.actor_of(partition, broker_id))
    ]
    return PartitionInfo(
        partition=partition.partition,
        leader=partition.leader if leader else NO_LEADER,
        leader_epoch=partition.leader_epoch,
        replicas=partition.replicas,
        isr=partition.isr,
        host=leader.host if leader else "",
        port=leader.port if leader else 0,
        incarnation=leader.incarnation if leader else "",
        followers=followers,
        elr=partition.elr,
        adding=partition.adding,
        removing=partition.removing,
        unclean_epoch=partition.unclean_epoch,
        suspect=partition.suspect,
        damaged=list(state.damage(partition)),
        leader_online=state.is_online(partition, partition.leader),
    )
