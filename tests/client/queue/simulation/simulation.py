"""Runs a share group or a queue under random faults. The faults then heal, and the group must finish all records."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

from rayqueue.common.config.group import BACKOFF_SETTING, DEAD_LETTER_SETTING, DELIVERY_LIMIT_SETTING
from rayqueue.common.config.names import SHARE_STATE_TOPIC
from rayqueue.errors import NotGroupCoordinator
from tests.client.queue.simulation.checker import Checker, Task
from tests.client.queue.simulation.cluster import BROKER_IDS, GROUP, Cluster, group_shard
from tests.client.queue.simulation.worker import BrokenWorker, FullBatchWorker, Worker, is_bad, is_poison
from tests.server.replication.simulation.transport import TcpNetwork
from tests.simulation.framework import Injected, Nemesis, Result, Scheduler, Trace, between, increase, problem_of

FAULTS_US = 8_000_000
RECOVERY_US = 60_000_000
FAULT_GAP_US = 700_000
FAULT_DURATION_US = 1_500_000
PRODUCE_GAP_US = 200_000


class Simulation:
    """One run.

    Args:
        seed: Decides everything. An odd seed simulates a queue. The seeds 2, 10, 18 and so on simulate a share group
            with the default retries and without dead letters.
        trace: Whether to keep a trace.
        kinds: The kinds of faults. The default is a random selection.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        random = self._random = Random(seed)
        self._seed = seed
        self._scheduler = Scheduler(random)
        self._trace = Trace(self._scheduler, trace)
        self._network = TcpNetwork(self._scheduler, random)
        is_queue, delivery_limit = seed % 2 == 1, random.choice((1, 3, 5))
        self._has_limit = seed % 8 != 2
        self._checker = Checker(self._scheduler, delivery_limit if self._has_limit else None, has_late_results=is_queue)
        settings = {
            "share.record.lock.duration.ms": random.choice((300, 1_000, 3_000)),
            "share.record.time.limit.ms": random.choice((-1, -1, -1, 800)),
            "share.delivery.count.limit": delivery_limit,
            "share.retry.backoff.ms": random.choice((0, 0, 50)),
            "share.retry.backoff.max.ms": 400,
            "share.partition.max.record.locks": random.choice((8, 2_000)),
            "errors.deadletterqueue.topic.name": "dead",
        }
        if not self._has_limit:
            for name in (DELIVERY_LIMIT_SETTING, BACKOFF_SETTING, DEAD_LETTER_SETTING):
                del settings[name]
        partition_count = 1 if is_queue else random.randint(1, 3)
        self._cluster = Cluster(self._network, self._trace, self._checker, partition_count, settings, is_queue)
        self._worker_count = random.randint(3, 5)
        self._all_workers: list[Worker] = []
        self._workers: list[Worker] = []
        self._is_producing = True
        faults = {
            "kill worker": self._kill_worker,
            "pause worker": self._pause_worker,
            "reset connection": self._reset_connection,
            "kill leader": self._kill_leader,
            "pause leader": self._pause_leader,
            "deposed leader": self._depose_leader,
            "move leader": self._move_leader,
            "power failure": self._cut_all_power,
            **self._cluster.coordinators.faults(),
            "failed dead letters": self._fail_dead_letters,
            "slow reads": self._slow_reads,
            "slow network": self._slow_network,
            "black hole": self._black_hole,
            "clock step": self._step_clock,
        }
        chosen = {kind: faults[kind] for kind in kinds or random.sample(list(faults), random.randint(5, len(faults)))}
        self._nemesis = Nemesis(self._scheduler, random, self._trace, chosen, FAULT_GAP_US, FAULT_DURATION_US)

    def run(self) -> Result:
        logger = logging.getLogger("rayqueue")
        with patch.object(logger, "handlers", [_FailOnException()]), patch.object(logger, "propagate", False):
            problem = problem_of(self._trace, self._inject_faults, self._recover)
            self._cluster.close()
            for worker in self._all_workers:
                worker.close()
        return Result(
            simulation="shares",
            seed=self._seed,
            problem=problem,
            counts=dict(self._checker.counts),
            faults=self._nemesis.in_effect,
            events=self._scheduler.steps,
            virtual_s=self._scheduler.now_us / 1e6,
            trace=self._trace.lines,
        )

    def _inject_faults(self) -> None:
        self._nemesis.start()
        self._keep_working()
        self._scheduler.run(FAULTS_US)

    def _keep_working(self) -> None:
        """Produces records, and replaces the workers that have died."""
        cluster, random = self._cluster, self._random
        if self._is_producing:
            cluster.produce(random.randrange(len(cluster.logs)), random.randint(1, 6))
            if cluster.is_queue and random.random() < 0.3:
                cluster.put_delayed(random.randint(1, 2_000))
        self._workers = [worker for worker in self._workers if worker.loop.alive]
        while len(self._workers) < self._worker_count:
            number = len(self._all_workers) + 1
            kind = BrokenWorker if cluster.is_queue and number % 5 == 3 else Worker
            if self._seed % 16 == 10:
                kind = FullBatchWorker
            # A provisional worker accepts every record, so none would keep failing.
            self._all_workers.append(kind(f"w{number}", cluster, provisional=number % 4 == 0 and self._has_limit))
            self._workers.append(self._all_workers[-1])
        self._scheduler.after(random.randint(1, PRODUCE_GAP_US), self._keep_working)

    def _recover(self) -> None:
        self._nemesis.heal()
        self._is_producing = False
        tasks = [
            Task(index, offset)
            for index, log in enumerate(self._cluster.logs)
            for offset in range(log.end_offset)
            if offset not in log.gaps
        ]
        if not self._has_limit:
            self._finish_good_records([task for task in tasks if not is_bad(task) and not is_poison(task)])
            self._cluster.is_repaired = True
        is_finished = self._scheduler.run(self._scheduler.now_us + RECOVERY_US, self._is_finished)
        assert is_finished, f"lost task: the group has stopped at {self._stored_progress()}"
        self._checker.check_finished(tasks)

    def _finish_good_records(self, remaining: list[Task]) -> None:
        """Runs until only the records that keep failing are left."""

        def is_finished() -> bool:
            while remaining and self._checker.may_be_finished(remaining[-1]):
                remaining.pop()
            return not remaining

        self._scheduler.run(self._scheduler.now_us + RECOVERY_US, is_finished)
        assert not remaining, f"lost task: the good {remaining[-1]} was dropped, or waits for a bad record"

    def _stored_progress(self) -> dict[int, int]:
        """Returns the offset of the oldest unfinished record in each partition that has a stored state."""
        cluster = self._cluster
        try:
            groups = group_shard(cluster.coordinators.owner(SHARE_STATE_TOPIC)).machine.describe_groups(wall_ms=0)
        except NotGroupCoordinator:  # The process has not received its metadata yet.
            return {}
        summaries = [summary for group in groups if group.group_id == GROUP for summary in group.partitions]
        return {summary.partition.partition: summary.start_offset for summary in summaries}

    def _is_finished(self) -> bool:
        """Returns whether the stored state has no unfinished record, and no worker waits for a result."""
        progress = self._stored_progress()
        is_stored = all(progress.get(index, 0) == log.end_offset for index, log in enumerate(self._cluster.logs))
        return is_stored and not any(worker.pending_acknowledgements for worker in self._workers if worker.loop.alive)

    # Faults of workers

    def _impair(self, names: Sequence[str], injected: Injected | None) -> Injected | None:
        """Informs the checker of the workers that a fault affects."""
        if injected is None:
            return None
        endings = [injected.heal, *map(self._checker.impair, names)]

        def heal() -> None:
            for end in endings:
                end()

        return Injected(injected.text, heal, injected.proof)

    def _pause_worker(self) -> Injected | None:
        worker = self._random.choice(self._workers)
        return self._impair([worker.name], self._pause(worker.name, worker.loop))

    def _reset_connection(self) -> Injected | None:
        """Loses the bytes in flight, as a restarted proxy does. The worker stays healthy, so it keeps its locks."""
        worker = self._random.choice(self._workers)
        if not (transports := self._network.transports(worker.name)):
            return None
        transport = self._random.choice(transports)
        transport.break_silently()
        if self._random.random() < 0.5:  # Otherwise the worker replaces the connection before the leader notices.
            transport.peer.break_silently()
        return Injected(f"reset a connection of {worker.name}")

    def _kill_worker(self) -> Injected | None:
        worker = self._random.choice(self._workers)
        if not worker.loop.alive:
            return None
        worker.kill()
        return Injected(f"killed {worker.name}")

    def _pause(self, name: str, loop: Any) -> Injected | None:
        if loop.paused or not loop.alive:
            return None
        loop.pause()
        return Injected(f"paused {name}", loop.resume)

    # Faults of leaders

    def _some_leader(self) -> int:
        return self._random.choice(self._cluster.logs).leaders[-1]

    def _other_broker(self, broker_id: int) -> int:
        return self._random.choice([other for other in BROKER_IDS if other != broker_id])

    def _replace_leader(self, broker_id: int) -> None:
        for index in self._cluster.led_by(broker_id):
            self._cluster.elect(index, self._other_broker(broker_id))

    def _kill_leader(self) -> Injected | None:
        cluster, broker_id = self._cluster, self._some_leader()
        if not cluster.leaders[broker_id].loop.alive:
            return None
        cluster.kill(broker_id, cluster.leaders[broker_id].loop)
        if self._random.random() < 0.8:
            self._replace_leader(broker_id)
        return Injected(f"killed leader {broker_id}", partial(cluster.start_leader, broker_id))

    def _cut_all_power(self) -> Injected:
        """Cuts the power of all leaders and coordinators. The workers keep running."""
        cluster = self._cluster
        victims = [broker_id for broker_id, process in cluster.leaders.items() if process.loop.alive]
        for broker_id in victims:
            cluster.kill(broker_id, cluster.leaders[broker_id].loop)
        restart_coordinators = cluster.coordinators.lose_power()

        def heal() -> None:
            restart_coordinators()
            for broker_id in victims:
                cluster.start_leader(broker_id)

        return Injected("power failure of all brokers", heal)

    def _pause_leader(self) -> Injected | None:
        broker_id = self._some_leader()
        injected = self._pause(f"leader {broker_id}", self._cluster.leaders[broker_id].loop)
        if injected is not None and self._random.random() < 0.5:
            self._replace_leader(broker_id)
        return injected

    def _depose_leader(self) -> Injected | None:
        broker_id = self._some_leader()
        injected = self._withhold_metadata(f"leader {broker_id}", self._cluster.leaders[broker_id])
        self._replace_leader(broker_id)
        return injected

    def _move_leader(self) -> Injected:
        index = self._random.randrange(len(self._cluster.logs))
        self._cluster.elect(index, self._random.choice(BROKER_IDS))
        return Injected(f"started a new epoch of partition {index}")

    def _withhold_metadata(self, name: str, process: Any) -> Injected:
        def heal() -> None:
            self._cluster.uninformed.discard(process)
            self._cluster.publish_metadata()

        self._cluster.uninformed.add(process)
        return Injected(f"deposed {name} without its knowledge", heal)

    def _slow_reads(self) -> Injected | None:
        log = self._random.choice(self._cluster.logs)
        if log.read_us == FAULT_DURATION_US:
            return None
        normal_us, log.read_us = log.read_us, FAULT_DURATION_US
        return Injected("slowed down the reads of a partition", partial(setattr, log, "read_us", normal_us))

    def _step_clock(self) -> Injected:
        broker_id, step_ms = self._some_leader(), self._random.randint(-3_600_000, 3_600_000)
        if self._cluster.is_queue:  # A chosen delay lasts as much longer as the clocks of two leaders differ.
            step_ms //= 1_000
        self._cluster.clocks[broker_id].step_wall(step_ms)
        return Injected(f"moved the clock of broker {broker_id} by {step_ms} ms")

    def _fail_dead_letters(self) -> Injected:
        cluster = self._cluster
        cluster.dead_letter_fault_rate = 0.9
        proof = increase(lambda: cluster.failed_dead_letters, "times")
        return Injected("failed dead letters", partial(setattr, cluster, "dead_letter_fault_rate", 0.0), proof)

    # Faults of messages

    def _slow_network(self) -> Injected | None:
        name, delay_us = self._random.choice(self._workers).name, self._random.randint(20_000, 400_000)
        links = between([name], BROKER_IDS)
        heal = self._network.slow(self._random.sample(links, len(links) // 2), delay_us)
        return self._impair([name], Injected(f"delayed links of {name} by {delay_us} us", heal))

    def _black_hole(self) -> Injected | None:
        broker_id = self._some_leader()
        names = [worker.name for worker in self._random.sample(self._workers, len(self._workers) // 2 + 1)]
        links = between(names, [broker_id])
        heal = self._network.cut(self._random.sample(links, len(links) // 2))
        proof = increase(lambda: self._network.cut_off, "times")
        return self._impair(names, Injected(f"cut links of leader {broker_id}", heal, proof))


class _FailOnException(logging.Handler):
    """Ends the simulation if the server logs an unexpected exception of a request handler."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info is not None:
            asyncio.get_running_loop().call_exception_handler({"exception": record.exc_info[1]})
