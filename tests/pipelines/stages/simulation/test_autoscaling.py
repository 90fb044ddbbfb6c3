"""Simulates the autoscalers of a chain of stages, with bounded buffers between them and too few GPUs for all.

The autoscalers are the real ones. The workers, the topics and Ray's scheduler are models that advance once a second.
"""

from __future__ import annotations

import math
from dataclasses import replace
from random import Random

import pytest

from rayqueue.common.health.stages import StageStatus
from rayqueue.pipelines.stages.control.autoscaler import Autoscaler
from rayqueue.server.backlog.room_service import WAIT_DISPLAY_S
from tests.support.seeds import seeded_random

RECORDS = 3_000
MAX_LOAD_S = 60
MAX_DOWNSCALE_DELAY_S = 30
# One stage gives up its GPU and the next one loads its model within this time.
MAX_TURN_S = MAX_LOAD_S + MAX_DOWNSCALE_DELAY_S + WAIT_DISPLAY_S + 10


class Stage:
    """A stage together with its input topic.

    Attributes:
        capacity: The lag at which the topic has no room.
        workers: For each worker that holds a GPU, the time at which it has loaded its model.
        cold_starts: How often the stage has got a GPU while it had none.
    """

    def __init__(self, random: Random, minimum: int) -> None:
        self.autoscaler = Autoscaler(minimum, random.choice((1, 2, 4)), random.choice((1, 5, MAX_DOWNSCALE_DELAY_S)))
        self.minimum = minimum
        self.capacity = random.choice((100, 400, 1_000))
        self.records_per_s = random.choice((5, 20, 500))
        self.load_s = random.choice((1, 10, MAX_LOAD_S))
        self.is_paused = False
        self.lag = 0
        self.processed = 0
        self.workers: list[int] = []
        self.cold_starts = 0
        self._is_deployed = False
        self._refused_at_s = -math.inf

    def advance(self, now_s: int, reader: Stage | None) -> None:
        """Processes the records of one second, and passes the result to the autoscaler."""
        ready = sum(ready_s <= now_s for ready_s in self.workers)
        room = RECORDS if reader is None else reader.capacity - reader.lag
        count = min(self.lag, ready * self.records_per_s, room)
        self.lag -= count
        self.processed += count
        if reader is not None:
            reader.lag += count
        # A ready worker asks for room, and so does the supervisor of a stage that has scaled to zero.
        if count == room and (ready or not self.autoscaler.target):
            self._refused_at_s = now_s
        status = StageStatus("name", "group", "source", "target", "running", lag=self.lag, records_in=self.processed)
        if self.lag and now_s - self._refused_at_s < WAIT_DISPLAY_S:
            status = replace(status, wait_reason="The target is full.")
        self._is_deployed |= ready > 0
        if self._is_deployed:
            self.autoscaler.observe(now_s, [count / ready / self.records_per_s for _ in range(ready)], status, 4)
        del self.workers[self.autoscaler.target :]


class Chain:
    """Two to four stages. One GPU remains if all of them have their minimum."""

    def __init__(self, seed: int) -> None:
        self._random = random = seeded_random(seed)
        self.stages = [Stage(random, random.choice((0, 0, 0, 1))) for _ in range(random.randint(2, 4))]
        self.stages[0].lag = RECORDS
        self._gpus = sum(stage.minimum for stage in self.stages) + random.choice((1, 1, 2))
        self._now_s = 0

    def run(self) -> None:
        """Runs until every stage could have had a turn, and none has processed a record."""
        idle_s = 0
        while idle_s < len(self.stages) * MAX_TURN_S:
            before = [stage.processed for stage in self.stages]
            self._step()
            idle_s = idle_s + 1 if before == [stage.processed for stage in self.stages] else 0

    def _step(self) -> None:
        self._now_s += 1
        for stage in self._random.sample(self.stages, len(self.stages)):  # Ray serves waiting actors in any order.
            has_free_gpu = sum(len(other.workers) for other in self.stages) < self._gpus
            if has_free_gpu and not stage.is_paused and len(stage.workers) < stage.autoscaler.target:
                stage.cold_starts += not stage.workers
                stage.workers.append(self._now_s + stage.load_s)
        for stage, reader in zip(self.stages, [*self.stages[1:], None], strict=True):
            stage.advance(self._now_s, reader)


def check_chain(seed: int) -> None:
    chain = Chain(seed)
    *writers, last = chain.stages
    if seed % 2:
        last.is_paused = True
        chain.run()
        assert [len(stage.workers) for stage in writers] == [stage.minimum for stage in writers], "idle workers"
        cold_starts = [stage.cold_starts for stage in writers]
        chain.run()
        assert [stage.cold_starts for stage in writers] == cold_starts, "A stage without room has loaded its model."
        last.is_paused = False
    chain.run()
    assert last.processed == RECORDS, f"deadlock with the seed {seed}"
    assert [len(stage.workers) for stage in chain.stages] == [stage.minimum for stage in chain.stages]


@pytest.mark.slow
def test_chain_takes_turns_on_its_gpus_and_frees_them(soak: int) -> None:
    for seed in range(10 * soak):
        check_chain(seed)


def test_simulation_finds_an_autoscaler_that_ignores_the_wait_for_room(monkeypatch: pytest.MonkeyPatch) -> None:
    observe = Autoscaler.observe

    def ignore_wait(self: Autoscaler, now_s: float, utilizations: list[float], stage: StageStatus, useful: int) -> None:
        observe(self, now_s, utilizations, replace(stage, wait_reason=""), useful)

    monkeypatch.setattr(Autoscaler, "observe", ignore_wait)
    with pytest.raises(AssertionError, match="deadlock"):
        for seed in range(0, 100, 2):
            check_chain(seed)
