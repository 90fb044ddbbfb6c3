"""A simulated coordinator with its copy of the metadata log: process, disk, clock, and the shell around the machine.

The shell is what the actors' shell will be: it performs effects in order and brings back events.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from rayqueue.raft import messages as ev
from rayqueue.raft.messages import AnyMessage, Entry, Voter
from rayqueue.raft.raft import RaftConfig, RaftNode
from rayqueue.testing.simulation.clock import Clock
from rayqueue.testing.simulation.disk import Disk
from rayqueue.testing.simulation.network import Network
from rayqueue.testing.simulation.process import Process
from rayqueue.testing.simulation.scheduler import Scheduler
from rayqueue.testing.simulation.trace import Trace
from tests.scenarios import quorum_words as words
from tests.simulation.quorum.checker import Checker
from tests.simulation.quorum.store import QuorumStore

Answer = ev.Committed | ev.Dropped | ev.ReadReady

TICK = ev.Tick()
_DISK = (ev.PersistVote, ev.Append, ev.Truncate, ev.SaveSnapshot, ev.InstallSnapshot, ev.Compact)


class Node:
    """One coordinator.

    Attributes:
        me: the copy it holds at present; a lost disk makes it another.
        answer: called with each Committed, Dropped and ReadReady.
        doomed: the process dies at the first write that this is true of, before it does anything more.
    """

    def __init__(
        self,
        coordinator_id: int,
        scheduler: Scheduler,
        random: Random,
        network: Network,
        trace: Trace,
        checker: Checker,
        stores: dict[Voter, QuorumStore],
        config: RaftConfig,
        answer: Callable[[Answer], None],
        hung_up: Callable[[Node], None],
    ) -> None:
        self.coordinator_id = coordinator_id
        self._scheduler, self._random, self._network = scheduler, random, network
        self._trace, self._checker, self._stores = trace, checker, stores
        self._config, self.answer = config, answer
        self.hung_up = lambda: hung_up(self)
        self.clock = Clock(scheduler, random.uniform(0.98, 1.02), random.randrange(10_000))
        self._directories = iter("abcdefghijklmnopqrstuvwxyz" * 4)
        self.applied = 0
        self.failures = 0  # of its disks
        self.doomed: Callable[[ev.DiskEffect], bool] | None = None
        network.attach(coordinator_id, self._deliver)

    def format(self, entries: list[Entry]) -> None:
        """A new directory, with this log in it."""
        self.me = Voter(self.coordinator_id, next(self._directories))
        self.store = self._stores[self.me] = QuorumStore(entries)
        self._checker.wrote(tuple(entries))
        self.disk = Disk(self._scheduler, self._random, self.store, self._durable, self._disk_failed)

    def start(self) -> None:
        """A new process on what the disk holds."""
        self.applied = 0
        self.machine = RaftNode(self.me, self.store.recovered(), self._config, self._random, self.clock.now_ms())
        self.process = Process(self._scheduler, self.clock, self.machine, self._step, TICK, self._perform)
        if self._trace.on:
            self._trace.add(self.me, f"starts: epoch {self.machine.epoch}, log to {self.machine.log.end}")
        self.process.post(TICK)

    def kill(self, power_loss: bool) -> None:
        """SIGKILL, of which the peers learn by their connections; or the machine loses power, and with it what was not
        synced, and says nothing any more."""
        self.process.end()
        if power_loss:
            self.disk.crash()
        else:
            self.disk.kill()
            self.hung_up()

    def lose_disk(self) -> None:
        """The directory is gone; the coordinator has a new and empty one."""
        self.kill(power_loss=True)
        self._checker.lost[self.me] = self._stores.pop(self.me)
        self.format([])

    @property
    def up(self) -> bool:
        """Whether its process runs."""
        return self.process.alive and not self.process.paused

    @property
    def active(self) -> bool:
        """Whether it takes itself for the active coordinator."""
        return self.process.alive and self.machine.is_active

    # --- the shell ----------------------------------------------------------------------------------------------------

    def _deliver(self, message: AnyMessage | ev.PeerLost) -> None:
        if self._trace.on:
            self._trace.add(self.me, f"<- {words.message(message)}")
        self.process.post(message)

    def _durable(self, number: int) -> None:
        self.process.post(ev.Persisted(number))

    def _disk_failed(self) -> None:
        """The shell lets go of the machine and its connections: what the disk holds is not known before it is read."""
        self._trace.add(self.me, "a sync failed")
        self.failures += 1
        self.process.end()
        self.disk.crash()
        self.hung_up()

    def _step(self, event: Any, now_ms: int) -> Sequence[ev.Effect]:
        machine = self.machine
        epoch, role = machine.epoch, machine.role
        effects = machine.step(event, now_ms)
        if machine.role is not role:
            if self._trace.on:
                self._trace.add(self.me, f"is {machine.role.name} of epoch {machine.epoch}")
            if machine.role.name == "leader":
                self._checker.elected(machine)
        self._checker.stepped(machine, epoch)
        return effects

    def _perform(self, effects: Sequence[ev.Effect]) -> None:
        wrote = False
        for effect in effects:
            kind = type(effect)
            self._checker.seen[kind] += 1
            if kind is ev.Send:
                message = effect.message
                self._checker.sends(self.machine, message)
                self._network.send(self.coordinator_id, message.to.coordinator_id, message)
            elif kind in _DISK:
                wrote = True
                if self._trace.on:
                    self._trace.add(self.me, words.effect(effect))
                if kind is ev.Append:
                    self._checker.wrote(effect.entries)
                self.disk.write(effect.write, effect)
                if self.doomed is not None and self.doomed(effect):
                    self.doomed = None
                    self.kill(power_loss=self._random.random() < 0.5)
                    return
            else:
                self._tell(effect)
        if wrote:
            self.disk.sync()

    def _tell(self, effect: ev.Effect) -> None:
        if self._trace.on:
            self._trace.add(self.me, words.effect(effect))
        match effect:
            case ev.Apply(entries=entries):
                self._checker.applied(self.machine, entries, self.applied)
                self.applied = entries[-1].index
            case ev.Committed() | ev.Dropped():
                self.answer(effect)
            case ev.ReadReady():
                assert effect.index <= self.applied, "a read is told of what is not applied here"
                self.answer(effect)
            case ev.Restore(snapshot=snapshot):
                self._checker.restored(self.machine, snapshot)
                self.applied = snapshot.index
            case ev.TakeSnapshot(index=index):
                assert index == self.applied
                taken = ev.SnapshotTaken(index, self._checker.snapshot_of(index))
                self._scheduler.after(self._random.randrange(20_000), lambda: self.process.post(taken))
            case ev.BecomeActive(epoch=epoch):
                self._checker.active(self.machine, epoch)
