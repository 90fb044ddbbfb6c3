"""The replica actor: a process that hosts the partitions of one slot of a broker.

A slot belongs to the process that holds its lock. A broker runs more replica actors than it has slots. The extra ones
stand by with everything loaded, and take over a free slot within milliseconds, where Ray needs about a second to start
a process. The process that Ray restarts then becomes the standby.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
from concurrent.futures import Executor
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute  # The first cast of a column would import it on the event loop.

from rayqueue.actors.runtime.actor import BrokerActor
from rayqueue.common.config.names import SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.metadata.records import Record
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.addresses import nonce_path
from rayqueue.common.protocol.controller import DELETE_TOPICS, REGISTER_REPLICA_ACTOR, RegisterReplicaActor
from rayqueue.common.protocol.features import JOURNAL_LEVEL
from rayqueue.common.protocol.health import ProcessReport
from rayqueue.common.protocol.metrics import JOURNAL_FILL, KEPT_QUARANTINES, ProcessMetrics
from rayqueue.common.protocol.replica import DataDirectory
from rayqueue.common.protocol.transactions import ABORT_HANGING, LIST_HANGING
from rayqueue.common.util.file_locks import FileLock
from rayqueue.common.util.file_modes import open_private
from rayqueue.common.util.files import FileSystem, OsFiles, storage_errors
from rayqueue.errors import BrokerNotAvailable, StorageError
from rayqueue.server.backup.participant import BackupParticipant
from rayqueue.server.cluster.cluster_service import COORDINATOR_TIMEOUT_S, ClusterService, catch_up_with_metadata
from rayqueue.server.cluster.options import BrokerOptions
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.cluster.shard_client import ShardClient
from rayqueue.server.kafka.fast_produce import FastProduce
from rayqueue.server.kafka.fetch import FetchApi
from rayqueue.server.kafka.handlers import serve_kafka_clients
from rayqueue.server.kafka.log_apis import LogApis
from rayqueue.server.kafka.partitions import LocalPartitions
from rayqueue.server.kafka.produce import ProduceApi
from rayqueue.server.kafka.producer_apis import ProducerApis
from rayqueue.server.kafka.server import KafkaServer
from rayqueue.server.kafka.share_fetch import ShareFetchApis
from rayqueue.server.replication.apis import ReplicaApis
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.disk_usage import measure_disk_usage
from rayqueue.server.replication.log_directories import stored_logs
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.replication.upload_apis import UploadApis
from rayqueue.server.share.active_partition import ShareServices
from rayqueue.server.share.apis import ShareApis
from rayqueue.server.share.dead_letters import DeadLetterWriter
from rayqueue.server.share.manager import SharePartitionManager
from rayqueue.server.share.monitor import ShareMonitor
from rayqueue.server.share.reader import ShareReader
from rayqueue.server.storage.data_files import has_feature_level, read_json, remove_file, write_json
from rayqueue.server.transactions.hanging import HangingTransactionDetector
from rayqueue.server.transactions.participants import LeaderTransactions
from rayqueue.server.transactions.verifier import TransactionVerifier

log = logging.getLogger(__name__)

BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")


class ShutdownState(msgspec.Struct, frozen=True):
    """The content of a slot's clean-shutdown file, by which the next process decides whether its start is unclean.

    When only the process dies, everything that it wrote stays in the page cache. Unflushed bytes can be lost only if
    the machine restarts, the device is detached, or a write fails. A missing or unreadable file means an unclean start.

    Attributes:
        boot_id: The kernel's boot id, or "" if this system has none.
        device: The device of the broker's directory.
        stopped: Whether the process has flushed and closed all logs.
        unclean: Whether bytes may have been lost since all logs were last open. Recovery then accepts torn tails, and
            the controller does not assume that the logs are complete.
        incarnation: The last incarnation that the controller accepted. If the controller knows another one, the
            directory is an older copy (KIP-966).
    """

    boot_id: str = ""
    device: int = 0
    stopped: bool = False
    unclean: bool = True
    incarnation: str = ""

    def restarted(self, boot_id: str, device: int) -> ShutdownState:
        """Returns the state of a new process that finds this one."""
        same_page_cache = bool(boot_id) and (boot_id, device) == (self.boot_id, self.device)
        unclean = self.unclean or not (self.stopped or same_page_cache)
        return ShutdownState(boot_id, device, False, unclean, self.incarnation)


def shutdown_file(options: BrokerOptions, slot: int) -> Path:
    """Returns the path of a clean-shutdown file. With another pool size, the slot has other partitions and no file."""
    return shutdown_file_in(options.directory, options.pool_size, slot)


def shutdown_file_in(directory: Path, pool_size: int, slot: int) -> Path:
    """Works like `shutdown_file` for the directory of a broker that is not running."""
    return directory / "shutdown" / f"{pool_size}-{slot}.json"


class PartitionReplica(BrokerActor):
    """Serves one slot of a broker, or stands by until a slot is free.

    Args:
        options: The broker's options.
        number: The number of this actor. It prefers the slot with this number, if there is one.
        files: The file system of the logs. The default is the operating system's.
        journal_pool: Runs the writes of the journal. The default is a thread.

    Attributes:
        slot: The slot that this process holds, or -1.
        manager: The hosted partitions, once the process holds a slot.
        share_manager: The share groups and the queues of those partitions.
    """

    def __init__(
        self,
        options: BrokerOptions,
        number: int,
        files: FileSystem | None = None,
        journal_pool: Executor | None = None,
        **keywords: Any,
    ) -> None:
        self._kafka = KafkaServer(self)
        super().__init__(
            "replica",
            options,
            applies_in_background=True,
            allocate=pa.allocate_buffer,
            open_kafka_session=self._kafka.open_session,
            **keywords,
        )
        self.slot = -1
        self.manager: ReplicaManager | None = None
        self.share_manager: SharePartitionManager | None = None
        self._share_monitor: ShareMonitor | None = None
        self._hanging: HangingTransactionDetector | None = None
        self._number = number
        self._files = files or OsFiles()
        self._journal_pool = journal_pool
        self._shutdown_state = ShutdownState()
        self._pool_lock: FileLock | None = None
        self._serving = False
        self._log_failed = False
        self.start()

    async def run(self) -> None:
        options = self.options
        self.start_supervisor()
        slots = sorted(range(options.pool_size), key=lambda slot: slot != self._number)
        locks = {options.replica_lock(slot): slot for slot in slots}
        self.slot = locks[await self.acquire_lock(list(locks), may_stand_by=options.standbys > 0)]
        state = self._shutdown_state = await self.retry(lambda: self.run_blocking(self._record_start))

        cluster = ClusterService(self)
        peers = PeerConnections(self)
        transaction_coordinators = ShardClient(self, cluster, peers, TRANSACTION_STATE_TOPIC)
        context = ReplicaContext(
            options.broker_id,
            self.incarnation,
            options.config,
            self._files,
            str(options.directory),
            on_write_failure=self.disk_probe.write_failed,
            verify_transaction=TransactionVerifier(self.metadata, transaction_coordinators).queue,
            # The manager of the share groups needs the context, so it is created below. No request arrives before that.
            check_queue_room=lambda batch, offset: shares.check_put(batch, offset),
            on_delayed_batch=lambda topic_id, header: shares.queue(topic_id).add_delayed_batch(header),
            on_queue_leadership=lambda topic_id: shares.schedule_queue(topic_id),
            catch_up=partial(catch_up_with_metadata, self),
            may_write_journal=partial(has_feature_level, options.directory, JOURNAL_LEVEL),
            journal_pool=self._journal_pool,
        )
        manager = self.manager = ReplicaManager(
            context, self.slot, options.pool_size, self.connector, self.coordinator.call, self._on_log_failure
        )
        manager.unclean_start = state.unclean
        self.probe_disk(self._files, f"probe-{self.slot}", context.disk_space.check_room)
        nonce = await self.run_blocking(self._create_nonce)
        ReplicaApis(manager, self.server, DataDirectory(str(options.directory), nonce))
        BackupParticipant(manager).register(self.server)
        shares = self.share_manager = self._serve_share_groups(manager, cluster, peers)
        UploadApis(manager, shares.clean_up_queues).register(self.server)
        self._share_monitor = ShareMonitor(shares)
        self.spawn(self._share_monitor.run())
        hanging = HangingTransactionDetector(LeaderTransactions(manager), self.metadata, transaction_coordinators)
        self._hanging = hanging
        self.server.register(LIST_HANGING, hanging.list_hanging)
        self.server.register(ABORT_HANGING, hanging.abort_hanging)
        self.spawn(hanging.run())
        self._serve_kafka_clients(manager, shares, cluster, hanging, transaction_coordinators)
        await self.listen(f"replica-{self.slot}", options.replica_port_offset(self.slot))

        list_logs = partial(stored_logs, self._files, str(options.directory))
        logs, unmarked_logs = await self.retry(lambda: self.run_blocking(list_logs))
        registration = RegisterReplicaActor(
            broker_id=options.broker_id,
            slot=self.slot,
            incarnation=self.incarnation,
            host=options.advertised_host,
            port=self.port,
            pool_size=options.pool_size,
            unclean=state.unclean,
            previous_incarnation=state.incarnation,
            logs=logs,
            external=self.external_address,
            unmarked_logs=unmarked_logs,
        )
        await self.register(REGISTER_REPLICA_ACTOR, registration)
        self._update_shutdown_state(incarnation=self.incarnation)
        await self.retry(lambda: self.run_blocking(self._lock_pool))
        self._serving = True
        self.on_metadata(self.metadata.state, [], self.metadata.index, True)

    def _serve_share_groups(
        self, manager: ReplicaManager, cluster: ClusterService, peers: PeerConnections
    ) -> SharePartitionManager:
        context = manager.context
        reader = ShareReader(manager.context)
        store = ShardClient(self, cluster, peers, SHARE_STATE_TOPIC)
        dead_letters = DeadLetterWriter(self, context, peers, reader)
        services = ShareServices(context, store, dead_letters.write, partial(secrets.token_hex, 8))
        delete_topics = partial(self.coordinator.call, DELETE_TOPICS, timeout_s=COORDINATOR_TIMEOUT_S)
        shares = SharePartitionManager(manager, services, reader, delete_topics)
        ShareApis(shares, self.server)
        return shares

    def _serve_kafka_clients(
        self,
        manager: ReplicaManager,
        shares: SharePartitionManager,
        cluster: ClusterService,
        hanging: HangingTransactionDetector,
        transaction_coordinators: ShardClient,
    ) -> None:
        server = self._kafka
        partitions = LocalPartitions(manager, self.metadata)
        serve_kafka_clients(server, cluster)
        ProduceApi(server, partitions)
        FastProduce(server, partitions)
        FetchApi(server, partitions)
        LogApis(server, partitions)
        ProducerApis(server, partitions, hanging, transaction_coordinators)
        ShareFetchApis(server, shares)

    def registered_incarnation(self, state: ClusterState) -> str | None:
        actor = state.replica_actors.get((self.options.broker_id, self.slot))
        if actor is None or state.brokers[self.options.broker_id].pool_size != self.options.pool_size:
            return None
        return actor.incarnation

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        if self.manager is not None and self.share_manager is not None and self._serving:
            self.share_manager.apply_metadata(state, records, is_snapshot)
            self.manager.apply_metadata(state, records, is_snapshot)
            self.manager.when_opened(partial(self._metadata_applied, self.manager, index))

    def _metadata_applied(self, manager: ReplicaManager, index: int) -> None:
        self.coordinator.report_applied(index)
        self.set_running()
        if manager.unclean_start and all(partition.log is not None for partition in manager.partitions.values()):
            manager.unclean_start = False
            self._update_shutdown_state(unclean=False)

    def report(self) -> ProcessReport:
        report = super().report()
        report.slot = self.slot
        if self._hanging is not None:
            report.hanging_transactions = self._hanging.reported
        if self._share_monitor is not None:
            report.share_problems = self._share_monitor.problems
            report.queues = self._share_monitor.queues
        if self.manager is not None:
            report.compression_failures = self.manager.compression_failures()
            report.sync_s = self.manager.context.sync_times.recent_median_s()
            report.disk_usage = measure_disk_usage(self.manager.context, list(self.manager.partitions.values()))
        if report.state == "running" and self.manager is not None and (problems := self.manager.problems()):
            others = f" {len(problems) - 1} more partitions have problems." if len(problems) > 1 else ""
            report.problem = problems[0] + others
        return report

    async def add_metrics(self, metrics: ProcessMetrics) -> None:
        if self.manager is not None:
            metrics.replica = await self.manager.metrics()
            figures = {
                KEPT_QUARANTINES: len(self.manager.removal.kept_quarantines()),
                **self.manager.scrubber.metrics(),
            }
            figures[JOURNAL_FILL] = self.manager.journals.fill
            metrics.named |= {name: {(): value} for name, value in figures.items()}

    async def close(self) -> None:
        if self.manager is not None and await self.manager.close():
            await self._update_shutdown_state(stopped=True, unclean=False)
        if self._pool_lock is not None:
            self._pool_lock.close()

    # The clean-shutdown file

    def _record_start(self) -> ShutdownState:
        """Reads how the previous process ended, and records this start before any log is written."""
        path = shutdown_file(self.options, self.slot)
        try:
            previous = read_json(path, ShutdownState) or ShutdownState()
        except StorageError as error:
            log.warning("Treating this start as unclean: %s", error)
            previous = ShutdownState()
        boot_id = BOOT_ID_FILE.read_text().strip() if BOOT_ID_FILE.exists() else ""
        state = previous.restarted(boot_id, self.options.directory.stat().st_dev)
        _write_shutdown_file(path, state)
        return state

    def _on_log_failure(self) -> None:
        if not self._log_failed:
            self._log_failed = True
            self._update_shutdown_state()

    def _update_shutdown_state(self, **changes: Any) -> asyncio.Future[None]:
        """Rewrites the file in the background. The disk pool has one thread, so the writes keep their order."""
        if self._log_failed:
            changes["unclean"] = True
        state = self._shutdown_state = msgspec.structs.replace(self._shutdown_state, **changes)

        def write() -> None:
            try:
                _write_shutdown_file(shutdown_file(self.options, self.slot), state)
            except StorageError as error:
                log.error("The next start may not detect lost records: %s", error)

        return self.run_blocking(write)

    # Other files of the slot

    def _lock_pool(self) -> None:
        """Checks that no replica actor with another pool size is running, and keeps new ones from opening logs.

        The pool size determines the slot of each partition, so processes with different sizes would share logs.

        Raises:
            BrokerNotAvailable: Such a process is still running.
        """
        directory = self.options.directory
        pool_size = self.options.pool_size
        own = directory / "locks" / f"pool-{pool_size}"
        is_in_use = "A replica actor with the previous num.replica.actors is still running."
        with storage_errors(f"Failed to lock {own}"):
            self._pool_lock = self._pool_lock or FileLock(own, os.O_CREAT, shared=True)
            if not self._pool_lock.try_acquire():
                raise BrokerNotAvailable(is_in_use)
        for path in set(own.parent.glob("pool-*")) - {own}:
            with storage_errors(f"Failed to lock {path}"), FileLock(path) as other:
                if not other.try_acquire():
                    raise BrokerNotAvailable(is_in_use)
        for path in (directory / "shutdown").glob("*.json"):
            if not path.name.startswith(f"{pool_size}-"):
                with storage_errors(f"Failed to delete {path}"):
                    path.unlink(missing_ok=True)

    def _create_nonce(self) -> str:
        """Replaces the slot's nonce file, by which consumers on this host recognize the directory."""
        directory = self.options.directory
        prefix = f"{self.slot:02x}"
        nonce = prefix + secrets.token_hex(15)
        try:
            for old in directory.glob(nonce_path("", f"{prefix}*")):
                old.unlink()
            os.close(open_private(nonce_path(str(directory), nonce), os.O_WRONLY | os.O_CREAT))
        except OSError as error:
            log.warning("Failed to create the nonce file, so consumers will not map the segments: %s", error)
        return nonce


def _write_shutdown_file(path: Path, state: ShutdownState) -> None:
    """Writes the file. If the disk is full, it removes the file instead, which makes the next start unclean."""
    try:
        write_json(path, state)
    except StorageError as error:
        log.warning("The next start will be unclean: %s", error)
        remove_file(path)
