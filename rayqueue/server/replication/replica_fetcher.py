"""The follower's end of replication: one connection to each leader's process, shared by all of its partitions."""

from __future__ import annotations

import logging

import pyarrow as pa

from rayqueue.common.network.connection import ClientConnection, Connector
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.common.protocol.replica import (
    REPLICATE,
    VERIFY_BATCH,
    FollowerIdentity,
    ReplicaAck,
    ReplicatePartition,
    ReplicateRequest,
    ReplicateResponse,
    VerifyBatchRequest,
)
from rayqueue.errors import BrokerNotAvailable, CorruptRecord, ProtocolError, RayQueueError, from_code
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.follower import Follower
from rayqueue.server.replication.log_validator import parse_log_batches

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 3.0
VERIFY_TIMEOUT_S = 15.0
# The leader may send this many bytes ahead of what the follower has written.
CREDIT_BYTES = 32 << 20
# While a response is arriving, the follower sends this many requests within `replica.socket.timeout.ms`.
PROGRESS_REPORTS = 5


class ReplicaFetcher:
    """Replicates partitions from one leader over one connection. It is not reused after the connection has failed.

    Everything that the partitions report during a loop iteration goes out in one request.

    Attributes:
        closed: Whether the connection has failed or is no longer needed.
    """

    def __init__(self, context: ReplicaContext, connector: Connector, leader: Endpoint, session_number: int) -> None:
        self.closed = False
        self._context = context
        self._leader = leader
        self._connection: ClientConnection | None = None
        self._correlation_id = 0
        self._followers: dict[int, Follower] = {}  # By subscription id.
        self._last_subscription = 0
        identity = FollowerIdentity(context.broker_id, context.incarnation, session_number)
        self._request = ReplicateRequest([], [], [], CREDIT_BYTES, identity)
        self._acks: dict[int, ReplicaAck] = {}
        self._next_report_s = 0.0
        context.spawn(self._connect(connector))

    def subscribe(self, follower: Follower) -> int:
        """Starts replicating a partition from the end of its log, and returns the id of the subscription."""
        self._last_subscription += 1
        self._followers[self._last_subscription] = follower
        self._request.add.append(
            ReplicatePartition(self._last_subscription, *follower.key, follower.epoch, *follower.fetch_position())
        )
        self._context.defer(self._context.sends, self._send)
        return self._last_subscription

    def unsubscribe(self, subscription: int) -> None:
        """Ends a subscription. Responses that are still on their way are dropped."""
        del self._followers[subscription]
        self._acks.pop(subscription, None)
        self._request.remove.append(subscription)
        self._context.defer(self._context.sends, self._send)

    def acknowledge(self, ack: ReplicaAck) -> None:
        """Queues an acknowledgement. It replaces an unsent one of the same subscription."""
        self._acks[ack.subscription] = ack
        self._context.defer(self._context.sends, self._send)

    async def _connect(self, connector: Connector) -> None:
        leader = self._leader
        try:
            connection = await connector.connect(
                leader.host,
                leader.port,
                CONNECT_TIMEOUT_S,
                broker_id=leader.broker_id,
                incarnation=leader.incarnation,
                allocate=pa.allocate_buffer,
            )
            self._connection = connection
            connection.on_close(lambda: self._fail(connection.error))
            if self.closed:
                connection.close()
                return
            request, self._request = self._request, ReplicateRequest([], [], [], 0)
            self._correlation_id = connection.subscribe(REPLICATE, request, self._on_response)
            connection.on_partial_response = self._report_progress
        except RayQueueError as error:
            self._fail(error)

    def _send(self) -> None:
        connection = self._connection
        request = self._request
        if not self._followers:
            self.close()
        if self.closed or connection is None:
            return
        if not connection.writable:
            connection.on_drain(self._send)
            return
        if self._acks or request.credit or request.add or request.remove:
            request.acks = list(self._acks.values())
            self._acks.clear()
            self._request = ReplicateRequest([], [], [], 0)
            connection.send(REPLICATE, request, correlation_id=self._correlation_id)

    def _report_progress(self) -> None:
        """Sends an empty request, because the leader removes a silent follower from the ISR."""
        assert self._connection is not None
        now_s = self._context.loop.time()
        if now_s >= self._next_report_s:
            self._next_report_s = now_s + self._context.config.replica_socket_timeout_ms / 1000 / PROGRESS_REPORTS
            self._connection.send(REPLICATE, ReplicateRequest([], [], [], 0), correlation_id=self._correlation_id)

    def _on_response(self, response: ReplicateResponse, buffers: list[Buffer]) -> None:
        for position, part in enumerate(response.parts):
            self._request.credit += part.cost
            follower = self._followers.get(part.subscription)
            if follower is None:
                continue
            if part.error:
                follower.fetch_failed(from_code(part.error, part.message))
            elif part.divergence is not None:
                follower.truncate_to_leader(part.divergence, part.high_watermark)
            elif not part.entries:
                follower.append(part, [])
            elif position >= len(buffers):
                raise ProtocolError("The leader sent index entries without their batches.")
            else:
                try:
                    batches = parse_log_batches(part.entries, buffers[position])
                except RayQueueError as error:
                    self._reject_batches(follower, error)
                else:
                    follower.append(part, batches)
        if buffers and not self._acks:
            self._context.defer(self._context.sends, self._send)  # Return the credit.

    def _reject_batches(self, follower: Follower, error: RayQueueError) -> None:
        """Retries later. The leader does not check CRCs when it reads, so it also gets a request to check its copy."""
        if isinstance(error, CorruptRecord):
            offset = follower.fetch_position()[0] if error.offset is None else error.offset
            self._context.spawn(self._request_verification(follower, offset))
        follower.fetch_failed(error)

    async def _request_verification(self, follower: Follower, offset: int) -> None:
        assert self._connection is not None
        try:
            await self._connection.call(VERIFY_BATCH, VerifyBatchRequest(*follower.key, offset), VERIFY_TIMEOUT_S)
        except RayQueueError as error:
            logger.debug("The leader of partition %s failed to verify offset %d: %s", follower, offset, error)

    def _fail(self, error: RayQueueError) -> None:
        self.close()
        for follower in list(self._followers.values()):
            follower.fetch_failed(BrokerNotAvailable(str(error)))

    def close(self) -> None:
        """Closes the connection."""
        self.closed = True
        if self._connection is not None:
            self._connection.close()


class ReplicaFetcherManager:
    """Assigns each follower to the fetcher for its leader."""

    def __init__(self, context: ReplicaContext, connector: Connector) -> None:
        self._context = context
        self._connector = connector
        self._fetchers: dict[Endpoint, ReplicaFetcher] = {}
        self._subscriptions: dict[Follower, tuple[ReplicaFetcher, int]] = {}
        self._session_number = 0

    def subscribe(self, follower: Follower, leader: Endpoint) -> None:
        """Starts replicating from the end of the follower's log."""
        fetcher = self._fetchers.get(leader)
        if fetcher is None or fetcher.closed:
            self._fetchers = {endpoint: other for endpoint, other in self._fetchers.items() if not other.closed}
            self._session_number += 1
            fetcher = ReplicaFetcher(self._context, self._connector, leader, self._session_number)
            self._fetchers[leader] = fetcher
        self._subscriptions[follower] = fetcher, fetcher.subscribe(follower)

    def unsubscribe(self, follower: Follower) -> None:
        """Stops replicating. Nothing more is delivered for the old subscription."""
        if follower in self._subscriptions:
            fetcher, subscription = self._subscriptions.pop(follower)
            fetcher.unsubscribe(subscription)

    def acknowledge(
        self, follower: Follower, end_offset: int, start_offset: int, has_consumers: bool, probe: int
    ) -> None:
        """Reports the follower's progress to the leader."""
        fetcher, subscription = self._subscriptions[follower]
        fetcher.acknowledge(ReplicaAck(subscription, end_offset, start_offset, has_consumers, probe))

    def close(self) -> None:
        """Closes all connections."""
        for fetcher in self._fetchers.values():
            fetcher.close()
