"""Makes an Iceberg table show the files of a topic. The methods block, and they need the extra `iceberg`.

A snapshot lists exactly the files of one committed manifest of each partition, so it has each record once. Its summary
has the numbers of those manifests. A commit succeeds only if the table is still as it was loaded, and it never goes
back to an older manifest. A committer that has been replaced is therefore harmless.

In this module, *manifest* means a manifest of rayqueue, and *Avro manifest* means one of Iceberg. The name of an Avro
file has the sequence number of the snapshot that is meant to add it. Its deletion follows the rule for data files.

Source: the Apache Iceberg table specification, format version 2.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, zip_longest

from pyiceberg import manifest as avro
from pyiceberg.catalog import Catalog
from pyiceberg.conversions import to_bytes
from pyiceberg.io.pyarrow import pyarrow_to_schema
from pyiceberg.schema import Schema
from pyiceberg.table import Table, update
from pyiceberg.table.refs import MAIN_BRANCH, SnapshotRefType
from pyiceberg.table.snapshots import Operation, Snapshot, Summary
from pyiceberg.typedef import Record
from pyiceberg.types import IntegerType, LongType

from rayqueue._internal.clock import wall_ms
from rayqueue.config.iceberg import CatalogLocation
from rayqueue.config.names import split_topic_uri
from rayqueue.format.schema.log_schema import LogSchema
from rayqueue.format.tiered.manifests import (
    TABLE_MANIFEST_NAME,
    TABLE_VERSION_NAME,
    DataFile,
    Manifest,
    RemoteTopic,
    own_objects,
)
from rayqueue.format.tiered.parquet_columns import file_layout, system_field_id
from rayqueue.format.tiered.store import ObjectExists
from rayqueue.server.tiering.iceberg_catalog import (
    LOCATION_PROPERTY,
    StoreFileIO,
    create_namespace,
    load_own_table,
    open_catalog,
    to_location,
)

log = logging.getLogger(__name__)

# Every commit writes the list of all snapshots, so its cost grows with their number.
MAX_SNAPSHOTS = 100
# A commit reuses an Avro manifest with this many files if all of them remain, and rewrites the others.
FILES_PER_AVRO_MANIFEST = 256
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
    """

    manifests: Sequence[Manifest]
    schema: LogSchema
    snapshot_retention_ms: int


@dataclass(frozen=True)
class TableOutcome:
    """The state of a table after an update.

    Attributes:
        oldest_manifests: See `TableState`.
        tagged_manifests: See `TableState`.
        next_expiry_ms: The time at which the next snapshot expires, or None if none will.
    """

    oldest_manifests: tuple[int, ...]
    tagged_manifests: tuple[tuple[int, ...], ...]
    next_expiry_ms: int | None


class IcebergTable:
    """The table of one topic. It caches only immutable objects. Only one call of `update` may run at a time."""

    def __init__(self, topic: RemoteTopic) -> None:
        self._topic = topic
        self._io = StoreFileIO()
        self._avro_manifests: dict[str, list[avro.ManifestFile]] = {}  # By the location of their manifest list.
        self._data_paths: dict[str, frozenset[str]] = {}  # The live files, by the location of their Avro manifest.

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
            _check_not_older(content, table)
            _update_schema(table, content.schema)
            self._update_snapshots(table, content)
            self._delete_unused_metadata(table)
        for table_id in set(earlier_tables) - {_table_id(table)}:
            self._topic.delete_table(table_id)
        shown = {one.snapshot_id: tuple(numbers) for one in table.snapshots() if (numbers := _manifest_numbers(one))}
        tagged_ids = _referenced_snapshots(table) - {table.metadata.current_snapshot_id}
        untagged = (numbers for snapshot_id, numbers in shown.items() if snapshot_id not in tagged_ids)
        return TableOutcome(
            oldest_manifests=tuple(map(min, zip_longest(*untagged, fillvalue=0))),
            tagged_manifests=tuple(sorted(shown[snapshot_id] for snapshot_id in tagged_ids & shown.keys())),
            next_expiry_ms=min(_expiry_times(table, content.snapshot_retention_ms).values(), default=None),
        )

    def _create(self, catalog: Catalog, identifier: tuple[str, str]) -> Table:
        """Creates a table without columns. A catalog would give the first columns other ids than the files have."""
        create_namespace(catalog, identifier[0])
        location = self._location(self._topic.table_key(secrets.token_hex(8)))
        properties = _TABLE_PROPERTIES | {LOCATION_PROPERTY: location}
        table = catalog.create_table(identifier, Schema(), location, properties=properties)
        log.info("Created the Iceberg table %s", ".".join(identifier))
        return table

    def _location(self, key: str) -> str:
        return to_location(f"{self._topic.store.uri}/{key}")

    # Snapshots

    def _update_snapshots(self, table: Table, content: TableContent) -> None:
        current, now_ms = table.current_snapshot(), wall_ms()
        expired = [one for one, ms in _expiry_times(table, content.snapshot_retention_ms).items() if ms <= now_ms]
        updates: list[update.TableUpdate] = [update.RemoveSnapshotsUpdate(snapshot_ids=expired)] if expired else []
        numbers = [manifest.sequence for manifest in content.manifests]
        reusable = self._reusable_manifests(current)
        is_current = (
            current is not None
            and reusable is not None
            and (_manifest_numbers(current), current.schema_id) == (numbers, table.metadata.current_schema_id)
        )
        if not is_current:
            snapshot = self._write_snapshot(table, content.manifests, reusable)
            branch = update.SetSnapshotRefUpdate(
                ref_name=MAIN_BRANCH, type=SnapshotRefType.BRANCH, snapshot_id=snapshot.snapshot_id
            )
            updates += [update.AddSnapshotUpdate(snapshot=snapshot), branch]
        if updates:
            _commit(table, updates)

    def _reusable_manifests(self, current: Snapshot | None) -> list[avro.ManifestFile] | None:
        """Returns the Avro manifests of the current snapshot, or None if the next one must replace all of them."""
        if current is None:
            return []
        if _manifest_numbers(current) is None:
            log.warning("Undoing the change of another writer to the read-only Iceberg table of %s", self._topic.uri)
            return None
        try:
            manifests = self._read_manifest_list(current)
            self._data_paths = {
                one.manifest_path: self._data_paths.get(one.manifest_path)
                or frozenset(entry.data_file.file_path for entry in one.fetch_manifest_entry(self._io))
                for one in manifests
            }
        except FileNotFoundError as error:
            log.warning("Rebuilding the Iceberg table of %s, because %s is missing", self._topic.uri, error.filename)
            return None
        return manifests

    def _read_manifest_list(self, snapshot: Snapshot) -> list[avro.ManifestFile]:
        location = snapshot.manifest_list
        if location not in self._avro_manifests:
            self._avro_manifests[location] = list(avro.read_manifest_list(self._io.new_input(location)))
        return self._avro_manifests[location]

    def _write_snapshot(
        self, table: Table, manifests: Sequence[Manifest], reusable: list[avro.ManifestFile] | None
    ) -> Snapshot:
        """Writes the Avro files of a snapshot with the files of `manifests`."""
        files = {
            self._location(self._topic.data_key(partition, file.name)): (partition, file)
            for partition, manifest in enumerate(manifests)
            for file in manifest.files
            if file.records
        }
        writer, missing = _SnapshotWriter(self._io, table), dict(files)
        for old in reusable or ():
            paths = self._data_paths[old.manifest_path]
            if len(paths) >= FILES_PER_AVRO_MANIFEST and paths <= files.keys():
                writer.reuse(old)
            elif paths:
                for entry in old.fetch_manifest_entry(self._io):
                    if entry.data_file.file_path in files:
                        writer.keep(entry)
                    else:
                        writer.remove(entry)
            for path in paths:
                missing.pop(path, None)
        for path, (partition, file) in missing.items():
            writer.add(_to_data_file(path, partition, file))
        summary = {
            _MANIFESTS_PROPERTY: ",".join(str(manifest.sequence) for manifest in manifests),
            "total-data-files": str(len(files)),
            "total-records": str(sum(file.records for _, file in files.values())),
            "total-files-size": str(sum(file.size for _, file in files.values())),
            "total-delete-files": "0",
            "total-position-deletes": "0",
            "total-equality-deletes": "0",
        }
        return writer.finish(summary, replaces_all=reusable is None)

    # Deletion

    def _delete_unused_metadata(self, table: Table) -> None:
        used: set[str] = set()
        snapshots = [snapshot for snapshot in table.snapshots() if _manifest_numbers(snapshot) is not None]
        for snapshot in snapshots:
            try:
                used |= {snapshot.manifest_list, *(one.manifest_path for one in self._read_manifest_list(snapshot))}
            except FileNotFoundError as error:  # The next update replaces such a snapshot if it is the current one.
                log.debug("A snapshot of %s lacks %s", self._topic.uri, error.filename)
        self._avro_manifests = {path: found for path, found in self._avro_manifests.items() if path in used}
        store, directory = self._topic.store, f"{self._topic.table_key(_table_id(table))}/metadata"
        for name, sequence in own_objects(store, directory, TABLE_MANIFEST_NAME):
            if sequence < table.metadata.next_sequence_number() and self._location(f"{directory}/{name}") not in used:
                store.delete(f"{directory}/{name}")
        current = TABLE_VERSION_NAME.fullmatch(table.metadata_location.rpartition("/")[2])
        if current is None:
            return
        for name, version in own_objects(store, directory, TABLE_VERSION_NAME):
            if version < int(current["sequence"]) - KEPT_METADATA_FILES:
                store.delete(f"{directory}/{name}")


class _SnapshotWriter:
    """Collects the entries of the next snapshot of a table, and writes its Avro files."""

    def __init__(self, io: StoreFileIO, table: Table) -> None:
        self._io = io
        self._table = table
        self._snapshot_id = table.metadata.new_snapshot_id()
        self._sequence = table.metadata.next_sequence_number()
        self._reused: list[avro.ManifestFile] = []
        self._kept: list[avro.ManifestEntry] = []
        self._added: list[avro.ManifestEntry] = []
        self._removed: list[avro.ManifestEntry] = []

    def reuse(self, manifest: avro.ManifestFile) -> None:
        """Keeps all files of an Avro manifest of the previous snapshot."""
        self._reused.append(manifest)

    def keep(self, entry: avro.ManifestEntry) -> None:
        """Keeps a file of the previous snapshot."""
        entry.status = avro.ManifestEntryStatus.EXISTING
        self._kept.append(entry)

    def remove(self, entry: avro.ManifestEntry) -> None:
        """Records that a file of the previous snapshot is not in this one."""
        entry.status, entry.snapshot_id = avro.ManifestEntryStatus.DELETED, self._snapshot_id
        self._removed.append(entry)

    def add(self, file: avro.DataFile) -> None:
        """Adds a new file."""
        status = avro.ManifestEntryStatus.ADDED
        self._added.append(avro.ManifestEntry.from_args(status=status, snapshot_id=self._snapshot_id, data_file=file))

    def finish(self, summary: Mapping[str, str], replaces_all: bool) -> Snapshot:
        """Writes the files, and returns the snapshot that the caller must commit."""
        live, size = [*self._kept, *self._added], FILES_PER_AVRO_MANIFEST
        groups = [*(live[first : first + size] for first in range(0, len(live), size)), self._removed]
        manifests = [*self._reused, *(self._write_manifest(entries) for entries in groups if entries)]
        output, parent = self._io.new_output(self._new_location("snapshot")), self._table.metadata.current_snapshot_id
        with avro.write_manifest_list(2, output, self._snapshot_id, parent, self._sequence, "deflate") as writer:
            writer.add_manifests(manifests)
        changes = {
            "added-data-files": str(len(self._added)),
            "added-records": str(sum(entry.data_file.record_count for entry in self._added)),
            "deleted-data-files": str(len(self._removed)),
            "deleted-records": str(sum(entry.data_file.record_count for entry in self._removed)),
        }
        operation = Operation.OVERWRITE if self._removed or replaces_all else Operation.APPEND
        return Snapshot(
            snapshot_id=self._snapshot_id,
            parent_snapshot_id=parent,
            sequence_number=self._sequence,
            manifest_list=output.location,
            summary=Summary(operation, **summary, **changes),
            schema_id=self._table.metadata.current_schema_id,
        )

    def _write_manifest(self, entries: Iterable[avro.ManifestEntry]) -> avro.ManifestFile:
        output, spec = self._io.new_output(self._new_location("manifest")), self._table.specs()[0]
        with avro.write_manifest(2, spec, self._table.schema(), output, self._snapshot_id, "deflate") as writer:
            for entry in entries:
                writer.add_entry(entry)
        return writer.to_manifest_file()

    def _new_location(self, kind: str) -> str:
        name = f"{kind}-{self._sequence}-{secrets.token_hex(8)}.avro"
        return f"{self._table.properties[LOCATION_PROPERTY]}/metadata/{name}"


def _table_id(table: Table) -> str:
    return split_topic_uri(table.properties[LOCATION_PROPERTY])[1]


def _manifest_numbers(snapshot: Snapshot) -> list[int] | None:
    """Returns the number of each partition's manifest, or None for the snapshot of another writer."""
    text = snapshot.summary and snapshot.summary.additional_properties.get(_MANIFESTS_PROPERTY)
    return [int(number) for number in text.split(",")] if text else None


def _check_not_older(content: TableContent, table: Table) -> None:
    """Raises `ObjectExists` if a committer with newer metadata has updated the table."""
    shown = (_manifest_numbers(snapshot) or () for snapshot in table.snapshots())
    wanted = [manifest.sequence for manifest in content.manifests]
    has_newer_manifest = any(old > new for numbers in shown for old, new in zip_longest(numbers, wanted, fillvalue=-1))
    if has_newer_manifest or int(table.properties.get(_SCHEMA_VERSION_PROPERTY, 0)) > content.schema.version:
        raise ObjectExists(f"The Iceberg table {'.'.join(table.name())} is newer than this broker's metadata.")


def _update_schema(table: Table, log_schema: LogSchema) -> None:
    """Commits the columns. The catalog chooses the id of a schema, so a snapshot can use it only afterwards."""
    fields, version = pyarrow_to_schema(file_layout(log_schema).schema).fields, str(log_schema.version)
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
    table.metadata, table.metadata_location = response.metadata, response.metadata_location


def _referenced_snapshots(table: Table) -> set[int]:
    """Returns the ids of the snapshots that have a branch or a tag."""
    return {reference.snapshot_id for reference in table.metadata.refs.values()}


def _expiry_times(table: Table, retention_ms: int) -> dict[int, int]:
    """Returns the time at which each snapshot expires, by its id. One with a branch or a tag never does."""
    snapshots = sorted(table.snapshots(), key=lambda snapshot: snapshot.sequence_number or 0)
    referenced = _referenced_snapshots(table)
    return {
        snapshot.snapshot_id: 0 if len(snapshots) - index > MAX_SNAPSHOTS else successor.timestamp_ms + retention_ms
        for index, (snapshot, successor) in enumerate(pairwise(snapshots))
        if snapshot.snapshot_id not in referenced
    }


def _to_data_file(path: str, partition: int, file: DataFile) -> avro.DataFile:
    """Returns Iceberg's entry for a file. With its bounds, an engine skips files by partition, offset and time."""
    bounds = {
        system_field_id("partition"): (IntegerType(), partition, partition),
        system_field_id("offset"): (LongType(), file.start_offset, file.end_offset - 1),
        system_field_id("timestamp"): (LongType(), file.min_timestamp * 1000, file.max_timestamp * 1000),
    }
    return avro.DataFile.from_args(
        content=avro.DataFileContent.DATA,
        file_path=path,
        file_format=avro.FileFormat.PARQUET,
        partition=Record(),
        record_count=file.records,
        file_size_in_bytes=file.size,
        value_counts=dict.fromkeys(bounds, file.records),
        null_value_counts=dict.fromkeys(bounds, 0),
        lower_bounds={field_id: to_bytes(kind, lower) for field_id, (kind, lower, _) in bounds.items()},
        upper_bounds={field_id: to_bytes(kind, upper) for field_id, (kind, _, upper) in bounds.items()},
    )
