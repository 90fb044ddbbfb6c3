"""The faults of the Raft simulation. Each comes with evidence that it took effect."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.raft import messages
from rayqueue.server.raft.log import RaftLog
from rayqueue.server.raft.messages import MEMBERSHIP, Membership
from tests.server.raft.simulation.node import Checker, DiskState, Node
from tests.simulation.framework import Injected, Network, Scheduler, between


def _changes_members(effect: messages.DiskEffect) -> bool:
    return isinstance(effect, messages.Append) and any(entry.kind == MEMBERSHIP for entry in effect.entries)


CRASH_POINTS: tuple[tuple[str, Callable[[messages.DiskEffect], bool]], ...] = (
    ("writes", lambda effect: True),
    ("votes", lambda effect: isinstance(effect, messages.PersistVote)),
    ("truncates its log", lambda effect: isinstance(effect, messages.Truncate)),
    (
        "stores a snapshot",
        lambda effect: isinstance(effect, messages.SaveSnapshot | messages.InstallSnapshot | messages.Compact),
    ),
    ("writes a membership", _changes_members),
)


class Faults:
    """Each fault chooses a victim, injects itself, and returns how to heal. It returns `None` if it is not possible."""

    def __init__(
        self,
        scheduler: Scheduler,
        random: Random,
        nodes: dict[int, Node],
        network: Network,
        checker: Checker,
        stores: dict[Voter, DiskState],
    ) -> None:
        self._scheduler, self._random, self._nodes, self._network = scheduler, random, nodes, network
        self._checker, self._stores = checker, stores

    def all(self) -> dict[str, Callable[[], Injected | None]]:
        return {
            "kill": self.kill,
            "power loss": self.power_loss,
            "kill at a write": self.kill_at_write,
            "kill all": self.kill_all,
            "pause": self.pause,
            "isolate": self.isolate,
            "isolate one way": self.one_way,
            "split": self.split,
            "bad network": self.bad_network,
            "slow network": self.slow_network,
            "slow disk": self.slow_disk,
            "failing disk": self.failing_disk,
            "lost disk": self.lost_disk,
            "clock": self.clock,
        }

    def _victim(self) -> Node | None:
        """Chooses a running node, and prefers the leader."""
        up = [node for node in self._nodes.values() if node.up]
        actives = [node for node in up if node.active]
        if actives and self._random.random() < 0.5:
            return self._random.choice(actives)
        return self._random.choice(up) if up else None

    def _kill(self, power_loss: bool) -> Injected | None:
        node = self._victim()
        if node is None:
            return None
        me, lost = node.me, node.disk.lost
        node.kill(power_loss)
        evidence = f"process ended, {node.disk.lost - lost} writes lost" if power_loss else "process ended"
        return Injected(f"kill {me}", lambda: restart(node), lambda: evidence)

    def kill(self) -> Injected | None:
        return self._kill(power_loss=False)

    def power_loss(self) -> Injected | None:
        return self._kill(power_loss=True)

    def kill_at_write(self) -> Injected | None:
        """Kills a process between a write and its next action."""
        node = self._victim()
        if node is None or node.crash_at is not None:
            return None
        kind, when = self._random.choice(CRASH_POINTS)
        process = node.process
        node.crash_at = when

        def heal() -> None:
            node.crash_at = None
            restart(node)

        return Injected(
            f"kill {node.me} when it {kind}", heal, lambda: "" if node.crash_at or process.alive else "process ended"
        )

    def kill_all(self) -> Injected | None:
        victims = [node for node in self._nodes.values() if node.process.alive]
        if not victims or self._random.random() < 0.7:
            return None
        power_loss = self._random.random() < 0.5
        for node in victims:
            node.kill(power_loss)

        def heal() -> None:
            for node in victims:
                restart(node)

        return Injected("kill all", heal, lambda: f"{len(victims)} processes ended")

    def pause(self) -> Injected | None:
        node = self._victim()
        if node is None:
            return None
        process = node.process
        process.pause()

        def heal() -> None:
            process.resume()

        return Injected(f"pause {node.me}", heal, lambda: process.waited and f"{process.waited} events waited" or "")

    def _cut(self, text: str, links: list[tuple[int, int]]) -> Injected:
        before = self._network.cut_off
        heal = self._network.cut(links)

        def evidence() -> str:
            count = self._network.cut_off - before
            return f"{count} messages dropped" if count else ""

        return Injected(text, heal, evidence)

    def isolate(self) -> Injected | None:
        node = self._victim()
        if node is None:
            return None
        others = [b for b in self._nodes if b != node.coordinator_id]
        return self._cut(f"isolate {node.me}", between([node.coordinator_id], others))

    def one_way(self) -> Injected | None:
        """Drops all messages either from or to one node."""
        node = self._victim()
        if node is None:
            return None
        others = [b for b in self._nodes if b != node.coordinator_id]
        if self._random.random() < 0.5:
            return self._cut(f"{node.me} cannot send", [(node.coordinator_id, b) for b in others])
        return self._cut(f"{node.me} cannot receive", [(b, node.coordinator_id) for b in others])

    def split(self) -> Injected | None:
        ids = list(self._nodes)
        self._random.shuffle(ids)
        size = self._random.randint(1, len(ids) - 1)
        return self._cut(f"split off {sorted(ids[:size])}", between(ids[:size], ids[size:]))

    def bad_network(self) -> Injected | None:
        """Drops and duplicates messages."""
        network = self._network
        if network.loss:
            return None
        before = network.lost + network.duplicated
        network.loss, network.duplication = self._random.choice((0.02, 0.1, 0.3)), self._random.choice((0.0, 0.1))

        def heal() -> None:
            network.loss = network.duplication = 0.0

        def evidence() -> str:
            count = network.lost + network.duplicated - before
            return f"{count} messages lost or duplicated" if count else ""

        return Injected(f"lose {network.loss:.0%}", heal, evidence)

    def slow_network(self) -> Injected | None:
        node = self._victim()
        if node is None:
            return None
        links = between([node.coordinator_id], [b for b in self._nodes if b != node.coordinator_id])
        before, delay_us = self._network.sent, self._random.choice((20_000, 150_000, 500_000))
        heal = self._network.slow(links, delay_us)
        return Injected(
            f"messages of {node.me} take {delay_us // 1000} ms more",
            heal,
            lambda: f"{self._network.sent - before} messages sent meanwhile" if self._network.sent > before else "",
        )

    def slow_disk(self) -> Injected | None:
        node = self._victim()
        if node is None:
            return None
        disk = node.disk
        before, disk.extra_us = disk.slow_syncs, self._random.choice((10_000, 100_000, 700_000, 5_000_000))

        def heal() -> None:
            disk.extra_us = 0

        def evidence() -> str:
            return f"{disk.slow_syncs - before} slow syncs" if disk.slow_syncs > before else ""

        return Injected(f"slow disk of {node.me}", heal, evidence)

    def failing_disk(self) -> Injected | None:
        """Fails the next fsync of a node."""
        node = self._victim()
        if node is None:
            return None
        before, node.disk.fails = node.failures, True

        def heal() -> None:
            node.disk.fails = False
            if node.failures > before:
                restart(node)

        return Injected(f"failing disk of {node.me}", heal, lambda: node.failures > before)

    def lost_disk(self) -> Injected | None:
        """Deletes a directory, provided that every membership that may be in effect keeps a majority."""
        node = self._victim()
        if node is None or not self._may_lose(node.me):
            return None
        old = node.me
        node.lose_disk()
        evidence = f"directory {old} was lost, now {node.me}"
        return Injected(f"lose the disk of {old}", lambda: restart(node), lambda: evidence)

    def _may_lose(self, victim: Voter) -> bool:
        memberships: list[Membership] = [node.raft.log.membership for node in self._nodes.values()]
        for store in self._stores.values():
            memberships.append(disk_membership(store))
        for membership in memberships:
            remaining = [voter for voter in membership.voters if voter in self._stores and voter != victim]
            if membership.voters and len(remaining) < membership.majority:
                return False
        return True

    def clock(self) -> Injected | None:
        """Makes a monotonic clock run much too fast or too slowly."""
        node = self._random.choice(list(self._nodes.values()))
        clock, rate = node.clock, node.clock.rate
        if abs(rate - 1) > 0.1:
            return None
        clock.run_at(self._random.choice((0.3, 0.7, 1.4, 3.0)))
        begin_us, begin_ms = self._scheduler.now_us, clock.now_ms()

        def evidence() -> str:
            off = clock.now_ms() - begin_ms - (self._scheduler.now_us - begin_us) // 1000
            return f"{off} ms off" if off else ""

        return Injected(f"clock of {node.me} at {clock.rate:.1f}", lambda: clock.run_at(rate), evidence)


def disk_membership(store: DiskState) -> Membership:
    return RaftLog(store.recovered()).membership


def restart(node: Node) -> None:
    if not node.process.alive:
        node.start()
