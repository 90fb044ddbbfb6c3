"""The objects of a tiered topic, and the rules by which they are written and deleted.

::

    <remote.storage.uri>/
        _rayqueue                                   shows that the store has been checked, and that this node sees it
        _rayqueue-backup-<hash>                     in a copied store, the `backup.uri` of the cluster that has taken it
        <topic>-<random id>/
            topic/<sequence>.json                   `TopicDescriptor`: the owner and the settings
            manifests/<partition>/<sequence>.json   `Manifest`: the files of one partition
            data/<partition>/<first offset>-<sequence>-<random id>.parquet
            shutdown/<generation>.json              `ShutdownMark`: the owner has uploaded everything, and has stopped
            restores/<generation>.json              `RestoreMark`: the restore of a backup has started the generation
            subjects/<sequence>.json                `StoredSubjects`: its schemas from the schema registry
            skipped-subjects/<sequence>.json        the `StoredSubjects` that restores have left out
            iceberg/<sequence>.json                 `TableState`: the Iceberg table's name, and the files that it needs
            iceberg/<random id>/metadata/           the metadata of that table

The descriptors of a topic form a journal, and so do the manifests of each partition. A writer adds the next number with
a conditional write, so it has always seen the previous entry. Only the newest entry is needed for a restore.

Ownership
---------
A cluster owns the files in one *generation*. A restore starts a new generation, and adds an entry to every journal. The
next write of the old cluster then fails, and it finds out that it is fenced. A restore needs the operator's consent for
this unless the owner has left a `ShutdownMark`. A read-only restore has no generation, and writes nothing.

Deletion
--------
The name of a data file has the sequence number of the manifest that is meant to add it. There is one rule. Once
manifest N is committed, a file whose number is at most N is garbage unless manifest N lists it. No later manifest can
add such a file, so the rule needs no clock, and it is safe for a process that has been replaced. Objects with other
names are never deleted.

A manifest keeps listing a merged or expired file as *retired*, until readers have had time to finish, and neither a
snapshot of the Iceberg table nor a backup of the cluster needs it.

Source: the transaction log of Delta Lake, and the metadata files of Apache Iceberg.
"""

# Decision: Manifests are numbered objects.
# Reason: Tiering then needs only "create if absent", which a directory also has. The store has each manifest before the
#   cluster relies on it, so there is no separate step that publishes a pointer. The numbers also identify orphans
#   without a clock.
# Cost: Each commit writes a partition's whole list of files, and lists its manifests twice.
#
# Decision: The directory of a tiered topic has no offsets of groups.
# Reason: Offsets are useful only together with the results, ledgers and transactions of the same instant, which the
#   backup has.
# Cost: After `restore_topic`, the user must choose where each group continues.

from __future__ import annotations

import contextlib
import re
from bisect import bisect_right
from collections.abc import Container
from operator import attrgetter
from typing import NamedTuple, Protocol

import google_crc32c
import msgspec

from rayqueue.common.config.names import split_topic_uri
from rayqueue.common.format.schema.schema_changes import UNTYPED, SchemaDefinition
from rayqueue.common.format.tiered.store import ObjectExists, ObjectMissing, ObjectStore, intended_name, open_store
from rayqueue.common.schemas.subjects import RegistryExtract
from rayqueue.errors import CorruptRemoteObject, RemoteLogFenced, RemoteStorageError, UnsupportedVersion

VERSION = 1
STORE_MARKER = "_rayqueue"
# A journal keeps this many entries before the current one, for readers whose metadata is slightly behind.
KEPT_ENTRIES = 8
# The leader epoch in the empty manifest of a partition that was added after the cut of a restored backup.
UNDONE_PARTITION_EPOCH = -2

_ENTRY_NAME = re.compile(r"(?P<sequence>\d{20})\.json")
_DATA_NAME = re.compile(r"\d{20}-(?P<sequence>\d+)-[0-9a-f]{16}\.parquet")
_TABLE_DIRECTORY = re.compile(r"[0-9a-f]{16}")
# The catalog writes the table's metadata files, and rayqueue writes its manifests and manifest lists.
TABLE_VERSION_NAME = re.compile(r"v?(?P<sequence>\d+)(-[0-9a-f-]{36})?(\.gz)?\.metadata\.json")
TABLE_MANIFEST_NAME = re.compile(r"(manifest|snapshot)-(?P<sequence>\d+)-[0-9a-f]{16}\.avro")
_TOPIC_DIRECTORY = re.compile(r"(?P<name>.+)-[0-9a-f]{32}")


class _Stored(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The encoding options of all stored structs."""


class DataFile(_Stored, frozen=True):
    """A Parquet file. It has every record from `start_offset` up to `end_offset` that was not aborted.

    Attributes:
        size: The size of the file, in bytes.
        arrow_bytes: The size of its records in memory.
        min_timestamp: The smallest timestamp of a record, in milliseconds since the epoch. It is -1 without records.
        max_timestamp: The largest one.
        created_ms: The time at which its newest records were uploaded.
        has_raw_times: Whether it has further columns with the exact times. See `parquet_columns`.
        footer_size: The number of bytes at the end of the file that describe its content.
        footer_crc: The CRC32C of those bytes.
    """

    name: str
    start_offset: int
    end_offset: int
    records: int
    size: int
    arrow_bytes: int
    min_timestamp: int
    max_timestamp: int
    created_ms: int
    schema_version: int
    has_raw_times: bool
    footer_size: int
    footer_crc: int


class RetiredFile(_Stored, frozen=True):
    """A file that has expired or was merged. It is kept for a while, because a reader may still be using it.

    Attributes:
        sequence: The number of the first manifest in which it is retired.
    """

    name: str
    retired_ms: int
    sequence: int

    def was_in(self, manifest: int) -> bool:
        """Returns whether the manifest with this number has the file among its current files."""
        match = _DATA_NAME.fullmatch(self.name)
        return match is not None and int(match["sequence"]) <= manifest < self.sequence


class Manifest(_Stored, frozen=True):
    """The state of one partition in the store. The default value describes a partition without an upload.

    Attributes:
        generation: The generation of the cluster that wrote it.
        leader_epoch: The leader epoch in which it was written.
        start_offset: The records below this offset are deleted, even if the first file still has them.
        end_offset: The files cover all offsets from `start_offset` up to this one.
        files: The files in the order of their offsets. Each one starts where the previous one ends.
        schema: The topic's schema, with the versions of all files.
    """

    sequence: int = 0
    generation: int = 0
    leader_epoch: int = -1
    start_offset: int = 0
    end_offset: int = 0
    files: tuple[DataFile, ...] = ()
    retired: tuple[RetiredFile, ...] = ()
    schema: SchemaDefinition = UNTYPED
    version: int = VERSION

    def files_between(self, start: int, end: int) -> tuple[DataFile, ...]:
        """Returns the files that cover any offset from `start` up to `end`."""
        first = bisect_right(self.files, start, key=attrgetter("end_offset"))
        return self.files[first : bisect_right(self.files, end - 1, key=attrgetter("start_offset"))]


class GroupOffsets(_Stored, frozen=True):
    """The progress of a group by partition. A descriptor can contain it, and a restore ignores it."""

    group_id: str
    is_share_group: bool
    offsets: dict[int, int]
    metadata: dict[int, str] = {}


class TopicDescriptor(_Stored, frozen=True):
    """What a restore needs in addition to the manifests.

    Attributes:
        generation: The sequence number of the descriptor with which the owner began to take the topic.
        overrides: The settings that were set on the topic, as text by dotted name.
        retention: The effective settings that decide when its files are deleted. A new cluster can have other defaults.
        groups: Unused, like `has_pending_groups`. Stored descriptors can have both.
        is_deleted: Whether the owner has started to delete the files.
    """

    sequence: int
    generation: int
    name: str
    partitions: int
    replication_factor: int
    schema: SchemaDefinition
    overrides: dict[str, str]
    retention: dict[str, str] = {}
    groups: tuple[GroupOffsets, ...] = ()
    has_pending_groups: bool = False
    is_deleted: bool = False
    version: int = VERSION


class ShutdownMark(_Stored, frozen=True):
    """Records that the owner has shut down after it had stored all records of the topic.

    The owner deletes the mark when it starts again. A mark that was left behind counts only while the descriptor
    and the manifests are still the ones that it describes.

    Attributes:
        sequence: The generation of the owner. A cluster therefore never deletes the mark of another one.
        descriptor: The number of the last descriptor.
        end_offsets: The end of each partition.
    """

    sequence: int
    descriptor: int
    end_offsets: tuple[int, ...]
    version: int = VERSION


class RestoreMark(_Stored, frozen=True):
    """Records that the restore of a cluster's backup has started the generation `sequence`.

    A later restore of that cluster may take the topic again. It leaves a topic alone that `restore_topic` has taken.
    """

    sequence: int
    cluster_id: str
    version: int = VERSION


class StoredSubjects(_Stored, frozen=True):
    """The schemas that the records of a topic can have. See `server.tiering.subjects`.

    Attributes:
        generation: The generation of the cluster that wrote the entry.
        metadata_index: The position in that cluster's metadata log at which the registry had this content.
        next_id: The ids below this one may be in use, possibly by the records of other topics.
    """

    sequence: int
    generation: int
    metadata_index: int
    extract: RegistryExtract
    next_id: int
    version: int = VERSION


class TableState(_Stored, frozen=True):
    """The Iceberg table of a topic. The first entry is written before the table is created.

    Attributes:
        identifier: The namespace and the name of the table in the catalog.
        oldest_manifests: By partition, the number of the oldest manifest that a snapshot of the table shows or can
            still show. Only a tagged snapshot can need a file that is retired in that manifest.
        tagged_manifests: For each replaced snapshot that a tag or a branch keeps, the numbers of its manifests.
    """

    sequence: int
    identifier: tuple[str, str]
    oldest_manifests: tuple[int, ...] = ()
    tagged_manifests: tuple[tuple[int, ...], ...] = ()
    version: int = VERSION

    def oldest_manifest(self, partition: int) -> int:
        """Returns an item of `oldest_manifests`, or 0 for a partition that the table does not have yet."""
        return self.oldest_manifests[partition] if partition < len(self.oldest_manifests) else 0

    def is_tagged(self, partition: int, file: RetiredFile) -> bool:
        """Returns whether a snapshot in `tagged_manifests` has a file."""
        return any(partition < len(numbers) and file.was_in(numbers[partition]) for numbers in self.tagged_manifests)

    def needs(self, partition: int, file: RetiredFile) -> bool:
        """Returns whether a snapshot has a file, or a later snapshot can have it."""
        return file.sequence > self.oldest_manifest(partition) or self.is_tagged(partition, file)


class JournalEntry(Protocol):
    """The fields that the entries of all journals have."""

    @property
    def sequence(self) -> int: ...

    @property
    def version(self) -> int: ...


class Journal[Entry: JournalEntry]:
    """Numbered objects in a directory. Each has one line of JSON, and then a line with its CRC32C."""

    def __init__(self, store: ObjectStore, directory: str, kind: type[Entry]) -> None:
        self._store = store
        self._directory = directory
        self._kind: type[Entry] = kind

    def read(self, sequence: int) -> Entry:
        """Returns an entry.

        Raises:
            CorruptRemoteObject: The entry is missing or corrupt.
            UnsupportedVersion: A newer release has written it.
        """
        key = self.key(sequence)
        line, _, rest = bytes(self._store.read(key)).partition(b"\n")
        if rest != b"%08x\n" % google_crc32c.value(line):
            raise CorruptRemoteObject(f"The object {self._store.uri}/{key} does not match its CRC32C.")
        try:
            entry = msgspec.json.decode(line, type=self._kind)
            if entry.version != VERSION:
                raise msgspec.ValidationError(f"version {entry.version}")
        except msgspec.DecodeError as error:
            raise UnsupportedVersion(
                f"The object {self._store.uri}/{key} has an unknown format ({error}). Upgrade rayqueue."
            ) from error
        return entry

    def newest(self) -> Entry | None:
        """Returns the entry with the highest number, or None if there is none. It raises the errors of `read`."""
        sequence = self._newest_sequence()
        while sequence:
            try:
                return self.read(sequence)
            except ObjectMissing:
                previous, sequence = sequence, self._newest_sequence()
                if sequence == previous:
                    raise
        return None

    def append(self, entry: Entry) -> None:
        """Writes an entry.

        Raises:
            ObjectExists: Another writer has used the number. The caller must read the newest entry again.
        """
        self.create(entry)
        key = self.key(entry.sequence)
        # The number is also free if its entry has been pruned, which a writer that was paused would not notice.
        sequences = self.sequences()
        if max(sequences, default=0) > entry.sequence:
            raise ObjectExists(f"{self._store.uri}/{key} has a successor.")
        if entry.sequence > 1 and entry.sequence - 1 not in sequences:
            # The write has probably gone to an empty mount point, where no other node would find it.
            self._store.delete(key)
            raise RemoteStorageError(
                f"The object {self._store.uri}/{self.key(entry.sequence - 1)} has disappeared. Check that the store "
                "is mounted on this node."
            )

    def create(self, entry: Entry) -> None:
        """Writes an entry that needs no predecessor. Raises `ObjectExists` if its number is in use."""
        line = msgspec.json.encode(entry)
        self._store.create(self.key(entry.sequence), b"%b\n%08x\n" % (line, google_crc32c.value(line)))

    def delete(self, sequence: int) -> None:
        """Deletes an entry if it exists."""
        self._store.delete(self.key(sequence))

    def prune(self, current: int, kept: Container[int] = ()) -> None:
        """Deletes the entries that are more than `KEPT_ENTRIES` older than the entry `current`, except for `kept`."""
        for name, sequence in own_objects(self._store, self._directory, _ENTRY_NAME):
            if sequence < current - KEPT_ENTRIES and sequence not in kept:
                self._store.delete(f"{self._directory}/{name}")

    def sequences(self) -> set[int]:
        """Returns the numbers of the entries that exist."""
        names = self._store.list_objects(self._directory)
        return {int(match["sequence"]) for match in map(_ENTRY_NAME.fullmatch, names) if match}

    def _newest_sequence(self) -> int:
        return max(self.sequences(), default=0)

    def key(self, sequence: int) -> str:
        """Returns the key of an entry in the store."""
        return f"{self._directory}/{sequence:020d}.json"


class RemoteTopic:
    """The directory of a topic in a store.

    Attributes:
        uri: The location of the directory.
        name_prefix: The topic's name as the directory has it, which is only the start of a long name.
        descriptors: The journal of the topic.
        shutdown_marks: The marks of its owners, by generation.
        restore_marks: The marks of the restores of backups, by generation.
        subjects: The journal of its schemas from the schema registry. It is empty if it has never had any.
        skipped_subjects: The entries of `subjects` that a restore has left out. They may be the only copy of their
            schemas, so this journal is never pruned.
        table_states: The journal of its Iceberg table. It is empty without a table.
    """

    def __init__(self, store: ObjectStore, directory: str) -> None:
        self.store = store
        self.uri = f"{store.uri}/{directory}"
        self.name_prefix = directory.rpartition("-")[0]
        self.descriptors = Journal(store, f"{directory}/topic", TopicDescriptor)
        self.shutdown_marks = Journal(store, f"{directory}/shutdown", ShutdownMark)
        self.restore_marks = Journal(store, f"{directory}/restores", RestoreMark)
        self.subjects = Journal(store, f"{directory}/subjects", StoredSubjects)
        self.skipped_subjects = Journal(store, f"{directory}/skipped-subjects", StoredSubjects)
        self.table_states = Journal(store, f"{directory}/iceberg", TableState)
        self._directory = directory

    @classmethod
    def open(cls, uri: str) -> RemoteTopic:
        """Returns the topic at a location, without accessing it."""
        root, directory = split_topic_uri(uri)
        return cls(open_store(root), directory)

    def manifests(self, partition: int) -> Journal[Manifest]:
        """Returns the journal of a partition."""
        return Journal(self.store, f"{self._directory}/manifests/{partition}", Manifest)

    def data_key(self, partition: int, name: str) -> str:
        """Returns the key of a data file.

        Raises:
            CorruptRemoteObject: The name is invalid. A manifest therefore cannot make a reader open another file.
        """
        if not _DATA_NAME.fullmatch(name):
            raise CorruptRemoteObject(f"A manifest in {self.uri} has the invalid file name {name!r}.")
        return f"{self._directory}/data/{partition}/{name}"

    def stored_files(self, partition: int) -> dict[str, int]:
        """Returns the name of each complete data file, with the number of the manifest that was meant to add it."""
        matches = map(_DATA_NAME.fullmatch, self.store.list_objects(f"{self._directory}/data/{partition}"))
        return {match[0]: int(match["sequence"]) for match in matches if match}

    def table_key(self, table_id: str) -> str:
        """Returns the key of the directory that is the location of a table. Each new table has a new random id."""
        return f"{self._directory}/iceberg/{table_id}"

    def stored_tables(self) -> list[str]:
        """Returns the ids of the tables that have any object."""
        return list(filter(_TABLE_DIRECTORY.fullmatch, self.store.list_directories(f"{self._directory}/iceberg")))

    def stored_partitions(self) -> list[int]:
        """Returns the partitions that have any object."""
        directories = (f"{self._directory}/{kind}" for kind in ("manifests", "data"))
        names = {name for directory in directories for name in self.store.list_directories(directory)}
        return sorted(int(name) for name in names if name.isdecimal())

    def check_owner(self, generation: int, initial: TopicDescriptor | None = None) -> TopicDescriptor:
        """Returns the newest descriptor. For a new topic, it writes `initial` first.

        Raises:
            RemoteLogFenced: Another cluster has restored the topic, or the files are being deleted.
            RemoteStorageError: This node does not see the store that the cluster has checked.
            CorruptRemoteObject: The descriptors are missing, and the topic was restored or `initial` is None.
        """
        descriptor = self.descriptors.newest()
        if descriptor is None:
            check_marker(self.store)
            # With another generation, no cluster would own the new descriptor, or ever delete it.
            if initial is None or generation != initial.generation:
                raise CorruptRemoteObject(
                    f"The objects in {self.uri}/topic are missing. Restore them from a backup of the store."
                )
            self.descriptors.append(initial)
            return initial
        if descriptor.generation != generation or descriptor.is_deleted:
            raise self.fenced_error()
        return descriptor

    def fenced_error(self) -> RemoteLogFenced:
        """Returns the error for a cluster that no longer owns the files."""
        return RemoteLogFenced(
            f"Another cluster has restored the topic from {self.uri}, so this cluster no longer writes there. "
            "Point the producers to that cluster, and copy the records that they have written here since then. Then "
            "delete the topic here, or turn its tiering off. Neither deletes the files of the other cluster."
        )

    def collect_garbage(self, partition: int, committed: Manifest) -> bool:
        """Deletes the data files that no manifest from `committed` on can list.

        Returns:
            Whether there are files for a later manifest. They become garbage when that number has been committed.
        """
        directory = f"{self._directory}/data/{partition}"
        has_later_files = False
        listed = {file.name for file in committed.files} | {file.name for file in committed.retired}
        for name, sequence in own_objects(self.store, directory, _DATA_NAME):
            if sequence > committed.sequence:
                has_later_files = True
            elif name not in listed:
                self.store.delete(f"{directory}/{name}")
        return has_later_files

    def start_deletion(self, generation: int) -> bool:
        """Marks the topic as deleted. Returns False instead if another cluster has restored it.

        Raises:
            ObjectExists: Another process has changed the descriptor in the meantime. The caller must try again.
        """
        descriptor = self.descriptors.newest()
        if descriptor is None:
            check_marker(self.store)
        elif descriptor.generation != generation:
            return False
        elif not descriptor.is_deleted:  # From this entry on, a restore is rejected.
            self.descriptors.append(
                msgspec.structs.replace(descriptor, sequence=descriptor.sequence + 1, is_deleted=True)
            )
        return True

    def delete(self) -> None:
        """Deletes all objects of the topic after `start_deletion`. Both can be repeated after a crash."""
        self.delete_tables()
        for partition in self.stored_partitions():
            self._delete_directory(f"{self._directory}/manifests/{partition}", _ENTRY_NAME)
            self._delete_directory(f"{self._directory}/data/{partition}", _DATA_NAME)
        for journal in ("shutdown", "restores", "subjects", "skipped-subjects", "topic"):
            self._delete_directory(f"{self._directory}/{journal}", _ENTRY_NAME)
        for directory in (f"{self._directory}/manifests", f"{self._directory}/data", self._directory):
            self.store.delete_directory(directory)

    def delete_tables(self) -> None:
        """Deletes all objects of the Iceberg table. The caller must have dropped the table from its catalog."""
        for table_id in self.stored_tables():
            self.delete_table(table_id)
        self._delete_directory(f"{self._directory}/iceberg", _ENTRY_NAME)

    def delete_table(self, table_id: str) -> None:
        """Deletes the metadata of a table that the catalog does not have."""
        for pattern in (TABLE_MANIFEST_NAME, TABLE_VERSION_NAME):
            self._delete_directory(f"{self.table_key(table_id)}/metadata", pattern)
        self.store.delete_directory(self.table_key(table_id))

    def _delete_directory(self, directory: str, pattern: re.Pattern[str]) -> None:
        # The newest entry of a journal goes last, so that an older one never becomes the newest.
        for name, _ in sorted(own_objects(self.store, directory, pattern), key=lambda found: found[1]):
            self.store.delete(f"{directory}/{name}")
        self.store.delete_directory(directory)


def data_file_name(start_offset: int, sequence: int, random_id: int) -> str:
    """Returns the name of a file that the manifest with the number `sequence` will add. `random_id` has 64 bits."""
    return f"{start_offset:020d}-{sequence}-{random_id:016x}.parquet"


class DataFileName(NamedTuple):
    """The arguments of `data_file_name` that have a meaning."""

    start_offset: int
    sequence: int


def parse_data_file_name(name: str) -> DataFileName:
    """Reverses `data_file_name`. Raises `CorruptRemoteObject` if the name is invalid."""
    match = _DATA_NAME.fullmatch(name)
    if match is None:
        raise CorruptRemoteObject(f"A manifest has the invalid file name {name!r}.")
    return DataFileName(int(name.partition("-")[0]), int(match["sequence"]))


def start_offset_of(name: str) -> int:
    """Returns the first offset of the data file with this name."""
    return int(name.partition("-")[0])


def is_topic_directory(uri: str) -> bool:
    """Returns whether the last part of a location has the form of a topic's directory."""
    return bool(_TOPIC_DIRECTORY.fullmatch(split_topic_uri(uri)[1]))


def topic_directories(store: ObjectStore) -> list[RemoteTopic]:
    """Returns the directories of a store that have the form of a topic's directory, without reading them."""
    return [RemoteTopic(store, name) for name in store.list_directories("") if _TOPIC_DIRECTORY.fullmatch(name)]


def find_topics(store: ObjectStore, name: str) -> list[RemoteTopic]:
    """Returns the directories of a store that have a topic with this name."""
    found = []
    for topic in topic_directories(store):
        if name.startswith(topic.name_prefix):
            descriptor = topic.descriptors.newest()
            if descriptor is not None and descriptor.name == name and not descriptor.is_deleted:
                found.append(topic)
    return found


def mark_store(store: ObjectStore) -> None:
    """Records that the cluster has checked a store."""
    if STORE_MARKER in store.list_objects(""):  # Concurrent checks would exceed a limit on the writes to one object.
        return
    with contextlib.suppress(ObjectExists):
        store.create(STORE_MARKER, b"rayqueue keeps the history of its topics in this directory.\n")


def check_marker(store: ObjectStore) -> None:
    """Raises `RemoteStorageError` unless this node sees the store that the cluster has checked."""
    try:
        store.read(STORE_MARKER)
    except ObjectMissing:
        raise RemoteStorageError(
            f"This node does not see {store.uri}/{STORE_MARKER}. Mount that directory at the same path on every "
            "node. If it was emptied, set its URI again."
        ) from None


def own_objects(store: ObjectStore, directory: str, pattern: re.Pattern[str]) -> list[tuple[str, int]]:
    """Returns the name and the sequence number of each object that rayqueue has written or started to write."""
    matches = ((name, pattern.fullmatch(intended_name(name))) for name in store.list_objects(directory))
    return [(name, int(match["sequence"])) for name, match in matches if match]
