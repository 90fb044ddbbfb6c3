"""One random run of the simulation of a source.

Workers read growing input while they, their group, their commits and the other system fail. The faults then heal, and
an operator retries what has failed. The target must end with each row once.

The run uses the real state machines, and also the real `LedgerInput`, `FileSource` and `KafkaSource` around them. Only
their clients, threads and clocks are models. A new event of the input needs a fault and an invariant in its `Origin`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, Protocol
from unittest.mock import patch

from rayqueue.common.protocol.ledger import POLL_KEY
from rayqueue.pipelines.sources import ledger_input, source
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker import state_machine
from tests.pipelines.sources.simulation.checker import Checker
from tests.pipelines.sources.simulation.cluster import Cluster
from tests.pipelines.sources.simulation.worker import Worker
from tests.pipelines.sources.simulation.world import World
from tests.simulation.framework import Injected, Nemesis, Result, problem_of

FAULTS_S = 4.0
MAX_RECOVERY_S = 60.0


class Origin(Protocol):
    """The model of the system that a source reads. `name` is the name of its simulation."""

    name: str

    def patches(self) -> list[Any]:
        """Returns the patches that connect the real source to the model."""

    def open_source(self) -> source.Source:
        """Returns the real source for a new worker."""

    def produce(self) -> None:
        """Adds input."""

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        """Returns the faults that only this system has."""

    def retry_failures(self) -> None:
        """Retries the failed files, or resends the dead letters."""

    def check(self) -> None:
        """Checks that the committed entries and figures describe exactly the committed rows."""

    def expect_catch_up(self, shard: int) -> Callable[[], None]:
        """Returns a check that the input which a shard has now has been committed."""

    def unfinished(self) -> list[object]:
        """Returns the input that the target must still receive."""


def random_spec(random: Random) -> StageSpec:
    return StageSpec(
        fn=None,
        source="source.ledger",
        targets=("target",),
        group_id="source",
        dead_letter_topic="letters" if random.random() < 0.8 else None,
        max_workers=random.randint(1, 3),
        commit_interval=random.choice((0.0, 0.1, 0.3)),
        # The source must override these settings.
        consumer_settings={"isolation_level": "read_uncommitted", "enable_auto_commit": True},
        open_source=print,
        source_options={"origin": "origin"},
    )


class Simulation:
    """One run.

    Args:
        create_origin: `Files` or `Kafka`.
        seed: Determines everything that happens.
        trace: Whether to keep a trace. It does not change the run.
        kinds: The kinds of faults. By default, the seed selects some.
    """

    def __init__(
        self, create_origin: Callable[..., Origin], seed: int, trace: bool = False, kinds: Sequence[str] = ()
    ) -> None:
        self._seed = seed
        random = Random(seed)
        world = self._world = World(random, random_spec(random), trace)
        self._checker = Checker()
        self._cluster = Cluster(world, self._checker)
        self._origin = create_origin(world, self._cluster, self._checker)
        self._checker.invariants.append(self._origin.check)
        self._workers: list[Worker] = []
        self._numbers = itertools.count(1)
        faults = self._faults()
        chosen = list(kinds) or random.sample(list(faults), random.randint(3, 10))
        world.trace.add("settings", f"{world.spec}, {world.shards} shards, faults {chosen}")
        chosen_faults = {kind: faults[kind] for kind in chosen}
        self._nemesis = Nemesis(world.scheduler, random, world.trace, chosen_faults, 300_000, 1_000_000)

    def run(self) -> Result:
        """Runs all phases. A failure of the simulated code is reported in the result."""
        world = self._world
        checker = self._checker
        with ExitStack() as stack:
            for change in [*self._patches(), *self._origin.patches()]:
                stack.enter_context(change)
            problem = problem_of(world.trace, self._inject_faults, self._recover)
        return Result(
            simulation=self._origin.name,
            seed=self._seed,
            problem=problem,
            counts={"commits": checker.commits, "rows": checker.row_count, "letters": len(checker.letters)},
            faults=self._nemesis.in_effect,
            events=world.scheduler.steps,
            virtual_s=world.now_s,
            trace=world.trace.lines,
        )

    def _patches(self) -> list[Any]:
        random = self._world.random
        return [
            patch.multiple(ledger_input, time=SimpleNamespace(monotonic=lambda: self._world.now_s), random=random),
            patch.object(ledger_input, "connect", lambda _: nullcontext((self._cluster, None))),
            # With low limits, a file or a fetch needs several steps and several transactions.
            patch.object(source, "MAX_STEP_BYTES", random.choice((1, 1, 200))),
            patch.object(state_machine, "MAX_CHECKPOINT_BYTES", random.choice((300, 1 << 20))),
        ]

    def _inject_faults(self) -> None:
        for _ in range(self._world.spec.max_workers):
            self._world.within(0.2, self._start_worker)
        self._produce()
        self._nemesis.start()
        self._world.scheduler.run(int(FAULTS_S * 1e6))

    def _produce(self) -> None:
        if self._world.now_s < FAULTS_S:
            self._origin.produce()
            if self._world.random.random() < 0.4:
                self._request_poll()
            self._world.within(0.5, self._produce)

    def _request_poll(self) -> None:
        """Acts like `Stage.wait(until_caught_up=True)`."""
        for shard in range(self._world.shards):
            offset = self._cluster.write_request(shard, POLL_KEY, b"")
            self._checker.awaited[shard, offset] = self._origin.expect_catch_up(shard)

    def _recover(self) -> None:
        world = self._world
        world.trace.add("phase", "recovery")
        self._nemesis.heal()
        self._request_poll()
        while unfinished := self._unfinished():
            assert world.now_s < MAX_RECOVERY_S, f"stall: {unfinished}"
            self._repair()
            world.scheduler.run(world.scheduler.now_us + 300_000)

    def _unfinished(self) -> list[object]:
        lagging = [progress for progress in self._checker.progress.values() if progress.lag != 0]
        return [*self._origin.unfinished(), *self._checker.awaited, *lagging]

    def _start_worker(self) -> None:
        name = f"worker-{next(self._numbers)}"
        self._workers.append(Worker(name, self._world, self._cluster, self._origin.open_source(), self._replace))

    def _replace(self, worker: Worker) -> None:
        self._workers.remove(worker)
        self._world.within(0.2, self._cluster.remove, worker.consumer)
        self._world.within(0.3, self._start_worker)

    # Faults

    def _faults(self) -> dict[str, Callable[[], Injected | None]]:
        return {
            "rebalance": partial(_once, "rebalance", self._cluster.rebalance),
            "compaction": partial(_once, "compaction", self._cluster.compact),
            "retry": partial(_once, "retry", self._origin.retry_failures),
            "repair": partial(_once, "repair", self._repair),
            "crash": partial(self._with_worker, "killed", Worker.kill),
            "stop": partial(self._with_worker, "stopped", Worker.stop),
            "zombie": partial(self._with_worker, "expired the session of", self._expire_session),
            **self._world.faults("aborted commits", "unknown commits", "slow commits", "failed lookups"),
            **self._world.faults("slow polls", "failed polls", "failed reads", "unfit rows"),
            **self._world.grants.faults(),
            **self._origin.faults(),
        }

    def _repair(self) -> None:
        self._world.unfit.clear()
        self._origin.retry_failures()

    def _with_worker(self, verb: str, inject: Callable[[Worker], None]) -> Injected | None:
        members = [worker for worker in self._workers if worker.consumer in self._cluster.members]
        if not members:
            return None
        worker = self._world.random.choice(members)
        inject(worker)
        return Injected(f"{verb} {worker.name}")

    def _expire_session(self, worker: Worker) -> None:
        self._cluster.remove(worker.consumer)
        self._world.within(self._world.random.choice((0.05, 1.0)), worker.consumer.notice_loss)


def _once(text: str, action: Callable[[], None]) -> Injected:
    action()
    return Injected(text)
