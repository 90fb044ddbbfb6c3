"""One random run of the partition simulation. It has three phases.

1. Safety: clients produce and consume while the nemesis injects faults.
2. Availability: the faults are healed and one broker is killed. The others must take over its partitions.
3. Liveness: that broker returns. All replicas must become equal, and consumers must read every record again.

The checker verifies the invariants during all phases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random

from rayqueue.common.format.batch_header import NO_PRODUCER
from rayqueue.common.protocol.controller import AlterSchemaRequest
from tests.server.replication.simulation import typed_topic
from tests.server.replication.simulation.broker import TOPIC, WALL_CLOCK_START_MS
from tests.server.replication.simulation.coordinator import TOPIC_ID
from tests.server.replication.simulation.faults import KINDS, STORE_KINDS, Faults
from tests.server.replication.simulation.world import World
from tests.simulation.framework import Nemesis, Result, problem_of

MIN_ACKS = 40
MIN_FAULTS = 6
KINDS_PER_RUN = 7  # Faults of a few kinds overlap more often than faults of all kinds would.
TIERED_KINDS = ("kill", "lost disk", "delete records")  # Every run with a tiered topic has these faults.
PARTITIONS = 2
COMPACTION = {"cleanup.policy": "compact", "delete.retention.ms": 100, "segment.bytes": 4_000, "segment.ms": 300}


def random_settings(random: Random) -> dict[str, object]:
    settings: dict[str, object] = {"segment.bytes": random.choice((4_000, 10_000, 1 << 30))}
    settings |= random.choice(({}, {}, {"flush.messages": 4}, {"flush.messages": -1}, {}, {}))
    retention = random.choice(({"retention.records": 10}, {"retention.ms": 500, "segment.ms": 200}))
    return settings | random.choice(({}, {}, {}, retention, COMPACTION))


def random_tiered_settings(random: Random) -> dict[str, object]:
    """Returns settings with which most records are only in the store."""
    settings: dict[str, object] = {"remote.storage.enable": True, "retention.ms": -1, "file.delete.delay.ms": 500}
    settings |= {"segment.bytes": random.choice((2_000, 4_000)), "remote.upload.interval.ms": random.choice((100, 600))}
    settings |= random.choice(({}, {"flush.messages": 4}, {}))
    settings |= random.choice(({"local.retention.bytes": 1}, {"local.retention.ms": 200, "segment.ms": 200}))
    return settings | random.choice(({}, {}, {}, {"retention.records": 30}))


class Simulation:
    """One run.

    Args:
        seed: Determines everything that happens.
        trace: Whether to keep a trace. It does not change the run.
        kinds: The kinds of faults. By default, the seed selects some.
        typed: Whether the topic is typed. Its schema then changes all the time during the first phase.
        tiered: Whether the topic is tiered. The seed then also decides whether it is typed.
    """

    def __init__(
        self, seed: int, trace: bool = False, kinds: Sequence[str] = (), typed: bool = False, tiered: bool = False
    ) -> None:
        self.seed = seed
        random = Random(seed)
        self.name = "tiered-partitions" if tiered else "typed-partitions" if typed else "partitions"
        settings = random_tiered_settings(random) if tiered else random_settings(random)
        if tiered:
            typed = random.random() < 0.2
            kinds = kinds or [*TIERED_KINDS, random.choice(STORE_KINDS), *random.sample(KINDS, KINDS_PER_RUN - 2)]
        kinds = kinds or ["kill", *random.sample(KINDS, KINDS_PER_RUN)][random.random() < 0.8 :]
        brokers = 4 if "reassignment" in kinds else 3
        self.world = world = World(random, settings, PARTITIONS, brokers, trace, typed, scrubs=random.random() < 0.5)
        world.trace.add("settings", f"{settings}, faults {kinds}")
        faults = Faults(world)
        self.nemesis = Nemesis(
            world.scheduler, random, world.trace, {kind: faults.by_name(kind) for kind in kinds}, 300_000, 1_500_000
        )

    def run(self) -> Result:
        """Runs all phases. A failure of the simulated code is reported in the result."""
        with self.world as world:
            problem = problem_of(world.trace, self._check_safety, self._check_availability, self._check_liveness)
        return Result(
            simulation=self.name,
            seed=self.seed,
            problem=problem,
            counts={**world.checker.counts, "epochs": sum(one.leader_epoch for one in world.coordinator.partitions)},
            faults=self.nemesis.in_effect,
            events=world.scheduler.steps,
            virtual_s=world.scheduler.now_us / 1e6,
            trace=world.trace.lines,
        )

    def _check_safety(self) -> None:
        world = self.world
        think_s = world.random.choice((0.1, 0.2, 0.4))
        for index, producer_id in ((0, 0), (1, 1), (0, 2), (world.random.randrange(PARTITIONS), NO_PRODUCER)):
            producer = world.new_producer(index, producer_id)
            producer.think_s = think_s
            world.loop.spawn(producer.run())
        for index in range(PARTITIONS):
            world.loop.spawn(world.new_consumer(index).run())
        if world.checker.schemas.definition.typed:
            world.loop.spawn(self._change_schemas())
        self.nemesis.start()
        # Some combinations of faults allow almost no progress, or have no effect.
        world.run_until(
            lambda: len(self.nemesis.in_effect) >= MIN_FAULTS and world.checker.counts["acks"] >= MIN_ACKS, 12.0
        )

    async def _change_schemas(self) -> None:
        world = self.world
        while not any(producer.idle for producer in world.producers):
            await asyncio.sleep(world.random.random())
            schema = world.checker.schemas.current
            world.checker.counts["schema versions"] = schema.version
            change = typed_topic.random_change(schema, world.random)
            world.trace.add("admin", f"change version {schema.version} of the schema with {type(change).__name__}")
            world.coordinator.call(AlterSchemaRequest(TOPIC, TOPIC_ID, schema.version, (change,), 0))

    def _check_availability(self) -> None:
        world, random = self.world, self.world.random
        world.trace.add("phase", "availability")
        self.nemesis.heal()
        world.start_brokers()
        world.run_for(random.choice((0.0, 0.1, 0.4)))
        for producer in world.producers:
            producer.idle = True
        world.run_for(random.choice((0.0, 0.0, 2.0)))  # An idle cluster must also notice a failure.
        world.start_brokers()
        lost = random.choice(list(world.brokers.values()))
        lost.kill()
        if random.random() < 0.5:
            world.coordinator.fail_over_after(random.randint(1, 3))
        assert world.run_until(lambda: not self._unavailable()), f"Without {lost}, {self._unavailable()}"

    def _unavailable(self) -> str:
        """Describes a partition that could have all live replicas in its ISR and does not, or returns ""."""
        world = self.world
        for record in world.coordinator.partitions:
            alive = {broker_id for broker_id in record.replicas if world.brokers[broker_id].alive}
            is_damaged = any(world.checker.replicas[broker_id, record.partition].damaged for broker_id in alive)
            can_lead = not alive.isdisjoint((*record.isr, *record.elr)) and not is_damaged
            if can_lead and (record.leader not in alive or set(record.isr) != alive):
                return f"the metadata remains {record}."
        return ""

    def _check_liveness(self) -> None:
        world = self.world
        world.trace.add("phase", "liveness")
        world.start_brokers()
        for consumer in world.consumers:
            world.loop.call_soon(consumer.rewind)
        world.run_for(0.5)  # Faults that were scheduled before the healing have happened by now.
        for broker in world.brokers.values():  # No record expires on a broker whose clock is behind its timestamp.
            broker.clock.step_wall(max(0, WALL_CLOCK_START_MS - broker.clock.wall_offset_ms))
        world.converge()
