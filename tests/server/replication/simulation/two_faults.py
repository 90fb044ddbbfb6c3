"""A run of the partition simulation in which two faults destroy data, which is outside the guarantees.

The partition may then lose acknowledged records, but the servers must not add to that loss. Each acknowledged record
must be readable, or remain on a disk while the status reports it, unless the faults have destroyed all of its copies.
The checker reads the files of all brokers to find those copies.

Harmless faults and reassignments go on before, between and after the two faults. No operator repairs anything.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from random import Random

from rayqueue.common.format.batch_header import NO_PRODUCER
from rayqueue.common.format.log.checkpoint import Checkpoint, offset_path, read_checkpoint
from rayqueue.common.format.log.segment import DATA_SUFFIX, InvalidMessage, ScannedBatch, SegmentScanner
from rayqueue.common.format.log.segment_file import SegmentFile, segment_offsets
from rayqueue.errors import CorruptLog
from rayqueue.server.storage.log import DELETED_SUFFIX
from tests.server.replication.simulation.broker import DIRECTORY, Broker, log_directory
from tests.server.replication.simulation.checker import KeyValue
from tests.server.replication.simulation.faults import Faults
from tests.server.replication.simulation.world import World
from tests.simulation.framework import Injected, Nemesis, Result, problem_of

DESTRUCTIVE_KINDS = (
    *["power loss", "damaged file"] * 3,
    *["power failure"] * 2,
    "lost disk",
    "damage while stopped",
    "lost files",
    "failing disk",
)
HARMLESS_KINDS = ("kill", "clean restart", "pause", "partition", "late metadata", "full disk", "preferred election")
LOG = log_directory(0)


class UnlimitedFaults(Faults):
    """Faults that do not spare the last copy of a record."""

    def _may_lose_records(self, victim: Broker) -> bool:
        return True

    def power_loss(self, victim: Broker) -> Injected:
        victim.lose_power(may_lose_acknowledged=True)
        return Injected(f"power loss of {victim}", victim.start, lambda: "rebooted")

    def power_failure(self, victim: Broker) -> Injected:
        """Cuts the power of all machines that are running."""
        for broker in self._brokers:
            if broker.alive:
                broker.lose_power(may_lose_acknowledged=True)
        return Injected("power loss of all", self._start_in_random_order, lambda: "rebooted")


class TwoFaults:
    """One run. The arguments are those of `Simulation`, and `kinds` has the faults that destroy data.

    If `kinds` also has "reassignment", that is the only harmless fault.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self._seed = seed
        self._kinds = [kind for kind in kinds if kind != "reassignment"] or DESTRUCTIVE_KINDS
        random = Random(seed)
        factor = random.choice((2, 2, 3))
        settings = {"segment.bytes": random.choice((4_000, 1 << 30)), "min.insync.replicas": random.choice((1, 2, 2))}
        settings["flush.messages"] = -1  # A power loss would otherwise destroy no acknowledged record.
        harmless = [random.choice(HARMLESS_KINDS), random.choice(("reassignment", random.choice(HARMLESS_KINDS)))]
        if "reassignment" in kinds:
            harmless = ["reassignment"]
        brokers = factor + ("reassignment" in harmless)
        world = self._world = World(random, settings, 1, brokers, trace, scrubs=True, replication_factor=factor)
        world.trace.add("settings", f"{settings}, {factor} replicas, faults {harmless}")
        world.checker.on_acknowledged = self._acknowledged
        world.checker.histories[0].had_unclean_election = True  # The two faults can change the committed log.
        self._faults = UnlimitedFaults(world)
        by_name = {kind: self._faults.by_name(kind) for kind in harmless}
        self._nemesis = Nemesis(world.scheduler, random, world.trace, by_name, 600_000, 3_000_000)
        self._injected: list[Injected] = []
        self._required: set[KeyValue] = set()  # The acknowledged records of which the faults have left a copy.

    def run(self) -> Result:
        """Runs the simulation. A failure of the simulated code is reported in the result."""
        with self._world as world:
            problem = problem_of(world.trace, self._check_safety, self._check_outcome)
        return Result(
            simulation="two-faults",
            seed=self._seed,
            problem=problem,
            counts=dict(world.checker.counts),
            faults=[injected.text for injected in self._injected],
            events=world.scheduler.steps,
            virtual_s=world.scheduler.now_us / 1e6,
            trace=world.trace.lines,
        )

    def _check_safety(self) -> None:
        world, random = self._world, self._world.random
        for producer_id in (0, 1, NO_PRODUCER):
            world.loop.spawn(world.new_producer(0, producer_id).run())
        world.loop.spawn(world.new_consumer(0).run())
        world.run_until(lambda: world.checker.counts["acks"] >= 5)
        self._nemesis.start()
        world.run_for(random.uniform(0, 1.5))
        if random.random() < 0.6:  # A replica that is out of sync can have the only copy of what the others lose.
            absent = random.choice(list(world.brokers.values()))
            absent.kill()
            world.scheduler.after(random.randint(500_000, 4_000_000), absent.start)
            world.run_for(0.3)
        while len(self._injected) < 2:
            self._check_on_disk()
            kind = random.choice(self._kinds)
            if injected := self._faults.by_name(kind)():
                world.trace.add("nemesis", f"{kind}: {injected.text}")
                self._injected.append(injected)
                self._required &= self._on_any_disk()
                world.scheduler.after(random.choice((10_000, 500_000, 2_000_000)), injected.heal)
            world.run_for(random.choice((0.001, 0.05, 0.5)))
        world.run_for(3.0)
        self._nemesis.heal()
        for producer in world.producers:
            producer.idle = True
        for _ in range(3):  # Each reading can make another replica suspect.
            world.start_brokers()
            world.loop.call_soon(world.consumers[0].rewind)
            world.run_for(2.5)
        self._check_on_disk()

    def _acknowledged(self, records: list[KeyValue]) -> None:
        # A response can arrive after the faults have destroyed its records.
        self._required |= self._on_any_disk().intersection(records) if self._injected else set(records)

    def _check_on_disk(self) -> None:
        deleted = sorted(self._required - self._on_any_disk())
        assert not deleted, f"The servers have deleted all copies of the acknowledged records {deleted}."

    def _check_outcome(self) -> None:
        """Waits until each record that the leader lacks is reported."""
        self._world.run_until(lambda: not self._unreported(), 30.0)
        self._check_on_disk()
        assert not self._unreported(), f"The leader lacks {sorted(self._unreported())}, and nothing reports that."
        kept = [one for broker in self._world.brokers.values() for one in broker.quarantines if one.is_kept]
        self._world.checker.counts["kept quarantines"] = len(kept)

    def _unreported(self) -> set[KeyValue]:
        """Returns the required records that are neither readable nor in a directory that the status reports."""
        record = self._world.coordinator.partitions[0]
        leader = self._world.brokers.get(record.leader)
        unreported = self._required - (self._records_in(leader, LOG) if leader and leader.leaderships else set())
        for broker in self._world.brokers.values():
            manager = broker.process.manager
            problems = "" if manager is None else " ".join(manager.problems())
            for quarantine in broker.quarantines:
                # A pending quarantine waits for a leader that is suspect or missing, which the status reports.
                is_waiting = leader is None or record.leader in record.suspect
                if quarantine.path in problems if quarantine.is_kept else is_waiting:
                    lost_offset = quarantine.lost_offset or 0
                    unreported -= self._records_in(broker, quarantine.path, lost_offset)
            has_problem = any(one.problem for one in broker.process.partitions)
            # The status reports a leader whose repair waits, and a reader of the damaged batch moves the leadership.
            awaits_repair = leader is not None and any(one.health.postponed_damage for one in leader.partitions)
            if leader is None or record.suspect or has_problem or (awaits_repair and broker.broker_id in record.isr):
                unreported -= self._records_in(broker, LOG)
        return unreported

    # The files

    def _on_any_disk(self) -> set[KeyValue]:
        records: set[KeyValue] = set()
        for broker in self._world.brokers.values():
            for name in broker.files.list_directory(f"{DIRECTORY}/partitions") or []:
                if not name.endswith(DELETED_SUFFIX):
                    records |= self._records_in(broker, f"{DIRECTORY}/partitions/{name}")
        return records

    def _records_in(self, broker: Broker, directory: str, start_offset: int = 0) -> set[KeyValue]:
        """Returns the records of the intact batches in a directory."""
        checkpoint = Checkpoint()
        with contextlib.suppress(CorruptLog):
            checkpoint = read_checkpoint(broker.files, directory) or checkpoint
        records: set[KeyValue] = set()
        next_offset = 0
        for scanned in _intact_batches(broker, directory):
            header = scanned.batch.header
            # A power loss destroys the unsynced batches behind a hole too, because no log can have a hole.
            follows_unsynced_hole = header.base_offset > next_offset >= checkpoint.recovery_point
            if follows_unsynced_hole and broker.boots and directory == LOG:
                break
            next_offset = header.last_offset + 1
            if header.last_offset >= start_offset:
                records.update(self._world.checker.produced[bytes(scanned.batch.body)])
        return records


def _intact_batches(broker: Broker, directory: str) -> Iterator[ScannedBatch]:
    for base in segment_offsets(broker.files.list_directory(directory) or [], DATA_SUFFIX):
        file = SegmentFile.find(broker.files, offset_path(directory, base, DATA_SUFFIX))
        scanner = SegmentScanner(file.open(fills_damage=True), file.size())
        position = 0
        while not scanner.ends_at(position := scanner.find_batch(position + 8)):
            with contextlib.suppress(InvalidMessage):
                if (scanned := scanner.batch_at(position)).valid:
                    yield scanned
