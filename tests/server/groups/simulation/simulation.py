"""Runs consumer groups on one shard under random faults.

In the first phase, faults are injected while the consumers read and commit, and the checker verifies safety. In the
second phase, all faults are healed. The groups must then become stable, cover all partitions and continue to commit.
Finally one member stops polling while another joins, which must not block the group.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from rayqueue.server.groups.group import ConsumerGroup
from tests.server.groups.simulation.checker import classic_partitions
from tests.server.groups.simulation.cluster import BROKER_IDS, Cluster, Coordinator
from tests.server.groups.simulation.consumer import SimulatedConsumer
from tests.server.groups.simulation.kafka_consumer import ClassicConsumer, KafkaConsumer, Kip848Consumer
from tests.simulation.framework import Injected, Nemesis, Process, Result, increase, problem_of
from tests.simulation.runtime.process import CoordinatorProcess

MIN_COMMITS = 60
MIN_FAULTS = 8
# Each run uses a subset of the fault kinds, because that makes combinations of two kinds more likely.
FAULT_KINDS_PER_RUN = 10
MAX_CONSUMERS = 7
SAFETY_PHASE_US = 300_000_000
LIVENESS_PHASE_US = 40_000_000
STABLE_US = 3_000_000
BLOCKED_US = 12_000_000  # Three times the consumers' `max.poll.interval.ms`.
SLOW_METADATA_US = 5_000_000


class Simulation:
    """One run.

    Args:
        seed: Determines everything that happens.
        trace: Whether to record the events.
        kinds: The names of the faults to inject. The default is a random subset.
        kafka: Whether Kafka consumers take part too. They form a classic group, and join the group of native consumers.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = (), kafka: bool = False) -> None:
        self._seed = seed
        cluster = self._cluster = Cluster(seed, trace)
        random, self._checker = cluster.random, cluster.checker
        for name in ("t0", "t1", "t2")[: random.randint(1, 3)]:
            cluster.add_partitions(name, random.randint(2, 6))
        self._consumers: list[SimulatedConsumer] = []
        for number in range(random.randint(2, 5)):
            topics = _random_subscription(cluster, 0.7)
            instance_id = f"static{number}" if random.random() < 0.25 else ""
            group_id = "g" if random.random() < 0.8 else "h"
            self._consumers.append(SimulatedConsumer(cluster, f"m{number}", group_id, topics, instance_id))
        self._kafka_consumers: list[KafkaConsumer] = []
        for kind, group_id in [(ClassicConsumer, "classic"), (Kip848Consumer, "g")] if kafka else []:
            for _ in range(random.randint(2, 3)):
                name, topics = f"k{len(self._kafka_consumers)}", _random_subscription(cluster, 0.7)
                instance_id = f"static-{name}" if random.random() < 0.25 else ""
                self._kafka_consumers.append(kind(cluster, name, group_id, topics, instance_id))
        faults = Faults(cluster, self._consumers, self._kafka_consumers).by_name()
        selected = {name: faults[name] for name in kinds or random.sample(list(faults), FAULT_KINDS_PER_RUN)}
        self._nemesis = Nemesis(cluster.scheduler, random, cluster.trace, selected, 1_500_000, 5_000_000)

    def run(self) -> Result:
        """Runs both phases. A violation is reported in the result."""
        cluster, checker = self._cluster, self._checker
        problem = problem_of(cluster.trace, self._check_safety, self._check_liveness, self._check_stuck_member)
        for consumer in [*self._consumers, *self._kafka_consumers]:
            consumer.shut_down()
        for coordinator in cluster.coordinators.values():
            coordinator.process.end()
        return Result(
            simulation="kafka-groups" if self._kafka_consumers else "groups",
            seed=self._seed,
            problem=problem,
            counts={
                "commits": checker.commits,
                "assignments": checker.assignments,
                "records": checker.records,
                "generations": checker.generations,
            },
            faults=self._nemesis.in_effect,
            events=cluster.scheduler.steps,
            virtual_s=cluster.scheduler.now_us / 1e6,
            trace=cluster.trace.lines,
            seen=checker.seen,
        )

    def _check_safety(self) -> None:
        checker, nemesis = self._checker, self._nemesis
        nemesis.start()
        completed = self._cluster.scheduler.run(
            SAFETY_PHASE_US, lambda: len(nemesis.in_effect) >= MIN_FAULTS and checker.commits >= MIN_COMMITS
        )
        assert completed, f"only {checker.commits} commits and {len(nemesis.in_effect)} faults"

    def _check_liveness(self) -> None:
        cluster, checker, scheduler = self._cluster, self._checker, self._cluster.scheduler
        cluster.trace.add("nemesis", "heals all faults")
        self._nemesis.heal()
        _restart(*cluster.coordinators.values(), *self._consumers, *self._kafka_consumers)
        cluster.elect(cluster.partition.leader)
        deadline_us = scheduler.now_us + LIVENESS_PHASE_US
        epochs: dict[str, int] = {}
        # A session of the first phase can still expire, so the group epochs must stay the same for a while.
        while self._instability() or self._group_epochs() != epochs:
            assert scheduler.run(deadline_us, lambda: not self._instability()), self._instability()
            epochs = self._group_epochs()
            scheduler.run(scheduler.now_us + STABLE_US)
        for group in checker.state.groups.values():
            self._check_assignor(group)
        if any(consumer.owned for consumer in self._consumers):  # Otherwise all subscribed topics were deleted.
            commits = checker.commits
            assert scheduler.run(deadline_us, lambda: checker.commits > commits + 10), "commits have stopped"

    def _check_stuck_member(self) -> None:
        cluster, scheduler = self._cluster, self._cluster.scheduler
        owners = [consumer for consumer in self._consumers if consumer.owned]
        if not owners:
            return
        stuck = cluster.random.choice(owners)
        cluster.trace.add(stuck.name, "stops polling")
        if cluster.random.random() < 0.5:
            newcomer = stuck.run_cell_again("last")
        else:
            stuck.is_stuck = True
            newcomer = SimulatedConsumer(cluster, "last", stuck.group_id, stuck.topics, "")
        self._consumers.append(newcomer)

        def is_unblocked() -> bool:
            group = self._checker.state.groups[stuck.group_id]
            return newcomer.member_id in group.members and group.state == "Stable"

        assert scheduler.run(scheduler.now_us + BLOCKED_US, is_unblocked), f"{stuck.name} blocks its group"
        stuck.resume_polling()
        deadline_us = scheduler.now_us + LIVENESS_PHASE_US
        assert scheduler.run(deadline_us, lambda: not self._instability()), self._instability()

    def _instability(self) -> str:
        """Returns the reason why the groups are not stable yet, or ""."""
        cluster, state = self._cluster, self._checker.state
        if not cluster.coordinators[cluster.partition.leader].shard.machine.is_loaded:
            return "the shard is not loaded"
        active = [consumer for consumer in self._consumers if consumer.membership.error is None]  # Others are fenced.
        active += self._kafka_consumers
        for group_id in sorted({consumer.group_id for consumer in active}):
            group = state.group_or_empty(group_id)
            expected = {consumer.member_id for consumer in active if consumer.group_id == group_id}
            if (members := group.members.keys() | group.classic.members.keys()) != expected:
                return f"group {group_id} has the members {sorted(members)} instead of {sorted(expected)}"
            if group.state != "Stable":
                return f"group {group_id} is {group.state}"
            if group.target_owners.keys() != group.subscribed_partitions(cluster.topics):
                return f"group {group_id} does not cover its partitions"
            assigned = sum(len(classic_partitions(group, member_id)) for member_id in group.classic.members)
            if group.classic.members and assigned != sum(len(topic.replicas) for topic in cluster.topics.values()):
                return f"classic group {group_id} has {assigned} assigned partitions"
        return next((f"{consumer.name} is behind" for consumer in active if not self._is_reconciled(consumer)), "")

    def _is_reconciled(self, consumer: SimulatedConsumer | KafkaConsumer) -> bool:
        group = self._checker.state.groups[consumer.group_id]
        if isinstance(consumer, KafkaConsumer):
            return consumer.is_reconciled(group)
        current = group.current[consumer.member_id]
        return (
            consumer.membership.epoch == current.member_epoch
            and consumer.membership.topics == set(group.members[consumer.member_id].topics)
            and consumer.owned == current.assigned.keys() == consumer.positions.keys()
            and None not in consumer.positions.values()
        )

    def _group_epochs(self) -> dict[str, int]:
        return {
            group_id: group.classic.metadata.generation if group.classic.metadata else group.metadata.epoch
            for group_id, group in self._checker.state.groups.items()
        }

    def _check_assignor(self, group: ConsumerGroup) -> None:
        assignor = group.metadata.assignor
        consumers = [*self._consumers, *self._kafka_consumers]
        votes = Counter(consumer.assignor for consumer in consumers if consumer.member_id in group.members)
        assert votes[assignor] == max(votes.values(), default=0), f"{assignor} is active despite {votes}"
        if assignor == "uniform" and len({tuple(member.topics) for member in group.members.values()}) == 1:
            counts = [len(target) for target in group.target.values()]
            assert max(counts) - min(counts) <= 1, f"group {group.group_id} is not balanced: {counts}"


class Faults:
    """The faults. Each method injects one, or returns None if it does not apply at the moment."""

    def __init__(self, cluster: Cluster, consumers: list[SimulatedConsumer], kafka: list[KafkaConsumer]) -> None:
        self._cluster, self._random, self._consumers = cluster, cluster.random, consumers
        self._kafka_consumers = kafka

    def by_name(self) -> dict[str, Callable[[], Injected | None]]:
        return {
            "kill coordinator": self.kill_coordinator,
            "pause coordinator": self.pause_coordinator,
            "move leader": self.move_leader,
            "zombie coordinator": self.zombie_coordinator,
            "power failure": self.power_failure,
            "failing appends": self.failing_appends,
            "compaction": self.compaction,
            "kill consumer": self.kill_consumer,
            "pause consumer": self.pause_consumer,
            "stop polling": self.stop_polling,
            "run cell again": self.run_cell_again,
            "leave": self.leave,
            "add consumer": self.add_consumer,
            "subscribe": self.subscribe,
            "change topics": self.change_topics,
            "reset streams": self.reset_streams,
            "stall streams": self.stall_streams,
            "black hole": self.black_hole,
            "lossy network": self.lossy_network,
            "slow network": self.slow_network,
            "clock drift": self.clock_drift,
            "wall clock step": self.wall_clock_step,
        }

    # Coordinators

    def _pick_coordinator(self) -> Coordinator | None:
        """Returns a running coordinator, which is usually the leader."""
        coordinators = list(self._cluster.coordinators.values())
        if self._random.random() < 0.7:
            coordinators = [self._cluster.coordinators[self._cluster.partition.leader]]
        running = [coordinator for coordinator in coordinators if coordinator.is_running]
        return self._random.choice(running) if running else None

    def kill_coordinator(self) -> Injected | None:
        if (coordinator := self._pick_coordinator()) is None:
            return None
        coordinator.kill()
        if self._random.random() < 0.5:
            self.move_leader()
        return Injected(f"kill coordinator {coordinator.broker_id}", lambda: _restart(coordinator), lambda: "killed")

    def power_failure(self) -> Injected | None:
        """Cuts the power of all coordinators and of all replicas of their log."""
        alive = [coordinator for coordinator in self._cluster.coordinators.values() if coordinator.process.alive]
        if len(alive) < 2 or self._random.random() < 0.5:
            return None
        for coordinator in alive:
            coordinator.kill()
        self._cluster.partition.lose_power(self._random)
        self.move_leader()
        return Injected("power failure", lambda: _restart(*alive), lambda: f"{len(alive)} killed")

    def pause_coordinator(self) -> Injected | None:
        if (coordinator := self._pick_coordinator()) is None:
            return None
        injected = _pause(f"coordinator {coordinator.broker_id}", coordinator.process)
        if self._random.random() < 0.5:
            self.move_leader()
        return injected

    def move_leader(self) -> Injected:
        """Starts a new leader epoch, possibly with the same leader."""
        coordinators = self._cluster.coordinators
        alive = [broker_id for broker_id in BROKER_IDS if coordinators[broker_id].process.alive]
        self._cluster.elect(leader := self._random.choice(alive or BROKER_IDS))
        return Injected(f"elect broker {leader}")

    def zombie_coordinator(self) -> Injected | None:
        """Elects another leader, while the previous one receives neither the metadata nor any append error."""
        cluster = self._cluster
        zombie, usual_delay_us = cluster.partition.leader, cluster.metadata_delay_us
        others = [other for other in BROKER_IDS if other != zombie and cluster.coordinators[other].is_running]
        if not others or usual_delay_us >= SLOW_METADATA_US:
            return None
        cluster.metadata_delay_us = SLOW_METADATA_US
        cluster.leaders.isolated.add(zombie)
        cluster.elect(self._random.choice(others))

        def heal() -> None:
            cluster.metadata_delay_us = usual_delay_us
            cluster.leaders.isolated.discard(zombie)

        return Injected(f"coordinator {zombie} is a zombie", heal, lambda: "replaced")

    def failing_appends(self) -> Injected | None:
        log = self._cluster.leaders
        if log.reject_rate or log.loss_rate or log.delay_rate:
            return None
        log.reject_rate, log.loss_rate, log.delay_rate = (self._random.choice((0.0, 0.02, 0.1)) for _ in range(3))

        def heal() -> None:
            log.reject_rate = log.loss_rate = log.delay_rate = 0.0

        return Injected("failing appends", heal, increase(lambda: log.faulty_appends, "faulty appends"))

    def compaction(self) -> Injected | None:
        removed = self._cluster.partition.compact(self._random)
        self._cluster.checker.compacted(self._cluster.partition.records)
        return Injected(f"compaction removes {removed} records") if removed else None

    def clock_drift(self) -> Injected | None:
        coordinator = self._cluster.coordinators[self._random.choice(BROKER_IDS)]
        clock, rate = coordinator.clock, coordinator.clock.rate
        if abs(rate - 1) > 0.1:
            return None
        clock.run_at(self._random.choice((0.5, 2.0)))
        return Injected(f"clock drift on broker {coordinator.broker_id}", lambda: clock.run_at(rate), lambda: "drifted")

    def wall_clock_step(self) -> Injected:
        broker_id = self._random.choice(BROKER_IDS)
        step_ms = self._random.choice((-3_600_000, -1_000, 1_000, 3_600_000))
        self._cluster.coordinators[broker_id].clock.step_wall(step_ms)
        return Injected(f"wall clock of broker {broker_id} steps by {step_ms} ms")

    # Consumers and topics

    def _pick_consumer(self) -> SimulatedConsumer | KafkaConsumer | None:
        running = [
            consumer
            for consumer in [*self._consumers, *self._kafka_consumers]
            if consumer.process.alive and not consumer.process.paused and not consumer.is_leaving
        ]
        return self._random.choice(running) if running else None

    def kill_consumer(self) -> Injected | None:
        if (consumer := self._pick_consumer()) is None:
            return None
        consumer.kill()
        return Injected(f"kill {consumer.name}", lambda: _restart(consumer), lambda: "killed")

    def pause_consumer(self) -> Injected | None:
        consumer = self._pick_consumer()
        return None if consumer is None else _pause(consumer.name, consumer.process)

    def _pick_polling_consumer(self) -> SimulatedConsumer | None:
        consumer = self._pick_consumer()
        return consumer if isinstance(consumer, SimulatedConsumer) and not consumer.is_stuck else None

    def stop_polling(self) -> Injected | None:
        if (consumer := self._pick_polling_consumer()) is None:
            return None
        consumer.is_stuck = True
        return Injected(f"{consumer.name} stops polling", consumer.resume_polling, lambda: "stuck")

    def run_cell_again(self) -> Injected | None:
        """Replaces a consumer in its thread. After the fault has healed, that thread polls both."""
        if len(self._consumers) >= MAX_CONSUMERS or (consumer := self._pick_polling_consumer()) is None:
            return None
        self._consumers.append(successor := consumer.run_cell_again(f"m{len(self._consumers)}"))
        return Injected(f"{successor.name} replaces {consumer.name}", consumer.resume_polling, lambda: "replaced")

    def leave(self) -> Injected | None:
        if (consumer := self._pick_consumer()) is None:
            return None
        consumer.leave()

        def heal() -> None:
            consumer.kill()
            consumer.start()

        return Injected(f"{consumer.name} leaves", heal, lambda: "left")

    def add_consumer(self) -> Injected | None:
        """Adds a consumer, which may replace a static member."""
        if len(self._consumers) >= MAX_CONSUMERS:
            return None
        name, topics = f"m{len(self._consumers)}", _random_subscription(self._cluster, 0.5)
        static = [(consumer.group_id, consumer.instance_id) for consumer in self._consumers if consumer.instance_id]
        group_id, instance_id = self._random.choice(static) if static and self._random.random() < 0.5 else ("g", "")
        self._consumers.append(SimulatedConsumer(self._cluster, name, group_id, topics, instance_id))
        return Injected(f"{name} joins")

    def subscribe(self) -> Injected | None:
        if (consumer := self._pick_consumer()) is None:
            return None
        topics = _random_subscription(self._cluster, 0.5) + (["missing"] if self._random.random() < 0.2 else [])
        consumer.subscribe(topics)
        return Injected(f"{consumer.name} subscribes to {topics}")

    def change_topics(self) -> Injected:
        cluster, name = self._cluster, f"t{self._random.randrange(4)}"
        if name in cluster.topics and self._random.random() < 0.4 and len(cluster.topics) > 1:
            cluster.delete_topic(name)
            return Injected(f"delete {name}")
        cluster.add_partitions(name, self._random.randint(1, 3))
        return Injected(f"add partitions to {name}")

    # The network

    def reset_streams(self) -> Injected | None:
        streams = [consumer.stream for consumer in self._consumers if consumer.stream is not None]
        for stream in streams:
            stream.reset()
        return Injected(f"reset {len(streams)} streams") if streams else None

    def stall_streams(self) -> Injected | None:
        """Delays heartbeats, and one request of each Kafka consumer, until the members may have reconnected."""
        streams = [consumer.stream for consumer in self._consumers if consumer.stream and self._random.random() < 0.5]
        for stream in streams:
            stream.stall(self._random.randrange(100_000, 4_000_000))
        for consumer in self._kafka_consumers:
            consumer.stall_us = self._random.randrange(100_000, 4_000_000)
        stalled = len(streams) + len(self._kafka_consumers)
        return Injected(f"stall {stalled} connections") if stalled else None

    def black_hole(self) -> Injected | None:
        consumer, black_holes = self._pick_consumer(), self._cluster.black_holes
        if consumer is None or (link := (consumer.name, self._cluster.partition.leader)) in black_holes:
            return None
        black_holes.add(link)
        return Injected(f"black hole {link}", lambda: black_holes.discard(link), lambda: "dropped")

    def lossy_network(self) -> Injected | None:
        """Loses and duplicates commits, offset fetches and their responses."""
        network = self._cluster.network
        if network.loss:
            return None
        network.loss, network.duplication = self._random.choice((0.05, 0.2)), self._random.choice((0.0, 0.2))

        def heal() -> None:
            network.loss = network.duplication = 0.0

        evidence = increase(lambda: network.lost + network.duplicated, "lost or duplicated messages")
        return Injected(f"lose {network.loss:.0%} of the messages", heal, evidence)

    def slow_network(self) -> Injected | None:
        """Delays and reorders commits, offset fetches and their responses."""
        network = self._cluster.network
        usual_us = network.delay_us_max
        if usual_us > 100_000:
            return None
        network.delay_us_max = self._random.choice((200_000, 1_500_000))

        def heal() -> None:
            network.delay_us_max = usual_us

        return Injected("slow network", heal, increase(lambda: network.sent, "delayed messages"))


def _random_subscription(cluster: Cluster, probability_of_all: float) -> list[str]:
    names, random = list(cluster.topics), cluster.random
    return names if random.random() < probability_of_all else random.sample(names, random.randint(1, len(names)))


def _restart(*nodes: Coordinator | SimulatedConsumer | KafkaConsumer) -> None:
    for node in nodes:
        if not node.process.alive:
            node.start()


def _pause(name: str, process: Process | CoordinatorProcess) -> Injected:
    process.pause()
    return Injected(f"pause {name}", process.resume, increase(lambda: process.waited, "delayed events"))
