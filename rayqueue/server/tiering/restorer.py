"""`TopicRestorer`, which attaches the topics of a store to this cluster, and keeps the read-only ones up to date.

A read-only topic has pointers to its owner's manifests, and an empty local log. This cluster never writes or deletes an
object in its directory. It reads the newest manifests in each `remote.upload.interval.ms`, and also whenever a reader
misses an object that the owner has deleted.

A restore raises the next producer id above those in the files, and every process discards the block of ids that it
holds.
"""

# Decision: A read-only topic takes over each newer manifest, including its new records.
# Reason: The owner merges and deletes files, so a fixed view would need the owner's cooperation, or would shrink to
#   nothing.
# Cost: Each refresh with new records starts a leader epoch, so its consumers fetch the metadata again.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from rayqueue.common.config.settings import check_no_secret, storage_uri
from rayqueue.common.format.tiered.manifests import Manifest, RemoteTopic, StoredSubjects, TopicDescriptor
from rayqueue.common.format.tiered.retries import OUTAGE_TIMEOUT_S, is_unavailable, retrying
from rayqueue.common.format.tiered.store import ObjectMissing
from rayqueue.common.metadata.records import ReadOnlyRemoteLogRecord
from rayqueue.common.metadata.state import ICEBERG_ENABLE, MIN_INSYNC_REPLICAS, Topic
from rayqueue.common.protocol import tiering as rpc
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.controller import ChangeResponse
from rayqueue.common.protocol.registry import RESTORE_SCHEMAS, RestoreSchemasRequest
from rayqueue.common.schemas.subjects import RegistryExtract
from rayqueue.errors import (
    BrokerNotAvailable,
    ConfigError,
    CorruptRemoteObject,
    RayQueueError,
    RemoteStorageError,
    SchemaRegistryError,
    UnknownTopicOrPartition,
    check_code,
)
from rayqueue.server.cluster.cluster_service import METADATA_WAIT_S
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.controller.registry import records_for
from rayqueue.server.controller.tiering import check_attachable, is_successor
from rayqueue.server.tiering import restore, subjects
from rayqueue.server.tiering.uploader import pointer_to

log = logging.getLogger(__name__)


CHANGE_TIMEOUT_S = 40.0
# A restore leaves some of the broker's threads to the uploads.
CONCURRENT_READS = 6


class TopicRestorer:
    """Serves the restores of one broker. It must be used on the loop.

    Args:
        process: The broker.
        run: Runs a blocking function on another thread.
    """

    def __init__(self, process: ServerProcess, run: Callable[..., Awaitable[Any]]) -> None:
        self._process = process
        self._metadata = process.metadata
        self._run = run
        self._restoring = asyncio.Lock()
        # The generations that a failed restore has started, by location. Repeating that restore needs no `force`.
        self._unfinished: dict[str, int] = {}
        self._restored_subjects: dict[bytes, StoredSubjects] = {}  # By the id of a read-only topic.
        process.server.register(rpc.LIST_STORED_TOPICS, self._list_topics)
        process.server.register(rpc.RESTORE_TOPIC, self._restore_topic)

    async def _list_topics(self, request: rpc.ListStoredTopicsRequest) -> rpc.ListStoredTopicsResponse:
        self._check_registered()
        with retrying():
            directories = await self._run(restore.directories_at, self._store_uri(request.uri))
            topics = filter(None, await self._map(restore.summarize, directories))
        return rpc.ListStoredTopicsResponse(sorted(topics, key=lambda topic: (topic.name, topic.uri)))

    # Restores

    async def _restore_topic(self, request: rpc.RestoreTopicRequest) -> rpc.RestoreTopicResponse:
        self._check_registered()
        # A restore continues if its client disconnects, because it may already have fenced the old cluster.
        outcome = await asyncio.shield(self._process.spawn(self._run_restore(request)))
        if isinstance(outcome, RayQueueError):
            raise outcome
        return outcome

    async def _run_restore(self, request: rpc.RestoreTopicRequest) -> rpc.RestoreTopicResponse | RayQueueError:
        try:
            async with self._restoring:
                if request.topic_id in self._metadata.state.remote_logs:
                    return self._describe(request.topic_id)  # The client is retrying its request.
                with retrying():
                    return await self._attach(request)
        except RayQueueError as error:
            return error

    async def _attach(self, request: rpc.RestoreTopicRequest) -> rpc.RestoreTopicResponse:
        directory = await self._run(restore.locate_topic, self._store_uri(request.uri), request.name)
        check_attachable(self._metadata.state, request.name, directory.uri, request.read_only)
        if directory.store.uri in self._metadata.state.restore.original_stores and not (
            request.read_only or request.force
        ):
            raise ConfigError(
                f"This cluster is a copy, and {directory.uri} is in the store of its original. Pass read_only=True "
                "(--read-only). To take the topic away from the original, pass force=True (--force)."
            )
        descriptor = await self._run(restore.describe_stored, directory)
        partitions = restore.stored_partitions(directory, descriptor)
        manifests = await self._map(partial(restore.StoredPartition.check, recovers=not request.read_only), partitions)
        is_exact = await self._run(restore.has_shut_down, directory, descriptor, manifests)
        is_repeated = self._unfinished.get(directory.uri) == descriptor.generation
        if not (is_exact or is_repeated or request.force or request.read_only):
            raise restore.running_owner_error(directory, descriptor.name, manifests)
        # Nothing may fence the old cluster before it is clear that this one can take its place.
        await self._create_topic(request, directory, descriptor, manifests, validate_only=True)
        restored_subjects = await self._restore_schemas(request, directory, descriptor.name)
        if not request.read_only:
            taken = await self._run(restore.take_topic, directory, descriptor, request.force)
            if taken is None:
                raise restore.running_owner_error(directory, descriptor.name, manifests)
            self._unfinished[directory.uri] = taken.generation
            partitions += restore.stored_partitions(directory, taken)[len(partitions) :]
            manifests = await self._map(partial(restore.StoredPartition.take, generation=taken.generation), partitions)
            descriptor = taken
            # The old cluster may have stored more schemas for the records that it has uploaded in the meantime.
            restored_subjects = await self._restore_schemas(request, directory, descriptor.name)
            if not request.schemas:
                await self._run(subjects.keep_skipped, directory)
        next_producer_id = max(partition.next_producer_id for partition in partitions)
        await self._create_topic(request, directory, descriptor, manifests, next_producer_id=next_producer_id)
        self._unfinished.pop(directory.uri, None)
        log.info("Restored topic %s from %s", request.name, directory.uri)
        return replace(self._describe(request.topic_id), subjects=restored_subjects, is_exact=is_exact)

    async def _create_topic(
        self,
        request: rpc.RestoreTopicRequest,
        directory: RemoteTopic,
        descriptor: TopicDescriptor,
        manifests: list[Manifest],
        next_producer_id: int = 0,
        validate_only: bool = False,
    ) -> None:
        factor = request.replication_factor
        overrides = restore.overrides_for(self._metadata.state, descriptor)
        if factor == -1:
            factor = max(1, min(descriptor.replication_factor, len(self._metadata.state.brokers_in_service())))
        if int(overrides.get(MIN_INSYNC_REPLICAS, 0)) > factor:
            overrides[MIN_INSYNC_REPLICAS] = str(factor)
        if request.read_only:
            overrides.pop(ICEBERG_ENABLE, None)  # The table belongs to the owner.
        pointers = [rpc.RestoredPointer(pointer_to(manifest), max(0, manifest.leader_epoch)) for manifest in manifests]
        attach = rpc.AttachTopicRequest(
            name=request.name,
            topic_id=request.topic_id,
            schema=restore.newest_schema(descriptor, manifests),
            overrides=overrides,
            replication_factor=factor,
            uri=directory.uri,
            generation=descriptor.generation,
            partitions=pointers,
            validate_only=validate_only,
            next_producer_id=next_producer_id,
            is_read_only=request.read_only,
            has_schemas=request.schemas,
        )
        for result in (await self._change(rpc.ATTACH_TOPIC, attach)).results:
            check_code(result.error, result.message)

    def _describe(self, topic_id: bytes) -> rpc.RestoreTopicResponse:
        state = self._metadata.state
        topic = state.topics_by_id.get(topic_id)
        remote = state.remote_logs.get(topic_id)
        if topic is None or remote is None:
            raise BrokerNotAvailable("The broker has not learned of the restored topic yet.")
        pointers = [topic.remote_pointer(number) for number in range(len(topic.partitions))]
        return rpc.RestoreTopicResponse(self._metadata.index, remote.uri, pointers)

    # Schemas

    async def _restore_schemas(
        self, request: rpc.RestoreTopicRequest, directory: RemoteTopic, old_name: str
    ) -> list[str]:
        """Adds the stored schemas that the registry lacks, and returns the subjects of all stored schemas."""
        stored = await self._run(directory.subjects.newest)
        if stored is None:
            return []
        try:
            return await self._add_schemas(stored, request.schemas, old_name, request.name)
        except SchemaRegistryError as error:
            raise type(error)(
                f"Failed to restore the schemas of topic {request.name!r}. {error} Restore the topic in a new cluster. "
                "If its records do not need the schemas, pass schemas=False or --no-schemas instead."
            ) from error

    async def _add_schemas(self, stored: StoredSubjects, has_schemas: bool, old_name: str, name: str) -> list[str]:
        """Reserves the stored ids, even if the schemas are left out, because the records can contain those ids."""
        extract = RegistryExtract()
        if has_schemas:
            extract = await self._run(subjects.with_new_name, stored.extract, old_name, name)
        records_for(self._metadata.state, extract)  # A conflict must not leave a part of the schemas behind.
        for part in subjects.split(extract):
            await self._change(RESTORE_SCHEMAS, RestoreSchemasRequest(part, stored.next_id))
        return sorted({version.subject for version in extract.versions})

    # Read-only topics

    async def refresh(self, topic: Topic, remote: ReadOnlyRemoteLogRecord) -> None:
        """Moves a read-only topic on to what its owner has uploaded. In a copy, it only checks the files.

        Raises:
            RayQueueError: The store or the coordinator has failed, or the owner has deleted the topic.
        """
        directory = RemoteTopic.open(remote.uri)
        if not remote.follows_owner:
            try:
                await self._map(partial(restore.check_files, directory, topic), list(topic.remote_pointers))
            except ObjectMissing as error:
                raise rpc.expired_copy_error(topic.name, remote.uri) from error
            return
        try:
            descriptor = await self._run(restore.describe_stored, directory)
        except UnknownTopicOrPartition:
            raise CorruptRemoteObject(
                f"{directory.uri} no longer has the topic. Check that the store is mounted. If the owner has deleted "
                "the topic, delete it here too."
            ) from None
        manifests = await self._map(partial(restore.newest_manifest, directory), range(descriptor.partitions))
        # The owner stores a schema before the records that use it, so this order finds the schemas of all records.
        stored = await self._run(directory.subjects.newest)
        if stored is not None and stored != self._restored_subjects.get(topic.topic_id):
            try:
                await self._add_schemas(stored, remote.has_schemas, descriptor.name, topic.name)
            except SchemaRegistryError as error:
                raise type(error)(
                    f"{error} Delete the topic, and restore it in a new cluster or with schemas=False (--no-schemas)."
                ) from error
            self._restored_subjects[topic.topic_id] = stored
        schema = restore.newest_schema(descriptor, manifests)
        pointers = list(map(pointer_to, manifests))
        has_new_files = any(is_successor(new, topic.remote_pointer(number)) for number, new in enumerate(pointers))
        if has_new_files or schema.version > topic.schema.version or len(pointers) > len(topic.partitions):
            await self._change(rpc.REFRESH_TOPIC, rpc.RefreshTopicRequest(topic.topic_id, schema, pointers))

    def forget_other_topics(self) -> None:
        """Releases what is kept for the topics that have been deleted."""
        for topic_id in self._restored_subjects.keys() - self._metadata.state.remote_logs.keys():
            del self._restored_subjects[topic_id]

    # Helpers

    def _check_registered(self) -> None:
        if not self._process.registered:
            raise BrokerNotAvailable(f"Broker {self._process.options.broker_id} is starting. Retry later.")

    def _store_uri(self, requested: str) -> str:
        check_no_secret(requested)
        uri = requested or self._metadata.state.config.remote_storage_uri
        if not uri:
            raise ConfigError("This cluster has no remote.storage.uri. Pass the URI of the store.")
        try:
            return storage_uri(uri)
        except ValueError as error:
            raise ConfigError(f"The URI must be {error}.") from None

    async def _change[Change: ChangeResponse](self, api: Api[Any, Change], request: Any) -> Change:
        deadline_s = self._process.loop.time() + OUTAGE_TIMEOUT_S
        while True:
            try:
                response = await self._process.coordinator.call(api, request, CHANGE_TIMEOUT_S)
                break
            except RemoteStorageError as error:  # The coordinator's check of the store waits only a few seconds.
                if not is_unavailable(error) or self._process.loop.time() >= deadline_s:
                    raise
        await self._metadata.wait_for(response.index, METADATA_WAIT_S)
        return response

    async def _map[Item, T](self, function: Callable[[Item], T], items: Sequence[Item]) -> list[T]:
        results: list[T] = []
        for first in range(0, len(items), CONCURRENT_READS):
            batch = items[first : first + CONCURRENT_READS]
            results += await asyncio.gather(*(self._run(function, item) for item in batch))
        return results
