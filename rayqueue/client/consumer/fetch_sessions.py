"""The connections over which a consumer receives batches, their subscriptions and their credit.

The consumer keeps one session with each replica actor that it reads from. It subscribes to partitions and grants
credit, and the server pushes committed batches until the credit is used up. This module treats the batches as bytes.

As in HTTP/2 (RFC 9113, section 5.2), a batch needs two kinds of credit:

* The credit of its subscription keeps the partitions fair. A partition has at most its *window* buffered or on its way.
  The window starts small, and doubles whenever the application has emptied the buffer. The busy partitions share half
  of `fetch.max.bytes`, so their backlog leaves room for the records of a quiet one.
* The credit of its session bounds the memory. All buffers and all credit together stay within `fetch.max.bytes`. Each
  session can exceed that by its *reserve* and by one batch, so no session blocks another one.
"""

# Decision: Each subscription has a credit, in addition to its session.
# Reason: With one credit, the server cannot know whose buffer is empty, and a paused partition keeps receiving.
# Cost: The consumer and the server keep two accounts for each batch.
#
# Decision: A session gets more than its idle credit only for batches that its server is known to have.
# Reason: Credit cannot be taken back, so the unused credit of an idle server would be lost to the busy ones.
# Cost: A burst at the tail of a log that exceeds the idle credit waits for one round trip.

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from rayqueue.client.consumer.subscription_state import TopicPartitionState
from rayqueue.client.network.client import Channel, NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.network.addresses import is_local_directory, may_be_local_host
from rayqueue.common.network.framing import Buffer, negotiate_version
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Empty
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.common.protocol.replica import (
    FETCH,
    LOCATE_DATA,
    PING,
    FetchPart,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    MappedReads,
)
from rayqueue.errors import BrokerNotAvailable, ProtocolError, RayQueueError

# An idle session refreshes the metadata after 1, 2, 4, ... checks, and at least this often.
MAX_IDLE_CHECKS = 32

INITIAL_WINDOW_BYTES = 64 << 10
# If the room is scarce, it is still granted in pieces that fill a partition's turn, up to this size. Each read of a
# server and each piece of a table have a fixed cost.
MAX_PIECE_BYTES = 1 << 20
# The reserve of a session. It is also the smallest credit that is worth a request.
MAX_RESERVE_BYTES = 128 << 10
# The credit of a session without a backlog. The sessions share a quarter of `fetch.max.bytes` for it.
MAX_IDLE_CREDIT_BYTES = 1 << 20
# A part is copied if its response is this many times as large, so that it does not keep that response in memory.
MAX_RESPONSE_RATIO = 8


class FetchSessionHandler:
    """The subscriptions and the credit of one connection to a replica actor.

    Attributes:
        stream: The correlation id of the fetch stream, or 0 while the session is opening.
        data_directory: The broker's data directory if this process can map its files, or "".
        subscriptions: The active subscriptions by id.
        waiting: The partitions that subscribe when the session has opened.
        credit: The bytes that the server may still send. It is negative after a batch that exceeded the credit.
        buffered_bytes: The bytes of this session in the buffers, including those of ended subscriptions.
        demand: The sum of the `demand` of its subscriptions.
        to_grant: The credit to send for each subscription id.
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
        self.to_grant: dict[int, int] = {}
        self.credit = 0
        self.buffered_bytes = 0
        self.demand = 0
        self.idle_checks = 0
        self.awaits_response = False
        self.mapped_reads: dict[bytes, MappedReads] = {}

    def partitions(self) -> list[TopicPartitionState]:
        """Returns the partitions that are subscribed or wait for the session to open."""
        return [*(subscription.state for subscription in self.subscriptions.values()), *self.waiting]


class FetchSubscription:
    """The latest subscription of one partition. After its end, it still accounts for the partition's buffer.

    Attributes:
        request: The message that has started the subscription.
        is_active: Whether the subscription has not ended.
        window: The limit for `buffered_bytes` and `credit` together.
        credit: The bytes that the server may still send. It is negative after a batch that exceeded the credit.
        buffered_bytes: The size of the partition's buffer.
        demand: The part of `credit` for which the server is known to have batches that the application can read.
    """

    def __init__(self, state: TopicPartitionState, session: FetchSessionHandler, request: FetchPartition) -> None:
        self.state = state
        self.session = session
        self.request = request
        self.is_active = True
        self.window = self.credit = request.credit or 0
        self.buffered_bytes = 0
        self.demand = 0


class SessionListener(NamedTuple):
    """The functions through which the sessions report to the `Fetcher`.

    Attributes:
        on_part: Receives each part of a response, and its batches if it has any. It may run on the caller's thread.
        on_progress: Called after a response that the caller's thread has not read itself.
        on_open: Receives each partition that has waited for a session to open.
        on_close: Receives the connection of a session that has ended, and its partitions.
        on_crowded: Called when `partitions_to_evict` has a result. It may run on the caller's thread.
    """

    on_part: Callable[[FetchSubscription, FetchPart, Buffer], None]
    on_progress: Callable[[], None]
    on_open: Callable[[TopicPartitionState], None]
    on_close: Callable[[NodeConnection, list[TopicPartitionState]], None]
    on_crowded: Callable[[], None]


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

        self._max_bytes = config.fetch_max_bytes
        self._reserve = min(MAX_RESERVE_BYTES, self._max_bytes // 4)
        self._max_window = min(config.max_partition_fetch_bytes, self._max_bytes // 2)
        self._idle_credit = self._reserve  # It depends on the number of sessions.
        self._piece_bytes = self._reserve  # It follows the size of the application's latest reads.
        self._buffered_bytes = 0  # This includes the buffers of sessions that have closed.
        self._busy: set[FetchSubscription] = set()  # These have buffered batches that can be read, or a demand.
        self._blocked: set[FetchSubscription] = set()  # These have buffered batches that cannot be read now.
        self._blocked_bytes = 0  # The size of those batches.
        self._short: dict[FetchSessionHandler, None] = {}  # These wait for room, in the order of their turns.

    # Subscriptions

    def replica_of(self, state: TopicPartitionState) -> Endpoint | None:
        """Returns the replica at which a partition is subscribed, or None."""
        subscription = self._subscriptions.get(state)
        return subscription.session.endpoint if subscription is not None and subscription.is_active else None

    def has_credit(self, state: TopicPartitionState) -> bool:
        """Returns whether a partition is subscribed, and its server may send more before the application reads."""
        subscription = self._subscriptions.get(state)
        return (
            subscription is not None
            and subscription.is_active
            and min(subscription.credit, subscription.session.credit) > 0
        )

    def may_be_local(self, endpoint: Endpoint) -> bool:
        """Returns whether this process may be able to map the files of a replica."""
        return endpoint not in self._remote and may_be_local_host(endpoint.host)

    def is_follower(self, state: TopicPartitionState, endpoint: Endpoint | None) -> bool:
        """Returns whether the metadata lists a replica as a follower of a partition."""
        info = self._metadata.partition(state.topic, state.topic_id, state.partition)
        return info is not None and endpoint in info.followers

    def subscribe(self, state: TopicPartitionState, endpoint: Endpoint, request: FetchPartition) -> None:
        """Gives a subscription an id, and queues it for `send_changes`. Without a credit, its window starts small.

        If the session is not open yet, the listener's `on_open` receives the partition later instead.
        """
        session = self._sessions.get(endpoint) or self._open(endpoint)
        if not session.stream:
            session.waiting.add(state)
            return
        self.update_credit(state)  # This ends the account of the previous subscription.
        request.subscription = next(self._subscription_ids)
        request.mapped = request.mapped and bool(session.data_directory)
        wanted = max(request.credit or INITIAL_WINDOW_BYTES, self._config.fetch_min_bytes)
        request.credit = min(wanted, self._max_window)
        subscription = FetchSubscription(state, session, request)
        self._subscriptions[state] = session.subscriptions[request.subscription] = subscription
        session.to_add.append(request)

    def unsubscribe(self, state: TopicPartitionState) -> None:
        """Queues the end of a partition's subscription for `send_changes`. The buffer stays."""
        subscription = self._subscriptions.get(state)
        if subscription is not None and subscription.is_active:
            subscription.is_active = False
            del subscription.session.subscriptions[subscription.request.subscription]
            subscription.session.to_remove.append(subscription.request.subscription)

    def send_changes(self) -> None:
        """Sends the new and the ended subscriptions of all sessions, and the credit for which there is room."""
        for session in self._sessions.values():
            if session.stream:
                self._short[session] = None
        self._grant_credit()

    def close_all(self) -> None:
        """Ends all sessions and their subscriptions without a call of the listener. The caller clears the buffers."""
        sessions, self._sessions = self._sessions, {}
        self._subscriptions = {}
        self._buffered_bytes = 0
        self._busy = set()
        self._blocked = set()
        self._blocked_bytes = 0
        self._short = {}
        for session in sessions.values():
            session.connection.close()

    # Credit

    def update_credit(self, state: TopicPartitionState) -> bool:
        """Grants credit after a change of a partition's buffer, its watermark, or its ability to return records.

        Returns:
            Whether the partition is subscribed.
        """
        subscription = self._subscriptions.get(state)
        if subscription is None:
            return False
        session = subscription.session
        if subscription in self._blocked:
            self._blocked.remove(subscription)
            self._blocked_bytes -= subscription.buffered_bytes
        size = state.buffer.size
        growth = size - subscription.buffered_bytes
        subscription.buffered_bytes = size
        session.buffered_bytes += growth
        self._buffered_bytes += growth

        is_readable = not (state.paused or state.revoking or state.awaits_schema)
        demand = 0
        if is_readable and subscription.is_active:
            if 4 * (subscription.window - size - subscription.credit) >= subscription.window:
                self._refill_window(subscription)
            request = subscription.request
            end = state.readable_end if request.end < 0 else min(state.readable_end, request.end)
            if end > state.buffer.next_offset and subscription.credit > 0 and not request.mapped:
                demand = state.buffer.missing_bytes(end, subscription.credit)
        session.demand += demand - subscription.demand
        subscription.demand = demand
        self._busy.discard(subscription)
        if size and not is_readable:
            self._blocked.add(subscription)
            self._blocked_bytes += size
        elif size or demand:
            self._busy.add(subscription)
        if not (size or subscription.is_active):
            del self._subscriptions[state]

        lacks_credit = self._idle_credit + session.demand - session.credit >= self._reserve
        if (lacks_credit or session.to_grant) and not session.connection.closed:
            self._short[session] = None
        if self._short:
            self._grant_credit()
        return subscription.is_active

    def _refill_window(self, subscription: FetchSubscription) -> None:
        """Adjusts the window of a subscription, and queues the credit that fills it."""
        window = subscription.window
        if not subscription.buffered_bytes:  # The application would have read more.
            window = 2 * max(window, window - subscription.credit)
        turn_bytes = subscription.state.buffer.turn_bytes
        self._piece_bytes = max(self._reserve, min(turn_bytes, MAX_PIECE_BYTES, self._max_bytes // 8))
        share = max(self._piece_bytes, self._max_bytes // 2 // max(1, len(self._busy)))
        subscription.window = min(window, share, self._max_window)
        if (credit := subscription.window - subscription.buffered_bytes - subscription.credit) > 0:
            subscription.credit += credit
            to_grant = subscription.session.to_grant
            to_grant[subscription.request.subscription] = to_grant.get(subscription.request.subscription, 0) + credit

    def _grant_credit(self) -> None:
        """Divides the free room among the sessions that wait for it, and sends their changes.

        For example, the limit is 32 MiB, and two sessions each have 14 MiB buffered and 1 MiB of credit. Their reserves
        do not count, so the room is 2.25 MiB. The first session that waits gets all of it, and the other one is next.
        """
        sessions = self._sessions.values()
        reserve = self._reserve
        self._idle_credit = max(reserve, min(MAX_IDLE_CREDIT_BYTES, self._max_bytes // 4 // max(1, len(sessions))))
        room = self._max_bytes - self._buffered_bytes
        demanding = 0
        for session in sessions:
            credit = max(0, session.credit)
            room += min(reserve, session.buffered_bytes + credit) - credit
            demanding += session.demand > 0
        # A slow or frozen server must not collect the credit that the others would have used.
        max_demand = self._max_bytes // 2 // max(1, demanding)

        for session in list(self._short):
            held = max(0, session.credit)
            wanted = self._idle_credit + min(session.demand, max_demand) - held
            free_reserve = max(0, reserve - session.buffered_bytes - held)
            credit = min(wanted, free_reserve + max(0, room))
            smallest_grant = min(wanted, self._piece_bytes) if session.buffered_bytes else reserve
            has_enough = wanted < reserve
            if not has_enough and credit >= smallest_grant:
                room -= credit - free_reserve
                del self._short[session]
                if wanted - credit >= reserve:
                    self._short[session] = None  # Its next turn comes after those of the other sessions.
                self._send_changes(session, held + credit - session.credit)  # This includes the debt of a large batch.
                continue
            if has_enough:
                del self._short[session]
            if session.to_grant or session.to_add or session.to_remove:
                self._send_changes(session, 0)
        if self._blocked and self._is_crowded():
            self._listener.on_crowded()

    def _is_crowded(self) -> bool:
        """Returns whether buffers that cannot be read take the room for which other partitions wait."""
        # While the readable partitions have a fair part of the room, they free enough of it for each other.
        is_mostly_blocked = 4 * self._blocked_bytes > 3 * self._buffered_bytes
        return is_mostly_blocked and any(session.demand and session.credit <= 0 for session in self._short)

    def partitions_to_evict(self) -> Iterator[TopicPartitionState]:
        """Yields the partitions whose buffers must make room, largest first. The caller clears each buffer at once."""
        if self._is_crowded():
            blocked = sorted(self._blocked, key=lambda one: (one.buffered_bytes, one.request.subscription))
            while blocked and self._is_crowded():
                yield blocked.pop().state

    def _send_changes(self, session: FetchSessionHandler, credit: int) -> None:
        added = [partition for partition in session.to_add if partition.subscription in session.subscriptions]
        removed = session.to_remove
        granted = list(session.to_grant.items())
        session.to_add = []
        session.to_remove = []
        session.to_grant = {}
        session.credit += credit
        for start in range(0, max(len(added), len(removed), len(granted), 1), MAX_SHORT_LIST):
            chunk = slice(start, start + MAX_SHORT_LIST)
            request = FetchRequest(added[chunk], removed[chunk], 0 if start else credit, [], granted[chunk])
            session.connection.send(FETCH, request, correlation_id=session.stream)

    # Responses

    def _on_response(self, session: FetchSessionHandler, response: FetchResponse, buffers: Sequence[Buffer]) -> None:
        session.awaits_response = False
        response_bytes = sum(map(len, buffers))
        for index, part in enumerate(response.parts):
            session.credit -= part.cost
            subscription = session.subscriptions.get(part.subscription)
            if subscription is None:
                if part.cost:  # The subscription has ended, and its batches have used credit.
                    self._short[session] = None
                    self._grant_credit()
                continue
            session.idle_checks = 0
            subscription.credit -= part.cost
            data: Buffer = b""
            if part.entries:
                if index >= len(buffers):
                    raise ProtocolError("A fetch response has fewer buffers than parts with batches.")
                is_small_share = MAX_RESPONSE_RATIO * len(buffers[index]) < response_bytes
                data = bytes(buffers[index]) if is_small_share else buffers[index]
            self._listener.on_part(subscription, part, data)
            self.update_credit(subscription.state)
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
            self._short.pop(session, None)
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
        elif (not states and session.idle_checks) or self._withholds_credit(session):
            connection.close()
        elif session.idle_checks or not session.stream:
            session.awaits_response = True
            if session.stream:
                connection.send(FETCH, FetchRequest([], [], 0), correlation_id=session.stream)
            # A leader that is cut off from the coordinators still responds, but receives no more records.
            if session.idle_checks.bit_count() == 1 or not session.idle_checks % MAX_IDLE_CHECKS:
                self._metadata.request_update()
        session.idle_checks += 1

    def _withholds_credit(self, session: FetchSessionHandler) -> bool:
        """Returns whether a session has much unused credit that others wait for. Only closing it takes that back.

        A seek to the end can leave such credit behind, and so can a wrong estimate of a backlog.
        """
        others_wait = any(other.demand for other in self._short)
        return others_wait and not session.demand and session.credit > 2 * self._idle_credit + self._reserve
