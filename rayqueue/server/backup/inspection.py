"""Describes and verifies the backups in a store, without a cluster. The functions block, and they change nothing."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from rayqueue.common.format.backup import Backup, BackupEntry, BackupStore, Extent, count_batches, extents_by_object
from rayqueue.common.format.tiered.retries import StorePool, is_unavailable, lacks_credentials
from rayqueue.errors import ConfigError, CorruptRemoteObject, RemoteStorageError
from rayqueue.server.backup.pieces import missing_ranges
from rayqueue.server.backup.relocation import state_to_verify
from rayqueue.server.backup.restore import ChosenBackup, previous_entry
from rayqueue.server.backup.tiered import verify_tiered

CONCURRENT_READS = 8


@dataclass
class VerifiedBackup:
    """The result for one backup.

    Attributes:
        objects: The number of objects that it needs, including the manifests and the files of tiered topics.
        problems: One sentence for each damaged object.
    """

    number: int
    taken_ms: int | None
    objects: int = 0
    problems: list[str] = field(default_factory=list)


def newest_entry(store: BackupStore) -> BackupEntry:
    """Works like `BackupStore.newest`, but raises `ConfigError` if the store has no backup."""
    entry = store.newest()
    if entry is None:
        raise ConfigError(f"{store.uri} has no backup. Pass the backup.uri of a cluster.")
    return entry


class Verifier:
    """Reads everything that the retained backups need. What they share is read once.

    Args:
        store: The store.
        on_object: Called after each object that has been read.
        tiered_uri: The `remote.storage.uri` that a start would get. The default is that of the newest backup.
    """

    def __init__(self, store: BackupStore, on_object: Callable[[], None], tiered_uri: str | None = None) -> None:
        self._tiered_uri = tiered_uri
        self._store = store
        self._on_object = on_object
        self._intact: set[Extent] = set()
        self._intact_tiered: set[str] = set()

    def verify(self) -> list[VerifiedBackup]:
        """Returns the result for each retained backup, with the newest one first.

        Raises:
            ConfigError: The store has no backup, or it has a moved backup that needs `tiered_uri`.
            RemoteStorageError: The store has failed.
            UnsupportedVersion: A newer release has written the backup.
        """
        try:
            entry = newest_entry(self._store)
        except CorruptRemoteObject as error:
            previous = previous_entry(self._store)
            if previous is None:
                raise
            damaged = VerifiedBackup(previous.sequence, None, problems=[str(error)])
            return [damaged, *(self._verify_backup(previous, backup) for backup in previous.instants)]
        results = [self._verify_backup(entry, backup) for backup in entry.instants]
        # A running owner deletes the objects of old backups, so a problem counts only if a newer backup has it too.
        while problems := _problems_of(results):
            newer = newest_entry(self._store)
            if newer.instants == entry.instants:
                break
            entry = newer
            results = [self._verify_backup(entry, backup) for backup in entry.instants]
            if problems & _problems_of(results):
                break
        return results

    def _verify_backup(self, entry: BackupEntry, backup: Backup) -> VerifiedBackup:
        result = VerifiedBackup(backup.number, backup.taken_ms, objects=1)
        try:
            index = self._store.read_index(backup)
        except CorruptRemoteObject as error:
            result.problems.append(str(error))
            return result
        chosen = ChosenBackup(self._store.uri, entry, index)
        state = state_to_verify(chosen, self._tiered_uri)
        if state.config.backup_uri == chosen.uri:  # The older backups can be from before a move.
            self._tiered_uri = self._tiered_uri or state.config.remote_storage_uri
        for stored in index.logs:
            for start, end in missing_ranges(stored):
                name = f"{state.topic_name(stored.topic_id)}-{stored.partition}"
                result.problems.append(f"No object has the offsets {start} to {end - 1} of partition {name}.")
        with contextlib.ExitStack() as cleanup:
            pool = StorePool(CONCURRENT_READS, "verify")
            cleanup.callback(pool.shutdown, wait=False, cancel_futures=True)
            verify = partial(self._verify_object, {stored.producers for stored in index.logs})
            for problem in pool.map(verify, extents_by_object(index.logs).values()):
                self._count(result, problem)
        for uri, _, problem in verify_tiered(state, self._intact_tiered):
            # Neither is a sign of damage, and each further file would fail in the same way.
            if is_unavailable(problem) or lacks_credentials(problem):
                raise RemoteStorageError(problem)
            self._count(result, problem)
            if not problem:
                self._intact_tiered.add(uri)
        return result

    def _count(self, result: VerifiedBackup, problem: str) -> None:
        result.objects += 1
        if problem:
            result.problems.append(problem)
        self._on_object()

    def _verify_object(self, snapshots: set[Extent | None], extents: list[Extent]) -> str:
        if not self._intact.issuperset(extents):
            try:
                for extent, data in zip(extents, self._store.read(extents), strict=True):
                    if extent not in snapshots:
                        count_batches(extent, data)
            except CorruptRemoteObject as error:
                return str(error)
            self._intact.update(extents)
        return ""


def _problems_of(results: list[VerifiedBackup]) -> set[str]:
    return set[str]().union(*(result.problems for result in results))
