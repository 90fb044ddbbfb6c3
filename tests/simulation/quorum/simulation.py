"""A simulated metadata quorum: three to five voters under faults, then left in peace, when it must converge.

safety    faults, operations, changes of the membership; every invariant after every event
service   all faults healed, then a minority is lost, and nobody starts it again: a new proposal is committed, in time
liveness  all faults healed: one active, as many voters as should be, their logs equal, a new proposal committed,
              in bounded time
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from rayqueue.raft import messages as ev
from rayqueue.raft.messages import Membership, Voter, first_entries
from rayqueue.raft.raft import RaftConfig
from rayqueue.testing.simulation.nemesis import Nemesis
from rayqueue.testing.simulation.network import Network
from rayqueue.testing.simulation.scheduler import Scheduler
from rayqueue.testing.simulation.trace import Trace
from tests.simulation.quorum.checker import Checker
from tests.simulation.quorum.clients import Administrator, Client, Requests
from tests.simulation.quorum.faults import Faults, restart
from tests.simulation.quorum.node import Answer, Node
from tests.simulation.quorum.store import QuorumStore
from tests.simulation.result import Result, problem_of

OPERATIONS = 200
FAULTS = 5
SAFETY_US_MAX = 120_000_000
LIVENESS_US_MAX = 20_000_000
# (share of reads, patience). Some must not hang on a leader that is none any more, to see what the next one does.
CLIENTS = ((0.0, 300_000), (0.1, 300_000), (0.4, 1_500_000), (0.4, 500_000), (0.5, 300_000), (1.0, 200_000))

# Small bounds, so that every one of them is reached.
CONFIG = RaftConfig(
    append_entries_max=4,
    append_bytes_max=64,
    inflight_max=2,
    uncommitted_entries_max=3,
    reads_max=3,
    snapshot_after_entries=40,
    kept_entries=6,
    snapshot_chunk_bytes=16,
    deferred_messages_max=32,
)


class Simulation:
    """One run.

    Args:
        kinds: of faults; all by default.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self.seed = seed
        random = self.random = Random(seed)
        scheduler = self.scheduler = Scheduler(random)
        self.trace = Trace(scheduler, trace)
        self.network = Network(scheduler, random)
        self.stores: dict[Voter, QuorumStore] = {}
        self.checker = Checker(self.stores)
        self.nodes: dict[int, Node] = {}
        size = random.choice((3, 3, 3, 4, 5))
        for coordinator_id in range(1, size + 1):
            self.nodes[coordinator_id] = Node(
                coordinator_id,
                scheduler,
                random,
                self.network,
                self.trace,
                self.checker,
                self.stores,
                CONFIG,
                self._answered,
                self._hung_up,
            )
        self.requests = Requests(scheduler, random, self.nodes)
        # The cluster was formatted with all its voters, or with one, and the others join.
        first = random.choice((1, size, size))
        entries = first_entries(Membership(tuple(Voter(b, "a") for b in range(1, first + 1))))
        for coordinator_id, node in self.nodes.items():
            node.format(entries if coordinator_id <= first else [])
        think_us = random.choice((60_000, 150_000, 300_000))
        self.clients = [
            Client(f"client {n}", scheduler, random, self.requests, self.checker, self.trace, think_us, *kind)
            for n, kind in enumerate(CLIENTS)
        ]
        self.admin = Administrator(scheduler, random, self.nodes, self.trace)
        faults = Faults(scheduler, random, self.nodes, self.network, self.checker, self.stores).all()
        drawn = {name: faults[name] for name in kinds or faults}
        self.nemesis = Nemesis(scheduler, random, self.trace, drawn, 800_000, 2_500_000)

    def _answered(self, answer: Answer) -> None:
        self.requests.answered(answer)

    def _hung_up(self, dead: Node) -> None:
        lost = ev.PeerLost(dead.me)
        for node in self.nodes.values():
            if node is not dead:
                self.network.send(dead.coordinator_id, node.coordinator_id, lost)

    def run(self) -> Result:
        """All phases; never raises for what the simulated code does wrong."""
        problem = problem_of(self.trace, self._safety, self._service, self._liveness)
        unknown = sum(client.unknown for client in self.clients)
        counts = {
            "nodes": len(self.nodes),
            "operations known": self._operations() - unknown,
            "unknown": unknown,
            "entries": len(self.checker.committed),
            "epochs": max(node.machine.epoch for node in self.nodes.values()),
        }
        return Result(
            simulation="quorum",
            seed=self.seed,
            problem=problem,
            counts=counts,
            faults=self.nemesis.in_effect,
            events=self.scheduler.steps,
            virtual_s=self.scheduler.now_us / 1e6,
            trace=self.trace.lines,
            seen=self.checker.seen,
        )

    def _safety(self) -> None:
        for node in self.nodes.values():
            node.start()
        for client in self.clients:
            client.start()
        self.nemesis.start()
        enough = self.scheduler.run(SAFETY_US_MAX, self._enough)
        assert enough, f"{self._operations()} operations and {len(self.nemesis.in_effect)} faults in all that time"

    def _operations(self) -> int:
        return sum(client.done + client.unknown for client in self.clients)

    def _enough(self) -> bool:
        return len(self.nemesis.in_effect) >= FAULTS and self._operations() >= OPERATIONS

    def _service(self) -> None:
        self.trace.add("peace", "all faults are healed")
        self.nemesis.heal()
        self.admin.restless = False
        for node in self.nodes.values():
            restart(node)
        self.scheduler.run(self.scheduler.now_us + self.random.choice((0, 400_000, 2_000_000)))
        lost = self._minority()
        self.trace.add("loss", ", ".join(str(node.me) for node in lost))
        for node in lost:
            node.kill(power_loss=self.random.random() < 0.5)
        heard: list[Answer] = []
        self._probe(heard)
        done = self.scheduler.run(self.scheduler.now_us + LIVENESS_US_MAX, lambda: bool(heard))
        assert done, f"nothing is committed without {[str(node.me) for node in lost]}"

    def _minority(self) -> list[Node]:
        """Nodes without which every membership that may be in force has a majority; as many as can be."""
        nodes = [node for node in self.nodes.values() if node.process.alive]
        memberships = [self.checker.membership(), *(node.machine.log.membership for node in nodes)]
        left, lost = {node.me for node in nodes}, []
        for node in self.random.sample(nodes, len(nodes)):
            rest = left - {node.me}
            if all(len(rest.intersection(one.voters)) >= one.majority for one in memberships if one.voters):
                left = rest
                lost.append(node)
        return lost

    def _liveness(self) -> None:
        for node in self.nodes.values():
            restart(node)
        until = self.scheduler.now_us + LIVENESS_US_MAX
        for client in self.clients:
            client.over = True
        settled = self.scheduler.run(until, self.admin.settled)
        assert settled, "no active coordinator with all voters"
        heard: list[Answer] = []
        self._probe(heard)
        done = self.scheduler.run(until, lambda: bool(heard) and self._equal())
        assert done, f"proposal {'committed' if heard else 'lost'}, logs {'' if self._equal() else 'not '}equal"

    def _probe(self, heard: list[Answer]) -> None:
        """Proposes until it is committed."""
        floor = self.checker.floor

        def then(answer: Answer | None) -> None:
            if isinstance(answer, ev.Committed):
                self.checker.write_done(answer.index, b"the last one", floor)
                heard.append(answer)
            else:
                self.scheduler.after(100_000, lambda: self._probe(heard))

        self.requests.ask(self.requests.target(), lambda token: ev.Propose(token, b"the last one"), then)

    def _equal(self) -> bool:
        last = len(self.checker.committed)
        membership = self.checker.membership()
        members = [node for node in self.nodes.values() if node.me in membership.voters]
        return all(node.applied == last == node.machine.log.end for node in members)
