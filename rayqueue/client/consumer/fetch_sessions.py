"""The connections over which a consumer receives batches, their subscriptions and their credit.

The consumer keeps one session with each replica actor that it reads from. It subscribes to partitions and grants
credit, and the server pushes committed batches until the credit is used up. This module treats the batches as bytes.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from rayqueue.client.consumer.subscription_state import TopicPartitionState
from rayqueue.client.network.client import Channel, NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.config.clients import ConsumerConfig
from rayqueue.errors import BrokerNotAvailable, ProtocolError, RayQueueError
from rayqueue.net.addresses import is_local_directory, may_be_local_host
from rayqueue.net.framing import Buffer, negotiate_version
from rayqueue.protocol.api import MAX_LONG_LIST, MAX_SHORT_LIST, Empty
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import (
    FETCH,
    LOCATE_DATA,
    PING,
    FetchPart,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    MappedReads,
)

# An idle session refreshes the metadata after 1, 2, 4, ... checks, and at least this often.
MAX_IDLE_CHECKS = 32


class FetchSessionHandler:
    """The subscriptions and the credit of one connection to a replica actor.

    Attributes:
        stream: The correlation id of the fetch stream, or 0 while the session is opening.
        data_directory: The broker's data directory if this process can map its files, or "".
        subscriptions: The active subscriptions by id.
        waiting: The partitions that subscribe when the session has opened.
        credit: The bytes that the server may still send. It is negative after a batch that exceeded the credit.
        buffered_bytes: The received bytes that the consumer has not begun to decode.
        idle_checks: The number of periodic checks since the last records or watermarks arrived.
        awaits_response: Whether the server has not responded since the previous periodic check.
        mapped_reads: The reads from the server's files that have not been reported to it yet, by topic id.
    """

    def __init__(self, connection: NodeConnection) -> None:
        self.connection = connection
        self.endpoint = connection.endpoint
        self.stream = 0
        self.data_directory = ""
        self.subscriptions: dict[int, FetchSubscription] = {}
        self.waiting: set[TopicPartitionState] = set()
        self.to_add: list[FetchPartition] = []
        self.to_remove: list[int] = []
        self.credit = 0
        self.buffered_bytes = 0
        self.idle_checks = 0
        self.awaits_response = False
        self.mapped_reads: dict[bytes, MappedReads] = {}

    def partitions(self) -> list[TopicPartitionState]:
        """Returns the partitions that are subscribed or wait for the session to open."""
        return [*(subscription.state for subscription in self.subscriptions.values()), *self.waiting]


class FetchSubscription:
    """The subscription of one partition.

    Attributes:
        request: The message that has started the subscription.
        buffered_bytes: The part of the session's `buffered_bytes` that is in this partition's buffer.
    """

    def __init__(self, state: TopicPartitionState, session: FetchSessionHandler, request: FetchPartition) -> None:
        self.state = state
        self.session = session
        self.request = request
        self.buffered_bytes = 0


class SessionListener(NamedTuple):
    """The functions through which the sessions report to the `Fetcher`.

    Attributes:
        on_part: Receives each part of a response, and its batches if it has any. It may run on the caller's thread.
        on_progress: Called after a response that the caller's thread has not read itself.
        on_open: Receives each partition that has waited for a session to open.
        on_close: Receives the connection of a session that has ended, and its partitions.
    """

    on_part: Callable[[FetchSubscription, FetchPart, Buffer], None]
    on_progress: Callable[[], None]
    on_open: Callable[[TopicPartitionState], None]
    on_close: Callable[[NodeConnection, list[TopicPartitionState]], None]


class FetchSessions:
    """All sessions of a consumer.

    Args:
        metadata: The client's metadata cache.
        config: The consumer's settings.
        listener: Receives the responses and the changes of the sessions.
    """

    def __init__(self, metadata: ClusterMetadata, config: ConsumerConfig, listener: SessionListener) -> None:
        self._metadata = metadata
        self._network = metadata.network
        self._scheduler = metadata.scheduler
        self._config = config
        self._listener = listener
        self._sessions: dict[Endpoint, FetchSessionHandler] = {}
        self._subscriptions: dict[TopicPartitionState, FetchSubscription] = {}
        self._subscription_ids = itertools.count(PING + 1)
        self._remote: set[Endpoint] = set()  # These have a local address, but their files are not accessible.

    # Subscriptions

    def replica_of(self, state: TopicPartitionState) -> Endpoint | None:
        """Returns the replica at which a partition is subscribed, or None."""
        subscription = self._subscriptions.get(state)
        return None if subscription is None else subscription.session.endpoint

    def may_be_local(self, endpoint: Endpoint) -> bool:
        """Returns whether this process may be able to map the files of a replica."""
        return endpoint not in self._remote and may_be_local_host(endpoint.host)

    def is_follower(self, state: TopicPartitionState, endpoint: Endpoint | None) -> bool:
        """Returns whether the metadata lists a replica as a follower of a partition."""
        info = self._metadata.partition(state.topic, state.topic_id, state.partition)
        return info is not None and endpoint in info.followers

    def subscribe(self, state: TopicPartitionState, endpoint: Endpoint, request: FetchPartition) -> None:
        """Gives a subscription an id, and queues it for `send_changes`.

        If the session is not open yet, the listener's `on_open` receives the partition later instead.
        """
        session = self._sessions.get(endpoint) or self._open(endpoint)
        if not session.stream:
            session.waiting.add(state)
            return
        request.subscription = next(self._subscription_ids)
        request.mapped = request.mapped and bool(session.data_directory)
        subscription = FetchSubscription(state, session, request)
        self._subscriptions[state] = session.subscriptions[request.subscription] = subscription
        session.to_add.append(request)

    def unsubscribe(self, state: TopicPartitionState) -> None:
        """Ends a partition's subscription. Its buffer stays, but no longer uses the credit of the other partitions."""
        subscription = self._subscriptions.pop(state, None)
        if subscription is None:
            return
        session = subscription.session
        del session.subscriptions[subscription.request.subscription]
        session.to_remove.append(subscription.request.subscription)
        session.buffered_bytes -= subscription.buffered_bytes
        state.buffer.trim(self._config.max_partition_fetch_bytes)

    def send_changes(self) -> None:
        """Sends the new and the ended subscriptions of all sessions."""
        for session in self._sessions.values():
            if session.stream:
                self._send_changes(session)

    def close_all(self) -> None:
        """Ends all sessions and their subscriptions without a call of the listener."""
        sessions, self._sessions = self._sessions, {}
        self._subscriptions = {}
        for session in sessions.values():
            session.connection.close()

    # Credit

    def update_credit(self, state: TopicPartitionState) -> None:
        """Grants the credit that a partition's buffer has set free."""
        if (subscription := self._subscriptions.get(state)) is not None:
            subscription.session.buffered_bytes += state.buffer.size - subscription.buffered_bytes
            subscription.buffered_bytes = state.buffer.size
            self._send_changes(subscription.session)

    def _send_changes(self, session: FetchSessionHandler) -> None:
        """Sends new and ended subscriptions, and credit once a quarter of the session's window is free."""
        config = self._config
        window = min(config.fetch_max_bytes, max(1, len(session.subscriptions)) * config.max_partition_fetch_bytes)
        free = window - session.buffered_bytes - session.credit
        credit = free if 4 * free >= window else 0
        if not (credit or session.to_add or session.to_remove):
            return
        added = [partition for partition in session.to_add if partition.subscription in session.subscriptions]
        removed = session.to_remove
        session.to_add = []
        session.to_remove = []
        session.credit += credit
        send = partial(session.connection.send, FETCH, correlation_id=session.stream)
        while len(removed) > MAX_LONG_LIST or len(added) > MAX_LONG_LIST:
            send(FetchRequest(added[:MAX_LONG_LIST], removed[:MAX_LONG_LIST], 0))
            added = added[MAX_LONG_LIST:]
            removed = removed[MAX_LONG_LIST:]
        send(FetchRequest(added, removed, credit))

    # Responses

    def _on_response(self, session: FetchSessionHandler, response: FetchResponse, buffers: Sequence[Buffer]) -> None:
        session.awaits_response = False
        for index, part in enumerate(response.parts):
            session.credit -= part.cost
            subscription = session.subscriptions.get(part.subscription)
            if subscription is None:
                if part.cost:
                    self._send_changes(session)  # The subscription has ended, and its batches have used credit.
                continue
            session.idle_checks = 0
            if part.entries and index >= len(buffers):
                raise ProtocolError("A fetch response has fewer buffers than parts with batches.")
            subscription.buffered_bytes += part.cost
            session.buffered_bytes += part.cost
            self._listener.on_part(subscription, part, buffers[index] if part.entries else b"")
        if not session.connection.transport.in_foreground:
            self._listener.on_progress()

    # Mapped reads

    def count_mapped_read(self, state: TopicPartitionState, records: int, size: int) -> None:
        """Notes a read from the files of a replica, which cannot see it. `size` is in bytes."""
        if (subscription := self._subscriptions.get(state)) is not None:
            reads = subscription.session.mapped_reads.setdefault(state.topic_id, MappedReads(state.topic_id))
            reads.records += records
            reads.size += size

    def report_mapped_reads(self) -> None:
        """Sends the amounts that were read from mapped segments, so that the replicas' metrics include them."""
        for session in self._sessions.values():
            reads = list(session.mapped_reads.values())
            session.mapped_reads = {}
            for start in range(0, len(reads), MAX_SHORT_LIST):
                request = FetchRequest([], [], 0, reads[start : start + MAX_SHORT_LIST])
                session.connection.send(FETCH, request, correlation_id=session.stream)

    # Connections

    def _open(self, endpoint: Endpoint) -> FetchSessionHandler:
        session = self._sessions[endpoint] = FetchSessionHandler(self._network.connection(endpoint, Channel.FETCH))
        session.connection.on_close(partial(self._on_closed, session))
        self._scheduler.spawn(self._start_stream(session))
        return session

    async def _start_stream(self, session: FetchSessionHandler) -> None:
        connection = session.connection
        try:
            directory = await connection.call(LOCATE_DATA, Empty(), self._network.request_timeout)
            negotiate_version(FETCH, connection.handshake)
        except RayQueueError as error:
            connection.close(error)
        if connection.closed:
            return
        if is_local_directory(directory.path, directory.nonce):
            session.data_directory = directory.path
        else:
            self._remote.add(session.endpoint)
        session.stream = connection.open_stream(FETCH, partial(self._on_response, session))
        session.awaits_response = False
        connection.transport.read_in_foreground()
        waiting, session.waiting = session.waiting, set()
        for state in sorted(waiting, key=lambda state: state.key):
            self._listener.on_open(state)

    def _on_closed(self, session: FetchSessionHandler) -> None:
        if self._sessions.get(session.endpoint) is session:
            del self._sessions[session.endpoint]
            # A partition that has waited for this session may have subscribed elsewhere since.
            states = [state for state in session.partitions() if self.replica_of(state) in (None, session.endpoint)]
            self._listener.on_close(session.connection, states)

    def check(self) -> None:
        """Detects frozen replicas, and closes unused sessions. The fetcher calls this method periodically."""
        self.report_mapped_reads()
        for session in list(self._sessions.values()):
            self._check(session)

    def _check(self, session: FetchSessionHandler) -> None:
        connection = session.connection
        if session.stream:
            connection.transport.read()  # The application may not have polled since the last check.
        states = session.partitions()
        if session.awaits_response:
            self._metadata.request_update()
            if any(self.is_follower(state, session.endpoint) for state in states):
                connection.close(BrokerNotAvailable(f"The follower at {connection.address} does not respond."))
        elif not states and session.idle_checks:
            connection.close()
        elif session.idle_checks or not session.stream:
            session.awaits_response = True
            if session.stream:
                connection.send(FETCH, FetchRequest([], [], 0), correlation_id=session.stream)
            # A leader that is cut off from the coordinators still responds, but receives no more records.
            if session.idle_checks.bit_count() == 1 or not session.idle_checks % MAX_IDLE_CHECKS:
                self._metadata.request_update()
        session.idle_checks += 1
