"""Runs three to five Raft nodes through three phases.

1. Safety: clients and membership changes run under faults, and the invariants are checked after every event.
2. Availability: the faults are healed and a minority is killed. A new proposal must still be committed.
3. Liveness: all nodes run. The membership must settle and the logs must converge in bounded time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from random import Random

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.controller.node import VoterCandidate, next_membership_change
from rayqueue.server.controller.planner import voters_wanted
from rayqueue.server.raft import messages
from rayqueue.server.raft.messages import Membership, first_entries
from rayqueue.server.raft.raft import RaftConfig
from tests.server.raft.simulation.faults import Faults, restart
from tests.server.raft.simulation.node import Checker, DiskState, Node, Response
from tests.simulation.framework import Nemesis, Network, Result, Scheduler, Trace, problem_of

TIMEOUT_US = 1_500_000
RETRY_US = 60_000
VOTERS_MAX = 5


class Requests:
    """Delivers requests and responses with a delay and a timeout."""

    def __init__(self, scheduler: Scheduler, random: Random, nodes: dict[int, Node]) -> None:
        self._scheduler, self._random, self._nodes = scheduler, random, nodes
        self._tokens = count(1)
        self._waiting: dict[int, Callable[[Response | None], None]] = {}

    def send(
        self,
        node: Node,
        make: Callable[[int], messages.Event],
        then: Callable[[Response | None], None],
        timeout_us: int = TIMEOUT_US,
    ) -> None:
        """Sends `make(token)`. `then` is called once, with the response or with `None` after a timeout."""
        token = next(self._tokens)
        self._waiting[token] = then
        self._scheduler.after(self._delay_us(), lambda: node.process.post(make(token)))
        self._scheduler.after(timeout_us, partial(self._finish, token, None))

    def on_response(self, response: Response) -> None:
        if response.token in self._waiting:
            self._scheduler.after(self._delay_us(), partial(self._finish, response.token, response))

    def _finish(self, token: int, response: Response | None) -> None:
        then = self._waiting.pop(token, None)
        if then is not None:
            then(response)

    def _delay_us(self) -> int:
        return 50 + int(self._random.random() * 450)

    def target(self) -> Node:
        """Returns a node that believes it is active, or any node if there is none."""
        actives = [node for node in self._nodes.values() if node.active]
        return self._random.choice(actives or list(self._nodes.values()))


class Client:
    """Runs one unique proposal or one read at a time. `done` and `unknown` count the outcomes."""

    def __init__(
        self,
        name: str,
        scheduler: Scheduler,
        random: Random,
        requests: Requests,
        checker: Checker,
        trace: Trace,
        think_us: int,
        read_share: float,
        timeout_us: int,
    ) -> None:
        self._name, self._scheduler, self._random = name, scheduler, random
        self._requests, self._checker, self._trace = requests, checker, trace
        self._think_us, self._read_share, self._timeout_us = think_us, read_share, timeout_us
        self._count = 0
        self.stopped = False
        self.done = self.unknown = 0

    def start(self) -> None:
        self._scheduler.after(int(self._random.random() * self._think_us), self._operate)

    def _operate(self) -> None:
        if self.stopped:
            return
        self._count += 1
        floor = self._checker.floor
        if self._random.random() < self._read_share:
            self._read(floor)
        else:
            self._write(f"{self._name}/{self._count}".encode(), floor)

    def _read(self, floor: int) -> None:
        def then(response: Response | None) -> None:
            match response:
                case messages.ReadReady(index=index):
                    self._checker.read_done(index, floor)
                    self._end(f"read {index}")
                case messages.Dropped(reason=reason):
                    self._retry(partial(self._read, floor), reason)
                case _:
                    self._end("read: no response", known=False)

        self._requests.send(self._requests.target(), messages.Read, then, self._timeout_us)

    def _write(self, payload: bytes, floor: int) -> None:
        def then(response: Response | None) -> None:
            match response:
                case messages.Committed(index=index):
                    self._checker.write_done(index, payload, floor)
                    self._end(f"wrote {payload.decode()} at {index}")
                case messages.Dropped(unknown=False, reason=reason):
                    self._retry(partial(self._write, payload, floor), reason)
                case _:
                    self._end(f"proposed {payload.decode()}: unknown", known=False)

        self._requests.send(
            self._requests.target(), lambda token: messages.Propose(token, payload), then, self._timeout_us
        )

    def _retry(self, operation: Callable[[], None], reason: str) -> None:
        if self._trace.on:
            self._trace.add(self._name, f"rejected: {reason}")
        if not self.stopped:
            self._scheduler.after(RETRY_US, operation)

    def _end(self, text: str, known: bool = True) -> None:
        if self._trace.on:
            self._trace.add(self._name, text)
        if known:
            self.done += 1
        else:
            self.unknown += 1
        self.start()


class Administrator:
    """Repairs the membership as the coordinator does. While `churn`, it also removes healthy voters."""

    PERIOD_US = 150_000

    def __init__(self, scheduler: Scheduler, random: Random, nodes: dict[int, Node], trace: Trace) -> None:
        self._scheduler, self._random, self._nodes = scheduler, random, nodes
        self._trace = trace
        self.churn = True
        self.changes = 0
        scheduler.after(self.PERIOD_US, self._poll)

    def _poll(self) -> None:
        """Proposes a change without a delay, so that the faults can account for every possible membership."""
        self._scheduler.after(self.PERIOD_US, self._poll)
        actives = [node for node in self._nodes.values() if node.active and node.up]
        if not actives:
            return
        node = self._random.choice(actives)
        change = self._wanted(node)
        if change is not None:
            self.changes += 1
            action, voter = change
            self._trace.add("admin", f"asks {node.me} to {action.value}: {voter}")
            node.process.post(messages.ChangeMembership(0, action, voter))

    def _wanted(self, node: Node) -> tuple[messages.MembershipAction, Voter] | None:
        status = node.raft.status()
        present = {n.me for n in self._nodes.values()}
        members = (*status.membership.voters, *status.membership.learners)
        healthy = all(voter in present for voter in status.membership.voters)
        if self.churn and healthy and len(members) > 2 and self._random.random() < 0.09:
            return messages.MembershipAction.REMOVE, self._random.choice((node.me, *status.membership.voters))
        return next_membership_change(status, self._candidates(), VOTERS_MAX)

    def _candidates(self) -> list[VoterCandidate]:
        return [VoterCandidate(node.me, node.up) for node in self._nodes.values()]

    def settled(self) -> bool:
        """Returns whether a leader has the desired voters and no change is left."""
        wanted = voters_wanted(len(self._nodes), VOTERS_MAX)
        return any(
            len(n.raft.log.membership.voters) == wanted
            and next_membership_change(n.raft.status(), self._candidates(), VOTERS_MAX) is None
            for n in self._nodes.values()
            if n.active and n.up
        )


OPERATIONS = 200
FAULTS = 5
SAFETY_US_MAX = 120_000_000
LIVENESS_US_MAX = 20_000_000


# The share of reads and the timeout of each client. Short timeouts move clients from a deposed leader to the next one.
CLIENTS = ((0.0, 300_000), (0.1, 300_000), (0.4, 1_500_000), (0.4, 500_000), (0.5, 300_000), (1.0, 200_000))


# The limits are small, so that all of them are reached.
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
    """One schedule. `kinds` selects the faults, and is all of them by default."""

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self.seed = seed
        random = self.random = Random(seed)
        scheduler = self.scheduler = Scheduler(random)
        self.trace = Trace(scheduler, trace)
        self.network = Network(scheduler, random)
        self.stores: dict[Voter, DiskState] = {}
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
                self._on_response,
                self._disconnect,
            )
        self.requests = Requests(scheduler, random, self.nodes)
        # The cluster starts with all its voters, or with one voter that the others join.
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

    def _on_response(self, response: Response) -> None:
        self.requests.on_response(response)

    def _disconnect(self, dead: Node) -> None:
        lost = messages.PeerLost(dead.me)
        for node in self.nodes.values():
            if node is not dead:
                self.network.send(dead.coordinator_id, node.coordinator_id, lost)

    def run(self) -> Result:
        """Runs all phases. A violation is returned in the result."""
        problem = problem_of(self.trace, self._safety, self._availability, self._liveness)
        unknown = sum(client.unknown for client in self.clients)
        counts = {
            "nodes": len(self.nodes),
            "operations known": self._operations() - unknown,
            "unknown": unknown,
            "entries": len(self.checker.committed),
            "epochs": max(node.raft.epoch for node in self.nodes.values()),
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
        assert enough, f"{self._operations()} operations and {len(self.nemesis.in_effect)} faults before the time limit"

    def _operations(self) -> int:
        return sum(client.done + client.unknown for client in self.clients)

    def _enough(self) -> bool:
        return len(self.nemesis.in_effect) >= FAULTS and self._operations() >= OPERATIONS

    def _availability(self) -> None:
        self.trace.add("heal", "all faults are healed")
        self.nemesis.heal()
        self.admin.churn = False
        for node in self.nodes.values():
            restart(node)
        self.scheduler.run(self.scheduler.now_us + self.random.choice((0, 400_000, 2_000_000)))
        lost = self._minority()
        self.trace.add("loss", ", ".join(str(node.me) for node in lost))
        for node in lost:
            node.kill(power_loss=self.random.random() < 0.5)
        committed: list[Response] = []
        self._probe(committed)
        done = self.scheduler.run(self.scheduler.now_us + LIVENESS_US_MAX, lambda: bool(committed))
        assert done, f"nothing is committed without {[str(node.me) for node in lost]}"

    def _minority(self) -> list[Node]:
        """Returns a maximal set of nodes without which every possible membership has a majority."""
        nodes = [node for node in self.nodes.values() if node.process.alive]
        memberships = [self.checker.membership(), *(node.raft.log.membership for node in nodes)]
        left, lost = {node.me for node in nodes}, []
        for node in self.random.sample(nodes, len(nodes)):
            rest = left - {node.me}
            if all(
                len(rest.intersection(membership.voters)) >= membership.majority
                for membership in memberships
                if membership.voters
            ):
                left = rest
                lost.append(node)
        return lost

    def _liveness(self) -> None:
        for node in self.nodes.values():
            restart(node)
        until = self.scheduler.now_us + LIVENESS_US_MAX
        for client in self.clients:
            client.stopped = True
        settled = self.scheduler.run(until, self.admin.settled)
        assert settled
        committed: list[Response] = []
        self._probe(committed)
        done = self.scheduler.run(until, lambda: bool(committed) and self._logs_converged())
        assert done, (
            f"proposal {'committed' if committed else 'lost'}, logs {'' if self._logs_converged() else 'not '}equal"
        )

    def _probe(self, committed: list[Response]) -> None:
        """Retries a proposal until it is committed."""
        floor = self.checker.floor

        def then(response: Response | None) -> None:
            if isinstance(response, messages.Committed):
                self.checker.write_done(response.index, b"probe", floor)
                committed.append(response)
            else:
                self.scheduler.after(100_000, lambda: self._probe(committed))

        self.requests.send(self.requests.target(), lambda token: messages.Propose(token, b"probe"), then)

    def _logs_converged(self) -> bool:
        last = len(self.checker.committed)
        membership = self.checker.membership()
        members = [node for node in self.nodes.values() if node.me in membership.voters]
        return all(node.applied == last == node.raft.log.end for node in members)
