"""The admin client's operations on the backup and on the topics in an object store, and their results."""

from __future__ import annotations

import logging
import os
import sys
import uuid
from dataclasses import asdict, dataclass
from typing import Any

from rayqueue.client.admin.core import AdminCore
from rayqueue.client.arguments import check_text, positive_int, to_seconds
from rayqueue.common.health.backup import BackupStatus, describe_backup
from rayqueue.common.protocol.backup import CREATE_BACKUP, CreateBackupRequest
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.common.protocol.tiering import (
    LIST_REMOTE_FILES,
    LIST_STORED_TOPICS,
    REBUILD_MANIFESTS,
    RESTORE_TOPIC,
    ListRemoteFilesRequest,
    ListStoredTopicsRequest,
    RebuildManifestsRequest,
    RestoreTopicRequest,
    StoredTopicInfo,
    read_only_error,
)
from rayqueue.errors import BrokerNotAvailable, ConfigError, NotLeaderOrFollower
from rayqueue.types import Duration

log = logging.getLogger("rayqueue.client")

RESTORE_TIMEOUT_S = 600.0  # A restore makes several requests to the object store for each partition.
# The time for which a listing waits until a remote file has been rewritten without its deleted records.
REWRITE_TIMEOUT_S = 10.0
REWRITE_POLL_S = 0.25
LEADER_WAIT_S = 10.0
BACKUP_TIMEOUT_S = 600.0
# The client waits this much longer than the coordinator, so that it receives the cause of a timeout.
BACKUP_MARGIN_S = 0.5


@dataclass(frozen=True)
class StoredTopic:
    """A topic in an object store.

    Attributes:
        name: The name of the topic.
        uri: The topic's directory. Pass it to `restore_topic` if the store has several topics with the name.
        partitions: The number of partitions.
        size: The size of its Parquet files, in bytes.
        uploaded_ms: The time of its last upload in milliseconds since the epoch, or `None`.
        has_shut_down: Whether the cluster that owns it has shut down cleanly. Otherwise that cluster may be running,
            and a restore needs `read_only` or `force`.
        error: The reason why the topic cannot be read, or `None`. With an error, only `name` and `uri` are known.
    """

    name: str
    uri: str
    partitions: int
    size: int
    uploaded_ms: int | None
    has_shut_down: bool
    error: str | None

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


@dataclass(frozen=True)
class RestoredPartition:
    """How far the records of a restored partition reach.

    Attributes:
        partition: The partition number.
        start_offset: The first available offset.
        end_offset: The offset after the last restored record. The next record gets this offset.
        uploaded_ms: The time of the partition's last upload in milliseconds since the epoch, or `None`. The records
            that the old cluster received after this time are not restored.
    """

    partition: int
    start_offset: int
    end_offset: int
    uploaded_ms: int | None


@dataclass(frozen=True)
class TopicRestore:
    """A topic that has been restored from an object store.

    Attributes:
        name: The name of the topic.
        uri: The topic's directory in the store.
        partitions: The partitions, in order.
        subjects: The subjects whose schemas were added to the schema registry with their ids, unless it had them.
        is_exact: Whether the owner had shut down cleanly. Otherwise its last records can be missing.
    """

    name: str
    uri: str
    partitions: list[RestoredPartition]
    subjects: list[str]
    is_exact: bool = False

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


def _describe_stored_topic(info: StoredTopicInfo) -> StoredTopic:
    """Converts an item of a broker's response."""
    uploaded_ms = None if info.uploaded_ms < 0 else info.uploaded_ms
    return StoredTopic(
        info.name, info.uri, info.partitions, info.size, uploaded_ms, info.has_shut_down, info.problem or None
    )


async def list_stored_topics(core: AdminCore, uri: str | os.PathLike[str] | None) -> list[StoredTopic]:
    request = ListStoredTopicsRequest(_store_uri(uri))
    response = await core.network.call(
        await _first_broker(core), LIST_STORED_TOPICS, request, RESTORE_TIMEOUT_S, "broker"
    )
    return list(map(_describe_stored_topic, response.topics))


async def restore_topic(
    core: AdminCore,
    name: str,
    uri: str | os.PathLike[str] | None,
    replication_factor: int | None,
    schemas: bool,
    force: bool,
    read_only: bool,
) -> TopicRestore:
    if force and read_only:
        raise ConfigError("Pass either force or read_only. A read-only restore never takes the files.")
    request = RestoreTopicRequest(
        check_text(name, "The name of the topic"),
        _store_uri(uri),
        uuid.uuid4().bytes,
        -1 if replication_factor is None else positive_int(replication_factor, "replication_factor"),
        bool(schemas),
        bool(force),
        bool(read_only),
    )
    response = await core.network.call(await _first_broker(core), RESTORE_TOPIC, request, RESTORE_TIMEOUT_S, "broker")
    await core.await_brokers(response.index)
    log.warning("Restored topic %s without any group. To recover groups and stages, use a backup (backup.uri).", name)
    return TopicRestore(
        name=name,
        uri=response.uri,
        partitions=[
            RestoredPartition(
                number, one.start_offset, one.end_offset, None if one.uploaded_ms < 0 else one.uploaded_ms
            )
            for number, one in enumerate(response.pointers)
        ],
        subjects=response.subjects,
        is_exact=response.is_exact,
    )


async def _first_broker(core: AdminCore) -> Endpoint:
    """Returns the same broker in all clients. It runs one restore at a time."""
    alive = [broker for broker in (await core.refresh([])).brokers if broker.alive]
    if not alive:
        raise BrokerNotAvailable("No broker is available. Run `rayqueue status` to check the cluster.")
    return Endpoint(-1, alive[0].host, alive[0].port, "")


async def rebuild_manifests(core: AdminCore, name: str) -> list[int]:
    topic = await core.topic(name)
    if not topic.remote_uri:
        raise ConfigError(f"Topic {name!r} has no manifests, because it is not tiered.")
    if topic.is_read_only:
        raise read_only_error(name, "rebuild the manifests of")
    unchecked = set(range(len(topic.partitions)))
    rebuilt = set[int]()
    deadline_s = core.scheduler.now() + LEADER_WAIT_S
    while True:
        leaders = {topic.partitions[number].leader for number in unchecked}
        for broker in (await core.refresh([])).brokers:
            if broker.alive and broker.broker_id in leaders:
                endpoint = Endpoint(-1, broker.host, broker.port, "")
                request = RebuildManifestsRequest(name)
                response = await core.network.call(endpoint, REBUILD_MANIFESTS, request, RESTORE_TIMEOUT_S, "broker")
                unchecked -= response.partitions.keys()
                rebuilt.update(number for number, was_lost in response.partitions.items() if was_lost)
        if not unchecked:
            return sorted(rebuilt)
        if core.scheduler.now() >= deadline_s:
            raise NotLeaderOrFollower(
                f"The partitions {sorted(unchecked)} of topic {name!r} were not checked, because they have no "
                "leader. Repeat the call when `rayqueue status` shows them online."
            )
        await core.scheduler.sleep(core.network.backoff(1))
        topic = await core.topic(name)


async def list_remote_files(core: AdminCore, name: str) -> list[str]:
    request = ListRemoteFilesRequest((await core.topic(name)).name)
    deadline_s = core.scheduler.now() + REWRITE_TIMEOUT_S
    while True:
        response = await core.bounded(core.metadata.call_broker(LIST_REMOTE_FILES, request, slow=True))
        if not response.cut_partitions:
            return response.uris
        if core.scheduler.now() >= deadline_s:
            log.warning(
                "The first remote files of the partitions %s of topic %s still contain deleted records. Skip the "
                "rows whose __offset is below the start offset of their partition.",
                response.cut_partitions,
                name,
            )
            return response.uris
        await core.scheduler.sleep(REWRITE_POLL_S)


def _store_uri(uri: str | os.PathLike[str] | None) -> str:
    """Returns the location of a store for a request, in which "" stands for the cluster's own store."""
    return "" if uri is None else check_text(os.fspath(uri) if isinstance(uri, os.PathLike) else uri, "The URI")


async def create_backup(core: AdminCore, timeout: Duration) -> BackupStatus:
    """Waits until the backup has every write that was acknowledged before the call."""
    timeout_s = to_seconds(timeout, "timeout")
    await core.refresh([])  # An unreachable cluster fails here, after `request.timeout.ms`.
    request = CreateBackupRequest(round(min(timeout_s * 1000, sys.maxsize)))
    call = core.metadata.call_coordinator(CREATE_BACKUP, request, timeout_s + BACKUP_MARGIN_S)
    return describe_backup(await core.scheduler.with_timeout(call, timeout_s + BACKUP_MARGIN_S))
