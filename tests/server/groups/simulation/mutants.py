"""Planted bugs in the group coordinator and in its client, which the simulation must detect."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from rayqueue.client.consumer.member_monitor import MemberMonitor
from rayqueue.client.consumer.membership import GroupMembership
from rayqueue.common.protocol.groups import GroupHeartbeatRequest
from rayqueue.common.protocol.replica import GROUP_PRODUCER_BASE
from rayqueue.errors import RayQueueError
from rayqueue.server.coordinator_runtime.log import TIMEOUT_S, ShardLog
from rayqueue.server.coordinator_runtime.records import ShardOwner, owner_record
from rayqueue.server.coordinator_runtime.shard import CoordinatorShard
from rayqueue.server.groups import offsets
from rayqueue.server.groups.classic_group import ClassicGroup
from rayqueue.server.groups.coordinator import GroupCoordinatorShard, MemberStreams
from rayqueue.server.groups.group import ConsumerGroup, MemberAssignment
from rayqueue.server.groups.records import Record
from rayqueue.server.replication import durability
from tests.simulation.framework import Mutants

_next_assignment = ConsumerGroup._next_assignment
_heartbeat = ConsumerGroup.heartbeat
_flush = CoordinatorShard._flush
_reset = GroupCoordinatorShard._reset
_produce = ShardLog._produce
_next_heartbeat = GroupMembership._next_heartbeat


def assign_owned_partitions(group: ConsumerGroup, member_id: str, epoch: int) -> MemberAssignment | None:
    owners, group.owners = group.owners, {}
    try:
        return _next_assignment(group, member_id, epoch)
    finally:
        group.owners = owners


def trust_outdated_owned(group: ConsumerGroup, request: GroupHeartbeatRequest, kafka: Any) -> list[Record]:
    """Treats a heartbeat from an older epoch as if the member had seen its current assignment."""
    if request.member_id in group.current:
        request = replace(request, member_epoch=group.current[request.member_id].member_epoch)
    return _heartbeat(group, request, kafka)


def _send_new_responses(shard: CoordinatorShard) -> None:
    queue = shard._deferred._queue
    responses: list[Any] = []
    while queue and queue[-1][0] > shard._deferred.issued:
        responses.append(queue.pop()[1])
    shard._effects += reversed(responses)


def respond_before_commit(shard: CoordinatorShard) -> None:
    _send_new_responses(shard)
    _flush(shard)


def respond_without_barrier(shard: CoordinatorShard) -> None:
    """Answers immediately if nothing needs to be written, which a zombie coordinator can do too."""
    if not shard._records:
        _send_new_responses(shard)
    _flush(shard)


def keep_state(shard: GroupCoordinatorShard) -> None:
    state = shard.state
    _reset(shard)
    shard.state.groups.update(state.groups)


async def skip_fence(log: ShardLog, owner: ShardOwner) -> int:
    """Appends the owner's record with a new producer id, so the leader still accepts the previous owner's batches."""
    log._producer, log._sequence = (GROUP_PRODUCER_BASE + 2 + owner.generation, 0), 1
    return await log._produce([owner_record(owner)], log._producer, 0, TIMEOUT_S) + 1


async def ignore_failed_append(log: ShardLog, records: Any, producer: Any, sequence: int, timeout_s: float) -> int:
    try:
        return await _produce(log, records, producer, sequence, timeout_s)
    except RayQueueError:
        if sequence == 0:  # This is the fence.
            raise
        return -1


async def assume_ownership(log: ShardLog, timeout_s: float) -> bool:
    return True


def release_before_the_consumer(membership: GroupMembership) -> GroupHeartbeatRequest:
    request = _next_heartbeat(membership)
    request.owned = sorted(membership.owned.keys() - membership.to_release().keys())
    return request


async def commit_positions_before_leaving(monitor: MemberMonitor, reader: Any) -> None:
    """Leaves like a consumer that is closed, whose final commit includes the latest result."""
    reader._commit(reader.positions)
    await reader._client.commits.flush()
    monitor._member.leave_until_next_poll()


def ignore_generation(group: ClassicGroup, member_id: str, instance_id: str, _: int) -> None:
    group._check_member(member_id, instance_id)


# These bugs need Kafka consumers in the simulation.
KAFKA_MUTANTS: Mutants = {
    "no generation check": (ClassicGroup, "_check_generation", ignore_generation),
    "no check of a classic commit": (ClassicGroup, "accept_commit", lambda *_: None),
}

# These bugs need members that stop polling.
STUCK_MEMBER_MUTANTS: Mutants = {
    "a stuck member commits its positions": (MemberMonitor, "_give_way", commit_positions_before_leaving),
    "a stuck member keeps its partitions": (MemberMonitor, "_unblock_group", lambda *_: None),
}

MUTANTS: Mutants = {
    **KAFKA_MUTANTS,
    **STUCK_MEMBER_MUTANTS,
    "assignment before the release": (ConsumerGroup, "_next_assignment", assign_owned_partitions),
    "offsets committed out of order": (offsets, "_is_superseded", lambda *_: False),
    "response before the commit": (CoordinatorShard, "_flush", respond_before_commit),
    "a zombie coordinator responds": (CoordinatorShard, "_flush", respond_without_barrier),
    "barrier omitted without a confirmation": (ShardLog, "_is_confirmed", assume_ownership),
    "no ownership check on a commit": (offsets, "_check_ownership", lambda *_: None),
    "state kept after a failed append": (GroupCoordinatorShard, "_reset", keep_state),
    "the offsets log is not flushed": (durability, "must_flush", lambda *_: False),
    "skipped fence": (ShardLog, "fence", skip_fence),
    "failed append counts as committed": (ShardLog, "_produce", ignore_failed_append),
    "release before the consumer stops": (GroupMembership, "_next_heartbeat", release_before_the_consumer),
    "release from an older epoch": (ConsumerGroup, "heartbeat", trust_outdated_owned),
    "heartbeats of a replaced stream": (MemberStreams, "is_stale", lambda *_: False),
}

# The simulation rarely finds these, because two rebalances must happen while one heartbeat is delayed. The unit tests
# of the membership cover them.
RARE = ("release from an older epoch", "heartbeats of a replaced stream")
