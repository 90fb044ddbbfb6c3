"""Builds backups without a running cluster, and restores them."""

from __future__ import annotations

import itertools
from pathlib import Path
from unittest.mock import patch

import google_crc32c
from msgspec.structs import replace

from rayqueue.actors.deployment import restore
from rayqueue.common.format.backup import (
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
from rayqueue.common.format.batch_header import pack_entry
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.tiered.manifests import (
    DataFile,
    GroupOffsets,
    Manifest,
    RemoteTopic,
    data_file_name,
)
from rayqueue.common.metadata.records import (
    DeploymentRecord,
    RemoteLogRecord,
    RemotePointerRecord,
    encode_record,
)
from rayqueue.common.metadata.state import MetadataImage
from rayqueue.common.util.files import OsFiles
from rayqueue.server.controller.settings import RestoreMode, StartSettings
from rayqueue.server.tiering.publisher import first_descriptor
from tests.server.controller.unit.harness import Cluster, stored_settings
from tests.server.storage.unit.harness import FastFiles, batch, contents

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


class TieredCluster(StoredCluster):
    """The metadata points to manifest 1 of the topic. The store also has manifest 2, with another file."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.history = root / "history"
        self.history.mkdir()
        self.remote = RemoteTopic.open(f"{self.history}/{self.topic.name}-{self.topic.topic_id.hex()}")
        self.state.replay(RemoteLogRecord(self.topic.topic_id, self.remote.uri, 1))
        self.point_to(1)
        group = GroupOffsets(group_id="readers", is_share_group=False, offsets={0: 2})
        self.remote.descriptors.append(replace(first_descriptor(self.state, self.topic), groups=(group,)))
        self.saved = self.upload(1)
        self.undone = self.upload(2)

    def point_to(self, manifest: int) -> None:
        self.state.replay(RemotePointerRecord(*self.key, manifest, 0, manifest, 1, -1, 1))

    def upload(self, number: int, partition: int = 0) -> DataFile:
        """Adds a manifest that has only a new file with one record."""
        name = data_file_name(number - 1, number, 0)
        blank = DataFile(**dict.fromkeys(DataFile.__struct_fields__, 1))
        file = replace(blank, name=name, start_offset=number - 1, end_offset=number, has_raw_times=False)
        self.remote.store.create(self.remote.data_key(partition, name), b"x")
        manifest = Manifest(sequence=number, generation=1, start_offset=number - 1, end_offset=number, files=(file,))
        self.remote.manifests(partition).append(manifest)
        return file
