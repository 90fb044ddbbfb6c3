"""A simulated coordinator that takes commands, beside a broker whose replica actor applies everything at once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from rayqueue.config.broker import BrokerConfig
from rayqueue.coordination import node as ne
from rayqueue.coordination.controller import Applied, Publish, SessionOpened, Tick
from rayqueue.coordination.node import CoordinatorNode
from rayqueue.coordination.topics import ControllerContext
from rayqueue.raft.raft import RaftNode
from rayqueue.testing.simulation.process import Process
from tests.simulation.quorum.node import Node
from tests.unit.coordination.harness import FakeSchemas

BROKER, ACTOR = "the broker", "the replica actor"  # their incarnations
CONFIG = BrokerConfig.parse(None)


class Coordinator(Node):
    """Args:
    committed: the one log of records, which all share. started: called with each new process.
    """

    def __init__(self, *of_node: Any, committed: list[bytes], started: Callable[[Coordinator], None]) -> None:
        super().__init__(*of_node)
        self._committed, self._started = committed, started

    def start(self) -> None:
        """A new process on what the disk holds."""
        self.applied = 0  # here: records
        self.machine = RaftNode(self.me, self.store.recovered(), self._config, self._random, self.clock.now_ms())
        around = ControllerContext(CONFIG, FakeSchemas(), lambda: self._random.randbytes(16))
        self.core = CoordinatorNode(self.machine, around, ("host", self.coordinator_id), dict)
        self.process = Process(self._scheduler, self.clock, self.core, self._step, Tick(), self._perform)
        self.process.post(Tick())
        self._started(self)

    @property
    def cut_off(self) -> bool:
        """Whether it cannot reach two others, or more."""
        return sum(source == self.coordinator_id for source, _ in self._network._cuts) >= 2

    def _step(self, event: Any, now_ms: int) -> Sequence[Any]:
        effects = self.core.step(event, now_ms, self.clock.wall_ms())
        self.core.validate()
        return effects

    def _tell(self, effect: Any) -> None:
        if self._trace.on:
            self._trace.add(self.me, repr(effect)[:160])
        match effect:
            case ne.Respond():
                self.answer(effect)
            case ne.RecordsCommitted(records=records):
                first, self.applied = self.applied, self.applied + len(records)
                if first == len(self._committed):
                    self._committed += records
                assert self._committed[first : self.applied] == records, f"{self.me} replays other records at {first}"
            case ne.SnapshotLoaded(end=end):
                self.applied = end
            case ne.Activated(epoch=epoch, end=end):
                self._checker.active(self.machine, epoch)
                for event in (SessionOpened(BROKER), SessionOpened(ACTOR), Applied(ACTOR, end)):
                    self.process.post(ne.SessionEvent(epoch, event))
            case Publish(end=end):
                assert end <= self.applied, f"{self.me} publishes what is not committed"
                self.process.post(ne.SessionEvent(self.machine.epoch, Applied(ACTOR, end)))
