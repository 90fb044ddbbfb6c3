"""One random run of the transaction simulation.

Applications write in transactions while the brokers, the coordinators and the applications fail. The faults then heal,
and the applications are killed. Every transaction must end without them, and the consumers must read both partitions
again to their ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from unittest.mock import patch

from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.common.protocol.transactions import ABORT_TRANSACTION
from rayqueue.errors import RayQueueError
from rayqueue.server.transactions import coordinator
from tests.server.replication.simulation import faults as broker_faults
from tests.server.replication.simulation.simulation import PARTITIONS, random_settings
from tests.server.replication.simulation.world import World
from tests.server.transactions.simulation.application import Application, check_offset
from tests.server.transactions.simulation.checker import TransactionChecker
from tests.server.transactions.simulation.cluster import Caller, Cluster
from tests.simulation.framework import Injected, Nemesis, Result, problem_of

MIN_COMMITS = 15
MIN_FAULTS = 8
MAX_FAULTS_S = 20.0
KINDS_PER_SOURCE = 4
# The version of the transaction protocol that each application uses.
VERSIONS = {"native-1": 2, "native-2": 2, "kafka": 1}
# An unclean election can lose a part of a transaction, which is outside the guarantees.
BROKER_KINDS = [kind for kind in broker_faults.KINDS if kind != "unclean election"]


class Simulation:
    """One run.

    Args:
        seed: Determines everything that happens.
        trace: Whether to keep a trace. It does not change the run.
        kinds: The kinds of faults. By default, the seed selects some.
        settings: The settings of the topic. By default, the seed selects them.
    """

    def __init__(
        self, seed: int, trace: bool = False, kinds: Sequence[str] = (), settings: dict[str, object] | None = None
    ) -> None:
        self._seed = seed
        random = self._random = Random(seed)
        settings = random_settings(random) if settings is None else settings
        chosen = list(kinds) or random.sample(BROKER_KINDS, KINDS_PER_SOURCE)
        world = self._world = World(random, settings, PARTITIONS, 4 if "reassignment" in chosen else 3, trace)
        self._cluster = Cluster(world)
        self._checker = TransactionChecker(world)
        self._timeout_ms = random.choice((700, 3_000))
        # A low limit makes the producers exhaust their epochs.
        self._max_epoch = random.choice((4, coordinator.MAX_PRODUCER_EPOCH))
        self._applications: list[Application] = []
        self._stopped: set[str] = set()  # The applications that are not restarted.
        faults = self._cluster.coordinators.faults() | {
            "kill application": self._kill_application,
            "stall application": self._stall_application,
            "second instance": self._start_second_instance,
            "operator abort": self._abort_as_operator,
        }
        chosen += [] if kinds else random.sample(list(faults), KINDS_PER_SOURCE)
        if not kinds and world.config.flush_messages == 1:
            chosen.append("power failure")
        faults["power failure"] = self._cut_all_power
        faults |= {kind: broker_faults.Faults(world).by_name(kind) for kind in BROKER_KINDS}
        world.trace.add("settings", f"{settings}, faults {chosen}")
        self._nemesis = Nemesis(
            world.scheduler, random, world.trace, {kind: faults[kind] for kind in chosen}, 500_000, 1_500_000
        )

    def run(self) -> Result:
        """Runs all phases. A failure of the simulated code is reported in the result."""
        with self._world as world, patch.object(coordinator, "MAX_PRODUCER_EPOCH", self._max_epoch):
            problem = problem_of(world.trace, self._inject_faults, self._recover)
            self._cluster.coordinators.close()
        return Result(
            simulation="transactions",
            seed=self._seed,
            problem=problem,
            counts=dict(world.checker.counts),
            faults=self._nemesis.in_effect,
            events=world.scheduler.steps,
            virtual_s=world.scheduler.now_us / 1e6,
            trace=world.trace.lines,
        )

    def _inject_faults(self) -> None:
        world, counts = self._world, self._world.checker.counts
        for index in range(PARTITIONS):
            consumer = world.new_consumer(index)
            consumer.read_committed, consumer.on_records = True, self._checker.consumed
            world.loop.spawn(consumer.run())
        world.loop.spawn(world.new_consumer(0).run())
        producer = world.new_producer(0, 0)
        producer.think_s = 0.5
        world.loop.spawn(producer.run())
        for name in VERSIONS:
            world.loop.spawn(self._supervise(name))
        self._nemesis.start()
        world.run_until(
            lambda: len(self._nemesis.in_effect) >= MIN_FAULTS and counts["commits"] >= MIN_COMMITS, MAX_FAULTS_S
        )

    def _running(self) -> list[Application]:
        return [application for application in self._applications if not application.task.done()]

    def _start(self, name: str) -> None:
        self._applications.append(Application(self._cluster, self._checker, name, VERSIONS[name], self._timeout_ms))

    async def _supervise(self, name: str) -> None:
        """Restarts an application that has stopped, and watches the offset of its group."""
        while True:
            if name not in self._stopped and not any(application.name == name for application in self._running()):
                self._start(name)
            await check_offset(self._cluster, self._checker, name)
            await asyncio.sleep(self._random.random() * 0.3)

    def _recover(self) -> None:
        world, cluster = self._world, self._cluster
        world.trace.add("phase", "recovery")
        self._nemesis.heal()
        world.start_brokers()
        self._stopped.update(VERSIONS)
        for application in self._running():
            application.task.cancel()
        for producer in world.producers:
            producer.idle = True
        world.run_for(2.0)  # The late requests have arrived by now.
        world.start_brokers()
        has_ended = world.run_until(lambda: not cluster.unfinished_transactions())
        assert has_ended, f"These transactions did not end: {cluster.unfinished_transactions()}"
        self._checker.check_markers()
        for name in VERSIONS:
            is_stable = any(world.complete(check_offset(cluster, self._checker, name)) for _ in range(100))
            assert is_stable, f"torn transaction: the offset of {name} has no marker"
        for consumer in world.consumers:
            world.loop.call_soon(consumer.rewind)
        world.run_for(0.1)
        world.converge()

    def _cut_all_power(self) -> Injected | None:
        """Cuts the power of all brokers and coordinators, at once or in a file operation. The applications continue."""
        world, files = self._world, self._random.choice(list(self._world.brokers.values())).files
        restarts: list[Callable[[], None]] = []

        def cut() -> None:
            if broker_faults.Faults(world).cut_all_power():
                restarts.extend((world.start_brokers, self._cluster.coordinators.lose_power()))

        def heal() -> None:
            files.crash_after(0, None)
            for restart in restarts:
                restart()

        if self._random.random() < 0.3:
            cut()
        else:
            files.crash_after(self._random.randint(1, 30), cut)
        return Injected("power failure of all machines", heal, lambda: "rebooted" if restarts else "")

    # Faults of the applications

    def _kill_application(self) -> Injected | None:
        if not (running := self._running()):
            return None
        application = self._random.choice(running)
        application.task.cancel()
        self._stopped.add(application.name)
        return Injected(f"killed {application.name}", partial(self._stopped.discard, application.name))

    def _stall_application(self) -> Injected | None:
        if not (running := self._running()):
            return None
        application = self._random.choice(running)
        application.is_stalled = True
        if self._random.random() < 0.5:  # It becomes a zombie.
            self._start(application.name)
        return Injected(f"stalled {application.name}", partial(setattr, application, "is_stalled", False))

    def _start_second_instance(self) -> Injected:
        name = self._random.choice(list(VERSIONS))
        self._start(name)
        return Injected(f"started another instance of {name}")

    def _abort_as_operator(self) -> Injected:
        name, aborted = self._random.choice(list(VERSIONS)), []

        async def abort() -> None:
            caller = Caller(self._cluster, self._world.loop, TRANSACTION_STATE_TOPIC)
            with suppress(RayQueueError):  # The application may have no transaction.
                aborted.append(await caller.call(ABORT_TRANSACTION, coordinator.AbortTransaction(name)))

        self._world.loop.spawn(abort())
        return Injected(f"aborted the transaction of {name}", proof=lambda: "done" if aborted else "")
