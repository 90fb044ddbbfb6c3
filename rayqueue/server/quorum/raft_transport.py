"""Sends Raft messages to the other coordinators, over one outgoing connection for each peer.

A message that cannot be sent is dropped, which Raft tolerates. A closed connection is reported as `PeerLost`, so that
an election starts immediately when the leader's process exits.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field

from rayqueue.common.metadata.voter import Voter
from rayqueue.common.network.connection import ClientConnection, Connector
from rayqueue.common.protocol.controller import RAFT, RaftRequest
from rayqueue.common.util.backoff import doubled
from rayqueue.errors import RayQueueError
from rayqueue.server.cluster.coordinator_client import Spawn
from rayqueue.server.cluster.options import Address
from rayqueue.server.raft.messages import AnyMessage, PeerLost, encode

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 2.0
RECONNECT_BACKOFF_S = 0.05
RECONNECT_BACKOFF_MAX_S = 0.5
# The number of messages that wait for a connection or for a slow peer. Older messages are dropped.
MAX_QUEUED_MESSAGES = 256


@dataclass
class _Peer:
    address: Address
    queue: deque[AnyMessage] = field(default_factory=lambda: deque(maxlen=MAX_QUEUED_MESSAGES))
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] = field(init=False)
    connection: ClientConnection | None = None

    def flush(self) -> None:
        while self.queue and self.connection is not None and self.connection.writable:
            self.connection.send(RAFT, RaftRequest(encode(self.queue.popleft())))


class RaftTransport:
    """The outgoing connections of one coordinator.

    Args:
        connector: Opens the connections.
        addresses: The addresses by coordinator id. The owner keeps this mapping up to date.
        on_peer_lost: Called when an established connection closes.
        spawn: Starts a background task.
    """

    def __init__(
        self,
        connector: Connector,
        addresses: Mapping[int, Address],
        on_peer_lost: Callable[[PeerLost], None],
        spawn: Spawn,
    ) -> None:
        self._connector = connector
        self._addresses = addresses
        self._on_peer_lost = on_peer_lost
        self._spawn = spawn
        self._peers: dict[Voter, _Peer] = {}

    def send(self, message: AnyMessage) -> None:
        """Sends a message to `message.to`, or queues it until there is a writable connection."""
        address = self._addresses.get(message.to.coordinator_id)
        if address is None:
            return
        peer = self._peers.get(message.to)
        if peer is None or peer.address != address:
            if peer is not None:
                peer.task.cancel()
            peer = self._peers[message.to] = _Peer(address)
            peer.task = self._spawn(self._maintain_connection(message.to, peer))
        peer.queue.append(message)
        peer.flush()  # The task does not run before a long step has ended.
        peer.wakeup.set()

    def retain(self, members: Container[Voter]) -> None:
        """Closes the connections to all peers except `members`."""
        for voter in [voter for voter in self._peers if voter not in members]:
            self._peers.pop(voter).task.cancel()

    async def _maintain_connection(self, voter: Voter, peer: _Peer) -> None:
        failures = 0
        while True:
            while not peer.queue:
                peer.wakeup.clear()
                await peer.wakeup.wait()
            try:
                connection = await self._connector.connect(
                    *peer.address, CONNECT_TIMEOUT_S, broker_id=voter.coordinator_id, role="coordinator"
                )
            except RayQueueError as error:
                is_unexpected = not error.retriable and not failures
                level = logging.ERROR if is_unexpected else logging.DEBUG
                log.log(level, "Failed to connect to coordinator %d: %s", voter.coordinator_id, error)
                failures += 1
                await asyncio.sleep(doubled(RECONNECT_BACKOFF_S, failures, RECONNECT_BACKOFF_MAX_S))
            else:
                failures = 0
                await self._send_until_closed(connection, peer)
                self._on_peer_lost(PeerLost(voter))
            peer.queue.clear()  # Raft sends again whatever is still relevant.

    async def _send_until_closed(self, connection: ClientConnection, peer: _Peer) -> None:
        connection.on_close(peer.wakeup.set)
        peer.connection = connection
        try:
            while not connection.closed:
                peer.flush()
                if not connection.writable:
                    connection.on_drain(peer.wakeup.set)
                peer.wakeup.clear()
                await peer.wakeup.wait()
        finally:
            peer.connection = None
            connection.close()
