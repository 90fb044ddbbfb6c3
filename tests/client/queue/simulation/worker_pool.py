"""Runs a queue whose workers raise, die, freeze, give items back, leave, and take minutes for a task.

The cluster has no faults, except for one new leader in some runs. The simulation checks two properties:

* No good item becomes a dead letter while a worker is present whose outcomes show that it is healthier.
* No item waits while a worker is idle, unless a worker that has not given it back is running a task.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from random import Random

from rayqueue.client.share.fetcher import MAX_WAIT_S, Demand
from rayqueue.common.protocol.share import RETRY_DELAY, AcknowledgeType, RecordState
from rayqueue.server.share.worker_health import PRESENCE_MS
from tests.client.queue.simulation.checker import Checker, Lock, Task
from tests.client.queue.simulation.cluster import Cluster
from tests.client.queue.simulation.worker import Worker
from tests.server.replication.simulation.transport import TcpNetwork
from tests.simulation.framework import Result, Scheduler, Trace, problem_of

ACCEPT, RELEASE, _, _, RETURN = AcknowledgeType
SECOND_US = 1_000_000
PRODUCING_US = 120 * SECOND_US
DRAINING_US = 20_000 * SECOND_US
# The leader knows of a change of a worker after this time.
SETTLED_US = 300_000
FAILOVER_US = 3 * SECOND_US  # All workers have reached a new leader after this time.
# An item may wait this long for a worker that has stopped asking, and then for the next request of another one.
MAX_IDLE_WAIT_US = PRESENCE_MS * 1_000 + int(2 * MAX_WAIT_S * SECOND_US)
BROKEN_KINDS = ("raises", "dies", "freezes", "raises and exits")
KINDS = (*BROKEN_KINDS, "gives back", "leaves")


class PoolWorker(Worker):
    """A process with one thread. It works like a healthy one until `breaks_us`, and then as its `kind` describes.

    Attributes:
        changed_us: The time at which it has last joined, received tasks or had an outcome confirmed.
        last_outcome: The last outcome other than a return, or None.
        returned: The items that it has given back since they have failed.
    """

    def __init__(self, name: str, pool: WorkerPool, kind: str, breaks_us: float) -> None:
        self.kind, self.breaks_us = kind, breaks_us
        self.joined_us = self.changed_us = pool.scheduler.now_us
        self.held: list[Lock] = []
        self.last_outcome: AcknowledgeType | None = None
        self.has_succeeded = False
        self.is_running = True
        self.failed: set[Task] = set()
        self.returned: set[Task] = set()
        self._pool = pool
        self._batch_size = pool.random.choice((1, 1, 4))
        super().__init__(name, pool.cluster, provisional=False)

    @property
    def is_broken(self) -> bool:
        return self.kind in BROKEN_KINDS and self._pool.scheduler.now_us >= self.breaks_us

    async def _start_threads(self) -> None:
        await self._client.open()
        while self.kind != "leaves" or self._pool.scheduler.now_us < self.breaks_us:
            demand, requested_us = Demand(self._batch_size, has_tasks=True), self._pool.scheduler.now_us
            await self._client.fetcher.fetch(demand, MAX_WAIT_S)
            if locks := list(self._locks_of(demand)):
                self.held, self.changed_us = locks, self._pool.scheduler.now_us
                for lock in locks:
                    self._cluster.trace.add(self.name, f"Received {lock.task} in delivery {lock.delivery_count}")
                    self._checker.delivered(lock, requested_us)
                    self._pool.delivered(self, lock)
                await self._process(locks)
        self.is_running = False
        if self._random.random() < 0.5:  # Otherwise the process keeps its connection.
            self.kill()

    async def _process(self, locks: list[Lock]) -> None:
        pool, sleep = self._pool, self._client.scheduler.sleep
        if self.is_broken:
            await sleep(self._random.choice((0.001, 0.001, 1.0)))
            if self.kind in ("dies", "freezes"):
                self._stop(self._random.uniform(20, 90) if self.kind == "freezes" else 0.0)
                await sleep(DRAINING_US)
            await self._finish(dict.fromkeys(locks, RELEASE))
            if self.kind == "raises and exits":
                self._stop(0.0)
                await sleep(DRAINING_US)
        elif self.kind == "gives back" and any(lock.task.offset % 2 for lock in locks):
            self.returned.update(lock.task for lock in locks if lock.delivery_count > 1)
            await self._finish(dict.fromkeys(locks, RETURN))
        else:
            await sleep(pool.task_duration_s())
            await self._finish(dict.fromkeys(locks, RELEASE if any(pool.is_bad(one.task) for one in locks) else ACCEPT))

    async def _finish(self, outcomes: dict[Lock, AcknowledgeType]) -> None:
        self.changed_us = math.inf  # The leader may or may not have the outcome.
        await self._acknowledge(outcomes)
        self.held, self.changed_us = [], self._pool.scheduler.now_us
        if (outcome := next(iter(outcomes.values()))) is not RETURN:
            self.last_outcome = outcome
            self.has_succeeded |= outcome is ACCEPT
            self.failed.update(lock.task for lock in outcomes if outcome is RELEASE)

    def _delay_ms(self, kind: AcknowledgeType) -> int:
        return 300 if kind is RETURN else RETRY_DELAY

    def _stop(self, frozen_s: float) -> None:
        """Freezes the process. Its supervisor then kills it, and starts another one."""

        def restart() -> None:
            self.held = []
            self.kill()
            scheduler.after(self._random.randint(1, 2 * SECOND_US), lambda: self._pool.start(self.kind, 0))

        scheduler = self._pool.scheduler
        self.is_running = False
        self._checker.impair(self.name)
        self.loop.pause()
        scheduler.after(int(frozen_s * SECOND_US) + 1, restart)

    def forget(self, rejoined_us: int) -> None:
        """Discards what a new leader does not know."""
        self.last_outcome, self.has_succeeded, self.failed, self.returned = None, False, set(), set()
        self.joined_us = self.changed_us = rejoined_us

    def is_visibly_healthier(self, broken: PoolWorker, task: Task) -> bool:
        """Returns whether this worker would finish a good item, and its outcomes distinguish it from a broken one."""
        is_settled = self._pool.scheduler.now_us - self.changed_us >= SETTLED_US
        if not self.is_running or not is_settled or self.is_broken or self.kind == "gives back":
            return False
        if broken.last_outcome is ACCEPT:  # It has just broken.
            return False
        if task in self.failed:  # It was in a batch with a bad item.
            return self.has_succeeded and not broken.has_succeeded
        if self.last_outcome is None:
            is_senior = not broken.has_succeeded and self.joined_us + SETTLED_US < broken.joined_us
            return bool(self.held) or is_senior
        return self.last_outcome is ACCEPT or (self.has_succeeded and not broken.has_succeeded)


class WorkerPool:
    """One run.

    Args:
        seed: Decides everything. One in eight has no healthy worker.
        trace: Whether to keep a trace.
        kinds: The kinds of the workers that are not healthy. The default is a random selection.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        random = self.random = Random(seed)
        self.scheduler = Scheduler(random)
        self._seed = seed
        self._trace = Trace(self.scheduler, trace)
        self._limit = random.choice((2, 3, 5, 5))
        self._checker = Checker(self.scheduler, self._limit, has_late_results=True)
        settings = {"share.delivery.count.limit": self._limit, "errors.deadletterqueue.topic.name": "dead"}
        settings["share.retry.backoff.ms"] = 0
        network = TcpNetwork(self.scheduler, random)
        self.cluster = Cluster(network, self._trace, self._checker, 1, settings, is_queue=True)
        self._longest_task_s = random.choice((0.2, 10, 300))
        self._bad_share = random.choice((0, 0.05, 0.3))
        self._healthy_count = 0 if seed % 8 == 7 else random.randint(1, 2)
        self._kinds = random.choices(kinds or KINDS, k=random.randint(1, 6))
        if not self._healthy_count:
            self._kinds.append(random.choice(BROKEN_KINDS))
        self._workers: list[PoolWorker] = []
        self._bad: set[int] = set()
        self._waiting_since_us: dict[tuple[int, int], int] = {}

    def run(self) -> Result:
        problem = problem_of(self._trace, self._produce, self._drain)
        self.cluster.close()
        for worker in self._workers:
            worker.close()
        return Result(
            simulation="queue-workers",
            seed=self._seed,
            problem=problem,
            counts=dict(self._checker.counts),
            faults=[f"a worker that {kind}" for kind in self._kinds],
            events=self.scheduler.steps,
            virtual_s=self.scheduler.now_us / SECOND_US,
            trace=self._trace.lines,
        )

    def start(self, kind: str, breaks_us: float) -> None:
        self._workers.append(PoolWorker(f"w{len(self._workers)} ({kind})", self, kind, breaks_us))

    def task_duration_s(self) -> float:
        return self._longest_task_s * self.random.random() ** 4

    def is_bad(self, task: Task) -> bool:
        return task.offset in self._bad

    def _produce(self) -> None:
        random, (log,) = self.random, self.cluster.logs
        for kind in ["healthy"] * self._healthy_count + self._kinds:
            breaks_us = random.choice((0, random.randint(0, PRODUCING_US)))
            starts_us = random.choice((0, random.randint(0, PRODUCING_US // 2)))
            self.scheduler.after(starts_us + 1, lambda kind=kind, breaks_us=breaks_us: self.start(kind, breaks_us))
        if self._seed % 4 == 1:
            self.scheduler.after(random.randint(1, 2 * PRODUCING_US), self._fail_over)
        self._check_waits()
        while self.scheduler.now_us < PRODUCING_US:
            self.scheduler.run(self.scheduler.now_us + random.randint(1, 30 * SECOND_US))
            count = random.randint(1, 6)
            offsets = range(log.end_offset, log.end_offset + count)
            self._bad.update(offset for offset in offsets if random.random() < self._bad_share)
            self.cluster.produce(0, count)

    def _fail_over(self) -> None:
        """Starts a new leader epoch. That leader knows none of the earlier outcomes."""
        self.cluster.elect(0, self.cluster.logs[0].leaders[-1])
        for worker in self._workers:
            worker.forget(self.scheduler.now_us + FAILOVER_US)

    def _drain(self) -> None:
        (log,), counts = self.cluster.logs, self._checker.counts
        tasks = [Task(0, offset) for offset in range(log.end_offset) if offset not in log.gaps]
        is_finished = self.scheduler.run(
            self.scheduler.now_us + DRAINING_US, lambda: counts["acks"] + counts["dead letters"] >= len(tasks)
        )
        assert is_finished, "lost task: some items still wait"
        self._checker.check_finished(tasks)
        assert self._checker.dead_letters().keys() >= set(filter(self.is_bad, tasks))

    # The properties

    def delivered(self, worker: PoolWorker, lock: Lock) -> None:
        """Checks a delivery that will make a dead letter of a good item."""
        task = lock.task
        if lock.delivery_count == self._limit and worker.is_broken and not self.is_bad(task):
            healthy = [other.name for other in self._workers if other.is_visibly_healthier(worker, task)]
            assert not healthy, f"good letter: {worker.name} has the last delivery of {task} beside {healthy}"
            self._checker.counts["good letters"] += 1

    def _check_waits(self) -> None:
        """Runs each second. An item's wait starts again whenever it has a reason."""
        now_us, previous = self.scheduler.now_us, self._waiting_since_us
        idle = [one for one in self._workers if one.is_running and not one.held and one.kind != "gives back"]
        working = [one for one in self._workers if one.held]
        self._waiting_since_us = {}
        for offset, deliveries in self._waiting_items() if idle else ():
            has_reason = deliveries and any(Task(0, offset) not in one.returned for one in working)
            if not has_reason:
                since_us = self._waiting_since_us[offset, deliveries] = previous.get((offset, deliveries), now_us)
                assert now_us - since_us <= MAX_IDLE_WAIT_US, f"idle wait: offset {offset} waits beside {idle[0].name}"
        self.scheduler.after(SECOND_US, self._check_waits)

    def _waiting_items(self) -> list[tuple[int, int]]:
        """Returns the offset and the failed deliveries of each item that no worker is going to finish or fail."""
        (log,) = self.cluster.logs
        if (machine := self.cluster.leaders[log.leaders[-1]].machine()) is None:
            return []
        returning = {one.name for one in self._workers if one.kind == "gives back"}
        return [(offset, 0) for offset in range(machine.next_offset, log.end_offset)] + [
            (offset, batch.delivery_count - (batch.state is RecordState.ACQUIRED))
            for batch in machine._batches.values()
            for offset in range(batch.first_offset, batch.end_offset)
            if batch.state is RecordState.AVAILABLE or (batch.member_id in returning and offset % 2)
        ]
