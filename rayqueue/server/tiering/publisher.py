"""`DescriptorPublisher`, which stores the settings and the schemas of tiered topics."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.format.tiered.manifests import RemoteTopic, TopicDescriptor
from rayqueue.common.format.tiered.store import optional_cleanup
from rayqueue.common.metadata.records import FIRST_GENERATION, RemoteLogRecord
from rayqueue.common.metadata.state import ClusterState, Topic
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.tiering.restore import RETENTION_SETTINGS
from rayqueue.server.tiering.subjects import SubjectUploader

# A descriptor omits these settings, because a cluster at the lowest feature level may restore the topic.
_SETTINGS_OF_HIGHER_LEVELS = {
    name for name, setting in BrokerConfig.all_settings().items() if setting.level > THIS_RELEASE.min_level
}


class _Publication(NamedTuple):
    """The metadata in the store's newest descriptor, and the time of the loop at which the store is checked again."""

    described: TopicDescriptor
    next_check_s: float


class DescriptorPublisher:
    """Publishes the topics whose partition 0 one broker leads. It must be used on the loop.

    Args:
        process: The broker.
        subjects: Stores the schemas.
        run: Runs a blocking function on another thread.
    """

    def __init__(self, process: ServerProcess, subjects: SubjectUploader, run: Callable[..., Awaitable[Any]]) -> None:
        self._process = process
        self._metadata = process.metadata
        self._subjects = subjects
        self._run = run
        self._publications: dict[RemoteLogRecord, _Publication | None] = {}

    def set_topics(self, remotes: list[RemoteLogRecord]) -> None:
        """Sets the topics that this broker publishes."""
        self._publications = {remote: self._publications.get(remote) for remote in remotes}

    def has_published(self, remote: RemoteLogRecord) -> bool:
        """Returns whether this broker has confirmed that the cluster owns a directory."""
        return self._publications.get(remote) is not None

    def has_work(self, topic: Topic, remote: RemoteLogRecord, is_shutting_down: bool) -> bool:
        """Returns whether `publish` should run. A shutdown makes the last check of the store itself."""
        publication = self._publications[remote]
        if publication is None or publication.described != first_descriptor(self._metadata.state, topic):
            return True
        return not is_shutting_down and self._process.loop.time() >= publication.next_check_s

    async def publish(self, topic: Topic, remote: RemoteLogRecord) -> TopicDescriptor:
        """Checks the owner, and appends a descriptor if the topic has changed. Returns the newest descriptor."""
        directory = RemoteTopic.open(remote.uri)
        described = first_descriptor(self._metadata.state, topic)
        interval_s = self._metadata.state.topic_config(topic).remote_upload_interval_ms / 1000
        stored = await self._run(directory.check_owner, remote.generation, described)
        await self._subjects.upload(topic, remote, described)
        descriptor = replace(described, sequence=stored.sequence, generation=stored.generation)
        if descriptor != stored:
            descriptor = replace(descriptor, sequence=stored.sequence + 1)
            await self._run(directory.descriptors.append, descriptor)
        if descriptor != stored or not self.has_published(remote):  # Each restore has added entries too.
            with optional_cleanup():
                await self._run(directory.descriptors.prune, descriptor.sequence)
                await self._run(directory.restore_marks.prune, descriptor.generation)
        if remote in self._publications:
            self._publications[remote] = _Publication(described, self._process.loop.time() + interval_s)
        return descriptor


def first_descriptor(state: ClusterState, topic: Topic) -> TopicDescriptor:
    """Returns the descriptor of a topic that is new in the store."""
    configs = state.configs(topic)
    return TopicDescriptor(
        sequence=1,
        generation=FIRST_GENERATION,
        name=topic.name,
        partitions=len(topic.partitions),
        replication_factor=topic.replication_factor,
        schema=topic.schema,
        overrides={name: value for name, value in topic.overrides.items() if name not in _SETTINGS_OF_HIGHER_LEVELS},
        retention={name: configs[name] for name in RETENTION_SETTINGS},
    )
