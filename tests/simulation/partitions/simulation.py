"""Simulated replicated partitions: three brokers, two partitions under faults, then left in peace, when they must
converge.

safety    faults, producers, consumers; every invariant after every event
service   all faults healed, then one broker is lost, and nobody starts it again: the others lead all, in time
liveness  that one too is back: every replica in sync and equal, everything committed, every batch answered, in time
"""

from __future__ import annotations

from collections.abc import Sequence

from rayqueue.testing.simulation.nemesis import Nemesis
from tests.simulation.partitions.faults import Faults
from tests.simulation.partitions.faults_loss import LossFaults
from tests.simulation.partitions.world import World
from tests.simulation.result import Result, problem_of

OPERATIONS = 200
FAULTS = 5
KINDS = 7
BUSY_US = 200_000  # clients work for so long at both ends of a peace
SAFETY_US_MAX = 200_000_000
SERVICE_US_MAX = LIVENESS_US_MAX = 30_000_000


class Simulation:
    """One run.

    Args:
        kinds: of faults; by default some are drawn: a few kinds meet more often than all of them would.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self.seed = seed
        self.world = world = World(seed, trace)
        usual = Faults(world).all()
        drawn = kinds or world.random.sample(sorted(usual), KINDS)
        faults = {**usual, **LossFaults(world).all()}
        self.nemesis = Nemesis(
            world.scheduler, world.random, world.trace, {name: faults[name] for name in drawn}, 250_000, 1_500_000
        )

    def run(self) -> Result:
        """All phases; never raises for what the simulated code does wrong."""
        world = self.world
        problem = problem_of(world.trace, self._safety, self._service, self._liveness)
        unknown = sum(client.unknown for client in world.clients)
        counts = {
            "operations known": self._operations() - unknown,
            "unknown": unknown,
            "acks": world.checker.acked,
            "leader epochs": sum(state.leader_epoch for state in world.coordinator.partitions),
            "truncations": world.checker.truncations,
        }
        return Result(
            simulation="partitions",
            seed=self.seed,
            problem=problem,
            counts=counts,
            faults=self.nemesis.in_effect,
            events=world.scheduler.steps,
            virtual_s=world.scheduler.now_us / 1e6,
            trace=world.trace.lines,
        )

    def _safety(self) -> None:
        world = self.world
        for broker in world.brokers.values():
            broker.start(world.config)
        for client in world.clients:
            client.start()
        self.nemesis.start()
        enough = world.scheduler.run(SAFETY_US_MAX, self._enough)
        assert enough, f"{self._operations()} operations and {len(self.nemesis.in_effect)} faults in all that time"

    def _operations(self) -> int:
        return sum(client.done + client.unknown for client in self.world.clients)

    def _enough(self) -> bool:
        return len(self.nemesis.in_effect) >= FAULTS and self._operations() >= OPERATIONS

    def _service(self) -> None:
        world, random = self.world, self.world.random
        world.trace.add("peace", "all faults are healed")
        self.nemesis.heal()
        self._start_all()
        self._peace(random.choice((0, 100_000, 3_000_000)))
        lost = random.choice([broker for broker in world.brokers.values() if broker.alive])
        world.trace.add("loss", lost.incarnation)
        lost.kill()
        if random.random() < 0.5:  # its node had the active coordinator, or the next one to go has
            world.coordinator.crash_at(random.randint(1, 3))
        done = world.scheduler.run(world.scheduler.now_us + SERVICE_US_MAX, lambda: not world.checker.served())
        assert done, f"{lost.incarnation} is lost, and not replaced: {world.checker.served()}"

    def _peace(self, duration_us: int) -> None:
        """In the middle of a long peace the clients rest: an idle cluster is a case of its own, and thousands of
        operations without a fault would take longer than the rest of the run."""
        scheduler, clients = self.world.scheduler, self.world.clients
        end_us = scheduler.now_us + duration_us
        if duration_us > 2 * BUSY_US:
            scheduler.run(scheduler.now_us + BUSY_US)
            for client in clients:
                client.rests = True
            scheduler.run(end_us - BUSY_US)
            for client in clients:
                client.go_on()
        scheduler.run(end_us)

    def _start_all(self) -> None:
        for broker in self.world.brokers.values():
            if not broker.alive:
                broker.start(self.world.config)

    def _liveness(self) -> None:
        world = self.world
        self._start_all()
        for producer in world.producers:
            producer.over = True
        done = world.scheduler.run(world.scheduler.now_us + LIVENESS_US_MAX, self._converged)
        assert done, f"not converged: {self._lacking()}"

    def _converged(self) -> bool:
        return not self._lacking()

    def _lacking(self) -> str:
        world = self.world
        for producer in world.producers:
            if producer.waiting:
                return f"{producer.name} waits"
        for consumer in world.consumers:
            if consumer.offset < world.checker.committed[consumer.partition].end:
                return f"{consumer.name} has read to {consumer.offset}"
        return world.checker.converged()
