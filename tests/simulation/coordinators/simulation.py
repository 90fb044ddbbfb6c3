"""Three or five simulated coordinators. One founds the cluster, and the others become voters by registering.

safety    faults, commands and reads; every invariant after every event
liveness  all faults healed: every client is answered, all coordinators vote, and their images are the same
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from random import Random
from typing import Any

from rayqueue.coordination.controller import FormatCluster
from rayqueue.protocol.controller import RegisterBroker, RegisterCoordinator, RegisterReplicaActor
from rayqueue.raft.messages import Membership, PeerLost, Voter, first_entries
from rayqueue.raft.raft import RaftConfig
from rayqueue.testing.simulation.nemesis import Nemesis
from rayqueue.testing.simulation.network import Network, between
from rayqueue.testing.simulation.scheduler import Scheduler
from rayqueue.testing.simulation.trace import Trace
from tests.simulation.coordinators.clients import Clients
from tests.simulation.coordinators.node import ACTOR, BROKER, Coordinator
from tests.simulation.quorum.checker import Checker
from tests.simulation.quorum.faults import Faults, restart
from tests.simulation.quorum.store import QuorumStore
from tests.simulation.result import Result, problem_of

CLIENTS = 6
OPERATIONS = 200
FAULTS = 8
PHASE_US_MAX = 120_000_000
LATE_US = 5_000_000  # longer than a learner is waited for
# Small bounds, so that they are reached.
CONFIG = RaftConfig(uncommitted_entries_max=8, reads_max=4, snapshot_after_entries=30, kept_entries=6)
FOUNDING = (
    FormatCluster("cluster"),
    RegisterBroker(0, "directory", BROKER, "host", 1, "node", 1),
    RegisterReplicaActor(0, 0, ACTOR, "host", 2, 1),
)


class Simulation:
    """One run. kinds: of faults; all by default."""

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self.seed = seed
        random = self.random = Random(seed)
        scheduler = self.scheduler = Scheduler(random)
        self.trace = Trace(scheduler, trace)
        self.network = Network(scheduler, random)
        stores: dict[Voter, QuorumStore] = {}
        self.checker = Checker(stores)
        self.committed: list[bytes] = []
        self.nodes: dict[int, Coordinator] = {}
        self.clients = Clients(scheduler, random, self.nodes, self.committed)
        self._processes = count(1)
        world = scheduler, random, self.network, self.trace, self.checker, stores, CONFIG
        for number in range(1, random.choice((3, 3, 5)) + 1):
            node = self.nodes[number] = Coordinator(
                number, *world, self.clients.answered, self._hung_up, committed=self.committed, started=self._register
            )
            node.format(first_entries(Membership((Voter(1, "a"),))) if number == 1 else [])
        faults = Faults(scheduler, random, self.nodes, self.network, self.checker, stores).all()
        lose_disk = faults["lost disk"]
        faults["lost disk"] = lambda: None if self._has_few_voters() else lose_disk()
        drawn = {name: faults[name] for name in kinds or faults}
        self.nemesis = Nemesis(scheduler, random, self.trace, drawn, 1_500_000, 2_500_000)

    def _has_few_voters(self) -> bool:
        """The way to three voters leads over two, which survive no loss: nor that of the learner just promoted."""
        return any(len(node.machine.log.membership.voters) < 3 for node in self.nodes.values())

    def _hung_up(self, dead: Coordinator) -> None:
        for number in self.nodes:
            if number != dead.coordinator_id:
                self.network.send(dead.coordinator_id, number, PeerLost(dead.me))

    def _register(self, node: Coordinator) -> None:
        number, process, incarnation = node.coordinator_id, node.process, f"process {next(self._processes)}"
        request = RegisterCoordinator(number, node.me.directory_id, incarnation, "host", number, f"node {number}")
        self.clients.ask(request, lambda _: None, lambda: process.alive)

    def run(self) -> Result:
        """All phases; never raises for what the simulated code does wrong."""
        problem = problem_of(self.trace, self._found, self._safety, self._liveness)
        epochs = max(node.machine.epoch for node in self.nodes.values())
        return Result(
            simulation="coordinators",
            seed=self.seed,
            problem=problem,
            counts={"operations": self.clients.done, "records": len(self.committed), "epochs": epochs},
            faults=self.nemesis.in_effect,
            events=self.scheduler.steps,
            virtual_s=self.scheduler.now_us / 1e6,
            trace=self.trace.lines,
            seen=self.checker.seen,
        )

    def _until(self, done: Callable[[], bool], problem: str) -> None:
        assert self.scheduler.run(self.scheduler.now_us + PHASE_US_MAX, done), problem

    def _found(self) -> None:
        if self.random.random() < 0.25:  # one registers, and is not reached at first
            self.scheduler.after(LATE_US, self.network.cut(between([3], self.nodes.keys() - {3})))
        for node in self.nodes.values():
            node.start()
        responses: list[Any] = []
        for request in FOUNDING:
            responses.clear()
            self.clients.ask(request, responses.append)
            self._until(lambda: bool(responses), f"{request} is not answered")

    def _safety(self) -> None:
        self.clients.start(CLIENTS)
        self.nemesis.start()
        self._until(lambda: len(self.nemesis.in_effect) >= FAULTS and self.clients.done >= OPERATIONS, "it is stuck")

    def _liveness(self) -> None:
        self.nemesis.heal()
        self.clients.over = True
        nodes = self.nodes.values()
        for node in nodes:
            restart(node)
        everybody = {node.me for node in nodes}
        self._until(lambda: not self.clients.busy, "a client is not answered")
        self._until(lambda: all({*node.machine.log.membership.voters} == everybody for node in nodes), "not all vote")
        self._until(lambda: all(node.applied == len(self.committed) for node in nodes), "a copy stays behind")
        assert len({node.core.image.dump() for node in nodes}) == 1, "the images differ"
        assert set(self.nodes[1].core.image.state.topics) == self.clients.topics, "an acknowledged topic is lost"
