"""Keeps the files of one partition up to date: it uploads, merges and deletes them.

Every change has the same four steps, and a crash can end it after any of them::

    write the new files -> append a manifest -> commit its pointer in the metadata log -> delete the garbage

An uploader lives for one leader epoch. It starts from the newest manifest in the store:

* A manifest of a later epoch or generation means that this uploader has been replaced.
* A manifest of its own epoch is from an attempt whose outcome is unknown, so the uploader commits it again.
* A manifest of an earlier epoch counts only if the metadata points to it. The controller can no longer commit another
  one, and after an unclean election it may have records that the log has lost. The uploader then continues from the
  committed manifest, with the next free number.

The store has only records below the last stable offset, without markers and aborted records.
"""

from __future__ import annotations

import dataclasses
import logging
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.tiered.manifests import (
    KEPT_ENTRIES,
    UNDONE_PARTITION_EPOCH,
    DataFile,
    Manifest,
    RemoteTopic,
    RetiredFile,
    TableState,
    TopicDescriptor,
    data_file_name,
)
from rayqueue.common.format.tiered.parquet_files import FileReader, FileWriter, rows_between, to_file_rows
from rayqueue.common.format.tiered.store import optional_cleanup
from rayqueue.common.protocol import tiering as rpc
from rayqueue.common.protocol.backlog import UNLIMITED
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.common.util.commands import advised
from rayqueue.errors import CorruptRemoteObject, FencedLeaderEpoch
from rayqueue.server.tiering.file_recovery import FileRecovery
from rayqueue.server.tiering.policies import choose_merge, count_expired

logger = logging.getLogger(__name__)


# A partition uploads before its interval has passed if it has this many new bytes. It is also the limit for one upload.
UPLOAD_BYTES = 64 << 20
READ_BYTES = 4 << 20
# An upload starts after this fraction of `remote.upload.interval.ms`, so that it can end within the interval.
UPLOAD_START_FRACTION = 0.75
# An uploader that has been replaced can still write objects. Its successor finds them when it loads the manifest again.
RELOAD_INTERVAL_MS = 3_600_000
# An uploader checks that the store still has its manifest after this many upload intervals without a new one.
INTERVALS_PER_CHECK = 5
SHORTEST_CHECK_INTERVAL_MS = 5_000


class LostManifest(CorruptRemoteObject):
    """The store lacks the committed manifest of a partition. Other processes receive `CorruptRemoteObject`."""


class UploadServices(Protocol):
    """What an uploader needs from its process. The simulator has its own implementation."""

    def wall_ms(self) -> int:
        """Returns the time since the epoch, in milliseconds."""

    def random_id(self) -> int:
        """Returns 64 random bits."""

    def run[T](self, function: Callable[..., T], *args: Any) -> Awaitable[T]:
        """Runs a blocking function on another thread."""

    async def read(self, request: rpc.ReadForUploadRequest) -> rpc.ReadForUploadResponse:
        """Sends a request to the partition's leader."""

    async def commit(self, request: rpc.CommitRemoteLogRequest) -> None:
        """Sends a request to the controller."""

    async def retention_limit(self, topic_id: bytes, partition: int) -> int:
        """Returns `ClusterState.retention_limit` from metadata that is as new as the controller's."""


@dataclass(frozen=True)
class UploadState:
    """A partition as the metadata and its leader describe it at one moment.

    Attributes:
        pointer: The committed pointer. It is from metadata that has the uploader's leader epoch.
        descriptor: The first descriptor of the topic, in case the store has none yet.
        is_urgent: Whether new records must not wait for the interval, because of a full disk or a shutdown.
        oldest_in_backups: The item of `BackupRecord.oldest_manifests`, or None if the backup is off.
        retention_limit: The offset from which the holds of stages keep the records.
        older_instants: The numbers of the manifests that the older instants of the backup show.
    """

    config: TopicConfig
    pointer: RemotePointer
    descriptor: TopicDescriptor
    status: rpc.UploadStatus
    is_urgent: bool
    oldest_in_backups: int | None = None
    retention_limit: int = UNLIMITED
    older_instants: Sequence[int] = ()

    @property
    def oldest_needed(self) -> int:
        """The number of the oldest manifest that a backup can need, even if it was turned on after this moment."""
        return self.pointer.sequence if self.oldest_in_backups is None else self.oldest_in_backups


class PartitionUploader:
    """The uploader of one partition in one leader epoch. Only one call of `step` may run at a time.

    Args:
        services: The services of the process.
        topic: The topic's directory.
        generation: The generation in which this cluster owns the directory.
        status: Identifies the partition and the leader epoch.
    """

    def __init__(self, services: UploadServices, topic: RemoteTopic, generation: int, status: rpc.UploadStatus) -> None:
        self.topic = topic
        self.generation = generation
        self.leader_epoch = status.leader_epoch
        self._services = services
        self._topic_id = status.topic_id
        self._partition = status.partition
        self._journal = topic.manifests(status.partition)
        self._schemas = SchemaHistory()
        self._manifest: Manifest | None = None  # The committed manifest, or None if it must be loaded.
        self._loaded_ms = 0
        self._checked_ms = 0  # When the store was last known to have that manifest.
        self._next_sequence = 0
        self._has_orphans = False  # Whether a failed attempt has left files that only the next commit makes garbage.
        self._may_merge = True  # Whether the files or the settings have changed since the last search for a merge.
        self._config: TopicConfig | None = None
        self._table: TableState | None = None
        self._table_read_ms = 0
        self._next_to_delete: RetiredFile | None = None  # The oldest retired file that is not pinned.
        self._older_instants: Sequence[int] = ()  # Those for which that file was chosen.
        # The records of an earlier leader may have been waiting for some time, so the first upload starts immediately.
        self._waiting_since_ms: int | None = 0

    def has_work(self, state: UploadState) -> bool:
        """Returns whether `step` should run. The caller must call this regularly, because it notices new records."""
        now_ms = self._services.wall_ms()
        if state.config != self._config:
            self._config = state.config
            self._may_merge = True
        if abs(now_ms - self._loaded_ms) >= RELOAD_INTERVAL_MS:
            self._manifest = None
        manifest = self._manifest
        if state.status.last_stable_offset <= (manifest or state.pointer).end_offset:
            self._waiting_since_ms = None
        elif self._waiting_since_ms is None or self._waiting_since_ms > now_ms:
            self._waiting_since_ms = now_ms
        return (
            manifest is None
            or self._is_check_due(state)
            or self._has_orphans
            or self._may_merge
            or state.older_instants != self._older_instants
            or self._is_upload_due(manifest, state)
            or self._start_offset(manifest, state) > manifest.start_offset
            or (self._next_to_delete is not None and self._may_delete(self._next_to_delete, state))
            or self._is_table_read_due(manifest, state)
        )

    async def step(self, state: UploadState) -> None:
        """Makes at most one change. After an error, the next call starts again from what the store has.

        Raises:
            RayQueueError: The change has failed, or its outcome is unknown.
        """
        self._schemas.update(state.descriptor.schema)
        manifest, self._manifest = self._manifest, None
        if manifest is None or (self._is_check_due(state) and not await self._is_stored(manifest)):
            manifest = await self._load(state)
        # The table outlives iceberg.enable until it has been dropped, so a deletion always checks whether there is one.
        may_delete = any(self._may_delete(file, state) for file in manifest.retired)
        if self._is_table_read_due(manifest, state) or (may_delete and self._table is None):
            await self._read_table_state()
        changed = self._without_deleted(manifest, state)
        if self._is_upload_due(changed, state):
            changed = await self._upload(changed, state)
        elif self._may_merge and changed == manifest:  # A merge that keeps failing must not hold back other changes.
            changed = await self._merge(changed, state)
        if changed.start_offset > manifest.start_offset and await self._is_held(changed.start_offset, manifest, state):
            return  # The next step starts again from what the store has.
        if changed != manifest or self._has_orphans:
            has_garbage = self._has_orphans or not set(manifest.retired) <= set(changed.retired)
            manifest = await self._append(changed)
            await self._commit(manifest)
            await self._prune(manifest, state)
            if has_garbage:
                await self._collect_garbage(manifest)
            self._may_merge = True
        self._manifest = manifest
        self._next_to_delete = next((file for file in manifest.retired if not self._is_pinned(file, state)), None)
        self._older_instants = state.older_instants

    # The manifests

    async def _load(self, state: UploadState) -> Manifest:
        run = self._services.run
        committed = state.pointer.sequence
        await run(self.topic.check_owner, self.generation, state.descriptor)
        try:
            newest = await run(self._journal.newest) or Manifest()
        except CorruptRemoteObject as error:
            raise self._lost_manifest_error(state) from error
        if newest.generation > self.generation:
            raise self.topic.fenced_error()
        if (newest.generation, newest.leader_epoch) > (self.generation, self.leader_epoch):
            raise FencedLeaderEpoch(f"A later leader has written to partition {self._partition} in {self.topic.uri}.")
        if newest.sequence < committed:
            raise self._lost_manifest_error(state)
        manifest = newest
        if newest.sequence > committed:
            if newest.generation == self.generation and newest.leader_epoch in (
                self.leader_epoch,
                UNDONE_PARTITION_EPOCH,
            ):
                await self._commit(newest)
            else:
                try:
                    manifest = await run(self._journal.read, committed) if committed else Manifest()
                except CorruptRemoteObject as error:
                    raise self._lost_manifest_error(state) from error
        self._checked_ms = self._services.wall_ms()
        self._next_sequence = newest.sequence + 1
        self._loaded_ms = self._services.wall_ms()
        await self._prune(manifest, state)
        await self._collect_garbage(manifest)
        self._has_orphans |= manifest is not newest
        self._may_merge = True  # An attempt that seemed to fail may have changed the files or the start offset.
        return manifest

    async def _append(self, changed: Manifest) -> Manifest:
        manifest = self._as_next(changed)
        await self._services.run(self._journal.append, manifest)
        self._next_sequence += 1
        self._checked_ms = self._services.wall_ms()
        return manifest

    def _as_next(self, manifest: Manifest) -> Manifest:
        return replace(
            manifest,
            sequence=self._next_sequence,
            generation=self.generation,
            leader_epoch=self.leader_epoch,
            schema=self._schemas.definition,
        )

    async def _commit(self, manifest: Manifest) -> None:
        await self._services.commit(
            rpc.CommitRemoteLogRequest(
                self._topic_id, self._partition, self.leader_epoch, self.topic.uri, pointer_to(manifest)
            )
        )

    async def _prune(self, committed: Manifest, state: UploadState) -> None:
        current = min(committed.sequence, state.oldest_needed + KEPT_ENTRIES)
        with optional_cleanup():
            await self._services.run(self._journal.prune, current, state.older_instants)

    async def _collect_garbage(self, committed: Manifest) -> None:
        self._has_orphans = False  # Another manifest would not help against a denied deletion.
        with optional_cleanup():
            self._has_orphans = await self._services.run(self.topic.collect_garbage, self._partition, committed)

    # Lost manifests

    def _is_check_due(self, state: UploadState) -> bool:
        interval_ms = max(SHORTEST_CHECK_INTERVAL_MS, INTERVALS_PER_CHECK * state.config.remote_upload_interval_ms)
        return abs(self._services.wall_ms() - self._checked_ms) >= interval_ms

    async def _is_stored(self, manifest: Manifest) -> bool:
        self._checked_ms = self._services.wall_ms()
        try:
            if manifest.sequence:
                await self._services.run(self._journal.read, manifest.sequence)
        except CorruptRemoteObject:
            return False
        return True

    def _lost_manifest_error(self, state: UploadState) -> LostManifest:
        return LostManifest(
            f"The newest manifest of partition {self._partition} in {self.topic.uri} is missing or corrupt. Put it "
            f"back from a backup of the store, or run {advised('topic rebuild-manifests', state.descriptor.name)}."
        )

    async def rebuild(self, state: UploadState) -> bool:
        """Replaces a lost manifest with one that has the same records, and returns whether that was necessary.

        The records come from an older manifest, from the files that were written after it, and from the leader's disk.

        Raises:
            CorruptRemoteObject: Some records are in none of these places. No manifest was written.
            RayQueueError: The change has failed, or its outcome is unknown.
        """
        self._schemas.update(state.descriptor.schema)
        try:
            await self._load(state)
            return False
        except LostManifest as error:
            logger.warning("Rebuilding a manifest: %s", error)
        run = self._services.run
        pointer = state.pointer
        self._next_sequence = max(pointer.sequence, *await run(self._journal.sequences), 0) + 1
        recovery = FileRecovery(self.topic, self._partition, self._schemas, self._services.wall_ms())
        manifest = await run(recovery.replace_committed, pointer, self._next_sequence)
        while manifest.end_offset < pointer.end_offset:
            end = manifest.end_offset
            local_start = state.status.local_start_offset
            if end >= local_start:
                # The Iceberg table may have shown the lost records, so later ones must not share their file.
                manifest = await self._upload(manifest, state, limit=pointer.end_offset)
            if manifest.end_offset == end:
                resume = min(recovery.next_start_after(end, default=pointer.end_offset), max(local_start, end + 1))
                raise CorruptRemoteObject(
                    f"The offsets {end} to {resume - 1} of partition {self._partition} are neither in {self.topic.uri} "
                    "nor on the leader's disk. Put their file back from a backup of the store. Or give up the records "
                    f"before offset {resume} with delete_records, and then rebuild the manifests again."
                )
        manifest = self._as_next(manifest)
        await run(self._journal.create, manifest)
        await self._commit(manifest)
        return True

    # Retention

    def _start_offset(self, manifest: Manifest, state: UploadState) -> int:
        """Returns the offset below which a client or retention has deleted the records."""
        status = state.status
        start = max(manifest.start_offset, state.pointer.start_offset)
        if status.local_start_offset > manifest.end_offset:
            # The records in between were deleted before the topic was tiered, or during a pause after all earlier ones.
            return max(start, status.local_start_offset)
        expired = count_expired(manifest.files, state.config, status.last_stable_offset, self._services.wall_ms())
        ends = [file.end_offset for file in manifest.files[:expired] if file.end_offset <= state.retention_limit]
        return max([start, *ends])

    async def _is_held(self, start: int, manifest: Manifest, state: UploadState) -> bool:
        """Returns whether a new hold forbids a start offset. With a slow store, `state` can be minutes old."""
        limit = await self._services.retention_limit(self._topic_id, self._partition)
        return self._start_offset(manifest, dataclasses.replace(state, retention_limit=limit)) < start

    def _may_delete(self, file: RetiredFile, state: UploadState) -> bool:
        if file.sequence > state.oldest_needed or self._is_pinned(file, state):
            return False
        if self._table is not None:
            is_needed = self._table.needs(self._partition, file)
        else:
            # A new table can show the file only if it was enabled before the file was retired. Metadata that has the
            # retirement therefore also has that setting.
            is_needed = state.config.iceberg_enable
        return not is_needed and self._has_delay_passed(file, state)

    def _is_pinned(self, file: RetiredFile, state: UploadState) -> bool:
        """Returns whether an older instant of the backup or a tagged snapshot of the table has a file."""
        if any(map(file.was_in, state.older_instants)):
            return True
        return self._table is not None and self._table.is_tagged(self._partition, file)

    def _has_delay_passed(self, file: RetiredFile, state: UploadState) -> bool:
        return self._services.wall_ms() - file.retired_ms >= state.config.file_delete_delay_ms

    def _is_table_read_due(self, manifest: Manifest, state: UploadState) -> bool:
        """Returns whether a retired file waits only for the Iceberg table, which may have released it by now."""
        return (
            (state.config.iceberg_enable or self._table is not None)
            and any(self._has_delay_passed(file, state) for file in manifest.retired[:1])
            and abs(self._services.wall_ms() - self._table_read_ms) >= state.config.remote_upload_interval_ms
        )

    async def _read_table_state(self) -> None:
        self._table = await self._services.run(self.topic.table_states.newest)
        self._table_read_ms = self._services.wall_ms()

    def _without_deleted(self, manifest: Manifest, state: UploadState) -> Manifest:
        start = self._start_offset(manifest, state)
        remaining = replace(
            manifest,
            start_offset=start,
            end_offset=max(start, manifest.end_offset),
            retired=tuple(file for file in manifest.retired if not self._may_delete(file, state)),
        )
        return self._replace_files(remaining, [file for file in manifest.files if file.end_offset <= start], [])

    def _replace_files(self, manifest: Manifest, old: Sequence[DataFile], new: Sequence[DataFile]) -> Manifest:
        names = {file.name for file in old}
        now_ms = self._services.wall_ms()
        files = [*(file for file in manifest.files if file.name not in names), *new]
        retired = [RetiredFile(name=file.name, retired_ms=now_ms, sequence=self._next_sequence) for file in old]
        return replace(
            manifest,
            files=tuple(sorted(files, key=lambda file: file.start_offset)),
            retired=(*manifest.retired, *retired),
        )

    # Uploads

    def _is_upload_due(self, manifest: Manifest, state: UploadState) -> bool:
        config = state.config
        status = state.status
        if config.remote_log_copy_disable or status.last_stable_offset <= manifest.end_offset:
            return False
        local_limit = config.local_retention.bytes
        max_pending = min(UPLOAD_BYTES, local_limit // 2) if local_limit > 0 else UPLOAD_BYTES
        waited_ms = 0 if self._waiting_since_ms is None else self._services.wall_ms() - self._waiting_since_ms
        return (
            state.is_urgent
            or status.pending_bytes >= max_pending
            or waited_ms >= config.remote_upload_interval_ms * UPLOAD_START_FRACTION
        )

    async def _upload(self, manifest: Manifest, state: UploadState, limit: int = sys.maxsize) -> Manifest:
        """Writes one file with the next records below the offset `limit`."""
        services = self._services
        started_ms = self._services.wall_ms()
        writer: FileWriter | None = None
        offset = manifest.end_offset
        end = min(limit, state.status.last_stable_offset)
        while offset < end and (writer is None or writer.arrow_bytes < UPLOAD_BYTES):
            request = rpc.ReadForUploadRequest(self._topic_id, self._partition, self.leader_epoch, offset, READ_BYTES)
            found = await services.read(request)
            if not found.entries:
                break
            batches = LogSlice(found.entries, found.data, found.base_offset, found.next_offset, len(found.data))
            extended = await services.run(self._extend, writer, batches, offset, min(limit, found.next_offset))
            if extended is None:
                break
            writer = extended
            offset = extended.end_offset
        if writer is None:
            return manifest
        file = await self._write(writer, started_ms)
        if offset >= end:
            self._waiting_since_ms = started_ms
        return replace(manifest, files=(*manifest.files, file), end_offset=offset)

    def _extend(self, writer: FileWriter | None, batches: LogSlice, offset: int, end: int) -> FileWriter | None:
        """Adds batches to a file, or starts one. Returns None if they need a file with other columns."""
        layout, rows = to_file_rows(batches, self._schemas, self._partition)
        writer = writer or FileWriter(layout, offset)
        columns = layout.log_schema.version, layout.has_raw_times
        if columns != (writer.layout.log_schema.version, writer.layout.has_raw_times):
            return None
        writer.append(rows_between(layout, rows, offset, end), end)
        return writer

    async def _write(self, writer: FileWriter, created_ms: int) -> DataFile:
        name = data_file_name(writer.start_offset, self._next_sequence, self._services.random_id())
        file, data = await self._services.run(writer.finish, name, created_ms)
        await self._services.run(self.topic.store.create, self.topic.data_key(self._partition, name), data)
        return file

    # Merges

    async def _merge(self, manifest: Manifest, state: UploadState) -> Manifest:
        """Replaces small files by one file, or rewrites the first file without the records that a client deleted."""
        files = manifest.files
        is_cut = bool(files) and files[0].start_offset < manifest.start_offset
        old = files[:1] if is_cut else await self._services.run(choose_merge, files, state.config)
        if not old:
            self._may_merge = False
            return manifest
        writer = await self._services.run(partial(self._copy, old, max(manifest.start_offset, old[0].start_offset)))
        return self._replace_files(manifest, old, [await self._write(writer, old[-1].created_ms)])

    def _copy(self, files: Sequence[DataFile], start: int) -> FileWriter:
        writer = None
        for file in files:
            reader = FileReader(self.topic.store, self.topic.data_key(self._partition, file.name), file, self._schemas)
            writer = writer or FileWriter(reader.layout, start)
            for number in reader.row_groups_between(start, file.end_offset):
                end = reader.row_groups[number].end_offset
                writer.append(rows_between(reader.layout, reader.read(number), start, end), end)
        assert writer is not None
        return writer


def pointer_to(manifest: Manifest) -> RemotePointer:
    """Returns what the metadata log keeps of a manifest."""
    files = manifest.files
    gap_ends = [file.end_offset for file in files if file.records < file.end_offset - file.start_offset]
    return RemotePointer(
        sequence=manifest.sequence,
        start_offset=manifest.start_offset,
        end_offset=manifest.end_offset,
        size=sum(file.size for file in files),
        last_gap_offset=max(gap_ends, default=0) - 1,
        uploaded_ms=files[-1].created_ms if files else -1,
    )
