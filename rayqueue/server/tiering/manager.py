"""`RemoteLogManager`, which runs the tiering of one broker.

A broker uploads the partitions that its replica actors lead. The work is done in the broker's own process, so it does
not compete with the record path for the interpreter. The broker that leads partition 0 of a topic also publishes the
topic's descriptor and commits its Iceberg table, or refreshes the topic if it is read-only. The broker with the lowest
id deletes the files of deleted topics. When a broker starts, it deletes the marks of the last shutdown.

Each of these is a *job* that is derived from the metadata. A job that fails is tried again, and `status` reports it.
A cluster that its backup has sealed or fenced may not be the owner, so it starts no job that writes to a store.
"""

# Decision: The `Broker` actor uploads the partitions that its replica actors lead. It reads their batches with an RPC.
# Reason: Encoding Parquet must not share an interpreter with the record path. The broker's process is almost idle, and
#   it already has a supervisor, a port, a status and a place in upgrades. A further actor would need all of these on
#   every node.
# Cost: A broker holds up to four files in memory, and its metadata responses share the interpreter with the uploads.

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

from rayqueue.common.config.iceberg import catalog_location
from rayqueue.common.format.tiered.manifests import RemoteTopic, ShutdownMark
from rayqueue.common.format.tiered.retries import StorePool, is_rejected, retrying
from rayqueue.common.format.tiered.store import ObjectExists
from rayqueue.common.metadata.records import ReadOnlyRemoteLogRecord, RemoteLogRecord
from rayqueue.common.metadata.state import ClusterState, Topic
from rayqueue.common.protocol import tiering as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import (
    BrokerNotAvailable,
    CorruptRemoteObject,
    MissingDependency,
    RayQueueError,
    RemoteLogFenced,
    RemoteStorageError,
    SchemaMismatch,
    SchemaRegistryError,
    UnsupportedVersion,
)
from rayqueue.server.cluster.cluster_service import (
    COORDINATOR_TIMEOUT_S,
    METADATA_WAIT_S,
    catch_up_with_metadata,
)
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.replication.context import lower_thread_priority
from rayqueue.server.tiering import subjects
from rayqueue.server.tiering.committer import TableCommitter, check_catalog_on_broker, drop_table
from rayqueue.server.tiering.publisher import DescriptorPublisher, first_descriptor
from rayqueue.server.tiering.remote_files import list_remote_files
from rayqueue.server.tiering.restorer import TopicRestorer
from rayqueue.server.tiering.shutdown import ShutdownUploader, delete_mark
from rayqueue.server.tiering.store_check import CHECK_RETRY_S, check_on_broker
from rayqueue.server.tiering.uploader import PartitionUploader, UploadState

log = logging.getLogger(__name__)


POLL_INTERVAL_S = 0.25
REPLICA_TIMEOUT_S = 5.0
READ_TIMEOUT_S = 30.0
# A broker delays its start by at most this time to delete the marks. After that, it keeps trying in the background.
MARK_DELETION_WAIT_S = 3.0
MIN_BACKOFF_S = 0.25
MAX_BACKOFF_S = 10.0
# Each upload or merge holds one file in memory.
MAX_CONCURRENT_UPLOADS = 4
THREADS = 8
CATALOG_THREADS = 2
# `status` reports an operation on the store that takes longer than this.
SLOW_OPERATION_S = 30.0

# The other errors are normal while leaders change, or another part of `status` reports their cause.
_PERMANENT_ERRORS = (CorruptRemoteObject, RemoteLogFenced, SchemaMismatch, SchemaRegistryError, UnsupportedVersion)
_REPORTED_ERRORS = (MissingDependency, RemoteStorageError, *_PERMANENT_ERRORS)


@dataclass
class _Failure:
    """The failed attempts of a job.

    Attributes:
        problem: The text for `status`, or "".
        message: The message of the last error.
        is_permanent: Whether that error needs an operator.
    """

    count: int
    retry_s: float
    problem: str
    message: str = ""
    is_permanent: bool = False


class RemoteLogManager:
    """Runs the jobs of a broker. It must be used on the loop.

    It implements `UploadServices` and `CommitServices`.

    Attributes:
        shutdown: Prepares a shutdown of the cluster.
    """

    def __init__(self, process: ServerProcess) -> None:
        self._process = process
        self._metadata = process.metadata
        self._broker_id = process.options.broker_id
        self._peers = PeerConnections(process)
        self._subjects = subjects.SubjectUploader(process.metadata, self.run)
        self._restorer = TopicRestorer(process, self.run)
        self._publisher = DescriptorPublisher(process, self._subjects, self.run)
        self.shutdown = ShutdownUploader(process, self._peers, self._publisher, self.run, self._note_mark)
        self._pool = StorePool(THREADS, "tiering", initializer=lower_thread_priority)
        self._catalog_pool = ThreadPoolExecutor(CATALOG_THREADS, "iceberg", initializer=lower_thread_priority)
        self._upload_slots = asyncio.Semaphore(MAX_CONCURRENT_UPLOADS)
        self._uploaders: dict[tuple[bytes, int], PartitionUploader] = {}
        self._marked: set[RemoteLogRecord] = set()  # The directories that may have a mark of this cluster.
        self._kept_for_backups: set[str] = set()  # The directories whose deletion has begun, and now waits.
        self._shutdown_until_s = 0.0
        self._next_refreshes_s: dict[RemoteLogRecord, float] = {}
        self._outdated_topics: set[bytes] = set()
        self._pause_problem = ""
        self._committers: dict[RemoteLogRecord, TableCommitter] = {}
        self._running: set[Hashable] = set()
        self._operations: dict[asyncio.Future[Any], float] = {}  # What the pool is doing, with the start times.
        self._failures: dict[Hashable, _Failure] = {}
        self._wake = asyncio.Event()
        self._idle_polls = 0  # The number of polls in a row that have ended without a running job.
        process.server.register(rpc.CHECK_STORE, self._check_store)
        process.server.register(rpc.CHECK_CATALOG, self._check_catalog)
        process.server.register(rpc.PREPARE_SHUTDOWN, self._prepare_shutdown)
        process.server.register(rpc.REBUILD_MANIFESTS, self._rebuild_manifests)
        process.server.register(rpc.LIST_REMOTE_FILES, self._list_remote_files)

    def problem(self) -> str:
        """Returns the text for `status`, or "". It names one of the failing jobs. Any thread may call it."""
        failures = sorted(self._failures.copy().items(), key=lambda item: item[0] not in self._uploaders)
        problems = [failure.problem for _, failure in failures if failure.problem]
        now_s = time.monotonic()
        if now_s - min(self._operations.copy().values(), default=now_s) > SLOW_OPERATION_S:
            problems.append(
                f"An operation on the object store has been running for more than {SLOW_OPERATION_S:g} s. Records that "
                "are not uploaded stay on the local disks. Check the store and the network."
            )
        if len(problems) > 1:
            problems[1:] = [f"In total, {len(problems)} operations on the store are failing."]
        failed_jobs = {key for key, failure in failures if failure.problem}
        topics = [self._metadata.state.topics_by_id.get(key[0]) for key in list(self._uploaders) if key in failed_jobs]
        if len(names := sorted({topic.name for topic in topics if topic is not None})) > 1:
            problems.append(f"The uploads of {len(names)} topics fail, including {', '.join(names[:5])}.")
        if (remaining_s := self._shutdown_until_s - self._process.loop.time()) > 0:
            problems.append(
                "A shutdown is uploading the last records, so tiered topics reject writes. If that command has been "
                f"killed, they accept writes again in {remaining_s:.0f} s."
            )
        return " ".join(filter(None, [*problems, self._pause_problem]))

    async def delete_marks(self) -> None:
        """Starts to delete the marks of the last shutdown, and waits briefly. Call it before `serve`."""
        self._marked = set(self._metadata.state.owned_remote_logs())
        deadline_s = self._process.loop.time() + MARK_DELETION_WAIT_S
        self._schedule_mark_deletions()
        while self._running and self._process.loop.time() < deadline_s:
            await asyncio.sleep(POLL_INTERVAL_S / 10)

    async def serve(self) -> None:
        """Starts the jobs that are due, until the task is cancelled."""
        try:
            while True:
                state = self._metadata.state
                if not (state.remote_logs or state.remote_deletions or self._failures or self._uploaders):
                    self._pause_problem = ""
                    await self._metadata.wait_for(self._metadata.index + 1, MAX_BACKOFF_S)
                    continue
                jobs = {*await self._schedule_uploads(), *self._schedule_descriptors()}
                jobs.update(self._schedule_tables(), self._schedule_deletions())
                jobs.update(self._schedule_refreshes(), self._schedule_mark_deletions())
                self._failures = {key: failure for key, failure in self._failures.items() if key in jobs}
                self._idle_polls = 0 if self._running else self._idle_polls + 1
                self._subjects.forget_other_topics()
                self._restorer.forget_other_topics()
                timer = self._process.loop.call_later(POLL_INTERVAL_S, self._wake.set)
                await self._wake.wait()
                self._wake.clear()
                timer.cancel()
        finally:
            self._pool.shutdown(wait=False, cancel_futures=True)
            self._catalog_pool.shutdown(wait=False, cancel_futures=True)

    # Jobs

    def _start(
        self, key: Hashable, action: str, job: Callable[[], Awaitable[None]], runs_while_sealed: bool = False
    ) -> None:
        """Starts a job unless it is running, or has failed a moment ago. `action` completes "Failed to"."""
        if self._metadata.state.backup.write_error and not runs_while_sealed:
            return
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
            problem = problem if is_reported else previous.problem
            is_permanent = isinstance(error, (MissingDependency, *_PERMANENT_ERRORS)) or is_rejected(error)
            self._failures[key] = _Failure(previous.count + 1, retry_s, problem, str(error), is_permanent)
        else:
            self._failures.pop(key, None)
        finally:
            self._running.discard(key)

    async def _write_to(
        self, remote: RemoteLogRecord, write: Callable[[], Awaitable[object]], table: tuple[str, str] | None = None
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
        state = self._metadata.state
        directory = RemoteTopic.open(remote.uri)
        is_recorded = remote.topic_id in state.deleted or remote.uri in state.remote_deletions
        if is_recorded or await self.run(directory.descriptors.newest) is None:
            await self._delete_objects(directory, remote.generation, table)

    # Uploads

    async def _schedule_uploads(self) -> list[Hashable]:
        uploaders: dict[tuple[bytes, int], PartitionUploader] = {}
        outdated_topics: set[bytes] = set()
        pause_problem = ""
        for response in await self._describe_uploads():
            outdated_topics.update(response.outdated_topics)
            async for status in in_steps(response.partitions):
                if (uploader := self._schedule_upload(status, response.is_disk_low)) is not None:
                    uploaders[status.topic_id, status.partition] = uploader
                    if response.is_disk_low and status.pending_bytes:
                        pause_problem = pause_problem or self._describe_pause(status.topic_id)
        self._uploaders = uploaders
        self._outdated_topics = outdated_topics
        self._pause_problem = pause_problem
        return list(uploaders)

    async def _describe_uploads(self) -> list[rpc.DescribeUploadsResponse]:
        """Returns the responses of this broker's replica actors."""
        actors = [actor for actor in self._metadata.state.replica_actors.values() if actor.broker_id == self._broker_id]
        calls = (self._peers.call(actor, rpc.DESCRIBE_UPLOADS, Empty(), REPLICA_TIMEOUT_S) for actor in actors)
        responses = []
        for response in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(response, RayQueueError):
                log.debug("Failed to ask a replica actor for its uploads: %s", response)
            elif isinstance(response, BaseException):
                raise response
            else:
                responses.append(response)
        return responses

    def _describe_pause(self, topic_id: bytes) -> str:
        topic = self._metadata.state.topics_by_id[topic_id]
        if not self._metadata.state.topic_config(topic).remote_log_copy_disable:
            return ""
        return (
            f"The disk is almost full, and topic {topic.name} keeps its new records there because its uploads are "
            "paused. Set remote.log.copy.disable=false on it."
        )

    def _find_topic(self, status: rpc.UploadStatus) -> tuple[Topic, RemoteLogRecord] | None:
        """Returns the topic of a partition, or None if the metadata does not agree with its leader yet."""
        state = self._metadata.state
        topic = state.topics_by_id.get(status.topic_id)
        remote = state.remote_logs.get(status.topic_id)
        if topic is None or remote is None or remote.is_read_only or status.partition >= len(topic.partitions):
            return None
        return (topic, remote) if topic.partitions[status.partition].leader_epoch == status.leader_epoch else None

    def _upload_state(
        self, topic: Topic, remote: RemoteLogRecord, status: rpc.UploadStatus, is_urgent: bool
    ) -> UploadState:
        state = self._metadata.state
        pointer = topic.remote_pointer(status.partition)
        oldest = None
        if state.backup.uri:
            oldest = state.backup.oldest_manifests.get(remote.uri, {}).get(status.partition, 0)
        descriptor = first_descriptor(state, topic)
        retention_limit = state.retention_limit(topic.topic_id, status.partition)
        older_instants = state.older_instants.manifests.get(remote.uri, {}).get(status.partition, ())
        config = state.topic_config(topic)
        return UploadState(config, pointer, descriptor, status, is_urgent, oldest, retention_limit, older_instants)

    def _schedule_upload(self, status: rpc.UploadStatus, is_disk_low: bool) -> PartitionUploader | None:
        """Returns the uploader of a partition, or None if it cannot have one yet."""
        if (found := self._find_topic(status)) is None:
            return None
        key = (status.topic_id, status.partition)
        topic, remote = found
        uploader = self._uploaders.get(key)
        if uploader is None or (uploader.topic.uri, uploader.leader_epoch) != (remote.uri, status.leader_epoch):
            try:
                uploader = PartitionUploader(self, RemoteTopic.open(remote.uri), remote.generation, status)
            except RemoteStorageError as error:  # The job that publishes the descriptor reports it.
                log.debug("Failed to open the store of topic %s: %s", topic.name, error)
                return None
        if key not in self._running:
            current = self._upload_state(topic, remote, status, is_disk_low or self._is_shutting_down())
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

    def run[T](self, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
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

    async def retention_limit(self, topic_id: bytes, partition: int) -> int:
        await catch_up_with_metadata(self._process)
        return self._metadata.state.retention_limit(topic_id, partition)

    # Descriptors

    def _schedule_descriptors(self) -> list[Hashable]:
        state = self._metadata.state
        remotes = [remote for remote in state.owned_remote_logs() if self._leads_first_partition(remote)]
        self._publisher.set_topics(remotes)
        for remote in remotes:
            topic = state.topics_by_id[remote.topic_id]
            if self._publisher.has_work(topic, remote, self._is_shutting_down()):
                job = partial(self._write_to, remote, partial(self._publisher.publish, topic, remote))
                self._start(remote, f"store the settings of topic {topic.name}", job)
        return list(remotes)

    def _leads_first_partition(self, remote: RemoteLogRecord) -> bool:
        return self._metadata.state.topics_by_id[remote.topic_id].partitions[0].leader == self._broker_id

    # Read-only topics

    def _schedule_refreshes(self) -> list[Hashable]:
        state = self._metadata.state
        now_s = self._process.loop.time()
        previous, self._next_refreshes_s = self._next_refreshes_s, {}
        for remote in state.remote_logs.values():
            is_outdated = remote.topic_id in self._outdated_topics
            if isinstance(remote, ReadOnlyRemoteLogRecord) and (is_outdated or self._leads_first_partition(remote)):
                topic = state.topics_by_id[remote.topic_id]
                next_s = previous.get(remote, now_s)
                if is_outdated or now_s >= next_s or remote in self._failures:
                    next_s = now_s + state.topic_config(topic).remote_upload_interval_ms / 1000
                    job = partial(self._restorer.refresh, topic, remote)
                    self._start(remote, f"refresh the read-only topic {topic.name}", job, runs_while_sealed=True)
                self._next_refreshes_s[remote] = next_s
        return list(self._next_refreshes_s)

    # Shutdowns

    def _is_shutting_down(self) -> bool:
        return self._process.loop.time() < self._shutdown_until_s

    async def _prepare_shutdown(self, request: rpc.PrepareShutdownRequest) -> rpc.PrepareShutdownResponse:
        if not self._is_shutting_down():
            self._failures = {}  # Every job gets another attempt immediately.
        self._shutdown_until_s = self._process.loop.time() + request.duration_ms / 1000
        self._marked.update(self._metadata.state.owned_remote_logs())
        self._wake.set()
        if request.cleans_up:
            await self._wait_until_idle()
        failures = []
        for key in self._uploaders:
            if (failure := self._failures.get(key)) is not None:
                failures.append(rpc.UploadFailure(*key, failure.message, failure.is_permanent))
        return rpc.PrepareShutdownResponse(failures=failures, tables=self._describe_tables())

    async def _wait_until_idle(self) -> None:
        """Waits for two idle polls, because a job that ends during the first one can leave work for another job."""
        self._idle_polls = 0
        while (
            self._idle_polls < 2
            and self._is_shutting_down()
            and (self.state.remote_logs or self.state.remote_deletions)
        ):
            self._wake.set()
            await asyncio.sleep(POLL_INTERVAL_S / 10)

    def _describe_tables(self) -> dict[bytes, rpc.TableProgress]:
        tables = {}
        for remote in filter(self._leads_first_partition, self.state.owned_remote_logs()):
            committer = self._committers.get(remote)
            failure = self._failures.get(committer or remote) or _Failure(0, 0.0, "")
            offsets = 0 if committer is None else committer.shown_offsets
            tables[remote.topic_id] = rpc.TableProgress(offsets, failure.message, failure.is_permanent)
        return tables

    def _schedule_mark_deletions(self) -> list[Hashable]:
        state = self._metadata.state
        self._marked = {remote for remote in self._marked if state.remote_logs.get(remote.topic_id) == remote}
        if self._is_shutting_down():
            return []
        for remote in self._marked:
            action = f"record in the store that topic {state.topic_name(remote.topic_id)} is in use again"
            self._start((ShutdownMark, remote), action, partial(self._delete_mark, remote), runs_while_sealed=True)
        return [(ShutdownMark, remote) for remote in state.remote_logs.values()]

    def _note_mark(self, remote: RemoteLogRecord) -> None:
        """Makes sure that a mark is deleted even if its write ends after the shutdown was given up."""
        self._marked.add(remote)

    async def _delete_mark(self, remote: RemoteLogRecord) -> None:
        self._marked.discard(remote)  # A mark that is written in the meantime needs another deletion.
        try:
            await self.run(delete_mark, remote)
        except RayQueueError:
            self._marked.add(remote)
            raise

    # Iceberg tables

    def _schedule_tables(self) -> list[Hashable]:
        state = self._metadata.state
        committers = {}
        for topic_id, remote in state.remote_logs.items():
            topic = state.topics_by_id[topic_id]
            # The job for the descriptor checks first that the cluster owns the directory, and reports if it does not.
            if not self._publisher.has_published(remote) or remote in self._failures:
                continue
            committer = committers[remote] = self._committers.get(remote) or TableCommitter(self, remote)
            if committer.has_work(self._is_shutting_down()):
                catalog = catalog_location(state.config, remote.store_uri)
                table = catalog.identifier(topic.name) if catalog and state.topic_config(topic).iceberg_enable else None
                job = partial(self._write_to, remote, committer.step, table)
                self._start(committer, f"update the Iceberg table of topic {topic.name}", job)
        self._committers = committers
        return list(committers.values())

    @property
    def state(self) -> ClusterState:
        return self._metadata.state

    def run_on_catalog[T](self, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        return self._process.loop.run_in_executor(self._catalog_pool, function, *args)

    # Deletions

    def _schedule_deletions(self) -> list[Hashable]:
        state = self._metadata.state
        if self._broker_id != min(state.brokers_in_service() - state.fenced_brokers, default=None):
            return []
        self._kept_for_backups = set(filter(self._is_in_a_backup, self._kept_for_backups))
        for uri, deletion in state.remote_deletions.items():
            if uri in self._kept_for_backups:
                continue
            self._start(uri, "delete the files of a deleted topic", partial(self._delete, uri, deletion.generation))
        return list(state.remote_deletions)

    def _is_in_a_backup(self, uri: str) -> bool:
        """Returns whether a backup can still need the directory of a deleted topic."""
        state = self._metadata.state
        return bool(state.backup.uri) and uri in state.remote_deletions and uri not in state.backup.released_deletions

    async def _delete(self, uri: str, generation: int) -> None:
        if not await self._delete_objects(RemoteTopic.open(uri), generation):
            self._kept_for_backups.add(uri)
            return
        request = rpc.FinishRemoteDeletionRequest(uri)
        response = await self._process.coordinator.call(rpc.FINISH_REMOTE_DELETION, request, COORDINATOR_TIMEOUT_S)
        await self._metadata.wait_for(response.index, METADATA_WAIT_S)
        log.info("Finished the deletion of %s", uri)

    async def _delete_objects(
        self, directory: RemoteTopic, generation: int, table: tuple[str, str] | None = None
    ) -> bool:
        """Deletes the table and the objects of a topic, unless another cluster has restored it.

        `table` names a table that may have been created after its entry in the store was deleted.

        Returns:
            False if the objects must stay for a backup. The names of the topic and its table are free in any case.
        """
        if await self.run(directory.start_deletion, generation):
            recorded = await self.run(directory.table_states.newest)
            if identifier := (recorded.identifier if recorded else table):
                catalog = catalog_location(self._metadata.state.config, directory.store.uri)
                await self.run_on_catalog(drop_table, catalog, identifier, directory)
            if self._is_in_a_backup(directory.uri):
                return False
            await self.run(directory.delete)
        return True

    # Requests

    async def _check_store(self, request: rpc.CheckStoreRequest) -> Empty:
        with retrying(CHECK_RETRY_S):
            await self.run(check_on_broker, request)
        return Empty()

    async def _list_remote_files(self, request: rpc.ListRemoteFilesRequest) -> rpc.ListRemoteFilesResponse:
        # The listing must include every upload and every deletion that the client may know of.
        await catch_up_with_metadata(self._process)
        topic = self._metadata.state.topics.get(request.name)
        remote = None if topic is None else self._metadata.state.remote_logs.get(topic.topic_id)
        if topic is not None and isinstance(remote, ReadOnlyRemoteLogRecord):
            await self._restorer.refresh(topic, remote)  # The owner may have deleted the files of older manifests.
        return await list_remote_files(self, request.name)

    async def _check_catalog(self, request: rpc.CheckCatalogRequest) -> Empty:
        await self.run_on_catalog(check_catalog_on_broker, request)
        return Empty()

    async def _rebuild_manifests(self, request: rpc.RebuildManifestsRequest) -> rpc.RebuildManifestsResponse:
        """Runs a separate uploader for each partition. It can overlap with the regular one, as a new leader's can."""
        rebuilt = {}
        for response in await self._describe_uploads():
            for status in response.partitions:
                found = self._find_topic(status)
                if found is None or found[0].name != request.name:
                    continue
                topic, remote = found
                uploader = PartitionUploader(self, RemoteTopic.open(remote.uri), remote.generation, status)
                async with self._upload_slots:
                    state = self._upload_state(topic, remote, status, True)
                    with retrying():
                        rebuilt[status.partition] = await uploader.rebuild(state)
                self._failures.pop((status.topic_id, status.partition), None)
        return rpc.RebuildManifestsResponse(rebuilt)


def _is_cancelling() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
