"""The connection from a partition leader or a group coordinator to the share coordinators."""

from __future__ import annotations

import asyncio
from typing import Any

from rayqueue.config.names import SHARE_STATE_TOPIC
from rayqueue.errors import GroupCoordinatorNotAvailable, NotGroupCoordinator
from rayqueue.protocol.api import Api, Response
from rayqueue.protocol.groups import FindGroupCoordinatorRequest, GroupCoordinatorAddress
from rayqueue.server.cluster_service import ClusterService, find_group_coordinator
from rayqueue.server.peers import PeerConnections
from rayqueue.server.process import ServerProcess

REQUEST_TIMEOUT_S = 20.0
# A waiting request checks at this interval whether the shard has moved, in case its coordinator hangs.
MOVE_CHECK_INTERVAL_S = 0.25


class Persister:
    """Sends the requests of `protocol.share` about the stored state. The first request creates the state topic."""

    def __init__(self, process: ServerProcess, cluster: ClusterService, peers: PeerConnections) -> None:
        self._metadata = process.metadata
        self._loop = process.loop
        self._cluster = cluster
        self._peers = peers

    async def call(self, api: Api[Any, Response], request: Any) -> Response:
        """Makes one attempt to send a request to the coordinator of the group `request.group_id`.

        Raises:
            RayQueueError: The attempt failed. After a retriable error, the request may have taken effect.
        """
        lookup = FindGroupCoordinatorRequest(request.group_id)
        address = await self._cluster.find_group_coordinator(lookup, SHARE_STATE_TOPIC)
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if self._has_moved(lookup, address):
                deadline.reschedule(self._loop.time())
            else:
                timer = self._loop.call_later(MOVE_CHECK_INTERVAL_S, check)

        timer = self._loop.call_later(MOVE_CHECK_INTERVAL_S, check)
        try:
            async with asyncio.timeout(None) as deadline:
                return await self._peers.call(address, api, request, REQUEST_TIMEOUT_S)
        except TimeoutError:
            if not deadline.expired():
                raise
            raise NotGroupCoordinator(f"The share coordinator of group {request.group_id!r} has moved.") from None
        finally:
            timer.cancel()

    def _has_moved(self, lookup: FindGroupCoordinatorRequest, address: GroupCoordinatorAddress) -> bool:
        try:
            return find_group_coordinator(self._metadata.state, lookup, SHARE_STATE_TOPIC) != address
        except GroupCoordinatorNotAvailable:
            return True
