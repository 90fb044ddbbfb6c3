"""Bugs that can be planted in the replication and controller code. The simulation must find each of them.

A mapped reader that keeps a truncated segment is not among them, because simulated files cannot be mapped.
`tests/server/storage/unit/test_mapped.py` covers that case.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec.structs import replace

from rayqueue.actors.partition_replica import ShutdownState
from rayqueue.common.format.batch_header import BatchLayout
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.log.checkpoint import JournalKey
from rayqueue.common.metadata.records import NO_LEADER, PartitionRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.replica import Divergence, ReplicatePart
from rayqueue.common.util.files import FileSystem
from rayqueue.errors import NotLeaderOrFollower
from rayqueue.server.controller import partitions
from rayqueue.server.replication import journal
from rayqueue.server.replication.follower import Follower
from rayqueue.server.replication.isr import FollowerState, IsrTracker
from rayqueue.server.replication.journal import Journal, Member
from rayqueue.server.replication.leader import Leader
from rayqueue.server.replication.log_health import Damage, LogHealth
from rayqueue.server.replication.log_removal import LogRemoval
from rayqueue.server.replication.log_retention import Deletion, LogRetention
from rayqueue.server.replication.log_validator import LogValidator
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.replica_fetcher import ReplicaFetcher
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.replication.scrubber import Scrubber, Step, check_with_lock, check_without_lock
from rayqueue.server.replication.unified_log import UnifiedLog
from rayqueue.server.storage.journal_replay import JOURNALS_DIRECTORY, JournalReplay
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.quarantine import Quarantine, Quarantines
from rayqueue.server.storage.retention import find_expired
from tests.server.replication.simulation.broker import ReplicaProcess
from tests.simulation.framework import Mutants

_start_fetching = Follower.start_fetching
_append_as_follower = Follower.append
_find_divergence = Leader._find_divergence
_check_isr_member = partitions._check_isr_member
_reject = IsrTracker.reject
_update_isr = IsrTracker.update


# The leader


def ack_before_replication(self: IsrTracker, leader_offset: int, min_insync_replicas: int) -> int:
    return leader_offset


def shrink_isr_before_commit(self: IsrTracker, isr: frozenset[int]) -> None:
    self._proposal_pending = True
    self.isr = self.maximal_isr = isr


def join_below_epoch_start(self: IsrTracker, follower: FollowerState, high_watermark: int) -> bool:
    return follower.subscription is not None and follower.end_offset >= high_watermark


def forget_rejected_member(self: IsrTracker, partition_epoch: int, now_s: float) -> None:
    _reject(self, partition_epoch, now_s)
    if partition_epoch == self.partition_epoch:
        self.maximal_isr = self.isr


def keep_acks_across_restart(self: IsrTracker, record: PartitionRecord, incarnations: Any, now_s: float) -> Any:
    for broker_id, follower in self.followers.items():
        if follower.incarnation != incarnations.get(broker_id, ""):
            follower.incarnation, follower.session_number = incarnations.get(broker_id, ""), 0
    return _update_isr(self, record, incarnations, now_s)


# The follower


def truncate_to_high_watermark(self: Follower) -> None:
    if self._active and not self._unified.busy and self._unified.high_watermark < self._log.end_offset:
        self._rewrite_log(partial(self._truncate, self._log, self._unified.high_watermark))
    else:
        _start_fetching(self)


class _EndedSubscription:
    """Passes the batches of a previous leader to a partition that follows a new one."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition

    def append(self, part: ReplicatePart, batches: list[LogBatch]) -> None:
        follower = self._partition.follower
        if follower is not None and follower._logs_match and batches:
            follower.append(replace(part, high_watermark=0), batches)

    def fetch_failed(self, *reason: Any) -> None:
        pass

    truncate_to_leader = fetch_failed


def accept_batches_of_old_leader(self: ReplicaFetcher, subscription: int) -> None:
    self._followers[subscription] = _EndedSubscription(self._followers[subscription]._partition)


def compare_only_offsets(self: Leader, offset: int, last_epoch: int) -> Divergence | None:
    """The leader does not notice that it lacks the follower's last epoch (KIP-279)."""
    divergence = _find_divergence(self, offset, last_epoch)
    return None if divergence and divergence.epoch >= 0 and divergence.offset >= offset else divergence


def truncate_committed_records(self: Follower, log: Log, offset: int) -> bool:
    return True


def ignore_tombstone_horizon(self: Follower, part: ReplicatePart, batches: list[LogBatch]) -> None:
    _append_as_follower(self, replace(part, tombstone_horizon=0), batches)


# Durability, restarts and damage


def skip_fsync(self: UnifiedLog, log: Log) -> None:
    self.durable_offset = max(self.durable_offset, log.end_offset)


def resume_old_epoch(self: ReplicaManager, state: ClusterState) -> bool:
    return True


def treat_unclean_start_as_clean(self: ShutdownState, boot_id: str, device: int) -> ShutdownState:
    return ShutdownState(boot_id, device, False, False, self.incarnation)


def continue_after_replacement(self: ReplicaProcess) -> None:
    pass


def hide_damage(self: LogHealth) -> bool:
    """The replica starts again from empty without waiting for the controller."""
    return True


def quarantine_without_newer_epoch(self: LogHealth) -> bool:
    record, broker_id = self._partition.record, self._context.broker_id
    if record.leader in (NO_LEADER, broker_id) or broker_id in record.candidates:
        return False
    self._partition.leader_epoch = -1  # The replica follows again in the same epoch.
    return True


async def report_truncated_segment(self: Scrubber, log: Log, offset: int) -> Step | Damage:
    """The scrubber confirms a finding after a deletion or a compaction, but not after a truncation."""
    run = partial(self._context.loop.run_in_executor, self._context.compression_pool)
    generation = log.generation
    step = await run(check_without_lock, log, offset)
    if step is None and log.generation != generation:
        return Damage(log, log.generation, offset, "The segment is too short.")
    return step or await run(check_with_lock, log, offset)


def repair_unless_last_in_sync(self: LogHealth) -> bool:
    return self._partition.record.isr != [self._context.broker_id]


# The controller


def ignore_restart(state: ClusterState, partition: PartitionRecord, broker_id: int) -> None:
    pass


def ignore_missing_files(
    state: ClusterState, partition: PartitionRecord, broker_id: int, has_segments: bool
) -> PartitionRecord | None:
    return partitions.on_clean_restart(state, partition, broker_id)


def accept_any_isr_member(state: ClusterState, partition: PartitionRecord, broker_id: int, incarnation: str) -> None:
    _check_isr_member(state, partition, broker_id, state.incarnation_of((broker_id, 0)))


def stay_eligible_forever(state: ClusterState, partition: PartitionRecord, isr: list[int]) -> list[int]:
    return sorted({*partition.elr, *partition.isr} - set(isr))


def elect_first_to_return(state: ClusterState, partition: PartitionRecord, caller: int) -> PartitionRecord | None:
    if not partition.awaits_log_ends or caller not in partition.candidates:
        return None
    return partitions._with_leader(partitions._changed(partition, isr=[caller], unclean=[]), caller)


def keep_suspect_eligible(state: ClusterState, partition: PartitionRecord, broker_id: int) -> PartitionRecord | None:
    if broker_id in partition.suspect:
        return None
    record = partitions.remove_from_isr(state, partition, broker_id) or partitions._changed(partition)
    return partitions._with_leader(replace(record, suspect=sorted({*record.suspect, broker_id})), record.leader)


MUTANTS: Mutants = {
    "ack before replication": (IsrTracker, "replicated_offset", ack_before_replication),
    "shrunken ISR used before commit": (IsrTracker, "_start_proposal", shrink_isr_before_commit),
    "join below the epoch start": (IsrTracker, "_may_join", join_below_epoch_start),
    "rejected member forgotten": (IsrTracker, "reject", forget_rejected_member),
    "ack of a stale incarnation": (IsrTracker, "update", keep_acks_across_restart),
    "truncation by high watermark": (Follower, "start_fetching", truncate_to_high_watermark),
    "no epoch check on a follower": (ReplicaFetcher, "unsubscribe", accept_batches_of_old_leader),
    "divergence in a missing epoch": (Leader, "_find_divergence", compare_only_offsets),
    "committed records truncated": (Follower, "_may_truncate", truncate_committed_records),
    "tombstone horizon ignored": (Follower, "append", ignore_tombstone_horizon),
    "skipped fsync": (UnifiedLog, "update_durable_offset", skip_fsync),
    "old epoch resumed": (ReplicaManager, "_is_registered", resume_old_epoch),
    "unclean start treated as clean": (ShutdownState, "restarted", treat_unclean_start_as_clean),
    "replaced process continues": (ReplicaProcess, "_exit_replaced", continue_after_replacement),
    "damage not reported": (LogHealth, "_may_quarantine", hide_damage),
    "quarantine without a newer epoch": (LogHealth, "_may_quarantine", quarantine_without_newer_epoch),
    "truncated segment reported as damaged": (Scrubber, "_check", report_truncated_segment),
    "finding stops the writes": (LogHealth, "_may_give_up_log", repair_unless_last_in_sync),
    "restart ignored": (partitions, "on_clean_restart", ignore_restart),
    "ISR member of any incarnation": (partitions, "_check_isr_member", accept_any_isr_member),
    "eligible forever": (partitions, "_next_elr", stay_eligible_forever),
    "logs not compared": (partitions, "elect_by_log_end", elect_first_to_return),
    "replica without a log leads": (partitions, "on_restart_without_log", ignore_missing_files),
    "suspect replica stays eligible": (partitions, "mark_suspect", keep_suspect_eligible),
}


# Two faults

_remove_replica = Quarantines.remove_replica


def delete_every_quarantine(self: Quarantines, quarantines: list[Quarantine], log: Log | None, loss_epoch: int) -> None:
    for quarantine in quarantines:
        self._delete(quarantine)


async def truncate_without_a_copy(self: LogHealth, log: Log, offset: int) -> None:
    pass


def delete_all_after_reassignment(self: Quarantines, directory: str, loss_epoch: int | None) -> None:
    _remove_replica(self, directory, None)


def delete_without_online_leader(self: ReplicaManager, state: ClusterState, key: Any, record: Any) -> None:
    self._remove(key, NotLeaderOrFollower("Reassigned."), delete=self.context.broker_id not in record.replicas)


TWO_FAULT_MUTANTS: Mutants = {
    "longer quarantine deleted": (Quarantines, "resolve", delete_every_quarantine),
    "lost records truncated": (LogHealth, "quarantine_tail", truncate_without_a_copy),
    "reassignment deletes the only copy": (Quarantines, "remove_replica", delete_all_after_reassignment),
    "reassigned log deleted during an outage": (ReplicaManager, "_remove_reassigned", delete_without_online_leader),
    "kept quarantine not reported": (LogRemoval, "kept_quarantines", lambda self: []),
}


# Power failures

_add_entry = Journal.add
_truncate = Log._truncate
_replay_and_leave = JournalReplay.replay_and_leave


def acknowledge_before_journal_sync(
    self: Journal, member: Member, key: JournalKey, next_offset: int, *entry: Any
) -> bool:
    if is_added := _add_entry(self, member, key, next_offset, *entry):
        self._context.loop.call_soon(member.journal_synced, key, next_offset)
    return is_added


async def reuse_lap_without_flush(self: Journal, members: list[Member]) -> None:
    self.file.release_previous_lap()


def stay_in_journal_after_truncation(self: Log, end: int, row: int, position: int) -> None:
    key = self.saved_journal_key
    _truncate(self, end, row, position)
    self.journal_key = key
    self._commit(journal=key)


def remove_named_journals(files: FileSystem, broker_directory: str, names: list[str]) -> None:
    for name in names:
        files.remove(f"{broker_directory}/{JOURNALS_DIRECTORY}/{name}")


def ignore_lost_journal(self: JournalReplay, directory: str, unclean: bool) -> None:
    _replay_and_leave(self, directory, False)


POWER_FAILURE_MUTANTS: Mutants = {
    "ack before the journal's sync": (Journal, "add", acknowledge_before_journal_sync),
    "lap reused before its segments are synced": (Journal, "_release_lap", reuse_lap_without_flush),
    "truncated batch replayed": (Log, "_truncate", stay_in_journal_after_truncation),
    "journal deleted while a log names it": (journal, "remove_unnamed_journals", remove_named_journals),
    "lost journal ignored": (JournalReplay, "replay_and_leave", ignore_lost_journal),
}


# Schema changes

_convert = LogValidator._convert


def follow_without_the_schema(self: Follower, batches: list[LogBatch]) -> bool:
    return False


def relabel_without_converting(self: LogValidator, batch: Any, records: Any, codec: str, target: BatchLayout) -> Any:
    old, new = (self._schemas.stored(layout) for layout in (batch.layout, target))
    return replace(batch, layout=target) if old.types == new.types else _convert(self, batch, records, codec, target)


TYPED_MUTANTS: Mutants = {
    "follower does not wait for the schema": (Follower, "_waits_for_schema", follow_without_the_schema),
    "old batch labelled with the new version": (LogValidator, "_convert", relabel_without_converting),
}


# Tiered storage


def delete_before_upload(self: LogRetention, log: Log, is_disk_low: bool) -> Deletion:
    limits = self._partition.config.local_retention
    return Deletion(find_expired(log, self._context.wall_ms(), self._unified.high_watermark, False, limits).offset, "")


def serve_only_local_records(self: Partition) -> int:
    return self.log.start_offset


async def delete_only_local_records(self: Partition, offset: int, deadline_s: float) -> None:
    pass


TIERED_MUTANTS: Mutants = {
    "local retention ignores the uploads": (LogRetention, "find_deletion", delete_before_upload),
    "one start offset": (Partition, "log_start_offset", property(serve_only_local_records)),
    "deleted records stay in the store": (Partition, "_delete_remote_records", delete_only_local_records),
}
