"""What all parts of a source's simulation share, and the replacements for threads, clocks and the target."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from itertools import count, groupby
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import patch

import pyarrow as pa

from rayqueue.common.protocol.dead_letters import Failure, RecordContent
from rayqueue.pipelines.sources.formats import UnfitRows
from rayqueue.pipelines.sources.target import Converted
from rayqueue.pipelines.stages.spec import StageSpec
from tests.pipelines.stages.simulation.room import Grants
from tests.simulation.framework import Injected, Scheduler, Trace, increase

# The text of a row is unique. It has the form "<file or partition>:<number>".
Row = bytes


class World:
    """The time, the randomness and the active faults of one run.

    Attributes:
        unfit: The rows that the target rejects now.
    """

    def __init__(self, random: Random, spec: StageSpec, trace: bool) -> None:
        self.random = random
        self.spec = spec
        self.shards = random.choice((1, 2, 3))
        self.scheduler = Scheduler(random)
        self.trace = Trace(self.scheduler, trace)
        self.grants = Grants(self.scheduler, random)
        self.unfit: set[Row] = set()
        self._faults: Counter[str] = Counter()
        self._affected: Counter[str] = Counter()

    @property
    def now_s(self) -> float:
        return self.scheduler.now_us / 1e6

    def within(self, max_delay_s: float, action: Callable[..., None], *args: Any) -> None:
        """Runs an action after a random delay."""
        self.scheduler.after(int(self.random.uniform(0.1, 1) * max_delay_s * 1e6), action, *args)

    def new_row(self, origin: object, number: int) -> Row:
        row = f"{origin}:{number}".encode()
        if self.strikes("unfit rows"):
            self.unfit.add(row)
        return row

    def faults(self, *kinds: str) -> dict[str, Callable[[], Injected | None]]:
        """Returns faults that make `strikes` return True for half of the operations."""
        return {kind: partial(self._begin_fault, kind) for kind in kinds}

    def _begin_fault(self, kind: str) -> Injected:
        self._faults[kind] += 1
        return Injected(kind, partial(self._faults.subtract, [kind]), increase(lambda: self._affected[kind], "times"))

    def strikes(self, kind: str) -> bool:
        is_affected = self._faults[kind] > 0 and self.random.random() < 0.5
        self._affected[kind] += is_affected
        return is_affected

    def virtual_time(self, module: ModuleType) -> Any:
        """Returns a patch of a source's module. Its waits return at once, and the worker delays the result instead."""
        clock = SimpleNamespace(monotonic=lambda: self.now_s, thread_time=lambda: 0.0, sleep=lambda _: None)
        clock.time = lambda: self.now_s
        return patch.multiple(module, time=clock, wait=lambda *_: None, start_thread=self._start_thread)

    def worker_ids(self, module: ModuleType) -> Any:
        """Returns a patch of a source's module, which replaces its random ids with numbers."""
        numbers = count(1)
        return patch.object(module, "secrets", SimpleNamespace(token_hex=lambda _: str(next(numbers))))

    def _start_thread(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        result: Future[Any] = Future()

        def run() -> None:
            try:
                self.within(1.5 if self.strikes("slow polls") else 0.02, result.set_result, function(*args))
            except Exception as error:
                result.set_exception(error)

        self.within(0.01, run)
        return result


class Target:
    """Replaces the real `Target`. It keeps one column of the raw rows."""

    def __init__(self, world: World, column: str) -> None:
        self.topic = SimpleNamespace(partition_count=1, schema=None)
        self._world = world
        self._column = column

    def refresh(self) -> None:
        """Does nothing, because the schema never changes."""

    def grow(self, partitions: int) -> None:
        self.topic.partition_count = max(self.topic.partition_count, partitions)

    def convert(self, raw: pa.Table, *_: object) -> Iterator[Converted]:
        start = 0
        rows = raw[self._column].to_pylist()
        for unfit_row, group in groupby(rows, lambda row: row if row in self._world.unfit else None):
            part = raw.slice(start, len(list(group)))
            start += part.num_rows
            if unfit_row is None:
                yield Converted(part, part.select([self._column]).to_batches()[0])
            else:
                yield Converted(part, None, UnfitRows("The target rejects the row."))

    def build_letter(self, failure: Failure, content: RecordContent | str) -> RecordContent:
        return RecordContent(None, None, []) if isinstance(content, str) else content
