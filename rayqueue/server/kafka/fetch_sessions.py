"""Kafka's incremental fetch sessions (KIP-227).

A session remembers the partitions of a consumer, so that requests and responses list only those that have changed. It
watches these partitions between requests too, so the cost of a fetch does not depend on the number of idle ones. A
request without a session gets a temporary one.

Unlike in Kafka, a session belongs to its connection, which has at most one. A client therefore cannot use or close the
session of another client, and requests never overlap in a session. Clients start a new session after they reconnect.
"""

# Decision: A connection has at most one incremental fetch session (KIP-227), which ends with the connection. The
#   session watches its partitions between requests. A request without a session gets a temporary one.
# Reason: A fetch of 1,000 idle partitions takes 0.45 ms of CPU time with a session, and 16 ms without one. Because a
#   connection handles one fetch at a time, a session needs no lock, and a client cannot disturb the session of another
#   one.
# Cost: A proxy that sends the fetches of several consumers over one connection causes full requests. A client that
#   fills the cache denies sessions to new consumers, although it cannot evict active ones. The cache has its own limit,
#   because sessions that were charged to `queued.max.bytes` would block requests for as long as they exist.

from __future__ import annotations

import asyncio
import secrets
import sys
from collections import OrderedDict
from functools import partial

from rayqueue.common.protocol.kafka.apis import (
    FetchSessionIdNotFound,
    FetchSessionTopicIdError,
    InvalidFetchSessionEpoch,
)
from rayqueue.common.protocol.kafka.codec import ELEMENTS_PER_STEP, MAX_ELEMENTS, Message
from rayqueue.server.kafka.partitions import topic_key
from rayqueue.server.kafka.server import KafkaRequest
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.partition_state import NO_EPOCH

NO_SESSION = 0
# A request with one of these epochs is a full fetch. Only `INITIAL_EPOCH` asks for a new session.
FINAL_EPOCH = -1
INITIAL_EPOCH = 0
MAX_INT32 = 2**31 - 1
FIRST_TOPIC_ID_VERSION = 13

# The limits of one process. The number of sessions and the idle time are Kafka's defaults.
MAX_SESSIONS = 1000
MAX_CACHE_BYTES = 64 << 20
MIN_EVICTION_IDLE_S = 120.0
# The memory that a partition takes in a session, without the name of its topic.
PARTITION_BYTES = 400


class CachedPartition:
    """A partition of a session.

    Attributes:
        key: The name or the id of the topic.
        leader_epoch: The leader epoch that the client knows, or -1.
        offset: The offset that the client has requested last.
        max_bytes: The limit for its records in one response.
        sent_offsets: The high watermark, last stable offset and log start offset that the client has received, or None.
    """

    __slots__ = ("_session", "_watched", "index", "key", "leader_epoch", "max_bytes", "offset", "sent_offsets")

    mapped = True  # The partition need not keep large batches in memory for this subscriber.

    def __init__(self, session: KafkaFetchSession, key: str | bytes, index: int) -> None:
        self.key = key
        self.index = index
        self.leader_epoch = NO_EPOCH
        self.offset = self.max_bytes = 0
        self.sent_offsets: tuple[int, int, int] | None = None
        self._session = session
        self._watched: Partition | None = None

    def watch(self, partition: Partition | None) -> None:
        """Subscribes to the changes of a replica, and ends the previous subscription. None only ends it."""
        if partition is not self._watched:
            if self._watched is not None:
                self._watched.remove_consumer(self)
            self._watched = partition
            if partition is not None:
                partition.add_consumer(self)

    def wake(self) -> None:
        """Marks the partition as changed. The watched replica calls this."""
        self._session.changed[self] = None
        self._session.wake()


class KafkaFetchSession:
    """The partitions that one consumer fetches from this process.

    Attributes:
        id: The id in the cache, or `NO_SESSION` if the session ends with the current request.
        next_epoch: The epoch that the next request must have.
        changed: The partitions that a fetch must examine, in the order in which it serves them. The other partitions
            have no new records, and the client has received their current offsets.
        size: The estimated memory of the partitions, in bytes.
        is_in_use: Whether a request is being handled.
        used_s: The loop's time at the start of the last request.
    """

    def __init__(self, uses_topic_ids: bool) -> None:
        self.id = NO_SESSION
        self.next_epoch = 1
        self.uses_topic_ids = uses_topic_ids
        self.partitions: dict[tuple[str | bytes, int], CachedPartition] = {}
        self.changed: dict[CachedPartition, None] = {}
        self.size = 0
        self.is_in_use = False
        self.used_s = 0.0
        self._waiter: asyncio.Future[None] | None = None

    async def update(self, request: Message) -> None:
        """Adds, changes and removes the partitions that a request lists."""
        count = 0
        for topic in request["topics"]:
            key = topic_key(topic)
            for entry in topic["partitions"]:
                index = entry["partition"]
                if (cached := self.partitions.get((key, index))) is None:
                    cached = self.partitions[key, index] = CachedPartition(self, key, index)
                    self.size += PARTITION_BYTES + sys.getsizeof(key)
                cached.leader_epoch = entry.get("current_leader_epoch", NO_EPOCH)
                cached.offset = entry["fetch_offset"]
                cached.max_bytes = entry["partition_max_bytes"]
                self.changed[cached] = None
                if not (count := count + 1) % ELEMENTS_PER_STEP:
                    await asyncio.sleep(0)
        if request.get("session_epoch", FINAL_EPOCH) > INITIAL_EPOCH and (topics := request["forgotten_topics_data"]):
            forgotten = ((topic_key(topic), index) for topic in topics for index in topic["partitions"])
            async for topic_partition in in_steps(forgotten):
                if (cached := self.partitions.pop(topic_partition, None)) is not None:
                    self.size -= PARTITION_BYTES + sys.getsizeof(cached.key)
                    self.changed.pop(cached, None)
                    cached.watch(None)

    async def wait(self, deadline_s: float) -> None:
        """Returns when a partition has changed, or at the deadline."""
        if not self.changed:
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            timer = loop.call_at(deadline_s, self.wake)
            try:
                await self._waiter
            finally:
                timer.cancel()

    def wake(self) -> None:
        """Ends the current `wait`."""
        waiter, self._waiter = self._waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    def close_if_unused(self) -> None:
        """Stops watching the partitions unless the cache or a request has the session."""
        if self.id == NO_SESSION and not self.is_in_use:
            for cached in self.partitions.values():
                cached.watch(None)
            self.partitions.clear()
            self.changed.clear()


class FetchSessionCache:
    """The sessions of one process.

    A session is evicted only if another one needs its room and it has been idle for `MIN_EVICTION_IDLE_S`. A client for
    which there is no room sends full requests, and asks for a session again with each of them.
    """

    def __init__(self, context: ReplicaContext) -> None:
        self._loop = context.loop
        self._counters = context.counters
        # Each session with the size that it is charged. The least recently used one is first.
        self._sessions: OrderedDict[ServerConnection, tuple[KafkaFetchSession, int]] = OrderedDict()
        self._size = 0
        # The session of each open connection's last request, which may be a temporary one.
        self._last_sessions: dict[ServerConnection, KafkaFetchSession] = {}

    async def acquire(self, request: KafkaRequest) -> KafkaFetchSession:
        """Returns the session for a request, with the request's changes. The caller must pass it to `release`.

        Raises:
            FetchSessionIdNotFound: The connection does not have the session, or the session has become too large.
            InvalidFetchSessionEpoch: The request is not the next one of its session.
            FetchSessionTopicIdError: The session has topic names and the request has topic ids, or the reverse.
        """
        body = request.body
        connection = request.connection
        session_id = body.get("session_id", NO_SESSION)
        epoch = body.get("session_epoch", FINAL_EPOCH)
        uses_topic_ids = request.version >= FIRST_TOPIC_ID_VERSION
        is_full = epoch in (FINAL_EPOCH, INITIAL_EPOCH)
        session, _ = self._sessions.get(connection, (None, 0))
        if is_full:
            if session is not None and (epoch == INITIAL_EPOCH or session_id == session.id):
                self._remove(connection)
            session = KafkaFetchSession(uses_topic_ids)
        elif session is None or session_id != session.id:
            raise FetchSessionIdNotFound(f"This connection has no fetch session {session_id}.")
        elif epoch != session.next_epoch:
            raise InvalidFetchSessionEpoch(f"The fetch session expects epoch {session.next_epoch}, not {epoch}.")
        elif uses_topic_ids != session.uses_topic_ids:
            raise FetchSessionTopicIdError("A fetch session cannot change between topic names and topic ids.")
        else:
            session.next_epoch = epoch % MAX_INT32 + 1
        if connection not in self._last_sessions:
            connection.on_close(partial(self._connection_closed, connection))
        self._last_sessions[connection] = session
        session.is_in_use = True
        session.used_s = self._loop.time()
        await session.update(body)
        is_cached = epoch != FINAL_EPOCH and self._store(connection, session)
        # A full fetch works without the cache, and an incremental one may end its session by removing all partitions.
        if not is_cached and not is_full and session.partitions:
            self.release(session)
            raise FetchSessionIdNotFound(f"The fetch session {session_id} has become too large for the cache.")
        return session

    def release(self, session: KafkaFetchSession) -> None:
        """Ends a request. A session that is not in the cache is closed."""
        session.is_in_use = False
        session.close_if_unused()

    def _store(self, connection: ServerConnection, session: KafkaFetchSession) -> bool:
        """Adds or resizes a session that is in use. Returns False and removes it if it is empty or does not fit."""
        session_id = session.id or 1 + secrets.randbelow(MAX_INT32)
        self._remove(connection)
        if connection.closed or not 0 < len(session.partitions) <= MAX_ELEMENTS:
            return False
        while len(self._sessions) >= MAX_SESSIONS or self._size + session.size > MAX_CACHE_BYTES:
            oldest = next(iter(self._sessions), None)
            if oldest is None or session.used_s - self._sessions[oldest][0].used_s < MIN_EVICTION_IDLE_S:
                return False
            self._remove(oldest)
        session.id = session_id
        self._sessions[connection] = session, session.size
        self._size += session.size
        self._counters.fetch_sessions = len(self._sessions)
        return True

    def _remove(self, connection: ServerConnection) -> None:
        if connection in self._sessions:
            session, size = self._sessions.pop(connection)
            self._size -= size
            self._counters.fetch_sessions = len(self._sessions)
            session.id = NO_SESSION
            session.wake()
            session.close_if_unused()

    def _connection_closed(self, connection: ServerConnection) -> None:
        self._last_sessions.pop(connection).wake()
        self._remove(connection)
