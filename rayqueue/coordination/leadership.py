"""Who leads a partition, and who is in sync: what the loss or the start of a replica actor's process changes.

::

    lost     in sync, others are too  -> out of the ISR; a leader's place goes to the first of the others that is alive
             the last one in sync     -> an eligible one that is alive leads; if there is none, the last one is waited
                                         for: only it is known to hold every acked record
    failed   (its log has) as lost, though the process is there, until that has started anew. The last one is waited for
             where another is eligible; else it stays the leader, and tells its clients why it serves none
    full     (its disk is) as lost, but while nobody else is in sync it leads on; and a leader's place goes round: the
             disks of others may be full, too
    leaving  as lost, but while nobody else is in sync it leads on, and it does not lead again
    started  as above, for the process before it, whose loss nobody may have noticed; then
             leader, or eligible where the leader's process is gone -> leads, under a new leader epoch

In this table, "others" are only replicas that the coordinator hears at present. After a stop of the whole cluster, and
at a new coordinator, processes that are gone for good do not count as lost yet: without this rule, the first replica to
come back would hand its partitions to them.

Each process start is a new incarnation. Its replicas have to follow the leader again before they count as in sync, even
if their files are complete (KIP-903). So the coordinator takes them out of the ISR first, and only the leader asks for
them to be put back.

A replica that leaves an ISR which thereby falls below `min.insync.replicas` holds everything below the high watermark,
which cannot move until the ISR has grown again: it is kept as eligible (ELR, KIP-966).

An election is unclean if the new leader is neither in sync nor eligible: records that only others hold are then lost.
It happens only on request (`elect_leaders(unclean=True)`, or the topic's unclean.leader.election.enable), and never
while a clean choice is there.

Every function gives the records of the partitions that change, and changes nothing.
"""

from __future__ import annotations

import msgspec

from rayqueue.coordination.records import PartitionRecord
from rayqueue.coordination.state import NO_LEADER, ClusterState, Topic, replicas_before


def after_lost_process(state: ClusterState, broker_id: int, slot: int) -> list[PartitionRecord]:
    """The process of a replica actor is gone."""
    found = [_lost(state, *one, broker_id) for one in state.partitions_on(broker_id, slot)]
    return [record for record in found if record is not None]


def _lost(state: ClusterState, topic: Topic, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    record = without(state, topic, partition, broker_id)
    if record is None and partition.leader == broker_id:
        record = cleanly(state, topic, partition)
    return record


def after_start(state: ClusterState, broker_id: int, slot: int) -> list[PartitionRecord]:
    """A replica actor has a new process.

    Partitions that it continues to lead get a new leader epoch: the new process may have cut a torn tail from its log,
    and under the old epoch it would write other records at the same (epoch, offset).
    """
    found = [started(state, *one, broker_id) for one in state.partitions_on(broker_id, slot)]
    return [record for record in found if record is not None]


def after_growth(state: ClusterState, broker_id: int, pool_size: int) -> list[PartitionRecord]:
    """A broker starts with more replica actors than it had. Partitions that move to the new actors are led by other
    replicas, if there are any: a new actor has not registered yet, so no session expires, however long it takes."""
    found = []
    for topic, partition in state.partitions():
        if broker_id in partition.replicas:
            slot = partition.slots[partition.replicas.index(broker_id)] % pool_size
            if (broker_id, slot) not in state.replica_actors:
                found.append(without(state, topic, partition, broker_id))
    return [record for record in found if record is not None]


def started(state: ClusterState, topic: Topic, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    """One partition of a replica actor that has a new process; None when nothing changes."""
    record = without(state, topic, partition, broker_id)
    if record is None and (partition.leader == broker_id or _orphaned(state, partition, broker_id)):
        record = taken_over(state, topic, partition, broker_id)
    return record


def after_return(state: ClusterState, broker_id: int, slot: int) -> list[PartitionRecord]:
    """The same incarnation of a process is heard again. Where its replica is in sync or eligible and the leader is
    gone, it leads; where it leads already, replicas that were lost meanwhile leave the ISR."""
    found = [_heard(state, *one, broker_id) for one in state.partitions_on(broker_id, slot)]
    return [record for record in found if record is not None]


def _heard(state: ClusterState, topic: Topic, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    if partition.leader != broker_id:
        return taken_over(state, topic, partition, broker_id) if _orphaned(state, partition, broker_id) else None
    there = [member for member in partition.isr if state.is_there(partition, member)]
    return with_isr(state, topic, partition, there) if broker_id in there and there != partition.isr else None


def after_failure(
    state: ClusterState, topic: Topic, partition: PartitionRecord, broker_id: int, incarnation: str
) -> PartitionRecord | None:
    """The partition once the log of a replica has failed under this process; None when that is known, and changes
    nothing."""
    if incarnation in partition.failed:
        return None
    actors = (state.replica_actors.get((one, state.slot_of(partition, one) or 0)) for one in partition.replicas)
    present = {actor.incarnation for actor in actors if actor is not None}
    failed = [incarnation, *(one for one in partition.failed if one in present)]
    partition = msgspec.structs.replace(partition, failed=failed)
    record = _lost(state, topic, partition, broker_id)
    if record is not None:
        return record
    partition = msgspec.structs.replace(partition, partition_epoch=partition.partition_epoch + 1)
    others = {*partition.isr, *partition.elr} - {broker_id}
    return led_by(partition, NO_LEADER) if partition.leader == broker_id and others else partition


def after_repair(
    state: ClusterState, topic: Topic, partition: PartitionRecord, broker_id: int, incarnation: str
) -> PartitionRecord | None:
    """The partition once a log that counted as failed is open, under the same process; None when it did not."""
    if incarnation not in partition.failed:
        return None
    failed = [one for one in partition.failed if one != incarnation]
    record = msgspec.structs.replace(partition, failed=failed, partition_epoch=partition.partition_epoch + 1)
    is_wanted = partition.leader != broker_id and _orphaned(state, record, broker_id)
    return taken_over(state, topic, record, broker_id) if is_wanted else record


def prefer(state: ClusterState, topic: Topic, partition: PartitionRecord) -> PartitionRecord | None:
    """The partition led by the first of its replicas (where placement wanted its leader); None when it is already, or
    when that one is not in sync, or away."""
    first = partition.replicas[0]
    if partition.leader == first or first not in partition.isr or not state.is_staying(partition, first):
        return None
    return led_by(with_isr(state, topic, partition, partition.isr), first)


def cleanly(state: ClusterState, topic: Topic, partition: PartitionRecord) -> PartitionRecord | None:
    """If the leader is gone: the partition led by an in-sync or eligible replica that is there. None: nothing to do, or
    no such replica."""
    if state.is_there(partition, partition.leader):
        return None
    able = _by_choice(state, partition, {*partition.isr, *partition.elr})
    return taken_over(state, topic, partition, able[0]) if able else None


def uncleanly(
    state: ClusterState, topic: Topic, partition: PartitionRecord, added_too: bool = False
) -> PartitionRecord | None:
    """If the leader is gone and no in-sync or eligible replica is there: the partition led by any that is (KIP-460).

    Records that the new leader lacks are lost, so it alone is in sync and no other is eligible: they follow its log
    now. None when the leader is there, or no replica is.

    Args:
        added_too: as a last resort, also by a replica that is just being added: it may have nothing at all.
    """
    if state.is_there(partition, partition.leader):
        return None
    record = cleanly(state, topic, partition)
    if record is not None:
        return record
    able = _by_choice(state, partition, set(partition.replicas if added_too else replicas_before(partition)))
    if partition.leader == NO_LEADER:
        # First the highest (last epoch, log end) that was reported, then the logs of which nothing is known, then those
        # that are known to be empty.
        ends = {one.broker_id: (one.last_epoch, one.log_end) for one in partition.unclean if one.log_end >= 0}
        able.sort(key=lambda one: ends.get(one, (0, -1)), reverse=True)
    if not able:
        return None
    alone = msgspec.structs.replace(partition, isr=able[:1], elr=[], partition_epoch=partition.partition_epoch + 1)
    record = led_by(alone, able[0])
    return msgspec.structs.replace(record, unclean_epoch=record.leader_epoch, unclean=[])


def _by_choice(
    state: ClusterState, partition: PartitionRecord, members: set[int], after: int | None = None
) -> list[int]:
    """Those of them that are heard, the best leader first: in the order of placement, those about to end last. after:
    the order begins behind this one, and goes round."""
    order = partition.replicas
    if after in order:
        at = order.index(after) + 1
        order = order[at:] + order[:at]
    there = [member for member in order if member in members and state.is_heard(partition, member)]
    return sorted(there, key=lambda member: not state.is_staying(partition, member))


def with_isr(state: ClusterState, topic: Topic, partition: PartitionRecord, isr: list[int]) -> PartitionRecord:
    """The partition with another ISR under the same leader."""
    elr = _eligible(state, topic, partition, isr)
    return msgspec.structs.replace(partition, isr=isr, elr=elr, partition_epoch=partition.partition_epoch + 1)


def without(
    state: ClusterState, topic: Topic, partition: PartitionRecord, broker_id: int, in_turn: bool = False
) -> PartitionRecord | None:
    """The partition without this replica in sync; None when that changes nothing, or when no other in sync is heard.

    Args:
        in_turn: the one behind it leads in its place, not the first.
    """
    rest = [member for member in partition.isr if member != broker_id]
    heard = _by_choice(state, partition, set(rest), broker_id if in_turn else None)
    if broker_id not in partition.isr or not heard:
        return None
    record = with_isr(state, topic, partition, rest)
    stays = partition.leader in rest and state.is_there(partition, partition.leader)
    return record if stays else led_by(record, heard[0])


def _orphaned(state: ClusterState, partition: PartitionRecord, broker_id: int) -> bool:
    """Whether the leader's process is gone and this replica could take its place."""
    return broker_id in (*partition.isr, *partition.elr) and not state.is_there(partition, partition.leader)


def taken_over(state: ClusterState, topic: Topic, partition: PartitionRecord, leader: int) -> PartitionRecord:
    """The partition led by a replica that has all of it, together with those in sync that are there."""
    isr = [member for member in partition.isr if member != leader and state.is_there(partition, member)]
    return led_by(with_isr(state, topic, partition, sorted([*isr, leader])), leader)


def led_by(partition: PartitionRecord, leader: int) -> PartitionRecord:
    """The partition led by another replica, under the next leader epoch: above all that its logs have reported, also
    where the metadata are an older copy."""
    highest = max([partition.leader_epoch, *(one.last_epoch for one in partition.unclean)])
    return msgspec.structs.replace(partition, leader=leader, leader_epoch=highest + 1)


def _eligible(state: ClusterState, topic: Topic, partition: PartitionRecord, isr: list[int]) -> list[int]:
    if len(isr) >= int(state.configs(topic)["min.insync.replicas"]):
        return []
    return sorted({*partition.elr, *partition.isr} - set(isr))
