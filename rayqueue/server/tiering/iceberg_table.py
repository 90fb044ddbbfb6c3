"""Makes an Iceberg table show the files of a topic. The methods block, and they need the extra `iceberg`.

After a commit, the table lists exactly the files of one committed manifest of each partition, so it has each record
once. A commit adds the snapshots that `iceberg_changes` plans. The summary of the last one has the numbers of the new
manifests, and the others repeat the previous numbers. A commit succeeds only if the table is still as it was loaded,
and it never goes back to an older manifest. A committer that has been replaced is therefore harmless.

In this module, *manifest* means a manifest of rayqueue, and *Avro manifest* means one of Iceberg. The name of an Avro
file has the sequence number of the snapshot that is meant to add it. Its deletion follows the rule for data files.

Source: the Apache Iceberg table specification, format version 2.
"""

# Decision: The committer creates a table without columns, adds the schema afterwards, and writes each snapshot with
#   pyiceberg's writers for manifests. It does not use pyiceberg's transactions.
# Reason: A catalog renumbers the fields of a new table, but the files already have their field ids. pyiceberg's
#   transactions retry a commit on a table that has changed. Such a retry could show a record twice.
# Cost: The code depends on the manifest writers of pyiceberg. The committer reads the footer of each new file for its
#   statistics, because rayqueue's own manifests have no room for them.

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import pairwise, zip_longest

from pyiceberg import manifest as avro
from pyiceberg.catalog import Catalog
from pyiceberg.io.pyarrow import pyarrow_to_schema
from pyiceberg.schema import Schema, index_by_id
from pyiceberg.table import Table, update
from pyiceberg.table.refs import MAIN_BRANCH, SnapshotRefType
from pyiceberg.table.snapshots import Operation, Snapshot, Summary
from pyiceberg.typedef import Record

from rayqueue.common.config.iceberg import CatalogLocation
from rayqueue.common.config.names import split_topic_uri
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.tiered.manifests import (
    TABLE_MANIFEST_NAME,
    TABLE_VERSION_NAME,
    Manifest,
    RemoteTopic,
    parse_data_file_name,
)
from rayqueue.common.format.tiered.parquet_columns import file_layout, system_field_id
from rayqueue.common.format.tiered.parquet_files import FileFooter
from rayqueue.common.format.tiered.store import ObjectExists, intended_name, optional_cleanup
from rayqueue.common.metadata.records import Rewind
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import CorruptRemoteObject
from rayqueue.server.tiering.iceberg_catalog import (
    LOCATION_PROPERTY,
    StoreFileIO,
    create_namespace,
    load_own_table,
    open_catalog,
    to_location,
)
from rayqueue.server.tiering.iceberg_changes import (
    Change,
    TableFile,
    current_files,
    earlier_files,
    plan_changes,
    rewound_numbers,
    without_undone_files,
)
from rayqueue.server.tiering.iceberg_statistics import file_statistics

log = logging.getLogger(__name__)

# An append adds an Avro manifest and rewrites none. The other snapshots join those with fewer than this many files.
FILES_PER_AVRO_MANIFEST = 128
# With this many smaller Avro manifests, a commit includes a `replace` snapshot even if no file has been merged.
SMALL_AVRO_MANIFESTS = 32
CONCURRENT_FOOTER_READS = 8
KEPT_METADATA_FILES = 10

# The key in the summary of a snapshot that has the number of each partition's manifest.
_MANIFESTS_PROPERTY = "rayqueue.manifests"
# The table property with the version of the topic's schema.
_SCHEMA_VERSION_PROPERTY = "rayqueue.schema-version"
_TABLE_PROPERTIES = {
    "format-version": "2",
    "comment": "A read-only view of a rayqueue topic.",
    "gc.enabled": "false",  # Spark and Flink then refuse to delete the table's files.
    "write.metadata.previous-versions-max": str(KEPT_METADATA_FILES),
}


@dataclass(frozen=True)
class TableContent:
    """What a table should show.

    Attributes:
        manifests: A committed manifest of each partition.
        schema: A version of the topic's schema that is at least as new as those of the files.
        snapshot_retention_ms: The time for which a replaced snapshot is kept.
        rewinds: The restores of a backup that the table may not show yet.
    """

    manifests: Sequence[Manifest]
    schema: LogSchema
    snapshot_retention_ms: int
    rewinds: Sequence[Rewind] = ()


@dataclass(frozen=True)
class TableOutcome:
    """The state of a table after an update.

    Attributes:
        oldest_manifests: See `TableState`.
        tagged_manifests: See `TableState`.
        next_expiry_ms: The time at which the next snapshot expires, or None if none will.
        snapshots: The number of snapshots.
    """

    oldest_manifests: tuple[int, ...]
    tagged_manifests: tuple[tuple[int, ...], ...]
    next_expiry_ms: int | None
    snapshots: int


class IcebergTable:
    """The table of one topic. It caches only immutable objects. Only one call of `update` may run at a time."""

    def __init__(self, topic: RemoteTopic) -> None:
        self._topic = topic
        self._avro = _AvroReader()

    def update(self, location: CatalogLocation, identifier: tuple[str, str], content: TableContent) -> TableOutcome:
        """Creates the table if necessary, commits the content, expires snapshots, and deletes unused metadata.

        Raises:
            ObjectExists: Another committer has newer content, or was faster. The caller should try again.
            RemoteStorageError: The catalog or the store has failed, or another table has the name.
        """
        # A table that is created after this listing might be the one that the catalog keeps.
        earlier_tables = self._topic.stored_tables()
        with open_catalog(location) as catalog:
            table = load_own_table(catalog, identifier, [self._topic.uri]) or self._create(catalog, identifier)
            if _has_undone_columns(content, table):
                log.warning(
                    "Replacing the Iceberg table of %s, because a restore has undone its columns", self._topic.uri
                )
                catalog.drop_table(identifier)
                table = self._create(catalog, identifier)
            _check_not_older(content, table)
            _update_schema(table, content.schema)
            stored_names = set(self._topic.store.list_objects(self._metadata_directory(table)))
            self._update_snapshots(table, content, stored_names)
            with optional_cleanup():
                self._delete_unused_metadata(table, stored_names)
            oldest, tagged = self._needed_manifests(table)
        self._avro.forget_unused()
        for table_id in set(earlier_tables) - {_table_id(table)}:
            with optional_cleanup():
                self._topic.delete_table(table_id)
        next_expiry_ms = min(_expiry_times(table, content.snapshot_retention_ms).values(), default=None)
        return TableOutcome(oldest, tagged, next_expiry_ms, len(table.snapshots()))

    def _create(self, catalog: Catalog, identifier: tuple[str, str]) -> Table:
        """Creates a table without columns. A catalog would give the first columns other ids than the files have."""
        create_namespace(catalog, identifier[0])
        location = _location(self._topic, self._topic.table_key(secrets.token_hex(8)))
        properties = _TABLE_PROPERTIES | {LOCATION_PROPERTY: location}
        table = catalog.create_table(identifier, Schema(), location, properties=properties)
        log.info("Created the Iceberg table %s", ".".join(identifier))
        return table

    def _metadata_directory(self, table: Table) -> str:
        return f"{self._topic.table_key(_table_id(table))}/metadata"

    # Snapshots

    def _update_snapshots(self, table: Table, content: TableContent, stored_names: set[str]) -> None:
        now_ms = wall_ms()
        expired = [one for one, ms in _expiry_times(table, content.snapshot_retention_ms).items() if ms <= now_ms]
        updates: list[update.TableUpdate] = [update.RemoveSnapshotsUpdate(snapshot_ids=expired)] if expired else []
        for snapshot in self._write_snapshots(table, content, stored_names):
            branch = update.SetSnapshotRefUpdate(
                ref_name=MAIN_BRANCH, type=SnapshotRefType.BRANCH, snapshot_id=snapshot.snapshot_id
            )
            updates += [update.AddSnapshotUpdate(snapshot=snapshot), branch]
        if updates:
            _commit(table, updates)

    def _write_snapshots(self, table: Table, content: TableContent, stored_names: set[str]) -> list[Snapshot]:
        """Writes the Avro files of the snapshots that lead to `content`. There are none if the table is current."""
        manifests = without_undone_files(content.manifests, content.rewinds)
        current = table.current_snapshot()
        numbers = [manifest.sequence for manifest in manifests]
        files = _DataFiles(self._topic, manifests, table.schema())
        reusable = None if current is None else self._reusable_manifests(current, stored_names)
        old_numbers = _shown_numbers(table)
        if old_numbers is not None and (rewound := rewound_numbers(old_numbers, content.rewinds)) != old_numbers:
            log.warning("Returning the Iceberg table of %s to the restored backup", self._topic.uri)
            old_numbers = rewound
            reusable = None
        writer = _SnapshotWriter(self._avro, table, reusable or [], files.entries)
        if old_numbers is None:
            writer.write(Change("append" if current is None else "overwrite", current_files(manifests)), numbers)
            return writer.snapshots
        old_numbers += [0] * (len(numbers) - len(old_numbers))
        if reusable is None:  # The repair has no new records, because an incremental reader skips it.
            writer.write(Change("overwrite", earlier_files(manifests, old_numbers, files.describe)), old_numbers)
        elif old_numbers == numbers and _is_complete(table) and not writer.needs_rewrite():
            return []
        *changes, last = plan_changes(writer.files(), old_numbers, manifests, files.describe)
        for change in changes:
            if change.operation == "overwrite":
                log.warning("Incremental readers of the Iceberg table of %s miss some records", self._topic.uri)
            writer.write(change, old_numbers)
        if writer.needs_rewrite():
            writer.write(Change("replace"), old_numbers)
        writer.write(last, numbers)
        return writer.snapshots

    def _reusable_manifests(self, current: Snapshot, stored_names: set[str]) -> list[_AvroManifest] | None:
        """Returns the Avro manifests of the current snapshot, or None if the next one must replace all of them."""
        if _manifest_numbers(current) is None:
            log.warning("Undoing the change of another writer to the read-only Iceberg table of %s", self._topic.uri)
            return None
        for location in (current.manifest_list, *self._avro.locations_of(current)):
            if location.rpartition("/")[2] not in stored_names:
                log.warning("Rebuilding the Iceberg table of %s, because %s is missing", self._topic.uri, location)
                return None
        return self._avro.manifests_of(current)

    # Deletion

    def _needed_manifests(self, table: Table) -> tuple[tuple[int, ...], tuple[tuple[int, ...], ...]]:
        """Returns the `oldest_manifests` and the `tagged_manifests` of a `TableState`."""
        tagged_ids = _referenced_snapshots(table) - {table.metadata.current_snapshot_id}
        oldest: tuple[int, ...] | None = None
        tagged: set[tuple[int, ...]] = set()
        for snapshot in _own_snapshots(table):
            numbers = _manifest_numbers(snapshot) or []
            if snapshot.snapshot_id not in tagged_ids:
                oldest = tuple(numbers if oldest is None else map(min, zip_longest(oldest, numbers, fillvalue=0)))
                continue
            # A snapshot in the middle of a commit also has files of later manifests.
            needed = [{number} for number in numbers]
            for manifest in self._existing_manifests(snapshot):
                for file in manifest.files:
                    sequence = parse_data_file_name(file.name).sequence
                    needed[file.partition].add(max(sequence, numbers[file.partition]))
            tagged.update(zip_longest(*map(sorted, needed), fillvalue=0))
        return oldest or (), tuple(sorted(tagged))

    def _existing_manifests(self, snapshot: Snapshot) -> list[_AvroManifest]:
        try:
            return self._avro.manifests_of(snapshot)
        except FileNotFoundError as error:  # No engine can read the snapshot, so it needs none of its files.
            log.debug("A snapshot of %s lacks %s", self._topic.uri, error.filename)
            return []

    def _delete_unused_metadata(self, table: Table, stored_names: set[str]) -> None:
        """Deletes Avro files and old metadata files. It reads only the snapshots whose parents have expired.

        Each of the others uses only Avro files with its own sequence number, and Avro files of its parent.
        """
        snapshots = {snapshot.snapshot_id: snapshot for snapshot in _own_snapshots(table)}
        used_sequences = set()
        used_locations = set()
        for snapshot in snapshots.values():
            if snapshot.parent_snapshot_id in snapshots:
                used_sequences.add(snapshot.sequence_number)
            else:
                used_locations.add(snapshot.manifest_list)
                used_locations.update(self._avro.locations_of(snapshot))
        directory = self._metadata_directory(table)
        next_sequence = table.metadata.next_sequence_number()
        current = TABLE_VERSION_NAME.fullmatch(table.metadata_location.rpartition("/")[2])
        for name in stored_names:
            key = f"{directory}/{name}"
            is_unused = False
            if match := TABLE_MANIFEST_NAME.fullmatch(intended_name(name)):
                sequence = int(match["sequence"])
                is_used = sequence in used_sequences or _location(self._topic, key) in used_locations
                is_unused = sequence < next_sequence and not is_used
            elif current and (match := TABLE_VERSION_NAME.fullmatch(intended_name(name))):
                is_unused = int(match["sequence"]) < int(current["sequence"]) - KEPT_METADATA_FILES
            if is_unused:
                self._topic.store.delete(key)


class _DataFiles:
    """Reads the footers of the data files for one commit."""

    def __init__(self, topic: RemoteTopic, manifests: Sequence[Manifest], schema: Schema) -> None:
        self._topic = topic
        self._field_ids = index_by_id(schema).keys()
        self._listed = [{file.name: file for file in manifest.files} for manifest in manifests]
        self._retired_entries: dict[TableFile, avro.DataFile] = {}

    def describe(self, partition: int, name: str) -> TableFile | None:
        """Implements `DescribeRetired`."""
        footer = self._read_footer(partition, name)
        if footer is None:
            return None
        start, end = footer.row_groups[0].start_offset, footer.row_groups[-1].end_offset
        file = TableFile(partition, start, end, footer.metadata.num_rows, footer.file_size, name)
        self._retired_entries[file] = self._to_entry(file, footer)
        return file

    def entries(self, files: Sequence[TableFile]) -> list[avro.DataFile]:
        """Returns Iceberg's entries for files, with their statistics."""
        with ThreadPoolExecutor(CONCURRENT_FOOTER_READS, "iceberg-footers") as pool:
            return list(pool.map(self._entry, files))

    def _entry(self, file: TableFile) -> avro.DataFile:
        if file in self._retired_entries:
            return self._retired_entries[file]
        return self._to_entry(file, self._read_footer(file.partition, file.name))

    def _read_footer(self, partition: int, name: str) -> FileFooter | None:
        try:
            key = self._topic.data_key(partition, name)
            return FileFooter(self._topic.store, key, self._listed[partition].get(name))
        except CorruptRemoteObject as error:  # One damaged file must not stop the table, and with it all deletions.
            log.warning("Failed to read a file for the Iceberg table: %s", error)
            return None

    def _to_entry(self, file: TableFile, footer: FileFooter | None) -> avro.DataFile:
        return avro.DataFile.from_args(
            content=avro.DataFileContent.DATA,
            file_path=_location(self._topic, self._topic.data_key(file.partition, file.name)),
            file_format=avro.FileFormat.PARQUET,
            partition=Record(),
            record_count=file.records,
            file_size_in_bytes=file.size,
            **vars(file_statistics(file, footer, self._field_ids)),
        )


@dataclass(frozen=True)
class _AvroManifest:
    """An Avro manifest.

    Attributes:
        listed: Its entry in a manifest list.
        files: The files that it adds or keeps.
    """

    listed: avro.ManifestFile
    files: frozenset[TableFile]

    @property
    def is_small(self) -> bool:
        """Whether it should be joined with others."""
        return len(self.files) < FILES_PER_AVRO_MANIFEST


class _AvroReader:
    """Reads Avro files, and keeps their content for the next update. The methods can raise `FileNotFoundError`."""

    def __init__(self) -> None:
        self.io = StoreFileIO()
        self._lists: dict[str, list[avro.ManifestFile]] = {}
        self._manifests: dict[str, _AvroManifest] = {}
        self._used: set[str] = set()

    def manifests_of(self, snapshot: Snapshot) -> list[_AvroManifest]:
        """Returns the Avro manifests of a snapshot."""
        manifests = []
        for listed in self._read_list(snapshot):
            location = listed.manifest_path
            if location not in self._manifests:
                entries = [entry.data_file for entry in listed.fetch_manifest_entry(self.io)]
                files = frozenset(map(_to_table_file, entries))
                self._manifests[location] = _AvroManifest(listed, files)
            self._used.add(location)
            manifests.append(self._manifests[location])
        return manifests

    def locations_of(self, snapshot: Snapshot) -> list[str]:
        """Returns the locations of a snapshot's Avro manifests. A snapshot whose manifest list is missing has none."""
        try:
            return [listed.manifest_path for listed in self._read_list(snapshot)]
        except FileNotFoundError as error:
            log.debug("An Iceberg table lacks %s", error.filename)
            return []

    def forget_unused(self) -> None:
        """Forgets the files that no method has needed since the previous call."""
        self._lists = {location: found for location, found in self._lists.items() if location in self._used}
        self._manifests = {location: found for location, found in self._manifests.items() if location in self._used}
        self._used = set()

    def _read_list(self, snapshot: Snapshot) -> list[avro.ManifestFile]:
        location = snapshot.manifest_list
        if location not in self._lists:
            self._lists[location] = list(avro.read_manifest_list(self.io.new_input(location)))
        self._used.add(location)
        return self._lists[location]


class _SnapshotWriter:
    """Writes the Avro files of the snapshots of one commit.

    Attributes:
        snapshots: The snapshots that the caller must commit, in their order.

    Args:
        reader: The reader of Avro files.
        table: The table as it was loaded.
        manifests: The Avro manifests from which the first snapshot starts.
        entries_of: Returns Iceberg's entries for files.
    """

    def __init__(
        self,
        reader: _AvroReader,
        table: Table,
        manifests: list[_AvroManifest],
        entries_of: Callable[[Sequence[TableFile]], list[avro.DataFile]],
    ) -> None:
        self.snapshots: list[Snapshot] = []
        self._reader = reader
        self._table = table
        self._manifests = [manifest for manifest in manifests if manifest.files]
        self._entries_of = entries_of
        self._parent_id = table.metadata.current_snapshot_id
        self._snapshot_id = table.metadata.new_snapshot_id()
        self._sequence = table.metadata.next_sequence_number()

    def files(self) -> list[TableFile]:
        """Returns the files of the latest snapshot."""
        return [file for manifest in self._manifests for file in manifest.files]

    def needs_rewrite(self) -> bool:
        """Returns whether the Avro manifests should be rewritten, which every snapshot except an append does."""
        small_manifests = sum(manifest.is_small for manifest in self._manifests)
        return small_manifests >= SMALL_AVRO_MANIFESTS

    def write(self, change: Change, numbers: Sequence[int]) -> None:
        """Writes the next snapshot. Its summary gets the given numbers of manifests."""
        removed = set(change.removed)
        io = self._reader.io
        reused: list[avro.ManifestFile] = []
        rewritten: list[avro.ManifestEntry] = []
        for old in self._manifests:
            is_final = not old.is_small and removed.isdisjoint(old.files)
            if change.operation == "append" or is_final:
                reused.append(old.listed)
            else:
                rewritten += old.listed.fetch_manifest_entry(io)
        kept, deleted = self._carry_over(rewritten, removed)
        written = [*self._write_manifests([*kept, *self._new_entries(change.added)]), *self._write_manifests(deleted)]
        output = io.new_output(self._new_location("snapshot"))
        with avro.write_manifest_list(2, output, self._snapshot_id, self._parent_id, self._sequence, "deflate") as out:
            out.add_manifests([*reused, *written])
        snapshot = Snapshot(
            snapshot_id=self._snapshot_id,
            parent_snapshot_id=self._parent_id,
            sequence_number=self._sequence,
            manifest_list=output.location,
            summary=_summary(change, [*(set(self.files()) - removed), *change.added], numbers),
            schema_id=self._table.metadata.current_schema_id,
        )
        self.snapshots.append(snapshot)
        self._manifests = [manifest for manifest in self._reader.manifests_of(snapshot) if manifest.files]
        self._parent_id, self._snapshot_id = self._snapshot_id, self._table.metadata.new_snapshot_id()
        self._sequence += 1

    def _carry_over(
        self, entries: Iterable[avro.ManifestEntry], removed: set[TableFile]
    ) -> tuple[list[avro.ManifestEntry], list[avro.ManifestEntry]]:
        """Returns the entries of the previous snapshot that this one keeps, and those that it deletes."""
        kept = []
        deleted = []
        for entry in entries:
            if _to_table_file(entry.data_file) in removed:
                entry.status = avro.ManifestEntryStatus.DELETED
                entry.snapshot_id = self._snapshot_id
                deleted.append(entry)
            else:
                entry.status = avro.ManifestEntryStatus.EXISTING
                kept.append(entry)
        return kept, deleted

    def _new_entries(self, files: Sequence[TableFile]) -> list[avro.ManifestEntry]:
        status = avro.ManifestEntryStatus.ADDED
        return [
            avro.ManifestEntry.from_args(status=status, snapshot_id=self._snapshot_id, data_file=data_file)
            for data_file in self._entries_of(files)
        ]

    def _write_manifests(self, entries: Sequence[avro.ManifestEntry]) -> list[avro.ManifestFile]:
        spec = self._table.specs()[0]
        schema = self._table.schema()
        manifests = []
        for first in range(0, len(entries), FILES_PER_AVRO_MANIFEST):
            output = self._reader.io.new_output(self._new_location("manifest"))
            with avro.write_manifest(2, spec, schema, output, self._snapshot_id, "deflate") as writer:
                for entry in entries[first : first + FILES_PER_AVRO_MANIFEST]:
                    writer.add_entry(entry)
            manifests.append(writer.to_manifest_file())
        return manifests

    def _new_location(self, kind: str) -> str:
        name = f"{kind}-{self._sequence}-{secrets.token_hex(8)}.avro"
        return f"{self._table.properties[LOCATION_PROPERTY]}/metadata/{name}"


def _summary(change: Change, files: Sequence[TableFile], numbers: Sequence[int]) -> Summary:
    """Returns the summary of a snapshot that has `files` after the change."""
    properties = {_MANIFESTS_PROPERTY: ",".join(map(str, numbers))}
    for prefix, counted in (("added", change.added), ("deleted", change.removed), ("total", files)):
        properties[f"{prefix}-data-files"] = str(len(counted))
        properties[f"{prefix}-records"] = str(sum(file.records for file in counted))
    properties["total-files-size"] = str(sum(file.size for file in files))
    properties |= dict.fromkeys(("total-delete-files", "total-position-deletes", "total-equality-deletes"), "0")
    return Summary(Operation(change.operation), **properties)


def _to_table_file(entry: avro.DataFile) -> TableFile:
    partition_id = system_field_id("partition")
    offset_id = system_field_id("offset")
    return TableFile(
        partition=int.from_bytes(entry.lower_bounds[partition_id], "little"),
        start_offset=int.from_bytes(entry.lower_bounds[offset_id], "little"),
        end_offset=int.from_bytes(entry.upper_bounds[offset_id], "little") + 1,
        records=entry.record_count,
        size=entry.file_size_in_bytes,
        name=entry.file_path.rpartition("/")[2],
    )


def _location(topic: RemoteTopic, key: str) -> str:
    return to_location(f"{topic.store.uri}/{key}")


def _table_id(table: Table) -> str:
    return split_topic_uri(table.properties[LOCATION_PROPERTY])[1]


def _manifest_numbers(snapshot: Snapshot) -> list[int] | None:
    """Returns the number of each partition's manifest, or None for the snapshot of another writer."""
    text = snapshot.summary and snapshot.summary.additional_properties.get(_MANIFESTS_PROPERTY)
    return [int(number) for number in text.split(",")] if text else None


def _own_snapshots(table: Table) -> list[Snapshot]:
    return [snapshot for snapshot in table.snapshots() if snapshot.summary and snapshot.summary[_MANIFESTS_PROPERTY]]


def _shown_numbers(table: Table) -> list[int] | None:
    """Returns the numbers of the manifests that the table showed before any change of another writer, or None."""
    snapshot = table.current_snapshot()
    while snapshot is not None and _manifest_numbers(snapshot) is None:
        parent_id = snapshot.parent_snapshot_id
        snapshot = None if parent_id is None else table.snapshot_by_id(parent_id)
    return None if snapshot is None else _manifest_numbers(snapshot)


def _is_complete(table: Table) -> bool:
    """Returns whether the current snapshot has the current columns, and is an append like the end of every commit."""
    current = table.current_snapshot()
    if current is None or current.summary is None:
        return False
    return (current.schema_id, current.summary.operation) == (table.metadata.current_schema_id, Operation.APPEND)


def _newest_numbers(table: Table) -> list[int]:
    """Returns the numbers of the manifests in the last commit, even if another writer has undone it, or []."""
    newest = max(_own_snapshots(table), key=lambda snapshot: snapshot.sequence_number or 0, default=None)
    if newest is None:
        return []
    return _manifest_numbers(newest) or []


def _has_undone_columns(content: TableContent, table: Table) -> bool:
    """Returns whether a restore has undone the table's schema. The topic reuses its field ids, and a table must not."""
    version = int(table.properties.get(_SCHEMA_VERSION_PROPERTY, 0))
    numbers = _newest_numbers(table)
    if not any(rewind.is_after(numbers) and version > rewind.schema_version for rewind in content.rewinds):
        return False
    fields = pyarrow_to_schema(file_layout(content.schema).schema).fields
    return version != content.schema.version or table.schema().fields != fields


def _check_not_older(content: TableContent, table: Table) -> None:
    """Raises `ObjectExists` if a committer with newer metadata has updated the table."""
    shown = rewound_numbers(_newest_numbers(table), content.rewinds)
    wanted = [manifest.sequence for manifest in content.manifests]
    has_newer_manifest = any(old > new for old, new in zip_longest(shown, wanted, fillvalue=-1))
    if has_newer_manifest or int(table.properties.get(_SCHEMA_VERSION_PROPERTY, 0)) > content.schema.version:
        raise ObjectExists(f"The Iceberg table {'.'.join(table.name())} is newer than this broker's metadata.")


def _update_schema(table: Table, log_schema: LogSchema) -> None:
    """Commits the columns. The catalog chooses the id of a schema, so a snapshot can use it only afterwards."""
    fields = pyarrow_to_schema(file_layout(log_schema).schema).fields
    version = str(log_schema.version)
    updates: list[update.TableUpdate] = []
    if table.schema().fields != fields:
        schema = Schema(*fields, schema_id=max(table.schemas()) + 1)
        updates += [update.AddSchemaUpdate(schema=schema), update.SetCurrentSchemaUpdate(schema_id=-1)]
    if table.properties.get(_SCHEMA_VERSION_PROPERTY) != version:
        updates.append(update.SetPropertiesUpdate(updates={_SCHEMA_VERSION_PROPERTY: version}))
    if updates:
        _commit(table, updates)


def _commit(table: Table, updates: Sequence[update.TableUpdate]) -> None:
    """Commits unless the table has changed since it was loaded. pyiceberg's transactions would retry in that case."""
    metadata = table.metadata
    requirements = (
        update.AssertTableUUID(uuid=metadata.table_uuid),
        update.AssertCurrentSchemaId(current_schema_id=metadata.current_schema_id),
        update.AssertRefSnapshotId(ref=MAIN_BRANCH, snapshot_id=metadata.current_snapshot_id),
    )
    response = table.catalog.commit_table(table, requirements, tuple(updates))
    table.metadata = response.metadata
    table.metadata_location = response.metadata_location


def _referenced_snapshots(table: Table) -> set[int]:
    """Returns the ids of the snapshots that have a branch or a tag."""
    return {reference.snapshot_id for reference in table.metadata.refs.values()}


def _expiry_times(table: Table, retention_ms: int) -> dict[int, int]:
    """Returns the time at which each snapshot expires, by its id. One with a branch or a tag never does."""
    snapshots = sorted(table.snapshots(), key=lambda snapshot: snapshot.sequence_number or 0)
    referenced = _referenced_snapshots(table)
    times = {}
    replaced_ms = 0
    for snapshot, successor in pairwise(snapshots):
        # A reader needs all snapshots after its position, even if their committers' clocks were behind.
        replaced_ms = max(replaced_ms, successor.timestamp_ms)
        if snapshot.snapshot_id not in referenced:
            times[snapshot.snapshot_id] = replaced_ms + retention_ms
    return times
