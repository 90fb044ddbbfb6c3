"""What clients are told of the state."""

from __future__ import annotations

from rayqueue.coordination.reassignment import removing
from rayqueue.coordination.records import BrokerRecord, PartitionRecord
from rayqueue.coordination.state import NO_LEADER, ClusterState, Topic
from rayqueue.protocol.controller import (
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
    """The answer to a metadata request; topics that do not exist are left out.

    Args:
        index: next index of the metadata log, as far as the state has replayed it.
        coordinator: its host and port.
    """
    if request.topics is None:
        topics, registered = [state.topics[name] for name in sorted(state.topics)], brokers_in_use(state)
    else:  # often asked, and its answer does not grow with the number of partitions there are
        topics = [state.topics[name] for name in dict.fromkeys(request.topics) if name in state.topics]
        registered = [broker for _, broker in sorted(state.brokers.items())]
    brokers = [
        BrokerInfo(b.broker_id, b.host, b.port, b.node_id, b.incarnation, bool(state.alive.get(b.broker_id)))
        for b in registered
    ]
    described = [describe_topic(state, topic) for topic in topics]
    host, port = coordinator
    return MetadataResponse(state.cluster_id, index, brokers, host, port, coordinator_epoch, described)


def brokers_in_use(state: ClusterState) -> list[BrokerRecord]:
    """All brokers but those that were replaced: they are gone, and no replica is theirs any more. Nobody is to miss or
    to wait for them; should one come back after all, it is shown again."""
    brokers = [broker for _, broker in sorted(state.brokers.items())]
    if all(state.alive.get(broker.broker_id) for broker in brokers):
        return brokers
    needed = {broker_id for _, partition in state.partitions() for broker_id in partition.replicas}
    return [broker for broker in brokers if state.alive.get(broker.broker_id) or broker.broker_id in needed]


def describe_topic(state: ClusterState, topic: Topic) -> TopicInfo:
    """A topic with its effective settings and where its partitions are led."""
    return TopicInfo(
        topic.name,
        topic.topic_id,
        topic.schema,
        topic.typed,
        topic.key_column,
        state.configs(topic),
        [_describe_partition(state, partition) for partition in topic.partitions],
        sorted(topic.overrides),
    )


def _describe_partition(state: ClusterState, partition: PartitionRecord) -> PartitionInfo:
    actor = state.leader_actor(partition)
    return PartitionInfo(
        partition.partition,
        partition.leader if actor else NO_LEADER,
        partition.leader_epoch,
        partition.replicas,
        partition.isr,
        actor.host if actor else "",
        actor.port if actor else 0,
        actor.incarnation if actor else "",
        _in_sync_followers(state, partition),
        partition.elr,
        partition.adding,
        removing(partition),
        partition.unclean_epoch,
    )


def _in_sync_followers(state: ClusterState, partition: PartitionRecord) -> list[Endpoint]:
    found = []
    for broker_id in partition.isr:
        if broker_id != partition.leader and state.is_there(partition, broker_id):
            actor = state.replica_actors[broker_id, state.slot_of(partition, broker_id) or 0]
            found.append(Endpoint(broker_id, actor.host, actor.port, actor.incarnation))
    return found
