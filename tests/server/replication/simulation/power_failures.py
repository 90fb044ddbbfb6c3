"""A run of the partition simulation in which all machines lose power again and again, in the middle of file operations.

The cluster is small, and often has one replica of each partition, so that replication cannot hide a loss. A broker has
up to three replica actors, and several partitions share each journal. Besides the invariants of the checker, a run
verifies these rules:

* A log becomes suspect or offline only if its own files have failed, or if its journal was lost with the page cache.
* Every journal is deleted in the end, and a clean shutdown leaves none.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from random import Random

from rayqueue.common.protocol.controller import ElectLeadersRequest
from rayqueue.server.replication.log_health import LogHealth
from rayqueue.server.storage import journal_replay
from rayqueue.server.storage.cleaner import LogCleaner
from rayqueue.server.storage.journal_file import JournalFile
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.quarantine import Quarantines
from tests.server.replication.simulation.broker import JOURNALS, Broker, log_directory
from tests.server.replication.simulation.checker import Replica
from tests.server.replication.simulation.faults import Faults
from tests.server.replication.simulation.simulation import COMPACTION
from tests.server.replication.simulation.world import World
from tests.simulation.framework import Injected, Nemesis, Result, increase, problem_of

PARTITIONS = 3
MAX_POOL_SIZE = 3
MIN_ACKS = 100
MIN_POWER_FAILURES = 5
MAX_FAULTS_S = 10.0
KINDS_PER_RUN = 3
KINDS = (
    "kill",
    "kill one actor",
    "crash during write",
    "clean restart",
    "pool size change",
    "delete records",
    "slow disk",
    "full disk",
    "failing journal",
    "hanging journal",
    "failing log",
    "hanging log",
    "lost journal",
)
KINDS_FOR_SEVERAL_BROKERS = ("reassignment", "reassignment and return", "deposed leader", "zombie leader")

# The functions of each activity, and the typical probability that the power fails at one of its file operations.
ACTIVITIES = {
    "an append": ([Log.append], 0.002),
    "a roll": ([Log._close_active_segment, Log.write_snapshot], 0.01),
    "a flush": ([Log.flush, Log.close], 0.002),
    "a write of a journal": ([JournalFile.write], 0.005),
    "the creation of a journal": ([JournalFile.create], 0.01),
    "the removal of a journal": ([journal_replay.remove_unnamed_journals], 0.02),
    "a truncation": ([Log.truncate, Log.reset], 0.1),
    "a compaction": ([LogCleaner.clean], 0.01),
    "a compression": ([Log.install_compressed], 0.005),
    "a deletion of records": ([Log.delete_before, Log.trim_first_segment], 0.02),
    "a deletion of a replica": ([Quarantines.remove_replica], 0.1),
    "a quarantine": ([Quarantines.add_log, Quarantines.add_tail, Quarantines.resolve], 0.05),
    "a replay": ([journal_replay.JournalReplay.replay_and_leave], 0.02),
    "a recovery": ([LogHealth._recover], 0.005),
}
_ACTIVITY_BY_FUNCTION = {one.__qualname__: name for name, (functions, _) in ACTIVITIES.items() for one in functions}


def _current_activity() -> str | None:
    """Returns the innermost of the `ACTIVITIES` on the call stack of the current event."""
    frame = sys._getframe()
    while frame is not None and frame.f_code.co_qualname != "Scheduler.run":
        if activity := _ACTIVITY_BY_FUNCTION.get(frame.f_code.co_qualname):
            return activity
        frame = frame.f_back
    return None


class JournalFaults(Faults):
    """Adds the faults that concern a journal, or only one of its logs.

    Attributes:
        harmed: The replicas that have a reason to become suspect, by broker id and partition.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.harmed: set[tuple[int, int]] = set()
        self._fragile = self._random.choice(self._brokers)  # The other brokers keep a copy of what this one loses.

    def power_failure(self, victim: Broker) -> Injected:
        """Cuts the power of all machines. Each starts again soon."""
        for broker in self._brokers:
            broker.lose_power(may_lose_acknowledged=False)
            broker.restart_soon(100_000)
        return Injected("power failure of all machines")

    def kill_one_actor(self, victim: Broker) -> Injected:
        slot = self._random.randrange(len(victim.processes))
        victim.replace_process(slot)
        return Injected(f"kill slot {slot} of broker {victim.broker_id}")

    def pool_size_change(self, victim: Broker) -> Injected:
        victim.pool_size = self._random.choice([n for n in range(1, MAX_POOL_SIZE + 1) if n != victim.pool_size])
        ended = self._random.choice((self.power_failure, self.quick_restart, self.clean_restart))(victim)
        return Injected(f"give {victim} {victim.pool_size} replica actors, and {ended.text}", ended.heal)

    def reassignment_and_return(self, victim: Broker) -> Injected:
        """Moves a partition, and later moves it back, possibly while its old log is being deleted."""
        record = self._random.choice(self._coordinator.partitions)
        target = self._random.sample(list(self._world.brokers), record.replication_factor)
        moved = self._reassign(record.partition, target)
        replicas = record.replicas[: record.replication_factor]
        return Injected(moved.text, lambda: self._reassign(record.partition, replicas), moved.proof)

    def deposed_leader(self, victim: Broker) -> Injected:
        """Moves the leaderships of a broker while its batches are delayed, so that it truncates journaled records."""
        remove_delay = self._network.slow([(victim.broker_id, peer) for peer in self._peers(victim)], 200_000)
        for record in self._coordinator.partitions:
            if record.leader == victim.broker_id and not record.target:
                self._reassign(record.partition, sorted(record.replicas, key=lambda one: one == victim.broker_id))
        self._later(20_000, 80_000, self._coordinator.call, ElectLeadersRequest(None))
        self._later(80_000, 100_000, remove_delay)
        proof = increase(lambda: self._world.checker.counts["truncations"], "truncations")
        return Injected(f"depose {victim}", proof=proof)

    def _fail(self, victim: Broker, directory: str, rate: float) -> Injected | None:
        files = victim.files
        if files.has_io_error is not None:
            return None
        files.has_io_error = lambda path: path.startswith(directory) and self._random.random() < rate
        proof = increase(lambda: files.errors, "operations failed")
        return Injected(f"fail {directory} on {victim}", lambda: setattr(files, "has_io_error", None), proof)

    def _hang(self, victim: Broker, directory: str) -> Injected:
        victim.hanging_directory = directory
        return Injected(f"hang {directory} on {victim}", lambda: setattr(victim, "hanging_directory", ""))

    def failing_journal(self, victim: Broker) -> Injected | None:
        return self._fail(victim, JOURNALS, self._random.choice((0.1, 1.0)))

    def hanging_journal(self, victim: Broker) -> Injected:
        return self._hang(victim, JOURNALS)

    def hanging_log(self, victim: Broker) -> Injected:
        return self._hang(victim, log_directory(self._random.randrange(PARTITIONS)))

    def _has_other_copies(self, victim: Broker) -> bool:
        records = self._coordinator.partitions
        return all(record.replication_factor > 1 for record in records) and self._may_lose_records(victim)

    def failing_log(self, victim: Broker) -> Injected | None:
        """Makes the writes and fsyncs of one log fail. The checker still requires the records that were synced."""
        victim, index = self._fragile, self._random.randrange(PARTITIONS)
        if not self._has_other_copies(victim):
            return None
        self.harmed.add((victim.broker_id, index))
        return self._fail(victim, log_directory(index), self._random.choice((0.1, 0.3)))

    def lost_journal(self, victim: Broker) -> Injected | None:
        """Removes a journal during a power failure. A log that needed it must not be opened without its records."""
        victim = self._fragile
        if not victim.journals or not self._has_other_copies(victim):
            return None
        self.power_failure(victim)
        name = self._random.choice(victim.journals or [""])
        self.harmed.update((victim.broker_id, index) for index in range(PARTITIONS))
        victim.files.unlink_durably(f"{JOURNALS}/{name}")
        return Injected(f"power failure, in which {victim} loses the journal {name}")


class PowerFailures:
    """One run. The arguments are those of `Simulation`, and `kinds` has the faults besides the power failures."""

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self._seed = seed
        random = Random(seed)
        brokers, factor = random.choice(((1, 1), (1, 1), (1, 1), (2, 1), (2, 2), (3, 2), (3, 3)))
        settings: dict[str, object] = {"segment.bytes": random.choice((6_000, 20_000, 1 << 30))}
        settings |= {"min.insync.replicas": min(2, factor)}
        settings |= random.choice(({}, {}, {}, {"retention.records": 10}, COMPACTION | {"segment.bytes": 8_000}))
        settings |= random.choice(({}, {}, {}, {}, {}, {"flush.messages": 4}))
        if not kinds:
            kinds = random.sample(KINDS, KINDS_PER_RUN) + random.sample(KINDS_FOR_SEVERAL_BROKERS, min(2, brokers - 1))
        world = self._world = World(
            random, settings, PARTITIONS, brokers, trace, replication_factor=factor, pool_size=MAX_POOL_SIZE
        )
        world.trace.add("settings", f"{settings}, {factor} of {brokers} brokers, faults {kinds}")
        for history in world.checker.histories:  # A topic that opts out can lose what its replicas have not synced.
            history.had_unclean_election = world.config.flush_messages != 1
        world.checker.on_unusable = self._check_excuse
        for broker in world.brokers.values():
            broker.pool_size = random.choice((1, 1, 2))
            broker.files.on_change = self._maybe_cut_power
        # A run that spares the frequent activities lasts long enough between two failures to reach the rare ones.
        self._intensity = {activity: random.choice((0.1, 0.3, 2.0)) for activity in ACTIVITIES}
        self._faults = JournalFaults(world)
        by_name = {kind: self._faults.by_name(kind) for kind in (*kinds, "power failure")}
        self._nemesis = Nemesis(world.scheduler, random, world.trace, by_name, 600_000, 1_200_000)

    def run(self) -> Result:
        """Runs the simulation. A failure of the simulated code is reported in the result."""
        with self._world as world:
            problem = problem_of(world.trace, self._check_safety, self._check_recovery, self._check_shutdown)
        return Result(
            simulation="power-failures",
            seed=self._seed,
            problem=problem,
            counts=dict(world.checker.counts),
            faults=self._nemesis.in_effect,
            events=world.scheduler.steps,
            virtual_s=world.scheduler.now_us / 1e6,
            trace=world.trace.lines,
        )

    def _maybe_cut_power(self) -> None:
        world, activity = self._world, _current_activity()
        if activity is None or world.random.random() >= ACTIVITIES[activity][1] * self._intensity[activity]:
            return
        if world.random.random() < 0.7:
            self._cut_power(f"during {activity}")
        else:  # The activity may have finished by then, and nothing else has flushed its log.
            world.scheduler.after(world.random.randint(1, 2_000), self._cut_power, f"after {activity}")

    def _cut_power(self, moment: str) -> None:
        self._world.trace.add("nemesis", f"power failure {moment}")
        self._world.checker.counts[moment] += 1
        self._faults.power_failure(self._world.brokers[1])

    def _check_excuse(self, replica: Replica, reason: str, is_suspect: bool) -> None:
        is_waiting_for_room = "No space left" in reason and not is_suspect
        is_harmed = (replica.broker_id, replica.index) in self._faults.harmed
        assert is_waiting_for_room or is_harmed, f"{replica} is unusable, although its files are intact: {reason}"

    def _check_safety(self) -> None:
        world = self._world
        for index in range(PARTITIONS):
            producer = world.new_producer(index, index)
            producer.think_s, producer.slowdown_s = 0.05, 0.001
            world.loop.spawn(producer.run())
        self._nemesis.start()
        broker, counts = world.brokers[1], world.checker.counts
        world.run_until(lambda: broker.boots >= MIN_POWER_FAILURES and counts["acks"] >= MIN_ACKS, MAX_FAULTS_S)

    def _check_recovery(self) -> None:
        world = self._world
        world.trace.add("phase", "recovery")
        self._nemesis.heal()
        for broker in world.brokers.values():
            broker.files.on_change = None
        world.run_for(0.01)  # A power failure that was scheduled has happened by now.
        world.start_brokers()
        for producer in world.producers:
            producer.idle = True
        for index in range(PARTITIONS):
            world.loop.spawn(world.new_consumer(index).run())
        world.converge()

    def _check_shutdown(self) -> None:
        world = self._world
        world.trace.add("phase", "shutdown")
        for broker in world.brokers.values():
            broker.stop()
        assert world.run_until(lambda: not any(broker.alive for broker in world.brokers.values())), "A stop hangs."
        for broker in world.brokers.values():
            assert not broker.journals or broker.quarantines, (
                f"Broker {broker} has left the journals {broker.journals}."
            )
