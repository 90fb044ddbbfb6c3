"""The connection from a process of the cluster to the coordinators of one internal topic."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.common.protocol.api import Api, Response
from rayqueue.common.protocol.groups import FindGroupCoordinatorRequest, GroupCoordinatorAddress
from rayqueue.errors import GroupCoordinatorNotAvailable, NotGroupCoordinator
from rayqueue.server.cluster.cluster_service import ClusterService, find_group_coordinator
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.cluster.process import ServerProcess

REQUEST_TIMEOUT_S = 20.0
# A waiting request checks at this interval whether the shard has moved, in case its coordinator hangs.
MOVE_CHECK_INTERVAL_S = 0.25


class CoordinatorCaller(Protocol):
    """Reaches the coordinators of an internal topic. `ShardClient` implements it, and the simulator replaces it."""

    async def call(self, api: Api[Any, Response], request: Any) -> Response: ...

    async def call_shard(self, shard: int, api: Api[Any, Response], request: Any) -> Response: ...


class _MoveWatch:
    """Makes the deadline of a request expire as soon as its shard has moved."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, has_moved: Callable[[], bool], deadline: asyncio.Timeout
    ) -> None:
        self._loop = loop
        self._has_moved = has_moved
        self._deadline = deadline
        self._timer = loop.call_later(MOVE_CHECK_INTERVAL_S, self._check)

    def cancel(self) -> None:
        self._timer.cancel()

    def _check(self) -> None:
        if self._has_moved():
            self._deadline.reschedule(self._loop.time())
        else:
            self._timer = self._loop.call_later(MOVE_CHECK_INTERVAL_S, self._check)


class ShardClient:
    """Sends each request to the owner of its shard. The first request creates the internal topic."""

    def __init__(self, process: ServerProcess, cluster: ClusterService, peers: PeerConnections, topic: str) -> None:
        self._metadata = process.metadata
        self._loop = process.loop
        self._cluster = cluster
        self._peers = peers
        self._topic = topic

    async def call(self, api: Api[Any, Response], request: Any) -> Response:
        """Makes one attempt to send a request to the coordinator of its group id or its transactional id.

        Raises:
            RayQueueError: The attempt failed. After a retriable error, the request may have taken effect.
        """
        key = request.transactional_id if self._topic == TRANSACTION_STATE_TOPIC else request.group_id
        return await self._call(FindGroupCoordinatorRequest(key), api, request)

    async def call_shard(self, shard: int, api: Api[Any, Response], request: Any) -> Response:
        """Makes one attempt to send a request to the coordinator of a shard, like `call`."""
        return await self._call(FindGroupCoordinatorRequest("", shard=shard), api, request)

    async def _call(self, lookup: FindGroupCoordinatorRequest, api: Api[Any, Response], request: Any) -> Response:
        address = await self._cluster.find_group_coordinator(lookup, self._topic)
        deadline = asyncio.timeout(None)
        watch = _MoveWatch(self._loop, partial(self._has_moved, lookup, address), deadline)
        try:
            async with deadline:
                return await self._peers.call(address, api, request, REQUEST_TIMEOUT_S)
        except TimeoutError:
            if not deadline.expired():
                raise
            raise NotGroupCoordinator(f"The coordinator of {self._topic}-{address.shard} has moved.") from None
        finally:
            watch.cancel()

    def _has_moved(self, lookup: FindGroupCoordinatorRequest, address: GroupCoordinatorAddress) -> bool:
        try:
            return find_group_coordinator(self._metadata.state, lookup, self._topic) != address
        except GroupCoordinatorNotAvailable:
            return True
