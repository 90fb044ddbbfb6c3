"""Takes the ownership of a topic's files for a restore. The functions block.

A restore first appends a descriptor with a new generation, and then a manifest for each partition. The old cluster can
upload to a partition until that manifest exists, and the restore then includes the upload.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from rayqueue.errors import ConfigError, CorruptRemoteObject, UnknownTopicOrPartition
from rayqueue.format.tiered.manifests import Manifest, RemoteTopic, TopicDescriptor, find_topics, is_topic_directory
from rayqueue.format.tiered.store import ObjectExists, open_store
from rayqueue.metadata.state import ClusterState, effective_configs

RETENTION_SETTINGS = ("cleanup.policy", "retention.ms", "retention.bytes", "retention.records")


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
            f"The store {uri} has no topic {name!r}. Pass the remote.storage.uri of the cluster that wrote the topic."
        )
    if len(found) > 1:
        choices = ", ".join(topic.uri for topic in found)
        raise ConfigError(f"The store has {len(found)} topics with the name {name!r}. Pass one of these: {choices}")
    return found[0]


def describe_stored(topic: RemoteTopic) -> TopicDescriptor:
    """Returns the newest descriptor, with the partitions that were added after it was written.

    Raises:
        UnknownTopicOrPartition: The directory has no topic.
    """
    descriptor = topic.descriptors.newest()
    if descriptor is None or descriptor.is_deleted:
        raise UnknownTopicOrPartition(f"{topic.uri} has no topic, or the topic has been deleted.")
    partitions = max([descriptor.partitions, *(number + 1 for number in topic.stored_partitions())])
    return replace(descriptor, partitions=partitions)


def overrides_for(state: ClusterState, descriptor: TopicDescriptor) -> dict[str, str]:
    """Returns the settings of the restored topic. It keeps its retention even if this cluster has other defaults."""
    defaults = effective_configs({}, state.topic_defaults, descriptor.replication_factor)
    return {
        name: value for name, value in descriptor.retention.items() if value != defaults[name]
    } | descriptor.overrides


def take_topic(topic: RemoteTopic) -> TopicDescriptor:
    """Starts a new generation, and returns its descriptor."""
    while True:
        stored = describe_stored(topic)
        sequence = stored.sequence + 1
        descriptor = replace(stored, sequence=sequence, generation=sequence, has_pending_groups=True)
        try:
            topic.descriptors.append(descriptor)
        except ObjectExists:
            continue  # The old cluster is still running.
        return descriptor


def take_partition(topic: RemoteTopic, partition: int, generation: int) -> Manifest:
    """Appends a manifest of the new generation, with a leader epoch above all stored ones, and returns it.

    Raises:
        RemoteLogFenced: Another restore has started in the meantime.
    """
    journal = topic.manifests(partition)
    while True:
        newest = journal.newest() or Manifest()
        if newest.generation > generation:
            raise topic.fenced_error()
        manifest = replace(
            newest, sequence=newest.sequence + 1, generation=generation, leader_epoch=newest.leader_epoch + 1
        )
        try:
            journal.append(manifest)
        except ObjectExists:
            continue
        return manifest


def check_files(topic: RemoteTopic, partition: int) -> None:
    """Raises `CorruptRemoteObject` if the newest manifest of a partition lists a file that does not exist."""
    journal = topic.manifests(partition)
    manifest = journal.newest()
    while manifest is not None and manifest.files:
        keys = [topic.data_key(partition, file.name) for file in manifest.files]
        directory = keys[0].rpartition("/")[0]
        existing = {f"{directory}/{name}" for name in topic.store.list_objects(directory)}
        missing = [key for key in keys if key not in existing]
        if not missing:
            return
        previous, manifest = manifest, journal.newest()  # The old cluster may have merged the file in the meantime.
        if manifest == previous:
            raise CorruptRemoteObject(
                f"The object {topic.store.uri}/{missing[0]} is missing. Restore it from a backup of the store."
            )


def with_manifests(descriptor: TopicDescriptor, manifests: Sequence[Manifest]) -> TopicDescriptor:
    """Returns a descriptor that agrees with the manifests, which can be newer or older than it.

    It has the newest schema, and no group is beyond the end of a partition.
    """
    schema = max([descriptor.schema, *(manifest.schema for manifest in manifests)], key=lambda one: one.version)
    ends = dict(enumerate(manifest.end_offset for manifest in manifests))
    groups = tuple(
        replace(group, offsets={n: min(at, ends[n]) for n, at in group.offsets.items() if n in ends})
        for group in descriptor.groups
    )
    return replace(descriptor, schema=schema, groups=groups)
