"""Measures the backlogs of stages. It handles `CheckRoom`, and keeps the waits and the held bytes for the status.

The coordinator of the writer's group does this, because a writer has no permission to read the offsets of other users'
stages. A stage whose targets are not bounded buffers gets its response from the metadata alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from rayqueue.common.metadata.records import PartitionRecord, RetentionHoldRecord
from rayqueue.common.metadata.state import Topic
from rayqueue.common.protocol import backlog as rpc
from rayqueue.common.protocol.groups import (
    DESCRIBE_GROUP,
    OFFSET_FETCH,
    DescribeGroupRequest,
    DescribeGroupResponse,
    OffsetFetchRequest,
)
from rayqueue.common.protocol.stages import SUPERVISOR_TIMEOUT_MS
from rayqueue.errors import NotGroupCoordinator, NotLeaderOrFollower, RayQueueError
from rayqueue.server.backlog import room
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.cluster.shard_client import CoordinatorCaller
from rayqueue.server.coordinator_runtime.runtime import CoordinatorRuntime
from rayqueue.server.groups.coordinator import GroupCoordinatorShard

log = logging.getLogger(__name__)

MEASURE_TIMEOUT_S = 3.0
EXCESS_INTERVAL_S = 3.0
# The status shows a wait for this time. A waiting worker repeats its request at least every second.
WAIT_DISPLAY_S = 3.0
# Each check can send a request to every replica actor, where it would not wait for a client's turn.
MAX_CONCURRENT_CHECKS = 4


class RoomService:
    """Serves the sources and stages whose groups this process coordinates.

    Args:
        process: The group coordinator.
        groups: Its shards.
        peers: The connections to the replica actors.
        coordinators: The connections to the coordinators of other groups.
    """

    def __init__(
        self,
        process: ServerProcess,
        groups: CoordinatorRuntime[GroupCoordinatorShard],
        peers: PeerConnections,
        coordinators: CoordinatorCaller,
    ) -> None:
        self._process = process
        self._groups = groups
        self._peers = peers
        self._coordinators = coordinators
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)
        self._waits: dict[str, rpc.RoomWait] = {}  # By the writer's group id.
        self._excess: dict[str, rpc.HeldExcess | None] = {}  # By the reader's group id.

    async def run(self) -> None:
        """Measures what the holds keep beyond the retention, so that a description never waits for a replica."""
        while True:
            await asyncio.sleep(EXCESS_INTERVAL_S)
            state = self._process.metadata.state
            excess = {}
            for hold in list(state.holds.values()):
                if self._groups.shard_for(hold.group_id).machine.is_loaded and state.holds_on(hold.topic_id):
                    topic = state.topics_by_id[hold.topic_id]
                    config = state.topic_config(topic)
                    backlogs, disks = await self._measure([hold], None if config.is_uploading else topic)
                    spare_bytes = {broker_id: disk.spare_bytes_for_held for broker_id, disk in disks.items()}
                    excess[hold.group_id] = room.held_excess(backlogs, spare_bytes)
            self._excess = excess

    def with_backlog(self, group: DescribeGroupResponse) -> DescribeGroupResponse:
        """Adds the hold and the wait of a stage to the description of its group."""
        if group.stage is None:
            return group
        state = self._process.metadata.state
        hold = state.holds.get(group.group_id)
        holds_source = hold is not None and hold in state.holds_on(hold.topic_id)
        excess = self._excess.get(group.group_id) if holds_source else rpc.HeldExcess()
        stage = replace(group.stage, holds_source=holds_source, wait=self._waits.get(group.group_id), excess=excess)
        return replace(group, stage=stage)

    async def check_room(self, request: rpc.CheckRoomRequest) -> rpc.Room:
        machine = self._groups.shard_for(request.group_id).machine
        if not machine.is_loaded:
            raise NotGroupCoordinator("This process is not the coordinator, or is still loading. Retry later.")
        workers = max(1, machine.state.group_or_empty(request.group_id).size)
        result = room.share_of_worker(await self._find_rooms(request), workers)
        if isinstance(result, rpc.Room):
            return result
        if result.group_id:
            result = replace(result, is_stage_running=await self._is_running(result.group_id))
        self._waits[request.group_id] = result
        self._process.loop.call_later(WAIT_DISPLAY_S, self._forget_wait, request.group_id, result)
        return rpc.NO_ROOM

    async def _is_running(self, group_id: str) -> bool:
        try:
            group = await self._coordinators.call(DESCRIBE_GROUP, DescribeGroupRequest(group_id))
        except RayQueueError as error:  # The stage was deleted, or the status reports its coordinator.
            log.debug("Failed to describe the stage of group %r: %s", group_id, error)
            return True
        if group.members or group.stage is None:
            return True
        # A deployment or the replacement of a worker leaves the group empty for as long as the model loads.
        is_supervised = group.stage.since_report_ms < SUPERVISOR_TIMEOUT_MS
        return is_supervised and group.stage.entry.report.state in ("starting", "running")

    def _forget_wait(self, group_id: str, wait: rpc.RoomWait) -> None:
        if self._waits.get(group_id) is wait:
            del self._waits[group_id]

    async def _find_rooms(self, request: rpc.CheckRoomRequest) -> list[rpc.Room | rpc.RoomWait]:
        state = self._process.metadata.state
        if not request.targets or not state.topics.keys() >= set(request.targets):
            return [rpc.Room(1, 1)]  # A source creates its target with its first batch.
        targets = [state.topics[name] for name in dict.fromkeys(request.targets)]
        limiting = {hold.group_id: hold for hold in room.limiting_holds(state, request.source, targets)}
        is_source = request.source is None
        if not limiting and not is_source:
            return []
        holds = dict(limiting)
        if is_source:
            for topic in room.downstream_topics(state, request.targets).values():
                holds |= {hold.group_id: hold for hold in state.holds_on(topic.topic_id)}
        async with self._slots:
            current = await asyncio.gather(*map(self._with_committed_offsets, holds.values()))
            backlogs, disks = await self._measure(current, targets[0] if is_source else None)

        rooms = []
        for backlog in backlogs:
            if backlog.hold.group_id in limiting:
                if backlog.measured.error or backlog.hold.topic_id not in state.topics_by_id:
                    raise NotLeaderOrFollower(f"Failed to measure the room in a target. {backlog.measured.message}")
                rooms.append(room.room_in_partition(state, backlog))
        if is_source:
            spare_bytes = {broker_id: disk.spare_bytes for broker_id, disk in disks.items()}
            if not spare_bytes or targets[0].topic_id not in state.topics_by_id:
                raise NotLeaderOrFollower(f"No replica of the target {targets[0].name!r} is available.")
            rooms.append(room.room_on_disks(state, targets[0], backlogs, spare_bytes))
        return rooms

    async def _with_committed_offsets(self, hold: RetentionHoldRecord) -> RetentionHoldRecord:
        """Updates a copy of a hold. The stored one is a second old, and a fast stage empties a small buffer sooner."""
        try:
            response = await self._coordinators.call(OFFSET_FETCH, OffsetFetchRequest(hold.group_id, None))
        except RayQueueError as error:  # The stored offsets only make the backlog look larger.
            log.debug("Failed to fetch the offsets of the stage %r: %s", hold.name, error)
            return hold
        offsets = {one.partition: one.offset for one in response.offsets if one.topic_id == hold.topic_id}
        return replace(hold, offsets=[offsets.get(number, 0) for number in range(max(offsets, default=-1) + 1)])

    async def _measure(
        self, holds: Sequence[RetentionHoldRecord], disks_of: Topic | None
    ) -> tuple[list[room.Backlog], dict[int, rpc.MeasureBacklogResponse]]:
        """Returns the backlogs of some stages, and a response of each available broker in the ISRs of a topic."""
        state = self._process.metadata.state
        wanted: dict[tuple[int, int | None], list[tuple[RetentionHoldRecord, PartitionRecord]]] = defaultdict(list)
        for hold in holds:
            if (topic := state.topics_by_id.get(hold.topic_id)) is not None:
                for partition in topic.partitions:
                    wanted[partition.leader, state.slot_of(partition, partition.leader)].append((hold, partition))
        broker_ids: set[int] = set()
        for partition in disks_of.partitions if disks_of is not None else ():
            for broker_id in set(partition.isr) - broker_ids:
                broker_ids.add(broker_id)
                wanted.setdefault((broker_id, state.slot_of(partition, broker_id)), [])
        backlogs: list[room.Backlog] = []
        disks = {}

        async def ask(broker_id: int, slot: int | None) -> None:
            pairs = wanted[broker_id, slot]
            queries = [rpc.BacklogQuery(one.topic_id, one.partition, hold.offset(one.partition)) for hold, one in pairs]
            try:
                if slot is None or (actor := state.replica_actors.get((broker_id, slot))) is None:
                    raise NotLeaderOrFollower("A partition has no leader.")
                request = rpc.MeasureBacklogRequest(queries)
                response = await self._peers.call(actor, rpc.MEASURE_BACKLOG, request, MEASURE_TIMEOUT_S)
            except RayQueueError as error:
                results = [rpc.BacklogResult(error=error.code, message=str(error))] * len(pairs)
            else:
                results = response.results
                if broker_id in broker_ids:
                    disks[broker_id] = response
            backlogs.extend(room.Backlog(*pair, result) for pair, result in zip(pairs, results, strict=True))

        await asyncio.gather(*(ask(*key) for key in wanted))
        return backlogs, disks
