"""A model of a share consumer. It sends the real requests over the real `ClientConnection`."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import msgspec

from rayqueue.errors import RayQueueError, RequestTimeout
from rayqueue.net.connection import ClientConnection
from rayqueue.protocol import share as rpc
from rayqueue.protocol.groups import GroupPartition
from rayqueue.protocol.share import Acknowledgement, AcknowledgeType
from tests.simulation.partitions.transport import SimulatedConnector
from tests.simulation.shares.checker import Lock, Task
from tests.simulation.shares.cluster import GROUP, TOPIC_ID, Cluster, Records

ACCEPT, RELEASE, REJECT, RENEW, RETURN = AcknowledgeType
MAX_FETCH_WAIT_MS = 150
MAX_HELD_RECORDS = 6
# A leader's clock can be 3% fast, and it rounds the time to milliseconds.
CERTAIN_SHARE_OF_LOCK = 0.95
# The records at every such offset kill the worker that processes them, or always fail.
POISON_INTERVAL, FAILING_INTERVAL = 97, 23


class Session:
    """A worker's connections to one leader. The locks survive if a new connection takes over before the old one closes.

    Attributes:
        connections: The open connections. Only the last one is used.
        needs_connection: Whether the next request opens a new connection.
        must_report_locks: Whether the next fetch lists the worker's locks.
    """

    def __init__(self) -> None:
        self.connections: list[ClientConnection] = []
        self.needs_connection = self.must_report_locks = True

    def is_connected(self) -> bool:
        """Returns whether neither the worker nor the leader has closed a connection."""
        return not any(one.transport.closing or one.transport.peer.closing for one in self.connections)

    def close(self) -> None:
        for connection in self.connections:
            connection.close()


class Worker:
    """Fetches, processes and acknowledges records until it is killed. It waits for one request at a time.

    Args:
        provisional: Whether it works like `Queue.get`, which acts on a record only after the confirmation.

    Attributes:
        is_acknowledging: Whether it waits for the result of an acknowledgement.
    """

    def __init__(self, name: str, cluster: Cluster, lock_duration_ms: int, provisional: bool) -> None:
        self.name = name
        self.is_acknowledging = False
        self.loop = cluster.new_loop()
        self._cluster, self._checker = cluster, cluster.checker
        self._scheduler, self._random = cluster.scheduler, cluster.random
        self._lock_us = int(lock_duration_ms * 1_000 * CERTAIN_SHARE_OF_LOCK)
        self._provisional = provisional
        self._timeout_s = self._random.choice((0.2, 0.6))
        self._connector = SimulatedConnector(cluster.network, name, self.loop, "")
        self._sessions: dict[int, Session] = {}
        self._leaders = [self._find_leader(index) for index in range(len(cluster.logs))]
        self._locks: dict[Task, Lock] = {}
        self._sequences: Counter[int] = Counter()
        self.loop.spawn(self._run())

    def kill(self) -> None:
        self._cluster.trace.add(self.name, "Killed")
        self._cluster.kill(self.name, self.loop)

    async def _run(self) -> None:
        random = self._random
        while self.loop.alive:
            if not self._locks or (len(self._locks) < MAX_HELD_RECORDS and random.random() < 0.4):
                await self._fetch()
            else:
                await asyncio.sleep(random.random() ** 3 * 0.2)
                await self._process()

    # Connections

    def _find_leader(self, index: int) -> int:
        """Returns the leader of a partition, or sometimes its predecessor."""
        leaders = self._cluster.logs[index].leaders
        return leaders[-2] if len(leaders) > 1 and self._random.random() < 0.3 else leaders[-1]

    def _session(self, broker_id: int) -> Session:
        session = self._sessions.get(broker_id)
        if session is not None and any(connection.closed for connection in session.connections):
            session.close()
            session = None
        self._sessions[broker_id] = session or Session()
        return self._sessions[broker_id]

    async def _call(self, broker_id: int, session: Session, api: Any, request: Any) -> Any:
        """Makes one attempt. Returns None if its outcome is unknown."""
        trace = self._cluster.trace
        try:
            if session.needs_connection:
                session.connections.append(await self._connector.connect("host", broker_id, self._timeout_s))
                session.needs_connection = False
            trace.add(self.name, trace.on and f"To {broker_id}: {request}")
            response = await session.connections[-1].call(api, request, self._timeout_s)
        except RayQueueError as error:
            trace.add(self.name, f"From {broker_id}: {error!r}")
            assert error.retriable, repr(error)
            if isinstance(error, RequestTimeout):
                session.needs_connection = True
                if self._random.random() < 0.2:
                    session.close()
            for one in self._sessions.values():
                one.must_report_locks = True
            await asyncio.sleep(self._random.random() * 0.05)
            return None
        trace.add(self.name, trace.on and f"From {broker_id}: {response}")
        if session.is_connected():
            while len(session.connections) > 1:
                session.connections.pop(0).close()
        return response

    # Fetching

    async def _fetch(self) -> None:
        random = self._random
        chosen = random.randrange(len(self._leaders))
        if random.random() < 0.1:
            self._leaders[chosen] = self._find_leader(chosen)
        broker_id = self._leaders[chosen]
        indexes = [index for index, leader in enumerate(self._leaders) if leader == broker_id]
        indexes = [index for index in indexes if index == chosen or random.random() < 0.7]
        session, requested_us = self._session(broker_id), self._scheduler.now_us
        max_records = random.randint(1, 5)
        request = rpc.ShareFetchRequest(
            GROUP,
            self.name,
            0,
            [GroupPartition(TOPIC_ID, index) for index in indexes],
            max_records,
            min_records=random.choice((1, 1, max_records)) if self._provisional else 1,
            max_bytes=random.choice((2, 100, 100)),
            max_wait_ms=random.randint(0, 20 if self._locks else MAX_FETCH_WAIT_MS),
            provisional=self._provisional,
            held=self._held_records() if session.must_report_locks else None,
        )
        response = await self._call(broker_id, session, rpc.SHARE_FETCH, request)
        if response is None or response.errors:
            for index in indexes:
                self._leaders[index] = self._find_leader(index)
        if response is None:
            return
        if response.errors or len(indexes) == len(self._leaders):
            session.must_report_locks = bool(response.errors)
        locks = []
        for part in response.parts:
            first, end, epoch, read_us = msgspec.msgpack.decode(part.entries, type=Records)
            for offset in range(first, end):
                task, deadline_us = Task(part.partition.partition, offset), read_us + self._lock_us
                locks.append(Lock(self.name, task, part.delivery_count, epoch, deadline_us, session.is_connected))
        assert len(locks) <= max_records
        if self._provisional:
            for index in indexes:
                await self._acknowledge(index, {lock: ACCEPT for lock in locks if lock.task.partition == index})
        else:
            for lock in locks:
                self._unlock(lock.task)
                self._locks[lock.task] = lock
                self._checker.delivered(lock, requested_us)
        if response.errors:
            await asyncio.sleep(random.random() * 0.05)

    def _held_records(self) -> list[rpc.HeldRecords]:
        return [
            rpc.HeldRecords(
                GroupPartition(TOPIC_ID, index),
                [(offset, offset + 1) for partition, offset in self._locks if partition == index],
            )
            for index in range(len(self._leaders))
        ]

    def _unlock(self, task: Task) -> None:
        if task in self._locks:
            self._checker.unlocked(self._locks.pop(task))

    # Acknowledging

    async def _process(self) -> None:
        random = self._random
        index = random.choice(list(self._locks)).partition
        locks = [lock for lock in self._locks.values() if lock.task.partition == index]
        locks = random.sample(locks, random.randint(1, len(locks)))
        if random.random() < 0.15:
            await self._acknowledge(index, dict.fromkeys(locks, RENEW))
        elif any(lock.task.offset % POISON_INTERVAL == POISON_INTERVAL - 1 for lock in locks):
            self._checker.counts["poisoned workers"] += 1
            self.kill()
        else:
            await self._acknowledge(index, {lock: self._outcome(lock.task) for lock in locks})

    def _outcome(self, task: Task) -> AcknowledgeType:
        if task.offset % FAILING_INTERVAL == FAILING_INTERVAL - 1:
            return RELEASE
        return self._random.choices((ACCEPT, RELEASE, REJECT, RETURN), (16, 2, 1, 1))[0]

    async def _acknowledge(self, index: int, outcomes: dict[Lock, AcknowledgeType]) -> None:
        """Sends acknowledgements until a leader has returned their result."""
        if not outcomes:
            return
        checker, sent_us = self._checker, self._scheduler.now_us
        calls: list[list[Lock]] = []
        for lock in sorted(outcomes, key=lambda lock: lock.task):
            if not calls or self._random.random() < 0.5:
                calls.append([])
            calls[-1].append(lock)
            if outcomes[lock] is not RENEW:
                self._unlock(lock.task)
            if outcomes[lock] is ACCEPT:
                checker.accepting(lock.task)
        self._sequences[index] += 1
        ranges = [[_acknowledgement(lock, outcomes[lock]) for lock in call] for call in calls]
        key = GroupPartition(TOPIC_ID, index)
        request = rpc.ShareAcknowledgeRequest(GROUP, self.name, key, self._sequences[index], ranges)
        self.is_acknowledging = True
        while True:
            broker_id = self._leaders[index]
            session = self._session(broker_id)
            if (response := await self._call(broker_id, session, rpc.SHARE_ACKNOWLEDGE, request)) is not None:
                break
            checker.counts["repeated acks"] += 1
            self._leaders[index] = self._find_leader(index)
        self.is_acknowledging = False
        if self._random.random() < 0.1:
            self.loop.call_later(self._random.random() * 0.3, _repeat, session.connections[-1], request)
        for call, error in zip(calls, response.errors, strict=True):
            for lock in call:
                self._complete(lock, outcomes[lock], error, sent_us)

    def _complete(self, lock: Lock, outcome: AcknowledgeType, error: int, sent_us: int) -> None:
        if error:
            self._unlock(lock.task)
            if outcome is ACCEPT:
                self._checker.accept_failed(lock.task)
        elif outcome in (ACCEPT, REJECT):
            self._checker.confirmed(lock.task)
        elif outcome is RENEW and lock.leader_epoch == self._cluster.logs[lock.task.partition].leader_epoch:
            lock.deadline_us = sent_us + self._lock_us


def _acknowledgement(lock: Lock, outcome: AcknowledgeType) -> Acknowledgement:
    return Acknowledgement(lock.task.offset, lock.task.offset + 1, outcome, lock.delivery_count)


def _repeat(connection: ClientConnection, request: rpc.ShareAcknowledgeRequest) -> None:
    """Sends a late duplicate, and ignores its response."""
    if not connection.closed:
        connection.subscribe(rpc.SHARE_ACKNOWLEDGE, request, lambda *_: None)
