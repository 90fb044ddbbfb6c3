"""`Ownership`, through which the active coordinator changes the journal of the backups and deletes their garbage.

Each entry is written in the same steps, and a crash can end them at any point::

    reserve its number in the metadata -> append it -> record it in the metadata -> delete the garbage
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from rayqueue.errors import (
    ClusterMismatch,
    ConfigError,
    CorruptRemoteObject,
    RayQueueError,
    RemoteLogFenced,
    RemoteStorageError,
)
from rayqueue.format.backup import (
    RETAINED_BACKUPS,
    Backup,
    BackupEntry,
    BackupIndex,
    BackupStore,
    extents_by_object,
    object_name,
)
from rayqueue.format.tiered.manifests import KEPT_ENTRIES
from rayqueue.metadata.records import BackupRecord
from rayqueue.metadata.state import ClusterState
from rayqueue.server.backup.cut import BackupServices, Cut, gather_all
from rayqueue.server.backup.pieces import StoredLogs, without_objects
from rayqueue.server.backup.tiered import TieredNeeds, combined_needs, needs_of
from rayqueue.server.controller.backup import UpdateBackup

log = logging.getLogger(__name__)

# A listing finds the objects that failed attempts have left, and those that the store has lost.
LISTING_INTERVAL_MS = 3_600_000
CONCURRENT_DELETIONS = 8

_CONTINUE_ADVICE = (
    "To continue with the data of this cluster, run 'rayqueue config set backup.uri=URI' with a new location."
)


@dataclass(frozen=True)
class Retained:
    """A retained backup, with its index, the names of all its objects, and its tiered history."""

    backup: Backup
    index: BackupIndex
    objects: frozenset[str]
    tiered: TieredNeeds


def _retained(backup: Backup, index: BackupIndex) -> Retained:
    return Retained(backup, index, frozenset([backup.index.name, *extents_by_object(index.logs)]), needs_of(index))


def check_owner(record: BackupRecord, entry: BackupEntry | None, state: ClusterState) -> None:
    """Checks that a cluster may write its backups to a store whose newest entry is `entry`.

    Raises:
        ClusterMismatch: The store has the backup of another cluster.
        RemoteLogFenced: A restore has replaced the cluster, or its disks are older than the backup.
    """
    uri = record.uri
    if entry is None:
        return
    if entry.cluster_id != state.cluster_id:
        raise ClusterMismatch(
            f"{uri} has the backup of cluster {entry.cluster_id}, and this is cluster {state.cluster_id}. Choose "
            "another backup.uri. To restore that backup, start with an empty data directory."
        )
    if entry.owner != state.backup_owner:
        raise RemoteLogFenced(
            f"Another cluster has restored the backup in {uri}, and has replaced this one. Point the clients to that "
            f"cluster. If it is gone, start with an empty data directory to restore it. {_CONTINUE_ADVICE}"
        )
    if entry.sequence > record.reserved:
        raise RemoteLogFenced(
            f"The disks of this cluster are older than its backup in {uri}. To continue from the backup, shut the "
            f"cluster down, and start with an empty data directory. {_CONTINUE_ADVICE}"
        )


def check_new_location(uri: str, state: ClusterState) -> None:
    """Raises `ConfigError` if an existing cluster cannot start to write its backups to a location. It blocks."""
    try:
        check_owner(state.backup.moved_to(uri), BackupStore.open(uri).newest(), state)
    except RayQueueError as error:
        raise ConfigError(f"Cannot use backup.uri={uri}. {error}") from error


class Ownership:
    """What the active coordinator knows about its store. Only one coroutine may use it at a time.

    Attributes:
        record: The cluster's `BackupRecord`. The object must not be used after another party has changed that.
        entry: The newest entry, or None if there is none.
        retained: The readable backups of that entry.
        logs: The pieces that the next backup can use. They include those of cuts that have failed.
    """

    def __init__(self, services: BackupServices) -> None:
        self.record = services.image.state.backup
        self.entry: BackupEntry | None = None
        self.retained: list[Retained] = []
        self.logs: StoredLogs = {}
        self._services = services
        self._store = services.open_store(self.record.uri)
        self._is_checked = False
        self._listed_ms: int | None = None
        self._candidates: dict[str, int] = {}  # The objects that may be garbage once an entry with that number exists.

    @property
    def next_sequence(self) -> int:
        """The number of the next entry."""
        return 1 if self.entry is None else self.entry.sequence + 1

    async def update(self, **changes: Any) -> None:
        """Changes `record`. Even without changes, it confirms that the coordinator is still active."""
        changed = replace(self.record, **changes)
        await self._services.submit(UpdateBackup(self.record, changed))
        self.record = changed

    # Reading the journal

    async def refresh(self) -> None:
        """Confirms that the cluster owns the store, and reads an entry that this object does not know.

        Raises:
            RemoteLogFenced: The disks are older than the backup. The cluster has stopped accepting writes.
            RayQueueError: The store has failed, is damaged, or belongs to another cluster.
        """
        run = self._services.run
        if self.entry is None or self.entry.sequence != max(await run(self._store.journal.sequences), default=0):
            entry = await run(self._store.newest)
            try:
                self._check_entry(entry)
            except RemoteLogFenced as error:
                await self.update(fenced=str(error), seal="", sealed_by=())
                raise
            if entry is not None:
                await self._load(entry)
        if not self.record.has_backup and not self._is_checked:
            await self._services.check_store(self.record.uri)
            self._is_checked = True
        if self.entry is not None and self.record.has_backup and self.record.sequence < self.entry.sequence:
            await self._record_entry()

    def _check_entry(self, entry: BackupEntry | None) -> None:
        record = self.record
        check_owner(record, entry, self._services.image.state)
        sequence = 0 if entry is None else entry.sequence
        if sequence < record.sequence:
            raise RemoteStorageError(
                f"{record.uri} lacks the last backup that this cluster has written. Check that the store is "
                f"mounted. {_CONTINUE_ADVICE}"
            )

    async def _load(self, entry: BackupEntry) -> None:
        retained = []
        for backup in entry.backups:
            try:
                index = await self._services.run(self._store.read_index, backup)
            except CorruptRemoteObject as error:
                log.warning("Backup %d is damaged, and the next one replaces it: %s", backup.number, error)
            else:
                retained.append(await self._services.run(_retained, backup, index))
        self.entry = entry
        self.retained = retained
        self.logs = {}
        self._listed_ms = None
        if self.record.has_backup and retained and retained[0].backup == entry.backups[0]:
            self.logs = {stored.key: stored for stored in retained[0].index.logs}

    def request_listing(self) -> None:
        """Makes the next call of `list_if_due` list the objects."""
        self._listed_ms = None

    async def list_if_due(self) -> None:
        """Compares the objects with what should exist. The next backup uploads the content of missing ones again."""
        now_ms = self._services.wall_ms()
        if self._listed_ms is not None and abs(now_ms - self._listed_ms) < LISTING_INTERVAL_MS:
            return
        stored = await self._services.run(self._store.stored_objects)
        used = await self._services.run(extents_by_object, self.logs.values())
        if missing := used.keys() - stored.keys():
            log.warning("%d objects of the backup are missing, so their records are uploaded again", len(missing))
            self.logs = without_objects(self.logs, missing)
        self.retained = [one for one in self.retained if one.objects <= stored.keys()]
        if self.entry is not None:
            await self._services.run(self._store.journal.prune, self.entry.sequence)
        self._candidates = stored
        self._listed_ms = now_ms

    # Writing the journal

    def is_newest(self, index: BackupIndex) -> bool:
        """Returns whether the newest backup is readable and has this content."""
        if self.entry is None or not self.retained or not self.record.has_backup:
            return False
        return self.retained[0].backup == self.entry.backups[0] and self.retained[0].index == index

    async def add_backup(self, cut: Cut, index: BackupIndex, has_shut_down: bool) -> None:
        """Commits a backup whose pieces have been uploaded."""
        services = self._services
        sequence = self.next_sequence
        name = object_name(sequence, services.random_id(), "index")
        extent = await services.run(self._store.write_index, name, index)
        size = extent.size + await services.run(_total_size, index)
        backup = Backup(number=sequence, taken_ms=cut.taken_ms, size=size, index=extent)
        retained = [await services.run(_retained, backup, index), *self.retained][:RETAINED_BACKUPS]
        entry = BackupEntry(
            sequence=sequence,
            generation=sequence,
            cluster_id=cut.state.cluster_id,
            owner=cut.state.backup_owner,
            backups=tuple(one.backup for one in retained),
            counters=cut.counters,
            has_shut_down=has_shut_down,
        )
        if self.entry is not None:
            counters = cut.counters.at_least(self.entry.counters)
            entry = replace(entry, generation=self.entry.generation, counters=counters)
        await self._append(entry)
        for previous in self.retained:
            self._candidates.update(dict.fromkeys(previous.objects, previous.backup.number))
        self.retained = retained
        await self._record_entry()

    async def set_mark(self, has_shut_down: bool) -> None:
        """Appends an entry with the same backups. Its number makes any write that is under way fail."""
        assert self.entry is not None
        await self._append(replace(self.entry, sequence=self.next_sequence, has_shut_down=has_shut_down))
        # The objects of failed cuts had the number of this entry, so they are garbage now.
        uploaded = extents_by_object(self.logs.values()).keys()
        self.logs = without_objects(self.logs, uploaded - self._needed_objects())
        if self.record.has_backup:
            await self._record_entry()

    async def _append(self, entry: BackupEntry) -> None:
        await self.update(reserved=entry.sequence)
        await self._services.run(self._store.journal.append, entry)
        self.entry = entry

    async def _record_entry(self) -> None:
        assert self.entry is not None
        is_readable = len(self.retained) == len(self.entry.backups)  # Otherwise all tiered files stay.
        needs = combined_needs([one.tiered for one in self.retained] if is_readable else [])
        await self.update(
            sequence=self.entry.sequence,
            taken_ms=self.entry.backups[0].taken_ms,
            oldest_manifests=needs.oldest_manifests,
            released_deletions=tuple(sorted(needs.released_deletions)),
        )

    # Garbage

    def _needed_objects(self) -> frozenset[str]:
        return frozenset[str]().union(*(one.objects for one in self.retained))

    async def collect_garbage(self) -> None:
        """Deletes the objects that no entry from the newest one on can need."""
        entry = self.entry
        if entry is None or len(self.retained) < len(entry.backups) or not self._candidates:
            return
        run = self._services.run
        needed = self._needed_objects()
        garbage = []
        later = {}
        for name, sequence in self._candidates.items():
            if sequence > entry.sequence:
                later[name] = sequence
            elif name not in needed:
                garbage.append(name)
        garbage.sort()
        for first in range(0, len(garbage), CONCURRENT_DELETIONS):
            await gather_all(run(self._store.delete, name) for name in garbage[first : first + CONCURRENT_DELETIONS])
        if entry.sequence % KEPT_ENTRIES == 0:
            await run(self._store.journal.prune, entry.sequence)
        self._candidates = later


def _total_size(index: BackupIndex) -> int:
    size = 0
    for stored in index.logs:
        size += sum(extent.size for extent in stored.extents())
    return size
