"""One random run in which stages come and go on a partition with a short retention, while its brokers fail.

It uses the cluster of the partition simulation, with the real controller. A model of the stage sends the requests that
`HoldManager` would send. Every in-sync replica can become the leader, so each must have all held records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

from rayqueue.common.protocol.backlog import AdvanceHoldRequest, ResetHoldRequest
from rayqueue.common.protocol.replica import EARLIEST_TIMESTAMP, LIST_OFFSETS, ListOffsetsRequest, OffsetQuery
from rayqueue.errors import RayQueueError
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.storage.log import Log
from tests.server.replication.simulation.broker import Broker, ReplicaProcess
from tests.server.replication.simulation.clients import is_expected
from tests.server.replication.simulation.coordinator import TOPIC_ID
from tests.server.replication.simulation.event_loop import EventLoop
from tests.server.replication.simulation.faults import Faults
from tests.server.replication.simulation.world import World
from tests.simulation.framework import Nemesis, Result, problem_of

GROUP = "stage"
FAULTS_S = 6.0
POLL_S = 0.01
SETTINGS = {"retention.ms": 300, "segment.ms": 100}
KINDS = (
    "kill",
    "clean restart",
    "pause",
    "partition",
    "zombie leader",
    "slow disk",
    "preferred election",
    "coordinator partition",
    "coordinator failover",
    "slow commits",
    "lost responses",
    "late metadata",
)


def _may_be_deleting(process: ReplicaProcess) -> bool:
    retentions = [partition.retention for partition in process.partitions]
    return process._stopping or any(one._is_catching_up or one._enforcement_lock.locked() for one in retentions)


class Simulation:
    """One run.

    Args:
        seed: Determines everything that happens.
        trace: Whether to keep a trace. It does not change the run.
        kinds: The kinds of faults. By default, the seed selects some.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self._seed = seed
        random = Random(seed)
        world = self._world = World(random, SETTINGS, partitions=1, brokers=3, trace=trace)
        self._replicas = {broker_id: broker.replicas[0] for broker_id, broker in world.brokers.items()}
        self._position: int | None = None  # The next offset of the stage, if one has started.
        self._leaders = [world.coordinator.partitions[0].leader]  # All that the partition has had, in order.
        self._logs: dict[Broker, Log] = {}  # The latest ones. The checker misses a deletion during a shutdown.
        world.coordinator.on_commit = partial(self._on_commit, world.coordinator.on_commit)
        world.coordinator.tracks_progress = True
        for broker in world.brokers.values():
            broker.on_manager = partial(self._connect, broker)
        faults = Faults(world)
        chosen = {kind: faults.by_name(kind) for kind in kinds or random.sample(KINDS, 4)}
        self._nemesis = Nemesis(world.scheduler, random, world.trace, chosen, 800_000, 1_500_000)

    def _connect(self, broker: Broker, _: EventLoop, manager: ReplicaManager) -> None:
        manager.context.catch_up = broker.process.catch_up

    def _on_commit(self, check: Callable[[Any], None], records: Any) -> None:
        check(records)
        leader = self._world.coordinator.partitions[0].leader
        if leader in self._replicas and leader != self._leaders[-1]:
            self._leaders.append(leader)

    def run(self) -> Result:
        """Runs all phases. A failure of the simulated code is reported in the result."""
        with self._world as world:
            problem = problem_of(world.trace, self._run)
        return Result(
            simulation="held-partitions",
            seed=self._seed,
            problem=problem,
            counts=dict(world.checker.counts),
            faults=self._nemesis.in_effect,
            events=world.scheduler.steps,
            virtual_s=world.scheduler.now_us / 1e6,
            trace=world.trace.lines,
        )

    def _run(self) -> None:
        world = self._world
        producer = world.new_producer(0, 0)
        producer.think_s = 0.3
        world.loop.spawn(producer.run())
        stages = world.loop.spawn(self._run_stages())
        self._check_regularly()
        self._nemesis.start()
        world.run_for(FAULTS_S)
        world.trace.add("phase", "recovery")
        self._nemesis.heal()
        world.start_brokers()
        producer.idle = True
        assert world.run_until(stages.done), "stall: the stage has not finished"
        world.converge()
        is_empty = world.run_until(lambda: all(one.start == one.end for one in self._replicas.values()))
        assert is_empty, "stall: records remain after the release of the hold"

    def _check_regularly(self) -> None:
        record = self._world.coordinator.partitions[0]
        for broker in self._world.brokers.values():
            for partition in broker.process.partitions:
                if partition.log is not None:
                    self._logs[broker] = partition.log
        if self._position is not None:
            for broker_id in record.isr:
                replica = self._replicas[broker_id]
                assert replica.start <= self._position, f"lost record: {replica} lacks the held offset {self._position}"
        self._world.scheduler.after(int(POLL_S * 1e6), self._check_regularly)

    # The stage

    async def _run_stages(self) -> None:
        world = self._world
        while world.scheduler.now_us < FAULTS_S * 1e6:
            await asyncio.sleep(world.random.uniform(0, 0.8))
            await self._call(ResetHoldRequest(GROUP, GROUP, TOPIC_ID, []))
            epoch = world.coordinator.state.holds[GROUP].epoch
            position = max(await self._first_offset(), await self._start_of_former_leaders())
            world.checker.counts["stages"] += 1
            for _ in range(world.random.randint(1, 2)):
                self._position = position
                world.trace.add("stage", f"is at offset {position}")
                await self._call(AdvanceHoldRequest(GROUP, epoch, [position]))
                await asyncio.sleep(world.random.uniform(0, 1))
                position += world.random.randrange(5)
            self._position = None
            await self._call(AdvanceHoldRequest(GROUP, epoch, None))

    async def _first_offset(self) -> int:
        client = self._world.new_client(0)
        request = ListOffsetsRequest([OffsetQuery(TOPIC_ID, 0, EARLIEST_TIMESTAMP)])
        while True:
            try:
                (result,) = (await client.call(LIST_OFFSETS, request)).results
                if not result.error:
                    return result.offset
            except RayQueueError as error:
                assert is_expected(error), error
            finally:
                client.disconnect()
            await asyncio.sleep(POLL_S)

    async def _start_of_former_leaders(self) -> int:
        """Returns the offset below which the product makes no promise to a new stage.

        A leader can lose its role before its followers learn of its last deletion. Those records had expired before the
        hold existed. They reappear with its successor, and disappear again if it returns.
        """
        former = [self._world.brokers[broker_id] for broker_id in self._leaders[:-1]]
        for broker in former:
            while broker.alive and _may_be_deleting(broker.process):
                await asyncio.sleep(POLL_S)
        return max((log.start_offset for broker, log in self._logs.items() if broker in former), default=0)

    async def _call(self, request: Any) -> None:
        """Sends a request to each new controller until one has responded."""
        coordinator = self._world.coordinator
        responses: list[Any] = []
        asked_epoch = None
        while not responses:
            if asked_epoch != coordinator.epoch:
                asked_epoch = coordinator.epoch
                coordinator.call(request, responses.append)
            await asyncio.sleep(POLL_S)
        assert not isinstance(responses[0], RayQueueError), responses
