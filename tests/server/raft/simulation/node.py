"""A simulated Raft node with its disk, and the checker that watches all nodes."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any
from zlib import crc32

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.raft import messages
from rayqueue.server.raft.messages import (
    MEMBERSHIP,
    AnyMessage,
    Append,
    AppendResponse,
    Compact,
    Entry,
    InstallSnapshot,
    Membership,
    PersistentState,
    PersistVote,
    RaftSnapshot,
    SaveSnapshot,
    Truncate,
    VoteResponse,
    decode_membership,
)
from rayqueue.server.raft.raft import LeaderRole, RaftConfig, RaftNode
from tests.server.raft.simulation import formatting
from tests.simulation.framework import Clock, Disk, Network, Process, Scheduler, Trace


class DiskState:
    """The durable contents of a simulated disk. The vote and the log are separate files, each written in order."""

    def __init__(self, entries: list[Entry]) -> None:
        self.epoch = 0
        self.vote: Voter | None = None
        self.snapshot = RaftSnapshot()
        self.base_index = self.base_epoch = 0
        self.entries = list(entries)

    def apply(self, operation: Any) -> None:
        """Makes a disk effect durable."""
        match operation:
            case PersistVote():
                assert operation.epoch >= self.epoch
                self.epoch, self.vote = operation.epoch, operation.vote
            case Append(entries=entries):
                assert not entries or entries[0].index == self.end + 1
                self.entries.extend(entries)
            case Truncate(end=end):
                del self.entries[end - self.base_index :]
            case SaveSnapshot(snapshot=snapshot):
                self.snapshot = snapshot
            case InstallSnapshot(snapshot=snapshot):
                self.snapshot, self.entries = snapshot, []
                self.base_index, self.base_epoch = snapshot.index, snapshot.epoch
            case Compact(index=index, epoch=epoch):
                del self.entries[: index - self.base_index]
                self.base_index, self.base_epoch = index, epoch

    def file_of(self, operation: Any) -> str:
        return "vote" if isinstance(operation, PersistVote) else "log"

    def torn(self, operation: Any, random: Random) -> Any | None:
        """Returns the part of a write that survives a crash in its middle."""
        match operation:
            case Append(write=write, entries=entries):
                return Append(write, entries[: random.randrange(len(entries))])
            case InstallSnapshot(write=write, snapshot=snapshot):
                return SaveSnapshot(write, snapshot)
        return None

    @property
    def end(self) -> int:
        return self.base_index + len(self.entries)

    def epoch_at(self, index: int) -> int | None:
        if index == self.snapshot.index:
            return self.snapshot.epoch
        position = index - self.base_index - 1
        return self.entries[position].epoch if 0 <= position < len(self.entries) else None

    def has(self, index: int, epoch: int) -> bool:
        """Returns whether an entry is durable, in the log or in the snapshot."""
        return index <= self.snapshot.index or self.epoch_at(index) == epoch

    def recovered(self) -> PersistentState:
        """Returns the state that a new process loads."""
        return PersistentState(
            self.epoch, self.vote, self.snapshot, self.base_index, self.base_epoch, list(self.entries)
        )


class Checker:
    """Asserts the safety properties after every event.

    These are the properties in figure 3 of the Raft paper, durability before every vote and acknowledgement, one
    membership change at a time, and linearizability. The state is an append-only log, so an operation is linearizable
    if its index is not below that of any operation that completed before it started.

    Attributes:
        committed: The committed log. Position i has index i + 1.
        lost: The last contents of the disks that were lost.
        seen: The number of effects and messages of each type.
        floor: The highest index that has been returned to a client.
    """

    def __init__(self, stores: Mapping[Voter, DiskState]) -> None:
        self._stores = stores
        self.lost: dict[Voter, DiskState] = {}
        self.committed: list[Entry] = []
        self._commit_epochs: list[int] = []
        self._sums = [0]
        self._membership = Membership()
        self._entries: dict[tuple[int, int], Entry] = {}
        self._votes: dict[tuple[Voter, int], Voter] = {}
        self._leaders: dict[int, Voter] = {}
        self._actives: dict[int, Voter] = {}
        self.floor = 0
        self.seen: Counter[type] = Counter()

    def stepped(self, node: RaftNode, epoch_before: int) -> None:
        """Checks that an epoch has at most one leader."""
        node.validate()
        assert node.epoch >= epoch_before, f"{node.me}: the epoch decreased from {epoch_before} to {node.epoch}"
        if isinstance(node.role, LeaderRole):
            other = self._leaders.setdefault(node.epoch, node.me)
            assert other == node.me, f"{node.me} and {other} both lead epoch {node.epoch}"
        elif node.leader is not None:
            leader = self._leaders.get(node.epoch)
            assert node.leader == leader, f"{node.me} follows {node.leader} in epoch {node.epoch}, which {leader} leads"

    def elected(self, node: RaftNode) -> None:
        """Checks that a new leader has every entry that was committed in an earlier epoch."""
        count = bisect_left(self._commit_epochs, node.epoch)
        if count:
            last = self.committed[count - 1]
            has = last.index <= node.log.snapshot.index or node.log.epoch_at(last.index) == last.epoch
            assert has, f"{node.me} leads epoch {node.epoch} without the committed entry {last.index}@{last.epoch}"

    def active(self, node: RaftNode, epoch: int) -> None:
        other = self._actives.setdefault(epoch, node.me)
        assert other == node.me, f"{node.me} and {other} are both active in epoch {epoch}"

    def sends(self, node: RaftNode, message: AnyMessage) -> None:
        """Checks that votes and acknowledgements are durable, and that a node votes once per epoch."""
        self.seen[type(message)] += 1
        store = self._stores.get(node.me)
        if isinstance(message, VoteResponse):
            if message.granted and not message.pre:
                other = self._votes.setdefault((message.sender, message.epoch), message.to)
                assert other == message.to, f"{message.sender} votes for {other} and {message.to}"
                assert store and (store.epoch, store.vote) == (message.epoch, message.to), (
                    f"{node.me} sends a vote that is not durable"
                )
                assert message.sender in self._stores, f"{message.sender} votes after losing its disk"
        elif isinstance(message, AppendResponse) and not message.rejected and message.match:
            epoch = node.log.epoch_at(message.match)
            assert store and (epoch is None or store.has(message.match, epoch)), (
                f"{node.me} acknowledges {message.match}, which is not durable"
            )

    def wrote(self, entries: tuple[Entry, ...]) -> None:
        """Checks that an index and an epoch identify one entry."""
        for entry in entries:
            known = self._entries.setdefault((entry.index, entry.epoch), entry)
            assert known == entry, f"two entries {entry.index}@{entry.epoch}"

    def applied(self, node: RaftNode, entries: tuple[Entry, ...], after: int) -> None:
        """Checks that all nodes apply the same entries, and that a new commit is durable on a majority."""
        assert entries[0].index == after + 1, f"{node.me} applies {entries[0].index} after {after}"
        for entry in entries:
            if entry.index <= len(self.committed):
                expected = self.committed[entry.index - 1]
                assert expected == entry, f"{node.me} applies {entry} where {expected} is committed"
            else:
                assert entry.index == len(self.committed) + 1
                self._commit(entry, node.epoch)
                if entry is entries[-1]:
                    self._check_majority(node, entry)

    def _commit(self, entry: Entry, epoch: int) -> None:
        assert not self._commit_epochs or epoch >= self._commit_epochs[-1], f"epoch {epoch} commits after a later one"
        self.committed.append(entry)
        self._commit_epochs.append(epoch)
        self._sums.append(crc32(entry.payload, self._sums[-1]))
        if entry.kind == MEMBERSHIP:
            after = decode_membership(entry.payload)
            before = self._membership
            self._membership = after
            if before.voters:
                moved = {*before.voters} ^ {*after.voters}
                assert len(moved) <= 1, f"{before.voters} became {after.voters} at once"

    def membership(self) -> Membership:
        return self._membership

    def _check_majority(self, node: RaftNode, entry: Entry) -> None:
        membership = node.log.membership
        stores = [self._stores.get(voter) or self.lost[voter] for voter in membership.voters]
        durable = sum(store.has(entry.index, entry.epoch) for store in stores)
        assert entry.epoch == node.epoch, f"{node.me} commits an entry of epoch {entry.epoch} in {node.epoch}"
        assert durable >= membership.majority, (
            f"{node.me} commits {entry.index}@{entry.epoch}, durable on {durable} of {len(membership.voters)}"
        )

    def snapshot_of(self, index: int) -> bytes:
        """Returns the state after `index`, padded so that it needs several chunks."""
        return f"{index}:{self._sums[index]}:".encode().ljust(40, b".")

    def restored(self, node: RaftNode, snapshot: RaftSnapshot) -> None:
        assert snapshot.index <= len(self.committed), f"{node.me} restores an uncommitted snapshot"
        assert snapshot.data == self.snapshot_of(snapshot.index), f"{node.me} restores {snapshot.data!r}"

    def write_done(self, index: int, payload: bytes, floor: int) -> None:
        """Checks an acknowledged proposal. `floor` is the floor at the start of the operation."""
        assert index <= len(self.committed) and self.committed[index - 1].payload == payload, (
            f"the acknowledged proposal {payload!r} is not at {index}"
        )
        assert index > floor, f"a proposal got index {index}, but {floor} was known when it was made"
        self.floor = max(self.floor, index)

    def read_done(self, index: int, floor: int) -> None:
        assert index >= floor, f"a read saw {index}, but {floor} was known when it began: stale"
        assert index <= len(self.committed), f"a read saw {index}, which is not committed"
        self.floor = max(self.floor, index)


Response = messages.Committed | messages.Dropped | messages.ReadReady
TICK = messages.Tick()


class Node:
    """A process with a disk and a clock, which performs the effects of a `RaftNode`.

    Attributes:
        me: The current identity. It changes when the disk is lost.
        crash_at: If it is set, the process dies immediately after the first write that matches.
    """

    def __init__(
        self,
        coordinator_id: int,
        scheduler: Scheduler,
        random: Random,
        network: Network,
        trace: Trace,
        checker: Checker,
        stores: dict[Voter, DiskState],
        config: RaftConfig,
        response: Callable[[Response], None],
        disconnect: Callable[[Node], None],
    ) -> None:
        self.coordinator_id = coordinator_id
        self._scheduler, self._random, self._network = scheduler, random, network
        self._trace, self._checker, self._stores = trace, checker, stores
        self._config, self.respond = config, response
        self.disconnect = lambda: disconnect(self)
        self.clock = Clock(scheduler, random.uniform(0.98, 1.02), random.randrange(10_000))
        self._directories = iter("abcdefghijklmnopqrstuvwxyz" * 4)
        self.applied = 0
        self.failures = 0
        self.crash_at: Callable[[messages.DiskEffect], bool] | None = None
        network.attach(coordinator_id, self._deliver)

    def format(self, entries: list[Entry]) -> None:
        """Creates a new directory with the given log."""
        self.me = Voter(self.coordinator_id, next(self._directories))
        self.store = self._stores[self.me] = DiskState(entries)
        self._checker.wrote(tuple(entries))
        self.disk = Disk(self._scheduler, self._random, self.store, self._durable, self._disk_failed)

    def start(self) -> None:
        self.applied = 0
        self.raft = RaftNode(self.me, self.store.recovered(), self._config, self._random, self.clock.now_ms())
        self.process = Process(self._scheduler, self.clock, self.raft, self._step, TICK, self._perform)
        if self._trace.on:
            self._trace.add(self.me, f"starts: epoch {self.raft.epoch}, log to {self.raft.log.end}")
        self.process.post(TICK)

    def kill(self, power_loss: bool) -> None:
        """Ends the process. A power loss also drops unsynced writes, and closes no connections."""
        self.process.end()
        if power_loss:
            self.disk.crash()
        else:
            self.disk.kill()
            self.disconnect()

    def lose_disk(self) -> None:
        self.kill(power_loss=True)
        self._checker.lost[self.me] = self._stores.pop(self.me)
        self.format([])

    @property
    def up(self) -> bool:
        return self.process.alive and not self.process.paused

    @property
    def active(self) -> bool:
        return self.process.alive and self.raft.is_active

    def _deliver(self, message: AnyMessage | messages.PeerLost) -> None:
        if self._trace.on:
            self._trace.add(self.me, f"<- {formatting.message(message)}")
        self.process.post(message)

    def _durable(self, number: int) -> None:
        self.process.post(messages.Persisted(number))

    def _disk_failed(self) -> None:
        """Discards the node after a failed fsync, as the coordinator does."""
        self._trace.add(self.me, "fsync failed")
        self.failures += 1
        self.process.end()
        self.disk.crash()
        self.disconnect()

    def _step(self, event: Any, now_ms: int) -> Sequence[messages.Effect]:
        raft = self.raft
        epoch, role = raft.epoch, raft.role
        effects = raft.step(event, now_ms)
        if raft.role is not role:
            if self._trace.on:
                self._trace.add(self.me, f"is {raft.role.name} of epoch {raft.epoch}")
            if raft.role.name == "leader":
                self._checker.elected(raft)
        self._checker.stepped(raft, epoch)
        return effects

    def _perform(self, effects: Sequence[messages.Effect]) -> None:
        wrote = False
        for effect in effects:
            kind = type(effect)
            self._checker.seen[kind] += 1
            if kind is messages.Send:
                message = effect.message
                self._checker.sends(self.raft, message)
                self._network.send(self.coordinator_id, message.to.coordinator_id, message)
            elif isinstance(effect, messages.DiskEffect):
                wrote = True
                if self._trace.on:
                    self._trace.add(self.me, formatting.effect(effect))
                if kind is messages.Append:
                    self._checker.wrote(effect.entries)
                self.disk.write(effect.write, effect)
                if self.crash_at is not None and self.crash_at(effect):
                    self.crash_at = None
                    self.kill(power_loss=self._random.random() < 0.5)
                    return
            else:
                self._notify(effect)
        if wrote:
            self.disk.sync()

    def _notify(self, effect: messages.Effect) -> None:
        if self._trace.on:
            self._trace.add(self.me, formatting.effect(effect))
        match effect:
            case messages.Apply(entries=entries):
                self._checker.applied(self.raft, entries, self.applied)
                self.applied = entries[-1].index
            case messages.Committed() | messages.Dropped():
                self.respond(effect)
            case messages.ReadReady():
                assert effect.index <= self.applied
                self.respond(effect)
            case messages.Restore(snapshot=snapshot):
                self._checker.restored(self.raft, snapshot)
                self.applied = snapshot.index
            case messages.TakeSnapshot(index=index):
                assert index == self.applied
                taken = messages.SnapshotTaken(index, self._checker.snapshot_of(index))
                self._scheduler.after(self._random.randrange(20_000), lambda: self.process.post(taken))
            case messages.BecomeActive(epoch=epoch):
                self._checker.active(self.raft, epoch)
