"""In a simulated queue, broken workers and bad items inside batches do not make dead letters of good items."""

from __future__ import annotations

from random import Random
from typing import NamedTuple

import pytest

from rayqueue.server.share.worker_health import UNRESTRICTED, WorkerHealth
from tests.queues.simulation.checker import Checker, Task
from tests.queues.simulation.cluster import Cluster
from tests.queues.simulation.worker import BatchWorker, BrokenWorker, is_bad
from tests.replication.simulation.transport import TcpNetwork
from tests.simulation.framework import Scheduler, Trace, soak_but

PRODUCING_US = 8_000_000
FIRST_MOMENTS_US = 2_000_000
DEAD_LETTERS_PER_BROKEN_WORKER = 2


class Outcome(NamedTuple):
    """The number of broken workers, and the time of the dead letter of each good item that has one."""

    broken_workers: int
    good_dead_letters: list[int]


def simulate(seed: int) -> Outcome:
    random = Random(seed)
    scheduler = Scheduler(random)
    limit = random.choice((2, 3, 5))
    checker = Checker(scheduler, limit, has_late_results=True)
    settings = {"share.delivery.count.limit": limit, "errors.deadletterqueue.topic.name": "dead"}
    cluster = Cluster(TcpNetwork(scheduler, random), Trace(scheduler, False), checker, 1, settings, is_queue=True)
    (log,) = cluster.logs
    broken = limit + random.randint(1, 3) if seed % 2 else 1
    kinds = [BatchWorker] * random.randint(1, 3) + [BrokenWorker] * broken
    workers = [kind(f"w{number}", cluster, provisional=False) for number, kind in enumerate(kinds)]
    try:
        scheduler.run(200_000)
        cluster.produce(0, random.choice((1, 60)))
        while scheduler.now_us < PRODUCING_US:
            scheduler.run(scheduler.now_us + random.randint(1, 500_000))
            cluster.produce(0, random.randint(1, 6))
        tasks = [Task(0, offset) for offset in range(log.end_offset) if offset not in log.gaps]

        def is_finished() -> bool:
            return checker.counts["acks"] + checker.counts["dead letters"] >= len(tasks)

        assert scheduler.run(scheduler.now_us + 120_000_000, is_finished), "lost task: some items still wait"
        checker.check_finished(tasks)
    finally:
        cluster.close()
        for worker in workers:
            worker.close()
    dead_letters = checker.dead_letters()
    assert dead_letters.keys() >= set(filter(is_bad, tasks)) != set()
    return Outcome(broken, [time_us for task, time_us in dead_letters.items() if not is_bad(task)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", soak_but(range(4), range(200)))
def test_good_items_become_dead_letters_only_in_the_first_moments(seed: int) -> None:
    broken_workers, dead_letters = simulate(seed)
    assert len(dead_letters) <= DEAD_LETTERS_PER_BROKEN_WORKER * broken_workers
    assert max(dead_letters, default=0) < FIRST_MOMENTS_US


@pytest.mark.slow
def test_simulation_detects_a_leader_that_trusts_every_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WorkerHealth, "allowance", lambda *_: UNRESTRICTED)
    monkeypatch.setattr(WorkerHealth, "has_better_worker", lambda *_: False)
    assert max(simulate(1).good_dead_letters) > FIRST_MOMENTS_US
