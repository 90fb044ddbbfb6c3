"""Executes the commands of the Raft scenario files. Nothing happens unless a command causes it.

voters 1 2 3                        Starts a cluster with these voters.
blank 4                             Starts a node with an empty directory.
deliver [quietly]                   Delivers messages and completes writes in order, until none are left.
wait MS [quietly]                   Advances all clocks, and delivers after each deadline.
timeout of 1                        Advances the clock of node 1 to its deadline, without delivering.
cut 1 from 2 3 | cut 1 to 2 | heal  Drops messages in both directions, in one direction, or no longer.
stall | free | lose the disk of 2   Holds back writes, completes them, or restarts with a new directory.
disconnect 1                        Closes the other nodes' connections to node 1.
crash 2 | restart 2                 Stops a node and drops its pending writes, or starts it again.
1 proposes x y | 1 reads            Sends requests to node 1. They are numbered consecutively.
1 adds | promotes | removes 4       Requests a membership change.
show                                Prints each node's role, epoch and log. `|` follows the committed entries.

A node's name gets a prime (3') for each directory that it has lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.raft import messages
from rayqueue.server.raft.messages import Entry, Membership, first_entries
from rayqueue.server.raft.raft import RaftConfig, RaftNode
from tests.server.raft.simulation import formatting
from tests.server.raft.simulation.node import DiskState

CONFIG = RaftConfig(snapshot_after_entries=10, kept_entries=2, snapshot_chunk_bytes=16, append_entries_max=8)
_ACTIONS = {
    "adds": messages.MembershipAction.ADD_LEARNER,
    "promotes": messages.MembershipAction.PROMOTE,
    "removes": messages.MembershipAction.REMOVE,
}


class Node:
    """A node with its disk. `raft` is `None` while it is down, and its clock leads by `ahead_ms`."""

    def __init__(self, me: Voter, log: list[Entry]) -> None:
        self.me = me
        self.store = DiskState(log)
        self.raft: RaftNode | None = None
        self.writes: deque[Any] = deque()
        self.stalled = False
        self.state: list[str] = []
        self.ahead_ms = 0


class World:
    def __init__(self) -> None:
        self._nodes: dict[int, Node] = {}
        self._cuts: set[tuple[int, int]] = set()
        self._queue: deque[Callable[[], None]] = deque()
        self._requests = count(1)
        self._now_ms = 0
        self._out: list[str] = []

    def run(self, command: str) -> list[str]:
        """Executes a command and returns its output."""
        self._out = []
        try:
            self._command(command.split())
        except (AssertionError, KeyError, ValueError) as error:
            self._out.append(f"error: {error!r}")
        return self._out

    def _command(self, w: list[str]) -> None:
        match w:
            case ["voters", *ids]:
                log = first_entries(Membership(tuple(Voter(int(i), "") for i in ids)))
                for i in ids:
                    self._new(int(i), "", log)
            case ["blank", i]:
                self._new(int(i), "", [])
            case ["deliver", *how]:
                self._deliver(quiet=how == ["quietly"])
            case ["wait", ms, *how]:
                self._wait(int(ms), how == ["quietly"])
            case ["timeout", "of", i]:
                raft = self._running(int(i))
                ahead = (raft.next_deadline_ms() or 0) - self._clock(int(i))
                self._nodes[int(i)].ahead_ms += max(0, ahead)
                self._step(int(i), messages.Tick())
            case ["cut", i, "from", *others]:
                self._cuts |= {(int(a), int(b)) for o in others for a, b in ((i, o), (o, i))}
            case ["cut", i, "to", *others]:
                self._cuts |= {(int(i), int(o)) for o in others}
            case ["heal"]:
                self._cuts.clear()
            case ["show"]:
                self._show()
            case [*verb, "the", "disk", "of", i]:
                self._disk(" ".join(verb), int(i))
            case ["disconnect", i]:
                for other, node in self._nodes.items():
                    if other != int(i) and node.raft is not None:
                        self._step(other, messages.PeerLost(self._nodes[int(i)].me))
            case ["crash", i]:
                self._crash(int(i))
            case ["restart", i]:
                self._start(int(i))
            case [i, *request]:
                self._request(int(i), request)

    def _new(self, i: int, directory: str, log: list[Entry]) -> None:
        self._nodes[i] = Node(Voter(i, directory), log)
        self._start(i)

    def _start(self, i: int) -> None:
        node = self._nodes[i]
        node.state, node.stalled = [], False
        node.raft = RaftNode(node.me, node.store.recovered(), CONFIG, Random(i), self._clock(i))
        self._step(i, messages.Tick())

    def _crash(self, i: int) -> None:
        self._nodes[i].raft = None
        self._nodes[i].writes.clear()

    def _disk(self, verb: str, i: int) -> None:
        node = self._nodes[i]
        match verb:
            case "stall":
                node.stalled = True
            case "free":
                node.stalled = False
                self._queue.append(lambda: self._sync(i))
            case "lose":
                self._crash(i)
                self._new(i, node.me.directory_id + "'", [])
            case _:
                raise ValueError(verb)

    def _running(self, i: int) -> RaftNode:
        raft = self._nodes[i].raft
        if raft is None:
            raise ValueError(f"{i} is not running")
        return raft

    def _request(self, i: int, request: list[str]) -> None:
        match request:
            case ["proposes", *values]:
                for value in values:
                    self._step(i, messages.Propose(next(self._requests), value.encode()))
            case ["reads"]:
                self._step(i, messages.Read(next(self._requests)))
            case [action, other] if action in _ACTIONS:
                self._step(i, messages.ChangeMembership(next(self._requests), _ACTIONS[action], self._voter(other)))
            case _:
                raise ValueError(" ".join(request))

    def _voter(self, name: str) -> Voter:
        return Voter(int(name.rstrip("'")), name.lstrip("0123456789"))

    def _clock(self, i: int) -> int:
        return self._now_ms + self._nodes[i].ahead_ms

    def _step(self, i: int, event: messages.Event) -> None:
        node, raft = self._nodes[i], self._running(i)
        role = raft.role
        effects = raft.step(event, self._clock(i))
        raft.validate()
        if raft.role is not role:
            self._print(i, f"becomes {raft.role.name} in epoch {raft.epoch}")
        wrote = False
        for effect in effects:
            if isinstance(effect, messages.Send):
                self._queue.append(partial(self._receive, effect.message))
                continue
            self._print(i, formatting.effect(effect))
            if isinstance(effect, messages.DiskEffect):
                node.writes.append(effect)
                wrote = True
            elif isinstance(effect, messages.Apply):
                node.state += [e.payload.decode() for e in effect.entries if not e.kind]
            elif isinstance(effect, messages.Restore):
                node.state = effect.snapshot.data.decode().split()
            elif isinstance(effect, messages.TakeSnapshot):
                taken = messages.SnapshotTaken(effect.index, " ".join(node.state).encode())
                self._queue.append(partial(self._step, i, taken))
        if wrote:
            self._queue.append(lambda: self._sync(i))

    def _receive(self, message: Any) -> None:
        source, target = message.sender.coordinator_id, message.to.coordinator_id
        cut = (source, target) in self._cuts
        down = self._nodes[target].raft is None
        self._out.append(formatting.message(message) + (" (dropped)" if cut else " (node is down)" if down else ""))
        if not cut and not down:
            self._step(target, message)

    def _sync(self, i: int) -> None:
        node = self._nodes[i]
        if node.raft is None or node.stalled or not node.writes:
            return
        number = node.writes[-1].write
        while node.writes:
            node.store.apply(node.writes.popleft())
        self._step(i, messages.Persisted(number))

    def _deliver(self, quiet: bool = False) -> None:
        out = len(self._out)
        while self._queue:
            self._queue.popleft()()
        if quiet:
            del self._out[out:]

    def _wait(self, ms: int, quiet: bool) -> None:
        until = self._now_ms + ms
        out = len(self._out)
        self._deliver()
        while self._now_ms < until:
            self._now_ms = min([until, *(max(d, self._now_ms + 1) for d in self._deadlines().values())])
            for i, deadline in self._deadlines().items():
                if deadline <= self._now_ms:
                    self._step(i, messages.Tick())
            self._deliver()
        if quiet:
            del self._out[out:]

    def _deadlines(self) -> dict[int, int]:
        found = {i: m.next_deadline_ms() for i, b in self._nodes.items() if (m := b.raft)}
        return {i: at - self._nodes[i].ahead_ms for i, at in found.items() if at is not None}

    def _print(self, i: int, text: str) -> None:
        self._out.append(f"{formatting.voter(self._nodes[i].me)} {text}")

    def _show(self) -> None:
        for node in self._nodes.values():
            raft = node.raft
            if raft is None:
                self._out.append(f"{formatting.voter(node.me)}: down")
                continue
            log = raft.log
            before = [formatting.entry(e) for e in log.entries if e.index <= raft.commit]
            after = [formatting.entry(e) for e in log.entries if e.index > raft.commit]
            base = [f"...{log.base_index}@{log.base_epoch}"] if log.base_index else []
            role = f"{'active ' if raft.is_active else ''}{raft.role.name}"
            text = ", ".join(base + before) + " |" + (" " + ", ".join(after) if after else "")
            self._out.append(f"{formatting.voter(node.me)}: {role}, epoch {raft.epoch}: {text}")
