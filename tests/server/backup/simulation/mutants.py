"""Bugs that can be planted in the backup. The simulation must find each of them."""

from __future__ import annotations

import threading
from typing import Any

from msgspec.structs import replace

from rayqueue.common.format.backup import StoredLog
from rayqueue.server.backup import participant, pieces
from rayqueue.server.backup.instants import ObjectUsers
from rayqueue.server.backup.manager import BackupManager
from rayqueue.server.backup.ownership import Ownership
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.partition import Partition
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.pin import LogPin
from tests.simulation.framework import Mutants

_plan = pieces.plan
_garbage = ObjectUsers.garbage
_update_seal = BackupManager._update_seal


def keep_advancing(self: ReplicaContext) -> None:
    pass


def read_the_live_log(self: Log, slots: threading.Semaphore) -> LogPin:
    pin = LogPin(self.files, self.segments, self.lock, slots)
    pin.read = self.read
    return pin


def trust_any_leader(partition: Partition) -> bool:
    return partition.leader is not None


def ignore_tombstone_horizon(previous: Any, state: Any, held_logs: Any, now_ms: int) -> dict[Any, StoredLog]:
    return _plan(
        previous,
        state,
        {key: replace(held, tombstone_horizon=0, compacted_offset=0) for key, held in held_logs.items()},
        now_ms,
    )


def need_only_the_newest(self: ObjectUsers, newest_entry: int, retained: list[int], unread: list[int]) -> list[str]:
    return _garbage(self, newest_entry, retained[:1], unread)


def need_no_older_instant(self: ObjectUsers, newest_entry: int, retained: list[int], unread: list[int]) -> list[str]:
    return _garbage(self, newest_entry, retained[:2], unread)


def ignore_unread_instants(self: ObjectUsers, newest_entry: int, retained: list[int], unread: list[int]) -> list[str]:
    return _garbage(self, newest_entry, retained, [])


async def open_before_removing_the_mark(self: BackupManager, ownership: Ownership, is_wanted: bool) -> None:
    if is_wanted:
        await _update_seal(self, ownership, is_wanted)
    else:
        await ownership.update(seal="", sealed_by=())


MUTANTS: Mutants = {
    "cut without the hold": (ReplicaContext, "hold_watermarks", keep_advancing),
    "missing pin": (Log, "pin", read_the_live_log),
    "watermark below the epoch start": (participant, "_knows_high_watermark", trust_any_leader),
    "pieces combined below the tombstone horizon": (pieces, "plan", ignore_tombstone_horizon),
    "previous backup deleted": (ObjectUsers, "garbage", need_only_the_newest),
    "cleanup ignores the older instants": (ObjectUsers, "garbage", need_no_older_instant),
    "cleanup before the older instants are read": (ObjectUsers, "garbage", ignore_unread_instants),
    "writes before the mark is removed": (BackupManager, "_update_seal", open_before_removing_the_mark),
}
