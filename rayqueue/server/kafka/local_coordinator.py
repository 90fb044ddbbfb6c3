"""Forwards the requests of Kafka clients to the coordinator of a group or a transactional id.

For a Kafka client, that coordinator is the replica actor that leads the id's partition of an internal topic. The actor
keeps no state of the id. It translates each request to a native RPC, and forwards it to the `GroupCoordinator` of its
broker. Every other process responds with NOT_COORDINATOR.
"""

from __future__ import annotations

import asyncio

from rayqueue.common.protocol.api import Api, Request, Response, decode, encode
from rayqueue.common.protocol.groups import shard_of
from rayqueue.errors import BrokerNotAvailable, GroupCoordinatorNotAvailable, NotGroupCoordinator, RequestTimeout
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.cluster.process import ServerProcess

REQUEST_TIMEOUT_S = 20.0
# A waiting request checks at this interval whether its shard has moved, in case its coordinator hangs.
LEADERSHIP_CHECK_INTERVAL_S = 0.25


class LocalCoordinator:
    """A process's connection to its broker's shards of one internal topic. All of its Kafka clients share it."""

    def __init__(self, actor: ServerProcess, peers: PeerConnections, topic: str) -> None:
        self._actor = actor
        self._peers = peers
        self._topic = topic

    def led_shards(self) -> list[int]:
        """Returns the partitions of the internal topic that this process leads."""
        topic = self._actor.metadata.state.topics.get(self._topic)
        return [shard for shard in range(len(topic.partitions)) if self._leads(shard)] if topic else []

    async def call_for(
        self, key: str, api: Api[Request, Response], request: Request, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> Response:
        """Sends a request to the shard of a group id or a transactional id, like `call_shard`."""
        topic = self._actor.metadata.state.topics.get(self._topic)
        if topic is None:
            raise _not_coordinator_error()
        return await self.call_shard(shard_of(key, len(topic.partitions)), api, request, timeout_s)

    async def call_shard(
        self, shard: int, api: Api[Request, Response], request: Request, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> Response:
        """Sends a request to a shard that this process leads.

        Raises:
            NotGroupCoordinator: This process does not lead the shard, or has stopped leading it.
            GroupCoordinatorNotAvailable: The group coordinator did not respond.
            ProtocolError: The request exceeds a limit of the RPC.
            RayQueueError: The group coordinator responded with this error.
        """
        if not self._leads(shard):
            raise _not_coordinator_error()
        decode(encode(request), api.request)  # The coordinator would close the shared connection for such a request.
        call = asyncio.ensure_future(self._send(api, request, timeout_s))
        try:
            while not (await asyncio.wait([call], timeout=LEADERSHIP_CHECK_INTERVAL_S))[0]:
                if not self._leads(shard):
                    raise _not_coordinator_error()
            return call.result()
        except (BrokerNotAvailable, RequestTimeout) as error:
            raise GroupCoordinatorNotAvailable(f"Failed to reach the group coordinator: {error}") from error
        finally:
            call.cancel()
            del call  # Its exception refers to this frame, and that cycle would keep the request.

    def _leads(self, shard: int) -> bool:
        state = self._actor.metadata.state
        leader = state.leader_actor(state.topics[self._topic].partitions[shard])
        return leader is not None and leader.incarnation == self._actor.incarnation

    async def _send(self, api: Api[Request, Response], request: Request, timeout_s: float) -> Response:
        broker_id = self._actor.options.broker_id
        peer = self._actor.metadata.state.group_actors.get(broker_id)
        if peer is None:
            raise BrokerNotAvailable(f"The group coordinator of broker {broker_id} is starting.")
        return await self._peers.call(peer, api, request, timeout_s)


def _not_coordinator_error() -> NotGroupCoordinator:
    return NotGroupCoordinator("This node is not the coordinator of the id. Look up the coordinator again.")
