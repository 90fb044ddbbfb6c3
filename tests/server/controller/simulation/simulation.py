"""Simulates three or five whole coordinators on the nodes and under the faults of the Raft simulation.

One coordinator creates the cluster, and the others become voters by registering. Clients then send changes and reads
under faults. After the faults are healed, every request must complete, every coordinator must be a voter, and all
images must be equal.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import count
from random import Random
from typing import Any

from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.controller import (
    AllocateProducerIds,
    CreateTopicsRequest,
    MetadataRequest,
    MetadataResponse,
    NamedError,
    ProducerIdBlock,
    RegisterBroker,
    RegisterCoordinator,
    RegisterReplicaActor,
    TopicSpec,
    TopicsResponse,
)
from rayqueue.errors import RayQueueError
from rayqueue.server.controller import node as coordinator
from rayqueue.server.controller.controller import Applied, Call, FormatCluster, Publish, SessionOpened, Tick
from rayqueue.server.controller.node import CoordinatorNode, Respond
from rayqueue.server.controller.topics import ControllerContext, TopicCreator
from rayqueue.server.raft.messages import Membership, PeerLost, first_entries
from rayqueue.server.raft.raft import RaftConfig, RaftNode
from tests.server.controller.unit.harness import FakeSchemas, stored_settings
from tests.server.raft.simulation.faults import Faults, restart
from tests.server.raft.simulation.node import Checker, DiskState, Node
from tests.simulation.framework import Mutants, Nemesis, Network, Process, Result, Scheduler, Trace, between, problem_of

BROKER, ACTOR = "the broker", "the replica actor"


class Coordinator(Node):
    """A `CoordinatorNode` with one broker, whose replica actor applies every record immediately.

    Args:
        committed: The committed records, which all nodes share.
        started: Called for each new process.
    """

    def __init__(self, *node_arguments: Any, committed: list[bytes], started: Callable[[Coordinator], None]) -> None:
        super().__init__(*node_arguments)
        self._committed, self._started = committed, started

    def start(self) -> None:
        self.applied = 0
        self.raft = RaftNode(self.me, self.store.recovered(), self._config, self._random, self.clock.now_ms())
        context = ControllerContext(stored_settings(), FakeSchemas(), lambda: self._random.randbytes(16))
        self.core = CoordinatorNode(self.raft, context, ("host", self.coordinator_id), dict)
        self.process = Process(self._scheduler, self.clock, self.core, self._step, Tick(), self._perform)
        self.process.post(Tick())
        self._started(self)

    @property
    def is_isolated(self) -> bool:
        """Whether this node cannot reach at least two others."""
        return sum(source == self.coordinator_id for source, _ in self._network._cuts) >= 2

    def _step(self, event: Any, now_ms: int) -> Sequence[Any]:
        effects = self.core.step(event, now_ms, self.clock.wall_ms())
        self.core.validate()
        return effects

    def _notify(self, effect: Any) -> None:
        if self._trace.on:
            self._trace.add(self.me, repr(effect)[:160])
        match effect:
            case coordinator.Respond():
                self.respond(effect)
            case coordinator.RecordsCommitted(records=records):
                first, self.applied = self.applied, self.applied + len(records)
                if first == len(self._committed):
                    self._committed += records
                assert self._committed[first : self.applied] == records, f"{self.me} replays other records at {first}"
            case coordinator.SnapshotLoaded(end=end):
                self.applied = end
            case coordinator.Activated(epoch=epoch, end=end):
                self._checker.active(self.raft, epoch)
                for event in (SessionOpened(BROKER), SessionOpened(ACTOR), Applied(ACTOR, end)):
                    self.process.post(coordinator.SessionEvent(epoch, event))
            case Publish(end=end):
                assert end <= self.applied, f"{self.me} publishes uncommitted records"
                self.process.post(coordinator.SessionEvent(self.raft.epoch, Applied(ACTOR, end)))


RETRY_US = 150_000
THINK_US = 400_000


class Clients:
    """Clients that retry each request until it succeeds, and check the responses.

    Attributes:
        topics: The topics whose creation was acknowledged.
        done: The number of completed operations.
        busy: The number of clients that have not stopped.
        stopped: Set this to stop the clients after their current operation.
    """

    def __init__(
        self, scheduler: Scheduler, random: Random, nodes: Mapping[int, Coordinator], committed: list[bytes]
    ) -> None:
        self._scheduler, self._random, self._nodes, self._committed = scheduler, random, nodes, committed
        self._numbers = count(1)
        self._open: dict[int, Callable[[Any], None]] = {}
        self._blocks: set[int] = set()
        self.topics: set[str] = set()
        self.done = self.busy = 0
        self.stopped = False
        # A change that cannot be committed blocks all later reads, which would hide stale ones.
        self._avoid_isolated = random.random() < 0.5

    def send(self, request: Any, then: Callable[[Any], None], wanted: Callable[[], bool] = lambda: True) -> None:
        """Sends a request repeatedly until it gets a response or `wanted` returns false."""
        responses = []

        def on_response(response: Any) -> None:
            if isinstance(response, RayQueueError):
                assert response.retriable or not wanted(), f"{request} was rejected: {response}"
            elif not responses:
                responses.append(response)
                then(response)

        def attempt() -> None:
            if not responses and wanted():
                call = next(self._numbers)
                self._open[call] = on_response
                self._target(request).process.post(Call(call, request))
                self._scheduler.after(RETRY_US, attempt)

        self._scheduler.after(1, attempt)

    def _target(self, request: Any) -> Coordinator:
        nodes = list(self._nodes.values())
        active = [node for node in nodes if node.active]
        if self._avoid_isolated and not isinstance(request, MetadataRequest):
            active = [node for node in active if not node.is_isolated]
        return self._random.choice(active or [node for node in nodes if not node.active] or nodes)

    def on_response(self, response: Respond) -> None:
        assert response.call in self._open, f"call {response.call} got two responses"
        assert getattr(response.response, "index", 0) <= len(self._committed)
        self._open.pop(response.call)(response.response)

    def start(self, clients: int) -> None:
        self.busy = clients
        for _ in range(clients):
            self._begin()

    def _begin(self) -> None:
        if self.stopped:
            self.busy -= 1
        else:
            self._random.choices((self._create, self._allocate, self._read), (1, 4, 8))[0]()

    def _next(self) -> None:
        self.done += 1
        self._scheduler.after(self._random.randrange(THINK_US), self._begin)

    def _create(self) -> None:
        name = f"topic-{next(self._numbers)}"

        def then(response: TopicsResponse) -> None:
            assert response.results == [NamedError(name)], f"a retried creation failed: {response.results}"
            self.topics.add(name)
            self._next()

        self.send(CreateTopicsRequest([TopicSpec(name, 1, 1, {}, b"", "", self._random.randbytes(16))]), then)

    def _allocate(self) -> None:
        def then(block: ProducerIdBlock) -> None:
            assert block.first not in self._blocks, f"producer id {block.first} was allocated twice"
            self._blocks.add(block.first)
            self._next()

        self.send(AllocateProducerIds(0), then)

    def _read(self) -> None:
        floor = len(self._committed)

        def then(response: MetadataResponse) -> None:
            assert response.index >= floor, f"a read saw {response.index} of {floor} committed records: stale"
            self._next()

        self.send(MetadataRequest([]), then)


CLIENTS = 6
OPERATIONS = 200
FAULTS = 8
PHASE_US_MAX = 120_000_000
LATE_US = 5_000_000
CONFIG = RaftConfig(uncommitted_entries_max=8, reads_max=4, snapshot_after_entries=30, kept_entries=6)
BOOTSTRAP_REQUESTS = (
    FormatCluster("cluster"),
    RegisterBroker(0, "directory", BROKER, "host", 1, "node", 1),
    RegisterReplicaActor(0, 0, ACTOR, "host", 2, 1),
)


class Simulation:
    """One schedule. `kinds` selects the faults, and is all of them by default."""

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self.seed = seed
        random = self.random = Random(seed)
        scheduler = self.scheduler = Scheduler(random)
        self.trace = Trace(scheduler, trace)
        self.network = Network(scheduler, random)
        stores: dict[Voter, DiskState] = {}
        self.checker = Checker(stores)
        self.committed: list[bytes] = []
        self.nodes: dict[int, Coordinator] = {}
        self.clients = Clients(scheduler, random, self.nodes, self.committed)
        self._processes = count(1)
        world = scheduler, random, self.network, self.trace, self.checker, stores, CONFIG
        for number in range(1, random.choice((3, 3, 5)) + 1):
            node = self.nodes[number] = Coordinator(
                number,
                *world,
                self.clients.on_response,
                self._disconnect,
                committed=self.committed,
                started=self._register,
            )
            node.format(first_entries(Membership((Voter(1, "a"),))) if number == 1 else [])
        faults = Faults(scheduler, random, self.nodes, self.network, self.checker, stores).all()
        lose_disk = faults["lost disk"]
        faults["lost disk"] = lambda: None if self._has_few_voters() else lose_disk()
        drawn = {name: faults[name] for name in kinds or faults}
        self.nemesis = Nemesis(scheduler, random, self.trace, drawn, 1_500_000, 2_500_000)

    def _has_few_voters(self) -> bool:
        """Returns whether the quorum is still growing. Two voters cannot survive the loss of a disk."""
        return any(len(node.raft.log.membership.voters) < 3 for node in self.nodes.values())

    def _disconnect(self, dead: Coordinator) -> None:
        for number in self.nodes:
            if number != dead.coordinator_id:
                self.network.send(dead.coordinator_id, number, PeerLost(dead.me))

    def _register(self, node: Coordinator) -> None:
        number, process, incarnation = node.coordinator_id, node.process, f"process {next(self._processes)}"
        request = RegisterCoordinator(number, node.me.directory_id, incarnation, "host", number, f"node {number}")
        self.clients.send(request, lambda _: None, lambda: process.alive)

    def run(self) -> Result:
        problem = problem_of(self.trace, self._bootstrap, self._safety, self._liveness)
        epochs = max(node.raft.epoch for node in self.nodes.values())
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

    def _bootstrap(self) -> None:
        if self.random.random() < 0.25:  # One coordinator registers and is then unreachable for a while.
            self.scheduler.after(LATE_US, self.network.cut(between([3], self.nodes.keys() - {3})))
        for node in self.nodes.values():
            node.start()
        responses: list[Any] = []
        for request in BOOTSTRAP_REQUESTS:
            responses.clear()
            self.clients.send(request, responses.append)
            self._until(lambda: bool(responses), f"{request} did not complete")

    def _safety(self) -> None:
        self.clients.start(CLIENTS)
        self.nemesis.start()
        self._until(
            lambda: len(self.nemesis.in_effect) >= FAULTS and self.clients.done >= OPERATIONS,
            "the clients made no progress",
        )

    def _liveness(self) -> None:
        self.nemesis.heal()
        self.clients.stopped = True
        nodes = self.nodes.values()
        for node in nodes:
            restart(node)
        all_voters = {node.me for node in nodes}
        self._until(lambda: not self.clients.busy, "a request did not complete")
        self._until(
            lambda: all({*node.raft.log.membership.voters} == all_voters for node in nodes),
            "not all coordinators are voters",
        )
        self._until(
            lambda: all(node.applied == len(self.committed) for node in nodes), "a coordinator did not catch up"
        )
        assert len({node.core.image.dump() for node in nodes}) == 1
        assert set(self.nodes[1].core.image.state.topics) == self.clients.topics


# Bugs that this simulation must catch.
MUTANTS: Mutants = {
    "read without a majority": (CoordinatorNode, "_respond_after_read", CoordinatorNode._respond),
    "no backpressure": (CoordinatorNode, "_is_backlogged", lambda _: False),
    "removed voter is never readmitted": (coordinator, "READMIT_AFTER_MS", 1 << 60),
    "creation is not idempotent": (TopicCreator, "add", TopicCreator.create),
}
