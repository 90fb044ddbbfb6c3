"""Commands of brokers and replica actors: registration at every process start, and blocks of producer ids."""

from __future__ import annotations

from typing import Protocol

from rayqueue.coordination.commands.result import Result, Surroundings
from rayqueue.coordination.image import MetadataImage, Process
from rayqueue.coordination.leadership import after_growth, after_repair, after_start
from rayqueue.coordination.records import (
    BrokerRecord,
    BrokerStateRecord,
    CoordinatorRecord,
    GroupActorRecord,
    ProducerIdsRecord,
    Record,
    ReplicaActorRecord,
    UncleanReplica,
)
from rayqueue.coordination.state import ClusterState
from rayqueue.coordination.unclean import after_clean_start, after_unclean_start, with_log_end
from rayqueue.errors import BrokerNotAvailable, ClusterMismatch, ConfigError, ProcessReplaced, StorageError
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import (
    AllocateProducerIds,
    ProducerIdBlock,
    RegisterBroker,
    RegisterCoordinator,
    Registered,
    RegisterGroupActor,
    RegisterReplicaActor,
    ReportLogEnds,
)

PRODUCER_ID_BLOCK = 1_000
# Replica actors that a broker may register, whatever its settings say.
ALLOWED_POOL_SIZE_MAX = 256


class FromReplicaActor(Protocol):
    """A request of a replica actor's process."""

    broker_id: int
    slot: int
    incarnation: str


def admit(image: MetadataImage, process: Process, incarnation: str) -> None:
    """Raises ProcessReplaced for the registration of a process that has a successor."""
    # A copy of a killed process's registration may arrive after its successor has registered: accepting it could
    # make a dead process the leader. If the coordinator never saw that incarnation, it cannot tell the copy from a
    # successor's request, and accepts it: the living process then reads in the log that it was replaced, and ends.
    if image.is_superseded(process, incarnation):
        raise ProcessReplaced(f"process {incarnation} has a successor already: it must end")


def admit_replica_actor(image: MetadataImage, request: RegisterReplicaActor) -> None:
    """As `admit`; raises StorageError when the metadata is older than the actor's directory."""
    place = request.broker_id, request.slot
    admit(image, place, request.incarnation)
    if image.is_behind(place, request.taken, request.before or ()):  # by it, newer topics would be removed
        raise StorageError(
            f"the coordinators do not know process {request.taken}, which they had taken: an older copy of "
            "their metadata was put in its place. Bring back the newer one, or copies of the brokers' "
            "directories of the same time"
        )


def register_coordinator(state: ClusterState, request: RegisterCoordinator, _: Surroundings) -> Result:
    """A coordinator's process has started. Another directory under an id that is known is another copy of the log: the
    one before is lost, and will be taken out of the quorum."""
    record = CoordinatorRecord(
        request.coordinator_id,
        request.directory_id,
        request.incarnation,
        request.host,
        request.port,
        request.node_id,
    )
    known = state.coordinators.get(request.coordinator_id) == record
    return Result([] if known else [record], Registered(-1))


def register_broker(state: ClusterState, request: RegisterBroker, _: Surroundings) -> Result:
    """A broker process has started. The same process may ask again (its first answer was lost).

    Raises:
        ClusterMismatch: the broker id belongs to another directory.
    """
    if request.broker_id < 0 or not 1 <= request.pool_size <= ALLOWED_POOL_SIZE_MAX:
        raise ConfigError(
            f"a broker has an id from 0 and 1 to {ALLOWED_POOL_SIZE_MAX} replica actors, "
            f"not id {request.broker_id} and {request.pool_size}"
        )
    known = state.brokers.get(request.broker_id)
    if known is not None and known.directory_id != request.directory_id:
        raise ClusterMismatch(
            f"broker id {request.broker_id} belongs to directory {known.directory_id}, not {request.directory_id}: "
            "give back the broker's old directory, or let this one start under a new id"
        )
    record = BrokerRecord(
        request.broker_id,
        request.directory_id,
        request.incarnation,
        request.host,
        request.port,
        request.node_id,
        request.pool_size,
    )
    if known != record:
        has_more = known is not None and known.pool_size < record.pool_size
        changed = after_growth(state, record.broker_id, record.pool_size) if has_more else []
        return Result([record, *changed], Registered(-1))
    alive = bool(state.alive.get(request.broker_id))
    return Result([] if alive else [BrokerStateRecord(request.broker_id, True)], Registered(-1))


def register_replica_actor(state: ClusterState, request: RegisterReplicaActor, _: Surroundings) -> Result:
    """A replica actor's process has started: see `leadership.after_start`. The rules of `unclean` apply if records of
    the earlier process may be lost: the new process says so, or its directory does not know the incarnation before it.

    Raises:
        BrokerNotAvailable: its broker has not registered yet, or only with another number of replica actors: this one
            would not hear of the partitions that it is to have from then on. ClusterMismatch: there is no such slot.
    """
    broker = state.brokers.get(request.broker_id)
    if broker is None or request.pool_size not in (0, broker.pool_size):
        raise BrokerNotAvailable(f"broker {request.broker_id} has not registered yet: try again")
    if not 0 <= request.slot < broker.pool_size:
        raise ClusterMismatch(
            f"broker {request.broker_id} has replica actors 0 to {broker.pool_size - 1}, not {request.slot}"
        )
    place = request.broker_id, request.slot
    known = state.replica_actors.get(place)
    if known is not None and known.incarnation == request.incarnation:
        return Result([], Registered(-1))
    started = ReplicaActorRecord(request.broker_id, request.slot, request.incarnation, request.host, request.port)
    is_older = known is not None and request.before is not None and known.incarnation not in request.before
    if request.unclean or is_older:
        return Result([started, *after_unclean_start(state, *place, is_older)], Registered(-1))
    changed, waited_for = after_start(state, *place), after_clean_start(state, *place)
    return Result([started, *changed, *waited_for], Registered(-1))


def register_group_actor(state: ClusterState, request: RegisterGroupActor, _: Surroundings) -> Result:
    """A process of a broker's group coordinator has started.

    Raises:
        BrokerNotAvailable: its broker has not registered yet.
    """
    if request.broker_id not in state.brokers:
        raise BrokerNotAvailable(f"broker {request.broker_id} has not registered yet: try again")
    record = GroupActorRecord(request.broker_id, request.incarnation, request.host, request.port)
    known = state.group_actors.get(request.broker_id) == record
    return Result([] if known else [record], Registered(-1))


def report_log_ends(state: ClusterState, request: ReportLogEnds, _: Surroundings) -> Result:
    """Replicas that started uncleanly say where their logs end; the highest leads when all have (`unclean`). So do
    those whose log could not be opened at first, and is open now.

    Raises:
        ClusterMismatch: the caller has a successor, or counts as gone.
    """
    check_serves(state, request)
    records: list[Record] = []
    for log in request.logs:
        topic = state.topics_by_id.get(log.topic_id)
        if topic is None or not 0 <= log.partition < len(topic.partitions):
            continue  # deleted meanwhile
        partition = topic.partitions[log.partition]
        if partition.leader_epoch == log.leader_epoch and state.slot_of(partition, request.broker_id) == request.slot:
            open_now = after_repair(state, topic, partition, request.broker_id, request.incarnation)
            partition = open_now or partition
            known = UncleanReplica(request.broker_id, log.last_epoch, log.log_end, log.has_hole)
            record = with_log_end(state, partition, known) or open_now
            if record is not None:
                records.append(record)
    return Result(records, Empty())


def check_serves(state: ClusterState, caller: FromReplicaActor) -> None:
    """Refuses a replica actor's process that serves nothing any more.

    Raises:
        ClusterMismatch: it has a successor, or counts as gone.
    """
    key = caller.broker_id, caller.slot
    actor = state.replica_actors.get(key)
    if actor is None or actor.incarnation != caller.incarnation or key in state.lost:
        raise ClusterMismatch(f"process {caller.incarnation} of replica actor {key} serves nothing any more")


def allocate_producer_ids(state: ClusterState, request: AllocateProducerIds, _: Surroundings) -> Result:
    """Hands a broker a block of producer ids that nobody else gets."""
    first = state.next_producer_id
    return Result([ProducerIdsRecord(first + PRODUCER_ID_BLOCK)], ProducerIdBlock(first, PRODUCER_ID_BLOCK))
