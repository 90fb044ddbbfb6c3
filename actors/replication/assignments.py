"""What the metadata log says of a partition to one of its replicas, and what that says of a log that is not sound.

Pure: the simulator's replicas go by the same rules.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rayqueue.config.topic import TopicConfig
from rayqueue.coordination.metadata import ClusterState, PartitionRecord, ReplicaActorRecord, UncleanReplica
from rayqueue.protocol.controller import Endpoint
from rayqueue.replication import events as ev


def actors_of(state: ClusterState, record: PartitionRecord) -> Iterator[ReplicaActorRecord]:
    """The replica actors that host a partition, as far as they have registered."""
    for broker_id in record.replicas:
        slot = state.slot_of(record, broker_id)
        actor = None if slot is None else state.replica_actors.get((broker_id, slot))
        if actor is not None:
            yield actor


def assignment_of(state: ClusterState, record: PartitionRecord, me: int) -> ev.Assignment:
    """What the metadata log says of a partition to its replica on broker `me`."""
    incarnations = {actor.broker_id: actor.incarnation for actor in actors_of(state, record)}
    is_asked = record.awaits_log_ends and UncleanReplica(me) in record.unclean
    return ev.Assignment(
        record.leader,
        record.leader_epoch,
        record.partition_epoch,
        record.replicas,
        record.isr,
        incarnations,
        report=is_asked or (me in record.suspect and me in record.isr) or incarnations.get(me) in record.offline,
    )


class Told(NamedTuple):
    """What the metadata log says of a partition, for its machine and for its hands."""

    assignment: ev.Assignment
    peers: dict[int, Endpoint]
    config: TopicConfig


def told_of(state: ClusterState, record: PartitionRecord, me: int, config: TopicConfig) -> Told:
    """`assignment_of`, with the other replicas' processes and the topic's settings."""
    others = (one for one in actors_of(state, record) if one.broker_id != me)
    peers = {one.broker_id: Endpoint(one.broker_id, one.host, one.port, one.incarnation) for one in others}
    return Told(assignment_of(state, record, me), peers, config)


def is_counted_on(record: PartitionRecord, me: int) -> bool:
    """Whether the replica on broker `me` counts as one that holds all that was acked, and there are others to compare
    it with."""
    return me in (*record.isr, *record.elr) and len(record.replicas) > 1 and me not in record.suspect


def resignation(record: PartitionRecord, me: int, incarnation: str, lost: bool) -> ev.Resign | None:
    """What the replica on broker `me` asks for when its log cannot be opened, or has lost records; None: nobody counts
    on it, or the coordinator knows.

    Args:
        incarnation: of its process.
    """
    if me not in (*record.isr, *record.elr) or (incarnation in record.offline and not lost):
        return None
    return ev.Resign(record.leader_epoch, lost=lost, partition_epoch=record.partition_epoch)
