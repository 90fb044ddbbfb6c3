"""`DescriptorPublisher`, which stores the settings of tiered topics and the offsets of their groups."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from rayqueue.errors import RayQueueError
from rayqueue.format.tiered.manifests import RemoteTopic, TopicDescriptor
from rayqueue.metadata.records import FIRST_GENERATION, RemoteLogRecord, ReplicaActorRecord
from rayqueue.metadata.state import ClusterState, Topic
from rayqueue.protocol.api import MAX_SHORT_LIST
from rayqueue.protocol.replica import LATEST_TIMESTAMP, LIST_OFFSETS, ListOffsetsRequest, OffsetQuery
from rayqueue.server.cluster_service import catch_up_with_metadata
from rayqueue.server.peers import PeerConnections
from rayqueue.server.process import ServerProcess
from rayqueue.server.tiering.checkpoints import (
    UNKNOWN_END,
    Checkpoint,
    Groups,
    OffsetPublication,
    PartitionKey,
    without_progress,
)
from rayqueue.server.tiering.group_offsets import GroupProgress, GroupReading
from rayqueue.server.tiering.restore import RETENTION_SETTINGS
from rayqueue.server.tiering.subjects import SubjectUploader

log = logging.getLogger(__name__)

REPLICA_TIMEOUT_S = 5.0
# A new group is published within this time, even if the topic has a longer interval. A restore does not know a group
# before that, so the group would start at its `auto.offset.reset`.
NEW_GROUP_INTERVAL_S = 5.0
# `status` reports offsets that have waited for a partition for twice its upload interval plus this time.
STALLED_AFTER_S = 10.0


@dataclass
class _Publication:
    """What a broker knows about the descriptors of one topic.

    Attributes:
        described: The metadata in the last descriptor that the broker has written or confirmed, or None.
        group_ids: The groups in that descriptor.
        due_s: The time of the loop at which the offsets are published again.
        next_search_s: The time at which the broker looks for new groups.
    """

    offsets: OffsetPublication = field(default_factory=OffsetPublication)
    described: TopicDescriptor | None = None
    group_ids: frozenset[str] = frozenset()
    due_s: float = 0.0
    next_search_s: float = 0.0


class DescriptorPublisher:
    """Publishes the topics whose partition 0 one broker leads. It must be used on the loop.

    Args:
        process: The broker.
        peers: Its connections to the replica actors.
        groups: Reads the offsets.
        subjects: Stores the schemas.
        run: Runs a blocking function on another thread.
        is_shutting_down: Returns whether a shutdown is being prepared, which writes the last descriptors itself.
    """

    def __init__(
        self,
        process: ServerProcess,
        peers: PeerConnections,
        groups: GroupProgress,
        subjects: SubjectUploader,
        run: Callable[..., Awaitable[Any]],
        is_shutting_down: Callable[[], bool],
    ) -> None:
        self._process = process
        self._metadata = process.metadata
        self._peers = peers
        self._groups = groups
        self._subjects = subjects
        self._run = run
        self._is_shutting_down = is_shutting_down
        self._publications: dict[RemoteLogRecord, _Publication] = {}
        self._ends_lock = asyncio.Lock()
        self._ends: tuple[GroupReading, dict[PartitionKey, float]] | None = None  # With the reading that they follow.

    def set_topics(self, remotes: list[RemoteLogRecord]) -> None:
        """Sets the topics that this broker publishes."""
        self._publications = {remote: self._publications.get(remote) or _Publication() for remote in remotes}

    def has_published(self, remote: RemoteLogRecord) -> bool:
        """Returns whether this broker has confirmed that the cluster owns a directory."""
        return remote in self._publications and self._publications[remote].described is not None

    def has_work(self, topic: Topic, remote: RemoteLogRecord) -> bool:
        """Returns whether `publish` should run."""
        publication = self._publications[remote]
        if self._is_shutting_down():
            return False
        return self._is_due(topic, publication) or self._process.loop.time() >= publication.next_search_s

    def _is_due(self, topic: Topic, publication: _Publication) -> bool:
        is_changed = publication.described != first_descriptor(self._metadata.state, topic)
        return is_changed or self._process.loop.time() >= publication.due_s

    async def publish(self, topic: Topic, remote: RemoteLogRecord) -> None:
        """Appends a descriptor if the topic or the progress of its groups has changed."""
        loop = self._process.loop
        publication = self._publications.get(remote) or _Publication()
        publication.next_search_s = loop.time() + NEW_GROUP_INTERVAL_S
        if not self._is_due(topic, publication) and not await self._has_new_group(topic, publication):
            return
        directory = RemoteTopic.open(remote.uri)
        described = first_descriptor(self._metadata.state, topic)
        interval_s = self._metadata.state.topic_config(topic).remote_upload_interval_ms / 1000
        stored = await self._run(directory.check_owner, remote.generation, described)
        if stored.has_pending_groups:
            await self._groups.restore_all(topic.topic_id, stored.groups)
            groups = stored.groups
        else:
            groups = await self._choose_offsets(topic, publication.offsets, stored.groups)
        await self._subjects.upload(topic, remote, described)
        if self._is_shutting_down():
            return
        wanted = replace(described, sequence=stored.sequence, generation=stored.generation, groups=groups)
        if wanted != stored:
            await self._append(directory, wanted)
        if (pending := publication.offsets.pending) is not None and UNKNOWN_END in pending.ends.values():
            interval_s = min(interval_s, NEW_GROUP_INTERVAL_S)  # Only another checkpoint finds that end.
        publication.described = described
        publication.due_s = loop.time() + interval_s
        publication.group_ids = frozenset(group.group_id for group in groups)

    async def _has_new_group(self, topic: Topic, publication: _Publication) -> bool:
        try:
            current = (await self._groups.read()).of_topic(topic.topic_id)
        except RayQueueError as error:  # Another part of `status` reports the cause.
            log.debug("Failed to look for new groups of topic %s: %s", topic.name, error)
            return False
        return not publication.group_ids.issuperset(group.group_id for group in current)

    async def publish_last(
        self, topic: Topic, remote: RemoteLogRecord, current: Groups, is_all_uploaded: bool
    ) -> TopicDescriptor:
        """Appends and returns the descriptor of a shutdown. Its number makes any write that is under way fail."""
        directory = RemoteTopic.open(remote.uri)
        described = first_descriptor(self._metadata.state, topic)
        stored = await self._run(directory.check_owner, remote.generation, described)
        await self._subjects.upload(topic, remote, described)
        if stored.has_pending_groups:  # The restore may not have committed all of them.
            described = replace(described, has_pending_groups=True)
            known = {group.group_id for group in current}
            current += tuple(group for group in stored.groups if group.group_id not in known)
        groups = current if is_all_uploaded else without_progress(current, stored.groups)
        return await self._append(
            directory, replace(described, sequence=stored.sequence, generation=stored.generation, groups=groups)
        )

    async def _append(self, directory: RemoteTopic, changed: TopicDescriptor) -> TopicDescriptor:
        descriptor = replace(changed, sequence=changed.sequence + 1)
        await self._run(directory.descriptors.append, descriptor)
        await self._run(directory.descriptors.prune, descriptor.sequence)
        return descriptor

    # The offsets

    async def _choose_offsets(self, topic: Topic, offsets: OffsetPublication, published: Groups) -> Groups:
        try:
            reading = await self._groups.read()
            current = reading.of_topic(topic.topic_id)
            ends = {} if current == published else await self._ends_after(reading)
        except RayQueueError as error:
            log.info("The store keeps the previous group offsets of topic %s: %s", topic.name, error)
            return published
        return offsets.choose(published, Checkpoint(current, ends, reading.finished_s), self._metadata.state)

    async def _ends_after(self, reading: GroupReading) -> dict[PartitionKey, float]:
        """Returns the high watermark of every tiered partition. All topics that share a reading share the result."""
        async with self._ends_lock:
            if self._ends is None or self._ends[0] is not reading:
                self._ends = reading, await self._read_ends()
            return dict(self._ends[1])

    async def _read_ends(self) -> dict[PartitionKey, float]:
        await catch_up_with_metadata(self._process)  # The results may be in a topic that is only a moment old.
        state = self._metadata.state
        ends: dict[PartitionKey, float] = {}
        queries: defaultdict[ReplicaActorRecord, list[OffsetQuery]] = defaultdict(list)
        for remote in state.owned_remote_logs():
            for partition in state.topics_by_id[remote.topic_id].partitions:
                ends[remote.topic_id, partition.partition] = UNKNOWN_END
                if (leader := state.leader_actor(partition)) is not None:
                    query = OffsetQuery(remote.topic_id, partition.partition, LATEST_TIMESTAMP, partition.leader_epoch)
                    queries[leader].append(query)
        for found in await asyncio.gather(*(self._query_leader(*item) for item in queries.items())):
            ends.update(found)
        return ends

    async def _query_leader(self, leader: ReplicaActorRecord, queries: list[OffsetQuery]) -> dict[PartitionKey, float]:
        ends: dict[PartitionKey, float] = {}
        for first in range(0, len(queries), MAX_SHORT_LIST):
            request = ListOffsetsRequest(queries[first : first + MAX_SHORT_LIST])
            try:
                response = await self._peers.call(leader, LIST_OFFSETS, request, REPLICA_TIMEOUT_S)
            except RayQueueError as error:
                log.debug("Failed to read the ends of the partitions on broker %d: %s", leader.broker_id, error)
                break
            for query, result in zip(request.queries, response.results, strict=True):
                if not result.error:
                    ends[query.topic_id, query.partition] = result.offset
        return ends

    def offset_delays(self) -> dict[str, float]:
        """Returns for each topic how long its offsets have been waiting for uploads, in seconds."""
        state = self._metadata.state
        now_s = self._process.loop.time()
        delays = {}
        for remote, publication in self._publications.items():
            pending = publication.offsets.pending
            if (name := state.topic_name(remote.topic_id)) is not None:
                delays[name] = now_s - pending.taken_s if pending and pending.awaited_partition(state) else 0.0
        return delays

    def problem(self) -> str:
        """Describes offsets that stay old because the uploads of a partition are paused or stalled, or returns ""."""
        state = self._metadata.state
        now_s = self._process.loop.time()
        for remote, publication in self._publications.items():
            pending = publication.offsets.pending
            if pending is None or (awaited := pending.awaited_partition(state)) is None:
                continue
            if pending.ends[awaited] == UNKNOWN_END:
                continue  # The status reports a partition without a leader.
            blocking = state.topics_by_id[awaited[0]]
            config = state.topic_config(blocking)
            if config.remote_log_copy_disable:
                cause = f"the uploads of topic {blocking.name} are paused. Set remote.log.copy.disable=false on it."
            elif now_s - pending.taken_s > 2 * config.remote_upload_interval_ms / 1000 + STALLED_AFTER_S:
                cause = (
                    f"the uploads of partition {blocking.name}-{awaited[1]} are behind. Check the store, and look for "
                    f"an open transaction with 'rayqueue topic describe {blocking.name}'."
                )
            else:
                continue
            return (
                f"The group offsets of topic {state.topic_name(remote.topic_id)} stay old in the object store, so a "
                f"restore would repeat work, and could not repeat it for expired records. The reason is that {cause}"
            )
        return ""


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
        overrides=dict(topic.overrides),
        retention={name: configs[name] for name in RETENTION_SETTINGS},
    )
