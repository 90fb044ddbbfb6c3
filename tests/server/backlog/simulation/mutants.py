"""Planted bugs in the holds of stages, which the simulations must detect."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.backlog import AdvanceHoldRequest
from rayqueue.server.backlog.holds import HoldManager
from rayqueue.server.controller import holds as controller
from rayqueue.server.groups import stages
from rayqueue.server.groups.group import ConsumerGroup
from rayqueue.server.replication.log_retention import Deletion, LogRetention
from rayqueue.server.storage.log import Log
from tests.simulation.framework import Mutants

_hold_offsets = stages.hold_offsets
_advance_hold = controller.advance_hold


def include_open_transactions(group: ConsumerGroup, *arguments: Any) -> list[int] | None:
    offsets = _hold_offsets(group, *arguments)
    for key, pending in group.pending_offsets.items():
        if offsets is not None and key.partition < len(offsets):
            offsets[key.partition] = max(offsets[key.partition], pending.offset.offset)
    return offsets


async def advance_from_memory(manager: HoldManager, group_id: str) -> None:
    async with manager._lock(group_id):
        hold = manager._metadata().holds.get(group_id)
        machine = manager._groups.shard_for(group_id).machine
    if hold is not None and machine.is_loaded:
        offsets = _hold_offsets(machine.state.group_or_empty(group_id), hold.topic_id)
        await manager._call_controller(None, AdvanceHoldRequest(group_id, hold.epoch, offsets))


def advance_in_any_epoch(state: ClusterState, request: AdvanceHoldRequest) -> Any:
    return _advance_hold(state, replace(request, epoch=state.holds.get(request.group_id, request).epoch))


def expire_on_any_replica(retention: LogRetention, log: Log, is_disk_low: bool) -> Deletion:
    return retention._expired_and_not_held(log, retention._partition.config.local_retention, is_disk_low)


def change_offsets_after_any_load(manager: HoldManager, request: Any) -> Any:
    return manager._groups.shard_for(request.group_id).call(request)


async def skip(*_: object) -> None:
    """Replaces a step that the bug leaves out."""


HOLD_MUTANTS: Mutants = {
    "a hold advances before its transaction commits": (stages, "hold_offsets", include_open_transactions),
    "a hold advances before its offsets are in the log": (HoldManager, "_advance", advance_from_memory),
    "unverified commits are ignored": (stages, "hold_offsets", lambda *arguments: _hold_offsets(*arguments[:2])),
    "no epoch check": (controller, "advance_hold", advance_in_any_epoch),
    "no reset before moving back": (stages, "moves_back", lambda *_: False),
    "a commit passes after waiting for a load": (HoldManager, "_change_offsets", change_offsets_after_any_load),
    "no reset before a deployment": (HoldManager, "_reset", skip),
    "a hold never advances": (HoldManager, "_is_outdated", lambda *_: False),
    "an idle hold advances": (HoldManager, "_is_outdated", lambda *_: True),
}
RETENTION_MUTANTS: Mutants = {
    "a replica deletes before it knows the holds": (LogRetention, "_may_be_held", lambda *_: False),
    "a stage starts during a deletion": (LogRetention, "wait_until_holds_apply", skip),
    "a follower expires records by itself": (LogRetention, "find_deletion", expire_on_any_replica),
}
