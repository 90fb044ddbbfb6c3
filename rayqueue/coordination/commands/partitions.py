"""Commands about partitions that exist: leaders that change their ISR, and elections that somebody asks for."""

from __future__ import annotations

import msgspec

from rayqueue.coordination.commands.processes import check_serves
from rayqueue.coordination.commands.result import Result, Surroundings
from rayqueue.coordination.leadership import after_failure, prefer, uncleanly, with_isr, without
from rayqueue.coordination.records import BrokerLeavingRecord, PartitionRecord, Record
from rayqueue.coordination.state import ClusterState, Topic
from rayqueue.coordination.unclean import after_lost_records
from rayqueue.errors import (
    ClusterMismatch,
    FencedLeaderEpoch,
    NotLeaderOrFollower,
    ProtocolError,
    RayQueueError,
    UnknownTopicOrPartition,
)
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import (
    AlterPartition,
    AlterPartitionsRequest,
    AlterPartitionsResponse,
    ControlledShutdownRequest,
    ControlledShutdownResponse,
    ElectLeadersRequest,
    ElectLeadersResponse,
    Resignation,
    ResignRequest,
)


def alter_partitions(state: ClusterState, request: AlterPartitionsRequest, _: Surroundings) -> Result:
    """A leader changes who is in sync (KIP-497): compare and set on the partition epoch, each partition on its own.

    Each member is named with the incarnation whose log the leader has seen to be caught up (KIP-903): one that has been
    restarted since may have lost what it had, and is refused.

    Raises:
        ClusterMismatch: the caller has a successor, or counts as gone.
    """
    check_serves(state, request)
    records: list[Record] = []
    errors = []
    for change in request.partitions:
        try:
            record = _altered(state, request, change)
            errors.append("")
        except RayQueueError as error:
            errors.append(type(error).__name__)
        else:
            if record is not None:
                records.append(record)
    return Result(records, AlterPartitionsResponse(-1, errors))


def resign(state: ClusterState, request: ResignRequest, _: Surroundings) -> Result:
    """Replicas that cannot write (see `leadership`), or have lost records (see `unclean`).

    Where nothing changes the caller has no part any more, or the partition has changed: the caller will hear of that,
    and ask again if it has to.

    Raises:
        ClusterMismatch: the caller has a successor, or counts as gone.
    """
    check_serves(state, request)
    found = [_without_writer(state, request, one) for one in request.partitions]
    return Result([record for record in found if record is not None], Empty())


def _without_writer(state: ClusterState, request: ResignRequest, asked: Resignation) -> PartitionRecord | None:
    try:
        topic, partition = partition_of(state, asked.topic_id, asked.partition)
    except UnknownTopicOrPartition:
        return None  # deleted meanwhile
    if partition.leader_epoch != asked.leader_epoch or asked.partition_epoch not in (-1, partition.partition_epoch):
        return None
    if asked.disk_full:
        return without(state, topic, partition, request.broker_id, in_turn=True)
    if asked.lost:
        return after_lost_records(state, topic, partition, request.broker_id)
    return after_failure(state, topic, partition, request.broker_id, request.incarnation)


def _altered(state: ClusterState, request: AlterPartitionsRequest, change: AlterPartition) -> PartitionRecord | None:
    topic, partition = partition_of(state, change.topic_id, change.partition)
    if partition.leader != request.broker_id or state.slot_of(partition, partition.leader) != request.slot:
        raise NotLeaderOrFollower("another replica leads now")
    isr = sorted(broker_id for broker_id, _ in change.isr)
    late = change.partition_epoch < partition.partition_epoch
    if late and change.leader_epoch == partition.leader_epoch and isr == sorted(partition.isr):
        return None  # asked again, because the first answer was lost
    if change.leader_epoch != partition.leader_epoch or change.partition_epoch != partition.partition_epoch:
        raise FencedLeaderEpoch(
            f"epochs {change.leader_epoch}, {change.partition_epoch} are over: "
            f"{partition.leader_epoch}, {partition.partition_epoch} are the partition's"
        )
    if partition.leader not in isr or len(set(isr)) < len(isr) or not set(isr) <= set(partition.replicas):
        raise ProtocolError(f"an ISR {isr} of leader {partition.leader} with replicas {partition.replicas}")
    for broker_id, incarnation in change.isr:
        _check_member(state, partition, broker_id, incarnation)
    # The request proves that the leader is alive: replicas that started uncleanly follow it, and their logs need not be
    # compared any more.
    return msgspec.structs.replace(with_isr(state, topic, partition, isr), unclean=[])


def _check_member(state: ClusterState, partition: PartitionRecord, broker_id: int, incarnation: str) -> None:
    """A replica that joins the ISR must be there. A present member may be away: the coordinator removes it itself."""
    slot = state.slot_of(partition, broker_id)
    assert slot is not None
    actor = state.replica_actors.get((broker_id, slot))
    joins = broker_id not in partition.isr
    gone = not state.is_staying(partition, broker_id)
    if actor is None or actor.incarnation != incarnation or (joins and gone):
        raise ClusterMismatch(f"process {incarnation} of broker {broker_id} is over, or gone")


def elect_leaders(state: ClusterState, request: ElectLeadersRequest, _: Surroundings) -> Result:
    """Gives partitions to the leaders that placement wanted, where those are in sync; or, unclean, gives those that
    have none to whoever is there. None: all partitions."""
    records: list[Record] = []
    wanted = [(t.topic_id, p.partition) for t, p in state.partitions()] if request.keys is None else request.keys
    errors = []
    for topic_id, number in wanted:
        try:
            topic, partition = partition_of(state, topic_id, number)
        except RayQueueError as error:
            errors.append(type(error).__name__)
            continue
        record = uncleanly(state, topic, partition, True) if request.unclean else prefer(state, topic, partition)
        if record is not None:
            records.append(record)
        led = state.is_there(partition, partition.leader) if request.unclean else _by_preferred(partition)
        errors.append("" if record is not None or led else "NotEnoughReplicas")
    return Result(records, ElectLeadersResponse(-1, len(records), errors))


def _by_preferred(partition: PartitionRecord) -> bool:
    return partition.leader == partition.replicas[0]


def controlled_shutdown(state: ClusterState, request: ControlledShutdownRequest, _: Surroundings) -> Result:
    """A broker is about to end: what its replica actors lead is led by others, and they leave every ISR, before that.

    Raises:
        ClusterMismatch: this process of the broker has a successor.
    """
    broker = state.brokers.get(request.broker_id)
    if broker is None or broker.incarnation != request.incarnation:
        raise ClusterMismatch(f"process {request.incarnation} of broker {request.broker_id} is over")
    records: list[Record] = []
    leaders: set[tuple[int, int]] = set()
    remaining = 0
    for topic, partition in state.partitions():
        if broker.broker_id not in partition.isr:
            continue
        record = without(state, topic, partition, broker.broker_id)
        if record is None:
            remaining += any(state.is_staying(partition, one) for one in partition.replicas if one != broker.broker_id)
            continue
        records.append(record)
        slot = state.slot_of(record, record.leader)
        if record.leader != partition.leader and slot is not None:
            leaders.add((record.leader, slot))
    if state.leaving.get(broker.broker_id) != broker.incarnation:
        records.append(BrokerLeavingRecord(broker.broker_id, broker.incarnation))
    response = ControlledShutdownResponse(-1, remaining)
    return Result(records, response, lambda: frozenset(leaders), False, request.timeout_ms)


def partition_of(state: ClusterState, topic_id: bytes, number: int) -> tuple[Topic, PartitionRecord]:
    """The topic and the partition.

    Raises:
        UnknownTopicOrPartition: there is none such.
    """
    topic = state.topics_by_id.get(topic_id)
    if topic is None or not 0 <= number < len(topic.partitions):
        raise UnknownTopicOrPartition(f"there is no partition {number} of topic id {topic_id.hex()}")
    return topic, topic.partitions[number]
