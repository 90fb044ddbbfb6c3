"""Builds backups without a running cluster, and restores them."""

from __future__ import annotations

import itertools
from pathlib import Path
from unittest.mock import patch

import google_crc32c

from rayqueue._internal.files import OsFiles
from rayqueue.actors.deployment import restore
from rayqueue.format.backup import (
    SLICE_HEADER,
    Backup,
    BackupEntry,
    BackupIndex,
    BackupStore,
    Counters,
    Extent,
    Piece,
    StoredLog,
    object_name,
)
from rayqueue.format.batch_header import pack_entry
from rayqueue.format.ipc import LogBatch
from rayqueue.metadata.records import DeploymentRecord, encode_record
from rayqueue.metadata.state import MetadataImage
from rayqueue.server.controller.settings import RestoreMode, StartSettings
from tests.controller.unit.harness import Cluster, stored_settings
from tests.storage.unit.harness import FastFiles, batch, contents

COUNTERS = Counters(epoch=10, producer_id=20, metadata_index=30, schema_id=40)


class StoredCluster:
    """The metadata of a cluster with one topic, and the store of its backups.

    Attributes:
        disks: The data directory of the restored cluster.
    """

    def __init__(self, root: Path, partitions: int = 1) -> None:
        cluster = Cluster(partitions=partitions)
        (root / "backup").mkdir()
        self.store = BackupStore.open(str(root / "backup"))
        self.disks = root / "disks"
        self.state = cluster.state
        self.state.replay(stored_settings({"backup.uri": self.store.uri}))
        self.key = cluster.partition.topic_id, 0
        self.topic = self.state.topics_by_id[cluster.partition.topic_id]
        self._ids = itertools.count()

    def objects(self) -> dict[str, bytes]:
        return contents(Path(self.store.uri))

    def extent(self, data: bytes) -> Extent:
        name = object_name(1, next(self._ids), "data")
        self.store.create(name, data)
        return Extent(name, len(data), 0, len(data), google_crc32c.value(data))

    def piece(self, *batches: LogBatch) -> Piece:
        data = b""
        for one in batches:
            message = b"".join((one.metadata, one.body))
            entry = pack_entry(one.header, 0, len(message), len(one.metadata))
            data += SLICE_HEADER.pack(len(entry), len(message)) + entry + message
        return Piece(batches[0].header.base_offset, batches[-1].header.last_offset + 1, self.extent(data))

    def log_with(self, records: int) -> StoredLog:
        return StoredLog(*self.key, 0, 0, records, 0, (self.piece(batch(0, records)),))

    def index(self, *logs: StoredLog) -> BackupIndex:
        records = [one for one in self.state.snapshot_records() if not isinstance(one, DeploymentRecord)]
        return BackupIndex(list(map(encode_record, records)), list(logs))

    def back_up(self, *logs: StoredLog, is_clean: bool = False) -> None:
        """Commits a backup of `state`. By default, it has one log with one record."""
        previous = self.store.newest()
        sequence = 1 if previous is None else previous.sequence + 1
        index = self.store.write_index(object_name(sequence, 0, "index"), self.index(*logs or [self.log_with(1)]))
        backup = Backup(number=sequence, taken_ms=0, size=0, index=index)
        entry = BackupEntry(
            sequence=sequence,
            generation=1,
            cluster_id=self.state.cluster_id,
            owner=self.state.backup_owner,
            backups=(backup,) if previous is None else (backup, previous.backups[0]),
            counters=COUNTERS,
            has_shut_down=is_clean,
        )
        self.store.journal.append(entry)

    def restore(
        self, mode: RestoreMode | None = None, brokers: int = 1, settings: dict[str, str] | None = None
    ) -> MetadataImage:
        """Writes the data directories without fsync, and returns the metadata that the coordinator gets."""
        request = StartSettings(settings or {})
        nodes = [restore.NewBroker(number, str(self.disks), f"node {number}", 1) for number in range(brokers)]
        with (
            patch.multiple(OsFiles, sync=FastFiles.sync, sync_directory=FastFiles.sync_directory),
            patch.object(restore, "_install_coordinator", wraps=restore._install_coordinator) as install,
        ):
            chosen = restore.find_backup(request.changes.get("backup.uri", self.store.uri), mode)
            restore.ClusterRestore(request, mode, nodes, restore.run_here).restore(chosen)
        return MetadataImage.load(install.call_args.args[-1])
