"""Writes the markers of decided transactions to their partitions and groups."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

from rayqueue.common.metadata.records import ReplicaActorRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Api, Request, Response
from rayqueue.common.protocol.transactions import (
    WRITE_GROUP_MARKER,
    WRITE_MARKERS,
    PartitionMarker,
    WriteGroupMarkerRequest,
    WriteMarkersRequest,
)
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.retry_log import RetryLog
from rayqueue.errors import NotLeaderOrFollower, RayQueueError, from_code
from rayqueue.server.cluster.peers import Peer
from rayqueue.server.cluster.shard_client import CoordinatorCaller
from rayqueue.server.transactions.coordinator import MarkersWritten, PendingMarker, WriteMarkers

log = logging.getLogger(__name__)

# A marker that is sent again has no effect, so the timeout can be short. It limits the wait for a frozen leader.
TIMEOUT_S = 3.0
MIN_BACKOFF_S = 0.01
MAX_BACKOFF_S = 0.5
# The markers of several writers are written together, up to this number of partitions and groups.
TARGETS_PER_ROUND = MAX_SHORT_LIST

Target = PartitionMarker | WriteGroupMarkerRequest


class Metadata(Protocol):
    """A process's copy of the metadata, and the index of the metadata log up to which it is complete."""

    @property
    def state(self) -> ClusterState: ...

    @property
    def index(self) -> int: ...


class Peers(Protocol):
    """Reaches the other processes. `PeerConnections` implements it."""

    async def call(self, peer: Peer, api: Api[Request, Response], request: Request, timeout_s: float) -> Response: ...


class MarkerSender:
    """Performs the `WriteMarkers` effects of one process.

    Args:
        metadata: Locates the leaders.
        peers: Reaches them.
        groups: Reaches the group coordinators.
    """

    def __init__(self, metadata: Metadata, peers: Peers, groups: CoordinatorCaller) -> None:
        self._metadata = metadata
        self._peers = peers
        self._groups = groups

    async def write(
        self, effect: WriteMarkers, on_written: Callable[[MarkersWritten], None], is_wanted: Callable[[], bool]
    ) -> None:
        """Writes the markers of a transaction, and retries for as long as `is_wanted` returns True.

        Every participant is tried before any is tried again, so one that is unavailable does not block the others.
        """
        name = effect.transactional_id
        failures = 0
        retry_log = RetryLog(log)
        rounds = [(markers, list(_targets(markers))) for markers in _rounds(effect.markers)]
        while rounds and is_wanted():
            unfinished = []
            errors = list[RayQueueError]()
            for markers, targets in rounds:
                index = max(one.participants.metadata_index for one in markers)
                if remaining := await self._attempt(targets, index, errors):
                    unfinished.append((markers, remaining))
                else:
                    on_written(MarkersWritten(name, [one.marker for one in markers]))
            if rounds := unfinished:
                retry_log.failed("Failed to write the markers of the transaction of %r. Retrying: %s", name, errors[0])
                await asyncio.sleep(doubled(MIN_BACKOFF_S, failures, MAX_BACKOFF_S))
                failures += 1

    async def _attempt(self, targets: list[Target], metadata_index: int, errors: list[RayQueueError]) -> list[Target]:
        """Sends each marker once. Returns those that have failed, and adds their errors to `errors`."""
        state = self._metadata.state
        calls = list[Any]()
        failed = list[Target]()
        by_leader: dict[str, tuple[ReplicaActorRecord, list[PartitionMarker]]] = {}
        for target in targets:
            if isinstance(target, WriteGroupMarkerRequest):
                calls.append(self._write_to_group(target, errors))
                continue
            topic = state.topics_by_id.get(target.topic_id)
            if topic is None and self._metadata.index >= metadata_index:
                continue  # The topic has been deleted.
            is_known = topic is not None and target.partition < len(topic.partitions)
            leader = state.leader_actor(topic.partitions[target.partition]) if topic and is_known else None
            if leader is None:
                name = topic.name if topic else target.topic_id.hex()
                errors.append(NotLeaderOrFollower(f"Partition {name}-{target.partition} has no leader."))
                failed.append(target)
            else:
                by_leader.setdefault(leader.incarnation, (leader, []))[1].append(target)
        calls += [self._write_to_leader(leader, markers, errors) for leader, markers in by_leader.values()]
        results = [await calls[0]] if len(calls) == 1 else await asyncio.gather(*calls)
        return failed + [target for result in results for target in result]

    async def _write_to_leader(
        self, leader: ReplicaActorRecord, markers: list[PartitionMarker], errors: list[RayQueueError]
    ) -> Sequence[Target]:
        failed: list[PartitionMarker] = []
        for start in range(0, len(markers), MAX_SHORT_LIST):
            request = WriteMarkersRequest(int(TIMEOUT_S * 1000), markers[start : start + MAX_SHORT_LIST])
            try:
                response = await self._peers.call(leader, WRITE_MARKERS, request, TIMEOUT_S)
            except RayQueueError as error:
                errors.append(error)
                return failed + markers[start:]
            for marker, result in zip(request.markers, response.results, strict=True):
                if result.error:
                    errors.append(from_code(result.error, result.message))
                    failed.append(marker)
        return failed

    async def _write_to_group(self, request: WriteGroupMarkerRequest, errors: list[RayQueueError]) -> Sequence[Target]:
        try:
            await self._groups.call(WRITE_GROUP_MARKER, request)
        except RayQueueError as error:
            errors.append(error)
            return [request]
        return []


def _rounds(markers: list[PendingMarker]) -> Iterator[list[PendingMarker]]:
    """Divides the markers of a transaction into groups with about `TARGETS_PER_ROUND` targets."""
    group: list[PendingMarker] = []
    size = 0
    for pending in markers:
        group.append(pending)
        size += max(1, len(pending.participants.partitions) + len(pending.participants.groups))
        if size >= TARGETS_PER_ROUND:
            yield group
            group = []
            size = 0
    if group:
        yield group


def _targets(markers: list[PendingMarker]) -> Iterator[Target]:
    for marker, participants in markers:
        yield from (PartitionMarker(key.topic_id, key.partition, marker) for key in participants.partitions)
        yield from (WriteGroupMarkerRequest(group_id, marker) for group_id in participants.groups)
