"""The tiered history of a backup: what must stay in the store, and how a restore takes it. The functions block.

A backup does not copy that history. Its metadata has the number of one manifest for each tiered partition.

* **Retention.** `BackupRecord` has the oldest manifest of each partition in the backups of about the last hour. An
  uploader keeps that manifest, the later ones and their files. Pointers only advance, so this covers a cut that is
  under way, and old metadata only keeps more. Without a backup, the limit is the pointer in the same metadata. A
  deleted topic is marked and loses its table at once, and its objects wait. `OlderInstantsRecord` adds the single
  manifests of the older instants.
* **Seals.** A sealed or fenced cluster starts no upload, deletion or Iceberg commit. A shutdown therefore uploads
  before it seals.
* **Fencing.** A restore reads the end of a journal, checks its claim, and then appends conditionally. It thus never
  follows the entry of a later claim. A `RestoreMark` distinguishes its generation from one of `restore_topic`, which no
  restore of a backup takes away.
* **Tables.** A `Rewind` in the metadata has the numbers of the undone manifests. The committer overwrites a table that
  shows one of them, and never appends their files. It replaces a table whose schema was undone, because Iceberg must
  not reuse a field id.
* **Copies.** A copy keeps the pointers of its cut, and restores the local pieces behind them. Its logs accept only the
  markers that end the cut's transactions. A copy whose tiered topics are stored as following their owner keeps
  following it.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from rayqueue.common.config.names import split_topic_uri
from rayqueue.common.format.backup import BackupIndex, BackupStore, PartitionKey
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.tiered.manifests import (
    UNDONE_PARTITION_EPOCH,
    DataFile,
    Manifest,
    RemoteTopic,
    RestoreMark,
    RetiredFile,
    TopicDescriptor,
    check_marker,
    parse_data_file_name,
    topic_directories,
)
from rayqueue.common.format.tiered.parquet_files import FileReader
from rayqueue.common.format.tiered.retries import StorePool, is_archived
from rayqueue.common.format.tiered.store import ObjectExists, ObjectMissing, open_store, optional_cleanup
from rayqueue.common.metadata.records import (
    FIRST_GENERATION,
    NO_GENERATION,
    AbandonedTopic,
    ConfigRecord,
    ReadOnlyRemoteLogRecord,
    Record,
    RemoteDeletionRecord,
    RemoteLogRecord,
    RemotePointerRecord,
    RestoreRecord,
    Rewind,
    decode_record,
)
from rayqueue.common.metadata.state import ICEBERG_ENABLE, ClusterState, Topic
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.commands import advised
from rayqueue.errors import CorruptRemoteObject, RemoteStorageError, StorageError, UnsupportedVersion
from rayqueue.server.backup.archive import read_oldest
from rayqueue.server.backup.relocation import reserve_store, with_original_locations
from rayqueue.server.backup.restore import ChosenBackup, check_claim
from rayqueue.server.controller.tiering import pointer_record
from rayqueue.server.tiering.publisher import first_descriptor
from rayqueue.server.tiering.restore import check_files, missing_files
from rayqueue.server.tiering.stored_names import was_created_by

log = logging.getLogger(__name__)

THREADS = 8
# An Iceberg table can miss this many restores in a row, for example while its catalog is down.
KEPT_REWINDS = 8


# Retention


@dataclass(frozen=True)
class TieredNeeds:
    """What some backups need. The attributes are described in `BackupRecord`."""

    oldest_manifests: dict[str, dict[int, int]]
    released_deletions: frozenset[str]


def needs_of(index: BackupIndex) -> TieredNeeds:
    """Returns the needs of one backup."""
    by_topic: dict[bytes, dict[int, int]] = {}
    manifests = {}
    deletions = set()
    for record in map(decode_record, index.records):
        if isinstance(record, RemoteLogRecord) and not record.is_read_only:
            manifests[record.uri] = by_topic.setdefault(record.topic_id, {})
        elif isinstance(record, RemotePointerRecord) and record.sequence:
            by_topic.setdefault(record.topic_id, {})[record.partition] = record.sequence
        elif isinstance(record, RemoteDeletionRecord):
            deletions.add(record.uri)
    return TieredNeeds(manifests, frozenset(deletions))


def combined_needs(newest_first: Sequence[TieredNeeds]) -> TieredNeeds:
    """Returns the needs of all cuts from the oldest of some backups on. A pointer never goes back."""
    moved = list(_at_newest_locations(newest_first))
    deletions = frozenset[str]().union(*(needs.released_deletions for needs in moved))
    return TieredNeeds(moved[-1].oldest_manifests, deletions.difference(*(needs.oldest_manifests for needs in moved)))


def _at_newest_locations(newest_first: Sequence[TieredNeeds]) -> Iterator[TieredNeeds]:
    """Yields the needs with the current URIs. A backup from before a move has the old URIs of the directories."""
    by_name: dict[str, list[str]] = {}
    for needs in newest_first:
        own: dict[str, list[str]] = {}
        for uri in (*needs.oldest_manifests, *needs.released_deletions):
            own.setdefault(split_topic_uri(uri)[1], []).append(uri)
        by_name = own | by_name
        manifests = {}
        for uri, numbers in needs.oldest_manifests.items():
            current = by_name[split_topic_uri(uri)[1]]
            manifests[uri if uri in current else current[0]] = numbers
        yield TieredNeeds(manifests, needs.released_deletions)


def older_manifests(newest_first: Sequence[TieredNeeds], start: int) -> dict[str, dict[int, list[int]]]:
    """Returns the manifests of the instants from the position `start` on, as `OlderInstantsRecord` has them."""
    manifests: dict[str, dict[int, list[int]]] = {}
    for needs in list(_at_newest_locations(newest_first))[start:]:
        for uri, numbers in needs.oldest_manifests.items():
            partitions = manifests.setdefault(uri, {})
            for partition, number in numbers.items():
                if number not in partitions.setdefault(partition, []):
                    partitions[partition].append(number)
    return manifests


# Checks


def check_history(chosen: ChosenBackup, store_uri: str | None) -> None:
    """Checks that the objects exist which `take_history` needs. It changes nothing.

    Raises:
        CorruptRemoteObject: An object is missing, or an entry of a journal is corrupt.
        RemoteStorageError: A store has failed, or it is not mounted.
    """
    state = chosen.state()
    if store_uri is not None and store_uri not in state.restore.original_stores:
        topic_directories(open_store(store_uri))
    for topic, remote in state.owned_tiered_topics():
        directory = RemoteTopic.open(remote.uri)
        try:
            if _is_still_owned(state, remote, directory):
                with StorePool(THREADS, "restore") as pool:
                    list(pool.map(partial(check_files, directory, topic), topic.remote_pointers))
        except CorruptRemoteObject as error:
            raise CorruptRemoteObject(
                f"The history of the tiered topic {topic.name!r} is incomplete. {error} If you cannot put the object "
                "back, restore='copy' (--restore copy) restores the cluster with read-only tiered topics."
            ) from error


def history_problems(state: ClusterState) -> set[str]:
    """Returns a text with advice for each topic that would fail `check_history`, or whose files are archived.

    Raises:
        RemoteStorageError: A store has failed, or it is not mounted.
    """
    problems = set()
    for topic, remote in state.owned_tiered_topics():
        directory = RemoteTopic.open(remote.uri)
        try:
            loss = _describe_loss(directory, topic) if _is_still_owned(state, remote, directory) else ""
        except CorruptRemoteObject as error:
            loss = f"{error} Put the objects back from a backup of the store, or delete the topic."
        except RemoteStorageError as error:
            if not is_archived(error):
                raise
            loss = ""
            problems.add(
                f"A restored cluster could not read the history of the tiered topic {topic.name!r}. {error} Then run "
                "'rayqueue backup create'."
            )
        if loss:
            problems.add(
                f"A restore of the backup would fail, because the history of the tiered topic {topic.name!r} is "
                f"incomplete. {loss} Then run 'rayqueue backup create'."
            )
    return problems


def _describe_loss(directory: RemoteTopic, topic: Topic) -> str:
    """Returns what the partitions of a topic lack and how to continue, or "" if they are complete.

    It raises the errors of `read_oldest`.
    """
    try:
        with StorePool(THREADS, "check") as pool:
            missing = list(pool.map(partial(missing_files, directory, topic), range(len(topic.partitions))))
    except CorruptRemoteObject as error:
        return f"{error} Put the manifest back, or run {advised('topic rebuild-manifests', topic.name)}."
    ends = {(topic.name, partition): files[-1].end_offset for partition, files in enumerate(missing) if files}
    if not ends:
        with StorePool(THREADS, "check") as pool:
            list(pool.map(partial(_read_oldest_files, directory, topic), topic.remote_pointers))
        return ""
    _, partition = min(ends)
    key = directory.data_key(partition, missing[partition][0].name)
    return (
        f"The object {directory.store.uri}/{key} is missing, and 'rayqueue backup verify' lists all lost files. Put "
        f"them back, or give up their records and all earlier ones with admin.delete_records({ends})."
    )


def _read_oldest_files(directory: RemoteTopic, topic: Topic, partition: int) -> None:
    # A merge or retention can write the file with the first offsets later than the others.
    files = sorted(_needed_files(directory, topic, partition), key=lambda one: parse_data_file_name(one.name).sequence)
    read_oldest(directory.store, {directory.data_key(partition, file.name): file.size for file in files})


def damaged_histories(chosen: ChosenBackup) -> set[PartitionKey]:
    """Returns the tiered partitions that lack an object. Raises `RemoteStorageError` if a store has failed."""
    state = chosen.state()
    damaged = set()
    for topic, remote in state.owned_tiered_topics():
        directory = RemoteTopic.open(remote.uri)
        for partition in topic.remote_pointers:
            try:
                check_files(directory, topic, partition)
            except CorruptRemoteObject:
                check_marker(directory.store)  # A store that is not mounted has lost nothing.
                damaged.add((topic.topic_id, partition))
    return damaged


def verify_tiered(state: ClusterState, intact: Container[str] = ()) -> Iterator[tuple[str, int, str]]:
    """Reads each manifest and each data file that the metadata of a backup needs.

    Args:
        state: The metadata.
        intact: The URIs of the data files that need not be read again.

    Yields:
        The URI of an object, its size in bytes or 0 if it is unreadable, and its problem or "".
    """
    for topic, remote in state.owned_tiered_topics():
        try:
            directory = RemoteTopic.open(remote.uri)
            is_needed = _is_still_owned(state, remote, directory)
        except (StorageError, UnsupportedVersion) as error:
            yield remote.uri, 0, str(error)
            continue
        for partition, pointer in sorted(topic.remote_pointers.items()):
            if is_needed and pointer.sequence:
                yield from _verify_partition(directory, topic, partition, intact)


def _verify_partition(
    directory: RemoteTopic, topic: Topic, partition: int, intact: Container[str]
) -> Iterator[tuple[str, int, str]]:
    store = directory.store
    key = directory.manifests(partition).key(topic.remote_pointer(partition).sequence)
    try:
        files = _needed_files(directory, topic, partition)
        yield f"{store.uri}/{key}", len(store.read(key)), ""
    except (StorageError, UnsupportedVersion) as error:
        yield f"{store.uri}/{key}", 0, str(error)
        return
    schemas = SchemaHistory(topic.schema)
    for file in files:
        key = directory.data_key(partition, file.name)
        try:
            if f"{store.uri}/{key}" not in intact:
                reader = FileReader(store, key, file, schemas)
                for number in range(len(reader.row_groups)):
                    reader.read(number)
            yield f"{store.uri}/{key}", file.size, ""
        except StorageError as error:
            yield f"{store.uri}/{key}", 0, str(error)


def _manifest_of_cut(directory: RemoteTopic, topic: Topic, partition: int) -> Manifest:
    sequence = topic.remote_pointer(partition).sequence
    return directory.manifests(partition).read(sequence) if sequence else Manifest()


def _needed_files(directory: RemoteTopic, topic: Topic, partition: int) -> Sequence[DataFile]:
    pointer = topic.remote_pointer(partition)
    return _manifest_of_cut(directory, topic, partition).files_between(pointer.start_offset, pointer.end_offset)


def _is_still_owned(state: ClusterState, remote: RemoteLogRecord, directory: RemoteTopic) -> bool:
    """Returns False if another cluster has taken a topic with `restore_topic`."""
    stored = directory.descriptors.newest()
    if stored is not None:
        if stored.generation < remote.generation:
            raise CorruptRemoteObject(f"The objects in {directory.uri} are older than the backup.")
        return stored.generation == remote.generation or _was_restored_by(state, directory, stored)
    check_marker(directory.store)
    if any(pointer.sequence for pointer in state.topics_by_id[remote.topic_id].remote_pointers.values()):
        raise CorruptRemoteObject(f"The objects in {directory.uri}/topic are missing.")
    return True


def _was_restored_by(state: ClusterState, directory: RemoteTopic, stored: TopicDescriptor) -> bool:
    """Returns whether a restore of this cluster's backup has started the generation of a descriptor."""
    try:
        return directory.restore_marks.read(stored.generation).cluster_id == state.cluster_id
    except ObjectMissing:
        return False


# A copy


def records_for_copy(original: ClusterState, restore: RestoreRecord) -> list[Record]:
    """Returns the records that keep a copy from changing the original's objects and tables."""
    records: list[Record] = []
    stores = {*original.restore.original_stores, original.config.remote_storage_uri}
    for remote in original.owned_remote_logs():
        stores.add(remote.store_uri)
        records += _as_read_only(original.topics_by_id[remote.topic_id], remote.uri, remote.generation)
    for deletion in original.remote_deletions.values():
        records.append(replace(deletion, is_finished=True))
    return [*records, with_original_locations(restore, original, stores)]


def _as_read_only(topic: Topic, uri: str, generation: int) -> list[Record]:
    return [
        ConfigRecord(topic.topic_id, ICEBERG_ENABLE, None),
        ReadOnlyRemoteLogRecord(topic.topic_id, uri, generation, has_schemas=True),
        *topic.remote_pointers.values(),
    ]


# An owning restore


def take_history(
    store: BackupStore, claimed: ChosenBackup, restore: RestoreRecord, store_uri: str | None
) -> tuple[list[Record], list[str]]:
    """Fences the tiered topics, and publishes the files of the cut as their newest manifests. It deletes no record.

    Args:
        store: The store of the backup.
        claimed: The result of `claim`.
        restore: The record in the result of `restored_image`.
        store_uri: The `remote.storage.uri` of the new cluster.

    Returns:
        The records that the metadata of the new cluster needs, and the warnings for the operator.

    Raises:
        RemoteLogFenced: Another restore has become the owner.
    """
    state = claimed.state()
    if store_uri is not None and claimed.relocated:
        reserve_store(state.cluster_id, claimed.uri, store_uri)
    with_local_records = {stored.topic_id for stored in claimed.index.logs if stored.pieces}
    records: list[Record] = []
    warnings = []
    rewinds = {}
    for topic, remote in state.owned_tiered_topics():
        takeover = _Takeover(state, remote, partial(check_claim, store, claimed.entry))
        taken = takeover.run(restore.epoch)
        if taken is None:
            outcome = "It has records that were never uploaded, and 'rayqueue status' explains what to do with them."
            if topic.topic_id not in with_local_records:
                outcome = "It is read-only here, and follows that cluster."
                records += _as_read_only(topic, remote.uri, NO_GENERATION)
            warnings.append(f"Another cluster has restored the tiered topic {topic.name!r}. {outcome}")
            continue
        generation, rewind = taken
        records.append(replace(remote, generation=generation))
        for number in range(len(topic.partitions)):
            pointer = replace(topic.remote_pointer(number), sequence=rewind.published[number])
            records.append(pointer_record(topic.topic_id, number, pointer))
        earlier = state.restore.rewinds.get(remote.uri, ()) if state.topic_config(topic).iceberg_enable else ()
        rewinds[remote.uri] = (*earlier, rewind)[-KEPT_REWINDS:]
    abandoned = []
    for uri, stored in _later_topics(state, store_uri):
        if stored.is_deleted:
            records.append(RemoteDeletionRecord(uri, stored.generation))
            continue
        abandoned.append(AbandonedTopic(stored.name, uri, stored.generation))
        warnings.append(
            f"The backup lacks a tiered history of topic {stored.name!r}, whose files stay in the store. To read them "
            f"or to delete them, run {advised('topic restore', 'NEW_NAME', uri, force=True)} first."
        )
    if claimed.relocated:
        state.replay_all(records)
        _delete_copied_tables(state, store_uri, claimed.relocated)
    return [*records, replace(restore, rewinds=rewinds, abandoned=tuple(abandoned))], warnings


def _delete_copied_tables(state: ClusterState, store_uri: str | None, relocated: Container[str]) -> None:
    """Deletes the copied metadata of Iceberg tables, which names the original's files and its namespace."""
    owned = {remote.uri: remote.generation for remote in state.owned_remote_logs() if remote.uri in relocated}
    owned.update((uri, deletion.generation) for uri, deletion in state.remote_deletions.items())
    for uri, generation in owned.items():
        directory = RemoteTopic.open(uri)
        stored = directory.descriptors.newest() if directory.store.uri == store_uri else None
        if stored is not None and stored.generation == generation:
            directory.delete_tables()


def _later_topics(state: ClusterState, store_uri: str | None) -> Iterator[tuple[str, TopicDescriptor]]:
    """Yields the location and the descriptor of each directory that the cluster has created after a restored cut."""
    if store_uri is None or store_uri in state.restore.original_stores:  # The original can have the same cluster id.
        return
    known = {*state.remote_deletions, *(remote.uri for remote in state.owned_remote_logs())}
    for directory in topic_directories(open_store(store_uri)):
        if directory.uri in known:
            continue
        try:
            stored = directory.descriptors.newest()
            if stored and (was_created_by(state, directory, stored) or _was_restored_by(state, directory, stored)):
                yield directory.uri, stored
        except (CorruptRemoteObject, UnsupportedVersion) as error:
            log.warning("Skipping a directory that the backup does not need: %s", error)


class _Takeover:
    """Takes the directory of one topic.

    Each write reads the end of its journal, then checks the claim, and then appends the next number. It therefore
    never follows an entry of a restore with a later claim.
    """

    def __init__(self, state: ClusterState, remote: RemoteLogRecord, check_claim: Callable[[], None]) -> None:
        self._state = state
        self._remote = remote
        self._check_claim = check_claim
        self._topic = state.topics_by_id[remote.topic_id]
        self._directory = RemoteTopic.open(remote.uri)

    def run(self, leader_epoch: int) -> tuple[int, Rewind] | None:
        """Returns the new generation and its manifests, or None if the topic belongs to another cluster."""
        started = self._start_generation()
        if started is None:
            return None
        generation, replaced = started
        with optional_cleanup():
            self._directory.shutdown_marks.delete(replaced.generation)
        topic = self._topic
        cut = tuple(topic.remote_pointer(number).sequence for number in range(len(topic.partitions)))
        count = max(len(cut), replaced.partitions, max(self._directory.stored_partitions(), default=0) + 1)
        with StorePool(THREADS, "restore") as pool:
            published = tuple(pool.map(partial(self._publish, generation, leader_epoch), range(count)))
        return generation, Rewind(cut, published, topic.schema.version)

    def _start_generation(self) -> tuple[int, TopicDescriptor] | None:
        """Appends the descriptor of the cut. Returns its generation, and the descriptor that it has replaced."""
        journal = self._directory.descriptors
        described = first_descriptor(self._state, self._topic)
        generation = FIRST_GENERATION
        while True:
            stored = journal.newest()
            if not _is_still_owned(self._state, self._remote, self._directory):
                return None
            self._check_claim()
            with contextlib.suppress(ObjectExists):
                if stored is None:
                    journal.append(described)
                    continue
                if generation <= stored.generation:
                    generation = self._reserve_generation(stored)
                    continue
                journal.append(replace(described, sequence=stored.sequence + 1, generation=generation))
                return generation, stored

    def _reserve_generation(self, stored: TopicDescriptor) -> int:
        """Repeats a descriptor and marks its number, which therefore cannot be the generation of another cluster."""
        sequence = stored.sequence + 1
        self._directory.descriptors.append(replace(stored, sequence=sequence))
        self._directory.restore_marks.create(RestoreMark(sequence=sequence, cluster_id=self._state.cluster_id))
        return sequence

    def _publish(self, generation: int, leader_epoch: int, partition: int) -> int:
        """Appends a manifest with the files of the cut, in which all later files are retired. Returns its number."""
        journal = self._directory.manifests(partition)
        if partition >= len(self._topic.partitions):
            leader_epoch = UNDONE_PARTITION_EPOCH
        cut = _manifest_of_cut(self._directory, self._topic, partition)
        manifest = replace(cut, generation=generation, leader_epoch=leader_epoch, schema=self._topic.schema)
        while True:
            sequence = max(journal.sequences(), default=0) + 1
            stored = self._directory.stored_files(partition)
            retired = [file for file in cut.retired if file.name in stored]
            for name, added_in in stored.items():
                if cut.sequence < added_in < sequence:
                    retired.append(RetiredFile(name=name, retired_ms=wall_ms(), sequence=sequence))
            self._check_claim()
            self._directory.check_owner(generation)
            with contextlib.suppress(ObjectExists):
                journal.append(replace(manifest, sequence=sequence, retired=tuple(retired)))
                return sequence
