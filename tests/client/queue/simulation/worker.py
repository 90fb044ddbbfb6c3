"""The application of the share simulation. It runs on the real `ShareFetcher` and `AcknowledgementSender`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import msgspec

from rayqueue.client.share.fetcher import Demand
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.share import RETRY_DELAY, Acknowledgement, AcknowledgeType
from rayqueue.errors import InvalidRecordState
from tests.client.queue.simulation.checker import Lock, Task
from tests.client.queue.simulation.client import ShareClient
from tests.client.queue.simulation.cluster import TOPIC_ID, Cluster, Records

ACCEPT, RELEASE, REJECT, RENEW, RETURN = AcknowledgeType
MAX_FETCH_WAIT_S = 0.3
# A leader's clock can be 3% fast, and it rounds the time to milliseconds.
CERTAIN_SHARE_OF_LOCK = 0.95
# The records at every such offset kill the worker that processes them, or always fail.
POISON_INTERVAL, FAILING_INTERVAL = 97, 23
LONG_TASK_PROBABILITY = 0.03


class Worker:
    """A process with one to three threads, which fetch, process and acknowledge records until it is killed.

    In a queue, a thread works like `Queue.receive` or `Queue.receive_batch`. Otherwise it works like a `ShareConsumer`.

    Args:
        provisional: Whether it works like `Queue.get` instead, which acts on a record only after the confirmation.

    Attributes:
        pending_acknowledgements: The number of calls that wait for their result.
    """

    smallest_fetch = 1

    def __init__(self, name: str, cluster: Cluster, provisional: bool) -> None:
        self.name = name
        self.pending_acknowledgements = 0
        self._cluster, self._checker, self._random = cluster, cluster.checker, cluster.random
        self._lock_s = cluster.config.share_record_lock_duration_ms / 1000
        self._provisional = provisional
        self._auto_renew = cluster.is_queue or self._random.random() < 0.5
        self._client = ShareClient(name, cluster, self._random.choice((2, 100, 100)), self._auto_renew)
        self.loop = self._client.loop
        self._client.scheduler.start(self._start_threads())

    def kill(self) -> None:
        self._cluster.trace.add(self.name, "Killed")
        self._checker.impair(self.name)
        self._cluster.kill(self.name, self.loop)

    def close(self) -> None:
        self._client.close()

    async def _start_threads(self) -> None:
        await self._client.open()
        for _ in range(self._random.randint(1, 3)):
            self._client.scheduler.start(self._run_thread())

    async def _run_thread(self) -> None:
        while self.loop.alive:
            locks = await self._fetch()
            if self._provisional:
                await self._acknowledge(dict.fromkeys(locks, ACCEPT))
            elif locks:
                await self._process(locks)

    # Fetching

    async def _fetch(self) -> list[Lock]:
        random, scheduler, fetcher = self._random, self._client.scheduler, self._client.fetcher
        has_tasks = self._cluster.is_queue and not self._provisional
        count = 1 if has_tasks and random.random() < 0.5 else random.randint(self.smallest_fetch, 5)
        minimum = random.choice((1, 1, count)) if self._provisional else 1
        demand = Demand(count, minimum, self._provisional, has_tasks=has_tasks)
        requested_us, timeout_s = self._cluster.scheduler.now_us, random.random() * MAX_FETCH_WAIT_S
        call = scheduler.start(fetcher.fetch(demand, timeout_s))
        # Some calls are cancelled early, and the others when their response is overdue.
        if await scheduler.wait(call, timeout_s * (random.random() if random.random() < 0.1 else 3) + 0.001):
            assert call.error is None, repr(call.error)
        else:
            call.cancel()
            fetcher.give_back(demand.acquired)
            return []
        locks = list(self._locks_of(demand))
        assert len(locks) <= count
        for lock in locks:
            self._cluster.trace.add(self.name, self._cluster.trace.on and f"Received {lock}")
            self._checker.delivered(lock, requested_us)
        return locks

    def _locks_of(self, demand: Demand) -> Iterator[Lock]:
        limit_s = self._lock_s if demand.time_limit_ms < 0 else min(self._lock_s, demand.time_limit_ms / 1000)
        for acquired in demand.acquired:
            first, end, epoch, read_us = msgspec.msgpack.decode(acquired.batches._data, type=Records)
            deadline_us = read_us + int(limit_s * 1e6 * CERTAIN_SHARE_OF_LOCK)
            is_connected = partial(self._cluster.is_connected_since, self.name, read_us)
            for offset in range(first, end):
                task = Task(acquired.partition.partition, offset)
                count = acquired.delivery_count
                yield Lock(self.name, task, count, epoch, read_us, deadline_us, is_connected, self._provisional)

    # Processing

    async def _process(self, locks: list[Lock]) -> None:
        """Works on some records, and acknowledges them in several calls."""
        random = self._random
        while locks:
            is_long = random.random() < LONG_TASK_PROBABILITY
            await self._client.scheduler.sleep(
                random.random() * 2 * self._lock_s if is_long else random.random() ** 3 * 0.2
            )
            chosen = random.sample(locks, random.randint(1, len(locks)))
            if not self._auto_renew and random.random() < 0.15:
                await self._acknowledge(dict.fromkeys(chosen, RENEW))
            elif any(is_poison(lock.task) for lock in chosen) and not self._cluster.is_repaired:
                self._checker.counts["poisoned workers"] += 1
                self.kill()
                await self._client.scheduler.sleep(self._lock_s)  # The loop is dead, so this never ends.
            else:
                await self._acknowledge({lock: self._outcome(lock.task) for lock in chosen})
                locks = [lock for lock in locks if lock not in chosen]

    def _outcome(self, task: Task) -> AcknowledgeType:
        if is_bad(task) and not self._cluster.is_repaired:
            return RELEASE
        return self._random.choices((ACCEPT, RELEASE, REJECT, RETURN), (16, 2, 1, 1))[0]

    def _delay_ms(self, kind: AcknowledgeType) -> int:
        chooses_delay = self._cluster.is_queue and kind in (RELEASE, RETURN) and self._random.random() < 0.3
        return self._random.randint(0, 500) if chooses_delay else RETRY_DELAY

    async def _acknowledge(self, outcomes: dict[Lock, AcknowledgeType]) -> None:
        """Sends each acknowledgement as a call, and waits for the results."""
        calls: dict[int, dict[Lock, Acknowledgement]] = {}
        for lock, kind in outcomes.items():
            self._checker.acknowledging(lock, kind)
            offset = lock.task.offset
            one = Acknowledgement(offset, offset + 1, kind, lock.delivery_count, "", self._delay_ms(kind))
            calls.setdefault(lock.task.partition, {})[lock] = one
        sent = []
        for partition, by_lock in calls.items():
            key = GroupPartition(TOPIC_ID, partition)
            results = self._client.fetcher.acknowledgements.send_each(key, [[one] for one in by_lock.values()])
            sent += [(lock, outcomes[lock], result) for lock, result in zip(by_lock, results, strict=True)]
        self.pending_acknowledgements += len(sent)
        for lock, kind, outcome in sent:
            await self._client.scheduler.wait(outcome, None)
            self.pending_acknowledgements -= 1
            self._cluster.trace.add(self.name, f"{kind.name} of {lock.task}: {outcome.error!r}")
            if outcome.error is None:
                self._checker.confirmed(lock, kind)
                continue
            assert isinstance(outcome.error, InvalidRecordState), repr(outcome.error)
            has_no_limit = self._cluster.config.share_record_time_limit_ms < 0
            self._checker.refused(
                lock, kind, must_keep_lock=self._auto_renew and has_no_limit and not self._provisional
            )


class BatchWorker(Worker):
    """A healthy worker whose batch fails as a whole if it contains a bad item."""

    async def _process(self, locks: list[Lock]) -> None:
        await self._client.scheduler.sleep(self._random.uniform(0.05, 0.4))
        fails = any(is_bad(lock.task) for lock in locks) and not self._cluster.is_repaired
        await self._acknowledge(dict.fromkeys(locks, RELEASE if fails else ACCEPT))


class FullBatchWorker(BatchWorker):
    """It never asks for a smaller batch, so only the leader can separate the good records from a bad one."""

    smallest_fetch = 5


class BrokenWorker(Worker):
    """A worker that fails every batch at once."""

    async def _process(self, locks: list[Lock]) -> None:
        await self._acknowledge(dict.fromkeys(locks, RELEASE))

    def _delay_ms(self, kind: AcknowledgeType) -> int:
        return RETRY_DELAY


def is_poison(task: Task) -> bool:
    """Returns whether a record kills the worker that processes it."""
    return task.offset % POISON_INTERVAL == POISON_INTERVAL - 1


def is_bad(task: Task) -> bool:
    """Returns whether a record fails on every worker."""
    return task.offset % FAILING_INTERVAL == FAILING_INTERVAL - 1
