"""The invariants of the backup. The checker restores every backup as soon as its entry is in the store.

* The ends of its partitions were their committed ends at one and the same instant.
* Each restored log has the committed records of that instant, or their latest values if the topic is compacted.
* It has the same open and aborted transactions.
* No object of a retained backup is ever deleted, and `restore_at` finds each older instant as it was.
* The instants reach back to the start of `backup.retention.ms`, or to the end of the cluster's first hour.
* While the newest entry has the clean mark, nothing is committed that its backup lacks.
"""

from __future__ import annotations

from random import Random

from rayqueue.common.format.backup import Backup, BackupEntry, BackupStore, StoredLog, extents_by_object
from rayqueue.server.backup import instants
from rayqueue.server.backup.restore import choose_backup, fill_log
from rayqueue.server.replication.unified_log import load_producers
from rayqueue.server.storage.log import Log, marker_path
from tests.server.replication.simulation.broker import DIRECTORY, WALL_CLOCK_START_MS, log_directory
from tests.server.replication.simulation.checker import Outcomes, Replica, decode_records
from tests.server.replication.simulation.file_system import SimulatedFiles
from tests.server.replication.simulation.world import World
from tests.simulation.memory_store import MemoryStore


class BackupChecker:
    """Observes the commits of a world and the objects of its store."""

    def __init__(self, world: World, objects: dict[str, bytes]) -> None:
        self._world = world
        self._checker = world.checker
        self._store = BackupStore(MemoryStore(objects))
        self._instants = {self._committed_ends()}
        self._entry: BackupEntry | None = None
        self._ends: tuple[int, ...] = ()
        self._needed: set[str] = set()
        self._objects_of: dict[Backup, set[str]] = {}
        self._checker.on_committed = self._committed

    def _committed_ends(self) -> tuple[int, ...]:
        return tuple(len(history.committed) for history in self._checker.histories)

    @property
    def _knows_truth(self) -> bool:
        return not any(history.had_unclean_election for history in self._checker.histories)

    def _committed(self) -> None:
        self._instants.add(self._committed_ends())
        self._check_mark()

    def _check_mark(self) -> None:
        if self._entry is not None and self._entry.has_shut_down and self._knows_truth:
            ends = self._committed_ends()
            assert self._ends == ends, f"lost write: the clean backup ends at {self._ends}, and the logs at {ends}."

    def check_store(self) -> None:
        """Checks the store after it may have changed."""
        entry = self._store.journal.newest()
        if entry is not None and entry != self._entry:
            self._check_entry(entry)
        missing = self._needed - self._store.stored_objects().keys()
        assert not missing, f"A retained backup has lost the objects {sorted(missing)}."

    def _check_entry(self, entry: BackupEntry) -> None:
        self._world.trace.add("backup", str(entry))
        self._entry = entry
        index = self._store.read_index(entry.backups[0])
        self._objects_of[entry.backups[0]] = {entry.backups[0].index.name, *extents_by_object(index.logs)}
        self._needed = set().union(*(self._objects_of[backup] for backup in entry.instants))
        self.check_store()
        self._check_window(entry)
        if entry.history.older and entry.sequence % 4 == 0:
            self._check_older_instant(Random(entry.sequence).choice(entry.history.older))
        ends = {stored.partition: stored.end_offset for stored in index.logs}
        self._ends = tuple(ends.get(number, 0) for number in range(len(self._checker.histories)))
        self._checker.counts["backups"] += 1
        self._checker.counts["clean marks"] += entry.has_shut_down
        if self._knows_truth:
            assert self._ends in self._instants, f"torn cut: the partitions never ended at {self._ends} together."
            self._check_mark()
            for stored in index.logs:
                self._check_log(stored, list(self._checker.histories[stored.partition].committed))

    def _check_window(self, entry: BackupEntry) -> None:
        now_ms = WALL_CLOCK_START_MS + self._world.scheduler.now_us // 1000
        window_start_ms = now_ms - self._world.coordinator.state.config.backup_retention_ms
        first_hour_end_ms = min(backup.taken_ms for backup in self._objects_of) + instants.HOUR_MS
        oldest = entry.instants[-1]
        assert oldest.taken_ms <= max(window_start_ms, first_hour_end_ms), f"No instant is older than {oldest}."

    def _check_older_instant(self, backup: Backup) -> None:
        chosen = choose_backup(self._store, "copy", backup.taken_ms)
        assert chosen.entry.backups[0] == backup, f"restore_at has chosen {chosen.entry.backups[0]}, not {backup}."
        self._checker.counts["older instants"] += 1
        if self._knows_truth:
            for stored in chosen.index.logs:
                self._check_log(stored, list(self._checker.histories[stored.partition].committed))

    def check_last_backup(self) -> None:
        """Checks that the store equals the logs of a sealed cluster, even after an unclean election."""
        assert self._entry is not None and self._entry.has_shut_down, "The last backup has no clean mark."
        for stored in self._store.read_index(self._entry.backups[0]).logs:
            leader = self._checker.replicas[
                self._world.coordinator.partitions[stored.partition].leader, stored.partition
            ]
            assert stored.end_offset == leader.end, f"The last backup ends at {stored.end_offset}, unlike {leader}."
            if not self._knows_truth and stored.start_offset >= leader.start:
                self._check_log(stored, leader.records)

    def _check_log(self, stored: StoredLog, records: list) -> None:
        number = stored.partition
        expected = Replica(-1, number, records, stored.start_offset, stored.end_offset)
        assert stored.start_offset <= self._checker.histories[number].deletable, f"{expected} starts too late."
        log = self._restore(stored)
        self._checker.check_content(expected, log)
        if self._knows_truth:
            self._check_transactions(expected, log)

    def _restore(self, stored: StoredLog) -> Log:
        """Returns the log as a broker finds it, even if its machine has lost power after the restore."""
        files = SimulatedFiles(Random(stored.end_offset), lambda: 0)
        files.format(DIRECTORY)
        directory = log_directory(stored.partition)
        arguments = files, directory, self._checker.schemas, self._world.config, marker_path(directory)
        log = Log.open(*arguments, unclean=False)
        fill_log(log, stored, lambda extent: self._store.read([extent])[0], 0, compresses=True)
        log.close()
        files.lose_power()
        log = Log.open(*arguments, unclean=False)
        assert (log.start_offset, log.end_offset) == (stored.start_offset, stored.end_offset)
        if stored.producers is not None:
            assert log.latest_snapshot() == (stored.start_offset, *self._store.read([stored.producers]))
        return log

    def _check_transactions(self, expected: Replica, log: Log) -> None:
        outcomes = Outcomes()
        for offset, record in enumerate(expected.records[: expected.end]):
            outcomes.add(offset, record)
        transactions = load_producers(log, 0).transactions
        transactions.forget_before(log.compacted_offset)  # A replica does this at its first periodic check.
        with_records = {producer for producer, offsets in outcomes.open.items() if offsets[-1] >= expected.start}
        assert with_records <= transactions.open.keys() <= outcomes.open.keys(), (
            f"torn transaction: {expected} has the open transactions {list(transactions.open)}, not {outcomes.open}."
        )
        offset = log.start_offset
        while (found := log.read(offset, 1 << 20, log.end_offset)) is not None:
            filtered = transactions.aborted.remove_from(found, log.schemas)
            visible = decode_records(filtered.entries, filtered.data, log.schemas)
            for present in decode_records(found.entries, found.data, log.schemas):
                is_aborted = outcomes.is_aborted(present)
                assert (present in visible) != is_aborted, f"dirty read: {expected} has another outcome at {present}."
            offset = found.next_offset
