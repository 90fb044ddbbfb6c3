"""The real `StageManager` and `StageClient`, with a network between them that loses and delays requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Coroutine
from random import Random
from types import SimpleNamespace
from typing import Any

from rayqueue.client.admin.descriptions import GroupDescription, GroupOffset
from rayqueue.client.admin.stages import stage_from_group
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.stages import Release, StageEntry, UpdateStageRequest, UpdateStageResponse
from rayqueue.errors import RequestTimeout
from rayqueue.pipelines.stages.control.cluster_client import StageClient
from rayqueue.pipelines.stages.control.cluster_view import CLUSTER_TIMEOUT_S
from rayqueue.server.groups.group import ShardState
from rayqueue.server.groups.records import Record
from rayqueue.server.groups.stages import StageManager
from tests.pipelines.stages.simulation.control.processes import Response, sleep
from tests.simulation.framework import Scheduler

GROUP = "stage"
NETWORK_FAULTS = ("lost requests", "lost responses", "late requests", "late deployments", "outage")
MAX_LATENESS_S = 15.0


class Coordinator:
    """Stores the stage's entry. It also takes the place of `AdminCore`.

    Args:
        on_update: Receives each request that has been applied, and the entry before it.

    Attributes:
        members: The workers in the group.
        has_input: Whether records wait for the stage.
        faults: The number of active faults of each kind in `NETWORK_FAULTS`.
        affected: The number of requests that each kind has affected.
    """

    def __init__(
        self, scheduler: Scheduler, random: Random, on_update: Callable[[UpdateStageRequest, StageEntry | None], None]
    ) -> None:
        self.members: list[Any] = []
        self.has_input = True
        self.faults: Counter[str] = Counter()
        self.affected: Counter[str] = Counter()
        self.scheduler = SimpleNamespace(now=lambda: scheduler.now_us / 1e6, sleep=_sleep)
        self._scheduler = scheduler
        self._random = random
        self._on_update = on_update
        self._state = ShardState()
        shard: Any = SimpleNamespace(state=self._state, write=self._write, write_if_small=self._write)
        shard.topics = lambda: {"source": SimpleNamespace(topic_id=bytes(16))}
        shard.now_ms = shard.wall_ms = lambda: 60_000 + scheduler.now_us // 1000
        self._manager = StageManager(shard, lambda *_: None)

    @property
    def entry(self) -> StageEntry | None:
        return self._state.group_or_empty(GROUP).stage

    @property
    def release(self) -> Release:
        return self._state.group_or_empty(GROUP).control.release

    def status(self) -> StageStatus | None:
        return stage_from_group(self._describe())

    def _write(self, records: list[Record], _: object = None) -> None:
        for record in records:
            self._state.replay(record)

    def _update(self, request: UpdateStageRequest) -> UpdateStageResponse:
        before = self.entry
        response = self._manager.update(request)
        self._on_update(request, before)
        return response

    def _describe(self) -> GroupDescription:
        members: Any = [SimpleNamespace(heard_s=0.0)] * len(self.members)
        offsets = [GroupOffset("source", 0, 0, 0, 100 * self.has_input, "")]
        stage = self._manager.describe(self._state.group_or_empty(GROUP))
        return GroupDescription(GROUP, "stable", 0, "", 0, members, offsets, stored_stage=stage)

    # The methods of `AdminCore`. They block the calling thread.

    async def call_group(self, _group: str, _api: object, request: UpdateStageRequest) -> UpdateStageResponse:
        is_late = request.deployment is not None and self._strikes("late deployments", 0.8)
        return self._call(lambda: self._update(request), is_late)

    async def group(self, _: str) -> Any:
        return SimpleNamespace(stage=self._call(self._describe).stored_stage)

    async def describe_group(self, _: str) -> GroupDescription:
        return self._call(self._describe)

    def _call[T](self, handle: Callable[[], T], is_late: bool = False) -> T:
        response = Response()

        def arrive() -> None:
            result = handle()
            if not self._strikes("lost responses"):
                self._scheduler.after(self._random.randint(200, 5_000), response.set, result)

        if not self._strikes("outage", 1.0) and not self._strikes("lost requests"):
            delay_s = self._random.uniform(
                0.0002, MAX_LATENESS_S if is_late or self._strikes("late requests") else 0.005
            )
            self._scheduler.after(int(delay_s * 1e6), arrive)
        try:
            return response.result(CLUSTER_TIMEOUT_S)
        except TimeoutError:
            raise RequestTimeout("The coordinator did not respond.") from None

    def _strikes(self, fault: str, probability: float = 0.3) -> bool:
        strikes = self.faults[fault] > 0 and self._random.random() < probability
        self.affected[fault] += strikes
        return strikes


class Client(StageClient):
    """A `StageClient` whose requests go to a `Coordinator`."""

    def __init__(self, coordinator: Any) -> None:
        topics = {"source": SimpleNamespace(partitions=range(4))}
        metadata = SimpleNamespace(topics=topics, with_default_timeout=lambda call, _: call)
        self._driver: Any = SimpleNamespace(run=_run, metadata=metadata, close=lambda: None)
        self._admin = coordinator

    def find_named(self, name: str) -> StageStatus | None:
        return self.find(GROUP)


async def _sleep(seconds: float) -> None:
    sleep(seconds)


def _run(call: Coroutine[Any, Any, Any]) -> Any:
    """Returns the result of a coroutine that blocks its thread instead of suspending itself."""
    try:
        call.send(None)
    except StopIteration as end:
        return end.value
