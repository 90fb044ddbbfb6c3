"""What all parts of a stage's simulation share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from rayqueue.pipelines.stages.spec import StageSpec
from tests.pipelines.stages.simulation.source import Source
from tests.simulation.framework import Scheduler, Trace


@dataclass
class World:
    random: Random
    scheduler: Scheduler
    trace: Trace
    spec: StageSpec
    source: Source

    @property
    def now_s(self) -> float:
        return self.scheduler.now_us / 1e6

    def after(self, delay_s: float, action: Callable[..., None], *args: Any) -> None:
        self.scheduler.after(int(delay_s * 1e6), action, *args)

    def latency_s(self) -> float:
        """Returns the duration of a request."""
        return self.random.uniform(0.0002, 0.005)
