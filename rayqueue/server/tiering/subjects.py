"""Keeps the schemas of a tiered topic in its directory, and prepares them for a restore.

The directory has the subjects that are named after the topic, and the versions that they refer to. A topic of bytes
also gets the shared subjects, because its records can use any of them. A broker stores the schemas before it uploads
records, so several brokers write the journal. An entry has the metadata index of its content, and only a broker with
later metadata replaces it.

A record can also have the id of a schema that the directory lacks, for example as a copy from another topic. An entry
therefore reserves all ids that are in use, so that a restored cluster does not assign them to other schemas.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from rayqueue.common.format.tiered.manifests import RemoteTopic, StoredSubjects, TopicDescriptor
from rayqueue.common.format.tiered.store import ObjectExists, optional_cleanup
from rayqueue.common.metadata.records import RemoteLogRecord
from rayqueue.common.metadata.state import Topic
from rayqueue.common.schemas.subjects import MAX_ID, Registry, RegistryExtract, SubjectVersion, topic_of
from rayqueue.server.cluster.coordinator_client import MetadataLoader

# The records of one request of a restore must fit into one entry of the metadata log.
MAX_REQUEST_BYTES = 4 << 20
MAX_REQUEST_VERSIONS = 1_000
# Ids are reserved in blocks of this size, so that a new schema rarely changes the directories of other topics.
ID_BLOCK = 1_000


@dataclass
class _Stored:
    """What a broker has last stored or found in a directory, and the revision of the registry at that time."""

    revision: object = None
    extract: RegistryExtract = field(default_factory=RegistryExtract)
    next_id: int = 1
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class SubjectUploader:
    """Uploads the schemas of the topics that one broker tiers. It must be used on the loop.

    Args:
        metadata: The broker's copy of the metadata.
        run: Runs a blocking function on another thread.
    """

    def __init__(self, metadata: MetadataLoader, run: Callable[..., Awaitable[Any]]) -> None:
        self._metadata = metadata
        self._run = run
        self._stored: dict[RemoteLogRecord, _Stored] = {}

    async def upload(self, topic: Topic, remote: RemoteLogRecord, descriptor: TopicDescriptor) -> None:
        """Stores the schemas of a topic if they have changed. `descriptor` is that for a new directory."""
        stored = self._stored.setdefault(remote, _Stored())
        async with stored.lock:
            registry = self._metadata.state.registry
            index = self._metadata.index
            if (revision := registry.revision) is stored.revision:
                return
            extract = registry.extract(topic.name, with_shared=not topic.typed)
            next_id = _first_unreserved_id(registry)
            if (extract, next_id) != (stored.extract, stored.next_id):
                entry = StoredSubjects(
                    sequence=0,
                    generation=remote.generation,
                    metadata_index=index,
                    extract=extract,
                    next_id=next_id,
                )
                await self._run(_append, RemoteTopic.open(remote.uri), entry, descriptor)
            stored.revision = revision
            stored.extract = extract
            stored.next_id = next_id

    def forget_other_topics(self) -> None:
        """Releases what is kept for the topics that are no longer tiered."""
        tiered = self._metadata.state.remote_logs
        self._stored = {remote: one for remote, one in self._stored.items() if tiered.get(remote.topic_id) == remote}


def _first_unreserved_id(registry: Registry) -> int:
    """Returns the id after the last block that has an id in use."""
    return min(math.ceil((registry.next_id - 1) / ID_BLOCK) * ID_BLOCK, MAX_ID) + 1


def _append(directory: RemoteTopic, entry: StoredSubjects, descriptor: TopicDescriptor) -> None:
    while True:
        newest = directory.subjects.newest()
        directory.check_owner(entry.generation, descriptor)
        if newest is not None and (
            (newest.extract == entry.extract and newest.next_id >= entry.next_id)
            or (newest.generation, newest.metadata_index) >= (entry.generation, entry.metadata_index)
        ):
            return
        sequence = 1 if newest is None else newest.sequence + 1
        with contextlib.suppress(ObjectExists):  # Another broker has written an entry, which may be older or newer.
            directory.subjects.append(replace(entry, sequence=sequence))
            with optional_cleanup():
                directory.subjects.prune(sequence)
            return


def keep_skipped(directory: RemoteTopic) -> None:
    """Copies the stored schemas for a restore that leaves them out, because the new cluster will replace them."""
    if (stored := directory.subjects.newest()) is not None:
        previous = directory.skipped_subjects.newest()
        directory.skipped_subjects.append(replace(stored, sequence=1 if previous is None else previous.sequence + 1))


def with_new_name(extract: RegistryExtract, old_name: str, new_name: str) -> RegistryExtract:
    """Returns the schemas for a topic that is restored under a name. Its subjects are renamed with it.

    A version that a schema refers to also keeps its old subject, because a reference is a part of its schema.
    """
    referenced = {(one.subject, one.version) for schema in extract.schemas.values() for one in schema.references}

    def rename(subject: str) -> str:
        return new_name + subject.removeprefix(old_name) if topic_of(subject) == old_name else subject

    versions: dict[SubjectVersion, None] = {}
    for version in extract.versions:
        if (version.subject, version.version) in referenced:
            versions[version] = None
        versions[replace(version, subject=rename(version.subject))] = None
    levels = {rename(subject): level for subject, level in extract.compatibility.items()}
    return RegistryExtract(tuple(versions), extract.schemas, levels)


def split(extract: RegistryExtract) -> Iterator[RegistryExtract]:
    """Yields parts that fit into one request each. They must be restored in this order. There is at least one."""
    if not extract.versions:
        yield extract
    versions: list[SubjectVersion] = []
    size = 0
    for number, version in enumerate(extract.versions, 1):
        versions.append(version)
        size += extract.schemas[version.schema_id].size
        if size >= MAX_REQUEST_BYTES or len(versions) == MAX_REQUEST_VERSIONS or number == len(extract.versions):
            subjects = {one.subject for one in versions} & extract.compatibility.keys()
            yield RegistryExtract(
                tuple(versions),
                {one.schema_id: extract.schemas[one.schema_id] for one in versions},
                {subject: extract.compatibility[subject] for subject in sorted(subjects)},
            )
            versions = []
            size = 0
