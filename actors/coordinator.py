"""The `Coordinator` actor: one replica of the metadata log, and the cluster's controller while it is the Raft leader.

This module does the I/O for `controller.node.CoordinatorNode`, which makes all decisions. Raft messages and session
changes are queued as events, and the node processes them together once per loop iteration. It processes a request
immediately. Journal writes run on the disk thread while the node continues. That is safe, because Raft sends a message
that depends on a write only after it has received `Persisted` for that write.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import uuid
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, Protocol

from rayqueue.actors.runtime.actor import REGISTER_TIMEOUT_S, RETRY_BACKOFF_S, Actor
from rayqueue.actors.runtime.coordinator_directory import CoordinatorAddresses, CoordinatorDirectory
from rayqueue.common.config.settings import Scope
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.network.connection import ClientConnection
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol import backlog, controller as rpc, registry, security, tiering
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.backup import CREATE_BACKUP, CreateBackupRequest
from rayqueue.common.protocol.health import BackupReport, ControllerReport, ProcessReport
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.clock import boot_ms, wall_ms
from rayqueue.common.util.files import FileSystem, OsFiles
from rayqueue.common.util.validation import validate
from rayqueue.errors import (
    BrokerNotAvailable,
    ConfigError,
    NotController,
    ProcessReplaced,
    RayQueueError,
    RequestTimeout,
    StorageError,
    from_code,
)
from rayqueue.server.backup.manager import BackupManager
from rayqueue.server.cluster.address_book import AddressBook
from rayqueue.server.cluster.cluster_service import describe_or_create
from rayqueue.server.cluster.options import (
    Address,
    ClusterOverview,
    CoordinatorOptions,
    PlacementReport,
)
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.controller import node as effects
from rayqueue.server.controller.controller import (
    COMMAND_BYTES_MAX,
    MAX_WAIT_MS,
    Call,
    FormatCluster,
    LogMessage,
    Publish,
    Stalled,
    Tick,
)
from rayqueue.server.controller.node import CoordinatorNode, KeepAlive
from rayqueue.server.controller.topics import ControllerContext
from rayqueue.server.network.native import NativeSession
from rayqueue.server.quorum.active_backups import ActiveBackups
from rayqueue.server.quorum.arrow_schemas import ArrowSchemas
from rayqueue.server.quorum.controller_view import ControllerView
from rayqueue.server.quorum.empty_topics import is_known_to_be_empty
from rayqueue.server.quorum.metadata_publisher import MetadataPublisher, PublishedLog
from rayqueue.server.quorum.raft_transport import CONNECT_TIMEOUT_S, RaftTransport
from rayqueue.server.quorum.request_checks import RequestChecks
from rayqueue.server.raft import messages as raft
from rayqueue.server.raft.raft import QuorumStatus, RaftConfig, RaftNode
from rayqueue.server.raft.storage import RaftStorage
from rayqueue.server.storage.data_files import (
    CLIENT_TOKEN_FILE,
    MEMBER_TOKEN_FILE,
    save_token,
)

log = logging.getLogger(__name__)


# A command is never split, so one Raft entry must hold the largest command.
RAFT_CONFIG = RaftConfig(entry_bytes_max=COMMAND_BYTES_MAX + (1 << 20))

MAX_PENDING_REQUESTS = 1_024
# The controller applies each request's own timeout. This margin covers a quorum that cannot confirm the response.
REQUEST_TIMEOUT_MARGIN_S = 15.0
FORMAT_TIMEOUT_S = 30.0
FORMAT_RETRY_S = 0.01
REOPEN_BACKOFF_S = 1.0
# After a restore, a start waits this long for the replicas to be in sync.
RESTORED_ISR_WAIT_S = 10.0
REGISTER_BACKOFF_MAX_S = 0.5

COMMAND_APIS: tuple[Api[Any, Any], ...] = (
    rpc.CREATE_TOPICS,
    rpc.DELETE_TOPICS,
    rpc.CREATE_PARTITIONS,
    rpc.ALTER_CONFIG,
    rpc.ALTER_SCHEMA,
    rpc.DESCRIBE_CLUSTER_CONFIG,
    rpc.ELECT_LEADERS,
    rpc.REASSIGN_PARTITIONS,
    rpc.DESCRIBE_GROUP_CONFIG,
    rpc.ALTER_GROUP_CONFIG,
    rpc.OPEN_QUEUE,
    security.ALTER_USER,
    security.DELETE_USER,
    security.DESCRIBE_USERS,
    security.CREATE_ACLS,
    security.DELETE_ACLS,
    security.DESCRIBE_ACLS,
    security.ALTER_QUOTA,
    security.DESCRIBE_QUOTAS,
    rpc.CREATE_INTERNAL_TOPIC,
    rpc.ALTER_PARTITIONS,
    rpc.RESIGN,
    rpc.REPORT_LOG_ENDS,
    rpc.CONTROLLED_SHUTDOWN,
    rpc.REGISTER_COORDINATOR,
    rpc.REGISTER_BROKER,
    rpc.REGISTER_REPLICA_ACTOR,
    rpc.REGISTER_GROUP_ACTOR,
    rpc.REGISTER_CONSOLE,
    rpc.ALLOCATE_PRODUCER_IDS,
    backlog.RESET_HOLD,
    backlog.ADVANCE_HOLD,
    tiering.COMMIT_REMOTE_LOG,
    tiering.FINISH_REMOTE_DELETION,
    tiering.ATTACH_TOPIC,
    tiering.REFRESH_TOPIC,
    registry.SYNC_REGISTRY,
    registry.REGISTER_SCHEMA,
    registry.DELETE_VERSIONS,
    registry.SET_COMPATIBILITY,
    registry.SET_MODE,
    registry.RESTORE_SCHEMAS,
)


class Placer(Protocol):
    """Starts the brokers and the other coordinators on the right nodes. See `deployment.placer`."""

    report: PlacementReport

    def start(self) -> None:
        """Starts placing, on a thread of its own."""

    def stop(self) -> None:
        """Starts no more actors."""


class Coordinator(Actor[CoordinatorOptions]):
    """A coordinator process. The keyword arguments are those of `Actor`.

    With an empty directory, it joins the cluster that its options name. If they name none, it waits for `format` or
    `join`.

    Args:
        options: The coordinator's options.
        create_placer: Creates `placer`. Without it, the caller starts the other actors.
        files: The file system for the metadata log.

    Attributes:
        quorum_role: "active", "standby", "empty" if it belongs to no cluster yet, or "" while that is unknown.
        cluster_id: The id of its cluster, or "" while that is unknown.
        addresses: The addresses of all known coordinators by id. Only the event loop may use them.
        checks: The checks of a request that need I/O.
        node: The state machine, while the metadata log is open. Only the event loop may use it.
    """

    def __init__(
        self,
        options: CoordinatorOptions,
        create_placer: Callable[[Coordinator], Placer] | None = None,
        files: FileSystem | None = None,
        **keywords: Any,
    ) -> None:
        super().__init__("coordinator", options, options.coordinator_id, **keywords)
        self.quorum_role = ""
        self.cluster_id = options.cluster_id
        self.addresses = dict(options.peers)
        self.node: CoordinatorNode | None = None
        self.placer = create_placer(self) if create_placer else None
        self.checks = RequestChecks(
            lambda: self._open_node().image.state, self.connector, self.run_blocking, options.data_dir
        )
        self._files = files or OsFiles()
        self._directory = CoordinatorDirectory(self._files, options.directory, options.coordinator_id)
        self._transport = RaftTransport(self.connector, self.addresses, self._post, self.spawn)
        self._publisher = MetadataPublisher(self.loop, self.config, self._post, self._on_progress)
        self._keep_alive: KeepAlive | None = None
        self._settings = options.settings
        self._creates_cluster = False
        self._committed_addresses = self._directory.addresses
        self._membership: raft.Membership | None = None
        self._events: list[effects.Event] = []
        self._writes: list[raft.DiskEffect] = []
        self._timer: asyncio.TimerHandle | None = None
        self._request_ids = itertools.count(1)
        self._requests: dict[int, asyncio.Future[Any]] = {}
        self._disk_work = asyncio.Event()
        self._metadata_changed = asyncio.Event()
        self._peers: PeerConnections | None = None
        self._backups: ActiveBackups | None = None

        self.server.register(rpc.ALTER_CLUSTER_CONFIG, self._handle_alter_cluster_config)
        self.server.register(CREATE_BACKUP, self._handle_create_backup)
        self.server.register_with_caller(rpc.METADATA, self._handle_metadata)
        for api in COMMAND_APIS:
            if api.members_only and api is not tiering.ATTACH_TOPIC:
                self.server.register(api, self.submit)
            else:
                self.server.register_with_caller(api, self._handle_command)
        self.server.register_callback(rpc.HEARTBEAT, self._publisher.handle_heartbeat)
        self.server.register_callback(rpc.RAFT, self._handle_raft_message)
        self.start()

    @property
    def active(self) -> bool:
        """Whether this coordinator considers itself the active one."""
        node = self.node
        return node is not None and node.controller is not None

    # Methods for other threads

    def report(self) -> ProcessReport:
        report = super().report()
        report.quorum_role = self.quorum_role
        return report

    def stop(self) -> None:
        if self.placer is not None:
            self.placer.stop()
        super().stop()

    def format(self) -> str:
        """Creates a new cluster in an empty directory, and returns the id of the cluster that the directory holds.

        Raises:
            StorageError: The metadata log cannot be written.
            RequestTimeout: This coordinator did not become active in time.
        """

        async def format_cluster() -> str:
            if not self.cluster_id and self.node is None:
                self._creates_cluster = True
                self._disk_work.set()
            while not self.active:
                if (report := self.report()).state == "failed":
                    raise StorageError(report.problem)
                await asyncio.sleep(FORMAT_RETRY_S)
            await self.submit(FormatCluster(uuid.uuid4().hex, must_match=False))
            return self.cluster_id

        return self.call_coroutine(format_cluster, FORMAT_TIMEOUT_S)

    def join(self, cluster_id: str, addresses: dict[int, Address]) -> None:
        """Makes an empty coordinator join a cluster.

        Ray restarts the first coordinator without a cluster id. If it has lost its directory, it needs this call.
        """

        def join_cluster() -> None:
            if self.quorum_role == "empty" and not self._creates_cluster:
                self._update_addresses(addresses)
                self._set_cluster_id(cluster_id)
                self._disk_work.set()

        self.call_on_loop(join_cluster)

    def introduce(self, addresses: dict[int, Address]) -> None:
        """Provides the addresses of the other coordinators, in case all of them have moved."""
        self.call_on_loop(lambda: self._update_addresses(addresses))

    def delete(self, voter: Voter) -> bool:
        """Stops this coordinator and deletes its directory if it is `voter`. Returns whether it is.

        Raises:
            StorageError: The directory cannot be deleted.
        """
        if self._directory.voter != voter:
            return False
        self.stop()
        self._directory.delete()
        return True

    def quorum_status(self) -> QuorumStatus:
        """Returns this coordinator's view of the quorum.

        Raises:
            BrokerNotAvailable: The metadata log is not open.
        """
        return self.call_on_loop(lambda: self._open_node().raft.status())

    def overview(self) -> ClusterOverview:
        """Returns the state of the whole cluster.

        Raises:
            BrokerNotAvailable: This coordinator is not active.
        """
        return self.call_on_loop(lambda: self._view().overview(self.connector.owner_uid))

    def complete_start(self, wants_copy: bool, is_fresh: bool, timeout_s: float) -> None:
        """Waits until the backup lets the cluster accept writes. The brokers must have started.

        Args:
            wants_copy: Whether the start has `restore="copy"` or `restore="salvage"`.
            is_fresh: Whether the start has created or restored the cluster. It then also waits for a first backup.
            timeout_s: The limit for each wait.

        Raises:
            ConfigError: The caller wants a copy, and this cluster is none.
            RayQueueError: The store has failed, or another cluster owns it.
        """

        async def complete() -> None:
            state = self.current_state()
            if wants_copy and not state.restore.copied_from:
                raise ConfigError(
                    f"The cluster in {self.options.data_dir} is not a copy. To start one, choose another cluster "
                    "name and an empty data directory."
                )
            await self._backup_manager().wait_until_open(timeout_s)
            if is_fresh and state.restore.owner:
                await self._spread_restored_leaders()
            elif is_fresh and state.backup.uri:
                await self._backup_manager().create(timeout_s, keeps=False)

        self.call_coroutine(complete, 2 * timeout_s + RESTORED_ISR_WAIT_S)

    def finish_backup(self, timeout_s: float) -> bool:
        """Calls `BackupManager.finish`, and returns whether the cluster has a backup."""

        async def finish() -> bool:
            await self._backup_manager().finish(timeout_s)
            return bool(self.current_state().backup.uri)

        return self.call_coroutine(finish, timeout_s + REQUEST_TIMEOUT_MARGIN_S)

    def cancel_shutdown(self) -> None:
        """Lets the cluster accept the writes again that `finish_backup` has stopped."""
        self.call_on_loop(lambda: self._backup_manager().cancel_shutdown())

    # Starting, and the disk

    async def run(self) -> None:
        options = self.options
        await self.acquire_lock([options.directory / "lock"])
        await self.retry(lambda: self.run_blocking(self._load_directory))
        self._set_cluster_id(self._directory.identity.cluster_id)
        self._committed_addresses = self._directory.addresses
        self._update_addresses(self._committed_addresses.addresses)
        await self.listen("coordinator", options.port_offset)
        self._update_addresses({})
        self._publisher.start()
        self.probe_disk(self._files, "probe")
        self.spawn(self._keep_registered())
        if self.placer is not None:
            self.placer.start()
        while True:
            try:
                await self._write_journal(await self._open_log())
            except RayQueueError as error:
                # The content of the journal is unknown now, so the node must be rebuilt from the files. The pending
                # requests fail, although their changes may have been committed.
                self._close_node(error)
                self.set_failed(error)
            await asyncio.sleep(REOPEN_BACKOFF_S)

    async def close(self) -> None:
        self._close_node(BrokerNotAvailable("The coordinator is shutting down."))
        await self.run_blocking(self._directory.close_log)

    def _load_directory(self) -> None:
        options = self.options
        self._directory.load(options.cluster_id)
        save_token(Path(options.data_dir, MEMBER_TOKEN_FILE), options.member_token)
        if options.settings.token is rpc.TokenSource.SUPPLIED:
            # A token that has been replaced must not become valid again when the setting is removed.
            Path(options.data_dir, CLIENT_TOKEN_FILE).unlink(missing_ok=True)
        else:
            save_token(Path(options.data_dir, CLIENT_TOKEN_FILE), options.token)

    async def _open_log(self) -> RaftStorage:
        """Opens the metadata log and creates the node. With an empty log, it first waits for `format` or `join`."""
        while True:
            self._disk_work.clear()
            storage = await self.run_blocking(self._directory.open_log, self._creates_cluster)
            if self.cluster_id or not storage.empty:
                break
            self._set_quorum_role("empty")
            await self._disk_work.wait()
        context = ControllerContext(
            self.options.settings, ArrowSchemas(), lambda: uuid.uuid4().bytes, start_level=self.options.start_level
        )
        raft_node = RaftNode(self._directory.voter, storage.state, RAFT_CONFIG, Random(), boot_ms())
        self.node = CoordinatorNode(
            raft_node, context, self.addresses[raft_node.me.coordinator_id], self._publisher.idle_ms, self._on_progress
        )
        self._publisher.log = PublishedLog([], 0)
        self._wait_for_quorum(self.node)
        self._post(Tick())
        self._metadata_changed.set()
        return storage

    async def _write_journal(self, storage: RaftStorage) -> None:
        """Performs the node's writes until the disk fails. Writes that arrive during an fsync share the next one."""
        directory = self._directory
        while True:
            await self._disk_work.wait()
            self._disk_work.clear()
            writes, self._writes = self._writes, []
            if writes:
                self._post(raft.Persisted(await self.run_blocking(storage.write, writes)))
            cluster_id = self._open_node().image.state.cluster_id
            if cluster_id and cluster_id != directory.identity.cluster_id:
                await self.run_blocking(directory.save_cluster_id, cluster_id)
            if self._committed_addresses != directory.addresses:
                await self.run_blocking(directory.save_addresses, self._committed_addresses)

    def _close_node(self, error: RayQueueError) -> None:
        self._stop_backups()
        self.node = None
        self._membership = None
        self.quorum_role = ""
        self._events = []
        self._writes = []
        self._publisher.set_epoch(rpc.NOT_ACTIVE)
        self._transport.retain(())
        for request_id in self._requests:
            self._complete(request_id, type(error)(str(error)))

    def _open_node(self) -> CoordinatorNode:
        if self.node is None:
            problem = self.report().problem or "It is starting, or does not belong to a cluster yet."
            raise NotController(f"Coordinator {self.options.coordinator_id} has not opened its metadata log. {problem}")
        return self.node

    # Requests

    def current_state(self) -> ClusterState:
        node = self._open_node()
        if node.controller is None:  # A standby may still be replaying its log.
            raise NotController(f"Coordinator {self.options.coordinator_id} is not the active coordinator.")
        return node.image.state

    async def submit(self, request: Any) -> Any:
        """Passes a request to the controller and returns its response.

        Raises:
            NotController: This coordinator is not active.
            RequestTimeout: The quorum did not respond in time. The request may still take effect.
            RayQueueError: The controller rejected the request.
        """
        self._open_node()
        request_id = next(self._request_ids)
        response = self._requests[request_id] = self.loop.create_future()
        timeout_s = min(max(getattr(request, "timeout_ms", 0), 0), MAX_WAIT_MS) / 1000 + REQUEST_TIMEOUT_MARGIN_S
        timeout = RequestTimeout(f"The coordinator did not complete the request within {timeout_s:g} s.")
        timer = self.loop.call_later(timeout_s, self._complete, request_id, timeout)
        self._post(Call(request_id, request))
        self._process_events()  # The command's work then counts as a step of the connection that sent it.
        try:
            return await response
        finally:
            timer.cancel()
            del self._requests[request_id]

    async def _submit_for_client(self, request: Any) -> Any:
        """Submits a request unless too many are pending. Clients thus cannot keep the processes from registering."""
        if len(self._requests) >= MAX_PENDING_REQUESTS:
            raise BrokerNotAvailable(f"The coordinator has {MAX_PENDING_REQUESTS} pending requests. Retry later.")
        return await self.submit(request)

    def _complete(self, request_id: int, response: Any) -> None:
        future = self._requests.get(request_id)
        if future is None or future.done():
            return
        if isinstance(response, RayQueueError):
            future.set_exception(response)
        else:
            future.set_result(response)

    async def _handle_command(self, caller: NativeSession, request: Any) -> Any:
        if self.active:
            await self.checks.check_topic_request(request)
            if isinstance(request, rpc.CreatePartitionsRequest) and not request.force:
                request.force = await self._is_empty_compacted_topic(request.name)
        response = await self._submit_for_client(request)
        if isinstance(response, rpc.TopicsResponse):
            for result in response.results:
                if result.error:
                    caller.connection.count_rejection(result.name, from_code(result.error, result.message))
        return response

    async def _is_empty_compacted_topic(self, name: str) -> bool:
        state = self._open_node().image.state
        topic = state.topics.get(name)
        if topic is None or not state.topic_config(topic).compacted:
            return False
        return await is_known_to_be_empty(state, topic, self._peer_connections())

    def _peer_connections(self) -> PeerConnections:
        self._peers = self._peers or PeerConnections(self)
        return self._peers

    async def _handle_alter_cluster_config(self, request: rpc.AlterClusterConfigRequest) -> rpc.ClusterConfigResponse:
        if self.active:  # A standby may have outdated settings, and it rejects the request anyway.
            await self.checks.check_tls_files(request.configs)
            await self.checks.check_remote_storage(request.configs)
        return await self.submit(request)

    async def _handle_metadata(self, caller: NativeSession, request: rpc.MetadataRequest) -> rpc.MetadataResponse:
        response = await describe_or_create(request, self.config, self._submit_for_client, self._submit_for_client)
        return await AddressBook(self._open_node().image.state, caller.connection.listener).translate_metadata(response)

    def _handle_raft_message(
        self, native: NativeSession, correlation_id: int, request: rpc.RaftRequest, buffers: list[Buffer]
    ) -> None:
        self._post(raft.decode_message(request.message))

    # Backups

    def _start_backups(self, node: CoordinatorNode, epoch: int) -> None:
        self._stop_backups()
        self._backups = ActiveBackups(self, node, self._peer_connections(), epoch)

    def _stop_backups(self) -> None:
        if self._backups is not None:
            self._backups.stop()
            self._backups = None

    def _backup_manager(self) -> BackupManager:
        if self._backups is None:
            raise self._open_node().not_controller_error()
        return self._backups.manager

    async def _handle_create_backup(self, request: CreateBackupRequest) -> BackupReport:
        return await self._backup_manager().create(max(0, request.timeout_ms) / 1000)

    async def _spread_restored_leaders(self) -> None:
        """Elects the preferred leaders. Until then, the replica actor that started first leads all its partitions."""
        deadline_s = self.loop.time() + RESTORED_ISR_WAIT_S
        while self.loop.time() < deadline_s:
            if all(len(one.isr) == len(one.replicas) for _, one in self.current_state().partitions()):
                break
            await asyncio.sleep(RETRY_BACKOFF_S)
        await self.submit(rpc.ElectLeadersRequest(None))

    # Running the node

    def _post(self, event: effects.Event) -> None:
        if self.node is not None:
            if not self._events:
                self.loop.call_soon(self._process_events)
            self._events.append(event)

    def _process_events(self) -> None:
        node = self.node
        if node is None or not self._events:
            return
        self._publisher.detect_stall()
        events, self._events = self._events, []
        # The controller checks its deadlines after every event, so it must learn about a stall first.
        events.sort(
            key=lambda event: not (isinstance(event, effects.SessionEvent) and isinstance(event.event, Stalled))
        )
        now_ms = boot_ms()
        timestamp_ms = wall_ms()
        image = node.image
        end = node.image.end
        for event in events:
            for effect in node.step(event, now_ms, timestamp_ms):
                self._perform(node, effect)
        validate(node)  # The simulator does so after every event. Here that could stall the loop of a busy test.
        if node.image is not image or node.image.end != end:
            self._on_commit(node)
        if node.raft.log.membership is not self._membership:
            self._membership = membership = node.raft.log.membership
            self._transport.retain({*membership.voters, *membership.learners})
        if self._timer is not None:
            self._timer.cancel()
        if (deadline_ms := node.next_deadline_ms()) is not None:
            self._timer = self.loop.call_later(max(1, deadline_ms - boot_ms()) / 1000, self._post, Tick())

    def _on_progress(self) -> None:
        if self._keep_alive is None:
            self._keep_alive = KeepAlive(boot_ms())
            self.loop.call_soon(self._end_keep_alive)
        elif self.node is not None and self.node.problem is None:
            for heartbeat in self._keep_alive.on_progress(self.node.raft, boot_ms()):
                self._transport.send(heartbeat)

    def _end_keep_alive(self) -> None:
        self._keep_alive = None

    def _perform(self, node: CoordinatorNode, effect: effects.Effect) -> None:
        if isinstance(effect, raft.DiskEffect):
            self._writes.append(effect)
            self._disk_work.set()
            return
        match effect:
            case raft.Send():
                self._transport.send(effect.message)
            case effects.Respond():
                self._complete(effect.call, effect.response)
            case effects.RecordsCommitted():
                self._publisher.log.append(effect.records)
            case effects.SnapshotLoaded():
                self._publisher.log = PublishedLog(effect.records, effect.end)
            case effects.SnapshotCreated():
                self._publisher.log.set_snapshot(effect.records)
            case Publish():
                self._publisher.publish()
            case effects.Activated():
                log.info("Became the active coordinator in epoch %d, at metadata index %d", effect.epoch, effect.end)
                self._publisher.set_epoch(effect.epoch)
                self._set_quorum_role("active")
                if self.active:  # It may have served clients in an earlier epoch.
                    self.apply_security(node.image.state)
                    self._start_backups(node, effect.epoch)
            case raft.StepDown():
                self._stop_backups()
                log.warning("Stepped down as the active coordinator of epoch %d: %s", effect.epoch, effect.reason)
                self._publisher.set_epoch(rpc.NOT_ACTIVE)
                self._wait_for_quorum(node)
            case raft.LeaderKnown():
                level = logging.DEBUG if effect.leader is None else logging.INFO
                log.log(level, "The leader of coordinator epoch %d is %s", effect.epoch, effect.leader or "unknown")
                if effect.leader not in (None, node.raft.me):
                    self._set_quorum_role("standby")
            case effects.Halted():
                # Reopening the log would fail in the same way, and would disrupt the quorum each time.
                self.quorum_role = "standby"
                self.halt(effect.error)
            case LogMessage():
                log.log(effect.level, "%s", effect.message)

    def _on_commit(self, node: CoordinatorNode) -> None:
        state = node.image.state
        self._set_cluster_id(state.cluster_id)
        self.store_feature_level(state.feature_level)
        if self.active:
            self.apply_security(state)
        if self._backups is not None:
            self._backups.manager.on_metadata()
        # The replay after a restart repeats settings that are older than those of the start.
        if state.settings.version >= self.options.settings.version and state.settings != self._settings:
            self._on_settings_changed(state)
        previous = self._committed_addresses
        addresses = {number: (record.host, record.port) for number, record in state.coordinators.items()}
        # The replay after a restart repeats old addresses. They must not replace the stored or the introduced ones.
        if addresses != previous.addresses and node.image.end >= previous.index:
            self._committed_addresses = CoordinatorAddresses(node.image.end, addresses)
            self._update_addresses(dict(addresses.items() - previous.addresses.items()))
        self._disk_work.set()
        self._metadata_changed.set()

    def _on_settings_changed(self, state: ClusterState) -> None:
        self._settings = state.settings
        is_token_optional = state.settings.token is rpc.TokenSource.NONE
        if self.options.admits_owner and not is_token_optional:
            # The start has read its settings from an outdated minority of the coordinators.
            self.halt(
                ConfigError("The cluster requires a token but was started without it. Shut it down and start it.")
            )
            return
        # The placer passes these settings to each broker that it starts. Fixed ports depend on the number of replica
        # actors, so the brokers of a cluster with fixed ports must all change together, at its next start.
        has_fixed_ports = self.config.port or self.config.external_port
        scopes = [Scope.DYNAMIC] if has_fixed_ports else [Scope.DYNAMIC, Scope.RESTART]
        self.apply_settings(state.config, scopes)
        self._publisher.restart_timer()
        pending = self.config.differing(state.config, [Scope.RESTART, Scope.NODE])
        is_token_removed = is_token_optional and not self.options.admits_owner
        self.pending_settings = [*pending, "token"] if is_token_removed else pending

    def _set_cluster_id(self, cluster_id: str) -> None:
        if cluster_id:
            self.cluster_id = self.server.identity.cluster_id = self.connector.cluster_id = cluster_id

    def _update_addresses(self, addresses: dict[int, Address]) -> None:
        self.addresses.update(addresses)
        self.addresses[self.options.coordinator_id] = self.options.advertised_host, self.port

    def _set_quorum_role(self, quorum_role: str) -> None:
        if not self.stopping:
            self.quorum_role = quorum_role
            self.set_running()

    def _wait_for_quorum(self, node: CoordinatorNode) -> None:
        members = node.raft.log.membership.voters
        voters = ", ".join(map(str, sorted(voter.coordinator_id for voter in members)))
        if node.raft.me in members:
            reason = (
                f"No majority of the coordinators {voters} is reachable. Start the nodes that hold their data. If "
                "those disks are lost permanently, run 'rayqueue quorum recover'."
            )
        else:
            reason = "This coordinator is not a voter. It is joining or leaving the quorum."
        self.quorum_role = "standby"
        self.set_waiting(BrokerNotAvailable(reason), is_expected=True)

    # Registration

    async def _keep_registered(self) -> None:
        """Registers with the active coordinator whenever the committed metadata does not name this process."""
        attempt = 0
        while True:
            self._metadata_changed.clear()
            if not self._needs_registration():
                attempt = 0
                await self._metadata_changed.wait()
                continue
            try:
                await self._register()
            except ProcessReplaced as error:
                # Two processes would take the id from each other forever. Raft is not affected, because it identifies
                # a replica by its directory id too.
                log.error("Stopped registering, because another process has this coordinator's id: %s", error)
                return
            await asyncio.sleep(doubled(RETRY_BACKOFF_S, attempt, REGISTER_BACKOFF_MAX_S))
            attempt += 1

    def _needs_registration(self) -> bool:
        if self.node is None or not self.cluster_id:
            return False
        me = self.node.raft.me
        record = self.node.image.state.coordinators.get(me.coordinator_id)
        return record is None or (record.incarnation, record.directory_id) != (self.incarnation, me.directory_id)

    async def _register(self) -> None:
        """Offers the registration to each coordinator until one accepts it. The known leader comes first."""
        options = self.options
        raft_node = self._open_node().raft
        request = rpc.RegisterCoordinator(
            options.coordinator_id,
            raft_node.me.directory_id,
            self.incarnation,
            options.advertised_host,
            self.port,
            options.node_id,
            external=self.external_address,
        )
        leader_id = raft_node.leader.coordinator_id if raft_node.leader else -1
        for number in sorted(self.addresses, key=lambda number: number != leader_id):
            try:
                if number == options.coordinator_id:
                    await self.submit(request)
                else:
                    with closing(await self._connect_to_peer(number)) as connection:
                        await connection.call(rpc.REGISTER_COORDINATOR, request, REGISTER_TIMEOUT_S)
                return
            except ProcessReplaced:
                raise
            except RayQueueError as error:
                level = logging.DEBUG if error.retriable else logging.ERROR
                log.log(level, "Failed to register with coordinator %d: %s", number, error)

    async def _connect_to_peer(self, number: int) -> ClientConnection:
        """Connects to a coordinator at its known address, or else at the one in the options, which it then keeps.

        The options are newer than the directory if the peer has moved while this node was down. They are older if Ray
        has restarted this actor after the move.
        """
        known = self.addresses[number]
        given = self.options.peers.get(number, known)
        try:
            return await self.connector.connect(*known, CONNECT_TIMEOUT_S, broker_id=number, role="coordinator")
        except RayQueueError:
            if given == known:
                raise
        connection = await self.connector.connect(*given, CONNECT_TIMEOUT_S, broker_id=number, role="coordinator")
        self._update_addresses({number: given})
        return connection

    # The overview

    def controller_report(self) -> ControllerReport | None:
        return self._view().report() if self.active else None

    def _view(self) -> ControllerView:
        node = self._open_node()
        if node.controller is None:
            raise node.not_controller_error()
        placement = self.placer.report if self.placer else None
        return ControllerView(node.controller, node.raft.status(), placement, self._backups, self.options)
