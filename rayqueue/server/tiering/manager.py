"""`RemoteLogManager`, which runs the tiering of one broker.

A broker uploads the partitions that its replica actors lead. The work is done in the broker's own process, so it does
not compete with the record path for the interpreter. The broker that leads partition 0 of a topic also publishes the
topic's descriptor, and commits its Iceberg table. The broker with the lowest id deletes the files of deleted topics.

Each of these is a *job* that is derived from the metadata. A job that fails is tried again, and `status` reports it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from rayqueue._internal.backoff import doubled
from rayqueue._internal.clock import wall_ms
from rayqueue.config.iceberg import catalog_location
from rayqueue.config.names import GROUPS_TOPIC
from rayqueue.config.settings import storage_uri
from rayqueue.errors import (
    BrokerNotAvailable,
    ConfigError,
    CorruptRemoteObject,
    RayQueueError,
    RemoteLogFenced,
    RemoteStorageError,
    SchemaMismatch,
    SchemaRegistryError,
    UnsupportedVersion,
    from_code,
)
from rayqueue.format.tiered.manifests import Manifest, RemoteTopic, TopicDescriptor
from rayqueue.format.tiered.store import ObjectExists
from rayqueue.metadata.records import RemoteLogRecord
from rayqueue.metadata.state import MIN_INSYNC_REPLICAS, ClusterState, Topic
from rayqueue.protocol import tiering as rpc
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import METADATA, MetadataRequest, RemotePointer
from rayqueue.protocol.registry import RESTORE_SCHEMAS, RestoreSchemasRequest
from rayqueue.server.cluster_service import COORDINATOR_TIMEOUT_S, METADATA_WAIT_S, ClusterService
from rayqueue.server.controller.registry import records_for
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.peers import PeerConnections
from rayqueue.server.process import ServerProcess
from rayqueue.server.replication.context import lower_thread_priority
from rayqueue.server.shard_client import ShardClient
from rayqueue.server.tiering import restore, subjects
from rayqueue.server.tiering.committer import TableCommitter, check_catalog_on_broker, drop_table
from rayqueue.server.tiering.group_offsets import GroupProgress
from rayqueue.server.tiering.remote_files import list_remote_files
from rayqueue.server.tiering.store_check import check_on_broker
from rayqueue.server.tiering.uploader import PartitionUploader, UploadState, pointer_to

log = logging.getLogger(__name__)

T = TypeVar("T")

POLL_INTERVAL_S = 0.25
REPLICA_TIMEOUT_S = 5.0
READ_TIMEOUT_S = 30.0
ATTACH_TIMEOUT_S = 40.0
GROUPS_TIMEOUT_S = 20.0
MIN_BACKOFF_S = 0.25
MAX_BACKOFF_S = 10.0
# Each upload or merge holds one file in memory.
MAX_CONCURRENT_UPLOADS = 4
THREADS = 8
CATALOG_THREADS = 2
# `status` reports an operation on the store that takes longer than this.
SLOW_OPERATION_S = 30.0

# The other errors are normal while leaders change, or another part of `status` reports their cause.
_REPORTED_ERRORS = (RemoteStorageError, CorruptRemoteObject, RemoteLogFenced, SchemaMismatch, UnsupportedVersion)


@dataclass
class _Failure:
    """The failed attempts of a job. `problem` is the text for `status`, or ""."""

    count: int
    retry_s: float
    problem: str


class RemoteLogManager:
    """Runs the jobs of a broker, and serves restores. It must be used on the loop.

    It implements `UploadServices` and `CommitServices`.
    """

    def __init__(self, process: ServerProcess, cluster: ClusterService) -> None:
        self._process = process
        self._metadata = process.metadata
        self._broker_id = process.options.broker_id
        self._peers = PeerConnections(process)
        coordinators = ShardClient(process, cluster, self._peers, GROUPS_TOPIC)
        self._groups = GroupProgress(coordinators, lambda: process.metadata.state)
        self._subjects = subjects.SubjectUploader(process.metadata, self.run)
        self._pool = ThreadPoolExecutor(THREADS, "tiering", initializer=lower_thread_priority)
        self._catalog_pool = ThreadPoolExecutor(CATALOG_THREADS, "iceberg", initializer=lower_thread_priority)
        self._upload_slots = asyncio.Semaphore(MAX_CONCURRENT_UPLOADS)
        self._uploaders: dict[tuple[bytes, int], PartitionUploader] = {}
        self._published: dict[str, tuple[TopicDescriptor, float]] = {}  # By location, with the time of the next check.
        self._committers: dict[RemoteLogRecord, TableCommitter] = {}
        self._running: set[Hashable] = set()
        self._operations: dict[asyncio.Future[Any], float] = {}  # What the pool is doing, with the start times.
        self._failures: dict[Hashable, _Failure] = {}
        self._restoring = asyncio.Lock()
        self._wake = asyncio.Event()
        process.server.register(rpc.CHECK_STORE, self._check_store)
        process.server.register(rpc.CHECK_CATALOG, self._check_catalog)
        process.server.register(rpc.LIST_REMOTE_FILES, self._list_remote_files)
        process.server.register(rpc.RESTORE_TOPIC, self._restore_topic)

    def problems(self) -> list[str]:
        """Returns one description for each job that is failing, with the uploads first. Any thread may call it."""
        failures = sorted(self._failures.copy().items(), key=lambda item: item[0] not in self._uploaders)
        problems = [failure.problem for _, failure in failures if failure.problem]
        now_s = time.monotonic()
        if now_s - min(self._operations.copy().values(), default=now_s) > SLOW_OPERATION_S:
            problems.append(
                f"An operation on the object store has been running for more than {SLOW_OPERATION_S:g} s. Records that "
                "are not uploaded stay on the local disks. Check the store and the network."
            )
        return problems

    async def serve(self) -> None:
        """Starts the jobs that are due, until the task is cancelled."""
        try:
            while True:
                state = self._metadata.state
                if not (state.remote_logs or state.remote_deletions or self._failures or self._uploaders):
                    await self._metadata.wait_for(self._metadata.index + 1, MAX_BACKOFF_S)
                    continue
                jobs = {*await self._schedule_uploads(), *self._schedule_descriptors()}
                jobs.update(self._schedule_tables(), self._schedule_deletions())
                self._failures = {key: failure for key, failure in self._failures.items() if key in jobs}
                self._subjects.forget_other_topics()
                timer = self._process.loop.call_later(POLL_INTERVAL_S, self._wake.set)
                await self._wake.wait()
                self._wake.clear()
                timer.cancel()
        finally:
            self._pool.shutdown(wait=False, cancel_futures=True)
            self._catalog_pool.shutdown(wait=False, cancel_futures=True)

    # Jobs

    def _start(self, key: Hashable, action: str, job: Callable[[], Awaitable[None]]) -> None:
        """Starts a job unless it is running, or has failed a moment ago. `action` completes "Failed to"."""
        failure = self._failures.get(key)
        if key not in self._running and (failure is None or self._process.loop.time() >= failure.retry_s):
            self._running.add(key)
            self._process.spawn(self._run_job(key, action, job))

    async def _run_job(self, key: Hashable, action: str, job: Callable[[], Awaitable[None]]) -> None:
        try:
            await job()
        except RayQueueError as error:
            previous = self._failures.get(key) or _Failure(0, 0.0, "")
            is_reported = isinstance(error, _REPORTED_ERRORS) and not isinstance(error, ObjectExists)
            problem = f"Failed to {action}: {error}"
            log.log(logging.WARNING if is_reported and not previous.problem else logging.DEBUG, "%s", problem)
            retry_s = self._process.loop.time() + doubled(MIN_BACKOFF_S, previous.count, MAX_BACKOFF_S)
            self._failures[key] = _Failure(previous.count + 1, retry_s, problem if is_reported else previous.problem)
        else:
            self._failures.pop(key, None)
        finally:
            self._running.discard(key)

    async def _write_to(
        self, remote: RemoteLogRecord, write: Callable[[], Awaitable[None]], table: tuple[str, str] | None = None
    ) -> None:
        """Runs a job that writes objects, or the given table. It deletes them if the topic was deleted meanwhile."""
        if self._metadata.state.remote_logs.get(remote.topic_id) != remote:
            return
        try:
            await write()
        finally:
            if self._metadata.state.remote_logs.get(remote.topic_id) != remote and not _is_cancelling():
                await self._delete_late_objects(remote, table)

    async def _delete_late_objects(self, remote: RemoteLogRecord, table: tuple[str, str] | None) -> None:
        # Only an explicit deletion removes files. Metadata that merely lacks the topic may be from a backup.
        state, directory = self._metadata.state, RemoteTopic.open(remote.uri)
        is_recorded = remote.topic_id in state.deleted or remote.uri in state.remote_deletions
        if is_recorded or await self.run(directory.descriptors.newest) is None:
            await self._delete_objects(directory, remote.generation, table)

    # Uploads

    async def _schedule_uploads(self) -> list[Hashable]:
        actors = [one for one in self._metadata.state.replica_actors.values() if one.broker_id == self._broker_id]
        calls = (self._peers.call(actor, rpc.DESCRIBE_UPLOADS, Empty(), REPLICA_TIMEOUT_S) for actor in actors)
        uploaders: dict[tuple[bytes, int], PartitionUploader] = {}
        for response in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(response, RayQueueError):
                log.debug("Failed to ask a replica actor for its uploads: %s", response)
                continue
            if isinstance(response, BaseException):
                raise response
            async for status in in_steps(response.partitions):
                if (uploader := self._schedule_upload(status, response.is_disk_low)) is not None:
                    uploaders[status.topic_id, status.partition] = uploader
        self._uploaders = uploaders
        return list(uploaders)

    def _schedule_upload(self, status: rpc.UploadStatus, is_disk_low: bool) -> PartitionUploader | None:
        """Returns the uploader of a partition, or None if the metadata does not agree with its leader yet."""
        key, state = (status.topic_id, status.partition), self._metadata.state
        topic, remote = state.topics_by_id.get(status.topic_id), state.remote_logs.get(status.topic_id)
        if topic is None or remote is None or status.partition >= len(topic.partitions):
            return None
        if topic.partitions[status.partition].leader_epoch != status.leader_epoch:
            return None
        uploader = self._uploaders.get(key)
        if uploader is None or (uploader.topic.uri, uploader.leader_epoch) != (remote.uri, status.leader_epoch):
            try:
                uploader = PartitionUploader(self, RemoteTopic.open(remote.uri), remote.generation, status)
            except RemoteStorageError as error:  # The job that publishes the descriptor reports it.
                log.debug("Failed to open the store of topic %s: %s", topic.name, error)
                return None
        if key not in self._running:
            pointer, descriptor = topic.remote_pointer(status.partition), _first_descriptor(self._metadata.state, topic)
            current = UploadState(state.topic_config(topic), pointer, descriptor, status, is_disk_low)
            if uploader.has_work(current):
                action = f"upload partition {topic.name}-{status.partition}, whose records stay on the local disks"
                self._start(key, action, partial(self._upload, topic, remote, uploader, current))
        return uploader

    async def _upload(
        self, topic: Topic, remote: RemoteLogRecord, uploader: PartitionUploader, state: UploadState
    ) -> None:
        async def write() -> None:
            await self._subjects.upload(topic, remote, state.descriptor)  # A restore needs them for the new records.
            await uploader.step(state)

        async with self._upload_slots:
            await self._write_to(remote, write)
        if state.status.pending_bytes:
            self._wake.set()  # A backlog needs several steps.

    def wall_ms(self) -> int:
        return wall_ms()

    def random_id(self) -> int:
        return secrets.randbits(64)

    def run(self, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        operation = self._process.loop.run_in_executor(self._pool, function, *args)
        self._operations[operation] = time.monotonic()
        operation.add_done_callback(self._operations.pop)
        return operation

    async def read(self, request: rpc.ReadForUploadRequest) -> rpc.ReadForUploadResponse:
        state = self._metadata.state
        actor = state.actor_of(state.partition(request.topic_id, request.partition), self._broker_id)
        if actor is None:
            raise BrokerNotAvailable(f"Broker {self._broker_id} no longer has a replica of the partition.")
        return await self._peers.call(actor, rpc.READ_FOR_UPLOAD, request, READ_TIMEOUT_S)

    async def commit(self, request: rpc.CommitRemoteLogRequest) -> None:
        response = await self._process.coordinator.call(rpc.COMMIT_REMOTE_LOG, request, COORDINATOR_TIMEOUT_S)
        await self._metadata.wait_for(response.index, METADATA_WAIT_S)

    # Descriptors

    def _schedule_descriptors(self) -> list[Hashable]:
        state, now_s = self._metadata.state, self._process.loop.time()
        published, self._published = self._published, {}
        jobs: list[Hashable] = []
        for topic_id, remote in state.remote_logs.items():
            topic = state.topics_by_id[topic_id]
            if topic.partitions[0].leader != self._broker_id:
                continue
            jobs.append(remote)
            if remote.uri in published:
                described, next_check_s = self._published[remote.uri] = published[remote.uri]
                if now_s < next_check_s and described == _first_descriptor(self._metadata.state, topic):
                    continue
            job = partial(self._write_to, remote, partial(self._publish, topic, remote))
            self._start(remote, f"store the settings and the group offsets of topic {topic.name}", job)
        return jobs

    async def _publish(self, topic: Topic, remote: RemoteLogRecord) -> None:
        """Appends a descriptor if the topic or the progress of its groups has changed."""
        directory, described = RemoteTopic.open(remote.uri), _first_descriptor(self._metadata.state, topic)
        interval_s = self._metadata.state.topic_config(topic).remote_upload_interval_ms / 1000
        stored = await self.run(directory.check_owner, remote.generation, described)
        if stored.has_pending_groups:
            await self._restore_groups(topic.topic_id, stored)
            groups = stored.groups
        else:
            try:
                groups = await self._groups.of_topic(topic.topic_id)
            except RayQueueError as error:
                log.info("The store keeps the previous group offsets of topic %s: %s", topic.name, error)
                groups = stored.groups
        await self._subjects.upload(topic, remote, described)
        wanted = replace(described, sequence=stored.sequence, generation=stored.generation, groups=groups)
        if wanted != stored:
            await self.run(directory.descriptors.append, replace(wanted, sequence=stored.sequence + 1))
            await self.run(directory.descriptors.prune, stored.sequence + 1)
        self._published[remote.uri] = described, self._process.loop.time() + interval_s

    # Iceberg tables

    def _schedule_tables(self) -> list[Hashable]:
        state, committers = self._metadata.state, {}
        for topic_id, remote in state.remote_logs.items():
            topic = state.topics_by_id[topic_id]
            # The job for the descriptor checks first that the cluster owns the directory, and reports if it does not.
            if remote.uri not in self._published or remote in self._failures:
                continue
            committer = committers[remote] = self._committers.get(remote) or TableCommitter(self, remote)
            if committer.has_work():
                catalog = catalog_location(state.config, remote.store_uri)
                table = catalog.identifier(topic.name) if catalog and state.topic_config(topic).iceberg_enable else None
                job = partial(self._write_to, remote, committer.step, table)
                self._start(committer, f"update the Iceberg table of topic {topic.name}", job)
        self._committers = committers
        return list(committers.values())

    @property
    def state(self) -> ClusterState:
        return self._metadata.state

    def run_on_catalog(self, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        return self._process.loop.run_in_executor(self._catalog_pool, function, *args)

    # Deletions

    def _schedule_deletions(self) -> list[Hashable]:
        state = self._metadata.state
        if self._broker_id != min(state.brokers_in_service() - state.fenced_brokers, default=None):
            return []
        for uri, deletion in state.remote_deletions.items():
            self._start(uri, "delete the files of a deleted topic", partial(self._delete, uri, deletion.generation))
        return list(state.remote_deletions)

    async def _delete(self, uri: str, generation: int) -> None:
        await self._delete_objects(RemoteTopic.open(uri), generation)
        request = rpc.FinishRemoteDeletionRequest(uri)
        response = await self._process.coordinator.call(rpc.FINISH_REMOTE_DELETION, request, COORDINATOR_TIMEOUT_S)
        await self._metadata.wait_for(response.index, METADATA_WAIT_S)
        log.info("Finished the deletion of %s", uri)

    async def _delete_objects(
        self, directory: RemoteTopic, generation: int, table: tuple[str, str] | None = None
    ) -> None:
        """Deletes the table and the objects of a topic, unless another cluster has restored it.

        `table` names a table that may have been created after its entry in the store was deleted.
        """
        if await self.run(directory.start_deletion, generation):
            recorded = await self.run(directory.table_states.newest)
            if identifier := (recorded.identifier if recorded else table):
                catalog = catalog_location(self._metadata.state.config, directory.store.uri)
                await self.run_on_catalog(drop_table, catalog, identifier, directory)
            await self.run(directory.delete)

    # Requests

    async def _check_store(self, request: rpc.CheckStoreRequest) -> Empty:
        await self.run(check_on_broker, request)
        return Empty()

    async def _list_remote_files(self, request: rpc.ListRemoteFilesRequest) -> rpc.ListRemoteFilesResponse:
        # The listing must include every upload and every deletion that the client may know of.
        current = await self._process.coordinator.call(METADATA, MetadataRequest([]), COORDINATOR_TIMEOUT_S)
        if not await self._metadata.wait_for(current.index, METADATA_WAIT_S):
            raise BrokerNotAvailable(f"The metadata of broker {self._broker_id} is behind. Retry later.")
        return await list_remote_files(self, request.name)

    async def _check_catalog(self, request: rpc.CheckCatalogRequest) -> Empty:
        await self.run_on_catalog(check_catalog_on_broker, request)
        return Empty()

    async def _restore_topic(self, request: rpc.RestoreTopicRequest) -> rpc.RestoreTopicResponse:
        if not self._process.registered:
            raise BrokerNotAvailable(f"Broker {self._broker_id} is starting. Retry later.")
        # A restore continues if its client disconnects, because it may already have fenced the old cluster.
        outcome = await asyncio.shield(self._process.spawn(self._run_restore(request)))
        if isinstance(outcome, RayQueueError):
            raise outcome
        return outcome

    async def _run_restore(self, request: rpc.RestoreTopicRequest) -> rpc.RestoreTopicResponse | RayQueueError:
        try:
            async with self._restoring:
                is_retry = request.topic_id in self._metadata.state.remote_logs
                restored_subjects = [] if is_retry else await self._attach(request)
                return replace(await self._finish_restore(request.topic_id), subjects=restored_subjects)
        except RayQueueError as error:
            return error

    async def _attach(self, request: rpc.RestoreTopicRequest) -> list[str]:
        """Creates the topic, and returns its restored subjects."""
        uri = request.uri or self._metadata.state.config.remote_storage_uri
        if not uri:
            raise ConfigError("This cluster has no remote.storage.uri. Pass the URI of the store that has the topic.")
        try:
            uri = storage_uri(uri)
        except ValueError as error:
            raise ConfigError(f"The URI must be {error}.") from None
        directory = await self.run(restore.locate_topic, uri, request.name)
        # Nothing may fence the old cluster before it is clear that this one can take its place.
        stored = await self.run(restore.describe_stored, directory)
        await self._create_topic(request, directory, stored, [Manifest()] * stored.partitions, validate_only=True)
        await self._for_each_partition(stored, partial(restore.check_files, directory))
        await self._restore_schemas(request, directory, stored.name)
        taken = await self.run(restore.take_topic, directory)
        take = partial(restore.take_partition, directory, generation=taken.generation)
        manifests = await self._for_each_partition(taken, take)
        descriptor = replace(restore.with_manifests(taken, manifests), sequence=taken.sequence + 1)
        await self.run(directory.descriptors.append, descriptor)
        # The old cluster may have stored more schemas for the records that it has uploaded in the meantime.
        restored_subjects = await self._restore_schemas(request, directory, stored.name)
        if not request.schemas:
            await self.run(subjects.keep_skipped, directory)
        await self._create_topic(request, directory, descriptor, manifests, validate_only=False)
        log.info("Restored topic %s from %s", request.name, directory.uri)
        return restored_subjects

    async def _restore_schemas(
        self, request: rpc.RestoreTopicRequest, directory: RemoteTopic, old_name: str
    ) -> list[str]:
        """Adds the stored schemas that the registry lacks, and returns the subjects of all stored schemas."""
        stored = await self.run(directory.subjects.newest) if request.schemas else None
        if stored is None:
            return []
        extract = await self.run(subjects.with_new_name, stored.extract, old_name, request.name)
        try:
            records_for(self._metadata.state, extract)  # A conflict must not leave a part of the schemas behind.
            for part in subjects.split(extract):
                change = RestoreSchemasRequest(part, stored.next_id)
                response = await self._process.coordinator.call(RESTORE_SCHEMAS, change, ATTACH_TIMEOUT_S)
                await self._metadata.wait_for(response.index, METADATA_WAIT_S)
        except SchemaRegistryError as error:
            raise type(error)(
                f"Failed to restore the schemas of topic {request.name!r}. {error} Restore the topic in a new cluster. "
                "If its records do not need the schemas, pass schemas=False or --no-schemas instead."
            ) from error
        return sorted({version.subject for version in extract.versions})

    async def _for_each_partition(self, descriptor: TopicDescriptor, function: Callable[[int], T]) -> list[T]:
        results: list[T] = []
        for first in range(0, descriptor.partitions, THREADS):
            numbers = range(first, min(first + THREADS, descriptor.partitions))
            results += await asyncio.gather(*(self.run(function, number) for number in numbers))
        return results

    async def _create_topic(
        self,
        request: rpc.RestoreTopicRequest,
        directory: RemoteTopic,
        descriptor: TopicDescriptor,
        manifests: list[Manifest],
        validate_only: bool,
    ) -> None:
        factor, overrides = request.replication_factor, restore.overrides_for(self._metadata.state, descriptor)
        if factor == -1:
            factor = max(1, min(descriptor.replication_factor, len(self._metadata.state.brokers_in_service())))
        if int(overrides.get(MIN_INSYNC_REPLICAS, 0)) > factor:
            overrides[MIN_INSYNC_REPLICAS] = str(factor)
        attach = rpc.AttachTopicRequest(
            name=request.name,
            topic_id=request.topic_id,
            schema=descriptor.schema,
            overrides=overrides,
            replication_factor=factor,
            uri=directory.uri,
            generation=descriptor.generation,
            partitions=[rpc.RestoredPointer(pointer_to(one), max(0, one.leader_epoch)) for one in manifests],
            validate_only=validate_only,
        )
        response = await self._process.coordinator.call(rpc.ATTACH_TOPIC, attach, ATTACH_TIMEOUT_S)
        await self._metadata.wait_for(response.index, METADATA_WAIT_S)
        for result in response.results:
            if result.error:
                raise from_code(result.error, result.message)

    async def _finish_restore(self, topic_id: bytes) -> rpc.RestoreTopicResponse:
        state = self._metadata.state
        topic, remote = state.topics_by_id.get(topic_id), state.remote_logs.get(topic_id)
        if topic is None or remote is None:
            raise BrokerNotAvailable(f"Broker {self._broker_id} has not learned of the restored topic yet.")
        pointers: list[RemotePointer] = [topic.remote_pointer(number) for number in range(len(topic.partitions))]
        directory = RemoteTopic.open(remote.uri)
        descriptor = await self.run(
            directory.check_owner, remote.generation, _first_descriptor(self._metadata.state, topic)
        )
        groups = await self._restore_groups(topic_id, descriptor)
        return rpc.RestoreTopicResponse(self._metadata.index, remote.uri, pointers, groups)

    async def _restore_groups(self, topic_id: bytes, descriptor: TopicDescriptor) -> dict[str, str]:
        """Commits the stored offsets. Returns for each group why it has rejected them, or ""."""
        loop, outcomes = self._process.loop, {}
        for group in descriptor.groups:
            deadline_s = loop.time() + GROUPS_TIMEOUT_S
            while group.group_id not in outcomes:
                try:
                    outcomes[group.group_id] = await self._groups.restore(topic_id, group)
                except RayQueueError:  # The coordinators of a new cluster are still loading their shards.
                    if loop.time() >= deadline_s:
                        raise
                    await asyncio.sleep(MIN_BACKOFF_S)
        return outcomes


def _first_descriptor(state: ClusterState, topic: Topic) -> TopicDescriptor:
    """Returns the descriptor of a topic that is new in the store."""
    configs = state.configs(topic)
    return TopicDescriptor(
        sequence=1,
        generation=1,
        name=topic.name,
        partitions=len(topic.partitions),
        replication_factor=topic.replication_factor,
        schema=topic.schema,
        overrides=dict(topic.overrides),
        retention={name: configs[name] for name in restore.RETENTION_SETTINGS},
    )


def _is_cancelling() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
