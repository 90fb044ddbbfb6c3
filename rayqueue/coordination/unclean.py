"""Replicas that may lack what was acked: their logs are compared before one of them leads (KIP-966).

Either the replica's process started uncleanly, and records that were not fsynced may be lost; or the replica found less
on its disk than was durable, or, where no machine went down, than was written. Such a replica leaves ISR and ELR, and
has to follow a leader again. If no other member is left, nobody leads until every member of the last ISR and ELR has
come back and reported where its log ends. Then the one with the highest (last leader epoch, log end) leads: its log has
every acked record that is still on any of their disks. A replica that was the only member leads at once, because there
is no other log to compare.

Replicas that left in this way are remembered (`PartitionRecord.unclean`) until the leader has asked for an ISR, which
proves that it is alive. Without that proof, the leader may have gone down in the same power failure, and may not have
come back yet to say so.

A replica that reports lost records, or starts on an older copy of its directory, may have been the only one in sync,
while others hold more than it does now. So if nobody can lead then, the logs of all replicas are compared, including
those that were out of sync.

If the topic flushes before each ack, an unclean start cannot lose acked records, and is treated like a clean one,
unless the directory is an older copy, which may lack them.

Every function gives the records of the partitions that change, and changes nothing.
"""

from __future__ import annotations

import msgspec

from rayqueue.coordination.leadership import led_by, started, taken_over
from rayqueue.coordination.records import PartitionRecord, UncleanReplica
from rayqueue.coordination.state import NO_LEADER, ClusterState, Topic, replicas_before


def after_unclean_start(
    state: ClusterState, broker_id: int, slot: int, is_older: bool = False
) -> list[PartitionRecord]:
    """A replica actor has a new process, and its machine may have lost what the earlier process had written. is_older:
    also what was fsynced, because the directory is an older copy."""
    changed = []
    for topic, partition in state.partitions_on(broker_id, slot):
        if state.configs(topic)["flush.messages"] == "1" and not is_older:
            record = started(state, topic, partition, broker_id) or _asked_anew(state, partition, broker_id)
        else:
            record = (after_lost_records if is_older else _distrusted)(state, topic, partition, broker_id)
            if record is not None:
                record = _by_log(state, record, broker_id) or record
        if record is not None:
            changed.append(record)
    return changed


def after_clean_start(state: ClusterState, broker_id: int, slot: int) -> list[PartitionRecord]:
    """A new process, and all that the one before had written is there: it may be the one that was waited for."""
    found = [_asked_anew(state, partition, broker_id) for _, partition in state.partitions_on(broker_id, slot)]
    return [record for record in found if record is not None]


def after_come_back(state: ClusterState, broker_id: int, slot: int) -> list[PartitionRecord]:
    """The same process is heard of again: it may be the one that was waited for."""
    found = [_by_log(state, partition, broker_id) for _, partition in state.partitions_on(broker_id, slot)]
    return [record for record in found if record is not None]


def _asked_anew(state: ClusterState, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    """The partition once a replica has a new process: its files may have lost something since the one before said where
    its log ends."""
    return with_log_end(state, partition, UncleanReplica(broker_id)) or _by_log(state, partition, broker_id)


def with_log_end(state: ClusterState, partition: PartitionRecord, known: UncleanReplica) -> PartitionRecord | None:
    """The partition once this is known of a replica's log; None when that is asked of it no more."""
    unclean = [known if one.broker_id == known.broker_id else one for one in partition.unclean]
    if not awaits_logs(partition) or unclean == partition.unclean:
        return None
    record = msgspec.structs.replace(partition, unclean=unclean, partition_epoch=partition.partition_epoch + 1)
    return _by_log(state, record, known.broker_id) or record


def awaits_logs(partition: PartitionRecord) -> bool:
    """Whether nobody may lead before all logs are compared: until then they stay as they are."""
    return partition.leader == NO_LEADER and not (partition.isr or partition.elr) and bool(partition.unclean)


def after_lost_records(
    state: ClusterState, topic: Topic, partition: PartitionRecord, broker_id: int
) -> PartitionRecord | None:
    """The partition once it is known that a replica's log lacks records which were durable; None when that changes
    nothing."""
    record = _distrusted(state, topic, partition, broker_id)
    if record is None or record.leader != NO_LEADER:
        return record
    listed = {*record.isr, *record.elr, *(one.broker_id for one in record.unclean)}
    others = [UncleanReplica(one) for one in replicas_before(partition) if one not in listed]
    return msgspec.structs.replace(record, unclean=[*record.unclean, *others])


def _distrusted(
    state: ClusterState, topic: Topic, partition: PartitionRecord, broker_id: int
) -> PartitionRecord | None:
    """The partition without this replica in ISR and ELR, whose log may have lost what was acked; None when that changes
    nothing."""
    known = [one.broker_id for one in partition.unclean]
    if broker_id not in (*partition.isr, *partition.elr, *known):
        return None
    others = [one for one in partition.unclean if one.broker_id != broker_id]
    if partition.leader != NO_LEADER:  # under a leader, logs may have changed since their ends were reported
        others = [UncleanReplica(one.broker_id) for one in others]
    record = msgspec.structs.replace(
        partition,
        isr=[one for one in partition.isr if one != broker_id],
        elr=[one for one in partition.elr if one != broker_id],
        unclean=[*others, UncleanReplica(broker_id)],
    )
    if partition.leader in record.isr:
        return msgspec.structs.replace(record, partition_epoch=partition.partition_epoch + 1)
    able = [one for one in (*record.isr, *record.elr) if state.is_there(partition, one)]
    if able:
        return taken_over(state, topic, record, able[0])
    epoch = partition.leader_epoch + (partition.leader != NO_LEADER)
    return msgspec.structs.replace(
        record, leader=NO_LEADER, leader_epoch=epoch, partition_epoch=partition.partition_epoch + 1
    )


def _by_log(state: ClusterState, partition: PartitionRecord, there: int) -> PartitionRecord | None:
    """The partition led by the replica with the highest log; None while some are not known, or that one is away.

    Args:
        there: a replica that is there, though the state may not know it yet.
    """
    unclean = partition.unclean
    if not awaits_logs(partition) or (len(unclean) > 1 and any(one.log_end < 0 for one in unclean)):
        return None
    highest = max((one.last_epoch, one.log_end, not one.has_hole) for one in unclean)
    # Whole logs with the same end hold the same: the first of those that are there, by placement, will do.
    able = {one.broker_id for one in unclean if (one.last_epoch, one.log_end, not one.has_hole) == highest}
    present = (one for one in partition.replicas if one in able and (one == there or state.is_there(partition, one)))
    best = next(present, None)
    if best is None:
        return None
    alone = msgspec.structs.replace(partition, isr=[best], partition_epoch=partition.partition_epoch + 1)
    return msgspec.structs.replace(led_by(alone, best), unclean=[])
