"""One random run in which workers and an operator change a stage while its coordinators fail.

The faults then heal. The hold must reach the offsets, cause no further requests, and disappear with the stage.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from random import Random
from typing import Any
from unittest.mock import patch

from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.protocol.groups import CommittedOffset, DeleteGroupRequest, GroupPartition, OffsetCommitRequest
from rayqueue.common.protocol.stages import Deployment, StageReport, UpdateStageRequest
from rayqueue.common.protocol.transactions import (
    Marker,
    ProducerIdAndEpoch,
    TransactionalCommitRequest,
    WriteGroupMarkerRequest,
)
from rayqueue.errors import GroupNotEmpty, GroupNotFound, InvalidTransactionState, RayQueueError
from rayqueue.server.backlog import holds
from tests.server.backlog.simulation.cluster import GROUP, PARTITIONS, SOURCE, SOURCE_ID, TRANSACTION_NUMBER, Cluster
from tests.server.replication.simulation.event_loop import EventLoop
from tests.simulation.framework import Nemesis, Result, Scheduler, Trace, problem_of

FAULTS_US = 6_000_000
# All late messages have arrived after this time, and the shard has an owner.
SETTLE_US = 10_000_000
REACTION_US = 1_000_000


class Simulation:
    """One run.

    Args:
        seed: Determines everything that happens.
        trace: Whether to keep a trace. It does not change the run.
        kinds: The kinds of faults. By default, the seed selects some.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self._seed = seed
        random = self._random = Random(seed)
        self._scheduler = Scheduler(random)
        self._trace = Trace(self._scheduler, trace)
        self._loop = EventLoop(self._scheduler, random)
        self._cluster = Cluster(self._scheduler, random, self._trace)
        self._ids = itertools.count(1)
        faults = self._cluster.faults()
        chosen = {kind: faults[kind] for kind in kinds or random.sample(list(faults), random.randint(2, 6))}
        self._nemesis = Nemesis(self._scheduler, random, self._trace, chosen, 600_000, 1_200_000)

    def run(self) -> Result:
        """Runs all phases. A failure of the simulated code is reported in the result."""
        with patch.object(holds, "ADVANCE_INTERVAL_S", 0.1), closing(self._loop), closing(self._cluster.coordinators):
            problem = problem_of(self._trace, self._inject_faults, self._recover)
        return Result(
            simulation="holds",
            seed=self._seed,
            problem=problem,
            counts=dict(self._cluster.counts),
            faults=self._nemesis.in_effect,
            events=self._scheduler.steps,
            virtual_s=self._scheduler.now_us / 1e6,
            trace=self._trace.lines,
        )

    def _inject_faults(self) -> None:
        self._loop.spawn(self._deploy())
        self._loop.spawn(self._repeat(0.1, self._transact))
        self._loop.spawn(self._repeat(0.4, self._transact, self._commit))
        self._loop.spawn(self._repeat(0.8, self._deploy))
        self._loop.spawn(self._repeat(0.6, self._commit, self._delete_offset, self._delete_stage))
        self._nemesis.start()
        self._scheduler.run(FAULTS_US)

    def _recover(self) -> None:
        cluster = self._cluster
        self._trace.add("phase", "recovery")
        self._nemesis.heal()
        self._scheduler.sleep(SETTLE_US)
        # The model also verifies a request that arrives after the end of its transaction.
        for key in cluster.group.pending_offsets:
            self._loop.spawn(self._end_transaction(key.producer_id, is_commit=False))
        self._check_settled()
        self._loop.spawn(self._delete_stage())
        self._check_settled()
        assert cluster.group.stage is None

    def _check_settled(self) -> None:
        cluster = self._cluster
        self._scheduler.sleep(REACTION_US)
        stage = cluster.group.stage
        held = cluster.held_offsets
        if stage is None or not stage.deployment.name or (stage.report.state == "failed" and not cluster.group.offsets):
            assert held is None, f"stale hold: it remains at {held}"
        elif held is not None:
            assert held == cluster.offsets, f"stale hold: it is at {held}, and the offsets are {cluster.offsets}"
        requests = cluster.counts["controller requests"]
        self._scheduler.sleep(REACTION_US)
        assert cluster.counts["controller requests"] == requests, "idle requests: the stage has not changed"

    # The clients

    async def _repeat(self, max_pause_s: float, *operations: Callable[[], Awaitable[None]]) -> None:
        while self._scheduler.now_us < FAULTS_US:
            await asyncio.sleep(self._random.uniform(0, max_pause_s))
            await self._random.choice(operations)()

    async def _send(self, request: Any) -> bool:
        """Makes one attempt, and returns whether it has succeeded."""
        cluster = self._cluster
        self._trace.add("client", str(request))
        try:
            await cluster.coordinators.call(self._loop, GROUPS_TOPIC, lambda one: cluster.hosts[one].handle(request))
        except RayQueueError as error:
            assert error.retriable or isinstance(error, GroupNotEmpty | GroupNotFound | InvalidTransactionState), error
            self._trace.add("client", f"{type(request).__name__} has failed: {error}")
            return False
        return True

    def _next_offsets(self, min_step: int) -> list[CommittedOffset]:
        partition = self._random.choice(PARTITIONS)
        offset = self._cluster.offsets[partition] + self._random.randint(min_step, 10)
        return [CommittedOffset(SOURCE_ID, partition, max(0, offset))]

    async def _commit(self) -> None:
        await self._send(OffsetCommitRequest(GROUP, "", 0, self._next_offsets(-10)))

    async def _transact(self) -> None:
        producer = ProducerIdAndEpoch(next(self._ids), 0)
        is_stored = await self._send(TransactionalCommitRequest("worker", producer, GROUP, self._next_offsets(-1)))
        await asyncio.sleep(self._random.uniform(0, 0.1))
        await self._end_transaction(producer.producer_id, is_stored and self._random.random() < 0.7)

    async def _end_transaction(self, producer_id: int, is_commit: bool) -> None:
        request = WriteGroupMarkerRequest(GROUP, Marker(producer_id, 0, TRANSACTION_NUMBER, is_commit))
        while not await self._send(request):
            await asyncio.sleep(0.05)

    async def _deploy(self) -> None:
        deployment_id = str(next(self._ids))
        name = GROUP if self._random.random() < 0.85 else ""
        deployment = Deployment(deployment_id, name, SOURCE, "", "", 1, 1)
        if not await self._send(UpdateStageRequest(GROUP, deployment=deployment, holds_source=True)):
            return
        first = [(SOURCE_ID, partition, self._random.randrange(20)) for partition in PARTITIONS]
        await self._send(UpdateStageRequest(GROUP, deployment_id=deployment_id, first_offsets=first))
        if self._random.random() < 0.15:
            report = StageReport("failed")
            await self._send(
                UpdateStageRequest(GROUP, deployment_id=deployment_id, report=report, has_failed_to_start=True)
            )

    async def _delete_offset(self) -> None:
        await self._send(DeleteGroupRequest(GROUP, [GroupPartition(SOURCE_ID, self._random.choice(PARTITIONS))]))

    async def _delete_stage(self) -> None:
        await self._send(DeleteGroupRequest(GROUP))
