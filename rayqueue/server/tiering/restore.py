"""Inspects a topic in a store, and takes the ownership of its files for a restore. The functions block.

A restore first checks everything that it needs. It then appends a descriptor with a new generation, and a manifest for
each partition. The old cluster can upload to a partition until that manifest exists, and the restore then includes the
upload.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from rayqueue.common.config.topic import WEEK_MS
from rayqueue.common.format.log.batches import int64_values
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.tiered.manifests import (
    UNDONE_PARTITION_EPOCH,
    DataFile,
    Manifest,
    RemoteTopic,
    TopicDescriptor,
    find_topics,
    is_topic_directory,
    topic_directories,
)
from rayqueue.common.format.tiered.parquet_files import FileReader
from rayqueue.common.format.tiered.store import ObjectExists, ObjectMissing, open_store, optional_cleanup
from rayqueue.common.metadata.state import ClusterState, Topic, effective_configs
from rayqueue.common.protocol.replica import TASK_BITS, WRITE_ID_BITS, WRITER_PRODUCER_BASE
from rayqueue.common.protocol.tiering import StoredTopicInfo
from rayqueue.common.util.clock import utc_text, wall_ms
from rayqueue.errors import ConfigError, CorruptRemoteObject, UnknownTopicOrPartition, UnsupportedVersion
from rayqueue.server.tiering.file_recovery import FileRecovery
from rayqueue.server.tiering.uploader import pointer_to

RETENTION_SETTINGS = ("cleanup.policy", "retention.ms", "retention.bytes", "retention.records")
# No cluster allocates this many producer ids. A client can invent a larger one, and a restore must not reserve that.
_INVENTED_PRODUCER_IDS = 1 << (WRITE_ID_BITS - 1)


# Finding topics


def directories_at(uri: str) -> list[RemoteTopic]:
    """Returns the directories of a store, or the directory that `uri` names."""
    return [RemoteTopic.open(uri)] if is_topic_directory(uri) else topic_directories(open_store(uri))


def locate_topic(uri: str, name: str) -> RemoteTopic:
    """Returns a topic's directory. `uri` is that directory, or the root of a store.

    Raises:
        UnknownTopicOrPartition: The store has no such topic.
        ConfigError: It has several topics with the name.
    """
    if is_topic_directory(uri):
        return RemoteTopic.open(uri)
    found = find_topics(open_store(uri), name)
    if not found:
        raise UnknownTopicOrPartition(
            f"The store {uri} has no topic {name!r}. Pass the remote.storage.uri of the cluster that wrote the topic. "
            "'rayqueue topic list-stored URI' lists the topics of a store."
        )
    if len(found) > 1:
        choices = ", ".join(topic.uri for topic in found)
        raise ConfigError(f"The store has {len(found)} topics with the name {name!r}. Pass one of these: {choices}")
    return found[0]


def describe_stored(topic: RemoteTopic) -> TopicDescriptor:
    """Returns the newest descriptor, with the partitions that were added after it was written.

    Raises:
        UnknownTopicOrPartition: The directory has no topic.
        CorruptRemoteObject: The directory has records, but no descriptor.
    """
    descriptor = topic.descriptors.newest()
    numbers = topic.stored_partitions()
    if descriptor is None and any(topic.stored_files(number) for number in numbers):
        raise CorruptRemoteObject(
            f"The objects in {topic.uri}/topic are missing. Restore them from a backup of the store."
        )
    if descriptor is None or descriptor.is_deleted:
        raise UnknownTopicOrPartition(f"{topic.uri} has no topic, or the topic has been deleted.")
    partitions = max([descriptor.partitions, *(number + 1 for number in numbers)])
    while partitions > descriptor.partitions:
        if newest_manifest(topic, partitions - 1).leader_epoch != UNDONE_PARTITION_EPOCH:
            break
        partitions -= 1
    return replace(descriptor, partitions=partitions)


def newest_manifest(topic: RemoteTopic, partition: int) -> Manifest:
    """Returns the newest manifest of a partition, or an empty one if nothing has been uploaded."""
    return topic.manifests(partition).newest() or Manifest()


def check_files(directory: RemoteTopic, topic: Topic, partition: int) -> None:
    """Raises `CorruptRemoteObject` unless a directory has the manifest and the files that the metadata points to."""
    if missing := missing_files(directory, topic, partition):
        key = directory.data_key(partition, missing[0].name)
        raise ObjectMissing(f"The object {directory.store.uri}/{key} is missing.")


def missing_files(directory: RemoteTopic, topic: Topic, partition: int) -> list[DataFile]:
    """Returns the files that the metadata needs and a directory lacks, in the order of their offsets.

    Raises:
        CorruptRemoteObject: The manifest is missing or corrupt, or another cluster has written it.
    """
    pointer = topic.remote_pointer(partition)
    if not pointer.sequence:
        return []
    journal = directory.manifests(partition)
    manifest = journal.read(pointer.sequence)
    found = pointer_to(manifest)
    # The owners of two copies of a directory use the same numbers for different manifests.
    if (found.size, found.uploaded_ms) != (pointer.size, pointer.uploaded_ms):
        raise CorruptRemoteObject(f"Another cluster has written {directory.store.uri}/{journal.key(pointer.sequence)}.")
    stored = directory.stored_files(partition)
    needed = manifest.files_between(pointer.start_offset, pointer.end_offset)
    return [file for file in needed if file.name not in stored]


def summarize(topic: RemoteTopic) -> StoredTopicInfo | None:
    """Describes a directory for the list of a store's topics. Returns None if it has no topic."""
    try:
        descriptor = describe_stored(topic)
        manifests = [newest_manifest(topic, number) for number in range(descriptor.partitions)]
        try:
            is_clean = has_shut_down(topic, descriptor, manifests)
        except CorruptRemoteObject:  # A restore may find the records in the files of a lost manifest.
            manifests = [partition.check() for partition in stored_partitions(topic, descriptor)]
            is_clean = has_shut_down(topic, descriptor, manifests)
    except UnknownTopicOrPartition:
        return None
    except (CorruptRemoteObject, UnsupportedVersion) as error:
        return StoredTopicInfo(topic.name_prefix, topic.uri, problem=str(error))
    size = sum(file.size for manifest in manifests for file in manifest.files)
    return StoredTopicInfo(descriptor.name, topic.uri, len(manifests), size, _last_upload_ms(manifests), is_clean)


# The owner


def has_shut_down(topic: RemoteTopic, descriptor: TopicDescriptor, manifests: Sequence[Manifest]) -> bool:
    """Returns whether the owner has shut down cleanly, and has stored nothing since then.

    Raises:
        CorruptRemoteObject: The owner had uploaded more records at its shutdown than the manifests have.
    """
    try:
        mark = topic.shutdown_marks.read(descriptor.generation)
    except CorruptRemoteObject:  # Without a readable mark, the owner may be running.
        return False
    if mark.descriptor != descriptor.sequence:
        return False
    end_offsets = tuple(manifest.end_offset for manifest in manifests)
    for number, (end, marked_end) in enumerate(zip(end_offsets, mark.end_offsets, strict=False)):
        if end < marked_end:
            raise CorruptRemoteObject(
                f"The manifests of partition {number} in {topic.uri} end at offset {end}, but the owner had uploaded "
                f"the offsets up to {marked_end} when it shut down. Start the owner and follow its status, or put the "
                "missing objects back from a backup. To restore what remains, move the topic's directory 'shutdown' "
                "out of the store, and pass force=True (--force)."
            )
    return mark.end_offsets == end_offsets


def running_owner_error(topic: RemoteTopic, name: str, manifests: Sequence[Manifest]) -> ConfigError:
    """Returns the error that refuses a restore."""
    uploads = "It has not uploaded any records yet."
    if (uploaded_ms := _last_upload_ms(manifests)) >= 0:
        uploads = f"Its last upload was at {utc_text(uploaded_ms)}."
    return ConfigError(
        f"The cluster that owns topic {name!r} in {topic.uri} has not shut down cleanly, so it may still be running. "
        f"{uploads} To move the topic, shut that cluster down first. To read the history, pass "
        "read_only=True (--read-only), which changes nothing in the store. If that cluster is lost, pass force=True "
        "(--force). This cluster then takes the files away from it, and deleting the topic here deletes them."
    )


def _last_upload_ms(manifests: Sequence[Manifest]) -> int:
    return max((manifest.files[-1].created_ms for manifest in manifests if manifest.files), default=-1)


# Checking and taking the files


class StoredPartition:
    """A partition that is being restored. One thread at a time may use it.

    Attributes:
        next_producer_id: An id above those of all producers that have records in the checked files.
    """

    def __init__(self, topic: RemoteTopic, number: int, schema: SchemaDefinition) -> None:
        self.next_producer_id = 0
        self._topic = topic
        self._number = number
        self._journal = topic.manifests(number)
        self._schemas = SchemaHistory(schema)
        self._checked: set[str] = set()

    def check(self, recovers: bool = True) -> Manifest:
        """Returns the newest manifest, after reading the footers of its files.

        Args:
            recovers: Whether to add the files whose manifest is lost or was never written.

        Raises:
            CorruptRemoteObject: An object is missing or corrupt.
        """
        newest = newest_manifest(self._topic, self._number)
        while True:
            self._schemas.update(newest.schema)
            manifest = newest
            if recovers:
                recovered = FileRecovery(self._topic, self._number, self._schemas, wall_ms()).continue_newest(newest)
                if recovered.end_offset >= newest.end_offset:
                    manifest = replace(recovered, schema=self._schemas.definition)
            try:
                for file in manifest.files:
                    self._check_file(file)
                return manifest
            except ObjectMissing:  # The owner may have merged the file in the meantime.
                previous, newest = newest, newest_manifest(self._topic, self._number)
                if newest == previous:
                    raise

    def take(self, generation: int) -> Manifest:
        """Appends a manifest of the new generation, with a leader epoch above all stored ones, and returns it.

        Raises:
            RemoteLogFenced: Another restore has started in the meantime.
        """
        while True:
            newest = self.check()
            if newest.generation > generation:
                raise self._topic.fenced_error()
            manifest = replace(
                newest, sequence=newest.sequence + 1, generation=generation, leader_epoch=newest.leader_epoch + 1
            )
            try:
                self._journal.append(manifest)
            except ObjectExists:
                continue
            return manifest

    def _check_file(self, file: DataFile) -> None:
        if file.name in self._checked:
            return
        reader = FileReader(self._topic.store, self._topic.data_key(self._number, file.name), file, self._schemas)
        for number, (smallest, largest) in enumerate(reader.producer_id_ranges()):
            producer_ids = [largest]
            has_both_kinds = smallest < WRITER_PRODUCER_BASE <= largest
            if has_both_kinds or _allocated_id(largest) >= _INVENTED_PRODUCER_IDS:
                column = reader.read(number, [reader.layout.names.producer_id]).column(0)
                producer_ids = np.unique(int64_values(column)).tolist()
            for allocated in map(_allocated_id, producer_ids):
                if allocated < _INVENTED_PRODUCER_IDS:
                    self.next_producer_id = max(self.next_producer_id, allocated + 1)
        self._checked.add(file.name)


def stored_partitions(topic: RemoteTopic, descriptor: TopicDescriptor) -> list[StoredPartition]:
    """Returns the partitions of a topic, without reading them."""
    return [StoredPartition(topic, number, descriptor.schema) for number in range(descriptor.partitions)]


def _allocated_id(producer_id: int) -> int:
    """Returns the id that the controller has allocated for a producer. The tasks of a write derive theirs from one."""
    return producer_id if producer_id < WRITER_PRODUCER_BASE else (producer_id - WRITER_PRODUCER_BASE) >> TASK_BITS


def take_topic(topic: RemoteTopic, stored: TopicDescriptor, force: bool) -> TopicDescriptor | None:
    """Starts a new generation, and returns its descriptor.

    Without `force`, it returns None instead if another cluster has written a descriptor after `stored`.
    """
    while True:
        sequence = stored.sequence + 1
        descriptor = replace(stored, sequence=sequence, generation=sequence, groups=(), has_pending_groups=False)
        try:
            topic.descriptors.append(descriptor)
        except ObjectExists:
            if not force:
                return None
            stored = describe_stored(topic)
        else:
            with optional_cleanup():
                topic.shutdown_marks.delete(stored.generation)
            return descriptor


# The restored topic


def overrides_for(state: ClusterState, descriptor: TopicDescriptor) -> dict[str, str]:
    """Returns the settings of the restored topic. It keeps its retention even if this cluster has other defaults."""
    defaults = effective_configs({}, state.topic_defaults, descriptor.replication_factor)
    inherited = {name: value for name, value in descriptor.retention.items() if value != defaults[name]}
    # An inherited week can be a built-in default that no operator has chosen, so it must not become a limit here.
    if inherited.get("retention.ms") == str(WEEK_MS) and defaults["retention.ms"] == "-1":
        del inherited["retention.ms"]
    return inherited | descriptor.overrides


def newest_schema(descriptor: TopicDescriptor, manifests: Sequence[Manifest]) -> SchemaDefinition:
    """Returns the schema with all stored versions. A manifest can be newer than the descriptor."""
    return max([descriptor.schema, *(manifest.schema for manifest in manifests)], key=lambda schema: schema.version)
