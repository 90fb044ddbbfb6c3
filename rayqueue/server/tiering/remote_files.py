"""Reads the committed manifests of a topic, and lists their files for `list_remote_files`. It writes nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

from rayqueue.common.format.tiered.manifests import Manifest, RemoteTopic
from rayqueue.common.format.tiered.store import ObjectMissing, literal_uri
from rayqueue.common.metadata.records import RemoteLogRecord
from rayqueue.common.metadata.state import ClusterState, Topic
from rayqueue.common.protocol.tiering import ListRemoteFilesResponse
from rayqueue.errors import ConfigError, UnknownTopicOrPartition

CONCURRENT_READS = 4


class ManifestServices(Protocol):
    """What `CommittedManifests` needs from its process."""

    @property
    def state(self) -> ClusterState:
        """The current metadata."""

    def run[T](self, function: Callable[..., T], *args: Any) -> Awaitable[T]:
        """Runs a blocking function on another thread."""


class CommittedManifests:
    """Reads the manifests that the pointers of a topic name. It reads each one only once."""

    def __init__(self, services: ManifestServices, remote: RemoteLogRecord) -> None:
        self._services = services
        self._remote = remote
        self._manifests: dict[int, Manifest] = {}

    def topic(self) -> Topic:
        """Returns the topic's current metadata, or raises `UnknownTopicOrPartition`."""
        state = self._services.state
        if state.remote_logs.get(self._remote.topic_id) != self._remote:
            raise UnknownTopicOrPartition(f"The topic in {self._remote.uri} is no longer tiered.")
        return state.topics_by_id[self._remote.topic_id]

    async def read(self) -> list[Manifest]:
        """Returns the manifest of each partition. It raises the errors of `topic` and of `Journal.read`."""
        count = len(self.topic().partitions)
        manifests: list[Manifest] = []
        for first in range(0, count, CONCURRENT_READS):
            partitions = range(first, min(first + CONCURRENT_READS, count))
            manifests += await asyncio.gather(*map(self._read_partition, partitions))
        return manifests

    async def _read_partition(self, partition: int) -> Manifest:
        journal = RemoteTopic.open(self._remote.uri).manifests(partition)
        manifest = self._manifests.get(partition, Manifest())
        while manifest.sequence < (sequence := self.topic().remote_pointer(partition).sequence):
            try:
                manifest = await self._services.run(journal.read, sequence)
                break
            except ObjectMissing:  # The uploader may have pruned it in the meantime.
                if self.topic().remote_pointer(partition).sequence == sequence:
                    raise
        self._manifests[partition] = manifest
        return manifest


async def list_remote_files(services: ManifestServices, name: str) -> ListRemoteFilesResponse:
    """Returns the files that contain the uploaded records of a topic.

    Raises:
        UnknownTopicOrPartition: The topic does not exist.
        ConfigError: It is not tiered.
    """
    topic = services.state.topic(name)
    remote = services.state.remote_logs.get(topic.topic_id)
    if remote is None:
        raise ConfigError(f"Topic {name!r} has no remote files. Set its remote.storage.enable to true.")
    committed = CommittedManifests(services, remote)
    manifests = await committed.read()
    starts = [committed.topic().remote_pointer(partition).start_offset for partition in range(len(manifests))]
    return await services.run(_list_files, RemoteTopic.open(remote.uri), manifests, starts)


def _list_files(
    directory: RemoteTopic, manifests: Sequence[Manifest], starts: Sequence[int]
) -> ListRemoteFilesResponse:
    by_version: dict[int, list[str]] = {}
    cut_partitions = []
    root = literal_uri(directory.store.uri)
    for partition, (manifest, start) in enumerate(zip(manifests, starts, strict=True)):
        for file in manifest.files:
            if file.records and file.end_offset > start:
                uri = f"{root}/{directory.data_key(partition, file.name)}"
                by_version.setdefault(file.schema_version, []).append(uri)
                if file.start_offset < start:
                    cut_partitions.append(partition)
    # pandas and Polars take the columns from the first file.
    uris = [uri for version in sorted(by_version, reverse=True) for uri in by_version[version]]
    return ListRemoteFilesResponse(uris, cut_partitions)
