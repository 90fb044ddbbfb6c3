"""The controller's rules for taking brokers out of service.

A *drained* broker hands its leaders to other in-sync replicas immediately. The controller then reassigns its replicas
to brokers that are in service. A replica that has no other broker to go to stays where it is, and stays in the ISR.

    reason       cause                                                    the broker returns to service when
    REMOVAL      The operator removes the broker.                         the operator cancels the removal.
    NODE_DRAIN   Ray is draining its node.                                it starts on another node.
    NODE_LOSS    It was offline for `broker.replacement.timeout.ms`.      it is online again.

`ClusterState.size` is the number of brokers that should be in service. A new broker raises it, and only a removal
lowers it. After a drain or a loss, `planner` therefore starts a replacement.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from rayqueue.common.metadata.records import (
    BrokerDrainRecord,
    BrokerRecord,
    ClusterSizeRecord,
    PartitionRecord,
    ReassignmentThrottleRecord,
    Record,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import DrainReason
from rayqueue.errors import ConfigError, InvalidReplicationFactor, NotEnoughReplicas
from rayqueue.server.controller import partitions
from rayqueue.server.controller.placement import ReplicaPlacer
from rayqueue.server.controller.result import ControllerResult

# Every new replica creates files, so the reassignments of a large broker start in several steps.
MAX_MOVES_PER_STEP = 1_000


@dataclass(frozen=True)
class DrainBroker:
    """Reports that a broker's node is draining or lost. The placer submits this request.

    Attributes:
        drain: The broker and the reason.
        node_id: The node. The request has no effect if the broker has registered from another one.
    """

    drain: BrokerDrainRecord
    node_id: str


@dataclass(frozen=True)
class RemoveBroker:
    """Starts or cancels the removal of a broker.

    Attributes:
        broker_id: The broker.
        throttle: The new value of `ReassignmentThrottleRecord`.
        cancel: Whether to return the broker to service. Moves that have started still complete.
    """

    broker_id: int
    throttle: int = 0
    cancel: bool = False


def drain_broker(state: ClusterState, request: DrainBroker) -> ControllerResult:
    """Drains a broker, unless the request is outdated or the broker is being removed."""
    drain = request.drain
    broker_id = request.drain.broker_id
    is_outdated = state.brokers[broker_id].node_id != request.node_id or (
        drain.reason is DrainReason.NODE_LOSS and broker_id not in state.fenced_brokers
    )
    is_removed = state.drain_reason(broker_id) is DrainReason.REMOVAL
    return ControllerResult([] if is_outdated or is_removed else [drain], Empty())


def remove_broker(state: ClusterState, request: RemoveBroker) -> ControllerResult:
    """Starts or cancels the removal of a broker. Repeating a request changes only the throttle.

    Raises:
        ConfigError: The broker does not exist, or it is the last one.
        InvalidReplicationFactor: Too few other brokers are online.
        NotEnoughReplicas: One of the broker's partitions is offline, so it cannot be copied.
    """
    broker_id = request.broker_id
    in_service = state.brokers_in_service()
    if broker_id not in state.brokers:
        known = ", ".join(str(broker.broker_id) for broker in state.brokers_in_use())
        raise ConfigError(f"Broker {broker_id} does not exist. The brokers are {known}.")
    is_removed = state.drain_reason(broker_id) is DrainReason.REMOVAL
    records: list[Record] = []
    if request.cancel:
        if is_removed:
            records += [BrokerDrainRecord(broker_id, None), ClusterSizeRecord(max(state.size, len(in_service) + 1))]
        return ControllerResult(records, Empty())
    if not is_removed:
        _check_removal(state, broker_id)
        records.append(BrokerDrainRecord(broker_id, DrainReason.REMOVAL))
        if _counts_towards_size(state, broker_id):
            records.append(ClusterSizeRecord(state.size - 1))
    if request.throttle != state.reassignment_throttle:
        records.append(ReassignmentThrottleRecord(request.throttle))
    return ControllerResult(records, Empty())


def _counts_towards_size(state: ClusterState, broker_id: int) -> bool:
    """Returns false for a surplus broker, and for a drained broker that may have been replaced already."""
    in_service = state.brokers_in_service()
    if broker_id in in_service:
        return len(in_service) <= state.size
    awaited = sum(drain.reason is not DrainReason.REMOVAL for drain in state.drains.values())
    return len(in_service) + awaited <= state.size


def _check_removal(state: ClusterState, broker_id: int) -> None:
    remaining = state.brokers_in_service() - {broker_id}
    online = remaining - state.fenced_brokers
    if not online:
        raise ConfigError(
            f"Cannot remove broker {broker_id}, because no other broker is online. Add a broker first, or run "
            "'rayqueue shutdown' to stop the cluster."
        )
    for _, partition in state.partitions():
        replicas = partition.target or partition.replicas
        if broker_id not in partition.replicas:
            continue
        problem = f"Cannot remove broker {broker_id}, because partition {partitions.partition_name(state, partition)}"
        # The replicas of other drained brokers need a place too.
        if len(online.union(remaining.intersection(replicas))) < len(replicas):
            raise InvalidReplicationFactor(
                f"{problem} has {len(replicas)} replicas, and only {len(online)} other brokers are online. Add a "
                "broker first, or reassign the partition to fewer brokers."
            )
        if not state.is_online(partition, partition.leader):
            raise NotEnoughReplicas(
                f"{problem} is offline and cannot be copied. Start one of its brokers, or delete the topic."
            )


def on_broker_online(state: ClusterState, broker: BrokerRecord) -> list[Record]:
    """Returns the records for a broker that registers or is unfenced. `state` has its previous registration."""
    previous = state.brokers.get(broker.broker_id)
    if previous is None:
        size = len(state.brokers_in_service()) + 1
        return [ClusterSizeRecord(size)] if size > state.size else []
    reason = state.drain_reason(broker.broker_id)
    has_left_node = reason is DrainReason.NODE_DRAIN and broker.node_id != previous.node_id
    return [BrokerDrainRecord(broker.broker_id, None)] if has_left_node or reason is DrainReason.NODE_LOSS else []


def move_partitions(state: ClusterState) -> Iterator[PartitionRecord]:
    """Yields the next moves of leaders and replicas off the drained brokers. The caller must replay each record."""
    for _, partition in state.partitions():
        if record := partitions.elect_in_service(state, partition):
            yield record
    yield from islice(_move_replicas(state), MAX_MOVES_PER_STEP)


def _move_replicas(state: ClusterState) -> Iterator[PartitionRecord]:
    sources = {broker_id for broker_id, drain in state.drains.items() if drain.move_replicas}
    targets = state.brokers_in_service() - state.fenced_brokers
    placer = placed_topic = None
    for topic, partition in state.partitions():
        replicas = partition.target or partition.replicas
        if sources.isdisjoint(replicas) or targets.issubset(replicas):
            continue
        if not state.is_online(partition, partition.leader):
            continue  # There is no log to copy.
        placer = placer or ReplicaPlacer(state)
        if topic is not placed_topic:
            placer.begin_topic(topic.overrides, len(topic.partitions), topic.partitions)
            placed_topic = topic
        for broker_id in sorted(sources.intersection(replicas)):
            replicas = placer.replace(replicas, broker_id)
        try:
            record = partitions.reassign(state, partition, replicas)
        except ConfigError, NotEnoughReplicas:
            continue  # The move would endanger records now. The next step tries again, and `status` shows the wait.
        if record:
            yield record
