"""`Ownership`, through which the active coordinator changes the journal of the backups and deletes their garbage.

Each entry is written in the same steps, and a crash can end them at any point::

    reserve its number in the metadata -> append it -> record it in the metadata -> delete the garbage

An index can have a million pieces. Whatever visits them runs on a thread, because the loop also serves the heartbeats.

A backup counts when an entry of the `Journal` names it. The entry is written after all of its objects, and its counters
never go back. An entry has the owner, the two newest backups, the older instants, and the clean mark. A conditional
write adds the next number, so a former owner cannot commit. The name of an object has the number of the entry that is
meant to add it. Once entry N exists, an object up to that number is garbage unless entry N needs it.

The coordinator reserves each number in the metadata before it writes the entry. An entry with a higher number or
another owner therefore proves that the disks are older than the backup. The cluster then stops accepting writes.

A clean end
-----------

1. The coordinator *seals* the cluster with a metadata record. The leaders then reject all appends and deletions, and
   the controller rejects the changes of clients.
2. When all leaders have applied that record and committed their logs, the coordinator takes a backup with the clean
   mark.
3. The seal ends only after a further entry without the mark has been written. That happens at the next start, or after
   a minute if the shutdown was abandoned.

While the newest entry has the mark, no cluster has therefore acknowledged a write that the backup lacks. The exception
is the operator's override, which changes `backup.uri` on the running, sealed cluster. A start cannot do that.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from rayqueue.common.format.backup import (
    RETAINED_BACKUPS,
    Backup,
    BackupEntry,
    BackupIndex,
    BackupStore,
    History,
    extents_by_object,
    object_name,
    request_key,
)
from rayqueue.common.format.tiered.manifests import KEPT_ENTRIES
from rayqueue.common.format.tiered.retries import is_archived
from rayqueue.common.metadata.records import BackupRecord, OlderInstantsRecord, TopicRecord, decode_record
from rayqueue.common.metadata.state import ClusterState
from rayqueue.errors import (
    ClusterMismatch,
    ConfigError,
    CorruptRemoteObject,
    RayQueueError,
    RemoteLogFenced,
    RemoteStorageError,
    StorageError,
)
from rayqueue.server.backup.archive import read_oldest
from rayqueue.server.backup.cut import BackupServices, Cut, gather_all
from rayqueue.server.backup.instants import ObjectUsers, count_recent, retain
from rayqueue.server.backup.pieces import StoredLogs, without_objects
from rayqueue.server.backup.tiered import TieredNeeds, combined_needs, needs_of, older_manifests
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
    """A backup with its index, the names of all its objects, the ids of its topics, and its tiered history."""

    backup: Backup
    index: BackupIndex
    objects: frozenset[str]
    topic_ids: frozenset[bytes]
    tiered: TieredNeeds


def _retained(backup: Backup, index: BackupIndex) -> Retained:
    objects = frozenset([backup.index.name, *extents_by_object(index.logs)])
    records = map(decode_record, index.records)
    topic_ids = frozenset(record.topic_id for record in records if isinstance(record, TopicRecord))
    return Retained(backup, index, objects, topic_ids, needs_of(index))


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
    """The active coordinator's view of its store. Only `delete_garbage` may run concurrently with other methods.

    Attributes:
        record: The cluster's `BackupRecord`. The object must not be used after another party has changed that.
        entry: The newest entry, or None if there is none.
        retained: The readable ones among its two newest backups.
        logs: The pieces that the next backup can use. They include those of cuts that have failed.
        problems: The reasons, as of the last listing, why a restore could not read the objects that exist.
    """

    def __init__(self, services: BackupServices) -> None:
        self.record = services.image.state.backup
        self.entry: BackupEntry | None = None
        self.retained: list[Retained] = []
        self.logs: StoredLogs = {}
        self.problems: list[str] = []
        self._services = services
        self._store = services.open_store(self.record.uri)
        self._is_checked = False
        self._listed_ms: int | None = None
        self._users = ObjectUsers()
        self._tiered: dict[int, TieredNeeds] = {}  # By the number of each instant whose index has been read.
        self._damaged: set[int] = set()  # The instants whose index is not read again before the next listing.
        self._deleted: list[str] = []  # The objects that `_users` must forget.
        self._requests: dict[str, int] = {}  # See `BackupStore.requests`.
        self._pruned_sequence = 0

    @property
    def next_sequence(self) -> int:
        """The number of the next entry."""
        return 1 if self.entry is None else self.entry.sequence + 1

    async def update(self, older_instants: OlderInstantsRecord | None = None, **changes: Any) -> None:
        """Changes `record`. Even without changes, it confirms that the coordinator is still active."""
        changed = replace(self.record, **changes)
        await self._services.submit(UpdateBackup(self.record, changed, older_instants))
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
            await self.record_entry()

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
        self._requests = await self._services.run(self._store.requests)
        retained = []
        for backup in entry.backups:
            if (readable := await self._read(backup)) is not None:
                retained.append(readable)
        self.entry = entry
        self.retained = retained
        self.logs = {}
        self._listed_ms = None
        if self.record.has_backup and retained and retained[0].backup == entry.backups[0]:
            self.logs = {stored.key: stored for stored in retained[0].index.logs}

    async def _read(self, backup: Backup) -> Retained | None:
        try:
            index = await self._services.run(self._store.read_index, backup)
        except CorruptRemoteObject as error:
            log.warning("Backup %d is damaged. What it may need stays until it expires: %s", backup.number, error)
            self._damaged.add(backup.number)
            return None
        retained = await self._services.run(_retained, backup, index)
        await self._add_needs(retained)
        return retained

    async def _add_needs(self, retained: Retained) -> None:
        await self._services.run(self._users.add, retained.objects, retained.backup.number)
        self._tiered[retained.backup.number] = retained.tiered

    def _unread(self) -> list[Backup]:
        assert self.entry is not None
        return [backup for backup in self.entry.instants if backup.number not in self._tiered]

    async def read_older_instant(self) -> bool:
        """Learns what one more instant needs, and returns False if none was left. No backup has to wait for this."""
        backup = next((backup for backup in self._unread() if backup.number not in self._damaged), None)
        if backup is None:
            return False
        await self._read(backup)
        return True

    def request_listing(self) -> None:
        """Makes the next call of `list_if_due` list the objects."""
        self._listed_ms = None

    async def list_if_due(self) -> None:
        """Compares the objects with what should exist. The next backup uploads the content of missing ones again."""
        now_ms = self._services.wall_ms()
        if self._listed_ms is not None and abs(now_ms - self._listed_ms) < LISTING_INTERVAL_MS:
            return
        stored = await self._services.run(self._store.stored_objects)
        await self._services.run(self._compare_with, set(stored))
        await self._services.run(self._look_for_archived)
        self._damaged.clear()
        self._listed_ms = now_ms

    def _compare_with(self, stored: set[str]) -> None:
        if missing := extents_by_object(self.logs.values()).keys() - stored:
            log.warning("%d objects of the backup are missing, so their records are uploaded again", len(missing))
            self.logs = without_objects(self.logs, missing)
        self.retained = [one for one in self.retained if one.objects <= stored]
        self._users.add(stored)

    def _look_for_archived(self) -> None:
        objects = sorted(extents_by_object(self.logs.values()).items())  # A name begins with the number of its entry.
        sizes = {f"objects/{name}": extents[0].object_size for name, extents in objects}
        try:
            read_oldest(self._store.store, sizes)
        except StorageError as error:  # The backups continue, because they do not read these objects.
            if is_archived(error):
                advice = "Then run 'rayqueue backup create'. To upload all records again instead, set a new backup.uri."
                self.problems = [f"A restore of the backup would fail. {error} {advice}"]
            else:
                log.warning("Failed to read the oldest objects of the backup: %s", error)
        else:
            self.problems = []

    # Writing the journal

    async def is_newest(self, index: BackupIndex) -> bool:
        """Returns whether the newest backup is readable and has this content."""
        if self.entry is None or not self.retained or not self.record.has_backup:
            return False
        newest = self.retained[0]
        return newest.backup == self.entry.backups[0] and await self._services.run(_are_equal, newest.index, index)

    def has_expired_instant(self) -> bool:
        """Returns whether the next entry would drop an older instant even without a new backup."""
        assert self.entry is not None
        return self._with_history(self.entry).instants != self.entry.instants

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
        has_lost_topic = not retained[-1].topic_ids <= retained[0].topic_ids
        await self._append(self._with_history(entry, has_lost_topic))
        await self._add_needs(retained[0])
        self.retained = retained
        await self.record_entry()

    async def set_mark(self, has_shut_down: bool) -> None:
        """Appends an entry with the same backups. Its number makes any write that is under way fail."""
        assert self.entry is not None
        entry = replace(self.entry, sequence=self.next_sequence, has_shut_down=has_shut_down)
        await self._append(self._with_history(entry))
        await self._services.run(self._drop_uncommitted_pieces)
        if self.record.has_backup:
            await self.record_entry()

    async def keep_newest(self) -> None:
        """Marks the newest backup as requested, so that later entries keep it."""
        assert self.entry is not None
        number = self.entry.backups[0].number
        self._requests[request_key(number)] = number
        await self._services.run(self._store.add_request, number)
        await self.update()  # A successor that is already active may have listed the marks without this one.

    def _drop_uncommitted_pieces(self) -> None:
        """Gives up the objects of failed cuts. They had the number of the new entry, so they are garbage now."""
        uploaded = set(extents_by_object(self.logs.values()))
        self.logs = without_objects(self.logs, uploaded.difference(*(one.objects for one in self.retained)))

    def _with_history(self, entry: BackupEntry, has_lost_topic: bool = False) -> BackupEntry:
        """Adds the older instants to the next entry. `has_lost_topic` compares its two newest backups."""
        state = self._services.image.state
        history = History() if self.entry is None else replace(self.entry.history, older=self.entry.instants)
        if entry.has_shut_down:
            history = replace(history, clean_ends=(*history.clean_ends, entry.backups[0].number))
        if has_lost_topic:
            history = replace(history, before_deletions=(*history.before_deletions, entry.backups[-1].number))
        window_start_ms = self._services.wall_ms() - state.config.backup_retention_ms
        return replace(entry, stored_history=retain(entry.backups, history, window_start_ms, self._requests.values()))

    async def _append(self, entry: BackupEntry) -> None:
        await self.update(reserved=entry.sequence)
        await self._services.run(self._store.journal.append, entry)
        self.entry = entry

    async def record_entry(self) -> None:
        """Writes the number of the newest entry to the metadata, with the tiered history that must stay."""
        entry = self.entry
        assert entry is not None
        for number in self._tiered.keys() - {backup.number for backup in entry.instants}:
            del self._tiered[number]
        recent = count_recent(entry, self._services.wall_ms(), self._services.image.state.config.backup_retention_ms)
        needs = {}  # The recorded needs cover these instants too, so they can stay until the new ones are certain.
        if recent is not None and not self._unread():
            needs = await self._services.run(self._tiered_needs, entry, recent)
        await self.update(sequence=entry.sequence, taken_ms=entry.backups[0].taken_ms, **needs)

    def _tiered_needs(self, entry: BackupEntry, recent: int) -> dict[str, Any]:
        """Returns the arguments of `update` that protect the tiered history of all instants."""
        needs = [self._tiered[backup.number] for backup in entry.backups + entry.history.older]
        newest = combined_needs(needs[:recent])
        older = older_manifests(needs, start=recent)
        return {
            "older_instants": OlderInstantsRecord(older),
            "oldest_manifests": newest.oldest_manifests,
            "released_deletions": tuple(sorted(newest.released_deletions.difference(older))),
        }

    # Garbage

    async def find_garbage(self) -> list[str]:
        """Returns the objects that no entry from the newest one on can need."""
        assert self.entry is not None
        deleted, self._deleted = self._deleted, []
        await self._services.run(self._users.remove, deleted)
        retained = [backup.number for backup in self.entry.instants]
        unread = [backup.number for backup in self._unread()]
        return await self._services.run(self._users.garbage, self.entry.sequence, retained, unread)

    async def delete_garbage(self, garbage: list[str]) -> None:
        """Deletes a result of `find_garbage`, old entries and old marks. Backups can continue meanwhile."""
        assert self.entry is not None
        sequence = self.entry.sequence
        retained = {backup.number for backup in self.entry.instants}
        failure = None
        for first in range(0, len(garbage), CONCURRENT_DELETIONS):
            deleted_before = len(self._deleted)
            try:
                await gather_all(map(self._delete, garbage[first : first + CONCURRENT_DELETIONS]))
            except RemoteStorageError as error:
                # The store denies all deletions, and not only that of a locked object.
                if len(self._deleted) == deleted_before:
                    raise
                failure = error
        if sequence >= self._pruned_sequence + KEPT_ENTRIES:
            await self._services.run(self._store.journal.prune, sequence)
            self._pruned_sequence = sequence
        for key, number in list(self._requests.items()):
            if number <= sequence and number not in retained:
                await self._services.run(self._store.store.delete, key)
                self._requests.pop(key, None)
        if failure is not None:
            raise failure

    async def _delete(self, name: str) -> None:
        await self._services.run(self._store.delete, name)
        self._deleted.append(name)


def _are_equal(first: BackupIndex, second: BackupIndex) -> bool:
    """Compares one log at a time, so that the loop gets the GIL in between."""
    if first.records != second.records or len(first.logs) != len(second.logs):
        return False
    return all(one == other for one, other in zip(first.logs, second.logs, strict=True))


def _total_size(index: BackupIndex) -> int:
    return sum(extent.size for stored in index.logs for extent in stored.extents())
