"""The `Broker` actor: the address that clients bootstrap from, and the supervisor of its node's other processes.

A broker answers metadata requests from its own copy of the metadata, so clients keep working while no coordinator is
active. Producers and consumers use its replica actors. The broker also uploads the tiered partitions that they lead,
and serves the schema registry.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rayqueue.actors.runtime.actor import BrokerActor
from rayqueue.actors.runtime.supervisor import Supervised, Supervisor
from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.metadata.records import Record
from rayqueue.common.metadata.responses import describe_cluster
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol import controller as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.groups import (
    FIND_GROUP_COORDINATOR,
    FindGroupCoordinatorRequest,
    GroupCoordinatorAddress,
)
from rayqueue.common.protocol.health import DESCRIBE_HEALTH, ClusterReport, ProcessReport
from rayqueue.common.protocol.metrics import DiskMetrics, ProcessMetrics
from rayqueue.common.protocol.tiering import MissingUpload
from rayqueue.errors import BrokerNotAvailable, ClusterMismatch
from rayqueue.server.cluster.address_book import AddressBook
from rayqueue.server.cluster.cluster_service import (
    COORDINATOR_TIMEOUT_S,
    METADATA_WAIT_S,
    ClusterService,
    describe_or_create,
)
from rayqueue.server.cluster.health_poller import HealthService
from rayqueue.server.cluster.options import BrokerOptions
from rayqueue.server.cluster.tunnels import TunnelService
from rayqueue.server.kafka.handlers import serve_kafka_clients
from rayqueue.server.kafka.server import KafkaServer
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.native import NativeSession
from rayqueue.server.schema_registry.reader import RegistryReader
from rayqueue.server.storage.data_files import UNUSED_FILE, BrokerIdentity, read_json, remove_file, write_json
from rayqueue.server.storage.quarantine import QUARANTINE_SUFFIX
from rayqueue.server.tiering.manager import RemoteLogManager
from rayqueue.server.tiering.shutdown import ShutdownUploader

if TYPE_CHECKING:
    from rayqueue.server.schema_registry.rest import RestApi

log = logging.getLogger(__name__)

CONTROLLED_SHUTDOWN_TIMEOUT_S = 30.0
CONTROLLED_SHUTDOWN_RETRY_S = 0.25
DISK_METRICS_TIMEOUT_S = 0.5
STANDBY_RETRY_S = 1.0


class Broker(BrokerActor):
    """The process that represents a broker. The keyword arguments are those of `Actor`.

    Args:
        options: The broker's options.
        start_replica: Starts the replica actor with a number unless it exists, without waiting for it. The numbers
            from `pool_size` on are standbys.
        start_groups: Starts the group coordinator in the same way.
        start_console: Starts the console in the same way.
        stop_console: Stops the console that this broker has started, if there is one.
    """

    def __init__(
        self,
        options: BrokerOptions,
        start_replica: Callable[[int], None],
        start_groups: Callable[[], None],
        start_console: Callable[[], None] = lambda: None,
        stop_console: Callable[[], None] = lambda: None,
        **keywords: Any,
    ) -> None:
        kafka = KafkaServer(self)
        super().__init__(
            "broker", options, open_kafka_session=kafka.open_session, accept_http=self._accept_http, **keywords
        )
        self._start_replica = start_replica
        self._start_groups = start_groups
        self._start_console = start_console
        self._stop_console = stop_console
        self._needs_console = False
        self._may_have_console = True  # An earlier process may have started one.
        # The console has its own supervisor, so that its calls to Ray never delay that of the other processes.
        self._console_supervisor = Supervisor(self._supervise_console, self.config)
        self._measuring_disk: asyncio.Future[DiskMetrics | None] | None = None
        self._cluster = ClusterService(self)
        self._health = HealthService(self)
        self._tunnels = TunnelService(self)
        self._registry_reader = RegistryReader(self)
        self._registry_api: RestApi | None = None
        self._tiering: RemoteLogManager | None = None
        self.server.register(DESCRIBE_HEALTH, self._handle_describe_health)
        self.server.register_with_caller(rpc.METADATA, self._handle_metadata)
        self.server.register(rpc.INIT_PRODUCER_ID, self._handle_init_producer_id)
        self.server.register_with_caller(FIND_GROUP_COORDINATOR, self._handle_find_group_coordinator)
        serve_kafka_clients(kafka, self._cluster)
        self.start()

    # Starting and stopping

    async def run(self) -> None:
        options = self.options
        await self.acquire_lock([options.broker_lock])
        identity = await self.retry(lambda: self.run_blocking(self._load_identity))
        self._tiering = RemoteLogManager(self)
        await self.listen("broker", options.port_offset, 0 if options.broker_id else options.preferred_port)
        request = rpc.RegisterBroker(
            options.broker_id,
            identity.directory_id,
            self.incarnation,
            options.advertised_host,
            self.port,
            options.node_id,
            options.pool_size,
            options.zone,
            external=self.external_address,
        )
        await self.register(rpc.REGISTER_BROKER, request)
        # With a block in reserve, new producers can start while no coordinator is active.
        await self.retry(self._cluster.allocate_producer_ids)
        await self._tiering.delete_marks()
        log.info("Broker %d is listening on port %d", options.broker_id, self.port)
        self.set_running()
        self.spawn(self._tiering.serve())
        self.start_supervisor()
        self._console_supervisor.start()
        await self._start_standbys()

    def stop(self) -> None:
        self._console_supervisor.stop()
        super().stop()

    async def close(self) -> None:
        if self._registry_api is not None:
            self._registry_api.close()
        await super().close()

    def _load_identity(self) -> BrokerIdentity:
        """Reads the directory's identity, or creates one for a new directory.

        Raises:
            ClusterMismatch: The directory belongs to another cluster or broker.
        """
        options = self.options
        path = options.directory / "identity.json"
        identity = read_json(path, BrokerIdentity)
        if identity is None:
            identity = BrokerIdentity(options.cluster_id, options.broker_id, uuid.uuid4().hex)
            write_json(path, identity)
        if (identity.cluster_id, identity.broker_id) != (options.cluster_id, options.broker_id):
            raise ClusterMismatch(
                f"{options.directory} belongs to broker {identity.broker_id} of cluster {identity.cluster_id}, not to "
                f"broker {options.broker_id} of cluster {options.cluster_id}. Use another data directory."
            )
        remove_file(options.directory / UNUSED_FILE)
        return identity

    def controlled_shutdown(self, timeout_s: float = CONTROLLED_SHUTDOWN_TIMEOUT_S) -> int:
        """Moves the leadership of this broker's partitions to other replicas. Call it from another thread.

        Returns:
            The number of partitions that this broker still leads, because no other replica caught up in time.

        Raises:
            RayQueueError: The coordinator did not respond, or this process has been replaced.
        """

        async def move_leaders() -> int:
            deadline = self.loop.time() + timeout_s
            request = rpc.ControlledShutdownRequest(self.options.broker_id, self.incarnation)
            while True:
                response = await self.coordinator.call(rpc.CONTROLLED_SHUTDOWN, request, COORDINATOR_TIMEOUT_S + 1)
                if not response.remaining or self.loop.time() + CONTROLLED_SHUTDOWN_RETRY_S > deadline:
                    return response.remaining
                await asyncio.sleep(CONTROLLED_SHUTDOWN_RETRY_S)

        return self.call_coroutine(move_leaders, timeout_s + 2 * COORDINATOR_TIMEOUT_S)

    def upload_remaining(self, is_last: bool, timeout_s: float) -> list[MissingUpload]:
        """Runs one round of the uploads before a shutdown of the cluster. Call it from another thread.

        Returns:
            What the store still lacks.

        Raises:
            RayQueueError: This broker is not running, or the round did not end in time.
        """
        return self.call_coroutine(lambda: self._shutdown_uploader().run_round(is_last, timeout_s), timeout_s)

    def cancel_shutdown(self) -> None:
        """Lets the cluster accept the writes again that `upload_remaining` has stopped."""
        self.call_coroutine(lambda: self._shutdown_uploader().cancel())

    def _shutdown_uploader(self) -> ShutdownUploader:
        self._check_registered()
        assert self._tiering is not None
        return self._tiering.shutdown

    # The other processes of the node

    def registered_incarnation(self, state: ClusterState) -> str | None:
        record = state.brokers.get(self.options.broker_id)
        return record.incarnation if record else None

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        options = self.options
        self.store_feature_level(state.feature_level)
        # In a new cluster, the console waits for the replica actors, so that it does not delay their start.
        self._needs_console = (
            options.config.console_enable
            and state.console_broker() == options.broker_id
            and all((options.broker_id, slot) in state.replica_actors for slot in range(options.pool_size))
        )

    def supervised_processes(self) -> list[Supervised]:
        options = self.options
        slots = range(options.pool_size)
        processes = [Supervised(options.replica_lock(slot), partial(self._start_replica, slot)) for slot in slots]
        processes.append(Supervised(options.groups_lock, self._start_groups))
        try:
            processes += [Supervised(lock) for lock in Path(options.data_dir).glob("coordinator-*/lock")]
        except OSError as error:
            log.warning("Failed to list the coordinators in %s: %s", options.data_dir, error)
        return processes

    def _supervise_console(self) -> list[Supervised]:
        """Stops a console that has moved away, and returns the console if this node should run it."""
        if self._may_have_console and not self._needs_console:
            self._place_console()
        return [Supervised(self.options.console_lock, self._place_console)] if self._needs_console else []

    def _place_console(self) -> None:
        """Starts or stops the console of this node. A failure is only logged, because the broker is not affected."""
        try:
            if self._needs_console:
                self._may_have_console = True
                self._start_console()
            else:
                self._stop_console()
                self._may_have_console = False
        except Exception as error:  # Ray raises many types. The supervisor's next check retries.
            log.warning("Failed to start or stop the console: %r", error)

    async def _start_standbys(self) -> None:
        """Starts the standbys after the replica actors have registered, so that they do not compete for the CPU."""
        options = self.options
        slots = {(options.broker_id, slot) for slot in range(options.pool_size)}
        for number in range(options.pool_size, options.pool_size + options.standbys):
            while not slots <= self.metadata.state.replica_actors.keys():
                await self.metadata.wait_for(self.metadata.index + 1, METADATA_WAIT_S)
            while not await self._try_start_standby(number):
                await asyncio.sleep(STANDBY_RETRY_S)

    async def _try_start_standby(self, number: int) -> bool:
        try:
            await self.run_blocking(self._start_replica, number)
        except Exception:  # Ray raises many types, and every start is retried.
            log.exception("Failed to start a standby replica actor")
            return False
        return True

    # Status and metrics

    def report(self) -> ProcessReport:
        report = super().report()
        if report.state == "running" and self._tiering is not None:
            report.problem = self._tiering.problem() or report.problem
        if report.state == "running" and (problem := self._registry_reader.parser_problem()):
            report.problem = f"{report.problem} {problem}".lstrip()
        return report

    async def add_metrics(self, metrics: ProcessMetrics) -> None:
        metrics.connections["tunnel"] = self._tunnels.slots.used
        # A hanging disk delays the response only briefly, and measurements do not pile up behind it.
        if self._measuring_disk is None or self._measuring_disk.done():
            self._measuring_disk = self.run_blocking(self._measure_disk)
        for measured in (await asyncio.wait([self._measuring_disk], timeout=DISK_METRICS_TIMEOUT_S))[0]:
            metrics.disk = measured.result()

    def _measure_disk(self) -> DiskMetrics | None:
        partitions = self.options.directory / "partitions"
        try:
            usage = shutil.disk_usage(self.options.directory)
            names = os.listdir(partitions) if partitions.exists() else []
        except OSError as error:
            log.debug("Failed to measure the disk of %s: %s", self.options.directory, error)
            return None
        return DiskMetrics(usage.total, usage.free, sum(name.endswith(QUARANTINE_SUFFIX) for name in names))

    # Requests

    def _check_registered(self) -> None:
        """Rejects requests while the metadata is incomplete, because existing topics would appear to be missing."""
        if not self.registered:
            raise BrokerNotAvailable(f"Broker {self.options.broker_id} is starting. Retry later.")

    def _accept_http(self, connection: ServerConnection, data: bytes) -> None:
        if self._registry_api is None:
            from rayqueue.server.schema_registry.rest import RestApi  # The import would delay the start of every actor.

            self._registry_api = RestApi(self, self._registry_reader)
        self._registry_api.accept(connection, data)

    async def _handle_metadata(self, caller: NativeSession, request: rpc.MetadataRequest) -> rpc.MetadataResponse:
        self._check_registered()
        response = await describe_or_create(request, self.options.config, self._describe, self._cluster.create_topics)
        if request.topics and len(response.topics) < len(request.topics):
            caller.connection.count_missing_topics(
                [name for name in request.topics if name not in self.metadata.state.topics]
            )
        return await AddressBook(self.metadata.state, caller.connection.listener).translate_metadata(response)

    async def _describe(self, request: rpc.MetadataRequest) -> rpc.MetadataResponse:
        await self.metadata.wait_for(request.min_index, METADATA_WAIT_S)
        address = self.coordinator.active_address or self.options.coordinators[0]
        return describe_cluster(self.metadata.state, request, self.metadata.index, address, self.coordinator.epoch)

    async def _handle_describe_health(self, _: Empty) -> ClusterReport:
        self._check_registered()
        return await self._health.describe()

    async def _handle_init_producer_id(self, _: Empty) -> rpc.InitProducerIdResponse:
        self._check_registered()
        return rpc.InitProducerIdResponse(await self._cluster.new_producer_id(), 0)

    async def _handle_find_group_coordinator(
        self, caller: NativeSession, request: FindGroupCoordinatorRequest
    ) -> GroupCoordinatorAddress:
        self._check_registered()
        topic = TRANSACTION_STATE_TOPIC if request.is_transactional_id else GROUPS_TOPIC
        address = await self._cluster.find_group_coordinator(request, topic)
        return AddressBook(self.metadata.state, caller.connection.listener).translate_group_coordinator(address)
