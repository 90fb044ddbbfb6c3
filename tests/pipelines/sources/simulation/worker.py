"""Runs a real `WorkerStateMachine` with a real `LedgerInput` and source. It is a model of `StageWorker`."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from functools import partial
from unittest.mock import patch

from rayqueue.common.protocol.backlog import Room
from rayqueue.errors import RequestTimeout
from rayqueue.pipelines.sources import ledger_input
from rayqueue.pipelines.sources.source import Source
from rayqueue.pipelines.stages.checkpoint import CommitOutcome
from rayqueue.pipelines.stages.inputs.interface import InputFailed
from rayqueue.pipelines.stages.worker.state_machine import (
    Action,
    CheckRoom,
    Commit,
    End,
    Read,
    ReleaseLanes,
    Rewind,
    WorkerStateMachine,
)
from tests.pipelines.sources.simulation.cluster import Cluster, Consumer, Transaction
from tests.pipelines.sources.simulation.world import World
from tests.pipelines.stages.simulation.room import RoomAccount

POLL_INTERVAL_S = 0.2
MAX_READ_S = 0.06


class Worker:
    """One process. `on_ended` receives it when it has died or ended."""

    def __init__(
        self, name: str, world: World, cluster: Cluster, source: Source, on_ended: Callable[[Worker], None]
    ) -> None:
        self.name = name
        self.consumer = Consumer(world, cluster)
        self._world = world
        self._cluster = cluster
        self._on_ended = on_ended
        self._machine = WorkerStateMachine(world.spec)
        self._room = RoomAccount(world.grants, self._on_room_checked)
        self._deadline_s = math.inf
        self._is_in_callback = False
        with patch.object(ledger_input, "InternalConsumer", self.consumer.configure):
            self._input = ledger_input.LedgerInput(world.spec, source, POLL_INTERVAL_S)
        self._input.start(self)
        self._post(lambda: None)

    def stop(self) -> None:
        self._room.is_stopping = True
        self._post(self._machine.on_stop)

    def kill(self) -> None:
        self.consumer.is_closed = True
        self._on_ended(self)

    def _log(self, text: str) -> None:
        self._world.trace.add(self.name, text)

    def _post(self, event: Callable[[], None]) -> None:
        if self.consumer.is_closed:
            return
        event()
        for action in self._machine.actions(self._world.now_s):
            self._perform(action)
        deadline_s = self._machine.deadline_s(self._world.now_s)
        if deadline_s not in (self._deadline_s, math.inf):
            self._world.scheduler.at(int(deadline_s * 1e6) + 1, self._post, lambda: None)
        self._deadline_s = deadline_s

    def _perform(self, action: Action) -> None:
        match action:
            case Read():
                assert self._room.has_room or action.room.is_exhausted, f"no room: {self.name} starts {action}"
                self._world.within(0.002, self._read, action)
            case CheckRoom():
                self._room.request()
            case ReleaseLanes():
                self._room.is_rebalancing = False
                self._is_in_callback = False
            case Rewind():
                self._log("rewinds")
                self._input.rewind()
                self._world.within(0.005, self._post, self._machine.on_rewound)
            case Commit(checkpoint):
                self._room.on_commit_started(checkpoint)
                transaction = Transaction(checkpoint)
                self._input.add_progress(checkpoint, transaction)
                self._log(f"commits {transaction.entries}")
                self._cluster.commit(self.consumer, transaction, self._on_commit_ended)
            case End():
                self._log(f"ends with {action}")
                self.kill()
            case _:
                raise AssertionError(f"A source has no action {action}.")

    def _on_room_checked(self, room: Room) -> None:
        self._log(f"receives {room}")
        self._post(lambda: self._machine.on_room_checked(room, self._world.now_s))

    def _on_commit_ended(self, outcome: CommitOutcome) -> None:
        self._log(f"has the outcome {outcome.name}")
        self._room.on_commit_ended(outcome)
        self._post(lambda: self._machine.on_commit_ended(outcome, self._world.now_s))

    def on_revoked(self, lanes: Collection[int]) -> None:
        self._log(f"must release {lanes}")
        self._room.is_rebalancing = True
        self._is_in_callback = True
        self._post(partial(self._machine.on_revoked, lanes))

    def on_lost(self) -> None:
        self._log("has lost its shards")
        self._is_in_callback = True
        self._post(self._machine.on_lost)

    def _read(self, action: Read, after_callback: Callable[[], None] | None = None) -> None:
        """A real callback blocks at the start of a read. Here it returns, and the read waits for `ReleaseLanes`."""
        world = self._world
        if self.consumer.is_closed:
            return
        after_callback = after_callback or self.consumer.run_callback()
        if self._is_in_callback:
            world.within(0.02, self._read, action, after_callback)
            return
        if after_callback is not None:
            after_callback()
        try:
            result = self._input.read(action.max_records, action.paused, MAX_READ_S, action.room)
        except RequestTimeout:
            world.within(MAX_READ_S, self._read, action)
        except InputFailed as error:
            self._post(partial(self._machine.on_input_failed, error.failure))
        else:
            has_rows = result.work is not None and result.work.results
            assert not (has_rows and action.room.is_exhausted), f"no room: {self.name} has read rows"
            world.within(MAX_READ_S, self._post, lambda: self._machine.on_read(result, world.now_s))
