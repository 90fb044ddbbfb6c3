"""Copies the offsets of named stages to the metadata log, where retention finds them as *holds*.

The offsets and the hold of a stage are in two logs, so no step can change both. The invariant is that a hold is never
ahead of the committed offsets. These rules keep it:

* Before a deployment is stored or an offset moves back, the hold is *reset* to the start of the topic. The change
  follows only if this process has owned the group's shard all the time, and the hold does not advance in between.
* A hold *advances* to offsets that the shard has confirmed as committed. The request has the epoch that the hold had
  before they were read. Each reset raises the epoch, so a late request or a former coordinator changes nothing.
* A release is an advance. It also removes a hold whose deployment was never stored.
"""

# Decision: The group coordinator copies a named stage's offsets to the metadata log, at most once per second.
# Reason: Every replica and uploader loads that log before it serves, and a backup contains it. A hold therefore needs
#   no further mechanism for failovers, restarts or restores.
# Cost: A busy stage adds one metadata record per second. Retention deletes nothing while no coordinator is active,
#   unless the topic has `retention.wait.for.stages=false`.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any
from weakref import WeakValueDictionary

from rayqueue.common.metadata import salvage
from rayqueue.common.metadata.records import RetentionHoldRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.backlog import ADVANCE_HOLD, RESET_HOLD, AdvanceHoldRequest, ResetHoldRequest
from rayqueue.common.protocol.controller import METADATA, MetadataRequest
from rayqueue.common.protocol.groups import DeleteGroupRequest
from rayqueue.common.protocol.stages import UpdateStageRequest
from rayqueue.common.util.retry_log import RetryLog
from rayqueue.errors import NotGroupCoordinator, RayQueueError, UnknownTopicOrPartition
from rayqueue.server.coordinator_runtime.runtime import CoordinatorRuntime
from rayqueue.server.groups import stages
from rayqueue.server.groups.coordinator import GroupCoordinatorShard

log = logging.getLogger(__name__)

# A busy stage adds one record to the metadata log in this time. The disks keep what it has processed meanwhile.
ADVANCE_INTERVAL_S = 1.0


class HoldManager:
    """Maintains the holds of the stages in this process's shards. Every request that can affect one passes through it.

    Args:
        groups: The shards.
        metadata: Returns the current metadata.
        call_controller: Sends a request to the controller, and returns when `metadata` includes its outcome.
    """

    def __init__(
        self,
        groups: CoordinatorRuntime[GroupCoordinatorShard],
        metadata: Callable[[], ClusterState],
        call_controller: Callable[[Api[Any, Any], Any], Awaitable[object]],
    ) -> None:
        self._groups = groups
        self._metadata = metadata
        self._call_controller = call_controller
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # By group id.

    def _lock(self, group_id: str) -> asyncio.Lock:
        return self._locks.setdefault(group_id, asyncio.Lock())

    # Requests

    def commit(self, request: Any) -> Awaitable[Any]:
        """Handles a commit of offsets in any protocol. One that moves forward goes directly to its shard."""
        if request.group_id in self._metadata().holds:
            group = self._groups.shard_for(request.group_id).machine.state.group_or_empty(request.group_id)
            if stages.moves_back(group, request.offsets):
                return self._move_back(request)
        return self._change_offsets(request)

    def delete(self, request: DeleteGroupRequest) -> Awaitable[Any]:
        """Deletes a group or some offsets. A stage without an offset starts at the beginning of the partition."""
        if request.partitions is None:
            return self._groups.shard_for(request.group_id).call(request)
        if request.group_id in self._metadata().holds:
            return self._move_back(request)
        return self._change_offsets(request)

    def update_stage(self, request: UpdateStageRequest) -> Awaitable[Any]:
        if request.deployment is not None:
            return self._deploy(request)
        return self._groups.shard_for(request.group_id).call(request)

    async def _move_back(self, request: Any) -> Any:
        async with self._lock(request.group_id):
            hold = self._metadata().holds.get(request.group_id)
            if hold is not None:
                await self._reset(ResetHoldRequest(hold.group_id, hold.name, hold.topic_id, hold.targets))
            return await self._change_offsets(request)

    def _change_offsets(self, request: Any) -> Awaitable[Any]:
        # A request that waits for the shard's load has not been compared with the stored offsets. It may pass only if
        # the group has no hold after that wait, during which another owner can have accepted a deployment.
        shard = self._groups.shard_for(request.group_id)
        return shard.call(request, is_outdated=lambda: request.group_id in self._metadata().holds)

    async def _deploy(self, request: UpdateStageRequest) -> Any:
        group_id = request.group_id
        deployment = request.deployment
        assert deployment is not None
        shard = self._groups.shard_for(group_id)
        wants_hold = request.holds_source and bool(deployment.name)
        async with self._lock(group_id):
            if salvage.may_be_lost(self._metadata(), group_id):
                await shard.call(UpdateStageRequest(group_id))  # This waits until the shard has been loaded.
                group = shard.machine.state.group_or_empty(group_id)
                if group.stage is None:
                    salvage.check_first_deployment(self._metadata(), group_id, deployment.source, bool(group.offsets))
            if wants_hold:
                # A deployment that the shard rejects must not replace the hold of the running one.
                stages.updated_entry((await shard.call(UpdateStageRequest(group_id))).entry, request, 0)
                await self._call_controller(METADATA, MetadataRequest([]))  # The source may just have been created.
                source = self._metadata().topics.get(deployment.source)
                if source is None:
                    raise UnknownTopicOrPartition(f"The input topic {deployment.source!r} does not exist.")
                await self._reset(ResetHoldRequest(group_id, deployment.name, source.topic_id, [*deployment.targets]))
            hold = self._metadata().holds.get(group_id)
            response = await shard.call(request)
            if hold is not None and not wants_hold:
                await self._call_controller(ADVANCE_HOLD, AdvanceHoldRequest(group_id, hold.epoch, None))
            return response

    async def _reset(self, request: ResetHoldRequest) -> None:
        """Resets a hold. The caller has the group's lock, and must pass its change to the shard without waiting."""
        machine = self._groups.shard_for(request.group_id).machine
        owner = machine.owner
        if machine.is_loaded:
            await self._call_controller(RESET_HOLD, request)
        # Another owner does not know the lock, so it may have advanced the hold again.
        if not machine.is_loaded or machine.owner != owner:
            raise NotGroupCoordinator(f"The coordinator of group {request.group_id!r} has changed. Retry the request.")

    # Following the offsets

    async def run(self) -> None:
        """Advances the holds until the task is cancelled."""
        retry_log = RetryLog(log)
        while True:
            await asyncio.sleep(ADVANCE_INTERVAL_S)
            if self._metadata().backup.write_error:
                continue  # The cluster is shutting down, and the controller accepts no change.
            for hold in list(self._metadata().holds.values()):
                try:
                    if self._is_outdated(hold):
                        await self._advance(hold.group_id)
                        retry_log.succeeded()
                except RayQueueError as error:
                    retry_log.failed("Failed to advance the hold of the stage %r: %s", hold.name, error)

    def _is_outdated(self, hold: RetentionHoldRecord) -> bool:
        """Compares a hold with the state in memory, so that an idle stage causes no request."""
        machine = self._groups.shard_for(hold.group_id).machine
        group = machine.state.group_or_empty(hold.group_id)
        if group.stage is None and salvage.awaits_deployment(self._metadata(), hold):
            return False
        return machine.is_loaded and stages.hold_offsets(group, hold.topic_id) != hold.offsets

    async def _advance(self, group_id: str) -> None:
        async with self._lock(group_id):
            hold = self._metadata().holds.get(group_id)
            if hold is None:
                return
            offsets = await self._groups.shard_for(group_id).call(stages.ReadHoldOffsets(group_id, hold.topic_id))
        await self._call_controller(ADVANCE_HOLD, AdvanceHoldRequest(group_id, hold.epoch, offsets))
        if offsets is None:
            log.info("Retention no longer waits for the stage %r, which was deleted or has never started", hold.name)
