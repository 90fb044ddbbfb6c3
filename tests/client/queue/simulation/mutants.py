"""Planted bugs in the leader and in the share coordinator, which the simulation must detect."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from rayqueue.common.config.group import DEFAULT_DELIVERY_LIMIT
from rayqueue.common.protocol.share import NO_SEQUENCE, RecordState, ShareState, WriteShareStateRequest
from rayqueue.server.replication import durability
from rayqueue.server.share.active_partition import ActiveSharePartition
from rayqueue.server.share.coordinator import ShareCoordinatorShard
from rayqueue.server.share.manager import SharePartitionManager
from rayqueue.server.share.share_partition import Now, SharePartition
from rayqueue.server.share.worker_health import Attempts, WorkerHealth
from tests.simulation.framework import Mutants

_lock = SharePartition._lock
_fail = SharePartition._fail
_acknowledge = SharePartition.acknowledge
_reclaim = SharePartition.reclaim
_take_change = SharePartition.take_change
_is_present = WorkerHealth.is_present
_write = ShareCoordinatorShard._write


def _store_as_finished(machine: SharePartition, state: RecordState) -> ShareState:
    """Returns the change of a machine, in which the records of one state are finished."""
    change = _take_change(machine)
    finished = [batch.first_offset for batch in change.batches if batch.state is state]
    batches = [batch for batch in change.batches if batch.state is not state]
    return replace(change, batches=batches, removed=change.removed + finished)


def finish_before_dead_letter(machine: SharePartition) -> ShareState:
    """Stores the archiving records as finished, so that only this leader still writes their dead letters."""
    return _store_as_finished(machine, RecordState.ARCHIVING)


def forget_receipts(machine: SharePartition, member_id: str, calls: Any, now: Now, sequence: int = 0) -> Any:
    return _acknowledge(machine, member_id, calls, now, NO_SEQUENCE)


def forget_stored_locks(machine: SharePartition) -> ShareState:
    """Stores a new offset without the locks of the records below it."""
    return _store_as_finished(machine, RecordState.ACQUIRED)


def expire_early(machine: SharePartition, batch: Any, now: Now) -> int:
    return now.monotonic_ms + machine.config.share_record_lock_duration_ms // 2


def reclaim_held_locks(machine: SharePartition, member_id: str, held: Any, now: Now) -> None:
    _reclaim(machine, member_id, (), now)


def start_lock_before_delivery(machine: SharePartition, batch: Any, member_id: str, provisional: bool, now: Now) -> Any:
    """Lets a lock expire while the leader still reads or stores."""
    records = _lock(machine, batch, member_id, provisional, now)
    batch.sent_ms = now.monotonic_ms
    machine._restart_lock(batch, now)
    return records


def give_up_early(machine: SharePartition, batch: Any, *arguments: Any, **options: Any) -> None:
    batch.delivery_count += batch.delivery_count + 1 == machine.config.last_delivery
    _fail(machine, batch, *arguments, **options)


def give_up_without_limit(machine: SharePartition, batch: Any, *arguments: Any, **options: Any) -> None:
    if batch.delivery_count >= DEFAULT_DELIVERY_LIMIT and not machine.config.has_delivery_limit:
        machine._give_up(batch, "")
    else:
        _fail(machine, batch, *arguments, **options)


def do_nothing(*_: Any) -> None:
    pass


def accept_any_owner(shard: ShareCoordinatorShard, request: WriteShareStateRequest) -> None:
    stored = shard._find(request.group_id, request.partition)
    if stored is not None and stored.owner != request.owner:
        request = replace(request, owner=stored.owner, change=None, sequence=0)
    _write(shard, request)


async def confirm_without_storing(share: ActiveSharePartition) -> None:
    share.serving_machine()
    share.changed(store=True)


def deliver_without_storing(*_: Any) -> dict[Any, Any]:
    return {}


MUTANTS: Mutants = {
    "a record is finished before its dead letter": (SharePartition, "take_change", finish_before_dead_letter),
    "locked records are stored as finished": (SharePartition, "take_change", forget_stored_locks),
    "a repeated acknowledgement fails": (SharePartition, "acknowledge", forget_receipts),
    "a lock expires early": (SharePartition, "_lock_deadline", expire_early),
    "a held lock is reclaimed": (SharePartition, "reclaim", reclaim_held_locks),
    "a lock starts before its delivery": (SharePartition, "_lock", start_lock_before_delivery),
    "a record is given up one delivery early": (SharePartition, "_fail", give_up_early),
    "a record is given up without a limit": (SharePartition, "_fail", give_up_without_limit),
    "a batch keeps failing as a whole": (SharePartition, "_is_failing", do_nothing),
    "a lost response counts as a delivery": (SharePartition, "reclaim", do_nothing),
    "locks expire during a stall": (SharePartition, "extend_locks", do_nothing),
    "a reconnection does not end the grace period": (SharePartition, "reconnect", do_nothing),
    "no check of the owner": (ShareCoordinatorShard, "_write", accept_any_owner),
    "response before the write": (ActiveSharePartition, "store", confirm_without_storing),
    "the state log is not flushed": (durability, "must_flush", lambda *_: False),
    "delivery without a write": (SharePartitionManager, "_store_locks", deliver_without_storing),
}


def take_any_suspect(machine: SharePartition, may_take: Any) -> Any:
    return machine._batches[machine._suspected[0]]


def ignore_busy_workers(health: WorkerHealth, member_id: str, now_ms: int) -> bool:
    return member_id not in health._working and _is_present(health, member_id, now_ms)


def forget_return(health: WorkerHealth, member_id: str, delivery: int, attempts: Attempts) -> Attempts:
    return attempts


WORKER_MUTANTS: Mutants = {
    "any worker gets a last delivery": (WorkerHealth, "_outranking", lambda *_: []),
    "any worker gets the item of a dead one": (SharePartition, "_next_suspect", take_any_suspect),
    "a busy worker counts as absent": (WorkerHealth, "is_present", ignore_busy_workers),
    "a worker that has left reserves items": (WorkerHealth, "is_present", lambda *_: True),
    "a worker reserves what it gives back": (WorkerHealth, "note_return", forget_return),
}
