"""The controller's rules for partitions: leader election, the ISR, log recovery and reassignment.

The goal of every rule is that the leader has all committed records. Three lists track the replicas that can have them:

* The **ISR** has the in-sync replicas. The controller removes a replica when it is fenced, restarts, resigns or shuts
  down, but only if another member is connected. Only the leader adds replicas (KIP-497). A restarted replica must
  catch up again even if its files are complete (KIP-903).
* The **ELR** has the replicas that left an ISR which then had fewer than `min.insync.replicas` members. The high
  watermark cannot advance in that state, so they still have every committed record (KIP-966).
* The **unclean** list has former members of either list that may have lost unsynced records. If the ISR and the ELR are
  empty, the partition has no leader until all these replicas have reported their log ends. The one with the highest
  last leader epoch and end offset is then elected. Its log has every committed record that is still on any of their
  disks. The list is cleared when the leader changes the ISR. Until then, the leader may have been hit by the same power
  failure without the controller knowing.

An *unclean election* chooses a replica without these rules and can lose acknowledged records. It happens only on
request or with `unclean.leader.election.enable`, and never while a clean election is possible.

A replica that finds corrupt or missing data becomes *suspect*. See `mark_suspect`. One that finds a corrupt batch in
the background is only *damaged* for as long as the writes need it. See `release_damaged`. No replica is removed while a
suspect or damaged one would remain.

The metadata records every event after which the leader may lack committed records: an unclean election, an election by
log end, and a salvage. Without such an event, a follower keeps its committed records and reports a leader that lacks
them. See `replace_suspect_leader`.

The functions that take a partition return its next record, or `None` if nothing changes. They never modify the state.

A replica actor lists its logs when it registers. A replica without a log is no candidate while another one is in the
ISR or the ELR. Otherwise it leads only after the logs of all replicas have been compared.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from msgspec.structs import replace

from rayqueue.common.metadata.records import (
    NO_LEADER,
    ConfigRecord,
    DamageRecord,
    PartitionRecord,
    ReassignmentThrottleRecord,
    Record,
    UncleanReplica,
    can_repair_from,
)
from rayqueue.common.metadata.state import MIN_INSYNC_REPLICAS, ClusterState, effective_configs
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import (
    AlterPartition,
    AlterPartitionsRequest,
    AlterPartitionsResponse,
    ElectLeadersRequest,
    ElectLeadersResponse,
    LogEnd,
    NamedError,
    ReassignPartitionsRequest,
    ReassignPartitionsResponse,
    ReportLogEnds,
    Resignation,
    ResignReason,
    ResignRequest,
)
from rayqueue.errors import (
    ClusterMismatch,
    ConfigError,
    FencedLeaderEpoch,
    InvalidReplicaAssignment,
    NoReassignmentInProgress,
    NotEnoughReplicas,
    NotLeaderOrFollower,
    ProtocolError,
    RayQueueError,
    UnknownTopicOrPartition,
)
from rayqueue.server.controller.result import ControllerResult

# --- Building blocks ---


def _changed(partition: PartitionRecord, **changes: Any) -> PartitionRecord:
    """Applies field changes and increments the partition epoch."""
    return replace(partition, **changes, partition_epoch=partition.partition_epoch + 1)


def _with_leader(partition: PartitionRecord, leader: int) -> PartitionRecord:
    """Starts the next leader epoch. It exceeds all reported epochs, even if the metadata was restored from a backup."""
    highest = max([partition.leader_epoch, *(replica.last_epoch for replica in partition.unclean)])
    return replace(partition, leader=leader, leader_epoch=highest + 1)


def with_next_leader_epoch(partition: PartitionRecord) -> PartitionRecord:
    """Makes the same leader start another epoch."""
    return _with_leader(_changed(partition), partition.leader)


def _with_possible_loss(partition: PartitionRecord) -> PartitionRecord:
    """Records that the new leader's log is the truth, even if it lacks records that a follower knows as committed."""
    return replace(partition, loss_epoch=partition.leader_epoch)


def _with_isr(state: ClusterState, partition: PartitionRecord, isr: list[int]) -> PartitionRecord:
    return _changed(partition, isr=isr, elr=_next_elr(state, partition, isr))


def _next_elr(state: ClusterState, partition: PartitionRecord, isr: list[int]) -> list[int]:
    if len(isr) >= state.min_insync_replicas(partition.topic_id):
        return []
    return sorted({*partition.elr, *partition.isr} - set(isr))


def clear_elrs(partitions: Iterable[PartitionRecord], min_insync_replicas: int) -> list[PartitionRecord]:
    """Empties the ELR of each partition whose high watermark can advance under a new `min.insync.replicas`.

    The other partitions keep their ELRs, which may have the only replicas with all committed records.
    """
    return [_changed(one, elr=[]) for one in partitions if one.elr and len(one.isr) >= min_insync_replicas]


def _rank_leaders(
    state: ClusterState, partition: PartitionRecord, replicas: Collection[int], after: int | None = None
) -> list[int]:
    """Returns the connected `replicas` in assignment order, with those that should not lead last.

    Being unfenced is not enough. After a controller failover or a restart of the cluster, dead processes stay unfenced
    for a while, and the first replica to return would hand its partitions to them.

    If `after` is given, the order starts after that replica and wraps around.
    """
    order = partition.replicas
    if after in order:
        start = order.index(after) + 1
        order = order[start:] + order[:start]
    connected = [replica for replica in order if replica in replicas and state.is_connected(partition, replica)]
    return sorted(connected, key=lambda replica: not state.should_lead(partition, replica))


def _elect(state: ClusterState, partition: PartitionRecord, leader: int) -> PartitionRecord:
    """Elects a member of the ISR or the ELR. The new ISR has the leader and the online members of the old one."""
    followers = [replica for replica in partition.isr if replica != leader and state.is_online(partition, replica)]
    return _with_leader(_with_isr(state, partition, sorted([*followers, leader])), leader)


def _can_take_over(state: ClusterState, partition: PartitionRecord, broker_id: int) -> bool:
    return broker_id in (*partition.isr, *partition.elr) and not state.is_online(partition, partition.leader)


def remove_from_isr(
    state: ClusterState, partition: PartitionRecord, broker_id: int, rotate: bool = False
) -> PartitionRecord | None:
    """Removes a replica from the ISR if another member is connected, and elects a leader if necessary.

    With `rotate`, the next replica in assignment order is elected instead of the first.
    """
    rest = [replica for replica in partition.isr if replica != broker_id]
    ranked = _rank_leaders(state, partition, rest, broker_id if rotate else None)
    if broker_id not in partition.isr or not ranked:
        return None
    record = _with_isr(state, partition, rest)
    keeps_leader = partition.leader in rest and state.is_online(partition, partition.leader)
    return record if keeps_leader else _with_leader(record, ranked[0])


# --- Elections ---


def elect_preferred(state: ClusterState, partition: PartitionRecord) -> PartitionRecord | None:
    """Elects the first replica if it is in sync and should lead."""
    return _transfer_leadership(state, partition, partition.replicas[0])


def elect_in_service(state: ClusterState, partition: PartitionRecord) -> PartitionRecord | None:
    """Replaces a leader whose broker is out of service. That replica stays in the ISR."""
    if partition.leader not in state.drains:
        return None
    ranked = _rank_leaders(state, partition, partition.isr)
    return _transfer_leadership(state, partition, ranked[0]) if ranked else None


def _transfer_leadership(state: ClusterState, partition: PartitionRecord, leader: int) -> PartitionRecord | None:
    if partition.leader == leader or leader not in partition.isr or not state.should_lead(partition, leader):
        return None
    return _with_leader(_with_isr(state, partition, partition.isr), leader)


def _elect_clean(state: ClusterState, partition: PartitionRecord) -> PartitionRecord | None:
    """Elects a connected member of the ISR or the ELR if the leader is not online."""
    if state.is_online(partition, partition.leader):
        return None
    ranked = _rank_leaders(state, partition, {*partition.isr, *partition.elr})
    return _elect(state, partition, ranked[0]) if ranked else None


def elect_unclean(
    state: ClusterState, partition: PartitionRecord, include_adding: bool = False
) -> PartitionRecord | None:
    """Elects any connected replica if the leader is not online and no clean election is possible (KIP-460).

    The new leader's log becomes the truth, so it is the only member of the ISR, and the ELR is empty. With
    `include_adding`, a replica that is being added can be elected, although it may be empty.
    """
    if state.is_online(partition, partition.leader):
        return None
    if record := _elect_clean(state, partition):
        return record
    ranked = _rank_leaders(state, partition, partition.replicas if include_adding else partition.original_replicas)
    if not ranked:
        return None
    if partition.leader == NO_LEADER:
        # Prefer the highest reported logs, then the logs that were not reported, and then the empty ones.
        ends = {r.broker_id: (r.last_epoch, r.log_end) for r in partition.unclean if r.log_end >= 0}
        ranked.sort(key=lambda replica: ends.get(replica, (0, -1)), reverse=True)
    leader = min(ranked, key=lambda replica: replica in partition.suspect)
    record = _with_leader(_changed(partition, isr=[leader], elr=[]), leader)
    return replace(record, unclean_epoch=record.leader_epoch, unclean=[])


def elect_by_log_end(state: ClusterState, partition: PartitionRecord, caller: int) -> PartitionRecord | None:
    """Elects the unclean replica with the highest log, if all have reported and that replica is online.

    A single unclean replica needs no report. `caller` counts as online even if the state does not show it yet.
    """
    unclean = partition.unclean
    if not partition.awaits_log_ends or (len(unclean) > 1 and any(replica.log_end < 0 for replica in unclean)):
        return None
    highest = max((replica.last_epoch, replica.log_end) for replica in unclean)
    # Logs with the same last epoch and end offset are identical.
    best = {replica.broker_id for replica in unclean if (replica.last_epoch, replica.log_end) == highest}
    for replica in partition.replicas:
        if replica in best and (replica == caller or state.is_online(partition, replica)):
            record = _with_leader(_changed(partition, isr=[replica]), replica)
            return _with_possible_loss(replace(record, unclean=[]))
    return None


# --- Replica failures and restarts ---


def on_fenced(state: ClusterState, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    """Handles a replica that is no longer online.

    If it is the last member of the ISR and no eligible replica is connected, it remains the leader. The partition then
    waits for it, because no other replica is known to have every committed record.
    """
    record = remove_from_isr(state, partition, broker_id)
    if record is None and partition.leader == broker_id:
        return _elect_clean(state, partition)
    return record


def on_reconnected(state: ClusterState, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    """Handles a replica whose process has a session again and has not restarted.

    A follower takes over from a leader that is not online. A leader drops the ISR members that were fenced meanwhile.
    """
    if partition.leader != broker_id:
        return _elect(state, partition, broker_id) if _can_take_over(state, partition, broker_id) else None
    online = [replica for replica in partition.isr if state.is_online(partition, replica)]
    return _with_isr(state, partition, online) if broker_id in online and online != partition.isr else None


def on_clean_restart(state: ClusterState, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    """Handles a replica whose new process has everything that the previous one wrote.

    If the replica remains the leader, it gets a new leader epoch. It may have truncated a torn tail, and under the old
    epoch it would write different records at the same epoch and offset.
    """
    if record := remove_from_isr(state, partition, broker_id):
        return record
    if partition.leader == broker_id or _can_take_over(state, partition, broker_id):
        return _elect(state, partition, broker_id)
    # A log end that the previous process reported is no longer reliable.
    reset = _record_log_end(state, partition, UncleanReplica(broker_id))
    return reset or elect_by_log_end(state, partition, broker_id)


def on_unclean_restart(state: ClusterState, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    """Moves a replica that may have lost committed records to the `unclean` list."""
    if broker_id not in partition.candidates:
        return None
    record = _remove_candidate(partition, broker_id)
    record = replace(record, unclean=[*record.unclean, UncleanReplica(broker_id)])
    record = _replace_removed_leader(state, record)
    return elect_by_log_end(state, record, broker_id) or record


def on_restart_without_log(
    state: ClusterState, partition: PartitionRecord, broker_id: int, has_segments: bool = False
) -> PartitionRecord | None:
    """Handles a replica whose marker is missing. With `has_segments`, some or all of its records remain.

    If another replica is known to be complete, a replica with segments is unclean. It may have records that the other
    one loses in a power failure. A replica without segments stops being a candidate. Otherwise it could replace a
    leader that finds a corrupt batch while this replica copies the log.

    If no other replica is known to be complete, the logs of all replicas are compared. Those that are out of sync may
    have the only copies of the older records.
    """
    if broker_id not in partition.candidates:
        return None
    if {*partition.isr, *partition.elr} - {broker_id}:
        if has_segments:
            return on_unclean_restart(state, partition, broker_id)
        return _replace_removed_leader(state, _remove_candidate(partition, broker_id))
    excluded = {*partition.candidates, *partition.suspect}
    others = [replica for replica in partition.original_replicas if replica not in excluded]
    partition = replace(partition, unclean=[*partition.unclean, *map(UncleanReplica, others)])
    return on_unclean_restart(state, partition, broker_id)


def _remove_candidate(partition: PartitionRecord, broker_id: int) -> PartitionRecord:
    """Removes a replica from the ISR, the ELR and the `unclean` list. `_replace_removed_leader` must follow."""
    unclean = [replica for replica in partition.unclean if replica.broker_id != broker_id]
    if partition.leader != NO_LEADER:  # The logs may have changed under this leader since their ends were reported.
        unclean = [UncleanReplica(replica.broker_id) for replica in unclean]
    return replace(
        partition,
        isr=[replica for replica in partition.isr if replica != broker_id],
        elr=[replica for replica in partition.elr if replica != broker_id],
        unclean=unclean,
    )


def _replace_removed_leader(state: ClusterState, partition: PartitionRecord) -> PartitionRecord:
    """Elects an online member of the ISR or the ELR, or else `NO_LEADER`, unless the leader is still in the ISR."""
    if partition.leader in partition.isr:
        return _changed(partition)
    for replica in (*partition.isr, *partition.elr):
        if state.is_online(partition, replica):
            return _elect(state, partition, replica)
    return _changed(partition if partition.leader == NO_LEADER else _with_leader(partition, NO_LEADER))


def _record_log_end(state: ClusterState, partition: PartitionRecord, report: UncleanReplica) -> PartitionRecord | None:
    """Stores the log end of an unclean replica, and elects a leader if that was the last missing report."""
    unclean = [report if replica.broker_id == report.broker_id else replica for replica in partition.unclean]
    if not partition.awaits_log_ends or unclean == partition.unclean:
        return None
    record = _changed(partition, unclean=unclean)
    return elect_by_log_end(state, record, report.broker_id) or record


def mark_suspect(state: ClusterState, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    """Handles a replica that found corrupt or missing data.

    If another replica can have all committed records, the suspect replica stops being a candidate. The leader epoch
    always increases then, which invalidates the replica's earlier acknowledgements and any ISR proposal based on them.
    The replica waits for that epoch and for another leader before it quarantines its log and replicates it again.

    If the suspect replica has the only copy, it stays or becomes the leader and serves what it can.
    """
    marked = replace(partition, suspect=sorted({*partition.suspect, broker_id}))
    if partition.candidates == {broker_id}:
        if partition.leader == broker_id:
            return _changed(marked) if marked != partition else None
        record = _with_leader(_changed(marked, isr=[broker_id], elr=[]), broker_id)
        return _with_possible_loss(replace(record, unclean=[]))
    record = _replace_removed_leader(state, _remove_candidate(marked, broker_id))
    record = elect_by_log_end(state, record, NO_LEADER) or record
    return record if record.leader_epoch > partition.leader_epoch else _with_leader(record, record.leader)


def release_damaged(state: ClusterState, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    """Makes a damaged replica suspect if the partition can accept writes without it.

    Otherwise the replica stays in the ISR, and only gives up the leadership. The controller decides this, because the
    replica's view of the ISR can be outdated, and another replica can find damage at the same time.
    """
    active = [replica for replica in partition.isr if replica != broker_id and state.is_active(partition, replica)]
    others = _rank_leaders(state, partition, active, after=broker_id)
    damaged = state.damage(partition)
    if can_repair_from(others, damaged, state.min_insync_replicas(partition.topic_id)):
        return mark_suspect(state, partition, broker_id)
    if others and partition.leader == broker_id:
        return _with_leader(_changed(partition), min(others, key=lambda replica: replica in damaged))
    return None


def replace_suspect_leader(state: ClusterState, partition: PartitionRecord, reporter: int) -> PartitionRecord | None:
    """Handles the report of a follower that has committed records which the leader lacks.

    The leader becomes suspect and stops being a candidate. It needs no quarantine, because it has not committed any
    records as the leader. It catches up like any follower.

    If the reporter is in the ISR or the ELR, it has all committed records and becomes the only candidate. The other
    members may already have truncated their logs, because followers learn of commits late. A reporter that is out of
    sync leads only if neither list has another member. No loss is recorded, so a follower with more committed records
    reports the new leader in turn.
    """
    leader = partition.leader
    if leader in (NO_LEADER, reporter, *partition.suspect):
        return None  # A leader that is already suspect has the only copy, and a salvage will record its loss.
    record = _remove_candidate(replace(partition, suspect=sorted([*partition.suspect, leader])), leader)
    complete = {*record.isr, *record.elr}
    if complete and reporter not in complete:
        return _replace_removed_leader(state, record)
    suspect = [replica for replica in record.suspect if replica != reporter]
    return _with_leader(_changed(record, isr=[reporter], elr=[], unclean=[], suspect=suspect), reporter)


def _mark_offline(
    state: ClusterState, partition: PartitionRecord, broker_id: int, incarnation: str
) -> PartitionRecord | None:
    """Handles a replica that cannot open its log. It is treated as fenced until it reports its log end or restarts.

    If no other replica is in sync or eligible, it remains the leader, so that clients receive its error.
    """
    if incarnation in partition.offline:
        return None
    current = {actor.incarnation for replica in partition.replicas if (actor := state.actor_of(partition, replica))}
    partition = replace(partition, offline=[incarnation, *(other for other in partition.offline if other in current)])
    if record := on_fenced(state, partition, broker_id):
        return record
    if partition.leader == broker_id and {*partition.isr, *partition.elr} != {broker_id}:
        partition = _with_leader(partition, NO_LEADER)
    return _changed(partition)


def _mark_healthy(state: ClusterState, partition: PartitionRecord, broker_id: int, incarnation: str) -> PartitionRecord:
    """Clears the offline and suspect states of a replica that has reported a usable log. May return `partition`."""
    if incarnation in partition.offline:
        partition = _changed(partition, offline=[other for other in partition.offline if other != incarnation])
        if partition.leader != broker_id and _can_take_over(state, partition, broker_id):
            partition = _elect(state, partition, broker_id)
    if broker_id in partition.suspect and broker_id in partition.isr:
        # This is the only copy. A repair may have removed records, whose offsets must not be reused in the same epoch.
        partition = _changed(partition, suspect=[other for other in partition.suspect if other != broker_id])
        partition = _with_possible_loss(_with_leader(partition, partition.leader))
    return partition


# --- Requests from replica actors ---


def _check_unfenced(state: ClusterState, request: AlterPartitionsRequest | ResignRequest | ReportLogEnds) -> None:
    key = request.broker_id, request.slot
    actor = state.replica_actors.get(key)
    if actor is None or actor.incarnation != request.incarnation or key in state.fenced_actors:
        raise ClusterMismatch(f"Process {request.incarnation} of replica actor {key} has been fenced or replaced.")


def alter_partitions(state: ClusterState, request: AlterPartitionsRequest) -> ControllerResult:
    """Changes ISRs on behalf of their leader, with a compare-and-set on each partition's epochs (KIP-497).

    Raises:
        ClusterMismatch: The caller has been fenced or replaced.
    """
    _check_unfenced(state, request)
    changed: dict[tuple[bytes, int], PartitionRecord] = {}
    errors = []
    for change in request.partitions:
        key = change.topic_id, change.partition
        try:
            if record := _alter_isr(state, changed.get(key) or state.partition(*key), request, change):
                changed[key] = record
            errors.append(0)
        except RayQueueError as error:
            errors.append(error.code)
    return ControllerResult(list(changed.values()), AlterPartitionsResponse(-1, errors))


def _alter_isr(
    state: ClusterState, partition: PartitionRecord, request: AlterPartitionsRequest, change: AlterPartition
) -> PartitionRecord | None:
    if partition.leader != request.broker_id or state.slot_of(partition, partition.leader) != request.slot:
        raise NotLeaderOrFollower(f"The leader is broker {partition.leader}.")
    isr = sorted(broker_id for broker_id, _ in change.isr)
    is_old = change.partition_epoch < partition.partition_epoch
    if is_old and change.leader_epoch == partition.leader_epoch and isr == sorted(partition.isr):
        return None  # This is a retry after a lost response.
    if (change.leader_epoch, change.partition_epoch) != (partition.leader_epoch, partition.partition_epoch):
        raise FencedLeaderEpoch(
            f"The leader epoch is {partition.leader_epoch}, and the partition epoch is {partition.partition_epoch}."
        )
    if partition.leader not in isr or len(set(isr)) < len(isr) or not set(isr) <= set(partition.replicas):
        raise ProtocolError(f"ISR {isr} is invalid for leader {partition.leader} and replicas {partition.replicas}.")
    for broker_id, incarnation in change.isr:
        _check_isr_member(state, partition, broker_id, incarnation)
    # A suspect replica that joins has replicated the log again. The request also proves that the leader is alive, so
    # the logs of the unclean replicas no longer need to be compared.
    suspect = [replica for replica in partition.suspect if replica in partition.isr or replica not in isr]
    return replace(_with_isr(state, partition, isr), unclean=[], suspect=suspect)


def _check_isr_member(state: ClusterState, partition: PartitionRecord, broker_id: int, incarnation: str) -> None:
    """Rejects a replica that restarted after the leader saw it catch up (KIP-903), or that joins while not active."""
    actor = state.actor_of(partition, broker_id)
    cannot_join = broker_id not in partition.isr and not state.is_active(partition, broker_id)
    if actor is None or actor.incarnation != incarnation or cannot_join:
        raise ClusterMismatch(f"Process {incarnation} of broker {broker_id} cannot join the ISR.")


def resign(state: ClusterState, request: ResignRequest) -> ControllerResult:
    """Handles the resignations of replicas. `ResignReason` lists their causes.

    A resignation with a stale epoch is ignored. The replica resends it after the next metadata change if necessary.

    Raises:
        ClusterMismatch: The caller has been fenced or replaced.
    """

    damage: list[Record] = []

    def store_damage(partition: PartitionRecord, offset: int | None) -> PartitionRecord | None:
        if state.damage(partition).get(request.broker_id) == offset:
            return None
        damage.append(DamageRecord(partition.topic_id, partition.partition, request.broker_id, offset))
        return _changed(partition)  # The replica actors read the damage when the partition changes.

    def apply(partition: PartitionRecord, resignation: Resignation) -> PartitionRecord | None:
        if resignation.partition_epoch not in (-1, partition.partition_epoch):
            return None
        match resignation.reason:
            case ResignReason.CANNOT_WRITE:
                # Leadership rotates, because the disk of the first replica may be full too.
                return remove_from_isr(state, partition, request.broker_id, rotate=True)
            case ResignReason.OFFLINE:
                return _mark_offline(state, partition, request.broker_id, request.incarnation)
            case ResignReason.SUSPECT:
                return mark_suspect(state, partition, request.broker_id)
            case ResignReason.SUSPECT_LEADER:
                return replace_suspect_leader(state, partition, request.broker_id)
            case ResignReason.DAMAGED:
                stored = store_damage(partition, resignation.damaged_offset)
                return release_damaged(state, partition, request.broker_id) or stored
            case ResignReason.REPAIRED:
                return store_damage(partition, None)

    changed = _apply_replica_reports(state, request, request.partitions, apply)
    return ControllerResult([*damage, *changed], Empty())


def report_log_ends(state: ClusterState, request: ReportLogEnds) -> ControllerResult:
    """Handles the log ends of unclean replicas, and of offline or suspect replicas that have recovered.

    Raises:
        ClusterMismatch: The caller has been fenced or replaced.
    """

    def apply(partition: PartitionRecord, log: LogEnd) -> PartitionRecord | None:
        healthy = _mark_healthy(state, partition, request.broker_id, request.incarnation)
        record = _record_log_end(state, healthy, UncleanReplica(request.broker_id, log.last_epoch, log.log_end))
        return record or (None if healthy is partition else healthy)

    return ControllerResult(_apply_replica_reports(state, request, request.logs, apply), Empty())


def _apply_replica_reports(
    state: ClusterState,
    request: ResignRequest | ReportLogEnds,
    reports: Iterable[Resignation | LogEnd],
    apply: Callable[[PartitionRecord, Any], PartitionRecord | None],
) -> list[Record]:
    """Applies each report whose partition is hosted by the caller and still has the reported leader epoch."""
    _check_unfenced(state, request)
    changed: dict[tuple[bytes, int], PartitionRecord] = {}
    for report in reports:
        key = report.topic_id, report.partition
        try:
            partition = changed.get(key) or state.partition(*key)
        except UnknownTopicOrPartition:
            continue  # The topic has been deleted.
        is_hosted = state.slot_of(partition, request.broker_id) == request.slot
        if is_hosted and partition.leader_epoch == report.leader_epoch and (record := apply(partition, report)):
            changed[key] = record
    return list(changed.values())


# --- Requests from administrators ---


def elect_leaders(state: ClusterState, request: ElectLeadersRequest) -> ControllerResult:
    """Runs preferred or unclean elections. A partition that cannot get such a leader reports `NotEnoughReplicas`."""
    keys = [(p.topic_id, p.partition) for _, p in state.partitions()] if request.keys is None else request.keys
    changed: dict[tuple[bytes, int], PartitionRecord] = {}
    errors = []
    for key in keys:
        try:
            partition = state.partition(*key)
        except UnknownTopicOrPartition as error:
            errors.append(error.code)
            continue
        if request.unclean:
            record = elect_unclean(state, partition, include_adding=True)
            not_needed = state.is_online(partition, partition.leader)
        else:
            record = elect_preferred(state, partition)
            not_needed = partition.leader == partition.replicas[0]
        if record:
            changed[key] = record
        errors.append(0 if record or not_needed else NotEnoughReplicas.code)
    return ControllerResult(list(changed.values()), ElectLeadersResponse(-1, len(changed), errors))


def reassign_partitions(state: ClusterState, request: ReassignPartitionsRequest) -> ControllerResult:
    """Starts, replaces or cancels reassignments (KIP-455). Each partition succeeds or fails independently.

    During a reassignment, `replicas` has the original replicas followed by the new ones, so a cancellation restores
    the original assignment exactly. The new replicas join the ISR like any follower. The controller then calls
    `complete_reassignment`.
    """
    records: list[Record] = []
    results = []
    seen: set[tuple[bytes, int]] = set()
    for change in request.changes:
        key = change.topic_id, change.partition
        name = str(change.partition)
        try:
            partition = state.partition(*key)
            name = partition_name(state, partition)
            if key in seen:
                raise InvalidReplicaAssignment(f"Partition {name} is listed twice. Remove one of the entries.")
            seen.add(key)  # Also if the change is invalid, so that each partition is checked only once.
            if record := reassign(state, partition, change.replicas):
                records.append(record)
            results.append(NamedError(name))
        except RayQueueError as error:
            results.append(NamedError(name, error.code, str(error)))
    accepted = not results or any(not result.error for result in results)
    if accepted and request.throttle >= 0 and request.throttle != state.reassignment_throttle:
        records.insert(0, ReassignmentThrottleRecord(request.throttle))
    return ControllerResult(records, ReassignPartitionsResponse(-1, results))


def partition_name(state: ClusterState, partition: PartitionRecord) -> str:
    """Returns `topic-partition`."""
    return f"{state.topics_by_id[partition.topic_id].name}-{partition.partition}"


def reassign(state: ClusterState, partition: PartitionRecord, target: list[int] | None) -> PartitionRecord | None:
    """Starts or replaces the reassignment of one partition, or cancels it if `target` is `None`.

    Raises:
        RayQueueError: The target is invalid, or the partition is in a state that does not allow the change.
    """
    name = partition_name(state, partition)
    original = partition.original_replicas
    if target is None:
        if not partition.target:
            raise NoReassignmentInProgress(f"Partition {name} has no reassignment to cancel.")
        target = original
    else:
        _check_target(state, partition, name, target)
        if target == (partition.target or partition.replicas):
            return None
    adding = [replica for replica in target if replica not in original]
    is_immediate = set(target) == set(original)  # This is a cancellation or a change of order.
    replicas = target if is_immediate else [*original, *adding]
    if untrusted := _blockers_of_removal(state, partition, replicas, target):
        raise NotEnoughReplicas(
            f"Cannot remove a replica of partition {name} while the replicas on brokers {untrusted} have corrupt or "
            "missing data, because it may have the only good copy of some records. Wait until they have recovered. "
            "'rayqueue status' shows what they need."
        )
    record = _with_replicas(state, partition, replicas)
    if record is None:
        raise NotEnoughReplicas(
            f"Cannot reassign partition {name}: none of the target replicas is online and in sync. Wait until one of "
            "them is."
        )
    return record if is_immediate else replace(record, target=target, adding=adding)


def _check_target(state: ClusterState, partition: PartitionRecord, name: str, target: list[int]) -> None:
    if not target or len(set(target)) < len(target):
        raise InvalidReplicaAssignment(
            f"The replicas of partition {name} must be one or more distinct brokers, not {target}."
        )
    if unknown := sorted(set(target) - set(state.brokers)):
        known = ", ".join(map(str, sorted(state.brokers_in_service())))
        raise InvalidReplicaAssignment(
            f"Cannot move partition {name} to broker {unknown[0]}, which does not exist. The brokers are {known}."
        )
    new = set(target) - set(partition.replicas)
    if drained := sorted(new & state.drains.keys()):
        raise InvalidReplicaAssignment(
            f"Cannot move partition {name} to broker {drained[0]}, which is out of service. Choose another broker."
        )
    if fenced := sorted(new & state.fenced_brokers):
        raise InvalidReplicaAssignment(
            f"Cannot move partition {name} to broker {fenced[0]}, which is offline. Start the broker first."
        )
    configs = {**state.topic_defaults, **state.topics_by_id[partition.topic_id].overrides}
    check_min_insync(configs.get(MIN_INSYNC_REPLICAS), len(target), f"partition {name}")


def check_min_insync(configured: str | None, replicas: int, subject: str) -> None:
    """Raises `ConfigError` if an explicit `min.insync.replicas` exceeds the replication factor of `subject`."""
    if configured is not None and int(configured) > replicas:
        raise ConfigError(
            f"min.insync.replicas={configured} exceeds the replication factor of {subject}, so no write with acks=all "
            f"could succeed. Set it to at most {replicas}."
        )


def complete_reassignment(state: ClusterState, partition: PartitionRecord) -> list[Record]:
    """Returns the records that complete a reassignment, or an empty list if it must wait.

    The replicas to be removed may have records that the others lack. So all added replicas must be in sync, enough
    target replicas must be in sync and online to accept writes, and no target replica may be suspect or damaged.

    The topic keeps its old replication factor until this point, so that a derived `min.insync.replicas` does not rise
    while the new replicas are still copying.
    """
    topic = state.topics_by_id[partition.topic_id]
    target = partition.target
    if partition.leader == NO_LEADER or _blockers_of_removal(state, partition, target, target):
        return []
    factors = {factor for factor, count in topic.factors.items() if count > 1 or factor != partition.replication_factor}
    configs_after = effective_configs(topic.overrides, state.topic_defaults, min({*factors, len(target)}))
    old_minimum = state.min_insync_replicas(topic.topic_id)
    new_minimum = int(configs_after[MIN_INSYNC_REPLICAS])
    online = [replica for replica in partition.isr if replica in target and state.is_online(partition, replica)]
    if not set(partition.adding) <= set(partition.isr) or len(online) < min(max(old_minimum, new_minimum), len(target)):
        return []
    record = _with_replicas(state, partition, target)
    if record is None:
        return []
    if new_minimum == old_minimum:
        return [record]
    # The `ConfigRecord` removes an override that is not set. It makes the replica actors reload the topic's settings.
    others = clear_elrs((other for other in topic.partitions if other is not partition), new_minimum)
    return [record, ConfigRecord(topic.topic_id, MIN_INSYNC_REPLICAS, None), *others]


def _blockers_of_removal(
    state: ClusterState, partition: PartitionRecord, replicas: list[int], target: list[int]
) -> list[int]:
    """Returns the suspect and damaged members of `target` if changing to `replicas` removes a replica."""
    if set(partition.replicas) <= set(replicas):
        return []
    return sorted({*partition.suspect, *state.damage(partition)}.intersection(target))


def _with_replicas(state: ClusterState, partition: PartitionRecord, replicas: list[int]) -> PartitionRecord | None:
    """Replaces the replicas and ends any reassignment. Returns `None` if none of them could be the leader."""
    record = _changed(
        partition,
        replicas=replicas,
        isr=[replica for replica in partition.isr if replica in replicas],
        elr=[replica for replica in partition.elr if replica in replicas],
        unclean=[replica for replica in partition.unclean if replica.broker_id in replicas],
        suspect=[replica for replica in partition.suspect if replica in replicas],
        target=[],
        adding=[],
    )
    if partition.leader in replicas:
        # A removed replica deletes its log when it applies this record. If it is added again, it must not join the ISR
        # before that, which the new leader epoch prevents.
        return record if set(partition.replicas) <= set(replicas) else _with_leader(record, partition.leader)
    if partition.leader == NO_LEADER:  # The replicas that the partition is waiting for must stay.
        return record if partition.candidates <= set(replicas) else None
    online = [replica for replica in replicas if replica in record.isr and state.is_online(partition, replica)]
    if not online:
        return None
    return _with_leader(record, min(online, key=lambda replica: not state.should_lead(partition, replica)))
